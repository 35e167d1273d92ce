//! A cluster as a command sees it: which nodes are there, how many copies the partitions have, and whether a node may be stopped.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::time::Duration;

use serde_json::{Value, json};
use wire::kafka::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use wire::kafka::describe_log_dirs::DescribeLogDirsRequest;
use wire::kafka::describe_quorum::{
    DescribeQuorumRequest, QuorumPartition, QuorumPartitionResult, QuorumTopic,
};
use wire::kafka::list_partition_reassignments::ListPartitionReassignmentsRequest;
use wire::kafka::metadata::MetadataResponseTopic;
use wire::kafka::{Str, Uuid};

use super::cluster::{Cluster, Missing};
use super::connection::Connection;
use super::damage;
use super::error::CliError;
use super::rights;
use super::topic::{RESOURCE_TOPIC, SOURCE_TOPIC, counted};
use crate::config::broker_ids::IDS_PER_NODE;
use crate::metadata::topic_name::OFFSETS_TOPIC;
use crate::metadata::version;

const TOPICS_A_REQUEST: usize = 1_000;
/// A node that takes longer to answer is down.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// A cluster at one moment.
#[derive(Debug, Default)]
pub(super) struct Seen {
    id: String,
    /// Of the cluster.
    pub(super) version: i16,
    /// The first brokers of nodes whose shards are brokers.
    direct: BTreeSet<i32>,
    controller: Option<i32>,
    pub(super) nodes: BTreeMap<i32, Node>,
    pub(super) partitions: Vec<Copies>,
    /// Partitions that are being reassigned.
    moving: usize,
}

#[derive(Debug, Default)]
#[allow(clippy::struct_excessive_bools, reason = "facts that come apart")]
pub(super) struct Node {
    /// Where clients are sent; of one that is fenced, where the others call it.
    pub(super) address: Option<String>,
    pub(super) rack: Option<String>,
    answers: bool,
    is_leaving: bool,
    lacks_disk: bool,
    /// Its disk is full or has failed. Idle partitions still have it in their sets.
    takes_nothing: bool,
    /// It has answered this command, and knows a controller.
    pub(super) is_up: bool,
    pub(super) is_voter: bool,
    pub(super) only_votes: bool,
    pub(super) directory: Uuid,
    /// The newest version; 0 if that is not known.
    knows: i16,
}

/// Of one partition.
#[derive(Debug)]
pub(super) struct Copies {
    pub(super) topic: String,
    pub(super) index: i32,
    leader: i32,
    /// The preferred leader first.
    pub(super) replicas: Vec<i32>,
    /// On nodes that are up.
    in_sync: BTreeSet<i32>,
    /// How many are to be: those that a move adds are not missed.
    wanted: usize,
    /// `min.insync.replicas`, or the number of replicas if that is less.
    least: usize,
}

impl Seen {
    /// Every node is asked: one that has just gone, or is cut off, is not fenced yet. Answers where the one with the newest metadata is.
    fn ask_nodes(&mut self, first: &mut Cluster) -> Result<Option<String>, CliError> {
        let topic = QuorumTopic {
            topic_name: Str::from_static("__cluster_metadata"),
            partitions: vec![QuorumPartition { partition_index: 0 }],
        };
        let ask = DescribeQuorumRequest { topics: vec![topic] };
        let quorum_at = |connection: &mut Connection| {
            connection.call(&ask).ok()?.topics.pop()?.partitions.pop().filter(|quorum| quorum.error_code == 0)
        };
        let all = quorum_at(first.bootstrap())
            .into_iter()
            .flat_map(|each| each.current_voters.into_iter().chain(each.observers));
        self.direct = all.filter(|each| each.is_direct).map(|each| each.replica_id).collect();
        let mut newest: Option<(String, QuorumPartitionResult)> = None;
        for broker in first.metadata(Some(&[]), Missing::Refuse)?.brokers {
            let (id, address) = (self.node(broker.node_id), format!("{}:{}", &*broker.host, broker.port));
            let Entry::Vacant(node) = self.nodes.entry(id) else { continue };
            let node = node.insert(Node::default());
            (node.address, node.rack) = (Some(address.clone()), broker.rack.as_deref().map(str::to_owned));
            let Ok(mut connection) = Connection::open_within(&address, ANSWER_WITHIN) else { continue };
            let Some(quorum) = quorum_at(&mut connection) else { continue };
            let folders = connection
                .call(&DescribeLogDirsRequest { topics: Some(Vec::new()) })
                .unwrap_or_default()
                .results;
            node.takes_nothing =
                folders.iter().any(|each| each.error_code != 0 && !damage::is_part(each, &folders));
            (node.answers, node.is_up) = (true, quorum.leader_id >= 0);
            self.controller =
                self.controller.or((quorum.leader_id >= 0).then(|| self.node(quorum.leader_id)));
            // Older programs say less.
            let rank = |quorum: &QuorumPartitionResult| (quorum.high_watermark, quorum.cluster_version);
            if newest.as_ref().is_none_or(|(_, known)| rank(known) < rank(&quorum)) {
                newest = Some((address, quorum));
            }
        }
        Ok(newest.inspect(|(_, quorum)| self.take_nodes(quorum)).map(|(address, _)| address))
    }

    /// The node of a broker.
    fn node(&self, broker: i32) -> i32 {
        let node = broker / IDS_PER_NODE as i32;
        if broker >= 0 && self.direct.contains(&(node * IDS_PER_NODE as i32)) { node } else { broker }
    }

    /// The first broker of a node.
    pub(super) fn broker(&self, node: i32) -> i32 {
        node.checked_mul(IDS_PER_NODE as i32).filter(|first| self.direct.contains(first)).unwrap_or(node)
    }

    /// The newest that any node knows, if the cluster does not have it.
    pub(super) fn newer_version(&self) -> Option<i16> {
        self.nodes.values().map(|node| node.knows).max().filter(|newest| *newest > self.version)
    }

    pub(super) fn at(server: &str) -> Result<Self, CliError> {
        Self::look(server, |_, _| true)
    }

    /// For who asks only what is, and not what would be: settings take longest, and matter only where a replica is missing.
    pub(super) fn as_it_is(server: &str) -> Result<Self, CliError> {
        Self::look(server, |seen, topic| {
            topic.partitions.iter().any(|each| {
                each.isr_nodes.iter().filter(|id| seen.is_up(seen.node(**id))).count()
                    < each.replica_nodes.len()
            })
        })
    }

    fn look(server: &str, needs_least: fn(&Self, &MetadataResponseTopic) -> bool) -> Result<Self, CliError> {
        let (mut first, mut seen) = (Cluster::connect(server)?, Self::default());
        let mut cluster =
            seen.ask_nodes(&mut first)?.map_or(Ok(first), |address| Cluster::connect(&address))?;
        let moving = cluster
            .bootstrap()
            .call(&ListPartitionReassignmentsRequest { topics: None, ..Default::default() })?;
        rights::check(moving.error_code)?;
        let moving = moving.topics.iter().flat_map(|topic| {
            topic.partitions.iter().map(|each| ((&*topic.name, each.partition_index), each))
        });
        let moving: BTreeMap<_, _> = moving.collect();
        seen.moving = moving.len();
        let metadata = cluster.metadata(None, Missing::Refuse)?;
        rights::check_none_hidden(&mut cluster, &metadata.topics)?;
        metadata.cluster_id.as_deref().unwrap_or("without an id").clone_into(&mut seen.id);
        let live: BTreeSet<i32> = metadata.brokers.iter().map(|broker| seen.node(broker.node_id)).collect();
        for (id, node) in &mut seen.nodes {
            node.is_up &= live.contains(id);
        }
        for topics in metadata.topics.chunks(TOPICS_A_REQUEST) {
            let least = copies_min(&mut cluster, topics.iter().filter(|topic| needs_least(&seen, topic)))?;
            for topic in topics {
                let name = topic.name.as_deref().unwrap_or_default();
                for each in &topic.partitions {
                    let in_sync =
                        each.isr_nodes.iter().map(|id| seen.node(*id)).filter(|id| seen.is_up(*id)).collect();
                    let mut adding = moving
                        .get(&(name, each.partition_index))
                        .into_iter()
                        .flat_map(|each| &each.adding_replicas);
                    let is_added =
                        adding.any(|id| each.replica_nodes.contains(id) && !each.isr_nodes.contains(id));
                    seen.partitions.push(Copies {
                        topic: name.to_owned(),
                        index: each.partition_index,
                        leader: Some(seen.node(each.leader_id)).filter(|id| seen.is_up(*id)).unwrap_or(-1),
                        wanted: each.replica_nodes.len() - usize::from(is_added),
                        replicas: each.replica_nodes.iter().map(|id| seen.node(*id)).collect(),
                        in_sync,
                        least: least.get(name).map_or(1, |least| each.replica_nodes.len().min(*least)),
                    });
                }
            }
        }
        Ok(seen)
    }

    fn take_nodes(&mut self, quorum: &QuorumPartitionResult) {
        let all = || {
            quorum
                .current_voters
                .iter()
                .map(|each| (each, true))
                .chain(quorum.observers.iter().map(|each| (each, false)))
        };
        self.version = quorum.cluster_version.max(version::OLDEST.into());
        let known: Vec<i32> = all().map(|(each, _)| self.node(each.replica_id)).collect();
        for ((each, is_voter), id) in all().zip(&known) {
            let node = self.nodes.entry(*id).or_default();
            (node.only_votes, node.directory, node.knows) =
                (each.only_votes, each.replica_directory_id, each.knows);
            (node.is_voter, node.is_leaving, node.lacks_disk) = (is_voter, each.is_leaving, each.lacks_disk);
            node.address =
                node.address.take().or_else(|| (!each.address.is_empty()).then(|| each.address.to_string()));
        }
        self.nodes.retain(|id, node| node.is_up || known.contains(id));
    }

    pub(super) fn check_node(&self, id: i32) -> Result<(), CliError> {
        let none = || CliError::Usage(format!("there is no node {id}; see `corelane cluster status`"));
        self.nodes.get(&id).map(drop).ok_or_else(none)
    }

    /// What goes on by itself.
    pub(super) fn under_way(&self) -> Option<String> {
        let leaving =
            self.nodes.iter().find(|(_, node)| node.is_leaving).and_then(|(id, _)| self.removal(*id));
        leaving.or_else(|| {
            (self.moving > 0).then(|| format!("{} being moved", counted(self.moving, "partition")))
        })
    }

    /// What is left of it; none when the node is gone.
    pub(super) fn removal(&self, id: i32) -> Option<String> {
        let replicas = self.partitions.iter().filter(|each| each.replicas.contains(&id)).count();
        let held_by = self.lacks().map_or_else(
            || "; leader.replication.throttled.rate holds, if it is set".to_owned(),
            |lacks| format!("; {lacks}"),
        );
        self.nodes.get(&id).map(|_| {
            format!("node {id} is being removed, and has {} left{held_by}", counted(replicas, "replica"))
        })
    }

    fn is_up(&self, id: i32) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.is_up)
    }

    /// How many partitions are so, and the first of them.
    fn those(&self, so: impl Fn(&Copies) -> bool) -> Option<String> {
        let mut all = self.partitions.iter().filter(|each| so(each));
        let first = all.next().map(|first| format!("{}-{}", first.topic, first.index))?;
        Some(match all.count() {
            0 => format!("partition {first}"),
            more => format!("{} partitions ({first}, ...)", more + 1),
        })
    }

    /// The worst of what is not as it should be.
    pub(super) fn lacks(&self) -> Option<String> {
        if self.controller.is_none() {
            return Some("there is no controller: most voters must be up, and reach each other".to_owned());
        }
        let down =
            || self.nodes.iter().find(|(_, node)| !node.is_up).map(|(id, _)| format!("node {id} is down"));
        let say =
            |what: &str, so: &dyn Fn(&Copies) -> bool| self.those(so).map(|those| format!("{what} {those}"));
        say("nobody leads", &|each| each.leader < 0)
            .or_else(|| say("acks=all is refused by", &|each| each.in_sync.len() < each.least))
            .or_else(down)
            .or_else(|| {
                let (id, _) = self.nodes.iter().find(|(_, node)| node.takes_nothing)?;
                Some(format!("node {id} takes no records: `corelane status` says why"))
            })
            .or_else(|| say("not all replicas are in sync of", &|each| each.in_sync.len() < each.wanted))
    }

    /// Half of a partition's replicas must stay: so many answer an election, whichever of them are in its set.
    pub(super) fn against_stopping(&self, id: i32) -> Option<String> {
        if self.controller.is_none() {
            return self.lacks();
        }
        let voters = || self.nodes.iter().filter(|(_, node)| node.is_voter);
        let (all, left) =
            (voters().count(), voters().filter(|(other, node)| **other != id && node.is_up).count());
        if left <= all / 2 {
            return Some(format!("{left} of {} would be left", counted(all, "voter")));
        }
        if let Some(those) = self.those(|each| each.replicas.len() == 1 && each.in_sync.contains(&id)) {
            return Some(format!(
                "it has the only replica of {those}; `corelane cluster balance --replicas 3` makes more"
            ));
        }
        let stays =
            |other: &&i32| **other != id && self.nodes.get(other).is_some_and(|node| !node.takes_nothing);
        let falls_below = |each: &Copies, needed: usize| {
            each.in_sync.contains(&id) && each.in_sync.iter().filter(stays).count() < needed
        };
        let unled = self.those(|each| falls_below(each, each.replicas.len().div_ceil(2)));
        let refusing = || self.those(|each| falls_below(each, each.least));
        unled
            .map(|those| format!("less than half of the replicas would be in sync of {those}"))
            .or_else(|| refusing().map(|those| format!("acks=all would be refused by {those}")))
    }

    fn role(&self, id: i32) -> &'static str {
        match (self.controller == Some(id), self.nodes[&id].is_voter) {
            (true, _) => "controller",
            (false, true) => "voter",
            (false, false) => "observer",
        }
    }

    pub(super) fn json(&self) -> Value {
        let nodes = self.nodes.iter().map(|(id, node)| {
            json!({
                "node": id,
                "address": node.address,
                "rack": node.rack,
                "up": node.is_up,
                "leaving": node.is_leaving,
                "role": self.role(*id),
                "leads": self.partitions.iter().filter(|each| each.leader == *id).count(),
                "replicas": self.partitions.iter().filter(|each| each.replicas.contains(id)).count(),
                "in_sync": self.partitions.iter().filter(|each| each.in_sync.contains(id)).count(),
            })
        });
        let partitions = self.partitions.iter().map(|each| {
            let leader = (each.leader >= 0).then_some(each.leader);
            json!({ "topic": each.topic, "partition": each.index, "leader": leader, "replicas": each.replicas, "in_sync": each.in_sync })
        });
        let mut told = json!({ "cluster": self.id, "version": self.version, "problem": self.lacks(), "moving": self.moving });
        (told["nodes"], told["partitions"]) = (nodes.collect(), partitions.collect());
        told
    }

    pub(super) fn print(&self, out: &mut impl Write) -> Result<(), CliError> {
        let version =
            if self.nodes.len() > 1 { format!(", version {}", self.version) } else { String::new() };
        writeln!(out, "cluster {}, {}{version}", self.id, counted(self.nodes.len(), "node"))?;
        let count = |so: &dyn Fn(&Copies) -> bool| self.partitions.iter().filter(|each| so(each)).count();
        for (id, node) in &self.nodes {
            let role = self.role(*id);
            let (state, remark) = match node {
                Node { lacks_disk: true, .. } => ("DOWN", "; waits for an empty disk"),
                Node { is_up: false, answers: true, .. } => {
                    ("OUT", "; it runs, and has no controller or is fenced")
                }
                Node { is_up: false, .. } => ("DOWN", ""),
                Node { .. } => ("up", ""),
            };
            let (address, leaves) = (
                node.address.as_deref().unwrap_or("-"),
                if node.is_leaving { "; being removed" } else { "" },
            );
            let rack = node.rack.as_ref().map(|rack| format!("; rack {rack}")).unwrap_or_default();
            let knows = if node.knows > self.version {
                format!("; knows version {}", node.knows)
            } else {
                String::new()
            };
            let only_votes = if node.only_votes { "; gets no replicas" } else { "" };
            let (leads, in_sync) =
                (count(&|each| each.leader == *id), count(&|each| each.in_sync.contains(id)));
            writeln!(
                out,
                "{id:>3}  {address:<21}  {state:<4}  {role:<10}  leads {leads}, in sync in {in_sync}{rack}{only_votes}{knows}{remark}{leaves}"
            )?;
        }
        Ok(writeln!(
            out,
            "{}: {} without a leader, {} with replicas that are not in sync, {} below min.insync.replicas, {} being moved",
            counted(self.partitions.len(), "partition"),
            count(&|each| each.leader < 0),
            count(&|each| each.in_sync.len() < each.wanted),
            count(&|each| each.in_sync.len() < each.least),
            self.moving,
        )?)
    }
}

/// `min.insync.replicas` by topic; none of one that was deleted meanwhile. For that of groups only its own setting counts.
fn copies_min<'a>(
    cluster: &mut Cluster,
    topics: impl Iterator<Item = &'a MetadataResponseTopic>,
) -> Result<BTreeMap<String, usize>, CliError> {
    let resource = |topic: &MetadataResponseTopic| DescribeConfigsResource {
        resource_type: RESOURCE_TOPIC,
        resource_name: topic.name.clone().unwrap_or_default(),
        configuration_keys: Some(vec![Str::from_static("min.insync.replicas")]),
    };
    let request = DescribeConfigsRequest { resources: topics.map(resource).collect(), ..Default::default() };
    let results = cluster.bootstrap().call(&request)?.results;
    results.iter().try_for_each(|result| rights::check(result.error_code))?;
    let found = results.iter().filter_map(|result| {
        let name = &result.resource_name;
        let config = result
            .configs
            .first()
            .filter(|config| config.config_source == SOURCE_TOPIC || **name != *OFFSETS_TOPIC)?;
        Some((name.to_string(), config.value.as_deref()?.parse().ok()?))
    });
    Ok(found.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Five nodes, of which the first three vote, and one partition.
    fn seen(down: &[i32], (replicas, in_sync, least): (usize, &[i32], usize)) -> Seen {
        let node = |id| (id, Node { is_up: !down.contains(&id), is_voter: id <= 3, ..Node::default() });
        let in_sync = in_sync.iter().copied().collect();
        let partitions = vec![Copies {
            topic: "t".to_owned(),
            index: 0,
            leader: 4,
            wanted: replicas,
            replicas: vec![0; replicas],
            in_sync,
            least,
        }];
        Seen { controller: Some(1), nodes: (1..=5).map(node).collect(), partitions, ..Seen::default() }
    }

    #[test]
    fn a_node_may_stop_while_the_quorum_and_every_partition_go_on_without_it() {
        let may = |down: &[i32], partition| {
            let seen = seen(down, partition);
            (1..=5).filter(|id| seen.against_stopping(*id).is_none()).collect::<Vec<_>>()
        };
        assert_eq!(may(&[], (3, &[3, 4, 5], 2)), [1, 2, 3, 4, 5]);
        assert_eq!(may(&[2], (3, &[3, 4, 5], 2)), [2, 4, 5], "the other voters are needed");
        assert_eq!(may(&[], (3, &[4, 5], 1)), [1, 2, 3], "one is not back in sync");
        assert_eq!(may(&[], (3, &[3, 4, 5], 3)), [1, 2]);
        assert_eq!(may(&[], (2, &[4, 5], 1)), [1, 2, 3, 4, 5]);
        assert_eq!(may(&[], (1, &[4], 1)), [1, 2, 3, 5], "the only copy");
        let mut failed = seen(&[], (3, &[3, 4, 5], 1));
        failed.nodes.get_mut(&5).unwrap().takes_nothing = true;
        assert_eq!([4, 5].map(|id| failed.against_stopping(id).is_none()), [false, true]);
        assert!(failed.lacks().unwrap().starts_with("node 5 takes no records"));
    }
}
