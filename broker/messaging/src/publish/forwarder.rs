//! Publishes messages that have no client: dead letters, and delayed messages that are due.

use std::cell::RefCell;
use std::rc::Rc;

use broker_metadata::messaging::queue::{QueueDefinition, QueueStorage};
use broker_metadata::session::{Principal, Session};
use broker_metadata::view::Operation;
use tracing::warn;
use wire::amqp::{Exception, ReplyCode};
use wire::kafka::Str;

use super::confirms::{ConfirmSink, Origin};
use super::routing::Router;
use super::sender::{Destinations, Routes, Sender};
use crate::{Message, Messaging, Topology};

/// The user whose Kafka ACLs decide whether a forwarded message may be appended to the topic of an `x-source`.
const FORWARDING_USER: &str = "__amqp";

/// Publishes a series of messages to one exchange.
pub(crate) struct Forwarder {
    sender: Sender,
    vhost: Str,
    exchange: Str,
    results: Rc<Results>,
}

/// One flag per message, which is set if the message was stored or was unroutable.
#[derive(Default)]
struct Results(RefCell<Vec<bool>>);

impl Forwarder {
    pub(crate) fn new(messaging: &Rc<Messaging>, vhost: &Str, exchange: &Str) -> Self {
        let results = Rc::new(Results::default());
        let owner = messaging.context.shard.ledger.namespace_owner(vhost);
        let sender = Sender::new(messaging, &owner, Origin::Broker, results.clone());
        Self { sender, vhost: vhost.clone(), exchange: exchange.clone(), results }
    }

    /// Waits until another message may be routed and sent, and yields if necessary.
    pub(crate) async fn ready(&self) {
        reactor::yield_if_needed().await;
        self.sender.ready().await;
    }

    /// Returns whether the shard has memory for another message, for a caller that cannot wait.
    pub(crate) fn has_memory(&self) -> bool {
        self.sender.shard_has_room()
    }

    /// Routes a message, and sends it to the queues for which `is_wanted` is true.
    pub(crate) fn send(&self, mut message: Message, is_wanted: impl Fn(&QueueDefinition) -> bool) {
        let routes = self.route(&mut message, is_wanted);
        self.sender.send(&routes.unwrap_or_default(), &message);
    }

    /// Waits for the results, and returns for each message whether it was stored. Unroutable messages count as stored.
    pub(crate) async fn finish(self) -> Vec<bool> {
        self.sender.confirms.flush().await;
        self.results.0.take()
    }

    fn route(&self, message: &mut Message, is_wanted: impl Fn(&QueueDefinition) -> bool) -> Option<Routes> {
        let messaging = &self.sender.messaging;
        let topology = messaging.topology();
        let vhost = topology.vhost(&self.vhost)?;
        let mut found = Router::new(&topology, vhost, message).route(vhost.exchanges.get(&self.exchange)?);
        found.queues.retain(|_, queue| is_wanted(queue) && self.may_write(&topology, queue));
        Some(Destinations::new(messaging, &topology, vhost, &found, message).into())
    }

    fn may_write(&self, topology: &Topology, queue: &QueueDefinition) -> bool {
        let is_allowed = authorize(topology, queue).is_ok();
        if !is_allowed && self.sender.messaging.context.shard.log_limiter.allows() {
            let (vhost, queue) = (&queue.vhost, &queue.name);
            warn!(?vhost, ?queue, "not authorized to forward a message to the topic of a queue");
        }
        is_allowed
    }
}

impl ConfirmSink for Results {
    fn confirm(&self, last: u64, is_stored: bool) {
        self.0.borrow_mut().resize(last as usize, is_stored);
    }
}

/// Checks that forwarded messages may enter a queue. Without this, any client could write to the topic of an
/// `x-source` by way of a dead-letter exchange or a delay.
///
/// Without an authorizer, only the topic of another queue is protected, by the permissions on that queue.
pub(super) fn authorize(topology: &Topology, queue: &QueueDefinition) -> Result<(), Exception> {
    let (QueueStorage::Source(id), image) = (queue.storage, &topology.image) else { return Ok(()) };
    let Some(topic) = image.topic_by_id(&id) else { return Ok(()) };
    let is_allowed = if image.acls().are_enforced() {
        let session = Session { principal: Principal::User(FORWARDING_USER.into()), ..Session::INTERNAL };
        image.view_for(&session).unaudited().authorize_topic(&topic.name, Operation::Write).is_ok()
    } else {
        image.messaging().queues_of_topic(&id).all(|other| other.storage != QueueStorage::Topic(id))
    };
    is_allowed.then_some(()).ok_or_else(|| {
        ReplyCode::AccessRefused.because(format!(
            "delayed messages for queue '{}' in vhost '{}' need a Write ACL for User:{FORWARDING_USER} on its topic",
            queue.name, queue.vhost
        ))
    })
}
