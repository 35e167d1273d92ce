//! Fetches across partitions and shards, and their limits, permissions and quotas.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use testkit::client::Client;
use testkit::records::TIMEOUT;
use testkit::share::*;
use testkit::{Broker, eventually, metrics};
use wire::kafka::alter_client_quotas::{AlterClientQuotasRequest, EntityData, EntryData, OpData};
use wire::kafka::create_acls::{AclCreation, CreateAclsRequest};
use wire::kafka::{ErrorCode, Float64};

use super::{attempt, shared_broker};

fn await_waiting(group: &ShareGroup, fetches: i32) {
    eventually("the fetches wait", || group.stats().waiting_consumers == fetches);
}

#[test]
fn fetches_rotate_over_partitions_and_share_one_record_limit() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 4, &[], &[]);
    (0..4).for_each(|partition| group.produce(partition, 10));
    let (mut consumer, mut served) = (group.consumer("member").limited_to(2), BTreeSet::new());
    for _ in 0..4 {
        let records = consumer.poll();
        assert_eq!(records.len(), 2);
        served.insert(records[0].partition);
        // Acknowledgements advance the epoch too, which must not make the rotation skip partitions.
        let batches = vec![batch(0..=1, &[ACCEPT])];
        assert_eq!(consumer.acknowledge_batches(records[0].partition, batches, false), ErrorCode::None);
    }
    assert_eq!(served.len(), 4);
    consumer.request.max_records = 27;
    assert_eq!((consumer.poll().len(), consumer.poll().len()), (27, 5));
}

#[test]
fn max_bytes_is_exceeded_only_by_the_first_batch() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 4, &[], &[]);
    (0..8).for_each(|index| group.produce_records(index % 4, &[new_record(&[7; 1_000])]));
    let mut consumer = group.consumer("member");
    for (max_bytes, expected) in [(1, 1), (3_500, 3), (1 << 20, 4)] {
        consumer.request.max_bytes = max_bytes;
        let counts: Vec<_> = consumer.poll().iter().map(|record| record.delivery_count).collect();
        assert_eq!(counts, vec![1; expected], "records that did not fit must not count as delivered");
    }
}

#[test]
fn waiting_consumers_are_served_in_turn() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    thread::scope(|scope| {
        let mut waiting = Vec::new();
        for index in 0..3 {
            let mut consumer = group.consumer(&format!("member-{index}")).limited_to(1);
            waiting.push(scope.spawn(move || (consumer.poll_offsets(), consumer)));
            await_waiting(&group, index + 1);
        }
        group.produce(0, 3);
        let served: Vec<_> = waiting.into_iter().map(|thread| thread.join().unwrap()).collect();
        assert_eq!(served.iter().map(|(records, _)| records[0]).collect::<Vec<_>>(), attempt(0..=2, 1));
    });
}

#[test]
fn competing_consumers_get_each_record_once_and_within_their_limit() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 4, &[], &[]);
    let (records_tx, records_rx) = std::sync::mpsc::channel();
    thread::scope(|scope| {
        for index in 0..4 {
            let (mut consumer, records_tx) =
                (group.consumer(&format!("member-{index}")).limited_to(1), records_tx.clone());
            scope.spawn(move || {
                for _ in 0..50 {
                    let [Delivered { partition, delivery_count: 1, record }] = &consumer.poll()[..] else {
                        panic!("expected the first delivery of one record");
                    };
                    consumer.request.topics =
                        consumer.topics(*partition, vec![batch(record.offset..=record.offset, &[ACCEPT])]);
                    records_tx.send((*partition, record.offset)).unwrap();
                }
                consumer.request.max_records = 0;
                consumer.assert_idle();
            });
        }
        for partition in 0..4 {
            let group = &group;
            scope.spawn(move || (0..50).for_each(|_| group.produce(partition, 1)));
        }
    });
    assert_eq!(records_rx.try_iter().collect::<BTreeSet<_>>().len(), 200);
    assert!((0..4).all(|partition| group.describe(partition).start_offset == 50));
}

#[test]
fn fetch_of_a_closed_session_keeps_no_records() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    let mut consumer = group.consumer("member");
    let parked = thread::spawn(move || consumer.fetch(TIMEOUT));
    await_waiting(&group, 1);
    group.consumer("member").close();
    group.produce(0, 1);
    assert!(delivered(&parked.join().unwrap()).is_empty());
    assert_eq!(group.consumer("other").poll_offsets(), [(0, 1)]);
}

#[test]
fn group_without_a_queue_gets_a_delayed_retriable_error() {
    let broker = shared_broker();
    let group = ShareGroup { name: "unknown".to_owned(), ..ShareGroup::create(&broker, 1, &[], &[]) };
    let (mut consumer, started) = (group.consumer("member"), Instant::now());
    let response = consumer.fetch(TIMEOUT);
    assert_eq!(code(response.responses[0].partitions[0].error_code), ErrorCode::UnknownTopicOrPartition);
    assert!((Duration::from_millis(90)..TIMEOUT).contains(&started.elapsed()));
    assert_eq!(consumer.acknowledge(0..=0, ACCEPT), ErrorCode::UnknownTopicOrPartition);
}

#[test]
fn sessions_are_limited_per_node() {
    let broker = Broker::spawn(&["group.share.max.share.sessions=3"]);
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    let mut consumers = ["a", "b", "c"].map(|member| group.consumer(member));
    consumers.iter_mut().for_each(ShareConsumer::assert_idle);
    for _ in 0..4 {
        let (started, wait) = (Instant::now(), Duration::from_millis(20));
        assert_eq!(code(group.consumer("d").fetch(wait).error_code), ErrorCode::ShareSessionLimitReached);
        assert!(started.elapsed() >= wait);
    }
    let mut replacement = group.consumer("a");
    replacement.assert_idle();
    replacement.close();
    group.consumer("d").assert_idle();
}

#[test]
fn direct_listeners_redirect_and_have_their_own_sessions() {
    let broker = Broker::spawn(&["listen=direct"]);
    let group = ShareGroup::create(&broker, 2, &[], &[]);
    let leaders = [group.leader(0), group.leader(1)];
    assert_ne!(leaders[0], leaders[1]);
    let mut consumers = leaders.each_ref().map(|leader| group.consumer_at(leader, "member"));
    let response = consumers[0].fetch(TIMEOUT);
    let (partition, endpoint) = (&response.responses[0].partitions[0], &response.node_endpoints[0]);
    assert_eq!((partition.partition_index, code(partition.error_code)), (1, ErrorCode::NotLeaderOrFollower));
    assert_eq!(partition.current_leader.leader_id, endpoint.node_id);
    assert_eq!(format!("{}:{}", endpoint.host, endpoint.port), leaders[1]);
    for (partition, consumer) in (0..).zip(&mut consumers) {
        group.produce(partition, 1);
        assert_eq!(consumer.poll()[0].partition, partition);
    }
    let misdirected = consumers[0].topics(1, vec![batch(0..=0, &[ACCEPT])]);
    let response = consumers[0].send_acknowledge(misdirected, false);
    assert_eq!(response.responses[0].partitions[0].current_leader.leader_id, endpoint.node_id);
    assert_eq!(consumers[0].acknowledge(0..=0, ACCEPT), ErrorCode::None);
}

#[test]
fn revoked_permissions_apply_to_open_sessions_and_waiting_fetches() {
    let broker =
        Broker::spawn(&["authorizer.class.name=StandardAuthorizer", "allow.everyone.if.no.acl.found=true"]);
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    let deny_reading = |resource_type, name: &str| {
        let (all, read, deny, allow) = (2, 3, 2, 3);
        let acl = |(operation, permission_type)| AclCreation {
            resource_type,
            resource_name: name.into(),
            principal: "User:*".into(),
            host: "*".into(),
            operation,
            permission_type,
            ..Default::default()
        };
        let request = CreateAclsRequest { creations: [(all, allow), (read, deny)].map(acl).into() };
        assert!(
            Client::connect(broker.bootstrap())
                .call(3, &request)
                .results
                .iter()
                .all(|result| result.error_code == 0)
        );
    };
    let mut consumer = group.consumer("member");
    group.produce(0, 1);
    consumer.poll();
    let parked = thread::spawn(move || (consumer.fetch(TIMEOUT), consumer));
    await_waiting(&group, 1);
    deny_reading(2, &group.topic);
    group.produce(0, 1);
    let (response, mut consumer) = parked.join().unwrap();
    assert!(delivered(&response).is_empty());
    assert_eq!(consumer.acknowledge(0..=0, ACCEPT), ErrorCode::TopicAuthorizationFailed);
    let response = consumer.fetch(Duration::ZERO);
    assert_eq!(code(response.responses[0].partitions[0].error_code), ErrorCode::TopicAuthorizationFailed);
    assert_eq!((group.stats().ready, group.stats().in_flight), (1, 1));
    deny_reading(3, &group.name);
    assert_eq!(code(consumer.fetch(Duration::ZERO).error_code), ErrorCode::GroupAuthorizationFailed);
    assert_eq!(
        code(consumer.send_acknowledge(Vec::new(), false).error_code),
        ErrorCode::GroupAuthorizationFailed
    );
}

#[test]
fn deliveries_count_as_consumed_traffic_and_against_the_quota() {
    let broker = Broker::spawn(&[]);
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    let entry = EntryData {
        entity: vec![EntityData { entity_type: "client-id".into(), entity_name: Some("test".into()) }],
        ops: vec![OpData { key: "consumer_byte_rate".into(), value: Float64(10_000.0), remove: false }],
    };
    Client::connect(broker.bootstrap())
        .call(1, &AlterClientQuotasRequest { entries: vec![entry], validate_only: false });
    (0..2).for_each(|_| group.produce_records(0, &[new_record(&vec![7; 500_000])]));
    let mut consumer = group.consumer("member");
    let response = consumer.fetch(TIMEOUT);
    assert!(delivered(&response).len() == 1 && response.throttle_time_ms > 0);

    // On another connection, the client can still acknowledge, but gets no records.
    let _muted = std::mem::replace(&mut consumer.client, Client::connect(broker.bootstrap()));
    consumer.request.topics = consumer.topics(0, vec![batch(0..=0, &[ACCEPT])]);
    let response = consumer.fetch(TIMEOUT);
    assert!(delivered(&response).is_empty() && response.throttle_time_ms > 0);
    assert_eq!(group.describe(0).start_offset, 1);
    metrics::wait_for(&broker, "corelane_fetch_read_bytes_total", 500_000.0);
}
