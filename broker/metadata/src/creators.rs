//! Counts the partitions of each ordinary user, for its share of the partition limit.

use rpds::RedBlackTreeMapSync;
use siphasher::sip::SipHasher13;

/// The hash of the name of the user to whom the partitions of a topic are charged. It is part of the data format. Users
/// whose names collide have one share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Creator(pub u32);

/// The number of partitions of each creator that has any. Clones share unchanged data.
#[derive(Debug, Clone, Default)]
pub(crate) struct CreatorCounts(RedBlackTreeMapSync<Creator, usize>);

impl Creator {
    /// Stands for administrators, the broker, and releases that recorded no creator.
    pub const NONE: Self = Self(0);

    /// Returns the creator with this user name.
    pub fn named(user: &str) -> Self {
        Self((SipHasher13::new().hash(user.as_bytes()) as u32).max(1))
    }
}

impl CreatorCounts {
    /// Replaces the creator and the partition count of a topic that was created, changed or deleted.
    pub(crate) fn replace(&mut self, before: Option<(Creator, usize)>, after: Option<(Creator, usize)>) {
        if before == after {
            return;
        }
        if let Some((creator, partitions)) = before {
            self.set(creator, self.get(creator) - partitions);
        }
        if let Some((creator, partitions)) = after {
            self.set(creator, self.get(creator) + partitions);
        }
    }

    pub(crate) fn get(&self, creator: Creator) -> usize {
        self.0.get(&creator).copied().unwrap_or(0)
    }

    fn set(&mut self, creator: Creator, partitions: usize) {
        if partitions == 0 {
            self.0.remove_mut(&creator);
        } else {
            self.0.insert_mut(creator, partitions);
        }
    }
}
