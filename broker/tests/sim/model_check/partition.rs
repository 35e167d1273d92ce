//! A model of one partition on three or four nodes, with zombie leaders, crashes, lost disks, disks that
//! are restored from a snapshot, ISR changes and [timed elections](timed).
//!
//! The controller's state is global, as the quorum guarantees. Followers sync immediately, except with
//! [early acknowledgements](early_acks), and their reports arrive immediately.

mod early_acks;
mod known_end;
mod timed;

use broker_consensus::isr::divergence::{Divergence, EpochHistory, find_divergence};
use broker_consensus::isr::election::{Election, ElectionReport, ElectionResult};
use broker_consensus::isr::in_sync::{Isr, IsrChange};
use broker_consensus::isr::leader::{DurableState, IsrTracker};
use broker_consensus::isr::send_cursor::{SendCursor, SendItem};
use reactor::injected_bugs::InjectedBug;
use storage::types::{LeaderEpoch, LogId, Offset};

use super::model_checker::{Model, Transitions, assert_safe, assert_violated};
use early_acks::EarlyAcks;
use known_end::KnownEnds;
use timed::Wait;

/// A requirement of the replication rules that storage or the controller violates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Fault {
    AcceptsFromOldLeader,
    ForgetsEpochBump,
    KeepsLeadingAfterRestart,
    EmptyDiskKeepsLogId,
    EmptyDiskLeavesIsr,
    TruncationForgetsMarker,
    UnknownEpochStays,
    KeepsReportAfterRestart,
    MarkerConfirmsReplica,
    WaitNeverEnds,
    TimedElectionUnmarked,
    LossJudgedByMarker,
    ReportsBeforeSync,
    OutdatedWatermarkTrusted,
    AnyFormerLeaderTrusted,
    FinalEndBeforeFence,
    FinalEndWithoutKnownEnd,
}

/// The remaining budget of events, and the model's options.
#[derive(Clone, Copy, Hash)]
#[expect(clippy::struct_excessive_bools, reason = "the options are independent")]
struct Bounds {
    /// The highest leader epoch to explore.
    epoch: i32,
    records: u8,
    crashes: u8,
    wipes: u8,
    /// How many times a replica's disk is copied. The replica may restart from that copy at any later time.
    snapshots: u8,
    changes: u8,
    min_isr: usize,
    /// Whether a leader's append becomes durable in a separate step, rather than immediately.
    separate_sync: bool,
    /// Whether applying an epoch bump and reporting are separate steps, rather than one atomic election.
    stepwise_election: bool,
    /// Whether the partition has `durability=async`.
    acks_early: bool,
    /// Whether replicas exchange the [ends](known_end) that they know.
    reports_ends: bool,
    wait: Wait,
    fault: Option<Fault>,
}

const SMALL: Bounds = Bounds {
    epoch: 3,
    records: 1,
    crashes: 0,
    wipes: 0,
    snapshots: 0,
    changes: 0,
    min_isr: 1,
    separate_sync: false,
    stepwise_election: false,
    acks_early: false,
    reports_ends: false,
    wait: Wait::Unlimited,
    fault: None,
};

/// A model of a log in storage.
#[derive(Clone, Hash)]
struct Replica {
    id: LogId,
    records: Vec<(LeaderEpoch, u8)>,
    synced: usize,
    epochs: Vec<(LeaderEpoch, Offset)>,
    marker_epoch: LeaderEpoch,
    /// The replica accepts nothing from earlier epochs.
    fence: LeaderEpoch,
    tracker: Option<IsrTracker>,
    session: Option<(LeaderEpoch, SendCursor)>,
    /// With an unlimited wait and no early acknowledgements, only a restored replica is unconfirmed. Other
    /// restarts would merely rule out some elections.
    is_confirmed: bool,
    ends: KnownEnds,
}

impl Replica {
    fn new(id: usize, fence: LeaderEpoch) -> Self {
        let (records, epochs) = Default::default();
        Self {
            id: LogId(id as u64),
            records,
            synced: 0,
            epochs,
            marker_epoch: LeaderEpoch::NONE,
            fence,
            tracker: None,
            session: None,
            is_confirmed: true,
            ends: KnownEnds::default(),
        }
    }

    fn end(&self) -> Offset {
        Offset(self.records.len() as i64)
    }

    fn on_disk(&self) -> DurableState {
        DurableState { marker_epoch: self.marker_epoch, end: Offset(self.synced as i64) }
    }

    fn begin_epoch(&mut self, epoch: LeaderEpoch) {
        let end = self.end();
        if self.epochs.last().is_none_or(|(latest, _)| *latest < epoch) {
            self.epochs.retain(|(_, start)| *start < end);
            self.epochs.push((epoch, end));
        }
    }

    fn truncate(&mut self, to: Offset) {
        self.records.truncate(to.0 as usize);
        self.synced = self.records.len();
        self.epochs.retain(|(_, start)| *start < to);
    }

    /// Fences all epochs before `epoch`, which the replica has just learned of.
    fn fence_before(&mut self, epoch: LeaderEpoch, bounds: Bounds) {
        if epoch > self.fence {
            self.record_final_end(bounds);
            (self.fence, self.tracker, self.session) = (epoch, None, None);
            if !bounds.acks_early {
                self.synced = self.records.len();
            }
        }
    }

    /// Returns only the last epoch before `before`, which forces the leader to ask repeatedly.
    fn history(&self, before: LeaderEpoch) -> EpochHistory<'_> {
        let count = self.epochs.partition_point(|(epoch, _)| *epoch < before);
        let end = self.epochs.get(count).map_or(self.end(), |(_, start)| *start);
        EpochHistory {
            start: Offset::ZERO,
            epochs: &self.epochs[count.saturating_sub(1)..count],
            end,
            has_older: count > 1,
        }
    }
}

#[derive(Clone, Hash)]
struct Partition {
    replicas: Vec<Replica>,
    /// The leader epoch according to the metadata.
    epoch: LeaderEpoch,
    isr: Isr,
    election: Option<Election>,
    /// The leader of that epoch, and whether it has started leading.
    elected: Option<(LogId, bool)>,
    committed: Vec<u8>,
    /// The epoch of the latest election that was allowed to lose records.
    unproven_epoch: LeaderEpoch,
    /// The records that were acknowledged before that epoch, one bit for each value.
    at_risk: u8,
    early: EarlyAcks,
    /// The highest end that the leader of each epoch has reported.
    reported_ends: [u8; 6],
    /// The index of a replica, and the state in which it would restart from its snapshot.
    snapshot: Option<(usize, Replica)>,
    bounds: Bounds,
}

#[derive(Debug)]
#[allow(dead_code, reason = "the fields are only printed")]
enum Step {
    Append(usize),
    Sync(usize),
    Replicate(usize, usize),
    SendHighWatermark(usize, usize),
    SendFinalEnd(usize, usize),
    Crash(usize),
    LoseDisk(usize),
    TakeSnapshot(usize),
    RestoreSnapshot,
    RequestIsrChange(usize, IsrChange),
    CommitIsrChange,
    LearnIsr(usize),
    BumpEpoch,
    LearnEpochBump(usize),
    Report(usize),
    Elect(LogId),
    BecomeLeader(usize),
    /// A whole election in one step, among the replicas in the bit mask.
    Election(u32, LogId),
}

type CheckResult = Result<(), String>;

impl Partition {
    /// Creates `count` replicas, of which the first `members` are in sync. The first one leads.
    fn new(count: usize, members: usize, bounds: Bounds) -> Self {
        let (epoch, isr) = (LeaderEpoch(1), Isr::new(0, (0..members as u64).map(LogId)).unwrap());
        let replicas = (0..count).map(|id| Replica::new(id, epoch)).collect();
        let mut first = Self {
            replicas,
            epoch,
            isr,
            election: None,
            elected: None,
            committed: Vec::new(),
            unproven_epoch: LeaderEpoch::NONE,
            at_risk: 0,
            early: EarlyAcks::default(),
            reported_ends: [0; 6],
            snapshot: None,
            bounds,
        };
        first.lead(0);
        first
    }

    fn has_fault(&self, fault: Fault) -> bool {
        self.bounds.fault == Some(fault)
    }

    fn push_step(
        &self,
        step: Step,
        out: &mut Transitions<Self>,
        change: impl FnOnce(&mut Self) -> CheckResult,
    ) {
        let mut next = self.clone();
        let checked =
            change(&mut next).and_then(|()| next.commit()).and_then(|()| next.check_majorities_recover());
        out.push((step, checked.map(|()| next)));
    }

    /// Like [`Self::push_step`], for a change that has no checks of its own.
    fn push_infallible_step(&self, step: Step, out: &mut Transitions<Self>, change: impl FnOnce(&mut Self)) {
        self.push_step(step, out, |next| {
            change(next);
            Ok(())
        });
    }

    /// Delivers all progress to the leaders and checks the records that they acknowledge.
    fn commit(&mut self) -> CheckResult {
        for index in 0..self.replicas.len() {
            let Some(mut leader) = self.replicas[index].tracker.take() else { continue };
            for (other, replica) in self.replicas.iter().enumerate() {
                if other == index || replica.session.is_some_and(|(epoch, _)| epoch == leader.epoch()) {
                    leader.record_durable(replica.id, replica.on_disk());
                    if self.bounds.acks_early {
                        leader.record_received(replica.id, replica.end());
                    }
                }
            }
            self.early.record_acks(&leader, &self.replicas[index].records)?;
            let count = leader.high_watermark().map_or(0, |below| below.0 as usize);
            let mut values: Vec<u8> =
                self.replicas[index].records[..count].iter().map(|(_, value)| *value).collect();
            if leader.epoch() < self.unproven_epoch {
                self.put_at_risk(std::mem::take(&mut values));
            }
            if values.iter().zip(&self.committed).any(|(one, other)| one != other) {
                return Err(format!(
                    "{values:?} is acknowledged, which conflicts with the earlier {:?}",
                    self.committed
                ));
            }
            self.committed.extend(values.into_iter().skip(self.committed.len()));
            self.replicas[index].tracker = Some(leader);
        }
        self.check_known_ends()
    }

    fn lead(&mut self, index: usize) {
        let replica = &mut self.replicas[index];
        replica.begin_epoch(self.epoch);
        (replica.marker_epoch, replica.synced) = (self.epoch, replica.records.len());
        replica.is_confirmed = true;
        replica.tracker = Some(IsrTracker::new(
            replica.id,
            self.epoch,
            replica.end(),
            self.isr.clone(),
            self.bounds.min_isr,
        ));
        replica.inherit_end(self.bounds);
        self.elected = Some((replica.id, true));
    }

    fn bump_epoch(&mut self) {
        self.epoch.0 += 1;
        (self.election, self.elected) = (Some(self.new_election()), None);
    }

    fn report(&mut self, index: usize, is_candidate: bool) {
        let syncs = self.bounds.acks_early && !self.has_fault(Fault::ReportsBeforeSync);
        let replica = &mut self.replicas[index];
        if syncs && is_candidate {
            replica.synced = replica.records.len();
        }
        let end = if is_candidate { replica.on_disk().end } else { replica.end() };
        let report = ElectionReport {
            image_version: replica.fence.0 as u64,
            durable: DurableState { end, ..replica.on_disk() },
            start: Offset::ZERO,
            is_confirmed: replica.is_confirmed,
            is_candidate,
        };
        self.election.as_mut().unwrap().report(replica.id, report);
    }

    fn elect(&mut self, ElectionResult { log, is_timed, .. }: ElectionResult) -> CheckResult {
        if is_timed && self.bounds.wait == Wait::EndsAndReportsLoss {
            self.unproven_epoch = self.epoch;
            let committed = std::mem::take(&mut self.committed);
            self.put_at_risk(committed);
        }
        (self.election, self.elected) = (None, Some((log, false)));
        let Some(index) = self.replicas.iter().position(|replica| replica.id == log) else { return Ok(()) };
        if self.bounds.acks_early {
            self.check_early_acks(index, is_timed)?;
        }
        let replica = &self.replicas[index];
        let values: Vec<u8> = replica.records[..replica.synced].iter().map(|(_, value)| *value).collect();
        if values.starts_with(&self.committed) {
            Ok(())
        } else {
            Err(format!("{:?} was acknowledged, but the new leader has {values:?}", self.committed))
        }
    }

    /// Returns every replica that the controller could elect under some ranking.
    fn winners(&self) -> impl Iterator<Item = ElectionResult> {
        let wins = |log: &LogId| {
            self.election
                .as_ref()
                .and_then(|election| election.winner(|other| other != *log))
                .filter(|won| won.log == *log)
        };
        self.isr.members().iter().filter_map(wins)
    }

    /// Has the leader open a session with a follower, or send it the next item.
    fn replicate(&mut self, from: &Replica, leader: &IsrTracker, to: usize) -> CheckResult {
        let (epoch, fault, follower) = (leader.epoch(), self.bounds.fault, &mut self.replicas[to]);
        follower.fence_before(epoch, self.bounds);
        if let Some((_, mut cursor)) = follower.session.filter(|(session_epoch, _)| *session_epoch == epoch) {
            match cursor.pending(leader.epoch_start(), from.end()) {
                Some(SendItem::EpochMarker) => {
                    if follower.end() >= leader.epoch_start() {
                        follower.begin_epoch(epoch);
                    }
                    follower.marker_epoch = follower.marker_epoch.max(epoch);
                    follower.synced = follower.records.len();
                    cursor.sent(&SendItem::EpochMarker);
                }
                Some(SendItem::Records(offsets)) => {
                    let record = from.records[offsets.start.0 as usize];
                    follower.begin_epoch(record.0);
                    follower.records.push(record);
                    follower.synced += usize::from(!self.bounds.acks_early);
                    cursor.sent(&SendItem::Records(offsets.start..follower.end()));
                }
                None => {}
            }
            follower.session = Some((epoch, cursor));
            let is_caught_up = leader.has_all_acknowledged(follower.id, cursor.next())
                || fault == Some(Fault::MarkerConfirmsReplica);
            follower.is_confirmed |= follower.marker_epoch == epoch && is_caught_up;
            return Ok(());
        }
        let leader_history =
            EpochHistory { start: Offset::ZERO, epochs: &from.epochs, end: from.end(), has_older: false };
        let mut before = LeaderEpoch(i32::MAX);
        let truncate_at = loop {
            match find_divergence(leader_history, follower.history(before)) {
                Divergence::NeedOlderEpochs(oldest) => before = oldest,
                Divergence::Truncate(at) | Divergence::Reset(at) => break at,
            }
        };
        self.check_loss_is_reported(epoch, &self.replicas[to], truncate_at)?;
        let follower = &mut self.replicas[to];
        if truncate_at < follower.end() || fault != Some(Fault::UnknownEpochStays) {
            follower.truncate(truncate_at);
        }
        if fault == Some(Fault::TruncationForgetsMarker) {
            follower.marker_epoch = follower.epochs.last().map_or(LeaderEpoch::NONE, |(epoch, _)| *epoch);
        }
        (follower.synced, follower.session) =
            (follower.records.len(), Some((epoch, SendCursor::new(truncate_at))));
        if from.records.starts_with(&follower.records) {
            Ok(())
        } else {
            Err(format!(
                "the follower keeps {:?}, which is not a prefix of {:?}",
                follower.records, from.records
            ))
        }
    }

    fn leader_steps(&self, index: usize, leader: &IsrTracker, out: &mut Transitions<Self>) {
        let (replica, bounds) = (&self.replicas[index], self.bounds);
        if bounds.records > 0 {
            self.push_step(Step::Append(index), out, |next| {
                next.bounds.records -= 1;
                next.replicas[index].records.push((leader.epoch(), bounds.records));
                next.replicas[index].synced += usize::from(!bounds.separate_sync);
                Ok(())
            });
        }
        for (to, follower) in self.replicas.iter().enumerate().filter(|(to, _)| *to != index) {
            let is_open = follower.fence <= leader.epoch()
                || (self.has_fault(Fault::AcceptsFromOldLeader) && follower.marker_epoch <= leader.epoch());
            if is_open && follower.tracker.is_none() || follower.fence < leader.epoch() {
                self.push_step(Step::Replicate(index, to), out, |next| next.replicate(replica, leader, to));
            }
        }
        let additions = self.replicas.iter().map(|replica| IsrChange::Add(replica.id));
        for change in additions
            .chain(leader.isr().members().iter().copied().map(IsrChange::Remove))
            .filter(|_| bounds.changes > 0)
        {
            let mut requesting = leader.clone();
            if requesting.request_change(change).is_ok() {
                self.push_step(Step::RequestIsrChange(index, change), out, |next| {
                    (next.replicas[index].tracker, next.bounds.changes) =
                        (Some(requesting), bounds.changes - 1);
                    Ok(())
                });
            }
        }
        if let Some(isr) =
            leader.pending_request().and_then(|request| self.isr.apply_request(self.epoch, request))
        {
            self.push_infallible_step(Step::CommitIsrChange, out, |next| next.isr = isr);
        }
        if leader.epoch() == self.epoch && leader.isr().version < self.isr.version {
            self.push_infallible_step(Step::LearnIsr(index), out, |next| {
                next.replicas[index].tracker.as_mut().unwrap().update_isr(&self.isr);
            });
        }
    }

    fn crash(&mut self, index: usize) {
        self.bounds.crashes -= 1;
        if self.bounds.acks_early {
            self.drop_unsynced(index);
        }
        let keeps_leading = self.has_fault(Fault::KeepsLeadingAfterRestart)
            && self.elected == Some((self.replicas[index].id, true));
        let forgets = self.has_fault(Fault::ForgetsEpochBump);
        let replica = &mut self.replicas[index];
        replica.records.truncate(replica.synced);
        let epoch_start = replica.tracker.take().map(|leader| leader.epoch_start());
        (replica.session, replica.ends.final_end) = (None, None);
        replica.is_confirmed &= self.bounds.wait == Wait::Unlimited;
        if forgets {
            replica.fence = replica.marker_epoch;
        }
        if let Some(epoch_start) = epoch_start.filter(|_| keeps_leading) {
            replica.tracker = Some(IsrTracker::new(
                replica.id,
                self.epoch,
                epoch_start,
                self.isr.clone(),
                self.bounds.min_isr,
            ));
            self.replicas.iter_mut().for_each(|other| other.session = None);
        }
    }

    fn wipe(&mut self, index: usize) {
        self.bounds.wipes -= 1;
        let old = self.replicas[index].id;
        let id = if self.has_fault(Fault::EmptyDiskKeepsLogId) {
            index
        } else {
            old.0 as usize + self.replicas.len()
        };
        self.replicas[index] = Replica::new(id, self.epoch);
        if self.has_fault(Fault::EmptyDiskLeavesIsr) {
            let others = self.isr.members().iter().copied().filter(|member| *member != old);
            self.isr = Isr::new(self.isr.version, others).unwrap_or(self.isr.clone());
        }
    }

    fn take_snapshot(&mut self, index: usize) {
        self.bounds.snapshots -= 1;
        let mut copy = self.replicas[index].clone();
        copy.records.truncate(copy.synced);
        (copy.tracker, copy.session, copy.fence, copy.is_confirmed) = (None, None, LeaderEpoch::NONE, false);
        copy.ends.final_end = None;
        self.snapshot = Some((index, copy));
    }

    fn restore_snapshot(&mut self) {
        let (index, copy) = self.snapshot.take().unwrap();
        self.replicas[index] = copy;
        self.register_restart(index);
    }

    /// Registers a restarted node, which gives it the current metadata, ends its leadership and invalidates its
    /// report.
    fn register_restart(&mut self, index: usize) {
        self.elected.take_if(|(log, _)| *log == self.replicas[index].id);
        self.replicas[index].fence = self.epoch;
        if self.election.is_some() && !self.has_fault(Fault::KeepsReportAfterRestart) {
            self.election = Some(self.new_election());
        }
    }

    fn controller_steps(&self, out: &mut Transitions<Self>) {
        for won in self.winners() {
            self.push_step(Step::Elect(won.log), out, |next| next.elect(won));
        }
        if self.epoch.0 == self.bounds.epoch {
            return;
        }
        if self.bounds.stepwise_election {
            return self.push_infallible_step(Step::BumpEpoch, out, Self::bump_epoch);
        }
        // One more report matters only if a replica is unconfirmed. It may come from one that cannot lead.
        let (count, quorum) = (self.replicas.len(), self.isr.election_quorum());
        let is_any_unconfirmed = self.replicas.iter().any(|replica| !replica.is_confirmed);
        let of_size =
            move |size: usize| (1..1_u32 << count).filter(move |set| set.count_ones() as usize == size);
        let larger = of_size(quorum + 1).filter(|_| is_any_unconfirmed).flat_map(|reporters| {
            (0..count).map(Some).chain([None]).map(move |stopping| (reporters, stopping))
        });
        for (reporters, stopping) in of_size(quorum).map(|reporters| (reporters, None)).chain(larger) {
            let mut bumped = self.clone();
            bumped.bump_epoch();
            for index in (0..count).filter(|index| reporters >> index & 1 == 1) {
                bumped.replicas[index].fence_before(bumped.epoch, self.bounds);
                bumped.report(index, stopping != Some(index));
            }
            for won @ ElectionResult { log, .. } in bumped.winners() {
                let index = self.replicas.iter().position(|replica| replica.id == log).unwrap();
                bumped.push_step(Step::Election(reporters, log), out, |next| {
                    next.elect(won).map(|()| next.lead(index))
                });
            }
        }
    }
}

impl Model for Partition {
    type Step = Step;

    fn transitions(&self) -> Transitions<Self> {
        let mut out = Vec::new();
        for (index, replica) in self.replicas.iter().enumerate() {
            if let Some(leader) = &replica.tracker {
                self.leader_steps(index, leader, &mut out);
                self.known_end_steps(index, leader, &mut out);
            }
            if replica.synced < replica.records.len() {
                self.push_infallible_step(Step::Sync(index), &mut out, |next| {
                    next.replicas[index].synced = replica.records.len();
                });
            }
            if self.bounds.crashes > 0 {
                self.push_infallible_step(Step::Crash(index), &mut out, |next| next.crash(index));
            }
            if self.bounds.wipes > 0 {
                self.push_infallible_step(Step::LoseDisk(index), &mut out, |next| next.wipe(index));
            }
            if self.bounds.snapshots > 0 {
                self.push_infallible_step(Step::TakeSnapshot(index), &mut out, |next| {
                    next.take_snapshot(index);
                });
            }
            if self.bounds.stepwise_election && replica.fence < self.epoch {
                self.push_infallible_step(Step::LearnEpochBump(index), &mut out, |next| {
                    next.replicas[index].fence_before(self.epoch, self.bounds);
                });
            }
            if self.election.is_some() {
                self.push_infallible_step(Step::Report(index), &mut out, |next| next.report(index, true));
            }
            if self.elected == Some((replica.id, false)) && replica.fence == self.epoch {
                self.push_infallible_step(Step::BecomeLeader(index), &mut out, |next| next.lead(index));
            }
        }
        if self.snapshot.is_some() {
            self.push_infallible_step(Step::RestoreSnapshot, &mut out, Self::restore_snapshot);
        }
        self.controller_steps(&mut out);
        out
    }

    fn has_progressed(&self) -> bool {
        !self.committed.is_empty()
    }
}

#[test]
fn acknowledged_records_are_never_lost() {
    assert_safe(&Partition::new(
        3,
        3,
        Bounds { epoch: 2, crashes: 1, separate_sync: true, stepwise_election: true, ..SMALL },
    ));
    assert_safe(&Partition::new(3, 3, Bounds { epoch: 2, changes: 2, ..SMALL }));
    assert_safe(&Partition::new(3, 3, Bounds { records: 2, ..SMALL }));
}

/// An ISR of one has no other copy of its records, so `min.insync.replicas` is 2.
const RESTORED: Bounds = Bounds { epoch: 2, snapshots: 1, min_isr: 2, ..SMALL };

#[test]
fn restored_snapshot_loses_records_only_if_restarted_replicas_are_trusted() {
    for model in [
        Partition::new(3, 2, Bounds { changes: 1, ..RESTORED }),
        Partition::new(3, 3, Bounds { changes: 1, ..RESTORED }),
        Partition::new(3, 3, Bounds { epoch: 3, ..RESTORED }),
        Partition::new(2, 2, Bounds { stepwise_election: true, ..RESTORED }),
    ] {
        assert_violated(Some(InjectedBug::RestartedReplicaTrusted), &model);
        assert_safe(&model);
    }
}

#[test]
fn isr_grows_to_min_isr_and_pair_survives_dead_member() {
    assert_safe(&Partition::new(3, 1, Bounds { epoch: 1, changes: 2, min_isr: 3, ..SMALL }));
    let mut alone = Partition::new(2, 2, Bounds { epoch: 2, changes: 1, ..SMALL });
    alone.replicas.remove(0);
    assert_safe(&alone);
}

#[test]
fn each_injected_rule_bug_is_detected() {
    let in_steps = Bounds { epoch: 2, stepwise_election: true, ..SMALL };
    for (bug, bounds) in [
        (InjectedBug::AnyMemberLeads, SMALL),
        (InjectedBug::ResponseBeforeEpochBump, in_steps),
        (InjectedBug::IsrShrinkUnchecked, Bounds { changes: 1, ..SMALL }),
        (InjectedBug::OnlyProposedIsrCounts, Bounds { changes: 2, ..SMALL }),
        (InjectedBug::IsrChangeBelowEpochMarker, Bounds { changes: 2, ..SMALL }),
        (InjectedBug::EpochMarkerFirst, SMALL),
        (InjectedBug::TruncatesTooFar, Bounds { epoch: 4, ..SMALL }),
        (InjectedBug::CountsWithoutEpochMarker, Bounds { epoch: 4, records: 2, ..SMALL }),
    ] {
        assert_violated(Some(bug), &Partition::new(3, 3, bounds));
    }
}

#[test]
fn each_storage_or_controller_fault_is_detected() {
    let in_steps = Bounds { epoch: 2, stepwise_election: true, ..SMALL };
    for (fault, bounds) in [
        (Fault::AcceptsFromOldLeader, in_steps),
        (Fault::ForgetsEpochBump, Bounds { crashes: 1, ..in_steps }),
        (
            Fault::KeepsLeadingAfterRestart,
            Bounds { epoch: 1, records: 2, crashes: 1, separate_sync: true, ..SMALL },
        ),
        (Fault::EmptyDiskKeepsLogId, Bounds { wipes: 1, ..SMALL }),
        (Fault::EmptyDiskLeavesIsr, Bounds { wipes: 1, ..SMALL }),
        (Fault::TruncationForgetsMarker, Bounds { epoch: 5, records: 2, ..SMALL }),
        (Fault::UnknownEpochStays, Bounds { epoch: 5, records: 2, ..SMALL }),
        (Fault::KeepsReportAfterRestart, Bounds { stepwise_election: true, ..RESTORED }),
        (Fault::MarkerConfirmsReplica, RESTORED),
    ] {
        print!("{fault:?}, ");
        assert_violated(None, &Partition::new(3, 3, Bounds { fault: Some(fault), ..bounds }));
    }
}

#[test]
#[ignore = "takes minutes; run with .ci/long model_check"]
fn partition_is_safe_in_large_state_spaces() {
    assert_safe(&Partition::new(
        3,
        3,
        Bounds { crashes: 1, separate_sync: true, stepwise_election: true, ..SMALL },
    ));
    assert_safe(&Partition::new(3, 3, Bounds { epoch: 5, records: 2, ..SMALL }));
    assert_safe(&Partition::new(3, 3, Bounds { changes: 3, ..SMALL }));
    assert_safe(&Partition::new(3, 3, Bounds { epoch: 2, wipes: 1, changes: 2, min_isr: 2, ..SMALL }));
    // A fourth member joins, as in a reassignment.
    assert_safe(&Partition::new(4, 3, Bounds { epoch: 2, changes: 2, ..SMALL }));
}

#[test]
#[ignore = "takes minutes; run with .ci/long model_check"]
fn restored_snapshot_is_safe_in_large_state_spaces() {
    assert_safe(&Partition::new(3, 3, Bounds { stepwise_election: true, ..RESTORED }));
    assert_safe(&Partition::new(3, 3, Bounds { epoch: 3, records: 2, ..RESTORED }));
    assert_safe(&Partition::new(3, 3, Bounds { changes: 2, ..RESTORED }));
    assert_safe(&Partition::new(4, 4, RESTORED));
}
