//! `corelane flow`: shows the paths of messages through exchanges, queues, topics and groups.
//!
//! The JSON object has `nodes`, `edges` and `truncated`. A node is a reference with `id`, `backlog`, and `rate_in` and
//! `rate_out` in messages per second, which are null where the broker does not measure them. An edge has the IDs `from`
//! and `to`, `kind`, `label`, and the `state` of its forward, if any. The console passes an
//! earlier `sample` to `--since`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use broker_client::cluster::{Cluster, IfMissing};
use broker_client::error::CliError;
use broker_client::output::{self, note};
use broker_client::suggestion;
use broker_config::group::FUNCTION_GROUP_SUFFIX;
use broker_operations::flow::{DescribeNodes, Edge, GetOverview, ListEdges, ListSessionEdges, Node};
use broker_operations::groups::Lag;
use broker_operations::{Operation, Reference, traffic};
use serde_json::{Value, json};

use super::group_rates::Sample;
use super::groups::{self, GroupUsage};
use super::phrase;
use crate::args::inventory::FlowArgs;
use crate::commands::group_lag;
use crate::commands::partition_figures::PartitionFigures;
use crate::operation;

const NODES_MAX: usize = 200;
/// The number of references with the longest names that fit into one request.
const NODES_PER_REQUEST: usize = 70;
/// The time between the two samples of the groups' offsets: the default of `auto.commit.interval.ms`.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// The part of the graph that is shown.
#[derive(Default)]
struct Flow {
    nodes: BTreeMap<String, Node>,
    /// The IDs of the topics from which the brokers report that nothing is read.
    unread_topics: BTreeSet<String>,
    /// The state of each edge, by the IDs of its ends, its kind and its label.
    edges: BTreeMap<[String; 4], Option<String>>,
    groups: Vec<GroupUsage>,
    /// The edges of groups and MQTT sessions, which are not in the metadata.
    client_edges: Vec<Edge>,
    is_truncated: bool,
    missing_nodes: BTreeSet<i32>,
}

/// A direction in which edges are followed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Direction {
    Upstream,
    Downstream,
}

pub(crate) fn run(args: &FlowArgs) -> Result<(), CliError> {
    let (cluster, started) = (&mut Cluster::connect_for_listing()?, SystemTime::now());
    let (groups, has_all_groups) = groups::usage();
    if !has_all_groups {
        note("a coordinator did not respond, so groups may be missing");
    }
    let mut flow = Flow { client_edges: group_edges(&groups), groups, ..Flow::default() };
    flow.add_session_edges(cluster)?;
    let focus = [("topic", &args.topic), ("queue", &args.queue), ("exchange", &args.exchange)]
        .into_iter()
        .find_map(|(kind, name)| Some(Reference::new(kind, args.vhost.as_deref(), name.as_deref()?)));
    match focus {
        Some(focus) => flow.add_paths(cluster, &focus)?,
        None => flow.add_all(cluster, args.vhost.as_deref())?,
    }
    let (mut earlier, mut sample) = (args.since.as_deref().map(Sample::decode), flow.sample(started));
    let is_active =
        |group: &GroupUsage| group.has_members && flow.nodes.contains_key(&id_of(&group_node(group)));
    if earlier.is_none() && flow.groups.iter().any(is_active) {
        broker_client::progress::set_status("measuring the rates of groups".to_owned());
        std::thread::sleep(SAMPLE_INTERVAL.saturating_sub(started.elapsed().unwrap_or_default()));
        let now = SystemTime::now();
        flow.groups = groups::usage().0;
        earlier = Some(std::mem::replace(&mut sample, flow.sample(now)));
    }
    flow.add_rates(cluster)?;
    flow.add_group_lags(cluster);
    flow.add_group_rates(&earlier.unwrap_or_default(), &sample);
    if flow.is_truncated && !output::is_json() {
        note("showing only a part; select one with --topic, --queue, --exchange or --vhost");
    }
    operation::note_missing_nodes(
        flow.missing_nodes.iter().copied(),
        "paths, rates and pauses may be missing",
    );
    flow.print(&sample)
}

impl Direction {
    /// Returns the end at which an edge is entered, and the end to which it leads.
    fn ends(self, edge: &Edge) -> (&Node, &Node) {
        match self {
            Self::Upstream => (&edge.to, &edge.from),
            Self::Downstream => (&edge.from, &edge.to),
        }
    }
}

impl Flow {
    fn add_session_edges(&mut self, cluster: &mut Cluster) -> Result<(), CliError> {
        let sessions = call(cluster, &ListSessionEdges { limit: None })?;
        self.missing_nodes.extend(sessions.missing_nodes);
        let edges = sessions.edges.into_iter();
        let mut edges: Vec<_> =
            edges.map(|it| client_edge(Node::new(it.from, None), Node::new(it.to, None), &it.kind)).collect();
        // Deliveries are counted for the whole cluster.
        if let [edge] = &mut edges[..]
            && sessions.is_whole_cluster
        {
            let traffic::Traffic { protocols, missing_nodes } = call(cluster, &traffic::Status {})?;
            let mqtt = protocols.iter().find(|rates| rates.protocol == "mqtt" && missing_nodes.is_empty());
            self.missing_nodes.extend(missing_nodes);
            edge.to.rate_in = mqtt.and_then(|rates| rates.messages_out).map(round);
        }
        self.client_edges.extend(edges);
        Ok(())
    }

    /// Adds the connected resources, and then the others as far as they fit.
    fn add_all(&mut self, cluster: &mut Cluster, vhost: Option<&str>) -> Result<(), CliError> {
        let overview = call(cluster, &GetOverview { vhost: vhost.map(str::to_owned), limit: None })?;
        self.is_truncated |= overview.truncated;
        self.missing_nodes.extend(&overview.missing_nodes);
        let ids: BTreeSet<_> = overview.nodes.iter().map(id_of).collect();
        let mut of_clients = std::mem::take(&mut self.client_edges);
        of_clients.retain(|edge| {
            vhost.is_none() || [&edge.from, &edge.to].iter().any(|end| ids.contains(&id_of(end)))
        });
        for edge in overview.edges.iter().chain(&of_clients) {
            self.add_edge(edge);
        }
        for node in &overview.nodes {
            self.add_nodes(&[node]);
        }
        Ok(())
    }

    /// Adds the resources upstream and downstream of `focus`, the nearest first.
    fn add_paths(&mut self, cluster: &mut Cluster, focus: &Reference) -> Result<(), CliError> {
        let found = call(cluster, &DescribeNodes { nodes: vec![focus.clone()], limit: None })?.pop();
        let start = found.flatten().ok_or_else(|| {
            let nearest = suggestion::for_resource(cluster.bootstrap(), focus.clone());
            CliError::NotFound(format!(
                "{} does not exist, or you may not describe it{nearest}",
                phrase(focus)
            ))
        })?;
        self.add_nodes(&[&start]);
        let (of_clients, mut visited) = (std::mem::take(&mut self.client_edges), BTreeSet::new());
        let mut frontiers =
            [(Direction::Upstream, vec![start.clone()]), (Direction::Downstream, vec![start])];
        while frontiers.iter().any(|(_, frontier)| !frontier.is_empty()) {
            for (direction, frontier) in &mut frontiers {
                frontier.retain(|node| visited.insert((*direction, id_of(node))));
                let (ids, mut edges) = (frontier.iter().map(id_of).collect::<BTreeSet<_>>(), Vec::new());
                for nodes in frontier.chunks(NODES_PER_REQUEST) {
                    let nodes = nodes.iter().map(Node::reference).collect();
                    let upstream = *direction == Direction::Upstream;
                    let found = call(cluster, &ListEdges { nodes, upstream, limit: None })?;
                    self.is_truncated |= found.truncated;
                    self.missing_nodes.extend(found.missing_nodes);
                    edges.extend(found.edges);
                }
                let adjacent = of_clients.iter().filter(|edge| ids.contains(&id_of(direction.ends(edge).0)));
                *frontier = edges
                    .iter()
                    .chain(adjacent)
                    .filter(|edge| self.add_edge(edge))
                    .map(|edge| direction.ends(edge).1.clone())
                    .collect();
            }
        }
        Ok(())
    }

    /// Adds an edge with its ends, and returns whether they fit.
    fn add_edge(&mut self, edge: &Edge) -> bool {
        let fits = self.add_nodes(&[&edge.from, &edge.to]);
        if fits {
            let key = [id_of(&edge.from), id_of(&edge.to), edge.kind.clone(), edge.label.clone()];
            self.edges.insert(key, edge.state.clone());
        }
        fits
    }

    fn add_nodes(&mut self, nodes: &[&Node]) -> bool {
        let added = nodes.iter().filter(|node| !self.nodes.contains_key(&id_of(node))).count();
        let fits = self.nodes.len() + added <= NODES_MAX;
        self.nodes.extend(nodes.iter().filter(|_| fits).map(|&node| (id_of(node), node.clone())));
        self.is_truncated |= !fits;
        fits
    }

    fn add_rates(&mut self, cluster: &mut Cluster) -> Result<(), CliError> {
        let known_to_broker = self.nodes.values().filter(|node| !is_group(node));
        for nodes in known_to_broker.cloned().collect::<Vec<_>>().chunks(NODES_PER_REQUEST) {
            let request = DescribeNodes { nodes: nodes.iter().map(Node::reference).collect(), limit: None };
            let described = nodes.iter().zip(call(cluster, &request)?);
            self.nodes.extend(described.filter_map(|(node, described)| Some((id_of(node), described?))));
        }
        self.missing_nodes.extend(self.nodes.values().flat_map(|node| &node.missing_nodes));
        let names: Vec<_> =
            self.nodes.values().filter(|node| node.kind == "topic").map(|node| node.name.as_str()).collect();
        let mut topics = cluster.metadata(Some(&names), IfMissing::Fail)?.topics;
        topics.retain(|topic| topic.error_code == 0);
        let figures = PartitionFigures::fetch(cluster, &topics)?;
        for topic in &topics {
            let name = topic.name.clone().unwrap_or_default();
            let partitions =
                topic.partitions.iter().map(|partition| (name.clone(), partition.partition_index));
            let (id, rates) = (id_of(&topic_node(&name)), figures.total_rates(partitions));
            if let Some(node) = self.nodes.get_mut(&id) {
                node.rate_in = rates.map(|rates| round(rates.records_in.into()));
                self.unread_topics.extend(rates.is_some_and(|rates| rates.bytes_out < 1.0).then_some(id));
            }
        }
        Ok(())
    }

    /// Sets the backlog of each group that is shown.
    fn add_group_lags(&mut self, cluster: &mut Cluster) {
        let group_id = |node: &Node| match node.kind.as_str() {
            "group" => Some(node.name.clone()),
            "function" => Some(format!("{}{FUNCTION_GROUP_SUFFIX}", node.name)),
            _ => None,
        };
        let ids: Vec<_> = self.nodes.values().filter_map(group_id).collect();
        let measured = group_lag::measure(cluster, &ids, false);
        for group in &self.groups {
            if let Some(node) = self.nodes.get_mut(&id_of(&group_node(group))) {
                node.backlog = group.lag.or_else(|| Lag::sum(measured.get(&group_id(node)?)?)?.messages);
            }
        }
    }

    /// Returns the offsets of the groups that are shown, and of all groups in the topics that are shown.
    fn sample(&self, at: SystemTime) -> Sample {
        let offsets = self.groups.iter().flat_map(|group| {
            group.positions.iter().flat_map(move |((topic, _), offset)| {
                [(id_of(&group_node(group)), *offset), (id_of(&topic_node(topic)), *offset)]
            })
        });
        Sample::new(at, offsets.filter(|(id, _)| self.nodes.contains_key(id)))
    }

    /// Sets the input of each group, and adds it to the output of its topics.
    fn add_group_rates(&mut self, earlier: &Sample, sample: &Sample) {
        for (id, node) in &mut self.nodes {
            let rate = sample.rate_since(earlier, id);
            if is_group(node) {
                node.rate_in = rate.map(round);
            } else if matches!(node.kind.as_str(), "topic" | "view") {
                let total = node.rate_out.map(|to_queues| to_queues + rate.unwrap_or(0.0));
                // The rate of a consumer that commits no offsets is unknown, not zero.
                node.rate_out = total.filter(|it| *it > 0.0 || self.unread_topics.contains(id)).map(round);
            }
        }
    }

    fn print(&self, sample: &Sample) -> Result<(), CliError> {
        let edges = |name_of: &dyn Fn(&str) -> String| -> Value {
            let rows = self.edges.iter().map(|([from, to, kind, label], state)| {
                json!({ "from": name_of(from), "to": name_of(to), "kind": kind, "label": label, "state": state })
            });
            rows.collect()
        };
        let nodes = self.nodes.iter().map(|(id, node)| {
            json!({
                "id": id, "kind": node.kind, "vhost": node.vhost, "name": node.name,
                "rate_in": node.rate_in, "rate_out": node.rate_out, "backlog": node.backlog,
            })
        });
        let report = json!({
            "nodes": nodes.collect::<Value>(), "edges": edges(&str::to_owned), "truncated": self.is_truncated,
            "sample": sample.encode(),
        });
        output::print(&report, |report| {
            output::sections([
                output::table(
                    &edges(&|id| phrase(&self.nodes[id].reference())),
                    &["from", "to", "kind", "label", "state"],
                ),
                output::table(&report["nodes"], &["kind", "vhost", "name", "rate_in", "rate_out", "backlog"]),
            ])
        })
    }
}

fn call<O: Operation>(cluster: &mut Cluster, request: &O) -> Result<O::Response, CliError> {
    operation::call_on(cluster.bootstrap(), request, "show the flow")
}

fn round(rate: f64) -> f64 {
    (rate * 10.0).round() / 10.0
}

fn is_group(node: &Node) -> bool {
    matches!(node.kind.as_str(), "group" | "share-group" | "function")
}

fn group_edges(groups: &[GroupUsage]) -> Vec<Edge> {
    let mut edges = Vec::new();
    for group in groups {
        for topic in &group.reads {
            edges.push(client_edge(topic_node(topic), group_node(group), "consume"));
        }
        for (topic, kind) in &group.writes {
            edges.push(client_edge(group_node(group), topic_node(topic), kind));
        }
    }
    edges
}

fn client_edge(from: Node, to: Node, kind: &str) -> Edge {
    Edge { from, to, kind: kind.to_owned(), label: String::new(), state: None }
}

fn group_node(group: &GroupUsage) -> Node {
    Node::new(group.participant.reference(), None)
}

fn topic_node(name: &str) -> Node {
    Node::new(Reference::new("topic", None, name), Some(name))
}

/// Returns the ID of a node. A queue has the ID of the topic that it owns, because groups name only the topic.
fn id_of(node: &Node) -> String {
    if let Some(topic) = &node.topic {
        return format!("topic:{topic}");
    }
    let vhost = node.vhost.as_deref().unwrap_or_default().replace(':', "%3A");
    format!("{}:{vhost}:{}", node.kind, node.name)
}
