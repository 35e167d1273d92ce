//! A partition's leader epoch history, like Kafka's leader epoch cache (KIP-101, KIP-279, KIP-320).
//!
//! An entry (epoch, start offset) states that the records from that offset to the start of the next entry
//! were written under that epoch. Both values are strictly ascending. Followers and consumers find the point
//! at which their log diverges from the leader's by asking where an epoch ended ([`LeaderEpochs::end_of`]).
//!
//! The history is truncated together with the log, and is stored in the checkpoint as 12 big-endian bytes per
//! entry: epoch, then start offset. It stays small because epochs without records are dropped at the next
//! assignment and retention trims the front, but it also has a hard limit.

use crate::corrupt::{Corrupt, split_array};
use crate::types::{LeaderEpoch, Offset};

/// The encoded size of one entry.
pub(crate) const ENTRY_BYTES: usize = 12;

/// Maximum number of entries. Beyond it the oldest entry is dropped, which only makes lookups of such old
/// epochs less precise: their followers truncate further than necessary.
pub(crate) const EPOCHS_MAX: usize = 4096;

/// The name of this structure in errors.
const STRUCTURE: &str = "leader epoch history";

/// The start of one leader epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EpochStart {
    /// The leader epoch.
    pub(crate) epoch: LeaderEpoch,
    /// The first offset that may have been written under this epoch.
    pub(crate) start: Offset,
}

/// The end of a leader epoch, as returned by `OffsetForLeaderEpoch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochEnd {
    /// The largest known epoch that is not above the requested one, or [`LeaderEpoch::NONE`] if unknown.
    pub epoch: LeaderEpoch,
    /// The offset after the last record of that epoch, or [`Offset::NONE`] if unknown.
    pub end: Offset,
}

impl EpochEnd {
    /// The protocol's value for an unknown epoch: -1 and -1.
    pub(crate) const UNKNOWN: EpochEnd = EpochEnd { epoch: LeaderEpoch::NONE, end: Offset::NONE };
}

/// The leader epoch history of one partition. It does not allocate while empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LeaderEpochs {
    entries: Vec<EpochStart>,
}

impl LeaderEpochs {
    /// Creates an empty history.
    pub(crate) const fn new() -> Self {
        Self { entries: Vec::new() }
    }

    /// Starts `epoch` at `start`, the log end offset. Returns whether the history changed.
    ///
    /// Repeating the latest epoch changes nothing unless `start` is lower. Existing entries with an equal or
    /// higher epoch or start offset conflict with the new one and are removed, so an epoch without records
    /// leaves no entry.
    pub(crate) fn assign(&mut self, epoch: LeaderEpoch, start: Offset) -> bool {
        assert!(epoch > LeaderEpoch::NONE && start >= Offset::ZERO);
        if self.latest().is_some_and(|latest| latest.epoch == epoch && start >= latest.start) {
            return false;
        }
        while self.latest().is_some_and(|latest| latest.epoch >= epoch || latest.start >= start) {
            self.entries.pop();
        }
        if self.entries.len() == EPOCHS_MAX {
            self.entries.remove(0);
        }
        if self.entries.is_empty() {
            // Most partitions only ever have one leader epoch.
            self.entries.reserve_exact(1);
        }
        self.entries.push(EpochStart { epoch, start });
        true
    }

    /// Returns the latest epoch and its start offset.
    pub(crate) fn latest(&self) -> Option<EpochStart> {
        self.entries.last().copied()
    }

    /// Returns where `epoch` ended in a log that ends at `log_end`, following Kafka's rules:
    ///
    /// * The latest epoch ends at `log_end`.
    /// * Any other epoch within the history resolves to the largest known epoch not above it, and ends where
    ///   the next known epoch starts.
    /// * An epoch below all known ones is returned as is, and ends where the first known epoch starts.
    /// * An epoch above the latest, or [`LeaderEpoch::NONE`], yields [`EpochEnd::UNKNOWN`].
    pub(crate) fn end_of(&self, epoch: LeaderEpoch, log_end: Offset) -> EpochEnd {
        if epoch <= LeaderEpoch::NONE {
            return EpochEnd::UNKNOWN;
        }
        if self.latest().is_some_and(|latest| latest.epoch == epoch) {
            return EpochEnd { epoch, end: log_end };
        }
        let above = self.entries.partition_point(|entry| entry.epoch <= epoch);
        match (self.entries[..above].last(), self.entries.get(above)) {
            (_, None) => EpochEnd::UNKNOWN,
            (None, Some(next)) => EpochEnd { epoch, end: next.start },
            (Some(floor), Some(next)) => EpochEnd { epoch: floor.epoch, end: next.start },
        }
    }

    /// Returns the epoch under which `offset` was or will be written, or `None` if it precedes the history.
    pub(crate) fn epoch_at(&self, offset: Offset) -> Option<LeaderEpoch> {
        let above = self.entries.partition_point(|entry| entry.start <= offset);
        self.entries[..above].last().map(|entry| entry.epoch)
    }

    /// Removes the epochs that start at or after `log_end`, after a truncation.
    pub(crate) fn truncate_end(&mut self, log_end: Offset) {
        let kept = self.entries.partition_point(|entry| entry.start < log_end);
        self.entries.truncate(kept);
    }

    /// Removes the epochs that ended before `log_start`, and moves the start of the epoch that contains it up
    /// to it.
    pub(crate) fn truncate_start(&mut self, log_start: Offset) {
        let above = self.entries.partition_point(|entry| entry.start <= log_start);
        if above == 0 {
            return;
        }
        self.entries.drain(..above - 1);
        self.entries[0].start = log_start;
    }

    /// Returns the entries in ascending order.
    pub(crate) fn entries(&self) -> &[EpochStart] {
        &self.entries
    }

    /// Appends the encoded history to `out`, at [`ENTRY_BYTES`] per entry.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.reserve(self.entries.len() * ENTRY_BYTES);
        for entry in &self.entries {
            out.extend_from_slice(&entry.epoch.0.to_be_bytes());
            out.extend_from_slice(&entry.start.0.to_be_bytes());
        }
    }

    /// Decodes a history. Fails if it is truncated, too long, has negative values or is not ascending.
    pub(crate) fn decode(mut bytes: &[u8]) -> Result<Self, Corrupt> {
        let corrupt = |entry, reason| Corrupt { structure: STRUCTURE, entry, reason };
        let count = bytes.len() / ENTRY_BYTES;
        if !bytes.len().is_multiple_of(ENTRY_BYTES) {
            return Err(corrupt(count, "the last entry is truncated"));
        }
        if count > EPOCHS_MAX {
            return Err(corrupt(EPOCHS_MAX, "too many entries"));
        }
        let mut entries: Vec<EpochStart> = Vec::with_capacity(count);
        while let Some((epoch, rest)) = split_array::<4>(bytes) {
            let Some((start, rest)) = split_array::<8>(rest) else { break };
            bytes = rest;
            let entry = EpochStart {
                epoch: LeaderEpoch(i32::from_be_bytes(epoch)),
                start: Offset(i64::from_be_bytes(start)),
            };
            if entry.epoch <= LeaderEpoch::NONE || entry.start < Offset::ZERO {
                return Err(corrupt(entries.len(), "negative epoch or offset"));
            }
            let ascends =
                entries.last().is_none_or(|newest| newest.epoch < entry.epoch && newest.start < entry.start);
            if !ascends {
                return Err(corrupt(entries.len(), "entries are not ascending"));
            }
            entries.push(entry);
        }
        Ok(Self { entries })
    }
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;

    use super::*;
    use crate::SEEDS;

    fn history(entries: &[(i32, i64)]) -> LeaderEpochs {
        let mut epochs = LeaderEpochs::new();
        for (epoch, start) in entries {
            epochs.assign(LeaderEpoch(*epoch), Offset(*start));
        }
        epochs
    }

    fn pairs(epochs: &LeaderEpochs) -> Vec<(i32, i64)> {
        epochs.entries().iter().map(|entry| (entry.epoch.0, entry.start.0)).collect()
    }

    fn end_of(epochs: &LeaderEpochs, epoch: i32) -> (i32, i64) {
        let EpochEnd { epoch, end } = epochs.end_of(LeaderEpoch(epoch), Offset(100));
        (epoch.0, end.0)
    }

    #[test]
    fn latest_epoch_ends_at_log_end() {
        assert_eq!(end_of(&history(&[(2, 0), (5, 40)]), 5), (5, 100));
    }

    #[test]
    fn missing_epoch_resolves_to_next_lower() {
        let epochs = history(&[(2, 10), (5, 40), (9, 70)]);
        assert_eq!(end_of(&epochs, 2), (2, 40));
        assert_eq!(end_of(&epochs, 4), (2, 40));
        assert_eq!(end_of(&epochs, 5), (5, 70));
        assert_eq!(end_of(&epochs, 8), (5, 70));
    }

    #[test]
    fn epoch_below_history_ends_at_first_start() {
        assert_eq!(end_of(&history(&[(2, 10), (5, 40)]), 1), (1, 10));
    }

    #[test]
    fn future_or_undefined_epoch_is_unknown() {
        let epochs = history(&[(2, 10)]);
        assert_eq!(end_of(&epochs, 3), (-1, -1));
        assert_eq!(end_of(&epochs, -1), (-1, -1));
        assert_eq!(end_of(&LeaderEpochs::new(), 0), (-1, -1));
    }

    #[test]
    fn reassigning_latest_epoch_is_a_no_op() {
        let mut epochs = history(&[(2, 10)]);
        assert!(!epochs.assign(LeaderEpoch(2), Offset(10)));
        assert!(!epochs.assign(LeaderEpoch(2), Offset(50)));
        assert_eq!(pairs(&epochs), [(2, 10)]);
    }

    #[test]
    fn epoch_without_records_is_dropped() {
        assert_eq!(pairs(&history(&[(1, 0), (2, 10), (3, 10)])), [(1, 0), (3, 10)]);
    }

    #[test]
    fn assign_removes_conflicting_entries() {
        assert_eq!(pairs(&history(&[(1, 0), (4, 10), (6, 20), (4, 30)])), [(1, 0), (4, 30)]);
        assert_eq!(pairs(&history(&[(1, 0), (4, 10), (6, 20), (7, 5)])), [(1, 0), (7, 5)]);
        assert_eq!(pairs(&history(&[(4, 10), (4, 5)])), [(4, 5)]);
    }

    #[test]
    fn truncate_end_removes_later_epochs() {
        let mut epochs = history(&[(1, 0), (4, 10), (6, 20)]);
        epochs.truncate_end(Offset(20));
        assert_eq!(pairs(&epochs), [(1, 0), (4, 10)]);
        epochs.truncate_end(Offset(0));
        assert!(epochs.latest().is_none());
    }

    #[test]
    fn truncate_start_advances_first_epoch() {
        let mut epochs = history(&[(1, 5), (4, 10), (6, 20)]);
        epochs.truncate_start(Offset(3));
        assert_eq!(pairs(&epochs), [(1, 5), (4, 10), (6, 20)]);
        epochs.truncate_start(Offset(12));
        assert_eq!(pairs(&epochs), [(4, 12), (6, 20)]);
        epochs.truncate_start(Offset(20));
        assert_eq!(pairs(&epochs), [(6, 20)]);
        epochs.truncate_start(Offset(99));
        assert_eq!(pairs(&epochs), [(6, 99)]);
    }

    #[test]
    fn every_offset_has_the_epoch_that_wrote_it() {
        for seed in SEEDS {
            let mut rng = Rng::with_seed(seed);
            let mut epochs = LeaderEpochs::new();
            // A reference model: the epoch of each offset.
            let mut written: Vec<i32> = Vec::new();
            let mut epoch = 0;
            for _ in 0..rng.u64(..40) {
                match rng.u64(..5) {
                    0 => {
                        let end = rng.u64(..=(written.len() as u64)) as usize;
                        written.truncate(end);
                        epochs.truncate_end(Offset(end as i64));
                    }
                    _ => epoch += rng.i32(0..3),
                }
                epochs.assign(LeaderEpoch(epoch), Offset(written.len() as i64));
                written.resize(written.len() + rng.usize(..4), epoch);
            }
            for (offset, epoch) in written.iter().enumerate() {
                let found = epochs.epoch_at(Offset(offset as i64));
                assert_eq!(found, Some(LeaderEpoch(*epoch)), "seed {seed} offset {offset}");
                let end = epochs.end_of(LeaderEpoch(*epoch), Offset(written.len() as i64)).end.0 as usize;
                assert!(end > offset && written[offset..end].iter().all(|e| e == epoch), "seed {seed}");
                assert!(written.get(end).is_none_or(|next| next > epoch), "seed {seed}");
            }
            let mut bytes = Vec::new();
            epochs.encode(&mut bytes);
            assert_eq!(LeaderEpochs::decode(&bytes), Ok(epochs), "seed {seed}");
        }
    }

    #[test]
    fn the_history_is_bounded() {
        let mut epochs = LeaderEpochs::new();
        for number in 0..EPOCHS_MAX as i32 + 10 {
            epochs.assign(LeaderEpoch(number), Offset(i64::from(number)));
        }
        assert_eq!(epochs.entries().len(), EPOCHS_MAX);
        assert_eq!(end_of(&epochs, 3), (3, 10), "a dropped epoch must resolve as below the history");
        let too_long = vec![0; (EPOCHS_MAX + 1) * ENTRY_BYTES];
        assert_eq!(LeaderEpochs::decode(&too_long).map_err(|e| e.reason), Err("too many entries"));
    }

    #[test]
    fn decode_rejects_invalid_history() {
        let encode = |entries: &[(i32, i64)]| {
            let mut bytes = Vec::new();
            for (epoch, start) in entries {
                bytes.extend_from_slice(&epoch.to_be_bytes());
                bytes.extend_from_slice(&start.to_be_bytes());
            }
            bytes
        };
        let reason =
            |entries: &[(i32, i64)]| LeaderEpochs::decode(&encode(entries)).map_err(|e| (e.entry, e.reason));
        assert!(reason(&[]).is_ok());
        assert_eq!(reason(&[(-1, 0)]), Err((0, "negative epoch or offset")));
        assert_eq!(reason(&[(1, -5)]), Err((0, "negative epoch or offset")));
        assert_eq!(reason(&[(1, 0), (1, 5)]), Err((1, "entries are not ascending")));
        assert_eq!(reason(&[(1, 5), (2, 5)]), Err((1, "entries are not ascending")));
        assert!(LeaderEpochs::decode(&encode(&[(1, 5)])[..11]).is_err());
    }
}
