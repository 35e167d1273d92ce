//! Scripted regression cases for transactions.

use broker_coordinator::partition_for;
use broker_metadata::topic_name::TRANSACTIONS_TOPIC;
use reactor::injected_bugs::InjectedBug;
use reactor::sim::Link;
use reactor::sleep;
use wire::kafka::add_partitions_to_txn::{AddPartitionsToTxnRequest, AddPartitionsToTxnTopic};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};
use wire::kafka::end_txn::EndTxnRequest;
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionData};
use wire::kafka::find_coordinator::FindCoordinatorRequest;
use wire::kafka::init_producer_id::InitProducerIdRequest;
use wire::kafka::produce::ProduceRequest;
use wire::kafka::txn_offset_commit::{
    TxnOffsetCommitRequest, TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};

use super::{
    Client, ErrorCode, OFFSETS_TOPIC, SECOND, TOPIC, address, client_for, commit_request, find_coordinator,
    inspect, leader, offset_fetch_request, produce, produce_request, reassign_request, run_case, send,
};

const TXN_ID: &str = "writer";

/// Asks node `via` for the coordinator of transactional ID `id`, and returns a client for it.
async fn coordinator(via: usize, id: &str) -> Client {
    let find = FindCoordinatorRequest { key: id.into(), key_type: 1, ..Default::default() };
    client_for(via).call(3, &find).await.unwrap();
    sleep(SECOND).await;
    let host = client_for(via).call(3, &find).await.unwrap().host;
    client_for((0..3).find(|node| address(*node).ip().to_string() == *host).unwrap())
}

pub(super) async fn init_producer(id: &str) -> Producer {
    let request = InitProducerIdRequest {
        transactional_id: Some(id.into()),
        transaction_timeout_ms: 600_000,
        ..Default::default()
    };
    let assigned = coordinator(0, id).await.call(4, &request).await.unwrap();
    assert_eq!(assigned.error_code, 0);
    Producer { id: assigned.producer_id, epoch: assigned.producer_epoch, base_sequence: 0 }
}

pub(super) fn txn_record(id: &str, producer: Producer) -> ProduceRequest {
    let mut batch = BatchBuilder::new(Codec::None).producer(producer).transactional();
    batch.push(&NewRecord { timestamp: reactor::wall_clock_ms(), ..NewRecord::default() });
    ProduceRequest { transactional_id: Some(id.into()), ..produce_request(TOPIC, 0, batch, -1) }
}

fn commit_txn_request(id: &str, producer: Producer) -> EndTxnRequest {
    EndTxnRequest {
        transactional_id: id.into(),
        producer_id: producer.id,
        producer_epoch: producer.epoch,
        committed: true,
    }
}

pub(super) async fn commit(via: usize, id: &str, producer: Producer) {
    assert_eq!(
        coordinator(via, id).await.call(5, &commit_txn_request(id, producer)).await.unwrap().error_code,
        0
    );
    sleep(5 * SECOND).await;
}

async fn read_committed(node: usize) -> PartitionData {
    let partitions = vec![FetchPartition::default()];
    let topics = vec![FetchTopic { topic: TOPIC.into(), partitions, ..Default::default() }];
    let request = FetchRequest { isolation_level: 1, topics, ..Default::default() };
    client_for(node).call(12, &request).await.unwrap().responses.remove(0).partitions.remove(0)
}

/// Returns one entry for each replica of `topic` with an open transaction: whether the transaction's first
/// offset is below the log start offset.
pub(super) fn open_transactions(topic: &str) -> Vec<bool> {
    let id = inspect::newest_image().unwrap().topic(topic).unwrap().id;
    let replicas = broker_node::start::simulated::shards()
        .into_iter()
        .flat_map(|shard| shard.partitions())
        .filter(|partition| partition.id.topic == id);
    replicas
        .filter_map(|partition| {
            Some(partition.log.next_open_transaction(None)?.1.first_offset < partition.log.start_offset())
        })
        .collect()
}

#[test]
fn leader_without_transaction_records_still_ends_it_on_followers() {
    let left_open = |injected| {
        run_case(injected, &[], async |_| {
            client_for(0).call(0, &reassign_request(vec![1, 2])).await.unwrap();
            sleep(20 * SECOND).await;
            let (producer, mut client) = (init_producer(TXN_ID).await, client_for(leader()));
            assert_eq!(
                [send(&mut client, &txn_record(TXN_ID, producer)).await, produce(&mut client, 0).await],
                [ErrorCode::None; 2]
            );
            let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset: 1 }];
            let topics = vec![DeleteRecordsTopic { name: TOPIC.into(), partitions }];
            client.call(2, &DeleteRecordsRequest { topics, timeout_ms: 5_000 }).await.unwrap();
            client_for(0).call(0, &reassign_request(vec![3, 1, 2])).await.unwrap();
            sleep(30 * SECOND).await;
            assert_eq!(open_transactions(TOPIC), [true; 2]);
            commit(0, TXN_ID, producer).await;
            open_transactions(TOPIC).len()
        })
    };
    assert_eq!([None, Some(InjectedBug::MarkerOnlyForKnownTransaction)].map(left_open), [0, 2]);
}

#[test]
fn pending_transactional_offset_survives_offsets_log_trimming() {
    let committed_offset = |injected| {
        run_case(injected, &[], async |cluster| {
            let (producer, old) = (init_producer(TXN_ID).await, find_coordinator(0).await);
            let partitions =
                vec![TxnOffsetCommitRequestPartition { committed_offset: 7, ..Default::default() }];
            let request = TxnOffsetCommitRequest {
                transactional_id: TXN_ID.into(),
                group_id: "readers".into(),
                producer_id: producer.id,
                producer_epoch: producer.epoch,
                topics: vec![TxnOffsetCommitRequestTopic { name: TOPIC.into(), partitions }],
                ..Default::default()
            };
            let (mut client, mut other) = (client_for(old), commit_request(1));
            assert_eq!(client.call(5, &request).await.unwrap().topics[0].partitions[0].error_code, 0);
            // This group ID has the same hash as "readers".
            other.group_id = "readesT".into();
            other.topics[0].partitions = vec![other.topics[0].partitions[0].clone(); 500];
            while open_transactions(OFFSETS_TOPIC) != [true; 3] {
                client.call(8, &other).await.unwrap();
                sleep(SECOND / 10).await;
            }
            cluster.apply(move |sim, machines| sim.pause(machines[old])).await;
            sleep(5 * SECOND).await;
            commit((old + 1) % 3, TXN_ID, producer).await;
            let response = client_for(find_coordinator((old + 1) % 3).await)
                .call(5, &offset_fetch_request())
                .await
                .unwrap();
            response.topics[0].partitions[0].committed_offset
        })
    };
    assert_eq!([None, Some(InjectedBug::TrimDropsTransactionalOffsets)].map(committed_offset), [7, -1]);
}

/// Covers every link, every leader and both coordinators.
#[test]
fn transactions_complete_with_one_link_down() {
    for (third, first) in (0..9).map(|case| (case / 3, case % 3)) {
        run_case(None, &[], async move |cluster| {
            let (mut order, producers) =
                (vec![1, 2, 3], [("a", init_producer("a").await), ("b", init_producer("b").await)]);
            order.rotate_left(first);
            client_for(0).call(0, &reassign_request(order)).await.unwrap();
            sleep(10 * SECOND).await;
            for (from, to) in [(1, 2), (2, 1)] {
                cluster
                    .apply(move |sim, machines| {
                        sim.set_link(
                            machines[(third + from) % 3],
                            machines[(third + to) % 3],
                            Link::Partitioned,
                        );
                    })
                    .await;
            }
            sleep(10 * SECOND).await;
            for (id, producer) in producers {
                while send(&mut client_for(leader()), &txn_record(id, producer)).await != ErrorCode::None {
                    sleep(SECOND).await;
                }
                commit(third, id, producer).await;
            }
            assert!(open_transactions(TOPIC).is_empty());
        });
    }
}

/// With any other error, clients would keep using this leader.
#[test]
fn partitioned_leader_returns_not_leader_to_transactional_clients() {
    run_case(None, &[], async |cluster| {
        let (open, next, old) = (init_producer("a").await, init_producer("b").await, leader());
        assert_eq!(send(&mut client_for(old), &txn_record("a", open)).await, ErrorCode::None);
        for step in 1..3 {
            cluster
                .apply(move |sim, machines| {
                    sim.set_links(machines[old], machines[(old + step) % 3], Link::Partitioned);
                })
                .await;
        }
        sleep(10 * SECOND).await;
        assert_eq!(send(&mut client_for(old), &txn_record("b", next)).await, ErrorCode::NotLeaderOrFollower);
        assert_eq!(read_committed(old).await.error_code, ErrorCode::NotLeaderOrFollower.code());
    });
}

#[test]
fn new_coordinator_with_clock_jump_does_not_abort_transactions() {
    run_case(None, &[], async |cluster| {
        let (producer, coordinator_address) =
            (init_producer(TXN_ID).await, coordinator(0, TXN_ID).await.address);
        assert_eq!(send(&mut client_for(leader()), &txn_record(TXN_ID, producer)).await, ErrorCode::None);
        let old = (0..3).find(|node| address(*node) == coordinator_address).unwrap();
        for step in 1..3 {
            cluster
                .apply(move |sim, machines| {
                    sim.set_wall_clock(machines[(old + step) % 3], 30 * 86_400_000, 0);
                })
                .await;
        }
        cluster.kill(old).await;
        sleep(5 * SECOND).await;
        commit((old + 1) % 3, TXN_ID, producer).await;
    });
}

/// Writes a record with the original transaction protocol, in which consecutive transactions share a producer
/// epoch. Retries until `node` is the coordinator.
async fn write_with_txn_v1(node: usize, producer: Producer) {
    let add = AddPartitionsToTxnRequest {
        v3_and_below_transactional_id: TXN_ID.into(),
        v3_and_below_producer_id: producer.id,
        v3_and_below_producer_epoch: producer.epoch,
        v3_and_below_topics: vec![AddPartitionsToTxnTopic { name: TOPIC.into(), partitions: vec![0] }],
        ..Default::default()
    };
    loop {
        let response = client_for(node).call(3, &add).await.unwrap();
        if response.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code == 0 {
            break;
        }
        sleep(SECOND / 100).await;
    }
    let response = client_for(leader()).call(11, &txn_record(TXN_ID, producer)).await.unwrap();
    assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
}

/// Random runs rarely reach this case. Messages from a node that is gone are ignored, so the coordinator must
/// move while its node stays up.
#[test]
fn late_marker_of_former_coordinator_does_not_end_next_transaction() {
    let left_open = |injected, step| {
        run_case(injected, &[], async move |cluster| {
            let (producer, mut client) = (init_producer(TXN_ID).await, coordinator(0, TXN_ID).await);
            let old = (0..3).find(|node| address(*node) == client.address).unwrap();
            let (leader_node, next) = ((old + step) % 3, (old + 3 - step) % 3);
            let image = inspect::newest_image().unwrap();
            let id = |node| inspect::node_at(&image, address(node)).unwrap().0;
            client_for(0).call(0, &reassign_request(vec![id(leader_node), id(next)])).await.unwrap();
            sleep(10 * SECOND).await;
            write_with_txn_v1(old, producer).await;
            cluster
                .apply(move |sim, machines| {
                    sim.set_link(machines[old], machines[leader_node], Link::Slow(3 * SECOND / 10));
                })
                .await;
            assert_eq!(client.call(3, &commit_txn_request(TXN_ID, producer)).await.unwrap().error_code, 0);
            sleep(SECOND / 100).await;
            let count = image.topic(TRANSACTIONS_TOPIC).unwrap().partitions.len();
            let mut move_coordinator = reassign_request(vec![id(next), id(leader_node)]);
            move_coordinator.topics[0].name = TRANSACTIONS_TOPIC.into();
            move_coordinator.topics[0].partitions[0].partition_index =
                partition_for(TXN_ID, count as u32) as i32;
            client_for(next).call(0, &move_coordinator).await.unwrap();
            write_with_txn_v1(next, Producer { base_sequence: 1, ..producer }).await;
            sleep(5 * SECOND).await;
            open_transactions(TOPIC).len()
        })
    };
    assert_eq!([1, 2].map(|step| left_open(None, step)), [2, 2]);
    // Whether the marker arrives late enough depends on the placement of the leader and the controller.
    assert!((1..3).any(|step| left_open(Some(InjectedBug::LateMarkerCounts), step) == 0));
}

#[test]
fn last_stable_offset_waits_for_marker_replication() {
    let stable = |injected| {
        run_case(injected, &[], async |cluster| {
            let (producer, mut client) = (init_producer(TXN_ID).await, coordinator(0, TXN_ID).await);
            let leader_node = (0..3).find(|node| address(*node) == client.address).unwrap();
            let (follower_node, image) = ((leader_node + 1) % 3, inspect::newest_image().unwrap());
            let id = |node| inspect::node_at(&image, address(node)).unwrap().0;
            client_for(0).call(0, &reassign_request(vec![id(leader_node), id(follower_node)])).await.unwrap();
            sleep(10 * SECOND).await;
            assert_eq!(
                send(&mut client_for(leader_node), &txn_record(TXN_ID, producer)).await,
                ErrorCode::None
            );
            cluster.apply(move |sim, machines| sim.pause(machines[follower_node])).await;
            assert_eq!(client.call(5, &commit_txn_request(TXN_ID, producer)).await.unwrap().error_code, 0);
            sleep(SECOND / 10).await;
            read_committed(leader_node).await.last_stable_offset
        })
    };
    assert_eq!([None, Some(InjectedBug::StableAtStaging)].map(stable), [0, 1]);
}
