//! Tests of `DescribeGroups`, `ListGroups`, `DeleteGroups` and `OffsetDelete`.

use wire::kafka::describe_groups::DescribedGroupMember;
use wire::kafka::list_groups::ListGroupsRequest;
use wire::kafka::{ErrorCode, Str};

use super::world::{Join, LogMode, World};
use crate::limits::OFFSETS_PER_YIELD;
use crate::{Caller, PERMANENT, Reply, partition_for};

fn delete(world: &mut World, names: &[&str]) -> u64 {
    let token = world.token();
    let names: Vec<Str> = names.iter().map(|name| Str::from(*name)).collect();
    let outputs = world.coordinator.delete_groups(&Caller::default(), &names, token, world.now);
    world.process_outputs(outputs);
    token
}

fn delete_results(world: &mut World, token: u64) -> Vec<ErrorCode> {
    match world.replies.remove(&token) {
        Some(Reply::DeleteGroups(results)) => {
            results.iter().map(|result| ErrorCode::from_code(result.error_code).unwrap()).collect()
        }
        other => panic!("expected a DeleteGroups response, got {other:?}"),
    }
}

fn set_external_members(world: &mut World, count: usize) -> Result<(), ErrorCode> {
    let members = vec![DescribedGroupMember::default(); count];
    world.coordinator.set_external_members(&Caller::default(), &"g".into(), "rocketmq", members, world.now)
}

#[test]
fn external_members_protect_their_group() {
    let mut world = World::new();
    set_external_members(&mut world, 2).unwrap();
    let listed = &world.coordinator.list(&ListGroupsRequest::default())[0];
    assert_eq!((&*listed.group_state, &*listed.protocol_type), ("Stable", "rocketmq"));
    assert_eq!(world.coordinator.describe(6, &"g".into()).members.len(), 2);

    let (token, request) = (world.token(), World::commit_request(-1, "", 7));
    let outputs = world.coordinator.commit_external(&Caller::default(), &request, token, world.now);
    world.process_outputs(outputs);
    assert_eq!(world.commit(-1, "", 9), ErrorCode::UnknownMemberId);
    assert_eq!(world.join_now(&Join::new("")).error_code, ErrorCode::InconsistentGroupProtocol.code());
    let token = delete(&mut world, &["g"]);
    assert_eq!(delete_results(&mut world, token), [ErrorCode::NonEmptyGroup]);
    world.advance_time(8 * 24 * 3_600_000);
    assert_eq!(world.offset(), 7);

    set_external_members(&mut world, 0).unwrap();
    assert_eq!(world.state(), "Empty");
    assert_eq!(world.commit(-1, "", 9), ErrorCode::None);
}

#[test]
fn permanent_offset_expires_only_after_a_kafka_member_has_replaced_it() {
    let (mut world, eight_days_ms) = (World::new(), 8 * 24 * 3_600_000);
    let mut request = World::commit_request(-1, "", 7);
    request.retention_time_ms = PERMANENT;
    world.commit_with(9, &request);
    world.reload();
    assert_eq!(world.commit(-1, "", 3), ErrorCode::None, "a reset");
    world.advance_time(eight_days_ms);
    assert_eq!(world.offset(), 3);
    let listed = &world.coordinator.list(&ListGroupsRequest::default())[0];
    assert_eq!((&*listed.group_state, &*listed.protocol_type), ("Empty", "rocketmq"));

    let (ids, generation) = world.stable_group(1);
    assert_eq!(world.commit(generation, &ids[0], 9), ErrorCode::None);
    world.advance_time(eight_days_ms);
    assert_eq!(world.offset(), -1);
}

#[test]
fn external_members_need_a_group_without_kafka_members() {
    let mut world = World::new();
    set_external_members(&mut world, 1).unwrap();
    set_external_members(&mut world, 0).unwrap();
    assert_eq!(world.coordinator.group_count(), 0);
    world.stable_group(1);
    assert_eq!(set_external_members(&mut world, 1), Err(ErrorCode::InconsistentGroupProtocol));
}

#[test]
fn describe_includes_metadata_only_when_stable() {
    let mut world = World::new();
    let (ids, _) = world.stable_group(1);
    let group = world.coordinator.describe(6, &"g".into());
    assert_eq!(
        (&*group.group_state, &*group.protocol_type, &*group.protocol_data),
        ("Stable", "consumer", "range")
    );
    let member = &group.members[0];
    assert_eq!((&*member.client_id, &*member.client_host), ("c", "/127.0.0.1"));
    assert_eq!(
        (&member.member_metadata[..], &member.member_assignment[..]),
        (&b"meta"[..], ids[0].as_bytes().as_ref())
    );
    world.join(&Join::new(&ids[0]));
    let group = world.coordinator.describe(6, &"g".into());
    assert_eq!((&*group.group_state, &*group.protocol_data), ("CompletingRebalance", ""));
    assert!(group.members[0].member_metadata.is_empty());
}

#[test]
fn unknown_group_is_dead_and_not_found_since_v6() {
    let world = World::new();
    let group = world.coordinator.describe(5, &"x".into());
    assert_eq!((group.error_code, &*group.group_state, group.error_message), (0, "Dead", None));
    let group = world.coordinator.describe(6, &"x".into());
    assert_eq!((group.error_code, &*group.group_state), (ErrorCode::GroupIdNotFound.code(), "Dead"));
    assert_eq!(group.error_message.as_deref(), Some("Group x not found."));
}

#[test]
fn list_filters_by_state_and_type() {
    let mut world = World::new();
    world.stable_group(1);
    let list = |states: &[&str], types: &[&str]| {
        let request = ListGroupsRequest {
            states_filter: states.iter().map(|name| Str::from(*name)).collect(),
            types_filter: types.iter().map(|name| Str::from(*name)).collect(),
        };
        world.coordinator.list(&request).len()
    };
    assert_eq!(list(&[], &[]), 1);
    assert_eq!(list(&["stable"], &["Classic"]), 1);
    assert_eq!(list(&["Empty"], &[]), 0);
    assert_eq!(list(&[], &["consumer"]), 0);
    let listed = world.coordinator.list(&ListGroupsRequest::default());
    assert_eq!((&*listed[0].protocol_type, &*listed[0].group_type), ("consumer", "classic"));
}

#[test]
fn delete_requires_empty_group_and_removes_offsets() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(1);
    world.commit(generation, &ids[0], 7);
    let token = delete(&mut world, &["g", "x"]);
    assert_eq!(delete_results(&mut world, token), [ErrorCode::NonEmptyGroup, ErrorCode::GroupIdNotFound]);
    world.leave(5, &[(&ids[0], None)]);
    let token = delete(&mut world, &["g"]);
    assert_eq!(delete_results(&mut world, token), [ErrorCode::None]);
    assert_eq!((world.state(), world.offset()), ("Dead".to_owned(), -1));
    world.reload();
    assert_eq!((world.state(), world.offset()), ("Dead".to_owned(), -1));
    let (_, token) = world.join_new_member(&Join::new(""));
    assert_eq!(
        world.join_response(token).generation_id,
        1,
        "a recreated group starts at the first generation"
    );
}

#[test]
fn group_is_unavailable_during_deletion_and_survives_failure() {
    let mut world = World::new();
    world.commit(-1, "", 7);
    world.mode = LogMode::Held;
    let token = delete(&mut world, &["g"]);
    let join = world.join_now(&Join::new(""));
    assert_eq!(join.error_code, ErrorCode::CoordinatorNotAvailable.code());
    assert_eq!(world.commit(-1, "", 8), ErrorCode::CoordinatorNotAvailable);
    world.fail(ErrorCode::KafkaStorageError);
    assert_eq!(delete_results(&mut world, token), [ErrorCode::CoordinatorNotAvailable]);
    assert_eq!((world.state(), world.offset()), ("Empty".to_owned(), 7));
}

#[test]
fn delete_removes_in_flight_commit() {
    let mut world = World::new();
    world.commit(-1, "", 7);
    world.mode = LogMode::Held;
    let mut request = World::commit_request(-1, "", 8);
    request.topics[0].partitions[0].partition_index = 5;
    let commit = world.commit_with(9, &request);
    let token = delete(&mut world, &["g"]);
    world.release();
    world.commit_response(commit);
    assert_eq!(delete_results(&mut world, token), [ErrorCode::None]);
    assert_eq!(world.coordinator.live_weight(), 0);
    world.reload();
    assert_eq!(world.coordinator.live_weight(), 0, "the offset must not reappear after a reload");
}

#[test]
fn large_group_is_deleted_in_steps_with_one_response() {
    let mut world = World::new();
    world.commit_many("g", 5_000);
    world.commit_many("h", 1);
    world.mode = LogMode::Held;
    let token = delete(&mut world, &["g", "h"]);
    let mut steps = 0;
    while let Some(step) = world.held.front() {
        assert!(step.records.len() <= OFFSETS_PER_YIELD + 1);
        assert!(world.held.len() == 1 && world.replies.is_empty());
        assert_eq!(world.join_now(&Join::new("")).error_code, ErrorCode::CoordinatorNotAvailable.code());
        steps += 1;
        world.release_one();
    }
    assert_eq!(steps, 3);
    assert_eq!(delete_results(&mut world, token), [ErrorCode::None, ErrorCode::None]);
    assert_eq!(world.coordinator.live_weight(), 0);
    world.reload();
    assert_eq!(world.coordinator.live_weight(), 0);
}

#[test]
fn partly_deleted_group_keeps_remaining_offsets() {
    let mut world = World::new();
    world.commit_many("g", 5_000);
    world.mode = LogMode::Held;
    let token = delete(&mut world, &["g"]);
    world.release_one();
    world.fail(ErrorCode::KafkaStorageError);
    assert_eq!(delete_results(&mut world, token), [ErrorCode::CoordinatorNotAvailable]);
    let remaining = world.coordinator.live_weight();
    assert_eq!((world.state(), remaining), ("Empty".to_owned(), 3_001));
    world.mode = LogMode::Immediate;
    world.reload();
    assert_eq!(world.coordinator.live_weight(), remaining);
    let token = delete(&mut world, &["g"]);
    assert_eq!(delete_results(&mut world, token), [ErrorCode::None]);
}

#[test]
fn group_partition_matches_kafka() {
    // Java: Math.abs(name.hashCode()) % 50, and 0 for Integer.MIN_VALUE.
    assert_eq!(partition_for("", 50), 0);
    assert_eq!(partition_for("my-group", 50), 12);
    assert_eq!(partition_for("polygenelubricants", 50), 0);
    assert_eq!(partition_for("gruppe-ä-😀", 1_000), 450);
}

/// Deletes the offset of partition 0 of the topic in [`World::commit_request`].
fn delete_offset(world: &mut World) -> u64 {
    let (token, topic) = (world.token(), World::commit_request(-1, "", 0).topics[0].name.clone());
    let outputs =
        world.coordinator.delete_offsets(&Caller::default(), &"g".into(), &[(topic, 0)], token, world.now);
    world.process_outputs(outputs);
    token
}

#[test]
fn offset_delete_applies_when_durable_and_covers_in_flight_commit() {
    let mut world = World::new();
    world.mode = LogMode::Held;
    world.commit_with(8, &World::commit_request(-1, "", 7));
    let token = delete_offset(&mut world);
    world.release_one();
    assert_eq!((world.offset(), world.replies.get(&token)), (7, None));
    world.release();
    assert_eq!(world.replies[&token], Reply::OffsetDelete(Ok(vec![ErrorCode::None])));
    assert_eq!(world.offset(), -1);
    world.reload();
    assert_eq!(world.offset(), -1);
}

#[test]
fn offset_survives_failed_tombstone_append() {
    let mut world = World::new();
    world.commit(-1, "", 7);
    world.mode = LogMode::Held;
    let token = delete_offset(&mut world);
    world.fail(ErrorCode::KafkaStorageError);
    assert_eq!(world.replies[&token], Reply::OffsetDelete(Err(ErrorCode::CoordinatorNotAvailable)));
    assert_eq!(world.offset(), 7);
}
