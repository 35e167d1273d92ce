//! Tests that a cluster keeps working while all of its disks are slow, and still replaces a node whose disk is
//! much slower than the others.

use std::time::Duration;

use broker_node::start::simulated::{controller, shards};
use futures_util::future::{join, join_all};
use reactor::sim::Simulation;
use reactor::sleep;

use super::super::faults::NodeOptions;
use super::{
    Client, CreatableTopic, CreateTopicsRequest, ErrorCode, ProduceRequest, SECOND, SEED, TOPIC, TestCluster,
    client_for, commit_request, create_topic, find_coordinator, inspect, leader, record, send,
};
use crate::env_number;

const CLIENT_TIMEOUT: Duration = Duration::from_secs(300);

/// Runs a case with the default values of the timeouts that other cases shorten.
fn run(case: impl AsyncFnOnce(TestCluster) + 'static) {
    let prepare = |_: &Simulation, options: &mut NodeOptions| {
        options.settings = &[("replica.lag.time.max.ms", "30000"), ("cluster.repair.after.seconds", "1800")];
    };
    TestCluster::run_prepared(
        env_number("SEED").unwrap_or(SEED),
        3,
        prepare,
        3_000 * SECOND,
        async |cluster| {
            create_topic(&[("min.insync.replicas", "2")]).await;
            case(cluster).await;
        },
    );
}

async fn delay_syncs(cluster: &TestCluster, nodes: impl IntoIterator<Item = usize>, delay: Duration) {
    for node in nodes {
        cluster.apply(move |sim, machines| sim.delay_syncs(machines[node], delay)).await;
    }
}

fn patient_client(node: usize) -> Client {
    let mut client = client_for(node);
    client.response_timeout = CLIENT_TIMEOUT;
    client
}

async fn produce_to(node: usize) -> ErrorCode {
    let request = ProduceRequest { timeout_ms: CLIENT_TIMEOUT.as_millis() as i32, ..record(-1, -1, -1) };
    send(&mut patient_client(node), &request).await
}

/// Produces until a node other than `failed` acknowledges a record, which must happen within `limit`.
async fn await_failover(failed: usize, limit: Duration) {
    let producing = async {
        loop {
            match inspect::leader_of(TOPIC, 0) {
                Some(node) if node != failed && produce_to(node).await == ErrorCode::None => return,
                _ => sleep(SECOND / 4).await,
            }
        }
    };
    assert!(reactor::timeout(limit, producing).await.is_ok(), "{}", inspect::describe());
}

async fn create_topic_through(node: usize) -> i16 {
    let name = format!("through-{node}").into();
    let topics =
        vec![CreatableTopic { name, num_partitions: 1, replication_factor: 3, ..Default::default() }];
    let request =
        CreateTopicsRequest { topics, timeout_ms: CLIENT_TIMEOUT.as_millis() as i32, ..Default::default() };
    patient_client(node).call(7, &request).await.unwrap().topics[0].error_code
}

fn is_healthy() -> bool {
    inspect::newest_image().is_some_and(|image| inspect::is_healthy(&image, 3))
}

/// Hangs the leader's disk under a write, and expects another leader within `limit`.
async fn hang_leader(cluster: &TestCluster, limit: Duration) {
    let (hung, mut client) = (leader(), client_for(leader()));
    delay_syncs(cluster, [hung], 1_000 * SECOND).await;
    client.send(12, &record(-1, -1, -1)).await.unwrap();
    await_failover(hung, limit).await;
}

#[test]
fn slow_disks_fail_no_request_and_later_failovers_are_fast_again() {
    for sync in [4 * SECOND, 15 * SECOND] {
        run(async move |cluster| {
            let (coordinator, epoch) = (find_coordinator(0).await, inspect::leader_epoch(TOPIC));
            delay_syncs(&cluster, 0..3, sync).await;
            let producing = async {
                for _ in 0..5 {
                    let started = reactor::now();
                    assert_eq!(produce_to(leader()).await, ErrorCode::None);
                    assert!(started.elapsed() >= sync && is_healthy(), "{}", inspect::describe());
                }
            };
            assert_eq!(join(producing, join_all((0..3).map(create_topic_through))).await.1, [0; 3]);
            let committed = patient_client(coordinator).call(8, &commit_request(1)).await.unwrap();
            assert_eq!(committed.topics[0].partitions[0].error_code, 0);

            delay_syncs(&cluster, 0..3, Duration::ZERO).await;
            // The sync in flight must complete, and its measurement of up to two syncs must expire.
            sleep(5 * sync + 6 * SECOND).await;
            assert!(shards().iter().all(|shard| shard.disk_allowance.get().is_zero()));
            assert!(is_healthy() && inspect::leader_epoch(TOPIC) == epoch, "{}", inspect::describe());
            // A controller notices its own hung disk only while it writes the resignation.
            let is_controller = controller().is_some_and(|node| node.0 as usize - 1 == leader());
            hang_leader(&cluster, if is_controller { 10 * SECOND } else { 7 * SECOND }).await;
        });
    }
}

/// One of the three nodes is the controller, and one leads the partition.
#[test]
fn any_node_can_fail_while_disks_are_slow() {
    for node in 0..3 {
        run(async move |cluster| {
            let sync = 15 * SECOND;
            delay_syncs(&cluster, 0..3, sync).await;
            cluster.kill(node).await;
            await_failover(node, 20 * sync).await;
            assert_eq!(create_topic_through((node + 1) % 3).await, 0);
        });
    }
}

#[test]
fn restarted_leader_rejoins_and_leads_again_while_disks_are_slow() {
    run(async |cluster| {
        let (preferred, sync) = (leader(), 4 * SECOND);
        delay_syncs(&cluster, 0..3, sync).await;
        cluster.kill(preferred).await;
        await_failover(preferred, 20 * sync).await;
        cluster.start(preferred).await;
        while !is_healthy() || inspect::leader_of(TOPIC, 0) != Some(preferred) {
            produce_to(inspect::leader_of(TOPIC, 0).unwrap_or((preferred + 1) % 3)).await;
            sleep(SECOND / 4).await;
        }
    });
}

#[test]
fn hung_leader_is_replaced_while_the_other_disks_are_slow() {
    run(async |cluster| {
        let sync = 4 * SECOND;
        delay_syncs(&cluster, 0..3, sync).await;
        assert_eq!(produce_to(leader()).await, ErrorCode::None);
        hang_leader(&cluster, 30 * sync).await;
    });
}

#[test]
fn only_slow_node_is_fenced_without_delay() {
    run(async |cluster| {
        let slow = leader();
        delay_syncs(&cluster, [slow], 8 * SECOND).await;
        join(create_topic_through((slow + 1) % 3), await_failover(slow, 6 * SECOND)).await;
    });
}
