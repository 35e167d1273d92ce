//! The messages between gateways and session coordinators.
//!
//! A gateway numbers its [`Command`]s, and retries each batch until it has a response. The coordinator stores the
//! next expected number atomically with the effects, so a command takes effect once, even across a failover.
//!
//! In the other direction, the gateway polls for [`Notice`]s. They are not stored. If a response is lost or the
//! coordinator changes, the stream starts over with the unacknowledged deliveries, and the gateway skips the
//! deliveries that it already has by their [`Sequence`].
//!
//! Coordinators send each other [`Relay`]s, which are stored by the sender and numbered like commands.

use std::net::SocketAddr;
use std::sync::Arc;

use broker_config::ids::ShardAddress;
use rkyv::{Archive, Deserialize, Serialize};

use crate::limits::ITEM_BYTES;
pub(crate) use crate::partition_set::PartitionSet;
use crate::{Publication, Qos, SessionError, SessionKey, SessionSummary, Subscription, Will};

/// Identifies a gateway's channel to one coordinator. The nonce changes when the gateway restarts, or when it abandons a
/// batch of commands after `COORDINATOR_TIMEOUT`.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ChannelId {
    pub(crate) address: ShardAddress,
    pub(crate) nonce: u64,
}

/// A connection on a channel. It is the number of its [`Command::Connect`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ConnectionId(pub(crate) u64);

/// A session within its partition.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SessionId(pub(crate) u64);

/// The position of a message in the queue of a session.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Sequence(pub(crate) u64);

#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) enum Request {
    /// Applies commands. `first_epoch` is the leader epoch in which they were first sent.
    Submit {
        batch: Arc<CommandBatch>,
        first_epoch: Option<i32>,
    },
    /// Waits for notices. `position` is from the previous response.
    Poll {
        gateway: ChannelId,
        position: Option<u64>,
    },
    /// Applies numbered relays from the coordinator of the partition `source`.
    Relay {
        source: i32,
        relays: Vec<(u64, Relay)>,
    },
    /// Describes the sessions that follow `after`, in the order of their keys.
    List {
        vhost: Option<String>,
        client_id: Option<String>,
        after: Option<SessionKey>,
    },
    Delete(SessionKey),
}

#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) enum Response {
    /// The replies other than [`Reply::Done`], with the numbers of their commands.
    Replies(Vec<(u64, Reply)>),
    Notices {
        position: u64,
        notices: Vec<Notice>,
    },
    Relayed,
    Sessions {
        sessions: Vec<SessionSummary>,
        next: Option<SessionKey>,
    },
    Deleted {
        existed: bool,
    },
}

/// Consecutive commands of one gateway.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) struct CommandBatch {
    pub(crate) gateway: ChannelId,
    /// The number of the first command.
    pub(crate) first: u64,
    pub(crate) commands: Vec<Command>,
}

/// A message from a gateway to a coordinator.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) enum Command {
    /// Delivers a publication to the subscribers of this coordinator.
    Publish(Arc<Publication>),
    Connect(Box<Connect>),
    Session(ConnectionId, Operation),
    /// A placeholder that always fails. It replaces a publication that was cancelled because an earlier one of the
    /// same connection failed, so that later commands keep their numbers.
    Withdrawn,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Connect {
    pub(crate) key: Arc<SessionKey>,
    pub(crate) owner: Owner,
    pub(crate) clean_start: bool,
    pub(crate) expiry_s: u32,
    pub(crate) will: Option<Arc<Will>>,
    /// Whether a previous connection is replaced without waiting for it to finish.
    pub(crate) is_forced: bool,
}

/// The user to whom a session belongs, and with whose permissions its will is published.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) struct Owner {
    pub(crate) name: String,
    pub(crate) address: SocketAddr,
    pub(crate) is_superuser: bool,
}

/// A command for the session of a connection.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) enum Operation {
    Subscribe(Box<Subscription>),
    Unsubscribe(String),
    /// Finishes a delivery, after PUBACK or PUBCOMP.
    Acknowledge(Sequence),
    /// Records the PUBREC of a delivery. A [`Notice::Release`] follows.
    Received(Sequence),
    /// Relays a publication to all coordinators, and atomically reserves its QoS 2 packet identifier.
    Publish(Arc<Publication>, u16),
    /// Frees the packet identifier that [`Self::Publish`] has reserved, after the client's PUBREL.
    Release(u16),
    /// Announces that the gateway is reading retained messages. Until `EndRetained`, a publication with the RETAIN
    /// flag that is routed to the session suppresses the possibly stale message that is read for the same topic.
    BeginRetained,
    Retained(Vec<Arc<Publication>>, Box<Subscription>),
    EndRetained,
    /// Ends the connection, which has passed the messages before `sent_below` on to its client.
    Disconnect {
        sent_below: Sequence,
        publish_will: bool,
        expiry_s: Option<u32>,
    },
}

/// The result of a [`Command`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) enum Reply {
    Done,
    /// The connection has resumed a session, which has reserved these packet identifiers.
    Resumed(Vec<u16>),
    /// The previous connection of the session has yet to close, or its will has yet to be published.
    Busy,
    /// The session had a subscription with this filter.
    Existed,
    Failed(SessionError),
}

/// A message from a coordinator to a gateway.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) enum Notice {
    Deliver(Arc<Publication>, Vec<Recipient>),
    /// Lets a connection send PUBREL.
    Release(ConnectionId, Sequence),
    Close(ConnectionId, SessionError),
    /// A new connection is waiting to take over the session. The given connection must process the packets that it
    /// has already received, and close.
    Superseded(ConnectionId),
    /// Starts or restarts the stream of notices. A connection whose ID is less than `below` has lost its session
    /// unless it is in `connections`, which is sorted.
    Reset {
        below: ConnectionId,
        connections: Vec<ConnectionId>,
    },
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) struct Recipient {
    pub(crate) connection: ConnectionId,
    /// The position in the session's queue. It is unused at QoS 0.
    pub(crate) sequence: Sequence,
    pub(crate) is_duplicate: bool,
    pub(crate) options: DeliveryOptions,
}

/// The fields of a PUBLISH packet that depend on the matching subscriptions.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DeliveryOptions {
    pub(crate) qos: Qos,
    pub(crate) retain: bool,
    pub(crate) subscription_ids: Vec<u32>,
}

/// The name of a shared subscription. The coordinator that it hashes to chooses a member for each publication.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GroupKey {
    pub(crate) vhost: String,
    /// The filter, including `$share/GROUP/`.
    pub(crate) filter: String,
}

/// A session that has a shared subscription.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Member {
    pub(crate) partition: i32,
    pub(crate) session: SessionId,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MemberStatus {
    Online,
    Offline,
    Left,
}

/// A message from one session coordinator to another.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) enum Relay {
    /// A publication for the subscribers of all coordinators.
    Publish(Arc<Publication>),
    /// A change of membership, for the coordinator of the group.
    Member(Arc<GroupKey>, Member, MemberStatus),
    /// A publication for the chosen member of a group.
    Assign(Arc<GroupKey>, Member, Arc<Publication>),
    /// A publication that the coordinator of the group must reassign, because the chosen member has left or is no
    /// longer authorized to read it.
    Return(Arc<GroupKey>, Arc<Publication>),
}

impl Sequence {
    /// Returns the packet identifier of the delivery. It is derived from the sequence number, so sending a message
    /// needs no write to the log.
    pub(crate) fn packet_id(self) -> u16 {
        (self.0 % u64::from(u16::MAX)) as u16 + 1
    }

    pub(crate) fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl Command {
    pub(crate) fn is_publication(&self) -> bool {
        matches!(self, Self::Publish(_) | Self::Session(_, Operation::Publish(..)))
    }

    /// Returns the estimated memory.
    pub(crate) fn bytes(&self) -> usize {
        let content_bytes = match self {
            Self::Publish(publication) | Self::Session(_, Operation::Publish(publication, _)) => {
                publication.bytes()
            }
            Self::Connect(connect) => {
                connect.key.client_id.len() + connect.will.as_ref().map_or(0, |will| will.publication.bytes())
            }
            Self::Session(_, Operation::Subscribe(subscription)) => subscription.filter.len(),
            Self::Session(_, Operation::Unsubscribe(filter)) => filter.len(),
            Self::Session(_, Operation::Retained(page, _)) => {
                page.iter().map(|retained| retained.bytes()).sum()
            }
            Self::Session(..) | Self::Withdrawn => 0,
        };
        ITEM_BYTES + content_bytes
    }
}

impl Notice {
    /// Returns the estimated memory.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Deliver(publication, recipients) => publication.bytes() + size_of_val(&recipients[..]),
            _ => ITEM_BYTES,
        }
    }
}

impl Relay {
    pub(crate) fn vhost(&self) -> &str {
        match self {
            Self::Publish(publication) => &publication.origin.vhost,
            Self::Member(group, ..) | Self::Assign(group, ..) | Self::Return(group, _) => &group.vhost,
        }
    }

    /// Returns whether a partition receives this relay, out of `count` partitions.
    pub(crate) fn is_for(&self, partition: i32, count: i32) -> bool {
        match self {
            Self::Publish(_) => true,
            Self::Assign(_, member, _) => member.partition == partition,
            Self::Member(group, ..) | Self::Return(group, _) => {
                partition_for(&group.vhost, &group.filter, count) == partition
            }
        }
    }

    /// Returns the estimated memory.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Publish(publication) | Self::Assign(_, _, publication) | Self::Return(_, publication) => {
                publication.bytes()
            }
            Self::Member(group, ..) => ITEM_BYTES + group.filter.len(),
        }
    }
}

/// Returns the partition that coordinates a session or a shared subscription, out of `count` partitions.
pub(crate) fn partition_for(vhost: &str, name: &str, count: i32) -> i32 {
    let hash = |text: &str| wire::kafka::partitioner::partition_of(text.as_bytes(), count as usize) as i32;
    (hash(vhost) + hash(name)) % count
}
