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
use serde_json::{Value, json};

use super::group_rates::Sample;
use super::groups::{self, GroupUsage};
use super::{phrase, text};
use crate::args::inventory::FlowArgs;
use crate::commands::partition_figures::PartitionFigures;
use crate::operation::{self, take_items};

const NODES_MAX: usize = 200;
/// The number of references with the longest names that fit into one request.
const NODES_PER_REQUEST: usize = 70;
/// The time between the two samples of the groups' offsets: the default of `auto.commit.interval.ms`.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// The part of the graph that is shown.
#[derive(Default)]
struct Flow {
    nodes: BTreeMap<String, Value>,
    /// The state of each edge, by the IDs of its ends, its kind and its label.
    edges: BTreeMap<[String; 4], Value>,
    groups: Vec<GroupUsage>,
    /// The edges of groups and MQTT sessions, which are not in the metadata.
    client_edges: Vec<Value>,
    is_truncated: bool,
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
        .find_map(|(kind, name)| Some(json!({ "kind": kind, "vhost": args.vhost, "name": name.as_ref()? })));
    match focus {
        Some(focus) => flow.add_paths(cluster, &focus)?,
        None => flow.add_all(cluster, args.vhost.as_deref())?,
    }
    let (mut earlier, mut sample) = (args.since.as_deref().map(Sample::decode), flow.sample(started));
    let is_active = |group: &GroupUsage| group.has_members && flow.nodes.contains_key(&id_of(&group.row));
    if earlier.is_none() && flow.groups.iter().any(is_active) {
        broker_client::progress::set_status("measuring the rates of groups".to_owned());
        std::thread::sleep(SAMPLE_INTERVAL.saturating_sub(started.elapsed().unwrap_or_default()));
        let now = SystemTime::now();
        flow.groups = groups::usage().0;
        earlier = Some(std::mem::replace(&mut sample, flow.sample(now)));
    }
    flow.add_rates(cluster)?;
    flow.add_group_rates(&earlier.unwrap_or_default(), &sample);
    if flow.is_truncated && !output::is_json() {
        note("showing only a part; select one with --topic, --queue, --exchange or --vhost");
    }
    flow.print(&sample)
}

impl Flow {
    fn add_session_edges(&mut self, cluster: &mut Cluster) -> Result<(), CliError> {
        let mut reply = self.call(cluster, "sessions", &json!({}))?;
        let mut edges = take_items(&mut reply["edges"]);
        // Deliveries are counted for the whole cluster.
        if let [edge] = &mut edges[..]
            && reply["is_whole_cluster"] == true
        {
            let mut traffic =
                operation::call_on(cluster.bootstrap(), "traffic/status", &json!({}), "show the flow")?;
            let mqtt =
                take_items(&mut traffic["protocols"]).into_iter().find(|row| row["protocol"] == "mqtt");
            edge["to"]["rate_in"] = mqtt.and_then(|row| row["messages_out"].as_f64()).map(round).into();
        }
        self.client_edges.extend(edges);
        Ok(())
    }

    /// Adds the connected resources, and then the others as far as they fit.
    fn add_all(&mut self, cluster: &mut Cluster, vhost: Option<&str>) -> Result<(), CliError> {
        let mut overview = self.call(cluster, "overview", &json!({ "vhost": vhost }))?;
        let nodes = take_items(&mut overview["nodes"]);
        let ids: BTreeSet<_> = nodes.iter().map(id_of).collect();
        let mut of_clients = std::mem::take(&mut self.client_edges);
        of_clients.retain(|edge| {
            vhost.is_none() || ["from", "to"].iter().any(|end| ids.contains(&id_of(&edge[end])))
        });
        for edge in take_items(&mut overview["edges"]).iter().chain(&of_clients) {
            self.add_edge(edge);
        }
        for node in &nodes {
            self.add_nodes(&[node]);
        }
        Ok(())
    }

    /// Adds the resources upstream and downstream of `focus`, the nearest first.
    fn add_paths(&mut self, cluster: &mut Cluster, focus: &Value) -> Result<(), CliError> {
        let found = take_items(&mut self.call(cluster, "nodes", &json!({ "nodes": [focus] }))?).pop();
        let start = found.filter(Value::is_object).ok_or_else(|| {
            CliError::NotFound(format!("{} does not exist, or you may not describe it", phrase(focus)))
        })?;
        self.add_nodes(&[&start]);
        let (of_clients, mut visited) = (std::mem::take(&mut self.client_edges), BTreeSet::new());
        let mut frontiers = [("to", "from", vec![start.clone()]), ("from", "to", vec![start])];
        while frontiers.iter().any(|(.., frontier)| !frontier.is_empty()) {
            for (near, far, frontier) in &mut frontiers {
                frontier.retain(|node| visited.insert((*near, id_of(node))));
                let (ids, mut edges) = (frontier.iter().map(id_of).collect::<BTreeSet<_>>(), Vec::new());
                for nodes in frontier.chunks(NODES_PER_REQUEST) {
                    let body = json!({ "nodes": nodes, "upstream": *near == "to" });
                    edges.extend(take_items(&mut self.call(cluster, "edges", &body)?["edges"]));
                }
                let adjacent = of_clients.iter().filter(|edge| ids.contains(&id_of(&edge[*near])));
                *frontier = edges
                    .iter()
                    .chain(adjacent)
                    .filter(|edge| self.add_edge(edge))
                    .map(|edge| edge[*far].clone())
                    .collect();
            }
        }
        Ok(())
    }

    /// Adds an edge with its ends, and returns whether they fit.
    fn add_edge(&mut self, edge: &Value) -> bool {
        let fits = self.add_nodes(&[&edge["from"], &edge["to"]]);
        if fits {
            let [kind, label] = ["kind", "label"].map(|key| text(edge, key).to_owned());
            self.edges.insert([id_of(&edge["from"]), id_of(&edge["to"]), kind, label], edge["state"].clone());
        }
        fits
    }

    fn add_nodes(&mut self, nodes: &[&Value]) -> bool {
        let added = nodes.iter().filter(|node| !self.nodes.contains_key(&id_of(node))).count();
        let fits = self.nodes.len() + added <= NODES_MAX;
        self.nodes.extend(nodes.iter().filter(|_| fits).map(|&node| (id_of(node), node.clone())));
        self.is_truncated |= !fits;
        fits
    }

    fn add_rates(&mut self, cluster: &mut Cluster) -> Result<(), CliError> {
        let known_to_broker = self.nodes.values().filter(|node| !is_group(node));
        for nodes in known_to_broker.cloned().collect::<Vec<_>>().chunks(NODES_PER_REQUEST) {
            let described = take_items(&mut self.call(cluster, "nodes", &json!({ "nodes": nodes }))?);
            self.nodes.extend(nodes.iter().map(id_of).zip(described).filter(|(_, node)| node.is_object()));
        }
        let names: Vec<_> = self
            .nodes
            .values()
            .filter(|node| node["kind"] == "topic")
            .map(|node| text(node, "name"))
            .collect();
        let mut topics = cluster.metadata(Some(&names), IfMissing::Fail)?.topics;
        topics.retain(|topic| topic.error_code == 0);
        let figures = PartitionFigures::fetch(cluster, &topics)?;
        for topic in &topics {
            let name = topic.name.clone().unwrap_or_default();
            let partitions =
                topic.partitions.iter().map(|partition| (name.clone(), partition.partition_index));
            if let Some(node) = self.nodes.get_mut(&id_of(&topic_node(&name))) {
                let mut usage = figures.add_usage(json!({}), partitions);
                node["rate_in"] = usage["records_per_second"].take();
                node["is_read"] = (usage["out_byte_rate"] != 0).into();
            }
        }
        Ok(())
    }

    /// Returns the offsets of the groups that are shown, and of all groups in the topics that are shown.
    fn sample(&self, at: SystemTime) -> Sample {
        let offsets = self.groups.iter().flat_map(|group| {
            group.positions.iter().flat_map(move |((topic, _), offset)| {
                [(id_of(&group.row), *offset), (id_of(&topic_node(topic)), *offset)]
            })
        });
        Sample::new(at, offsets.filter(|(id, _)| self.nodes.contains_key(id)))
    }

    /// Sets the input of each group, and adds it to the output of its topics.
    fn add_group_rates(&mut self, earlier: &Sample, sample: &Sample) {
        for (id, node) in &mut self.nodes {
            let rate = sample.rate_since(earlier, id);
            if is_group(node) {
                node["rate_in"] = rate.map(round).into();
            } else if node["kind"] == "topic" || node["kind"] == "view" {
                let total = node["rate_out"].as_f64().map(|to_queues| to_queues + rate.unwrap_or(0.0));
                // The rate of a consumer that commits no offsets is unknown, not zero.
                node["rate_out"] = total.filter(|it| *it > 0.0 || node["is_read"] == false).map(round).into();
            }
        }
    }

    fn print(&self, sample: &Sample) -> Result<(), CliError> {
        let edges = |name_of: &dyn Fn(&str) -> String| -> Value {
            let row = |([from, to, kind, label], state): (&[String; 4], &Value)| json!({ "from": name_of(from), "to": name_of(to), "kind": kind, "label": label, "state": state });
            self.edges.iter().map(row).collect()
        };
        let nodes = self.nodes.iter().map(|(id, node)| {
            let keys = ["kind", "vhost", "name", "rate_in", "rate_out", "backlog"].into_iter();
            keys.map(|key| (key, node[key].clone())).chain([("id", json!(id))]).collect::<Value>()
        });
        let report = json!({
            "nodes": nodes.collect::<Value>(), "edges": edges(&str::to_owned), "truncated": self.is_truncated,
            "sample": sample.encode(),
        });
        output::print(&report, |report| {
            output::sections([
                output::table(
                    &edges(&|id| phrase(&self.nodes[id])),
                    &["from", "to", "kind", "label", "state"],
                ),
                output::table(&report["nodes"], &["kind", "vhost", "name", "rate_in", "rate_out", "backlog"]),
            ])
        })
    }

    fn call(&mut self, cluster: &mut Cluster, action: &str, body: &Value) -> Result<Value, CliError> {
        let reply =
            operation::call_on(cluster.bootstrap(), &format!("inventory/{action}"), body, "show the flow")?;
        self.is_truncated |= reply["truncated"] == true;
        Ok(reply)
    }
}

fn round(rate: f64) -> f64 {
    (rate * 10.0).round() / 10.0
}

fn is_group(node: &Value) -> bool {
    matches!(text(node, "kind"), "group" | "share-group" | "function")
}

fn group_edges(groups: &[GroupUsage]) -> Vec<Value> {
    let mut edges = Vec::new();
    for group in groups {
        edges.extend(
            group
                .reads
                .iter()
                .map(|topic| json!({ "from": topic_node(topic), "to": group.row, "kind": "consume" })),
        );
        edges.extend(
            group
                .writes
                .iter()
                .map(|(topic, kind)| json!({ "from": group.row, "to": topic_node(topic), "kind": kind })),
        );
    }
    edges
}

fn topic_node(name: &str) -> Value {
    json!({ "kind": "topic", "name": name, "topic": name })
}

/// Returns the ID of a node. A queue has the ID of the topic that it owns, because groups name only the topic.
fn id_of(node: &Value) -> String {
    match node["topic"].as_str() {
        Some(topic) => format!("topic:{topic}"),
        None => format!(
            "{}:{}:{}",
            text(node, "kind"),
            text(node, "vhost").replace(':', "%3A"),
            text(node, "name")
        ),
    }
}
