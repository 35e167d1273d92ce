//! A set of partitions of `__mqtt_sessions`.

use std::ops::{BitAnd, BitOr, BitOrAssign, Sub};

use rkyv::{Archive, Deserialize, Serialize};

/// A set of partition indexes below 64, with one bit for each.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct PartitionSet(u64);

impl PartitionSet {
    pub(crate) const EMPTY: Self = Self(0);

    /// Returns the partitions below `count`.
    pub(crate) fn all(count: i32) -> Self {
        assert!((0..=64).contains(&count), "the sessions topic has at most 64 partitions");
        Self(((1_u128 << count) - 1) as u64)
    }

    pub(crate) const fn only(partition: i32) -> Self {
        Self(1 << partition)
    }

    pub(crate) fn is_empty(self) -> bool {
        self == Self::EMPTY
    }

    pub(crate) fn contains(self, partition: i32) -> bool {
        self.intersects(Self::only(partition))
    }

    pub(crate) fn intersects(self, other: Self) -> bool {
        !(self & other).is_empty()
    }

    pub(crate) fn insert(&mut self, partition: i32) {
        *self |= Self::only(partition);
    }

    pub(crate) fn remove(&mut self, partition: i32) {
        *self = *self - Self::only(partition);
    }

    /// Returns the partitions in ascending order.
    pub(crate) fn iter(mut self) -> impl Iterator<Item = i32> {
        std::iter::from_fn(move || {
            let first = (!self.is_empty()).then_some(self.0.trailing_zeros() as i32)?;
            self.remove(first);
            Some(first)
        })
    }
}

impl FromIterator<i32> for PartitionSet {
    fn from_iter<I: IntoIterator<Item = i32>>(partitions: I) -> Self {
        partitions.into_iter().map(Self::only).fold(Self::EMPTY, Self::bitor)
    }
}

impl BitAnd for PartitionSet {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl BitOr for PartitionSet {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitOrAssign for PartitionSet {
    fn bitor_assign(&mut self, other: Self) {
        self.0 |= other.0;
    }
}

impl Sub for PartitionSet {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}
