//! What replication does to a log: batches of a leader and for a follower, a high watermark, marks, cuts, a new beginning.

use storage::limits::BATCHES_ABOVE_MAX;
use storage::types::{LeaderEpoch, Offset};
use storage::{Append, Log, Source, StorageError};
use wire::kafka::batch_builder::Producer;
use wire::kafka::record_batch::BatchHeader;

use crate::checks;
use crate::model::{Batch, ModelLog};
use crate::run::say;
use crate::work::{Shard, admit, batch, weight};

/// Works on the replicated logs of a shard.
pub(crate) async fn replicate(shard: Shard) {
    loop {
        shard.pause(100..2_500).await;
        let Some(id) = shard.pick().filter(|_| !shard.orders.delete.get()) else { continue };
        let Some(log) = shard.log(id).filter(Log::is_replicated) else { continue };
        match shard.random.below(60) {
            0..36 => {
                for _ in 0..shard.random.range(1..8) {
                    append(&shard, &log).await;
                }
            }
            36..48 => drop(known(&shard, &log, |known| commit(&shard, &log, known))),
            48..52 => drop(mark(&shard, &log).await),
            52..59 => drop(truncate(&shard, &log).await),
            _ => drop(begin_at(&shard, &log).await),
        }
    }
}

/// Calls `f` with the model of a log, unless that is deleted or being cut.
fn known<T>(shard: &Shard, log: &Log, f: impl FnOnce(&mut ModelLog) -> T) -> Option<T> {
    shard.model.borrow_mut().live.get_mut(&log.id().0).filter(|known| known.truncating.is_none()).map(f)
}

/// A batch of the log's producer, now and then one that leaves a gap.
async fn append(shard: &Shard, log: &Log) -> Option<()> {
    let next = |known: &mut ModelLog| {
        (known.replica.producer, known.next_sequence(known.replica.producer).unwrap_or(0))
    };
    let in_order @ (id, sequence) = known(shard, log, next)?;
    let key @ (_, base_sequence) = (id, sequence + if shard.random.one_in(4) { 9 } else { 0 });
    let bytes = batch(shard, shard.random.below(u64::MAX), Some(Producer { id, epoch: 0, base_sequence }));
    admit(shard, log.id().0, bytes.len()).await?;
    known(shard, log, |known| {
        let epoch = known.replica.epoch;
        let header =
            BatchHeader { partition_leader_epoch: epoch, ..BatchHeader::parse(&bytes).expect("a batch") };
        let follows = key == in_order && key == next(known) && shard.random.one_in(2);
        let source = if follows {
            Source::Follower { base: Offset(known.end()), epoch: LeaderEpoch(epoch) }
        } else {
            Source::Leader { epoch: LeaderEpoch(epoch) }
        };
        if id != known.replica.producer {
            return;
        }
        let answer =
            log.try_append(Append { weight: weight(bytes.len()), ..Append::new(&bytes, &header) }, source);
        checks::sequences::check(known, key, &answer);
        let Some(staged) = answer.ok().filter(|staged| staged.repeated.is_none()) else { return };
        let base = staged.base_offset.0;
        assert_eq!(base, known.end(), "log {}: a gap, or offsets that are given out again", log.id());
        known.push(base, &bytes, Some(key));
        // No leader has more above its high watermark.
        let behind = known
            .batches
            .iter()
            .rev()
            .filter(|batch| batch.producer.is_some())
            .nth(BATCHES_ABOVE_MAX.count());
        known.replica.committed = known.replica.committed.max(behind.map_or(0, |batch| batch.next));
        shard.seen.borrow_mut().add("followed", u64::from(follows));
    })
}

/// Somewhere near the end a batch ends.
fn near_the_end(shard: &Shard, known: &ModelLog, batches: u64) -> Option<Batch> {
    known.batches.iter().rev().nth(shard.random.below(batches) as usize).cloned()
}

fn commit(shard: &Shard, log: &Log, known: &mut ModelLog) {
    if let Some(batch) = near_the_end(shard, known, 12) {
        known.replica.committed = known.replica.committed.max(batch.next);
        log.advance_high_watermark(Offset(batch.next));
    }
    if known.is_compacted() && shard.random.one_in(3) {
        crate::tables::hear_of_replicas(shard, log, known);
    }
}

async fn mark(shard: &Shard, log: &Log) -> Option<()> {
    let epoch = known(shard, log, |known| {
        known.replica.epoch += 1;
        known.replica.epoch
    })?;
    log.mark(LeaderEpoch(epoch)).await.ok()??;
    shard.seen.borrow_mut().add("marked", 1);
    known(shard, log, |known| known.replica.marked = known.replica.marked.max(Some(epoch)))
}

/// Mostly above the high watermark, whatever else is on its way.
async fn truncate(shard: &Shard, log: &Log) -> Option<()> {
    let (to, end) = known(shard, log, |known| {
        let deep = shard.random.one_in(4);
        let batch = near_the_end(shard, known, if deep { known.batches.len() as u64 + 1 } else { 14 });
        let (to, end) = batch.map_or((known.end(), known.end()), |batch| {
            (batch.base + shard.random.below((batch.next - batch.base) as u64) as i64, batch.base)
        });
        // What was removed for a record that is cut is gone.
        if known.is_compacted() && end < known.replica.committed {
            return None;
        }
        known.replica.producer += i64::from(end < known.replica.committed);
        (known.truncating, known.truncations) = (Some(end), known.truncations + 1);
        Some((to, end))
    })??;
    let answer = log.truncate(Offset(to), LeaderEpoch(1)).await;
    say(|| format!("log {}: truncated to {to}: {answer:?}", log.id()));
    answered(shard, log, answer, |known, now| {
        assert_eq!(now.0, end, "log {}: truncated to {to}", log.id());
        known.cut(end);
        shard.seen.borrow_mut().add("truncated", 1);
    })
}

/// Above the log or anywhere below its end.
async fn begin_at(shard: &Shard, log: &Log) -> Option<()> {
    let start = known(shard, log, |known| {
        let is_settled = known.start_max <= known.start && known.retaining == 0;
        let start = is_settled.then(|| shard.random.below(2 * known.end() as u64 + 1).min(1 << 40) as i64)?;
        known.replica.producer += 1;
        (known.truncating, known.truncations, known.replica.begins) =
            (Some(start), known.truncations + 1, true);
        Some(start)
    })??;
    let answer = log.begin_at(Offset(start), LeaderEpoch(1)).await;
    say(|| format!("log {}: begins at {start}: {answer:?}", log.id()));
    answered(shard, log, answer, |known, ()| {
        known.begin_at(start);
        shard.seen.borrow_mut().add("begun anew", 1);
    })
}

/// A cut was made or refused; or nobody knows before the next start.
fn answered<T>(
    shard: &Shard,
    log: &Log,
    answer: Result<T, StorageError>,
    made: impl FnOnce(&mut ModelLog, T),
) -> Option<()> {
    let mut model = shard.model.borrow_mut();
    let known = model.live.get_mut(&log.id().0)?;
    match answer {
        Ok(answer) => made(known, answer),
        Err(StorageError::Poisoned(_) | StorageError::Gone) => return None,
        Err(error @ StorageError::Corrupt { .. }) if !shard.orders.segments_fail.get() => {
            panic!("log {}: {error}", log.id())
        }
        Err(_) => {}
    }
    (known.truncating, known.replica.begins) = (None, false);
    Some(())
}
