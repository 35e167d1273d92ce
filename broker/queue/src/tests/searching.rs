//! Searches, checked against a model that knows the state of every offset.

use std::collections::BTreeMap;

use fastrand::Rng;

use super::*;
use crate::{DeadReason, DeliveryOrder};

const CONSUMER: &str = "a";

/// The level of each unfinished record.
#[derive(Default, Clone)]
struct Model {
    ready: BTreeMap<i64, u8>,
    held: BTreeMap<i64, u8>,
}

impl Model {
    fn hold(&mut self, offset: i64) {
        self.held.insert(offset, self.ready.remove(&offset).expect("only a ready record is acquired"));
    }

    fn retain(&mut self, kept: Range<i64>) {
        self.ready.retain(|offset, _| kept.contains(offset));
        self.held.retain(|offset, _| kept.contains(offset));
    }
}

impl Harness {
    fn scan_to_end(&mut self) {
        while let Step::Scan(from) = self.queue.next_step_ahead(self.horizon(), u64::MAX) {
            let (offsets, records) = &self.log[self.log.partition_point(|(offsets, _)| offsets.end <= from)];
            self.queue.scan(from, offsets.clone(), BatchContent::Records(records));
        }
    }

    /// Walks a level within `bounds`, and acquires the selected records. Returns all offsets that it has examined.
    fn search(&mut self, level: u8, mut bounds: Range<i64>, selects: &dyn Fn(i64) -> bool) -> Vec<i64> {
        self.scan_to_end();
        let mut examined = Vec::new();
        while let Some(offset) =
            self.queue.first_ready_from(level, bounds.start).filter(|it| *it < bounds.end)
        {
            examined.extend((offset >= bounds.start).then_some(offset));
            if offset >= bounds.start && selects(offset) {
                self.queue.acquire_at(&CONSUMER.into(), offset, self.now_ms);
            } else {
                assert!(self.queue.skip(level, offset, true));
            }
            bounds.start = bounds.start.max(offset + 1);
        }
        examined
    }
}

fn check(h: &mut Harness, model: &Model) {
    h.scan_to_end();
    let mut ready: Vec<_> = h.queue.ready_records().map(|(offset, _)| offset).collect();
    if h.policy.order != DeliveryOrder::Quorum && h.policy.delivery_limit == u16::MAX {
        assert!(ready.is_sorted_by_key(|offset| (u8::MAX - model.ready[offset], *offset)), "{ready:?}");
    }
    ready.sort_unstable();
    assert_eq!(ready, model.ready.keys().copied().collect::<Vec<_>>());
    let depth = h.queue.depth(h.log_end());
    assert_eq!((depth.ready as usize, depth.in_flight as usize), (model.ready.len(), model.held.len()));
    assert!(
        model
            .ready
            .iter()
            .all(|(offset, level)| h.queue.is_ready(*offset, *level) && *level <= h.queue.highest_level())
    );
    let unfinished = || model.ready.keys().chain(model.held.keys());
    assert_eq!(h.queue.start_offset(), unfinished().copied().fold(h.log_end(), i64::min));
    let (ranges, end) = h.queue.unfinished_ranges(4);
    assert!(ranges.len() <= 4 && ranges.is_sorted_by(|range, next| range.end < next.start));
    assert!(unfinished().all(|offset| *offset >= end || ranges.iter().any(|range| range.contains(offset))));
}

/// Commits a write, and checks a queue that is loaded from the writes so far.
fn commit_and_check(h: &mut Harness, model: &Model, is_snapshot: bool) -> Model {
    h.commit(is_snapshot);
    let mut committed = model.clone();
    committed.ready.append(&mut committed.held);
    let running = std::mem::replace(&mut h.queue, Queue::new(Stamp(0, 0), 0, Policy::default()));
    h.fail_over();
    check(h, &committed);
    h.queue = running;
    committed
}

/// Loses the uncommitted changes, and restores the locks.
fn fail_over(h: &mut Harness, model: &mut Model, committed: &Model) {
    h.fail_over();
    h.scan_to_end();
    for (offset, level) in std::mem::replace(model, committed.clone()).held {
        h.queue.prepare_lock(offset, level);
        assert!(h.queue.restore_lock(&CONSUMER.into(), offset..offset + 1, 0));
        model.hold(offset);
    }
}

fn settle(h: &mut Harness, model: &mut Model, random: &mut Rng) {
    for (offset, level) in std::mem::take(&mut model.held) {
        let (offsets, choice) = (offset..offset + 1, random.u8(..4));
        match choice {
            0 => h.queue.cancel(CONSUMER, &[AcquiredRange { offsets, delivery_count: 0 }]),
            1 if h.queue.deliveries_of(offset) < 3 => h.acknowledge(CONSUMER, offsets, Outcome::Release),
            2 => {
                model.held.insert(offset, level);
                continue;
            }
            _ => {
                h.acknowledge(CONSUMER, offsets, Outcome::Accept);
                continue;
            }
        }
        model.ready.insert(offset, level);
    }
}

fn run(seed: u64) {
    let random = &mut Rng::with_seed(seed);
    let (order, levels) =
        [(DeliveryOrder::Offset, 1), (DeliveryOrder::Quorum, 2), (DeliveryOrder::Priority, 3)]
            [(seed % 3) as usize];
    // A low limit makes suspects.
    let delivery_limit = if random.bool() { 4 } else { u16::MAX };
    let policy = Policy {
        order,
        delivery_limit,
        releases_to_back: random.bool(),
        remembers_dead: false,
        ..Policy::default()
    };
    let (mut h, mut model, mut committed) = (Harness::new(policy), Model::default(), Model::default());
    for _ in 0..100 {
        let (level, point) = (random.u8(..levels), random.i64(h.queue.start_offset()..=h.log_end()));
        match random.u8(..40) {
            0..8 => {
                // A gap spreads few records over many words and pages.
                h.log.push((h.log_end()..h.log_end() + random.i64(1..300), Vec::new()));
                h.append((0..random.usize(1..12)).map(|_| (None, random.u8(..levels))));
                for state in [&mut model, &mut committed] {
                    state.ready.extend(h.log.last().unwrap().1.iter().map(|it| (it.offset, it.level)));
                }
            }
            8..19 => {
                let (bounds, divisor) =
                    (if random.bool() { 0..point } else { point..i64::MAX }, random.i64(1..9));
                let examined = h.search(level, bounds.clone(), &|offset| offset % divisor == 0);
                assert!(model.ready.range(bounds).filter(|it| *it.1 == level).map(|it| it.0).eq(&examined));
                for offset in examined {
                    if offset % divisor == 0 {
                        model.hold(offset);
                    } else if random.u8(..20) == 1 {
                        assert!(h.queue.give_up_waiting(offset, DeadReason::Expired));
                        model.ready.remove(&offset);
                    } else if random.u8(..20) == 0 {
                        h.queue.discard_at(offset);
                        model.ready.remove(&offset);
                    }
                }
            }
            19..22 => h.fetch(CONSUMER, random.u64(1..5)).into_iter().for_each(|offset| model.hold(offset)),
            22..29 => settle(&mut h, &mut model, random),
            29..35 => committed = commit_and_check(&mut h, &model, random.u8(..4) == 0),
            35..37 => fail_over(&mut h, &mut model, &committed),
            37 => {
                h.queue.purge(h.log_end());
                model.ready.clear();
            }
            38 => {
                h.queue.advance_log_start(point);
                model.retain(point..i64::MAX);
            }
            _ => {
                h.log.retain(|(offsets, _)| offsets.start < point);
                h.fail_over();
                h.queue.truncate(h.log_end());
                model = committed.clone();
                model.retain(0..h.log_end());
                committed = commit_and_check(&mut h, &model, true);
            }
        }
        if random.u8(..4) == 0 {
            check(&mut h, &model);
        }
    }
}

/// Set `SEED` to run 1,000 seeds from that one on.
#[test]
fn searches_lose_and_repeat_no_record_under_random_operations_and_reloads() {
    let first = std::env::var("SEED").ok().and_then(|seed| seed.parse::<u64>().ok());
    for seed in first.map_or(0..30, |first| first..first + 1_000) {
        assert!(std::panic::catch_unwind(|| run(seed)).is_ok(), "seed {seed} failed");
    }
}

#[test]
fn priorities_and_skipped_records_keep_their_format() {
    let mut h = Harness::new(Policy { order: DeliveryOrder::Priority, ..Policy::default() });
    h.append([(None, 0), (None, 1), (None, 1)]);
    h.fetch(CONSUMER, 1);
    h.commit(true);
    h.append([(None, 0), (None, 2), (None, 2)]);
    h.search(2, 0..6, &|_| false);
    h.commit(false);
    assert!(h.queue.skipped_bytes() > 0);
    golden::assert_bytes!("searched_writes", &h.writes);
}

#[test]
fn abandoned_records_do_not_keep_later_traffic_on_disk() {
    let mut h = Harness::new(Policy::default());
    h.append_plain(2_000);
    h.search(0, 0..2_000, &|offset| ![0, 2, 4, 600, 1_900].contains(&offset));
    h.queue.settle_held(CONSUMER, 0..2_000, Outcome::Accept, 0);
    assert_eq!(h.queue.unfinished_ranges(5), (vec![0..1, 2..3, 4..5, 600..601, 1_900..1_901], 2_000));
    assert_eq!(h.queue.unfinished_ranges(2), (vec![0..601, 1_900..1_901], 2_000));
}

#[test]
fn only_skipped_records_can_be_passed_without_memory() {
    let mut h = Harness::new(Policy::default());
    h.append_plain(2);
    h.search(0, 0..1, &|_| false);
    assert_eq!([0, 1].map(|offset| h.queue.skip(0, offset, false)), [true, false]);
    assert_eq!(h.fetch("b", 10), [0, 1]);
    h.commit(false);
    assert_eq!(h.queue.skipped_bytes(), 0);
}

#[test]
fn skipped_records_are_stored_for_more_than_32_levels() {
    let mut h = Harness::new(Policy { order: DeliveryOrder::Priority, ..Policy::default() });
    h.queue.set_level_count(64);
    h.append([(None, 0), (None, 63), (None, 63)]);
    h.search(1, 0..3, &|_| false);
    commit_and_check(&mut h, &Model { ready: [(0, 0), (1, 63), (2, 63)].into(), ..Model::default() }, false);
}
