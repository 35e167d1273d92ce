//! Consuming on a channel: consumers, `basic.get`, prefetch limits and acknowledgements.

use std::rc::Rc;

use broker_messaging::consume::{ConsumeOptions, Receipt, Settlement};
use broker_messaging::stats::Event;
use broker_messaging::temporary::reply::{PSEUDO_QUEUE, ReplyAddress};
use wire::amqp::method::{
    BasicCancel, BasicCancelOk, BasicConsume, BasicConsumeOk, BasicGet, BasicGetEmpty, BasicQos, BasicQosOk,
};
use wire::amqp::table::{self, ValueView};
use wire::amqp::{Exception, ReplyCode};
use wire::kafka::{Str, Uuid};

use super::open::OpenChannel;

impl OpenChannel {
    /// Serves `basic.qos`.
    pub(super) fn set_prefetch(&self, qos: &BasicQos) -> Result<(), Exception> {
        if qos.prefetch_size != 0 {
            return Err(
                ReplyCode::NotImplemented.because(format!("prefetch_size!=0 ({})", qos.prefetch_size))
            );
        }
        // A higher limit may cause deliveries, which must follow the response.
        self.respond(BasicQosOk {});
        let (prefetch, count) = (&self.outlet.info.prefetch, qos.prefetch_count);
        if qos.global {
            prefetch.update(|(per_consumer, _)| (per_consumer, count));
            self.inbox().set_shared_prefetch(count);
            return Ok(());
        }
        prefetch.update(|(_, shared)| (count, shared));
        // The limit normally applies only to later consumers. A Celery worker raises it for each scheduled task that
        // it holds, and would receive no other tasks if its running consumers kept their limits.
        if table::find(&self.session.info.client_properties, "product") == Some(ValueView::String(b"py-amqp"))
        {
            for consumer in self.outlet.consumers() {
                self.inbox().set_prefetch(consumer, count);
            }
        }
        Ok(())
    }

    pub(super) async fn consume(&self, request: BasicConsume) -> Result<(), Exception> {
        let tag =
            if request.consumer_tag.is_empty() { generate_tag() } else { request.consumer_tag.detached() };
        if self.outlet.consumer(&tag).is_some() || self.is_reply_consumer(&tag) {
            return Err(ReplyCode::NotAllowed.because(format!("attempt to reuse consumer tag '{tag}'")));
        }
        let consume_ok = BasicConsumeOk { consumer_tag: tag.clone() };
        if request.queue == PSEUDO_QUEUE {
            self.consume_replies(tag, request.no_ack)?;
            self.respond_unless(request.no_wait, consume_ok);
            return Ok(());
        }
        let options = ConsumeOptions {
            tag: tag.clone(),
            no_ack: request.no_ack,
            is_exclusive: request.exclusive,
            prefetch: self.outlet.info.prefetch.get().0,
            uses_credit: false,
            arguments: request.arguments,
        };
        let consumer = self.inbox().consume(&self.queue_name(request.queue)?, options).await?;
        self.outlet.add_consumer(consumer, tag);
        self.respond_unless(request.no_wait, consume_ok);
        self.inbox().start(consumer);
        Ok(())
    }

    /// Serves `basic.cancel`. An unknown tag is not an error.
    pub(super) async fn cancel(&self, BasicCancel { consumer_tag, no_wait }: BasicCancel) {
        if self.is_reply_consumer(&consumer_tag) {
            self.reply_consumer.take();
        } else if let Some(consumer) = self.outlet.consumer(&consumer_tag) {
            self.inbox().cancel(consumer).await;
            self.outlet.remove_consumer(consumer);
        }
        self.respond_unless(no_wait, BasicCancelOk { consumer_tag });
    }

    pub(super) async fn get(&self, request: BasicGet) -> Result<(), Exception> {
        let (session, queue) = (&self.session, self.queue_name(request.queue)?);
        self.synchronize().await;
        session.output.wait_until(|| !session.output.is_throttled() || session.is_ending()).await;
        // The message would not reach the client.
        if session.is_ending() {
            return Ok(());
        }
        if let Some((delivery, message_count)) = self.inbox().get(&queue, request.no_ack).await? {
            self.outlet.put_get_ok(delivery, message_count);
        } else {
            self.outlet.record(Event::GetEmpty, 1);
            self.respond(BasicGetEmpty::default());
        }
        Ok(())
    }

    /// Serves `basic.ack`, `basic.nack` and `basic.reject`.
    pub(super) fn settle(&self, tag: u64, multiple: bool, settlement: Settlement) -> Result<(), Exception> {
        self.outlet.take_unsettled(tag, multiple, |tag, receipt| {
            match self.transaction.borrow_mut().as_mut() {
                Some(transaction) => transaction.settlements.push((tag, receipt, settlement)),
                None => self.apply_settlement(receipt, settlement),
            }
        })
    }

    pub(super) fn apply_settlement(&self, receipt: Receipt, settlement: Settlement) {
        if settlement == Settlement::Acknowledge {
            self.outlet.record(Event::Acknowledge, 1);
        }
        self.inbox().settle(receipt, settlement);
    }

    /// Requeues all unsettled deliveries. This is not part of a transaction.
    pub(super) fn recover(&self, requeue: bool) -> Result<(), Exception> {
        if !requeue {
            return Err(ReplyCode::NotImplemented.because("requeue=false"));
        }
        self.outlet.take_unsettled(0, true, |_, receipt| self.apply_settlement(receipt, Settlement::Requeue))
    }

    fn is_reply_consumer(&self, tag: &Str) -> bool {
        self.reply_consumer.borrow().as_ref().is_some_and(|(reply_tag, _)| reply_tag == tag)
    }

    fn consume_replies(&self, tag: Str, no_ack: bool) -> Result<(), Exception> {
        if self.reply_consumer.borrow().is_some() {
            return Err(ReplyCode::PreconditionFailed.because("reply consumer already set"));
        }
        if !no_ack {
            return Err(ReplyCode::PreconditionFailed.because("reply consumer cannot acknowledge"));
        }
        let (outlet, consumer_tag) = (Rc::clone(&self.outlet), tag.clone());
        let deliver = Box::new(move |message| outlet.put_reply(consumer_tag.clone(), message));
        let address = ReplyAddress::new(&self.session.messaging, &self.session.client.vhost, deliver);
        self.reply_consumer.replace(Some((tag, address)));
        Ok(())
    }
}

fn generate_tag() -> Str {
    let random = u128::from(reactor::random_u64()) << 64 | u128::from(reactor::random_u64());
    format!("amq.ctag-{}", Uuid(random.to_be_bytes())).into()
}
