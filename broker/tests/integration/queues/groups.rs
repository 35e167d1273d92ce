//! The membership of share groups, and the requests that describe, reset and delete their queues.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use testkit::client::Client;
use testkit::records::TIMEOUT;
use testkit::share::*;
use testkit::{Broker, eventually};
use wire::kafka::ErrorCode;
use wire::kafka::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsRequestPartition,
    AlterShareGroupOffsetsRequestTopic, AlterShareGroupOffsetsResponse,
};
use wire::kafka::api_versions::ApiVersionsRequest;
use wire::kafka::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use wire::kafka::create_topics::{CreatableReplicaAssignment, CreatableTopic, CreateTopicsRequest};
use wire::kafka::delete_share_group_offsets::{
    DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsRequestTopic,
};
use wire::kafka::find_coordinator::FindCoordinatorRequest;
use wire::kafka::metadata::MetadataRequest;
use wire::kafka::share_group_describe::ShareGroupDescribeRequest;
use wire::kafka::share_group_heartbeat::{ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse};

use super::{attempt, shared_broker};

/// Creates a topic, and returns a group that does not exist yet.
fn new_group(broker: &Broker, partitions: i32) -> ShareGroup {
    let (bootstrap, name) = (broker.bootstrap().to_owned(), unique_name("jobs"));
    let topic_id = create_topic(&bootstrap, &name, partitions, &[]);
    ShareGroup { bootstrap, topic: name.clone(), name, topic_id, partitions }
}

fn heartbeat(group: &ShareGroup, member: &str, member_epoch: i32) -> ShareGroupHeartbeatResponse {
    let request = ShareGroupHeartbeatRequest {
        group_id: group.name.as_str().into(),
        member_id: member.into(),
        member_epoch,
        subscribed_topic_names: Some(vec![group.topic.as_str().into()]),
        ..Default::default()
    };
    group.call_coordinator(1, &request)
}

/// Joins or rejoins, and returns the assigned partitions.
fn join(group: &ShareGroup, member: &str) -> Vec<i32> {
    let topics =
        heartbeat(group, member, 0).assignment.into_iter().flat_map(|assignment| assignment.topic_partitions);
    topics.flat_map(|topic| topic.partitions).collect()
}

fn alter(group: &ShareGroup, offsets: &[(i32, i64)], revive_dead: bool) -> AlterShareGroupOffsetsResponse {
    let partition = |&(partition_index, start_offset)| AlterShareGroupOffsetsRequestPartition {
        partition_index,
        start_offset,
    };
    let partitions = offsets.iter().map(partition).collect();
    let topics =
        vec![AlterShareGroupOffsetsRequestTopic { topic_name: group.topic.as_str().into(), partitions }];
    let request = AlterShareGroupOffsetsRequest {
        group_id: group.name.as_str().into(),
        topics,
        revive_dead,
        revive_offset: -1,
    };
    let mut response = AlterShareGroupOffsetsResponse::default();
    eventually("the coordinator has loaded", || {
        response = group.call_coordinator(0, &request);
        !code(response.error_code).is_retriable()
    });
    response
}

fn partition_errors(response: &AlterShareGroupOffsetsResponse) -> Vec<ErrorCode> {
    response.responses[0].partitions.iter().map(|partition| code(partition.error_code)).collect()
}

/// Deletes the group's queues, and returns the error of the group or else that of the topic.
fn delete_offsets(group: &ShareGroup) -> ErrorCode {
    let topics = vec![DeleteShareGroupOffsetsRequestTopic { topic_name: group.topic.as_str().into() }];
    let response = group.call_coordinator(
        0,
        &DeleteShareGroupOffsetsRequest { group_id: group.name.as_str().into(), topics },
    );
    code(response.responses.first().map_or(response.error_code, |topic| topic.error_code))
}

fn member_count(group: &ShareGroup) -> Option<usize> {
    let request =
        ShareGroupDescribeRequest { group_ids: vec![group.name.as_str().into()], ..Default::default() };
    let described = group.call_coordinator(1, &request).groups.remove(0);
    (described.error_code == 0).then_some(described.members.len())
}

/// Corrupts every occurrence of `text` in the segments of `__share_group_state` below `dir`.
fn corrupt_share_state(dir: &Path, text: &[u8]) {
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        let name = path.to_string_lossy();
        if path.is_dir() {
            corrupt_share_state(&path, text);
        } else if name.contains("__share_group_state") && path.extension().is_some_and(|kind| kind == "log") {
            let mut bytes = fs::read(&path).unwrap();
            while let Some(position) = bytes.windows(text.len()).position(|window| window == text) {
                bytes[position] ^= 1;
            }
            fs::write(&path, bytes).unwrap();
        }
    }
}

#[test]
fn members_share_partitions_without_waiting_for_a_heartbeat_interval() {
    let broker = shared_broker();
    let group = new_group(&broker, 2);
    group.initialize();
    for member in ["a", "b", "c"] {
        let (mut response, started) = (heartbeat(&group, member, 0), Instant::now());
        while response.assignment.as_ref().is_none_or(|assignment| assignment.topic_partitions.is_empty()) {
            assert!(response.heartbeat_interval_ms == 100 && started.elapsed() < TIMEOUT, "{response:?}");
            std::thread::sleep(Duration::from_millis(100));
            response = heartbeat(&group, member, response.member_epoch);
        }
        assert_eq!(response.assignment.unwrap().topic_partitions[0].partitions, [0, 1]);
    }
    assert_eq!(member_count(&group), Some(3));
}

#[test]
fn group_overrides_the_session_timeout() {
    let broker = Broker::spawn(&[
        "group.share.min.session.timeout.ms=100",
        "group.share.min.heartbeat.interval.ms=10",
    ]);
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    group.configure(&[("share.session.timeout.ms", "300"), ("share.heartbeat.interval.ms", "20")]);
    let (response, joined) = (heartbeat(&group, "silent", 0), Instant::now());
    assert_eq!((response.error_code, response.heartbeat_interval_ms), (0, 20));
    eventually("the member is removed", || member_count(&group) == Some(0));
    assert!(joined.elapsed() < Duration::from_secs(40), "the default timeout was applied");
}

#[test]
fn reset_creates_the_group_and_rejects_invalid_partitions() {
    let broker = shared_broker();
    let group = new_group(&broker, 3);
    (0..3).for_each(|partition| group.produce(partition, 4));
    let response = alter(&group, &[(0, 1), (1, 99), (2, -1), (3, 0), (0, 2)], false);
    let (done, invalid) = (ErrorCode::None, ErrorCode::InvalidRequest);
    assert_eq!(
        partition_errors(&response),
        [done, done, invalid, ErrorCode::UnknownTopicOrPartition, invalid]
    );
    eventually("all queues exist", || group.describe(2).queue.is_some());
    let positions =
        [0, 1, 2].map(|partition| group.describe(partition)).map(|queue| (queue.start_offset, queue.lag));
    assert_eq!(positions, [(1, 3), (4, 0), (4, 0)]);
    for offset in [3, 0, 2] {
        assert_eq!(partition_errors(&alter(&group, &[(0, offset)], false)), [done]);
        assert_eq!(group.describe(0).start_offset, offset);
    }
}

#[test]
fn members_prevent_resets_and_deletions_but_not_revivals() {
    let broker = shared_broker();
    let group = ShareGroup::create(&broker, 1, &[], &[]);
    group.produce(0, 3);
    join(&group, "member");
    let mut consumer = group.consumer("member");
    consumer.poll();
    assert_eq!(
        consumer.acknowledge_batches(0, vec![batch(0..=2, &[REJECT, REJECT, ACCEPT])], false),
        ErrorCode::None
    );
    assert_eq!(code(alter(&group, &[(0, 0)], false).error_code), ErrorCode::NonEmptyGroup);
    assert_eq!(delete_offsets(&group), ErrorCode::NonEmptyGroup);
    assert_eq!(alter(&group, &[(0, -1)], true).responses[0].partitions[0].revived_records, 2);
    assert_eq!(consumer.poll_offsets(), attempt(0..=1, 1));
    heartbeat(&group, "member", -1);
    assert_eq!(delete_offsets(&group), ErrorCode::None);
    assert_eq!((group.describe(0).start_offset, member_count(&group)), (-1, Some(0)));
    assert_eq!(delete_offsets(&group), ErrorCode::UnknownTopicOrPartition);
    assert_eq!(partition_errors(&alter(&group, &[(0, 0)], true)), [ErrorCode::UnknownTopicOrPartition]);
}

#[test]
fn added_partition_gets_a_queue_at_its_start_while_the_group_is_empty() {
    // The sweep that adds the queue is rate-limited, so other tests must not trigger it.
    let broker = Broker::spawn(&[]);
    let group = new_group(&broker, 1);
    group.initialize();
    let topics =
        vec![CreatePartitionsTopic { name: group.topic.as_str().into(), count: 2, assignments: None }];
    let request = CreatePartitionsRequest { topics, timeout_ms: 20_000, validate_only: false };
    assert_eq!(Client::connect(broker.bootstrap()).call(3, &request).results[0].error_code, 0);
    group.produce(1, 2);
    eventually("the new partition has a backlog", || group.describe(1).lag == 2);
}

#[test]
fn lost_queue_restarts_at_the_log_start_offset() {
    let mut broker = Broker::spawn(&["share.coordinator.state.topic.num.partitions=1"]);
    let group = new_group(&broker, 1);
    group.produce(0, 2);
    group.initialize();
    assert_eq!(group.describe(0).start_offset, 2);
    broker.stop();
    corrupt_share_state(&broker.data_dir(), group.name.as_bytes());
    broker.restart();
    eventually("the member has its partition", || join(&group, "member") == [0]);
    assert_eq!(group.consumer("member").poll_offsets(), attempt(0..=1, 1));
    broker.await_log("the state of a queue was lost");
}

#[test]
fn new_coordinator_assigns_the_online_partition_first() {
    let mut nodes = Broker::launch_cluster::<3>(|_| vec!["offsets.topic.num.partitions=1".to_owned()]);
    nodes.iter().for_each(Broker::wait_ready);
    // This also creates the internal topics while all nodes are up.
    let mut group = ShareGroup::create(&nodes[0], 1, &[], &[]);
    let mut client = Client::connect(nodes[0].bootstrap());
    let find = FindCoordinatorRequest { key: "any".into(), ..Default::default() };
    let (coordinator, brokers) =
        (client.call(3, &find), client.call(12, &MetadataRequest::default()).brokers);
    let survivor = brokers.iter().find(|broker| broker.node_id != coordinator.node_id).unwrap();
    let assignment =
        |(partition_index, id)| CreatableReplicaAssignment { partition_index, broker_ids: vec![id] };
    let topic = CreatableTopic {
        name: "unreplicated".into(),
        num_partitions: -1,
        replication_factor: -1,
        assignments: [(0, coordinator.node_id), (1, survivor.node_id)].map(assignment).into(),
        ..Default::default()
    };
    let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 20_000, ..Default::default() };
    group.topic_id = client.call(7, &request).topics[0].topic_id;
    (group.topic, group.bootstrap) =
        ("unreplicated".to_owned(), format!("{}:{}", survivor.host, survivor.port));
    let address = format!("{}:{}", coordinator.host, coordinator.port);
    let victim = nodes.iter_mut().find(|node| node.bootstrap() == address).unwrap();
    victim.kill();
    eventually("the group has a new coordinator", || {
        let found = Client::connect(&group.bootstrap).call(3, &find);
        found.error_code == 0 && found.node_id != coordinator.node_id
    });
    eventually("the online partition is assigned", || join(&group, "member") == [1]);
    victim.restart();
    eventually("both partitions are assigned", || join(&group, "member") == [0, 1]);
}

#[test]
fn share_groups_do_not_depend_on_the_rebalance_protocols() {
    let is_advertised = |broker: &Broker| {
        let request =
            ApiVersionsRequest { client_software_name: "a".into(), client_software_version: "1".into() };
        let features = Client::connect(broker.bootstrap()).call(4, &request).finalized_features;
        features.iter().any(|feature| feature.name == "share.version")
    };
    assert!(is_advertised(&Broker::spawn(&["group.coordinator.rebalance.protocols=classic,consumer"])));
}
