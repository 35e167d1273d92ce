//! Tests of the group runtime on a real log: partial append failures, reloads, leadership changes and
//! trimming.

use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use broker_metadata::image::MetadataImage;
use broker_shard::Acks;
use broker_shard::partition::{AppendOptions, Leadership, Partition, Role};
use broker_shard::validate::PreparedBatch;
use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::future::join;
use reactor::Builder;
use reactor::resource::{ClientKey, HoldClass};
use reactor::sim::{Fault, FaultOp, Options, Simulation};
use storage::types::LeaderEpoch;
use storage::{LogConfig, Purpose, Replicas, StoreOptions, Weight};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::consumer_offsets::{GroupMetadataValue, MemberMetadata};
use wire::kafka::delete_groups::DeletableGroupResult;
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetCommitResponse,
};
use wire::kafka::offset_fetch::{OffsetFetchRequestGroup, OffsetFetchRequestTopics};
use wire::kafka::record_batch::single_batch;
use wire::kafka::{ErrorCode, Str, Uuid};

use super::world::fetch;
use crate::group::records::batch_now;
use crate::runtime::{GroupRuntime, OffsetCommitTask};
use crate::runtimes::Shared;
use crate::test_support::{
    commit_request, image, open, open_on, partitions, partitions_with, shard_with, wait_until_serving,
    write_back,
};
use crate::{Caller, GroupPolicy, Now, Record, Reply, load};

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

/// Pads `start` to the longest name that fits in a record key.
fn max_length_name(start: &str) -> Str {
    format!("{start:x<32767}").into()
}

pub(super) async fn commit(runtime: &Rc<GroupRuntime>, group: &Str, topic: Str) {
    let partition = OffsetCommitRequestPartition { committed_offset: 7, ..Default::default() };
    let topic = OffsetCommitRequestTopic { name: topic, partitions: vec![partition], ..Default::default() };
    let request = OffsetCommitRequest {
        group_id: group.clone(),
        generation_id_or_member_epoch: -1,
        topics: vec![topic],
        ..Default::default()
    };
    let caller = Caller { api_version: 9, ..Caller::default() };
    let response = runtime
        .call(|coordinator, token, now| coordinator.commit(&caller, &request, token, now))
        .await
        .unwrap();
    let Reply::OffsetCommit(response) = response else { panic!("{response:?}") };
    assert_eq!(response.topics[0].partitions[0].error_code, 0);
}

/// Returns the topics in which `group` has offsets.
fn topics(runtime: &Rc<GroupRuntime>, group: &Str) -> Vec<Str> {
    let request = OffsetFetchRequestGroup { group_id: group.clone(), topics: None, ..Default::default() };
    let response = runtime.with_coordinator(|coordinator, _| fetch(coordinator, &request)).unwrap();
    response.topics.into_iter().map(|topic| topic.name).collect()
}

/// Forces a reload by deleting a group whose tombstones fail partway through the append.
async fn force_partial_append(runtime: &Rc<GroupRuntime>, group: &Str) {
    for topic in 0..14 {
        commit(runtime, group, max_length_name(&format!("topic-{topic:02}"))).await;
    }
    // A batch holds seven tombstones. The first batch fits, but the second also has the group's tombstone and
    // is too large.
    let names = [group.clone()];
    let caller = Caller::default();
    let delete =
        runtime.call(|coordinator, token, now| coordinator.delete_groups(&caller, &names, token, now));
    let response = delete.await;
    let Ok(Reply::DeleteGroups(results)) = response else { panic!("{response:?}") };
    let code = ErrorCode::NotCoordinator.code();
    assert_eq!(results, [DeletableGroupResult { group_id: group.clone(), error_code: code }]);
    assert_eq!(runtime.with_coordinator(|_, _| ()), Err(ErrorCode::CoordinatorLoadInProgress));
}

#[test]
fn runtime_starts_its_timers_only_once_the_node_listens() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let run = move || async move {
        let shared = Shared::new(GroupPolicy::default(), 1 << 30, None);
        let runtime = GroupRuntime::start(partitions(&path, 1).await.remove(0), shared.clone(), None);
        let early = reactor::timeout(Duration::from_millis(200), wait_until_serving(&runtime)).await;
        assert!(early.is_err(), "sessions began to expire before any member could connect");
        let listening_since = reactor::now();
        shared.on_listening();
        wait_until_serving(&runtime).await;
        assert!(runtime.serving_since().unwrap() >= listening_since);
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn state_matches_log_after_partial_deletion() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let run = move || async move {
        let partition = partitions(&path, 1).await.remove(0);
        let runtime = open(&partition).await;
        let group = max_length_name("group");
        force_partial_append(&runtime, &group).await;
        wait_until_serving(&runtime).await;
        let remaining = topics(&runtime, &group);
        assert_eq!(remaining.len(), 7, "the first batch is in the log");
        assert_eq!(
            remaining,
            topics(&open(&partition).await, &group),
            "a new coordinator should load the same state"
        );
        // The coordinator keeps serving after the reload.
        commit(&runtime, &group, "after".into()).await;
        assert_eq!(topics(&runtime, &group).len(), 8);
        assert_eq!(topics(&open(&partition).await, &group).len(), 8);
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn offsets_committed_while_expiry_clock_lags_do_not_expire_early() {
    const HOUR_MS: i64 = 3_600_000;
    let dir = tempfile::tempdir().unwrap();
    // The newest checkpoint makes the data directory look last used eight days ago.
    let last_used = std::time::SystemTime::now() - Duration::from_secs(8 * 24 * 3600);
    std::fs::create_dir(dir.path().join("shard-1")).unwrap();
    let checkpoint = std::fs::File::create(dir.path().join("shard-1/checkpoint-0")).unwrap();
    checkpoint.set_modified(last_used).unwrap();
    let path = dir.path().to_path_buf();
    let run = move || async move {
        let partition = partitions(&path, 1).await.remove(0);
        let runtime = open(&partition).await;
        commit(&runtime, &"g".into(), "t".into()).await;
        let appends = runtime.with_coordinator(|coordinator, now| {
            assert!(now.wall_ms - now.expiry_clock_ms > 7 * 24 * HOUR_MS, "{now:?}");
            let wall_ms = now.wall_ms + HOUR_MS;
            let monotonic_ms = now.monotonic_ms + HOUR_MS;
            coordinator.tick(Now { monotonic_ms, wall_ms, expiry_clock_ms: wall_ms }).appends.len()
        });
        assert_eq!(appends, Ok(0), "the sweep should delete nothing");
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn load_skips_malformed_records() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let run = move || async move {
        let partition = partitions(&path, 1).await.remove(0);
        let (runtime, group) = (open(&partition).await, Str::from("g"));
        commit(&runtime, &group, "before".into()).await;
        let mut garbage = BatchBuilder::new(Codec::None);
        garbage.push(&NewRecord { timestamp: 5, value: Some(b"garbage"), ..NewRecord::default() });
        append(&partition, garbage.build().unwrap()).await;
        commit(&runtime, &group, "since".into()).await;
        runtime.stop();
        let runtime = open(&partition).await;
        assert_eq!(topics(&runtime, &group), ["before", "since"]);
        commit(&runtime, &group, "later".into()).await;
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn offsets_in_unreadable_log_are_not_reported_as_missing() {
    let (dir, simulation) = (Path::new("/data"), Simulation::new(Options::new(1)));
    let machine = simulation.machine(u64::MAX, None);
    let ends_within = |started, seconds| {
        let until = reactor::now() + Duration::from_secs(seconds);
        simulation.run_until(until, || simulation.has_exited(started))
    };
    let write =
        async move { commit(&open(&partitions(dir, 1).await[0]).await, &"g".into(), "t".into()).await };
    assert!(ends_within(simulation.start(machine, move || write), 60));
    simulation.kill(machine);
    assert!(ends_within(simulation.start(machine, move || write_back(dir, 1)), 60));
    simulation.kill(machine);
    let path = "/__consumer_offsets-0-".to_owned();
    simulation.fail(machine, Fault { on: FaultOp::Read, path, errno: 5, after: 0, times: u64::MAX });
    let read = async move {
        let runtime = open(&partitions(dir, 1).await[0]).await;
        assert_eq!(topics(&runtime, &"g".into()), ["t"]);
    };
    let reader = simulation.start(machine, move || read);
    assert!(!ends_within(reader, 25), "the load finished despite the read errors");
    simulation.heal(machine);
    assert!(ends_within(reader, 60));
}

fn offset_in(runtime: &Rc<GroupRuntime>, topic: u8) -> i64 {
    let request = OffsetFetchRequestTopics {
        name: "t".into(),
        topic_id: Uuid([topic; 16]),
        partition_indexes: vec![0],
    };
    runtime
        .with_coordinator(|coordinator, _| {
            coordinator.fetch_offsets("g", &request).partitions[0].committed_offset
        })
        .unwrap()
}

#[test]
fn late_commit_for_deleted_topic_does_not_overwrite_recreated_topic() {
    let (dir, shard_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (path, shard_dir) = (dir.path().to_path_buf(), shard_dir.path().to_path_buf());
    let run = move || async move {
        let partition = partitions(&path, 1).await.remove(0);
        let runtime = open(&partition).await;
        let version =
            |topic, version| Arc::new(MetadataImage::clone(&image(&[("t", topic)])).at_version(version));
        let shard = shard_with(&shard_dir, version(1, 1)).await;
        let caller = Caller { api_version: 9, ..Caller::default() };
        let (cancel, canceled) = oneshot::channel();
        let (_cancel, late_canceled) = oneshot::channel();
        let commit = |request, image_version, weight, canceled| {
            runtime.commit(
                &shard,
                &caller,
                OffsetCommitTask {
                    request,
                    image_version,
                    arrived: reactor::now(),
                    weight,
                    keeps: HoldClass::default(),
                },
                canceled,
            )
        };
        let blocking_permit =
            runtime.acquire_commit_permit(Weight::Heavy, usize::MAX, HoldClass::default()).await;
        let concurrent = async {
            // Another shard has already seen the new topic.
            let early = commit(commit_request(2, 5), 2, Weight::Light, canceled);
            let (response, ()) = join(early, async { shard.set_image(version(2, 2)) }).await;
            let Ok(Some(Reply::OffsetCommit(response))) = response else { panic!("{response:?}") };
            assert_eq!(response.topics[0].partitions[0].error_code, 0);
            drop((cancel, blocking_permit));
        };
        let (late, ()) =
            join(commit(commit_request(1, 7), 1, Weight::Heavy, late_canceled), concurrent).await;
        let empty = Reply::OffsetCommit(OffsetCommitResponse::default());
        assert_eq!(late, Ok(Some(empty)), "the deleted topic should be left out");
        assert_eq!(offset_in(&runtime, 2), 5);
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn commit_from_disconnected_client_applies_unless_superseded() {
    let (dir, shard_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (path, shard_dir) = (dir.path().to_path_buf(), shard_dir.path().to_path_buf());
    let run = move || async move {
        let runtime = open(&partitions(&path, 1).await[0]).await;
        let shard = shard_with(&shard_dir, image(&[("t", 1)])).await;
        let (caller, start) = (Caller { api_version: 9, ..Caller::default() }, reactor::now());
        // Higher offsets have later arrival times.
        let commit = async |offset: u8, is_connected: bool| {
            let (cancel, canceled) = oneshot::channel();
            let _cancel = is_connected.then_some(cancel);
            let arrived = start + Duration::from_millis(offset.into());
            let request = commit_request(1, offset.into());
            let task = OffsetCommitTask {
                request,
                image_version: 0,
                arrived,
                weight: Weight::Light,
                keeps: HoldClass::default(),
            };
            (runtime.commit(&shard, &caller, task, canceled).await.unwrap().is_some(), offset_in(&runtime, 1))
        };
        assert_eq!(commit(8, false).await, (true, 8), "a commit followed by a disconnect is applied");
        assert_eq!(
            commit(7, false).await,
            (false, 8),
            "an older commit from a disconnected client is dropped"
        );
        assert_eq!(commit(6, true).await, (true, 6), "a commit from a connected client is always applied");
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn queued_commit_is_dropped_on_disconnect() {
    let (dir, shard_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (path, shard_dir) = (dir.path().to_path_buf(), shard_dir.path().to_path_buf());
    let run = move || async move {
        let partition = partitions(&path, 1).await.remove(0);
        let runtime = open(&partition).await;
        let shard = shard_with(&shard_dir, image(&[("t", 1)])).await;
        let caller = Caller { api_version: 9, ..Caller::default() };
        let commit = |offset, weight, canceled| {
            let (request, arrived) = (commit_request(1, offset), reactor::now());
            runtime.commit(
                &shard,
                &caller,
                OffsetCommitTask { request, image_version: 0, arrived, weight, keeps: HoldClass::default() },
                canceled,
            )
        };
        let blocking_permit =
            runtime.acquire_commit_permit(Weight::Heavy, usize::MAX, HoldClass::default()).await;
        let (cancel, canceled) = oneshot::channel();
        let (_cancel, light_canceled) = oneshot::channel();
        let concurrent = async {
            // The client disconnects and sends a light commit on a new connection.
            drop(cancel);
            let later = commit(8, Weight::Light, light_canceled).await;
            drop(blocking_permit);
            later.unwrap()
        };
        let (early, later) = join(commit(7, Weight::Heavy, canceled), concurrent).await;
        assert!(later.is_some());
        assert_eq!((early, offset_in(&runtime, 1)), (Ok(None), 8));
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn load_skips_deleted_topic_offset_that_follows_recreated_topic() {
    let (dir, shard_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (path, shard_dir) = (dir.path().to_path_buf(), shard_dir.path().to_path_buf());
    let run = move || async move {
        let partition = partitions(&path, 1).await.remove(0);
        let runtime = open(&partition).await;
        let caller = Caller { api_version: 9, ..Caller::default() };
        for (topic, offset) in [(2, 5), (1, 7)] {
            let request = commit_request(topic, offset);
            runtime
                .call(|coordinator, token, now| coordinator.commit(&caller, &request, token, now))
                .await
                .unwrap();
        }
        runtime.stop();
        let current_image = image(&[("t", 2)]);
        let shard = Rc::new(shard_with(&shard_dir, current_image.clone()).await);
        let runtime = open_on(&partition, Some(current_image), Some(shard.clone())).await;
        assert_eq!(offset_in(&runtime, 2), 5, "after the first load");
        shard.set_image(image(&[("t", 2), ("created-later", 3)]));
        let mut later = commit_request(3, 6);
        later.topics[0].name = "created-later".into();
        runtime
            .call(|coordinator, token, now| coordinator.commit(&caller, &later, token, now))
            .await
            .unwrap();
        force_partial_append(&runtime, &max_length_name("group")).await;
        wait_until_serving(&runtime).await;
        assert_eq!(offset_in(&runtime, 2), 5, "after a reload");
        assert_eq!(topics(&runtime, &"g".into()), ["created-later", "t"]);
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn offsets_are_removed_when_topic_is_deleted() {
    let (dir, shard_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (path, shard_dir) = (dir.path().to_path_buf(), shard_dir.path().to_path_buf());
    let run = move || async move {
        let partition = partitions(&path, 1).await.remove(0);
        let shard = Rc::new(shard_with(&shard_dir, image(&[("t", 1), ("u", 2)])).await);
        let runtime = open_on(&partition, None, Some(shard.clone())).await;
        let caller = Caller { api_version: 9, ..Caller::default() };
        for (name, id) in [("t", 1), ("u", 2)] {
            let mut request = commit_request(id, 5);
            request.topics[0].name = name.into();
            runtime
                .call(|coordinator, token, now| coordinator.commit(&caller, &request, token, now))
                .await
                .unwrap();
        }
        shard.set_image(image(&[("t", 3), ("u", 2)]));
        runtime.on_topics_deleted();
        while topics(&runtime, &"g".into()).len() > 1 {
            reactor::sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(topics(&runtime, &"g".into()), ["u"]);
    };
    Builder::new("test").run(run).unwrap();
}

/// The log is trimmed to the previous snapshot rather than the latest one. Every key thus keeps at least two
/// records, and loading can fall back to the older one if the newer one is corrupt.
#[test]
fn trimming_keeps_an_older_copy_of_each_record() {
    const PARTITIONS: i32 = 200;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let run = move || async move {
        let partition = partitions(&path, 1).await.remove(0);
        let runtime = open(&partition).await;
        let mut rounds = 0;
        while partition.log_start_offset() == 0 {
            rounds += 1;
            assert!(rounds < 1000, "the log was never trimmed");
            commit_many(&runtime, PARTITIONS, rounds).await;
        }
        assert_two_copies_of_each_key(&partition, PARTITIONS as usize).await;
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn trimming_keeps_older_copies_across_frequent_restarts() {
    const PARTITIONS: i32 = 1_000;
    // Fewer rounds than it takes to trigger a snapshot twice.
    const ROUNDS: i64 = 9;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let run = move || async move {
        let partition = partitions(&path, 1).await.remove(0);
        let mut restarts = 0;
        while partition.log_start_offset() == 0 {
            restarts += 1;
            assert!(restarts < 20, "the log was never trimmed");
            let runtime = open(&partition).await;
            if restarts == 1 {
                commit(&runtime, &"quiet".into(), "t".into()).await;
            }
            for round in 0..ROUNDS {
                commit_many(&runtime, PARTITIONS, restarts * ROUNDS + round).await;
            }
            runtime.stop();
        }
        assert_two_copies_of_each_key(&partition, PARTITIONS as usize + 1).await;
    };
    Builder::new("test").run(run).unwrap();
}

async fn assert_two_copies_of_each_key(partition: &Partition, key_count: usize) {
    let mut times = BTreeMap::new();
    let count = |record: Record| *times.entry(record.encode().0).or_insert(0) += 1;
    load::read(&partition.log, load::OnIoError::Fail, crate::group::records::decode_batch, count)
        .await
        .unwrap();
    assert_eq!(times.len(), key_count);
    let once = times.values().filter(|times| **times < 2).count();
    assert_eq!(once, 0, "keys with a single copy, out of {key_count}");
}

pub(super) async fn commit_many(runtime: &Rc<GroupRuntime>, partitions: i32, offset: i64) {
    let partition = |partition_index| OffsetCommitRequestPartition {
        partition_index,
        committed_offset: offset,
        ..Default::default()
    };
    let partitions = (0..partitions).map(partition).collect();
    let topic = OffsetCommitRequestTopic { name: "t".into(), partitions, ..Default::default() };
    let request = OffsetCommitRequest {
        group_id: "g".into(),
        generation_id_or_member_epoch: -1,
        topics: vec![topic],
        ..Default::default()
    };
    let caller = Caller { api_version: 9, ..Caller::default() };
    runtime.call(|coordinator, token, now| coordinator.commit(&caller, &request, token, now)).await.unwrap();
}

#[test]
fn large_group_is_not_rewritten_on_every_start_and_log_is_trimmed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let run = move || async move {
        let partition = partitions_with(StoreOptions::new(&path, 0), 1).await.remove(0);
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
        let append_group = async |times: usize| {
            for _ in 0..times {
                append(&partition, batch_now(&mut &group[..], 0).unwrap()).await;
            }
        };
        let restart = async || {
            let runtime = open(&partition).await;
            // The snapshot condition is checked when an append becomes durable.
            commit(&runtime, &"h".into(), "t".into()).await;
            while runtime.with_coordinator(|coordinator, _| coordinator.growth.running).unwrap() {
                reactor::sleep(Duration::from_millis(1)).await;
            }
            runtime.stop();
        };
        append_group(4).await;
        for _ in 0..3 {
            restart().await;
        }
        assert_eq!(partition.log.end_offset().0, 4 + 3, "four group records and one offset per start");
        append_group(3).await;
        let end = partition.log.end_offset().0;
        restart().await;
        assert_eq!(
            partition.log_start_offset(),
            end + 1,
            "the log should start at the first of two snapshots"
        );
        assert_two_copies_of_each_key(&partition, 2).await;
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn runtime_stops_on_leadership_loss_and_successor_waits_for_commit() {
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
        let response = first
            .submit(|coordinator, token, now| coordinator.commit(&caller, &request, token, now))
            .unwrap();
        while partition.bounds().flushed == partition.bounds().high_watermark {
            reactor::sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(topics(&first, &group), ["committed"]);
        partition.set_leadership(Leadership { role: Role::Leader, epoch: LeaderEpoch(1) });
        first.stop();
        let Ok(Reply::OffsetCommit(rejected)) = response.await else { panic!("no OffsetCommit response") };
        assert_eq!(rejected.topics[0].partitions[0].error_code, ErrorCode::NotCoordinator.code());

        let shared = Shared::new(GroupPolicy::default(), 1 << 30, None);
        shared.on_listening();
        let next = GroupRuntime::start(partition.clone(), shared, None);
        let early = reactor::timeout(Duration::from_millis(200), wait_until_serving(&next)).await;
        assert!(early.is_err(), "the runtime served uncommitted state");
        partition.advance_high_watermark(partition.bounds().flushed);
        wait_until_serving(&next).await;
        assert_eq!(topics(&next, &group), ["committed", "waiting"]);
    };
    Builder::new("test").run(run).unwrap();
}

#[test]
fn offset_corrupted_after_first_read_is_not_loaded() {
    // A distinctive value, so that the test can find its record in the segment file.
    const SENTINEL_OFFSET: i64 = 0x0012_3456_789a;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_path_buf();
    let write = async move {
        let runtime = open(&partitions(&path, 1).await[0]).await;
        for offset in [1, SENTINEL_OFFSET, 3] {
            commit_many(&runtime, 2, offset).await;
        }
    };
    Builder::new("test").run(|| write).unwrap();
    let path = dir.path().to_path_buf();
    let corrupt = async move {
        write_back(&path, 1).await;
        let partition = partitions(&path, 1).await.remove(0);
        let read = async || {
            let stats =
                load::read(&partition.log, load::OnIoError::Fail, crate::group::records::decode_batch, drop)
                    .await
                    .unwrap();
            (stats.records, stats.is_corrupt)
        };
        assert_eq!(read().await, (6, false));
        let list_dir = |dir| std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        let mut files = list_dir(path.join("topics")).flat_map(list_dir);
        let segment = files.find(|file| file.extension().is_some_and(|it| it == "log")).unwrap();
        let mut bytes = std::fs::read(&segment).unwrap();
        let at = bytes.windows(8).position(|it| it == SENTINEL_OFFSET.to_be_bytes()).unwrap();
        bytes[at + 5] ^= 1;
        std::fs::write(segment, bytes).unwrap();
        assert_eq!(read().await, (4, true));
    };
    Builder::new("test").run(|| corrupt).unwrap();
}
