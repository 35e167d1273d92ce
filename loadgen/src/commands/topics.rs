//! `loadgen topics`: measures the cost of creating, describing and deleting topics in bulk.
//!
//! Creation and deletion are timed until the broker responds. After all topics are created, metadata is
//! polled until every partition has a leader. Unless `--keep` is given, the topics are deleted even if the
//! run is interrupted.

use std::rc::Rc;
use std::time::Duration;

use wire::kafka::create_topics::{CreatableTopic, CreateTopicsRequest};
use wire::kafka::metadata::{MetadataRequest, MetadataRequestTopic};
use wire::kafka::{ErrorCode, Str};

use super::per_second;
use crate::args::TopicsArgs;
use crate::client::{ClientError, ConnectConfig, Connection, delete_topics_request};
use crate::limits::RETRY_BACKOFF;
use crate::part::{Context, UsageMeter};
use crate::report::{Latency, Report, WorkTotals};
use crate::tally::{Goal, Tally};
use crate::threads;

const CREATE: &str = "create";
const DESCRIBE: &str = "describe";
const DELETE: &str = "delete";

#[derive(Clone)]
struct Plan {
    args: TopicsArgs,
    connect_config: ConnectConfig,
    timeout: Duration,
    threads: usize,
}

/// A thread's topic counts and the duration of each phase.
#[derive(Clone, Copy, Debug, Default)]
struct TopicStats {
    created: u64,
    deleted: u64,
    create_time: Duration,
    time_until_leaders: Duration,
    delete_time: Duration,
}

pub(super) fn run(args: &TopicsArgs, context: &Context) -> Result<Report, ClientError> {
    let threads = args.cluster.threads.min(args.count);
    let plan = Plan {
        args: args.clone(),
        connect_config: args.cluster.connect_config()?,
        timeout: args.cluster.timeout(),
        threads,
    };
    let meter = UsageMeter::start(context)?;
    context.link.begin(Goal::default());
    let thread_indexes = (0..threads).collect();
    let (results, totals) =
        threads::run(thread_indexes, &args.cluster.pin, &context.link, |thread, tally| {
            run_worker(thread, tally, plan)
        })?;
    let mut all = TopicStats::default();
    for thread in results {
        all.created += thread.created;
        all.deleted += thread.deleted;
        all.create_time = all.create_time.max(thread.create_time);
        all.time_until_leaders = all.time_until_leaders.max(thread.time_until_leaders);
        all.delete_time = all.delete_time.max(thread.delete_time);
    }

    let mut report = Report::new();
    let (creating, deleting) = (all.create_time.as_secs_f64(), all.delete_time.as_secs_f64());
    report.put("threads", threads);
    report.put("partitions_each", args.partitions as usize);
    report.put("created", all.created);
    report.put("creating_seconds", creating);
    report.put("created_per_s", per_second(all.created, creating));
    report.put("partitions_created_per_s", per_second(all.created * args.partitions as u64, creating));
    report.put("until_leaders_seconds", all.time_until_leaders.as_secs_f64());
    report.put("deleted", all.deleted);
    report.put("deleting_seconds", deleting);
    report.put("deleted_per_s", per_second(all.deleted, deleting));
    report.put("requests", totals.requests);
    for name in [CREATE, DESCRIBE, DELETE] {
        let histogram = totals.latencies.get(name);
        if histogram.count() > 0 {
            report.put_latency(Latency { name, from: "sending", to: "the response to a request", histogram });
        }
    }
    meter.stop(&mut report, WorkTotals { requests: totals.requests, ..WorkTotals::default() })?;
    Ok(report)
}

/// Creates, describes and deletes the topics of one thread.
struct TopicAdmin {
    connection: Connection,
    plan: Plan,
    tally: Rc<Tally>,
}

async fn run_worker(thread: usize, tally: Rc<Tally>, plan: Plan) -> Result<TopicStats, ClientError> {
    let names: Vec<Str> = (thread..plan.args.count)
        .step_by(plan.threads)
        .map(|number| format!("{}{number:06}", plan.args.prefix).into())
        .collect();
    let keep = plan.args.keep;
    let connection = Connection::open(&plan.connect_config.bootstrap, &plan.connect_config.security).await?;
    let admin = TopicAdmin { connection, plan, tally };
    let started = reactor::now();
    let mut stats = TopicStats::default();
    let mut create_result = Ok(());
    let only_delete = admin.plan.args.only_delete;
    for batch in names.chunks(admin.plan.args.batch) {
        if only_delete || admin.tally.is_stopping() {
            break;
        }
        create_result = admin.create(batch).await;
        if create_result.is_err() {
            break;
        }
        stats.created += batch.len() as u64;
    }
    stats.create_time = started.elapsed();
    let created = if only_delete { &names[..] } else { &names[..stats.created as usize] };
    if create_result.is_ok() && !only_delete {
        for batch in created.chunks(admin.plan.args.batch) {
            admin.wait_for_leaders(batch).await?;
        }
        stats.time_until_leaders = started.elapsed();
    }
    if !keep {
        let started = reactor::now();
        for batch in created.chunks(admin.plan.args.batch) {
            admin.delete(batch).await?;
            stats.deleted += batch.len() as u64;
        }
        stats.delete_time = started.elapsed();
    }
    create_result.map(|()| stats)
}

impl TopicAdmin {
    async fn create(&self, names: &[Str]) -> Result<(), ClientError> {
        let topic = |name: &Str| CreatableTopic {
            name: name.clone(),
            num_partitions: self.plan.args.partitions,
            replication_factor: self.plan.args.replication_factor,
            ..CreatableTopic::default()
        };
        let request = CreateTopicsRequest {
            topics: names.iter().map(topic).collect(),
            timeout_ms: self.plan.timeout.as_millis() as i32,
            ..CreateTopicsRequest::default()
        };
        let started = reactor::now();
        let response = self.connection.call_with_timeout(self.plan.timeout, &request).await?;
        self.record_request(CREATE, started.elapsed(), names);
        if let Some(topic) = response.topics.iter().find(|topic| topic.error_code != 0) {
            let context = format!("cannot create topic {}", topic.name.as_str());
            return Err(ClientError::broker(context, topic.error_code, topic.error_message.as_deref()));
        }
        Ok(())
    }

    /// Polls metadata until every partition has a leader.
    async fn wait_for_leaders(&self, names: &[Str]) -> Result<(), ClientError> {
        let topic = |name: &Str| MetadataRequestTopic { name: Some(name.clone()), ..Default::default() };
        let request = MetadataRequest {
            topics: Some(names.iter().map(topic).collect()),
            allow_auto_topic_creation: false,
            ..MetadataRequest::default()
        };
        let started = reactor::now();
        loop {
            let sent_at = reactor::now();
            let response = self.connection.call_with_timeout(self.plan.timeout, &request).await?;
            self.tally.count_request();
            self.tally.record(DESCRIBE, sent_at.elapsed(), 1);
            let partitions = self.plan.args.partitions as usize;
            let unready = response.topics.iter().find(|topic| {
                topic.error_code != 0
                    || topic.partitions.len() != partitions
                    || topic.partitions.iter().any(|partition| partition.leader_id < 0)
            });
            let Some(unready) = unready else { return Ok(()) };
            if started.elapsed() >= self.plan.timeout {
                let name = unready.name.as_ref().map_or("?", |name| name.as_str());
                let code = match unready.error_code {
                    0 => ErrorCode::LeaderNotAvailable.code(),
                    code => code,
                };
                return Err(ClientError::broker(
                    format!("topic {name} did not become available"),
                    code,
                    None,
                ));
            }
            reactor::sleep(RETRY_BACKOFF).await;
        }
    }

    async fn delete(&self, names: &[Str]) -> Result<(), ClientError> {
        let request = delete_topics_request(&self.connection, names, self.plan.timeout)?;
        let started = reactor::now();
        let response = self.connection.call_with_timeout(self.plan.timeout, &request).await?;
        self.record_request(DELETE, started.elapsed(), names);
        if let Some(topic) = response.responses.iter().find(|topic| topic.error_code != 0) {
            let name = topic.name.as_ref().map_or("?", |name| name.as_str());
            let context = format!("cannot delete topic {name}");
            return Err(ClientError::broker(context, topic.error_code, topic.error_message.as_deref()));
        }
        Ok(())
    }

    fn record_request(&self, name: &'static str, latency: Duration, names: &[Str]) {
        self.tally.count_request();
        self.tally.count_records(names.len() as u64, 0);
        self.tally.record(name, latency, 1);
    }
}
