//! Message groups, driven as the store of an AMQP queue drives them.

use std::sync::Arc;

use super::Harness;
use crate::limits::BLOCKED_RECORDS_MAX;
use crate::{BatchContent, Claim, DeliveryOrder, Outcome, Policy, RecordInfo, Step};

/// The consumer that gets one record of a group at a time.
pub(super) const SERIAL: &str = "c";

pub(super) fn policy(order: DeliveryOrder) -> Policy {
    Policy {
        order,
        lock_duration_ms: Policy::NO_EXPIRY,
        delivery_limit: Policy::NO_DELIVERY_LIMIT,
        locks_max: u64::MAX,
        backoff_ms: vec![500],
        remembers_dead: false,
        ..Policy::default()
    }
}

impl Harness {
    pub(super) fn record(&self, offset: i64) -> RecordInfo {
        let (offsets, records) = &self.log[self.log.partition_point(|(offsets, _)| offsets.end <= offset)];
        records[(offset - offsets.start) as usize]
    }

    pub(super) fn scan_all(&mut self) {
        while let Step::Scan(from) = self.queue.next_step_ahead(self.horizon(), u64::MAX) {
            let (offsets, records) = &self.log[self.log.partition_point(|(offsets, _)| offsets.end <= from)];
            self.queue.scan(from, offsets.clone(), BatchContent::Records(records));
        }
    }

    /// Prepares a queue that was just created or loaded for its first claim.
    pub(super) fn restore_groups(&mut self) {
        self.queue.set_serial(&SERIAL.into(), true);
        let mut from = 0;
        while let Some(offsets) = self.queue.next_keys_to_restore(from) {
            if let Some(key) = self.record(offsets.start).key {
                self.queue.restore_key(offsets.start, key);
            }
            from = offsets.start + 1;
        }
    }

    /// Returns whether a consumer may acquire a record.
    pub(super) fn claim(&mut self, consumer: &Arc<str>, offset: i64) -> bool {
        self.record(offset)
            .key
            .is_none_or(|key| self.queue.claim(consumer, offset, key, true) == Claim::Granted)
    }

    /// Acquires the next record that the groups allow.
    pub(super) fn take(&mut self, consumer: &str) -> Option<i64> {
        let (name, horizon) = (Arc::from(consumer), self.horizon());
        let mut acquisition = self.queue.begin(consumer, 1, false, self.now_ms);
        loop {
            self.queue.take_offer(&name);
            self.scan_all();
            let Step::Deliver(offset) = self.queue.next_step(&acquisition, horizon) else { return None };
            if self.claim(&name, offset) {
                let offsets = offset..offset + 1;
                assert_eq!(
                    self.queue.acquire(&mut acquisition, horizon, offset, offsets, &[], self.now_ms),
                    1
                );
                return Some(offset);
            }
        }
    }

    fn take_all(&mut self, consumer: &str) -> Vec<i64> {
        std::iter::from_fn(|| self.take(consumer)).collect()
    }
}

/// Returns a priority queue whose records have these groups, of which 0 means none.
fn grouped(keys: impl IntoIterator<Item = u64>) -> Harness {
    let mut h = Harness::new(policy(DeliveryOrder::Priority));
    h.append(keys.into_iter().map(|key| ((key > 0).then_some(key), 4)));
    h.restore_groups();
    h
}

#[test]
fn group_stays_with_its_owner_until_the_acknowledgement_is_committed() {
    let mut h = grouped([1, 1, 0, 1, 2]);
    assert_eq!((h.take(SERIAL), h.take_all("b"), h.take(SERIAL)), (Some(0), vec![2, 4], None));
    h.acknowledge(SERIAL, 0..1, Outcome::Accept);
    assert_eq!((h.take("b"), h.take_all(SERIAL)), (None, vec![1]));
    h.acknowledge(SERIAL, 1..2, Outcome::Accept);
    h.commit(false);
    assert_eq!(h.take_all("b"), [3]);
}

#[test]
fn rollback_keeps_the_order_whichever_record_returns_first() {
    for fails_first in [false, true] {
        let mut h = grouped([1, 1, 1]);
        assert_eq!(h.take_all("a"), [0, 1, 2]);
        for fails in [fails_first, !fails_first] {
            if fails {
                h.acknowledge("a", 0..1, Outcome::Release);
            } else {
                h.queue.return_uncounted("a", 1..3, 0);
            }
            assert_eq!(h.take("b"), None);
        }
        h.commit(false);
        h.fail_over();
        h.restore_groups();
        assert_eq!(h.take("a"), None);
        h.advance(1_000);
        assert_eq!(h.take_all("b"), [0, 1, 2]);
    }
}

#[test]
fn owner_drains_a_group_that_fills_the_limit_of_blocked_records() {
    let count = BLOCKED_RECORDS_MAX as usize + 1;
    let mut h = grouped(std::iter::repeat_n(1, count).chain([2]));
    assert_eq!((h.take("a"), h.take("b")), (Some(0), None));
    assert_eq!((h.take("a"), h.take("b")), (Some(1), Some(count as i64)));
}

#[test]
fn declined_record_is_not_offered_again() {
    let (mut h, owner) = (grouped([1, 1]), Arc::from("a"));
    assert_eq!((h.take("a"), h.take("b"), h.queue.has_offer(&owner)), (Some(0), None, true));
    h.queue.take_offer(&owner);
    h.queue.decline(&owner, 1);
    assert_eq!((h.take("b"), h.queue.has_offer(&owner)), (None, false));
    h.acknowledge("a", 0..1, Outcome::Accept);
    h.commit(false);
    assert_eq!(h.take("b"), Some(1));
}
