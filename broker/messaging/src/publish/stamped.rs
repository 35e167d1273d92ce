//! Keeps the messages of a replaced MQTT connection from following those of its successor in a queue or a topic.
//!
//! The host of a queue checks the [stamps](super::fences) of each batch. Its fences are only in memory.

use std::cell::RefCell;
use std::collections::BTreeMap;

use reactor::sync::Notify;

use super::fences::{FenceChange, Fences, Stamp};
use crate::topology::QueuePart;

/// The fences of one shard, and its appends that have passed them.
#[derive(Default)]
pub(crate) struct StampedAppends {
    fences: RefCell<Fences>,
    /// The stamps of the appends in progress, numbered in the order of their admission to each part.
    running: RefCell<BTreeMap<(QueuePart, u64), Vec<Stamp>>>,
    finished: Notify,
}

/// An append in progress. It ends when this is dropped.
pub(super) struct Admission<'a> {
    appends: &'a StampedAppends,
    key: (QueuePart, u64),
}

impl StampedAppends {
    /// Admits a batch, unless it has a message of a replaced connection. `now_ms` is the wall clock time.
    pub(super) fn admit(&self, part: QueuePart, stamps: Vec<Stamp>, now_ms: i64) -> Option<Admission<'_>> {
        let mut fences = self.fences.borrow_mut();
        if !stamps.iter().all(|stamp| fences.admits(stamp)) {
            return None;
        }
        let mut changes = fences.expired(now_ms);
        changes.extend(stamps.iter().flat_map(|stamp| fences.news(stamp)));
        for change in &changes {
            fences.apply(change);
        }
        let mut running = self.running.borrow_mut();
        let last = running.range((part, 0)..(part, u64::MAX)).next_back();
        let key = (part, last.map_or(0, |((_, number), _)| number + 1));
        running.insert(key, stamps);
        Some(Admission { appends: self, key })
    }

    /// Returns all fences, for the shard to which a queue moves.
    pub(crate) fn fences(&self) -> Vec<FenceChange> {
        let fences = self.fences.borrow();
        std::iter::successors(fences.next_after(None), |last| fences.next_after(Some(*last))).collect()
    }

    /// Adds the fences of the shard from which a queue has arrived.
    pub(crate) fn add_fences(&self, changes: &[FenceChange]) {
        let mut fences = self.fences.borrow_mut();
        for change in changes {
            fences.apply(change);
        }
    }
}

impl Admission<'_> {
    /// Waits for the earlier appends of connections that have been replaced since their admission. An append can wait
    /// before it gets its offsets, and would otherwise be overtaken.
    pub(super) async fn wait_for_predecessors(&self) {
        while self.has_predecessor() {
            self.appends.finished.notified().await;
        }
    }

    fn has_predecessor(&self) -> bool {
        let (fences, running) = (self.appends.fences.borrow(), self.appends.running.borrow());
        running
            .range((self.key.0, 0)..self.key)
            .flat_map(|(_, stamps)| stamps)
            .any(|stamp| !fences.admits(stamp))
    }
}

impl Drop for Admission<'_> {
    fn drop(&mut self) {
        self.appends.running.borrow_mut().remove(&self.key);
        self.appends.finished.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::super::fences::Generation;
    use super::*;

    #[test]
    fn replaced_connection_is_stored_before_its_successor_or_not_at_all() {
        let (appends, generation) = (StampedAppends::default(), Generation { epoch: 0, count: 1 });
        let admit = |partition, stamp| appends.admit(QueuePart { queue: [1; 16], partition }, vec![stamp], 0);
        let old = Stamp { client: 1, ..Stamp::default() };
        let new = Stamp { owned_at: generation, fence: generation, ..old };
        let [straggler, successor] = [old, new].map(|stamp| admit(0, stamp).unwrap());
        assert!(successor.has_predecessor() && !straggler.has_predecessor());
        assert!(!admit(1, new).unwrap().has_predecessor());
        drop(straggler);
        assert!(!successor.has_predecessor());
        assert!(admit(0, old).is_none() && admit(0, Stamp { client: 2, ..old }).is_some());

        let target = StampedAppends::default();
        target.add_fences(&appends.fences());
        let admits =
            |stamp| target.admit(QueuePart { queue: [1; 16], partition: 0 }, vec![stamp], 0).is_some();
        assert_eq!([old, new].map(admits), [false, true], "the fence must survive a move");
    }
}
