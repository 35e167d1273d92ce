//! Decides which partitions leave a saturated shard. This is a pure state machine, whose clock is its samples.
//!
//! A shard is saturated if it has used [`SATURATED_LOAD`] of one resource in [`SATURATED_SAMPLES`] consecutive samples.
//! The samples are short while any shard is busy, so that a burst is spread within about two seconds.
//! A saturated shard hides how much more its partitions would use, so they are evened out over all shards of the disk
//! at once. Several rules keep the result stable:
//!
//! - A plan must lower the highest load among the source and its targets by [`MOVE_GAIN_MIN`].
//! - A target counts with its highest recent load, and the source with its lowest.
//! - Targets are first assumed to be as throttled as the source, because a throttled thread looks idle below its limit.
//! - The heaviest partition stays, because it would only saturate another shard. So do the lightest ones.
//! - All partitions that a plan has placed rest for a while, even if they stay on the source. Later samples
//!   would only differ by their noise. All loads are sampled again after a move.
//! - Nothing moves because a shard is idle, so topics are never packed again.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use broker_config::ids::ShardId;
use broker_shard::PartitionId;

use crate::limits::{
    BUSY_LOAD, BUSY_SAMPLE_INTERVAL, FAILED_MOVE_REST, LIGHT_PARTITIONS_SHARE, LOAD_SAMPLE_INTERVAL,
    MOVE_GAIN_MIN, MOVED_REST, PROFILE_BACKOFF_MAX, SATURATED_LOAD, SATURATED_SAMPLES,
};

const CPU: usize = Resource::Cpu as usize;

/// A limit of a shard that its partitions count against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Resource {
    /// The time of the shard's thread.
    Cpu,
    /// The throughput of the commit log and of writeback.
    Commit,
    /// The memory budget for idempotent producers.
    Producers,
    /// The memory budget for deduplication.
    MessageIds,
    /// The memory budget for queues.
    Queues,
}

/// The used fraction of each [`Resource`], indexed by its discriminant.
pub(super) type Load = [f32; Resource::ALL.len()];

/// One sample of a shard.
#[derive(Debug, Clone, Copy)]
pub(super) struct ShardSample {
    pub(super) load: Load,
    /// The fraction of the time in which the thread was on a CPU, or 0 if that is unknown.
    pub(super) running: f32,
}

/// The partitions of a shard that are allowed to move, each with its part of the shard's load.
#[derive(Debug)]
pub(super) struct Profile {
    pub(super) shard: ShardId,
    pub(super) partitions: Vec<(PartitionId, Load)>,
}

/// The moves that relieve one shard.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Plan {
    /// The saturated resource.
    pub(super) resource: Resource,
    /// Each partition with its target.
    pub(super) moves: Vec<(PartitionId, ShardId)>,
}

/// The state of the policy for one node.
#[derive(Debug)]
pub(super) struct Policy {
    disks: usize,
    shards: Vec<ShardState>,
    /// The length of the next sample.
    pub(super) interval: Duration,
    /// The total length of the samples so far.
    now: Duration,
    /// Until when each recently moved partition stays where it is.
    resting: BTreeMap<PartitionId, Duration>,
    /// Until when each partition that a plan has considered moves only for lack of memory, which is not noise.
    placed: BTreeMap<PartitionId, Duration>,
}

#[derive(Debug, Default, Clone)]
struct ShardState {
    /// The latest consecutive samples, at most [`SATURATED_SAMPLES`].
    samples: VecDeque<Load>,
    /// The latest [`ShardSample::running`].
    running: f32,
    /// From when the shard may be profiled again.
    profile_from: Duration,
    /// The pause after the last profile that led to no move.
    backoff: Duration,
}

impl Resource {
    pub(super) const ALL: [Self; 5] =
        [Self::Cpu, Self::Commit, Self::Producers, Self::MessageIds, Self::Queues];

    /// Returns the reason of a move in the log and the metrics.
    pub(super) fn reason(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Commit => "commit",
            Self::Producers | Self::MessageIds | Self::Queues => "memory",
        }
    }
}

impl ShardState {
    /// Combines the latest `count` samples of each resource, or returns `None` if there are fewer.
    fn fold(&self, count: usize, combine: fn(f32, f32) -> f32) -> Option<Load> {
        let skipped = self.samples.len().checked_sub(count)?;
        let merge = |one: Load, other: Load| std::array::from_fn(|index| combine(one[index], other[index]));
        self.samples.iter().skip(skipped).copied().reduce(merge)
    }
}

impl Policy {
    /// Creates the policy of a node on which shard `i` belongs to disk `i % disks`.
    pub(super) fn new(shards: u32, disks: u32) -> Self {
        let shards = vec![ShardState::default(); shards as usize];
        Self {
            disks: disks as usize,
            shards,
            interval: LOAD_SAMPLE_INTERVAL,
            now: Duration::ZERO,
            resting: BTreeMap::new(),
            placed: BTreeMap::new(),
        }
    }

    /// Adds a sample of every shard. `None` stands for a shard that cannot write, and thus takes no part in moves.
    pub(super) fn observe(&mut self, samples: impl IntoIterator<Item = Option<ShardSample>>) {
        self.now += std::mem::replace(&mut self.interval, LOAD_SAMPLE_INTERVAL);
        self.resting.retain(|_, until| self.now < *until);
        self.placed.retain(|_, until| self.now < *until);
        for (shard, sample) in self.shards.iter_mut().zip(samples) {
            let Some(ShardSample { load, running }) = sample else {
                shard.samples.clear();
                continue;
            };
            if shard.samples.len() == SATURATED_SAMPLES {
                shard.samples.pop_front();
            }
            shard.samples.push_back(load);
            shard.running = running;
            if load[CPU].max(load[Resource::Commit as usize]) >= BUSY_LOAD {
                self.interval = BUSY_SAMPLE_INTERVAL;
            }
            if saturated(load).next().is_none() {
                (shard.profile_from, shard.backoff) = Default::default();
            }
        }
    }

    /// Discards the samples, after a gap or a move.
    pub(super) fn forget_samples(&mut self) {
        self.shards.iter_mut().for_each(|shard| shard.samples.clear());
    }

    /// Returns the shards whose partitions must be measured during the next sample. A shard qualifies if that
    /// sample may show it to be saturated, and another shard of its disk has room.
    pub(super) fn shards_to_profile(&self) -> Vec<ShardId> {
        let is_due = |&source: &usize| {
            let state = &self.shards[source];
            let Some(lowest) = state.fold(SATURATED_SAMPLES - 1, f32::min) else { return false };
            let has_target = |resource: Resource| {
                let mut peaks = self
                    .neighbors(source)
                    .filter_map(|other| self.shards[other].fold(SATURATED_SAMPLES - 1, f32::max));
                peaks.any(|peak| peak[resource as usize] + 2.0 * MOVE_GAIN_MIN <= lowest[resource as usize])
            };
            state.profile_from <= self.now && saturated(lowest).any(has_target)
        };
        (0..self.shards.len()).filter(is_due).map(|shard| ShardId(shard as u32)).collect()
    }

    /// Returns a plan for each profiled shard that is saturated and can be relieved.
    pub(super) fn plan(&mut self, profiles: Vec<Profile>) -> Vec<Plan> {
        let mut peaks: Vec<_> =
            self.shards.iter().map(|shard| shard.fold(SATURATED_SAMPLES, f32::max)).collect();
        let mut plans = Vec::new();
        for Profile { shard, partitions } in profiles {
            let Some(lowest) = self.shards[shard.index()].fold(SATURATED_SAMPLES, f32::min) else { continue };
            let running = self.shards[shard.index()].running;
            // The load that one unit of CPU time causes on the source.
            let slowdown = if running > 0.0 { lowest[CPU] / running } else { 0.0 };
            let mut attempts = saturated(lowest).flat_map(|resource| [(resource, slowdown), (resource, 0.0)]);
            let plan = attempts.find_map(|(resource, slowdown)| {
                let target = |other: usize| {
                    let mut load = peaks[other]?;
                    load[CPU] = load[CPU].max(self.shards[other].running * slowdown);
                    Some((other, load))
                };
                let mut targets: Vec<_> = self.neighbors(shard.index()).filter_map(target).collect();
                let candidates = self.candidates(resource, &partitions);
                let moves = even_out(resource, lowest, &candidates, &mut targets)?;
                self.placed.extend(candidates.iter().map(|(id, _)| (*id, self.now + MOVED_REST)));
                for (other, load) in targets {
                    peaks[other] = Some(load);
                }
                Some(Plan { resource, moves })
            });
            let state = &mut self.shards[shard.index()];
            state.backoff = if plan.is_some() {
                Duration::ZERO
            } else {
                (2 * state.backoff).clamp(self.interval, PROFILE_BACKOFF_MAX)
            };
            state.profile_from = self.now + state.backoff;
            plans.extend(plan);
        }
        plans
    }

    /// Records for each move of a plan whether it has succeeded.
    pub(super) fn record_attempts(&mut self, attempts: impl IntoIterator<Item = (PartitionId, bool)>) {
        for (id, has_moved) in attempts {
            self.placed.remove(&id);
            self.resting.insert(id, self.now + if has_moved { MOVED_REST } else { FAILED_MOVE_REST });
        }
        self.forget_samples();
    }

    /// Returns the other shards of a shard's disk.
    fn neighbors(&self, shard: usize) -> impl Iterator<Item = usize> + use<> {
        (shard % self.disks..self.shards.len()).step_by(self.disks).filter(move |other| *other != shard)
    }

    /// Returns the partitions that are worth moving, heaviest first.
    fn candidates(&self, resource: Resource, partitions: &[(PartitionId, Load)]) -> Vec<(PartitionId, Load)> {
        let weight = |(_, load): &(PartitionId, Load)| load[resource as usize];
        let mut candidates = partitions.to_vec();
        candidates.sort_by(|one, other| weight(other).total_cmp(&weight(one)));
        let mut left: f32 = candidates.iter().map(weight).sum();
        let light = left * LIGHT_PARTITIONS_SHARE;
        let heavy = candidates.into_iter().take_while(|candidate| {
            let is_heavy = left > light;
            left -= weight(candidate);
            is_heavy
        });
        let is_noisy = matches!(resource, Resource::Cpu | Resource::Commit);
        let is_held =
            |id: &PartitionId| self.resting.contains_key(id) || (is_noisy && self.placed.contains_key(id));
        heavy.skip(1).filter(|(id, _)| !is_held(id)).collect()
    }
}

fn saturated(load: Load) -> impl Iterator<Item = Resource> {
    Resource::ALL.into_iter().filter(move |resource| load[*resource as usize] >= SATURATED_LOAD)
}

/// Gives each candidate to the least loaded target, if that then has less load than the source had. Returns the moves,
/// or `None` if they gain too little. The loads in `targets` include the moves in either case.
fn even_out(
    resource: Resource,
    before: Load,
    candidates: &[(PartitionId, Load)],
    targets: &mut [(usize, Load)],
) -> Option<Vec<(PartitionId, ShardId)>> {
    let index = resource as usize;
    let (mut source, mut highest_target, mut moves) = (before, 0.0_f32, Vec::new());
    for &(id, load) in candidates {
        let fits = |target: &Load| {
            let has_room = |other: usize| {
                load[other] <= 0.0 || target[other] + load[other] < source[other].max(SATURATED_LOAD)
            };
            target[index] + load[index] < source[index] && (0..load.len()).all(has_room)
        };
        let fitting = targets.iter_mut().filter(|(_, target)| fits(target));
        let Some((shard, target)) = fitting.min_by(|one, other| one.1[index].total_cmp(&other.1[index]))
        else {
            continue;
        };
        for ((source, target), load) in source.iter_mut().zip(&mut *target).zip(load) {
            (*source, *target) = (*source - load, *target + load);
        }
        highest_target = highest_target.max(target[index]);
        moves.push((id, ShardId(*shard as u32)));
    }
    (before[index] - source[index].max(highest_target) >= MOVE_GAIN_MIN).then_some(moves)
}

#[cfg(test)]
mod tests;
