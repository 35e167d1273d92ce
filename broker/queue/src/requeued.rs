//! The available records that have left their position in the log, for [`DeliveryOrder::Quorum`](crate::DeliveryOrder).

use std::collections::BTreeMap;
use std::ops::Range;

use crate::range_map::{RangeMap, RangeSet};

/// The value of [`Place::behind`] for records that precede all others.
pub(crate) const FRONT: i64 = i64::MIN;

/// A position in the order of delivery. Records that share a place are delivered in offset order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    /// The undelivered records below this offset go first.
    pub(crate) behind: i64,
    ticket: u64,
}

/// Requeued records, indexed by offset and by place.
#[derive(Debug, Clone, Default)]
pub(crate) struct Requeued {
    by_offset: RangeMap<Place>,
    by_place: BTreeMap<Place, RangeSet>,
}

impl Requeued {
    /// Adds records after all others that wait behind the same offset.
    pub(crate) fn push(&mut self, range: Range<i64>, behind: i64) {
        let (first, last) = (Place { behind, ticket: 0 }, Place { behind, ticket: u64::MAX });
        let place = match self.by_place.range(first..=last).next_back() {
            Some((place, offsets)) if offsets.first_within(range.start..i64::MAX).is_none() => *place,
            Some((place, _)) => Place { behind, ticket: place.ticket + 1 },
            None => first,
        };
        self.by_offset.insert(range.clone(), place);
        self.by_place.entry(place).or_default().insert(range, ());
    }

    pub(crate) fn remove(&mut self, bounds: Range<i64>) {
        while let Some((range, place)) = self.by_offset.first_within(bounds.clone()) {
            self.by_offset.remove(range.clone());
            let Some(offsets) = self.by_place.get_mut(&place) else {
                unreachable!("both indexes have each place")
            };
            offsets.remove(range);
            if offsets.is_empty() {
                self.by_place.remove(&place);
            }
        }
    }

    /// Returns the place and offset of each record, in the order of delivery.
    pub(crate) fn records(&self) -> impl Iterator<Item = (Place, i64)> {
        self.by_place
            .iter()
            .flat_map(|(place, offsets)| offsets.offsets().map(move |offset| (*place, offset)))
    }

    /// Returns the offsets within `bounds`, in ascending order.
    pub(crate) fn within(&self, bounds: Range<i64>) -> impl Iterator<Item = Range<i64>> {
        self.by_offset.within(bounds).map(|(range, _)| range)
    }

    pub(crate) fn at(&self, place: Place) -> Option<&RangeSet> {
        self.by_place.get(&place)
    }

    pub(crate) fn is_at_front(&self, offset: i64) -> bool {
        self.by_offset.get(offset).is_some_and(|place| place.behind == FRONT)
    }

    pub(crate) fn lowest_offset(&self) -> Option<i64> {
        self.by_offset.first_offset()
    }

    pub(crate) fn offset_count(&self) -> u64 {
        self.by_offset.offset_count()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.by_offset.range_count() * 72 + self.by_place.len() * 224
    }
}
