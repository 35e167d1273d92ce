//! The leader's view of one leader epoch: replica progress, the high watermark and ISR changes.

use reactor::injected_bugs::{InjectedBug, is_injected};
use storage::types::{LeaderEpoch, LogId, Offset};

use super::in_sync::{Isr, IsrChange, IsrChangeRequest};

/// Computes the high watermark and validates ISR changes for one leader epoch of a partition.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct IsrTracker {
    local_log: LogId,
    epoch: LeaderEpoch,
    /// The offset of the epoch start marker.
    epoch_start: Offset,
    /// See [`Isr::commit_quorum`].
    min_isr: usize,
    isr: Isr,
    /// The requested change and the ISR that it leads to. Until the ISR version advances, a commit needs a
    /// quorum of both ISRs, because an election could use either.
    pending_change: Option<(IsrChange, Isr)>,
    /// The durable end offset of every replica that has synced the marker, including the leader. Sorted by
    /// log id.
    durable_ends: Vec<(LogId, Offset)>,
    high_watermark: Option<Offset>,
}

/// What a replica has synced to disk. A greater value means a more complete replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DurableState {
    /// The highest epoch for which the replica has ever written a marker. A newer marker outranks a longer
    /// log.
    pub marker_epoch: LeaderEpoch,
    /// The durable log end offset.
    pub end: Offset,
}

/// The reason why an ISR change cannot be requested now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IsrChangeError {
    /// Another change is pending.
    ChangePending,
    /// The change has no effect or would remove the leader.
    Invalid,
    /// The ISR would shrink below `min.insync.replicas`.
    BelowMinIsr,
    /// The joining replica, or too many members of the new ISR, lack the marker or committed records.
    NotCaughtUp,
}

impl IsrTracker {
    /// Starts a leader epoch for ISR member `local_log`, which writes its marker at `epoch_start`, its log
    /// end offset.
    pub fn new(local_log: LogId, epoch: LeaderEpoch, epoch_start: Offset, isr: Isr, min_isr: usize) -> Self {
        assert!(isr.contains(local_log) && min_isr > 0);
        Self {
            local_log,
            epoch,
            epoch_start,
            min_isr,
            isr,
            pending_change: None,
            durable_ends: Vec::new(),
            high_watermark: None,
        }
    }

    /// Returns the leader epoch.
    pub fn epoch(&self) -> LeaderEpoch {
        self.epoch
    }

    /// Returns the offset at which the leader epoch starts.
    pub fn epoch_start(&self) -> Offset {
        self.epoch_start
    }

    /// Returns the ISR according to the leader's metadata image.
    pub fn isr(&self) -> &Isr {
        &self.isr
    }

    /// Returns the offset below which all records are committed.
    ///
    /// Returns `None` until the marker is committed, because the leader cannot know until then how much its
    /// predecessors acknowledged.
    pub fn high_watermark(&self) -> Option<Offset> {
        self.high_watermark
    }

    /// Records the durable state of a follower or of the leader itself.
    ///
    /// The state must describe *this leader's* log: a follower must have reported it in a replication session
    /// of this epoch, after truncating.
    pub fn record_durable(
        &mut self,
        log: LogId,
        DurableState { marker_epoch: newest_mark, end }: DurableState,
    ) {
        if newest_mark != self.epoch && !is_injected(InjectedBug::CountsWithoutEpochMarker) {
            return;
        }
        match self.durable_ends.binary_search_by_key(&log, |(id, _)| *id) {
            Ok(index) => self.durable_ends[index].1 = end.max(self.durable_ends[index].1),
            Err(index) => self.durable_ends.insert(index, (log, end)),
        }
        self.advance_high_watermark();
    }

    /// Applies a change of `min.insync.replicas` or of the replication factor.
    pub fn set_min_isr(&mut self, min_isr: usize) {
        assert!(min_isr > 0);
        self.min_isr = min_isr;
        self.advance_high_watermark();
    }

    /// Requests an ISR change. A request cannot be withdrawn.
    pub fn request_change(&mut self, change: IsrChange) -> Result<IsrChangeRequest, IsrChangeError> {
        self.request_with_min_isr(change, self.min_isr)
    }

    /// Requests the removal of a member whose disk is lost.
    ///
    /// Such a member holds no data, so `min.insync.replicas` is ignored. Otherwise two lost members would
    /// block each other's removal and keep all other replicas from joining.
    pub fn request_remove_lost(&mut self, lost: LogId) -> Result<IsrChangeRequest, IsrChangeError> {
        self.request_with_min_isr(IsrChange::Remove(lost), 1)
    }

    fn request_with_min_isr(
        &mut self,
        change: IsrChange,
        min_isr: usize,
    ) -> Result<IsrChangeRequest, IsrChangeError> {
        if self.pending_change.is_some() && !is_injected(InjectedBug::PendingIsrChangeAbandoned) {
            return Err(IsrChangeError::ChangePending);
        }
        let new = self
            .isr
            .with_change(change)
            .filter(|new| new.contains(self.local_log))
            .ok_or(IsrChangeError::Invalid)?;
        // Require the marker's offset as well as the high watermark, which lags on a new leader. Do not wait
        // for the marker to be committed, though: that would never happen in an ISR of two with one dead
        // member.
        let committed = self.high_watermark.unwrap_or(Offset::ZERO);
        let skip_check = is_injected(InjectedBug::IsrChangeBelowEpochMarker) && committed == Offset::ZERO;
        let is_caught_up = |end: Option<Offset>| skip_check || end >= Some(committed.max(self.epoch_start));
        // An ISR that is smaller than `min.insync.replicas` must be able to grow.
        let needed = new.commit_quorum(min_isr).min(new.members().len());
        match change {
            IsrChange::Remove(_) if new.members().len() < min_isr => return Err(IsrChangeError::BelowMinIsr),
            IsrChange::Add(log) if !is_caught_up(self.durable_end(log)) => {
                return Err(IsrChangeError::NotCaughtUp);
            }
            _ if !is_caught_up(self.quorum_end(&new, needed))
                && !is_injected(InjectedBug::IsrShrinkUnchecked) =>
            {
                return Err(IsrChangeError::NotCaughtUp);
            }
            _ => self.pending_change = Some((change, new)),
        }
        Ok(IsrChangeRequest { epoch: self.epoch, version: self.isr.version, change })
    }

    /// Returns the pending request, which the caller resends until the ISR changes.
    pub fn pending_request(&self) -> Option<IsrChangeRequest> {
        self.pending_change.as_ref().map(|(change, _)| IsrChangeRequest {
            epoch: self.epoch,
            version: self.isr.version,
            change: *change,
        })
    }

    /// Adopts the ISR from a metadata image in which the leader epoch is unchanged.
    pub fn update_isr(&mut self, isr: &Isr) {
        if isr.version > self.isr.version {
            assert!(
                self.pending_change.take().is_some_and(|(_, pending_change)| pending_change == *isr),
                "the ISR changed without a matching request from its leader"
            );
            self.isr = isr.clone();
            self.advance_high_watermark();
        }
    }

    /// Returns whether a follower that has the marker and the records below `end` has everything that this
    /// leader relies on it for. That may not be so if it has lost records while it was down.
    pub fn has_all_acknowledged(&self, log: LogId, end: Offset) -> bool {
        Some(end) >= self.durable_end(log)
    }

    fn durable_end(&self, log: LogId) -> Option<Offset> {
        self.durable_ends.iter().find(|(id, _)| *id == log).map(|(_, end)| *end)
    }

    /// Returns the highest offset that at least `count` members of `isr` have synced.
    fn quorum_end(&self, isr: &Isr, count: usize) -> Option<Offset> {
        let ends = || self.durable_ends.iter().filter(|(log, _)| isr.contains(*log)).map(|(_, end)| *end);
        ends().filter(|end| ends().filter(|other| other >= end).count() >= count).max()
    }

    fn advance_high_watermark(&mut self) {
        let pending_change = self.pending_change.as_ref().map(|(_, pending_change)| pending_change);
        let sets = [
            Some(&self.isr)
                .filter(|_| pending_change.is_none() || !is_injected(InjectedBug::OnlyProposedIsrCounts)),
            pending_change,
        ];
        let ends =
            sets.into_iter().flatten().map(|isr| self.quorum_end(isr, isr.commit_quorum(self.min_isr)));
        self.high_watermark =
            self.high_watermark.max(ends.fold(self.durable_end(self.local_log), Option::min));
    }
}
