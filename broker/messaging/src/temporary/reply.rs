//! Direct reply-to: responses that go straight to the channel of a requester, without a queue, at most once.
//!
//! An address is `amq.rabbitmq.reply-to.<node>.<shard>.<nonce>`. The nonce is random, so only the receivers of a request
//! can respond to it.

use std::cell::RefCell;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use broker_config::ids::{NodeId, ShardAddress, ShardId};
use broker_metrics::discards::{Reason, Resource};
use broker_server::rpc;
use rkyv::{Archive, Deserialize, Serialize};
use wire::kafka::Str;

use super::{Request, Response, registry};
use crate::limits::REPLY_BATCH_BYTES;
use crate::publish::PendingCopy;
use crate::{Message, Messaging};

/// The pseudo-queue from which a requester consumes. Every reply address starts with this name and a dot.
pub const PSEUDO_QUEUE: &str = "amq.rabbitmq.reply-to";

/// The address of one consumer of [`PSEUDO_QUEUE`]. It stops existing when this value is dropped.
pub struct ReplyAddress {
    messaging: Rc<Messaging>,
    recipient: Recipient,
    name: Str,
}

/// The reply addresses of one shard, and the responses that it has yet to send.
#[derive(Default)]
pub(super) struct Replies {
    consumers: RefCell<BTreeMap<Recipient, Deliver>>,
    /// An outbox exists while its task runs.
    outboxes: RefCell<BTreeMap<ShardAddress, Outbox>>,
}

type Deliver = Rc<dyn Fn(Message)>;

#[derive(Default)]
struct Outbox {
    replies: VecDeque<(Reply, PendingCopy)>,
    bytes: usize,
}

/// Identifies an address on its shard.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Recipient {
    pub(super) nonce: [u8; 16],
    pub(super) vhost: bytes::Bytes,
}

#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) struct Reply {
    pub(super) recipient: Recipient,
    pub(super) message: Message,
}

impl ReplyAddress {
    /// Creates an address in a virtual host. `deliver` is called with each response.
    pub fn new(messaging: &Rc<Messaging>, vhost: &Str, deliver: Box<dyn Fn(Message)>) -> Self {
        let nonce = reactor::blocking::random_bytes().map_or_else(
            |_| u128::from(reactor::random_u64()) << 64 | u128::from(reactor::random_u64()),
            u128::from_be_bytes,
        );
        let recipient = Recipient { nonce: nonce.to_be_bytes(), vhost: vhost.as_bytes().clone() };
        messaging.temporary.replies.consumers.borrow_mut().insert(recipient.clone(), deliver.into());
        let ShardAddress { node, shard } = messaging.context.address();
        let name = format!("{PSEUDO_QUEUE}.{node}.{shard}.{nonce:032x}").into();
        Self { messaging: Rc::clone(messaging), recipient, name }
    }

    /// Returns the text that replaces the `reply_to` property of requests.
    pub fn name(&self) -> &Str {
        &self.name
    }
}

impl Drop for ReplyAddress {
    fn drop(&mut self) {
        // The callback may own other addresses, so it is dropped after the map is released.
        let _deliver = self.messaging.temporary.replies.consumers.borrow_mut().remove(&self.recipient);
    }
}

/// Sends a response to the address in its routing key, in order, and finishes `copy` once the requester's shard has it.
/// A response to an address that does not exist in this virtual host is dropped.
///
/// Returns the bytes that are waiting for the same shard.
pub(crate) fn send(messaging: &Rc<Messaging>, vhost: &Str, message: &Message, copy: PendingCopy) -> usize {
    let Some((target, recipient)) = locate(messaging, vhost, &message.routing_key()) else {
        count_unroutable(messaging, vhost);
        copy.finish(true);
        return 0;
    };
    let mut outboxes = messaging.temporary.replies.outboxes.borrow_mut();
    let outbox = outboxes.entry(target).or_insert_with(|| {
        registry::spawn("replies", run_outbox(Rc::clone(messaging), target)).detach();
        Outbox::default()
    });
    outbox.bytes += copy.bytes();
    outbox.replies.push_back((Reply { recipient, message: message.detached() }, copy));
    outbox.bytes
}

/// Returns whether an address exists in a virtual host.
pub(crate) async fn exists(messaging: &Rc<Messaging>, vhost: &Str, address: &str) -> bool {
    let Some((target, recipient)) = locate(messaging, vhost, address) else { return false };
    matches!(
        rpc::call(&messaging.context, target, Request::HasReplyAddress(recipient)).await,
        Some(Response::Done)
    )
}

pub(super) fn serve_lookup(messaging: &Messaging, recipient: &Recipient) -> Response {
    let exists = messaging.temporary.replies.consumers.borrow().contains_key(recipient);
    if exists { Response::Done } else { Response::Unavailable }
}

/// Passes responses to their consumers on this shard.
pub(super) async fn deliver(messaging: &Messaging, replies: Vec<Reply>) -> Response {
    for Reply { recipient, message } in replies {
        let deliver = messaging.temporary.replies.consumers.borrow().get(&recipient).cloned();
        match deliver {
            Some(deliver) => deliver(message),
            None => count_unroutable(messaging, &String::from_utf8_lossy(&recipient.vhost)),
        }
        reactor::yield_if_needed().await;
    }
    Response::Done
}

/// Sends the responses for one shard, one batch at a time. A failed call is not repeated, because it may have been
/// served. Its responses are nacked.
async fn run_outbox(messaging: Rc<Messaging>, target: ShardAddress) {
    while let Some((batch, copies)) = messaging.temporary.replies.next_batch(target) {
        let response = rpc::call(&messaging.context, target, Request::Replies(batch)).await;
        for copy in copies {
            copy.finish(matches!(response, Some(Response::Done)));
        }
    }
}

impl Replies {
    /// Takes the next responses from an outbox, or removes the outbox if it is empty.
    fn next_batch(&self, target: ShardAddress) -> Option<(Vec<Reply>, Vec<PendingCopy>)> {
        let mut outboxes = self.outboxes.borrow_mut();
        let Entry::Occupied(mut entry) = outboxes.entry(target) else { return None };
        let (outbox, mut batch, mut copies, mut bytes) = (entry.get_mut(), Vec::new(), Vec::new(), 0);
        while bytes < REPLY_BATCH_BYTES
            && let Some((reply, copy)) = outbox.replies.pop_front()
        {
            bytes += copy.bytes();
            copies.push(copy);
            batch.push(reply);
        }
        outbox.bytes -= bytes;
        if batch.is_empty() {
            entry.remove();
            return None;
        }
        Some((batch, copies))
    }
}

/// Counts a response whose requester is gone.
fn count_unroutable(messaging: &Messaging, vhost: &str) {
    messaging.context.shard.discards.count(Reason::Unroutable, Resource::exchange(vhost, ""), 1);
}

/// Parses an address. Returns `None` unless it names a shard of a live node.
fn locate(messaging: &Messaging, vhost: &Str, address: &str) -> Option<(ShardAddress, Recipient)> {
    let mut parts = address.strip_prefix(PSEUDO_QUEUE)?.strip_prefix('.')?.splitn(3, '.');
    let target = ShardAddress::new(NodeId(parts.next()?.parse().ok()?), ShardId(parts.next()?.parse().ok()?));
    let nonce = u128::from_str_radix(parts.next()?, 16).ok()?.to_be_bytes();
    let image = &messaging.topology().image;
    let shards = match target.node {
        node if node == image.local_node() => image.shards(),
        node => image.node(node).filter(|node| !node.is_fenced)?.shards,
    };
    (target.shard.0 < shards).then(|| (target, Recipient { nonce, vhost: vhost.as_bytes().clone() }))
}
