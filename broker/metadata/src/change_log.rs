//! Remembers which entries of a persistent collection have changed, so that a reader of two versions visits only those.

use rpds::ListSync;
use wire::kafka::Uuid;

/// The number of changes after which a log starts again.
const CHANGES_MAX: usize = 1_024;

/// The IDs of the latest changes, newest first. Cloning it takes constant time.
#[derive(Debug, Clone, Default)]
pub struct ChangeLog(ListSync<Uuid>);

impl ChangeLog {
    /// Records that an entry was added, replaced or removed.
    pub fn record(&mut self, id: Uuid) {
        if self.0.len() == CHANGES_MAX {
            *self = Self::default();
        }
        self.0.push_front_mut(id);
    }

    /// Returns the IDs that were recorded since `earlier` was cloned, which may repeat. Returns `None` if this log does
    /// not continue that one, so that any entry may have changed.
    pub fn since(&self, earlier: &Self) -> Option<Vec<Uuid>> {
        let Some(last_seen) = earlier.0.first() else { return self.0.is_empty().then(Vec::new) };
        // Clones share their entries, so the address identifies a change.
        let count = self.0.iter().position(|id| std::ptr::eq(id, last_seen))?;
        Some(self.0.iter().take(count).copied().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_known_only_along_one_history() {
        let [a, b] = [1, 2].map(|byte| Uuid([byte; 16]));
        let (mut log, mut unrelated) = (ChangeLog::default(), ChangeLog::default());
        log.record(a);
        unrelated.record(a);
        let earlier = log.clone();
        assert_eq!(log.since(&earlier), Some(vec![]));
        log.record(b);
        log.record(a);
        assert_eq!(log.since(&earlier), Some(vec![a, b]));
        assert_eq!(log.since(&unrelated), None);
        for _ in 0..CHANGES_MAX {
            log.record(b);
        }
        assert_eq!(log.since(&earlier), None);
    }
}
