//! A simulated directory: the visible entries, the durable entries, and the pending changes between them.
//!
//! Until the directory is synced, a power cut can lose each change independently.

use std::collections::BTreeMap;

use super::content::Loss;
use crate::sim::random::Random;

/// The inode number of a file or directory.
pub(crate) type InodeId = u64;

#[derive(Clone, Debug)]
enum Change {
    Put(String, InodeId),
    Remove(String),
    /// An atomic rename within this directory.
    Rename(String, String),
}

/// The entries of a simulated directory.
#[derive(Clone, Default, Debug)]
pub(crate) struct Dir {
    visible: BTreeMap<String, InodeId>,
    durable: BTreeMap<String, InodeId>,
    changes: Vec<(u64, Change)>,
}

impl Dir {
    pub(crate) fn get(&self, name: &str) -> Option<InodeId> {
        self.visible.get(name).copied()
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = (&String, InodeId)> {
        self.visible.iter().map(|(name, node)| (name, *node))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.visible.is_empty()
    }

    pub(crate) fn put(&mut self, sequence: u64, name: &str, node: InodeId) {
        self.change(sequence, Change::Put(name.to_owned(), node));
    }

    pub(crate) fn remove(&mut self, sequence: u64, name: &str) {
        self.change(sequence, Change::Remove(name.to_owned()));
    }

    pub(crate) fn rename(&mut self, sequence: u64, from: &str, to: &str) {
        self.change(sequence, Change::Rename(from.to_owned(), to.to_owned()));
    }

    fn change(&mut self, sequence: u64, change: Change) {
        apply(&mut self.visible, &change);
        self.changes.push((sequence, change));
    }

    /// Makes the changes up to sequence number `up_to` durable.
    pub(crate) fn persist(&mut self, up_to: u64) {
        for (_, change) in self.changes.extract_if(.., |(sequence, _)| *sequence <= up_to) {
            apply(&mut self.durable, &change);
        }
    }

    /// Simulates a power cut. A rename is also lost if the creation of its source is lost.
    pub(crate) fn power_cut(&mut self, loss: Loss, random: &Random) {
        let changes = std::mem::take(&mut self.changes);
        let survivors = random.below(changes.len() as u64 + 1);
        for (index, (_, change)) in changes.iter().enumerate() {
            let survives = match loss {
                Loss::All => false,
                Loss::Nothing => true,
                Loss::Suffix => (index as u64) < survivors,
                Loss::Changes | Loss::Sectors { .. } => random.one_in(2),
            };
            if survives {
                apply(&mut self.durable, change);
            }
        }
        self.visible = self.durable.clone();
    }

    /// Returns every inode that an entry could refer to after a power cut.
    pub(crate) fn reachable(&self) -> impl Iterator<Item = InodeId> {
        let changed = self.changes.iter().filter_map(|(_, change)| match change {
            Change::Put(_, node) => Some(*node),
            Change::Remove(_) | Change::Rename(..) => None,
        });
        self.visible.values().chain(self.durable.values()).copied().chain(changed)
    }
}

fn apply(names: &mut BTreeMap<String, InodeId>, change: &Change) {
    match change {
        Change::Put(name, node) => {
            names.insert(name.clone(), *node);
        }
        Change::Remove(name) => {
            names.remove(name);
        }
        Change::Rename(from, to) => {
            if let Some(node) = names.remove(from) {
                names.insert(to.clone(), node);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_lost_until_dir_is_synced() {
        let random = Random::new(1, "test");
        let mut dir = Dir::default();
        dir.put(1, "a", 10);
        dir.persist(1);
        dir.put(2, "b", 11);
        dir.rename(3, "a", "c");
        assert_eq!((dir.get("a"), dir.get("c")), (None, Some(10)));
        dir.power_cut(Loss::All, &random);
        assert_eq!((dir.get("a"), dir.get("b"), dir.get("c")), (Some(10), None, None));
    }

    #[test]
    fn rename_is_atomic_across_power_cut() {
        for seed in 0..64 {
            let random = Random::new(seed, "test");
            let mut dir = Dir::default();
            dir.put(1, "a", 10);
            dir.put(2, "b", 11);
            dir.persist(2);
            dir.rename(3, "a", "b");
            dir.power_cut(Loss::Changes, &random);
            let found = (dir.get("a"), dir.get("b"));
            assert!(found == (Some(10), Some(11)) || found == (None, Some(10)), "{found:?}");
        }
    }
}
