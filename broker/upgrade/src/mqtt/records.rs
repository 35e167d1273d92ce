//! The archives in the MQTT logs, in both formats. The MQTT sessions crate documents their meaning.
//!
//! A type without `Old` in its name is that of format 7, and of format 2 too unless it has such a counterpart.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use rkyv::{Archive, Deserialize, Serialize};
use wire::kafka::partitioner::partition_of;

use crate::archive::{self, u32_at};

/// The size of the root of a page: a session ID, a pointer to the entries, and their number.
pub(super) const PAGE_ROOT_BYTES: usize = 16;

type SessionId = u64;
type Sequence = u64;
type MessageId = u64;
type Location = u64;
/// A bit for each partition of `__mqtt_sessions`.
type PartitionSet = u64;
/// The number of a variant, in an enum without fields.
type Variant = u8;
/// The subscription identifiers of a queued message.
type OldIds = Vec<u32>;
type Id = Option<u32>;
type Page<I> = (SessionId, Vec<PageEntry<I>>);

/// The variants of the errors "the coordinator is unavailable" and "the session belongs to another user".
const UNAVAILABLE: Variant = 3;
const OWNED_BY_OTHER_USER: Variant = 4;

#[derive(Archive, Deserialize)]
enum OldRecord {
    Session(SessionId, Box<SessionMetadata>, Sequence),
    End(SessionId),
    Subscribe(SessionId, Subscription),
    Unsubscribe(SessionId, String),
    Enqueue(SessionId, Sequence, Entry<OldIds>),
    Message(MessageId, Arc<Publication>),
    Received(SessionId, Sequence),
    Dequeue(SessionId, Sequence),
    Truncate(SessionId, Sequence),
    Reserve(SessionId, u16),
    Release(SessionId, u16),
    Gateway(ChannelId, Option<Progress<Box<PartitionSet>>>),
    Member(Arc<GroupKey>, Member, Variant),
    Relay(u64, OldRelay),
    RelaysCommitted(u64),
    RelaysApplied(i32, u64),
    Will(u64, Option<Box<DueWill>>),
    RelayTo(u64, PartitionSet, Box<OldRelay>),
    LaneCommitted(i32, u64),
    Fence(Box<FenceChange>),
    Stored(Vec<(MessageId, StoredBody)>),
    Splice(SessionId, Box<Splice<OldIds>>),
    NextMessage(MessageId),
    Topic(Box<[u8; 16]>),
    MembersAnnounced,
    WillCopy(u64, Option<Box<WillCopy>>),
}

/// Lacks the variants that format 7 has appended, which are too small to affect the layout.
#[derive(Archive, Serialize)]
#[cfg_attr(test, derive(Deserialize))]
enum Record {
    Session(SessionId, Box<SessionMetadata>, Sequence),
    End(SessionId),
    Subscribe(SessionId, Subscription),
    Unsubscribe(SessionId, String),
    Enqueue(SessionId, Sequence, Entry<Id>),
    Message(MessageId, Arc<Publication>),
    Received(SessionId, Sequence),
    Dequeue(SessionId, Sequence),
    Reserve(SessionId, u16),
    Release(SessionId, u16),
    Gateway(ChannelId, Option<Progress<PartitionSet>>),
    Member(Arc<GroupKey>, Member, Variant),
    Relay(u64, PartitionSet, Box<Relay>),
    LaneCommitted(i32, u64),
    RelaysCommitted(u64),
    RelaysApplied(i32, u64),
    Will(u64, Option<Box<DueWill>>),
    Fence(Box<FenceChange>),
    Stored(Vec<(MessageId, StoredBody)>),
    Splice(SessionId, Box<Splice<Id>>),
    NextMessage(MessageId),
    Topic([u8; 16]),
    MembersAnnounced,
    WillCopy(u64, Option<Box<WillCopy>>),
}

#[derive(Archive, Deserialize)]
enum OldRelay {
    Publish(Arc<Publication>),
    Member(Arc<GroupKey>, Member, Variant),
    Assign(Arc<GroupKey>, Member, Arc<Publication>),
    Return(Arc<GroupKey>, Arc<Publication>),
    Stamped(Arc<Publication>, Arc<Stamp>),
    Overflow(Arc<GroupKey>, Vec<Member>, Arc<Publication>),
    Reassign(Arc<GroupKey>, Box<Assignment>, Arc<Publication>),
    Routed(Arc<Publication>, Arc<Stamp>),
    Join(Arc<GroupKey>, Member, Variant),
    Offer(Box<Offer>, Arc<Publication>),
}

#[derive(Archive, Serialize)]
#[cfg_attr(test, derive(Deserialize))]
enum Relay {
    Publish(Arc<Publication>, Arc<Stamp>),
    Member(Arc<GroupKey>, Member, Variant),
    Join(Arc<GroupKey>, Member, Variant),
    Assign(Arc<GroupKey>, Assignment, Arc<Publication>),
    Return(Arc<GroupKey>, Arc<Publication>),
    Overflow(Arc<GroupKey>, Vec<Member>, Arc<Publication>),
    Offer(Box<Offer>, Arc<Publication>),
}

#[derive(Archive, Serialize, Deserialize)]
struct SessionMetadata {
    key: Arc<SessionKey>,
    owner: Owner,
    expiry_s: u32,
    will: Option<Arc<Will>>,
    presence: Presence,
    sent_below: Sequence,
}

#[derive(Archive, Serialize, Deserialize)]
struct SessionKey {
    vhost: String,
    client_id: String,
}

#[derive(Archive, Serialize, Deserialize)]
struct Owner {
    name: String,
    address: SocketAddr,
    is_superuser: bool,
}

#[derive(Archive, Serialize, Deserialize)]
enum Presence {
    Online { gateway: ChannelId, connection: u64 },
    Offline { since_ms: i64 },
}

#[derive(Archive, Serialize, Deserialize)]
struct ChannelId {
    node: i32,
    shard: u32,
    nonce: u64,
}

#[derive(Archive, Serialize, Deserialize)]
struct Subscription {
    filter: String,
    qos: Variant,
    no_local: bool,
    retain_as_published: bool,
    id: Option<u32>,
}

#[derive(Archive, Serialize, Deserialize)]
struct Publication {
    origin: Arc<SessionKey>,
    topic: String,
    payload: Bytes,
    properties: Bytes,
    qos: Variant,
    retain: bool,
    expires_at_ms: Option<i64>,
}

#[derive(Archive, Serialize, Deserialize)]
struct Will {
    publication: Publication,
    delay_s: u32,
    message_expiry_s: Option<u32>,
}

#[derive(Archive, Serialize, Deserialize)]
struct DueWill {
    owner: Owner,
    will: Arc<Will>,
}

#[derive(Archive, Serialize, Deserialize)]
struct WillCopy {
    owner: Owner,
    publication: Arc<Publication>,
    destination: Destination,
}

#[derive(Archive, Serialize, Deserialize)]
enum Destination {
    Queue(CopyTarget),
    Retained { vhost: String, user: String },
}

#[derive(Archive, Serialize, Deserialize)]
struct CopyTarget {
    queue: [u8; 16],
    partition: u32,
}

#[derive(Archive, Serialize, Deserialize)]
struct Entry<I> {
    message: MessageId,
    bytes: u32,
    options: DeliveryOptions<I>,
    group: Option<Arc<GroupKey>>,
    is_received: bool,
}

#[derive(Archive, Serialize, Deserialize)]
struct DeliveryOptions<I> {
    qos: Variant,
    retain: bool,
    subscription_ids: I,
}

#[derive(Archive, Serialize, Deserialize)]
struct StoredBody {
    location: Location,
    expires_at_ms: i64,
}

#[derive(Archive, Serialize, Deserialize)]
struct PageEntry<I> {
    sequence: Sequence,
    entry: Entry<I>,
    body: StoredBody,
}

#[derive(Archive, Serialize, Deserialize)]
struct PageRef {
    first: Sequence,
    end: Sequence,
    location: Location,
    oldest_body: Location,
    bytes: u64,
    expires_at_ms: i64,
    item_bytes: u32,
    count: u16,
    has_shared: bool,
}

#[derive(Archive, Serialize, Deserialize)]
struct Splice<I> {
    start: Sequence,
    end: Sequence,
    entries: Vec<PageEntry<I>>,
    page: Option<PageRef>,
}

#[derive(Archive, Serialize, Deserialize)]
struct Progress<L> {
    next: u64,
    replies: Vec<(u64, Reply<L>)>,
}

#[derive(Archive, Serialize, Deserialize)]
enum Reply<L> {
    Done,
    Resumed(Vec<u16>),
    Busy,
    Existed,
    Failed(Variant),
    StoredButFull(i32),
    Queued(i32),
    Postponed,
    Assigned { is_full: bool, lanes: L },
}

#[derive(Archive, Serialize, Deserialize)]
struct GroupKey {
    vhost: String,
    filter: String,
}

#[derive(Archive, Serialize, Deserialize, Clone, Copy)]
struct Member {
    partition: i32,
    session: SessionId,
}

#[derive(Archive, Serialize, Deserialize)]
struct Assignment {
    member: Member,
    full: Vec<Member>,
    is_returned: bool,
}

#[derive(Archive, Serialize, Deserialize)]
struct Offer {
    groups: OfferedTo,
    visited: PartitionSet,
}

#[derive(Archive, Serialize, Deserialize)]
enum OfferedTo {
    AllExcept(Vec<Arc<GroupKey>>),
    Only(Arc<GroupKey>),
}

#[derive(Archive, Serialize, Deserialize, Default)]
struct Stamp {
    home: i32,
    client: u64,
    owned_at: Generation,
    fence: Generation,
    floor: Generation,
}

#[derive(Archive, Serialize, Deserialize, Default)]
struct Generation {
    epoch: i32,
    count: u64,
}

#[derive(Archive, Serialize, Deserialize)]
enum FenceChange {
    Client(i32, u64, Generation),
    Floor(i32, Generation),
}

#[derive(Archive, Serialize, Deserialize)]
struct RetainedMessage {
    publication: Arc<Publication>,
    user: String,
}

/// Converts a write of the journal, in a topic with `partitions` partitions.
pub(super) fn convert_write(bytes: &[u8], partitions: i32) -> Result<Vec<u8>, &'static str> {
    let mut records = Vec::new();
    for record in archive::decode::<Vec<OldRecord>>(bytes).ok_or("the records of a session are malformed")? {
        records.push(record.convert(partitions)?);
    }
    Ok(archive::encode(&records))
}

/// Returns whether the last bytes of an item point to entries that end right before them. The root of a message has
/// padding in place of their number.
pub(super) fn is_page_root(root: &[u8]) -> bool {
    root.len() == PAGE_ROOT_BYTES && {
        let entry_bytes = size_of::<rkyv::Archived<PageEntry<OldIds>>>() as i64;
        let (pointer, count) = (i64::from(u32_at(root, 8) as i32), i64::from(u32_at(root, 12)));
        count > 0 && pointer == -8 - count * entry_bytes
    }
}

/// Converts a page. Returns `None` if `bytes` do not end with one.
pub(super) fn convert_page(bytes: &[u8]) -> Option<Vec<u8>> {
    let (session, entries): Page<OldIds> = archive::decode(bytes)?;
    let page: Page<Id> = (session, entries.into_iter().map(PageEntry::convert).collect());
    Some(archive::encode(&page))
}

/// Converts retained messages without users. They get the empty name, as b8b00ef0 did when it loaded them.
pub(super) fn convert_retained(bytes: &[u8]) -> Option<Vec<u8>> {
    let publications: Vec<Arc<Publication>> = archive::decode(bytes)?;
    let messages =
        publications.into_iter().map(|publication| RetainedMessage { publication, user: String::new() });
    Some(archive::encode(&messages.collect::<Vec<_>>()))
}

impl OldRecord {
    fn convert(self, partitions: i32) -> Result<Record, &'static str> {
        Ok(match self {
            Self::Session(id, metadata, end) => Record::Session(id, metadata, end),
            Self::End(id) => Record::End(id),
            Self::Subscribe(id, subscription) => Record::Subscribe(id, subscription),
            Self::Unsubscribe(id, filter) => Record::Unsubscribe(id, filter),
            Self::Enqueue(id, sequence, entry) => Record::Enqueue(id, sequence, entry.convert()),
            Self::Message(id, publication) => Record::Message(id, publication),
            Self::Received(id, sequence) => Record::Received(id, sequence),
            Self::Dequeue(id, sequence) => Record::Dequeue(id, sequence),
            Self::Truncate(..) => {
                return Err(
                    "a build before b8b00ef0 has truncated the queue of a session; run b8b00ef0 with MQTT \
                            traffic until it has deleted this segment",
                );
            }
            Self::Reserve(id, packet_id) => Record::Reserve(id, packet_id),
            Self::Release(id, packet_id) => Record::Release(id, packet_id),
            Self::Gateway(id, progress) => Record::Gateway(id, progress.map(Progress::convert)),
            Self::Member(group, member, status) => Record::Member(group, member, status),
            Self::Relay(number, relay) => {
                let receivers =
                    relay.receivers(partitions).ok_or("the metadata lacks a partition of the topic")?;
                Record::Relay(number, receivers, Box::new(relay.convert()))
            }
            Self::RelaysCommitted(end) => Record::RelaysCommitted(end),
            Self::RelaysApplied(source, end) => Record::RelaysApplied(source, end),
            Self::Will(number, will) => Record::Will(number, will),
            Self::RelayTo(number, receivers, relay) => {
                Record::Relay(number, receivers, Box::new(relay.convert()))
            }
            Self::LaneCommitted(target, end) => Record::LaneCommitted(target, end),
            Self::Fence(change) => Record::Fence(change),
            Self::Stored(bodies) => Record::Stored(bodies),
            Self::Splice(id, splice) => {
                let Splice { start, end, entries, page } = *splice;
                let entries = entries.into_iter().map(PageEntry::convert).collect();
                Record::Splice(id, Box::new(Splice { start, end, entries, page }))
            }
            Self::NextMessage(id) => Record::NextMessage(id),
            Self::Topic(id) => Record::Topic(*id),
            Self::MembersAnnounced => Record::MembersAnnounced,
            Self::WillCopy(number, copy) => Record::WillCopy(number, copy),
        })
    }
}

impl OldRelay {
    /// Returns the receivers that format 2 derived for a relay whose record names none.
    fn receivers(&self, partitions: i32) -> Option<PartitionSet> {
        let count = usize::try_from(partitions).ok().filter(|count| (1..=64).contains(count))?;
        let only = match self {
            Self::Publish(_) | Self::Stamped(..) | Self::Routed(..) | Self::Join(..) | Self::Offer(..) => {
                return Some(u64::MAX >> (64 - count));
            }
            Self::Assign(_, member, _) => member.partition as u32,
            Self::Reassign(_, assignment, _) => assignment.member.partition as u32,
            Self::Member(group, ..) | Self::Return(group, _) | Self::Overflow(group, ..) => {
                let hash = |text: &str| partition_of(text.as_bytes(), count) as u32;
                (hash(&group.vhost) + hash(&group.filter)) % count as u32
            }
        };
        1_u64.checked_shl(only)
    }

    fn convert(self) -> Relay {
        match self {
            // The default stamp names no client, and fences nobody.
            Self::Publish(publication) => Relay::Publish(publication, Arc::default()),
            Self::Stamped(publication, stamp) | Self::Routed(publication, stamp) => {
                Relay::Publish(publication, stamp)
            }
            Self::Member(group, member, status) => Relay::Member(group, member, status),
            Self::Join(group, member, status) => Relay::Join(group, member, status),
            Self::Assign(group, member, publication) => {
                Relay::Assign(group, Assignment { member, full: Vec::new(), is_returned: false }, publication)
            }
            Self::Reassign(group, assignment, publication) => Relay::Assign(group, *assignment, publication),
            Self::Return(group, publication) => Relay::Return(group, publication),
            Self::Overflow(group, full, publication) => Relay::Overflow(group, full, publication),
            Self::Offer(offer, publication) => Relay::Offer(offer, publication),
        }
    }
}

impl Entry<OldIds> {
    /// Keeps the first subscription identifier. Format 7 would have queued one copy for each.
    fn convert(self) -> Entry<Id> {
        let Self {
            message,
            bytes,
            options: DeliveryOptions { qos, retain, subscription_ids },
            group,
            is_received,
        } = self;
        let options = DeliveryOptions { qos, retain, subscription_ids: subscription_ids.first().copied() };
        Entry { message, bytes, options, group, is_received }
    }
}

impl PageEntry<OldIds> {
    fn convert(self) -> PageEntry<Id> {
        PageEntry { sequence: self.sequence, entry: self.entry.convert(), body: self.body }
    }
}

impl Progress<Box<PartitionSet>> {
    fn convert(self) -> Progress<PartitionSet> {
        let convert = |reply: Reply<Box<PartitionSet>>| match reply {
            Reply::Done => Reply::Done,
            Reply::Resumed(packet_ids) => Reply::Resumed(packet_ids),
            Reply::Busy => Reply::Busy,
            Reply::Existed => Reply::Existed,
            Reply::Failed(OWNED_BY_OTHER_USER) => Reply::Failed(UNAVAILABLE),
            Reply::Failed(error) => Reply::Failed(error),
            Reply::StoredButFull(lane) => Reply::StoredButFull(lane),
            Reply::Queued(lane) => Reply::Queued(lane),
            Reply::Postponed => Reply::Postponed,
            Reply::Assigned { is_full, lanes } => Reply::Assigned { is_full, lanes: *lanes },
        };
        let replies = self.replies.into_iter().map(|(number, reply)| (number, convert(reply))).collect();
        Progress { next: self.next, replies }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the archives in a golden file of the sessions crate, for the first `variants` variants.
    fn golden(name: &str, variants: usize) -> Vec<Vec<u8>> {
        let path = format!("{}/../protocols/mqtt/sessions/golden/{name}.txt", env!("CARGO_MANIFEST_DIR"));
        let text = std::fs::read_to_string(path).unwrap();
        let lines = text.lines().map(|line| line.split_once(' ').unwrap());
        let decode = |hex: &str| {
            (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
        };
        let archives: Vec<_> = lines
            .filter(|(index, _)| index.parse::<usize>().unwrap() < variants)
            .map(|(_, hex)| decode(hex))
            .collect();
        assert!(archives.len() >= variants);
        archives
    }

    #[test]
    fn copied_types_have_the_layout_of_format_7() {
        for bytes in golden("record", 24) {
            assert_eq!(archive::encode(&archive::decode::<Record>(&bytes).unwrap()), bytes);
        }
        for bytes in golden("relay", 7) {
            assert_eq!(archive::encode(&archive::decode::<Relay>(&bytes).unwrap()), bytes);
        }
        for bytes in golden("reply", 9) {
            assert_eq!(archive::encode(&archive::decode::<Reply<PartitionSet>>(&bytes).unwrap()), bytes);
        }
    }
}
