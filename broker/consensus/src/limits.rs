//! Named bounds on the queues, buffers, loops and timeouts of this crate.

use std::time::Duration;

use reactor::Knob;

/// The interval at which the metadata quorum's leader sends heartbeats and a candidate repeats its vote
/// requests.
pub const QUORUM_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// A quorum timer that fires this late is restarted rather than treated as expired.
pub const QUORUM_TIMER_LAG_MAX: Duration = Duration::from_millis(100);
/// The delay between successive voters' candidacies when the leader's process is known to have exited. An
/// election takes two syncs and two round trips.
pub const QUORUM_CANDIDACY_STAGGER: Duration = Duration::from_millis(40);
/// The bytes of log entries at which a quorum append message is full.
pub const QUORUM_APPEND_BYTES: Knob = Knob::new("QUORUM_APPEND_BYTES", 1 << 20, 1..200);
