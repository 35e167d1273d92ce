//! Keeps a fetch from reporting the end of a partition before the records that were acknowledged when it
//! arrived.
//!
//! Only the first read of a fetch waits for them. A fetch that reuses earlier results makes no such read, and checks
//! an [`AckSignal`] instead.

use std::rc::Rc;

use async_channel::Receiver;
use reactor::YieldBudget;
use wire::kafka::ErrorCode;

use super::{ReadAllowance, read_or_release};
use crate::limits;
use crate::partition::{InvisibleAcks, Partition, ReadOutcome, ReadSpec};
use crate::shard::Shard;

/// When a read waits for acknowledged records that are not visible yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AckWait {
    /// The fetch has already waited.
    Never,
    /// A partition waits if its records reach the end. A consumer with a backlog is not slowed down.
    AtEnd,
    /// Every partition waits, because the consumer may keep the high watermark as the offset at which to stop.
    Always,
}

/// The reads of one [`Shard::read_many`] that are repeated once acknowledged records are visible.
#[derive(Default)]
pub(super) struct PostponedReads {
    /// Each read's index in the request, and what it waits for.
    reads: Vec<(usize, Rc<Partition>, InvisibleAcks)>,
    /// The part of the allowance that their first results had taken.
    reserved_bytes: usize,
}

/// Tells another shard, without waking it, that the offsets which it was sent may omit acknowledged records.
#[derive(Clone)]
pub struct AckSignal(Receiver<()>);

/// The owner's end of an [`AckSignal`].
pub struct AckWatch {
    signal: AckSignal,
    /// Each partition with the high watermark that was last sent, and whether it raises the signal.
    partitions: Vec<(Rc<Partition>, i64, bool)>,
}

impl AckWait {
    pub(super) fn applies_to(self, spec: &ReadSpec, outcome: &ReadOutcome) -> bool {
        outcome.error == ErrorCode::None
            && outcome.diverging.is_none()
            && outcome.preferred_replica.is_none()
            && (self == Self::Always || (self == Self::AtEnd && outcome.reaches_end(spec)))
    }
}

impl PostponedReads {
    /// Adds a read whose first result had `bytes` bytes.
    pub(super) fn push(&mut self, index: usize, partition: Rc<Partition>, acks: InvisibleAcks, bytes: usize) {
        self.reads.push((index, partition, acks));
        self.reserved_bytes += bytes;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }
}

impl Shard {
    /// Waits for the postponed reads and repeats them, within what `outcomes` leave of `allowance`.
    pub(super) async fn read_postponed(
        &self,
        specs: &[&ReadSpec],
        outcomes: &mut [ReadOutcome],
        postponed: PostponedReads,
        allowance: ReadAllowance,
    ) {
        let others: usize = outcomes.iter().map(ReadOutcome::counted_bytes).sum();
        let allowance = ReadAllowance {
            bytes: allowance.bytes.saturating_sub(others).max(postponed.reserved_bytes),
            has_records: allowance.has_records || others > 0,
            ack_wait: AckWait::Never,
            ..allowance
        };
        let read = async {
            let mut yield_budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
            for (_, partition, acks) in &postponed.reads {
                partition.wait_visible(*acks).await;
                yield_budget.step().await;
            }
            let specs: Vec<&ReadSpec> = postponed.reads.iter().map(|(index, ..)| specs[*index]).collect();
            self.read_many(specs, allowance).await
        };
        let read = read_or_release(read, outcomes).await;
        for ((index, ..), outcome) in postponed.reads.iter().zip(read) {
            outcomes[*index] = outcome;
        }
    }

    /// Returns a watch for partitions whose `outcomes` are about to be sent to another shard, or `None` if none of them
    /// has ever acknowledged a record before its commit. The first such record marks the watchers of its log.
    pub fn watch_acks(&self, specs: &[ReadSpec], outcomes: &[ReadOutcome]) -> Option<AckWatch> {
        if !specs.iter().any(|spec| self.has_acked_early(spec)) {
            return None;
        }
        let (signal_tx, signal_rx) = async_channel::bounded(1);
        let mut partitions = Vec::with_capacity(specs.len());
        for (spec, outcome) in specs.iter().zip(outcomes) {
            let (partition, _) = self.partition_or_source(spec.id)?;
            partition.add_ack_signal(&signal_tx);
            if partition.expected_end().0 > outcome.high_watermark {
                let _ = signal_tx.try_send(());
            }
            let has_signal = partition.has_acked_early();
            partitions.push((partition, outcome.high_watermark, has_signal));
        }
        Some(AckWatch { signal: AckSignal(signal_rx), partitions })
    }

    /// Returns whether a partition needs an [`AckWatch`].
    pub fn has_acked_early(&self, spec: &ReadSpec) -> bool {
        self.partition_or_source(spec.id).is_some_and(|(partition, _)| partition.has_acked_early())
    }
}

impl AckSignal {
    /// Returns whether the partitions must be read again.
    pub fn is_raised(&self) -> bool {
        !self.0.is_empty()
    }
}

impl AckWatch {
    /// Returns the signal for the other shard.
    pub fn signal(&self) -> AckSignal {
        self.signal.clone()
    }

    /// Returns whether the signal covers the partition at `index`.
    pub fn covers(&self, index: u32) -> bool {
        self.partitions[index as usize].2
    }

    /// Records results that are about to be sent, and lowers the signal if they leave no acknowledged record out.
    pub fn record_sent(&mut self, changes: &[(u32, ReadOutcome)]) {
        for (index, outcome) in changes {
            self.partitions[*index as usize].1 = outcome.high_watermark;
        }
        if self.signal.is_raised()
            && self.partitions.iter().all(|(partition, sent, _)| partition.expected_end().0 <= *sent)
        {
            let _ = self.signal.0.try_recv();
        }
    }
}
