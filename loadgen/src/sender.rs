//! Sends Produce requests, processes their responses and retries failed batches in order.
//!
//! A [`BrokerSender`] serves those partitions of a thread that initially have the same leader. Its task puts
//! at most one batch per ready partition into each request, keeps several requests in flight, and records
//! latencies as responses arrive.
//!
//! After a retriable connection or partition error, the sender stops sending and waits until nothing is in
//! flight. It then reconnects and resends the unacknowledged batches first, in their original order and with
//! their original sequence numbers. With idempotence, no record is therefore lost, duplicated or reordered.
//! Any other error, or exceeding the retry timeout, ends the run.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use reactor::sync::{Notify, Queue};
use reactor::{Instant, Priority};
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::NewRecord;
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, ProduceResponse, TopicProduceData};

use crate::accumulator::{Accumulator, Batch, BatchSettings, LatencyStart, ProducerIdentity, Template};
use crate::backlog::Backlog;
use crate::client::{ClientError, Cluster, Connection, PartitionLeader, PendingResponse, Topic};
use crate::limits::{PRODUCE_REQUEST_BYTES_MAX, RETRY_BACKOFF};
use crate::send_stats::{SendStats, Visibility};
use crate::tally::Tally;
use crate::transaction::{Outcome, PRODUCE_VERSION_MAX, Transaction};

/// Producer settings for batching, acknowledgements and retries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SendSettings {
    pub(crate) batches: BatchSettings,
    pub(crate) acks: i16,
    /// Maximum in-flight requests per connection.
    pub(crate) in_flight: usize,
    /// Request timeout.
    pub(crate) timeout: Duration,
    /// How long to keep retrying after a retriable failure. Zero disables retries.
    pub(crate) retry_timeout: Duration,
}

/// A reading of the monotonic clock and the wall clock, shared by several records to save clock reads.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockReading {
    now: Instant,
    /// Milliseconds since the Unix epoch.
    wall_ms: i64,
}

impl ClockReading {
    /// Returns the monotonic time.
    pub(crate) fn instant(self) -> Instant {
        self.now
    }

    pub(crate) fn now() -> Self {
        Self { now: reactor::now(), wall_ms: reactor::wall_clock_ms() }
    }
}

/// Where and how a sender records its statistics.
#[derive(Clone)]
pub(crate) struct SenderMetrics {
    pub(crate) tally: Rc<Tally>,
    /// The name of the histogram for acknowledgement latencies.
    pub(crate) latency: &'static str,
    pub(crate) completion: Completion,
}

/// The producer identity and transaction that a thread's senders share.
#[derive(Clone, Default)]
pub(crate) struct ProducerState {
    pub(crate) identity: Option<ProducerIdentity>,
    /// The transaction to which each partition is added before its first batch is sent.
    pub(crate) transaction: Option<Rc<Transaction>>,
}

/// The point at which a record stops counting toward lag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Completion {
    Acknowledged,
    /// When the record is consumed. The consumer updates the lag.
    Consumed,
}

/// Produces to the partitions of one thread that initially have the same leader.
pub(crate) struct BrokerSender {
    cluster: Rc<Cluster>,
    topic: Topic,
    /// The partitions, indexed by accumulator slot.
    partitions: Vec<PartitionLeader>,
    settings: SendSettings,
    producer: ProducerState,
    backlog: Rc<Backlog>,
    metrics: SenderMetrics,
    accumulator: RefCell<Accumulator>,
    /// Batches to retry before any new batch is sent.
    retry_queue: RefCell<VecDeque<Batch>>,
    changed: Notify,
    finished: Cell<bool>,
    stats: RefCell<SendStats>,
}

/// An in-flight Produce request.
struct InFlight {
    batches: Vec<Batch>,
    sent: Instant,
}

/// The batches that a session could not get acknowledged, and the reason.
#[derive(Default)]
struct FailedBatches {
    /// Batches that were sent, in send order.
    batches: Vec<Batch>,
    /// Batches that could not be sent at all.
    unsent: Vec<Batch>,
    cause: Option<ClientError>,
}

type CompletedRequests = RefCell<VecDeque<(InFlight, Result<ProduceResponse, ClientError>)>>;

impl BrokerSender {
    pub(crate) fn new(
        cluster: Rc<Cluster>,
        topic: Topic,
        partitions: Vec<PartitionLeader>,
        settings: SendSettings,
        producer: ProducerState,
        backlog: Rc<Backlog>,
        metrics: SenderMetrics,
    ) -> Rc<Self> {
        let accumulator = RefCell::new(Accumulator::new(partitions.len(), settings.batches));
        Rc::new(Self {
            cluster,
            topic,
            partitions,
            settings,
            producer,
            backlog,
            metrics,
            accumulator,
            retry_queue: RefCell::default(),
            changed: Notify::new(),
            finished: Cell::new(false),
            stats: RefCell::new(SendStats::new()),
        })
    }

    pub(crate) fn partition(&self, slot: usize) -> i32 {
        self.partitions[slot].partition
    }

    /// Returns the record number that the next record of `slot` will get.
    pub(crate) fn next_number(&self, slot: usize) -> u64 {
        self.accumulator.borrow().next_number(slot)
    }

    /// Queues a record whose intended send time is `intended`, and timestamps it from `clock`.
    pub(crate) fn push(&self, slot: usize, record: NewRecord<'_>, intended: Instant, clock: ClockReading) {
        let record = NewRecord { timestamp: clock.wall_ms, ..record };
        self.backlog.grow(1, record.value.map_or(0, <[u8]>::len) as u64);
        if let Some(transaction) = &self.producer.transaction {
            transaction.count_record(clock.now);
        }
        self.metrics.tally.count_queued(1);
        let mut accumulator = self.accumulator.borrow_mut();
        if accumulator.push(slot, &record, intended, clock.now) {
            self.changed.notify_all();
        }
    }

    /// Queues a full batch copied from `template`.
    pub(crate) fn push_template(&self, slot: usize, template: &Template) {
        self.backlog.grow(u64::from(template.records()), template.value_bytes());
        self.metrics.tally.count_queued(u64::from(template.records()));
        let mut accumulator = self.accumulator.borrow_mut();
        accumulator.push_template(slot, template, reactor::wall_clock_ms(), reactor::now());
        self.changed.notify_all();
    }

    /// Returns the next time at which [`BrokerSender::expire`] should be called.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.accumulator.borrow().next_deadline()
    }

    /// Releases batches whose linger time has elapsed.
    pub(crate) fn expire(&self, now: Instant) {
        if self.accumulator.borrow_mut().expire(now) {
            self.changed.notify_all();
        }
    }

    /// Releases all partial batches, so that the transaction can end.
    pub(crate) fn flush(&self) {
        self.accumulator.borrow_mut().flush();
        self.changed.notify_all();
    }

    /// Applies the transaction's outcome to the records acknowledged in it.
    pub(crate) fn complete_transaction(&self, outcome: Outcome) {
        self.stats.borrow_mut().complete_transaction(outcome);
    }

    /// Signals that no more records will be queued. The task ends once all are acknowledged.
    pub(crate) fn finish(&self) {
        self.accumulator.borrow_mut().flush();
        self.finished.set(true);
        self.changed.notify_all();
    }

    /// Runs the sender until it is finished and returns its statistics, or the error that stopped it.
    pub(crate) async fn run(self: Rc<Self>) -> Result<SendStats, ClientError> {
        let mut failing_since: Option<(Instant, u64)> = None;
        loop {
            let Err(error) = self.run_session().await else { break };
            self.metrics.tally.count_error();
            let records = self.stats.borrow().all_records();
            // The retry timeout restarts whenever records were acknowledged since the last failure.
            let since = match failing_since {
                Some((since, before)) if before == records => since,
                _ => reactor::now(),
            };
            failing_since = Some((since, records));
            if !error.is_retriable() || since.elapsed() >= self.settings.retry_timeout {
                self.backlog.fail();
                return Err(error);
            }
            self.cluster.reset_connection();
            reactor::sleep(RETRY_BACKOFF).await;
        }
        Ok(self.take_stats())
    }

    /// Returns the statistics so far and resets them.
    pub(crate) fn take_stats(&self) -> SendStats {
        self.stats.replace(SendStats::new())
    }

    /// Connects to the current leaders and sends until the sender is finished or a failure occurs.
    async fn run_session(self: &Rc<Self>) -> Result<(), ClientError> {
        let connections = self.cluster.connect_to_leaders(&self.topic.name, &self.partitions).await?;
        let completed: Rc<CompletedRequests> = Rc::default();
        let pending = Rc::new(Queue::new(self.settings.in_flight));
        let collect_task = collect_responses(self.clone(), pending.clone(), completed.clone());
        let collector = reactor::spawn(Priority::Latency, "collect-acks", collect_task);
        let mut in_flight = 0;
        let mut failed = FailedBatches::default();
        let result = loop {
            while let Some((request, result)) = pop(&completed) {
                in_flight -= 1;
                self.handle_response(request, result, &mut failed);
            }
            if failed.cause.is_some() {
                if in_flight == 0 {
                    break failed.cause.take().map_or(Ok(()), Err);
                }
            } else if in_flight < self.settings.in_flight {
                let batches = self.take_batches(&connections)?;
                if !batches.is_empty() {
                    match self.send(&connections[batches[0].slot], batches).await {
                        Ok(Some((request, pending_response))) => {
                            in_flight += 1;
                            // This never waits, because the queue's capacity is the in-flight limit.
                            let _ = pending.push((request, pending_response)).await;
                        }
                        Ok(None) => {}
                        Err((batches, error)) => {
                            failed.unsent = batches;
                            failed.cause = Some(error);
                        }
                    }
                    continue;
                }
                if in_flight == 0 && self.finished.get() && self.accumulator.borrow().is_empty() {
                    break flush(&connections).await;
                }
            }
            self.changed.notified().await;
        };
        pending.close();
        collector.await;
        if self.metrics.tally.is_counting() {
            self.stats.borrow_mut().retries += failed.batches.len() as u64;
        }
        // The failed batches precede those still in the retry queue.
        for batch in failed.batches.into_iter().chain(failed.unsent).rev() {
            self.retry_queue.borrow_mut().push_front(batch);
        }
        result
    }

    /// Takes the batches for the next request. They all have the same leader, and Kafka allows at most one
    /// per partition.
    fn take_batches(&self, connections: &[Rc<Connection>]) -> Result<Vec<Batch>, ClientError> {
        let same_leader = |taken: &[Batch], slot: usize| {
            taken.first().is_none_or(|first| Rc::ptr_eq(&connections[first.slot], &connections[slot]))
        };
        let (mut batches, mut bytes) = (Vec::<Batch>::new(), 0);
        let mut retry_queue = self.retry_queue.borrow_mut();
        while let Some(batch) = retry_queue.front() {
            if batches.iter().any(|taken| taken.slot == batch.slot)
                || !fits(bytes, batch)
                || !same_leader(&batches, batch.slot)
            {
                return Ok(batches);
            }
            bytes += batch.bytes.len();
            batches.extend(retry_queue.pop_front());
        }
        let retrying = !batches.is_empty();
        let mut accumulator = self.accumulator.borrow_mut();
        let mut taken_slots = vec![false; self.partitions.len()];
        while !retrying
            && bytes < PRODUCE_REQUEST_BYTES_MAX
            && accumulator.next_slot().is_some_and(|slot| !taken_slots[slot] && same_leader(&batches, slot))
        {
            let taken = accumulator.take(self.producer.identity);
            let taken =
                taken.map_err(|error| ClientError::Usage(format!("cannot build a batch: {error}")))?;
            let Some(batch) = taken else { break };
            bytes += batch.bytes.len();
            taken_slots[batch.slot] = true;
            batches.push(batch);
        }
        Ok(batches)
    }

    /// Sends a Produce request. Returns `None` with `acks=0`, where the batches count as acknowledged
    /// immediately.
    async fn send(
        &self,
        connection: &Connection,
        batches: Vec<Batch>,
    ) -> Result<Option<(InFlight, PendingResponse<ProduceRequest>)>, (Vec<Batch>, ClientError)> {
        let data = |batch: &Batch| PartitionProduceData {
            index: self.partition(batch.slot),
            records: Some(batch.bytes.clone()),
        };
        if let Some(transaction) = &self.producer.transaction
            && let Err(error) = transaction.add(batches.iter().map(|batch| self.partition(batch.slot))).await
        {
            return Err((batches, error));
        }
        let request = ProduceRequest {
            transactional_id: self.producer.transaction.as_ref().map(|transaction| transaction.id().clone()),
            acks: self.settings.acks,
            timeout_ms: self.settings.timeout.as_millis() as i32,
            topic_data: vec![TopicProduceData {
                name: self.topic.name.clone(),
                topic_id: self.topic.id,
                partition_data: batches.iter().map(data).collect(),
            }],
        };
        let sent = reactor::now();
        self.stats.borrow_mut().requests += u64::from(self.metrics.tally.is_counting());
        self.metrics.tally.count_request();
        if self.settings.acks == 0 {
            if let Err(error) = connection.send_one_way(&request).await {
                return Err((batches, error));
            }
            for batch in &batches {
                self.acknowledge(batch, sent);
            }
            return Ok(None);
        }
        let result = match &self.producer.transaction {
            Some(_) => connection.send_with_max_version(PRODUCE_VERSION_MAX, &request).await,
            None => connection.send(&request).await,
        };
        match result {
            Ok(pending_response) => Ok(Some((InFlight { batches, sent }, pending_response))),
            Err(error) => Err((batches, error)),
        }
    }

    fn acknowledge(&self, batch: &Batch, sent: Instant) {
        let partition = self.partition(batch.slot);
        let now = reactor::now();
        let SenderMetrics { tally, latency, completion } = &self.metrics;
        match &batch.latency_start {
            LatencyStart::OnSend => tally.record(latency, now.since(sent), u64::from(batch.records)),
            LatencyStart::PerRecord(times) => tally
                .record_each(latency, times.iter().map(|(due, count)| (now.since(*due), u64::from(*count)))),
        }
        tally.count_records(u64::from(batch.records), batch.value_bytes);
        if *completion == Completion::Acknowledged {
            tally.count_completed(u64::from(batch.records));
        }
        let visibility =
            if self.producer.transaction.is_some() { Visibility::OnCommit } else { Visibility::Immediate };
        if tally.is_counting() {
            self.stats.borrow_mut().acknowledge(partition, batch, visibility, now);
        } else {
            self.stats.borrow_mut().warmup_records += u64::from(batch.records);
        }
        self.backlog.shrink(u64::from(batch.records), batch.value_bytes);
    }

    /// Records the batches that a response acknowledges, and adds the others to `failed` along with the
    /// error.
    fn handle_response(
        &self,
        request: InFlight,
        result: Result<ProduceResponse, ClientError>,
        failed: &mut FailedBatches,
    ) {
        let response = match result {
            Ok(response) => response,
            Err(error) => {
                failed.batches.extend(request.batches);
                failed.cause.get_or_insert(error);
                return;
            }
        };
        let partitions = response.responses.iter().flat_map(|topic| &topic.partition_responses);
        let outcomes: HashMap<i32, _> = partitions.map(|outcome| (outcome.index, outcome)).collect();
        for batch in request.batches {
            let partition = self.partition(batch.slot);
            let Some(outcome) = outcomes.get(&partition) else {
                let message = format!("Produce response does not contain partition {partition}");
                failed.cause = Some(ClientError::Corrupt(message));
                failed.batches.push(batch);
                continue;
            };
            let code = outcome.error_code;
            // A duplicate sequence means that an earlier attempt was written but its response was lost.
            if code == 0 || code == ErrorCode::DuplicateSequenceNumber.code() {
                self.acknowledge(&batch, request.sent);
                self.accumulator.borrow_mut().recycle(batch);
                continue;
            }
            // After a failed batch, later batches of the partition fail as out of order. That error hides the
            // real cause, so it is not recorded.
            let follows_failure = failed.batches.iter().any(|earlier| earlier.slot == batch.slot);
            if !(follows_failure && code == ErrorCode::OutOfOrderSequenceNumber.code()) {
                let context = format!("cannot produce to {}-{partition}", self.topic.name.as_str());
                let error = ClientError::broker(context, code, outcome.error_message.as_deref());
                // Never replace a fatal error.
                if failed.cause.as_ref().is_none_or(ClientError::is_retriable) {
                    failed.cause = Some(error);
                }
            }
            failed.batches.push(batch);
        }
    }
}

async fn flush(connections: &[Rc<Connection>]) -> Result<(), ClientError> {
    for same in connections.chunk_by(Rc::ptr_eq) {
        same[0].flush().await?;
    }
    Ok(())
}

fn fits(bytes: usize, batch: &Batch) -> bool {
    bytes == 0 || bytes + batch.bytes.len() <= PRODUCE_REQUEST_BYTES_MAX
}

fn pop(completed: &CompletedRequests) -> Option<(InFlight, Result<ProduceResponse, ClientError>)> {
    completed.borrow_mut().pop_front()
}

/// Awaits the responses in request order and passes them to the sender.
async fn collect_responses(
    sender: Rc<BrokerSender>,
    pending: Rc<Queue<(InFlight, PendingResponse<ProduceRequest>)>>,
    completed: Rc<CompletedRequests>,
) {
    while let Some((request, pending_response)) = pending.pop().await {
        let result = reactor::timeout(sender.settings.timeout, pending_response.wait()).await;
        let result = result.unwrap_or_else(|_| {
            let topic = sender.topic.name.as_str().to_owned();
            Err(ClientError::Timeout {
                address: format!("the leader of {topic}"),
                context: "Produce".to_owned(),
            })
        });
        completed.borrow_mut().push_back((request, result));
        sender.changed.notify_all();
    }
}
