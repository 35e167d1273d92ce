//! The leader's view of one leader epoch: replica progress, the high watermark and ISR changes.
//!
//! With `durability=async`, a producer gets an *early acknowledgement* once a commit quorum of at least two
//! replicas holds its records, synced or not. A crash makes one of them unconfirmed, so the
//! [election](super::election) waits for another. Every later ISR of the epoch has such a quorum too, or
//! consists of the leader, which has then synced the records.
//!
//! Clients may be told only an end of the log that is committed, and that no earlier leader has exceeded. A
//! leader that cannot commit its marker can still learn one from its predecessors.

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
    /// A committed offset that no earlier leader's high watermark can exceed.
    inherited_end: Option<Offset>,
    /// The highest receipt of each replica, even if it has restarted since. Sorted by log id.
    received_ends: Vec<(LogId, Offset)>,
    early_end: Offset,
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
    /// In the new ISR, one crash could lose records that were acknowledged early.
    EarlyAcksAtRisk,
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
            inherited_end: None,
            received_ends: Vec::new(),
            early_end: Offset::ZERO,
        }
    }

    /// Returns the tracker with which the leader continues this epoch after a move to another shard.
    #[must_use]
    pub fn for_other_shard(&self) -> Self {
        let keeps_change = !is_injected(InjectedBug::MoveForgetsIsrChange);
        Self { pending_change: self.pending_change.clone().filter(|_| keeps_change), ..self.clone() }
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

    /// Returns the end of the log that clients may be told, or `None` if an earlier leader may have reported a higher
    /// one than is known to be committed.
    pub fn known_end(&self) -> Option<Offset> {
        self.high_watermark.max(self.inherited_end)
    }

    /// Records the high watermark that this replica knew before it became the leader.
    ///
    /// That can be outdated, unless it covers the whole log: an elected leader has every record that its
    /// predecessors can ever commit.
    pub fn inherit_high_watermark(&mut self, high_watermark: Offset) {
        if high_watermark >= self.epoch_start {
            self.inherited_end = Some(self.epoch_start);
        }
    }

    /// Records the [known end](Self::known_end) with which the leader of `epoch` stopped leading.
    ///
    /// Only the previous epoch counts, because a leader in between may have committed more. The caller must leave this
    /// out after an election that may have lost records.
    pub fn record_final_end(&mut self, epoch: LeaderEpoch, end: Offset) {
        if epoch.0.checked_add(1) == Some(self.epoch.0) && end <= self.epoch_start {
            self.inherited_end = self.inherited_end.max(Some(end));
        }
    }

    /// Returns the offset below which records may be acknowledged early. It never passes the leader's own
    /// [receipt](Self::record_received), so it may be below the high watermark.
    pub fn early_end(&self) -> Offset {
        self.early_end
    }

    /// Records a *receipt*: a follower, or the leader itself, has staged the records below `end`.
    ///
    /// A follower's receipt must come from its current replication session. It is ignored until the replica has
    /// synced the marker, without which it could lose an election to a replica with a shorter log.
    pub fn record_received(&mut self, log: LogId, end: Offset) {
        if self.durable_end(log).is_some() {
            raise_end(&mut self.received_ends, log, end);
            self.advance_early_end();
        }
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
        raise_end(&mut self.durable_ends, log, end);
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
            _ if !is_caught_up(quorum_end(&new, needed, |log| self.durable_end(log)))
                && !is_injected(InjectedBug::IsrShrinkUnchecked) =>
            {
                return Err(IsrChangeError::NotCaughtUp);
            }
            _ if !self.keeps_early_acks(&new, needed) => return Err(IsrChangeError::EarlyAcksAtRisk),
            _ => self.pending_change = Some((change, new)),
        }
        Ok(IsrChangeRequest { epoch: self.epoch, version: self.isr.version, change })
    }

    /// Returns whether `count` members of `isr` hold the records that were acknowledged early. A sole member must
    /// have synced them.
    ///
    /// Requiring a sync of several members would keep the ISR from shrinking after all followers have died.
    fn keeps_early_acks(&self, isr: &Isr, count: usize) -> bool {
        let end_of = |log| if count == 1 { self.durable_end(log) } else { self.held_end(log) };
        quorum_end(isr, count, end_of).unwrap_or(Offset::ZERO) >= self.early_end
            || is_injected(InjectedBug::IsrChangeIgnoresEarlyAcks)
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
        let ignores_receipts = is_injected(InjectedBug::CaughtUpIgnoresReceipts);
        Some(end) >= if ignores_receipts { self.durable_end(log) } else { self.held_end(log) }
    }

    fn durable_end(&self, log: LogId) -> Option<Offset> {
        find_end(&self.durable_ends, log)
    }

    /// Returns the end of the records that a replica has received or synced.
    fn held_end(&self, log: LogId) -> Option<Offset> {
        self.durable_end(log).max(find_end(&self.received_ends, log))
    }

    fn advance_high_watermark(&mut self) {
        let pending_change = self.pending_change.as_ref().map(|(_, pending_change)| pending_change);
        let sets = [
            Some(&self.isr)
                .filter(|_| pending_change.is_none() || !is_injected(InjectedBug::OnlyProposedIsrCounts)),
            pending_change,
        ];
        let ends = sets
            .into_iter()
            .flatten()
            .map(|isr| quorum_end(isr, isr.commit_quorum(self.min_isr), |log| self.durable_end(log)));
        self.high_watermark =
            self.high_watermark.max(ends.fold(self.durable_end(self.local_log), Option::min));
        self.advance_early_end();
    }

    fn advance_early_end(&mut self) {
        let Some(local_end) = find_end(&self.received_ends, self.local_log) else { return };
        let is_stable = self.pending_change.is_none() || is_injected(InjectedBug::EarlyAckDuringIsrChange);
        let has_followers = self.isr.members().len() > 1 || is_injected(InjectedBug::EarlyAckAlone);
        if is_stable
            && has_followers
            && let Some(end) =
                quorum_end(&self.isr, self.isr.commit_quorum(self.min_isr), |log| self.held_end(log))
        {
            assert!(
                self.high_watermark.is_some() || self.pending_change.is_some(),
                "the marker is not committed"
            );
            self.early_end = self.early_end.max(end.min(local_end));
        }
    }
}

fn find_end(ends: &[(LogId, Offset)], log: LogId) -> Option<Offset> {
    ends.iter().find(|(id, _)| *id == log).map(|(_, end)| *end)
}

fn raise_end(ends: &mut Vec<(LogId, Offset)>, log: LogId, end: Offset) {
    match ends.binary_search_by_key(&log, |(id, _)| *id) {
        Ok(index) => ends[index].1 = end.max(ends[index].1),
        Err(index) => ends.insert(index, (log, end)),
    }
}

/// Returns the highest offset that at least `count` members of `isr` have reached.
fn quorum_end(isr: &Isr, count: usize, end_of: impl Fn(LogId) -> Option<Offset>) -> Option<Offset> {
    let ends = || isr.members().iter().filter_map(|log| end_of(*log));
    ends().filter(|end| ends().filter(|other| other >= end).count() >= count).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: LogId = LogId(0);
    const FAST: LogId = LogId(1);
    const SLOW: LogId = LogId(2);

    fn sync(tracker: &mut IsrTracker, log: LogId, end: i64) {
        tracker.record_durable(log, DurableState { marker_epoch: tracker.epoch(), end: Offset(end) });
    }

    /// Returns a tracker whose leader has staged nine records, of which one follower has received five.
    fn tracker(min_isr: usize, with_marker: &[LogId]) -> IsrTracker {
        let isr = Isr::new(0, [LEADER, FAST, SLOW]).unwrap();
        let mut tracker = IsrTracker::new(LEADER, LeaderEpoch(1), Offset::ZERO, isr, min_isr);
        for log in with_marker {
            sync(&mut tracker, *log, 0);
        }
        tracker.record_received(LEADER, Offset(9));
        tracker.record_received(FAST, Offset(5));
        tracker
    }

    fn remove(tracker: &mut IsrTracker, log: LogId) -> Result<(), IsrChangeError> {
        let request = tracker.request_change(IsrChange::Remove(log))?;
        tracker.update_isr(&tracker.isr().with_change(request.change).unwrap());
        Ok(())
    }

    #[test]
    fn early_acks_need_a_commit_quorum_with_the_marker_and_commit_nothing() {
        assert_eq!(tracker(2, &[LEADER, SLOW]).early_end(), Offset::ZERO);
        let mut tracker = tracker(3, &[LEADER, FAST, SLOW]);
        assert_eq!(tracker.early_end(), Offset::ZERO);
        sync(&mut tracker, SLOW, 7);
        assert_eq!((tracker.early_end(), tracker.high_watermark()), (Offset(5), Some(Offset::ZERO)));
        assert!(!tracker.has_all_acknowledged(FAST, Offset(4)));
    }

    #[test]
    fn end_is_known_without_a_commit_only_if_no_predecessor_can_have_exceeded_it() {
        let elected =
            || IsrTracker::new(LEADER, LeaderEpoch(5), Offset(9), Isr::new(0, [LEADER, SLOW]).unwrap(), 2);
        for (inherited, known) in [(8, None), (9, Some(Offset(9)))] {
            let mut tracker = elected();
            tracker.inherit_high_watermark(Offset(inherited));
            assert_eq!((tracker.known_end(), tracker.high_watermark()), (known, None));
        }
        for (epoch, end, known) in [(3, 7, None), (4, 10, None), (4, 7, Some(Offset(7)))] {
            let mut tracker = elected();
            tracker.record_final_end(LeaderEpoch(epoch), Offset(end));
            assert_eq!((tracker.known_end(), tracker.high_watermark()), (known, None));
            sync(&mut tracker, LEADER, 9);
            sync(&mut tracker, SLOW, 9);
            assert_eq!(tracker.known_end(), Some(Offset(9)));
        }
    }

    #[test]
    fn isr_shrinks_to_the_leader_although_both_followers_died_before_syncing() {
        let mut tracker = tracker(1, &[LEADER, FAST, SLOW]);
        assert_eq!(remove(&mut tracker, FAST), Err(IsrChangeError::EarlyAcksAtRisk));
        assert_eq!(remove(&mut tracker, SLOW), Ok(()));
        assert_eq!(remove(&mut tracker, FAST), Err(IsrChangeError::EarlyAcksAtRisk));
        sync(&mut tracker, LEADER, 5);
        assert_eq!(remove(&mut tracker, FAST), Ok(()));
        assert_eq!(tracker.early_end(), Offset(5));
    }
}
