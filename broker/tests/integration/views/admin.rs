//! Creating, changing and deleting views, and the requests that they reject.

use std::process::Command;

use testkit::share::{ShareGroup, set_configs, try_set_configs};
use testkit::{program, run_to_exit};
use wire::kafka::add_partitions_to_txn::{AddPartitionsToTxnRequest, AddPartitionsToTxnTopic};
use wire::kafka::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use wire::kafka::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use wire::kafka::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};
use wire::kafka::describe_producers::{DescribeProducersRequest, TopicRequest};
use wire::kafka::elect_leaders::{ElectLeadersRequest, TopicPartitions};
use wire::kafka::share_group_heartbeat::ShareGroupHeartbeatRequest;

use super::*;

/// Runs a command, and returns its standard output or, if it fails, its standard error.
pub(super) fn corelane(broker: &Broker, arguments: &[&str]) -> Result<String, String> {
    let output = run_to_exit(Command::new(program()).args(arguments).args(["-s", broker.bootstrap()]));
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

#[track_caller]
fn assert_mentions(text: &str, expected: &str) {
    assert!(text.contains(expected), "{text:?} does not contain {expected:?}");
}

#[test]
fn invalid_views_are_rejected_with_the_reason() {
    use ErrorCode::{InvalidConfig, InvalidPartitions, InvalidReplicationFactor, InvalidTopicException};
    let (broker, _) = start(2, &[]);
    let (source, filter) = (("view.source", SOURCE), ("view.filter", FILTER));
    let valid = || new_topic("v", &[source, filter]);
    let cases = [
        (new_topic("v", &[source]), InvalidConfig, "needs both"),
        (new_topic("v", &[filter]), InvalidConfig, "needs both"),
        (new_topic("v", &[source, ("view.filter", "tag = 'a' AND AND")]), InvalidConfig, "position 15"),
        (
            new_topic("v", &[("view.source", "missing"), filter]),
            InvalidConfig,
            "'missing', which does not exist",
        ),
        (new_topic("v", &[("view.source", "v"), filter]), InvalidConfig, "does not exist"),
        (new_topic("v", &[("view.source", VIEW), filter]), InvalidConfig, "itself a view"),
        (
            new_topic("v", &[source, filter, ("retention.ms", "1")]),
            InvalidConfig,
            "retention.ms cannot be set on a view",
        ),
        (new_topic("__transaction_state", &[source, filter]), InvalidTopicException, "reserved"),
        (CreatableTopic { num_partitions: 3, ..valid() }, InvalidPartitions, "orders has 2"),
        (CreatableTopic { replication_factor: 2, ..valid() }, InvalidReplicationFactor, "orders has 1"),
    ];
    for (topic, expected, reason) in cases {
        let result = try_create(&broker, topic);
        assert_mentions(result.error_message.as_deref().unwrap_or_default(), reason);
        assert_eq!(code(result.error_code), expected, "{reason}");
    }
    let created = try_create(&broker, CreatableTopic { num_partitions: 2, replication_factor: 1, ..valid() });
    assert_eq!((created.error_code, created.num_partitions, created.replication_factor), (0, 2, 1));

    create_topic(broker.bootstrap(), "other", 2, &[]);
    let changes = [
        (VIEW, ("view.source", "other")),
        (VIEW, ("view.filter", "tag =")),
        (VIEW, ("cleanup.policy", "compact")),
        ("other", source),
        ("other", filter),
    ];
    for (topic, setting) in changes {
        assert_eq!(
            try_set_configs(broker.bootstrap(), TOPIC_RESOURCE, topic, &[setting]),
            InvalidConfig,
            "{setting:?}"
        );
    }
    for setting in ["view.source", "view.filter"] {
        assert_mentions(
            &corelane(&broker, &["topic", "alter", VIEW, "--unset", setting]).unwrap_err(),
            setting,
        );
    }
}

#[test]
fn requests_that_need_a_log_are_rejected() {
    let (broker, _) = start(1, &[]);
    produce(&broker, 0, &["paid"]);
    let (mut client, name) = (connect(&broker), || wire::kafka::Str::from(VIEW));
    let assert_rejected = |error_code, message: Option<wire::kafka::Str>| {
        assert_eq!(code(error_code), ErrorCode::InvalidTopicException);
        assert_mentions(&message.unwrap(), "is a view");
    };

    let result = try_produce(&broker, VIEW, 0, tagged(Codec::None, &["paid"], b"order"));
    assert_rejected(result.error_code, result.error_message);

    let topics = vec![CreatePartitionsTopic { name: name(), count: 3, assignments: None }];
    let result = client
        .call(3, &CreatePartitionsRequest { topics, timeout_ms: 0, validate_only: false })
        .results
        .remove(0);
    assert_rejected(result.error_code, result.error_message);

    let partitions = vec![ReassignablePartition { partition_index: 0, replicas: Some(vec![1]) }];
    let request = AlterPartitionReassignmentsRequest {
        topics: vec![ReassignableTopic { name: name(), partitions }],
        ..Default::default()
    };
    let result = client.call(0, &request).responses.remove(0).partitions.remove(0);
    assert_rejected(result.error_code, result.error_message);

    let topic_partitions = Some(vec![TopicPartitions { topic: name(), partitions: vec![0] }]);
    let mut response = client.call(2, &ElectLeadersRequest { topic_partitions, ..Default::default() });
    let result = response.replica_election_results.remove(0).partition_result.remove(0);
    assert_rejected(result.error_code, result.error_message);

    let request =
        DescribeProducersRequest { topics: vec![TopicRequest { name: name(), partition_indexes: vec![0] }] };
    let result = client.call(0, &request).topics.remove(0).partitions.remove(0);
    assert_rejected(result.error_code, result.error_message);

    let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset: 1 }];
    let request =
        DeleteRecordsRequest { topics: vec![DeleteRecordsTopic { name: name(), partitions }], timeout_ms: 0 };
    assert_eq!(
        code(client.call(2, &request).topics[0].partitions[0].error_code),
        ErrorCode::InvalidTopicException
    );

    let request = AddPartitionsToTxnRequest {
        v3_and_below_transactional_id: "payments".into(),
        v3_and_below_topics: vec![AddPartitionsToTxnTopic { name: name(), partitions: vec![0] }],
        ..Default::default()
    };
    let result =
        client.call(3, &request).results_by_topic_v3_and_below.remove(0).results_by_partition.remove(0);
    assert_eq!(code(result.partition_error_code), ErrorCode::InvalidTopicException);

    assert_eq!(offsets(&fetch(&broker, SOURCE, 0)), [0], "the source is unchanged");
}

#[test]
fn share_group_is_pointed_to_share_filter() {
    let (broker, topic_id) = start(1, &[]);
    produce(&broker, 0, &["new"]);
    let request = ShareGroupHeartbeatRequest {
        group_id: "workers".into(),
        member_id: "member".into(),
        subscribed_topic_names: Some(vec![VIEW.into()]),
        ..Default::default()
    };
    let response = connect(&broker).call(1, &request);
    assert_eq!(code(response.error_code), ErrorCode::InvalidRequest);
    assert_mentions(&response.error_message.unwrap(), "share.filter");
    assert_mentions(
        &corelane(&broker, &["queue", "create", "workers", "--topic", VIEW]).unwrap_err(),
        "share.filter",
    );

    let bootstrap = broker.bootstrap().to_owned();
    let group =
        ShareGroup { bootstrap, name: "workers".to_owned(), topic: VIEW.to_owned(), topic_id, partitions: 1 };
    let response = group.consumer("member").fetch(Duration::ZERO);
    assert_eq!(code(response.responses[0].partitions[0].error_code), ErrorCode::UnknownTopicOrPartition);
}

#[test]
fn source_can_be_deleted_only_after_its_views() {
    let (mut broker, id) = start(1, &[]);
    create_view(&broker, "new", SOURCE, "tag = 'new'");
    produce(&broker, 0, &["paid", "new"]);
    broker.stop();
    broker.restart();
    let delete = |name| corelane(&broker, &["topic", "delete", name, "--yes"]);
    assert_mentions(&delete(SOURCE).unwrap_err(), "source of views (new, paid)");

    delete(VIEW).unwrap();
    let response = connect(&broker).call(13, &fetch_request(VIEW, id, &[0], Duration::ZERO));
    assert_eq!(code(response.responses[0].partitions[0].error_code), ErrorCode::UnknownTopicId);
    assert_eq!(offsets(&fetch(&broker, SOURCE, 0)), [0, 1], "deleting a view deletes no records");
    assert_mentions(&delete(SOURCE).unwrap_err(), "source of views (new)");
    corelane(&broker, &["topic", "delete", "new", SOURCE, "--yes"]).unwrap();
}

#[test]
fn command_line_creates_and_shows_views() {
    let broker = Broker::spawn(&[]);
    create_topic(broker.bootstrap(), SOURCE, 2, &[]);
    set_configs(broker.bootstrap(), TOPIC_RESOURCE, SOURCE, &[("retention.ms", "123456789")]);
    let run = |arguments: &[&str]| corelane(&broker, arguments).unwrap();
    let json = |arguments: &[&str]| {
        serde_json::from_str::<serde_json::Value>(&run(&[arguments, &["--json"]].concat())).unwrap()
    };
    let filter = "tag IN ('paid', 'refunded')";
    assert_eq!(
        run(&["topic", "create", VIEW, "--view-of", SOURCE, "--filter", filter]),
        "created paid as a view of orders\n"
    );
    produce(&broker, 1, &["new", "paid", "new"]);

    let listed = json(&["topic", "list"]);
    assert!(listed[0]["view_of"].is_null() && listed[1]["records"].is_null(), "{listed}");
    assert_eq!((&listed[1]["view_of"], &listed[1]["filter"]), (&SOURCE.into(), &filter.into()));
    assert_mentions(&run(&["topic", "list", "--long"]), "VIEW-OF");
    assert_mentions(&run(&["topic", "describe", VIEW]), "a view of orders");
    assert_eq!(json(&["topic", "describe", VIEW])["partitions"][1]["end"], 3);
    let retention = &json(&["config", "get", "--topic", VIEW, "retention.ms"])[0];
    assert_eq!((&retention["value"], &retention["changeable"]), (&"123456789".into(), &false.into()));
    assert_eq!(json(&["cluster", "status"])["partitions"].as_array().unwrap().len(), 2);
    assert_eq!(run(&["consume", VIEW, "--from", "beginning", "--exit"]), "order\n");
    assert_mentions(
        &corelane(&broker, &["topic", "trim", VIEW, "--before", "end", "--yes"]).unwrap_err(),
        "is a view",
    );
}
