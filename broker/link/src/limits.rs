//! The limits and timeouts of links.

use std::time::Duration;

use broker_config::topic_config::TopicConfig;
use broker_server::context::Context;

/// The maximum number of links in a cluster.
pub(crate) const LINKS_MAX: usize = 32;
/// The maximum number of topics of one link. A promotion changes all of them in one metadata batch.
pub(crate) const MIRRORS_MAX: usize = 5_000;
/// The maximum number of committed offsets that one link copies.
pub(crate) const OFFSETS_MAX: usize = 200_000;
/// The maximum size of the metadata strings of those offsets.
pub(crate) const OFFSET_METADATA_BYTES_MAX: usize = 16 << 20;
/// The maximum length of a link's name, prefix and file name.
pub(crate) const NAME_BYTES_MAX: usize = 100;
/// The maximum length of a list of bootstrap servers, and of a cluster ID.
pub(crate) const BOOTSTRAP_BYTES_MAX: usize = 2_000;
/// The number of stopped partitions from which a whole mirror stops.
pub(crate) const STOPPED_PARTITIONS_MAX: usize = 16;
/// The record bytes that one fetch asks for.
pub(crate) const FETCH_BYTES_MAX: usize = 3_000_000;
/// The least that a fetch of a rate-limited link asks for.
pub(crate) const FETCH_BYTES_MIN: usize = 16 << 10;
/// The size of the large fetch responses that a shard holds at once, unless a single one exceeds it. They are
/// charged to the `parked` pool, of which this is half.
pub(crate) const FETCHED_BYTES_MAX: usize = 6 << 20;
/// The size up to which a fetch response does not wait for [`FETCHED_BYTES_MAX`].
pub(crate) const SMALL_RESPONSE_BYTES_MAX: usize = 64 << 10;
/// The maximum size of a response. It exceeds the largest batch that a log accepts.
pub(crate) const RESPONSE_BYTES_MAX: usize = 136 << 20;
/// The bytes of a response that must arrive within each [`RESPONSE_TIMEOUT`].
pub(crate) const RECEIVE_STEP_BYTES: usize = 256 << 10;
/// The number of topics, offsets or metadata changes in one request.
pub(crate) const ITEMS_PER_REQUEST: usize = 200;
/// The number of groups whose offsets are read or written concurrently.
pub(crate) const GROUPS_IN_FLIGHT: usize = 32;
/// The number of file reads and name lookups that may wait for their thread.
pub(crate) const BLOCKING_CALLS_MAX: usize = 1_024;

/// How long the source may hold a fetch that has no records, in milliseconds.
pub(crate) const FETCH_WAIT_MS: i32 = 500;
/// The wait per partition of an idle fetcher, whose fetches cost as much without records as with them.
pub(crate) const IDLE_WAIT_MS_PER_PARTITION: i32 = 5;
/// The longest wait of an idle fetcher. A partition that changes its leader may wait this long to join it.
pub(crate) const IDLE_WAIT_MS_MAX: i32 = 2_000;
/// The time limit for opening a TCP connection.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time after which a silent broker counts as failed.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// The pause before a failed partition is tried again.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The pause in which metadata changes accumulate before a shard acts on them.
pub(crate) const RECONCILE_DELAY: Duration = Duration::from_millis(100);
/// How long the source's end offsets must stay unchanged before a promotion.
pub(crate) const QUIET_PERIOD: Duration = Duration::from_secs(5);
/// How long an attempt at a promotion waits for the mirrors to copy the latest deliveries of the source's timers.
pub(crate) const DELIVERIES_WAIT: Duration = Duration::from_secs(2);
/// How long a status request waits for current figures before it reports older ones.
pub(crate) const STATUS_WAIT: Duration = Duration::from_secs(2);
/// The number of synchronization intervals after which offsets that wait for the mirrors count as stale.
pub(crate) const STALE_OFFSETS_ROUNDS: u32 = 12;
/// The age at which an unchanged offset is committed again, so that it does not expire soon after a promotion.
pub(crate) const OFFSET_REFRESH_MS: i64 = 3_600_000;

/// Returns `link.sync.interval.ms`.
pub(crate) fn sync_interval(context: &Context) -> Duration {
    Duration::from_millis(context.config.operation.link_sync_interval_ms.into())
}

/// Returns how far a compacted mirror may fall behind before it can miss tombstones. Progress is measured once per
/// synchronization, so the result spans at least a few of those.
pub(crate) fn tombstone_window_ms(context: &Context, config: &TopicConfig) -> i64 {
    config.delete_retention_ms.max(6 * sync_interval(context).as_millis() as i64)
}
