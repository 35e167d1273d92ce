//! Tests placement and budgets for machines other than the one that runs the tests.
//!
//! The first four topologies are **recorded**: they restate the core, socket and node of each CPU from `lscpu`
//! output of real machines, as published in util-linux (`tests/expected/lscpu`). The sysfs trees that carry them,
//! [`two_sockets`], and all disks are **constructed**.

use std::collections::BTreeSet;
use std::os::unix::fs::symlink;

use broker_config::Sources;

use super::placement::{place, preferred_shards};
use super::*;

/// Two AMD EPYC 7451 with four nodes each (`x86_64-epyc_7451`).
fn epyc() -> Vec<Cpu> {
    through_sysfs(96, |cpu| (cpu % 48, cpu % 48 / 24, Some(cpu % 48 / 6)))
}

/// Four Intel Xeon X7550 with interleaved numbers. The recording has no node for two sockets (`x86_64-64cpu`).
fn xeon() -> Vec<Cpu> {
    through_sysfs(64, |cpu| (cpu % 32, cpu % 4, (cpu % 2 == 0).then_some(0)))
}

/// An IBM POWER7 with four adjacent threads per core (`ppc64-POWER7-64cpu`).
fn power7() -> Vec<Cpu> {
    through_sysfs(64, |cpu| (cpu / 4, cpu / 4, Some(0)))
}

/// An Intel Core Ultra 9 185H, on which only six cores have two threads (`x86_64-meteor_lake_hybrid`).
fn hybrid() -> Vec<Cpu> {
    let cores = [0, 1, 1, 2, 2, 0, 3, 3, 4, 4, 5, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15];
    through_sysfs(22, |cpu| (cores[cpu], 0, Some(0)))
}

/// A constructed machine with two nodes of 32 cores and two threads per core.
fn two_sockets() -> Vec<Cpu> {
    through_sysfs(128, |cpu| (cpu % 64, cpu % 64 / 32, Some(cpu % 64 / 32)))
}

fn write(path: &Path, text: impl std::fmt::Display) {
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, format!("{text}\n")).unwrap();
}

/// Writes a sysfs tree in which `describe` gives the core, socket and node of each CPU, and reads it back.
fn through_sysfs(count: usize, describe: impl Fn(usize) -> (usize, usize, Option<usize>)) -> Vec<Cpu> {
    let sysfs = tempfile::tempdir().unwrap();
    for cpu in 0..count {
        let (core, socket, node) = describe(cpu);
        let dir = sysfs.path().join(format!("devices/system/cpu/cpu{cpu}"));
        let siblings: CpuList = (0..count).filter(|other| describe(*other).0 == core).collect();
        write(&dir.join("topology/thread_siblings_list"), siblings);
        write(&dir.join("topology/physical_package_id"), socket);
        if let Some(node) = node {
            symlink(format!("../../node/node{node}"), dir.join(format!("node{node}"))).unwrap();
        }
    }
    topology::read_cpus(sysfs.path(), &(0..count).collect())
}

fn placed(cpus: &[Cpu], shards: usize, disk_nodes: &[Option<u32>]) -> String {
    place(cpus, shards, disk_nodes).iter().map(|cpu| cpu.id).collect::<CpuList>().to_string()
}

fn machine(cpus: Vec<Cpu>, memory_mib: u64) -> Machine {
    Machine {
        parallelism: cpus.len() as u32,
        cpus,
        isolated: Vec::new(),
        memory_bytes: Some(memory_mib << 20),
    }
}

fn adapt(machine: &Machine, settings: &[&str]) -> Result<LoadedConfig, String> {
    let set = ["log.dirs=/proc/absent"].iter().chain(settings).map(ToString::to_string).collect();
    let loaded = Sources { set, ..Sources::default() }.load();
    loaded.and_then(|loaded| machine.adapt(loaded)).map_err(|error| error.to_string())
}

#[test]
fn default_is_one_shard_per_physical_core_with_spares() {
    let counts = [epyc(), xeon(), power7(), hybrid(), two_sockets()].map(|cpus| preferred_shards(&cpus, 1));
    assert_eq!(counts, [45, 30, 15, 15, 60]);
    let small = |count| preferred_shards(&through_sysfs(count, |cpu| (cpu / 2, 0, None)), 1);
    assert_eq!([1, 2, 4, 8, 16].map(small), [1, 2, 4, 4, 8]);
    let without_sysfs = topology::read_cpus(Path::new("/proc/absent"), &(0..8).collect());
    assert_eq!(preferred_shards(&without_sysfs, 1), 8);
}

#[test]
fn spare_cores_are_used_if_they_give_each_disk_another_shard() {
    assert_eq!(preferred_shards(&power7(), 8), 16);
    assert_eq!([4, 8, 12].map(|disks| preferred_shards(&two_sockets(), disks)), [60, 64, 60]);
}

#[test]
fn no_core_or_cpu_is_shared_while_another_is_free() {
    for (cpus, cores) in [(epyc(), 48), (xeon(), 32), (power7(), 16), (hybrid(), 16)] {
        for disks in [&[None][..], &[Some(0), Some(7), None], &[Some(99)]] {
            for shards in [1, cores - 1, cores, cores + 1, cpus.len(), 2 * cpus.len() + 1] {
                let placed = place(&cpus, shards, disks);
                let distinct = |key: fn(&Cpu) -> usize| placed.iter().map(key).collect::<BTreeSet<_>>().len();
                assert_eq!(
                    (placed.len(), distinct(|cpu| cpu.core), distinct(|cpu| cpu.id)),
                    (shards, shards.min(cores), shards.min(cpus.len()))
                );
            }
        }
    }
    assert_eq!(placed(&power7(), 3, &[None]), "0,4,8");
    assert_eq!(placed(&hybrid(), 6, &[None]), "0-1,3,6,8,10");
    assert_eq!(placed(&xeon(), 4, &[None]), "0,4,8,12", "a few shards should share a socket");
}

#[test]
fn shards_run_next_to_their_disks() {
    let disks = [Some(1), Some(1), Some(0), Some(0)];
    let shards = place(&two_sockets(), 60, &disks);
    assert!(shards.iter().map(|cpu| cpu.node).eq(disks.into_iter().cycle().take(60)));
    let epyc = epyc();
    assert_eq!(placed(&epyc, 8, &[Some(6)]), "24-25,36-41", "the overflow should stay on the socket");
    let shards = place(&epyc, 18, &[Some(1), Some(1), Some(0)]);
    assert!(shards.iter().skip(2).step_by(3).all(|cpu| cpu.node == Some(0)), "displaced by an overflow");
}

#[test]
fn disk_node_is_found_through_partitions_volumes_and_subsystems() {
    let sysfs = tempfile::tempdir().unwrap();
    let path = |name: &str| sysfs.path().join(name);
    for (index, node) in [0, 1, -1].into_iter().enumerate() {
        write(&path(&format!("pci{index}/numa_node")), node);
        write(&path(&format!("pci{index}/disk/part/size")), 1);
    }
    write(&path("nvme-subsystem/subsys0/nvme0n1/size"), 1);
    for (link, target) in [
        ("dm-0/slaves/a", "pci1/disk/part"),
        ("md0/slaves/a", "pci0/disk"),
        ("md0/slaves/b", "pci1/disk"),
        ("nvme-subsystem/subsys0/nvme0", "pci1"),
    ] {
        std::fs::create_dir_all(path(link).parent().unwrap()).unwrap();
        symlink(path(target), path(link)).unwrap();
    }
    let devices = ["pci0/disk/part", "dm-0", "nvme-subsystem/subsys0/nvme0n1", "md0", "pci2/disk", "absent"];
    assert_eq!(
        devices.map(|name| topology::device_node(&path(name))),
        [Some(0), Some(1), Some(1), None, None, None]
    );
}

#[test]
fn shards_are_pinned_by_default_only_if_they_fill_the_machine() {
    let pinned =
        |machine: &Machine, settings| machine.affinities(&adapt(machine, settings).unwrap().config).len();
    let whole = machine(epyc(), 1 << 18);
    assert_eq!(pinned(&whole, &[]), 45);
    assert_eq!(pinned(&whole, &["log.dirs=/proc/a,/proc/b"]), 46);
    assert_eq!(pinned(&whole, &["cores=1"]), 0);
    assert_eq!(pinned(&whole, &["memory.bytes=2GiB"]), 0);
    assert_eq!(pinned(&whole, &["cores=1", "cores.pin=true"]), 1);
    assert_eq!(pinned(&machine(whole.cpus[4..6].to_vec(), 1 << 18), &[]), 2, "a cpuset");
    for parallelism in [1, 48] {
        let with_quota = Machine { parallelism, ..machine(whole.cpus.clone(), 1 << 18) };
        assert_eq!(pinned(&with_quota, &[]), 0);
        assert_eq!(pinned(&with_quota, &["cpus=3"]), 1);
    }
}

#[test]
fn cpu_list_selects_the_cpus_or_is_rejected() {
    let machine = machine(epyc(), 1 << 18);
    let affinities = |settings| machine.affinities(&adapt(&machine, settings).unwrap().config);
    let cpus = |settings| affinities(settings).iter().filter_map(|shard| shard.cpu).collect::<Vec<_>>();
    assert_eq!(cpus(&["cpus=6,54-55"]), [6, 55, 54]);
    assert_eq!(cpus(&["cpus=6,54-55", "cores=2"]), [6, 55]);
    assert!(cpus(&["cores.pin=false"]).is_empty());
    let workers: CpuList = affinities(&["cpus=6"]).remove(0).worker_cpus.into_iter().collect();
    assert_eq!(workers.to_string(), "6-11,54-59");
    for (settings, reason) in [
        (&["cpus=90-96"][..], "only on CPUs 0-95"),
        (&["cpus=1", "cores=2"], "a CPU for each shard"),
        (&["cpus=1", "cores.pin=false"], "no effect"),
        (&["cpus=7-2"], "such as 2-7,12"),
        (&["cpus=1,,2"], "such as 2-7,12"),
        (&["cpus=0-99999999999"], "such as 2-7,12"),
    ] {
        let error = adapt(&machine, settings).unwrap_err();
        assert!(error.starts_with(settings[0]) && error.contains(reason), "{error}");
    }
}

#[test]
fn isolated_cpus_are_used_only_if_they_are_listed() {
    let cpus = hybrid();
    let machine = Machine { isolated: cpus[12..].to_vec(), ..machine(cpus[..12].to_vec(), 1 << 18) };
    let affinities = |settings| machine.affinities(&adapt(&machine, settings).unwrap().config);
    assert!(affinities(&["cores.pin=true"]).iter().all(|shard| shard.cpu.unwrap() < 12));
    let shard = affinities(&["cpus=14-21"]).remove(0);
    let workers: CpuList = shard.worker_cpus.into_iter().collect();
    assert_eq!((shard.cpu, &*workers.to_string()), (Some(14), "0-11,14"));
    assert!(adapt(&machine, &["cpus=22"]).unwrap_err().contains("only on CPUs 0-21"));
}

#[test]
fn existing_directory_keeps_its_shards_unless_the_machine_has_changed() {
    let (dir, mut machine) = (tempfile::tempdir().unwrap(), machine(epyc(), 1 << 18));
    let shards = |machine: &Machine, recorded: &str| {
        write(&dir.path().join("shards"), format!("{recorded:<31}"));
        shard_count(&adapt(machine, &[&format!("log.dirs={}", dir.path().display())]).unwrap().config)
    };
    assert_eq!(
        ["96", "48", "8", "128", "0 96"].map(|recorded| shards(&machine, recorded)),
        [96, 48, 45, 45, 45]
    );
    machine.memory_bytes = Some(1 << 30);
    assert_eq!(shards(&machine, "96"), 96);
    machine.parallelism = 2;
    assert_eq!(shards(&machine, "96"), 2);
}

#[test]
fn small_container_starts_but_an_impossible_limit_is_rejected() {
    let LoadedConfig { config, warnings } = adapt(&machine(hybrid(), 1024), &[]).unwrap();
    assert_eq!((shard_count(&config), warnings.len()), (2, 0));
    for settings in
        [&[][..], &["cores=8"], &["dirty.bytes=9223372036854775807"], &["memory.bytes=8000000000"]]
    {
        let LoadedConfig { config, warnings } = adapt(&machine(hybrid(), 128), settings).unwrap();
        assert_eq!((config.memory_scale, config.server.memory_bytes), (MemoryScale::MIN, Some(128 << 20)));
        assert!(warnings.last().unwrap().contains("can use only 128 MiB"), "{warnings:?}");
    }
    let with_mib =
        |mib: u64| adapt(&machine(hybrid(), 1 << 14), &["cores=8", &format!("memory.bytes={}", mib << 20)]);
    let required = Plan::required_mib(&BrokerConfig::defaults().unwrap(), 8);
    assert!(with_mib(required - 1).unwrap_err().contains(&format!("need at least {required} MiB")));
    assert!(with_mib(required).unwrap().warnings.is_empty());
}

#[test]
fn little_memory_keeps_room_for_durable_state_and_slow_producers() {
    let limits = |config: BrokerConfig| {
        let [_, medium_writes, _] = broker_ledger::Budget::Write.tiers_at(config.memory_scale);
        let BrokerConfig { store, group, transaction, queue, .. } = config;
        [store.producer_state_bytes, group.bytes_max, transaction.bytes_max, queue.bytes_max, medium_writes]
    };
    let small = adapt(&machine(hybrid(), 256), &[]).unwrap().config;
    assert_eq!(limits(small), limits(BrokerConfig::defaults().unwrap()));
}

#[test]
fn explicit_budget_and_amqp_shrink_the_other_budgets() {
    let config = |setting| adapt(&machine(hybrid(), 4096), &["cores=2", setting]).unwrap().config;
    assert_eq!(config("node.id=1").memory_scale, MemoryScale::STANDARD);
    assert!(config("enable=amqp").memory_scale < MemoryScale::STANDARD);
    let store = config("dirty.bytes=800000000").store;
    assert!(store.dirty_bytes == 800_000_000 && store.tail_bytes < 8 << 20);
}

#[test]
fn all_protocols_fit_in_half_a_gibibyte() {
    let settings = ["cores=1", "memory.bytes=512MiB", "enable=amqp,mqtt,stomp"];
    adapt(&machine(hybrid(), 4096), &settings).unwrap();
}

#[test]
fn fetch_sessions_and_commit_logs_follow_the_shard_count() {
    let slots =
        |settings| adapt(&machine(hybrid(), 1 << 18), settings).unwrap().config.network.fetch_session_slots;
    let explicit = ["cores=128", "max.incremental.fetch.session.cache.slots=7"];
    assert_eq!([&["cores=1"][..], &["cores=128"], &explicit].map(slots), [1_000, 64_000, 7]);
    let target_mib = |(disk_gib, shards): (u64, u32)| commit_log_share_bytes(disk_gib << 30, shards) >> 20;
    assert_eq!([(10, 8), (100, 64), (10, 128), (512, 128)].map(target_mib), [256, 100, 56, 256]);
}
