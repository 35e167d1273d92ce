//! Finds the point at which a follower's log diverges from its leader's (KIP-101, KIP-279).
//!
//! The divergence point is the smaller of the two end offsets of the latest epoch that both logs contain.
//! Truncation must be exact: truncating further would remove committed records from an ISR member that the
//! quorum relies on.

use reactor::injected_bugs::{InjectedBug, is_injected};
use storage::types::{LeaderEpoch, Offset};

/// The leader epochs of a log, or a contiguous range of them.
#[derive(Debug, Clone, Copy)]
pub struct EpochHistory<'a> {
    /// The log start offset.
    pub start: Offset,
    /// Each epoch with its start offset. Both are ascending.
    pub epochs: &'a [(LeaderEpoch, Offset)],
    /// The end offset of the last epoch in `epochs`.
    pub end: Offset,
    /// Whether the log has earlier epochs that are not listed.
    pub has_older: bool,
}

/// What a follower must do to match its leader's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Divergence {
    /// Truncate to this offset and drop every epoch that starts at or after it, even if no record is removed.
    Truncate(Offset),
    /// Report the epochs before this one.
    NeedOlderEpochs(LeaderEpoch),
    /// Discard the log, which has nothing usable, and restart it at this offset, normally the later of the
    /// two log start offsets.
    Reset(Offset),
}

impl EpochHistory<'_> {
    /// Returns whether the history is well formed. Call this on any history received from a follower.
    pub fn is_valid(&self) -> bool {
        let offsets = self.epochs.iter().map(|(_, start_offset)| *start_offset).chain([self.end]);
        self.epochs.is_sorted_by(|one, next| one.0 < next.0 && one.1 < next.1)
            && offsets.is_sorted()
            && (Offset::ZERO..=self.end).contains(&self.start)
            && !(self.has_older && self.epochs.is_empty())
    }

    fn epoch_end(&self, epoch: LeaderEpoch) -> Option<Offset> {
        let index = self.epochs.binary_search_by_key(&epoch, |(known, _)| *known).ok()?;
        Some(self.epochs.get(index + 1).map_or(self.end, |(_, start_offset)| *start_offset))
    }
}

/// Compares the leader's full epoch history with the history that a follower reported, which must be
/// [valid](EpochHistory::is_valid).
pub fn find_divergence(leader: EpochHistory<'_>, follower: EpochHistory<'_>) -> Divergence {
    assert!(!leader.has_older && follower.is_valid());
    let common = follower
        .epochs
        .iter()
        .rev()
        .find_map(|(epoch, _)| leader.epoch_end(*epoch).zip(follower.epoch_end(*epoch)));
    let may_have_older = |oldest: LeaderEpoch| {
        follower.has_older && leader.epochs.first().is_some_and(|(first, _)| *first < oldest)
    };
    match (common.map(|(one, other)| one.min(other)), follower.epochs.first()) {
        (Some(offset), _) if offset >= leader.start.max(follower.start) => Divergence::Truncate(offset),
        (None, Some((oldest, _)))
            if may_have_older(*oldest) && !is_injected(InjectedBug::TruncatesTooFar) =>
        {
            Divergence::NeedOlderEpochs(*oldest)
        }
        (None, None) if (follower.start, follower.end) == (leader.start, leader.start) => {
            Divergence::Truncate(leader.start)
        }
        // Do not reset the follower below its own log start: the records it deleted were committed, and it
        // would appear to lack them. The exception is an unclean election, after which those offsets hold
        // different records from epochs that the follower has never seen.
        _ => {
            let next_epoch =
                |(last, _): &(LeaderEpoch, Offset)| leader.epochs.iter().find(|(epoch, _)| epoch > last);
            let first_unseen = follower
                .epochs
                .last()
                .and_then(next_epoch)
                .map_or(leader.end, |(_, start_offset)| *start_offset);
            Divergence::Reset(follower.start.min(first_unseen).clamp(leader.start, leader.end))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reset_does_not_skip_records_written_after_unclean_election() {
        let epochs = [(LeaderEpoch(0), Offset(0)), (LeaderEpoch(2), Offset(10))];
        let leader = EpochHistory { start: Offset(0), epochs: &epochs, end: Offset(510), has_older: false };
        let epochs = [(LeaderEpoch(0), Offset(1_000))];
        let follower =
            EpochHistory { start: Offset(1_000), epochs: &epochs, end: Offset(1_010), has_older: false };
        assert_eq!(find_divergence(leader, follower), Divergence::Reset(Offset(10)));
    }
}
