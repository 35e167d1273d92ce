//! What a record says of few logs only, so that the others do not pay for it.
//!
//! Behind its fixed fields are numbered *parts*: a later version adds what nobody has thought of, without another format. One that
//! this version does not know refuses the start, unless it says that it may be skipped; then the next checkpoint lacks it.

use rkyv::{Archive, Deserialize, Serialize};

use crate::corrupt::Corrupt;
use crate::log_state::LogCore;
use crate::log_state::transactions::Transactions;
use crate::producer_state::AboveRecord;
use crate::types::{LeaderEpoch, Offset, SegmentId, Timestamp};

/// See the module.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub(crate) struct Rare {
    /// The highest epoch that was ever marked.
    pub(crate) newest_mark: Option<i32>,
    /// Of a replicated log: its producers are as of this offset,
    pub(crate) high_watermark: Option<i64>,
    /// and these are their batches from there on.
    pub(crate) above: Vec<AboveRecord>,
    /// Segments that a compaction was writing: a start removes their files.
    pub(crate) being_made: Vec<SegmentName>,
    /// Below it compaction has been. Forgetting that costs a pass.
    pub(crate) cleaned_up_to: Option<i64>,
    /// Always empty: they have become a part.
    pub(crate) aborted: Vec<Aborted>,
    pub(crate) parts: Vec<Part>,
}

/// A [`SegmentId`] on disk.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq)]
pub(crate) struct SegmentName {
    pub(crate) base: i64,
    pub(crate) generation: u32,
}

/// The fields of an entry of Kafka's `.txnindex`.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Aborted {
    producer_id: i64,
    first_offset: i64,
    last_offset: i64,
    last_stable_offset: i64,
}

/// The part that has the time from which the tombstones of a compacted log may go: milliseconds, 8 bytes, little endian.
const HORIZON: u32 = 1;
/// The part that has [`Transactions`]. Who skipped it would show aborted records as committed.
const TRANSACTIONS: u32 = 2;

/// One numbered part.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub(crate) struct Part {
    pub(crate) number: u32,
    pub(crate) may_be_skipped: bool,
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

impl Rare {
    /// Of a log as it is now; none when there is nothing to say.
    pub(crate) fn of(core: &LogCore) -> Option<Box<Self>> {
        let mut rare = Self {
            newest_mark: (core.newest_mark > LeaderEpoch::NONE).then_some(core.newest_mark.0),
            high_watermark: core.high_watermark.map(Offset::get),
            above: core.producers.above(),
            ..Self::default()
        };
        if let Some(cleaning) = &core.cleaning {
            rare.being_made = cleaning.being_made.iter().map(SegmentName::from).collect();
            rare.cleaned_up_to = (cleaning.up_to > Offset::ZERO).then_some(cleaning.up_to.0);
            let part = |at: Timestamp| Part {
                number: HORIZON,
                may_be_skipped: true,
                bytes: at.0.to_le_bytes().into(),
            };
            rare.parts.extend(cleaning.horizon.map(part));
        }
        rare.parts.extend(core.transactions.as_ref().map(|all| Part {
            number: TRANSACTIONS,
            may_be_skipped: false,
            bytes: all.encode(),
        }));
        (rare != Self::default()).then(|| Box::new(rare))
    }

    /// Bytes in a checkpoint, about.
    pub(crate) fn size_hint(&self) -> usize {
        let parts: usize = self.parts.iter().map(|part| size_of::<Part>() + part.bytes.len()).sum();
        size_of::<Self>() + size_of_val(&self.above[..]) + size_of_val(&self.being_made[..]) + parts
    }

    /// Gives it to a log that has its segments. What is `above` is for the producers to take, when they have the rest.
    pub(crate) fn restore(&self, core: &mut LogCore) -> Result<(), Corrupt> {
        let corrupt = |entry, why| Err(Corrupt { what: "log record", entry, why });
        if let Some(part) = self.parts.iter().find(|part| !part.may_be_skipped && part.number != TRANSACTIONS)
        {
            return corrupt(
                part.number as usize,
                "a newer version of corelane wrote this part, which this one cannot read",
            );
        }
        if !self.aborted.is_empty() {
            return corrupt(
                0,
                "a newer version of corelane has kept transactions here, which this one cannot",
            );
        }
        if let Some(high_watermark) = self.high_watermark.map(Offset) {
            if !(Offset::ZERO..=core.end).contains(&high_watermark) {
                return corrupt(0, "the high watermark is outside of the log");
            }
            core.high_watermark = Some(high_watermark);
        } else if !self.above.is_empty() {
            return corrupt(0, "batches above no high watermark");
        }
        if let Some(part) = self.parts.iter().find(|part| part.number == TRANSACTIONS) {
            let Some(all) = Transactions::decode(&part.bytes, core.end) else {
                return corrupt(0, "transactions do not fit the log");
            };
            core.transactions = Some(Box::new(all));
        }
        core.newest_mark = self.newest_mark.map_or(LeaderEpoch::NONE, LeaderEpoch);
        core.doomed.extend(self.being_made.iter().map(SegmentId::from));
        if let Some(up_to) = self.cleaned_up_to.map(Offset) {
            if !(Offset::ZERO..=core.end).contains(&up_to) {
                return corrupt(0, "compaction has been outside of the log");
            }
            let horizon = self.parts.iter().find(|part| part.number == HORIZON);
            let horizon = horizon.and_then(|part| part.bytes.as_slice().try_into().ok());
            let cleaning = core.cleaning_mut();
            (cleaning.up_to, cleaning.horizon) = (up_to, horizon.map(i64::from_le_bytes).map(Timestamp));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;

    fn restored(rare: &Rare) -> Result<LogCore, Corrupt> {
        let mut core = LogCore::new("t-0", Rc::default(), Rc::default(), Rc::default());
        rare.restore(&mut core).map(|()| core)
    }

    #[test]
    fn what_a_later_version_has_written_is_skipped_only_where_it_says_so() {
        let with = |may_be_skipped| Rare {
            parts: vec![Part { number: 9, may_be_skipped, bytes: vec![1] }],
            ..Rare::default()
        };
        assert!(restored(&with(true)).is_ok() && restored(&with(false)).is_err());
        assert!(restored(&Rare { aborted: vec![Aborted::default()], ..Rare::default() }).is_err());
    }

    #[test]
    fn files_that_were_being_made_are_removed() {
        let rare = Rare { being_made: vec![SegmentName { base: 5, generation: 2 }], ..Rare::default() };
        assert!(restored(&rare).unwrap().doomed.contains(&SegmentId::new(5, 2)));
    }
}
