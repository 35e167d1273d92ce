//! Scripted regression cases that random runs do not reach, each with three nodes, one partition and one
//! client.

mod async_durability;
mod async_replication;
mod faulty_leader;
mod healthy_leader;
mod links;
mod lost_data;
mod moves;
mod publishers;
mod readers;
mod slow_disks;
mod slow_follower;
mod timed_elections;
mod transactions;
mod upgrade;

use std::time::Duration;

use broker_metadata::topic_name::OFFSETS_TOPIC;
use broker_node::start::simulated;
use broker_server::limits::LEADERSHIP_CHECKS_PER_REQUEST;
use broker_shard::limits::{APPEND_PAUSE_MAX, OFFSET_COMMIT_TIMEOUT, REJECTED_BATCHES_MAX};
use reactor::injected_bugs::InjectedBug;
use reactor::sim::{Link, MachineId, Simulation};
use reactor::sleep;
use wire::kafka::ErrorCode;
use wire::kafka::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use wire::kafka::api_versions::ApiVersionsRequest;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::create_topics::{
    CreatableReplicaAssignment, CreatableTopic, CreatableTopicConfig, CreateTopicsRequest,
};
use wire::kafka::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};
use wire::kafka::delete_topics::DeleteTopicsRequest;
use wire::kafka::elect_leaders::{ElectLeadersRequest, TopicPartitions};
use wire::kafka::find_coordinator::FindCoordinatorRequest;
use wire::kafka::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use wire::kafka::list_groups::ListGroupsRequest;
use wire::kafka::offset_for_leader_epoch::{
    OffsetForLeaderEpochRequest, OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use wire::kafka::produce::ProduceRequest;

use super::clients::{TOPIC, commit_request, offset_fetch_request, produce_request};
use super::faults::address;
use super::inspect;
use super::test_cluster::{SECOND, TestCluster};
use crate::client::Client;

const SEED: u64 = 1;

/// Starts a cluster, creates the topic with `configs`, and runs `case`.
fn run_case<T: 'static>(
    injected: Option<InjectedBug>,
    configs: &'static [(&str, &str)],
    case: impl AsyncFnOnce(TestCluster) -> T + 'static,
) -> T {
    TestCluster::run(SEED, 3, injected, 120 * SECOND, async move |cluster| {
        create_topic(configs).await;
        case(cluster).await
    })
}

async fn create_topic(configs: &'static [(&str, &str)]) {
    create_named_topic(TOPIC, 3, configs).await;
}

async fn create_named_topic(name: &'static str, replication_factor: i16, configs: &'static [(&str, &str)]) {
    let config = |(name, value): &(&'static str, &'static str)| CreatableTopicConfig {
        name: (*name).into(),
        value: Some((*value).into()),
    };
    let topic = CreatableTopic {
        name: name.into(),
        num_partitions: 1,
        replication_factor,
        configs: configs.iter().map(config).collect(),
        ..Default::default()
    };
    let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 5_000, ..Default::default() };
    assert_eq!(client_for(0).call(7, &request).await.unwrap().topics[0].error_code, 0);
    sleep(SECOND).await;
}

fn client_for(node: usize) -> Client {
    Client::new(address(node), "case")
}

fn leader() -> usize {
    let image = inspect::newest_image().unwrap();
    let leading = image.topic(TOPIC).unwrap().partitions[0].leader_replica().unwrap().node;
    (0..3).find(|node| inspect::node_at(&image, address(*node)) == Some(leading)).unwrap()
}

/// Asks `node` for the group's coordinator, after giving it time to create the offsets topic.
async fn find_coordinator(node: usize) -> usize {
    let find = FindCoordinatorRequest { key: "readers".into(), ..Default::default() };
    client_for(node).call(3, &find).await.unwrap();
    sleep(SECOND).await;
    let host = client_for(node).call(3, &find).await.unwrap().host;
    (0..3).find(|node| address(*node).ip().to_string() == *host).unwrap()
}

fn reassign_request(replicas: Vec<i32>) -> AlterPartitionReassignmentsRequest {
    let partitions = vec![ReassignablePartition { partition_index: 0, replicas: Some(replicas) }];
    let topics = vec![ReassignableTopic { name: TOPIC.into(), partitions }];
    AlterPartitionReassignmentsRequest { topics, ..Default::default() }
}

/// Builds a request with one record from an idempotent producer.
fn record(id: i64, base_sequence: i32, acks: i16) -> ProduceRequest {
    let mut batch = BatchBuilder::new(Codec::None).producer(Producer { id, epoch: 0, base_sequence });
    batch.push(&NewRecord { timestamp: reactor::wall_clock_ms(), value: Some(b"x"), ..NewRecord::default() });
    produce_request(TOPIC, 0, batch, acks)
}

async fn produce(client: &mut Client, sequence: i32) -> ErrorCode {
    send(client, &record(1, sequence, -1)).await
}

async fn send(client: &mut Client, request: &ProduceRequest) -> ErrorCode {
    let response = client.call(12, request).await.unwrap();
    ErrorCode::from_code(response.responses[0].partition_responses[0].error_code).unwrap()
}

/// On `OUT_OF_ORDER_SEQUENCE_NUMBER`, librdkafka renumbers its failed batches, including those that were in
/// fact stored.
#[test]
fn batch_after_rejected_batch_gets_retriable_error() {
    run_case(None, &[("min.insync.replicas", "3")], async |cluster| {
        let (mut client, follower) = (client_for(leader()), (leader() + 1) % 3);
        assert_eq!(produce(&mut client, 0).await, ErrorCode::None);
        cluster.apply(move |sim, machines| sim.pause(machines[follower])).await;
        sleep(4 * SECOND).await;
        assert_eq!(produce(&mut client, 1).await, ErrorCode::NotEnoughReplicas);
        // This producer is unknown to the partition.
        assert_eq!(send(&mut client, &record(2, 0, -1)).await, ErrorCode::NotEnoughReplicas);
        assert_eq!(send(&mut client, &record(2, 1, -1)).await, ErrorCode::NotLeaderOrFollower);
        cluster.apply(move |sim, machines| sim.resume(machines[follower])).await;
        sleep(6 * SECOND).await;
        assert_eq!(produce(&mut client_for(leader()), 2).await, ErrorCode::OutOfOrderSequenceNumber);
        assert_eq!(produce(&mut client, 2).await, ErrorCode::NotLeaderOrFollower);
        assert_eq!([produce(&mut client, 1).await, produce(&mut client, 2).await], [ErrorCode::None; 2]);
    });
}

/// The jump is less than an hour, so the node trusts its own clock.
#[test]
fn clock_jump_within_retention_lease_deletes_nothing() {
    let start_after_jump = |injected| {
        run_case(injected, &[("retention.ms", "600000")], async |cluster| {
            let leader = leader();
            assert_eq!(produce(&mut client_for(leader), 0).await, ErrorCode::None);
            sleep(3 * SECOND).await;
            cluster.apply(move |sim, machines| sim.set_wall_clock(machines[leader], 1_800_000, 0)).await;
            sleep(10 * SECOND).await;
            let all = simulated::shards().into_iter().flat_map(|shard| shard.partitions());
            all.map(|partition| partition.log_start_offset()).max()
        })
    };
    assert_eq!([None, Some(InjectedBug::LeaseOutlivesJump)].map(start_after_jump), [Some(0), Some(1)]);
}

#[test]
fn stale_leader_does_not_acknowledge_delete_records() {
    let is_acked = |injected| {
        run_case(injected, &[], async |cluster| {
            let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset: -1 }];
            let topics = vec![DeleteRecordsTopic { name: TOPIC.into(), partitions }];
            let (request, old) = (DeleteRecordsRequest { topics, timeout_ms: 5_000 }, leader());
            let mut client = client_for(old);
            assert_eq!(produce(&mut client, 0).await, ErrorCode::None);
            assert_eq!(client.call(2, &request).await.unwrap().topics[0].partitions[0].low_watermark, 1);
            // The paused leader gets the request before it learns that it has been replaced.
            cluster
                .apply(move |sim, machines| {
                    sim.pause(machines[old]);
                    (1..3).for_each(|step| {
                        sim.set_links(machines[old], machines[(old + step) % 3], Link::Partitioned);
                    });
                })
                .await;
            sleep(5 * SECOND).await;
            assert_eq!(produce(&mut client_for(leader()), 1).await, ErrorCode::None);
            let id = client.send(2, &request).await.unwrap();
            cluster.apply(move |sim, machines| sim.resume(machines[old])).await;
            let response = client.receive::<DeleteRecordsRequest>(2, id).await;
            response.is_ok_and(|response| response.topics[0].partitions[0].error_code == 0)
        })
    };
    assert_eq!([None, Some(InjectedBug::DeleteWithoutLeadershipCheck)].map(is_acked), [false, true]);
}

/// The connections reach both shards, so some of each kind share the cross-shard channel to the owner.
#[test]
fn batches_awaiting_leadership_check_do_not_block_others() {
    run_case(None, &[("min.insync.replicas", "3")], async |cluster| {
        let leader = leader();
        assert_eq!(produce(&mut client_for(leader), 0).await, ErrorCode::None);
        sleep(5 * SECOND).await;
        cluster.apply(move |sim, machines| sim.pause(machines[(leader + 1) % 3])).await;
        sleep(4 * SECOND).await;
        let (mut gap_clients, started) = ([(); 8].map(|()| client_for(leader)), reactor::now());
        for client in &mut gap_clients {
            for _ in 0..10 {
                client.send(12, &record(1, 9, 1)).await.unwrap();
            }
        }
        for producer in 2..10 {
            assert_eq!(send(&mut client_for(leader), &record(producer, 0, 1)).await, ErrorCode::None);
        }
        assert!(started.elapsed() < APPEND_PAUSE_MAX, "{:?}", started.elapsed());
        for client in &mut gap_clients {
            for id in 1..=10 {
                let response = client.receive::<ProduceRequest>(12, id).await.unwrap();
                assert_eq!(
                    response.responses[0].partition_responses[0].error_code,
                    ErrorCode::NotLeaderOrFollower.code()
                );
            }
        }
        assert!(started.elapsed() < 2 * APPEND_PAUSE_MAX, "{:?}", started.elapsed());
    });
}

#[test]
fn new_leader_remembers_batches_it_rejected_as_follower() {
    run_case(None, &[], async |cluster| {
        let (old, mut clients) = (leader(), [0, 1, 2].map(client_for));
        assert_eq!(produce(&mut clients[old], 0).await, ErrorCode::None);
        for step in 1..3 {
            assert_eq!(produce(&mut clients[(old + step) % 3], 1).await, ErrorCode::NotLeaderOrFollower);
        }
        cluster.apply(move |sim, machines| sim.pause(machines[old])).await;
        sleep(10 * SECOND).await;
        let client = &mut clients[leader()];
        assert_eq!(produce(client, 2).await, ErrorCode::NotLeaderOrFollower);
        // Use another connection, as if the batch went to another leader.
        assert_eq!(produce(&mut client_for(leader()), 1).await, ErrorCode::None);
        assert_eq!(produce(client, 2).await, ErrorCode::None);
    });
}

#[test]
fn batch_rejected_for_deleted_topic_does_not_block_recreated_topic() {
    run_case(None, &[], async |_| {
        let mut clients = [0, 1, 2].map(client_for);
        let old = leader();
        for step in 1..3 {
            assert_eq!(produce(&mut clients[(old + step) % 3], 0).await, ErrorCode::NotLeaderOrFollower);
        }
        assert_eq!(produce(&mut clients[old], 0).await, ErrorCode::None);
        let delete = DeleteTopicsRequest { topic_names: vec![TOPIC.into()], ..Default::default() };
        assert_eq!(client_for(0).call(5, &delete).await.unwrap().responses[0].error_code, 0);
        let broker_ids = vec![(old as i32 + 1) % 3 + 1];
        let topic = CreatableTopic {
            name: TOPIC.into(),
            num_partitions: -1,
            replication_factor: -1,
            assignments: vec![CreatableReplicaAssignment { partition_index: 0, broker_ids }],
            ..Default::default()
        };
        let create = CreateTopicsRequest { topics: vec![topic], timeout_ms: 5_000, ..Default::default() };
        assert_eq!(client_for(0).call(7, &create).await.unwrap().topics[0].error_code, 0);
        sleep(SECOND).await;
        assert_ne!(leader(), old);
        // Every producer that a partition does not know is rejected once, unless it starts at 0.
        for code in [ErrorCode::NotLeaderOrFollower, ErrorCode::None] {
            assert_eq!(produce(&mut clients[leader()], 1).await, code);
        }
    });
}

#[test]
fn leadership_checks_per_request_are_bounded() {
    run_case(None, &[], async |_| {
        assert_eq!(produce(&mut client_for(leader()), 0).await, ErrorCode::None);
        sleep(5 * SECOND).await;
        let mut request = record(1, 9, -1);
        request.topic_data[0].partition_data = vec![request.topic_data[0].partition_data[0].clone(); 50];
        for mut client in [(); 8].map(|()| client_for(leader())) {
            let results = client.call(12, &request).await.unwrap().responses.remove(0).partition_responses;
            let count =
                |code: ErrorCode| results.iter().filter(|result| result.error_code == code.code()).count();
            let counts = [ErrorCode::OutOfOrderSequenceNumber, ErrorCode::NotLeaderOrFollower].map(count);
            assert_eq!(counts, [LEADERSHIP_CHECKS_PER_REQUEST, 50 - LEADERSHIP_CHECKS_PER_REQUEST]);
        }
    });
}

#[test]
fn offset_commit_below_min_isr_fails_instead_of_hanging() {
    run_case(None, &[], async |cluster| {
        let coordinator = find_coordinator(0).await;
        let config = AlterableConfig {
            name: "min.insync.replicas".into(),
            value: Some("3".into()),
            ..Default::default()
        };
        let resource = AlterConfigsResource {
            resource_type: 2,
            resource_name: OFFSETS_TOPIC.into(),
            configs: vec![config],
        };
        let alter = IncrementalAlterConfigsRequest { resources: vec![resource], ..Default::default() };
        assert_eq!(client_for(0).call(0, &alter).await.unwrap().responses[0].error_code, 0);
        let commit = async || {
            let (started, response) =
                (reactor::now(), client_for(coordinator).call(8, &commit_request(1)).await.unwrap());
            (
                ErrorCode::from_code(response.topics[0].partitions[0].error_code).unwrap(),
                started.elapsed().as_secs(),
            )
        };
        // Commit both before and after the follower is known to be down.
        for (downtime, expected_secs) in [(Duration::ZERO, OFFSET_COMMIT_TIMEOUT.as_secs()), (5 * SECOND, 0)]
        {
            cluster.apply(move |sim, machines| sim.pause(machines[(coordinator + 1) % 3])).await;
            sleep(downtime).await;
            assert_eq!(commit().await, (ErrorCode::CoordinatorNotAvailable, expected_secs));
            cluster.apply(move |sim, machines| sim.resume(machines[(coordinator + 1) % 3])).await;
            sleep(10 * SECOND).await;
            assert_eq!(commit().await, (ErrorCode::None, 0));
        }
    });
}

#[test]
fn stale_coordinator_does_not_return_old_offset() {
    let fetched_offset = |injected| {
        run_case(injected, &[], async |cluster| {
            let commit = async |node, offset| {
                let response = client_for(node).call(8, &commit_request(offset)).await.unwrap();
                assert_eq!(response.topics[0].partitions[0].error_code, 0);
            };
            let old = find_coordinator(0).await;
            commit(old, 1).await;
            cluster.apply(move |sim, machines| sim.pause(machines[old])).await;
            sleep(10 * SECOND).await;
            commit(find_coordinator((old + 1) % 3).await, 2).await;
            let wake = move |sim: &Simulation, machines: &[MachineId]| {
                (1..3).for_each(|step| {
                    sim.set_links(machines[old], machines[(old + step) % 3], Link::Partitioned);
                });
                sim.resume(machines[old]);
            };
            cluster.apply(wake).await;
            let response = client_for(old).call(7, &offset_fetch_request()).await.unwrap();
            response
                .topics
                .first()
                .map(|topic| topic.partitions[0].committed_offset)
                .ok_or(response.error_code)
        })
    };
    // The error depends on whether the node learns of its successor before its leadership check times out.
    let errors = [ErrorCode::NotCoordinator, ErrorCode::CoordinatorLoadInProgress].map(ErrorCode::code);
    assert!(errors.contains(&fetched_offset(None).unwrap_err()));
    assert_eq!(fetched_offset(Some(InjectedBug::OffsetFetchWithoutLeadershipCheck)), Ok(1));
}

/// librdkafka retries only after `COORDINATOR_LOAD_IN_PROGRESS` or a closed connection.
#[test]
fn coordinator_with_paused_followers_returns_only_retriable_errors() {
    run_case(None, &[], async |cluster| {
        let node = find_coordinator(0).await;
        client_for(node).call(8, &commit_request(1)).await.unwrap();
        cluster
            .apply(move |sim, machines| (1..3).for_each(|step| sim.pause(machines[(node + step) % 3])))
            .await;
        let mut codes = Vec::new();
        for _ in 0..50 {
            // Shards notice the isolation at slightly different times. In between, other clients may get
            // `NOT_COORDINATOR`, which they retry.
            let (client_software_name, client_software_version) = ("librdkafka".into(), "1".into());
            let mut client = client_for(node);
            client.call(3, &ApiVersionsRequest { client_software_name, client_software_version }).await.ok();
            codes
                .push(client.call(7, &offset_fetch_request()).await.ok().map(|response| response.error_code));
            sleep(SECOND / 10).await;
        }
        codes.dedup();
        assert_eq!(codes, [Some(ErrorCode::CoordinatorLoadInProgress.code()), None]);
        assert!(
            client_for(node).call(7, &offset_fetch_request()).await.is_err(),
            "every client is sent away"
        );
    });
}

/// The preceding batch may be among the evicted rejections. `UNKNOWN_PRODUCER_ID` would make librdkafka
/// renumber its batches.
#[test]
fn unknown_producer_is_rejected_once_after_rejection_history_overflows() {
    run_case(None, &[], async |_| {
        let mut client = client_for(leader());
        for id in 0..=REJECTED_BATCHES_MAX.count() as i64 {
            let mut request = record(100 + id, 0, -1);
            request.topic_data[0].partition_data[0].index = 1;
            assert_ne!(send(&mut client, &request).await, ErrorCode::None);
        }
        for sequence in 6..8 {
            assert_eq!(produce(&mut client, sequence).await, ErrorCode::NotLeaderOrFollower);
        }
        for sequence in 5..8 {
            assert_eq!(produce(&mut client, sequence).await, ErrorCode::None);
        }
    });
}

/// If the second batch were accepted first, librdkafka would report the first as delivered too.
#[test]
fn truncated_first_batch_is_not_overtaken() {
    run_case(None, &[], async |cluster| {
        let (old, mut clients) = (leader(), [0, 1, 2].map(client_for));
        let links = async |link| {
            let set = move |sim: &Simulation, machines: &[MachineId]| {
                (1..3).for_each(|step| sim.set_links(machines[old], machines[(old + step) % 3], link));
            };
            cluster.apply(set).await;
        };
        links(Link::Partitioned).await;
        assert_ne!(produce(&mut clients[old], 0).await, ErrorCode::None);
        sleep(5 * SECOND).await;
        assert_ne!(leader(), old);
        links(Link::Healthy).await;
        sleep(10 * SECOND).await;
        let client = &mut clients[leader()];
        for sequence in 1..3 {
            assert_eq!(produce(client, sequence).await, ErrorCode::NotLeaderOrFollower);
        }
        for sequence in 0..3 {
            assert_eq!(produce(client, sequence).await, ErrorCode::None);
        }
        // A producer whose state has expired can continue after one retry.
        for code in [ErrorCode::NotLeaderOrFollower, ErrorCode::None] {
            assert_eq!(send(client, &record(2, 70, -1)).await, code);
        }
    });
}

#[test]
fn librdkafka_is_disconnected_instead_of_getting_not_coordinator() {
    run_case(None, &[], async |_| {
        let other = (find_coordinator(0).await + 1) % 3;
        let not_coordinator = Some(ErrorCode::NotCoordinator.code());
        for (name, expected) in
            [("apache-kafka-java", not_coordinator), ("librdkafka", None), ("confluent-kafka-go", None)]
        {
            let (client_software_name, client_software_version) = (name.into(), "1".into());
            let mut client = client_for(other);
            client
                .call(3, &ApiVersionsRequest { client_software_name, client_software_version })
                .await
                .unwrap();
            assert_eq!(
                client.call(7, &offset_fetch_request()).await.ok().map(|response| response.error_code),
                expected
            );
        }
    });
}

#[test]
fn stale_leader_does_not_serve_offset_for_successor_epoch() {
    run_case(None, &[], async |cluster| {
        let (old, leader_epoch) = (leader(), inspect::epoch(0) + 1);
        let partitions =
            vec![OffsetForLeaderPartition { partition: 0, current_leader_epoch: -1, leader_epoch }];
        let topics = vec![OffsetForLeaderTopic { topic: TOPIC.into(), partitions }];
        let request = OffsetForLeaderEpochRequest { topics, ..Default::default() };
        let query =
            async || client_for(old).call(4, &request).await.unwrap().topics[0].partitions[0].error_code;
        assert_eq!(query().await, 0);
        cluster.apply(move |sim, machines| sim.pause(machines[old])).await;
        sleep(5 * SECOND).await;
        let wake = move |sim: &Simulation, machines: &[MachineId]| {
            (1..3)
                .for_each(|step| sim.set_links(machines[old], machines[(old + step) % 3], Link::Partitioned));
            sim.resume(machines[old]);
        };
        cluster.apply(wake).await;
        assert_eq!(query().await, ErrorCode::NotLeaderOrFollower.code());
    });
}

/// Otherwise aiokafka would see no committed offset and skip to the end.
#[test]
fn offset_fetch_repeats_group_error_per_partition() {
    run_case(None, &[], async |_| {
        let mut client = client_for((find_coordinator(0).await + 1) % 3);
        for version in 1..=5 {
            let response = client.call(version, &offset_fetch_request()).await.unwrap();
            assert_eq!(response.topics[0].partitions[0].error_code, ErrorCode::NotCoordinator.code());
        }
    });
}

/// With seed 1798440086020, a first batch was rejected while the partition shrank from two replicas to one.
#[test]
fn first_batch_is_not_overtaken_after_shrinking_to_one_replica() {
    run_case(None, &[], async |_| {
        client_for(0).call(0, &reassign_request(vec![1])).await.unwrap();
        sleep(20 * SECOND).await;
        assert!(inspect::newest_image().unwrap().topic(TOPIC).unwrap().partitions[0].is_unreplicated());
        let mut client = client_for(leader());
        for (sequence, code) in
            [(1, ErrorCode::NotLeaderOrFollower), (0, ErrorCode::None), (1, ErrorCode::None)]
        {
            assert_eq!(produce(&mut client, sequence).await, code);
        }
    });
}

/// Uses eight connections of each kind, so that both shards get some.
#[test]
fn requests_waiting_for_quorum_do_not_block_large_responses() {
    run_case(None, &[], async |cluster| {
        let (mut order, preferred) = (vec![1, 2, 3], leader());
        order.rotate_left((preferred + 1) % 3);
        client_for(0).call(0, &reassign_request(order)).await.unwrap();
        cluster.apply(move |sim, machines| (1..3).for_each(|node| sim.pause(machines[node]))).await;
        let all = vec![TopicPartitions { topic: TOPIC.into(), partitions: (0..1_100).collect() }];
        let elect = ElectLeadersRequest { topic_partitions: Some(all), ..Default::default() };
        let mut waiting = [(); 8].map(|()| (client_for(0), client_for(0)));
        for (mover, elector) in &mut waiting {
            mover.send(0, &reassign_request(vec![1, 2])).await.unwrap();
            elector.send(1, &elect).await.unwrap();
        }
        sleep(SECOND / 10).await;
        let started = reactor::now();
        for mut client in [(); 8].map(|()| client_for(0)) {
            client.call(0, &ListGroupsRequest::default()).await.unwrap();
        }
        assert!(started.elapsed() < SECOND, "{:?}", started.elapsed());
    });
}

#[test]
fn rejection_in_earlier_leader_epoch_does_not_admit_batch() {
    run_case(None, &[], async |cluster| {
        let (old, mut client) = (leader(), client_for(leader()));
        assert_eq!(produce(&mut client, 1).await, ErrorCode::NotLeaderOrFollower);
        // In the meantime, any leader may have accepted the first batch and then truncated it.
        cluster.apply(move |sim, machines| sim.pause(machines[old])).await;
        sleep(5 * SECOND).await;
        assert_ne!(leader(), old);
        cluster.apply(move |sim, machines| sim.resume(machines[old])).await;
        sleep(20 * SECOND).await;
        for (sequence, code) in
            [(1, ErrorCode::NotLeaderOrFollower), (0, ErrorCode::None), (1, ErrorCode::None)]
        {
            assert_eq!(produce(&mut client, sequence).await, code);
        }
    });
}

#[test]
fn quorum_recovery_does_not_reuse_epochs_missed_by_survivor() {
    let is_new = |injected| {
        run_case(injected, &[], async |cluster| {
            let epoch = || inspect::newest_image().unwrap().topic(TOPIC).unwrap().partitions[0].leader_epoch;
            cluster.kill(0).await;
            sleep(3 * SECOND).await;
            for only in [2, 3, 2, 3, 2, 3] {
                client_for(1).call(0, &reassign_request(vec![only])).await.unwrap();
                sleep(2 * SECOND).await;
            }
            let missed = epoch();
            cluster.kill(1).await;
            cluster.kill(2).await;
            cluster.recover_from_first_node().await;
            sleep(5 * SECOND).await;
            epoch() > missed
        })
    };
    assert_eq!([None, Some(InjectedBug::RecoveryReusesEpochs)].map(is_new), [true, false]);
}

/// The controller may notice either the request or its own staleness first, so the test repeats the pause.
#[test]
fn stale_controller_does_not_acknowledge_from_old_image() {
    const NAME: &str = "file.delete.delay.ms";
    async fn set(client: &mut Client, value: &'static str) -> bool {
        let configs =
            vec![AlterableConfig { name: NAME.into(), value: Some(value.into()), ..Default::default() }];
        let resources = vec![AlterConfigsResource { resource_type: 2, resource_name: TOPIC.into(), configs }];
        let result =
            client.call(0, &IncrementalAlterConfigsRequest { resources, ..Default::default() }).await;
        result.is_ok_and(|response| response.responses[0].error_code == 0)
    }
    let is_lost = |injected| {
        run_case(injected, &[], async |cluster| {
            for _ in 0..16 {
                let old = simulated::controller().unwrap().0 as usize - 1;
                let mut client = client_for(old);
                assert!(set(&mut client, "1").await);
                cluster.apply(move |sim, machines| sim.pause(machines[old])).await;
                sleep(2 * SECOND).await;
                assert!(set(&mut client_for((old + 1) % 3), "2").await);
                let resume = async {
                    sleep(SECOND / 10).await;
                    cluster.apply(move |sim, machines| sim.resume(machines[old])).await;
                    sleep(2 * SECOND).await;
                };
                let (is_acked, ()) = futures_util::future::join(set(&mut client, "1"), resume).await;
                let image = inspect::newest_image().unwrap();
                if is_acked && image.topic(TOPIC).unwrap().overrides.get(NAME).unwrap() != "1" {
                    return true;
                }
            }
            false
        })
    };
    assert_eq!([None, Some(InjectedBug::NoOpDecidedLocally)].map(is_lost), [false, true]);
}
