use broker_metadata::messaging::queue::Overflow;
use wire::amqp::properties::Properties;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;

use super::*;
use crate::dead_letter::DeathReason;
use crate::limits::{IMMEDIATE_DELIVERY_MS, MEMORY_QUEUE_PRODUCERS_MAX, RETAINED_MESSAGE_BYTES};
use crate::message::tests::{message, queue};

const HOLDER: HolderId = HolderId(1);

fn entry(body: &str, properties: Properties<'_>) -> Entry {
    let mut queue = queue("replies");
    queue.settings.priority_max = 5;
    Entry::new(&message(body, properties), &queue, 0)
}

fn push(list: &mut MessageList, bodies: &[&str]) {
    for body in bodies {
        list.push(entry(body, Properties::default()));
    }
}

/// Takes all messages, and returns their bodies, with `!` after a redelivered one.
fn take(list: &mut MessageList, now_ms: i64) -> String {
    let text = |stored: &StoredMessage| {
        String::from_utf8_lossy(&stored.message.body).into_owned()
            + if stored.is_redelivered { "!" } else { "" }
    };
    list.take(HOLDER, u32::MAX, usize::MAX, now_ms).iter().map(text).collect()
}

#[test]
fn requeued_messages_return_to_their_place_within_their_priority() {
    let mut list = MessageList::default();
    push(&mut list, &["a", "b", "c"]);
    assert_eq!(take(&mut list, 0), "abc");
    push(&mut list, &["d"]);
    list.push(entry("e", Properties { priority: Some(1), ..Properties::default() }));
    list.settle(HolderId(2), 0..3, Settlement::Acknowledge);
    list.settle(HOLDER, 2..3, Settlement::Undelivered);
    list.settle(HOLDER, 0..1, Settlement::Requeue);
    assert_eq!(take(&mut list, 0), "ea!cd");
    list.settle(HOLDER, 0..5, Settlement::Acknowledge);
    assert_eq!((list.depth(), list.retained_bytes()), (Depth::default(), 0));
}

#[test]
fn message_expires_at_the_head_or_at_delivery() {
    let mut list = MessageList::default();
    list.settings.message_ttl_ms = Some(100);
    push(&mut list, &["a"]);
    list.push(entry("b", Properties { expiration: Some(b"10"), ..Properties::default() }));
    assert_eq!((list.trim(50, 10), list.depth().ready), (Some(100), 2));
    assert_eq!(take(&mut list, 50), "a");
    list.settle(HOLDER, 0..1, Settlement::Requeue);
    assert_eq!((list.trim(100, 10), list.counters.dropped, list.retained_bytes()), (None, 2, 0));
}

#[test]
fn only_a_waiting_consumer_receives_a_message_without_time_to_live() {
    let mut list = MessageList::default();
    list.settings.message_ttl_ms = Some(0);
    push(&mut list, &["a"]);
    list.has_demand = true;
    push(&mut list, &["b"]);
    assert_eq!(list.trim(1, 10), Some(IMMEDIATE_DELIVERY_MS));
    assert_eq!(take(&mut list, 1), "b");
    list.settle(HOLDER, 1..2, Settlement::Requeue);
    push(&mut list, &["c"]);
    list.has_demand = false;
    assert_eq!((list.trim(1, 10), list.counters.dropped), (None, 3));
}

#[test]
fn limits_admit_a_prefix_of_a_batch() {
    let mut list = MessageList::default();
    let entries = ["aa", "bb", "cc"].map(|body| entry(body, Properties::default()));
    list.settings.length_max = Some(2);
    assert_eq!(list.admits(&entries, usize::MAX), 3);
    assert_eq!(list.admits(&entries, 2 * RETAINED_MESSAGE_BYTES), 1);
    list.settings.overflow = Overflow::RejectPublish;
    assert_eq!(list.admits(&entries, usize::MAX), 2);
    list.settings.bytes_max = Some(3);
    assert_eq!(list.admits(&entries, usize::MAX), 1);
}

#[test]
fn dead_letters_occupy_memory_until_they_are_done() {
    let mut list = MessageList::default();
    (list.settings.length_max, list.settings.dead_letter_exchange) = (Some(1), Some("dead".into()));
    push(&mut list, &["a", "b", "c", "d"]);
    assert_eq!(list.trim(0, 10), None);
    assert_eq!(list.purge(), 1);
    assert_eq!(list.take_new_dead_letters(), Some(0..3));
    list.finish_dead_letters(1..2);
    assert_eq!(list.depth().dead_letters_waiting, 2);
    assert!(list.retained_bytes() > 2 * RETAINED_MESSAGE_BYTES);
    let summary: Vec<_> =
        list.dead_letters.values().map(|(message, reason)| (message.body[0], *reason)).collect();
    assert_eq!(summary, [(b'a', DeathReason::MaxLength), (b'c', DeathReason::MaxLength)]);
    list.finish_dead_letters(0..3);
    assert_eq!((list.retained_bytes(), list.counters.dead_lettered), (0, 3));
}

#[test]
fn repeated_batches_of_recent_producers_are_recognized() {
    let batch = |id, epoch, base_sequence| {
        let mut builder = BatchBuilder::new(Codec::None).producer(Producer { id, epoch, base_sequence });
        builder.push(&NewRecord::default());
        builder.push(&NewRecord::default());
        Batches::new(builder.build().unwrap()).next().unwrap().unwrap().header
    };
    let mut producers = Producers::default();
    producers.record(&batch(0, 1, i32::MAX));
    assert_eq!(producers.is_duplicate(&batch(0, 1, i32::MAX)), Ok(true));
    assert_eq!(producers.is_duplicate(&batch(0, 1, 1)), Ok(false));
    assert_eq!(producers.is_duplicate(&batch(0, 2, 0)), Ok(false));
    assert_eq!(producers.is_duplicate(&batch(0, 1, 3)), Err(ErrorCode::OutOfOrderSequenceNumber));
    assert_eq!(producers.is_duplicate(&batch(0, 0, 1)), Err(ErrorCode::InvalidProducerEpoch));
    for id in 1..=MEMORY_QUEUE_PRODUCERS_MAX as i64 {
        producers.record(&batch(id, 0, 0));
    }
    assert_eq!(producers.is_duplicate(&batch(0, 1, i32::MAX)), Ok(false));
    assert_eq!(producers.is_duplicate(&batch(1, 0, 0)), Ok(true));
}

#[test]
fn arbitrary_operations_account_for_every_message() {
    use Settlement::{Acknowledge, Reject, Requeue, Undelivered};
    for seed in 0..50 {
        println!("seed {seed}");
        let (mut random, mut list) = (fastrand::Rng::with_seed(seed), MessageList::default());
        let (mut purged, mut forwarded) = (0, None);
        for now_ms in 0..400 {
            let holder = HolderId(random.u64(..3));
            match random.u8(..16) {
                0..5 => {
                    let expiration =
                        random.choice([None, None, Some(&b"200"[..]), Some(b"-1"), Some(b"x")]).unwrap();
                    let properties =
                        Properties { expiration, priority: Some(random.u8(..8)), ..Properties::default() };
                    list.push(entry(&"x".repeat(random.usize(..9)), properties));
                }
                5..8 => drop(list.take(holder, random.u32(..4), random.usize(..100), now_ms)),
                8..11 => {
                    let settlement = random.choice([Acknowledge, Reject, Requeue, Undelivered]).unwrap();
                    list.settle(holder, random.i64(-50..100)..random.i64(-1..200), settlement);
                }
                11 => purged += list.purge(),
                12 => {
                    list.has_demand = random.bool();
                    list.settings.length_max = random.bool().then(|| random.u64(..5));
                    list.settings.dead_letter_exchange = random.bool().then(|| "dead".into());
                }
                13 => _ = list.trim(now_ms, 3),
                _ => match forwarded.take() {
                    Some(numbers) => list.finish_dead_letters(numbers),
                    None => forwarded = list.take_new_dead_letters(),
                },
            }
            list.check_invariants();
            let (depth, counters) = (list.depth(), list.counters);
            let kept = depth.ready + depth.unacknowledged + depth.dead_letters_waiting;
            let finished = counters.acknowledged + counters.dropped + counters.dead_lettered + purged;
            assert_eq!(kept + finished, counters.published);
        }
    }
}
