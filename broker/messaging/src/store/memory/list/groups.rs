//! The message groups of a temporary queue, with the rules of stored queues.
//!
//! Nothing is stored, so a group continues as soon as its message is finished.

use super::{MessageList, priority_of};
use crate::store::HolderId;

impl<L> MessageList<L> {
    /// Returns whether a message is blocked for all holders but this one.
    pub(in crate::store::memory) fn has_offer(&self, holder: HolderId) -> bool {
        self.groups.offer_for(&holder).is_some()
    }

    /// Makes the oldest message that is offered to a holder available, so that it can find it.
    pub(in crate::store::memory) fn take_offer(&mut self, holder: HolderId) {
        if let Some(offset) = self.groups.offer_for(&holder) {
            self.unblock(offset);
            self.review_group_of(offset);
        }
    }

    /// Returns whether the group of a ready message lets a holder take it, and blocks the message otherwise.
    pub(super) fn claim(&mut self, holder: HolderId, offset: i64, group: Option<u64>) -> bool {
        let Some(key) = group else { return true };
        self.groups.insert(offset, key);
        let is_granted = self.groups.admits(&holder, offset, key);
        self.ready.set_blocked(offset, !is_granted);
        self.review_group(key);
        is_granted
    }

    /// Removes a finished message from its group, if it has one.
    pub(super) fn leave_group(&mut self, offset: i64) {
        if let Some(key) = self.groups.remove(offset) {
            self.review_group(key);
        }
    }

    pub(super) fn review_group_of(&mut self, offset: i64) {
        if let Some(key) = self.groups.key_of(offset) {
            self.review_group(key);
        }
    }

    fn review_group(&mut self, key: u64) {
        if let Some(offset) = self.groups.review(key, |offset| self.ready.is_blocked(offset)) {
            self.unblock(offset);
        }
    }

    fn unblock(&mut self, offset: i64) {
        self.ready.set_blocked(offset, false);
        self.unblocked.push((offset, priority_of(offset)));
    }
}
