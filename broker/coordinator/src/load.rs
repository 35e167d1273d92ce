//! Loads a coordinator's log.
//!
//! Unreadable data is skipped and logged, because the groups around it are still valid. This covers malformed
//! records, batches that fail to decompress, and corrupt bytes on disk. The load fails only if the log as a
//! whole is missing or offline, and is then retried.

use std::io::ErrorKind;
use std::time::Duration;

use broker_shard::partition::Partition;
use bytes::Bytes;
use reactor::YieldBudget;
use storage::types::Offset;
use storage::{Log, ReadError, StorageError, first_readable};
use tracing::error;
use wire::kafka::record_batch::{Batch, Batches};

use super::group::records::SkippedRecords;
use crate::limits::{CORRUPT_GROUPS_FAILOVER_TIMEOUT, ISR_CHECK_INTERVAL, LOAD_ATTEMPTS_BEFORE_SKIP};

/// The delay before a failed load is retried.
const LOAD_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The initial and maximum backoff for retrying a snapshot that is needed to trim corruption from the log.
pub(super) const REPAIR_SNAPSHOT_BACKOFF: (Duration, Duration) =
    (Duration::from_secs(2), Duration::from_secs(60));
/// The number of bytes requested per read.
const READ_BYTES: usize = 1 << 20;
/// The number of records applied between yield checks.
const RECORDS_PER_YIELD_CHECK: u32 = 16;
/// The number of unreadable ranges that are logged individually. Beyond that, only the total is logged.
const LOGGED_RANGES_MAX: u64 = 10;

/// The number of retries of a failed read before the data counts as unreadable.
const READ_RETRIES: u32 = 3;
/// The delay between read retries.
const READ_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A summary of one load.
#[derive(Debug, Default)]
pub(super) struct LoadStats {
    /// The number of records applied.
    pub(super) records: u64,
    /// The number of unreadable ranges that were skipped.
    pub(super) skipped: u64,
    /// Whether any range was corrupt or lost, as opposed to malformed when written. Another replica may have
    /// it intact.
    pub(super) is_corrupt: bool,
    /// Whether any range was skipped because of an I/O error, and so may be readable later.
    pub(super) had_io_errors: bool,
}

/// What a load does when the disk returns an I/O error.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OnIoError {
    /// Fail the load, because the error may be transient.
    Fail,
    /// Skip the unreadable range.
    Skip,
}

/// The reason why a read failed.
#[derive(Debug)]
pub enum ReadFailure {
    /// The data is corrupt. The rest of the log may be intact.
    Corrupt(String),
    /// The data is missing from its file. It counts as lost if later data is readable.
    Missing(String),
    /// The disk returned an I/O error.
    Io(String),
    /// The log as a whole is unavailable, possibly only for now.
    Unavailable(String),
}

/// Calls `replay` until it has loaded the log of `partition`. Returns `None` if the coordinator stops first.
///
/// After a failed attempt, `on_failure` receives the cause and must drop what was replayed. If the log is corrupt,
/// this returns only once [no other replica will take over](wait_for_failover).
pub(super) async fn with_retries(
    partition: &Partition,
    is_stopped: impl Fn() -> bool,
    replay: impl AsyncFn(OnIoError) -> Result<LoadStats, String>,
    on_failure: impl AsyncFn(String),
) -> Option<LoadStats> {
    let mut failures = 0;
    while !is_stopped() {
        let on_io_error =
            if failures < LOAD_ATTEMPTS_BEFORE_SKIP { OnIoError::Fail } else { OnIoError::Skip };
        match replay(on_io_error).await {
            _ if is_stopped() => break,
            Ok(stats) => {
                if stats.is_corrupt {
                    wait_for_failover(partition, &is_stopped).await;
                }
                return (!is_stopped()).then_some(stats);
            }
            Err(cause) => on_failure(cause).await,
        }
        failures += 1;
        if failures > 1 && partition.log.is_replicated() {
            partition.record_corruption();
        }
        reactor::sleep(LOAD_RETRY_DELAY).await;
    }
    None
}

/// Passes every record of `log` to `apply`, in order, up to the flushed offset.
///
/// # Errors
///
/// Fails if the log is unavailable, or if it has unreadable data that may not be skipped.
pub(super) async fn read<Record>(
    log: &Log,
    on_io_error: OnIoError,
    decode: impl Fn(&Batch) -> (Vec<Record>, Option<SkippedRecords>),
    apply: impl FnMut(Record),
) -> Result<LoadStats, String> {
    read_from(log, log.start_offset(), on_io_error, decode, apply).await
}

/// Like [`read`], from the batch that contains `offset`.
pub(super) async fn read_from<Record>(
    log: &Log,
    mut offset: Offset,
    on_io_error: OnIoError,
    decode: impl Fn(&Batch) -> (Vec<Record>, Option<SkippedRecords>),
    mut apply: impl FnMut(Record),
) -> Result<LoadStats, String> {
    let (mut stats, mut budget) = (LoadStats::default(), YieldBudget::every(RECORDS_PER_YIELD_CHECK));
    while offset < log.flushed_offset() {
        let bytes = match read_with_retries(log, offset, READ_BYTES).await {
            Ok(bytes) => bytes,
            Err(failure) => {
                let next = first_readable(offset, log.flushed_offset(), async |offset| {
                    is_readable(log, offset).await
                })
                .await?;
                let (has_readable_tail, is_io_error) =
                    (next < log.flushed_offset(), matches!(failure, ReadFailure::Io(_)));
                let cause = match failure {
                    ReadFailure::Corrupt(cause) => cause,
                    ReadFailure::Missing(cause) if has_readable_tail => cause,
                    ReadFailure::Io(cause) if has_readable_tail && on_io_error == OnIoError::Skip => cause,
                    ReadFailure::Missing(cause)
                    | ReadFailure::Io(cause)
                    | ReadFailure::Unavailable(cause) => return Err(cause),
                };
                (stats.is_corrupt, stats.had_io_errors) = (true, stats.had_io_errors || is_io_error);
                stats.record_skip(
                    log,
                    &SkippedRecords { offset: offset.0, records: next.0 - offset.0, cause },
                );
                offset = next;
                continue;
            }
        };
        let read_start = offset;
        for batch in Batches::new(bytes) {
            let Some(batch) = batch.ok().filter(|batch| is_valid_batch(log, batch, offset)) else { break };
            let (records, skipped) = decode(&batch);
            if let Some(skipped) = skipped {
                stats.record_skip(log, &skipped);
            }
            stats.records += records.len() as u64;
            for record in records {
                apply(record);
                budget.step().await;
            }
            offset = Offset(batch.header.next_offset());
            reactor::yield_if_needed().await;
        }
        if offset <= read_start {
            let cause = "no valid batch at this offset".to_owned();
            stats.is_corrupt = true;
            stats.record_skip(log, &SkippedRecords { offset: read_start.0, records: 1, cause });
            offset = Offset(read_start.0 + 1);
        }
        reactor::yield_if_needed().await;
    }
    if stats.skipped > LOGGED_RANGES_MAX {
        let (partition, ranges) = (log.name(), stats.skipped);
        error!(%partition, ranges, "many coordinator log ranges were unreadable");
    }
    Ok(stats)
}

/// Returns the valid batch that contains `offset`, and those that follow it within `bytes_max`.
pub(super) async fn read_batches(
    log: &Log,
    mut offset: Offset,
    bytes_max: usize,
) -> Result<Vec<Batch>, ReadFailure> {
    let mut batches = Vec::new();
    for batch in Batches::new(read_with_retries(log, offset, bytes_max).await?) {
        let Some(batch) = batch.ok().filter(|batch| is_valid_batch(log, batch, offset)) else { break };
        offset = Offset(batch.header.next_offset());
        batches.push(batch);
    }
    if batches.is_empty() {
        Err(ReadFailure::Corrupt("no valid batch at this offset".to_owned()))
    } else {
        Ok(batches)
    }
}

/// Reports a corrupt log and waits for another replica, which has the data, to take over as leader.
///
/// Returns at once if there is no other replica. If unclean leader election is enabled, returns after a
/// timeout. Otherwise it waits indefinitely, because a healthy replica may be offline for any length of time.
pub(super) async fn wait_for_failover(partition: &Partition, is_stopped: impl Fn() -> bool) {
    if !partition.has_other_replicas() {
        return;
    }
    partition.record_corruption();
    let started = reactor::now();
    let accepts_loss = || !partition.has_other_replicas() || partition.config().unclean_leader_election;
    while !is_stopped() && (started.elapsed() < CORRUPT_GROUPS_FAILOVER_TIMEOUT || !accepts_loss()) {
        reactor::sleep(ISR_CHECK_INTERVAL).await;
    }
}

/// Validates a batch's CRC and position.
///
/// Storage verifies data only on its first read, and whatever is loaded here ends up in every replica's next
/// snapshot. The CRC does not cover the base offset, so that is checked separately: a replicated log has no
/// gaps.
fn is_valid_batch(log: &Log, Batch { header, bytes }: &Batch, offset: Offset) -> bool {
    let is_in_place = !log.is_replicated() || (header.base_offset..header.next_offset()).contains(&offset.0);
    is_in_place && header.verify_crc(bytes).is_ok()
}

impl LoadStats {
    fn record_skip(&mut self, log: &Log, range: &SkippedRecords) {
        self.skipped += 1;
        if self.skipped <= LOGGED_RANGES_MAX {
            let SkippedRecords { offset, records, cause } = range;
            error!(partition = %log.name(), offset, records, %cause, "skipping unreadable coordinator records");
        }
    }
}

/// Reads a chunk starting at `offset`. On failure, retries with only the first batch, in case the problem
/// lies further on.
async fn read_with_retries(log: &Log, offset: Offset, bytes_max: usize) -> Result<Bytes, ReadFailure> {
    let mut read = read_bytes(log, offset, bytes_max).await;
    for _ in 0..READ_RETRIES {
        if matches!(read, Ok(_) | Err(ReadFailure::Unavailable(_))) {
            break;
        }
        read = read_bytes(log, offset, 1).await;
        if read.is_err() {
            reactor::sleep(READ_RETRY_DELAY).await;
        }
    }
    read
}

async fn read_bytes(log: &Log, offset: Offset, bytes_max: usize) -> Result<Bytes, ReadFailure> {
    let read = log.read(offset, bytes_max, log.flushed_offset()).await.map_err(|error| {
        let cause = error.to_string();
        match error {
            ReadError::Storage(StorageError::Corrupt { .. }) => ReadFailure::Corrupt(cause),
            ReadError::Storage(StorageError::Io { cause: io_error, .. }) => {
                ReadFailure::from_io(&io_error, cause)
            }
            ReadError::Gone | ReadError::OffsetOutOfRange { .. } | ReadError::Storage(_) => {
                ReadFailure::Unavailable(cause)
            }
        }
    })?;
    read.into_bytes().await.map_err(|error| ReadFailure::from_io(&error, error.to_string()))
}

impl ReadFailure {
    /// Classifies an I/O error. Running out of file descriptors or memory is not a disk fault.
    fn from_io(io_error: &std::io::Error, cause: String) -> Self {
        const EIO: i32 = 5;
        match io_error.kind() {
            ErrorKind::UnexpectedEof | ErrorKind::NotFound => ReadFailure::Missing(cause),
            _ if io_error.raw_os_error() == Some(EIO) => ReadFailure::Io(cause),
            _ => ReadFailure::Unavailable(cause),
        }
    }
}

async fn is_readable(log: &Log, offset: Offset) -> Result<bool, String> {
    match read_bytes(log, offset, 1).await {
        Ok(_) => Ok(true),
        Err(ReadFailure::Corrupt(_) | ReadFailure::Missing(_) | ReadFailure::Io(_)) => Ok(false),
        Err(ReadFailure::Unavailable(cause)) => Err(cause),
    }
}
