//! `loadgen produce`: produces records at maximum throughput or at a given rate.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use reactor::{Instant, Priority, Task};

use super::{mb_per_second, per_second};
use crate::accumulator::Template;
use crate::args::{ProduceArgs, WriteArgs};
use crate::arrivals::ArrivalPattern;
use crate::client::{ClientError, Cluster, ConnectConfig};
use crate::distributions::KeyDistribution;
use crate::limits::{STOP_POLL_INTERVAL, TEMPLATES_MAX, THREAD_UNACKNOWLEDGED_BYTES_MAX};
use crate::part::{Context, UsageMeter};
use crate::payload::{STAMP_BYTES, WallClock};
use crate::producer::{DeliveryGuarantee, Producer, StopCondition};
use crate::random::mix;
use crate::records::{RecordShape, RecordSource};
use crate::report::{Latency, Report, WorkTotals};
use crate::send_stats::SendStats;
use crate::sender::{Completion, SendSettings, SenderMetrics};
use crate::tally::{Goal, Tally, Window};
use crate::team::Team;
use crate::threads::{self, Sharing, ThreadAssignment};
use crate::topic_set::TopicSet;
use crate::transaction::{ABORT, COMMIT};

/// About the bytes that a record takes in a batch beside its value.
const RECORD_OVERHEAD_BYTES: usize = 12;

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
    sharing: Sharing,
    /// The clock with which values are stamped, if they are.
    clock: Option<WallClock>,
    seed: u64,
    team: Team,
}

pub(super) fn run(args: &ProduceArgs, topics: &TopicSet, context: &Context) -> Result<Report, ClientError> {
    let timeout = args.target.timeout();
    let pattern = args.write.pattern()?;
    let settings = args.write.send_settings(timeout, args.target.retry_timeout());
    let threads_each = args.target.cluster.threads;
    let sharing = match (args.producers, topics.0.len()) {
        (Some(producers), _) => Sharing::Whole(producers),
        (None, 1) => Sharing::Sliced,
        (None, topics) => Sharing::Whole((threads_each * context.team.size).div_ceil(topics)),
    };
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
        // Batch templates support neither transactions nor stamps.
        fresh: args.fresh || args.transaction.is_enabled() || args.end_to_end,
        sharing,
        clock: args.end_to_end.then_some(context.clock),
        seed: context.seed,
        team: context.team.clone(),
    };
    let (acks, goal) = (plan.settings.acks, plan.goal);
    let from = match (&plan.pattern, plan.shape.keys) {
        (Some(_), _) => "intended time",
        (None, KeyDistribution::None) if !plan.fresh => "sending",
        (None, _) => "handing over",
    };
    let assignments = threads::divide(topics, sharing, threads_each, &context.team);
    let mut report = topics.report(&args.target, assignments.len());
    report.put("producers", assignments.iter().map(Vec::len).sum::<usize>());
    let meter = UsageMeter::start(context)?;
    context.link.begin(goal);
    let (results, totals) =
        threads::run(assignments, &args.target.cluster.pin, &context.link, |clients, tally| {
            run_thread(clients, tally, plan)
        })?;
    let started = results.iter().map(|(started, _)| *started).min().unwrap_or_else(reactor::now);
    let mut stats = SendStats::new();
    for (_, thread) in results {
        stats.add(thread);
    }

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
    if stats.warmup_records > 0 {
        report.put("warmup_records", stats.warmup_records);
    }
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

/// The state that the producers of one thread share.
struct Generator {
    plan: Plan,
    source: RefCell<RecordSource>,
    templates: Vec<Template>,
    started: Instant,
}

/// Runs the producers of one thread. Returns when their counting began, and their totals.
async fn run_thread(
    clients: Vec<ThreadAssignment>,
    tally: Rc<Tally>,
    mut plan: Plan,
) -> Result<(Instant, SendStats), ClientError> {
    let Some(first) = clients.first() else {
        return Ok((tally.counted_since(reactor::now()), SendStats::new()));
    };
    let cluster = Rc::new(Cluster::connect(&plan.connect_config).await?);
    // Producers that share partitions also share the keys.
    let (seed, key_share) = match plan.sharing {
        Sharing::Whole(_) => (mix(plan.seed ^ first.thread as u64), (0, 1)),
        Sharing::Sliced => (plan.seed, first.index_and_count()),
    };
    let stamp_bytes = if plan.clock.is_some() { STAMP_BYTES } else { 0 };
    let mut source = RecordSource::new(plan.shape.clone(), seed, key_share, stamp_bytes);
    let templates = build_templates(&mut source, &plan)?;
    let metrics =
        SenderMetrics { tally: tally.clone(), latency: "latency", completion: Completion::Acknowledged };
    let mut producers = Vec::new();
    for client in &clients {
        let mut producer =
            Producer::open(&cluster, client, plan.settings, plan.guarantee.clone(), metrics.clone()).await?;
        producer.limit_backlog(THREAD_UNACKNOWLEDGED_BYTES_MAX / clients.len());
        producers.push(producer);
    }
    let started = plan.team.start_producers(clients.len(), first.threads, &tally).await;
    plan.goal = tally.with_warmup(plan.goal);
    let generator = Rc::new(Generator { plan, source: RefCell::new(source), templates, started });
    let spawn = |(client, producer)| {
        reactor::spawn(Priority::Latency, "produce", generator.clone().produce(client, producer))
    };
    let mut stats = SendStats::new();
    let mut tasks: Vec<_> = clients.into_iter().zip(producers).map(spawn).collect();
    // Collect producers as they end, so that the failure of one ends the part at once.
    while let Some(last) = tasks.last_mut() {
        let ended = match reactor::timeout(STOP_POLL_INTERVAL, last).await {
            Ok(ended) => tasks.pop().map(|_| ended),
            Err(_) => match tasks.iter().position(Task::is_finished) {
                Some(index) => Some(tasks.swap_remove(index).await),
                None => None,
            },
        };
        stats.add(ended.transpose()?.unwrap_or_default());
    }
    Ok((tally.counted_since(generator.started), stats))
}

impl Generator {
    async fn produce(
        self: Rc<Self>,
        client: ThreadAssignment,
        producer: Producer,
    ) -> Result<SendStats, ClientError> {
        let plan = &self.plan;
        let stop = StopCondition::for_thread(plan.goal, &client);
        // The bytes after which records without a key move on to the next partition.
        let (sticky_bytes, mut round) = match plan.sharing {
            Sharing::Whole(_) => {
                (plan.settings.batches.batch_bytes, mix(plan.seed ^ client.thread as u64) >> 32)
            }
            Sharing::Sliced => (0, 0),
        };
        let mut bytes = 0;
        let write = |producer: &Producer, _, intended: Instant| {
            let mut source = self.source.borrow_mut();
            let key = source.advance();
            if let Some(clock) = plan.clock {
                clock.stamp(source.stamp_mut(), intended);
            }
            let record = source.record();
            let record_bytes = record.value.map_or(0, <[u8]>::len) + RECORD_OVERHEAD_BYTES;
            if bytes > 0 && bytes + record_bytes > sticky_bytes {
                (round, bytes) = (round + 1, 0);
            }
            bytes += record_bytes;
            producer.push(producer.partition_index(key, round), record, intended);
        };
        match &plan.pattern {
            Some(pattern) => {
                let arrivals = pattern.start(self.started, client.index_and_count(), plan.seed);
                producer.run_open_loop(arrivals, stop, write).await;
            }
            None if self.templates.is_empty() => producer.run_closed_loop(stop, write).await,
            None => producer.run_templates(&self.templates, &self.source, stop).await,
        }
        producer.finish().await
    }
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
