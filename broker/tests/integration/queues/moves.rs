//! Share groups while their partition moves between shards.

use std::collections::BTreeSet;
use std::time::Duration;

use testkit::moves::{move_to_next_shard, while_moving};
use testkit::records::TIMEOUT;
use testkit::share::*;
use testkit::{Broker, eventually, metrics};
use wire::kafka::ErrorCode;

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
fn confirmed_acknowledgements_are_final_and_dead_letters_are_written_once() {
    const RECORDS: i64 = 400;
    let broker = Broker::spawn(&[]);
    let group = ShareGroup::create(&broker, 1, &[], &[("share.delivery.count.limit", "10")]);
    let target = create_target(&group, &[ENABLE]);
    group.produce(0, RECORDS as usize);
    let (mut consumer, mut confirmed) = (group.consumer("member").limited_to(1), BTreeSet::new());
    while_moving(&broker, &group.topic, 1, || {
        loop {
            let Some(&offset) = fetch(&mut consumer, Duration::from_millis(200)).first() else {
                if group.describe(0).start_offset == RECORDS {
                    break;
                }
                continue;
            };
            assert!(!confirmed.contains(&offset), "offset {offset} is delivered after its acknowledgement");
            match consumer.acknowledge(offset..=offset, if offset % 4 == 0 { REJECT } else { ACCEPT }) {
                ErrorCode::None => _ = confirmed.insert(offset),
                // The move has released the lock.
                ErrorCode::InvalidRecordState => {}
                code => panic!("offset {offset}: {code:?}"),
            }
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
