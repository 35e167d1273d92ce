//! Broker settings for topic creation and for the defaults of topic settings.

use crate::definition::{Check, Scope, Unsupported, choice, settings};

/// The durability mode that is recognized but not implemented.
pub(crate) const UNSUPPORTED_DURABILITY: Unsupported =
    Unsupported { value: "replicated", reason: "to acknowledge records before they are synced, use async" };
/// The durability modes that cannot be the default of a broker.
const UNSUPPORTED_DEFAULT_DURABILITY: &[Unsupported] = &[
    UNSUPPORTED_DURABILITY,
    Unsupported { value: "memory", reason: "it cannot be a default, set it on each topic at its creation" },
];

pub(crate) const CLEANUP_POLICIES: &[&str] = &["compact", "delete"];

choice! {
    /// The durability that an acknowledgement guarantees.
    pub enum Durability {
        /// The record has been synced to disk.
        Fsync = "fsync",
        /// The record is in the memory of the replicas that `acks` requires, and is about to be synced.
        Async = "async",
        /// The record is in the memory of every in-sync replica. Not implemented.
        Replicated = "replicated",
        /// The record is in the memory of its only replica.
        Memory = "memory",
    }
}

choice! {
    /// The replicas that a publisher waits for, if its protocol has no `acks`.
    pub enum Replication {
        /// As many as with `acks=all`.
        Sync = "sync",
        /// Only the leader, as with `acks=1`.
        Async = "async",
    }
}

choice! {
    /// The meaning of record timestamps (KIP-32).
    pub enum TimestampType {
        /// The timestamp set by the producer.
        CreateTime = "CreateTime",
        /// The time at which the broker appended the batch.
        LogAppendTime = "LogAppendTime",
    }
}

choice! {
    /// The compression codec for batches in the log.
    pub enum CompressionType {
        /// No compression.
        Uncompressed = "uncompressed",
        /// Zstandard.
        Zstd = "zstd",
        /// LZ4.
        Lz4 = "lz4",
        /// Snappy.
        Snappy = "snappy",
        /// gzip.
        Gzip = "gzip",
        /// Keep the producer's codec.
        Producer = "producer",
    }
}

settings! {
    /// Settings for topic creation and the defaults of topic settings.
    pub struct LogSettings in LOG {
        /// The default number of partitions for new topics.
        "num.partitions" => num_partitions: i32 = Some("1"), check: Check::AtLeast(1);
        /// The default replication factor for new topics, capped at the number of nodes. A capped topic gets
        /// the other replicas as nodes join. A standalone node does not start if this is set above 1.
        "default.replication.factor" => default_replication_factor: i16 = Some("3"), check: Check::AtLeast(1);
        /// Whether a topic is created automatically when a client first uses it. This stops at half of the
        /// partition limit.
        "auto.create.topics.enable" => auto_create_topics: bool = Some("true");
        /// Whether a new topic is packed onto one shard of each disk, and a shard that stays near a limit moves
        /// partitions to idler shards. If false, new topics are spread over all shards, and partitions move only
        /// when an operator orders it. Nodes with listen=direct always behave that way.
        "auto.shard.balance.enable" => balances_shards: bool = Some("true"), scope: Scope::ClusterWide;
        /// Whether topics can be deleted.
        "delete.topic.enable" => delete_topics: bool = Some("true");
        /// The maximum size of a record batch after compression, checked on arrival and again after
        /// recompression by compression.type. Regardless of this setting, a batch is limited to 128 MiB
        /// (compressed or decompressed) and to about a third of commit.log.bytes.
        "message.max.bytes" => message_max_bytes: i32 = Some("1048588"), check: Check::AtLeast(0),
            scope: Scope::ClusterWide;
        /// How long records are retained, in milliseconds; -1 means no time limit. Takes precedence over
        /// log.retention.minutes and log.retention.hours.
        "log.retention.ms" => retention_ms: Option<i64> = None, check: Check::AtLeast(-1), scope: Scope::ClusterWide;
        /// How long records are retained, in minutes. Takes precedence over log.retention.hours.
        "log.retention.minutes" => retention_minutes: Option<i32> = None, check: Check::AtLeast(-1);
        /// How long records are retained, in hours.
        "log.retention.hours" => retention_hours: i32 = Some("168"), check: Check::AtLeast(-1);
        /// The size to which retention limits each partition; -1 means no size limit.
        "log.retention.bytes" => retention_bytes: i64 = Some("-1"), check: Check::AtLeast(-1),
            scope: Scope::ClusterWide;
        /// How long tiered topics keep uploaded records on local disks; -2 means as long as they retain them.
        "log.local.retention.ms" => local_retention_ms: i64 = Some("-2"), check: Check::AtLeast(-2),
            scope: Scope::ClusterWide;
        /// The size to which tiered topics limit each partition on local disks; -2 means their retention size.
        "log.local.retention.bytes" => local_retention_bytes: i64 = Some("-2"), check: Check::AtLeast(-2),
            scope: Scope::ClusterWide;
        /// How often logs are checked for segments that are eligible for deletion.
        "log.retention.check.interval.ms" => retention_check_interval_ms: i64 = Some("300000"),
            check: Check::AtLeast(1);
        /// The default cleanup policy. delete removes old segments by time and size; compact retains the
        /// latest record for each key. Both may be listed. With an empty list, records are retained forever.
        "log.cleanup.policy" => cleanup_policy: Vec<String> = Some("delete"), check: Check::EachOf(CLEANUP_POLICIES),
            scope: Scope::ClusterWide;
        /// The size at which a new log segment is rolled.
        "log.segment.bytes" => segment_bytes: i32 = Some("1073741824"), check: Check::AtLeast(1_048_576),
            scope: Scope::ClusterWide;
        /// The age at which a new log segment is rolled, in milliseconds. Takes precedence over
        /// log.roll.hours.
        "log.roll.ms" => roll_ms: Option<i64> = None, check: Check::AtLeast(1), scope: Scope::ClusterWide;
        /// The age at which a new log segment is rolled, in hours.
        "log.roll.hours" => roll_hours: i32 = Some("168"), check: Check::AtLeast(1);
        /// The number of log bytes between offset index entries. The effective value is clamped to between 1
        /// KiB and 64 KiB.
        "log.index.interval.bytes" => index_interval_bytes: i32 = Some("4096"), check: Check::AtLeast(0),
            scope: Scope::ClusterWide;
        /// The maximum size of a segment's offset index. A new segment is rolled when the index is full.
        "log.index.size.max.bytes" => index_size_max_bytes: i32 = Some("10485760"), check: Check::AtLeast(4),
            scope: Scope::ClusterWide;
        /// The delay before the files of a deleted segment are removed. No effect: they are always removed
        /// within about 10 seconds.
        "log.segment.delete.delay.ms" => segment_delete_delay_ms: i64 = Some("60000"), check: Check::AtLeast(0),
            scope: Scope::ClusterWide;
        /// Whether segment files are preallocated. No effect: segments always allocate space as they grow.
        "log.preallocate" => preallocate: bool = Some("false"), scope: Scope::ClusterWide;
        /// With durability=async, the number of unsynced records in a partition at which producers wait for the
        /// sync. With fsync, they always wait.
        "log.flush.interval.messages" => flush_interval_messages: i64 = Some("9223372036854775807"),
            check: Check::AtLeast(1), scope: Scope::ClusterWide;
        /// The maximum time between fsyncs. Syncs start within milliseconds regardless of this setting. A value
        /// below 100 makes durability=async behave like fsync.
        "log.flush.interval.ms" => flush_interval_ms: Option<i64> = None, check: Check::AtLeast(0),
            scope: Scope::ClusterWide;
        /// Whether record timestamps are set by the producer (CreateTime) or by the broker (LogAppendTime).
        "log.message.timestamp.type" => timestamp_type: TimestampType = Some("CreateTime"),
            check: Check::OneOf(TimestampType::WORDS), scope: Scope::ClusterWide;
        /// How far a record's timestamp may be behind the broker's clock.
        "log.message.timestamp.before.max.ms" => timestamp_before_max_ms: i64 = Some("9223372036854775807"),
            check: Check::AtLeast(0), scope: Scope::ClusterWide;
        /// How far a record's timestamp may be ahead of the broker's clock.
        "log.message.timestamp.after.max.ms" => timestamp_after_max_ms: i64 = Some("3600000"),
            check: Check::AtLeast(0), scope: Scope::ClusterWide;
        /// The default compression for stored batches. producer keeps batches as they were sent, unless some
        /// consumers could not read them in that form. Any other value makes the broker recompress them.
        "compression.type" => compression_type: CompressionType = Some("producer"),
            check: Check::OneOf(CompressionType::WORDS), scope: Scope::ClusterWide;
        /// The compression level used when the broker compresses with gzip.
        "compression.gzip.level" => compression_gzip_level: i32 = Some("-1"), check: Check::Between(-1, 9),
            scope: Scope::ClusterWide;
        /// The compression level used when the broker compresses with LZ4. No effect: only one level is
        /// available.
        "compression.lz4.level" => compression_lz4_level: i32 = Some("9"), check: Check::Between(1, 17),
            scope: Scope::ClusterWide;
        /// The compression level used when the broker compresses with Zstandard.
        "compression.zstd.level" => compression_zstd_level: i32 = Some("3"), check: Check::Between(-131_072, 22),
            scope: Scope::ClusterWide;
        /// The minimum number of replicas that must have synced a record to disk before an acks=all write is
        /// acknowledged, capped at the topic's replication factor. A majority of the ISR is always required
        /// as well. Unlike Kafka, the leader does not wait for the entire ISR. If not set at any level, it is
        /// 2 for topics with three or more replicas.
        "min.insync.replicas" => min_insync_replicas: i32 = Some("1"), check: Check::AtLeast(1),
            scope: Scope::ClusterWide;
        /// Whether an out-of-sync replica may become leader after too few ISR members have been available for
        /// an election for 30 seconds. This can lose acknowledged records.
        "unclean.leader.election.enable" => unclean_leader_election: bool = Some("false"),
            scope: Scope::ClusterWide;
        /// How long a tombstone is retained after compaction has removed the older records of its key. A
        /// consumer that reads a partition from the beginning must finish within this time, or it may miss
        /// deletions.
        "log.cleaner.delete.retention.ms" => cleaner_delete_retention_ms: i64 = Some("86400000"),
            check: Check::AtLeast(0), scope: Scope::ClusterWide;
        /// A partition is compacted when the dirty (not yet compacted) fraction of its closed segments
        /// exceeds this ratio.
        "log.cleaner.min.cleanable.ratio" => cleaner_min_cleanable_ratio: f64 = Some("0.5"),
            check: Check::Fraction(0.0, 1.0), scope: Scope::ClusterWide;
        /// The minimum time that a record remains uncompacted, measured from its timestamp.
        "log.cleaner.min.compaction.lag.ms" => cleaner_min_compaction_lag_ms: i64 = Some("0"),
            check: Check::AtLeast(0), scope: Scope::ClusterWide;
        /// The maximum time before a record makes its partition eligible for compaction, regardless of the
        /// dirty ratio. The active segment is rolled if necessary.
        "log.cleaner.max.compaction.lag.ms" => cleaner_max_compaction_lag_ms: i64 = Some("9223372036854775807"),
            check: Check::AtLeast(1), scope: Scope::ClusterWide;
        /// Whether log compaction runs. If false, topics with cleanup.policy=compact grow without bound.
        "log.cleaner.enable" => cleaner_enable: bool = Some("true");
        /// The total memory for compaction's key map, divided among the shards with a minimum of 16 MiB each.
        /// It is allocated only during a compaction pass, and only as needed. Each key takes 19 bytes; a
        /// partition with more dirty keys than fit needs several passes. A low memory.bytes reduces the default
        /// and the minimum.
        "log.cleaner.dedupe.buffer.size" => cleaner_buffer_bytes: i64 = Some("134217728"),
            check: Check::Between(1 << 20, 1 << 35);
        /// The limit on compaction's combined read and write throughput, divided among the shards. Regardless
        /// of this setting, compaction uses the disk at most half of the time while producers are active.
        "log.cleaner.io.max.bytes.per.second" => cleaner_bytes_per_second: f64 = Some("1.7976931348623157E308"),
            check: Check::Fraction(1.0, f64::MAX), scope: Scope::ClusterWide;
        /// How long a shard waits before checking again when no partition is eligible for compaction.
        "log.cleaner.backoff.ms" => cleaner_backoff_ms: i64 = Some("15000"), check: Check::AtLeast(0),
            scope: Scope::ClusterWide;
        /// The default durability of topics: fsync or async. It does not apply to internal topics or to AMQP queues.
        /// Individual topics can also be created with durability=memory.
        "durability" => durability: Durability = Some("fsync"), check: Check::OneOf(Durability::WORDS),
            scope: Scope::ClusterWide, unsupported: UNSUPPORTED_DEFAULT_DURABILITY;
        /// Whether topics without delay.enable treat x-delay, x-delay-level and x-deliver-at as ordinary headers by
        /// default, instead of rejecting a record that asks for a delay.
        "delay.headers.ignore" => ignores_delay_headers: bool = Some("false"), scope: Scope::ClusterWide;
        /// How long the state of an idle idempotent producer is retained.
        "producer.id.expiration.ms" => producer_id_expiration_ms: i32 = Some("86400000"), check: Check::AtLeast(1),
            scope: Scope::ClusterWide;
        /// How often the broker checks for expired producer IDs.
        "producer.id.expiration.check.interval.ms" => producer_id_expiration_check_interval_ms: i32 =
            Some("600000"), check: Check::AtLeast(1);
    }
}
