//! Pins the peer format of the messaging service. The messages about temporary queues are in `temporary/format_tests.rs`.

use broker_config::ids::{NodeId, ShardAddress, ShardId};
use bytes::Bytes;
use golden::assert_variants;

use super::{Request, Response};
use crate::consume::protocol::{
    Annotated, Batch, ClientKind, Command, Credit, Event, Identity, ProcessId, Recall, Recalled, Reply,
    RequestId, Resume, Settled, Subscribe, SubscriptionId, Wanted,
};
use crate::host::browse::PageRequest;
use crate::host::{ConsumerStatus, Query, QueueStatus};
use crate::publish::fences::{Generation, Stamp};
use crate::publish::receiver::Append;
use crate::stats::Count;
use crate::stats::report::{
    ChannelReport, ConnectionFilter, ConnectionReport, ExchangeCounts, ExchangeReport, ListenerReport,
    NodeReport, QueueReport, ResourceReport, Totals,
};
use crate::store::{
    AnnotationError, Browse, Cursor, Depth, Page, PagedOut, Settlement, StoreCounters, StoreError,
    StoredMessage,
};
use crate::topology::{HostTerm, QueuePart};
use crate::transaction::protocol as commit;
use crate::{Message, changes, consume, host, publish, stats, temporary};

const PART: QueuePart = QueuePart { queue: [1; 16], partition: 2 };
const TERM: HostTerm = HostTerm { epoch: 3, slot: 9 };
const GATEWAY: ShardAddress = ShardAddress { node: NodeId(3), shard: ShardId(4) };
const REQUEST: RequestId = RequestId(5);
const SUBSCRIPTION: SubscriptionId = SubscriptionId(6);
const PAGED_OUT: PagedOut = PagedOut { messages: 7, bytes: 8 };

fn count(total: u64) -> Count {
    Count { total, rate: 0.5 }
}

fn stored_message() -> StoredMessage {
    let [exchange, routing_key, properties, body] = ["e", "k", "p", "b"].map(Bytes::from);
    let message = Message { exchange, routing_key, properties, body, forwarded: None, duplicate_id: None };
    StoredMessage { offset: 1, is_redelivered: true, message }
}

fn consumer() -> ConsumerStatus {
    ConsumerStatus {
        gateway: GATEWAY,
        connection: 1,
        channel: 2,
        tag: "tag".to_owned(),
        no_ack: true,
        is_exclusive: false,
        is_active: true,
        prefetch: 5,
        arguments: vec![6],
        unacknowledged: 7,
        since_acknowledgement_ms: Some(8),
    }
}

fn connection() -> ConnectionReport {
    let channel = ChannelReport {
        number: 1,
        has_confirms: true,
        is_transactional: false,
        prefetch: (2, 3),
        consumers: 4,
        unacknowledged: 5,
        unconfirmed: 6,
        events: std::array::from_fn(|event| count(event as u64)),
    };
    ConnectionReport {
        gateway: GATEWAY,
        id: 1,
        name: "name".to_owned(),
        peer: ("peer".to_owned(), 2),
        local: ("local".to_owned(), 3),
        has_tls: true,
        user: "user".to_owned(),
        vhost: "/".to_owned(),
        mechanism: "PLAIN".to_owned(),
        client_properties: vec![4],
        tuning: (5, 6, 7),
        is_blocked: false,
        connected_at_ms: 8,
        bytes: [9, 10].map(count),
        channels: vec![channel],
    }
}

#[test]
fn service_messages_keep_their_format() {
    let batch = Batch { session: 1, sequence: 2, items: vec![Event::Idle(SUBSCRIPTION)] };
    let requests = [
        Request::Publish(publish::Request::CheckDisk),
        Request::Consume(consume::Request { from: GATEWAY, batch }),
        Request::Recall(Recall { part: PART, term: TERM, instance: 4, process: ProcessId(5) }),
        Request::Host(host::Request::Open(GATEWAY)),
        Request::Temporary(temporary::Request::Overflow),
        Request::Stats(stats::Request::Totals),
        Request::Barrier(changes::Request(1)),
        Request::Commit(Box::new(commit::Request {
            part: PART,
            id: commit::CommitId { producer: 10, epoch: 11 },
            step: commit::Step::Resolve,
        })),
    ];
    assert_variants!("request", requests);
    let responses = [
        Response::Publish(publish::Response(Err(StoreError::DiskFull))),
        Response::Consume(consume::Response::UnknownSession),
        Response::Recalled(Recalled::Pending),
        Response::Host(host::Response::Accepted),
        Response::Temporary(temporary::Response::Unavailable),
        Response::Stats(stats::Response::Closed),
        Response::Barrier(()),
        Response::Commit(commit::Response::Staged(10)),
    ];
    assert_variants!("response", responses);
}

#[test]
fn publish_messages_keep_their_format() {
    let [owned_at, fence, floor] = [3, 4, 5].map(|epoch| Generation { epoch, count: 6 });
    let stamps = vec![Stamp { home: 1, client: 2, owned_at, fence, floor }];
    let append = Append {
        part: PART,
        batch: Bytes::from("batch"),
        client: 7,
        stamps,
        may_ack_early: true,
        has_ids: true,
    };
    assert_variants!("publish_request", [publish::Request::Append(append), publish::Request::CheckDisk]);
    let errors = [
        StoreError::Unavailable,
        StoreError::Deleted,
        StoreError::Full { accepts: 1 },
        StoreError::DiskFull,
        StoreError::Failed(1),
        StoreError::BacklogLimit,
        StoreError::SubscriberBehind,
    ];
    assert_variants!("store_error", errors);
}

#[test]
fn session_commands_keep_their_format() {
    let subscribe = Subscribe {
        subscription: SUBSCRIPTION,
        part: PART,
        consumer: Some(consumer()),
        is_resumed: true,
        client: 1,
        identity: Identity { description: "client".to_owned(), kind: ClientKind::Stomp },
    };
    let annotated = Annotated { offset: 5, annotations: Bytes::from("map") };
    let resume = Resume {
        part: PART,
        host_term: TERM,
        epoch: 4,
        settlements: vec![Settled { offsets: 5..6, settlement: Settlement::Reject }],
        annotations: vec![annotated.clone()],
        subscriptions: vec![(subscribe.clone(), vec![7..8, 9..10])],
    };
    let commands = [
        Command::KeepAlive,
        Command::Subscribe(REQUEST, Box::new(subscribe)),
        Command::Credit(SUBSCRIPTION, Credit { messages: 2, bytes: 3, is_reserved: true }),
        Command::Pause(SUBSCRIPTION),
        Command::Settle { subscription: SUBSCRIPTION, start: 2, end: 3, settlement: Settlement::Requeue },
        Command::SetPrefetch(SUBSCRIPTION, 1),
        Command::Get(REQUEST, SUBSCRIPTION),
        Command::Cancel(REQUEST, SUBSCRIPTION),
        Command::Close(Some(REQUEST), SUBSCRIPTION),
        Command::Disconnect(REQUEST, SUBSCRIPTION),
        Command::Synchronize(REQUEST),
        Command::Commit { request: REQUEST, part: PART, instance: 3 },
        Command::Resume(REQUEST, Box::new(resume)),
        Command::Drain(REQUEST, SUBSCRIPTION),
        Command::Annotate(SUBSCRIPTION, Box::new(annotated)),
        Command::Progress(SUBSCRIPTION),
        Command::Take(REQUEST, SUBSCRIPTION, Wanted::At(2)),
    ];
    assert_variants!("command", commands);
    assert_variants!("wanted", [Wanted::Next(1), Wanted::At(2)]);
    let settlements = [
        Settlement::Acknowledge,
        Settlement::Requeue,
        Settlement::Reject,
        Settlement::Undelivered,
        Settlement::Release,
        Settlement::Retry,
        Settlement::Interrupt,
    ];
    assert_variants!("settlement", settlements);
}

#[test]
fn session_events_keep_their_format() {
    let events = [
        Event::Reply(REQUEST, Reply::Unavailable),
        Event::Deliver(SUBSCRIPTION, vec![stored_message()]),
        Event::Idle(SUBSCRIPTION),
        Event::Paused(SUBSCRIPTION),
        Event::Lost(SUBSCRIPTION),
        Event::TimedOut(SUBSCRIPTION),
        Event::Revoked(SUBSCRIPTION),
        Event::NotAnnotated(SUBSCRIPTION, AnnotationError::NoMemory),
    ];
    assert_variants!("event", events);
    assert_variants!("annotation_error", [AnnotationError::TooLarge, AnnotationError::NoMemory]);
    let replies = [
        Reply::Done,
        Reply::Subscribed { instance: 1, position: Some(2) },
        Reply::Got(Some(Box::new(stored_message())), 2),
        Reply::Unavailable,
        Reply::Rejected(1, "reason".to_owned()),
        Reply::Resumed { is_accepted: true, instance: 2 },
        Reply::Taken(vec![stored_message()], 2),
    ];
    assert_variants!("reply", replies);
    assert_variants!("consume_response", [consume::Response::Accepted, consume::Response::UnknownSession]);
    assert_variants!("recalled", [Recalled::Complete, Recalled::Pending, Recalled::Restarted]);
}

#[test]
fn host_requests_keep_their_format() {
    let browse = Browse { selector: Some("a = 1".to_owned()), cursor: Cursor::default(), messages_max: 3 };
    let requests = [
        host::Request::Open(GATEWAY),
        host::Request::Commands(Batch { session: 1, sequence: 2, items: vec![Command::KeepAlive] }),
        host::Request::Query(PART, Query::Purge),
        host::Request::Leave(NodeId(1)),
        host::Request::Browse(Box::new(PageRequest { part: PART, browse, client: 4 })),
    ];
    assert_variants!("host_request", requests);
    assert_variants!("query", [Query::Status { is_use: true }, Query::Purge, Query::Peek { count: 1 }]);
}

#[test]
fn host_responses_keep_their_format() {
    let status = QueueStatus {
        depth: Depth { ready: 1, in_backoff: 5, unacknowledged: 2, dead_letters_waiting: 3, bytes: 4 },
        counters: StoreCounters {
            published: 1,
            delivered: 2,
            redelivered: 3,
            acknowledged: 4,
            dead_lettered: 5,
            dropped: 6,
        },
        paged_out: PAGED_OUT,
        consumers: vec![consumer()],
    };
    let page = Page { messages: vec![stored_message()], cursor: Cursor::default(), is_end: true };
    let responses = [
        host::Response::Opened(1),
        host::Response::Accepted,
        host::Response::UnknownSession,
        host::Response::Status(Box::new(status)),
        host::Response::Purged(1),
        host::Response::Peeked(vec![stored_message()]),
        host::Response::Failed(StoreError::Deleted),
        host::Response::Browsed(Box::new(page)),
    ];
    assert_variants!("host_response", responses);
}

#[test]
fn statistics_requests_keep_their_format() {
    let [name, user, vhost] = ["name", "user", "/"].map(|text| Some(text.to_owned()));
    let requests = [
        stats::Request::Node,
        stats::Request::Totals,
        stats::Request::Connections(Box::new(ConnectionFilter { name, user, vhost })),
        stats::Request::ConnectionsById(vec![1]),
        stats::Request::Exchanges,
        stats::Request::Queues(vec![PART]),
        stats::Request::Close { id: 1, name: "name".to_owned(), reason: "reason".to_owned() },
        stats::Request::Resources,
        stats::Request::IsClaimed(("/".to_owned(), "id".to_owned())),
        stats::Request::QueueSums(true),
        stats::Request::QueueFigures(vec![PART]),
    ];
    assert_variants!("stats_request", requests);
}

#[test]
fn statistics_responses_keep_their_format() {
    let listener =
        ListenerReport { protocol: "amqp".to_owned(), host: "host".to_owned(), port: 5, has_tls: true };
    let node = NodeReport {
        id: 1,
        uptime_ms: 2,
        process_id: 3,
        descriptors_max: 4,
        blocked_reason: Some("reason".to_owned()),
        listeners: vec![listener],
    };
    let totals = Totals { connections: 1, connections_opened: 2, channels: 3, ..Totals::default() };
    let counts =
        ExchangeCounts { published: count(1), routed: count(2), dropped: count(3), returned: count(4) };
    let queue = QueueReport {
        ready: count(1),
        unacknowledged: count(2),
        published: count(3),
        delivered: count(4),
        redelivered: count(5),
        acknowledged: count(6),
        dead_lettered: count(7),
        dropped: count(8),
        in_backoff: 12,
        dead_letters_waiting: 9,
        bytes: 10,
        paged_out: PAGED_OUT,
        consumers: vec![consumer()],
        consumer_capacity: 0.5,
        head_timestamp_s: Some(11),
        oldest_age_ms: Some(13),
    };
    let resources = ResourceReport {
        node: 1,
        resident_bytes: 2,
        memory_bytes_max: 3,
        descriptors: 4,
        disk_free_bytes: 5,
        disk_free_bytes_min: 6,
    };
    let responses = [
        stats::Response::Node(Box::new(node)),
        stats::Response::Totals(Box::new(totals)),
        stats::Response::Connections(vec![connection()]),
        stats::Response::Exchanges(vec![ExchangeReport {
            vhost: "/".to_owned(),
            name: "e".to_owned(),
            counts,
        }]),
        stats::Response::Queues(vec![(PART, queue)]),
        stats::Response::Closed,
        stats::Response::Resources(Box::new(resources)),
        stats::Response::IsClaimed(true),
        stats::Response::QueueSums(vec![stats::sums::ShardSum {
            vhost: "/".to_owned(),
            is_temporary: true,
            digest: 1,
            counts: QueueReport::default(),
            consumers: 2,
            consumed: vec![[3; 16]],
        }]),
    ];
    assert_variants!("stats_response", responses);
}
