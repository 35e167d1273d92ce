//! The message IDs of a partition's deduplication window, and the offsets of their records. This module does no I/O.

use std::collections::{HashMap, VecDeque};

use siphasher::sip128::SipHasher13;

/// The number of hash tables. Each is small enough to be grown or swept without stalling the shard.
pub(super) const TABLES: usize = 256;
/// The number of periods in a window. An ID expires with its period, so up to this fraction of the window late.
const PERIODS_PER_WINDOW: i64 = 1_024;

/// A 128-bit hash of a message ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct MessageId(u64, u64);

impl MessageId {
    /// Hashes the value of an `x-msg-id` header. An empty value is no ID.
    pub(crate) fn new(value: &[u8]) -> Option<Self> {
        let hash = (!value.is_empty()).then(|| SipHasher13::new().hash(value))?;
        Some(Self(hash.h1, hash.h2))
    }

    fn table(self) -> usize {
        self.0 as usize % TABLES
    }
}

/// Consecutive records whose IDs expire together.
struct Period {
    first_ms: i64,
    last_ms: i64,
    first_offset: i64,
    end_offset: i64,
}

/// A map from message IDs to offsets, whose entries expire in offset order.
#[derive(Default)]
pub(super) struct MessageIds {
    /// Either empty or [`TABLES`] tables. They keep expired entries until they are swept.
    tables: Vec<HashMap<MessageId, i64>>,
    len: usize,
    periods: VecDeque<Period>,
    /// The entries below this offset have expired.
    live_from: i64,
    next_sweep: usize,
    /// The number of tables that may have expired entries.
    unswept_tables: usize,
}

impl MessageIds {
    /// Returns the number of entries in memory, including expired ones.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns an offset at or below that of the oldest live entry, or `None` if there is no such entry.
    pub(super) fn first_offset(&self) -> Option<i64> {
        self.periods.front().map(|period| period.first_offset)
    }

    pub(super) fn get(&self, id: MessageId) -> Option<i64> {
        self.tables.get(id.table())?.get(&id).copied().filter(|offset| *offset >= self.live_from)
    }

    /// Adds the ID of a record that was appended at `time_ms`. Batches must be added in offset order.
    pub(super) fn insert(&mut self, id: MessageId, offset: i64, time_ms: i64, window_ms: i64) {
        self.tables.resize_with(TABLES, HashMap::new);
        self.len += usize::from(self.tables[id.table()].insert(id, offset).is_none());
        match self.periods.back_mut() {
            Some(period) if time_ms - period.first_ms <= window_ms / PERIODS_PER_WINDOW => {
                period.last_ms = period.last_ms.max(time_ms);
                period.first_offset = period.first_offset.min(offset);
                period.end_offset = period.end_offset.max(offset + 1);
            }
            _ => self.periods.push_back(Period {
                first_ms: time_ms,
                last_ms: time_ms,
                first_offset: offset,
                end_offset: offset + 1,
            }),
        }
    }

    /// Expires the entries that were added before `time_ms`.
    pub(super) fn expire_before(&mut self, time_ms: i64) {
        self.expire_periods(self.periods.partition_point(|period| period.last_ms < time_ms));
    }

    /// Expires about the oldest eighth of the window.
    pub(super) fn expire_oldest(&mut self) {
        match self.periods.make_contiguous() {
            // In a long window, a single period can hold all entries.
            [only] => {
                only.first_offset += (only.end_offset - only.first_offset) / 8;
                (self.live_from, self.unswept_tables) = (only.first_offset, TABLES);
            }
            periods => {
                let count = periods.len().div_ceil(8);
                self.expire_periods(count);
            }
        }
    }

    fn expire_periods(&mut self, count: usize) {
        if let Some(last) = self.periods.drain(..count).next_back() {
            (self.live_from, self.unswept_tables) = (last.end_offset, TABLES);
        }
    }

    /// Removes the expired entries from one table. Returns `false` if no table has any.
    pub(super) fn sweep_next_table(&mut self) -> bool {
        let Some(table) = self.tables.get_mut(self.next_sweep).filter(|_| self.unswept_tables > 0) else {
            return false;
        };
        let before = table.len();
        table.retain(|_, offset| *offset >= self.live_from);
        table.shrink_to(table.len() * 2);
        self.len -= before - table.len();
        (self.next_sweep, self.unswept_tables) = ((self.next_sweep + 1) % TABLES, self.unswept_tables - 1);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: i64) -> MessageId {
        MessageId::new(&number.to_be_bytes()).unwrap()
    }

    #[test]
    fn id_is_known_for_its_window_and_then_freed() {
        let mut ids = MessageIds::default();
        (0..1_000).for_each(|offset| ids.insert(id(offset), offset, offset * 10, 5_000));
        ids.expire_before(5_000);
        assert_eq!([499, 500].map(|offset| ids.get(id(offset))), [None, Some(500)]);
        while ids.sweep_next_table() {}
        assert_eq!((ids.len(), ids.first_offset()), (500, Some(500)));
    }

    #[test]
    fn shortening_a_single_period_keeps_its_newest_ids() {
        let mut ids = MessageIds::default();
        (0..800).for_each(|offset| ids.insert(id(offset), offset, 1, i64::MAX));
        ids.expire_oldest();
        assert_eq!([99, 100].map(|offset| ids.get(id(offset))), [None, Some(100)]);
    }
}
