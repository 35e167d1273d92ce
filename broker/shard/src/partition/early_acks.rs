//! Acknowledgements that precede the sync, for `durability=async`.
//!
//! The high watermark still waits for syncs, so an acknowledged record may not be [visible](super::visibility) yet,
//! and a crash can leave a gap in the sequence numbers of an idempotent producer.

use std::cell::Cell;
use std::pin::pin;

use futures_util::future::select;
use storage::types::{Offset, ProducerId};
use wire::kafka::record_batch::BatchHeader;

use super::{AppendHandle, Leadership, Partition, Role};
use crate::error_codes::AppendError;
use crate::{Acks, limits};

/// The early acknowledgements of one leadership.
#[derive(Clone, Copy)]
pub(super) struct EarlyAcks {
    /// The log end offset when the leadership or the process began. No later record has been lost.
    start: Offset,
    /// The end of the last batch that may be acknowledged early.
    end: Offset,
}

impl EarlyAcks {
    pub(super) fn starting_at(start: Offset) -> Cell<Self> {
        Cell::new(Self { start, end: Offset::ZERO })
    }
}

impl Partition {
    /// Returns whether the topic's settings select `durability=async`.
    pub fn has_async_config(&self) -> bool {
        self.config.borrow().is_async()
    }

    /// Returns the end of the last batch of this leadership that may have been acknowledged early, or 0.
    pub fn early_acked_end(&self) -> Offset {
        self.early_acks.get().end
    }

    /// Returns whether a batch follows a sequence gap that the loss of acknowledged records can explain: the topic is
    /// asynchronous, and the producer has stored nothing since this leadership or process began.
    pub fn may_follow_lost_batches(&self, header: &BatchHeader) -> bool {
        let precedes_leadership = |last| last < self.early_acks.get().start;
        self.has_async_config()
            && !header.attributes.is_transactional()
            && self.log.last_offset_of(ProducerId(header.producer_id)).is_some_and(precedes_leadership)
            && self.log.is_sequence_gap(header)
            && !self.is_in_gap_grace_period()
    }

    /// Returns whether the leadership changed so recently that a missing batch may be about to be retried.
    pub(super) fn is_in_gap_grace_period(&self) -> bool {
        self.leadership_changed().is_some_and(|at| at.elapsed() < limits::SEQUENCE_GAP_GRACE_PERIOD)
    }

    /// Marks a batch that has just been staged for an early acknowledgement, unless too much is unsynced.
    pub(super) fn allow_early_ack(&self, appended: AppendHandle) -> AppendHandle {
        let end = Offset(appended.last_offset.0 + 1);
        if appended.is_duplicate
            || self.leadership() != (Leadership { role: Role::Leader, epoch: appended.epoch })
            || !self.log.is_within_async_window()
            || end.0 - self.log.flushed_offset().0 >= self.config.borrow().flush_messages
        {
            return appended;
        }
        self.early_acks.update(|acks| EarlyAcks { end: acks.end.max(end), ..acks });
        if !self.log.is_replicated() {
            self.expect_visible(end, limits::VISIBILITY_TIMEOUT);
        }
        if let (Acks::All, Some(status)) = (appended.acks, &*self.leader_status.borrow()) {
            status.receipts_wanted_end.update(|wanted| wanted.max(end));
        }
        AppendHandle { is_early: true, ..appended }
    }

    /// Returns whether a batch may be acknowledged early, and enough replicas hold it.
    pub(super) fn is_acknowledged_early(&self, appended: AppendHandle) -> bool {
        if self.leadership() != (Leadership { role: Role::Leader, epoch: appended.epoch }) {
            return appended.is_early && self.was_acknowledged_at_release(appended);
        }
        appended.is_early
            && (appended.acks != Acks::All
                || !self.log.is_replicated()
                || self.log.high_watermark() > appended.last_offset
                || self.status_is(|status| status.early_end.get() > appended.last_offset))
    }

    /// Waits until enough replicas hold a batch, or until it is committed or has failed.
    pub(super) async fn wait_for_receipts(&self, appended: AppendHandle) -> Result<(), AppendError> {
        let received = async {
            while !self.is_acknowledged_early(appended) {
                self.state_changed.notified().await;
            }
            Ok(())
        };
        let committed = async {
            // Waiting for the disk would start a commit that can otherwise gather more batches.
            reactor::sleep(limits::RECEIPT_WAIT).await;
            self.wait_for_syncs(appended).await
        };
        select(pin!(received), pin!(committed)).await.factor_first().0
    }
}
