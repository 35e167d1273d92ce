//! Topic settings and how their values are resolved.
//!
//! The order of precedence is: the topic's override, this broker's dynamic setting, the cluster-wide dynamic
//! setting, the broker's startup configuration, and the default. The three broker levels use the broker's
//! name for the setting, such as `log.retention.hours` for `retention.ms`.
//!
//! **To add a topic setting:**
//!
//! 1. Add an entry to the table below. It generates the validation, the `DescribeConfigs` entry and the
//!    documentation.
//! 2. If the setting needs a broker-level default, add that to `broker/config/src/log.rs` with
//!    `Scope::ClusterWide` and list it in `synonyms`.
//! 3. Read the setting where it takes effect. On a shard, use `Partition::config`. Record validation rules go
//!    through `broker/shard/src/validate.rs` into the `ValidationRules` of `wire`. Storage settings go
//!    through `log_config` in `broker/node/src/start/layout.rs` into `LogConfig`.
//! 4. Run `corelane config-docs > docs/reference/configuration.md`.
//!
//! Tests fail if the page is out of date or if no code reads the setting.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use broker_filter::Filter;

use crate::Settings;
use crate::definition::{Check, Definition, IgnoredList, InvalidValue, Scope, Synonym, elements, settings};
use crate::log::{
    CLEANUP_POLICIES, CompressionType, Durability, Replication, TimestampType, UNSUPPORTED_DURABILITY,
};

/// Validated setting values, keyed by setting name.
pub type Overrides = BTreeMap<String, String>;

/// The setting that makes a topic a read-only mirror.
pub const MIRROR_SOURCE: &str = "mirror.source";

/// The setting that marks the retry and dead-letter topics of a RocketMQ consumer group.
pub const ROCKETMQ_GROUP: &str = "rocketmq.group";

/// The setting that restricts the messages that RocketMQ's proxy accepts for a topic.
pub const MESSAGE_TYPE: &str = "message.type";

/// The setting that makes the delay headers ordinary ones.
pub const IGNORE_DELAY_HEADERS: &str = "delay.headers.ignore";

/// The setting of topics and groups that protects them against deletion.
pub const DELETION_PROTECTION: &str = "deletion.protection";

/// The setting that selects what an acknowledgement guarantees.
pub const DURABILITY: &str = "durability";

/// The setting that selects whether publishers without `acks` wait for the followers.
pub const REPLICATION: &str = "replication";

/// The lowest `flush.ms` that early acknowledgements satisfy. They stop once a record has been unsynced for so long.
const ASYNC_FLUSH_MS_MIN: i64 = 100;
const HOUR_MS: i64 = 3_600_000;

settings! {
    /// The resolved settings of one topic.
    pub struct TopicConfig in TOPIC {
        /// How old records are cleaned up. delete removes old segments by time and size; compact retains the
        /// latest record for each key. Both may be listed. With an empty list, records are retained forever.
        "cleanup.policy" => cleanup_policy: Vec<String> = Some("delete"), scope: Scope::Topic,
            check: Check::EachOf(CLEANUP_POLICIES),
            synonyms: &[Synonym::same("log.cleanup.policy")];
        /// How long records are retained, in milliseconds; -1 means no time limit. Unless this is set on the topic or
        /// the broker, the records that a queue has not finished are retained longer.
        "retention.ms" => retention_ms: i64 = Some("604800000"), scope: Scope::Topic, check: Check::AtLeast(-1),
            synonyms: &[Synonym::same("log.retention.ms"), Synonym { name: "log.retention.minutes", scale: 60_000 },
                Synonym { name: "log.retention.hours", scale: HOUR_MS }];
        /// The size to which retention limits each partition; -1 means no size limit.
        "retention.bytes" => retention_bytes: i64 = Some("-1"), scope: Scope::Topic, check: Check::AtLeast(-1),
            synonyms: &[Synonym::same("log.retention.bytes")];
        /// The size at which a new segment is rolled. It is capped at 1/64 of the disk's capacity, because
        /// only whole segments can be deleted.
        "segment.bytes" => segment_bytes: i32 = Some("1073741824"), scope: Scope::Topic,
            check: Check::AtLeast(1_048_576), synonyms: &[Synonym::same("log.segment.bytes")];
        /// The age at which a new segment is rolled, measured by record timestamps. A segment stays active
        /// for at least 10 seconds, so it can span a wide time range when historical data is imported. A
        /// segment is deleted once its newest record is older than retention.ms.
        "segment.ms" => segment_ms: i64 = Some("604800000"), scope: Scope::Topic, check: Check::AtLeast(1),
            synonyms: &[Synonym::same("log.roll.ms"), Synonym { name: "log.roll.hours", scale: HOUR_MS }];
        /// The maximum random jitter subtracted from segment.ms. No effect: segments are rolled without
        /// jitter.
        "segment.jitter.ms" => segment_jitter_ms: i64 = Some("0"), scope: Scope::Topic, check: Check::AtLeast(0);
        /// The maximum size of a record batch after compression, checked on arrival and again after
        /// recompression by compression.type. Regardless of this setting, a batch is limited to 128 MiB
        /// (compressed or decompressed) and to about a third of commit.log.bytes.
        "max.message.bytes" => max_message_bytes: i32 = Some("1048588"), scope: Scope::Topic,
            check: Check::AtLeast(0), synonyms: &[Synonym::same("message.max.bytes")];
        /// The minimum number of replicas that must have synced a record to disk before an acks=all write is
        /// acknowledged, capped at the topic's replication factor. A majority of the ISR is always required
        /// as well. Unlike Kafka, the leader does not wait for the entire ISR. If not set at any level, it is
        /// 2 for topics with three or more replicas.
        "min.insync.replicas" => min_insync_replicas: i32 = Some("1"), scope: Scope::Topic,
            check: Check::AtLeast(1), synonyms: &[Synonym::same("min.insync.replicas")];
        /// The compression for stored batches. producer keeps batches as they were sent, unless some
        /// consumers could not read them in that form. Any other value makes the broker recompress them.
        "compression.type" => compression_type: CompressionType = Some("producer"), scope: Scope::Topic,
            check: Check::OneOf(CompressionType::WORDS),
            synonyms: &[Synonym::same("compression.type")];
        /// The compression level used when the broker compresses with gzip; -1 is gzip's default. Levels
        /// above 6 are treated as 6, and batches larger than 4 MiB use level 1.
        "compression.gzip.level" => compression_gzip_level: i32 = Some("-1"), scope: Scope::Topic,
            check: Check::Between(-1, 9), synonyms: &[Synonym::same("compression.gzip.level")];
        /// The compression level used when the broker compresses with LZ4. No effect: only one level is
        /// available.
        "compression.lz4.level" => compression_lz4_level: i32 = Some("9"), scope: Scope::Topic,
            check: Check::Between(1, 17), synonyms: &[Synonym::same("compression.lz4.level")];
        /// The compression level used when the broker compresses with Zstandard. Levels above 12 are treated
        /// as 12, and batches larger than 4 MiB use level 1.
        "compression.zstd.level" => compression_zstd_level: i32 = Some("3"), scope: Scope::Topic,
            check: Check::Between(-131_072, 22), synonyms: &[Synonym::same("compression.zstd.level")];
        /// Whether record timestamps are set by the producer (CreateTime) or by the broker (LogAppendTime).
        "message.timestamp.type" => timestamp_type: TimestampType = Some("CreateTime"), scope: Scope::Topic,
            check: Check::OneOf(TimestampType::WORDS), synonyms: &[Synonym::same("log.message.timestamp.type")];
        /// How far a record's timestamp may be behind the broker's clock.
        "message.timestamp.before.max.ms" => timestamp_before_max_ms: i64 = Some("9223372036854775807"),
            scope: Scope::Topic, check: Check::AtLeast(0),
            synonyms: &[Synonym::same("log.message.timestamp.before.max.ms")];
        /// How far a record's timestamp may be ahead of the broker's clock.
        "message.timestamp.after.max.ms" => timestamp_after_max_ms: i64 = Some("3600000"), scope: Scope::Topic,
            check: Check::AtLeast(0), synonyms: &[Synonym::same("log.message.timestamp.after.max.ms")];
        /// With durability=async, the number of unsynced records in a partition at which producers wait for the
        /// sync. With fsync, they always wait.
        "flush.messages" => flush_messages: i64 = Some("9223372036854775807"), scope: Scope::Topic,
            check: Check::AtLeast(1), synonyms: &[Synonym::same("log.flush.interval.messages")];
        /// The maximum time between fsyncs. Syncs start within milliseconds regardless of this setting. A value
        /// below 100 makes durability=async behave like fsync.
        "flush.ms" => flush_ms: i64 = Some("9223372036854775807"), scope: Scope::Topic, check: Check::AtLeast(0),
            synonyms: &[Synonym::same("log.flush.interval.ms")];
        /// Whether an out-of-sync replica may become leader after too few ISR members have been available for
        /// an election for 30 seconds. This can lose acknowledged records.
        "unclean.leader.election.enable" => unclean_leader_election: bool = Some("false"), scope: Scope::Topic,
            synonyms: &[Synonym::same("unclean.leader.election.enable")];
        /// The number of log bytes between offset index entries. The effective value is clamped to between 1
        /// KiB and 64 KiB.
        "index.interval.bytes" => index_interval_bytes: i32 = Some("4096"), scope: Scope::Topic,
            check: Check::AtLeast(0), synonyms: &[Synonym::same("log.index.interval.bytes")];
        /// The maximum size of a segment's offset index. A new segment is rolled when the index is full.
        "segment.index.bytes" => segment_index_bytes: i32 = Some("10485760"), scope: Scope::Topic,
            check: Check::AtLeast(4), synonyms: &[Synonym::same("log.index.size.max.bytes")];
        /// The delay before the files of a deleted segment are removed. No effect: they are always removed
        /// within about 10 seconds.
        "file.delete.delay.ms" => file_delete_delay_ms: i64 = Some("60000"), scope: Scope::Topic,
            check: Check::AtLeast(0), synonyms: &[Synonym::same("log.segment.delete.delay.ms")];
        /// Whether segment files are preallocated. No effect: segments always allocate space as they grow.
        "preallocate" => preallocate: bool = Some("false"), scope: Scope::Topic,
            synonyms: &[Synonym::same("log.preallocate")];
        /// How long a tombstone is retained after compaction has removed the older records of its key. A
        /// consumer that reads a partition from the beginning must finish within this time, or it may miss
        /// deletions.
        "delete.retention.ms" => delete_retention_ms: i64 = Some("86400000"), scope: Scope::Topic,
            check: Check::AtLeast(0), synonyms: &[Synonym::same("log.cleaner.delete.retention.ms")];
        /// A partition is compacted when the dirty (not yet compacted) fraction of its closed segments
        /// exceeds this ratio.
        "min.cleanable.dirty.ratio" => min_cleanable_dirty_ratio: f64 = Some("0.5"), scope: Scope::Topic,
            check: Check::Fraction(0.0, 1.0), synonyms: &[Synonym::same("log.cleaner.min.cleanable.ratio")];
        /// The minimum time that a record remains uncompacted, measured from its timestamp.
        "min.compaction.lag.ms" => min_compaction_lag_ms: i64 = Some("0"), scope: Scope::Topic,
            check: Check::AtLeast(0), synonyms: &[Synonym::same("log.cleaner.min.compaction.lag.ms")];
        /// The maximum time before a record makes its partition eligible for compaction, regardless of the
        /// dirty ratio. The active segment is rolled if necessary.
        "max.compaction.lag.ms" => max_compaction_lag_ms: i64 = Some("9223372036854775807"), scope: Scope::Topic,
            check: Check::AtLeast(1), synonyms: &[Synonym::same("log.cleaner.max.compaction.lag.ms")];
        /// The replicas whose replication is throttled on the leader side. No effect:
        /// leader.replication.throttled.rate applies to all replicas that are being reassigned.
        "leader.replication.throttled.replicas" => leader_throttled_replicas: IgnoredList = Some(""),
            scope: Scope::Topic;
        /// The replicas whose replication is throttled on the follower side. No effect: only leaders throttle
        /// replication.
        "follower.replication.throttled.replicas" => follower_throttled_replicas: IgnoredList = Some(""),
            scope: Scope::Topic;
        /// Whether the topic's records are uploaded to the bucket, from which consumers read those that are no longer
        /// on local disks. retention.ms and retention.bytes then cover both. It cannot be combined with compaction.
        "remote.storage.enable" => remote_storage: bool = Some("false"), scope: Scope::Topic;
        /// How long a tiered topic keeps uploaded segments on local disks; -1 means no time limit, and -2 means
        /// retention.ms.
        "local.retention.ms" => local_retention_ms: i64 = Some("-2"), scope: Scope::Topic, check: Check::AtLeast(-2),
            synonyms: &[Synonym::same("log.local.retention.ms")];
        /// The size to which a tiered topic limits each partition on local disks, by deleting uploaded segments; -1
        /// means no size limit, and -2 means retention.bytes.
        "local.retention.bytes" => local_retention_bytes: i64 = Some("-2"), scope: Scope::Topic,
            check: Check::AtLeast(-2), synonyms: &[Synonym::same("log.local.retention.bytes")];
        /// Whether a tiered topic stops uploading. The records in the bucket stay readable until they expire. Both
        /// local retention limits must be -2 or equal the total ones.
        "remote.log.copy.disable" => remote_copy_disable: bool = Some("false"), scope: Scope::Topic;
        /// Whether remote.storage.enable may be turned off, which deletes the topic's records in the bucket.
        "remote.log.delete.on.disable" => remote_delete_on_disable: bool = Some("false"), scope: Scope::Topic;
        /// How long a record stays deliverable to share groups, measured from its timestamp; -1 means no limit.
        /// If this is set, a record's x-expiration header can shorten the time. An expired record goes to the
        /// group's dead-letter topic, if it has one. Other consumers are not affected.
        "message.ttl.ms" => message_ttl_ms: i64 = Some("-1"), scope: Scope::Topic, check: Check::AtLeast(-1);
        /// Whether records are deleted as soon as all share groups of the topic have finished them, in addition
        /// to the other retention limits. It also waits for the topic's consumer groups. Requires delete in
        /// cleanup.policy.
        "retention.consumed" => retention_consumed: bool = Some("false"), scope: Scope::Topic;
        /// Whether requests to delete or trim the topic, or to shorten its retention, are rejected. On the topic of an
        /// AMQP queue, it also keeps the queue from being deleted or purged. The current retention still applies.
        "deletion.protection" => is_protected: bool = Some("false"), scope: Scope::Topic;
        /// Whether share groups may write their dead letters to this topic.
        "errors.deadletterqueue.group.enable" => accepts_dead_letters: bool = Some("false"), scope: Scope::Topic;
        /// Whether producers may delay records (x-delay, x-delay-level, x-deliver-at) and send half messages
        /// (x-half). Retention then stops at the oldest record that is still to be delivered. Records that are
        /// pending when this is turned off are still delivered. It cannot be combined with compaction.
        "delay.enable" => delay_enable: bool = Some("false"), scope: Scope::Topic;
        /// Whether x-delay, x-delay-level and x-deliver-at are ordinary headers, for applications that use these names
        /// for their own purposes. Otherwise a topic without delay.enable rejects a record that asks for a delay. It
        /// has no effect with delay.enable=true.
        "delay.headers.ignore" => ignores_delay_headers: bool = Some("false"), scope: Scope::Topic,
            synonyms: &[Synonym::same("delay.headers.ignore")];
        /// The longest delay that a record may ask for. A batch with a longer one is rejected.
        "delay.ms.max" => delay_ms_max: i64 = Some("2592000000"), scope: Scope::Topic, check: Check::AtLeast(1);
        /// How long a half message may stay undecided before its first check-back.
        "half.check.after.ms" => half_check_after_ms: i64 = Some("6000"), scope: Scope::Topic,
            check: Check::AtLeast(1);
        /// The time between two check-backs of an undecided half message.
        "half.check.interval.ms" => half_check_interval_ms: i64 = Some("30000"), scope: Scope::Topic,
            check: Check::AtLeast(1);
        /// The number of check-backs after which the broker moves an undecided half message to the topic
        /// TOPIC-half-parked, from which it can be redriven.
        "half.check.max" => half_check_max: i32 = Some("15"), scope: Scope::Topic, check: Check::AtLeast(1);
        /// How long a partition remembers the x-msg-id header of a record; 0 disables deduplication. A record that
        /// repeats an ID within this time is acknowledged but not delivered. Transactional records are exempt. It
        /// cannot be combined with compaction.
        "dedup.window.ms" => dedup_window_ms: i64 = Some("0"), scope: Scope::Topic, check: Check::AtLeast(0);
        /// Whether records are indexed by their key and by their x-keys and x-msg-id headers, so that queries need
        /// not scan the log and commands can name a record by its message ID.
        "index.keys" => index_keys: bool = Some("false"), scope: Scope::Topic;
        /// Whether the topic's partitions stay on their shards when those are overloaded. An operator can still
        /// move them.
        "shard.pinned" => is_pinned: bool = Some("false"), scope: Scope::Topic;
        /// Makes a new topic a view: a read-only topic that stores nothing, and shows those records of this other
        /// topic that match view.filter. It cannot be changed later, and a view has no other settings.
        "view.source" => view_source: Option<String> = None, scope: Scope::Topic, check: Check::NotEmpty;
        /// The filter that selects the records of a view, such as tag = 'paid' AND amount > 10. A change applies to
        /// all later fetches, also of old records.
        "view.filter" => view_filter: Option<Filter> = None, scope: Scope::Topic, check: Check::Filter;
        /// The link and the source topic that this topic copies. While it is set, the topic is a read-only mirror,
        /// and its own retention limits do not apply. Only the broker can set or remove it.
        "mirror.source" => mirror_source: Option<String> = None, scope: Scope::Topic, check: Check::NotEmpty;
        /// Marks the topic GROUP.RETRY or GROUP.DLQ as belonging to this RocketMQ consumer group, so that a RocketMQ
        /// client that may read the group may also read and write the topic. The broker sets it when it creates these
        /// topics. It is ignored on a topic with any other name.
        "rocketmq.group" => rocketmq_group: Option<String> = None, scope: Scope::Topic, check: Check::NotEmpty;
        /// The type of message that RocketMQ's proxy accepts for the topic; MIXED accepts all four. It does not restrict
        /// other clients. DELAY and TRANSACTION require delay.enable=true.
        "message.type" => message_type: String = Some("MIXED"), scope: Scope::Topic,
            check: Check::OneOf(&["MIXED", "NORMAL", "FIFO", "DELAY", "TRANSACTION"]);
        /// The durability guaranteed by an acknowledgement. With fsync, the record has been synced to disk. With
        /// async, it is synced shortly afterwards: a crash of the only replica, or of two replicas together, can lose
        /// it. With memory, it is only in the memory of one broker, and is lost when that broker stops or needs the
        /// memory for newer records. A topic can change between fsync and async, but not to or from memory.
        "durability" => durability: Durability = Some("fsync"), scope: Scope::Topic,
            check: Check::OneOf(Durability::WORDS), unsupported: &[UNSUPPORTED_DURABILITY],
            synonyms: &[Synonym::same("durability")];
        /// The replicas that AMQP, STOMP and RocketMQ publishers wait for. With sync, they wait as with acks=all. With
        /// async, plain publishes wait only for the leader, as with acks=1, and a failover can lose them. It does not
        /// affect Kafka or MQTT clients. The topic of an AMQP queue follows the policy of its queue instead.
        "replication" => replication: Replication = Some("sync"), scope: Scope::Topic,
            check: Check::OneOf(Replication::WORDS);
    }
}

impl TopicConfig {
    /// Returns a copy with a different `min.insync.replicas`.
    pub fn with_min_isr(&self, min_insync_replicas: i32) -> Arc<Self> {
        Arc::new(Self { min_insync_replicas, ..self.clone() })
    }

    /// Returns whether `cleanup.policy` includes `compact`.
    pub fn is_compacted(&self) -> bool {
        self.cleanup_policy.iter().any(|policy| policy == "compact")
    }

    /// Returns whether the broker acts on the headers of produced records, and may hide some of those records.
    pub fn hides_records(&self) -> bool {
        self.delay_enable || self.dedup_window_ms > 0
    }

    /// Returns whether the topic rejects records with a delay, because it neither honors nor ignores their headers.
    pub fn rejects_delays(&self) -> bool {
        !self.delay_enable && !self.ignores_delay_headers
    }

    /// Returns whether the topic is a read-only mirror, which a link fills.
    pub fn is_mirror(&self) -> bool {
        self.mirror_source.is_some()
    }

    /// Returns whether the topic is a memory topic (`durability=memory`).
    pub fn is_in_memory(&self) -> bool {
        self.durability == Durability::Memory
    }

    /// Returns whether the settings allow acknowledgements before the sync (`durability=async`). They do not apply to
    /// internal topics or queues.
    pub fn is_async(&self) -> bool {
        self.durability == Durability::Async && self.flush_messages > 1 && self.flush_ms >= ASYNC_FLUSH_MS_MIN
    }

    /// Returns whether the settings allow acknowledgements before the commit (`replication=async`).
    pub fn has_async_replication(&self) -> bool {
        self.replication == Replication::Async
    }

    /// Validates the settings of a memory topic, which has neither files nor followers.
    fn check_in_memory(&self) -> Result<(), String> {
        let conflicts = [
            (self.is_compacted(), "compaction"),
            (!self.has_delete_policy(), "an empty cleanup.policy"),
            (self.remote_storage, "remote.storage.enable=true"),
            (self.delay_enable, "delay.enable=true"),
            (self.dedup_window_ms > 0, "dedup.window.ms"),
            (self.index_keys, "index.keys=true"),
            (self.has_async_replication(), "replication=async"),
            (self.accepts_dead_letters, "errors.deadletterqueue.group.enable=true"),
        ];
        let conflict = conflicts.into_iter().find(|(is_set, _)| *is_set);
        conflict.map_or(Ok(()), |(_, setting)| {
            Err(format!("durability=memory cannot be combined with {setting}"))
        })
    }

    /// Returns whether a restore is filling the topic. Its replicas then have logs, but serve no requests.
    pub fn is_restoring(&self) -> bool {
        self.mirror_source.as_ref().is_some_and(|source| source.starts_with("backup/"))
    }

    /// Returns the limits on the age in milliseconds and on the size of a tiered partition, including the bucket.
    pub fn total_retention(&self) -> (Option<u64>, Option<u64>) {
        let limit =
            |value| u64::try_from(value).ok().filter(|_| self.has_delete_policy() && !self.is_mirror());
        (limit(self.retention_ms), limit(self.retention_bytes))
    }

    /// Like [`Self::total_retention`], for the local part. Without uploads, the two are the same.
    pub fn local_retention(&self) -> (Option<u64>, Option<u64>) {
        let limit = |local, total: Option<u64>| {
            u64::try_from(local).ok().filter(|_| !self.remote_copy_disable).into_iter().chain(total).min()
        };
        let (total_ms, total_bytes) = self.total_retention();
        (limit(self.local_retention_ms, total_ms), limit(self.local_retention_bytes, total_bytes))
    }

    /// Returns whether these settings can delete records that `before` keeps.
    pub fn keeps_less_than(&self, before: &Self) -> bool {
        let limits =
            |config: &Self| <[_; 2]>::from(config.total_retention()).map(|it| it.unwrap_or(u64::MAX));
        limits(self).into_iter().zip(limits(before)).any(|(new, old)| new < old)
            || self.has_stricter_rules_than(before)
    }

    /// Like [`Self::keeps_less_than`], without the limits on age and size.
    pub fn has_stricter_rules_than(&self, before: &Self) -> bool {
        let ttl_ms = |config: &Self| u64::try_from(config.message_ttl_ms).unwrap_or(u64::MAX);
        let compacts_sooner = !before.is_compacted()
            || self.min_compaction_lag_ms < before.min_compaction_lag_ms
            || self.max_compaction_lag_ms < before.max_compaction_lag_ms
            || self.delete_retention_ms < before.delete_retention_ms;
        ttl_ms(self) < ttl_ms(before)
            || (self.is_compacted() && compacts_sooner)
            || (self.retention_consumed && !before.retention_consumed)
            || (before.remote_storage && !self.remote_storage)
    }

    /// Validates the settings of a tiered topic (KIP-405, KIP-950).
    fn check_tiering(&self) -> Result<(), String> {
        if self.is_compacted() {
            return Err("remote.storage.enable=true cannot be combined with compaction; set cleanup.policy=delete on the topic".to_owned());
        }
        for (unit, local, total) in [
            ("ms", self.local_retention_ms, self.retention_ms),
            ("bytes", self.local_retention_bytes, self.retention_bytes),
        ] {
            if total >= 0 && (local == -1 || local > total) {
                return Err(format!(
                    "local.retention.{unit} ({local}) must not exceed retention.{unit} ({total})"
                ));
            }
            if self.remote_copy_disable && local != -2 && local != total {
                return Err(format!(
                    "remote.log.copy.disable=true keeps new records local, so it requires local.retention.{unit}=-2"
                ));
            }
        }
        Ok(())
    }

    /// Returns whether `cleanup.policy` includes `delete`.
    pub fn has_delete_policy(&self) -> bool {
        self.cleanup_policy.iter().any(|policy| policy == "delete")
    }
}

/// Looks up the definition of a topic setting by name.
pub fn find(name: &str) -> Option<&'static Definition> {
    TOPIC.iter().find(|definition| definition.name == name)
}

/// Validates each setting of a topic that is being created or altered.
///
/// # Errors
/// Returns Kafka's error message for the first setting that is unknown or has an invalid value.
pub fn check<'a>(overrides: impl IntoIterator<Item = (&'a str, &'a str)>) -> Result<(), String> {
    for (name, value) in overrides {
        let definition = find(name).ok_or_else(|| crate::suggestion::unknown_config("topic", name, TOPIC))?;
        definition.check(value).map_err(|invalid| invalid.to_string())?;
    }
    Ok(())
}

/// Validates constraints between topic settings that are individually valid.
///
/// # Errors
/// Returns Kafka's error message for the conflict.
fn check_consistency(overrides: &Overrides) -> Result<(), String> {
    let lacks_delete = |policy: &String| !elements(policy).any(|element| element == "delete");
    if retains_until_consumed(overrides) && overrides.get("cleanup.policy").is_some_and(lacks_delete) {
        return Err("retention.consumed=true requires delete in cleanup.policy".to_owned());
    }
    let number = |name: &str| overrides.get(name)?.parse::<i64>().ok();
    if is_in_memory(overrides) && number("min.insync.replicas").is_some_and(|replicas| replicas > 1) {
        return Err("durability=memory cannot be combined with min.insync.replicas above 1".to_owned());
    }
    match number("min.compaction.lag.ms").zip(number("max.compaction.lag.ms")) {
        Some((min, max)) if min > max => Err(format!(
            "conflict topic config setting min.compaction.lag.ms ({min}) > max.compaction.lag.ms ({max})"
        )),
        _ => Ok(()),
    }
}

/// Validates the constraints between a topic's overrides, and within the configuration that they resolve to.
pub fn check_resolved(overrides: &Overrides, config: Option<&TopicConfig>) -> Result<(), String> {
    check_consistency(overrides)?;
    config.filter(|config| config.is_in_memory()).map_or(Ok(()), TopicConfig::check_in_memory)?;
    config.filter(|config| config.remote_storage).map_or(Ok(()), TopicConfig::check_tiering)?;
    if config.is_some_and(|config| config.has_async_replication() && config.dedup_window_ms > 0) {
        return Err("replication=async cannot be combined with dedup.window.ms".to_owned());
    }
    if let Some(TopicConfig { message_type, delay_enable: false, .. }) = config
        && matches!(message_type.as_str(), "DELAY" | "TRANSACTION")
    {
        return Err(format!("message.type={message_type} requires delay.enable=true"));
    }
    let Some(config) = config.filter(|config| config.hides_records() && config.is_compacted()) else {
        return Ok(());
    };
    let setting = if config.delay_enable { "delay.enable=true" } else { "dedup.window.ms" };
    Err(format!("{setting} cannot be combined with compaction; set cleanup.policy=delete on the topic"))
}

/// Returns whether a topic's overrides make it a memory topic. No other layer can do so.
pub fn is_in_memory(overrides: &Overrides) -> bool {
    overrides.get(DURABILITY).is_some_and(|value| selects_memory(DURABILITY, Some(value.as_str())))
}

/// Returns whether a setting is `durability=memory`.
pub fn selects_memory(name: &str, value: Option<&str>) -> bool {
    name == DURABILITY && value.map(str::trim) == Some("memory")
}

/// Returns whether a topic's overrides select `replication=async`. No other layer can do so.
pub fn has_async_replication(overrides: &Overrides) -> bool {
    overrides.get(REPLICATION).is_some_and(|value| value.trim() == "async")
}

/// Returns whether a topic's overrides enable `retention.consumed`.
pub fn retains_until_consumed(overrides: &Overrides) -> bool {
    overrides.get("retention.consumed").is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

/// The source of a value, with its code in a `DescribeConfigs` response (KIP-226).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(i8)]
pub enum ConfigSource {
    /// A topic override.
    Topic = 1,
    /// A dynamic setting for one broker.
    Broker = 2,
    /// A dynamic cluster-wide default.
    Cluster = 3,
    /// The broker's startup configuration.
    Static = 4,
    /// The built-in default.
    Default = 5,
    /// A dynamic logger level.
    Logger = 6,
    /// A group override.
    Group = 8,
}

/// A value for a topic setting from one configuration layer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// The name that the value was set under: the topic setting or a broker synonym.
    pub name: &'static str,
    /// The value, in the unit of the setting called `name`.
    pub text: Option<String>,
    /// Factor that converts the value to the unit of the topic setting.
    pub scale: i64,
    /// The layer that the value comes from.
    pub source: ConfigSource,
}

impl Candidate {
    /// Returns the value converted to the unit of the topic setting.
    pub fn scaled(&self) -> Option<Cow<'_, str>> {
        let text = self.text.as_deref()?;
        let scaled = match text.parse::<i64>() {
            Ok(number) if self.scale != 1 => {
                let value = if number < 0 { -1 } else { number.saturating_mul(self.scale) };
                Cow::Owned(value.to_string())
            }
            _ => Cow::Borrowed(text),
        };
        Some(scaled)
    }
}

/// The configuration layers that a topic's settings are resolved from, highest precedence first.
#[derive(Debug, Clone, Copy)]
pub struct Layers<'a> {
    /// The topic's overrides.
    pub topic: &'a Overrides,
    /// This broker's dynamic settings.
    pub node: &'a Overrides,
    /// The cluster-wide dynamic settings.
    pub cluster: &'a Overrides,
    /// This broker's startup configuration.
    pub startup: &'a Settings,
}

impl Layers<'_> {
    /// Returns all candidate values for a topic setting, the effective one first. Never empty.
    pub fn candidates(&self, definition: &'static Definition) -> Vec<Candidate> {
        let mut found = Vec::new();
        let mut add = |name, text: Option<&str>, scale, source| {
            if let Some(text) = text {
                found.push(Candidate { name, text: Some(text.to_owned()), scale, source });
            }
        };
        add(definition.name, self.topic.get(definition.name).map(String::as_str), 1, ConfigSource::Topic);
        for Synonym { name, scale } in definition.synonyms {
            add(name, self.node.get(*name).map(String::as_str), *scale, ConfigSource::Broker);
        }
        for Synonym { name, scale } in definition.synonyms {
            add(name, self.cluster.get(*name).map(String::as_str), *scale, ConfigSource::Cluster);
        }
        for Synonym { name, scale } in definition.synonyms {
            add(name, self.startup.explicit(name), *scale, ConfigSource::Static);
        }
        let text = definition.default.map(str::to_owned);
        found.push(Candidate { name: definition.name, text, scale: 1, source: ConfigSource::Default });
        found
    }

    /// Returns whether `retention.ms` has its built-in default, which waits for queues.
    pub fn has_default_retention(&self) -> bool {
        find("retention.ms")
            .is_some_and(|setting| self.candidates(setting)[0].source == ConfigSource::Default)
    }

    /// Validates the constraints between a topic's overrides, and between them and the broker's defaults.
    ///
    /// # Errors
    /// Returns a message about the conflict.
    pub fn check_consistency(&self) -> Result<(), String> {
        check_resolved(self.topic, self.resolve().ok().as_ref())
    }

    /// Resolves the effective topic configuration.
    ///
    /// # Errors
    /// Fails if a stored value does not parse, for example one written by a newer version.
    pub fn resolve(&self) -> Result<TopicConfig, InvalidValue> {
        TopicConfig::read(|name| {
            let candidate = self.candidates(find(name)?).into_iter().next()?;
            candidate.scaled().map(|text| Cow::Owned(text.into_owned()))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn overrides(pairs: &[(&str, &str)]) -> Overrides {
        pairs.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    #[test]
    fn defaults_are_valid_and_match_their_synonyms() {
        for definition in TOPIC {
            definition.default.map_or(Ok(()), |text| definition.check(text)).unwrap();
            assert_eq!(definition.scope, Scope::Topic, "{}", definition.name);
            for synonym in definition.synonyms {
                let broker = crate::find(synonym.name).unwrap();
                if let (Some(topic), Some(broker)) = (definition.default, broker.default) {
                    let scaled = broker.parse::<i64>().map(|n| (n * synonym.scale).to_string());
                    let scaled = if synonym.scale == 1 { broker.to_owned() } else { scaled.unwrap() };
                    assert_eq!(topic, scaled, "{}", definition.name);
                }
            }
        }
    }

    #[test]
    fn highest_precedence_layer_wins() {
        let mut started = Settings::default();
        started.set("log.retention.hours", "2", None).unwrap();
        let (none, node, topic) =
            (Overrides::new(), overrides(&[("log.retention.ms", "7")]), overrides(&[("retention.ms", "9")]));
        let resolve = |topic: &Overrides, node: &Overrides, cluster: &Overrides| {
            Layers { topic, node, cluster, startup: &started }.resolve().unwrap().retention_ms
        };
        assert_eq!(resolve(&none, &none, &none), 2 * HOUR_MS);
        assert_eq!(resolve(&none, &none, &node), 7);
        assert_eq!(resolve(&topic, &node, &none), 9);
        started.set("log.retention.minutes", "1", None).unwrap();
        let layers = Layers { topic: &none, node: &none, cluster: &none, startup: &started };
        assert_eq!(layers.resolve().unwrap().retention_ms, 60_000);
        started.set("log.retention.ms", "-1", None).unwrap();
        let layers = Layers { topic: &none, node: &none, cluster: &none, startup: &started };
        assert_eq!(layers.resolve().unwrap().retention_ms, -1);
        let names: Vec<_> =
            layers.candidates(find("retention.ms").unwrap()).iter().map(|candidate| candidate.name).collect();
        assert_eq!(
            names,
            ["log.retention.ms", "log.retention.minutes", "log.retention.hours", "retention.ms"]
        );
    }

    #[test]
    fn validation_errors_match_kafka_wording() {
        let text = |name, value| check([(name, value)]).unwrap_err();
        assert_eq!(text("nope", "1"), "Unknown topic config name: nope");
        assert_eq!(
            text("retention_ms", "1"),
            "Unknown topic config name: retention_ms; did you mean 'retention.ms'?"
        );
        assert_eq!(
            text("retention.ms", "x"),
            "Invalid value x for configuration retention.ms: Not a number of type LONG"
        );
        assert!(text("durability", "replicated").contains("use async"));
        check([("cleanup.policy", "delete"), ("retention.ms", "-1")]).unwrap();
    }
}
