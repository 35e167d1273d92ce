//! `corelane cluster`: which nodes are there, how many copies the partitions have, and whether a node may be stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::time::{Duration, Instant};

use wire::kafka::Str;
use wire::kafka::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use wire::kafka::describe_quorum::{DescribeQuorumRequest, QuorumPartition, QuorumTopic};
use wire::kafka::metadata::MetadataResponseTopic;

use super::cluster::{Cluster, Missing};
use super::error::CliError;
use super::topic::{RESOURCE_TOPIC, SOURCE_TOPIC, counted};
use crate::args::ClusterCommand;

const TOPICS_A_REQUEST: usize = 1_000;
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// Runs the command.
pub(super) fn run(command: &ClusterCommand) -> Result<(), CliError> {
    let mut out = std::io::stdout().lock();
    let (complaint, fine) = match command {
        ClusterCommand::Status(server) => {
            let seen = Seen::at(&server.server)?;
            seen.print(&mut out)?;
            (seen.lacks(), "all nodes are up, and all replicas in sync".to_owned())
        }
        ClusterCommand::MayStop { node, server } => {
            let seen = Seen::at(&server.server)?;
            if !seen.nodes.contains_key(node) {
                return Err(CliError::Usage(format!(
                    "there is no node {node}; see `corelane cluster status`"
                )));
            }
            let complaint =
                seen.against_stopping(*node).map(|why| format!("node {node} may not stop: {why}"));
            (complaint, format!("node {node} may stop"))
        }
        ClusterCommand::Wait { timeout_seconds, server } => {
            (wait(&server.server, *timeout_seconds)?, "all nodes are up, and all replicas in sync".to_owned())
        }
    };
    complaint.map_or_else(|| Ok(writeln!(out, "{fine}")?), |complaint| Err(CliError::Unwell(complaint)))
}

/// What still lacks when the time is over. The node that is asked may be the one that starts.
fn wait(server: &str, seconds: u64) -> Result<Option<String>, CliError> {
    let began = Instant::now();
    loop {
        let (lacks, is_late) =
            (Seen::at(server).map(|seen| seen.lacks()), began.elapsed().as_secs() >= seconds);
        match lacks {
            Ok(Some(_)) | Err(CliError::Unreachable { .. }) if !is_late => std::thread::sleep(LOOK_EVERY),
            other => return other.map(|lacks| lacks.map(|lacks| format!("after {seconds} s {lacks}"))),
        }
    }
}

/// A cluster at one moment.
#[derive(Debug, Default)]
struct Seen {
    id: String,
    controller: Option<i32>,
    nodes: BTreeMap<i32, Node>,
    partitions: Vec<Copies>,
}

#[derive(Debug, Default)]
struct Node {
    /// None while it is fenced.
    address: Option<String>,
    /// It has answered this command, and knows a controller.
    is_up: bool,
    is_voter: bool,
}

/// Of one partition.
#[derive(Debug)]
struct Copies {
    name: String,
    leader: i32,
    replicas: usize,
    /// On nodes that are up.
    in_sync: BTreeSet<i32>,
    /// `min.insync.replicas`, or the number of replicas if that is less.
    least: usize,
}

impl Seen {
    /// Every node is asked: one that has just gone, or is cut off, is not fenced yet. The one with the newest metadata says the rest.
    fn at(server: &str) -> Result<Self, CliError> {
        let (mut first, mut seen, mut newest) = (Cluster::connect(server)?, Self::default(), None);
        let topic = QuorumTopic {
            topic_name: Str::from_static("__cluster_metadata"),
            partitions: vec![QuorumPartition { partition_index: 0 }],
        };
        let ask = DescribeQuorumRequest { topics: vec![topic] };
        for broker in first.metadata(Some(&[]), Missing::Refuse)?.brokers {
            let address = format!("{}:{}", &*broker.host, broker.port);
            let answer = first.node(broker.node_id).and_then(|connection| connection.call(&ask));
            let quorum = answer.ok().and_then(|mut answer| answer.topics.pop()?.partitions.pop());
            let quorum = quorum.filter(|quorum| quorum.error_code == 0);
            let node = seen.nodes.entry(broker.node_id).or_default();
            node.address = Some(address.clone());
            let Some(quorum) = quorum else { continue };
            node.is_up = quorum.leader_id >= 0;
            seen.controller = seen.controller.or(node.is_up.then_some(quorum.leader_id));
            newest = newest.max(Some((quorum.high_watermark, address)));
            for (all, is_voter) in [(quorum.current_voters, true), (quorum.observers, false)] {
                for each in all {
                    seen.nodes.entry(each.replica_id).or_default().is_voter = is_voter;
                }
            }
        }
        let mut cluster = newest.map_or(Ok(first), |(_, address)| Cluster::connect(&address))?;
        let metadata = cluster.metadata(None, Missing::Refuse)?;
        metadata.cluster_id.as_deref().unwrap_or("without an id").clone_into(&mut seen.id);
        for (id, node) in &mut seen.nodes {
            node.is_up &= metadata.brokers.iter().any(|broker| broker.node_id == *id);
        }
        for topics in metadata.topics.chunks(TOPICS_A_REQUEST) {
            let least = copies_min(&mut cluster, topics)?;
            for topic in topics {
                let name = topic.name.as_deref().unwrap_or_default();
                for each in &topic.partitions {
                    let in_sync = each.isr_nodes.iter().copied().filter(|id| seen.is_up(*id)).collect();
                    seen.partitions.push(Copies {
                        name: format!("{name}-{}", each.partition_index),
                        leader: each.leader_id,
                        replicas: each.replica_nodes.len(),
                        in_sync,
                        least: least.get(name).map_or(1, |least| each.replica_nodes.len().min(*least)),
                    });
                }
            }
        }
        Ok(seen)
    }

    fn is_up(&self, id: i32) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.is_up)
    }

    /// How many partitions are so, and the first of them.
    fn those(&self, so: impl Fn(&Copies) -> bool) -> Option<String> {
        let mut all = self.partitions.iter().filter(|each| so(each));
        let first = &all.next()?.name;
        Some(match all.count() {
            0 => format!("partition {first}"),
            more => format!("{} partitions ({first}, ...)", more + 1),
        })
    }

    /// The worst of what is not as it should be.
    fn lacks(&self) -> Option<String> {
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
            .or_else(|| say("not all replicas are in sync of", &|each| each.in_sync.len() < each.replicas))
    }

    /// Half of a partition's replicas must stay: so many answer an election, whichever of them are in its set.
    fn against_stopping(&self, id: i32) -> Option<String> {
        if self.controller.is_none() {
            return self.lacks();
        }
        let voters = || self.nodes.iter().filter(|(_, node)| node.is_voter);
        let (all, left) =
            (voters().count(), voters().filter(|(other, node)| **other != id && node.is_up).count());
        if left <= all / 2 {
            return Some(format!("{left} of {} would be left", counted(all, "voter")));
        }
        let falls_below =
            |each: &Copies, needed: usize| each.in_sync.contains(&id) && each.in_sync.len() <= needed;
        let unled = self.those(|each| falls_below(each, each.replicas.div_ceil(2)));
        let refusing = || self.those(|each| falls_below(each, each.least));
        unled
            .map(|those| format!("less than half of the replicas would be in sync of {those}"))
            .or_else(|| refusing().map(|those| format!("acks=all would be refused by {those}")))
    }

    fn print(&self, out: &mut impl Write) -> Result<(), CliError> {
        writeln!(out, "cluster {}, {}", self.id, counted(self.nodes.len(), "node"))?;
        let count = |so: &dyn Fn(&Copies) -> bool| self.partitions.iter().filter(|each| so(each)).count();
        for (id, node) in &self.nodes {
            let role = match (self.controller == Some(*id), node.is_voter) {
                (true, _) => "controller",
                (false, true) => "voter",
                (false, false) => "observer",
            };
            let (address, state) =
                (node.address.as_deref().unwrap_or("-"), if node.is_up { "up" } else { "DOWN" });
            let (leads, in_sync) =
                (count(&|each| each.leader == *id), count(&|each| each.in_sync.contains(id)));
            writeln!(
                out,
                "{id:>3}  {address:<21}  {state:<4}  {role:<10}  leads {leads}, in sync in {in_sync}"
            )?;
        }
        Ok(writeln!(
            out,
            "{}: {} without a leader, {} with replicas that are not in sync, {} below min.insync.replicas",
            counted(self.partitions.len(), "partition"),
            count(&|each| each.leader < 0),
            count(&|each| each.in_sync.len() < each.replicas),
            count(&|each| each.in_sync.len() < each.least),
        )?)
    }
}

/// `min.insync.replicas` by topic; none of one that was deleted meanwhile. For the broker's own topics only their own setting counts.
fn copies_min(
    cluster: &mut Cluster,
    topics: &[MetadataResponseTopic],
) -> Result<BTreeMap<String, usize>, CliError> {
    let resource = |topic: &MetadataResponseTopic| DescribeConfigsResource {
        resource_type: RESOURCE_TOPIC,
        resource_name: topic.name.clone().unwrap_or_default(),
        configuration_keys: Some(vec![Str::from_static("min.insync.replicas")]),
    };
    let request =
        DescribeConfigsRequest { resources: topics.iter().map(resource).collect(), ..Default::default() };
    let is_internal =
        |name: &Str| topics.iter().any(|topic| topic.is_internal && topic.name.as_ref() == Some(name));
    let results = cluster.bootstrap().call(&request)?.results;
    let found = results.iter().filter_map(|result| {
        let name = &result.resource_name;
        let config = result
            .configs
            .first()
            .filter(|config| config.config_source == SOURCE_TOPIC || !is_internal(name))?;
        Some((name.to_string(), config.value.as_deref()?.parse().ok()?))
    });
    Ok(found.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Five nodes, of which the first three vote, and one partition.
    fn seen(down: &[i32], (replicas, in_sync, least): (usize, &[i32], usize)) -> Seen {
        let node = |id| (id, Node { address: None, is_up: !down.contains(&id), is_voter: id <= 3 });
        let in_sync = in_sync.iter().copied().collect();
        let partitions = vec![Copies { name: "t-0".to_owned(), leader: 4, replicas, in_sync, least }];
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
    }
}
