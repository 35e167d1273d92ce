use std::collections::HashMap;

use super::*;
use crate::limits::{PRODUCER_KEPT_MS_MIN, PRODUCERS_STEP};
use crate::seeded::{Random, SEEDS};

const NOW: Timestamp = Timestamp(1_000_000);
const HOUR_MS: u64 = 3_600_000;

fn state() -> ProducerState {
    ProducerState::new(Rc::new(ProducerBudget::default()))
}

/// A batch of producer 7 with the sequences `first..=last`.
fn batch(epoch: i16, first: i32, last: i32) -> ProducerBatch {
    ProducerBatch {
        id: ProducerId(7),
        epoch: ProducerEpoch(epoch),
        base_sequence: Sequence(first),
        last_offset_delta: (i64::from(last) - i64::from(first)).rem_euclid(1 << 31) as i32,
        max_timestamp: Timestamp(i64::from(first) + 50),
        origin: Origin::UNKNOWN,
        content: Content::UNKNOWN,
    }
}

fn of(id: i64, base_sequence: i32) -> ProducerBatch {
    ProducerBatch { id: ProducerId(id), ..batch(0, base_sequence, base_sequence) }
}

/// Looks at all producers after an hour without a jump of the clock; says how many were forgotten.
fn expire(state: &mut ProducerState, now: Timestamp, expiration_ms: u64) -> usize {
    let expiry = ProducerExpiry::new(&state.budget, now, HOUR_MS, expiration_ms);
    let before = state.len();
    let mut from = Some(0);
    while let Some(at) = from {
        from = state.expire(&expiry, at);
    }
    before - state.len()
}

fn out_of_order(expected: i32) -> ProducerCheck {
    ProducerCheck::OutOfOrderSequence { expected: Sequence(expected) }
}

#[test]
fn a_partition_without_producers_owns_no_memory() {
    let mut state = state();
    assert_eq!(state.heap_bytes(), 0);
    assert_eq!(state.snapshot(Offset(5)), None);
    state.record(&batch(0, 0, 0), Offset(0), NOW);
    assert!(state.heap_bytes() > 0);
    state.clear();
    assert_eq!((state.heap_bytes(), state.is_empty()), (0, true));
    assert!(size_of::<ProducerState>() <= 24);
}

#[test]
fn a_producer_without_state_may_begin_at_any_sequence() {
    assert_eq!(state().check(&batch(0, 0, 9)), ProducerCheck::Ok);
    assert_eq!(state().check(&batch(3, 41, 50)), ProducerCheck::Ok);
}

#[test]
fn a_batch_continues_right_after_the_one_before() {
    let mut state = state();
    state.record(&batch(0, 0, 9), Offset(100), NOW);
    assert_eq!(state.check(&batch(0, 10, 12)), ProducerCheck::Ok);
    assert_eq!(state.check(&batch(0, 11, 12)), out_of_order(10));
    assert_eq!(state.check(&batch(0, 5, 12)), out_of_order(10), "an overlap is not a duplicate");
    assert_eq!(state.check(&batch(0, 0, 8)), out_of_order(10), "nor is a part");
}

#[test]
fn the_last_five_batches_are_recognised_and_the_sixth_is_not() {
    let mut state = state();
    for number in 0..6 {
        state.record(&batch(0, number * 10, number * 10 + 9), Offset(1000 + i64::from(number) * 10), NOW);
    }
    assert_eq!(state.check(&batch(0, 0, 9)), out_of_order(60));
    for number in 1..6 {
        let duplicate = DuplicateBatch {
            base_offset: Offset(1000 + i64::from(number) * 10),
            last_offset: Offset(1009 + i64::from(number) * 10),
            timestamp: Timestamp(i64::from(number) * 10 + 50),
            content: Content::UNKNOWN,
            origin: Origin::UNKNOWN,
        };
        assert_eq!(
            state.check(&batch(0, number * 10, number * 10 + 9)),
            ProducerCheck::Duplicate(duplicate),
            "batch {number}"
        );
    }
}

#[test]
fn another_client_has_to_send_the_same_records_and_the_same_one_is_believed() {
    let header = |crc: u32| BatchHeader { crc, ..header() };
    let [own, reconnected, other] = [[1, 1, 1], [2, 1, 1], [3, 2, 1]].map(Origin::new);
    let of = |crc: u32, origin| ProducerBatch::of(&header(crc), origin).expect("valid").expect("idempotent");
    let mut state = state();
    for crc in 0..5 {
        let header = BatchHeader { base_sequence: 5 + 3 * crc as i32, ..header(crc) };
        let batch = ProducerBatch::of(&header, own).expect("valid").expect("idempotent");
        state.record(&batch.with_content(&header), Offset(100 + 3 * i64::from(crc)), NOW);
    }
    let bytes = state.snapshot(Offset(200)).expect("one producer");
    let back = ProducerState::restore(&bytes, Offset(200), Rc::default()).expect("our own bytes");
    let check = |state: &ProducerState, crc, origin| state.check_content(&of(crc, origin), &header(crc));
    assert_eq!(check(&state, 9, other), ProducerCheck::OtherRecords);
    for (state, crc, origin) in [
        (&state, 0, other),
        (&state, 0, reconnected),
        // As sarama makes it anew, with other times.
        (&state, 9, reconnected),
        // After a start nobody knows whose it was.
        (&back, 9, reconnected),
    ] {
        let answer = check(state, crc, origin);
        assert!(matches!(answer, ProducerCheck::Duplicate(_)), "{crc} from {origin:?}: {answer:?}");
    }
}

#[test]
fn a_producer_is_of_the_client_that_wrote_last_with_its_id() {
    let [before, after, other] = [[1, 1, 1], [2, 2, 2], [3, 3, 3]].map(Origin::new);
    let of = |sequence: i32, crc: u32, origin| {
        let header = BatchHeader { base_sequence: sequence, crc, last_offset_delta: 0, ..header() };
        let batch = ProducerBatch::of(&header, origin).expect("valid").expect("idempotent");
        (batch.with_content(&header), header)
    };
    let mut state = state();
    state.record(&of(0, 1, before).0, Offset(0), NOW);
    let bytes = state.snapshot(Offset(1)).expect("one producer");
    let restarted = ProducerState::restore(&bytes, Offset(1), Rc::default()).expect("our own bytes");
    for mut state in [state, restarted] {
        // Its address is another since, and it makes the second batch anew with other times.
        state.record(&of(1, 2, after).0, Offset(1), NOW);
        for (origin, is_believed) in [(after, true), (other, false)] {
            let (batch, sent) = of(1, 3, origin);
            let answer = state.check_content(&batch, &sent);
            assert_eq!(matches!(answer, ProducerCheck::Duplicate(_)), is_believed, "{answer:?}");
        }
        let budget = state.budget.clone();
        assert_eq!(budget.shares.held_by_client(before), 0);
        assert!(budget.shares.held_by_client(after) > 0);
        drop(state);
        assert_eq!(budget.used_bytes(), 0);
    }
}

#[test]
fn snapshots_of_the_second_version_are_read_and_their_retries_believed() {
    let mut state = state();
    state.record(&ProducerBatch { content: Content(5), ..of(7, 0) }, Offset(0), NOW);
    let mut bytes = state.snapshot(Offset(1)).expect("one producer");
    bytes.truncate(bytes.len() - 4);
    bytes[7] = 2;
    let state = ProducerState::restore(&bytes, Offset(1), Rc::default()).expect("the second version");
    let ProducerCheck::Duplicate(found) = state.check(&of(7, 0)) else { panic!("it is known") };
    assert_eq!(found.content, Content::UNKNOWN);
    assert!(found.content.may_be(Content(9)));
}

#[test]
fn a_newer_epoch_begins_at_zero_and_fences_the_older() {
    let mut state = state();
    state.record(&batch(4, 0, 9), Offset(0), NOW);
    assert_eq!(state.check(&batch(5, 10, 10)), out_of_order(0));
    assert_eq!(state.check(&batch(5, 0, 0)), ProducerCheck::Ok);
    state.record(&batch(5, 0, 0), Offset(10), NOW);
    let fenced = ProducerCheck::InvalidProducerEpoch { current: ProducerEpoch(5) };
    assert_eq!(state.check(&batch(4, 10, 10)), fenced);
    assert_eq!(state.check(&batch(4, 0, 9)), fenced, "also the retry of a batch that is in the log");
    assert_eq!(state.check(&batch(5, 1, 1)), ProducerCheck::Ok);
}

#[test]
fn sequences_wrap_from_the_largest_to_zero() {
    let mut state = state();
    state.record(&batch(0, i32::MAX - 1, i32::MAX), Offset(0), NOW);
    assert_eq!(state.check(&batch(0, 0, 3)), ProducerCheck::Ok);
    assert_eq!(state.check(&batch(0, 1, 3)), out_of_order(0));
    let wrapping = batch(0, i32::MAX - 1, 2);
    assert_eq!((wrapping.last_offset_delta, wrapping.last_sequence()), (4, Sequence(2)));
    let mut state = self::state();
    state.record(&wrapping, Offset(50), NOW);
    assert!(
        matches!(state.check(&wrapping), ProducerCheck::Duplicate(found) if found.last_offset == Offset(54))
    );
    assert_eq!(state.check(&batch(0, 3, 3)), ProducerCheck::Ok);
}

#[test]
fn producers_do_not_disturb_each_other() {
    let mut state = state();
    state.record(&of(1, 0), Offset(0), NOW);
    state.record(&of(2, 0), Offset(1), NOW);
    state.record(&of(2, 1), Offset(2), NOW);
    assert_eq!(state.check(&of(1, 1)), ProducerCheck::Ok);
    assert_eq!(state.check(&of(2, 2)), ProducerCheck::Ok);
    assert_eq!(state.check(&of(2, 3)), out_of_order(2));
}

#[test]
fn an_idle_producer_expires_by_the_brokers_clock() {
    let mut state = state();
    state.record(&of(1, 0), Offset(0), Timestamp(100));
    state.record(&of(2, 0), Offset(1), Timestamp(150));
    assert_eq!(expire(&mut state, Timestamp(199), 100), 0);
    assert_eq!(expire(&mut state, Timestamp(200), 100), 1);
    assert_eq!(state.check(&of(1, 500)), ProducerCheck::Ok, "forgotten");
    assert_eq!(state.check(&of(2, 500)), out_of_order(1), "still known");
    assert_eq!(expire(&mut state, Timestamp(0), 100), 0, "a clock that went back expires nobody");
}

/// New producers of one client, one batch each, until one is refused; says how many were taken.
fn crowd(state: &mut ProducerState, from: i64, origin: Origin, now: Timestamp) -> i64 {
    let mut taken = 0;
    loop {
        let batch = ProducerBatch { origin, ..of(from + taken, 0) };
        if state.check(&batch) == ProducerCheck::NoRoom {
            return taken;
        }
        state.record(&batch, Offset(from + taken), now);
        taken += 1;
    }
}

#[test]
fn of_a_client_with_many_producers_new_ones_are_refused_and_others_go_on() {
    let budget = Rc::new(ProducerBudget::new(100_000));
    let mut crowded = ProducerState::new(budget.clone());
    let one = Origin::new([1, 1, 1]);
    let taken = crowd(&mut crowded, 0, one, NOW);
    assert!((360..430).contains(&taken), "about half of the memory: {taken}");
    for id in 0..taken {
        assert!(matches!(crowded.check(&of(id, 0)), ProducerCheck::Duplicate(_)));
        assert_eq!(crowded.check(&of(id, 1)), ProducerCheck::Ok, "who is known goes on");
        crowded.record(&of(id, 1), Offset(taken + id), NOW);
    }
    let mut other = ProducerState::new(budget.clone());
    let another = crowd(&mut other, 0, Origin::new([2, 2, 2]), NOW);
    assert!((taken / 3..taken).contains(&another), "of another client many are taken: {another}");
    assert_eq!(budget.used_bytes(), crowded.heap_bytes() + other.heap_bytes());
    assert!(budget.used_bytes() <= budget.limit_bytes());
    drop((crowded, other));
    assert_eq!(budget.used_bytes(), 0);
}

#[test]
fn an_address_with_any_number_of_names_leaves_an_eighth_to_others() {
    const LIMIT: usize = 1 << 20;
    let budget = Rc::new(ProducerBudget::new(LIMIT));
    let mut states: Vec<ProducerState> = (0..41).map(|_| ProducerState::new(Rc::clone(&budget))).collect();
    for (name, state) in (1..).zip(&mut states[..40]) {
        crowd(state, 0, Origin::new([name, name, 1]), NOW);
    }
    assert!((LIMIT / 4 * 3..LIMIT / 10 * 9).contains(&budget.used_bytes()), "{}", budget.used_bytes());
    let other = crowd(&mut states[40], 0, Origin::new([99, 99, 2]), NOW);
    assert!(other > 100, "{other}");
}

#[test]
fn who_has_no_room_takes_over_no_producers_of_others() {
    const LIMIT: usize = 1 << 20;
    let budget = Rc::new(ProducerBudget::new(LIMIT));
    let mut state = ProducerState::new(Rc::clone(&budget));
    let (maker, taker) = (Origin::new([1, 1, 1]), Origin::new([2, 2, 2]));
    for id in 0..20_000 {
        let first = ProducerBatch { origin: maker, ..of(id, 0) };
        if state.check(&first) == ProducerCheck::Ok {
            state.record(&first, Offset(2 * id), NOW);
            state.record(&ProducerBatch { origin: taker, ..of(id, 1) }, Offset(2 * id + 1), NOW);
        }
    }
    let others = ProducerBatch { origin: Origin::new([3, 3, 3]), ..of(77_777, 0) };
    assert_eq!(state.check(&others), ProducerCheck::Ok, "{} bytes", budget.used_bytes());
}

#[test]
fn idle_producers_of_a_client_with_many_go_early_and_none_that_may_send_again() {
    const DAY_MS: u64 = 24 * HOUR_MS;
    let mut state = ProducerState::new(Rc::new(ProducerBudget::new(1_000_000)));
    let (many, few) = (Origin::new([1, 1, 1]), Origin::new([2, 2, 2]));
    state.record(&ProducerBatch { origin: few, ..of(0, 0) }, Offset(0), NOW);
    let taken = crowd(&mut state, 1, many, NOW);
    let after = |ms: u64| Timestamp(NOW.0 + ms as i64);
    assert_eq!(expire(&mut state, after(PRODUCER_KEPT_MS_MIN - 1), DAY_MS), 0);
    let jumped = ProducerExpiry::new(&state.budget, after(HOUR_MS), 10, DAY_MS);
    assert!(state.expire(&jumped, 0).is_some());
    assert_eq!(state.len() as i64, taken + 1, "a clock that jumped forgets nobody");
    assert_eq!(expire(&mut state, after(HOUR_MS), DAY_MS) as i64, taken);
    assert_eq!(state.budget.forgotten_early(), taken as u64);
    assert!(matches!(state.check(&of(0, 0)), ProducerCheck::Duplicate(_)), "the other client's stays");
    assert_eq!(expire(&mut state, after(DAY_MS), DAY_MS), 1);
    assert_eq!(state.budget.forgotten_early(), taken as u64);
}

#[test]
fn a_crowd_of_a_partition_that_is_gone_is_forgotten_in_steps() {
    let budget = Rc::new(ProducerBudget::default());
    let mut state = ProducerState::new(budget.clone());
    for id in 0..10_000 {
        state.record(&of(id, 0), Offset(id), NOW);
    }
    drop(state);
    let mut steps = 1;
    while budget.forget_leaving() {
        steps += 1;
    }
    assert_eq!(budget.used_bytes(), 0);
    assert!(steps >= 10_000 / PRODUCERS_STEP, "{steps}");
}

#[test]
fn a_start_with_less_memory_takes_in_all_who_were_known() {
    let mut state = state();
    for id in 0..1000 {
        state.record(&of(id, 0), Offset(id), NOW);
    }
    let bytes = state.snapshot(Offset(1000)).expect("producers");
    assert!(bytes.len() < 1000 * 25, "{}", bytes.len());
    let budget = Rc::new(ProducerBudget::new(5000));
    let state = ProducerState::restore(&bytes, Offset(1000), budget.clone()).expect("our own bytes");
    assert_eq!(state.len(), 1000);
    assert!(matches!(state.check(&of(999, 0)), ProducerCheck::Duplicate(_)));
    assert_eq!(state.check(&of(1000, 0)), ProducerCheck::NoRoom);
    assert!(budget.used_bytes() > budget.limit_bytes());
}

#[test]
fn sequences_that_do_not_follow_take_the_place_of_those_before() {
    let mut state = state();
    state.record(&batch(0, 0, 9), Offset(0), NOW);
    // As in a replay, after the producer had been forgotten.
    state.record(&batch(0, 50, 51), Offset(10), NOW);
    assert!(matches!(state.check(&batch(0, 50, 51)), ProducerCheck::Duplicate(_)));
    assert_eq!(state.check(&batch(0, 0, 9)), out_of_order(52));
    let bytes = state.snapshot(Offset(12)).expect("one producer");
    assert!(ProducerState::restore(&bytes, Offset(12), Rc::default()).is_ok());
}

#[test]
fn snapshots_of_the_first_version_are_read() {
    let batch = |last_sequence, last_offset| snapshot::v1::Batch {
        last_sequence,
        last_offset_delta: 4,
        last_offset,
        timestamp_ms: 100 + last_offset,
    };
    let producer = |id, batches| snapshot::v1::Producer {
        id,
        epoch: 3,
        coordinator_epoch: -1,
        current_txn_first_offset: None,
        seen_ms: 1000,
        batches,
    };
    let producers = vec![producer(7, vec![batch(4, 14), batch(9, 30)]), producer(8, vec![batch(4, 40)])];
    let archive = snapshot::v1::Snapshot { at: 50, producers };
    let Ok(archive) = rkyv::to_bytes::<rkyv::rancor::Panic>(&archive);
    let bytes = [&b"CLprod\x00\x01"[..], &archive].concat();
    let state = ProducerState::restore(&bytes, Offset(50), Rc::default()).expect("the first version");
    assert_eq!(state.len(), 2);
    for (first, base_offset) in [(0, 10), (5, 26)] {
        let found = state.check(&self::batch(3, first, first + 4));
        let ProducerCheck::Duplicate(found) = found else { panic!("{found:?}") };
        assert_eq!((found.base_offset.0, found.timestamp.0), (base_offset, 104 + base_offset));
    }
    assert_eq!(state.check(&self::batch(3, 10, 10)), ProducerCheck::Ok);
}

fn header() -> BatchHeader {
    BatchHeader {
        base_offset: 0,
        size: 61,
        partition_leader_epoch: 0,
        crc: 0,
        attributes: wire::kafka::record_batch::Attributes(0),
        last_offset_delta: 2,
        base_timestamp: 10,
        max_timestamp: 12,
        producer_id: 7,
        producer_epoch: 1,
        base_sequence: 5,
        record_count: 3,
    }
}

#[test]
fn a_header_says_who_wrote_and_whether_records_are_numbered() {
    let good = header();
    let found = ProducerBatch::of(&good, Origin::UNKNOWN).expect("valid").expect("idempotent");
    assert_eq!((found.base_sequence, found.last_sequence()), (Sequence(5), Sequence(7)));
    assert_eq!(
        ProducerBatch::of(&BatchHeader { producer_id: -1, base_sequence: -1, ..good }, Origin::UNKNOWN),
        Ok(None)
    );
    let unnumbered = ProducerBatch::of(&BatchHeader { base_sequence: -1, ..good }, Origin::UNKNOWN);
    assert!(found.has_sequence() && !unnumbered.unwrap().unwrap().has_sequence());
    for bad in [
        BatchHeader { base_sequence: -2, ..good },
        BatchHeader { producer_epoch: -1, ..good },
        BatchHeader { last_offset_delta: -1, ..good },
    ] {
        assert_eq!(ProducerBatch::of(&bad, Origin::UNKNOWN), Err(InvalidProducerBatch));
    }
}

/// A random life of a few producers; returns the state and the log's end, and hands each batch with its offset on.
fn live(random: &mut Random, mut each: impl FnMut(&ProducerBatch, Offset)) -> (ProducerState, Offset) {
    let mut state = state();
    let mut log_end = random.below(100) as i64;
    let mut epochs = [0i16; 4];
    let mut next = [0i32, 5, i32::MAX - 20, 0];
    for turn in 0..random.below(120) {
        let id = random.below(4) as usize;
        if random.one_in(15) {
            epochs[id] += 1;
            next[id] = 0;
        }
        let last_offset_delta = random.below(9) as i32;
        let batch = ProducerBatch {
            id: ProducerId(id as i64),
            epoch: ProducerEpoch(epochs[id]),
            base_sequence: Sequence(next[id]),
            last_offset_delta,
            max_timestamp: Timestamp(turn as i64),
            origin: Origin::UNKNOWN,
            content: Content(random.next() as u32),
        };
        assert_eq!(state.check(&batch), ProducerCheck::Ok);
        state.record(&batch, Offset(log_end), NOW);
        assert!(
            matches!(state.check(&batch), ProducerCheck::Duplicate(found) if found.base_offset.0 == log_end)
        );
        each(&batch, Offset(log_end));
        next[id] = batch.last_sequence().wrapping_add(1).0;
        log_end += i64::from(last_offset_delta) + 1 + random.below(3) as i64;
    }
    (state, Offset(log_end))
}

#[test]
fn a_snapshot_restores_the_same_state_at_the_same_offset_only() {
    for seed in SEEDS {
        let (state, end) = live(&mut Random::new(seed), |_, _| ());
        let Some(bytes) = state.snapshot(end) else { continue };
        let budget = Rc::new(ProducerBudget::default());
        let back = ProducerState::restore(&bytes, end, budget.clone()).expect("our own bytes");
        assert_eq!(budget.used_bytes(), back.heap_bytes());
        assert_eq!(
            back.snapshot(end),
            Some(bytes.clone()),
            "seed {seed}: bytes are the same for the same state"
        );
        let elsewhere = ProducerState::restore(&bytes, Offset(end.0 + 1), budget).map_err(|e| e.why);
        assert_eq!(elsewhere.err(), Some("of another offset"));
    }
}

#[test]
fn a_truncated_log_goes_on_where_its_last_batch_ended() {
    for seed in SEEDS {
        let mut random = Random::new(seed);
        let mut written = Vec::new();
        let (mut state, end) = live(&mut random, |batch, offset| written.push((*batch, offset)));
        let cut = Offset(random.below(end.0 as u64 + 1) as i64);
        state.truncate(cut);
        let mut newest = HashMap::new();
        for (batch, offset) in &written {
            if offset.0 + i64::from(batch.last_offset_delta) < cut.0 {
                newest.insert(batch.id, *batch);
            }
        }
        for (id, last) in newest {
            let next = ProducerBatch { base_sequence: last.last_sequence().wrapping_add(1), ..last };
            assert_eq!(state.check(&next), ProducerCheck::Ok, "seed {seed} producer {id}");
        }
    }
}

#[test]
fn damaged_snapshots_are_refused_or_harmless_and_never_panic() {
    for seed in SEEDS {
        let mut random = Random::new(seed);
        let (state, end) = live(&mut random, |_, _| ());
        let Some(mut bytes) = state.snapshot(end) else { continue };
        match random.below(3) {
            0 => bytes.truncate(random.below(bytes.len() as u64) as usize),
            1 => {
                let place = random.below(bytes.len() as u64) as usize;
                bytes[place] ^= 1 << random.below(8);
            }
            _ => {
                for _ in 0..8 {
                    let place = random.below(bytes.len() as u64) as usize;
                    bytes[place] = random.next() as u8;
                }
            }
        }
        if let Ok(mut survived) = ProducerState::restore(&bytes, end, Rc::new(ProducerBudget::default())) {
            survived.record(&of(9, 0), end, NOW);
            assert!(survived.snapshot(Offset(end.0 + 1)).is_some());
        }
    }
}

#[test]
fn a_snapshot_of_an_unknown_version_is_refused() {
    let mut state = state();
    state.record(&batch(0, 0, 0), Offset(0), NOW);
    let mut bytes = state.snapshot(Offset(1)).expect("one producer");
    bytes[7] = 6;
    let refused = ProducerState::restore(&bytes, Offset(1), Rc::new(ProducerBudget::default()));
    assert_eq!(refused.err().map(|e| e.why), Some("unknown magic or version"));
}

#[test]
fn a_batch_without_sequence_is_judged_by_its_epoch_and_leaves_the_numbers_alone() {
    let mut state = state();
    let marker = |epoch| ProducerBatch { base_sequence: Sequence::NONE, ..batch(epoch, 0, 0) };
    state.record(&batch(1, 0, 4), Offset(0), NOW);
    assert_eq!(state.check(&marker(0)), ProducerCheck::InvalidProducerEpoch { current: ProducerEpoch(1) });
    for offset in [5, 6] {
        assert_eq!(state.check(&marker(1)), ProducerCheck::Ok, "it is never a retry");
        state.record(&marker(1), Offset(offset), NOW);
    }
    assert_eq!(
        (state.check(&batch(1, 5, 5)), state.check(&batch(1, 6, 6))),
        (ProducerCheck::Ok, out_of_order(5))
    );
    state.record(&marker(2), Offset(7), NOW);
    assert_eq!(
        state.check(&batch(1, 5, 5)),
        ProducerCheck::InvalidProducerEpoch { current: ProducerEpoch(2) }
    );
    assert_eq!(
        (state.check(&batch(2, 0, 0)), state.check(&batch(2, 5, 5))),
        (ProducerCheck::Ok, out_of_order(0))
    );
}

#[test]
fn the_brokers_own_producers_never_expire() {
    let (mut state, own) = (state(), ProducerId::OWN);
    for (offset, id) in (0..).zip([own.start - 1, own.start, own.end - 1, own.end]) {
        state.record(&of(id, 0), Offset(offset), Timestamp(100));
    }
    assert_eq!(expire(&mut state, Timestamp(i64::MAX / 2), 100), 2);
    assert!(state.knows(ProducerId(own.start)) && state.knows(ProducerId(own.end - 1)));
}

#[test]
fn a_client_without_memory_goes_on_above_the_watermark_with_the_producers_that_it_has() {
    let (mut state, origin) =
        (ProducerState::new(Rc::new(ProducerBudget::new(100_000))), Origin::new([1, 1, 1]));
    let end = crowd(&mut state, 0, origin, NOW) + 1_000_000;
    let next = |sequence| ProducerBatch { origin, ..of(0, sequence) };
    for sequence in 1..=BATCHES_KEPT as i32 {
        assert!(state.has_room_above(&next(sequence), Purpose::Data));
        state.record_above(&next(sequence), Offset(end + i64::from(sequence)), NOW);
    }
    assert!(
        !state.has_room_above(&next(6), Purpose::Data)
            && state.has_room_above(&next(6), Purpose::Coordination)
    );
}

#[test]
fn a_producer_of_the_leader_is_dated_anew_unless_the_replica_has_its_last_batch() {
    let (mut leader, mut replica, later) = (state(), state(), Timestamp(NOW.0 + HOUR_MS as i64));
    for (offset, batch) in (0..).zip([of(1, 0), of(2, 0), of(2, 1), of(3, 0)]) {
        leader.record(&batch, Offset(offset), Timestamp(0));
        if offset < 2 {
            replica.record(&batch, Offset(offset), NOW);
        }
    }
    for part in leader.parts(Offset(4), 1 << 20) {
        replica.adopt(&part, Offset(4), Offset(4), later).unwrap();
    }
    assert_eq!(expire(&mut replica, later, HOUR_MS), 1);
    assert_eq!([1, 2, 3].map(|id| replica.knows(ProducerId(id))), [false, true, true]);
}

#[test]
fn a_replica_that_has_only_the_marker_of_an_epoch_takes_the_sequence_of_its_leader() {
    let (mut leader, mut replica) = (state(), state());
    let marker = ProducerBatch { base_sequence: Sequence::NONE, ..batch(1, 0, 0) };
    for (offset, batch) in (0..).zip([batch(0, 0, 0), batch(1, 0, 0), marker]) {
        leader.record(&batch, Offset(offset), NOW);
        if offset != 1 {
            replica.record(&batch, Offset(offset), NOW);
        }
    }
    for part in leader.parts(Offset(3), 1 << 20) {
        replica.adopt(&part, Offset(3), Offset(3), NOW).unwrap();
    }
    assert_eq!(replica.check(&batch(1, 1, 1)), ProducerCheck::Ok);
}
