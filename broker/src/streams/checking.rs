//! Reading a whole replica to learn whether it is sound: before a move leaves it the only one, and when compaction has failed on it.
//!
//! A shard reads one piece at a time, in the background. Damage is noted at its partition, and whoever looks after that acts on it.

use std::rc::Rc;

use reactor::Priority;
use reactor::planted::{Planted, planted};
use storage::types::Offset;
use storage::{Log, ReadError};
use tracing::warn;
use wire::kafka::record_batch::{Batch, Batches};

use super::feeding::first_damaged;
use super::led::Led;
use super::{Replica, Streams};
use crate::limits::{REPLICAS_LOOKED_AT_EVERY, STREAM_COLD_BYTES};
use crate::shard::partition::Partition;

/// Of a leader.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Check {
    /// No move leaves it alone, or it was filled by that move.
    Needless,
    Owed,
    Running,
    Passed,
}

enum Piece {
    SoundBelow(Offset),
    DamagedAt(Offset),
    NotNow,
}

/// Begins the check that a leader owes. Known damage needs none, until it is trimmed.
pub(super) fn before_move(streams: &Rc<Streams>, led: &Rc<Led>) {
    if led.check.get() != Check::Owed || led.partition.keeps_damage() {
        return;
    }
    led.check.set(Check::Running);
    let (streams, led) = (Rc::clone(streams), Rc::clone(led));
    let checking = async move {
        let (own, is_wanted) = (&led.partition, || led.is_current() && led.check.get() == Check::Running);
        let has_passed = passes(&streams, own, own.log.flushed_offset(), is_wanted).await;
        if is_wanted() {
            led.check.set(if has_passed { Check::Passed } else { Check::Owed });
            streams.hurry(own.log.id());
        }
    };
    reactor::spawn(Priority::Background, "replica-check", checking).detach();
}

/// Once for each failure. Compaction also fails on what a client has written, which every replica has.
pub(super) fn after_compaction(streams: &Rc<Streams>, replica: &Replica) {
    let failed = replica.partition.log.uncleanable_until();
    if replica.uncleanable_until.replace(failed) != failed && failed.is_some() {
        let (streams, own) = (Rc::clone(streams), Rc::clone(&replica.partition));
        let checking = async move {
            let is_wanted = || !own.log.is_gone() && own.log.uncleanable_until() == failed;
            passes(&streams, &own, own.log.high_watermark(), is_wanted).await;
        };
        reactor::spawn(Priority::Background, "replica-check", checking).detach();
    }
}

async fn passes(streams: &Streams, own: &Partition, end: Offset, is_wanted: impl Fn() -> bool) -> bool {
    let mut at = if planted(Planted::CheckReadsNothing) { end } else { Offset::ZERO };
    loop {
        let turn = streams.checks.acquire(1).await;
        at = at.max(own.log.start_offset());
        if at >= end || !is_wanted() {
            return at >= end;
        }
        let piece = read(&own.log, at, end).await;
        drop(turn);
        match piece {
            Piece::SoundBelow(next) => at = next,
            // Else its files may have been cut or deleted meanwhile.
            Piece::DamagedAt(offset) if is_wanted() && at >= own.log.start_offset() => {
                warn!(partition = %own.log.name(), %offset, "a replica is damaged");
                own.note_damage_below(Offset(offset.0 + 1));
                return false;
            }
            _ => reactor::sleep(REPLICAS_LOOKED_AT_EVERY).await,
        }
        reactor::give_way().await;
    }
}

/// The storage checks bytes only when they are first read.
async fn read(log: &Log, at: Offset, end: Offset) -> Piece {
    let bytes = match log.with_uncommitted().read(at, STREAM_COLD_BYTES.count(), end).await {
        Ok(read) => read.into_bytes().await.map_err(|error| storage::is_lost(&error)),
        Err(error) => Err(matches!(error, ReadError::Storage(cause) if cause.is_damage())),
    };
    let all: Vec<Batch> = match bytes {
        Ok(bytes) if !bytes.is_empty() => Batches::new(bytes).map_while(Result::ok).collect(),
        Err(true) => Vec::new(),
        _ => return Piece::NotNow,
    };
    let damaged = first_damaged(&all, at, i32::MAX);
    let sound = all.iter().take_while(|batch| !damaged.is_some_and(|first| std::ptr::eq(first, *batch)));
    match sound.last().map(|batch| Offset(batch.header.next_offset())) {
        Some(next) if damaged.is_none() => Piece::SoundBelow(next),
        next => Piece::DamagedAt(next.unwrap_or(at)),
    }
}
