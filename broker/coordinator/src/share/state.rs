//! The state machine of the share coordinator: which requests it accepts, and what its records mean.
//!
//! The coordinator stores the queues of each partition as a *chain*: a byte string that starts with a snapshot of
//! those queues, to which the partition's leader, the *owner*, appends each update. The coordinator does not interpret
//! the bytes. A new snapshot starts a new chain, which replaces the previous one once the whole snapshot has arrived.
//!
//! Each record names its owner and the position of its bytes in a chain. Applying a record twice therefore changes
//! nothing, and a snapshot of the log simply repeats the chains. If a record is lost, the later bytes of its chain
//! do not fit and are dropped, which leaves an older state: records are delivered again, and none is skipped.

use std::collections::BTreeMap;
use std::ops::Bound;

use broker_shard::PartitionId;
use broker_shard::share_state::{ChainId, ChainPart, StateResponse};
use bytes::Bytes;
use reactor::injected_bugs::{InjectedBug, is_injected};
use wire::kafka::Uuid;

use super::limits::{ENTRY_BYTES, PART_BYTES_MAX, RECORD_BYTES};

/// The stored state of all partitions of one coordinator.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ShareState {
    entries: BTreeMap<PartitionId, Entry>,
}

/// The stored state of one partition.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Entry {
    owner: Owner,
    pub(super) has_queues: bool,
    /// The latest chain that has its whole snapshot.
    current: Option<Chain>,
    /// A later chain whose snapshot is still arriving.
    pending: Option<Chain>,
}

/// The only writer of an entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Owner {
    pub(super) leader_epoch: i32,
    pub(super) token: u64,
}

/// A snapshot of the queues of one partition, followed by the updates since.
#[derive(Debug, PartialEq, Eq)]
struct Chain {
    id: ChainId,
    bytes: Vec<u8>,
}

/// A record of the log. Without a change, it deletes the entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    pub(super) key: PartitionId,
    pub(super) change: Option<Change>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) owner: Owner,
    pub(super) has_queues: bool,
    pub(super) part: Option<ChainPart>,
}

/// What a request leads to.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// The request succeeds once this record is committed.
    Append(Record),
    /// The log already has the write, which succeeds once the log is committed.
    Repeated,
    Fenced,
}

impl ShareState {
    pub(super) fn contains(&self, key: PartitionId) -> bool {
        self.entries.contains_key(&key)
    }

    pub(super) fn has_queues(&self, topic: Uuid) -> bool {
        let partitions = PartitionId { topic, index: 0 }..=PartitionId { topic, index: i32::MAX };
        self.entries.range(partitions).any(|(_, entry)| entry.has_queues)
    }

    /// Decides whether `owner`, whose token is new, takes over an entry.
    pub(super) fn open(&self, key: PartitionId, owner: Owner) -> Decision {
        let entry = self.entries.get(&key);
        let is_stale = entry.is_some_and(|entry| entry.owner.leader_epoch > owner.leader_epoch);
        if is_stale && !is_injected(InjectedBug::TokenOnly) {
            return Decision::Fenced;
        }
        let has_queues = entry.is_some_and(|entry| entry.has_queues);
        Decision::Append(Record { key, change: Some(Change { owner, has_queues, part: None }) })
    }

    /// Decides on a write.
    pub(super) fn write(
        &self,
        key: PartitionId,
        leader_epoch: i32,
        has_queues: bool,
        part: ChainPart,
    ) -> Decision {
        let writer = Owner { leader_epoch, token: part.chain.token };
        let Some(entry) = self.entries.get(&key).filter(|entry| entry.is_owned_by(writer)) else {
            return Decision::Fenced;
        };
        let latest = entry.pending.as_ref().or(entry.current.as_ref());
        let latest = latest.filter(|chain| chain.id.token == writer.token);
        let (number, end) = latest.map_or((0, 0), |chain| (chain.id.number, chain.bytes.len() as u64));
        let is_next = part.position == if part.chain.number == number { end } else { 0 };
        let is_repeated = (part.chain.number, part.position) < (number, end);
        if is_repeated && !is_injected(InjectedBug::UnnumberedWrites) {
            Decision::Repeated
        } else if is_next || is_repeated {
            let change = Change { owner: entry.owner, has_queues, part: Some(part) };
            Decision::Append(Record { key, change: Some(change) })
        } else {
            // Earlier writes were lost to corruption or an unclean election.
            Decision::Fenced
        }
    }

    /// Returns a page of an entry's current chain to its owner. If `chain` is given, it must be that chain.
    pub(super) fn read(
        &self,
        key: PartitionId,
        token: u64,
        chain: Option<ChainId>,
        position: u64,
    ) -> StateResponse {
        let page = || {
            let entry = self.entries.get(&key).filter(|entry| entry.owner.token == token)?;
            let (id, bytes) =
                entry.current.as_ref().map(|chain| (chain.id, &*chain.bytes)).unwrap_or_default();
            let rest = bytes
                .get(usize::try_from(position).ok()?..)
                .filter(|_| chain.is_none_or(|chain| chain == id))?;
            let page = Bytes::copy_from_slice(&rest[..rest.len().min(PART_BYTES_MAX.count())]);
            Some(StateResponse::Page { token, chain: id, chain_bytes: bytes.len() as u64, bytes: page })
        };
        page().unwrap_or(StateResponse::Fenced)
    }

    /// Applies a record that was just staged or is being loaded. Returns the entry's memory before and after.
    pub(super) fn apply(&mut self, Record { key, change }: &Record) -> (usize, usize) {
        let before = self.entries.get(key).map_or(0, Entry::bytes);
        let Some(Change { owner, has_queues, part }) = change else {
            self.entries.remove(key);
            return (before, 0);
        };
        let entry = self.entries.entry(*key).or_default();
        if entry.owner != *owner {
            entry.pending = None;
        }
        (entry.owner, entry.has_queues) = (*owner, *has_queues);
        if let Some(part) = part {
            entry.apply_part(part);
        }
        (before, entry.bytes())
    }

    /// Returns the entries after the key `after`, in order.
    pub(super) fn entries_after(
        &self,
        after: Option<PartitionId>,
    ) -> impl Iterator<Item = (PartitionId, &Entry)> {
        let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        self.entries.range(range).map(|(key, entry)| (*key, entry))
    }

    /// Returns the current chain of each entry that has one.
    pub(super) fn into_chains(self) -> Vec<(PartitionId, Bytes)> {
        self.entries.into_iter().filter_map(|(key, entry)| Some((key, entry.current?.bytes.into()))).collect()
    }

    /// Returns the record at `index` among those that reproduce an entry, or `None` after the last.
    pub(super) fn snapshot_record(&self, key: PartitionId, index: usize) -> Option<Record> {
        let (entry, part_bytes) = (self.entries.get(&key)?, PART_BYTES_MAX.count());
        let chains = [(&entry.current, true), (&entry.pending, false)];
        let chains = chains.into_iter().filter_map(|(chain, is_current)| Some((chain.as_ref()?, is_current)));
        let mut starts = chains.flat_map(|(chain, is_current)| {
            (0..chain.bytes.len()).step_by(part_bytes).map(move |start| (chain, is_current, start))
        });
        let part = starts.nth(index).map(|(chain, is_current, start)| {
            let end = chain.bytes.len().min(start + part_bytes);
            ChainPart {
                chain: chain.id,
                position: start as u64,
                has_snapshot: is_current && end == chain.bytes.len(),
                bytes: Bytes::copy_from_slice(&chain.bytes[start..end]),
            }
        });
        let change = Change { owner: entry.owner, has_queues: entry.has_queues, part };
        (index == 0 || change.part.is_some()).then_some(Record { key, change: Some(change) })
    }
}

impl Entry {
    fn is_owned_by(&self, writer: Owner) -> bool {
        self.owner == writer
            || (is_injected(InjectedBug::EpochOnly) && self.owner.leader_epoch == writer.leader_epoch)
            || is_injected(InjectedBug::NoFencing)
    }

    fn apply_part(&mut self, part: &ChainPart) {
        let is_target = |chain: &&mut Chain| chain.id == part.chain;
        if let Some(current) = self.current.as_mut().filter(is_target) {
            current.extend(part);
            return;
        }
        if part.position == 0 && self.pending.as_ref().is_none_or(|chain| chain.id != part.chain) {
            self.pending = Some(Chain { id: part.chain, bytes: Vec::new() });
        }
        let fits = self.pending.as_mut().filter(is_target).is_some_and(|pending| pending.extend(part));
        if fits && part.has_snapshot {
            self.current = self.pending.take();
        }
    }

    fn bytes(&self) -> usize {
        ENTRY_BYTES
            + self.current.iter().chain(&self.pending).map(|chain| chain.bytes.capacity()).sum::<usize>()
    }
}

impl Chain {
    /// Appends those bytes of `part` that the chain does not have yet. Returns `false` if some before them are
    /// missing.
    fn extend(&mut self, part: &ChainPart) -> bool {
        let known = match (self.bytes.len() as u64).checked_sub(part.position) {
            Some(known) => known as usize,
            None if is_injected(InjectedBug::StateGapIgnored) => 0,
            None => return false,
        };
        let new = part.bytes.get(known..).unwrap_or_default();
        if self.bytes.capacity() - self.bytes.len() < new.len() {
            // Doubling would waste up to half of the coordinator's memory.
            self.bytes.reserve_exact(new.len().max(self.bytes.len() / 4));
        }
        self.bytes.extend_from_slice(new);
        true
    }
}

impl Record {
    /// Returns the approximate size of the record in the log.
    pub(super) fn bytes(&self) -> usize {
        let part = self.change.as_ref().and_then(|change| change.part.as_ref());
        RECORD_BYTES + part.map_or(0, |part| part.bytes.len())
    }
}
