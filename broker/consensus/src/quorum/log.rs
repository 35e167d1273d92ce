//! A member's in-memory Raft log and its persistent state.

// rkyv's derive macros generate undocumented types.
#![allow(missing_docs)]

use rkyv::{Archive, Deserialize, Serialize};

use super::message::{Entry, EntryBody, Index, LogPosition, Member, Term, Voters};

/// The latest term that a member knows, and its vote in that term.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Vote {
    /// The latest known term.
    pub term: Term,
    /// The candidate that received the vote, or `None` if no vote was cast yet. A vote is final.
    pub voted_for: Option<Member>,
}

/// Describes the snapshot that precedes the log. All entries in a snapshot are committed.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct SnapshotMeta {
    /// The last entry in the snapshot. Term and index are 0 if there is no snapshot.
    pub last: LogPosition,
    /// The voters as of that entry.
    pub voters: Voters,
}

/// An update to the persistent state, to be made durable atomically with one sync.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct RaftWrite {
    /// The current vote. Every write carries it, so a new log file always has it.
    pub vote: Vote,
    /// If set, the log restarts after this snapshot.
    pub base: Option<SnapshotMeta>,
    /// The index from which existing entries are replaced.
    pub first_index: Index,
    /// The entries from `first_index` on.
    pub entries: Vec<Entry>,
    /// The commit index.
    pub commit: Index,
}

/// The state rebuilt from a member's writes, which is all that it knows after a restart.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct PersistentState {
    pub(super) vote: Vote,
    pub(super) log: Log,
    pub(super) commit: Index,
}

impl PersistentState {
    /// Returns the state of a member that has written nothing. All members of a cluster start with the same
    /// `initial_voters`.
    pub fn new(initial_voters: Voters) -> Self {
        let base = SnapshotMeta { last: LogPosition::default(), voters: initial_voters };
        Self { vote: Vote::default(), log: Log { base, entries: Vec::new() }, commit: 0 }
    }

    /// Applies the next write.
    ///
    /// # Errors
    /// Returns the reason if the write cannot follow the previous ones, which indicates corruption. The state
    /// is then unchanged.
    pub fn apply_write(&mut self, write: RaftWrite) -> Result<(), &'static str> {
        let RaftWrite { vote, base, first_index, entries, commit } = write;
        if vote.term < self.vote.term
            || (vote.term == self.vote.term && self.vote.voted_for.is_some() && vote != self.vote)
        {
            return Err("a vote is retracted or changed");
        }
        if !entries.iter().all(Entry::is_valid) || base.as_ref().is_some_and(|base| !base.voters.is_valid()) {
            return Err("invalid voter set");
        }
        let prev = match &base {
            Some(base) => Some(base.last).filter(|last| last.index.checked_add(1) == Some(first_index)),
            None => first_index
                .checked_sub(1)
                .filter(|prev| *prev >= self.commit)
                .and_then(|prev| self.log.position(prev)),
        };
        let prev = prev.ok_or("entries are not contiguous with the log")?;
        if entries
            .iter()
            .map(|entry| entry.term)
            .chain([vote.term])
            .try_fold(prev.term, non_decreasing)
            .is_none()
        {
            return Err("the term decreases");
        }
        if !(self.commit.max(base.as_ref().map_or(0, |base| base.last.index))
            ..=prev.index.saturating_add(entries.len() as u64))
            .contains(&commit)
        {
            return Err("the commit index is out of range");
        }
        if let Some(base) = base {
            self.log = Log { base, entries };
        } else {
            self.log.truncate_from(first_index);
            self.log.entries.extend(entries);
        }
        (self.vote, self.commit) = (vote, commit);
        Ok(())
    }
}

impl PersistentState {
    /// Returns the snapshot that precedes the log.
    pub fn base(&self) -> &SnapshotMeta {
        &self.log.base
    }

    /// Returns all entries after the snapshot, the latest known term, and the voters as of the last entry.
    pub fn parts(&self) -> (&[Entry], Term, &Voters) {
        (&self.log.entries, self.vote.term, self.log.voters_at(self.log.last().index))
    }

    /// Returns the entries after the snapshot that are known to be committed.
    pub fn committed(&self) -> &[Entry] {
        &self.log.entries[..(self.commit - self.log.base.last.index) as usize]
    }
}

/// Returns `next` unless it is lower than `prev`. Used with `try_fold` to check that terms never decrease.
pub(super) fn non_decreasing(prev: Term, next: Term) -> Option<Term> {
    (prev <= next).then_some(next)
}

/// The entries that follow a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Log {
    pub(super) base: SnapshotMeta,
    pub(super) entries: Vec<Entry>,
}

impl Log {
    pub(super) fn last(&self) -> LogPosition {
        let term = self.entries.last().map_or(self.base.last.term, |entry| entry.term);
        LogPosition { term, index: self.base.last.index + self.entries.len() as u64 }
    }

    /// Returns the position of the entry at `index`, which may be the snapshot's last entry, or `None` if it
    /// is outside the log.
    pub(super) fn position(&self, index: Index) -> Option<LogPosition> {
        match index.checked_sub(self.base.last.index)? {
            0 => Some(self.base.last),
            distance => {
                self.entries.get(distance as usize - 1).map(|entry| LogPosition { term: entry.term, index })
            }
        }
    }

    /// Returns the entries after `index`, which must be within the log.
    pub(super) fn entries_after(&self, index: Index) -> &[Entry] {
        &self.entries[(index - self.base.last.index) as usize..]
    }

    /// Removes the entries from index `first` on.
    pub(super) fn truncate_from(&mut self, first: Index) {
        self.entries.truncate((first - 1 - self.base.last.index) as usize);
    }

    /// Returns the voters as of `index`, which must be within the log.
    pub(super) fn voters_at(&self, index: Index) -> &Voters {
        let mut newest_first = self.entries[..(index - self.base.last.index) as usize].iter().rev();
        let latest = newest_first
            .find_map(|entry| if let EntryBody::Voters(voters) = &entry.body { Some(voters) } else { None });
        latest.unwrap_or(&self.base.voters)
    }
}
