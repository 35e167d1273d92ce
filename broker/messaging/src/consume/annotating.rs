//! Sends the annotations of an AMQP 1.0 outcome to the host of their message, ahead of its settlement.

use std::rc::Rc;

use broker_ledger::Budget;
use wire::amqp::{Exception, ReplyCode};
use wire_amqp10::{Map, annotations};

use super::Receipt;
use super::channel::Channel;
use super::protocol::{Annotated, Command, SubscriptionId};
use crate::limits::{ITEM_OVERHEAD_BYTES, UNCOMMITTED_ANNOTATIONS_BYTES_MAX};
use crate::store::AnnotationError;

impl Channel {
    /// Implements [`Inbox::annotate`](super::Inbox::annotate).
    pub(super) fn annotate(&self, receipt: Receipt, added: &Map) {
        if let Err(exception) = self.send_annotations(receipt, added) {
            self.on_not_annotated(receipt.subscription, exception);
        }
    }

    /// Reports to the consumer of a subscription that its annotations were not added.
    pub(super) fn on_not_annotated(&self, id: SubscriptionId, exception: Exception) {
        let consumer = self.state.borrow().subscriptions.get(&id).and_then(|it| it.consumer);
        self.sink.failed(consumer, exception);
    }

    fn send_annotations(&self, receipt: Receipt, added: &Map) -> Result<(), Exception> {
        let (state, id) = (&mut *self.state.borrow_mut(), receipt.subscription);
        let Some(subscription) = state.subscriptions.get(&id).filter(|it| !it.is_lost) else { return Ok(()) };
        let encoded = annotations::encode(added.items()).ok_or_else(|| {
            ReplyCode::SyntaxError
                .because("the keys of message annotations must be symbols that start with x-")
        })?;
        if encoded.len() > annotations::BYTES_MAX {
            return Err(AnnotationError::TooLarge.to_exception());
        }
        let (attachment, bytes) = (&subscription.attachment, encoded.len() + ITEM_OVERHEAD_BYTES);
        if attachment.log.borrow().annotations_bytes() + bytes > UNCOMMITTED_ANNOTATIONS_BYTES_MAX {
            return Err(AnnotationError::NoMemory.to_exception());
        }
        let memory = self.messaging.pool(Budget::MessagingConsumers).try_charge(&self.client.owner, bytes);
        let annotated = Annotated { offset: receipt.offset, annotations: encoded.into() };
        attachment.record_annotations(
            annotated.clone(),
            memory.ok_or_else(|| AnnotationError::NoMemory.to_exception())?,
        );
        subscription.route.send(Command::Annotate(id, Box::new(annotated)));
        state.unsynchronized.insert(attachment.part, Rc::clone(attachment));
        Ok(())
    }
}
