//! The time to live that a queue had when each of its records arrived.

use crate::codec::{DecodeError, Decoder, put_signed, put_unsigned};
use crate::limits::TTL_CHANGES_MAX;

/// The changes of a queue's time to live. The oldest one also applies to all earlier records.
#[derive(Debug, Clone, Default)]
pub(crate) struct TtlHistory(Vec<Change>);

#[derive(Debug, Clone, Copy)]
struct Change {
    first_offset: i64,
    ttl_ms: i64,
}

impl TtlHistory {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn ttl_ms_at(&self, offset: i64) -> Option<i64> {
        self.0.get(self.index_at(offset)).map(|change| change.ttl_ms)
    }

    pub(crate) fn last_change(&self) -> i64 {
        self.0.last().map_or(0, |change| change.first_offset)
    }

    /// Sets the time to live from `first_offset` on, and forgets the records below `start_offset`.
    pub(crate) fn set(&mut self, first_offset: i64, ttl_ms: i64, start_offset: i64) {
        let first_offset = if self.is_empty() { 0 } else { first_offset };
        self.0.retain(|change| change.first_offset < first_offset);
        self.0.push(Change { first_offset, ttl_ms });
        self.0.drain(..self.index_at(start_offset));
        if self.0.len() > TTL_CHANGES_MAX {
            let second = self.0.remove(1);
            self.0[0].ttl_ms = self.0[0].ttl_ms.max(second.ttl_ms);
        }
    }

    /// Gives the current time to live to the offsets from `log_end` on, which the log will reuse.
    pub(crate) fn truncate(&mut self, log_end: i64) {
        for change in &mut self.0 {
            change.first_offset = change.first_offset.min(log_end);
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_unsigned(out, self.0.len() as u64);
        for change in &self.0 {
            put_signed(out, change.first_offset);
            put_signed(out, change.ttl_ms);
        }
    }

    pub(crate) fn decode(input: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        let count: u8 = input.unsigned()?;
        let changes =
            (0..count).map(|_| Ok(Change { first_offset: input.bounded()?, ttl_ms: input.unsigned()? }));
        changes.collect::<Result<_, _>>().map(Self)
    }

    fn index_at(&self, offset: i64) -> usize {
        self.0.partition_point(|change| change.first_offset <= offset).saturating_sub(1)
    }
}
