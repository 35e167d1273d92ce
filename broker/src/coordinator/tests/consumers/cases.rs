//! Time-outs, bounds and failures, one by one.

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

use super::bed::{Bed, caller, joining};
use crate::coordinator::tests::world::{Join, subscription};
use crate::coordinator::{Caller, GroupPolicy, Reply, limits};

fn bed_with(policy: GroupPolicy, bytes_max: usize) -> Bed {
    let mut bed = Bed::new(policy, bytes_max);
    bed.grow("a", 4);
    bed
}

fn bed() -> Bed {
    bed_with(GroupPolicy::default(), 1 << 30)
}

fn at(member: &str, member_epoch: i32) -> Request {
    Request { group_id: "g".into(), member_id: member.into(), member_epoch, ..Default::default() }
}

fn count(response: &Response) -> usize {
    response.assignment.iter().flat_map(|all| &all.topic_partitions).map(|topic| topic.partitions.len()).sum()
}

impl Bed {
    fn answer(&mut self, token: u64) -> Response {
        let Some(Reply::ConsumerHeartbeat(response)) = self.replies.remove(&token) else {
            panic!("no answer")
        };
        response
    }

    /// It takes a second.
    fn beat(&mut self, request: &Request) -> Response {
        let token = self.send_beat(request);
        self.run(1_000);
        self.answer(token)
    }

    fn members(&self) -> Vec<String> {
        self.described().unwrap().members.iter().map(|member| member.member_id.to_string()).collect()
    }

    /// A stable classic group of one, whose leader has told it more than partitions.
    fn classic(&mut self, kind: &str, assignor: &str, metadata: &[u8]) {
        let mut request = Join::new("").instance("i").speaking(&[(assignor, metadata)]).request;
        request.protocol_type = kind.into();
        let token = self.send(|groups, token, now| groups.join(&caller(), &request, token, now));
        self.run(0);
        let Some(Reply::Join(joined)) = self.replies.remove(&token) else { panic!("no answer") };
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
        self.send(|groups, token, now| groups.sync(&caller(), &request, token, now));
        self.run(100);
    }
}

#[test]
fn a_heartbeat_without_news_writes_nothing_and_waits_for_nobody() {
    let mut bed = bed();
    bed.beat(&joining("x", &["a"]));
    let other = bed.send_beat(&joining("y", &[]));
    bed.grow("unrelated", 1);
    let token = bed.send_beat(&at("x", 2));
    let response = bed.answer(token);
    assert_eq!(
        (response.member_epoch, response.assignment, response.heartbeat_interval_ms),
        (2, None, 5_000)
    );
    assert!(!bed.replies.contains_key(&other));
    bed.finish(Ok(()));
    assert!(bed.appends.is_empty());
}

#[test]
fn who_keeps_what_it_must_give_up_is_removed_also_after_a_load() {
    for is_loaded in [false, true] {
        let mut bed = bed();
        bed.beat(&joining("x", &["a"]));
        assert_eq!(bed.beat(&joining("y", &["a"])).heartbeat_interval_ms, limits::HEARTBEAT_SOON_MS);
        assert_eq!(count(&bed.beat(&at("x", 2))), 2);
        if is_loaded {
            bed.reload();
        }
        bed.run(0);
        bed.run(26_000);
        assert_eq!((bed.beat(&at("x", 2)).error_code, count(&bed.beat(&at("y", 3)))), (0, 0));
        bed.run(2_000);
        assert_eq!(bed.members(), ["y"]);
        assert_eq!(count(&bed.beat(&at("y", 3))), 4);
    }
}

#[test]
fn what_the_log_refuses_is_told_to_nobody_and_written_later() {
    let mut bed = bed();
    let token = bed.send_beat(&joining("x", &["a"]));
    bed.finish(Err(ErrorCode::KafkaStorageError));
    let response = bed.answer(token);
    assert_eq!((response.error_code, count(&response)), (ErrorCode::CoordinatorNotAvailable.code(), 0));
    let again = bed.send_beat(&joining("x", &["a"]));
    assert!(!bed.replies.contains_key(&again));
    bed.run(limits::WRITE_AGAIN_MS);
    assert_eq!((count(&bed.answer(again)), bed.equals_log()), (4, Some(true)));
}

#[test]
fn while_the_log_stands_still_changes_do_not_pile_up() {
    let mut bed = bed();
    for round in 0..4_000 {
        bed.send_beat(&joining("x", &[["a", "b"][round % 2]]));
    }
    assert!(bed.memory.used() < limits::BACKLOG_BYTES_MAX + (16 << 10));
    assert_eq!(bed.answer(4_000).error_code, ErrorCode::CoordinatorLoadInProgress.code());
    (0..10).for_each(|_| bed.run(1_000));
    assert!(bed.memory.used() < 16 << 10);
}

#[test]
fn members_beyond_the_budget_are_refused_and_those_within_go_on() {
    let mut bed = bed_with(GroupPolicy::default(), 64 << 10);
    let codes: Vec<_> =
        (0..30).map(|member| bed.beat(&joining(&member.to_string(), &["a"])).error_code).collect();
    assert_eq!((codes[5], codes[29]), (0, ErrorCode::GroupMaxSizeReached.code()));
    assert!(bed.memory.used() <= 64 << 10);
    assert_eq!(count(&bed.beat(&at("0", 2))), 1);
}

#[test]
fn who_wants_more_partitions_than_there_is_room_for_is_told_and_stops_nobody() {
    let mut bed = bed_with(GroupPolicy::default(), 1 << 20);
    bed.grow("huge", 100_000);
    bed.beat(&joining("x", &["a"]));
    assert_eq!(bed.beat(&joining("y", &["huge"])).error_code, ErrorCode::GroupMaxSizeReached.code());
    let response = bed.beat(&at("x", 2));
    assert_eq!((response.member_epoch, response.assignment), (4, None));
    assert_eq!(bed.described().unwrap().group_state, "Stable");
}

#[test]
fn targets_of_many_members_are_made_aside_and_a_log_that_ends_among_them_does_no_harm() {
    let mut bed = bed();
    bed.grow("a", 2_996);
    for member in 0..600 {
        bed.send_beat(&joining(&member.to_string(), &["a"]));
        bed.finish(Ok(()));
    }
    assert_eq!(bed.jobs.len(), 1);
    bed.run(1_000);
    bed.log.pop();
    bed.reload();
    let targets = |bed: &Bed| {
        bed.described()
            .unwrap()
            .members
            .into_iter()
            .flat_map(|member| member.target_assignment.topic_partitions)
    };
    assert!((1..600).contains(&targets(&bed).count()));
    bed.beat(&at("0", 1));
    assert_eq!(targets(&bed).filter(|topic| topic.partitions.len() == 5).count(), 600);
    bed.run(45_000);
    assert!(bed.members().is_empty());
}

#[test]
fn positions_get_old_when_nobody_wants_their_topic_and_then_the_group_goes() {
    let policy = GroupPolicy {
        offsets_retention_ms: 10_000,
        offsets_sweep_interval_ms: 1_000,
        ..GroupPolicy::default()
    };
    let mut bed = bed_with(policy, 1 << 30);
    bed.grow("b", 1);
    bed.grow("c", 1);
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
    bed.send(|groups, token, now| groups.commit(&caller(), &request, token, now));
    bed.beat(&Request { subscribed_topic_regex: Some("b+".into()), ..joining("x", &["a"]) });
    let kept =
        |bed: &Bed| bed.groups.partitions_of("g").iter().map(|topic| topic.name.as_str()).collect::<String>();
    bed.run(20_000);
    assert_eq!(kept(&bed), "ab");
    bed.beat(&at("x", -1));
    bed.reload();
    bed.run(8_000);
    assert_eq!(kept(&bed), "ab");
    bed.run(2_000);
    assert_eq!((bed.groups.group_count(), bed.memory.used(), bed.groups.live_weight()), (0, 0, 0));
    bed.reload();
    assert_eq!(bed.groups.group_count(), 0);
}

#[test]
fn a_classic_group_that_cannot_change_says_why_and_stays_as_it_is() {
    let (said, long) = (subscription(&["a"]), [subscription(&["a"]), vec![0; 300 << 10]].concat());
    for (upgrades, kind, assignor, metadata, why) in [
        (false, "consumer", "range", &said[..], "migration.policy"),
        (true, "connect", "range", &said, "no consumers"),
        (true, "consumer", "stream", &said, "more than partitions"),
        (true, "consumer", "range", &[0, 0, 127, 0, 0, 0], "cannot be read"),
        (true, "consumer", "range", &long, "cannot be read"),
    ] {
        let mut policy = GroupPolicy::default();
        policy.consumer.upgrades = upgrades;
        let mut bed = bed_with(policy, 1 << 30);
        bed.classic(kind, assignor, metadata);
        let (written, response) = (bed.log.len(), bed.beat(&joining("x", &["a"])));
        assert_eq!((response.error_code, bed.log.len()), (ErrorCode::GroupIdNotFound.code(), written));
        assert!(response.error_message.unwrap().contains(why), "{why}");
        assert_eq!(bed.groups.describe(5, &"g".into()).group_state, "Stable");
    }
}

#[test]
fn an_empty_group_changes_its_protocol_whatever_the_policy() {
    let mut policy = GroupPolicy::default();
    (policy.consumer.upgrades, policy.consumer.downgrades) = (false, false);
    let mut bed = bed_with(policy, 1 << 30);
    for _ in 0..2 {
        assert_eq!(count(&bed.beat(&joining("x", &["a"]))), 4);
        bed.beat(&at("x", -1));
        bed.classic("connect", "any", b"");
        assert_eq!(bed.beat(&at("x", 2)).error_code, ErrorCode::UnknownMemberId.code());
        bed.run(20_000);
    }
}

#[test]
fn a_log_that_has_lost_any_batch_gives_a_group_that_serves_again() {
    for lost in 0..5 {
        let mut bed = bed();
        bed.classic("consumer", "range", &subscription(&["a"]));
        bed.beat(&joining("x", &["a"]));
        bed.beat(&joining("y", &["a"]));
        bed.beat(&at("x", -1));
        bed.log.remove(lost);
        bed.reload();
        bed.run(0);
        bed.run(45_000);
        assert_eq!((count(&bed.beat(&joining("z", &["a"]))), bed.equals_log()), (4, Some(true)));
    }
}

#[test]
fn what_a_classic_member_has_yet_to_give_up_is_given_to_no_newcomer() {
    let mut bed = bed();
    let owned = vec![NamedPartitions { topic: "a".into(), partitions: vec![0, 1, 2] }];
    bed.classic(
        "consumer",
        "cooperative-sticky",
        &encode_value(&Subscription { owned, ..Default::default() }, 3),
    );
    assert_eq!(count(&bed.beat(&joining("x", &["a"]))), 1);
}

#[test]
fn a_group_does_not_become_classic_while_partitions_have_no_owner() {
    let mut bed = bed();
    bed.classic("consumer", "range", &subscription(&["a"]));
    bed.beat(&joining("x", &["a"]));
    bed.beat(&at("x", -1));
    let member_id = bed.members().remove(0).into();
    let request =
        HeartbeatRequest { group_id: "g".into(), member_id, generation_id: 1, ..Default::default() };
    for _ in 0..3 {
        assert_eq!(bed.groups.heartbeat(&request, bed.now).error_code, ErrorCode::RebalanceInProgress.code());
        bed.run(1_000);
    }
    assert_eq!(bed.described().unwrap().group_state, "Reconciling");
}

#[test]
fn a_classic_member_that_was_expelled_is_told_so_when_it_joins_again() {
    let mut bed = bed();
    bed.beat(&joining("x", &["a"]));
    let join = |bed: &mut Bed, id: &str| {
        let mut request = Join::new(id).speaking(&[("range", &subscription(&["a"]))]).request;
        request.session_timeout_ms = 6_000;
        let token = bed.send(|groups, token, now| groups.join(&caller(), &request, token, now));
        bed.run(100);
        let Some(Reply::Join(joined)) = bed.replies.remove(&token) else { panic!("no answer") };
        joined
    };
    let id = join(&mut bed, "").member_id;
    assert_eq!(join(&mut bed, &id).error_code, 0);
    bed.run(6_000);
    assert_eq!(bed.members(), ["x"]);
    assert_eq!(join(&mut bed, &id).error_code, ErrorCode::UnknownMemberId.code());
}

#[test]
fn partitions_have_their_room_before_they_are_owned_and_keep_it_between_owners() {
    let mut bed = bed_with(GroupPolicy::default(), 4 << 20);
    bed.grow("wide", 2_000);
    let mut served = Vec::new();
    for group in 0..10 {
        let of = move |request| Request { group_id: group.to_string().into(), ..request };
        let [x, y] = ["x", "y"].map(|member| bed.beat(&of(joining(member, &["wide"]))));
        served.extend((x.error_code == 0 && y.member_epoch > 1).then(|| of(joining("y", &["wide"]))));
        bed.beat(&of(at("x", -1)));
    }
    let before = bed.memory.used();
    for request in &served {
        bed.send_beat(request);
    }
    bed.run(1_000);
    assert_eq!(served.iter().map(|request| count(&bed.beat(request))).collect::<Vec<_>>(), [2_000; 10]);
    assert!(bed.memory.used() <= before + 10 * 2_048, "{before}, then {}", bed.memory.used());
}

#[test]
fn positions_within_transactions_go_on_in_a_full_memory_and_take_no_more_of_it() {
    let mut bed = bed_with(GroupPolicy::default(), 1 << 20);
    let of = |step: i32| {
        let one = |partition_index| OffsetCommitRequestPartition { partition_index, ..Default::default() };
        let partitions = (10 * step..10 * step + 10).map(one).collect();
        let topics = vec![OffsetCommitRequestTopic { name: "a".into(), partitions, ..Default::default() }];
        OffsetCommitRequest { group_id: "g".repeat(1_000).into(), topics, ..Default::default() }
    };
    for step in 0..600 {
        bed.send(|groups, token, now| groups.commit(&caller(), &of(step), token, now));
        bed.run(0);
    }
    let before = bed.memory.used();
    let held = (0..200).take_while(|step| bed.groups.hold(1, &caller(), &of(*step), bed.now).is_ok()).count();
    assert!(
        (1..200).contains(&held) && bed.memory.used() <= before + 2_048,
        "{held}: {before}, {}",
        bed.memory.used()
    );
}

#[test]
fn expressions_that_match_nothing_need_room_too() {
    const LIMIT: usize = 1 << 20;
    let mut bed = bed_with(GroupPolicy::default(), LIMIT);
    let with = |member: usize, number: usize| Request {
        group_id: (member / 20).to_string().into(),
        subscribed_topic_regex: Some(format!("{}z{number:03}", r"\Q\E".repeat(2_000)).into()),
        ..joining(&member.to_string(), &[])
    };
    let mut most = 0;
    // First all have the same, then each its own, which is no longer.
    for own in [0, 1, 1] {
        for member in 0..120 {
            bed.send_beat(&with(member, own * member));
            bed.run(100);
            most = most.max(bed.memory.used());
        }
    }
    assert!((LIMIT / 2..LIMIT).contains(&most), "{most}");
}

#[test]
fn members_that_wait_for_their_plan_have_its_room_already() {
    let mut bed = bed();
    let join = |bed: &mut Bed, member: usize| {
        bed.send_beat(&joining(&format!("{member:01000}"), &["a"]));
        bed.run(1);
        bed.described().unwrap().group_state == "Assigning"
    };
    assert_eq!((0..50).filter(|member| join(&mut bed, *member)).count(), 49);
    let admitted = bed.memory.used();
    // Until the next plan is due.
    bed.run(2_000);
    assert!(!join(&mut bed, 0));
    assert!(bed.memory.used() < admitted + admitted / 20, "{} after {admitted}", bed.memory.used());
}

#[test]
fn a_member_that_has_chosen_the_next_id_keeps_it_for_itself() {
    let join = |bed: &mut Bed, api_version, id: &str, instance: Option<&str>| {
        let mut request = Join::new(id).speaking(&[("range", &subscription(&["a"]))]).request;
        request.group_instance_id = instance.map(Into::into);
        let token = bed.send(|groups, token, now| {
            groups.join(&Caller { api_version, ..caller() }, &request, token, now)
        });
        bed.run(0);
        bed.replies
            .remove(&token)
            .map(|reply| if let Reply::Join(joined) = reply { joined } else { unreachable!() })
    };
    // All beds have one seed.
    let next = join(&mut bed(), 9, "", None).unwrap().member_id;
    for (version, instance) in [(3, None), (9, Some("c"))] {
        let mut bed = bed();
        // Until it looks as if it had just been given out.
        bed.pass(i64::from_str_radix(&next[next.len() - 8..], 16).unwrap());
        bed.beat(&joining("x", &["a"]));
        assert_eq!(join(&mut bed, 9, &next, None).unwrap().error_code, 0);
        bed.beat(&at("x", -1));
        let generation_id = join(&mut bed, 9, &next, None).unwrap().generation_id;
        let beat = HeartbeatRequest {
            group_id: "g".into(),
            member_id: next.clone(),
            generation_id,
            ..Default::default()
        };
        bed.groups.heartbeat(&beat, bed.now);
        bed.run(100);
        assert!(bed.described().is_none(), "it is classic again");
        join(&mut bed, version, "", instance);
        assert_eq!(join(&mut bed, 9, &next, None).unwrap().members.len(), 2);
    }
}
