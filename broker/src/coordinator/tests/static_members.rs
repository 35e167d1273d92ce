//! Static members (KIP-345, KIP-814).

use storage::Origin;
use wire::kafka::{ErrorCode, Str};

use super::world::{Join, LogMode, World};
use crate::coordinator::{GroupPolicy, Record, limits};
use crate::limits::LIGHT_TOGETHER_BYTES_A_SECOND;

/// A stable group of one static member `i`: its id and the generation.
fn stable(world: &mut World) -> (Str, i32) {
    let answer = world.join_now(&Join::new("").instance("i"));
    assert_eq!(answer.error_code, 0);
    assert!(answer.member_id.starts_with("i-"));
    let sync = world.sync(answer.generation_id, &answer.member_id, &[(&answer.member_id, "A")]);
    assert_eq!(world.synced(sync).error_code, 0);
    (answer.member_id, answer.generation_id)
}

/// What is answered to a `SyncGroup` of static member `i`.
fn sync_as(world: &mut World, generation: i32, member: &str) -> ErrorCode {
    let mut request = World::sync_request(generation, member, &[]);
    request.group_instance_id = Some("i".into());
    let token = world.sync_with(&request);
    ErrorCode::from_code(world.synced(token).error_code).unwrap()
}

#[test]
fn a_static_member_that_is_back_keeps_generation_and_assignment_under_a_new_id() {
    let mut world = World::new();
    let (old, generation) = stable(&mut world);
    let answer = world.join_now(&Join::new("").instance("i"));
    assert_eq!((answer.error_code, answer.generation_id), (0, generation));
    assert_ne!(answer.member_id, old);
    assert_eq!(answer.leader, answer.member_id);
    assert!(answer.skip_assignment, "the leader is told that its assignment stands");
    assert_eq!(answer.members.len(), 1);
    assert_eq!(world.state(), "Stable");
    let sync = world.sync(generation, &answer.member_id, &[]);
    assert_eq!(&world.synced(sync).assignment[..], b"A");
    assert_eq!(world.heartbeat(generation, &old), ErrorCode::UnknownMemberId);
    world.reload();
    assert_eq!(world.heartbeat(generation, &answer.member_id), ErrorCode::None);
}

#[test]
fn before_version_9_a_leader_that_is_back_is_told_the_old_leaders_id() {
    let mut world = World::new();
    let (old, generation) = stable(&mut world);
    let answer = world.join_now(&Join::new("").instance("i").version(8));
    assert_eq!((answer.error_code, answer.generation_id), (0, generation));
    assert_eq!(answer.leader, old);
    assert!(answer.members.is_empty());
    assert!(!answer.skip_assignment);
}

#[test]
fn who_uses_the_old_id_with_the_instance_id_is_fenced() {
    let mut world = World::new();
    let (old, generation) = stable(&mut world);
    world.join_now(&Join::new("").instance("i"));
    let fenced = world.join_now(&Join::new(&old).instance("i"));
    assert_eq!(fenced.error_code, ErrorCode::FencedInstanceId.code());
    let mut sync = World::sync_request(generation, &old, &[]);
    sync.group_instance_id = Some("i".into());
    let token = world.sync_with(&sync);
    assert_eq!(world.synced(token).error_code, ErrorCode::FencedInstanceId.code());
    let mut commit = World::commit_request(generation, &old, 5);
    commit.group_instance_id = Some("i".into());
    let token = world.commit_with(9, &commit);
    assert_eq!(world.committed(token).topics[0].partitions[0].error_code, ErrorCode::FencedInstanceId.code());
    assert_eq!(
        world.leave(5, &[(&old, Some("i"))]).members[0].error_code,
        ErrorCode::FencedInstanceId.code()
    );
}

#[test]
fn a_static_member_that_is_back_and_changes_the_protocol_starts_a_rebalance() {
    let mut world = World::new();
    let first = world.join_now(&Join::new("").instance("i").speaking(&[("range", b"1"), ("sticky", b"2")]));
    let sync = world.sync(first.generation_id, &first.member_id, &[(&first.member_id, "A")]);
    assert_eq!(world.synced(sync).error_code, 0);
    let answer = world.join_now(&Join::new("").instance("i").speaking(&[("sticky", b"2"), ("range", b"1")]));
    assert_eq!((answer.error_code, answer.generation_id), (0, first.generation_id + 1));
    assert_eq!(answer.protocol_name.as_deref(), Some("sticky"));
}

#[test]
fn two_that_claim_one_instance_id_during_a_rebalance_leave_the_second_in() {
    let mut world = World::new();
    let (leader, _) = stable(&mut world);
    let first = world.join(&Join::new("").instance("j"));
    let second = world.join(&Join::new("").instance("j"));
    let fenced = world.joined(first);
    assert_eq!(fenced.error_code, ErrorCode::FencedInstanceId.code());
    let answer = world.join_now(&Join::new(&leader).instance("i"));
    assert_eq!(answer.members.len(), 2);
    assert_eq!(world.joined(second).generation_id, answer.generation_id);
}

#[test]
fn a_static_member_that_is_back_while_assignments_are_awaited_starts_over() {
    let mut world = World::new();
    let first = world.join_now(&Join::new("").instance("i"));
    let waits = world.sync(first.generation_id, "nobody", &[]);
    assert_eq!(world.synced(waits).error_code, ErrorCode::UnknownMemberId.code());
    let second = world.join_now(&Join::new("").instance("i"));
    assert_eq!(second.generation_id, first.generation_id + 1);
    assert_ne!(second.member_id, first.member_id);
}

#[test]
fn a_new_id_that_cannot_be_written_down_is_taken_back() {
    let mut world = World::new();
    let (old, generation) = stable(&mut world);
    world.mode = LogMode::Held;
    let token = world.join(&Join::new("").instance("i").speaking(&[("range", b"new")]));
    assert!(!world.replies.contains_key(&token));
    world.fail(ErrorCode::NotEnoughReplicas);
    let answer = world.joined(token);
    assert_eq!(answer.error_code, ErrorCode::CoordinatorNotAvailable.code());
    assert_eq!(answer.member_id, "");
    assert_eq!(world.heartbeat(generation, &old), ErrorCode::None);
    let described = world.coordinator.describe(6, &"g".into());
    assert_eq!(&described.members[0].member_metadata[..], b"meta");
}

#[test]
fn however_often_a_static_member_comes_back_one_record_of_its_group_is_on_its_way() {
    let mut world = World::new();
    let (_, generation) = stable(&mut world);
    let written = world.log.len();
    world.mode = LogMode::Held;
    let tokens: Vec<_> = (0..100).map(|_| world.join(&Join::new("").instance("i"))).collect();
    assert_eq!(world.held.len(), 1);
    world.release();
    assert_eq!(world.log.len(), written + 2, "the first, and once what came meanwhile");
    let answers: Vec<_> = tokens.into_iter().map(|token| world.joined(token)).collect();
    let (last, others) = answers.split_last().unwrap();
    assert!(others.iter().all(|answer| answer.error_code == ErrorCode::FencedInstanceId.code()));
    assert_eq!((last.error_code, last.generation_id), (0, generation));
    world.reload();
    assert_eq!(world.heartbeat(generation, &last.member_id), ErrorCode::None);
}

#[test]
fn who_comes_back_while_a_record_is_on_its_way_is_answered_when_the_next_is_durable() {
    let mut world = World::new();
    let (leader, _) = stable(&mut world);
    let joins = world.join(&Join::new("").instance("j"));
    let generation = world.join_now(&Join::new(&leader).instance("i")).generation_id;
    let other = world.joined(joins).member_id;
    let syncs = world.sync(generation, &leader, &[(&leader, "I"), (&other, "J")]);
    assert_eq!(world.synced(syncs).error_code, 0);
    world.mode = LogMode::Held;
    let first = world.join(&Join::new("").instance("i"));
    let second = world.join(&Join::new("").instance("j"));
    let third = world.join(&Join::new("").instance("i"));
    assert_eq!(world.joined(first).error_code, ErrorCode::FencedInstanceId.code());
    // The log refuses the first record; the next says what both are now.
    world.fail(ErrorCode::NotEnoughReplicas);
    assert!(world.replies.is_empty());
    assert_eq!(world.held.len(), 1);
    world.fail(ErrorCode::NotEnoughReplicas);
    for token in [second, third] {
        assert_eq!(world.joined(token).error_code, ErrorCode::CoordinatorNotAvailable.code());
    }
    assert_eq!(world.heartbeat(generation, &leader), ErrorCode::None, "the log says the old ids");
    assert_eq!(world.heartbeat(generation, &other), ErrorCode::None);
}

#[test]
fn who_comes_back_to_a_group_that_says_much_waits_and_says_no_more_than_has_room() {
    let mut world = World::new();
    let answer = world.join_now(&Join::new("").instance("i"));
    let most = "x".repeat(limits::GROUP_RECORD_BYTES_MAX - 100);
    let sync = world.sync(answer.generation_id, &answer.member_id, &[(&answer.member_id, &most)]);
    assert_eq!(world.synced(sync).error_code, 0);
    let with = |text: &[u8]| Join::new("").instance("i").speaking(&[("range", text)]);
    let refused = world.join_now(&with(&[7; 200]));
    assert_eq!(refused.error_code, ErrorCode::GroupMaxSizeReached.code());
    assert_eq!(world.heartbeat(answer.generation_id, &answer.member_id), ErrorCode::None);
    // The record that is as large as it may be was written just now.
    let joins = world.join(&with(b"meta"));
    assert!(!world.replies.contains_key(&joins));
    world.pass(1_000);
    assert_eq!(world.joined(joins).error_code, 0);
}

#[test]
fn whoever_has_many_groups_written_again_and_again_leaves_the_log_to_others() {
    const GROUPS: usize = 60;
    let mut world = World::with(GroupPolicy::default());
    let much = vec![7; 400_000];
    let join = |group: usize, instance: &str, text: &[u8]| {
        let mut join = Join::new("").instance(instance).speaking(&[("range", text)]);
        join.request.group_id = format!("g{group}").into();
        join.request.session_timeout_ms = 600_000;
        join
    };
    let mut waiting = Vec::new();
    for group in 0..=GROUPS {
        // The last one is somebody else's.
        world.origin = Origin::new([1, 1, if group < GROUPS { 1 } else { 2 }]);
        waiting.push((world.join(&join(group, "says much", &much)), world.join(&join(group, "small", b""))));
    }
    world.pass(10_000);
    for (group, (leads, _)) in waiting.into_iter().enumerate() {
        let answer = world.joined(leads);
        let mut request = World::sync_request(answer.generation_id, &answer.member_id, &[]);
        request.group_id = format!("g{group}").into();
        world.sync_with(&request);
    }
    world.pass(10_000);
    assert_eq!(world.log.len(), GROUPS + 1, "all are stable");
    world.log.clear();
    for _ in 0..10 {
        world.origin = Origin::new([1, 1, 1]);
        for group in 0..GROUPS {
            world.join(&join(group, "small", b""));
        }
        world.pass(100);
    }
    let written: u64 = world.log.iter().map(Record::kib).sum();
    let a_second = LIGHT_TOGETHER_BYTES_A_SECOND >> 10;
    assert!((a_second / 2..a_second * 5 / 4).contains(&written), "{written} KiB");
    world.origin = Origin::new([1, 1, 2]);
    let other = world.join_now(&join(GROUPS, "small", b""));
    assert_eq!(other.error_code, 0, "at once");
}

#[test]
fn a_rebalance_that_overtakes_the_record_of_a_new_id_waits_for_it() {
    let mut world = World::new();
    stable(&mut world);
    world.mode = LogMode::Held;
    let token = world.join(&Join::new("").instance("i"));
    let other = world.join(&Join::new("").instance("j"));
    assert!(world.replies.is_empty());
    world.release_one();
    let (first, second) = (world.joined(token), world.joined(other));
    assert_eq!(first.generation_id, second.generation_id);
    assert_eq!(first.members.len() + second.members.len(), 2);
    assert!(world.held.is_empty(), "nothing is written twice");
    assert_eq!(world.state(), "CompletingRebalance");
}

#[test]
fn an_id_that_a_static_member_was_told_by_a_rebalance_is_its_own_after_a_restart() {
    let mut world = World::new();
    let (old, generation) = stable(&mut world);
    world.join(&Join::new("").instance("j"));
    let first = world.join_now(&Join::new("").instance("i"));
    // Once more, while assignments are awaited.
    let back = world.join(&Join::new("").instance("i"));
    world.join(&Join::new("").instance("j"));
    let told = world.joined(back);
    assert_eq!((told.error_code, told.generation_id), (0, generation + 2));
    world.reload();
    assert_eq!(sync_as(&mut world, told.generation_id, &told.member_id), ErrorCode::IllegalGeneration);
    for fenced in [&old, &first.member_id] {
        assert_eq!(sync_as(&mut world, generation, fenced), ErrorCode::FencedInstanceId);
    }
    assert_eq!(world.join_now(&Join::new(&told.member_id).instance("i")).error_code, 0);
}

#[test]
fn an_id_that_a_static_member_was_told_after_it_had_left_is_its_own_after_a_restart() {
    let mut world = World::new();
    let (_, generation) = stable(&mut world);
    let other = world.join(&Join::new("").instance("j"));
    world.leave(5, &[("", Some("i"))]);
    assert_eq!(world.joined(other).generation_id, generation + 1);
    let back = world.join(&Join::new("").instance("i"));
    world.join(&Join::new("").instance("j"));
    let told = world.joined(back);
    assert_eq!(told.error_code, 0);
    world.reload();
    assert_eq!(sync_as(&mut world, told.generation_id, &told.member_id), ErrorCode::IllegalGeneration);
}

#[test]
fn an_old_id_that_is_on_its_way_to_the_log_is_followed_by_the_new_one_before_that_is_told() {
    let mut world = World::new();
    let first = world.join_now(&Join::new("").instance("i"));
    world.mode = LogMode::Held;
    world.sync(first.generation_id, &first.member_id, &[(&first.member_id, "A")]);
    let back = world.join(&Join::new("").instance("i"));
    assert!(!world.replies.contains_key(&back));
    world.release();
    let told = world.joined(back);
    assert_eq!((told.error_code, told.generation_id), (0, first.generation_id + 1));
    world.reload();
    assert_eq!(sync_as(&mut world, told.generation_id, &told.member_id), ErrorCode::IllegalGeneration);
}

#[test]
fn a_rebalance_tells_no_new_id_that_the_log_refuses() {
    let mut world = World::new();
    let (_, generation) = stable(&mut world);
    let other = world.join(&Join::new("").instance("j"));
    world.mode = LogMode::Held;
    let back = world.join(&Join::new("").instance("i"));
    assert!(world.replies.is_empty());
    world.fail(ErrorCode::NotEnoughReplicas);
    let refused = world.joined(back);
    let code = ErrorCode::CoordinatorNotAvailable.code();
    assert_eq!((refused.error_code, refused.member_id.as_str()), (code, ""));
    assert!(world.replies.is_empty(), "the other waits for it");
    world.mode = LogMode::Prompt;
    let told = world.join_now(&Join::new("").instance("i"));
    assert_eq!((told.error_code, told.generation_id), (0, generation + 1));
    assert_eq!(world.joined(other).generation_id, generation + 1);
    assert_eq!(world.state(), "CompletingRebalance");
}

#[test]
fn static_members_are_not_dropped_by_a_rebalance_but_by_the_end_of_their_session() {
    let mut world = World::new();
    let (silent, generation) = stable(&mut world);
    let other = world.join(&Join::new("").instance("j"));
    world.pass(9_000);
    assert_eq!(world.heartbeat(generation, &silent), ErrorCode::RebalanceInProgress);
    world.pass(10_000);
    let answer = world.joined(other);
    assert_eq!((answer.generation_id, answer.members.len()), (generation + 1, 1));
}

#[test]
fn an_operator_removes_a_static_member_by_its_instance_id() {
    let mut world = World::new();
    stable(&mut world);
    let response = world.leave(5, &[("", Some("i")), ("", Some("k")), ("", None)]);
    let codes: Vec<_> = response.members.iter().map(|member| member.error_code).collect();
    let unknown = ErrorCode::UnknownMemberId.code();
    assert_eq!(codes, [0, unknown, unknown]);
    assert_eq!(world.state(), "Empty");
}

#[test]
fn an_id_given_to_a_dynamic_member_cannot_be_used_by_a_static_one() {
    let mut world = World::new();
    let first = world.join_now(&Join::new(""));
    let answer = world.join_now(&Join::new(&first.member_id).instance("i"));
    assert_eq!(answer.error_code, ErrorCode::UnknownServerError.code());
}
