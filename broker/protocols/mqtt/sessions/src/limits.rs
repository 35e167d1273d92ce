//! The limits of MQTT sessions.

use std::time::Duration;

use reactor::Knob;

/// Returns the limit that an `mqtt.session.queued.*.max` setting stands for. Both -1, as in Kafka, and 0, as in
/// mosquitto, mean that there is none.
pub(crate) fn queue_limit(setting: i64) -> Option<u64> {
    u64::try_from(setting).ok().filter(|limit| *limit > 0)
}

// Memory estimates.

/// The memory of a publication, in addition to its contents.
pub(crate) const PUBLICATION_OVERHEAD_BYTES: usize = 256;
/// The memory of a session, in addition to its names and its will.
pub(crate) const SESSION_OVERHEAD_BYTES: usize = 1_280;
/// The memory of a subscription, in addition to its filter.
pub(crate) const SUBSCRIPTION_OVERHEAD_BYTES: usize = 160;
/// The memory of a `+` that is not the last level of its filter.
pub(crate) const BRANCH_BYTES: usize = 32;
/// The memory of a shared subscription at the coordinator of its group, in addition to two copies of its filter.
pub(crate) const GROUP_BYTES: usize = 768;
/// The memory of a command, a record, a queue entry or a delivery, without its publication.
pub(crate) const ITEM_BYTES: usize = 96;

// Sessions.

/// The memory of the largest will with which a session can resume regardless of the budget.
pub(crate) const SMALL_WILL_BYTES_MAX: usize = 2 << 10;
/// The number of subscriptions of one session.
pub const SUBSCRIPTIONS_MAX: usize = 20_000;
/// The number of unacknowledged deliveries of one session, whatever its Receive Maximum is.
pub const IN_FLIGHT_MESSAGES_MAX: u16 = 1_024;
/// The number of unacknowledged messages of one session that its gateway may have. It exceeds the client's Receive
/// Maximum, so that the next delivery does not wait for a round trip to the coordinator.
pub(crate) const PREFETCH_MESSAGES_MAX: usize = 4_096;
/// The size of a session's unacknowledged messages at its gateway at which the coordinator stops sending more.
pub(crate) const PREFETCH_BYTES_MAX: usize = 2 << 20;
/// The value of [`PREFETCH_BYTES_MAX`] while the inboxes of the gateway use more than half of their memory.
pub(crate) const REDUCED_PREFETCH_BYTES: usize = 64 << 10;
/// The size of the deliveries that a connection may keep while its shard evicts payloads, if it can send them at once.
pub(crate) const INBOX_RESERVED_BYTES: usize = 32 << 10;
/// The number of parts of evicted payloads that a shard reads from one coordinator at a time.
pub(crate) const PAYLOAD_READS_MAX: u64 = 16;
/// The size of the records into which a large item is split, so that a part of a payload is cheap to read.
pub(crate) const ITEM_PART_BYTES_MAX: usize = 32 << 10;
/// The size up to which a gateway neither deduplicates a message nor evicts its payload.
pub(crate) const SMALL_MESSAGE_BYTES_MAX: usize = 4 << 10;
/// The distance between the sequence numbers of consecutive entries. Their packet identifiers are consecutive too, and
/// the gap has a number for every other identifier.
pub(crate) const SEQUENCE_STRIDE: u64 = 1 << 16;
/// The number of topics for which a session remembers that their retained message changed while it was being read.
pub(crate) const SUPERSEDED_TOPICS_MAX: usize = 4_096;

// Backlogs.

/// The memory of a reference to a page.
pub(crate) const PAGE_REF_BYTES: usize = 64;
/// The size of an entry in a page.
pub(crate) const STORED_ENTRY_BYTES: usize = 64;
/// The size of a body in the log, in addition to its contents.
pub(crate) const STORED_BODY_OVERHEAD_BYTES: usize = 96;
/// The number of entries in a page.
const PAGE_ENTRIES_MAX: Knob = Knob::new("MQTT_PAGE_ENTRIES_MAX", 1_024, 2..16);
/// The number of entries in flight that a session may have, however many other sessions have.
const WINDOW_MESSAGES_MIN: Knob = Knob::new("MQTT_WINDOW_MESSAGES_MIN", 16, 2..8);
/// The smallest limit on the memory of a coordinator's references to pages.
const PAGE_INDEX_BYTES_MIN: usize = 64 << 10;
/// The number of references to pages for which each session may borrow unused memory for sessions.
pub(crate) const BORROWED_PAGE_REFS: usize = 8;
/// The number of recent acknowledgements from which a client counts as prompt. The count is halved on each tick.
pub(crate) const PROMPT_ACKNOWLEDGEMENTS: u32 = 64;
/// The number of members at their limit after which a message of a shared subscription is discarded.
pub(crate) const FULL_MEMBERS_MAX: usize = 8;
/// The size at which a write or a read of bodies and pages is full. The last item may exceed it.
pub(crate) const PAGING_BATCH_BYTES: usize = 1 << 20;
/// The number of pages that are read together to find the bodies that they need.
pub(crate) const PAGES_PER_MARK: usize = 32;
/// The number of retained messages for which a coordinator remembers that they are queued.
pub(crate) const SHARED_RETAINED_MAX: usize = 1_024;
/// The number of messages below which a session is never at its limit because of the index of pages.
pub(crate) const INDEX_LIMIT_MESSAGES_MIN: usize = 100_000;

// Coordinators.

/// The number of commands, recipients and records after which a coordinator yields.
pub(crate) const WORK_PER_STEP: usize = 4_096;
/// The number of recipients in one partition from which a publication counts as a broadcast.
pub(crate) const BROADCAST_RECIPIENTS_MIN: Knob = Knob::new("MQTT_BROADCAST_RECIPIENTS_MIN", 64, 2..6);
/// The number of recipients that count as one record if nothing is queued for them, as at QoS 0.
pub(crate) const RECIPIENTS_PER_RECORD: usize = 4;
/// The number of records that the broadcasts of a batch may cause before their publishers must let others go first.
pub(crate) const BROADCAST_RECORDS_PER_BATCH: Knob =
    Knob::new("MQTT_BROADCAST_RECORDS_PER_BATCH", 32 << 10, 4..64);
/// The size at which a request, a response or a write to the log is full. The last item may exceed it.
pub(crate) const BATCH_BYTES: usize = 512 << 10;
/// The size of the largest batch in the log. Larger writes are split.
pub(crate) const FRAGMENT_BYTES_MAX: usize = 768 << 10;
/// The number of records, such as acknowledgements, that may wait for the next write or tick.
pub(crate) const DEFERRED_RECORDS_MAX: usize = 1_024;
/// The total size of the messages whose removal from a queue may wait for the next write or tick.
pub(crate) const DEFERRED_DEQUEUE_BYTES_MAX: usize = 2 << 20;
/// The padding that is added to the size of the state when snapshots are scheduled, so that a small state with a high
/// message throughput does not cause frequent snapshots.
pub const SNAPSHOT_SLACK_BYTES: reactor::Knob =
    reactor::Knob::new("MQTT_SNAPSHOT_SLACK_BYTES", 8 << 20, 0..16_000);
/// The size of the largest state of which a snapshot is written on a full disk without checking the free space.
pub(crate) const FULL_DISK_SNAPSHOT_BYTES_MAX: usize = 2 << 20;
/// The size of the deliveries for a responsive gateway at which publishers wait for it.
pub(crate) const STREAM_CONGESTED_BYTES: usize = 2 << 20;
/// The size of the deliveries for a gateway from which deliveries at QoS 0 are dropped.
pub(crate) const STREAM_BYTES_MAX: usize = 8 << 20;
/// The interval of a coordinator's timers.
pub(crate) const TICK_INTERVAL: Duration = Duration::from_millis(250);
/// The ticks between two reports of dropped messages, and between two checks of the size of the log.
pub(crate) const TICKS_PER_REVIEW: u32 = 40;
/// The size of the log above which a snapshot is due even without new appends, as a multiple of the snapshot
/// threshold (the number of appended bytes that normally triggers a snapshot).
pub(crate) const LOG_SIZE_FACTOR_MAX: u64 = 4;
/// The number of sessions that each tick checks for expired messages.
pub(crate) const SESSIONS_PER_SWEEP: usize = 256;
/// The ticks without a request after which a gateway no longer delays publishers or session takeovers. If its node is
/// also fenced, the gateway is considered lost without waiting for [`GATEWAY_LOST_TICKS`].
pub(crate) const GATEWAY_UNRESPONSIVE_TICKS: u32 = 8;
/// The ticks without a request after which a gateway is considered lost, and its sessions are disconnected.
pub(crate) const GATEWAY_LOST_TICKS: u32 = 40;
/// The ticks without a request after which a coordinator discards the state that deduplicates a gateway's commands.
pub(crate) const GATEWAY_FORGOTTEN_TICKS: u32 = 14_400;
/// The size of the relays for a partition from which the publishers of shared subscriptions wait for them.
pub(crate) const LANE_CONGESTED_BYTES: usize = 256 << 10;
/// The ticks without progress after which the relays for a partition no longer delay any commands.
pub(crate) const LANE_STALLED_TICKS: u32 = 4;
/// The number of wills that a coordinator publishes together.
pub(crate) const WILLS_PER_ROUND: usize = 256;
/// The size from which a round takes no further will for one destination.
pub(crate) const WILL_ROUND_BYTES_MAX: usize = 256 << 10;
/// The number of wills of one client that can wait for one destination, while memory is plentiful.
pub(crate) const WAITING_WILLS_MAX: usize = 64;
/// The pause after a destination has failed to store a will.
pub(crate) const WILL_RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long the order of a will may delay anything. This covers the failover of a destination.
pub(crate) const WILL_ORDER_WAIT_MAX: Duration = Duration::from_secs(10);
/// How long a gateway relies on a report that a will is still waiting.
pub(crate) const WILL_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a poll waits for deliveries. Polls are also the heartbeats of a gateway.
pub(crate) const POLL_WAIT: Duration = Duration::from_secs(1);
/// How long a coordinator works on a request before its caller must repeat it.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a planned leader change waits for each of its steps: the wills in flight, the gateways and the commit.
pub(crate) const HANDOVER_STEP_TIMEOUT: Duration = Duration::from_secs(1);

// The log.

/// The size of the largest segment of the sessions topic. On a full disk, the cleaner needs room to rewrite one.
pub const SEGMENT_BYTES_MAX: Knob = Knob::new("MQTT_SEGMENT_BYTES_MAX", 8 << 20, 8_000..64_000);

// Routes.

/// The number of route keys in a page, and the number that are applied between two yield checks.
pub(crate) const ROUTE_PAGE_KEYS: Knob = Knob::new("MQTT_ROUTE_PAGE_KEYS", 1_024, 1..8);
/// The number of changed keys that may wait for a node. Beyond it, the node is sent all keys instead.
pub(crate) const CHANGED_ROUTES_MAX: Knob = Knob::new("MQTT_CHANGED_ROUTES_MAX", 32 << 10, 4..32);
/// The number of patterns, of 40 bytes each, that summarize the ordinary or the shared subscriptions of a coordinator.
pub(crate) const SUMMARY_PATTERNS_MAX: Knob = Knob::new("MQTT_SUMMARY_PATTERNS_MAX", 64, 1..8);
/// The number of distinct filters up to which a summary has their fingerprints, of 4 bytes each.
pub(crate) const SUMMARY_FINGERPRINTS_MAX: Knob = Knob::new("MQTT_SUMMARY_FINGERPRINTS_MAX", 2_048, 2..32);
/// The number of new filters per [`SUMMARY_PRUNE_INTERVAL_MS`] beyond which a summary omits its fingerprints. Each of them
/// can cost a metadata commit.
pub(crate) const SUMMARY_ADDITIONS_MAX: Knob = Knob::new("MQTT_SUMMARY_ADDITIONS_MAX", 128, 2..32);
/// The number of wildcards in a pattern up to which fingerprints refine it. Each doubles the number of lookups.
pub(crate) const SUMMARY_WILDCARDS_MAX: usize = 4;
/// An unused pattern stays in the summary for one to two of these intervals.
pub(crate) const SUMMARY_PRUNE_INTERVAL_MS: Knob =
    Knob::new("MQTT_SUMMARY_PRUNE_INTERVAL_MS", 30_000, 500..5_000);
/// How long the first attempt to update the routes of a node may take. It doubles up to [`REQUEST_TIMEOUT`].
pub(crate) const ROUTE_UPDATE_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// The size at which a batch of items is full. Reading one item reads its whole batch.
pub(crate) const ITEM_BATCH_BYTES: reactor::Knob =
    reactor::Knob::new("MQTT_ITEM_BATCH_BYTES", 16 << 10, 200..4_000);
/// The delay before a read of an item is repeated after an I/O error.
pub(crate) const ITEM_READ_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The number of words, of 64 offsets each, that one round of the reclaimer marks. They take about 1 MiB.
pub(crate) const MARKED_WORDS_MAX: reactor::Knob =
    reactor::Knob::new("MQTT_MARKED_WORDS_MAX", 1 << 15, 2..40);
/// A sweep is due once this fraction of the size of the log has been delivered or discarded.
pub(crate) const SWEEP_RELEASED_DIVISOR: u64 = 8;
/// The pause after a round of a sweep, as a multiple of the time that its marking took.
pub(crate) const SWEEP_IDLE_FACTOR: u32 = 9;
/// The shortest pause after a round of a sweep.
pub(crate) const SWEEP_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The time after which a sweep is due however little it may free.
pub(crate) const SWEEP_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// How long a round waits for the cleaners of the replicas. A later sweep completes their work.
pub(crate) const CLEANING_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a round waits for one response of a replica.
pub(crate) const CLEANING_CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a round asks a replica whether its cleaner has finished.
pub(crate) const CLEANING_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The disk space that is promised to a coordinator, as a multiple of the size of its snapshot: a last move of messages
/// to disk, a journal, the snapshot, and the journal that is written during it.
pub(crate) const PROMISED_SNAPSHOTS: u64 = 4;
/// Promises are rounded down to a multiple of this size. The reserve covers the remainder.
pub(crate) const PROMISE_STEP_BYTES: u64 = 1 << 20;
/// How often an unchanged promise is repeated.
pub(crate) const PROMISE_INTERVAL: Duration = Duration::from_secs(30);
/// The fraction of `free.bytes.min` that publications may use which are in transit when the disk becomes full.
pub(crate) const FULL_DISK_INTAKE_DIVISOR: u64 = 8;
/// The eighths of `free.bytes.min` that a large snapshot must leave free. Coordinators cannot write below four.
pub(crate) const SNAPSHOT_FLOOR_EIGHTHS: u64 = 5;

// Gateways.

/// The number of filters in a SUBSCRIBE whose retained messages are read before its SUBACK.
pub const READS_BEFORE_SUBACK_MAX: usize = 64;
/// The number of replies or deliveries that a channel handles between two yield checks.
pub(crate) const ITEMS_PER_YIELD: u32 = 128;
/// The delay before postponed publications are submitted again, if they have made no progress and nothing else waits.
pub(crate) const POSTPONED_DELAY: Duration = Duration::from_millis(10);
/// The delay before a failed call or write is repeated.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long a call to a coordinator is retried. A gateway then closes the connections whose sessions belong to that
/// coordinator. If the call carried commands, all pending commands for that coordinator fail.
pub(crate) const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a gateway waits for a coordinator before it saves its remaining memory for the other coordinators.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a connection waits for its predecessor to finish its publications.
pub(crate) const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// The first delay before a connection asks again whether its predecessor has finished. It doubles each time.
pub(crate) const TAKEOVER_DELAY_MIN: Duration = Duration::from_millis(2);
/// How long a shutdown waits for the coordinators to learn of the closed connections.
pub(crate) const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The size of a connection's unfinished publications at which the connection must stop publishing.
pub(crate) const PUBLISHING_BYTES_MAX: usize = 2 << 20;
/// The size of a connection's parked publishes at which its reader pauses, unless the client has deliveries to
/// acknowledge. [`PUBLISHING_BYTES_MAX`] applies then.
pub(crate) const PARKED_BYTES_MAX: usize = 256 << 10;
/// The fraction of a shard's memory for publications that parked publishes may use.
pub(crate) const PARKED_POOL_DIVISOR: usize = 4;
/// How often a gateway asks a full coordinator whether it has room again.
pub(crate) const ROOM_PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// The number of topics for which a gateway remembers that a full coordinator would not store their messages.
pub(crate) const PROBED_TOPICS_MAX: usize = 16 << 10;
/// The number of blocked topics about which each probe asks again.
pub(crate) const REPROBED_TOPICS_MAX: usize = 64;
/// The number of unsent acknowledgements at which a connection may not publish.
pub(crate) const RESPONSES_MAX: usize = 4_096;
/// The size of the unsent deliveries of a connection from which deliveries at QoS 0 are dropped.
pub(crate) const INBOX_BYTES_MAX: usize = 16 << 20;
/// The value of [`INBOX_BYTES_MAX`] while the inboxes of the shard use more than half of their memory.
pub(crate) const INBOX_CONGESTED_BYTES: usize = 256 << 10;
/// How long a shard reuses the counts of the other shards for `$SYS`.
pub(crate) const TRAFFIC_CACHE_TIME: Duration = Duration::from_secs(1);
/// How long a connection may hold large deliveries without any progress while the inboxes of its shard are full.
pub(crate) const STALLED_INBOX_TIMEOUT: Duration = Duration::from_secs(30);
/// The first delay before a connection asks again whether its session can take more retained messages. It doubles.
pub(crate) const RETAINED_DELAY_MIN: Duration = Duration::from_millis(2);
/// The number of reads of retained messages that a shard has in progress. Each response can have a large message.
pub(crate) const RETAINED_READS_MAX: u64 = 32;
/// The number of items for which the queues of an idle connection keep memory.
pub(crate) const IDLE_SLOTS: usize = 16;

/// The limits of one session coordinator, in bytes. Only a leader consults them, and it logs what it decides, so a log
/// replays to the same state on a node with other limits.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Budgets {
    pub(crate) sessions: usize,
    pub(crate) relays: usize,
}

/// The limits on the backlogs of one session coordinator. Like [`Budgets`], they do not affect a replay.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BacklogLimits {
    /// The coordinator's part of the budget `mqtt_backlog`.
    pub(crate) memory_bytes: usize,
    /// The part of `memory_bytes` for references to pages.
    pub(crate) index_bytes: usize,
    pub(crate) page_entries: usize,
    pub(crate) window_min: usize,
    /// The number of queued messages from which a session misses new ones.
    pub(crate) session_messages: usize,
    /// The same for their size.
    pub(crate) session_bytes: usize,
}

impl BacklogLimits {
    pub(crate) fn with_memory(memory_bytes: usize) -> Self {
        Self {
            memory_bytes,
            index_bytes: PAGE_INDEX_BYTES_MIN.max(memory_bytes / 2),
            page_entries: PAGE_ENTRIES_MAX.count(),
            window_min: WINDOW_MESSAGES_MIN.count(),
            session_messages: usize::MAX,
            session_bytes: usize::MAX,
        }
    }
}

impl Default for BacklogLimits {
    fn default() -> Self {
        Self::with_memory(1 << 30)
    }
}

/// The number of sessions, subscriptions and messages up to which debug builds check all of them before each step.
pub(crate) const CHECKED_ITEMS_MAX: usize = 128;
