//! The graph of resources from which `corelane flow` assembles its picture.
//!
//! A queue and the topic that it owns are one node. The responses omit the resources that the caller may not see.

use serde_derive::{Deserialize, Serialize};

use crate::Reference;

crate::operations! {
    "inventory/overview": GetOverview => Overview;
    "inventory/edges": ListEdges => Edges;
    "inventory/nodes": DescribeNodes => Vec<Option<Node>>;
    "inventory/sessions": ListSessionEdges => SessionEdges;
}

/// A resource. Only [`DescribeNodes`] reports its figures, as far as the broker measures them.
#[derive(Clone, Serialize, Deserialize)]
pub struct Node {
    /// The [kind of resource](Reference::kind).
    pub kind: String,
    /// The virtual host, if the resource is in one.
    pub vhost: Option<String>,
    /// The name.
    pub name: String,
    /// The topic that the resource is or owns.
    pub topic: Option<String>,
    /// The messages per second that enter a queue or an exchange.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_in: Option<f64>,
    /// The messages per second that leave a queue, an exchange or a rule to MQTT. For a topic, this covers its queues
    /// and rules, unless they are too many.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_out: Option<f64>,
    /// The number of ready and unacknowledged messages in a queue or a rule to MQTT.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backlog: Option<u64>,
    /// The IDs of the nodes that did not respond, if figures are unknown for that reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_nodes: Vec<i32>,
}

impl Node {
    /// Returns a node without figures.
    pub fn new(Reference { kind, vhost, name }: Reference, topic: Option<&str>) -> Self {
        let topic = topic.map(str::to_owned);
        Self {
            kind,
            vhost,
            name,
            topic,
            rate_in: None,
            rate_out: None,
            backlog: None,
            missing_nodes: Vec::new(),
        }
    }

    /// Returns the kind, the virtual host and the name.
    pub fn reference(&self) -> Reference {
        Reference::new(&self.kind, self.vhost.as_deref(), &self.name)
    }
}

/// A path that messages take.
#[derive(Serialize, Deserialize)]
pub struct Edge {
    /// The resource from which the messages come.
    pub from: Node,
    /// The resource to which the messages go.
    pub to: Node,
    /// The kind of path, such as `binding` or `dead-letter`.
    pub kind: String,
    /// The routing key or filter that selects the messages, or `paused` for a paused mirror. It may be empty.
    pub label: String,
    /// The [state](crate::forwards::Forward::state) of the forward through which the messages pass, if any.
    pub state: Option<String>,
}

/// Returns the graph of the cluster, or of one virtual host and its topics.
#[derive(Serialize, Deserialize)]
pub struct GetOverview {
    /// Selects this virtual host.
    pub vhost: Option<String>,
    /// The maximum number of nodes, and of edges. The broker also has a limit.
    pub limit: Option<usize>,
}

/// The response to [`GetOverview`].
#[derive(Serialize, Deserialize)]
pub struct Overview {
    /// The resources that are shown even without an edge.
    pub nodes: Vec<Node>,
    /// The edges.
    pub edges: Vec<Edge>,
    /// Whether there are more nodes or edges.
    pub truncated: bool,
    /// The IDs of the nodes that did not respond, so that more forwards may be paused.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_nodes: Vec<i32>,
}

/// Lists the edges that start or end at some resources.
#[derive(Serialize, Deserialize)]
pub struct ListEdges {
    /// The resources.
    #[serde(default)]
    pub nodes: Vec<Reference>,
    /// Selects the edges that end at the resources, instead of those that start there.
    #[serde(default)]
    pub upstream: bool,
    /// The maximum number of edges. The broker also has a limit.
    pub limit: Option<usize>,
}

/// The response to [`ListEdges`].
#[derive(Serialize, Deserialize)]
pub struct Edges {
    /// The edges.
    pub edges: Vec<Edge>,
    /// Whether there are more edges.
    pub truncated: bool,
    /// The IDs of the nodes that did not respond, so that more forwards may be paused.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_nodes: Vec<i32>,
}

/// Returns the node of each resource with its figures, or `None` if it is unknown or hidden.
#[derive(Serialize, Deserialize)]
pub struct DescribeNodes {
    /// The resources.
    #[serde(default)]
    pub nodes: Vec<Reference>,
    /// The maximum number of queues from which the rates of topics are added up. The broker also has a limit.
    pub limit: Option<usize>,
}

/// Lists the edges to MQTT sessions, which are not in the metadata.
#[derive(Serialize, Deserialize)]
pub struct ListSessionEdges {
    /// The maximum number of edges. The broker also has a limit.
    pub limit: Option<usize>,
}

/// The response to [`ListSessionEdges`].
#[derive(Serialize, Deserialize)]
pub struct SessionEdges {
    /// One edge for each virtual host that has sessions.
    pub edges: Vec<SessionEdge>,
    /// Whether the caller may describe the cluster, and no virtual host is omitted.
    pub is_whole_cluster: bool,
    /// The IDs of the nodes that did not respond.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_nodes: Vec<i32>,
}

/// The path to all MQTT sessions of one virtual host.
#[derive(Serialize, Deserialize)]
pub struct SessionEdge {
    /// The exchange `amq.topic`.
    pub from: Reference,
    /// The sessions, as one resource of the kind `mqtt-sessions`.
    pub to: Reference,
    /// The [`Edge::kind`].
    pub kind: String,
}
