//! The operations `attention/list` and `attention/history`.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::rc::Rc;

use broker_command_line::CommandLine;
use broker_controller::command::CommandError;
use broker_messaging::Messaging;
use broker_metadata::messaging::vhost::DEFAULT_VHOST;
use broker_metadata::view::Access;
use broker_metrics::attention::{Finding, Subject, SubjectKind, Symptom};
use broker_operations::Reference;
use broker_operations::attention::{Attention, Backlog, Entry, History, List, Point};
use broker_server::context::Context;
use broker_server::monitor::{MONITOR_SHARD, wholly_visible_groups};
use broker_server::operations::{Reply, invalid};
use broker_server::yielding;
use wire::kafka::ErrorCode;

use super::inventory::graph::{Graph, Node};
use super::inventory::serve_with_graph;

/// The number of backlogs in a response.
const BACKLOGS_MAX: usize = 10;

pub(super) fn register(messaging: &Rc<Messaging>) {
    serve_with_graph(messaging, None, list);
    serve_with_graph(messaging, None, history);
}

async fn list(graph: &Graph<'_>, _: List) -> Reply<Attention> {
    let summary = on_monitor_shard(graph, |context| context.monitor.attention.summary()).await?;
    let (report, is_operator) = (&summary.report, graph.call.has(Access::Describe));
    let mut largest = Vec::new();
    yielding::for_each(&report.backlogs, |backlog| {
        largest.extend(is_visible(graph, &backlog.subject, is_operator).then_some(backlog));
    })
    .await;
    largest.sort_by_key(|backlog| Reverse(backlog.messages));
    largest.truncate(BACKLOGS_MAX);
    let findings = report.findings.iter().filter(|finding| is_visible(graph, &finding.subject, is_operator));
    let mut findings = yielding::collect(findings).await;
    let subjects = largest.iter().map(|it| &it.subject).chain(findings.iter().map(|it| &it.subject));
    let withheld = withheld_groups(graph, subjects.collect()).await;
    largest.retain(|backlog| !withheld.contains(&backlog.subject));
    findings.retain(|finding| !withheld.contains(&finding.subject));
    let backlogs = largest.into_iter().map(|backlog| Backlog {
        subject: reference(&backlog.subject),
        protocol: backlog.protocol.clone(),
        messages: backlog.messages,
        lag_seconds: backlog.age_ms.map(|age_ms| age_ms / 1000),
        consumers: backlog.consumers,
    });
    Ok(Attention {
        attention: yielding::collect(findings.into_iter().map(entry)).await,
        omitted: report.omitted.findings,
        backlogs: backlogs.collect(),
        missing_nodes: summary.missing_nodes.clone(),
    })
}

async fn history(graph: &Graph<'_>, request: History) -> Reply<Vec<Point>> {
    let subject = request.of.as_ref().map(subject).transpose()?;
    if !subject.as_ref().is_some_and(|subject| is_visible(graph, subject, false)) {
        graph.call.require(Access::Describe)?;
    }
    if !withheld_groups(graph, subject.iter().collect()).await.is_empty() {
        return Ok(Vec::new());
    }
    let points = on_monitor_shard(graph, move |context| context.monitor.attention.history(subject.as_ref()));
    let points = points.await?.into_iter();
    Ok(points
        .map(|it| Point { at_ms: it.at_ms, messages: it.messages, lag_seconds: it.lag_seconds })
        .collect())
}

async fn on_monitor_shard<T: Send + 'static>(
    graph: &Graph<'_>,
    read: impl FnOnce(&Context) -> T + Send + 'static,
) -> Reply<T> {
    let work = |context: Rc<Context>| async move { read(&context) };
    let result = graph.call.caller.context.on_shard_uncounted(MONITOR_SHARD, work).await;
    result.map_err(|_| CommandError::new(ErrorCode::BrokerNotAvailable, "The broker is shutting down."))
}

/// As in Kafka, the permission to describe the cluster covers all groups, but not all topics.
fn is_visible(graph: &Graph<'_>, subject: &Subject, is_operator: bool) -> bool {
    match subject.kind {
        SubjectKind::Topic => graph.find(&reference(subject)).is_some(),
        _ if is_operator => true,
        SubjectKind::Group | SubjectKind::ShareGroup => graph.is_visible(Node::ShareGroup(&subject.name)),
        SubjectKind::Queue => graph.find(&reference(subject)).is_some(),
        SubjectKind::MqttSession | SubjectKind::MqttRule | SubjectKind::Forward | SubjectKind::Disk => false,
    }
}

/// Returns the groups among `subjects` that have a topic which the caller may not describe. Their figures are sums over all
/// topics, and their findings name some. A caller who may describe the cluster sees every group.
async fn withheld_groups<'a>(
    graph: &Graph<'_>,
    mut subjects: BTreeSet<&'a Subject>,
) -> BTreeSet<&'a Subject> {
    let (caller, is_operator) = (&graph.call.caller, graph.call.has(Access::Describe));
    subjects.retain(|it| !is_operator && matches!(it.kind, SubjectKind::Group | SubjectKind::ShareGroup));
    let names = subjects.iter().map(|subject| subject.name.clone()).collect();
    let visible = wholly_visible_groups(&caller.context, &caller.session, names).await;
    subjects.retain(|subject| !visible.contains(&subject.name));
    subjects
}

fn reference(subject: &Subject) -> Reference {
    Reference::new(subject.kind.name(), subject.vhost.as_deref(), &subject.name)
}

fn subject(Reference { kind, vhost, name }: &Reference) -> Reply<Subject> {
    let known = SubjectKind::ALL.into_iter().find(|known| known.name() == kind);
    let kind = known.ok_or_else(|| invalid(format!("A resource of the kind '{kind}' has no backlog.")))?;
    let has_vhost = matches!(kind, SubjectKind::Queue | SubjectKind::MqttSession | SubjectKind::MqttRule);
    Ok(Subject::new(kind, has_vhost.then(|| vhost.as_deref().unwrap_or(DEFAULT_VHOST)), name))
}

fn entry(finding: &Finding) -> Entry {
    let Finding { symptom, subject, protocol, client, since_ms, count, detail, command } = finding;
    let optional = |text: &String| (!text.is_empty()).then(|| text.clone());
    let words = if command.is_empty() { subject.describe_command() } else { command.clone() };
    Entry {
        symptom: symptom.name().to_owned(),
        subject: reference(subject),
        protocol: optional(protocol),
        client: optional(client),
        since_ms: *since_ms,
        count: *count,
        summary: summarize(*symptom, subject.kind, *count),
        detail: optional(detail),
        record: (*symptom == Symptom::Stuck).then(|| blocking_record(detail)).flatten(),
        remedy: remedy(*symptom, subject.kind).map(str::to_owned),
        command: CommandLine::from_arguments(&words).to_string(),
    }
}

/// Returns the ID of the record that the detail of a stuck group names. The format of a [`Finding`] between nodes has no
/// field for it.
fn blocking_record(detail: &str) -> Option<String> {
    match detail.split(' ').collect::<Vec<_>>()[..] {
        ["partition", partition, "of", topic, "stays", "at", "offset", offset]
        | [.., "failed", "at", "offset", offset, "in", "partition", partition, "of", topic] => {
            Some(format!("{topic}-{partition}-{offset}"))
        }
        _ => None,
    }
}

fn remedy(symptom: Symptom, kind: SubjectKind) -> Option<&'static str> {
    Some(match (symptom, kind) {
        (Symptom::Stuck, SubjectKind::Group) => {
            "Fix or restart the consumer. If a record makes it fail, stop the group's consumers and skip that record."
        }
        (Symptom::Stuck, SubjectKind::ShareGroup | SubjectKind::Queue) => {
            "Fix or restart the consumer, or close its connection. Its messages then go to the other consumers."
        }
        (Symptom::Stuck, SubjectKind::MqttSession) => "Fix or restart the client, or delete its session.",
        _ => return None,
    })
}

fn summarize(symptom: Symptom, kind: SubjectKind, count: u64) -> String {
    let counted = |noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
    match symptom {
        Symptom::DiskFilling if count < 120 => format!("full in about {}", counted("second")),
        Symptom::DiskFilling if count < 7_200 => format!("full in about {} minutes", count / 60),
        Symptom::DiskFilling => format!("full in about {} hours", count / 3_600),
        Symptom::ForwardPaused => "paused".to_owned(),
        Symptom::Stuck => format!("a stuck consumer holds up {}", counted("message")),
        Symptom::Rebalancing if count < 2 => "a rebalance does not finish".to_owned(),
        Symptom::Rebalancing => format!("keeps rebalancing, {count} times so far"),
        Symptom::NearlyFull if matches!(kind, SubjectKind::Group | SubjectKind::ShareGroup) => {
            format!("at or near its limit with {}, beyond which it loses the oldest", counted("message"))
        }
        Symptom::NearlyFull => {
            format!("near its limit with {}, beyond which it discards new ones", counted("message"))
        }
        Symptom::NoConsumers => format!("no consumer for {}", counted("message")),
        Symptom::FallingBehind => format!("consumers are falling behind, now by {}", counted("message")),
        Symptom::DeadLetters => counted("new dead letter"),
        Symptom::DeadEnd => "its dead-letter route leads nowhere".to_owned(),
        Symptom::CommitWaiting => format!("holds up {}", counted("committed transaction")),
        Symptom::Unknown => format!("unknown whether a consumer is stuck with {}", counted("message")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_quotes_the_names_that_clients_choose() {
        let subject = Subject::new(SubjectKind::Queue, Some("my shop"), "-a;b $HOME");
        let command = entry(&Finding::new(Symptom::Stuck, subject, "amqp", 0, 1)).command;
        assert_eq!(command, "corelane queue describe --vhost 'my shop' -- '-a;b $HOME'");
    }
}
