//! Tests of `SyncGroup`.

use wire::kafka::ErrorCode;

use super::world::{Join, LogMode, World};

/// Creates a two-member group in `CompletingRebalance`. Returns the leader, the follower and the generation.
fn completing_rebalance(world: &mut World) -> (String, String, i32) {
    let (ids, _) = world.stable_group(2);
    let (leader, follower) = (world.join(&Join::new(&ids[0])), world.join(&Join::new(&ids[1])));
    let (leader, follower) = (world.join_response(leader), world.join_response(follower));
    assert_eq!(leader.leader, leader.member_id);
    (leader.member_id.to_string(), follower.member_id.to_string(), leader.generation_id)
}

#[test]
fn followers_wait_for_leader_and_get_own_assignment() {
    let mut world = World::new();
    let (leader, follower, generation) = completing_rebalance(&mut world);
    let follower_sync = world.sync(generation, &follower, &[]);
    assert!(!world.replies.contains_key(&follower_sync));
    let leader_sync = world.sync(generation, &leader, &[(&leader, "L"), (&follower, "F")]);
    let (leader_sync, follower_sync) = (world.sync_response(leader_sync), world.sync_response(follower_sync));
    assert_eq!((leader_sync.error_code, &leader_sync.assignment[..]), (0, &b"L"[..]));
    assert_eq!((follower_sync.error_code, &follower_sync.assignment[..]), (0, &b"F"[..]));
    assert_eq!(follower_sync.protocol_name.as_deref(), Some("range"));
    assert_eq!(follower_sync.protocol_type.as_deref(), Some("consumer"));
    assert_eq!(world.state(), "Stable");
    let late = world.sync(generation, &follower, &[]);
    assert_eq!(
        &world.sync_response(late).assignment[..],
        b"F",
        "a repeated SyncGroup should return the same assignment"
    );
}

#[test]
fn sync_waits_for_durable_assignment() {
    let mut world = World::new();
    let (leader, follower, generation) = completing_rebalance(&mut world);
    world.mode = LogMode::Held;
    let follower_sync = world.sync(generation, &follower, &[]);
    let leader_sync = world.sync(generation, &leader, &[(&follower, "F")]);
    assert!(world.replies.is_empty());
    assert_eq!(world.state(), "CompletingRebalance");
    world.release();
    assert!(world.sync_response(leader_sync).assignment.is_empty(), "the leader assigned nothing to itself");
    assert_eq!(&world.sync_response(follower_sync).assignment[..], b"F");
}

#[test]
fn assignment_waits_for_earlier_group_record() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(1);
    world.mode = LogMode::Held;
    world.leave(5, &[(&ids[0], None)]);
    assert_eq!(world.state(), "Empty");
    let (leader, join_token) = world.join_new_member(&Join::new(""));
    let next = world.join_response(join_token).generation_id;
    assert!(next > generation);
    let sync_token = world.sync(next, &leader, &[(&leader, "L")]);
    assert_eq!(world.held.len(), 1);
    let again = world.sync(next, &leader, &[(&leader, "M")]);
    assert_eq!(world.sync_response(sync_token).error_code, ErrorCode::RebalanceInProgress.code());
    world.release();
    assert_eq!(&world.sync_response(again).assignment[..], b"L", "the leader's first assignment should win");
    world.reload();
    assert_eq!(world.heartbeat(next, &leader), ErrorCode::None);
}

#[test]
fn rebalance_during_assignment_write_fails_parked_syncs() {
    let mut world = World::new();
    let (leader, follower, generation) = completing_rebalance(&mut world);
    world.mode = LogMode::Held;
    let follower_sync = world.sync(generation, &follower, &[]);
    let leader_sync = world.sync(generation, &leader, &[(&follower, "F")]);
    world.join_new_member(&Join::new(""));
    assert_eq!(world.sync_response(follower_sync).error_code, ErrorCode::RebalanceInProgress.code());
    assert_eq!(world.sync_response(leader_sync).error_code, ErrorCode::RebalanceInProgress.code());
    world.release();
    assert_eq!(world.state(), "PreparingRebalance", "the stale assignment should have no effect");
}

#[test]
fn failed_assignment_write_triggers_rebalance() {
    let mut world = World::new();
    let (leader, follower, generation) = completing_rebalance(&mut world);
    world.mode = LogMode::Held;
    let follower_sync = world.sync(generation, &follower, &[]);
    let leader_sync = world.sync(generation, &leader, &[(&follower, "F")]);
    world.fail(ErrorCode::KafkaStorageError);
    assert_eq!(world.sync_response(follower_sync).error_code, ErrorCode::CoordinatorNotAvailable.code());
    assert_eq!(world.sync_response(leader_sync).error_code, ErrorCode::CoordinatorNotAvailable.code());
    assert_eq!(world.state(), "PreparingRebalance");
}

#[test]
fn duplicate_leader_sync_keeps_first_assignment() {
    let mut world = World::new();
    let (leader, follower, generation) = completing_rebalance(&mut world);
    world.mode = LogMode::Held;
    let first = world.sync(generation, &leader, &[(&follower, "first")]);
    let second = world.sync(generation, &leader, &[(&follower, "second")]);
    assert_eq!(world.sync_response(first).error_code, ErrorCode::RebalanceInProgress.code());
    assert_eq!(world.held.len(), 1);
    world.release();
    assert_eq!(world.sync_response(second).error_code, 0);
    let follower = world.sync(generation, &follower, &[]);
    assert_eq!(&world.sync_response(follower).assignment[..], b"first");
}

#[test]
fn invalid_syncs_get_kafka_error_codes() {
    let mut world = World::new();
    let no_group = world.sync(1, "who", &[]);
    assert_eq!(world.sync_response(no_group).error_code, ErrorCode::UnknownMemberId.code());
    let (ids, generation) = world.stable_group(1);
    let mut code = |request: &wire::kafka::sync_group::SyncGroupRequest| {
        let token = world.sync_with(request);
        ErrorCode::from_code(world.sync_response(token).error_code).unwrap()
    };
    let good = World::sync_request(generation, &ids[0], &[]);
    assert_eq!(code(&good), ErrorCode::None);
    let mut request = good.clone();
    request.group_id = "".into();
    assert_eq!(code(&request), ErrorCode::InvalidGroupId);
    let mut request = good.clone();
    request.generation_id += 1;
    assert_eq!(code(&request), ErrorCode::IllegalGeneration);
    let mut request = good.clone();
    request.member_id = "who".into();
    assert_eq!(code(&request), ErrorCode::UnknownMemberId);
    let mut request = good.clone();
    request.group_instance_id = Some("unknown".into());
    assert_eq!(code(&request), ErrorCode::UnknownMemberId);
    let mut request = good.clone();
    request.protocol_name = Some("sticky".into());
    assert_eq!(code(&request), ErrorCode::InconsistentGroupProtocol);
    let mut request = good.clone();
    request.protocol_type = None;
    assert_eq!(code(&request), ErrorCode::InconsistentGroupProtocol);
}

#[test]
fn sync_while_preparing_rebalance_is_rejected() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(2);
    world.join(&Join::new(&ids[0]));
    let token = world.sync(generation, &ids[1], &[]);
    assert_eq!(world.sync_response(token).error_code, ErrorCode::RebalanceInProgress.code());
}

#[test]
fn member_that_never_syncs_is_removed_after_rebalance_timeout() {
    let mut world = World::new();
    let (leader, follower, generation) = completing_rebalance(&mut world);
    let leader_sync = world.sync(generation, &leader, &[(&leader, "L")]);
    assert_eq!(world.sync_response(leader_sync).error_code, 0);
    for _ in 0..59 {
        world.advance_time(1_000);
        assert_eq!(world.heartbeat(generation, &leader), ErrorCode::None);
        assert_eq!(world.heartbeat(generation, &follower), ErrorCode::None);
    }
    world.advance_time(1_000);
    assert_eq!(world.state(), "PreparingRebalance");
    assert_eq!(world.heartbeat(generation, &leader), ErrorCode::RebalanceInProgress);
    assert_eq!(world.heartbeat(generation, &follower), ErrorCode::UnknownMemberId);
}

#[test]
fn member_with_parked_sync_does_not_time_out() {
    let mut world = World::new();
    let (leader, follower, generation) = completing_rebalance(&mut world);
    let follower_sync = world.sync(generation, &follower, &[]);
    for _ in 0..30 {
        world.advance_time(1_000);
        assert_eq!(world.heartbeat(generation, &leader), ErrorCode::None);
    }
    let leader_sync = world.sync(generation, &leader, &[(&follower, "F")]);
    assert_eq!(world.sync_response(leader_sync).error_code, 0);
    assert_eq!(&world.sync_response(follower_sync).assignment[..], b"F");
    world.advance_time(9_000);
    assert_eq!(
        world.heartbeat(generation, &follower),
        ErrorCode::None,
        "the session should restart with the SyncGroup response"
    );
    world.advance_time(10_001);
    assert_eq!(world.heartbeat(generation, &follower), ErrorCode::UnknownMemberId);
}
