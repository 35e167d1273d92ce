//! The memory that messages may occupy on one shard.

use broker_config::memory::MemoryScale;

use crate::limits;

/// The smallest limit that admits the largest message, with its properties and overhead.
pub const LARGEST_MESSAGE_BYTES: usize = limits::BODY_BYTES_MAX + (1 << 20);

/// The limits of a shard in bytes. [`limits`] describes each one at its full size.
#[derive(Debug, Clone, Copy)]
pub struct Budgets {
    pub(crate) pending: usize,
    pub(crate) congested: usize,
    pub(crate) outbox_congested: usize,
    pub(crate) expanded: usize,
    pub(crate) incoming: usize,
    pub(crate) overshoot: usize,
    pub(crate) unread: usize,
    pub(crate) consumers: usize,
    pub(crate) read_cache: usize,
    pub(crate) temporary_queue: usize,
    pub(crate) temporary_queues: usize,
    pub(crate) reply_outbox: usize,
    pub(crate) reply_outboxes: usize,
}

impl Budgets {
    /// Returns the budgets at a part of their full size.
    pub fn scaled(scale: MemoryScale) -> Self {
        // No message may exceed these limits, and one queue or outbox must leave room for others.
        let for_messages = |count: usize, full| scale.of_usize(full).max(count * LARGEST_MESSAGE_BYTES);
        Self {
            pending: scale.of_usize(limits::SHARD_PENDING_BYTES_MAX),
            congested: scale.of_usize(limits::SHARD_CONGESTED_BYTES),
            outbox_congested: scale.of_usize(limits::OUTBOX_CONGESTED_BYTES),
            expanded: scale.of_usize(limits::EXPANDED_BYTES_MAX),
            incoming: scale.of_usize(limits::INCOMING_BYTES_MAX),
            overshoot: scale.of_usize(limits::SHARD_OVERSHOOT_BYTES_MAX),
            unread: for_messages(2, limits::UNREAD_BYTES_MAX),
            consumers: scale.of_usize(limits::CONSUMERS_BYTES_MAX),
            read_cache: scale.of_usize(limits::READ_CACHE_BYTES_MAX),
            temporary_queue: for_messages(1, limits::MEMORY_QUEUE_BYTES_MAX),
            temporary_queues: for_messages(2, limits::MEMORY_SHARD_BYTES_MAX),
            reply_outbox: for_messages(1, limits::REPLY_OUTBOX_BYTES_MAX),
            reply_outboxes: for_messages(2, limits::REPLY_OUTBOXES_BYTES_MAX),
        }
    }

    /// Returns the memory in use if all budgets are exhausted at once.
    pub fn total_bytes(&self) -> usize {
        let publishing = self.pending + self.expanded + self.incoming;
        let consuming = self.overshoot + self.unread + self.consumers + self.read_cache;
        publishing + consuming + self.temporary_queues + self.reply_outboxes
    }
}
