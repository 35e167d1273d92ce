//! Combines the arguments of a queue with its policy, and names the rules in which JMS queues differ from others.

use wire::amqp::{Exception, Table, Value};
use wire::kafka::Str;

use super::arguments::{self, FILTER, Subject, parse_age_ms};
use super::exchange::is_reserved_name;
use super::jms::{self, EXPIRED_LEVEL};
use super::policy::{
    DEAD_LETTER_QUEUE, DURABILITY, EXPIRED_MESSAGE_TTL, MAX_REDELIVERY_DELAY, Policy, PolicyTarget,
    REDELIVERY_DELAY, REPLICATION,
};
use super::queue::{
    JMS_DEFAULT_PRIORITY, Overflow, QueueDefinition, QueueSettings, QueueType, RedeliveryDelay,
    StreamRetention,
};
use super::vhost::Vhost;
use crate::access::DEFAULT_EXCHANGE;

const DELIVERY_LIMIT: &str = "x-delivery-limit";
/// The delivery limit of a quorum queue that has a dead-letter exchange and no limit of its own.
pub const DELIVERY_LIMIT_DEFAULT: u16 = 20;
/// The delivery limit of a JMS queue. Like ActiveMQ Artemis, it makes ten deliveries.
const JMS_DELIVERY_LIMIT_DEFAULT: u16 = 9;
const JMS_REDELIVERY_DELAY_DEFAULT: RedeliveryDelay = RedeliveryDelay { initial_ms: 250, max_ms: 60_000 };
/// One day.
const EXPIRED_TTL_MS_DEFAULT: i64 = 86_400_000;

/// How a queue delivers, where ActiveMQ's conventions differ from RabbitMQ's. Neither an argument nor a policy changes
/// a single rule. Delivery code asks for a rule, and not whether the queue is a JMS queue.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the rules are independent")]
pub struct DeliveryRules {
    /// Whether a delivery counts as failed if it was only interrupted, for example because its consumer has closed.
    pub counts_interruptions: bool,
    /// Whether the oldest delivery of a consumer that is lost or has timed out counts as failed. The others are usually
    /// prefetched behind it.
    pub blames_oldest_delivery: bool,
    /// Whether a returned message has a delivery count of 1 even if no delivery was counted. JMS clients derive
    /// `JMSRedelivered` from the count.
    pub shows_returns_in_count: bool,
    /// Whether the backlog is marked as redelivered when it is unknown which messages a failed node had delivered.
    pub marks_uncertain_backlog: bool,
    /// Whether a message's group ID, such as `JMSXGroupID`, puts it in a message group.
    pub has_message_groups: bool,
    /// Whether priorities decide which consumer is the single active one.
    pub ranks_single_active_consumers: bool,
    /// Whether a queue with a single active consumer delivers nothing while a failed message waits for its redelivery.
    /// A JMS application chooses an exclusive consumer to keep the order.
    pub waits_for_redelivery: bool,
    /// Whether a message that is rejected after its expiration counts as expired. JMS clients reject the messages that
    /// expire in their prefetch buffer.
    pub expires_late_rejections: bool,
    /// Whether a dead letter gets the headers that name its original queue, its original address and the reason.
    pub names_dead_letter_origin: bool,
}

const CLASSIC_RULES: DeliveryRules = DeliveryRules {
    counts_interruptions: true,
    blames_oldest_delivery: false,
    shows_returns_in_count: false,
    marks_uncertain_backlog: true,
    has_message_groups: false,
    ranks_single_active_consumers: false,
    waits_for_redelivery: false,
    expires_late_rejections: false,
    names_dead_letter_origin: false,
};

const QUORUM_AND_STREAM_RULES: DeliveryRules =
    DeliveryRules { ranks_single_active_consumers: true, ..CLASSIC_RULES };

const JMS_RULES: DeliveryRules = DeliveryRules {
    counts_interruptions: false,
    blames_oldest_delivery: true,
    shows_returns_in_count: true,
    marks_uncertain_backlog: false,
    has_message_groups: true,
    ranks_single_active_consumers: true,
    waits_for_redelivery: true,
    expires_late_rejections: true,
    names_dead_letter_origin: true,
};

impl QueueDefinition {
    /// Returns the rules of the queue's kind. They never change.
    pub fn rules(&self) -> &'static DeliveryRules {
        match self.kind {
            QueueType::Classic if self.is_jms() => &JMS_RULES,
            QueueType::Classic => &CLASSIC_RULES,
            QueueType::Quorum | QueueType::Stream => &QUORUM_AND_STREAM_RULES,
        }
    }
}

/// The two sources of a queue's settings.
struct Sources<'a> {
    arguments: &'a Table,
    policy: Option<&'a Policy>,
}

impl QueueSettings {
    /// Validates the arguments of a queue, and combines them with the policy of `vhost` that matches it. Only a
    /// queue that [is permanent](super::queue::QueueDefinition::is_permanent) can have a default dead-letter queue.
    ///
    /// # Errors
    /// Fails with `PRECONDITION_FAILED` if an argument is invalid, or is not allowed for the type.
    pub fn resolve(
        vhost: &Vhost,
        name: &str,
        kind: QueueType,
        arguments: &Table,
        is_permanent: bool,
    ) -> Result<Self, Exception> {
        arguments::check_queue(Subject::queue(&vhost.name, name), kind, arguments)?;
        Ok(Self::of_valid(vhost, name, kind, arguments, is_permanent))
    }

    /// Like [`Self::resolve`], for arguments that were accepted earlier.
    pub fn of_valid(
        vhost: &Vhost,
        name: &str,
        kind: QueueType,
        arguments: &Table,
        is_permanent: bool,
    ) -> Self {
        let target = PolicyTarget::of_queue(name, kind, arguments);
        let sources = Sources { arguments, policy: vhost.queue_policy(name, target).map(AsRef::as_ref) };
        let settings = Self::as_in_rabbitmq(&sources, kind);
        match target {
            _ if arguments.get(arguments::RESTORED_COPY).is_some() => settings.keeping_all_messages(),
            PolicyTarget::JmsQueue => {
                let settings = settings.with_jms_defaults(&sources, Some(JMS_DELIVERY_LIMIT_DEFAULT));
                let uses_default = is_permanent
                    && !is_reserved_name(name)
                    && settings.dead_letter_exchange.is_none()
                    && sources.of_policy(DEAD_LETTER_QUEUE).and_then(Value::as_bool) != Some(false);
                if uses_default { settings.with_dead_letter_queue(&sources, name) } else { settings }
            }
            PolicyTarget::DeadLetterQueue => Self {
                keeps_rejected: settings.dead_letter_exchange.is_none(),
                priority_max: EXPIRED_LEVEL + 1,
                ..settings.with_jms_defaults(&sources, None)
            },
            PolicyTarget::Queue(_) | PolicyTarget::Exchange => settings,
        }
    }

    fn keeping_all_messages(self) -> Self {
        Self {
            message_ttl_ms: None,
            expires_ms: None,
            length_max: None,
            bytes_max: None,
            delivery_limit: None,
            dead_letter_exchange: None,
            dead_letter_routing_key: None,
            retention: StreamRetention::default(),
            ..self
        }
    }

    fn with_jms_defaults(self, sources: &Sources<'_>, delivery_limit: Option<u16>) -> Self {
        let (number, default) = (|key| sources.of_policy(key)?.as_integer(), JMS_REDELIVERY_DELAY_DEFAULT);
        let initial_ms = number(REDELIVERY_DELAY).unwrap_or(default.initial_ms);
        let max_ms = number(MAX_REDELIVERY_DELAY).unwrap_or(default.max_ms.max(initial_ms));
        let strategy = sources.values("x-dead-letter-strategy").find_map(Value::as_str);
        Self {
            delivery_limit: sources.delivery_limit(delivery_limit),
            redelivery_delay: RedeliveryDelay { initial_ms: initial_ms.min(max_ms), max_ms },
            dead_letters_at_least_once: strategy != Some("at-most-once"),
            requeues_to_back: false,
            ..self
        }
    }

    fn with_dead_letter_queue(self, sources: &Sources<'_>, name: &str) -> Self {
        let expired_ttl_ms = sources.of_policy(EXPIRED_MESSAGE_TTL).and_then(Value::as_integer);
        Self {
            uses_dead_letter_queue: true,
            expired_ttl_ms: expired_ttl_ms.unwrap_or(EXPIRED_TTL_MS_DEFAULT),
            dead_letter_exchange: Some(Str::default()),
            dead_letter_routing_key: Some(jms::dead_letter_queue_of(name)),
            dead_letters_at_least_once: true,
            // A length limit would bound nothing if its excess went to an unbounded queue.
            overflow: match self.overflow {
                Overflow::RejectPublishDlx => Overflow::RejectPublish,
                other => other,
            },
            ..self
        }
    }

    fn as_in_rabbitmq(sources: &Sources<'_>, kind: QueueType) -> Self {
        let Sources { arguments, policy } = *sources;
        let common = Self {
            policy: sources.policy.map(|policy| policy.name.clone()),
            is_async: policy.is_some_and(|policy| policy.is_async(DURABILITY)),
            has_async_replication: policy.is_some_and(|policy| policy.is_async(REPLICATION)),
            consumer_timeout_ms: sources.lowest("x-consumer-timeout").filter(|timeout_ms| *timeout_ms > 0),
            filter: arguments.get(FILTER).and_then(Value::as_str).map(str::to_owned),
            ..Self::default()
        };
        if kind == QueueType::Stream {
            return Self { retention: sources.retention(), ..common };
        }
        let text = |key| sources.values(key).find_map(Value::as_str).map(Str::from);
        let dead_letter_exchange = text(arguments::DEAD_LETTER_EXCHANGE)
            .map(|name| if name == DEFAULT_EXCHANGE { Str::default() } else { name });
        let mut overflows =
            sources.values("x-overflow").filter_map(|value| Overflow::from_name(value.as_str()?));
        let (overflow, priority_max, delivery_limit) = if kind == QueueType::Quorum {
            // Without a dead-letter exchange, a default limit would drop messages.
            let default = dead_letter_exchange.is_some().then_some(DELIVERY_LIMIT_DEFAULT);
            (overflows.next_back(), 1, sources.delivery_limit(default))
        } else {
            let priority_max = arguments.get("x-max-priority").and_then(Value::as_integer);
            (overflows.next(), priority_max.and_then(|max| u8::try_from(max).ok()).unwrap_or(0), None)
        };
        Self {
            default_priority: if arguments::is_jms(arguments) { JMS_DEFAULT_PRIORITY } else { 0 },
            message_ttl_ms: sources.lowest("x-message-ttl"),
            expires_ms: sources.lowest("x-expires"),
            length_max: sources.lowest("x-max-length").map(i64::unsigned_abs),
            bytes_max: sources.lowest("x-max-length-bytes").map(i64::unsigned_abs),
            overflow: overflow.unwrap_or_default(),
            dead_letter_exchange,
            dead_letter_routing_key: text("x-dead-letter-routing-key"),
            dead_letters_at_least_once: text("x-dead-letter-strategy").as_deref() == Some("at-least-once"),
            priority_max,
            delivery_limit,
            requeues_to_back: sources
                .values(DELIVERY_LIMIT)
                .filter_map(Value::as_integer)
                .max()
                .is_some_and(i64::is_negative),
            has_single_active_consumer: arguments.get("x-single-active-consumer")
                == Some(&Value::Boolean(true)),
            ..common
        }
    }
}

impl<'a> Sources<'a> {
    /// Returns the value of an argument, followed by the value of its policy key.
    fn values(&self, key: &str) -> impl DoubleEndedIterator<Item = &'a Value> + use<'a> {
        self.arguments.get(key).into_iter().chain(self.of_policy(key.trim_start_matches("x-")))
    }

    fn of_policy(&self, key: &str) -> Option<&'a Value> {
        self.policy?.definition.get(key)
    }

    /// Returns the lowest value that is not negative.
    fn lowest(&self, key: &str) -> Option<i64> {
        self.values(key).filter_map(Value::as_integer).filter(|number| *number >= 0).min()
    }

    /// Returns the delivery limit. A negative one means that there is none.
    fn delivery_limit(&self, default: Option<u16>) -> Option<u16> {
        if self.values(DELIVERY_LIMIT).all(|value| value.as_integer().is_none()) {
            return default;
        }
        // A limit beyond the range of delivery counts is never reached.
        self.lowest(DELIVERY_LIMIT).and_then(|limit| u16::try_from(limit).ok())
    }

    /// Returns the retention of a stream, for which the policy overrides the arguments.
    fn retention(&self) -> StreamRetention {
        let number = |key| self.values(key).rev().find_map(Value::as_integer);
        StreamRetention {
            age_ms: self.values("x-max-age").rev().find_map(|value| parse_age_ms(value.as_str()?)),
            bytes: number("x-max-length-bytes"),
            segment_bytes: number("x-stream-max-segment-size-bytes"),
        }
    }
}
