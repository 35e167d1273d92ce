//! Validates the arguments of declarations and compares them on redeclaration, with the rules and error texts of
//! RabbitMQ 4.2. Unknown arguments are ignored.

use std::fmt;

use broker_filter::Filter;
use wire::amqp::{Exception, ReplyCode, Table, Value};

use super::queue::{Overflow, QueueType};
use crate::limits::{ARGUMENTS_BYTES_MAX, DEFINITION_NAME_BYTES_MAX};

/// The argument that names the topic from which a queue takes its messages.
pub const SOURCE: &str = "x-source";
/// The argument that selects records of [`SOURCE`].
pub const FILTER: &str = "x-filter";
/// The argument that names the dead-letter exchange of a queue.
pub const DEAD_LETTER_EXCHANGE: &str = "x-dead-letter-exchange";
/// The argument that names the alternate exchange of an exchange.
pub const ALTERNATE_EXCHANGE: &str = "alternate-exchange";
/// The argument that names the type of a queue.
pub const QUEUE_TYPE: &str = "x-queue-type";
/// The argument of a binding or a consumer that holds a JMS selector in SQL syntax.
pub const SELECTOR: &str = "x-corelane-selector";
/// The argument of a binding that excludes the messages of one AMQP 1.0 container. [`no_local`] creates its value.
pub const NO_LOCAL: &str = "x-corelane-no-local";
/// The argument of a queue that describes its JMS subscription. A redeclaration does not compare it.
pub const SUBSCRIPTION: &str = "x-corelane-subscription";
/// The Boolean argument that gives a classic queue the defaults of JMS: the priority 4, a delivery limit, a redelivery
/// delay and a dead-letter queue. A redeclaration may omit both this argument and `x-max-priority`.
pub const JMS: &str = "x-corelane-jms";
/// The Boolean argument of a queue that a plain AMQP 1.0 address has created. On a binding from `amq.topic`,
/// it turns the plain address in the key into a topic.
pub const PLAIN: &str = "x-corelane-plain";
/// The Boolean argument of a consumer that gives any queue a single active consumer for as long as it is attached.
pub const SINGLE_ACTIVE: &str = "x-corelane-single-active";
/// The Boolean argument of a consumer that makes every type of queue set `x-delivery-count`.
pub const COUNTS: &str = "x-corelane-counts";
/// The Boolean argument of a consumer that may hold several messages of a message group in a JMS queue.
pub const PIPELINES: &str = "x-corelane-pipelines";
/// Marks a queue that a restore has added under another name. It has no limits and no dead-letter route, whatever its
/// other arguments and its policy say. A client cannot set this.
pub const RESTORED_COPY: &str = "x-corelane-restored-copy";

/// Ten years, the longest time to live and expiry that RabbitMQ accepts.
const DURATION_MS_MAX: i64 = 315_360_000_000;

/// A queue or an exchange. It displays as in RabbitMQ's errors: `queue 'q' in vhost '/'`.
#[derive(Debug, Clone, Copy)]
pub struct Subject<'a> {
    kind: &'static str,
    vhost: &'a str,
    name: &'a str,
}

/// The values that an argument or a policy key accepts.
#[derive(Debug, Clone, Copy)]
pub(super) enum Rule {
    Any,
    Boolean,
    Integer,
    /// An integer that is not negative.
    Count,
    TimeToLive,
    Expiry,
    Priority,
    /// A string that fits into the name of an exchange or a routing key.
    Name,
    Overflow,
    /// One of these strings, with RabbitMQ's reason for rejecting others.
    OneOf(&'static [&'static str], &'static str),
    /// A duration such as `7D`.
    Age,
    Filter,
}

pub(super) const DEAD_LETTER_STRATEGY: Rule =
    Rule::OneOf(&["at-most-once", "at-least-once"], "invalid_dlx_strategy");

pub(super) const ALL: &[QueueType] = &[QueueType::Classic, QueueType::Quorum, QueueType::Stream];
pub(super) const QUEUES: &[QueueType] = &[QueueType::Classic, QueueType::Quorum];
pub(super) const CLASSIC: &[QueueType] = &[QueueType::Classic];
pub(super) const QUORUM: &[QueueType] = &[QueueType::Quorum];
pub(super) const STREAM: &[QueueType] = &[QueueType::Stream];

/// The arguments that must be equal on redeclaration, with their values and the types that accept them.
const QUEUE_ARGUMENTS: &[(&str, Rule, &[QueueType])] = &[
    ("x-expires", Rule::Expiry, QUEUES),
    ("x-message-ttl", Rule::TimeToLive, QUEUES),
    (DEAD_LETTER_EXCHANGE, Rule::Name, QUEUES),
    ("x-dead-letter-routing-key", Rule::Name, QUEUES),
    ("x-dead-letter-strategy", DEAD_LETTER_STRATEGY, QUORUM),
    ("x-max-length", Rule::Count, QUEUES),
    ("x-max-length-bytes", Rule::Count, ALL),
    ("x-max-in-memory-length", Rule::Count, QUORUM),
    ("x-max-in-memory-bytes", Rule::Count, QUORUM),
    ("x-max-priority", Rule::Priority, CLASSIC),
    ("x-overflow", Rule::Overflow, QUEUES),
    ("x-queue-mode", Rule::OneOf(&["default", "lazy"], "invalid_queue_mode"), CLASSIC),
    ("x-queue-version", Rule::Count, CLASSIC),
    ("x-single-active-consumer", Rule::Boolean, QUEUES),
    ("x-delivery-limit", Rule::Any, QUORUM),
    ("x-quorum-initial-group-size", Rule::Count, QUORUM),
    ("x-max-age", Rule::Age, STREAM),
    ("x-stream-max-segment-size-bytes", Rule::Count, STREAM),
    ("x-initial-cluster-size", Rule::Count, STREAM),
    (
        "x-queue-leader-locator",
        Rule::OneOf(&["client-local", "balanced", "random", "least-leaders"], "invalid_queue_locator_arg"),
        ALL,
    ),
    ("x-queue-master-locator", Rule::Any, CLASSIC),
    (SOURCE, Rule::Name, ALL),
    (FILTER, Rule::Filter, ALL),
];

/// Returns `; did you mean 'x'?` if `name` is a misspelled argument of queues, or else an empty string.
pub fn suggest_queue_argument(name: &str) -> String {
    let known = || QUEUE_ARGUMENTS.iter().map(|(name, ..)| *name).chain([QUEUE_TYPE, "x-consumer-timeout"]);
    if known().any(|it| it == name) { String::new() } else { broker_config::did_you_mean(name, known()) }
}

impl<'a> Subject<'a> {
    /// Refers to a queue.
    pub fn queue(vhost: &'a str, name: &'a str) -> Self {
        Self { kind: "queue", vhost, name }
    }

    /// Refers to an exchange.
    pub fn exchange(vhost: &'a str, name: &'a str) -> Self {
        Self { kind: "exchange", vhost, name }
    }

    /// Returns the error for a subject that does not exist.
    pub fn not_found(self) -> Exception {
        ReplyCode::NotFound.because(format!("no {self}"))
    }

    /// Returns the error for a subject that has consumers or bindings, and is to be deleted only if unused.
    pub fn in_use(self) -> Exception {
        precondition_failed(format!("{self} in use"))
    }

    /// Returns the error for a queue whose exclusivity excludes the client.
    pub fn locked(self) -> Exception {
        ReplyCode::ResourceLocked.because(format!(
            "cannot obtain exclusive access to locked {self}. It could be originally declared on another \
             connection or the exclusive property value does not match that of the original declaration."
        ))
    }

    /// Returns the error for an argument with an unacceptable value.
    pub fn invalid_argument(self, key: &str, reason: impl fmt::Display) -> Exception {
        precondition_failed(format!("invalid arg '{key}' for {self}: {reason}"))
    }

    /// Checks that a property of a redeclaration has its current value.
    pub(super) fn check_same<T: PartialEq + fmt::Display + Copy>(
        self,
        key: &str,
        received: T,
        current: T,
    ) -> Result<(), Exception> {
        if received == current {
            return Ok(());
        }
        Err(self.inequivalent(key, &format!("'{received}'"), &format!("'{current}'")))
    }

    /// Checks that an argument of a redeclaration has its current value. The width of an integer does not matter.
    pub(super) fn check_same_argument(
        self,
        key: &str,
        received: &Table,
        current: &Table,
    ) -> Result<(), Exception> {
        let describe = |value: Option<&Value>| {
            value.map_or_else(
                || "none".to_owned(),
                |value| format!("the value '{}' of type '{}'", value_text(value), type_name(value)),
            )
        };
        match (received.get(key), current.get(key)) {
            (received, current) if received == current => Ok(()),
            (Some(received), Some(current)) => {
                if received.as_integer().is_some_and(|number| Some(number) == current.as_integer()) {
                    return Ok(());
                }
                let [received, current] = [received, current].map(|value| format!("'{}'", value_text(value)));
                Err(self.inequivalent(key, &received, &current))
            }
            (received, current) => Err(self.inequivalent(key, &describe(received), &describe(current))),
        }
    }

    /// Checks that an argument, if present, can be the name of an exchange.
    pub(super) fn check_exchange_argument(self, key: &str, arguments: &Table) -> Result<(), Exception> {
        match arguments.get(key) {
            None => Ok(()),
            Some(value @ Value::String(_)) => {
                Rule::Name.check(value).map_err(|reason| self.invalid_argument(key, reason))
            }
            Some(value) => Err(precondition_failed(format!(
                "invalid type '{}' for arg '{key}' in {self}",
                type_name(value)
            ))),
        }
    }

    fn inequivalent(self, key: &str, received: &str, current: &str) -> Exception {
        precondition_failed(format!(
            "inequivalent arg '{key}' for {self}: received {received} but current is {current}"
        ))
    }
}

impl fmt::Display for Subject<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} '{}' in vhost '{}'", self.kind, self.name, self.vhost)
    }
}

impl Rule {
    /// Returns RabbitMQ's reason if the value is not acceptable.
    pub(super) fn check(self, value: &Value) -> Result<(), String> {
        let text = || value.as_str().ok_or_else(|| unacceptable_type(value));
        let require = |is_valid: bool, reason: &str| if is_valid { Ok(()) } else { Err(reason.to_owned()) };
        let integer =
            || value.as_integer().ok_or_else(|| format!("\"expected integer, got {}\"", type_name(value)));
        let between = |min: i64, max: i64, excess: &str| match integer()? {
            number @ ..0 => Err(format!("{{value_negative,{number}}}")),
            number if number < min => Err(format!("{{value_zero,{number}}}")),
            number if number > max => Err(format!("{{{excess},{number}}}")),
            _ => Ok(()),
        };
        match self {
            Self::Any => Ok(()),
            Self::Boolean => value.as_bool().map(drop).ok_or_else(|| unacceptable_type(value)),
            Self::Integer => integer().map(drop),
            Self::Count => between(0, i64::MAX, "value_too_large"),
            Self::TimeToLive => between(0, DURATION_MS_MAX, "value_too_large"),
            Self::Expiry => between(1, DURATION_MS_MAX, "value_too_large"),
            Self::Priority => between(0, u8::MAX.into(), "max_value_exceeded"),
            Self::Name => require(text()?.len() <= DEFINITION_NAME_BYTES_MAX, "value_too_long"),
            Self::Overflow => require(Overflow::from_name(text()?).is_some(), "invalid_overflow"),
            Self::OneOf(words, reason) => require(words.contains(&text()?), reason),
            Self::Age => require(parse_age_ms(text()?).is_some(), "invalid_max_age"),
            Self::Filter => Filter::parse(text()?).map(drop).map_err(|error| error.to_string()),
        }
    }
}

/// Returns the value of [`NO_LOCAL`] for the hash of a container ID. It is a string, because tools that edit exported
/// definitions round large numbers.
pub fn no_local(origin: u64) -> Value {
    Value::String(format!("{origin:016x}").into())
}

/// Returns a `PRECONDITION_FAILED` error.
pub fn precondition_failed(reason: impl Into<String>) -> Exception {
    ReplyCode::PreconditionFailed.because(reason)
}

/// Checks that a name fits into an AMQP short string. The management API can supply longer ones.
pub fn check_name(what: &str, name: &str) -> Result<(), Exception> {
    if name.len() > DEFINITION_NAME_BYTES_MAX {
        return Err(precondition_failed(format!("{what} is longer than {DEFINITION_NAME_BYTES_MAX} bytes")));
    }
    Ok(())
}

/// Checks that a table is small enough to be part of a definition, and that it survives being stored.
pub fn check_table(table: &Table) -> Result<(), Exception> {
    let encoded = table.to_bytes();
    if encoded.len() > ARGUMENTS_BYTES_MAX {
        return Err(precondition_failed(format!("arguments are larger than {ARGUMENTS_BYTES_MAX} bytes")));
    }
    wire::amqp::table::validate(&encoded)
        .map_err(|error| precondition_failed(format!("invalid arguments: {error}")))
}

/// Validates the arguments of a new queue.
pub(super) fn check_queue(queue: Subject<'_>, kind: QueueType, arguments: &Table) -> Result<(), Exception> {
    check_table(arguments)?;
    queue.check_exchange_argument(DEAD_LETTER_EXCHANGE, arguments)?;
    for (key, rule, kinds) in QUEUE_ARGUMENTS {
        let Some(value) = arguments.get(key) else { continue };
        rule.check(value).map_err(|reason| queue.invalid_argument(key, reason))?;
        if !(kinds.contains(&kind) || is_added_by_jms(key, kind, arguments)) {
            let kind = kind.name();
            let reason = format!("invalid arg '{key}' for {queue} of queue type rabbit_{kind}_queue");
            return Err(precondition_failed(reason));
        }
    }
    for (key, required, reason) in [
        ("x-dead-letter-routing-key", DEAD_LETTER_EXCHANGE, "routing_key_but_no_dlx_defined"),
        (FILTER, SOURCE, "it requires x-source"),
    ] {
        if arguments.get(key).is_some() && arguments.get(required).is_none() {
            return Err(queue.invalid_argument(key, reason));
        }
    }
    Ok(())
}

/// Checks that the arguments of a redeclared queue are equivalent to its current ones.
pub(super) fn check_same_queue(
    queue: Subject<'_>,
    kind: QueueType,
    received: &Table,
    current: &Table,
) -> Result<(), Exception> {
    let is_implied = |key: &str| key == "x-max-priority" && is_jms(current) && received.get(key).is_none();
    let is_added = |key: &str| is_added_by_jms(key, kind, current) && received.get(key).is_some();
    let mut relevant = QUEUE_ARGUMENTS
        .iter()
        .filter(|(key, _, kinds)| (kinds.contains(&kind) && !is_implied(key)) || is_added(key));
    relevant.try_for_each(|(key, ..)| queue.check_same_argument(key, received, current))
}

/// Returns whether a queue with these arguments is a JMS queue, and therefore accepts an argument of quorum queues.
fn is_added_by_jms(key: &str, kind: QueueType, arguments: &Table) -> bool {
    matches!(key, "x-delivery-limit" | "x-dead-letter-strategy")
        && kind == QueueType::Classic
        && is_jms(arguments)
}

/// Returns whether the arguments of a queue set [`JMS`].
pub(crate) fn is_jms(arguments: &Table) -> bool {
    arguments.get(JMS).and_then(Value::as_bool) == Some(true)
}

/// Converts a value of `x-max-age`, such as `7D`, to milliseconds.
pub fn parse_age_ms(text: &str) -> Option<i64> {
    const DAY_MS: i64 = 86_400_000;
    let units = [
        ('Y', 365 * DAY_MS),
        ('M', 30 * DAY_MS),
        ('D', DAY_MS),
        ('h', 3_600_000),
        ('m', 60_000),
        ('s', 1_000),
    ];
    let (count, unit_ms) =
        units.iter().find_map(|(unit, unit_ms)| Some((text.strip_suffix(*unit)?, unit_ms)))?;
    count.parse::<i64>().ok().filter(|count| *count > 0)?.checked_mul(*unit_ms)
}

pub(super) fn unacceptable_type(value: &Value) -> String {
    format!("{{unacceptable_type,{}}}", type_name(value))
}

/// Returns a value as error messages show it.
pub(super) fn value_text(value: &Value) -> String {
    match value {
        Value::String(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Value::Boolean(value) => value.to_string(),
        Value::Float(value) => value.to_string(),
        Value::Double(value) => value.to_string(),
        _ => value.as_integer().map_or_else(|| type_name(value).to_owned(), |number| number.to_string()),
    }
}

/// Returns the name by which RabbitMQ's error messages refer to the type of a value.
pub fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Boolean(_) => "bool",
        Value::Byte(_) => "byte",
        Value::UnsignedByte(_) => "unsignedbyte",
        Value::Short(_) => "short",
        Value::Int(_) => "signedint",
        Value::Long(_) => "long",
        Value::Float(_) => "float",
        Value::Double(_) => "double",
        Value::Decimal(..) => "decimal",
        Value::String(_) => "longstr",
        Value::Bytes(_) => "binary",
        Value::Timestamp(_) => "timestamp",
        Value::Array(_) => "array",
        Value::Table(_) => "table",
        Value::Void => "void",
    }
}
