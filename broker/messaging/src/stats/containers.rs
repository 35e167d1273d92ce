//! Keeps the container IDs of AMQP 1.0 connections unique in a virtual host, as JMS requires of client IDs.
//!
//! A node records a claim on the shard that a hash of the ID selects, and then asks that shard of every other node. At
//! most one of two simultaneous claims therefore succeeds. Each node must respond or be fenced: a fenced node closes
//! its connections, and its clients must be able to reconnect elsewhere.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Weak};

use broker_config::ids::{ShardAddress, ShardId};
use broker_metadata::version::NODE_WIDE_CALLS;
use broker_server::context::Context;
use broker_server::operations::Gathered;
use broker_server::rpc;
use futures_channel::oneshot;
use reactor::Priority;
use wire::kafka::Str;

use super::{Request, Response};
use crate::Messaging;
use crate::limits::CLAIM_TIMEOUT;

/// The exclusive use of a container ID, which ends when this is dropped.
pub struct ContainerClaim {
    /// The claim holds while this exists, so that a client can reconnect as soon as it has seen its connection close.
    _token: Arc<()>,
    /// Tells the recording shard to forget the claim. It must be dropped after the token.
    _release: oneshot::Sender<()>,
}

/// The reason why a container ID could not be claimed.
#[derive(Debug, PartialEq, Eq)]
pub enum ClaimError {
    /// Another connection has the ID.
    InUse,
    /// The live node with this ID did not respond, so it may have such a connection. A later attempt can succeed.
    NoResponse(i32),
}

/// The claims that one shard records for the connections of its node.
#[derive(Default)]
pub(super) struct Claims(RefCell<BTreeMap<VhostAndId, Weak<()>>>);

type VhostAndId = (String, String);

impl Claims {
    pub(super) fn is_claimed(&self, key: &VhostAndId) -> bool {
        self.0.borrow().get(key).is_some_and(|token| token.strong_count() > 0)
    }
}

/// Claims a container ID in a virtual host, for the whole cluster.
pub async fn claim(messaging: &Messaging, vhost: &Str, id: &str) -> Result<ContainerClaim, ClaimError> {
    let (context, key) = (&messaging.context, (vhost.to_string(), id.to_owned()));
    let (token, (release, released)) = (Arc::new(()), oneshot::channel());
    let (own_key, weak_token) = (key.clone(), Arc::downgrade(&token));
    let claim = ContainerClaim { _token: token, _release: release };
    let recording = move |owner: Rc<Messaging>| async move { record(owner, own_key, weak_token, released) };
    let is_recorded = messaging.on_shard(recording_shard(id, context.mesh.shards()), recording).await;
    if !is_recorded.ok_or(ClaimError::NoResponse(context.address().node.0))? {
        return Err(ClaimError::InUse);
    }
    if !is_generated(id) {
        check_other_nodes(context, &key).await?;
    }
    Ok(claim)
}

/// Returns whether Qpid JMS has generated `id` for a connection without a client ID, as `ID:<UUID>:<counter>`. No other
/// connection can have it, so a silent node is no reason to delay or refuse this one.
fn is_generated(id: &str) -> bool {
    let Some((uuid, counter)) = id.strip_prefix("ID:").and_then(|rest| rest.split_once(':')) else {
        return false;
    };
    uuid.split('-').map(str::len).eq([8, 4, 4, 4, 12]) && counter.parse::<u64>().is_ok()
}

/// Records a claim until it is released. Returns `false` if the ID is in use on this node.
fn record(
    messaging: Rc<Messaging>,
    key: VhostAndId,
    token: Weak<()>,
    released: oneshot::Receiver<()>,
) -> bool {
    if messaging.stats.containers.is_claimed(&key) {
        return false;
    }
    messaging.stats.containers.0.borrow_mut().insert(key.clone(), token);
    let forget = async move {
        let _ = released.await;
        // Another connection may have claimed the ID in the meantime.
        if !messaging.stats.containers.is_claimed(&key) {
            messaging.stats.containers.0.borrow_mut().remove(&key);
        }
    };
    reactor::spawn(Priority::Background, "container-claim", forget).detach();
    true
}

/// Asks the other nodes until each has denied having the ID or is fenced, for at most [`CLAIM_TIMEOUT`].
async fn check_other_nodes(context: &Rc<Context>, key: &VhostAndId) -> Result<(), ClaimError> {
    let requests = shards_to_ask(context, &key.1).into_iter().map(|to| (to, Request::IsClaimed(key.clone())));
    let responses = rpc::gather_until_fenced(context, requests.collect(), CLAIM_TIMEOUT).await;
    let Gathered { found, missing_nodes } = Gathered::of_responses(context, responses);
    if found.iter().any(|response| matches!(response, Response::IsClaimed(true))) {
        return Err(ClaimError::InUse);
    }
    missing_nodes.first().map_or(Ok(()), |node| Err(ClaimError::NoResponse(*node)))
}

/// Returns the shards of the other live nodes that may have recorded `id`.
fn shards_to_ask(context: &Context, id: &str) -> Vec<ShardAddress> {
    let (image, mut shards) = (context.shard.image(), Vec::new());
    for node in image.nodes().filter(|node| !node.is_fenced && node.id != image.local_node()) {
        if NODE_WIDE_CALLS.is_open(&image) {
            shards.push(ShardAddress::new(node.id, recording_shard(id, node.shards)));
        } else {
            // A node of 0.1.0 records a claim on the shard of its connection.
            shards.extend((0..node.shards).map(|shard| ShardAddress::new(node.id, ShardId(shard))));
        }
    }
    shards
}

/// Returns the shard that records `id` on a node with this many shards. All releases must agree on it.
fn recording_shard(id: &str, shards: u32) -> ShardId {
    ShardId(wire::checksum::crc32c(id.as_bytes()) % shards.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recording_shard_is_stable() {
        // The CRC-32C of this text is 0xE3069283.
        assert_eq!([1, 48, 64].map(|shards| recording_shard("123456789", shards).0), [0, 3, 3]);
    }
}
