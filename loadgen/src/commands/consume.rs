//! `loadgen consume`: consumes topics from the beginning or the end, alone or in groups, at full speed or at a
//! limited rate.

use std::sync::Arc;

use super::{mb_per_second, per_second};
use crate::args::ConsumeArgs;
use crate::client::ClientError;
use crate::consumer::{self, ConsumeStats, END_TO_END, EarlyMembers, Plan};
use crate::part::{Context, UsageMeter};
use crate::report::{Latency, Report, WorkTotals};
use crate::tally::Goal;
use crate::threads;
use crate::topic_set::TopicSet;

pub(super) fn run(args: &ConsumeArgs, topics: &TopicSet, context: &Context) -> Result<Report, ClientError> {
    let start_members = || EarlyMembers::start(args, topics, &context.team, &context.link.stop);
    let memberships =
        context.members.clone().or_else(start_members).map(|members| members.hand_over()).transpose()?;
    let plan = Plan {
        memberships: Arc::new(memberships.unwrap_or_default()),
        args: args.clone(),
        connect_config: args.target.cluster.connect_config()?,
        topics: topics.clone(),
        team: context.team.clone(),
        producers: context.producers.clone(),
        clock: context.clock,
    };
    let sharing = args.sharing();
    let assignments = threads::divide(topics, sharing, args.target.cluster.threads, &context.team);
    let mut report = topics.report(&args.target, assignments.len());
    report.put("consumers", assignments.iter().map(Vec::len).sum::<usize>());
    let consumers = threads::clients_per_topic(topics, sharing, args.target.cluster.threads, &context.team)
        * topics.0.len();
    let meter = UsageMeter::start(context)?;
    let seconds = args.seconds.filter(|_| args.backlog_records.is_none());
    context.link.begin(Goal { records: args.records, seconds });
    let (results, totals) =
        threads::run(assignments, &args.target.cluster.pin, &context.link, move |clients, tally| {
            consumer::run_thread(clients, consumers, tally, plan)
        })?;
    let sum = |field: fn(&ConsumeStats) -> u64| results.iter().map(field).sum::<u64>();
    let started = results.iter().filter_map(|thread| thread.started).min();
    let last_received = results.iter().filter_map(|thread| thread.last_received).max();
    let seconds = started.zip(last_received).map_or(0.0, |(started, last)| last.since(started).as_secs_f64());
    let work =
        WorkTotals { records: totals.records, bytes: totals.bytes, requests: sum(|thread| thread.fetches) };

    report.put("records", work.records);
    if sum(|thread| thread.warmup_records) > 0 {
        report.put("warmup_records", sum(|thread| thread.warmup_records));
    }
    report.put("batch_bytes", work.bytes);
    report.put("batches", sum(|thread| thread.batches));
    report.put("requests", work.requests);
    report.put("errors", totals.errors);
    report.put("lag", totals.lag);
    report.put("seconds", seconds);
    report.put("records_per_s", per_second(work.records, seconds));
    report.put("batch_mb_per_s", mb_per_second(work.bytes, seconds));
    if let Some(name) = &args.group.name {
        report.put("group", name.as_str());
        report.put("groups", args.group.groups);
        report.put("commits", sum(|thread| thread.commits));
        report.put("joins", sum(|thread| thread.joins));
    }
    for (name, phase) in
        [("backlog_build_s", results[0].backlog_build), ("backlog_drain_s", results[0].backlog_drain)]
    {
        if let Some(phase) = phase {
            report.put(name, phase.as_secs_f64());
        }
    }
    if args.end_to_end {
        let histogram = totals.latencies.get(END_TO_END);
        report.put("records_unstamped", work.records.saturating_sub(histogram.count()));
        report.put("records_early", sum(|thread| thread.early));
        report.put_latency(Latency { name: END_TO_END, from: "intended time", to: "reading", histogram });
    }
    meter.stop(&mut report, work)?;
    Ok(report)
}
