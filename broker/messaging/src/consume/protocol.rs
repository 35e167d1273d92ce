//! The commands and events of a session between a gateway and its hosts.
//!
//! Each direction is an ordered stream without loss or repetition, until the session ends. The end of a session
//! closes all of its subscriptions at their hosts.

use std::ops::Range;

use bytes::Bytes;
use rkyv::{Archive, Deserialize, Serialize};

use crate::Message;
use crate::host::ConsumerStatus;
use crate::limits::ITEM_OVERHEAD_BYTES;
use crate::store::{AnnotationError, Settlement, StoredMessage};
use crate::topology::{HostTerm, QueuePart};

/// The bits of a [`SubscriptionId`] that count the subscriptions of one process.
const SUBSCRIPTION_NUMBER_BITS: u32 = 40;

/// Identifies a subscription on its gateway. Its high bits are the gateway's [`ProcessId`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SubscriptionId(pub(crate) u64);

/// A random number that distinguishes a gateway from its earlier and later runs.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ProcessId(pub(crate) u32);

impl SubscriptionId {
    pub(crate) fn new(process: ProcessId, number: u64) -> Self {
        Self((u64::from(process.0) << SUBSCRIPTION_NUMBER_BITS) | (number % (1 << SUBSCRIPTION_NUMBER_BITS)))
    }

    pub(crate) fn process(self) -> ProcessId {
        ProcessId((self.0 >> SUBSCRIPTION_NUMBER_BITS) as u32)
    }
}

/// Matches an [`Event::Reply`] with its command.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RequestId(pub(crate) u64);

/// Consecutive items of one direction of a session.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub(crate) struct Batch<T> {
    pub(crate) session: u64,
    /// The number of earlier batches in this direction.
    pub(crate) sequence: u64,
    pub(crate) items: Vec<T>,
}

/// An item from a gateway to a host. Every command with a [`RequestId`] gets one reply.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) enum Command {
    KeepAlive,
    /// Creates a subscription without credit.
    Subscribe(RequestId, Box<Subscribe>),
    /// Adds to the credit of a subscription.
    Credit(SubscriptionId, Credit),
    /// Removes all credit. The host confirms with [`Event::Paused`].
    Pause(SubscriptionId),
    /// Settles the offsets from `start` up to, but not including, `end`.
    Settle {
        subscription: SubscriptionId,
        start: i64,
        end: i64,
        settlement: Settlement,
    },
    /// Changes the prefetch limit that statistics show.
    SetPrefetch(SubscriptionId, u16),
    /// Takes one message, without credit.
    Get(RequestId, SubscriptionId),
    /// Ends the consumer of a subscription, which keeps its unsettled messages.
    Cancel(RequestId, SubscriptionId),
    /// Ends a subscription, and requeues its unsettled messages.
    Close(Option<RequestId>, SubscriptionId),
    /// Like `Close`, because the gateway is shutting down. The client is expected to reconnect.
    Disconnect(RequestId, SubscriptionId),
    /// Requests a reply, which proves that the earlier settlements were applied.
    Synchronize(RequestId),
    /// Waits until the host with this instance number has committed the earlier settlements.
    Commit {
        request: RequestId,
        part: QueuePart,
        instance: u64,
    },
    /// Continues the subscriptions of a previous host, without credit.
    Resume(RequestId, Box<Resume>),
    /// Waits until the host has no more messages for a consumer, and then replies [`Reply::Done`]. The reply is
    /// [`Reply::Unavailable`] if messages remain after a delivery, or if another drain follows.
    Drain(RequestId, SubscriptionId),
    /// Adds annotations to a message before its settlement. A failure causes [`Event::NotAnnotated`].
    Annotate(SubscriptionId, Box<Annotated>),
    /// Reports that the consumer has finished a message in some part of its queue, and so is not stuck.
    Progress(SubscriptionId),
    /// Takes messages without credit. It needs [`broker_metadata::version::SINGLE_REDRIVES`].
    Take(RequestId, SubscriptionId, Wanted),
}

/// The ready messages that a client takes without being a consumer.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wanted {
    /// The next ones, up to this number. There can be fewer although more are ready.
    Next(u32),
    /// The one at this offset. All others keep their place.
    At(i64),
}

/// The state of a gateway for one part, as it passes it to a new host.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Resume {
    pub(crate) part: QueuePart,
    /// The term of the host that the gateway expects. Any other host replies [`Reply::Unavailable`].
    pub(crate) host_term: HostTerm,
    /// The leader epoch to whose log the offsets refer.
    pub(crate) epoch: i32,
    /// The settlements that no host is known to have committed.
    pub(crate) settlements: Vec<Settled>,
    /// The annotations that no host is known to have committed, in order.
    pub(crate) annotations: Vec<Annotated>,
    /// Each subscription with the offsets of its unsettled deliveries.
    pub(crate) subscriptions: Vec<(Subscribe, Vec<Range<i64>>)>,
}

/// Consecutive messages with the same settlement.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) struct Settled {
    pub(crate) offsets: Range<i64>,
    pub(crate) settlement: Settlement,
}

/// The [encoded annotations](wire_amqp10::annotations::encode) that a consumer adds to a message.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Annotated {
    pub(crate) offset: i64,
    pub(crate) annotations: Bytes,
}

/// The request of a new host that a gateway resume there. It is sent outside any session.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy)]
pub(crate) struct Recall {
    pub(crate) part: QueuePart,
    /// The term of the host.
    pub(crate) term: HostTerm,
    /// The instance number of the host, which orders the hosts of one term.
    pub(crate) instance: u64,
    /// The run of the gateway that the previous host has served.
    pub(crate) process: ProcessId,
}

/// The response to a [`Recall`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Recalled {
    /// The gateway has resumed, or has nothing to resume. It accepts no more deliveries from earlier hosts.
    Complete,
    /// The gateway has not resumed yet.
    Pending,
    /// The process has ended, so its clients are disconnected and its deliveries are unknown.
    Restarted,
}

/// The parameters of a subscription.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Subscribe {
    pub(crate) subscription: SubscriptionId,
    pub(crate) part: QueuePart,
    /// `None` for a subscription that serves `basic.get`.
    pub(crate) consumer: Option<ConsumerStatus>,
    /// Whether the consumer has lost an earlier subscription.
    pub(crate) is_resumed: bool,
    /// The bits of the client's key.
    pub(crate) client: u32,
    pub(crate) identity: Identity,
}

/// The client of a subscription, as operators know it.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default)]
pub(crate) struct Identity {
    /// See [`broker_metrics::attention::describe_client`].
    pub(crate) description: String,
    pub(crate) kind: ClientKind,
}

/// The clients that monitoring tells apart.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum ClientKind {
    #[default]
    Amqp,
    Stomp,
    /// The library of Celery, whose workers hold tasks until they are due. It needs
    /// [`UNKNOWN_FINDINGS`](broker_metadata::version::UNKNOWN_FINDINGS).
    PyAmqp,
}

/// Permission to deliver. A host delivers while both amounts are positive, so the last message may exceed `bytes`.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Credit {
    pub(crate) messages: u32,
    /// In units of [`weight`].
    pub(crate) bytes: i64,
    /// Whether other subscriptions wait for the same prefetch. The host must then use the credit promptly, or send
    /// [`Event::Idle`].
    pub(crate) is_reserved: bool,
}

/// An item from a host to a gateway.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) enum Event {
    Reply(RequestId, Reply),
    Deliver(SubscriptionId, Vec<StoredMessage>),
    /// The host has no use for reserved credit at present. It keeps the credit.
    Idle(SubscriptionId),
    /// No deliveries follow until there is new credit.
    Paused(SubscriptionId),
    /// The host has closed. The queue may have moved or been deleted.
    Lost(SubscriptionId),
    /// The host has closed the subscription, because a delivery has exceeded the consumer timeout.
    TimedOut(SubscriptionId),
    /// The host has closed a resumed subscription, because it has lost its messages or its role.
    Revoked(SubscriptionId),
    /// A [`Command::Annotate`] has failed. The settlement that follows it still applies.
    NotAnnotated(SubscriptionId, AnnotationError),
}

/// The result of a command.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) enum Reply {
    Done,
    Subscribed {
        /// Distinguishes the host from earlier and later ones on its shard.
        instance: u64,
        /// The offset at which a stream consumer starts.
        position: Option<i64>,
    },
    /// The result of a get, with the number of ready messages that remain.
    Got(Option<Box<StoredMessage>>, u64),
    /// The host has closed, or cannot serve the command at present.
    Unavailable,
    /// The code and the reason of an exception for the client.
    Rejected(u16, String),
    Resumed {
        /// Whether the host was still recovering. Otherwise it has ignored the command.
        is_accepted: bool,
        instance: u64,
    },
    /// The result of a [`Command::Take`], with the number of ready messages that remain.
    Taken(Vec<StoredMessage>, u64),
}

/// Returns the bytes that a message counts for in credit and in the window of a session.
pub(crate) fn weight(message: &Message) -> usize {
    message.bytes() + ITEM_OVERHEAD_BYTES
}
