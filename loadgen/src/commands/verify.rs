//! `loadgen verify`: checks that the broker returns exactly the records that it acknowledged.
//!
//! Each partition has one producer, which writes numbered, checksummed values. The partition is consumed
//! twice: by a tailing consumer while it is being produced, and from start to end afterwards, like a catch-up
//! consumer. Both passes are checked against the acknowledgements. The broker may be killed and restarted
//! during the run; unacknowledged batches are retried for up to `--retry-ms`.
//!
//! No other client may produce to the topic during the run. Its records would count as foreign and fail the
//! verification, because they are indistinguishable from stale records that the log has resurrected.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use reactor::{Instant, Priority};
use wire::kafka::record::Records;

use super::produce::{put_arrivals, put_sent, put_transactions};
use crate::args::VerifyArgs;
use crate::arrivals::ArrivalPattern;
use crate::client::IsolationLevel;
use crate::client::{ClientError, Cluster, ConnectConfig, LATEST, Topic};
use crate::fetcher::{FetchSettings, Fetcher};
use crate::limits::{DECOMPRESSED_BATCH_BYTES_MAX, VERIFIED_RECORDS_MAX};
use crate::part::{Context, UsageMeter};
use crate::producer::{DeliveryGuarantee, Producer, StopCondition};
use crate::records::{RecordShape, RecordSource};
use crate::report::{Latency, Report, WorkTotals};
use crate::send_stats::{RecordRanges, SendStats};
use crate::sender::{Completion, SendSettings, SenderMetrics};
use crate::tally::{Goal, Tally};
use crate::threads::{self, ThreadAssignment};
use crate::verify::{Checker, Findings, RecordId, STAMP_BYTES, stamp};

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
    /// Whether to consume everything again after producing has finished.
    second_pass: SecondPass,
    run_id: u64,
    seed: u64,
}

/// Whether all records are consumed a second time after producing has finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SecondPass {
    Read,
    /// Skips the second pass, because retention may have deleted the oldest records by then.
    Skip,
}

const PRODUCE: &str = "produce";

/// The results of one thread.
struct WorkerResult {
    started: Instant,
    sent: SendStats,
    tail_pass: Findings,
    second_pass: Option<Findings>,
}

pub(super) fn run(args: &VerifyArgs, context: &Context) -> Result<Report, ClientError> {
    produce_and_verify(args, context, SecondPass::Read)
}

/// Produces, consumes and verifies records. Shared by `verify` and `soak`.
pub(super) fn produce_and_verify(
    args: &VerifyArgs,
    context: &Context,
    second_pass: SecondPass,
) -> Result<Report, ClientError> {
    let plan = plan(args, context, second_pass)?;
    let (goal, from) = (plan.goal, if plan.pattern.is_some() { "intended time" } else { "handing over" });
    let assignments = threads::assign_partitions(&args.target)?;
    let (threads, partitions) = (assignments.len(), assignments[0].topic.partitions.len());
    let meter = UsageMeter::start(context)?;
    context.link.begin(goal);
    let (results, totals) =
        threads::run(assignments, &args.target.cluster.pin, &context.link, |assignment, tally| {
            run_worker(assignment, tally, plan)
        })?;
    let started = results.iter().map(|thread| thread.started).min().unwrap_or_else(reactor::now);
    let (mut sent, mut tail_pass, mut second_pass) = (SendStats::new(), Findings::default(), None);
    for thread in results {
        sent.add(thread.sent);
        tail_pass.add(&thread.tail_pass);
        if let Some(findings) = &thread.second_pass {
            second_pass.get_or_insert_with(Findings::default).add(findings);
        }
    }

    let mut report = Report::new();
    report.put("topic", args.target.topic.as_str());
    report.put("partitions", partitions);
    report.put("threads", threads);
    put_arrivals(&mut report, &args.write, &totals)?;
    put_sent(&mut report, &sent, started);
    let histogram = totals.latencies.get(PRODUCE);
    report.put_latency(Latency { name: PRODUCE, from, to: "acknowledgement", histogram });
    put_transactions(&mut report, &sent, &totals);
    put_findings(&mut report, "alongside", &tail_pass);
    if let Some(second_pass) = &second_pass {
        put_findings(&mut report, "afterwards", second_pass);
    }
    let clean = tail_pass.is_clean() && second_pass.is_none_or(|second_pass| second_pass.is_clean());
    report.put("verdict", if clean { "clean" } else { "FAULTY" });
    if !clean {
        report.fail("the log does not give back what it took: see the counts of each reading");
    }
    let work = WorkTotals { records: sent.records, bytes: sent.value_bytes, requests: sent.requests };
    meter.stop(&mut report, work)?;
    Ok(report)
}

fn plan(args: &VerifyArgs, context: &Context, second_pass: SecondPass) -> Result<Plan, ClientError> {
    let (timeout, retry_for) = (args.target.timeout(), args.target.retry_timeout());
    let pattern = args.write.pattern()?;
    let send = args.write.send_settings(timeout, retry_for);
    let plan = Plan {
        connect_config: args.target.cluster.connect_config()?,
        timeout,
        send,
        fetch: if args.transaction.is_enabled() {
            args.read.transactional_fetch_settings(timeout, retry_for)
        } else {
            args.read.fetch_settings(timeout, retry_for)
        },
        guarantee: match (args.transaction.plan(send.acks, context.seed)?, args.not_idempotent) {
            (Some(transactions), false) => DeliveryGuarantee::Transactional(transactions),
            (Some(_), true) => {
                let message = "transactions require idempotence; omit --not-idempotent";
                return Err(ClientError::Usage(message.to_owned()));
            }
            (None, false) => DeliveryGuarantee::Idempotent,
            (None, true) => DeliveryGuarantee::None,
        },
        shape: args.write.shape(STAMP_BYTES)?,
        goal: args.write.goal(pattern.as_ref()),
        pattern,
        second_pass,
        run_id: reactor::now().as_ns() ^ (reactor::wall_clock_ms() as u64) << 20,
        seed: context.seed,
    };
    if plan.goal.records.is_some_and(|records| records > VERIFIED_RECORDS_MAX) {
        return Err(ClientError::Usage(format!("--records must be at most {VERIFIED_RECORDS_MAX}")));
    }
    if plan.send.acks == 0 {
        return Err(ClientError::Usage(
            "verify needs acknowledgements; use --acks 1 or --acks all".to_owned(),
        ));
    }
    Ok(plan)
}

fn put_findings(report: &mut Report, pass: &str, findings: &Findings) {
    report.put(format!("{pass}_read"), findings.read);
    report.put(format!("{pass}_lost"), findings.lost);
    report.put(format!("{pass}_duplicates"), findings.duplicates);
    report.put(format!("{pass}_out_of_order"), findings.out_of_order);
    report.put(format!("{pass}_corrupt"), findings.corrupt);
    report.put(format!("{pass}_foreign"), findings.foreign);
    report.put(format!("{pass}_offset_gaps"), findings.offset_gaps);
    report.put(format!("{pass}_aborted"), findings.aborted);
    report.put(format!("{pass}_unacknowledged"), findings.unacknowledged);
}

async fn run_worker(
    assignment: ThreadAssignment,
    tally: Rc<Tally>,
    plan: Plan,
) -> Result<WorkerResult, ClientError> {
    let cluster = Rc::new(Cluster::connect(&plan.connect_config).await?);
    let topic = cluster.topic(&assignment.topic.name).await?;
    let starts = cluster.offsets(&topic.name, &assignment.partitions, LATEST).await?;
    let stop = StopCondition::for_thread(plan.goal, &assignment);
    let pass = ReadPass {
        assignment: assignment.clone(),
        cluster: cluster.clone(),
        topic: topic.clone(),
        plan: plan.clone(),
        starts,
    };
    let ends: Rc<RefCell<Option<HashMap<i32, i64>>>> = Rc::default();
    let tail_pass = reactor::spawn(Priority::Latency, "verify-tail", pass.clone().read(ends.clone()));

    let metrics = SenderMetrics { tally, latency: PRODUCE, completion: Completion::Acknowledged };
    let producer = Producer::open(&cluster, &assignment, plan.send, plan.guarantee.clone(), metrics).await?;
    let started = reactor::now();
    write(&producer, &assignment, &plan, stop).await;
    let sent = producer.finish().await?;
    let log_ends = cluster.offsets(&topic.name, &assignment.partitions, LATEST).await?;
    *ends.borrow_mut() = Some(log_ends);
    let tail_pass = tail_pass.await?;
    let second_pass = match plan.second_pass {
        SecondPass::Read => Some(pass.read(ends).await?),
        SecondPass::Skip => None,
    };
    let committed_only = plan.fetch.isolation == IsolationLevel::ReadCommitted;
    let finish = |checkers: HashMap<i32, Checker>| {
        let mut all = Findings::default();
        for (partition, checker) in checkers {
            let ranges_of = |numbers: &RecordRanges| numbers.get(&partition).cloned().unwrap_or_default();
            // Under `read_uncommitted`, the consumer is expected to see aborted records.
            let aborted = if committed_only { ranges_of(&sent.aborted) } else { Vec::new() };
            all.add(&checker.finish(&ranges_of(&sent.acknowledged), &aborted));
        }
        all
    };
    let (tail_pass, second_pass) = (finish(tail_pass), second_pass.map(finish));
    Ok(WorkerResult { started, sent, tail_pass, second_pass })
}

/// Produces the thread's records, on schedule in an open loop or as fast as possible in a closed loop.
async fn write(producer: &Producer, assignment: &ThreadAssignment, plan: &Plan, stop: StopCondition) {
    let mut source =
        RecordSource::new(plan.shape.clone(), plan.seed, assignment.index_and_count(), STAMP_BYTES);
    let write = |producer: &Producer, number: u64, intended: Instant| {
        let key = source.advance();
        let index = producer.partition_index(key, number);
        let id = RecordId {
            run: plan.run_id,
            producer: assignment.thread as u32,
            partition: producer.partition(index),
            number: producer.next_number(index),
        };
        stamp(source.value_mut(), id);
        producer.push(index, source.record(), intended);
    };
    match &plan.pattern {
        Some(pattern) => {
            let arrivals = pattern.start(reactor::now(), assignment.index_and_count(), plan.seed);
            producer.run_open_loop(arrivals, stop, write).await;
        }
        None => producer.run_closed_loop(stop, write).await,
    }
}

/// One consumer pass over a thread's partitions.
#[derive(Clone)]
struct ReadPass {
    assignment: ThreadAssignment,
    cluster: Rc<Cluster>,
    topic: Topic,
    plan: Plan,
    /// Each partition's end offset before the run.
    starts: HashMap<i32, i64>,
}

impl ReadPass {
    /// Consumes from the start offsets to `ends`, which may be set while the pass is running.
    async fn read(
        self,
        ends: Rc<RefCell<Option<HashMap<i32, i64>>>>,
    ) -> Result<HashMap<i32, Checker>, ClientError> {
        let mut tasks = Vec::new();
        for group in self.assignment.by_leader().into_values() {
            let positions = group.iter().map(|leader| (*leader, self.starts[&leader.partition], i64::MAX));
            let fetcher = Fetcher::new(self.cluster.clone(), self.topic.clone(), self.plan.fetch, positions);
            let checkers =
                group.iter().map(|leader| (leader.partition, self.checker(leader.partition))).collect();
            let task = read_leader(fetcher, checkers, ends.clone(), self.plan.timeout);
            tasks.push(reactor::spawn(Priority::Latency, "verify-read", task));
        }
        let mut all = HashMap::new();
        for task in tasks {
            all.extend(task.await?);
        }
        Ok(all)
    }

    fn checker(&self, partition: i32) -> Checker {
        let id =
            RecordId { run: self.plan.run_id, producer: self.assignment.thread as u32, partition, number: 0 };
        Checker::new(id, self.plan.goal.records.unwrap_or(VERIFIED_RECORDS_MAX))
    }
}

/// Consumes the partitions of one leader and passes each record to its partition's checker.
async fn read_leader(
    mut fetcher: Fetcher,
    mut checkers: HashMap<i32, Checker>,
    ends: Rc<RefCell<Option<HashMap<i32, i64>>>>,
    timeout: Duration,
) -> Result<HashMap<i32, Checker>, ClientError> {
    let mut last_progress = reactor::now();
    loop {
        let writing = match &*ends.borrow() {
            Some(ends) => {
                fetcher.set_ends(ends);
                false
            }
            None => true,
        };
        if fetcher.is_done() {
            return Ok(checkers);
        }
        let fetched = fetcher.next().await?;
        if !fetched.is_empty() || writing {
            last_progress = reactor::now();
        } else if last_progress.elapsed() >= timeout {
            let message = "fetches return no more records although the log end offset has not been reached";
            return Err(ClientError::Corrupt(message.to_owned()));
        }
        for fetched in fetched {
            let Some(checker) = checkers.get_mut(&fetched.partition) else { continue };
            fetched.filtered.into_iter().for_each(|offsets| checker.skip_offsets(offsets));
            for batch in &fetched.batches {
                let corrupt = |error| {
                    ClientError::Corrupt(format!(
                        "partition {} at offset {}: {error}",
                        fetched.partition, batch.header.base_offset
                    ))
                };
                batch.header.verify_crc(&batch.bytes).map_err(corrupt)?;
                for record in Records::new(batch, DECOMPRESSED_BATCH_BYTES_MAX).map_err(corrupt)? {
                    let record = record.map_err(corrupt)?;
                    checker.check_record(record.offset, record.value.as_deref().unwrap_or_default());
                }
                if reactor::should_yield() {
                    reactor::yield_now().await;
                }
            }
        }
    }
}
