//! Tests of loading, snapshots and unloading.

use std::sync::Arc;

use wire::kafka::ErrorCode;

use super::world::{Join, LogMode, World};
use crate::{GroupPolicy, Record, Reply};

/// Returns the records of a full snapshot, taken in parts of `weight_max`.
pub(super) fn snapshot(world: &World, weight_max: u64) -> Vec<Record> {
    let mut records = Vec::new();
    let mut after = None;
    loop {
        let part = world.coordinator.snapshot(after.as_ref(), weight_max, None);
        records.extend(part.records);
        match part.next {
            Some(next) => after = Some(next),
            None => return records,
        }
    }
}

#[test]
fn reload_restores_stable_group_and_restarts_sessions() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(2);
    world.advance_time(9_000);
    world.reload();
    world.advance_time(9_000);
    assert_eq!(world.state(), "Stable");
    assert_eq!(world.heartbeat(generation, &ids[0]), ErrorCode::None);
    let token = world.sync(generation, &ids[1], &[]);
    assert_eq!(world.sync_response(token).assignment, ids[1].as_bytes());
    world.advance_time(1_000);
    assert_eq!(
        world.heartbeat(generation, &ids[1]),
        ErrorCode::UnknownMemberId,
        "the member without heartbeats should have expired"
    );
}

#[test]
fn reload_drops_generation_without_durable_assignment() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(1);
    let response = world.join_now(&Join::new(&ids[0]));
    assert_eq!(response.generation_id, generation + 1);
    world.reload();
    assert_eq!(world.heartbeat(generation + 1, &ids[0]), ErrorCode::IllegalGeneration);
    assert_eq!(world.heartbeat(generation, &ids[0]), ErrorCode::None);
}

#[test]
fn group_above_size_limit_rebalances_on_load() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(3);
    let log = world.log.clone();
    let policy = GroupPolicy { members_max: 2, initial_rebalance_delay_ms: 0, ..GroupPolicy::default() };
    let mut world = World::with(policy);
    world.log = log;
    world.reload();
    assert_eq!(world.state(), "PreparingRebalance");
    let (first, second) = (world.join(&Join::new(&ids[0])), world.join(&Join::new(&ids[1])));
    let third = world.join_now(&Join::new(&ids[2]));
    assert_eq!(third.error_code, ErrorCode::GroupMaxSizeReached.code());
    assert_eq!(world.join_response(first).generation_id, generation + 1);
    assert_eq!(world.join_response(second).generation_id, generation + 1);
}

#[test]
fn snapshot_restores_same_state_as_log() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(2);
    for offset in 0..100 {
        world.commit(generation, &ids[0], offset);
    }
    let records = snapshot(&world, 1);
    assert_eq!(records.iter().map(Record::weight).sum::<u64>(), world.coordinator.live_weight());
    world.log = records;
    world.reload();
    assert_eq!((world.state(), world.offset()), ("Stable".to_owned(), 99));
    assert_eq!(world.heartbeat(generation, &ids[1]), ErrorCode::None);
}

#[test]
fn snapshot_splits_large_group_into_parts() {
    let mut world = World::new();
    world.commit_many("f", 10);
    world.commit_many("g", 2_500);
    world.commit_many("h", 10);
    world.mode = LogMode::Held;
    let mut request = World::commit_request(-1, "", 77);
    request.topics[0].partitions[0].partition_index = 2_000;
    world.commit_with(9, &request);
    let (mut records, mut after, mut parts) = (Vec::new(), None, 0);
    loop {
        let part = world.coordinator.snapshot(after.as_ref(), 100, None);
        assert!(part.records.len() <= 101, "{}", part.records.len());
        records.extend(part.records);
        parts += 1;
        after = part.next;
        if after.is_none() {
            break;
        }
    }
    assert!(parts >= 25, "{parts}");
    assert_eq!(records.len(), 2_520);
    world.log = records;
    world.reload();
    assert_eq!(world.coordinator.live_weight(), 2_523);
    assert_eq!(world.offset_in("g", 2_000), 77);
    assert_eq!((world.offset_in("g", 2_499), world.offset_in("h", 9)), (5, 5));
}

#[test]
fn snapshot_part_ends_after_large_record() {
    let mut world = World::new();
    let response = world.join_now(&Join::new("").instance("i"));
    let large = "x".repeat(1 << 20);
    let sync_token =
        world.sync(response.generation_id, &response.member_id, &[(&response.member_id, &large)]);
    assert_eq!(world.sync_response(sync_token).error_code, 0);
    world.commit_many("h", 10);
    let part = world.coordinator.snapshot(None, 100, None);
    assert_eq!(part.records.len(), 1);
    assert_eq!(world.coordinator.snapshot(part.next.as_ref(), 100, None).records.len(), 10);
}

#[test]
fn snapshot_includes_staged_records() {
    let mut world = World::new();
    world.commit(-1, "", 1);
    world.mode = LogMode::Held;
    world.commit_with(9, &World::commit_request(-1, "", 2));
    world.log = snapshot(&world, 100);
    world.reload();
    assert_eq!(world.offset(), 2, "the staged commit must survive trimming of the log before the snapshot");
}

#[test]
fn truncated_snapshot_never_restores_old_values() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(1);
    world.commit(generation, &ids[0], 1);
    world.mode = LogMode::Held;
    world.commit_with(9, &World::commit_request(generation, &ids[0], 2));
    world.join_now(&Join::new(&ids[0]));
    world.sync(generation + 1, &ids[0], &[(&ids[0], "all")]);
    let before: Vec<Record> =
        world.log.iter().chain(world.held.iter().flat_map(|append| &*append.records)).cloned().collect();
    let part = snapshot(&world, 100);
    assert!(!part.is_empty());
    for len in 0..=part.len() {
        world.log = before.iter().chain(&part[..len]).cloned().collect();
        world.reload();
        let heartbeat_code = world.heartbeat(generation + 1, &ids[0]);
        assert_eq!((world.offset(), heartbeat_code), (2, ErrorCode::None), "{len} of {}", part.len());
    }
}

#[test]
fn snapshot_excludes_unstaged_and_failed_appends() {
    let mut world = World::new();
    world.commit(-1, "", 1);
    world.mode = LogMode::Held;
    world.commit_with(9, &World::commit_request(-1, "", 2));
    world.commit_with(9, &World::commit_request(-1, "", 3));
    let (first, second) = (world.held[0].id, world.held[1].id);
    let snapshot_offset = |world: &World, unstaged| {
        let part = world.coordinator.snapshot(None, 100, unstaged);
        let [Record::Offset(_, Some(value))] = &*part.records else {
            panic!("expected one offset record: {part:?}")
        };
        value.offset
    };
    let all = [Some(first), Some(second), None].map(|unstaged| snapshot_offset(&world, unstaged));
    assert_eq!(all, [1, 2, 3]);
    let outputs = world.coordinator.append_finished(second, Err(ErrorCode::KafkaStorageError), world.now);
    assert!(outputs.replies.is_empty(), "the result must wait for the earlier append");
    assert_eq!(snapshot_offset(&world, None), 2);
}

#[test]
fn log_growth_requests_a_single_snapshot() {
    let mut world = World::new();
    let mut offset = 0;
    while !world.coordinator.wants_snapshot() {
        world.commit(-1, "", offset);
        offset += 1;
        assert!(offset <= 5_000);
    }
    world.coordinator.begin_snapshot();
    world.commit(-1, "", offset);
    assert!(!world.coordinator.wants_snapshot());
    world.coordinator.finish_snapshot(None);
    assert!(!world.coordinator.wants_snapshot());
}

#[test]
fn unload_fails_parked_requests_with_not_coordinator() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(2);
    let join_token = world.join(&Join::new(&ids[0]));
    world.mode = LogMode::Held;
    let commit_token = world.commit_with(9, &World::commit_request(generation, &ids[1], 2));
    let late = world.held.front().unwrap().id;
    let outputs = world.coordinator.unload(ErrorCode::NotCoordinator);
    assert!(outputs.appends.is_empty());
    world.held.clear();
    world.process_outputs(outputs);
    let not_coordinator = ErrorCode::NotCoordinator.code();
    assert_eq!(world.join_response(join_token).error_code, not_coordinator);
    assert_eq!(world.commit_response(commit_token).topics[0].partitions[0].error_code, not_coordinator);
    assert!(world.waiting.is_empty());
    assert_eq!(world.coordinator.next_deadline(), None);
    let outputs = world.coordinator.append_finished(late, Ok(()), world.now);
    assert!(outputs.replies.is_empty(), "a result after the unload should be ignored");
    let sync_token = world.sync(generation, &ids[0], &[]);
    assert!(
        matches!(world.replies.remove(&sync_token), Some(Reply::Sync(response)) if response.error_code != 0)
    );
}

#[test]
fn load_drops_invalid_members() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(2);
    let Some(Record::Group(id, Some(value))) = world.log.last().cloned() else {
        panic!("expected a group record")
    };
    let mut value = Arc::unwrap_or_clone(value);
    let (first, mut second) = (value.members[0].clone(), value.members[1].clone());
    second.member_id = "".into();
    value.members.extend([first, second]);
    world.log.push(Record::Group(id.clone(), Some(Arc::new(value.clone()))));
    world.reload();
    assert_eq!(world.state(), "Stable");
    assert!(ids.iter().all(|id| world.heartbeat(generation, id) == ErrorCode::None));
    value.protocol = None;
    world.log.push(Record::Group(id, Some(Arc::new(value))));
    world.reload();
    assert_eq!(world.state(), "Empty");
    world.stable_group(1);
}
