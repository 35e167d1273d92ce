//! A link that receives direct replies, which RabbitMQ calls a volatile queue. They are delivered at most once.
//!
//! RabbitMQ drops a reply for which the link has no credit. Here it waits in the link, within a limit.

use std::rc::Rc;

use broker_messaging::Message;
use broker_messaging::temporary::reply::ReplyAddress;
use broker_metrics::discards::{Reason, Resource};
use futures_util::future::LocalBoxFuture;
use wire_amqp10::{Attach, SenderSettleMode, condition};

use crate::failure::{Failure, Result};
use crate::limits::UNSENT_REPLY_BYTES_MAX;
use crate::link::{Handler, Link, Outgoing};

const CAPABILITY: &str = "rabbitmq:volatile-queue";

struct Replies {
    link: Rc<Link>,
    _address: ReplyAddress,
}

/// Returns whether a receiver asks for direct replies.
pub(crate) fn is_requested(attach: &Attach) -> bool {
    let source = attach.source.as_ref();
    source.is_some_and(|source| {
        source.dynamic && source.capabilities.iter().any(|it| it.as_str() == CAPABILITY)
    })
}

/// Creates a reply address that lasts as long as the link.
pub(crate) fn attach(link: Rc<Link>, attach: Attach) -> Result<Rc<dyn Handler>> {
    let mut source = attach.source.unwrap_or_default();
    if attach.snd_settle_mode == SenderSettleMode::Unsettled || !source.filter.is_empty() {
        let reason = "a volatile queue supports neither unsettled deliveries nor filters";
        return Err(Failure::link(condition::NOT_IMPLEMENTED, reason));
    }
    let (peer, receiver) = (link.peer(), Rc::clone(&link));
    let deliver = Box::new(move |message| deliver(&receiver, message));
    let address = ReplyAddress::new(&peer.messaging, &peer.client.vhost, deliver);
    source.address = Some(format!("/queues/{}", address.name()).into());
    link.accept(Some(source), attach.target);
    Ok(Rc::new(Replies { link, _address: address }))
}

impl Handler for Replies {
    fn on_flow(&self, _drain: bool) {
        self.link.finish_drain();
    }

    fn run(self: Rc<Self>) -> LocalBoxFuture<'static, Result> {
        Box::pin(async move {
            self.link.ended().await;
            count_discards(&self.link, Reason::Unroutable, self.link.waiting_messages());
            Ok(())
        })
    }
}

fn deliver(link: &Link, message: Message) {
    if link.transport().waiting_bytes() + link.peer().output.unsent_bytes() < UNSENT_REPLY_BYTES_MAX {
        link.send(Outgoing { message, is_redelivered: false, receipt: None });
    } else {
        count_discards(link, Reason::SlowSubscriber, 1);
        let reason = "subscriber is too slow: it is not receiving its direct replies";
        link.fail(Failure::link(condition::RESOURCE_LIMIT_EXCEEDED, reason));
    }
}

fn count_discards(link: &Link, reason: Reason, messages: usize) {
    let peer = link.peer();
    peer.messaging.context.shard.discards.count(
        reason,
        Resource::exchange(&peer.client.vhost, ""),
        messages as u64,
    );
}
