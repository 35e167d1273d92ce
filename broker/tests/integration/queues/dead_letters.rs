//! The transfer of rejected, failing and expired records to a dead-letter topic.

use testkit::admin::Admin;
use testkit::share::*;
use testkit::{Broker, eventually, metrics};
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::NewRecord;
use wire::kafka::compression::Codec;

use super::shared_broker;

const TOPIC: &str = "errors.deadletterqueue.topic.name";
pub(super) const COPY: (&str, &str) = ("errors.deadletterqueue.copy.record.enable", "true");
pub(super) const ENABLE: (&str, &str) = ("errors.deadletterqueue.group.enable", "true");

/// Creates a dead-letter topic for `source`, and returns a group that reads it.
pub(super) fn create_target(source: &ShareGroup, configs: &[(&str, &str)]) -> ShareGroup {
    let topic = format!("dlq.{}", source.topic);
    let topic_id = create_topic(&source.bootstrap, &topic, 1, configs);
    source.configure(&[(TOPIC, &topic)]);
    ShareGroup { topic, topic_id, partitions: 1, ..source.clone() }.another(&[])
}

fn description(letter: &Delivered, name: &str) -> String {
    letter.header(&format!("__dlq.errors.{name}")).unwrap_or_default()
}

#[test]
fn dead_letter_describes_the_failure_and_can_copy_the_record() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[("share.delivery.count.limit", "2")]);
    let mut letters = create_target(&group, &[ENABLE]).consumer("reader");
    let record = NewRecord { key: Some(b"key"), headers: &[("trace", Some(b"17"))], ..new_record(b"job") };
    group.produce_batch(0, &build_batch(Codec::Zstd, &[record; 2]));
    let mut consumer = group.consumer("member");
    consumer.poll();
    assert_eq!(
        consumer.acknowledge_batches(0, vec![batch(0..=1, &[RELEASE, REJECT])], false),
        ErrorCode::None
    );
    let rejected = letters.poll().remove(0);
    let described =
        ["topic", "partition", "offset", "group", "delivery.count"].map(|name| description(&rejected, name));
    assert_eq!(described, [group.topic.as_str(), "0", "1", &group.name, "1"]);
    assert!(description(&rejected, "message").contains("rejected"));
    assert_eq!(
        (&rejected.record.key, &rejected.record.value, rejected.header("trace")),
        (&None, &None, None)
    );

    group.configure(&[COPY]);
    assert_eq!(consumer.poll_offsets(), [(0, 2)]);
    assert_eq!(consumer.acknowledge(0..=0, RELEASE), ErrorCode::None);
    let failed = letters.poll().remove(0);
    assert_eq!([description(&failed, "offset"), description(&failed, "delivery.count")], ["0", "2"]);
    assert_eq!((failed.record.key.as_deref(), failed.record.value.as_deref()), (record.key, record.value));
    assert_eq!(failed.header("trace").as_deref(), Some("17"));
    eventually("the source records are finished", || group.describe(0).start_offset == 2);
    letters.assert_idle();
}

#[test]
fn record_waits_for_an_unwritable_target_while_the_queue_continues() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    let target = create_target(&group, &[]);
    group.produce(0, 2);
    let mut consumer = group.consumer("member").limited_to(1);
    consumer.poll();
    assert_eq!(consumer.acknowledge(0..=0, REJECT), ErrorCode::None);
    eventually("the cause is reported", || {
        group.stats().dead_letter_error.is_some_and(|error| error.contains(ENABLE.0))
    });
    assert_eq!(consumer.poll_offsets(), [(1, 1)]);
    assert_eq!((group.describe(0).start_offset, group.stats().dead_letters_waiting), (0, 1));
    set_configs(broker.bootstrap(), TOPIC_RESOURCE, &target.topic, &[ENABLE]);
    assert_eq!(description(&target.consumer("reader").poll()[0], "offset"), "0");
    eventually("the error is cleared", || {
        group.stats().dead_letter_error.is_none() && group.stats().dead == 1
    });
}

#[test]
fn record_that_is_deleted_between_two_attempts_of_its_transfer_is_counted() {
    let broker = Broker::spawn(&[]);
    let group = ShareGroup::create(&broker, 1, &[], &[COPY]);
    // A compacted topic rejects a record without a key, after the transfer has begun.
    let target = create_target(&group, &[ENABLE, ("cleanup.policy", "compact")]);
    group.produce_records(0, &[new_record(b"job")]);
    let mut consumer = group.consumer("member");
    consumer.poll();
    assert_eq!(consumer.acknowledge(0..=0, REJECT), ErrorCode::None);
    eventually("the append has failed", || {
        group.stats().dead_letter_error.is_some_and(|error| error.contains("cannot be written"))
    });
    Admin::new(&broker).delete_records(&group.topic, 0, 1).unwrap();
    set_configs(broker.bootstrap(), TOPIC_RESOURCE, &target.topic, &[("cleanup.policy", "delete")]);
    assert_eq!(description(&target.consumer("reader").poll()[0], "record.omitted"), "deleted");
    eventually("the transfer has ended", || group.stats().dead == 1);
    assert_eq!(metrics::discarded(&broker, "overtaken"), 1);
}

#[test]
fn record_that_is_too_large_for_the_target_is_marked_as_omitted() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[COPY]);
    let target = create_target(&group, &[ENABLE, ("max.message.bytes", "2000")]);
    group.produce_records(0, &[new_record(&[7; 1_200]), new_record(&[7; 5_000]), new_record(&[7; 1_200])]);
    let mut consumer = group.consumer("member");
    consumer.poll();
    assert_eq!(consumer.acknowledge(0..=2, REJECT), ErrorCode::None);
    eventually("all records are transferred", || group.stats().dead == 3);
    let summary = |letter: &Delivered| {
        (letter.record.value.as_ref().map_or(0, bytes::Bytes::len), description(letter, "record.omitted"))
    };
    let letters: Vec<_> = target.consumer("reader").poll().iter().map(summary).collect();
    assert_eq!(letters, [(1_200, String::new()), (0, "too-large".to_owned()), (1_200, String::new())]);
}

#[test]
fn record_is_copied_by_default_and_at_any_size_if_its_original_will_be_deleted() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[("retention.consumed", "true")], &[]);
    let target = create_target(&group, &[ENABLE, ("max.message.bytes", "2000")]);
    group.produce_records(0, &[new_record(&[7; 5_000])]);
    let mut consumer = group.consumer("member");
    consumer.poll();
    assert_eq!(consumer.acknowledge(0..=0, REJECT), ErrorCode::None);
    assert_eq!(target.consumer("reader").poll()[0].record.value.as_deref(), Some(&[7; 5_000][..]));
}

#[test]
fn expired_record_becomes_a_dead_letter_without_a_consumer() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[("message.ttl.ms", "200")], &[]);
    let mut letters = create_target(&group, &[ENABLE]).consumer("reader");
    group.produce(0, 1);
    assert!(description(&letters.poll()[0], "message").contains("time to live"));
}
