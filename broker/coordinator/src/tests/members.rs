//! Tests of session timeouts, `Heartbeat`, `LeaveGroup` and member memory.

use reactor::resource::ClientKey;
use wire::kafka::{ErrorCode, Str};

use super::world::{Join, LogMode, World};
use crate::group::memory::MemoryCharge;
use crate::{Caller, GroupPolicy, limits};

#[test]
fn member_expires_without_heartbeats() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(1);
    for _ in 0..20 {
        world.advance_time(9_999);
        assert_eq!(world.heartbeat(generation, &ids[0]), ErrorCode::None);
    }
    world.advance_time(10_000);
    assert_eq!(world.heartbeat(generation, &ids[0]), ErrorCode::UnknownMemberId);
    assert_eq!(world.state(), "Empty");
}

#[test]
fn invalid_heartbeats_get_kafka_error_codes() {
    let mut world = World::new();
    assert_eq!(world.heartbeat(0, "who"), ErrorCode::UnknownMemberId);
    let (ids, generation) = world.stable_group(1);
    assert_eq!(world.heartbeat(generation + 1, &ids[0]), ErrorCode::IllegalGeneration);
    assert_eq!(world.heartbeat(generation, "who"), ErrorCode::UnknownMemberId);
}

#[test]
fn session_timeout_triggers_rebalance() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(2);
    for _ in 0..10 {
        world.advance_time(1_000);
        world.heartbeat(generation, &ids[1]);
    }
    assert_eq!(world.heartbeat(generation, &ids[1]), ErrorCode::RebalanceInProgress);
    let response = world.join_now(&Join::new(&ids[1]));
    assert_eq!((response.generation_id, response.members.len()), (generation + 1, 1));
    assert_eq!(response.leader, ids[1]);
}

#[test]
fn new_member_join_times_out() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(1);
    let mut long_timeout = Join::new(&ids[0]).with_protocols(&[("range", b"x")]);
    long_timeout.request.rebalance_timeout_ms = 3_600_000;
    let response = world.join_now(&long_timeout);
    assert_eq!(response.generation_id, generation + 1);
    let (_, parked) = world.join_new_member(&Join::new(""));
    for _ in 0..299 {
        world.advance_time(1_000);
        world.heartbeat(response.generation_id, &ids[0]);
    }
    assert!(!world.replies.contains_key(&parked));
    world.advance_time(1_000);
    let response = world.join_response(parked);
    assert_eq!((response.error_code, &*response.member_id), (ErrorCode::UnknownMemberId.code(), ""));
}

#[test]
fn leave_removes_member_and_triggers_rebalance() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(2);
    let response = world.leave(5, &[(&ids[0], None), ("who", None)]);
    assert_eq!(response.error_code, 0);
    let codes: Vec<_> = response.members.iter().map(|member| member.error_code).collect();
    assert_eq!(codes, [0, ErrorCode::UnknownMemberId.code()]);
    assert_eq!(world.heartbeat(generation, &ids[0]), ErrorCode::UnknownMemberId);
    assert_eq!(world.join_now(&Join::new(&ids[1])).leader, ids[1]);
}

#[test]
fn leave_uses_top_level_error_before_v3() {
    let mut world = World::new();
    let (ids, _) = world.stable_group(1);
    assert_eq!(world.leave(2, &[("who", None)]).error_code, ErrorCode::UnknownMemberId.code());
    let response = world.leave(2, &[(&ids[0], None)]);
    assert_eq!((response.error_code, response.members.len()), (0, 0));
    assert_eq!(world.state(), "Empty");
}

#[test]
fn leave_of_unknown_group_fails_for_each_member() {
    let mut world = World::new();
    let response = world.leave(4, &[("a", None), ("b", Some("i"))]);
    assert_eq!(response.error_code, 0);
    assert!(response.members.iter().all(|member| member.error_code == ErrorCode::UnknownMemberId.code()));
    assert_eq!(response.members[1].group_instance_id.as_deref(), Some("i"));
}

#[test]
fn last_leave_persists_empty_group() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(1);
    world.leave(5, &[(&ids[0], None)]);
    assert_eq!(world.state(), "Empty");
    world.reload();
    assert_eq!(world.state(), "Empty");
    let (_, token) = world.join_new_member(&Join::new(""));
    assert_eq!(world.join_response(token).generation_id, generation + 2);
}

#[test]
fn offsets_count_as_read_while_a_restarted_member_waits_for_its_rebalance() {
    let mut world = World::with(GroupPolicy { initial_rebalance_delay_ms: 3_000, ..GroupPolicy::default() });
    let is_read = |world: &World| world.coordinator.committed_after(&"g".into(), None, 1)[0].is_subscribed;
    let (id, _) = world.join_new_member(&Join::new(""));
    world.advance_time(3_000);
    world.leave(5, &[(&id, None)]);
    assert_eq!(world.commit(-1, "", 5), ErrorCode::None);
    assert!(!is_read(&world));
    world.join_new_member(&Join::new(""));
    assert_eq!((&*world.state(), is_read(&world)), ("PreparingRebalance", true));
}

#[test]
fn pending_member_can_leave() {
    let mut world = World::new();
    let first = world.join_now(&Join::new(""));
    let response = world.leave(5, &[(&first.member_id, None)]);
    assert_eq!(response.members[0].error_code, 0);
    assert_eq!(world.join_now(&Join::new(&first.member_id)).error_code, ErrorCode::UnknownMemberId.code());
}

#[test]
fn leave_completes_parked_requests() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(2);
    let join_token = world.join(&Join::new(&ids[0]));
    world.leave(5, &[(&ids[0], None)]);
    assert_eq!(world.join_response(join_token).error_code, ErrorCode::UnknownMemberId.code());
    let response = world.join_now(&Join::new(&ids[1]));
    assert_eq!(response.generation_id, generation + 1);
    world.mode = LogMode::Held;
    let sync_token = world.sync(response.generation_id, &ids[1], &[]);
    world.leave(5, &[(&ids[1], None)]);
    assert_eq!(world.sync_response(sync_token).error_code, ErrorCode::UnknownMemberId.code());
    world.release();
    assert_eq!(world.state(), "Empty");
    assert!(world.waiting.is_empty());
}

#[test]
fn join_phase_completes_when_last_awaited_member_leaves() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(2);
    let join_token = world.join(&Join::new(&ids[0]));
    world.leave(5, &[(&ids[1], None)]);
    assert_eq!(world.join_response(join_token).generation_id, generation + 1);
}

#[test]
fn large_group_is_notified_and_expired_in_steps() {
    const COUNT: usize = 1_700;
    let step_limit = limits::MEMBERS_PER_STEP.count();
    let mut world = World::with(GroupPolicy::default());
    let mut join = Join::new("").version(3);
    join.request.rebalance_timeout_ms = 4_000;
    let mut waiting: Vec<_> = (0..COUNT).map(|_| world.join(&join)).collect();
    // Runs one tick and checks how many members it notifies and removes.
    let tick = |world: &mut World| {
        let members = |world: &World| world.coordinator.describe(5, &"g".into()).members.len();
        let before = members(world);
        world.now.monotonic_ms = world.now.monotonic_ms.max(world.coordinator.next_deadline().unwrap());
        let outputs = world.coordinator.tick(world.now);
        let (notified, removed) = (outputs.replies.len(), before - members(world));
        assert!(
            notified <= step_limit && removed <= step_limit,
            "{notified} members notified and {removed} removed in one tick"
        );
        world.replies.extend(outputs.replies);
    };
    let run_until_replied = |world: &mut World, waiting: &[u64]| {
        while world.replies.len() < waiting.len() {
            tick(world);
        }
    };
    run_until_replied(&mut world, &waiting);
    let joined: Vec<_> = waiting.drain(..).map(|token| world.join_response(token)).collect();
    let leader = joined[0].leader.clone();
    assert!(joined.iter().all(|response| response.generation_id == 1 && response.leader == leader));
    let list_lengths: Vec<usize> =
        joined.iter().map(|response| response.members.len()).filter(|len| *len > 0).collect();
    assert_eq!(list_lengths, [COUNT], "only the leader should receive the member list");
    // The followers wait for a leader that never syncs. They are then asked to rejoin, and none does.
    let others = joined.iter().filter(|response| response.member_id != leader);
    waiting.extend(others.map(|response| world.sync(1, &response.member_id, &[])));
    run_until_replied(&mut world, &waiting);
    for token in waiting {
        assert_eq!(world.sync_response(token).error_code, ErrorCode::RebalanceInProgress.code());
    }
    while world.state() != "Empty" {
        tick(&mut world);
    }
}

#[test]
fn large_group_record_is_built_and_dropped_in_separate_steps() {
    const COUNT: usize = 1_700;
    let mut world = World::with(GroupPolicy::default());
    let join_tokens: Vec<_> = (0..COUNT).map(|_| world.join(&Join::new("").version(3))).collect();
    while world.replies.len() < COUNT {
        world.advance_time(1_000);
    }
    let joined: Vec<_> = join_tokens.into_iter().map(|token| world.join_response(token)).collect();
    let leader = joined[0].leader.clone();
    let ids: Vec<&str> = joined.iter().map(|response| &*response.member_id).collect();
    let others = ids.iter().filter(|id| ***id != *leader);
    let mut waiting: Vec<_> = others.map(|id| (*id, world.sync(1, id, &[]))).collect();
    let assignments: Vec<_> = ids.iter().map(|id| (*id, *id)).collect();
    let request = World::sync_request(1, &leader, &assignments);
    waiting.push((&leader, world.token()));
    let (caller, token) = (Caller { api_version: 5, ..Caller::default() }, waiting[COUNT - 1].1);
    let outputs = world.coordinator.sync(&caller, &request, token, world.now);
    assert!(
        outputs.appends.is_empty() && outputs.replies.is_empty(),
        "the record should be built in a later step"
    );
    world.process_outputs(outputs);
    assert!(!world.log.is_empty());
    for (id, token) in waiting {
        assert_eq!(world.sync_response(token).assignment, id.as_bytes());
    }
    assert_eq!(world.garbage_count, 0);
    world.reload();
    assert!(ids.iter().all(|id| world.heartbeat(1, id) == ErrorCode::None));
    let leaving: Vec<_> = ids.iter().map(|id| (*id, None)).collect();
    world.leave(5, &leaving);
    assert_eq!((world.state().as_str(), world.garbage_count), ("Empty", 1));
}

#[test]
fn unresponsive_static_members_add_no_rebalance_work() {
    let mut world = World::with(GroupPolicy::default());
    let join = |instance: usize| {
        let mut join = Join::new("").instance(&instance.to_string());
        join.request.rebalance_timeout_ms = 200;
        join
    };
    let waiting: Vec<_> = (0..2 * limits::MEMBERS_PER_STEP.count()).map(|at| world.join(&join(at))).collect();
    world.now.monotonic_ms = world.coordinator.next_deadline().unwrap();
    while world.replies.len() < waiting.len() {
        let outputs = world.coordinator.tick(world.now);
        world.replies.extend(outputs.replies);
    }
    let mut again = join(7);
    again.request.member_id = world.join_response(waiting[7]).member_id;
    for round in 1..=5_u8 {
        let parked = world.join(&again.clone().with_protocols(&[("range", &[round])]));
        world.now.monotonic_ms = world.coordinator.next_deadline().unwrap();
        let outputs = world.coordinator.tick(world.now);
        assert_eq!(outputs.replies.len(), 1);
        world.replies.extend(outputs.replies);
        assert_eq!(world.join_response(parked).generation_id, 1 + i32::from(round));
        let next_ms = world.coordinator.next_deadline().unwrap();
        assert!(next_ms > world.now.monotonic_ms, "no broadcast to other members should be pending");
    }
}

#[test]
fn zero_rebalance_timeout_is_raised_to_minimum() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(2);
    let zero_timeout = |id: &str, metadata: &[u8]| {
        let mut join = Join::new(id).with_protocols(&[("range", metadata)]);
        join.request.rebalance_timeout_ms = 0;
        join
    };
    let parked = world.join(&zero_timeout(&ids[0], b"1"));
    assert_eq!(world.join_now(&zero_timeout(&ids[1], b"1")).generation_id, generation + 1);
    world.join_response(parked);
    let parked = world.join(&zero_timeout(&ids[0], b"2"));
    world.advance_time(limits::REBALANCE_TIMEOUT_MS_MIN - 1);
    assert!(!world.replies.contains_key(&parked));
    world.advance_time(1);
    assert_eq!(world.join_response(parked).generation_id, generation + 2);
}

/// Creates a two-member group whose client has high usage, and fills the remaining memory with small clients.
fn nearly_full_world() -> (World, Vec<Str>, MemoryCharge) {
    let policy = GroupPolicy { initial_rebalance_delay_ms: 0, ..GroupPolicy::default() };
    let mut world = World::with_memory(policy, 24 << 20);
    world.client_key = ClientKey::new([1, 1, 1]);
    let (ids, _) = world.stable_group(2);
    let mut charge = MemoryCharge::new(&world.memory);
    charge.add(ClientKey::new([9, 1, 1]), 500_000);
    for client in 2.. {
        let small = ClientKey::new([client, client, 2]);
        if !world.memory.admits_entry(small, 370_000) {
            break;
        }
        charge.add(small, 370_000);
    }
    assert!(world.memory.used() > world.memory.limit() / 8 * 7);
    (world, ids, charge)
}

#[test]
fn existing_members_can_grow_when_memory_is_nearly_full() {
    let (mut world, ids, _charge) = nearly_full_world();
    // Cooperative consumers add their owned partitions to the metadata.
    let larger_join = |id: &str| Join::new(id).with_protocols(&[("range", b"meta, and partitions")]);
    let (leader_join, follower_join) = (world.join(&larger_join(&ids[0])), world.join(&larger_join(&ids[1])));
    let (leader_join, follower_join) = (world.join_response(leader_join), world.join_response(follower_join));
    assert_eq!((leader_join.error_code, follower_join.error_code), (0, 0));
    let long = "x".repeat(2_000);
    let sync_token = world.sync(leader_join.generation_id, &ids[0], &[(&ids[0], &long), (&ids[1], &long)]);
    assert_eq!(world.sync_response(sync_token).error_code, 0);
}

#[test]
fn new_member_can_reuse_memory_of_departed_one() {
    let (mut world, ids, _charge) = nearly_full_world();
    assert_eq!(world.join_now(&Join::new("")).error_code, ErrorCode::GroupMaxSizeReached.code());
    world.leave(5, &[(&ids[1], None)]);
    assert_eq!(world.join_now(&Join::new("")).error_code, ErrorCode::MemberIdRequired.code());
    let is_rejected = |_| world.join_now(&Join::new("")).error_code == ErrorCode::GroupMaxSizeReached.code();
    assert!((0..50).any(is_rejected), "the freed memory was promised to unlimited pending members");
}

#[test]
fn durable_record_stays_charged_until_replaced() {
    let mut world = World::new();
    world.client_key = ClientKey::new([1, 1, 1]);
    let large = vec![7; 500_000];
    let (id, join_token) = world.join_new_member(&Join::new("").with_protocols(&[("range", &large)]));
    let generation = world.join_response(join_token).generation_id;
    let sync_token = world.sync(generation, &id, &[]);
    assert_eq!(world.sync_response(sync_token).error_code, 0);
    let charged = world.memory.used();
    world.advance_time(5_000);
    let generation = world.join_now(&Join::new(&id)).generation_id;
    assert_eq!(world.memory.used(), charged, "the large durable record should still be charged");
    assert!(world.memory.used() > large.len());
    let sync_token = world.sync(generation, &id, &[]);
    assert_eq!(world.sync_response(sync_token).error_code, 0);
    assert!(world.memory.used() < 10_000, "{}", world.memory.used());
}

#[test]
fn client_at_limit_does_not_take_over_offset_charges() {
    let policy = GroupPolicy { initial_rebalance_delay_ms: 0, ..GroupPolicy::default() };
    let mut world = World::with_memory(policy, 1 << 20);
    for partition in 0..6_000 {
        let mut request = World::commit_request(-1, "", 1);
        request.topics[0].partitions[0].partition_index = partition;
        for address in [1, 2] {
            world.client_key = ClientKey::new([address; 3]);
            let token = world.commit_with(8, &request);
            world.commit_response(token);
        }
    }
    assert!(world.memory.used() < world.memory.limit() / 16 * 15, "{}", world.memory.used());
}

#[test]
fn protocol_name_length_is_limited() {
    let mut world = World::new();
    let long = "x".repeat(limits::PROTOCOL_NAME_BYTES_MAX + 1);
    let rejected = world.join_now(&Join::new("").with_protocols(&[(&long, b"")]));
    assert_eq!(rejected.error_code, ErrorCode::InconsistentGroupProtocol.code());
    world.join_new_member(&Join::new("").with_protocols(&[(&long[1..], b"")]));
}
