//! Deduplication by message ID.

use std::time::Duration;

use testkit::Broker;
use testkit::records::now_ms;
use testkit::share::{build_batch, new_record};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;

use super::{DELAY_ENABLED, Topic, records, set_up_before_due};

const ONE_HOUR: (&str, &str) = ("dedup.window.ms", "3600000");

#[test]
fn repeated_id_is_acknowledged_but_not_delivered_also_after_a_crash() {
    let mut broker = Broker::spawn(&[]);
    let topic = Topic::create(&broker, &[ONE_HOUR]);
    topic.send(&["a x-msg-id=1", "no-id", "same-batch x-msg-id=1", "empty x-msg-id=", "empty x-msg-id="]);
    assert_eq!(topic.send(&["next-batch x-msg-id=1", "b x-msg-id=2"]), 5);
    broker.kill();
    broker.restart();
    topic.send(&["restarted x-msg-id=2", "c x-msg-id=3", "restarted x-msg-id=1"]);
    assert_eq!(topic.values(6), ["a", "no-id", "empty", "empty", "b", "c"]);
}

#[test]
fn id_can_be_used_again_after_the_window_also_after_a_crash() {
    let mut broker = Broker::spawn(&[]);
    let topic = Topic::create(&broker, &[("dedup.window.ms", "200")]);
    for value in ["first", "second", "third"] {
        topic.send(&[&format!("{value} x-msg-id=1")]);
        std::thread::sleep(Duration::from_millis(250));
        if value == "second" {
            broker.kill();
            broker.restart();
        }
    }
    assert_eq!(topic.values(3), ["first", "second", "third"]);
}

#[test]
fn duplicates_keep_the_sequence_of_an_idempotent_producer() {
    let broker = Broker::spawn(&[]);
    let topic = Topic::create(&broker, &[ONE_HOUR]);
    let batch = |base_sequence, specs: &[&str]| {
        records(BatchBuilder::new(Codec::Gzip).producer(Producer { id: 7, epoch: 0, base_sequence }), specs)
    };
    let first = batch(0, &["a x-msg-id=1"]);
    assert_eq!([first.clone(), first].map(|batch| topic.try_send(batch)), [Ok(0), Ok(0)]);
    assert_eq!(topic.try_send(batch(1, &["again x-msg-id=1"])), Ok(1));
    topic.try_send(batch(9, &["out-of-order x-msg-id=2"])).unwrap_err();
    assert_eq!(topic.try_send(batch(2, &["b x-msg-id=2"])), Ok(2));
    assert_eq!(topic.values(2), ["a", "b"]);
}

#[test]
fn concurrent_producers_deliver_each_id_once() {
    let broker = Broker::spawn(&[]);
    let topic = Topic::create(&broker, &[ONE_HOUR]);
    let send_all = || (0..50).for_each(|id| _ = topic.send(&[&format!("{id} x-msg-id={id}")]));
    std::thread::scope(|scope| (0..4).for_each(|_| _ = scope.spawn(send_all)));
    assert_eq!(topic.values(50), (0..50).map(|id| id.to_string()).collect::<Vec<_>>());
}

#[test]
fn resent_delayed_record_has_one_timer_which_either_offset_cancels() {
    let broker = Broker::spawn(&[]);
    let topic = set_up_before_due(2_000, |delay_ms| {
        let topic = Topic::create(&broker, &[ONE_HOUR, DELAY_ENABLED]);
        let kept = format!("kept x-msg-id=1 x-delay={}", delay_ms + 100);
        let canceled = format!("canceled x-msg-id=2 x-delay={delay_ms}");
        topic.send(&[&canceled, &canceled, &kept]);
        topic.try_cancel(&["- x-timer-cancel=1 x-msg-id=2"])?;
        topic.send(&[&kept]);
        topic.send(&[&format!("last x-delay={}", delay_ms + 200)]);
        Some(topic)
    });
    assert_eq!(topic.values(2), ["kept", "last"]);
}

#[test]
fn future_timestamp_does_not_revive_expired_ids_after_a_crash() {
    let mut broker = Broker::spawn(&[]);
    let topic = Topic::create(&broker, &[ONE_HOUR]);
    for (id, minutes) in [("ahead", 10), ("expired", -61)] {
        let (headers, timestamp) = ([("x-msg-id", Some(id.as_bytes()))], now_ms() + minutes * 60_000);
        let record = NewRecord { timestamp, headers: &headers, ..new_record(id.as_bytes()) };
        topic.try_send(build_batch(Codec::None, &[record])).unwrap();
    }
    broker.kill();
    broker.restart();
    topic.send(&["new x-msg-id=expired"]);
    assert_eq!(topic.values(2), ["ahead", "expired", "new"]);
}
