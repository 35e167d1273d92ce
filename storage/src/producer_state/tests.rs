//! Tests for the producer state: sequence validation, expiry, memory limits and snapshots.

use std::collections::HashMap;

use fastrand::Rng;

use super::*;
use crate::SEEDS;
use crate::limits::{PRODUCER_RETENTION_MS_MIN, PRODUCERS_PER_STEP};

const NOW: Timestamp = Timestamp(1_000_000);
const HOUR_MS: u64 = 3_600_000;

fn state() -> ProducerState {
    ProducerState::new(Rc::new(ProducerBudget::default()))
}

/// Returns a batch of producer 7 with the sequences `first..=last`.
fn batch(epoch: i16, first: i32, last: i32) -> ProducerBatch {
    ProducerBatch {
        id: ProducerId(7),
        epoch: ProducerEpoch(epoch),
        base_sequence: Sequence(first),
        last_offset_delta: (i64::from(last) - i64::from(first)).rem_euclid(1 << 31) as i32,
        max_timestamp: Timestamp(i64::from(first) + 50),
        client: ClientKey::UNKNOWN,
        content: ContentCrc::UNKNOWN,
    }
}

fn batch_from(id: i64, base_sequence: i32) -> ProducerBatch {
    ProducerBatch { id: ProducerId(id), ..batch(0, base_sequence, base_sequence) }
}

/// Runs a full expiry pass, as after an hour without a clock jump. Returns the number of producers expired.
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
fn empty_state_does_not_allocate() {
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
fn new_producer_may_start_at_any_sequence() {
    assert_eq!(state().check(&batch(0, 0, 9)), ProducerCheck::Ok);
    assert_eq!(state().check(&batch(3, 41, 50)), ProducerCheck::Ok);
}

#[test]
fn batch_must_follow_the_previous_sequence() {
    let mut state = state();
    state.record(&batch(0, 0, 9), Offset(100), NOW);
    assert_eq!(state.check(&batch(0, 10, 12)), ProducerCheck::Ok);
    assert_eq!(state.check(&batch(0, 11, 12)), out_of_order(10));
    assert_eq!(state.check(&batch(0, 5, 12)), out_of_order(10), "an overlap is not a duplicate");
    assert_eq!(state.check(&batch(0, 0, 8)), out_of_order(10), "a prefix is not a duplicate");
}

#[test]
fn only_last_five_batches_are_duplicates() {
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
            content: ContentCrc::UNKNOWN,
            client: ClientKey::UNKNOWN,
        };
        assert_eq!(
            state.check(&batch(0, number * 10, number * 10 + 9)),
            ProducerCheck::Duplicate(duplicate),
            "batch {number}"
        );
    }
}

#[test]
fn content_is_compared_only_for_a_different_client() {
    let header = |crc: u32| BatchHeader { crc, ..header() };
    let [own, reconnected, other] = [[1, 1, 1], [2, 1, 1], [3, 2, 1]].map(ClientKey::new);
    let build = |crc: u32, client| {
        ProducerBatch::from_header(&header(crc), client).expect("valid").expect("idempotent")
    };
    let mut state = state();
    for crc in 0..5 {
        let header = BatchHeader { base_sequence: 5 + 3 * crc as i32, ..header(crc) };
        let batch = ProducerBatch::from_header(&header, own).expect("valid").expect("idempotent");
        state.record(&batch.with_content(&header), Offset(100 + 3 * i64::from(crc)), NOW);
    }
    let bytes = state.snapshot(Offset(200)).expect("one producer");
    let restored = ProducerState::restore(&bytes, Offset(200), Rc::default()).expect("snapshot must restore");
    let check = |state: &ProducerState, crc, client| state.check_content(&build(crc, client), &header(crc));
    assert_eq!(check(&state, 9, other), ProducerCheck::ConflictingRecords);
    for (state, crc, client) in [
        (&state, 0, other),
        (&state, 0, reconnected),
        // sarama rebuilds a retried batch with new timestamps.
        (&state, 9, reconnected),
        // After a restart, the original client is unknown.
        (&restored, 9, reconnected),
    ] {
        let response = check(state, crc, client);
        assert!(matches!(response, ProducerCheck::Duplicate(_)), "{crc} from {client:?}: {response:?}");
    }
}

#[test]
fn producer_is_charged_to_its_latest_client() {
    let [before, after, other] = [[1, 1, 1], [2, 2, 2], [3, 3, 3]].map(ClientKey::new);
    let build = |sequence: i32, crc: u32, client| {
        let header = BatchHeader { base_sequence: sequence, crc, last_offset_delta: 0, ..header() };
        let batch = ProducerBatch::from_header(&header, client).expect("valid").expect("idempotent");
        (batch.with_content(&header), header)
    };
    let mut state = state();
    state.record(&build(0, 1, before).0, Offset(0), NOW);
    let bytes = state.snapshot(Offset(1)).expect("one producer");
    let restarted = ProducerState::restore(&bytes, Offset(1), Rc::default()).expect("snapshot must restore");
    for mut state in [state, restarted] {
        // The client has a new address, and rebuilds its second batch with new timestamps.
        state.record(&build(1, 2, after).0, Offset(1), NOW);
        for (client, is_duplicate) in [(after, true), (other, false)] {
            let (batch, sent) = build(1, 3, client);
            let response = state.check_content(&batch, &sent);
            assert_eq!(matches!(response, ProducerCheck::Duplicate(_)), is_duplicate, "{response:?}");
        }
        let budget = state.budget.clone();
        assert_eq!(budget.usage.held_by_client(before), 0);
        assert!(budget.usage.held_by_client(after) > 0);
        drop(state);
        assert_eq!(budget.used_bytes(), 0);
    }
}

#[test]
fn new_epoch_starts_at_zero_and_fences_old_epoch() {
    let mut state = state();
    state.record(&batch(4, 0, 9), Offset(0), NOW);
    assert_eq!(state.check(&batch(5, 10, 10)), out_of_order(0));
    assert_eq!(state.check(&batch(5, 0, 0)), ProducerCheck::Ok);
    state.record(&batch(5, 0, 0), Offset(10), NOW);
    let fenced = ProducerCheck::InvalidProducerEpoch { current: ProducerEpoch(5) };
    assert_eq!(state.check(&batch(4, 10, 10)), fenced);
    assert_eq!(state.check(&batch(4, 0, 9)), fenced, "a retry of a stored batch is fenced too");
    assert_eq!(state.check(&batch(5, 1, 1)), ProducerCheck::Ok);
}

#[test]
fn sequences_wrap_to_zero() {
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
fn producers_are_independent() {
    let mut state = state();
    state.record(&batch_from(1, 0), Offset(0), NOW);
    state.record(&batch_from(2, 0), Offset(1), NOW);
    state.record(&batch_from(2, 1), Offset(2), NOW);
    assert_eq!(state.check(&batch_from(1, 1)), ProducerCheck::Ok);
    assert_eq!(state.check(&batch_from(2, 2)), ProducerCheck::Ok);
    assert_eq!(state.check(&batch_from(2, 3)), out_of_order(2));
}

#[test]
fn idle_producer_expires_by_broker_time() {
    let mut state = state();
    state.record(&batch_from(1, 0), Offset(0), Timestamp(100));
    state.record(&batch_from(2, 0), Offset(1), Timestamp(150));
    assert_eq!(expire(&mut state, Timestamp(199), 100), 0);
    assert_eq!(expire(&mut state, Timestamp(200), 100), 1);
    assert_eq!(state.check(&batch_from(1, 500)), ProducerCheck::Ok, "expired");
    assert_eq!(state.check(&batch_from(2, 500)), out_of_order(1), "still known");
    assert_eq!(expire(&mut state, Timestamp(0), 100), 0, "a backward clock jump must not expire producers");
}

/// Adds new producers of one client, with one batch each, until one is rejected. Returns the number accepted.
fn fill_budget(state: &mut ProducerState, from: i64, client: ClientKey, now: Timestamp) -> i64 {
    let mut accepted = 0;
    loop {
        let batch = ProducerBatch { client, ..batch_from(from + accepted, 0) };
        if state.check(&batch) == ProducerCheck::TooManyProducers {
            return accepted;
        }
        state.record(&batch, Offset(from + accepted), now);
        accepted += 1;
    }
}

#[test]
fn client_at_limit_has_only_new_producers_rejected() {
    let budget = Rc::new(ProducerBudget::new(100_000));
    let mut full = ProducerState::new(budget.clone());
    let greedy = ClientKey::new([1, 1, 1]);
    let accepted = fill_budget(&mut full, 0, greedy, NOW);
    assert!((360..430).contains(&accepted), "about half of the memory: {accepted}");
    for id in 0..accepted {
        assert!(matches!(full.check(&batch_from(id, 0)), ProducerCheck::Duplicate(_)));
        assert_eq!(full.check(&batch_from(id, 1)), ProducerCheck::Ok, "known producers must be accepted");
        full.record(&batch_from(id, 1), Offset(accepted + id), NOW);
    }
    let mut other = ProducerState::new(budget.clone());
    let another = fill_budget(&mut other, 0, ClientKey::new([2, 2, 2]), NOW);
    assert!(
        (accepted / 3..accepted).contains(&another),
        "another client must still get many producers: {another}"
    );
    assert_eq!(budget.used_bytes(), full.heap_bytes() + other.heap_bytes());
    assert!(budget.used_bytes() <= budget.limit_bytes());
    drop((full, other));
    assert_eq!(budget.used_bytes(), 0);
}

#[test]
fn one_address_leaves_the_reserve_to_others() {
    const LIMIT: usize = 1 << 20;
    let budget = Rc::new(ProducerBudget::new(LIMIT));
    let mut states: Vec<ProducerState> = (0..41).map(|_| ProducerState::new(Rc::clone(&budget))).collect();
    for (name, state) in (1..).zip(&mut states[..40]) {
        fill_budget(state, 0, ClientKey::new([name, name, 1]), NOW);
    }
    assert!((LIMIT / 4 * 3..LIMIT / 10 * 9).contains(&budget.used_bytes()), "{}", budget.used_bytes());
    let other = fill_budget(&mut states[40], 0, ClientKey::new([99, 99, 2]), NOW);
    assert!(other > 100, "{other}");
}

/// Adds one producer per connection until one is rejected. Returns the number accepted.
fn fill_with_fleet(state: &mut ProducerState, client_of: impl Fn(u64) -> ClientKey) -> usize {
    let is_accepted = |id: &i64| {
        let batch = ProducerBatch { client: client_of(*id as u64), ..batch_from(*id, 0) };
        let is_accepted = state.check(&batch) == ProducerCheck::Ok;
        if is_accepted {
            state.record(&batch, Offset(*id), NOW);
        }
        is_accepted
    };
    (0..i64::MAX).take_while(is_accepted).count()
}

#[test]
fn client_at_limit_does_not_affect_others_at_its_address() {
    let budget = Rc::new(ProducerBudget::new(4 << 20));
    let [mut greedy, mut neighbor] = [(); 2].map(|()| ProducerState::new(Rc::clone(&budget)));
    let batch = ProducerBatch { client: ClientKey::new([0, 2, 1]), ..batch_from(0, 0) };
    fill_with_fleet(&mut greedy, |id| ClientKey::new([id, 1, 1]));
    assert_eq!(neighbor.check(&batch), ProducerCheck::Ok);
    neighbor.record(&batch, Offset(0), NOW);
    let later = Timestamp(NOW.0 + HOUR_MS as i64);
    assert_eq!(expire(&mut neighbor, later, 24 * HOUR_MS), 0);
}

#[test]
fn rejected_fleet_is_accepted_again_once_its_producers_are_idle() {
    // The producers share a client id, or only an address, or nothing.
    let fleets: [fn(u64) -> [u64; 3]; 3] = [|id| [id, 1, 1], |id| [id, id, 1], |id| [id, id, id]];
    for fleet in fleets {
        let mut state = ProducerState::new(Rc::new(ProducerBudget::new(4 << 20)));
        let accepted = fill_with_fleet(&mut state, |id| ClientKey::new(fleet(id)));
        assert!(accepted > (3 << 20) / 128, "{accepted}");
        let after = |ms: u64| Timestamp(NOW.0 + ms as i64);
        assert_eq!(expire(&mut state, after(PRODUCER_RETENTION_MS_MIN - 1), 24 * HOUR_MS), 0);
        assert_eq!(expire(&mut state, after(PRODUCER_RETENTION_MS_MIN + 1000), 24 * HOUR_MS), accepted);
    }
}

#[test]
fn client_at_limit_cannot_take_over_producers() {
    const LIMIT: usize = 1 << 20;
    let budget = Rc::new(ProducerBudget::new(LIMIT));
    let mut state = ProducerState::new(Rc::clone(&budget));
    let (creator, adopter) = (ClientKey::new([1, 1, 1]), ClientKey::new([2, 2, 2]));
    for id in 0..20_000 {
        let first = ProducerBatch { client: creator, ..batch_from(id, 0) };
        if state.check(&first) == ProducerCheck::Ok {
            state.record(&first, Offset(2 * id), NOW);
            state.record(&ProducerBatch { client: adopter, ..batch_from(id, 1) }, Offset(2 * id + 1), NOW);
        }
    }
    let others = ProducerBatch { client: ClientKey::new([3, 3, 3]), ..batch_from(77_777, 0) };
    assert_eq!(state.check(&others), ProducerCheck::Ok, "{} bytes", budget.used_bytes());
}

#[test]
fn early_expiry_applies_only_to_heavy_client_after_minimum_time() {
    const DAY_MS: u64 = 24 * HOUR_MS;
    let mut state = ProducerState::new(Rc::new(ProducerBudget::new(1_000_000)));
    let (many, few) = (ClientKey::new([1, 1, 1]), ClientKey::new([2, 2, 2]));
    state.record(&ProducerBatch { client: few, ..batch_from(0, 0) }, Offset(0), NOW);
    let accepted = fill_budget(&mut state, 1, many, NOW);
    let after = |ms: u64| Timestamp(NOW.0 + ms as i64);
    assert_eq!(expire(&mut state, after(PRODUCER_RETENTION_MS_MIN - 1), DAY_MS), 0);
    let jumped = ProducerExpiry::new(&state.budget, after(HOUR_MS), 10, DAY_MS);
    assert!(state.expire(&jumped, 0).is_some());
    assert_eq!(state.len() as i64, accepted + 1, "a clock jump must not expire producers");
    assert_eq!(expire(&mut state, after(HOUR_MS), DAY_MS) as i64, accepted);
    assert_eq!(state.budget.expired_early(), accepted as u64);
    assert!(
        matches!(state.check(&batch_from(0, 0)), ProducerCheck::Duplicate(_)),
        "the other client's producer must be retained"
    );
    assert_eq!(expire(&mut state, after(DAY_MS), DAY_MS), 1);
    assert_eq!(state.budget.expired_early(), accepted as u64);
}

#[test]
fn producers_of_deleted_partition_are_released_in_steps() {
    let budget = Rc::new(ProducerBudget::default());
    let mut state = ProducerState::new(budget.clone());
    for id in 0..10_000 {
        state.record(&batch_from(id, 0), Offset(id), NOW);
    }
    drop(state);
    let mut steps = 1;
    while budget.release_step() {
        steps += 1;
    }
    assert_eq!(budget.used_bytes(), 0);
    assert!(steps >= 10_000 / PRODUCERS_PER_STEP, "{steps}");
}

#[test]
fn restore_ignores_a_smaller_budget() {
    let mut state = state();
    for id in 0..1000 {
        state.record(&batch_from(id, 0), Offset(id), NOW);
    }
    let bytes = state.snapshot(Offset(1000)).expect("producers");
    assert!(bytes.len() < 1000 * 25, "{}", bytes.len());
    let budget = Rc::new(ProducerBudget::new(5000));
    let state = ProducerState::restore(&bytes, Offset(1000), budget.clone()).expect("snapshot must restore");
    assert_eq!(state.len(), 1000);
    assert!(matches!(state.check(&batch_from(999, 0)), ProducerCheck::Duplicate(_)));
    assert_eq!(state.check(&batch_from(1000, 0)), ProducerCheck::TooManyProducers);
    assert!(budget.used_bytes() > budget.limit_bytes());
}

#[test]
fn discontinuous_sequence_replaces_history() {
    let mut state = state();
    state.record(&batch(0, 0, 9), Offset(0), NOW);
    // This happens during replay if the producer had expired.
    state.record(&batch(0, 50, 51), Offset(10), NOW);
    assert!(matches!(state.check(&batch(0, 50, 51)), ProducerCheck::Duplicate(_)));
    assert_eq!(state.check(&batch(0, 0, 9)), out_of_order(52));
    let bytes = state.snapshot(Offset(12)).expect("one producer");
    assert!(ProducerState::restore(&bytes, Offset(12), Rc::default()).is_ok());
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
fn producer_fields_are_parsed_and_validated() {
    let good = header();
    let found = ProducerBatch::from_header(&good, ClientKey::UNKNOWN).expect("valid").expect("idempotent");
    assert_eq!((found.base_sequence, found.last_sequence()), (Sequence(5), Sequence(7)));
    assert_eq!(
        ProducerBatch::from_header(
            &BatchHeader { producer_id: -1, base_sequence: -1, ..good },
            ClientKey::UNKNOWN
        ),
        Ok(None)
    );
    let unnumbered =
        ProducerBatch::from_header(&BatchHeader { base_sequence: -1, ..good }, ClientKey::UNKNOWN);
    assert!(found.has_sequence() && !unnumbered.unwrap().unwrap().has_sequence());
    for bad in [
        BatchHeader { base_sequence: -2, ..good },
        BatchHeader { producer_epoch: -1, ..good },
        BatchHeader { last_offset_delta: -1, ..good },
    ] {
        assert_eq!(ProducerBatch::from_header(&bad, ClientKey::UNKNOWN), Err(InvalidProducerBatch));
    }
}

/// Simulates random writes from a few producers, calling `on_batch` with each batch and its offset. Returns
/// the state and the log end offset.
fn random_history(
    rng: &mut Rng,
    mut on_batch: impl FnMut(&ProducerBatch, Offset),
) -> (ProducerState, Offset) {
    let mut state = state();
    let mut log_end = rng.i64(0..100);
    let mut epochs = [0i16; 4];
    let mut next = [0i32, 5, i32::MAX - 20, 0];
    for step in 0..rng.u64(..120) {
        let id = rng.usize(..4);
        if rng.u32(..15) == 0 {
            epochs[id] += 1;
            next[id] = 0;
        }
        let last_offset_delta = rng.i32(0..9);
        let batch = ProducerBatch {
            id: ProducerId(id as i64),
            epoch: ProducerEpoch(epochs[id]),
            base_sequence: Sequence(next[id]),
            last_offset_delta,
            max_timestamp: Timestamp(step as i64),
            client: ClientKey::UNKNOWN,
            content: ContentCrc(rng.u32(..)),
        };
        assert_eq!(state.check(&batch), ProducerCheck::Ok);
        state.record(&batch, Offset(log_end), NOW);
        assert!(
            matches!(state.check(&batch), ProducerCheck::Duplicate(found) if found.base_offset.0 == log_end)
        );
        on_batch(&batch, Offset(log_end));
        next[id] = batch.last_sequence().wrapping_add(1).0;
        log_end += i64::from(last_offset_delta) + 1 + rng.i64(0..3);
    }
    (state, Offset(log_end))
}

#[test]
fn snapshot_round_trips_only_at_its_offset() {
    for seed in SEEDS {
        let (state, end) = random_history(&mut Rng::with_seed(seed), |_, _| ());
        let Some(bytes) = state.snapshot(end) else { continue };
        let budget = Rc::new(ProducerBudget::default());
        let restored = ProducerState::restore(&bytes, end, budget.clone()).expect("snapshot must restore");
        assert_eq!(budget.used_bytes(), restored.heap_bytes());
        assert_eq!(
            restored.snapshot(end),
            Some(bytes.clone()),
            "seed {seed}: equal states must have equal snapshots"
        );
        let elsewhere = ProducerState::restore(&bytes, Offset(end.0 + 1), budget).map_err(|e| e.reason);
        assert_eq!(elsewhere.err(), Some("snapshot was taken at another offset"));
    }
}

#[test]
fn producers_continue_after_truncation() {
    for seed in SEEDS {
        let mut rng = Rng::with_seed(seed);
        let mut written = Vec::new();
        let (mut state, end) = random_history(&mut rng, |batch, offset| written.push((*batch, offset)));
        let truncate_at = Offset(rng.u64(..=(end.0 as u64)) as i64);
        state.truncate(truncate_at);
        let mut newest = HashMap::new();
        for (batch, offset) in &written {
            if offset.0 + i64::from(batch.last_offset_delta) < truncate_at.0 {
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
fn corrupt_snapshots_never_panic() {
    for seed in SEEDS {
        let mut rng = Rng::with_seed(seed);
        let (state, end) = random_history(&mut rng, |_, _| ());
        let Some(mut bytes) = state.snapshot(end) else { continue };
        match rng.u64(..3) {
            0 => bytes.truncate(rng.usize(..bytes.len())),
            1 => {
                let index = rng.usize(..bytes.len());
                bytes[index] ^= 1 << rng.u64(..8);
            }
            _ => {
                for _ in 0..8 {
                    let index = rng.usize(..bytes.len());
                    bytes[index] = rng.u8(..);
                }
            }
        }
        if let Ok(mut survived) = ProducerState::restore(&bytes, end, Rc::new(ProducerBudget::default())) {
            survived.record(&batch_from(9, 0), end, NOW);
            assert!(survived.snapshot(Offset(end.0 + 1)).is_some());
        }
    }
}

#[test]
fn unknown_snapshot_version_is_rejected() {
    let mut state = state();
    state.record(&batch(0, 0, 0), Offset(0), NOW);
    let mut bytes = state.snapshot(Offset(1)).expect("one producer");
    bytes[7] = 6;
    let rejected = ProducerState::restore(&bytes, Offset(1), Rc::new(ProducerBudget::default()));
    assert_eq!(rejected.err().map(|e| e.reason), Some("unknown prefix"));
}

#[test]
fn batch_without_sequence_checks_only_the_epoch() {
    let mut state = state();
    let marker = |epoch| ProducerBatch { base_sequence: Sequence::NONE, ..batch(epoch, 0, 0) };
    state.record(&batch(1, 0, 4), Offset(0), NOW);
    assert_eq!(state.check(&marker(0)), ProducerCheck::InvalidProducerEpoch { current: ProducerEpoch(1) });
    for offset in [5, 6] {
        assert_eq!(state.check(&marker(1)), ProducerCheck::Ok, "a marker is never a duplicate");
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
fn internal_producers_never_expire() {
    let (mut state, internal) = (state(), ProducerId::INTERNAL);
    for (offset, id) in (0..).zip([internal.start - 1, internal.start, internal.end - 1, internal.end]) {
        state.record(&batch_from(id, 0), Offset(offset), Timestamp(100));
    }
    assert_eq!(expire(&mut state, Timestamp(i64::MAX / 2), 100), 2);
    assert!(state.contains(ProducerId(internal.start)) && state.contains(ProducerId(internal.end - 1)));
}

#[test]
fn client_at_limit_keeps_five_uncommitted_batches() {
    let (mut state, client) =
        (ProducerState::new(Rc::new(ProducerBudget::new(100_000))), ClientKey::new([1, 1, 1]));
    let end = fill_budget(&mut state, 0, client, NOW) + 1_000_000;
    let next = |sequence| ProducerBatch { client, ..batch_from(0, sequence) };
    for sequence in 1..=BATCHES_RETAINED as i32 {
        assert!(state.can_add_uncommitted(&next(sequence), Purpose::Data));
        state.record_uncommitted(&next(sequence), Offset(end + i64::from(sequence)), NOW);
    }
    assert!(
        !state.can_add_uncommitted(&next(6), Purpose::Data)
            && state.can_add_uncommitted(&next(6), Purpose::Coordination)
    );
}

#[test]
fn merge_resets_last_seen_unless_replica_has_last_batch() {
    let (mut leader, mut replica, later) = (state(), state(), Timestamp(NOW.0 + HOUR_MS as i64));
    for (offset, batch) in (0..).zip([batch_from(1, 0), batch_from(2, 0), batch_from(2, 1), batch_from(3, 0)])
    {
        leader.record(&batch, Offset(offset), Timestamp(0));
        if offset < 2 {
            replica.record(&batch, Offset(offset), NOW);
        }
    }
    for part in leader.parts(Offset(4), 1 << 20) {
        replica.merge(&part, Offset(4), Offset(4), later).unwrap();
    }
    assert_eq!(expire(&mut replica, later, HOUR_MS), 1);
    assert_eq!([1, 2, 3].map(|id| replica.contains(ProducerId(id))), [false, true, true]);
}

#[test]
fn merge_takes_leader_sequence_if_replica_has_only_marker() {
    let (mut leader, mut replica) = (state(), state());
    let marker = ProducerBatch { base_sequence: Sequence::NONE, ..batch(1, 0, 0) };
    for (offset, batch) in (0..).zip([batch(0, 0, 0), batch(1, 0, 0), marker]) {
        leader.record(&batch, Offset(offset), NOW);
        if offset != 1 {
            replica.record(&batch, Offset(offset), NOW);
        }
    }
    for part in leader.parts(Offset(3), 1 << 20) {
        replica.merge(&part, Offset(3), Offset(3), NOW).unwrap();
    }
    assert_eq!(replica.check(&batch(1, 1, 1)), ProducerCheck::Ok);
}
