//! Hands over a shard's leaderships when its node stops, and waits for that as long as waiting can help.

use std::ops::Bound;
use std::rc::Rc;
use std::time::Duration;

use broker_config::ids::NodeId;
use broker_controller::cluster::messages::NodeStatus;
use broker_shard::leader_status::AppendMode;
use broker_shard::partition::Role;
use reactor::YieldBudget;
use reactor::injected_bugs::{InjectedBug, is_injected};
use tracing::{error, warn};

use super::check_leader;
use crate::leader_state::LeaderState;
use crate::limits::{
    APPEND_PAUSE_MAX, PARTITIONS_PER_YIELD, SHUTDOWN_NOTICE_DELAY, SHUTDOWN_POLL_INTERVAL,
    SHUTDOWN_PREPARATION_TIMEOUT, SHUTDOWN_REPLICATION_TIMEOUT, SHUTDOWN_SOLE_RECORDS_TIMEOUT,
    WAITING_LEADERS_PER_CHECK,
};
use crate::{HostedReplica, ReplicaManager};

/// The stage of a partition's handover. A greater value is further from the end.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Wait {
    /// The leadership has ended with all records replicated, but the successor has not started yet.
    Election = 1,
    /// A follower must catch up, and the controller must end the leadership.
    Resignation,
    /// The partition's features are finishing their work.
    Preparation,
    /// Acknowledged records exist only here.
    Replication,
}

/// How far the handover of a partition has come.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Waiting(Wait),
    Done,
    /// Too few other nodes are running to elect a leader, as when a whole cluster stops.
    NoSuccessor,
    /// Acknowledged records exist only here, and waiting cannot change that.
    Stranded,
}

struct Handover {
    replica: Rc<HostedReplica>,
    /// The leadership at the start of the shutdown, if it had written its marker.
    first: Option<Rc<LeaderState>>,
    stage: Stage,
}

/// The other nodes that are known not to run. An unresponsive node is not among them, because it may continue.
struct StoppedNodes {
    ids: Vec<NodeId>,
    /// Whether the remaining voters are a majority.
    leave_quorum: bool,
}

impl ReplicaManager {
    /// Hands this shard's leaderships over at shutdown, and logs the remaining ones.
    ///
    /// Returns `false` if the stop acts as a failure: acknowledged records exist only here, or the shard still leads a
    /// partition that running nodes could have taken over.
    pub async fn hand_over(&self) -> bool {
        self.is_stopping.set(true);
        let mut handovers = self.start_handovers().await;
        self.wait_for_handovers(&mut handovers).await;
        self.has_stopped_waiting.set(true);
        let mut budget = YieldBudget::every(PARTITIONS_PER_YIELD);
        for handover in &handovers {
            let leader = handover.replica.leader.borrow().clone();
            if let Some(leader) = leader.filter(|leader| leader.handover_since.get().is_some()) {
                leader.set_append_mode(AppendMode::Rejecting);
            }
            budget.step().await;
        }
        report(&handovers)
    }

    async fn start_handovers(&self) -> Vec<Handover> {
        let (mut handovers, mut last) = (Vec::new(), Bound::Unbounded);
        let mut budget = YieldBudget::every(PARTITIONS_PER_YIELD);
        loop {
            let next =
                self.replicas.borrow().range((last, Bound::Unbounded)).next().map(|(_, it)| Rc::clone(it));
            let Some(replica) = next else { return handovers };
            let log = replica.partition.log.id();
            last = Bound::Excluded(log);
            let first = self.leader(log);
            if let Some(leader) = &first {
                leader.status.unreplicated_acks.close();
                check_leader(self, leader);
                self.watch(log);
            }
            if replica.partition.leadership().role == Role::Leader || replica.had_sole_records.get() {
                handovers.push(Handover { replica, first, stage: Stage::Waiting(Wait::Replication) });
            }
            budget.step().await;
        }
    }

    /// Waits while the handovers make progress, and removes the finished ones.
    async fn wait_for_handovers(&self, handovers: &mut Vec<Handover>) {
        let started = reactor::now();
        let (mut progressed_at, mut least_work, mut has_warned) = (started, usize::MAX, false);
        let mut budget = YieldBudget::every(PARTITIONS_PER_YIELD);
        loop {
            let stopped = self.stopped_nodes().await;
            let (mut work, mut longest) = (0, None);
            for handover in handovers.iter_mut() {
                handover.stage = handover.current_stage(self, &stopped);
                if let Stage::Waiting(wait) = handover.stage {
                    work += wait as usize;
                    longest = longest.max(Some(wait));
                }
                budget.step().await;
            }
            handovers.retain(|handover| handover.stage != Stage::Done);
            let Some(longest) = longest else { return };
            if work < least_work {
                (least_work, progressed_at) = (work, reactor::now());
            }
            if progressed_at.max(self.drain_progressed_at.get()).elapsed() >= self.timeout_for(longest) {
                return;
            }
            // The supervisor may kill the process before it can report a result.
            if longest == Wait::Replication && !has_warned && started.elapsed() >= SHUTDOWN_NOTICE_DELAY {
                has_warned = true;
                let partitions = handovers.iter().filter(|it| it.stage == Stage::Waiting(longest)).count();
                warn!(partitions, "delaying the shutdown until followers have all acknowledged records");
            }
            let intervals = 1 + handovers.len() / WAITING_LEADERS_PER_CHECK;
            reactor::sleep(SHUTDOWN_POLL_INTERVAL * intervals as u32).await;
        }
    }

    /// Returns how long a shutdown waits without progress.
    fn timeout_for(&self, wait: Wait) -> Duration {
        match wait {
            Wait::Election => self.timeouts.scale(2 * APPEND_PAUSE_MAX).min(SHUTDOWN_REPLICATION_TIMEOUT),
            Wait::Resignation => SHUTDOWN_REPLICATION_TIMEOUT,
            Wait::Preparation => SHUTDOWN_PREPARATION_TIMEOUT,
            Wait::Replication => SHUTDOWN_SOLE_RECORDS_TIMEOUT,
        }
    }

    async fn stopped_nodes(&self) -> StoppedNodes {
        let nodes = self.cluster.status().await.map(|status| status.nodes).unwrap_or_default();
        let image = self.shard.image();
        let is_stopped = |node: &&NodeStatus| {
            node.is_down
                || (node.left_incarnation.is_some() && node.left_incarnation == image.incarnation_of(node.id))
        };
        let voters = || nodes.iter().filter(|node| node.is_voter);
        StoppedNodes {
            ids: nodes.iter().filter(is_stopped).map(|node| node.id).collect(),
            leave_quorum: 2 * voters().filter(is_stopped).count() < voters().count(),
        }
    }
}

impl Handover {
    fn current_stage(&self, manager: &ReplicaManager, stopped: &StoppedNodes) -> Stage {
        let (replica, image) = (&self.replica, manager.shard.image());
        let (log, metadata) = (replica.partition.log.id(), &replica.metadata.borrow().0);
        let leader = replica.leader.borrow().clone();
        let is_ignored = is_injected(InjectedBug::StopsBeforeEpochMarker)
            && leader.as_ref().is_some_and(|leader| !leader.status.is_established.get());
        if manager.replica(log).is_none() || is_ignored {
            return Stage::Done;
        }
        let running = || {
            let others = metadata.replicas.iter().filter(|other| other.in_sync && other.log != log);
            others.filter(|other| !stopped.ids.contains(&other.node))
        };
        let has_sole_records = leader.as_ref().map_or(replica.had_sole_records.get(), |leader| {
            leader.has_sole_records() || leader.awaits_unreplicated_acks()
        });
        let is_leading = metadata.leader == Some(log);
        if has_sole_records {
            let may_lead = is_leading || (metadata.leader.is_none() && stopped.leave_quorum);
            let may_replicate = may_lead && running().next().is_some();
            return if may_replicate { Stage::Waiting(Wait::Replication) } else { Stage::Stranded };
        }
        if !is_leading {
            let is_needed = metadata.leader.is_none()
                || self.first.as_ref().is_some_and(|first| first.owes_final_end(manager));
            return if is_needed { Stage::Waiting(Wait::Election) } else { Stage::Done };
        }
        let electors = running().filter(|other| image.is_replica_live(other)).count();
        if !stopped.leave_quorum || metadata.isr().is_none_or(|isr| electors < isr.election_quorum()) {
            Stage::NoSuccessor
        } else if leader.is_some_and(|leader| leader.preparation.is_running()) {
            Stage::Waiting(Wait::Preparation)
        } else {
            Stage::Waiting(Wait::Resignation)
        }
    }
}

/// Logs the handovers that are not done, and returns whether none of them has failed.
fn report(handovers: &[Handover]) -> bool {
    let find = |stages: &[Stage]| {
        let mut found = handovers.iter().filter(|handover| stages.contains(&handover.stage));
        let first = found.next()?.replica.partition.log.name().to_string();
        Some((1 + found.count(), first))
    };
    if let Some((partitions, first)) = find(&[Stage::NoSuccessor]) {
        warn!(partitions, %first, "stopping as the leader of partitions that no running node can take over");
    }
    let timed_out = find(&[Stage::Waiting(Wait::Resignation), Stage::Waiting(Wait::Preparation)]);
    if let Some((partitions, first)) = &timed_out {
        error!(partitions, %first, "the handover of leaderships timed out");
    }
    let unreplicated = find(&[Stage::Stranded, Stage::Waiting(Wait::Replication)]);
    if let Some((partitions, first)) = &unreplicated {
        error!(partitions, %first, "stopping before all confirmed messages were replicated");
    }
    timed_out.is_none() && unreplicated.is_none()
}
