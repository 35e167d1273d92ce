//! Recognizes repeated batches by their sequence numbers, as a partition does.

use std::collections::BTreeMap;

use wire::kafka::ErrorCode;
use wire::kafka::record_batch::BatchHeader;

use crate::limits::MEMORY_QUEUE_PRODUCERS_MAX;

/// The producers that have appended most recently.
#[derive(Default)]
pub(super) struct Producers {
    states: BTreeMap<i64, State>,
    appends: u64,
}

struct State {
    epoch: i16,
    next_sequence: i32,
    /// The value of [`Producers::appends`] at its last append.
    last_append: u64,
}

impl Producers {
    /// Returns whether a batch was appended before.
    ///
    /// # Errors
    /// Fails if the batch has an old epoch, or would leave a gap.
    pub(super) fn is_duplicate(&self, batch: &BatchHeader) -> Result<bool, ErrorCode> {
        match self.states.get(&batch.producer_id) {
            Some(state) if batch.producer_epoch < state.epoch => Err(ErrorCode::InvalidProducerEpoch),
            Some(state)
                if batch.producer_epoch == state.epoch && batch.base_sequence != state.next_sequence =>
            {
                let behind = state.next_sequence.wrapping_sub(sequence_after(batch)) & i32::MAX;
                if behind <= i32::MAX / 2 { Ok(true) } else { Err(ErrorCode::OutOfOrderSequenceNumber) }
            }
            _ => Ok(false),
        }
    }

    /// Remembers an appended batch.
    pub(super) fn record(&mut self, batch: &BatchHeader) {
        if batch.producer_id < 0 {
            return;
        }
        self.appends += 1;
        let state = State {
            epoch: batch.producer_epoch,
            next_sequence: sequence_after(batch),
            last_append: self.appends,
        };
        self.states.insert(batch.producer_id, state);
        if self.states.len() > MEMORY_QUEUE_PRODUCERS_MAX
            && let Some((&oldest, _)) = self.states.iter().min_by_key(|(_, state)| state.last_append)
        {
            self.states.remove(&oldest);
        }
    }
}

/// Returns the sequence number that follows a batch. After `i32::MAX` comes 0.
fn sequence_after(batch: &BatchHeader) -> i32 {
    batch.base_sequence.wrapping_add(batch.record_count) & i32::MAX
}
