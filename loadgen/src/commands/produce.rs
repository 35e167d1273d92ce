//! `loadgen produce`: produces records at maximum throughput or at a given rate.

use std::rc::Rc;
use std::time::Duration;

use reactor::Instant;

use super::{mb_per_second, per_second};
use crate::accumulator::Template;
use crate::args::{ProduceArgs, WriteArgs};
use crate::arrivals::ArrivalPattern;
use crate::client::{ClientError, Cluster, ConnectConfig};
use crate::distributions::KeyDistribution;
use crate::limits::TEMPLATES_MAX;
use crate::part::{Context, UsageMeter};
use crate::producer::{DeliveryGuarantee, Producer, StopCondition};
use crate::records::{RecordShape, RecordSource};
use crate::report::{Latency, Report, WorkTotals};
use crate::send_stats::SendStats;
use crate::sender::{Completion, SendSettings, SenderMetrics};
use crate::tally::{Goal, Tally, Window};
use crate::threads::{self, ThreadAssignment};
use crate::transaction::{ABORT, COMMIT};

/// The parameters of a worker thread.
#[derive(Clone)]
struct Plan {
    connect_config: ConnectConfig,
    settings: SendSettings,
    guarantee: DeliveryGuarantee,
    shape: RecordShape,
    pattern: Option<ArrivalPattern>,
    goal: Goal,
    fresh: bool,
    seed: u64,
}

pub(super) fn run(args: &ProduceArgs, context: &Context) -> Result<Report, ClientError> {
    let timeout = args.target.timeout();
    let pattern = args.write.pattern()?;
    let settings = args.write.send_settings(timeout, args.target.retry_timeout());
    let plan = Plan {
        connect_config: args.target.cluster.connect_config()?,
        settings,
        guarantee: match (args.transaction.plan(settings.acks, context.seed)?, args.idempotent) {
            (Some(transactions), _) => DeliveryGuarantee::Transactional(transactions),
            (None, true) => DeliveryGuarantee::Idempotent,
            (None, false) => DeliveryGuarantee::None,
        },
        shape: args.write.shape(0)?,
        goal: args.write.goal(pattern.as_ref()),
        pattern,
        // Batch templates do not support transactions.
        fresh: args.fresh || args.transaction.is_enabled(),
        seed: context.seed,
    };
    let (acks, goal) = (plan.settings.acks, plan.goal);
    let from = match (&plan.pattern, plan.shape.keys) {
        (Some(_), _) => "intended time",
        (None, KeyDistribution::None) if !plan.fresh => "sending",
        (None, _) => "handing over",
    };
    let assignments = threads::assign_partitions(&args.target)?;
    let (threads, partitions) = (assignments.len(), assignments[0].topic.partitions.len());
    let meter = UsageMeter::start(context)?;
    context.link.begin(goal);
    let (results, totals) =
        threads::run(assignments, &args.target.cluster.pin, &context.link, |assignment, tally| {
            run_worker(assignment, tally, plan)
        })?;
    let started = results.iter().map(|(started, _)| *started).min().unwrap_or_else(reactor::now);
    let mut stats = SendStats::new();
    for (_, thread) in results {
        stats.add(thread);
    }

    let mut report = Report::new();
    report.put("topic", args.target.topic.as_str());
    report.put("partitions", partitions);
    report.put("threads", threads);
    put_arrivals(&mut report, &args.write, &totals)?;
    put_sent(&mut report, &stats, started);
    let to = if acks == 0 { "handing to the socket" } else { "acknowledgement" };
    report.put("latency_from", from);
    report.put("latency_to", to);
    report.put_latency(Latency { name: "latency", from, to, histogram: totals.latencies.get("latency") });
    put_transactions(&mut report, &stats, &totals);
    let work = WorkTotals { records: stats.records, bytes: stats.value_bytes, requests: stats.requests };
    meter.stop(&mut report, work)?;
    Ok(report)
}

/// Adds the arrival pattern, the number of scheduled records and the error count to the report.
pub(super) fn put_arrivals(
    report: &mut Report,
    write: &WriteArgs,
    totals: &Window,
) -> Result<(), ClientError> {
    match write.pattern()? {
        Some(pattern) => {
            report.put("arrivals", pattern.describe());
            report.put("records_due", totals.due);
        }
        None => report.put("arrivals", "closed"),
    }
    report.put("errors", totals.errors);
    Ok(())
}

/// Adds the produced totals, and the throughput since `started`, to the report.
pub(super) fn put_sent(report: &mut Report, stats: &SendStats, started: Instant) {
    let seconds = stats.last_ack.map_or(Duration::ZERO, |last| last.since(started)).as_secs_f64();
    report.put("records", stats.records);
    report.put("value_bytes", stats.value_bytes);
    report.put("batch_bytes", stats.batch_bytes);
    report.put("batches", stats.batches);
    report.put("requests", stats.requests);
    report.put("retried_batches", stats.retries);
    report.put("seconds", seconds);
    report.put("records_per_s", per_second(stats.records, seconds));
    report.put("value_mb_per_s", mb_per_second(stats.value_bytes, seconds));
    report.put("requests_per_s", per_second(stats.requests, seconds));
}

/// Adds transaction counts and latencies to the report, if there were any transactions.
pub(super) fn put_transactions(report: &mut Report, stats: &SendStats, totals: &Window) {
    let (commits, aborts) = (totals.latencies.get(COMMIT), totals.latencies.get(ABORT));
    if commits.count() + aborts.count() == 0 {
        return;
    }
    report.put("transactions", commits.count() + aborts.count());
    report.put("transactions_aborted", aborts.count());
    report.put("records_aborted", stats.aborted_records());
    for (name, histogram) in [(COMMIT, commits), (ABORT, aborts)] {
        if histogram.count() > 0 {
            let to = "the coordinator's response";
            report.put_latency(Latency { name, from: "sending", to, histogram });
        }
    }
}

async fn run_worker(
    assignment: ThreadAssignment,
    tally: Rc<Tally>,
    plan: Plan,
) -> Result<(Instant, SendStats), ClientError> {
    let cluster = Rc::new(Cluster::connect(&plan.connect_config).await?);
    cluster.topic(&assignment.topic.name).await?;
    let mut source = RecordSource::new(plan.shape, plan.seed, assignment.index_and_count(), 0);
    let templates = build_templates(&mut source, &plan)?;
    let metrics = SenderMetrics { tally, latency: "latency", completion: Completion::Acknowledged };
    let producer =
        Producer::open(&cluster, &assignment, plan.settings, plan.guarantee.clone(), metrics).await?;
    let stop = StopCondition::for_thread(plan.goal, &assignment);
    let started = reactor::now();
    if !templates.is_empty() {
        producer.run_templates(&templates, &mut source, stop).await;
        return Ok((started, producer.finish().await?));
    }
    let write = |producer: &Producer, number: u64, intended: Instant| {
        let key = source.advance();
        producer.push(producer.partition_index(key, number), source.record(), intended);
    };
    match &plan.pattern {
        Some(pattern) => {
            producer
                .run_open_loop(pattern.start(started, assignment.index_and_count(), plan.seed), stop, write)
                .await;
        }
        None => producer.run_closed_loop(stop, write).await,
    }
    Ok((started, producer.finish().await?))
}

/// Builds the batch templates for a closed loop. Returns none in an open loop, with `--fresh`, or if records
/// have keys, because keys determine the partition.
fn build_templates(source: &mut RecordSource, plan: &Plan) -> Result<Vec<Template>, ClientError> {
    if plan.pattern.is_some() || source.has_keys() || plan.fresh {
        return Ok(Vec::new());
    }
    let templates: Result<Vec<_>, _> =
        (0..TEMPLATES_MAX).map(|_| Template::new(source, plan.settings.batches)).collect();
    templates.map_err(|error| ClientError::Usage(format!("cannot build a batch: {error}")))
}
