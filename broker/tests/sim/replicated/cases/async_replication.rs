//! Tests `replication=async` with each protocol that has no `acks`.

use std::cell::Cell;
use std::time::Duration;

use broker_node::start::simulated::shards;
use broker_replication::limits::{
    SHUTDOWN_REPLICATION_TIMEOUT, STREAM_COLD_BYTES, STREAM_FRAME_BYTES, STREAM_WINDOW_BYTES,
};
use broker_shard::limits::UNREPLICATED_AGE_MAX;
use futures_util::future::join;
use reactor::sim::{Link, Simulation};
use reactor::sleep;
use storage::limits::UNCOMMITTED_BATCHES_MAX;
use wire::amqp::Table;
use wire::amqp::method::{BasicGet, Method, QueueDeclare, QueuePurge};
use wire::kafka::elect_leaders::ElectLeadersRequest;
use wire::kafka::management::ManagementRequest;
use wire_rocketmq::{Fields, request_code};

use super::super::amqp::connection::Connection;
use super::super::faults::NodeOptions;
use super::super::test_cluster::until;
use super::publishers::{Protocol, Publisher};
use super::{
    ErrorCode, SECOND, SEED, TOPIC, TestCluster, client_for, create_named_topic, inspect, produce,
    reassign_request, record, send,
};
use crate::mover;

/// The asynchronous queue. [`TOPIC`] is the asynchronous topic.
const QUEUE: &str = "fast";
const DEFAULT_QUEUE: &str = "safe";
const DEFAULT_TOPIC: &str = "plain";
/// Each protocol with its asynchronous and its synchronous target.
const TARGETS: [(Protocol, &str, &str); 4] = [
    (Protocol::Amqp, QUEUE, DEFAULT_QUEUE),
    (Protocol::Amqp10, QUEUE, DEFAULT_QUEUE),
    (Protocol::Stomp, QUEUE, DEFAULT_QUEUE),
    (Protocol::RocketMq, TOPIC, DEFAULT_TOPIC),
];
const STALL: Duration = Duration::from_millis(600);
/// A latency at which a follower catches up in time for a handover, but the resignation takes longer.
const LATENCY: Duration = Duration::from_millis(150);

fn run(nodes: usize, case: impl AsyncFnOnce(&TestCluster) + 'static) {
    let prepare = |_: &Simulation, options: &mut NodeOptions| {
        (options.has_amqp, options.has_stomp, options.has_rocketmq) = (true, true, true);
        options.settings = &[("min.insync.replicas", "2"), ("replica.lag.time.max.ms", "30000")];
    };
    TestCluster::run_prepared(SEED, nodes, prepare, 300 * SECOND, async move |cluster| {
        create_named_topic(TOPIC, nodes as i16, &[("replication", "async"), ("delay.enable", "true")]).await;
        create_named_topic(DEFAULT_TOPIC, nodes as i16, &[]).await;
        set_policy(r#"{"replication": "async"}"#).await;
        declare(QUEUE, Table::default()).await;
        declare(DEFAULT_QUEUE, Table::default()).await;
        case(&cluster).await;
    });
}

async fn set_policy(definition: &str) {
    let body = format!(r#"{{"pattern": "^{QUEUE}", "definition": {definition}}}"#).into();
    let request = ManagementRequest { method: "PUT".into(), path: "/api/policies/%2F/fast".into(), body };
    let response = client_for(0).call(0, &request).await.unwrap();
    assert!(response.status < 300, "{response:?}");
    sleep(SECOND).await;
}

async fn declare(queue: &'static str, arguments: Table) {
    call(QueueDeclare { queue: queue.into(), durable: true, arguments, ..Default::default() }).await;
    sleep(SECOND).await;
}

/// Calls an AMQP 0-9-1 method on a new connection.
async fn call(method: impl Into<Method>) -> Method {
    let node = inspect::leader_of(QUEUE, 0).unwrap_or(0);
    Connection::open(SEED, node).await.unwrap().call(method).await.unwrap()
}

fn leader(topic: &str) -> usize {
    inspect::leader_of(topic, 0).unwrap()
}

fn committed(topic: &str) -> i64 {
    inspect::replicas(topic).iter().map(|replica| replica.high_watermark()).max().unwrap()
}

fn unreplicated_batches() -> u64 {
    shards().iter().map(|shard| shard.metrics.async_replication_batches.get()).sum()
}

async fn delay_followers(cluster: &TestCluster, topic: &str, delay: Duration) {
    let leader = leader(topic);
    cluster
        .apply(move |sim, machines| {
            (1..3).for_each(|step| sim.delay_syncs(machines[(leader + step) % 3], delay));
        })
        .await;
}

async fn set_peer_links(cluster: &TestCluster, node: usize, link: Link) {
    cluster
        .apply(move |sim, machines| {
            (1..3).for_each(|step| sim.set_links(machines[node], machines[(node + step) % 3], link));
        })
        .await;
}

/// Stalls the followers of `topic`, and returns whether `publish` ends before its message is committed.
async fn skips_followers(cluster: &TestCluster, topic: &str, publish: impl Future<Output = ()>) -> bool {
    let before = committed(topic);
    delay_followers(cluster, topic, STALL).await;
    Box::pin(publish).await;
    let is_uncommitted = committed(topic) == before;
    delay_followers(cluster, topic, Duration::ZERO).await;
    sleep(2 * STALL).await;
    assert_eq!(committed(topic), before + 1);
    is_uncommitted
}

#[test]
fn only_asynchronous_targets_confirm_while_the_followers_are_stalled() {
    run(3, async |cluster| {
        for (protocol, asynchronous, synchronous) in TARGETS {
            for (target, step) in [(asynchronous, 0), (asynchronous, 1), (synchronous, 0)] {
                let mut publisher = Publisher::connect(protocol, (leader(target) + step) % 3, target).await;
                let is_skipped = skips_followers(cluster, target, publisher.publish()).await;
                assert_eq!(is_skipped, target == asynchronous, "{protocol:?} to {target}");
            }
        }
    });
}

#[test]
fn confirm_waits_for_the_sync_of_the_leader_unless_the_durability_is_async() {
    for nodes in [1, 3] {
        run(nodes, async move |cluster| {
            let is_synced_when_confirmed = async |protocol, target| {
                let mut publisher = Publisher::connect(protocol, 0, target).await;
                publisher.publish().await;
                sleep(2 * STALL).await;
                cluster
                    .apply(|sim, machines| machines.iter().for_each(|it| sim.delay_syncs(*it, STALL)))
                    .await;
                let started = reactor::now();
                publisher.publish().await;
                cluster
                    .apply(|sim, machines| {
                        for machine in machines {
                            sim.delay_syncs(*machine, Duration::ZERO);
                        }
                    })
                    .await;
                started.elapsed() >= STALL
            };
            for (protocol, target, _) in TARGETS {
                assert!(is_synced_when_confirmed(protocol, target).await, "{protocol:?} on {nodes} nodes");
            }
            set_policy(r#"{"replication": "async", "durability": "async"}"#).await;
            assert!(!is_synced_when_confirmed(Protocol::Amqp, QUEUE).await);
        });
    }
}

#[test]
fn transactions_delays_copies_and_kafka_producers_wait_for_the_followers() {
    run(3, async |cluster| {
        for (protocol, target, _) in TARGETS {
            let publisher = Publisher::connect(protocol, 0, target).await;
            assert!(
                !skips_followers(cluster, target, publisher.publish_in_transaction()).await,
                "{protocol:?}"
            );
        }
        let kafka = async { assert_eq!(produce(&mut client_for(leader(TOPIC)), 0).await, ErrorCode::None) };
        assert!(!skips_followers(cluster, TOPIC, kafka).await);

        let mut producer = Publisher::connect(Protocol::RocketMq, 0, TOPIC).await;
        assert!(!skips_followers(cluster, TOPIC, producer.publish_with_properties("DELAY\x0118\x02")).await);
        create_named_topic("readers.RETRY", 3, &[("replication", "async"), ("delay.enable", "true")]).await;
        let mut retrier = Publisher::connect(Protocol::RocketMq, 0, "%RETRY%readers").await;
        assert!(!skips_followers(cluster, "readers.RETRY", retrier.publish()).await);

        let mut shovel = Publisher::connect(Protocol::Amqp, 0, QUEUE).await;
        let origin = Table::default().with("exchange", "").with("routing-key", QUEUE);
        let headers = Table::default().with("x-shovel-origin", origin);
        assert!(!skips_followers(cluster, QUEUE, shovel.publish_with_headers(&headers)).await);

        declare("fast-limited", Table::default().with("x-max-length", 10_i64)).await;
        let mut limited = Publisher::connect(Protocol::Amqp, 0, "fast-limited").await;
        assert!(!skips_followers(cluster, "fast-limited", limited.publish()).await);

        let arguments = Table::default().with("x-message-ttl", 0_i64).with("x-dead-letter-exchange", "");
        declare("expiring", arguments.with("x-dead-letter-routing-key", QUEUE)).await;
        let before = committed(QUEUE);
        Publisher::connect(Protocol::Amqp, 0, "expiring").await.publish().await;
        until(|| committed(QUEUE) > before).await;
        assert_eq!(unreplicated_batches(), 0);
    });
}

#[test]
fn message_for_several_queues_waits_for_the_strictest() {
    run(3, async |cluster| {
        let mut publisher = Publisher::connect(Protocol::Amqp, 0, QUEUE).await;
        let headers = Table::default().with("CC", wire::amqp::Value::Array(vec![DEFAULT_QUEUE.into()]));
        assert!(!skips_followers(cluster, DEFAULT_QUEUE, publisher.publish_with_headers(&headers)).await);
        assert_eq!(unreplicated_batches(), 1);
    });
}

#[test]
fn publisher_reads_its_own_messages_while_the_followers_keep_up() {
    run(3, async |cluster| {
        delay_followers(cluster, QUEUE, STALL / 2).await;
        Publisher::connect(Protocol::Amqp, 0, QUEUE).await.publish().await;
        assert_eq!(committed(QUEUE), 0);
        let got = call(BasicGet { queue: QUEUE.into(), ..Default::default() }).await;
        assert!(matches!(got, Method::BasicGetOk(_)), "{got:?}");
        delay_followers(cluster, QUEUE, Duration::ZERO).await;
        sleep(2 * STALL).await;

        delay_followers(cluster, TOPIC, STALL / 2).await;
        let mut producer = Publisher::connect(Protocol::RocketMq, 0, TOPIC).await;
        producer.publish().await;
        assert_eq!(committed(TOPIC), 0);
        let end = producer.call_rocketmq(request_code::GET_MAX_OFFSET, Fields::default()).await;
        assert_eq!(end.fields.required::<i64>("offset").unwrap(), 1);
    });
}

#[test]
fn old_backlog_holds_back_its_publishers_but_no_readers() {
    run(3, async |cluster| {
        let mut publisher = Publisher::connect(Protocol::Amqp, leader(QUEUE), QUEUE).await;
        let count =
            async || match call(QueueDeclare { queue: QUEUE.into(), passive: true, ..Default::default() })
                .await
            {
                Method::QueueDeclareOk(declared) => declared.message_count,
                other => panic!("{other:?}"),
            };
        assert_eq!(count().await, 0);
        delay_followers(cluster, QUEUE, 2 * UNREPLICATED_AGE_MAX).await;
        publisher.publish().await;
        publisher.publish().await;
        assert_eq!((count().await, committed(QUEUE)), (2, 0));
        delay_followers(cluster, QUEUE, Duration::ZERO).await;
        let purge = call(QueuePurge { queue: QUEUE.into(), ..Default::default() });
        let publish = async {
            publisher.publish().await;
            assert_eq!(committed(QUEUE), 3);
        };
        let (purged, ()) = Box::pin(join(purge, publish)).await;
        assert!(matches!(&purged, Method::QueuePurgeOk(it) if it.message_count >= 2), "{purged:?}");
        assert_eq!(unreplicated_batches(), 2);
    });
}

#[test]
fn nothing_is_confirmed_below_the_minimum_isr() {
    run(3, async |cluster| {
        create_named_topic("strict", 3, &[("replication", "async"), ("min.insync.replicas", "3")]).await;
        let (node, follower) = (leader("strict"), (leader("strict") + 1) % 3);
        cluster.stop(follower).await;
        sleep(8 * SECOND).await;
        let mut producer = Publisher::connect(Protocol::RocketMq, node, "strict").await;
        assert!(reactor::timeout(STALL, Box::pin(producer.publish())).await.is_err());
    });
}

#[test]
fn leader_that_stops_loses_no_confirmed_message() {
    run(3, async |cluster| {
        for (protocol, target, _) in TARGETS {
            let (old, before) = (leader(target), committed(target));
            let mut publisher = Publisher::connect(protocol, old, target).await;
            set_peer_links(cluster, old, Link::Slow(LATENCY)).await;
            publisher.publish().await;
            let holders = inspect::replicas(target).into_iter().filter(|it| it.log.end_offset().0 > before);
            assert_eq!(holders.count(), 1, "{protocol:?}");
            drop(publisher);
            cluster.stop(old).await;
            set_peer_links(cluster, old, Link::Healthy).await;
            sleep(5 * SECOND).await;
            assert_eq!(committed(target), before + 1, "{protocol:?}");
            cluster.start(old).await;
            sleep(12 * SECOND).await;
        }
    });
}

/// Slows the replication of `topic` to one batch per round trip, calls `publish` for a backlog that outlasts the
/// shutdown timeout, and checks that stopping the leader loses none of it.
async fn check_stop_drains_backlog(cluster: &TestCluster, topic: &str, mut publish: impl AsyncFnMut(i32)) {
    const MESSAGES: i32 = 40;
    let old = leader(topic);
    // The first message may need the controller, for a producer ID.
    publish(0).await;
    until(|| committed(topic) == 1).await;
    let knobs = [&STREAM_WINDOW_BYTES, &STREAM_FRAME_BYTES, &STREAM_COLD_BYTES];
    cluster.apply(move |sim, _| knobs.into_iter().for_each(|knob| sim.set_knob(knob, 1))).await;
    cluster.apply(|sim, _| sim.set_knob(&UNCOMMITTED_BATCHES_MAX, MESSAGES as u64)).await;
    set_peer_links(cluster, old, Link::Slow(LATENCY)).await;
    for sequence in 1..MESSAGES {
        publish(sequence).await;
    }
    drop(publish);
    assert!(committed(topic) < i64::from(MESSAGES / 4), "{} are committed", committed(topic));

    let started = reactor::now();
    cluster.stop(old).await;
    let stop_time = started.elapsed();
    set_peer_links(cluster, old, Link::Healthy).await;
    sleep(5 * SECOND).await;
    assert_eq!(committed(topic), i64::from(MESSAGES));
    assert!(stop_time > SHUTDOWN_REPLICATION_TIMEOUT, "{stop_time:?}");
}

#[test]
fn stopping_leader_stays_until_its_confirmed_messages_are_replicated() {
    run(3, async |cluster| {
        let mut publisher = Publisher::connect(Protocol::Amqp, leader(QUEUE), QUEUE).await;
        check_stop_drains_backlog(cluster, QUEUE, async move |_| publisher.publish().await).await;
    });
}

#[test]
fn stopping_leader_stays_until_its_records_with_acks_1_are_replicated() {
    run(3, async |cluster| {
        let mut client = client_for(leader(TOPIC));
        let publish = async move |sequence| {
            assert_eq!(send(&mut client, &record(1, sequence, 1)).await, ErrorCode::None);
        };
        check_stop_drains_backlog(cluster, TOPIC, publish).await;
    });
}

#[test]
fn leader_move_under_load_loses_and_repeats_no_message() {
    run(3, async |cluster| {
        for (protocol, target, _) in TARGETS {
            let (old, before, batches) = (leader(target), committed(target), unreplicated_batches());
            let (mut publisher, has_moved) =
                (Publisher::connect(protocol, old, target).await, Cell::new(false));
            set_peer_links(cluster, old, Link::Slow(LATENCY)).await;
            let load = async {
                let mut confirmed = 0;
                while !has_moved.get() {
                    publisher.publish().await;
                    confirmed += 1;
                    sleep(LATENCY / 3).await;
                }
                confirmed
            };
            let operator = async {
                move_leader(target).await;
                has_moved.set(true);
            };
            let (confirmed, ()) = Box::pin(join(load, operator)).await;
            set_peer_links(cluster, old, Link::Healthy).await;
            sleep(3 * SECOND).await;
            assert_eq!(committed(target), before + confirmed, "{protocol:?}");
            assert!(unreplicated_batches() > batches, "{protocol:?}");
        }
    });
}

#[test]
fn moves_between_shards_under_load_lose_and_repeat_no_message() {
    run(3, async |_| {
        for (protocol, asynchronous, synchronous) in TARGETS {
            for target in [asynchronous, synchronous] {
                let (mut expected, has_moved) = (committed(target), Cell::new(false));
                let mut publisher = Publisher::connect(protocol, 0, target).await;
                let load = async {
                    while !has_moved.get() {
                        publisher.publish().await;
                        expected += 1;
                    }
                };
                let operator = async {
                    for node in [0, 1, 2, 0, 1, 2] {
                        mover::move_to_next_shard(super::address(node), target, 0).await;
                    }
                    has_moved.set(true);
                };
                Box::pin(join(load, operator)).await;
                sleep(SECOND / 2).await;
                assert_eq!(committed(target), expected, "{protocol:?} to {target}");
            }
        }
    });
}

/// Makes another replica the preferred leader, and waits until it leads.
pub(super) async fn move_leader(topic: &'static str) {
    let (old, image) = (leader(topic), inspect::newest_image().unwrap());
    let broker =
        |step| image.first_broker(inspect::node_at(&image, super::address((old + step) % 3)).unwrap());
    let mut request = reassign_request(vec![broker(1), broker(2), broker(0)]);
    request.topics[0].name = topic.into();
    let mut client = client_for((old + 1) % 3);
    assert_eq!(client.call(0, &request).await.unwrap().responses[0].partitions[0].error_code, 0);
    let election = ElectLeadersRequest { topic_partitions: None, timeout_ms: 500, ..Default::default() };
    client.call(2, &election).await.unwrap();
    until(|| inspect::leader_of(topic, 0) == Some((old + 1) % 3)).await;
}
