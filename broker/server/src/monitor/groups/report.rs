//! Describes measured groups as backlogs and findings.

use std::collections::BTreeMap;
use std::rc::Rc;

use broker_command_line::CommandLine;
use broker_config::group::FUNCTION_GROUP_SUFFIX;
use broker_coordinator::{ClientName, DepartureReason};
use broker_metrics::attention::{
    Backlog, Finding, Growth, Report, Subject, SubjectKind, Symptom, describe_client,
};
use broker_metrics::protocols::ClientProtocol;

use super::fetchers::{self, Query};
use super::snapshot::{Group, OffsetOwner};
use super::watch::{self, Churn, Uncommitted};
use crate::context::Context;
use crate::monitor::dead_letters;
use crate::yielding;

/// A stuck consumer whose connection has yet to be found.
struct Stuck {
    finding: Finding,
    member: Option<ClientName>,
    query: Option<Query>,
    /// The offset of the record at which it stays.
    offset: i64,
}

/// Adds the backlogs and the findings of `groups`, and updates their summaries.
pub(super) async fn add(context: &Rc<Context>, groups: &mut [Group], report: &mut Report) {
    let (now_ms, after_ms, mut stuck) = (reactor::wall_clock_ms(), context.attention_after_ms(), Vec::new());
    for group in groups {
        add_backlog(group, report).await;
        let findings = [
            rebalancing(group, now_ms, after_ms),
            failed_function(group),
            function_dead_letters(context, group, now_ms, after_ms),
        ];
        for finding in findings.into_iter().flatten() {
            report.add_finding(finding);
        }
        let (members, unknown) =
            (stuck_consumers(group, after_ms).await, uncommitted(group, now_ms, after_ms).await);
        if let Some(finding) = unknown.filter(|_| members.is_empty()) {
            report.add_finding(finding);
        }
        stuck.extend(members);
        reactor::yield_if_needed().await;
    }
    let queries: Vec<_> = stuck.iter().filter_map(|it| it.query.clone()).collect();
    let mut found = fetchers::find(context, &queries).await.0.into_iter();
    yielding::for_each(stuck, |Stuck { mut finding, member, query, offset }| {
        let fetcher = query.and_then(|_| found.next()?);
        // The consumer has skipped the record, or has received it on an earlier connection.
        if let Some(from) = fetcher.as_ref().and_then(|it| it.received_from).filter(|from| *from > offset) {
            finding.symptom = Symptom::Unknown;
            finding.detail =
                format!("{}, but the consumer has moved to {from} without a commit", finding.detail);
        }
        let client = match (member, fetcher) {
            (Some(member), fetcher) => {
                // A RocketMQ pull names its group, so that its connection is certain.
                let is_rocketmq = finding.protocol == ClientProtocol::RocketMq.name();
                let fetcher = fetcher.filter(|it| it.is_same_host || is_rocketmq);
                describe(&member, fetcher.as_ref().map_or("", |it| it.user.as_str()))
            }
            (None, Some(fetcher)) => describe_client(&fetcher.client_id, &fetcher.user, &fetcher.host),
            (None, None) => String::new(),
        };
        report.add_finding(Finding { client, ..finding });
    })
    .await;
}

async fn add_backlog(group: &mut Group, report: &mut Report) {
    let (members, departures) = (&group.membership.members, &group.membership.departures);
    let (mut by_member, mut messages, mut age_ms) = (vec![0_u64; members.len()], 0_u64, None::<u64>);
    // The offsets of a topic that the members no longer read stay until they expire, but are no work for them.
    let reads_all = members.is_empty() || group.owner != OffsetOwner::Consumers;
    let is_rebalancing = group.membership.awaited.is_some();
    yielding::for_each(group.partitions.values(), |partition| {
        // A running standalone consumer chooses its partitions.
        let is_unchosen = group.is_standalone && partition.committed.is_none() && partition.fetched.is_none();
        let is_read = (reads_all && !is_unchosen)
            || partition.is_subscribed
            || (is_rebalancing && partition.fetched.is_some());
        let Some(watch) = partition.current.or(partition.previous).filter(|_| is_read) else { return };
        (messages, age_ms) = (messages + watch.messages(), age_ms.max(Some(watch.age_ms())));
        if let Some(member) = partition.member {
            by_member[member] += watch.messages();
        }
    })
    .await;
    let slowest = members.iter().zip(by_member).max_by_key(|(_, messages)| *messages);
    if let Some(client) = slowest.map(|(member, _)| &member.client).or(departures.last().map(|it| &it.client))
    {
        group.summary.client = describe(client, "");
    }
    let consumers = members.len() as u32 + u32::from(group.is_standalone);
    if messages > 0 || (consumers > 0 && !group.partitions.is_empty()) {
        report.add_backlog(Backlog {
            subject: subject(group),
            protocol: protocol(group).to_owned(),
            messages,
            age_ms,
            consumers,
            client: group.summary.client.clone(),
            may_wait: group.owner == OffsetOwner::Other,
        });
    }
}

/// Returns a finding for each stuck member, or for each stuck partition if the members of the partitions are unknown.
async fn stuck_consumers(group: &Group, after_ms: i64) -> Vec<Stuck> {
    let (members, mut stuck) = (&group.membership.members, BTreeMap::<_, Stuck>::new());
    // RocketMQ's consumers work on all of their queues at once.
    let mut busy_ms = BTreeMap::<_, i64>::new();
    yielding::for_each(group.partitions.values().filter(|_| !group.membership.is_rocketmq), |partition| {
        let latest = busy_ms.entry(partition.member).or_default();
        *latest = (*latest).max(partition.current.or(partition.previous).map_or(0, |it| it.catching_up_ms));
    })
    .await;
    yielding::for_each(group.partitions.iter().enumerate(), |(slot, ((topic, index), partition))| {
        let Some(watch) = partition.current.or(partition.previous) else { return };
        let busy_ms = busy_ms.get(&partition.member).copied().unwrap_or(0);
        let Some(since_ms) = watch.stuck_since_ms(busy_ms, after_ms) else { return };
        let is_attended = match members.len() {
            // Only repeated commits of the same offset show that a standalone consumer is running.
            0 => partition.committed.is_some_and(|(_, at_ms)| at_ms > since_ms + after_ms / 2),
            _ => partition.member.is_some() || group.membership.is_rocketmq,
        };
        if !is_attended {
            return;
        }
        let mut found = Stuck {
            finding: Finding {
                detail: format!("partition {index} of {topic} stays at offset {}", watch.next),
                ..finding(group, Symptom::Stuck, since_ms, watch.messages())
            },
            member: partition
                .member
                .or((members.len() == 1).then_some(0))
                .map(|it| members[it].client.clone()),
            query: Query::new(group, partition),
            offset: watch.next,
        };
        let key = partition.member.ok_or(slot);
        if let Some(mut other) = stuck.remove(&key) {
            if other.finding.since_ms <= since_ms {
                std::mem::swap(&mut found, &mut other);
            }
            found.finding.count += other.finding.count;
        }
        stuck.insert(key, found);
    })
    .await;
    stuck.into_values().collect()
}

/// Reports a group that fetches and has never committed. librdkafka keeps fetching while its application hangs.
async fn uncommitted(group: &mut Group, now_ms: i64, after_ms: i64) -> Option<Finding> {
    // The record outlasts a member, which may be in a crash loop.
    let previous = group.summary.uncommitted.take().filter(|it| now_ms - it.seen_ms <= after_ms);
    if group.commits() || group.owner != OffsetOwner::Consumers {
        return None;
    }
    let mut count = 0;
    yielding::for_each(group.partitions.values(), |it| {
        count += it.fetched.zip(it.received_from).map_or(0, |(end, start)| (end - start).max(0) as u64);
    })
    .await;
    // A new connection continues after the records that the previous one has received.
    let is_fetching = !group.membership.members.is_empty() && (count > 0 || previous.is_some());
    let current = is_fetching.then(|| Uncommitted {
        since_ms: previous.map_or(now_ms, |it| it.since_ms),
        seen_ms: now_ms,
        count: previous.map_or(count, |it| it.count.max(count)),
    });
    group.summary.uncommitted = current.or(previous);
    let lasting = group.summary.uncommitted.filter(|it| it.seen_ms - it.since_ms >= after_ms)?;
    Some(Finding {
        client: group.summary.client.clone(),
        detail: "it fetches but has never committed, so its lag omits what it has fetched".to_owned(),
        ..finding(group, Symptom::Unknown, lasting.since_ms, lasting.count)
    })
}

fn rebalancing(group: &mut Group, now_ms: i64, after_ms: i64) -> Option<Finding> {
    let previous = group.summary.awaited.take();
    group.summary.awaited = group.membership.awaited.map(|(member, epoch)| {
        let client = group.membership.members[member].client.clone();
        let unchanged = previous.filter(|it| it.0 == client && it.1 == epoch);
        (client, epoch, unchanged.map_or(now_ms, |it| it.2))
    });
    let overdue = group.summary.awaited.as_ref().filter(|it| now_ms - it.2 >= after_ms);
    let (client, since_ms, count, detail) = if let Some((client, _, since_ms)) = overdue {
        (client, *since_ms, 1, "the rebalance waits for this member, which does not poll")
    } else {
        let members_named =
            |name: &ClientName| group.membership.members.iter().filter(|it| it.client == *name).count();
        let Churn { latest, since_ms, count } =
            watch::churn(&group.membership.departures, members_named, now_ms, after_ms)?;
        let detail = match latest.reason {
            _ if group.membership.is_rocketmq => {
                "the member keeps leaving and joining: it restarts, or loses its connection"
            }
            DepartureReason::Left | DepartureReason::LeftLast => {
                "the member keeps leaving and joining: it restarts, or exceeds max.poll.interval.ms"
            }
            DepartureReason::PollTimeout => "the member exceeded max.poll.interval.ms",
            DepartureReason::SessionTimeout => {
                "the session of the member expired: it crashes, or sends no heartbeats"
            }
            DepartureReason::RebalanceTimeout => {
                "the member did not join a rebalance within max.poll.interval.ms"
            }
        };
        (&latest.client, since_ms, count as u64, detail)
    };
    Some(Finding {
        client: describe(client, ""),
        detail: detail.to_owned(),
        ..finding(group, Symptom::Rebalancing, since_ms, count)
    })
}

/// Reports a function whose last runner has stopped at a record. Like any other stuck consumer, it needs an operator.
fn failed_function(group: &Group) -> Option<Finding> {
    let (key, since_ms) = group.function.as_ref()?.failed_at.as_ref()?;
    let watch = group.partitions.get(key)?.current?;
    (group.membership.members.is_empty() && watch.messages() > 0).then(|| Finding {
        client: group.summary.client.clone(),
        detail: format!(
            "the function failed at offset {} in partition {} of {}",
            watch.position, key.1, key.0
        ),
        ..finding(group, Symptom::Stuck, *since_ms, watch.messages())
    })
}

fn function_dead_letters(
    context: &Context,
    group: &mut Group,
    now_ms: i64,
    after_ms: i64,
) -> Option<Finding> {
    let (function, image) = (group.function.as_ref()?, context.shard.image());
    // The counts that a coordinator has loaded may be from long ago.
    let baseline = if group.is_inherited { function.dead_letters } else { 0 };
    let growth = group.summary.dead_letters.get_or_insert(Growth::starting_at(baseline));
    let growth = growth.observe(function.dead_letters, now_ms, after_ms)?;
    let topic = image.topic(function.dead_letter_topic.as_deref()?)?;
    (!dead_letters::is_watched(&image, topic))
        .then(|| dead_letters::finding(&topic.name, ClientProtocol::Kafka.name(), growth))
}

fn finding(group: &Group, symptom: Symptom, since_ms: i64, count: u64) -> Finding {
    let function = group.id.strip_suffix(FUNCTION_GROUP_SUFFIX);
    Finding {
        command: function.map_or_else(Vec::new, |name| {
            CommandLine::new("corelane function describe").name(name).arguments()
        }),
        ..Finding::new(symptom, subject(group), protocol(group), since_ms, count)
    }
}

fn subject(group: &Group) -> Subject {
    Subject::new(SubjectKind::Group, None, &group.id)
}

fn protocol(group: &Group) -> &'static str {
    let protocol =
        if group.membership.is_rocketmq { ClientProtocol::RocketMq } else { ClientProtocol::Kafka };
    protocol.name()
}

fn describe(client: &ClientName, user: &str) -> String {
    describe_client(&client.id, user, client.host.trim_start_matches('/'))
}
