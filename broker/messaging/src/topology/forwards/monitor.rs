//! Lists the forwards of the cluster with their states, and reports them in the metrics and the log.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use broker_metadata::access::forwards::{End, ForwardState};
use broker_metadata::records::access::{Authority, ForwardId};
use broker_metrics::attention::Report;
use broker_server::forwards::Pause;
use broker_server::monitor::MONITOR_SHARD;
use reactor::Priority;
use reactor::metrics::Gauge;
use tracing::info;

use super::dead_ends::DeadEnds;
use crate::limits::{FORWARD_CHECK_PAUSE, FORWARD_CHECK_PAUSE_FACTOR};
use crate::{Messaging, Topology};

/// A stored forward, or that of a temporary queue.
pub struct Forward<'a> {
    /// The ID.
    pub id: ForwardId,
    /// The recorded owner.
    pub owner: Option<&'a Authority>,
    /// The state, apart from [pauses for single targets](broker_server::forwards).
    pub state: ForwardState,
    /// The source and the target for a temporary queue. The image has the ends of stored forwards.
    pub temporary_ends: Option<(End, End)>,
}

/// Calls `visit` with every forward, in no particular order. It yields between definitions.
pub async fn visit_all<'a>(topology: &'a Topology, visit: &mut dyn FnMut(Forward<'a>)) {
    let (image, mut paused_policies) = (&topology.image, BTreeMap::new());
    for vhost in image.messaging().vhosts() {
        for queue in topology.temporary.queues(&vhost.name) {
            for id in image.queue_forwards(queue) {
                let owner = image.owner_for_queue(queue, &id);
                let state = match topology.check_as(&id, owner, &|owner| topology.check_source(owner, queue))
                {
                    Err(pause) => ForwardState::Paused(pause.denial),
                    Ok(()) => ForwardState::passed(owner),
                };
                if matches!(id, ForwardId::Queue { .. }) {
                    visit(Forward { id, owner, state, temporary_ends: queue.dead_letter_ends() });
                } else if matches!(state, ForwardState::Paused(_)) {
                    paused_policies.insert(id, state);
                }
            }
            reactor::yield_if_needed().await;
        }
    }
    for id in image.scan_forwards() {
        if let Some(id) = id {
            let stored = state_of(topology, &id).await;
            let state = paused_policies.remove(&id).unwrap_or(stored);
            visit(Forward { owner: image.forward_owner(&id), id, state, temporary_ends: None });
        }
        reactor::yield_if_needed().await;
    }
}

/// Returns this shard's metrics.
pub fn metrics(messaging: &Messaging) -> ForwardSnapshot {
    ForwardSnapshot::of(messaging)
}

/// Starts the task that reports paused and unowned forwards, on one shard of each node.
pub(crate) fn start(messaging: &Rc<Messaging>) {
    if messaging.context.shard.index == MONITOR_SHARD {
        reactor::spawn(Priority::Background, "forwards", report(Rc::clone(messaging))).detach();
    }
}

async fn state_of(topology: &Topology, id: &ForwardId) -> ForwardState {
    let admins = &topology.forwards.config.administrators;
    let Some(checks) = topology.image.forward_checks(admins, id) else { return ForwardState::Unowned };
    for checked in checks {
        if let Err(denial) = checked {
            return ForwardState::Paused(denial);
        }
        reactor::yield_if_needed().await;
    }
    ForwardState::passed(topology.image.forward_owner(id))
}

async fn report(messaging: Rc<Messaging>) {
    // The time since which each forward has been paused.
    let mut paused = BTreeMap::new();
    let mut dead_ends = DeadEnds::default();
    loop {
        let (topology, started) = (messaging.topology(), reactor::now());
        let (before, mut unowned, mut findings) = (std::mem::take(&mut paused), 0, Report::default());
        visit_all(&topology, &mut |Forward { id, owner, state, .. }| {
            unowned += u64::from(matches!(state, ForwardState::Unowned));
            if let ForwardState::Paused(denial) = state {
                let pause = Pause { forward: id, denial };
                let since_ms = before.get(&pause.forward).copied().unwrap_or_else(|| {
                    pause.log(&messaging.context.shard);
                    reactor::wall_clock_ms()
                });
                findings.add_finding(pause.finding(owner, since_ms));
                paused.insert(pause.forward, since_ms);
            } else if before.contains_key(&id) && messaging.context.shard.log_limiter.allows() {
                info!(forward = id.to_string(), "resumed a forward");
            }
        })
        .await;
        dead_ends.find(&topology, &mut findings).await;
        messaging.context.monitor.attention.publish("forwards", findings);
        messaging.forwards.paused.set(paused.len());
        messaging.forwards.unowned.change(messaging.forwards.unowned.get(), unowned);
        let checked = Rc::downgrade(&topology);
        drop(topology);
        reactor::sleep(FORWARD_CHECK_PAUSE.max(FORWARD_CHECK_PAUSE_FACTOR * started.elapsed())).await;
        if checked.ptr_eq(&Rc::downgrade(&messaging.topology())) {
            messaging.topology_changed().await;
        }
    }
}

reactor::metrics! {
    /// The results of the last check of all forwards. They are 0 on all shards of a node but one.
    #[derive(Debug, Default)]
    pub(crate) struct ForwardMetrics {
        unowned: Gauge => Queues Summed "corelane_forwards_unowned"
            "forwards of the whole cluster that run without an owner"
            "higher than expected: review them with `corelane forward list`";
    }
    also {
        paused: Cell<usize>,
    }
    /// The metrics of forwards on one shard at a point in time.
    #[derive(Debug)]
    pub struct ForwardSnapshot of (messaging: &Messaging) counted in messaging.forwards, {
        paused: usize = messaging.forwards.paused.get() + messaging.context.paused_forwards.count()
            => Queues Summed "corelane_forwards_paused"
            "forwards whose owner is missing or lacks a permission; a pause for one target counts only where its messages wait"
            "above 0: `corelane forward list` names the permission";
    }
}
