//! The final result of appending one batch, in a form that can be sent between shards.

use broker_shard::error_codes::AppendError;
use broker_shard::partition::{AppendHandle, Partition};

/// The final result of appending one batch.
pub(super) type AppendResult = Result<AppendSuccess, AppendFailure>;

/// A failed append, with the log start offset to report.
#[derive(Debug, Clone)]
pub(super) struct AppendFailure {
    pub(super) error: AppendError,
    pub(super) log_start_offset: i64,
}

/// A successful append.
#[derive(Debug, Clone, Copy)]
pub struct AppendSuccess {
    /// The offset of the batch's first record.
    pub base_offset: i64,
    /// The timestamp that the broker assigned, or -1 if the topic uses the producer's timestamps.
    pub append_time_ms: i64,
    /// The partition's log start offset.
    pub log_start_offset: i64,
}

impl AppendFailure {
    /// The failure for a partition that this shard does not own, or no longer owns.
    pub(super) const NOT_LEADER: AppendFailure =
        AppendFailure { error: AppendError::NotLeader, log_start_offset: -1 };

    pub(super) fn new(partition: &Partition, error: AppendError) -> AppendFailure {
        let log_start_offset = if error.reports_log_start() { partition.log_start_offset() } else { -1 };
        AppendFailure { error, log_start_offset }
    }
}

impl AppendSuccess {
    pub(super) async fn wait(partition: &Partition, appended: AppendHandle) -> AppendResult {
        match partition.wait_for_acks(appended).await {
            Err(error) if !partition.was_committed_before_handover(appended) => {
                Err(AppendFailure::new(partition, error))
            }
            _ => Ok(AppendSuccess::new(partition, appended)),
        }
    }

    pub(super) fn new(partition: &Partition, appended: AppendHandle) -> AppendSuccess {
        AppendSuccess {
            base_offset: appended.base_offset.0,
            append_time_ms: appended.append_time_ms,
            log_start_offset: partition.log_start_offset(),
        }
    }
}
