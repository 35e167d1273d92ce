//! Reading a whole replica to learn whether it is sound: before a move leaves it the only one, and when compaction has failed on it.
//!
//! A shard reads one piece at a time, in the background. Damage is noted at its partition, and whoever looks after that acts on it.

use std::rc::Rc;

use reactor::Priority;
use reactor::planted::{Planted, planted};
use storage::Verified;
use storage::types::Offset;
use tracing::warn;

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
        let piece = own.log.verify(at, STREAM_COLD_BYTES.count(), end).await;
        drop(turn);
        match piece {
            Verified::SoundBelow(next) => at = next,
            // Else its files may have been cut meanwhile.
            Verified::DamagedBelow(below) if is_wanted() => {
                warn!(partition = %own.log.name(), %below, "a replica is damaged");
                own.note_damage_below(below);
                return false;
            }
            _ => reactor::sleep(REPLICAS_LOOKED_AT_EVERY).await,
        }
        reactor::give_way().await;
    }
}
