//! The machines of a simulated cluster, and the random faults that are injected into them.

mod recovery;
mod traps;

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use async_channel::Sender;
use broker_config::BrokerConfig;
use broker_config::cluster::Secret;
use broker_config::ids::NodeId;
use broker_metadata::image::MetadataImage;
use broker_metadata::version::{NEWEST, NEXT};
use broker_node::start::simulated::{self, Broker};
use reactor::injected_bugs::InjectedBug;
use reactor::sim::{Fault, FaultOp, Link, MachineId, Options, Random, Simulation};
use wire::kafka::unregister_broker::{REMOVE, REPLACE_AND_LOSE};

use super::clients::{self, Shared};
use super::crashes::{self, Tail};
use super::inspect::{self, Inspector};
use super::ledger::{Ledger, PartitionLedger};
use super::operator;
use super::stale::StalenessChecker;
use crate::mover::{self, Moves};
use crate::plan::{Plan, pick_memory_pressure, writeback_without_space};
use traps::Trap;

pub(super) const DISK_BYTES: u64 = 4 << 30;
/// Number of simulator steps between two checks of the brokers' internal state.
const STEPS_PER_CHECK: u64 = 50;

/// A simulated cluster with its clients and checkers.
pub(super) struct World {
    pub(super) sim: Simulation,
    pub(super) random: Random,
    pub(super) ledger: Rc<RefCell<Ledger>>,
    shared: Shared,
    nodes: Vec<Node>,
    initial_nodes: usize,
    /// The node whose clock is wrong by years, if any.
    skewed_node: Option<usize>,
    clients: MachineId,
    inspector: Inspector,
    stale: StalenessChecker,
    steps: u64,
    trap: Option<Trap>,
    moves: Moves,
    /// The random stream for the faults that are aimed at moves.
    aims: Random,
}

struct Node {
    machine: MachineId,
    options: NodeOptions,
    shards: u32,
    /// Stops the process gracefully. `None` while no process is running.
    stop: Option<Sender<()>>,
    /// Set when the process has stopped or has failed to start.
    has_ended: Rc<Cell<bool>>,
    /// Whether the disk has failed in a way that only a restart repairs.
    needs_restart: bool,
    is_paused: bool,
    membership: Membership,
    /// The tails of its asynchronous replicas at the last check.
    tails: Vec<Tail>,
}

/// A machine's membership in the cluster.
#[derive(Clone, Copy, PartialEq)]
enum Membership {
    Spare,
    Member,
    /// The node is being decommissioned, and is restarted only while it is still registered.
    Leaving,
}

/// Returns whether the elections of a random run stop waiting before most faults are healed. No disk is rolled back
/// in such a run, so that must lose nothing.
fn has_short_election_wait(seed: u64) -> bool {
    seed.is_multiple_of(3)
}

pub(super) fn address(node: usize) -> SocketAddr {
    ([10, 0, 0, 1 + node as u8], 9092).into()
}

pub(super) fn amqp_address(node: usize) -> SocketAddr {
    (address(node).ip(), 5672).into()
}

pub(super) fn mqtt_address(node: usize) -> SocketAddr {
    (address(node).ip(), 1883).into()
}

pub(super) fn stomp_address(node: usize) -> SocketAddr {
    (address(node).ip(), 61613).into()
}

pub(super) fn rocketmq_address(node: usize) -> SocketAddr {
    (address(node).ip(), 9876).into()
}

/// Node options that are not derived from the seed.
#[derive(Clone, Copy, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(super) struct NodeOptions {
    /// Whether the node supports the next cluster version.
    pub(super) is_upgraded: bool,
    /// Whether the node may be upgraded when it restarts.
    may_upgrade: bool,
    is_direct: bool,
    is_witness: bool,
    /// Whether new topics are packed. Otherwise they are spread.
    pub(super) is_packed: bool,
    /// Whether the node has an AMQP listener, on which `guest` can log in.
    pub(super) has_amqp: bool,
    /// Whether the node has an MQTT listener, on which `guest` can log in.
    pub(super) has_mqtt: bool,
    pub(super) has_rocketmq: bool,
    /// Whether the node has a STOMP listener. Its logins need `has_amqp`.
    pub(super) has_stomp: bool,
    extra_lag_ms: u64,
    /// Settings that override the generated ones.
    pub(super) settings: &'static [(&'static str, &'static str)],
}

impl NodeOptions {
    /// Returns options under which a follower that lags by a minute stays in the ISR.
    pub(super) fn lag_tolerant() -> Self {
        Self { extra_lag_ms: 60_000, ..Self::default() }
    }

    /// Makes the node support the next cluster version, if the run rehearses an upgrade.
    fn upgrade(&mut self) {
        self.is_upgraded = self.may_upgrade;
    }
}

pub(super) fn config(seed: u64, node: usize, count: usize, options: NodeOptions) -> BrokerConfig {
    let (standalone, random) = (Plan::new(seed).config, Random::new(seed, "settings"));
    let mut settings = (*standalone.settings).clone();
    let list: Vec<String> = (0..count).map(|other| address((node + other) % count).to_string()).collect();
    let amqp = if options.has_amqp { format!(",AMQP://{}", amqp_address(node)) } else { String::new() };
    let mqtt = if options.has_mqtt { format!(",MQTT://{}", mqtt_address(node)) } else { String::new() };
    let stomp = if options.has_stomp { format!(",STOMP://{}", stomp_address(node)) } else { String::new() };
    let rocketmq =
        if options.has_rocketmq { format!(",ROCKETMQ://{}", rocketmq_address(node)) } else { String::new() };
    for (name, value) in [
        ("listeners", format!("PLAINTEXT://{}{amqp}{mqtt}{stomp}{rocketmq}", address(node))),
        ("cluster", list.join(",")),
        ("cluster.version.max", if options.is_upgraded { NEXT } else { NEWEST }.to_string()),
        ("listen", if options.is_direct { "direct" } else { "shared" }.to_owned()),
        ("replicas", if options.is_witness { "none" } else { "any" }.to_owned()),
        ("replica.lag.time.max.ms", (random.range(300..4_000) + options.extra_lag_ms).to_string()),
        ("leader.imbalance.check.interval.seconds", random.range(1..4).to_string()),
        ("min.insync.replicas", random.range(1..3).to_string()),
        ("cluster.repair.after.seconds", random.pick(&[2, 5, 1_800]).to_string()),
        ("broker.rack", ["a", "b", "c", "d", "e", "f"][node % *random.pick(&[1, 2, 3, 6, 6, 6])].to_owned()),
        ("log.cleaner.backoff.ms", random.range(100..600).to_string()),
        ("offsets.retention.check.interval.ms", "1000".to_owned()),
        ("transaction.state.log.num.partitions", "2".to_owned()),
        ("share.coordinator.state.topic.num.partitions", "2".to_owned()),
        ("group.share.min.record.lock.duration.ms", "100".to_owned()),
        ("log.retention.check.interval.ms", "500".to_owned()),
        ("rocketmq.drain.interval.ms", "500".to_owned()),
    ] {
        settings.set(name, &value, None).expect("invalid setting");
    }
    for (name, value) in [mover::placement_setting(options.is_packed)].iter().chain(options.settings) {
        settings.set(name, value, None).expect("invalid setting");
    }
    let mut config = BrokerConfig::new(settings).expect("invalid configuration");
    // A simulated node has no loopback address.
    config.administrators.guest_disabled_reason.take_if(|_| options.has_amqp || options.has_mqtt);
    // Set the secret explicitly, because the initial nodes' address lists do not include the spare machine.
    let cluster = config.cluster.as_mut().expect("the cluster setting should be present");
    (cluster.secret, cluster.upgrade_delay) = (Some(Secret(vec![7; 16])), Duration::from_secs(1));
    let (producer_state_bytes, commit_log_bytes) =
        (config.store.producer_state_bytes, config.store.commit_log_bytes);
    (config.store, config.store.producer_state_bytes) = (standalone.store, producer_state_bytes);
    if config.settings.explicit("commit.log.bytes").is_some() {
        config.store.commit_log_bytes = commit_log_bytes;
    }
    config
}

impl World {
    pub(super) fn new(seed: u64, injected: Option<InjectedBug>) -> World {
        let (sim, random) = (Simulation::new(Options::new(seed)), Random::new(seed, "cluster"));
        injected.inspect(|bug| sim.inject_bug(*bug));
        let count = *random.pick(&[3, 3, 3, 3, 3, 4, 5, 2]);
        let (may_upgrade, has_witness) = (random.one_in(4), count > 2 && random.one_in(6));
        // No data may be deleted because of this node's clock or the timestamps that it assigns.
        let skewed_node = (count > 2 && random.one_in(3)).then(|| random.below(count as u64) as usize);
        let years_ms = *random.pick(&[100_000_000_000, -100_000_000_000]);
        let moves = Moves::random(seed);
        simulated::reset_votes();
        let node = |index| {
            let machine = sim.machine(DISK_BYTES, *random.pick(&[None, Some(true)]));
            sim.set_address(machine, address(index).ip());
            sim.set_memory_pressure(machine, pick_memory_pressure(seed));
            sim.set_wall_clock(
                machine,
                random.below(120_000) as i64 - 60_000 + if skewed_node == Some(index) { years_ms } else { 0 },
                random.below(1_000) as i64 - 500,
            );
            let shards = moves.shards(random.range(1..3) as u32);
            let options = NodeOptions {
                settings: if has_short_election_wait(seed) {
                    &[("leader.election.wait.ms", "300")]
                } else {
                    &[]
                },
                is_upgraded: may_upgrade && index >= count,
                may_upgrade,
                is_witness: has_witness && index == 1,
                is_packed: moves.is_packed,
                ..NodeOptions::default()
            };
            let membership = if index < count { Membership::Member } else { Membership::Spare };
            Node {
                machine,
                options,
                shards,
                stop: None,
                has_ended: Rc::default(),
                needs_restart: false,
                is_paused: false,
                membership,
                tails: Vec::new(),
            }
        };
        let nodes: Vec<Node> = (0..=count).map(node).collect();
        let clients = sim.machine(1 << 20, None);
        sim.set_address(clients, [10, 0, 1, 1].into());
        let partitions = (0..random.range(1..6)).map(|_| PartitionLedger::default()).collect();
        let ledger = Rc::new(RefCell::new(Ledger {
            partitions,
            has_retention: random.one_in(4),
            table_allows_unclean: random.one_in(3),
            is_async: super::is_async(seed),
            ..Ledger::default()
        }));
        let shared = Shared {
            seed,
            addresses: (0..=count).map(address).collect(),
            data_nodes: count - usize::from(has_witness),
            ledger: Rc::clone(&ledger),
        };
        let mut world = World {
            sim,
            random,
            ledger,
            initial_nodes: count,
            skewed_node,
            shared: shared.clone(),
            nodes,
            clients,
            inspector: Inspector::default(),
            stale: StalenessChecker::default(),
            steps: 0,
            trap: None,
            moves,
            aims: Random::new(seed, "aims"),
        };
        world.bootstrap();
        world.sim.start(clients, move || clients::run(shared, moves));
        world
    }

    fn bootstrap(&mut self) {
        for node in 0..self.initial_nodes {
            self.start(node);
            self.run_for(Duration::from_millis(self.random.below(150)));
            // Sometimes lose power in the middle of the cluster bootstrap.
            if self.random.one_in(8) {
                self.terminate(node, Simulation::power_cut);
                self.start(node);
            }
        }
    }

    pub(super) fn has_converged(&self) -> bool {
        inspect::has_converged(self.member_count(), &self.inspector.may_lose_producers)
    }

    fn member_count(&self) -> usize {
        self.nodes.iter().filter(|node| node.membership == Membership::Member).count()
    }

    fn start(&mut self, index: usize) {
        let is_unregistered = || {
            inspect::newest_image().is_some_and(|image| inspect::node_at(&image, address(index)).is_none())
        };
        match self.nodes[index].membership {
            Membership::Spare => return,
            Membership::Leaving if is_unregistered() => return,
            _ if self.random.one_in(6) => self.nodes[index].shards = self.random.range(1..4) as u32,
            _ => {}
        }
        let (node, (stop, stopping)) = (&mut self.nodes[index], async_channel::bounded(1));
        // Do not upgrade during bootstrap, because the first node to register determines the cluster version.
        if inspect::newest_image().is_some() && self.ledger.borrow().is_created {
            if !self.random.one_in(4) {
                node.options.upgrade();
            }
            node.options.is_direct ^= self.random.one_in(5);
            self.ledger.borrow_mut().counts.add("direct starts", node.options.is_direct.into());
        }
        let config = config(self.shared.seed, index, self.initial_nodes.max(index + 1), node.options);
        (node.stop, node.has_ended, node.needs_restart) = (Some(stop), Rc::default(), false);
        let (shards, has_ended, ledger) = (node.shards, Rc::clone(&node.has_ended), Rc::clone(&self.ledger));
        self.sim.heal(node.machine);
        self.sim.set_capacity(node.machine, DISK_BYTES);
        self.sim.start(node.machine, move || async move {
            match Broker::start(config, address(index), shards).await {
                Ok(broker) => {
                    let _ = stopping.recv().await;
                    broker.stop().await;
                }
                Err(error)
                    if error.to_string().contains("os error") || error.to_string().contains("space") => {}
                Err(error) => {
                    ledger
                        .borrow_mut()
                        .record_verdict(-1, Err(format!("node {} failed to start: {error}", index + 1)));
                }
            }
            has_ended.set(true);
            std::future::pending::<()>().await;
        });
    }

    fn terminate(&mut self, index: usize, how: fn(&Simulation, MachineId)) {
        self.check();
        self.ledger.borrow().crashes.borrow_mut().record(std::mem::take(&mut self.nodes[index].tails));
        self.inspector.retain_final_state(address(index));
        self.sim.resume(self.nodes[index].machine);
        how(&self.sim, self.nodes[index].machine);
        (self.nodes[index].stop, self.nodes[index].is_paused) = (None, false);
    }

    /// Starts a clean shutdown. The closed channel marks it as in progress until the node has exited.
    fn shut_down(&self, index: usize) {
        if let Some(stop) = &self.nodes[index].stop {
            let _ = stop.try_send(());
            stop.close();
        }
    }

    pub(super) fn has_stopping_node(&self) -> bool {
        self.nodes.iter().any(|node| node.stop.as_ref().is_some_and(Sender::is_closed))
    }

    /// Injects or heals one random fault, and then runs the simulation for a random time.
    pub(super) fn inject_next_fault(&mut self) {
        let (random, count) = (&self.random, self.nodes.len() as u64);
        let (index, other) = (random.below(count) as usize, self.nodes[random.below(count) as usize].machine);
        let (machine, fault) = (self.nodes[index].machine, random.below(35));
        tracing::info!(
            at_ms = reactor::now().as_ns() / 1_000_000,
            node = index + 1,
            fault,
            "injecting fault"
        );
        match fault {
            0..2 => self.terminate(index, Simulation::kill),
            2..4 => self.terminate(index, Simulation::power_cut),
            4 => self.shut_down(index),
            5 => {
                self.sim.pause(machine);
                self.nodes[index].is_paused = true;
            }
            31 => self.partition_node(index),
            6 => self.sim.set_all_links(machine, Link::Partitioned),
            7 if other != machine => self.sim.set_link(machine, other, Link::Partitioned),
            8 if other != machine => {
                self.sim.set_links(machine, other, Link::Slow(Duration::from_millis(random.range(5..400))));
            }
            // Isolate the node from its peers, but not from clients.
            9 => self
                .nodes
                .iter()
                .filter(|node| node.machine != machine)
                .for_each(|node| self.sim.set_links(machine, node.machine, Link::Partitioned)),
            10 => (0..random.range(1..10)).for_each(|_| self.sim.reset_random_connection()),
            11 => self.inject_disk_fault(index),
            12 => self.cut_power_to_all(),
            22 => self.add_node(),
            23 => self.remove_node(index),
            24 => self.lose_disk(index),
            25 | 29 | 30 | 32 => self.set_trap(index),
            33 => self.pause_controller(),
            34 => self
                .skewed_node
                .into_iter()
                .for_each(|skewed| self.sim.set_wall_clock(self.nodes[skewed].machine, 0, 0)),
            27 if other != machine => {
                self.sim.set_link(machine, other, Link::Throttled(random.range(5_000..200_000)));
            }
            26 | 28 => self.power_cycle(index),
            13..18 => self.heal_one(index),
            _ => self.heal(),
        }
        let longest_ms = *self.random.pick(&[5, 100, 1_500, 1_500, 3_500]);
        self.run_for(Duration::from_micros(self.random.below(longest_ms * 1_000)));
    }

    /// Partitions a node from some of its peers for eight seconds, in one or both directions. Clients can
    /// still reach it.
    fn partition_node(&mut self, index: usize) {
        let (machine, kind) = (self.nodes[index].machine, self.random.below(4));
        for other in self.nodes.iter().map(|node| node.machine).filter(|other| *other != machine) {
            match kind {
                0 => self.sim.set_link(machine, other, Link::Partitioned),
                1 => self.sim.set_link(other, machine, Link::Partitioned),
                2 if self.random.one_in(2) => {}
                _ => self.sim.set_links(machine, other, Link::Partitioned),
            }
        }
        self.run_for(Duration::from_secs(8));
    }

    /// Power-cycles a node, possibly before its peers notice that it was down.
    fn power_cycle(&mut self, index: usize) {
        self.terminate(index, Simulation::power_cut);
        self.start(index);
    }

    /// Sometimes restarts a node while the cluster is idle, when no traffic would reveal a dead connection.
    pub(super) fn maybe_restart_idle_node(&mut self) {
        let index = self.random.below(self.nodes.len() as u64) as usize;
        if self.nodes[index].membership == Membership::Member && self.random.one_in(2) {
            let incarnation = || {
                inspect::newest_image()
                    .and_then(|image| image.incarnation_of(inspect::node_at(&image, address(index))?))
            };
            let (before, options) = (incarnation(), self.nodes[index].options);
            let was_old = options.may_upgrade && !options.is_upgraded;
            self.power_cycle(index);
            self.run_until(super::AVAILABILITY_TIMEOUT, "the node to rejoin", |_| {
                incarnation().is_some() && incarnation() != before
            });
            // This may have been the last node on the old version, so allow time for the cluster upgrade.
            self.run_for(Duration::from_secs(if was_old { 3 } else { 0 }));
        }
    }

    fn add_node(&mut self) {
        if let Some(index) = self.nodes.iter().position(|node| node.membership == Membership::Spare) {
            self.nodes[index].membership = Membership::Member;
            self.start(index);
            self.ledger.borrow_mut().counts.add("nodes added", 1);
        }
    }

    /// Heals all faults and waits until no replica or voter is missing. Returns the node's ID and the current
    /// image, or `None` unless it is a member of a healthy cluster of at least three nodes.
    fn heal_and_await_isr(&mut self, index: usize) -> Option<(NodeId, Arc<MetadataImage>)> {
        if self.nodes[index].membership != Membership::Member || self.member_count() < 3 {
            return None;
        }
        self.heal();
        self.ledger.borrow_mut().reassignments_paused = true;
        let is_healthy = |world: &World| {
            inspect::newest_image().is_some_and(|image| inspect::is_healthy(&image, world.member_count()))
        };
        self.run_until(super::CONVERGENCE_TIMEOUT, "all replicas to be in sync", is_healthy);
        self.run_for(Duration::from_secs(1));
        self.ledger.borrow_mut().reassignments_paused = false;
        let image = inspect::newest_image().filter(|_| is_healthy(self))?;
        Some((inspect::node_at(&image, address(index))?, image))
    }

    /// Returns client state limited to the members that match `include`, so that a client does not wait for a
    /// machine that is off.
    fn among_members(&self, include: impl Fn(usize) -> bool) -> Shared {
        let members = (0..self.nodes.len())
            .filter(|index| include(*index) && self.nodes[*index].membership == Membership::Member);
        Shared { addresses: members.map(address).collect(), ..self.shared.clone() }
    }

    fn unregister(&mut self, index: usize, node: NodeId, mode: i8) -> bool {
        // Avoid this node: a request that timed out on it might be applied after it has its new disk.
        let shared = self.among_members(|other| other != index);
        let outcome = Rc::new(Cell::new(None));
        let slot = Rc::clone(&outcome);
        self.sim.start(self.clients, move || async move {
            slot.set(Some(operator::unregister(shared, node.0, mode).await));
        });
        self.run_until(super::AVAILABILITY_TIMEOUT, "the UnregisterBroker response", |_| {
            outcome.get().is_some()
        });
        outcome.get() == Some(true)
    }

    fn remove_node(&mut self, index: usize) {
        // With only two nodes left, neither could outvote the other's clock.
        if self.skewed_node.is_some() && self.member_count() == 3 {
            return;
        }
        if self.heal_and_await_isr(index).is_some_and(|(node, _)| self.unregister(index, node, REMOVE)) {
            self.nodes[index].membership = Membership::Leaving;
            self.ledger.borrow_mut().counts.add("nodes removed", 1);
        }
    }

    /// Replaces a node's disk, unless that would lose the only copy of data that the ledger verifies.
    fn lose_disk(&mut self, index: usize) {
        let Some((node, image)) = self.heal_and_await_isr(index) else { return };
        if image.partitions().any(|(topic, partition)| {
            (topic.internal || clients::is_verified(&topic.name)) && partition.depends_on(node)
        }) {
            return;
        }
        // With a non-voting node, there may be too few voters to lose one.
        if image.nodes().any(|node| node.roles.voter_override == Some(false)) {
            return;
        }
        // A reassignment that started now might leave this node with the only copy.
        self.ledger.borrow_mut().reassignments_paused = true;
        // Give this node records that another ISR member lacks until that member restarts.
        if self.random.one_in(2) {
            self.fail_syncs((index + 1) % self.initial_nodes, "/ring-", 0);
            self.run_for(Duration::from_millis(100));
        }
        for mut tail in crashes::tails(index) {
            tail.unsynced.start = tail.high_watermark;
            self.ledger.borrow().crashes.borrow_mut().record([tail]);
        }
        self.terminate(index, Simulation::power_cut);
        drop(self.sim.take_disk(self.nodes[index].machine));
        // The cluster version may be raised while this node has no disk.
        self.nodes[index].options.upgrade();
        if self.random.one_in(2) {
            self.start(index);
        }
        assert!(
            self.unregister(index, node, REPLACE_AND_LOSE),
            "seed {}: failed to declare the disk lost",
            self.shared.seed
        );
        self.ledger.borrow_mut().reassignments_paused = false;
        self.ledger.borrow_mut().counts.add("disks lost", 1);
    }

    fn inject_disk_fault(&mut self, index: usize) {
        let (machine, random) = (self.nodes[index].machine, &self.random);
        if random.one_in(3) {
            self.sim.set_capacity(machine, self.sim.used(machine) + random.below(2 << 20));
            self.sim.fail(machine, writeback_without_space());
        } else {
            let (path, after) = (*random.pick(&["/ring-", "/metadata/"]), random.below(20));
            self.fail_syncs(index, path, after);
        }
    }

    fn fail_syncs(&mut self, index: usize, path: &str, after: u64) {
        let fault = Fault {
            on: FaultOp::Sync,
            path: path.to_owned(),
            errno: 5,
            after,
            times: self.random.range(1..3),
        };
        self.sim.fail(self.nodes[index].machine, fault);
        self.nodes[index].needs_restart = true;
    }

    /// Cuts power to all nodes while their disks are slow, which loses anything that was reported before
    /// being synced. All but one node restart immediately.
    fn cut_power_to_all(&mut self) {
        self.sim.slow_disks(self.random.range(1..60));
        self.run_for(Duration::from_micros(self.random.below(200_000)));
        (0..self.nodes.len()).for_each(|index| self.terminate(index, Simulation::power_cut));
        self.sim.slow_disks(1);
        let late = self.random.below(self.nodes.len() as u64) as usize;
        (0..self.nodes.len()).filter(|index| *index != late).for_each(|index| self.heal_one(index));
    }

    fn heal_one(&mut self, index: usize) {
        let machine = self.nodes[index].machine;
        self.sim.set_all_links(machine, Link::Healthy);
        self.sim.resume(machine);
        self.nodes[index].is_paused = false;
        self.sim.set_capacity(machine, DISK_BYTES);
        let is_stopping = self.nodes[index]
            .stop
            .as_ref()
            .is_some_and(|stop| !stop.is_empty() || self.nodes[index].needs_restart);
        if is_stopping {
            self.terminate(index, Simulation::kill);
        }
        if self.nodes[index].stop.is_none() {
            self.start(index);
        }
    }

    pub(super) fn heal(&mut self) {
        self.trap = None;
        (0..self.nodes.len()).for_each(|index| self.heal_one(index));
    }

    fn step(&mut self) {
        self.sim.step();
        self.steps += 1;
        self.spring_trap();
        if !self.steps.is_multiple_of(STEPS_PER_CHECK) {
            return;
        }
        for index in 0..self.nodes.len() {
            let node = &self.nodes[index];
            if node.stop.is_some() && (node.has_ended.get() || self.sim.has_self_terminated(node.machine)) {
                self.terminate(index, Simulation::kill);
                if self.ledger.borrow().is_draining || self.ledger.borrow().reassignments_paused {
                    self.start(index);
                }
            }
        }
        self.check();
    }

    /// Samples the unsynced records, and records the crashes that [`Self::terminate`] would see too late.
    fn sample_tails(&mut self) {
        let ledger = self.ledger.borrow();
        for (index, node) in self.nodes.iter_mut().enumerate().filter(|_| ledger.is_async) {
            let mut recorded = ledger.crashes.borrow_mut();
            if self.sim.has_self_terminated(node.machine) {
                // The process may have staged more since the last check.
                node.tails.iter_mut().for_each(|tail| tail.unsynced.end += STEPS_PER_CHECK as i64);
                recorded.record(node.tails.drain(..));
            }
            node.tails = crashes::tails(index);
            recorded.record(node.tails.iter().filter(|tail| tail.is_poisoned).cloned());
        }
    }

    fn check(&mut self) {
        self.sample_tails();
        let verdict = self.inspector.check(&mut self.ledger.borrow_mut().counts);
        let (image, known) = (inspect::newest_image(), self.ledger.borrow().version);
        self.ledger.borrow_mut().version = image.as_ref().map_or(0, |image| image.version()).max(known);
        let is_running = |node| {
            let is_match = |index: &usize| {
                image.as_ref().and_then(|image| inspect::node_at(image, address(*index))) == Some(node)
            };
            let found = (0..self.nodes.len()).find(is_match).map(|index| &self.nodes[index]);
            found.is_some_and(|state| !state.is_paused && state.stop.as_ref().is_some_and(Sender::is_empty))
        };
        let verdict = verdict.and_then(|()| self.stale.check(is_running));
        self.ledger.borrow_mut().record_verdict(-1, verdict);
        self.fail_on_violation();
    }

    pub(super) fn run_for(&mut self, time: Duration) {
        let (until, is_over) = (reactor::now() + time, Rc::new(Cell::new(false)));
        let over = Rc::clone(&is_over);
        // The timer makes time advance even if nothing else happens.
        self.sim.start(self.clients, move || async move {
            reactor::sleep_until(until).await;
            over.set(true);
        });
        while !is_over.get() {
            self.step();
        }
    }

    pub(super) fn run_until(&mut self, timeout: Duration, what: &str, done: impl Fn(&World) -> bool) {
        let started = reactor::now();
        while !done(self) {
            if started.elapsed() > timeout {
                self.fail(&format!("timed out after {timeout:?} waiting for {what}"));
            }
            self.run_for(Duration::from_millis(100));
        }
        self.fail_on_violation();
    }

    pub(super) fn read_all(&mut self) {
        let shared = self.among_members(|_| true);
        self.ledger.borrow_mut().clients = 1;
        self.sim.start(self.clients, move || clients::read_all(shared));
        self.run_until(super::AVAILABILITY_TIMEOUT, "all partitions to be read", |world| {
            world.ledger.borrow().clients == 0
        });
        if let Some(mismatch) =
            self.ledger.borrow().topics.iter().find(|(name, exists)| inspect::has_topic(name) != **exists)
        {
            self.fail(&format!("a topic's existence contradicts the acknowledged operations: {mismatch:?}"));
        }
    }

    fn fail_on_violation(&self) {
        self.ledger.borrow().violation.as_ref().inspect(|reason| self.fail(reason));
    }

    fn fail(&self, reason: &str) -> ! {
        let seed = self.shared.seed;
        panic!(
            "seed {seed}: {reason}\n{}\nto reproduce: SEED={seed} cargo test -p broker --test sim \
             one_cluster",
            inspect::describe()
        );
    }
}
