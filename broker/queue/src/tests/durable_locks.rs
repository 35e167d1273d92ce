//! Locks that have a duration of their own, change their holder, and survive a failover.

use super::Harness;
use crate::{AcquiredRange, DeliveryOrder, Outcome, Policy};

const HOUR_MS: i64 = 3_600_000;

fn harness(order: DeliveryOrder) -> Harness {
    let delivery_limit = Policy::NO_DELIVERY_LIMIT;
    Harness::new(Policy { has_durable_locks: true, delivery_limit, order, ..Policy::default() })
}

#[test]
fn lock_keeps_its_holder_and_deadline_across_failovers() {
    let mut harness = harness(DeliveryOrder::Offset);
    harness.append_plain(3);
    harness.fetch_for("long", 2, Some(HOUR_MS));
    harness.fetch_for("short", 1, Some(1_000));
    for is_snapshot in [false, true] {
        harness.commit(is_snapshot);
        harness.now_ms += 2_000;
        harness.fail_over();
    }
    assert_eq!(
        harness.fetch_for("next", 9, Some(2 * HOUR_MS)),
        [AcquiredRange { offsets: 2..3, delivery_count: 2 }]
    );
    assert!(harness.try_acknowledge("short", 2..3, Outcome::Accept).is_err());
    harness.acknowledge("long", 0..1, Outcome::Accept);
    harness.advance(HOUR_MS - 5_000);
    assert!(harness.fetch("next", 9).is_empty());
    harness.advance(2_000);
    assert_eq!(harness.fetch("next", 9), [1]);
}

#[test]
fn transferred_lock_invalidates_its_previous_holder() {
    let mut harness = harness(DeliveryOrder::Offset);
    harness.append_plain(2);
    harness.fetch("a", 2);
    for _ in 0..2 {
        harness.queue.transfer_lock(0, ["a", "b"], 1_000, false, 0).unwrap();
    }
    harness.queue.transfer_lock(1, ["a", "c"], 1_000, true, 0).unwrap();
    assert!(harness.queue.transfer_lock(0, ["a", "d"], HOUR_MS, true, 0).is_err());
    assert!(harness.try_acknowledge("a", 0..1, Outcome::Accept).is_err());
    harness.advance(1_100);
    let counts: Vec<_> = harness.fetch_ranges("e", 2).iter().map(|range| range.delivery_count).collect();
    assert_eq!(counts, [1, 2]);
}

#[test]
fn restored_lock_blocks_its_key() {
    let mut harness = harness(DeliveryOrder::Key);
    harness.append([(Some(1), 0), (Some(1), 0), (Some(2), 0)]);
    assert_eq!(harness.fetch("a", 1), [0]);
    harness.commit(false);
    harness.fail_over();
    assert_eq!(harness.fetch("b", 9), [2]);
    harness.queue.cancel_all("a");
    assert_eq!(harness.fetch_ranges("c", 9), [AcquiredRange { offsets: 0..1, delivery_count: 1 }]);
}
