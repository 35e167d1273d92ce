//! Tests of `OffsetCommit`, `OffsetFetch`, offset expiration and deleted topics.

use futures_util::FutureExt as _;
use wire::kafka::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopic};
use wire::kafka::{ErrorCode, Uuid};

use super::world::{Join, LogMode, World, fetch, subscription};
use crate::limits::OFFSETS_PER_YIELD;
use crate::{fetch_groups, fetch_response, limits};

const DAY_MS: i64 = 24 * 60 * 60 * 1000;

#[test]
fn committed_offset_survives_reload() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(1);
    assert_eq!(world.offset(), -1);
    assert_eq!(world.commit(generation, &ids[0], 42), ErrorCode::None);
    assert_eq!(world.offset(), 42);
    world.reload();
    assert_eq!(world.offset(), 42);
}

#[test]
fn commit_is_acknowledged_and_visible_only_when_durable() {
    let mut world = World::new();
    world.commit(-1, "", 1);
    world.mode = LogMode::Held;
    let first = world.commit_with(9, &World::commit_request(-1, "", 2));
    let second = world.commit_with(9, &World::commit_request(-1, "", 3));
    assert_eq!((world.offset(), world.replies.len()), (1, 0));
    world.fail(ErrorCode::NotEnoughReplicas);
    let failed = world.commit_response(first);
    assert_eq!(failed.topics[0].partitions[0].error_code, ErrorCode::CoordinatorNotAvailable.code());
    assert_eq!(world.offset(), 1);
    world.release();
    assert_eq!(world.commit_response(second).topics[0].partitions[0].error_code, 0);
    assert_eq!(world.offset(), 3);
}

#[test]
fn out_of_order_results_apply_in_log_order() {
    let mut world = World::new();
    world.mode = LogMode::Held;
    let first = world.commit_with(9, &World::commit_request(-1, "", 1));
    let second = world.commit_with(9, &World::commit_request(-1, "", 2));
    let (a, b) = (world.held.pop_front().unwrap(), world.held.pop_front().unwrap());
    let outputs = world.coordinator.append_finished(b.id, Ok(()), world.now);
    assert!(outputs.replies.is_empty(), "the earlier append is not durable yet");
    let outputs = world.coordinator.append_finished(a.id, Ok(()), world.now);
    world.process_outputs(outputs);
    assert!(world.replies.contains_key(&first) && world.replies.contains_key(&second));
    assert_eq!(world.offset(), 2);
    let again = world.coordinator.append_finished(a.id, Ok(()), world.now);
    assert!(again.replies.is_empty() && again.appends.is_empty());
}

#[test]
fn commit_validates_member_and_generation() {
    let mut world = World::new();
    let token = world.commit_with(8, &World::commit_request(5, "m", 1));
    assert_eq!(
        world.commit_response(token).topics[0].partitions[0].error_code,
        ErrorCode::IllegalGeneration.code()
    );
    assert_eq!(world.commit(5, "m", 1), ErrorCode::GroupIdNotFound, "expected since version 9");
    assert_eq!(world.commit(-1, "", 1), ErrorCode::None, "creates an offset-only group");
    assert_eq!(world.commit(5, "m", 2), ErrorCode::UnknownMemberId);
    let (ids, generation) = world.stable_group(1);
    assert_eq!(
        world.commit(-1, "", 3),
        ErrorCode::UnknownMemberId,
        "anonymous commits require an empty group"
    );
    assert_eq!(world.commit(-1, &ids[0], 3), ErrorCode::IllegalGeneration);
    assert_eq!(world.commit(generation + 1, &ids[0], 3), ErrorCode::IllegalGeneration);
    assert_eq!(world.commit(generation, "who", 3), ErrorCode::UnknownMemberId);
    assert_eq!(world.commit(generation, &ids[0], 4), ErrorCode::None);
    world.join(&Join::new(&ids[0]));
    assert_eq!(world.state(), "CompletingRebalance");
    assert_eq!(world.commit(generation + 1, &ids[0], 5), ErrorCode::RebalanceInProgress);
    assert_eq!(world.offset(), 4);
}

#[test]
fn commit_restarts_session_timeout() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(1);
    for offset in 0..5 {
        world.advance_time(9_000);
        assert_eq!(world.commit(generation, &ids[0], offset), ErrorCode::None);
    }
}

#[test]
fn commit_with_old_generation_is_accepted_while_preparing_rebalance() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(2);
    world.join(&Join::new(&ids[0]));
    assert_eq!(world.state(), "PreparingRebalance");
    assert_eq!(world.commit(generation, &ids[1], 9), ErrorCode::None);
}

#[test]
fn oversized_metadata_fails_only_its_partition() {
    let mut world = World::new();
    let mut request = World::commit_request(-1, "", 1);
    let mut second = request.topics[0].partitions[0].clone();
    second.partition_index = 1;
    second.committed_metadata = Some("x".repeat(4_097).into());
    request.topics[0].partitions.push(second);
    let token = world.commit_with(9, &request);
    let codes: Vec<_> = world.commit_response(token).topics[0]
        .partitions
        .iter()
        .map(|partition| partition.error_code)
        .collect();
    assert_eq!(codes, [0, ErrorCode::OffsetMetadataTooLarge.code()]);
    assert_eq!(world.offset(), 1);
}

#[test]
fn fully_rejected_commit_creates_no_group() {
    let mut world = World::new();
    let mut request = World::commit_request(-1, "", 1);
    request.topics[0].partitions[0].committed_metadata = Some("x".repeat(4_097).into());
    let token = world.commit_with(9, &request);
    world.commit_response(token);
    assert_eq!(world.state(), "Dead");
}

#[test]
fn fetch_without_topics_returns_all_offsets() {
    let mut world = World::new();
    world.commit(-1, "", 7);
    let request = OffsetFetchRequestGroup { group_id: "g".into(), ..OffsetFetchRequestGroup::default() };
    let response = fetch(&world.coordinator, &request);
    assert_eq!(response.topics.len(), 1);
    let partition = &response.topics[0].partitions[0];
    assert_eq!((partition.committed_offset, partition.committed_leader_epoch), (7, 3));
    assert_eq!(partition.metadata.as_deref(), Some("note"));
    let request = OffsetFetchRequestGroup { group_id: "h".into(), ..OffsetFetchRequestGroup::default() };
    let response = fetch(&world.coordinator, &request);
    assert_eq!((response.error_code, response.topics.len()), (0, 0), "an unknown group has no offsets");
}

#[test]
fn fetch_before_v8_handles_a_single_group() {
    let mut world = World::new();
    world.commit(-1, "", 7);
    let topic = OffsetFetchRequestTopic { name: "t".into(), partition_indexes: vec![0, 1] };
    let request = OffsetFetchRequest {
        group_id: "g".into(),
        topics: Some(vec![topic]),
        ..OffsetFetchRequest::default()
    };
    let groups = fetch_groups(7, request);
    let fetched = groups.iter().map(|group| fetch(&world.coordinator, group)).collect();
    let response = fetch_response(7, fetched).now_or_never().unwrap();
    let offsets: Vec<_> =
        response.topics[0].partitions.iter().map(|partition| partition.committed_offset).collect();
    assert_eq!((response.error_code, offsets), (0, vec![7, -1]));
}

#[test]
fn fetch_with_new_topic_id_ignores_old_offset() {
    let mut world = World::new();
    let mut request = World::commit_request(-1, "", 7);
    request.topics[0].topic_id = Uuid([1; 16]);
    let token = world.commit_with(10, &request);
    world.commit_response(token);
    let fetch = |id| {
        let topic = wire::kafka::offset_fetch::OffsetFetchRequestTopics {
            name: "t".into(),
            topic_id: id,
            partition_indexes: vec![0],
        };
        let group = OffsetFetchRequestGroup {
            group_id: "g".into(),
            topics: Some(vec![topic]),
            ..OffsetFetchRequestGroup::default()
        };
        fetch(&world.coordinator, &group).topics[0].partitions[0].committed_offset
    };
    assert_eq!((fetch(Uuid([1; 16])), fetch(Uuid::ZERO), fetch(Uuid([2; 16]))), (7, 7, -1));
}

#[test]
fn offset_only_group_expires_from_last_commit() {
    let mut world = World::new();
    world.commit(-1, "", 7);
    world.advance_time(6 * DAY_MS);
    assert_eq!(world.offset(), 7);
    world.advance_time(DAY_MS + 600_000);
    assert_eq!(world.offset(), -1);
    assert_eq!(world.state(), "Dead", "the group should be deleted with its offsets");
    world.reload();
    assert_eq!(world.state(), "Dead");
}

#[test]
fn positions_of_redrives_and_functions_never_expire() {
    for group in ["t.corelane-redrive", "corelane-redrive.t", "paid.corelane-function"] {
        let mut world = World::new();
        let mut request = World::commit_request(-1, "", 7);
        request.group_id = group.into();
        let token = world.commit_with(9, &request);
        world.commit_response(token);
        world.advance_time(8 * DAY_MS);
        assert_eq!(world.offset_in(group, 0), 7);
    }
}

#[test]
fn offsets_expire_after_last_member_leaves() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(1);
    world.commit(generation, &ids[0], 7);
    world.advance_time(9_000);
    world.leave(5, &[(&ids[0], None)]);
    world.advance_time(7 * DAY_MS - 700_000);
    assert_eq!(world.offset(), 7);
    world.reload();
    world.advance_time(1_400_000);
    assert_eq!(world.offset(), -1, "a restart must not reset retention");
}

#[test]
fn commit_to_long_empty_group_gets_full_retention() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(1);
    world.commit(generation, &ids[0], 7);
    world.leave(5, &[(&ids[0], None)]);
    world.advance_time(7 * DAY_MS - 1_000_000);
    assert_eq!(world.commit(-1, "", 8), ErrorCode::None);
    world.reload();
    world.advance_time(7 * DAY_MS - 700_000);
    assert_eq!(world.offset(), 8);
    world.advance_time(1_400_000);
    assert_eq!(world.offset(), -1);
}

#[test]
fn subscribed_offsets_do_not_expire() {
    let mut world = World::new();
    let consumer =
        |id: &str, topics: &[&str]| Join::new(id).with_protocols(&[("range", &subscription(topics))]);
    let (id, token) = world.join_new_member(&consumer("", &["t"]));
    let mut generation = world.join_response(token).generation_id;
    let sync = world.sync(generation, &id, &[(&id, "A")]);
    world.sync_response(sync);
    world.commit(generation, &id, 7);
    let keep_alive = |world: &mut World, generation, ms: i64| {
        for _ in 0..=ms / 9_000 {
            world.advance_time(9_000);
            world.heartbeat(generation, &id);
        }
    };
    keep_alive(&mut world, generation, 8 * DAY_MS);
    assert_eq!(world.offset(), 7);
    generation = world.join_now(&consumer(&id, &["other"])).generation_id;
    let sync = world.sync(generation, &id, &[(&id, "A")]);
    world.sync_response(sync);
    keep_alive(&mut world, generation, 600_000);
    assert_eq!(world.offset(), -1, "an old offset of an unsubscribed topic should expire");
    assert_eq!(world.state(), "Stable");
}

#[test]
fn per_commit_retention_overrides_default() {
    let mut world = World::new();
    let mut request = World::commit_request(-1, "", 7);
    request.retention_time_ms = 1_000_000;
    let token = world.commit_with(4, &request);
    world.commit_response(token);
    world.advance_time(900_000);
    world.reload();
    assert_eq!(world.offset(), 7);
    world.advance_time(700_000);
    assert_eq!(world.offset(), -1);
}

#[test]
fn topic_deletion_keeps_offsets_of_recreated_topic() {
    let mut world = World::new();
    world.commit(-1, "", 7);
    let mut other = World::commit_request(-1, "", 8);
    other.topics[0].name = "u".into();
    other.topics[0].topic_id = Uuid([2; 16]);
    let token = world.commit_with(9, &other);
    world.commit_response(token);
    world.delete_topic("t", Uuid([1; 16]));
    world.delete_topic("u", Uuid([1; 16]));
    world.advance_time(0);
    assert_eq!(world.offset(), -1);
    let all = OffsetFetchRequestGroup { group_id: "g".into(), ..OffsetFetchRequestGroup::default() };
    let remaining = fetch(&world.coordinator, &all);
    assert_eq!(remaining.topics.len(), 1);
    assert_eq!(remaining.topics[0].name, "u");
}

#[test]
fn consecutive_topic_deletions_share_a_sweep() {
    let mut world = World::new();
    let mut sweeps = 0;
    for round in 0..100_u8 {
        // Each round uses a new topic with the same name, and its own group.
        let (group, id) = (format!("g{round}"), Uuid([1 + round; 16]));
        commit_to(&mut world, &group, id);
        world.delete_topic("t", id);
        world.advance_time(0);
        sweeps += usize::from(world.offset_in(&group, 0) == -1);
        assert!(round > 0 || sweeps == 1, "the first deletion should be swept immediately");
        world.advance_time(100);
    }
    assert_eq!(sweeps, 1, "only one sweep should run in 10 seconds");
    commit_to(&mut world, "successor", Uuid([200; 16]));
    world.advance_time(limits::DELETED_TOPIC_SWEEP_INTERVAL_MS);
    assert_eq!((world.coordinator.group_count(), world.offset_in("successor", 0)), (1, 5));
}

/// Commits an offset in topic `t` with the given topic ID.
fn commit_to(world: &mut World, group: &str, topic: Uuid) -> u64 {
    let mut request = World::commit_request(-1, "", 5);
    request.group_id = group.into();
    request.topics[0].topic_id = topic;
    world.commit_with(9, &request)
}

#[test]
fn offset_durable_after_topic_sweep_is_removed_by_next_sweep() {
    let mut world = World::new();
    let topic = Uuid([1; 16]);
    world.mode = LogMode::Held;
    commit_to(&mut world, "g", topic);
    world.delete_topic("t", topic);
    world.advance_time(1);
    world.mode = LogMode::Immediate;
    world.release();
    assert_eq!(world.offset(), 5);
    world.advance_time(limits::DELETED_TOPIC_SWEEP_INTERVAL_MS);
    assert_eq!((world.offset(), world.state()), (-1, "Dead".to_owned()));
}

#[test]
fn in_flight_commit_does_not_expire() {
    let mut world = World::new();
    world.commit(-1, "", 7);
    world.advance_time(8 * DAY_MS - 1_200_000 - DAY_MS);
    world.mode = LogMode::Held;
    let token = world.commit_with(9, &World::commit_request(-1, "", 8));
    world.advance_time(3_000_000);
    world.release();
    world.commit_response(token);
    assert_eq!(world.offset(), 8);
    world.reload();
    assert_eq!(world.offset(), 8);
}

#[test]
fn deleted_topic_sweep_retries_after_failed_append() {
    let mut world = World::new();
    world.commit(-1, "", 5);
    world.mode = LogMode::Held;
    world.delete_topic("t", Uuid::ZERO);
    let outputs = world.coordinator.tick(world.now);
    world.process_outputs(outputs);
    world.fail(ErrorCode::KafkaStorageError);
    assert_eq!(world.offset(), 5);
    world.mode = LogMode::Immediate;
    world.advance_time(limits::SWEEP_RETRY_MS);
    assert_eq!(world.offset(), -1);
}

#[test]
fn sweep_appends_one_bounded_step_at_a_time() {
    const GROUPS: usize = 3;
    const PARTITIONS: i32 = 5_000;
    let mut world = World::new();
    for group in 0..GROUPS {
        world.commit_many(&format!("g{group}"), PARTITIONS);
    }
    world.mode = LogMode::Held;
    world.delete_topic("t", Uuid::ZERO);
    let mut steps = 0;
    loop {
        world.advance_time(1);
        assert!(world.held.len() <= 1);
        let Some(step) = world.held.front() else { break };
        assert!(step.records.len() <= limits::SWEEP_OFFSETS_PER_STEP);
        steps += 1;
        world.release_one();
    }
    assert!(steps >= 8, "{steps}");
    assert_eq!(world.coordinator.live_weight(), 0);
    world.reload();
    assert_eq!(world.coordinator.live_weight(), 0);
}

#[test]
fn many_finished_appends_are_completed_in_steps() {
    const COMMITS: usize = 10_000;
    let mut world = World::new();
    world.mode = LogMode::Held;
    for offset in 0..COMMITS {
        world.commit_with(9, &World::commit_request(-1, "", offset as i64));
    }
    let mut ids: Vec<_> = world.held.drain(..).map(|append| append.id).collect();
    let first = ids.remove(0);
    for id in ids {
        let outputs = world.coordinator.append_finished(id, Ok(()), world.now);
        assert!(outputs.replies.is_empty());
    }
    let outputs = world.coordinator.append_finished(first, Ok(()), world.now);
    assert!(outputs.replies.len() <= OFFSETS_PER_YIELD, "{}", outputs.replies.len());
    world.process_outputs(outputs);
    assert_eq!((world.replies.len(), world.offset()), (COMMITS, COMMITS as i64 - 1));
}
