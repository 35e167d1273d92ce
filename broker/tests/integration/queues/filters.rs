//! Queues that do not receive all records: those with `share.filter`, and those on topics with hidden records.

use bytes::Bytes;
use rdkafka::producer::Producer as _;
use testkit::eventually;
use testkit::records::{self, Record, TIMEOUT, now_ms};
use testkit::share::*;
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::NewRecord;
use wire::kafka::compression::Codec;

use super::dead_letters::{COPY, ENABLE, create_target};
use super::{shared_broker, start_cluster};

const FILTER: &str = "share.filter";

/// Builds a batch from descriptions such as `paid x-priority=3`: a tag, followed by other headers. The header `key`
/// is also the record's key.
fn tagged(codec: Codec, descriptions: &[&str]) -> Bytes {
    fn header(word: &str) -> (&str, Option<&[u8]>) {
        let (name, value) = word.split_once('=').unwrap_or(("x-tag", word));
        (name, Some(value.as_bytes()))
    }
    let headers: Vec<Vec<_>> =
        descriptions.iter().map(|text| text.split(' ').map(header).collect()).collect();
    let records = headers.iter().map(|headers| {
        let key = headers.iter().find(|(name, _)| *name == "key").and_then(|(_, value)| *value);
        NewRecord { key, headers, ..new_record(b"job") }
    });
    build_batch(codec, &records.collect::<Vec<_>>())
}

fn produce(group: &ShareGroup, descriptions: &[&str]) {
    group.produce_batch(0, &tagged(Codec::None, descriptions));
}

/// Fetches once and returns the acquired offsets, after checking that each of them came with its record.
#[track_caller]
fn acquire(consumer: &mut ShareConsumer) -> Vec<i64> {
    let response = consumer.fetch(TIMEOUT);
    let ranges = partitions(&response).flat_map(|partition| &partition.acquired_records);
    let acquired: Vec<_> = ranges.flat_map(|range| range.first_offset..=range.last_offset).collect();
    assert_eq!(acquired, delivered(&response).iter().map(|found| found.record.offset).collect::<Vec<_>>());
    acquired
}

#[track_caller]
fn accept(consumer: &mut ShareConsumer, offsets: &[i64]) {
    let batches = offsets.iter().map(|offset| batch(*offset..=*offset, &[ACCEPT])).collect();
    assert_eq!(consumer.acknowledge_batches(0, batches, false), ErrorCode::None);
}

/// Waits until the group has finished all offsets before `end` and has no lag, and checks that none is dead.
#[track_caller]
fn assert_drained(group: &ShareGroup, consumer: &mut ShareConsumer, end: i64) {
    eventually("the group has no lag", || {
        consumer.assert_idle();
        let described = group.describe(0);
        (described.start_offset, described.lag) == (end, 0)
    });
    assert_eq!(group.stats().dead, 0);
}

#[test]
fn group_receives_only_matching_records_and_archives_the_others() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[(FILTER, "tag = 'paid' AND amount > 10")]);
    produce(&group, &["new", "paid amount=5"]);
    group.produce_batch(0, &tagged(Codec::Zstd, &["new", "paid amount=11", "paid", "paid amount=12", "new"]));
    produce(&group, &["paid amount=13"]);
    produce(&group, &["new"]);
    let mut consumer = group.consumer("member").limited_to(2);
    let response = consumer.fetch(TIMEOUT);
    let sent = batches(&response.responses[0].partitions[0]);
    assert_eq!(sent.iter().map(|batch| batch.header.record_count).collect::<Vec<_>>(), [2]);
    assert_eq!(consumer.acknowledge(3..=3, RELEASE), ErrorCode::None);
    // A fetch that has spent its time on skipping records returns before it reaches the next batch.
    let mut offsets = consumer.poll_offsets();
    if offsets.len() == 1 {
        offsets.extend(consumer.poll_offsets());
    }
    assert_eq!(offsets, [(3, 2), (7, 1)]);
    accept(&mut consumer, &[3, 5, 7]);
    assert_drained(&group, &mut consumer, 9);
    assert_eq!(group.another(&[]).consumer("member").poll().len(), 9);
}

#[test]
fn invalid_filter_is_rejected_and_changes_nothing() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[(FILTER, "paid")]);
    let code = try_set_configs(broker.bootstrap(), GROUP_RESOURCE, &group.name, &[(FILTER, "x-tag = 'new'")]);
    assert_eq!(code, ErrorCode::InvalidConfig);
    produce(&group, &["new", "paid"]);
    assert_eq!(acquire(&mut group.consumer("member")), [1]);
}

#[test]
fn waiting_consumer_gets_a_match_behind_more_records_than_one_read_examines() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[(FILTER, "paid")]);
    let large = vec![0; 900_000];
    (0..20).for_each(|_| group.produce_records(0, &[new_record(&large)]));
    let mut consumer = group.consumer("member");
    let waiting = std::thread::spawn(move || acquire(&mut consumer));
    eventually("the records are archived", || group.describe(0).start_offset == 20);
    produce(&group, &["new", "paid"]);
    assert_eq!(waiting.join().unwrap(), [21]);
}

#[test]
fn new_filter_applies_to_waiting_records_but_not_to_held_or_archived_ones() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[(FILTER, "a||b"), COPY]);
    let mut letters = create_target(&group, &[ENABLE]).consumer("reader");
    produce(&group, &["c", "a", "a", "a", "b"]);
    let mut consumer = group.consumer("member").limited_to(2);
    assert_eq!(acquire(&mut consumer), [1, 2]);
    group.configure(&[(FILTER, "b||c")]);
    assert_eq!(
        consumer.acknowledge_batches(0, vec![batch(1..=2, &[REJECT, RELEASE])], false),
        ErrorCode::None
    );
    assert_eq!(letters.poll()[0].header("x-tag").as_deref(), Some("a"));
    assert_eq!(acquire(&mut consumer), [4]);
    group.configure(&[(FILTER, "")]);
    produce(&group, &["d"]);
    assert_eq!(acquire(&mut consumer), [5]);
}

#[test]
fn priorities_consider_only_matching_records() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[(FILTER, "a||b"), ("share.priority", "header")]);
    produce(&group, &["b", "a", "b", "c x-priority=9", "a x-priority=5", "c"]);
    let mut consumer = group.consumer("member");
    assert_eq!(acquire(&mut consumer), [4]);
    assert_eq!(group.stats().ready, 3);
    group.configure(&[(FILTER, "b")]);
    assert_eq!(acquire(&mut consumer), [0, 2]);
    accept(&mut consumer, &[0, 2, 4]);
    assert_drained(&group, &mut consumer, 6);
}

#[test]
fn record_that_does_not_match_does_not_block_its_key() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[(FILTER, "a||b"), ("share.ordering", "key")]);
    produce(&group, &["c key=k", "a key=k", "a key=k", "b key=k", "c key=k"]);
    let mut consumer = group.consumer("member");
    assert_eq!(acquire(&mut consumer), [1]);
    assert_eq!((group.stats().blocked, group.stats().ready), (2, 0));
    group.configure(&[(FILTER, "b")]);
    consumer.assert_idle();
    accept(&mut consumer, &[1]);
    assert_eq!(acquire(&mut consumer), [3]);
}

#[test]
fn expired_record_that_does_not_match_gets_no_dead_letter() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[("message.ttl.ms", "600000")], &[(FILTER, "$key = 'mine'")]);
    let mut letters = create_target(&group, &[ENABLE]).consumer("reader");
    let old = |key| NewRecord { timestamp: now_ms() - 700_000, key: Some(key), ..new_record(b"job") };
    group.produce_records(0, &[old(b"other"), old(b"mine"), old(b"other")]);
    group.produce_records(0, &[old(b"other")]);
    eventually("the records are finished without a consumer", || group.describe(0).start_offset == 4);
    let offsets: Vec<_> =
        letters.poll().iter().filter_map(|letter| letter.header("__dlq.errors.offset")).collect();
    assert_eq!(offsets, ["1"]);
}

#[test]
fn matching_records_of_aborted_transactions_are_skipped() {
    let broker = shared_broker();
    let settings = [(FILTER, "$value CONTAINS 'mine'"), ("share.isolation.level", "read_committed")];
    let group = ShareGroup::create(&broker, 1, &[], &settings);
    let producer = records::producer(broker.bootstrap(), &[("transactional.id", &group.topic)]);
    producer.init_transactions(TIMEOUT).unwrap();
    let begin = || {
        producer.begin_transaction().unwrap();
        for value in ["other", "mine", "other"] {
            records::send_with(&producer, &group.topic, &mut [Record::new(0, value.as_bytes().to_vec())]);
        }
    };
    begin();
    producer.abort_transaction(TIMEOUT).unwrap();
    begin();
    producer.commit_transaction(TIMEOUT).unwrap();
    let mut consumer = group.consumer("member");
    assert_eq!(acquire(&mut consumer), [5]);
    accept(&mut consumer, &[5]);
    assert_drained(&group, &mut consumer, 8);
}

#[test]
fn group_skips_hidden_records_and_receives_delivered_copies() {
    let broker = shared_broker();
    let topic = [("delay.enable", "true"), ("dedup.window.ms", "600000")];
    for settings in [&[][..], &[("share.ordering", "key")], &[("share.priority", "header")], &[(FILTER, "a")]]
    {
        let group = ShareGroup::create(&broker, 1, &topic, settings);
        produce(&group, &["a key=k x-delay=3600000", "a key=k x-msg-id=m", "a x-half=checkers"]);
        produce(&group, &["a key=k x-msg-id=m"]);
        let mut consumer = group.consumer("member");
        assert_eq!(acquire(&mut consumer), [1], "{settings:?}");
        accept(&mut consumer, &[1]);
        assert_drained(&group, &mut consumer, 4);
        produce(&group, &["a key=k x-delay=50"]);
        let copy = consumer.poll().remove(0);
        assert_eq!((copy.record.offset, copy.header("x-origin-offset").as_deref()), (5, Some("4")));
        accept(&mut consumer, &[5]);
        assert_drained(&group, &mut consumer, 6);
    }
}

#[test]
fn filter_and_key_order_survive_a_failover() {
    let mut nodes = start_cluster(&["default.replication.factor=3"]);
    let mut group = ShareGroup::create(&nodes[0], 1, &[], &[(FILTER, "a"), ("share.ordering", "key")]);
    produce(&group, &["b key=k", "a key=k", "b key=k", "a key=k", "a key=l", "b"]);
    let (leader, mut consumer) = (group.leader(0), group.consumer("member"));
    assert_eq!(consumer.poll_offsets(), [(1, 1), (4, 1)]);
    accept(&mut consumer, &[4]);
    let index = nodes.iter().position(|node| node.bootstrap() == leader).unwrap();
    nodes[index].kill();
    nodes[(index + 1) % 3].bootstrap().clone_into(&mut group.bootstrap);
    eventually("another node leads the partition", || group.leader(0) != leader);
    let mut consumer = group.consumer("member");
    assert_eq!(consumer.poll_offsets(), [(1, 2)]);
    accept(&mut consumer, &[1]);
    assert_eq!(consumer.poll_offsets(), [(3, 1)]);
}
