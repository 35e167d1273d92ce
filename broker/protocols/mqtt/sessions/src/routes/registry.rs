//! Maintains the route table of a node, from the updates of coordinators and the tables of other nodes.
//!
//! A partition becomes complete with the last page of a sweep, or with a copy from a node on which it is complete. It
//! stays complete through elections and while it has no leader, because every later leader must reach this node before
//! it acknowledges a subscription.

use std::collections::BTreeMap;

use super::{CopiedPage, Page, Position, RouteKey, RouteTable, Term, Update};
use crate::limits::ROUTE_PAGE_KEYS;
use crate::partition_set::PartitionSet;

/// The writable route table of a node.
pub(crate) struct Registry {
    pub(crate) table: RouteTable,
    /// See [`Receipt::token`](super::Receipt::token).
    pub(crate) token: u64,
    /// The [`Update::position`] of each partition's latest update.
    positions: BTreeMap<i32, Position>,
    bytes_max: usize,
    /// The partitions of which a key did not fit, since their last sweep began.
    lacking: PartitionSet,
}

/// The part of an update that has been applied.
#[derive(Default)]
pub(crate) struct Cursor {
    /// The number of changes and keys.
    items: usize,
    /// Where the search for keys that the page removes continues, once it has begun.
    scan_from: Option<RouteKey>,
}

impl Registry {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            table: RouteTable::default(),
            token: 0,
            positions: BTreeMap::new(),
            bytes_max,
            lacking: PartitionSet::EMPTY,
        }
    }

    /// Makes all partitions incomplete. The keys stay, because a coordinator may still rely on their receipts.
    pub(crate) fn begin_term(&mut self, term: Term, token: u64) {
        if self.table.term.is_some_and(|old| old.topic != term.topic) {
            *self = Self::new(self.bytes_max);
        }
        (self.table.term, self.table.complete, self.token) = (Some(term), PartitionSet::EMPTY, token);
        self.table.marked = PartitionSet::EMPTY;
    }

    /// Applies the next part of an update, and returns whether it is finished. Returns `None` if the update belongs to
    /// another term, or if a later one has begun.
    pub(crate) fn apply(&mut self, update: &Update, cursor: &mut Cursor) -> Option<bool> {
        let latest = self.positions.entry(update.partition).or_default();
        if update.token != Some(self.token) || update.position < *latest {
            return None;
        }
        let (partition, page) = (PartitionSet::only(update.partition), update.page.as_ref());
        let is_new = std::mem::replace(latest, update.position) < update.position;
        if is_new && page.is_some_and(|page| page.first == RouteKey::MIN) {
            self.lacking.remove(update.partition);
        }
        let (listed, step) = (page.map_or(&[][..], |page| &page.keys), ROUTE_PAGE_KEYS.count());
        let items = update.changes.iter().copied().chain(listed.iter().map(|key| (*key, true)));
        for (key, is_present) in items.skip(cursor.items).take(step) {
            cursor.items += 1;
            if !is_present {
                self.table.set(key, self.table.get(key) - partition);
            } else if !self.add(key, partition) {
                self.lacking |= partition;
                self.table.complete.remove(update.partition);
            }
        }
        let has_items = cursor.items < update.changes.len() + listed.len();
        Some(!has_items && page.is_none_or(|page| self.remove_unlisted(partition, page, cursor)))
    }

    /// Returns the next routes of those `partitions` that are complete.
    pub(crate) fn read_page(&self, partitions: PartitionSet, from: RouteKey) -> CopiedPage {
        let complete = partitions & self.table.complete;
        if complete.is_empty() {
            return CopiedPage::default();
        }
        let mut rest = self.table.entries_from(from).map(|(key, found)| (key, found & complete));
        let page = rest.by_ref().take(ROUTE_PAGE_KEYS.count());
        let entries = page.filter(|(_, found)| !found.is_empty()).collect();
        CopiedPage { complete, entries, next: rest.next().map(|(key, _)| key) }
    }

    /// Adds the next page of a copy that began in this term. It removes nothing, and so cannot undo a later addition.
    /// Returns the partitions for which the copy must continue.
    pub(crate) fn merge(&mut self, page: &CopiedPage) -> PartitionSet {
        let wanted = page.complete - self.table.complete;
        if self.table.has_overflowed
            || !page.entries.iter().all(|(key, found)| self.add(*key, *found & wanted))
        {
            return PartitionSet::EMPTY;
        }
        if page.next.is_none() {
            self.table.complete |= wanted;
        }
        wanted - self.table.complete
    }

    /// Adds partitions to a key. Returns `false` if there is no room for the key.
    fn add(&mut self, key: RouteKey, partitions: PartitionSet) -> bool {
        let known = self.table.get(key);
        if known.is_empty() && !key.is_mark() && self.table.bytes() >= self.bytes_max {
            self.table.has_overflowed = true;
            return false;
        }
        self.table.set(key, known | partitions);
        true
    }

    /// Removes a partition from the next keys that a page covers but does not list. Returns whether none is left.
    fn remove_unlisted(&mut self, partition: PartitionSet, page: &Page, cursor: &mut Cursor) -> bool {
        let entries = self.table.entries_from(cursor.scan_from.unwrap_or(page.first));
        let mut rest = entries.take_while(|(key, _)| *key <= page.last);
        let scanned = rest.by_ref().take(ROUTE_PAGE_KEYS.count());
        let unlisted: Vec<_> = scanned
            .filter(|(key, found)| found.intersects(partition) && page.keys.binary_search(key).is_err())
            .collect();
        cursor.scan_from = rest.next().map(|(key, _)| key);
        drop(rest);
        for (key, found) in unlisted {
            self.table.set(key, found - partition);
        }
        // A coordinator sends a page only after all earlier ones were applied under the same token.
        if cursor.scan_from.is_none() && page.last == RouteKey::MAX {
            self.table.complete |= partition - self.lacking;
            self.table.marked |= partition;
        }
        cursor.scan_from.is_none()
    }
}
