//! A link with the distribution mode `copy`, which lists the ready messages of a queue, as a JMS `QueueBrowser` does.
//!
//! A client recognizes the end of the list by a drain that leaves credit unused. A browser that cannot continue is
//! therefore detached, so that a partial list never looks complete.

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use broker_messaging::host::{Browser, StoredMessage};
use broker_metadata::messaging::queue::QueueDefinition;
use futures_util::future::{Either, LocalBoxFuture, select};
use reactor::sync::Notify;

use crate::failure::{Failure, Result};
use crate::limits::BROWSE_POLL_INTERVAL;
use crate::link::{Handler, Link, Outgoing};
use crate::nodes::Cleanup;
use crate::sink::deletion_of;

struct Browsing {
    link: Rc<Link>,
    queue: Arc<QueueDefinition>,
    selector: Option<String>,
    cleanup: Cell<Cleanup>,
    /// Whether a drain has started since the current pass to the end of the queue did.
    has_new_drain: Cell<bool>,
    flow_received: Notify,
}

/// Returns the handler for an accepted link.
pub(crate) fn handler(
    link: Rc<Link>,
    queue: Arc<QueueDefinition>,
    selector: Option<String>,
    cleanup: Cleanup,
) -> Rc<dyn Handler> {
    let (cleanup, has_new_drain) = (Cell::new(cleanup), Cell::new(false));
    Rc::new(Browsing { link, queue, selector, cleanup, has_new_drain, flow_received: Notify::new() })
}

impl Handler for Browsing {
    fn on_flow(&self, drain: bool) {
        self.has_new_drain.set(drain);
        self.flow_received.notify_all();
        if self.link.credit() == 0 {
            self.link.finish_drain();
        }
    }

    fn run(self: Rc<Self>) -> LocalBoxFuture<'static, Result> {
        Box::pin(async move {
            let link = &self.link;
            if let Either::Right((failure, _)) = select(pin!(link.ended()), pin!(self.browse())).await {
                link.fail(deletion_of(link.peer(), &self.queue).unwrap_or(failure));
            }
            Box::pin(self.cleanup.take().run(link.peer(), link.ended().await)).await
        })
    }
}

impl Browsing {
    /// Sends messages as the credit allows, until a page cannot be read.
    async fn browse(&self) -> Failure {
        let (link, peer) = (&self.link, self.link.peer());
        let mut browser = Browser::new(Arc::clone(&self.queue), self.selector.clone());
        loop {
            link.ready().await;
            // The list includes the messages that this session has just returned.
            Box::pin(link.deliveries().inbox().synchronize()).await;
            let (messages, is_end) =
                match browser.next_page(&peer.messaging, &peer.client, link.credit()).await {
                    Ok(page) => page,
                    Err(exception) => return exception.into(),
                };
            for StoredMessage { message, is_redelivered, .. } in messages {
                link.send(Outgoing { message, is_redelivered, receipt: None });
            }
            // A pass that is older than the drain can have missed messages that the client knows to be stored.
            let has_sent_all = is_end && !self.has_new_drain.take();
            if has_sent_all || link.credit() == 0 {
                link.finish_drain();
            }
            if has_sent_all {
                let _ = reactor::timeout(BROWSE_POLL_INTERVAL, self.flow_received.notified()).await;
                self.has_new_drain.set(false);
            }
            reactor::yield_if_needed().await;
        }
    }
}
