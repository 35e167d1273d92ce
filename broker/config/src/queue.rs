//! Broker settings for queues and share groups.

use crate::definition::{Check, settings};

settings! {
    /// Broker settings for queues and share groups.
    pub struct QueueSettings in QUEUE {
        /// The default for a group's share.record.lock.duration.ms.
        "group.share.record.lock.duration.ms" => lock_ms: i32 = Some("30000"), check: Check::AtLeast(1);
        /// The lowest share.record.lock.duration.ms that a group may set. Kafka's default is 15 seconds.
        "group.share.min.record.lock.duration.ms" => lock_ms_min: i32 = Some("1000"), check: Check::AtLeast(1);
        /// The highest share.record.lock.duration.ms that a group may set. Kafka's default is one minute.
        "group.share.max.record.lock.duration.ms" => lock_ms_max: i32 = Some("43200000"), check: Check::AtLeast(1);
        /// The default for a group's share.delivery.count.limit.
        "group.share.delivery.count.limit" => delivery_limit: i32 = Some("5"), check: Check::Between(1, 32_767);
        /// The lowest share.delivery.count.limit that a group may set. Kafka's default is 2.
        "group.share.min.delivery.count.limit" => delivery_limit_min: i32 = Some("1"),
            check: Check::Between(1, 32_767);
        /// The highest share.delivery.count.limit that a group may set. Kafka's default is 10.
        "group.share.max.delivery.count.limit" => delivery_limit_max: i32 = Some("32767"),
            check: Check::Between(1, 32_767);
        /// The default for a group's share.partition.max.record.locks.
        "group.share.partition.max.record.locks" => locks: i32 = Some("2000"), check: Check::AtLeast(1);
        /// The lowest share.partition.max.record.locks that a group may set. Kafka's default is 100.
        "group.share.min.partition.max.record.locks" => locks_min: i32 = Some("1"), check: Check::AtLeast(1);
        /// The highest share.partition.max.record.locks that a group may set. Kafka's default is 4000.
        "group.share.max.partition.max.record.locks" => locks_max: i32 = Some("10000000"), check: Check::AtLeast(1);
        /// The maximum number of share sessions per broker. Each share consumer has one with every broker that
        /// it fetches from.
        "group.share.max.share.sessions" => sessions_max: i32 = Some("2000"), check: Check::AtLeast(1);
        /// The prefix that the name of every dead-letter topic must have. It may be empty.
        "errors.deadletterqueue.topic.name.prefix" => dead_letter_prefix: String = Some("dlq.");
        /// Whether the broker creates a group's dead-letter topic if it does not exist when it is first needed.
        "errors.deadletterqueue.auto.create.topics.enable" => creates_dead_letter_topics: bool = Some("false");
        /// The number of partitions of the internal topic that stores the state of queues. Cannot be changed
        /// after the topic is created.
        "share.coordinator.state.topic.num.partitions" => state_partitions: i32 = Some("50"), check: Check::AtLeast(1);
        /// The replication factor of the internal topic that stores the state of queues, capped at the number
        /// of nodes.
        "share.coordinator.state.topic.replication.factor" => state_replication_factor: i16 = Some("3"),
            check: Check::AtLeast(1);
        /// The `min.insync.replicas` that the internal topic for the state of queues is created with. If not
        /// set, the broker's value applies.
        "share.coordinator.state.topic.min.isr" => state_min_isr: Option<i32> = None, check: Check::AtLeast(1);
        /// The memory limit per shard for the delivery state of queues, including the share coordinator's copy.
        /// A large queue may use as much of seven eighths of it as it leaves free, and then delivers no new records
        /// until its consumers have finished old ones. At the limit, no queue is created. The shards of a node pool this memory. If not set, it is derived from memory.bytes.
        "queues.bytes" => bytes_max: u64 = Some("67108864"), check: Check::AtLeast(1_048_576);
    }
}

impl QueueSettings {
    /// Checks the bounded delivery settings of a group. `group_override` returns the group's value for a
    /// setting, if it has one. The error holds the name of the invalid group setting and the reason.
    pub fn check_bounds(
        &self,
        group_override: impl Fn(&str) -> Option<i32>,
    ) -> Result<(), (&'static str, String)> {
        let bounds = [
            ("share.record.lock.duration.ms", self.lock_ms_min, self.lock_ms, self.lock_ms_max),
            (
                "share.delivery.count.limit",
                self.delivery_limit_min,
                self.delivery_limit,
                self.delivery_limit_max,
            ),
            ("share.partition.max.record.locks", self.locks_min, self.locks, self.locks_max),
        ];
        for (name, min, default, max) in bounds {
            let value = group_override(name).unwrap_or(default);
            let (side, prefix, bound) = match value {
                _ if value < min => ("greater", "group.share.min.", min),
                _ if value > max => ("less", "group.share.max.", max),
                _ => continue,
            };
            let setting = name.replacen("share.", prefix, 1);
            return Err((
                name,
                format!("must be {side} than or equal to {setting} ({bound}), but is {value}"),
            ));
        }
        Ok(())
    }
}
