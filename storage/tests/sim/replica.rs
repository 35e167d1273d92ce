//! The replication workload: leader and follower appends, high watermark updates, epoch start markers,
//! truncations and resets.

use storage::limits::UNCOMMITTED_BATCHES_MAX;
use storage::types::{LeaderEpoch, Offset};
use storage::{Append, AppendSource, Log, StorageError};
use wire::kafka::batch_builder::Producer;
use wire::kafka::record_batch::BatchHeader;

use crate::checks;
use crate::model::{Batch, ModelLog};
use crate::run::trace;
use crate::workload::{Shard, admit, batch, weight};

/// Applies random replication operations to the shard's replicated logs.
pub(crate) async fn replicate(shard: Shard) {
    loop {
        shard.pause(100..2_500).await;
        let Some(id) = shard.pick_log().filter(|_| !shard.controls.delete_all.get()) else { continue };
        let Some(log) = shard.log(id).filter(Log::is_replicated) else { continue };
        match shard.random.below(60) {
            0..36 => {
                for _ in 0..shard.random.range(1..8) {
                    append(&shard, &log).await;
                }
            }
            36..48 => drop(with_model(&shard, &log, |model_log| commit(&shard, &log, model_log))),
            48..52 => drop(write_epoch_marker(&shard, &log).await),
            52..59 => drop(truncate(&shard, &log).await),
            _ => drop(reset(&shard, &log).await),
        }
    }
}

/// Calls `f` with the log's model, unless the log is deleted or being truncated.
fn with_model<T>(shard: &Shard, log: &Log, f: impl FnOnce(&mut ModelLog) -> T) -> Option<T> {
    shard
        .model
        .borrow_mut()
        .live
        .get_mut(&log.id().0)
        .filter(|model_log| model_log.truncating.is_none())
        .map(f)
}

/// Appends a batch from the log's producer, occasionally with a sequence gap.
async fn append(shard: &Shard, log: &Log) -> Option<()> {
    let next = |model_log: &mut ModelLog| {
        (model_log.replica.producer, model_log.next_sequence(model_log.replica.producer).unwrap_or(0))
    };
    let in_order @ (id, sequence) = with_model(shard, log, next)?;
    let key @ (_, base_sequence) = (id, sequence + if shard.random.one_in(4) { 9 } else { 0 });
    let bytes = batch(shard, shard.random.below(u64::MAX), Some(Producer { id, epoch: 0, base_sequence }));
    admit(shard, log.id().0, bytes.len()).await?;
    with_model(shard, log, |model_log| {
        let epoch = model_log.replica.epoch;
        let header =
            BatchHeader { partition_leader_epoch: epoch, ..BatchHeader::parse(&bytes).expect("valid batch") };
        let as_follower = key == in_order && key == next(model_log) && shard.random.one_in(2);
        let source = if as_follower {
            AppendSource::Follower { base: Offset(model_log.end()), epoch: LeaderEpoch(epoch) }
        } else {
            AppendSource::Leader { epoch: LeaderEpoch(epoch) }
        };
        if id != model_log.replica.producer {
            return;
        }
        let result =
            log.try_append(Append { weight: weight(bytes.len()), ..Append::new(&bytes, &header) }, source);
        checks::sequences::check(model_log, key, &result);
        let Some(staged) = result.ok().filter(|staged| staged.duplicate_timestamp.is_none()) else { return };
        let base = staged.base_offset.0;
        assert_eq!(base, model_log.end(), "log {}: offsets were skipped or reused", log.id());
        model_log.push(base, &bytes, Some(key));
        // A leader never has more uncommitted batches than this.
        let newest_committed = model_log
            .batches
            .iter()
            .rev()
            .filter(|batch| batch.producer.is_some())
            .nth(UNCOMMITTED_BATCHES_MAX.count());
        model_log.replica.committed =
            model_log.replica.committed.max(newest_committed.map_or(0, |batch| batch.next));
        shard.coverage.borrow_mut().add("follower appends", u64::from(as_follower));
    })
}

/// Picks one of the last `batches` batches at random.
fn pick_recent_batch(shard: &Shard, model_log: &ModelLog, batches: u64) -> Option<Batch> {
    model_log.batches.iter().rev().nth(shard.random.below(batches) as usize).cloned()
}

fn commit(shard: &Shard, log: &Log, model_log: &mut ModelLog) {
    if let Some(batch) = pick_recent_batch(shard, model_log, 12) {
        model_log.replica.committed = model_log.replica.committed.max(batch.next);
        log.advance_high_watermark(Offset(batch.next));
    }
    if model_log.is_compacted() && shard.random.one_in(3) {
        crate::compaction::report_replicas_cleaned(shard, log, model_log);
    }
}

async fn write_epoch_marker(shard: &Shard, log: &Log) -> Option<()> {
    let epoch = with_model(shard, log, |model_log| {
        model_log.replica.epoch += 1;
        model_log.replica.epoch
    })?;
    log.write_epoch_marker(LeaderEpoch(epoch)).await.ok()??;
    shard.coverage.borrow_mut().add("epoch markers", 1);
    with_model(shard, log, |model_log| {
        model_log.replica.marker_epoch = model_log.replica.marker_epoch.max(Some(epoch));
    })
}

/// Truncates the log, usually above the high watermark, regardless of operations in flight.
async fn truncate(shard: &Shard, log: &Log) -> Option<()> {
    let (to, end) = with_model(shard, log, |model_log| {
        let deep = shard.random.one_in(4);
        let batch =
            pick_recent_batch(shard, model_log, if deep { model_log.batches.len() as u64 + 1 } else { 14 });
        let (to, end) = batch.map_or((model_log.end(), model_log.end()), |batch| {
            (batch.base + shard.random.below((batch.next - batch.base) as u64) as i64, batch.base)
        });
        // Compaction may have removed older values in favor of committed records, so those must not be
        // truncated.
        if model_log.is_compacted() && end < model_log.replica.committed {
            return None;
        }
        model_log.replica.producer += i64::from(end < model_log.replica.committed);
        (model_log.truncating, model_log.truncations) = (Some(end), model_log.truncations + 1);
        Some((to, end))
    })??;
    let result = log.truncate(Offset(to), LeaderEpoch(1)).await;
    trace(|| format!("log {}: truncated to {to}: {result:?}", log.id()));
    apply_result(shard, log, result, |model_log, new_end| {
        assert_eq!(new_end.0, end, "log {}: truncated to {to}", log.id());
        model_log.truncate(end);
        shard.coverage.borrow_mut().add("truncated", 1);
    })
}

/// Resets the log to a random start offset, below or above its end.
async fn reset(shard: &Shard, log: &Log) -> Option<()> {
    let start = with_model(shard, log, |model_log| {
        let is_start_known = model_log.start_max <= model_log.start && model_log.retention_passes == 0;
        let start =
            is_start_known.then(|| shard.random.below(2 * model_log.end() as u64 + 1).min(1 << 40) as i64)?;
        model_log.replica.producer += 1;
        (model_log.truncating, model_log.truncations, model_log.replica.is_resetting) =
            (Some(start), model_log.truncations + 1, true);
        Some(start)
    })??;
    let result = log.truncate_fully_and_start_at(Offset(start), LeaderEpoch(1)).await;
    trace(|| format!("log {}: reset to {start}: {result:?}", log.id()));
    apply_result(shard, log, result, |model_log, ()| {
        model_log.reset(start);
        shard.coverage.borrow_mut().add("log resets", 1);
    })
}

/// Updates the model with the result of a truncation or reset. If the store is poisoned or closed, the
/// outcome stays unknown until the next restart.
fn apply_result<T>(
    shard: &Shard,
    log: &Log,
    result: Result<T, StorageError>,
    on_success: impl FnOnce(&mut ModelLog, T),
) -> Option<()> {
    let mut model = shard.model.borrow_mut();
    let model_log = model.live.get_mut(&log.id().0)?;
    match result {
        Ok(value) => on_success(model_log, value),
        Err(StorageError::Gone) if shard.is_gone_by_move() => {}
        Err(StorageError::Poisoned(_) | StorageError::Gone) => return None,
        Err(error @ StorageError::Corrupt { .. }) if !shard.controls.segments_fail.get() => {
            panic!("log {}: {error}", log.id())
        }
        Err(_) => {}
    }
    (model_log.truncating, model_log.replica.is_resetting) = (None, false);
    Some(())
}
