//! The operations and policies that only AMQP queues use.

use super::Harness;
use crate::limits::POISON_REDELIVERIES;
use crate::{DeadReason, DeliveryOrder, Departure, Outcome, Policy};

fn harness(order: DeliveryOrder, levels: impl IntoIterator<Item = u8>) -> Harness {
    let mut h = Harness::new(Policy {
        order,
        lock_duration_ms: Policy::NO_EXPIRY,
        delivery_limit: Policy::NO_DELIVERY_LIMIT,
        locks_max: u64::MAX,
        remembers_dead: false,
        ..Policy::default()
    });
    h.append(levels.into_iter().map(|level| (None, level)));
    h
}

#[test]
fn record_without_limits_neither_expires_nor_dies_nor_becomes_a_suspect() {
    let mut h = harness(DeliveryOrder::Offset, [0; 3]);
    assert_eq!(h.fetch("a", 1), [0]);
    h.advance(1 << 50);
    for _ in 0..70_000 {
        assert_eq!(h.fetch("a", 2), [1, 2]);
        h.acknowledge("a", 1..3, Outcome::Release);
    }
}

/// Delivers and accepts all ready records. Checks that a peek predicts their order.
fn drain(h: &mut Harness) -> Vec<i64> {
    let mut offsets = h.fetch("a", 1);
    let predicted: Vec<_> = h.queue.ready_records().map(|(offset, _)| offset).collect();
    while let more @ [_, ..] = &h.fetch("a", 100)[..] {
        offsets.extend(more);
    }
    assert_eq!(offsets[1..], predicted);
    h.queue.settle_held("a", 0..i64::MAX, Outcome::Accept, 0);
    offsets
}

#[test]
fn poison_record_moves_behind_the_backlog_but_not_behind_later_records() {
    let mut h = harness(DeliveryOrder::Quorum, [0; 3]);
    for _ in 0..=POISON_REDELIVERIES {
        assert_eq!(h.fetch("a", 1), [0]);
        h.queue.remove_consumer("a", Departure::Closed, 0);
    }
    h.commit(false);
    h.append_plain(2);
    assert_eq!(drain(&mut h), [1, 2, 0, 3, 4]);
    h.fail_over();
    assert_eq!(h.fetch("a", 1), [0]);
    h.acknowledge("a", 0..1, Outcome::Release);
    assert_eq!(drain(&mut h), [1, 2, 3, 4, 0]);
}

#[test]
fn quorum_order_redelivers_whole_batches_in_the_order_of_their_return() {
    let mut h = harness(DeliveryOrder::Quorum, [0; 5]);
    assert_eq!(h.fetch("a", 4), [0, 1, 2, 3]);
    h.append([(None, 1)]);
    for delivery_limit in [5, 4, 4] {
        h.acknowledge("a", 2..4, Outcome::Release);
        h.acknowledge("a", 0..2, Outcome::Release);
        h.queue.set_policy(Policy { delivery_limit, ..h.policy.clone() });
        assert_eq!(h.fetch("a", 4), [2, 3, 0, 1]);
    }
    h.queue.set_policy(h.policy.clone());
    h.queue.remove_consumer("a", Departure::Closed, 0);
    assert_eq!(h.fetch("b", 4), [2, 3, 0, 1]);
}

#[test]
fn quorum_order_gives_every_third_turn_to_the_oldest_record() {
    let mut h = harness(DeliveryOrder::Quorum, [0, 0, 1, 1, 1, 1, 1, 1, 1, 0]);
    assert_eq!(drain(&mut h), [2, 3, 0, 4, 5, 1, 6, 7, 8, 9]);
}

#[test]
fn queue_with_256_levels_keeps_its_order_across_failovers() {
    let mut h = harness(DeliveryOrder::Priority, [1, 248, 254, 5, 249, 255, 3]);
    h.log = h.log[0].1.iter().map(|record| (record.offset..record.offset + 1, vec![*record])).collect();
    h.queue.set_level_count(256);
    assert_eq!([h.fetch("b", 1), h.fetch("b", 1)], [[5], [2]]);
    h.acknowledge("b", 5..6, Outcome::Accept);
    h.commit(false);
    h.acknowledge("b", 2..3, Outcome::Release);
    assert_eq!(drain(&mut h), [2, 4, 1, 3, 6, 0]);
    h.fail_over();
    assert_eq!(drain(&mut h), [2, 4, 1, 3, 6, 0]);
    h.fail_over();
    h.commit(true);
    h.fail_over();
    assert_eq!(drain(&mut h), [2, 4, 1, 3, 6, 0]);
}

#[test]
fn ttl_history_is_stored_and_never_shortens_a_time_at_its_limit() {
    let mut h = harness(DeliveryOrder::Offset, [0; 100]);
    assert_eq!(h.queue.ttl_ms_at(0), None);
    h.queue.set_ttl(5, i64::MAX);
    (10..90).for_each(|offset| h.queue.set_ttl(offset, offset));
    h.commit(false);
    h.fail_over();
    assert_eq!(
        [0, 10, 80, 99].map(|offset| h.queue.ttl_ms_at(offset).unwrap()),
        [i64::MAX, i64::MAX, 80, 89]
    );
}

#[test]
fn lock_without_expiry_forgets_settled_ranges() {
    let mut h = harness(DeliveryOrder::Offset, vec![0; 20_001]);
    assert_eq!(h.fetch("a", 1), [0]);
    for consumer in ["b", "a"].into_iter().cycle().take(20_000) {
        let offset = h.fetch(consumer, 1)[0];
        h.queue.settle_held(consumer, 1..offset + 1, Outcome::Accept, 0);
    }
    assert!(h.queue.memory_bytes() < 8 << 10, "{}", h.queue.memory_bytes());
    h.queue.remove_consumer("a", Departure::Closed, 0);
    assert_eq!(h.fetch("b", 10), [0]);
}

#[test]
fn purge_keeps_acquired_records_and_survives_a_failover() {
    for order in [DeliveryOrder::Offset, DeliveryOrder::Priority] {
        let mut h = harness(order, [2, 2, 0, 1]);
        assert_eq!(h.fetch("a", 2), [0, 1]);
        h.acknowledge("a", 0..1, Outcome::Release);
        h.commit(false);
        h.append_plain(5);
        h.queue.purge(9);
        h.commit(false);
        h.fail_over();
        h.append_plain(1);
        assert_eq!([h.fetch("a", 1), h.fetch("a", 10)], [[1], [9]]);
    }
}

#[test]
fn ready_records_are_listed_in_delivery_order() {
    let mut h = harness(DeliveryOrder::Priority, [0, 2, 1, 2, 0]);
    assert_eq!(h.fetch("a", 1), [1]);
    assert!(!h.queue.is_ready(1, 2) && h.queue.is_ready(0, 0));
    h.acknowledge("a", 1..2, Outcome::Release);
    assert_eq!(h.queue.ready_records().collect::<Vec<_>>(), [(1, 1), (3, 0), (2, 0), (0, 0), (4, 0)]);
}

#[test]
fn overflow_waits_for_its_dead_letter_across_a_failover() {
    let mut h = harness(DeliveryOrder::Offset, [0; 3]);
    h.policy.has_dead_letter_target = true;
    h.queue.set_policy(h.policy.clone());
    assert_eq!(h.fetch("a", 1), [0]);
    assert_eq!([0, 1].map(|offset| h.queue.give_up_waiting(offset, DeadReason::Overflow)), [false, true]);
    h.commit(false);
    h.fail_over();
    let letters: Vec<_> =
        h.queue.dead_letters_within(0..3).map(|letter| (letter.offset, letter.reason)).collect();
    assert_eq!(letters, [(1, DeadReason::Overflow)]);
    h.queue.finish_dead_letters(0..3);
    assert!(!h.queue.has_dead_letters());
    assert_eq!(h.fetch("a", 10), [0, 2]);
}

#[test]
fn unfinished_ranges_end_before_the_first_omitted_record() {
    let mut h = harness(DeliveryOrder::Priority, [0, 1, 1, 1, 0, 1, 0, 1]);
    assert_eq!(h.fetch("a", 10), [1, 2, 3, 5, 7]);
    h.queue.settle_held("a", 2..8, Outcome::Accept, 0);
    assert_eq!(h.queue.unfinished_ranges(10), (vec![0..2, 4..5, 6..7], 8));
    assert_eq!(h.queue.unfinished_ranges(2), (vec![0..2, 4..5], 6));
}
