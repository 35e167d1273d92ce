//! Producers that retry each batch until it is acknowledged, with and without transactions.

use std::ops::Range;
use std::rc::Rc;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::produce::ProduceRequest;

use super::super::clients::copiers::Exit;
use super::super::clients::{RoutingClient, TOPIC, produce_request};
use super::super::transactional_producer::{self, TransactionalProducer};
use super::Workload;
use super::history::{Message, RecordId};
use crate::workload::pause;

const TRANSACTIONAL_ID: &str = "dispatcher";
/// The number of different keys. It is small, so that records often wait for their key.
const KEYS: u64 = 12;

/// Returns all producers. They stop when the faults are healed.
pub(super) fn all(workload: &Rc<Workload>) -> Vec<LocalBoxFuture<'static, ()>> {
    let plain = (0..workload.plan.partitions).map(|index| produce(Rc::clone(workload), index).boxed_local());
    let transactional =
        workload.plan.has_transactions.then(|| produce_transactions(Rc::clone(workload)).boxed_local());
    plain.chain(transactional).collect()
}

async fn produce(workload: Rc<Workload>, partition: i32) {
    let mut client = workload.client(partition, "producer");
    let mut is_last = false;
    while !is_last {
        is_last = workload.is_draining();
        // With a producer ID per batch, no sequence number depends on a batch that an unclean election removed.
        let id = workload.history.borrow().messages.len() as i64;
        let batch = new_batch(&client).producer(Producer { id, epoch: 0, base_sequence: 0 });
        let (request, numbers) = fill(&workload, &client, batch, true);
        if let Err(Exit::Rejected(code)) = send(&workload, &mut client, &request, numbers).await {
            workload.fail(&format!("Produce failed with {code:?}"));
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
        let batch = new_batch(leader).producer(producer.at_sequence(0)).transactional();
        let (request, numbers) = fill(workload, leader, batch, false);
        let request = ProduceRequest { transactional_id: Some(producer.name.clone()), ..request };
        send(workload, leader, &request, numbers.clone()).await?;
        pause(&leader.random, 300_000).await;
        let committed = leader.random.one_in(2);
        let set_outcome = |is_committed| {
            for message in &mut workload.history.borrow_mut().messages[numbers.clone()] {
                message.is_committed = is_committed;
            }
        };
        producer.end(committed, set_outcome).await?;
        workload.count(if committed { "transactions committed" } else { "transactions aborted" }, 1);
        pause(&leader.random, 500_000).await;
    }
    Ok(())
}

fn new_batch(client: &RoutingClient) -> BatchBuilder {
    BatchBuilder::new(*client.random.pick(&[Codec::None, Codec::None, Codec::Lz4]))
}

/// Adds new records to a batch. Returns the request and the numbers of the records.
fn fill(
    workload: &Workload,
    client: &RoutingClient,
    mut batch: BatchBuilder,
    is_committed: bool,
) -> (ProduceRequest, Range<usize>) {
    let (messages, random) = (&mut workload.history.borrow_mut().messages, &client.random);
    let numbers = messages.len()..messages.len() + random.range(1..8) as usize;
    for number in numbers.clone() {
        let message = Message {
            key: (!random.one_in(8)).then(|| random.below(KEYS) as u8),
            created: reactor::now(),
            timestamp_ms: reactor::wall_clock_ms(),
            is_committed: Some(is_committed),
        };
        // A few records are large enough for the broker to cut their batch down to the acquired records.
        let value = (number as u32).to_be_bytes().repeat(if random.one_in(20) { 1_200 } else { 4 });
        batch.push(&NewRecord {
            timestamp: message.timestamp_ms,
            key: message.key.as_ref().map(std::slice::from_ref),
            value: Some(&value),
            headers: &[("x-priority", Some(random.pick(&["0", "0", "1", "7"]).as_bytes()))],
        });
        messages.push(message);
    }
    (produce_request(TOPIC, client.partition, batch, -1), numbers)
}

async fn send(
    workload: &Workload,
    client: &mut RoutingClient,
    request: &ProduceRequest,
    numbers: Range<usize>,
) -> Result<(), Exit> {
    let response = client
        .call_with_retry(None, 12, request, |response| {
            response.responses[0].partition_responses[0].error_code
        })
        .await?;
    let (partition, base) = (client.partition, response.responses[0].partition_responses[0].base_offset);
    workload.count("records produced", numbers.len());
    let records = (base..).zip(numbers).map(|(offset, number)| RecordId { partition, offset, number });
    workload.history.borrow_mut().stored.extend(records);
    Ok(())
}
