//! Logs as clients could once make them: with more partitions than groups were kept in, and with records of nobody.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use reactor::sim::{Fault, On, Options, ReactorId, Simulation};
use reactor::{Builder, Priority};
use storage::types::LogId;
use storage::{Origin, Purpose, Weight};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::consumer_offsets::OffsetCommitValue;
use wire::kafka::offset_fetch::OffsetFetchRequestGroup;
use wire::kafka::record_batch::single_batch;
use wire::kafka::{Str, Uuid};

use super::host::{commit, image, partitions, topics, write_back};
use super::random::Dice;
use super::world::fetch;
use crate::coordinator::group::records;
use crate::coordinator::hosts::{GroupHosts, Shared};
use crate::coordinator::{Added, GroupCoordinator, GroupPolicy, OffsetKey, Record, partition_of};
use crate::metadata::image::MetadataImage;
use crate::shard::Acks;
use crate::shard::partition::{Appender, Partition};
use crate::shard::validate::Checked;

/// Hosts of all partitions, open; and how many records had to be brought home.
async fn open(partitions: &[Rc<Partition>]) -> (GroupHosts, usize) {
    let hosts = GroupHosts::new(Shared::new(GroupPolicy::default(), 1 << 30, 1, None));
    for partition in partitions {
        hosts.take(partition, (partitions.len() as u32, Added::None), None);
    }
    let count = bring_home(std::slice::from_ref(&hosts), 0, None).await;
    assert!(hosts.all().iter().all(|host| host.look(|_, _| ()).is_err()), "none opens before all are home");
    hosts.settled();
    until_open(&hosts).await;
    (hosts, count)
}

async fn until_open(hosts: &GroupHosts) {
    for host in hosts.all() {
        while host.look(|_, _| ()).is_err() {
            reactor::sleep(std::time::Duration::from_millis(1)).await;
        }
    }
}

/// Brings the strays of one shard home, but for one home that is not reached, and gives their number.
async fn bring_home(shards: &[GroupHosts], shard: usize, not_reached: Option<i32>) -> usize {
    let strays = shards[shard].strays().await;
    let partitions: usize = shards.iter().map(|hosts| hosts.all().len()).sum();
    let count = strays.len();
    let mut by_home: BTreeMap<i32, Vec<Record>> = BTreeMap::new();
    for record in strays {
        let home = partition_of(record.group(), partitions as u32) as i32;
        by_home.entry(home).or_default().push(record);
    }
    let mut away = BTreeSet::new();
    for (home, records) in by_home {
        let owner = shards.iter().find(|hosts| hosts.get(home).is_some()).unwrap();
        if not_reached == Some(home) || owner.adopt(home, records).await.is_err() {
            away.insert(home);
        }
    }
    shards[shard].forget_strays(&away).await;
    count
}

fn home(hosts: &GroupHosts, group: &Str) -> Rc<crate::coordinator::host::GroupHost> {
    let count = hosts.all().len() as u32;
    hosts.get(partition_of(group, count) as i32).unwrap()
}

#[test]
fn groups_are_found_after_a_start_though_partitions_were_added() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let run = move || async move {
        let partitions = partitions(&path, 5).await;
        let groups: Vec<Str> = (0..20).map(|at| Str::from(format!("group-{at}"))).collect();
        let (few, strays) = open(&partitions[..2]).await;
        assert_eq!(strays, 0);
        for group in &groups {
            commit(&home(&few, group), group, "before".into()).await;
        }
        few.stop_all();
        // Now there are five: what is committed from here on lies with what came before.
        let (all, strays) = open(&partitions).await;
        assert!(strays > 5, "{strays}");
        for group in &groups {
            assert_eq!(topics(&home(&all, group), group), ["before"], "{group}");
            commit(&home(&all, group), group, "since".into()).await;
        }
        all.stop_all();
        let (again, strays) = open(&partitions).await;
        assert_eq!(strays, 0, "all are home");
        for group in &groups {
            assert_eq!(topics(&home(&again, group), group), ["before", "since"], "{group}");
        }
        again.stop_all();
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn a_position_in_a_log_that_cannot_be_read_yet_is_not_said_to_be_none() {
    const FOLDER: &str = "/data";
    let groups = || (0..20).map(|at| Str::from(format!("group-{at}")));
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(u64::MAX, None);
    let before = async move {
        let partitions = partitions(Path::new(FOLDER), 5).await;
        let (few, _) = open(&partitions[..2]).await;
        for group in groups() {
            commit(&home(&few, &group), &group, "t".into()).await;
        }
    };
    assert!(ends_within(&simulation, simulation.start(machine, || before), 60));
    simulation.kill(machine);
    let written = simulation.start(machine, || write_back(Path::new(FOLDER), 5));
    assert!(ends_within(&simulation, written, 60));
    simulation.kill(machine);
    // There are five now, and the disk does not give the first one.
    let path = "/__consumer_offsets-0-".to_owned();
    simulation.fail(machine, Fault { on: On::Read, path, errno: 5, after: 0, times: u64::MAX });
    let start = async move {
        let partitions = partitions(Path::new(FOLDER), 5).await;
        let hosts = GroupHosts::new(Shared::new(GroupPolicy::default(), 1 << 30, 1, None));
        for partition in &partitions {
            hosts.take(partition, (5, Added::Some), None);
        }
        bring_home(std::slice::from_ref(&hosts), 0, None).await;
        hosts.settled();
        for group in groups() {
            let host = home(&hosts, &group);
            while host.look(|_, _| ()).is_err() {
                reactor::sleep(Duration::from_millis(1)).await;
            }
            assert_eq!(topics(&host, &group), ["t"], "{group}");
        }
    };
    let start = simulation.start(machine, || start);
    assert!(!ends_within(&simulation, start, 25), "it could read all");
    simulation.heal(machine);
    assert!(ends_within(&simulation, start, 60));
}

/// Whether what was started comes to its end in so many seconds.
fn ends_within(simulation: &Simulation, reactor: ReactorId, seconds: u64) -> bool {
    let until = reactor::now() + Duration::from_secs(seconds);
    simulation.run_until(until, || simulation.has_ended(reactor))
}

#[test]
fn partitions_that_were_not_made_together_were_added() {
    let of = |logs: &[u64]| Added::of(logs.iter().copied().map(LogId), 4);
    assert_eq!(of(&[5, 6, 7, 8]), Added::None);
    assert_eq!(of(&[5, 6, 7]), Added::Perhaps);
    assert_eq!(of(&[5, 6, 8, 9]), Added::Some);
}

#[test]
fn only_what_came_home_goes_from_where_it_was() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let run = move || async move {
        let partitions = partitions(&path, 3).await;
        let groups: Vec<Str> = (0..20).map(|at| Str::from(format!("group-{at}"))).collect();
        let (few, _) = open(&partitions[..1]).await;
        for group in &groups {
            commit(&home(&few, group), group, "t".into()).await;
        }
        few.stop_all();
        let all = [GroupHosts::new(Shared::new(GroupPolicy::default(), 1 << 30, 1, None))];
        for partition in &partitions {
            all[0].take(partition, (3, Added::None), None);
        }
        let strays = bring_home(&all, 0, Some(2)).await;
        let of_2 = groups.iter().filter(|group| partition_of(group, 3) == 2).count();
        assert!(of_2 > 0 && of_2 < strays, "{of_2} of {strays}");
        all[0].stop_all();
        let (again, strays) = open(&partitions).await;
        assert_eq!(strays, of_2, "a group that its home deletes would be back with each start");
        assert!(groups.iter().all(|group| topics(&home(&again, group), group) == ["t"]));
        again.stop_all();
    };
    Builder::new("test").run(run).unwrap();
}

/// Partitions are added again and again, and what is written goes where groups are looked for then; some positions do not say of
/// which topic they are. Starts, with any number of shards, find all of it, and some of them end before they are through.
#[test]
fn the_newest_position_counts_however_often_partitions_were_added() {
    for seed in 1..=20 {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_path_buf();
        Builder::new("test").run(move || an_old_folder(path, Dice(seed))).unwrap();
    }
}

async fn an_old_folder(path: PathBuf, mut dice: Dice) {
    let seed = dice.0;
    let all = partitions(&path, 6).await;
    let topics = image(&[("t", 1)]);
    let long_ago_ms = reactor::wall_clock_ms() - 1_000_000;
    let (mut count, mut newest, mut at) = (1, BTreeMap::new(), 0);
    for start in 0..6 {
        // Each second start only finds what the one before has left.
        let commits = if start % 2 == 0 { 20 } else { 0 };
        let mut last = None;
        for _ in 0..commits {
            at += 1;
            count = (count + usize::from(dice.roll(10) == 0)).min(all.len());
            let group = Str::from(format!("group-{}", dice.roll(12)));
            let key = OffsetKey { group: group.clone(), topic: "t".into(), partition: 0 };
            let value = OffsetCommitValue {
                offset: at,
                commit_timestamp: long_ago_ms + at,
                topic_id: Uuid([dice.roll(2) as u8; 16]),
                ..OffsetCommitValue::default()
            };
            let record = Record::Offset(key, Some(value));
            let home = partition_of(&group, count as u32) as usize;
            let batch = checked(records::batch_now(&mut &[record][..], 0).unwrap());
            last = Some((home, all[home].append(&batch, WRITER).await.unwrap()));
            newest.insert(group, at);
        }
        if let Some((home, last)) = last {
            all[home].acknowledged(last).await.unwrap();
        }
        let shards = 1 + dice.roll(3) as usize;
        let ends_early = (commits > 0 && dice.roll(2) == 0).then(|| dice.roll(300));
        let hosts = start_shards(&all[..count], shards, &topics, ends_early).await;
        if ends_early.is_none() {
            for (group, newest) in &newest {
                let home = partition_of(group, count as u32) as i32;
                let host = hosts.iter().find_map(|hosts| hosts.get(home)).unwrap();
                let found = host.look(|coordinator, _| position(coordinator, group)).unwrap();
                assert_eq!(found, *newest, "{group} at start {start} with {count} partitions, seed {seed}");
            }
        }
        hosts.iter().for_each(GroupHosts::stop_all);
    }
}

fn position<T>(coordinator: &GroupCoordinator<T>, group: &Str) -> i64 {
    let request = OffsetFetchRequestGroup { group_id: group.clone(), topics: None, ..Default::default() };
    let answer = fetch(coordinator, &request);
    answer.topics.first().map_or(-1, |topic| topic.partitions[0].committed_offset)
}

/// All shards bring their strays home at the same time. After so many turns, if any, the broker stops.
async fn start_shards(
    partitions: &[Rc<Partition>],
    shards: usize,
    topics: &Arc<MetadataImage>,
    ends_after: Option<u64>,
) -> Rc<Vec<GroupHosts>> {
    let shared = || Shared::new(GroupPolicy::default(), 1 << 30, shards as u32, None);
    let all: Rc<Vec<GroupHosts>> = Rc::new((0..shards).map(|_| GroupHosts::new(shared())).collect());
    for (at, partition) in partitions.iter().enumerate() {
        all[at % shards].take(partition, (partitions.len() as u32, Added::None), Some(topics.clone()));
    }
    let settle = |shard| {
        let all = all.clone();
        reactor::spawn(Priority::Latency, "settle", async move {
            bring_home(&all, shard, None).await;
        })
    };
    let settling: Vec<_> = (0..shards).map(settle).collect();
    if let Some(turns) = ends_after {
        for _ in 0..turns {
            reactor::yield_now().await;
        }
        all.iter().flat_map(GroupHosts::all).for_each(|host| host.stop());
    }
    for task in settling {
        task.await;
    }
    for hosts in all.iter() {
        (0..shards).for_each(|_| hosts.settled());
    }
    if ends_after.is_none() {
        for hosts in all.iter() {
            until_open(hosts).await;
        }
    }
    all
}

pub(super) const WRITER: Appender =
    Appender { origin: Origin::UNKNOWN, weight: Weight::Light, acks: Acks::All, purpose: Purpose::Data };

pub(super) fn checked(bytes: Bytes) -> Checked {
    let header = single_batch(&bytes).unwrap().header;
    Checked { bytes, header, sent: header, append_time_ms: -1 }
}

pub(super) async fn append(partition: &Partition, bytes: Bytes) {
    let appended = partition.append(&checked(bytes), WRITER).await.unwrap();
    partition.acknowledged(appended).await.unwrap();
}

#[test]
fn groups_are_served_from_a_log_with_records_of_nobody() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let run = move || async move {
        let partitions = partitions(&path, 1).await;
        let (hosts, _) = open(&partitions).await;
        let group = Str::from("group");
        commit(&home(&hosts, &group), &group, "before".into()).await;
        let mut garbage = BatchBuilder::new(Codec::None);
        garbage.push(&NewRecord { timestamp: 5, value: Some(b"garbage"), ..NewRecord::default() });
        append(&partitions[0], garbage.build().unwrap()).await;
        commit(&home(&hosts, &group), &group, "since".into()).await;
        hosts.stop_all();
        let (hosts, _) = open(&partitions).await;
        assert_eq!(topics(&home(&hosts, &group), &group), ["before", "since"]);
        commit(&home(&hosts, &group), &group, "later".into()).await;
        hosts.stop_all();
    };
    Builder::new("test").run(run).unwrap();
}
