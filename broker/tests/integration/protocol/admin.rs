//! Tests the APIs that admin tools use. Where Kafka's response has been captured (by
//! `wire/tests/golden/capture/probe_admin.py`), the same request is replayed and the responses are compared.

use std::fmt::Debug;

use bytes::Bytes;
use testkit::eventually;
use wire::kafka::add_raft_voter::AddRaftVoterRequest;
use wire::kafka::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use wire::kafka::alter_replica_log_dirs::{
    AlterReplicaLogDir, AlterReplicaLogDirTopic, AlterReplicaLogDirsRequest,
};
use wire::kafka::alter_user_scram_credentials::AlterUserScramCredentialsRequest;
use wire::kafka::api_versions::ApiVersionsRequest;
use wire::kafka::batch_builder::{BatchBuilder, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::create_acls::CreateAclsRequest;
use wire::kafka::delete_acls::DeleteAclsRequest;
use wire::kafka::describe_acls::DescribeAclsRequest;
use wire::kafka::describe_log_dirs::DescribeLogDirsRequest;
use wire::kafka::describe_producers::{DescribeProducersRequest, TopicRequest};
use wire::kafka::describe_quorum::{DescribeQuorumRequest, QuorumPartition, QuorumTopic};
use wire::kafka::describe_transactions::DescribeTransactionsRequest;
use wire::kafka::describe_user_scram_credentials::DescribeUserScramCredentialsRequest;
use wire::kafka::elect_leaders::{ElectLeadersRequest, TopicPartitions};
use wire::kafka::find_coordinator::FindCoordinatorRequest;
use wire::kafka::header::{RequestHeader, ResponseHeader};
use wire::kafka::join_group::{JoinGroupRequest, JoinGroupRequestProtocol};
use wire::kafka::list_config_resources::ListConfigResourcesRequest;
use wire::kafka::list_partition_reassignments::ListPartitionReassignmentsRequest;
use wire::kafka::list_transactions::ListTransactionsRequest;
use wire::kafka::metadata::MetadataRequest;
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::kafka::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use wire::kafka::offset_fetch::OffsetFetchRequest;
use wire::kafka::remove_raft_voter::RemoveRaftVoterRequest;
use wire::kafka::unregister_broker::UnregisterBrokerRequest;
use wire::kafka::update_features::UpdateFeaturesRequest;
use wire::kafka::{Message, Reader, Request, Str};

use super::{Client, build, produce_request};

const TOPIC: &str = "golden-admin";
/// The timestamp of the records that [`build`] creates.
const TIMESTAMP: i64 = 1_000;

fn unhex(line: &str) -> Reader {
    let hex = line.rsplit(' ').next().unwrap();
    let bytes = (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap());
    Reader::new(bytes.collect())
}

impl Client {
    /// Replays the captured requests for `api` and asserts that the responses match Kafka's. `normalize` is
    /// applied to both responses to remove allowed differences.
    fn assert_matches_kafka<R>(&mut self, api: &str, normalize: impl Fn(&R, &mut R::Response))
    where
        R: Request<Response: PartialEq + Debug> + Debug,
    {
        let path = format!("{}/../wire/tests/golden/kafka-4.3.1/{api}.txt", env!("CARGO_MANIFEST_DIR"));
        let text = std::fs::read_to_string(path).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert!(!lines.is_empty());
        for exchange in lines.chunks(2) {
            let (mut request_bytes, mut response_bytes) = (unhex(exchange[0]), unhex(exchange[1]));
            let version = RequestHeader::decode(&mut request_bytes).unwrap().api_version;
            ResponseHeader::decode(&mut response_bytes, R::API_KEY, version).unwrap();
            let request = R::decode(&mut request_bytes, version).unwrap();
            let mut expected = R::Response::decode(&mut response_bytes, version).unwrap();
            let mut actual = self.call(version, &request);
            normalize(&request, &mut expected);
            normalize(&request, &mut actual);
            assert_eq!(actual, expected, "version {version} of {request:?}");
        }
    }

    /// Starts a dedicated broker with the topics that Kafka had during the capture.
    fn with_golden_topics() -> Client {
        let mut client =
            Client::dedicated(&["group.initial.rebalance.delay.ms=0", "offsets.topic.num.partitions=2"]);
        client.create(TOPIC, 2);
        client.create("golden-other", 2);
        client
    }

    fn commit(&mut self, group: &str, topic: &str, partitions: i32) {
        self.call(3, &FindCoordinatorRequest { key: group.into(), ..Default::default() });
        let commit_partition = |partition_index| OffsetCommitRequestPartition {
            partition_index,
            committed_offset: 1,
            ..Default::default()
        };
        let partitions = (0..partitions).map(commit_partition).collect();
        let topics = vec![OffsetCommitRequestTopic { name: topic.into(), partitions, ..Default::default() }];
        let request = OffsetCommitRequest { group_id: group.into(), topics, ..Default::default() };
        eventually("the offsets are committed", || {
            self.call(8, &request).topics[0].partitions.iter().all(|result| result.error_code == 0)
        });
    }

    /// Returns the partitions for which `group` has committed offsets.
    fn committed(&mut self, group: &str) -> Vec<i32> {
        let request = OffsetFetchRequest { group_id: group.into(), topics: None, ..Default::default() };
        eventually("the group is loaded", || self.call(7, &request).error_code == 0);
        let topics = self.call(7, &request).topics;
        topics.iter().flat_map(|topic| &topic.partitions).map(|partition| partition.partition_index).collect()
    }

    fn join(&mut self, group: &str, protocol_type: &str) {
        let metadata = Bytes::from([b"\0\0\0\0\0\x01\0\x0c", TOPIC.as_bytes(), b"\xff\xff\xff\xff"].concat());
        let request = JoinGroupRequest {
            group_id: group.into(),
            session_timeout_ms: 30_000,
            rebalance_timeout_ms: 30_000,
            protocol_type: protocol_type.into(),
            protocols: vec![JoinGroupRequestProtocol { name: "range".into(), metadata }],
            ..Default::default()
        };
        eventually("the member has joined", || self.call(3, &request).error_code == 0);
    }
}

#[test]
fn standalone_admin_responses_match_kafka() {
    let mut client = Client::with_golden_topics();
    client.assert_matches_kafka::<DescribeAclsRequest>("describe_acls", |_, _| {});
    client.assert_matches_kafka::<CreateAclsRequest>("create_acls", |_, _| {});
    client.assert_matches_kafka::<DeleteAclsRequest>("delete_acls", |_, _| {});
    client.assert_matches_kafka::<DescribeUserScramCredentialsRequest>(
        "describe_user_scram_credentials",
        |_, response| {
            response.results.sort_by_key(|result| result.user.clone());
        },
    );
    client
        .assert_matches_kafka::<AlterUserScramCredentialsRequest>("alter_user_scram_credentials", |_, _| {});
    client.assert_matches_kafka::<DescribeTransactionsRequest>("describe_transactions", |_, _| {});
    client.assert_matches_kafka::<ListTransactionsRequest>("list_transactions", |_, _| {});
    client.assert_matches_kafka::<ElectLeadersRequest>("elect_leaders", |request, response| {
        let is_reported = |partitions: &[_]| request.topic_partitions.is_some() || !partitions.is_empty();
        response.replica_election_results.retain(|topic| is_reported(&topic.partition_result));
    });
    client.assert_matches_kafka::<AlterPartitionReassignmentsRequest>(
        "alter_partition_reassignments",
        |_, _| {},
    );
    client
        .assert_matches_kafka::<ListPartitionReassignmentsRequest>("list_partition_reassignments", |_, _| {});
    client.assert_matches_kafka::<AlterReplicaLogDirsRequest>("alter_replica_log_dirs", |_, response| {
        response.results[0].partitions.sort_by_key(|partition| partition.partition_index);
    });
    client.assert_matches_kafka::<UnregisterBrokerRequest>("unregister_broker", |_, _| {});
    assert_eq!(
        client.call(0, &UnregisterBrokerRequest { broker_id: 1, ..Default::default() }).error_code,
        42
    );
    client.assert_matches_kafka::<AddRaftVoterRequest>("add_raft_voter", |_, _| {});
    client.assert_matches_kafka::<RemoveRaftVoterRequest>("remove_raft_voter", |_, _| {});
    client.assert_matches_kafka::<UpdateFeaturesRequest>("update_features", |_, response| {
        // The captured Kafka supports dynamic quorums (`kraft.version` 0-1).
        response.error_message =
            response.error_message.as_ref().map(|text| text.replace("0-1", "0-0").into());
    });
    assert_eq!(client.alter(32, "golden-set", "consumer.session.timeout.ms", Some("50000")).0, 0);
    client.assert_matches_kafka::<ListConfigResourcesRequest>("list_config_resources", |_, _| {});
}

#[test]
fn describe_quorum_reports_single_voter_and_growing_log() {
    let mut client = Client::dedicated(&[]);
    client.assert_matches_kafka::<DescribeQuorumRequest>("describe_quorum", |_, response| {
        response.nodes.iter_mut().for_each(|node| node.listeners.clear());
        for log in response.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
            for voter in &mut log.current_voters {
                voter.log_end_offset -= log.high_watermark;
                (voter.last_fetch_timestamp, voter.last_caught_up_timestamp) = (0, 0);
            }
            log.high_watermark = log.high_watermark.signum();
        }
    });
    let log =
        QuorumTopic { topic_name: "__cluster_metadata".into(), partitions: vec![QuorumPartition::default()] };
    let request = DescribeQuorumRequest { topics: vec![log] };
    let before = client.call(2, &request);
    let listener = &before.nodes[0].listeners[0];
    assert_eq!(format!("{}:{}", listener.host, listener.port), client.broker.bootstrap());
    client.create("one-more", 1);
    let after = client.call(2, &request);
    assert_eq!(
        after.topics[0].partitions[0].high_watermark,
        before.topics[0].partitions[0].high_watermark + 1
    );
}

#[test]
fn api_versions_reports_expected_features() {
    let request =
        ApiVersionsRequest { client_software_name: "a".into(), client_software_version: "1".into() };
    let mut client = Client::new();
    for (version, supported) in [
        (3, &["metadata.version"][..]),
        (
            4,
            &[
                "group.version",
                "kraft.version",
                "metadata.version",
                "share.version",
                "streams.version",
                "transaction.version",
            ],
        ),
    ] {
        let response = client.call(version, &request);
        assert_eq!(
            response.supported_features.iter().map(|feature| &*feature.name).collect::<Vec<_>>(),
            supported
        );
        let finalized: Vec<_> = response
            .finalized_features
            .iter()
            .map(|feature| (&*feature.name, feature.max_version_level))
            .collect();
        assert_eq!(
            finalized,
            [
                ("group.version", 1),
                ("metadata.version", 30),
                ("share.version", 1),
                ("streams.version", 1),
                ("transaction.version", 2)
            ]
        );
    }
}

#[test]
fn offset_delete_matches_kafka_and_survives_kill() {
    let mut client = Client::with_golden_topics();
    let request = |group: &str, topic: &str, indexes: std::ops::Range<i32>| {
        let partitions =
            indexes.map(|partition_index| OffsetDeleteRequestPartition { partition_index }).collect();
        OffsetDeleteRequest {
            group_id: group.into(),
            topics: vec![OffsetDeleteRequestTopic { name: topic.into(), partitions }],
        }
    };
    assert_eq!(client.call(0, &request("kept", TOPIC, 0..1)).error_code, 69, "no group exists yet");
    client.commit("kept", TOPIC, 1);
    client.commit("busy", TOPIC, 2);
    client.join("busy", "consumer");
    client.join("workers", "connect");
    client.assert_matches_kafka::<OffsetDeleteRequest>("offset_delete", |_, response| {
        response.topics.sort_by_key(|topic| topic.name.clone());
        for topic in &mut response.topics {
            topic.partitions.sort_by_key(|partition| partition.partition_index);
        }
    });
    assert_eq!((client.committed("kept"), client.committed("busy")), (vec![], vec![0, 1]));
    // Delete more offsets than the coordinator processes in one step.
    let count = broker_coordinator::limits::OFFSETS_PER_YIELD as i32 + 10;
    client.create("wide", count);
    client.commit("wide", "wide", count);
    let response = client.call(0, &request("wide", "wide", 1..count - 1));
    assert_eq!(
        response.topics[0].partitions.iter().filter(|partition| partition.error_code == 0).count() as i32,
        count - 2
    );
    assert_eq!(client.restarted().committed("wide"), [0, count - 1]);
}

#[test]
fn describe_producers_reports_last_sequence_and_timestamp() {
    let mut client = Client::with_golden_topics();
    let write = |client: &mut Client, index, (id, epoch, base_sequence), values: &[&str]| {
        let batch =
            build(BatchBuilder::new(Codec::None).producer(Producer { id, epoch, base_sequence }), values);
        let response = client.call(9, &produce_request(TOPIC, index, -1, Some(batch)));
        assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
    };
    write(&mut client, 0, (0, 0, 0), &["a"]);
    client.assert_matches_kafka::<DescribeProducersRequest>("describe_producers", |_, response| {
        response.topics[0].partitions[0].active_producers[0].last_timestamp = 0;
    });
    write(&mut client, 1, (9, 3, 0), &["a", "b"]);
    write(&mut client, 1, (9, 3, 2), &["c", "d"]);
    write(&mut client, 1, (7, 0, 0), &["e"]);
    let topics = vec![TopicRequest { name: TOPIC.into(), partition_indexes: vec![1, 0, 1] }];
    let response = client.restarted().call(0, &DescribeProducersRequest { topics });
    let described = response.topics[0].partitions.iter().map(|partition| {
        let producers = partition.active_producers.iter();
        producers
            .map(|state| (state.producer_id, state.producer_epoch, state.last_sequence, state.last_timestamp))
            .collect()
    });
    assert_eq!(
        described.collect::<Vec<Vec<_>>>(),
        [vec![(7, 0, 0, TIMESTAMP), (9, 3, 3, TIMESTAMP)], vec![(0, 0, 0, TIMESTAMP)]]
    );
}

#[test]
fn replica_cannot_be_moved_between_shards_or_log_dirs() {
    let mut client = Client::dedicated(&["listen=direct"]);
    client.create(TOPIC, 2);
    let metadata = client.call(9, &MetadataRequest { topics: None, ..Default::default() });
    let leaders: Vec<i32> =
        metadata.topics[0].partitions.iter().map(|partition| partition.leader_id).collect();
    assert_ne!(leaders[0], leaders[1]);
    let to_first =
        |partition_index| ReassignablePartition { partition_index, replicas: Some(vec![leaders[0]]) };
    let topics = vec![ReassignableTopic { name: TOPIC.into(), partitions: vec![to_first(0), to_first(1)] }];
    let response = client.call(1, &AlterPartitionReassignmentsRequest { topics, ..Default::default() });
    assert_eq!(
        response.responses[0].partitions.iter().map(|partition| partition.error_code).collect::<Vec<_>>(),
        [0, 39]
    );

    let dir = client.call(1, &DescribeLogDirsRequest::default()).results.remove(0);
    let mut expected = [9, 9, 3];
    expected[dir.topics[0].partitions[0].partition_index as usize] = 0;
    let topics = vec![AlterReplicaLogDirTopic { name: TOPIC.into(), partitions: vec![0, 1, 2] }];
    let response = client.call(
        2,
        &AlterReplicaLogDirsRequest { dirs: vec![AlterReplicaLogDir { path: dir.log_dir, topics }] },
    );
    assert_eq!(
        response.results[0].partitions.iter().map(|partition| partition.error_code).collect::<Vec<_>>(),
        expected
    );
}

#[test]
fn long_topic_name_is_not_repeated_per_partition() {
    let topic = TopicPartitions { topic: Str::from("x".repeat(32_767)), partitions: (0..10_000).collect() };
    let mut client = Client::new();
    client.send(0, &ElectLeadersRequest { topic_partitions: Some(vec![topic]), ..Default::default() });
    let bytes = client.read_frame().unwrap().len();
    assert!((110_000..140_000).contains(&bytes), "{bytes}");
}
