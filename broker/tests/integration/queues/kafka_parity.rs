//! The behavior and the error codes that Corelane has in common with Kafka.

use std::time::{Duration, Instant};

use testkit::client::Client;
use testkit::share::*;
use wire::kafka::compression::Codec;
use wire::kafka::share_fetch::{ForgottenTopic, ShareFetchRequest};
use wire::kafka::{ErrorCode, Uuid};

use super::{attempt, shared_broker};

const LOCK: &str = "share.record.lock.duration.ms";

#[test]
fn accepted_records_are_finished_and_released_ones_return() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    group.produce(0, 6);
    let (mut first, mut second) = (group.consumer("first"), group.consumer("second"));
    assert_eq!(first.poll_offsets(), attempt(0..=5, 1));
    second.assert_idle();
    let batches = vec![batch(0..=1, &[ACCEPT]), batch(2..=5, &[RELEASE, REJECT, GAP, RELEASE])];
    assert_eq!(first.acknowledge_batches(0, batches, false), ErrorCode::None);
    assert_eq!(second.poll_offsets(), [(2, 2), (5, 2)]);
    first.assert_idle();
}

#[test]
fn only_the_holder_can_acknowledge_and_only_once() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    group.produce(0, 6);
    let (mut holder, mut other) = (group.consumer("holder"), group.consumer("other"));
    holder.poll();
    other.assert_idle();
    assert_eq!(other.acknowledge(0..=0, ACCEPT), ErrorCode::InvalidRecordState);
    assert_eq!(holder.acknowledge(2..=3, ACCEPT), ErrorCode::None, "half of a range");
    assert_eq!(holder.acknowledge(2..=3, ACCEPT), ErrorCode::InvalidRecordState, "twice");
    assert_eq!(holder.acknowledge(1..=2, RELEASE), ErrorCode::InvalidRecordState, "partly acknowledged");
    other.assert_idle();
    assert_eq!(holder.acknowledge(0..=1, ACCEPT), ErrorCode::None, "the failed request changed nothing");
    assert_eq!(holder.acknowledge(4..=5, ACCEPT), ErrorCode::None);
    assert_eq!(holder.acknowledge(0..=5, ACCEPT), ErrorCode::None, "below the start offset");
}

#[test]
fn malformed_acknowledgements_change_nothing() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    group.produce(0, 4);
    let mut consumer = group.consumer("member");
    consumer.poll();
    #[expect(clippy::reversed_empty_ranges, reason = "the request is meant to be invalid")]
    let malformed = [
        vec![batch(2..=1, &[ACCEPT])],
        vec![batch(2..=3, &[ACCEPT]), batch(0..=1, &[ACCEPT])],
        vec![batch(0..=1, &[])],
        vec![batch(0..=2, &[ACCEPT, ACCEPT])],
        vec![batch(0..=0, &[ACCEPT]), batch(1..=1, &[5])],
        vec![batch(0..=0, &[-1])],
        vec![batch(0..=0, &[RENEW])],
    ];
    for batches in malformed {
        assert_eq!(
            consumer.acknowledge_batches(0, batches.clone(), false),
            ErrorCode::InvalidRequest,
            "{batches:?}"
        );
    }
    let valid = || vec![batch(0..=0, &[ACCEPT])];
    assert_eq!(consumer.acknowledge_batches(7, valid(), false), ErrorCode::UnknownTopicOrPartition);
    let mut unknown = consumer.topics(0, valid());
    unknown[0].topic_id = Uuid([7; 16]);
    let response = consumer.send_acknowledge(unknown, false);
    assert_eq!(code(response.responses[0].partitions[0].error_code), ErrorCode::UnknownTopicId);
    assert_eq!(consumer.acknowledge(0..=3, RELEASE), ErrorCode::None);
    assert_eq!(consumer.poll_offsets(), attempt(0..=3, 2));
}

#[test]
fn expired_lock_can_be_neither_acknowledged_nor_renewed() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[(LOCK, "1000")]);
    group.produce(0, 2);
    let (mut slow, mut other) = (group.consumer("slow"), group.consumer("other"));
    let started = Instant::now();
    slow.poll();
    assert_eq!(other.poll_offsets(), attempt(0..=1, 2));
    assert!(started.elapsed() >= Duration::from_secs(1));
    assert_eq!(slow.acknowledge(0..=1, ACCEPT), ErrorCode::InvalidRecordState);
    assert_eq!(slow.acknowledge(0..=1, RENEW), ErrorCode::InvalidRecordState);
}

#[test]
fn renewal_restarts_the_lock_with_the_current_duration() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[(LOCK, "2000")]);
    group.produce(0, 3);
    let (mut holder, mut other) = (group.consumer("holder"), group.consumer("other"));
    holder.poll();
    group.configure(&[(LOCK, "30000")]);
    while holder.fetch(Duration::ZERO).acquisition_lock_timeout_ms != 30_000 {}
    let response = holder.send_acknowledge(holder.topics(0, vec![batch(0..=0, &[RENEW])]), true);
    assert_eq!(
        (response.responses[0].partitions[0].error_code, response.acquisition_lock_timeout_ms),
        (0, 30_000)
    );

    // A fetch can renew too, but only if it asks for no records.
    holder.request.topics = holder.topics(0, vec![batch(1..=1, &[RENEW])]);
    holder.request.is_renew_ack = true;
    assert_eq!(code(holder.fetch(Duration::ZERO).error_code), ErrorCode::InvalidRequest);
    holder.request = ShareFetchRequest { min_bytes: 0, max_bytes: 0, max_records: 0, ..holder.request };
    assert_eq!(holder.fetch(Duration::ZERO).responses[0].partitions[0].acknowledge_error_code, 0);
    assert_eq!(other.poll_offsets(), [(2, 2)]);
    assert_eq!(holder.acknowledge(0..=1, ACCEPT), ErrorCode::None);
}

#[test]
fn group_can_forbid_renewals() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[("share.renew.acknowledge.enable", "false")]);
    group.produce(0, 1);
    let mut consumer = group.consumer("member");
    consumer.poll();
    assert_eq!(consumer.acknowledge(0..=0, RENEW), ErrorCode::InvalidRecordState);
    assert_eq!(consumer.acknowledge(0..=0, ACCEPT), ErrorCode::None);
}

#[test]
fn fetch_confirms_its_acknowledgements_after_its_long_poll() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    group.produce(0, 2);
    let mut consumer = group.consumer("member");
    consumer.poll();
    for (offset, expected) in [(1, ErrorCode::None), (1, ErrorCode::InvalidRecordState)] {
        consumer.request.topics = consumer.topics(0, vec![batch(offset..=offset, &[ACCEPT])]);
        let (started, wait) = (Instant::now(), Duration::from_millis(200));
        let response = consumer.fetch(wait);
        let partition = &response.responses[0].partitions[0];
        assert_eq!((partition.error_code, code(partition.acknowledge_error_code)), (0, expected));
        assert!(batches(partition).is_empty() && started.elapsed() >= wait.mul_f32(0.9));
    }
    consumer.request.topics = consumer.topics(0, vec![batch(0..=0, &[RELEASE])]);
    assert_eq!(consumer.poll_offsets(), [(0, 2)]);
}

#[test]
fn session_epochs_are_checked() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    let mut consumer = group.consumer("member");
    let errors = |consumer: &mut ShareConsumer, epoch| {
        consumer.request.share_session_epoch = epoch;
        let acknowledged = consumer.send_acknowledge(Vec::new(), false).error_code;
        [code(acknowledged), code(consumer.fetch(Duration::ZERO).error_code)]
    };
    assert_eq!(errors(&mut consumer, 1), [ErrorCode::ShareSessionNotFound; 2]);
    assert_eq!(errors(&mut consumer, -1), [ErrorCode::ShareSessionNotFound; 2]);
    assert_eq!(errors(&mut consumer, 0), [ErrorCode::InvalidShareSessionEpoch, ErrorCode::None]);
    assert_eq!(errors(&mut consumer, 2), [ErrorCode::InvalidShareSessionEpoch; 2]);
    assert_eq!(errors(&mut consumer, -2), [ErrorCode::InvalidShareSessionEpoch; 2]);
    assert_eq!(errors(&mut consumer, 1), [ErrorCode::None; 2]);
    assert_eq!(errors(&mut consumer, 2), [ErrorCode::InvalidShareSessionEpoch; 2]);
}

#[test]
fn invalid_fetches_are_rejected() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    let mut consumer = group.consumer("member");
    let valid = consumer.request.clone();
    let invalid = [
        ShareFetchRequest { group_id: None, ..valid.clone() },
        ShareFetchRequest { member_id: None, ..valid.clone() },
        ShareFetchRequest { member_id: Some("".into()), ..valid.clone() },
        ShareFetchRequest { member_id: Some("m".repeat(37).into()), ..valid.clone() },
        ShareFetchRequest { topics: consumer.topics(0, vec![batch(0..=0, &[ACCEPT])]), ..valid.clone() },
    ];
    for request in invalid {
        assert_eq!(
            code(consumer.client.call(1, &request).error_code),
            ErrorCode::InvalidRequest,
            "{request:?}"
        );
    }
    let mut unknown_topic = valid.clone();
    unknown_topic.topics[0].topic_id = Uuid([7; 16]);
    let unknown_partition = ShareFetchRequest { topics: consumer.topics(7, Vec::new()), ..valid };
    for (request, expected) in
        [(unknown_topic, ErrorCode::UnknownTopicId), (unknown_partition, ErrorCode::UnknownTopicOrPartition)]
    {
        assert_eq!(code(consumer.client.call(1, &request).responses[0].partitions[0].error_code), expected);
    }
}

#[test]
fn session_serves_other_connections_and_ends_with_its_own() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    group.produce(0, 8);
    let (mut consumer, mut other) = (group.consumer("member"), group.consumer("other"));
    consumer.poll();
    // Some of these connections are on another shard than the session.
    let own = std::mem::replace(&mut consumer.client, Client::connect(&group.bootstrap));
    for offset in 0..7 {
        assert_eq!(consumer.acknowledge(offset..=offset, ACCEPT), ErrorCode::None);
        consumer.client = Client::connect(&group.bootstrap);
    }
    other.assert_idle();
    drop(own);
    assert_eq!(other.poll_offsets(), [(7, 2)]);
    assert_eq!(code(consumer.fetch(Duration::ZERO).error_code), ErrorCode::ShareSessionNotFound);
}

#[test]
fn new_session_keeps_the_records_and_closing_releases_them() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    group.produce(0, 3);
    let (mut old, mut new, mut other) =
        (group.consumer("member"), group.consumer("member"), group.consumer("other"));
    old.poll();
    new.assert_idle();
    other.assert_idle();
    assert_eq!(new.acknowledge(0..=0, ACCEPT), ErrorCode::None);
    new.request.topics = new.topics(0, vec![batch(1..=1, &[ACCEPT])]);
    new.request.share_session_epoch = -1;
    let response = new.fetch(Duration::from_secs(60));
    assert_eq!(response.responses[0].partitions[0].acknowledge_error_code, 0);
    assert_eq!(other.poll_offsets(), [(2, 2)]);
}

#[test]
fn forgotten_partition_is_not_fetched() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 2, &[], &[]);
    let mut consumer = group.consumer("member");
    consumer.assert_idle();
    consumer.request.forgotten_topics_data =
        vec![ForgottenTopic { topic_id: group.topic_id, partitions: vec![1] }];
    group.produce(1, 1);
    consumer.assert_idle();
    consumer.request.topics = consumer.topics(1, Vec::new());
    assert_eq!(consumer.poll()[0].partition, 1);
}

#[test]
fn max_records_is_strict_only_in_record_limit_mode() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    for codec in [Codec::Zstd, Codec::Lz4, Codec::Gzip] {
        group.produce_batch(0, &build_batch(codec, &[new_record(b"job"); 10]));
    }
    let (mut lenient, mut strict) = (group.consumer("lenient"), group.consumer("strict").limited_to(3));
    lenient.request.max_records = 3;
    assert_eq!(lenient.poll_offsets(), attempt(0..=9, 1));
    assert_eq!(strict.poll_offsets(), attempt(10..=12, 1));
    assert_eq!(strict.poll_offsets(), attempt(13..=15, 1));
}

#[test]
fn record_is_given_up_at_the_delivery_limit() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[("share.delivery.count.limit", "3")]);
    group.produce(0, 1);
    let mut consumer = group.consumer("member");
    for count in 1..=3 {
        assert_eq!(consumer.poll_offsets(), [(0, count)]);
        assert_eq!(consumer.acknowledge(0..=0, RELEASE), ErrorCode::None);
    }
    group.produce(0, 1);
    assert_eq!(consumer.poll_offsets(), [(1, 1)]);
}
