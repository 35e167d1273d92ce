//! Connections, channels and message counts, for the management API and metrics.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use broker_server::peer::Peer;
use reactor::sync::Notify;
use wire::amqp::Table;
use wire::kafka::Str;

use crate::Messaging;

/// The connections and message counts of one shard.
#[derive(Default)]
pub struct Registry {}

/// An open connection. Its protocol keeps the fields up to date.
pub struct ConnectionInfo {
    /// The client.
    pub peer: Rc<Peer>,
    /// The user name.
    pub user: Str,
    /// The name of the virtual host.
    pub vhost: Str,
    /// The SASL mechanism.
    pub mechanism: Str,
    /// The properties that the client has sent.
    pub client_properties: Table,
    /// The negotiated `channel_max`, `frame_max` and heartbeat interval in seconds.
    pub tuning: (u16, u32, u16),
    /// Whether publishing is blocked.
    pub is_blocked: Cell<bool>,
    /// The bytes received and sent.
    pub bytes: (Cell<u64>, Cell<u64>),
    /// The open channels, by number.
    pub channels: RefCell<BTreeMap<u16, Rc<ChannelInfo>>>,
    /// Set when an administrator closes the connection. The protocol then closes it with `CONNECTION_FORCED`.
    pub close_reason: RefCell<Option<String>>,
    /// Notified when `close_reason` is set.
    pub close_requested: Notify,
}

/// An open channel. Its protocol keeps the fields up to date.
#[derive(Debug, Default)]
pub struct ChannelInfo {
    /// Whether it is in confirm mode.
    pub has_confirms: Cell<bool>,
    /// Whether it is in transaction mode.
    pub is_transactional: Cell<bool>,
    /// The prefetch limit for each consumer, and for all together.
    pub prefetch: Cell<(u16, u16)>,
    /// The number of consumers.
    pub consumers: Cell<u32>,
    /// The deliveries that the client has not settled.
    pub unacknowledged: Cell<u64>,
    /// The published messages that have no result yet.
    pub unconfirmed: Cell<u64>,
}

/// An event that affects messages on a channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// The client has published a message.
    Publish,
    /// The broker has confirmed a message.
    Confirm,
    /// The broker has nacked a message that it could not store.
    PublishFailed,
    /// The broker has returned a mandatory message.
    Return,
    /// The broker has dropped an unroutable message.
    DropUnroutable,
    /// A delivery to a consumer that acknowledges.
    Deliver,
    /// A delivery to a consumer with `no_ack`.
    DeliverNoAck,
    /// A delivery for a `basic.get` that is acknowledged.
    Get,
    /// A delivery for a `basic.get` with `no_ack`.
    GetNoAck,
    /// A `basic.get` that found no message.
    GetEmpty,
    /// A delivery, of any of the kinds above, that is marked as redelivered.
    Redeliver,
    /// The client has acknowledged a message.
    Acknowledge,
}

/// The counts of one exchange on one shard.
#[derive(Debug, Default)]
pub struct ExchangeCounters {
    /// The messages that clients have published to it.
    pub published_in: Cell<u64>,
    /// The copies of those messages that were routed to queues.
    pub published_out: Cell<u64>,
}

impl Registry {
    /// Adds a connection.
    pub fn add_connection(&self, _connection: Rc<ConnectionInfo>) {}

    /// Removes a connection, by its ID on this shard.
    pub fn remove_connection(&self, _connection: u64) {}

    /// Counts an event for a channel and for the shard.
    pub fn record(&self, _channel: &ChannelInfo, _event: Event, _count: u64) {}

    /// Returns the counts of an exchange. The caller may keep them while the topology does not change.
    pub fn exchange(&self, _vhost: &Str, _name: &Str) -> Rc<ExchangeCounters> {
        Rc::default()
    }
}

/// The requests that this module serves.
#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, Debug)]
pub(crate) enum Request {
    Placeholder,
}

/// The response to a [`Request`].
#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, Debug)]
pub(crate) enum Response {
    Placeholder,
}

pub(crate) async fn serve(_messaging: Rc<Messaging>, _request: Request) -> Response {
    todo!()
}

/// Starts the background tasks of this module.
pub(crate) fn start(_messaging: &Rc<Messaging>) {}
