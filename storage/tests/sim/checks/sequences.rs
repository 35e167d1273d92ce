//! Checks that the producer state of a replicated log reflects exactly the batches that survived truncation,
//! including after a restart.

use storage::{StageError, StagedAppend};

use crate::model::ModelLog;

/// Checks the result of appending a batch with this producer ID and sequence number. Must be called before
/// the batch is added to the model.
pub(crate) fn check(
    log: &ModelLog,
    key @ (producer, sequence): (i64, i32),
    result: &Result<StagedAppend, StageError>,
) {
    let (id, next) = (log.spec.id, log.next_sequence(producer));
    match result {
        Ok(StagedAppend { duplicate_timestamp: Some(_), base_offset, .. }) => {
            let original = log.batch_at(base_offset.0).and_then(|batch| batch.producer);
            assert_eq!(
                original,
                Some(key),
                "log {id}: duplicate refers to offset {base_offset}, which holds no such batch"
            );
        }
        Ok(_) => {
            assert!(
                next.is_none_or(|next| next == sequence),
                "log {id}: sequence {sequence} was accepted, expected {next:?}"
            );
        }
        Err(StageError::OutOfOrderSequence { expected }) => {
            assert!(
                next == Some(expected.0) && next != Some(sequence),
                "log {id}: the log expects sequence {expected}, the model expects {next:?}"
            );
        }
        Err(_) => {}
    }
}
