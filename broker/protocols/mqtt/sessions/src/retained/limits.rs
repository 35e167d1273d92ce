//! The limits of retained messages.

use std::time::Duration;

/// The size at which a page or a batch of changes ends. One message can exceed it.
pub(super) const PAGE_BYTES: usize = 256 << 10;
/// The number of messages that a scan examines between two checks for a yield.
pub(super) const MESSAGES_PER_STEP: usize = 1024;
/// How long a gateway waits for a leader.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay between a gateway's attempts.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The interval at which expired messages are deleted. Reads skip them in the meantime.
pub(super) const EXPIRY_SWEEP_INTERVAL: Duration = Duration::from_secs(10);
