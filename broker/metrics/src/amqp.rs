//! The metrics of a shard's AMQP clients.

use std::sync::Arc;

use crate::queues::QueueSeries;

/// The AMQP metrics of one shard. The metric declarations describe each number.
#[derive(Debug, Clone, Default)]
#[allow(missing_docs, reason = "the fields are named after their metrics")]
pub struct AmqpSnapshot {
    pub connections: u64,
    pub connections_opened: u64,
    pub blocked_connections: u64,
    pub channels: u64,
    pub consumers: u64,
    pub published: u64,
    pub confirmed: u64,
    pub nacked: u64,
    pub returned: u64,
    pub unroutable_dropped: u64,
    pub delivered: u64,
    pub delivered_by_get: u64,
    pub empty_gets: u64,
    pub redelivered: u64,
    pub acknowledged: u64,
    pub stomp_connections: u64,
    pub stomp_published: u64,
    pub stomp_delivered: u64,
    /// The series of all AMQP queues on the node, as computed a few seconds ago. Only one shard has them.
    pub queues: Option<Arc<QueueSeries>>,
}
