//! Load, snapshot, unload.

use std::sync::Arc;

use wire::kafka::ErrorCode;

use super::world::{Join, LogMode, World};
use crate::coordinator::{GroupPolicy, Record, Reply};

/// The records of a whole snapshot in parts of this weight.
pub(super) fn snapshot(world: &World, weight_max: u64) -> Vec<Record> {
    let mut records = Vec::new();
    let mut after = None;
    loop {
        let part = world.coordinator.snapshot(after.as_ref(), weight_max, None);
        records.extend(part.records);
        match part.next {
            Some(next) => after = Some(next),
            None => return records,
        }
    }
}

#[test]
fn a_stable_group_is_stable_after_a_reload_and_its_sessions_begin_anew() {
    let mut world = World::new();
    let (ids, generation) = world.stable(2);
    world.pass(9_000);
    world.reload();
    world.pass(9_000);
    assert_eq!(world.state(), "Stable");
    assert_eq!(world.heartbeat(generation, &ids[0]), ErrorCode::None);
    let token = world.sync(generation, &ids[1], &[]);
    assert_eq!(world.synced(token).assignment, ids[1].as_bytes());
    world.pass(1_000);
    assert_eq!(
        world.heartbeat(generation, &ids[1]),
        ErrorCode::UnknownMemberId,
        "that one was silent too long"
    );
}

#[test]
fn a_generation_whose_assignments_were_not_durable_is_not_there_after_a_reload() {
    let mut world = World::new();
    let (ids, generation) = world.stable(1);
    let answer = world.join_now(&Join::new(&ids[0]));
    assert_eq!(answer.generation_id, generation + 1);
    world.reload();
    assert_eq!(world.heartbeat(generation + 1, &ids[0]), ErrorCode::IllegalGeneration);
    assert_eq!(world.heartbeat(generation, &ids[0]), ErrorCode::None);
}

#[test]
fn a_group_larger_than_is_allowed_now_rebalances_when_it_is_loaded() {
    let mut world = World::new();
    let (ids, generation) = world.stable(3);
    let log = world.log.clone();
    let policy = GroupPolicy { members_max: 2, initial_rebalance_delay_ms: 0, ..GroupPolicy::default() };
    let mut world = World::with(policy);
    world.log = log;
    world.reload();
    assert_eq!(world.state(), "PreparingRebalance");
    let (first, second) = (world.join(&Join::new(&ids[0])), world.join(&Join::new(&ids[1])));
    let third = world.join_now(&Join::new(&ids[2]));
    assert_eq!(third.error_code, ErrorCode::GroupMaxSizeReached.code());
    assert_eq!(world.joined(first).generation_id, generation + 1);
    assert_eq!(world.joined(second).generation_id, generation + 1);
}

#[test]
fn a_snapshot_gives_the_same_state_as_the_log() {
    let mut world = World::new();
    let (ids, generation) = world.stable(2);
    for offset in 0..100 {
        world.commit(generation, &ids[0], offset);
    }
    let records = snapshot(&world, 1);
    assert_eq!(records.iter().map(Record::weight).sum::<u64>(), world.coordinator.live_weight());
    world.log = records;
    world.reload();
    assert_eq!((world.state(), world.position()), ("Stable".to_owned(), 99));
    assert_eq!(world.heartbeat(generation, &ids[1]), ErrorCode::None);
}

#[test]
fn a_snapshot_of_a_large_group_has_many_parts() {
    let mut world = World::new();
    world.commit_many("f", 10);
    world.commit_many("g", 2_500);
    world.commit_many("h", 10);
    world.mode = LogMode::Held;
    let mut request = World::commit_request(-1, "", 77);
    request.topics[0].partitions[0].partition_index = 2_000;
    world.commit_with(9, &request);
    let (mut records, mut after, mut parts) = (Vec::new(), None, 0);
    loop {
        let part = world.coordinator.snapshot(after.as_ref(), 100, None);
        assert!(part.records.len() <= 101, "{}", part.records.len());
        records.extend(part.records);
        parts += 1;
        after = part.next;
        if after.is_none() {
            break;
        }
    }
    assert!(parts >= 25, "{parts}");
    assert_eq!(records.len(), 2_520);
    world.log = records;
    world.reload();
    assert_eq!(world.coordinator.live_weight(), 2_523);
    assert_eq!(world.position_in("g", 2_000), 77);
    assert_eq!((world.position_in("g", 2_499), world.position_in("h", 9)), (5, 5));
}

#[test]
fn a_part_of_a_snapshot_ends_behind_a_group_that_says_much() {
    let mut world = World::new();
    let answer = world.join_now(&Join::new("").instance("i"));
    let much = "x".repeat(1 << 20);
    let syncs = world.sync(answer.generation_id, &answer.member_id, &[(&answer.member_id, &much)]);
    assert_eq!(world.synced(syncs).error_code, 0);
    world.commit_many("h", 10);
    let part = world.coordinator.snapshot(None, 100, None);
    assert_eq!(part.records.len(), 1);
    assert_eq!(world.coordinator.snapshot(part.next.as_ref(), 100, None).records.len(), 10);
}

#[test]
fn a_snapshot_has_what_is_on_its_way_to_the_log() {
    let mut world = World::new();
    world.commit(-1, "", 1);
    world.mode = LogMode::Held;
    world.commit_with(9, &World::commit_request(-1, "", 2));
    world.log = snapshot(&world, 100);
    world.reload();
    assert_eq!(world.position(), 2, "the log before the snapshot, with that commit, is about to go");
}

#[test]
fn a_snapshot_that_is_cut_anywhere_puts_nothing_back() {
    let mut world = World::new();
    let (ids, generation) = world.stable(1);
    world.commit(generation, &ids[0], 1);
    world.mode = LogMode::Held;
    world.commit_with(9, &World::commit_request(generation, &ids[0], 2));
    world.join_now(&Join::new(&ids[0]));
    world.sync(generation + 1, &ids[0], &[(&ids[0], "all")]);
    let before: Vec<Record> =
        world.log.iter().chain(world.held.iter().flat_map(|append| &*append.records)).cloned().collect();
    let part = snapshot(&world, 100);
    assert!(!part.is_empty());
    for cut in 0..=part.len() {
        world.log = before.iter().chain(&part[..cut]).cloned().collect();
        world.reload();
        let is_known = world.heartbeat(generation + 1, &ids[0]);
        assert_eq!((world.position(), is_known), (2, ErrorCode::None), "{cut} of {}", part.len());
    }
}

#[test]
fn a_snapshot_has_nothing_that_is_staged_behind_it_or_was_refused() {
    let mut world = World::new();
    world.commit(-1, "", 1);
    world.mode = LogMode::Held;
    world.commit_with(9, &World::commit_request(-1, "", 2));
    world.commit_with(9, &World::commit_request(-1, "", 3));
    let (first, second) = (world.held[0].id, world.held[1].id);
    let position = |world: &World, unstaged| {
        let part = world.coordinator.snapshot(None, 100, unstaged);
        let [Record::Offset(_, Some(value))] = &*part.records else { panic!("one position: {part:?}") };
        value.offset
    };
    let all = [Some(first), Some(second), None].map(|unstaged| position(&world, unstaged));
    assert_eq!(all, [1, 2, 3]);
    let outputs = world.coordinator.append_finished(second, Err(ErrorCode::KafkaStorageError), world.now);
    assert!(outputs.replies.is_empty(), "its turn comes after the first");
    assert_eq!(position(&world, None), 2);
}

#[test]
fn a_snapshot_is_asked_for_when_the_log_has_grown_and_once() {
    let mut world = World::new();
    let mut offset = 0;
    while !world.coordinator.wants_snapshot() {
        world.commit(-1, "", offset);
        offset += 1;
        assert!(offset <= 5_000);
    }
    world.coordinator.snapshot_begins();
    world.commit(-1, "", offset);
    assert!(!world.coordinator.wants_snapshot());
    world.coordinator.snapshot_ends(None);
    assert!(!world.coordinator.wants_snapshot());
}

#[test]
fn who_waits_when_the_partition_is_moved_away_is_told_to_look_elsewhere() {
    let mut world = World::new();
    let (ids, generation) = world.stable(2);
    let joins = world.join(&Join::new(&ids[0]));
    world.mode = LogMode::Held;
    let commits = world.commit_with(9, &World::commit_request(generation, &ids[1], 2));
    let late = world.held.front().unwrap().id;
    let outputs = world.coordinator.unload(ErrorCode::NotCoordinator);
    assert!(outputs.appends.is_empty());
    world.held.clear();
    world.carry_out(outputs);
    let not_here = ErrorCode::NotCoordinator.code();
    assert_eq!(world.joined(joins).error_code, not_here);
    assert_eq!(world.committed(commits).topics[0].partitions[0].error_code, not_here);
    assert!(world.waiting.is_empty());
    assert_eq!(world.coordinator.next_deadline(), None);
    let outputs = world.coordinator.append_finished(late, Ok(()), world.now);
    assert!(outputs.replies.is_empty(), "a result that comes too late has no effect");
    let syncs = world.sync(generation, &ids[0], &[]);
    assert!(matches!(world.replies.remove(&syncs), Some(Reply::Sync(answer)) if answer.error_code != 0));
}

#[test]
fn members_that_no_coordinator_writes_down_are_left_out_of_a_group() {
    let mut world = World::new();
    let (ids, generation) = world.stable(2);
    let Some(Record::Group(id, Some(value))) = world.log.last().cloned() else { panic!("a group") };
    let mut value = Arc::unwrap_or_clone(value);
    let (first, mut second) = (value.members[0].clone(), value.members[1].clone());
    second.member_id = "".into();
    value.members.extend([first, second]);
    world.log.push(Record::Group(id.clone(), Some(Arc::new(value.clone()))));
    world.reload();
    assert_eq!(world.state(), "Stable");
    assert!(ids.iter().all(|id| world.heartbeat(generation, id) == ErrorCode::None));
    value.protocol = None;
    world.log.push(Record::Group(id, Some(Arc::new(value))));
    world.reload();
    assert_eq!(world.state(), "Empty");
    world.stable(1);
}
