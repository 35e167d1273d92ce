//! Sessions, `Heartbeat` and `LeaveGroup`.

use storage::Origin;
use wire::kafka::{ErrorCode, Str};

use super::world::{Join, LogMode, World};
use crate::coordinator::group::memory::Held;
use crate::coordinator::{Caller, GroupPolicy, limits};

#[test]
fn a_member_lives_by_heartbeats_and_is_dropped_without() {
    let mut world = World::new();
    let (ids, generation) = world.stable(1);
    for _ in 0..20 {
        world.pass(9_999);
        assert_eq!(world.heartbeat(generation, &ids[0]), ErrorCode::None);
    }
    world.pass(10_000);
    assert_eq!(world.heartbeat(generation, &ids[0]), ErrorCode::UnknownMemberId);
    assert_eq!(world.state(), "Empty");
}

#[test]
fn bad_heartbeats_get_kafkas_codes() {
    let mut world = World::new();
    assert_eq!(world.heartbeat(0, "who"), ErrorCode::UnknownMemberId);
    let (ids, generation) = world.stable(1);
    assert_eq!(world.heartbeat(generation + 1, &ids[0]), ErrorCode::IllegalGeneration);
    assert_eq!(world.heartbeat(generation, "who"), ErrorCode::UnknownMemberId);
}

#[test]
fn the_end_of_one_session_rebalances_the_others() {
    let mut world = World::new();
    let (ids, generation) = world.stable(2);
    for _ in 0..10 {
        world.pass(1_000);
        world.heartbeat(generation, &ids[1]);
    }
    assert_eq!(world.heartbeat(generation, &ids[1]), ErrorCode::RebalanceInProgress);
    let answer = world.join_now(&Join::new(&ids[1]));
    assert_eq!((answer.generation_id, answer.members.len()), (generation + 1, 1));
    assert_eq!(answer.leader, ids[1]);
}

#[test]
fn a_new_member_whose_join_waits_too_long_is_told_to_begin_again() {
    let mut world = World::new();
    let (ids, generation) = world.stable(1);
    let mut patient = Join::new(&ids[0]).speaking(&[("range", b"x")]);
    patient.request.rebalance_timeout_ms = 3_600_000;
    let answer = world.join_now(&patient);
    assert_eq!(answer.generation_id, generation + 1);
    let (_, waits) = world.enter(&Join::new(""));
    for _ in 0..299 {
        world.pass(1_000);
        world.heartbeat(answer.generation_id, &ids[0]);
    }
    assert!(!world.replies.contains_key(&waits));
    world.pass(1_000);
    let answer = world.joined(waits);
    assert_eq!((answer.error_code, &*answer.member_id), (ErrorCode::UnknownMemberId.code(), ""));
}

#[test]
fn a_member_that_leaves_is_gone_and_the_others_rebalance() {
    let mut world = World::new();
    let (ids, generation) = world.stable(2);
    let response = world.leave(5, &[(&ids[0], None), ("who", None)]);
    assert_eq!(response.error_code, 0);
    let codes: Vec<_> = response.members.iter().map(|member| member.error_code).collect();
    assert_eq!(codes, [0, ErrorCode::UnknownMemberId.code()]);
    assert_eq!(world.heartbeat(generation, &ids[0]), ErrorCode::UnknownMemberId);
    assert_eq!(world.join_now(&Join::new(&ids[1])).leader, ids[1]);
}

#[test]
fn before_version_3_the_outcome_of_leaving_is_the_answers() {
    let mut world = World::new();
    let (ids, _) = world.stable(1);
    assert_eq!(world.leave(2, &[("who", None)]).error_code, ErrorCode::UnknownMemberId.code());
    let response = world.leave(2, &[(&ids[0], None)]);
    assert_eq!((response.error_code, response.members.len()), (0, 0));
    assert_eq!(world.state(), "Empty");
}

#[test]
fn leaving_a_group_that_is_not_there_is_told_for_each_member() {
    let mut world = World::new();
    let response = world.leave(4, &[("a", None), ("b", Some("i"))]);
    assert_eq!(response.error_code, 0);
    assert!(response.members.iter().all(|member| member.error_code == ErrorCode::UnknownMemberId.code()));
    assert_eq!(response.members[1].group_instance_id.as_deref(), Some("i"));
}

#[test]
fn the_last_member_to_leave_empties_the_group_and_that_is_written_down() {
    let mut world = World::new();
    let (ids, generation) = world.stable(1);
    world.leave(5, &[(&ids[0], None)]);
    assert_eq!(world.state(), "Empty");
    world.reload();
    assert_eq!(world.state(), "Empty");
    let (_, token) = world.enter(&Join::new(""));
    assert_eq!(world.joined(token).generation_id, generation + 2);
}

#[test]
fn an_id_that_was_given_can_leave_before_it_is_used() {
    let mut world = World::new();
    let first = world.join_now(&Join::new(""));
    let response = world.leave(5, &[(&first.member_id, None)]);
    assert_eq!(response.members[0].error_code, 0);
    assert_eq!(world.join_now(&Join::new(&first.member_id)).error_code, ErrorCode::UnknownMemberId.code());
}

#[test]
fn who_leaves_while_its_requests_wait_has_them_answered() {
    let mut world = World::new();
    let (ids, generation) = world.stable(2);
    let joins = world.join(&Join::new(&ids[0]));
    world.leave(5, &[(&ids[0], None)]);
    assert_eq!(world.joined(joins).error_code, ErrorCode::UnknownMemberId.code());
    let answer = world.join_now(&Join::new(&ids[1]));
    assert_eq!(answer.generation_id, generation + 1);
    world.mode = LogMode::Held;
    let syncs = world.sync(answer.generation_id, &ids[1], &[]);
    world.leave(5, &[(&ids[1], None)]);
    assert_eq!(world.synced(syncs).error_code, ErrorCode::UnknownMemberId.code());
    world.release();
    assert_eq!(world.state(), "Empty");
    assert!(world.waiting.is_empty());
}

#[test]
fn a_rebalance_goes_on_when_the_last_one_it_waits_for_leaves() {
    let mut world = World::new();
    let (ids, generation) = world.stable(2);
    let joins = world.join(&Join::new(&ids[0]));
    world.leave(5, &[(&ids[1], None)]);
    assert_eq!(world.joined(joins).generation_id, generation + 1);
}

#[test]
fn thousands_of_members_are_told_and_dropped_with_rests() {
    const COUNT: usize = 1_700;
    let most = limits::MEMBERS_A_STEP.count();
    let mut world = World::with(GroupPolicy::default());
    let mut join = Join::new("").version(3);
    join.request.rebalance_timeout_ms = 4_000;
    let mut waiting: Vec<_> = (0..COUNT).map(|_| world.join(&join)).collect();
    // What one tick says, and how many it drops.
    let tick = |world: &mut World| {
        let members = |world: &World| world.coordinator.describe(5, &"g".into()).members.len();
        let before = members(world);
        world.now.monotonic_ms = world.now.monotonic_ms.max(world.coordinator.next_deadline().unwrap());
        let outputs = world.coordinator.tick(world.now);
        let (told, dropped) = (outputs.replies.len(), before - members(world));
        assert!(told <= most && dropped <= most, "{told} told, {dropped} dropped");
        world.replies.extend(outputs.replies);
    };
    let answered = |world: &mut World, waiting: &[u64]| {
        while world.replies.len() < waiting.len() {
            tick(world);
        }
    };
    answered(&mut world, &waiting);
    let joined: Vec<_> = waiting.drain(..).map(|token| world.joined(token)).collect();
    let leader = joined[0].leader.clone();
    assert!(joined.iter().all(|answer| answer.generation_id == 1 && answer.leader == leader));
    let told: Vec<usize> = joined.iter().map(|answer| answer.members.len()).filter(|len| *len > 0).collect();
    assert_eq!(told, [COUNT], "the leader knows all");
    // All wait for the leader, which says nothing; then all are told to join again, and none does.
    let others = joined.iter().filter(|answer| answer.member_id != leader);
    waiting.extend(others.map(|answer| world.sync(1, &answer.member_id, &[])));
    answered(&mut world, &waiting);
    for token in waiting {
        assert_eq!(world.synced(token).error_code, ErrorCode::RebalanceInProgress.code());
    }
    while world.state() != "Empty" {
        tick(&mut world);
    }
}

#[test]
fn the_record_of_thousands_of_members_is_made_and_freed_in_steps_of_their_own() {
    const COUNT: usize = 1_700;
    let mut world = World::with(GroupPolicy::default());
    let joins: Vec<_> = (0..COUNT).map(|_| world.join(&Join::new("").version(3))).collect();
    while world.replies.len() < COUNT {
        world.pass(1_000);
    }
    let joined: Vec<_> = joins.into_iter().map(|token| world.joined(token)).collect();
    let leader = joined[0].leader.clone();
    let ids: Vec<&str> = joined.iter().map(|answer| &*answer.member_id).collect();
    let others = ids.iter().filter(|id| ***id != *leader);
    let mut waiting: Vec<_> = others.map(|id| (*id, world.sync(1, id, &[]))).collect();
    let assigns: Vec<_> = ids.iter().map(|id| (*id, *id)).collect();
    let request = World::sync_request(1, &leader, &assigns);
    waiting.push((&leader, world.token()));
    let (caller, token) = (Caller { api_version: 5, ..Caller::default() }, waiting[COUNT - 1].1);
    let outputs = world.coordinator.sync(&caller, &request, token, world.now);
    assert!(outputs.appends.is_empty() && outputs.replies.is_empty(), "only the assignments are noted");
    world.carry_out(outputs);
    assert!(!world.log.is_empty());
    for (id, token) in waiting {
        assert_eq!(world.synced(token).assignment, id.as_bytes());
    }
    assert_eq!(world.outdated, 0);
    world.reload();
    assert!(ids.iter().all(|id| world.heartbeat(1, id) == ErrorCode::None));
    let leaving: Vec<_> = ids.iter().map(|id| (*id, None)).collect();
    world.leave(5, &leaving);
    assert_eq!((world.state().as_str(), world.outdated), ("Empty", 1));
}

#[test]
fn silent_members_make_no_work_for_others() {
    let mut world = World::with(GroupPolicy::default());
    let join = |instance: usize| {
        let mut join = Join::new("").instance(&instance.to_string());
        join.request.rebalance_timeout_ms = 200;
        join
    };
    let waiting: Vec<_> = (0..2 * limits::MEMBERS_A_STEP.count()).map(|at| world.join(&join(at))).collect();
    world.now.monotonic_ms = world.coordinator.next_deadline().unwrap();
    while world.replies.len() < waiting.len() {
        let outputs = world.coordinator.tick(world.now);
        world.replies.extend(outputs.replies);
    }
    let mut again = join(7);
    again.request.member_id = world.joined(waiting[7]).member_id;
    for round in 1..=5_u8 {
        let waits = world.join(&again.clone().speaking(&[("range", &[round])]));
        world.now.monotonic_ms = world.coordinator.next_deadline().unwrap();
        let outputs = world.coordinator.tick(world.now);
        assert_eq!(outputs.replies.len(), 1);
        world.replies.extend(outputs.replies);
        assert_eq!(world.joined(waits).generation_id, 1 + i32::from(round));
        let next_ms = world.coordinator.next_deadline().unwrap();
        assert!(next_ms > world.now.monotonic_ms, "nobody else is told anything");
    }
}

#[test]
fn a_rebalance_waits_for_members_that_ask_for_no_time() {
    let mut world = World::new();
    let (ids, generation) = world.stable(2);
    let hasty = |id: &str, text: &[u8]| {
        let mut join = Join::new(id).speaking(&[("range", text)]);
        join.request.rebalance_timeout_ms = 0;
        join
    };
    let waits = world.join(&hasty(&ids[0], b"1"));
    assert_eq!(world.join_now(&hasty(&ids[1], b"1")).generation_id, generation + 1);
    world.joined(waits);
    let waits = world.join(&hasty(&ids[0], b"2"));
    world.pass(limits::REBALANCE_TIMEOUT_MS_MIN - 1);
    assert!(!world.replies.contains_key(&waits));
    world.pass(1);
    assert_eq!(world.joined(waits).generation_id, generation + 2);
}

/// A group of two in a world where small clients have filled what is left; what they and a large client of the group hold.
fn crowded() -> (World, Vec<Str>, Held) {
    let policy = GroupPolicy { initial_rebalance_delay_ms: 0, ..GroupPolicy::default() };
    let mut world = World::with_memory(policy, 24 << 20);
    world.origin = Origin::new([1, 1, 1]);
    let (ids, _) = world.stable(2);
    let mut held = Held::nothing(&world.memory);
    held.take(Origin::new([9, 1, 1]), 500_000);
    for client in 2.. {
        let small = Origin::new([client, client, 2]);
        if !world.memory.takes_more(small, 370_000) {
            break;
        }
        held.take(small, 370_000);
    }
    assert!(world.memory.used() > world.memory.limit() / 8 * 7);
    (world, ids, held)
}

#[test]
fn members_that_say_more_than_before_find_room_whatever_small_clients_have_filled() {
    let (mut world, ids, _held) = crowded();
    // Cooperative consumers name the partitions that they have.
    let more = |id: &str| Join::new(id).speaking(&[("range", b"meta, and partitions")]);
    let (leads, follows) = (world.join(&more(&ids[0])), world.join(&more(&ids[1])));
    let (leads, follows) = (world.joined(leads), world.joined(follows));
    assert_eq!((leads.error_code, follows.error_code), (0, 0));
    let long = "x".repeat(2_000);
    let syncs = world.sync(leads.generation_id, &ids[0], &[(&ids[0], &long), (&ids[1], &long)]);
    assert_eq!(world.synced(syncs).error_code, 0);
}

#[test]
fn a_member_finds_room_in_the_place_of_one_that_has_left() {
    let (mut world, ids, _held) = crowded();
    assert_eq!(world.join_now(&Join::new("")).error_code, ErrorCode::GroupMaxSizeReached.code());
    world.leave(5, &[(&ids[1], None)]);
    assert_eq!(world.join_now(&Join::new("")).error_code, ErrorCode::MemberIdRequired.code());
    let is_refused = |_| world.join_now(&Join::new("")).error_code == ErrorCode::GroupMaxSizeReached.code();
    assert!((0..50).any(is_refused), "the one place is promised to any number");
}

#[test]
fn what_the_log_says_of_members_stays_charged_until_it_says_otherwise() {
    let mut world = World::new();
    world.origin = Origin::new([1, 1, 1]);
    let much = vec![7; 500_000];
    let (id, joins) = world.enter(&Join::new("").speaking(&[("range", &much)]));
    let generation = world.joined(joins).generation_id;
    let syncs = world.sync(generation, &id, &[]);
    assert_eq!(world.synced(syncs).error_code, 0);
    let charged = world.memory.used();
    world.pass(5_000);
    let generation = world.join_now(&Join::new(&id)).generation_id;
    assert_eq!(world.memory.used(), charged, "the member says little, and the log much");
    assert!(world.memory.used() > much.len());
    let syncs = world.sync(generation, &id, &[]);
    assert_eq!(world.synced(syncs).error_code, 0);
    assert!(world.memory.used() < 10_000, "{}", world.memory.used());
}

#[test]
fn who_has_no_room_takes_over_no_positions_of_others() {
    let policy = GroupPolicy { initial_rebalance_delay_ms: 0, ..GroupPolicy::default() };
    let mut world = World::with_memory(policy, 1 << 20);
    for partition in 0..6_000 {
        let mut request = World::commit_request(-1, "", 1);
        request.topics[0].partitions[0].partition_index = partition;
        for address in [1, 2] {
            world.origin = Origin::new([address; 3]);
            let token = world.commit_with(8, &request);
            world.committed(token);
        }
    }
    assert!(world.memory.used() < world.memory.limit() / 16 * 15, "{}", world.memory.used());
}

#[test]
fn protocols_have_names_of_a_bounded_length() {
    let mut world = World::new();
    let long = "x".repeat(limits::PROTOCOL_NAME_BYTES_MAX + 1);
    let refused = world.join_now(&Join::new("").speaking(&[(&long, b"")]));
    assert_eq!(refused.error_code, ErrorCode::InconsistentGroupProtocol.code());
    world.enter(&Join::new("").speaking(&[(&long[1..], b"")]));
}
