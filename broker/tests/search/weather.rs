//! The quorum with its timers, by chance: messages that are lost, late and repeated, cuts, pauses, kills between write and sync, snapshots,
//! changes of voters. And how soon there is a leader. `SEED=n` runs one seed, `QUORUM_SEEDS` so many.

use std::collections::BTreeMap;
use std::time::Duration;

use broker::limits::QUORUM_SILENCE;
use broker::quorum::{Body, Entry, Index, Member, Message, Raft, Said, Stored, Term, Timed, Voters, Write};
use bytes::Bytes;
use reactor::Instant;
use reactor::sim::{Options, Random, Simulation};

use crate::quorum::member;

const MS: Duration = Duration::from_millis(1);

struct Node {
    timed: Timed,
    stored: Stored,
    /// With the moment at which it is durable.
    writing: Option<(Instant, Write)>,
    applied: Index,
    /// It does not run before.
    paused_until: Instant,
}

struct Cluster {
    random: Random,
    now: Instant,
    nodes: Vec<Node>,
    /// By the moment at which they arrive, and a number: from, to, what.
    on_the_way: BTreeMap<(Instant, u64), (usize, usize, Message)>,
    sent: u64,
    /// Directions that are silent.
    cuts: Vec<(usize, usize)>,
    is_stormy: bool,
    shown: Vec<Entry>,
    leaders: BTreeMap<Term, Member>,
}

impl Cluster {
    fn new(seed: u64, count: usize) -> Self {
        let mut cluster = Self {
            random: Random::new(seed, "weather"),
            now: Instant::from_ns(1),
            nodes: Vec::new(),
            on_the_way: BTreeMap::new(),
            sent: 0,
            cuts: Vec::new(),
            is_stormy: false,
            shown: Vec::new(),
            leaders: BTreeMap::new(),
        };
        let founders = Voters::new((0..count.min(3)).map(member)).unwrap();
        cluster.nodes =
            (0..count).map(|index| cluster.started(index, count, Stored::new(founders.clone()))).collect();
        cluster
    }

    fn started(&self, index: usize, count: usize, stored: Stored) -> Node {
        let mut raft = Raft::new(member(index), stored.clone());
        raft.set_members((0..count).map(member).collect());
        let timed = Timed::new(raft, self.now, self.random.below(u64::MAX));
        Node { timed, stored, writing: None, applied: 0, paused_until: self.now }
    }

    /// A write on its way is durable or is not. The others see the connection end.
    fn kill(&mut self, index: usize, down_for: Duration) {
        let (mut stored, writing) = (self.nodes[index].stored.clone(), self.nodes[index].writing.take());
        if let Some((_, write)) = writing.filter(|_| self.random.one_in(2)) {
            stored.add(write).unwrap();
        }
        self.nodes[index] =
            Node { paused_until: self.now + down_for, ..self.started(index, self.nodes.len(), stored) };
        self.on_the_way.retain(|_, (_, to, _)| *to != index);
        for other in (0..self.nodes.len()).filter(|other| *other != index) {
            self.nodes[other].timed.gone(self.now, member(index));
        }
    }

    fn post(&mut self, from: usize, to: usize, message: Message) {
        let one_in = |count| self.is_stormy && self.random.one_in(count);
        if self.cuts.contains(&(from, to)) || one_in(10) {
            if matches!(message.said, Said::Snapshot(_)) {
                self.nodes[from].timed.raft.disconnected(member(to));
            }
            return;
        }
        let delays = [Some(if one_in(20) { 900 } else { 2 }), one_in(10).then_some(2_000)];
        for most in delays.into_iter().flatten() {
            self.sent += 1;
            self.on_the_way.insert(
                (self.now + MS * self.random.below(most) as u32, self.sent),
                (from, to, message.clone()),
            );
        }
    }

    /// A millisecond passes.
    fn step(&mut self) {
        self.now = self.now + MS;
        let later = self.on_the_way.split_off(&(self.now, u64::MAX));
        for ((_, number), (from, to, message)) in std::mem::replace(&mut self.on_the_way, later) {
            if self.nodes[to].paused_until > self.now {
                self.on_the_way.insert((self.nodes[to].paused_until, number), (from, to, message));
            } else {
                self.nodes[to].timed.receive(self.now, member(from), message);
            }
        }
        for index in 0..self.nodes.len() {
            if self.nodes[index].paused_until <= self.now {
                self.run(index);
            }
        }
    }

    fn run(&mut self, index: usize) {
        let (node, now) = (&mut self.nodes[index], self.now);
        if let Some((_, write)) = node.writing.take_if(|(at, _)| *at <= now) {
            node.stored.add(write).expect("a start would believe it");
            node.timed.raft.synced();
        }
        if node.timed.next_tick().is_some_and(|at| at <= now) {
            node.timed.tick(now, self.random.below(u64::MAX));
        }
        let raft = &mut node.timed.raft;
        if let Some(write) = raft.take_write() {
            let most = if self.is_stormy && self.random.one_in(5) { 300 } else { 3 };
            node.writing = Some((now + MS * self.random.below(most) as u32, write));
        }
        if raft.leads() {
            assert_eq!(
                *self.leaders.entry(raft.term()).or_insert(raft.own()),
                raft.own(),
                "two lead one term"
            );
        }
        let base = raft.base().last;
        if node.applied < base.index && base.index <= raft.shown() {
            // Its leader may have counted the others' copies, and not its own.
            assert!(
                self.shown.get(base.index as usize - 1).is_some_and(|entry| entry.term == base.term),
                "a snapshot of what nobody has shown"
            );
            node.applied = base.index;
        }
        for entry in raft.shown_behind(node.applied) {
            if self.shown.len() == node.applied as usize {
                self.shown.push(entry.clone());
            }
            assert_eq!(self.shown[node.applied as usize], *entry, "two entries at one index");
            node.applied += 1;
        }
        for (to, message) in raft.take_messages() {
            self.post(index, to.node.0 as usize, message);
        }
    }

    /// Something happens to a node.
    fn disturb(&mut self) {
        let (random, count) = (&self.random, self.nodes.len());
        let [index, other] = [(); 2].map(|()| random.below(count as u64) as usize);
        let leader = self.nodes.iter().rposition(|node| node.timed.raft.leads());
        let index = leader.filter(|_| random.one_in(2)).unwrap_or(index);
        let (a_while, node) = (MS * random.below(1_500) as u32, &mut self.nodes[index]);
        let raft = &mut node.timed.raft;
        match random.below(40) {
            0 | 1 => self.kill(index, a_while / 2),
            2 => node.paused_until = self.now + a_while,
            3 | 4 => self.cuts.push((index, other)),
            5 => self.cuts.extend((0..count).flat_map(|other| [(index, other), (other, index)])),
            6..9 => self.cuts.clear(),
            9 => raft.resign(),
            10..13 => raft.forget_up_to(node.applied.min(raft.shown())),
            13..22 => {
                let is_voter = |each: &Member| raft.voters().has(*each) != (*each == member(other));
                if let Some(voters) = Voters::new((0..count).map(member).filter(is_voter)) {
                    let _ = raft.change_voters(voters);
                }
            }
            _ => drop(raft.propose(Bytes::from(self.sent.to_le_bytes().to_vec()))),
        }
    }

    /// How long it takes until a new group is applied by all that run.
    fn until_served(&mut self, most: Duration) -> Duration {
        let (began, group) = (self.now, Bytes::from(format!("at {:?}", self.now)));
        let mut proposed_in = 0;
        loop {
            self.step();
            let now = self.now;
            for node in self.nodes.iter_mut().filter(|node| node.paused_until <= now) {
                if node.timed.raft.term() > proposed_in && node.timed.raft.propose(group.clone()).is_ok() {
                    proposed_in = node.timed.raft.term();
                }
            }
            let place = self.shown.iter().position(|entry| entry.body == Body::Group(group.clone()));
            let has = |node: &Node| {
                node.paused_until > now + most || place.is_some_and(|place| node.applied as usize > place)
            };
            if self.nodes.iter().all(has) {
                return now.since(began);
            }
            assert!(
                now.since(began) < most,
                "nothing is served after {most:?}: {:?}",
                self.nodes.iter().map(|node| &node.timed).collect::<Vec<_>>()
            );
        }
    }

    fn leader(&self) -> usize {
        self.leaders.values().next_back().unwrap().node.0 as usize
    }

    fn pass(&mut self, ms: u64) {
        (0..ms).for_each(|_| self.step());
    }
}

/// Entries that were shown.
fn storm(seed: u64) -> usize {
    // It draws the limits.
    let _simulation = Simulation::new(Options::new(seed));
    let mut cluster = Cluster::new(seed, 2 + seed as usize % 4);
    cluster.is_stormy = true;
    for _ in 0..400 {
        cluster.pass(cluster.random.below(80));
        cluster.disturb();
    }
    (cluster.is_stormy, cluster.cuts) = (false, Vec::new());
    cluster.until_served(Duration::from_secs(10));
    cluster.shown.len()
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

#[test]
fn one_order_is_shown_in_any_weather_and_all_is_served_soon_after() {
    let fresh = std::time::UNIX_EPOCH.elapsed().unwrap().as_nanos() as u64 >> 16;
    let seeds =
        number("SEED").map_or(fresh..fresh + number("QUORUM_SEEDS").unwrap_or(40), |seed| seed..seed + 1);
    let run = |seed| {
        std::panic::catch_unwind(|| storm(seed)).unwrap_or_else(|_| panic!("repeat it with SEED={seed}"))
    };
    let shown: usize = seeds.clone().map(run).sum();
    println!("seeds {seeds:?}: {shown} entries");
}

#[test]
fn a_leader_that_is_killed_or_stands_still_is_followed_in_time() {
    let for_good = Duration::from_secs(1_000);
    for seed in 0..20 {
        let [mut killed, mut paused] = [(); 2].map(|()| Cluster::new(seed, 3));
        killed.until_served(Duration::from_secs(5));
        killed.kill(killed.leader(), for_good);
        killed.until_served(Duration::from_millis(100));
        paused.until_served(Duration::from_secs(5));
        let leader = paused.leader();
        paused.nodes[leader].paused_until = paused.now + for_good;
        paused.until_served(4 * QUORUM_SILENCE + 50 * MS);
    }
}

#[test]
fn a_follower_that_slept_or_was_cut_off_leaves_the_leader_alone_and_a_lone_node_needs_no_timer() {
    for seed in 0..20 {
        let mut cluster = Cluster::new(seed, 3);
        cluster.until_served(Duration::from_secs(5));
        let (leader, terms) = (cluster.leader(), cluster.leaders.len());
        let follower = (leader + 1) % 3;
        cluster.nodes[follower].paused_until = cluster.now + 2_000 * MS;
        cluster.pass(3_000);
        cluster.cuts = vec![(leader, follower)];
        cluster.pass(3_000);
        cluster.cuts.clear();
        cluster.until_served(Duration::from_millis(200));
        assert_eq!(cluster.leaders.len(), terms);
    }
    let mut lone = Cluster::new(0, 1);
    lone.until_served(15 * MS);
    assert!(lone.sent == 0 && lone.nodes[0].timed.next_tick().is_none());
}
