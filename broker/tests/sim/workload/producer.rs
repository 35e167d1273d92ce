//! Producers: idempotent ones, which retry each batch until they get a response, and non-idempotent ones with
//! each `acks` level.

use std::cell::Cell;
use std::collections::VecDeque;

use bytes::Bytes;
use reactor::sim::Random;
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::init_producer_id::InitProducerIdRequest;
use wire::kafka::produce::{
    PartitionProduceData, PartitionProduceResponse, ProduceRequest, TopicProduceData,
};

use super::{is_retriable, pause, pick_partition};
use crate::checkers::acknowledged;
use crate::checkers::bytes::{Stamp, record_timestamp, value};
use crate::client::{Client, Disconnected};
use crate::history::{Delivery, Shared};

const VERSION: i16 = 13;
/// Maximum number of in-flight requests per producer. Kafka's clients use five.
const IN_FLIGHT_MAX: u64 = 5;

/// One producer session, which writes to one partition.
struct Session {
    topic: usize,
    partition: i32,
    writer: u32,
    acks: i16,
    /// Set when a batch is permanently rejected. A real client would then get a new producer ID.
    abandoned: Cell<bool>,
    last: Cell<Option<LastBatch>>,
}

/// The last acknowledged batch.
#[derive(Clone, Copy)]
struct LastBatch {
    base_offset: i64,
    first: u32,
    count: u32,
}

/// Runs producer sessions of up to `batches_max` batches each. With a small limit, most batches are the first
/// of their producer.
pub(crate) async fn run(shared: Shared, index: u64, batches_max: u64) {
    let name = format!("producer-{index}");
    let random = shared.random(&name);
    let mut client = Client::new(shared.address, &name);
    while shared.is_busy() {
        pause(&random, 3_000).await;
        let Some((topic, partition)) = pick_partition(&shared, &random) else { continue };
        let batches = random.range(1..batches_max + 1) as u32;
        if random.one_in(3) {
            plain(&shared, &random, &mut client, (topic, partition), batches).await;
        } else {
            idempotent(&shared, &random, &mut client, (topic, partition), batches).await;
        }
    }
}

async fn plain(shared: &Shared, random: &Random, client: &mut Client, target: (usize, i32), batches: u32) {
    let writer = shared.history_mut().new_writer(target.0, target.1, Delivery::Plain);
    let session = Session {
        topic: target.0,
        partition: target.1,
        writer,
        acks: *random.pick(&[0, 1, -1]),
        abandoned: Cell::default(),
        last: Cell::default(),
    };
    let mut first = 0;
    for _ in 0..batches {
        if !shared.is_busy() || !shared.history().is_live(session.topic) {
            return;
        }
        let count = random.range(1..12) as u32;
        let request = session.request(shared, first, count, None);
        let from = Stamp { writer, sequence: first };
        first += count;
        shared
            .history_mut()
            .partition(target.0, target.1)
            .writers
            .entry(writer)
            .and_modify(|state| state.sent = first);
        let Ok(id) = client.send(VERSION, &request).await else {
            pause(random, 5_000).await;
            continue;
        };
        if session.acks == 0 {
            pause(random, 500).await;
            continue;
        }
        match client.receive::<ProduceRequest>(VERSION, id).await {
            Ok(response) => {
                let response = &response.responses[0].partition_responses[0];
                if response.error_code == 0 {
                    session.acknowledge(shared, response.base_offset, from, count);
                }
            }
            Err(Disconnected) => pause(random, 5_000).await,
        }
    }
    if session.acks == 0 {
        // These requests get no responses, so use a new connection for later requests that do.
        client.close();
    }
}

async fn idempotent(
    shared: &Shared,
    random: &Random,
    client: &mut Client,
    target: (usize, i32),
    batches: u32,
) {
    let Some(mut producer) = producer_id(shared, random, client).await else { return };
    let writer = shared.history_mut().new_writer(target.0, target.1, Delivery::Idempotent);
    let (abandoned, last) = (Cell::default(), Cell::default());
    let session = Session { topic: target.0, partition: target.1, writer, acks: -1, abandoned, last };
    let incarnation = shared.incarnations.get();
    let in_flight_max = random.range(1..IN_FLIGHT_MAX + 1) as usize;
    // Unacknowledged batches, as first sequence and record count.
    let mut pending: VecDeque<(u32, u32)> = VecDeque::new();
    let (mut created, mut next) = (0, 0);
    loop {
        while pending.len() < in_flight_max && created < batches && shared.is_busy() {
            let count = random.range(1..12) as u32;
            pending.push_back((next, count));
            next += count;
            created += 1;
        }
        if pending.is_empty() || !shared.history().is_live(session.topic) {
            return;
        }
        shared
            .history_mut()
            .partition(target.0, target.1)
            .writers
            .entry(writer)
            .and_modify(|state| state.sent = next);
        tracing::debug!(writer, ?pending, "sending batches");
        let mut sent = Vec::new();
        for (first, count) in &pending {
            producer.base_sequence = *first as i32;
            let request = session.request(shared, *first, *count, Some(producer));
            match client.send(VERSION, &request).await {
                Ok(id) => sent.push(id),
                Err(Disconnected) => break,
            }
        }
        let all_accepted = session.receive_responses(shared, client, sent, &mut pending).await;
        if session.abandoned.get() {
            return;
        }
        if !all_accepted {
            shared.history_mut().counts.add("retries", pending.len() as u64);
            pause(random, 10_000).await;
        } else if random.one_in(4) {
            session.resend_last(shared, random, client, producer).await;
        } else if random.one_in(16) {
            session.spoof_last_batch(shared, producer, incarnation).await;
        }
        if random.one_in(50) {
            client.close(); // Any pending batches are then resent.
        }
    }
}

/// Obtains a producer ID. Returns `None` if the run starts draining first.
async fn producer_id(shared: &Shared, random: &Random, client: &mut Client) -> Option<Producer> {
    let request = InitProducerIdRequest { transaction_timeout_ms: 60_000, ..Default::default() };
    while shared.is_busy() {
        match client.call(4, &request).await {
            Ok(response) if response.error_code == 0 => {
                return Some(Producer {
                    id: response.producer_id,
                    epoch: response.producer_epoch,
                    base_sequence: 0,
                });
            }
            _ => pause(random, 10_000).await,
        }
    }
    None
}

impl Session {
    fn request(&self, shared: &Shared, first: u32, count: u32, producer: Option<Producer>) -> ProduceRequest {
        let topic_id = shared.history().topics[self.topic].id;
        // About one batch in three is compressed.
        let codec = Codec::from_id(((self.writer + first) % 12) as u8).unwrap_or(Codec::None);
        let mut batch = BatchBuilder::new(codec);
        if let Some(producer) = producer {
            batch = batch.producer(producer);
        }
        for number in first..first + count {
            let stamp = Stamp { writer: self.writer, sequence: number };
            let bytes = value(topic_id, self.partition, stamp);
            // Derive the timestamp from the stamp and not from the clock, so that a retry has identical
            // bytes.
            batch.push(&NewRecord {
                timestamp: record_timestamp(stamp),
                value: Some(&bytes),
                ..NewRecord::default()
            });
        }
        let records: Option<Bytes> = Some(batch.build().expect("failed to build the batch"));
        let data = PartitionProduceData { index: self.partition, records };
        let topic = TopicProduceData { topic_id, partition_data: vec![data], ..Default::default() };
        ProduceRequest { acks: self.acks, timeout_ms: 10_000, topic_data: vec![topic], ..Default::default() }
    }

    /// Receives the responses for the oldest pending batches. Returns `false` if any batch must be resent.
    ///
    /// Like librdkafka, this treats the success of a batch as the success of all earlier batches, including
    /// rejected ones.
    async fn receive_responses(
        &self,
        shared: &Shared,
        client: &mut Client,
        sent: Vec<i32>,
        pending: &mut VecDeque<(u32, u32)>,
    ) -> bool {
        let all_sent = sent.len() == pending.len();
        // Number of rejected batches at the front of `pending`.
        let mut rejected = 0;
        for id in sent {
            let Ok(response) = client.receive::<ProduceRequest>(VERSION, id).await else {
                self.record_in_doubt(shared, pending.range(rejected..).copied());
                return false;
            };
            let response = &response.responses[0].partition_responses[0];
            let is_accepted = [ErrorCode::None, ErrorCode::DuplicateSequenceNumber]
                .contains(&super::code(response.error_code));
            let (first, count) = pending[rejected];
            if !is_accepted && self.abandon_if_fatal(shared, response.error_code, first, count) {
                // The batch is reported as failed, even if later batches are stored.
                pending.remove(rejected);
                continue;
            }
            if is_accepted {
                self.acknowledge_through(shared, response, pending.drain(..=rejected));
                rejected = 0;
                continue;
            }
            if rejected == 0 {
                self.check_rejection(shared, response, pending[0].0);
            } else {
                count_follow_on_rejection(shared, response.error_code);
            }
            rejected += 1;
        }
        all_sent && rejected == 0
    }

    /// Records batches whose responses were lost. If the session has been abandoned, their outcome is never
    /// learned.
    fn record_in_doubt(&self, shared: &Shared, batches: impl Iterator<Item = (u32, u32)>) {
        let mut history = shared.history_mut();
        let writer = history.partition(self.topic, self.partition).writers.get_mut(&self.writer);
        if let Some(writer) = writer.filter(|_| self.abandoned.get()) {
            writer.in_doubt.extend(batches);
        }
    }

    /// Records the acknowledgment of the last of `batches`, which implicitly acknowledges the others.
    fn acknowledge_through(
        &self,
        shared: &Shared,
        response: &PartitionProduceResponse,
        batches: impl ExactSizeIterator<Item = (u32, u32)>,
    ) {
        let last = batches.len() - 1;
        shared.history_mut().counts.add("implicitly acked after a rejection", last as u64);
        for (index, (first, count)) in batches.enumerate() {
            let has_offset = index == last && response.error_code == 0;
            let base = if has_offset { response.base_offset } else { -1 };
            self.acknowledge(shared, base, Stamp { writer: self.writer, sequence: first }, count);
        }
    }

    /// Abandons the batch and returns `true` if `code` is a permanent rejection: the broker has no memory for
    /// another producer, or the batch is too large for the topic.
    fn abandon_if_fatal(&self, shared: &Shared, code: i16, first: u32, count: u32) -> bool {
        let mut history = shared.history_mut();
        let has_own_size = history.topics[self.topic].batch_bytes_max.is_some();
        let reason = match super::code(code) {
            ErrorCode::PolicyViolation if first == 0 || self.abandoned.get() => "producers rejected",
            ErrorCode::MessageTooLarge if has_own_size => "batches too large",
            _ => return false,
        };
        history.counts.add(reason, 1);
        let writer = history.partition(self.topic, self.partition).writers.get_mut(&self.writer);
        writer.map(|writer| writer.abandoned.insert(first, count));
        self.abandoned.set(true);
        true
    }

    /// Checks that the rejection of the first pending batch is legitimate.
    fn check_rejection(&self, shared: &Shared, response: &PartitionProduceResponse, first: u32) {
        let code = response.error_code;
        let mut history = shared.history_mut();
        history.counts.add("rejected", 1);
        tracing::debug!(writer = self.writer, code, first, "rejected");
        // After a permanent rejection, a log that knows the producer accepts no later batches. Real clients
        // bump their epoch in that case.
        let sequence_errors = [ErrorCode::OutOfOrderSequenceNumber, ErrorCode::UnknownProducerId];
        let follows_abandoned = self.abandoned.get() && sequence_errors.contains(&super::code(code));
        if !is_retriable(code) && !follows_abandoned && history.is_live(self.topic) {
            let label = history.partition_label(self.topic, self.partition);
            let (writer, message) = (self.writer, &response.error_message);
            history.record_verdict(Err(format!(
                "{label}: the batch of writer {writer} at sequence {first} was rejected: {code} \
                 {message:?}"
            )));
        }
    }

    /// Resends the last batch after a delay, as a producer would after a lost response. The response must
    /// have the original offset.
    async fn resend_last(
        &self,
        shared: &Shared,
        random: &Random,
        client: &mut Client,
        mut producer: Producer,
    ) {
        let Some(LastBatch { base_offset, first, count }) = self.last.get() else { return };
        pause(random, 30_000).await;
        producer.base_sequence = first as i32;
        let request = self.request(shared, first, count, Some(producer));
        let Ok(id) = client.send(VERSION, &request).await else { return };
        let Ok(response) = client.receive::<ProduceRequest>(VERSION, id).await else { return };
        let response = &response.responses[0].partition_responses[0];
        let mut history = shared.history_mut();
        let is_valid = if response.error_code == 0 {
            response.base_offset == base_offset
        } else {
            is_retriable(response.error_code) || !history.is_live(self.topic)
        };
        history.counts.add("batches resent", 1);
        if !is_valid {
            let label = history.partition_label(self.topic, self.partition);
            let (writer, code, offset) = (self.writer, response.error_code, response.base_offset);
            history.record_verdict(Err(format!(
                "{label}: writer {writer} resent the batch at {base_offset}, and got error {code} and \
                 offset {offset}"
            )));
        }
    }

    /// Has other clients send different records with the producer ID and sequence of the last batch.
    ///
    /// While the broker knows the ID's owner, as it does in the incarnation in which the producer started, it
    /// must not acknowledge these as duplicates. About one client ID in a thousand collides with the owner's,
    /// and seed 1798602737318 has two collisions, so more IDs are tried while all are accepted.
    async fn spoof_last_batch(&self, shared: &Shared, mut producer: Producer, incarnation: u32) {
        let Some(LastBatch { first, count, .. }) = self.last.get() else { return };
        producer.base_sequence = first as i32;
        let (names, mut accepted) = (["other", "another", "a third", "a fourth"], 0);
        for (tried, name) in names.into_iter().enumerate() {
            if tried >= 2 && accepted < tried {
                return;
            }
            let writer = shared.history_mut().new_writer(self.topic, self.partition, Delivery::Plain);
            let other = Session { writer, abandoned: Cell::default(), last: Cell::default(), ..*self };
            let request = other.request(shared, first, count, Some(producer));
            let Ok(response) = Client::new(shared.address, name).call(VERSION, &request).await else {
                return;
            };
            let code = response.responses[0].partition_responses[0].error_code;
            accepted += usize::from(code == 0);
            let rejected = code == ErrorCode::UnknownProducerId.code();
            shared.history_mut().counts.add("spoofed producer ids rejected", u64::from(rejected));
        }
        if accepted == names.len() && shared.incarnations.get() == incarnation {
            let mut history = shared.history_mut();
            let label = history.partition_label(self.topic, self.partition);
            let writer = self.writer;
            history.record_verdict(Err(format!(
                "{label}: batches with the spoofed producer ID of writer {writer} were acknowledged"
            )));
        }
    }

    fn acknowledge(&self, shared: &Shared, base: i64, first: Stamp, count: u32) {
        let last = LastBatch { base_offset: base, first: first.sequence, count };
        self.last.set((base >= 0).then_some(last));
        let mut history = shared.history_mut();
        history.counts.add("acknowledged", 1);
        let label = history.partition_label(self.topic, self.partition);
        let verdict =
            acknowledged::record_ack(history.partition(self.topic, self.partition), base, first, count);
        history.record_verdict(verdict.map_err(|reason| format!("{label}: {reason}")));
    }
}

/// Counts the rejection of a batch that follows another rejected batch.
fn count_follow_on_rejection(shared: &Shared, code: i16) {
    let what = match super::code(code) {
        ErrorCode::OutOfOrderSequenceNumber => "out of order after a rejection",
        ErrorCode::UnknownProducerId => "unknown producer after a rejection",
        _ => return,
    };
    shared.history_mut().counts.add(what, 1);
}
