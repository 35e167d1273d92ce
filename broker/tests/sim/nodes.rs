//! Several nodes in the test bed. They are no cluster (`replicated/` has that): each is a broker with a topic of the same name, and a client
//! that has the addresses of two goes on at the other when its own is in trouble.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use broker::config::BrokerConfig;
use broker::start::simulated::Broker;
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
/// How long the client waits for a node before it goes to the other.
const PATIENCE: Duration = Duration::from_secs(1);
const BETWEEN_RECORDS: Duration = Duration::from_millis(100);
const VALUE_BYTES: usize = 2_000;
/// Two that the client knows, and one for a clone.
const NODES: usize = 3;

/// What happens to the node that the client writes to.
#[derive(Clone, Copy, Debug)]
enum Trouble {
    Cable,
    /// Requests do not arrive.
    WayThere,
    /// They do, and are served; answers do not.
    WayBack,
    Slow,
    Thin,
    Pause,
    Kill,
    PowerCut,
}

const TROUBLES: [Trouble; 8] = [
    Trouble::Cable,
    Trouble::WayThere,
    Trouble::WayBack,
    Trouble::Slow,
    Trouble::Thin,
    Trouble::Pause,
    Trouble::Kill,
    Trouble::PowerCut,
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
    /// Two brokers run, each by a clock of its own, and the client writes to the first.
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
        nodes.sim.start(client, move || write_to_either(acked));
        nodes.sim.run_for(PATIENCE);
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
        assert!(self.sim.run_until(reactor::now() + 60 * PATIENCE, || is_up.get()), "seed {}", self.seed);
    }

    fn as_client<T: 'static>(&self, work: impl Future<Output = T> + 'static) -> T {
        let result = Rc::new(RefCell::new(None));
        let place = result.clone();
        self.sim.start(self.client, move || async move {
            let done = work.await;
            *place.borrow_mut() = Some(done);
        });
        self.sim.run_until(reactor::now() + 60 * PATIENCE, || result.borrow().is_some());
        result.take().unwrap_or_else(|| panic!("seed {}: a client hangs", self.seed))
    }

    fn begin(&self, trouble: Trouble, node: usize) {
        let (sim, machine) = (&self.sim, self.machines[node]);
        match trouble {
            Trouble::Cable => sim.set_cable(machine, Link::Silent),
            Trouble::WayThere => sim.set_link(self.client, machine, Link::Silent),
            Trouble::WayBack => sim.set_link(machine, self.client, Link::Silent),
            Trouble::Slow => sim.set_links(machine, self.client, Link::Slow(PATIENCE)),
            Trouble::Thin => sim.set_link(self.client, machine, Link::Thin(VALUE_BYTES as u64 / 2)),
            Trouble::Pause => sim.pause(machine),
            Trouble::Kill => sim.kill(machine),
            Trouble::PowerCut => sim.power_cut(machine),
        }
    }

    fn end(&self, trouble: Trouble, node: usize) {
        self.sim.set_cable(self.machines[node], Link::Open);
        self.sim.resume(self.machines[node]);
        if matches!(trouble, Trouble::Kill | Trouble::PowerCut) {
            self.start(node);
        }
        self.sim.run_for(PATIENCE);
    }

    /// The node that has acknowledged last.
    fn in_use(&self) -> usize {
        self.acked.borrow().last().expect("a record").node
    }

    /// All that `writer` has acknowledged, of the first `count` records, is at `reader`.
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
    let ask = CreateTopicsRequest { topics: vec![topic], timeout_ms: 10_000, ..Default::default() };
    assert_eq!(Client::new(address, "admin").ask(7, &ask).await.unwrap().topics[0].error_code, 0);
}

/// Writes numbered records to one node for as long as that acknowledges them, then to the other.
async fn write_to_either(acked: Rc<RefCell<Vec<Acked>>>) {
    let mut number = 0;
    for node in [0, 1].into_iter().cycle() {
        let mut client = Client::new(address(node), "writer");
        while let Ok(Some(offset)) = reactor::timeout(PATIENCE, write(&mut client, number)).await {
            acked.borrow_mut().push(Acked { node, offset, number });
            number += 1;
            reactor::sleep(BETWEEN_RECORDS).await;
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
    let ask = ProduceRequest { acks: -1, timeout_ms: 10_000, topic_data, ..Default::default() };
    let answer = client.ask(9, &ask).await.ok()?;
    let partition = &answer.responses[0].partition_responses[0];
    (partition.error_code == 0).then_some(partition.base_offset as usize)
}

/// The numbers of a node's records, by offset.
async fn read_all(address: SocketAddr) -> Vec<u64> {
    let (mut client, mut numbers) = (Client::new(address, "reader"), Vec::new());
    loop {
        let fetch_offset = numbers.len() as i64;
        let partitions =
            vec![FetchPartition { fetch_offset, partition_max_bytes: i32::MAX, ..Default::default() }];
        let topics = vec![FetchTopic { topic: TOPIC.into(), partitions, ..Default::default() }];
        let ask = FetchRequest { max_bytes: i32::MAX, topics, ..Default::default() };
        let answer = client.ask(12, &ask).await.unwrap();
        let partition = &answer.responses[0].partitions[0];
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

/// Each trouble once, in an order and at moments of the seed's. The trace's hash.
pub(crate) fn every_trouble(seed: u64) -> u64 {
    let nodes = Nodes::new(seed);
    let (random, mut troubles) = (Random::new(seed, "troubles"), TROUBLES.to_vec());
    while !troubles.is_empty() {
        let trouble = troubles.swap_remove(random.below(troubles.len() as u64) as usize);
        nodes.sim.run_for(Duration::from_micros(random.below(200_000)));
        let (node, before) = (nodes.in_use(), nodes.acked.borrow().len());
        nodes.begin(trouble, node);
        nodes.sim.run_for(2 * PATIENCE);
        // One may have been on its way.
        let since: Vec<Acked> = nodes.acked.borrow().iter().skip(before + 1).copied().collect();
        let goes_on = since.len() >= 3 && since.iter().all(|acked| acked.node != node);
        assert!(goes_on, "seed {seed}: {trouble:?} at node {node}, then {since:?}");
        nodes.end(trouble, node);
    }
    for node in [0, 1] {
        let count = nodes.acked.borrow().len();
        nodes.check(node, count, node);
    }
    nodes.sim.trace_hash()
}

#[test]
fn a_client_whose_node_is_cut_off_goes_on_at_the_other_and_nothing_acknowledged_is_lost() {
    for seed in 1..=4 {
        every_trouble(seed);
    }
}

#[test]
fn several_nodes_give_one_trace_for_one_seed() {
    let [first, again, other] = [11, 11, 12].map(every_trouble);
    assert!(first == again && first != other);
}

#[test]
fn a_clone_of_a_running_node_has_all_that_was_acknowledged_and_an_empty_disk_nothing() {
    for seed in 1..=4 {
        let nodes = Nodes::new(seed);
        let (count, [first, _, third]) = (nodes.acked.borrow().len(), nodes.machines);
        assert!(count > 3 && nodes.in_use() == 0);
        nodes.sim.put_disk(third, nodes.sim.clone_disk(first));
        nodes.start(2);
        nodes.check(0, count, 2);

        nodes.sim.power_cut(first);
        let (count, disk) = (nodes.acked.borrow().len(), nodes.sim.take_disk(first));
        nodes.sim.run_for(2 * PATIENCE);
        nodes.start(0);
        nodes.as_client(create_topic(address(0)));
        assert!(nodes.as_client(read_all(address(0))).is_empty());
        nodes.sim.kill(first);
        nodes.sim.put_disk(first, disk);
        nodes.start(0);
        nodes.check(0, count, 0);
    }
}
