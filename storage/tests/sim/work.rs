//! What happens to a store in one life: producers, readers, and whoever deletes and checkpoints.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use reactor::sim::Random;
use reactor::{Priority, sleep, spawn};
use storage::types::{LeaderEpoch, LogId, Offset};
use storage::{Append, Log, LogConfig, Origin, ReadError, Source, StageError, Store, Weight};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::BatchHeader;

use crate::checks;
use crate::model::{Model, Outstanding};
use crate::plan::{Times, log_config};
use crate::run::{Seen, say};
use crate::tables::Tables;

/// What the tasks of one shard share.
#[derive(Clone)]
pub(crate) struct Shard {
    pub(crate) index: u32,
    pub(crate) shards: u32,
    pub(crate) store: Store,
    pub(crate) model: Rc<RefCell<Model>>,
    pub(crate) random: Rc<Random>,
    pub(crate) seen: Rc<RefCell<Seen>>,
    pub(crate) times: Times,
    pub(crate) tables: Option<Tables>,
    pub(crate) orders: Rc<Orders>,
}

/// What all tasks of a life are told.
#[derive(Default)]
pub(crate) struct Orders {
    /// Nobody does anything until further notice.
    pub(crate) rest: Cell<bool>,
    /// All records are to be deleted, and nothing else is to make the store write a checkpoint.
    pub(crate) delete: Cell<bool>,
    /// Files of segments fail.
    pub(crate) segments_fail: Cell<bool>,
}

impl Shard {
    pub(crate) fn pick(&self) -> Option<u64> {
        let active = self.seen.borrow().active_logs;
        let mut ids = self.model.borrow().on_shard(self.index, self.shards);
        // Mostly the active ones; the idle ones come last in the order of ids and seldom get a turn.
        if !self.random.one_in(30) {
            let few: Vec<u64> = ids.iter().copied().filter(|id| is_active(*id, active)).collect();
            if !few.is_empty() {
                ids = few;
            }
        }
        (!ids.is_empty()).then(|| *self.random.pick(&ids))
    }

    pub(crate) fn log(&self, id: u64) -> Option<Log> {
        self.store.log(LogId(id))
    }

    pub(crate) async fn pause(&self, us: std::ops::Range<u64>) {
        sleep(Duration::from_micros(self.random.range(us))).await;
        while self.orders.rest.get() {
            sleep(Duration::from_millis(20)).await;
        }
    }
}

fn is_active(id: u64, active: u64) -> bool {
    id <= active || id > 1_000
}

/// A batch of some records, and how many.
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
    if let Some(tables) = shard.tables {
        return tables.batch(shard, salt, bytes.min(100_000), producer);
    }
    let records = random.range(1..6);
    let value: Vec<u8> = salt.to_le_bytes().into_iter().cycle().take((bytes / records) as usize).collect();
    for _ in 0..records {
        let timestamp = shard.times.at(salt);
        builder.push(&NewRecord { timestamp, value: Some(&value), ..NewRecord::default() });
    }
    builder.build().expect("a batch")
}

/// Appends for as long as the store takes it.
pub(crate) async fn produce(shard: Shard) {
    loop {
        shard.pause(5..2_000).await;
        let Some(id) = shard.pick() else { continue };
        let turn = {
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
        match turn {
            None => spawn(Priority::Latency, "idempotent", idempotent(shard.clone(), id)).detach(),
            Some(bytes) => {
                if let Some((staged, crc, log)) = stage(&shard, id, &bytes, None).await {
                    let shard = shard.clone();
                    spawn(Priority::Latency, "wait", async move {
                        if log.durable(staged.ticket).await.is_ok() {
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
        shard.seen.borrow_mut().add("acknowledged", 1);
    }
}

type Place = (storage::Staged, u32, Log);

/// Stages a batch when it is let in.
async fn stage(shard: &Shard, id: u64, bytes: &Bytes, producer: Option<(i64, i32)>) -> Option<Place> {
    admit(shard, id, bytes.len()).await?;
    stage_now(shard, id, bytes, producer)
}

/// Some of every size are heavy.
pub(crate) fn weight(bytes: usize) -> Weight {
    if bytes.is_multiple_of(3) { Weight::Heavy } else { Weight::Light }
}

pub(crate) async fn admit(shard: &Shard, id: u64, bytes: usize) -> Option<()> {
    let log = shard.log(id)?;
    let admitted = shard.store.admit_to(&log, bytes, (Origin::UNKNOWN, weight(bytes))).await;
    shard.seen.borrow_mut().add("refused for space", u64::from(admitted == Err(StageError::NoSpace)));
    admitted.ok()
}

fn stage_now(shard: &Shard, id: u64, bytes: &Bytes, producer: Option<(i64, i32)>) -> Option<Place> {
    let log = shard.log(id)?;
    let header = BatchHeader::parse(bytes).expect("a batch");
    let mut model = shard.model.borrow_mut();
    let known = model.live.get_mut(&id)?;
    if known.truncating.is_some() {
        return None;
    }
    let source = Source::Leader { epoch: LeaderEpoch(known.replica.epoch) };
    match log.try_append(Append { weight: weight(bytes.len()), ..Append::new(bytes, &header) }, source) {
        Ok(staged) if staged.repeated.is_some() => Some((staged, header.crc, log)),
        Ok(staged) => {
            let base = staged.base_offset.0;
            assert!(base >= known.end(), "log {id}: {base} is given out again");
            known.push(base, bytes, producer);
            drop(model);
            checks::bounds::check(&shard.store, &shard.seen.borrow().options);
            Some((staged, header.crc, log))
        }
        Err(StageError::Offline) => {
            assert!(shard.orders.segments_fail.get(), "log {id} is offline, and its disk is well");
            known.offline = true;
            None
        }
        Err(StageError::NoSpace) => {
            shard.seen.borrow_mut().add("refused for space", 1);
            None
        }
        Err(StageError::Full | StageError::Poisoned | StageError::Gone | StageError::TooLarge { .. }) => None,
        Err(refused) => panic!("log {id}: a batch of {producer:?} is refused: {refused}"),
    }
}

/// Sends the outstanding batch of a log's idempotent producer, or a new one, perhaps twice, until it is answered.
async fn idempotent(shard: Shard, id: u64) {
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
    let mut answered = false;
    for _ in 0..4 {
        if send_once(&shard, id, &outstanding).await == Some(true) {
            answered = true;
            break;
        }
        shard.pause(50..3_000).await;
    }
    let mut model = shard.model.borrow_mut();
    let producer = model.live.get_mut(&id).and_then(|log| log.idempotent.as_mut());
    if let Some(producer) = producer {
        producer.busy = false;
        if answered {
            let header = BatchHeader::parse(&outstanding.bytes).expect("a batch");
            producer.next_sequence = outstanding.sequence + header.last_offset_delta + 1;
            producer.outstanding = None;
        }
    }
}

/// One try. `Some(true)`: acknowledged. The answer may be given up while the original is not yet flushed, so that the next
/// try finds it staged.
async fn send_once(shard: &Shard, id: u64, outstanding: &Outstanding) -> Option<bool> {
    admit(shard, id, outstanding.bytes.len()).await?;
    let header = BatchHeader::parse(&outstanding.bytes).expect("a batch");
    let key = (header.producer_id, header.base_sequence);
    let (staged, crc, log) = stage_now(shard, id, &outstanding.bytes, Some(key))?;
    if staged.repeated.is_none() {
        if let Some(log) = shard.model.borrow().live.get(&id) {
            checks::duplicates::check(log);
        }
        if shard.random.one_in(3) {
            return Some(false);
        }
    }
    shard.seen.borrow_mut().add("duplicates", u64::from(staged.repeated.is_some()));
    log.durable(staged.ticket).await.ok()?;
    let base = staged.base_offset.0;
    if let Some(known) = shard.model.borrow().live.get(&id) {
        let there = known.batch_at(base).is_some_and(|batch| batch.crc == crc);
        let dropped = base < known.start_max || known.retaining > 0;
        assert!(there || dropped, "log {id}: a duplicate of nothing at {base}");
    }
    acknowledge(shard, id, base, crc);
    Some(true)
}

/// Reads from anywhere, and compares.
pub(crate) async fn consume(shard: Shard) {
    loop {
        shard.pause(50..4_000).await;
        let Some(id) = shard.pick() else { continue };
        read_some(&shard, id).await;
    }
}

async fn read_some(shard: &Shard, id: u64) {
    let Some(log) = shard.log(id) else { return };
    let (start, flushed) = (log.start_offset().0, log.flushed_offset().0);
    let truncations = {
        let model = shard.model.borrow();
        let Some(known) = model.live.get(&id) else { return };
        if known.truncating.is_some() || flushed <= start {
            return;
        }
        checks::ends::check(known, &log);
        known.truncations
    };
    let from = if shard.random.one_in(2) {
        shard.random.range(start as u64..flushed as u64) as i64
    } else {
        (flushed - 1 - shard.random.below(8) as i64).max(start)
    };
    let most = shard.random.range(1..200_000) as usize;
    let copies = shard.random.one_in(2);
    let log = if copies { log.with_uncommitted() } else { log };
    let committed = log.high_watermark().0;
    let read = match log.read(Offset(from), most, Offset::MAX).await {
        Ok(read) => read,
        Err(ReadError::Storage(error)) if !shard.orders.segments_fail.get() => {
            panic!("log {id}: at {from}: {error}")
        }
        Err(_) => return,
    };
    let Ok(bytes) = read.into_bytes().await else { return };
    let mut model = shard.model.borrow_mut();
    let Some(known) = model.live.get_mut(&id) else { return };
    if known.truncations != truncations || log.is_gone() {
        return;
    }
    let next = if known.is_compacted() {
        checks::tables::check(known, from, bytes, (!copies).then_some(committed)).0
    } else {
        checks::bytes::check(known, from, bytes)
    };
    if !copies && next > from {
        checks::shown::check_committed(known, next);
    }
    checks::shown::note(known, next, log.flushed_offset().0);
    shard.seen.borrow_mut().add("reads", 1);
}

/// Deletes, drops, checkpoints.
pub(crate) async fn disturb(shard: Shard) {
    loop {
        shard.pause(500..15_000).await;
        let Some(id) = shard.pick().filter(|_| !shard.orders.delete.get()) else { continue };
        match shard.random.below(14) {
            // Else little would be left to compact.
            0..4 if shard.tables.is_some() && !shard.random.one_in(6) => {}
            0..4 => delete_records(&shard, id).await,
            4..9 => retain(&shard, id).await,
            9 => {
                let _ = shard.store.checkpoint().await;
            }
            10 => create_again(&shard, id).await,
            11 => expire_producers(&shard, id).await,
            12 => end_segment(&shard, id).await,
            _ => count(&shard, id),
        }
    }
}

async fn end_segment(shard: &Shard, id: u64) {
    if let Some(log) = shard.log(id) {
        log.end_segment().await;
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

/// Deletes all records of all logs when that is ordered.
pub(crate) async fn make_room(shard: Shard) {
    loop {
        sleep(Duration::from_millis(if shard.orders.rest.get() { 100 } else { 20 })).await;
        let ids = if shard.orders.delete.get() {
            shard.model.borrow().on_shard(shard.index, shard.shards)
        } else {
            Vec::new()
        };
        for id in ids {
            let Some(log) = shard.log(id) else { continue };
            delete_before(&shard, id, &log, log.flushed_offset().0).await;
            retain(&shard, id).await;
        }
    }
}

async fn delete_before(shard: &Shard, id: u64, log: &Log, before: i64) {
    if let Some(known) = shard.model.borrow_mut().live.get_mut(&id) {
        if known.truncating.is_some() {
            return;
        }
        known.start_max = known.start_max.max(before);
        known.replica.committed = known.replica.committed.max(before);
    }
    let first = |model: &Model| model.live.get(&id).map(|known| known.first);
    let first_before = first(&shard.model.borrow());
    let answer = log.delete_records(Offset(before)).await;
    // It may have begun anew since.
    if first(&shard.model.borrow()) != first_before {
        return;
    }
    say(|| format!("log {id}: records below {before} deleted: {answer:?}"));
    if let (Ok(start), Some(known)) = (answer, shard.model.borrow_mut().live.get_mut(&id)) {
        known.start = known.start.max(start.0);
    }
}

async fn retain(shard: &Shard, id: u64) {
    let Some(log) = shard.log(id) else { return };
    if let Some(known) = shard.model.borrow_mut().live.get_mut(&id) {
        if known.replica.begins {
            return;
        }
        known.retaining += 1;
    }
    let answer = log.apply_retention(shard.store.ages().now_for_records()).await;
    say(|| format!("log {id}: retention: {answer:?}, starts at {}", log.start_offset()));
    // Retention answers nobody. Where the commit log had no room for it, its start is durable with the next checkpoint.
    let durable = if answer.is_ok() { log.delete_records(Offset::ZERO).await.ok() } else { None };
    if let (Some(durable), Some(known)) = (durable, shard.model.borrow_mut().live.get_mut(&id)) {
        checks::kept::check(known, shard.times, log.start_offset().0);
        known.start = known.start.max(durable.0);
        known.start_max = known.start_max.max(log.start_offset().0);
        known.retaining = known.retaining.saturating_sub(1);
    }
}

/// A producer that is forgotten too early could send a batch twice.
async fn expire_producers(shard: &Shard, id: u64) {
    let Some(log) = shard.log(id) else { return };
    let since_the_start_of_time = Duration::MAX;
    log.expire_producers(&shard.store.producer_expiry(
        shard.store.ages().now(),
        since_the_start_of_time,
        86_400_000,
    ))
    .await;
}

/// Deletes a log and makes one of the same name.
async fn create_again(shard: &Shard, id: u64) {
    if !shard.random.one_in(3) {
        return;
    }
    let spec = {
        let mut model = shard.model.borrow_mut();
        let Some(old) = model.live.remove(&id) else { return };
        // Ids of the same shard: the next is not on it in general, so skip to one that is.
        model.issued = model.issued.max(1_000);
        while crate::model::shard_of(model.issued + 1, shard.shards) != shard.index {
            model.issued += 1;
        }
        let config =
            LogConfig { segment_ms: old.spec.config.segment_ms, ..log_config(&shard.random, shard.tables) };
        model.create(&old.spec.name, config, shard.random.one_in(2))
    };
    let _ = shard.store.delete_log(LogId(id)).await;
    if shard.store.create_log(spec).is_ok() {
        shard.seen.borrow_mut().add("deleted and created again", 1);
    }
}

fn count(shard: &Shard, id: u64) {
    // A compacted one has fewer bytes than it has paid with.
    let Some(log) = shard.log(id).filter(|log| log.config().compaction.is_none()) else { return };
    checks::bounds::segments(
        &log,
        shard.model.borrow().live.get(&id).map_or(u64::MAX / 4, |known| known.truncations),
    );
    if log.segment_count() > 1 {
        shard.seen.borrow_mut().add("rolled", 1);
    }
}
