//! Tests that nodes reach each other despite slow or failing name resolution, dead or changed addresses, and
//! slow networks.

use std::net::SocketAddr;
use std::time::Duration;

use broker_controller::cluster::simulated_dns;
use reactor::sleep;

use super::transactions::{commit, init_producer, open_transactions, txn_record};
use super::{Client, ErrorCode, Link, SECOND, TOPIC, TestCluster, address, inspect, produce, run_case, send};

const MIN_ISR_ALL: &[(&str, &str)] = &[("min.insync.replicas", "3")];
const BY_NAME: (&str, &str) = ("cluster", "node-0,node-1,node-2");
/// The address to which the tests move the last node.
const NEW_LISTENER: (&str, &str) = ("listeners", "PLAINTEXT://10.0.0.9:9092");

fn set_name(node: usize, addresses: &[SocketAddr], delay: Duration) {
    simulated_dns::set(&format!("node-{node}:9092"), addresses, delay);
}

fn is_healthy() -> bool {
    inspect::newest_image().is_some_and(|image| inspect::is_healthy(&image, 3))
}

async fn await_healthy(timeout: Duration) {
    let started = reactor::now();
    while !is_healthy() {
        assert!(started.elapsed() < timeout, "{}", inspect::describe());
        sleep(SECOND / 10).await;
    }
}

/// Returns a client for the address that the partition's leader advertises.
fn leader_client() -> Client {
    let image = inspect::newest_image().unwrap();
    let leader = image.topic(TOPIC).unwrap().partitions[0].leader_replica().unwrap().node;
    let host = &image.node(leader).unwrap().endpoints[0].host;
    Client::new(SocketAddr::new(host.parse().unwrap(), 9092), "case")
}

/// Kills a node and waits until it is fenced.
async fn take_down(cluster: &TestCluster, node: usize) {
    cluster.kill(node).await;
    sleep(3 * SECOND).await;
    assert!(!is_healthy());
}

async fn start_with(cluster: &TestCluster, node: usize, settings: &'static [(&'static str, &'static str)]) {
    let mut cluster = cluster.clone();
    cluster.options.settings = settings;
    cluster.start(node).await;
}

/// Adds `latency` to each direction of every link between the nodes.
async fn slow_down_links(cluster: &TestCluster, latency: Duration) {
    cluster
        .apply(move |sim, machines| {
            for node in 0..3 {
                sim.set_links(machines[node], machines[(node + 1) % 3], Link::Slow(latency));
            }
        })
        .await;
}

/// Restarts all nodes at once with a node list of host names.
async fn switch_to_names(cluster: &TestCluster) {
    for node in 0..3 {
        cluster.kill(node).await;
    }
    for node in 0..3 {
        start_with(cluster, node, &[BY_NAME]).await;
    }
    sleep(15 * SECOND).await;
    await_healthy(5 * SECOND).await;
}

/// Moves the last node to the address of [`NEW_LISTENER`], and checks that it replicates again.
async fn move_last_node(cluster: &TestCluster, settings: &'static [(&'static str, &'static str)]) {
    take_down(cluster, 2).await;
    cluster.apply(|sim, machines| sim.set_address(machines[2], [10, 0, 0, 9].into())).await;
    start_with(cluster, 2, settings).await;
    await_healthy(5 * SECOND).await;
    sleep(10 * SECOND).await;
    assert_eq!(produce(&mut leader_client(), 0).await, ErrorCode::None);
}

/// Commits transactions whose coordinators are spread over the nodes, which takes RPCs between them.
async fn commit_transactions() {
    for id in ["a", "b"] {
        let producer = init_producer(id).await;
        assert_eq!(send(&mut leader_client(), &txn_record(id, producer)).await, ErrorCode::None);
        commit(0, id, producer).await;
        assert!(open_transactions(TOPIC).is_empty());
    }
}

#[test]
fn transactions_commit_while_lookups_are_slow() {
    run_case(None, MIN_ISR_ALL, async |cluster| {
        (0..3).for_each(|node| set_name(node, &[address(node)], 5 * SECOND));
        switch_to_names(&cluster).await;
        commit_transactions().await;
    });
}

#[test]
fn dead_addresses_of_a_name_are_skipped() {
    run_case(None, MIN_ISR_ALL, async |cluster| {
        let [silent_v6, silent_v4, refusing] =
            ["[2001:db8::1]:9092", "10.0.0.99:9092", "10.0.1.1:9092"].map(|text| text.parse().unwrap());
        for node in 0..3 {
            set_name(node, &[silent_v6, silent_v4, refusing, address(node)], Duration::ZERO);
        }
        switch_to_names(&cluster).await;
        commit_transactions().await;
    });
}

#[test]
fn restarted_node_rejoins_while_all_lookups_fail() {
    run_case(None, MIN_ISR_ALL, async |cluster| {
        (0..3).for_each(|node| set_name(node, &[address(node)], Duration::ZERO));
        switch_to_names(&cluster).await;
        (0..3).for_each(|node| set_name(node, &[], 10 * SECOND));
        take_down(&cluster, 2).await;
        start_with(&cluster, 2, &[BY_NAME]).await;
        await_healthy(5 * SECOND).await;
        sleep(10 * SECOND).await;
        commit_transactions().await;
    });
}

#[test]
fn node_with_new_ip_address_rejoins_and_registers_it() {
    run_case(None, MIN_ISR_ALL, async |cluster| {
        move_last_node(&cluster, &[NEW_LISTENER, ("cluster", "10.0.0.1,10.0.0.2,10.0.0.9")]).await;
        let moved = SocketAddr::from(([10, 0, 0, 9], 9092));
        assert!(inspect::node_at(&inspect::newest_image().unwrap(), moved).is_some());
    });
}

#[test]
fn node_with_new_port_rejoins() {
    run_case(None, MIN_ISR_ALL, async |cluster| {
        take_down(&cluster, 2).await;
        let settings = &[
            ("listeners", "PLAINTEXT://10.0.0.3:9192"),
            ("cluster", "10.0.0.1:9092,10.0.0.2:9092,10.0.0.3:9192"),
        ];
        start_with(&cluster, 2, settings).await;
        await_healthy(5 * SECOND).await;
    });
}

#[test]
fn node_with_new_ip_address_rejoins_although_no_list_has_it() {
    run_case(None, MIN_ISR_ALL, async |cluster| move_last_node(&cluster, &[NEW_LISTENER]).await);
}

#[test]
fn node_rejoins_while_its_name_resolves_to_another_node() {
    run_case(None, MIN_ISR_ALL, async |cluster| {
        (0..3).for_each(|node| set_name(node, &[address(node)], Duration::ZERO));
        switch_to_names(&cluster).await;
        set_name(2, &[address(0)], Duration::ZERO);
        move_last_node(&cluster, &[NEW_LISTENER, BY_NAME]).await;
    });
}

/// A handshake takes two round trips, which exceeds the initial handshake timeout. An election
/// exceeds the initial election timeout.
#[test]
fn cluster_starts_on_slow_network_with_raised_failure_timeouts() {
    run_case(None, MIN_ISR_ALL, async |cluster| {
        let producers = [("a", init_producer("a").await), ("b", init_producer("b").await)];
        for node in 0..3 {
            cluster.kill(node).await;
        }
        slow_down_links(&cluster, SECOND * 6 / 10).await;
        for node in 0..3 {
            let settings = &[
                ("broker.session.timeout.ms", "6000"),
                ("controller.quorum.fetch.timeout.ms", "2000"),
                ("replica.lag.time.max.ms", "30000"),
                ("leader.imbalance.check.interval.seconds", "300"),
            ];
            start_with(&cluster, node, settings).await;
        }
        sleep(60 * SECOND).await;
        assert!(is_healthy(), "{}", inspect::describe());
        let (version, mut client) = (inspect::newest_image().unwrap().version(), leader_client());
        for sequence in 0..10 {
            assert_eq!(produce(&mut client, sequence).await, ErrorCode::None);
        }
        assert_eq!(inspect::newest_image().unwrap().version(), version, "no node may be fenced");
        for (id, producer) in producers {
            // The first attempt may time out while the RPC connection is being established.
            if send(&mut client, &txn_record(id, producer)).await != ErrorCode::None {
                assert_eq!(send(&mut client, &txn_record(id, producer)).await, ErrorCode::None);
            }
        }
    });
}

/// The session timeout decides when a paused node is fenced, but a killed one is still noticed at once.
#[test]
fn session_timeout_delays_fencing_of_paused_node_only() {
    run_case(None, MIN_ISR_ALL, async |cluster| {
        for node in 0..3 {
            take_down(&cluster, node).await;
            start_with(&cluster, node, &[("broker.session.timeout.ms", "9000")]).await;
            await_healthy(10 * SECOND).await;
        }
        let fenced = || inspect::newest_image().unwrap().nodes().filter(|node| node.is_fenced).count();
        cluster.apply(|sim, machines| sim.pause(machines[2])).await;
        sleep(8 * SECOND).await;
        assert_eq!(fenced(), 0);
        sleep(3 * SECOND).await;
        assert_eq!(fenced(), 1);
        cluster.apply(|sim, machines| sim.resume(machines[2])).await;
        await_healthy(10 * SECOND).await;
        cluster.kill(2).await;
        sleep(SECOND / 2).await;
        assert_eq!(fenced(), 1);
    });
}

/// Connecting takes three round trips, which exceeds the time for which a caller waits for an RPC connection.
#[test]
fn markers_are_delivered_although_connecting_is_slow() {
    run_case(None, MIN_ISR_ALL, async |cluster| {
        for node in 0..3 {
            take_down(&cluster, node).await;
            let settings =
                &[("replica.lag.time.max.ms", "30000"), ("leader.imbalance.check.interval.seconds", "300")];
            start_with(&cluster, node, settings).await;
            await_healthy(10 * SECOND).await;
        }
        let producers = [("a", init_producer("a").await), ("b", init_producer("b").await)];
        for (id, producer) in producers {
            assert_eq!(send(&mut leader_client(), &txn_record(id, producer)).await, ErrorCode::None);
        }
        // Add the latency in steps, so that no heartbeat is late.
        for latency_ms in [100, 200, 300] {
            slow_down_links(&cluster, Duration::from_millis(latency_ms)).await;
            sleep(SECOND).await;
        }
        for (id, producer) in producers {
            commit(0, id, producer).await;
        }
        sleep(5 * SECOND).await;
        assert!(open_transactions(TOPIC).is_empty());
    });
}
