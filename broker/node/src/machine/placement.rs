//! Chooses the number of shards and the CPU of each. These functions are pure.

use std::collections::BTreeMap;

use super::topology::Cpu;
use crate::limits::{CORES_PER_SPARE_CORE, SHARDS_ON_SMT_SIBLINGS_MAX};

/// Returns the number of shards that suits `cpus`: one per physical core, except for the spare cores.
///
/// It uses spare cores if they complete a multiple of `disks`, because rounding down would idle many more.
pub(super) fn preferred_shards(cpus: &[Cpu], disks: u32) -> u32 {
    let cores = smt_levels(cpus).first().map_or(1, Vec::len);
    let without_spares = cores - cores / CORES_PER_SPARE_CORE;
    let rounded_up = without_spares.next_multiple_of(disks as usize);
    let shards = if rounded_up <= cores { rounded_up } else { without_spares };
    shards.max(cpus.len().min(SHARDS_ON_SMT_SIBLINGS_MAX)) as u32
}

/// Returns the default number of shards for a data directory that is laid out for `existing` shards.
///
/// A change redistributes all partitions, needs disk space, and changes the brokers of `listen=direct`. It is
/// therefore made only if the machine has grown, or no longer has an `available` CPU for each shard.
pub(super) fn default_shards(preferred: u32, available: u32, existing: Option<u32>) -> u32 {
    existing.filter(|existing| (preferred..=available).contains(existing)).unwrap_or(preferred.min(available))
}

/// Returns the CPU of each shard, or nothing if `cpus` is empty. Shard `i` uses disk `i % disk_nodes.len()`, whose
/// NUMA node may be unknown.
///
/// No core gets a second shard while another has none. Within that rule, a shard runs on the node of its disk, or
/// else on the same socket, or else anywhere.
pub(super) fn place(cpus: &[Cpu], shards: usize, disk_nodes: &[Option<u32>]) -> Vec<Cpu> {
    let mut placed = Vec::with_capacity(shards);
    let mut wanted_nodes = disk_nodes.iter().copied().cycle();
    let distance =
        |cpu: &Cpu, node: Option<u32>| match cpus.iter().find(|near| node.is_some() && near.node == node) {
            Some(near) if near.node == cpu.node => Distance::SameNode,
            Some(near) if near.socket == cpu.socket => Distance::SameSocket,
            _ => Distance::Remote,
        };
    let mut levels = smt_levels(cpus).into_iter().cycle();
    while placed.len() < shards
        && let Some(mut free) = levels.next()
    {
        let count = free.len().min(shards - placed.len());
        let mut round: Vec<(_, Option<Cpu>)> =
            (0..count).map(|_| (wanted_nodes.next().flatten(), None)).collect();
        // A shard that must run elsewhere chooses later, so that it does not displace one whose disk is there.
        for limit in [Distance::SameNode, Distance::SameSocket, Distance::Remote] {
            for (node, chosen) in round.iter_mut().filter(|(_, chosen)| chosen.is_none()) {
                *chosen = free.iter().position(|cpu| distance(cpu, *node) <= limit).map(|at| free.remove(at));
            }
        }
        placed.extend(round.into_iter().filter_map(|(_, chosen)| chosen));
    }
    placed
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Distance {
    SameNode,
    SameSocket,
    Remote,
}

/// Returns the first CPU of every core, then the second of every core that has one, and so on. Each level is
/// ordered by socket and node, so that a few shards stay close to each other.
fn smt_levels(cpus: &[Cpu]) -> Vec<Vec<Cpu>> {
    let mut cpus = cpus.to_vec();
    cpus.sort_by_key(|cpu| (cpu.socket, cpu.node, cpu.id));
    let (mut levels, mut seen_by_core) = (Vec::<Vec<Cpu>>::new(), BTreeMap::<usize, usize>::new());
    for cpu in cpus {
        let level = seen_by_core.entry(cpu.core).or_default();
        levels.resize_with(levels.len().max(*level + 1), Vec::new);
        levels[*level].push(cpu);
        *level += 1;
    }
    levels
}
