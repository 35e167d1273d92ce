//! Pins the peer format of the messages between gateways and coordinators.

use broker_config::ids::{NodeId, ShardId};
use golden::assert_variants;

use super::*;

pub(crate) const GATEWAY: ChannelId =
    ChannelId { address: ShardAddress::new(NodeId(1), ShardId(2)), nonce: 3 };
pub(crate) const MEMBER: Member = Member { partition: 4, session: SessionId(5) };
pub(crate) const GENERATION: Generation = Generation { epoch: 6, count: 7 };
pub(crate) const LANES: PartitionSet = PartitionSet::only(3);
const CONNECTION: ConnectionId = ConnectionId(9);
const SEQUENCE: Sequence = Sequence(10);

pub(crate) fn key() -> Arc<SessionKey> {
    Arc::new(SessionKey { vhost: "/".to_owned(), client_id: "device".to_owned() })
}

pub(crate) fn owner() -> Owner {
    Owner { name: "alice".to_owned(), address: ([127, 0, 0, 1], 11).into(), is_superuser: true }
}

pub(crate) fn publication() -> Arc<Publication> {
    Arc::new(Publication {
        origin: key(),
        topic: "a/b".to_owned(),
        payload: "on".into(),
        properties: "\x01\x01".into(),
        qos: Qos::ExactlyOnce,
        retain: true,
        expires_at_ms: Some(12),
    })
}

pub(crate) fn will() -> Arc<Will> {
    Arc::new(Will {
        publication: Publication::clone(&publication()),
        delay_s: 13,
        message_expiry_s: Some(14),
    })
}

pub(crate) fn subscription() -> Subscription {
    let filter = "a/#".to_owned();
    Subscription { filter, qos: Qos::ExactlyOnce, no_local: true, retain_as_published: false, id: Some(15) }
}

pub(crate) fn options() -> DeliveryOptions {
    DeliveryOptions { qos: Qos::ExactlyOnce, retain: true, subscription_id: Some(16) }
}

pub(crate) fn group() -> Arc<GroupKey> {
    Arc::new(GroupKey { vhost: "/".to_owned(), filter: "$share/g/a".to_owned() })
}

pub(crate) fn stamp() -> Stamp {
    let [owned_at, fence, floor] = [19, 18, 17].map(|count| Generation { count, ..GENERATION });
    Stamp { home: 20, client: 21, owned_at, fence, floor }
}

fn name() -> SessionName {
    owner().session_name(&key())
}

#[test]
fn requests_keep_their_format() {
    let batch = Arc::new(CommandBatch { gateway: GATEWAY, first: 1, commands: vec![Command::Withdrawn] });
    let [vhost, client_id, user] = ["/", "device", "alice"].map(|text| Some(text.to_owned()));
    let (gateway, connection, sequence) = (GATEWAY, CONNECTION, SEQUENCE);
    let read = PayloadRead { gateway, connection, sequence, head: publication(), start: 1, end: 2 };
    assert_variants!(
        "sessions-request",
        [
            Request::Submit { batch, first_epoch: 2 },
            Request::Poll(Box::new(Poll { gateway, position: Some(1), room: Room::Low })),
            Request::Relay {
                source: 1,
                relays: vec![(2, Relay::Join(group(), MEMBER, MemberStatus::Online))]
            },
            Request::Await { barrier: Barrier::Lane(1), min_epoch: 2 },
            Request::List(Box::new(Listing { vhost, client_id, user, after: Some(name()) })),
            Request::Delete(name()),
            Request::HasRoom(Arc::new(RoomQuery { vhost: "/".to_owned(), topics: vec!["a".to_owned()] })),
            Request::ReadPayload(Arc::new(read)),
            Request::WaitingWills(1),
            Request::IsAwaited(1),
        ]
    );
    assert_variants!("barrier", [Barrier::Routes, Barrier::GroupRoutes, Barrier::Lane(1)]);
    assert_variants!("room", [Room::Free, Room::Low, Room::Exhausted]);
}

#[test]
fn responses_keep_their_format() {
    let wills = || vec![WillTopic { topic: "a/b".to_owned(), is_for_queue: true }];
    let submitted = Submitted {
        replies: vec![(1, Reply::Busy)],
        outstanding: Outstanding { epoch: 2, busy_lanes: LANES, has_unconfirmed_routes: true },
        stamps: vec![(CONNECTION, stamp())],
        waiting_wills: vec![(CONNECTION, wills())],
    };
    let summary = SessionSummary {
        key: SessionKey::clone(&key()),
        user: "alice".to_owned(),
        node: Some(1),
        expiry_s: 2,
        expires_at_ms: Some(3),
        subscriptions: vec![subscription()],
        queued_messages: 4,
        queued_bytes: 5,
        queued_bytes_max: Some(7),
        in_flight_messages: 6,
        oldest_age_ms: 7,
        has_will: true,
    };
    assert_variants!(
        "sessions-response",
        [
            Response::Submitted(Box::new(submitted)),
            Response::Notices { position: 1, notices: vec![Notice::Superseded(CONNECTION)] },
            Response::Relayed(Some(Shortage::BeyondReceiver)),
            Response::Passed,
            Response::Sessions { sessions: vec![summary], next: Some(name()) },
            Response::Deleted { existed: true },
            Response::HasRoom(Box::new(RoomReport { has_room: true, are_stored: vec![true] })),
            Response::Payload(vec![1]),
            Response::WaitingWills(wills()),
            Response::IsAwaited(true),
        ]
    );
    assert_variants!(
        "shortage",
        [Shortage::AtReceiver, Shortage::BeyondReceiver, Shortage::ReturnsQueued, Shortage::ReturnsInTransit]
    );
}

#[test]
fn commands_keep_their_format() {
    let connect = Connect {
        key: key(),
        owner: owner(),
        clean_start: true,
        expiry_s: 1,
        will: Some(will()),
        is_forced: false,
    };
    assert_variants!(
        "command",
        [
            Command::Publish(publication(), Some(Arc::new(stamp())), Assigns::All),
            Command::Connect(Box::new(connect.clone())),
            Command::Session(CONNECTION, Operation::Release(1)),
            Command::Withdrawn,
            Command::Fence(Arc::new(stamp())),
            Command::ConnectAs(Box::new(connect), Incarnation(2)),
        ]
    );
    assert_variants!(
        "operation",
        [
            Operation::Subscribe(Box::new(subscription())),
            Operation::Unsubscribe("a/#".to_owned()),
            Operation::Acknowledge(SEQUENCE),
            Operation::Received(SEQUENCE),
            Operation::Publish(publication(), 1, LANES),
            Operation::Release(1),
            Operation::BeginRetained,
            Operation::Retained(vec![publication()], Box::new(subscription())),
            Operation::EndRetained,
            Operation::Disconnect {
                sent_below: SEQUENCE,
                publish_will: true,
                expiry_s: Some(1),
                revoke: false
            },
        ]
    );
    assert_variants!("assigns", [Assigns::None, Assigns::All, Assigns::Only]);
    assert_variants!("qos", [Qos::AtMostOnce, Qos::AtLeastOnce, Qos::ExactlyOnce]);
}

#[test]
fn replies_keep_their_format() {
    assert_variants!(
        "reply",
        [
            Reply::Done,
            Reply::Resumed(vec![1]),
            Reply::Busy,
            Reply::Existed,
            Reply::Failed(SessionError::Deleted),
            Reply::StoredButFull(1),
            Reply::Queued(1),
            Reply::Postponed,
            Reply::Assigned { is_full: true, lanes: LANES },
        ]
    );
    assert_variants!(
        "session-error",
        [
            SessionError::TakenOver,
            SessionError::Deleted,
            SessionError::QuotaExceeded,
            SessionError::Unavailable
        ]
    );
}

#[test]
fn notices_keep_their_format() {
    let recipient =
        Recipient { connection: CONNECTION, sequence: SEQUENCE, is_duplicate: true, options: options() };
    assert_variants!(
        "notice",
        [
            Notice::Deliver(publication(), vec![recipient]),
            Notice::Release(CONNECTION, SEQUENCE),
            Notice::Close(CONNECTION, SessionError::Deleted),
            Notice::Superseded(CONNECTION),
            Notice::Reset { below: CONNECTION, connections: vec![ConnectionId(1)] },
            Notice::Generation(GENERATION),
        ]
    );
}

#[test]
fn relays_keep_their_format() {
    let full = vec![Member { partition: 1, ..MEMBER }];
    let assignment = Assignment { member: MEMBER, full: full.clone(), is_returned: true };
    let offer = Offer { groups: OfferedTo::Only(group()), visited: LANES };
    assert_variants!(
        "relay",
        [
            Relay::Publish(publication(), Arc::new(stamp())),
            Relay::Member(group(), MEMBER, MemberStatus::Left),
            Relay::Join(group(), MEMBER, MemberStatus::Offline),
            Relay::Assign(group(), assignment, publication()),
            Relay::Return(group(), publication()),
            Relay::Overflow(group(), full, publication()),
            Relay::Offer(Box::new(offer), publication()),
        ]
    );
    assert_variants!("member-status", [MemberStatus::Online, MemberStatus::Offline, MemberStatus::Left]);
    assert_variants!("offered-to", [OfferedTo::AllExcept(vec![group()]), OfferedTo::Only(group())]);
}

#[test]
fn client_hash_keeps_its_format() {
    golden::assert_bytes!("client-hash", [owner().client_hash(&key()).to_be_bytes()]);
}

#[test]
fn session_partitions_keep_their_format() {
    let sessions = [("/", "a"), ("/", "b"), ("acme", "a")];
    golden::assert_bytes!(
        "partitions",
        sessions.map(|(vhost, id)| super::partition_for(vhost, id, 61).to_be_bytes())
    );
}
