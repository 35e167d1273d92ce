//! Runs random operations and failovers, and checks the guarantees against an independent model.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;

use super::*;
use crate::{DeliveryOrder, Departure};

const CONSUMERS: [&str; 3] = ["a", "b", "c"];
const ORDERS: [DeliveryOrder; 3] = [DeliveryOrder::Offset, DeliveryOrder::Key, DeliveryOrder::Priority];

#[derive(Default)]
struct Model {
    /// The consumer that holds each acquired record.
    holders: BTreeMap<i64, &'static str>,
    /// The records that were accepted or rejected, and those for which that is committed.
    settled: BTreeSet<i64>,
    committed: BTreeSet<i64>,
}

fn fetch(h: &mut Harness, model: &mut Model, consumer: &'static str, records_max: u64, checks_keys: bool) {
    for offset in h.fetch(consumer, records_max) {
        assert!(!model.settled.contains(&offset), "{offset} was delivered after it was settled");
        assert_eq!(model.holders.insert(offset, consumer), None, "{offset} has two holders");
        let records = || h.log.iter().flat_map(|(_, records)| records);
        let key = records().find(|record| record.offset == offset).expect("a marker was delivered").key;
        let mut earlier = records().filter(|record| record.offset < offset && record.key == key);
        assert!(
            !checks_keys || key.is_none() || earlier.all(|record| model.committed.contains(&record.offset)),
            "{offset} overtook a record with its key"
        );
    }
}

fn run(seed: u64) {
    let random = &mut Rng::with_seed(seed);
    let (order, changes_order) = if seed.is_multiple_of(5) {
        (DeliveryOrder::Quorum, false)
    } else {
        (ORDERS[random.usize(..3)], random.bool())
    };
    let levels = if order == DeliveryOrder::Quorum { 2 } else { 3 };
    let policy = Policy {
        order,
        releases_to_back: random.bool(),
        delivery_limit: if random.bool() { 4 } else { u16::MAX },
        // No record dies of the limit, but a low limit makes suspects.
        dead_letters_per_minute_max: 0,
        locks_max: random.u64(1..30),
        backoff_ms: if random.bool() { vec![0, 500] } else { Vec::new() },
        ..Policy::default()
    };
    let (mut h, mut model) = (Harness::new(policy), Model::default());
    let checks_keys = order == DeliveryOrder::Key && !changes_order;
    for _ in 0..300 {
        let consumer = CONSUMERS[random.usize(..3)];
        match random.u8(..40) {
            0..4 => {
                let count = random.usize(..8);
                h.append(
                    (0..count).map(|_| (Some(random.u64(..5)).filter(|key| *key > 0), random.u8(..levels))),
                );
            }
            4..14 => fetch(&mut h, &mut model, consumer, random.u64(1..9), checks_keys),
            14..30 if !model.holders.is_empty() => {
                let (&offset, &holder) =
                    model.holders.iter().nth(random.usize(..model.holders.len())).unwrap();
                let outcome =
                    [Outcome::Accept, Outcome::Reject, Outcome::Release, Outcome::Renew][random.usize(..4)];
                h.acknowledge(holder, offset..offset + 1, outcome);
                model.holders.retain(|held, _| *held != offset || outcome == Outcome::Renew);
                model.settled.extend(matches!(outcome, Outcome::Accept | Outcome::Reject).then_some(offset));
            }
            30..35 => {
                h.commit(random.u8(..4) == 0);
                model.committed = model.settled.clone();
            }
            35 => {
                h.queue.remove_consumer(consumer, Departure::Lost, h.now_ms);
                model.holders.retain(|_, holder| *holder != consumer);
            }
            36 => {
                h.advance(31_000);
                model.holders.clear();
            }
            37 => {
                h.fail_over();
                (model.holders, model.settled) = (BTreeMap::new(), model.committed.clone());
            }
            38 if changes_order => {
                h.policy.order = ORDERS[random.usize(..3)];
                h.queue.set_policy(h.policy.clone());
            }
            _ => {}
        }
        assert_eq!(h.queue.depth(h.log_end()).in_flight, model.holders.len() as u64);
    }
    drain(&mut h, &mut model, checks_keys);
}

/// Accepts everything that remains, and checks that no record was lost.
fn drain(h: &mut Harness, model: &mut Model, checks_keys: bool) {
    h.advance(31_000);
    h.advance(61_000);
    model.holders.clear();
    loop {
        h.commit(false);
        model.committed = model.settled.clone();
        fetch(h, model, "a", 100, checks_keys);
        if model.holders.is_empty() {
            break;
        }
        for offset in std::mem::take(&mut model.holders).into_keys() {
            h.acknowledge("a", offset..offset + 1, Outcome::Accept);
            model.settled.insert(offset);
        }
    }
    h.advance(crate::limits::ISOLATION_MS_MAX);
    assert!(
        h.log.iter().flat_map(|(_, records)| records).map(|record| record.offset).eq(model.settled.clone())
    );
    assert_eq!((h.queue.start_offset(), h.queue.next_deadline_ms()), (h.log_end(), None));
}

#[test]
fn guarantees_hold_under_random_operations_and_failovers() {
    for seed in 0..300 {
        let result = std::panic::catch_unwind(|| run(seed));
        assert!(result.is_ok(), "seed {seed} failed");
    }
}
