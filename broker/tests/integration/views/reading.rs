//! Consuming views.

use std::thread;
use std::time::Instant;

use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::producer::Producer as _;
use testkit::records::{Record, TIMEOUT, client_config, poll, producer, send_with};
use testkit::share::{set_configs, try_set_configs};
use testkit::{eventually, metrics};
use wire::kafka::create_acls::{AclCreation, CreateAclsRequest};
use wire::kafka::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use wire::kafka::describe_topic_partitions::{DescribeTopicPartitionsRequest, TopicRequest};
use wire::kafka::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire::kafka::metadata::MetadataRequest;
use wire::kafka::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use wire::kafka::offset_for_leader_epoch::{
    OffsetForLeaderEpochRequest, OffsetForLeaderPartition, OffsetForLeaderTopic,
};

use super::*;

fn await_parked_fetch(broker: &Broker) {
    metrics::wait_for(broker, "corelane_fetches_parked", 1.0);
}

/// Polls `count` records, and returns their partitions and offsets in order.
fn poll_positions(consumer: &BaseConsumer, count: usize) -> Vec<(i32, i64)> {
    let mut found: Vec<_> =
        poll(consumer, count).iter().map(|record| (record.partition, record.offset.unwrap())).collect();
    found.sort_unstable();
    found
}

#[test]
fn fetch_returns_matching_records_at_their_source_offsets() {
    let (mut broker, id) = start(1, &[]);
    for codec in [Codec::None, Codec::Gzip, Codec::Zstd] {
        assert_eq!(
            try_produce(&broker, SOURCE, 0, tagged(codec, &["new", "paid", "new"], b"order")).error_code,
            0
        );
    }
    produce(&broker, 0, &["new", "new"]);
    for version in [10, 12, 13, 18] {
        let response = connect(&broker).call(version, &fetch_request(VIEW, id, &[0], Duration::ZERO));
        assert_eq!(positions(&response), [(0, 1), (0, 4), (0, 7)], "version {version}");
    }
    assert_eq!(offsets(&fetch(&broker, SOURCE, 0)).len(), 11);
    let rest = fetch(&broker, VIEW, 9);
    assert_eq!((offsets(&rest), rest.high_watermark), (vec![], 11));
    let ends: Vec<_> = batches(&rest).map(|batch| batch.header.next_offset()).collect();
    assert_eq!(ends, [11], "a filler moves the consumer to the end");
    assert_eq!(code(fetch(&broker, VIEW, 12).error_code), ErrorCode::OffsetOutOfRange);

    set_configs(broker.bootstrap(), TOPIC_RESOURCE, VIEW, &[("view.filter", "tag <> 'paid'")]);
    assert_eq!(offsets(&fetch(&broker, VIEW, 9)), [9, 10], "a new filter applies to old records");
    broker.kill();
    broker.restart();
    assert_eq!(offsets(&fetch(&broker, VIEW, 0)), [0, 2, 3, 5, 6, 8, 9, 10]);
}

#[test]
fn waiting_fetch_of_a_session_wakes_only_for_a_matching_record() {
    // One partition is served by one shard, and four by both.
    for partitions in [1, 4] {
        let (broker, id) = start(partitions, &[]);
        let (mut client, last) = (connect(&broker), partitions - 1);
        let full = fetch_request(VIEW, id, &vec![0; partitions as usize], Duration::ZERO);
        let session_id = client.call(13, &FetchRequest { session_epoch: 0, ..full }).session_id;
        assert_ne!(session_id, 0);
        let request = FetchRequest {
            session_id,
            session_epoch: 1,
            topics: Vec::new(),
            ..fetch_request(VIEW, id, &[], TIMEOUT)
        };
        let started = Instant::now();
        let waiting = thread::spawn(move || client.call(13, &request));
        await_parked_fetch(&broker);
        produce(&broker, last, &["new"]);
        thread::sleep(Duration::from_millis(100));
        assert!(!waiting.is_finished());
        produce(&broker, last, &["new", "paid"]);
        let response = waiting.join().unwrap();
        assert_eq!((positions(&response), response.responses[0].topic_id), (vec![(last, 2)], id));
        assert!(started.elapsed() < TIMEOUT);
    }
}

#[test]
fn view_reports_the_partitions_and_offsets_of_its_source() {
    let (broker, _) = start(2, &[]);
    let mut client = connect(&broker);
    let topics = vec![CreatePartitionsTopic { name: SOURCE.into(), count: 3, assignments: None }];
    assert_eq!(
        client.call(3, &CreatePartitionsRequest { topics, timeout_ms: 20_000, validate_only: false }).results
            [0]
        .error_code,
        0
    );
    produce(&broker, 2, &["new", "paid", "new"]);

    let topics = client.call(12, &MetadataRequest { topics: None, ..Default::default() }).topics;
    let [source, view] = &topics[..] else { panic!("{topics:?}") };
    assert_eq!((view.partitions.len(), &view.partitions), (3, &source.partitions));
    assert!(!view.is_view, "only a client that asks gets the extension");
    let request = DescribeTopicPartitionsRequest {
        topics: vec![TopicRequest { name: VIEW.into() }],
        response_partition_limit: 2,
        cursor: None,
    };
    let page = client.call(0, &request);
    assert_eq!((page.topics[0].partitions.len(), page.next_cursor.unwrap().partition_index), (2, 2));
    assert_eq!(metrics::sum(&broker, "corelane_partitions") as i32, 3);

    for (timestamp, expected) in [(-2, 0), (-1, 3), (1, 0)] {
        let partitions = vec![ListOffsetsPartition { partition_index: 2, timestamp, ..Default::default() }];
        let request = ListOffsetsRequest {
            topics: vec![ListOffsetsTopic { name: VIEW.into(), partitions }],
            ..Default::default()
        };
        let found = client.call(7, &request).topics.remove(0).partitions.remove(0);
        assert_eq!((code(found.error_code), found.offset), (ErrorCode::None, expected));
    }
    let leader_epoch = view.partitions[2].leader_epoch;
    let partitions =
        vec![OffsetForLeaderPartition { partition: 2, current_leader_epoch: leader_epoch, leader_epoch }];
    let request = OffsetForLeaderEpochRequest {
        topics: vec![OffsetForLeaderTopic { topic: VIEW.into(), partitions }],
        ..Default::default()
    };
    let found = client.call(4, &request).topics.remove(0).partitions.remove(0);
    assert_eq!((code(found.error_code), found.end_offset), (ErrorCode::None, 3));
}

#[test]
fn groups_of_both_protocols_resume_from_their_committed_offsets() {
    let (broker, _) = start(2, &["group.initial.rebalance.delay.ms=0"]);
    let join = |protocol| {
        let settings = [
            ("group.id", protocol),
            ("group.protocol", protocol),
            ("auto.offset.reset", "earliest"),
            ("enable.auto.commit", "false"),
            ("fetch.wait.max.ms", "50"),
        ];
        let consumer: BaseConsumer = client_config(broker.bootstrap(), &settings).create().unwrap();
        consumer.subscribe(&[VIEW]).unwrap();
        consumer
    };
    let for_both_protocols = |expected: &[(i32, i64)]| {
        let consume = |protocol| {
            let consumer = join(protocol);
            assert_eq!(poll_positions(&consumer, expected.len()), expected, "{protocol}");
            consumer.commit_consumer_state(CommitMode::Sync).unwrap();
        };
        thread::scope(|scope| {
            drop(["classic", "consumer"].map(|protocol| scope.spawn(move || consume(protocol))));
        });
    };
    (0..2).for_each(|partition| produce(&broker, partition, &["new", "paid"]));
    for_both_protocols(&[(0, 1), (1, 1)]);
    (0..2).for_each(|partition| produce(&broker, partition, &["new", "paid"]));
    for_both_protocols(&[(0, 3), (1, 3)]);

    produce(&broker, 0, &["paid"; 3]);
    eventually("the lag on the view is reported", || {
        let (_, page) = metrics::get(&broker, "/metrics");
        page.contains("corelane_group_lag_records{group=\"classic\",topic=\"paid\"} 3\n")
    });
    let partitions = [1, 2].map(|partition_index| OffsetDeleteRequestPartition { partition_index }).into();
    let request = OffsetDeleteRequest {
        group_id: "classic".into(),
        topics: vec![OffsetDeleteRequestTopic { name: VIEW.into(), partitions }],
    };
    let deleted = connect(&broker).call(0, &request).topics.remove(0).partitions;
    let codes: Vec<_> = deleted.iter().map(|partition| code(partition.error_code)).collect();
    assert_eq!(codes, [ErrorCode::None, ErrorCode::UnknownTopicOrPartition]);
}

#[test]
fn read_committed_consumer_sees_only_committed_matching_records() {
    let (broker, _) = start(1, &["transaction.state.log.num.partitions=1"]);
    let producer =
        producer(broker.bootstrap(), &[("transactional.id", "payments"), ("retry.backoff.ms", "10")]);
    producer.init_transactions(TIMEOUT).unwrap();
    let mut expected = Vec::new();
    // The view shows nothing of the first transaction, whose marker must not affect the later ones.
    for (tags, commits) in
        [(["new", "new"], false), (["new", "paid"], true), (["paid", "new"], false), (["paid", "paid"], true)]
    {
        let record = |tag: &str| Record {
            headers: vec![("x-tag".to_owned(), Some(tag.into()))],
            ..Record::new(0, tag.into())
        };
        let mut records = tags.map(record);
        producer.begin_transaction().unwrap();
        assert!(send_with(&producer, SOURCE, &mut records).iter().all(Result::is_ok));
        if commits {
            producer.commit_transaction(TIMEOUT).unwrap();
            expected.extend(records.into_iter().filter(|record| record.value.as_deref() == Some(b"paid")));
        } else {
            producer.abort_transaction(TIMEOUT).unwrap();
        }
    }
    assert_eq!(poll(&testkit::records::reader(broker.bootstrap(), VIEW, 1), 3), expected);
}

#[test]
fn readers_need_permission_on_the_view_and_creators_on_the_source() {
    revoke_while_fetching(VIEW);
}

#[test]
fn deny_on_the_source_covers_its_view() {
    revoke_while_fetching(SOURCE);
}

fn revoke_while_fetching(revoked_topic: &str) {
    let (broker, id) =
        start(1, &["authorizer.class.name=StandardAuthorizer", "allow.everyone.if.no.acl.found=true"]);
    let deny = |topic: &str, denied| {
        let (all, deny, allow) = (2, 2, 3);
        let acl = |(operation, permission_type)| AclCreation {
            resource_type: TOPIC_RESOURCE,
            resource_name: topic.into(),
            principal: "User:*".into(),
            host: "*".into(),
            operation,
            permission_type,
            ..Default::default()
        };
        let request = CreateAclsRequest { creations: [(all, allow), (denied, deny)].map(acl).into() };
        assert!(connect(&broker).call(3, &request).results.iter().all(|result| result.error_code == 0));
    };
    // Changes the ACLs while a fetch waits at `offset`, and returns its result.
    let fetch_during = |offset, change: &dyn Fn()| {
        let mut client = connect(&broker);
        let waiting = thread::spawn(move || client.call(13, &fetch_request(VIEW, id, &[offset], TIMEOUT)));
        await_parked_fetch(&broker);
        change();
        produce(&broker, 0, &["paid", "new"]);
        waiting.join().unwrap().responses.remove(0).partitions.remove(0)
    };
    let (read, write, denied) = (3, 4, ErrorCode::TopicAuthorizationFailed);

    assert_eq!(offsets(&fetch_during(0, &|| deny(VIEW, write))), [0]);
    assert_eq!(poll_positions(&testkit::records::reader(broker.bootstrap(), VIEW, 1), 1), [(0, 0)]);
    let revoked = fetch_during(2, &|| deny(revoked_topic, read));
    assert_eq!((code(revoked.error_code), batches(&revoked).count()), (denied, 0));

    deny(SOURCE, read);
    assert_eq!(code(fetch(&broker, SOURCE, 0).error_code), denied);
    let everything = ("view.filter", "tag IS NOT NULL");
    let created = try_create(&broker, new_topic("all", &[("view.source", SOURCE), everything]));
    assert_eq!(code(created.error_code), denied);
    assert_eq!(try_set_configs(broker.bootstrap(), TOPIC_RESOURCE, VIEW, &[everything]), denied);
}

#[test]
fn view_hides_delayed_records_until_they_are_delivered() {
    let (broker, _) = start(1, &[]);
    set_configs(broker.bootstrap(), TOPIC_RESOURCE, SOURCE, &[("delay.enable", "true")]);
    let delayed = |tag: &str, delay: &str| {
        let headers = [("x-tag", Some(tag.as_bytes())), ("x-delay", Some(delay.as_bytes()))];
        let batch = build_batch(Codec::None, &[NewRecord { headers: &headers, ..new_record(b"order") }]);
        assert_eq!(try_produce(&broker, SOURCE, 0, batch).error_code, 0);
    };
    delayed("paid", "3600000");
    delayed("paid", "100");
    eventually("the second record is delivered", || !offsets(&fetch(&broker, VIEW, 0)).is_empty());
    assert_eq!(offsets(&fetch(&broker, VIEW, 0)), [2]);
}

#[test]
fn view_of_half_checks_shows_one_groups_check_backs() {
    let (broker, _) = start(1, &[]);
    let settings =
        [("delay.enable", "true"), ("half.check.after.ms", "1"), ("half.check.interval.ms", "3600000")];
    set_configs(broker.bootstrap(), TOPIC_RESOURCE, SOURCE, &settings);
    eventually("the broker has created the source", || fetch(&broker, "__half_checks", 0).error_code == 0);
    create_view(&broker, "billing-checks", "__half_checks", "$key = 'billing'");
    for group in ["shipping", "billing"] {
        let record = NewRecord { headers: &[("x-half", Some(group.as_bytes()))], ..new_record(b"order") };
        assert_eq!(try_produce(&broker, SOURCE, 0, build_batch(Codec::None, &[record])).error_code, 0);
    }
    eventually("both check-backs are written", || offsets(&fetch(&broker, "__half_checks", 0)).len() == 2);
    assert_eq!(offsets(&fetch(&broker, "billing-checks", 0)), [1]);
}

#[test]
fn fetch_below_the_log_start_of_a_view_continues_there() {
    let (broker, _) = start(1, &[]);
    produce(&broker, 0, &["paid", "new", "new", "paid"]);
    testkit::admin::Admin::new(&broker).delete_records(SOURCE, 0, 2).unwrap();
    assert_eq!(offsets(&fetch(&broker, VIEW, 1)), [3]);
    assert_eq!(code(fetch(&broker, SOURCE, 1).error_code), ErrorCode::OffsetOutOfRange);
    testkit::admin::Admin::new(&broker).delete_records(SOURCE, 0, 4).unwrap();
    let ends: Vec<_> = batches(&fetch(&broker, VIEW, 1)).map(|batch| batch.header.next_offset()).collect();
    assert_eq!(ends, [4], "a filler moves the consumer to the end of an empty log");
}
