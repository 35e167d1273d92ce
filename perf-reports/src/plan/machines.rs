//! What can be built: machines that are sold, in a number that Corelane can run on, with one volume each.

use std::ops::RangeInclusive;

use super::model::Model;
use super::profile::Profile;
use super::question::Question;
use super::sizing::{Loaded, NODES_MAX, Node, Resource};
use crate::number::{brief, short};
use crate::units::{GBIT, size_words};

const CORES: [f64; 5] = [2.0, 4.0, 8.0, 16.0, 32.0];
const NETWORKS: [f64; 4] = [GBIT, 10.0 * GBIT, 25.0 * GBIT, 100.0 * GBIT];
const NUMBERS: [&str; 10] = ["No", "One", "Two", "Three", "Four", "Five", "Six", "Seven", "Eight", "Nine"];

/// The kinds of machine that the question leaves open, the smallest first; one at least.
pub(super) fn kinds(profile: &Profile, question: &Question, model: &Model, disk_bytes: f64) -> Vec<Node> {
    let alone = model.busy.filter(|_| profile.clients_on_host);
    let mut kinds = Vec::new();
    for cores in question.node_cores.map_or(CORES.to_vec(), |given| vec![given]) {
        for network_bytes_per_s in question.nic_bytes_per_s.map_or(NETWORKS.to_vec(), |given| vec![given]) {
            kinds.push(Node {
                cores,
                usable: alone.map_or(model.usable, |busy| busy.max(model.usable)),
                network_bytes_per_s,
                disk_bytes,
                disk_bytes_per_s: question.disk_bytes_per_s,
                disks_max: f64::from(question.disks_max),
                load_max: question.load_max,
            });
        }
    }
    kinds
}

/// How many may be left when the spare ones are gone: most of all, to elect leaders; and all have room for each replica.
pub(super) fn left(question: &Question) -> RangeInclusive<u32> {
    let spare = question.spare_nodes();
    question.replication.saturating_sub(spare).max(spare + 1)..=NODES_MAX.saturating_sub(spare)
}

/// A network that is chosen carries twice the load, if any does: replicas and readers have to catch up over it.
pub(super) fn with_network_to_spare<'a>(kinds: &'a [Node], least: &'a Node, loaded: &Loaded) -> &'a Node {
    let wanted = 2.0 * loaded.network_in.max(loaded.network_out) / least.load_max;
    kinds.iter().find(|kind| kind.cores >= least.cores && kind.network_bytes_per_s >= wanted).unwrap_or(least)
}

/// The answer in a sentence.
pub(super) fn sentence(nodes: u32, node: &Node, disks: f64, limit: Resource) -> String {
    let number = NUMBERS.get(nodes as usize).map_or(nodes.to_string(), |word| (*word).to_owned());
    let (machines, each) = if nodes == 1 { ("machine", "") } else { ("machines", " each") };
    let cores = if node.cores > 1.0 { format!("{} cores", node.cores) } else { "1 core".to_owned() };
    let times = if disks > 1.0 { format!("{disks} × ") } else { String::new() };
    let (disk, gbit) = (size_words(node.disk_bytes), brief(node.network_bytes_per_s / GBIT));
    format!(
        "{number} {machines} with {cores}, {times}{disk} and {gbit} Gbit/s{each}; {} is the limit.",
        limit.words()
    )
}

/// Percent that is used of each thing that a machine is known to have.
pub(super) fn used(node: &Node, loaded: &Loaded) -> Vec<(String, f64)> {
    let moved = (loaded.disk_written + loaded.disk_read) / loaded.disks;
    let shares = [
        ("what its cores can carry", Some(loaded.utilisation)),
        ("disk space", Some(loaded.disk_space / (loaded.disks * node.disk_bytes))),
        ("disk bandwidth", node.disk_bytes_per_s.map(|speed| moved / speed)),
        ("network", Some(loaded.network_in.max(loaded.network_out) / node.network_bytes_per_s)),
    ];
    shares.into_iter().filter_map(|(name, share)| Some((name.to_owned(), share? * 100.0))).collect()
}

/// What has to be seen to, for the plan to hold.
pub(super) fn conditions(profile: &Profile, question: &Question, nodes: u32, loaded: &Loaded) -> Vec<String> {
    let mut said = Vec::new();
    if question.disk_bytes_per_s.is_none() {
        let speed = size_words((loaded.disk_written + loaded.disk_read) / loaded.disks / question.load_max);
        said.push(format!(
            "Can each disk move {speed}/s without pause? If not, say what it can: --disk-speed."
        ));
    }
    if let Some(sync) = profile.limits.sync_p50_ms {
        said.push(format!(
            "Does it sync in {} ms, as the profiled one did? Many disks are slower, and p99 rises with that: \
             run loadgen profile on yours.",
            short(sync)
        ));
    }
    if loaded.disks > 1.0 {
        said.push(format!(
            "Corelane takes one data folder: stripe the {} disks into one volume (RAID 0 or LVM).",
            loaded.disks
        ));
    }
    if question.replication == 1 {
        said.push(
            "With one replica a disk that is lost takes its records along: see --replicas 3.".to_owned(),
        );
    }
    if question.spare_nodes() >= question.replication {
        said.push(
            "The spare machines are for load only: with so many gone some partitions have no replica."
                .to_owned(),
        );
    }
    if question.spare_nodes() > 1 {
        said.push(
            "Set cluster.voters=5: leaders are then elected with two voters gone, and not with more."
                .to_owned(),
        );
    }
    if nodes > 1 {
        said.push("Several machines are a cluster: docs/cluster.md says how, and its limits.".to_owned());
    }
    said
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::samples::{question, truth};
    use crate::plan::{Unmet, answer};

    #[test]
    fn the_fewest_machines_and_of_those_the_smallest_are_named() {
        let profile = truth().profile();
        // 100 MB/s for a day are 8.64 TB, and more than 70 % of 1 Gbit/s.
        let small = Question { disk_bytes: Some(4e12), ..question() };
        let one_disk = Question { disks_max: 1, ..question() };
        for (asked, begins) in [
            (small.clone(), "One machine with 2 cores, 3 × 4 TB and 10 Gbit/s; disk space is the limit."),
            (
                Question { disks_max: 1, ..small },
                "Three machines with 2 cores, 4 TB and 1 Gbit/s each; disk space",
            ),
            // Each byte is written twice.
            (
                Question { disk_bytes_per_s: Some(150e6), ..one_disk.clone() },
                "Two machines with 2 cores, 20 TB and 10 Gbit/s each; disk bandwidth",
            ),
            // The two that are left keep one replica each, and not one and a half.
            (Question { replication: 3, disk_bytes: Some(11e12), ..one_disk }, "Three machines"),
            // One of two elects no leader.
            (Question { replication: 2, ..question() }, "Three machines"),
            (
                Question { ingress_bytes_per_s: 2e9, retention_s: 60.0, ..question() },
                "One machine with 4 cores",
            ),
        ] {
            let said = answer(&profile, &asked).unwrap().sentence;
            assert!(said.starts_with(begins), "{said} is not {begins}");
        }
    }

    #[test]
    fn the_disk_is_asked_for_although_the_profile_has_one() {
        let found = answer(&truth().profile(), &Question { disk_bytes: None, replication: 3, ..question() });
        assert!(
            matches!(found, Err(Unmet::Unknown(said)) if said.contains("25.9 TB") && said.contains("--disk"))
        );
    }
}
