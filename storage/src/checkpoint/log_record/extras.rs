//! Log state that most logs do not have. It is boxed and optional, so that they do not pay for it.

use std::ops::Range;

use rkyv::{Archive, Deserialize, Serialize};

use crate::corrupt::Corrupt;
use crate::log_state::LogCore;
use crate::log_state::flagged::FlaggedBatches;
use crate::log_state::transactions::Transactions;
use crate::producer_state::UncommittedRecord;
use crate::types::{LeaderEpoch, Offset, SegmentId, Timestamp};

/// The optional state of a log in a checkpoint.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub(crate) struct LogExtras {
    /// The highest leader epoch for which an epoch start marker was ever written.
    pub(crate) latest_marked_epoch: Option<i32>,
    /// The high watermark of a replicated log. The producer snapshot is as of this offset.
    pub(crate) high_watermark: Option<i64>,
    /// The idempotent batches at or above the high watermark.
    pub(crate) uncommitted: Vec<UncommittedRecord>,
    /// Segments that compaction may have been writing. Recovery deletes their files.
    pub(crate) pending_outputs: Vec<SegmentName>,
    /// The offset below which the log has been compacted. Losing it only costs an extra pass.
    pub(crate) cleaned_up_to: Option<i64>,
    /// The delete horizon of a compacted log, in milliseconds since the Unix epoch.
    pub(crate) delete_horizon_ms: Option<i64>,
    /// The encoded [`Transactions`].
    pub(crate) transactions: Option<Vec<u8>>,
    /// The offsets of the [`FlaggedBatches`].
    pub(crate) flagged: Option<Range<i64>>,
    /// How often the log has been [released](crate::handover) by a shard.
    pub(crate) move_count: u32,
}

/// The on-disk form of a [`SegmentId`].
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq)]
pub(crate) struct SegmentName {
    pub(crate) base: i64,
    pub(crate) generation: u32,
}

impl From<&SegmentId> for SegmentName {
    fn from(id: &SegmentId) -> Self {
        Self { base: id.base.0, generation: id.generation.0 }
    }
}

impl From<&SegmentName> for SegmentId {
    fn from(name: &SegmentName) -> Self {
        Self::new(name.base, name.generation)
    }
}

impl LogExtras {
    /// Captures the log's optional state. Returns `None` if it has none.
    pub(crate) fn capture(core: &LogCore) -> Option<Box<Self>> {
        let mut extras = Self {
            latest_marked_epoch: (core.latest_marked_epoch > LeaderEpoch::NONE)
                .then_some(core.latest_marked_epoch.0),
            high_watermark: core.high_watermark.map(Offset::get),
            uncommitted: core.producers.uncommitted_records(),
            transactions: core.transactions.as_deref().map(Transactions::encode),
            flagged: core.flagged.as_ref().map(|flagged| flagged.offsets.start.0..flagged.offsets.end.0),
            move_count: core.move_count,
            ..Self::default()
        };
        if let Some(cleaner) = &core.cleaner {
            extras.pending_outputs = cleaner.pending_outputs.iter().map(SegmentName::from).collect();
            extras.cleaned_up_to = (cleaner.cleaned_up_to > Offset::ZERO).then_some(cleaner.cleaned_up_to.0);
            extras.delete_horizon_ms = cleaner.delete_horizon.map(|horizon| horizon.0);
        }
        (extras != Self::default()).then(|| Box::new(extras))
    }

    /// Returns the approximate encoded size in bytes.
    pub(crate) fn size_hint(&self) -> usize {
        size_of::<Self>()
            + size_of_val(&self.uncommitted[..])
            + size_of_val(&self.pending_outputs[..])
            + self.transactions.as_ref().map_or(0, Vec::len)
    }

    /// Applies this state to a log whose segments have been restored. `uncommitted` is applied separately,
    /// after the producer snapshot.
    pub(crate) fn restore(&self, core: &mut LogCore) -> Result<(), Corrupt> {
        let corrupt = |reason| Err(Corrupt { structure: "log record", entry: 0, reason });
        if let Some(high_watermark) = self.high_watermark.map(Offset) {
            if !(Offset::ZERO..=core.end).contains(&high_watermark) {
                return corrupt("high watermark is outside the log");
            }
            core.high_watermark = Some(high_watermark);
        } else if !self.uncommitted.is_empty() {
            return corrupt("uncommitted batches without a high watermark");
        }
        if let Some(bytes) = &self.transactions {
            let Some(transactions) = Transactions::decode(bytes, core.end) else {
                return corrupt("transaction state does not match the log");
            };
            core.transactions = Some(Box::new(transactions));
        }
        if let Some(offsets) = &self.flagged {
            core.flagged =
                FlaggedBatches::restore(Offset(offsets.start)..Offset(offsets.end), core.end).map(Box::new);
            if core.flagged.is_none() {
                return corrupt("the range of hidden records does not match the log");
            }
        }
        core.move_count = self.move_count;
        core.latest_marked_epoch = self.latest_marked_epoch.map_or(LeaderEpoch::NONE, LeaderEpoch);
        core.pending_deletion.extend(self.pending_outputs.iter().map(SegmentId::from));
        if let Some(up_to) = self.cleaned_up_to.map(Offset) {
            if !(Offset::ZERO..=core.end).contains(&up_to) {
                return corrupt("cleaned offset is outside the log");
            }
            let cleaner = core.cleaner_mut();
            (cleaner.cleaned_up_to, cleaner.delete_horizon) = (up_to, self.delete_horizon_ms.map(Timestamp));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;

    fn restored(extras: &LogExtras) -> Result<LogCore, Corrupt> {
        let mut core = LogCore::new("t-0", Rc::default(), Rc::default(), Rc::default());
        extras.restore(&mut core).map(|()| core)
    }

    #[test]
    fn pending_compaction_outputs_are_deleted() {
        let extras = LogExtras {
            pending_outputs: vec![SegmentName { base: 5, generation: 2 }],
            ..LogExtras::default()
        };
        assert!(restored(&extras).unwrap().pending_deletion.contains(&SegmentId::new(5, 2)));
    }
}
