//! Routes the messages of an `x-delayed-message` exchange when they are due.
//!
//! The exchange's delay queue hides each message until then. A message is acknowledged once its queues have stored it,
//! so a failover can duplicate it but not lose it.

use std::rc::Rc;

use reactor::resource::ClientKey;
use wire::amqp::Table;
use wire::kafka::{Uuid, reserved_headers};

use super::forwarder::Forwarder;
use crate::Messaging;
use crate::limits::{BATCH_BYTES_MAX, DELAYED_FAILURES_MAX, DELAYED_MESSAGES_PER_ROUND, DELAYED_RETRY_DELAY};
use crate::store::{HolderId, Settlement, Store, StoreError, TakeLimits};
use crate::topology::QueuePart;

/// The only holder of a delay queue.
const HOLDER: HolderId = HolderId(u64::MAX);

/// Routes the due messages in the delay queue of an `x-delayed-message` exchange. The queue's host runs this until it
/// closes.
pub(crate) async fn forward_delayed(messaging: Rc<Messaging>, part: QueuePart, store: Rc<dyn Store>) {
    while !store.is_closed() && store.add_holder(HOLDER, &Table::default()).await.is_err() {
        reactor::sleep(DELAYED_RETRY_DELAY).await;
    }
    store.set_has_demand(true);
    // Failed messages stay held until the others have had their turn, because they return to the front of the queue.
    let (mut failed, mut retry_at) = (Vec::new(), reactor::now());
    while !store.is_closed() {
        let changed = store.changed();
        if store.has_messages(HOLDER) && failed.len() < DELAYED_FAILURES_MAX {
            if failed.is_empty() {
                retry_at = reactor::now() + DELAYED_RETRY_DELAY;
            }
            if forward_round(&messaging, part, &*store, &mut failed).await.is_err() {
                reactor::sleep(DELAYED_RETRY_DELAY).await;
            }
            reactor::yield_now().await;
        } else if failed.is_empty() {
            changed.await;
        } else if retry_at <= reactor::now()
            || reactor::timeout(retry_at.since(reactor::now()), changed).await.is_err()
        {
            for offset in failed.drain(..) {
                store.settle(HOLDER, offset..offset + 1, Settlement::Undelivered);
            }
        }
    }
}

/// Forwards the next due messages, and adds the offsets of the ones that were not stored to `failed`.
async fn forward_round(
    messaging: &Rc<Messaging>,
    part: QueuePart,
    store: &dyn Store,
    failed: &mut Vec<i64>,
) -> Result<(), StoreError> {
    let queue = messaging.topology().queue_by_id(&Uuid(part.queue)).cloned().ok_or(StoreError::Deleted)?;
    if super::blocked_reason(messaging).is_some() {
        return Err(StoreError::DiskFull);
    }
    let limits = TakeLimits {
        messages_max: DELAYED_MESSAGES_PER_ROUND,
        bytes_max: BATCH_BYTES_MAX,
        client: ClientKey::UNKNOWN,
    };
    let (forwarder, mut offsets) = (Forwarder::new(messaging, &queue.vhost, &queue.name), Vec::new());
    for mut stored in store.take(HOLDER, limits).await? {
        // As in RabbitMQ, the negative value shows consumers the delay, and keeps it from applying again.
        if let Some(delay_ms) = stored.message.delay_ms() {
            stored.message.edit_headers(|headers| headers.set(reserved_headers::DELAY, -delay_ms));
        }
        forwarder.ready().await;
        forwarder.send(stored.message, |_| true);
        offsets.push(stored.offset);
    }
    for (offset, is_done) in offsets.into_iter().zip(forwarder.finish().await) {
        if is_done {
            store.settle(HOLDER, offset..offset + 1, Settlement::Acknowledge);
        } else {
            failed.push(offset);
        }
    }
    Ok(())
}
