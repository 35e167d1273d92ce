//! The limits of the messaging layer.

use std::time::Duration;

use broker_metadata::messaging::queue::RedeliveryDelay;
pub use broker_server::backlog::NEAR_LIMIT_PERCENT;

// Authentication and permissions.

/// The number of correct passwords that a shard remembers, and of wrong ones. It exceeds the number of users.
pub(crate) const VERIFIED_PASSWORDS_MAX: usize = 16_384;
/// The number of exchanges, and of queues, for which a client remembers that it may publish to them.
pub(crate) const ALLOWED_NAMES_MAX: usize = 64;
/// The minimum time between two checks of the permissions of all consumers of a shard.
pub(crate) const CONSUMER_CHECK_INTERVAL: Duration = Duration::from_millis(250);

// Definitions.

/// How long a change to the definitions is repeated while the cluster has no controller.
pub(crate) const CHANGE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(15);
/// The delay before a change, or the call of a barrier, is repeated.
pub(crate) const CHANGE_RETRY_DELAY: std::time::Duration = std::time::Duration::from_millis(100);
/// How often a publisher checks whether its shard has regained the routing lease.
pub(crate) const ROUTING_LEASE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a change waits for a node that neither applies it nor is fenced.
pub(crate) const BARRIER_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);
/// How often a declaration starts over because other clients have created or deleted its queue or exchange.
pub(crate) const DECLARE_ATTEMPTS_MAX: usize = 16;
/// How often a default dead-letter queue without consumers checks whether it is empty and has lost its source.
pub(crate) const ORPHAN_CHECK_INTERVAL_MS: i64 = 30_000;

// Messages.

/// The size of the largest message body for MQTT, and the default of `amqp.max.message.bytes` for other protocols.
pub const BODY_BYTES_MAX: usize = 16 << 20;
/// The memory of a message of that size, with its properties and overhead.
pub const LARGEST_MESSAGE_BYTES: usize = BODY_BYTES_MAX + (1 << 20);
/// The number of a message's headers that are copied to its record as text.
pub(crate) const COPIED_HEADERS_MAX: usize = 64;
/// The total size of the names and values of those copies.
pub(crate) const COPIED_HEADERS_BYTES_MAX: usize = 8 << 10;
/// The size of the headers of a message from a Kafka producer: half of the frame size that clients use by default.
pub const CONVERTED_HEADERS_BYTES_MAX: usize = 64 << 10;
/// The size of the largest valid `amqp` header of a record: the 512 KiB of sections that an AMQP 1.0 message can have,
/// plus the headers that are derived from them and the ones that dead-lettering adds.
pub(crate) const STORED_PROPERTIES_BYTES_MAX: usize = 768 << 10;
/// The longest `x-delay`, as in RabbitMQ's delayed message plugin.
pub(crate) const DELAY_MS_MAX: i64 = u32::MAX as i64;

// Backlogs of subscribers.

/// The size of the expired messages that a default dead-letter queue keeps, and of the ones that wait for it.
pub(crate) const EXPIRED_BYTES_MAX: u64 = 64 << 20;
/// On a small or nearly full disk or quota, expired messages take only this fraction of the bound of a backlog.
pub(crate) const EXPIRED_BACKLOG_DIVISOR: u64 = 8;
/// How long a measurement of the free disk space is reused.
pub const FREE_SPACE_CACHE_TIME: Duration = Duration::from_millis(50);
/// The percentage of its limit from which rules and forwarders wait for a subscriber that acknowledges messages.
pub const FORWARD_WAIT_PERCENT: usize = 50;
/// The time without an acknowledgement after which a subscriber counts as stalled, and is no longer waited for.
pub const SUBSCRIBER_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of messages that a rule or a forwarder sends between two checks of its MQTT subscribers' backlogs.
pub(crate) const BACKLOG_CHECK_MESSAGES: usize = 256;
/// The size from which a message counts as several for that purpose.
pub(crate) const BACKLOG_CHECK_UNIT_BYTES: usize = 4 << 10;
/// The delay before the check is repeated for a subscriber that is behind.
pub(crate) const BACKLOG_POLL_INTERVAL: Duration = Duration::from_millis(50);

// Publishing.

/// The largest `expiration` of a message: ten years, as in RabbitMQ.
pub const EXPIRATION_MS_MAX: i64 = wire::amqp::properties::EXPIRATION_MS_MAX;
/// The size of a batch, unless it has only one message.
pub(crate) const BATCH_BYTES_MAX: usize = 1 << 20;
/// The memory that a copy of a message needs in addition to its contents. It covers the framing of its record.
pub(crate) const COPY_OVERHEAD_BYTES: usize = 128;
/// The memory of a direct reply or of a copy for MQTT subscribers, in addition to its message.
pub(crate) const PENDING_COPY_OVERHEAD_BYTES: usize = 512;
/// The total size of the copies of one message above which its batches share it until they are sent.
pub(crate) const EAGER_COPIES_BYTES_MAX: usize = 256 << 10;
/// The size of its unconfirmed messages at which a publisher waits.
pub(crate) const UNCONFIRMED_BYTES_MAX: usize = 4 << 20;
/// The number of its unconfirmed messages at which a publisher waits. They include stored messages that follow one
/// without a result.
pub(crate) const UNCONFIRMED_MESSAGES_MAX: usize = 64 << 10;
/// The number of unconfirmed messages for which an idle publisher keeps memory.
pub(crate) const IDLE_CONFIRM_SLOTS: usize = 1 << 10;
/// Above 1/N of the `messaging_unconfirmed` budget in one outbox, each of its publishers may add only one message at a time.
pub(crate) const OUTBOX_CONGESTED_DIVISOR: usize = 16;
/// Above 1/N of that budget in all outboxes of a shard, this applies to every publisher.
pub(crate) const SHARD_CONGESTED_DIVISOR: usize = 2;
/// Above 1/N of that budget in stalled outboxes, their queues take no further message.
pub(crate) const STALLED_OUTBOXES_DIVISOR: usize = 4;
/// How long a batch is retried while its queue is unavailable. Its messages are then nacked, unless a connected
/// publisher without confirms waits for one of them.
pub(crate) const PUBLISH_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before the first retry of a batch. It doubles with each further one.
pub(crate) const PUBLISH_BACKOFF_MIN: Duration = Duration::from_millis(5);
/// The longest delay between two retries of a batch.
pub(crate) const PUBLISH_BACKOFF_MAX: Duration = Duration::from_millis(500);
/// The bytes that a publisher sends between two charges to its `producer_byte_rate` quota.
pub(crate) const QUOTA_STEP_BYTES: usize = 16 << 10;
/// The most that a publisher sends before it is charged to the produce rate of its namespace.
pub(crate) const NAMESPACE_TURN_BYTES_MAX: usize = 1 << 20;
/// The bytes that a publisher sends to one partition of an `x-source` before it moves to the next.
pub(crate) const STICKY_PARTITION_BYTES: u64 = 16 << 10;
/// How often a gateway checks whether the disk of a host is still full.
pub(crate) const DISK_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The size of the first messages that are forwarded to a target together, before it is known to be available.
pub(crate) const FORWARD_WINDOW_BYTES_INITIAL: usize = 128 << 10;
/// How long a target may take to store dead letters before they count as waiting, for length limits and purges.
pub(crate) const FORWARD_STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a source with a stalled target records the progress of its other targets.
pub(crate) const FORWARD_CHECKPOINT_INTERVAL: Duration = Duration::from_millis(250);
/// The ranges of messages in such a record, and those of all its lanes together. It omits the newest messages beyond that.
pub(crate) const FORWARD_CHECKPOINT_RANGES_MAX: usize = 4_096;
/// The pause before unroutable dead letters are routed again, as a multiple of the time that this last took.
pub(crate) const FORWARD_RESCAN_PAUSE_FACTOR: u32 = 4;
/// The memory that a source may use to track its forwarded messages, even if other sources have used up the budget.
pub(crate) const FORWARD_MEMORY_BYTES_MIN: usize = 64 << 10;
/// The maximum number of records that a rule to MQTT has in flight from one partition to one coordinator.
pub(crate) const RULE_ROUND_MESSAGES_MAX: u32 = 1_024;
/// The size from which a round of a rule to MQTT takes no further record.
pub(crate) const RULE_ROUND_BYTES_MAX: usize = 256 << 10;
/// The number of offset ranges from which a lane of a rule extends its last range instead of adding one.
pub(crate) const RULE_LANE_RANGES_MAX: usize = 256;
/// How long a rule to MQTT waits for a coordinator before the others continue without it.
pub(crate) const RULE_LANE_WAIT_MAX: Duration = Duration::from_millis(250);
/// The time without progress after which a rule to MQTT is reported as stalled.
pub(crate) const RULE_STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of decisions about forwards that a shard caches.
pub(crate) const FORWARD_DECISIONS_MAX: usize = 4_096;
/// The pause after a check of all forwards, as a multiple of its duration.
pub(crate) const FORWARD_CHECK_PAUSE_FACTOR: u32 = 20;
/// The shortest pause between two checks of all forwards.
pub(crate) const FORWARD_CHECK_PAUSE: Duration = Duration::from_millis(500);
/// How far the clock of a client that rejects an expired message may be ahead of the broker's.
pub(crate) const CLIENT_CLOCK_SKEW_MS: i64 = 1_000;
/// The size of the earlier entries of `x-death`. The oldest are dropped beyond it.
pub(crate) const DEATHS_BYTES_MAX: usize = 32 << 10;
/// The size of the `CC` keys that are copied to an entry of `x-death`.
pub(crate) const DEATH_ROUTING_KEYS_BYTES_MAX: usize = 4 << 10;

// Transactions.

/// The size of a chunk of a transaction's messages, unless it has only one.
pub(crate) const TRANSACTION_CHUNK_BYTES_MAX: reactor::Knob =
    reactor::Knob::new("TRANSACTION_CHUNK_BYTES_MAX", 1 << 20, 512..8 << 10);
/// The size of the chunks that an intent contains. Further ones are staged in a log, because queue state stays in memory.
pub(crate) const TRANSACTION_INLINE_BYTES_MAX: reactor::Knob =
    reactor::Knob::new("TRANSACTION_INLINE_BYTES_MAX", 256 << 10, 256..4 << 10);
/// The number of chunks of one transaction. Each needs a producer epoch.
pub(crate) const COMMIT_CHUNKS_MAX: usize = 16_000;
/// The size of the batches of one chunk that are appended at the same time, unless there is only one.
pub(crate) const COMMIT_BATCHES_BYTES_MAX: usize = 4 << 20;
/// How long a gateway repeats each step of a commit.
pub(crate) const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a gateway tries to tell the hosts about a rollback.
pub(crate) const COMMIT_CLEANUP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the check of a target without a length limit also applies to further commits.
pub(crate) const WRITABLE_CHECK_LIFETIME: Duration = Duration::from_millis(20);
/// How long a length limit keeps room for a commit.
pub(crate) const RESERVATION_LIFETIME: Duration = Duration::from_secs(5);
/// How long a prepared source waits for the decision before it asks the anchor, which rolls an undecided commit back.
pub(crate) const PREPARED_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an anchor keeps the staged chunks of a silent gateway. It covers the two steps that precede the commit.
pub(crate) const STAGING_TIMEOUT: Duration = COMMIT_TIMEOUT.saturating_mul(3);
/// How long a host remembers the outcome of a commit at least. It is far above the time for which that is repeated.
pub(crate) const ENDED_INTENT_LIFETIME: Duration = Duration::from_secs(600);
/// The intents of one queue may use `queues.bytes` divided by this number. Further commits wait.
pub(crate) const INTENTS_SHARE: usize = 16;
/// The memory that a queue may use for intents, even if other queues have used up the budget.
pub(crate) const INTENTS_BYTES_MIN: usize = 64 << 10;
/// The delay before the MQTT copies of a transaction are sent again, which repeats them for some subscribers.
pub(crate) const UNQUEUED_RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long a chunk stays in memory while its MQTT copies or direct replies have to wait.
pub(crate) const UNQUEUED_WAIT_MAX: Duration = Duration::from_millis(100);

// Consuming.

/// The unsettled deliveries of one channel, whatever its prefetch limits are.
pub const CHANNEL_UNSETTLED_MAX: u32 = 250_000;
/// The messages that a host may send to one subscription before it needs more credit.
pub const CREDIT_MESSAGES_MAX: u32 = 2_048;
/// The bytes that a host may send to one subscription before it needs more credit. One message may exceed it.
pub const CREDIT_BYTES_MAX: usize = 512 << 10;
/// The bytes that a message or a session event counts for, in addition to its content.
pub const ITEM_OVERHEAD_BYTES: usize = 256;
/// The bytes that a host takes from its store at a time.
pub const TAKE_BYTES_MAX: usize = 128 << 10;
/// The messages that one of several competing consumers receives in its turn.
pub const TURN_MESSAGES_MAX: u32 = 32;
/// The size from which a batch of a session takes no further item.
pub const SESSION_BATCH_BYTES: usize = 256 << 10;
/// The bytes of deliveries that are being read for a session, or are on their way to its gateway.
pub const SESSION_WINDOW_BYTES: u64 = 4 << 20;
/// How often a session between nodes sends a keep-alive and checks whether its queues have moved.
pub const SESSION_KEEP_ALIVE_INTERVAL: std::time::Duration = std::time::Duration::from_millis(500);
/// How long a session between nodes lasts without contact.
pub const SESSION_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);
/// How long a session lasts without contact once the gateway's node is fenced.
pub const SESSION_FENCED_TIMEOUT: std::time::Duration = std::time::Duration::from_millis(1_500);
/// How long an operation of a client waits for the host of its queue.
pub const HOST_WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(30);
/// How long canceling a consumer or closing a channel waits for a host.
pub const CLOSE_WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(10);
/// The longest pause between two attempts to reach a host.
pub const HOST_RETRY_PAUSE_MAX: std::time::Duration = std::time::Duration::from_millis(500);
/// How often within `attention.after.ms` a consumer of several parts tells their hosts that it finishes messages.
pub(crate) const PROGRESS_REPORTS_PER_PERIOD: u32 = 4;
/// The memory that a consumer is charged for each part of its queue, in addition to its arguments.
pub(crate) const SUBSCRIPTION_BYTES: usize = 1 << 10;
/// How long an unused queue is kept after a failover, so that its consumers can subscribe again.
pub const RESUBSCRIPTION_GRACE: std::time::Duration = std::time::Duration::from_secs(5);
/// How long a host serves no other consumer after it has lost contact with an exclusive or single active one, in
/// addition to `controller.quorum.fetch.timeout.ms`. By then its gateway has canceled it, after [`SESSION_TIMEOUT`], or
/// has closed its connection, after [`TEMPORARY_ISOLATION_TIMEOUT`].
pub(crate) const SOLE_CONSUMER_LEASE: Duration = Duration::from_secs(7);
/// How long a new host waits for a gateway that is not fenced. A busy node can take seconds to learn of a move. This is
/// below [`HOST_WAIT_MAX`] and [`PUBLISH_TIMEOUT`], so that no request fails because of the wait.
pub(crate) const RECALL_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a move between shards waits for the queues of its partition to load and to finish their forwards.
pub(crate) const MOVE_PREPARE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a queue delivers nothing while it waits for the commit of its move. After that, it moves as in a failover.
pub(crate) const MOVE_PAUSE_MAX: Duration = Duration::from_secs(2);
/// How long a report waits for the metadata that explains why a queue has left its shard.
pub(crate) const MOVE_NOTICE_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a planned leader change waits for the forwards in flight, and then for the commit of their progress. Their
/// targets and the share coordinator may be changing leader at the same time.
pub(crate) const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// How often either checks the forwards meanwhile.
pub(crate) const HANDOVER_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How long a gateway stays in the roster of a queue after its last subscription.
pub(crate) const ROSTER_LINGER: Duration = Duration::from_secs(10);
/// How long a shard that is shutting down waits for the forwards of the others, each of whose three waits is limited
/// by [`HANDOVER_TIMEOUT`].
pub(crate) const STOP_FORWARDS_TIMEOUT: Duration = HANDOVER_TIMEOUT.saturating_mul(4);
/// How long a node that is shutting down waits for hosts to remove it from their rosters.
pub(crate) const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a gateway collects settlements before it asks their host whether they are committed.
pub(crate) const SETTLEMENT_COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// The number of settled ranges at which a gateway asks without that delay.
pub(crate) const SETTLEMENTS_PER_COMMIT: usize = 8 << 10;
/// The number of settled ranges that a gateway keeps for a queue whose state cannot be written. Beyond it, a failover
/// redelivers their messages.
pub(crate) const UNCOMMITTED_SETTLEMENTS_MAX: usize = 128 << 10;
/// The number of loading hosts from which a shard delays the hosts that no client is waiting for.
pub const HOSTS_LOADING_MAX: usize = 64;

// Stores.

/// The size of the smallest read from a backlog. A consumer with a low prefetch limit uses the rest later.
pub(crate) const CHUNK_BYTES_MIN: usize = 64 << 10;
/// The size of the largest read, unless a single batch is larger.
pub(crate) const CHUNK_BYTES_MAX: usize = 1 << 20;
/// The number of records of one read that are indexed.
pub(crate) const CHUNK_RECORDS_MAX: usize = 65_536;
/// The number of records that a stored queue scans, counts or delivers without yielding.
pub(crate) const RECORDS_PER_STEP: usize = 512;
/// The number of ready messages up to which a queue whose log has gaps counts them exactly.
pub(crate) const TALLY_MESSAGES_MAX: u64 = 100_000;
/// The size at which a peek returns fewer messages than it was asked for.
pub(crate) const PEEK_BYTES_MAX: usize = 16 << 20;
/// How long a request waits for a stored queue to scan, count and expire its backlog.
pub(crate) const CATCH_UP_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);
/// How long waiting consumers may take to make room in a full queue, before messages are dropped or rejected.
pub(crate) const CONSUMER_GRACE_PERIOD: std::time::Duration = std::time::Duration::from_millis(100);
/// The longest pause in a stored queue's maintenance while consumers are waiting for messages.
pub(crate) const DRAINED_STORE_MAINTENANCE_PAUSE: Duration = Duration::from_millis(100);
/// The pause between two rounds of a stored queue's maintenance.
pub(crate) const STORE_MAINTENANCE_PAUSE: std::time::Duration = std::time::Duration::from_millis(10);
/// The delay before a stored queue repeats a failed read.
pub(crate) const STORE_RETRY_DELAY: std::time::Duration = std::time::Duration::from_millis(500);
/// The delay of a message that keeps returning to a quorum queue, once it has started to move to the back.
pub(crate) const POISON_DELAY: RedeliveryDelay = RedeliveryDelay { initial_ms: 50, max_ms: 5_000 };
/// The longest wait for the expiry of a message. The clock may be corrected meanwhile.
pub(crate) const EXPIRY_TIMER_MAX: Duration = Duration::from_secs(60);

// Temporary queues.

/// The number of temporary queues that one node may own.
pub(crate) const TEMPORARY_QUEUES_MAX: usize = 50_000;
/// The number of bindings to the temporary queues of one node.
pub(crate) const TEMPORARY_BINDINGS_MAX: usize = 100_000;
/// The encoded size of those queues and bindings, which a peer fetches in one call.
pub(crate) const TEMPORARY_TABLE_BYTES_MAX: usize = 32 << 20;
/// The size of the changes that are kept for a peer. A peer that falls further behind fetches the whole table.
pub(crate) const TEMPORARY_UPDATE_BYTES_MAX: usize = 512 << 10;
/// How long a change waits for the other nodes. It is much longer than the time that fencing a dead node takes.
pub(crate) const TEMPORARY_CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a channel whose client's token has expired checks for a new one.
pub(crate) const TOKEN_REFRESH_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often the shards that host none of the changed temporary queues are woken to look at the changes.
pub(crate) const TEMPORARY_NOTICE_INTERVAL: Duration = Duration::from_secs(1);
/// The first and the longest delay before a failed call to a peer is repeated.
pub(crate) const TEMPORARY_RETRY_DELAYS: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(5)..=Duration::from_millis(200);
/// How long a node must be isolated before it drops its temporary queues and closes its connections.
pub(crate) const TEMPORARY_ISOLATION_TIMEOUT: Duration = Duration::from_secs(5);
/// The memory from which the temporary queues of a shard overflow, unless the `messaging_temporary` budget is smaller.
pub(crate) const TEMPORARY_MEMORY_BYTES_MAX: reactor::Knob =
    reactor::Knob::new("TEMPORARY_MEMORY_BYTES_MAX", 2 << 30, 1..512);
/// The size from which the temporary queues of a shard share a body. A copy of a smaller one is cheaper than a lookup.
pub(crate) const SHARED_BODY_BYTES_MIN: usize = 2 << 10;
/// The memory of the messages at which a block of overflow ends.
pub(crate) const OVERFLOW_BLOCK_BYTES: usize = 128 << 10;
/// The blocks that a queue keeps after reading them: one for its consumers, and one for its dead letters.
pub(crate) const OVERFLOW_CACHED_BLOCKS_MAX: usize = 2;
/// The size from which an overflow file takes no further block. Disk space is freed in these steps.
pub(crate) const OVERFLOW_FILE_BYTES: u64 = 4 << 20;
/// The blocks that a publish reads at most to apply a `drop-head` limit. The rest is dropped in the background.
pub(crate) const OVERFLOW_TRIM_READS_MAX: usize = 32;
/// The number of unfinished dead letters from which a queue reads no further blocks to expire or drop their messages.
pub(crate) const OVERFLOW_DEAD_LETTERS_MAX: u64 = 65_536;
/// How long a write of overflow may take. It is below [`PUBLISH_TIMEOUT`], so that a hung disk fails no publisher.
pub(crate) const OVERFLOW_WRITE_TIMEOUT: Duration = Duration::from_secs(20);
/// How often a shard with overflow files removes the unused ones, and checks the free space.
pub(crate) const OVERFLOW_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The memory for a block on disk, or for a run of consecutive messages in the same state.
pub(crate) const RUN_BYTES: usize = 112;
/// The further memory for each unacknowledged message or unfinished dead letter.
pub(crate) const HELD_MESSAGE_BYTES: usize = 16;
/// The length of a run of such messages, which bounds the cost of splitting it.
pub(crate) const HELD_RUN_MESSAGES_MAX: usize = 256;
/// The memory that a retained message occupies in addition to its contents.
pub(crate) const RETAINED_MESSAGE_BYTES: usize = 384;
/// The number of publishers whose repeated batches a temporary queue recognizes.
pub(crate) const MEMORY_QUEUE_PRODUCERS_MAX: usize = 1_024;
/// The number of messages that a temporary queue expires or dead-letters at once.
pub(crate) const MEMORY_MESSAGES_PER_STEP: usize = 1_024;
/// How long a temporary queue keeps a message for a waiting consumer, despite its time to live or a length limit.
pub(crate) const IMMEDIATE_DELIVERY_MS: i64 = 1_000;
/// The size from which a call takes no further direct reply.
pub(crate) const REPLY_BATCH_BYTES: usize = 256 << 10;

// Selectors and browsers.

/// The skipped sets of one queue may use `queues.bytes` divided by this number.
pub(crate) const SKIPPED_SETS_SHARE: usize = 4;
/// The memory of a search, apart from its selector and its positions.
pub(crate) const SEARCH_BYTES: usize = 512;
/// The number of ranges of requeued messages that a search remembers. Beyond it, the search rewinds. It is well above
/// the 1,000 messages that Qpid JMS prefetches, and returns when its consumer closes.
pub(crate) const RETURNED_RANGES_MAX: usize = 4_096;
/// The memory for one such range.
pub(crate) const RETURNED_RANGE_BYTES: usize = 24;
/// The number of searches that a queue keeps after their last consumer has left.
pub(crate) const IDLE_SEARCHES_MAX: usize = 16;
/// How long it keeps each of them.
pub(crate) const IDLE_SEARCH_LIFETIME: Duration = Duration::from_secs(60);
/// The number of steps without a match after which a browser gets an empty page.
pub(crate) const BROWSE_STEPS_MAX: usize = 16;

// Streams.

/// The size of the batches that are read ahead for one consumer. A larger batch is read as a whole.
pub(crate) const STREAM_READ_BYTES: usize = 256 << 10;
/// The number of records that are examined for one consumer without yielding.
pub(crate) const STREAM_RECORDS_PER_TAKE: usize = 1_024;
/// The size from which a peek takes no further message.
pub(crate) const STREAM_PEEK_BYTES_MAX: usize = 16 << 20;
/// How long opening a stream waits for a new leader's high watermark.
pub(crate) const STREAM_OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval at which it checks that high watermark.
pub(crate) const STREAM_OPEN_POLL_INTERVAL: Duration = Duration::from_millis(20);

// Statistics.

/// The period over which message rates are measured, as in RabbitMQ.
pub const RATE_INTERVAL: std::time::Duration = std::time::Duration::from_secs(5);
/// How long a listing waits for the report of a shard, before its node counts as missing.
pub const REPORT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3);
/// How long the claim of a container ID waits for a node that is not fenced. It is below the time limit of a handshake.
pub(crate) const CLAIM_TIMEOUT: Duration = Duration::from_secs(6);
/// The number of queues in one report.
pub(crate) const REPORT_PARTS_MAX: usize = 1_000;
/// The number of queues that one report loads at a time.
pub const REPORT_LOADS_MAX: usize = 64;

/// The size up to which debug builds check all items of a state machine after each change.
pub(crate) const CHECKED_ITEMS_MAX: usize = 64;

/// The time after which a past state has 1/e of its weight in the consumer capacity of a queue.
pub(crate) const CAPACITY_TIME_CONSTANT: std::time::Duration = std::time::Duration::from_secs(5);

/// The number of duplicate IDs that a temporary queue remembers, as in ActiveMQ Artemis.
pub(crate) const TEMPORARY_IDS_MAX: usize = 20_000;
/// The number of duplicate IDs that a temporary queue remembers even if their memory is full.
pub(crate) const TEMPORARY_IDS_MIN: usize = 256;
/// The annotations that consumers have added to the messages of one queue take at most this fraction of the budget for
/// its kind of queue.
pub(crate) const ANNOTATIONS_SHARE: usize = 16;
/// The memory that a stored queue may use for annotations, even if other queues have used up the budget.
pub(crate) const ANNOTATIONS_BYTES_MIN: usize = 64 << 10;
/// The size of the annotations that one gateway has sent to a host, and that the host may not have committed.
pub(crate) const UNCOMMITTED_ANNOTATIONS_BYTES_MAX: usize = 8 << 20;
