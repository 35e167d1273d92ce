//! Simulates power cuts while nodes with several disks are created, rebalanced and repaired, and while their
//! partitions move between the shards of a disk.
//!
//! Directories on one simulated device stand in for the disks. `DISK_SEEDS` sets the number of seeds, and `SEED`
//! selects one.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use broker_config::{BrokerConfig, Settings};
use broker_node::start::disk_commands;
use broker_node::start::simulated::{self, Broker};
use bytes::Bytes;
use reactor::injected_bugs::InjectedBug;
use reactor::sim::{Fault, FaultOp, MachineId, Options, Random, Simulation};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::create_topics::{CreatableTopic, CreateTopicsRequest};
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire::kafka::record_batch::Batches;
use wire::kafka::{Records, record};

use crate::checkers::ownership;
use crate::client::Client;
use crate::history::Counts;
use crate::mover::{self, Aim, Moves, without_moves};

const TOPIC: &str = "orders";
const PARTITIONS: i32 = 6;
const TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_DELAY: Duration = Duration::from_millis(100);
const EIO: i32 = 5;

/// The result of a task, once it has finished.
type Outcome<T> = Rc<RefCell<Option<T>>>;

struct World {
    sim: Simulation,
    random: Random,
    moves: Moves,
    nodes: Vec<MachineId>,
    client: MachineId,
    /// The partition, offset and value of each acknowledged record.
    acked: Vec<(i32, i64, Vec<u8>)>,
}

fn seeds() -> Range<u64> {
    let variable = |name| std::env::var(name).ok().map(|value| value.parse::<u64>().unwrap());
    variable("SEED").map_or(0..variable("DISK_SEEDS").unwrap_or(2), |seed| seed..seed + 1)
}

fn address(node: usize) -> SocketAddr {
    ([10, 0, 0, 1 + node as u8], 9092).into()
}

impl World {
    fn new(seed: u64, nodes: usize) -> Self {
        println!("seed {seed}");
        let sim = Simulation::new(Options::new(seed));
        simulated::reset_votes();
        let machine = |node| {
            let machine = sim.machine(4 << 30, None);
            sim.set_address(machine, address(node).ip());
            machine
        };
        let (client, nodes) = (machine(nodes), (0..nodes).map(machine).collect());
        let moves = Moves::constant(seed);
        Self { sim, random: Random::new(seed, "disks"), moves, nodes, client, acked: Vec::new() }
    }

    fn config(&self, node: usize, dirs: &str) -> BrokerConfig {
        let mut settings = Settings::default();
        let mut set = |name, value: &str| settings.set(name, value, None).unwrap();
        set("log.dirs", dirs);
        set("listeners", &format!("PLAINTEXT://{}", address(node)));
        let (name, value) = mover::placement_setting(self.moves.is_packed);
        set(name, value);
        set("commit.log.bytes", "8388608");
        set("leader.imbalance.check.interval.seconds", "1");
        if self.nodes.len() > 1 {
            set("cluster", &[0, 1, 2].map(|node| address(node).to_string()).join(","));
        }
        BrokerConfig::new(settings).unwrap()
    }

    fn spawn<T: 'static>(&self, machine: MachineId, work: impl Future<Output = T> + 'static) -> Outcome<T> {
        let outcome = Outcome::default();
        let slot = Rc::clone(&outcome);
        self.sim.start(machine, move || async move { drop(slot.replace(Some(Box::pin(work).await))) });
        outcome
    }

    fn wait<T>(&self, outcome: &Outcome<T>) -> T {
        self.sim.run_until(reactor::now() + TIMEOUT, || outcome.borrow().is_some());
        assert_eq!(ownership::check_single_owners(), Ok(()));
        outcome.take().expect("the task should finish")
    }

    /// Starts a node with one or two shards per disk.
    fn start(&self, node: usize, dirs: &str) -> Outcome<()> {
        let (config, outcome) = (self.config(node, dirs), Outcome::default());
        let (shards, slot) = (config.disk_count() * self.random.range(1..3) as u32, Rc::clone(&outcome));
        self.spawn(self.nodes[node], async move {
            let _broker = Broker::start(config, address(node), shards).await.unwrap();
            slot.replace(Some(()));
            std::future::pending::<()>().await;
        });
        outcome
    }

    fn rebalance(&self, dirs: &str) -> Outcome<()> {
        let config = self.config(0, dirs);
        let removed: Vec<PathBuf> =
            ["/b", "/c"].iter().filter(|dir| !dirs.contains(**dir)).map(PathBuf::from).collect();
        self.spawn(self.nodes[0], async move {
            disk_commands::rebalance(&config, &removed).await.unwrap();
        })
    }

    /// Runs a task of the first node for a random part of its duration, and then cuts the power or kills it. The
    /// duration is measured in a trial run, whose effects on the disk are undone.
    fn interrupt(&self, task: impl Fn() -> Outcome<()>) {
        let (machine, started) = (self.nodes[0], self.sim.events());
        let before = self.sim.clone_disk(machine);
        self.wait(&task());
        let events = self.sim.events() - started;
        self.sim.power_cut(machine);
        self.sim.put_disk(machine, before);
        self.crash_within(events, &task());
    }

    fn crash_within(&self, events: u64, outcome: &Outcome<()>) {
        let last = self.sim.events() + self.random.below(events);
        self.sim
            .run_until(reactor::now() + TIMEOUT, || self.sim.events() >= last || outcome.borrow().is_some());
        if self.random.one_in(4) { self.sim.kill(self.nodes[0]) } else { self.sim.power_cut(self.nodes[0]) }
    }

    /// Moves partitions while records are produced to all, and stops the simulation in the middle of a handover of the
    /// first node, if that has several shards per disk.
    fn produce_into_move(&mut self) {
        let (is_over, nodes) = (Rc::new(Cell::new(false)), (0..self.nodes.len()).map(address).collect());
        let flag = Rc::clone(&is_over);
        self.spawn(self.client, self.moves.run(nodes, move || flag.get()));
        for _ in 0..3 {
            self.produce_to_all();
            self.sim.run_for(RETRY_DELAY);
        }
        is_over.set(true);
        if self.moves.is_on() {
            let (aim, random) = (Aim::new(&self.random), Random::new(self.random.next(), "order"));
            self.spawn(self.client, async move { mover::move_any(address(0), &random).await });
            self.sim.run_until(reactor::now() + RETRY_DELAY, || aim.is_reached());
            self.sim.run_for(aim.delay);
            aim.count();
        }
        println!("{:?}", mover::with_outcomes(Counts::default()).0);
    }

    fn create_topic(&self) {
        let topic = CreatableTopic {
            name: TOPIC.into(),
            num_partitions: PARTITIONS,
            replication_factor: self.nodes.len() as i16,
            ..Default::default()
        };
        let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 10_000, ..Default::default() };
        let create = async move { Client::new(address(0), "admin").call(7, &request).await.unwrap() };
        assert_eq!(self.wait(&self.spawn(self.client, create)).topics[0].error_code, 0);
    }

    /// Tries `call` on one node after the other until it succeeds.
    fn on_leader<T: 'static>(&self, call: impl AsyncFn(Client) -> Option<T> + 'static) -> T {
        let nodes = self.nodes.len();
        self.wait(&self.spawn(self.client, async move {
            for node in (0..nodes).cycle() {
                if let Some(result) = call(Client::new(address(node), "test")).await {
                    return result;
                }
                reactor::sleep(RETRY_DELAY).await;
            }
            unreachable!("the cycle does not end")
        }))
    }

    fn produce_to_all(&mut self) {
        for partition in 0..PARTITIONS {
            let value = self.acked.len().to_be_bytes().repeat(self.random.range(1..2_000) as usize);
            let sent = value.clone();
            let offset = self.on_leader(async move |client| write(client, partition, &sent).await);
            self.acked.push((partition, offset, value));
        }
    }

    fn check_acked(&self) {
        for (partition, offset, value) in self.acked.clone() {
            let stored = self.on_leader(async move |client| read(client, partition, offset).await);
            assert!(stored == value, "offset {offset} of partition {partition} has changed");
        }
    }
}

async fn write(mut client: Client, index: i32, value: &[u8]) -> Option<i64> {
    let mut batch = BatchBuilder::new(Codec::None);
    batch.push(&NewRecord {
        timestamp: reactor::wall_clock_ms(),
        value: Some(value),
        ..NewRecord::default()
    });
    let partition_data = vec![PartitionProduceData { index, records: Some(batch.build().unwrap()) }];
    let topic_data = vec![TopicProduceData { name: TOPIC.into(), partition_data, ..Default::default() }];
    let request = ProduceRequest { acks: -1, timeout_ms: 10_000, topic_data, ..Default::default() };
    let response = client.call(9, &request).await.ok()?;
    let partition = &response.responses[0].partition_responses[0];
    (partition.error_code == 0).then_some(partition.base_offset)
}

async fn read(mut client: Client, partition: i32, fetch_offset: i64) -> Option<Vec<u8>> {
    let partitions =
        vec![FetchPartition { partition, fetch_offset, partition_max_bytes: 1, ..Default::default() }];
    let topics = vec![FetchTopic { topic: TOPIC.into(), partitions, ..Default::default() }];
    let response =
        client.call(12, &FetchRequest { max_bytes: 1, topics, ..Default::default() }).await.ok()?;
    let Records::Bytes(parts) = &response.responses[0].partitions[0].records else { return None };
    let batch = Batches::new(Bytes::from(parts.concat())).next()?.unwrap();
    Some(record::Records::new(&batch, 1 << 20).unwrap().next()?.unwrap().value?.to_vec())
}

/// Returns the number of replicas that are in the ISR according to their own nodes, and checks that none is empty.
fn count_in_sync() -> usize {
    let mut count = 0;
    for shard in simulated::shards() {
        let image = shard.image();
        for partition in shard.partitions() {
            let Some((_, metadata)) = image.partition_of(partition.log.id()) else { continue };
            if metadata.replicas.iter().any(|replica| replica.log == partition.log.id() && replica.in_sync) {
                assert!(partition.log.end_offset().0 > 0, "an empty replica is in sync");
                count += 1;
            }
        }
    }
    count
}

#[test]
fn interrupted_rebalance_can_be_finished_or_undone() {
    for seed in seeds() {
        let mut world = World::new(seed, 1);
        let (before, after) = *world.random.pick(&[
            ("/a", "/a,/b"),
            ("/a,/b", "/a,/b,/c"),
            ("/a,/b,/c", "/a,/c"),
            ("/a,/b", "/a"),
        ]);
        world.interrupt(|| world.start(0, before));
        world.wait(&world.start(0, before));
        world.create_topic();
        world.produce_into_move();
        world.sim.power_cut(world.nodes[0]);
        world.interrupt(|| world.rebalance(after));
        // A disk whose removal has finished would have to be emptied before it is added again.
        let dirs = if after.len() > before.len() && world.random.one_in(2) { before } else { after };
        world.interrupt(|| world.rebalance(dirs));
        world.wait(&world.rebalance(dirs));
        world.sim.power_cut(world.nodes[0]);
        world.wait(&world.start(0, dirs));
        world.produce_to_all();
        world.check_acked();
    }
}

fn fail_and_replace_a_disk(mut world: World) {
    let starts = [0, 1, 2].map(|node| world.start(node, "/a,/b"));
    for start in &starts {
        world.wait(start);
    }
    let (startup_events, machine) = (world.sim.events() / 2, world.nodes[0]);
    world.sim.run_for(Duration::from_secs(2));
    world.create_topic();
    world.produce_to_all();
    world.sim.run_for(Duration::from_secs(2));
    if world.random.one_in(2) {
        let on = *world.random.pick(&[FaultOp::Write, FaultOp::Sync]);
        world.sim.fail(machine, Fault { on, path: "/b/".to_owned(), errno: EIO, after: 0, times: u64::MAX });
        world.produce_into_move();
        world.sim.run_for(Duration::from_millis(world.random.below(5_000)));
    } else {
        world.produce_into_move();
    }
    world.sim.power_cut(machine);
    world.sim.heal(machine);
    let replace = || {
        let config = world.config(0, "/a,/new");
        world.spawn(machine, async move {
            disk_commands::replace(&config, Path::new("/new"), false).await.unwrap();
        })
    };
    world.interrupt(replace);
    world.wait(&replace());
    world.sim.power_cut(machine);
    world.crash_within(startup_events, &world.start(0, "/a,/new"));
    world.start(0, "/a,/new");
    assert!(world.sim.run_until(reactor::now() + TIMEOUT, || count_in_sync() == 3 * PARTITIONS as usize));
    world.sim.run_for(Duration::from_secs(3));
    world.sim.kill(world.nodes[1]);
    world.produce_to_all();
    world.check_acked();
}

#[test]
fn replaced_disk_joins_the_isr_only_after_catching_up() {
    seeds().for_each(|seed| fail_and_replace_a_disk(World::new(seed, 3)));
}

#[test]
#[should_panic(expected = "an empty replica is in sync")]
fn empty_replica_in_the_isr_is_detected() {
    for seed in 0..10 {
        let world = without_moves(|| World::new(seed, 3));
        world.sim.inject_bug(InjectedBug::EmptyDiskInSync);
        fail_and_replace_a_disk(world);
    }
}
