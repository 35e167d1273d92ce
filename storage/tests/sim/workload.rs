//! The workload of one incarnation: producers, consumers, and a task that deletes records and writes
//! checkpoints.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use reactor::resource::ClientKey;
use reactor::sim::Random;
use reactor::{Priority, sleep, spawn};
use storage::types::{LeaderEpoch, LogId, Offset};
use storage::{Append, AppendSource, Log, LogConfig, ReadError, StageError, Store, Weight};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::BatchHeader;

use crate::checks;
use crate::compaction::CompactionPlan;
use crate::coverage::Coverage;
use crate::model::{Model, Outstanding};
use crate::moves::Moves;
use crate::plan::{Timestamps, log_config};
use crate::run::trace;

/// The state shared by the workload tasks of one shard.
#[derive(Clone)]
pub(crate) struct Shard {
    pub(crate) index: u32,
    pub(crate) shards: u32,
    pub(crate) store: Store,
    pub(crate) model: Rc<RefCell<Model>>,
    pub(crate) random: Rc<Random>,
    pub(crate) coverage: Rc<RefCell<Coverage>>,
    pub(crate) timestamps: Timestamps,
    pub(crate) compaction: Option<CompactionPlan>,
    pub(crate) controls: Rc<Controls>,
    pub(crate) moves: Option<Rc<Moves>>,
}

/// Flags with which the runner controls all workload tasks.
#[derive(Default)]
pub(crate) struct Controls {
    /// Whether the workload is paused.
    pub(crate) paused: Cell<bool>,
    /// Whether to delete all records and suspend other operations that would trigger a checkpoint.
    pub(crate) delete_all: Cell<bool>,
    /// Whether segment I/O failures are being injected.
    pub(crate) segments_fail: Cell<bool>,
}

impl Shard {
    /// Picks a random log of this shard, or `None` if it has none.
    pub(crate) fn pick_log(&self) -> Option<u64> {
        let active = self.coverage.borrow().active_logs;
        let mut ids = self.model.borrow().on_shard(self.index, self.shards);
        // Prefer the active logs. The idle ones have the highest initial IDs and are rarely picked.
        if !self.random.one_in(30) {
            let active_ids: Vec<u64> = ids.iter().copied().filter(|id| is_active(*id, active)).collect();
            if !active_ids.is_empty() {
                ids = active_ids;
            }
        }
        (!ids.is_empty()).then(|| *self.random.pick(&ids))
    }

    pub(crate) fn log(&self, id: u64) -> Option<Log> {
        self.store.log(LogId(id))
    }

    /// Returns whether `Gone` means that a log which still exists is moving or has moved, and not that the store is
    /// closing.
    pub(crate) fn is_gone_by_move(&self) -> bool {
        self.moves.as_ref().is_some_and(|moves| !moves.is_stopping.get())
    }

    pub(crate) async fn pause(&self, us: std::ops::Range<u64>) {
        sleep(Duration::from_micros(self.random.range(us))).await;
        while self.controls.paused.get() {
            sleep(Duration::from_millis(20)).await;
        }
    }
}

fn is_active(id: u64, active: u64) -> bool {
    id <= active || id > 1_000
}

/// Builds a batch of random size whose content is derived from `salt`.
pub(crate) fn batch(shard: &Shard, salt: u64, producer: Option<Producer>) -> Bytes {
    let random = &shard.random;
    let mut builder = BatchBuilder::new(Codec::None);
    if let Some(producer) = producer {
        builder = builder.producer(producer);
    }
    let bytes = match random.below(40) {
        0 => random.range(20_000..checks::bounds::BATCH_BYTES_MAX as u64 - 1_000),
        1..6 => random.range(3_000..12_000),
        _ => random.range(20..1_500),
    };
    if let Some(compaction) = shard.compaction {
        return compaction.batch(shard, salt, bytes.min(100_000), producer);
    }
    let records = random.range(1..6);
    let value = crate::filler(salt, (bytes / records) as usize);
    for _ in 0..records {
        let timestamp = shard.timestamps.at(salt);
        builder.push(&NewRecord { timestamp, value: Some(&value), ..NewRecord::default() });
    }
    builder.build().expect("valid batch")
}

/// Appends batches to random logs until the incarnation ends.
pub(crate) async fn produce(shard: Shard) {
    loop {
        shard.pause(5..2_000).await;
        let Some(id) = shard.pick_log() else { continue };
        let plain_batch = {
            let mut model = shard.model.borrow_mut();
            model.next_crc_salt += 1;
            let salt = model.next_crc_salt;
            let Some(log) = model.live.get_mut(&id) else { continue };
            if log.truncating.is_some() || log.offline {
                continue;
            }
            match &mut log.idempotent {
                Some(producer) if shard.random.one_in(2) && !producer.busy => {
                    producer.busy = true;
                    None
                }
                _ => Some(batch(&shard, salt, None)),
            }
        };
        match plain_batch {
            None => spawn(Priority::Latency, "idempotent", produce_idempotent(shard.clone(), id)).detach(),
            Some(bytes) => {
                if let Some((staged, crc, log)) = stage(&shard, id, &bytes, None).await {
                    let shard = shard.clone();
                    spawn(Priority::Latency, "wait", async move {
                        if log.wait_durable(staged.ticket).await.is_ok() {
                            acknowledge(&shard, id, staged.base_offset.0, crc);
                        }
                    })
                    .detach();
                }
            }
        }
    }
}

fn acknowledge(shard: &Shard, id: u64, base: i64, crc: u32) {
    if let Some(log) = shard.model.borrow_mut().live.get_mut(&id) {
        log.acknowledge(base, crc);
        shard.coverage.borrow_mut().add("acknowledged", 1);
    }
}

type StagedBatch = (storage::StagedAppend, u32, Log);

/// Waits for admission, then stages the batch.
async fn stage(shard: &Shard, id: u64, bytes: &Bytes, producer: Option<(i64, i32)>) -> Option<StagedBatch> {
    admit(shard, id, bytes.len()).await?;
    stage_now(shard, id, bytes, producer)
}

/// Returns an admission weight such that batches of every size are sometimes heavy.
pub(crate) fn weight(bytes: usize) -> Weight {
    if bytes.is_multiple_of(3) { Weight::Heavy } else { Weight::Light }
}

pub(crate) async fn admit(shard: &Shard, id: u64, bytes: usize) -> Option<()> {
    let log = shard.log(id)?;
    let admitted = shard.store.admit_to(&log, bytes, ClientKey::UNKNOWN, weight(bytes)).await;
    shard
        .coverage
        .borrow_mut()
        .add("rejected for lack of space", u64::from(admitted == Err(StageError::NoSpace)));
    admitted.ok()
}

fn stage_now(shard: &Shard, id: u64, bytes: &Bytes, producer: Option<(i64, i32)>) -> Option<StagedBatch> {
    let log = shard.log(id)?;
    let header = BatchHeader::parse(bytes).expect("valid batch");
    let mut model = shard.model.borrow_mut();
    let model_log = model.live.get_mut(&id)?;
    if model_log.truncating.is_some() {
        return None;
    }
    let source = AppendSource::Leader { epoch: LeaderEpoch(model_log.replica.epoch) };
    match log.try_append(Append { weight: weight(bytes.len()), ..Append::new(bytes, &header) }, source) {
        Ok(staged) if staged.duplicate_timestamp.is_some() => Some((staged, header.crc, log)),
        Ok(staged) => {
            let base = staged.base_offset.0;
            assert!(base >= model_log.end(), "log {id}: offset {base} was reused");
            model_log.push(base, bytes, producer);
            drop(model);
            checks::bounds::check(&shard.store, &shard.coverage.borrow().options);
            Some((staged, header.crc, log))
        }
        Err(StageError::Offline) => {
            assert!(shard.controls.segments_fail.get(), "log {id} is offline although its disk is healthy");
            model_log.offline = true;
            None
        }
        Err(StageError::NoSpace) => {
            shard.coverage.borrow_mut().add("rejected for lack of space", 1);
            None
        }
        Err(StageError::Full | StageError::Poisoned | StageError::Gone | StageError::TooLarge { .. }) => None,
        Err(error) => panic!("log {id}: batch of producer {producer:?} was rejected: {error}"),
    }
}

/// Sends the idempotent producer's outstanding batch, or a new one, and retries a few times until it is
/// acknowledged.
async fn produce_idempotent(shard: Shard, id: u64) {
    let outstanding = {
        let mut model = shard.model.borrow_mut();
        model.next_crc_salt += 1;
        let salt = model.next_crc_salt;
        let Some(log) = model.live.get_mut(&id) else { return };
        let Some(producer) = &mut log.idempotent else { return };
        let (producer_id, sequence) = (producer.id, producer.next_sequence);
        let fresh = || {
            let producer = Producer { id: producer_id, epoch: 0, base_sequence: sequence };
            Outstanding { bytes: batch(&shard, salt, Some(producer)), sequence }
        };
        producer.outstanding.get_or_insert_with(fresh).clone()
    };
    let mut acknowledged = false;
    for _ in 0..4 {
        if send_once(&shard, id, &outstanding).await == Some(true) {
            acknowledged = true;
            break;
        }
        shard.pause(50..3_000).await;
    }
    let mut model = shard.model.borrow_mut();
    let producer = model.live.get_mut(&id).and_then(|log| log.idempotent.as_mut());
    if let Some(producer) = producer {
        producer.busy = false;
        if acknowledged {
            let header = BatchHeader::parse(&outstanding.bytes).expect("valid batch");
            producer.next_sequence = outstanding.sequence + header.last_offset_delta + 1;
            producer.outstanding = None;
        }
    }
}

/// Makes one attempt and returns `Some(true)` if the batch was acknowledged. It sometimes gives up before the
/// flush, so that the retry finds the original still staged.
async fn send_once(shard: &Shard, id: u64, outstanding: &Outstanding) -> Option<bool> {
    admit(shard, id, outstanding.bytes.len()).await?;
    let header = BatchHeader::parse(&outstanding.bytes).expect("valid batch");
    let key = (header.producer_id, header.base_sequence);
    let (staged, crc, log) = stage_now(shard, id, &outstanding.bytes, Some(key))?;
    if staged.duplicate_timestamp.is_none() {
        if let Some(log) = shard.model.borrow().live.get(&id) {
            checks::duplicates::check(log);
        }
        if shard.random.one_in(3) {
            return Some(false);
        }
    }
    shard.coverage.borrow_mut().add("duplicates", u64::from(staged.duplicate_timestamp.is_some()));
    log.wait_durable(staged.ticket).await.ok()?;
    let base = staged.base_offset.0;
    if let Some(model_log) = shard.model.borrow().live.get(&id) {
        let exists = model_log.batch_at(base).is_some_and(|batch| batch.crc == crc);
        let dropped = base < model_log.start_max || model_log.retention_passes > 0;
        assert!(exists || dropped, "log {id}: duplicate refers to offset {base}, which holds no such batch");
    }
    acknowledge(shard, id, base, crc);
    Some(true)
}

/// Reads from random offsets and compares the result with the model.
pub(crate) async fn consume(shard: Shard) {
    loop {
        shard.pause(50..4_000).await;
        let Some(id) = shard.pick_log() else { continue };
        read_some(&shard, id).await;
    }
}

async fn read_some(shard: &Shard, id: u64) {
    let Some(log) = shard.log(id) else { return };
    let (start, flushed) = (log.start_offset().0, log.flushed_offset().0);
    let truncations = {
        let model = shard.model.borrow();
        let Some(model_log) = model.live.get(&id) else { return };
        if model_log.truncating.is_some() || flushed <= start {
            return;
        }
        checks::offsets::check(model_log, &log);
        model_log.truncations
    };
    let from = if shard.random.one_in(2) {
        shard.random.range(start as u64..flushed as u64) as i64
    } else {
        (flushed - 1 - shard.random.below(8) as i64).max(start)
    };
    let max_bytes = shard.random.range(1..200_000) as usize;
    let as_replica = shard.random.one_in(2);
    let log = if as_replica { log.with_uncommitted() } else { log };
    let committed = log.high_watermark().0;
    let read = match log.read(Offset(from), max_bytes, Offset::MAX).await {
        Ok(read) => read,
        Err(ReadError::Storage(error)) if !shard.controls.segments_fail.get() => {
            panic!("log {id}: read at {from} failed: {error}")
        }
        Err(_) => return,
    };
    let Ok(bytes) = read.into_bytes().await else { return };
    let mut model = shard.model.borrow_mut();
    let Some(model_log) = model.live.get_mut(&id) else { return };
    if model_log.truncations != truncations || (log.is_gone() && !shard.is_gone_by_move()) {
        return;
    }
    let next = if model_log.is_compacted() {
        checks::compaction::check(model_log, from, bytes, (!as_replica).then_some(committed)).0
    } else {
        checks::bytes::check(model_log, from, bytes)
    };
    if !as_replica && next > from {
        checks::visibility::check_committed(model_log, next);
    }
    checks::visibility::record_read(model_log, next, log.flushed_offset().0);
    shard.coverage.borrow_mut().add("reads", 1);
}

/// Performs random maintenance: record and log deletion, retention, checkpoints and segment rolls.
pub(crate) async fn run_maintenance(shard: Shard) {
    loop {
        shard.pause(500..15_000).await;
        let Some(id) = shard.pick_log().filter(|_| !shard.controls.delete_all.get()) else { continue };
        match shard.random.below(14) {
            // Delete less often in compaction runs, or little would be left to compact.
            0..4 if shard.compaction.is_some() && !shard.random.one_in(6) => {}
            0..4 => delete_records(&shard, id).await,
            4..9 => apply_retention(&shard, id).await,
            9 => {
                let _ = shard.store.checkpoint().await;
            }
            10 => recreate_log(&shard, id).await,
            11 => expire_producers(&shard, id).await,
            12 => end_segment(&shard, id).await,
            _ => check_segment_count(&shard, id),
        }
    }
}

async fn end_segment(shard: &Shard, id: u64) {
    if let Some(log) = shard.log(id) {
        log.roll_segment().await;
    }
}

async fn delete_records(shard: &Shard, id: u64) {
    let Some(log) = shard.log(id) else { return };
    let (start, flushed) = (log.start_offset().0, log.flushed_offset().0);
    if flushed <= start {
        return;
    }
    let before = start + shard.random.below((flushed - start) as u64 + 1) as i64;
    delete_before(shard, id, &log, before).await;
}

/// Deletes all records of all logs while `Controls::delete_all` is set.
pub(crate) async fn delete_all_on_request(shard: Shard) {
    loop {
        sleep(Duration::from_millis(if shard.controls.paused.get() { 100 } else { 20 })).await;
        let ids = if shard.controls.delete_all.get() {
            shard.model.borrow().on_shard(shard.index, shard.shards)
        } else {
            Vec::new()
        };
        for id in ids {
            let Some(log) = shard.log(id) else { continue };
            delete_before(&shard, id, &log, log.flushed_offset().0).await;
            apply_retention(&shard, id).await;
        }
    }
}

async fn delete_before(shard: &Shard, id: u64, log: &Log, before: i64) {
    if let Some(model_log) = shard.model.borrow_mut().live.get_mut(&id) {
        if model_log.truncating.is_some() {
            return;
        }
        model_log.start_max = model_log.start_max.max(before);
        model_log.replica.committed = model_log.replica.committed.max(before);
    }
    let first = |model: &Model| model.live.get(&id).map(|model_log| model_log.first);
    let first_before = first(&shard.model.borrow());
    let result = log.delete_records(Offset(before)).await;
    // The log may have been reset in the meantime.
    if first(&shard.model.borrow()) != first_before {
        return;
    }
    trace(|| format!("log {id}: records below {before} deleted: {result:?}"));
    if let (Ok(start), Some(model_log)) = (result, shard.model.borrow_mut().live.get_mut(&id)) {
        model_log.start = model_log.start.max(start.0);
    }
}

async fn apply_retention(shard: &Shard, id: u64) {
    let Some(log) = shard.log(id) else { return };
    if let Some(model_log) = shard.model.borrow_mut().live.get_mut(&id) {
        if model_log.replica.is_resetting {
            return;
        }
        model_log.retention_passes += 1;
    }
    let result = log.apply_retention(shard.store.age_clock().now_for_records()).await;
    trace(|| format!("log {id}: retention: {result:?}, starts at {}", log.start_offset()));
    // Retention does not guarantee durability. If the commit log was full, the new log start becomes durable
    // only with the next checkpoint.
    let durable = if result.is_ok() { log.delete_records(Offset::ZERO).await.ok() } else { None };
    if let (Some(durable), Some(model_log)) = (durable, shard.model.borrow_mut().live.get_mut(&id)) {
        checks::retention::check(model_log, shard.timestamps, log.start_offset().0);
        model_log.start = model_log.start.max(durable.0);
        model_log.start_max = model_log.start_max.max(log.start_offset().0);
        model_log.retention_passes = model_log.retention_passes.saturating_sub(1);
    }
}

/// Runs producer expiration with a timeout that must expire nothing. Expiring a producer too early would
/// allow duplicates.
async fn expire_producers(shard: &Shard, id: u64) {
    let Some(log) = shard.log(id) else { return };
    let never = Duration::MAX;
    log.expire_producers(&shard.store.producer_expiry(shard.store.age_clock().now(), never, 86_400_000))
        .await;
}

/// Deletes a log and creates a new one with the same name.
async fn recreate_log(shard: &Shard, id: u64) {
    if !shard.random.one_in(3) {
        return;
    }
    let spec = {
        let mut model = shard.model.borrow_mut();
        let Some(old) = model.live.remove(&id) else { return };
        // Skip ahead to the next ID that belongs to this shard.
        model.issued = model.issued.max(1_000);
        while crate::model::shard_of(model.issued + 1, shard.shards) != shard.index {
            model.issued += 1;
        }
        let config = LogConfig {
            segment_ms: old.spec.config.segment_ms,
            ..log_config(&shard.random, shard.compaction)
        };
        model.create(&old.spec.name, config, shard.random.one_in(2))
    };
    let _ = shard.store.delete_log(LogId(id)).await;
    if shard.store.create_log(spec).is_ok() {
        shard.coverage.borrow_mut().add("logs recreated", 1);
    }
}

fn check_segment_count(shard: &Shard, id: u64) {
    // The bound does not apply to compacted logs, because compaction shrinks their segments.
    if shard.model.borrow().has_live_records {
        return;
    }
    let Some(log) = shard.log(id).filter(|log| log.config().compaction.is_none()) else { return };
    checks::bounds::segments(
        &log,
        shard.model.borrow().live.get(&id).map_or(u64::MAX / 4, |model_log| model_log.truncations),
    );
    if log.segment_count() > 1 {
        shard.coverage.borrow_mut().add("rolled", 1);
    }
}
