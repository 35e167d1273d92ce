//! Tests of static membership (KIP-345, KIP-814).

use reactor::resource::ClientKey;
use wire::kafka::{ErrorCode, Str};

use super::world::{Join, LogMode, World};
use crate::limits::LIGHT_ADDRESS_BYTES_PER_SECOND;
use crate::{GroupPolicy, Record, limits};

/// Creates a stable group with the static member `i`. Returns its member ID and the generation.
fn stable(world: &mut World) -> (Str, i32) {
    let response = world.join_now(&Join::new("").instance("i"));
    assert_eq!(response.error_code, 0);
    assert!(response.member_id.starts_with("i-"));
    let sync = world.sync(response.generation_id, &response.member_id, &[(&response.member_id, "A")]);
    assert_eq!(world.sync_response(sync).error_code, 0);
    (response.member_id, response.generation_id)
}

/// Sends `SyncGroup` as the static member `i` and returns the error code.
fn sync_as(world: &mut World, generation: i32, member: &str) -> ErrorCode {
    let mut request = World::sync_request(generation, member, &[]);
    request.group_instance_id = Some("i".into());
    let token = world.sync_with(&request);
    ErrorCode::from_code(world.sync_response(token).error_code).unwrap()
}

#[test]
fn static_rejoin_keeps_generation_and_assignment() {
    let mut world = World::new();
    let (old, generation) = stable(&mut world);
    let response = world.join_now(&Join::new("").instance("i"));
    assert_eq!((response.error_code, response.generation_id), (0, generation));
    assert_ne!(response.member_id, old);
    assert_eq!(response.leader, response.member_id);
    assert!(response.skip_assignment, "the leader should skip the assignment");
    assert_eq!(response.members.len(), 1);
    assert_eq!(world.state(), "Stable");
    let sync = world.sync(generation, &response.member_id, &[]);
    assert_eq!(&world.sync_response(sync).assignment[..], b"A");
    assert_eq!(world.heartbeat(generation, &old), ErrorCode::UnknownMemberId);
    world.reload();
    assert_eq!(world.heartbeat(generation, &response.member_id), ErrorCode::None);
}

#[test]
fn rejoining_static_leader_gets_old_leader_id_before_v9() {
    let mut world = World::new();
    let (old, generation) = stable(&mut world);
    let response = world.join_now(&Join::new("").instance("i").version(8));
    assert_eq!((response.error_code, response.generation_id), (0, generation));
    assert_eq!(response.leader, old);
    assert!(response.members.is_empty());
    assert!(!response.skip_assignment);
}

#[test]
fn old_member_id_is_fenced() {
    let mut world = World::new();
    let (old, generation) = stable(&mut world);
    world.join_now(&Join::new("").instance("i"));
    let fenced = world.join_now(&Join::new(&old).instance("i"));
    assert_eq!(fenced.error_code, ErrorCode::FencedInstanceId.code());
    let mut sync = World::sync_request(generation, &old, &[]);
    sync.group_instance_id = Some("i".into());
    let token = world.sync_with(&sync);
    assert_eq!(world.sync_response(token).error_code, ErrorCode::FencedInstanceId.code());
    let mut commit = World::commit_request(generation, &old, 5);
    commit.group_instance_id = Some("i".into());
    let token = world.commit_with(9, &commit);
    assert_eq!(
        world.commit_response(token).topics[0].partitions[0].error_code,
        ErrorCode::FencedInstanceId.code()
    );
    assert_eq!(
        world.leave(5, &[(&old, Some("i"))]).members[0].error_code,
        ErrorCode::FencedInstanceId.code()
    );
}

#[test]
fn static_rejoin_with_new_protocol_triggers_rebalance() {
    let mut world = World::new();
    let first =
        world.join_now(&Join::new("").instance("i").with_protocols(&[("range", b"1"), ("sticky", b"2")]));
    let sync = world.sync(first.generation_id, &first.member_id, &[(&first.member_id, "A")]);
    assert_eq!(world.sync_response(sync).error_code, 0);
    let response =
        world.join_now(&Join::new("").instance("i").with_protocols(&[("sticky", b"2"), ("range", b"1")]));
    assert_eq!((response.error_code, response.generation_id), (0, first.generation_id + 1));
    assert_eq!(response.protocol_name.as_deref(), Some("sticky"));
}

#[test]
fn duplicate_instance_id_fences_first_joiner() {
    let mut world = World::new();
    let (leader, _) = stable(&mut world);
    let first = world.join(&Join::new("").instance("j"));
    let second = world.join(&Join::new("").instance("j"));
    let fenced = world.join_response(first);
    assert_eq!(fenced.error_code, ErrorCode::FencedInstanceId.code());
    let response = world.join_now(&Join::new(&leader).instance("i"));
    assert_eq!(response.members.len(), 2);
    assert_eq!(world.join_response(second).generation_id, response.generation_id);
}

#[test]
fn static_rejoin_in_completing_rebalance_restarts_rebalance() {
    let mut world = World::new();
    let first = world.join_now(&Join::new("").instance("i"));
    let sync_token = world.sync(first.generation_id, "unknown", &[]);
    assert_eq!(world.sync_response(sync_token).error_code, ErrorCode::UnknownMemberId.code());
    let second = world.join_now(&Join::new("").instance("i"));
    assert_eq!(second.generation_id, first.generation_id + 1);
    assert_ne!(second.member_id, first.member_id);
}

#[test]
fn failed_write_reverts_static_member_id() {
    let mut world = World::new();
    let (old, generation) = stable(&mut world);
    world.mode = LogMode::Held;
    let token = world.join(&Join::new("").instance("i").with_protocols(&[("range", b"new")]));
    assert!(!world.replies.contains_key(&token));
    world.fail(ErrorCode::NotEnoughReplicas);
    let response = world.join_response(token);
    assert_eq!(response.error_code, ErrorCode::CoordinatorNotAvailable.code());
    assert_eq!(response.member_id, "");
    assert_eq!(world.heartbeat(generation, &old), ErrorCode::None);
    let described = world.coordinator.describe(6, &"g".into());
    assert_eq!(&described.members[0].member_metadata[..], b"meta");
}

#[test]
fn repeated_static_rejoins_keep_one_record_in_flight() {
    let mut world = World::new();
    let (_, generation) = stable(&mut world);
    let written = world.log.len();
    world.mode = LogMode::Held;
    let tokens: Vec<_> = (0..100).map(|_| world.join(&Join::new("").instance("i"))).collect();
    assert_eq!(world.held.len(), 1);
    world.release();
    assert_eq!(world.log.len(), written + 2, "one record for the first rejoin and one for all the others");
    let responses: Vec<_> = tokens.into_iter().map(|token| world.join_response(token)).collect();
    let (last, others) = responses.split_last().unwrap();
    assert!(others.iter().all(|response| response.error_code == ErrorCode::FencedInstanceId.code()));
    assert_eq!((last.error_code, last.generation_id), (0, generation));
    world.reload();
    assert_eq!(world.heartbeat(generation, &last.member_id), ErrorCode::None);
}

#[test]
fn rejoin_during_write_waits_for_next_record() {
    let mut world = World::new();
    let (leader, _) = stable(&mut world);
    let join_token = world.join(&Join::new("").instance("j"));
    let generation = world.join_now(&Join::new(&leader).instance("i")).generation_id;
    let other = world.join_response(join_token).member_id;
    let sync_token = world.sync(generation, &leader, &[(&leader, "I"), (&other, "J")]);
    assert_eq!(world.sync_response(sync_token).error_code, 0);
    world.mode = LogMode::Held;
    let first = world.join(&Join::new("").instance("i"));
    let second = world.join(&Join::new("").instance("j"));
    let third = world.join(&Join::new("").instance("i"));
    assert_eq!(world.join_response(first).error_code, ErrorCode::FencedInstanceId.code());
    // The first write fails. The next record holds the current IDs of both members.
    world.fail(ErrorCode::NotEnoughReplicas);
    assert!(world.replies.is_empty());
    assert_eq!(world.held.len(), 1);
    world.fail(ErrorCode::NotEnoughReplicas);
    for token in [second, third] {
        assert_eq!(world.join_response(token).error_code, ErrorCode::CoordinatorNotAvailable.code());
    }
    assert_eq!(
        world.heartbeat(generation, &leader),
        ErrorCode::None,
        "the old IDs should be restored from the log"
    );
    assert_eq!(world.heartbeat(generation, &other), ErrorCode::None);
}

#[test]
fn rejoin_of_large_group_is_throttled_and_size_limited() {
    let mut world = World::new();
    let response = world.join_now(&Join::new("").instance("i"));
    let largest = "x".repeat(limits::GROUP_RECORD_BYTES_MAX - 100);
    let sync = world.sync(response.generation_id, &response.member_id, &[(&response.member_id, &largest)]);
    assert_eq!(world.sync_response(sync).error_code, 0);
    let rejoin_with = |metadata: &[u8]| Join::new("").instance("i").with_protocols(&[("range", metadata)]);
    let rejected = world.join_now(&rejoin_with(&[7; 200]));
    assert_eq!(rejected.error_code, ErrorCode::GroupMaxSizeReached.code());
    assert_eq!(world.heartbeat(response.generation_id, &response.member_id), ErrorCode::None);
    // A maximum-size record was just written, so the group is throttled.
    let join_token = world.join(&rejoin_with(b"meta"));
    assert!(!world.replies.contains_key(&join_token));
    world.advance_time(1_000);
    assert_eq!(world.join_response(join_token).error_code, 0);
}

#[test]
fn group_writes_are_throttled_per_address() {
    const GROUPS: usize = 60;
    let mut world = World::with(GroupPolicy::default());
    let large = vec![7; 400_000];
    let join = |group: usize, instance: &str, metadata: &[u8]| {
        let mut join = Join::new("").instance(instance).with_protocols(&[("range", metadata)]);
        join.request.group_id = format!("g{group}").into();
        join.request.session_timeout_ms = 600_000;
        join
    };
    let mut waiting = Vec::new();
    for group in 0..=GROUPS {
        // The last group belongs to another address.
        world.client_key = ClientKey::new([1, 1, if group < GROUPS { 1 } else { 2 }]);
        waiting.push((world.join(&join(group, "says much", &large)), world.join(&join(group, "small", b""))));
    }
    world.advance_time(10_000);
    for (group, (leader_token, _)) in waiting.into_iter().enumerate() {
        let response = world.join_response(leader_token);
        let mut request = World::sync_request(response.generation_id, &response.member_id, &[]);
        request.group_id = format!("g{group}").into();
        world.sync_with(&request);
    }
    world.advance_time(10_000);
    assert_eq!(world.log.len(), GROUPS + 1, "all groups should be stable");
    world.log.clear();
    for _ in 0..10 {
        world.client_key = ClientKey::new([1, 1, 1]);
        for group in 0..GROUPS {
            world.join(&join(group, "small", b""));
        }
        world.advance_time(100);
    }
    let written: u64 = world.log.iter().map(Record::kib).sum();
    let kib_per_second = LIGHT_ADDRESS_BYTES_PER_SECOND >> 10;
    assert!((kib_per_second / 2..kib_per_second * 5 / 4).contains(&written), "{written} KiB");
    world.client_key = ClientKey::new([1, 1, 2]);
    let other = world.join_now(&join(GROUPS, "small", b""));
    assert_eq!(other.error_code, 0, "another address should not be throttled");
}

#[test]
fn rebalance_waits_for_in_flight_static_id() {
    let mut world = World::new();
    stable(&mut world);
    world.mode = LogMode::Held;
    let token = world.join(&Join::new("").instance("i"));
    let other = world.join(&Join::new("").instance("j"));
    assert!(world.replies.is_empty());
    world.release_one();
    let (first, second) = (world.join_response(token), world.join_response(other));
    assert_eq!(first.generation_id, second.generation_id);
    assert_eq!(first.members.len() + second.members.len(), 2);
    assert!(world.held.is_empty(), "the new ID should not be written twice");
    assert_eq!(world.state(), "CompletingRebalance");
}

#[test]
fn static_id_from_rebalance_survives_restart() {
    let mut world = World::new();
    let (old, generation) = stable(&mut world);
    world.join(&Join::new("").instance("j"));
    let first = world.join_now(&Join::new("").instance("i"));
    // Rejoin again while the group waits for the assignment.
    let rejoin = world.join(&Join::new("").instance("i"));
    world.join(&Join::new("").instance("j"));
    let rejoined = world.join_response(rejoin);
    assert_eq!((rejoined.error_code, rejoined.generation_id), (0, generation + 2));
    world.reload();
    assert_eq!(
        sync_as(&mut world, rejoined.generation_id, &rejoined.member_id),
        ErrorCode::IllegalGeneration
    );
    for fenced in [&old, &first.member_id] {
        assert_eq!(sync_as(&mut world, generation, fenced), ErrorCode::FencedInstanceId);
    }
    assert_eq!(world.join_now(&Join::new(&rejoined.member_id).instance("i")).error_code, 0);
}

#[test]
fn static_id_issued_after_leave_survives_restart() {
    let mut world = World::new();
    let (_, generation) = stable(&mut world);
    let other = world.join(&Join::new("").instance("j"));
    world.leave(5, &[("", Some("i"))]);
    assert_eq!(world.join_response(other).generation_id, generation + 1);
    let rejoin = world.join(&Join::new("").instance("i"));
    world.join(&Join::new("").instance("j"));
    let rejoined = world.join_response(rejoin);
    assert_eq!(rejoined.error_code, 0);
    world.reload();
    assert_eq!(
        sync_as(&mut world, rejoined.generation_id, &rejoined.member_id),
        ErrorCode::IllegalGeneration
    );
}

#[test]
fn new_static_id_is_written_after_in_flight_old_id() {
    let mut world = World::new();
    let first = world.join_now(&Join::new("").instance("i"));
    world.mode = LogMode::Held;
    world.sync(first.generation_id, &first.member_id, &[(&first.member_id, "A")]);
    let rejoin = world.join(&Join::new("").instance("i"));
    assert!(!world.replies.contains_key(&rejoin));
    world.release();
    let rejoined = world.join_response(rejoin);
    assert_eq!((rejoined.error_code, rejoined.generation_id), (0, first.generation_id + 1));
    world.reload();
    assert_eq!(
        sync_as(&mut world, rejoined.generation_id, &rejoined.member_id),
        ErrorCode::IllegalGeneration
    );
}

#[test]
fn rebalance_withholds_static_id_if_write_fails() {
    let mut world = World::new();
    let (_, generation) = stable(&mut world);
    let other = world.join(&Join::new("").instance("j"));
    world.mode = LogMode::Held;
    let rejoin = world.join(&Join::new("").instance("i"));
    assert!(world.replies.is_empty());
    world.fail(ErrorCode::NotEnoughReplicas);
    let rejected = world.join_response(rejoin);
    let code = ErrorCode::CoordinatorNotAvailable.code();
    assert_eq!((rejected.error_code, rejected.member_id.as_str()), (code, ""));
    assert!(world.replies.is_empty(), "the other member should still be waiting");
    world.mode = LogMode::Immediate;
    let rejoined = world.join_now(&Join::new("").instance("i"));
    assert_eq!((rejoined.error_code, rejoined.generation_id), (0, generation + 1));
    assert_eq!(world.join_response(other).generation_id, generation + 1);
    assert_eq!(world.state(), "CompletingRebalance");
}

#[test]
fn static_member_is_removed_only_by_session_timeout() {
    let mut world = World::new();
    let (silent, generation) = stable(&mut world);
    let other = world.join(&Join::new("").instance("j"));
    world.advance_time(9_000);
    assert_eq!(world.heartbeat(generation, &silent), ErrorCode::RebalanceInProgress);
    world.advance_time(10_000);
    let response = world.join_response(other);
    assert_eq!((response.generation_id, response.members.len()), (generation + 1, 1));
}

#[test]
fn admin_removes_static_member_by_instance_id() {
    let mut world = World::new();
    stable(&mut world);
    let response = world.leave(5, &[("", Some("i")), ("", Some("k")), ("", None)]);
    let codes: Vec<_> = response.members.iter().map(|member| member.error_code).collect();
    let unknown = ErrorCode::UnknownMemberId.code();
    assert_eq!(codes, [0, unknown, unknown]);
    assert_eq!(world.state(), "Empty");
}

#[test]
fn pending_member_id_is_rejected_for_static_member() {
    let mut world = World::new();
    let first = world.join_now(&Join::new(""));
    let response = world.join_now(&Join::new(&first.member_id).instance("i"));
    assert_eq!(response.error_code, ErrorCode::UnknownServerError.code());
}
