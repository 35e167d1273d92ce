//! The real shell over a real log: what the log refuses midway, and what stays of it.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use futures_channel::oneshot;
use futures_util::future::join;
use reactor::Builder;
use storage::fair_line::Keeps;
use storage::types::{LeaderEpoch, LogId};
use storage::{Catalog, Direct, LogConfig, LogSpec, Replicas, Store, StoreOptions, Weight};
use wire::kafka::consumer_offsets::{GroupMetadataValue, MemberMetadata};
use wire::kafka::delete_groups::DeletableGroupResult;
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetCommitResponse,
};
use wire::kafka::offset_fetch::{OffsetFetchRequestGroup, OffsetFetchRequestTopics};
use wire::kafka::{ErrorCode, Str, Uuid};

use super::strays::append;
use super::world::fetch;
use crate::config::Settings;
use crate::config::topic_config::{Layers, Overrides};
use crate::coordinator::group::records::batch_now;
use crate::coordinator::host::{GroupHost, Positions};
use crate::coordinator::hosts::Shared;
use crate::coordinator::{Added, Caller, GroupPolicy, Now, Place, Record, Reply, load};
use crate::ids::{NodeId, ShardId};
use crate::metadata::image::{Local, MetadataImage};
use crate::metadata::records;
use crate::shard::PartitionId;
use crate::shard::partition::{Leadership, Partition, Role};
use crate::shard::shard::Shard;

/// The longest name that a key has room for.
fn longest(start: &str) -> Str {
    format!("{start:x<32767}").into()
}

/// Partitions whose logs take batches of up to two fifths of their ring, 475,136 bytes.
pub(crate) async fn partitions(dir: &std::path::Path, count: i32) -> Vec<Rc<Partition>> {
    partitions_of(small_ring(dir), count).await
}

/// Brings all that such partitions have into their segments, where a start leaves it.
pub(super) async fn write_back(dir: &std::path::Path, count: i32) {
    let (store, _) = store_of(small_ring(dir), count).await;
    store.close().await.unwrap();
}

fn small_ring(dir: &std::path::Path) -> StoreOptions {
    StoreOptions {
        commit_log_bytes: (72 << 10) + 17 * (64 << 10),
        ring_first_file_bytes: 72 << 10,
        ring_file_bytes: 64 << 10,
        ..StoreOptions::new(dir, 0)
    }
}

async fn store_of(options: StoreOptions, count: i32) -> (Store, Vec<LogSpec>) {
    let spec = |index: i32| {
        let name = format!("__consumer_offsets-{index}");
        LogSpec { id: LogId(index as u64 + 1), name, config: LogConfig::default() }
    };
    let specs: Vec<LogSpec> = (0..count).map(spec).collect();
    let live = specs.iter().map(|spec| (spec.id, spec.clone())).collect();
    let catalog = Catalog { live, issued_max: LogId(count as u64) };
    let options = StoreOptions { free_bytes_min: 0, direct: Direct::Off, ..options };
    let (store, _) = Store::open(options, &catalog).await.unwrap();
    (store, specs)
}

/// Partitions of a store of its own.
pub(super) async fn partitions_of(options: StoreOptions, count: i32) -> Vec<Rc<Partition>> {
    let (store, specs) = store_of(options, count).await;
    let none = Overrides::new();
    let started = Settings::default();
    // As the coordinator's own topic has it.
    let own = Overrides::from([("cleanup.policy".to_owned(), "compact".to_owned())]);
    let config = Layers { topic: &own, node: &none, cluster: &none, started: &started }.resolve().unwrap();
    let config = Arc::new(config);
    let partition = |(index, spec): (usize, LogSpec)| {
        let id = PartitionId { topic: Uuid([1; 16]), index: index as i32 };
        let log = store.create_log(spec).unwrap();
        Rc::new(Partition::new(
            id,
            store.clone(),
            log,
            config.clone(),
            Leadership { role: Role::Leader, epoch: LeaderEpoch(0) },
        ))
    };
    specs.into_iter().enumerate().map(partition).collect()
}

pub(crate) async fn open(partition: &Rc<Partition>) -> Rc<GroupHost> {
    open_with(partition, None).await
}

async fn open_with(partition: &Rc<Partition>, topics: Option<Arc<MetadataImage>>) -> Rc<GroupHost> {
    open_on(partition, topics, None).await
}

async fn open_on(
    partition: &Rc<Partition>,
    topics: Option<Arc<MetadataImage>>,
    shard: Option<Rc<Shard>>,
) -> Rc<GroupHost> {
    let policy = GroupPolicy { group_id_bytes_max: usize::MAX, ..GroupPolicy::default() };
    let shared = Shared::new(policy, 1 << 30, 0, shard);
    let host =
        GroupHost::start(partition.clone(), Place { index: 0, count: 1, added: Added::None }, shared, topics);
    until_open(&host).await;
    host
}

pub(super) async fn until_open(host: &Rc<GroupHost>) {
    while host.look(|_, _| ()).is_err() {
        reactor::sleep(std::time::Duration::from_millis(1)).await;
    }
}

/// A shard without partitions, over a store of its own.
pub(crate) async fn shard_with(dir: &std::path::Path, image: Arc<MetadataImage>) -> Shard {
    let options = StoreOptions { free_bytes_min: 0, direct: Direct::Off, ..StoreOptions::new(dir, 1) };
    let catalog = Catalog { live: [].into(), issued_max: LogId(0) };
    let (store, _) = Store::open(options, &catalog).await.unwrap();
    Shard::new(ShardId(0), store, image, 1 << 20)
}

pub(super) async fn commit(host: &Rc<GroupHost>, group: &Str, topic: Str) {
    let partition = OffsetCommitRequestPartition { committed_offset: 7, ..Default::default() };
    let topic = OffsetCommitRequestTopic { name: topic, partitions: vec![partition], ..Default::default() };
    let request = OffsetCommitRequest {
        group_id: group.clone(),
        generation_id_or_member_epoch: -1,
        topics: vec![topic],
        ..Default::default()
    };
    let caller = Caller { api_version: 9, ..Caller::default() };
    let answer =
        host.ask(|coordinator, token, now| coordinator.commit(&caller, &request, token, now)).await.unwrap();
    let Reply::OffsetCommit(answer) = answer else { panic!("{answer:?}") };
    assert_eq!(answer.topics[0].partitions[0].error_code, 0);
}

/// The topics that the group has positions of.
pub(super) fn topics(host: &Rc<GroupHost>, group: &Str) -> Vec<Str> {
    let request = OffsetFetchRequestGroup { group_id: group.clone(), topics: None, ..Default::default() };
    let answer = host.look(|coordinator, _| fetch(coordinator, &request)).unwrap();
    answer.topics.into_iter().map(|topic| topic.name).collect()
}

/// A group is deleted that has too much to say for that, so that the log is read again.
async fn is_refused_midway(host: &Rc<GroupHost>, group: &Str) {
    for topic in 0..14 {
        commit(host, group, longest(&format!("topic-{topic:02}"))).await;
    }
    // Seven tombstones to a batch: the first fits, the second has the group's own behind it and is too large.
    let names = [group.clone()];
    let caller = Caller::default();
    let delete = host.ask(|coordinator, token, now| coordinator.delete_groups(&caller, &names, token, now));
    let answer = delete.await;
    let Ok(Reply::DeleteGroups(results)) = answer else { panic!("{answer:?}") };
    let code = ErrorCode::NotCoordinator.code();
    assert_eq!(results, [DeletableGroupResult { group_id: group.clone(), error_code: code }]);
    assert_eq!(host.look(|_, _| ()), Err(ErrorCode::CoordinatorLoadInProgress));
}

#[test]
fn after_a_deletion_that_the_log_refuses_midway_the_state_is_what_the_log_says() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let run = move || async move {
        let partition = partitions(&path, 1).await.remove(0);
        let host = open(&partition).await;
        let group = longest("group");
        is_refused_midway(&host, &group).await;
        until_open(&host).await;
        let left = topics(&host, &group);
        assert_eq!(left.len(), 7, "the first batch is in the log");
        assert_eq!(left, topics(&open(&partition).await, &group), "as another coordinator reads it");
        // It goes on.
        commit(&host, &group, "after".into()).await;
        assert_eq!(topics(&host, &group).len(), 8);
        assert_eq!(topics(&open(&partition).await, &group).len(), 8);
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn positions_committed_before_the_clock_is_believed_are_new_when_it_is() {
    const HOUR_MS: i64 = 3_600_000;
    let dir = tempfile::tempdir().unwrap();
    // The folder was last used eight days ago, by its newest checkpoint.
    let last_used = std::time::SystemTime::now() - std::time::Duration::from_secs(8 * 24 * 3600);
    std::fs::create_dir(dir.path().join("shard-1")).unwrap();
    let checkpoint = std::fs::File::create(dir.path().join("shard-1/checkpoint-0")).unwrap();
    checkpoint.set_modified(last_used).unwrap();
    let path = dir.path().to_path_buf();
    let run = move || async move {
        let partition = partitions(&path, 1).await.remove(0);
        let host = open(&partition).await;
        commit(&host, &"g".into(), "t".into()).await;
        let appends = host.look(|coordinator, now| {
            assert!(now.wall_ms - now.believed_ms > 7 * 24 * HOUR_MS, "{now:?}");
            let wall_ms = now.wall_ms + HOUR_MS;
            let monotonic_ms = now.monotonic_ms + HOUR_MS;
            coordinator.tick(Now { monotonic_ms, wall_ms, believed_ms: wall_ms }).appends.len()
        });
        assert_eq!(appends, Ok(0), "the sweep has nothing to forget");
    };
    Builder::new("test").run(run).unwrap();
}

/// An image with topics of these names and ids.
pub(crate) fn image(topics: &[(&str, u8)]) -> Arc<MetadataImage> {
    let local = Local { node: NodeId(1), settings: Arc::new(Settings::default()) };
    let topic =
        |(name, id): &(&str, u8)| records::Record::Topic { topic: [*id; 16], name: (*name).to_owned() };
    let records: Vec<_> = topics.iter().map(topic).collect();
    Arc::new(MetadataImage::empty(local).unwrap().apply(&records).unwrap().image)
}

#[test]
fn a_position_that_does_not_say_its_topic_is_of_the_one_that_the_first_start_finds_and_of_no_later_one() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let run = move || async move {
        let partition = partitions(&path, 1).await.remove(0);
        let group = Str::from("g");
        let host = open(&partition).await;
        for topic in ["a", "b"] {
            commit(&host, &group, topic.into()).await;
        }
        let topics_at = async |topics: &[(&str, u8)]| {
            let host = open_with(&partition, Some(image(topics))).await;
            let request =
                OffsetFetchRequestGroup { group_id: "g".into(), topics: None, ..Default::default() };
            let answer = host.look(|coordinator, _| fetch(coordinator, &request)).unwrap();
            host.stop();
            answer.topics.into_iter().map(|topic| (topic.name, topic.topic_id.0[0])).collect::<Vec<_>>()
        };
        let found = vec![(Str::from("a"), 1)];
        assert_eq!(topics_at(&[("a", 1), ("c", 3)]).await, found);
        assert_eq!(topics_at(&[("a", 1), ("b", 2)]).await, found, "b came later");
        assert!(topics_at(&[("a", 4), ("b", 2)]).await.is_empty(), "another a");
    };
    Builder::new("test").run(run).unwrap();
}

pub(crate) fn position_of(topic: u8, offset: i64) -> OffsetCommitRequest {
    let partition = OffsetCommitRequestPartition { committed_offset: offset, ..Default::default() };
    let topic = OffsetCommitRequestTopic {
        name: "t".into(),
        topic_id: Uuid([topic; 16]),
        partitions: vec![partition],
    };
    OffsetCommitRequest {
        group_id: "g".into(),
        generation_id_or_member_epoch: -1,
        topics: vec![topic],
        ..Default::default()
    }
}

fn offset_in(host: &Rc<GroupHost>, topic: u8) -> i64 {
    let asked = OffsetFetchRequestTopics {
        name: "t".into(),
        topic_id: Uuid([topic; 16]),
        partition_indexes: vec![0],
    };
    host.look(|groups, _| groups.positions("g", &asked).partitions[0].committed_offset).unwrap()
}

#[test]
fn a_late_position_of_a_deleted_topic_takes_the_place_of_none_in_its_successor() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (path, other) = (dir.path().to_path_buf(), other.path().to_path_buf());
    let run = move || async move {
        let partition = partitions(&path, 1).await.remove(0);
        let host = open(&partition).await;
        let version =
            |topic, version| Arc::new(MetadataImage::clone(&image(&[("t", topic)])).at_version(version));
        let shard = shard_with(&other, version(1, 1)).await;
        let caller = Caller { api_version: 9, ..Caller::default() };
        let (wanted, unwanted) = oneshot::channel();
        let (_wanted, late_unwanted) = oneshot::channel();
        let commit = |request, known_at, weight, unwanted| {
            host.commit(
                &shard,
                &caller,
                Positions { request, known_at, arrived: reactor::now(), weight, keeps: Keeps::default() },
                unwanted,
            )
        };
        let of_others = host.turn(Weight::Heavy, usize::MAX, Keeps::default()).await;
        let since = async {
            // Another shard knows the new topic already.
            let early = commit(position_of(2, 5), 2, Weight::Light, unwanted);
            let (answer, ()) = join(early, async { shard.set_image(version(2, 2)) }).await;
            let Ok(Some(Reply::OffsetCommit(answer))) = answer else { panic!("{answer:?}") };
            assert_eq!(answer.topics[0].partitions[0].error_code, 0);
            drop((wanted, of_others));
        };
        let (late, ()) = join(commit(position_of(1, 7), 1, Weight::Heavy, late_unwanted), since).await;
        let none = Reply::OffsetCommit(OffsetCommitResponse::default());
        assert_eq!(late, Ok(Some(none)), "it has no such topic");
        assert_eq!(offset_in(&host, 2), 5);
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn positions_of_a_client_that_has_gone_are_taken_unless_later_ones_were() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (path, other) = (dir.path().to_path_buf(), other.path().to_path_buf());
    let run = move || async move {
        let host = open(&partitions(&path, 1).await[0]).await;
        let shard = shard_with(&other, image(&[("t", 1)])).await;
        let (caller, begun) = (Caller { api_version: 9, ..Caller::default() }, reactor::now());
        // The higher the offset, the later it has come.
        let commit = async |offset: u8, is_here: bool| {
            let (wanted, unwanted) = oneshot::channel();
            let _wanted = is_here.then_some(wanted);
            let arrived = begun + std::time::Duration::from_millis(offset.into());
            let request = position_of(1, offset.into());
            let positions =
                Positions { request, known_at: 0, arrived, weight: Weight::Light, keeps: Keeps::default() };
            (host.commit(&shard, &caller, positions, unwanted).await.unwrap().is_some(), offset_in(&host, 1))
        };
        assert_eq!(commit(8, false).await, (true, 8), "it commits and closes");
        assert_eq!(commit(7, false).await, (false, 8), "this one has waited for the core");
        assert_eq!(commit(6, true).await, (true, 6), "who waits for the answer gets it");
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn positions_that_wait_for_their_turn_are_given_up_when_their_client_has_gone() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (path, other) = (dir.path().to_path_buf(), other.path().to_path_buf());
    let run = move || async move {
        let partition = partitions(&path, 1).await.remove(0);
        let host = open(&partition).await;
        let shard = shard_with(&other, image(&[("t", 1)])).await;
        let caller = Caller { api_version: 9, ..Caller::default() };
        let commit = |offset, weight, unwanted| {
            let (request, arrived) = (position_of(1, offset), reactor::now());
            host.commit(
                &shard,
                &caller,
                Positions { request, known_at: 0, arrived, weight, keeps: Keeps::default() },
                unwanted,
            )
        };
        let of_others = host.turn(Weight::Heavy, usize::MAX, Keeps::default()).await;
        let (wanted, unwanted) = oneshot::channel();
        let (_wanted, light_unwanted) = oneshot::channel();
        let since = async {
            // The connection breaks, and over a new one it commits less.
            drop(wanted);
            let later = commit(8, Weight::Light, light_unwanted).await;
            drop(of_others);
            later.unwrap()
        };
        let (early, later) = join(commit(7, Weight::Heavy, unwanted), since).await;
        assert!(later.is_some());
        assert_eq!((early, offset_in(&host, 1)), (Ok(None), 8));
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn who_reads_a_log_passes_over_positions_of_a_deleted_topic_behind_those_of_its_successor() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (path, other) = (dir.path().to_path_buf(), other.path().to_path_buf());
    let run = move || async move {
        let partition = partitions(&path, 1).await.remove(0);
        let host = open(&partition).await;
        let caller = Caller { api_version: 9, ..Caller::default() };
        for (topic, offset) in [(2, 5), (1, 7)] {
            let request = position_of(topic, offset);
            host.ask(|groups, token, now| groups.commit(&caller, &request, token, now)).await.unwrap();
        }
        host.stop();
        let there_is = image(&[("t", 2)]);
        let shard = Rc::new(shard_with(&other, there_is.clone()).await);
        let host = open_on(&partition, Some(there_is), Some(shard.clone())).await;
        assert_eq!(offset_in(&host, 2), 5, "at a start");
        shard.set_image(image(&[("t", 2), ("since", 3)]));
        let mut later = position_of(3, 6);
        later.topics[0].name = "since".into();
        host.ask(|groups, token, now| groups.commit(&caller, &later, token, now)).await.unwrap();
        is_refused_midway(&host, &longest("group")).await;
        until_open(&host).await;
        assert_eq!(offset_in(&host, 2), 5, "when it is read again");
        assert_eq!(topics(&host, &"g".into()), ["since", "t"]);
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn positions_of_a_topic_go_when_the_shard_has_it_no_more() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (path, other) = (dir.path().to_path_buf(), other.path().to_path_buf());
    let run = move || async move {
        let partition = partitions(&path, 1).await.remove(0);
        let shard = Rc::new(shard_with(&other, image(&[("t", 1), ("u", 2)])).await);
        let host = open_on(&partition, None, Some(shard.clone())).await;
        let caller = Caller { api_version: 9, ..Caller::default() };
        for (name, id) in [("t", 1), ("u", 2)] {
            let mut request = position_of(id, 5);
            request.topics[0].name = name.into();
            host.ask(|groups, token, now| groups.commit(&caller, &request, token, now)).await.unwrap();
        }
        shard.set_image(image(&[("t", 3), ("u", 2)]));
        host.topics_deleted();
        while topics(&host, &"g".into()).len() > 1 {
            reactor::sleep(std::time::Duration::from_millis(1)).await;
        }
        assert_eq!(topics(&host, &"g".into()), ["u"]);
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn of_what_a_log_says_an_older_form_stays_when_it_is_shortened() {
    const PARTITIONS: i32 = 200;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let run = move || async move {
        let partition = partitions(&path, 1).await.remove(0);
        let host = open(&partition).await;
        let mut rounds = 0;
        while partition.log_start_offset() == 0 {
            rounds += 1;
            assert!(rounds < 1000, "the log is never shortened");
            commit_many(&host, PARTITIONS, rounds).await;
        }
        assert_each_is_there_twice(&partition, PARTITIONS as usize).await;
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn an_older_form_also_stays_when_no_life_is_long_enough_for_two_snapshots() {
    const PARTITIONS: i32 = 1_000;
    // Less than a log grows between two snapshots.
    const ROUNDS: i64 = 9;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let run = move || async move {
        let partition = partitions(&path, 1).await.remove(0);
        let mut lives = 0;
        while partition.log_start_offset() == 0 {
            lives += 1;
            assert!(lives < 20, "the log is never shortened");
            let host = open(&partition).await;
            if lives == 1 {
                commit(&host, &"quiet".into(), "t".into()).await;
            }
            for round in 0..ROUNDS {
                commit_many(&host, PARTITIONS, lives * ROUNDS + round).await;
            }
            host.stop();
        }
        assert_each_is_there_twice(&partition, PARTITIONS as usize + 1).await;
    };
    Builder::new("test").run(run).unwrap();
}

async fn assert_each_is_there_twice(partition: &Partition, positions: usize) {
    let mut times = BTreeMap::new();
    let count = |record: Record| *times.entry(record.encode().0).or_insert(0) += 1;
    load::read(
        &partition.log,
        load::Unread::Awaited,
        crate::coordinator::group::records::decode_batch,
        count,
    )
    .await
    .unwrap();
    assert_eq!(times.len(), positions);
    let once = times.values().filter(|times| **times < 2).count();
    assert_eq!(once, 0, "of {positions}");
}

pub(super) async fn commit_many(host: &Rc<GroupHost>, partitions: i32, offset: i64) {
    let position = |partition_index| OffsetCommitRequestPartition {
        partition_index,
        committed_offset: offset,
        ..Default::default()
    };
    let partitions = (0..partitions).map(position).collect();
    let topic = OffsetCommitRequestTopic { name: "t".into(), partitions, ..Default::default() };
    let request = OffsetCommitRequest {
        group_id: "g".into(),
        generation_id_or_member_epoch: -1,
        topics: vec![topic],
        ..Default::default()
    };
    let caller = Caller { api_version: 9, ..Caller::default() };
    host.ask(|coordinator, token, now| coordinator.commit(&caller, &request, token, now)).await.unwrap();
}

#[test]
fn a_group_that_says_much_is_not_written_anew_at_each_start_and_its_log_is_cut() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let run = move || async move {
        let partition = partitions_of(StoreOptions::new(&path, 0), 1).await.remove(0);
        let member = MemberMetadata {
            member_id: "m".into(),
            session_timeout: 600_000,
            assignment: vec![7; 6 << 20].into(),
            ..Default::default()
        };
        let group = GroupMetadataValue {
            protocol_type: "consumer".into(),
            protocol: Some("range".into()),
            members: vec![member],
            ..Default::default()
        };
        let group = [Record::Group("g".into(), Some(Arc::new(group)))];
        let is_written = async |times: usize| {
            for _ in 0..times {
                append(&partition, batch_now(&mut &group[..], 0).unwrap()).await;
            }
        };
        let starts = async || {
            let host = open(&partition).await;
            // Whether a snapshot is worth it is asked when something is durable.
            commit(&host, &"h".into(), "t".into()).await;
            while host.look(|groups, _| groups.growth.running).unwrap() {
                reactor::sleep(std::time::Duration::from_millis(1)).await;
            }
            host.stop();
        };
        is_written(4).await;
        for _ in 0..3 {
            starts().await;
        }
        assert_eq!(partition.log.end_offset().0, 4 + 3, "the group, and a position at each start");
        is_written(3).await;
        let end = partition.log.end_offset().0;
        starts().await;
        assert_eq!(partition.log_start_offset(), end + 1, "at the first of two snapshots");
        assert_each_is_there_twice(&partition, 2).await;
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn a_host_ends_with_its_leadership_and_the_next_serves_when_the_log_is_committed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let run = move || async move {
        let partition = partitions(&path, 1).await.remove(0);
        let (first, group) = (open(&partition).await, Str::from_static("billing"));
        commit(&first, &group, "committed".into()).await;
        partition.set_config(
            partition.config(),
            LogConfig { replicas: Replicas::Several, ..LogConfig::default() },
        );
        let topic = OffsetCommitRequestTopic {
            name: "waiting".into(),
            partitions: vec![OffsetCommitRequestPartition::default()],
            ..Default::default()
        };
        let request = OffsetCommitRequest {
            group_id: group.clone(),
            generation_id_or_member_epoch: -1,
            topics: vec![topic],
            ..Default::default()
        };
        let caller = Caller { api_version: 9, ..Caller::default() };
        let answer =
            first.begin(|coordinator, token, now| coordinator.commit(&caller, &request, token, now)).unwrap();
        while partition.bounds().flushed == partition.bounds().high_watermark {
            reactor::sleep(std::time::Duration::from_millis(1)).await;
        }
        assert_eq!(topics(&first, &group), ["committed"]);
        partition.set_leadership(Leadership { role: Role::Leader, epoch: LeaderEpoch(1) });
        first.stop();
        let Ok(Reply::OffsetCommit(refused)) = answer.await else { panic!("no answer") };
        assert_eq!(refused.topics[0].partitions[0].error_code, ErrorCode::NotCoordinator.code());

        let shared = Shared::new(GroupPolicy::default(), 1 << 30, 0, None);
        let next = GroupHost::start(
            partition.clone(),
            Place { index: 0, count: 1, added: Added::None },
            shared,
            None,
        );
        let early = reactor::timeout(std::time::Duration::from_millis(200), until_open(&next)).await;
        assert!(early.is_err(), "it serves what may be cut");
        partition.advance_high_watermark(partition.bounds().flushed);
        until_open(&next).await;
        assert_eq!(topics(&next, &group), ["committed", "waiting"]);
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn a_position_that_is_damaged_after_its_first_read_is_not_loaded() {
    const POSITION: i64 = 0x0012_3456_789a;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let write = async move {
        let host = open(&partitions(&path, 1).await[0]).await;
        for position in [1, POSITION, 3] {
            commit_many(&host, 2, position).await;
        }
    };
    Builder::new("test").run(|| write).unwrap();
    let path = dir.path().to_path_buf();
    let damage = async move {
        write_back(&path, 1).await;
        let partition = partitions(&path, 1).await.remove(0);
        let read = async || {
            let contents = load::read(
                &partition.log,
                load::Unread::Awaited,
                crate::coordinator::group::records::decode_batch,
                drop,
            )
            .await
            .unwrap();
            (contents.records, contents.is_damaged)
        };
        assert_eq!(read().await, (6, false));
        let within = |dir| std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        let mut files = within(path.join("topics")).flat_map(within);
        let segment = files.find(|file| file.extension().is_some_and(|it| it == "log")).unwrap();
        let mut bytes = std::fs::read(&segment).unwrap();
        let at = bytes.windows(8).position(|it| it == POSITION.to_be_bytes()).unwrap();
        bytes[at + 5] ^= 1;
        std::fs::write(segment, bytes).unwrap();
        assert_eq!(read().await, (4, true));
    };
    Builder::new("test").run(|| damage).unwrap();
}
