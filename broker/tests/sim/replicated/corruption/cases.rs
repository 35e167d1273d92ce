//! Scripted regression cases for corrupt replicas. Most run both without and with the bug that they once
//! exposed.

use broker_node::start::simulated::{leaks_transaction_memory, shards};
use reactor::injected_bugs::InjectedBug;
use reactor::sleep;
use wire::kafka::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};
use wire::kafka::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire::kafka::unregister_broker::{REPLACE_AND_LOSE, UnregisterBrokerRequest};

use super::super::clients::TOPIC;
use super::target::{Kind, TargetPartition, VICTIM, becomes_true, call_node, enable_scrubbing};
use super::{SECOND, TestCluster};

const UNCLEAN: &str = "unclean.leader.election.enable";
const MIN_ISR: &str = "min.insync.replicas";

/// Asserts that `case` passes normally and fails when `bug` is injected.
fn assert_fails_only_with(
    bug: InjectedBug,
    nodes: usize,
    case: impl AsyncFnOnce(TestCluster) -> bool + Copy + 'static,
) {
    crate::init_logging();
    assert_eq!(
        [None, Some(bug)].map(|injected| TestCluster::run(1, nodes, injected, 400 * SECOND, case)),
        [true, false]
    );
}

/// Corrupts node 1 and waits until it leads again. Node 2 keeps its healthy replica, if it has one.
async fn corrupt_leader(cluster: &TestCluster, target: &TargetPartition) {
    target.set_config(MIN_ISR, "1").await;
    cluster.stop_and_corrupt(0, VICTIM).await;
    cluster.start(0).await;
    let is_leader =
        async || target.metadata().unwrap().leader_replica().is_some_and(|replica| replica.node.0 == 1);
    assert!(becomes_true(20, is_leader).await);
    sleep(SECOND).await;
}

/// Keeps a corrupt replica of a partition with two replicas from being rebuilt.
async fn prevent_rebuild(target: &TargetPartition) {
    target.set_config(MIN_ISR, "2").await;
}

async fn trim(target: &TargetPartition, offset: i64) {
    let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset }];
    let trim = DeleteRecordsRequest {
        topics: vec![DeleteRecordsTopic { name: TOPIC.into(), partitions }],
        timeout_ms: 2_000,
    };
    let is_done = async || {
        target
            .call_leader(2, &trim)
            .await
            .is_some_and(|response| response.topics[0].partitions[0].error_code == 0)
    };
    assert!(becomes_true(20, is_done).await);
    target.names.borrow_mut().retain(|(_, at)| *at >= offset);
}

async fn await_isr_size(target: &TargetPartition, count: usize, seconds: u32) -> bool {
    let is_reached = async || {
        let replicas = target.metadata().unwrap().replicas;
        replicas.len() == count && replicas.iter().all(|replica| replica.in_sync)
    };
    becomes_true(seconds, is_reached).await
}

async fn lose_disk(cluster: &TestCluster, node: usize) {
    cluster.kill(node).await;
    cluster.apply(move |sim, machines| drop(sim.take_disk(machines[node]))).await;
    let replace = UnregisterBrokerRequest { broker_id: node as i32 + 1, decommission_mode: REPLACE_AND_LOSE };
    assert!(
        becomes_true(20, async || call_node(1, 0, &replace)
            .await
            .is_some_and(|response| response.error_code == 0))
        .await
    );
    cluster.start(node).await;
}

#[test]
fn reassignment_keeps_healthy_replica_across_its_restart() {
    assert_fails_only_with(InjectedBug::ReassignmentDropsHealthyReplica, 3, async |cluster| {
        let target = TargetPartition::populated(&cluster, Kind::Records, &[1, 2]).await;
        corrupt_leader(&cluster, &target).await;
        assert!(!target.serves().await);
        target.reassign(&[1]).await;
        sleep(20 * SECOND).await;
        cluster.stop(1).await;
        sleep(5 * SECOND).await;
        cluster.start(1).await;
        sleep(5 * SECOND).await;
        target.reassign(&[1, 2]).await;
        target.serves_within(10).await
    });
}

#[test]
fn deleted_corruption_does_not_block_reassignment() {
    // The corruption is found either by a consumer or by the leader while it builds a new replica.
    for is_fetched in [true, false] {
        assert_fails_only_with(InjectedBug::TrimmedCorruptionCounts, 3, async move |cluster| {
            let target =
                TargetPartition::populated(&cluster, Kind::Records, if is_fetched { &[1, 2] } else { &[1] })
                    .await;
            corrupt_leader(&cluster, &target).await;
            prevent_rebuild(&target).await;
            if is_fetched {
                assert!(!target.serves().await);
            } else {
                target.reassign(&[1, 2]).await;
                assert!(!await_isr_size(&target, 2, 5).await);
            }
            trim(&target, 2).await;
            assert!(await_isr_size(&target, 2, 20).await);
            sleep(10 * SECOND).await;
            let epoch = target.metadata().unwrap().leader_epoch;
            // A replica check may take a long time, and is canceled by a leadership change.
            sleep(40 * SECOND).await;
            let epoch_is_stable = target.metadata().unwrap().leader_epoch == epoch;
            target.reassign(&[1]).await;
            epoch_is_stable && await_isr_size(&target, 1, 20).await && target.serves_within(5).await
        });
    }
}

#[test]
fn corruption_found_by_timestamp_search_outlasts_partial_delete() {
    assert_fails_only_with(InjectedBug::CorruptionAssumedAtStart, 3, async |cluster| {
        let target = TargetPartition::new(&cluster, Kind::Records, &[1, 2]).await;
        sleep(SECOND).await;
        let timestamp = reactor::wall_clock_ms();
        target.write_with_retry(VICTIM).await;
        corrupt_leader(&cluster, &target).await;
        prevent_rebuild(&target).await;
        let partitions = vec![ListOffsetsPartition { timestamp, ..Default::default() }];
        let topics = vec![ListOffsetsTopic { name: TOPIC.into(), partitions }];
        let response =
            target.call_leader(7, &ListOffsetsRequest { replica_id: -1, topics, ..Default::default() }).await;
        assert_ne!(response.unwrap().topics[0].partitions[0].error_code, 0);
        trim(&target, 1).await;
        sleep(SECOND).await;
        shards()
            .iter()
            .flat_map(|shard| shard.partitions())
            .any(|partition| partition.failed_file().is_some())
    });
}

#[test]
fn sole_remaining_replica_is_reverified_before_reassignment() {
    for kind in [Kind::Records, Kind::Offsets, Kind::Transactions] {
        assert_fails_only_with(InjectedBug::CheckReadsNothing, 2, async move |cluster| {
            let target = TargetPartition::populated(&cluster, kind, &[1, 2]).await;
            cluster.stop(0).await;
            cluster.start(0).await;
            sleep(20 * SECOND).await;
            assert!(target.serves().await);
            cluster.corrupt(0, VICTIM).await;
            let healthy_log = target.metadata().unwrap().replicas[1].log;
            target.reassign(&[1]).await;
            sleep(20 * SECOND).await;
            target.metadata().unwrap().replicas.iter().any(|replica| replica.log == healthy_log)
        });
    }
}

#[test]
fn replica_is_rebuilt_when_compaction_finds_corruption() {
    for node in [0, 1] {
        assert_fails_only_with(InjectedBug::CheckReadsNothing, 3, async move |cluster| {
            let target = TargetPartition::populated(&cluster, Kind::Records, &[1, 2, 3]).await;
            let log = || target.metadata().unwrap().replicas[node].log;
            let corrupt_log = log();
            cluster.stop_and_corrupt(node, VICTIM).await;
            cluster.start(node).await;
            sleep(10 * SECOND).await;
            target.set_config("cleanup.policy", "compact").await;
            target.set_config("max.compaction.lag.ms", "500").await;
            target.write_with_retry("more").await;
            becomes_true(20, async || log() != corrupt_log).await
                && await_isr_size(&target, 3, 10).await
                && target.serves_within(5).await
        });
    }
}

#[test]
fn replica_is_rebuilt_when_the_scrubber_finds_corruption() {
    // Node 1 is the leader and node 2 is a follower.
    for node in [0, 1] {
        TestCluster::run(1, 3, None, 400 * SECOND, async move |cluster| {
            let target = TargetPartition::populated(&cluster, Kind::Records, &[1, 2, 3]).await;
            let log = || target.metadata().unwrap().replicas[node].log;
            let corrupt_log = log();
            cluster.stop_and_corrupt(node, VICTIM).await;
            cluster.start(node).await;
            sleep(20 * SECOND).await;
            assert_eq!(log(), corrupt_log, "nothing else should find the corruption");
            enable_scrubbing().await;
            assert!(becomes_true(10, async || log() != corrupt_log).await);
            assert!(await_isr_size(&target, 3, 10).await && target.serves_within(5).await);
        });
    }
}

#[test]
fn one_of_two_replicas_is_rebuilt_unless_that_would_block_producers() {
    for node in [0, 1] {
        TestCluster::run(1, 3, None, 400 * SECOND, async move |cluster| {
            let target = TargetPartition::populated(&cluster, Kind::Records, &[1, 2]).await;
            target.set_config(MIN_ISR, "2").await;
            let log = || target.metadata().unwrap().replicas[node].log;
            let corrupt_log = log();
            cluster.stop_and_corrupt(node, VICTIM).await;
            cluster.start(node).await;
            sleep(10 * SECOND).await;
            enable_scrubbing().await;
            sleep(30 * SECOND).await;
            assert!(log() == corrupt_log && target.serves().await && target.write("more").await.is_some());
            target.set_config(MIN_ISR, "1").await;
            assert!(becomes_true(10, async || log() != corrupt_log).await);
            assert!(await_isr_size(&target, 2, 10).await);
            cluster.kill(1 - node).await;
            assert!(target.serves_within(20).await);
        });
    }
}

#[test]
fn one_of_two_replicas_is_kept_if_the_other_is_corrupt_too() {
    assert_fails_only_with(InjectedBug::CheckReadsNothing, 3, async |cluster| {
        let target = TargetPartition::populated(&cluster, Kind::Records, &[1, 2]).await;
        let logs = || target.metadata().unwrap().logs().collect::<Vec<_>>();
        let before = logs();
        cluster.stop_and_corrupt(1, "last").await;
        cluster.start(1).await;
        corrupt_leader(&cluster, &target).await;
        // A consumer finds the corruption on node 1, but nothing has read the corrupt record on node 2.
        assert!(!target.serves().await);
        sleep(60 * SECOND).await;
        logs() == before
    });
}

/// Loses the only healthy copy: node 2 lacks the record that is corrupt on node 1, and node 3 loses its disk.
async fn lose_healthy_replica(cluster: &TestCluster, kind: Kind) -> TargetPartition {
    let target = TargetPartition::new(cluster, kind, &[1, 2, 3]).await;
    target.set_config(MIN_ISR, "2").await;
    sleep(SECOND).await;
    cluster.kill(1).await;
    target.write_with_retry(VICTIM).await;
    target.write_with_retry("last").await;
    cluster.kill(2).await;
    cluster.stop_and_corrupt(0, VICTIM).await;
    cluster.start(0).await;
    cluster.start(1).await;
    lose_disk(cluster, 2).await;
    assert!(!target.serves_within(5).await);
    target.names.borrow_mut().retain(|(name, _)| name != VICTIM);
    target
}

#[test]
fn corrupt_coordinator_resumes_when_unclean_election_is_enabled() {
    for kind in [Kind::Offsets, Kind::Transactions] {
        assert_fails_only_with(InjectedBug::CorruptLeaderWaitsForever, 3, async move |cluster| {
            let target = lose_healthy_replica(&cluster, kind).await;
            target.set_config(UNCLEAN, "true").await;
            target.set_config(MIN_ISR, "1").await;
            target.serves_within(70).await && await_isr_size(&target, 3, 20).await
        });
    }
}

#[test]
fn snapshot_past_corruption_is_retried_until_it_succeeds() {
    for kind in [Kind::Offsets, Kind::Transactions] {
        assert_fails_only_with(InjectedBug::SnapshotNotRetried, 3, async move |cluster| {
            let target = TargetPartition::populated(&cluster, kind, &[1, 2, 3]).await;
            target.set_config(MIN_ISR, "2").await;
            cluster.kill(1).await;
            cluster.kill(2).await;
            cluster.stop_and_corrupt(0, VICTIM).await;
            cluster.recover_from_first_node().await;
            sleep(5 * SECOND).await;
            target.names.borrow_mut().retain(|(name, _)| name != VICTIM);
            target.set_config(UNCLEAN, "true").await;
            // The coordinator loads, but has too few replicas to write its snapshots.
            sleep(40 * SECOND).await;
            target.set_config(MIN_ISR, "1").await;
            await_isr_size(&target, 3, 30).await && target.serves_within(5).await
        });
    }
}

#[test]
fn coordinator_that_resigns_while_loading_releases_memory() {
    TestCluster::run(1, 2, None, 100 * SECOND, async |cluster| {
        let target = TargetPartition::populated(&cluster, Kind::Transactions, &[1, 2]).await;
        prevent_rebuild(&target).await;
        cluster.stop_and_corrupt(0, VICTIM).await;
        cluster.start(0).await;
        sleep(10 * SECOND).await;
        target.reassign(&[2, 1]).await;
        sleep(10 * SECOND).await;
        assert!(shards().iter().flat_map(|shard| shard.partitions()).any(|partition| partition.is_corrupt()));
        assert!(target.serves().await && !leaks_transaction_memory());
    });
}

#[test]
fn corrupt_leader_replicates_to_returning_follower_before_stepping_down() {
    for bug in [InjectedBug::CorruptLeaderResignsEarly, InjectedBug::ResignsToStartingFollower] {
        assert_fails_only_with(bug, 3, async |cluster| {
            cluster.trust_restarted_replicas().await;
            let target = TargetPartition::populated(&cluster, Kind::Records, &[1, 2]).await;
            corrupt_leader(&cluster, &target).await;
            target.set_config(MIN_ISR, "2").await;
            sleep(SECOND).await;
            cluster.stop(1).await;
            sleep(3 * SECOND).await;
            assert!(!target.serves().await);
            for _ in 0..30 {
                target.write_with("alone", 1).await.unwrap();
                sleep(SECOND / 10).await;
            }
            cluster.apply(|sim, machines| sim.delay_disk(machines[1], SECOND / 20)).await;
            cluster.start(1).await;
            target.serves_within(60).await
        });
    }
}
