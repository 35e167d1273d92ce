//! `corelane queue`: the commands for AMQP queues, share groups (KIP-932) and RocketMQ's POP groups.
//! [`resolve`](mod@resolve) decides which of them a name means.
//!
//! # JSON output
//!
//! The *figures* of a queue are `lag`, `ready`, `in_flight`, `in_backoff`, `blocked`, `dead_letters_waiting`,
//! `dead`, `revivable`, `expired_locks` (recent ones only), `lag_seconds` and `oldest_age_ms`.
//! A figure is null if it is unknown.
//! Kafka reports only `lag`.
//!
//! - `queue list` prints an array with one row per group and topic: `group`, `topic`, `state`, `consumers`,
//!   `dead_letter_topic` (or null) and the figures. A group without a topic has one row, whose `topic` is null.
//!   Every row also has `queue`, `protocol` and `type`. The rows of AMQP queues follow, which have `vhost`,
//!   `owns_topic`, `durability`, `replication`, `publish_per_second` and `deliver_per_second` instead of
//!   `group` and some of the figures.
//! - `queue describe` prints an object with `queue`, `group`, `state`, `protocol` (always `share`), `consumers`, the
//!   figures, `topics` (names), `dead_letter_topic`, `protected` and these arrays:
//!   - `queues`: the group's rows of `queue list`.
//!   - `partitions`: `topic`, `partition`, `start_offset`, the figures, `error`, `dead_letter_error`,
//!     `blocking_offset` and `blocking_key`. The last four are usually null.
//!   - `members`: `member`, `client_id`, `host`, `topics` and the number of assigned `partitions`.
//!   - `settings`: the group's share settings, as the rows of `config get`.
//!   - `problems`: sentences that say what holds records up, and what to do.
//! - For an AMQP queue, `queue describe` prints its figures, settings, bindings and consumers, and for a group of
//!   RocketMQ's POP consumers the object of `group describe`.
//! - `queue create` prints one `{"message"}` per step.
//! - For `queue dead-letters`, see [`dead_letters`].

mod create;
pub(super) mod dead_letters;
mod records;
pub(crate) mod redrive;
mod resolve;

use std::time::Duration;

use broker_client::args::ConfirmArgs;
use broker_client::cluster::{Cluster, IfMissing};
use broker_client::consumer_group::{Group, ROCKETMQ, describe_groups};
use broker_client::dead_letter::{Origin, OriginReader};
use broker_client::error::CliError;
use broker_client::output::{self, note, pluralize};
use broker_client::router::Router;
use broker_client::share_group::{self, GROUP_TYPE, ShareGroup};
use broker_client::{operation, queue_settings};
use broker_command_line::CommandLine;
use broker_config::share_config::COUNTED_OFFSETS_MAX;
use broker_operations::inventory::{ListFeatures, ListQueues};
use serde_json::{Value, json};
use wire::kafka::ErrorCode;
use wire::kafka::describe_share_group_offsets::DescribeShareGroupOffsetsResponsePartition as Partition;

pub(super) use self::records::topic_to_search;
use self::resolve::{Queue, api, resolve};
use super::{amqp, attention, config, group, protection};
use crate::args::groups::{ResetArgs, ResetTargetArgs};
use crate::args::inventory::QueueListArgs;
use crate::args::queues::{QueueCommand, QueueName};

/// The figures that the tables show.
const FIGURES: [&str; 7] = ["lag", "ready", "in_flight", "in_backoff", "blocked", "dead", "lag_seconds"];
/// How long a blocking record may be unreadable before it is described without its key.
const KEY_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) fn run(command: &QueueCommand) -> Result<(), CliError> {
    match command {
        QueueCommand::Create(args) => create::run(args),
        QueueCommand::List(args) => list(&mut Cluster::connect_for_listing()?, args),
        QueueCommand::Describe { queue, history } => describe_any(queue, *history),
        QueueCommand::Peek { read, truncate } => records::peek(read, *truncate),
        QueueCommand::Get { read, requeue, reject } => records::get(read, *requeue, *reject),
        QueueCommand::DeadLetters(args) => dead_letters::run(args),
        QueueCommand::Protect(queue) => protect(queue, true),
        QueueCommand::Unprotect(queue) => protect(queue, false),
        QueueCommand::Purge { queue, consent } => purge(queue, *consent),
        QueueCommand::Delete { queue, if_empty, if_unused, consent } => {
            delete(queue, *if_empty, *if_unused, *consent)
        }
    }
}

fn describe_any(QueueName { name, scope }: &QueueName, with_history: bool) -> Result<(), CliError> {
    let cluster = &mut Cluster::connect_default()?;
    match resolve(cluster, name, scope)? {
        Queue::Amqp(vhost) => {
            let history =
                with_history.then(|| attention::history("queue", Some(&vhost), name)).transpose()?;
            amqp::queues::describe(&mut api(cluster, &vhost)?, name, &history.unwrap_or_default())
        }
        Queue::Share(group) => describe(cluster, &group, with_history),
        Queue::Pop(_) => group::describe(cluster, name, with_history),
    }
}

fn purge(QueueName { name, scope }: &QueueName, consent: ConfirmArgs) -> Result<(), CliError> {
    let cluster = &mut Cluster::connect_default()?;
    let group = match resolve(cluster, name, scope)? {
        Queue::Amqp(vhost) => return amqp::queues::purge(&mut api(cluster, &vhost)?, name, consent),
        Queue::Share(group) | Queue::Pop(group) => group,
    };
    protection::check_group(cluster, "purge", name)?;
    let topic = queue_topics(&group);
    if topic.is_empty() {
        return output::print_message(&format!("group {name} has no backlog"));
    }
    let unfinished: i64 = group.partitions().map(|(_, partition)| partition.lag.max(0)).sum();
    let backlog = format!("{} of group {name}", pluralize(unfinished as usize, "unfinished message"));
    let to_end = ResetArgs {
        group: name.clone(),
        target: ResetTargetArgs { to: None, shift_by: None, to_earliest: false, to_latest: true },
        topic,
        all_topics: false,
        partition: None,
        force: false,
        consent,
    };
    group::move_offsets(cluster, &to_end, Some(&backlog))
}

fn delete(queue: &QueueName, if_empty: bool, if_unused: bool, consent: ConfirmArgs) -> Result<(), CliError> {
    let (cluster, name) = (&mut Cluster::connect_default()?, queue.name.as_str());
    let group = match resolve(cluster, name, &queue.scope)? {
        Queue::Amqp(vhost) => {
            return amqp::queues::delete(&mut api(cluster, &vhost)?, name, if_empty, if_unused, consent);
        }
        Queue::Share(group) | Queue::Pop(group) => group,
    };
    protection::check_group(cluster, "delete", name)?;
    if if_empty && group.partitions().any(|(_, partition)| partition.lag != 0 || partition.error_code != 0) {
        return Err(CliError::Failed(format!("cannot delete group {name}: its queue is not empty")));
    }
    if !output::confirm_effect(consent, || Ok(group::deletion_effect(cluster, &[name.to_owned()])))? {
        return Ok(());
    }
    group::delete(cluster, name)
}

fn protect(QueueName { name, scope }: &QueueName, is_protected: bool) -> Result<(), CliError> {
    let cluster = &mut Cluster::connect_default()?;
    match resolve(cluster, name, scope)? {
        Queue::Amqp(vhost) => {
            let queue = amqp::queues::protect(&mut api(cluster, &vhost)?, name, is_protected)?;
            protection::report(&queue, is_protected)
        }
        Queue::Share(_) | Queue::Pop(_) => protection::set_on_group(name, is_protected),
    }
}

/// Returns the names of the topics on which a group has queues.
fn queue_topics(group: &ShareGroup) -> Vec<String> {
    group.topic_names().into_iter().filter(|name| group.has_queue_on(name)).map(str::to_owned).collect()
}

/// Prints the queues of all brokers that respond, then returns the first broker error.
fn list(cluster: &mut Cluster, args: &QueueListArgs) -> Result<(), CliError> {
    let text = args.text.as_deref().unwrap_or_default().to_lowercase();
    let includes = |protocol: &str| args.protocol.as_deref().is_none_or(|wanted| wanted == protocol);
    let mut columns = [&["queue", "protocol", "vhost", "type", "topic", "consumers"][..], &FIGURES].concat();
    if let Some(column) = args.sort.as_deref() {
        let known = [&columns[..], &["state", "publish_per_second", "deliver_per_second"]].concat();
        if !known.contains(&column) {
            let expected = known.join(", ");
            return Err(CliError::Usage(format!(
                "invalid value '{column}' for --sort: expected one of {expected}"
            )));
        }
        columns.extend((!columns.contains(&column)).then_some(column));
    }
    group::note_if_stale(cluster);
    let (mut groups, mut outcome) = (Vec::new(), Ok(()));
    if args.protocol.as_deref() != Some("amqp") && args.vhost.is_none() && args.after.is_none() {
        // Finding the POP groups takes a request for every few consumer groups.
        let has_pop = includes(ROCKETMQ) && serves_rocketmq(cluster);
        (groups, outcome) = group::describe_all(cluster, |coordinator, listed| {
            let ids = |is_shared: bool, is_wanted: bool| -> Vec<_> {
                let listed =
                    listed.iter().filter(|it| it.group_type.eq_ignore_ascii_case(GROUP_TYPE) == is_shared);
                let ids = listed.map(|group| group.group_id.clone());
                ids.filter(|id| is_wanted && id.to_lowercase().contains(&text)).collect()
            };
            let shared = ShareGroup::fetch(coordinator, &ids(true, includes("kafka")))?;
            let mut groups: Vec<_> = shared.into_iter().map(|queues| (queues, None)).collect();
            for queues in ShareGroup::fetch_pop(coordinator, &ids(false, has_pop))? {
                let described = describe_groups(coordinator, std::slice::from_ref(&queues.id))?.pop();
                groups.extend(described.map(|group| (queues, Some(group))));
            }
            Ok(groups)
        })?;
    }
    groups.sort_by(|(a, _), (b, _)| a.id.cmp(&b.id));
    let ids: Vec<_> = groups.iter().map(|(group, _)| group.id.clone()).collect();
    let (mut rows, dead_letter_topics) = (Vec::new(), queue_settings::dead_letter_topics(cluster, &ids));
    for (group, of_pop) in &groups {
        if let Some(described) = of_pop {
            rows.extend(pop_rows(group, described));
        } else {
            rows.extend(queue_rows(group, dead_letter_topics.get(&group.id).map(String::as_str)));
        }
    }
    if includes("amqp") {
        let after =
            args.after.as_ref().map(|name| format!("{}\0{name}", args.vhost.as_deref().unwrap_or("/")));
        let limit = args.count.filter(|_| args.sort.is_none());
        let request = ListQueues { text, vhost: args.vhost.clone(), after, limit, ..ListQueues::default() };
        rows.append(&mut operation::amqp_queue_rows(cluster.bootstrap(), request)?);
    }
    if let Some(column) = &args.sort {
        output::sort_rows(&mut rows, column, args.reverse);
    }
    rows.truncate(args.count.unwrap_or(usize::MAX));
    columns.retain(|column| rows.iter().any(|row| row.get(column).is_some()));
    // The table has no columns for these problems.
    let stalled = rows.iter().filter(|row| row["state"] == "down" || row["state"] == "paused");
    let mut problems: Vec<_> = stalled
        .map(|row| format!("queue {} in vhost {} has the state {}", row["queue"], row["vhost"], row["state"]))
        .collect();
    for (group, _) in groups.iter().filter(|(_, of_pop)| of_pop.is_none()) {
        let found = waiting_dead_letters(group).take(1).chain(expired_locks(group));
        problems.extend(found.map(|problem| format!("group {}: {problem}", group.id)));
    }
    problems.extend(groups.iter().filter_map(|(group, _)| upper_bound_note(group)));
    output::list(rows, &columns)?;
    problems.iter().filter(|_| !output::is_json()).for_each(|problem| note(&output::sanitize(problem)));
    outcome
}

/// Says so if a group's backlog is too long for the broker to count its records.
fn upper_bound_note(group: &ShareGroup) -> Option<String> {
    let mut queues = group.partitions().filter_map(|(_, partition)| partition.queue.as_ref());
    queues.any(|queue| queue.ready > COUNTED_OFFSETS_MAX).then(|| {
        format!(
            "group {}: READY is an upper bound, which includes transaction markers and filtered records",
            group.id
        )
    })
}

fn serves_rocketmq(cluster: &mut Cluster) -> bool {
    let used = operation::call_on(cluster.bootstrap(), &ListFeatures {}, "list the features");
    used.is_ok_and(|used| used.features.iter().any(|feature| feature == ROCKETMQ))
}

/// Returns one row for each topic that the POP consumers of a consumer group read.
fn pop_rows(queues: &ShareGroup, group: &Group) -> Vec<Value> {
    let mut rows = queue_rows(queues, Some(&pop_dead_letter_topic(&group.id)));
    for row in &mut rows {
        (row["protocol"], row["type"]) = (ROCKETMQ.into(), "pop".into());
        (row["state"], row["consumers"]) = (group.state.as_str().into(), group.members.len().into());
    }
    rows
}

/// Returns the stored name of the dead-letter topic of a RocketMQ group.
fn pop_dead_letter_topic(id: &str) -> String {
    format!("{id}.DLQ")
}

/// Prints the description of a share group, for both `queue describe` and `group describe`.
pub(crate) fn describe(
    cluster: &mut Cluster,
    group: &ShareGroup,
    with_history: bool,
) -> Result<(), CliError> {
    let settings = queue_settings::fetch(cluster, &group.id).unwrap_or_default();
    let dead_letter_topic = queue_settings::dead_letter_topic(&settings);
    let mut description = group.summary();
    let summary = output::table(&json!([description]), &["group", "state", "protocol", "members", "lag"]);
    let partitions: Vec<_> =
        group.partitions().map(|(topic, partition)| partition_row(group, topic, partition)).collect();
    let members = group.members.iter().map(|member| {
        let assigned = member.assignment.topic_partitions.iter().map(|topic| topic.partitions.len());
        json!({
            "member": &*member.member_id,
            "client_id": &*member.client_id,
            "host": member.client_host.trim_start_matches('/'),
            "topics": member.subscribed_topic_names.iter().map(|name| &**name).collect::<Vec<_>>(),
            "partitions": assigned.sum::<usize>(),
        })
    });
    let mut problems = missing_topics(cluster, group);
    problems.extend(waiting_dead_letters(group).chain(expired_locks(group)));
    problems.extend(partition_problems(&partitions));
    problems.extend(revivable_records(group));
    description["dead_letter_topic"] = dead_letter_topic.into();
    description["queues"] = queue_rows(group, dead_letter_topic).into();
    description["queue"] = group.id.as_str().into();
    description["protected"] = protection::fetch(cluster, &queue_settings::target(&group.id)).into();
    description["consumers"] = group.members.len().into();
    let totals =
        share_group::figures(&group.partitions().map(|(_, partition)| partition).collect::<Vec<_>>());
    for (name, total) in totals.as_object().into_iter().flatten() {
        description[name] = total.clone();
    }
    description["partitions"] = partitions.into();
    description["members"] = members.collect();
    description["settings"] = settings.iter().map(config::row).collect();
    description["problems"] = problems.clone().into();
    if with_history {
        description["history"] = attention::history("share-group", None, &group.id)?;
    }
    output::print(&description, |description| {
        let partition_columns = [&["topic", "partition", "start_offset"][..], &FIGURES].concat();
        output::sections([
            summary + if description["protected"] == true { "protected against deletion\n" } else { "" },
            output::table(&description["settings"], &["setting", "value", "from"]),
            output::table(&description["members"], &["member", "client_id", "host", "topics", "partitions"]),
            output::table(&description["partitions"], &partition_columns),
            attention::history_table(&description["history"]),
            problems
                .iter()
                .chain(&upper_bound_note(group))
                .map(|line| output::sanitize(line) + "\n")
                .collect(),
        ])
    })
}

/// Returns one row for each topic of a group.
fn queue_rows(group: &ShareGroup, dead_letter_topic: Option<&str>) -> Vec<Value> {
    let row = |topic: Option<&str>| {
        let is_topic = |name: &str| Some(name) == topic;
        let partitions =
            group.partitions().filter(|(name, _)| is_topic(name)).map(|(_, partition)| partition);
        let members = group.members.iter();
        let consumers =
            members.filter(|member| member.subscribed_topic_names.iter().any(|name| is_topic(name)));
        let mut row = share_group::figures(&partitions.collect::<Vec<_>>());
        row["group"] = group.id.as_str().into();
        row["queue"] = group.id.as_str().into();
        (row["protocol"], row["type"]) = ("kafka".into(), GROUP_TYPE.into());
        row["topic"] = topic.into();
        row["state"] = group.state.as_str().into();
        row["consumers"] = consumers.count().into();
        row["dead_letter_topic"] = dead_letter_topic.into();
        row
    };
    let topics = group.topic_names();
    if topics.is_empty() { vec![row(None)] } else { topics.into_iter().map(Some).map(row).collect() }
}

fn partition_row(group: &ShareGroup, topic: &str, partition: &Partition) -> Value {
    let (index, queue) = (partition.partition_index, partition.queue.as_ref());
    let blocking_offset = queue.map(|queue| queue.blocking_offset).filter(|offset| *offset >= 0);
    let blocking_key = blocking_offset.and_then(|offset| {
        let origin = Origin { topic: topic.to_owned(), partition: index, offset };
        // The user may lack the permission to read the topic.
        let record =
            OriginReader::default().read(&mut Router::connect(KEY_TIMEOUT).ok()?, &origin).ok()??;
        Some(String::from_utf8_lossy(&record.key?).into_owned())
    });
    let mut row = share_group::figures(&[partition]);
    row["topic"] = topic.into();
    row["partition"] = index.into();
    row["start_offset"] = (partition.error_code == 0).then_some(partition.start_offset).into();
    row["error"] = group.check(topic, partition).err().map(|error| error.cause()).into();
    row["dead_letter_error"] = queue.and_then(|queue| queue.dead_letter_error.as_deref()).into();
    row["blocking_offset"] = blocking_offset.into();
    row["blocking_key"] = blocking_key.into();
    row
}

/// Explains what holds up the records of the given partition rows.
fn partition_problems(partitions: &[Value]) -> Vec<String> {
    let mut problems = Vec::new();
    let count = |row: &Value, figure: &str| row[figure].as_u64().unwrap_or(0) as usize;
    for row in partitions {
        let name = format!("partition {} of {}", row["partition"], row["topic"].as_str().unwrap_or_default());
        problems.extend(row["error"].as_str().map(str::to_owned));
        if let Some(offset) = row["blocking_offset"].as_i64() {
            let key =
                row["blocking_key"].as_str().map_or_else(String::new, |key| format!(" with key {key:?}"));
            problems.push(format!(
                "{name} has {} and reads no further until the record at offset {offset}{key} is accepted or \
                 dead",
                pluralize(count(row, "blocked"), "blocked record")
            ));
        }
    }
    problems
}

/// Reports the topics that members subscribe to but that do not exist.
fn missing_topics(cluster: &mut Cluster, group: &ShareGroup) -> Vec<String> {
    let names: Vec<_> = group.topic_names().into_iter().filter(|name| !group.has_queue_on(name)).collect();
    let topics = cluster.metadata(Some(&names), IfMissing::Fail).map(|metadata| metadata.topics);
    let topics = topics.into_iter().flatten();
    let missing = topics.filter(|topic| topic.error_code == ErrorCode::UnknownTopicOrPartition.code());
    missing
        .filter_map(|topic| {
            Some(format!("a member subscribes to topic {}, which does not exist", topic.name?))
        })
        .collect()
}

/// Reports each partition whose dead letters cannot be written.
fn waiting_dead_letters(group: &ShareGroup) -> impl Iterator<Item = String> {
    group.partitions().filter_map(|(topic, partition)| {
        let (index, queue) = (partition.partition_index, partition.queue.as_ref()?);
        let cause = queue.dead_letter_error.as_ref()?;
        let letters = pluralize(queue.dead_letters_waiting as usize, "dead letter");
        Some(format!("partition {index} of {topic} has {letters} waiting, because {cause}"))
    })
}

/// Reports the locks that have expired recently.
fn expired_locks(group: &ShareGroup) -> Option<String> {
    let count = group.total(|queue| queue.expired_locks);
    (count > 0).then(|| {
        format!(
            "{} expired recently, so records may be processed more than once; raise \
             share.record.lock.duration.ms, or lower share.partition.max.record.locks so that consumers take \
             fewer records at a time",
            pluralize(count, "record lock")
        )
    })
}

/// Reports the records that died without a dead-letter topic.
fn revivable_records(group: &ShareGroup) -> Option<String> {
    let example = group.revivable_origins().into_iter().next()?;
    Some(format!(
        "{} died without a dead-letter topic, including {example}; to retry, run `{}`",
        pluralize(group.total(|queue| queue.revivable), "record"),
        CommandLine::new("corelane redrive").option("--group", &group.id).flags("--dead")
    ))
}
