//! The limits and timeouts of the shovel.

use std::time::Duration;

/// The number of queues that are drained at the same time.
pub(super) const PARALLEL_QUEUES: usize = 8;
/// The number of queues that one command follows. Their sockets fit into the usual limit of 1,024 open files.
pub(super) const FOLLOWED_QUEUES_MAX: usize = 400;
/// The size of the received messages at which a connection stops reading.
pub(super) const INBOX_BYTES_MAX: usize = 4 << 20;
/// The size of the messages that await confirms. A larger message travels alone, so that a target which closes the
/// channel because of its size leaves no other message in doubt.
pub(super) const BATCH_BYTES_MAX: usize = 1 << 20;
/// The size of a frame, and of one read or write.
pub(super) const FRAME_BYTES_MAX: usize = 128 << 10;
/// The size of the source's list of queues.
pub(super) const LISTING_BYTES_MAX: u64 = 256 << 20;

/// The longest wait on one socket, after which the other connection and interrupts get their turn.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The heartbeat interval. A broker that is silent for two intervals counts as failed.
pub(super) const HEARTBEAT: Duration = Duration::from_secs(15);
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(15);
pub(super) const LISTING_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for a response after an interrupt.
pub(super) const INTERRUPT_GRACE_PERIOD: Duration = Duration::from_secs(2);
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// Stalls that end sooner than this are not reported.
pub(super) const STALL_REPORT_DELAY: Duration = Duration::from_secs(2);
/// The time between two lines of progress.
pub(super) const REPORT_INTERVAL: Duration = Duration::from_secs(2);
