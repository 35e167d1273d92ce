//! Policies, which change the settings of the queues and exchanges whose names they match.

use broker_filter::regex::NameRegex;
use wire::amqp::{Exception, Table, Value};
use wire::kafka::Str;

use super::arguments::{
    ALL, ALTERNATE_EXCHANGE, CLASSIC, DEAD_LETTER_STRATEGY, QUEUES, QUORUM, Rule, STREAM, check_name,
    check_table, precondition_failed, value_text,
};
use super::queue::QueueType;

/// The key that lets a queue confirm messages before they are synced, with the value `async`.
pub(crate) const DURABILITY: &str = "durability";
/// The key that lets a queue confirm messages before its followers have them, with the value `async`.
pub(crate) const REPLICATION: &str = "replication";

const TARGETS: [&str; 6] = ["queues", "classic_queues", "quorum_queues", "streams", "exchanges", "all"];

/// The keys of a definition, with their values and the queue types that support them. The keys with [`Rule::Any`]
/// have no effect: they tune RabbitMQ's storage and placement, or ask for the replication that stored queues have.
const KEYS: &[(&str, Rule, &[QueueType])] = &[
    (ALTERNATE_EXCHANGE, Rule::Name, ALL),
    ("consumer-timeout", Rule::Count, ALL),
    ("dead-letter-exchange", Rule::Name, QUEUES),
    ("dead-letter-routing-key", Rule::Name, QUEUES),
    ("dead-letter-strategy", DEAD_LETTER_STRATEGY, QUORUM),
    ("delivery-limit", Rule::Integer, QUORUM),
    (DURABILITY, Rule::OneOf(&["fsync", "async"], "invalid_durability"), ALL),
    ("expires", Rule::Expiry, QUEUES),
    ("max-age", Rule::Age, STREAM),
    ("max-length", Rule::Count, QUEUES),
    ("max-length-bytes", Rule::Count, ALL),
    ("message-ttl", Rule::TimeToLive, QUEUES),
    ("overflow", Rule::Overflow, QUEUES),
    (REPLICATION, Rule::OneOf(&["sync", "async"], "invalid_replication"), ALL),
    ("stream-max-segment-size-bytes", Rule::Count, STREAM),
    ("ha-mode", Rule::Any, CLASSIC),
    ("ha-params", Rule::Any, CLASSIC),
    ("ha-promote-on-failure", Rule::Any, CLASSIC),
    ("ha-promote-on-shutdown", Rule::Any, CLASSIC),
    ("ha-sync-batch-size", Rule::Any, CLASSIC),
    ("ha-sync-mode", Rule::Any, CLASSIC),
    ("initial-cluster-size", Rule::Any, STREAM),
    ("max-in-memory-bytes", Rule::Any, QUORUM),
    ("max-in-memory-length", Rule::Any, QUORUM),
    ("queue-leader-locator", Rule::Any, ALL),
    ("queue-master-locator", Rule::Any, CLASSIC),
    ("queue-mode", Rule::Any, CLASSIC),
    ("queue-version", Rule::Any, ALL),
    ("stream-filter-size-bytes", Rule::Any, ALL),
    ("target-group-size", Rule::Any, QUORUM),
];

/// A policy.
#[derive(Debug, Clone)]
pub struct Policy {
    /// The name.
    pub name: Str,
    /// The regular expression that selects queues and exchanges by name.
    pub pattern: String,
    /// RabbitMQ's `apply-to`: `all`, `queues`, `exchanges`, `classic_queues`, `quorum_queues` or `streams`.
    pub apply_to: String,
    /// The matching policy with the highest priority applies.
    pub priority: i64,
    /// The settings, such as `message-ttl`.
    pub definition: Table,
}

impl Policy {
    /// Validates a new policy.
    ///
    /// # Errors
    /// Fails with `PRECONDITION_FAILED`, also for keys that would not be honoured, such as those of federation.
    pub fn validate(&self) -> Result<(), Exception> {
        check_name("the policy name", &self.name)?;
        check_table(&self.definition)?;
        self.check_contents()
            .map_err(|reason| precondition_failed(format!("Validation failed\n\n{reason}\n")))
    }

    /// Returns whether the policy can apply to queues of this type or, for `None`, to exchanges. As in RabbitMQ, a
    /// queue ignores the whole policy if its type does not support one of the keys.
    pub(super) fn applies_to(&self, kind: Option<QueueType>) -> bool {
        let is_supported = |(key, _): &(Str, _)| {
            kind.is_none_or(|kind| KEYS.iter().any(|(name, _, kinds)| key == name && kinds.contains(&kind)))
        };
        let is_target = matches!(
            (self.apply_to.as_str(), kind),
            ("all", _)
                | ("exchanges", None)
                | ("queues", Some(_))
                | ("classic_queues", Some(QueueType::Classic))
                | ("quorum_queues", Some(QueueType::Quorum))
                | ("streams", Some(QueueType::Stream))
        );
        is_target && self.definition.0.iter().all(is_supported)
    }

    /// Returns the rank among the policies that match a name. Among equal priorities, the last name wins.
    pub(super) fn precedence(&self) -> (i64, &str) {
        (self.priority, self.name.as_str())
    }

    /// Returns whether [`DURABILITY`] or [`REPLICATION`] has the value `async`.
    pub(super) fn is_async(&self, key: &str) -> bool {
        self.definition.get(key).and_then(Value::as_str) == Some("async")
    }

    /// Rejects `replication=async` if the rest of the policy keeps it from taking effect.
    fn check_replication(&self) -> Result<(), String> {
        let value = |key| self.definition.get(key).and_then(Value::as_integer);
        let conflicts = [
            (self.apply_to == "exchanges", "apply-to exchanges"),
            (value("max-length").is_some(), "max-length"),
            (
                value("max-length-bytes").is_some() && self.apply_to != "streams",
                "max-length-bytes, unless the policy applies only to streams",
            ),
            (value("message-ttl") == Some(0), "message-ttl=0"),
        ];
        let conflict = conflicts.into_iter().find(|(is_set, _)| *is_set && self.is_async(REPLICATION));
        conflict.map_or(Ok(()), |(_, setting)| {
            Err(format!("replication=async cannot be combined with {setting}"))
        })
    }

    fn check_contents(&self) -> Result<(), String> {
        if self.name.is_empty() || self.definition.0.is_empty() {
            return Err("no policy provided".to_owned());
        }
        if !TARGETS.contains(&self.apply_to.as_str()) {
            let targets = TARGETS.join(", ");
            return Err(format!("apply-to '{}' unrecognised; should be one of: {targets}", self.apply_to));
        }
        NameRegex::validate(&self.pattern)
            .map_err(|reason| format!("pattern should be regular expression but is invalid: {reason}"))?;
        let mut unknown = Vec::new();
        for (key, value) in &self.definition.0 {
            match KEYS.iter().find(|(name, ..)| key == name) {
                Some((_, rule, _)) => {
                    rule.check(value)
                        .map_err(|_| format!("{} is not a valid {key} value", value_text(value)))?;
                }
                None => unknown.push(key.as_str()),
            }
        }
        if unknown.is_empty() {
            return self.check_replication();
        }
        Err(format!("[{}] are not recognised policy settings", unknown.join(",")))
    }
}
