//! Sends the messages of all channels of a shard to one queue, one batch at a time.
//!
//! The first message starts a task, which runs as soon as its sender yields, and ends when the outbox is empty. While a
//! batch is in flight, the next one gathers.
//!
//! Each outbox is an idempotent producer with a [`Sequencer`], so its host stores a repeated batch once.
//!
//! A batch that cannot be stored fails after a time, unless it has a message of a publisher without confirms. It is
//! then repeated for as long as that publisher stays connected. The memory of such *stalled* outboxes is counted
//! separately, so that only their own publishers wait for it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use broker_ledger::Budget;
use broker_metadata::messaging::queue::{Overflow, QueueDefinition, QueueStorage};
use broker_metrics::discards::{Reason, Resource};
use broker_server::append::sequencer::{Sequencer, is_producer_error, prefix_of};
use futures_util::future::join_all;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::{Instant, Priority};
use tracing::warn;
use wire::kafka::record_batch::Batch;
use wire::kafka::{ErrorCode, Uuid};

use super::batch::{self, Claims, Entry, PendingBatch, Records};
use super::confirms::{Origin, Outcome};
use super::forwarder;
use super::receiver::{self, Senders};
use crate::dead_letter::{self, DeathReason};
use crate::limits::{PUBLISH_BACKOFF_MAX, PUBLISH_BACKOFF_MIN, PUBLISH_TIMEOUT};
use crate::store::StoreError;
use crate::topology::QueuePart;
use crate::{Message, Messaging, Topology};

/// The outboxes of one shard. An idle one has no task and no buffer. It stays for as long as its target exists, so that
/// the target needs to remember only one producer for it.
#[derive(Default)]
pub(super) struct Outboxes {
    by_target: RefCell<BTreeMap<Key, Rc<Outbox>>>,
    /// The number of outboxes at which the obsolete ones are next removed.
    sweep_at: Cell<usize>,
    /// The number of stalled outboxes of each target that has any.
    stalled: RefCell<BTreeMap<Target, u32>>,
    /// The memory of the stalled outboxes.
    pub(super) stalled_bytes: Cell<usize>,
}

/// Identifies an outbox.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    target: Target,
    /// Forwarded messages have their own outboxes, because a full disk still accepts them.
    origin: Origin,
    /// So do the messages of MQTT clients, because a batch is split if one of its connections has been replaced.
    is_mqtt: bool,
}

/// The place to which an outbox appends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    /// The queue with this ID.
    Queue(Uuid),
    /// A partition of the topic with this ID, on behalf of all queues that name it in `x-source`.
    Source(Uuid, i32),
}

/// The batches for one target.
pub(super) struct Outbox {
    target: Target,
    waiting: RefCell<VecDeque<PendingBatch>>,
    /// The memory that the waiting batches and the one in flight are charged for. The task runs while it is not 0.
    pending_bytes: Cell<usize>,
    /// Whether the batch in flight has had to be repeated.
    is_stalled: Cell<bool>,
    /// The size of the batch in flight, which predicts the size of the next.
    in_flight_bytes: Cell<usize>,
    sequencer: Sequencer,
    /// When the target last stored or rejected a batch.
    last_response: Cell<Instant>,
}

/// The messages at the end of a batch that were not stored.
struct Failure {
    /// The number of messages that precede them.
    stored: u32,
    outcome: Outcome,
    /// The whole batch, if its host has refused one of its stamps.
    fenced: Option<Box<(Batch, Arc<QueueDefinition>)>>,
}

impl Outboxes {
    /// Returns whether an outbox for a queue is stalled.
    pub(super) fn is_stalled(&self, queue: &QueueDefinition) -> bool {
        let targets = match queue.storage {
            QueueStorage::Source(topic) => Target::Source(topic, 0)..=Target::Source(topic, i32::MAX),
            _ => Target::Queue(queue.id)..=Target::Queue(queue.id),
        };
        self.stalled.borrow().range(targets).next().is_some()
    }
}

impl Outbox {
    /// Returns the outbox that takes a message to a target, and creates it if necessary.
    pub(super) fn of(messaging: &Messaging, target: Target, message: &Message, is_mqtt: bool) -> Rc<Self> {
        let origin = if message.forwarded.is_some() { Origin::Broker } else { Origin::Client };
        let Outboxes { by_target, sweep_at, .. } = &messaging.publishing.outboxes;
        let mut by_target = by_target.borrow_mut();
        if by_target.len() > sweep_at.get() {
            let topology = messaging.topology();
            by_target.retain(|Key { target, .. }, outbox| {
                Rc::strong_count(outbox) > 1 || target.part(&topology).is_some()
            });
            sweep_at.set(2 * by_target.len());
        }
        Rc::clone(by_target.entry(Key { target, origin, is_mqtt }).or_insert_with(|| {
            Rc::new(Self {
                target,
                waiting: RefCell::default(),
                pending_bytes: Cell::new(0),
                is_stalled: Cell::new(false),
                in_flight_bytes: Cell::new(0),
                sequencer: Sequencer::default(),
                last_response: Cell::new(reactor::now()),
            })
        }))
    }

    /// Adds a message, and returns the memory that the outbox is now charged for.
    pub(super) fn push(
        self: &Rc<Self>,
        messaging: &Rc<Messaging>,
        entry: &Entry<'_>,
        batch_bytes_max: usize,
    ) -> usize {
        let mut waiting = self.waiting.borrow_mut();
        if let Some(last) = waiting.back_mut().filter(|last| last.has_room(entry.message, batch_bytes_max))
            && last.claims.admits(entry.confirms)
        {
            last.push(entry);
        } else {
            let mut batch = PendingBatch::new(entry, self.in_flight_bytes.take().min(batch_bytes_max));
            batch.push(entry);
            // A fanout starts many outboxes at once, each with a single batch.
            if waiting.capacity() == 0 {
                waiting.reserve_exact(1);
            }
            waiting.push_back(batch);
        }
        if self.pending_bytes.get() == 0 {
            reactor::spawn(Priority::Latency, "amqp-outbox", Rc::clone(self).run(Rc::clone(messaging)))
                .detach();
        }
        self.set_pending_bytes(messaging, self.pending_bytes.get() + entry.charged_bytes);
        self.pending_bytes.get()
    }

    async fn run(self: Rc<Self>, messaging: Rc<Messaging>) {
        let next = || self.waiting.borrow_mut().pop_front();
        while let Some(PendingBatch { records, claims, client, created }) = next() {
            // A batch that waits behind others does not time out while the target makes progress.
            let deadline =
                created.max(self.last_response.get()) + messaging.context.shard.disk_timeout(PUBLISH_TIMEOUT);
            let result = match claims.ordered_sender() {
                Some(sender) if sender.first_failure.get().is_some() => {
                    Err(Failure { stored: 0, outcome: Outcome::Failed, fenced: None })
                }
                sender => {
                    let is_shoveled = sender.is_some_and(|sender| sender.origin == Origin::Client);
                    let (stamps, waiting) = (claims.stamps(), claims.waiting_connections().collect());
                    let (needs_commit, has_ids) = (records.needs_commit, records.has_ids);
                    let senders = Senders { client, stamps, needs_commit, has_ids, waiting };
                    self.deliver(&messaging, records, &senders, deadline, is_shoveled).await
                }
            };
            self.in_flight_bytes.set(0);
            // Bisection finds the replaced MQTT connections, so that the other senders of the batch do not fail.
            if let Err(Failure { fenced: Some(fenced), .. }) = &result
                && let stamps = claims.stamps()
                && stamps.len() > 1
            {
                let (batch, queue) = &**fenced;
                for (records, claims) in
                    claims.split(batch, stamps[stamps.len() / 2], queue).into_iter().rev()
                {
                    self.waiting.borrow_mut().push_front(PendingBatch { records, claims, client, created });
                }
                reactor::yield_if_needed().await;
                continue;
            }

            let bytes = claims.charged_bytes();
            self.set_pending_bytes(&messaging, self.pending_bytes.get() - bytes);
            match result {
                Ok(()) => _ = claims.resolve(0, Outcome::Stored, false),
                Err(failure) => self.report_failure(&messaging, claims, &failure),
            }
            if self.pending_bytes.get() == 0 {
                break;
            }
            reactor::yield_if_needed().await;
        }
        let unsent = self.waiting.take();
        assert!(unsent.is_empty(), "an outbox stops only when it has sent every batch");
    }

    /// Passes a failure to the senders of a batch, and counts the messages of those that ignore it as discarded.
    fn report_failure(&self, messaging: &Messaging, claims: Claims, failure: &Failure) {
        if let Some(fenced) = &failure.fenced {
            messaging.publishing.fenced_messages.update(|count| count + fenced.0.header.record_count as u64);
        }
        let topology = messaging.topology();
        let queue = self.target.part(&topology).and_then(|part| topology.queue_by_id(&Uuid(part.queue)));
        let is_temporary = queue.is_some_and(|queue| matches!(queue.storage, QueueStorage::Temporary { .. }));
        let ignored = claims.resolve(failure.stored, failure.outcome, is_temporary);
        if ignored > 0 && failure.outcome != Outcome::DeadLettered {
            let reason = match failure.outcome {
                Outcome::Rejected => Reason::LengthLimit,
                _ if is_temporary => Reason::SlowSubscriber,
                _ => Reason::NotStored,
            };
            self.count_discards(messaging, reason, ignored);
        }
    }

    /// Sends a batch, and then as much of it as a full queue accepts.
    async fn deliver(
        &self,
        messaging: &Rc<Messaging>,
        records: Records,
        senders: &Senders,
        mut deadline: Instant,
        is_shoveled: bool,
    ) -> Result<(), Failure> {
        let failed = |outcome| Failure { stored: 0, outcome, fenced: None };
        let _memory = match records.expansion_bytes() {
            0 => None,
            bytes => {
                let started = reactor::now();
                let owner = messaging.context.shard.ledger.namespace_owner(&records.queue.vhost);
                let memory = Box::pin(messaging.pool(Budget::MessagingCopies).charge(&owner, bytes)).await;
                deadline = deadline + started.elapsed();
                reactor::yield_if_needed().await;
                Some(memory)
            }
        };
        let producer = || self.sequencer.producer(&messaging.context.shard).ok_or(failed(Outcome::Failed));
        let stamped_queue = (!senders.stamps.is_empty()).then(|| Arc::clone(&records.queue));
        let whole = records.build(producer()?).ok_or(failed(Outcome::Failed))?;
        self.in_flight_bytes.set(whole.bytes.len());
        let (mut batch, mut may_be_stored) = (whole.clone(), false);
        let mut count = whole.header.record_count as u32;
        while count > 0 {
            let Err(error) =
                self.send_with_retries(messaging, batch.clone(), senders, deadline, &mut may_be_stored).await
            else {
                break;
            };
            count = match error {
                StoreError::Deleted | StoreError::BacklogLimit if is_shoveled => {
                    return Err(failed(Outcome::Rejected));
                }
                StoreError::Deleted => return Ok(()),
                StoreError::BacklogLimit => {
                    self.count_discards(messaging, Reason::BacklogLimit, count.into());
                    return Ok(());
                }
                StoreError::SubscriberBehind => return Err(failed(Outcome::Failed)),
                // An earlier attempt may still arrive, so sending a part of it again could duplicate messages.
                StoreError::Full { .. } if may_be_stored => return Err(failed(Outcome::Failed)),
                StoreError::Full { accepts } => accepts.min(count - 1),
                StoreError::Failed(code) if is_producer_error(code) && batch.header.base_sequence > 0 => {
                    count
                }
                StoreError::Failed(code) if code == ErrorCode::FencedInstanceId.code() => {
                    let fenced = stamped_queue.map(|queue| Box::new((whole, queue)));
                    return Err(Failure { fenced, ..failed(Outcome::Invalid) });
                }
                error => return Err(failed(self.give_up(messaging, error))),
            };
            if count > 0 {
                batch = prefix_of(&whole, count, producer()?);
            }
        }
        if count == whole.header.record_count as u32 {
            return Ok(());
        }
        // A shovel repeats its messages, so each attempt would add dead letters.
        if is_shoveled {
            return Err(Failure { stored: count, outcome: Outcome::Rejected, fenced: None });
        }
        Err(Failure { stored: count, outcome: self.reject(messaging, &whole, count), fenced: None })
    }

    /// Repeats a batch until it has a result or the deadline has passed, and advances the producer accordingly. Sets
    /// `may_be_stored` if the result of an attempt is unknown.
    async fn send_with_retries(
        &self,
        messaging: &Rc<Messaging>,
        mut batch: Batch,
        senders: &Senders,
        mut deadline: Instant,
        may_be_stored: &mut bool,
    ) -> Result<(), StoreError> {
        let (mut result, mut backoff) = (Err(StoreError::Unavailable), PUBLISH_BACKOFF_MIN);
        loop {
            if deadline <= reactor::now() {
                if senders.waiting.is_empty() || !Box::pin(self.review(messaging, &senders.waiting)).await {
                    break;
                }
                deadline = reactor::now() + PUBLISH_TIMEOUT;
            }
            let remaining = deadline.since(reactor::now());
            let attempt = reactor::timeout(remaining, self.attempt(messaging, &batch, senders));
            result = attempt.await.unwrap_or(Err(StoreError::Unavailable));
            match result {
                Err(StoreError::Unavailable) => *may_be_stored = true,
                // A leader with a full disk hands its partitions to a replica that has space.
                Err(StoreError::DiskFull)
                    if messaging.context.replica_manager.is_some() || !senders.waiting.is_empty() => {}
                // The forwarder would send the messages again in a new batch.
                Err(StoreError::SubscriberBehind) if *may_be_stored => {}
                _ => {
                    self.last_response.set(reactor::now());
                    break;
                }
            }
            self.set_stalled(messaging, true);
            if is_injected(InjectedBug::RetryWithNewSequence) {
                self.sequencer.reset();
                let Some(producer) = self.sequencer.producer(&messaging.context.shard) else { break };
                let count = batch.header.record_count as u32;
                batch = prefix_of(&batch, count, producer);
            }
            let _ = reactor::timeout(backoff, messaging.topology_changed()).await;
            backoff = PUBLISH_BACKOFF_MAX.min(2 * backoff);
        }
        self.set_stalled(messaging, false);
        match result {
            Ok(()) => self.sequencer.advance(&batch.header),
            Err(StoreError::Failed(code)) => self.sequencer.fail(Some(code)),
            Err(_) => self.sequencer.fail(None),
        }
        result
    }

    fn set_pending_bytes(&self, messaging: &Messaging, bytes: usize) {
        let before = self.pending_bytes.replace(bytes);
        if self.is_stalled.get() {
            messaging.publishing.outboxes.stalled_bytes.update(|stalled| stalled + bytes - before);
        }
    }

    fn set_stalled(&self, messaging: &Messaging, is_stalled: bool) {
        if self.is_stalled.replace(is_stalled) == is_stalled {
            return;
        }
        let Outboxes { stalled, stalled_bytes, .. } = &messaging.publishing.outboxes;
        let (mut stalled, bytes) = (stalled.borrow_mut(), self.pending_bytes.get());
        stalled_bytes.update(|total| if is_stalled { total + bytes } else { total - bytes });
        let count = stalled.entry(self.target).or_default();
        *count = if is_stalled { *count + 1 } else { *count - 1 };
        if *count == 0 {
            stalled.remove(&self.target);
        }
    }

    /// Returns whether any of the `waiting` connections of an overdue batch is still open. If so, fails the overdue
    /// batches behind it that no open connection waits for.
    async fn review(&self, messaging: &Messaging, waiting: &[u64]) -> bool {
        let mut ids: BTreeSet<_> = waiting.iter().copied().collect();
        ids.extend(self.waiting.borrow().iter().flat_map(|batch| batch.claims.waiting_connections()));
        let (connections, checked_at) = (&messaging.context.connections, reactor::now());
        let check = async |id| connections.is_connected(id).await.then_some(id);
        let open: BTreeSet<_> = join_all(ids.into_iter().map(check)).await.into_iter().flatten().collect();
        if !waiting.iter().any(|id| open.contains(id)) {
            return false;
        }
        let (overdue, kept) = self.waiting.take().into_iter().partition(|batch: &PendingBatch| {
            batch.created + PUBLISH_TIMEOUT <= checked_at
                && !batch.claims.waiting_connections().any(|id| open.contains(&id))
        });
        self.waiting.replace(kept);
        for PendingBatch { claims, .. } in overdue {
            self.set_pending_bytes(messaging, self.pending_bytes.get() - claims.charged_bytes());
            self.report_failure(
                messaging,
                claims,
                &Failure { stored: 0, outcome: Outcome::Failed, fenced: None },
            );
        }
        true
    }

    fn count_discards(&self, messaging: &Messaging, reason: Reason, messages: u64) {
        let topology = messaging.topology();
        if let Some(queue) =
            self.target.part(&topology).and_then(|part| topology.queue_by_id(&Uuid(part.queue)))
        {
            messaging.context.shard.discards.count(
                reason,
                Resource::queue(&queue.vhost, &queue.name),
                messages,
            );
        }
    }

    async fn attempt(
        &self,
        messaging: &Rc<Messaging>,
        batch: &Batch,
        senders: &Senders,
    ) -> Result<(), StoreError> {
        let part = self.target.part(&messaging.topology()).ok_or(StoreError::Deleted)?;
        if let Target::Source(topic, _) = self.target
            && let Some(topic) = messaging.topology().image.topic_by_id(&topic)
            && batch.bytes.len() > topic.config.max_message_bytes as usize
        {
            return Err(StoreError::Failed(ErrorCode::MessageTooLarge.code()));
        }
        match receiver::append_on_host(messaging, part, batch.bytes.clone(), senders).await {
            // This shard's topology decides. The host may not know a new temporary queue yet, and other queues may
            // still read a source topic.
            Err(StoreError::Deleted) => Err(StoreError::Unavailable),
            result => result,
        }
    }

    /// Handles the messages that did not fit into a full queue: all but the first `stored` of the batch.
    fn reject(&self, messaging: &Rc<Messaging>, batch: &Batch, stored: u32) -> Outcome {
        let topology = messaging.topology();
        let queue = self.target.part(&topology).and_then(|part| topology.queue_by_id(&Uuid(part.queue)));
        let queue = queue.filter(|queue| queue.settings.dead_letter_exchange.is_some());
        let Some(queue) = queue.filter(|queue| queue.settings.overflow == Overflow::RejectPublishDlx) else {
            return Outcome::Rejected;
        };
        let records = batch::records_of(batch).skip(stored as usize);
        let messages = records.map(|record| Message::from_record(&record, &batch.bytes, queue));
        let letters = messages.map(|message| dead_letter::convert(message, queue, DeathReason::MaxLength));
        forwarder::send_once(messaging, queue, letters).map_or(Outcome::Failed, |()| Outcome::DeadLettered)
    }

    /// Logs the error that has ended a batch, because a confirm does not name it.
    fn give_up(&self, messaging: &Messaging, cause: StoreError) -> Outcome {
        let topology = messaging.topology();
        if let Some(queue) =
            self.target.part(&topology).and_then(|part| topology.queue_by_id(&Uuid(part.queue)))
            && messaging.context.shard.log_limiter.allows()
        {
            let (vhost, queue) = (&queue.vhost, &queue.name);
            warn!(?vhost, ?queue, %cause, "failed to store published messages");
        }
        if matches!(cause, StoreError::Failed(_)) { Outcome::Invalid } else { Outcome::Failed }
    }
}

impl Target {
    /// Returns a queue part through which the target can be reached, or `None` if it has been deleted.
    pub(super) fn part(self, topology: &Topology) -> Option<QueuePart> {
        let (queue, partition) = match self {
            Self::Queue(id) => (topology.queue_by_id(&id)?, 0),
            Self::Source(topic, partition) => {
                topology.image.topic_by_id(&topic)?;
                let mut queues = topology.image.messaging().queues_of_topic(&topic);
                (queues.find(|queue| queue.storage == QueueStorage::Source(topic))?, partition)
            }
        };
        Some(QueuePart { queue: queue.id.0, partition })
    }
}
