//! Incremental fetch sessions (KIP-227): the broker remembers what a consumer fetches, the consumer names only
//! what changed, and an answer names only partitions that have something to say.
//!
//! Sessions live on the shard that accepted the connection, as long as the connection that used them last, and are charged with
//! what they remember. A consumer whose session is not found (it reconnected, or was evicted) starts a new one, as it would with
//! Kafka; one for whose session there is no room names everything each time. When all slots are in use, who has more of them than
//! another gives him one: an address first, and at each of them a client.
//!
//! A session is lent to the request that uses it, until its answer is made: a few bytes stand for all of its partitions, and what is
//! made of them is there once. Who names it meanwhile, which no client does, finds none.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use indexmap::IndexMap;
use reactor::{Instant, Pace};
use storage::Origin;
use wire::kafka::error_code::ErrorCode;
use wire::kafka::fetch::{EpochEndOffset, FetchRequest, PartitionData};
use wire::kafka::types::{Str, Uuid};

use super::partitions::Named;
use crate::limits;
use crate::metadata::topic_name::TOPIC_NAME_BYTES_MAX;
use crate::shard::budgets::memory::{Account, Held};

/// Which partition of a fetch: by name up to version 12, by id from 13 on.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct FetchKey {
    /// Empty from version 13 on.
    pub name: Str,
    /// Zero up to version 12.
    pub topic_id: Uuid,
    /// Index of the partition.
    pub partition: i32,
}

/// What the consumer last asked of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FetchSpec {
    /// First offset wanted.
    pub fetch_offset: i64,
    /// Bytes wanted at most, except that one whole batch is always given.
    pub bytes_max: i32,
    /// Leader epoch that the consumer knows, or -1.
    pub current_leader_epoch: i32,
    /// Epoch of the last record that it has, or -1.
    pub last_fetched_epoch: i32,
}

#[derive(Debug, Clone, Copy)]
struct Cached {
    spec: FetchSpec,
    high_watermark: i64,
    log_start_offset: i64,
}

/// A session as it is found by its id.
struct Place {
    epoch: i32,
    /// Who began it.
    origin: Origin,
    /// The connection that used it last,
    connection: u64,
    /// and when.
    used: Instant,
    uses_ids: bool,
    /// None while it is lent.
    session: Option<Session>,
}

/// What a consumer fetches.
pub struct Session {
    /// What it remembers.
    held: Held,
    partitions: IndexMap<FetchKey, Cached>,
    /// Place of the partition that comes first in the next answer, so that busy partitions do not starve others.
    first: usize,
    why_first: WhyFirst,
}

/// What the answer that is being made has decided of the order of the next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WhyFirst {
    /// Nothing: it has no records so far.
    AsBefore,
    /// That partition is behind the last one with records.
    Next,
    /// It has records, and was the first for which those before it left no room.
    LeftOut,
}

/// How an answer relates to a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Every partition is named, the session id is 0.
    Sessionless,
    /// Every partition is named and a session begins.
    New,
    /// Only partitions with news are named.
    Incremental(i32),
}

/// What to fetch, in order, and how to answer.
pub struct Plan {
    /// How the answer relates to a session.
    pub mode: Mode,
    /// The session of an incremental answer, to be [taken back](FetchSessions::take_back).
    pub session: Option<Session>,
    /// What to read.
    pub partitions: Vec<(FetchKey, FetchSpec)>,
}

/// The sessions of one shard.
pub struct FetchSessions {
    sessions: BTreeMap<i32, Place>,
    slots: usize,
    account: Rc<Account>,
}

const INITIAL_EPOCH: i32 = 0;
const FINAL_EPOCH: i32 = -1;
/// A session in use within this time keeps its slot.
const EVICTION_SECONDS: u64 = 120;

impl FetchSessions {
    /// `slots` is `max.incremental.fetch.session.cache.slots`.
    pub fn new(slots: usize, account: Rc<Account>) -> FetchSessions {
        FetchSessions { sessions: BTreeMap::new(), slots, account }
    }

    /// Forgets what a connection used that is closed.
    pub fn connection_ended(&mut self, connection: u64) {
        self.sessions.retain(|_, session| session.connection != connection);
    }

    /// Reads the request against the session it names and brings that session up to date.
    pub async fn plan(
        all: &RefCell<Self>,
        request: &FetchRequest,
        version: i16,
        connection: u64,
    ) -> Result<Plan, ErrorCode> {
        let asked = asked(request).await;
        if request.session_epoch == INITIAL_EPOCH || request.session_epoch == FINAL_EPOCH {
            all.borrow_mut().sessions.remove(&request.session_id);
            let mode = if request.session_epoch == FINAL_EPOCH { Mode::Sessionless } else { Mode::New };
            return Ok(Plan { mode, session: None, partitions: asked });
        }
        let id = request.session_id;
        let mut session = all.borrow_mut().lend(request, (version, connection))?;
        if !session.update(request, asked).await {
            all.borrow_mut().sessions.remove(&id);
            return Err(ErrorCode::FetchSessionIdNotFound);
        }
        session.why_first = WhyFirst::AsBefore;
        let mut partitions = Vec::with_capacity(session.partitions.len());
        let mut pace = Pace::every(64);
        while let Some(next) = session.at(partitions.len()) {
            partitions.push(next);
            pace.step().await;
        }
        Ok(Plan { mode: Mode::Incremental(id), session: Some(session), partitions })
    }

    /// Gives out the session that a request names.
    fn lend(
        &mut self,
        request: &FetchRequest,
        (version, connection): (i16, u64),
    ) -> Result<Session, ErrorCode> {
        let place = self.sessions.get_mut(&request.session_id).filter(|place| place.session.is_some());
        let place = place.ok_or(ErrorCode::FetchSessionIdNotFound)?;
        if place.epoch != request.session_epoch {
            return Err(ErrorCode::InvalidFetchSessionEpoch);
        }
        if place.uses_ids != (version >= 13) {
            return Err(ErrorCode::FetchSessionTopicIdError);
        }
        place.connection = connection;
        place.used = reactor::now();
        place.epoch = if place.epoch == i32::MAX { 1 } else { place.epoch + 1 };
        place.session.take().ok_or(ErrorCode::FetchSessionIdNotFound)
    }

    /// Takes a session back that was lent, if it was not given up meanwhile.
    pub fn take_back(&mut self, id: i32, session: Session) {
        if let Some(place) = self.sessions.get_mut(&id).filter(|place| place.session.is_none()) {
            place.session = Some(session);
        }
    }

    /// Begins a session over what was asked and answered. 0: all slots are in use, or all memory.
    pub async fn begin(
        all: &RefCell<Self>,
        plan: &Plan,
        answers: &[PartitionData],
        version: i16,
        (connection, origin): (u64, Origin),
    ) -> i32 {
        let is_known = |key: &FetchKey| key.name.len() <= TOPIC_NAME_BYTES_MAX;
        if plan.partitions.is_empty()
            || plan.partitions.len() > limits::FETCH_SESSION_PARTITIONS_MAX
            || !plan.partitions.iter().all(|(key, _)| is_known(key))
        {
            return 0;
        }
        if !all.borrow_mut().has_slot(origin) {
            return 0;
        }
        let account = all.borrow().account.clone();
        let bytes = weight(plan.partitions.iter().map(|(key, _)| key));
        let Some(held) = account.hold(origin, bytes) else { return 0 };
        let mut partitions = IndexMap::with_capacity(plan.partitions.len());
        let mut pace = Pace::every(32);
        let mut topic = Str::default();
        for ((key, spec), answer) in plan.partitions.iter().zip(answers) {
            if topic != key.name {
                topic = key.name.detached();
            }
            let cached = Cached {
                spec: *spec,
                high_watermark: answer.high_watermark,
                log_start_offset: answer.log_start_offset,
            };
            partitions.insert(FetchKey { name: topic.clone(), ..*key }, cached);
            pace.step().await;
        }
        let session = Some(Session { held, partitions, first: 0, why_first: WhyFirst::AsBefore });
        let (uses_ids, used) = (version >= 13, reactor::now());
        all.borrow_mut().insert(Place { epoch: 1, origin, connection, used, uses_ids, session })
    }

    fn has_slot(&mut self, origin: Origin) -> bool {
        self.sessions.len() < self.slots || self.evict(origin)
    }

    fn insert(&mut self, place: Place) -> i32 {
        if !self.has_slot(place.origin) {
            return 0;
        }
        let mut id = 0;
        while id == 0 || self.sessions.contains_key(&id) {
            id = (reactor::random_u64() as i32) & i32::MAX;
        }
        self.sessions.insert(id, place);
        id
    }

    /// Makes room for a session of `origin`: one goes that was not used for long, or one of somebody who has more than he.
    fn evict(&mut self, origin: Origin) -> bool {
        let now = reactor::now();
        let is_old = |place: &Place| now.since(place.used).as_secs() >= EVICTION_SECONDS;
        let oldest = self.oldest(|_| true).filter(|(_, place)| is_old(place)).map(|(id, _)| id);
        let Some(id) = oldest.or_else(|| self.oldest_of_a_larger_share(origin)) else { return false };
        self.sessions.remove(&id);
        true
    }

    /// The session that was not used for longest.
    fn oldest(&self, of: impl Fn(&Place) -> bool) -> Option<(i32, &Place)> {
        let some = self.sessions.iter().filter(|(_, place)| of(place));
        some.min_by_key(|(_, place)| place.used).map(|(id, place)| (*id, place))
    }

    fn oldest_of_a_larger_share(&self, origin: Origin) -> Option<i32> {
        let (client, address) = origin.client();
        let all = || self.sessions.values().map(|place| place.origin.client());
        let oldest = |client: Option<usize>, address: usize| {
            let is_of = |(its_client, its_address): (usize, usize)| {
                its_address == address && client.is_none_or(|client| client == its_client)
            };
            self.oldest(|place| is_of(place.origin.client())).map(|(id, _)| id)
        };
        if let Some(larger) = larger_than(address, all().map(|(_, address)| address)) {
            return oldest(None, larger);
        }
        let here = all().filter(|(_, its_address)| *its_address == address).map(|(client, _)| client);
        oldest(Some(larger_than(client, here)?), address)
    }
}

/// Who comes most often, if that is more often than `one` would with one more.
fn larger_than(one: usize, all: impl Iterator<Item = usize>) -> Option<usize> {
    let mut counts: BTreeMap<usize, usize> = BTreeMap::new();
    all.for_each(|each| *counts.entry(each).or_default() += 1);
    let own = counts.get(&one).copied().unwrap_or(0);
    let (most, count) = counts.into_iter().max_by_key(|(_, count)| *count)?;
    (count > own + 1).then_some(most)
}

impl Session {
    /// Whether an incremental answer names this partition; remembers what it says.
    pub fn has_news(&mut self, key: &FetchKey, answer: &PartitionData) -> bool {
        let Some((index, _, cached)) = self.partitions.get_full_mut(key) else { return true };
        let has_records = !answer.records.is_empty();
        let diverges =
            answer.diverging_epoch != EpochEndOffset::default() || answer.preferred_read_replica != -1;
        let news = has_records
            || answer.error_code != 0
            || diverges
            || cached.high_watermark != answer.high_watermark
            || cached.log_start_offset != answer.log_start_offset;
        cached.high_watermark = answer.high_watermark;
        cached.log_start_offset = answer.log_start_offset;
        if answer.error_code != 0 || diverges {
            // Named again in the next answer, also when nothing but this went away.
            cached.high_watermark = -1;
        }
        if has_records && self.why_first != WhyFirst::LeftOut {
            (self.first, self.why_first) = (index + 1, WhyFirst::Next);
        } else if self.why_first == WhyFirst::Next && cached.spec.fetch_offset < cached.high_watermark {
            (self.first, self.why_first) = (index, WhyFirst::LeftOut);
        }
        news
    }

    /// The partition at a place of the order in which they are read now.
    fn at(&self, place: usize) -> Option<(FetchKey, FetchSpec)> {
        let count = self.partitions.len();
        if place >= count {
            return None;
        }
        let (key, cached) = self.partitions.get_index((self.first + place) % count)?;
        Some((key.clone(), cached.spec))
    }

    /// Takes what the consumer changes. False: there is no room for so much, or for topics that cannot be.
    async fn update(&mut self, request: &FetchRequest, asked: Vec<(FetchKey, FetchSpec)>) -> bool {
        if asked.is_empty() && request.forgotten_topics_data.is_empty() {
            return true;
        }
        let mut topic = Str::default();
        let mut pace = Pace::every(32);
        for (key, spec) in asked {
            pace.step().await;
            if key.name.len() > TOPIC_NAME_BYTES_MAX {
                return false;
            }
            if let Some(known) = self.partitions.get_mut(&key) {
                known.spec = spec;
                continue;
            }
            if topic != key.name {
                topic = key.name.detached();
            }
            let cached = Cached { spec, high_watermark: -1, log_start_offset: -1 };
            self.partitions.insert(FetchKey { name: topic.clone(), ..key }, cached);
        }
        let mut stays = vec![true; self.partitions.len()];
        for topic in &request.forgotten_topics_data {
            // No session has a longer one.
            let indexes: &[i32] =
                if topic.topic.len() > TOPIC_NAME_BYTES_MAX { &[] } else { &topic.partitions };
            for partition in indexes {
                let key =
                    FetchKey { name: topic.topic.clone(), topic_id: topic.topic_id, partition: *partition };
                if let Some(index) = self.partitions.get_index_of(&key) {
                    stays[index] = false;
                }
                pace.step().await;
            }
        }
        // All at once: to take one out moves those behind it.
        let mut stays = stays.into_iter();
        self.partitions.retain(|_, _| stays.next().unwrap_or(true));
        // It is charged by what it has, not by what it has had.
        if self.partitions.capacity() > 2 * self.partitions.len() + 4 {
            self.partitions.shrink_to_fit();
        }
        self.partitions.len() <= limits::FETCH_SESSION_PARTITIONS_MAX
            && self.held.change(weight(self.partitions.keys()))
    }
}

/// What a session over these partitions is charged with.
fn weight<'a>(partitions: impl Iterator<Item = &'a FetchKey>) -> usize {
    partitions.map(|key| limits::SESSION_PARTITION_BYTES + key.name.len()).sum()
}

impl Plan {
    /// What the names of its topics take when it has let go of the frame.
    pub fn names_bytes(&self) -> usize {
        let topics = self.partitions.chunk_by(|(one, _), (next, _)| same(&one.name, &next.name));
        topics.map(|partitions| partitions[0].0.name.len()).sum()
    }

    /// Lets go of the frame that the request came in.
    pub fn detach(&mut self) {
        let (mut theirs, mut ours) = (Str::default(), Str::default());
        for (key, _) in &mut self.partitions {
            if !same(&key.name, &theirs) {
                (theirs, ours) = (key.name.clone(), key.name.detached());
            }
            key.name = ours.clone();
        }
    }
}

/// Whether both are one name: partitions of one topic share it, however long it is.
pub fn same(one: &Str, other: &Str) -> bool {
    std::ptr::eq(one.as_str(), other.as_str()) || one == other
}

/// The partitions that a request names, each once: of one that is named again the last counts, at the place of the first, as
/// with Kafka.
async fn asked(request: &FetchRequest) -> Vec<(FetchKey, FetchSpec)> {
    let all = named(request).await;
    let rising = |two: &[(FetchKey, FetchSpec)]| two[0].0.partition < two[1].0.partition;
    if request.topics.len() <= 1 && all.windows(2).all(rising) {
        return all;
    }
    let mut named = Named::new(request.topics.len(), all.len());
    let mut once: Vec<(FetchKey, FetchSpec)> = Vec::with_capacity(all.len());
    let mut pace = Pace::every(64);
    let mut all = all.into_iter();
    for topic in &request.topics {
        let number = named.topic(&topic.topic, topic.topic_id);
        for (key, spec) in all.by_ref().take(topic.partitions.len()) {
            match named.place((number, key.partition), once.len()) {
                Some(place) => once[place].1 = spec,
                None => once.push((key, spec)),
            }
            pace.step().await;
        }
        pace.step().await;
    }
    once
}

async fn named(request: &FetchRequest) -> Vec<(FetchKey, FetchSpec)> {
    let mut asked = Vec::with_capacity(request.topics.iter().map(|topic| topic.partitions.len()).sum());
    let mut pace = Pace::every(64);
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
            asked.push((key, spec));
            pace.step().await;
        }
    }
    asked
}

#[cfg(test)]
mod tests {
    use wire::kafka::fetch::{FetchPartition, FetchTopic};
    use wire::kafka::header::RequestHeader;
    use wire::kafka::reader::DecodeError;
    use wire::kafka::{ApiKey, Message as _, Reader, frame};

    use super::*;
    use crate::handlers::request::heap_bytes_max;
    use crate::limits::Budgets;
    use crate::shard::budgets::memory::Memory;

    /// As many sessions of a client at an address as there is room for, at most so many.
    fn begin(all: &mut FetchSessions, client: u64, address: u64, most: usize) -> usize {
        let origin = Origin::new([client, client, address]);
        let place =
            || Place { epoch: 1, origin, connection: 0, used: reactor::now(), uses_ids: true, session: None };
        (0..most).take_while(|_| all.insert(place()) != 0).count()
    }

    #[test]
    fn a_session_has_no_more_partitions_than_a_request_can_name() {
        let named = |count: usize| {
            let partitions = vec![FetchPartition::default(); count];
            let topic = FetchTopic { partitions, ..Default::default() };
            let request = FetchRequest { topics: vec![topic], ..Default::default() };
            let bytes = frame::request(12, 1, None, &request).into_contiguous().slice(4..);
            let heap = heap_bytes_max(ApiKey::Fetch, bytes.len());
            let mut reader = Reader::with_heap(bytes, heap);
            RequestHeader::decode(&mut reader).unwrap();
            FetchRequest::decode(&mut reader, 12)
        };
        // Its topic takes the place of some.
        let most = limits::FETCH_SESSION_PARTITIONS_MAX;
        assert_eq!(named(most - 4).unwrap().topics[0].partitions.len(), most - 4);
        assert_eq!(named(most + 1).unwrap_err(), DecodeError::Heap);
        assert!(most > 70_000, "{most}, and docs/operations.md says so");
    }

    #[test]
    fn an_epoch_that_diverges_is_told_until_it_no_longer_does() {
        let key = FetchKey { name: Str::default(), topic_id: Uuid::ZERO, partition: 0 };
        let spec =
            FetchSpec { fetch_offset: 9, bytes_max: 1, current_leader_epoch: 2, last_fetched_epoch: 1 };
        let cached = Cached { spec, high_watermark: 5, log_start_offset: 0 };
        let held = Memory::new(&Budgets::default()).sessions.hold_anyway(0);
        let mut session = Session {
            held,
            partitions: IndexMap::from([(key.clone(), cached)]),
            first: 0,
            why_first: WhyFirst::AsBefore,
        };
        let same = PartitionData { high_watermark: 5, log_start_offset: 0, ..Default::default() };
        let diverging_epoch = EpochEndOffset { epoch: 0, end_offset: 4 };
        let diverging = PartitionData { diverging_epoch, ..same.clone() };
        assert!(!session.has_news(&key, &same));
        assert!(session.has_news(&key, &diverging) && session.has_news(&key, &diverging));
        assert!(session.has_news(&key, &same) && !session.has_news(&key, &same));
    }

    #[test]
    fn one_client_leaves_others_their_share_of_the_slots() {
        let test = || async {
            let mut all = FetchSessions::new(100, Memory::new(&Budgets::default()).sessions);
            assert_eq!(begin(&mut all, 1, 1, 1_000), 100);
            assert_eq!(begin(&mut all, 2, 2, 1_000), 50, "another address");
            assert_eq!(begin(&mut all, 1, 1, 1_000), 0, "it does not take them back");
            assert_eq!(begin(&mut all, 3, 1, 1_000), 25, "another client at the first");
            assert_eq!(all.sessions.len(), 100);
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn a_session_keeps_no_room_for_what_it_has_forgotten() {
        let test = || async {
            let held = Memory::new(&Budgets::default()).sessions.hold_anyway(0);
            let partitions = IndexMap::with_capacity(60_000);
            let mut session = Session { held, partitions, first: 0, why_first: WhyFirst::AsBefore };
            let forgotten = wire::kafka::fetch::ForgottenTopic { partitions: vec![0], ..Default::default() };
            let request = FetchRequest { forgotten_topics_data: vec![forgotten], ..Default::default() };
            assert!(session.update(&request, Vec::new()).await);
            assert_eq!(session.partitions.capacity(), 0);
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn a_partition_that_was_left_out_between_two_others_is_first_in_the_next_answer() {
        let key = |partition| FetchKey { name: Str::default(), topic_id: Uuid::ZERO, partition };
        let spec =
            FetchSpec { fetch_offset: 0, bytes_max: 9, current_leader_epoch: -1, last_fetched_epoch: -1 };
        // Bytes and high watermark of each partition.
        let first_after = |answers: [(usize, i64); 3]| {
            let partitions =
                (0..3).map(|index| (key(index), Cached { spec, high_watermark: 0, log_start_offset: 0 }));
            let held = Memory::new(&Budgets::default()).sessions.hold_anyway(0);
            let mut session =
                Session { held, partitions: partitions.collect(), first: 0, why_first: WhyFirst::AsBefore };
            for (index, (len, high_watermark)) in (0..).zip(answers) {
                let records = wire::kafka::Records::External { len, id: 0 };
                session
                    .has_news(&key(index), &PartitionData { high_watermark, records, ..Default::default() });
            }
            session.at(0).unwrap().0.partition
        };
        assert_eq!(first_after([(9, 1), (0, 1), (9, 1)]), 1);
        assert_eq!(first_after([(9, 1), (0, 0), (9, 1)]), 0, "it has nothing");
        assert_eq!(
            first_after([(0, 1), (9, 1), (0, 1)]),
            2,
            "who gives nothing although he is first does not stay so"
        );
    }
}
