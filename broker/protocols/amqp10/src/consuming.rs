//! A link on which the client consumes from a queue or a stream.
//!
//! The inbox mirrors the link's credit, and delivers through the session's [`Sink`]. The link's task is not involved in
//! that: it only serves drains and the receiver settle mode `second`, and ends the consumer.

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;

use broker_messaging::consume::{ConsumerId, Inbox, Receipt};
use broker_metadata::messaging::arguments::{COUNTS, PIPELINES, SELECTOR};
use broker_metadata::messaging::queue::QueueType;
use futures_util::future::{LocalBoxFuture, join, select};
use reactor::sync::Notify;
use wire::amqp::{ReplyCode, Value};
use wire_amqp10::{Attach, ReceiverSettleMode, condition};

use crate::address::topics;
use crate::failure::Result;
use crate::limits::CREDIT_RETURN_WAIT_MAX;
use crate::limits::SHARED_ATTACH_ATTEMPTS_MAX;
use crate::link::{Ending, Handler, Link};
use crate::nodes::{self, Cleanup, Node};
use crate::outcomes::{self, FAILED, Release};
use crate::scope::Scope;
use crate::sink::Sink;
use crate::unsettled::{LinkState, Policy};
use crate::{browsing, reply};

struct Consuming {
    link: Rc<Link>,
    sink: Rc<Sink>,
    consumer: ConsumerId,
    settlements: Rc<LinkState<Receipt>>,
    /// Whether the link's unsettled deliveries have not failed if the client ends it.
    releases_on_close: bool,
    has_selector: bool,
    cleanup: Cell<Cleanup>,
    drain_requested: Notify,
}

/// Attaches a link on which the client receives: as a consumer, as a browser, or for direct replies.
pub(crate) async fn attach(scope: &Scope, link: Rc<Link>, attach: Attach) -> Result<Rc<dyn Handler>> {
    if reply::is_requested(&attach) {
        return reply::attach(link, attach);
    }
    let mut attempts = if nodes::is_shared(&attach) { SHARED_ATTACH_ATTEMPTS_MAX } else { 1 };
    loop {
        match open(scope, &link, attach.clone()).await {
            // The subscription has just ended with its last member, so the next attempt creates it again.
            Err(failure) if attempts > 1 && failure.error.condition == condition::NOT_FOUND => attempts -= 1,
            result => return result,
        }
    }
}

async fn open(scope: &Scope, link: &Rc<Link>, attach: Attach) -> Result<Rc<dyn Handler>> {
    let (node, mut cleanup) = Box::pin(nodes::open_source(link.peer(), &attach)).await?;
    let handler = attach_to(scope, link, attach, node, &mut cleanup).await;
    cleanup.run(link.peer(), Ending::Lost).await.and(handler)
}

/// Creates the handler, which takes `cleanup` with it.
async fn attach_to(
    scope: &Scope,
    link: &Rc<Link>,
    attach: Attach,
    mut node: Node,
    cleanup: &mut Cleanup,
) -> Result<Rc<dyn Handler>> {
    let (peer, deliveries) = (link.peer(), link.deliveries());
    let queue = peer.client.readable_queue(&peer.messaging, &node.queue)?;
    // The consumers of a stream leave its messages in place anyway.
    if node.is_browser && queue.kind != QueueType::Stream {
        let selector = node.options.arguments.get(SELECTOR).and_then(Value::as_str).map(str::to_owned);
        link.accept(Some(node.source), attach.target);
        return Ok(browsing::handler(Rc::clone(link), queue, selector, std::mem::take(cleanup)));
    }
    let has_selector = node.options.arguments.get(SELECTOR).is_some();
    node.options.arguments.set(COUNTS, true);
    if peer.is_jms && queue.is_jms() {
        // A JMS client releases its prefetched messages on a rollback, so they cannot overtake the failed one.
        node.options.arguments.set(PIPELINES, true);
    }
    let consumer =
        Box::pin(deliveries.inbox().consume(&node.queue, node.options)).await.map_err(|mut error| {
            // The client is authorized, so the queue is in exclusive use.
            if error.code == ReplyCode::AccessRefused {
                error.code = ReplyCode::ResourceLocked;
            }
            error
        })?;
    if node.is_bare
        && let Err(failure) = Box::pin(topics::follow(peer, &queue, node.is_plain)).await
    {
        Box::pin(deliveries.inbox().cancel(consumer)).await;
        return Err(failure);
    }
    // Qpid JMS first settles each message that its application has seen, and abandons only its prefetched ones.
    // Counting those would let one `JmsTemplate.receive` after another take a whole queue to its delivery limit.
    // Like Artemis, a JMS queue assumes this of every client.
    let releases_on_close = peer.is_qpid_jms || queue.is_jms();
    let policy = Policy {
        releases_on_close,
        release: match queue.kind {
            QueueType::Stream => Release::Ignored,
            // JMS clients release the messages that they have only prefetched.
            _ if node.is_bare || releases_on_close => Release::Unseen,
            // This client has no other way to report a failure, and Spring AMQP relies on the limit.
            QueueType::Quorum if peer.is_rabbitmq_client => Release::Retried,
            QueueType::Quorum | QueueType::Classic => Release::Seen,
        },
        default_outcome: node.source.default_outcome.as_ref().map_or(FAILED, outcomes::detached),
        confirms: attach.rcv_settle_mode == ReceiverSettleMode::Second,
    };
    link.accept(Some(node.source), attach.target);
    peer.has_consumed.set(true);
    scope.sink.add(consumer, link, queue);
    deliveries.inbox().start(consumer);
    Ok(Rc::new(Consuming {
        link: Rc::clone(link),
        sink: Rc::clone(&scope.sink),
        consumer,
        settlements: deliveries.add_link(link.serial(), policy),
        releases_on_close,
        has_selector,
        cleanup: Cell::new(std::mem::take(cleanup)),
        drain_requested: Notify::new(),
    }))
}

impl Handler for Consuming {
    fn on_flow(&self, drain: bool) {
        self.inbox().set_credit(self.consumer, self.link.credit());
        if drain {
            self.drain_requested.notify_all();
        }
    }

    fn run(self: Rc<Self>) -> LocalBoxFuture<'static, Result> {
        Box::pin(async move {
            let consume = async {
                select(pin!(self.link.ended()), pin!(self.serve_drains())).await;
                Box::pin(self.stop()).await;
            };
            join(self.link.deliveries().confirm(&self.settlements), consume).await;
            Box::pin(self.cleanup.take().run(self.link.peer(), self.link.ended().await)).await
        })
    }
}

impl Consuming {
    fn inbox(&self) -> &Inbox {
        self.link.deliveries().inbox()
    }

    /// Responds to each drain that a later `flow` has not replaced. This never returns.
    async fn serve_drains(&self) {
        loop {
            while !self.link.is_draining() {
                self.drain_requested.notified().await;
            }
            select(self.drain_requested.notified(), Box::pin(self.drain())).await;
        }
    }

    async fn drain(&self) {
        loop {
            let is_complete = self.inbox().drain(self.consumer).await;
            if !self.link.is_draining() {
                return;
            }
            self.link.peer().messaging.stats.amqp10.drain_timeouts.add(u64::from(!is_complete));
            // A search can take any time, and a response would tell the client that no message matches.
            if is_complete || !self.has_selector {
                break;
            }
        }
        self.inbox().set_credit(self.consumer, 0);
        if self.link.credit() > 0 {
            // A host that still had the credit would send the next message here, and hide it from another drain.
            let _ = reactor::timeout(CREDIT_RETURN_WAIT_MAX, self.inbox().reach_hosts(self.consumer)).await;
        }
        self.link.finish_drain();
    }

    /// Ends the consumer. Its messages return first, so that the next single active consumer receives them in order.
    async fn stop(&self) {
        let (link, deliveries) = (&self.link, self.link.deliveries());
        self.inbox().set_credit(self.consumer, 0);
        self.sink.remove(self.consumer);
        deliveries.remove_link(link.serial());
        link.return_waiting(0);
        // Qpid JMS closes a session without detaching. Only a cancellation returns the messages that are still on their
        // way here without counting them as delivered.
        let is_orderly = link.ending() != Some(Ending::Lost)
            || (self.releases_on_close && deliveries.is_ended_by_client());
        // A session that ends closes its whole inbox, which lets auto-delete queues survive a shutdown.
        if is_orderly || link.transport().closing().is_none() {
            deliveries.return_abandoned(is_orderly);
            self.inbox().cancel(self.consumer).await;
        }
    }
}
