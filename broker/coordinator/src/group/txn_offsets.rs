//! Transactional offset commits (KIP-98, KIP-447).
//!
//! An offset is *pending* from the moment it is accepted, and fetches that require stable offsets get
//! `UNSTABLE_OFFSET_COMMIT`. When the transaction commits, its offsets are written again as plain records,
//! before the marker. Replay and snapshots therefore only deal with plain records.
//!
//! Of two commits to one partition, the one written later wins, regardless of which transaction ends later.
//! Log offsets cannot express that order, because snapshots rewrite old records. Instead, an offset that is
//! pending, or is written while another is pending, carries an increasing `rank`.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;
use std::rc::Rc;

use reactor::resource::ClientKey;
use wire::kafka::consumer_offsets::OffsetCommitValue;
use wire::kafka::offset_commit::{OffsetCommitRequest, OffsetCommitResponse};
use wire::kafka::offset_fetch::{OffsetFetchRequestTopics, OffsetFetchResponseTopics};
use wire::kafka::{ErrorCode, Str};

use super::appends::Completion;
use super::effects::{Caller, Now, Outputs, Reply};
use super::group_coordinator::GroupCoordinator;
use super::memory::{GroupMemory, MemoryCharge, TXN_OFFSET_INDEX_BYTES};
use super::offset_requests::pending_bytes;
use super::records::{OffsetKey, Record};
use crate::limits::ENCODE_BYTES_PER_STEP;
use crate::limits::OFFSETS_PER_YIELD;

/// The `OffsetCommit` version whose validation rules apply to `TxnOffsetCommit`.
const VALIDATION_VERSION: i16 = 9;

/// A pending record, the client that is charged for it, and the index into [`PendingTxnOffsets::charges`].
type ChargedRecord = (Record, (ClientKey, usize));

/// The offsets of the open transactions in one coordinator.
#[derive(Debug)]
pub(super) struct PendingTxnOffsets {
    /// Pending records by producer ID and rank.
    by_producer: BTreeMap<i64, BTreeMap<i64, ChargedRecord>>,
    /// The number of pending records for each key.
    counts: BTreeMap<OffsetKey, u32>,
    /// The highest rank known to be committed in the log, by producer ID and key.
    logged: BTreeMap<(i64, OffsetKey), i64>,
    /// The highest rank assigned or seen so far.
    rank: i64,
    /// The total [`Record::weight`] of the pending records.
    pub(super) weight: u64,
    /// The charges against the main group budget and against the [transaction
    /// reserve](GroupMemory::txn_reserve).
    charges: [MemoryCharge; 2],
}

impl PendingTxnOffsets {
    pub(super) fn new(memory: &Rc<GroupMemory>) -> Self {
        Self {
            by_producer: BTreeMap::new(),
            counts: BTreeMap::new(),
            logged: BTreeMap::new(),
            rank: 0,
            weight: 0,
            charges: [memory, memory.txn_reserve()].map(MemoryCharge::new),
        }
    }

    /// Returns the rank for an offset that is written now: 0 unless a transaction has a pending offset for
    /// `key`.
    pub(super) fn rank_for(&mut self, key: &OffsetKey) -> i64 {
        if self.counts.contains_key(key) { self.next_rank() } else { 0 }
    }

    /// Raises the highest rank to that of a record read from the log.
    pub(super) fn observe_rank(&mut self, record: &Record) {
        self.rank = self.rank.max(as_offset(record).map_or(0, |(_, value)| value.rank));
    }

    /// Returns the keys for which a group has pending offsets.
    pub(super) fn keys_for_group(&self, group: &str) -> impl Iterator<Item = &OffsetKey> {
        let first = OffsetKey { group: group.into(), topic: Str::default(), partition: i32::MIN };
        self.counts.range(first..).map(|(key, _)| key).take_while(move |key| key.group.as_str() == group)
    }

    fn next_rank(&mut self) -> i64 {
        self.rank = self.rank.saturating_add(1);
        self.rank
    }

    /// Adds a pending record. Returns `false` for a duplicate: rewritten records appear in the log repeatedly
    /// and out of order.
    fn push(&mut self, producer_id: i64, record: &Record, client_key: ClientKey, pool: usize) -> bool {
        let Some((key, value)) = as_offset(record) else { return false };
        let by_rank = self.by_producer.entry(producer_id).or_default();
        let Entry::Vacant(slot) = by_rank.entry(value.rank) else { return false };
        slot.insert((record.clone(), (client_key, pool)));
        *self.counts.entry(key.clone()).or_default() += 1;
        self.charges[pool].add(client_key, charged_bytes(record));
        self.weight += record.weight();
        true
    }

    /// Marks a record as committed in the log. Returns the rank of a record that is now superseded, which may
    /// be this one.
    fn mark_logged(&mut self, producer_id: i64, record: &Record) -> Option<i64> {
        let (key, value) = as_offset(record)?;
        self.by_producer.get(&producer_id)?.get(&value.rank)?;
        let newest = self.logged.entry((producer_id, key.clone())).or_insert(value.rank);
        let older = value.rank.min(*newest);
        *newest = value.rank.max(*newest);
        (older < *newest).then_some(older)
    }

    fn remove(&mut self, producer_id: i64, rank: i64) -> Option<OffsetKey> {
        let by_rank = self.by_producer.get_mut(&producer_id)?;
        let (record, (client_key, pool)) = by_rank.remove(&rank)?;
        if by_rank.is_empty() {
            self.by_producer.remove(&producer_id);
        }
        self.charges[pool].release(client_key, charged_bytes(&record));
        self.weight -= record.weight();
        let key = as_offset(&record)?.0.clone();
        if let Entry::Occupied(logged) = self.logged.entry((producer_id, key.clone()))
            && *logged.get() == rank
        {
            logged.remove();
        }
        match self.counts.entry(key.clone()) {
            Entry::Occupied(count) if *count.get() == 1 => _ = count.remove(),
            count => *count.or_default() -= 1,
        }
        Some(key)
    }
}

impl<T> GroupCoordinator<T> {
    /// Handles `TxnOffsetCommit` and marks the accepted offsets as pending.
    ///
    /// Returns the records to append in the producer's transaction, and the response to send once they are
    /// committed. If the append fails, the caller must [release](Self::release_txn_offsets) them.
    pub fn prepare_txn_offsets(
        &mut self,
        producer_id: i64,
        caller: &Caller,
        request: &OffsetCommitRequest,
        now: Now,
    ) -> Result<(OffsetCommitResponse, Vec<Record>), ErrorCode> {
        self.fx.now = now;
        let is_anonymous = request.generation_id_or_member_epoch < 0
            && request.member_id.is_empty()
            && request.group_instance_id.is_none();
        match self.check_commit(&Caller { api_version: VALIDATION_VERSION, ..caller.clone() }, request) {
            // Producers that predate KIP-447 send no member ID, and a producer cannot take part in a
            // rebalance.
            Err(ErrorCode::UnknownMemberId) if is_anonymous => {}
            Ok(()) | Err(ErrorCode::RebalanceInProgress) => {}
            Err(ErrorCode::GroupIdNotFound | ErrorCode::StaleMemberEpoch) => {
                return Err(ErrorCode::IllegalGeneration);
            }
            Err(code) => return Err(code),
        }
        let ([main, reserve], record_bytes) = (&self.txn_offsets.charges, pending_bytes(request));
        let count: usize = request.topics.iter().map(|topic| topic.partitions.len()).sum();
        let bytes = record_bytes + count * TXN_OFFSET_INDEX_BYTES;
        // Double the size, because the metadata is also charged like that of any other offset.
        let use_reserve = !main.memory().allows_background_growth(caller.client_key, 2 * record_bytes);
        if use_reserve {
            if !self.has_all_offsets(request) {
                return Err(ErrorCode::InvalidCommitOffsetSize);
            }
            // The reserve frees up as transactions end, so the error is retriable.
            if !reserve.memory().allows_growth_up_to_half(caller.client_key, bytes) {
                return Err(ErrorCode::CoordinatorLoadInProgress);
            }
        }
        let group = request.group_id.detached();
        self.groups.get_or_create(&group, caller.client_key, now.wall_ms);
        let (response, mut records) = self.prepare_offsets(caller.client_key, &group, request);
        for record in &mut records {
            if let Record::Offset(_, Some(value)) = record {
                value.rank = self.txn_offsets.next_rank();
            }
            self.txn_offsets.push(producer_id, record, caller.client_key, use_reserve.into());
            self.growth.add(record.weight());
        }
        self.drop_if_unused(&group);
        Ok((response, records))
    }

    /// Returns whether the group already has a committed offset for every partition in the request.
    fn has_all_offsets(&self, request: &OffsetCommitRequest) -> bool {
        let Some(group) = self.offsets.group(&request.group_id) else { return false };
        request.topics.iter().all(|topic| {
            topic
                .partitions
                .iter()
                .all(|partition| group.get(&topic.name, partition.partition_index).is_some())
        })
    }

    /// Restores the pending offsets of an open transaction during a load.
    pub fn restore_txn_offsets(&mut self, producer_id: i64, records: &[Record]) {
        for record in records {
            let Some((key, value)) = as_offset(record) else { continue };
            self.txn_offsets.observe_rank(record);
            let use_reserve = !self.txn_offsets.charges[0]
                .memory()
                .allows_background_growth(ClientKey::UNKNOWN, charged_bytes(record));
            if self.txn_offsets.push(producer_id, record, ClientKey::UNKNOWN, use_reserve.into()) {
                self.offsets.begin_commit(key, &value.metadata, ClientKey::UNKNOWN);
            }
        }
        self.supersede_txn_offsets(producer_id, records);
    }

    /// Marks `records` as committed in the log, and drops the transaction's earlier offsets for the same
    /// partitions.
    pub fn supersede_txn_offsets(&mut self, producer_id: i64, records: &[Record]) {
        for record in records {
            if let Some(superseded) = self.txn_offsets.mark_logged(producer_id, record) {
                self.release_txn_offset(producer_id, superseded);
            }
        }
    }

    /// Returns the highest rank among the producer's pending offsets.
    pub fn last_txn_rank(&self, producer_id: i64) -> Option<i64> {
        self.txn_offsets.by_producer.get(&producer_id)?.keys().next_back().copied()
    }

    /// Returns the number of pending offsets of the producer.
    pub fn txn_offset_count(&self, producer_id: i64) -> usize {
        self.txn_offsets.by_producer.get(&producer_id).map_or(0, BTreeMap::len)
    }

    /// Returns the producer's next pending records within `by_class`, up to one step's worth, and advances
    /// `by_class` past them.
    pub fn next_txn_offsets(&self, producer_id: i64, ranks: &mut Range<i64>) -> Vec<Record> {
        let (by_rank, mut bytes) =
            (self.txn_offsets.by_producer.get(&producer_id).map(|by_rank| by_rank.range(ranks.clone())), 0);
        let chunk = by_rank.into_iter().flatten().map_while(|(rank, (record, _))| {
            (bytes < ENCODE_BYTES_PER_STEP).then(|| {
                bytes += record.pending_bytes();
                ranks.start = rank + 1;
                record.clone()
            })
        });
        chunk.collect()
    }

    /// Like [`Self::fetch_offsets`], but returns `UNSTABLE_OFFSET_COMMIT` for partitions with a pending
    /// offset.
    pub fn fetch_stable_offsets(
        &self,
        group: &Str,
        topic: &OffsetFetchRequestTopics,
    ) -> OffsetFetchResponseTopics {
        let (mut response, mut key) = (
            self.fetch_offsets(group, topic),
            OffsetKey { group: group.clone(), topic: topic.name.clone(), partition: 0 },
        );
        for partition in &mut response.partitions {
            key.partition = partition.partition_index;
            if self.txn_offsets.counts.contains_key(&key) {
                (partition.committed_offset, partition.committed_leader_epoch, partition.metadata) =
                    (-1, -1, Some(Str::default()));
                partition.error_code = ErrorCode::UnstableOffsetCommit.code();
            }
        }
        response
    }

    /// Returns the client to charge, and an upper bound on the bytes, for the next
    /// [`Self::apply_txn_offsets`] call.
    pub fn txn_apply_cost(&self, producer_id: i64, skip: usize) -> (ClientKey, usize) {
        let pending = self.txn_offsets.by_producer.get(&producer_id).into_iter().flat_map(BTreeMap::values);
        let chunk = pending.skip(skip).take(OFFSETS_PER_YIELD);
        chunk.fold((ClientKey::UNKNOWN, 0), |(_, bytes), (record, (client_key, _))| {
            (*client_key, bytes + record.pending_bytes())
        })
    }

    /// Writes up to [`OFFSETS_PER_YIELD`] offsets of a committed transaction as plain records, after skipping
    /// `skip`.
    ///
    /// The offsets stay pending until the marker is committed. Concurrent commits therefore still get a rank,
    /// and repeating this call has no effect.
    pub fn apply_txn_offsets(&mut self, producer_id: i64, skip: usize, token: T, now: Now) -> Outputs<T> {
        self.fx.now = now;
        let pending = self.txn_offsets.by_producer.get(&producer_id).into_iter().flat_map(BTreeMap::values);
        let chunk = pending.skip(skip).take(OFFSETS_PER_YIELD).filter_map(|(record, _)| as_offset(record));
        let mut newest: BTreeMap<_, _> = chunk.collect();
        newest.retain(|key, value| {
            let current =
                self.offsets.group(&key.group).and_then(|group| group.get(&key.topic, key.partition));
            current.is_none_or(|current| current.rank < value.rank)
        });
        // A newer commit that is in flight may still fail, so wait for its outcome.
        let mut in_flight =
            self.fx.appends.records(None).filter_map(as_offset).filter(|(_, value)| value.rank > 0);
        let must_wait =
            in_flight.any(|(key, later)| newest.get(key).is_some_and(|own| own.rank < later.rank));
        drop(in_flight);
        if must_wait || newest.is_empty() {
            self.fx.reply(
                token,
                Reply::TxnOffsetsApplied(if must_wait {
                    Err(ErrorCode::ConcurrentTransactions)
                } else {
                    Ok(())
                }),
            );
        } else {
            let records =
                newest.into_iter().map(|(key, value)| Record::Offset(key.clone(), Some(value.clone())));
            self.fx.append(ClientKey::UNKNOWN, records.collect(), Completion::TxnOffsets(token));
        }
        self.fx.take_outputs()
    }

    /// Drops the producer's `count` most recent pending offsets.
    pub fn release_txn_offsets(&mut self, producer_id: i64, count: usize) {
        for _ in 0..count {
            let Some(rank) = self.last_txn_rank(producer_id) else { return };
            self.release_txn_offset(producer_id, rank);
        }
    }

    fn release_txn_offset(&mut self, producer_id: i64, rank: i64) {
        if let Some(key) = self.txn_offsets.remove(producer_id, rank) {
            self.offsets.end_commit(&key);
            self.drop_if_unused(&key.group);
        }
    }

    /// Counts a batch without live records, such as a transaction marker, toward the log size.
    pub fn count_marker(&mut self) {
        self.growth.add(1);
    }
}

fn charged_bytes(record: &Record) -> usize {
    record.pending_bytes() + TXN_OFFSET_INDEX_BYTES
}

fn as_offset(record: &Record) -> Option<(&OffsetKey, &OffsetCommitValue)> {
    if let Record::Offset(key, Some(value)) = record { Some((key, value)) } else { None }
}
