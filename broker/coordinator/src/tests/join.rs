//! Tests of `JoinGroup` for dynamic members.

use wire::kafka::ErrorCode;

use super::world::{Join, World};
use crate::{GroupPolicy, join_error_response};

#[test]
fn dynamic_member_must_rejoin_with_assigned_id() {
    let mut world = World::new();
    let first = world.join_now(&Join::new(""));
    assert_eq!(first.error_code, ErrorCode::MemberIdRequired.code());
    assert!(first.member_id.starts_with("c-"));
    assert_eq!(first.generation_id, -1);
    let second = world.join_now(&Join::new(&first.member_id));
    assert_eq!((second.error_code, second.generation_id), (0, 1));
    assert_eq!(second.leader, second.member_id);
    assert_eq!(second.protocol_name.as_deref(), Some("range"));
    assert_eq!(second.protocol_type.as_deref(), Some("consumer"));
    assert_eq!(second.members.len(), 1);
    assert_eq!(&second.members[0].metadata[..], b"meta");
    assert!(!second.skip_assignment);
}

#[test]
fn dynamic_member_joins_in_one_request_before_v4() {
    let mut world = World::new();
    let response = world.join_now(&Join::new("").version(3));
    assert_eq!((response.error_code, response.generation_id), (0, 1));
}

#[test]
fn unused_member_id_expires_after_session_timeout() {
    let mut world = World::new();
    let first = world.join_now(&Join::new(""));
    world.advance_time(10_001);
    let second = world.join_now(&Join::new(&first.member_id));
    assert_eq!(second.error_code, ErrorCode::UnknownMemberId.code());
    assert_eq!(world.state(), "Dead", "the group should have been removed");
}

#[test]
fn invalid_joins_get_kafka_error_codes() {
    let mut world = World::new();
    let mut no_group_id = Join::new("");
    no_group_id.request.group_id = "".into();
    assert_eq!(world.join_now(&no_group_id).error_code, ErrorCode::InvalidGroupId.code());
    for timeout in [5_999, 1_800_001] {
        let mut join = Join::new("");
        join.request.session_timeout_ms = timeout;
        assert_eq!(world.join_now(&join).error_code, ErrorCode::InvalidSessionTimeout.code());
    }
    let unknown = world.join_now(&Join::new("who"));
    assert_eq!(unknown.error_code, ErrorCode::UnknownMemberId.code());
    assert_eq!(unknown.member_id, "who");
    let no_protocols = world.join_now(&Join::new("").with_protocols(&[]));
    assert_eq!(no_protocols.error_code, ErrorCode::InconsistentGroupProtocol.code());
    let mut no_type = Join::new("");
    no_type.request.protocol_type = "".into();
    assert_eq!(world.join_now(&no_type).error_code, ErrorCode::InconsistentGroupProtocol.code());
    assert_eq!(world.state(), "Dead", "rejected joins must not create a group");
}

#[test]
fn error_protocol_name_is_empty_before_v7_and_null_since() {
    let mut world = World::new();
    assert_eq!(world.join_now(&Join::new("who").version(6)).protocol_name.as_deref(), Some(""));
    assert_eq!(world.join_now(&Join::new("who").version(7)).protocol_name, None);
    let loading = join_error_response(5, "who".into(), ErrorCode::CoordinatorLoadInProgress);
    assert_eq!((loading.error_code, loading.protocol_name.as_deref()), (14, Some("")));
}

#[test]
fn incompatible_protocol_or_type_is_rejected() {
    let mut world = World::new();
    world.stable_group(1);
    let other_protocol = world.join_now(&Join::new("").with_protocols(&[("sticky", b"")]));
    assert_eq!(other_protocol.error_code, ErrorCode::InconsistentGroupProtocol.code());
    let mut other_type = Join::new("");
    other_type.request.protocol_type = "connect".into();
    assert_eq!(world.join_now(&other_type).error_code, ErrorCode::InconsistentGroupProtocol.code());
    assert_eq!(world.state(), "Stable");
}

#[test]
fn initial_delay_is_extended_while_members_join() {
    let mut world = World::with(GroupPolicy::default());
    let (_, first) = world.join_new_member(&Join::new(""));
    world.advance_time(2_000);
    let (_, second) = world.join_new_member(&Join::new(""));
    world.advance_time(2_000);
    assert_eq!(world.replies.len(), 0, "a join during the initial delay should extend it");
    world.advance_time(2_000);
    let (first, second) = (world.join_response(first), world.join_response(second));
    assert_eq!((first.generation_id, second.generation_id), (1, 1));
    assert_eq!(first.leader, second.leader);
    let members: Vec<_> = [&first, &second].iter().map(|response| response.members.len()).collect();
    assert!(members == [2, 0] || members == [0, 2], "only the leader should receive the member list");
}

#[test]
fn initial_delay_is_capped_by_rebalance_timeout() {
    let mut world = World::with(GroupPolicy::default());
    let mut short_timeout = Join::new("");
    short_timeout.request.rebalance_timeout_ms = 7_000;
    let mut tokens = vec![world.join_new_member(&short_timeout).1];
    for _ in 0..6 {
        world.advance_time(1_000);
        tokens.push(world.join_new_member(&short_timeout).1);
    }
    world.advance_time(1_000);
    for token in tokens {
        assert_eq!(world.join_response(token).generation_id, 1);
    }
}

#[test]
fn new_member_rebalances_stable_group() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(1);
    let (second_id, second) = world.join_new_member(&Join::new(""));
    assert_eq!(world.state(), "PreparingRebalance");
    assert_eq!(world.heartbeat(generation, &ids[0]), ErrorCode::RebalanceInProgress);
    let first = world.join_now(&Join::new(&ids[0]));
    let second = world.join_response(second);
    assert_eq!((first.generation_id, second.generation_id), (generation + 1, generation + 1));
    assert_eq!(first.members.len(), 2);
    assert_eq!(second.member_id, second_id);
    assert!(second.members.is_empty());
}

#[test]
fn member_that_misses_rebalance_timeout_is_removed() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(2);
    let rejoin = world.join(&Join::new(&ids[0]));
    for _ in 0..59 {
        world.advance_time(1_000);
        let code = world.heartbeat(generation, &ids[1]);
        assert_eq!(code, ErrorCode::RebalanceInProgress);
    }
    world.advance_time(1_000);
    let response = world.join_response(rejoin);
    assert_eq!((response.generation_id, response.members.len()), (generation + 1, 1));
    assert_eq!(world.heartbeat(generation, &ids[1]), ErrorCode::UnknownMemberId);
}

#[test]
fn new_leader_is_elected_if_old_one_does_not_rejoin() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(3);
    let changed = |id: &str| Join::new(id).with_protocols(&[("range", b"other")]);
    let (second, third) = (world.join(&changed(&ids[1])), world.join(&changed(&ids[2])));
    world.advance_time(60_000);
    let (second, third) = (world.join_response(second), world.join_response(third));
    assert_eq!(second.generation_id, generation + 1);
    assert_ne!(second.leader, ids[0]);
    assert_eq!(second.leader, third.leader);
    assert_eq!(second.members.len() + third.members.len(), 2);
}

#[test]
fn unchanged_rejoin_rebalances_only_for_leader() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(2);
    let follower = world.join_now(&Join::new(&ids[1]));
    assert_eq!((follower.generation_id, follower.members.len()), (generation, 0));
    assert_eq!(world.state(), "Stable");
    world.join(&Join::new(&ids[0]));
    assert_eq!(world.state(), "PreparingRebalance");
}

#[test]
fn follower_metadata_change_triggers_rebalance() {
    let mut world = World::new();
    let (ids, _) = world.stable_group(2);
    world.join(&Join::new(&ids[1]).with_protocols(&[("range", b"other")]));
    assert_eq!(world.state(), "PreparingRebalance");
}

#[test]
fn join_retry_in_completing_rebalance_keeps_generation() {
    let mut world = World::new();
    let (id, token) = world.join_new_member(&Join::new(""));
    let first = world.join_response(token);
    let again = world.join_now(&Join::new(&id));
    assert_eq!((again.generation_id, again.members.len()), (first.generation_id, 1));
    assert_eq!(world.state(), "CompletingRebalance");
}

#[test]
fn common_protocol_with_most_votes_is_selected() {
    let mut world = World::with(GroupPolicy::default());
    let (_, one) =
        world.join_new_member(&Join::new("").with_protocols(&[("a", b"1"), ("b", b"2"), ("c", b"3")]));
    let (_, two) = world.join_new_member(&Join::new("").with_protocols(&[("c", b"4"), ("b", b"5")]));
    let (_, three) =
        world.join_new_member(&Join::new("").with_protocols(&[("b", b"6"), ("c", b"7"), ("a", b"8")]));
    world.advance_time(10_000);
    let responses: Vec<_> = [one, two, three].into_iter().map(|token| world.join_response(token)).collect();
    assert!(responses.iter().all(|response| response.protocol_name.as_deref() == Some("b")));
    let leader = responses.iter().find(|response| !response.members.is_empty()).unwrap();
    let mut metadata: Vec<_> = leader.members.iter().map(|member| member.metadata[0]).collect();
    metadata.sort_unstable();
    assert_eq!(metadata, b"256", "each member's metadata should be that of the selected protocol");
}

#[test]
fn full_group_rejects_new_member() {
    let policy = GroupPolicy { members_max: 2, initial_rebalance_delay_ms: 0, ..GroupPolicy::default() };
    let mut world = World::with(policy);
    let (ids, _) = world.stable_group(2);
    let rejected = world.join_now(&Join::new(""));
    assert_eq!(rejected.error_code, ErrorCode::GroupMaxSizeReached.code());
    assert_eq!(rejected.member_id, "");
    assert_eq!(
        world.join_now(&Join::new(&ids[1])).error_code,
        0,
        "existing members should still be able to rejoin"
    );
}

#[test]
fn duplicate_join_supersedes_parked_one() {
    let mut world = World::new();
    let (ids, generation) = world.stable_group(2);
    let first = world.join(&Join::new(&ids[0]));
    let second = world.join(&Join::new(&ids[0]));
    assert_eq!(world.join_response(first).error_code, ErrorCode::RebalanceInProgress.code());
    world.join(&Join::new(&ids[1]));
    assert_eq!(world.join_response(second).generation_id, generation + 1);
}

#[test]
fn v0_uses_session_timeout_as_rebalance_timeout() {
    let mut world = World::new();
    let mut old = Join::new("").version(0);
    old.request.rebalance_timeout_ms = -1;
    let first = world.join_now(&old);
    assert_eq!(first.error_code, 0);
    let second = world.join(&old);
    world.advance_time(9_000);
    assert_eq!(world.heartbeat(first.generation_id, &first.member_id), ErrorCode::RebalanceInProgress);
    world.advance_time(1_000);
    assert_eq!(
        world.join_response(second).members.len(),
        1,
        "the first member should be removed after 10 seconds"
    );
}

#[test]
fn second_leader_retry_triggers_rebalance() {
    let mut world = World::new();
    let (ids, _) = world.stable_group(2);
    let first = world.join(&Join::new(&ids[0]));
    let second = world.join_now(&Join::new(&ids[1]));
    let leader = second.leader.clone();
    world.join_response(first);
    assert_eq!(world.join_now(&Join::new(&leader)).members.len(), 2);
    let third = world.join(&Join::new(&leader));
    assert!(world.waiting.contains(&third));
    assert_eq!(world.state(), "PreparingRebalance");
}
