//! Maintains a node's list "Needs attention" and the history of the cluster's backlogs.
//!
//! Sources [publish](Attention::publish) reports on their shards. In each round, the monitor shard merges those of its
//! node, fetches the merged reports of the other nodes, and adds the symptoms that are trends.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use broker_config::ids::{NodeId, ShardAddress, ShardId};
use broker_metadata::version::UNKNOWN_FINDINGS;
use broker_metrics::attention::{
    DiskForecast, DiskSample, Finding, Point, Report, ReportMessage, Subject, SubjectKind, Summary, Symptom,
    Tracker,
};
use broker_shard::rpc::BacklogRequest;
use reactor::Instant;

use super::MONITOR_SHARD;
use crate::context::Context;
use crate::join::join_all;
use crate::limits::{ACTIVITY_INTERVAL, BACKLOG_REPORT_AGE_MAX, HEALTH_CHECK_INTERVAL, NODE_REPORT_TIMEOUT};
use crate::{rpc, yielding};

/// The reports of a shard's sources. On [`MONITOR_SHARD`], it also has the results of the latest round.
#[derive(Debug, Default)]
pub struct Attention {
    sources: RefCell<BTreeMap<&'static str, Arc<ReportMessage>>>,
    node: RefCell<Option<ReportMessage>>,
    summary: RefCell<Arc<Summary>>,
    tracker: RefCell<Tracker>,
}

impl Attention {
    /// Replaces this shard's report from `source`. A source that has nothing left must publish an empty report.
    pub fn publish(&self, source: &'static str, report: Report) {
        self.sources.borrow_mut().insert(source, Arc::new(report.finish()));
    }

    /// Returns the result of the latest round. Only [`MONITOR_SHARD`] has one.
    pub fn summary(&self) -> Arc<Summary> {
        Arc::clone(&self.summary.borrow())
    }

    /// See [`Tracker::history`]. Only [`MONITOR_SHARD`] has a history.
    pub fn history(&self, subject: Option<&Subject>) -> Vec<Point> {
        self.tracker.borrow().history(subject)
    }

    /// Returns the merged reports of this node's shards.
    pub(crate) fn node_report(&self) -> Option<ReportMessage> {
        self.node.borrow().clone()
    }
}

/// Runs the rounds on [`MONITOR_SHARD`].
pub(super) async fn watch(context: Rc<Context>) {
    let (mut disks, mut reports) = (BTreeMap::new(), BTreeMap::new());
    // Other nodes must not report this one as missing while it waits for its first round.
    context.monitor.attention.node.replace(Some(Report::default().finish()));
    loop {
        let after_ms = context.attention_after_ms();
        let interval = Duration::from_millis(after_ms as u64 / 3);
        reactor::tick(interval.clamp(HEALTH_CHECK_INTERVAL, ACTIVITY_INTERVAL)).await;
        let own = reactor::timeout(ACTIVITY_INTERVAL, report_node(&context, &mut disks, after_ms)).await;
        context.monitor.attention.node.replace(own.ok().flatten());
        let missing_nodes = fetch_reports(&context, &mut reports).await;
        let mut merged = Report::default();
        for (_, report) in reports.values() {
            add_all(&mut merged, report).await;
        }
        let report = add_trends(&context.monitor.attention.tracker, merged.finish(), after_ms).await;
        context.monitor.attention.summary.replace(Arc::new(Summary { report, missing_nodes }));
    }
}

/// Merges the reports of this node's shards, and adds the forecasts for its disks.
async fn report_node(
    context: &Rc<Context>,
    forecasts: &mut BTreeMap<usize, DiskForecast>,
    after_ms: i64,
) -> Option<ReportMessage> {
    let calls = (0..context.mesh.shards())
        .map(|shard| context.on_shard_uncounted(ShardId(shard), |owner| async move { read_shard(&owner) }));
    let (mut merged, mut disks) = (Report::default(), BTreeMap::<_, DiskSample>::new());
    for response in join_all(calls).await {
        let (reports, disk, sample) = response.ok()?;
        for report in reports {
            add_all(&mut merged, &report).await;
        }
        let empty = DiskSample { records_bytes: 0, commit_log_bytes: 0, growth_limit_bytes: 0, ..sample };
        let sum = disks.entry(disk).or_insert(empty);
        sum.commit_log_bytes += sample.commit_log_bytes;
        sum.records_bytes += sample.records_bytes;
        sum.growth_limit_bytes = sum.growth_limit_bytes.saturating_add(sample.growth_limit_bytes);
    }
    for (disk, sample) in disks {
        let Some(filling) = forecasts.entry(disk).or_default().observe(sample, after_ms) else { continue };
        let name = format!("{}:{}", context.address().node, context.config.data_dirs().get(disk)?.display());
        let subject = Subject::new(SubjectKind::Disk, None, &name);
        let cause = if filling.is_external { ", mostly outside of topics" } else { "" };
        let command =
            if filling.is_external { vec!["disks".to_owned(), "list".to_owned()] } else { Vec::new() };
        merged.add_finding(Finding {
            command,
            detail: format!("it fills at {:.1} MB/s{cause}", filling.bytes_per_second as f64 / 1e6),
            ..Finding::new(Symptom::DiskFilling, subject, "", filling.since_ms, filling.full_in_seconds)
        });
    }
    let mut report = merged.finish();
    if !UNKNOWN_FINDINGS.is_open(&context.shard.image()) {
        let unknown = report.findings.extract_if(.., |finding| finding.symptom == Symptom::Unknown);
        report.omitted.findings += unknown.count() as u64;
    }
    Some(report)
}

/// Returns a shard's reports, the index of its disk, and its part of that disk.
fn read_shard(context: &Context) -> (Vec<Arc<ReportMessage>>, usize, DiskSample) {
    let mut reports: Vec<_> = context.monitor.attention.sources.borrow().values().cloned().collect();
    reports.push(Arc::new(context.paused_forwards.findings(&context.shard).finish()));
    let (scan, reserve_bytes) =
        (context.monitor.partition_scan(), context.shard.dynamic_settings().store.free_bytes_min);
    let stats = context.shard.store.stats();
    let sample = DiskSample {
        at_ms: reactor::wall_clock_ms(),
        usable_bytes: stats.disk_free_bytes.saturating_sub(reserve_bytes),
        records_bytes: scan.records_bytes,
        commit_log_bytes: if context.config.store.commit_log_dir.is_none() { stats.ring_bytes } else { 0 },
        growth_limit_bytes: scan.growth_limit_bytes,
    };
    (reports, context.config.disk_of(context.shard.index), sample)
}

/// Updates the report of each live node, and returns the IDs of the live nodes without one. A report stays in use for a
/// few rounds, so that one slow response does not look like a drop in the backlogs.
async fn fetch_reports(
    context: &Rc<Context>,
    reports: &mut BTreeMap<NodeId, (Instant, Box<ReportMessage>)>,
) -> Vec<i32> {
    let request = |first: ShardAddress| (ShardAddress::new(first.node, MONITOR_SHARD), BacklogRequest);
    let requests = rpc::live_nodes(context).into_iter().map(request).collect();
    let (mut previous, mut missing) = (std::mem::take(reports), Vec::new());
    previous.retain(|_, (at, _)| at.elapsed() < BACKLOG_REPORT_AGE_MAX);
    for (ShardAddress { node, .. }, response) in rpc::gather(context, requests, NODE_REPORT_TIMEOUT).await {
        match response.map(|report| (reactor::now(), report)).or_else(|| previous.remove(&node)) {
            Some(latest) => _ = reports.insert(node, latest),
            None => missing.push(node.0),
        }
    }
    missing
}

async fn add_all(merged: &mut Report, report: &ReportMessage) {
    yielding::for_each(&report.backlogs, |backlog| merged.add_backlog(backlog.clone())).await;
    yielding::for_each(&report.findings, |finding| merged.add_finding(finding.clone())).await;
    merged.add_omitted(report.omitted);
}

/// Records the backlogs, and adds their trends to the findings unless the owner of a subject has reported the cause.
async fn add_trends(tracker: &RefCell<Tracker>, merged: ReportMessage, after_ms: i64) -> ReportMessage {
    let (ReportMessage { mut backlogs, findings, omitted }, now_ms) = (merged, reactor::wall_clock_ms());
    let (mut listed, mut explained, mut unknown) = (Report::default(), BTreeSet::new(), BTreeSet::new());
    listed.add_omitted(omitted);
    for finding in findings {
        if finding.symptom == Symptom::Stuck {
            tracker.borrow_mut().note_stuck(&finding.subject, now_ms);
        }
        if finding.symptom == Symptom::Unknown {
            unknown.insert(finding.subject.clone());
        } else if !matches!(finding.symptom, Symptom::DeadLetters | Symptom::DeadEnd) {
            explained.insert(finding.subject.clone());
        } else if now_ms - finding.since_ms < after_ms {
            // An application may still consume the dead letters, or declare the rest of their route.
            continue;
        }
        listed.add_finding(finding);
    }
    tracker.borrow_mut().begin_round(now_ms, omitted.messages);
    yielding::for_each(&backlogs, |backlog| {
        let trend = tracker.borrow_mut().observe(backlog, after_ms);
        if let Some(finding) = trend.filter(|_| !explained.contains(&backlog.subject))
            && !(finding.symptom == Symptom::Unknown && unknown.contains(&backlog.subject))
        {
            listed.add_finding(finding);
        }
    })
    .await;
    tracker.borrow_mut().finish_round();
    backlogs.retain(|backlog| backlog.messages > 0);
    ReportMessage { backlogs, ..listed.finish() }
}
