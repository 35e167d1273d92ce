//! Appends the sends of all connections of a gateway to one queue, in their order.
//!
//! The first send starts a task, which runs as soon as its connection yields, and ends when the outbox is empty. The
//! sends that have gathered by then share a batch. Each outbox is an idempotent producer with a [`Sequencer`].
//!
//! If this node leads the queue, a batch starts as soon as its predecessor is staged, so that both can share a commit.
//! Calls to other nodes are unordered, so those batches, and all repetitions, are sent one at a time.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::pending;
use std::pin::pin;
use std::rc::Rc;

use broker_ledger::Charge;
use broker_metrics::protocols::ClientProtocol;
use broker_server::append::sequencer::{Sequencer, is_producer_error, prefix_of, successor};
use broker_server::context::Context;
use broker_server::route::Leader;
use broker_server::rpc::HasLeader;
use futures_channel::oneshot;
use futures_util::future::{Either, select};
use reactor::resource::ClientKey;
use reactor::sync::{Notify, Permit};
use reactor::{Instant, Priority, YieldBudget};
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::{BatchBuilder, Producer};
use wire::kafka::record_batch::{Batch, single_batch};
use wire_rocketmq::response_code::{MESSAGE_ILLEGAL, SYSTEM_ERROR};

use crate::append::{self, Appended};
use crate::calls::{Append, Calls, Queue};
use crate::limits::{BATCH_BYTES_MAX, BATCHES_IN_FLIGHT_MAX, RETRY_TIMEOUT, STEPS_PER_YIELD};
use crate::outcome::{Failure, Outcome};

/// The outboxes of one gateway. An idle one has no task and no buffer. It stays for as long as its topic exists, so that
/// the leader needs to remember only one producer for it.
pub(crate) struct Outboxes {
    context: Rc<Context>,
    calls: Rc<Calls>,
    by_queue: RefCell<BTreeMap<Queue, Rc<Outbox>>>,
    /// The number of outboxes at which the obsolete ones are next removed.
    sweep_at: Cell<usize>,
}

/// One request, whose records are stored together or not at all.
pub(crate) struct Entry {
    pub(crate) client: ClientKey,
    /// The topic's limit on the size of a batch.
    pub(crate) batch_bytes_max: usize,
    /// Whether it has a delayed or half message.
    pub(crate) needs_timers: bool,
    /// Whether `durability=async` and `replication=async` apply.
    pub(crate) may_ack_early: bool,
    pub(crate) record_count: i32,
    pub(crate) created: Instant,
    /// The request's shares of the gateway's memory and of its connection's window.
    pub(crate) resources: (Charge, Permit),
    /// Receives the offset of the first record.
    pub(crate) complete: Box<dyn FnOnce(Outcome<i64>)>,
}

struct Outbox {
    context: Rc<Context>,
    calls: Rc<Calls>,
    queue: Queue,
    waiting: RefCell<VecDeque<(BatchBuilder, Entry)>>,
    pushed: Notify,
    is_running: Cell<bool>,
    sequencer: Sequencer,
    /// When the leader last stored a batch.
    last_progress: Cell<Instant>,
}

/// A batch that has no result yet.
struct InFlight {
    batch: Batch,
    /// At least one request.
    entries: Vec<Entry>,
    /// The result of the attempt on this node. It is canceled if there was none.
    first_attempt: oneshot::Receiver<Outcome<Appended>>,
}

/// The newest batch in flight, if another may follow it.
struct Tail {
    /// Canceled if the batch was not staged.
    staged: oneshot::Receiver<()>,
    leader: Leader,
    successor: Producer,
}

impl Outboxes {
    pub(crate) fn new(context: &Rc<Context>, calls: &Rc<Calls>) -> Self {
        let (context, calls) = (Rc::clone(context), Rc::clone(calls));
        Self { context, calls, by_queue: RefCell::default(), sweep_at: Cell::new(0) }
    }

    /// Adds the valid records of a request behind all earlier ones for `queue`.
    pub(crate) fn push(&self, queue: Queue, records: BatchBuilder, entry: Entry) {
        let mut by_queue = self.by_queue.borrow_mut();
        if by_queue.len() > self.sweep_at.get() {
            let image = self.context.shard.image();
            by_queue.retain(|queue, _| image.has_topic_id(&queue.id().topic));
            self.sweep_at.set(2 * by_queue.len());
        }
        let outbox = by_queue.entry(queue).or_insert_with(|| {
            Rc::new(Outbox {
                context: Rc::clone(&self.context),
                calls: Rc::clone(&self.calls),
                queue,
                waiting: RefCell::default(),
                pushed: Notify::new(),
                is_running: Cell::new(false),
                sequencer: Sequencer::default(),
                last_progress: Cell::new(entry.created),
            })
        });
        outbox.waiting.borrow_mut().push_back((records, entry));
        if outbox.is_running.replace(true) {
            outbox.pushed.notify_all();
        } else {
            reactor::spawn(Priority::Latency, "rocketmq-outbox", Rc::clone(outbox).run()).detach();
        }
    }
}

impl Outbox {
    async fn run(self: Rc<Self>) {
        let (mut in_flight, mut tail) = (VecDeque::<InFlight>::new(), None);
        loop {
            reactor::yield_if_needed().await;
            let has_room = in_flight.len() < BATCHES_IN_FLIGHT_MAX;
            let Some(mut oldest) = in_flight.pop_front() else {
                if self.waiting.borrow().is_empty() {
                    break;
                }
                tail = self.start(self.sequencer.producer(&self.context.shard), &mut in_flight).await;
                continue;
            };
            let turn = self.wait_for_turn(tail.as_mut().filter(|_| has_room));
            let event = match select(&mut oldest.first_attempt, pin!(turn)).await {
                Either::Left((result, _)) => Either::Left(result.ok()),
                Either::Right((producer, _)) => Either::Right(producer),
            };
            let result = match event {
                Either::Right(producer) => {
                    in_flight.push_front(oldest);
                    tail = self.start(Some(producer), &mut in_flight).await;
                    continue;
                }
                Either::Left(Some(Ok(Ok(offset)))) => Ok(offset),
                Either::Left(first_result) => {
                    tail = None;
                    // Boxed to keep the task small.
                    Box::pin(self.deliver(&mut oldest, first_result)).await
                }
            };
            match result {
                Ok(offset) => self.succeed(oldest, offset).await,
                Err(failure) => {
                    fail(oldest.entries, &failure);
                    // The later batches may have been stored, so repeating them in the new epoch could duplicate them.
                    for later in in_flight.drain(..) {
                        fail(later.entries, &Failure::system(failure.remark.as_str()));
                    }
                }
            }
        }
        self.waiting.take();
        self.is_running.set(false);
    }

    /// Waits until a batch can follow `tail`, which may be never, and returns its producer fields.
    async fn wait_for_turn(&self, tail: Option<&mut Tail>) -> Producer {
        if let Some(tail) = tail {
            while self.waiting.borrow().is_empty() {
                self.pushed.notified().await;
            }
            // Another leader may lack the earlier batches.
            if (&mut tail.staged).await.is_ok() && self.queue.leader(&self.context) == Some(tail.leader) {
                return tail.successor;
            }
        }
        pending().await
    }

    /// Adds the next batch to `in_flight`, and starts its first attempt if this node leads the queue.
    async fn start(&self, producer: Option<Producer>, in_flight: &mut VecDeque<InFlight>) -> Option<Tail> {
        let (records, entries) = self.gather()?;
        if reactor::now() >= self.deadline(&entries) {
            fail(entries, &Failure::system("the message was not stored, because its queue is unavailable"));
            return None;
        }
        let build = |producer: Producer| single_batch(&records.producer(producer).build().ok()?).ok();
        let Some(batch) = producer.and_then(build) else {
            fail(entries, &no_producer_id());
            return None;
        };
        let ((staged_tx, staged), (result_tx, first_attempt)) = (oneshot::channel(), oneshot::channel());
        let (request, successor) = (self.request(&batch, &entries), successor(&batch.header));
        in_flight.push_back(InFlight { batch, entries, first_attempt });
        let context = &self.context;
        let leader =
            self.queue.leader(context).filter(|leader| leader.address.node == context.address().node)?;
        let attempt = move |owner: Rc<Context>| async move {
            let on_staged = move || {
                let _ = staged_tx.send(());
            };
            let _ = result_tx.send(append::serve(&owner, request, on_staged).await);
        };
        context.spawn_on_shard(leader.address.shard, attempt).await;
        Some(Tail { staged, leader, successor })
    }

    /// Takes as many of the waiting requests as fit into one batch.
    fn gather(&self) -> Option<(BatchBuilder, Vec<Entry>)> {
        let mut waiting = self.waiting.borrow_mut();
        let (mut records, first) = waiting.pop_front()?;
        let room = BATCH_BYTES_MAX.min(first.batch_bytes_max).saturating_sub(records.size());
        let (mut count, mut added_bytes) = (0, 0);
        while let Some((next, _)) = waiting.get(count)
            && added_bytes + next.merged_size_max() <= room
        {
            added_bytes += next.merged_size_max();
            count += 1;
        }
        records.reserve(added_bytes);
        let mut entries = Vec::with_capacity(1 + count);
        entries.push(first);
        for (next, entry) in waiting.drain(..count) {
            records.merge(&next);
            entries.push(entry);
        }
        Some((records, entries))
    }

    /// Calls the leader until the oldest batch in flight has a result, and returns its base offset.
    async fn deliver(&self, oldest: &mut InFlight, mut previous: Option<Outcome<Appended>>) -> Outcome<i64> {
        let InFlight { batch, entries, .. } = oldest;
        let deadline = self.deadline(entries);
        loop {
            match previous {
                Some(Ok(Ok(offset))) => return Ok(offset),
                Some(Err(failure)) if failure.code != SYSTEM_ERROR || reactor::now() >= deadline => {
                    self.sequencer.fail(None);
                    return Err(failure);
                }
                None | Some(Err(_)) => {}
                Some(Ok(Err(code))) => {
                    self.sequencer.fail(Some(code));
                    if !is_producer_error(code) || batch.header.base_sequence == 0 {
                        return Err(rejection(code, entries.len()));
                    }
                }
            }
            let producer = self.sequencer.producer(&self.context.shard).ok_or_else(no_producer_id)?;
            // The leader has lost track of the producer at this batch or an earlier one, and so has not stored it.
            if (producer.id, producer.epoch) != (batch.header.producer_id, batch.header.producer_epoch) {
                *batch = prefix_of(batch, batch.header.record_count as u32, producer);
            }
            let result = self
                .calls
                .leader(self.queue, entries[0].client, self.request(batch, entries), deadline)
                .await;
            previous = Some(Ok(result.inspect_err(|_| self.sequencer.fail(None))?));
        }
    }

    fn request(&self, batch: &Batch, entries: &[Entry]) -> Append {
        Append {
            queue: self.queue,
            batch: batch.bytes.clone(),
            client: entries[0].client.to_bits(),
            needs_timers: entries.iter().any(|entry| entry.needs_timers),
            may_ack_early: entries.iter().all(|entry| entry.may_ack_early),
        }
    }

    /// Returns the time after which no attempt starts. A batch does not expire behind others that make progress.
    fn deadline(&self, entries: &[Entry]) -> Instant {
        let progress = self.last_progress.get();
        entries.last().map_or(progress, |newest| newest.created.max(progress)) + RETRY_TIMEOUT
    }

    async fn succeed(&self, InFlight { batch, entries, .. }: InFlight, mut offset: i64) {
        self.sequencer.advance(&batch.header);
        self.last_progress.set(reactor::now());
        let traffic = self.context.shard.metrics.traffic(ClientProtocol::RocketMq);
        traffic.count_published(batch.header.record_count as u64, batch.bytes.len());
        let mut budget = YieldBudget::every(STEPS_PER_YIELD);
        for Entry { record_count, resources, complete, .. } in entries {
            drop(resources);
            complete(Ok(offset));
            offset += i64::from(record_count);
            budget.step().await;
        }
    }
}

fn fail(entries: Vec<Entry>, failure: &Failure) {
    for entry in entries {
        (entry.complete)(Err(failure.clone()));
    }
}

/// Returns the failure of the requests in a batch that the log has rejected with a Kafka error code.
fn rejection(code: i16, request_count: usize) -> Failure {
    match Failure::from(ErrorCode::from_code(code).unwrap_or(ErrorCode::UnknownServerError)) {
        // The topic's settings have changed since the gateway checked them. On a retry, only the invalid request fails.
        Failure { code: MESSAGE_ILLEGAL, remark } if request_count > 1 => Failure::system(remark),
        failure => failure,
    }
}

fn no_producer_id() -> Failure {
    Failure::system("the broker cannot generate a producer ID")
}
