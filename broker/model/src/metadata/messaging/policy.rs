//! Policies, which change the settings of the queues and exchanges whose names they match.

use wire::amqp::Table;
use wire::kafka::Str;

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
