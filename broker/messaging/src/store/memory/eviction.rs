//! Ends a temporary queue that can no longer keep its backlog.
//!
//! The queue's owner and consumers are disconnected, because clients recover from a closed connection by declaring their
//! queues again, whereas many ignore a canceled consumer. Its publishers notice nothing.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use broker_metadata::messaging::queue::{QueueDefinition, QueueStorage};
use broker_metrics::discards::Reason;
use futures_util::future::join_all;
use tracing::warn;

use super::MemoryStore;
use super::list::MessageList;
use crate::consume::endpoint;
use crate::limits::STORE_RETRY_DELAY;
use crate::publish::forwarder;
use crate::stats::gather;
use crate::topology::QueuePart;
use crate::{Messaging, host, temporary};

/// The reason for an eviction, which is sent to the subscriber.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum Cause {
    #[error("subscriber is too slow: its backlog exceeds amqp.temporary.overflow.bytes ({0})")]
    Limit(u64),
    #[error("subscriber is too slow: its backlog exceeds its share of the namespace's storage quota")]
    Quota,
    #[error("subscriber is too slow: its backlog exceeds its share of the free disk space")]
    DiskSpace,
    #[error("subscriber is too slow: the index of its backlog does not fit into memory")]
    Memory,
    #[error("subscriber is too slow, and its backlog cannot be written to disk: {0}")]
    WriteFailed(String),
    #[error("the subscriber's backlog cannot be read from disk: {0}")]
    ReadFailed(String),
}

impl MemoryStore {
    /// Discards all messages at once, and starts to disconnect the subscribers and to delete the queue.
    pub(super) fn evict(&self, cause: Cause) {
        if self.is_evicted.replace(true) {
            return;
        }
        let (messages, queue) = (self.update(MessageList::clear), Arc::clone(&self.queue.borrow()));
        let reason =
            if matches!(cause, Cause::ReadFailed(_)) { Reason::Corrupt } else { Reason::SlowSubscriber };
        self.count_discards(reason, messages);
        forwarder::discard_all(&self.messaging.context, self, reason);
        if self.messaging.context.shard.log_limiter.allows() {
            let (vhost, queue) = (&queue.vhost, &queue.name);
            warn!(?vhost, ?queue, messages, %cause, "deleting a temporary queue and disconnecting its subscribers");
        }
        if !self.is_closed.get() {
            endpoint::spawn(
                "queue-eviction",
                disconnect_and_delete(Rc::clone(&self.messaging), queue, cause),
            )
            .detach();
        }
    }
}

async fn disconnect_and_delete(messaging: Rc<Messaging>, queue: Arc<QueueDefinition>, cause: Cause) {
    let status = host::local_status(&messaging, QueuePart { queue: queue.id.0, partition: 0 }).await;
    let consumers = status.unwrap_or_default().consumers;
    let mut subscribers: BTreeSet<_> = consumers.iter().map(|it| (it.gateway, it.connection)).collect();
    if let QueueStorage::Temporary { owner: Some(connection), .. } = queue.storage {
        subscribers.insert((messaging.context.address(), connection));
    }
    let reason = format!("{cause}; deleted queue '{}'", queue.name);
    let close = |(gateway, id)| gather::close_connection_by_id(&messaging, gateway, id, &reason);
    join_all(subscribers.into_iter().map(close)).await;
    while temporary::delete(&messaging, &queue).await.is_err() {
        reactor::sleep(STORE_RETRY_DELAY).await;
    }
}
