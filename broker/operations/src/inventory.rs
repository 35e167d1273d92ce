//! One view of the resources of all protocols. [`flow`](crate::flow) has the paths between them.
//!
//! The responses omit the resources that the caller may not see. Consumer groups are not in the metadata, so the CLI
//! adds them through Kafka's APIs.

use serde_derive::{Deserialize, Serialize};

use crate::{Page, Paged, Reference};

crate::operations! {
    "inventory/find": Find => Found;
    "inventory/features": ListFeatures => Features;
    "inventory/queues": ListQueues => Page<Queue>;
    "inventory/nearest": FindNearest => Option<String>;
    "inventory/locate-queue": LocateQueue => QueueLocation;
    "inventory/dead-letter-queues": ListDeadLetterQueues => Option<Vec<String>>;
    "inventory/topic": DescribeUsage => TopicUsage;
    "inventory/dependents": ListDependents => Vec<Dependent>;
    "inventory/record": DescribeRecord => Vec<RecordState>;
    "inventory/same-namespace": CompareNamespaces => NamespaceComparison;
}

/// Searches the names of all kinds of resources.
#[derive(Serialize, Deserialize)]
pub struct Find {
    /// A part of the name, in any case.
    pub text: String,
    /// Restricts the resources that are in a virtual host to this one.
    pub vhost: Option<String>,
    /// The maximum number of resources. The broker also has a limit.
    pub limit: Option<usize>,
}

/// The response to [`Find`].
#[derive(Serialize, Deserialize)]
pub struct Found {
    /// The matches. The shortest names come first, so that the limit never cuts off an exact match.
    pub items: Vec<Reference>,
    /// Whether the caller may also search with `mqtt/find-sessions`.
    pub may_list_sessions: bool,
}

/// Lists the optional features that the cluster uses.
#[derive(Serialize, Deserialize)]
pub struct ListFeatures {}

/// The response to [`ListFeatures`].
#[derive(Serialize, Deserialize)]
pub struct Features {
    /// The names of the features. Functions are not in the metadata, and are never listed.
    pub features: Vec<String>,
}

/// Lists the AMQP queues, ordered by virtual host and name.
#[derive(Default, Serialize, Deserialize)]
pub struct ListQueues {
    /// Selects the queues whose names contain this text, in any case.
    #[serde(default)]
    pub text: String,
    /// Selects the queues of this virtual host.
    pub vhost: Option<String>,
    /// Selects the queues whose messages are in these topics.
    pub topics: Option<TopicRange>,
    /// Omits the figures, for which the broker must ask the host of each queue.
    #[serde(default)]
    pub names_only: bool,
    /// The virtual host and the name of the queue after which the list starts, joined by NUL.
    pub after: Option<String>,
    /// The maximum number of queues on a page. The broker also has a limit.
    pub limit: Option<usize>,
}

impl Paged for ListQueues {
    type Item = Queue;

    fn continue_after(&mut self, next: String) {
        self.after = Some(next);
    }
}

/// The topics on one page of `corelane topic list`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TopicRange {
    /// The lowest name.
    pub first: String,
    /// The highest name.
    pub last: String,
    /// A part of each name.
    pub text: String,
}

/// An AMQP queue.
#[derive(Serialize, Deserialize)]
pub struct Queue {
    /// The name.
    pub queue: String,
    /// Always `amqp`, which distinguishes the queue from a share group.
    pub protocol: String,
    /// The virtual host.
    pub vhost: String,
    /// The queue type, such as `classic`, `jms` or `stream`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The topic that holds the messages, unless the queue is temporary or the caller may not see the topic.
    pub topic: Option<String>,
    /// Whether the topic belongs to the queue, rather than being its `x-source`.
    pub owns_topic: bool,
    /// A topic that has the name of the queue, but does not hold its messages.
    pub unrelated_topic: Option<String>,
    /// The default dead-letter queue, if the queue uses it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letter_queue: Option<String>,
    /// The figures, unless the request has `names_only`.
    #[serde(flatten)]
    pub figures: Option<QueueFigures>,
}

/// The state of an AMQP queue. The numbers are `None` while it is `down` or `unknown`.
#[derive(Serialize, Deserialize)]
pub struct QueueFigures {
    /// `running`, `down`, `unknown` if the broker has no controller, or `paused` if the queue works but its dead letters wait for a paused forward.
    pub state: String,
    /// How durably the queue stores a message before it confirms it.
    pub durability: String,
    /// `async` if the queue confirms messages without its followers, and otherwise `sync`.
    pub replication: String,
    /// The number of consumers.
    pub consumers: Option<usize>,
    /// The sum of `ready` and `in_flight`.
    pub lag: Option<u64>,
    /// The age of the oldest of these messages, or 0 if there is none. In a stream, it is the oldest one that a consumer
    /// has yet to finish.
    pub lag_seconds: Option<u64>,
    /// The number of messages that wait for a consumer.
    pub ready: Option<u64>,
    /// The number of messages that are delivered, but not acknowledged.
    pub in_flight: Option<u64>,
    /// The number of messages that were dead-lettered.
    pub dead: Option<u64>,
    /// The number of dead letters that wait to be written.
    pub dead_letters_waiting: Option<u64>,
    /// The messages that are published per second.
    pub publish_per_second: Option<f64>,
    /// The messages that are delivered per second.
    pub deliver_per_second: Option<f64>,
}

/// Finds the name of the visible topic, AMQP queue or exchange that a reference most likely misspells. There is none if
/// the resource exists.
#[derive(Serialize, Deserialize)]
pub struct FindNearest {
    /// The resource, of the kind `topic`, `queue` or `exchange`.
    pub wanted: Reference,
}

/// Finds out what the name of a queue can mean.
#[derive(Serialize, Deserialize)]
pub struct LocateQueue {
    /// The name.
    pub name: String,
}

/// The response to [`LocateQueue`].
#[derive(Serialize, Deserialize)]
pub struct QueueLocation {
    /// The virtual hosts that have a visible AMQP queue with the name.
    pub vhosts: Vec<String>,
    /// Whether groups can exist, and the caller may describe one with the name. If not, a request for its coordinator
    /// would only create the offsets topic or add a denial to the audit log.
    pub may_be_group: bool,
}

/// Lists the visible queues that the dead letters of an AMQP queue can reach. The response is `None` if the queue has no
/// dead-letter route.
#[derive(Serialize, Deserialize)]
pub struct ListDeadLetterQueues {
    /// The queue in which messages die.
    pub queue: Reference,
}

/// Finds the resources and clients that use a topic.
#[derive(Serialize, Deserialize)]
pub struct DescribeUsage {
    /// The name of the topic.
    pub topic: String,
    /// The maximum length of each list. The broker also has a limit.
    pub limit: Option<usize>,
}

/// The response to [`DescribeUsage`].
#[derive(Default, Serialize, Deserialize)]
pub struct TopicUsage {
    /// The resources and connected clients that read the topic.
    pub readers: Vec<Participant>,
    /// The resources and connected clients that write the topic.
    pub writers: Vec<Participant>,
    /// The response to [`ListDependents`].
    pub dependents: Vec<Dependent>,
    /// `false` if there are more readers or writers, or if a shard did not respond.
    pub complete: bool,
    /// The IDs of the nodes that did not respond.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_nodes: Vec<i32>,
}

/// A resource or a client that sends or receives messages.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Participant {
    /// The [kind of resource](Reference::kind), or `client`.
    pub kind: String,
    /// The virtual host, if the resource is in one.
    pub vhost: Option<String>,
    /// The name. For a client, this is its client ID, or else its host.
    pub name: String,
    /// The protocol to which the resource or the client belongs.
    pub protocol: String,
    /// A phrase about its role or its state, which may be empty.
    pub detail: String,
    /// The user of a client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
}

impl Participant {
    /// Describes a resource.
    pub fn new(Reference { kind, vhost, name }: Reference, protocol: &str, detail: &str) -> Self {
        Self { kind, vhost, name, protocol: protocol.to_owned(), detail: detail.to_owned(), user: None }
    }

    /// Returns the kind, the virtual host and the name.
    pub fn reference(&self) -> Reference {
        Reference::new(&self.kind, self.vhost.as_deref(), &self.name)
    }
}

/// Lists the resources that the deletion of a topic would affect. An unknown or forbidden topic has none.
#[derive(Serialize, Deserialize)]
pub struct ListDependents {
    /// The name of the topic.
    pub topic: String,
    /// The maximum number of resources. The broker also has a limit.
    pub limit: Option<usize>,
}

/// A resource that the deletion of a topic would affect.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub struct Dependent {
    /// The [kind of resource](Reference::kind). One entry of the kind `hidden` counts the unlisted resources that need
    /// force.
    pub kind: String,
    /// The virtual host, if the resource is in one.
    pub vhost: Option<String>,
    /// The name.
    pub name: String,
    /// The [`Participant::protocol`], unless the kind is `hidden`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol: Option<String>,
    /// The [`Participant::detail`], unless the kind is `hidden`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// What would happen to the resource, as the predicate of a sentence.
    pub effect: String,
    /// Whether the broker would accept the deletion, and a queue would lose messages or stall.
    pub needs_force: bool,
}

impl Dependent {
    /// Describes the effect on a resource that is listed.
    pub fn new(resource: Participant, effect: &str, needs_force: bool) -> Self {
        let Participant { kind, vhost, name, protocol, detail, .. } = resource;
        let (protocol, detail) = (Some(protocol), Some(detail));
        Self { kind, vhost, name, protocol, detail, effect: effect.to_owned(), needs_force }
    }

    /// Returns the kind, the virtual host and the name.
    pub fn reference(&self) -> Reference {
        Reference::new(&self.kind, self.vhost.as_deref(), &self.name)
    }
}

/// Reports the state of a record in the AMQP queues and MQTT rules that read its partition.
///
/// The caller must be able to read the topic and to describe the cluster.
#[derive(Serialize, Deserialize)]
pub struct DescribeRecord {
    /// The name of the topic.
    pub topic: String,
    /// The index of the partition.
    pub partition: i32,
    /// The offset of the record.
    pub offset: i64,
}

/// The state of a record in one queue or rule, as a row of `corelane search --trace`.
#[derive(Serialize, Deserialize)]
pub struct RecordState {
    /// The name of the queue, the rule or the delayed exchange.
    pub group: String,
    /// Its virtual host.
    pub vhost: Option<String>,
    /// `amqp` or `rule`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The name of the topic.
    pub topic: String,
    /// The state, such as `ready` or `in-flight`.
    pub state: String,
    /// The meaning of the state for this queue or rule.
    pub detail: String,
    /// The number of deliveries so far, if it is known.
    pub deliveries: Option<i16>,
}

/// Compares the namespaces of two topics, which need not exist.
#[derive(Serialize, Deserialize)]
pub struct CompareNamespaces {
    /// A topic that the caller may read.
    pub topic: String,
    /// Any other topic.
    pub other: String,
}

/// The response to [`CompareNamespaces`].
#[derive(Serialize, Deserialize)]
pub struct NamespaceComparison {
    /// Whether the topics are in the same namespace, or both in none.
    pub same: bool,
}
