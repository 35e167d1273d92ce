//! Checks that the commit log, dirty bytes and tail cache stay within their limits, and that recovery is
//! bounded by the commit log's size.

use std::time::Duration;

use storage::limits::SEGMENT_OPEN_MS_MIN;
use storage::{Log, RecoveryReport, Store, StoreOptions};

/// Size of the largest batch that the workload generates.
pub(crate) const BATCH_BYTES_MAX: usize = 130 << 10;
/// Upper bound on the virtual time of a recovery: a few hundred reads and a checkpoint, all on a slow disk.
const RECOVERY_MAX: Duration = Duration::from_secs(20);

pub(crate) fn check(store: &Store, options: &StoreOptions) {
    let stats = store.stats();
    assert!(stats.ring_free_bytes <= stats.ring_bytes);
    let max_bytes = options.commit_log_bytes + options.ring_first_file_bytes + options.ring_file_bytes;
    assert!(stats.ring_bytes <= max_bytes, "commit log has {} bytes, limit is {max_bytes}", stats.ring_bytes);
    let dirty_max = options.dirty_bytes + options.dirty_bytes / 4 + BATCH_BYTES_MAX as u64;
    assert!(stats.dirty_bytes <= dirty_max, "{} dirty bytes, limit is {dirty_max}", stats.dirty_bytes);
    // Data that is not yet durable in segments cannot be evicted, and appends continue during writeback.
    let tail_max = (options.tail_bytes + 2 * options.dirty_bytes) as usize + (1 << 20);
    assert!(stats.tail_bytes <= tail_max, "tail cache has {} bytes, limit is {tail_max}", stats.tail_bytes);
}

/// Checks that the log has no more segments than its rolls explain. A segment rolls when it and its successor
/// together exceed the segment size, when it has been open long enough, or at a truncation.
pub(crate) fn segments(log: &Log, truncations: u64) {
    let (count, bytes) = (log.segment_count() as u64, log.size_bytes());
    let by_bytes = 2 * bytes / log.config().segment_bytes;
    let by_time = reactor::now().as_ns() / 1_000_000 / SEGMENT_OPEN_MS_MIN.get();
    assert!(count <= 4 + by_bytes + by_time + 2 * truncations, "{count} segments for {bytes} bytes");
}

pub(crate) fn recovery(report: &RecoveryReport, options: &StoreOptions) {
    let max_bytes = options.commit_log_bytes + options.ring_first_file_bytes + options.ring_file_bytes;
    assert!(
        report.bytes <= max_bytes,
        "recovery replayed {} bytes, but the commit log holds at most {max_bytes}",
        report.bytes
    );
    assert!(report.duration <= RECOVERY_MAX, "recovery took {:?}", report.duration);
}
