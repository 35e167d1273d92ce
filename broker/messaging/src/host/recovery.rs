//! Takes over the consumers of the previous host, before anything is delivered, expired or dropped.
//!
//! A planned leader change and a crash take the same steps, and need nothing from the previous host:
//!
//! 1. The host *recalls* each gateway in the stored [`Roster`], until it has resumed, is fenced or times out.
//! 2. It applies the settlements of the gateways again, and locks the messages that intents and their subscriptions hold.
//! 3. If a gateway is missing, its deliveries are unknown, so every message in the queue counts as redelivered. A JMS
//!    queue relies on its stored deliveries instead. If the gateway may still have the sole consumer, the other
//!    consumers wait until that consumer's lease has expired.
//!
//! After a move between shards, the state of the [suspended](super::suspension) host replaces step 2.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::pin::pin;

use broker_config::ids::{NodeId, ShardId};
use broker_queue::RangeSet;
use broker_server::barrier::ShutdownStep;
use broker_server::join::join_all;
use broker_server::rpc::{self, Message as _};
use futures_util::future::{Either, join, select};
use tracing::info;

use super::queue::{Host, Resumption, Subscriber, holder_arguments};
use super::roster::{Gateway, Roster};
use super::{Request, SuspendedHost, intents};
use crate::Messaging;
use crate::consume::protocol::{Event, Recall, Recalled, Settled};
use crate::consume::retry::Backoff;
use crate::limits::{LEAVE_TIMEOUT, RECALL_TIMEOUT, STOP_FORWARDS_TIMEOUT};
use crate::store::{HolderId, Recoverable, Store, StoreError};

/// Removes this node from the rosters of all queues, so that their next hosts neither wait for it nor mark messages as
/// redelivered. Every shard calls this during a shutdown, after the node's connections have closed.
pub async fn leave(messaging: &Messaging) {
    let (context, has_queues) = (&messaging.context, messaging.topology().has_queues());
    let (barrier, local) = (&context.shutdown_barrier, context.address());
    if has_queues {
        super::moves::stop_forwards(messaging).await;
    }
    // The targets and the share coordinators of all shards keep running until every shard has finished its forwards.
    barrier.pass(ShutdownStep::StopForwards, STOP_FORWARDS_TIMEOUT, async {}).await;
    let leave_other_nodes = async {
        if has_queues && local.shard == ShardId(0) {
            let targets = rpc::live_shards(context).into_iter().filter(|target| target.node != local.node);
            let requests = targets.map(|target| (target, Request::Leave(local.node)));
            rpc::gather(context, requests.collect(), LEAVE_TIMEOUT).await;
        }
    };
    // Each shard waits for all hosts of this node, because it may be their share coordinator.
    let leave_this_node =
        barrier.pass(ShutdownStep::LeaveRosters, LEAVE_TIMEOUT, serve_leave(messaging, local.node));
    join(leave_this_node, leave_other_nodes).await;
}

/// Serves [`leave`] for the hosts of this shard.
pub(super) async fn serve_leave(messaging: &Messaging, node: NodeId) {
    let mut stores = Vec::new();
    for host in messaging.hosts.all() {
        if let Some(store) = host.store() {
            host.state.borrow_mut().roster.remove_idle(|gateway, _| gateway.address.node == node);
            host.save_roster(&*store);
            stores.push(store);
        }
        reactor::yield_if_needed().await;
    }
    join_all(stores.iter().map(|store| store.commit())).await;
}

/// Recovers a host whose store is open but not started.
pub(super) async fn recover(messaging: &Messaging, host: &Host, store: &dyn Store) -> Result<(), StoreError> {
    let Some(stored) = store.recoverable() else { return Ok(()) };
    let roster = Roster::from_archive(&stored.roster()).unwrap_or_default();
    let recalls = join_all(roster.gateways.iter().map(|gateway| recall(messaging, host, *gateway)));
    // The host can only close meanwhile, which ends the second wait.
    let outcomes: BTreeMap<_, _> = match select(pin!(recalls), pin!(host.loaded())).await {
        Either::Left((outcomes, _)) => roster.gateways.iter().copied().zip(outcomes).collect(),
        Either::Right(_) => return Err(StoreError::Unavailable),
    };
    let resumptions = host.state.borrow_mut().resumptions.take().unwrap_or_default();
    let mut predecessor = stored.take_predecessor();
    intents::load(host, stored);
    if resumptions.is_empty() {
        intents::restore_locks(host, stored).await?;
    } else {
        restore(host, store, stored, &roster, resumptions, predecessor.as_deref_mut()).await?;
    }

    let mut state = host.state.borrow_mut();
    let is_complete = outcomes.values().all(|outcome| *outcome == Recalled::Complete);
    let marks_backlog = !is_complete && host.rules.marks_uncertain_backlog;
    if host.rules.marks_uncertain_backlog {
        state.uncertain_end =
            stored.committed_end().min(if is_complete { roster.uncertain_end } else { i64::MAX });
    }
    if marks_backlog && messaging.context.shard.log_limiter.allows() {
        let (vhost, queue) = (&state.queue.vhost, &state.queue.name);
        info!(%vhost, %queue, "a node with consumers of this queue has failed; marking the backlog as redelivered");
    }
    let resumed: BTreeSet<_> = state.subscribers.values().map(|it| (it.gateway(), it.id)).collect();
    let missing =
        || roster.sole_consumers.iter().filter(|it| !resumed.contains(&(it.gateway, it.subscription)));
    // Once an elected consumer has left, any other may have become active since the roster was written.
    let may_be_working = missing().any(|it| it.is_elected)
        && missing().any(|it| outcomes.get(&it.gateway) == Some(&Recalled::Pending));
    if roster.is_suspended || may_be_working {
        state.suspend(messaging, reactor::now());
    }
    // As in RabbitMQ, an auto-delete queue survives if it fails together with its consumers.
    if roster.has_had_consumer && is_complete {
        state.lifetime.consumer_left(reactor::now());
    }
    if roster.has_had_consumer || !is_complete {
        state.lifetime.expect_resubscriptions(reactor::now());
    }
    if !roster.gateways.is_empty() {
        state.roster.mark_changed();
    }
    drop(state);
    if let Some(predecessor) = predecessor {
        predecessor.finish(host, store);
    }
    host.save_roster(store);
    Ok(())
}

/// Waits until a gateway has resumed. Returns [`Recalled::Pending`] if it is fenced or does not do so in time.
async fn recall(messaging: &Messaging, host: &Host, gateway: Gateway) -> Recalled {
    let Gateway { address, process } = gateway;
    let (context, shard) = (&messaging.context, &messaging.context.shard);
    let recall = Recall { part: host.part, term: host.term, instance: host.instance, process };
    let is_live = || {
        if address.node == context.address().node {
            return address.shard.0 < context.mesh.shards();
        }
        shard.image().node(address.node).is_some_and(|node| !node.is_fenced && address.shard.0 < node.shards)
    };
    let attempts = async {
        let mut backoff = Backoff::default();
        while is_live() {
            let fenced = async {
                while is_live() {
                    shard.wait_for_image(shard.image_version() + 1).await;
                }
            };
            match rpc::call_until(context, address, recall, fenced).await {
                Some(outcome) if outcome != Recalled::Pending => return outcome,
                _ => backoff.wait().await,
            }
        }
        Recalled::Pending
    };
    // The next attempt would confirm a resumption only after its backoff, and once the gateway has the reply.
    let resumed = async {
        while !has_resumed(host, gateway) {
            host.resumed.notified().await;
        }
        Recalled::Complete
    };
    let outcome = async { select(pin!(resumed), pin!(attempts)).await.factor_first().0 };
    reactor::timeout(RECALL_TIMEOUT, outcome).await.unwrap_or(Recalled::Pending)
}

/// Returns whether a gateway has resumed with a subscription. Only that names its process.
fn has_resumed(host: &Host, gateway: Gateway) -> bool {
    let state = host.state.borrow();
    let mut holders = state.resumptions.iter().flatten().filter_map(|resumption| resumption.holders.first());
    holders.any(|(holder, _)| state.subscribers.get(holder).is_some_and(|it| it.gateway() == gateway))
}

/// Applies the settlements of all gateways, and then restores or revokes their subscriptions.
async fn restore(
    host: &Host,
    store: &dyn Store,
    stored: &dyn Recoverable,
    roster: &Roster,
    mut resumptions: Vec<Resumption>,
    mut predecessor: Option<&mut SuspendedHost>,
) -> Result<(), StoreError> {
    let mut settlements = Vec::new();
    for resumption in &mut resumptions {
        let end = stored.epoch_end(resumption.epoch);
        for annotated in resumption.annotations.drain(..).filter(|it| it.offset < end) {
            stored.replay_annotations(annotated.offset, &annotated.annotations);
            reactor::yield_if_needed().await;
        }
        if let Some(predecessor) = &predecessor {
            predecessor.settle_missed(host, store, stored, resumption).await;
            continue;
        }
        let intact = |it: Settled| (it.offsets.start..it.offsets.end.min(end), host.effect_of(it.settlement));
        settlements.extend(resumption.settlements.drain(..).map(intact));
    }
    if predecessor.is_none() {
        stored.replay(settlements).await?;
    }
    let in_intents = intents::restore_locks(host, stored).await?;

    let ranks: BTreeMap<_, _> = roster
        .sole_consumers
        .iter()
        .zip(0..)
        .map(|(it, rank)| ((it.gateway, it.subscription), rank))
        .collect();
    for Resumption { epoch, holders, .. } in resumptions {
        for (holder, held) in holders {
            let (rank, is_listed, arguments) = {
                let state = host.state.borrow();
                let subscriber = state.subscribers.get(&holder).ok_or(StoreError::Unavailable)?;
                let rank = ranks.get(&(subscriber.gateway(), subscriber.id)).copied();
                let has_role = rank.is_some() || !subscriber.is_sole(&state.queue);
                let arguments = holder_arguments(subscriber.consumer.as_ref());
                (rank, has_role && roster.gateways.contains(&subscriber.gateway()), arguments)
            };
            let is_intact = held.iter().all(|offsets| offsets.end <= stored.epoch_end(epoch));
            let has_moved = (predecessor.as_deref_mut())
                .is_some_and(|it| it.take_over(&mut host.state.borrow_mut(), stored, holder, &held));
            // A revoked subscription takes its messages too, so that they return as redelivered.
            if (has_moved || stored.restore_holder(holder, &arguments, &without(&held, &in_intents)).await?)
                && is_intact
                && is_listed
            {
                host.state.borrow_mut().schedule.set_selecting(holder, store.is_selecting(holder));
                accept(host, holder, rank, held);
            } else {
                revoke(host, store, holder);
            }
        }
    }
    Ok(())
}

/// Returns the offsets that a gateway holds, except for the ones that its running commits have passed to intents.
fn without(held: &[Range<i64>], in_intents: &RangeSet) -> Vec<Range<i64>> {
    let mut rest = Vec::new();
    for offsets in held {
        let mut start = offsets.start;
        for (taken, ()) in in_intents.within(offsets.clone()).chain([(offsets.end..offsets.end, ())]) {
            rest.extend((start < taken.start).then_some(start..taken.start));
            start = taken.end;
        }
    }
    rest
}

fn accept(host: &Host, holder: HolderId, rank: Option<u64>, held: Vec<Range<i64>>) {
    let mut state = host.state.borrow_mut();
    let count = held.iter().map(|it| it.end.abs_diff(it.start)).sum();
    state.schedule.restore(holder, rank, count);
    state.claim_exclusive_use(holder);
    state.add_deliveries(holder, count, held.into_iter().flatten());
}

/// Ends a subscription that an earlier host has already ended, or whose messages the log has lost.
fn revoke(host: &Host, store: &dyn Store, holder: HolderId) {
    let subscriber = host.state.borrow_mut().remove_subscriber(holder);
    store.remove_holder(holder);
    if let Some(Subscriber { session, id, .. }) = subscriber {
        session.subscriptions.borrow_mut().remove(&id);
        session.endpoint.send(Event::Revoked(id));
    }
}
