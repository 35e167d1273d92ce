//! Batches of idempotent producers that were refused and have not come again.
//!
//! A client has up to five batches on their way. A partition that knows the producer takes none behind one that is missing. Of a
//! producer that it does not know it takes any, for it may have forgotten it: so when the first batch is refused (a topic of which this
//! shard has not heard yet, a disk that is full for a moment, a check that took too long), the second would be taken as the
//! beginning, and the first has lost its place for good when it comes again. What is noted here stops the second, over the same
//! connection; over another one, clients begin with the first. Not so when leaders change: a node of a cluster refuses each beginning
//! but 0 once, and notes that here.
//!
//! What was stopped is missing itself then. When the first comes again and is given up for good, the second has to come next, not the
//! third.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use reactor::Instant;
use reactor::planted::{Planted, planted};
use storage::Origin;
use storage::types::{ProducerEpoch, ProducerId, Sequence};
use wire::kafka::error_code::ErrorCode;
use wire::kafka::record_batch::BatchHeader;

use super::PartitionId;
use crate::ids::ShardId;
use crate::limits::{REFUSED_BATCHES_KEPT, REFUSED_BATCHES_KEPT_FOR};
use crate::metadata::view::{AskedPartition, TopicRef};
use crate::session::Software;

/// What one connection sends to one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stream {
    /// Where the connection is.
    pub shard: ShardId,
    /// Which one there.
    pub connection: u64,
    /// Where to, hashed. Who finds two alike holds up himself alone.
    partition: u64,
}

impl Stream {
    /// To a partition of this shard.
    pub fn to(partition: PartitionId, (shard, connection): (ShardId, u64)) -> Stream {
        Stream { shard, connection, partition: hash(&partition) }
    }

    /// To what the client named, which may not be known here yet.
    pub fn named(partition: AskedPartition<'_>, (shard, connection): (ShardId, u64)) -> Stream {
        // A request may have one name of 32 KiB for 100,000 partitions. No topic has so long a one.
        let topic = Some(partition.topic)
            .filter(|topic| !matches!(topic, TopicRef::Name(name) if name.len() > usize::from(u8::MAX)));
        Stream { shard, connection, partition: hash(&(topic, partition.index)) }
    }
}

fn hash(of: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    of.hash(&mut hasher);
    hasher.finish()
}

/// What becomes of a batch that is refused as too large.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TooLarge {
    /// Its records have failed.
    #[default]
    GivenUp,
    /// If there are several, they come again in smaller batches, with the same numbers.
    Split,
}

impl TooLarge {
    /// By the client's software.
    pub fn by(software: Software) -> TooLarge {
        if software == Software::Java { TooLarge::Split } else { TooLarge::GivenUp }
    }
}

/// The place of a batch among those of its producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Numbered {
    /// Who wrote it.
    pub producer: ProducerId,
    epoch: ProducerEpoch,
    /// Of its first record.
    pub sequence: Sequence,
    has_several: bool,
}

impl Numbered {
    /// Of a batch, if it is numbered.
    pub fn of(header: &BatchHeader) -> Option<Numbered> {
        let producer = ProducerId(header.producer_id);
        (producer.is_some() && header.base_sequence >= 0).then_some(Numbered {
            producer,
            epoch: ProducerEpoch(header.producer_epoch),
            sequence: Sequence(header.base_sequence),
            has_several: header.last_offset_delta > 0,
        })
    }

    /// Of a batch that was not looked at yet.
    pub fn peek(records: &[u8]) -> Option<Numbered> {
        BatchHeader::peek(records).ok().as_ref().and_then(Numbered::of)
    }

    /// Whether it comes behind `other`, of the same epoch. Sequences begin again at 0 after the largest.
    fn is_behind(&self, other: &Numbered) -> bool {
        let ahead = self.sequence.0.wrapping_sub(other.sequence.0) & i32::MAX;
        self.epoch == other.epoch && ahead > 0 && ahead < i32::MAX / 2
    }

    /// Whether clients send its records again when it is refused with this code.
    fn comes_again(&self, code: ErrorCode, too_large: TooLarge) -> bool {
        match code {
            ErrorCode::MessageTooLarge => too_large == TooLarge::Split && self.has_several,
            other => other.is_retriable(),
        }
    }
}

/// A refused batch, and until when others may come behind it.
#[derive(Clone, Copy)]
struct Noted {
    batch: Numbered,
    /// The first that was stopped behind it.
    stopped: Option<Numbered>,
    until: Instant,
}

/// Numbers for an address, and for a client's name there: who has one address stands together.
type Client = (usize, usize);

fn client(origin: Origin) -> Client {
    let (name, address) = origin.client();
    (address, name)
}

/// What is known of one client: a name at an address.
#[derive(Default)]
struct OfClient {
    noted: BTreeMap<(Stream, ProducerId), Noted>,
    /// Some were forgotten for want of room: until when others may come behind these.
    forgot_until: Option<Instant>,
}

/// The first refused batch of each producer, for as long as others may come behind it.
#[derive(Default)]
pub struct RefusedBatches {
    by_client: RefCell<BTreeMap<Client, OfClient>>,
    count: Cell<usize>,
    /// When none of it counts any more.
    until: Cell<Option<Instant>>,
}

impl RefusedBatches {
    /// Whether nothing needs to be looked up.
    pub fn is_empty(&self) -> bool {
        let Some(until) = self.until.get() else { return true };
        if until > reactor::now() {
            return false;
        }
        self.by_client.take();
        self.count.set(0);
        self.until.set(None);
        true
    }

    /// Whether a batch comes behind a refused one, and so is refused too. It may itself be the refused one, come again.
    pub fn stops(&self, (origin, stream): (Origin, Stream), batch: &Numbered) -> bool {
        if planted(Planted::RefusedOvertaken) {
            return false;
        }
        let mut all = self.by_client.borrow_mut();
        let of_client = all.get_mut(&client(origin));
        let known = of_client.and_then(|known| known.noted.get_mut(&(stream, batch.producer)));
        let Some(known) = known.filter(|known| batch.is_behind(&known.batch)) else { return false };
        if known.until <= reactor::now() {
            return false;
        }
        if known.stopped.is_none_or(|first| first.is_behind(batch)) {
            known.stopped = Some(*batch);
        }
        true
    }

    /// Whether a batch of the same producer and epoch was refused, after this time if there is one, and has not come again.
    pub fn has_noted(
        &self,
        (origin, stream): (Origin, Stream),
        batch: &Numbered,
        after: Option<Instant>,
    ) -> bool {
        let all = self.by_client.borrow();
        let known = all
            .get(&client(origin))
            .and_then(|known| known.noted.get(&(stream, batch.producer)))
            .filter(|known| known.batch.epoch == batch.epoch);
        known.is_some_and(|known| {
            known.until > reactor::now()
                && after.is_none_or(|after| known.until > after + REFUSED_BATCHES_KEPT_FOR)
        })
    }

    /// Whether some that were refused lately of this client are not known any more: there were too many.
    pub fn has_forgotten(&self, origin: Origin) -> bool {
        if self.is_empty() || planted(Planted::RefusedOvertaken) {
            return false;
        }
        let all = self.by_client.borrow();
        let until = all.get(&client(origin)).and_then(|known| known.forgot_until);
        until.is_some_and(|until| until > reactor::now())
    }

    /// Notes a batch that was refused with this code. One that no client sends again leaves no gap: its records are told to have failed,
    /// whatever is stored behind them, and there are clients that go on with the next number.
    pub fn note(&self, from: (Origin, Stream), batch: Numbered, (code, too_large): (ErrorCode, TooLarge)) {
        if !batch.comes_again(code, too_large) {
            return self.has_passed(from, &batch);
        }
        if self.stops(from, &batch) {
            return;
        }
        let (origin, stream) = from;
        let until = reactor::now() + REFUSED_BATCHES_KEPT_FOR;
        self.until.set(self.until.get().max(Some(until)));
        let (client, key) = (client(origin), (stream, batch.producer));
        if let Some(known) =
            self.by_client.borrow_mut().get_mut(&client).and_then(|known| known.noted.get_mut(&key))
        {
            let stopped = known.stopped.filter(|first| first.is_behind(&batch));
            *known = Noted { batch, stopped, until };
            return;
        }
        if self.count.get() >= REFUSED_BATCHES_KEPT.count() {
            self.make_room();
        }
        let noted = Noted { batch, stopped: None, until };
        self.by_client.borrow_mut().entry(client).or_default().noted.insert(key, noted);
        self.count.set(self.count.get() + 1);
    }

    /// Forgets what does not count any more of the client that has most, or all of it. Of the address that has most: one that gives itself
    /// many names takes no room of others.
    fn make_room(&self) {
        let (now, mut all) = (reactor::now(), self.by_client.borrow_mut());
        all.retain(|_, known| !known.noted.is_empty() || known.forgot_until.is_some_and(|until| until > now));
        let mut most = (0, 0);
        let mut of_address = (0, 0);
        for ((address, _), known) in &*all {
            let before = if of_address.0 == *address { of_address.1 } else { 0 };
            of_address = (*address, before + known.noted.len());
            most = if of_address.1 > most.1 { of_address } else { most };
        }
        let of_most = all.range_mut((most.0, 0)..=(most.0, usize::MAX)).map(|(_, known)| known);
        let Some(most) = of_most.max_by_key(|known| known.noted.len()) else { return };
        let before = most.noted.len();
        most.noted.retain(|_, noted| noted.until > now);
        if most.noted.len() > before / 2 {
            most.noted.clear();
            most.forgot_until = Some(now + REFUSED_BATCHES_KEPT_FOR);
            self.until.set(self.until.get().max(most.forgot_until));
        }
        self.count.set(self.count.get() - (before - most.noted.len()));
    }

    /// Notes that a batch was taken, or is given up: what comes behind it does not wait for it, but for the first that it has stopped.
    pub fn has_passed(&self, (origin, stream): (Origin, Stream), batch: &Numbered) {
        let mut all = self.by_client.borrow_mut();
        let Some(known) = all.get_mut(&client(origin)) else { return };
        let key = (stream, batch.producer);
        let Some(refused) = known.noted.get_mut(&key).filter(|refused| !batch.is_behind(&refused.batch))
        else {
            return;
        };
        if let Some(next) = refused.stopped.take_if(|next| next.is_behind(batch)) {
            refused.batch = next;
            return;
        }
        drop(all);
        self.forget((origin, stream), batch.producer);
    }

    /// Nothing of this producer is stopped any more.
    pub fn forget(&self, (origin, stream): (Origin, Stream), producer: ProducerId) {
        let mut all = self.by_client.borrow_mut();
        let Some(known) = all.get_mut(&client(origin)) else { return };
        self.count.set(self.count.get() - usize::from(known.noted.remove(&(stream, producer)).is_some()));
        if known.noted.is_empty() && known.forgot_until.is_none() {
            all.remove(&client(origin));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AGAIN: (ErrorCode, TooLarge) = (ErrorCode::KafkaStorageError, TooLarge::GivenUp);

    fn stream(connection: u64) -> (Origin, Stream) {
        let partition = PartitionId { topic: wire::kafka::types::Uuid::ZERO, index: 0 };
        (Origin::new([1, connection, 2]), Stream::to(partition, (ShardId(0), connection)))
    }

    fn batch(producer: i64, epoch: i16, sequence: i32) -> Numbered {
        let (producer, epoch) = (ProducerId(producer), ProducerEpoch(epoch));
        Numbered { producer, epoch, sequence: Sequence(sequence), has_several: true }
    }

    #[test]
    fn what_is_behind_a_refused_batch_waits_until_that_comes_again() {
        let refused = RefusedBatches::default();
        refused.note(stream(1), batch(7, 0, 0), AGAIN);
        refused.note(stream(1), batch(7, 0, 3), AGAIN);
        assert!(!refused.stops(stream(1), &batch(7, 0, 0)), "it comes again");
        assert!(refused.stops(stream(1), &batch(7, 0, 1)));
        assert!(!refused.stops(stream(1), &batch(7, 1, 0)), "it begins anew");
        assert!(!refused.stops(stream(1), &batch(8, 0, 1)), "another producer");
        assert!(!refused.stops(stream(2), &batch(7, 0, 1)), "another connection");
        refused.has_passed(stream(1), &batch(7, 0, 0));
        assert!(!refused.stops(stream(1), &batch(7, 0, 1)));
        refused.note(stream(1), batch(7, 0, i32::MAX), AGAIN);
        assert!(refused.stops(stream(1), &batch(7, 0, 0)), "sequences begin again");
    }

    #[test]
    fn one_that_is_given_up_stops_nobody() {
        let refused = RefusedBatches::default();
        let too_large = (ErrorCode::MessageTooLarge, TooLarge::by(Software::named("librdkafka")));
        refused.note(stream(1), batch(7, 0, 0), too_large);
        assert!(!refused.stops(stream(1), &batch(7, 0, 1)));
        assert!(refused.is_empty());
        refused.note(stream(1), batch(7, 0, 0), AGAIN);
        assert!(refused.stops(stream(1), &batch(7, 0, 1)));
        refused.note(stream(1), batch(7, 0, 0), too_large);
        assert!(!refused.stops(stream(1), &batch(7, 0, 1)), "it came again, and is given up now");
    }

    #[test]
    fn what_was_stopped_is_next_when_the_first_is_given_up() {
        let refused = RefusedBatches::default();
        refused.note(stream(1), batch(7, 0, 0), AGAIN);
        assert!([9, 14].map(|sequence| refused.stops(stream(1), &batch(7, 0, sequence))) == [true; 2]);
        refused.note(stream(1), batch(7, 0, 0), (ErrorCode::MessageTooLarge, TooLarge::GivenUp));
        assert!([14, 9].map(|sequence| refused.stops(stream(1), &batch(7, 0, sequence))) == [true, false]);
        refused.has_passed(stream(1), &batch(7, 0, 9));
        assert!(!refused.stops(stream(1), &batch(7, 0, 14)));
        refused.has_passed(stream(1), &batch(7, 0, 14));
        assert!(refused.by_client.borrow().is_empty());
    }

    #[test]
    fn what_java_splits_comes_again_unless_it_is_one_record() {
        let refused = RefusedBatches::default();
        let too_large = (ErrorCode::MessageTooLarge, TooLarge::by(Software::named("apache-kafka-java")));
        refused.note(stream(1), batch(7, 0, 0), too_large);
        assert!(refused.stops(stream(1), &batch(7, 0, 1)));
        refused.note(stream(1), Numbered { has_several: false, ..batch(7, 0, 0) }, too_large);
        assert!(!refused.stops(stream(1), &batch(7, 0, 1)));
    }

    #[test]
    fn an_address_with_many_names_takes_no_room_of_another() {
        let refused = RefusedBatches::default();
        let partition = PartitionId { topic: wire::kafka::types::Uuid::ZERO, index: 0 };
        let from = |address, name| (Origin::new([1, name, address]), Stream::to(partition, (ShardId(0), 1)));
        for producer in 1..10 {
            refused.note(from(2, 1), batch(producer, 0, 0), AGAIN);
        }
        for producer in 0..2 * REFUSED_BATCHES_KEPT.get() {
            refused.note(from(1, producer / 8 % 1_000), batch(100 + producer as i64, 0, 0), AGAIN);
        }
        assert!(!refused.has_forgotten(from(2, 1).0) && refused.stops(from(2, 1), &batch(9, 0, 1)));
    }

    #[test]
    fn a_client_whose_batches_have_passed_takes_no_memory() {
        let refused = RefusedBatches::default();
        refused.note(stream(1), batch(7, 0, 0), AGAIN);
        refused.has_passed(stream(1), &batch(7, 0, 0));
        assert!(refused.by_client.borrow().is_empty());
    }

    #[test]
    fn of_very_many_it_is_known_that_some_of_the_same_client_were_forgotten() {
        let refused = RefusedBatches::default();
        refused.note(stream(2), batch(1, 0, 0), AGAIN);
        for _ in 0..2 {
            for producer in 1..REFUSED_BATCHES_KEPT.get() as i64 {
                refused.note(stream(1), batch(producer, 0, 0), AGAIN);
            }
            assert!(!refused.has_forgotten(stream(1).0), "one that is tried again takes no more room");
        }
        refused.note(stream(1), batch(0, 0, 0), AGAIN);
        assert!(refused.has_forgotten(stream(1).0) && !refused.has_forgotten(stream(2).0));
        assert!(!refused.stops(stream(1), &batch(1, 0, 1)));
        assert!(refused.stops(stream(1), &batch(0, 0, 1)));
        assert!(refused.stops(stream(2), &batch(1, 0, 1)));
    }
}
