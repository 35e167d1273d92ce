//! Tests that a node that loses data while it is down never erases the records of an intact node that
//! returns within `leader.election.wait.ms`.
//!
//! Throughout, the first node is intact, the second is restored from a snapshot, and the third misses the
//! newest records.

use std::path::Path;

use broker_metadata::partition::Partition;
use broker_metrics::discards::Reason;
use broker_node::start::simulated::shards;
use broker_replication::limits::TRUNCATED_BYTES_MAX;
use reactor::injected_bugs::InjectedBug;
use reactor::{blocking, sleep};
use wire::kafka::elect_leaders::ElectLeadersRequest;
use wire::kafka::record_batch::Batches;
use wire::kafka::unregister_broker::{REPLACE, UnregisterBrokerRequest};

use super::{
    ErrorCode, Link, SECOND, TOPIC, TestCluster, client_for, inspect, leader, produce, reassign_request,
    run_case,
};

pub(super) const INTACT: usize = 0;
pub(super) const RESTORED: usize = 1;
const BEHIND: usize = 2;
/// The number of records in the snapshot.
pub(super) const OLD: i32 = 3;
/// The number of acknowledged records.
pub(super) const ALL: i32 = 10;
pub(super) const CONFIGS: &[(&str, &str)] = &[("min.insync.replicas", "2")];

pub(super) fn partition() -> Partition {
    inspect::newest_image().unwrap().topic(TOPIC).unwrap().partitions[0].clone()
}

/// Returns the high watermark of each replica that is up.
pub(super) fn high_watermarks() -> Vec<i32> {
    let topic = inspect::newest_image().unwrap().topic(TOPIC).unwrap().id;
    let replicas = shards().into_iter().flat_map(|shard| shard.partitions());
    replicas
        .filter(|replica| replica.id.topic == topic)
        .map(|replica| replica.high_watermark() as i32)
        .collect()
}

pub(super) async fn produce_all(sequences: std::ops::Range<i32>) {
    let mut client = client_for(leader());
    for sequence in sequences {
        assert_eq!(produce(&mut client, sequence).await, ErrorCode::None);
    }
    sleep(SECOND / 2).await;
}

pub(super) async fn kill_all(cluster: &TestCluster) {
    cluster.apply(|sim, machines| machines.iter().for_each(|machine| sim.pause(*machine))).await;
    for node in 0..3 {
        cluster.apply(move |sim, machines| sim.resume(machines[node])).await;
        cluster.kill(node).await;
    }
}

/// Commits records on an ISR of two, takes both members down, and rolls one of them back. All nodes except
/// the intact one are then started.
pub(super) async fn restore_during_outage(cluster: &TestCluster, stops_cleanly: bool) {
    cluster.stop(BEHIND).await;
    sleep(5 * SECOND).await;
    produce_all(0..OLD).await;
    let snapshot = cluster.snapshot(RESTORED).await;
    produce_all(OLD..ALL).await;
    cluster.kill(RESTORED).await;
    if stops_cleanly {
        cluster.stop(INTACT).await;
    } else {
        cluster.kill(INTACT).await;
    }
    cluster.restore(RESTORED, snapshot).await;
    cluster.start(RESTORED).await;
    cluster.start(BEHIND).await;
    sleep(15 * SECOND).await;
}

pub(super) async fn start_intact_node(cluster: &TestCluster) {
    cluster.start(INTACT).await;
    sleep(10 * SECOND).await;
}

async fn elect_unclean() {
    let request = ElectLeadersRequest { election_type: 1, topic_partitions: None, timeout_ms: 5_000 };
    let response = client_for(RESTORED).call(2, &request).await.unwrap();
    assert_eq!(response.replica_election_results[0].partition_result[0].error_code, 0);
}

/// Returns the base offsets of the batches that the intact node has saved from truncation.
pub(super) async fn saved_offsets(cluster: &TestCluster) -> Vec<i32> {
    let (sender, receiver) = async_channel::bounded(1);
    let read = async move |files: Vec<(String, u64)>| {
        let saved = files.iter().filter(|(path, _)| path.contains("/truncated/"));
        let batches =
            saved.flat_map(|(path, _)| Batches::new(blocking::read(Path::new(path)).unwrap().into()));
        let offsets: Vec<i32> = batches.map(|batch| batch.unwrap().header.base_offset as i32).collect();
        sender.send(offsets).await.unwrap();
    };
    cluster
        .apply(move |sim, machines| {
            sim.power_cut(machines[INTACT]);
            let files = sim.files(machines[INTACT]);
            sim.start(machines[INTACT], move || async move { read(files).await });
        })
        .await;
    receiver.recv().await.unwrap()
}

fn committed_records_truncated() -> u64 {
    shards().iter().map(|shard| shard.discards.total(Reason::Truncated)).sum()
}

#[test]
fn restored_replica_waits_for_intact_one() {
    let committed = |injected| {
        run_case(injected, CONFIGS, async |cluster| {
            restore_during_outage(&cluster, false).await;
            start_intact_node(&cluster).await;
            high_watermarks()
        })
    };
    assert_eq!([None, Some(InjectedBug::RestartedReplicaTrusted)].map(committed), [[ALL; 3], [OLD; 3]]);
}

/// The third node stays in the ISR, so the two nodes that return first are a majority of it.
#[test]
fn restored_replica_and_lagging_one_wait_for_intact_one() {
    let committed = |injected| {
        run_case(injected, CONFIGS, async |cluster| {
            client_for(INTACT).call(0, &reassign_request(vec![1, 2, 3])).await.unwrap();
            sleep(10 * SECOND).await;
            produce_all(0..OLD).await;
            let snapshot = cluster.snapshot(RESTORED).await;
            cluster.apply(|sim, machines| sim.set_all_links(machines[BEHIND], Link::Partitioned)).await;
            let mut client = client_for(leader());
            for sequence in OLD..ALL {
                assert_eq!(produce(&mut client, sequence).await, ErrorCode::None);
            }
            assert!(partition().replicas.iter().all(|replica| replica.in_sync));
            kill_all(&cluster).await;
            cluster.apply(|sim, machines| sim.set_all_links(machines[BEHIND], Link::Healthy)).await;
            cluster.restore(RESTORED, snapshot).await;
            cluster.start(RESTORED).await;
            cluster.start(BEHIND).await;
            sleep(15 * SECOND).await;
            start_intact_node(&cluster).await;
            high_watermarks()
        })
    };
    assert_eq!([None, Some(InjectedBug::RestartedReplicaTrusted)].map(committed), [[ALL; 3], [OLD; 3]]);
}

/// The snapshot also lacks metadata that only the intact node still has, so that node must not follow the
/// controller that the others have elected.
#[test]
fn snapshot_from_clean_shutdown_erases_neither_records_nor_metadata() {
    run_case(None, CONFIGS, async |cluster| {
        produce_all(0..OLD).await;
        cluster.stop(BEHIND).await;
        sleep(5 * SECOND).await;
        cluster.stop(RESTORED).await;
        let snapshot = cluster.snapshot(RESTORED).await;
        cluster.start(RESTORED).await;
        sleep(10 * SECOND).await;
        produce_all(OLD..ALL).await;
        kill_all(&cluster).await;
        cluster.restore(RESTORED, snapshot).await;
        cluster.start(RESTORED).await;
        cluster.start(BEHIND).await;
        sleep(15 * SECOND).await;
        assert_eq!(partition().leader, None);
        start_intact_node(&cluster).await;
        assert!(cluster.query(|sim, machines| sim.has_self_terminated(machines[INTACT])).await);
        for node in 0..3 {
            cluster.kill(node).await;
        }
        cluster.recover_from_first_node().await;
        sleep(20 * SECOND).await;
        assert_eq!(high_watermarks(), [ALL; 3]);
    });
}

#[test]
fn restarted_follower_counts_in_elections_once_it_has_caught_up() {
    run_case(None, CONFIGS, async |cluster| {
        produce_all(0..ALL).await;
        let old = leader();
        for follower in [(old + 1) % 3, (old + 2) % 3] {
            cluster.kill(follower).await;
            cluster.start(follower).await;
            sleep(5 * SECOND).await;
        }
        cluster.kill(old).await;
        sleep(SECOND).await;
        assert_ne!(leader(), old);
    });
}

#[test]
fn election_stops_waiting_for_a_node_whose_disk_is_declared_lost() {
    run_case(None, CONFIGS, async |cluster| {
        produce_all(0..ALL).await;
        kill_all(&cluster).await;
        cluster.start(1).await;
        cluster.start(2).await;
        sleep(15 * SECOND).await;
        assert_eq!(partition().leader, None);
        let replace = UnregisterBrokerRequest { broker_id: 1, decommission_mode: REPLACE };
        assert_eq!(client_for(1).call(0, &replace).await.unwrap().error_code, 0);
        sleep(2 * SECOND).await;
        assert_eq!(high_watermarks(), [ALL; 2]);
    });
}

/// After a crash, the intact node's high watermark is too old to show that the records were committed.
#[test]
fn records_lost_by_unclean_election_are_saved_and_counted() {
    for stops_cleanly in [true, false] {
        run_case(None, CONFIGS, async move |cluster| {
            restore_during_outage(&cluster, stops_cleanly).await;
            elect_unclean().await;
            start_intact_node(&cluster).await;
            assert_eq!(high_watermarks(), [OLD; 3]);
            assert!(!stops_cleanly || committed_records_truncated() == (ALL - OLD) as u64);
            assert_eq!(inspect::newest_image().unwrap().losses().count(), 1);
            assert_eq!(saved_offsets(&cluster).await, (OLD..ALL).collect::<Vec<_>>());
        });
    }
}

#[test]
fn truncation_proceeds_and_is_counted_when_its_records_do_not_fit() {
    run_case(None, CONFIGS, async |cluster| {
        cluster.apply(|sim, _| sim.set_knob(&TRUNCATED_BYTES_MAX, 1_000)).await;
        restore_during_outage(&cluster, true).await;
        elect_unclean().await;
        start_intact_node(&cluster).await;
        assert_eq!((high_watermarks(), committed_records_truncated()), (vec![OLD; 3], (ALL - OLD) as u64));
        assert!(saved_offsets(&cluster).await.is_empty());
    });
}
