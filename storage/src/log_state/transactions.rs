//! The transactions of one log (KIP-98): which are open, which were aborted, and so where `read_committed` ends. No I/O.
//!
//! All follows from the batches, in their order, on leaders, on followers and in recovery alike; a checkpoint has it as of the log's end.
//! A marker may be cut away until it is committed, so until then it is remembered what it has ended. Of aborted transactions the newest are
//! here, and the others in [files](crate::segments::aborted_file).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use reactor::planted::{Planted, planted};
use rkyv::rancor::Failure;
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};
use wire::kafka::marker::Outcome;
use wire::kafka::record_batch::BatchHeader;

use super::LogCore;
use crate::producer_state::ProducerBatch;
use crate::types::{Offset, ProducerEpoch, ProducerId};

/// What a batch is to the transaction of its producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Records,
    Marker(Outcome),
}

/// One that has records in a log, and no marker yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenTransaction {
    /// Of its first record.
    pub first: Offset,
    /// Of its producer.
    pub epoch: ProducerEpoch,
}

/// One that has both. These are the fields of an entry of Kafka's `.txnindex`.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct EndedTransaction {
    /// Its producer's id.
    pub producer: i64,
    /// The offset of its first record.
    pub first: i64,
    /// That of its marker.
    pub marker: i64,
    /// Neither it nor any that ends later begins below.
    pub stable: i64,
}

/// A file of aborted transactions.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Filed {
    /// Its name.
    pub(crate) number: u64,
    pub(crate) count: u32,
    pub(crate) crc: u32,
    /// Where the earliest of them begins.
    pub(crate) first: i64,
    /// Those count whose markers are below.
    pub(crate) below: i64,
}

/// Of a log that has had a transaction.
#[derive(Archive, Serialize, Deserialize, Debug, Default, PartialEq)]
pub(crate) struct Transactions {
    /// First offset and epoch, by producer.
    open: BTreeMap<i64, (i64, i16)>,
    firsts: BTreeSet<i64>,
    /// With their epochs, by marker: at least those that are not committed.
    ended: VecDeque<(EndedTransaction, i16)>,
    /// By marker, behind those in files.
    pub(crate) aborted: VecDeque<EndedTransaction>,
    pub(crate) filed: Vec<Filed>,
    pub(crate) next_file: u64,
    /// Files that go behind the next checkpoint.
    pub(crate) doomed: Vec<u64>,
}

impl Role {
    /// `bytes` is the whole batch if that is a marker.
    pub(crate) fn of(header: &BatchHeader, bytes: &Bytes) -> Option<Self> {
        if header.attributes.is_control() {
            return Outcome::of(header, bytes).map(Self::Marker);
        }
        header.attributes.is_transactional().then_some(Self::Records)
    }
}

impl Transactions {
    pub(crate) fn open(&self, id: ProducerId) -> Option<OpenTransaction> {
        self.open
            .get(&id.0)
            .map(|(first, epoch)| OpenTransaction { first: Offset(*first), epoch: ProducerEpoch(*epoch) })
    }

    pub(crate) fn next_open(&self, after: Option<ProducerId>) -> Option<ProducerId> {
        let from = after.map_or(Some(0), |id| id.0.checked_add(1))?;
        self.open.range(from..).next().map(|(id, _)| ProducerId(*id))
    }

    fn begin(&mut self, producer: i64, (first, epoch): (i64, i16)) {
        self.open.entry(producer).or_insert_with(|| {
            self.firsts.insert(first);
            (first, epoch)
        });
    }

    fn end(&mut self, producer: i64, marker: i64, outcome: Outcome) {
        let Some((first, epoch)) = self.open.remove(&producer) else { return };
        let ended = EndedTransaction {
            producer,
            first,
            marker,
            stable: self.firsts.first().copied().unwrap_or(first),
        };
        self.firsts.remove(&first);
        self.ended.push_back((ended, epoch));
        if outcome == Outcome::Abort {
            self.aborted.push_back(ended);
        }
    }

    fn first_uncommitted(&self, committed: Offset) -> usize {
        self.ended.partition_point(|(ended, _)| ended.marker < committed.0)
    }

    /// Exact at or above the high watermark. Below it those stay ended whose markers go.
    pub(super) fn truncate(&mut self, to: Offset) {
        self.open.retain(|_, (first, _)| *first < to.0);
        self.firsts.split_off(&to.0);
        for (ended, epoch) in self.ended.split_off(self.first_uncommitted(to)) {
            if ended.first < to.0 && !planted(Planted::CutMarkerEnds) {
                self.begin(ended.producer, (ended.first, epoch));
            }
        }
        self.aborted.truncate(self.aborted.partition_point(|aborted| aborted.marker < to.0));
        for filed in self.filed.iter_mut().rev().take_while(|filed| filed.below > to.0) {
            filed.below = to.0;
        }
    }

    /// Forgets aborted ones that end below an offset; whether there were any.
    pub(crate) fn forget_below(&mut self, offset: Offset) -> bool {
        let entries = self.aborted.partition_point(|aborted| aborted.marker < offset.0);
        let files = self.filed.partition_point(|filed| filed.below <= offset.0);
        self.aborted.drain(..entries);
        self.doomed.extend(self.filed.drain(..files).map(|filed| filed.number));
        entries + files > 0
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let Ok(bytes) = rkyv::to_bytes::<Failure>(self) else {
            unreachable!("numbers are written to memory")
        };
        bytes.into_vec()
    }

    /// `None` if these are not those of a log that ends at `end`.
    pub(crate) fn decode(bytes: &[u8], end: Offset) -> Option<Self> {
        let mut aligned = AlignedVec::<16>::with_capacity(bytes.len());
        aligned.extend_from_slice(bytes);
        let all: Self = rkyv::from_bytes::<_, Failure>(&aligned).ok()?;
        let ended = || all.ended.iter().map(|(ended, _)| ended);
        let is_sane = all.firsts == all.open.values().map(|(first, _)| *first).collect()
            && all.firsts.iter().all(|first| (0..end.0).contains(first))
            && ended()
                .chain(&all.aborted)
                .all(|one| [0, one.stable, one.first, one.marker, end.0].is_sorted())
            && ended().is_sorted_by_key(|one| one.marker)
            && all.aborted.iter().is_sorted_by_key(|one| one.marker)
            && all.filed.is_sorted_by_key(|filed| filed.below);
        is_sane.then_some(all)
    }
}

impl LogCore {
    /// Notes a batch at the log's end.
    pub(super) fn note_transactional(&mut self, batch: &ProducerBatch, role: Role) {
        let all = self.transactions.get_or_insert_default();
        match role {
            Role::Records => all.begin(batch.id.0, (self.end.0, batch.epoch.0)),
            Role::Marker(outcome) => all.end(batch.id.0, self.end.0, outcome),
        }
    }

    /// Forgets what markers have ended that no cut will take. Never in a replay: a log that is alone now may have had other replicas then.
    pub(crate) fn forget_ended(&mut self) {
        let committed = self.committed();
        if let Some(all) = &mut self.transactions {
            all.ended.drain(..all.first_uncommitted(committed));
            all.ended.shrink_to(4 * (all.ended.len() + 1));
        }
    }

    /// Below it every transaction has a marker that is committed.
    pub(crate) fn last_stable(&self) -> Offset {
        let committed = self.committed();
        let Some(all) = &self.transactions else { return committed };
        let ending =
            all.ended.get(all.first_uncommitted(committed)).filter(|_| !planted(Planted::StableAtStaging));
        let first = ending.map(|(ended, _)| &ended.stable).or(all.firsts.first());
        first.map_or(committed, |first| Offset(*first).max(self.start).min(committed))
    }

    /// Below it no record of an aborted transaction is left, and compaction may have taken markers: who was told of the transaction would
    /// wait for its marker, and drop the producer's next.
    pub(crate) fn aborted_from(&self) -> Offset {
        self.start.max(self.cleaned_up_to())
    }
}
