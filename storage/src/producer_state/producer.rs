//! The compact state of one producer in one partition: its epoch and its last batches.

use reactor::resource::ClientKey;

use super::{ContentCrc, DuplicateBatch, ProducerBatch, ProducerCheck};
use crate::types::{Offset, ProducerEpoch, Sequence, Timestamp};

/// The number of batches retained per producer, which is the maximum that an idempotent client may have in
/// flight.
pub const BATCHES_RETAINED: usize = 5;

/// The metadata of an appended batch, sufficient to recognize a retry and respond to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WrittenBatch {
    pub(super) last_offset: Offset,
    pub(super) timestamp: Timestamp,
    pub(super) last_sequence: Sequence,
    pub(super) last_offset_delta: i32,
    pub(super) content: ContentCrc,
}

impl WrittenBatch {
    pub(super) fn new(batch: &ProducerBatch, base_offset: Offset) -> Self {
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

/// A batch, delta-encoded against the next batch of the same producer and epoch. Its sequences directly
/// precede those of the next batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct EarlierBatch {
    pub(super) last_offset_delta: i32,
    /// The number of offsets between this batch and the next. It saturates, in which case a retry is still
    /// recognized but gets an approximate offset.
    pub(super) gap: u32,
    /// The next batch's timestamp minus this one's, saturating in both directions.
    pub(super) timestamp_delta_ms: i32,
    pub(super) content: ContentCrc,
}

impl EarlierBatch {
    fn encode(batch: &WrittenBatch, next: &WrittenBatch) -> Self {
        let gap = next.base_offset().0 - batch.last_offset.0 - 1;
        let newer = next.timestamp.0.saturating_sub(batch.timestamp.0);
        Self {
            last_offset_delta: batch.last_offset_delta,
            gap: u32::try_from(gap).unwrap_or(u32::MAX),
            timestamp_delta_ms: newer.clamp(i64::from(i32::MIN), i64::from(i32::MAX)) as i32,
            content: batch.content,
        }
    }

    /// Reconstructs the full batch from the one that follows it.
    pub(super) fn decode(&self, next: &WrittenBatch) -> WrittenBatch {
        WrittenBatch {
            last_offset: Offset(next.base_offset().0 - 1 - i64::from(self.gap)),
            timestamp: Timestamp(next.timestamp.0.saturating_sub(i64::from(self.timestamp_delta_ms))),
            last_sequence: next.base_sequence().wrapping_sub(1),
            last_offset_delta: self.last_offset_delta,
            content: self.content,
        }
    }
}

/// The state of one producer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Producer {
    /// The latest batch with a sequence in this epoch, or a batch without one if there is none.
    pub(super) newest: WrittenBatch,
    /// The broker time of the producer's last write.
    pub(super) last_seen: Timestamp,
    /// The earlier batches of this epoch, newest first. Only the first `earlier_count` are valid.
    earlier: [EarlierBatch; BATCHES_RETAINED - 1],
    earlier_count: u8,
    pub(super) epoch: ProducerEpoch,
    /// The client charged for this state: the last one that wrote with the producer id.
    pub(super) client: ClientKey,
}

impl Producer {
    /// Creates the state of a producer from its first known batch.
    pub(super) fn new(epoch: ProducerEpoch, newest: WrittenBatch, last_seen: Timestamp) -> Self {
        let client = ClientKey::UNKNOWN;
        Self { newest, last_seen, earlier: Default::default(), earlier_count: 0, epoch, client }
    }

    /// Returns the batches before the newest, newest first.
    pub(super) fn earlier(&self) -> &[EarlierBatch] {
        &self.earlier[..usize::from(self.earlier_count)]
    }

    /// Adds a batch that is older than all known ones. Panics if the history is full.
    pub(super) fn push_earlier(&mut self, earlier: EarlierBatch) {
        self.earlier[usize::from(self.earlier_count)] = earlier;
        self.earlier_count += 1;
    }

    /// Iterates over the retained batches, newest first.
    pub(super) fn batches(&self) -> impl Iterator<Item = WrittenBatch> {
        let earlier = self.earlier().iter().scan(self.newest, |next, earlier| {
            *next = earlier.decode(next);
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
                client: self.client,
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

    /// See [`super::ProducerState::record`]. A batch that does not continue the retained ones replaces them.
    /// This happens after a permitted gap, and when replay crosses a point at which the producer had expired.
    pub(super) fn record(&mut self, epoch: ProducerEpoch, batch: WrittenBatch, last_seen: Timestamp) {
        assert!(self.newest.last_offset < batch.base_offset());
        if epoch == self.epoch && !batch.has_sequence() {
            self.last_seen = last_seen;
            return;
        }
        if epoch == self.epoch && self.newest.last_sequence.is_followed_by(batch.base_sequence()) {
            self.earlier.rotate_right(1);
            self.earlier[0] = EarlierBatch::encode(&self.newest, &batch);
            self.earlier_count = (self.earlier_count + 1).min(self.earlier.len() as u8);
        } else {
            self.earlier_count = 0;
        }
        (self.epoch, self.newest, self.last_seen) = (epoch, batch, last_seen);
    }

    /// Removes the batches at or above `log_end`. Returns whether any batch remains.
    pub(super) fn truncate(&mut self, log_end: Offset) -> bool {
        while self.newest.last_offset >= log_end {
            let Some(earlier) = self.earlier().first() else { return false };
            self.newest = earlier.decode(&self.newest);
            self.earlier.rotate_left(1);
            self.earlier_count -= 1;
        }
        true
    }
}
