//! One producer in one partition: its epoch and its last batches, in as few bytes as will do.

use super::{Content, DuplicateBatch, ProducerBatch, ProducerCheck};
use crate::shares::Origin;
use crate::types::{Offset, ProducerEpoch, Sequence, Timestamp};

/// Batches remembered per producer: as many as a client may have in flight with idempotence on.
pub const BATCHES_KEPT: usize = 5;

/// A batch that was written: enough to recognise it and to answer for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WrittenBatch {
    pub(super) last_offset: Offset,
    pub(super) timestamp: Timestamp,
    pub(super) last_sequence: Sequence,
    pub(super) last_offset_delta: i32,
    pub(super) content: Content,
}

impl WrittenBatch {
    pub(super) fn of(batch: &ProducerBatch, base_offset: Offset) -> Self {
        Self {
            last_offset: Offset(base_offset.0 + i64::from(batch.last_offset_delta)),
            timestamp: batch.max_timestamp,
            last_sequence: batch.last_sequence(),
            last_offset_delta: batch.last_offset_delta,
            content: batch.content,
        }
    }

    pub(super) fn has_sequence(&self) -> bool {
        self.last_sequence != Sequence::NONE
    }

    fn base_sequence(&self) -> Sequence {
        self.last_sequence.wrapping_sub(self.last_offset_delta)
    }

    pub(super) fn base_offset(&self) -> Offset {
        Offset(self.last_offset.0 - i64::from(self.last_offset_delta))
    }
}

/// A batch before another of the same producer and epoch, by what tells it from that one. Its sequences are those right before.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Earlier {
    pub(super) last_offset_delta: i32,
    /// Offsets of others in between. The largest value stands for more: such a batch is recognised, its offset is only near.
    pub(super) gap: u32,
    /// By how many milliseconds the other one is newer; the smallest and the largest value stand for more.
    pub(super) newer_ms: i32,
    pub(super) content: Content,
}

impl Earlier {
    fn of(batch: &WrittenBatch, next: &WrittenBatch) -> Self {
        let gap = next.base_offset().0 - batch.last_offset.0 - 1;
        let newer = next.timestamp.0.saturating_sub(batch.timestamp.0);
        Self {
            last_offset_delta: batch.last_offset_delta,
            gap: u32::try_from(gap).unwrap_or(u32::MAX),
            newer_ms: newer.clamp(i64::from(i32::MIN), i64::from(i32::MAX)) as i32,
            content: batch.content,
        }
    }

    /// The whole batch, from the one that follows.
    pub(super) fn before(&self, next: &WrittenBatch) -> WrittenBatch {
        WrittenBatch {
            last_offset: Offset(next.base_offset().0 - 1 - i64::from(self.gap)),
            timestamp: Timestamp(next.timestamp.0.saturating_sub(i64::from(self.newer_ms))),
            last_sequence: next.base_sequence().wrapping_sub(1),
            last_offset_delta: self.last_offset_delta,
            content: self.content,
        }
    }
}

/// State of one producer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Producer {
    /// Of those with a sequence, if this epoch has any.
    pub(super) newest: WrittenBatch,
    /// When it last wrote, by the broker's clock.
    pub(super) seen: Timestamp,
    /// What came before in this epoch, newest first; the first `earlier_count` are real.
    earlier: [Earlier; BATCHES_KEPT - 1],
    earlier_count: u8,
    pub(super) epoch: ProducerEpoch,
    /// Whose memory it takes: who wrote last with its id.
    pub(super) origin: Origin,
}

impl Producer {
    /// A producer of which one batch is known.
    pub(super) fn new(epoch: ProducerEpoch, newest: WrittenBatch, seen: Timestamp) -> Self {
        let origin = Origin::UNKNOWN;
        Self { newest, seen, earlier: Default::default(), earlier_count: 0, epoch, origin }
    }

    /// The batches before the newest, newest first.
    pub(super) fn earlier(&self) -> &[Earlier] {
        &self.earlier[..usize::from(self.earlier_count)]
    }

    /// Adds one that came before all that are known; there is room for it.
    pub(super) fn push_earlier(&mut self, earlier: Earlier) {
        self.earlier[usize::from(self.earlier_count)] = earlier;
        self.earlier_count += 1;
    }

    /// The last batches, newest first.
    pub(super) fn batches(&self) -> impl Iterator<Item = WrittenBatch> {
        let earlier = self.earlier().iter().scan(self.newest, |next, earlier| {
            *next = earlier.before(next);
            Some(*next)
        });
        std::iter::once(self.newest).chain(earlier)
    }

    /// See [`super::ProducerState::check`].
    pub(super) fn check(&self, batch: &ProducerBatch) -> ProducerCheck {
        if batch.epoch < self.epoch {
            return ProducerCheck::InvalidProducerEpoch { current: self.epoch };
        }
        if !batch.has_sequence() {
            return ProducerCheck::Ok;
        }
        if batch.epoch > self.epoch || !self.newest.has_sequence() {
            return Self::expect(Sequence::ZERO, batch);
        }
        let last_sequence = batch.last_sequence();
        let same = |written: &WrittenBatch| {
            written.last_sequence == last_sequence && written.base_sequence() == batch.base_sequence
        };
        if let Some(written) = self.batches().find(same) {
            return ProducerCheck::Duplicate(DuplicateBatch {
                base_offset: written.base_offset(),
                last_offset: written.last_offset,
                timestamp: written.timestamp,
                content: written.content,
                origin: self.origin,
            });
        }
        Self::expect(self.newest.last_sequence.wrapping_add(1), batch)
    }

    fn expect(expected: Sequence, batch: &ProducerBatch) -> ProducerCheck {
        if batch.base_sequence == expected {
            ProducerCheck::Ok
        } else {
            ProducerCheck::OutOfOrderSequence { expected }
        }
    }

    /// See [`super::ProducerState::record`]. What does not continue the batches before, as after a producer was forgotten in a
    /// life that the replay does not know of, takes their place.
    pub(super) fn record(&mut self, epoch: ProducerEpoch, batch: WrittenBatch, seen: Timestamp) {
        assert!(self.newest.last_offset < batch.base_offset());
        if epoch == self.epoch && !batch.has_sequence() {
            self.seen = seen;
            return;
        }
        if epoch == self.epoch && self.newest.last_sequence.is_followed_by(batch.base_sequence()) {
            self.earlier.rotate_right(1);
            self.earlier[0] = Earlier::of(&self.newest, &batch);
            self.earlier_count = (self.earlier_count + 1).min(self.earlier.len() as u8);
        } else {
            self.earlier_count = 0;
        }
        (self.epoch, self.newest, self.seen) = (epoch, batch, seen);
    }

    /// Forgets the batches at or above `log_end`; says whether any is left.
    pub(super) fn truncate(&mut self, log_end: Offset) -> bool {
        while self.newest.last_offset >= log_end {
            let Some(earlier) = self.earlier().first() else { return false };
            self.newest = earlier.before(&self.newest);
            self.earlier.rotate_left(1);
            self.earlier_count -= 1;
        }
        true
    }
}
