//! Combines the arguments of a queue with its policy.

use wire::amqp::{Exception, Table, Value};
use wire::kafka::Str;

use super::arguments::{self, FILTER, Subject, parse_age_ms};
use super::policy::{DURABILITY, Policy, REPLICATION};
use super::queue::{JMS_DEFAULT_PRIORITY, Overflow, QueueSettings, QueueType, StreamRetention};
use super::vhost::Vhost;

const DELIVERY_LIMIT: &str = "x-delivery-limit";
/// The delivery limit of a quorum queue that has a dead-letter exchange and no limit of its own.
const DELIVERY_LIMIT_DEFAULT: u16 = 20;

/// The two sources of a queue's settings.
struct Sources<'a> {
    arguments: &'a Table,
    policy: Option<&'a Policy>,
}

impl QueueSettings {
    /// Validates the arguments of a queue, and combines them with the policy of `vhost` that matches it.
    ///
    /// # Errors
    /// Fails with `PRECONDITION_FAILED` if an argument is invalid, or is not allowed for the type.
    pub fn resolve(vhost: &Vhost, name: &str, kind: QueueType, arguments: &Table) -> Result<Self, Exception> {
        arguments::check_queue(Subject::queue(&vhost.name, name), kind, arguments)?;
        Ok(Self::of_valid(vhost, name, kind, arguments))
    }

    /// Like [`Self::resolve`], for arguments that were accepted earlier.
    pub fn of_valid(vhost: &Vhost, name: &str, kind: QueueType, arguments: &Table) -> Self {
        let policy = vhost.queue_policy(name, kind).map(AsRef::as_ref);
        let sources = Sources { arguments, policy };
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
        let dead_letter_exchange = text(arguments::DEAD_LETTER_EXCHANGE);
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
        let from_policy = self.policy.and_then(|policy| policy.definition.get(key.trim_start_matches("x-")));
        self.arguments.get(key).into_iter().chain(from_policy)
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
