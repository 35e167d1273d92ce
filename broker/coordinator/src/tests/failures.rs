//! Tests that requests beyond the coordinator's limits fail without growing memory.

use reactor::resource::ClientKey;
use wire::kafka::ErrorCode;
use wire::kafka::offset_commit::OffsetCommitRequestPartition;

use super::world::{Join, LogMode, World};
use crate::{GroupPolicy, Reply, limits};

#[test]
fn pending_member_ids_are_limited() {
    let mut world = World::new();
    for _ in 0..limits::PENDING_MEMBERS_PER_GROUP_MAX {
        assert_eq!(world.join_now(&Join::new("")).error_code, ErrorCode::MemberIdRequired.code());
    }
    assert_eq!(world.join_now(&Join::new("")).error_code, ErrorCode::GroupMaxSizeReached.code());
    world.advance_time(10_001);
    assert_eq!(world.join_now(&Join::new("")).error_code, ErrorCode::MemberIdRequired.code());
}

#[test]
fn join_with_too_many_protocols_is_rejected() {
    let mut world = World::new();
    let names: Vec<String> = (0..=limits::PROTOCOLS_PER_MEMBER_MAX).map(|index| index.to_string()).collect();
    let protocols: Vec<(&str, &[u8])> = names.iter().map(|name| (name.as_str(), &b""[..])).collect();
    let response = world.join_now(&Join::new("").with_protocols(&protocols));
    assert_eq!(response.error_code, ErrorCode::InconsistentGroupProtocol.code());
}

#[test]
fn commits_are_rejected_while_log_is_stalled() {
    let mut world = World::new();
    world.mode = LogMode::Held;
    let text = "x".repeat(4_000);
    // Returns the number of commits accepted before the first rejection.
    let fill = |world: &mut World| {
        let mut accepted = 0;
        loop {
            let mut request = World::commit_request(-1, "", accepted);
            request.topics[0].partitions[0].committed_metadata = Some((&*text).into());
            let token = world.commit_with(9, &request);
            if let Some(Reply::OffsetCommit(rejected)) = world.replies.remove(&token) {
                let code = rejected.topics[0].partitions[0].error_code;
                assert_eq!(code, ErrorCode::CoordinatorNotAvailable.code());
                return accepted;
            }
            accepted += 1;
            assert!(accepted < 20_000, "80 MB of commits are in flight");
        }
    };
    world.client_key = ClientKey::new([1, 1, 1]);
    assert!(fill(&mut world) > 700);
    world.client_key = ClientKey::new([2, 2, 2]);
    let others = fill(&mut world);
    assert!(others > 300, "another client should still have capacity");
    world.release();
    assert_eq!(world.offset(), others - 1);
    assert!(fill(&mut world) > 300, "capacity should be available again");
}

#[test]
fn member_memory_is_bounded_and_released() {
    let policy = GroupPolicy { initial_rebalance_delay_ms: 0, ..GroupPolicy::default() };
    let mut world = World::with_memory(policy, 4 * limits::MEMBER_PROTOCOLS_BYTES_MAX);
    let large = vec![7; limits::MEMBER_PROTOCOLS_BYTES_MAX - 5];
    let large_join =
        |instance: &str| Join::new("").instance(instance).version(9).with_protocols(&[("range", &large)]);
    let mut tokens = Vec::new();
    for instance in ["a", "b", "c"] {
        tokens.push(world.join(&large_join(instance)));
    }
    assert_eq!(world.join_now(&large_join("d")).error_code, ErrorCode::GroupMaxSizeReached.code());
    world.leave(5, &[("", Some("a"))]);
    let token = world.join(&large_join("d"));
    assert!(!world.replies.contains_key(&token), "the join should be parked, not rejected");
}

#[test]
fn oversized_metadata_is_rejected_despite_free_memory() {
    let mut world = World::new();
    let large = vec![7; limits::MEMBER_PROTOCOLS_BYTES_MAX];
    let response = world.join_now(&Join::new("").with_protocols(&[("range", &large)]));
    assert_eq!(response.error_code, ErrorCode::GroupMaxSizeReached.code());
}

#[test]
fn low_memory_rejects_new_groups_but_serves_existing_ones() {
    let policy = GroupPolicy { initial_rebalance_delay_ms: 0, ..GroupPolicy::default() };
    let mut world = World::with_memory(policy, 400_000);
    let commit = |world: &mut World, group: &str, offset| {
        let mut request = World::commit_request(-1, "", offset);
        request.group_id = group.into();
        let token = world.commit_with(9, &request);
        world.commit_response(token).topics[0].partitions[0].error_code
    };
    let (ids, generation) = world.stable_group(1);
    assert_eq!(world.commit(generation, &ids[0], 1), ErrorCode::None);
    let created = (0..1000).take_while(|index| commit(&mut world, &format!("group-{index}"), 5) == 0).count();
    assert!((50..200).contains(&created), "{created}");
    assert_eq!(commit(&mut world, "one-more", 5), ErrorCode::InvalidCommitOffsetSize.code());
    let mut joining = Join::new("");
    joining.request.group_id = "another".into();
    assert_eq!(world.join_now(&joining).error_code, ErrorCode::GroupMaxSizeReached.code());
    // Fill the last quarter too, using one group with many partitions.
    let mut partitions = World::commit_request(-1, "", 1);
    partitions.group_id = "group-0".into();
    partitions.topics[0].partitions = (0..2000)
        .map(|partition_index| OffsetCommitRequestPartition { partition_index, ..Default::default() })
        .collect();
    let token = world.commit_with(9, &partitions);
    let is_rejected = |code: i16| code == ErrorCode::InvalidCommitOffsetSize.code();
    let responses = world.commit_response(token).topics[0].partitions.clone();
    assert!(
        responses.iter().any(|response| is_rejected(response.error_code)),
        "the budget should be exhausted"
    );
    // An existing member can still commit, rejoin and receive an assignment of the reserved size.
    assert_eq!(world.commit(generation, &ids[0], 2), ErrorCode::None);
    assert_eq!(commit(&mut world, "group-7", 6), 0);
    let response = world.join_now(&Join::new(&ids[0]));
    assert_eq!(response.error_code, 0);
    let assignment = "x".repeat(900);
    let token = world.sync(response.generation_id, &ids[0], &[(ids[0].as_str(), assignment.as_str())]);
    assert_eq!(world.sync_response(token).error_code, 0);
    assert_eq!(world.commit(response.generation_id, &ids[0], 3), ErrorCode::None);
    // A reload uses the same amount of memory.
    let before = world.memory.used();
    world.reload();
    assert_eq!(world.memory.used(), before);
    let outputs = world.coordinator.unload(ErrorCode::NotCoordinator);
    world.process_outputs(outputs);
    assert_eq!(world.memory.used(), 0);
}

/// Commits one offset for `group` and returns the error code.
fn commit_for(world: &mut World, group: &str) -> ErrorCode {
    let mut request = World::commit_request(-1, "", 5);
    request.group_id = group.into();
    let token = world.commit_with(9, &request);
    ErrorCode::from_code(world.commit_response(token).topics[0].partitions[0].error_code).unwrap()
}

#[test]
fn client_creating_many_groups_does_not_starve_others() {
    let policy = GroupPolicy { initial_rebalance_delay_ms: 0, ..GroupPolicy::default() };
    let mut world = World::with_memory(policy, 1_000_000);
    world.client_key = ClientKey::new([1, 1, 1]);
    let created =
        (0..1000).take_while(|index| commit_for(&mut world, &format!("a{index}")) == ErrorCode::None).count();
    assert!((80..200).contains(&created), "{created}");
    assert_eq!(commit_for(&mut world, "a0"), ErrorCode::None, "existing groups should still accept commits");
    world.client_key = ClientKey::new([2, 1, 1]);
    assert_eq!(commit_for(&mut world, "b"), ErrorCode::None);
    let (ids, generation) = world.stable_group(3);
    assert_eq!(world.commit(generation, &ids[0], 1), ErrorCode::None);
    // Offsets survive a restart, after which they are charged to no client.
    world.reload();
    world.client_key = ClientKey::new([3, 1, 1]);
    assert_eq!(commit_for(&mut world, "c"), ErrorCode::None);
    world.client_key = ClientKey::new([1, 1, 1]);
    let again =
        (0..1000).take_while(|index| commit_for(&mut world, &format!("d{index}")) == ErrorCode::None).count();
    assert!((10..created).contains(&again), "{again}");
    let outputs = world.coordinator.unload(ErrorCode::NotCoordinator);
    world.process_outputs(outputs);
    assert_eq!(world.memory.used(), 0);
}

#[test]
fn memory_pressure_triggers_sweep_of_empty_groups() {
    let policy = GroupPolicy { initial_rebalance_delay_ms: 0, ..GroupPolicy::default() };
    let mut world = World::with_memory(policy, 100_000);
    world.client_key = ClientKey::new([1, 1, 1]);
    let join_and_expire = |world: &mut World, group: String| {
        let mut join = Join::new("").version(3);
        join.request.group_id = group.into();
        let response = world.join_now(&join);
        if response.error_code == 0 {
            world.advance_time(10_001);
        }
        response.error_code
    };
    let created = (0..100).take_while(|index| join_and_expire(&mut world, format!("g{index}")) == 0).count();
    assert!((3..50).contains(&created), "{created}");
    world.advance_time(limits::SWEEP_RETRY_MS);
    assert_eq!(join_and_expire(&mut world, "one-more".to_owned()), 0);
}

#[test]
fn instance_id_and_client_id_lengths_are_limited() {
    let mut world = World::new();
    let named = |bytes: usize| Join::new("").instance(&"i".repeat(bytes));
    let rejected = world.join_now(&named(limits::INSTANCE_ID_BYTES_MAX + 1));
    assert_eq!(rejected.error_code, ErrorCode::InvalidRequest.code());
    world.client_id = "ä".repeat(16_000).into();
    assert_eq!(world.join_now(&named(limits::INSTANCE_ID_BYTES_MAX)).error_code, 0);
    let described = world.coordinator.describe(6, &"g".into());
    assert_eq!(described.members[0].client_id.len(), limits::CLIENT_ID_BYTES_MAX);
}

#[test]
fn group_id_length_is_limited() {
    let mut world = World::new();
    let mut request = World::commit_request(-1, "", 1);
    request.group_id = "g".repeat(limits::GROUP_ID_BYTES_MAX + 1).into();
    let token = world.commit_with(9, &request);
    assert_eq!(
        world.commit_response(token).topics[0].partitions[0].error_code,
        ErrorCode::InvalidGroupId.code()
    );
}
