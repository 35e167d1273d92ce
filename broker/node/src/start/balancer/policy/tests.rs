//! Runs the policy against a model of a node, whose loads follow the moves.

use wire::kafka::Uuid;

use super::*;

/// A node whose partitions each demand a fixed load. A shard reports at most 1, however much is demanded of it.
struct Node {
    policy: Policy,
    /// The load of each shard that belongs to no partition, or `None` if it cannot write.
    fixed: Vec<Option<Load>>,
    /// The shard and the demand of each partition.
    partitions: Vec<(usize, Load)>,
    /// The CPU time that each shard may use. Below that, the limit does not show in its load.
    quotas: Vec<f32>,
    refuses_moves: bool,
    profiles: usize,
    /// The time and the resource of each attempted move.
    attempts: Vec<(Duration, Resource)>,
}

fn of(resource: Resource, amount: f32) -> Load {
    Resource::ALL.map(|each| if each == resource { amount } else { 0.0 })
}

fn cpu(amount: f32) -> Load {
    of(Resource::Cpu, amount)
}

impl Node {
    /// Returns a node whose first shard has all partitions.
    fn new(shards: u32, disks: u32, demands: &[Load]) -> Self {
        Self {
            policy: Policy::new(shards, disks),
            fixed: vec![Some(cpu(0.0)); shards as usize],
            partitions: demands.iter().map(|demand| (0, *demand)).collect(),
            quotas: vec![1.0; shards as usize],
            refuses_moves: false,
            profiles: 0,
            attempts: Vec::new(),
        }
    }

    fn demand(&self, shard: usize) -> Option<Load> {
        let own = self.partitions.iter().filter(|(owner, _)| *owner == shard);
        Some(own.fold(self.fixed[shard]?, |sum, (_, load)| std::array::from_fn(|at| sum[at] + load[at])))
    }

    fn sample(&self, shard: usize) -> Option<ShardSample> {
        let mut load = self.demand(shard)?.map(|demand| demand.min(1.0));
        let running = load[CPU].min(self.quotas[shard]);
        if running >= self.quotas[shard] {
            load[CPU] = 1.0;
        }
        Some(ShardSample { load, running })
    }

    fn profile(&self, shard: ShardId) -> Profile {
        let mut scale = self.demand(shard.index()).unwrap_or_default();
        if scale[CPU] < self.quotas[shard.index()] {
            scale[CPU] = 1.0;
        }
        scale[CPU + 1..].iter_mut().for_each(|demand| *demand = demand.max(1.0));
        let own = self.partitions.iter().zip(0..).filter(|((owner, _), _)| *owner == shard.index());
        let partitions = own.map(|((_, load), index)| {
            (PartitionId { topic: Uuid::ZERO, index }, std::array::from_fn(|at| load[at] / scale[at]))
        });
        Profile { shard, partitions: partitions.collect() }
    }

    fn run(&mut self, samples: u64) {
        for _ in 0..samples {
            let profiles: Vec<_> =
                self.policy.shards_to_profile().into_iter().map(|shard| self.profile(shard)).collect();
            self.profiles += profiles.len();
            let loads: Vec<_> = (0..self.fixed.len()).map(|shard| self.sample(shard)).collect();
            self.policy.observe(loads);
            for Plan { resource, moves } in self.policy.plan(profiles) {
                for (id, target) in &moves {
                    self.attempts.push((self.policy.now, resource));
                    if !self.refuses_moves {
                        self.partitions[id.index as usize].0 = target.index();
                    }
                }
                self.policy.record_attempts(moves.iter().map(|(id, _)| (*id, !self.refuses_moves)));
            }
        }
    }

    fn counts(&self) -> Vec<usize> {
        let count = |shard| self.partitions.iter().filter(|(owner, _)| *owner == shard).count();
        (0..self.fixed.len()).map(count).collect()
    }
}

#[test]
fn saturated_shard_spreads_evenly_in_one_round_and_then_stays_put() {
    for (shards, partitions) in [(2, 6), (4, 8), (16, 16), (64, 64)] {
        // The demand is far above what any number of shards can serve.
        let mut node = Node::new(shards, 1, &vec![cpu(2.0); partitions]);
        node.run(1_000);
        let expected = (LOAD_SAMPLE_INTERVAL + 2 * BUSY_SAMPLE_INTERVAL, Resource::Cpu);
        assert!(node.attempts.iter().all(|attempt| *attempt == expected), "{:?}", node.attempts);
        assert_eq!(node.counts(), vec![partitions / shards as usize; shards as usize]);
    }
}

#[test]
fn equally_throttled_shards_get_equal_shares() {
    let mut node = Node::new(4, 1, &[cpu(0.007); 16]);
    node.quotas.fill(0.15);
    node.fixed = [0.045, 0.044, 0.044, 0.044].map(|load| Some(cpu(load))).into();
    node.run(1_000);
    assert_eq!(node.counts(), [4; 4]);
}

#[test]
fn throttled_shard_gives_partitions_to_one_that_uses_more_cpu_time() {
    let mut node = Node::new(2, 1, &[cpu(0.03); 6]);
    (node.quotas[0], node.fixed[1]) = (0.15, Some(cpu(0.2)));
    node.run(3);
    assert!(node.counts()[1] >= 2, "{:?}", node.counts());
}

#[test]
fn load_below_the_limit_stays_packed_and_is_never_profiled() {
    let mut node = Node::new(16, 1, &[cpu(0.13); 6]);
    node.run(1_000);
    assert_eq!((node.attempts.len(), node.profiles), (0, 0));
}

#[test]
fn bursts_shorter_than_three_samples_move_nothing() {
    let mut node = Node::new(4, 1, &[]);
    for _ in 0..100 {
        for (demand, samples) in [(0.5, 2), (0.05, 1)] {
            node.partitions = vec![(0, cpu(demand)); 6];
            node.run(samples);
        }
    }
    assert_eq!(node.attempts, []);
}

#[test]
fn idle_topic_is_not_packed_again() {
    let mut node = Node::new(4, 1, &[cpu(0.5); 4]);
    node.run(10);
    node.partitions.iter_mut().for_each(|(_, demand)| *demand = cpu(0.001));
    node.run(1_000);
    assert_eq!(node.counts(), [1; 4]);
}

#[test]
fn one_hot_partition_moves_nothing_and_is_profiled_ever_less_often() {
    let mut node = Node::new(4, 1, &[cpu(0.01), cpu(2.0), cpu(0.01), cpu(0.01)]);
    node.fixed[0] = Some(cpu(0.6));
    node.run(1_000);
    assert_eq!(node.attempts, []);
    assert!((25..50).contains(&node.profiles), "{}", node.profiles);
}

#[test]
fn two_hot_partitions_are_separated_and_light_ones_stay() {
    let mut node = Node::new(8, 1, &[cpu(0.002), cpu(0.6), cpu(0.002), cpu(0.5), cpu(0.002)]);
    node.fixed[1] = Some(cpu(0.3));
    node.run(100);
    assert_eq!(node.partitions.iter().map(|(shard, _)| *shard).collect::<Vec<_>>(), [0, 0, 0, 2, 0]);
}

#[test]
fn many_small_partitions_leave_a_hot_one() {
    let mut demands = vec![cpu(0.0025); 200];
    demands.push(cpu(0.5));
    let mut node = Node::new(2, 1, &demands);
    node.run(100);
    assert_eq!(node.partitions[200].0, 0);
    assert!(node.counts()[1] > 150, "{:?}", node.counts());
}

#[test]
fn nothing_moves_or_is_profiled_if_all_shards_are_busy() {
    let mut node = Node::new(4, 1, &[cpu(0.2); 6]);
    node.fixed[1..].fill(Some(cpu(0.85)));
    node.run(1_000);
    assert_eq!((node.attempts.len(), node.profiles), (0, 0));
}

#[test]
fn nothing_moves_if_connections_use_the_time() {
    let mut node = Node::new(4, 1, &[cpu(0.015); 6]);
    node.fixed[0] = Some(cpu(0.91));
    node.run(1_000);
    assert_eq!(node.attempts, []);
}

#[test]
fn target_counts_with_its_highest_recent_load() {
    let mut node = Node::new(2, 1, &[cpu(0.2); 6]);
    for _ in 0..100 {
        for (load, samples) in [(0.95, 1), (0.0, 2)] {
            node.fixed[1] = Some(cpu(load));
            node.run(samples);
        }
    }
    assert_eq!(node.attempts, []);
}

#[test]
fn targets_are_writable_shards_of_the_same_disk() {
    let mut node = Node::new(8, 2, &[cpu(0.3); 6]);
    node.fixed[4] = None;
    node.run(100);
    assert_eq!(node.counts(), [2, 0, 2, 0, 0, 0, 2, 0]);
}

#[test]
fn each_resource_can_cause_a_move() {
    for resource in Resource::ALL {
        let mut node = Node::new(2, 1, &[of(resource, 0.22); 4]);
        node.run(100);
        assert_eq!(node.attempts, [(node.attempts[0].0, resource); 2]);
    }
}

#[test]
fn move_does_not_saturate_another_resource_of_the_target() {
    let mut demand = cpu(0.6);
    demand[Resource::MessageIds as usize] = 0.3;
    let mut node = Node::new(3, 1, &[demand; 2]);
    node.fixed[1] = Some(of(Resource::MessageIds, 0.6));
    // A full budget does not matter for a partition that does not use it.
    node.fixed[2] = Some([0.2, 0.0, 1.0, 0.0, 0.0]);
    node.run(100);
    assert_eq!(node.counts(), [1, 0, 1]);
}

#[test]
fn two_saturated_shards_share_the_idle_ones() {
    let mut node = Node::new(4, 1, &[cpu(0.5); 4]);
    (node.partitions[2].0, node.partitions[3].0) = (1, 1);
    node.run(3);
    assert_eq!(node.counts(), [1; 4]);
}

#[test]
fn moved_partition_rests_before_it_moves_again() {
    let mut node = Node::new(3, 1, &[cpu(0.6), cpu(0.4)]);
    node.run(3);
    node.partitions.push((1, cpu(0.6)));
    node.run(800);
    let [(first, _), (second, _)] = node.attempts[..] else { panic!("{:?}", node.attempts) };
    assert!(second >= first + MOVED_REST, "{:?}", node.attempts);
    assert_eq!(node.counts(), [1; 3]);
}

#[test]
fn partition_that_a_plan_has_left_moves_only_for_lack_of_memory() {
    let mut node = Node::new(2, 1, &[cpu(0.3); 4]);
    node.run(3);
    assert_eq!(node.counts(), [2, 2]);
    for (resource, expected) in [(Resource::Cpu, [2, 2]), (Resource::MessageIds, [1, 3])] {
        for (owner, load) in &mut node.partitions {
            *load = of(resource, if *owner == 0 { 0.45 } else { 0.0 });
        }
        node.run(10);
        assert_eq!(node.counts(), expected, "{resource:?}");
    }
}

#[test]
fn refused_move_is_retried_after_a_pause() {
    let mut node = Node::new(2, 1, &[cpu(0.5); 2]);
    node.refuses_moves = true;
    node.run(400);
    assert!(node.attempts.len() > 5);
    assert!(node.attempts.windows(2).all(|pair| pair[1].0 >= pair[0].0 + FAILED_MOVE_REST));
    node.refuses_moves = false;
    node.run(80);
    assert_eq!(node.counts(), [1, 1]);
}

#[test]
fn steady_loads_settle() {
    for seed in 1..=30_u64 {
        let mut state = seed;
        let mut random = |below: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) % below
        };
        let shards = 2 + random(15);
        let mut node = Node::new(shards as u32, 1, &[]);
        node.fixed.fill_with(|| Some(cpu(random(50) as f32 / 100.0)));
        for _ in 0..=random(40) {
            node.partitions.push((random(2) as usize, cpu(random(30).pow(2) as f32 / 1_000.0)));
        }
        node.run(1_600);
        let settled = node.attempts.len();
        node.run(600);
        assert_eq!(node.attempts.len(), settled, "seed {seed}");
        assert!(settled <= 3 * node.partitions.len(), "seed {seed}: {settled} moves");
    }
}
