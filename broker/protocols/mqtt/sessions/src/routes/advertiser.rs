//! Decides what a coordinator sends to one node during one of that node's terms.
//!
//! It begins with a sweep of all keys, and also sends the keys that change. One update is in flight at a time.

use std::collections::BTreeSet;

use super::{Page, Position, Receipt, RouteKey, Update};
use crate::limits::{CHANGED_ROUTES_MAX, ROUTE_PAGE_KEYS};

/// The progress of one node.
pub(crate) struct Advertiser {
    token: Option<u64>,
    changed: BTreeSet<RouteKey>,
    /// The start of the next page, during a sweep.
    sweep_from: Option<RouteKey>,
    /// What `confirmed` becomes if the update in flight is applied.
    in_flight: u64,
    /// The version of the coordinator's keys up to which the node has all of them, or 0.
    pub(crate) confirmed: u64,
}

impl Default for Advertiser {
    fn default() -> Self {
        Self {
            token: None,
            changed: BTreeSet::new(),
            sweep_from: Some(RouteKey::MIN),
            in_flight: 0,
            confirmed: 0,
        }
    }
}

impl Advertiser {
    /// Notes keys that were added or removed. A sweep replaces them if they become too many.
    pub(crate) fn note_changes(&mut self, keys: &[RouteKey]) {
        if self.changed.len() + keys.len() > CHANGED_ROUTES_MAX.count() {
            (self.changed, self.sweep_from) = (BTreeSet::new(), Some(RouteKey::MIN));
        } else {
            self.changed.extend(keys);
        }
    }

    pub(crate) fn has_work(&self) -> bool {
        self.sweep_from.is_some() || !self.changed.is_empty()
    }

    /// Returns the next update, which the caller repeats until it has a receipt. All changes up to `version` must have
    /// been noted. `first_key_from` returns the partition's lowest key that is not below its argument.
    pub(crate) fn next_update(
        &mut self,
        partition: i32,
        position: Position,
        version: u64,
        first_key_from: impl Fn(RouteKey) -> Option<RouteKey>,
    ) -> Update {
        let changed = std::mem::take(&mut self.changed).into_iter();
        let changes = changed.map(|key| (key, first_key_from(key) == Some(key))).collect();
        let page = self.sweep_from.filter(|_| self.token.is_some()).map(|first| {
            let mut rest = std::iter::successors(first_key_from(first), |key| first_key_from(key.next()?));
            let keys: Vec<_> = rest.by_ref().take(ROUTE_PAGE_KEYS.count()).collect();
            let last = rest.next().and(keys.last().copied()).unwrap_or(RouteKey::MAX);
            self.sweep_from = last.next();
            Page { first, last, keys }
        });
        self.in_flight = if self.sweep_from.is_none() { version } else { self.confirmed };
        Update { partition, position, token: self.token, changes, page }
    }

    /// Takes the receipt of the update in flight. Returns `false` if it was rejected although its token was right, as
    /// happens when the coordinator has been deposed.
    pub(crate) fn finish(&mut self, receipt: Receipt) -> bool {
        if receipt.is_applied {
            self.confirmed = self.in_flight;
            return true;
        }
        let token = Some(receipt.token);
        std::mem::replace(self, Self { token, ..Self::default() }).token != token
    }
}
