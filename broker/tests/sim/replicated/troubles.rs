//! The machines of a cluster, and what happens to them.

mod recovery;
mod traps;

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use async_channel::Sender;
use broker::config::BrokerConfig;
use broker::config::cluster::Secret;
use broker::ids::NodeId;
use broker::metadata::image::MetadataImage;
use broker::metadata::version::{NEWEST, OLDEST};
use broker::start::simulated::{self, Broker};
use reactor::planted::Planted;
use reactor::sim::{Fault, Link, MachineId, On, Options, Random, Simulation};
use wire::kafka::unregister_broker::{REMOVE, REPLACE_AND_LOSE};

use super::clients::{self, Shared};
use super::inside::{self, Inside};
use super::ledger::{Known, Ledger};
use super::operator;
use super::stale::Stale;
use crate::plan::Plan;
use traps::Trap;

const DISK_BYTES: u64 = 4 << 30;
/// Steps between two looks from inside.
const STEPS_A_LOOK: u64 = 50;

pub(super) struct World {
    pub(super) sim: Simulation,
    pub(super) random: Random,
    pub(super) ledger: Rc<RefCell<Ledger>>,
    shared: Shared,
    nodes: Vec<Node>,
    founders: usize,
    years_off: Option<usize>,
    clients: MachineId,
    inside: Inside,
    stale: Stale,
    steps: u64,
    trap: Option<Trap>,
}

struct Node {
    machine: MachineId,
    program: Program,
    shards: u32,
    /// None while no process runs.
    stop: Option<Sender<()>>,
    /// It has stopped, or could not start.
    has_ended: Rc<Cell<bool>>,
    /// Its disk has failed: only a start makes that good.
    is_hurt: bool,
    is_paused: bool,
    part: Part,
}

/// What a machine is to the cluster.
#[derive(Clone, Copy, PartialEq)]
enum Part {
    Spare,
    Member,
    /// It is started for as long as it has a seat.
    Leaving,
}

pub(super) fn address(node: usize) -> SocketAddr {
    ([10, 0, 0, 1 + node as u8], 9092).into()
}

/// What a node is started with beside what its seed says.
#[derive(Clone, Copy, Default)]
pub(super) struct Program {
    is_old: bool,
    is_direct: bool,
    only_votes: bool,
    more_lag_ms: u64,
}

impl Program {
    /// A follower that is a minute behind stays in sync.
    pub(super) fn patient() -> Self {
        Self { more_lag_ms: 60_000, ..Self::default() }
    }
}

pub(super) fn config(seed: u64, (node, count): (usize, usize), program: Program) -> BrokerConfig {
    let (lone, random) = (Plan::new(seed).config, Random::new(seed, "settings"));
    let mut settings = (*lone.settings).clone();
    let list: Vec<String> = (0..count).map(|other| address((node + other) % count).to_string()).collect();
    for (name, value) in [
        ("listeners", format!("PLAINTEXT://{}", address(node))),
        ("cluster", list.join(",")),
        ("cluster.version.max", if program.is_old { OLDEST } else { NEWEST }.to_string()),
        ("listen", if program.is_direct { "direct" } else { "shared" }.to_owned()),
        ("replicas", if program.only_votes { "none" } else { "any" }.to_owned()),
        ("replica.lag.time.max.ms", (random.range(300..4_000) + program.more_lag_ms).to_string()),
        ("leader.imbalance.check.interval.seconds", random.range(1..4).to_string()),
        ("min.insync.replicas", random.range(1..3).to_string()),
        ("cluster.repair.after.seconds", random.pick(&[2, 5, 1_800]).to_string()),
        ("broker.rack", ["a", "b", "c", "d", "e", "f"][node % *random.pick(&[1, 2, 3, 6, 6, 6])].to_owned()),
        ("log.cleaner.backoff.ms", random.range(100..600).to_string()),
        ("offsets.retention.check.interval.ms", "1000".to_owned()),
        ("transaction.state.log.num.partitions", "2".to_owned()),
        ("log.retention.check.interval.ms", "500".to_owned()),
    ] {
        settings.set(name, &value, None).expect("a setting");
    }
    let mut config = BrokerConfig::new(settings).expect("a configuration");
    // The founders' lists do not name the spare machine.
    let cluster = config.cluster.as_mut().expect("a cluster");
    (cluster.secret, cluster.upgrades_after) = (Some(Secret(vec![7; 16])), Duration::from_secs(1));
    let producer_state_bytes = config.store.producer_state_bytes;
    (config.store, config.store.producer_state_bytes) = (lone.store, producer_state_bytes);
    config
}

impl World {
    pub(super) fn new(seed: u64, planted: Option<Planted>) -> World {
        let (sim, random) = (Simulation::new(Options::new(seed)), Random::new(seed, "cluster"));
        planted.inspect(|bug| sim.plant(*bug));
        let count = *random.pick(&[3, 3, 3, 3, 3, 4, 5, 2]);
        let (are_old, has_witness) = (random.one_in(4), count > 2 && random.one_in(6));
        let has_witness = has_witness && !are_old;
        // Nothing may be deleted by its clock, or for what it has dated.
        let years_off = (count > 2 && random.one_in(3)).then(|| random.below(count as u64) as usize);
        let years_ms = *random.pick(&[100_000_000_000, -100_000_000_000]);
        simulated::forget_votes();
        let node = |index| {
            let machine = sim.machine(DISK_BYTES, *random.pick(&[None, Some(true)]));
            sim.set_address(machine, address(index).ip());
            sim.set_wall_clock(
                machine,
                random.below(120_000) as i64 - 60_000 + if years_off == Some(index) { years_ms } else { 0 },
                random.below(1_000) as i64 - 500,
            );
            let shards = random.range(1..3) as u32;
            let program = Program {
                more_lag_ms: 0,
                is_old: are_old && index < count,
                is_direct: false,
                only_votes: has_witness && index == 1,
            };
            let part = if index < count { Part::Member } else { Part::Spare };
            Node {
                machine,
                program,
                shards,
                stop: None,
                has_ended: Rc::default(),
                is_hurt: false,
                is_paused: false,
                part,
            }
        };
        let nodes: Vec<Node> = (0..=count).map(node).collect();
        let clients = sim.machine(1 << 20, None);
        sim.set_address(clients, [10, 0, 1, 1].into());
        let partitions = (0..random.range(1..6)).map(|_| Known::default()).collect();
        let ledger = Rc::new(RefCell::new(Ledger {
            partitions,
            has_retention: random.one_in(4),
            table_is_risky: random.one_in(3),
            ..Ledger::default()
        }));
        let shared = Shared {
            seed,
            addresses: (0..=count).map(address).collect(),
            holders: count - usize::from(has_witness),
            ledger: Rc::clone(&ledger),
        };
        let mut world = World {
            sim,
            random,
            ledger,
            founders: count,
            years_off,
            shared: shared.clone(),
            nodes,
            clients,
            inside: Inside::default(),
            stale: Stale::default(),
            steps: 0,
            trap: None,
        };
        world.found();
        world.sim.start(clients, move || clients::run(shared));
        world
    }

    fn found(&mut self) {
        for node in 0..self.founders {
            self.start(node);
            self.run_for(Duration::from_millis(self.random.below(150)));
            // In the middle of the founding.
            if self.random.one_in(8) {
                self.end(node, Simulation::power_cut);
                self.start(node);
            }
        }
    }

    pub(super) fn are_alike(&self) -> bool {
        inside::are_alike(self.nodes(), &self.inside.may_forget)
    }

    fn nodes(&self) -> usize {
        self.nodes.iter().filter(|node| node.part == Part::Member).count()
    }

    fn start(&mut self, index: usize) {
        let has_no_seat =
            || inside::newest().is_some_and(|image| inside::node_at(&image, address(index)).is_none());
        match self.nodes[index].part {
            Part::Spare => return,
            Part::Leaving if has_no_seat() => return,
            _ if self.random.one_in(6) => self.nodes[index].shards = self.random.range(1..4) as u32,
            _ => {}
        }
        let (node, (stop, stopping)) = (&mut self.nodes[index], async_channel::bounded(1));
        // Not while the cluster is founded: the first to register says which version it has.
        if let Some(image) = inside::newest().filter(|_| self.ledger.borrow().is_made) {
            node.program.is_old &= self.random.one_in(4);
            node.program.is_direct ^= image.cluster_version() == NEWEST && self.random.one_in(5);
            self.ledger.borrow_mut().counts.add("direct starts", node.program.is_direct.into());
        }
        let config = config(self.shared.seed, (index, self.founders.max(index + 1)), node.program);
        (node.stop, node.has_ended, node.is_hurt) = (Some(stop), Rc::default(), false);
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
                    ledger.borrow_mut().judge(-1, Err(format!("node {} does not start: {error}", index + 1)));
                }
            }
            has_ended.set(true);
            std::future::pending::<()>().await;
        });
    }

    fn end(&mut self, index: usize, how: fn(&Simulation, MachineId)) {
        self.look();
        self.inside.keep(address(index));
        self.sim.resume(self.nodes[index].machine);
        how(&self.sim, self.nodes[index].machine);
        (self.nodes[index].stop, self.nodes[index].is_paused) = (None, false);
    }

    /// Something happens to a node, or something that has happened is over; then some time passes.
    pub(super) fn next_trouble(&mut self) {
        let (random, count) = (&self.random, self.nodes.len() as u64);
        let (index, other) = (random.below(count) as usize, self.nodes[random.below(count) as usize].machine);
        let (machine, trouble) = (self.nodes[index].machine, random.below(35));
        tracing::info!(at_ms = reactor::now().as_ns() / 1_000_000, node = index + 1, trouble, "TROUBLE");
        match trouble {
            0..2 => self.end(index, Simulation::kill),
            2..4 => self.end(index, Simulation::power_cut),
            4 => drop(self.nodes[index].stop.as_ref().map(|stop| stop.try_send(()))),
            5 => {
                self.sim.pause(machine);
                self.nodes[index].is_paused = true;
            }
            31 => self.cut_for_long(index),
            6 => self.sim.set_cable(machine, Link::Silent),
            7 if other != machine => self.sim.set_link(machine, other, Link::Silent),
            8 if other != machine => {
                self.sim.set_links(machine, other, Link::Slow(Duration::from_millis(random.range(5..400))));
            }
            // Clients still reach it.
            9 => self
                .nodes
                .iter()
                .filter(|node| node.machine != machine)
                .for_each(|node| self.sim.set_links(machine, node.machine, Link::Silent)),
            10 => (0..random.range(1..10)).for_each(|_| self.sim.cut_a_connection()),
            11 => self.hurt_disk(index),
            12 => self.cut_power_of_all(),
            22 => self.add_node(),
            23 => self.remove_node(index),
            24 => self.lose_disk(index),
            25 | 29 | 30 | 32 => self.set_trap(index),
            33 => self.let_controller_sleep(),
            34 => self
                .years_off
                .into_iter()
                .for_each(|wrong| self.sim.set_wall_clock(self.nodes[wrong].machine, 0, 0)),
            27 if other != machine => {
                self.sim.set_link(machine, other, Link::Thin(random.range(5_000..200_000)));
            }
            26 | 28 => self.restart_at_once(index),
            13..18 => self.heal_one(index),
            _ => self.heal(),
        }
        let longest_ms = *self.random.pick(&[5, 100, 1_500, 1_500, 3_500]);
        self.run_for(Duration::from_micros(self.random.below(longest_ms * 1_000)));
    }

    /// From some of the others, one way or both. Clients still reach it.
    fn cut_for_long(&mut self, index: usize) {
        let (machine, kind) = (self.nodes[index].machine, self.random.below(4));
        for other in self.nodes.iter().map(|node| node.machine).filter(|other| *other != machine) {
            match kind {
                0 => self.sim.set_link(machine, other, Link::Silent),
                1 => self.sim.set_link(other, machine, Link::Silent),
                2 if self.random.one_in(2) => {}
                _ => self.sim.set_links(machine, other, Link::Silent),
            }
        }
        self.run_for(Duration::from_secs(8));
    }

    /// Before the others have noticed, if that may be.
    fn restart_at_once(&mut self, index: usize) {
        self.end(index, Simulation::power_cut);
        self.start(index);
    }

    /// Or none. No record comes that would show a connection to be dead.
    pub(super) fn restart_an_idle_node(&mut self) {
        let index = self.random.below(self.nodes.len() as u64) as usize;
        if self.nodes[index].part == Part::Member && self.random.one_in(2) {
            let life =
                || inside::newest().and_then(|image| image.life_of(inside::node_at(&image, address(index))?));
            let (before, was_old) = (life(), self.nodes[index].program.is_old);
            self.restart_at_once(index);
            self.run_until(super::SERVED_WITHIN, "it is back", |_| life().is_some() && life() != before);
            // It may have been the last with the older program.
            self.run_for(Duration::from_secs(if was_old { 3 } else { 0 }));
        }
    }

    fn add_node(&mut self) {
        if let Some(index) = self.nodes.iter().position(|node| node.part == Part::Spare) {
            self.nodes[index].part = Part::Member;
            self.start(index);
            self.ledger.borrow_mut().counts.add("nodes added", 1);
        }
    }

    /// Heals all, and waits until no copy and no vote is missing; the number of a node, if there are three.
    fn make_whole(&mut self, index: usize) -> Option<(NodeId, Arc<MetadataImage>)> {
        if self.nodes[index].part != Part::Member || self.nodes() < 3 {
            return None;
        }
        self.heal();
        self.ledger.borrow_mut().holds_still = true;
        let is_whole =
            |world: &World| inside::newest().is_some_and(|image| inside::is_whole(&image, world.nodes()));
        self.run_until(super::AT_REST_WITHIN, "all replicas are in sync", is_whole);
        self.run_for(Duration::from_secs(1));
        self.ledger.borrow_mut().holds_still = false;
        let image = inside::newest().filter(|_| is_whole(self))?;
        Some((inside::node_at(&image, address(index))?, image))
    }

    /// For a client that waits for no machine that is switched off.
    fn among_members(&self, so: impl Fn(usize) -> bool) -> Shared {
        let members =
            (0..self.nodes.len()).filter(|index| so(*index) && self.nodes[*index].part == Part::Member);
        Shared { addresses: members.map(address).collect(), ..self.shared.clone() }
    }

    fn retire(&mut self, (index, node): (usize, NodeId), retirement: i8) -> bool {
        // A request that is given up might be decided when the node has its next disk.
        let shared = self.among_members(|other| other != index);
        let outcome = Rc::new(Cell::new(None));
        let told = Rc::clone(&outcome);
        self.sim.start(self.clients, move || async move {
            told.set(Some(operator::retire(shared, node.0, retirement).await));
        });
        self.run_until(super::SERVED_WITHIN, "a retirement is answered", |_| outcome.get().is_some());
        outcome.get() == Some(true)
    }

    fn remove_node(&mut self, index: usize) {
        // Of two, each may be alone with its clock.
        if self.years_off.is_some() && self.nodes() == 3 {
            return;
        }
        if self.make_whole(index).is_some_and(|(node, _)| self.retire((index, node), REMOVE)) {
            self.nodes[index].part = Part::Leaving;
            self.ledger.borrow_mut().counts.add("nodes removed", 1);
        }
    }

    /// Where that takes no only copy of what the ledger knows.
    fn lose_disk(&mut self, index: usize) {
        let Some((node, image)) = self.make_whole(index) else { return };
        if image.partitions().any(|(topic, each)| {
            (topic.internal || clients::is_judged(&topic.name)) && each.is_lost_with(node)
        }) {
            return;
        }
        // Or the voters may be too few to lose one.
        if image.nodes().any(|node| node.traits.votes == Some(false)) {
            return;
        }
        // A move that began now might leave it the only copy.
        self.ledger.borrow_mut().holds_still = true;
        // So that it has records which another member lacks, for as long as that one is not started anew.
        if self.random.one_in(2) {
            self.fail_syncs((index + 1) % self.founders, "/ring-", 0);
            self.run_for(Duration::from_millis(100));
        }
        self.end(index, Simulation::power_cut);
        drop(self.sim.take_disk(self.nodes[index].machine));
        // The version may rise while its seat is empty.
        self.nodes[index].program.is_old = false;
        if self.random.one_in(2) {
            self.start(index);
        }
        assert!(
            self.retire((index, node), REPLACE_AND_LOSE),
            "seed {}: a disk is not given up",
            self.shared.seed
        );
        self.ledger.borrow_mut().holds_still = false;
        self.ledger.borrow_mut().counts.add("disks lost", 1);
    }

    fn hurt_disk(&mut self, index: usize) {
        let (machine, random) = (self.nodes[index].machine, &self.random);
        if random.one_in(3) {
            self.sim.set_capacity(machine, self.sim.used(machine) + random.below(2 << 20));
        } else {
            let (path, after) = (*random.pick(&["/ring-", "/metadata/"]), random.below(20));
            self.fail_syncs(index, path, after);
        }
    }

    fn fail_syncs(&mut self, index: usize, path: &str, after: u64) {
        let fault =
            Fault { on: On::Sync, path: path.to_owned(), errno: 5, after, times: self.random.range(1..3) };
        self.sim.fail(self.nodes[index].machine, fault);
        self.nodes[index].is_hurt = true;
    }

    /// Some come back at once, on slow disks: what was said before its sync is gone then.
    fn cut_power_of_all(&mut self) {
        self.sim.slow_disks(self.random.range(1..60));
        self.run_for(Duration::from_micros(self.random.below(200_000)));
        (0..self.nodes.len()).for_each(|index| self.end(index, Simulation::power_cut));
        self.sim.slow_disks(1);
        let late = self.random.below(self.nodes.len() as u64) as usize;
        (0..self.nodes.len()).filter(|index| *index != late).for_each(|index| self.heal_one(index));
    }

    fn heal_one(&mut self, index: usize) {
        let machine = self.nodes[index].machine;
        self.sim.set_cable(machine, Link::Open);
        self.sim.resume(machine);
        self.nodes[index].is_paused = false;
        self.sim.set_capacity(machine, DISK_BYTES);
        let is_stopping =
            self.nodes[index].stop.as_ref().is_some_and(|stop| !stop.is_empty() || self.nodes[index].is_hurt);
        if is_stopping {
            self.end(index, Simulation::kill);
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
        if !self.steps.is_multiple_of(STEPS_A_LOOK) {
            return;
        }
        for index in 0..self.nodes.len() {
            let node = &self.nodes[index];
            if node.stop.is_some() && (node.has_ended.get() || self.sim.has_ended_itself(node.machine)) {
                self.end(index, Simulation::kill);
                if self.ledger.borrow().is_draining || self.ledger.borrow().holds_still {
                    self.start(index);
                }
            }
        }
        self.look();
    }

    fn look(&mut self) {
        let verdict = self.inside.look(&mut self.ledger.borrow_mut().counts);
        let (image, known) = (inside::newest(), self.ledger.borrow().version);
        self.ledger.borrow_mut().version = image.as_ref().map_or(0, |image| image.version()).max(known);
        let runs = |node| {
            let is_it = |index: &usize| {
                image.as_ref().and_then(|image| inside::node_at(image, address(*index))) == Some(node)
            };
            let found = (0..self.nodes.len()).find(is_it).map(|index| &self.nodes[index]);
            found.is_some_and(|own| !own.is_paused && own.stop.as_ref().is_some_and(Sender::is_empty))
        };
        let verdict = verdict.and_then(|()| self.stale.look(runs));
        self.ledger.borrow_mut().judge(-1, verdict);
        self.fail_if_broken();
    }

    pub(super) fn run_for(&mut self, time: Duration) {
        let (until, is_over) = (reactor::now() + time, Rc::new(Cell::new(false)));
        let over = Rc::clone(&is_over);
        // Also when nothing else happens.
        self.sim.start(self.clients, move || async move {
            reactor::sleep_until(until).await;
            over.set(true);
        });
        while !is_over.get() {
            self.step();
        }
    }

    pub(super) fn run_until(&mut self, within: Duration, what: &str, done: impl Fn(&World) -> bool) {
        let began = reactor::now();
        while !done(self) {
            if began.elapsed() > within {
                self.fail(&format!("in {within:?} it did not happen that {what}"));
            }
            self.run_for(Duration::from_millis(100));
        }
        self.fail_if_broken();
    }

    pub(super) fn read_all(&mut self) {
        let shared = self.among_members(|_| true);
        self.ledger.borrow_mut().clients = 1;
        self.sim.start(self.clients, move || clients::read_all(shared));
        self.run_until(super::SERVED_WITHIN, "all is read", |world| world.ledger.borrow().clients == 0);
        if let Some(wrong) =
            self.ledger.borrow().topics.iter().find(|(name, is_there)| inside::has_topic(name) != **is_there)
        {
            self.fail(&format!("a topic is not as was answered: {wrong:?}"));
        }
    }

    fn fail_if_broken(&self) {
        self.ledger.borrow().broken.as_ref().inspect(|why| self.fail(why));
    }

    fn fail(&self, why: &str) -> ! {
        let seed = self.shared.seed;
        panic!(
            "seed {seed}: {why}\n{}\nto repeat it: SEED={seed} cargo test -p broker --test sim one_cluster",
            inside::describe()
        );
    }
}
