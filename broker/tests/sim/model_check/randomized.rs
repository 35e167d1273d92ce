//! Randomized tests of the quorum with its timers: lost, delayed and duplicated messages, network partitions,
//! pauses, kills between write and sync, snapshots and voter changes. They also check how quickly a leader is
//! elected.
//!
//! `SEED=n` runs one seed, and `QUORUM_SEEDS` sets the number of seeds.

use std::collections::BTreeMap;
use std::time::Duration;

use broker_config::BrokerConfig;
use broker_config::cluster_timeouts::ClusterTimeouts;
use broker_consensus::quorum::{
    Entry, EntryBody, Index, Member, Message, MessageBody, PersistentState, Raft, RaftWrite, Term, TimedRaft,
    Voters,
};
use bytes::Bytes;
use reactor::Instant;
use reactor::sim::{Options, Random, Simulation};

use super::quorum::member;

const MS: Duration = Duration::from_millis(1);

struct Node {
    timed: TimedRaft,
    stored: PersistentState,
    /// The write in flight, and the time at which it becomes durable.
    writing: Option<(Instant, RaftWrite)>,
    applied: Index,
    /// The node does not run until this time.
    paused_until: Instant,
}

struct Cluster {
    random: Random,
    now: Instant,
    nodes: Vec<Node>,
    /// Messages as (sender, receiver, message), keyed by arrival time and sequence number.
    in_flight: BTreeMap<(Instant, u64), (usize, usize, Message)>,
    sent: u64,
    /// The directed links that drop all messages.
    blocked_links: Vec<(usize, usize)>,
    faults_enabled: bool,
    timeouts: ClusterTimeouts,
    /// The time that every sync takes in addition to its random duration.
    sync_delay: Duration,
    committed: Vec<Entry>,
    leaders: BTreeMap<Term, Member>,
}

impl Cluster {
    fn new(seed: u64, count: usize) -> Self {
        let mut cluster = Self {
            random: Random::new(seed, "weather"),
            now: Instant::from_ns(1),
            nodes: Vec::new(),
            in_flight: BTreeMap::new(),
            sent: 0,
            blocked_links: Vec::new(),
            faults_enabled: false,
            timeouts: ClusterTimeouts::new(&BrokerConfig::defaults().unwrap().server),
            sync_delay: Duration::ZERO,
            committed: Vec::new(),
            leaders: BTreeMap::new(),
        };
        let initial_voters = Voters::new((0..count.min(3)).map(member)).unwrap();
        cluster.nodes = (0..count)
            .map(|index| cluster.start_node(index, count, PersistentState::new(initial_voters.clone())))
            .collect();
        cluster
    }

    fn start_node(&self, index: usize, count: usize, stored: PersistentState) -> Node {
        let mut raft = Raft::new(member(index), stored.clone());
        raft.set_members((0..count).map(member).collect());
        let timed = TimedRaft::new(raft, self.timeouts, self.now, self.random.below(u64::MAX));
        Node { timed, stored, writing: None, applied: 0, paused_until: self.now }
    }

    /// Kills a node. Its write in flight may or may not be durable, and the other nodes see the connection
    /// close.
    fn kill(&mut self, index: usize, down_for: Duration) {
        let (mut stored, writing) = (self.nodes[index].stored.clone(), self.nodes[index].writing.take());
        if let Some((_, write)) = writing.filter(|_| self.random.one_in(2)) {
            stored.apply_write(write).unwrap();
        }
        self.nodes[index] =
            Node { paused_until: self.now + down_for, ..self.start_node(index, self.nodes.len(), stored) };
        self.in_flight.retain(|_, (_, to, _)| *to != index);
        for other in (0..self.nodes.len()).filter(|other| *other != index) {
            self.nodes[other].timed.on_member_down(self.now, member(index));
        }
    }

    fn post(&mut self, from: usize, to: usize, message: Message) {
        let one_in = |count| self.faults_enabled && self.random.one_in(count);
        if self.blocked_links.contains(&(from, to)) || one_in(10) {
            if matches!(message.body, MessageBody::Snapshot(_)) {
                self.nodes[from].timed.raft.on_disconnected(member(to));
            }
            return;
        }
        let delays = [Some(if one_in(20) { 900 } else { 2 }), one_in(10).then_some(2_000)];
        for max_delay_ms in delays.into_iter().flatten() {
            self.sent += 1;
            self.in_flight.insert(
                (self.now + MS * self.random.below(max_delay_ms) as u32, self.sent),
                (from, to, message.clone()),
            );
        }
    }

    /// Advances the simulation by one millisecond.
    fn step(&mut self) {
        self.now = self.now + MS;
        let later = self.in_flight.split_off(&(self.now, u64::MAX));
        for ((_, number), (from, to, message)) in std::mem::replace(&mut self.in_flight, later) {
            if self.nodes[to].paused_until > self.now {
                self.in_flight.insert((self.nodes[to].paused_until, number), (from, to, message));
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
            node.stored.apply_write(write).expect("recovery must accept the write");
            node.timed.raft.on_synced();
        }
        if node.timed.next_tick().is_some_and(|at| at <= now) {
            node.timed.tick(now, self.random.below(u64::MAX));
        }
        let raft = &mut node.timed.raft;
        if let Some(write) = raft.take_write() {
            let max_sync_ms = if self.faults_enabled && self.random.one_in(5) { 300 } else { 3 };
            node.writing = Some((now + self.sync_delay + MS * self.random.below(max_sync_ms) as u32, write));
        }
        if raft.is_leader() {
            assert_eq!(
                *self.leaders.entry(raft.term()).or_insert(raft.id()),
                raft.id(),
                "two leaders in one term"
            );
        }
        let base = raft.base().last;
        if node.applied < base.index && base.index <= raft.durable_commit() {
            // The leader may have committed with the other members' copies before syncing its own.
            assert!(
                self.committed.get(base.index as usize - 1).is_some_and(|entry| entry.term == base.term),
                "a snapshot covers entries that no member has committed"
            );
            node.applied = base.index;
        }
        for entry in raft.committed_after(node.applied) {
            if self.committed.len() == node.applied as usize {
                self.committed.push(entry.clone());
            }
            assert_eq!(
                self.committed[node.applied as usize], *entry,
                "two different entries were committed at one index"
            );
            node.applied += 1;
        }
        for (to, message) in raft.take_messages() {
            self.post(index, to.node.0 as usize, message);
        }
    }

    /// Injects a random event at a random node.
    fn inject_event(&mut self) {
        let (random, count) = (&self.random, self.nodes.len());
        let [index, other] = [(); 2].map(|()| random.below(count as u64) as usize);
        let leader = self.nodes.iter().rposition(|node| node.timed.raft.is_leader());
        let index = leader.filter(|_| random.one_in(2)).unwrap_or(index);
        let (duration, node) = (MS * random.below(1_500) as u32, &mut self.nodes[index]);
        let raft = &mut node.timed.raft;
        match random.below(40) {
            0 | 1 => self.kill(index, duration / 2),
            2 => node.paused_until = self.now + duration,
            3 | 4 => self.blocked_links.push((index, other)),
            5 => self.blocked_links.extend((0..count).flat_map(|other| [(index, other), (other, index)])),
            6..9 => self.blocked_links.clear(),
            9 => raft.resign(),
            10..13 => raft.compact_to(node.applied.min(raft.durable_commit())),
            13..22 => {
                let is_voter =
                    |candidate: &Member| raft.voters().contains(*candidate) != (*candidate == member(other));
                if let Some(voters) = Voters::new((0..count).map(member).filter(is_voter)) {
                    let _ = raft.change_voters(voters);
                }
            }
            _ => drop(raft.propose(Bytes::from(self.sent.to_le_bytes().to_vec()))),
        }
    }

    /// Proposes a batch and returns how long it takes until all running nodes have applied it. Panics after
    /// `timeout`.
    fn time_to_commit(&mut self, timeout: Duration) -> Duration {
        let (started, batch) = (self.now, Bytes::from(format!("at {:?}", self.now)));
        let mut proposed_in = 0;
        loop {
            self.step();
            let now = self.now;
            for node in self.nodes.iter_mut().filter(|node| node.paused_until <= now) {
                if node.timed.raft.term() > proposed_in && node.timed.raft.propose(batch.clone()).is_ok() {
                    proposed_in = node.timed.raft.term();
                }
            }
            let position =
                self.committed.iter().position(|entry| entry.body == EntryBody::Records(batch.clone()));
            let has_applied = |node: &Node| {
                node.paused_until > now + timeout
                    || position.is_some_and(|position| node.applied as usize > position)
            };
            if self.nodes.iter().all(has_applied) {
                return now.since(started);
            }
            assert!(
                now.since(started) < timeout,
                "nothing was committed after {timeout:?}: {:?}",
                self.nodes.iter().map(|node| &node.timed).collect::<Vec<_>>()
            );
        }
    }

    fn leader(&self) -> usize {
        self.leaders.values().next_back().unwrap().node.0 as usize
    }

    fn run_for(&mut self, ms: u64) {
        (0..ms).for_each(|_| self.step());
    }
}

/// Runs one seed with faults, and returns the number of committed entries.
fn run_with_faults(seed: u64) -> usize {
    // The simulation randomizes the knobs.
    let _simulation = Simulation::new(Options::new(seed));
    let mut cluster = Cluster::new(seed, 2 + seed as usize % 4);
    cluster.faults_enabled = true;
    for _ in 0..400 {
        cluster.run_for(cluster.random.below(80));
        cluster.inject_event();
    }
    (cluster.faults_enabled, cluster.blocked_links) = (false, Vec::new());
    cluster.time_to_commit(Duration::from_secs(10));
    cluster.committed.len()
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

#[test]
fn quorum_stays_consistent_under_faults_and_recovers() {
    let fresh = std::time::UNIX_EPOCH.elapsed().unwrap().as_nanos() as u64 >> 16;
    let seeds = env_number("SEED")
        .map_or(fresh..fresh + env_number("QUORUM_SEEDS").unwrap_or(40), |seed| seed..seed + 1);
    let run = |seed| {
        std::panic::catch_unwind(|| run_with_faults(seed))
            .unwrap_or_else(|_| panic!("reproduce with SEED={seed}"))
    };
    let committed: usize = seeds.clone().map(run).sum();
    println!("seeds {seeds:?}: {committed} entries");
}

#[test]
fn killed_or_paused_leader_is_replaced_in_time() {
    let forever = Duration::from_secs(1_000);
    for seed in 0..20 {
        let [mut killed, mut paused] = [(); 2].map(|()| Cluster::new(seed, 3));
        killed.time_to_commit(Duration::from_secs(5));
        killed.kill(killed.leader(), forever);
        killed.time_to_commit(Duration::from_millis(100));
        paused.time_to_commit(Duration::from_secs(5));
        let leader = paused.leader();
        paused.nodes[leader].paused_until = paused.now + forever;
        paused.time_to_commit(1_650 * MS);
    }
}

#[test]
fn slow_disks_delay_the_election_and_later_failovers_are_fast_again() {
    for (seed, sync_ms) in (0..30).zip([500, 1_000, 2_500].into_iter().cycle()) {
        let mut cluster = Cluster::new(seed, 3);
        cluster.time_to_commit(Duration::from_secs(5));
        cluster.sync_delay = sync_ms * MS;
        cluster.kill(cluster.leader(), 100 * MS);
        cluster.time_to_commit(25 * cluster.sync_delay);
        cluster.sync_delay = Duration::ZERO;
        cluster.run_for(5_000);
        let leader = cluster.leader();
        cluster.nodes[leader].paused_until = cluster.now + Duration::from_secs(1_000);
        cluster.time_to_commit(2_500 * MS);
    }
}

#[test]
fn long_partition_does_not_slow_down_the_next_election() {
    for seed in 0..20 {
        let mut cluster = Cluster::new(seed, 3);
        cluster.time_to_commit(Duration::from_secs(5));
        cluster.blocked_links = (0..3).flat_map(|from| (0..3).map(move |to| (from, to))).collect();
        cluster.run_for(60_000);
        cluster.blocked_links.clear();
        cluster.time_to_commit(1_000 * MS);
    }
}

#[test]
fn stalled_follower_does_not_depose_leader_and_sole_node_needs_no_timer() {
    for seed in 0..20 {
        let mut cluster = Cluster::new(seed, 3);
        cluster.time_to_commit(Duration::from_secs(5));
        let (leader, terms) = (cluster.leader(), cluster.leaders.len());
        let follower = (leader + 1) % 3;
        cluster.nodes[follower].paused_until = cluster.now + 2_000 * MS;
        cluster.run_for(3_000);
        cluster.blocked_links = vec![(leader, follower)];
        cluster.run_for(3_000);
        cluster.blocked_links.clear();
        cluster.time_to_commit(Duration::from_millis(200));
        assert_eq!(cluster.leaders.len(), terms);
    }
    let mut single = Cluster::new(0, 1);
    single.time_to_commit(15 * MS);
    assert!(single.sent == 0 && single.nodes[0].timed.next_tick().is_none());
}
