//! Those of transactions.

use broker::coordinator::partition_of;
use broker::metadata::topic_name::TRANSACTIONS_TOPIC;
use reactor::planted::Planted;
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
    Client, ErrorCode, OFFSETS_TOPIC, SECOND, TOPIC, address, commit_request, coordinator_by, inside, leader,
    move_to, play, position_request, produce, produce_request, send, to,
};

const ID: &str = "writer";

/// As a node says it.
async fn coordinator(by: usize, id: &str) -> Client {
    let find = FindCoordinatorRequest { key: id.into(), key_type: 1, ..Default::default() };
    to(by).ask(3, &find).await.unwrap();
    sleep(SECOND).await;
    let host = to(by).ask(3, &find).await.unwrap().host;
    to((0..3).find(|node| address(*node).ip().to_string() == *host).unwrap())
}

async fn begin(id: &str) -> Producer {
    let ask = InitProducerIdRequest {
        transactional_id: Some(id.into()),
        transaction_timeout_ms: 600_000,
        ..Default::default()
    };
    let given = coordinator(0, id).await.ask(4, &ask).await.unwrap();
    assert_eq!(given.error_code, 0);
    Producer { id: given.producer_id, epoch: given.producer_epoch, base_sequence: 0 }
}

fn record_of(id: &str, writer: Producer) -> ProduceRequest {
    let mut batch = BatchBuilder::new(Codec::None).producer(writer).transactional();
    batch.push(&NewRecord { timestamp: reactor::wall_clock_ms(), ..NewRecord::default() });
    ProduceRequest { transactional_id: Some(id.into()), ..produce_request((TOPIC, 0), batch, -1) }
}

fn commit_of(id: &str, writer: Producer) -> EndTxnRequest {
    EndTxnRequest {
        transactional_id: id.into(),
        producer_id: writer.id,
        producer_epoch: writer.epoch,
        committed: true,
    }
}

async fn commit(by: usize, id: &str, writer: Producer) {
    assert_eq!(coordinator(by, id).await.ask(5, &commit_of(id, writer)).await.unwrap().error_code, 0);
    sleep(5 * SECOND).await;
}

async fn read_committed(node: usize) -> PartitionData {
    let partitions = vec![FetchPartition::default()];
    let topics = vec![FetchTopic { topic: TOPIC.into(), partitions, ..Default::default() }];
    let ask = FetchRequest { isolation_level: 1, topics, ..Default::default() };
    to(node).ask(12, &ask).await.unwrap().responses.remove(0).partitions.remove(0)
}

/// Of each replica with an open transaction: whether its log starts behind the first record of that.
pub(super) fn open_in(topic: &str) -> Vec<bool> {
    let id = inside::newest().unwrap().topic(topic).unwrap().id;
    let all = broker::start::simulated::shards()
        .into_iter()
        .flat_map(|shard| shard.partitions())
        .filter(|each| each.id.topic == id);
    all.filter_map(|each| Some(each.log.next_open_transaction(None)?.1.first < each.log.start_offset()))
        .collect()
}

#[test]
fn a_leader_that_has_never_had_the_records_of_a_transaction_ends_it_for_those_that_had() {
    let left_open = |planted| {
        play(planted, &[], async |_| {
            to(0).ask(0, &move_to(vec![1, 2])).await.unwrap();
            sleep(20 * SECOND).await;
            let (writer, mut client) = (begin(ID).await, to(leader()));
            assert_eq!(
                [send(&mut client, &record_of(ID, writer)).await, produce(&mut client, 0).await],
                [ErrorCode::None; 2]
            );
            let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset: 1 }];
            let topics = vec![DeleteRecordsTopic { name: TOPIC.into(), partitions }];
            client.ask(2, &DeleteRecordsRequest { topics, timeout_ms: 5_000 }).await.unwrap();
            to(0).ask(0, &move_to(vec![3, 1, 2])).await.unwrap();
            sleep(30 * SECOND).await;
            assert_eq!(open_in(TOPIC), [true; 2]);
            commit(0, ID, writer).await;
            open_in(TOPIC).len()
        })
    };
    assert_eq!([None, Some(Planted::MarksWhatItKnows)].map(left_open), [0, 2]);
}

#[test]
fn an_open_transaction_does_not_keep_the_log_of_groups_long_and_keeps_its_position() {
    let position = |planted| {
        play(planted, &[], async |stage| {
            let (writer, old) = (begin(ID).await, coordinator_by(0).await);
            let partitions =
                vec![TxnOffsetCommitRequestPartition { committed_offset: 7, ..Default::default() }];
            let ask = TxnOffsetCommitRequest {
                transactional_id: ID.into(),
                group_id: "readers".into(),
                producer_id: writer.id,
                producer_epoch: writer.epoch,
                topics: vec![TxnOffsetCommitRequestTopic { name: TOPIC.into(), partitions }],
                ..Default::default()
            };
            let (mut client, mut other) = (to(old), commit_request(1));
            assert_eq!(client.ask(5, &ask).await.unwrap().topics[0].partitions[0].error_code, 0);
            // It has the hash of "readers".
            other.group_id = "readesT".into();
            other.topics[0].partitions = vec![other.topics[0].partitions[0].clone(); 500];
            while open_in(OFFSETS_TOPIC) != [true; 3] {
                client.ask(8, &other).await.unwrap();
                sleep(SECOND / 10).await;
            }
            stage.act(move |sim, machines| sim.pause(machines[old])).await;
            sleep(5 * SECOND).await;
            commit((old + 1) % 3, ID, writer).await;
            let told = to(coordinator_by((old + 1) % 3).await).ask(5, &position_request()).await.unwrap();
            told.topics[0].partitions[0].committed_offset
        })
    };
    assert_eq!([None, Some(Planted::StartPassesTransaction)].map(position), [7, -1]);
}

/// Each cable, each leader, and both coordinators that there are.
#[test]
fn transactions_go_on_while_the_cable_between_two_nodes_is_cut() {
    for (third, first) in (0..9).map(|case| (case / 3, case % 3)) {
        play(None, &[], async move |stage| {
            let (mut order, writers) = (vec![1, 2, 3], [("a", begin("a").await), ("b", begin("b").await)]);
            order.rotate_left(first);
            to(0).ask(0, &move_to(order)).await.unwrap();
            sleep(10 * SECOND).await;
            for (from, to) in [(1, 2), (2, 1)] {
                stage
                    .act(move |sim, all| {
                        sim.set_link(all[(third + from) % 3], all[(third + to) % 3], Link::Silent);
                    })
                    .await;
            }
            sleep(10 * SECOND).await;
            for (id, writer) in writers {
                while send(&mut to(leader()), &record_of(id, writer)).await != ErrorCode::None {
                    sleep(SECOND).await;
                }
                commit(third, id, writer).await;
            }
            assert!(open_in(TOPIC).is_empty());
        });
    }
}

/// Upon any other answer they stay.
#[test]
fn a_leader_that_is_cut_off_sends_writers_and_readers_of_transactions_away() {
    play(None, &[], async |stage| {
        let (open, next, old) = (begin("a").await, begin("b").await, leader());
        assert_eq!(send(&mut to(old), &record_of("a", open)).await, ErrorCode::None);
        for step in 1..3 {
            stage.act(move |sim, all| sim.set_links(all[old], all[(old + step) % 3], Link::Silent)).await;
        }
        sleep(10 * SECOND).await;
        assert_eq!(send(&mut to(old), &record_of("b", next)).await, ErrorCode::NotLeaderOrFollower);
        assert_eq!(read_committed(old).await.error_code, ErrorCode::NotLeaderOrFollower.code());
    });
}

#[test]
fn a_coordinator_whose_clock_has_jumped_does_not_abort_what_it_takes_over() {
    play(None, &[], async |stage| {
        let (writer, at) = (begin(ID).await, coordinator(0, ID).await.address);
        assert_eq!(send(&mut to(leader()), &record_of(ID, writer)).await, ErrorCode::None);
        let old = (0..3).find(|node| address(*node) == at).unwrap();
        for step in 1..3 {
            stage.act(move |sim, all| sim.set_wall_clock(all[(old + step) % 3], 30 * 86_400_000, 0)).await;
        }
        stage.kill(old).await;
        sleep(5 * SECOND).await;
        commit((old + 1) % 3, ID, writer).await;
    });
}

/// In the first protocol, whose transactions share an epoch; as soon as this node coordinates it.
async fn write_in_one_epoch(node: usize, writer: Producer) {
    let add = AddPartitionsToTxnRequest {
        v3_and_below_transactional_id: ID.into(),
        v3_and_below_producer_id: writer.id,
        v3_and_below_producer_epoch: writer.epoch,
        v3_and_below_topics: vec![AddPartitionsToTxnTopic { name: TOPIC.into(), partitions: vec![0] }],
        ..Default::default()
    };
    loop {
        let told = to(node).ask(3, &add).await.unwrap();
        if told.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code == 0 {
            break;
        }
        sleep(SECOND / 100).await;
    }
    let told = to(leader()).ask(11, &record_of(ID, writer)).await.unwrap();
    assert_eq!(told.responses[0].partition_responses[0].error_code, 0);
}

/// Chance seldom gets there: what a node that is gone has sent does not count, so the coordinator must move while its node lives.
#[test]
fn the_marker_of_a_former_coordinator_does_not_end_the_next_transaction() {
    let left_open = |planted, step| {
        play(planted, &[], async move |stage| {
            let (writer, mut client) = (begin(ID).await, coordinator(0, ID).await);
            let old = (0..3).find(|node| address(*node) == client.address).unwrap();
            let (leads, next) = ((old + step) % 3, (old + 3 - step) % 3);
            let image = inside::newest().unwrap();
            let id = |node| inside::node_at(&image, address(node)).unwrap().0;
            to(0).ask(0, &move_to(vec![id(leads), id(next)])).await.unwrap();
            sleep(10 * SECOND).await;
            write_in_one_epoch(old, writer).await;
            stage.act(move |sim, all| sim.set_link(all[old], all[leads], Link::Slow(3 * SECOND / 10))).await;
            assert_eq!(client.ask(3, &commit_of(ID, writer)).await.unwrap().error_code, 0);
            sleep(SECOND / 100).await;
            let count = image.topic(TRANSACTIONS_TOPIC).unwrap().partitions.len();
            let mut away = move_to(vec![id(next), id(leads)]);
            away.topics[0].name = TRANSACTIONS_TOPIC.into();
            away.topics[0].partitions[0].partition_index = partition_of(ID, count as u32) as i32;
            to(next).ask(0, &away).await.unwrap();
            write_in_one_epoch(next, Producer { base_sequence: 1, ..writer }).await;
            sleep(5 * SECOND).await;
            open_in(TOPIC).len()
        })
    };
    for step in 1..3 {
        assert_eq!([None, Some(Planted::LateMarkerCounts)].map(|planted| left_open(planted, step)), [2, 0]);
    }
}

#[test]
fn a_transaction_is_not_stable_while_only_the_leader_has_its_marker() {
    let stable = |planted| {
        play(planted, &[], async |stage| {
            let (writer, mut client) = (begin(ID).await, coordinator(0, ID).await);
            let leads = (0..3).find(|node| address(*node) == client.address).unwrap();
            let (follows, image) = ((leads + 1) % 3, inside::newest().unwrap());
            let id = |node| inside::node_at(&image, address(node)).unwrap().0;
            to(0).ask(0, &move_to(vec![id(leads), id(follows)])).await.unwrap();
            sleep(10 * SECOND).await;
            assert_eq!(send(&mut to(leads), &record_of(ID, writer)).await, ErrorCode::None);
            stage.act(move |sim, all| sim.pause(all[follows])).await;
            assert_eq!(client.ask(5, &commit_of(ID, writer)).await.unwrap().error_code, 0);
            sleep(SECOND / 10).await;
            read_committed(leads).await.last_stable_offset
        })
    };
    assert_eq!([None, Some(Planted::StableAtStaging)].map(stable), [0, 1]);
}
