//! A shard's part of elections: each of its replicas that is a member of a set without a leader says what it has, again and again.
//!
//! It has applied the closing, so it takes nothing of the old leader any more; what it took before is durable when it answers.

use std::ops::Bound;
use std::rc::Rc;

use reactor::Pace;
use storage::types::LeaderEpoch;

use super::{Replica, Streams};
use crate::cluster::messages::Answered;
use crate::limits::{ABSTAINS_FOR, ANSWERED_AGAIN_AFTER, PARTITIONS_A_CHANGE, PARTITIONS_STEP};

/// For as long as the shard lives.
pub(super) async fn run(streams: Rc<Streams>) {
    loop {
        if streams.leaderless.borrow().is_empty() {
            streams.answer.notified().await;
        } else {
            let _ = reactor::timeout(ANSWERED_AGAIN_AFTER, streams.answer.notified()).await;
        }
        let (mut answers, mut last, mut pace) = (Vec::new(), Bound::Unbounded, Pace::every(PARTITIONS_STEP));
        // A disk that hangs keeps back the answers of those that wait for it, and no others.
        let until = reactor::now() + ANSWERED_AGAIN_AFTER;
        loop {
            let next = streams.leaderless.borrow().range((last, Bound::Unbounded)).next().copied();
            let Some(log) = next else { break };
            last = Bound::Excluded(log);
            match streams.replica(log).filter(|replica| replica.described.borrow().0.leader.is_none()) {
                Some(replica) => {
                    answers.extend(
                        reactor::timeout(until.since(reactor::now()), answer(&streams, &replica)).await,
                    );
                }
                None => drop(streams.leaderless.borrow_mut().remove(&log)),
            }
            if answers.len() == PARTITIONS_A_CHANGE.count() {
                streams.cluster.answer_elections(std::mem::take(&mut answers));
            }
            pace.step().await;
        }
        if !answers.is_empty() {
            streams.cluster.answer_elections(answers);
        }
    }
}

async fn answer(streams: &Streams, replica: &Replica) -> Answered {
    // Before any wait: it answers this closing, whatever comes meanwhile.
    let (closed_at, log) = (replica.described.borrow().0.closed_at, &replica.partition.log);
    // Its disk may hang.
    if replica.gave_way_within(ABSTAINS_FOR) || lets_sound_ones_win(replica) {
        return Answered { log: log.id().0, closed_at, has: None };
    }
    let _turn = replica.turn.acquire(1).await;
    let is_flushed = replica.flush().await.is_ok();
    // A log that is damaged would look like a short one.
    let is_well = is_flushed
        && !log.is_offline()
        && !log.is_gone()
        && !streams.shard.store.is_poisoned()
        && !streams.is_stopping.get();
    let has =
        (log.newest_mark().unwrap_or(LeaderEpoch::NONE).0, log.start_offset().0, log.flushed_offset().0);
    Answered { log: log.id().0, closed_at, has: is_well.then_some(has) }
}

/// A damaged replica would only give way again, and each time later. Not in a move, which would call elections until it leads.
fn lets_sound_ones_win(replica: &Replica) -> bool {
    replica.partition.keeps_damage()
        && replica.described.borrow().0.moving.is_none()
        && replica.closed.get().is_some_and(|since| since.elapsed() < ABSTAINS_FOR)
}
