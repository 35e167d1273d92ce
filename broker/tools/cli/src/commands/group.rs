//! `corelane group`: lists, describes, resets and deletes groups of the classic and the consumer protocol,
//! streams groups and share groups.

use std::collections::BTreeSet;

use broker_client::cluster::{Cluster, IfMissing, node_status};
use broker_client::connection::Connection;
use broker_client::consumer_group::{
    Group, ROCKETMQ, VERSION_WITH_NAMES, committed_offsets, coordinator, describe_groups, find, list_visible,
    not_found, summarize,
};
use broker_client::error::CliError;
use broker_client::offsets::Offsets;
use broker_client::output::{self, pluralize};
use broker_client::position::{Position, Target};
use broker_client::retry::with_retries;
use broker_client::share_group::{self, GROUP_TYPE, ShareGroup};
use broker_client::{progress, queue_settings};
use broker_config::group::POP_METADATA_PREFIX;
use serde_json::{Value, json};
use wire::kafka::delete_groups::DeleteGroupsRequest;
use wire::kafka::list_groups::{ListGroupsRequest, ListedGroup};
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::kafka::{ErrorCode, Str};

use super::{attention, group_lag, protection, queue};
use crate::args::groups::{GroupCommand, ResetArgs};

pub(super) const GROUPS_PER_REQUEST: usize = 50;
pub(super) const SEE_LIST: &str = "see `corelane group list`";
const OFFSETS_PER_REQUEST: usize = 1_000;
/// The figures of a queue that `group describe` adds to the partitions that POP consumers read.
const POP_FIGURES: [&str; 4] = ["ready", "in_flight", "blocked", "oldest_age_ms"];

/// How far a consumer group has read one partition.
pub(crate) struct GroupPosition {
    pub(crate) group: Str,
    pub(crate) topic: Str,
    /// The committed offset, or `None` if the partition is assigned but has none yet.
    pub(crate) committed: Option<i64>,
}

pub(crate) fn run(command: &GroupCommand) -> Result<(), CliError> {
    let is_listing = matches!(command, GroupCommand::List);
    let mut cluster = if is_listing { Cluster::connect_for_listing() } else { Cluster::connect_default() }?;
    match command {
        GroupCommand::List => list(&mut cluster),
        GroupCommand::Describe { group, history } => describe(&mut cluster, group, *history),
        GroupCommand::Reset(args) => move_offsets(&mut cluster, args, None),
        GroupCommand::Delete { groups, consent } => {
            for group in groups {
                protection::check_group(&mut cluster, "delete", group)?;
                // A group that 0.1.0 has deleted has left its settings behind.
                let settings = queue_settings::fetch(&mut cluster, group).unwrap_or_default();
                if settings.iter().all(|setting| setting.config_source != super::config::SOURCE_GROUP) {
                    require(&mut cluster, group, SEE_LIST)?;
                }
            }
            if !output::confirm_effect(*consent, || Ok(deletion_effect(&mut cluster, groups)))? {
                return Ok(());
            }
            groups.iter().try_for_each(|group| delete(&mut cluster, group))
        }
    }
}

/// Prints the groups of all brokers that respond, then returns the first broker error.
fn list(cluster: &mut Cluster) -> Result<(), CliError> {
    note_if_stale(cluster);
    let (found, outcome) = list_each(cluster, |coordinator, listed| {
        let ((mut rows, others), mut groups) = (summarize(coordinator, listed), Vec::new());
        for listed in others.chunks(GROUPS_PER_REQUEST) {
            let ids = |is_shared: bool| {
                let groups = listed
                    .iter()
                    .filter(|group| group.group_type.eq_ignore_ascii_case(GROUP_TYPE) == is_shared);
                groups.map(|group| group.group_id.clone()).collect::<Vec<_>>()
            };
            groups.extend(describe_groups(coordinator, &ids(false))?);
            rows.extend(ShareGroup::fetch(coordinator, &ids(true))?.iter().map(ShareGroup::summary));
        }
        Ok(vec![(groups, rows)])
    })?;
    let (mut groups, mut rows) = (Vec::new(), Vec::new());
    for (mut described, mut summaries) in found {
        groups.append(&mut described);
        rows.append(&mut summaries);
    }
    group_lag::fill(cluster, &mut groups, false)?;
    rows.extend(groups.iter().map(Group::summary));
    output::sort_rows(&mut rows, "group", false);
    output::list(rows, &["group", "state", "protocol", "members", "lag", "lag_seconds", "topics"])
        .and(outcome)
}

/// Says so if the broker has no controller, because the leaders that it knows may have been replaced.
pub(super) fn note_if_stale(cluster: &mut Cluster) {
    if node_status(cluster.bootstrap()).ok().flatten().is_some_and(|status| !status.has_controller) {
        output::note(
            "this broker has no controller, so figures are unknown or may be stale; see `corelane status`",
        );
    }
}

/// Lists the groups of each broker and passes them to `describe` in chunks. Returns the results of the brokers
/// that respond, and the first error of the others.
pub(crate) fn describe_all<T>(
    cluster: &mut Cluster,
    describe: impl Fn(&mut Connection, &[ListedGroup]) -> Result<Vec<T>, CliError>,
) -> Result<(Vec<T>, Result<(), CliError>), CliError> {
    list_each(cluster, |coordinator, listed| {
        let mut described = Vec::new();
        for listed in listed.chunks(GROUPS_PER_REQUEST) {
            described.extend(describe(coordinator, listed)?);
        }
        Ok(described)
    })
}

/// Like [`describe_all`], but passes all groups of a broker at once.
fn list_each<T>(
    cluster: &mut Cluster,
    describe: impl Fn(&mut Connection, Vec<ListedGroup>) -> Result<Vec<T>, CliError>,
) -> Result<(Vec<T>, Result<(), CliError>), CliError> {
    let (mut groups, mut outcome) = (Vec::new(), Ok(()));
    for broker in cluster.brokers()? {
        progress::set_status(format!("listing groups on broker {broker}"));
        let found = with_retries(|| {
            let connection = cluster.connection_to(broker)?;
            let listed = connection.call(&ListGroupsRequest::default())?;
            CliError::check(
                || format!("cannot list the groups of broker {broker}"),
                listed.error_code,
                None,
            )?;
            describe(connection, listed.groups)
        });
        outcome = outcome.and(found.map(|found| groups.extend(found)));
    }
    Ok((groups, outcome))
}

/// Returns the positions of all consumer groups in partition `index` of the topics that satisfy `is_wanted`, and the first
/// error of a broker that did not respond. Groups that the user may not describe are omitted.
pub(crate) fn positions_in(
    cluster: &mut Cluster,
    index: i32,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<(Vec<GroupPosition>, Result<(), CliError>), CliError> {
    describe_all(cluster, |coordinator, listed| {
        let listed = listed.iter().filter(|group| !group.group_type.eq_ignore_ascii_case(GROUP_TYPE));
        let ids: Vec<_> = listed.map(|group| group.group_id.clone()).collect();
        let mut positions = Vec::new();
        for group in describe_groups(coordinator, &ids)? {
            let assigned = group.members.iter().flat_map(|member| &member.reported_assignment);
            let assigned = assigned.filter(|(_, indexes)| indexes.contains(&index)).map(|(topic, _)| topic);
            let committed = group.committed.keys().filter(|key| key.1 == index).map(|(topic, _)| topic);
            let topics: BTreeSet<&Str> = assigned.chain(committed).filter(|topic| is_wanted(topic)).collect();
            positions.extend(topics.into_iter().map(|topic| GroupPosition {
                group: group.id.clone(),
                topic: topic.clone(),
                committed: group.committed.get(&(topic.clone(), index)).copied(),
            }));
        }
        Ok(positions)
    })
}

/// Returns the JSON output of `corelane group describe` for a consumer group, if it exists.
pub(crate) fn description(cluster: &mut Cluster, id: &str) -> Result<Option<Value>, CliError> {
    let Some(mut group) = find(cluster, id)? else { return Ok(None) };
    group_lag::fill(cluster, std::slice::from_mut(&mut group), true)?;
    Ok(Some(group.description()))
}

/// Returns the [`description`] of each consumer group whose ID satisfies `is_wanted`, and the first error of a broker
/// that did not respond.
pub(crate) fn descriptions(
    cluster: &mut Cluster,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<(Vec<Value>, Result<(), CliError>), CliError> {
    let (mut groups, outcome) = describe_all(cluster, |coordinator, listed| {
        let ids: Vec<_> =
            listed.iter().map(|group| group.group_id.clone()).filter(|id| is_wanted(id)).collect();
        describe_groups(coordinator, &ids)
    })?;
    group_lag::fill(cluster, &mut groups, true)?;
    Ok((groups.iter().map(Group::description).collect(), outcome))
}

pub(super) fn describe(cluster: &mut Cluster, id: &str, with_history: bool) -> Result<(), CliError> {
    let Some(mut group) = find(cluster, id)? else {
        let group = ShareGroup::find(cluster, id)?.ok_or_else(|| not_found(cluster, id, SEE_LIST))?;
        return queue::describe(cluster, &group, with_history);
    };
    group_lag::fill(cluster, std::slice::from_mut(&mut group), true)?;
    let mut description = group.description();
    let mut columns =
        vec!["topic", "partition", "position", "end", "lag", "lag_seconds", "since_commit_ms", "member"];
    if has_pop_queues(&group) {
        columns.splice(6.., POP_FIGURES);
        description["protected"] = protection::fetch(cluster, &queue_settings::target(id)).into();
        for (topic, partition) in ShareGroup::of_pop_consumers(cluster, id)?.partitions() {
            let mut rows = description["partitions"].as_array_mut().into_iter().flatten();
            let row =
                rows.find(|row| row["topic"] == **topic && row["partition"] == partition.partition_index);
            if let Some(row) = row {
                let figures = share_group::figures(&[partition]);
                for name in POP_FIGURES {
                    row[name] = figures[name].clone();
                }
            }
        }
    }
    let summary = output::table(
        &json!([group.summary()]),
        &["group", "state", "protocol", "members", "lag", "lag_seconds", "since_commit_ms"],
    );
    if with_history {
        description["history"] = attention::history("group", None, id)?;
    }
    group_lag::note_uncommitted(&description);
    output::print(&description, |description| {
        output::sections([
            summary,
            output::table(&description["partitions"], &columns),
            output::table(
                &description["members"],
                &["member", "instance_id", "client_id", "host", "partitions"],
            ),
            attention::history_table(&description["history"]),
        ])
    })
}

/// Returns whether RocketMQ's POP consumers read any partition for a consumer group.
pub(super) fn has_pop_queues(group: &Group) -> bool {
    group.metadata.values().any(|metadata| metadata.starts_with(POP_METADATA_PREFIX))
}

/// Runs `group reset`. For `queue purge`, `purged` describes the messages that are skipped.
pub(super) fn move_offsets(
    cluster: &mut Cluster,
    args: &ResetArgs,
    purged: Option<&str>,
) -> Result<(), CliError> {
    let (id, target) = (args.group.as_str(), &args.target);
    let to =
        Target::parse(target.to.as_deref().unwrap_or(if target.to_earliest { "beginning" } else { "end" }))?;
    let shared = with_retries(|| {
        let group = ShareGroup::find(cluster, id)?;
        group.map(|group| Ok((group.members.len(), group.start_offsets()?))).transpose()
    })?;
    let is_shared = shared.is_some();
    let apply = if is_shared { share_group::set_start_offsets } else { commit };
    let found = if is_shared { shared } else { committed_offsets(cluster, id)? };
    let (members, committed) = match found {
        Some(found) => found,
        None if args.force => (0, Offsets::new()),
        None => return Err(not_found(cluster, id, "to create it, specify a --topic and --force")),
    };
    let mut topics: BTreeSet<Str> = args.topic.iter().map(|name| name.as_str().into()).collect();
    match &to {
        _ if !topics.is_empty() => {}
        Target::Explicit(offsets) => topics.extend(offsets.keys().map(|name| name.as_str().into())),
        Target::Uniform(_) => topics.extend(committed.keys().map(|(topic, _)| topic.clone())),
    }
    if topics.is_empty() {
        return Err(CliError::Usage(format!("group {id} has no committed offsets; specify a --topic")));
    }
    let mut new_offsets = Vec::new();
    for name in topics {
        let topic = cluster.topic(&name, IfMissing::Fail)?;
        let mut positions = to.resolve(cluster, &topic, args.partition)?;
        if let Some(shift) = target.shift_by {
            // `positions` holds the end offsets. Partitions without a committed offset have nothing to shift.
            let starts = Target::Uniform(Position::Beginning).resolve(cluster, &topic, args.partition)?;
            positions.retain(|index, end| {
                let shifted =
                    committed.get(&(name.clone(), *index)).map(|offset| offset.saturating_add(shift));
                shifted.map(|shifted| *end = shifted.max(starts[index]).min(*end)).is_some()
            });
        }
        let skips = |(index, offset): (&i32, &i64)| {
            committed.get(&(name.clone(), *index)).is_some_and(|position| offset > position)
        };
        // The broker cannot tell this commit from that of a consumer.
        if !is_shared && positions.iter().any(skips) {
            protection::check_backlog(cluster, id, &name)?;
        }
        new_offsets.extend(positions.into_iter().map(|(index, offset)| ((name.clone(), index), offset)));
    }
    let rows = new_offsets.iter().map(|(partition, offset)| {
        let position = committed.get(partition);
        let change = position.map(|position| offset - position);
        json!({ "topic": &*partition.0, "partition": partition.1, "position": position, "new_position": offset, "change": change })
    });
    let (mut rows, mut columns) =
        (rows.collect::<Vec<_>>(), vec!["topic", "partition", "position", "new_position", "change"]);
    to.add_time(&mut rows, &mut columns);
    output::list(rows, &columns)?;
    if members > 0 {
        return Err(still_active(cluster, id, members));
    }
    let subject = format!("{} of group {id}", pluralize(new_offsets.len(), "offset"));
    let (question, outcome) = match purged {
        Some(backlog) => (format!("Purge {backlog}?"), format!("purged {backlog}")),
        None => (format!("Reset {subject}?"), format!("reset {subject}")),
    };
    if !output::should_apply(args.consent, &question)? {
        return Ok(());
    }
    new_offsets
        .chunks(OFFSETS_PER_REQUEST)
        .try_for_each(|chunk| with_retries(|| apply(cluster, id, chunk)))?;
    output::print_message(&outcome)
}

/// Returns the error for a reset of a group that has members.
fn still_active(cluster: &mut Cluster, id: &str, members: usize) -> CliError {
    let is_rocketmq = find(cluster, id).ok().flatten().is_some_and(|group| group.protocol == ROCKETMQ);
    let alternative = if is_rocketmq { ", or use `mqadmin resetOffsetByTime` while they run" } else { "" };
    let members = pluralize(members, "member");
    CliError::Failed(format!("group {id} is active with {members}; stop its consumers first{alternative}"))
}

/// Commits offsets without being a group member, which the coordinator rejects unless the group is empty.
fn commit(cluster: &mut Cluster, id: &str, offsets: &[((Str, i32), i64)]) -> Result<(), CliError> {
    let partition = |((_, index), offset): &((Str, i32), i64)| OffsetCommitRequestPartition {
        partition_index: *index,
        committed_offset: *offset,
        ..Default::default()
    };
    let topics =
        offsets.chunk_by(|((one, _), _), ((next, _), _)| one == next).map(|group| OffsetCommitRequestTopic {
            name: group[0].0.0.clone(),
            partitions: group.iter().map(partition).collect(),
            ..Default::default()
        });
    let request = OffsetCommitRequest { group_id: id.into(), topics: topics.collect(), ..Default::default() };
    for topic in coordinator(cluster, id)?.call_with_max_version(&request, VERSION_WITH_NAMES)?.topics {
        for result in topic.partitions {
            let context = || {
                format!("not all offsets were reset: partition {} of {}", result.partition_index, topic.name)
            };
            CliError::check(context, result.error_code, protection_hint(result.error_code))?;
        }
    }
    Ok(())
}

/// Explains the error for a protected group, in the responses that have no message.
fn protection_hint(code: i16) -> Option<&'static str> {
    let error = broker_metadata::view::AccessError::PROTECTED_GROUP;
    (code == error.code.code()).then_some(error.message)
}

/// Describes what the deletion of groups of any type loses.
pub(super) fn deletion_effect(cluster: &mut Cluster, ids: &[String]) -> String {
    let describe = |id: &String| {
        if let Ok(Some(group)) = ShareGroup::find(cluster, id) {
            let backlog = output::pluralize_if_known(group.summary()["lag"].as_u64(), "unfinished record");
            return format!("share group {id} with its settings and its backlog of {backlog}");
        }
        let offsets =
            committed_offsets(cluster, id).map(|found| found.map_or(0, |(_, offsets)| offsets.len() as u64));
        format!("group {id} with {}", output::pluralize_if_known(offsets.ok(), "committed offset"))
    };
    format!("delete {}", ids.iter().map(describe).collect::<Vec<_>>().join(", and "))
}

pub(crate) fn delete(cluster: &mut Cluster, id: &str) -> Result<(), CliError> {
    with_retries(|| {
        let response =
            coordinator(cluster, id)?.call(&DeleteGroupsRequest { groups_names: vec![id.into()] })?;
        let code = CliError::single_result(response.results)?.error_code;
        let hint = (code == ErrorCode::NonEmptyGroup.code()).then_some(
            "the group has active members (stop its consumers first) or offsets in an open \
             transaction (see `corelane transactions list --open`)",
        );
        CliError::check(|| format!("cannot delete group {id}"), code, hint.or(protection_hint(code)))
    })?;
    output::print_message(&match id.strip_suffix(broker_config::group::FUNCTION_GROUP_SUFFIX) {
        Some(name) => format!("deleted function {name}"),
        None => format!("deleted group {id}"),
    })
}

/// Fails unless a group of any type exists. The error ends in the nearest ID or else the `advice`.
pub(super) fn require(cluster: &mut Cluster, id: &str, advice: &str) -> Result<(), CliError> {
    // A group is listed but not described if the user may not see one of its topics.
    let exists = find(cluster, id)?.is_some()
        || ShareGroup::find(cluster, id)?.is_some()
        || list_visible(cluster).iter().any(|group| group.group_id == id);
    if exists { Ok(()) } else { Err(not_found(cluster, id, advice)) }
}
