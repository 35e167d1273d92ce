//! The ring, the dirty bytes and the tail stay within their budgets, and recovery within the ring.

use std::time::Duration;

use storage::limits::SEGMENT_OPEN_MS_MIN;
use storage::{Log, RecoveryReport, Store, StoreOptions};

/// Largest batch that the workload makes, in bytes.
pub(crate) const BATCH_BYTES_MAX: usize = 130 << 10;
/// Virtual time that a recovery takes at most: some hundred reads and a checkpoint, each of them slow.
const RECOVERY_MAX: Duration = Duration::from_secs(20);

pub(crate) fn check(store: &Store, options: &StoreOptions) {
    let stats = store.stats();
    assert!(stats.ring_free_bytes <= stats.ring_bytes);
    let most = options.commit_log_bytes + options.ring_first_file_bytes + options.ring_file_bytes;
    assert!(stats.ring_bytes <= most, "the ring has {} bytes, at most {most}", stats.ring_bytes);
    let dirty_max = options.dirty_bytes + options.dirty_bytes / 4 + BATCH_BYTES_MAX as u64;
    assert!(stats.dirty_bytes <= dirty_max, "{} dirty bytes, at most {dirty_max}", stats.dirty_bytes);
    // What is not safe in segments stays whatever the budget says, and appends go on while it is written.
    let tail_max = (options.tail_bytes + 2 * options.dirty_bytes) as usize + (1 << 20);
    assert!(stats.tail_bytes <= tail_max, "{} bytes in the tail, at most {tail_max}", stats.tail_bytes);
}

/// A segment is paid for, with bytes or time: two neighbours hold more than one may, or the first was open long enough; or
/// the log was cut there.
pub(crate) fn segments(log: &Log, cuts: u64) {
    let (count, bytes) = (log.segment_count() as u64, log.size_bytes());
    let by_bytes = 2 * bytes / log.config().segment_bytes;
    let by_time = reactor::now().as_ns() / 1_000_000 / SEGMENT_OPEN_MS_MIN.get();
    assert!(count <= 4 + by_bytes + by_time + 2 * cuts, "{count} segments for {bytes} bytes");
}

pub(crate) fn recovery(report: &RecoveryReport, options: &StoreOptions) {
    let most = options.commit_log_bytes + options.ring_first_file_bytes + options.ring_file_bytes;
    assert!(report.bytes <= most, "recovery replayed {} bytes of a ring of {most}", report.bytes);
    assert!(report.duration <= RECOVERY_MAX, "recovery took {:?}", report.duration);
}
