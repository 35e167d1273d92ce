//! Incremental fetch sessions (KIP-227). The broker caches what a consumer fetches, so that requests list
//! only what changed and responses list only partitions with updates.
//!
//! A session lives on the shard that accepted the connection, ends with the connection that last used it, and
//! is charged for its cached state. As with Kafka, a consumer whose session is not found after a reconnect or
//! an eviction starts a new one. If there is no capacity for a session, the consumer sends full requests.
//! When all slots are taken, a session is evicted from whichever address has more than the requester's, or
//! else from a client at the same address that has more. Only the user that created a session finds it.
//!
//! A request checks out its session until the response is built. A request of a few bytes expands to all
//! partitions of the session, and this ensures that it does so only once at a time. A concurrent request for
//! the same session, which real clients never send, does not find it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::rc::Rc;

use broker_metadata::session::Principal;
use broker_metadata::topic_name::TOPIC_NAME_BYTES_MAX;
use indexmap::IndexMap;
use reactor::resource::ClientKey;
use reactor::resource::{MemoryPool, Reservation};
use reactor::{Instant, YieldBudget};
use wire::kafka::error_code::ErrorCode;
use wire::kafka::fetch::{EpochEndOffset, FetchRequest, PartitionData};
use wire::kafka::types::{Str, Uuid};

use super::partitions::SeenPartitions;
use crate::limits;

/// Identifies a partition in a fetch: by topic name up to version 12, and by topic ID from version 13.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct FetchKey {
    /// The topic name. Empty from version 13.
    pub name: Str,
    /// The topic ID. Zero up to version 12.
    pub topic_id: Uuid,
    /// The partition index.
    pub partition: i32,
}

/// The consumer's most recent fetch parameters for a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FetchSpec {
    /// The first offset to read.
    pub fetch_offset: i64,
    /// The maximum number of bytes to return. One whole batch is returned even if it is larger.
    pub bytes_max: i32,
    /// The leader epoch known to the consumer, or -1.
    pub current_leader_epoch: i32,
    /// The leader epoch of the last record that the consumer fetched, or -1.
    pub last_fetched_epoch: i32,
}

#[derive(Debug, Clone, Copy)]
struct CachedPartition {
    spec: FetchSpec,
    high_watermark: i64,
    log_start_offset: i64,
}

/// A slot in the session cache.
struct SessionSlot {
    epoch: i32,
    /// The client that created the session.
    client_key: ClientKey,
    /// That client's user.
    principal: Principal,
    /// The connection that last used the session.
    connection: u64,
    /// When the session was last used.
    last_used: Instant,
    uses_ids: bool,
    /// The session's state. `None` while a request has it checked out.
    session: Option<FetchSession>,
}

/// The cached state of one fetch session.
pub struct FetchSession {
    /// The memory charge for the cached partitions.
    charge: Reservation,
    partitions: IndexMap<FetchKey, CachedPartition>,
    /// The index of the partition to read first in the next fetch. It rotates so that busy partitions do not
    /// starve others.
    first: usize,
    rotation: Rotation,
}

/// How the response that is being built has chosen the first partition of the next fetch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rotation {
    /// No partition has returned records yet, so the order is unchanged.
    Unchanged,
    /// The next fetch starts after the last partition that returned records.
    AfterLastServed,
    /// The next fetch starts at the first partition that had records but did not fit.
    AtFirstOmitted,
}

/// How a fetch relates to a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionMode {
    /// A full fetch without a session. The session ID is 0.
    Sessionless,
    /// A full fetch that starts a new session.
    New,
    /// An incremental fetch in the session with this ID. Only partitions with updates are returned.
    Incremental(i32),
}

/// The partitions to fetch, in order, and the session to which the fetch belongs.
pub struct FetchPlan {
    /// How the fetch relates to a session.
    pub mode: SessionMode,
    /// The session of an incremental fetch. It must be returned with [`FetchSessions::check_in`].
    pub session: Option<FetchSession>,
    /// The partitions to read, in order.
    pub partitions: Vec<(FetchKey, FetchSpec)>,
}

/// The fetch session cache of one shard.
pub struct FetchSessions {
    sessions: BTreeMap<i32, SessionSlot>,
    slots: usize,
    account: Rc<MemoryPool>,
}

const INITIAL_EPOCH: i32 = 0;
const FINAL_EPOCH: i32 = -1;
/// A session that has been unused for this many seconds can be evicted for any client.
const EVICTION_SECONDS: u64 = 120;

impl FetchSessions {
    /// Creates an empty cache. `slots` is `max.incremental.fetch.session.cache.slots`.
    pub fn new(slots: usize, account: Rc<MemoryPool>) -> FetchSessions {
        FetchSessions { sessions: BTreeMap::new(), slots, account }
    }

    /// Removes the sessions that were last used by a connection that has closed.
    pub fn remove_for_connection(&mut self, connection: u64) {
        self.sessions.retain(|_, session| session.connection != connection);
    }

    /// Applies a request to the session that it names, and returns the partitions to fetch.
    pub async fn plan(
        cache: &RefCell<Self>,
        request: &FetchRequest,
        version: i16,
        connection: u64,
        principal: &Principal,
    ) -> Result<FetchPlan, ErrorCode> {
        let requested = unique_partitions(request).await;
        if request.session_epoch == INITIAL_EPOCH || request.session_epoch == FINAL_EPOCH {
            if let Entry::Occupied(slot) = cache.borrow_mut().sessions.entry(request.session_id)
                && slot.get().principal == *principal
            {
                slot.remove();
            }
            let mode = if request.session_epoch == FINAL_EPOCH {
                SessionMode::Sessionless
            } else {
                SessionMode::New
            };
            return Ok(FetchPlan { mode, session: None, partitions: requested });
        }
        let id = request.session_id;
        let mut session = cache.borrow_mut().check_out(request, version, connection, principal)?;
        if !session.update(request, requested).await {
            cache.borrow_mut().sessions.remove(&id);
            return Err(ErrorCode::FetchSessionIdNotFound);
        }
        session.rotation = Rotation::Unchanged;
        let mut partitions = Vec::with_capacity(session.partitions.len());
        let mut yield_budget = YieldBudget::every(64);
        while let Some(next) = session.partition_at(partitions.len()) {
            partitions.push(next);
            yield_budget.step().await;
        }
        Ok(FetchPlan { mode: SessionMode::Incremental(id), session: Some(session), partitions })
    }

    /// Validates the request's session ID and epoch, and checks the session out.
    fn check_out(
        &mut self,
        request: &FetchRequest,
        version: i16,
        connection: u64,
        principal: &Principal,
    ) -> Result<FetchSession, ErrorCode> {
        let slot = self.sessions.get_mut(&request.session_id);
        let slot = slot.filter(|slot| slot.session.is_some() && slot.principal == *principal);
        let slot = slot.ok_or(ErrorCode::FetchSessionIdNotFound)?;
        if slot.epoch != request.session_epoch {
            return Err(ErrorCode::InvalidFetchSessionEpoch);
        }
        if slot.uses_ids != (version >= 13) {
            return Err(ErrorCode::FetchSessionTopicIdError);
        }
        slot.connection = connection;
        slot.last_used = reactor::now();
        slot.epoch = if slot.epoch == i32::MAX { 1 } else { slot.epoch + 1 };
        slot.session.take().ok_or(ErrorCode::FetchSessionIdNotFound)
    }

    /// Returns a checked-out session to the cache, unless it was evicted in the meantime.
    pub fn check_in(&mut self, id: i32, session: FetchSession) {
        if let Some(slot) = self.sessions.get_mut(&id).filter(|slot| slot.session.is_none()) {
            slot.session = Some(session);
        }
    }

    /// Creates a session from a full fetch and its results. Returns the session ID, or 0 if no slot or memory
    /// is available.
    pub async fn create(
        cache: &RefCell<Self>,
        plan: &FetchPlan,
        responses: &[PartitionData],
        version: i16,
        connection: u64,
        client_key: ClientKey,
        principal: &Principal,
    ) -> i32 {
        let has_valid_name = |key: &FetchKey| key.name.len() <= TOPIC_NAME_BYTES_MAX;
        if plan.partitions.is_empty()
            || plan.partitions.len() > limits::FETCH_SESSION_PARTITIONS_MAX
            || !plan.partitions.iter().all(|(key, _)| has_valid_name(key))
        {
            return 0;
        }
        if !cache.borrow_mut().has_slot(client_key) {
            return 0;
        }
        let account = cache.borrow().account.clone();
        let bytes = session_bytes(plan.partitions.iter().map(|(key, _)| key));
        let Some(charge) = account.try_reserve(client_key, bytes) else { return 0 };
        let mut partitions = IndexMap::with_capacity(plan.partitions.len());
        let mut yield_budget = YieldBudget::every(32);
        let mut topic = Str::default();
        for ((key, spec), response) in plan.partitions.iter().zip(responses) {
            if topic != key.name {
                topic = key.name.detached();
            }
            let cached = CachedPartition {
                spec: *spec,
                high_watermark: response.high_watermark,
                log_start_offset: response.log_start_offset,
            };
            partitions.insert(FetchKey { name: topic.clone(), ..*key }, cached);
            yield_budget.step().await;
        }
        let session = Some(FetchSession { charge, partitions, first: 0, rotation: Rotation::Unchanged });
        let (uses_ids, last_used) = (version >= 13, reactor::now());
        cache.borrow_mut().insert(SessionSlot {
            epoch: 1,
            client_key,
            principal: principal.clone(),
            connection,
            last_used,
            uses_ids,
            session,
        })
    }

    fn has_slot(&mut self, client_key: ClientKey) -> bool {
        self.sessions.len() < self.slots || self.evict(client_key)
    }

    fn insert(&mut self, slot: SessionSlot) -> i32 {
        if !self.has_slot(slot.client_key) {
            return 0;
        }
        let mut id = 0;
        while id == 0 || self.sessions.contains_key(&id) {
            id = (reactor::random_u64() as i32) & i32::MAX;
        }
        self.sessions.insert(id, slot);
        id
    }

    /// Frees a slot for a client by evicting an expired session, or else one from an address or client that
    /// has more sessions. Returns whether it did.
    fn evict(&mut self, client_key: ClientKey) -> bool {
        let now = reactor::now();
        let is_expired = |slot: &SessionSlot| now.since(slot.last_used).as_secs() >= EVICTION_SECONDS;
        let oldest = self.oldest(|_| true).filter(|(_, slot)| is_expired(slot)).map(|(id, _)| id);
        let Some(id) = oldest.or_else(|| self.oldest_of_larger_owner(client_key)) else { return false };
        self.sessions.remove(&id);
        true
    }

    /// Returns the least recently used session that satisfies `filter`.
    fn oldest(&self, filter: impl Fn(&SessionSlot) -> bool) -> Option<(i32, &SessionSlot)> {
        let candidates = self.sessions.iter().filter(|(_, slot)| filter(slot));
        candidates.min_by_key(|(_, slot)| slot.last_used).map(|(id, slot)| (*id, slot))
    }

    fn oldest_of_larger_owner(&self, client_key: ClientKey) -> Option<i32> {
        let (client, address) = client_key.client_buckets();
        let owners = || self.sessions.values().map(|slot| slot.client_key.client_buckets());
        let oldest = |client: Option<usize>, address: usize| {
            let matches_owner = |(owner_client, owner_address): (usize, usize)| {
                owner_address == address && client.is_none_or(|client| client == owner_client)
            };
            self.oldest(|slot| matches_owner(slot.client_key.client_buckets())).map(|(id, _)| id)
        };
        if let Some(larger) = larger_owner(address, owners().map(|(_, address)| address)) {
            return oldest(None, larger);
        }
        let clients_at_address =
            owners().filter(|(_, owner_address)| *owner_address == address).map(|(client, _)| client);
        oldest(Some(larger_owner(client, clients_at_address)?), address)
    }
}

/// Returns the most frequent value in `owners`, if it would still be more frequent than `requester` after
/// adding one to the latter.
fn larger_owner(requester: usize, owners: impl Iterator<Item = usize>) -> Option<usize> {
    let mut counts: BTreeMap<usize, usize> = BTreeMap::new();
    owners.for_each(|owner| *counts.entry(owner).or_default() += 1);
    let requester_count = counts.get(&requester).copied().unwrap_or(0);
    let (largest, count) = counts.into_iter().max_by_key(|(_, count)| *count)?;
    (count > requester_count + 1).then_some(largest)
}

impl FetchSession {
    /// Returns whether an incremental response must include this partition, and updates the cached state and
    /// the rotation.
    pub fn update_partition(&mut self, key: &FetchKey, response: &PartitionData) -> bool {
        let Some((index, _, cached)) = self.partitions.get_full_mut(key) else { return true };
        let has_records = !response.records.is_empty();
        let diverges =
            response.diverging_epoch != EpochEndOffset::default() || response.preferred_read_replica != -1;
        let must_include = has_records
            || response.error_code != 0
            || diverges
            || cached.high_watermark != response.high_watermark
            || cached.log_start_offset != response.log_start_offset;
        cached.high_watermark = response.high_watermark;
        cached.log_start_offset = response.log_start_offset;
        if response.error_code != 0 || diverges {
            // Force the partition into the next response, so that the client sees the condition clear.
            cached.high_watermark = -1;
        }
        if has_records && self.rotation != Rotation::AtFirstOmitted {
            (self.first, self.rotation) = (index + 1, Rotation::AfterLastServed);
        } else if self.rotation == Rotation::AfterLastServed
            && cached.spec.fetch_offset < cached.high_watermark
        {
            (self.first, self.rotation) = (index, Rotation::AtFirstOmitted);
        }
        must_include
    }

    /// Returns the partition at `position` in the current read order.
    fn partition_at(&self, position: usize) -> Option<(FetchKey, FetchSpec)> {
        let count = self.partitions.len();
        if position >= count {
            return None;
        }
        let (key, cached) = self.partitions.get_index((self.first + position) % count)?;
        Some((key.clone(), cached.spec))
    }

    /// Applies the partitions that a request adds, changes or forgets. Returns `false` if the session would
    /// exceed its limits or a topic name is too long.
    async fn update(&mut self, request: &FetchRequest, requested: Vec<(FetchKey, FetchSpec)>) -> bool {
        if requested.is_empty() && request.forgotten_topics_data.is_empty() {
            return true;
        }
        let mut topic = Str::default();
        let mut yield_budget = YieldBudget::every(32);
        for (key, spec) in requested {
            yield_budget.step().await;
            if key.name.len() > TOPIC_NAME_BYTES_MAX {
                return false;
            }
            if let Some(cached) = self.partitions.get_mut(&key) {
                cached.spec = spec;
                continue;
            }
            if topic != key.name {
                topic = key.name.detached();
            }
            let cached = CachedPartition { spec, high_watermark: -1, log_start_offset: -1 };
            self.partitions.insert(FetchKey { name: topic.clone(), ..key }, cached);
        }
        let mut keep = vec![true; self.partitions.len()];
        for topic in &request.forgotten_topics_data {
            // No session contains a topic with such a long name.
            let indexes: &[i32] =
                if topic.topic.len() > TOPIC_NAME_BYTES_MAX { &[] } else { &topic.partitions };
            for partition in indexes {
                let key =
                    FetchKey { name: topic.topic.clone(), topic_id: topic.topic_id, partition: *partition };
                if let Some(index) = self.partitions.get_index_of(&key) {
                    keep[index] = false;
                }
                yield_budget.step().await;
            }
        }
        // Remove in one pass, because each individual removal would shift the later entries.
        let mut keep = keep.into_iter();
        self.partitions.retain(|_, _| keep.next().unwrap_or(true));
        // The charge covers only the current entries, so release excess capacity.
        if self.partitions.capacity() > 2 * self.partitions.len() + 4 {
            self.partitions.shrink_to_fit();
        }
        self.partitions.len() <= limits::FETCH_SESSION_PARTITIONS_MAX
            && self.charge.try_resize(session_bytes(self.partitions.keys()))
    }
}

/// Returns the memory charge for a session with these partitions, in bytes.
fn session_bytes<'a>(partitions: impl Iterator<Item = &'a FetchKey>) -> usize {
    partitions.map(|key| limits::SESSION_PARTITION_BYTES + key.name.len()).sum()
}

impl FetchPlan {
    /// Returns the bytes that the topic names occupy after [`Self::detach`].
    pub fn names_bytes(&self) -> usize {
        let topics =
            self.partitions.chunk_by(|(previous, _), (next, _)| same_name(&previous.name, &next.name));
        topics.map(|partitions| partitions[0].0.name.len()).sum()
    }

    /// Copies the topic names so that they no longer pin the request frame.
    pub fn detach(&mut self) {
        let (mut original, mut detached) = (Str::default(), Str::default());
        for (key, _) in &mut self.partitions {
            if !same_name(&key.name, &original) {
                (original, detached) = (key.name.clone(), key.name.detached());
            }
            key.name = detached.clone();
        }
    }
}

/// Compares two topic names, by pointer first. Partitions of one topic share the name, which can be long.
pub fn same_name(a: &Str, b: &Str) -> bool {
    std::ptr::eq(a.as_str(), b.as_str()) || a == b
}

/// Returns the distinct partitions of a request. As in Kafka, a repeated partition keeps its first position
/// and its last parameters.
async fn unique_partitions(request: &FetchRequest) -> Vec<(FetchKey, FetchSpec)> {
    let partitions = listed_partitions(request).await;
    let ascending = |pair: &[(FetchKey, FetchSpec)]| pair[0].0.partition < pair[1].0.partition;
    if request.topics.len() <= 1 && partitions.windows(2).all(ascending) {
        return partitions;
    }
    let mut seen = SeenPartitions::new(request.topics.len(), partitions.len());
    let mut unique: Vec<(FetchKey, FetchSpec)> = Vec::with_capacity(partitions.len());
    let mut yield_budget = YieldBudget::every(64);
    let mut partitions = partitions.into_iter();
    for topic in &request.topics {
        let topic_key = seen.topic_key(&topic.topic, topic.topic_id);
        for (key, spec) in partitions.by_ref().take(topic.partitions.len()) {
            match seen.insert((topic_key, key.partition), unique.len()) {
                Some(index) => unique[index].1 = spec,
                None => unique.push((key, spec)),
            }
            yield_budget.step().await;
        }
        yield_budget.step().await;
    }
    unique
}

async fn listed_partitions(request: &FetchRequest) -> Vec<(FetchKey, FetchSpec)> {
    let mut requested = Vec::with_capacity(request.topics.iter().map(|topic| topic.partitions.len()).sum());
    let mut yield_budget = YieldBudget::every(64);
    for topic in &request.topics {
        for partition in &topic.partitions {
            let key = FetchKey {
                name: topic.topic.clone(),
                topic_id: topic.topic_id,
                partition: partition.partition,
            };
            let spec = FetchSpec {
                fetch_offset: partition.fetch_offset,
                bytes_max: partition.partition_max_bytes,
                current_leader_epoch: partition.current_leader_epoch,
                last_fetched_epoch: partition.last_fetched_epoch,
            };
            requested.push((key, spec));
            yield_budget.step().await;
        }
    }
    requested
}

#[cfg(test)]
mod tests {
    use wire::kafka::fetch::{FetchPartition, FetchTopic};
    use wire::kafka::header::RequestHeader;
    use wire::kafka::reader::DecodeError;
    use wire::kafka::{ApiKey, Message as _, Reader, frame};

    use super::*;
    use crate::handlers::request::heap_bytes_max;

    /// Creates up to `max` sessions for a client at an address, and returns how many succeeded.
    fn create_sessions(cache: &mut FetchSessions, client: u64, address: u64, max: usize) -> usize {
        let client_key = ClientKey::new([client, client, address]);
        let slot = || SessionSlot {
            epoch: 1,
            client_key,
            principal: Principal::Anonymous,
            connection: 0,
            last_used: reactor::now(),
            uses_ids: true,
            session: None,
        };
        (0..max).take_while(|_| cache.insert(slot()) != 0).count()
    }

    #[test]
    fn session_partition_limit_matches_request_limit() {
        let decode_with = |count: usize| {
            let partitions = vec![FetchPartition::default(); count];
            let topic = FetchTopic { partitions, ..Default::default() };
            let request = FetchRequest { topics: vec![topic], ..Default::default() };
            let bytes = frame::request(12, 1, None, &request).into_contiguous().slice(4..);
            let heap = heap_bytes_max(ApiKey::Fetch, bytes.len());
            let mut reader = Reader::with_heap(bytes, heap);
            RequestHeader::decode(&mut reader).unwrap();
            FetchRequest::decode(&mut reader, 12)
        };
        // The topic entry uses the space of a few partitions.
        let limit = limits::FETCH_SESSION_PARTITIONS_MAX;
        assert_eq!(decode_with(limit - 4).unwrap().topics[0].partitions.len(), limit - 4);
        assert_eq!(decode_with(limit + 1).unwrap_err(), DecodeError::Heap);
        assert!(limit > 70_000, "the limit is {limit}, but docs/operate/sizing.md promises over 70,000");
    }

    #[test]
    fn diverging_epoch_is_reported_until_resolved() {
        let key = FetchKey { name: Str::default(), topic_id: Uuid::ZERO, partition: 0 };
        let spec =
            FetchSpec { fetch_offset: 9, bytes_max: 1, current_leader_epoch: 2, last_fetched_epoch: 1 };
        let cached = CachedPartition { spec, high_watermark: 5, log_start_offset: 0 };
        let charge = MemoryPool::new(8 << 20).force_reserve(0);
        let mut session = FetchSession {
            charge,
            partitions: IndexMap::from([(key.clone(), cached)]),
            first: 0,
            rotation: Rotation::Unchanged,
        };
        let unchanged = PartitionData { high_watermark: 5, log_start_offset: 0, ..Default::default() };
        let diverging_epoch = EpochEndOffset { epoch: 0, end_offset: 4 };
        let diverging = PartitionData { diverging_epoch, ..unchanged.clone() };
        assert!(!session.update_partition(&key, &unchanged));
        assert!(session.update_partition(&key, &diverging) && session.update_partition(&key, &diverging));
        assert!(session.update_partition(&key, &unchanged) && !session.update_partition(&key, &unchanged));
    }

    #[test]
    fn session_slots_are_shared_fairly() {
        let test = || async {
            let mut cache = FetchSessions::new(100, MemoryPool::new(8 << 20));
            assert_eq!(create_sessions(&mut cache, 1, 1, 1_000), 100);
            assert_eq!(
                create_sessions(&mut cache, 2, 2, 1_000),
                50,
                "another address gets half of the slots"
            );
            assert_eq!(create_sessions(&mut cache, 1, 1, 1_000), 0, "the first client cannot take them back");
            assert_eq!(
                create_sessions(&mut cache, 3, 1, 1_000),
                25,
                "another client at the first address gets half of that address's slots"
            );
            assert_eq!(cache.sessions.len(), 100);
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn another_user_can_neither_use_nor_end_a_session() {
        let test = || async {
            let cache = RefCell::new(FetchSessions::new(1, MemoryPool::new(8 << 20)));
            let [ann, bob] = ["ann", "bob"].map(|name| Principal::User(name.into()));
            let partitions = vec![FetchPartition::default()];
            let topics = vec![FetchTopic { topic: "payroll".into(), partitions, ..Default::default() }];
            let full = FetchRequest { topics, session_epoch: INITIAL_EPOCH, ..Default::default() };
            let plan = FetchSessions::plan(&cache, &full, 12, 1, &ann).await.unwrap();
            let responses = [PartitionData::default()];
            let session_id =
                FetchSessions::create(&cache, &plan, &responses, 12, 1, ClientKey::UNKNOWN, &ann).await;
            let fetch = async |user, session_epoch| {
                let request = FetchRequest { session_id, session_epoch, ..Default::default() };
                FetchSessions::plan(&cache, &request, 12, 2, user).await.map(|plan| plan.partitions.len())
            };
            for epoch in [1, 2] {
                assert_eq!(fetch(&bob, epoch).await, Err(ErrorCode::FetchSessionIdNotFound));
            }
            for epoch in [INITIAL_EPOCH, FINAL_EPOCH] {
                assert_eq!(fetch(&bob, epoch).await, Ok(0));
            }
            assert_eq!(fetch(&ann, 1).await, Ok(1));
            assert_eq!(fetch(&ann, FINAL_EPOCH).await, Ok(0));
            assert!(cache.borrow().sessions.is_empty());
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn forgetting_partitions_releases_capacity() {
        let test = || async {
            let charge = MemoryPool::new(8 << 20).force_reserve(0);
            let partitions = IndexMap::with_capacity(60_000);
            let mut session = FetchSession { charge, partitions, first: 0, rotation: Rotation::Unchanged };
            let forgotten = wire::kafka::fetch::ForgottenTopic { partitions: vec![0], ..Default::default() };
            let request = FetchRequest { forgotten_topics_data: vec![forgotten], ..Default::default() };
            assert!(session.update(&request, Vec::new()).await);
            assert_eq!(session.partitions.capacity(), 0);
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn omitted_partition_is_read_first_in_next_fetch() {
        let key = |partition| FetchKey { name: Str::default(), topic_id: Uuid::ZERO, partition };
        let spec =
            FetchSpec { fetch_offset: 0, bytes_max: 9, current_leader_epoch: -1, last_fetched_epoch: -1 };
        // Each entry is a partition's record bytes and high watermark.
        let first_after = |responses: [(usize, i64); 3]| {
            let partitions = (0..3)
                .map(|index| (key(index), CachedPartition { spec, high_watermark: 0, log_start_offset: 0 }));
            let charge = MemoryPool::new(8 << 20).force_reserve(0);
            let mut session = FetchSession {
                charge,
                partitions: partitions.collect(),
                first: 0,
                rotation: Rotation::Unchanged,
            };
            for (index, (len, high_watermark)) in (0..).zip(responses) {
                let records = wire::kafka::Records::External { len, id: 0 };
                session.update_partition(
                    &key(index),
                    &PartitionData { high_watermark, records, ..Default::default() },
                );
            }
            session.partition_at(0).unwrap().0.partition
        };
        assert_eq!(first_after([(9, 1), (0, 1), (9, 1)]), 1);
        assert_eq!(
            first_after([(9, 1), (0, 0), (9, 1)]),
            0,
            "a partition without records is not prioritized"
        );
        assert_eq!(
            first_after([(0, 1), (9, 1), (0, 1)]),
            2,
            "a first partition that returns nothing must not stay first"
        );
    }
}
