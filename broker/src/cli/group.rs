//! `corelane group`: members, positions and lag of groups of both protocols; moving and deleting them.
//!
//! Lag is counted in offsets, from the position, or the start of the partition if that is behind it, to the high watermark.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use wire::kafka::consumer_group_describe::{ConsumerGroupDescribeRequest, DescribedConsumerGroup};
use wire::kafka::consumer_protocol::{self, Assignment};
use wire::kafka::delete_groups::DeleteGroupsRequest;
use wire::kafka::describe_groups::{DescribeGroupsRequest, DescribedGroup};
use wire::kafka::list_groups::ListGroupsRequest;
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::kafka::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestGroup};
use wire::kafka::{ErrorCode, Str};

use super::cluster::{Cluster, Coordinated, Missing};
use super::connection::Connection;
use super::error::CliError;
use super::offsets::{Bounds, Offsets, TOPICS_A_REQUEST};
use super::patience::persistently;
use super::place::Target;
use super::topic::counted;
use super::{note, output, progress};
use crate::args::groups::{GroupCommand, ResetArgs};
use crate::metadata::topic_name;

const GROUPS_A_REQUEST: usize = 50;
const POSITIONS_A_REQUEST: usize = 1_000;
const ASSIGNMENT_BYTES_MAX: usize = 16 << 20;
/// The last version of `OffsetCommit` and `OffsetFetch` that names topics,
const VERSION_WITH_NAMES: i16 = 9;
/// and the first of the latter that takes several groups (KIP-709).
const VERSION_WITH_GROUPS: i16 = 8;

struct Group {
    id: Str,
    protocol: &'static str,
    state: Str,
    members: Vec<Member>,
    positions: Offsets,
}

struct Member {
    id: Str,
    instance_id: Option<Str>,
    client_id: Str,
    host: Str,
    /// As they are told, which may be millions;
    given: Vec<(Str, Vec<i32>)>,
    /// and those that there are, from [`bounds`] on.
    partitions: BTreeSet<(Str, i32)>,
}

pub(super) fn run(command: &GroupCommand) -> Result<(), CliError> {
    let mut cluster = Cluster::named()?;
    match command {
        GroupCommand::List => list(&mut cluster),
        GroupCommand::Describe { group } => describe(&mut cluster, group),
        GroupCommand::Reset(args) => reset(&mut cluster, args),
        GroupCommand::Delete { groups, yes } => {
            output::confirm(*yes, &format!("Delete {} with all positions?", groups.join(", ")))?;
            groups.iter().try_for_each(|group| delete(&mut cluster, group))
        }
    }
}

/// Those of the brokers that answer, and then why one does not.
fn list(cluster: &mut Cluster) -> Result<(), CliError> {
    let (mut groups, mut outcome) = (Vec::new(), Ok(()));
    for broker in cluster.brokers()? {
        progress::say(format!("asking broker {broker} for its groups"));
        let found = persistently(|| {
            let connection = cluster.node(broker)?;
            let listed = connection.call(&ListGroupsRequest::default())?;
            CliError::check(|| format!("the groups of broker {broker}"), listed.error_code, None)?;
            let ids: Vec<Str> = listed.groups.into_iter().map(|each| each.group_id).collect();
            ids.chunks(GROUPS_A_REQUEST).map(|ids| ask(connection, ids)).collect::<Result<Vec<_>, _>>()
        });
        outcome = outcome.and(found.map(|found| groups.extend(found.into_iter().flatten())));
    }
    groups.sort_by(|a, b| a.id.cmp(&b.id));
    let bounds = bounds(cluster, &mut groups)?;
    let rows = groups.iter().map(|group| group.summary(&bounds));
    output::list(rows.collect(), &["group", "state", "protocol", "members", "lag", "topics"]).and(outcome)
}

fn describe(cluster: &mut Cluster, id: &str) -> Result<(), CliError> {
    let mut group = find(cluster, id)?.ok_or_else(|| none(id))?;
    let bounds = bounds(cluster, std::slice::from_mut(&mut group))?;
    let mut told = group.summary(&bounds);
    let head = output::table(&json!([told]), &["group", "state", "protocol", "members", "lag"]);
    let partitions = group.partitions().into_iter().map(|(partition, member)| {
        let position = group.positions.get(partition);
        json!({
            "topic": &*partition.0,
            "partition": partition.1,
            "position": position,
            "end": bounds.ends.get(partition),
            "lag": position.and_then(|position| bounds.behind(partition, *position)),
            "member": member.map(|member| &*member.id),
        })
    });
    let members = group.members.iter().map(|each| {
        json!({
            "member": &*each.id,
            "instance_id": each.instance_id.as_deref(),
            "client_id": &*each.client_id,
            "host": each.host.trim_start_matches('/'),
            "partitions": each.partitions.len(),
        })
    });
    (told["partitions"], told["members"]) = (partitions.collect(), members.collect());
    output::print(&told, |told| {
        output::sections([
            head,
            output::table(&told["partitions"], &["topic", "partition", "position", "end", "lag", "member"]),
            output::table(&told["members"], &["member", "instance_id", "client_id", "host", "partitions"]),
        ])
    })
}

fn reset(cluster: &mut Cluster, args: &ResetArgs) -> Result<(), CliError> {
    let (id, to) = (args.group.as_str(), Target::parse(&args.to)?);
    let (members, before) = match find(cluster, id)? {
        Some(group) => (group.members.len(), group.positions),
        None if args.topic.is_empty() => return Err(none(id)),
        None => {
            note(&format!("there is no group {id} yet: this makes one"));
            (0, Offsets::new())
        }
    };
    let mut topics: BTreeSet<Str> = args.topic.iter().map(|name| name.as_str().into()).collect();
    match &to {
        _ if !topics.is_empty() => {}
        Target::Listed(all) => topics.extend(all.keys().map(|name| name.as_str().into())),
        Target::Everywhere(_) => topics.extend(before.keys().map(|(topic, _)| topic.clone())),
    }
    if topics.is_empty() {
        return Err(CliError::Usage(format!("group {id} has no positions: name a --topic")));
    }
    let mut next = Vec::new();
    for name in topics {
        let topic = cluster.topic(&name, Missing::Refuse)?;
        let positions = to.positions(cluster, &topic, args.partition)?;
        next.extend(positions.into_iter().map(|(index, offset)| ((name.clone(), index), offset)));
    }
    let rows = next.iter().map(|(partition, offset)| {
        let position = before.get(partition);
        let change = position.map(|position| offset - position);
        json!({ "topic": &*partition.0, "partition": partition.1, "position": position, "new_position": offset, "change": change })
    });
    output::list(rows.collect(), &["topic", "partition", "position", "new_position", "change"])?;
    if members > 0 {
        return Err(CliError::Unwell(format!(
            "group {id} has {}: stop its consumers first",
            counted(members, "member")
        )));
    }
    let what = format!("{} of group {id}", counted(next.len(), "position"));
    if !output::is_meant(args.consent, &format!("Move {what}?"))? {
        return Ok(());
    }
    next.chunks(POSITIONS_A_REQUEST).try_for_each(|some| persistently(|| commit(cluster, id, some)))?;
    output::done(&format!("moved {what}"))
}

/// As nobody who is a member, which a group that has any refuses.
fn commit(cluster: &mut Cluster, id: &str, positions: &[((Str, i32), i64)]) -> Result<(), CliError> {
    let partition = |((_, index), offset): &((Str, i32), i64)| OffsetCommitRequestPartition {
        partition_index: *index,
        committed_offset: *offset,
        ..Default::default()
    };
    let topics =
        positions.chunk_by(|((one, _), _), ((next, _), _)| one == next).map(|all| OffsetCommitRequestTopic {
            name: all[0].0.0.clone(),
            partitions: all.iter().map(partition).collect(),
            ..Default::default()
        });
    let request = OffsetCommitRequest { group_id: id.into(), topics: topics.collect(), ..Default::default() };
    for topic in coordinator(cluster, id)?.call_at_most(&request, VERSION_WITH_NAMES)?.topics {
        for each in topic.partitions {
            let what = || {
                format!("not all positions are moved: partition {} of {}", each.partition_index, topic.name)
            };
            CliError::check(what, each.error_code, None)?;
        }
    }
    Ok(())
}

fn delete(cluster: &mut Cluster, id: &str) -> Result<(), CliError> {
    persistently(|| {
        let answer =
            coordinator(cluster, id)?.call(&DeleteGroupsRequest { groups_names: vec![id.into()] })?;
        let code = CliError::one(answer.results)?.error_code;
        let why = (code == ErrorCode::NonEmptyGroup.code()).then_some(
            "it has members; stop its consumers first. Or a transaction has positions of it: `corelane transactions list --open`",
        );
        CliError::check(|| format!("group {id} is not deleted"), code, why)
    })?;
    output::done(&format!("deleted group {id}"))
}

fn none(id: &str) -> CliError {
    CliError::Unwell(format!("there is no group {id}; see `corelane group list`"))
}

fn coordinator<'a>(cluster: &'a mut Cluster, id: &str) -> Result<&'a mut Connection, CliError> {
    let broker = cluster.coordinator(Coordinated::Group, id)?;
    cluster.node(broker)
}

fn find(cluster: &mut Cluster, id: &str) -> Result<Option<Group>, CliError> {
    persistently(|| Ok(ask(coordinator(cluster, id)?, &[id.into()])?.pop()))
}

/// Those of these groups that there are, and that this user may see.
fn ask(coordinator: &mut Connection, ids: &[Str]) -> Result<Vec<Group>, CliError> {
    let is_there = |id: &Str, code| match ErrorCode::from_code(code) {
        Some(ErrorCode::GroupIdNotFound | ErrorCode::UnsupportedVersion) => Ok(false),
        Some(ErrorCode::GroupAuthorizationFailed | ErrorCode::TopicAuthorizationFailed) => {
            note(&format!("this user may not describe group {}, or one of its topics", output::harmless(id)));
            Ok(false)
        }
        _ => CliError::check(|| format!("group {}", output::harmless(id)), code, None).map(|()| true),
    };
    let (mut groups, mut others) = (Vec::new(), Vec::new());
    for each in
        coordinator.call(&DescribeGroupsRequest { groups: ids.to_vec(), ..Default::default() })?.groups
    {
        if is_there(&each.group_id, each.error_code)? && *each.group_state != *"Dead" {
            groups.push(Group::classic(each));
        } else if each.error_code != ErrorCode::GroupAuthorizationFailed.code() && !each.group_id.is_empty() {
            others.push(each.group_id);
        }
    }
    if !others.is_empty() && coordinator.knows::<ConsumerGroupDescribeRequest>() {
        for each in coordinator
            .call(&ConsumerGroupDescribeRequest { group_ids: others, ..Default::default() })?
            .groups
        {
            groups.extend(is_there(&each.group_id, each.error_code)?.then(|| Group::consumer(each)));
        }
    }
    if groups.is_empty() {
        return Ok(groups);
    }
    if coordinator.version::<OffsetFetchRequest>(VERSION_WITH_NAMES)? < VERSION_WITH_GROUPS {
        return Err(CliError::Unwell("groups of a Kafka before 3.0 cannot be shown".to_owned()));
    }
    let asked = groups.iter().map(|group| OffsetFetchRequestGroup {
        group_id: group.id.clone(),
        topics: None,
        ..Default::default()
    });
    let request = OffsetFetchRequest { groups: asked.collect(), ..Default::default() };
    for told in coordinator.call_at_most(&request, VERSION_WITH_NAMES)?.groups {
        is_there(&told.group_id, told.error_code)?;
        let Some(group) = groups.iter_mut().find(|group| group.id == told.group_id) else { continue };
        for topic in told.topics {
            let known = topic.partitions.iter().filter(|each| each.committed_offset >= 0);
            group.positions.extend(
                known.map(|each| ((topic.name.clone(), each.partition_index), each.committed_offset)),
            );
        }
    }
    Ok(groups)
}

/// And takes from members the partitions that there are not.
fn bounds(cluster: &mut Cluster, groups: &mut [Group]) -> Result<Bounds, CliError> {
    let names = Vec::from_iter(groups.iter().flat_map(Group::topics).collect::<BTreeSet<_>>());
    let mut topics = Vec::new();
    for names in names.chunks(TOPICS_A_REQUEST) {
        topics.extend(cluster.metadata(Some(names), Missing::Refuse)?.topics);
    }
    let counts: BTreeMap<_, _> = topics
        .iter()
        .filter_map(|topic| Some((topic.name.clone()?, topic.partitions.len() as i32)))
        .collect();
    for member in groups.iter_mut().flat_map(|group| &mut group.members) {
        for (topic, indexes) in std::mem::take(&mut member.given) {
            let there = 0..counts.get(&topic).copied().unwrap_or(0);
            member.partitions.extend(
                indexes.into_iter().filter(|index| there.contains(index)).map(|index| (topic.clone(), index)),
            );
        }
    }
    Ok(Bounds::of(cluster, &topics))
}

impl Group {
    fn classic(told: DescribedGroup) -> Self {
        let members = told.members.into_iter().map(|each| {
            // Its leader says what it likes.
            let given =
                consumer_protocol::decode::<Assignment>(each.member_assignment, ASSIGNMENT_BYTES_MAX).ok();
            let mut given = given.filter(|_| *told.protocol_type == *"consumer").unwrap_or_default().topics;
            given.retain(|each| topic_name::check(&each.topic).is_ok());
            Member {
                id: each.member_id,
                instance_id: each.group_instance_id,
                client_id: each.client_id,
                host: each.client_host,
                given: given.into_iter().map(|of| (of.topic, of.partitions)).collect(),
                partitions: BTreeSet::new(),
            }
        });
        Self {
            id: told.group_id,
            protocol: "classic",
            state: told.group_state,
            members: members.collect(),
            positions: Offsets::new(),
        }
    }

    fn consumer(told: DescribedConsumerGroup) -> Self {
        let members = told.members.into_iter().map(|each| {
            let given = each.assignment.topic_partitions;
            Member {
                id: each.member_id,
                instance_id: each.instance_id,
                client_id: each.client_id,
                host: each.client_host,
                given: given.into_iter().map(|of| (of.topic_name, of.partitions)).collect(),
                partitions: BTreeSet::new(),
            }
        });
        Self {
            id: told.group_id,
            protocol: "consumer",
            state: told.group_state,
            members: members.collect(),
            positions: Offsets::new(),
        }
    }

    /// Those in which it has a position or a member.
    fn partitions(&self) -> BTreeMap<&(Str, i32), Option<&Member>> {
        let mut all: BTreeMap<_, _> = self.positions.keys().map(|partition| (partition, None)).collect();
        all.extend(
            self.members
                .iter()
                .flat_map(|member| member.partitions.iter().map(move |each| (each, Some(member)))),
        );
        all
    }

    fn topics(&self) -> BTreeSet<&str> {
        let given = self.members.iter().flat_map(|member| &member.given).map(|(topic, _)| topic.as_str());
        self.partitions().into_keys().map(|(topic, _)| topic.as_str()).chain(given).collect()
    }

    fn summary(&self, bounds: &Bounds) -> Value {
        let lag: Option<i64> =
            self.positions.iter().map(|(partition, at)| bounds.behind(partition, *at)).sum();
        json!({
            "group": &*self.id,
            "state": &*self.state,
            "protocol": self.protocol,
            "members": self.members.len(),
            "lag": lag.filter(|_| !self.positions.is_empty()),
            "topics": self.topics(),
        })
    }
}
