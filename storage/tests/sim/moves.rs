//! The move workload. In the runs of [`WITH_MOVES`], all shards constantly hand logs to each other, while the rest of
//! the workload keeps using them.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use reactor::{Priority, sleep, spawn};
use storage::types::LogId;
use storage::{Catalog, HandoverError, Log, LogExchange, ReleaseGuard, ReleasedLog, StorageError};

use crate::model::Model;
use crate::run::trace;
use crate::workload::Shard;

/// The bit of a seed that selects moves.
pub(crate) const WITH_MOVES: u64 = 1 << 50;

/// The state that the shards of one incarnation share.
pub(crate) struct Moves {
    exchange: LogExchange,
    /// The shard that the metadata named for each log at startup.
    named: BTreeMap<u64, u32>,
    is_disk_healthy: bool,
    /// The released logs, by the shard that is to adopt them.
    inboxes: RefCell<BTreeMap<u32, Vec<InTransit>>>,
    /// The number of releases and adoptions in progress, which have to end before a store is closed.
    busy: Cell<u32>,
    pub(crate) is_stopping: Cell<bool>,
}

struct InTransit {
    log: ReleasedLog,
    source: u32,
    state: LogSummary,
}

/// The state of a log that its handles must report unchanged after a move.
#[derive(Debug, PartialEq)]
struct LogSummary {
    offsets: [i64; 3],
    epochs: Vec<(i32, i64)>,
}

impl LogSummary {
    fn of(log: &Log) -> Self {
        let offsets =
            [log.staged_start_offset(), log.flushed_offset(), log.end_offset()].map(|offset| offset.0);
        let epochs = log.epochs().into_iter().map(|(epoch, start)| (epoch.0, start.0));
        Self { offsets, epochs: epochs.filter(|(_, start)| *start > offsets[0]).collect() }
    }
}

impl Moves {
    pub(crate) fn new(model: &Model, shards: u32, is_disk_healthy: bool) -> Rc<Self> {
        Rc::new(Self {
            exchange: LogExchange::new(shards),
            named: model.placement(shards),
            is_disk_healthy,
            inboxes: RefCell::default(),
            busy: Cell::new(0),
            is_stopping: Cell::new(false),
        })
    }

    /// Ends the moves, and waits for those in progress. Logs may remain in transit.
    pub(crate) async fn stop(&self) {
        self.is_stopping.set(true);
        while self.busy.get() > 0 {
            sleep(Duration::from_micros(200)).await;
        }
    }

    fn check_failure(&self, shard: &Shard, id: LogId, error: &HandoverError) {
        trace(|| format!("log {id}: move failed: {error}"));
        let is_deleted = !shard.model.borrow().live.contains_key(&id.0);
        let is_stopped =
            matches!(error, HandoverError::Storage(StorageError::Gone)) && self.is_stopping.get();
        assert!(!self.is_disk_healthy || is_deleted || is_stopped, "log {id} failed to move: {error}");
        shard.coverage.borrow_mut().add("failed moves", 1);
    }
}

/// Exchanges logs with the other shards at startup, as a broker does, and checks that none is on two shards.
pub(crate) async fn exchange_logs(
    shard: &Shard,
    moves: &Moves,
    catalog: &Catalog,
) -> Result<(), StorageError> {
    let shard_of = |id: LogId| moves.named.get(&id.0).copied();
    for (id, error) in shard.store.offer_logs(&moves.exchange, &shard_of).await {
        moves.check_failure(shard, id, &error);
        shard.model.borrow_mut().holders.insert(id.0, shard.index);
    }
    while !moves.exchange.is_complete() {
        sleep(Duration::from_micros(100)).await;
    }
    let claimed = shard.store.claim_logs(&moves.exchange, catalog, &shard_of).await?;
    shard.coverage.borrow_mut().add("logs claimed at startup", claimed as u64);
    let own = shard.model.borrow().on_shard(shard.index, shard.shards);
    for id in shard.store.log_ids() {
        assert!(own.contains(&id.0), "log {id} is on shard {}, which does not own it", shard.index);
    }
    Ok(())
}

/// Spawns the tasks that release and adopt logs.
pub(crate) fn start(shard: &Shard, moves: &Rc<Moves>) {
    spawn(Priority::Latency, "release-logs", release_logs(shard.clone(), Rc::clone(moves))).detach();
    spawn(Priority::Latency, "adopt-logs", adopt_logs(shard.clone(), Rc::clone(moves))).detach();
}

async fn release_logs(shard: Shard, moves: Rc<Moves>) {
    loop {
        shard.pause(100..6_000).await;
        if moves.is_stopping.get() {
            return;
        }
        if !shard.controls.delete_all.get() {
            moves.busy.update(|busy| busy + 1);
            move_some(&shard, &moves).await;
            moves.busy.update(|busy| busy - 1);
        }
    }
}

/// Prepares a few logs, commits their new shards, and usually releases them.
async fn move_some(shard: &Shard, moves: &Moves) {
    let picked = (0..shard.random.range(1..4)).filter_map(|_| Some(shard.log(shard.pick_log()?)?.id()));
    let prepare = async |id| {
        let prepared = shard.store.prepare_release(id).await;
        prepared.map_err(|error| moves.check_failure(shard, id, &error)).ok()
    };
    let prepared = join_all(picked.collect::<BTreeSet<LogId>>().into_iter().map(prepare)).await;
    let guards: Vec<ReleaseGuard> = prepared.into_iter().flatten().collect();
    let ids: Vec<LogId> = guards.iter().map(ReleaseGuard::id).collect();
    let name = |id: LogId, owner: u32| shard.model.borrow_mut().named.insert(id.0, owner);
    let pick_target =
        |_| (shard.index + shard.random.range(1..u64::from(shard.shards)) as u32) % shard.shards;
    let targets: Vec<u32> = ids.iter().map(pick_target).collect();
    for (id, target) in ids.iter().zip(&targets) {
        name(*id, *target);
    }
    let delay_us_max = *shard.random.pick(&[10, 500, 8_000]);
    sleep(Duration::from_micros(shard.random.below(delay_us_max))).await;
    if shard.random.one_in(10) {
        return ids.iter().for_each(|id| _ = name(*id, shard.index));
    }
    let handles: Vec<Option<Log>> = ids.iter().map(|id| shard.log(id.0)).collect();
    let results = shard.store.release(guards).await;
    for (((id, target), handle), result) in ids.into_iter().zip(targets).zip(handles).zip(results) {
        match result {
            Ok(log) => {
                trace(|| format!("log {id}: released by shard {} for shard {target}", shard.index));
                let state = LogSummary::of(&handle.expect("a released log was in the store"));
                // The source adopts the log again if the target rejects it.
                let target = if shard.random.one_in(10) { shard.index } else { target };
                let in_transit = InTransit { log, source: shard.index, state };
                moves.inboxes.borrow_mut().entry(target).or_default().push(in_transit);
            }
            Err(error) => {
                moves.check_failure(shard, id, &error);
                name(id, shard.index);
            }
        }
    }
}

async fn adopt_logs(shard: Shard, moves: Rc<Moves>) {
    loop {
        let period_us = if shard.controls.paused.get() { 20_000 } else { shard.random.range(20..1_000) };
        sleep(Duration::from_micros(period_us)).await;
        if moves.is_stopping.get() {
            return;
        }
        let arrived = moves.inboxes.borrow_mut().remove(&shard.index).unwrap_or_default();
        moves.busy.update(|busy| busy + 1);
        for in_transit in arrived {
            adopt(&shard, &moves, in_transit).await;
        }
        moves.busy.update(|busy| busy - 1);
    }
}

async fn adopt(shard: &Shard, moves: &Moves, InTransit { log, source, state }: InTransit) {
    let id = log.id();
    match shard.store.adopt(log).await {
        Ok(log) => {
            trace(|| format!("log {id}: adopted by shard {}", shard.index));
            assert_eq!(LogSummary::of(&log), state, "log {id} changed in a move");
            shard.model.borrow_mut().holders.insert(id.0, shard.index);
            shard.coverage.borrow_mut().add("logs moved", 1);
            if !shard.model.borrow().live.contains_key(&id.0) {
                let _ = shard.store.delete_log(id).await;
            }
        }
        Err((log, error)) => {
            moves.check_failure(shard, id, &error);
            if source != shard.index {
                moves.inboxes.borrow_mut().entry(source).or_default().push(InTransit { log, source, state });
            }
        }
    }
}
