//! Waits for the host of a queue through a failover.

use std::pin::pin;
use std::time::Duration;

use broker_metadata::messaging::queue::QueueDefinition;
use futures_util::future::select;
use wire::amqp::{Exception, ReplyCode};

use crate::Messaging;
use crate::limits::HOST_RETRY_PAUSE_MAX;

/// Pauses that double in length, up to [`HOST_RETRY_PAUSE_MAX`].
pub(crate) struct Backoff(Duration);

impl Default for Backoff {
    fn default() -> Self {
        Self(Duration::from_millis(5))
    }
}

impl Backoff {
    pub(crate) async fn wait(&mut self) {
        reactor::sleep(self.0).await;
        self.0 = (self.0 * 2).min(HOST_RETRY_PAUSE_MAX);
    }

    /// Like [`Self::wait`], but a change of the topology ends the pause.
    pub(crate) async fn wait_for_change(&mut self, messaging: &Messaging) {
        select(pin!(self.wait()), pin!(messaging.topology_changed())).await;
    }
}

/// Repeats `attempt` while it returns `Ok(None)`.
///
/// # Errors
/// Fails if an attempt fails, and with `NOT_FOUND` once the queue is deleted.
pub(crate) async fn until_available<T>(
    messaging: &Messaging,
    queue: &QueueDefinition,
    mut attempt: impl AsyncFnMut() -> Result<Option<T>, Exception>,
) -> Result<T, Exception> {
    let mut backoff = Backoff::default();
    loop {
        if let Some(result) = attempt().await? {
            return Ok(result);
        }
        if messaging.topology().queue_by_id(&queue.id).is_none() {
            return Err(not_found(queue));
        }
        backoff.wait().await;
    }
}

/// Returns the exception for a queue that has been deleted.
pub(crate) fn not_found(queue: &QueueDefinition) -> Exception {
    ReplyCode::NotFound.because(format!("no {}", describe(queue)))
}

/// Returns the exception for a queue whose host has not responded in time.
pub(crate) fn timed_out(queue: &QueueDefinition) -> Exception {
    ReplyCode::NotFound.because(format!("failed to perform operation on {} due to timeout", describe(queue)))
}

/// Names a queue as RabbitMQ's exceptions do.
pub(crate) fn describe(queue: &QueueDefinition) -> String {
    format!("queue '{}' in vhost '{}'", queue.name, queue.vhost)
}
