//! Which records a consumer gets, and when: retries, order, priorities, expiry, and logs with gaps.

use std::time::{Duration, Instant};

use rdkafka::producer::Producer as _;
use testkit::records::{self, Record, TIMEOUT, now_ms};
use testkit::share::*;
use testkit::{Broker, eventually, metrics};
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::NewRecord;
use wire::kafka::compression::Codec;
use wire::kafka::share_fetch::ShareFetchRequest;

use super::{attempt, shared_broker};

fn keyed(key: &str) -> NewRecord<'_> {
    NewRecord { key: Some(key.as_bytes()), ..new_record(b"job") }
}

#[test]
fn one_held_record_does_not_stop_the_partition() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    (0..10).for_each(|_| group.produce(0, 500));
    let (mut slow, mut fast) = (group.consumer("slow").limited_to(1), group.consumer("fast"));
    slow.poll();
    let mut next = 1;
    while next < 5_000 {
        let records = fast.poll_offsets();
        let last = records[records.len() - 1].0;
        assert_eq!(records, attempt(next..=last, 1));
        fast.request.topics = fast.topics(0, vec![batch(next..=last, &[ACCEPT])]);
        next = last + 1;
    }
    fast.assert_idle();
    assert_eq!((group.describe(0).start_offset, group.describe(0).lag), (0, 1));
}

#[test]
fn consumers_that_read_slowly_keep_their_connections() {
    const CONSUMERS: i32 = 4;
    let broker = Broker::spawn(&["cores=1"]);
    let group = ShareGroup::create(&broker, 1, &[("max.message.bytes", "20000000")], &[]);
    let values: Vec<_> = (0..CONSUMERS).map(|index| vec![index as u8; 10_000_000]).collect();
    for value in &values {
        group.produce_records(0, &[new_record(value)]);
    }
    // The unread responses exceed the socket buffers and the `unread` pool together.
    let start_fetch = |index| {
        let mut consumer = group.consumer(&format!("slow-{index}")).limited_to(1);
        let id = consumer.client.connection().send(2, &consumer.request).unwrap();
        consumer.client.connection().stream().peek(&mut [0]).unwrap();
        (consumer, id)
    };
    let mut consumers: Vec<_> = (0..CONSUMERS).map(start_fetch).collect();
    std::thread::sleep(Duration::from_millis(600));
    for (consumer, id) in &mut consumers {
        let response = consumer.client.connection().receive::<ShareFetchRequest>(2, *id).unwrap();
        let records = delivered(&response);
        assert!(!records.is_empty());
        for Delivered { record, .. } in records {
            assert!(record.value.unwrap() == values[record.offset as usize]);
        }
    }
}

#[test]
fn acknowledgement_wakes_a_consumer_at_the_lock_limit() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[("share.partition.max.record.locks", "4")]);
    group.produce(0, 10);
    let (mut first, mut second) = (group.consumer("first"), group.consumer("second"));
    assert_eq!(first.poll_offsets(), attempt(0..=3, 1));
    let waiting = std::thread::spawn(move || second.poll_offsets());
    eventually("the fetch waits", || group.stats().waiting_consumers == 1);
    assert_eq!(first.acknowledge(1..=2, ACCEPT), ErrorCode::None);
    assert_eq!(waiting.join().unwrap(), attempt(4..=5, 1));
}

#[test]
fn released_record_waits_for_each_backoff_of_the_list() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[("share.redelivery.backoff.ms", "50,200")]);
    group.produce(0, 1);
    let mut consumer = group.consumer("member");
    consumer.poll();
    for (count, backoff_ms) in [(2, 50), (3, 200), (4, 200)] {
        let started = Instant::now();
        assert_eq!(consumer.acknowledge(0..=0, RELEASE), ErrorCode::None);
        assert_eq!(consumer.poll_offsets(), [(0, count)]);
        assert!(started.elapsed() >= Duration::from_millis(backoff_ms - 1), "{:?}", started.elapsed());
    }
}

#[test]
fn lost_connection_causes_backoff_but_closing_does_not() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[("share.redelivery.backoff.ms", "600000")]);
    group.produce(0, 1);
    let (mut closing, mut crashing) = (group.consumer("closing"), group.consumer("crashing"));
    closing.poll();
    closing.close();
    assert_eq!(crashing.poll_offsets(), [(0, 2)]);
    drop(crashing);
    eventually("the record is in backoff", || group.stats().in_backoff == 1);
    group.produce(0, 1);
    assert_eq!(group.consumer("next").poll_offsets(), [(1, 1)]);
}

#[test]
fn poison_record_is_isolated_and_dies_alone() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 2, &[], &[]);
    group.produce_records(0, &[new_record(b"job"), new_record(b"poison"), new_record(b"job")]);
    group.produce(1, 3);
    let (mut processed, mut crashes) = (0, 0);
    while processed < 5 || crashes < 5 {
        let mut consumer = group.consumer("member");
        let records = consumer.poll();
        assert!(records.len() == 1 || records.iter().all(|record| record.delivery_count <= 3), "{records:?}");
        if records.iter().any(|delivered| delivered.record.value.as_deref() == Some(b"poison")) {
            crashes += 1;
        } else {
            for Delivered { partition, record, .. } in records {
                let batches = vec![batch(record.offset..=record.offset, &[ACCEPT])];
                assert_eq!(consumer.acknowledge_batches(partition, batches, false), ErrorCode::None);
                processed += 1;
            }
        }
        consumer.close();
    }
    assert_eq!((processed, group.stats().dead, group.describe(0).lag, group.describe(1).lag), (5, 1, 0, 0));
}

#[test]
fn key_order_blocks_only_later_records_of_the_same_key() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[("share.ordering", "key")]);
    let records =
        [keyed("a"), keyed("a"), keyed("b"), new_record(b"job"), keyed("b"), new_record(b"job"), keyed("a")];
    group.produce_batch(0, &build_batch(Codec::Lz4, &records));
    let (mut first, mut second) = (group.consumer("first"), group.consumer("second"));
    assert_eq!(first.poll_offsets(), [(0, 1), (2, 1), (3, 1), (5, 1)]);
    second.assert_idle();
    assert_eq!(first.acknowledge(0..=0, RELEASE), ErrorCode::None);
    assert_eq!(second.poll_offsets(), [(0, 2)], "a released record keeps its key");
    assert_eq!(first.acknowledge(2..=2, REJECT), ErrorCode::None);
    assert_eq!(first.poll_offsets(), [(4, 1)]);
    second.request.topics = second.topics(0, vec![batch(0..=0, &[ACCEPT])]);
    assert_eq!(second.poll_offsets(), [(1, 1)]);
    assert_eq!(group.stats().blocked, 1);
}

#[test]
fn large_queue_leaves_memory_for_other_queues() {
    let broker = Broker::spawn(&["cores=1", "queues.bytes=1048576"]);
    // Each group gets about half of what the earlier ones have left.
    let _stuck = [6_000, 3_000].map(|blocked_min| {
        let large = ShareGroup::create(&broker, 1, &[], &[("share.ordering", "key")]);
        (0..40).for_each(|_| large.produce_records(0, &vec![keyed("hot"); 500]));
        let mut stuck = large.consumer("stuck");
        assert_eq!(stuck.poll_offsets(), [(0, 1)]);
        testkit::eventually("the blocked records fill the group's share", || {
            stuck.assert_idle();
            large.stats().blocked > blocked_min
        });
        (0..5).for_each(|_| stuck.assert_idle());
        assert!(large.stats().blocked < blocked_min * 3 / 2, "{}", large.stats().blocked);
        stuck
    });
    let small = ShareGroup::create(&broker, 1, &[], &[]);
    small.produce(0, 1);
    assert_eq!(small.consumer("member").poll_offsets(), [(0, 1)]);
}

#[test]
fn header_priority_delivers_the_highest_level_first() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[("share.priority", "header")]);
    let produce = |priority: &str| {
        group.produce_records(
            0,
            &[NewRecord { headers: &[("x-priority", Some(priority.as_bytes()))], ..new_record(b"job") }],
        );
    };
    ["1", "invalid", "9", "1", "9"].into_iter().for_each(produce);
    let mut consumer = group.consumer("member");
    assert_eq!(consumer.poll_offsets(), [(2, 1), (4, 1)]);
    produce("1000");
    assert_eq!(consumer.poll_offsets(), [(5, 1)]);
    assert_eq!(consumer.poll_offsets(), [(0, 1), (3, 1)]);
    assert_eq!(consumer.poll_offsets(), [(1, 1)]);
}

#[test]
fn partition_priority_drains_higher_partitions_first() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 4, &[], &[("share.priority", "partition")]);
    (0..4).for_each(|partition| group.produce(partition, 2));
    let mut consumer = group.consumer("member").limited_to(3);
    let mut poll = || consumer.poll().iter().map(|record| record.partition).collect::<Vec<_>>();
    assert_eq!(poll(), [3, 3, 2]);
    group.produce(3, 1);
    assert_eq!((poll(), poll()), (vec![3, 2, 1], vec![1, 0, 0]));
}

#[test]
fn expired_records_are_not_delivered() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[("message.ttl.ms", "600000")], &[]);
    let aged = |age_ms, headers| NewRecord { timestamp: now_ms() - age_ms, headers, ..new_record(b"job") };
    let (short, long) = ([("x-expiration", Some(&b"1000"[..]))], [("x-expiration", Some(&b"9000000"[..]))]);
    group.produce_records(
        0,
        &[aged(700_000, &[]), aged(5_000, &[]), aged(5_000, &short), aged(700_000, &long), aged(0, &long)],
    );
    eventually("the head expires without a consumer", || group.describe(0).start_offset == 1);
    assert_eq!(group.consumer("member").poll_offsets(), [(1, 1), (4, 1)]);
}

#[test]
fn read_committed_skips_aborted_records_and_stops_at_open_transactions() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[("share.isolation.level", "read_committed")]);
    let producer = records::producer(broker.bootstrap(), &[("transactional.id", &group.topic)]);
    producer.init_transactions(TIMEOUT).unwrap();
    let begin = || {
        producer.begin_transaction().unwrap();
        records::send_with(&producer, &group.topic, &mut vec![Record::new(0, b"job".to_vec()); 2]);
    };
    begin();
    producer.abort_transaction(TIMEOUT).unwrap();
    begin();
    group.produce(0, 1);
    let mut consumer = group.consumer("member");
    consumer.assert_idle();
    let uncommitted = group.another(&[]);
    assert_eq!(uncommitted.consumer("member").poll_offsets(), [(0, 1), (1, 1), (3, 1), (4, 1), (5, 1)]);
    let waiting = std::thread::spawn(move || (consumer.poll_offsets(), consumer));
    producer.commit_transaction(TIMEOUT).unwrap();
    let (records, mut consumer) = waiting.join().unwrap();
    assert_eq!(records, attempt(3..=5, 1));
    assert_eq!(consumer.acknowledge(3..=5, ACCEPT), ErrorCode::None);
    assert_eq!((group.describe(0).start_offset, group.describe(0).lag), (7, 0), "markers are not lag");
}

#[test]
fn compacted_offsets_are_skipped_and_can_be_acknowledged() {
    let broker = Broker::spawn(&["log.cleaner.backoff.ms=20"]);
    let compaction =
        [("cleanup.policy", "compact"), ("segment.bytes", "1048576"), ("min.cleanable.dirty.ratio", "0")];
    let group = ShareGroup::create(&broker, 1, &compaction, &[]);
    group.produce_records(0, &[keyed("a"), keyed("b")]);
    let mut holder = group.consumer("holder");
    holder.poll();
    group.produce_records(0, &[keyed("a")]);
    group.produce_records(0, &[keyed("b"), keyed("a"), keyed("b")]);
    let filler = vec![7; 700_000];
    for key in ["x", "y", "z"] {
        group.produce_records(0, &[NewRecord { value: Some(&filler), ..keyed(key) }]);
    }
    metrics::wait_for(&broker, "corelane_compaction_removed_records_total", 4.0);
    assert_eq!(holder.acknowledge(0..=0, ACCEPT), ErrorCode::None);
    assert_eq!(holder.acknowledge(1..=1, RELEASE), ErrorCode::None);

    let mut offsets = Vec::new();
    while offsets.last() != Some(&8) {
        let response = holder.fetch(TIMEOUT);
        offsets.extend(delivered(&response).iter().map(|delivered| delivered.record.offset));
        for range in partitions(&response).flat_map(|partition| &partition.acquired_records) {
            assert_eq!(holder.acknowledge(range.first_offset..=range.last_offset, ACCEPT), ErrorCode::None);
        }
    }
    assert_eq!((offsets, group.describe(0).start_offset), (vec![4, 5, 6, 7, 8], 9));
}

#[test]
fn compacted_offsets_do_not_count_toward_the_record_limit() {
    let broker = Broker::spawn(&["log.cleaner.backoff.ms=20"]);
    let compaction =
        [("cleanup.policy", "compact"), ("segment.bytes", "1048576"), ("min.cleanable.dirty.ratio", "0")];
    let group = ShareGroup::create(&broker, 1, &compaction, &[]);
    group.produce_records(0, &[[keyed("first")].as_slice(), &[keyed("same"); 99]].concat());
    let filler = vec![7; 700_000];
    for key in ["x", "y", "z"] {
        group.produce_records(0, &[NewRecord { value: Some(&filler), ..keyed(key) }]);
    }
    metrics::wait_for(&broker, "corelane_compaction_removed_records_total", 98.0);
    assert_eq!(group.consumer("member").limited_to(2).poll_offsets(), [(0, 1), (99, 1)]);
}

#[test]
fn key_order_holds_across_the_steps_of_a_large_batch() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[("message.ttl.ms", "600000")], &[("share.ordering", "key")]);
    group.produce_records(0, &[vec![keyed("same"); 3_000], vec![keyed("other")]].concat());
    assert_eq!(group.consumer("member").poll_offsets(), [(0, 1), (3_000, 1)]);
}

#[test]
fn large_uncompressed_batch_is_trimmed_to_the_acquired_records() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    let values: Vec<_> = (0..100).map(|index| [index; 100]).collect();
    group.produce_records(0, &values.iter().map(|value| new_record(value)).collect::<Vec<_>>());
    let mut consumer = group.consumer("member").limited_to(2);
    consumer.poll();
    let response = consumer.fetch(TIMEOUT);
    assert_eq!(batches(&response.responses[0].partitions[0])[0].header.record_count, 2);
    let records: Vec<_> = delivered(&response)
        .into_iter()
        .map(|delivered| (delivered.record.offset, delivered.record.value.unwrap()[0]))
        .collect();
    assert_eq!(records, [(2, 2), (3, 3)]);
}
