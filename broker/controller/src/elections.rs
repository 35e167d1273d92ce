//! The controller's side of partition leader elections: it collects replica reports and picks leaders
//! according to [`Election`].
//!
//! Reports are kept only in memory, for as long as replicas keep repeating them. The repeats are also how a
//! new controller gets them.

use std::collections::BTreeMap;

use broker_model::ids::NodeId;
use broker_model::isr::election::{Election, ElectionReport, ElectionResult};
use broker_model::isr::leader::DurableState;
use broker_model::metadata::image::MetadataImage;
use broker_model::metadata::partition::Partition;
use broker_model::metadata::records::Record;
use reactor::Instant;
use reactor::injected_bugs::{InjectedBug, is_injected};
use storage::types::{LeaderEpoch, LogId, Offset};
use tracing::warn;

use crate::cluster::messages::ReplicaReport;
use crate::limits::{
    ELECTION_GRACE_PERIOD, ELECTION_GRACE_PERIOD_WITHOUT_MAJORITY, ELECTION_REPORT_INTERVAL,
    PARTITIONS_PER_CHANGE, PEER_ERROR_LOG_INTERVAL,
};

/// A report is dropped after this many repeat intervals without a repeat.
const REPEATS_MISSED_MAX: u32 = 10;

/// The replica reports of all elections in progress.
#[derive(Default)]
pub(super) struct Elections {
    reports: BTreeMap<LogId, ReceivedReport>,
    is_due: bool,
    /// The incarnation of each node as of the last check.
    incarnations: BTreeMap<NodeId, Option<u64>>,
    /// When the elections were last searched for one that is waiting.
    waiting_checked_at: Option<Instant>,
}

struct ReceivedReport {
    report: ReplicaReport,
    first_seen: Instant,
    last_seen: Instant,
}

impl Elections {
    pub(super) fn add_reports(&mut self, reports: Vec<ReplicaReport>, image: &MetadataImage) {
        let now = reactor::now();
        for report in reports {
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
        self.check(image);
    }

    /// Drops obsolete reports and checks whether an election can be decided, which needs the proposal lease.
    pub(super) fn check(&mut self, image: &MetadataImage) {
        self.drop_reports_of_restarted_nodes(image);
        self.reports.retain(|log, ReceivedReport { report, last_seen, .. }| {
            let is_open = |partition: &Partition| {
                partition.leader.is_none() && partition.epoch_bump_version == report.epoch_bump_version
            };
            // The reporting node may have a newer image.
            let may_count = report.epoch_bump_version > image.version()
                || is_injected(InjectedBug::ResponseBeforeEpochBump)
                || image.partition_of(*log).is_some_and(|(_, partition)| is_open(partition));
            may_count && last_seen.elapsed() < ELECTION_REPORT_INTERVAL * REPEATS_MISSED_MAX
        });
        let mut open = self.reports.keys().filter_map(|log| image.partition_of(*log));
        self.is_due = open.any(|(_, partition)| self.winner(image, partition).is_some());
        self.log_waiting_election(image);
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
            let down =
                partition.replicas.iter().find(|replica| replica.in_sync && !image.is_live(replica.node))?;
            partition.can_elect(|replica| image.is_live(replica.node)).then_some((
                topic,
                partition.index,
                down.node,
            ))
        });
        if let Some((topic, partition, node)) = waiting {
            warn!(topic = %topic.name, partition, %node, "a leader election is waiting for a node that is down, because the other replicas have restarted");
        }
    }

    pub(super) fn is_due(&self) -> bool {
        self.is_due
    }

    /// Returns the records of all elections that can be decided.
    pub(super) fn decide(&mut self, image: &MetadataImage) -> Vec<Record> {
        let mut records = Vec::new();
        for (log, received) in &self.reports {
            let Some((topic, partition)) = image.partition_of(*log) else { continue };
            // Emit each partition once, when visiting its winner.
            let Some(ElectionResult { start, .. }) =
                self.winner(image, partition).filter(|elected| elected.log == *log)
            else {
                continue;
            };
            let (topic, index) = (topic.id.0, partition.index);
            records.push(Record::Partition {
                topic,
                index,
                state: Box::new(Partition { leader: Some(*log), ..partition.clone() }.to_record()),
            });
            if received.report.log_state.is_some_and(|(_, winner_start, _)| winner_start < start.0) {
                records.push(Record::LogStart { topic, index, start: start.0 });
            }
            if records.len() >= PARTITIONS_PER_CHANGE.count() {
                break;
            }
        }
        self.is_due = false;
        records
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
            partition.replicas.iter().filter(|replica| replica.in_sync && image.is_live(replica.node))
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
        // Prefer the preferred leader. Otherwise rotate by partition index, to spread a failed node's
        // partitions over the others.
        let count = partition.replicas.len();
        let rank = |log: LogId| match partition.replicas.iter().position(|replica| replica.log == log) {
            Some(position) if partition.is_removing(&partition.replicas[position]) => count,
            Some(0) | None => 0,
            Some(position) => 1 + (position + partition.index as usize / count) % (count - 1),
        };
        // Wait longer if no more than half have reported. The ISR may result from an unclean election, and
        // then it matters which member leads.
        let lacks_majority =
            2 * report_count <= partition.replicas.iter().filter(|replica| replica.in_sync).count();
        let grace_period =
            if lacks_majority { ELECTION_GRACE_PERIOD_WITHOUT_MAJORITY } else { ELECTION_GRACE_PERIOD };
        election.winner(rank).filter(|_| !is_incomplete || first_report.elapsed() >= grace_period)
    }
}
