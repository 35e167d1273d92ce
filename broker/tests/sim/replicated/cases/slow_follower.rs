//! Who waits for a slow follower keeps nobody waiting whose topics have nothing there (decision 0033).

use std::time::Duration;

use broker::coordinator::transaction::limits::{WIDE_ENDING_MAX, WIDE_FROM};
use broker::limits::{
    NOT_PARKED_PRODUCE_MAX, REPLICATING_BYTES_MAX, STREAM_COLD_BYTES, STREAM_FRAME_BYTES, STREAM_WINDOW_BYTES,
};
use broker::metadata::topic_name::{OFFSETS_TOPIC, TRANSACTIONS_TOPIC};
use broker::shard::budgets::memory::Held;
use broker::start::simulated::shards;
use futures_util::future::join_all;
use reactor::planted::Planted;
use reactor::sim::{Link, Random};
use reactor::{Priority, sleep};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::create_topics::{CreatableReplicaAssignment, CreatableTopic, CreateTopicsRequest};
use wire::kafka::end_txn::EndTxnRequest;
use wire::kafka::init_producer_id::InitProducerIdRequest;
use wire::kafka::produce::{PartitionProduceData, ProduceRequest};

use super::transactions::open_in;
use super::{Client, ErrorCode, SECOND, Stage, address, inside, position_request, produce_request, send, to};
use crate::replicated::troubles::Program;

const SLOW: &str = "slow";
const QUICK: &str = "quick";
const PARTITIONS: usize = WIDE_FROM + 1;

/// The first node leads all; the last follows in [`SLOW`] and for the groups. All limits are as usual.
fn play<T: 'static>(planted: Option<Planted>, case: impl AsyncFnOnce(Stage) -> T + 'static) -> T {
    let seed = (0..100).find(|seed| Random::new(*seed, "knobs").one_in(4)).unwrap();
    Stage::play((seed, 3), planted, 120 * SECOND, async move |mut stage| {
        stage.program = Program::patient();
        stage.stop(0).await;
        stage.start(0).await;
        sleep(5 * SECOND).await;
        let id = |node| inside::node_at(&inside::newest().unwrap(), address(node)).unwrap().0;
        let topic = |(name, partitions, follower): (&'static str, usize, usize)| {
            let place = |partition_index| CreatableReplicaAssignment {
                partition_index,
                broker_ids: vec![id(0), id(follower)],
            };
            let assignments = (0..partitions as i32).map(place).collect();
            CreatableTopic {
                name: name.into(),
                num_partitions: -1,
                replication_factor: -1,
                assignments,
                ..Default::default()
            }
        };
        let topics = [
            (SLOW, PARTITIONS, 2),
            (QUICK, PARTITIONS, 1),
            (TRANSACTIONS_TOPIC, 1, 1),
            (OFFSETS_TOPIC, 1, 2),
        ]
        .map(topic)
        .into();
        let made =
            to(0).ask(7, &CreateTopicsRequest { topics, timeout_ms: 5_000, ..Default::default() }).await;
        assert!(made.unwrap().topics.iter().all(|topic| topic.error_code == 0));
        sleep(2 * SECOND).await;
        case(stage).await
    })
}

/// From now on it takes a few batches a second, and is far behind.
async fn slow_down(stage: &Stage) {
    stage
        .act(|sim, machines| {
            for knob in [STREAM_WINDOW_BYTES, STREAM_FRAME_BYTES, STREAM_COLD_BYTES] {
                sim.set_knob(&knob, 1_000);
            }
            sim.set_link(machines[0], machines[2], Link::Slow(SECOND / 5));
        })
        .await;
    assert_eq!(send(&mut to(0), &ProduceRequest { acks: 1, ..wide(SLOW, 5_000) }).await, ErrorCode::None);
}

async fn speed_up(stage: &Stage) {
    stage.act(|sim, machines| sim.set_link(machines[0], machines[2], Link::Open)).await;
}

fn wide(topic: &'static str, batches: usize) -> ProduceRequest {
    wide_of(topic, batches, BatchBuilder::new(Codec::None))
}

/// For all partitions in turn, and so for both shards.
fn wide_of(topic: &'static str, batches: usize, mut batch: BatchBuilder) -> ProduceRequest {
    batch.push(&NewRecord { timestamp: reactor::wall_clock_ms(), ..NewRecord::default() });
    let mut request = produce_request((topic, 0), batch, -1);
    let all = &mut request.topic_data[0].partition_data;
    let copy = |at| PartitionProduceData { index: (at % PARTITIONS) as i32, records: all[0].records.clone() };
    *all = (0..batches).map(copy).collect();
    request
}

/// Eight connections, with three requests each.
async fn crowd() -> Vec<Client> {
    let mut all: Vec<_> = (0..8).map(|_| to(0)).collect();
    for at in 0..24 {
        all[at % 8].send(12, &wide(SLOW, 400)).await.unwrap();
    }
    all
}

/// How many of them get all of their answers, of which none may be an error.
async fn served(all: Vec<Client>) -> usize {
    let mut count = 0;
    for mut client in all {
        for id in 1..=3 {
            let Ok(answer) = client.receive::<ProduceRequest>(12, id).await else { break };
            assert!(answer.responses[0].partition_responses.iter().all(|each| each.error_code == 0));
            count += usize::from(id == 3);
        }
    }
    count
}

fn fill_up() -> Vec<Held> {
    shards().iter().map(|shard| shard.memory.replicating.hold_anyway(REPLICATING_BYTES_MAX.count())).collect()
}

/// Their topic has grown to three replicas.
async fn need_it_for_groups(stage: &Stage) {
    stage.stop(1).await;
    sleep(5 * SECOND).await;
}

pub(super) async fn delay_disk(stage: &Stage, node: usize, delay: Duration) {
    stage.act(move |sim, machines| sim.delay_disk(machines[node], delay)).await;
}

/// Of frames, of work, and parked.
fn charged() -> [u64; 3] {
    let of = |kind| {
        shards()
            .iter()
            .flat_map(|shard| shard.memory.copy())
            .filter(|each| each.kind == kind)
            .map(|each| each.used_bytes)
            .sum()
    };
    let frames = shards().iter().map(|shard| shard.request_budget.snapshot().used_bytes).sum();
    [frames, of("produce_work"), of("replicating")]
}

#[test]
fn produces_that_wait_for_it_are_parked_and_answered_in_the_end() {
    let kept = |planted| {
        play(planted, async |stage| {
            slow_down(&stage).await;
            let waiting = crowd().await;
            sleep(3 * NOT_PARKED_PRODUCE_MAX).await;
            let kept = charged().map(|bytes| bytes > 0);
            speed_up(&stage).await;
            assert_eq!((served(waiting).await, charged()), (8, [0; 3]));
            kept
        })
    };
    assert_eq!(
        [None, Some(Planted::LateProduceKeepsAll)].map(kept),
        [[false, false, true], [true, true, false]]
    );
}

#[test]
fn without_room_for_that_they_give_way_to_others() {
    let is_served = |planted| {
        play(planted, async |stage| {
            slow_down(&stage).await;
            let _full = fill_up();
            for _ in 0..30 {
                let ask = async { to(0).ask(12, &wide(SLOW, 2_000)).await };
                reactor::spawn(Priority::Latency, "crowd", ask).detach();
            }
            sleep(SECOND / 2).await;
            let other = async { send(&mut to(0), &wide(QUICK, 2_000)).await };
            stage.elsewhere(reactor::timeout(2 * NOT_PARKED_PRODUCE_MAX, other)).await.ok()
        })
    };
    assert_eq!([None, Some(Planted::LateProduceKeepsAll)].map(is_served), [Some(ErrorCode::None), None]);
}

#[test]
fn nobody_is_closed_for_a_stall_of_the_leaders_own_disk() {
    let are_served = |planted| {
        play(planted, async |stage| {
            let _full = fill_up();
            delay_disk(&stage, 0, 3 * NOT_PARKED_PRODUCE_MAX).await;
            // Each for one partition: some of the shard of their connection, some of the other.
            let ask = |index| {
                let mut request = wide(QUICK, if index < 4 { 300 } else { 2_000 });
                request.topic_data[0].partition_data.iter_mut().for_each(|each| each.index = index % 4);
                reactor::spawn(Priority::Latency, "crowd", async move { to(0).ask(12, &request).await })
            };
            // The first are staged; the others want what these are charged with.
            let mut all: Vec<_> = (0..4).map(ask).collect();
            sleep(SECOND / 10).await;
            all.extend((4..24).map(ask));
            sleep(SECOND).await;
            delay_disk(&stage, 0, Duration::ZERO).await;
            let mut answers = join_all(all).await.into_iter();
            answers
                .all(|each| each.is_ok_and(|each| each.responses[0].partition_responses[0].error_code == 0))
        })
    };
    assert_eq!([None, Some(Planted::ParkedBeforeDurable)].map(are_served), [true, false]);
}

#[test]
fn a_group_gets_its_positions_while_it_waits_for_its_disk() {
    let is_told = |planted| {
        play(planted, async |stage| {
            need_it_for_groups(&stage).await;
            delay_disk(&stage, 2, 2 * SECOND).await;
            assert_eq!(
                send(&mut to(0), &ProduceRequest { acks: 1, ..wide(SLOW, PARTITIONS) }).await,
                ErrorCode::None
            );
            to(0).ask(7, &position_request()).await.unwrap().error_code == 0
        })
    };
    assert_eq!([None, Some(Planted::ConfirmsBehindDisk)].map(is_told), [true, false]);
}

#[test]
fn and_at_the_second_try_when_the_way_to_it_is_long() {
    let is_told = |planted| {
        play(planted, async |stage| {
            need_it_for_groups(&stage).await;
            stage
                .act(|sim, machines| sim.set_links(machines[0], machines[2], Link::Slow(SECOND * 3 / 10)))
                .await;
            assert_ne!(to(0).ask(7, &position_request()).await.unwrap().error_code, 0);
            sleep(SECOND).await;
            to(0).ask(7, &position_request()).await.unwrap().error_code == 0
        })
    };
    assert_eq!([None, Some(Planted::NeverPatient)].map(is_told), [true, false]);
}

/// A record for each partition; gives what commits them.
async fn begin(id: String, topic: &'static str) -> EndTxnRequest {
    let (transactional_id, mut client) = (Some(id.clone().into()), to(0));
    let init =
        InitProducerIdRequest { transactional_id, transaction_timeout_ms: 600_000, ..Default::default() };
    let given = client.ask(4, &init).await.unwrap();
    let writer = Producer { id: given.producer_id, epoch: given.producer_epoch, base_sequence: 0 };
    let records = wide_of(topic, PARTITIONS, BatchBuilder::new(Codec::None).producer(writer).transactional());
    assert_eq!(
        send(&mut client, &ProduceRequest { transactional_id: init.transactional_id, ..records }).await,
        ErrorCode::None
    );
    EndTxnRequest {
        transactional_id: id.into(),
        producer_id: writer.id,
        producer_epoch: writer.epoch,
        committed: true,
    }
}

#[test]
fn wide_transactions_that_wait_for_it_keep_no_markers_of_others_waiting() {
    let has_ended = |planted| {
        play(planted, async |stage| {
            let mut ends = Vec::new();
            for number in 0..WIDE_ENDING_MAX + 6 {
                ends.push(begin(number.to_string(), SLOW).await);
            }
            slow_down(&stage).await;
            for end in ends {
                assert_eq!(to(0).ask(5, &end).await.unwrap().error_code, 0);
            }
            let other = async { to(0).ask(5, &begin("other".to_owned(), QUICK).await).await };
            assert_eq!(stage.elsewhere(other).await.unwrap().error_code, 0);
            sleep(Duration::from_millis(500)).await;
            let has_ended = open_in(QUICK).is_empty();
            // Until some have been late.
            sleep(12 * SECOND).await;
            speed_up(&stage).await;
            sleep(10 * SECOND).await;
            assert!(open_in(SLOW).is_empty() && open_in(QUICK).is_empty());
            has_ended
        })
    };
    assert_eq!([None, Some(Planted::MarkersOfOneAddress)].map(has_ended), [true, false]);
}
