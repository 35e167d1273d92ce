//! What attackers have found and chance does not lead to, step by step: three nodes, one partition, one client.

mod slow_follower;
mod sound_leader;
mod transactions;

use std::time::Duration;

use broker::limits::{COMMIT_WAITS_MAX, GAPS_SETTLED_MAX, HELD_MAX, REFUSED_BATCHES_KEPT};
use broker::metadata::topic_name::OFFSETS_TOPIC;
use broker::start::simulated;
use reactor::planted::Planted;
use reactor::sim::{Link, MachineId, Simulation};
use reactor::sleep;
use wire::kafka::ErrorCode;
use wire::kafka::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use wire::kafka::api_versions::ApiVersionsRequest;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest};
use wire::kafka::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};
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

use super::clients::{TOPIC, commit_request, position_request, produce_request};
use super::inside;
use super::stage::{SECOND, Stage};
use super::troubles::address;
use crate::client::Client;

const SEED: u64 = 1;

/// Runs a case when the topic is there with these settings.
fn play<T: 'static>(
    planted: Option<Planted>,
    configs: &'static [(&str, &str)],
    case: impl AsyncFnOnce(Stage) -> T + 'static,
) -> T {
    Stage::play((SEED, 3), planted, 120 * SECOND, async move |stage| {
        create(configs).await;
        case(stage).await
    })
}

async fn create(configs: &'static [(&str, &str)]) {
    let config = |(name, value): &(&'static str, &'static str)| CreatableTopicConfig {
        name: (*name).into(),
        value: Some((*value).into()),
    };
    let topic = CreatableTopic {
        name: TOPIC.into(),
        num_partitions: 1,
        replication_factor: 3,
        configs: configs.iter().map(config).collect(),
        ..Default::default()
    };
    let ask = CreateTopicsRequest { topics: vec![topic], timeout_ms: 5_000, ..Default::default() };
    assert_eq!(to(0).ask(7, &ask).await.unwrap().topics[0].error_code, 0);
    sleep(SECOND).await;
}

fn to(node: usize) -> Client {
    Client::new(address(node), "case")
}

fn leader() -> usize {
    let image = inside::newest().unwrap();
    let leading = image.topic(TOPIC).unwrap().partitions[0].leading().unwrap().node;
    (0..3).find(|node| inside::node_at(&image, address(*node)) == Some(leading)).unwrap()
}

/// As a node says it, when the topic of the groups is made.
async fn coordinator_by(node: usize) -> usize {
    let find = FindCoordinatorRequest { key: "readers".into(), ..Default::default() };
    to(node).ask(3, &find).await.unwrap();
    sleep(SECOND).await;
    let host = to(node).ask(3, &find).await.unwrap().host;
    (0..3).find(|node| address(*node).ip().to_string() == *host).unwrap()
}

fn move_to(replicas: Vec<i32>) -> AlterPartitionReassignmentsRequest {
    let partitions = vec![ReassignablePartition { partition_index: 0, replicas: Some(replicas) }];
    let topics = vec![ReassignableTopic { name: TOPIC.into(), partitions }];
    AlterPartitionReassignmentsRequest { topics, ..Default::default() }
}

/// One record of an idempotent producer.
fn record((id, base_sequence): (i64, i32), acks: i16) -> ProduceRequest {
    let mut batch = BatchBuilder::new(Codec::None).producer(Producer { id, epoch: 0, base_sequence });
    batch.push(&NewRecord { timestamp: reactor::wall_clock_ms(), value: Some(b"x"), ..NewRecord::default() });
    produce_request((TOPIC, 0), batch, acks)
}

async fn produce(client: &mut Client, sequence: i32) -> ErrorCode {
    send(client, &record((1, sequence), -1)).await
}

async fn send(client: &mut Client, request: &ProduceRequest) -> ErrorCode {
    let answer = client.ask(12, request).await.unwrap();
    ErrorCode::from_code(answer.responses[0].partition_responses[0].error_code).unwrap()
}

/// Told so, librdkafka numbers anew what it was refused, also what was kept.
#[test]
fn a_batch_behind_a_refused_one_is_not_told_that_it_is_out_of_order() {
    play(None, &[("min.insync.replicas", "3")], async |stage| {
        let (mut client, follower) = (to(leader()), (leader() + 1) % 3);
        assert_eq!(produce(&mut client, 0).await, ErrorCode::None);
        stage.act(move |sim, machines| sim.pause(machines[follower])).await;
        sleep(4 * SECOND).await;
        assert_eq!(produce(&mut client, 1).await, ErrorCode::NotEnoughReplicas);
        // Of a producer that the partition does not know.
        assert_eq!(send(&mut client, &record((2, 0), -1)).await, ErrorCode::NotEnoughReplicas);
        assert_eq!(send(&mut client, &record((2, 1), -1)).await, ErrorCode::NotLeaderOrFollower);
        stage.act(move |sim, machines| sim.resume(machines[follower])).await;
        sleep(6 * SECOND).await;
        assert_eq!(produce(&mut to(leader()), 2).await, ErrorCode::OutOfOrderSequenceNumber);
        assert_eq!(produce(&mut client, 2).await, ErrorCode::NotLeaderOrFollower);
        assert_eq!([produce(&mut client, 1).await, produce(&mut client, 2).await], [ErrorCode::None; 2]);
    });
}

/// By less than an hour, which a node believes of itself.
#[test]
fn a_clock_that_jumps_within_the_lease_of_retention_deletes_nothing() {
    let start_after_jump = |planted| {
        play(planted, &[("retention.ms", "600000")], async |stage| {
            let leader = leader();
            assert_eq!(produce(&mut to(leader), 0).await, ErrorCode::None);
            sleep(3 * SECOND).await;
            stage.act(move |sim, machines| sim.set_wall_clock(machines[leader], 1_800_000, 0)).await;
            sleep(10 * SECOND).await;
            let all = simulated::shards().into_iter().flat_map(|shard| shard.partitions());
            all.map(|partition| partition.log_start_offset()).max()
        })
    };
    assert_eq!([None, Some(Planted::LeaseOutlivesJump)].map(start_after_jump), [Some(0), Some(1)]);
}

#[test]
fn a_leader_that_has_slept_does_not_say_that_it_has_deleted_all_records() {
    let is_agreed = |planted| {
        play(planted, &[], async |stage| {
            let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset: -1 }];
            let topics = vec![DeleteRecordsTopic { name: TOPIC.into(), partitions }];
            let (ask, old) = (DeleteRecordsRequest { topics, timeout_ms: 5_000 }, leader());
            let mut client = to(old);
            assert_eq!(produce(&mut client, 0).await, ErrorCode::None);
            assert_eq!(client.ask(2, &ask).await.unwrap().topics[0].partitions[0].low_watermark, 1);
            // What it has missed comes later than the request.
            stage
                .act(move |sim, machines| {
                    sim.pause(machines[old]);
                    (1..3).for_each(|step| {
                        sim.set_links(machines[old], machines[(old + step) % 3], Link::Silent);
                    });
                })
                .await;
            sleep(5 * SECOND).await;
            assert_eq!(produce(&mut to(leader()), 1).await, ErrorCode::None);
            let id = client.send(2, &ask).await.unwrap();
            stage.act(move |sim, machines| sim.resume(machines[old])).await;
            let answer = client.receive::<DeleteRecordsRequest>(2, id).await;
            answer.is_ok_and(|answer| answer.topics[0].partitions[0].error_code == 0)
        })
    };
    assert_eq!([None, Some(Planted::DeletesUnasked)].map(is_agreed), [false, true]);
}

/// Connections go to both shards, so some of each kind share the lane to the owner.
#[test]
fn batches_whose_leader_cannot_ask_its_followers_keep_nobody_waiting() {
    play(None, &[("min.insync.replicas", "3")], async |stage| {
        let leader = leader();
        assert_eq!(produce(&mut to(leader), 0).await, ErrorCode::None);
        sleep(5 * SECOND).await;
        stage.act(move |sim, machines| sim.pause(machines[(leader + 1) % 3])).await;
        sleep(4 * SECOND).await;
        let (mut gaps, began) = ([(); 8].map(|()| to(leader)), reactor::now());
        for client in &mut gaps {
            for _ in 0..10 {
                client.send(12, &record((1, 9), 1)).await.unwrap();
            }
        }
        for producer in 2..10 {
            assert_eq!(send(&mut to(leader), &record((producer, 0), 1)).await, ErrorCode::None);
        }
        assert!(began.elapsed() < HELD_MAX, "{:?}", began.elapsed());
        for client in &mut gaps {
            for id in 1..=10 {
                let answer = client.receive::<ProduceRequest>(12, id).await.unwrap();
                assert_eq!(
                    answer.responses[0].partition_responses[0].error_code,
                    ErrorCode::NotLeaderOrFollower.code()
                );
            }
        }
        assert!(began.elapsed() < 2 * HELD_MAX, "{:?}", began.elapsed());
    });
}

#[test]
fn a_node_that_has_refused_a_batch_and_leads_now_does_not_say_that_the_next_is_out_of_order() {
    play(None, &[], async |stage| {
        let (old, mut clients) = (leader(), [0, 1, 2].map(to));
        assert_eq!(produce(&mut clients[old], 0).await, ErrorCode::None);
        for step in 1..3 {
            assert_eq!(produce(&mut clients[(old + step) % 3], 1).await, ErrorCode::NotLeaderOrFollower);
        }
        stage.act(move |sim, machines| sim.pause(machines[old])).await;
        sleep(10 * SECOND).await;
        let client = &mut clients[leader()];
        assert_eq!(produce(client, 2).await, ErrorCode::NotLeaderOrFollower);
        // Over another connection, as if to another leader.
        assert_eq!(produce(&mut to(leader()), 1).await, ErrorCode::None);
        assert_eq!(produce(client, 2).await, ErrorCode::None);
    });
}

#[test]
fn followers_are_asked_a_few_times_for_one_request() {
    play(None, &[], async |_| {
        assert_eq!(produce(&mut to(leader()), 0).await, ErrorCode::None);
        sleep(5 * SECOND).await;
        let mut ask = record((1, 9), -1);
        ask.topic_data[0].partition_data = vec![ask.topic_data[0].partition_data[0].clone(); 50];
        for mut client in [(); 8].map(|()| to(leader())) {
            let all = client.ask(12, &ask).await.unwrap().responses.remove(0).partition_responses;
            let count = |code: ErrorCode| all.iter().filter(|each| each.error_code == code.code()).count();
            let counts = [ErrorCode::OutOfOrderSequenceNumber, ErrorCode::NotLeaderOrFollower].map(count);
            assert_eq!(counts, [GAPS_SETTLED_MAX, 50 - GAPS_SETTLED_MAX]);
        }
    });
}

#[test]
fn a_commit_that_lacks_replicas_is_answered() {
    play(None, &[], async |stage| {
        let coordinator = coordinator_by(0).await;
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
        assert_eq!(to(0).ask(0, &alter).await.unwrap().responses[0].error_code, 0);
        let commit = async || {
            let (began, answer) = (reactor::now(), to(coordinator).ask(8, &commit_request(1)).await.unwrap());
            (
                ErrorCode::from_code(answer.topics[0].partitions[0].error_code).unwrap(),
                began.elapsed().as_secs(),
            )
        };
        // Before the follower is known to be away, and afterwards.
        for (away, waits) in [(Duration::ZERO, COMMIT_WAITS_MAX.as_secs()), (5 * SECOND, 0)] {
            stage.act(move |sim, machines| sim.pause(machines[(coordinator + 1) % 3])).await;
            sleep(away).await;
            assert_eq!(commit().await, (ErrorCode::CoordinatorNotAvailable, waits));
            stage.act(move |sim, machines| sim.resume(machines[(coordinator + 1) % 3])).await;
            sleep(10 * SECOND).await;
            assert_eq!(commit().await, (ErrorCode::None, 0));
        }
    });
}

#[test]
fn a_coordinator_that_has_slept_does_not_send_a_group_back() {
    let told = |planted| {
        play(planted, &[], async |stage| {
            let commit = async |node, position| {
                let answer = to(node).ask(8, &commit_request(position)).await.unwrap();
                assert_eq!(answer.topics[0].partitions[0].error_code, 0);
            };
            let old = coordinator_by(0).await;
            commit(old, 1).await;
            stage.act(move |sim, machines| sim.pause(machines[old])).await;
            sleep(10 * SECOND).await;
            commit(coordinator_by((old + 1) % 3).await, 2).await;
            let wake = move |sim: &Simulation, machines: &[MachineId]| {
                (1..3)
                    .for_each(|step| sim.set_links(machines[old], machines[(old + step) % 3], Link::Silent));
                sim.resume(machines[old]);
            };
            stage.act(wake).await;
            let answer = to(old).ask(7, &position_request()).await.unwrap();
            answer.topics.first().map(|topic| topic.partitions[0].committed_offset).ok_or(answer.error_code)
        })
    };
    assert_eq!(
        [None, Some(Planted::PositionsUnasked)].map(told),
        [Err(ErrorCode::NotCoordinator.code()), Ok(1)]
    );
}

/// librdkafka asks again after a closed connection and after that code, and after no other.
#[test]
fn a_coordinator_whose_followers_sleep_sends_no_consumer_away_for_good() {
    play(None, &[], async |stage| {
        let node = coordinator_by(0).await;
        to(node).ask(8, &commit_request(1)).await.unwrap();
        stage.act(move |sim, machines| (1..3).for_each(|step| sim.pause(machines[(node + step) % 3]))).await;
        let mut told = Vec::new();
        for _ in 0..50 {
            told.push(to(node).ask(7, &position_request()).await.ok().map(|answer| answer.error_code));
            sleep(SECOND / 10).await;
        }
        told.dedup();
        assert_eq!(told, [Some(ErrorCode::CoordinatorLoadInProgress.code()), None]);
    });
}

/// The batch before it may be among these. Told that it is unknown, librdkafka would number anew.
#[test]
fn an_unknown_producer_is_refused_once_when_refusals_were_forgotten() {
    play(None, &[], async |_| {
        let mut client = to(leader());
        for id in 0..=REFUSED_BATCHES_KEPT.count() as i64 {
            let mut ask = record((100 + id, 0), -1);
            ask.topic_data[0].partition_data[0].index = 1;
            assert_ne!(send(&mut client, &ask).await, ErrorCode::None);
        }
        for sequence in 6..8 {
            assert_eq!(produce(&mut client, sequence).await, ErrorCode::NotLeaderOrFollower);
        }
        for sequence in 5..8 {
            assert_eq!(produce(&mut client, sequence).await, ErrorCode::None);
        }
    });
}

/// librdkafka would report the first as delivered, when the second is.
#[test]
fn a_first_batch_that_was_taken_and_cut_is_not_overtaken() {
    play(None, &[], async |stage| {
        let (old, mut clients) = (leader(), [0, 1, 2].map(to));
        let links = async |link| {
            let set = move |sim: &Simulation, machines: &[MachineId]| {
                (1..3).for_each(|step| sim.set_links(machines[old], machines[(old + step) % 3], link));
            };
            stage.act(set).await;
        };
        links(Link::Silent).await;
        assert_ne!(produce(&mut clients[old], 0).await, ErrorCode::None);
        sleep(5 * SECOND).await;
        assert_ne!(leader(), old);
        links(Link::Open).await;
        sleep(10 * SECOND).await;
        let client = &mut clients[leader()];
        for sequence in 1..3 {
            assert_eq!(produce(client, sequence).await, ErrorCode::NotLeaderOrFollower);
        }
        for sequence in 0..3 {
            assert_eq!(produce(client, sequence).await, ErrorCode::None);
        }
        // One that was forgotten goes on.
        for code in [ErrorCode::NotLeaderOrFollower, ErrorCode::None] {
            assert_eq!(send(client, &record((2, 70), -1)).await, code);
        }
    });
}

#[test]
fn librdkafka_is_not_told_that_its_coordinator_is_elsewhere() {
    play(None, &[], async |_| {
        let other = (coordinator_by(0).await + 1) % 3;
        let elsewhere = Some(ErrorCode::NotCoordinator.code());
        for (name, told) in
            [("apache-kafka-java", elsewhere), ("librdkafka", None), ("confluent-kafka-go", None)]
        {
            let (client_software_name, client_software_version) = (name.into(), "1".into());
            let mut client = to(other);
            client
                .ask(3, &ApiVersionsRequest { client_software_name, client_software_version })
                .await
                .unwrap();
            assert_eq!(client.ask(7, &position_request()).await.ok().map(|answer| answer.error_code), told);
        }
    });
}

#[test]
fn a_leader_that_has_slept_does_not_deny_the_epoch_of_its_successor() {
    play(None, &[], async |stage| {
        let (old, leader_epoch) = (leader(), inside::epoch(0) + 1);
        let partitions =
            vec![OffsetForLeaderPartition { partition: 0, current_leader_epoch: -1, leader_epoch }];
        let topics = vec![OffsetForLeaderTopic { topic: TOPIC.into(), partitions }];
        let ask = OffsetForLeaderEpochRequest { topics, ..Default::default() };
        let told = async || to(old).ask(4, &ask).await.unwrap().topics[0].partitions[0].error_code;
        assert_eq!(told().await, 0);
        stage.act(move |sim, machines| sim.pause(machines[old])).await;
        sleep(5 * SECOND).await;
        let wake = move |sim: &Simulation, machines: &[MachineId]| {
            (1..3).for_each(|step| sim.set_links(machines[old], machines[(old + step) % 3], Link::Silent));
            sim.resume(machines[old]);
        };
        stage.act(wake).await;
        assert_eq!(told().await, ErrorCode::NotLeaderOrFollower.code());
    });
}

/// aiokafka would find no position, and skip to the end.
#[test]
fn who_reads_no_error_of_a_group_finds_it_at_his_partitions() {
    play(None, &[], async |_| {
        let mut client = to((coordinator_by(0).await + 1) % 3);
        for version in 1..=5 {
            let answer = client.ask(version, &position_request()).await.unwrap();
            assert_eq!(answer.topics[0].partitions[0].error_code, ErrorCode::NotCoordinator.code());
        }
    });
}

/// Seed 1798440086020 had its first batch refused while the partition went from two replicas to one.
#[test]
fn a_first_batch_is_not_overtaken_where_one_replica_is_left() {
    play(None, &[], async |_| {
        to(0).ask(0, &move_to(vec![1])).await.unwrap();
        sleep(20 * SECOND).await;
        assert!(inside::newest().unwrap().topic(TOPIC).unwrap().partitions[0].is_alone());
        let mut client = to(leader());
        for (sequence, code) in
            [(1, ErrorCode::NotLeaderOrFollower), (0, ErrorCode::None), (1, ErrorCode::None)]
        {
            assert_eq!(produce(&mut client, sequence).await, code);
        }
    });
}

/// Eight of each, so that both shards have some.
#[test]
fn who_waits_for_the_quorum_keeps_no_long_answer_waiting() {
    play(None, &[], async |stage| {
        let (mut order, preferred) = (vec![1, 2, 3], leader());
        order.rotate_left((preferred + 1) % 3);
        to(0).ask(0, &move_to(order)).await.unwrap();
        stage.act(move |sim, machines| (1..3).for_each(|node| sim.pause(machines[node]))).await;
        let all = vec![TopicPartitions { topic: TOPIC.into(), partitions: (0..1_100).collect() }];
        let elect = ElectLeadersRequest { topic_partitions: Some(all), ..Default::default() };
        let mut waiting = [(); 8].map(|()| (to(0), to(0)));
        for (mover, elector) in &mut waiting {
            mover.send(0, &move_to(vec![1, 2])).await.unwrap();
            elector.send(1, &elect).await.unwrap();
        }
        sleep(SECOND / 10).await;
        let began = reactor::now();
        for mut client in [(); 8].map(|()| to(0)) {
            client.ask(0, &ListGroupsRequest::default()).await.unwrap();
        }
        assert!(began.elapsed() < SECOND, "{:?}", began.elapsed());
    });
}

#[test]
fn a_refusal_of_an_earlier_leadership_lets_no_batch_begin() {
    play(None, &[], async |stage| {
        let (old, mut client) = (leader(), to(leader()));
        assert_eq!(produce(&mut client, 1).await, ErrorCode::NotLeaderOrFollower);
        // Meanwhile its first batch may be taken by anybody, and cut.
        stage.act(move |sim, machines| sim.pause(machines[old])).await;
        sleep(5 * SECOND).await;
        assert_ne!(leader(), old);
        stage.act(move |sim, machines| sim.resume(machines[old])).await;
        sleep(20 * SECOND).await;
        for (sequence, code) in
            [(1, ErrorCode::NotLeaderOrFollower), (0, ErrorCode::None), (1, ErrorCode::None)]
        {
            assert_eq!(produce(&mut client, sequence).await, code);
        }
    });
}

#[test]
fn a_recovery_gives_no_epoch_again_that_its_survivor_has_missed() {
    let is_new = |planted| {
        play(planted, &[], async |stage| {
            let epoch = || inside::newest().unwrap().topic(TOPIC).unwrap().partitions[0].leader_epoch;
            stage.kill(0).await;
            sleep(3 * SECOND).await;
            for only in [2, 3, 2, 3, 2, 3] {
                to(1).ask(0, &move_to(vec![only])).await.unwrap();
                sleep(2 * SECOND).await;
            }
            let missed = epoch();
            stage.kill(1).await;
            stage.kill(2).await;
            stage.recover_first().await;
            sleep(5 * SECOND).await;
            epoch() > missed
        })
    };
    assert_eq!([None, Some(Planted::NumbersTwice)].map(is_new), [true, false]);
}

/// Whether it sees the request or its own age first is a race, so it sleeps several times.
#[test]
fn a_controller_that_has_slept_agrees_to_nothing_by_its_old_image() {
    const NAME: &str = "file.delete.delay.ms";
    async fn set(client: &mut Client, value: &'static str) -> bool {
        let configs =
            vec![AlterableConfig { name: NAME.into(), value: Some(value.into()), ..Default::default() }];
        let resources = vec![AlterConfigsResource { resource_type: 2, resource_name: TOPIC.into(), configs }];
        let told = client.ask(0, &IncrementalAlterConfigsRequest { resources, ..Default::default() }).await;
        told.is_ok_and(|told| told.responses[0].error_code == 0)
    }
    let is_lost = |planted| {
        play(planted, &[], async |stage| {
            for _ in 0..16 {
                let old = simulated::controller().unwrap().0 as usize - 1;
                let mut client = to(old);
                assert!(set(&mut client, "1").await);
                stage.act(move |sim, all| sim.pause(all[old])).await;
                sleep(2 * SECOND).await;
                assert!(set(&mut to((old + 1) % 3), "2").await);
                let wakes = async {
                    sleep(SECOND / 10).await;
                    stage.act(move |sim, all| sim.resume(all[old])).await;
                    sleep(2 * SECOND).await;
                };
                let (has_agreed, ()) = futures_util::future::join(set(&mut client, "1"), wakes).await;
                let image = inside::newest().unwrap();
                if has_agreed && image.topic(TOPIC).unwrap().overrides.get(NAME).unwrap() != "1" {
                    return true;
                }
            }
            false
        })
    };
    assert_eq!([None, Some(Planted::AgreesAlone)].map(is_lost), [false, true]);
}
