//! Log state that most logs do not have. It is boxed and optional, so that they do not pay for it.
//!
//! The fixed fields are followed by numbered *parts*, which let later versions add state without a format
//! change. An unknown part fails recovery unless it is marked as skippable, in which case the next checkpoint
//! drops it.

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
    /// Always empty. Aborted transactions are now stored in a part.
    pub(crate) aborted: Vec<Aborted>,
    pub(crate) parts: Vec<Part>,
}

/// The on-disk form of a [`SegmentId`].
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq)]
pub(crate) struct SegmentName {
    pub(crate) base: i64,
    pub(crate) generation: u32,
}

/// The fields of an entry in Kafka's `.txnindex`.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Aborted {
    producer_id: i64,
    first_offset: i64,
    last_offset: i64,
    last_stable_offset: i64,
}

/// The part that holds a compacted log's delete horizon, in milliseconds, as 8 little-endian bytes.
const PART_DELETE_HORIZON: u32 = 1;
/// The part that holds [`Transactions`]. It is not skippable, since aborted records would then appear
/// committed.
const PART_TRANSACTIONS: u32 = 2;
/// The part that holds [`FlaggedBatches`]. It is not skippable, since hidden records would then be delivered.
const PART_FLAGGED: u32 = 3;

/// A numbered extension of [`LogExtras`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub(crate) struct Part {
    pub(crate) number: u32,
    pub(crate) skippable: bool,
    pub(crate) bytes: Vec<u8>,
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
            ..Self::default()
        };
        if let Some(cleaner) = &core.cleaner {
            extras.pending_outputs = cleaner.pending_outputs.iter().map(SegmentName::from).collect();
            extras.cleaned_up_to = (cleaner.cleaned_up_to > Offset::ZERO).then_some(cleaner.cleaned_up_to.0);
            let part = |at: Timestamp| Part {
                number: PART_DELETE_HORIZON,
                skippable: true,
                bytes: at.0.to_le_bytes().into(),
            };
            extras.parts.extend(cleaner.delete_horizon.map(part));
        }
        extras.parts.extend(core.transactions.as_ref().map(|transactions| Part {
            number: PART_TRANSACTIONS,
            skippable: false,
            bytes: transactions.encode(),
        }));
        extras.parts.extend(core.flagged.as_ref().map(|flagged| Part {
            number: PART_FLAGGED,
            skippable: false,
            bytes: flagged.encode(),
        }));
        (extras != Self::default()).then(|| Box::new(extras))
    }

    /// Returns the approximate encoded size in bytes.
    pub(crate) fn size_hint(&self) -> usize {
        let parts: usize = self.parts.iter().map(|part| size_of::<Part>() + part.bytes.len()).sum();
        size_of::<Self>()
            + size_of_val(&self.uncommitted[..])
            + size_of_val(&self.pending_outputs[..])
            + parts
    }

    /// Applies this state to a log whose segments have been restored. `uncommitted` is applied separately,
    /// after the producer snapshot.
    pub(crate) fn restore(&self, core: &mut LogCore) -> Result<(), Corrupt> {
        let corrupt = |entry, reason| Err(Corrupt { structure: "log record", entry, reason });
        let is_known = |part: &Part| matches!(part.number, PART_TRANSACTIONS | PART_FLAGGED);
        if let Some(part) = self.parts.iter().find(|part| !part.skippable && !is_known(part)) {
            return corrupt(
                part.number as usize,
                "this part was written by a newer version of corelane and cannot be read",
            );
        }
        if !self.aborted.is_empty() {
            return corrupt(
                0,
                "transaction state was written by a newer version of corelane and cannot be read",
            );
        }
        if let Some(high_watermark) = self.high_watermark.map(Offset) {
            if !(Offset::ZERO..=core.end).contains(&high_watermark) {
                return corrupt(0, "high watermark is outside the log");
            }
            core.high_watermark = Some(high_watermark);
        } else if !self.uncommitted.is_empty() {
            return corrupt(0, "uncommitted batches without a high watermark");
        }
        if let Some(part) = self.parts.iter().find(|part| part.number == PART_TRANSACTIONS) {
            let Some(transactions) = Transactions::decode(&part.bytes, core.end) else {
                return corrupt(0, "transaction state does not match the log");
            };
            core.transactions = Some(Box::new(transactions));
        }
        if let Some(part) = self.parts.iter().find(|part| part.number == PART_FLAGGED) {
            core.flagged = FlaggedBatches::decode(&part.bytes, core.end).map(Box::new);
            if core.flagged.is_none() {
                return corrupt(0, "the range of hidden records does not match the log");
            }
        }
        core.latest_marked_epoch = self.latest_marked_epoch.map_or(LeaderEpoch::NONE, LeaderEpoch);
        core.pending_deletion.extend(self.pending_outputs.iter().map(SegmentId::from));
        if let Some(up_to) = self.cleaned_up_to.map(Offset) {
            if !(Offset::ZERO..=core.end).contains(&up_to) {
                return corrupt(0, "cleaned offset is outside the log");
            }
            let horizon = self.parts.iter().find(|part| part.number == PART_DELETE_HORIZON);
            let horizon = horizon.and_then(|part| part.bytes.as_slice().try_into().ok());
            let cleaner = core.cleaner_mut();
            (cleaner.cleaned_up_to, cleaner.delete_horizon) =
                (up_to, horizon.map(i64::from_le_bytes).map(Timestamp));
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
    fn unknown_part_is_rejected_unless_skippable() {
        let with = |skippable| LogExtras {
            parts: vec![Part { number: 9, skippable, bytes: vec![1] }],
            ..LogExtras::default()
        };
        assert!(restored(&with(true)).is_ok() && restored(&with(false)).is_err());
        assert!(restored(&LogExtras { aborted: vec![Aborted::default()], ..LogExtras::default() }).is_err());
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
