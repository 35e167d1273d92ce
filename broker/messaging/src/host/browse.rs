//! Reads the ready messages of a queue without taking them.
//!
//! A browser is not a subscription. Its gateway keeps the cursors, so it survives a failover, and affects neither an
//! auto-delete queue nor the choice of a single active consumer.

use std::rc::Rc;
use std::sync::Arc;

use broker_metadata::messaging::queue::QueueDefinition;
use reactor::resource::ClientKey;
use rkyv::{Archive, Deserialize, Serialize};
use wire::amqp::{Exception, ReplyCode};

use super::{Request, Response, call, registry, store_failure};
use crate::Messaging;
use crate::auth::Client;
use crate::consume::retry::{describe, not_found};
use crate::store::append::wait_confirmed_visible;
use crate::store::{Browse, Cursor, StoreError, StoredMessage};
use crate::topology::QueuePart;

/// A position among the ready messages of a queue that is not a stream.
pub struct Browser {
    queue: Arc<QueueDefinition>,
    selector: Option<String>,
    /// The cursor with which each part starts.
    start: Cursor,
    /// The cursor of each part.
    cursors: Vec<Cursor>,
    /// The index of the part that is being read.
    part: usize,
}

#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) struct PageRequest {
    pub(crate) part: QueuePart,
    pub(crate) browse: Browse,
    /// The bits of the client's key.
    pub(crate) client: u32,
}

impl Browser {
    /// Starts at the first message. `selector` is a valid JMS selector.
    pub fn new(queue: Arc<QueueDefinition>, selector: Option<String>) -> Self {
        Self { queue, selector, start: Cursor::default(), cursors: Vec::new(), part: 0 }
    }

    /// Starts at an offset in each part.
    pub fn starting_at(queue: Arc<QueueDefinition>, offset: i64) -> Self {
        Self { start: Cursor::at(offset), ..Self::new(queue, None) }
    }

    /// Authorizes the client, and returns up to `messages_max` further messages, and whether they are the last. A page
    /// can be empty before the end. After the end, a call returns the messages that have arrived since.
    ///
    /// # Errors
    /// Fails with `ACCESS_REFUSED`, with `NOT_FOUND` if the queue is deleted or stays unavailable, and with
    /// `RESOURCE_ERROR` if its host has no memory to search further.
    pub async fn next_page(
        &mut self,
        messaging: &Messaging,
        client: &Client,
        messages_max: u32,
    ) -> Result<(Vec<StoredMessage>, bool), Exception> {
        client.authorize_reading(messaging, &self.queue.name)?;
        let mut parts = messaging.topology().parts_of(&self.queue);
        self.cursors.resize_with(parts.len(), || self.start.clone());
        let part = parts.nth(self.part).ok_or_else(|| not_found(&self.queue))?;
        let request = || {
            let (selector, cursor) = (self.selector.clone(), self.cursors[self.part].clone());
            let browse = Browse { selector, cursor, messages_max };
            Request::Browse(Box::new(PageRequest { part, browse, client: client.user.key.to_bits() }))
        };
        let page = match call(messaging, &self.queue, part, &request).await? {
            Response::Browsed(page) => *page,
            Response::Failed(StoreError::Full { .. }) => {
                let reason = format!("reached the memory limit for searching {}", describe(&self.queue));
                return Err(ReplyCode::ResourceError.because(reason));
            }
            Response::Failed(error) => return Err(store_failure(&self.queue, error)),
            _ => return Err(store_failure(&self.queue, StoreError::Unavailable)),
        };
        self.cursors[self.part] = page.cursor;
        self.part = (self.part + usize::from(page.is_end)) % self.cursors.len();
        Ok((page.messages, page.is_end && self.part == 0))
    }
}

pub(super) async fn serve(messaging: &Rc<Messaging>, request: PageRequest) -> Result<Response, StoreError> {
    let host = registry::host(messaging, request.part)?;
    let store = host.loaded().await?;
    wait_confirmed_visible(&*store).await?;
    let mut page = store.browse(request.browse, ClientKey::from_bits(request.client)).await?;
    host.state.borrow().mark_uncertain(&mut page.messages);
    Ok(Response::Browsed(Box::new(page)))
}
