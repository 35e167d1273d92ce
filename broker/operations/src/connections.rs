//! The client connections of all protocols.

use serde_derive::{Deserialize, Serialize};

use crate::{Page, Paged};

crate::operations! {
    "connections/list": List => Page<Connection>;
    "connections/close": Close => Closed;
    "connections/top": Top => Page<ClientLoad>;
}

/// The client ID of the web console's connections.
pub const CONSOLE_CLIENT_ID: &str = "corelane-console";
/// The client ID or user of a [`ClientLoad`] that adds up light clients, because there are too many to name.
pub const OTHERS: &str = "(others)";

/// Lists the clients that have had traffic or throttling in the last sampling interval, on all nodes and in one page.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
pub struct Top {
    /// A part of the user or client ID, in any case.
    pub text: Option<String>,
    /// The protocol, such as `amqp`.
    pub protocol: Option<String>,
    /// Whether to add up the clients of each user.
    #[serde(default)]
    pub by_user: bool,
}

/// The current load of a client or of a user, including connections that have closed since.
#[derive(Debug, Serialize, Deserialize)]
pub struct ClientLoad {
    /// The user name, which is empty for connections that have not authenticated.
    pub user: String,
    /// See [`Connection::client_id`]. It is `None` in the sum of a user.
    pub client_id: Option<String>,
    /// See [`Connection::protocol`]. It is `None` in the sum of a user.
    pub protocol: Option<String>,
    /// The IP address of the connection with the most traffic.
    pub host: Option<String>,
    /// The number of connections that have had traffic or throttling.
    pub connections: u64,
    /// The bytes received per second.
    pub in_byte_rate: u64,
    /// The bytes sent per second.
    pub out_byte_rate: u64,
    /// The share of the time in which quotas have paused the most throttled connection.
    pub throttled_percent: u8,
}

/// Lists the connections that match all given fields, by node and shard.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
pub struct List {
    /// A part of the address, user or client ID, in any case. A whole ID or name selects that connection, and adds
    /// its [channels](Session::channel_details).
    pub text: Option<String>,
    /// The protocol, such as `amqp`.
    pub protocol: Option<String>,
    /// The virtual host.
    pub vhost: Option<String>,
    /// The ID of the connection after which the list starts.
    pub after: Option<String>,
}

impl Paged for List {
    type Item = Connection;

    fn continue_after(&mut self, next: String) {
        self.after = Some(next);
    }
}

/// Closes connections, except the one that sends this request.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Close {
    /// The connections to close.
    pub selector: Selector,
    /// The text for AMQP, MQTT 5 and STOMP clients. The other protocols cannot carry one.
    pub reason: String,
}

/// The connections that a [`Close`] applies to.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Selector {
    /// The connection with this [`Connection::id`].
    Id(String),
    /// All connections of this user.
    User(String),
}

/// The result of a [`Close`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Closed {
    /// The number of closed connections.
    pub closed: usize,
    /// The nodes that are outside the cluster, and were not asked.
    pub missing_nodes: Vec<i32>,
}

/// A client connection.
#[derive(Debug, Serialize, Deserialize)]
pub struct Connection {
    /// The ID within the cluster.
    pub id: String,
    /// The ID of the node.
    pub node: i32,
    /// `kafka`, `amqp`, `mqtt`, `stomp`, `rocketmq` or `management`.
    pub protocol: String,
    /// The client's IP address and port.
    pub address: String,
    /// The name of the listener.
    pub listener: String,
    /// Whether the listener uses TLS.
    pub tls: bool,
    /// The user name, which is empty until the client has authenticated.
    pub user: String,
    /// The start of the name that the client gives itself: its client ID, connection name or container ID.
    pub client_id: String,
    /// The time since the connection was accepted.
    pub age_ms: u64,
    /// The time since the connection was last active.
    pub idle_ms: u64,
    /// The total bytes received and sent.
    pub traffic_bytes: u64,
    /// The bytes received per second. A node of 0.1.0 reports rates only for AMQP, MQTT and STOMP.
    pub in_byte_rate: Option<u64>,
    /// The bytes sent per second.
    pub out_byte_rate: Option<u64>,
    /// The share of the time in which quotas have paused the connection.
    pub throttled_percent: Option<u8>,
    /// The state of an AMQP, MQTT or STOMP client that has logged in.
    #[serde(flatten)]
    pub session: Option<Session>,
}

/// The state of a connection to a virtual host.
#[derive(Debug, Serialize, Deserialize)]
pub struct Session {
    /// The virtual host.
    pub vhost: String,
    /// The name in the management API and in the list of consumers.
    pub connection: String,
    /// The protocol with its version, such as `AMQP 0-9-1`.
    pub protocol_version: String,
    /// The client library.
    pub product: Option<String>,
    /// Whether publishing is blocked.
    pub blocked: bool,
    /// The heartbeat interval, or 0.
    pub heartbeat_seconds: u16,
    /// The number of channels.
    pub channels: usize,
    /// The deliveries that the client has not settled, on all channels. It is unknown for MQTT.
    pub unacked: Option<u64>,
    /// The channels, if the request has named this connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub channel_details: Option<Vec<Channel>>,
}

/// An AMQP channel, or an AMQP 1.0 session.
#[derive(Debug, Serialize, Deserialize)]
pub struct Channel {
    /// The number.
    pub channel: u16,
    /// The number of consumers.
    pub consumers: u32,
    /// The prefetch limit for each consumer.
    pub prefetch: u16,
    /// The deliveries that the client has not settled.
    pub unacked: u64,
    /// The published messages that have no result yet.
    pub unconfirmed: u64,
    /// Whether it is in confirm mode.
    pub confirm: bool,
    /// Whether it is in transaction mode.
    pub transactional: bool,
}
