//! Queues and their settings.

use std::sync::Arc;

use broker_config::ids::{NodeId, ShardId};
use wire::amqp::Table;
use wire::kafka::{Str, Uuid};

use super::exchange::SYSTEM_DELAYS;
use crate::records::access::Authority;
use crate::records::rule::Rule;

/// The priority of a message without one, in both JMS and AMQP 1.0.
pub const JMS_DEFAULT_PRIORITY: u8 = 4;
/// The prefix of the share groups that hold the state of AMQP queues. Kafka clients cannot use these groups.
pub const GROUP_PREFIX: &str = "__amqp";

/// The highest value of the record header `x-priority`.
const HEADER_LEVEL_MAX: u8 = 31;
/// The start of the name of a queue that a STOMP subscription has created.
pub const STOMP_SUBSCRIPTION_PREFIX: &str = "stomp-subscription-";
/// The highest `priority` property that a quorum queue treats as normal.
const QUORUM_NORMAL_PRIORITY_MAX: u8 = 4;

/// The value of `x-queue-type`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum QueueType {
    /// A queue with the argument rules of RabbitMQ's classic queues.
    #[default]
    Classic,
    /// A queue with the argument rules and defaults of RabbitMQ's quorum queues.
    Quorum,
    /// A log that each consumer reads from its own offset.
    Stream,
}

/// Where a queue keeps its messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueueStorage {
    /// In the only partition of this topic, which is created and deleted with the queue.
    Topic(Uuid),
    /// In the partitions of this existing topic, which `x-source` names.
    Source(Uuid),
    /// In the memory of one shard.
    Temporary {
        /// The node that declared the queue.
        node: NodeId,
        /// The shard that declared the queue.
        shard: ShardId,
        /// For an exclusive queue, the ID of its connection on that shard.
        owner: Option<u64>,
    },
}

/// A queue.
#[derive(Debug, Clone, PartialEq)]
pub struct QueueDefinition {
    /// A random ID, which distinguishes the queue from earlier ones with its name.
    pub id: Uuid,
    /// The name of the virtual host.
    pub vhost: Str,
    /// The name. A delay queue has the name of its exchange.
    pub name: Str,
    /// The type, from the arguments or the default of the virtual host.
    pub kind: QueueType,
    /// Whether it was declared as durable.
    pub is_durable: bool,
    /// Whether it is deleted when its last consumer leaves.
    pub is_auto_delete: bool,
    /// Whether it is the internal queue of an `x-delayed-message` exchange.
    pub is_delay_queue: bool,
    /// The rule whose internal queue this is.
    pub rule: Option<Arc<Rule>>,
    /// The owner of the dead-letter arguments of a temporary queue. The image has the owners of stored queues.
    pub declarer: Option<Arc<Authority>>,
    /// The arguments, as declared.
    pub arguments: Table,
    /// Where the messages are.
    pub storage: QueueStorage,
    /// The result of the arguments and the current policy.
    pub settings: QueueSettings,
}

/// The treatment of a message that is published to a full queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Overflow {
    /// The oldest messages are dropped or dead-lettered.
    #[default]
    DropHead,
    /// The new message is rejected.
    RejectPublish,
    /// The new message is rejected and dead-lettered.
    RejectPublishDlx,
}

/// The effective settings of a queue. Each is documented with its argument.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the settings are independent")]
pub struct QueueSettings {
    /// The name of the policy that applies.
    pub policy: Option<Str>,
    /// Whether the policy has `durability=async`. There is no such argument.
    pub is_async: bool,
    /// Whether the policy has `replication=async`. There is no such argument.
    pub has_async_replication: bool,
    /// `x-message-ttl`.
    pub message_ttl_ms: Option<i64>,
    /// `x-expires`.
    pub expires_ms: Option<i64>,
    /// `x-max-length`, in ready messages.
    pub length_max: Option<u64>,
    /// `x-max-length-bytes`, in bytes of the bodies of ready messages.
    pub bytes_max: Option<u64>,
    /// `x-overflow`.
    pub overflow: Overflow,
    /// `x-dead-letter-exchange`.
    pub dead_letter_exchange: Option<Str>,
    /// `x-dead-letter-routing-key`.
    pub dead_letter_routing_key: Option<Str>,
    /// Whether `x-dead-letter-strategy` is `at-least-once`. A dead letter then waits for every target, or for a route.
    pub dead_letters_at_least_once: bool,
    /// Whether dead letters go to the [default dead-letter queue](super::jms), which the exchange and the key then name.
    pub uses_dead_letter_queue: bool,
    /// The policy key `expired-message-ttl`: how long the default dead-letter queue keeps an expired message.
    pub expired_ttl_ms: i64,
    /// `x-max-priority`, or 0 for a queue without priorities. It is 1 for a quorum queue, which has two levels.
    pub priority_max: u8,
    /// The priority of a message that has none.
    pub default_priority: u8,
    /// `x-delivery-limit`: how often a message may be redelivered.
    pub delivery_limit: Option<u16>,
    /// The time for which a message waits after a failed delivery. Only JMS queues have one.
    pub redelivery_delay: RedeliveryDelay,
    /// Whether a rejection counts as a failed delivery instead of removing the message, as in a dead-letter queue.
    pub keeps_rejected: bool,
    /// Whether `x-delivery-limit` is negative. A message that a consumer requeues then moves to the back.
    pub requeues_to_back: bool,
    /// `x-single-active-consumer`.
    pub has_single_active_consumer: bool,
    /// `x-consumer-timeout`.
    pub consumer_timeout_ms: Option<i64>,
    /// `x-filter`, for a queue with `x-source`. It is a valid [`broker_filter::Filter`].
    pub filter: Option<String>,
    /// The retention of a stream, which the controller copies into the settings of its topic.
    pub retention: StreamRetention,
}

/// The delay between a failed delivery and the next one, which doubles with each failure. The default is no delay.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RedeliveryDelay {
    /// The delay after the first failure.
    pub initial_ms: i64,
    /// The longest delay.
    pub max_ms: i64,
}

/// The limits on the data that a stream keeps.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StreamRetention {
    /// `x-max-age`.
    pub age_ms: Option<i64>,
    /// `x-max-length-bytes`.
    pub bytes: Option<i64>,
    /// `x-stream-max-segment-size-bytes`.
    pub segment_bytes: Option<i64>,
}

impl RedeliveryDelay {
    /// Returns the delay after the given number of failures, counted from 1.
    pub fn after_ms(self, failures: u16) -> i64 {
        let factor = 2_i64.saturating_pow(failures.saturating_sub(1).into());
        self.initial_ms.saturating_mul(factor).min(self.max_ms)
    }
}

impl QueueDefinition {
    /// Returns whether the queue follows ActiveMQ's conventions instead of RabbitMQ's, as those do that JMS creates.
    pub fn is_jms(&self) -> bool {
        self.kind == QueueType::Classic && super::arguments::is_jms(&self.arguments)
    }

    /// Returns whether a stored queue belongs to a JMS or STOMP subscription. Unlike the publishers of a work queue,
    /// those of a topic do not know that it exists.
    pub fn is_subscription(&self) -> bool {
        matches!(self.storage, QueueStorage::Topic(_))
            && (self.name.starts_with(STOMP_SUBSCRIPTION_PREFIX)
                || self.arguments.get(super::arguments::SUBSCRIPTION).is_some())
    }

    /// Returns whether a plain AMQP 1.0 address has created the queue, so that its name can still become a topic.
    pub fn is_implicit(&self) -> bool {
        self.arguments.get(super::arguments::PLAIN).is_some()
    }

    /// Returns the share group that holds the state of a stored queue.
    pub fn group(&self) -> Str {
        Self::group_of(self.id)
    }

    /// Like [`Self::group`], for the queue with this ID.
    pub fn group_of(id: Uuid) -> Str {
        format!("{GROUP_PREFIX}.{id}").into()
    }

    /// Returns whether this is the delay queue of [`SYSTEM_DELAYS`].
    pub fn holds_system_delays(&self) -> bool {
        self.is_delay_queue && self.name == SYSTEM_DELAYS
    }

    /// Returns the topic of a stored queue.
    pub fn topic(&self) -> Option<Uuid> {
        match self.storage {
            QueueStorage::Topic(topic) | QueueStorage::Source(topic) => Some(topic),
            QueueStorage::Temporary { .. } => None,
        }
    }

    /// Returns the priority level at which the queue keeps a message with this `priority` property.
    pub fn priority_level(&self, priority: Option<u8>) -> u8 {
        match (self.kind, priority.unwrap_or(self.settings.default_priority)) {
            (QueueType::Quorum, priority) => u8::from(priority > QUORUM_NORMAL_PRIORITY_MAX),
            (_, priority) => priority.min(self.settings.priority_max),
        }
    }

    /// Returns the value of the record header `x-priority` for a priority level. Share groups define that header, with
    /// values from 0 to 31, so a queue with more levels scales them down.
    pub fn header_level(&self, level: u8) -> u8 {
        let max = self.settings.priority_max.max(HEADER_LEVEL_MAX);
        // Rounding up keeps every explicit priority ahead of messages without one.
        (u16::from(level) * u16::from(HEADER_LEVEL_MAX)).div_ceil(max.into()) as u8
    }

    /// Returns the priority level of a record with this value of `x-priority`. If several levels have that value, the
    /// record's `priority` property decides, and the default is the highest of them.
    pub fn level_of_record(&self, header: Option<i64>, priority: impl FnOnce() -> Option<u8>) -> u8 {
        let Some(header) = header else { return self.priority_level(None) };
        let max = self.settings.priority_max;
        let header = header.clamp(0, max.min(HEADER_LEVEL_MAX).into()) as u8;
        if header == 0 || max <= HEADER_LEVEL_MAX {
            return header;
        }
        match self.priority_level(priority()) {
            level if self.header_level(level) == header => level,
            _ => (u16::from(header) * u16::from(max) / u16::from(HEADER_LEVEL_MAX)) as u8,
        }
    }
}

impl QueueType {
    /// Returns the value of `x-queue-type`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Classic => "classic",
            Self::Quorum => "quorum",
            Self::Stream => "stream",
        }
    }

    /// Returns the type with this name.
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Classic, Self::Quorum, Self::Stream].into_iter().find(|kind| kind.name() == name)
    }
}

impl Overflow {
    /// Returns the behaviour for a value of `x-overflow`.
    pub fn from_name(name: &str) -> Option<Self> {
        match name {
            "drop-head" => Some(Self::DropHead),
            "reject-publish" => Some(Self::RejectPublish),
            "reject-publish-dlx" => Some(Self::RejectPublishDlx),
            _ => None,
        }
    }
}
