//! Named bounds on the queues, buffers, loops and timeouts of this crate.

use std::time::Duration;

pub(crate) use broker_controller::limits::{
    DIAL_BACKOFF, ELECTION_REPORT_ALLOWANCE, ELECTION_REPORT_INTERVAL, FAILOVER_WAIT_TIMEOUT,
    PARTITIONS_PER_CHANGE, PEER_FRAME_BYTES_MAX, REBUILD_SOURCE_REPLICAS_MIN, UNCLEAN_ELECTION_DELAY,
};
pub(crate) use broker_coordinator::limits::{CORRUPT_GROUPS_FAILOVER_TIMEOUT, ISR_CHECK_INTERVAL};
pub(crate) use broker_shard::limits::{APPEND_PAUSE_MAX, PARTITIONS_PER_YIELD};
use reactor::Knob;

/// How often a shard polls for progress during shutdown.
pub const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How often a shard confirms that its metadata is current.
pub const METADATA_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How often a shard without partitions and clients confirms that its metadata is current.
pub const UNUSED_SHARD_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How old a published status may be for that check. Two consecutive checks then see the cluster at most two intervals
/// apart, which the expiry of a fenced node's routing lease assumes.
pub const STATUS_AGE_MAX: Duration = Duration::from_millis(150);
/// How long after a confirmation a shard may delete records or route messages based on its metadata. It is
/// long enough for a compaction pass to outlast an election.
pub const METADATA_LEASE_DURATION: Duration = Duration::from_secs(3);
/// A node that has had no controller for this long considers itself isolated from the nodes that it cannot
/// reach.
pub const ISOLATION_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a stopping node waits without progress while acknowledged records exist only on it. It is shorter than
/// the time that the systemd unit allows, so that the node can report its result.
pub const SHUTDOWN_SOLE_RECORDS_TIMEOUT: Duration = Duration::from_secs(60);
/// After how long it logs that it is waiting for that.
pub const SHUTDOWN_NOTICE_DELAY: Duration = Duration::from_secs(2);
/// How long a stopping node waits for the preparation of a handover, whose steps have shorter timeouts.
pub const SHUTDOWN_PREPARATION_TIMEOUT: Duration = Duration::from_secs(12);
/// How long a stopping node waits without progress for a follower to catch up, or for the controller to end a
/// leadership. Containers are killed after ten seconds.
pub const SHUTDOWN_REPLICATION_TIMEOUT: Duration = Duration::from_secs(7);
/// How often the replicas of compacted partitions report their compaction progress, if it has changed.
pub const COMPACTION_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The approximate bytes of producer state in one item of a replication stream.
pub const STREAM_PRODUCERS_BYTES: Knob = Knob::new("STREAM_PRODUCERS_BYTES", 32 << 10, 1..200);
/// The longest that one frame delays a throttled reassignment. The rate may have been raised in the meantime.
pub const REASSIGNMENT_THROTTLE_MAX: Duration = Duration::from_secs(10);
/// The bytes of batches at which a replication frame is full.
pub const STREAM_FRAME_BYTES: Knob = Knob::new("STREAM_FRAME_BYTES", 1 << 20, 1..5_000);
/// The number of items at which a replication frame is full.
pub const STREAM_FRAME_ITEMS: Knob = Knob::new("STREAM_FRAME_ITEMS", 512, 1..6);
/// The bytes that a replication stream may have sent but not yet had synced by the follower.
pub const STREAM_WINDOW_BYTES: Knob = Knob::new("STREAM_WINDOW_BYTES", 16 << 20, 1..100_000);
/// The maximum bytes in a replication frame that are read from segment files.
pub const STREAM_COLD_BYTES: Knob = Knob::new("STREAM_COLD_BYTES", 256 << 10, 1..5_000);
/// Data from segment files is sent only while at most 1/N of the replication window is in use.
pub const STREAM_COLD_WINDOW_DIVISOR: usize = 8;
/// A replication stream that has waited this long for a response is reopened.
pub const STREAM_RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a follower waits for its leader's metadata image version before it rejects the leader's request.
pub const IMAGE_WAIT_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a connection stays open without RPCs, or a replication stream without followers, as after a move.
pub const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a follower whose healthy session has ended, as in a move, still counts as following.
pub const SESSION_RESUME_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the target of a leader's move waits for connections to the followers before the move proceeds.
pub const MOVE_DIAL_TIMEOUT: Duration = Duration::from_millis(500);
/// The number of leaders without outstanding records that a shard checks per [`ISR_CHECK_INTERVAL`]. This also
/// paces their ISR changes and handovers.
pub const WAITING_LEADERS_PER_CHECK: usize = 1_000;
/// A shard's pending elections count as stuck once none has started or finished for this long.
pub const ELECTION_PROGRESS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a follower stays in the ISR after its node is fenced.
pub const FENCED_FOLLOWER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the high watermark waits for an unreachable follower before that follower is removed from the
/// ISR.
pub const UNREACHABLE_FOLLOWER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the high watermark may stall before `acks=all` producers get an error about missing replicas.
pub const HIGH_WATERMARK_STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a leader blames followers that accept its connections but do not respond. After that, its own
/// network link may be at fault.
pub const FOLLOWER_STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// How long a shard's writes must keep failing before its leaders step down.
pub const WRITE_FAILURE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long writeback may block appends without making any progress before the shard's leaders step down.
pub const WRITEBACK_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a follower's report of a write fault is valid. It is repeated every [`COMPACTION_REPORT_INTERVAL`].
pub const WRITE_FAULT_REPORT_TTL: Duration = Duration::from_secs(3);
/// How long a leader that has resigned for a handover keeps holding appends while it waits for the controller.
pub const RESIGNATION_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before a leader retries a handover that timed out.
pub const HANDOVER_RETRY_DELAY: Duration = Duration::from_secs(10);
/// How long a leader that stepped down because it is unhealthy abstains from the election.
pub const ELECTION_ABSTAIN_DURATION: Duration = Duration::from_secs(2);
/// The disk space per shard for copies of truncated records that may have been committed.
pub const TRUNCATED_BYTES_MAX: Knob = Knob::new("TRUNCATED_BYTES_MAX", 1 << 30, 100_000..1_000_000);
/// Each such copy counts as this many bytes more than its size, which bounds the number of files.
pub const TRUNCATED_FILE_OVERHEAD_BYTES: u64 = 64 << 10;
/// How long such a copy is protected from being deleted in favor of new ones.
pub const TRUNCATED_RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// The maximum number of such copies that a shard writes at a time.
pub const TRUNCATED_WRITES_MAX: u64 = 16;
/// How long a replica waits before it proposes a loss report again.
pub const LOSS_REPORT_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The maximum backoff before an unhealthy leader steps down again. The other replicas may be no healthier.
pub const STEP_DOWN_BACKOFF_MAX: Duration = Duration::from_secs(300);
