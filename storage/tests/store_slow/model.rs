//! Applies random operations to a store and to a reference model, with kills and closes in between. Failures
//! report their seed.
//!
//! `STORAGE_SEED=<n>` runs one seed, and `STORAGE_SEEDS=<n>` runs that many.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use fastrand::Rng;
use storage::types::{LogId, Offset};
use storage::{LogConfig, LogSpec, Store};

use crate::support::*;

/// The expected contents of a log.
#[derive(Clone, Default)]
struct ModelLog {
    start: i64,
    /// The acknowledged values, indexed by offset.
    values: Vec<Vec<u8>>,
    /// Values that were staged but not acknowledged when the store was killed. Any prefix of them may have
    /// survived.
    in_flight: Vec<Vec<u8>>,
}

#[derive(Clone)]
struct Model {
    live: BTreeMap<u64, ModelLog>,
    next_id: u64,
}

fn config() -> LogConfig {
    LogConfig { segment_bytes: 60_000, index_interval_bytes: 2000, ..LogConfig::default() }
}

fn specs(model: &Model) -> Vec<LogSpec> {
    model.live.keys().map(|id| spec_with(*id, config())).collect()
}

/// Checks that a prefix of the in-flight values was recovered, and adds that prefix to the model.
fn reconcile(store: &Store, model: &mut Model, seed: u64) {
    for (id, expected) in &mut model.live {
        let log = store.create_log(spec_with(*id, config())).unwrap();
        let end = log.end_offset().0 as usize;
        let acknowledged = expected.values.len();
        let recovered = end.checked_sub(acknowledged);
        let recovered = recovered.filter(|recovered| *recovered <= expected.in_flight.len());
        let Some(recovered) = recovered else {
            panic!("seed {seed} log {id}: log end is {end}, acknowledged {acknowledged}")
        };
        let in_flight = std::mem::take(&mut expected.in_flight);
        expected.values.extend(in_flight.into_iter().take(recovered));
    }
}

/// Starts appends, and sometimes a checkpoint, without waiting for them.
async fn leave_in_flight(store: &Store, model: &mut Model, random: &mut Rng) {
    if random.u64(..2) == 0 {
        let store = store.clone();
        reactor::spawn(reactor::Priority::Latency, "checkpoint", async move {
            let _ = store.checkpoint().await;
        })
        .detach();
    }
    for (id, expected) in &mut model.live {
        let log = store.create_log(spec_with(*id, config())).unwrap();
        for _ in 0..random.u64(..6) {
            let content = value(random.u64(..u64::MAX), 16 + random.usize(..80_000));
            if stage(&log, &batch(&content)).is_err() {
                break;
            }
            expected.in_flight.push(content);
        }
        for _ in 0..random.u64(..4) {
            reactor::yield_now().await;
        }
    }
    for _ in 0..random.u64(..30) {
        reactor::yield_now().await;
    }
}

async fn check(store: &Store, model: &Model, seed: u64, random: &mut Rng) {
    for (id, expected) in &model.live {
        let log = store.create_log(spec_with(*id, config())).unwrap();
        let offsets = (log.start_offset().0, log.end_offset().0, log.flushed_offset().0);
        let end = expected.values.len() as i64;
        assert_eq!(offsets, (expected.start, end, end), "seed {seed} log {id}");
        let read_bytes = 1 + random.usize(..100_000);
        for (offset, bytes) in read_all(&log, read_bytes).await {
            if offset >= expected.start {
                let value = &expected.values[offset as usize];
                assert!(contains(&bytes, value), "seed {seed} log {id} offset {offset}");
            }
        }
    }
}

async fn step(store: &Store, model: &mut Model, random: &mut Rng) {
    let ids: Vec<u64> = model.live.keys().copied().collect();
    let id = ids[random.usize(..ids.len())];
    let log = store.create_log(spec_with(id, config())).unwrap();
    let expected = model.live.get_mut(&id).unwrap();
    match random.u64(..40) {
        0..28 => {
            // Stage several batches at once, so that they share commits.
            let mut last = None;
            for _ in 0..=random.u64(..8) {
                let length = match random.u64(..12) {
                    0 => random.u64(..90_000),
                    1..5 => random.u64(..9000),
                    _ => random.u64(..500),
                };
                let content = value(random.u64(..u64::MAX), 16 + length as usize);
                let bytes: Bytes = batch(&content);
                last = Some(stage_admitted(store, &log, &bytes).await.ticket);
                expected.values.push(content);
            }
            log.wait_durable(last.unwrap()).await.unwrap();
        }
        28..31 => store.checkpoint().await.unwrap(),
        31..34 => {
            let to = expected.start
                + random.u64(..(expected.values.len() as i64 - expected.start + 1) as u64) as i64;
            expected.start = log.delete_records(Offset(to)).await.unwrap().0;
            assert!(expected.start >= to);
        }
        34..36 => {
            let to = expected.start
                + random.u64(..(expected.values.len() as i64 - expected.start + 1) as u64) as i64;
            assert_eq!(log.truncate(Offset(to), storage::types::LeaderEpoch(1)).await.unwrap(), Offset(to));
            expected.values.truncate(to as usize);
        }
        36 if model.live.len() > 2 => {
            store.delete_log(LogId(id)).await.unwrap();
            model.live.remove(&id);
        }
        _ => {
            model.next_id += 1;
            model.live.insert(model.next_id, ModelLog::default());
        }
    }
}

/// Runs one incarnation of the store and returns the updated model.
fn incarnation(dir: &Path, model: Model, seed: u64, incarnation: u64) -> Model {
    let options = options(dir);
    run(move || async move {
        let (mut model, mut random) = (model, Rng::with_seed(seed * 1000 + incarnation));
        let (store, _) = open(options, &specs(&model)).await;
        reconcile(&store, &mut model, seed);
        check(&store, &model, seed, &mut random).await;
        for _ in 0..random.u64(..120) {
            step(&store, &mut model, &mut random).await;
        }
        check(&store, &model, seed, &mut random).await;
        match random.u64(..3) {
            0 => store.close().await.unwrap(),
            1 => leave_in_flight(&store, &mut model, &mut random).await,
            _ => {}
        }
        model
    })
}

#[test]
fn store_matches_model_across_kills_and_closes() {
    let env_number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let seeds = match env_number("STORAGE_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..env_number("STORAGE_SEEDS").unwrap_or(6),
    };
    for seed in seeds {
        let dir = temp_dir();
        println!("STORAGE_SEED={seed}");
        let live = (1..=4).map(|id| (id, ModelLog::default())).collect();
        let mut model = Model { live, next_id: 4 };
        for number in 0..5 {
            model = incarnation(dir.path(), model, seed, number);
        }
    }
}
