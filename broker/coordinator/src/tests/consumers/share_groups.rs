//! Tests of share groups: assignment, the lifecycle of queues, and their separation from other groups.

use std::collections::{BTreeMap, BTreeSet};

use broker_metadata::session::Session;
use broker_shard::PartitionId;
use broker_shard::queues::{QueueCommand, QueueStamp, QueueStart};
use wire::kafka::consumer_group_heartbeat::ConsumerGroupHeartbeatResponse as Response;
use wire::kafka::list_groups::ListGroupsRequest;
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::kafka::share_group_heartbeat::ShareGroupHeartbeatRequest;
use wire::kafka::{ErrorCode, Str};

use super::harness::{Harness, caller, join_heartbeat};
use crate::group::consumer::{GroupType, QueueWork, check_heartbeat, to_consumer_heartbeat};
use crate::tests::world::Join;
use crate::{GroupCoordinator, GroupPolicy, Now, Outputs, Reply, limits};

type Commands = Vec<(PartitionId, QueueCommand)>;

fn harness_with(partitions: usize) -> Harness {
    let mut harness = Harness::new(GroupPolicy::default(), 256 << 20);
    harness.add_partitions("a", partitions);
    harness
}

impl Harness {
    /// Runs a request to completion.
    fn ask(&mut self, step: impl FnOnce(&mut GroupCoordinator<u64>, u64, Now) -> Outputs<u64>) -> Reply {
        let token = self.send(step);
        self.run(0);
        self.replies.remove(&token).expect("the request should have a response")
    }

    fn share_heartbeat(&mut self, member: &str, member_epoch: i32, topics: Option<&[&str]>) -> Response {
        let request = to_consumer_heartbeat(ShareGroupHeartbeatRequest {
            group_id: "g".into(),
            member_id: member.into(),
            member_epoch,
            rack_id: None,
            subscribed_topic_names: topics.map(|names| names.iter().map(|name| Str::from(*name)).collect()),
        });
        check_heartbeat(1, &request).unwrap();
        let reply = self.ask(|groups, token, now| {
            groups.heartbeat_as(GroupType::Share, &caller(), &Session::INTERNAL, &request, token, now)
        });
        let Reply::ConsumerHeartbeat(response) = reply else { panic!("{reply:?}") };
        response
    }

    /// Joins or rejoins with topic `a`, and returns the assigned partitions.
    fn join(&mut self, member: &str) -> Vec<i32> {
        self.run(100);
        partitions(&self.share_heartbeat(member, 0, Some(&["a"])))
    }

    fn leave(&mut self, member: &str) {
        assert_eq!(self.share_heartbeat(member, -1, None).error_code, 0);
    }

    /// Returns the commands of all jobs, each with the position of its job.
    fn pending_commands(&mut self) -> Vec<(usize, Commands)> {
        let (stamp, mut pending) = (QueueStamp { epoch: 0, offset: self.log.len() as i64 }, Vec::new());
        for job in std::mem::take(&mut self.queue_jobs) {
            match self.coordinator.queue_work(&job, stamp) {
                QueueWork::Done => continue,
                QueueWork::Wait => {}
                QueueWork::Run(commands) => pending.push((self.queue_jobs.len(), commands)),
            }
            self.queue_jobs.push(job);
        }
        pending
    }

    fn report(&mut self, job: usize, succeeded: &[(PartitionId, QueueCommand)]) {
        let outputs = self.coordinator.on_queues_updated(&self.queue_jobs[job], succeeded, self.now);
        self.process_outputs(outputs);
    }

    /// Sends all pending commands, and returns their kinds. Those for the `offline` partition fail.
    fn run_commands(&mut self, offline: Option<i32>) -> Vec<(i32, &'static str)> {
        let mut sent = Vec::new();
        for (job, mut commands) in self.pending_commands() {
            sent.extend(commands.iter().map(|(partition, command)| (partition.index, kind(*command))));
            commands.retain(|(partition, _)| Some(partition.index) != offline);
            self.report(job, &commands);
        }
        self.run(0);
        sent
    }

    /// Leaves an empty group with ready queues on topic `a`.
    fn create_queues(&mut self) {
        self.join("first");
        self.run_commands(None);
        self.leave("first");
    }

    fn delete_queues(&mut self) -> Reply {
        self.ask(|groups, token, now| groups.delete_queues(&caller(), "g", &["a".into()], token, now))
    }

    fn prepare_reset(&mut self, index: i32) -> Reply {
        let partitions = BTreeMap::from([("a".into(), BTreeSet::from([index]))]);
        self.ask(|groups, token, now| groups.prepare_reset(&caller(), &"g".into(), &partitions, token, now))
    }

    fn queue_count(&self) -> Option<usize> {
        Some(self.coordinator.group_queues("g").ok()?.by_topic().map(|(.., count)| count).sum())
    }

    fn partition(&self, index: i32) -> PartitionId {
        PartitionId { topic: self.topics().by_name["a"].0, index }
    }
}

fn partitions(response: &Response) -> Vec<i32> {
    let assignment = response.assignment.as_ref().unwrap_or_else(|| panic!("{response:?}"));
    assignment.topic_partitions.iter().flat_map(|topic| topic.partitions.clone()).collect()
}

fn kind(command: QueueCommand) -> &'static str {
    match command {
        QueueCommand::Initialize(_, QueueStart::Configured) => "initialize",
        QueueCommand::Initialize(_, QueueStart::Earliest) => "earliest",
        QueueCommand::Delete(_) => "delete",
        other => panic!("{other:?}"),
    }
}

fn error_of(reply: &Reply) -> ErrorCode {
    let code = match reply {
        Reply::Queues(outcome) => {
            return outcome.as_ref().map_or_else(|error| error.code, |()| ErrorCode::None);
        }
        Reply::OffsetDelete(outcome) => return outcome.as_ref().err().copied().unwrap_or(ErrorCode::None),
        Reply::Join(response) => response.error_code,
        Reply::ConsumerHeartbeat(response) => response.error_code,
        Reply::OffsetCommit(response) => response.topics[0].partitions[0].error_code,
        Reply::DeleteGroups(results) => results[0].error_code,
        other => panic!("{other:?}"),
    };
    ErrorCode::from_code(code).unwrap()
}

#[test]
fn only_partitions_with_a_queue_are_assigned() {
    let mut harness = harness_with(3);
    let joined = harness.share_heartbeat("m", 0, Some(&["a"]));
    assert_eq!((partitions(&joined), joined.heartbeat_interval_ms), (vec![], 100));
    assert_eq!(harness.run_commands(Some(1)), [(0, "initialize"), (1, "initialize"), (2, "initialize")]);
    harness.run(limits::STARTING_PERIOD_MS);
    let partial = harness.share_heartbeat("m", joined.member_epoch, None);
    assert_eq!((partitions(&partial), partial.heartbeat_interval_ms), (vec![0, 2], 500));
    assert_eq!(harness.run_commands(None), [(1, "initialize")]);
    let complete = harness.share_heartbeat("m", partial.member_epoch, None);
    assert_eq!((partitions(&complete), complete.heartbeat_interval_ms), (vec![0, 1, 2], 5_000));
    assert_eq!((harness.run_commands(None), harness.queue_jobs.len()), (vec![], 0));
    assert_eq!(harness.join("second"), [0, 1, 2]);
    assert_eq!(harness.matches_log(), Some(true));
}

#[test]
fn every_partition_has_two_members_and_every_member_a_partition() {
    for (partition_count, members) in
        [(1, 1), (1, 50), (32, 100), (100, 150), (3_000, 1), (3_000, 3), (2_500, 7)]
    {
        let mut harness = harness_with(partition_count);
        let names: Vec<String> = (0..members).map(|number| format!("m{number}")).collect();
        for name in &names {
            harness.share_heartbeat(name, 0, Some(&["a"]));
        }
        harness.join("m0");
        harness.join("m0");
        harness.run_commands(None);
        let mut sharers = vec![0; partition_count];
        for name in &names {
            let assigned = harness.join(name);
            assert!(!assigned.is_empty() && assigned.is_sorted());
            for index in assigned {
                sharers[index as usize] += 1;
            }
        }
        let (fewest, most) = (*sharers.iter().min().unwrap(), *sharers.iter().max().unwrap());
        let expected = (limits::SHARED_PARTITIONS_TARGET / partition_count).max(2).min(members);
        assert!(
            fewest >= expected && most <= fewest + 1,
            "{partition_count} x {members}: {fewest} to {most}"
        );
        assert!(sharers.iter().sum::<usize>() <= expected * partition_count + members);
    }
}

#[test]
fn members_get_only_their_own_topics_and_are_removed_after_their_session() {
    let mut harness = harness_with(2);
    harness.add_partitions("b", 1);
    harness.create_queues();
    assert_eq!(harness.join("m"), [0, 1]);
    harness.run(100);
    let epoch = harness.share_heartbeat("n", 0, Some(&["b"])).member_epoch;
    assert_eq!(harness.run_commands(None), [(0, "initialize")]);
    assert_eq!(partitions(&harness.share_heartbeat("n", epoch, None)), [0]);
    assert_eq!(harness.share_heartbeat("n", epoch + 9, None).error_code, ErrorCode::FencedMemberEpoch.code());
    harness.run(44_950);
    assert_eq!(harness.share_heartbeat("m", epoch - 1, None).error_code, ErrorCode::UnknownMemberId.code());
    assert_eq!(harness.share_heartbeat("n", epoch, None).error_code, 0);
}

#[test]
fn commands_wait_until_their_intent_is_durable() {
    let mut harness = harness_with(1);
    harness.create_queues();
    let token =
        harness.send(|groups, token, now| groups.delete_queues(&caller(), "g", &["a".into()], token, now));
    assert_eq!(harness.pending_commands(), []);
    harness.finish_append(Err(ErrorCode::NotEnoughReplicas));
    assert_eq!(error_of(&harness.replies[&token]), ErrorCode::CoordinatorNotAvailable);
    assert_eq!(harness.pending_commands(), []);
    harness.run(limits::WRITE_RETRY_MS);
    assert_eq!(harness.run_commands(None), [(0, "delete")]);
}

#[test]
fn deletion_resumes_after_a_failover_and_precedes_a_new_queue() {
    let mut harness = harness_with(2);
    harness.create_queues();
    assert_eq!(error_of(&harness.delete_queues()), ErrorCode::None);
    assert_eq!(harness.run_commands(Some(1)), [(0, "delete"), (1, "delete")]);
    harness.reload();
    harness.run(0);
    assert!(harness.coordinator.is_deleting_queues("g", &"a".into()));
    assert!(harness.join("m").is_empty());
    assert_eq!(harness.run_commands(Some(1)), [(0, "initialize"), (1, "delete")]);
    assert_eq!(harness.join("m"), [0]);
    assert_eq!(harness.run_commands(None), [(1, "delete")]);
    assert_eq!(harness.join("m"), [0]);
    assert_eq!(harness.run_commands(None), [(1, "initialize")]);
    assert_eq!(harness.join("m"), [0, 1]);
}

#[test]
fn late_initialization_does_not_undo_a_deletion() {
    let mut harness = harness_with(1);
    harness.join("m");
    let (job, initialize) = harness.pending_commands().remove(0);
    assert_eq!(error_of(&harness.delete_queues()), ErrorCode::NonEmptyGroup);
    harness.leave("m");
    harness.delete_queues();
    harness.report(job, &initialize);
    assert_eq!(harness.run_commands(None), [(0, "delete")]);
    assert_eq!(harness.queue_count(), Some(0));
}

#[test]
fn queues_of_an_empty_group_follow_its_topic() {
    let mut harness = harness_with(1);
    harness.create_queues();
    harness.add_partitions("a", 1);
    harness.coordinator.on_topics_deleted(harness.now);
    harness.run(0);
    assert_eq!(harness.run_commands(None), [(1, "earliest")]);
    harness.add_partitions("a", 1);
    assert_eq!(harness.join("m"), [0, 1]);
    assert_eq!(harness.run_commands(None), [(2, "earliest")]);
    harness.add_partitions("a", 0);
    harness.add_partitions("a", 1);
    assert!(harness.join("m").is_empty());
    assert_eq!(harness.run_commands(None), [(0, "initialize")]);
    assert_eq!((harness.join("m"), harness.queue_count()), (vec![0], Some(1)));
}

#[test]
fn empty_group_survives_snapshots_and_expires_only_without_queues() {
    let mut harness = harness_with(2);
    harness.create_queues();
    let policy = GroupPolicy::default();
    harness.run(2 * policy.offsets_retention_ms);
    let snapshot = harness.coordinator.snapshot(None, u64::MAX, None);
    harness.log.clear();
    harness.write(&snapshot.records);
    harness.reload();
    harness.run(2 * policy.offsets_retention_ms);
    assert_eq!(harness.queue_count(), Some(2));
    let deleted =
        harness.ask(|groups, token, now| groups.delete_groups(&caller(), &["g".into()], token, now));
    assert_eq!(error_of(&deleted), ErrorCode::NonEmptyGroup, "the queues must be deleted first");
    harness.add_partitions("a", 0);
    harness.run(policy.offsets_sweep_interval_ms);
    harness.run(policy.offsets_sweep_interval_ms);
    assert_eq!((harness.run_commands(None), harness.queue_count(), harness.memory.used()), (vec![], None, 0));
}

#[test]
fn reset_creates_the_group_and_needs_a_record_of_its_own() {
    let mut harness = harness_with(2);
    assert_eq!(error_of(&harness.prepare_reset(1)), ErrorCode::None);
    assert_eq!(harness.run_commands(None), [(0, "initialize"), (1, "earliest")]);
    let (batches, topic) = (harness.log.len(), Str::from("a"));
    harness.prepare_reset(1);
    assert!(harness.log.len() > batches && harness.coordinator.may_stamp_reset("g", [&topic].into_iter()));
    assert!(!harness.coordinator.expects_queue("g", harness.partition(0)));
    harness.join("m");
    assert!(!harness.coordinator.may_stamp_reset("g", [&topic].into_iter()));
    assert_eq!(error_of(&harness.prepare_reset(1)), ErrorCode::NonEmptyGroup);
    assert_eq!(
        [0, 2].map(|index| harness.coordinator.expects_queue("g", harness.partition(index))),
        [true, false]
    );
}

#[test]
fn share_group_rejects_the_requests_of_other_groups() {
    let mut harness = harness_with(1);
    harness.create_queues();
    let consumer = join_heartbeat("m", &["a"]);
    let partitions = vec![OffsetCommitRequestPartition::default()];
    let commit = OffsetCommitRequest {
        group_id: "g".into(),
        generation_id_or_member_epoch: -1,
        topics: vec![OffsetCommitRequestTopic { name: "a".into(), partitions, ..Default::default() }],
        ..Default::default()
    };
    let replies = [
        harness.ask(|groups, token, now| {
            groups.consumer_heartbeat(&caller(), &Session::INTERNAL, &consumer, token, now)
        }),
        harness.ask(|groups, token, now| groups.commit(&caller(), &commit, token, now)),
        harness.ask(|groups, token, now| {
            groups.delete_offsets(&caller(), &"g".into(), &[("a".into(), 0)], token, now)
        }),
    ];
    assert_eq!(replies.each_ref().map(error_of), [ErrorCode::GroupIdNotFound; 3]);
    let join = harness.ask(|groups, token, now| groups.join(&caller(), &Join::new("").request, token, now));
    assert_eq!(error_of(&join), ErrorCode::InconsistentGroupProtocol);
    assert!(harness.describe().is_none());
    let list = |name: &str| {
        harness
            .coordinator
            .list(&ListGroupsRequest { types_filter: vec![name.into()], ..Default::default() })
            .len()
    };
    assert_eq!(["Share", "consumer", "classic"].map(list), [1, 0, 0]);

    let mut harness = harness_with(1);
    harness.ask(|groups, token, now| groups.commit(&caller(), &commit, token, now));
    assert_eq!(harness.share_heartbeat("m", 0, Some(&["a"])).error_code, ErrorCode::GroupIdNotFound.code());
    assert_eq!(error_of(&harness.prepare_reset(0)), ErrorCode::GroupIdNotFound);
}

#[test]
fn members_and_queues_are_limited() {
    let mut policy = GroupPolicy::default();
    policy.share.members_max = 1;
    let mut harness = Harness::new(policy, 1 << 20);
    harness.add_partitions("a", 1);
    harness.join("m");
    assert_eq!(
        harness.share_heartbeat("n", 0, Some(&["a"])).error_code,
        ErrorCode::GroupMaxSizeReached.code()
    );
    harness.leave("m");
    harness.add_partitions("a", 2 << 20);
    assert_eq!(error_of(&harness.prepare_reset(0)), ErrorCode::GroupMaxSizeReached);
    assert_eq!(harness.queue_count(), Some(1));
}
