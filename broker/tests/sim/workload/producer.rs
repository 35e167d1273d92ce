//! Producers: idempotent ones, which send again what has no answer until it has one, and plain ones with each `acks`.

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

use super::{may_pass, pause, pick_partition};
use crate::checkers::acknowledged;
use crate::checkers::bytes::{Stamp, time, value};
use crate::client::{Client, Lost};
use crate::history::{Delivery, Shared};

const VERSION: i16 = 13;
/// Requests of one producer that wait for their answers; Kafka's clients keep to five.
const IN_FLIGHT_MAX: u64 = 5;

/// Where one session of a producer writes.
struct Session {
    topic: usize,
    partition: i32,
    writer: u32,
    acks: i16,
    /// A batch is refused for good. A client then takes another producer id.
    gave_up: Cell<bool>,
    last: Cell<Option<Last>>,
}

/// The batch that was acknowledged last.
#[derive(Clone, Copy)]
struct Last {
    base_offset: i64,
    first: u32,
    count: u32,
}

/// `batches_max`: how many a session has at most. With few of them, most are the first of their producer.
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

async fn plain(shared: &Shared, random: &Random, client: &mut Client, to: (usize, i32), batches: u32) {
    let writer = shared.history_mut().new_writer(to.0, to.1, Delivery::Plain);
    let session = Session {
        topic: to.0,
        partition: to.1,
        writer,
        acks: *random.pick(&[0, 1, -1]),
        gave_up: Cell::default(),
        last: Cell::default(),
    };
    let mut first = 0;
    for _ in 0..batches {
        if !shared.is_busy() || !shared.history().is_live(session.topic) {
            return;
        }
        let count = random.range(1..12) as u32;
        let request = session.request(shared, first, count, None);
        let from = Stamp { writer, number: first };
        first += count;
        shared.history_mut().partition(to.0, to.1).writers.entry(writer).and_modify(|all| all.sent = first);
        let Ok(id) = client.send(VERSION, &request).await else {
            pause(random, 5_000).await;
            continue;
        };
        if session.acks == 0 {
            pause(random, 500).await;
            continue;
        }
        match client.receive::<ProduceRequest>(VERSION, id).await {
            Ok(answer) => {
                let answer = &answer.responses[0].partition_responses[0];
                if answer.error_code == 0 {
                    session.acknowledge(shared, answer.base_offset, from, count);
                }
            }
            Err(Lost) => pause(random, 5_000).await,
        }
    }
    if session.acks == 0 {
        // What follows on this connection is answered; these were not.
        client.close();
    }
}

async fn idempotent(shared: &Shared, random: &Random, client: &mut Client, to: (usize, i32), batches: u32) {
    let Some(mut producer) = producer_id(shared, random, client).await else { return };
    let writer = shared.history_mut().new_writer(to.0, to.1, Delivery::Idempotent);
    let (gave_up, last) = (Cell::default(), Cell::default());
    let session = Session { topic: to.0, partition: to.1, writer, acks: -1, gave_up, last };
    let life = shared.lives.get();
    let in_flight_max = random.range(1..IN_FLIGHT_MAX + 1) as usize;
    // Batches without an answer: the number of the first record, and how many.
    let mut open: VecDeque<(u32, u32)> = VecDeque::new();
    let (mut made, mut next) = (0, 0);
    loop {
        while open.len() < in_flight_max && made < batches && shared.is_busy() {
            let count = random.range(1..12) as u32;
            open.push_back((next, count));
            next += count;
            made += 1;
        }
        if open.is_empty() || !shared.history().is_live(session.topic) {
            return;
        }
        shared.history_mut().partition(to.0, to.1).writers.entry(writer).and_modify(|all| all.sent = next);
        tracing::debug!(writer, ?open, "sends");
        let mut sent = Vec::new();
        for (first, count) in &open {
            producer.base_sequence = *first as i32;
            let request = session.request(shared, *first, *count, Some(producer));
            match client.send(VERSION, &request).await {
                Ok(id) => sent.push(id),
                Err(Lost) => break,
            }
        }
        let all_taken = session.take_answers(shared, client, sent, &mut open).await;
        if session.gave_up.get() {
            return;
        }
        if !all_taken {
            shared.history_mut().counts.add("retries", open.len() as u64);
            pause(random, 10_000).await;
        } else if random.one_in(4) {
            session.send_again(shared, random, client, producer).await;
        } else if random.one_in(16) {
            session.others_send(shared, producer, life).await;
        }
        if random.one_in(50) {
            client.close(); // and then sends again, when something is open
        }
    }
}

/// `None`: the run drains.
async fn producer_id(shared: &Shared, random: &Random, client: &mut Client) -> Option<Producer> {
    let ask = InitProducerIdRequest { transaction_timeout_ms: 60_000, ..Default::default() };
    while shared.is_busy() {
        match client.ask(4, &ask).await {
            Ok(answer) if answer.error_code == 0 => {
                return Some(Producer {
                    id: answer.producer_id,
                    epoch: answer.producer_epoch,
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
        // One in three is compressed.
        let codec = Codec::from_id(((self.writer + first) % 12) as u8).unwrap_or(Codec::None);
        let mut batch = BatchBuilder::new(codec);
        if let Some(producer) = producer {
            batch = batch.producer(producer);
        }
        for number in first..first + count {
            let stamp = Stamp { writer: self.writer, number };
            let bytes = value(topic_id, self.partition, stamp);
            // The clock at the first sending would not be the clock at the next: the same bytes must come again.
            batch.push(&NewRecord { timestamp: time(stamp), value: Some(&bytes), ..NewRecord::default() });
        }
        let records: Option<Bytes> = Some(batch.build().expect("a batch"));
        let data = PartitionProduceData { index: self.partition, records };
        let topic = TopicProduceData { topic_id, partition_data: vec![data], ..Default::default() };
        ProduceRequest { acks: self.acks, timeout_ms: 10_000, topic_data: vec![topic], ..Default::default() }
    }

    /// Takes the answers to the oldest open batches; false: something must be sent again.
    ///
    /// As librdkafka does: who is told that a batch is stored takes all before it for stored, also those that were refused.
    async fn take_answers(
        &self,
        shared: &Shared,
        client: &mut Client,
        sent: Vec<i32>,
        open: &mut VecDeque<(u32, u32)>,
    ) -> bool {
        let all_sent = sent.len() == open.len();
        // Refused ones, at the front of the open.
        let mut refused = 0;
        for id in sent {
            let Ok(answer) = client.receive::<ProduceRequest>(VERSION, id).await else {
                self.leave_unanswered(shared, open.range(refused..).copied());
                return false;
            };
            let answer = &answer.responses[0].partition_responses[0];
            let is_taken = [ErrorCode::None, ErrorCode::DuplicateSequenceNumber]
                .contains(&super::code(answer.error_code));
            if !is_taken && self.gives_up(shared, answer.error_code, open[refused]) {
                // Told to have failed, whatever is stored behind it.
                open.remove(refused);
                continue;
            }
            if is_taken {
                self.believe(shared, answer, open.drain(..=refused));
                refused = 0;
                continue;
            }
            if refused == 0 {
                self.judge_refusal(shared, answer, open[0].0);
            } else {
                count_behind(shared, answer.error_code);
            }
            refused += 1;
        }
        all_sent && refused == 0
    }

    /// The answers to these batches are lost. Who has given up never hears what became of them.
    fn leave_unanswered(&self, shared: &Shared, batches: impl Iterator<Item = (u32, u32)>) {
        let mut history = shared.history_mut();
        let writer = history.partition(self.topic, self.partition).writers.get_mut(&self.writer);
        if let Some(writer) = writer.filter(|_| self.gave_up.get()) {
            writer.unanswered.extend(batches);
        }
    }

    /// The last of these batches is acknowledged, and the others with it.
    fn believe(
        &self,
        shared: &Shared,
        answer: &PartitionProduceResponse,
        batches: impl ExactSizeIterator<Item = (u32, u32)>,
    ) {
        let last = batches.len() - 1;
        shared.history_mut().counts.add("believed after a refusal", last as u64);
        for (index, (first, count)) in batches.enumerate() {
            let is_named = index == last && answer.error_code == 0;
            let base = if is_named { answer.base_offset } else { -1 };
            self.acknowledge(shared, base, Stamp { writer: self.writer, number: first }, count);
        }
    }

    /// Whether no client sends a batch again that was refused so: there is no memory for another producer, or the topic takes none as large.
    fn gives_up(&self, shared: &Shared, code: i16, (first, count): (u32, u32)) -> bool {
        let mut history = shared.history_mut();
        let has_own_size = history.topics[self.topic].batch_bytes_max.is_some();
        let why = match super::code(code) {
            ErrorCode::PolicyViolation if first == 0 || self.gave_up.get() => "producers refused",
            ErrorCode::MessageTooLarge if has_own_size => "batches too large",
            _ => return false,
        };
        history.counts.add(why, 1);
        let writer = history.partition(self.topic, self.partition).writers.get_mut(&self.writer);
        writer.map(|writer| writer.given_up.insert(first, count));
        self.gave_up.set(true);
        true
    }

    /// The first of the open batches is refused: for a moment, or for no reason.
    fn judge_refusal(&self, shared: &Shared, answer: &PartitionProduceResponse, first: u32) {
        let code = answer.error_code;
        let mut history = shared.history_mut();
        history.counts.add("refused", 1);
        tracing::debug!(writer = self.writer, code, first, "refused");
        // A log that knows the producer takes nothing behind what it has refused for good: clients take another epoch then.
        let behind = [ErrorCode::OutOfOrderSequenceNumber, ErrorCode::UnknownProducerId];
        let is_behind = self.gave_up.get() && behind.contains(&super::code(code));
        if !may_pass(code) && !is_behind && history.is_live(self.topic) {
            let place = history.place(self.topic, self.partition);
            let (writer, message) = (self.writer, &answer.error_message);
            history.judge(Err(format!(
                "{place}: writer {writer} sends the batch of {first}, and is refused: {code} {message:?}"
            )));
        }
    }

    /// Sends the last batch again, after a while, as one does whose answer was lost. It must be told where the batch lies.
    async fn send_again(
        &self,
        shared: &Shared,
        random: &Random,
        client: &mut Client,
        mut producer: Producer,
    ) {
        let Some(Last { base_offset, first, count }) = self.last.get() else { return };
        pause(random, 30_000).await;
        producer.base_sequence = first as i32;
        let request = self.request(shared, first, count, Some(producer));
        let Ok(id) = client.send(VERSION, &request).await else { return };
        let Ok(answer) = client.receive::<ProduceRequest>(VERSION, id).await else { return };
        let answer = &answer.responses[0].partition_responses[0];
        let mut history = shared.history_mut();
        let right = if answer.error_code == 0 {
            answer.base_offset == base_offset
        } else {
            may_pass(answer.error_code) || !history.is_live(self.topic)
        };
        history.counts.add("batches sent again", 1);
        if !right {
            let place = history.place(self.topic, self.partition);
            let (writer, code, offset) = (self.writer, answer.error_code, answer.base_offset);
            history.judge(Err(format!(
                "{place}: writer {writer} sends again what lies at {base_offset}, and is answered {code} and {offset}"
            )));
        }
    }

    /// Others send records of their own with the numbers of the last batch. While the broker knows whose it is, as in the life in which
    /// the producer began, they must not be told that theirs are stored. One name in a thousand is taken for the
    /// producer's (decision 0016), and seed 1798602737318 has two such: so more are tried while all are believed.
    async fn others_send(&self, shared: &Shared, mut producer: Producer, life: u32) {
        let Some(Last { first, count, .. }) = self.last.get() else { return };
        producer.base_sequence = first as i32;
        let (names, mut believed) = (["other", "another", "a third", "a fourth"], 0);
        for (tried, name) in names.into_iter().enumerate() {
            if tried >= 2 && believed < tried {
                return;
            }
            let writer = shared.history_mut().new_writer(self.topic, self.partition, Delivery::Plain);
            let other = Session { writer, gave_up: Cell::default(), last: Cell::default(), ..*self };
            let request = other.request(shared, first, count, Some(producer));
            let Ok(answer) = Client::new(shared.address, name).ask(VERSION, &request).await else { return };
            let code = answer.responses[0].partition_responses[0].error_code;
            believed += usize::from(code == 0);
            let refused = code == ErrorCode::UnknownProducerId.code();
            shared.history_mut().counts.add("ids of others", u64::from(refused));
        }
        if believed == names.len() && shared.lives.get() == life {
            let mut history = shared.history_mut();
            let place = history.place(self.topic, self.partition);
            let writer = self.writer;
            history.judge(Err(format!("{place}: whoever has the numbers of writer {writer} is believed")));
        }
    }

    fn acknowledge(&self, shared: &Shared, base: i64, first: Stamp, count: u32) {
        let last = Last { base_offset: base, first: first.number, count };
        self.last.set((base >= 0).then_some(last));
        let mut history = shared.history_mut();
        history.counts.add("acknowledged", 1);
        let place = history.place(self.topic, self.partition);
        let verdict =
            acknowledged::acknowledged(history.partition(self.topic, self.partition), base, first, count);
        history.judge(verdict.map_err(|why| format!("{place}: {why}")));
    }
}

/// A batch behind a refused one is refused, too.
fn count_behind(shared: &Shared, code: i16) {
    let what = match super::code(code) {
        ErrorCode::OutOfOrderSequenceNumber => "held up behind a refused batch",
        ErrorCode::UnknownProducerId => "held up as one may have been refused",
        _ => return,
    };
    shared.history_mut().counts.add(what, 1);
}
