//! Share groups while their partition moves between shards.

use std::time::Duration;

use testkit::moves::{move_to_next_shard, while_moving};
use testkit::records::TIMEOUT;
use testkit::share::*;
use testkit::{Broker, eventually, metrics};
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::NewRecord;
use wire::kafka::describe_share_group_offsets::{
    DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequestGroup,
};

use super::dead_letters::{ENABLE, create_target};

/// Fetches once, and returns the offsets. A move must not be visible as an error.
fn fetch(consumer: &mut ShareConsumer, max_wait: Duration) -> Vec<i64> {
    let response = consumer.fetch(max_wait);
    let has_error = response.error_code != 0 || partitions(&response).any(|it| it.error_code != 0);
    assert!(!has_error, "{response:?}");
    delivered(&response).iter().map(|it| it.record.offset).collect()
}

#[test]
fn waiting_fetch_follows_the_partition() {
    let broker = Broker::spawn(&[]);
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    let mut consumer = group.consumer("member");
    consumer.assert_idle();
    std::thread::scope(|scope| {
        let fetched = scope.spawn(move || fetch(&mut consumer, TIMEOUT));
        for _ in 0..3 {
            metrics::wait_for(&broker, "corelane_fetches_parked", 1.0);
            move_to_next_shard(&broker, &group.topic, 0);
        }
        group.produce(0, 1);
        assert_eq!(fetched.join().unwrap(), [0]);
    });
}

#[test]
fn locks_delivery_counts_and_key_order_move_with_the_partition() {
    let broker = Broker::spawn(&[]);
    let group = ShareGroup::create(&broker, 1, &[], &[("share.ordering", "key")]);
    let step = || NewRecord { key: Some(b"order"), ..new_record(b"step") };
    group.produce_records(0, &[step(), step()]);
    let (mut first, mut second) = (group.consumer("first"), group.consumer("second"));
    assert_eq!(first.poll_offsets(), [(0, 1)]);
    move_to_next_shard(&broker, &group.topic, 0);
    second.assert_idle();
    assert_eq!(first.acknowledge(0..=0, RELEASE), ErrorCode::None);
    assert_eq!(second.poll_offsets(), [(0, 2)]);
    move_to_next_shard(&broker, &group.topic, 0);
    first.assert_idle();
    assert_eq!(second.acknowledge(0..=0, ACCEPT), ErrorCode::None);
    assert_eq!(second.poll_offsets(), [(1, 1)]);
    move_to_next_shard(&broker, &group.topic, 0);
    second.close();
    assert_eq!(first.poll_offsets(), [(1, 2)]);
}

#[test]
fn queue_is_described_during_its_moves() {
    let broker = Broker::spawn(&[]);
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    group.produce(0, 3);
    let mut consumer = group.consumer("member");
    assert_eq!(consumer.poll().len(), 3);
    assert_eq!(consumer.acknowledge(0..=0, ACCEPT), ErrorCode::None);
    let request = DescribeShareGroupOffsetsRequest {
        groups: vec![DescribeShareGroupOffsetsRequestGroup {
            group_id: group.name.as_str().into(),
            topics: None,
        }],
    };
    while_moving(&broker, &group.topic, 1, || {
        for _ in 0..200 {
            let response = group.call_coordinator(1, &request);
            let described = &response.groups[0].topics[0].partitions[0];
            assert_eq!((described.error_code, described.start_offset), (0, 1));
        }
    });
}

#[test]
fn each_record_is_delivered_once_and_dead_letters_are_written_once() {
    const RECORDS: i64 = 400;
    let broker = Broker::spawn(&[]);
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    let target = create_target(&group, &[ENABLE]);
    group.produce(0, RECORDS as usize);
    let mut consumer = group.consumer("member").limited_to(1);
    while_moving(&broker, &group.topic, 1, || {
        for offset in 0..RECORDS {
            assert_eq!(consumer.poll_offsets(), [(offset, 1)]);
            let outcome = if offset % 4 == 0 { REJECT } else { ACCEPT };
            assert_eq!(consumer.acknowledge(offset..=offset, outcome), ErrorCode::None, "offset {offset}");
        }
    });
    let (mut reader, mut letters) = (target.consumer("reader"), Vec::new());
    eventually("all dead letters arrive", || {
        let sources = reader.poll().into_iter().map(|letter| letter.header("__dlq.errors.offset").unwrap());
        letters.extend(sources.map(|offset| offset.parse::<i64>().unwrap()));
        letters.len() as i64 >= RECORDS / 4
    });
    letters.sort_unstable();
    assert_eq!(letters, (0..RECORDS).step_by(4).collect::<Vec<_>>());
}
