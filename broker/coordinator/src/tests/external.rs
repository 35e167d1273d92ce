//! Tests in which external members and Kafka clients compete for a group, or for memory.

use fastrand::Rng;
use reactor::resource::ClientKey;
use wire::kafka::ErrorCode;
use wire::kafka::describe_groups::DescribedGroupMember;

use super::world::{Join, LogMode, World};
use crate::{Caller, GroupPolicy, PERMANENT, Reply};

/// Replaces the external members, and returns whether the coordinator has accepted them.
fn set_members(world: &mut World, count: usize) -> bool {
    let is_free = ["Empty", "Dead"].contains(&&*world.state());
    let (members, id) = (vec![DescribedGroupMember::default(); count], "g".into());
    let was_external = world.coordinator.describe(6, &id).protocol_type.as_str() == "rocketmq";
    let result =
        world.coordinator.set_external_members(&Caller::default(), &id, "rocketmq", members, world.now);
    if was_external || count == 0 {
        assert_eq!(result, Ok(()));
    } else {
        assert!(is_free || result.is_err(), "external members have joined Kafka members");
    }
    result.is_ok()
}

fn run(rng: &mut Rng) {
    let (mut world, mut members) = (World::new(), 0);
    for offset in 0..200 {
        match rng.u8(..16) {
            0..4 => {
                let count = rng.usize(..3);
                members = if set_members(&mut world, count) { count } else { members };
            }
            4 => {
                let token = world.join(&Join::new("").version(if rng.bool() { 3 } else { 9 }));
                if members > 0 {
                    assert_eq!(
                        world.join_response(token).error_code,
                        ErrorCode::InconsistentGroupProtocol.code()
                    );
                }
            }
            5 => {
                let token = world.commit_with(9, &World::commit_request(-1, "", offset));
                if members > 0 {
                    let code = world.commit_response(token).topics[0].partitions[0].error_code;
                    assert_eq!(code, ErrorCode::UnknownMemberId.code());
                }
            }
            6 => {
                let (token, request) = (world.token(), World::commit_request(-1, "", offset));
                let outputs =
                    world.coordinator.commit_external(&Caller::default(), &request, token, world.now);
                world.process_outputs(outputs);
            }
            7 | 8 => {
                let token = world.token();
                let outputs =
                    world.coordinator.delete_groups(&Caller::default(), &["g".into()], token, world.now);
                world.process_outputs(outputs);
                if members > 0 {
                    let Some(Reply::DeleteGroups(results)) = world.replies.remove(&token) else {
                        panic!("the deletion of a group with members was not refused");
                    };
                    assert_eq!(results[0].error_code, ErrorCode::NonEmptyGroup.code());
                }
            }
            9 => world.mode = if rng.bool() { LogMode::Held } else { LogMode::Immediate },
            10 => world.release(),
            11 if !world.held.is_empty() => world.fail(ErrorCode::NotEnoughReplicas),
            12 if rng.u8(..4) == 0 => {
                world.reload();
                members = 0;
            }
            _ => world.advance_time(rng.i64(0..700_000)),
        }
        world.coordinator.check_invariants();
        let described = world.coordinator.describe(6, &"g".into());
        let listed = if described.protocol_type.as_str() == "rocketmq" { described.members.len() } else { 0 };
        assert_eq!(listed, members);
    }
}

#[test]
fn external_members_exclude_kafka_clients_and_deletions() {
    let fixed = std::env::var("SEED").ok().map(|seed| seed.parse().unwrap());
    for _ in 0..fixed.map_or(30, |_| 1) {
        let seed = fixed.unwrap_or_else(|| fastrand::u64(..));
        println!("SEED={seed}");
        run(&mut Rng::with_seed(seed));
    }
}

/// Commits a permanent offset on a connection of its own, and returns whether that has succeeded.
fn commit_permanent(world: &mut World, group: u64, address: u64) -> bool {
    let mut request = World::commit_request(-1, "", 1);
    (request.group_id, request.retention_time_ms) = (group.to_string().into(), PERMANENT);
    let caller = Caller { client_key: ClientKey::new([group, group, address]), ..Caller::default() };
    let token = world.token();
    let outputs = world.coordinator.commit_external(&caller, &request, token, world.now);
    world.process_outputs(outputs);
    world.commit_response(token).topics[0].partitions[0].error_code == 0
}

#[test]
fn permanent_offsets_leave_memory_for_other_groups() {
    let mut world = World::with_memory(GroupPolicy::default(), 1 << 20);
    let used_percent = |world: &World| 100 * world.memory.used() / world.memory.limit();
    (0..1_000).find(|group| !commit_permanent(&mut world, *group, 1)).unwrap();
    assert_eq!(used_percent(&world), 50, "one address stops at half");
    world.reload();
    let rejected = (1_000..2_000).find(|group| !commit_permanent(&mut world, *group, *group)).unwrap();
    assert_eq!(used_percent(&world), 66, "neither a restart nor new addresses give them more");
    assert!(!set_members_of_new_group(&mut world) && commit_permanent(&mut world, 0, 1));

    world.client_key = ClientKey::new([1, 1, 1]);
    world.commit_many("kafka", 100);
    let token = world.token();
    let unused: Vec<_> = (0..30).map(|group| group.to_string().into()).collect();
    let outputs = world.coordinator.delete_groups(&Caller::default(), &unused, token, world.now);
    world.process_outputs(outputs);
    assert!(commit_permanent(&mut world, rejected, 2));
}

fn set_members_of_new_group(world: &mut World) -> bool {
    let members = vec![DescribedGroupMember::default()];
    world
        .coordinator
        .set_external_members(&Caller::default(), &"new".into(), "rocketmq", members, world.now)
        .is_ok()
}
