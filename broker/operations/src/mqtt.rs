//! MQTT sessions and retained messages.

use serde_derive::{Deserialize, Serialize};

crate::operations! {
    "mqtt/list-sessions": ListSessions => Sessions;
    "mqtt/describe-session": DescribeSession => Session;
    "mqtt/delete-session": DeleteSession => ();
    "mqtt/find-sessions": FindSessions => FoundSessions;
    "mqtt/vhosts": ListVhostsOnShard => Vec<String>;
    "mqtt/list-retained": ListRetained => RetainedMessages;
    "mqtt/clear-retained": ClearRetained => Cleared;
}

/// Lists the sessions that match all given fields.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ListSessions {
    /// The virtual host.
    pub vhost: Option<String>,
    /// The client identifier.
    pub client_id: Option<String>,
    /// The user who owns the session.
    pub user: Option<String>,
    /// The maximum number of sessions. The broker has a limit of its own.
    pub count: Option<usize>,
}

/// Describes a session with its subscriptions.
#[derive(Debug, Serialize, Deserialize)]
pub struct DescribeSession(pub SessionSelector);

/// Deletes a session with its queued messages.
#[derive(Debug, Serialize, Deserialize)]
pub struct DeleteSession(pub SessionSelector);

/// Searches for the sessions that would receive `topic` in `vhost`, or else for `text` in client identifiers.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct FindSessions {
    /// A part of the client identifier, in any case.
    pub text: Option<String>,
    /// The virtual host of `topic`.
    pub vhost: Option<String>,
    /// An MQTT topic name.
    pub topic: Option<String>,
}

/// Lists the virtual hosts that have sessions on one shard. Only other shards can invoke this.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListVhostsOnShard {}

/// Lists one page of retained messages.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListRetained(pub RetainedSelector);

/// Deletes one page of retained messages, without notifying subscribers.
#[derive(Debug, Serialize, Deserialize)]
pub struct ClearRetained(pub RetainedSelector);

/// Selects one session.
#[derive(Debug, Serialize, Deserialize)]
pub struct SessionSelector {
    /// The virtual host.
    pub vhost: String,
    /// The client identifier.
    pub client_id: String,
    /// The session's owner, which is required only if several users have the client identifier.
    pub user: Option<String>,
}

/// Selects one page of retained messages.
#[derive(Debug, Serialize, Deserialize)]
pub struct RetainedSelector {
    /// The virtual host.
    pub vhost: String,
    /// An MQTT topic filter.
    pub filter: String,
    /// The `next` of the previous page, or `None` for the first.
    pub after: Option<String>,
}

/// The first sessions that match a [`ListSessions`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Sessions {
    /// The sessions.
    pub rows: Vec<Session>,
    /// Whether further sessions match.
    pub has_more: bool,
}

/// An MQTT session.
#[derive(Debug, Serialize, Deserialize)]
pub struct Session {
    /// The virtual host.
    pub vhost: String,
    /// The client identifier.
    pub client_id: String,
    /// The user who owns the session.
    pub user: String,
    /// Whether the client is connected.
    pub state: SessionState,
    /// The ID of the node to which the client is connected.
    pub node: Option<i32>,
    /// Whether the session outlives its connection.
    pub persistent: bool,
    /// The time until an offline session ends.
    pub expires_in_ms: Option<i64>,
    /// The number of subscriptions.
    pub subscriptions: usize,
    /// The number of unacknowledged messages, including those in flight.
    pub queued: u64,
    /// The size of the queued messages.
    pub size_bytes: u64,
    /// The limit of `queued`.
    pub queued_limit: Option<u64>,
    /// The limit of `size_bytes`.
    pub size_limit_bytes: Option<u64>,
    /// How much of the nearer limit is used.
    pub percent_full: Option<u64>,
    /// The number of queued messages that were sent to the client's node.
    pub in_flight: u64,
    /// A lower bound for the age of the oldest queued message.
    pub lag_seconds: u64,
    /// Whether the session has a will message.
    pub will: bool,
    /// The subscriptions. Only [`DescribeSession`] returns them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filters: Option<Vec<Subscription>>,
}

/// Whether the client of a session is connected.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SessionState {
    /// The client has a connection to some node.
    Connected,
    /// The session waits for its client.
    Offline,
}

/// A subscription with its MQTT options.
#[derive(Debug, Serialize, Deserialize)]
pub struct Subscription {
    /// The topic filter.
    pub filter: String,
    /// The maximum quality of service.
    pub qos: u8,
    /// Whether the client's own messages are left out.
    pub no_local: bool,
    /// Whether deliveries keep the retain flag.
    pub retain_as_published: bool,
    /// The subscription identifier of MQTT 5.
    pub identifier: Option<u32>,
}

/// The matches of a [`FindSessions`] with the shortest client identifiers.
#[derive(Debug, Serialize, Deserialize)]
pub struct FoundSessions {
    /// The sessions, shortest identifier first.
    pub sessions: Vec<FoundSession>,
    /// Whether further sessions match.
    pub truncated: bool,
    /// Whether all session coordinators responded.
    pub complete: bool,
    /// The IDs of the nodes that did not respond.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_nodes: Vec<i32>,
}

/// A session that matches a [`FindSessions`], in the form of the other results of `corelane find`.
#[derive(Debug, Serialize, Deserialize)]
pub struct FoundSession {
    /// Always `session`.
    pub kind: String,
    /// Always `mqtt`.
    pub protocol: String,
    /// The virtual host.
    pub vhost: String,
    /// The client identifier.
    pub name: String,
    /// The user who owns the session.
    pub user: String,
    /// Whether the client is connected.
    pub connected: bool,
    /// The subscription that matches the requested topic.
    pub filter: Option<String>,
}

/// One page of retained messages.
#[derive(Debug, Serialize, Deserialize)]
pub struct RetainedMessages {
    /// The messages.
    pub rows: Vec<RetainedMessage>,
    /// The topic after which the next page starts, or `None` on the last page.
    pub next: Option<String>,
}

/// A retained message.
#[derive(Debug, Serialize, Deserialize)]
pub struct RetainedMessage {
    /// The MQTT topic name.
    pub topic: String,
    /// The quality of service with which it was published.
    pub qos: u8,
    /// The size of the payload.
    pub size_bytes: usize,
    /// The time until the message expires.
    pub expires_in_ms: Option<i64>,
    /// The client identifier of the publisher.
    pub client_id: String,
    /// The beginning of the payload, as text.
    pub preview: String,
    /// The beginning of the payload in Base64, if it is not valid UTF-8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preview_base64: Option<String>,
}

/// The result of a [`ClearRetained`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Cleared {
    /// The number of deleted messages.
    pub cleared: usize,
    /// The topic after which the next page starts, or `None` on the last page.
    pub next: Option<String>,
}
