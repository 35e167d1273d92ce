//! The state of one leadership of a replicated partition: the epoch start marker, each follower's progress,
//! and the offsets that clients see as a result.

pub(crate) mod preparation;

use std::cell::{Cell, OnceCell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use broker_config::ids::ShardAddress;
use broker_consensus::isr::divergence::Divergence;
use broker_consensus::isr::in_sync::Isr;
use broker_consensus::isr::leader::{DurableState, IsrTracker};
use broker_consensus::isr::send_cursor::SendCursor;
use broker_controller::commands::alter_partitions::LeaderRequest;
use broker_shard::leader_status::{AppendMode, IsrHealth, LeaderStatus};
use broker_shard::limits::VISIBILITY_TIMEOUT;
use broker_shard::partition::{Leadership, Partition, Role};
use broker_shard::unreplicated::UnreplicatedAcks;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::{Instant, Priority};
use storage::types::{LeaderEpoch, LogId, Offset};
use storage::{Log, ReadError, StorageError};
use tracing::warn;
use wire::kafka::record_batch::Batches;

use self::preparation::Preparation;
use crate::limits::{HIGH_WATERMARK_STALL_TIMEOUT, SESSION_RESUME_TIMEOUT, UNREACHABLE_FOLLOWER_TIMEOUT};
use crate::verification::Verification;
use crate::{HostedReplica, ReplicaManager, leader_stream};

/// The time limit for reading the uncommitted tail. See [`LeaderState::may_continue_alone`].
const TAIL_CHECK_TIMEOUT: Duration = Duration::from_secs(10);
const TAIL_CHECK_CHUNK_BYTES: usize = 16 << 10;

/// The leader's state for one leader epoch of a replicated partition. A field that cannot be rebuilt must be carried
/// in [`crate::moves`].
pub(crate) struct LeaderState {
    pub(crate) partition: Rc<Partition>,
    pub(crate) status: Rc<LeaderStatus>,
    pub(crate) tracker: RefCell<IsrTracker>,
    pub(crate) followers: Vec<Rc<FollowerProgress>>,
    pub(crate) preferred: Cell<LogId>,
    /// Whether a preferred leader election was requested.
    pub(crate) preferred_election_requested: Cell<bool>,
    /// The replica that the reassignment removes next.
    pub(crate) next_to_remove: Cell<Option<LogId>>,
    /// The total follower lag in records, as last added to the metric.
    pub(crate) lag: Cell<u64>,
    /// For a compacted partition, the offset below which every replica has compacted.
    pub(crate) cleaned: Cell<Option<Offset>>,
    pub(crate) min_isr: Cell<usize>,
    /// The log start offset when this leadership began. Earlier leaders may have acknowledged the deletion of
    /// the records below it.
    pub(crate) initial_log_start: Offset,
    /// An offset that the high watermark has yet to reach, and since when. Used to detect stalls.
    pub(crate) commit_target: Cell<(Offset, Instant)>,
    /// Since when the high watermark and early acknowledgements have been paused so that the members of the next
    /// ISR can reach them, which they never would under steady produce traffic.
    pub(crate) paused_for_isr_change: Cell<Option<Instant>>,
    /// Since when appends have been held for a leadership handover.
    pub(crate) handover_since: Cell<Option<Instant>>,
    /// When that handover first requested the end of the leadership.
    pub(crate) resigned_at: Cell<Option<Instant>>,
    pub(crate) preparation: Preparation,
    pub(crate) started_at: Instant,
    /// The verification before a reassignment makes this the only replica.
    pub(crate) verification: Cell<Verification>,
    /// Whether the log has reported that writes wait for that verification.
    pub(crate) has_reported_wait: Cell<bool>,
    /// The verification before the only follower is discarded and rebuilt from this replica.
    pub(crate) rebuild_verification: Cell<Verification>,
    /// The result of the tail check, which starts on demand. See [`Self::may_continue_alone`].
    pub(crate) is_tail_healthy: OnceCell<Rc<Cell<bool>>>,
    /// The earliest time for the next high watermark pause or handover.
    pub(crate) not_before: Cell<Instant>,
    /// The last time at which no other leader could have done better.
    pub(crate) blameless_at: Cell<Option<Instant>>,
    /// Whether that was still so at the last check.
    pub(crate) was_blameless: Cell<bool>,
    /// The last time at which the other replicas were too few to elect a leader, and the log end offset then.
    pub(crate) last_alone: Cell<Option<(Instant, Offset)>>,
}

/// The leader's view of one follower. A field that outlives a session must be carried in [`crate::moves`].
pub(crate) struct FollowerProgress {
    pub(crate) log: LogId,
    /// The follower's shard, which changes when it moves.
    pub(crate) peer: Cell<ShardAddress>,
    pub(crate) session_id: Cell<u64>,
    pub(crate) state: Cell<SessionState>,
    /// Whether the follower has synced the epoch start marker in this session.
    pub(crate) has_marker: Cell<bool>,
    /// The follower's durable end offset. `None` until it has synced the marker.
    pub(crate) end: Cell<Option<Offset>>,
    /// The offset of the last receipt that was requested in this session.
    pub(crate) receipt_requested: Cell<Offset>,
    /// Whether the follower has been told in this session that it has caught up.
    pub(crate) sent_caught_up: Cell<bool>,
    pub(crate) start: Cell<Offset>,
    /// Whether the follower's log is empty and may end inside a batch. It would then be reset to the start of
    /// that batch, so its log start offset does not count yet.
    pub(crate) is_start_tentative: Cell<bool>,
    /// The log start offset and high watermark that were last sent to the follower.
    pub(crate) sent_offsets: Cell<(Offset, Offset)>,
    /// A leader end offset that the follower has yet to reach, and since when. Used to measure its lag in
    /// time.
    pub(crate) catch_up_target: Cell<(Offset, Instant)>,
    /// The id of the last leadership check that was sent to the follower.
    pub(crate) check_sent: Cell<u64>,
    /// The id of the last leadership check that the follower confirmed.
    pub(crate) check_confirmed: Cell<u64>,
    /// The backoff before the session is reopened after a failure.
    pub(crate) backoff: Cell<Duration>,
    /// Whether a reassignment is adding the replica and it has never been in sync.
    pub(crate) is_adding: Cell<bool>,
    /// Whether a reassignment removes the replica, now or in a later step.
    pub(crate) is_removing: Cell<bool>,
    /// Whether the follower has reported that its files have failed, and has not resumed since.
    pub(crate) is_offline: Cell<bool>,
    /// Whether the follower has reported corruption that does not stop it from following.
    pub(crate) is_corrupt: Cell<bool>,
    /// Since when the follower has not been replicating.
    pub(crate) stalled_since: Cell<Option<Instant>>,
    /// When the last session ended that was sending records and had no failure before it.
    pub(crate) interrupted_at: Cell<Option<Instant>>,
    pub(crate) producers: RefCell<ProducerSync>,
    /// The offset below which the follower has compacted.
    pub(crate) cleaned: Cell<Offset>,
    /// The minimum compaction progress that was last sent to the follower in this session.
    pub(crate) sent_cleaned: Cell<Option<Offset>>,
}

/// The state of the producer state transfer to a follower. A follower derives producer state from batches, so
/// it needs a transfer only if some batches were removed before it received them.
pub(crate) enum ProducerSync {
    UpToDate,
    /// The follower gets the leader's producer state once it has all committed records. It cannot join the
    /// ISR before that.
    Required,
    Sending(Offset, Box<dyn Iterator<Item = Vec<u8>>>),
    Sent,
}

/// The phase of a replication session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionState {
    /// There is no session. A new one is opened at this time.
    Closed(Instant),
    Opening,
    Diverged(Divergence),
    Truncating,
    Replicating(SendCursor),
    WritingMarker(SendCursor),
}

impl SessionState {
    fn has_cursor(self) -> bool {
        matches!(self, Self::Replicating(_) | Self::WritingMarker(_))
    }
}

impl FollowerProgress {
    /// Ends the session. The next one opens at `reopen_at`.
    pub(crate) fn end_session(&self, reopen_at: Instant) {
        if self.state.replace(SessionState::Closed(reopen_at)).has_cursor() && self.backoff.get().is_zero() {
            self.interrupted_at.set(Some(reactor::now()));
        }
    }

    /// Returns whether the follower is being sent records, or is expected to resume after a move of either end.
    pub(crate) fn is_following(&self) -> bool {
        self.state.get().has_cursor()
            || self.interrupted_at.get().is_some_and(|at| at.elapsed() < SESSION_RESUME_TIMEOUT)
    }
}

/// Returns the status of a leader that has yet to write its marker.
pub(crate) fn new_status(manager: &ReplicaManager, replica: &HostedReplica) -> LeaderStatus {
    let min_start_offset = replica.metadata.borrow().0.min_start_offset;
    let end = replica.partition.log.end_offset();
    LeaderStatus {
        changed_logs: Rc::clone(&manager.grown),
        append_mode: Cell::new(AppendMode::Paused),
        is_hidden: Cell::new(replica.partition.log.start_offset() < min_start_offset),
        is_established: Cell::new(false),
        is_end_known: Cell::new(false),
        is_isolated: Cell::new(false),
        isr_health: Cell::new(IsrHealth::Healthy),
        replicated_log_start: Cell::new(Offset::ZERO),
        lowest_in_sync_end: Cell::new(Offset::ZERO),
        receipts_wanted_end: Cell::new(Offset::ZERO),
        early_end: Cell::new(Offset::ZERO),
        leader_acks_end: Cell::new(if replica.partition.log.high_watermark() < end {
            end
        } else {
            Offset::ZERO
        }),
        unreplicated_acks: UnreplicatedAcks::new(Rc::clone(&manager.unreplicated)),
        checks_requested: Cell::new(0),
        checks_confirmed: Cell::new(0),
        checks_awaited: Cell::new(0),
        last_check_was_slow: Cell::new(false),
        caught_up_nodes: RefCell::default(),
        was_only_replica: replica
            .metadata
            .borrow()
            .0
            .replicas
            .iter()
            .all(|assigned| assigned.is_adding || assigned.log == replica.partition.log.id()),
        has_follower_readers: Cell::new(false),
    }
}

/// Starts leading in `epoch`. Appends are held until the epoch start marker is durable.
pub(crate) fn become_leader(manager: &Rc<ReplicaManager>, replica: &Rc<HostedReplica>, epoch: LeaderEpoch) {
    let min_start_offset = replica.metadata.borrow().0.min_start_offset;
    let status = Rc::new(new_status(manager, replica));
    replica.partition.set_leader_status(Rc::clone(&status));
    manager.shard.metrics.leader_elections.add(u64::from(epoch.0 > 0));
    let (manager, replica) = (Rc::clone(manager), Rc::clone(replica));
    let task = async move {
        let step_down = || {
            let has_others = replica.metadata.borrow().0.isr().is_some_and(|isr| isr.members().len() > 1);
            if replica.has_role(Role::Leader, epoch) && has_others && replica.try_step_down() {
                manager.request_from_controller(replica.partition.log.id(), LeaderRequest::Resign(epoch));
            }
        };
        loop {
            let mut write = pin!(write_epoch_marker(&replica, epoch, min_start_offset));
            let result = loop {
                let timeout = manager.timeouts.scale(HIGH_WATERMARK_STALL_TIMEOUT);
                if let Ok(result) = reactor::timeout(timeout, write.as_mut()).await {
                    break result;
                }
                // The disk is hung, and ISR maintenance does not cover a leader without a marker.
                step_down();
            };
            if !replica.has_role(Role::Leader, epoch) {
                return;
            }
            status.append_mode.set(if result.is_ok() {
                AppendMode::Accepting
            } else {
                AppendMode::Rejecting
            });
            replica.partition.notify_status_changed();
            match result {
                Ok(epoch_start) => {
                    return start_replication(&manager, &replica, status, epoch, epoch_start);
                }
                Err(error) if manager.shard.log_limiter.allows() => {
                    warn!(partition = %replica.partition.log.name(), %error, "replica failed to become leader");
                }
                Err(_) => {}
            }
            reactor::sleep(UNREACHABLE_FOLLOWER_TIMEOUT).await;
            step_down();
        }
    };
    reactor::spawn(Priority::Latency, "epoch-marker", task).detach();
}

async fn write_epoch_marker(
    replica: &HostedReplica,
    epoch: LeaderEpoch,
    min_start_offset: Offset,
) -> Result<Offset, StorageError> {
    // The epoch must start after the records in the bucket. Tiered storage moves the log there.
    while replica.partition.is_behind_bucket() && replica.has_role(Role::Leader, epoch) {
        reactor::sleep(crate::limits::ISR_CHECK_INTERVAL).await;
    }
    let (_guard, log) = (replica.lock.acquire(1).await, &replica.partition.log);
    // The log of a replica that has been released for a move is not fenced.
    if !replica.has_role(Role::Leader, epoch) {
        return Err(StorageError::Fenced);
    }
    if log.start_offset() < min_start_offset {
        log.delete_records(min_start_offset.min(log.flushed_offset())).await?;
    }
    log.write_epoch_marker(epoch).await?.ok_or(StorageError::Fenced)
}

/// Reads the log from the high watermark to `end`, and returns whether it is corrupt. The reads are small,
/// because thousands of partitions may do this at once.
async fn is_tail_corrupt(log: &Log, end: Offset) -> bool {
    let mut offset = log.high_watermark().max(log.start_offset());
    while offset < end {
        let bytes = match log.with_uncommitted().read(offset, TAIL_CHECK_CHUNK_BYTES, end).await {
            Ok(read) => read.into_bytes().await.unwrap_or_default(),
            Err(error) => return matches!(error, ReadError::Storage(error) if error.is_corruption()),
        };
        let last = Batches::new(bytes).map_while(Result::ok).last();
        offset =
            last.map(|batch| Offset(batch.header.next_offset())).filter(|next| *next > offset).unwrap_or(end);
        reactor::yield_if_needed().await;
    }
    false
}

/// Creates the leader state and starts replicating, once the marker is durable.
fn start_replication(
    manager: &Rc<ReplicaManager>,
    replica: &HostedReplica,
    status: Rc<LeaderStatus>,
    epoch: LeaderEpoch,
    epoch_start: Offset,
) {
    let log = &replica.partition.log;
    let Some(isr) = replica.metadata.borrow().0.isr() else { unreachable!("the leader is in the ISR") };
    let mut tracker = IsrTracker::new(log.id(), epoch, epoch_start, isr, replica.min_isr.get());
    tracker.inherit_high_watermark(log.high_watermark());
    status.is_hidden.set(false);
    replica.confirm(epoch);
    let leader = LeaderState::new(replica, status, tracker);
    if let Some((led_epoch, end)) = replica.final_end.get() {
        leader.record_final_end(replica, led_epoch, end);
    }
    start_sessions(manager, replica, leader);
}

/// Installs the state of a leadership that has begun or has moved to this shard, and contacts the followers.
pub(crate) fn start_sessions(manager: &Rc<ReplicaManager>, replica: &HostedReplica, leader: LeaderState) {
    let leader = Rc::new(leader);
    replica.leader.replace(Some(Rc::clone(&leader)));
    for follower in &leader.followers {
        leader_stream::stream_to(manager, follower.peer.get()).add(&leader, follower);
    }
    leader.update_metadata(manager, replica);
    manager.check_now(replica.partition.log.id());
}

impl LeaderState {
    /// Returns the state of a leader that knows nothing about its followers except what `tracker` holds.
    pub(crate) fn new(replica: &HostedReplica, status: Rc<LeaderStatus>, tracker: IsrTracker) -> Self {
        let (metadata, peers) = replica.metadata.borrow().clone();
        let (local_log, now, epoch_start) =
            (replica.partition.log.id(), reactor::now(), tracker.epoch_start());
        let follower = |(log, peer)| FollowerProgress {
            log,
            peer: Cell::new(peer),
            session_id: Cell::new(0),
            state: Cell::new(SessionState::Closed(now)),
            has_marker: Cell::new(false),
            end: Cell::new(None),
            receipt_requested: Cell::new(Offset::ZERO),
            sent_caught_up: Cell::new(false),
            start: Cell::new(Offset::ZERO),
            is_start_tentative: Cell::new(false),
            sent_offsets: Cell::new((Offset::ZERO, Offset::ZERO)),
            catch_up_target: Cell::new((epoch_start, now)),
            check_sent: Cell::new(0),
            check_confirmed: Cell::new(0),
            backoff: Cell::new(Duration::ZERO),
            is_adding: Cell::new(false),
            is_removing: Cell::new(false),
            is_offline: Cell::new(false),
            is_corrupt: Cell::new(false),
            stalled_since: Cell::new(None),
            interrupted_at: Cell::new(None),
            producers: RefCell::new(ProducerSync::UpToDate),
            cleaned: Cell::new(Offset::ZERO),
            sent_cleaned: Cell::new(None),
        };
        let others = metadata
            .replicas
            .iter()
            .map(|replica| replica.log)
            .zip(peers)
            .filter(|(log, _)| *log != local_log);
        Self {
            partition: Rc::clone(&replica.partition),
            status,
            tracker: RefCell::new(tracker),
            followers: others.map(follower).map(Rc::new).collect(),
            preferred: Cell::new(local_log),
            preferred_election_requested: Cell::new(false),
            next_to_remove: Cell::new(None),
            lag: Cell::new(0),
            cleaned: Cell::new(None),
            min_isr: Cell::new(replica.min_isr.get()),
            initial_log_start: replica.partition.log.start_offset(),
            commit_target: Cell::new((epoch_start, now)),
            paused_for_isr_change: Cell::new(None),
            handover_since: Cell::new(None),
            resigned_at: Cell::new(None),
            preparation: Preparation::default(),
            started_at: now,
            verification: Cell::new(Verification::NotNeeded),
            has_reported_wait: Cell::new(false),
            rebuild_verification: Cell::new(Verification::NotNeeded),
            is_tail_healthy: OnceCell::new(),
            not_before: Cell::new(now),
            blameless_at: Cell::new(None),
            was_blameless: Cell::new(false),
            last_alone: Cell::new(None),
        }
    }

    /// Returns whether this leadership is still in effect. Once it is not, nothing may be done on its behalf,
    /// because the log may be truncated.
    pub(crate) fn is_current(&self) -> bool {
        self.partition.leadership()
            == (Leadership { role: Role::Leader, epoch: self.tracker.borrow().epoch() })
    }

    /// Applies a changed ISR, reassignment, configuration or follower shard. The replica set is fixed within an epoch.
    pub(crate) fn update_metadata(self: &Rc<Self>, manager: &Rc<ReplicaManager>, replica: &HostedReplica) {
        let (metadata, peers) = replica.metadata.borrow().clone();
        self.preferred.set(metadata.replicas[0].log);
        self.next_to_remove.set(metadata.next_to_remove().map(|removed| removed.log));
        let becomes_sole_replica = metadata.reassignment.as_ref().zip(metadata.leader_replica()).is_some_and(
            |(reassignment, leader)| {
                reassignment.to == [leader.node] && reassignment.from.contains(&leader.node)
            },
        );
        if becomes_sole_replica == (self.verification.get() == Verification::NotNeeded) {
            self.verification.set(if becomes_sole_replica {
                Verification::Required
            } else {
                Verification::NotNeeded
            });
        }
        let is_requested =
            metadata.reassignment.as_ref().is_some_and(|reassignment| reassignment.from == reassignment.to);
        if !self.preferred_election_requested.replace(is_requested) && is_requested {
            self.not_before.set(reactor::now());
        }
        for (assigned, peer) in metadata.replicas.iter().zip(peers) {
            let Some(follower) = self.followers.iter().find(|follower| follower.log == assigned.log) else {
                continue;
            };
            if peer != follower.peer.get() && !is_injected(InjectedBug::MovedFollowerKeepsStream) {
                leader_stream::switch_stream(manager, self, follower, peer);
            }
            follower.is_adding.set(assigned.is_adding);
            follower.is_removing.set(metadata.is_removing(assigned));
        }
        self.min_isr.set(replica.min_isr.get());
        self.tracker.borrow_mut().set_min_isr(replica.min_isr.get());
        if let Some(isr) = metadata.isr() {
            self.tracker.borrow_mut().update_isr(&isr);
        }
        self.advance();
    }

    /// Returns whether the ISR may shrink to the leader alone.
    ///
    /// That would commit records that only the leader has. If they are corrupt, no follower could ever catch
    /// up again, even though the last other ISR member has every acknowledged record. The uncommitted tail is
    /// therefore read first, with a time limit.
    pub(crate) fn may_continue_alone(&self) -> bool {
        let (partition, epoch_start) = (Rc::clone(&self.partition), self.tracker.borrow().epoch_start());
        if self.status.is_established.get()
            || partition.log.high_watermark() >= epoch_start
            || partition.config().unclean_leader_election
        {
            return true;
        }
        let is_healthy = self.is_tail_healthy.get_or_init(|| {
            let is_healthy = Rc::new(Cell::new(false));
            let done = Rc::clone(&is_healthy);
            let reading = async move {
                if reactor::timeout(TAIL_CHECK_TIMEOUT, is_tail_corrupt(&partition.log, epoch_start))
                    .await
                    .unwrap_or(false)
                {
                    warn!(partition = %partition.log.name(), "the leader's newest records are corrupt; waiting for another replica");
                    return partition.record_corruption();
                }
                done.set(true);
            };
            reactor::spawn(Priority::Latency, "tail-check", reading).detach();
            is_healthy
        });
        is_healthy.get()
    }

    /// Records the end with which the leader of `epoch` stopped leading. The caller must [`Self::advance`].
    pub(crate) fn record_final_end(&self, replica: &HostedReplica, epoch: LeaderEpoch, end: Offset) {
        // After a timed or unclean election, this log may have other records below that offset.
        if replica.metadata.borrow().0.unproven_epoch <= epoch {
            self.tracker.borrow_mut().record_final_end(epoch, end);
        }
    }

    /// Returns whether a stopping node must stay until its successor has opened a session, and has thereby learned
    /// the end of the log. The other replicas are too few to find it out with a commit.
    pub(crate) fn owes_final_end(&self, manager: &ReplicaManager) -> bool {
        let (tracker, image) = (self.tracker.borrow(), manager.shard.image());
        let live = self.followers.iter().filter(|follower| {
            tracker.isr().contains(follower.log) && image.is_shard_live(follower.peer.get())
        });
        live.count() < self.min_isr.get()
            && manager.replica(self.partition.log.id()).is_some_and(|replica| {
                replica.session.get().is_none_or(|(.., epoch)| epoch <= tracker.epoch())
            })
    }

    /// Records that a follower that has the marker has synced up to `end`.
    pub(crate) fn record_synced(&self, follower: &FollowerProgress, end: Offset) {
        follower.end.set(follower.end.get().max(Some(end)));
        let marker_epoch = self.tracker.borrow().epoch();
        self.tracker.borrow_mut().record_durable(follower.log, DurableState { marker_epoch, end });
        self.advance();
    }

    /// Returns whether a planned leader change must wait for records that were acknowledged with `replication=async`.
    /// Only their commit ensures that every election quorum has them. Below the minimum ISR, it cannot happen.
    pub(crate) fn awaits_unreplicated_acks(&self) -> bool {
        self.partition.has_unreplicated_acks() && self.status.isr_health.get() != IsrHealth::BelowMinIsr
    }

    /// Returns whether no other ISR member is known to have all records that were acknowledged without the followers.
    /// An election without this replica would lose them.
    pub(crate) fn has_sole_records(&self) -> bool {
        let tracker = self.tracker.borrow();
        let members = self.followers.iter().filter(|follower| tracker.isr().contains(follower.log));
        let copied = members.map(|follower| follower.end.get()).max();
        copied.is_some_and(|end| {
            end.max(tracker.known_end()).unwrap_or(Offset::ZERO) < self.status.leader_acks_end.get()
        })
    }

    pub(crate) fn set_append_mode(&self, mode: AppendMode) {
        self.status.append_mode.set(mode);
        self.partition.notify_status_changed();
    }

    /// Returns whether a stopping node waits for this leader. The records that it waits for do not grow meanwhile.
    pub(crate) fn delays_shutdown(&self) -> bool {
        self.handover_since.get().is_some()
            || self.preparation.is_started()
            || self.awaits_unreplicated_acks()
    }

    /// Returns the offset below which records may have been acknowledged with `acks=1`.
    pub(crate) fn acknowledged_end(&self) -> Offset {
        self.partition.log.flushed_offset().max(self.partition.early_acked_end())
    }

    /// Advances the high watermark, the early acknowledgements, the replicated log start offset and the confirmed
    /// leadership check as far as the followers' progress allows.
    pub(crate) fn advance(&self) {
        if !self.is_current() {
            return;
        }
        let (log, mut tracker) = (&self.partition.log, self.tracker.borrow_mut());
        // Both offsets are paused by withholding the leader's own progress.
        let (is_paused, marker_epoch) = (self.paused_for_isr_change.get().is_some(), tracker.epoch());
        let end =
            if is_paused { log.flushed_offset().min(tracker.early_end()) } else { log.flushed_offset() };
        tracker.record_durable(log.id(), DurableState { marker_epoch, end });
        if !is_paused && self.status.receipts_wanted_end.get() > tracker.early_end() {
            tracker.record_received(log.id(), self.status.receipts_wanted_end.get());
        }
        if self.status.early_end.replace(tracker.early_end()) < tracker.early_end() {
            self.partition.expect_visible(tracker.early_end(), VISIBILITY_TIMEOUT);
            self.partition.notify_status_changed();
        }
        self.status.is_established.set(tracker.high_watermark().is_some());
        if let Some(committed) = tracker.known_end() {
            self.status.is_end_known.set(true);
            if committed > log.high_watermark() {
                self.partition.advance_high_watermark(committed);
                self.status.unreplicated_acks.on_commit(log.high_watermark());
            }
        }
        let in_sync = self.followers.iter().filter(|follower| tracker.isr().contains(follower.log));
        let ends = in_sync.map(|follower| follower.end.get().unwrap_or(Offset::ZERO));
        self.status.lowest_in_sync_end.set(ends.fold(log.flushed_offset(), Offset::min));
        let pending_isr =
            || tracker.pending_request().and_then(|request| tracker.isr().with_change(request.change));
        if self.status.replicated_log_start.get() < log.start_offset() {
            let quorum_start = |isr: &Isr| self.quorum_log_start(isr, isr.commit_quorum(self.min_isr.get()));
            let start = pending_isr().iter().map(quorum_start).fold(quorum_start(tracker.isr()), Offset::min);
            let start =
                if is_injected(InjectedBug::LogStartOnLeaderOnly) { log.start_offset() } else { start };
            if start > self.status.replicated_log_start.get() {
                self.status.replicated_log_start.set(start);
                self.partition.notify_status_changed();
            }
        }
        if self.status.checks_confirmed.get() < self.status.checks_requested.get() {
            let quorum_confirmed = |isr: &Isr| {
                let count = isr.commit_quorum(self.min_isr.get());
                self.quorum_value(isr, count, self.status.checks_requested.get(), |follower| {
                    follower.check_confirmed.get()
                })
                .unwrap_or(0)
            };
            let confirmed =
                pending_isr().iter().map(quorum_confirmed).fold(quorum_confirmed(tracker.isr()), u64::min);
            if confirmed > self.status.checks_confirmed.get() {
                self.status.checks_confirmed.set(confirmed);
                self.partition.notify_status_changed();
            }
        }
    }

    /// Returns the highest log start offset that at least `count` members of `isr` have reached.
    pub(crate) fn quorum_log_start(&self, isr: &Isr, count: usize) -> Offset {
        self.quorum_value(isr, count, self.partition.log.start_offset(), |follower| {
            if follower.is_start_tentative.get() { Offset::ZERO } else { follower.start.get() }
        })
        .unwrap_or(Offset::ZERO)
    }

    /// Returns the highest value that at least `count` members of `isr` have reached, or `None` if it has
    /// fewer members.
    fn quorum_value<T: Ord>(
        &self,
        isr: &Isr,
        count: usize,
        leader_value: T,
        value_of: impl Fn(&FollowerProgress) -> T,
    ) -> Option<T> {
        let others = self
            .followers
            .iter()
            .filter(|follower| isr.contains(follower.log))
            .map(|follower| value_of(follower));
        let mut values: Vec<T> = others.chain([leader_value]).collect();
        values.sort_unstable();
        values.into_iter().nth_back(count - 1)
    }
}
