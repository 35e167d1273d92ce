//! `loadgen latency`: measures end-to-end latency, from a record's intended send time until a consumer
//! receives it.
//!
//! With a rate, the loop is open. With rate 0, each thread runs a ping-pong test: it produces the next record
//! after consuming the previous one. A partition's producer and consumer run on the same thread and use the
//! same clock.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use reactor::sync::Notify;
use reactor::{Instant, Priority};
use wire::kafka::record::Records;

use super::produce::{put_arrivals, put_sent};
use crate::args::LatencyArgs;
use crate::arrivals::ArrivalPattern;
use crate::client::{ClientError, Cluster, ConnectConfig, LATEST};
use crate::fetcher::{FetchSettings, Fetcher};
use crate::limits::{DECOMPRESSED_BATCH_BYTES_MAX, INTERRUPTED_GRACE};
use crate::part::{Context, UsageMeter};
use crate::payload::{STAMP_BYTES, read_stamp, stamp};
use crate::producer::{DeliveryGuarantee, Producer, StopCondition};
use crate::records::{RecordShape, RecordSource};
use crate::report::{Latency, Report, WorkTotals};
use crate::send_stats::SendStats;
use crate::sender::{Completion, SendSettings, SenderMetrics};
use crate::tally::{Goal, Tally};
use crate::team::Team;
use crate::threads::{self, Sharing, ThreadAssignment};
use crate::topic_set::TopicSet;

const END_TO_END: &str = "end_to_end";
const PRODUCE: &str = "produce";

#[derive(Clone)]
struct Plan {
    connect_config: ConnectConfig,
    timeout: Duration,
    send: SendSettings,
    fetch: FetchSettings,
    guarantee: DeliveryGuarantee,
    shape: RecordShape,
    pattern: Option<ArrivalPattern>,
    goal: Goal,
    seed: u64,
    team: Team,
}

/// The totals of one thread.
struct ThreadResult {
    started: Instant,
    sent: SendStats,
    batch_bytes_read: u64,
}

/// Consumer progress, shared between a thread's consumer tasks and its producer.
struct ConsumerProgress {
    count: Cell<u64>,
    /// The size of the batches that were read after the warm-up.
    batch_bytes: Cell<u64>,
    error: RefCell<Option<ClientError>>,
    tally: Rc<Tally>,
    changed: Notify,
    run_id: u64,
}

pub(super) fn run(args: &LatencyArgs, topics: &TopicSet, context: &Context) -> Result<Report, ClientError> {
    let timeout = args.target.timeout();
    let pattern = args.write.pattern()?;
    let mut plan = Plan {
        connect_config: args.target.cluster.connect_config()?,
        timeout,
        send: args.write.send_settings(timeout, args.target.retry_timeout()),
        fetch: args.read.fetch_settings(timeout, args.target.retry_timeout()),
        guarantee: if args.idempotent { DeliveryGuarantee::Idempotent } else { DeliveryGuarantee::None },
        shape: args.write.shape(STAMP_BYTES)?,
        goal: args.write.goal(pattern.as_ref()),
        pattern,
        seed: context.seed,
        team: context.team.clone(),
    };
    let from = if plan.pattern.is_some() { "intended time" } else { "sending" };
    if plan.pattern.is_none() {
        // Only one record is outstanding at a time, so lingering would only add latency.
        plan.send.batches.linger = Duration::ZERO;
    }
    let goal = plan.goal;
    let assignments =
        threads::divide(topics, Sharing::Sliced, args.target.cluster.threads, &context.team).concat();
    let mut report = topics.report(&args.target, assignments.len());
    report.put("producers", assignments.len());
    let meter = UsageMeter::start(context)?;
    context.link.begin(goal);
    let (results, totals) =
        threads::run(assignments, &args.target.cluster.pin, &context.link, |assignment, tally| {
            run_worker(assignment, tally, plan)
        })?;
    let mut stats = SendStats::new();
    let started = results.iter().map(|thread| thread.started).min().unwrap_or_else(reactor::now);
    let batch_bytes_read: u64 = results.iter().map(|thread| thread.batch_bytes_read).sum();
    for thread in results {
        stats.add(thread.sent);
    }

    put_arrivals(&mut report, &args.write, &totals)?;
    put_sent(&mut report, &stats, started);
    let (end_to_end, produce) = (totals.latencies.get(END_TO_END), totals.latencies.get(PRODUCE));
    report.put("records_read", end_to_end.count());
    report.put("batch_bytes_read", batch_bytes_read);
    report.put_latency(Latency { name: END_TO_END, from, to: "reading", histogram: end_to_end });
    report.put_latency(Latency { name: PRODUCE, from, to: "acknowledgement", histogram: produce });
    let work = WorkTotals { records: stats.records, bytes: stats.value_bytes, requests: stats.requests };
    meter.stop(&mut report, work)?;
    Ok(report)
}

async fn run_worker(
    assignment: ThreadAssignment,
    tally: Rc<Tally>,
    plan: Plan,
) -> Result<ThreadResult, ClientError> {
    let cluster = Rc::new(Cluster::connect(&plan.connect_config).await?);
    let topic = cluster.topic(&assignment.topic.name).await?;
    let starts = cluster.offsets(&topic.name, &assignment.partitions, LATEST).await?;
    let progress = Rc::new(ConsumerProgress {
        count: Cell::new(0),
        batch_bytes: Cell::new(0),
        error: RefCell::default(),
        tally: tally.clone(),
        changed: Notify::new(),
        run_id: reactor::random_u64(),
    });
    for group in assignment.by_leader().into_values() {
        let positions = group.iter().map(|leader| (*leader, starts[&leader.partition], i64::MAX));
        let fetcher = Fetcher::new(cluster.clone(), topic.clone(), plan.fetch, positions);
        reactor::spawn(Priority::Latency, "read-stamps", consume(fetcher, progress.clone())).detach();
    }
    let metrics = SenderMetrics { tally: tally.clone(), latency: PRODUCE, completion: Completion::Consumed };
    let producer = Producer::open(&cluster, &assignment, plan.send, plan.guarantee.clone(), metrics).await?;
    let mut source =
        RecordSource::new(plan.shape.clone(), plan.seed, assignment.index_and_count(), STAMP_BYTES);
    let started = plan.team.start_producers(1, assignment.threads, &tally).await;
    let stop = StopCondition::for_thread(tally.with_warmup(plan.goal), &assignment);
    let write = |producer: &Producer, number: u64, intended: Instant| {
        let key = source.advance();
        stamp(source.value_mut(), progress.run_id, intended);
        producer.push(producer.partition_index(key, number), source.record(), intended);
    };
    match &plan.pattern {
        Some(pattern) => {
            producer
                .run_open_loop(pattern.start(started, assignment.index_and_count(), plan.seed), stop, write)
                .await;
        }
        None => ping_pong(&producer, &progress, stop, plan.timeout, write).await?,
    }
    let stats = producer.finish().await?;
    let timeout = if tally.is_stopping() { INTERRUPTED_GRACE } else { plan.timeout };
    match wait_for_consumed(&progress, stats.all_records(), timeout).await {
        // Unconsumed records are not an error if the run was interrupted.
        Err(ClientError::Corrupt(_)) if tally.is_stopping() => {}
        result => result?,
    }
    Ok(ThreadResult {
        started: tally.counted_since(started),
        sent: stats,
        batch_bytes_read: progress.batch_bytes.get(),
    })
}

/// Produces one record at a time and waits for it to be consumed.
async fn ping_pong(
    producer: &Producer,
    progress: &ConsumerProgress,
    stop: StopCondition,
    timeout: Duration,
    mut write: impl FnMut(&Producer, u64, Instant),
) -> Result<(), ClientError> {
    let started = reactor::now();
    for number in 0..stop.records {
        let finished = stop.is_expired(started) || progress.tally.is_stopping();
        if finished || !producer.wait_for_capacity().await {
            break;
        }
        write(producer, number, reactor::now());
        wait_for_consumed(progress, number + 1, timeout).await?;
    }
    Ok(())
}

/// Waits until `records` records have been consumed. Fails if no fetch completes within `timeout`.
async fn wait_for_consumed(
    progress: &ConsumerProgress,
    records: u64,
    timeout: Duration,
) -> Result<(), ClientError> {
    loop {
        if let Some(error) = progress.error.borrow_mut().take() {
            return Err(error);
        }
        let count = progress.count.get();
        if count >= records {
            return Ok(());
        }
        if reactor::timeout(timeout, progress.changed.notified()).await.is_err() {
            let message = format!("{} of {records} acknowledged records were not consumed", records - count);
            return Err(ClientError::Corrupt(message));
        }
    }
}

/// Consumes records and measures the end-to-end latency of those from this run. Other records are skipped.
async fn consume(mut fetcher: Fetcher, progress: Rc<ConsumerProgress>) {
    loop {
        let fetched = fetcher.next().await;
        let now = reactor::now();
        let result = fetched.and_then(|fetched| {
            for batch in fetched.iter().flat_map(|fetched| &fetched.batches) {
                let corrupt = |error| {
                    ClientError::Corrupt(format!("batch at offset {}: {error}", batch.header.base_offset))
                };
                if progress.tally.is_counting() {
                    progress.batch_bytes.update(|bytes| bytes + batch.bytes.len() as u64);
                }
                for record in Records::new(batch, DECOMPRESSED_BATCH_BYTES_MAX).map_err(corrupt)? {
                    let value = record.map_err(corrupt)?.value.unwrap_or_default();
                    if let Some(intended) = read_stamp(&value, progress.run_id) {
                        progress.tally.record(END_TO_END, now.since(intended), 1);
                        progress.tally.count_completed(1);
                        progress.count.set(progress.count.get() + 1);
                    }
                }
            }
            Ok(())
        });
        let failed = result.is_err();
        *progress.error.borrow_mut() = result.err();
        progress.changed.notify_all();
        if failed {
            return;
        }
    }
}
