//! Pins the peer format of the RocketMQ service.

use broker_config::ids::{NodeId, ShardAddress, ShardId};
use bytes::Bytes;
use golden::assert_variants;

use super::{Call, Reply};
use crate::calls::{
    self, By, Found, Half, Member, Position, Pulled, Queue, Rendering, Seek, Selector, Verdict,
};
use crate::outcome::Failure;

const QUEUE: Queue = Queue { topic: [1; 16], index: 2 };
const GATEWAY: ShardAddress = ShardAddress { node: NodeId(3), shard: ShardId(4) };

fn group() -> String {
    "group".to_owned()
}

fn rendering() -> Rendering {
    Rendering {
        wire_topic: "topic".to_owned(),
        cluster: "cluster".to_owned(),
        ip: [127, 0, 0, 1],
        port: 9876,
    }
}

fn half() -> Half {
    Half { queue: QUEUE, offset: 3, attempt: 4, group: group(), sender: Some("sender".to_owned()) }
}

fn member() -> Member {
    Member {
        client_id: "client".to_owned(),
        address: "address".to_owned(),
        language: 2,
        version: 3,
        is_broadcast: true,
        is_push: false,
        starts_from_time: true,
        subscriptions: vec![("topic".to_owned(), Selector::All)],
    }
}

fn locks() -> calls::Locks {
    calls::Locks { group: group(), queue: QUEUE, receipt: 3, key: 4 }
}

fn acquire() -> calls::Acquire {
    calls::Acquire {
        locks: locks(),
        client: "client".to_owned(),
        invisible_ms: 5,
        starts_at_first: true,
        is_ordered: false,
        selector: Selector::All,
        count_max: 6,
        bytes_max: 7,
        reserved_bytes: 8,
        rendering: rendering(),
        wake: GATEWAY,
    }
}

fn change_lock() -> calls::ChangeLock {
    calls::ChangeLock { locks: locks(), offset: 5, new_receipt: 6, invisible_ms: 7, counts: true }
}

fn redirect() -> calls::Redirect {
    calls::Redirect { listener: "listener".to_owned(), address: "address".to_owned(), is_probe: true }
}

fn pull() -> calls::Pull {
    calls::Pull {
        queue: QUEUE,
        offset: 3,
        count_max: 4,
        bytes_max: 5,
        reserved_bytes: 6,
        selector: Selector::All,
        rendering: rendering(),
        wake: Some(GATEWAY),
        key: 7,
    }
}

#[test]
fn calls_keep_their_format() {
    let append = calls::Append {
        queue: QUEUE,
        batch: Bytes::from("batch"),
        client: 3,
        needs_timers: true,
        may_ack_early: false,
    };
    let search = calls::Search {
        queue: QUEUE,
        key: "key".to_owned(),
        is_message_id: true,
        times_ms: (3, 4),
        count_max: 5,
    };
    let decide = calls::Decide {
        queue: QUEUE,
        offset: 3,
        group: Some(group()),
        message_id: "id".to_owned(),
        verdict: Verdict::Abandon,
    };
    let sync = calls::SyncMembers { group: group(), from: GATEWAY, members: vec![member()], key: 5 };
    let lock = calls::Lock {
        group: group(),
        client_id: "client".to_owned(),
        queues: vec![QUEUE],
        is_release: true,
        key: 3,
    };
    let calls = [
        Call::Append(Box::new(append)),
        Call::Pull(Box::new(pull())),
        Call::Wake(Box::new(calls::Wake(vec![calls::Watched { queue: QUEUE, pop_group: Some(group()) }]))),
        Call::Inspect(Box::new(calls::Inspect { queue: QUEUE, seek: Seek::Last })),
        Call::Find(Box::new(calls::Find { queue: QUEUE, by: By::Offset(3), rendering: rendering() })),
        Call::Search(Box::new(search)),
        Call::Decide(Box::new(decide)),
        Call::FindProducers(Box::new(calls::FindProducers(vec![half()]))),
        Call::Check(Box::new(calls::Check(vec![half()]))),
        Call::FindRequester(Box::new(calls::FindRequester("client".to_owned()))),
        Call::PushToRequester(Box::new(calls::PushToRequester {
            client_id: "client".to_owned(),
            fields: vec![("name".to_owned(), "value".to_owned())],
            body: Bytes::from("body"),
        })),
        Call::SyncMembers(Box::new(sync)),
        Call::Changed(Box::new(calls::Changed(group()))),
        Call::Commit(Box::new(calls::Commit {
            group: group(),
            offsets: vec![(QUEUE, 3)],
            reset: Some(5),
            followed: vec![(QUEUE, 6)],
            key: 4,
        })),
        Call::Lock(Box::new(lock)),
        Call::Offsets(Box::new(calls::Offsets { group: group(), queue: Some(QUEUE) })),
        Call::OldestCommit(Box::new(calls::OldestCommit { group: group(), topic: [1; 16] })),
        Call::Members(Box::new(calls::Members(group()))),
        Call::DeleteGroup(Box::new(calls::DeleteGroup(group()))),
        Call::GroupsOf(Box::new(calls::GroupsOf([1; 16]))),
        Call::RegisterPop(Box::new(calls::RegisterPop {
            group: group(),
            queue: QUEUE,
            initial_offsets: Some(vec![(QUEUE, 3)]),
            key: 4,
        })),
        Call::PublishPositions(Box::new(calls::PublishPositions {
            group: group(),
            positions: vec![(QUEUE, 3, Some(4))],
            has_consumers: true,
        })),
        Call::Acquire(Box::new(acquire())),
        Call::Acknowledge(Box::new(calls::Acknowledge { locks: locks(), offsets: vec![5] })),
        Call::ChangeLock(Box::new(change_lock())),
        Call::Cancel(Box::new(calls::Cancel(locks()))),
        Call::Redirect(Box::new(redirect())),
        Call::Locate(Box::new(calls::Locate(vec![group()]))),
    ];
    assert_variants!("call", calls);
}

#[test]
fn arguments_keep_their_format() {
    assert_variants!(
        "selector",
        [Selector::All, Selector::Tags("a".to_owned()), Selector::Sql("a = 1".to_owned())]
    );
    assert_variants!("seek", [Seek::Start, Seek::Time(1), Seek::VisibleFrom(1), Seek::Last]);
    let low_offset = By::LowOffset { bits: 2, includes_hidden: true };
    assert_variants!("by", [By::Offset(1), low_offset, By::Undecided { offset: 1, attempt: 2 }]);
    assert_variants!("verdict", [Verdict::Commit, Verdict::Rollback, Verdict::Abandon, Verdict::Recall]);
    assert_variants!("claim", [calls::Claim::Send, calls::Claim::Heartbeat]);
}

#[test]
fn replies_keep_their_format() {
    let pulled =
        Pulled { code: 1, next: 2, min: 3, max: 4, count: 5, required_bytes: 6, body: Bytes::from("body") };
    let replies = [
        Reply::Append(Ok(Ok(1))),
        Reply::Append(Err(Failure::new(1, "remark"))),
        Reply::Pull(Ok(pulled)),
        Reply::Wake(Ok(())),
        Reply::Inspect(Ok(Position { min: 1, max: 2, bytes: 3, offset: 4, timestamp_ms: 5 })),
        Reply::Find(Ok(vec![Found { sender: Some("sender".to_owned()), encoded: Bytes::from("message") }])),
        Reply::Search(Ok(vec![calls::Match { offset: 1, timestamp_ms: 2, bytes: 3 }])),
        Reply::Decide(Ok(true)),
        Reply::FindProducers(Ok(vec![Some(calls::Claim::Heartbeat), None])),
        Reply::Check(Ok(())),
        Reply::FindRequester(Ok(true)),
        Reply::PushToRequester(Ok(true)),
        Reply::SyncMembers(Ok(calls::Membership {
            generation: 1,
            client_ids: vec!["client".to_owned()],
            resets: vec![calls::PendingReset { queue: QUEUE, id: 3, offset: 4 }],
        })),
        Reply::Changed(Ok(())),
        Reply::Commit(Ok(())),
        Reply::Lock(Ok(vec![QUEUE])),
        Reply::Offsets(Ok(vec![(QUEUE, 3)])),
        Reply::OldestCommit(Ok(Some(1))),
        Reply::Members(Ok((vec![member()], true))),
        Reply::DeleteGroup(Ok(())),
        Reply::GroupsOf(Ok(vec![group()])),
        Reply::RegisterPop(Ok((1, 2))),
        Reply::PublishPositions(Ok(vec![true, false])),
        Reply::Acquire(Ok(calls::Acquired {
            count: 1,
            backlog: 2,
            required_bytes: 3,
            body: Bytes::from("body"),
        })),
        Reply::Acknowledge(Ok(())),
        Reply::ChangeLock(Ok(())),
        Reply::Cancel(Ok(())),
        Reply::Redirect(Ok(Some(calls::BrokerAddress { text: "address".to_owned(), ip: [1; 4], port: 2 }))),
        Reply::Locate(Ok(vec![1])),
    ];
    assert_variants!("reply", replies);
}
