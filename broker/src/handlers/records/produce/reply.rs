//! The answer to a produce, from when its batches are staged until they are durable or have failed.

use std::time::Duration;

use reactor::planted::{Planted, planted};
use reactor::{Instant, Pace};
use storage::Origin;
use wire::kafka::ApiKey;
use wire::kafka::header::RequestHeader;
use wire::kafka::produce::{
    LeaderIdAndEpoch, NodeEndpoint, PartitionProduceResponse, ProduceResponse, TopicProduceResponse,
};

use super::between::{Between, RemoteCall};
use super::refused::{PartitionError, partition_response};
use super::{Outcome, Slot, TopicSlots, answer_nothing};
use crate::handlers::brokers::{Broker, Leader};
use crate::handlers::response::Response;
use crate::handlers::{Context, Refusal, throttle};
use crate::limits;
use crate::shard::Acks;

/// The first version whose answer names the leader.
const LEADERS_FROM: i16 = 10;

/// A produce request whose batches are staged.
pub struct ProduceReply {
    pub(super) acks: Option<Acks>,
    pub(super) header: RequestHeader,
    pub(super) arrived: Instant,
    pub(super) throttle: Duration,
    pub(super) topics: Vec<TopicSlots>,
    /// Their names are slices of the frame, which may lie in memory with many others.
    pub(super) has_slices: bool,
    /// What the topics take.
    pub(super) kept_bytes: usize,
    pub(super) origin: Origin,
    /// The first topic, and its first slot, that [`Self::wait`] has not seen to its end.
    pub(super) awaited: (usize, usize),
    pub(super) between: Between,
}

impl ProduceReply {
    /// When the request had come.
    pub fn arrived(&self) -> Instant {
        self.arrived
    }

    /// Gives back the memory of the frame, and what the request is charged with if the owners have all of it. How many bytes it keeps
    /// uncharged.
    pub fn let_go(&mut self) -> usize {
        self.detach();
        if self.between.is_stored() {
            self.between.charged = None;
        }
        if self.between.charged.is_some() { 0 } else { self.kept_bytes }
    }

    /// It is late, or one before it is: gives back what others may wait for. Refused when it has kept them waiting for want of room.
    pub fn park(&mut self, context: &Context) -> Result<(), Refusal> {
        if self.between.charged.is_none() || !self.is_durable_here() {
            return Ok(());
        }
        self.detach();
        // As little as those keep uncharged whose partitions are all on this shard.
        let bytes = if self.kept_bytes <= limits::PARKED_LITTLE_BYTES { 0 } else { self.kept_bytes };
        self.between.park(|| context.shard.memory.replicating.hold(self.origin, bytes))
    }

    /// Commits become durable in their order, so the last batch tells it.
    fn is_durable_here(&self) -> bool {
        let last = self.topics.iter().flat_map(|topic| &topic.slots).rev().find_map(|(_, slot)| match slot {
            Slot::Local { partition, appended } => Some(partition.is_acknowledged(appended.by_leader())),
            Slot::Known(_) | Slot::Remote { .. } => None,
        });
        last != Some(false) || planted(Planted::ParkedBeforeDurable)
    }

    fn detach(&mut self) {
        if std::mem::take(&mut self.has_slices) {
            for topic in &mut self.topics {
                topic.name = topic.name.detached();
            }
        }
    }

    /// Waits for all that [`Self::finish`] would. It may be dropped, and goes on from there the next time.
    pub async fn wait(&mut self) {
        for call in &mut self.between.calls {
            call.wait().await;
        }
        if self.acks == Some(Acks::None) {
            return;
        }
        if let Some((frame, _)) = &mut self.between.charged {
            drop(std::mem::take(frame));
        }
        let mut pace = Pace::every(limits::PARTITIONS_STEP);
        while let Some(topic) = self.topics.get_mut(self.awaited.0) {
            for (_, slot) in &mut topic.slots[self.awaited.1..] {
                if let Slot::Local { partition, appended } = slot {
                    let outcome = Outcome::wait(partition, *appended).await;
                    *slot = Slot::Known(outcome.map_err(|failed| PartitionError::from(&failed)));
                }
                self.awaited.1 += 1;
                pace.step().await;
            }
            self.awaited = (self.awaited.0 + 1, 0);
            pace.step().await;
        }
    }

    /// Whether [`Self::finish`] returns without waiting.
    pub fn is_ready(&mut self) -> bool {
        let local = self.topics.iter().flat_map(|topic| &topic.slots).all(|(_, slot)| match slot {
            Slot::Local { partition, appended } => partition.is_acknowledged(*appended),
            Slot::Known(_) | Slot::Remote { .. } => true,
        });
        local && self.between.calls.iter_mut().all(RemoteCall::is_ready)
    }

    /// Waits until every append is durable or has failed, and encodes the answer. With `acks=0` there is none: an append that
    /// failed closes the connection.
    pub async fn finish(&mut self) -> Result<Option<Response>, Refusal> {
        self.wait().await;
        if self.acks == Some(Acks::None) {
            answer_nothing(&self.topics)?;
            let failed = self.between.calls.iter().any(RemoteCall::has_failed);
            return if failed { Err(Refusal::UnacknowledgedAppendFailed) } else { Ok(None) };
        }
        // Work is charged until the answer is made.
        let _work = self.between.charged.take();
        let mut responses = Vec::with_capacity(self.topics.len());
        let (mut leaders, mut explanations_left) = (Leaders::default(), limits::ERRORS_EXPLAINED_MAX);
        let mut pace = Pace::every(limits::PARTITIONS_STEP);
        for TopicSlots { name, topic_id, slots } in std::mem::take(&mut self.topics) {
            let mut partition_responses = Vec::with_capacity(slots.len());
            for (index, slot) in slots {
                pace.step().await;
                let result = match slot {
                    Slot::Known(result) => result,
                    Slot::Local { .. } => unreachable!("all were waited for"),
                    Slot::Remote { call, index } => self.between.calls[call].outcome(index),
                };
                let leader = match &result {
                    Err(error) if self.header.api_version >= LEADERS_FROM => {
                        leaders.note(error.leader.as_deref())
                    }
                    _ => LeaderIdAndEpoch::default(),
                };
                let response = partition_response(index, result, &mut explanations_left);
                partition_responses.push(PartitionProduceResponse { current_leader: leader, ..response });
            }
            responses.push(TopicProduceResponse { name, topic_id, partition_responses });
            pace.step().await;
        }
        let throttle_time_ms = throttle::throttle_ms(self.throttle);
        let node_endpoints = leaders.endpoints;
        let body = ProduceResponse { responses, throttle_time_ms, node_endpoints };
        if self.kept_bytes > limits::ENCODE_STEP_BYTES {
            return Ok(Some(Response::encode_paced(ApiKey::Produce, &self.header, body, &mut []).await));
        }
        Ok(Some(Response::encode(ApiKey::Produce, &self.header, &body, &mut [])))
    }
}

/// Leaders that an answer names, each once (KIP-951).
#[derive(Default)]
struct Leaders {
    endpoints: Vec<NodeEndpoint>,
}

impl Leaders {
    fn note(&mut self, leader: Option<&Leader>) -> LeaderIdAndEpoch {
        let Some(Leader { broker, epoch }) = leader else { return LeaderIdAndEpoch::default() };
        if self.endpoints.iter().all(|known| known.node_id != broker.id) {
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
    use crate::shard::budgets::requests::Charge;

    #[test]
    fn a_reply_that_waits_for_its_client_keeps_nothing_of_what_was_received() {
        let received = Bytes::from(vec![b'x'; 16_000]);
        let name = Str::try_from(received.slice(8_000..8_010)).unwrap();
        let topics = vec![TopicSlots { name, topic_id: Uuid::ZERO, slots: Vec::new() }];
        let mut reply = ProduceReply {
            acks: Some(Acks::All),
            header: RequestHeader::default(),
            arrived: Instant::from_ns(0),
            throttle: Duration::ZERO,
            topics,
            has_slices: true,
            kept_bytes: 100,
            origin: Origin::UNKNOWN,
            awaited: (0, 0),
            between: Between::new(Vec::new(), Charge::default(), None),
        };
        assert!(!received.is_unique());
        assert_eq!(reply.let_go(), 100);
        assert!(received.is_unique());
        assert_eq!(&*reply.topics[0].name, "xxxxxxxxxx");
    }
}
