//! Pins the disk format of the records of `__mqtt_sessions`.

use broker_messaging::publish::copies::CopyTarget;
use broker_messaging::publish::fences::FenceChange;
use broker_metadata::access::Incarnation;
use golden::assert_variants;

use crate::protocol::tests::{
    GATEWAY, GENERATION, LANES, MEMBER, group, key, options, owner, publication, subscription, will,
};
use crate::protocol::{ConnectionId, MemberStatus, Relay, Reply, Sequence, SessionId};
use crate::state::records::{
    Destination, DueWill, Entry, Location, MessageId, PageEntry, PageRef, Presence, Progress, Record,
    SessionMetadata, Splice, StoredBody, WillCopy,
};

#[test]
fn records_keep_their_format() {
    let (id, sequence, message) = (SessionId(1), Sequence(2), MessageId(3));
    let session = |presence| {
        let (key, owner, will) = (key(), owner(), Some(will()));
        let metadata = SessionMetadata { key, owner, expiry_s: 4, will, presence, sent_below: Sequence(1) };
        Record::Session(id, Box::new(metadata), sequence)
    };
    let will_copy = |destination| {
        Record::WillCopy(
            5,
            Some(Box::new(WillCopy { owner: owner(), publication: publication(), destination })),
        )
    };
    let entry = Entry { message, bytes: 6, options: options(), group: Some(group()), is_received: true };
    let body = StoredBody { location: Location::new(7, 8), expires_at_ms: 9 };
    let entries = vec![PageEntry { sequence, entry: entry.clone(), body }];
    let page = PageRef::of(&entries, Location::new(10, 11), 12);
    assert_variants!(
        "record",
        [
            session(Presence::Online { gateway: GATEWAY, connection: ConnectionId(13) }),
            session(Presence::Offline { since_ms: 14 }),
            Record::End(id),
            Record::Subscribe(id, subscription()),
            Record::Unsubscribe(id, "a/#".to_owned()),
            Record::Enqueue(id, sequence, entry),
            Record::Message(message, publication()),
            Record::Received(id, sequence),
            Record::Dequeue(id, sequence),
            Record::Reserve(id, 15),
            Record::Release(id, 15),
            Record::Gateway(GATEWAY, Some(Progress { next: 16, replies: vec![(17, Reply::Busy)] })),
            Record::Member(group(), MEMBER, MemberStatus::Left),
            Record::Relay(18, LANES, Box::new(Relay::Return(group(), publication()))),
            Record::LaneCommitted(19, 20),
            Record::RelaysCommitted(20),
            Record::RelaysApplied(19, 20),
            Record::Will(21, Some(Box::new(DueWill { owner: owner(), will: will() }))),
            Record::Fence(Box::new(FenceChange::Client(22, 23, GENERATION))),
            Record::Fence(Box::new(FenceChange::Floor(22, GENERATION))),
            Record::Stored(vec![(message, body)]),
            Record::Splice(id, Box::new(Splice { start: sequence, end: Sequence(24), entries, page })),
            Record::NextMessage(message),
            Record::Topic([25; 16]),
            Record::MembersAnnounced,
            will_copy(Destination::Queue(CopyTarget { queue: [26; 16], partition: 27 })),
            will_copy(Destination::Retained { vhost: "/".to_owned(), user: "alice".to_owned() }),
            Record::Handover(Some(28)),
            Record::Incarnation(id, Incarnation(29)),
        ]
    );
}
