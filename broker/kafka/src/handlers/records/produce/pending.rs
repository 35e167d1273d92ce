//! A produce request between the staging of its batches and its response.

use std::time::Duration;

use broker_shard::Acks;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;
use reactor::{Instant, YieldBudget};
use wire::kafka::ApiKey;
use wire::kafka::header::RequestHeader;
use wire::kafka::produce::{
    LeaderIdAndEpoch, NodeEndpoint, PartitionProduceResponse, ProduceResponse, TopicProduceResponse,
};

use super::errors::{PartitionError, partition_response};
use super::in_flight::{InFlight, RemoteCall};
use super::{AppendSuccess, Slot, TopicSlots, finish_without_response};
use crate::handlers::brokers::{Broker, Leader};
use crate::handlers::response::Response;
use crate::handlers::{Context, RequestError, throttle};
use crate::limits;

/// The first version whose response includes a partition's current leader.
const CURRENT_LEADER_MIN_VERSION: i16 = 10;

/// A produce request whose batches are staged but may not be acknowledged yet.
pub struct PendingProduce {
    pub(super) acks: Option<Acks>,
    pub(super) header: RequestHeader,
    pub(super) arrived: Instant,
    pub(super) throttle: Duration,
    pub(super) topics: Vec<TopicSlots>,
    /// Whether the topic names are slices of the frame, whose allocation may be shared with many other
    /// frames.
    pub(super) pins_frame: bool,
    /// The bytes of memory that `topics` occupies.
    pub(super) retained_bytes: usize,
    pub(super) origin: ClientKey,
    /// The topic index and slot index at which [`Self::wait`] resumes.
    pub(super) wait_cursor: (usize, usize),
    pub(super) in_flight: InFlight,
}

impl PendingProduce {
    /// Returns when the request arrived.
    pub fn arrived(&self) -> Instant {
        self.arrived
    }

    /// Stops pinning the frame, and releases the request's charges if the owning shards have stored all
    /// batches. Returns the bytes that the request still holds without a charge.
    pub fn release_memory(&mut self) -> usize {
        self.detach();
        if self.in_flight.is_stored() {
            self.in_flight.charges = None;
        }
        if self.in_flight.charges.is_some() { 0 } else { self.retained_bytes }
    }

    /// Parks the request because it, or one ahead of it, is slow. This releases the memory that others may be
    /// waiting for.
    ///
    /// # Errors
    /// Fails if the request cannot be parked and has blocked others for too long.
    pub fn park(&mut self, context: &Context) -> Result<(), RequestError> {
        if self.in_flight.charges.is_none() || !self.is_durable_locally() {
            return Ok(());
        }
        self.detach();
        // Small requests are not charged, just like those whose partitions are all local.
        let bytes =
            if self.retained_bytes <= limits::PARKED_UNCHARGED_BYTES { 0 } else { self.retained_bytes };
        self.in_flight.park(|| context.shard.memory.replicating.try_charge(self.origin, bytes))
    }

    /// Returns whether all local batches are durable. Commits complete in order, so checking the last batch
    /// suffices.
    fn is_durable_locally(&self) -> bool {
        let last = self.topics.iter().flat_map(|topic| &topic.slots).rev().find_map(|(_, slot)| match slot {
            Slot::Local { partition, appended } => {
                Some(partition.is_acknowledged(appended.with_leader_acks()))
            }
            Slot::Done(_) | Slot::Remote { .. } => None,
        });
        last != Some(false) || is_injected(InjectedBug::ParkedBeforeDurable)
    }

    fn detach(&mut self) {
        if std::mem::take(&mut self.pins_frame) {
            for topic in &mut self.topics {
                topic.name = topic.name.detached();
            }
        }
    }

    /// Waits for everything that [`Self::finish`] would wait for. This method is cancel safe and resumes
    /// where it left off.
    pub async fn wait(&mut self) {
        for call in &mut self.in_flight.calls {
            call.wait().await;
        }
        if self.acks == Some(Acks::None) {
            return;
        }
        if let Some(permit) = &mut self.in_flight.charges {
            drop(std::mem::take(&mut permit.charge));
        }
        let mut pace = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
        while let Some(topic) = self.topics.get_mut(self.wait_cursor.0) {
            for (_, slot) in &mut topic.slots[self.wait_cursor.1..] {
                if let Slot::Local { partition, appended } = slot {
                    let outcome = AppendSuccess::wait(partition, *appended).await;
                    *slot = Slot::Done(outcome.map_err(|failed| PartitionError::from(&failed)));
                }
                self.wait_cursor.1 += 1;
                pace.step().await;
            }
            self.wait_cursor = (self.wait_cursor.0 + 1, 0);
            pace.step().await;
        }
    }

    /// Returns whether [`Self::finish`] would complete without waiting.
    pub fn is_ready(&mut self) -> bool {
        let local = self.topics.iter().flat_map(|topic| &topic.slots).all(|(_, slot)| match slot {
            Slot::Local { partition, appended } => partition.is_acknowledged(*appended),
            Slot::Done(_) | Slot::Remote { .. } => true,
        });
        local && self.in_flight.calls.iter_mut().all(RemoteCall::is_ready)
    }

    /// Waits until every append is acknowledged or has failed, and encodes the response. With `acks=0` there
    /// is no response, and a failed append closes the connection.
    pub async fn finish(&mut self) -> Result<Option<Response>, RequestError> {
        self.wait().await;
        if self.acks == Some(Acks::None) {
            finish_without_response(&self.topics)?;
            let failed = self.in_flight.calls.iter().any(RemoteCall::has_failed);
            return if failed { Err(RequestError::UnacknowledgedAppendFailed) } else { Ok(None) };
        }
        // Working memory stays charged until the response is built.
        let _work = self.in_flight.charges.take();
        let mut responses = Vec::with_capacity(self.topics.len());
        let (mut leaders, mut messages_left) =
            (LeaderEndpoints::default(), limits::PRODUCE_ERROR_DETAILS_MAX);
        let mut pace = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
        for TopicSlots { name, topic_id, slots } in std::mem::take(&mut self.topics) {
            let mut partition_responses = Vec::with_capacity(slots.len());
            for (index, slot) in slots {
                pace.step().await;
                let result = match slot {
                    Slot::Done(result) => result,
                    Slot::Local { .. } => unreachable!("`wait` has resolved all local slots"),
                    Slot::Remote { call, index } => self.in_flight.calls[call].outcome(index),
                };
                let leader = match &result {
                    Err(error) if self.header.api_version >= CURRENT_LEADER_MIN_VERSION => {
                        leaders.add(error.leader.as_deref())
                    }
                    _ => LeaderIdAndEpoch::default(),
                };
                let response = partition_response(index, result, &mut messages_left);
                partition_responses.push(PartitionProduceResponse { current_leader: leader, ..response });
            }
            responses.push(TopicProduceResponse { name, topic_id, partition_responses });
            pace.step().await;
        }
        let throttle_time_ms = throttle::throttle_ms(self.throttle);
        let node_endpoints = leaders.endpoints;
        let body = ProduceResponse { responses, throttle_time_ms, node_endpoints };
        if self.retained_bytes > limits::ENCODE_STEP_BYTES {
            return Ok(Some(Response::encode_yielding(ApiKey::Produce, &self.header, body, &mut []).await));
        }
        Ok(Some(Response::encode(ApiKey::Produce, &self.header, &body, &mut [])))
    }
}

/// The distinct leader endpoints that a response refers to (KIP-951).
#[derive(Default)]
struct LeaderEndpoints {
    endpoints: Vec<NodeEndpoint>,
}

impl LeaderEndpoints {
    fn add(&mut self, leader: Option<&Leader>) -> LeaderIdAndEpoch {
        let Some(Leader { broker, epoch }) = leader else { return LeaderIdAndEpoch::default() };
        if self.endpoints.iter().all(|endpoint| endpoint.node_id != broker.id) {
            let Broker { id, host, port, rack } = broker.clone();
            self.endpoints.push(NodeEndpoint { node_id: id, host, port, rack });
        }
        LeaderIdAndEpoch { leader_id: broker.id, leader_epoch: *epoch }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use wire::kafka::{Str, Uuid};

    use super::*;
    use broker_shard::budgets::requests::FrameCharge;

    #[test]
    fn release_memory_unpins_receive_buffer() {
        let received = Bytes::from(vec![b'x'; 16_000]);
        let name = Str::try_from(received.slice(8_000..8_010)).unwrap();
        let topics = vec![TopicSlots { name, topic_id: Uuid::ZERO, slots: Vec::new() }];
        let mut reply = PendingProduce {
            acks: Some(Acks::All),
            header: RequestHeader::default(),
            arrived: Instant::from_ns(0),
            throttle: Duration::ZERO,
            topics,
            pins_frame: true,
            retained_bytes: 100,
            origin: ClientKey::UNKNOWN,
            wait_cursor: (0, 0),
            in_flight: InFlight::new(Vec::new(), FrameCharge::default(), None),
        };
        assert!(!received.is_unique());
        assert_eq!(reply.release_memory(), 100);
        assert!(received.is_unique());
        assert_eq!(&*reply.topics[0].name, "xxxxxxxxxx");
    }
}
