//! One test per rule of the state machine.

use super::*;
use crate::limits::{BLOCKED_RECORDS_MAX, DEAD_RECORDS_MAX, ISOLATION_MS_MAX};
use crate::{DeadLetter, DeadReason, DeliveryOrder, Departure, DiscardCause, Readiness, Transfer};

const NONE: [i64; 0] = [];

fn with_records(policy: Policy, count: usize) -> Harness {
    let mut harness = Harness::new(policy);
    harness.append_plain(count);
    harness
}

fn ordered(order: DeliveryOrder) -> Harness {
    Harness::new(Policy { order, ..Policy::default() })
}

#[test]
fn one_held_record_does_not_stop_the_others() {
    let mut h = Harness::new(Policy::default());
    (0..500).for_each(|_| h.append_plain(100));
    assert_eq!(h.fetch("slow", 1), [0]);
    for first in (1..49_001).step_by(500) {
        assert_eq!(h.fetch("fast", 500).len(), 500);
        h.acknowledge("fast", first..first + 500, Outcome::Accept);
    }
    assert_eq!((h.queue.start_offset(), h.queue.depth(h.log_end()).ready), (0, 999));
}

#[test]
fn lock_limit_counts_acquired_records() {
    let mut h = with_records(Policy { locks_max: 3, ..Policy::default() }, 10);
    assert_eq!(h.fetch("a", 10), [0, 1, 2]);
    assert_eq!(h.queue.readiness("b", h.horizon()), Readiness::Empty);
    h.acknowledge("a", 1..2, Outcome::Accept);
    assert_eq!(h.fetch("b", 10), [3]);
}

#[test]
fn invalid_acknowledgements_change_nothing() {
    let mut h = with_records(Policy::default(), 10);
    assert_eq!((h.fetch("a", 4).len(), h.fetch("b", 2).len()), (4, 2));
    h.acknowledge("a", 2..3, Outcome::Accept);
    let before = h.queue.depth(10);
    for (offsets, first_bad) in [(3..5, 4), (1..3, 2), (6..7, 6), (50..51, 50)] {
        let acknowledgements =
            [0..1, offsets].map(|offsets| Acknowledgement { offsets, outcome: Outcome::Accept });
        assert_eq!(h.queue.acknowledge("a", &acknowledgements, 0), Err(NotAcquired { offset: first_bad }));
    }
    assert_eq!(h.queue.depth(10), before);
}

#[test]
fn expired_lock_redelivers_and_rejects_the_late_acknowledgement() {
    let mut h = with_records(Policy::default(), 2);
    h.fetch("a", 2);
    h.advance(29_999);
    h.acknowledge("a", 1..2, Outcome::Renew);
    h.advance(101);
    assert!(h.try_acknowledge("a", 0..1, Outcome::Accept).is_err());
    assert_eq!(h.fetch_ranges("b", 9), [AcquiredRange { offsets: 0..1, delivery_count: 2 }]);
    h.acknowledge("a", 1..2, Outcome::Accept);
}

#[test]
fn backoff_follows_the_list_and_repeats_its_last_delay() {
    let mut h = with_records(Policy { backoff_ms: vec![1_000, 5_000], ..Policy::default() }, 1);
    for delay_ms in [1_000, 5_000, 5_000] {
        assert_eq!(h.fetch("a", 1), [0]);
        h.acknowledge("a", 0..1, Outcome::Release);
        h.advance(delay_ms - 1);
        assert_eq!(h.fetch("a", 1), NONE);
        h.advance(101);
    }
}

#[test]
fn backoff_survives_a_failover_and_a_clock_jump_cannot_extend_it() {
    let mut h = with_records(Policy { backoff_ms: vec![10_000], ..Policy::default() }, 1);
    h.fetch("a", 1);
    h.acknowledge("a", 0..1, Outcome::Release);
    h.commit(false);
    h.fail_over_at(Clock { wall_ms: WALL_START_MS - 86_400_000, ..h.clock() });
    h.advance(9_000);
    assert_eq!(h.fetch("a", 1), NONE);
    h.advance(1_200);
    assert_eq!(h.fetch_ranges("a", 1), [AcquiredRange { offsets: 0..1, delivery_count: 2 }]);
}

#[test]
fn only_a_lost_consumer_causes_backoff() {
    let mut h = with_records(Policy { backoff_ms: vec![10_000], ..Policy::default() }, 2);
    assert_eq!((h.fetch("lost", 1), h.fetch("closed", 1)), (vec![0], vec![1]));
    h.queue.remove_consumer("lost", Departure::Lost, 0);
    h.queue.remove_consumer("closed", Departure::Closed, 0);
    assert_eq!(h.fetch("a", 9), [1]);
}

#[test]
fn canceled_delivery_is_not_counted() {
    let mut h = with_records(Policy::default(), 3);
    let ranges = h.fetch_ranges("a", 3);
    h.queue.cancel("a", &ranges);
    assert_eq!(h.fetch_ranges("b", 3), ranges);
}

#[test]
fn poison_record_dies_without_its_neighbors() {
    let mut h = with_records(Policy::default(), 10);
    let mut accepted = Vec::new();
    while let records @ [_, ..] = h.fetch("a", 100).as_slice() {
        if records.contains(&4) {
            h.queue.remove_consumer("a", Departure::Lost, 0);
        } else {
            for &offset in records {
                h.acknowledge("a", offset..offset + 1, Outcome::Accept);
            }
            accepted.extend_from_slice(records);
        }
    }
    assert_eq!(accepted, [0, 1, 2, 3, 5, 6, 7, 8, 9]);
    assert_eq!(h.queue.depth(10).dead, 1);
}

#[test]
fn one_busy_consumer_is_drained_for_a_suspect() {
    let mut h = with_records(Policy::default(), 10);
    assert_eq!((h.fetch("a", 1), h.fetch("b", 1)), (vec![0], vec![1]));
    for _ in 0..3 {
        assert_eq!(h.fetch("c", 1), [2]);
        h.acknowledge("c", 2..3, Outcome::Release);
    }
    assert_eq!((h.fetch("a", 1), h.fetch("b", 1)), (vec![], vec![3]));
    assert_eq!(h.queue.readiness("a", h.horizon()), Readiness::Excluded);
    h.acknowledge("a", 0..1, Outcome::Accept);
    assert_eq!((h.fetch("a", 5), h.fetch("a", 5)), (vec![2], vec![]));
}

#[test]
fn slow_record_and_slow_suspect_stop_their_consumer_only_briefly() {
    let mut h = with_records(Policy::default(), 10);
    assert_eq!(h.fetch("pool", 1), [0]);
    for _ in 0..3 {
        assert_eq!(h.fetch("pool", 1), [1]);
        h.acknowledge("pool", 1..2, Outcome::Release);
    }
    for expected in [vec![1], vec![2, 3]] {
        assert_eq!(h.fetch("pool", 2), NONE);
        h.advance(ISOLATION_MS_MAX);
        assert_eq!(h.fetch("pool", 2), expected);
    }
}

#[test]
fn revived_record_keeps_its_place_among_its_key() {
    let mut h = ordered(DeliveryOrder::Key);
    h.append([(Some(1), 0); 2]);
    for offset in 0..2 {
        h.commit(false);
        assert_eq!(h.fetch("a", 9), [offset]);
        h.acknowledge("a", offset..offset + 1, Outcome::Reject);
    }
    h.queue.revive(0..i64::MAX);
    assert_eq!(h.fetch("a", 9), [0]);
    h.acknowledge("a", 0..1, Outcome::Accept);
    h.commit(false);
    assert_eq!(h.fetch("a", 9), [1]);
}

#[test]
fn scan_that_began_before_key_order_does_not_cancel_the_rescan() {
    let mut h = ordered(DeliveryOrder::Offset);
    h.append([(Some(1), 0); 2]);
    h.append([(None, 0)]);
    assert_eq!(h.fetch("a", 1), [0]);
    h.queue.set_policy(Policy { order: DeliveryOrder::Key, ..Policy::default() });
    assert!(!h.queue.scan(2, 2..3, BatchContent::Opaque));
    assert_eq!(h.fetch("b", 9), [2]);
}

#[test]
fn mass_failure_is_retried_a_minute_later() {
    let mut h =
        with_records(Policy { delivery_limit: 1, dead_letters_per_minute_max: 2, ..Policy::default() }, 5);
    h.fetch("a", 5);
    h.acknowledge("a", 0..4, Outcome::Release);
    h.acknowledge("a", 4..5, Outcome::Reject);
    assert_eq!((h.queue.depth(5).dead, h.queue.depth(5).in_backoff), (3, 2));
    h.advance(60_100);
    assert_eq!(h.fetch_ranges("a", 5), [AcquiredRange { offsets: 2..4, delivery_count: 1 }]);
}

#[test]
fn transfer_survives_a_failover_and_the_deletion_of_its_source() {
    let mut h = with_records(Policy { has_dead_letter_target: true, ..Policy::default() }, 3);
    h.fetch("a", 3);
    h.acknowledge("a", 0..2, Outcome::Reject);
    let sources = std::iter::once(0..1).collect();
    let transfer =
        Transfer { topic: [7; 16], partition: 1, producer_id: 1 << 62, producer_epoch: 3, sources };
    h.queue.begin_transfer(transfer.clone());
    h.commit(false);
    h.fail_over();
    h.queue.advance_log_start(3);
    assert_eq!((h.queue.transfer(), h.queue.counters().deleted), (Some(&transfer), 1));
    let letter = |offset| DeadLetter { offset, delivery_count: 1, reason: DeadReason::Rejected };
    assert_eq!(h.queue.dead_letters(10), [letter(0)]);
    h.queue.complete_transfer();
    assert_eq!((h.queue.dead_letters(10), h.queue.start_offset()), (vec![letter(1)], 1));
}

#[test]
fn most_recent_dead_records_can_be_revived() {
    let count = DEAD_RECORDS_MAX + 5;
    let mut h = with_records(Policy { locks_max: count, ..Policy::default() }, count as usize);
    h.fetch("a", count);
    h.acknowledge("a", 0..count as i64, Outcome::Reject);
    h.commit(false);
    h.fail_over();
    assert_eq!(h.queue.revive(0..i64::MAX), DEAD_RECORDS_MAX);
    assert_eq!(h.fetch_ranges("a", count), [AcquiredRange { offsets: 5..count as i64, delivery_count: 1 }]);
}

#[test]
fn discarded_records_are_reported_by_offset() {
    let mut h = with_records(Policy::default(), 6);
    h.fetch("a", 6);
    h.acknowledge("a", 3..5, Outcome::Reject);
    h.acknowledge("a", 1..2, Outcome::Reject);
    assert_eq!(h.queue.revivable_offsets().collect::<Vec<_>>(), [4, 3, 1]);
}

#[test]
fn each_discard_is_reported_once_with_its_cause() {
    let mut h = with_records(Policy { delivery_limit: 1, ..Policy::default() }, 11);
    h.fetch("a", 4);
    h.acknowledge("a", 0..1, Outcome::Accept);
    h.acknowledge("a", 1..3, Outcome::Reject);
    h.acknowledge("a", 3..4, Outcome::Release);
    h.queue.advance_log_start(7);
    h.queue.purge(11);
    let expected = [
        (DiscardCause::Purged, 4),
        (DiscardCause::Deleted, 3),
        (DiscardCause::Dead(DeadReason::DeliveryLimit), 1),
        (DiscardCause::Dead(DeadReason::Rejected), 2),
    ];
    assert_eq!(std::iter::from_fn(|| h.queue.take_discarded()).collect::<Vec<_>>(), expected);
}

#[test]
fn key_waits_for_the_commit_of_its_previous_record() {
    let mut h = ordered(DeliveryOrder::Key);
    h.append([Some(1), Some(2), Some(1), None, None, Some(2)].map(|key| (key, 0)));
    assert_eq!(h.fetch("a", 9), [0, 1, 3, 4]);
    h.acknowledge("a", 0..1, Outcome::Accept);
    h.acknowledge("a", 1..2, Outcome::Release);
    assert_eq!(h.fetch("b", 9), [1]);
    h.commit(false);
    assert_eq!(h.fetch("b", 9), [2]);
    h.fail_over();
    assert_eq!(h.fetch("c", 9), [1, 2, 3, 4]);
}

#[test]
fn scanning_stops_at_the_limit_of_blocked_records() {
    let mut h = ordered(DeliveryOrder::Key);
    h.append(vec![(Some(1), 0); BLOCKED_RECORDS_MAX as usize + 1]);
    h.append([(Some(2), 0)]);
    assert_eq!((h.fetch("a", 9), h.queue.blocking_offset()), (vec![0], Some(0)));
}

#[test]
fn highest_priority_is_delivered_first_also_after_a_failover() {
    let mut h = ordered(DeliveryOrder::Priority);
    h.append([0, 9, 5].map(|level| (None, level)));
    h.append([9, 0, 5].map(|level| (None, level)));
    assert_eq!(h.fetch("a", 9), [1, 3]);
    h.acknowledge("a", 1..2, Outcome::Accept);
    h.commit(false);
    h.fail_over();
    assert_eq!([(); 4].map(|()| h.fetch("a", 9)), [vec![3], vec![2, 5], vec![0, 4], vec![]]);
}

#[test]
fn expiry_spares_acquired_records() {
    let mut h = with_records(Policy { has_dead_letter_target: true, ..Policy::default() }, 3);
    h.fetch("a", 1);
    assert_eq!(h.queue.next_step_to_head(h.horizon()), Step::Deliver(1));
    h.queue.expire(&[0, 1]);
    assert_eq!(
        h.queue.dead_letters(9),
        [DeadLetter { offset: 1, delivery_count: 0, reason: DeadReason::Expired }]
    );
    assert_eq!(h.fetch("b", 9), [2]);
}

#[test]
fn blocked_records_expire_without_waiting_for_their_key() {
    let mut h = ordered(DeliveryOrder::Key);
    h.append([(Some(1), 0); 4]);
    h.fetch("a", 9);
    assert_eq!(h.queue.next_step_to_head(h.horizon()), Step::Deliver(1));
    h.queue.expire(&[1, 2]);
    h.commit(false);
    assert_eq!(h.fetch("b", 9), NONE);
    h.acknowledge("a", 0..1, Outcome::Accept);
    h.commit(false);
    assert_eq!(h.fetch("b", 9), [3]);
}

#[test]
fn truncation_redelivers_reused_offsets() {
    let mut h = with_records(Policy::default(), 6);
    h.fetch("a", 6);
    h.acknowledge("a", 0..5, Outcome::Accept);
    h.commit(false);
    h.fail_over();
    assert!(!h.queue.truncate(6) && h.queue.truncate(3));
    assert_eq!(h.fetch_ranges("a", 9), [AcquiredRange { offsets: 3..6, delivery_count: 1 }]);
}

#[test]
fn committed_start_offset_follows_only_committed_writes() {
    let mut h = with_records(Policy::default(), 4);
    h.fetch("a", 4);
    h.acknowledge("a", 0..3, Outcome::Accept);
    assert_eq!(h.queue.committed_start_offset(), Some(0));
    h.commit(false);
    assert_eq!(h.queue.committed_start_offset(), Some(3));
}

#[test]
fn damaged_writes_never_panic() {
    let mut h = ordered(DeliveryOrder::Priority);
    h.append((0..40).map(|index| (None, index % 3)));
    h.fetch("a", 9);
    h.acknowledge("a", 2..3, Outcome::Reject);
    h.commit(true);
    let mut random = fastrand::Rng::with_seed(3);
    for _ in 0..5_000 {
        let mut write = h.writes[0].clone();
        let at = random.usize(..write.len());
        write[at] = random.u8(..);
        write.truncate(random.usize(at..=write.len()) + 1);
        let _ = StoredState::default().apply(&write, h.clock());
    }
}

#[test]
fn large_snapshot_is_loaded_in_steps() {
    let mut harness = Harness::new(Policy::default());
    harness.append_plain(2_000);
    harness.fetch("a", 2_000);
    (0..2_000).step_by(2).for_each(|offset| harness.acknowledge("a", offset..offset + 1, Outcome::Accept));
    harness.commit(true);
    let (mut stored, mut loaded) = (crate::StoredState::default(), 0);
    let mut pending = stored.begin_write(&harness.writes[0], harness.clock()).unwrap();
    while stored.apply_step(&mut pending).unwrap() {
        let before = std::mem::replace(&mut loaded, stored.queues["group"].depth(2_000).ready);
        assert!(loaded - before <= 256);
    }
    assert_eq!(loaded, 1_000);
}
