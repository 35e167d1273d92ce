//! Streams groups (KIP-1071) through raw requests. `broker/tests/e2e/kafka/ecosystem` runs Kafka Streams itself.

use rdkafka::admin::{NewTopic, TopicReplication};
use testkit::admin::Admin;
use testkit::client::Client;
use testkit::{Broker, eventually};
use wire::kafka::ErrorCode;
use wire::kafka::find_coordinator::FindCoordinatorRequest;
use wire::kafka::streams_group_heartbeat::{
    KeyValue, StatusCode, StreamsGroupHeartbeatRequest as Request, StreamsGroupHeartbeatResponse as Response,
    Subtopology, TopicInfo, Topology,
};

const SETTINGS: [&str; 2] = ["group.streams.initial.rebalance.delay.ms=0", "offsets.topic.num.partitions=1"];

fn heartbeat_at(member_epoch: i32) -> Request {
    Request { group_id: "app".into(), member_id: "m".into(), member_epoch, ..Default::default() }
}

/// Builds the first heartbeat of an application that reads `input` and has one state store.
fn join() -> Request {
    let topic_configs = vec![KeyValue { key: "cleanup.policy".into(), value: "compact".into() }];
    let subtopology = Subtopology {
        subtopology_id: "0".into(),
        source_topics: vec!["input".into()],
        state_changelog_topics: vec![TopicInfo {
            name: "app-changelog".into(),
            topic_configs,
            ..Default::default()
        }],
        ..Default::default()
    };
    Request {
        rebalance_timeout_ms: 30_000,
        topology: Some(Topology { epoch: 0, subtopologies: vec![subtopology] }),
        process_id: Some("p".into()),
        active_tasks: Some(Vec::new()),
        standby_tasks: Some(Vec::new()),
        warmup_tasks: Some(Vec::new()),
        ..heartbeat_at(0)
    }
}

/// Sends a heartbeat to the group's coordinator among `nodes` until a response satisfies `is_awaited`. Returns
/// that response and the coordinator's index.
fn heartbeat_until(
    nodes: &[Broker],
    request: &Request,
    is_awaited: fn(&Response) -> bool,
) -> (Response, usize) {
    let mut found = None;
    eventually("the awaited heartbeat response", || {
        let lookup = FindCoordinatorRequest { key: "app".into(), ..Default::default() };
        let port = Client::connect(nodes[0].bootstrap()).call(3, &lookup).port;
        let coordinator = nodes.iter().position(|node| node.bootstrap().ends_with(&format!(":{port}")));
        found = coordinator.map(|index| (Client::connect(nodes[index].bootstrap()).call(0, request), index));
        found.as_ref().is_some_and(|(response, _)| is_awaited(response))
    });
    found.unwrap()
}

fn has_tasks(response: &Response) -> bool {
    response.active_tasks.as_ref().is_some_and(|tasks| !tasks.is_empty())
}

#[test]
fn internal_topics_are_created_with_the_permissions_of_the_member() {
    let authorizer = [
        "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "allow.everyone.if.no.acl.found=true",
    ];
    let nodes = [Broker::spawn(&[SETTINGS, authorizer].concat())];
    Admin::new(&nodes[0]).create_named("input", 3);
    // Once a resource has an ACL, it allows only the operations that are listed.
    nodes[0].cli().ok("acl allow * alter,describe --cluster");
    nodes[0].cli().ok("acl allow * describe --topic app-changelog");
    let (denied, _) = heartbeat_until(&nodes, &join(), |response| response.error_code == 0);
    let status = &denied.status.unwrap()[0];
    assert_eq!(status.status_code, StatusCode::MissingInternalTopics as i8);
    assert!(status.status_detail.contains("Creating app-changelog failed"), "{status:?}");
    assert!(nodes[0].cli().ok("group list").contains("NotReady"));

    nodes[0].cli().ok("acl allow * all --topic app-changelog");
    let (assigned, _) = heartbeat_until(&nodes, &heartbeat_at(denied.member_epoch), has_tasks);
    assert_eq!(assigned.active_tasks.unwrap()[0].partitions, [0, 1, 2]);
    assert_eq!(Admin::new(&nodes[0]).partition_count("app-changelog"), 3);
    assert!(nodes[0].cli().ok("topic describe app-changelog").contains("compact"));
    let described: serde_json::Value =
        serde_json::from_str(&nodes[0].cli().ok("group describe app --json")).unwrap();
    assert_eq!(
        [&described["protocol"], &described["state"], &described["partitions"][2]["member"]],
        ["streams", "Stable", "m"]
    );
}

#[test]
fn member_keeps_its_tasks_when_the_coordinator_is_killed() {
    let mut nodes = Vec::from(Broker::launch_cluster::<3>(|_| SETTINGS.map(str::to_owned).into()));
    nodes.iter().for_each(Broker::wait_ready);
    Admin::new(&nodes[0]).try_create(&NewTopic::new("input", 2, TopicReplication::Fixed(3))).unwrap();
    let (before, coordinator) = heartbeat_until(&nodes, &join(), has_tasks);
    nodes.remove(coordinator).kill();
    let report = Request {
        active_tasks: before.active_tasks.clone(),
        topology: None,
        member_epoch: before.member_epoch,
        ..join()
    };
    let (after, _) = heartbeat_until(&nodes, &report, |response| response.error_code == 0);
    assert_eq!((after.member_epoch, after.active_tasks), (before.member_epoch, before.active_tasks));
}

#[test]
fn disabled_protocol_is_rejected() {
    let broker = Broker::spawn(&["group.coordinator.rebalance.protocols=classic,consumer"]);
    let response = Client::connect(broker.bootstrap()).call(0, &join());
    assert_eq!(response.error_code, ErrorCode::UnsupportedVersion.code());
}
