//! Kafka clients that never retry, beside the clients of the cluster workload and its transactions.
//!
//! Each producer pipelines requests for several partitions on one connection, with or without idempotence and with any
//! `acks`. Consumers wait at the end of the logs, and must receive the records of each producer once and in order.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;

use futures_util::FutureExt as _;
use reactor::Instant;
use reactor::injected_bugs::InjectedBug;
use reactor::sim::{Random, Simulation};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire::kafka::record::Records;
use wire::kafka::record_batch::Batches;

use super::super::clients::{self, TOPIC, copiers};
use super::super::fault_injector::FaultProfile;
use super::super::faults::{NodeOptions, address};
use super::super::harness::{self, RunPlan};
use super::super::inspect::{self, leader_of};
use super::super::ledger::PartitionLedger;
use super::super::test_cluster::{SECOND, spawn_all};
use crate::client::Client;
use crate::history::Counts;
use crate::mover::Moves;
use crate::workload::consumer::concat_records;
use crate::workload::pause;

const STREAM: &str = "stream";
const PARTITIONS: i32 = 4;
/// The `acks` of each producer, and whether it is idempotent.
const PRODUCERS: [(i16, bool); 4] = [(0, false), (1, false), (-1, false), (-1, true)];
const IN_FLIGHT_MAX: u64 = 5;

type Workload = harness::Workload<Plan>;

#[derive(Debug)]
struct Plan {
    seed: u64,
    moves: Moves,
    replicas: i16,
    is_async: bool,
}

/// The records of one producer in one partition, which are numbered from 0.
#[derive(Default, Debug)]
struct Sequence {
    sent_at: Vec<Instant>,
    received: usize,
}

/// The sequences by partition and producer.
type History = BTreeMap<(i32, usize), Sequence>;

impl RunPlan for Plan {
    type History = History;

    fn seed(&self) -> u64 {
        self.seed
    }

    fn nodes(&self) -> usize {
        harness::node_count(self.seed)
    }

    fn moves(&self) -> Moves {
        self.moves
    }

    fn new_history(&self) -> History {
        History::new()
    }

    fn fault_profile(&self) -> FaultProfile {
        FaultProfile {
            name: "no faults",
            topics: &[],
            allows_unclean: false,
            special_fault: |_, _| Box::pin(async {}),
        }
    }

    fn describe_progress(history: &History) -> String {
        let progress: Vec<_> = history.iter().map(|(key, it)| (key, it.received, it.sent_at.len())).collect();
        format!("received and sent: {progress:?}")
    }
}

pub(super) fn run(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let random = Random::new(seed, "fault-free plan");
    let replicas = (*random.pick(&[1, 2, 3, 3])).min(harness::node_count(seed) as i16);
    let plan = Plan { seed, moves: Moves::constant(seed), replicas, is_async: random.one_in(3) };
    harness::run(
        plan,
        injected,
        |_: &Simulation, _: &mut NodeOptions| {},
        async |workload, faults| {
            let (plan, shared, admin) = (&workload.plan, &workload.shared, workload.client(0, "admin"));
            shared.ledger.borrow_mut().partitions.push(PartitionLedger::default());
            let durability = [("durability", if plan.is_async { "async" } else { "fsync" })];
            admin.create_with_retry(STREAM, PARTITIONS, plan.replicas, &durability).await;
            admin.create_with_retry(TOPIC, 1, plan.replicas, &[("segment.ms", "500")]).await;
            reactor::sleep(SECOND).await;

            let mut all = clients::of_partition(shared, 0);
            all.push(copiers::run(shared.clone()).boxed_local());
            for node in 0..plan.nodes() {
                let led: Vec<_> =
                    (0..PARTITIONS).filter(|index| leader_of(STREAM, *index).unwrap_or(0) == node).collect();
                let client =
                    || Leader { workload: Rc::clone(workload), address: address(node), led: led.clone() };
                all.extend((0..PRODUCERS.len()).map(|producer| client().produce(producer).boxed_local()));
                all.push(client().consume().boxed_local());
            }
            let all = spawn_all(all);
            shared.run_without_faults().await;
            workload.start_draining(faults).await;
            workload.within("all clients to be served", all).await;
            workload.within("the partition to be read", clients::read_partitions(shared)).await;
            workload.verify(shared.ledger.borrow().violation.clone().map_or(Ok(()), Err));
        },
    )
}

/// A node, with the partitions that it leads for the whole run.
struct Leader {
    workload: Rc<Workload>,
    address: SocketAddr,
    led: Vec<i32>,
}

impl Leader {
    async fn produce(self, producer: usize) {
        let (workload, acks) = (&self.workload, PRODUCERS[producer].0);
        let name = format!("producer {producer} of {}", self.address);
        let (mut client, random) = (Client::new(self.address, &name), Random::new(workload.plan.seed, &name));
        while !workload.is_draining() {
            let mut in_flight = Vec::new();
            for _ in 0..=random.below(IN_FLIGHT_MAX) {
                if workload.is_draining() {
                    break;
                }
                let request = self.next_request(producer, &random);
                in_flight.push(client.send(12, &request).await.expect("a producer was disconnected"));
                pause(&random, 600).await;
            }
            let sent = reactor::now();
            for id in in_flight.into_iter().filter(|_| acks != 0) {
                let response =
                    client.receive::<ProduceRequest>(12, id).await.expect("a producer was disconnected");
                if response.responses[0].partition_responses.iter().any(|result| result.error_code != 0) {
                    workload.fail(&format!("{name} got {response:?} at {:?}", reactor::now()));
                }
            }
            workload.shared.notice_delay(&name, sent);
            pause(&random, 20_000).await;
        }
        // A broker may drop the unread requests of a connection that is closed.
        reactor::sleep(SECOND).await;
    }

    /// Returns a request with one record for each of some partitions.
    fn next_request(&self, producer: usize, random: &Random) -> ProduceRequest {
        let ((acks, is_idempotent), first) = (PRODUCERS[producer], *random.pick(&self.led));
        let data = |index: &i32| {
            let mut history = self.workload.history.borrow_mut();
            let sent_at = &mut history.entry((*index, producer)).or_default().sent_at;
            // Large batches wait for space, and compressed ones yield while they are validated.
            let (codec, bytes) = match random.below(200) {
                0 => (Codec::None, 20_000),
                1 | 2 => (Codec::Lz4, 200_000),
                _ => (Codec::None, 40),
            };
            let mut batch = BatchBuilder::new(codec);
            if is_idempotent {
                batch =
                    batch.producer(Producer { id: 1 << 40, epoch: 0, base_sequence: sent_at.len() as i32 });
            }
            let mut value = [producer as u32, sent_at.len() as u32].map(u32::to_be_bytes).concat();
            value.resize(bytes, 0);
            batch.push(&NewRecord {
                timestamp: reactor::wall_clock_ms(),
                value: Some(&value),
                ..NewRecord::default()
            });
            sent_at.push(reactor::now());
            PartitionProduceData { index: *index, records: Some(batch.build().unwrap()) }
        };
        let partition_data =
            self.led.iter().filter(|index| **index == first || random.one_in(2)).map(data).collect();
        let topic_data = vec![TopicProduceData { name: STREAM.into(), partition_data, ..Default::default() }];
        ProduceRequest { acks, timeout_ms: 10_000, topic_data, ..Default::default() }
    }

    async fn consume(self) {
        let workload = &self.workload;
        let mut client = Client::new(self.address, "consumer");
        let mut offsets: BTreeMap<i32, i64> = self.led.iter().map(|index| (*index, 0)).collect();
        // A move must not change the leader epoch.
        let image = inspect::newest_image().unwrap();
        let has_all = || {
            let history = workload.history.borrow();
            history
                .iter()
                .all(|((index, _), it)| !self.led.contains(index) || it.received == it.sent_at.len())
        };
        while !workload.is_draining() || !has_all() {
            let partition = |(&partition, &fetch_offset)| FetchPartition {
                partition,
                current_leader_epoch: image
                    .topic(STREAM)
                    .unwrap()
                    .partition(partition)
                    .unwrap()
                    .leader_epoch
                    .0,
                fetch_offset,
                partition_max_bytes: 1 << 20,
                ..Default::default()
            };
            let partitions = offsets.iter().map(partition).collect();
            let topics = vec![FetchTopic { topic: STREAM.into(), partitions, ..Default::default() }];
            let request = FetchRequest {
                max_wait_ms: 500,
                min_bytes: 1,
                max_bytes: 1 << 20,
                topics,
                ..Default::default()
            };
            let response = client.call(12, &request).await.expect("a consumer was disconnected");
            for data in response.responses.iter().flat_map(|topic| &topic.partitions) {
                if data.error_code != 0 {
                    workload.fail(&format!("a consumer got {data:?} at {:?}", reactor::now()));
                }
                for batch in Batches::new(concat_records(&data.records)).map_while(Result::ok) {
                    for record in Records::new(&batch, usize::MAX).unwrap().map(Result::unwrap) {
                        self.receive(data.partition_index, &record.value.unwrap());
                        offsets.insert(data.partition_index, record.offset + 1);
                    }
                }
            }
        }
    }

    fn receive(&self, index: i32, value: &[u8]) {
        let [producer, number] =
            [0, 4].map(|at| u32::from_be_bytes(*value[at..].first_chunk().unwrap()) as usize);
        let mut history = self.workload.history.borrow_mut();
        let sequence = history.get_mut(&(index, producer)).unwrap();
        if number != sequence.received {
            let expected = sequence.received;
            self.workload.fail(&format!(
                "partition {index} has record {number} of producer {producer} instead of {expected}"
            ));
        }
        self.workload.shared.notice_delay("the delivery of a record", sequence.sent_at[number]);
        self.workload.count("pipelined records consumed", 1);
        sequence.received += 1;
    }
}
