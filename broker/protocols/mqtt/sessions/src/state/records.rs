//! The records of `__mqtt_sessions`.
//!
//! A record sets or removes one item. A snapshot therefore consists of ordinary records, and may be interleaved with
//! changes. The rkyv layout is a disk format: a change needs a new version in `coordinator/fragments.rs`.

use std::ops::Range;
use std::sync::Arc;

use broker_messaging::publish::copies::CopyTarget;
use broker_messaging::publish::fences::FenceChange;
use broker_metadata::access::Incarnation;
use rkyv::{Archive, Deserialize, Serialize};

use crate::limits::{ITEM_BYTES, SESSION_OVERHEAD_BYTES};
use crate::protocol::{
    ChannelId, ConnectionId, DeliveryOptions, GroupKey, Member, MemberStatus, Owner, PartitionSet, Relay,
    Reply, Sequence, SessionId, SessionName,
};
use crate::{Publication, Qos, SessionKey, Subscription, Will};

/// Starts the client identifier of a retired session. MQTT forbids this character, so no client can claim one.
pub(super) const RETIRED_PREFIX: char = '\0';

/// Identifies a stored message within a partition. Session queues share it by this ID.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MessageId(pub(super) u64);

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) enum Record {
    /// Creates or updates a session, whose next message has this sequence number.
    Session(SessionId, Box<SessionMetadata>, Sequence),
    /// Removes a session with its subscriptions and its queue.
    End(SessionId),
    Subscribe(SessionId, Subscription),
    Unsubscribe(SessionId, String),
    Enqueue(SessionId, Sequence, Entry),
    /// The content of a message. It follows the entries that refer to it, and is removed with the last of them.
    Message(MessageId, Arc<Publication>),
    /// Sets [`Entry::is_received`].
    Received(SessionId, Sequence),
    Dequeue(SessionId, Sequence),
    /// Reserves the packet identifier of a QoS 2 publication from the client.
    Reserve(SessionId, u16),
    Release(SessionId, u16),
    /// Sets or removes the progress of a gateway's commands.
    Gateway(ChannelId, Option<Progress>),
    /// Sets the status of a member of a shared subscription.
    Member(Arc<GroupKey>, Member, MemberStatus),
    /// Adds a relay for these partitions.
    Relay(u64, PartitionSet, Box<Relay>),
    /// Notes that a partition has committed its relays before this number.
    LaneCommitted(i32, u64),
    /// Removes the relays before this number, which their receivers have committed.
    RelaysCommitted(u64),
    /// Notes that the relays of a partition have been applied, up to but excluding this number.
    RelaysApplied(i32, u64),
    /// Adds or removes a will that is due.
    Will(u64, Option<Box<DueWill>>),
    Fence(Box<FenceChange>),
    /// Replaces the contents of messages by their locations in the log.
    Stored(Vec<(MessageId, StoredBody)>),
    Splice(SessionId, Box<Splice>),
    /// Notes that the IDs before this one may be in use, even if no resident entry has them.
    NextMessage(MessageId),
    /// The ID of the topic in which the following records were written. A change releases all packet identifiers.
    Topic([u8; 16]),
    /// Notes that the members of shared subscriptions have been relayed to all partitions of this topic.
    MembersAnnounced,
    /// Adds or removes a copy of a will.
    WillCopy(u64, Option<Box<WillCopy>>),
    /// Notes that the log has the progress of all commands that were first sent in this leader epoch or later, including
    /// commands that leave no other record. `None` ends that.
    Handover(Option<i32>),
    /// Notes the incarnation of a session's user, unless it is the first.
    Incarnation(SessionId, Incarnation),
}

/// The part of a session that changes only when its client connects or disconnects, or when its will becomes due.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) struct SessionMetadata {
    pub(super) key: Arc<SessionKey>,
    pub(super) owner: Owner,
    pub(super) expiry_s: u32,
    pub(super) will: Option<Arc<Will>>,
    pub(super) presence: Presence,
    /// Entries below this sequence number may have been sent before, and are resent with DUP.
    pub(super) sent_below: Sequence,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Presence {
    Online { gateway: ChannelId, connection: ConnectionId },
    Offline { since_ms: i64 },
}

/// A message in the queue of a session.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(super) message: MessageId,
    pub(crate) bytes: u32,
    pub(super) options: DeliveryOptions,
    /// The shared subscription that has assigned the message.
    pub(super) group: Option<Arc<GroupKey>>,
    /// Whether the client has sent PUBREC, so that PUBREL is repeated in place of the message.
    pub(super) is_received: bool,
}

/// Where an item is in the log: its first offset (the high 48 bits), and its number of consecutive records.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Location(u64);

impl Location {
    pub(crate) fn new(first: i64, records: u16) -> Self {
        Self((first as u64) << 16 | u64::from(records))
    }

    pub(crate) fn offsets(self) -> Range<i64> {
        let first = (self.0 >> 16) as i64;
        first..first + i64::from(self.0 as u16)
    }
}

/// The content of a message that has left memory.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StoredBody {
    pub(crate) location: Location,
    /// When the message expires, or `i64::MAX`.
    pub(super) expires_at_ms: i64,
}

/// An entry in a page.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) struct PageEntry {
    pub(crate) sequence: Sequence,
    pub(crate) entry: Entry,
    pub(crate) body: StoredBody,
}

/// Describes the entries of a page that are still queued, which are those from `first` on.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PageRef {
    pub(crate) first: Sequence,
    pub(super) end: Sequence,
    pub(crate) location: Location,
    pub(crate) oldest_body: Location,
    /// The total size of the messages.
    pub(super) bytes: u64,
    /// When the last of the messages expires.
    pub(super) expires_at_ms: i64,
    /// The size of the page itself.
    pub(crate) item_bytes: u32,
    pub(super) count: u16,
    /// Whether a shared subscription has assigned any of the messages.
    pub(super) has_shared: bool,
}

/// Replaces the range `start..end` of a queue by resident entries, followed by a page. The result does not depend on
/// what the range held, which a replay may not know yet.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) struct Splice {
    pub(super) start: Sequence,
    pub(super) end: Sequence,
    pub(super) entries: Vec<PageEntry>,
    pub(super) page: Option<PageRef>,
}

/// The commands of a gateway that have been applied.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    /// The number of the next command.
    pub(super) next: u64,
    /// The replies to the latest batch, in case it is repeated.
    pub(super) replies: Vec<(u64, Reply)>,
}

#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) struct DueWill {
    pub(crate) owner: Owner,
    pub(crate) will: Arc<Will>,
}

/// A published will that one destination has yet to store.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub(crate) struct WillCopy {
    pub(crate) owner: Owner,
    pub(crate) publication: Arc<Publication>,
    pub(crate) destination: Destination,
}

/// A durable destination of wills, other than sessions.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Destination {
    Queue(CopyTarget),
    /// The share of a user in the retained store.
    Retained {
        vhost: String,
        user: String,
    },
}

impl WillCopy {
    pub(crate) fn client_hash(&self) -> u64 {
        self.owner.client_hash(&self.publication.origin)
    }
}

impl Record {
    /// Returns the estimated size.
    pub(crate) fn bytes(&self) -> usize {
        let content_bytes = match self {
            Self::Session(_, metadata, _) => ITEM_BYTES + metadata.bytes() - SESSION_OVERHEAD_BYTES,
            Self::Subscribe(_, Subscription { filter, .. }) | Self::Unsubscribe(_, filter) => filter.len(),
            Self::Message(_, publication) => publication.bytes(),
            Self::Relay(.., relay) => relay.bytes(),
            Self::Member(group, ..) => group.filter.len(),
            Self::Will(_, Some(due)) => due.will.publication.bytes(),
            Self::WillCopy(_, Some(copy)) => copy.publication.bytes(),
            Self::Stored(bodies) => size_of_val(&bodies[..]),
            Self::Splice(_, splice) => (1 + splice.entries.len()) * ITEM_BYTES,
            _ => 0,
        };
        ITEM_BYTES + content_bytes
    }
}

impl Entry {
    /// Returns whether the message can be reassigned within its shared subscription. A QoS 2 message cannot once it has
    /// been sent (MQTT-4.8.2-5).
    pub(super) fn is_returnable(&self, was_sent: bool) -> bool {
        self.group.is_some() && !self.is_received && (self.options.qos == Qos::AtLeastOnce || !was_sent)
    }
}

impl DueWill {
    pub(crate) fn client_hash(&self) -> u64 {
        self.owner.client_hash(&self.will.publication.origin)
    }
}

impl PageRef {
    /// Describes the last entries of the page at `location`. Returns `None` if there are none.
    pub(crate) fn of(entries: &[PageEntry], location: Location, item_bytes: u32) -> Option<Self> {
        Some(Self {
            first: entries.first()?.sequence,
            end: entries.last()?.sequence.next(),
            location,
            oldest_body: entries.iter().map(|paged| paged.body.location).min()?,
            bytes: entries.iter().map(|paged| u64::from(paged.entry.bytes)).sum(),
            expires_at_ms: entries.iter().map(|paged| paged.body.expires_at_ms).max()?,
            item_bytes,
            count: entries.len() as u16,
            has_shared: entries.iter().any(|paged| paged.entry.group.is_some()),
        })
    }
}

impl Splice {
    pub(super) fn removal(range: Range<Sequence>) -> Self {
        Self { start: range.start, end: range.end, entries: Vec::new(), page: None }
    }

    pub(super) fn of_page(page: PageRef) -> Self {
        Self { page: Some(page), ..Self::removal(page.first..page.end) }
    }
}

impl SessionMetadata {
    /// Returns whether the session has ended, and exists only to return its messages to shared subscriptions.
    pub(super) fn is_retired(&self) -> bool {
        self.key.client_id.starts_with(RETIRED_PREFIX)
    }

    pub(super) fn name(&self) -> SessionName {
        self.owner.session_name(&self.key)
    }

    pub(super) fn client_hash(&self) -> u64 {
        self.owner.client_hash(&self.key)
    }

    /// Returns the estimated memory of the session, without its subscriptions and messages.
    pub(super) fn bytes(&self) -> usize {
        let will_bytes = self.will.as_ref().map_or(0, |will| will.publication.bytes());
        SESSION_OVERHEAD_BYTES + self.key.client_id.len() + self.owner.name.len() + will_bytes
    }

    /// Returns when an offline session ends.
    pub(super) fn expires_at_ms(&self) -> Option<i64> {
        self.after_disconnect(self.expiry_s).filter(|_| self.expiry_s != u32::MAX)
    }

    /// Returns when an offline session ends or its will is due, whichever is earlier.
    pub(super) fn deadline_ms(&self) -> Option<i64> {
        let will_ms = self.will.as_ref().and_then(|will| self.after_disconnect(will.delay_s));
        will_ms.into_iter().chain(self.expires_at_ms()).min()
    }

    pub(super) fn after_disconnect(&self, delay_s: u32) -> Option<i64> {
        let Presence::Offline { since_ms } = self.presence else { return None };
        Some(since_ms + 1_000 * i64::from(delay_s))
    }
}
