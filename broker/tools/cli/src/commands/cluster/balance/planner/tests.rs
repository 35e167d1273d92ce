//! Examples and randomized properties of the planner. Set `SEED` to start the random cases at another seed.

use std::time::{Duration, Instant};

use fastrand::Rng;

use super::*;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const RANDOM_CASES: u64 = 300;

/// Nodes with unlimited room and the partitions on them.
#[derive(Clone)]
struct Cluster {
    nodes: Vec<Node>,
    partitions: Vec<Partition>,
}

impl Cluster {
    fn new(racks: &[usize]) -> Self {
        let node = |rack: &usize| Node { rack: *rack, room_bytes: u64::MAX, other_byte_rate: 0 };
        Self { nodes: racks.iter().map(node).collect(), partitions: Vec::new() }
    }

    /// Adds a topic that is spread round-robin over the first `nodes`. `usage` gets the index of a partition.
    fn with_topic(
        mut self,
        partitions: usize,
        replicas: usize,
        nodes: usize,
        mut usage: impl FnMut(usize) -> Usage,
    ) -> Self {
        let first = self.partitions.len();
        self.partitions.extend((0..partitions).map(|index| Partition {
            topic: first,
            replicas: (0..replicas).map(|step| (first + index + step) % nodes).collect(),
            usage: usage(index),
        }));
        self
    }

    /// Returns a cluster with random racks, placements, sizes and rates.
    fn random(rng: &mut Rng) -> Self {
        let (count, racks) = (rng.usize(1..8), rng.usize(1..4));
        let mut cluster = Self::new(&(0..count).map(|_| rng.usize(..racks)).collect::<Vec<_>>());
        cluster.nodes[0].other_byte_rate = rng.u64(..2) * rng.u64(..50 * MIB);
        for topic in 0..rng.usize(..10) {
            let mut hosts: Vec<usize> = (0..rng.usize(1..=count)).collect();
            let replicas = rng.usize(1..=hosts.len().min(4));
            let (size_max, rate_max) = (1 << rng.u32(..38), 1 << rng.u32(..28));
            for _ in 0..rng.usize(1..16) {
                rng.shuffle(&mut hosts);
                let usage = Usage {
                    size_bytes: rng.u64(..size_max),
                    in_byte_rate: rng.u64(..rate_max),
                    out_byte_rate: rng.u64(..rate_max),
                };
                cluster.partitions.push(Partition { topic, replicas: hosts[..replicas].to_vec(), usage });
            }
        }
        cluster
    }

    fn plan(&self) -> Plan {
        plan(&self.nodes, &self.partitions, 1).unwrap()
    }

    fn applied(&self, plan: &Plan) -> Self {
        let mut after = self.clone();
        for (partition, replicas) in after.partitions.iter_mut().zip(&plan.replicas) {
            partition.replicas.clone_from(replicas);
        }
        after
    }

    fn replicas(&self) -> Vec<Vec<usize>> {
        self.partitions.iter().map(|partition| partition.replicas.clone()).collect()
    }

    fn is_left_alone(&self) -> bool {
        let is_unchanged = self.plan().replicas == self.replicas();
        assert_eq!(is_balanced(&self.nodes, &self.partitions), is_unchanged);
        is_unchanged
    }

    /// Returns one figure of each node after `plan`.
    fn loads<T>(&self, plan: &Plan, figure: impl Fn(&NodeLoad) -> T) -> Vec<T> {
        node_loads(&self.nodes, &self.partitions, &plan.replicas).iter().map(figure).collect()
    }

    /// Returns the node and the size of each replica that `plan` creates.
    fn copies(&self, plan: &Plan) -> Vec<(usize, u64)> {
        let copies = self.partitions.iter().zip(&plan.replicas).flat_map(|(partition, replicas)| {
            let added = replicas.iter().filter(|node| !partition.replicas.contains(node));
            added.map(|node| (*node, partition.usage.size_bytes))
        });
        copies.collect()
    }
}

fn stored(size_bytes: u64) -> Usage {
    Usage { size_bytes, ..Usage::default() }
}

fn busy(size_bytes: u64, byte_rate: u64) -> Usage {
    Usage { size_bytes, in_byte_rate: byte_rate, out_byte_rate: byte_rate }
}

/// Returns `amount` for the partitions that the first of three nodes leads, and otherwise zero.
fn on_first_node(index: usize, amount: u64) -> u64 {
    if index.is_multiple_of(3) { amount } else { 0 }
}

fn for_each_seed(check: impl Fn(&mut Rng)) {
    let first = std::env::var("SEED").map_or(0, |seed| seed.parse().unwrap());
    for seed in first..first + RANDOM_CASES {
        println!("SEED={seed}");
        check(&mut Rng::with_seed(seed));
    }
}

#[test]
fn small_cluster_exchanges_a_busy_leader_for_an_idle_one() {
    let usage = |index| Usage { in_byte_rate: on_first_node(index, 340 << 10), ..Usage::default() };
    let cluster = Cluster::new(&[0; 3]).with_topic(6, 3, 3, usage);
    let plan = cluster.plan();
    assert_eq!(cluster.loads(&plan, |load| load.traffic_byte_rate >> 10), [1360, 1360, 680]);
    assert_eq!(cluster.loads(&plan, |load| load.leaders), [2; 3]);
}

#[test]
fn empty_partitions_are_spread_by_count_with_the_fewest_copies() {
    let planned = |racks: &[usize], replicas, min_replicas| {
        let empty = |_| Usage::default();
        let cluster =
            Cluster::new(racks).with_topic(24, replicas, 3, empty).with_topic(24, replicas, 3, empty);
        let mut plan = plan(&cluster.nodes, &cluster.partitions, min_replicas).unwrap();
        // The first topic must not absorb all the steps, so only the second is counted.
        let second = Cluster { partitions: cluster.partitions[24..].to_vec(), ..cluster };
        plan.replicas.drain(..24);
        let counts = [second.loads(&plan, |load| load.replicas), second.loads(&plan, |load| load.leaders)];
        (counts, second.copies(&plan).len())
    };
    assert_eq!(planned(&[0; 3], 3, 1), ([vec![24; 3], vec![8; 3]], 0));
    assert_eq!(planned(&[0; 4], 3, 1), ([vec![18; 4], vec![6; 4]], 18));
    assert_eq!(planned(&[0, 1, 2, 0], 3, 1), ([vec![12, 24, 24, 12], vec![6; 4]], 12));
    assert_eq!(planned(&[0; 3], 1, 3), ([vec![24; 3], vec![8; 3]], 48));
}

#[test]
fn data_on_one_node_is_spread_although_the_counts_are_even() {
    for size in [8 * MIB, 100 * GIB] {
        let one_topic = Cluster::new(&[0; 3]).with_topic(9, 1, 3, |index| stored(on_first_node(index, size)));
        let nine_topics = (0..9).fold(Cluster::new(&[0; 3]), |cluster, index| {
            cluster.with_topic(1, 1, 3, |_| stored(on_first_node(index, size)))
        });
        for cluster in [one_topic, nine_topics] {
            let plan = cluster.plan();
            assert_eq!(cluster.loads(&plan, |load| (load.stored_bytes, load.replicas)), [(size, 3); 3]);
            assert_eq!(plan.copy_bytes, [0, size, size]);
        }
    }
}

#[test]
fn one_large_partition_outweighs_the_counts() {
    let cluster =
        Cluster::new(&[0; 2]).with_topic(1, 1, 2, |_| stored(100 * GIB)).with_topic(1, 1, 2, |_| stored(GIB));
    let cluster = (0..98).fold(cluster, |cluster, _| cluster.with_topic(1, 1, 2, |_| stored(GIB)));
    let plan = cluster.plan();
    assert!(cluster.loads(&plan, |load| load.stored_bytes)[0] < 149 * GIB);
    assert_eq!(plan.replicas[0], [0], "the large partition stays");
}

#[test]
fn leader_changes_spread_traffic_without_copies() {
    // Every partition lacks a replica on one node, so copies would be possible.
    let cluster = Cluster::new(&[0; 3])
        .with_topic(18, 2, 3, |index| Usage { out_byte_rate: on_first_node(index, 9 * MIB), ..stored(GIB) })
        .with_topic(18, 3, 3, |index| busy(GIB, on_first_node(index, 10 * MIB)));
    let plan = cluster.plan();
    assert_eq!(cluster.copies(&plan), []);
    // The nodes had 294, 60 and 60 MiB/s.
    let traffic = cluster.loads(&plan, |load| load.traffic_byte_rate / MIB);
    assert!(traffic.iter().all(|rate| (110..=170).contains(rate)), "{traffic:?}");
}

#[test]
fn busy_unreplicated_partitions_are_copied() {
    let cluster = Cluster::new(&[0; 3]).with_topic(9, 1, 3, |index| busy(GIB, on_first_node(index, 5 * MIB)));
    let loads = cluster.loads(&cluster.plan(), |load| (load.traffic_byte_rate, load.stored_bytes));
    assert_eq!(loads, [(10 * MIB, 3 * GIB); 3]);
}

#[test]
fn traffic_outside_the_plan_counts_as_load() {
    let mut cluster = Cluster::new(&[0; 3]).with_topic(6, 3, 3, |_| busy(GIB, 10 * MIB));
    assert!(cluster.is_left_alone());
    cluster.nodes[0].other_byte_rate = 500 * MIB;
    assert_eq!(cluster.loads(&cluster.plan(), |load| load.leaders), [0, 3, 3]);
}

#[test]
fn small_differences_cause_no_plan() {
    let uneven = |usage: fn(u64) -> Usage, usual: u64, extra: u64| {
        Cluster::new(&[0; 3]).with_topic(300, 1, 3, |index| usage(usual + on_first_node(index, extra)))
    };
    let traffic = |rate| busy(GIB, rate);
    assert!(uneven(stored, 100 * MIB, 8 * MIB).is_left_alone());
    assert!(!uneven(stored, 100 * MIB, 20 * MIB).is_left_alone());
    assert!(uneven(stored, 0, 10_000).is_left_alone());
    assert!(uneven(traffic, 10 * MIB, 4 * MIB).is_left_alone());
    assert!(!uneven(traffic, 10 * MIB, 10 * MIB).is_left_alone());
    assert!(uneven(traffic, 0, 300).is_left_alone());
}

#[test]
fn large_partition_is_not_copied_to_even_out_a_count() {
    let mut cluster = Cluster::new(&[0; 2]).with_topic(200, 1, 2, |_| stored(GIB));
    cluster.partitions[1].replicas = vec![0];
    assert!(cluster.is_left_alone());
    cluster.partitions[2].usage = stored(0);
    assert_eq!(cluster.copies(&cluster.plan()), [(1, 0)]);
}

#[test]
fn tiny_partition_is_not_copied_to_relieve_a_full_node() {
    let cluster = Cluster::new(&[0; 2]).with_topic(3, 1, 2, |index| stored([100 * GIB, 0, 1000][index]));
    assert!(cluster.is_left_alone());
}

#[test]
fn uneven_leader_counts_do_not_justify_a_copy() {
    let mut cluster = Cluster::new(&[0; 3]).with_topic(8, 2, 2, |_| stored(0));
    cluster.partitions.extend(vec![Partition { topic: 0, replicas: vec![2], usage: stored(0) }; 8]);
    assert!(cluster.is_left_alone());
}

#[test]
fn node_gets_no_more_than_its_room() {
    let mut cluster = Cluster::new(&[0; 3]).with_topic(12, 1, 2, |_| stored(GIB));
    cluster.nodes[2].room_bytes = 5 * GIB / 2;
    let limited = cluster.plan();
    assert_eq!((limited.copy_bytes, limited.short_of_room), (vec![0, 0, 2 * GIB], [2].into()));
    assert_eq!(plan(&cluster.nodes, &cluster.partitions, 3), Err(NoRoom(2)));
}

#[test]
fn random_plans_keep_rack_spread_and_room() {
    for_each_seed(|rng| {
        let mut cluster = Cluster::random(rng);
        for node in cluster.nodes.iter_mut().filter(|_| rng.bool()) {
            node.room_bytes = 16 * GIB;
        }
        let min_replicas = if rng.bool() { 1 } else { rng.usize(1..=cluster.nodes.len()) };
        let result = plan(&cluster.nodes, &cluster.partitions, min_replicas);
        assert_eq!(result, plan(&cluster.nodes, &cluster.partitions, min_replicas));
        let Ok(plan) = result else { return assert!(min_replicas > 1) };
        let racks = |replicas: &[usize]| {
            replicas.iter().map(|node| cluster.nodes[*node].rack).collect::<BTreeSet<_>>().len()
        };
        for (partition, replicas) in cluster.partitions.iter().zip(&plan.replicas) {
            let count = partition.replicas.len().max(min_replicas);
            assert_eq!([replicas.len(), replicas.iter().collect::<BTreeSet<_>>().len()], [count; 2]);
            assert!(racks(replicas) >= racks(&partition.replicas));
        }
        let copies = cluster.copies(&plan);
        for (index, node) in cluster.nodes.iter().enumerate() {
            let copied: u64 = copies.iter().filter(|(to, _)| *to == index).map(|(_, size)| size).sum();
            assert!(copied == plan.copy_bytes[index] && copied <= node.room_bytes);
        }
        assert!(!plan.short_of_room.is_empty() || cluster.applied(&plan).is_left_alone());
    });
}

#[test]
fn random_plans_are_final_despite_noise() {
    for_each_seed(|rng| {
        let cluster = Cluster::random(rng);
        let plan = cluster.plan();
        let mut after = cluster.applied(&plan);
        assert!(after.is_left_alone());
        // A cluster that needed no copies can be just within the margins, where any change may start a plan.
        if cluster.copies(&plan).is_empty() {
            return;
        }
        for Partition { usage, .. } in &mut after.partitions {
            usage.in_byte_rate = usage.in_byte_rate * rng.u64(90..=110) / 100;
            usage.out_byte_rate = usage.out_byte_rate * rng.u64(90..=110) / 100;
        }
        assert!(after.is_left_alone());
    });
}

#[test]
fn noise_does_not_disturb_random_even_clusters() {
    for_each_seed(|rng| {
        let nodes = rng.usize(3..8);
        let mut cluster = Cluster::new(&vec![0; nodes]);
        for _ in 0..rng.usize(1..6) {
            let (size, rate) = (rng.u64(..GIB), rng.u64(..100 * MIB));
            let (partitions, replicas) = (nodes * rng.usize(1..8), rng.usize(1..4));
            let noisy = |_| busy(size, rate * rng.u64(80..=120) / 100);
            cluster = cluster.with_topic(partitions, replicas, nodes, noisy);
        }
        assert!(cluster.is_left_alone());
    });
}

#[test]
fn hundred_thousand_partitions_are_spread_over_new_nodes_with_little_copying() {
    let mut rng = Rng::with_seed(1);
    let mut cluster = Cluster::new(&[0, 1, 2, 0, 1, 2]);
    for _ in 0..2000 {
        let (size_max, rate_max) = (1 << rng.u32(20..32), 1 << rng.u32(10..20));
        cluster = cluster.with_topic(50, 3, 3, |_| busy(rng.u64(..size_max), rng.u64(..rate_max)));
    }
    let started = Instant::now();
    let plan = cluster.plan();
    // The bound allows for an unoptimized build on a busy machine.
    assert!(started.elapsed() < Duration::from_secs(120), "{:?}", started.elapsed());
    let stored = cluster.loads(&plan, |load| load.stored_bytes);
    let mean = stored.iter().sum::<u64>() / 6;
    assert!(stored.iter().all(|bytes| bytes.abs_diff(mean) < mean / 20), "{stored:?}");
    assert!(plan.copy_bytes.iter().sum::<u64>() < 3 * mean + mean / 10, "{:?}", plan.copy_bytes);
}
