//! `loadgen consume`: consumes from the beginning or the end of a topic, at full speed or at a limited rate.

use std::cell::RefCell;
use std::hint::black_box;
use std::rc::Rc;
use std::time::Duration;

use reactor::{Instant, Priority};
use wire::kafka::record_batch::Batch;
use wire::kafka::record_walk::{self, OffsetGaps, RecordSummary, Step};

use super::{mb_per_second, per_second};
use crate::args::{ConsumeArgs, StartPosition};
use crate::client::{ClientError, Cluster, ConnectConfig, EARLIEST, LATEST};
use crate::fetcher::{FetchSettings, FetchedPartition, Fetcher};
use crate::limits::DECOMPRESSED_BATCH_BYTES_MAX;
use crate::part::{Context, UsageMeter};
use crate::report::{Report, WorkTotals};
use crate::tally::{Goal, Tally};
use crate::threads::{self, ThreadAssignment};

#[derive(Clone)]
struct Plan {
    connect_config: ConnectConfig,
    settings: FetchSettings,
    from: StartPosition,
    records: Option<u64>,
    time_limit: Option<Duration>,
    /// Maximum records per second across all threads; 0 means unlimited.
    rate: f64,
    check_crcs: bool,
    walk: bool,
}

/// Totals of the consumed data.
#[derive(Clone, Copy, Debug, Default)]
struct ConsumeStats {
    records: u64,
    batches: u64,
    bytes: u64,
    requests: u64,
    started: Option<Instant>,
    last_received: Option<Instant>,
}

pub(super) fn run(args: &ConsumeArgs, context: &Context) -> Result<Report, ClientError> {
    let timeout = args.target.timeout();
    let plan = Plan {
        connect_config: args.target.cluster.connect_config()?,
        settings: args.read.fetch_settings(timeout, args.target.retry_timeout()),
        from: args.from,
        records: args.records,
        time_limit: args.seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok()),
        rate: args.rate,
        check_crcs: args.check_crcs,
        walk: args.walk,
    };
    if plan.from == StartPosition::End && plan.records.is_none() && plan.time_limit.is_none() {
        return Err(ClientError::Usage("--from end requires --records or --seconds".to_owned()));
    }
    let assignments = threads::assign_partitions(&args.target)?;
    let (threads, partitions) = (assignments.len(), assignments[0].topic.partitions.len());
    let meter = UsageMeter::start(context)?;
    context.link.begin(Goal { records: args.records, seconds: args.seconds });
    let (results, totals) =
        threads::run(assignments, &args.target.cluster.pin, &context.link, |assignment, tally| {
            run_worker(assignment, tally, plan)
        })?;
    let mut all = ConsumeStats::default();
    for thread in &results {
        all.records += thread.records;
        all.batches += thread.batches;
        all.bytes += thread.bytes;
        all.requests += thread.requests;
        all.last_received = all.last_received.max(thread.last_received);
    }
    all.started = results.iter().filter_map(|thread| thread.started).min();
    let seconds =
        all.started.zip(all.last_received).map_or(0.0, |(started, last)| last.since(started).as_secs_f64());

    let mut report = Report::new();
    report.put("topic", args.target.topic.as_str());
    report.put("partitions", partitions);
    report.put("threads", threads);
    report.put("records", all.records);
    report.put("batch_bytes", all.bytes);
    report.put("batches", all.batches);
    report.put("requests", all.requests);
    report.put("errors", totals.errors);
    report.put("lag", totals.lag);
    report.put("seconds", seconds);
    report.put("records_per_s", per_second(all.records, seconds));
    report.put("batch_mb_per_s", mb_per_second(all.bytes, seconds));
    meter.stop(&mut report, WorkTotals { records: all.records, bytes: all.bytes, requests: all.requests })?;
    Ok(report)
}

async fn run_worker(
    assignment: ThreadAssignment,
    tally: Rc<Tally>,
    plan: Plan,
) -> Result<ConsumeStats, ClientError> {
    let cluster = Rc::new(Cluster::connect(&plan.connect_config).await?);
    let topic = cluster.topic(&assignment.topic.name).await?;
    let ends = cluster
        .offsets_with_isolation(&topic.name, &assignment.partitions, LATEST, plan.settings.isolation)
        .await?;
    let starts = match plan.from {
        StartPosition::Beginning => cluster.offsets(&topic.name, &assignment.partitions, EARLIEST).await?,
        StartPosition::End => ends.clone(),
    };
    let stats = Rc::new(RefCell::new(ConsumeStats::default()));
    let record_limit = plan.records.map(|records| assignment.portion_of(records));
    let started = reactor::now();
    stats.borrow_mut().started = Some(started);
    let mut tasks = Vec::new();
    for group in assignment.by_leader().into_values() {
        let start = |partition: i32| starts.get(&partition).copied().unwrap_or_default();
        let end = |partition: i32| {
            if record_limit.is_some() || plan.time_limit.is_some() { i64::MAX } else { ends[&partition] }
        };
        let positions = group.iter().map(|leader| (*leader, start(leader.partition), end(leader.partition)));
        let fetcher = Fetcher::new(cluster.clone(), topic.clone(), plan.settings, positions);
        let reader = Reader {
            plan: plan.clone(),
            // The rate limit is divided evenly among the threads.
            rate: plan.rate / assignment.threads as f64,
            record_limit,
            stats: stats.clone(),
            tally: tally.clone(),
        };
        tasks.push(reactor::spawn(Priority::Latency, "consume", reader.read(fetcher)));
    }
    for task in tasks {
        task.await?;
    }
    let stats = *stats.borrow();
    Ok(stats)
}

/// Consumes the partitions that one thread reads from one leader.
struct Reader {
    plan: Plan,
    rate: f64,
    record_limit: Option<u64>,
    stats: Rc<RefCell<ConsumeStats>>,
    tally: Rc<Tally>,
}

impl Reader {
    async fn read(self, mut fetcher: Fetcher) -> Result<(), ClientError> {
        let (started, mut failures, mut lag) = (reactor::now(), 0, 0);
        loop {
            let count_reached =
                self.record_limit.is_some_and(|record_limit| self.stats.borrow().records >= record_limit);
            let time_reached = self.plan.time_limit.is_some_and(|limit| started.elapsed() >= limit);
            if count_reached || time_reached || fetcher.is_done() {
                break;
            }
            let Some(fetched) = self.tally.unless_stopped(fetcher.next()).await else { break };
            self.tally.count_request();
            self.count(&fetched?)?;
            for _ in failures..fetcher.failures() {
                self.tally.count_error();
            }
            failures = fetcher.failures();
            self.tally.add_lag(fetcher.lag() - lag);
            lag = fetcher.lag();
            if self.rate > 0.0 {
                self.throttle(&mut fetcher, started, &mut lag).await?;
            }
        }
        self.stats.borrow_mut().requests += fetcher.requests();
        Ok(())
    }

    /// Sleeps until the records consumed so far are within the rate limit, and keeps the lag up to date
    /// meanwhile.
    async fn throttle(
        &self,
        fetcher: &mut Fetcher,
        started: Instant,
        lag: &mut i64,
    ) -> Result<(), ClientError> {
        /// How often to refresh the lag.
        const LAG_REFRESH_INTERVAL: Duration = Duration::from_millis(500);
        let records = self.stats.borrow().records;
        let mut next = started + Duration::from_secs_f64(records as f64 / self.rate);
        if let Some(limit) = self.plan.time_limit {
            next = next.min(started + limit);
        }
        while reactor::now() < next && !self.tally.is_stopping() {
            self.tally.sleep_until(next.min(reactor::now() + LAG_REFRESH_INTERVAL)).await;
            fetcher.refresh_lag().await?;
            self.tally.add_lag(fetcher.lag() - *lag);
            *lag = fetcher.lag();
        }
        Ok(())
    }

    fn count(&self, fetched: &[FetchedPartition]) -> Result<(), ClientError> {
        let mut stats = self.stats.borrow_mut();
        for batch in fetched.iter().flat_map(|fetched| &fetched.batches) {
            if self.plan.check_crcs {
                let checked = batch.header.verify_crc(&batch.bytes);
                checked.map_err(|error| {
                    ClientError::Corrupt(format!("batch at offset {}: {error}", batch.header.base_offset))
                })?;
            }
            let records = if self.plan.walk { walk(batch)? } else { batch.header.record_count.max(0) as u64 };
            let bytes = batch.bytes.len() as u64;
            stats.records += records;
            stats.batches += 1;
            stats.bytes += bytes;
            self.tally.count_records(records, bytes);
        }
        if !fetched.is_empty() {
            stats.last_received = Some(reactor::now());
        }
        Ok(())
    }
}

/// Decodes every field of every record in `batch` and returns the number of records.
fn walk(batch: &Batch) -> Result<u64, ClientError> {
    let mut count = 0;
    let visit = |record: &RecordSummary| {
        // An application would at least locate the value.
        black_box(record.value_len);
        count += 1;
        Step::Next
    };
    let walked = record_walk::walk(
        &batch.bytes,
        &batch.header,
        DECOMPRESSED_BATCH_BYTES_MAX,
        OffsetGaps::Allowed,
        visit,
    );
    let corrupt =
        |error| ClientError::Corrupt(format!("batch at offset {}: {error}", batch.header.base_offset));
    walked.map_err(corrupt)?;
    Ok(count)
}
