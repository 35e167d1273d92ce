//! Runs random operations and failovers, and checks the guarantees against an independent model.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fastrand::Rng;

use super::groups::{self, SERIAL};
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
    /// The consumer that last accepted each record of a message group.
    acceptors: BTreeMap<i64, &'static str>,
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

/// Passes all ready records like a browser or, for a consumer, acquires the first that the groups allow.
fn search(h: &mut Harness, consumer: Option<&str>) -> Option<i64> {
    h.scan_all();
    for level in (0..=h.queue.highest_level()).rev() {
        let mut from = 0;
        while let Some(offset) = h.queue.first_ready_from(level, from) {
            from = offset + 1;
            match consumer.map(Arc::from) {
                Some(name) if h.claim(&name, offset) => {
                    h.queue.acquire_at(&name, offset, h.now_ms);
                    return Some(offset);
                }
                Some(_) => {}
                None => assert!(h.queue.skip(level, offset, true)),
            }
        }
    }
    None
}

/// Delivers one record of a queue with message groups, and checks that it may be delivered, or that none could be.
fn take_grouped(h: &mut Harness, model: &mut Model, consumer: &'static str, is_search: bool) -> Option<i64> {
    let taken = if is_search { search(h, Some(consumer)) } else { h.take(consumer) };
    let records = || h.log.iter().flat_map(|(_, records)| records);
    let others = |it: RecordInfo| {
        records().filter(move |other| it.key.is_some() && other.key == it.key && **other != it)
    };
    let pipelines = |offset| consumer != SERIAL && model.holders.get(&offset) == Some(&consumer);
    let Some(offset) = taken else {
        let is_quiet = model.committed == model.settled && h.queue.depth(0).in_backoff == 0;
        for record in records().filter(|it| is_quiet && !model.settled.contains(&it.offset)) {
            let waits =
                others(*record).any(|it| !model.settled.contains(&it.offset) && !pipelines(it.offset));
            assert!(waits || model.holders.contains_key(&record.offset), "{record:?} is stuck");
        }
        return None;
    };
    let record = h.record(offset);
    assert!(!model.settled.contains(&offset), "{offset} was delivered after it was settled");
    for other in others(record).filter(|other| !pipelines(other.offset)) {
        assert!(!model.holders.contains_key(&other.offset), "{offset} was delivered while {other:?} is held");
        let is_finished =
            model.committed.contains(&other.offset) || model.acceptors.get(&other.offset) == Some(&consumer);
        assert!(
            is_finished || other.offset > offset || other.level != record.level,
            "{offset} overtook {other:?}"
        );
    }
    assert_eq!(model.holders.insert(offset, consumer), None, "{offset} has two holders");
    taken
}

fn settle_grouped(h: &mut Harness, model: &mut Model, offset: i64, outcome: Option<Outcome>) {
    let holder = model.holders.remove(&offset).unwrap();
    match outcome {
        Some(outcome) => h.acknowledge(holder, offset..offset + 1, outcome),
        None => h.queue.return_uncounted(holder, offset..offset + 1, h.now_ms),
    }
    model.settled.extend(matches!(outcome, Some(Outcome::Accept | Outcome::Reject)).then_some(offset));
    model.acceptors.extend((outcome == Some(Outcome::Accept)).then_some((offset, holder)));
}

fn run_groups(seed: u64) {
    let random = &mut Rng::with_seed(seed);
    let (order, levels) =
        [(DeliveryOrder::Offset, 1), (DeliveryOrder::Quorum, 2), (DeliveryOrder::Priority, 3)]
            [seed as usize % 3];
    let policy = Policy {
        counts_only_failures: order == DeliveryOrder::Priority,
        has_dead_letter_target: random.bool(),
        backoff_ms: if random.bool() { vec![500] } else { Vec::new() },
        ..groups::policy(order)
    };
    let (h, model) = (&mut Harness::new(policy), &mut Model::default());
    let commit = |h: &mut Harness, model: &mut Model, is_snapshot| {
        h.commit(is_snapshot);
        model.committed.clone_from(&model.settled);
    };
    h.restore_groups();
    for _ in 0..300 {
        let consumer = CONSUMERS[random.usize(..3)];
        match random.u8(..40) {
            0..3 => {
                let count = random.usize(..8);
                h.append(
                    (0..count).map(|_| (Some(random.u64(..4)).filter(|key| *key > 0), random.u8(..levels))),
                );
            }
            3..19 => _ = take_grouped(h, model, consumer, random.u8(..3) == 0),
            19..30 if !model.holders.is_empty() => {
                let offset = *model.holders.keys().nth(random.usize(..model.holders.len())).unwrap();
                let outcomes = [Some(Outcome::Accept), Some(Outcome::Reject), Some(Outcome::Release), None];
                settle_grouped(h, model, offset, outcomes[random.usize(..4)]);
            }
            30..34 => commit(h, model, random.u8(..4) == 0),
            34 => {
                h.queue.remove_consumer(consumer, Departure::Closed, h.now_ms);
                model.holders.retain(|_, holder| *holder != consumer);
            }
            35 => h.advance(1_000),
            36 => _ = search(h, None),
            37 => {
                h.fail_over();
                h.restore_groups();
                let committed = std::mem::take(&mut model.committed);
                *model = Model { settled: committed.clone(), committed, ..Model::default() };
            }
            38 => {
                commit(h, model, false);
                h.fail_over();
                for (offset, holder) in &model.holders {
                    h.queue.restore_lock(&Arc::from(*holder), *offset..offset + 1, h.now_ms);
                }
                h.restore_groups();
            }
            _ => {}
        }
    }
    h.advance(1_000);
    loop {
        while let Some((&offset, _)) = model.holders.first_key_value() {
            settle_grouped(h, model, offset, Some(Outcome::Accept));
        }
        commit(h, model, false);
        if take_grouped(h, model, CONSUMERS[random.usize(..3)], false).is_none() {
            break;
        }
    }
    let offsets = h.log.iter().flat_map(|(_, records)| records).map(|record| record.offset);
    assert!(offsets.eq(model.settled.iter().copied()), "a group is stuck");
}

#[test]
fn message_groups_keep_their_order_under_random_operations_and_failovers() {
    for seed in 0..300 {
        let result = std::panic::catch_unwind(|| run_groups(seed));
        assert!(result.is_ok(), "seed {seed} failed");
    }
}

#[test]
fn guarantees_hold_under_random_operations_and_failovers() {
    for seed in 0..300 {
        let result = std::panic::catch_unwind(|| run(seed));
        assert!(result.is_ok(), "seed {seed} failed");
    }
}
