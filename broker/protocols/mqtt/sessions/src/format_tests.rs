//! Checks that records and messages are encoded as in cluster versions 13 to 15.
//!
//! The types of this module are copies of that time, and must never change.

use std::net::SocketAddr;
use std::sync::Arc;

use broker_config::ids::{NodeId, ShardAddress, ShardId};
use rkyv::rancor::Error;
use rkyv::{Archive, Serialize};

use crate::protocol::{self, ConnectionId, GroupKey, Member, Sequence, SessionId};
use crate::{Publication, Qos, SessionError, SessionKey, SessionSummary, Subscription, Will};

const GATEWAY: ChannelId = ChannelId { address: ShardAddress::new(NodeId(1), ShardId(2)), nonce: 3 };
const MEMBER: Member = Member { partition: 4, session: SessionId(5) };

#[derive(Archive, Serialize, Debug, Clone)]
struct ChannelId {
    address: ShardAddress,
    nonce: u64,
}

#[derive(Archive, Serialize, Debug, Clone)]
enum Request {
    Submit { batch: Arc<CommandBatch>, first_epoch: Option<i32> },
    Poll { gateway: ChannelId, position: Option<u64> },
    Relay { source: i32, relays: Vec<(u64, Relay)> },
    List { vhost: Option<String>, client_id: Option<String>, after: Option<SessionKey> },
    Delete(SessionKey),
}

#[derive(Archive, Serialize, Debug, Clone)]
enum Response {
    Replies(Vec<(u64, Reply)>),
    Notices { position: u64, notices: Vec<Notice> },
    Relayed,
    Sessions { sessions: Vec<SessionSummary>, next: Option<SessionKey> },
    Deleted { existed: bool },
}

#[derive(Archive, Serialize, Debug, Clone)]
struct CommandBatch {
    gateway: ChannelId,
    first: u64,
    commands: Vec<Command>,
}

#[derive(Archive, Serialize, Debug, Clone)]
enum Command {
    Publish(Arc<Publication>),
    Connect(Box<Connect>),
    Session(ConnectionId, Operation),
    Withdrawn,
}

#[derive(Archive, Serialize, Debug, Clone)]
struct Connect {
    key: Arc<SessionKey>,
    owner: Owner,
    clean_start: bool,
    expiry_s: u32,
    will: Option<Arc<Will>>,
    is_forced: bool,
}

#[derive(Archive, Serialize, Debug, Clone)]
struct Owner {
    name: String,
    address: SocketAddr,
    is_superuser: bool,
}

#[derive(Archive, Serialize, Debug, Clone)]
enum Operation {
    Subscribe(Box<Subscription>),
    Unsubscribe(String),
    Acknowledge(Sequence),
    Received(Sequence),
    Publish(Arc<Publication>, u16),
    Release(u16),
    BeginRetained,
    Retained(Vec<Arc<Publication>>, Box<Subscription>),
    EndRetained,
    Disconnect { sent_below: Sequence, publish_will: bool, expiry_s: Option<u32> },
}

#[derive(Archive, Serialize, Debug, Clone)]
enum Reply {
    Done,
    Resumed(Vec<u16>),
    Busy,
    Existed,
    Failed(SessionError),
}

#[derive(Archive, Serialize, Debug, Clone)]
enum Notice {
    Deliver(Arc<Publication>, Vec<Recipient>),
    Release(ConnectionId, Sequence),
    Close(ConnectionId, SessionError),
    Superseded(ConnectionId),
    Reset { below: ConnectionId, connections: Vec<ConnectionId> },
}

#[derive(Archive, Serialize, Debug, Clone)]
struct Recipient {
    connection: ConnectionId,
    sequence: Sequence,
    is_duplicate: bool,
    options: DeliveryOptions,
}

#[derive(Archive, Serialize, Debug, Clone)]
struct DeliveryOptions {
    qos: Qos,
    retain: bool,
    subscription_ids: Vec<u32>,
}

#[derive(Archive, Serialize, Debug, Clone)]
enum MemberStatus {
    Online,
    Offline,
    Left,
}

#[derive(Archive, Serialize, Debug, Clone)]
enum Relay {
    Publish(Arc<Publication>),
    Member(Arc<GroupKey>, Member, MemberStatus),
    Assign(Arc<GroupKey>, Member, Arc<Publication>),
    Return(Arc<GroupKey>, Arc<Publication>),
}

#[derive(Archive, Serialize, Debug, Clone)]
struct MessageId(u64);

#[derive(Archive, Serialize, Debug, Clone)]
enum Record {
    Session(SessionId, Box<SessionMetadata>, Sequence),
    End(SessionId),
    Subscribe(SessionId, Subscription),
    Unsubscribe(SessionId, String),
    Enqueue(SessionId, Sequence, Entry),
    Message(MessageId, Arc<Publication>),
    Received(SessionId, Sequence),
    Dequeue(SessionId, Sequence),
    Truncate(SessionId, Sequence),
    Reserve(SessionId, u16),
    Release(SessionId, u16),
    Gateway(ChannelId, Option<Progress>),
    Member(Arc<GroupKey>, Member, MemberStatus),
    Relay(u64, Relay),
    RelaysCommitted(u64),
    RelaysApplied(i32, u64),
    Will(u64, Option<Box<DueWill>>),
}

#[derive(Archive, Serialize, Debug, Clone)]
struct SessionMetadata {
    key: Arc<SessionKey>,
    owner: Owner,
    expiry_s: u32,
    will: Option<Arc<Will>>,
    presence: Presence,
    sent_below: Sequence,
}

#[derive(Archive, Serialize, Debug, Clone)]
enum Presence {
    Online { gateway: ChannelId, connection: ConnectionId },
    Offline { since_ms: i64 },
}

#[derive(Archive, Serialize, Debug, Clone)]
struct Entry {
    message: MessageId,
    bytes: u32,
    options: DeliveryOptions,
    group: Option<Arc<GroupKey>>,
    is_received: bool,
}

#[derive(Archive, Serialize, Debug, Clone)]
struct Progress {
    next: u64,
    replies: Vec<(u64, Reply)>,
}

#[derive(Archive, Serialize, Debug, Clone)]
struct DueWill {
    owner: Owner,
    will: Arc<Will>,
}

#[derive(Archive, Serialize)]
enum ServiceRequest {
    Sessions(i32, Request),
    Retained(RetainedRequest),
}

#[derive(Archive, Serialize)]
enum ServiceResponse {
    Sessions(Response),
    Retained(RetainedResponse),
}

#[derive(Archive, Serialize)]
struct RetainedRequest {
    leader_epoch: i32,
    action: Action,
}

#[derive(Archive, Serialize)]
enum Action {
    Store { batch: BatchId, publications: Vec<Arc<Publication>> },
    Read { vhost: String, filter: String, after: Option<String> },
}

#[derive(Archive, Serialize)]
struct BatchId {
    gateway: ShardAddress,
    incarnation: u64,
    sequence: u64,
}

#[derive(Archive, Serialize)]
enum RetainedResponse {
    Stored(Vec<bool>),
    Page(Page),
    Unavailable,
}

#[derive(Archive, Serialize)]
struct Page {
    publications: Vec<Arc<Publication>>,
    next: Option<String>,
}

/// Asserts that the current type reads a list of old values, and writes it as the same bytes.
macro_rules! assert_same_format {
    ($old:expr, $current:ty) => {
        let bytes = rkyv::to_bytes::<Error>(&$old).unwrap();
        let current = rkyv::from_bytes::<Vec<$current>, Error>(&bytes).unwrap();
        assert_eq!(format!("{current:?}"), format!("{:?}", $old));
        assert_eq!(rkyv::to_bytes::<Error>(&current).unwrap()[..], bytes[..]);
    };
}

fn owner() -> Owner {
    Owner { name: "alice".to_owned(), address: ([127, 0, 0, 1], 6).into(), is_superuser: true }
}

fn options() -> DeliveryOptions {
    DeliveryOptions { qos: Qos::ExactlyOnce, retain: true, subscription_ids: vec![7] }
}

fn relays() -> Vec<(u64, Relay)> {
    let relays = [
        Relay::Publish(Arc::default()),
        Relay::Member(Arc::default(), MEMBER, MemberStatus::Online),
        Relay::Member(Arc::default(), MEMBER, MemberStatus::Offline),
        Relay::Assign(Arc::default(), MEMBER, Arc::default()),
        Relay::Return(Arc::default(), Arc::default()),
    ];
    (1..).zip(relays).collect()
}

fn replies() -> Vec<(u64, Reply)> {
    let failed = Reply::Failed(SessionError::OwnedByOtherUser);
    (1..).zip([Reply::Done, Reply::Resumed(vec![8]), Reply::Busy, Reply::Existed, failed]).collect()
}

#[test]
fn records_keep_their_format() {
    let (id, sequence, message) = (SessionId(1), Sequence(2), MessageId(3));
    let session = |presence| {
        let (key, will) = (Arc::default(), Some(Arc::default()));
        let metadata =
            SessionMetadata { key, owner: owner(), expiry_s: 4, will, presence, sent_below: sequence };
        Record::Session(id, Box::new(metadata), sequence)
    };
    let entry =
        Entry { message, bytes: 5, options: options(), group: Some(Arc::default()), is_received: true };
    let mut records = vec![
        session(Presence::Online { gateway: GATEWAY, connection: ConnectionId(6) }),
        session(Presence::Offline { since_ms: 7 }),
        Record::End(id),
        Record::Subscribe(id, Subscription::default()),
        Record::Unsubscribe(id, "a/#".to_owned()),
        Record::Enqueue(id, sequence, entry),
        Record::Message(MessageId(3), Arc::default()),
        Record::Received(id, sequence),
        Record::Dequeue(id, sequence),
        Record::Truncate(id, sequence),
        Record::Reserve(id, 8),
        Record::Release(id, 9),
        Record::Gateway(GATEWAY, Some(Progress { next: 10, replies: replies() })),
        Record::Member(Arc::default(), MEMBER, MemberStatus::Left),
        Record::RelaysCommitted(11),
        Record::RelaysApplied(12, 13),
        Record::Will(14, Some(Box::new(DueWill { owner: owner(), will: Arc::default() }))),
    ];
    records.extend(relays().into_iter().map(|(number, relay)| Record::Relay(number, relay)));
    assert_same_format!(records, crate::state::records::Record);
}

#[test]
fn requests_keep_their_format() {
    let operations = [
        Operation::Subscribe(Box::default()),
        Operation::Unsubscribe("a/#".to_owned()),
        Operation::Acknowledge(Sequence(1)),
        Operation::Received(Sequence(2)),
        Operation::Publish(Arc::default(), 3),
        Operation::Release(4),
        Operation::BeginRetained,
        Operation::Retained(vec![Arc::default()], Box::default()),
        Operation::EndRetained,
        Operation::Disconnect { sent_below: Sequence(5), publish_will: true, expiry_s: Some(6) },
    ];
    let (key, will) = (Arc::default(), Some(Arc::default()));
    let connect = Connect { key, owner: owner(), clean_start: true, expiry_s: 7, will, is_forced: false };
    let mut commands =
        vec![Command::Publish(Arc::default()), Command::Connect(Box::new(connect)), Command::Withdrawn];
    commands.extend(operations.map(|operation| Command::Session(ConnectionId(8), operation)));
    let batch = Arc::new(CommandBatch { gateway: GATEWAY, first: 9, commands });
    let requests = vec![
        Request::Submit { batch, first_epoch: Some(10) },
        Request::Poll { gateway: GATEWAY, position: Some(11) },
        Request::Relay { source: 12, relays: relays() },
        Request::List { vhost: Some("/".to_owned()), client_id: None, after: Some(SessionKey::default()) },
        Request::Delete(SessionKey::default()),
    ];
    assert_same_format!(requests, protocol::Request);
}

#[test]
fn responses_keep_their_format() {
    let (connection, sequence) = (ConnectionId(1), Sequence(2));
    let recipient = Recipient { connection, sequence, is_duplicate: true, options: options() };
    let notices = vec![
        Notice::Deliver(Arc::default(), vec![recipient]),
        Notice::Release(connection, sequence),
        Notice::Close(connection, SessionError::Deleted),
        Notice::Superseded(connection),
        Notice::Reset { below: ConnectionId(3), connections: vec![connection] },
    ];
    let responses = vec![
        Response::Replies(replies()),
        Response::Notices { position: 4, notices },
        Response::Relayed,
        Response::Sessions { sessions: Vec::new(), next: Some(SessionKey::default()) },
        Response::Deleted { existed: true },
    ];
    assert_same_format!(responses, protocol::Response);
}

#[test]
fn envelopes_keep_their_format() {
    let batch = BatchId { gateway: GATEWAY.address, incarnation: 1, sequence: 2 };
    let retained = |action| ServiceRequest::Retained(RetainedRequest { leader_epoch: 3, action });
    let requests = vec![
        ServiceRequest::Sessions(4, Request::Poll { gateway: GATEWAY, position: Some(5) }),
        retained(Action::Store { batch, publications: vec![Arc::default()] }),
        retained(Action::Read { vhost: "/".to_owned(), filter: "#".to_owned(), after: Some("a".to_owned()) }),
    ];
    let bytes = rkyv::to_bytes::<Error>(&requests).unwrap();
    let current = rkyv::from_bytes::<Vec<crate::service::Request>, Error>(&bytes).unwrap();
    assert_eq!(rkyv::to_bytes::<Error>(&current).unwrap()[..], bytes[..]);

    let page = Page { publications: vec![Arc::default()], next: Some("a".to_owned()) };
    let responses = vec![
        ServiceResponse::Sessions(Response::Replies(replies())),
        ServiceResponse::Retained(RetainedResponse::Stored(vec![true, false])),
        ServiceResponse::Retained(RetainedResponse::Page(page)),
        ServiceResponse::Retained(RetainedResponse::Unavailable),
    ];
    let bytes = rkyv::to_bytes::<Error>(&responses).unwrap();
    let current = rkyv::from_bytes::<Vec<crate::service::Response>, Error>(&bytes).unwrap();
    assert_eq!(rkyv::to_bytes::<Error>(&current).unwrap()[..], bytes[..]);
}
