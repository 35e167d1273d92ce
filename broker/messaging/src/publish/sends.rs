//! The messages of a transaction between its commit and their queues.
//!
//! They are packed into chunks, each of which has one batch for each of its targets. A message is in its chunk once,
//! however many queues it goes to. The batches of a chunk have their own producer epoch, so any shard can repeat them.
#![allow(missing_docs, reason = "the rkyv derives generate undocumented types")]

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::rc::Rc;
use std::sync::Arc;

use broker_ledger::{Budget, Charge, Owner};
use broker_metadata::messaging::arguments;
use broker_metadata::messaging::queue::{QueueDefinition, QueueStorage};
use broker_metrics::discards::{Reason, Resource};
use broker_server::append::transfer;
use broker_server::join::join_all;
use broker_server::namespaces::{self, Subject};
use broker_shard::validate::Rejection;
use bytes::Bytes;
use reactor::injected_bugs::{InjectedBug, is_injected};
use rkyv::{Archive, Deserialize, Serialize};
use smallvec::SmallVec;
use wire::amqp::Exception;
use wire::kafka::batch_builder::{BatchBuilder, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::record_validation::RecordViolation;
use wire::kafka::{ErrorCode, Str, Uuid};

use super::confirms::Origin;
use super::copies::NoSink;
use super::outbox::Target;
use super::sender::{Destinations, Placement, Routes, Sender};
use super::{Publisher, batch};
use crate::consume::retry::{Backoff, not_found};
use crate::limits::{
    COMMIT_BATCHES_BYTES_MAX, COPY_OVERHEAD_BYTES, PUBLISH_TIMEOUT, STORE_RETRY_DELAY,
    TRANSACTION_CHUNK_BYTES_MAX, UNQUEUED_RETRY_DELAY, UNQUEUED_WAIT_MAX,
};
use crate::store::{StoreError, rejects_publishes};
use crate::topology::QueuePart;
use crate::transaction::protocol::{CommitId, Demand, Request, Response, Step};
use crate::transaction::rejection;
use crate::{DuplicateId, Message, Messaging, Topology};

/// The bytes that a chunk needs for each copy of a message.
const COPY_BYTES: usize = 32;

/// One chunk of a transaction. Its layout is part of the data format.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub(crate) struct Sends {
    /// The producer ID and epoch of the batches.
    pub(crate) id: CommitId,
    vhost: String,
    timestamp_ms: i64,
    messages: Vec<(Message, Option<DuplicateId>)>,
    batches: Vec<Copies>,
    /// The indexes of the messages for MQTT subscribers.
    for_mqtt: Vec<u32>,
    /// The indexes of the direct replies.
    replies: Vec<u32>,
}

/// The messages of a chunk for one target.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
struct Copies {
    /// The topic and the partition, if the target is an `x-source`.
    source: Option<([u8; 16], i32)>,
    /// The ID of a queue and the index of its message, for each record.
    records: Vec<([u8; 16], u32)>,
}

/// A queue for which a committed transaction waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Obstacle {
    pub(crate) part: QueuePart,
    pub(crate) cause: StoreError,
}

/// Packs the messages of one commit.
pub(crate) struct Packer<'a> {
    publisher: &'a Publisher,
    next: CommitId,
    pub(crate) totals: Totals,
}

/// The messages of a whole transaction, by target.
#[derive(Default)]
pub(crate) struct Totals(BTreeMap<Target, Total>);

struct Total {
    queue: Arc<QueueDefinition>,
    demand: Demand,
    /// Whether a message is addressed to the queue itself, and not to an exchange to which it subscribes.
    is_addressed: bool,
}

impl Publisher {
    pub(crate) fn messaging(&self) -> &Rc<Messaging> {
        &self.sender.messaging
    }

    /// Checks the messages of a transaction, and charges them to the client's quotas. Returns once those allow them, and
    /// the publisher's earlier messages have their results.
    pub(crate) async fn admit(&self, sends: &[(&Routes, &Message)]) -> Result<(), Exception> {
        for (routes, message) in sends {
            routes.check_size(message)?;
            if !self.is_ready() {
                Box::pin(self.ready()).await;
            }
            self.charge_quotas(message);
            reactor::yield_if_needed().await;
        }
        self.flush().await;
        if sends.iter().any(|(routes, _)| routes.needs_space())
            && namespaces::is_full(&self.messaging().context, Subject::Vhost(&self.client.vhost))
        {
            return Err(rejection("the namespace exceeds its storage quota"));
        }
        Ok(())
    }

    /// Checks that the queue which a message names exists, and that the queues to which it was routed earlier still do. A
    /// subscriber may have left, and so may a requester whose reply queue has a server-chosen name.
    pub fn check_queues(&self, routes: &Routes, message: &Message) -> Result<(), Exception> {
        if message.exchange.is_empty() && routes.drops_message() && !message.routing_key.starts_with(b"amq.")
        {
            return Err(arguments::Subject::queue(&self.client.vhost, &message.routing_key()).not_found());
        }
        let topology = self.messaging().topology();
        let may_leave = |queue: &QueueDefinition| may_leave(queue, message.exchange.is_empty());
        let deleted = routes.queues().find(|it| topology.queue_by_id(&it.id).is_none() && !may_leave(it));
        deleted.map_or(Ok(()), |queue| Err(not_found(queue)))
    }

    /// Sends messages through the outboxes, without confirms to the sink. Returns whether all of them are stored.
    pub(crate) async fn send_separately(&self, sends: &[(&Routes, &Message)]) -> bool {
        let sender = Sender::new(self.messaging(), &self.client.owner, Origin::Client, Rc::new(NoSink));
        for (routes, message) in sends {
            sender.ready().await;
            sender.confirms.ignores_temporary_queues.set(!message.exchange.is_empty());
            sender.send(routes, message);
            reactor::yield_if_needed().await;
        }
        sender.confirms.flush().await;
        sender.confirms.last_failed.get() == 0
    }
}

impl<'a> Packer<'a> {
    pub(crate) fn new(publisher: &'a Publisher, id: CommitId) -> Self {
        Self { publisher, next: id, totals: Totals::default() }
    }

    /// Returns the first epoch that no chunk has.
    pub(crate) fn next_epoch(&self) -> i16 {
        self.next.epoch
    }

    /// Packs the next messages, or returns `None` if none of the remaining ones has a destination.
    ///
    /// # Errors
    /// Fails if the topic of an `x-source` would reject one of them.
    pub(crate) async fn next_chunk<'m>(
        &mut self,
        sends: &mut Peekable<impl Iterator<Item = (&'m Routes, &'m Message)>>,
    ) -> Result<Option<Sends>, Exception> {
        let sender = &self.publisher.sender;
        let mut chunk = Sends {
            id: self.next,
            vhost: self.publisher.client.vhost.to_string(),
            timestamp_ms: reactor::wall_clock_ms(),
            messages: Vec::new(),
            batches: Vec::new(),
            for_mqtt: Vec::new(),
            replies: Vec::new(),
        };
        // The index of each target's batch, and an upper bound on its size if its topic has a limit.
        let (mut batches, mut bytes) = (BTreeMap::<Target, (usize, usize)>::new(), 0);
        while let Some(&(routes, message)) = sends.peek() {
            let Some(to) = routes.destinations().filter(|it| it.has_any()) else {
                sends.next();
                continue;
            };
            let targets: SmallVec<[_; 1]> = to
                .queues
                .iter()
                .map(|(queue, placement)| sender.target_of(queue, placement, message))
                .collect();
            let record_bytes = batch::record_bytes_max(message);
            let fits = |(target, (_, placement)): (&Target, &(_, Placement))| match placement {
                Placement::Partitioned { batch_bytes_max, .. } => {
                    batches.get(target).is_none_or(|(_, used)| used + record_bytes <= *batch_bytes_max)
                }
                Placement::Fixed(_) => true,
            };
            bytes += weight(message) + targets.len() * COPY_BYTES;
            let has_room =
                bytes <= TRANSACTION_CHUNK_BYTES_MAX.count() && targets.iter().zip(&to.queues).all(fits);
            if !has_room && !chunk.messages.is_empty() {
                break;
            }
            let original = chunk.add(message.clone());
            chunk.for_mqtt.extend(to.mqtt_vhost.as_ref().map(|_| original));
            chunk.replies.extend(to.reply_vhost.as_ref().map(|_| original));
            for (target, (queue, placement)) in targets.into_iter().zip(&to.queues) {
                let edited = sender.edited_copy(queue, placement, to, message);
                bytes += edited.as_ref().map_or(0, weight);
                let index = edited.map_or(original, |edited| chunk.add(edited));
                let (batch, used) = batches.entry(target).or_insert_with(|| (chunk.add_batch(target), 0));
                *used += record_bytes;
                chunk.batches[*batch].records.push((queue.id.0, index));
                self.totals.add(target, queue, message);
            }
            sender.advance_position(message);
            sends.next();
            reactor::yield_if_needed().await;
        }
        if chunk.messages.is_empty() {
            return Ok(None);
        }
        self.next.epoch = self.next.epoch.saturating_add(1);
        for copies in chunk.batches.iter().filter(|copies| copies.source.is_some()) {
            Box::pin(chunk.validate(&sender.messaging, copies)).await?;
        }
        Ok(Some(chunk))
    }
}

impl Totals {
    /// Returns a target that can store an intent, and that no subscriber takes away.
    pub(crate) fn anchor(&self, messaging: &Messaging) -> Option<QueuePart> {
        let topology = messaging.topology();
        // Any of the queues on an `x-source` may stand for its topic.
        let lasting = self.0.iter().filter(|(target, total)| {
            matches!(target, Target::Queue(_)) && !may_leave(&total.queue, total.is_addressed)
        });
        lasting.filter_map(|(target, _)| target.part(&topology)).find(|part| topology.is_resumable(*part))
    }

    /// Returns the parts that may fail the commit, each with its messages and with whether it has a limit for them. Any
    /// subscriber of a topic could otherwise fail its publishers with a temporary queue.
    pub(crate) fn reservations(&self, messaging: &Messaging) -> Vec<(QueuePart, Demand, bool)> {
        let topology = messaging.topology();
        let reservation = |(target, total): (&Target, &Total)| {
            let part = target.part(&topology)?;
            let has_limit = rejects_publishes(&topology.queue_by_id(&Uuid(part.queue))?.settings);
            let may_fail = total.queue.topic().is_some() || (total.is_addressed && has_limit);
            may_fail.then_some((part, total.demand, has_limit))
        };
        self.0.iter().filter_map(reservation).collect()
    }

    fn add(&mut self, target: Target, queue: &Arc<QueueDefinition>, message: &Message) {
        let new = || Total { queue: Arc::clone(queue), demand: Demand::default(), is_addressed: false };
        let total = self.0.entry(target).or_insert_with(new);
        total.demand.messages += 1;
        total.demand.body_bytes += message.body.len() as u64;
        total.is_addressed |= message.exchange.is_empty();
    }
}

impl Sends {
    /// Returns an estimate of the size of the chunk, and of each of its batches.
    pub(crate) fn bytes(&self) -> usize {
        self.messages.iter().map(|(message, _)| weight(message)).sum()
    }

    /// Returns whether a crash cannot leave a part of the chunk in a log.
    pub(crate) fn is_atomic(&self, totals: &Totals) -> bool {
        (self.batches.len() == 1 && !self.has_unqueued())
            || totals.0.values().all(|it| it.queue.topic().is_none())
    }

    pub(crate) fn has_unqueued(&self) -> bool {
        !(self.for_mqtt.is_empty() && self.replies.is_empty())
    }

    /// Passes a chunk of about `bytes` to all of its destinations, and waits for as long as a stored queue needs. It is
    /// loaded for each attempt, so that it takes no memory in between. `load` fails with [`StoreError::Deleted`] if the
    /// chunk is lost. Each failed append is passed to `report`.
    pub(crate) async fn deliver(
        messaging: &Rc<Messaging>,
        bytes: usize,
        load: impl AsyncFn() -> Result<Self, StoreError>,
        report: impl Fn(Obstacle),
    ) {
        let load = async || loop {
            let memory = messaging.pool(Budget::MessagingCopies).charge(&Owner::BROKER, 2 * bytes).await;
            match load().await {
                Ok(chunk) => return Some((chunk, memory)),
                Err(StoreError::Deleted) => return None,
                Err(_) => drop(memory),
            }
            reactor::sleep(STORE_RETRY_DELAY).await;
        };
        let (started, mut backoff) = (reactor::now(), Backoff::default());
        let window = (COMMIT_BATCHES_BYTES_MAX / bytes.max(1)).max(1);
        let mut remaining: Option<Vec<usize>> = None;
        let vhost = loop {
            let Some((chunk, mut memory)) = load().await else { return };
            let pending = remaining.take().unwrap_or_else(|| (0..chunk.batches.len()).collect());
            memory.add((pending.len().clamp(1, window) - 1) * bytes);
            let is_overdue = started.elapsed() >= PUBLISH_TIMEOUT;
            for indexes in pending.chunks(window) {
                let appends = indexes.iter().map(|index| chunk.append(messaging, *index, is_overdue));
                let results = indexes.iter().zip(join_all(appends).await);
                for (index, obstacle) in results.filter_map(|(index, it)| Some((*index, it.err()?))) {
                    remaining.get_or_insert_default().push(index);
                    report(obstacle);
                }
            }
            if remaining.is_none() {
                break chunk.has_unqueued().then(|| Str::from(chunk.vhost.clone()));
            }
            drop((chunk, memory));
            backoff.wait_for_change(messaging).await;
        };
        let Some(vhost) = vhost else { return };
        let owner = messaging.context.shard.ledger.namespace_owner(&vhost);
        let sender = || Sender::new(messaging, &owner, Origin::Client, Rc::new(NoSink));
        let to_mqtt =
            Routes::from(Destinations { mqtt_vhost: Some(vhost.clone()), ..Destinations::default() });
        while !Box::pin(Self::send_unqueued(sender(), &to_mqtt, |chunk| &chunk.for_mqtt, &load)).await {
            reactor::sleep(UNQUEUED_RETRY_DELAY).await;
        }
        let to_requesters =
            Routes::from(Destinations { reply_vhost: Some(vhost), ..Destinations::default() });
        Box::pin(Self::send_unqueued(sender(), &to_requesters, |chunk| &chunk.replies, &load)).await;
    }

    fn add(&mut self, message: Message) -> u32 {
        let id = message.duplicate_id;
        self.messages.push((message, id));
        self.messages.len() as u32 - 1
    }

    fn add_batch(&mut self, target: Target) -> usize {
        let source =
            if let Target::Source(topic, partition) = target { Some((topic.0, partition)) } else { None };
        self.batches.push(Copies { source, records: Vec::new() });
        self.batches.len() - 1
    }

    fn message(&self, index: u32) -> Message {
        let (message, id) = &self.messages[index as usize];
        Message { duplicate_id: *id, ..message.clone() }
    }

    /// Returns a batch and a part through which it can be appended, or `None` if its target has been deleted.
    fn build(&self, topology: &Topology, copies: &Copies) -> Option<(QueuePart, Bytes)> {
        let target = match copies.source {
            Some((topic, partition)) => Target::Source(Uuid(topic), partition),
            None => Target::Queue(Uuid(copies.records.first()?.0)),
        };
        let part = target.part(topology)?;
        let is_new = is_injected(InjectedBug::IntentRepeatedAsNew);
        let id = if is_new {
            self.id.producer ^ i64::from(reactor::random_u64() as u32)
        } else {
            self.id.producer
        };
        let mut builder =
            BatchBuilder::new(Codec::None).producer(Producer { id, epoch: self.id.epoch, base_sequence: 0 });
        for (queue, index) in &copies.records {
            // Other queues may still read the topic of a deleted one.
            let queue =
                topology.queue_by_id(&Uuid(*queue)).or_else(|| topology.queue_by_id(&Uuid(part.queue)))?;
            self.message(*index).push_to(&mut builder, queue, self.timestamp_ms);
        }
        Some((part, builder.build().ok()?))
    }

    /// Applies the rules that the topic of an `x-source` has for the contents of records.
    async fn validate(&self, messaging: &Messaging, copies: &Copies) -> Result<(), Exception> {
        let topology = messaging.topology();
        let topic = copies.source.and_then(|(topic, _)| topology.image.topic_by_id(&Uuid(topic)));
        let topic = topic.filter(|topic| topic.config.hides_records() || topic.config.is_compacted());
        let Some((topic, (_, batch))) = topic.and_then(|it| Some((it, self.build(&topology, copies)?)))
        else {
            return Ok(());
        };
        let prepared = transfer::prepare(&messaging.context, &topic.config, batch).await;
        let Err(Rejection { reason, .. }) = prepared else { return Ok(()) };
        let lacks_key = reason.records().iter().any(|record| record.rule == RecordViolation::KeyMissing);
        let reason =
            if lacks_key { "it is compacted, and needs a key".to_owned() } else { reason.to_string() };
        Err(rejection(format!("topic '{}' has rejected a message: {reason}", topic.name)))
    }

    /// Makes one attempt to append a batch, and fails if it needs another. A subscriber at the bound of its
    /// backlog misses it, as outside a transaction, and so does a temporary queue that fails or `is_overdue`.
    async fn append(
        &self,
        messaging: &Rc<Messaging>,
        index: usize,
        is_overdue: bool,
    ) -> Result<(), Obstacle> {
        let copies = &self.batches[index];
        let Some((part, batch)) = self.build(&messaging.topology(), copies) else { return Ok(()) };
        let has_ids = copies.records.iter().any(|(_, index)| self.messages[*index as usize].1.is_some());
        let request = Request { part, id: self.id, step: Step::Append { batch, has_ids } };
        let cause = match reactor::timeout(PUBLISH_TIMEOUT, request.attempt(messaging)).await {
            Ok(Response::Done) => return Ok(()),
            Ok(Response::Failed(cause)) => cause,
            _ => StoreError::Unavailable,
        };
        let topology = messaging.topology();
        let Some(queue) = topology.queue_by_id(&Uuid(part.queue)) else {
            return Err(Obstacle { part, cause });
        };
        let is_temporary = matches!(queue.storage, QueueStorage::Temporary { .. });
        let reason = match cause {
            // The target has a later batch of this producer, which was sent only once this one was stored.
            StoreError::Failed(code) if code == ErrorCode::InvalidProducerEpoch.code() => return Ok(()),
            StoreError::BacklogLimit => Reason::BacklogLimit,
            StoreError::Full { .. } if is_temporary => Reason::LengthLimit,
            _ if is_temporary && (is_overdue || cause != StoreError::Unavailable) => Reason::SlowSubscriber,
            _ => return Err(Obstacle { part, cause }),
        };
        let resource = Resource::queue(&queue.vhost, &queue.name);
        messaging.context.shard.discards.count(reason, resource, copies.records.len() as u64);
        Ok(())
    }

    /// Sends the messages that `select` lists, and returns whether all of them have arrived. MQTT subscribers can block
    /// the sender for any time, so the chunk is dropped then.
    async fn send_unqueued(
        sender: Sender,
        routes: &Routes,
        select: fn(&Self) -> &[u32],
        load: &impl AsyncFn() -> Option<(Self, Charge)>,
    ) -> bool {
        let mut sent = 0;
        while let Some((chunk, memory)) = load().await {
            let indexes = select(&chunk);
            while sent < indexes.len() && reactor::timeout(UNQUEUED_WAIT_MAX, sender.ready()).await.is_ok() {
                sender.send(routes, &chunk.message(indexes[sent]));
                sent += 1;
                reactor::yield_if_needed().await;
            }
            if sent == indexes.len() {
                break;
            }
            drop((chunk, memory));
            sender.ready().await;
        }
        sender.confirms.flush().await;
        sender.confirms.last_failed.get() == 0
    }
}

/// Returns whether a queue may end at any time without concern to a publisher, which has not addressed it by name.
fn may_leave(queue: &QueueDefinition, is_addressed: bool) -> bool {
    let is_subscriber =
        queue.is_auto_delete || queue.is_subscription() || queue.settings.expires_ms.is_some();
    queue.topic().is_none() || (is_subscriber && !is_addressed)
}

/// Returns an upper bound on the size of a message in a chunk, and in a batch, whose headers repeat its properties.
fn weight(message: &Message) -> usize {
    2 * COPY_OVERHEAD_BYTES + message.bytes() + 2 * message.properties.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_keeps_its_format() {
        let [exchange, routing_key, properties, body] = ["e", "k", "p", "b"].map(Bytes::from);
        let message = Message { exchange, routing_key, properties, body, ..Message::default() };
        let chunk = Sends {
            id: CommitId { producer: 1, epoch: 2 },
            vhost: "v".to_owned(),
            timestamp_ms: 3,
            messages: vec![(message.clone(), DuplicateId::new(&message, b"id"))],
            batches: vec![Copies { source: Some(([4; 16], 5)), records: vec![([6; 16], 0)] }],
            for_mqtt: vec![7],
            replies: vec![8],
        };
        golden::assert_bytes!("sends", [golden::archive(&chunk)]);
    }
}
