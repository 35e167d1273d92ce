//! Tracks rejected batches of idempotent producers until they are retried, to preserve ordering.
//!
//! A client has up to five batches in flight. A partition that knows the producer rejects any batch that
//! follows a gap. For an unknown producer it accepts any sequence number, because the producer's state may
//! have expired. The first batch can fail for a transient reason: the shard does not know the topic yet, the
//! disk is briefly full, or validation timed out. The second batch would then be accepted as the start of the
//! sequence, and the retry of the first could never be stored in order.
//!
//! An entry here blocks the second batch on the same connection. On a new connection, clients resend from the
//! first batch. That does not hold across leader changes, so a cluster node rejects any nonzero starting
//! sequence once, and records that here too.
//!
//! A blocked batch is then missing as well. If the retry of the first batch fails permanently, the second
//! batch must come next, not the third.
//!
//! Entries end with their topic. A producer continues its sequence in a new topic of the same name, and never
//! retries a batch that another leader of the old topic has accepted.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use broker_config::ids::ShardId;
use broker_metadata::session::ClientSoftware;
use broker_metadata::view::{PartitionAccess, TopicRef};
use reactor::Instant;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;
use storage::types::{ProducerEpoch, ProducerId, Sequence};
use wire::kafka::error_code::ErrorCode;
use wire::kafka::record_batch::BatchHeader;

use super::PartitionId;
use crate::limits::{REJECTED_BATCH_TTL, REJECTED_BATCHES_MAX};

/// Identifies the batches that one connection sends to one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProduceStream {
    /// The shard that serves the connection.
    pub shard: ShardId,
    /// The connection's ID on that shard.
    pub connection: u64,
    /// A hash of the topic's name or ID. A collision only delays the same connection.
    topic: u64,
    index: i32,
}

impl ProduceStream {
    /// Returns the stream to a partition that is known by its ID.
    pub fn by_id(partition: PartitionId, (shard, connection): (ShardId, u64)) -> ProduceStream {
        ProduceStream { shard, connection, topic: hash(&partition.topic), index: partition.index }
    }

    /// Returns the stream to a partition as the request names it, which this shard may not know yet.
    pub fn by_name(partition: PartitionAccess<'_>, (shard, connection): (ShardId, u64)) -> ProduceStream {
        // Do not hash invalid long names: a request could pair one 32 KiB name with 100,000 partitions.
        let topic = Some(partition.topic)
            .filter(|topic| !matches!(topic, TopicRef::Name(name) if name.len() > usize::from(u8::MAX)));
        ProduceStream { shard, connection, topic: hash(&topic), index: partition.index }
    }
}

fn hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// What a client does with a batch that is rejected as too large.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OversizePolicy {
    /// The client fails the batch's records.
    #[default]
    Fail,
    /// If the batch has several records, the client splits it and resends them with the same sequence
    /// numbers.
    Split,
}

impl OversizePolicy {
    /// Returns the policy of the given client library.
    pub fn for_client(software: ClientSoftware) -> OversizePolicy {
        if software == ClientSoftware::Java { OversizePolicy::Split } else { OversizePolicy::Fail }
    }
}

/// The position of a batch in its producer's sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchSequence {
    /// The producer ID.
    pub producer: ProducerId,
    epoch: ProducerEpoch,
    /// The sequence number of the batch's first record.
    pub sequence: Sequence,
    has_multiple_records: bool,
}

impl BatchSequence {
    /// Extracts the sequence from a batch header. Returns `None` if the producer is not idempotent.
    pub fn from_header(header: &BatchHeader) -> Option<BatchSequence> {
        let producer = ProducerId(header.producer_id);
        (producer.is_some() && header.base_sequence >= 0).then_some(BatchSequence {
            producer,
            epoch: ProducerEpoch(header.producer_epoch),
            sequence: Sequence(header.base_sequence),
            has_multiple_records: header.last_offset_delta > 0,
        })
    }

    /// Extracts the sequence from a batch that has not been validated yet.
    pub fn peek(records: &[u8]) -> Option<BatchSequence> {
        BatchHeader::peek(records).ok().as_ref().and_then(BatchSequence::from_header)
    }

    /// Returns whether this batch follows `other` in the same producer epoch. Sequence numbers wrap around to
    /// 0.
    fn follows(&self, other: &BatchSequence) -> bool {
        let ahead = self.sequence.0.wrapping_sub(other.sequence.0) & i32::MAX;
        self.epoch == other.epoch && ahead > 0 && ahead < i32::MAX / 2
    }

    /// Returns whether clients resend the batch's records after a rejection with `code`.
    fn will_be_retried(&self, code: ErrorCode, oversize_policy: OversizePolicy) -> bool {
        match code {
            ErrorCode::MessageTooLarge => {
                oversize_policy == OversizePolicy::Split && self.has_multiple_records
            }
            other => other.is_retriable(),
        }
    }
}

/// A rejected batch, and how long it blocks its successors.
#[derive(Clone, Copy)]
struct RejectedEntry {
    batch: BatchSequence,
    /// The earliest batch that was blocked behind it.
    first_blocked: Option<BatchSequence>,
    expires_at: Instant,
}

/// The hashes of a client's address and ID, in that order, so that the clients of one address sort together.
type Client = (usize, usize);

fn client(client_key: ClientKey) -> Client {
    let (name, address) = client_key.client_buckets();
    (address, name)
}

/// The rejected batches of one client, which is identified by its address and client ID.
#[derive(Default)]
struct ClientEntries {
    entries: BTreeMap<(ProduceStream, ProducerId), RejectedEntry>,
    /// If entries were evicted to make space, the time until which their successors may still arrive.
    evicted_until: Option<Instant>,
}

/// The first rejected batch of each producer, kept for as long as its successors may still arrive.
#[derive(Default)]
pub struct RejectedBatches {
    by_client: RefCell<BTreeMap<Client, ClientEntries>>,
    count: Cell<usize>,
    /// When the last entry expires.
    expires_at: Cell<Option<Instant>>,
}

/// The entries of a partition that moves to another shard, and the evictions that may have affected it.
pub struct ReleasedRejections(Vec<(Client, ClientEntries)>);

impl RejectedBatches {
    /// Returns whether there are no live entries, so that lookups can be skipped. Clears the table if
    /// everything has expired.
    pub fn is_empty(&self) -> bool {
        let Some(expires_at) = self.expires_at.get() else { return true };
        if expires_at > reactor::now() {
            return false;
        }
        self.by_client.take();
        self.count.set(0);
        self.expires_at.set(None);
        true
    }

    /// Returns whether `batch` follows a rejected batch and must therefore be rejected too. The retry of the
    /// rejected batch itself is not blocked.
    pub fn blocks(&self, (client_key, stream): (ClientKey, ProduceStream), batch: &BatchSequence) -> bool {
        if is_injected(InjectedBug::RejectedBatchOvertaken) {
            return false;
        }
        let mut clients = self.by_client.borrow_mut();
        let client_entries = clients.get_mut(&client(client_key));
        let entry = client_entries.and_then(|entry| entry.entries.get_mut(&(stream, batch.producer)));
        let Some(entry) = entry.filter(|entry| batch.follows(&entry.batch)) else { return false };
        if entry.expires_at <= reactor::now() {
            return false;
        }
        if entry.first_blocked.is_none_or(|first| first.follows(batch)) {
            entry.first_blocked = Some(*batch);
        }
        true
    }

    /// Returns whether a batch with the same producer and epoch was rejected and has not been retried. If
    /// `after` is given, only later rejections count.
    pub fn contains(
        &self,
        (client_key, stream): (ClientKey, ProduceStream),
        batch: &BatchSequence,
        after: Option<Instant>,
    ) -> bool {
        let clients = self.by_client.borrow();
        let entry = clients
            .get(&client(client_key))
            .and_then(|entry| entry.entries.get(&(stream, batch.producer)))
            .filter(|entry| entry.batch.epoch == batch.epoch);
        entry.is_some_and(|entry| {
            entry.expires_at > reactor::now()
                && after.is_none_or(|after| entry.expires_at > after + REJECTED_BATCH_TTL)
        })
    }

    /// Returns whether recent entries of this client were evicted because the table was full.
    pub fn has_evicted(&self, client_key: ClientKey) -> bool {
        if self.is_empty() || is_injected(InjectedBug::RejectedBatchOvertaken) {
            return false;
        }
        let clients = self.by_client.borrow();
        let expires_at = clients.get(&client(client_key)).and_then(|entry| entry.evicted_until);
        expires_at.is_some_and(|expires_at| expires_at > reactor::now())
    }

    /// Records that `batch` was rejected with `code`.
    ///
    /// A batch that will not be retried blocks nothing. Its records are reported as failed regardless of what
    /// is stored after them, and some clients continue with the next sequence number.
    pub fn record(
        &self,
        source: (ClientKey, ProduceStream),
        batch: BatchSequence,
        (code, oversize_policy): (ErrorCode, OversizePolicy),
    ) {
        if !batch.will_be_retried(code, oversize_policy) {
            return self.resolve(source, &batch);
        }
        if self.blocks(source, &batch) {
            return;
        }
        let (client_key, stream) = source;
        let expires_at = reactor::now() + REJECTED_BATCH_TTL;
        self.expires_at.set(self.expires_at.get().max(Some(expires_at)));
        let (client, key) = (client(client_key), (stream, batch.producer));
        if let Some(entry) =
            self.by_client.borrow_mut().get_mut(&client).and_then(|entry| entry.entries.get_mut(&key))
        {
            let first_blocked = entry.first_blocked.filter(|first| first.follows(&batch));
            *entry = RejectedEntry { batch, first_blocked, expires_at };
            return;
        }
        if self.count.get() >= REJECTED_BATCHES_MAX.count() {
            self.evict();
        }
        let entry = RejectedEntry { batch, first_blocked: None, expires_at };
        self.by_client.borrow_mut().entry(client).or_default().entries.insert(key, entry);
        self.count.set(self.count.get() + 1);
    }

    /// Frees space at the expense of the largest client of the largest address, so that an address with many
    /// client IDs cannot displace others. Drops that client's expired entries, or all of them if that frees
    /// less than half.
    fn evict(&self) {
        let (now, mut clients) = (reactor::now(), self.by_client.borrow_mut());
        clients.retain(|_, entry| {
            !entry.entries.is_empty() || entry.evicted_until.is_some_and(|expires_at| expires_at > now)
        });
        let mut largest_address = (0, 0);
        let mut current_address = (0, 0);
        for ((address, _), entry) in &*clients {
            let before = if current_address.0 == *address { current_address.1 } else { 0 };
            current_address = (*address, before + entry.entries.len());
            largest_address =
                if current_address.1 > largest_address.1 { current_address } else { largest_address };
        }
        let candidates = clients
            .range_mut((largest_address.0, 0)..=(largest_address.0, usize::MAX))
            .map(|(_, entry)| entry);
        let Some(victim) = candidates.max_by_key(|entry| entry.entries.len()) else { return };
        let before = victim.entries.len();
        victim.entries.retain(|_, entry| entry.expires_at > now);
        if victim.entries.len() > before / 2 {
            victim.entries.clear();
            victim.evicted_until = Some(now + REJECTED_BATCH_TTL);
            self.expires_at.set(self.expires_at.get().max(victim.evicted_until));
        }
        self.count.set(self.count.get() - (before - victim.entries.len()));
    }

    /// Records that `batch` was accepted or failed permanently. It no longer blocks its successors, but the
    /// first batch that it blocked takes its place.
    pub fn resolve(&self, (client_key, stream): (ClientKey, ProduceStream), batch: &BatchSequence) {
        let mut clients = self.by_client.borrow_mut();
        let Some(entry) = clients.get_mut(&client(client_key)) else { return };
        let key = (stream, batch.producer);
        let Some(rejected) = entry.entries.get_mut(&key).filter(|rejected| !batch.follows(&rejected.batch))
        else {
            return;
        };
        if let Some(next) = rejected.first_blocked.take_if(|next| next.follows(batch)) {
            rejected.batch = next;
            return;
        }
        drop(clients);
        self.remove((client_key, stream), batch.producer);
    }

    /// Removes the entries that refer to the deleted topics by name.
    pub fn on_topics_deleted<'a>(&self, names: impl Iterator<Item = &'a str>) {
        if self.is_empty() {
            return;
        }
        let topics: BTreeSet<u64> = names.map(|name| hash(&Some(TopicRef::Name(name)))).collect();
        let mut clients = self.by_client.borrow_mut();
        clients.retain(|_, client| {
            client.entries.retain(|(stream, _), _| !topics.contains(&stream.topic));
            !client.entries.is_empty() || client.evicted_until.is_some()
        });
        self.count.set(clients.values().map(|client| client.entries.len()).sum());
    }

    /// Removes the entries that this shard has recorded as the owner of `partition`.
    pub(crate) fn release(&self, partition: PartitionId) -> ReleasedRejections {
        let (topic, mut released) = (hash(&partition.topic), Vec::new());
        self.by_client.borrow_mut().retain(|client, kept| {
            let is_moving = |(stream, _): &(ProduceStream, ProducerId), _: &mut RejectedEntry| {
                (stream.topic, stream.index) == (topic, partition.index)
            };
            let entries: BTreeMap<_, _> = kept.entries.extract_if(.., is_moving).collect();
            self.count.set(self.count.get() - entries.len());
            if !entries.is_empty() || kept.evicted_until.is_some() {
                released.push((*client, ClientEntries { entries, evicted_until: kept.evicted_until }));
            }
            !kept.entries.is_empty() || kept.evicted_until.is_some()
        });
        ReleasedRejections(released)
    }

    /// Adds the entries of a partition that has moved to this shard.
    pub(crate) fn adopt(&self, released: ReleasedRejections) {
        for (client, ClientEntries { mut entries, evicted_until }) in released.0 {
            let expires_at = entries.values().map(|entry| entry.expires_at).max().max(evicted_until);
            self.expires_at.set(self.expires_at.get().max(expires_at));
            let mut clients = self.by_client.borrow_mut();
            let kept = clients.entry(client).or_default();
            let before = kept.entries.len();
            kept.entries.append(&mut entries);
            kept.evicted_until = kept.evicted_until.max(evicted_until);
            self.count.set(self.count.get() + kept.entries.len() - before);
        }
        while self.count.get() > REJECTED_BATCHES_MAX.count() {
            self.evict();
        }
    }

    /// Removes the producer's entry, so that none of its batches is blocked.
    pub fn remove(&self, (client_key, stream): (ClientKey, ProduceStream), producer: ProducerId) {
        let mut clients = self.by_client.borrow_mut();
        let Some(entry) = clients.get_mut(&client(client_key)) else { return };
        self.count.set(self.count.get() - usize::from(entry.entries.remove(&(stream, producer)).is_some()));
        if entry.entries.is_empty() && entry.evicted_until.is_none() {
            clients.remove(&client(client_key));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETRIABLE: (ErrorCode, OversizePolicy) = (ErrorCode::KafkaStorageError, OversizePolicy::Fail);

    fn stream(connection: u64) -> (ClientKey, ProduceStream) {
        let partition = PartitionId { topic: wire::kafka::types::Uuid::ZERO, index: 0 };
        (ClientKey::new([1, connection, 2]), ProduceStream::by_id(partition, (ShardId(0), connection)))
    }

    fn batch(producer: i64, epoch: i16, sequence: i32) -> BatchSequence {
        let (producer, epoch) = (ProducerId(producer), ProducerEpoch(epoch));
        BatchSequence { producer, epoch, sequence: Sequence(sequence), has_multiple_records: true }
    }

    #[test]
    fn successors_are_blocked_until_rejected_batch_is_retried() {
        let rejected = RejectedBatches::default();
        rejected.record(stream(1), batch(7, 0, 0), RETRIABLE);
        rejected.record(stream(1), batch(7, 0, 3), RETRIABLE);
        assert!(!rejected.blocks(stream(1), &batch(7, 0, 0)), "the retry must not be blocked");
        assert!(rejected.blocks(stream(1), &batch(7, 0, 1)));
        assert!(!rejected.blocks(stream(1), &batch(7, 1, 0)), "a new producer epoch must not be blocked");
        assert!(!rejected.blocks(stream(1), &batch(8, 0, 1)), "another producer");
        assert!(!rejected.blocks(stream(2), &batch(7, 0, 1)), "another connection");
        rejected.resolve(stream(1), &batch(7, 0, 0));
        assert!(!rejected.blocks(stream(1), &batch(7, 0, 1)));
        rejected.record(stream(1), batch(7, 0, i32::MAX), RETRIABLE);
        assert!(rejected.blocks(stream(1), &batch(7, 0, 0)), "sequence numbers wrap around");
    }

    #[test]
    fn entries_move_with_their_partition() {
        let (source, target) = (RejectedBatches::default(), RejectedBatches::default());
        let moving = PartitionId { topic: wire::kafka::types::Uuid::ZERO, index: 0 };
        let staying =
            (stream(1).0, ProduceStream::by_id(PartitionId { index: 1, ..moving }, (ShardId(0), 1)));
        for key in [stream(1), staying] {
            source.record(key, batch(7, 0, 0), RETRIABLE);
        }
        target.adopt(source.release(moving));
        let blocked = |shard: &RejectedBatches| {
            [stream(1), staying].map(|key| !shard.is_empty() && shard.blocks(key, &batch(7, 0, 1)))
        };
        assert_eq!([&source, &target].map(blocked), [[false, true], [true, false]]);
        assert_eq!((source.count.get(), target.count.get()), (1, 1));
    }

    #[test]
    fn deleting_a_topic_unblocks_only_that_topic() {
        let rejected = RejectedBatches::default();
        let source = |name| {
            let operation = broker_metadata::view::Operation::Write;
            let partition = PartitionAccess { topic: TopicRef::Name(name), index: 0, operation };
            (stream(1).0, ProduceStream::by_name(partition, (ShardId(0), 1)))
        };
        for name in ["deleted", "kept"] {
            rejected.record(source(name), batch(7, 0, 0), RETRIABLE);
        }
        rejected.on_topics_deleted(["deleted"].into_iter());
        assert_eq!(
            ["deleted", "kept"].map(|name| rejected.blocks(source(name), &batch(7, 0, 1))),
            [false, true]
        );
        assert_eq!(rejected.count.get(), 1);
    }

    #[test]
    fn permanently_failed_batch_blocks_nothing() {
        let rejected = RejectedBatches::default();
        let too_large_error =
            (ErrorCode::MessageTooLarge, OversizePolicy::for_client(ClientSoftware::from_name("librdkafka")));
        rejected.record(stream(1), batch(7, 0, 0), too_large_error);
        assert!(!rejected.blocks(stream(1), &batch(7, 0, 1)));
        assert!(rejected.is_empty());
        rejected.record(stream(1), batch(7, 0, 0), RETRIABLE);
        assert!(rejected.blocks(stream(1), &batch(7, 0, 1)));
        rejected.record(stream(1), batch(7, 0, 0), too_large_error);
        assert!(!rejected.blocks(stream(1), &batch(7, 0, 1)), "the retry failed permanently");
    }

    #[test]
    fn first_blocked_batch_takes_over_after_permanent_failure() {
        let rejected = RejectedBatches::default();
        rejected.record(stream(1), batch(7, 0, 0), RETRIABLE);
        assert!([9, 14].map(|sequence| rejected.blocks(stream(1), &batch(7, 0, sequence))) == [true; 2]);
        rejected.record(stream(1), batch(7, 0, 0), (ErrorCode::MessageTooLarge, OversizePolicy::Fail));
        assert!([14, 9].map(|sequence| rejected.blocks(stream(1), &batch(7, 0, sequence))) == [true, false]);
        rejected.resolve(stream(1), &batch(7, 0, 9));
        assert!(!rejected.blocks(stream(1), &batch(7, 0, 14)));
        rejected.resolve(stream(1), &batch(7, 0, 14));
        assert!(rejected.by_client.borrow().is_empty());
    }

    #[test]
    fn oversized_java_batch_blocks_successors_unless_it_has_one_record() {
        let rejected = RejectedBatches::default();
        let too_large_error = (
            ErrorCode::MessageTooLarge,
            OversizePolicy::for_client(ClientSoftware::from_name("apache-kafka-java")),
        );
        rejected.record(stream(1), batch(7, 0, 0), too_large_error);
        assert!(rejected.blocks(stream(1), &batch(7, 0, 1)));
        rejected.record(
            stream(1),
            BatchSequence { has_multiple_records: false, ..batch(7, 0, 0) },
            too_large_error,
        );
        assert!(!rejected.blocks(stream(1), &batch(7, 0, 1)));
    }

    #[test]
    fn address_with_many_client_ids_does_not_evict_other_addresses() {
        let rejected = RejectedBatches::default();
        let partition = PartitionId { topic: wire::kafka::types::Uuid::ZERO, index: 0 };
        let source = |address, name| {
            (ClientKey::new([1, name, address]), ProduceStream::by_id(partition, (ShardId(0), 1)))
        };
        for producer in 1..10 {
            rejected.record(source(2, 1), batch(producer, 0, 0), RETRIABLE);
        }
        for producer in 0..2 * REJECTED_BATCHES_MAX.get() {
            rejected.record(source(1, producer / 8 % 1_000), batch(100 + producer as i64, 0, 0), RETRIABLE);
        }
        assert!(!rejected.has_evicted(source(2, 1).0) && rejected.blocks(source(2, 1), &batch(9, 0, 1)));
    }

    #[test]
    fn client_is_removed_when_its_batches_are_resolved() {
        let rejected = RejectedBatches::default();
        rejected.record(stream(1), batch(7, 0, 0), RETRIABLE);
        rejected.resolve(stream(1), &batch(7, 0, 0));
        assert!(rejected.by_client.borrow().is_empty());
    }

    #[test]
    fn eviction_is_recorded_per_client() {
        let rejected = RejectedBatches::default();
        rejected.record(stream(2), batch(1, 0, 0), RETRIABLE);
        for _ in 0..2 {
            for producer in 1..REJECTED_BATCHES_MAX.get() as i64 {
                rejected.record(stream(1), batch(producer, 0, 0), RETRIABLE);
            }
            assert!(!rejected.has_evicted(stream(1).0), "a repeated rejection must reuse its entry");
        }
        rejected.record(stream(1), batch(0, 0, 0), RETRIABLE);
        assert!(rejected.has_evicted(stream(1).0) && !rejected.has_evicted(stream(2).0));
        assert!(!rejected.blocks(stream(1), &batch(1, 0, 1)));
        assert!(rejected.blocks(stream(1), &batch(0, 0, 1)));
        assert!(rejected.blocks(stream(2), &batch(1, 0, 1)));
    }
}
