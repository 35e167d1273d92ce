//! Injects random faults into a [`TestCluster`], aimed at the nodes that lead a workload's topics.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, select};
use reactor::sim::{Link, Random};
use reactor::sleep;
use wire::kafka::elect_leaders::{ElectLeadersRequest, TopicPartitions};

use super::clients::{RoutingClient, Shared, TOPIC};
use super::faults::{DISK_BYTES, address};
use super::inspect::{self, leader_of};
use super::test_cluster::{SECOND, TestCluster, until};
use crate::mover::{self, Aim, Moves};
use crate::workload::pause;

/// The type of an unclean election in `ElectLeaders`.
const UNCLEAN: i8 = 1;
/// The interval at which a fault that is aimed at a move polls for its moment.
const AIM_INTERVAL: Duration = Duration::from_micros(50);

/// The faults that suit a workload.
pub(super) struct FaultProfile {
    /// The name of the random stream. Changing it changes what seeds do.
    pub(super) name: &'static str,
    /// The topics whose leaders are attacked. A topic that is listed twice is attacked twice as often.
    pub(super) topics: &'static [&'static str],
    pub(super) allows_unclean: bool,
    /// Injects a fault that only this workload has into the given node.
    pub(super) special_fault: fn(&Faults, usize) -> LocalBoxFuture<'_, ()>,
}

/// Controls the machines of a run.
pub(super) struct Faults {
    pub(super) cluster: TestCluster,
    pub(super) random: Random,
    shared: Shared,
    profile: FaultProfile,
    /// The random stream for the faults that are aimed at moves, if the run has moves.
    aims: Option<Random>,
}

impl Faults {
    pub(super) fn new(cluster: TestCluster, shared: &Shared, profile: FaultProfile, moves: Moves) -> Self {
        let aims = moves.is_on().then(|| Random::new(cluster.seed, "aims"));
        Self {
            random: Random::new(cluster.seed, profile.name),
            cluster,
            shared: shared.clone(),
            profile,
            aims,
        }
    }

    /// Runs several rounds of faults, and heals them after each.
    pub(super) async fn inject_random(&mut self) {
        for _ in 0..self.random.range(3..7) {
            self.inject_round().await;
            self.heal().await;
        }
        sleep(SECOND).await;
    }

    /// Injects up to two faults after a pause, and lets them last for a while.
    pub(super) async fn inject_round(&self) {
        pause(&self.random, 2_000_000).await;
        if let Some(aims) = self.aims.as_ref().filter(|aims| aims.one_in(3))
            && self.interrupt_move(aims).await
        {
            return pause(aims, 1_500_000).await;
        }
        for _ in 0..self.random.range(1..3) {
            let longest_us = if self.cluster.nodes == 1 {
                self.inject_node_fault(0).await;
                500_000
            } else {
                self.inject_cluster_fault().await;
                *self.random.pick(&[100_000, 1_500_000, 4_000_000])
            };
            pause(&self.random, longest_us).await;
        }
    }

    /// Ends all faults, and starts the nodes that are down.
    pub(super) async fn heal(&mut self) {
        self.cluster
            .apply(|sim, machines| {
                sim.slow_disks(1);
                for &machine in machines {
                    sim.set_all_links(machine, Link::Healthy);
                    sim.resume(machine);
                    sim.delay_disk(machine, Duration::ZERO);
                    sim.set_capacity(machine, DISK_BYTES);
                }
            })
            .await;
        for node in 0..self.cluster.nodes {
            if self.cluster.query(move |sim, machines| sim.has_self_terminated(machines[node])).await {
                self.cluster.kill(node).await;
            }
            self.cluster.shards = *self.random.pick(&[1, 2, 2, 2, 2, 3]);
            self.cluster.start(node).await;
        }
    }

    /// Cuts the power of nodes while all disks are slow, which loses whatever was reported before its sync.
    pub(super) async fn cut_power_during_writes(&self, nodes: impl IntoIterator<Item = usize>) {
        let factor = self.random.range(50..400);
        self.cluster.apply(move |sim, _| sim.slow_disks(factor)).await;
        pause(&self.random, 800_000).await;
        for node in nodes {
            self.cluster.power_cut(node).await;
        }
        self.cluster.apply(|sim, _| sim.slow_disks(1)).await;
    }

    /// Sets the links between a node and its peers. Clients can still reach it.
    pub(super) async fn set_peer_links(&self, node: usize, link: Link) {
        self.cluster
            .apply(move |sim, machines| {
                for &other in machines.iter().filter(|other| **other != machines[node]) {
                    sim.set_links(machines[node], other, link);
                }
            })
            .await;
    }

    /// Adds `delay` to every later operation on a node's disk.
    pub(super) async fn delay_disk(&self, node: usize, delay: Duration) {
        self.cluster.apply(move |sim, machines| sim.delay_disk(machines[node], delay)).await;
    }

    /// Pauses a node until the others have replaced it, and resumes it with a disk that is too slow to store
    /// the new metadata.
    pub(super) async fn depose_unnoticed(&self, node: usize) {
        self.cluster.apply(move |sim, machines| sim.pause(machines[node])).await;
        let is_replaced = until(|| leader_of(TOPIC, 0).is_some_and(|leader| leader != node));
        let _ = reactor::timeout(4 * SECOND, is_replaced).await;
        pause(&self.random, 2_000_000).await;
        self.delay_disk(node, 3 * SECOND).await;
        self.cluster.apply(move |sim, machines| sim.resume(machines[node])).await;
    }

    /// Fills a node's disk, apart from `free_bytes`.
    pub(super) async fn fill_disk(&self, node: usize, free_bytes: u64) {
        self.cluster
            .apply(move |sim, machines| {
                sim.set_capacity(machines[node], sim.used(machines[node]) + free_bytes);
            })
            .await;
    }

    /// Makes the follower of the first partition take over, although it lacks the latest records.
    pub(super) async fn elect_uncleanly(&self) {
        let Some(leader) = leader_of(TOPIC, 0) else { return };
        let image = inspect::newest_image().unwrap();
        let replicas = &image.topic(TOPIC).unwrap().partitions[0].replicas;
        let has_replica = |node: &usize| {
            let id = inspect::node_at(&image, address(*node));
            *node != leader && replicas.iter().any(|replica| Some(replica.node) == id)
        };
        let Some(follower) = (0..self.cluster.nodes).find(has_replica) else { return };
        self.cluster.kill(follower).await;
        sleep(6 * SECOND).await;
        self.cluster.kill(leader).await;
        self.cluster.start(follower).await;
        // The controller would wait for 30 seconds.
        let topic_partitions = Some(vec![TopicPartitions { topic: TOPIC.into(), partitions: vec![0] }]);
        let request = ElectLeadersRequest { election_type: UNCLEAN, topic_partitions, timeout_ms: 1_000 };
        let client = RoutingClient::new(&self.shared, 0, "elections");
        let elect = async {
            while leader_of(TOPIC, 0) != Some(follower) {
                sleep(SECOND / 2).await;
                client.call_any(2, &request).await;
            }
        };
        let _ = reactor::timeout(10 * SECOND, elect).await;
    }

    /// Orders a move, and ends its node during the handover. Returns `false` if no handover began.
    async fn interrupt_move(&self, aims: &Random) -> bool {
        let (node, aim) = (aims.below(self.cluster.nodes as u64) as usize, Aim::new(aims));
        let wait = async {
            while !aim.is_reached() {
                sleep(AIM_INTERVAL).await;
            }
            sleep(aim.delay).await;
        };
        select(pin!(wait), Box::pin(mover::move_any(address(node), aims))).await;
        if !aim.is_reached() {
            return false;
        }
        aim.count();
        match aims.below(5) {
            0 => self.cluster.stop(node).await,
            1 => self.cluster.kill(node).await,
            _ => self.cluster.power_cut(node).await,
        }
        true
    }

    async fn inject_node_fault(&self, node: usize) {
        let fault = self.random.below(10);
        tracing::info!(node = node + 1, fault, at = ?reactor::now(), "injecting a node fault");
        match fault {
            0..2 => self.cluster.kill(node).await,
            2..6 => self.cut_power_during_writes([node]).await,
            6 => {
                self.cluster.apply(move |sim, machines| sim.resume(machines[node])).await;
                self.cluster.stop(node).await;
            }
            7 => self.fill_disk(node, self.random.below(2 << 20)).await,
            8 => self.cluster.apply(|sim, _| (0..8).for_each(|_| sim.reset_random_connection())).await,
            _ => (self.profile.special_fault)(self, node).await,
        }
    }

    async fn inject_cluster_fault(&self) {
        let topic = *self.random.pick(self.profile.topics);
        let any = self.random.below(self.cluster.nodes as u64) as usize;
        let (node, fault) =
            (leader_of(topic, self.random.below(2) as i32).unwrap_or(any), self.random.below(14));
        let other = (node + 1 + self.random.below(2) as usize) % self.cluster.nodes;
        let delay = Link::Slow(Duration::from_millis(self.random.range(20..1_500)));
        tracing::info!(node = node + 1, fault, at = ?reactor::now(), "injecting a cluster fault");
        match fault {
            0..3 if self.profile.allows_unclean => self.elect_uncleanly().await,
            0..5 => self.inject_node_fault(node).await,
            5..7 => self.cluster.apply(move |sim, machines| sim.pause(machines[node])).await,
            7 => self.set_peer_links(node, Link::Partitioned).await,
            8 => self.set_peer_links(node, delay).await,
            9..11 => {
                let link = *self.random.pick(&[Link::Partitioned, delay]);
                self.cluster
                    .apply(move |sim, machines| sim.set_link(machines[node], machines[other], link))
                    .await;
            }
            11 => self.depose_unnoticed(node).await,
            12 => self.delay_disk(node, Duration::from_millis(self.random.range(50..3_000))).await,
            _ => self.cut_power_during_writes(0..self.cluster.nodes).await,
        }
    }
}
