//! Tests that requests waiting for a slow follower do not block clients whose topics have no replica on it.

use std::time::Duration;

use broker_coordinator::transaction::limits::{
    COMPLETING_WIDE_TRANSACTIONS_MAX, WIDE_TRANSACTION_PARTITIONS,
};
use broker_metadata::topic_name::{OFFSETS_TOPIC, TRANSACTIONS_TOPIC};
use broker_node::start::simulated::shards;
use broker_replication::limits::{STREAM_COLD_BYTES, STREAM_FRAME_BYTES, STREAM_WINDOW_BYTES};
use broker_server::limits::PARK_FAILED_PRODUCE_TIMEOUT;
use futures_util::future::join_all;
use reactor::injected_bugs::InjectedBug;
use reactor::resource::Reservation;
use reactor::sim::{Link, Random};
use reactor::{Priority, sleep};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;
use wire::kafka::create_topics::{CreatableReplicaAssignment, CreatableTopic, CreateTopicsRequest};
use wire::kafka::end_txn::EndTxnRequest;
use wire::kafka::init_producer_id::InitProducerIdRequest;
use wire::kafka::produce::{PartitionProduceData, ProduceRequest};

use super::transactions::open_transactions;
use super::{
    Client, ErrorCode, SECOND, TestCluster, address, client_for, inspect, offset_fetch_request,
    produce_request, send,
};
use crate::replicated::faults::NodeOptions;

const SLOW: &str = "slow";
const QUICK: &str = "quick";
const PARTITIONS: usize = WIDE_TRANSACTION_PARTITIONS + 1;

/// Runs `case` on a cluster with default limits in which the first node leads everything. The last node is
/// the follower for [`SLOW`] and for the offsets topic.
fn run_case<T: 'static>(
    injected: Option<InjectedBug>,
    case: impl AsyncFnOnce(TestCluster) -> T + 'static,
) -> T {
    let seed = (0..100).find(|seed| Random::new(*seed, "knobs").one_in(4)).unwrap();
    TestCluster::run(seed, 3, injected, 120 * SECOND, async move |mut cluster| {
        cluster.options = NodeOptions::lag_tolerant();
        cluster.stop(0).await;
        cluster.start(0).await;
        sleep(5 * SECOND).await;
        let id = |node| inspect::node_at(&inspect::newest_image().unwrap(), address(node)).unwrap().0;
        let topic = |(name, partitions, follower): (&'static str, usize, usize)| {
            let assignment = |partition_index| CreatableReplicaAssignment {
                partition_index,
                broker_ids: vec![id(0), id(follower)],
            };
            let assignments = (0..partitions as i32).map(assignment).collect();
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
        let created = client_for(0)
            .call(7, &CreateTopicsRequest { topics, timeout_ms: 5_000, ..Default::default() })
            .await;
        assert!(created.unwrap().topics.iter().all(|topic| topic.error_code == 0));
        sleep(2 * SECOND).await;
        case(cluster).await
    })
}

/// Limits the last node to a few batches per second, and gives it a large backlog.
async fn slow_down(cluster: &TestCluster) {
    cluster
        .apply(|sim, machines| {
            for knob in [STREAM_WINDOW_BYTES, STREAM_FRAME_BYTES, STREAM_COLD_BYTES] {
                sim.set_knob(&knob, 1_000);
            }
            sim.set_link(machines[0], machines[2], Link::Slow(SECOND / 5));
        })
        .await;
    assert_eq!(
        send(&mut client_for(0), &ProduceRequest { acks: 1, ..wide_request(SLOW, 5_000) }).await,
        ErrorCode::None
    );
}

async fn speed_up(cluster: &TestCluster) {
    cluster.apply(|sim, machines| sim.set_link(machines[0], machines[2], Link::Healthy)).await;
}

fn wide_request(topic: &'static str, batches: usize) -> ProduceRequest {
    wide_request_from(topic, batches, BatchBuilder::new(Codec::None))
}

/// Builds a request with `batches` batches, spread round-robin over all partitions and thus both shards.
fn wide_request_from(topic: &'static str, batches: usize, mut batch: BatchBuilder) -> ProduceRequest {
    batch.push(&NewRecord { timestamp: reactor::wall_clock_ms(), ..NewRecord::default() });
    let mut request = produce_request(topic, 0, batch, -1);
    let all = &mut request.topic_data[0].partition_data;
    let copy = |at| PartitionProduceData { index: (at % PARTITIONS) as i32, records: all[0].records.clone() };
    *all = (0..batches).map(copy).collect();
    request
}

/// Opens eight connections and sends three `Produce` requests to the slow topic on each.
async fn start_producers() -> Vec<Client> {
    let mut clients: Vec<_> = (0..8).map(|_| client_for(0)).collect();
    for at in 0..24 {
        clients[at % 8].send(12, &wide_request(SLOW, 400)).await.unwrap();
    }
    clients
}

/// Returns how many clients receive all of their responses. Panics if a response has an error.
async fn count_served(clients: Vec<Client>) -> usize {
    let mut count = 0;
    for mut client in clients {
        for id in 1..=3 {
            let Ok(response) = client.receive::<ProduceRequest>(12, id).await else { break };
            assert!(response.responses[0].partition_responses.iter().all(|result| result.error_code == 0));
            count += usize::from(id == 3);
        }
    }
    count
}

/// Exhausts every shard's `replicating` budget until the result is dropped.
fn exhaust_replicating_budget() -> Vec<Reservation> {
    shards()
        .iter()
        .map(|shard| shard.memory.replicating.force_reserve(shard.memory.replicating.limit()))
        .collect()
}

/// Makes the offsets topic depend on the slow node. The topic has grown to three replicas, so this stops the
/// other follower.
async fn require_slow_node_for_groups(cluster: &TestCluster) {
    cluster.stop(1).await;
    sleep(5 * SECOND).await;
}

pub(super) async fn delay_disk(cluster: &TestCluster, node: usize, delay: Duration) {
    cluster.apply(move |sim, machines| sim.delay_disk(machines[node], delay)).await;
}

/// Returns the bytes charged to the `write` pool and to the `replicating` pool.
fn charged() -> [u64; 2] {
    let writing = shards().iter().map(|shard| shard.request_budget.usage()[0].used_bytes as u64).sum();
    [writing, shards().iter().map(|shard| shard.memory.replicating.used() as u64).sum()]
}

#[test]
fn produces_waiting_for_slow_follower_are_parked_and_complete() {
    let budgets_in_use = |injected| {
        run_case(injected, async |cluster| {
            slow_down(&cluster).await;
            let waiting = start_producers().await;
            sleep(3 * PARK_FAILED_PRODUCE_TIMEOUT).await;
            let in_use = charged().map(|bytes| bytes > 0);
            speed_up(&cluster).await;
            assert_eq!((count_served(waiting).await, charged()), (8, [0; 2]));
            in_use
        })
    };
    assert_eq!(
        [None, Some(InjectedBug::WaitingProduceHoldsMemory)].map(budgets_in_use),
        [[false, true], [true, false]]
    );
}

#[test]
fn produces_that_cannot_park_yield_memory_to_others() {
    let is_served = |injected| {
        run_case(injected, async |cluster| {
            slow_down(&cluster).await;
            let _full = exhaust_replicating_budget();
            for _ in 0..112 {
                let request = async { client_for(0).call(12, &wide_request(SLOW, 2_000)).await };
                reactor::spawn(Priority::Latency, "crowd", request).detach();
            }
            sleep(SECOND / 2).await;
            let other = async { send(&mut client_for(0), &wide_request(QUICK, 2_000)).await };
            cluster.run_on_other_client(reactor::timeout(2 * PARK_FAILED_PRODUCE_TIMEOUT, other)).await.ok()
        })
    };
    assert_eq!(
        [None, Some(InjectedBug::WaitingProduceHoldsMemory)].map(is_served),
        [Some(ErrorCode::None), None]
    );
}

#[test]
fn leader_disk_stall_closes_no_connections() {
    let are_served = |injected| {
        run_case(injected, async |cluster| {
            let _full = exhaust_replicating_budget();
            delay_disk(&cluster, 0, 3 * PARK_FAILED_PRODUCE_TIMEOUT).await;
            // Each request targets one partition, which is on the connection's own shard for some requests
            // and on the other shard for the rest.
            let spawn_produce =
                |index| {
                    let mut request = wide_request(QUICK, if index < 4 { 300 } else { 2_000 });
                    request.topic_data[0].partition_data.iter_mut().for_each(|data| data.index = index % 4);
                    reactor::spawn(Priority::Latency, "crowd", async move {
                        client_for(0).call(12, &request).await
                    })
                };
            // The first requests are staged. The later ones need the memory that those hold.
            let mut all: Vec<_> = (0..4).map(spawn_produce).collect();
            sleep(SECOND / 10).await;
            all.extend((4..112).map(spawn_produce));
            sleep(SECOND).await;
            delay_disk(&cluster, 0, Duration::ZERO).await;
            let mut results = join_all(all).await.into_iter();
            results.all(|result| {
                result.is_ok_and(|result| result.responses[0].partition_responses[0].error_code == 0)
            })
        })
    };
    assert_eq!([None, Some(InjectedBug::ParkedBeforeDurable)].map(are_served), [true, false]);
}

#[test]
fn offset_fetch_succeeds_while_follower_disk_is_slow() {
    let succeeds = |injected| {
        run_case(injected, async |cluster| {
            require_slow_node_for_groups(&cluster).await;
            delay_disk(&cluster, 2, 2 * SECOND).await;
            assert_eq!(
                send(&mut client_for(0), &ProduceRequest { acks: 1, ..wide_request(SLOW, PARTITIONS) }).await,
                ErrorCode::None
            );
            client_for(0).call(7, &offset_fetch_request()).await.unwrap().error_code == 0
        })
    };
    assert_eq!([None, Some(InjectedBug::ConfirmsOnlyAfterSync)].map(succeeds), [true, false]);
}

#[test]
fn offset_fetch_succeeds_on_retry_with_high_follower_latency() {
    let succeeds = |injected| {
        run_case(injected, async |cluster| {
            require_slow_node_for_groups(&cluster).await;
            cluster
                .apply(|sim, machines| sim.set_links(machines[0], machines[2], Link::Slow(SECOND * 3 / 10)))
                .await;
            assert_ne!(client_for(0).call(7, &offset_fetch_request()).await.unwrap().error_code, 0);
            sleep(SECOND).await;
            client_for(0).call(7, &offset_fetch_request()).await.unwrap().error_code == 0
        })
    };
    assert_eq!([None, Some(InjectedBug::NoGraceForSlowFollowers)].map(succeeds), [true, false]);
}

/// Begins a transaction with one record in each partition, and returns the request that commits it.
async fn begin_transaction(id: String, topic: &'static str) -> EndTxnRequest {
    let (transactional_id, mut client) = (Some(id.clone().into()), client_for(0));
    let init =
        InitProducerIdRequest { transactional_id, transaction_timeout_ms: 600_000, ..Default::default() };
    let assigned = client.call(4, &init).await.unwrap();
    let writer = Producer { id: assigned.producer_id, epoch: assigned.producer_epoch, base_sequence: 0 };
    let records =
        wide_request_from(topic, PARTITIONS, BatchBuilder::new(Codec::None).producer(writer).transactional());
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
fn wide_transactions_on_slow_follower_do_not_delay_other_markers() {
    let has_ended = |injected| {
        run_case(injected, async |cluster| {
            let mut ends = Vec::new();
            for number in 0..COMPLETING_WIDE_TRANSACTIONS_MAX + 6 {
                ends.push(begin_transaction(number.to_string(), SLOW).await);
            }
            slow_down(&cluster).await;
            for end in ends {
                assert_eq!(client_for(0).call(5, &end).await.unwrap().error_code, 0);
            }
            let other =
                async { client_for(0).call(5, &begin_transaction("other".to_owned(), QUICK).await).await };
            assert_eq!(cluster.run_on_other_client(other).await.unwrap().error_code, 0);
            sleep(Duration::from_millis(500)).await;
            let has_ended = open_transactions(QUICK).is_empty();
            // Wait long enough for some markers to time out.
            sleep(12 * SECOND).await;
            speed_up(&cluster).await;
            sleep(10 * SECOND).await;
            assert!(open_transactions(SLOW).is_empty() && open_transactions(QUICK).is_empty());
            has_ended
        })
    };
    assert_eq!([None, Some(InjectedBug::MarkerPermitsUnfair)].map(has_ended), [true, false]);
}
