//! Feeds the ledger the histories of correct and faulty brokers.

use super::AcknowledgeResult::{Confirmed, Refused, Unknown};
use super::AcknowledgeType::{Accept, Reject, Release};
use super::*;

const LIMIT: u16 = 3;

/// The events of one partition, in the order in which its consumers observe them.
struct History {
    ledger: Ledger,
    clock_ns: u64,
    leader_epoch: i32,
    /// Whether all records have the same key, whose order is checked.
    is_ordered: bool,
}

impl History {
    fn new() -> Self {
        let ledger = Ledger::new(Rules { delivery_limit: LIMIT, has_dead_letter_topic: true }, 1);
        Self { ledger, clock_ns: 0, leader_epoch: 1, is_ordered: false }
    }

    fn ordered() -> Self {
        Self { is_ordered: true, ..Self::new() }
    }

    fn now(&mut self) -> Instant {
        self.clock_ns += 1;
        Instant::from_ns(self.clock_ns)
    }

    fn trip(&mut self, sent: Instant) -> RoundTrip {
        RoundTrip { sent, received: self.now(), leader_epoch: self.leader_epoch }
    }

    /// Delivers a record in the response to a request that was sent at `sent`.
    fn respond(&mut self, sent: Instant, number: u64, count: u16) -> Delivery {
        let (delivery, trip) = (Delivery { partition: 0, number, count }, self.trip(sent));
        self.ledger.on_delivered(delivery, number.checked_sub(1).filter(|_| self.is_ordered), trip);
        delivery
    }

    fn deliver(&mut self, number: u64, count: u16) -> Delivery {
        let sent = self.now();
        self.respond(sent, number, count)
    }

    fn acknowledge(&mut self, delivery: Delivery, kind: AcknowledgeType, result: AcknowledgeResult) {
        self.ledger.on_acknowledging(delivery, kind);
        let sent = self.now();
        let trip = self.trip(sent);
        self.ledger.on_acknowledged(delivery, kind, result, trip);
    }

    fn process(&mut self, number: u64, count: u16, kind: AcknowledgeType, result: AcknowledgeResult) {
        let delivery = self.deliver(number, count);
        self.acknowledge(delivery, kind, result);
    }

    fn findings(&self, produced: u64) -> Findings {
        self.ledger.findings(&RecordRanges::from([(0, std::iter::once(0..produced).collect())]))
    }

    #[track_caller]
    fn assert_faults(&self, produced: u64, expected: &[&str]) {
        assert_eq!(self.findings(produced).faults(), expected);
    }
}

const LOST: &str = "1 records were neither accepted nor dead-lettered";
const RETURNED: &str = "1 records were delivered after their acknowledgement was confirmed";
const OUT_OF_ORDER: &str = "1 deliveries broke the order of their key";

#[test]
fn correct_broker_passes() {
    let mut history = History::ordered();
    history.process(0, 1, Release, Confirmed);
    history.process(0, 2, Accept, Confirmed);
    history.process(1, 1, Reject, Confirmed);
    (1..=LIMIT).for_each(|count| history.process(2, count, Release, Confirmed));
    history.process(3, 1, Accept, Unknown);
    assert_eq!(history.ledger.finished(), 2);
    history.ledger.on_dead_letter(0, 1);
    history.ledger.on_dead_letter(0, 2);
    let expected = Findings {
        accepted: 1,
        accepted_unconfirmed: 1,
        dead_letters: 2,
        redeliveries: 3,
        ..Findings::default()
    };
    assert_eq!((history.findings(4), history.ledger.finished()), (expected, 4));
    history.assert_faults(4, &[]);
}

#[test]
fn record_that_is_never_delivered_is_lost() {
    let mut history = History::new();
    history.process(1, 1, Accept, Confirmed);
    history.assert_faults(2, &[LOST]);
    history.process(0, 1, Accept, Confirmed);
    history.assert_faults(3, &[LOST]);
}

#[test]
fn record_that_does_not_return_after_a_failed_delivery_is_lost() {
    for (kind, result) in [(Release, Confirmed), (Release, Unknown), (Accept, Refused), (Reject, Refused)] {
        let mut history = History::new();
        history.process(0, 1, kind, result);
        history.assert_faults(1, &[LOST]);
    }
}

#[test]
fn dead_record_needs_a_dead_letter_only_if_the_group_has_a_topic_for_them() {
    for (count, kind) in [(1, Reject), (LIMIT, Release)] {
        let mut history = History::new();
        history.process(0, count, kind, Confirmed);
        history.assert_faults(1, &[LOST]);
        history.ledger.rules.has_dead_letter_topic = false;
        assert_eq!(history.findings(1), Findings { discarded: 1, ..Findings::default() });
    }
}

#[test]
fn return_after_a_confirmed_acknowledgement_is_a_fault() {
    for (kind, later_epoch) in [(Accept, 1), (Accept, 2), (Reject, 2)] {
        let mut history = History::new();
        history.process(0, 1, kind, Confirmed);
        history.leader_epoch = later_epoch;
        history.process(0, 1, Accept, Confirmed);
        history.assert_faults(1, &[RETURNED]);
    }
}

#[test]
fn return_after_an_unconfirmed_acknowledgement_is_a_redelivery() {
    let mut history = History::new();
    history.process(0, 1, Accept, Unknown);
    history.process(0, 2, Accept, Confirmed);
    assert_eq!(history.findings(1), Findings { accepted: 1, redeliveries: 1, ..Findings::default() });
}

#[test]
fn response_in_flight_may_contain_only_an_earlier_delivery() {
    for (late_count, faults) in [(1, &[][..]), (3, &[RETURNED])] {
        let mut history = History::new();
        let sent = history.now();
        history.process(0, 2, Accept, Confirmed);
        history.respond(sent, 0, late_count);
        history.assert_faults(1, faults);
    }
}

#[test]
fn delivery_by_a_deposed_leader_is_counted_separately() {
    let mut history = History::new();
    history.process(0, 1, Accept, Confirmed);
    history.leader_epoch -= 1;
    history.deliver(0, 2);
    history.assert_faults(1, &[]);
    assert_eq!(history.findings(1).stale_deliveries, 1);
}

#[test]
fn second_dead_letter_is_a_fault() {
    let mut history = History::new();
    history.ledger.on_dead_letter(0, 0);
    history.ledger.on_dead_letter(0, 0);
    history.assert_faults(1, &["1 dead letters are duplicates"]);
}

#[test]
fn delivery_count_above_the_limit_is_a_fault() {
    let mut history = History::new();
    history.process(0, LIMIT + 1, Accept, Confirmed);
    history.assert_faults(1, &["1 deliveries exceeded the limit (see --delivery-limit)"]);
}

#[test]
fn delivery_while_the_previous_record_of_the_key_is_in_flight_is_a_fault() {
    let mut history = History::ordered();
    let first = history.deliver(0, 1);
    history.process(1, 1, Accept, Confirmed);
    history.acknowledge(first, Accept, Confirmed);
    history.assert_faults(2, &[OUT_OF_ORDER]);
}

#[test]
fn return_after_the_next_record_of_the_key_is_a_fault() {
    let mut history = History::ordered();
    history.process(0, 1, Accept, Unknown);
    history.process(1, 1, Accept, Confirmed);
    history.assert_faults(2, &[]);
    history.process(0, 2, Accept, Confirmed);
    history.assert_faults(2, &[OUT_OF_ORDER]);
}

#[test]
fn key_may_continue_after_a_record_died_unobserved() {
    let mut history = History::ordered();
    history.process(1, 1, Accept, Confirmed);
    history.assert_faults(2, &[LOST, OUT_OF_ORDER]);
    history.ledger.on_dead_letter(0, 0);
    history.assert_faults(2, &[]);
}

#[test]
fn redelivery_ends_a_hold() {
    let mut history = History::new();
    let held = [history.deliver(0, 1), history.deliver(1, 1)];
    for delivery in held {
        history.ledger.on_held(delivery);
    }
    history.deliver(0, 2);
    assert_eq!(history.ledger.held(), 1);
    assert_eq!(held.map(|delivery| history.ledger.end_hold(delivery)), [false, true]);
}
