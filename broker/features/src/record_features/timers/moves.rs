//! Passes the timers of a replica to another shard, which then need not replay the log since the last snapshot.
//!
//! The outcomes that a leader has staged stay behind. Like a new leader, the target replays them before it decides.

use std::collections::VecDeque;
use std::rc::Rc;

use broker_shard::partition::Partition;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::sync::oneshot;

use super::ReplicaTimers;
use super::checks::History;
use super::replay::Files;
use super::state::{Timer, TimerState};
use crate::Features;
use crate::record_features::log_cache::ReplayPosition;

/// The timers of a replica that is between two shards.
pub(crate) struct ReleasedTimers {
    state: TimerState,
    position: ReplayPosition,
    due: VecDeque<Timer>,
    files: Files,
    check_history: Option<History>,
}

/// Ends the timers of a replica that is leaving this shard, if it has any. Returns once they no longer use its files.
pub(crate) async fn release(features: &Features, partition: &Rc<Partition>) -> Option<ReleasedTimers> {
    let timers =
        features.timers.get(partition.id).filter(|timers| Rc::ptr_eq(&timers.partition, partition))?;
    let (successor, released) = oneshot();
    timers.successor.replace(Some(successor));
    timers.watch.mark(0);
    released.await.ok()
}

/// Continues the timers of a replica that has arrived on this shard.
pub(crate) fn adopt(features: &Rc<Features>, partition: &Rc<Partition>, released: ReleasedTimers) {
    let ReleasedTimers { state, position, due, files, check_history } = released;
    let timers = Rc::new(ReplicaTimers::new(partition));
    timers.state.replace(state);
    timers.position.set(position);
    if !is_injected(InjectedBug::MoveOmitsDueTimers) {
        timers.due.replace(due);
    }
    timers.check_history.set(check_history);
    timers.spawn(features, Some(files));
}

impl ReplicaTimers {
    /// Takes everything that was derived from the log, after the task has ended.
    pub(super) fn take_state(&self, files: Files) -> ReleasedTimers {
        ReleasedTimers {
            state: self.state.take(),
            position: self.position.take(),
            due: self.due.take(),
            files,
            check_history: self.check_history.take(),
        }
    }
}
