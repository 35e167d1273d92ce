//! Positions within transactions (KIP-98, KIP-447).
//!
//! They are *held* from the decision on, and whoever asks for stable positions is told to wait. When the transaction commits they are written
//! once more, as plain records, before its marker. So a replay and a snapshot know plain records only.
//!
//! Of two positions in a partition the one counts that was written later, not the one whose transaction ends later. A snapshot writes old
//! ones anew, so offsets do not tell that: a position that is held, or written beside one, has a rising `rank` in its record.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;
use std::rc::Rc;

use storage::Origin;
use wire::kafka::consumer_offsets::OffsetCommitValue;
use wire::kafka::offset_commit::{OffsetCommitRequest, OffsetCommitResponse};
use wire::kafka::offset_fetch::{OffsetFetchRequestTopics, OffsetFetchResponseTopics};
use wire::kafka::{ErrorCode, Str};

use super::appends::After;
use super::effects::{Caller, Now, Outputs, Reply};
use super::group_coordinator::GroupCoordinator;
use super::memory::{GroupMemory, Held, UNSTABLE_INDEX_BYTES};
use super::offset_requests::pending_bytes;
use super::records::{OffsetKey, Record};
use crate::coordinator::limits::RECORD_SHORT_BYTES;
use crate::limits::POSITIONS_STEP;

/// The version of `OffsetCommit` whose rules hold.
const AS_COMMIT_VERSION: i16 = 9;

/// With who is charged, and in which of [`Unstable::held`].
type Charged = (Record, (Origin, usize));

/// Those of one coordinator.
#[derive(Debug)]
pub(super) struct Unstable {
    /// And by rank.
    by_producer: BTreeMap<i64, BTreeMap<i64, Charged>>,
    counts: BTreeMap<OffsetKey, u32>,
    /// The rank of the one that the log has for sure, by producer.
    logged: BTreeMap<(i64, OffsetKey), i64>,
    /// The highest that there is.
    rank: i64,
    /// Of all, by [`Record::weight`].
    pub(super) weight: u64,
    /// Of the memory of groups, and of what is [spare](GroupMemory::spare).
    held: [Held; 2],
}

impl Unstable {
    pub(super) fn new(memory: &Rc<GroupMemory>) -> Self {
        Self {
            by_producer: BTreeMap::new(),
            counts: BTreeMap::new(),
            logged: BTreeMap::new(),
            rank: 0,
            weight: 0,
            held: [memory, memory.spare()].map(Held::nothing),
        }
    }

    /// That of a position that is written now.
    pub(super) fn rank_beside(&mut self, key: &OffsetKey) -> i64 {
        if self.counts.contains_key(key) { self.next_rank() } else { 0 }
    }

    /// The log has this record.
    pub(super) fn note_rank(&mut self, record: &Record) {
        self.rank = self.rank.max(position(record).map_or(0, |(_, value)| value.rank));
    }

    /// The partitions in which a group has some.
    pub(super) fn of(&self, group: &str) -> impl Iterator<Item = &OffsetKey> {
        let first = OffsetKey { group: group.into(), topic: Str::default(), partition: i32::MIN };
        self.counts.range(first..).map(|(key, _)| key).take_while(move |key| key.group.as_str() == group)
    }

    fn next_rank(&mut self) -> i64 {
        self.rank = self.rank.saturating_add(1);
        self.rank
    }

    /// Whether it is new: a log has those that were carried over several times, and behind later ones.
    fn push(&mut self, producer: i64, record: &Record, (origin, which): (Origin, usize)) -> bool {
        let Some((key, value)) = position(record) else { return false };
        let all = self.by_producer.entry(producer).or_default();
        let Entry::Vacant(place) = all.entry(value.rank) else { return false };
        place.insert((record.clone(), (origin, which)));
        *self.counts.entry(key.clone()).or_default() += 1;
        self.held[which].take(origin, held_bytes(record));
        self.weight += record.weight();
        true
    }

    /// The rank of a position that is needless now that the log has this one; which may be its own.
    fn note_logged(&mut self, producer: i64, record: &Record) -> Option<i64> {
        let (key, value) = position(record)?;
        self.by_producer.get(&producer)?.get(&value.rank)?;
        let newest = self.logged.entry((producer, key.clone())).or_insert(value.rank);
        let older = value.rank.min(*newest);
        *newest = value.rank.max(*newest);
        (older < *newest).then_some(older)
    }

    fn remove(&mut self, producer: i64, rank: i64) -> Option<OffsetKey> {
        let all = self.by_producer.get_mut(&producer)?;
        let (record, (origin, which)) = all.remove(&rank)?;
        if all.is_empty() {
            self.by_producer.remove(&producer);
        }
        self.held[which].give_back(origin, held_bytes(&record));
        self.weight -= record.weight();
        let key = position(&record)?.0.clone();
        if let Entry::Occupied(logged) = self.logged.entry((producer, key.clone()))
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
    /// `TxnOffsetCommit`: the answer, for when these records are committed in a batch of the transaction. If the log refuses them they
    /// are to be [released](Self::release).
    pub fn hold(
        &mut self,
        producer: i64,
        caller: &Caller,
        request: &OffsetCommitRequest,
        now: Now,
    ) -> Result<(OffsetCommitResponse, Vec<Record>), ErrorCode> {
        self.fx.now = now;
        let names_nobody = request.generation_id_or_member_epoch < 0
            && request.member_id.is_empty()
            && request.group_instance_id.is_none();
        match self.check_commit(&Caller { api_version: AS_COMMIT_VERSION, ..caller.clone() }, request) {
            // Producers from before KIP-447 name no member, and none can take part in a rebalance.
            Err(ErrorCode::UnknownMemberId) if names_nobody => {}
            Ok(()) | Err(ErrorCode::RebalanceInProgress) => {}
            Err(ErrorCode::GroupIdNotFound | ErrorCode::StaleMemberEpoch) => {
                return Err(ErrorCode::IllegalGeneration);
            }
            Err(code) => return Err(code),
        }
        let ([usual, spare], pending) = (&self.unstable.held, pending_bytes(request));
        let count: usize = request.topics.iter().map(|topic| topic.partitions.len()).sum();
        let bytes = pending + count * UNSTABLE_INDEX_BYTES;
        // Their texts are charged once more, as those of any position.
        let is_spared = !usual.memory().lets_anybody_grow(caller.origin, 2 * pending);
        if is_spared {
            if !self.has_all(request) {
                return Err(ErrorCode::InvalidCommitOffsetSize);
            }
            // That passes as transactions end.
            if !spare.memory().lets_grow_to_half(caller.origin, bytes) {
                return Err(ErrorCode::CoordinatorLoadInProgress);
            }
        }
        let group = request.group_id.detached();
        self.groups.get_or_make(&group, caller.origin, now.wall_ms);
        let (response, mut records) = self.accept_positions(caller.origin, &group, request);
        for record in &mut records {
            if let Record::Offset(_, Some(value)) = record {
                value.rank = self.unstable.next_rank();
            }
            self.unstable.push(producer, record, (caller.origin, is_spared.into()));
            self.growth.add(record.weight());
        }
        self.drop_if_void(&group);
        Ok((response, records))
    }

    /// Whether its group has each of these positions.
    fn has_all(&self, request: &OffsetCommitRequest) -> bool {
        let Some(group) = self.offsets.group(&request.group_id) else { return false };
        request.topics.iter().all(|topic| {
            topic.partitions.iter().all(|one| group.get(&topic.name, one.partition_index).is_some())
        })
    }

    /// The log that is read has these of a transaction that is open.
    pub fn hold_again(&mut self, producer: i64, records: &[Record]) {
        for record in records {
            let Some((key, value)) = position(record) else { continue };
            self.unstable.note_rank(record);
            let is_spared =
                !self.unstable.held[0].memory().lets_anybody_grow(Origin::UNKNOWN, held_bytes(record));
            if self.unstable.push(producer, record, (Origin::UNKNOWN, is_spared.into())) {
                self.offsets.begin(key, &value.metadata, Origin::UNKNOWN);
            }
        }
        self.replace_held(producer, records);
    }

    /// These are committed in the log, so earlier ones of their transaction in the same partitions can never count.
    pub fn replace_held(&mut self, producer: i64, records: &[Record]) {
        for record in records {
            if let Some(needless) = self.unstable.note_logged(producer, record) {
                self.release_one(producer, needless);
            }
        }
    }

    /// The highest rank that it has of this producer.
    pub fn newest_held(&self, producer: i64) -> Option<i64> {
        self.unstable.by_producer.get(&producer)?.keys().next_back().copied()
    }

    /// How many it has of this producer.
    pub fn held_count(&self, producer: i64) -> usize {
        self.unstable.by_producer.get(&producer).map_or(0, BTreeMap::len)
    }

    /// The first of those with these ranks, as far as they are written in one go; their ranks are taken from the range.
    pub fn some_held(&self, producer: i64, ranks: &mut Range<i64>) -> Vec<Record> {
        let (all, mut bytes) =
            (self.unstable.by_producer.get(&producer).map(|all| all.range(ranks.clone())), 0);
        let some = all.into_iter().flatten().map_while(|(rank, (record, _))| {
            (bytes < RECORD_SHORT_BYTES).then(|| {
                bytes += record.pending_bytes();
                ranks.start = rank + 1;
                record.clone()
            })
        });
        some.collect()
    }

    /// As [`Self::positions`], but `UNSTABLE_OFFSET_COMMIT` where a transaction has one.
    pub fn stable_positions(
        &self,
        group: &Str,
        topic: &OffsetFetchRequestTopics,
    ) -> OffsetFetchResponseTopics {
        let (mut all, mut key) = (
            self.positions(group, topic),
            OffsetKey { group: group.clone(), topic: topic.name.clone(), partition: 0 },
        );
        for one in &mut all.partitions {
            key.partition = one.partition_index;
            if self.unstable.counts.contains_key(&key) {
                (one.committed_offset, one.committed_leader_epoch, one.metadata) =
                    (-1, -1, Some(Str::default()));
                one.error_code = ErrorCode::UnstableOffsetCommit.code();
            }
        }
        all
    }

    /// Whose positions [`Self::settle_some`] would write, and their bytes at most.
    pub fn to_settle(&self, producer: i64, skipped: usize) -> (Origin, usize) {
        let held = self.unstable.by_producer.get(&producer).into_iter().flat_map(BTreeMap::values);
        let some = held.skip(skipped).take(POSITIONS_STEP);
        some.fold((Origin::UNKNOWN, 0), |(_, bytes), (record, (origin, _))| {
            (*origin, bytes + record.pending_bytes())
        })
    }

    /// The transaction has committed: lets [`POSITIONS_STEP`] of its positions count. They stay held until its marker is committed, so
    /// that what comes meanwhile has a rank, and to do this twice changes nothing.
    pub fn settle_some(&mut self, producer: i64, skipped: usize, token: T, now: Now) -> Outputs<T> {
        self.fx.now = now;
        let held = self.unstable.by_producer.get(&producer).into_iter().flat_map(BTreeMap::values);
        let some = held.skip(skipped).take(POSITIONS_STEP).filter_map(|(record, _)| position(record));
        let mut newest: BTreeMap<_, _> = some.collect();
        newest.retain(|key, value| {
            let settled =
                self.offsets.group(&key.group).and_then(|group| group.get(&key.topic, key.partition));
            settled.is_none_or(|settled| settled.rank < value.rank)
        });
        // The log may refuse a later one that is on its way: that is waited for.
        let mut coming =
            self.fx.appends.records(None).filter_map(position).filter(|(_, value)| value.rank > 0);
        let must_wait = coming.any(|(key, later)| newest.get(key).is_some_and(|own| own.rank < later.rank));
        drop(coming);
        if must_wait || newest.is_empty() {
            self.fx.reply(
                token,
                Reply::Settled(if must_wait { Err(ErrorCode::ConcurrentTransactions) } else { Ok(()) }),
            );
        } else {
            let records =
                newest.into_iter().map(|(key, value)| Record::Offset(key.clone(), Some(value.clone())));
            self.fx.append(Origin::UNKNOWN, records.collect(), After::Settled(token));
        }
        self.fx.take_outputs()
    }

    /// Forgets the newest so many of a producer.
    pub fn release(&mut self, producer: i64, count: usize) {
        for _ in 0..count {
            let Some(rank) = self.newest_held(producer) else { return };
            self.release_one(producer, rank);
        }
    }

    fn release_one(&mut self, producer: i64, rank: i64) {
        if let Some(key) = self.unstable.remove(producer, rank) {
            self.offsets.end(&key);
            self.drop_if_void(&key.group);
        }
    }

    /// The log has a batch that says nothing more.
    pub fn note_marker(&mut self) {
        self.growth.add(1);
    }
}

fn held_bytes(record: &Record) -> usize {
    record.pending_bytes() + UNSTABLE_INDEX_BYTES
}

fn position(record: &Record) -> Option<(&OffsetKey, &OffsetCommitValue)> {
    if let Record::Offset(key, Some(value)) = record { Some((key, value)) } else { None }
}
