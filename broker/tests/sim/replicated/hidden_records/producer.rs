//! Producers of batches that mix ordinary records, delayed records, half messages, commands and repetitions.

use std::ops::Range;
use std::rc::Rc;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use reactor::sim::Random;
use reactor::wall_clock_ms;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::hidden::Decision;
use wire::kafka::produce::{ProduceRequest, ProduceResponse};
use wire::kafka::reserved_headers::{
    DELAY, DELAY_LEVEL, DELIVER_AT, HALF, HALF_COMMIT, HALF_ROLLBACK, MESSAGE_ID, TAG, TIMER_CANCEL,
};
use wire::kafka::{ErrorCode, Str};

use super::super::clients::copiers::Exit;
use super::super::clients::{RoutingClient, TOPIC, produce_request};
use super::super::test_cluster::SECOND;
use super::super::transactional_producer::{self, TransactionalProducer};
use super::history::{History, Kind, Message, Outcome, SentBatch, tag_of, value_of};
use super::plan::Deduplication;
use super::{Workload, timers};
use crate::client::Client;
use crate::workload::pause;

/// An offset that no log reaches.
pub(super) const UNKNOWN_OFFSET: i64 = 1 << 40;
const TRANSACTIONAL_ID: &str = "scheduler";
/// The number of recent messages among which commands and repetitions choose.
const RECENT_MESSAGES: usize = 150;

/// A record that is about to be sent.
#[derive(Clone, Copy)]
pub(super) struct Draft {
    pub(super) kind: Kind,
    pub(super) id: MessageId,
}

/// The `x-msg-id` of a [`Draft`].
#[derive(Clone, Copy)]
pub(super) enum MessageId {
    Absent,
    New,
    /// The ID of the message with this number.
    Repeated(usize),
}

/// A batch that is in the history, and the request that sends it.
pub(super) struct Prepared {
    pub(super) index: usize,
    pub(super) request: ProduceRequest,
}

impl From<Kind> for Draft {
    fn from(kind: Kind) -> Self {
        Self { kind, id: MessageId::Absent }
    }
}

/// Returns all producers. They stop when the faults are healed.
pub(super) fn all(workload: &Rc<Workload>) -> Vec<LocalBoxFuture<'static, ()>> {
    let mut all = Vec::new();
    for partition in (0..workload.plan.partitions).filter(|_| workload.plan.has_producers) {
        all.push(produce_idempotently(Rc::clone(workload), partition).boxed_local());
        all.push(produce_plainly(Rc::clone(workload), partition).boxed_local());
    }
    all.extend(
        workload.plan.has_transactions.then(|| produce_transactions(Rc::clone(workload)).boxed_local()),
    );
    all
}

/// Adds a batch to the history. It is transactional if `transactional_id` is set.
pub(super) fn prepare(
    workload: &Workload,
    client: &RoutingClient,
    producer: Option<Producer>,
    transactional_id: Option<Str>,
    mut drafts: Vec<Draft>,
) -> Prepared {
    if workload.plan.allows_unclean {
        // This record shows whether and where the final log has the batch.
        drafts.insert(0, Kind::Ordinary.into());
    }
    let codecs = [Codec::None, Codec::None, Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd];
    let (mut batch, is_transactional) =
        (BatchBuilder::new(*client.random.pick(&codecs)), transactional_id.is_some());
    if let Some(producer) = producer {
        batch = batch.producer(producer);
    }
    if is_transactional {
        batch = batch.transactional();
    }
    let History { messages, batches, .. } = &mut *workload.history.borrow_mut();
    let (index, numbers) = (batches.len(), messages.len()..messages.len() + drafts.len());
    for (number, Draft { kind, id }) in numbers.clone().zip(drafts) {
        let id = match id {
            MessageId::Absent => None,
            MessageId::New => Some(number),
            MessageId::Repeated(first) => Some(first),
        };
        let texts =
            [Some((TAG, tag_of(number).to_owned())), header_of(kind), id.map(|id| (MESSAGE_ID, id_text(id)))];
        let headers: Vec<_> =
            texts.iter().flatten().map(|(name, text)| (*name, Some(text.as_bytes()))).collect();
        let value = value_of(number);
        batch.push(&NewRecord {
            timestamp: wall_clock_ms(),
            key: None,
            value: Some(&value),
            headers: &headers,
        });
        let is_exempt = is_transactional || workload.plan.deduplication == Deduplication::Off;
        messages.push(Message { kind, id: id.filter(|_| !is_exempt), batch: index });
    }
    batches.push(SentBatch {
        partition: client.partition,
        numbers,
        sent_ms: wall_clock_ms(),
        answered_ms: i64::MAX,
        outcome: Outcome::Unknown,
        is_committed: Some(!is_transactional),
        is_transactional,
    });
    let request = ProduceRequest { transactional_id, ..produce_request(TOPIC, client.partition, batch, -1) };
    Prepared { index, request }
}

/// Sends a batch of an idempotent producer until it is stored or rejected.
pub(super) async fn send_with_retry(
    workload: &Workload,
    client: &mut RoutingClient,
    batch: &Prepared,
) -> Result<Outcome, Exit> {
    let code = |response: &ProduceResponse| match response.responses[0].partition_responses[0].error_code {
        code if code == ErrorCode::InvalidRecord.code() => 0,
        code => code,
    };
    let response = client.call_with_retry(None, 12, &batch.request, code).await?;
    Ok(record_response(workload, batch, &response))
}

/// Sends a batch once.
pub(super) async fn send_once(workload: &Workload, connection: &mut Client, batch: &Prepared) -> Outcome {
    let outcome = match reactor::timeout(6 * SECOND, connection.call(12, &batch.request)).await {
        Ok(Ok(response)) => record_response(workload, batch, &response),
        Ok(Err(_)) | Err(_) => Outcome::Unknown,
    };
    if matches!(outcome, Outcome::Unknown) {
        workload.shared.notice(format_args!("the outcome of a batch is unknown"));
    }
    outcome
}

/// Sends a batch from a new idempotent producer until it is stored or rejected.
pub(super) async fn send_new(workload: &Workload, client: &mut RoutingClient, drafts: Vec<Draft>) -> Outcome {
    let batch = prepare(workload, client, Some(new_producer(workload)), None, drafts);
    send_with_retry(workload, client, &batch).await.unwrap_or_else(|exit| fail_on(workload, &exit))
}

pub(super) fn new_producer(workload: &Workload) -> Producer {
    Producer { id: workload.history.borrow().batches.len() as i64, epoch: 0, base_sequence: 0 }
}

/// Rolls back the half messages that a broker lists as undecided, as an operator would.
pub(super) async fn roll_back_undecided(workload: &Workload, client: &mut RoutingClient) {
    for partition in 0..workload.plan.partitions {
        let Some(timers) =
            timers().into_iter().find(|each| each.partition.id.index == partition && each.is_up_to_date())
        else {
            continue;
        };
        let next = |from| timers.with_state(|state| state.next_undecided(from));
        let rollback = |target| Kind::Command { decision: Decision::Rollback, target, id: None }.into();
        let drafts: Vec<_> =
            std::iter::successors(next(0), |offset| next(offset + 1)).map(rollback).collect();
        if !drafts.is_empty() {
            (client.partition, client.route) = (partition, None);
            send_new(workload, client, drafts).await;
        }
    }
}

fn record_response(workload: &Workload, batch: &Prepared, response: &ProduceResponse) -> Outcome {
    let response = &response.responses[0].partition_responses[0];
    let outcome = match ErrorCode::from_code(response.error_code).unwrap() {
        ErrorCode::None => Outcome::Stored { base_offset: response.base_offset },
        ErrorCode::InvalidRecord => {
            Outcome::Rejected(response.error_message.as_deref().unwrap_or_default().to_owned())
        }
        code if code.is_retriable() => return Outcome::Unknown,
        code => workload.fail(&format!("Produce failed with {code:?}")),
    };
    let History { messages, batches, .. } = &mut *workload.history.borrow_mut();
    let sent = &mut batches[batch.index];
    (sent.answered_ms, sent.outcome) = (wall_clock_ms(), outcome.clone());
    tracing::info!(?sent, messages = ?&messages[sent.numbers.clone()], "a batch was answered");
    outcome
}

fn fail_on(workload: &Workload, exit: &Exit) -> ! {
    let Exit::Rejected(code) = exit else { unreachable!("these producers do not crash") };
    workload.fail(&format!("a producer failed with {code:?}"))
}

async fn produce_idempotently(workload: Rc<Workload>, partition: i32) {
    let mut client = workload.client(partition, "idempotent");
    let mut current = None;
    while !workload.is_draining() {
        let producer = current.unwrap_or_else(|| new_producer(&workload));
        let batch = prepare(&workload, &client, Some(producer), None, random_batch(&workload, &client));
        let outcome = send_with_retry(&workload, &mut client, &batch).await;
        let count = workload.history.borrow().batches[batch.index].numbers.len() as i32;
        current = match outcome.unwrap_or_else(|exit| fail_on(&workload, &exit)) {
            // No sequence number may depend on a batch that an unclean election can remove.
            _ if workload.plan.allows_unclean => None,
            Outcome::Stored { .. } => {
                Some(Producer { base_sequence: producer.base_sequence + count, ..producer })
            }
            // Like the Java client, the producer starts a new epoch after a rejection.
            _ => Some(Producer { epoch: producer.epoch + 1, base_sequence: 0, ..producer }),
        };
        pause(&client.random, 250_000 * workload.plan.partitions as u64).await;
    }
}

/// Sends each batch once. The producer waits long for a response, so that deposed leaders get to respond.
async fn produce_plainly(workload: Rc<Workload>, partition: i32) {
    let mut client = workload.client(partition, "plain");
    while !workload.is_draining() {
        client.route().await;
        let Some((mut connection, epoch)) = client.route.take() else { continue };
        let batch = prepare(&workload, &client, None, None, random_batch(&workload, &client));
        if send_once(&workload, &mut connection, &batch).await == Outcome::Unknown {
            workload.count("batches with an unknown outcome", 1);
        } else {
            client.route = Some((connection, epoch));
        }
        pause(&client.random, 250_000 * workload.plan.partitions as u64).await;
    }
}

/// Commits and aborts transactions on the first partition. The last one ends normally, so none stays open.
async fn produce_transactions(workload: Rc<Workload>) {
    let mut leader = workload.client(0, TRANSACTIONAL_ID);
    transactional_producer::run(&*workload, TRANSACTIONAL_ID, async |producer| {
        run_incarnation(&workload, producer, &mut leader).await
    })
    .await;
}

async fn run_incarnation(
    workload: &Workload,
    producer: &mut TransactionalProducer<'_>,
    leader: &mut RoutingClient,
) -> Result<(), Exit> {
    while !workload.is_draining() {
        let (mut indexes, mut base_sequence) = (Vec::new(), 0);
        for _ in 0..leader.random.range(1..3) {
            let drafts: Vec<_> =
                (0..leader.random.range(1..4)).map(|_| transactional_record(workload, leader)).collect();
            let fields = producer.at_sequence(base_sequence);
            base_sequence += drafts.len() as i32;
            let batch = prepare(workload, leader, Some(fields), Some(producer.name.clone()), drafts);
            send_with_retry(workload, leader, &batch).await?;
            indexes.push(batch.index);
            pause(&leader.random, 400_000).await;
        }
        let committed = leader.random.one_in(2);
        let set_outcome = |is_committed| {
            for index in &indexes {
                workload.history.borrow_mut().batches[*index].is_committed = is_committed;
            }
        };
        producer.end(committed, set_outcome).await?;
        pause(&leader.random, 500_000).await;
    }
    Ok(())
}

/// Returns the records of a batch. Many batches have only commands, or no visible record.
fn random_batch(workload: &Workload, client: &RoutingClient) -> Vec<Draft> {
    let (history, random) = (workload.history.borrow(), &client.random);
    let kinds: Range<u64> = random.pick(&[0..2, 0..2, 2..6, 2..10, 2..10, 0..10]).clone();
    let first_number = history.messages.len() + usize::from(workload.plan.allows_unclean);
    let mut drafts: Vec<Draft> = Vec::new();
    for _ in 0..random.range(1..if kinds.end == 2 { 3 } else { 7 }) {
        let new = |kind| Draft { kind, id: *random.pick(&[MessageId::Absent, MessageId::New]) };
        let draft = match random.range(kinds.clone()) {
            0..2 => random_command(workload, &history, client).map(Draft::from),
            2..5 => Some(new(random_delay(random))),
            5 => Some(new(Kind::Half)),
            6..8 => Some(new(Kind::Ordinary)),
            8 if matches!(drafts.first(), Some(Draft { kind: Kind::Ordinary, id: MessageId::New })) => {
                Some(Draft { kind: Kind::Ordinary, id: MessageId::Repeated(first_number) })
            }
            _ => random_repetition(workload, &history, client),
        };
        drafts.push(draft.unwrap_or_else(|| new(Kind::Ordinary)));
    }
    drafts
}

/// Returns a record for a transaction. Its message ID, if it has one, must be ignored.
fn transactional_record(workload: &Workload, client: &RoutingClient) -> Draft {
    let kind = if client.random.one_in(3) { Kind::Ordinary } else { random_delay(&client.random) };
    let repetition = random_repetition(workload, &workload.history.borrow(), client);
    // A command by the ID of a delayed record would apply to this newer one instead.
    let repetition = repetition.filter(|draft| draft.kind == Kind::Ordinary);
    Draft { kind, id: repetition.map_or(MessageId::Absent, |draft| draft.id) }
}

fn random_delay(random: &Random) -> Kind {
    let delay_ms = random.range(1..*random.pick(&[30, 400, 400, 2_500, 8_000])) as i64;
    match random.below(8) {
        0 => Kind::Delayed { delay_ms: 1_000 },
        1 | 2 => Kind::Scheduled { due_ms: wall_clock_ms() + delay_ms },
        _ => Kind::Delayed { delay_ms },
    }
}

/// Returns a command for a recent record. Most commands fit their record, but it may be delivered or decided already.
fn random_command(workload: &Workload, history: &History, client: &RoutingClient) -> Option<Kind> {
    let random = &client.random;
    let (wants_half, is_careless) = (random.one_in(2), random.one_in(15));
    let is_wanted = |number: usize| {
        history.offset_of(number).is_some()
            && match history.messages[number].kind {
                Kind::Half => wants_half,
                Kind::Delayed { .. } | Kind::Scheduled { .. } => !wants_half,
                Kind::Ordinary | Kind::Command { .. } => is_careless,
            }
    };
    let number = pick_recent(history, client, is_wanted)?;
    let decision = if wants_half == random.one_in(20) {
        Decision::Cancel
    } else {
        *random.pick(&[Decision::Commit, Decision::Commit, Decision::Rollback])
    };
    if random.one_in(40) {
        return Some(Kind::Command { decision, target: UNKNOWN_OFFSET, id: None });
    }
    let Message { kind, id, .. } = history.messages[number];
    let id = id.filter(|_| workload.plan.has_key_index && kind != Kind::Ordinary && !random.one_in(4));
    Some(Kind::Command { decision, target: history.offset_of(number)?, id })
}

/// Returns a record like a recent one, with the same message ID.
fn random_repetition(workload: &Workload, history: &History, client: &RoutingClient) -> Option<Draft> {
    let is_wanted = |number: usize| {
        let Message { kind, id, .. } = history.messages[number];
        id.is_some() && (kind == Kind::Ordinary || workload.plan.deduplication == Deduplication::WholeRun)
    };
    let Message { kind, id, .. } = history.messages[pick_recent(history, client, is_wanted)?];
    Some(Draft { kind, id: MessageId::Repeated(id?) })
}

/// Picks a message of the client's partition, preferably one of the latest.
fn pick_recent(
    history: &History,
    client: &RoutingClient,
    is_wanted: impl Fn(usize) -> bool,
) -> Option<usize> {
    let recent = (0..history.messages.len()).rev().take(RECENT_MESSAGES);
    let is_candidate =
        |number: &usize| history.batch_of(*number).partition == client.partition && is_wanted(*number);
    let candidates: Vec<_> =
        recent.filter(is_candidate).take(*client.random.pick(&[1, 4, RECENT_MESSAGES])).collect();
    (!candidates.is_empty()).then(|| *client.random.pick(&candidates))
}

fn id_text(id: usize) -> String {
    format!("m{id}")
}

/// Returns the name and the value of the header that asks for `kind`.
pub(super) fn header_of(kind: Kind) -> Option<(&'static str, String)> {
    let (name, number) = match kind {
        Kind::Ordinary => return None,
        Kind::Half => return Some((HALF, "billing".to_owned())),
        Kind::Delayed { delay_ms: 1_000 } => (DELAY_LEVEL, 1),
        Kind::Delayed { delay_ms } => (DELAY, delay_ms),
        Kind::Scheduled { due_ms } => (DELIVER_AT, due_ms),
        Kind::Command { decision, target, id } => {
            let name = match decision {
                Decision::Cancel => TIMER_CANCEL,
                Decision::Commit => HALF_COMMIT,
                Decision::Rollback => HALF_ROLLBACK,
                Decision::Abandon => wire::kafka::reserved_headers::HALF_ABANDON,
            };
            return Some((name, id.map_or_else(|| target.to_string(), id_text)));
        }
    };
    Some((name, number.to_string()))
}
