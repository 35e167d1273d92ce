//! Tests both listen modes: `shared`, with one port for all shards, and `direct`, where each shard has its
//! own port and broker ID. In direct mode an unmodified client finds the owning shard by itself, so no
//! request crosses shards.
#![allow(clippy::float_cmp, reason = "the compared metrics are whole numbers")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::TcpListener;
use std::process::Command;
use std::time::Duration;

use fastrand::Rng;
use rdkafka::admin::{NewTopic, ResourceSpecifier, TopicReplication};
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::{Offset, TopicPartitionList};
use testkit::admin::{Admin, unique};
use testkit::client::Client;
use testkit::records::{
    Record, TIMEOUT, assert_same, assert_topic_contains, client_config, poll, random_bytes, send_all,
};
use testkit::{Broker, eventually, metrics, program, run_to_exit, serve_command};
use wire::kafka::describe_cluster::DescribeClusterRequest;
use wire::kafka::describe_log_dirs::DescribeLogDirsRequest;
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::kafka::find_coordinator::FindCoordinatorRequest;
use wire::kafka::heartbeat::HeartbeatRequest;
use wire::kafka::list_groups::ListGroupsRequest;
use wire::kafka::metadata::{MetadataRequest, MetadataResponse};
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire::kafka::{ErrorCode, Str};

const PARTITIONS: i32 = 4;
/// Number of records in each partition once all have been produced.
const RECORDS_PER_PARTITION: i64 = 150;
/// Group IDs chosen so that they do not all map to the same shard.
const GROUPS: [&str; 4] = ["worked-a", "worked-b", "worked-c", "worked-d"];
const MESH_CALLS: &str = "corelane_mesh_calls_total";

fn metadata(broker: &Broker) -> MetadataResponse {
    Client::connect(broker.bootstrap()).call(12, &MetadataRequest::default())
}

/// Returns the advertised broker addresses by broker ID.
fn brokers(broker: &Broker) -> BTreeMap<i32, String> {
    let brokers = metadata(broker).brokers;
    brokers.iter().map(|entry| (entry.node_id, format!("{}:{}", &*entry.host, entry.port))).collect()
}

fn leader_of(broker: &Broker, topic: &str, partition: i32) -> i32 {
    let response = metadata(broker);
    let topic = response.topics.iter().find(|entry| entry.name.as_deref() == Some(topic)).unwrap();
    topic.partitions.iter().find(|entry| entry.partition_index == partition).unwrap().leader_id
}

fn coordinator_of(broker: &Broker, group: &str) -> i32 {
    let request = FindCoordinatorRequest { coordinator_keys: vec![Str::from(group)], ..Default::default() };
    let found = Client::connect(broker.bootstrap()).call(4, &request).coordinators;
    assert_eq!(found[0].error_code, 0);
    found[0].node_id
}

fn random_records(seed: u64) -> Vec<Record> {
    let mut random = Rng::with_seed(seed);
    (0..200).map(|i| Record::new(i % PARTITIONS, random_bytes(&mut random, 300))).collect()
}

fn group_consumer(broker: &Broker, group: &str) -> BaseConsumer {
    let settings = [
        ("group.id", group),
        ("auto.offset.reset", "earliest"),
        ("enable.auto.commit", "false"),
        ("session.timeout.ms", "6000"),
        // By default, the reconnect backoff doubles up to 10 s across restarts that are less than 10 s apart,
        // which would exceed the session timeout.
        ("reconnect.backoff.max.ms", "200"),
        ("heartbeat.interval.ms", "100"),
        ("fetch.wait.max.ms", "50"),
    ];
    client_config(broker.bootstrap(), &settings).create().unwrap()
}

/// Runs a typical workload: produces with every acks level, fetches, looks up offsets, consumes in groups and
/// commits, deletes records, and describes and lists. Returns the IDs of the groups that it created.
fn run_workload(broker: &Broker, admin: &Admin) -> BTreeSet<String> {
    let topic = admin.create("worked", PARTITIONS);
    let mut sent = Vec::new();
    for (round, settings) in
        [&[("enable.idempotence", "true")], &[("acks", "1")], &[("acks", "0")]].into_iter().enumerate()
    {
        let mut records = random_records(round as u64);
        send_all(broker.bootstrap(), &topic, settings, &mut records);
        sent.extend(records);
    }
    assert_topic_contains(broker.bootstrap(), &topic, PARTITIONS, &sent);
    let mut groups = BTreeSet::new();
    for group in GROUPS {
        let (first, second) = (group_consumer(broker, group), group_consumer(broker, group));
        for consumer in [&first, &second] {
            consumer.subscribe(&[&topic]).unwrap();
        }
        // Records read before the group stabilized are redelivered, so check positions rather than record
        // counts.
        let is_done = |consumer: &BaseConsumer| {
            drop(consumer.poll(Duration::from_millis(5)));
            let positions = consumer.position().unwrap();
            let at_end = positions
                .elements()
                .iter()
                .all(|entry| entry.offset() == Offset::Offset(RECORDS_PER_PARTITION));
            at_end && consumer.assignment().unwrap().count() == 2
        };
        eventually("both members have reached the end", || {
            [&first, &second].iter().filter(|consumer| is_done(consumer)).count() == 2
        });
        first.commit_consumer_state(CommitMode::Sync).unwrap();
        second.commit_consumer_state(CommitMode::Sync).unwrap();
        groups.insert(group.to_owned());
    }
    let consumer = group_consumer(broker, groups.first().unwrap());
    let listed: Vec<_> = consumer
        .fetch_group_list(None, TIMEOUT)
        .unwrap()
        .groups()
        .iter()
        .map(|g| g.name().to_owned())
        .collect();
    assert_eq!(listed.len(), GROUPS.len(), "each group should be listed once: {listed:?}");
    assert_eq!(listed.into_iter().collect::<BTreeSet<_>>(), groups);
    let mut assigned = TopicPartitionList::new();
    for partition in 0..PARTITIONS {
        assigned.add_partition(&topic, partition);
        admin.delete_records(&topic, partition, 10).unwrap();
        assert_eq!(
            consumer.fetch_watermarks(&topic, partition, TIMEOUT).unwrap(),
            (10, RECORDS_PER_PARTITION)
        );
    }
    let committed = consumer.committed_offsets(assigned, TIMEOUT).unwrap();
    assert!(
        committed.elements().iter().all(|entry| entry.offset() == Offset::Offset(RECORDS_PER_PARTITION)),
        "{committed:?}"
    );
    let resource = ResourceSpecifier::Topic(&topic);
    admin.wait(admin.client.describe_configs([&resource], &admin.options)).unwrap()[0].as_ref().unwrap();
    groups
}

#[test]
fn direct_mode_makes_no_cross_shard_calls() {
    let broker = Broker::spawn(&["listen=direct"]);
    let port: u16 = broker.bootstrap().rsplit(':').next().unwrap().parse().unwrap();
    let expected = [(1000, port + 1), (1001, port + 2)].map(|(id, port)| (id, format!("127.0.0.1:{port}")));
    assert_eq!(brokers(&broker), BTreeMap::from(expected));
    let response = metadata(&broker);
    assert_eq!(response.controller_id, 1000);
    assert!(
        response.brokers.iter().all(|entry| entry.rack.as_deref() == Some("node-1")),
        "shards of one node share a failure domain"
    );

    let admin = Admin::new(&broker);
    let groups = run_workload(&broker, &admin);
    let coordinators: BTreeSet<i32> = groups.iter().map(|group| coordinator_of(&broker, group)).collect();
    assert_eq!(coordinators, BTreeSet::from([1000, 1001]), "both shards should coordinate groups");
    let leaders: BTreeSet<i32> = metadata(&broker)
        .topics
        .iter()
        .flat_map(|t| &t.partitions)
        .map(|partition| partition.leader_id)
        .collect();
    assert_eq!(leaders, BTreeSet::from([1000, 1001]), "both shards should lead partitions");
    assert_eq!(metrics::samples(&broker, MESH_CALLS).len(), 2, "expected one sample per shard");
    assert_eq!(metrics::sum(&broker, MESH_CALLS), 0.0);
    assert_eq!(metrics::sum(&broker, "corelane_appended_records_total"), 600.0);

    let status = Command::new(program()).args(["status", "--server", broker.bootstrap()]).output().unwrap();
    let status = String::from_utf8_lossy(&status.stdout).into_owned();
    let backend = reactor::Backend::process_default();
    let second = format!("broker 1001 at 127.0.0.1:{}, rack node-1, {backend}\n", port + 2);
    assert!(status.contains(&second) && status.contains("1 topic, 4 partitions"), "{status}");

    // Each shard reports only its own groups and logs. Together they cover everything.
    let (mut listed, mut logs) = (Vec::new(), 0);
    for address in brokers(&broker).values() {
        let mut client = Client::connect(address);
        listed.extend(
            client
                .call(4, &ListGroupsRequest::default())
                .groups
                .into_iter()
                .map(|group| group.group_id.to_string()),
        );
        let described = client.call(4, &DescribeLogDirsRequest::default()).results;
        let partitions = described.iter().flat_map(|dir| &dir.topics).map(|topic| topic.partitions.len());
        logs += partitions.sum::<usize>();
    }
    listed.sort_unstable();
    assert_eq!(listed, groups.into_iter().collect::<Vec<_>>());
    let partitions: usize = metadata(&broker).topics.iter().map(|topic| topic.partitions.len()).sum();
    assert_eq!(logs, partitions);
    for id in ["1000", "1001"] {
        let resource = ResourceSpecifier::Broker(id.parse().unwrap());
        let described = admin.wait(admin.client.describe_configs([&resource], &admin.options)).unwrap();
        let described = described.into_iter().next().unwrap().unwrap();
        assert_eq!(described.get("listen").and_then(|entry| entry.value.clone()).as_deref(), Some("direct"));
    }
    assert_eq!(metrics::sum(&broker, MESH_CALLS), 0.0);
}

#[test]
fn shared_mode_makes_cross_shard_calls() {
    let broker = Broker::spawn(&[]);
    assert_eq!(brokers(&broker), BTreeMap::from([(1, broker.bootstrap().to_owned())]));
    let groups = run_workload(&broker, &Admin::new(&broker));
    assert!(groups.iter().all(|group| coordinator_of(&broker, group) == 1));
    assert!(metrics::sum(&broker, MESH_CALLS) > 0.0);
}

#[test]
fn long_poll_takes_one_mesh_call_unless_it_is_split_and_has_a_minimum_size() {
    let broker = Broker::spawn(&[]);
    let admin = Admin::new(&broker);
    let (one, both) = (admin.create("one", 1), admin.create("both", 2));
    broker.cli().ok(&format!("topic spread {both}"));
    let mut seen = BTreeSet::new();
    // The kernel assigns each connection to a shard, so repeat until both have been hit.
    for _ in 0..24 {
        let calls = [(&one, 1, 1), (&both, 2, 1), (&both, 2, 100)].map(|(topic, partitions, min_bytes)| {
            let fetch_partition =
                |partition| FetchPartition { partition, partition_max_bytes: 1 << 20, ..Default::default() };
            let partitions = (0..partitions).map(fetch_partition).collect();
            let topic = FetchTopic { topic: Str::from(topic.as_str()), partitions, ..Default::default() };
            let fetch = FetchRequest {
                max_wait_ms: 50,
                min_bytes,
                max_bytes: 1 << 20,
                topics: vec![topic],
                ..Default::default()
            };
            let before = metrics::sum(&broker, MESH_CALLS);
            let response = Client::connect(broker.bootstrap()).call(4, &fetch);
            assert!(response.responses[0].partitions.iter().all(|partition| partition.error_code == 0));
            (metrics::sum(&broker, MESH_CALLS) - before) as u32
        });
        // The last fetch skips its second call if the first one outlasts the wait.
        assert!(calls[0] <= 1 && matches!(calls[1..], [1, 1 | 2]), "{calls:?}");
        seen.insert(calls[0]);
    }
    assert_eq!(seen, BTreeSet::from([0, 1]), "connections should reach both shards");
}

#[test]
fn request_to_wrong_shard_is_redirected() {
    let broker = Broker::spawn(&["listen=direct"]);
    let admin = Admin::new(&broker);
    let topic = admin.create("misled", 1);
    let mut records = vec![Record::new(0, vec![7; 9])];
    send_all(broker.bootstrap(), &topic, &[], &mut records);
    let leader = leader_of(&broker, &topic, 0);
    let addresses = brokers(&broker);
    let (_, wrong) = addresses.iter().find(|(id, _)| **id != leader).unwrap();
    let mut client = Client::connect(wrong);

    let data = PartitionProduceData { index: 0, records: Some(vec![0; 61].into()) };
    let data = TopicProduceData {
        name: Str::from(topic.as_str()),
        partition_data: vec![data],
        ..Default::default()
    };
    let produce = ProduceRequest { acks: 1, timeout_ms: 1000, topic_data: vec![data], ..Default::default() };
    let response = client.call(12, &produce);
    let partition = &response.responses[0].partition_responses[0];
    assert_eq!(partition.error_code, ErrorCode::NotLeaderOrFollower.code());
    assert_eq!((partition.current_leader.leader_id, partition.current_leader.leader_epoch), (leader, 0));
    let endpoint = &response.node_endpoints[0];
    assert_eq!(
        (endpoint.node_id, format!("{}:{}", &*endpoint.host, endpoint.port)),
        (leader, addresses[&leader].clone())
    );
    // Versions before KIP-951 carry only the error code.
    let response = client.call(9, &produce);
    assert_eq!(
        response.responses[0].partition_responses[0].error_code,
        ErrorCode::NotLeaderOrFollower.code()
    );

    let fetch_partition = FetchPartition { partition: 0, partition_max_bytes: 1 << 20, ..Default::default() };
    let fetch_topic = FetchTopic {
        topic: Str::from(topic.as_str()),
        partitions: vec![fetch_partition],
        ..Default::default()
    };
    let fetch = FetchRequest {
        max_wait_ms: 10_000,
        min_bytes: 1,
        max_bytes: 1 << 20,
        topics: vec![fetch_topic],
        ..Default::default()
    };
    for version in [4, 12] {
        let response = client.call(version, &fetch);
        let partition = &response.responses[0].partitions[0];
        assert_eq!(
            partition.error_code,
            ErrorCode::NotLeaderOrFollower.code(),
            "the error should be returned without waiting"
        );
        let expected = if version < 12 { -1 } else { leader };
        assert_eq!(partition.current_leader.leader_id, expected);
    }

    let group = unique("misled");
    let coordinator = coordinator_of(&broker, &group);
    for (id, address) in &addresses {
        let heartbeat = HeartbeatRequest {
            group_id: Str::from(group.as_str()),
            member_id: Str::from("m"),
            ..Default::default()
        };
        let code = Client::connect(address).call(4, &heartbeat).error_code;
        let expected =
            if *id == coordinator { ErrorCode::UnknownMemberId } else { ErrorCode::NotCoordinator };
        assert_eq!(code, expected.code(), "broker {id}, coordinator {coordinator}");
    }
    assert_eq!(metrics::sum(&broker, MESH_CALLS), 0.0, "no request should be forwarded");
}

#[test]
fn replica_assignment_places_partitions_on_shards() {
    let broker = Broker::spawn(&["listen=direct"]);
    let admin = Admin::new(&broker);
    let name = unique("named");
    let assignment: [&[i32]; 3] = [&[1001], &[1001], &[1000]];
    admin.try_create(&NewTopic::new(&name, 3, TopicReplication::Variable(&assignment))).unwrap();
    let leaders: Vec<i32> = (0..3).map(|partition| leader_of(&broker, &name, partition)).collect();
    assert_eq!(leaders, [1001, 1001, 1000]);
    for wrong in [&[1000, 1001][..], &[1002], &[1], &[2000]] {
        let other = unique("refused");
        let assignment = [wrong];
        let result = admin.try_create(&NewTopic::new(&other, 1, TopicReplication::Variable(&assignment)));
        assert_eq!(result, Err(RDKafkaErrorCode::InvalidReplicaAssignment), "{wrong:?}");
    }
    let twice = unique("twice");
    let result = admin.try_create(&NewTopic::new(&twice, 1, TopicReplication::Fixed(2)));
    assert_eq!(
        result,
        Err(RDKafkaErrorCode::InvalidReplicationFactor),
        "both replicas would be on the same node"
    );
}

#[test]
fn clients_follow_partitions_after_shard_count_changes() {
    let mut broker = Broker::spawn(&["listen=direct"]);
    let topic = Admin::new(&broker).create("moved", PARTITIONS);
    let consumer = group_consumer(&broker, &unique("moved"));
    consumer.subscribe(&[&topic]).unwrap();
    let mut sent = Vec::new();
    for (round, cores) in [3, 1, 2].into_iter().enumerate() {
        let mut records = random_records(round as u64);
        send_all(broker.bootstrap(), &topic, &[], &mut records);
        assert_same(&records, &poll(&consumer, records.len()));
        consumer.commit_consumer_state(CommitMode::Sync).unwrap();
        sent.extend(records);
        broker.stop();
        broker.restart_with_cores(cores);
        let ids: Vec<i32> = brokers(&broker).into_keys().collect();
        assert_eq!(ids, (1000..1000 + cores as i32).collect::<Vec<_>>());
        assert_topic_contains(broker.bootstrap(), &topic, PARTITIONS, &sent);
        assert_eq!(metrics::sum(&broker, MESH_CALLS), 0.0);
    }
    // Nothing on disk depends on the listen mode.
    broker.stop();
    broker.set("listen=shared");
    broker.restart();
    assert_eq!(brokers(&broker).into_keys().collect::<Vec<_>>(), [1]);
    assert_topic_contains(broker.bootstrap(), &topic, PARTITIONS, &sent);
    assert!(receives_nothing(&consumer), "the consumer should keep its position");
}

/// Returns `true` if polling for about a second yields no records.
fn receives_nothing(consumer: &BaseConsumer) -> bool {
    (0..20).all(|_| !matches!(consumer.poll(Duration::from_millis(50)), Some(Ok(_))))
}

#[test]
fn invalid_shard_ports_fail_startup() {
    let start = |settings: &[&str]| {
        let data = tempfile::tempdir().unwrap();
        let mut command = serve_command(data.path(), &[&["cores=2", "listen=direct"], settings].concat());
        let output = run_to_exit(&mut command);
        assert!(!output.status.success());
        assert!(!data.path().join("format").exists(), "the data directory should be untouched");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    let text = start(&["listeners=PLAINTEXT://127.0.0.1:65534"]);
    assert!(text.contains("listen=direct needs 2 consecutive ports after port 65534"), "{text}");
    let advertised = "advertised.listeners=PLAINTEXT://broker.example:65535";
    let text = start(&["listeners=PLAINTEXT://127.0.0.1:0", advertised]);
    assert!(text.contains("use a lower port"), "{text}");
    let two = "listeners=A://127.0.0.1:9500,B://127.0.0.1:9502";
    let text = start(&[two, "listener.security.protocol.map=A:PLAINTEXT,B:PLAINTEXT"]);
    assert!(text.contains("listeners A and B both need 127.0.0.1:9502"), "{text}");
    let text = start(&["node.id=3000000"]);
    assert!(text.contains("node.id") && text.contains("listen=direct"), "{text}");
}

/// Starts a broker with two listeners on ephemeral ports. Also returns the port of each listener by name, parsed
/// from the startup message.
fn start_with_two_listeners(mode: &str) -> (Broker, BTreeMap<String, u16>) {
    let listen = format!("listen={mode}");
    let settings = [
        listen.as_str(),
        "listeners=INSIDE://127.0.0.1:0,OUTSIDE://:0",
        "advertised.listeners=INSIDE://inside.example:0,OUTSIDE://outside.example:0",
        "listener.security.protocol.map=INSIDE:PLAINTEXT,OUTSIDE:PLAINTEXT",
        "inter.broker.listener.name=INSIDE",
        "admin.listener=none",
    ];
    let broker = Broker::launch(0, None, &[], &settings);
    broker.await_log("is ready on");
    let log = broker.log();
    let line = log.lines().find(|line| line.contains("is ready on")).unwrap();
    let addresses = line.split("is ready on ").nth(1).unwrap().split(" | ").next().unwrap();
    let listeners = addresses.split(", ").map(|entry| {
        let (address, name) = entry.split_once(' ').unwrap_or_else(|| panic!("listener has no name: {line}"));
        let port = address.rsplit(':').next().unwrap().parse().unwrap();
        (name.trim_matches(['(', ')']).to_owned(), port)
    });
    (broker, listeners.collect())
}

#[test]
fn each_listener_advertises_its_own_addresses_in_every_api() {
    for (mode, brokers) in [("shared", 1), ("direct", 2)] {
        let (_broker, ports) = start_with_two_listeners(mode);
        for (name, host) in [("INSIDE", "inside.example"), ("OUTSIDE", "outside.example")] {
            let mut client = Client::connect(&format!("127.0.0.1:{}", ports[name]));
            let advertised = client.call(12, &MetadataRequest::default()).brokers;
            assert_eq!(advertised.len(), brokers);
            assert!(advertised.iter().all(|broker| &*broker.host == host), "{advertised:?}");
            if mode == "shared" {
                assert_eq!(advertised[0].port, i32::from(ports[name]));
            }
            let keys = vec![Str::from("a-group")];
            let found =
                client.call(4, &FindCoordinatorRequest { coordinator_keys: keys, ..Default::default() });
            assert_eq!(&*found.coordinators[0].host, host);
            let cluster = DescribeClusterRequest { endpoint_type: 1, ..Default::default() };
            assert!(client.call(1, &cluster).brokers.iter().all(|broker| &*broker.host == host));
        }
        if TcpListener::bind("[::1]:0").is_ok() {
            Client::connect(&format!("[::1]:{}", ports["OUTSIDE"])).call(12, &MetadataRequest::default());
        }
    }
}
