//! Sequence numbers and the check of reserved headers, shared by the producers of the tools.

use std::collections::BTreeMap;

use wire::kafka::ErrorCode;
use wire::kafka::batch_builder;
use wire::kafka::init_producer_id::InitProducerIdRequest;
use wire::kafka::reserved_headers::{HALF_ABANDON, HALF_COMMIT, HALF_ROLLBACK, TIMER_CANCEL};

use crate::cluster::Cluster;
use crate::error::{CliError, is_retriable};
use crate::retry::{RETRY_TIMEOUT, RetryState};

/// The last `Produce` version that identifies topics by name rather than by ID.
pub const VERSION_WITH_NAMES: i16 = 12;

/// The producer ID and sequence numbers that let the broker deduplicate retried batches.
pub struct Idempotence {
    id: i64,
    epoch: i16,
    /// The next sequence number of each partition.
    next_sequence: BTreeMap<i32, i32>,
}

impl Idempotence {
    /// Starts every partition at sequence number 0.
    pub fn new(id: i64, epoch: i16) -> Self {
        Self { id, epoch, next_sequence: BTreeMap::new() }
    }

    /// Obtains a producer ID. Returns `None` if the broker does not support `InitProducerId`.
    pub fn init(cluster: &mut Cluster) -> Result<Option<Self>, CliError> {
        if !cluster.bootstrap().supports::<InitProducerIdRequest>() {
            return Ok(None);
        }
        let mut retry = RetryState::new(Some(RETRY_TIMEOUT));
        loop {
            let response = cluster.bootstrap().call(&InitProducerIdRequest::default())?;
            let code = response.error_code;
            // Write on any topic suffices (KIP-679), so the name of this error points to the wrong permission.
            let reason = (code == ErrorCode::ClusterAuthorizationFailed.code())
                .then_some("authorization failed, because the user may not write to any topic");
            match CliError::check(|| "cannot obtain a producer ID".to_owned(), code, reason) {
                Ok(()) => {
                    retry.reset();
                    return Ok(Some(Self::new(response.producer_id, response.producer_epoch)));
                }
                Err(error) if is_retriable(code) => retry.back_off(error)?,
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the producer fields for the next batch of a partition.
    pub fn for_partition(&self, partition: i32) -> batch_builder::Producer {
        let base_sequence = self.next_sequence.get(&partition).copied().unwrap_or(0);
        batch_builder::Producer { id: self.id, epoch: self.epoch, base_sequence }
    }

    /// Advances a partition's sequence number by `count`, wrapping to 0 after `i32::MAX`.
    pub fn advance(&mut self, partition: i32, count: usize) {
        let next = self.next_sequence.entry(partition).or_insert(0);
        *next = ((i64::from(*next) + count as i64) & i64::from(i32::MAX)) as i32;
    }
}

/// Fails if a header is a command that names its record by offset. This is for a record whose partition the user has
/// not chosen, in which that offset may belong to another record.
pub fn reject_commands_by_offset(headers: &[(&str, Option<&[u8]>)]) -> Result<(), CliError> {
    for &(name, value) in headers {
        let alternative = match name {
            TIMER_CANCEL => "timers cancel",
            HALF_COMMIT => "half commit",
            HALF_ROLLBACK | HALF_ABANDON => "half rollback",
            _ => continue,
        };
        if String::from_utf8_lossy(value.unwrap_or_default()).trim().parse::<i64>().is_ok() {
            return Err(CliError::Usage(format!(
                "{name} with an offset requires --partition; or use `corelane {alternative} TOPIC-PARTITION-OFFSET`"
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_number_wraps_to_zero() {
        let mut idempotence =
            Idempotence { id: 1, epoch: 0, next_sequence: BTreeMap::from([(0, i32::MAX - 1)]) };
        idempotence.advance(0, 2);
        idempotence.advance(1, 5);
        assert_eq!(
            (idempotence.for_partition(0).base_sequence, idempotence.for_partition(1).base_sequence),
            (0, 5)
        );
    }
}
