//! Tests the quotas `request_percentage` (KIP-124) and `controller_mutation_rate` (KIP-599).

use std::process::Command;
use std::time::{Duration, Instant};

use testkit::admin::Admin;
use testkit::{Broker, eventually, metrics, program, run_to_exit};
use wire::kafka::api_versions::ApiVersionsRequest;
use wire::kafka::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use wire::kafka::create_topics::{CreatableTopic, CreateTopicsRequest};
use wire::kafka::delete_topics::DeleteTopicsRequest;
use wire::kafka::describe_configs::DescribeConfigsRequest;
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::kafka::metadata::{MetadataRequest, MetadataRequestTopic};
use wire::kafka::{ErrorCode, Str};

use super::{Client, PRODUCER_RATE, fetch};

const REQUEST_PERCENTAGE: &str = "request_percentage";
const MUTATION_RATE: &str = "controller_mutation_rate";
const THROTTLED: i16 = ErrorCode::ThrottlingQuotaExceeded.code();
/// A `request_percentage` of 10 nanoseconds per second, which every request exceeds.
const TINY_PERCENTAGE: f64 = 1e-6;
/// A `controller_mutation_rate` of one partition in 100 seconds, so that debts outlast a test.
const TINY_RATE: f64 = 0.01;

/// Runs `corelane` against `broker`. Returns whether it succeeded, and its combined output.
fn cli(broker: &Broker, args: &str) -> (bool, String) {
    let mut command = Command::new(program());
    let output = run_to_exit(command.args(args.split(' ')).args(["-s", broker.bootstrap()]));
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

fn create_request(topics: &[(&str, i32)]) -> CreateTopicsRequest {
    let topic = |&(name, num_partitions): &(&str, i32)| CreatableTopic {
        name: Str::from(name),
        num_partitions,
        replication_factor: -1,
        ..Default::default()
    };
    CreateTopicsRequest { topics: topics.iter().map(topic).collect(), ..Default::default() }
}

/// Sends `request` on a new connection. Returns the error codes and the throttle time in milliseconds.
fn create(broker: &Broker, id: &'static str, version: i16, request: &CreateTopicsRequest) -> (Vec<i16>, i32) {
    let response = Client::new(broker, id).call(version, request);
    (response.topics.iter().map(|topic| topic.error_code).collect(), response.throttle_time_ms)
}

/// Asserts that a throttle time corresponds to a debt of `partitions` under [`TINY_RATE`].
#[track_caller]
fn assert_debt(throttle_ms: i32, partitions: f64) {
    let owed = f64::from(throttle_ms) / 1e3 * TINY_RATE;
    // The burst allowance is 0.11 partitions, and the test itself takes time.
    assert!((partitions - 0.9..partitions - 0.1).contains(&owed), "{throttle_ms} ms");
}

#[test]
fn cli_sets_lists_and_deletes_quotas_that_survive_restart() {
    let mut broker = Broker::spawn(&[]);
    let (is_ok, output) =
        cli(&broker, "quota set --client-id a --request-percentage 12.5 --mutation-rate 0.25");
    assert!(is_ok, "{output}");
    broker.kill();
    broker.restart();
    let values = vec![(REQUEST_PERCENTAGE.to_owned(), 12.5), (MUTATION_RATE.to_owned(), 0.25)];
    assert_eq!(Client::new(&broker, "admin").describe(Vec::new()), [(Some("a".to_owned()), values)]);
    let (_, list) = cli(&broker, "quota list");
    assert!(list.contains("12.5") && list.contains("0.25"), "{list}");
    assert!(cli(&broker, "quota delete --client-id a").0);
    assert_eq!(Client::new(&broker, "admin").describe(Vec::new()), []);
}

#[test]
fn request_percentage_throttles_every_api_and_mutes_the_connection() {
    let broker = Broker::spawn(&[]);
    let topic = Admin::new(&broker).create("quota", 1);
    let mut admin = Client::new(&broker, "admin");
    admin.set(Some("limited"), &[(REQUEST_PERCENTAGE, Some(TINY_PERCENTAGE))]);
    let limited = || Client::new(&broker, "limited");
    // The throttle time is capped at one second. These responses have the field in different positions.
    assert_eq!(limited().produce(&topic, 100_000), Duration::from_secs(1));
    let (bytes, throttle) = fetch(&mut limited(), &topic);
    assert!(bytes > 100_000 && throttle == Duration::from_secs(1), "{bytes} bytes, {throttle:?}");
    for version in [1, 3] {
        let request =
            ApiVersionsRequest { client_software_name: "test".into(), client_software_version: "1".into() };
        assert_eq!(limited().call(version, &request).throttle_time_ms, 1000);
    }
    assert_eq!(limited().call(4, &DescribeConfigsRequest::default()).throttle_time_ms, 1000);
    assert_eq!(limited().call(9, &MetadataRequest::default()).throttle_time_ms, 1000);
    assert_eq!(admin.call(9, &MetadataRequest::default()).throttle_time_ms, 0);
    assert!(metrics::sum(&broker, "corelane_request_throttle_seconds_total") >= 6.0);

    // Version 1 has no field for the throttle time, but its connection is muted too.
    let (mut client, started) = (limited(), Instant::now());
    assert_eq!(client.call(1, &MetadataRequest::default()).topics.len(), 1);
    admin.set(Some("limited"), &[(REQUEST_PERCENTAGE, None)]);
    assert_eq!(client.call(9, &MetadataRequest::default()).throttle_time_ms, 0);
    assert!(started.elapsed() >= Duration::from_secs(1), "{:?}", started.elapsed());
}

#[test]
fn request_percentage_counts_work_but_not_waiting() {
    let broker = Broker::spawn(&[]);
    let topic = Admin::new(&broker).create("quota", 1);
    // This allows 50 ms of CPU time per second.
    Client::new(&broker, "admin").set(None, &[(REQUEST_PERCENTAGE, Some(5.0))]);
    let partition =
        FetchPartition { current_leader_epoch: -1, partition_max_bytes: 1000, ..Default::default() };
    let topics =
        vec![FetchTopic { topic: Str::from(topic), partitions: vec![partition], ..Default::default() }];
    let long_poll =
        FetchRequest { max_wait_ms: 500, min_bytes: 1, max_bytes: 1000, topics, ..Default::default() };
    let started = Instant::now();
    assert_eq!(Client::new(&broker, "waiting").call(12, &long_poll).throttle_time_ms, 0);
    assert!(started.elapsed() >= Duration::from_millis(500));

    let mut busy = Client::new(&broker, "busy");
    let name =
        |number| MetadataRequestTopic { name: Some(Str::from(format!("t{number}"))), ..Default::default() };
    let topics = Some((0..5000).map(name).collect());
    let large = MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() };
    assert!((0..1000).any(|_| busy.call(9, &large).throttle_time_ms > 0));
}

#[test]
fn mutations_beyond_the_burst_are_rejected_until_the_debt_is_repaid() {
    let broker = Broker::spawn(&[]);
    let mut admin = Client::new(&broker, "admin");
    admin.set(Some("limited"), &[(MUTATION_RATE, Some(TINY_RATE))]);
    let dry_run = CreateTopicsRequest { validate_only: true, ..create_request(&[("a", 50), ("b", 50)]) };
    assert_eq!(create(&broker, "limited", 6, &dry_run), (vec![0, 0], 0));
    // The first topic is admitted although it exceeds the burst.
    let (codes, throttle_ms) = create(&broker, "limited", 6, &create_request(&[("a", 2), ("b", 1)]));
    assert_eq!(codes, [0, THROTTLED]);
    assert_debt(throttle_ms, 2.0);
    assert_eq!(create(&broker, "free", 6, &create_request(&[("b", 1)])), (vec![0], 0));

    let topics = vec![CreatePartitionsTopic { name: "a".into(), count: 3, assignments: None }];
    let grow = CreatePartitionsRequest { topics, ..Default::default() };
    assert_eq!(Client::new(&broker, "limited").call(3, &grow).results[0].error_code, THROTTLED);
    let delete = DeleteTopicsRequest { topic_names: vec!["a".into()], ..Default::default() };
    let response = Client::new(&broker, "limited").call(5, &delete);
    assert_eq!(response.responses[0].error_code, THROTTLED);
    assert_debt(response.throttle_time_ms, 2.0);
    assert_eq!(Admin::new(&broker).partition_count("a"), 2);
    assert!(metrics::sum(&broker, "corelane_mutation_throttle_seconds_total") > 300.0);

    // At this rate the burst is 11 partitions, so a topic with 14 leaves a debt of three seconds.
    admin.set(Some("patient"), &[(MUTATION_RATE, Some(1.0))]);
    let (mut patient, started) = (Client::new(&broker, "patient"), Instant::now());
    let response = patient.call(6, &create_request(&[("c", 14), ("d", 1)]));
    assert_eq!(response.topics[1].error_code, THROTTLED);
    // The connection is muted for the throttle time, so an immediate retry succeeds.
    let response = patient.call(6, &create_request(&[("d", 1)]));
    assert_eq!((response.topics[0].error_code, response.throttle_time_ms), (0, 0));
    assert!(started.elapsed() >= Duration::from_secs(3), "{:?}", started.elapsed());
}

#[test]
fn old_versions_and_auto_creation_are_delayed_instead_of_rejected() {
    let broker = Broker::spawn(&["auto.create.topics.enable=true", "num.partitions=1"]);
    Client::new(&broker, "admin").set(None, &[(MUTATION_RATE, Some(TINY_RATE))]);
    let (codes, throttle_ms) = create(&broker, "old", 5, &create_request(&[("a", 1), ("b", 1)]));
    assert_eq!(codes, [0, 0]);
    assert_debt(throttle_ms, 2.0);

    let topics = vec![CreatePartitionsTopic { name: "a".into(), count: 2, assignments: None }];
    let response =
        Client::new(&broker, "old").call(2, &CreatePartitionsRequest { topics, ..Default::default() });
    assert_eq!(response.results[0].error_code, 0);
    assert_debt(response.throttle_time_ms, 3.0);

    let delete = DeleteTopicsRequest { topic_names: vec!["a".into()], ..Default::default() };
    let response = Client::new(&broker, "old").call(4, &delete);
    assert_eq!(response.responses[0].error_code, 0);
    assert_debt(response.throttle_time_ms, 5.0);

    let topics = Some(vec![MetadataRequestTopic { name: Some("auto".into()), ..Default::default() }]);
    let request = MetadataRequest { topics, ..Default::default() };
    let response = Client::new(&broker, "old").call(9, &request);
    assert_eq!(response.topics[0].partitions.len(), 1);
    assert_debt(response.throttle_time_ms, 6.0);
    assert_eq!(Client::new(&broker, "old").call(9, &request).throttle_time_ms, 0, "nothing was created");
}

#[test]
fn every_node_of_a_cluster_enforces_the_quotas() {
    let nodes: [Broker; 3] = Broker::launch_cluster(|_| Vec::new());
    nodes.iter().for_each(Broker::wait_ready);
    Client::new(&nodes[0], "admin").set(Some("other"), &[(PRODUCER_RATE, Some(1e9))]);
    let quotas = [(REQUEST_PERCENTAGE, Some(TINY_PERCENTAGE)), (MUTATION_RATE, Some(TINY_RATE))];
    Client::new(&nodes[0], "admin").set(Some("limited"), &quotas);
    for (index, node) in nodes.iter().enumerate() {
        eventually("the node has the quotas", || Client::new(node, "admin").describe(Vec::new()).len() == 2);
        assert_eq!(Client::new(node, "limited").call(9, &MetadataRequest::default()).throttle_time_ms, 1000);
        let request = create_request(&[(format!("a{index}").as_str(), 1), (format!("b{index}").as_str(), 1)]);
        assert_eq!(create(node, "limited", 6, &request).0, [0, THROTTLED]);
    }
}
