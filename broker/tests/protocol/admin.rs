//! What operators' tools ask. Where Kafka's answer was captured (`wire/tests/golden/capture/probe_admin.py`), its request is sent here
//! and the answers are compared.

use std::fmt::Debug;

use bytes::Bytes;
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

use super::support::admin::eventually;
use super::{Client, build, produce_request};

const TOPIC: &str = "golden-admin";
/// Of the records that [`build`] makes.
const TIME: i64 = 1_000;

fn unhex(line: &str) -> Reader {
    let hex = line.rsplit(' ').next().unwrap();
    let bytes = (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap());
    Reader::new(bytes.collect())
}

impl Client {
    /// Asks what Kafka was asked. `level` takes out of both answers what may differ.
    fn is_answered_as_by_kafka<R>(&mut self, api: &str, level: impl Fn(&R, &mut R::Response))
    where
        R: Request<Response: PartialEq + Debug> + Debug,
    {
        let path = format!("{}/../wire/tests/golden/kafka-4.3.1/{api}.txt", env!("CARGO_MANIFEST_DIR"));
        let text = std::fs::read_to_string(path).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert!(!lines.is_empty());
        for exchange in lines.chunks(2) {
            let (mut asked, mut answered) = (unhex(exchange[0]), unhex(exchange[1]));
            let version = RequestHeader::decode(&mut asked).unwrap().api_version;
            ResponseHeader::decode(&mut answered, R::API_KEY, version).unwrap();
            let request = R::decode(&mut asked, version).unwrap();
            let mut kafkas = R::Response::decode(&mut answered, version).unwrap();
            let mut ours = self.ask(version, &request);
            level(&request, &mut kafkas);
            level(&request, &mut ours);
            assert_eq!(ours, kafkas, "version {version} of {request:?}");
        }
    }

    /// With the topics that Kafka had.
    fn as_kafka_was() -> Client {
        let mut client =
            Client::alone(&["group.initial.rebalance.delay.ms=0", "offsets.topic.num.partitions=2"]);
        client.create(TOPIC, 2);
        client.create("golden-other", 2);
        client
    }

    fn commit(&mut self, group: &str, topic: &str, partitions: i32) {
        self.ask(3, &FindCoordinatorRequest { key: group.into(), ..Default::default() });
        let position = |partition_index| OffsetCommitRequestPartition {
            partition_index,
            committed_offset: 1,
            ..Default::default()
        };
        let partitions = (0..partitions).map(position).collect();
        let topics = vec![OffsetCommitRequestTopic { name: topic.into(), partitions, ..Default::default() }];
        let request = OffsetCommitRequest { group_id: group.into(), topics, ..Default::default() };
        eventually("a commit", || {
            self.ask(8, &request).topics[0].partitions.iter().all(|each| each.error_code == 0)
        });
    }

    /// The partitions in which a group has positions.
    fn committed(&mut self, group: &str) -> Vec<i32> {
        let request = OffsetFetchRequest { group_id: group.into(), topics: None, ..Default::default() };
        eventually("the group is loaded", || self.ask(7, &request).error_code == 0);
        let topics = self.ask(7, &request).topics;
        topics.iter().flat_map(|topic| &topic.partitions).map(|each| each.partition_index).collect()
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
        eventually("a member", || self.ask(3, &request).error_code == 0);
    }
}

#[test]
fn what_one_node_has_nothing_of_is_answered_as_by_kafka() {
    let mut client = Client::as_kafka_was();
    client.is_answered_as_by_kafka::<DescribeAclsRequest>("describe_acls", |_, _| {});
    client.is_answered_as_by_kafka::<CreateAclsRequest>("create_acls", |_, _| {});
    client.is_answered_as_by_kafka::<DeleteAclsRequest>("delete_acls", |_, _| {});
    client.is_answered_as_by_kafka::<DescribeUserScramCredentialsRequest>(
        "describe_user_scram_credentials",
        |_, answer| {
            answer.results.sort_by_key(|result| result.user.clone());
        },
    );
    client.is_answered_as_by_kafka::<AlterUserScramCredentialsRequest>(
        "alter_user_scram_credentials",
        |_, _| {},
    );
    client.is_answered_as_by_kafka::<DescribeTransactionsRequest>("describe_transactions", |_, _| {});
    client.is_answered_as_by_kafka::<ListTransactionsRequest>("list_transactions", |_, _| {});
    client.is_answered_as_by_kafka::<ElectLeadersRequest>("elect_leaders", |asked, answer| {
        let is_told = |partitions: &[_]| asked.topic_partitions.is_some() || !partitions.is_empty();
        answer.replica_election_results.retain(|topic| is_told(&topic.partition_result));
    });
    client.is_answered_as_by_kafka::<AlterPartitionReassignmentsRequest>(
        "alter_partition_reassignments",
        |_, _| {},
    );
    client.is_answered_as_by_kafka::<ListPartitionReassignmentsRequest>(
        "list_partition_reassignments",
        |_, _| {},
    );
    client.is_answered_as_by_kafka::<AlterReplicaLogDirsRequest>("alter_replica_log_dirs", |_, answer| {
        answer.results[0].partitions.sort_by_key(|each| each.partition_index);
    });
    client.is_answered_as_by_kafka::<UnregisterBrokerRequest>("unregister_broker", |_, _| {});
    assert_eq!(client.ask(0, &UnregisterBrokerRequest { broker_id: 1, ..Default::default() }).error_code, 42);
    client.is_answered_as_by_kafka::<AddRaftVoterRequest>("add_raft_voter", |_, _| {});
    client.is_answered_as_by_kafka::<RemoveRaftVoterRequest>("remove_raft_voter", |_, _| {});
    client.is_answered_as_by_kafka::<UpdateFeaturesRequest>("update_features", |_, answer| {
        // Its voters could change.
        answer.error_message = answer.error_message.as_ref().map(|text| text.replace("0-1", "0-0").into());
    });
    assert_eq!(client.alter(32, "golden-set", "consumer.session.timeout.ms", Some("50000")).0, 0);
    client.is_answered_as_by_kafka::<ListConfigResourcesRequest>("list_config_resources", |_, _| {});
}

#[test]
fn the_quorum_is_this_node_and_its_log_grows_with_each_change() {
    let mut client = Client::alone(&[]);
    client.is_answered_as_by_kafka::<DescribeQuorumRequest>("describe_quorum", |_, answer| {
        answer.nodes.iter_mut().for_each(|node| node.listeners.clear());
        for log in answer.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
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
    let before = client.ask(2, &request);
    let listener = &before.nodes[0].listeners[0];
    assert_eq!(format!("{}:{}", listener.host, listener.port), client.broker.bootstrap());
    client.create("one-more", 1);
    let after = client.ask(2, &request);
    assert_eq!(
        after.topics[0].partitions[0].high_watermark,
        before.topics[0].partitions[0].high_watermark + 1
    );
}

#[test]
fn no_feature_is_claimed_by_which_clients_choose_a_protocol() {
    let request =
        ApiVersionsRequest { client_software_name: "a".into(), client_software_version: "1".into() };
    let mut client = Client::new();
    for (version, supported) in [
        (3, &["metadata.version"][..]),
        (4, &["group.version", "kraft.version", "metadata.version", "transaction.version"]),
    ] {
        let answer = client.ask(version, &request);
        assert_eq!(answer.supported_features.iter().map(|each| &*each.name).collect::<Vec<_>>(), supported);
        let finalized: Vec<_> =
            answer.finalized_features.iter().map(|each| (&*each.name, each.max_version_level)).collect();
        assert_eq!(finalized, [("group.version", 1), ("metadata.version", 30), ("transaction.version", 2)]);
    }
}

#[test]
fn positions_are_deleted_as_by_kafka_and_stay_so_after_a_kill() {
    let mut client = Client::as_kafka_was();
    let request = |group: &str, topic: &str, indexes: std::ops::Range<i32>| {
        let partitions =
            indexes.map(|partition_index| OffsetDeleteRequestPartition { partition_index }).collect();
        OffsetDeleteRequest {
            group_id: group.into(),
            topics: vec![OffsetDeleteRequestTopic { name: topic.into(), partitions }],
        }
    };
    assert_eq!(client.ask(0, &request("kept", TOPIC, 0..1)).error_code, 69, "before there is any group");
    client.commit("kept", TOPIC, 1);
    client.commit("busy", TOPIC, 2);
    client.join("busy", "consumer");
    client.join("workers", "connect");
    client.is_answered_as_by_kafka::<OffsetDeleteRequest>("offset_delete", |_, answer| {
        answer.topics.sort_by_key(|topic| topic.name.clone());
        for topic in &mut answer.topics {
            topic.partitions.sort_by_key(|each| each.partition_index);
        }
    });
    assert_eq!((client.committed("kept"), client.committed("busy")), (vec![], vec![0, 1]));
    // More than a coordinator takes in one go.
    let count = broker::limits::POSITIONS_STEP as i32 + 10;
    client.create("wide", count);
    client.commit("wide", "wide", count);
    let answer = client.ask(0, &request("wide", "wide", 1..count - 1));
    assert_eq!(
        answer.topics[0].partitions.iter().filter(|each| each.error_code == 0).count() as i32,
        count - 2
    );
    assert_eq!(client.restarted().committed("wide"), [0, count - 1]);
}

#[test]
fn producers_are_told_with_what_they_wrote_last() {
    let mut client = Client::as_kafka_was();
    let write = |client: &mut Client, index, (id, epoch, base_sequence), values: &[&str]| {
        let batch =
            build(BatchBuilder::new(Codec::None).producer(Producer { id, epoch, base_sequence }), values);
        let answer = client.ask(9, &produce_request(TOPIC, index, -1, Some(batch)));
        assert_eq!(answer.responses[0].partition_responses[0].error_code, 0);
    };
    write(&mut client, 0, (0, 0, 0), &["a"]);
    client.is_answered_as_by_kafka::<DescribeProducersRequest>("describe_producers", |_, answer| {
        answer.topics[0].partitions[0].active_producers[0].last_timestamp = 0;
    });
    write(&mut client, 1, (9, 3, 0), &["a", "b"]);
    write(&mut client, 1, (9, 3, 2), &["c", "d"]);
    write(&mut client, 1, (7, 0, 0), &["e"]);
    let topics = vec![TopicRequest { name: TOPIC.into(), partition_indexes: vec![1, 0, 1] }];
    let answer = client.restarted().ask(0, &DescribeProducersRequest { topics });
    let told = answer.topics[0].partitions.iter().map(|partition| {
        let producers = partition.active_producers.iter();
        producers
            .map(|each| (each.producer_id, each.producer_epoch, each.last_sequence, each.last_timestamp))
            .collect()
    });
    assert_eq!(
        told.collect::<Vec<Vec<_>>>(),
        [vec![(7, 0, 0, TIME), (9, 3, 3, TIME)], vec![(0, 0, 0, TIME)]]
    );
}

#[test]
fn a_replica_stays_on_its_shard_and_in_its_folder() {
    let mut client = Client::alone(&["listen=direct"]);
    client.create(TOPIC, 2);
    let metadata = client.ask(9, &MetadataRequest { topics: None, ..Default::default() });
    let leaders: Vec<i32> = metadata.topics[0].partitions.iter().map(|each| each.leader_id).collect();
    assert_ne!(leaders[0], leaders[1]);
    let to_first =
        |partition_index| ReassignablePartition { partition_index, replicas: Some(vec![leaders[0]]) };
    let topics = vec![ReassignableTopic { name: TOPIC.into(), partitions: vec![to_first(0), to_first(1)] }];
    let answer = client.ask(1, &AlterPartitionReassignmentsRequest { topics, ..Default::default() });
    assert_eq!(
        answer.responses[0].partitions.iter().map(|each| each.error_code).collect::<Vec<_>>(),
        [0, 39]
    );

    let folder = client.ask(1, &DescribeLogDirsRequest::default()).results.remove(0);
    let mut expected = [9, 9, 3];
    expected[folder.topics[0].partitions[0].partition_index as usize] = 0;
    let topics = vec![AlterReplicaLogDirTopic { name: TOPIC.into(), partitions: vec![0, 1, 2] }];
    let answer = client.ask(
        2,
        &AlterReplicaLogDirsRequest { dirs: vec![AlterReplicaLogDir { path: folder.log_dir, topics }] },
    );
    assert_eq!(answer.results[0].partitions.iter().map(|each| each.error_code).collect::<Vec<_>>(), expected);
}

#[test]
fn a_long_name_is_not_told_again_for_each_of_its_partitions() {
    let asked = TopicPartitions { topic: Str::from("x".repeat(32_767)), partitions: (0..10_000).collect() };
    let mut client = Client::new();
    client.send(0, &ElectLeadersRequest { topic_partitions: Some(vec![asked]), ..Default::default() });
    let bytes = client.read_frame().unwrap().len();
    assert!((110_000..140_000).contains(&bytes), "{bytes}");
}
