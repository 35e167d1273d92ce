//! Tests that a leader that cannot write or replicate hands over, and leads again only after the fault has ended.
//! In these clusters, a healthy preferred leader regains its leadership within three seconds.

use reactor::sim::{Fault, FaultOp};
use reactor::sleep;

use super::{
    BatchBuilder, Codec, ErrorCode, Link, NewRecord, SECOND, TOPIC, TestCluster, client_for, inspect, leader,
    produce_request, run_case,
};
use crate::replicated::faults::DISK_BYTES;
use crate::replicated::test_cluster::until;

const MIN_ISR_2: &[(&str, &str)] = &[("min.insync.replicas", "2")];
const EMFILE: i32 = 24;

/// Returns whether `node` commits a record of `bytes` within two seconds.
async fn commits(node: usize, bytes: usize) -> bool {
    let (mut batch, value) = (BatchBuilder::new(Codec::None), vec![0; bytes]);
    batch.push(&NewRecord {
        timestamp: reactor::wall_clock_ms(),
        value: Some(&value),
        ..NewRecord::default()
    });
    let (mut client, request) = (client_for(node), produce_request(TOPIC, 0, batch, -1));
    let Ok(Ok(response)) = reactor::timeout(2 * SECOND, client.call(12, &request)).await else {
        return false;
    };
    response.responses[0].partition_responses[0].error_code == ErrorCode::None.code()
}

/// Leaves less than `free.bytes.min` on a disk, but enough for metadata and epoch start markers.
async fn fill_disk(cluster: &TestCluster, node: usize) {
    cluster
        .apply(move |sim, machines| sim.set_capacity(machines[node], sim.used(machines[node]) + (900 << 10)))
        .await;
}

async fn free_disk(cluster: &TestCluster, node: usize) {
    cluster.apply(move |sim, machines| sim.set_capacity(machines[node], DISK_BYTES)).await;
}

/// Checks that another node leads, that no election follows, and that the new leader commits records.
async fn assert_replaced(faulty: usize) {
    assert_ne!(leader(), faulty);
    let epoch = inspect::leader_epoch(TOPIC);
    sleep(15 * SECOND).await;
    for _ in 0..10 {
        assert!(commits(leader(), 20_000).await);
        sleep(SECOND).await;
    }
    assert_eq!(inspect::leader_epoch(TOPIC), epoch);
}

async fn assert_leads_again(node: usize) {
    until(|| inspect::leader_of(TOPIC, 0) == Some(node)).await;
    sleep(SECOND).await;
    assert!(commits(node, 20_000).await);
}

#[test]
fn idle_leader_with_full_disk_hands_over_until_it_has_space() {
    run_case(None, MIN_ISR_2, async |cluster| {
        let full = leader();
        fill_disk(&cluster, full).await;
        sleep(3 * SECOND).await;
        assert_replaced(full).await;
        free_disk(&cluster, full).await;
        assert_leads_again(full).await;
    });
}

#[test]
fn leadership_goes_straight_to_the_only_node_with_space() {
    for step in 1..3 {
        run_case(None, &[("min.insync.replicas", "1")], async move |cluster| {
            let (first, epoch) = (leader(), inspect::leader_epoch(TOPIC).unwrap());
            for node in [1, 2, 0].map(|step| (first + step) % 3) {
                fill_disk(&cluster, node).await;
                sleep(4 * SECOND).await;
            }
            assert!(!commits(first, 1).await);
            sleep(10 * SECOND).await;
            assert_eq!(inspect::leader_epoch(TOPIC), Some(epoch), "no other leader could do better");

            let with_space = (first + step) % 3;
            free_disk(&cluster, with_space).await;
            sleep(15 * SECOND).await;
            assert_eq!((leader(), inspect::leader_epoch(TOPIC).unwrap().0), (with_space, epoch.0 + 1));
        });
    }
}

#[test]
fn leader_that_cannot_open_segments_hands_over_until_it_can() {
    run_case(None, MIN_ISR_2, async |cluster| {
        let faulty = leader();
        let fault =
            Fault { on: FaultOp::Open, path: "/topics/".into(), errno: EMFILE, after: 0, times: u64::MAX };
        cluster.apply(move |sim, machines| sim.fail(machines[faulty], fault)).await;
        while commits(faulty, 20_000).await {}
        sleep(7 * SECOND).await;
        assert_replaced(faulty).await;
        cluster.apply(move |sim, machines| sim.heal(machines[faulty])).await;
        assert_leads_again(faulty).await;
    });
}

#[test]
fn leader_without_inodes_hands_over() {
    run_case(None, MIN_ISR_2, async |cluster| {
        let faulty = leader();
        let limit = storage::limits::INODE_RESERVE;
        cluster.apply(move |sim, machines| sim.set_files_max(machines[faulty], limit)).await;
        sleep(3 * SECOND).await;
        assert!(!commits(faulty, 1).await);
        sleep(7 * SECOND).await;
        assert_replaced(faulty).await;
    });
}

/// Each node takes its turn, so this covers the leader, a follower and the controller.
#[test]
fn node_that_drops_large_packets_neither_leads_nor_keeps_causing_elections() {
    let lossy = Link::MtuBlackHole(1_500);
    for (outbound, inbound) in [(lossy, lossy), (lossy, Link::Healthy), (Link::Healthy, lossy)] {
        for faulty in 0..3 {
            run_case(None, MIN_ISR_2, async move |cluster| {
                let preferred = leader();
                cluster
                    .apply(move |sim, machines| {
                        for other in [1, 2].map(|step| machines[(faulty + step) % 3]) {
                            sim.set_link(machines[faulty], other, outbound);
                            sim.set_link(other, machines[faulty], inbound);
                        }
                    })
                    .await;
                // A controller whose links stall one after the other can fence a healthy node before it is replaced.
                sleep(12 * SECOND).await;
                assert_replaced(faulty).await;
                assert!(faulty == preferred || leader() == preferred);
                cluster.apply(move |sim, machines| sim.set_all_links(machines[faulty], Link::Healthy)).await;
                assert_leads_again(preferred).await;
            });
        }
    }
}

#[test]
fn followers_grow_small_commit_logs_for_a_large_batch() {
    const BYTES: usize = 1_000_000;
    run_case(None, &[("min.insync.replicas", "3")], async |mut cluster| {
        let large = leader();
        assert!(!commits(large, BYTES).await, "the batch should exceed the initial commit logs");
        cluster.stop(large).await;
        cluster.options.settings = &[("commit.log.bytes", "8388608")];
        cluster.start(large).await;
        assert_leads_again(large).await;
        assert!(commits(large, BYTES).await);

        // A grown commit log is recovered under the original setting.
        cluster.options.settings = &[];
        cluster.power_cut((large + 1) % 3).await;
        cluster.start((large + 1) % 3).await;
        sleep(10 * SECOND).await;
        assert!(commits(leader(), BYTES).await);
    });
}
