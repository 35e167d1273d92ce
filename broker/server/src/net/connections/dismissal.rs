//! Closes the connections whose batches are [forwarded](crate::append::forward) without losing a request.
//!
//! Such a client mishandles a closed connection like a redirect, if it has a request in flight. A producer that awaits
//! each call sends its next one before it notices a close, unless it still waits for another node. A stopping shard
//! therefore first has the other nodes hold their responses. It then closes only its sending side, directly behind a
//! response. A request that crosses the close is still served, but gets no response.
//!
//! A transactional call sends `FindCoordinator` and `AddPartitionsToTxn` before the batches of each node. These can queue
//! behind a held Produce response of the same call, which would delay the stopping node's batches until after the close.
//! The shard therefore waits until no node sees such requests, and has only `EndTxn` responses held meanwhile.

use std::rc::{Rc, Weak};

use broker_shard::rpc::HoldRequest;
use reactor::{Instant, Shutdown};

use super::{Activity, Connections};
use crate::context::Context;
use crate::limits::{
    CALL_PAUSE_MAX, RESPONSE_HOLD_TIME, SHUTDOWN_CALLS_TIMEOUT, SHUTDOWN_DISMISSAL_TIMEOUT,
    SHUTDOWN_POLL_INTERVAL,
};
use crate::peer::{ForwardingState, Peer};
use crate::rpc;

/// Dismisses the connections whose batches are forwarded, and waits briefly until their clients have closed them. The
/// node's listeners must be closed, or the clients would connect again.
pub async fn run(context: &Rc<Context>) {
    let is_forwarded = |activity: &&Rc<Activity>| activity.peer.forwarding.get() == ForwardingState::Enabled;
    let deadline = reactor::now() + SHUTDOWN_CALLS_TIMEOUT;
    // One quiet round starts the hold of batches, the second gives it time to take effect, and the third confirms it.
    let mut quiet_rounds = 0;
    while context.connections.open.borrow().values().any(|activity| is_forwarded(&activity)) {
        let has_call = hold(context, HoldRequest { spares_batches: quiet_rounds == 0 }).await;
        quiet_rounds = if has_call && reactor::now() < deadline { 0 } else { quiet_rounds + 1 };
        if quiet_rounds == 3 {
            break;
        }
        // The calls that the other nodes had already responded to end meanwhile.
        reactor::sleep(RESPONSE_HOLD_TIME / 2).await;
    }
    let forwarded: Vec<_> =
        context.connections.open.borrow().values().filter(is_forwarded).map(Rc::downgrade).collect();
    for activity in forwarded.iter().filter_map(Weak::upgrade) {
        activity.peer.forwarding.set(ForwardingState::Dismissed);
        activity.half_close_if_due();
    }
    let deadline = reactor::now() + SHUTDOWN_DISMISSAL_TIMEOUT;
    for activity in forwarded {
        while activity.strong_count() > 0 && reactor::now() < deadline {
            reactor::sleep(SHUTDOWN_POLL_INTERVAL).await;
        }
    }
}

/// Serves a request that precedes the batches of a transactional call, and lets stopping nodes wait for those.
pub async fn within_call<T>(peer: &Peer, serve: impl Future<Output = T>) -> T {
    peer.in_call_until.set(Instant::from_ns(u64::MAX));
    let result = serve.await;
    peer.in_call_until.set(reactor::now() + CALL_PAUSE_MAX);
    result
}

impl Activity {
    /// Closes the sending side if the connection is being dismissed, and no response is outstanding.
    pub(in crate::net) fn half_close_if_due(&self) {
        if self.peer.forwarding.get() == ForwardingState::Dismissed
            && self.in_flight() == 0
            && !self.sending.get()
        {
            self.peer.forwarding.set(ForwardingState::HalfClosed);
            let _ = self.stream.shutdown(Shutdown::Write);
        }
    }
}

impl Connections {
    /// Serves a [`HoldRequest`].
    pub(crate) fn hold_responses(&self, request: HoldRequest) {
        let until = reactor::now() + RESPONSE_HOLD_TIME;
        self.ends_held_until.set(until);
        if !request.spares_batches {
            self.batches_held_until.set(until);
        }
    }

    /// Returns until when an `EndTxn` response to `peer` must wait, if it must.
    pub fn hold_for_transaction_end(&self, peer: &Peer) -> Option<Instant> {
        hold_until(peer, self.ends_held_until.get())
    }

    /// Returns until when a Produce response to `peer` must wait, if it must.
    pub fn hold_for_batches(&self, peer: &Peer) -> Option<Instant> {
        hold_until(peer, self.batches_held_until.get())
    }

    /// Returns whether a producer whose batches are forwarded may be in the middle of a transactional call.
    pub(crate) fn has_transactional_call(&self) -> bool {
        let now = reactor::now();
        self.open.borrow().values().any(|activity| now < activity.peer.in_call_until.get())
    }
}

/// Has the other nodes hold their responses. Returns whether a transactional call may be in progress.
async fn hold(context: &Rc<Context>, request: HoldRequest) -> bool {
    let others = rpc::live_shards(context).into_iter().filter(|shard| shard.node != context.address().node);
    let (started, timeout) = (reactor::now(), RESPONSE_HOLD_TIME / 2);
    let responses = rpc::gather(context, others.map(|shard| (shard, request)).collect(), timeout).await;
    // A slow node may have a call, whereas one that has stopped fails at once.
    let is_late = started.elapsed() >= timeout;
    context.connections.has_transactional_call()
        || responses.into_iter().any(|(_, has_call)| has_call.unwrap_or(is_late))
}

fn hold_until(peer: &Peer, until: Instant) -> Option<Instant> {
    (peer.forwarding.get() == ForwardingState::Enabled && reactor::now() < until).then_some(until)
}
