//! Passes the live state of a store to its successor, in a move between shards.
//!
//! The state is left with the state machine, to whose locks and offsets it refers. Both move together, and a leader change
//! drops both.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::LogStore;
use super::length_limit::Reservation;
use super::tally::Tally;
use crate::host::SuspendedHost;
use crate::store::selection::ReleasedSelections;
use crate::store::{HolderId, Store as _};

/// The fields of a [`LogStore`] that its successor would otherwise lose, or rebuild from the log.
struct SuspendedStore {
    host: SuspendedHost,
    holders: BTreeMap<HolderId, Arc<str>>,
    selections: ReleasedSelections,
    reservations: BTreeMap<i64, Reservation>,
    tally: Tally,
    deleted: u64,
    demand_from: i64,
    keys_restored_to: i64,
    record_bytes: usize,
    published: u64,
}

impl LogStore {
    /// Implements [`Recoverable::suspend`](crate::store::Recoverable::suspend).
    pub(super) fn leave_to_successor(&self, host: SuspendedHost) {
        if self.is_closed() {
            return self.close();
        }
        self.is_closed.set(true);
        self.share.leave_live_state(SuspendedStore {
            host,
            holders: self.holders.take(),
            selections: self.selections.release(),
            reservations: self.reservations.take(),
            tally: self.tally.take(),
            deleted: self.deleted.get(),
            // The messages that arrive during the move do not wait for a consumer either.
            demand_from: self.demand_from.get().min(self.share.horizon().visible_end),
            keys_restored_to: self.keys_restored_to.get(),
            record_bytes: self.record_bytes.get(),
            published: self.published.get(),
        });
        self.cache.remove_below(self.id, i64::MAX);
        self.share.changed().notify_all();
    }

    /// Continues from the state that a suspended store has left, if there is any.
    pub(super) fn take_over(&self) {
        let Some(suspended) = self.share.take_live_state::<SuspendedStore>() else { return };
        self.predecessor.set(Some(Box::new(suspended.host)));
        self.holders.replace(suspended.holders);
        self.selections.adopt(suspended.selections);
        self.reservations.replace(suspended.reservations);
        self.tally.replace(suspended.tally);
        self.deleted.set(suspended.deleted);
        self.demand_from.set(suspended.demand_from);
        self.keys_restored_to.set(suspended.keys_restored_to);
        self.record_bytes.set(suspended.record_bytes);
        self.published.set(suspended.published);
    }
}
