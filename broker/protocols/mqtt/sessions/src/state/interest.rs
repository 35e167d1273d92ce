//! The route keys that a coordinator advertises: those of its sessions' ordinary subscriptions, also while they are
//! offline, and of their shared subscriptions. Further keys mark the lanes that have yet to announce a member.
//!
//! Only urgent records change the keys of subscriptions. A mark is removed once the receiver has committed the member.

use super::State;
use crate::routes::RouteKey;

impl State {
    /// Starts or stops recording the keys that change.
    pub(crate) fn track_routes(&mut self, is_enabled: bool) {
        self.filters.changes.is_enabled = is_enabled;
        self.groups.filters.changes.is_enabled = is_enabled;
        self.relays.changes.is_enabled = is_enabled;
    }

    /// Returns a number that grows with each added key. It is 1 for the keys that precede [`Self::track_routes`].
    pub(crate) fn routes_version(&self) -> u64 {
        1 + self.filters.changes.additions
            + self.groups.filters.changes.additions
            + self.relays.changes.additions
    }

    pub(crate) fn has_changed_routes(&self) -> bool {
        !self.filters.changes.keys.is_empty()
            || !self.groups.filters.changes.keys.is_empty()
            || !self.relays.changes.keys.is_empty()
    }

    pub(crate) fn take_changed_routes(&mut self) -> Vec<RouteKey> {
        let mut keys = std::mem::take(&mut self.filters.changes.keys);
        keys.extend(std::mem::take(&mut self.groups.filters.changes.keys));
        keys.append(&mut self.relays.changes.keys);
        keys
    }

    /// Returns the stored form of a summary that covers the filters of all keys.
    pub(crate) fn summary_words(&self) -> Vec<u32> {
        self.filters.summary.words().chain(self.groups.filters.summary.words()).collect()
    }

    pub(crate) fn prune_summary(&mut self) {
        self.filters.summary.prune();
        self.groups.filters.summary.prune();
    }

    /// Returns the lowest key that is not below `from`.
    pub(crate) fn first_route_from(&self, from: RouteKey) -> Option<RouteKey> {
        let mark = self.relays.joining.iter().map(RouteKey::unannounced_to).find(|key| *key >= from);
        [mark, self.filters.first_key_from(from), self.groups.filters.first_key_from(from)]
            .into_iter()
            .flatten()
            .min()
    }
}
