//! Maintains the partitions that this shard leads: shrinks and expands their ISRs, updates the status that
//! clients see, and hands over leadership. Idle partitions are skipped.
//!
//! While a node is down, no partition with a replica on it is idle. Only leaders with outstanding work are
//! therefore checked at every interval, and the others at a bounded rate. See [`Activity`].
//!
//! Requests to the controller are repeated until the metadata image reflects them. Timers only decide when a
//! change is requested; the [ISR tracker](broker_consensus::isr::leader) decides whether it is safe.

pub(crate) mod controller_requests;
mod shutdown;

use std::rc::Rc;
use std::time::Duration;

use broker_consensus::isr::in_sync::IsrChange;
use broker_consensus::isr::leader::{IsrChangeError, IsrTracker};
use broker_controller::commands::alter_partitions::LeaderRequest;
use broker_shard::leader_status::{AppendMode, IsrHealth};
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::{Instant, YieldBudget};
use storage::types::{LogId, Offset};
use tracing::warn;

use crate::leader_state::{FollowerProgress, LeaderState, ProducerSync, SessionState};
use crate::leader_stream::LeaderStream;
use crate::limits::{
    APPEND_PAUSE_MAX, ELECTION_PROGRESS_TIMEOUT, FENCED_FOLLOWER_TIMEOUT, FOLLOWER_STARTUP_GRACE_PERIOD,
    HANDOVER_RETRY_DELAY, HIGH_WATERMARK_STALL_TIMEOUT, ISR_CHECK_INTERVAL, PARTITIONS_PER_YIELD,
    REBUILD_SOURCE_REPLICAS_MIN, RESIGNATION_TIMEOUT, STREAM_RESPONSE_TIMEOUT, UNCLEAN_ELECTION_DELAY,
    UNREACHABLE_FOLLOWER_TIMEOUT, WAITING_LEADERS_PER_CHECK,
};
use crate::timeouts::ShardTimeouts;
use crate::verification::{self, Verification};
use crate::{ReplicaManager, session};

/// How soon a leader needs its next check. Appends and relevant metadata changes trigger one in any case.
enum Activity {
    /// Nothing will change without such a trigger.
    Idle,
    /// All records are committed, but the leader waits for a follower, a timeout or the controller. With many
    /// such leaders, each is checked only every few seconds.
    Waiting,
    /// Clients or followers depend on the next check.
    Active,
}

/// Runs ISR maintenance for the lifetime of the shard.
pub(crate) async fn maintain_isr(manager: Rc<ReplicaManager>) {
    let mut last_check = reactor::now();
    loop {
        let awaits_response =
            manager.outgoing.borrow().values().any(|stream| stream.waiting_since.get().is_some());
        if manager.watched.borrow().is_empty() && manager.waiting.borrow().is_empty() && !awaits_response {
            manager.maintenance_wakeup.notified().await;
        } else {
            let _ = reactor::timeout(
                ISR_CHECK_INTERVAL.saturating_sub(last_check.elapsed()),
                manager.maintenance_wakeup.notified(),
            )
            .await;
        }
        check_streams(&manager).await;
        let mut logs = manager.urgent.take();
        let is_periodic = last_check.elapsed() >= ISR_CHECK_INTERVAL;
        if is_periodic {
            logs.append(&mut manager.watched.take());
            let count = WAITING_LEADERS_PER_CHECK.saturating_sub(backlog(&manager));
            logs.extend(std::iter::from_fn(|| manager.waiting.borrow_mut().pop()).take(count));
        }
        let mut budget = YieldBudget::every(PARTITIONS_PER_YIELD);
        for log in logs {
            budget.step().await;
            let Some(leader) = manager.leader(log) else { continue };
            match check_leader(&manager, &leader) {
                Activity::Idle => continue,
                Activity::Waiting => manager.waiting.borrow_mut().push(log),
                Activity::Active => drop(manager.watched.borrow_mut().insert(log)),
            }
            verification::start_required(&manager, &leader);
        }
        // Count the interval from the end of the pass, so that long passes do not run back to back.
        if is_periodic {
            last_check = reactor::now();
        }
    }
}

/// Returns the number of this shard's changes that the controller is working on. Checks of waiting leaders may
/// result in further ones, so they are deferred. Elections that are stuck do not count.
fn backlog(manager: &ReplicaManager) -> usize {
    let is_electing = manager.elections_progressed_at.get().elapsed() < ELECTION_PROGRESS_TIMEOUT;
    manager.controller_requests.borrow().len()
        + if is_electing { manager.leaderless.borrow().len() } else { 0 }
}

/// Disconnects streams whose follower is fenced, unresponsive or restarted.
async fn check_streams(manager: &ReplicaManager) {
    let streams: Vec<_> =
        manager.outgoing.borrow().iter().map(|(peer, stream)| (*peer, Rc::clone(stream))).collect();
    for (peer, stream) in streams {
        let is_fenced = !manager.shard.image().is_shard_live(peer);
        let is_silent = stream
            .waiting_since
            .get()
            .is_some_and(|since| since.elapsed() >= manager.timeouts.scale(STREAM_RESPONSE_TIMEOUT));
        let has_restarted = stream.incarnation.get() != manager.shard.image().incarnation_of(peer.node);
        if is_fenced || is_silent || (has_restarted && !is_injected(InjectedBug::StreamOutlivesNode)) {
            stream.disconnect.notify_all();
        }
        if is_fenced != stream.fenced_since.get().is_some() {
            stream.fenced_since.set(is_fenced.then(reactor::now));
            stream
                .for_each(|leader, _| manager.check_after_stream_change(&stream, leader.partition.log.id()))
                .await;
        }
    }
}

/// A snapshot of one follower's condition.
struct FollowerView<'a> {
    follower: &'a FollowerProgress,
    timeouts: ShardTimeouts,
    in_isr: bool,
    stream: Option<Rc<LeaderStream>>,
    fenced_for: Option<Duration>,
    open_for: Option<Duration>,
    /// Whether the follower is receiving records and has the epoch start marker.
    is_replicating: bool,
    lag_time: Duration,
}

impl FollowerView<'_> {
    /// Returns whether the follower is making progress. That includes one that has not reached the marker or
    /// is queued behind other partitions, because a stalled stream would have been disconnected.
    fn is_progressing(&self) -> bool {
        let stall_timeout = self.timeouts.scale(HIGH_WATERMARK_STALL_TIMEOUT);
        match self.follower.state.get() {
            _ if self.fenced_for.is_some() || self.read_stalled_for(stall_timeout) => false,
            SessionState::Closed(_) => false,
            SessionState::Replicating(_) => true,
            _ => self.open_for > Some(self.timeouts.scale(STREAM_RESPONSE_TIMEOUT) + ISR_CHECK_INTERVAL),
        }
    }

    fn is_starting(&self) -> bool {
        self.stream.as_deref().is_some_and(LeaderStream::is_starting)
    }

    fn writable_for(&self) -> Option<Duration> {
        self.stream.as_deref().and_then(LeaderStream::writable_for)
    }

    /// Returns whether the follower is a live ISR member that has the records below `end`.
    fn has_synced(&self, end: Offset) -> bool {
        self.in_isr && self.fenced_for.is_none() && self.follower.end.get() >= Some(end)
    }

    /// Returns whether a local disk read for the follower's stream has been stalled for `duration`.
    fn read_stalled_for(&self, duration: Duration) -> bool {
        self.stream.as_deref().is_some_and(|stream| stream.read_stalled_for(duration))
    }

    fn is_nearly_caught_up(&self) -> bool {
        self.is_replicating && self.lag_time < self.timeouts.scale(UNREACHABLE_FOLLOWER_TIMEOUT)
    }

    /// Returns whether the stream has stayed open for longer than an unresponsive one would.
    fn has_lasting_stream(&self) -> bool {
        self.open_for > Some(self.timeouts.scale(STREAM_RESPONSE_TIMEOUT + UNREACHABLE_FOLLOWER_TIMEOUT))
    }
}

/// Returns how long `target` has gone unreached. If `reached` has caught up with it, the target is reset to
/// `next`.
fn time_behind(
    target: &std::cell::Cell<(Offset, Instant)>,
    reached: Option<Offset>,
    next: Offset,
) -> Duration {
    if reached >= Some(target.get().0) {
        target.set((next, reactor::now()));
    }
    target.get().1.elapsed()
}

/// Estimates a follower's end offset for the lag metric. Until the follower has synced the marker, this is
/// what it was sent.
fn estimated_end(leader: &LeaderState, follower: &FollowerProgress) -> Offset {
    let sent =
        if let SessionState::Replicating(cursor) = follower.state.get() { Some(cursor.next()) } else { None };
    follower
        .end
        .get()
        .or(sent)
        .unwrap_or(leader.tracker.borrow().epoch_start())
        .max(leader.partition.log.start_offset())
}

/// Takes a snapshot of each follower, and schedules those that have something pending.
fn observe_followers<'a>(manager: &ReplicaManager, leader: &'a LeaderState) -> Vec<FollowerView<'a>> {
    let (log, now) = (&leader.partition.log, reactor::now());
    let end = log.end_offset();
    let observe = |follower: &'_ Rc<FollowerProgress>| {
        let stream = manager.stream(follower.peer.get());
        let is_due = match follower.state.get() {
            SessionState::Closed(until) => until <= now,
            _ => {
                follower.sent_offsets.get().0 < log.start_offset()
                    || follower.sent_offsets.get().1 < log.high_watermark()
            }
        };
        let is_due = is_due || (follower.is_adding.get() && session::has_pending(leader, follower));
        stream.as_ref().filter(|_| is_due).inspect(|stream| stream.schedule(follower.log));
        let since = |at: Option<Instant>| at.map(|at| now.since(at));
        stream
            .map_or((None, None), |stream| (since(stream.fenced_since.get()), since(stream.open_since.get())))
    };
    let mut views = Vec::with_capacity(leader.followers.len());
    for follower in &leader.followers {
        let (fenced_for, open_for) = observe(follower);
        let is_replicating = matches!(follower.state.get(), SessionState::Replicating(_))
            && follower.has_marker.get()
            && fenced_for.is_none();
        let (in_isr, lag_time) = (
            leader.tracker.borrow().isr().contains(follower.log),
            time_behind(&follower.catch_up_target, follower.end.get(), end),
        );
        // A follower that keeps failing would not appear to lag while nothing is produced.
        follower.stalled_since.set(follower.stalled_since.get().or(Some(now)).filter(|_| !is_replicating));
        let stalled_for = follower.stalled_since.get().map_or(Duration::ZERO, |since| now.since(since));
        let lag_time = if stalled_for >= manager.lag_max() { stalled_for } else { lag_time };
        let stream = manager.stream(follower.peer.get());
        views.push(FollowerView {
            follower,
            timeouts: manager.timeouts.clone(),
            in_isr,
            stream,
            fenced_for,
            open_for,
            is_replicating,
            lag_time,
        });
    }
    views
}

/// Runs all checks for one leader. Returns how soon it needs the next ones.
fn check_leader(manager: &ReplicaManager, leader: &LeaderState) -> Activity {
    let log = &leader.partition.log;
    let end = log.end_offset();
    let views = observe_followers(manager, leader);
    let committed = leader.tracker.borrow().high_watermark();
    // Any advance counts as progress: followers that are far behind but catching up are no reason to step
    // down.
    let next = committed.map_or(end, |committed| Offset(committed.0 + 1).min(end));
    let stalled_for = time_behind(&leader.commit_target, committed, next);
    let followers = follower_health(manager, leader, &views, stalled_for);
    let is_isolated = manager.is_isolated()
        && manager
            .replica(log.id())
            .is_some_and(|replica| manager.may_be_replaced(&replica.metadata.borrow().0));
    if (leader.status.isr_health.replace(followers), leader.status.is_isolated.replace(is_isolated))
        != (followers, is_isolated)
    {
        leader.partition.notify_status_changed();
    }
    let lag = leader
        .followers
        .iter()
        .map(|follower| (end.0 - estimated_end(leader, follower).0).max(0) as u64)
        .sum();
    manager.shard.metrics.followers_lag.change(leader.lag.replace(lag), lag);
    let nearly_caught_up = views.iter().filter(|view| view.in_isr && view.is_nearly_caught_up());
    leader
        .status
        .caught_up_nodes
        .replace(nearly_caught_up.map(|view| view.follower.peer.get().node).collect());
    adjust_isr(manager, leader, &views, stalled_for);
    hand_over(manager, leader, &views);
    maybe_elect_self_unclean(manager, leader, &views);
    activity(manager, leader, &views)
}

fn activity(manager: &ReplicaManager, leader: &LeaderState, views: &[FollowerView<'_>]) -> Activity {
    let (log, tracker) = (&leader.partition.log, leader.tracker.borrow());
    let end = log.end_offset();
    // Only a check reopens a session after its backoff, or resumes a throttled follower.
    let needs_scheduling = |view: &FollowerView<'_>| match view.follower.state.get() {
        SessionState::Closed(until) => view.open_for.is_some() && until > reactor::now(),
        _ => session::has_pending(leader, view.follower),
    };
    if log.high_watermark() < end
        || leader.handover_since.get().is_some()
        || leader.preparation.is_started()
        || leader.paused_for_isr_change.get().is_some()
        || views.iter().any(needs_scheduling)
    {
        return Activity::Active;
    }
    let is_caught_up = |view: &FollowerView<'_>| {
        view.in_isr
            && view.is_replicating
            && view.follower.end.get() == Some(end)
            && view.follower.sent_offsets.get().1 == end
            && view.follower.start.get() >= log.start_offset()
    };
    let is_idle = tracker.pending_request().is_none()
        && leader.preferred.get() == log.id()
        && leader.next_to_remove.get().is_none()
        && tracker.isr().members().len() == 1 + views.len()
        && !leader.partition.is_corrupt()
        && leader.rebuild_verification.get() == Verification::NotNeeded
        && tracker.high_watermark() == Some(end)
        && leader.status.isr_health.get() == IsrHealth::Healthy
        && !log.is_offline()
        && !manager.has_write_fault()
        && views.iter().all(is_caught_up);
    if is_idle { Activity::Idle } else { Activity::Waiting }
}

/// Returns whether enough followers are live and responsive for `acks=all`.
fn follower_health(
    manager: &ReplicaManager,
    leader: &LeaderState,
    views: &[FollowerView<'_>],
    stalled_for: Duration,
) -> IsrHealth {
    let (log, tracker) = (&leader.partition.log, leader.tracker.borrow());
    let count = |predicate: fn(&FollowerView<'_>) -> bool| {
        1 + views.iter().filter(|view| view.in_isr && predicate(view)).count()
    };
    // A single large batch may take that long to replicate.
    let is_progressing = 1 + views.iter().filter(|view| view.in_isr && view.is_progressing()).count()
        >= tracker.isr().commit_quorum(leader.min_isr.get())
        && tracker.high_watermark().is_none_or(|committed| committed < log.flushed_offset());
    if count(|view| view.fenced_for.is_none()) < leader.min_isr.get() {
        IsrHealth::BelowMinIsr
    } else if stalled_for >= manager.timeouts.scale(HIGH_WATERMARK_STALL_TIMEOUT) && !is_progressing {
        IsrHealth::Unresponsive
    } else {
        IsrHealth::Healthy
    }
}

/// Requests the removal of failed or lagging ISR members, and the addition of followers that have caught up.
fn adjust_isr(
    manager: &ReplicaManager,
    leader: &LeaderState,
    views: &[FollowerView<'_>],
    stalled_for: Duration,
) {
    let (isr, is_being_removed) = (leader.tracker.borrow().isr().clone(), |view: &FollowerView<'_>| {
        leader.next_to_remove.get() == Some(view.follower.log)
    });
    let members = isr.members().len();
    let is_lost =
        |log: &LogId| *log != leader.partition.log.id() && views.iter().all(|view| view.follower.log != *log);
    // A leader that reaches none of several live followers is probably at fault itself. Give it time to step
    // down before it shrinks the ISR to itself.
    let is_unreachable = |view: &FollowerView<'_>| {
        view.fenced_for.is_none() && !view.is_replicating && !view.has_lasting_stream()
    };
    let suspect_self = members > 2 && views.iter().filter(|view| view.in_isr).all(is_unreachable);
    let stall_timeout = UNREACHABLE_FOLLOWER_TIMEOUT
        + if suspect_self { HIGH_WATERMARK_STALL_TIMEOUT + STREAM_RESPONSE_TIMEOUT } else { Duration::ZERO };
    let stall_timeout = manager.timeouts.scale(stall_timeout);
    let fenced_timeout = manager.timeouts.configured.scale(FENCED_FOLLOWER_TIMEOUT);
    let should_remove = |view: &&FollowerView<'_>| {
        // In an ISR of two, every commit needs both, so remove a fenced member at once. Otherwise the removal
        // can wait until the elections of a large failover are done.
        let is_gone = view.fenced_for.is_some_and(|fenced_for| {
            members == 2 || (fenced_for >= fenced_timeout && backlog(manager) < WAITING_LEADERS_PER_CHECK)
        });
        let blocks_commits = stalled_for.min(view.lag_time) >= stall_timeout && !view.is_replicating;
        view.in_isr
            && (is_gone
                || blocks_commits
                || (view.lag_time >= manager.lag_max() && !suspect_self)
                || (is_being_removed(view) && (members > 2 || is_verified(leader)))
                || view.follower.is_offline.get())
            && (members > 2
                || (leader.may_continue_alone() && !must_keep_last_member(manager, leader, view.follower)))
    };
    let mut removals: Vec<&FollowerView<'_>> = views.iter().filter(should_remove).collect();
    removals.sort_by_key(|view| view.follower.end.get());
    let has_producer_state =
        |view: &FollowerView<'_>| matches!(*view.follower.producers.borrow(), ProducerSync::UpToDate);
    let additions = views.iter().filter(|view| {
        !view.in_isr && view.is_nearly_caught_up() && has_producer_state(view) && !is_being_removed(view)
    });
    let removals =
        isr.members().iter().copied().filter(is_lost).chain(removals.iter().map(|view| view.follower.log));
    let mut needs_pause = false;
    for change in
        removals.map(IsrChange::Remove).chain(additions.map(|view| IsrChange::Add(view.follower.log)))
    {
        let lost = if let IsrChange::Remove(log) = change { Some(log).filter(is_lost) } else { None };
        // The log start offset needs a quorum just as records do, so that any election learns what was
        // deleted.
        let has_start_quorum = leader.tracker.borrow().isr().with_change(change).is_some_and(|new| {
            let needed = new.commit_quorum(lost.map_or(leader.min_isr.get(), |_| 1)).min(new.members().len());
            leader.quorum_log_start(&new, needed)
                >= leader.status.replicated_log_start.get().max(leader.initial_log_start)
        });
        let request_change = |tracker: &mut IsrTracker| match lost {
            Some(lost) => tracker.request_remove_lost(lost),
            None => tracker.request_change(change),
        };
        needs_pause |= has_start_quorum
            && matches!(
                (request_change(&mut leader.tracker.borrow_mut()), change),
                (Err(IsrChangeError::NotCaughtUp), IsrChange::Add(_))
                    | (Err(IsrChangeError::EarlyAcksAtRisk), _)
            );
    }
    let now = reactor::now();
    match leader.paused_for_isr_change.get() {
        Some(since)
            if !needs_pause || now.since(since) >= manager.shard.disk_timeout(ISR_CHECK_INTERVAL / 2) =>
        {
            leader.paused_for_isr_change.set(None);
            leader.not_before.set(now + UNREACHABLE_FOLLOWER_TIMEOUT);
            leader.advance();
        }
        None if needs_pause && now >= leader.not_before.get() => leader.paused_for_isr_change.set(Some(now)),
        _ => {}
    }
    if let Some(request) = leader.tracker.borrow().pending_request() {
        manager.request_from_controller(leader.partition.log.id(), LeaderRequest::ChangeIsr(request));
    }
}

/// Returns whether this replica's health is known, as far as a reassignment requires.
fn is_verified(leader: &LeaderState) -> bool {
    matches!(leader.verification.get(), Verification::NotNeeded | Verification::Passed)
        || leader.partition.retains_corrupt_records()
}

/// Returns whether the last other ISR member must stay, because it may have records that this replica cannot
/// read. Outside the ISR, any reassignment could delete it, so a member that is being removed stays until this
/// replica is verified, even if its node has failed.
///
/// A coordinator that has not loaded its state serves no clients, so it gains nothing by continuing alone.
fn must_keep_last_member(manager: &ReplicaManager, leader: &LeaderState, last: &FollowerProgress) -> bool {
    let (partition, is_removing) = (&leader.partition, last.is_removing.get());
    let is_loading = !partition.is_loaded()
        && manager.replica(partition.log.id()).is_some_and(|replica| replica.is_internal)
        && (is_removing || !is_injected(InjectedBug::SoleReplicaBeforeLoad));
    if partition.retains_corrupt_records() {
        (is_loading || is_removing)
            && !partition.config().unclean_leader_election
            && !is_injected(InjectedBug::ReassignmentDropsHealthyReplica)
    } else {
        let is_waiting = is_removing && !is_verified(leader) && !partition.config().unclean_leader_election;
        if is_waiting && !leader.has_reported_wait.replace(true) {
            warn!(partition = %partition.log.name(), "writes wait until the replica that a reassignment keeps is verified");
        }
        is_loading || is_waiting
    }
}

/// Returns whether stepping down would only truncate the records that `acks=1` left here. That is the case if
/// this replica has synced its part and can reach the others, but the ISR members among them are too few to
/// commit without it.
fn step_down_is_futile(leader: &LeaderState, views: &[FollowerView<'_>]) -> bool {
    let live = || views.iter().filter(|view| view.fenced_for.is_none());
    let is_overdue = leader.commit_target.get().1.elapsed() >= FOLLOWER_STARTUP_GRACE_PERIOD
        && !is_injected(InjectedBug::BlamesFollowersForever);
    // If all of this leader's streams keep timing out, its own link may be at fault, and another leader might
    // grow the ISR.
    let suspect_own_link = is_overdue && live().all(|view| !view.is_starting() && !view.has_lasting_stream());
    leader
        .tracker
        .borrow()
        .high_watermark()
        .is_none_or(|committed| committed < leader.partition.log.flushed_offset())
        && live().filter(|view| view.in_isr || suspect_own_link).count() < leader.min_isr.get()
        && live().all(|view| view.stream.as_ref().is_some_and(|stream| stream.is_reachable.get()))
        && !live().any(|view| view.read_stalled_for(FOLLOWER_STARTUP_GRACE_PERIOD))
        && !is_injected(InjectedBug::ResignsToStalledFollower)
}

/// Returns whether the ISR members that have finished starting are too few to elect another leader.
fn is_alone(leader: &LeaderState, views: &[FollowerView<'_>]) -> bool {
    views.iter().filter(|view| view.in_isr && view.fenced_for.is_none() && !view.is_starting()).count()
        < leader.tracker.borrow().isr().election_quorum()
}

/// Returns whether the high watermark has been stalled for long while another leader might have done better.
/// A follower that has just returned first gets time to catch up.
fn is_blocking_progress(
    manager: &ReplicaManager,
    leader: &LeaderState,
    views: &[FollowerView<'_>],
    is_alone: bool,
) -> bool {
    let followers = leader.status.isr_health.get();
    let followers_are_down = (followers == IsrHealth::BelowMinIsr || is_alone)
        && !is_injected(InjectedBug::ResignsToReturnedFollower);
    let is_blameless =
        followers_are_down || (followers == IsrHealth::Unresponsive && step_down_is_futile(leader, views));
    // The previous check may be seconds ago, and its result may have held until just now.
    if leader.was_blameless.replace(is_blameless) || is_blameless {
        leader.blameless_at.set(Some(reactor::now()));
    }
    followers == IsrHealth::Unresponsive
        && leader
            .blameless_at
            .get()
            .is_none_or(|at| at.elapsed() >= manager.timeouts.scale(HIGH_WATERMARK_STALL_TIMEOUT))
}

/// Returns whether returning ISR members are about to receive the records that `acks=1` left here while they
/// were down.
fn is_catching_up_returned(
    manager: &ReplicaManager,
    leader: &LeaderState,
    views: &[FollowerView<'_>],
) -> bool {
    leader.last_alone.get().is_some_and(|(at, end)| {
        !views.iter().any(|view| view.has_synced(end))
            && at.elapsed()
                < if is_draining(leader) {
                    manager.lag_max()
                } else {
                    manager.timeouts.scale(HIGH_WATERMARK_STALL_TIMEOUT)
                }
            && !is_injected(InjectedBug::CorruptLeaderResignsEarly)
    })
}

/// Returns whether the leader is corrupt, or has a write fault that a follower has not, and has replicated what it
/// can. It will abstain from the election, so records that `acks=1` left only here will be truncated.
fn is_unfit_to_lead(manager: &ReplicaManager, leader: &LeaderState, views: &[FollowerView<'_>]) -> bool {
    // A reassignment that makes this the only replica would re-elect it and restart its verification.
    let cannot_write = manager.has_write_fault() && leader.verification.get() == Verification::NotNeeded;
    let end = leader.acknowledged_end();
    (cannot_write
        && (views.iter().any(|view| view.has_synced(end) && view.writable_for().is_some())
            || is_injected(InjectedBug::FullLeaderResignsEarly)))
        || (leader.partition.retains_corrupt_records() && !is_catching_up_returned(manager, leader, views))
}

/// Returns a corrupt replica that can be rebuilt, because there are enough healthy ones.
fn replica_to_rebuild(
    manager: &ReplicaManager,
    leader: &LeaderState,
    views: &[FollowerView<'_>],
) -> Option<LogId> {
    let is_corrupt = leader.partition.is_corrupt();
    if leader.status.caught_up_nodes.borrow().len() + usize::from(!is_corrupt) < REBUILD_SOURCE_REPLICAS_MIN {
        None
    } else if is_corrupt {
        (!is_catching_up_returned(manager, leader, views)).then(|| leader.partition.log.id())
    } else {
        views
            .iter()
            .find(|view| view.follower.is_offline.get() && view.fenced_for.is_none())
            .map(|view| view.follower.log)
    }
}

/// Returns a corrupt replica that should be discarded now, with the request for that.
fn rebuild_request(
    manager: &ReplicaManager,
    leader: &LeaderState,
    views: &[FollowerView<'_>],
) -> Option<(LogId, LeaderRequest)> {
    let epoch = leader.tracker.borrow().epoch();
    let rebuild = replica_to_rebuild(manager, leader, views)
        .map(|log| (log, LeaderRequest::RebuildReplica(epoch, log)));
    rebuild.or_else(|| {
        let follower = verification::sole_follower_to_rebuild(manager, leader);
        verification::update_rebuild_verification(leader, follower.is_some());
        let log = follower.filter(|_| leader.rebuild_verification.get() == Verification::Passed)?;
        Some((log, LeaderRequest::RebuildFromVerifiedLeader(epoch, log)))
    })
}

/// Hands leadership over: to the preferred leader once it has been back for long enough or on request, and to
/// any ISR member if this replica is being removed, stopping or unhealthy.
///
/// Appends are held until the successor has every record, so that it wins the election and `acks=1` loses
/// nothing. If the epoch is not bumped in time, appends resume. An election is safe at any time, but it would then
/// repeat the work that the preparation had finished, so the leader waits much longer once it has resigned.
fn hand_over(manager: &ReplicaManager, leader: &LeaderState, views: &[FollowerView<'_>]) {
    let (log, now, epoch) = (&leader.partition.log, reactor::now(), leader.tracker.borrow().epoch());
    let members = || views.iter().filter(|view| view.in_isr && view.fenced_for.is_none());
    // This replica will abstain, so the others must form an election quorum without it.
    let others_can_elect = members().count() >= leader.tracker.borrow().isr().election_quorum();
    if others_can_elect && (manager.shard.store.is_poisoned() || log.is_offline()) {
        return manager.request_from_controller(log.id(), LeaderRequest::Resign(epoch));
    }
    let is_alone = is_alone(leader, views);
    if is_alone {
        leader.last_alone.set(Some((now, leader.acknowledged_end())));
    }
    if let Some((damaged, request)) = rebuild_request(manager, leader, views) {
        if manager.shard.log_limiter.allows() {
            warn!(partition = %log.name(), log = %damaged, "discarding a corrupt replica and rebuilding it");
        }
        return manager.request_from_controller(log.id(), request);
    }
    let must_replicate = manager.is_stopping.get() && leader.has_sole_records();
    let is_unhealthy = (is_blocking_progress(manager, leader, views, is_alone) && !must_replicate)
        || is_unfit_to_lead(manager, leader, views);
    if others_can_elect
        && is_unhealthy
        && manager.replica(log.id()).is_some_and(|replica| replica.try_step_down())
    {
        // The commit log may still work, and would acknowledge records that the successor does not get.
        if manager.has_write_fault() && !manager.shard.store.is_full() {
            leader.handover_since.set(Some(now));
            leader.status.append_mode.set(AppendMode::Paused);
        }
        return manager.request_from_controller(log.id(), LeaderRequest::Resign(epoch));
    }
    let is_successor = |view: &&FollowerView<'_>| {
        // Count no further back than this leadership: the follower may have just handed over to this leader
        // or lost the election.
        let steady_for = view.open_for.unwrap_or_default().min(now.since(leader.started_at));
        let is_eligible = if leader.next_to_remove.get() == Some(log.id()) {
            !view.follower.is_removing.get()
        } else {
            view.follower.log == leader.preferred.get()
                && !view.follower.is_corrupt.get()
                && view.writable_for().is_some_and(|writable_for| {
                    steady_for.min(writable_for) >= manager.leaders_return_after
                        || leader.preferred_election_requested.get()
                })
        };
        if manager.is_stopping.get() {
            others_can_elect && view.follower.is_following()
        } else {
            view.is_replicating && is_eligible
        }
    };
    let is_due = || {
        (must_replicate || members().any(|view| is_successor(&view)))
            && (now >= leader.not_before.get() || manager.is_stopping.get())
    };
    let has_timed_out = |paused_at: Instant| match leader.resigned_at.get() {
        Some(at) if !manager.is_stopping.get() => {
            now.since(at) >= manager.timeouts.scale(RESIGNATION_TIMEOUT)
        }
        _ => now.since(paused_at) >= manager.timeouts.scale(APPEND_PAUSE_MAX),
    };
    match leader.handover_since.get() {
        None if !is_due() => leader.preparation.abandon(),
        None if leader.preparation.start(manager, &leader.partition) => {
            leader.handover_since.set(Some(now));
            let is_leaving = manager.has_stopped_waiting.get();
            leader.set_append_mode(if is_leaving { AppendMode::Rejecting } else { AppendMode::Paused });
        }
        // A stopping node keeps holding appends, because anything that it accepted now would be stranded.
        Some(since)
            if has_timed_out(since)
                && (!manager.is_stopping.get()
                    || (is_injected(InjectedBug::StoppingLeaderResumesAppends) && !is_draining(leader))) =>
        {
            leader.handover_since.set(None);
            leader.resigned_at.set(None);
            leader.preparation.abandon();
            leader.not_before.set(now + HANDOVER_RETRY_DELAY);
            leader.set_append_mode(AppendMode::Accepting);
        }
        _ => {}
    }
    if leader.handover_since.get().is_some()
        && !leader.awaits_unreplicated_acks()
        && members().filter(is_successor).any(|view| view.follower.end.get() == Some(log.end_offset()))
    {
        // Appends may resume before the controller has bumped the epoch.
        leader.status.unreplicated_acks.close();
        leader.resigned_at.set(leader.resigned_at.get().or(Some(now)));
        manager.request_from_controller(log.id(), LeaderRequest::Resign(epoch));
    }
}

/// Requests an unclean election of this leader if the topic allows it and there is no other way forward:
/// corruption keeps the followers from reaching the marker, so the ISR cannot change, and they are too few to
/// elect another leader.
fn maybe_elect_self_unclean(manager: &ReplicaManager, leader: &LeaderState, views: &[FollowerView<'_>]) {
    let (log, tracker) = (&leader.partition.log, leader.tracker.borrow());
    let live = || views.iter().filter(|view| view.in_isr && view.fenced_for.is_none()).count();
    if leader.partition.retains_corrupt_records()
        && leader.partition.config().unclean_leader_election
        && leader.min_isr.get() == 1
        && tracker.high_watermark().is_none()
        && tracker.isr().members().len() > 1
        && live() < tracker.isr().election_quorum()
        && leader.started_at.elapsed() >= UNCLEAN_ELECTION_DELAY
        && !is_injected(InjectedBug::CorruptLeaderWaitsForever)
    {
        if manager.shard.log_limiter.allows() {
            warn!(partition = %log.name(), "a corrupt replica is continuing alone; records are lost");
        }
        manager.request_from_controller(log.id(), LeaderRequest::ElectSelfUnclean(tracker.epoch()));
    }
}

/// Returns whether the leader is sending records to the ISR that were acknowledged with `acks=1` or
/// `replication=async`, and that stepping down now could lose.
fn is_draining(leader: &LeaderState) -> bool {
    let members =
        || leader.followers.iter().filter(|follower| leader.tracker.borrow().isr().contains(follower.log));
    leader.is_current()
        && (leader.awaits_unreplicated_acks()
            || members().all(|follower| follower.end.get() < Some(leader.acknowledged_end())))
        && members().any(|follower| follower.is_following())
}
