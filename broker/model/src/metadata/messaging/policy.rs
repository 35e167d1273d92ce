//! Policies, which change the settings of the queues and exchanges whose names they match.

use wire::amqp::{Exception, Table};
use wire::kafka::Str;

use super::arguments::{
    ALTERNATE_EXCHANGE, DEAD_LETTER_STRATEGY, Rule, check_name, check_table, precondition_failed, value_text,
};
use super::pattern::Pattern;
use super::queue::QueueType;

const TARGETS: [&str; 6] = ["queues", "classic_queues", "quorum_queues", "streams", "exchanges", "all"];

/// The keys that take effect, with their values.
const KEYS: &[(&str, Rule)] = &[
    (ALTERNATE_EXCHANGE, Rule::Name),
    ("consumer-timeout", Rule::Count),
    ("dead-letter-exchange", Rule::Name),
    ("dead-letter-routing-key", Rule::Name),
    ("dead-letter-strategy", DEAD_LETTER_STRATEGY),
    ("delivery-limit", Rule::Integer),
    ("expires", Rule::Expiry),
    ("max-age", Rule::Age),
    ("max-length", Rule::Count),
    ("max-length-bytes", Rule::Count),
    ("message-ttl", Rule::TimeToLive),
    ("overflow", Rule::Overflow),
    ("stream-max-segment-size-bytes", Rule::Count),
];

/// The keys that are accepted without effect. They tune RabbitMQ's storage and placement, or ask for the replication
/// that every stored queue has.
const IGNORED_KEYS: &[&str] = &[
    "ha-mode",
    "ha-params",
    "ha-promote-on-failure",
    "ha-promote-on-shutdown",
    "ha-sync-batch-size",
    "ha-sync-mode",
    "initial-cluster-size",
    "max-in-memory-bytes",
    "max-in-memory-length",
    "queue-leader-locator",
    "queue-master-locator",
    "queue-mode",
    "queue-version",
    "stream-filter-size-bytes",
    "target-group-size",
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
    /// Of the policies that match, the one with the highest priority applies.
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

    /// Returns whether `apply-to` includes queues of this type or, for `None`, exchanges.
    pub(super) fn applies_to(&self, kind: Option<QueueType>) -> bool {
        matches!(
            (self.apply_to.as_str(), kind),
            ("all", _)
                | ("exchanges", None)
                | ("queues", Some(_))
                | ("classic_queues", Some(QueueType::Classic))
                | ("quorum_queues", Some(QueueType::Quorum))
                | ("streams", Some(QueueType::Stream))
        )
    }

    fn check_contents(&self) -> Result<(), String> {
        if self.name.is_empty() || self.definition.0.is_empty() {
            return Err("no policy provided".to_owned());
        }
        if !TARGETS.contains(&self.apply_to.as_str()) {
            let targets = TARGETS.join(", ");
            return Err(format!("apply-to '{}' unrecognised; should be one of: {targets}", self.apply_to));
        }
        Pattern::new(&self.pattern)
            .map_err(|reason| format!("pattern should be regular expression but is invalid: {reason}"))?;
        let mut unknown = Vec::new();
        for (key, value) in &self.definition.0 {
            match KEYS.iter().find(|(name, _)| key == name) {
                Some((_, rule)) => {
                    rule.check(value)
                        .map_err(|_| format!("{} is not a valid {key} value", value_text(value)))?;
                }
                None if IGNORED_KEYS.contains(&key.as_str()) => {}
                None => unknown.push(key.as_str()),
            }
        }
        if unknown.is_empty() {
            return Ok(());
        }
        Err(format!("[{}] are not recognised policy settings", unknown.join(",")))
    }
}
