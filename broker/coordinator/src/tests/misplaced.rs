//! Tests with logs that earlier versions allowed clients to create: added partitions and foreign records.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use broker_metadata::image::MetadataImage;
use broker_shard::Acks;
use broker_shard::partition::{AppendOptions, Partition};
use broker_shard::validate::PreparedBatch;
use bytes::Bytes;
use fastrand::Rng;
use reactor::resource::ClientKey;
use reactor::sim::{Fault, FaultOp, Options, ReactorId, Simulation};
use reactor::{Builder, Priority};
use storage::types::LogId;
use storage::{Purpose, Weight};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::consumer_offsets::OffsetCommitValue;
use wire::kafka::offset_fetch::OffsetFetchRequestGroup;
use wire::kafka::record_batch::single_batch;
use wire::kafka::{Str, Uuid};

use super::runtime::{commit, topics};
use super::world::fetch;
use crate::group::records;
use crate::runtimes::{GroupRuntimes, Shared};
use crate::test_support::{image, partitions, write_back};
use crate::{GroupCoordinator, GroupPolicy, OffsetKey, PartitionsAdded, Record, partition_for};

/// Starts runtimes for all partitions. Returns them once they serve, with the number of relocated records.
async fn open(partitions: &[Rc<Partition>]) -> (GroupRuntimes, usize) {
    let runtimes = GroupRuntimes::new(Shared::new(GroupPolicy::default(), 1 << 30, 1, None));
    for partition in partitions {
        runtimes.start(partition, partitions.len() as u32, PartitionsAdded::No, None);
    }
    let count = relocate(std::slice::from_ref(&runtimes), 0, None).await;
    assert!(
        runtimes.all().iter().all(|runtime| runtime.with_coordinator(|_, _| ()).is_err()),
        "no runtime may serve before relocation completes"
    );
    runtimes.on_shard_relocated();
    wait_until_serving(&runtimes).await;
    (runtimes, count)
}

async fn wait_until_serving(runtimes: &GroupRuntimes) {
    for runtime in runtimes.all() {
        while runtime.with_coordinator(|_, _| ()).is_err() {
            reactor::sleep(std::time::Duration::from_millis(1)).await;
        }
    }
}

/// Relocates one shard's misplaced records, except to `unreachable`, and returns how many it found.
async fn relocate(shards: &[GroupRuntimes], shard: usize, unreachable: Option<i32>) -> usize {
    let misplaced = shards[shard].misplaced_records().await;
    let partitions: usize = shards.iter().map(|runtimes| runtimes.all().len()).sum();
    let count = misplaced.len();
    let mut by_home: BTreeMap<i32, Vec<Record>> = BTreeMap::new();
    for record in misplaced {
        let home = partition_for(record.group(), partitions as u32) as i32;
        by_home.entry(home).or_default().push(record);
    }
    let mut failed_homes = BTreeSet::new();
    for (home, records) in by_home {
        let owner = shards.iter().find(|runtimes| runtimes.get(home).is_some()).unwrap();
        if unreachable == Some(home) || owner.adopt(home, records).await.is_err() {
            failed_homes.insert(home);
        }
    }
    shards[shard].delete_relocated(&failed_homes).await;
    count
}

fn home(runtimes: &GroupRuntimes, group: &Str) -> Rc<crate::runtime::GroupRuntime> {
    let count = runtimes.all().len() as u32;
    runtimes.get(partition_for(group, count) as i32).unwrap()
}

#[test]
fn groups_are_relocated_after_partitions_were_added() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let run = move || async move {
        let partitions = partitions(&path, 5).await;
        let groups: Vec<Str> = (0..20).map(|index| Str::from(format!("group-{index}"))).collect();
        let (few, misplaced) = open(&partitions[..2]).await;
        assert_eq!(misplaced, 0);
        for group in &groups {
            commit(&home(&few, group), group, "before".into()).await;
        }
        few.stop_all();
        // With five partitions, new commits must end up in the same partition as the old ones.
        let (all, misplaced) = open(&partitions).await;
        assert!(misplaced > 5, "{misplaced}");
        for group in &groups {
            assert_eq!(topics(&home(&all, group), group), ["before"], "{group}");
            commit(&home(&all, group), group, "since".into()).await;
        }
        all.stop_all();
        let (again, misplaced) = open(&partitions).await;
        assert_eq!(misplaced, 0, "all groups should already be relocated");
        for group in &groups {
            assert_eq!(topics(&home(&again, group), group), ["before", "since"], "{group}");
        }
        again.stop_all();
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn offsets_in_unreadable_log_are_not_reported_as_missing() {
    const DATA_DIR: &str = "/data";
    let groups = || (0..20).map(|index| Str::from(format!("group-{index}")));
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    let before = async move {
        let partitions = partitions(Path::new(DATA_DIR), 5).await;
        let (few, _) = open(&partitions[..2]).await;
        for group in groups() {
            commit(&home(&few, &group), &group, "t".into()).await;
        }
    };
    assert!(ends_within(&simulation, simulation.start(machine, || before), 60));
    simulation.kill(machine);
    let written = simulation.start(machine, || write_back(Path::new(DATA_DIR), 5));
    assert!(ends_within(&simulation, written, 60));
    simulation.kill(machine);
    // Restart with five partitions while reads of the first one fail.
    let path = "/__consumer_offsets-0-".to_owned();
    simulation.fail(machine, Fault { on: FaultOp::Read, path, errno: 5, after: 0, times: u64::MAX });
    let start = async move {
        let partitions = partitions(Path::new(DATA_DIR), 5).await;
        let runtimes = GroupRuntimes::new(Shared::new(GroupPolicy::default(), 1 << 30, 1, None));
        for partition in &partitions {
            runtimes.start(partition, 5, PartitionsAdded::Yes, None);
        }
        relocate(std::slice::from_ref(&runtimes), 0, None).await;
        runtimes.on_shard_relocated();
        for group in groups() {
            let runtime = home(&runtimes, &group);
            while runtime.with_coordinator(|_, _| ()).is_err() {
                reactor::sleep(Duration::from_millis(1)).await;
            }
            assert_eq!(topics(&runtime, &group), ["t"], "{group}");
        }
    };
    let start = simulation.start(machine, || start);
    assert!(!ends_within(&simulation, start, 25), "startup finished despite the read errors");
    simulation.heal(machine);
    assert!(ends_within(&simulation, start, 60));
}

/// Returns whether the reactor finishes within `seconds` of simulated time.
fn ends_within(simulation: &Simulation, reactor: ReactorId, seconds: u64) -> bool {
    let until = reactor::now() + Duration::from_secs(seconds);
    simulation.run_until(until, || simulation.has_exited(reactor))
}

#[test]
fn log_id_gap_indicates_added_partitions() {
    let detect = |logs: &[u64]| PartitionsAdded::detect(logs.iter().copied().map(LogId), 4);
    assert_eq!(detect(&[5, 6, 7, 8]), PartitionsAdded::No);
    assert_eq!(detect(&[5, 6, 7]), PartitionsAdded::Maybe);
    assert_eq!(detect(&[5, 6, 8, 9]), PartitionsAdded::Yes);
}

#[test]
fn only_relocated_records_are_deleted_at_source() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let run = move || async move {
        let partitions = partitions(&path, 3).await;
        let groups: Vec<Str> = (0..20).map(|index| Str::from(format!("group-{index}"))).collect();
        let (few, _) = open(&partitions[..1]).await;
        for group in &groups {
            commit(&home(&few, group), group, "t".into()).await;
        }
        few.stop_all();
        let all = [GroupRuntimes::new(Shared::new(GroupPolicy::default(), 1 << 30, 1, None))];
        for partition in &partitions {
            all[0].start(partition, 3, PartitionsAdded::No, None);
        }
        let misplaced = relocate(&all, 0, Some(2)).await;
        let homed_in_2 = groups.iter().filter(|group| partition_for(group, 3) == 2).count();
        assert!(homed_in_2 > 0 && homed_in_2 < misplaced, "{homed_in_2} of {misplaced}");
        all[0].stop_all();
        let (again, misplaced) = open(&partitions).await;
        assert_eq!(
            misplaced, homed_in_2,
            "relocated records must be deleted, or a deleted group would reappear on every start"
        );
        assert!(groups.iter().all(|group| topics(&home(&again, group), group) == ["t"]));
        again.stop_all();
    };
    Builder::new("test").run(run).unwrap();
}

/// Partitions are added repeatedly, and each commit goes to the group's partition at that time. Some offsets
/// lack a topic ID. Startups use varying shard counts, and some are interrupted. Every complete one must find
/// the newest offsets.
#[test]
fn newest_offset_wins_after_repeated_partition_additions() {
    for seed in 1..=20 {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_path_buf();
        Builder::new("test").run(move || check_legacy_data_dir(path, seed)).unwrap();
    }
}

async fn check_legacy_data_dir(path: PathBuf, seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let all = partitions(&path, 6).await;
    let topics = image(&[("t", 1)]);
    let long_ago_ms = reactor::wall_clock_ms() - 1_000_000;
    let (mut count, mut newest, mut offset) = (1, BTreeMap::new(), 0);
    for start in 0..6 {
        // Every second startup has no new commits and only sees what the previous one left.
        let commits = if start % 2 == 0 { 20 } else { 0 };
        let mut last = None;
        for _ in 0..commits {
            offset += 1;
            count = (count + usize::from(rng.u64(..10) == 0)).min(all.len());
            let group = Str::from(format!("group-{}", rng.u64(..12)));
            let key = OffsetKey { group: group.clone(), topic: "t".into(), partition: 0 };
            let value = OffsetCommitValue {
                offset,
                commit_timestamp: long_ago_ms + offset,
                topic_id: Uuid([rng.u8(..2); 16]),
                ..OffsetCommitValue::default()
            };
            let record = Record::Offset(key, Some(value));
            let home = partition_for(&group, count as u32) as usize;
            let batch = checked(records::batch_now(&mut &[record][..], 0).unwrap());
            last = Some((home, all[home].append(&batch, WRITER).await.unwrap()));
            newest.insert(group, offset);
        }
        if let Some((home, last)) = last {
            all[home].wait_for_acks(last).await.unwrap();
        }
        let shards = 1 + rng.usize(..3);
        let ends_early = (commits > 0 && rng.u64(..2) == 0).then(|| rng.u64(..300));
        let runtimes = start_shards(&all[..count], shards, &topics, ends_early).await;
        if ends_early.is_none() {
            for (group, newest) in &newest {
                let home = partition_for(group, count as u32) as i32;
                let runtime = runtimes.iter().find_map(|runtimes| runtimes.get(home)).unwrap();
                let found =
                    runtime.with_coordinator(|coordinator, _| committed_offset(coordinator, group)).unwrap();
                assert_eq!(found, *newest, "{group} at start {start} with {count} partitions, seed {seed}");
            }
        }
        runtimes.iter().for_each(GroupRuntimes::stop_all);
    }
}

fn committed_offset<T>(coordinator: &GroupCoordinator<T>, group: &Str) -> i64 {
    let request = OffsetFetchRequestGroup { group_id: group.clone(), topics: None, ..Default::default() };
    let response = fetch(coordinator, &request);
    response.topics.first().map_or(-1, |topic| topic.partitions[0].committed_offset)
}

/// Relocates on all shards concurrently. If `ends_after` is set, stops the broker after that many yields.
async fn start_shards(
    partitions: &[Rc<Partition>],
    shards: usize,
    topics: &Arc<MetadataImage>,
    ends_after: Option<u64>,
) -> Rc<Vec<GroupRuntimes>> {
    let shared = || Shared::new(GroupPolicy::default(), 1 << 30, shards as u32, None);
    let all: Rc<Vec<GroupRuntimes>> = Rc::new((0..shards).map(|_| GroupRuntimes::new(shared())).collect());
    for (index, partition) in partitions.iter().enumerate() {
        all[index % shards].start(
            partition,
            partitions.len() as u32,
            PartitionsAdded::No,
            Some(topics.clone()),
        );
    }
    let spawn_relocation = |shard| {
        let all = all.clone();
        reactor::spawn(Priority::Latency, "group-relocation", async move {
            relocate(&all, shard, None).await;
        })
    };
    let tasks: Vec<_> = (0..shards).map(spawn_relocation).collect();
    if let Some(yields) = ends_after {
        for _ in 0..yields {
            reactor::yield_now().await;
        }
        all.iter().flat_map(GroupRuntimes::all).for_each(|runtime| runtime.stop());
    }
    for task in tasks {
        task.await;
    }
    for runtimes in all.iter() {
        (0..shards).for_each(|_| runtimes.on_shard_relocated());
    }
    if ends_after.is_none() {
        for runtimes in all.iter() {
            wait_until_serving(runtimes).await;
        }
    }
    all
}

pub(super) const WRITER: AppendOptions =
    AppendOptions::new(ClientKey::UNKNOWN, Weight::Light, Acks::All, Purpose::Data);

pub(super) fn checked(bytes: Bytes) -> PreparedBatch {
    let header = single_batch(&bytes).unwrap().header;
    PreparedBatch::internal(bytes, header)
}

pub(super) async fn append(partition: &Partition, bytes: Bytes) {
    let appended = partition.append(&checked(bytes), WRITER).await.unwrap();
    partition.wait_for_acks(appended).await.unwrap();
}

#[test]
fn load_skips_foreign_records() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let run = move || async move {
        let partitions = partitions(&path, 1).await;
        let (runtimes, _) = open(&partitions).await;
        let group = Str::from("group");
        commit(&home(&runtimes, &group), &group, "before".into()).await;
        let mut garbage = BatchBuilder::new(Codec::None);
        garbage.push(&NewRecord { timestamp: 5, value: Some(b"garbage"), ..NewRecord::default() });
        append(&partitions[0], garbage.build().unwrap()).await;
        commit(&home(&runtimes, &group), &group, "since".into()).await;
        runtimes.stop_all();
        let (runtimes, _) = open(&partitions).await;
        assert_eq!(topics(&home(&runtimes, &group), &group), ["before", "since"]);
        commit(&home(&runtimes, &group), &group, "later".into()).await;
        runtimes.stop_all();
    };
    Builder::new("test").run(run).unwrap();
}
