//! Scenario tests for consumer groups: timeouts, limits, failures and protocol migration.

use wire::kafka::ErrorCode;
use wire::kafka::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest as Request, ConsumerGroupHeartbeatResponse as Response,
};
use wire::kafka::consumer_offsets::encode_value;
use wire::kafka::consumer_protocol::{Assignment, NamedPartitions, Subscription};
use wire::kafka::heartbeat::HeartbeatRequest;
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::kafka::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment};

use super::harness::{Harness, caller, join_heartbeat};
use crate::tests::world::{Join, subscription};
use crate::{Caller, GroupPolicy, Reply, limits};

fn harness_with(policy: GroupPolicy, bytes_max: usize) -> Harness {
    let mut harness = Harness::new(policy, bytes_max);
    harness.add_partitions("a", 4);
    harness
}

fn default_harness() -> Harness {
    harness_with(GroupPolicy::default(), 1 << 30)
}

fn heartbeat_at(member: &str, member_epoch: i32) -> Request {
    Request { group_id: "g".into(), member_id: member.into(), member_epoch, ..Default::default() }
}

fn assigned_count(response: &Response) -> usize {
    response
        .assignment
        .iter()
        .flat_map(|assignment| &assignment.topic_partitions)
        .map(|topic| topic.partitions.len())
        .sum()
}

impl Harness {
    fn take_response(&mut self, token: u64) -> Response {
        let Some(Reply::ConsumerHeartbeat(response)) = self.replies.remove(&token) else {
            panic!("no heartbeat response")
        };
        response
    }

    /// Sends a heartbeat, advances time by one second and returns the response.
    fn heartbeat(&mut self, request: &Request) -> Response {
        let token = self.send_heartbeat(request);
        self.run(1_000);
        self.take_response(token)
    }

    fn members(&self) -> Vec<String> {
        self.describe().unwrap().members.iter().map(|member| member.member_id.to_string()).collect()
    }

    /// Creates a stable classic group with one member whose assignment includes user data.
    fn create_classic_group(&mut self, protocol_type: &str, assignor: &str, metadata: &[u8]) {
        let mut request = Join::new("").instance("i").with_protocols(&[(assignor, metadata)]).request;
        request.protocol_type = protocol_type.into();
        let token = self.send(|coordinator, token, now| coordinator.join(&caller(), &request, token, now));
        self.run(0);
        let Some(Reply::Join(joined)) = self.replies.remove(&token) else { panic!("no JoinGroup response") };
        assert_eq!(joined.leader, joined.member_id);
        let assignment = encode_value(&Assignment { topics: Vec::new(), user_data: Some("tasks".into()) }, 0);
        let request = SyncGroupRequest {
            group_id: "g".into(),
            generation_id: joined.generation_id,
            assignments: vec![SyncGroupRequestAssignment { member_id: joined.leader, assignment }],
            member_id: joined.member_id,
            protocol_type: joined.protocol_type,
            protocol_name: joined.protocol_name,
            ..Default::default()
        };
        self.send(|coordinator, token, now| coordinator.sync(&caller(), &request, token, now));
        self.run(100);
    }
}

#[test]
fn unchanged_heartbeat_neither_writes_nor_waits() {
    let mut harness = default_harness();
    harness.heartbeat(&join_heartbeat("x", &["a"]));
    let other = harness.send_heartbeat(&join_heartbeat("y", &[]));
    harness.add_partitions("unrelated", 1);
    let token = harness.send_heartbeat(&heartbeat_at("x", 2));
    let response = harness.take_response(token);
    assert_eq!(
        (response.member_epoch, response.assignment, response.heartbeat_interval_ms),
        (2, None, 5_000)
    );
    assert!(!harness.replies.contains_key(&other));
    harness.finish_append(Ok(()));
    assert!(harness.appends.is_empty());
}

#[test]
fn member_that_does_not_revoke_is_removed_even_after_reload() {
    for reloads in [false, true] {
        let mut harness = default_harness();
        harness.heartbeat(&join_heartbeat("x", &["a"]));
        assert_eq!(
            harness.heartbeat(&join_heartbeat("y", &["a"])).heartbeat_interval_ms,
            limits::FAST_HEARTBEAT_INTERVAL_MS
        );
        assert_eq!(assigned_count(&harness.heartbeat(&heartbeat_at("x", 2))), 2);
        if reloads {
            harness.reload();
        }
        harness.run(0);
        harness.run(26_000);
        assert_eq!(
            (
                harness.heartbeat(&heartbeat_at("x", 2)).error_code,
                assigned_count(&harness.heartbeat(&heartbeat_at("y", 3)))
            ),
            (0, 0)
        );
        harness.run(2_000);
        assert_eq!(harness.members(), ["y"]);
        assert_eq!(assigned_count(&harness.heartbeat(&heartbeat_at("y", 3))), 4);
    }
}

#[test]
fn failed_append_is_hidden_from_members_and_retried() {
    let mut harness = default_harness();
    let token = harness.send_heartbeat(&join_heartbeat("x", &["a"]));
    harness.finish_append(Err(ErrorCode::KafkaStorageError));
    let response = harness.take_response(token);
    assert_eq!(
        (response.error_code, assigned_count(&response)),
        (ErrorCode::CoordinatorNotAvailable.code(), 0)
    );
    let again = harness.send_heartbeat(&join_heartbeat("x", &["a"]));
    assert!(!harness.replies.contains_key(&again));
    harness.run(limits::WRITE_RETRY_MS);
    assert_eq!((assigned_count(&harness.take_response(again)), harness.matches_log()), (4, Some(true)));
}

#[test]
fn backlog_is_bounded_while_log_is_stalled() {
    let mut harness = default_harness();
    for round in 0..4_000 {
        harness.send_heartbeat(&join_heartbeat("x", &[["a", "b"][round % 2]]));
    }
    assert!(harness.memory.used() < limits::BACKLOG_BYTES_MAX + (16 << 10));
    assert_eq!(harness.take_response(4_000).error_code, ErrorCode::CoordinatorLoadInProgress.code());
    (0..10).for_each(|_| harness.run(1_000));
    assert!(harness.memory.used() < 16 << 10);
}

#[test]
fn memory_limit_rejects_only_new_members() {
    let mut harness = harness_with(GroupPolicy::default(), 64 << 10);
    let codes: Vec<_> = (0..30)
        .map(|member| harness.heartbeat(&join_heartbeat(&member.to_string(), &["a"])).error_code)
        .collect();
    assert_eq!((codes[5], codes[29]), (0, ErrorCode::GroupMaxSizeReached.code()));
    assert!(harness.memory.used() <= 64 << 10);
    assert_eq!(assigned_count(&harness.heartbeat(&heartbeat_at("0", 2))), 1);
}

#[test]
fn oversized_subscription_is_rejected_without_blocking_group() {
    let mut harness = harness_with(GroupPolicy::default(), 1 << 20);
    harness.add_partitions("huge", 100_000);
    harness.heartbeat(&join_heartbeat("x", &["a"]));
    assert_eq!(
        harness.heartbeat(&join_heartbeat("y", &["huge"])).error_code,
        ErrorCode::GroupMaxSizeReached.code()
    );
    let response = harness.heartbeat(&heartbeat_at("x", 2));
    assert_eq!((response.member_epoch, response.assignment), (4, None));
    assert_eq!(harness.describe().unwrap().group_state, "Stable");
}

#[test]
fn large_assignment_runs_as_job_and_survives_partial_write() {
    let mut harness = default_harness();
    harness.add_partitions("a", 2_996);
    for member in 0..600 {
        harness.send_heartbeat(&join_heartbeat(&member.to_string(), &["a"]));
        harness.finish_append(Ok(()));
    }
    assert_eq!(harness.jobs.len(), 1);
    harness.run(1_000);
    harness.log.pop();
    harness.reload();
    let targets = |harness: &Harness| {
        harness
            .describe()
            .unwrap()
            .members
            .into_iter()
            .flat_map(|member| member.target_assignment.topic_partitions)
    };
    assert!((1..600).contains(&targets(&harness).count()));
    harness.heartbeat(&heartbeat_at("0", 1));
    assert_eq!(targets(&harness).filter(|topic| topic.partitions.len() == 5).count(), 600);
    harness.run(45_000);
    assert!(harness.members().is_empty());
}

#[test]
fn unsubscribed_offsets_expire_and_then_the_group() {
    let policy = GroupPolicy {
        offsets_retention_ms: 10_000,
        offsets_sweep_interval_ms: 1_000,
        ..GroupPolicy::default()
    };
    let mut harness = harness_with(policy, 1 << 30);
    harness.add_partitions("b", 1);
    harness.add_partitions("c", 1);
    let topic = |name: &str| OffsetCommitRequestTopic {
        name: name.into(),
        partitions: vec![OffsetCommitRequestPartition::default()],
        ..Default::default()
    };
    let request = OffsetCommitRequest {
        group_id: "g".into(),
        topics: ["a", "b", "c"].map(topic).into(),
        ..Default::default()
    };
    harness.send(|coordinator, token, now| coordinator.commit(&caller(), &request, token, now));
    harness.heartbeat(&Request { subscribed_topic_regex: Some("b+".into()), ..join_heartbeat("x", &["a"]) });
    let retained_topics = |harness: &Harness| {
        harness
            .coordinator
            .committed_partitions("g")
            .iter()
            .map(|topic| topic.name.as_str())
            .collect::<String>()
    };
    harness.run(20_000);
    assert_eq!(retained_topics(&harness), "ab");
    harness.heartbeat(&heartbeat_at("x", -1));
    harness.reload();
    harness.run(8_000);
    assert_eq!(retained_topics(&harness), "ab");
    harness.run(2_000);
    assert_eq!(
        (harness.coordinator.group_count(), harness.memory.used(), harness.coordinator.live_weight()),
        (0, 0, 0)
    );
    harness.reload();
    assert_eq!(harness.coordinator.group_count(), 0);
}

#[test]
fn rejected_upgrade_reports_reason_and_leaves_group_intact() {
    let (valid, oversized) = (subscription(&["a"]), [subscription(&["a"]), vec![0; 300 << 10]].concat());
    for (upgrades, protocol_type, assignor, metadata, reason) in [
        (false, "consumer", "range", &valid[..], "migration.policy"),
        (true, "connect", "range", &valid, "consumer protocol type"),
        (true, "consumer", "stream", &valid, "custom user data"),
        (true, "consumer", "range", &[0, 0, 127, 0, 0, 0], "malformed"),
        (true, "consumer", "range", &oversized, "malformed"),
    ] {
        let mut policy = GroupPolicy::default();
        policy.consumer.allows_upgrade = upgrades;
        let mut harness = harness_with(policy, 1 << 30);
        harness.create_classic_group(protocol_type, assignor, metadata);
        let (written, response) = (harness.log.len(), harness.heartbeat(&join_heartbeat("x", &["a"])));
        assert_eq!((response.error_code, harness.log.len()), (ErrorCode::GroupIdNotFound.code(), written));
        assert!(response.error_message.unwrap().contains(reason), "{reason}");
        assert_eq!(harness.coordinator.describe(5, &"g".into()).group_state, "Stable");
    }
}

#[test]
fn empty_group_converts_regardless_of_migration_policy() {
    let mut policy = GroupPolicy::default();
    (policy.consumer.allows_upgrade, policy.consumer.allows_downgrade) = (false, false);
    let mut harness = harness_with(policy, 1 << 30);
    for _ in 0..2 {
        assert_eq!(assigned_count(&harness.heartbeat(&join_heartbeat("x", &["a"]))), 4);
        harness.heartbeat(&heartbeat_at("x", -1));
        harness.create_classic_group("connect", "any", b"");
        assert_eq!(harness.heartbeat(&heartbeat_at("x", 2)).error_code, ErrorCode::UnknownMemberId.code());
        harness.run(20_000);
    }
}

#[test]
fn group_recovers_from_any_lost_batch() {
    for lost in 0..5 {
        let mut harness = default_harness();
        harness.create_classic_group("consumer", "range", &subscription(&["a"]));
        harness.heartbeat(&join_heartbeat("x", &["a"]));
        harness.heartbeat(&join_heartbeat("y", &["a"]));
        harness.heartbeat(&heartbeat_at("x", -1));
        harness.log.remove(lost);
        harness.reload();
        harness.run(0);
        harness.run(45_000);
        assert_eq!(
            (assigned_count(&harness.heartbeat(&join_heartbeat("z", &["a"]))), harness.matches_log()),
            (4, Some(true))
        );
    }
}

#[test]
fn upgrade_does_not_reassign_unrevoked_partitions() {
    let mut harness = default_harness();
    let owned = vec![NamedPartitions { topic: "a".into(), partitions: vec![0, 1, 2] }];
    harness.create_classic_group(
        "consumer",
        "cooperative-sticky",
        &encode_value(&Subscription { owned, ..Default::default() }, 3),
    );
    assert_eq!(assigned_count(&harness.heartbeat(&join_heartbeat("x", &["a"]))), 1);
}

#[test]
fn downgrade_waits_until_all_partitions_are_owned() {
    let mut harness = default_harness();
    harness.create_classic_group("consumer", "range", &subscription(&["a"]));
    harness.heartbeat(&join_heartbeat("x", &["a"]));
    harness.heartbeat(&heartbeat_at("x", -1));
    let member_id = harness.members().remove(0).into();
    let request =
        HeartbeatRequest { group_id: "g".into(), member_id, generation_id: 1, ..Default::default() };
    for _ in 0..3 {
        assert_eq!(
            harness.coordinator.heartbeat(&request, harness.now).error_code,
            ErrorCode::RebalanceInProgress.code()
        );
        harness.run(1_000);
    }
    assert_eq!(harness.describe().unwrap().group_state, "Reconciling");
}

#[test]
fn expired_classic_member_cannot_rejoin_with_old_id() {
    let mut harness = default_harness();
    harness.heartbeat(&join_heartbeat("x", &["a"]));
    let join = |harness: &mut Harness, id: &str| {
        let mut request = Join::new(id).with_protocols(&[("range", &subscription(&["a"]))]).request;
        request.session_timeout_ms = 6_000;
        let token = harness.send(|coordinator, token, now| coordinator.join(&caller(), &request, token, now));
        harness.run(100);
        let Some(Reply::Join(joined)) = harness.replies.remove(&token) else {
            panic!("no JoinGroup response")
        };
        joined
    };
    let id = join(&mut harness, "").member_id;
    assert_eq!(join(&mut harness, &id).error_code, 0);
    harness.run(6_000);
    assert_eq!(harness.members(), ["x"]);
    assert_eq!(join(&mut harness, &id).error_code, ErrorCode::UnknownMemberId.code());
}

#[test]
fn partition_memory_is_reserved_before_and_between_owners() {
    let mut harness = harness_with(GroupPolicy::default(), 4 << 20);
    harness.add_partitions("wide", 2_000);
    let mut served = Vec::new();
    for group in 0..10 {
        let in_group = move |request| Request { group_id: group.to_string().into(), ..request };
        let [x, y] = ["x", "y"].map(|member| harness.heartbeat(&in_group(join_heartbeat(member, &["wide"]))));
        served.extend(
            (x.error_code == 0 && y.member_epoch > 1).then(|| in_group(join_heartbeat("y", &["wide"]))),
        );
        harness.heartbeat(&in_group(heartbeat_at("x", -1)));
    }
    let before = harness.memory.used();
    for request in &served {
        harness.send_heartbeat(request);
    }
    harness.run(1_000);
    assert_eq!(
        served.iter().map(|request| assigned_count(&harness.heartbeat(request))).collect::<Vec<_>>(),
        [2_000; 10]
    );
    assert!(
        harness.memory.used() <= before + 10 * 2_048,
        "memory grew from {before} to {}",
        harness.memory.used()
    );
}

#[test]
fn txn_offsets_use_reserve_when_memory_is_full() {
    let mut harness = harness_with(GroupPolicy::default(), 1 << 20);
    let commit_request = |step: i32| {
        let partition =
            |partition_index| OffsetCommitRequestPartition { partition_index, ..Default::default() };
        let partitions = (10 * step..10 * step + 10).map(partition).collect();
        let topics = vec![OffsetCommitRequestTopic { name: "a".into(), partitions, ..Default::default() }];
        OffsetCommitRequest { group_id: "g".repeat(1_000).into(), topics, ..Default::default() }
    };
    for step in 0..600 {
        harness
            .send(|coordinator, token, now| coordinator.commit(&caller(), &commit_request(step), token, now));
        harness.run(0);
    }
    let before = harness.memory.used();
    let accepted = (0..200)
        .take_while(|step| {
            harness.coordinator.prepare_txn_offsets(1, &caller(), &commit_request(*step), harness.now).is_ok()
        })
        .count();
    assert!(
        (1..200).contains(&accepted) && harness.memory.used() <= before + 2_048,
        "{accepted} commits accepted; memory grew from {before} to {}",
        harness.memory.used()
    );
}

#[test]
fn regexes_without_matches_are_charged() {
    const LIMIT: usize = 1 << 20;
    let mut harness = harness_with(GroupPolicy::default(), LIMIT);
    let regex_request = |member: usize, number: usize| Request {
        group_id: (member / 20).to_string().into(),
        subscribed_topic_regex: Some(format!("{}z{number:03}", r"\Q\E".repeat(2_000)).into()),
        ..join_heartbeat(&member.to_string(), &[])
    };
    let mut peak = 0;
    // First all members share one regex, then each uses its own of the same length.
    for distinct in [0, 1, 1] {
        for member in 0..120 {
            harness.send_heartbeat(&regex_request(member, distinct * member));
            harness.run(100);
            peak = peak.max(harness.memory.used());
        }
    }
    assert!((LIMIT / 2..LIMIT).contains(&peak), "{peak}");
}

#[test]
fn members_are_charged_before_their_assignment_exists() {
    let mut harness = default_harness();
    let join = |harness: &mut Harness, member: usize| {
        harness.send_heartbeat(&join_heartbeat(&format!("{member:01000}"), &["a"]));
        harness.run(1);
        harness.describe().unwrap().group_state == "Assigning"
    };
    assert_eq!((0..50).filter(|member| join(&mut harness, *member)).count(), 49);
    let admitted = harness.memory.used();
    // Wait for the assignment interval to pass.
    harness.run(2_000);
    assert!(!join(&mut harness, 0));
    assert!(harness.memory.used() < admitted + admitted / 20, "{} after {admitted}", harness.memory.used());
}

#[test]
fn generated_id_skips_one_chosen_by_a_member() {
    let join = |harness: &mut Harness, api_version, id: &str, instance: Option<&str>| {
        let mut request = Join::new(id).with_protocols(&[("range", &subscription(&["a"]))]).request;
        request.group_instance_id = instance.map(Into::into);
        let token = harness.send(|coordinator, token, now| {
            coordinator.join(&Caller { api_version, ..caller() }, &request, token, now)
        });
        harness.run(0);
        harness
            .replies
            .remove(&token)
            .map(|reply| if let Reply::Join(joined) = reply { joined } else { unreachable!() })
    };
    // Every harness uses the same seed, so this predicts the first generated ID.
    let next = join(&mut default_harness(), 9, "", None).unwrap().member_id;
    for (version, instance) in [(3, None), (9, Some("c"))] {
        let mut harness = default_harness();
        // Advance the clock until the ID looks freshly issued.
        harness.advance_time(i64::from_str_radix(&next[next.len() - 8..], 16).unwrap());
        harness.heartbeat(&join_heartbeat("x", &["a"]));
        assert_eq!(join(&mut harness, 9, &next, None).unwrap().error_code, 0);
        harness.heartbeat(&heartbeat_at("x", -1));
        let generation_id = join(&mut harness, 9, &next, None).unwrap().generation_id;
        let heartbeat = HeartbeatRequest {
            group_id: "g".into(),
            member_id: next.clone(),
            generation_id,
            ..Default::default()
        };
        harness.coordinator.heartbeat(&heartbeat, harness.now);
        harness.run(100);
        assert!(harness.describe().is_none(), "the group should have been downgraded");
        join(&mut harness, version, "", instance);
        assert_eq!(join(&mut harness, 9, &next, None).unwrap().members.len(), 2);
    }
}
