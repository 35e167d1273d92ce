//! Checks that each batch of an idempotent producer appears in the log only once.

use std::collections::BTreeSet;

use crate::model::ModelLog;

/// Checks all batches of the model log for a repeated producer ID and sequence number.
pub(crate) fn check(log: &ModelLog) {
    let mut seen = BTreeSet::new();
    for batch in &log.batches {
        if let Some(key) = batch.producer {
            assert!(
                seen.insert(key),
                "log {}: sequence {} of producer {} is duplicated at offset {}",
                log.spec.id,
                key.1,
                key.0,
                batch.base
            );
        }
    }
}
