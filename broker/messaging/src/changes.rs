//! Commits changes to the definitions, and waits until every live node has applied them.
//!
//! The controller decides all waiting commands in one round, so concurrent changes share a commit. It waits only
//! briefly for other nodes. A client must not lose a message that it publishes through a slow node after a
//! `bind-ok`, so a *barrier* follows: a call to each node that returns once all its shards have the change. A fenced
//! node cannot be asked, so the change waits until that node's routing lease has expired.
#![allow(missing_docs, reason = "the rkyv derives generate undocumented types")]

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;

use broker_config::ids::{NodeId, ShardAddress, ShardId};
use broker_controller::command::{CommandError, Mode};
use broker_controller::commands::messaging::{ChangeDefinitions, Effect};
use broker_server::join::join_all;
use broker_server::rpc;
use futures_util::future::{join, select};
use reactor::Priority;
use reactor::sync::Notify;
use rkyv::{Archive, Deserialize, Serialize};
use wire::amqp::{Exception, ReplyCode};
use wire::kafka::ErrorCode;

use crate::Messaging;
use crate::auth::User;
use crate::limits::{BARRIER_TIMEOUT, CHANGE_RETRY_DELAY, CHANGE_TIMEOUT};

/// The barriers of one shard. One runs at a time, for all callers that were waiting when it started.
#[derive(Default)]
pub(crate) struct Barrier {
    /// The image version of the last barrier that has finished.
    passed: Cell<u64>,
    is_running: Cell<bool>,
    finished: Notify,
}

/// Asks a node to respond once all its shards have this image version.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) struct Request(pub(crate) u64);

/// Commits a change and passes the barrier. The Kafka ACLs of `user` apply, or none for the broker's own change.
pub(crate) async fn commit(
    messaging: &Rc<Messaging>,
    user: Option<&User>,
    change: ChangeDefinitions,
) -> Result<Effect, Exception> {
    let control = &messaging.context.control;
    let control = user.map_or_else(|| control.clone(), |user| control.on_behalf_of(user.key, &user.session));
    let mut since = reactor::now();
    loop {
        let outcomes = control.propose(vec![change.clone()], Mode::Apply).await;
        match outcomes.and_then(|mut outcomes| outcomes.remove(0)) {
            Ok(Ok(Effect::Partial)) => since = reactor::now(),
            Ok(Ok(effect)) => {
                barrier(messaging).await;
                if let Some(replicas) = &messaging.context.replica_manager {
                    replicas.wait_for_fenced_leases().await;
                }
                return Ok(effect);
            }
            Ok(Err(rejection)) => return Err(rejection),
            Err(CommandError { code: ErrorCode::NotController | ErrorCode::RequestTimedOut, .. })
                if since.elapsed() < CHANGE_TIMEOUT && !messaging.context.stopping.has_begun() =>
            {
                reactor::sleep(CHANGE_RETRY_DELAY).await;
            }
            Err(error) => return Err(to_exception(error)),
        }
    }
}

/// Waits until all shards of all live nodes have this shard's metadata. This is free if it has not changed since the
/// last barrier. A node that neither responds nor is fenced is skipped after [`BARRIER_TIMEOUT`].
pub(crate) async fn barrier(messaging: &Rc<Messaging>) {
    let (barrier, version) = (&messaging.barrier, messaging.context.shard.image_version());
    while barrier.passed.get() < version {
        if !barrier.is_running.replace(true) {
            // A task of its own, because the caller may be canceled while others wait.
            reactor::spawn(Priority::Latency, "amqp-barrier", run_barrier(Rc::clone(messaging))).detach();
        }
        barrier.finished.notified().await;
    }
}

pub(crate) async fn serve(messaging: Rc<Messaging>, Request(version): Request) {
    let wait = move |target: Rc<Messaging>| async move { target.context.shard.wait_for_image(version).await };
    let shards = 0..messaging.context.shard.image().shards();
    join_all(shards.map(|shard| messaging.on_shard(ShardId(shard), wait))).await;
}

async fn run_barrier(messaging: Rc<Messaging>) {
    let image = messaging.context.shard.image();
    let version = image.version();
    // Vote-only nodes have no clients.
    let others = image
        .nodes()
        .filter(|node| node.id != image.local_node() && !node.is_fenced && !node.roles.is_voter_only);
    let others = join_all(others.map(|node| wait_for_node(&messaging, node.id, version)));
    let local = serve(Rc::clone(&messaging), Request(version));
    let _ = reactor::timeout(BARRIER_TIMEOUT, join(local, others)).await;
    messaging.barrier.passed.set(version);
    messaging.barrier.is_running.set(false);
    messaging.barrier.finished.notify_all();
}

/// Waits until another node has an image version, or is fenced.
async fn wait_for_node(messaging: &Messaging, node: NodeId, version: u64) {
    let (shard, address) = (&messaging.context.shard, ShardAddress::new(node, ShardId(0)));
    let applied = async {
        while rpc::call(&messaging.context, address, Request(version)).await.is_none() {
            reactor::sleep(CHANGE_RETRY_DELAY).await;
        }
    };
    let fenced = async {
        while shard.image().is_live(node) {
            shard.wait_for_image(shard.image_version() + 1).await;
        }
    };
    select(pin!(applied), pin!(fenced)).await;
}

fn to_exception(error: CommandError) -> Exception {
    let code = match error.code {
        ErrorCode::PolicyViolation | ErrorCode::UnacceptableCredential => ReplyCode::PreconditionFailed,
        ErrorCode::UnsupportedVersion => ReplyCode::NotImplemented,
        ErrorCode::KafkaStorageError => ReplyCode::ResourceError,
        ErrorCode::BrokerNotAvailable => ReplyCode::ConnectionForced,
        _ => ReplyCode::InternalError,
    };
    code.because(error.message)
}
