//! A replicated log knows its producer as if what was cut had never been there, also after a start.

use storage::{StageError, Staged};

use crate::model::ModelLog;

/// Looks at what a leader made of a batch with this producer and sequence, before the model has it.
pub(crate) fn check(
    log: &ModelLog,
    key @ (producer, sequence): (i64, i32),
    answer: &Result<Staged, StageError>,
) {
    let (id, next) = (log.spec.id, log.next_sequence(producer));
    match answer {
        Ok(Staged { repeated: Some(_), base_offset, .. }) => {
            let original = log.batch_at(base_offset.0).and_then(|batch| batch.producer);
            assert_eq!(original, Some(key), "log {id}: a duplicate of nothing at {base_offset}");
        }
        Ok(_) => {
            assert!(next.is_none_or(|next| next == sequence), "log {id}: {sequence} is taken for {next:?}");
        }
        Err(StageError::OutOfOrderSequence { expected }) => {
            assert!(
                next == Some(expected.0) && next != Some(sequence),
                "log {id}: {expected} is expected for {next:?}"
            );
        }
        Err(_) => {}
    }
}
