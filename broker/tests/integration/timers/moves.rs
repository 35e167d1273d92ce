//! Delayed records and deduplication while their partition moves between shards.

use testkit::moves::{move_to_next_shard, while_moving};
use testkit::{Broker, metrics};

use super::{DELAY_ENABLED, NEXT_HOUR, Topic};

const ONE_HOUR: (&str, &str) = ("dedup.window.ms", "3600000");

#[test]
fn delayed_records_are_delivered_once_and_canceled_ones_never() {
    let broker = Broker::spawn(&[]);
    let topic = Topic::create(&broker, &[DELAY_ENABLED, ONE_HOUR]);
    let expected: Vec<_> = (0..300).map(|number| format!("{number:03}")).collect();
    while_moving(&broker, &topic.name, 1, || {
        for (number, value) in expected.iter().enumerate() {
            let pending = topic.send(&[&format!("canceled {NEXT_HOUR}")]);
            topic.send(&[
                &format!("{value} x-delay={} x-msg-id={number}", number % 30),
                &format!("repeated x-msg-id={}", number / 2),
            ]);
            topic.send(&[&format!("command x-timer-cancel={pending}")]);
        }
    });
    let mut values = topic.values(expected.len());
    values.sort();
    assert_eq!(values, expected);
    assert_eq!(metrics::sum(&broker, "corelane_timer_index_rebuilds_total") as u64, 0);
}

#[test]
fn message_ids_move_with_the_partition_instead_of_being_loaded() {
    let broker = Broker::spawn(&[]);
    let topic = Topic::create(&broker, &[ONE_HOUR]);
    topic.send(&["first x-msg-id=1"]);
    // Only the leader's memory has the ID from now on.
    broker.cli().ok(&format!("topic trim {} --before 1 --yes", topic.name));
    for _ in 0..3 {
        move_to_next_shard(&broker, &topic.name, 0);
    }
    topic.send(&["repeated x-msg-id=1", "second x-msg-id=2"]);
    let values: Vec<_> = topic.read(1, 1).into_iter().map(|received| received.value).collect();
    assert_eq!(values, ["second"]);
}
