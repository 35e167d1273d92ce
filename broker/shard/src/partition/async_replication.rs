//! Acknowledgements that precede the commit, for `replication=async`.
//!
//! A batch is staged with `acks=all`, so that `min.insync.replicas` applies, and then waits only as long as it would
//! with `acks=1`. The high watermark still waits for the followers.

use storage::types::Offset;

use super::{AppendHandle, Leadership, Partition, Role};
use crate::limits::UNREPLICATED_AGE_MAX;

impl Partition {
    /// Returns a handle that does not wait for the followers, for a batch of `bytes` bytes that has just been staged.
    ///
    /// Returns `None` if the batch must wait for its commit: it is a duplicate, the followers are too far behind, the
    /// leader is stepping down, or the partition has no followers.
    pub fn try_ack_unreplicated(&self, appended: AppendHandle, bytes: usize) -> Option<AppendHandle> {
        let end = Offset(appended.last_offset.0 + 1);
        let is_added = !appended.is_duplicate
            && self.leadership() == (Leadership { role: Role::Leader, epoch: appended.epoch })
            && end > self.log.high_watermark()
            && self.status_is(|status| status.unreplicated_acks.try_add(end, bytes, reactor::now()));
        if is_added {
            self.record_leader_ack(end);
            self.expect_visible(end, UNREPLICATED_AGE_MAX);
        }
        is_added.then(|| appended.with_leader_acks())
    }

    /// Records that the batch that ends at `end` is acknowledged without the followers.
    pub(super) fn record_leader_ack(&self, end: Offset) {
        if let Some(status) = self.leader_status.borrow().as_deref() {
            status.leader_acks_end.set(status.leader_acks_end.get().max(end));
        }
    }

    /// Returns whether a batch that has passed [`Self::try_ack_unreplicated`] is not committed yet.
    pub fn has_unreplicated_acks(&self) -> bool {
        self.status_is(|status| status.unreplicated_acks.is_pending())
    }
}
