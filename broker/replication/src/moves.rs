//! Carries the replication state of a replica that moves to another shard of its node, within one leader epoch.
//!
//! The source [drains](Leaving::drain) and [releases](Leaving::release) the replica, and the target
//! [adopts](ReplicaManager::adopt_replica) it. The other replicas see only a session that is opened again, as after a
//! reconnect. Everything that outlives a session therefore moves, including the timers that detect a failed follower.
//!
//! Safety does not depend on the checks of [`ReplicaManager::prepare_move`], because images keep arriving until the
//! release. It requires that the log loses nothing, and that the target continues with the source's metadata.

use std::rc::Rc;
use std::time::Duration;

use broker_config::ids::{NodeId, ShardAddress};
use broker_consensus::isr::leader::IsrTracker;
use broker_controller::commands::alter_partitions::LeaderRequest;
use broker_metadata::partition as described;
use broker_shard::leader_status::{AppendMode, IsrHealth, LeaderStatus};
use broker_shard::partition::{Leadership, Partition, Role};
use futures_channel::oneshot;
use futures_util::future::join_all;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::sync::Permit;
use reactor::{Instant, Priority};
use storage::types::{LeaderEpoch, LogId, Offset};

use crate::leader_state::{self, FollowerProgress, LeaderState, ProducerSync};
use crate::limits::{HIGH_WATERMARK_STALL_TIMEOUT, MOVE_DIAL_TIMEOUT, UNREACHABLE_FOLLOWER_TIMEOUT};
use crate::{HostedReplica, ReplicaManager, leader_stream};

const STOPPING: &str = "the node is shutting down";
const CHANGING_LEADER: &str = "the partition is changing its leader";
const UNHEALTHY_ISR: &str = "too few followers of the partition are responding";

/// A replica that is about to move, on its source. Dropping it abandons the move.
pub struct Leaving {
    manager: Rc<ReplicaManager>,
    log: LogId,
    /// The replica's lock, which keeps truncations and markers from starting after the drain.
    lock: Option<Permit>,
}

/// The replication state of a replica between its release and its adoption. It is empty for an unreplicated partition.
pub struct ReleasedReplica(Option<Box<ReplicaState>>);

/// The carried fields of a [`HostedReplica`].
struct ReplicaState {
    leadership: Leadership,
    log_end: Offset,
    metadata: (described::Partition, Vec<ShardAddress>),
    min_isr: usize,
    is_internal: bool,
    confirming_epoch: Option<LeaderEpoch>,
    final_end: Option<(LeaderEpoch, Offset)>,
    leaderless_since: Option<Instant>,
    last_step_down: Option<(Instant, Duration)>,
    cleaned: Offset,
    /// `None` for a follower, and for a leader without a durable marker. That leader has accepted no appends, so it
    /// starts over on the target.
    leader: Option<ReleasedLeader>,
    /// See [`resign_unless_adopted`].
    adopted_tx: oneshot::Sender<()>,
}

/// The carried fields of a [`LeaderState`]. Verifications start over.
struct ReleasedLeader {
    tracker: IsrTracker,
    status: ReleasedStatus,
    followers: Vec<ReleasedFollower>,
    preferred_election_requested: bool,
    initial_log_start: Offset,
    commit_target: (Offset, Instant),
    handover_since: Option<Instant>,
    resigned_at: Option<Instant>,
    started_at: Instant,
    not_before: Instant,
    blameless_at: Option<Instant>,
    was_blameless: bool,
    last_alone: Option<(Instant, Offset)>,
}

/// The fields of a [`LeaderStatus`] that do not follow from the tracker. The drain has completed all leadership checks,
/// and has committed the records that were acknowledged early.
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
struct ReleasedStatus {
    append_mode: AppendMode,
    is_isolated: bool,
    isr_health: IsrHealth,
    replicated_log_start: Offset,
    has_closed_unreplicated_acks: bool,
    caught_up_nodes: Vec<NodeId>,
    was_only_replica: bool,
    has_follower_readers: bool,
}

/// The fields of a [`FollowerProgress`] that outlive a session.
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
struct ReleasedFollower {
    log: LogId,
    end: Option<Offset>,
    start: Offset,
    is_start_tentative: bool,
    catch_up_target: (Offset, Instant),
    is_offline: bool,
    is_corrupt: bool,
    stalled_since: Option<Instant>,
    interrupted_at: Option<Instant>,
    needs_producers: bool,
    cleaned: Offset,
}

impl ReplicaManager {
    /// Begins the move of a local replica on its source, which keeps serving it.
    ///
    /// # Errors
    /// Returns the reason if the move would delay more important work, or could not be drained.
    pub fn prepare_move(self: &Rc<Self>, partition: &Partition) -> Result<Leaving, &'static str> {
        let log = partition.log.id();
        if self.is_stopping.get() {
            return Err(STOPPING);
        }
        self.replica(log).map_or(Ok(()), |replica| self.check_movable(&replica))?;
        Ok(Leaving { manager: Rc::clone(self), log, lock: None })
    }

    fn check_movable(&self, replica: &HostedReplica) -> Result<(), &'static str> {
        let (log, metadata) = (replica.partition.log.id(), &replica.metadata.borrow().0);
        let leader = self.leader(log);
        let accepts_appends =
            leader.as_ref().is_some_and(|leader| leader.status.append_mode.get() == AppendMode::Accepting);
        if metadata.leader.is_none_or(|leading| leading == log && !accepts_appends) {
            Err(CHANGING_LEADER)
        } else if leader.is_some_and(|leader| leader.status.isr_health.get() != IsrHealth::Healthy) {
            Err(UNHEALTHY_ISR)
        } else if replica.partition.retains_corrupt_records() || self.truncated_records.is_saving(log) {
            Err("the replica is corrupt or is being repaired")
        } else {
            Ok(())
        }
    }

    /// Prepares the target while the source still serves. For a leader, it connects to the followers' shards, so that
    /// the handshakes do not lengthen the pause. Streams that stay unused close by themselves.
    ///
    /// # Errors
    /// Returns the reason if this shard should not take the replica.
    pub async fn prepare_adoption(self: &Rc<Self>, log: LogId) -> Result<(), &'static str> {
        if self.is_stopping.get() {
            return Err(STOPPING);
        }
        if self.has_write_fault() {
            return Err("the target shard cannot store records");
        }
        let image = self.shard.image();
        let led = image.partition_of(log).filter(|(_, partition)| partition.leader == Some(log));
        let streams: Vec<_> = led
            .iter()
            .flat_map(|(_, partition)| partition.replicas.iter())
            .filter(|replica| replica.log != log && replica.in_sync && image.is_replica_live(replica))
            .map(|replica| leader_stream::stream_to(self, image.address_of(replica)))
            .collect();
        let connected = join_all(streams.iter().map(|stream| stream.wait_until_open()));
        let _ = reactor::timeout(MOVE_DIAL_TIMEOUT, connected).await;
        Ok(())
    }

    /// Resumes replicating a released replica. Call this in the same poll in which `partition` was created, with the
    /// leadership that it had on the source. [`Self::update_replica`] must follow with the newest image.
    ///
    /// # Panics
    /// If the leadership differs, or if the log has lost records.
    pub fn adopt_replica(self: &Rc<Self>, partition: &Rc<Partition>, released: ReleasedReplica) {
        let (log, Some(state)) = (partition.log.id(), released.0) else { return };
        assert!(self.replica(log).is_none(), "log {log} was replicated before its adoption");
        assert_eq!(partition.leadership(), state.leadership, "log {log} was adopted in another role");
        assert!(partition.log.end_offset() >= state.log_end, "log {log} has lost records in a move");
        let _ = state.adopted_tx.send(());
        let replica = self.add_replica(partition, state.metadata, state.min_isr, state.is_internal);
        let confirms = is_injected(InjectedBug::MoveConfirmsReplica);
        replica.confirming_epoch.set(if confirms { Some(LeaderEpoch::NONE) } else { state.confirming_epoch });
        replica.final_end.set(state.final_end);
        replica.leaderless_since.set(state.leaderless_since);
        replica.last_step_down.set(state.last_step_down);
        replica.cleaned.set(state.cleaned);
        if partition.is_corrupt() {
            self.damaged.borrow_mut().insert(log);
        }
        if let Some(leader) = state.leader {
            leader.resume(self, &replica);
        }
        self.apply_metadata(&replica);
        self.send_election_reports();
    }
}

impl Leaving {
    /// Ends a follower's session and syncs the log. On a leader, also waits until no request waits for the followers,
    /// so that every acknowledged record is committed.
    ///
    /// Call this once the partition [is leaving](Partition::is_leaving) and has staged its last append. The caller
    /// must bound the wait, and keep calling [`ReplicaManager::update_replica`] until the release.
    ///
    /// # Errors
    /// Returns the reason if the sync fails, the leadership ends, or too few followers respond.
    pub async fn drain(&mut self) -> Result<(), &'static str> {
        let Some(replica) = self.manager.replica(self.log) else { return Ok(()) };
        replica.session.set(None);
        self.lock = Some(replica.lock.acquire(1).await);
        replica.flush().await.map_err(|_| "the replica could not be synced")?;
        let Some(leader) = self.manager.leader(self.log) else { return Ok(()) };
        let (log, status) = (&replica.partition.log, &leader.status);
        while log.high_watermark() < log.end_offset()
            || status.replicated_log_start.get() < log.start_offset()
            || status.checks_confirmed.get() < status.checks_requested.get()
        {
            if !leader.is_current() {
                return Err(CHANGING_LEADER);
            }
            if status.isr_health.get() != IsrHealth::Healthy {
                return Err(UNHEALTHY_ISR);
            }
            replica.partition.status_changed().await;
        }
        Ok(())
    }

    /// Stops replicating the drained log, and returns its state. Retire the partition afterwards, in the same poll.
    #[must_use]
    pub fn release(self) -> ReleasedReplica {
        let (manager, log) = (&self.manager, self.log);
        let Some(replica) = manager.replica(log) else { return ReleasedReplica(None) };
        assert!(!replica.partition.has_unreplicated_acks(), "log {log} was not drained");
        manager.remove_replica(log);
        manager.leaderless.borrow_mut().remove(&log);
        manager.unreported.borrow_mut().remove(&log);
        let leader = replica.leader.take().inspect(|leader| manager.disconnect_leader(leader));
        let (metadata, leadership) = (replica.metadata.borrow().clone(), replica.partition.leadership());
        let (adopted_tx, adopted_rx) = oneshot::channel();
        if leadership.role == Role::Leader && metadata.0.isr().is_some_and(|isr| isr.members().len() > 1) {
            let watching = resign_unless_adopted(Rc::clone(manager), log, leadership.epoch, adopted_rx);
            reactor::spawn(Priority::Latency, "released-leader", watching).detach();
        }
        ReleasedReplica(Some(Box::new(ReplicaState {
            leadership,
            log_end: replica.partition.log.end_offset(),
            metadata,
            min_isr: replica.min_isr.get(),
            is_internal: replica.is_internal,
            confirming_epoch: replica.confirming_epoch.get(),
            final_end: replica.final_end.get(),
            leaderless_since: replica.leaderless_since.get(),
            last_step_down: replica.last_step_down.get(),
            cleaned: replica.cleaned.get(),
            leader: leader.as_deref().map(ReleasedLeader::new),
            adopted_tx,
        })))
    }
}

/// Ends the epoch of a released leader if the disk hangs or fails before its adoption. ISR maintenance does not cover
/// it meanwhile, and its node is still live.
async fn resign_unless_adopted(
    manager: Rc<ReplicaManager>,
    log: LogId,
    epoch: LeaderEpoch,
    mut adopted_rx: oneshot::Receiver<()>,
) {
    let is_leader = || {
        let image = manager.shard.image();
        image.partition_of(log).is_some_and(|(_, partition)| partition.leader_epoch == epoch)
    };
    let timeout = manager.timeouts.scale(HIGH_WATERMARK_STALL_TIMEOUT);
    if reactor::timeout(timeout, &mut adopted_rx).await.is_ok_and(|sent| sent.is_ok()) {
        return;
    }
    while is_leader() && adopted_rx.try_recv() != Ok(Some(())) {
        manager.request_from_controller(log, LeaderRequest::Resign(epoch));
        reactor::sleep(UNREACHABLE_FOLLOWER_TIMEOUT).await;
    }
}

impl ReleasedLeader {
    fn new(leader: &LeaderState) -> Self {
        Self {
            tracker: leader.tracker.borrow().for_other_shard(),
            status: ReleasedStatus::new(&leader.status),
            followers: leader.followers.iter().map(|follower| ReleasedFollower::new(follower)).collect(),
            preferred_election_requested: leader.preferred_election_requested.get(),
            initial_log_start: leader.initial_log_start,
            commit_target: leader.commit_target.get(),
            handover_since: leader.handover_since.get(),
            resigned_at: leader.resigned_at.get(),
            started_at: leader.started_at,
            not_before: leader.not_before.get(),
            blameless_at: leader.blameless_at.get(),
            was_blameless: leader.was_blameless.get(),
            last_alone: leader.last_alone.get(),
        }
    }

    /// Continues the leadership without a new marker.
    fn resume(self, manager: &Rc<ReplicaManager>, replica: &HostedReplica) {
        replica.last_epoch_as_leader.set(Some(self.tracker.epoch()));
        let status = Rc::new(self.status.restore(leader_state::new_status(manager, replica)));
        replica.partition.set_leader_status(Rc::clone(&status));
        let leader = LeaderState {
            preferred_election_requested: self.preferred_election_requested.into(),
            initial_log_start: self.initial_log_start,
            commit_target: self.commit_target.into(),
            handover_since: self.handover_since.into(),
            resigned_at: self.resigned_at.into(),
            started_at: self.started_at,
            not_before: self.not_before.into(),
            blameless_at: self.blameless_at.into(),
            was_blameless: self.was_blameless.into(),
            last_alone: self.last_alone.into(),
            ..LeaderState::new(replica, status, self.tracker)
        };
        // A reassignment can reorder the replicas within an epoch.
        for follower in &leader.followers {
            let Some(released) = self.followers.iter().find(|released| released.log == follower.log) else {
                unreachable!("the replica set is fixed within an epoch")
            };
            released.restore(follower);
        }
        leader_state::start_sessions(manager, replica, leader);
    }
}

impl ReleasedStatus {
    fn new(status: &LeaderStatus) -> Self {
        Self {
            append_mode: status.append_mode.get(),
            is_isolated: status.is_isolated.get(),
            isr_health: status.isr_health.get(),
            replicated_log_start: status.replicated_log_start.get(),
            has_closed_unreplicated_acks: status.unreplicated_acks.is_closed(),
            caught_up_nodes: status.caught_up_nodes.borrow().clone(),
            was_only_replica: status.was_only_replica,
            has_follower_readers: status.has_follower_readers.get(),
        }
    }

    fn restore(self, new: LeaderStatus) -> LeaderStatus {
        if self.has_closed_unreplicated_acks {
            new.unreplicated_acks.close();
        }
        LeaderStatus {
            append_mode: self.append_mode.into(),
            is_hidden: false.into(),
            is_isolated: self.is_isolated.into(),
            isr_health: self.isr_health.into(),
            replicated_log_start: self.replicated_log_start.into(),
            caught_up_nodes: self.caught_up_nodes.into(),
            was_only_replica: self.was_only_replica,
            has_follower_readers: self.has_follower_readers.into(),
            ..new
        }
    }
}

impl ReleasedFollower {
    fn new(follower: &FollowerProgress) -> Self {
        follower.end_session(reactor::now());
        Self {
            log: follower.log,
            end: follower.end.get(),
            start: follower.start.get(),
            is_start_tentative: follower.is_start_tentative.get(),
            catch_up_target: follower.catch_up_target.get(),
            is_offline: follower.is_offline.get(),
            is_corrupt: follower.is_corrupt.get(),
            stalled_since: follower.stalled_since.get(),
            interrupted_at: follower.interrupted_at.get(),
            needs_producers: !matches!(*follower.producers.borrow(), ProducerSync::UpToDate),
            cleaned: follower.cleaned.get(),
        }
    }

    fn restore(&self, follower: &FollowerProgress) {
        follower.end.set(self.end);
        follower.start.set(self.start);
        follower.is_start_tentative.set(self.is_start_tentative);
        follower.catch_up_target.set(self.catch_up_target);
        follower.is_offline.set(self.is_offline);
        follower.is_corrupt.set(self.is_corrupt);
        follower.stalled_since.set(self.stalled_since);
        follower.interrupted_at.set(self.interrupted_at);
        follower.cleaned.set(self.cleaned);
        if self.needs_producers {
            follower.producers.replace(ProducerSync::Required);
        }
    }
}
