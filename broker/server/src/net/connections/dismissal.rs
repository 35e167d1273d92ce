//! Closes the connections whose batches are [forwarded](crate::append::forward) without losing a request.
//!
//! Such a client mishandles a closed connection like a redirect, if it has a request in flight. A producer that awaits
//! each call sends its next one before it notices a close, unless it still waits for another node. A stopping shard
//! therefore first has the other nodes hold their responses. It then closes only its sending side, directly behind a
//! response. A request that crosses the close is still served, but gets no response.

use std::rc::Rc;

use broker_shard::rpc::HoldRequest;
use reactor::Shutdown;

use super::{Activity, Connections};
use crate::context::Context;
use crate::limits::{
    RESPONSE_HOLD_TIME, SHUTDOWN_DISMISSAL_TIMEOUT, SHUTDOWN_POLL_INTERVAL, TRANSACTION_HOLD_ROUNDS,
};
use crate::peer::ForwardingState;
use crate::rpc;

/// Dismisses the connections whose batches are forwarded, and waits briefly until their clients have closed them. The
/// node's listeners must be closed, or the clients would connect again.
pub async fn run(context: &Rc<Context>) {
    let is_forwarded = |activity: &&Rc<Activity>| activity.peer.forwarding.get() == ForwardingState::Enabled;
    let rounds =
        |activity: &Rc<Activity>| if activity.peer.is_producer.get() { TRANSACTION_HOLD_ROUNDS } else { 1 };
    let rounds = context.connections.open.borrow().values().filter(is_forwarded).map(rounds).max();
    for _ in 0..rounds.unwrap_or(0) {
        let others =
            rpc::live_shards(context).into_iter().filter(|shard| shard.node != context.address().node);
        rpc::gather(context, others.map(|shard| (shard, HoldRequest)).collect(), RESPONSE_HOLD_TIME / 4)
            .await;
        // The calls that the other nodes had already responded to end meanwhile.
        reactor::sleep(RESPONSE_HOLD_TIME / 2).await;
    }
    let forwarded: Vec<_> =
        context.connections.open.borrow().values().filter(is_forwarded).map(Rc::downgrade).collect();
    for activity in forwarded.iter().filter_map(std::rc::Weak::upgrade) {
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
    pub(crate) fn hold_responses(&self) {
        self.held_until.set(reactor::now() + RESPONSE_HOLD_TIME);
    }

    /// Returns until when the Produce responses of a connection must wait, if they must.
    pub fn hold_for(&self, activity: &Activity) -> Option<reactor::Instant> {
        let until = self.held_until.get();
        (activity.peer.forwarding.get() == ForwardingState::Enabled && reactor::now() < until)
            .then_some(until)
    }
}
