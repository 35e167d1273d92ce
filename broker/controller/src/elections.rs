//! The controller's side of partition leader elections: it collects replica reports and picks leaders
//! according to [`Election`].
//!
//! Reports are kept only in memory, for as long as replicas keep repeating them. The repeats are also how a
//! new controller gets them.
//!
//! A failed node can leave a hundred thousand elections pending, so no step visits all of them. An election
//! is examined when one of its reports changes, and again by a sweep that covers a bounded number of reports
//! per tick. The sweep notices expired waits and grace periods, fenced nodes and failed proposals.

mod wait;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use broker_config::ids::NodeId;
use broker_consensus::isr::election::{Election, ElectionReport, ElectionResult};
use broker_consensus::isr::leader::DurableState;
use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::partition::{Partition, Replica};
use broker_metadata::records::Record;
use broker_metadata::records::loss::LossReport;
use reactor::Instant;
use reactor::injected_bugs::{InjectedBug, is_injected};
use storage::types::{LeaderEpoch, LogId, Offset};
use tracing::warn;

use crate::cluster::messages::ReplicaReport;
use crate::limits::{
    ELECTION_GRACE_EXTENSION_MAX, ELECTION_GRACE_PERIOD, ELECTION_GRACE_PERIOD_WITHOUT_MAJORITY,
    ELECTION_REPORT_ALLOWANCE, ELECTION_REPORT_INTERVAL, ELECTION_REPORTS_PER_TICK, PARTITIONS_PER_CHANGE,
    PEER_ERROR_LOG_INTERVAL,
};
use wait::WaitClock;

/// A report is dropped after this many repeat intervals without a repeat.
const REPEATS_MISSED_MAX: u32 = 10;

/// The replica reports of all elections in progress.
#[derive(Default)]
pub(super) struct Elections {
    reports: BTreeMap<LogId, ReceivedReport>,
    /// The replicas whose elections are to be examined. Unless a proposal is in flight, the first one's
    /// election can be decided.
    candidates: BTreeSet<LogId>,
    /// The log id at which the sweep continues.
    sweep_from: u64,
    /// The incarnation of each node as of the last check.
    incarnations: BTreeMap<NodeId, Option<u64>>,
    /// When the elections were last searched for one that is waiting.
    waiting_checked_at: Option<Instant>,
    /// `None` if elections wait without a time limit.
    wait_clock: Option<WaitClock>,
}

struct ReceivedReport {
    report: ReplicaReport,
    first_seen: Instant,
    last_seen: Instant,
}

impl Elections {
    /// Creates the state for elections that wait at most `wait_limit` for an absent replica.
    pub(super) fn new(wait_limit: Option<Duration>) -> Self {
        Self { wait_clock: wait_limit.map(WaitClock::new), ..Self::default() }
    }

    pub(super) fn add_reports(&mut self, reports: Vec<ReplicaReport>, image: &MetadataImage) {
        let now = reactor::now();
        for report in reports {
            if self.reports.get(&LogId(report.log)).is_none_or(|received| received.report != report) {
                self.candidates.insert(LogId(report.log));
            }
            let received = self.reports.entry(LogId(report.log)).or_insert(ReceivedReport {
                report,
                first_seen: now,
                last_seen: now,
            });
            if received.report.epoch_bump_version <= report.epoch_bump_version {
                let first_seen = if received.report.epoch_bump_version == report.epoch_bump_version {
                    received.first_seen
                } else {
                    now
                };
                *received = ReceivedReport { report, first_seen, last_seen: now };
            }
        }
        self.skip_undecidable(image);
    }

    /// Continues the sweep, which drops obsolete reports and finds elections that have become decidable. It
    /// pauses while decidable elections are already known, so that it does not delay them.
    pub(super) fn check(&mut self, image: &MetadataImage) {
        if let Some(clock) = &mut self.wait_clock {
            clock.observe(image);
        }
        self.drop_reports_of_restarted_nodes(image);
        self.skip_undecidable(image);
        if self.is_due() {
            return;
        }
        let (next, wrapped) =
            (self.reports.range(LogId(self.sweep_from)..), self.reports.range(..LogId(self.sweep_from)));
        let logs: Vec<LogId> =
            next.chain(wrapped).map(|(log, _)| *log).take(ELECTION_REPORTS_PER_TICK).collect();
        for log in logs {
            if self.reports.contains_key(&log) && self.examine(image, log).is_some() {
                self.candidates.insert(log);
            }
            self.sweep_from = log.0.saturating_add(1);
        }
        self.log_waiting_election(image);
    }

    /// Returns whether an election can be decided, which needs the proposal lease.
    pub(super) fn is_due(&self) -> bool {
        !self.candidates.is_empty()
    }

    /// Returns the records of the next batch of elections that can be decided.
    pub(super) fn decide(&mut self, image: &MetadataImage) -> Vec<Record> {
        let (mut records, mut timed, mut losses) = (Vec::new(), Vec::new(), Vec::new());
        while records.len() < PARTITIONS_PER_CHANGE.count()
            && let Some(candidate) = self.candidates.pop_first()
        {
            let Some((topic, partition, ElectionResult { log, start, is_timed })) =
                self.examine(image, candidate)
            else {
                continue;
            };
            for replica in partition.logs() {
                self.candidates.remove(&replica);
            }
            if is_timed && image.is_async(topic) {
                losses.extend(self.early_ack_loss(topic, partition, log));
            }
            let (name, topic, index) = (&topic.name, topic.id.0, partition.index);
            if is_timed {
                timed.push((name, index));
                records.push(Record::UnprovenElection { topic, index, epoch: partition.leader_epoch.0 });
            }
            records.push(Record::Partition {
                topic,
                index,
                state: Box::new(Partition { leader: Some(log), ..partition.clone() }.to_record()),
            });
            if self.reports[&log].report.log_state.is_some_and(|(_, winner_start, _)| winner_start < start.0)
            {
                records.push(Record::LogStart { topic, index, start: start.0 });
            }
        }
        if let Some((topic, partition)) = timed.first() {
            warn!(%topic, partition, partitions = timed.len(), "electing leaders without an in-sync replica that did not return in time");
        }
        records.extend(image.losses().records_for(losses));
        records
    }

    /// Describes what a timed election of `winner` may lose with `durability=async`. No truncation may ever report
    /// it, because the absent replica may have had the records only in memory.
    fn early_ack_loss(&self, topic: &Topic, partition: &Partition, winner: LogId) -> Option<LossReport> {
        let (_, _, end) = self.reports.get(&winner)?.report.log_state?;
        Some(LossReport {
            topic: topic.name.to_string(),
            partition: partition.index,
            node: partition.replicas.iter().find(|replica| replica.log == winner)?.node.0,
            from: end,
            to: end,
            committed: 0,
            time_ms: reactor::wall_clock_ms(),
            saved: "none: timed election with durability=async".to_owned(),
        })
    }

    /// Removes candidates from the front until one can be decided.
    fn skip_undecidable(&mut self, image: &MetadataImage) {
        while let Some(&log) = self.candidates.first()
            && self.examine(image, log).is_none()
        {
            self.candidates.pop_first();
        }
    }

    /// Drops the obsolete reports of the partition that `log` belongs to, and returns the result of its
    /// election if that can be decided.
    fn examine<'a>(
        &mut self,
        image: &'a MetadataImage,
        log: LogId,
    ) -> Option<(&'a Topic, &'a Partition, ElectionResult)> {
        let found = image.partition_of(log);
        let expiry = ELECTION_REPORT_INTERVAL * REPEATS_MISSED_MAX + 2 * self.backlog_allowance();
        let is_obsolete = |ReceivedReport { report, last_seen, .. }: &ReceivedReport| {
            let is_open = |partition: &Partition| {
                partition.leader.is_none() && partition.epoch_bump_version == report.epoch_bump_version
            };
            // The reporting node may have a newer image.
            let may_count = report.epoch_bump_version > image.version()
                || is_injected(InjectedBug::ResponseBeforeEpochBump)
                || found.is_some_and(|(_, partition)| is_open(partition));
            !may_count || last_seen.elapsed() >= expiry
        };
        for log in
            found.iter().flat_map(|(_, partition)| partition.logs()).chain(found.is_none().then_some(log))
        {
            if self.reports.get(&log).is_some_and(is_obsolete) {
                self.reports.remove(&log);
            }
        }
        let (topic, partition) = found?;
        Some((topic, partition, self.winner(image, partition)?))
    }

    /// Drops the reports of processes that have ended, because their replicas may have lost records since.
    fn drop_reports_of_restarted_nodes(&mut self, image: &MetadataImage) {
        for node in image.nodes().map(|node| node.id) {
            let incarnation = image.incarnation_of(node);
            if self.incarnations.insert(node, incarnation).is_some_and(|before| before != incarnation) {
                let log_on_node = |log| Some(image.partition_of(log)?.1.replica_on(node)?.log);
                self.reports.retain(|log, _| log_on_node(*log) != Some(*log));
            }
        }
    }

    /// Periodically logs one election that has enough live replicas, but too few confirmed ones.
    fn log_waiting_election(&mut self, image: &MetadataImage) {
        if self.waiting_checked_at.is_some_and(|at| at.elapsed() < PEER_ERROR_LOG_INTERVAL) {
            return;
        }
        self.waiting_checked_at = Some(reactor::now());
        let waiting = self.reports.iter().find_map(|(log, ReceivedReport { report, first_seen, .. })| {
            let is_overdue =
                !report.is_confirmed && first_seen.elapsed() >= ELECTION_GRACE_PERIOD_WITHOUT_MAJORITY;
            let (topic, partition) = is_overdue.then(|| image.partition_of(*log))??;
            let down = partition
                .replicas
                .iter()
                .find(|replica| replica.in_sync && !image.is_replica_live(replica))?;
            partition.can_elect(|replica| image.is_replica_live(replica)).then_some((
                topic,
                partition.index,
                down.node,
            ))
        });
        if let Some((topic, partition, node)) = waiting {
            warn!(topic = %topic.name, partition, %node, "a leader election is waiting for a node that is down, because another replica has restarted");
        }
    }

    /// Returns how much later than usual a report may arrive because of the number of pending ones.
    fn backlog_allowance(&self) -> Duration {
        ELECTION_REPORT_ALLOWANCE * self.reports.len() as u32
    }

    /// Returns whether an election has waited long enough for the ISR members that have not reported.
    ///
    /// A member that is live is probably still recovering its logs, so it gets a whole wait of its own, counted from
    /// its return and from the `first_report` of the others.
    fn has_wait_ended(&self, image: &MetadataImage, partition: &Partition, first_report: Instant) -> bool {
        let Some(clock) = self.wait_clock.as_ref().filter(|clock| clock.is_overdue(image, partition)) else {
            return false;
        };
        let is_expected = |replica: &&Replica| {
            replica.in_sync && image.is_replica_live(replica) && !self.reports.contains_key(&replica.log)
        };
        let mut expected = partition.replicas.iter().filter(is_expected);
        expected.all(|replica| clock.has_been_live(image, replica) && clock.has_passed_since(first_report))
    }

    /// Returns the partition's new leader, if the election can be decided. Reports from fenced nodes are
    /// ignored, because nothing would end the leadership of a node that is already fenced.
    fn winner(&self, image: &MetadataImage, partition: &Partition) -> Option<ElectionResult> {
        let mut election = Election::new(
            partition.isr().filter(|_| partition.leader.is_none())?,
            partition.epoch_bump_version,
        );
        partition.lost_replicas.iter().filter(|lost| lost.in_sync).for_each(|_| election.add_lost_member());
        let (mut first_report, mut is_incomplete, mut report_count) = (reactor::now(), false, 0);
        for replica in
            partition.replicas.iter().filter(|replica| replica.in_sync && image.is_replica_live(replica))
        {
            let received = self
                .reports
                .get(&replica.log)
                .filter(|received| received.report.epoch_bump_version <= partition.epoch_bump_version);
            is_incomplete |= received
                .is_none_or(|received| received.report.epoch_bump_version < partition.epoch_bump_version);
            let Some(ReceivedReport { report, first_seen, .. }) = received else { continue };
            let ReplicaReport { epoch_bump_version: image_version, is_confirmed, is_candidate, .. } = *report;
            let Some((marker_epoch, start, end)) = report.log_state else {
                election.add_lost_member();
                continue;
            };
            let durable = DurableState { marker_epoch: LeaderEpoch(marker_epoch), end: Offset(end) };
            election.report(
                replica.log,
                ElectionReport { image_version, durable, start: Offset(start), is_confirmed, is_candidate },
            );
            if is_candidate {
                (first_report, report_count) = (first_report.min(*first_seen), report_count + 1);
            }
        }
        if self.has_wait_ended(image, partition, first_report) {
            election.end_wait();
        }
        // Prefer the preferred leader. Otherwise rotate among the replicas, to spread a failed node's
        // partitions over the others.
        let count = partition.replicas.len();
        let rank = |log: LogId| match partition.replicas.iter().position(|replica| replica.log == log) {
            Some(position) if partition.is_removing(&partition.replicas[position]) => 2 * count,
            Some(position) if self.reports.get(&log).is_some_and(|it| it.report.has_write_fault) => {
                count + position
            }
            Some(0) | None => 0,
            Some(position) => 1 + (position + rotation(partition)) % (count - 1),
        };
        // Wait longer if no more than half have reported. The ISR may result from an unclean election, and
        // then it matters which member leads.
        let lacks_majority =
            2 * report_count <= partition.replicas.iter().filter(|replica| replica.in_sync).count();
        let grace_period =
            if lacks_majority { ELECTION_GRACE_PERIOD_WITHOUT_MAJORITY } else { ELECTION_GRACE_PERIOD };
        let grace_period = grace_period + self.backlog_allowance().min(ELECTION_GRACE_EXTENSION_MAX);
        election.winner(rank).filter(|_| !is_incomplete || first_report.elapsed() >= grace_period)
    }
}

/// Returns the number that selects a successor among equally complete replicas. It counts up over the
/// partitions of a topic that share a preferred leader, and starts at a different value for each topic.
fn rotation(partition: &Partition) -> usize {
    // The preferred leaders of a new topic have consecutive log ids, and log ids start at 1.
    let earlier_logs = partition.replicas[0].log.0.wrapping_sub(partition.index as u64 + 1);
    // This is Fibonacci hashing. Topics of the same size are a fixed number of log ids apart.
    let start = earlier_logs.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 48;
    start as usize + partition.index as usize / partition.replicas.len()
}
