//! Chooses the replicas and the preferred leader of each partition, so that the nodes are evenly loaded. The
//! planner performs no I/O, and the same input always yields the same plan.
//!
//! A node's load has six measures: its stored bytes, its traffic, and its numbers of replicas and of leaders, both
//! overall and within each topic. The *imbalance* is the sum of the squares of all loads, each relative to its
//! mean. The planner takes *steps* that lower it, the most useful first, until none is left. A step either changes
//! a partition's leader, or copies one of its replicas to another node.
//!
//! A step counts only if it still helps with its source less loaded, and its target more loaded, by a *margin*.
//! Planning starts at wide margins and stops at narrow ones, so the figures can fluctuate afterwards without
//! causing another plan.

use std::collections::BTreeSet;
use std::ops::Range;

#[cfg(test)]
mod tests;

/// One number for each measure of load. Loads are whole numbers, so their sums are exact.
type Measures = [f64; 6];

const BYTES: usize = 0;
const TRAFFIC: usize = 1;
const REPLICAS: usize = 2;
const LEADERS: usize = 3;
const TOPIC_REPLICAS: usize = 4;
const TOPIC_LEADERS: usize = 5;

/// Added to the load of every node, so that a difference between two small loads has little weight.
const BASE_LOAD: Measures = [16.0 * 1024.0 * 1024.0, 256.0 * 1024.0, 8.0, 8.0, 8.0, 8.0];
/// The numbers of leaders weigh less than the other measures. Otherwise, a small cluster could not begin an exchange of
/// a busy leader for an idle one, whose first step makes those numbers uneven.
const LEADERS_WEIGHT: f64 = 0.25;
/// One node must store about 10% more than another, or have 50% more traffic, for planning to start.
const START_MARGINS: Margins = Margins { loads: [0.05, 0.2, 0.0, 0.0, 0.0, 0.0], step_cost: 0.5 };
/// Planning stops at differences of about 5% in stored bytes and 20% in traffic.
const STOP_MARGINS: Margins = Margins { loads: [0.025, 0.1, 0.0, 0.0, 0.0, 0.0], step_cost: 0.25 };

/// A node that can host replicas. The planner identifies it by its index.
#[derive(Debug, Clone, Default)]
pub(super) struct Node {
    /// Equal for the nodes of one rack.
    pub(super) rack: usize,
    /// The total size of the replicas that may be copied to the node.
    pub(super) room_bytes: u64,
    /// The traffic of the node's partitions that are not part of the plan, in bytes per second.
    pub(super) other_byte_rate: u64,
}

/// A partition and its current placement.
#[derive(Debug, Clone, Default)]
pub(super) struct Partition {
    /// Equal for the partitions of one topic, which must be adjacent.
    pub(super) topic: usize,
    /// The indexes of the nodes with a replica, preferred leader first. Never empty.
    pub(super) replicas: Vec<usize>,
    pub(super) usage: Usage,
}

/// The size and the client traffic of a partition.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Usage {
    /// The size of one replica on its node's disk.
    pub(super) size_bytes: u64,
    pub(super) in_byte_rate: u64,
    pub(super) out_byte_rate: u64,
}

/// The load of one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct NodeLoad {
    pub(super) replicas: usize,
    pub(super) leaders: usize,
    pub(super) stored_bytes: u64,
    /// The bytes per second that the node receives and sends, including replication.
    pub(super) traffic_byte_rate: u64,
}

/// The result of [`plan`].
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Plan {
    /// The new [`Partition::replicas`] of each partition.
    pub(super) replicas: Vec<Vec<usize>>,
    /// The bytes that are copied to each node.
    pub(super) copy_bytes: Vec<u64>,
    /// The nodes that would get more replicas if they had more room.
    pub(super) short_of_room: BTreeSet<usize>,
}

/// No node has room for a further replica of the partition with this index.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NoRoom(pub(super) usize);

/// Plans an even placement in which each partition has at least `min_replicas`, which must not exceed the number
/// of nodes.
///
/// - No partition ends up on fewer racks.
/// - No node receives more than its [`Node::room_bytes`]. Replicas that leave a node do not add to its room, because
///   they may leave last.
/// - Replicas are copied only if changing leaders is not enough.
/// - Planning again from the result changes nothing, unless a node was [short of room](Plan::short_of_room).
pub(super) fn plan(nodes: &[Node], partitions: &[Partition], min_replicas: usize) -> Result<Plan, NoRoom> {
    let mut search = Search::new(nodes, partitions, min_replicas);
    search.add_replicas(min_replicas)?;
    let has_grown = partitions.iter().any(|partition| partition.replicas.len() < min_replicas);
    if has_grown || search.should_start() {
        search.descend(&[StepKind::Lead]);
        if !search.useful_targets(StepKind::Copy).is_empty() {
            search.descend(&[StepKind::Lead, StepKind::Copy]);
        }
    }
    let short_of_room = search.useful_targets(StepKind::CopyIgnoringRoom);
    Ok(Plan { replicas: search.replicas, copy_bytes: search.copy_bytes, short_of_room })
}

/// Returns whether [`plan`] would change nothing unless it had to add replicas. This is much faster than planning.
pub(super) fn is_balanced(nodes: &[Node], partitions: &[Partition]) -> bool {
    !Search::new(nodes, partitions, 1).should_start()
}

/// Returns the load of each node, given the replicas of each partition with the leader first.
pub(super) fn node_loads(nodes: &[Node], partitions: &[Partition], replicas: &[Vec<usize>]) -> Vec<NodeLoad> {
    let idle = |node: &Node| NodeLoad { traffic_byte_rate: node.other_byte_rate, ..NodeLoad::default() };
    let mut loads: Vec<NodeLoad> = nodes.iter().map(idle).collect();
    for (Partition { usage, .. }, replicas) in partitions.iter().zip(replicas) {
        for node in replicas {
            loads[*node].replicas += 1;
            loads[*node].stored_bytes += usage.size_bytes;
            loads[*node].traffic_byte_rate += usage.in_byte_rate;
        }
        loads[replicas[0]].leaders += 1;
        loads[replicas[0]].traffic_byte_rate += usage.sent_byte_rate(replicas.len());
    }
    loads
}

impl Usage {
    /// Returns the bytes per second that the leader sends to consumers and followers.
    fn sent_byte_rate(self, replicas: usize) -> u64 {
        self.out_byte_rate + self.in_byte_rate * (replicas as u64 - 1)
    }

    /// Returns the load that each replica puts on its node.
    fn replica_load(self) -> Measures {
        [self.size_bytes as f64, self.in_byte_rate as f64, 1.0, 0.0, 1.0, 0.0]
    }

    /// Returns the load that the leader has in addition to that of its replica.
    fn leadership_load(self, replicas: usize) -> Measures {
        [0.0, self.sent_byte_rate(replicas) as f64, 0.0, 1.0, 0.0, 1.0]
    }
}

/// The amounts by which a step must be better than no change.
struct Margins {
    /// The fraction by which the source's load is lowered and the target's is raised. Counts are exact.
    loads: Measures,
    /// Deducted from every gain, so that a nearly empty partition does not move for its few bytes. The unit is the
    /// smallest gain from evening out a count.
    step_cost: f64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum StepKind {
    /// Makes a follower the leader.
    Lead,
    /// Moves a replica, with its leadership if it has that, to a node that has none.
    Copy,
    /// Like `Copy`, but also to nodes without room. Such a step is never taken.
    CopyIgnoringRoom,
}

/// A change to one partition.
#[derive(Clone, Copy)]
struct Step {
    /// The position of the source node in the partition's replicas.
    position: usize,
    target: usize,
    /// The load that passes from the source to the target.
    load: Measures,
    /// Proportional to the decrease of the imbalance, after the margins.
    gain: f64,
}

/// The gain of a step in each measure, which falls linearly with the load of the target.
#[derive(Default)]
struct Gains {
    at_zero: Measures,
    slopes: Measures,
}

impl Gains {
    #[inline]
    fn of(&self, measure: usize, target: &Measures) -> f64 {
        self.at_zero[measure] - self.slopes[measure] * target[measure]
    }

    #[inline]
    fn of_leader_counts(&self, target: &Measures) -> f64 {
        self.of(LEADERS, target) + self.of(TOPIC_LEADERS, target)
    }
}

/// A placement that is being improved.
struct Search<'a> {
    nodes: &'a [Node],
    partitions: &'a [Partition],
    /// The indexes of each topic's partitions.
    topics: Vec<Range<usize>>,
    replicas: Vec<Vec<usize>>,
    copy_bytes: Vec<u64>,
    /// The load of each node, including [`BASE_LOAD`]. The measures of a topic are those of the current one.
    loads: Vec<Measures>,
    /// The mean of `loads`, which no step changes.
    means: Measures,
    /// The weight of each squared load in the imbalance.
    weights: Measures,
}

impl<'a> Search<'a> {
    /// The loads already include the leaders' traffic to the followers that [`Self::add_replicas`] will add.
    fn new(nodes: &'a [Node], partitions: &'a [Partition], min_replicas: usize) -> Self {
        let mut loads = vec![BASE_LOAD; nodes.len()];
        for (load, node) in loads.iter_mut().zip(nodes) {
            load[TRAFFIC] += node.other_byte_rate as f64;
        }
        let mut missing = Measures::default();
        for Partition { replicas, usage, .. } in partitions {
            let count = replicas.len().max(min_replicas);
            for node in replicas {
                add(&mut loads[*node], &usage.replica_load(), 1.0);
            }
            add(&mut loads[replicas[0]], &usage.leadership_load(count), 1.0);
            add(&mut missing, &usage.replica_load(), (count - replicas.len()) as f64);
        }
        let means: Measures = std::array::from_fn(|measure| {
            (missing[measure] + loads.iter().map(|load| load[measure]).sum::<f64>()) / nodes.len() as f64
        });
        let mut weights = means.map(|mean| 1.0 / (mean * mean));
        weights[LEADERS] *= LEADERS_WEIGHT;
        let mut end = 0;
        let topics = partitions.chunk_by(|one, next| one.topic == next.topic).map(|topic| {
            end += topic.len();
            end - topic.len()..end
        });
        Self {
            nodes,
            partitions,
            topics: topics.collect(),
            replicas: partitions.iter().map(|partition| partition.replicas.clone()).collect(),
            copy_bytes: vec![0; nodes.len()],
            loads,
            means,
            weights,
        }
    }

    /// Gives each partition `min_replicas`, preferring other racks and then the least loaded nodes.
    fn add_replicas(&mut self, min_replicas: usize) -> Result<(), NoRoom> {
        for topic in 0..self.topics.len() {
            for index in self.enter_topic(topic) {
                let usage = self.partitions[index].usage;
                let load = usage.replica_load();
                while self.replicas[index].len() < min_replicas {
                    let candidates = (0..self.nodes.len())
                        .filter(|node| !self.replicas[index].contains(node) && self.has_room(index, *node));
                    let rank = |node: usize| {
                        let burden = (0..load.len())
                            .map(|measure| self.weights[measure] * load[measure] * self.loads[node][measure]);
                        // Positive floats are ordered like their bits.
                        (self.replicas_in_rack(index, node), burden.sum::<f64>().to_bits())
                    };
                    let node = candidates.min_by_key(|node| rank(*node)).ok_or(NoRoom(index))?;
                    self.replicas[index].push(node);
                    self.copy_bytes[node] += usage.size_bytes;
                    add(&mut self.loads[node], &load, 1.0);
                }
            }
        }
        Ok(())
    }

    fn should_start(&mut self) -> bool {
        [StepKind::Lead, StepKind::Copy].into_iter().any(|kind| !self.useful_targets(kind).is_empty())
    }

    /// Returns the target of each partition's best step at the [`START_MARGINS`].
    fn useful_targets(&mut self, kind: StepKind) -> BTreeSet<usize> {
        let mut targets = BTreeSet::new();
        for topic in 0..self.topics.len() {
            for index in self.enter_topic(topic) {
                targets.extend(self.best_step(index, kind, &START_MARGINS).map(|step| step.target));
            }
        }
        targets
    }

    /// Takes steps until none has a gain at the [`STOP_MARGINS`]. This ends because each step lowers the imbalance.
    ///
    /// Each scan of the partitions halves the gain that a step needs. That approximates taking the best step
    /// first, without a search of all partitions for each step.
    fn descend(&mut self, kinds: &[StepKind]) {
        let mut gain_min = f64::INFINITY;
        loop {
            let mut gain_max = 0.0_f64;
            for kind in kinds {
                for topic in 0..self.topics.len() {
                    for index in self.enter_topic(topic) {
                        let Some(step) = self.best_step(index, *kind, &STOP_MARGINS) else { continue };
                        gain_max = gain_max.max(step.gain);
                        if step.gain >= gain_min {
                            self.take(index, &step);
                        }
                    }
                }
            }
            if gain_max <= 0.0 {
                return;
            }
            gain_min = gain_min.min(gain_max) / 2.0;
        }
    }

    /// Makes a topic the current one, and returns the indexes of its partitions.
    fn enter_topic(&mut self, topic: usize) -> Range<usize> {
        let indexes = self.topics[topic].clone();
        for load in &mut self.loads {
            load[TOPIC_REPLICAS] = BASE_LOAD[TOPIC_REPLICAS];
            load[TOPIC_LEADERS] = BASE_LOAD[TOPIC_LEADERS];
        }
        for replicas in &self.replicas[indexes.clone()] {
            for node in replicas {
                self.loads[*node][TOPIC_REPLICAS] += 1.0;
            }
            self.loads[replicas[0]][TOPIC_LEADERS] += 1.0;
        }
        // A topic weighs in proportion to its share of the partitions.
        for (measure, overall) in [(TOPIC_REPLICAS, REPLICAS), (TOPIC_LEADERS, LEADERS)] {
            let mean = self.loads.iter().map(|load| load[measure]).sum::<f64>() / self.loads.len() as f64;
            self.weights[measure] = self.weights[overall] * self.means[overall] / mean;
        }
        indexes
    }

    /// Returns the step with the highest gain for a partition of the current topic, if any has a gain.
    fn best_step(&self, index: usize, kind: StepKind, margins: &Margins) -> Option<Step> {
        let (replicas, usage) = (&self.replicas[index], self.partitions[index].usage);
        let leadership = usage.leadership_load(replicas.len());
        let cost = margins.step_cost * self.weights[if kind == StepKind::Lead { LEADERS } else { REPLICAS }];
        let mut best: Option<Step> = None;
        if kind == StepKind::Lead {
            let gains = self.gains(&leadership, replicas[0], margins);
            for &target in &replicas[1..] {
                let to = &self.loads[target];
                let gain = gains.of(TRAFFIC, to) + gains.of_leader_counts(to) - cost;
                if gain > best.map_or(0.0, |best| best.gain) {
                    best = Some(Step { position: 0, target, load: leadership, gain });
                }
            }
            return best;
        }
        for (position, &source) in replicas.iter().enumerate() {
            let mut load = usage.replica_load();
            if position == 0 {
                add(&mut load, &leadership, 1.0);
            }
            let gains = self.gains(&load, source, margins);
            for (target, to) in self.loads.iter().enumerate() {
                // More even numbers of leaders do not justify a copy.
                let gain = gains.of(BYTES, to)
                    + gains.of(TRAFFIC, to)
                    + gains.of(REPLICAS, to)
                    + gains.of(TOPIC_REPLICAS, to)
                    + gains.of_leader_counts(to).min(0.0)
                    - cost;
                if gain > best.map_or(0.0, |best| best.gain)
                    && !replicas.contains(&target)
                    && self.keeps_rack_spread(index, source, target)
                    && (kind == StepKind::CopyIgnoringRoom || self.has_room(index, target))
                {
                    best = Some(Step { position, target, load, gain });
                }
            }
        }
        best
    }

    /// Returns the gains of passing `load` from `source` to any other node.
    ///
    /// Passing an amount between two loads lowers the sum of their squares by `2 * amount * (from - to - amount)`.
    fn gains(&self, load: &Measures, source: usize, margins: &Margins) -> Gains {
        let mut gains = Gains::default();
        for (measure, amount) in load.iter().enumerate() {
            let (weighted, margin) = (self.weights[measure] * amount, margins.loads[measure]);
            gains.at_zero[measure] = weighted * (self.loads[source][measure] * (1.0 - margin) - amount);
            gains.slopes[measure] = weighted * (1.0 + margin);
        }
        gains
    }

    fn take(&mut self, index: usize, step: &Step) {
        let (replicas, partition) = (&mut self.replicas[index], &self.partitions[index]);
        let source = replicas[step.position];
        add(&mut self.loads[source], &step.load, -1.0);
        add(&mut self.loads[step.target], &step.load, 1.0);
        if let Some(follower) = replicas.iter().position(|node| *node == step.target) {
            return replicas.swap(step.position, follower);
        }
        replicas[step.position] = step.target;
        if !partition.replicas.contains(&source) {
            self.copy_bytes[source] -= partition.usage.size_bytes;
        }
        if !partition.replicas.contains(&step.target) {
            self.copy_bytes[step.target] += partition.usage.size_bytes;
        }
    }

    fn has_room(&self, index: usize, node: usize) -> bool {
        let partition = &self.partitions[index];
        partition.replicas.contains(&node)
            || self.copy_bytes[node] + partition.usage.size_bytes <= self.nodes[node].room_bytes
    }

    fn keeps_rack_spread(&self, index: usize, source: usize, target: usize) -> bool {
        self.nodes[source].rack == self.nodes[target].rack
            || self.replicas_in_rack(index, target) < self.replicas_in_rack(index, source)
    }

    /// Returns the number of a partition's replicas in the rack of `node`.
    fn replicas_in_rack(&self, index: usize, node: usize) -> usize {
        self.replicas[index].iter().filter(|other| self.nodes[**other].rack == self.nodes[node].rack).count()
    }
}

/// Adds `factor` times `load` to `sum`.
fn add(sum: &mut Measures, load: &Measures, factor: f64) {
    for (sum, amount) in sum.iter_mut().zip(load) {
        *sum += factor * amount;
    }
}
