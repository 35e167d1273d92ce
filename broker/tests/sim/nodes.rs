//! Exercises the simulator's support for multiple machines.
//!
//! The nodes do not form a cluster (see `replicated/` for that). Each is a standalone broker with a topic of
//! the same name, and a client fails over between two of them.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use broker_config::BrokerConfig;
use broker_node::start::simulated::Broker;
use bytes::Bytes;
use reactor::sim::{Link, MachineId, Options, Random, Simulation};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::create_topics::{CreatableTopic, CreateTopicsRequest};
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire::kafka::record_batch::Batches;
use wire::kafka::{Records, record};

use crate::client::Client;
use crate::plan::Plan;

const TOPIC: &str = "orders";
/// How long the client waits for a node before failing over to the other.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(1);
const PRODUCE_INTERVAL: Duration = Duration::from_millis(100);
const VALUE_BYTES: usize = 2_000;
/// Two nodes that the client knows, and a third that runs on a cloned disk.
const NODES: usize = 3;

/// A fault injected into the node that the client is producing to.
#[derive(Clone, Copy, Debug)]
enum NodeFault {
    Isolated,
    /// Requests are dropped.
    DropRequests,
    /// Requests are served, but responses are dropped.
    DropResponses,
    HighLatency,
    LowBandwidth,
    Pause,
    Kill,
    PowerCut,
}

const FAULTS: [NodeFault; 8] = [
    NodeFault::Isolated,
    NodeFault::DropRequests,
    NodeFault::DropResponses,
    NodeFault::HighLatency,
    NodeFault::LowBandwidth,
    NodeFault::Pause,
    NodeFault::Kill,
    NodeFault::PowerCut,
];

/// A record that a node has acknowledged.
#[derive(Clone, Copy, Debug)]
struct Acked {
    node: usize,
    offset: usize,
    number: u64,
}

struct Nodes {
    sim: Simulation,
    seed: u64,
    config: BrokerConfig,
    machines: [MachineId; NODES],
    client: MachineId,
    acked: Rc<RefCell<Vec<Acked>>>,
}

fn address(node: usize) -> SocketAddr {
    ([10, 0, 0, 1 + node as u8], 9092).into()
}

impl Nodes {
    /// Starts two brokers with independently skewed clocks, and a client that produces to the first.
    fn new(seed: u64) -> Nodes {
        let sim = Simulation::new(Options::new(seed));
        let clocks = Random::new(seed, "clocks");
        let machines = std::array::from_fn(|node| {
            let machine = sim.machine(4 << 30, None);
            sim.set_address(machine, address(node).ip());
            sim.set_wall_clock(
                machine,
                clocks.below(120_000) as i64 - 60_000,
                clocks.below(1_000) as i64 - 500,
            );
            machine
        });
        let client = sim.machine(1 << 20, None);
        sim.set_address(client, [10, 0, 1, 1].into());
        let nodes =
            Nodes { sim, seed, config: Plan::new(seed).config, machines, client, acked: Rc::default() };
        for node in [0, 1] {
            nodes.start(node);
            nodes.as_client(create_topic(address(node)));
        }
        let acked = nodes.acked.clone();
        nodes.sim.start(client, move || produce_with_failover(acked));
        nodes.sim.run_for(FAILOVER_TIMEOUT);
        nodes
    }

    fn start(&self, node: usize) {
        let (config, is_up) = (self.config.clone(), Rc::new(Cell::new(false)));
        let up = is_up.clone();
        self.sim.start(self.machines[node], move || async move {
            let _broker = Broker::start(config, address(node), 1 + node as u32).await.unwrap();
            up.set(true);
            std::future::pending::<()>().await;
        });
        assert!(
            self.sim.run_until(reactor::now() + 60 * FAILOVER_TIMEOUT, || is_up.get()),
            "seed {}",
            self.seed
        );
    }

    fn as_client<T: 'static>(&self, work: impl Future<Output = T> + 'static) -> T {
        let result = Rc::new(RefCell::new(None));
        let slot = result.clone();
        self.sim.start(self.client, move || async move {
            let done = work.await;
            *slot.borrow_mut() = Some(done);
        });
        self.sim.run_until(reactor::now() + 60 * FAILOVER_TIMEOUT, || result.borrow().is_some());
        result.take().unwrap_or_else(|| panic!("seed {}: a client timed out", self.seed))
    }

    fn inject(&self, fault: NodeFault, node: usize) {
        let (sim, machine) = (&self.sim, self.machines[node]);
        match fault {
            NodeFault::Isolated => sim.set_all_links(machine, Link::Partitioned),
            NodeFault::DropRequests => sim.set_link(self.client, machine, Link::Partitioned),
            NodeFault::DropResponses => sim.set_link(machine, self.client, Link::Partitioned),
            NodeFault::HighLatency => sim.set_links(machine, self.client, Link::Slow(FAILOVER_TIMEOUT)),
            NodeFault::LowBandwidth => {
                sim.set_link(self.client, machine, Link::Throttled(VALUE_BYTES as u64 / 2));
            }
            NodeFault::Pause => sim.pause(machine),
            NodeFault::Kill => sim.kill(machine),
            NodeFault::PowerCut => sim.power_cut(machine),
        }
    }

    fn heal(&self, fault: NodeFault, node: usize) {
        self.sim.set_all_links(self.machines[node], Link::Healthy);
        self.sim.resume(self.machines[node]);
        if matches!(fault, NodeFault::Kill | NodeFault::PowerCut) {
            self.start(node);
        }
        self.sim.run_for(FAILOVER_TIMEOUT);
    }

    /// Returns the node that acknowledged the latest record.
    fn active_node(&self) -> usize {
        self.acked.borrow().last().expect("at least one record should be acknowledged").node
    }

    /// Asserts that node `reader` has every record among the first `count` that node `writer` acknowledged.
    fn check(&self, writer: usize, count: usize, reader: usize) {
        let stored = self.as_client(read_all(address(reader)));
        for acked in self.acked.borrow()[..count].iter().filter(|acked| acked.node == writer) {
            assert_eq!(stored.get(acked.offset), Some(&acked.number), "seed {}: {acked:?}", self.seed);
        }
    }
}

async fn create_topic(address: SocketAddr) {
    let topic =
        CreatableTopic { name: TOPIC.into(), num_partitions: 1, replication_factor: 1, ..Default::default() };
    let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 10_000, ..Default::default() };
    assert_eq!(Client::new(address, "admin").call(7, &request).await.unwrap().topics[0].error_code, 0);
}

/// Produces numbered records to one node until it stops acknowledging them, and then switches to the other.
async fn produce_with_failover(acked: Rc<RefCell<Vec<Acked>>>) {
    let mut number = 0;
    for node in [0, 1].into_iter().cycle() {
        let mut client = Client::new(address(node), "writer");
        while let Ok(Some(offset)) = reactor::timeout(FAILOVER_TIMEOUT, write(&mut client, number)).await {
            acked.borrow_mut().push(Acked { node, offset, number });
            number += 1;
            reactor::sleep(PRODUCE_INTERVAL).await;
        }
    }
}

async fn write(client: &mut Client, number: u64) -> Option<usize> {
    let value = number.to_be_bytes().repeat(VALUE_BYTES / 8);
    let mut batch = BatchBuilder::new(Codec::None);
    batch.push(&NewRecord {
        timestamp: reactor::wall_clock_ms(),
        value: Some(&value),
        ..NewRecord::default()
    });
    let partition_data = vec![PartitionProduceData { index: 0, records: Some(batch.build().unwrap()) }];
    let topic_data = vec![TopicProduceData { name: TOPIC.into(), partition_data, ..Default::default() }];
    let request = ProduceRequest { acks: -1, timeout_ms: 10_000, topic_data, ..Default::default() };
    let response = client.call(9, &request).await.ok()?;
    let partition = &response.responses[0].partition_responses[0];
    (partition.error_code == 0).then_some(partition.base_offset as usize)
}

/// Returns the numbers of a node's records, indexed by offset.
async fn read_all(address: SocketAddr) -> Vec<u64> {
    let (mut client, mut numbers) = (Client::new(address, "reader"), Vec::new());
    loop {
        let fetch_offset = numbers.len() as i64;
        let partitions =
            vec![FetchPartition { fetch_offset, partition_max_bytes: i32::MAX, ..Default::default() }];
        let topics = vec![FetchTopic { topic: TOPIC.into(), partitions, ..Default::default() }];
        let request = FetchRequest { max_bytes: i32::MAX, topics, ..Default::default() };
        let response = client.call(12, &request).await.unwrap();
        let partition = &response.responses[0].partitions[0];
        assert_eq!(partition.error_code, 0);
        if let Records::Bytes(parts) = &partition.records {
            for batch in Batches::new(Bytes::from(parts.concat())) {
                for record in record::Records::new(&batch.unwrap(), 1 << 20).unwrap() {
                    numbers.push(u64::from_be_bytes(*record.unwrap().value.unwrap().first_chunk().unwrap()));
                }
            }
        }
        if numbers.len() as i64 >= partition.high_watermark {
            return numbers;
        }
    }
}

/// Injects each fault once, in an order and at times determined by the seed. Returns the trace hash.
pub(crate) fn run_every_fault(seed: u64) -> u64 {
    let nodes = Nodes::new(seed);
    let (random, mut faults) = (Random::new(seed, "troubles"), FAULTS.to_vec());
    while !faults.is_empty() {
        let fault = faults.swap_remove(random.below(faults.len() as u64) as usize);
        nodes.sim.run_for(Duration::from_micros(random.below(200_000)));
        let (node, before) = (nodes.active_node(), nodes.acked.borrow().len());
        nodes.inject(fault, node);
        nodes.sim.run_for(2 * FAILOVER_TIMEOUT);
        // Skip one acknowledgment, which may have been in flight already.
        let since: Vec<Acked> = nodes.acked.borrow().iter().skip(before + 1).copied().collect();
        let failed_over = since.len() >= 3 && since.iter().all(|acked| acked.node != node);
        assert!(failed_over, "seed {seed}: no failover after {fault:?} on node {node}: {since:?}");
        nodes.heal(fault, node);
    }
    for node in [0, 1] {
        let count = nodes.acked.borrow().len();
        nodes.check(node, count, node);
    }
    nodes.sim.trace_hash()
}

#[test]
fn client_fails_over_without_losing_acked_records() {
    for seed in 1..=4 {
        run_every_fault(seed);
    }
}

#[test]
fn multi_node_trace_is_determined_by_seed() {
    let [first, again, other] = [11, 11, 12].map(run_every_fault);
    assert!(first == again && first != other);
}

#[test]
fn cloned_disk_has_all_acked_records_and_empty_disk_has_none() {
    for seed in 1..=4 {
        let nodes = Nodes::new(seed);
        let (count, [first, _, third]) = (nodes.acked.borrow().len(), nodes.machines);
        assert!(count > 3 && nodes.active_node() == 0);
        nodes.sim.put_disk(third, nodes.sim.clone_disk(first));
        nodes.start(2);
        nodes.check(0, count, 2);

        nodes.sim.power_cut(first);
        let (count, disk) = (nodes.acked.borrow().len(), nodes.sim.take_disk(first));
        nodes.sim.run_for(2 * FAILOVER_TIMEOUT);
        nodes.start(0);
        nodes.as_client(create_topic(address(0)));
        assert!(nodes.as_client(read_all(address(0))).is_empty());
        nodes.sim.kill(first);
        nodes.sim.put_disk(first, disk);
        nodes.start(0);
        nodes.check(0, count, 0);
    }
}
