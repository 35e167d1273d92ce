//! An append between the staging of its batches and their acknowledgement.

use std::time::Duration;

use broker_shard::Acks;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;
use reactor::{Instant, YieldBudget};

use super::errors::PartitionError;
use super::in_flight::{InFlight, RemoteCall};
use super::{AppendSuccess, Slot, TopicKey, TopicSlots};
use crate::context::Context;
use crate::limits;

/// The error for batches that wait for slow replicas while they hold memory that other requests need. The
/// protocol must close the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backlog;

/// An append whose batches are staged but may not be acknowledged yet. Dropping it does not undo the append.
#[must_use]
pub struct Pending {
    pub(super) acks: Option<Acks>,
    pub(super) arrived: Instant,
    pub(super) throttle: Duration,
    pub(super) topics: Vec<TopicSlots>,
    /// Whether the topic names are slices of the frame, whose allocation may be shared with many other
    /// frames.
    pub(super) pins_frame: bool,
    /// The bytes of memory that `topics` occupies.
    pub(super) retained_bytes: usize,
    pub(super) client_key: ClientKey,
    /// The topic index and slot index at which [`Self::wait`] resumes.
    pub(super) wait_cursor: (usize, usize),
    pub(super) in_flight: InFlight,
}

impl Pending {
    /// Returns when the request arrived.
    pub fn arrived(&self) -> Instant {
        self.arrived
    }

    /// Returns how long the client must pause because it has exceeded its quota.
    pub fn throttle(&self) -> Duration {
        self.throttle
    }

    /// Returns the acknowledgement level that was requested.
    pub fn acks(&self) -> Option<Acks> {
        self.acks
    }

    /// Returns the bytes of memory that the results occupy.
    pub fn retained_bytes(&self) -> usize {
        self.retained_bytes
    }

    /// Returns whether any batch was sent to another shard.
    pub fn has_remote_batches(&self) -> bool {
        !self.in_flight.calls.is_empty()
    }

    /// Returns whether any batch is already known to have failed.
    pub fn has_failed(&self) -> bool {
        let mut slots = self.topics.iter().flat_map(|topic| &topic.slots);
        slots.any(|(_, slot)| matches!(slot, Slot::Done(Err(_))))
            || self.in_flight.calls.iter().any(RemoteCall::has_failed)
    }

    /// Stops pinning the frame, and releases the request's charges if the owning shards have stored all
    /// batches. Returns the bytes that the request still holds without a charge.
    pub fn release_memory(&mut self) -> usize {
        self.detach();
        if self.in_flight.is_stored() {
            self.in_flight.permit.release();
        }
        if self.in_flight.permit.may_block_others() { 0 } else { self.retained_bytes }
    }

    /// Parks the request because it, or one ahead of it, is slow. This releases the memory that others may be
    /// waiting for.
    ///
    /// # Errors
    /// Fails if the request cannot be parked and has blocked others for too long.
    pub fn park(&mut self, context: &Context) -> Result<(), Backlog> {
        if !self.in_flight.permit.may_block_others() || !self.is_durable_locally() {
            return Ok(());
        }
        self.detach();
        self.in_flight.park(&context.shard.memory.replicating, self.client_key, self.retained_bytes)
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
                topic.topic.detach();
            }
        }
    }

    /// Waits for everything that [`Self::finish`] would wait for. This method is cancel safe and resumes
    /// where it left off.
    pub async fn wait(&mut self) {
        // Results from other shards wake this one only while they are awaited, so wait for the local batches first,
        // and then for the newest call. A request with many partitions must release its frame promptly instead.
        if self.acks != Some(Acks::None)
            && !self.in_flight.is_stored()
            && !self.in_flight.permit.has_working_memory()
        {
            self.wait_local().await;
        }
        for call in self.in_flight.calls.iter_mut().rev() {
            call.wait().await;
        }
        if self.acks != Some(Acks::None) {
            self.in_flight.permit.release_frame();
            self.wait_local().await;
        }
    }

    async fn wait_local(&mut self) {
        let mut yield_budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
        while let Some(topic) = self.topics.get_mut(self.wait_cursor.0) {
            for (_, slot) in &mut topic.slots[self.wait_cursor.1..] {
                if let Slot::Local { partition, appended } = slot {
                    let outcome = AppendSuccess::wait(partition, *appended).await;
                    *slot = Slot::Done(outcome.map_err(|failed| PartitionError::from(&failed)));
                }
                self.wait_cursor.1 += 1;
                yield_budget.step().await;
            }
            self.wait_cursor = (self.wait_cursor.0 + 1, 0);
            yield_budget.step().await;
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

    /// Waits until every batch is acknowledged or has failed. With [`Acks::None`], waits only until they are
    /// staged. Returns the topics in request order, each with its partition indexes and their results.
    ///
    /// The results can be taken only once. Working memory stays charged until `self` is dropped, which covers
    /// the response that is built from them.
    pub async fn finish(
        &mut self,
    ) -> impl ExactSizeIterator<
        Item = (TopicKey, impl ExactSizeIterator<Item = (i32, Result<AppendSuccess, PartitionError>)>),
    > {
        self.wait().await;
        let calls = &self.in_flight.calls;
        let result = move |(index, slot)| match slot {
            Slot::Done(result) => (index, result),
            Slot::Local { partition, appended } => (index, Ok(AppendSuccess::new(&partition, appended))),
            Slot::Remote { call, index: position } => (index, calls[call].outcome(position)),
        };
        let topics = std::mem::take(&mut self.topics).into_iter();
        topics.map(move |TopicSlots { topic, slots }| (topic, slots.into_iter().map(result)))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use wire::kafka::Str;

    use super::*;
    use broker_shard::budgets::permit::RequestPermit;

    #[test]
    fn release_memory_unpins_receive_buffer() {
        let received = Bytes::from(vec![b'x'; 16_000]);
        let name = Str::try_from(received.slice(8_000..8_010)).unwrap();
        let topics = vec![TopicSlots { topic: TopicKey::Name(name), slots: Vec::new() }];
        let mut reply = Pending {
            acks: Some(Acks::All),
            arrived: Instant::from_ns(0),
            throttle: Duration::ZERO,
            topics,
            pins_frame: true,
            retained_bytes: 100,
            client_key: ClientKey::UNKNOWN,
            wait_cursor: (0, 0),
            in_flight: InFlight::new(Vec::new(), RequestPermit::default()),
        };
        assert!(!received.is_unique());
        assert_eq!(reply.release_memory(), 100);
        assert!(received.is_unique());
        assert_eq!(reply.topics[0].topic, TopicKey::Name("xxxxxxxxxx".into()));
    }
}
