//! `loadgen queue`: uses a topic as a work queue for a share group, and verifies the group's guarantees.
//!
//! An idempotent producer writes stamped records, either while the consumers run or, with `--backlog`, before
//! they start. The run ends when every acknowledged record is finished, or when the queue stalls. A signal ends
//! only the producing, so that an interrupted run is verified too. Brokers may be killed and restarted at any time.
//!
//! The group starts at the beginning of the topic, and accepts the records of other runs without checking them.

use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;
use std::sync::mpsc;
use std::time::Duration;

use reactor::Priority;

use super::produce::put_arrivals;
use super::{mb_per_second, per_second};
use crate::args::QueueArgs;
use crate::arrivals::ArrivalPattern;
use crate::client::{ClientError, Cluster, ConnectConfig, IsolationLevel, LATEST, Topic, TopicSpec};
use crate::distributions::KeyDistribution;
use crate::fetcher::{FetchSettings, Fetcher};
use crate::limits::{QUEUE_POLL_INTERVAL, QUEUE_RECORDS_MAX, RETRY_BACKOFF, SHARE_FETCH_BYTES_MAX};
use crate::part::{Context, UsageMeter};
use crate::producer::{DeliveryGuarantee, Producer, StopCondition};
use crate::queue::{
    Behavior, ConsumerSettings, Consumers, DeliveryStats, END_TO_END, Findings, Ledger, Processor, Rules,
    STAMP_BYTES, Stamp,
};
use crate::random::mix;
use crate::records::{RecordShape, RecordSource};
use crate::report::{Latency, Report, WorkTotals};
use crate::send_stats::SendStats;
use crate::sender::{Completion, SendSettings, SenderMetrics};
use crate::tally::{Goal, RecorderLink, Tally};
use crate::threads::{self, ThreadAssignment};
use crate::verify::RecordId;

const PRODUCE: &str = "produce";

/// Kafka's default for `share.delivery.count.limit`.
const DELIVERY_LIMIT_DEFAULT: u16 = 5;

#[derive(Clone)]
struct Plan {
    args: QueueArgs,
    connect_config: ConnectConfig,
    send: SendSettings,
    shape: RecordShape,
    pattern: Option<ArrivalPattern>,
    goal: Goal,
    group: String,
    run_id: u64,
    seed: u64,
}

struct WorkerResult {
    sent: SendStats,
    deliveries: DeliveryStats,
    findings: Findings,
}

pub(super) fn run(args: &QueueArgs, context: &Context) -> Result<Report, ClientError> {
    let plan = Plan::new(args, context)?;
    let assignments = threads::assign_partitions(&args.target)?;
    let (cores, partitions) = (&args.target.cluster.pin, assignments[0].partitions.len());
    let backlog = if args.backlog { Some(produce_backlog(&assignments, &plan, context)?) } else { None };
    let meter = UsageMeter::start(context)?;
    context.link.begin(
        backlog.as_ref().map_or(plan.goal, |sent| Goal { records: Some(sent.records), seconds: None }),
    );
    let worker_plan = plan.clone();
    let (mut results, totals) = threads::run(assignments, cores, &context.link, |assignment, tally| {
        run_worker(assignment, tally, worker_plan, backlog)
    })?;
    let WorkerResult { sent, deliveries, findings } = results.remove(0);

    let mut report = Report::new();
    report.put("topic", args.target.topic.as_str());
    report.put("partitions", partitions);
    report.put("group", plan.group);
    report.put("consumers", args.consumers);
    if args.backlog {
        report.put("errors", totals.errors);
    } else {
        put_arrivals(&mut report, &args.write, &totals)?;
    }
    let seconds =
        deliveries.first.zip(deliveries.last).map_or(0.0, |(first, last)| (last - first).as_secs_f64());
    let records = sent.records - findings.lost;
    report.put("records", sent.records);
    report.put("value_bytes", sent.value_bytes);
    report.put("batch_bytes", sent.batch_bytes);
    report.put("batches", sent.batches);
    report.put("requests", totals.requests);
    report.put("seconds", seconds);
    report.put("records_per_s", per_second(records, seconds));
    report.put("value_mb_per_s", mb_per_second(sent.value_bytes, seconds));
    if !args.backlog {
        let from = if plan.pattern.is_some() { "intended time" } else { "handing over" };
        for (name, to) in [(END_TO_END, "first delivery"), (PRODUCE, "acknowledgement")] {
            report.put_latency(Latency { name, from, to, histogram: totals.latencies.get(name) });
        }
    }
    report.put("longest_pause_ms", deliveries.longest_pause.as_secs_f64() * 1e3);
    report.put("longest_pause_ended_unix_ms", deliveries.longest_pause_ended_unix_ms);
    report.put("foreign", deliveries.foreign);
    put_findings(&mut report, &findings);
    meter.stop(&mut report, WorkTotals { records, bytes: sent.value_bytes, requests: totals.requests })?;
    Ok(report)
}

impl Plan {
    fn new(args: &QueueArgs, context: &Context) -> Result<Self, ClientError> {
        let pattern = args.write.pattern()?;
        let run_id = mix(reactor::now().as_ns() ^ mix(reactor::wall_clock_ms() as u64) ^ context.seed);
        let plan = Self {
            args: args.clone(),
            connect_config: args.target.cluster.connect_config()?,
            send: args.write.send_settings(args.target.timeout(), args.target.retry_timeout()),
            shape: args.write.shape(STAMP_BYTES)?,
            goal: args.write.goal(pattern.as_ref()),
            pattern,
            group: args.group.clone().unwrap_or_else(|| format!("loadgen-{run_id:016x}")),
            run_id,
            seed: context.seed,
        };
        let problem = if args.target.cluster.threads > 1 {
            "queue runs on one thread; omit --threads, or run several copies in a scenario".to_owned()
        } else if plan.send.acks != -1 {
            "queue uses an idempotent producer, which requires --acks all".to_owned()
        } else if plan.goal.records.is_some_and(|records| records > QUEUE_RECORDS_MAX) {
            format!("--records must be at most {QUEUE_RECORDS_MAX}")
        } else if args.release + args.reject + args.poison > 1.0 {
            "the sum of --release, --reject and --poison must be at most 1".to_owned()
        } else if args.key_order && plan.shape.keys == KeyDistribution::None {
            "--key-order requires --keys".to_owned()
        } else {
            return Ok(plan);
        };
        Err(ClientError::Usage(problem))
    }

    fn group_configs(&self) -> BTreeMap<String, String> {
        let args = &self.args;
        let implied = [
            ("share.auto.offset.reset", Some("earliest".to_owned())),
            ("share.delivery.count.limit", args.delivery_limit.map(|limit| limit.to_string())),
            ("share.ordering", args.key_order.then(|| "key".to_owned())),
            ("errors.deadletterqueue.topic.name", args.dead_letter_topic.clone()),
            (
                "errors.deadletterqueue.copy.record.enable",
                args.dead_letter_topic.as_ref().map(|_| "true".to_owned()),
            ),
        ];
        let implied = implied.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
        implied.chain(args.group_configs.iter().cloned()).collect()
    }

    fn consumer_settings(&self) -> ConsumerSettings {
        let args = &self.args;
        ConsumerSettings {
            group: self.group.clone().into(),
            count: args.consumers,
            max_records: args.max_records,
            is_record_limit: args.record_limit,
            max_wait_ms: args.fetch_wait_ms,
            process_time: Duration::from_secs_f64(args.process_ms / 1e3),
            timeout: args.target.timeout(),
            retry_timeout: args.target.retry_timeout(),
        }
    }

    fn processor(&self, partitions: usize, tally: Rc<Tally>) -> Processor {
        let QueueArgs { release, reject, poison, hold, hold_every, backlog, .. } = self.args;
        let behavior =
            Behavior { release, reject, poison, hold, hold_every, seed: self.seed, is_backlog: backlog };
        let rules = Rules {
            delivery_limit: self.args.delivery_limit.unwrap_or(DELIVERY_LIMIT_DEFAULT),
            has_dead_letter_topic: self.args.dead_letter_topic.is_some(),
        };
        Processor::new(Ledger::new(rules, partitions), behavior, self.run_id, tally)
    }
}

fn put_findings(report: &mut Report, findings: &Findings) {
    report.put("accepted", findings.accepted);
    report.put("accepted_unconfirmed", findings.accepted_unconfirmed);
    report.put("dead_letters", findings.dead_letters);
    report.put("discarded", findings.discarded);
    report.put("redeliveries", findings.redeliveries);
    report.put("stale_deliveries", findings.stale_deliveries);
    report.put("lost", findings.lost);
    report.put("returned", findings.returned);
    report.put("duplicate_dead_letters", findings.duplicate_dead_letters);
    report.put("over_delivery_limit", findings.over_delivery_limit);
    report.put("out_of_order", findings.out_of_order);
    let faults = findings.faults();
    report.put("verdict", if faults.is_empty() { "clean" } else { "FAULTY" });
    for fault in faults {
        report.fail(fault);
    }
}

/// Produces all records without recording any statistics.
fn produce_backlog(
    assignments: &[ThreadAssignment],
    plan: &Plan,
    context: &Context,
) -> Result<SendStats, ClientError> {
    let link = RecorderLink { recorder: mpsc::sync_channel(0).0, ..context.link.clone() };
    let (cores, plan) = (&plan.args.target.cluster.pin, plan.clone());
    let (mut results, _) =
        threads::run(assignments.to_vec(), cores, &link, |assignment, tally| async move {
            let cluster = Rc::new(Cluster::connect(&plan.connect_config).await?);
            produce(cluster, assignment, tally, plan).await
        })?;
    let sent = results.remove(0);
    eprintln!("loadgen: produced a backlog of {} records", sent.records);
    Ok(sent)
}

async fn run_worker(
    assignment: ThreadAssignment,
    tally: Rc<Tally>,
    plan: Plan,
    backlog: Option<SendStats>,
) -> Result<WorkerResult, ClientError> {
    let cluster = Rc::new(Cluster::connect(&plan.connect_config).await?);
    let topic = cluster.topic(&assignment.topic.name).await?;
    let dead_letters = match &plan.args.dead_letter_topic {
        Some(name) => Some(DeadLetters::open(&cluster, name, topic.partitions.len(), &plan).await?),
        None => None,
    };
    cluster.set_group_configs(&plan.group, plan.group_configs()).await?;
    let processor = plan.processor(assignment.partitions.len(), tally.clone());
    let (topic, settings) = (assignment.topic.clone(), plan.consumer_settings());
    let consumers = Consumers::join(cluster.clone(), topic, settings, processor, tally.clone()).await?;
    eprintln!("loadgen: all consumers have joined group {}", plan.group);
    let mut watcher = Watcher { consumers, dead_letters };
    let sent = if let Some(sent) = backlog {
        tally.add_lag(sent.records as i64);
        sent
    } else {
        let producing = produce(cluster.clone(), assignment, tally, plan.clone());
        let producing = reactor::spawn(Priority::Latency, "produce", producing);
        while !producing.is_finished() {
            watcher.poll().await?;
        }
        producing.await?
    };
    watcher.drain(&sent, &plan.args).await?;
    watcher.consumers.leave().await;
    watcher.read_last_dead_letters(&cluster).await?;
    let processor = watcher.consumers.processor.borrow();
    Ok(WorkerResult {
        deliveries: processor.stats,
        findings: processor.ledger.findings(&sent.acknowledged),
        sent,
    })
}

/// Produces the records of the run, and returns when all are acknowledged.
async fn produce(
    cluster: Rc<Cluster>,
    assignment: ThreadAssignment,
    tally: Rc<Tally>,
    plan: Plan,
) -> Result<SendStats, ClientError> {
    let metrics = SenderMetrics { tally, latency: PRODUCE, completion: Completion::Consumed };
    let producer =
        Producer::open(&cluster, &assignment, plan.send, DeliveryGuarantee::Idempotent, metrics).await?;
    let mut stop = StopCondition::for_thread(plan.goal, &assignment);
    stop.records = stop.records.min(QUEUE_RECORDS_MAX);
    let mut source =
        RecordSource::new(plan.shape.clone(), plan.seed, assignment.index_and_count(), STAMP_BYTES);
    let mut latest_by_key = HashMap::new();
    let write = |producer: &Producer, round: u64, intended| {
        let key = source.advance();
        let index = producer.partition_index(key, round);
        let number = producer.next_number(index);
        let id = RecordId { run: plan.run_id, producer: 0, partition: producer.partition(index), number };
        let previous = key.filter(|_| plan.args.key_order).and_then(|key| latest_by_key.insert(key, number));
        Stamp { id, intended, previous }.write(source.value_mut());
        producer.push(index, source.record(), intended);
    };
    match &plan.pattern {
        Some(pattern) => {
            let arrivals = pattern.start(reactor::now(), assignment.index_and_count(), plan.seed);
            producer.run_open_loop(arrivals, stop, write).await;
        }
        None => producer.run_closed_loop(stop, write).await,
    }
    producer.finish().await
}

/// A consumer of the dead-letter topic.
struct DeadLetters {
    topic: Topic,
    fetcher: Fetcher,
}

impl DeadLetters {
    /// Creates the topic with `partitions` partitions if it does not exist, and starts reading at its end.
    async fn open(
        cluster: &Rc<Cluster>,
        name: &str,
        partitions: usize,
        plan: &Plan,
    ) -> Result<Self, ClientError> {
        let target = &plan.args.target;
        let spec = TopicSpec {
            name: name.to_owned(),
            partitions: cluster.topic(name).await.is_err().then_some(partitions as i32),
            configs: vec![("errors.deadletterqueue.group.enable".to_owned(), "true".to_owned())],
            ..target.topic_spec()
        };
        let topic = cluster.ensure_topic(&spec).await?;
        let starts = cluster.offsets(&topic.name, &topic.partitions, LATEST).await?;
        let settings = FetchSettings {
            max_wait: RETRY_BACKOFF,
            min_bytes: 1,
            max_bytes: SHARE_FETCH_BYTES_MAX,
            partition_max_bytes: SHARE_FETCH_BYTES_MAX,
            isolation: IsolationLevel::ReadUncommitted,
            timeout: target.timeout(),
            retry_timeout: target.retry_timeout(),
        };
        let positions = topic.partitions.iter().map(|leader| (*leader, starts[&leader.partition], i64::MAX));
        Ok(Self { fetcher: Fetcher::new(cluster.clone(), topic.clone(), settings, positions), topic })
    }
}

/// Follows the progress of the consumers, and reads their dead letters.
struct Watcher {
    consumers: Rc<Consumers>,
    dead_letters: Option<DeadLetters>,
}

impl Watcher {
    /// Waits briefly, and checks the dead letters that arrive meanwhile. Fails if a consumer has failed.
    async fn poll(&mut self) -> Result<(), ClientError> {
        let Some(DeadLetters { topic, fetcher }) = &mut self.dead_letters else {
            reactor::sleep(QUEUE_POLL_INTERVAL).await;
            return self.consumers.check();
        };
        for batch in fetcher.next().await?.iter().flat_map(|fetched| &fetched.batches) {
            let checked = self.consumers.processor.borrow_mut().on_dead_letters(batch);
            checked.map_err(|error| ClientError::Corrupt(format!("records of {}: {error}", topic.name)))?;
        }
        self.consumers.check()
    }

    /// Waits until all produced records are finished, or until none has been for `--stall-seconds`.
    async fn drain(&mut self, sent: &SendStats, args: &QueueArgs) -> Result<(), ClientError> {
        let (mut counts, mut changed, mut holding_since) = ((0, 0), reactor::now(), None);
        loop {
            self.poll().await?;
            let ledger = &self.consumers.processor.borrow().ledger;
            let (finished, held) = (ledger.finished(), ledger.held());
            // After an interruption, `finished` can include records that were not acknowledged to the producer.
            if finished >= sent.records && ledger.findings(&sent.acknowledged).lost == 0 {
                return Ok(());
            }
            if held > 0 && finished + held >= sent.records && holding_since.is_none() {
                eprintln!("loadgen: holding {held} records; all others are finished");
                holding_since = Some(reactor::now());
            }
            let is_holding = holding_since.map(|since| since.elapsed().as_secs_f64() < args.hold_seconds);
            if is_holding == Some(false) {
                self.consumers.end_holds();
            }
            if is_holding == Some(true) || (finished, held) != counts {
                (counts, changed) = ((finished, held), reactor::now());
            } else if changed.elapsed().as_secs_f64() > args.stall_seconds {
                return Ok(());
            }
        }
    }

    /// Reads the dead-letter topic to its end, where duplicates may follow the last expected dead letter.
    async fn read_last_dead_letters(&mut self, cluster: &Cluster) -> Result<(), ClientError> {
        if let Some(DeadLetters { topic, fetcher }) = &mut self.dead_letters {
            fetcher.set_ends(&cluster.offsets(&topic.name, &topic.partitions, LATEST).await?);
        }
        while self.dead_letters.as_ref().is_some_and(|dead_letters| !dead_letters.fetcher.is_done()) {
            self.poll().await?;
        }
        Ok(())
    }
}
