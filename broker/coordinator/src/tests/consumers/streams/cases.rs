//! Tests of single behaviours of streams groups.

use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::kafka::streams_group_heartbeat::{
    CopartitionGroup, StatusCode, Subtopology, TaskOffset, TopicInfo, Topology,
};
use wire::kafka::{ErrorCode, Str};

use super::{
    Harness, Request, Response, Tasks, assignment, caller, harness_with, heartbeat_at, internal_topic, join,
    report, word_count,
};
use crate::group::consumer::streams::{StreamsHeartbeatReply, check_heartbeat};
use crate::tests::consumers::harness::join_heartbeat;
use crate::tests::world::Join;
use crate::{GroupPolicy, Reply, limits};

fn tasks(pairs: &[(&str, i32)]) -> Tasks {
    pairs.iter().map(|(id, partition)| (Str::from(*id), *partition)).collect()
}

fn statuses(response: &Response) -> Vec<i8> {
    response.status.iter().flatten().map(|status| status.status_code).collect()
}

fn commit_request(member: &str, epoch: i32, topic: &str, partition_index: i32) -> OffsetCommitRequest {
    let partitions =
        vec![OffsetCommitRequestPartition { partition_index, committed_offset: 7, ..Default::default() }];
    OffsetCommitRequest {
        group_id: "g".into(),
        member_id: member.into(),
        generation_id_or_member_epoch: epoch,
        topics: vec![OffsetCommitRequestTopic { name: topic.into(), partitions, ..Default::default() }],
        ..Default::default()
    }
}

impl Harness {
    /// Sends a heartbeat, advances time by one second and returns the reply.
    fn streams_reply(&mut self, request: &Request) -> StreamsHeartbeatReply {
        let token = self.send_streams(request);
        self.run(1_000);
        self.take_streams_reply(token).unwrap()
    }

    fn streams(&mut self, request: &Request) -> Response {
        self.streams_reply(request).response
    }

    /// Runs a request to completion and returns its reply.
    fn reply_to(&mut self, token: u64) -> Reply {
        self.run(0);
        self.replies.remove(&token).unwrap()
    }

    fn commit_error(&mut self, request: &OffsetCommitRequest) -> i16 {
        let token = self.send(|coordinator, token, now| coordinator.commit(&caller(), request, token, now));
        let Reply::OffsetCommit(response) = self.reply_to(token) else { panic!("no commit response") };
        response.topics[0].partitions[0].error_code
    }

    fn classic_join_error(&mut self) -> i16 {
        let request = Join::new("").instance("i").request;
        let token = self.send(|coordinator, token, now| coordinator.join(&caller(), &request, token, now));
        let Reply::Join(response) = self.reply_to(token) else { panic!("no JoinGroup response") };
        response.error_code
    }

    /// Joins with `topology`, and returns the statuses and the topics to create as `name:partitions`.
    fn configure(&mut self, topology: &Topology) -> (Vec<i8>, String) {
        let reply = self.streams_reply(&Request { topology: Some(topology.clone()), ..join("x", "p") });
        let topics = reply.missing_topics.iter().flat_map(|topics| topics.iter());
        let topics: Vec<_> = topics.map(|topic| format!("{}:{}", topic.name, topic.partitions)).collect();
        (statuses(&reply.response), topics.join(" "))
    }
}

#[test]
fn tasks_are_assigned_once_all_topics_exist_and_the_initial_delay_has_passed() {
    let mut harness = Harness::new(GroupPolicy::default(), 1 << 30);
    let delayed = StatusCode::AssignmentDelayed as i8;
    assert_eq!(
        harness.configure(&word_count()),
        (vec![delayed, StatusCode::MissingSourceTopics as i8], String::new())
    );
    assert_eq!(harness.describe_streams().unwrap().group_state, "NotReady");
    harness.add_partitions("text", 2);
    let missing = (vec![delayed, StatusCode::MissingInternalTopics as i8], "changelog:2 words:2".to_owned());
    assert_eq!(harness.configure(&word_count()), missing);
    harness.add_partitions("words", 2);
    harness.add_partitions("changelog", 2);
    let response = harness.streams(&heartbeat_at("x", 1));
    assert_eq!((statuses(&response), assignment(&response)), (vec![delayed], None));
    let response = harness.streams(&heartbeat_at("x", 1));
    assert_eq!((statuses(&response), assignment(&response).unwrap().0.len()), (vec![], 4));
    assert_eq!(harness.describe_streams().unwrap().group_state, "Stable");
}

#[test]
fn changelog_with_another_partition_count_stops_the_assignment() {
    let mut harness = harness_with(2, 0);
    let epoch = harness.streams(&join("x", "p")).member_epoch;
    harness.add_partitions("text", 1);
    // The repartition topic and the state can stay as they are.
    let response = harness.streams(&heartbeat_at("x", epoch));
    assert_eq!((statuses(&response), assignment(&response).unwrap().0.len()), (vec![], 5));
    harness.add_partitions("words", 1);
    let response = harness.streams(&heartbeat_at("x", response.member_epoch));
    assert_eq!(statuses(&response), [StatusCode::IncorrectlyPartitionedTopics as i8]);
    assert_eq!(assignment(&response), Some((tasks(&[]), tasks(&[]))));
}

#[test]
fn copartitioning_decides_the_partition_counts_of_a_cyclic_topology() {
    // A foreign-key join: each side sends to the other through a repartition topic.
    let side = |id: &str, source: &str, from: &str, to: &str| Subtopology {
        subtopology_id: id.into(),
        source_topics: vec![source.into()],
        repartition_source_topics: vec![internal_topic(from)],
        repartition_sink_topics: vec![to.into()],
        state_changelog_topics: vec![internal_topic(&format!("{source}-log"))],
        copartition_groups: vec![CopartitionGroup {
            source_topics: vec![0],
            repartition_source_topics: vec![0],
            ..Default::default()
        }],
        ..Default::default()
    };
    let subtopologies =
        vec![side("0", "left", "responses", "requests"), side("1", "right", "requests", "responses")];
    let mut topology = Topology { epoch: 0, subtopologies };
    let mut harness = harness_with(1, 0);
    harness.add_partitions("left", 2);
    harness.add_partitions("right", 5);
    assert_eq!(harness.configure(&topology).1, "left-log:2 requests:5 responses:2 right-log:5");
    harness.streams(&heartbeat_at("x", -1));
    topology.subtopologies[0].repartition_source_topics[0].partitions = 3;
    assert_eq!(
        harness.configure(&topology),
        (vec![StatusCode::IncorrectlyPartitionedTopics as i8], String::new())
    );
}

#[test]
fn invalid_heartbeats_are_rejected() {
    let error_of = |change: fn(&mut Subtopology)| {
        let mut topology = word_count();
        change(&mut topology.subtopologies[0]);
        check_heartbeat(&Request { topology: Some(topology), ..join("x", "p") }).unwrap_err().code
    };
    let changes: [fn(&mut Subtopology); 8] = [
        |count| count.subtopology_id = "0".into(),
        |count| count.state_changelog_topics[0].partitions = 1,
        |count| count.repartition_source_topics.clear(),
        |count| count.repartition_source_topics[0].name = "unwritten".into(),
        |count| count.source_topics.push("__consumer_offsets".into()),
        |count| count.source_topics.push("a b".into()),
        |count| {
            count.copartition_groups.push(CopartitionGroup { source_topics: vec![0], ..Default::default() });
        },
        |count| {
            count.state_changelog_topics =
                vec![internal_topic("t"); limits::TOPOLOGY_BYTES_MAX / size_of::<TopicInfo>()];
        },
    ];
    assert_eq!(changes.map(error_of), [ErrorCode::StreamsInvalidTopology; 8]);
    assert_eq!(error_of(|count| count.source_topic_regex.push(".*".into())), ErrorCode::InvalidRequest);
    for request in [
        Request { topology: None, ..join("x", "p") },
        Request { process_id: None, ..join("x", "p") },
        Request { member_epoch: 3, ..join("x", "p") },
        Request { standby_tasks: None, ..report("x", 3, &tasks(&[]), &tasks(&[])) },
        Request {
            active_tasks: report("x", 0, &tasks(&[("0", 0)]), &tasks(&[])).active_tasks,
            ..join("x", "p")
        },
        join("", "p"),
        heartbeat_at("x", -2),
    ] {
        assert_eq!(check_heartbeat(&request).unwrap_err().code, ErrorCode::InvalidRequest, "{request:?}");
    }
}

#[test]
fn topology_changes_only_while_the_group_is_empty() {
    let mut harness = harness_with(1, 0);
    let at_epoch = |member, epoch| Request {
        topology: Some(Topology { epoch, ..word_count() }),
        ..join(member, member)
    };
    harness.streams(&at_epoch("x", 1));
    assert_eq!(harness.streams(&at_epoch("y", 2)).error_code, ErrorCode::InvalidRequest.code());
    let stale = harness.streams(&at_epoch("z", 0));
    assert_eq!(statuses(&stale), [StatusCode::StaleTopology as i8]);
    let targets =
        harness.describe_streams().unwrap().members.into_iter().map(|member| member.target_assignment);
    assert_eq!(targets.map(|target| target.active_tasks.len()).collect::<Vec<_>>(), [2, 0]);
    harness.streams(&heartbeat_at("x", -1));
    harness.streams(&heartbeat_at("z", -1));
    assert_eq!(assignment(&harness.streams(&at_epoch("y", 2))).unwrap().0.len(), 2);
    assert_eq!(harness.matches_log(), Some(true));
}

#[test]
fn task_changes_its_role_in_place_and_its_previous_owner_cannot_commit() {
    let mut harness = harness_with(2, 1);
    let first_epoch = harness.streams(&join("x", "p")).member_epoch;
    let y = harness.streams(&join("y", "q"));
    assert_eq!(assignment(&y), Some((tasks(&[]), tasks(&[("1", 0)]))));
    let (active, standby) = assignment(&harness.streams(&heartbeat_at("x", first_epoch))).unwrap();
    assert_eq!((&active, &standby), (&tasks(&[("0", 0), ("1", 0)]), &tasks(&[("1", 1)])));
    assert_eq!(harness.commit_error(&commit_request("x", first_epoch, "words", 1)), 0);
    let x = harness.streams(&report("x", first_epoch, &active, &standby));
    assert!(x.member_epoch > first_epoch);
    assert_eq!(harness.commit_error(&commit_request("x", first_epoch, "words", 0)), 0);
    let revoked = commit_request("x", first_epoch, "words", 1);
    assert_eq!(harness.commit_error(&revoked), ErrorCode::StaleMemberEpoch.code());
    let in_transaction = harness.coordinator.prepare_txn_offsets(1, &caller(), &revoked, harness.now);
    assert_eq!(in_transaction.unwrap_err(), ErrorCode::IllegalGeneration);

    // The session of `x` times out, while `y` keeps sending heartbeats.
    let mut y = harness.streams(&heartbeat_at("y", y.member_epoch));
    for _ in 0..2 {
        harness.run(25_000);
        y = harness.streams(&heartbeat_at("y", y.member_epoch));
    }
    assert_eq!(assignment(&y), Some((tasks(&[("0", 0), ("0", 1), ("1", 0), ("1", 1)]), tasks(&[]))));
    assert_eq!(
        harness.commit_error(&commit_request("x", x.member_epoch, "words", 0)),
        ErrorCode::UnknownMemberId.code()
    );
}

#[test]
fn tasks_go_to_the_members_that_report_their_state() {
    let mut harness = Harness::new(GroupPolicy::default(), 1 << 30);
    for topic in ["text", "words", "changelog"] {
        harness.add_partitions(topic, 2);
    }
    for (member, offsets) in [("x", [5, 9]), ("y", [9, 5])] {
        let offsets = (0..).zip(offsets).map(|(partition, offset)| TaskOffset {
            subtopology_id: "1".into(),
            partition,
            offset,
        });
        harness.streams(&Request { task_offsets: Some(offsets.collect()), ..join(member, member) });
    }
    harness.run(1_000);
    assert!(assignment(&harness.streams(&heartbeat_at("x", 1))).unwrap().0.contains(&("1".into(), 1)));
    assert_eq!(harness.describe_streams().unwrap().members[0].task_offsets.len(), 2);
}

#[test]
fn static_member_gets_its_tasks_back_without_a_rebalance() {
    let mut harness = harness_with(2, 0);
    let as_instance = |request| Request { instance_id: Some("i".into()), ..request };
    let before = harness.streams(&as_instance(join("x", "p")));
    assert_eq!(
        harness.streams(&as_instance(join("y", "p"))).error_code,
        ErrorCode::UnreleasedInstanceId.code()
    );
    harness.streams(&as_instance(heartbeat_at("x", -2)));
    let after = harness.streams(&as_instance(join("y", "p")));
    assert_eq!((after.member_epoch, assignment(&after)), (before.member_epoch, assignment(&before)));
}

#[test]
fn shutdown_request_reaches_all_members_until_the_group_is_empty() {
    let mut harness = harness_with(1, 0);
    harness.streams(&join("x", "p"));
    let epoch = harness.streams(&join("y", "q")).member_epoch;
    harness.streams(&Request { shutdown_application: true, ..heartbeat_at("stranger", -1) });
    assert_eq!(statuses(&harness.streams(&heartbeat_at("y", epoch))), [0_i8; 0]);
    harness.streams(&Request { shutdown_application: true, ..heartbeat_at("x", -1) });
    assert_eq!(
        statuses(&harness.streams(&heartbeat_at("y", epoch))),
        [StatusCode::ShutdownApplication as i8]
    );
    harness.streams(&heartbeat_at("y", -1));
    assert_eq!(statuses(&harness.streams(&join("z", "p"))), [0_i8; 0]);
}

#[test]
fn only_an_empty_group_changes_its_type_and_it_keeps_its_offsets() {
    let mut harness = harness_with(1, 0);
    assert_eq!(harness.commit_error(&commit_request("", -1, "text", 0)), 0);
    assert_eq!(harness.streams(&join("x", "p")).error_code, 0);
    assert_eq!(harness.classic_join_error(), ErrorCode::InconsistentGroupProtocol.code());
    let token = harness.send_heartbeat(&join_heartbeat("c", &["text"]));
    let Reply::ConsumerHeartbeat(response) = harness.reply_to(token) else { panic!("no heartbeat response") };
    assert_eq!((response.error_code, harness.describe()), (ErrorCode::GroupIdNotFound.code(), None));
    harness.streams(&heartbeat_at("x", -1));
    assert_eq!(harness.classic_join_error(), 0);
    assert_eq!(harness.streams(&join("x", "p")).error_code, ErrorCode::GroupIdNotFound.code());
    harness.reload();
    assert_eq!((harness.describe_streams(), harness.coordinator.committed_partitions("g").len()), (None, 1));
}

#[test]
fn offsets_of_input_topics_are_kept_until_the_group_is_empty() {
    let mut harness = harness_with(1, 0);
    let epoch = harness.streams(&join("x", "p")).member_epoch;
    assert_eq!(harness.commit_error(&commit_request("x", epoch, "words", 0)), 0);
    let (group, partitions) = (Str::from("g"), [("words".into(), 0)]);
    let token = harness.send(|coordinator, token, now| {
        coordinator.delete_offsets(&caller(), &group, &partitions, token, now)
    });
    assert_eq!(harness.reply_to(token), Reply::OffsetDelete(Ok(vec![ErrorCode::GroupSubscribedToTopic])));
    harness.streams(&heartbeat_at("x", -1));
    harness.run(GroupPolicy::default().offsets_retention_ms - 10_000);
    assert_eq!(harness.describe_streams().unwrap().group_state, "Empty");
    harness.run(GroupPolicy::default().offsets_sweep_interval_ms);
    assert_eq!((harness.coordinator.group_count(), harness.memory.used()), (0, 0));
    assert_eq!(harness.matches_log(), Some(true));
}

#[test]
fn topology_that_exceeds_the_group_memory_creates_no_group() {
    let mut harness = Harness::new(GroupPolicy::default(), 1 << 20);
    let mut topology = word_count();
    topology.subtopologies[1].source_topics =
        (0..3_000).map(|index| format!("{index:0>200}").into()).collect();
    let response = harness.streams(&Request { topology: Some(topology), ..join("x", "p") });
    assert_eq!(response.error_code, ErrorCode::GroupMaxSizeReached.code());
    assert_eq!((harness.coordinator.group_count(), harness.log.len()), (0, 0));
}
