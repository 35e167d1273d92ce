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
//!
//! The rkyv layouts are peer and disk formats. A variant can be appended if it keeps the size and the alignment of its
//! enum, which a boxed one does.

#[cfg(test)]
pub(crate) mod tests;

use std::hash::Hasher;
use std::net::SocketAddr;
use std::sync::Arc;

use broker_config::ids::ShardAddress;
use broker_messaging::publish::fences::{Generation, Stamp};
use broker_metadata::access::Incarnation;
use rkyv::{Archive, Deserialize, Serialize};
use siphasher::sip::SipHasher13;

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

/// The full name of a session. Each user has its own session for a client identifier.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SessionName {
    pub(crate) key: Arc<SessionKey>,
    pub(crate) user: String,
}

/// The position of a message in the queue of a session. The numbers increase, but have gaps.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Sequence(pub(crate) u64);

#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) enum Request {
    /// Applies commands. `first_epoch` is the leader epoch in which they were first sent. The response does not wait for
    /// other partitions.
    Submit {
        batch: Arc<CommandBatch>,
        first_epoch: i32,
    },
    Poll(Box<Poll>),
    /// Applies numbered relays from the coordinator of the partition `source`.
    Relay {
        source: i32,
        relays: Vec<(u64, Relay)>,
    },
    /// Waits for the work that is pending when the request arrives, at a leader in `min_epoch` or later.
    Await {
        barrier: Barrier,
        min_epoch: i32,
    },
    List(Box<Listing>),
    Delete(SessionName),
    /// Asks whether the publishers of a virtual host may continue after a [`Reply::StoredButFull`].
    HasRoom(Arc<RoomQuery>),
    ReadPayload(Arc<PayloadRead>),
    /// Asks for the waiting wills of the client with this hash.
    WaitingWills(u64),
    /// Asks whether the forward with this ID must wait for a subscriber.
    IsAwaited(u64),
}

/// The virtual host whose publishers wait, and the topics that they would publish to at QoS 1 or 2.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) struct RoomQuery {
    pub(crate) vhost: String,
    pub(crate) topics: Vec<String>,
}

/// The response to a [`RoomQuery`].
#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) struct RoomReport {
    pub(crate) has_room: bool,
    /// For each topic, whether the coordinator would store its messages.
    pub(crate) are_stored: Vec<bool>,
}

/// Waits for the notices of a gateway.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) struct Poll {
    pub(crate) gateway: ChannelId,
    /// The position in the previous response.
    pub(crate) position: Option<u64>,
    /// The memory that the gateway has left for deliveries.
    pub(crate) room: Room,
}

/// Selects the bytes `start..end` of the payload of an unacknowledged delivery.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) struct PayloadRead {
    pub(crate) gateway: ChannelId,
    pub(crate) connection: ConnectionId,
    pub(crate) sequence: Sequence,
    /// The publication without its payload.
    pub(crate) head: Arc<Publication>,
    pub(crate) start: u32,
    pub(crate) end: u32,
}

/// Work that a coordinator finishes after it has responded to the commands that caused it.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Barrier {
    /// All nodes route to the subscriptions of the coordinator.
    Routes,
    /// The same, after all lanes that are not stalled have announced the new members of shared subscriptions.
    GroupRoutes,
    /// This partition has committed its relays.
    Lane(i32),
}

/// Selects the sessions that follow `after`, in the order of their names. `None` matches everything.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default)]
pub(crate) struct Listing {
    pub(crate) vhost: Option<String>,
    pub(crate) client_id: Option<String>,
    pub(crate) user: Option<String>,
    pub(crate) after: Option<SessionName>,
}

#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) enum Response {
    Submitted(Box<Submitted>),
    Notices {
        position: u64,
        notices: Vec<Notice>,
    },
    /// The relays are committed. With a shortage, the publishers that cause such relays must wait.
    Relayed(Option<Shortage>),
    Passed,
    Sessions {
        sessions: Vec<SessionSummary>,
        next: Option<SessionName>,
    },
    Deleted {
        existed: bool,
    },
    HasRoom(Box<RoomReport>),
    /// The requested part of a payload. It is empty if the connection has no such delivery, or if the body is corrupt.
    Payload(Vec<u8>),
    WaitingWills(Vec<WillTopic>),
    IsAwaited(bool),
}

/// The response to [`Request::Submit`].
#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) struct Submitted {
    /// The replies other than [`Reply::Done`], with the numbers of their commands.
    pub(crate) replies: Vec<(u64, Reply)>,
    pub(crate) outstanding: Outstanding,
    /// The stamps of the batch's new connections, except those that have already lost their sessions.
    pub(crate) stamps: Vec<(ConnectionId, Stamp)>,
    /// The new connections whose clients have waiting wills.
    pub(crate) waiting_wills: Vec<(ConnectionId, Vec<WillTopic>)>,
}

/// The topic of a will that a destination has yet to store.
#[derive(Archive, Serialize, Deserialize, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WillTopic {
    pub(crate) topic: String,
    /// Whether the destination is a queue or a rule, and not the retained store.
    pub(crate) is_for_queue: bool,
}

/// The [`Barrier`]s that a coordinator would not pass at once.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default)]
pub(crate) struct Outstanding {
    /// The leader epoch of the coordinator.
    pub(crate) epoch: i32,
    pub(crate) busy_lanes: PartitionSet,
    pub(crate) has_unconfirmed_routes: bool,
}

/// Where relays meet a lack of room.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shortage {
    AtReceiver,
    /// At a partition to which the receiver relays. This is not passed on, so that coordinators cannot keep each
    /// other's publishers waiting.
    BeyondReceiver,
    /// Like `AtReceiver`, and a session there has yet to receive the messages that other members of its group have
    /// returned. Further ones would use disk space faster than their return frees it.
    ReturnsQueued,
    /// Returned messages pile up at a partition to which the receiver relays, or on their way there.
    ReturnsInTransit,
}

/// How much of a disk or of a memory budget is left.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Room {
    #[default]
    Free,
    /// The work that is under way still fits, but its sources must slow down.
    Low,
    Exhausted,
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
    /// Delivers a publication to the subscribers of this coordinator, and to the groups that it assigns. It
    /// fails if the stamp's connection is known to have been replaced.
    Publish(Arc<Publication>, Option<Arc<Stamp>>, Assigns),
    Connect(Box<Connect>),
    Session(ConnectionId, Operation),
    /// A placeholder that always fails. It replaces a publication that was cancelled because an earlier one of the
    /// same connection failed, so that later commands keep their numbers.
    Withdrawn,
    /// Reports the revocation of a connection's predecessor, without a publication.
    Fence(Arc<Stamp>),
    /// Replaces `Connect` for a user that is not the first with its name.
    ConnectAs(Box<Connect>, Incarnation),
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
    /// Relays a publication to these coordinators, and atomically reserves its QoS 2 packet identifier.
    Publish(Arc<Publication>, u16, PartitionSet),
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
        /// Whether its stamp is revoked, because a publication has failed and may still arrive somewhere.
        revoke: bool,
    },
}

/// The result of a [`Command`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) enum Reply {
    Done,
    /// The connection has resumed a session, which has reserved these packet identifiers.
    Resumed(Vec<u16>),
    /// The previous connection of the session has yet to close, or its will has yet to be published. After
    /// [`Operation::BeginRetained`], the session should receive its queued messages first.
    Busy,
    /// The session had a subscription with this filter.
    Existed,
    Failed(SessionError),
    /// The publication is stored, but further ones for this partition must wait until it has room.
    StoredButFull(i32),
    /// The publication is stored, but waits in the congested lane to this partition. The gateway slows its publisher
    /// down by acknowledging it only after [`Barrier::Lane`].
    Queued(i32),
    /// The publication was not applied, because it is a broadcast that would delay other commands, or follows one of
    /// its origin. The gateway submits it again, before any later publication of that origin.
    Postponed,
    /// A message of another protocol is stored, and waits for members of groups in `lanes`, which is not empty. The
    /// gateway acknowledges it only after each [`Barrier::Lane`], because the next one may have another assigner.
    Assigned {
        /// Whether [`Self::StoredButFull`] also applies.
        is_full: bool,
        lanes: PartitionSet,
    },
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
    /// Every connection that no earlier notice has closed still had its session in this generation.
    Generation(Generation),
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
    pub(crate) subscription_id: Option<u32>,
}

/// The shared subscriptions for which the receiver of a publication chooses a member.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Assigns {
    None,
    All,
    /// All groups, and the publication is not for the receiver's ordinary subscriptions.
    Only,
}

/// The name of a shared subscription.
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
    /// A publication for the subscribers of the receiver. Only the sender assigns it to groups, when it receives its own
    /// relay. It is never rejected, because the sender committed it while the stamp was valid.
    Publish(Arc<Publication>, Arc<Stamp>),
    /// A change of membership.
    Member(Arc<GroupKey>, Member, MemberStatus),
    /// Like `Member`, for a member of which the receiver may not know.
    Join(Arc<GroupKey>, Member, MemberStatus),
    /// A publication for the chosen member of a group.
    Assign(Arc<GroupKey>, Assignment, Arc<Publication>),
    /// A publication that the receiver must reassign, because the chosen member has left or is no
    /// longer authorized to read it.
    Return(Arc<GroupKey>, Arc<Publication>),
    /// Like `Return`, because these members are at their limit.
    Overflow(Arc<GroupKey>, Vec<Member>, Arc<Publication>),
    /// A publication for groups of which the sender may not know yet.
    Offer(Box<Offer>, Arc<Publication>),
}

/// The progress of a publication through the coordinators that have unannounced members.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) struct Offer {
    pub(crate) groups: OfferedTo,
    pub(crate) visited: PartitionSet,
}

/// The groups that may take an [`Offer`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) enum OfferedTo {
    /// All matching groups except these, which have the publication. The list is sorted.
    AllExcept(Vec<Arc<GroupKey>>),
    /// The group of a member that has returned the publication.
    Only(Arc<GroupKey>),
}

/// The choice of a member for a publication.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) struct Assignment {
    pub(crate) member: Member,
    /// The members that were chosen before, and were at their limit.
    pub(crate) full: Vec<Member>,
    /// Whether another member has left the publication behind. That must not lose it, so no limit applies.
    pub(crate) is_returned: bool,
}

impl Assigns {
    pub(crate) fn has_groups(self) -> bool {
        self != Self::None
    }
}

impl Assignment {
    /// Returns the first choice for a new publication.
    pub(crate) fn first(member: Member) -> Self {
        Self { member, full: Vec::new(), is_returned: false }
    }
}

impl Owner {
    pub(crate) fn session_name(&self, key: &Arc<SessionKey>) -> SessionName {
        SessionName { key: Arc::clone(key), user: self.name.clone() }
    }

    /// Returns [`Stamp::client`] for a session of this user. The hash is part of the disk and peer formats.
    pub(crate) fn client_hash(&self, key: &SessionKey) -> u64 {
        let mut hasher = SipHasher13::new();
        for part in [&key.vhost, &self.name, &key.client_id] {
            hasher.write(part.as_bytes());
            // UTF-8 never contains this byte.
            hasher.write(&[0xff]);
        }
        hasher.finish()
    }
}

impl SessionName {
    /// Returns a bound that precedes the sessions of all users with a client identifier.
    pub(crate) fn before(vhost: &str, client_id: &str) -> Self {
        let key = SessionKey { vhost: vhost.to_owned(), client_id: client_id.to_owned() };
        Self { key: Arc::new(key), user: String::new() }
    }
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

impl CommandBatch {
    /// Returns the publication of the command with this number, if it has one.
    pub(crate) fn publication(&self, number: u64) -> Option<&Arc<Publication>> {
        self.commands.get(number.checked_sub(self.first)? as usize)?.publication()
    }
}

impl Command {
    /// Returns the command that connects a client. For a first incarnation, it is the one that every release knows.
    pub(crate) fn connect(connect: Box<Connect>, incarnation: Incarnation) -> Self {
        match incarnation {
            Incarnation::FIRST => Self::Connect(connect),
            later => Self::ConnectAs(connect, later),
        }
    }

    /// Returns the origin of a publication.
    pub(crate) fn origin(&self) -> Option<&Arc<SessionKey>> {
        self.publication().map(|publication| &publication.origin)
    }

    /// Returns whether this makes its receiver the assigner of a message of another protocol.
    pub(crate) fn assigns_without_session(&self) -> bool {
        matches!(self, Self::Publish(it, _, assigns) if assigns.has_groups() && !it.origin.has_session())
    }

    pub(crate) fn is_publication(&self) -> bool {
        self.publication().is_some()
    }

    pub(crate) fn publication(&self) -> Option<&Arc<Publication>> {
        match self {
            Self::Publish(publication, ..) | Self::Session(_, Operation::Publish(publication, ..)) => {
                Some(publication)
            }
            _ => None,
        }
    }

    /// Returns the estimated memory.
    pub(crate) fn bytes(&self) -> usize {
        let content_bytes = match self {
            Self::Connect(connect) | Self::ConnectAs(connect, _) => {
                connect.key.client_id.len() + connect.will.as_ref().map_or(0, |will| will.publication.bytes())
            }
            Self::Session(_, Operation::Subscribe(subscription)) => subscription.filter.len(),
            Self::Session(_, Operation::Unsubscribe(filter)) => filter.len(),
            Self::Session(_, Operation::Retained(page, _)) => {
                page.iter().map(|retained| retained.bytes()).sum()
            }
            _ => self.publication().map_or(0, |publication| publication.bytes()),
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
            Self::Publish(publication, _) | Self::Offer(_, publication) => &publication.origin.vhost,
            Self::Member(group, ..)
            | Self::Join(group, ..)
            | Self::Assign(group, ..)
            | Self::Return(group, _)
            | Self::Overflow(group, ..) => &group.vhost,
        }
    }

    /// Returns the estimated memory.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Publish(publication, _)
            | Self::Assign(_, _, publication)
            | Self::Overflow(_, _, publication)
            | Self::Return(_, publication) => publication.bytes(),
            Self::Offer(offer, publication) => match &offer.groups {
                OfferedTo::AllExcept(served) => publication.bytes() + served.len() * ITEM_BYTES,
                OfferedTo::Only(_) => publication.bytes(),
            },
            Self::Member(group, ..) | Self::Join(group, ..) => ITEM_BYTES + group.filter.len(),
        }
    }
}

/// Returns the partition that coordinates a session, out of `count` partitions.
pub(crate) fn partition_for(vhost: &str, client_id: &str, count: i32) -> i32 {
    let hash = |text: &str| wire::kafka::partitioner::partition_of(text.as_bytes(), count as usize) as i32;
    (hash(vhost) + hash(client_id)) % count
}
