//! Tests each step of the safety argument for `durability=async`, while disks are stalled.

use std::time::Duration;

use broker_replication::limits::STREAM_WINDOW_BYTES;
use reactor::injected_bugs::InjectedBug;
use reactor::sim::{Fault, FaultOp, Link, Simulation};
use reactor::sleep;
use wire::kafka::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire::kafka::produce::ProduceRequest;

use super::super::faults::NodeOptions;
use super::super::test_cluster::until;
use super::lost_data::{high_watermarks, partition, produce_all};
use super::transactions::{init_producer, txn_record};
use super::{
    ErrorCode, SECOND, SEED, TOPIC, TestCluster, client_for, create_topic, inspect, leader, produce, record,
    send,
};

/// The number of records that are committed when a case starts.
pub(super) const OLD: i32 = 2;
/// The number of records after [`produce_unsynced`].
pub(super) const ALL: i32 = 8;
/// The time within which an early acknowledgement arrives.
pub(super) const AT_ONCE: Duration = Duration::from_millis(50);
pub(super) const STALL: Duration = Duration::from_millis(400);
/// The time for an election and for catching up, which is below the wait of a timed election.
pub(super) const RECOVERY: Duration = Duration::from_secs(8);

/// Runs `case` with the indexes of the leader and its two followers.
pub(super) fn run<T: 'static>(
    injected: Option<InjectedBug>,
    case: impl AsyncFnOnce(&TestCluster, [usize; 3]) -> T + 'static,
) -> T {
    run_with(injected, &[("durability", "async"), ("min.insync.replicas", "1")], case)
}

pub(super) fn run_with<T: 'static>(
    injected: Option<InjectedBug>,
    configs: &'static [(&str, &str)],
    case: impl AsyncFnOnce(&TestCluster, [usize; 3]) -> T + 'static,
) -> T {
    let prepare = |sim: &Simulation, options: &mut NodeOptions| {
        injected.inspect(|bug| sim.inject_bug(*bug));
        options.settings = &[("leader.election.wait.ms", "10000")];
        sim.set_knob(&STREAM_WINDOW_BYTES, 1 << 20);
    };
    TestCluster::run_prepared(SEED, 3, prepare, 120 * SECOND, async move |cluster| {
        create_topic(configs).await;
        produce_all(0..OLD).await;
        case(&cluster, [0, 1, 2].map(|step| (leader() + step) % 3)).await
    })
}

async fn delay_disks(cluster: &TestCluster, delay: Duration) {
    cluster.apply(move |sim, machines| machines.iter().for_each(|it| sim.delay_disk(*it, delay))).await;
}

async fn set_links(cluster: &TestCluster, one: usize, other: usize, link: Link) {
    cluster.apply(move |sim, machines| sim.set_links(machines[one], machines[other], link)).await;
}

async fn is_acknowledged_at_once(request: &ProduceRequest) -> bool {
    matches!(reactor::timeout(AT_ONCE, send(&mut client_for(leader()), request)).await, Ok(ErrorCode::None))
}

/// Gets records acknowledged that no replica syncs for `stall`. Other disk operations are not delayed afterward.
pub(super) async fn produce_unsynced(cluster: &TestCluster, acks: i16, stall: Duration) {
    delay_disks(cluster, stall).await;
    for sequence in OLD..ALL {
        assert!(is_acknowledged_at_once(&record(1, sequence, acks)).await, "record {sequence}");
        sleep(AT_ONCE / 10).await;
    }
    delay_disks(cluster, Duration::ZERO).await;
    assert!(inspect::replicas(TOPIC).iter().all(|replica| replica.log.flushed_offset().0 == i64::from(OLD)));
}

/// Cuts the power of a node while only the leader and the other follower than `behind` have the latest records.
async fn crash_while_unsynced(cluster: &TestCluster, node: usize, behind: usize, stall: Duration) {
    set_links(cluster, leader(), behind, Link::Partitioned).await;
    produce_unsynced(cluster, -1, stall).await;
    cluster.power_cut(node).await;
    cluster.apply(move |sim, machines| sim.set_all_links(machines[node], Link::Healthy)).await;
}

pub(super) async fn latest_offset(node: usize) -> Result<i32, i16> {
    let partitions = vec![ListOffsetsPartition { timestamp: -1, ..Default::default() }];
    let topics = vec![ListOffsetsTopic { name: TOPIC.into(), partitions }];
    let request = ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };
    let response = client_for(node).call(7, &request).await.unwrap();
    let found = &response.topics[0].partitions[0];
    if found.error_code == 0 { Ok(found.offset as i32) } else { Err(found.error_code) }
}

fn isr_size() -> usize {
    partition().isr().unwrap().members().len()
}

/// Returns the first offset of each loss report.
fn reported_losses() -> Vec<i64> {
    inspect::newest_image().unwrap().losses().reports.iter().map(|report| report.from).collect()
}

/// Heals all faults, and returns the high watermark on which the replicas then agree.
pub(super) async fn recover(cluster: &TestCluster) -> i32 {
    delay_disks(cluster, Duration::ZERO).await;
    for node in 0..3 {
        cluster
            .apply(move |sim, machines| {
                sim.resume(machines[node]);
                sim.set_all_links(machines[node], Link::Healthy);
            })
            .await;
        cluster.start(node).await;
    }
    sleep(RECOVERY).await;
    let ends = high_watermarks();
    assert_eq!(ends, [ends[0]; 3]);
    ends[0]
}

#[test]
fn unsynced_records_are_acknowledged_and_invisible_but_count_toward_the_latest_offset() {
    run(None, async |cluster, [leader, ..]| {
        produce_unsynced(cluster, -1, STALL).await;
        assert_eq!(high_watermarks(), [OLD; 3]);
        assert_eq!(latest_offset(leader).await, Ok(ALL));
    });
}

#[test]
fn early_acks_stop_while_the_leader_or_both_followers_are_outside_the_window() {
    run(None, async |cluster, [leader, one, other]| {
        for (producer, stalled, is_early) in
            [(2, [leader; 2], false), (3, [one, other], false), (4, [one; 2], true)]
        {
            for node in stalled {
                cluster.apply(move |sim, machines| sim.delay_disk(machines[node], STALL)).await;
            }
            assert!(is_acknowledged_at_once(&record(producer, 0, -1)).await);
            sleep(STALL / 2).await;
            assert_eq!(is_acknowledged_at_once(&record(producer, 1, -1)).await, is_early, "{stalled:?}");
            delay_disks(cluster, Duration::ZERO).await;
            sleep(SECOND).await;
        }
    });
}

#[test]
fn transactional_batch_waits_for_its_sync() {
    run(None, async |cluster, [leader, ..]| {
        let mut producer = init_producer("writer").await;
        assert_eq!(send(&mut client_for(leader), &txn_record("writer", producer)).await, ErrorCode::None);
        sleep(SECOND).await;
        delay_disks(cluster, STALL).await;
        producer.base_sequence = 1;
        assert!(!is_acknowledged_at_once(&txn_record("writer", producer)).await);
        assert!(is_acknowledged_at_once(&record(1 << 40, 0, -1)).await);
    });
}

#[test]
fn election_after_a_leader_crash_waits_for_the_sync_of_the_only_copy() {
    let survives = |injected| {
        run(injected, async |cluster, [leader, _, behind]| {
            crash_while_unsynced(cluster, leader, behind, 4 * SECOND).await;
            recover(cluster).await == ALL
        })
    };
    assert_eq!([None, Some(InjectedBug::ReportBeforeSync)].map(survives), [true, false]);
}

#[test]
fn restarted_replica_does_not_elect_a_leader_without_the_other_copy() {
    for is_leader in [true, false] {
        let survives = |injected| {
            run(injected, async move |cluster, [leader, holder, behind]| {
                let (crashed, absent) = if is_leader { (leader, holder) } else { (holder, leader) };
                crash_while_unsynced(cluster, crashed, behind, STALL).await;
                cluster.apply(move |sim, machines| sim.pause(machines[absent])).await;
                cluster.start(crashed).await;
                sleep(RECOVERY).await;
                recover(cluster).await == ALL && reported_losses().is_empty()
            })
        };
        assert_eq!([None, Some(InjectedBug::RestartedReplicaTrusted)].map(survives), [true, false]);
    }
}

#[test]
fn timed_election_reports_its_loss_and_the_producer_continues() {
    run(None, async |cluster, [old, holder, behind]| {
        crash_while_unsynced(cluster, old, behind, STALL).await;
        cluster.power_cut(holder).await;
        cluster.start(old).await;
        sleep(2 * RECOVERY).await;
        let end = high_watermarks()[0];
        assert!((OLD..ALL).contains(&end), "{end}");
        assert_eq!(reported_losses(), [i64::from(end)]);
        // A later batch must not take the place of the oldest outstanding one.
        let mut client = client_for(leader());
        assert_eq!(produce(&mut client, ALL + 1).await, ErrorCode::NotLeaderOrFollower);
        while let code = produce(&mut client, ALL).await
            && code != ErrorCode::None
        {
            assert_eq!(code, ErrorCode::NotLeaderOrFollower);
            sleep(AT_ONCE).await;
        }
        assert_eq!(produce(&mut client, ALL + 1).await, ErrorCode::None);
        assert_eq!(produce(&mut client, ALL + 3).await, ErrorCode::OutOfOrderSequenceNumber);
        assert_eq!(recover(cluster).await, end + 2);
    });
}

#[test]
fn failed_sync_on_the_leader_loses_nothing() {
    run(None, async |cluster, [old, _, behind]| {
        set_links(cluster, old, behind, Link::Partitioned).await;
        produce_unsynced(cluster, -1, STALL).await;
        let fault = Fault { on: FaultOp::Sync, path: "/ring-".into(), errno: 5, after: 0, times: 1 };
        cluster.apply(move |sim, machines| sim.fail(machines[old], fault)).await;
        until(|| inspect::leader_of(TOPIC, 0) != Some(old)).await;
        // The election needs the other follower's report, and the old leader may be the controller.
        set_links(cluster, old, behind, Link::Healthy).await;
        until(|| inspect::leader_of(TOPIC, 0).is_some_and(|new| new != old)).await;
        cluster.power_cut(old).await;
        assert_eq!(recover(cluster).await, ALL);
    });
}

#[test]
fn clean_stops_lose_nothing_with_any_acks() {
    for (acks, count) in [(1, 1), (1, 3), (-1, 3)] {
        run(None, async move |cluster, nodes| {
            produce_unsynced(cluster, acks, STALL).await;
            cluster.stop_together(&nodes[..count]).await;
            assert_eq!(
                (recover(cluster).await, reported_losses()),
                (ALL, Vec::new()),
                "acks={acks}, {count} nodes"
            );
        });
    }
}

#[test]
fn leader_that_shrinks_the_isr_to_itself_stops_acknowledging_early() {
    let acknowledges_early = |injected| {
        run(injected, async |cluster, [leader, holder, behind]| {
            // The followers keep voting, but can no longer store records.
            produce_unsynced(cluster, -1, STALL).await;
            for node in [holder, behind] {
                let fault = Fault { on: FaultOp::Sync, path: "/ring-".into(), errno: 5, after: 0, times: 1 };
                cluster.apply(move |sim, machines| sim.fail(machines[node], fault)).await;
            }
            until(|| isr_size() == 1).await;
            sleep(SECOND).await;
            produce_all(ALL..ALL + 1).await;
            delay_disks(cluster, STALL).await;
            let is_early = is_acknowledged_at_once(&record(1, ALL + 1, -1)).await;
            for node in [leader, holder, behind] {
                cluster.power_cut(node).await;
            }
            assert!(recover(cluster).await > ALL);
            is_early
        })
    };
    assert_eq!([None, Some(InjectedBug::EarlyAckAlone)].map(acknowledges_early), [false, true]);
}

#[test]
fn follower_rejoins_while_early_acks_stay_ahead_of_every_sync() {
    run(None, async |cluster, [leader, follower, _]| {
        cluster.kill(follower).await;
        until(|| isr_size() == 2).await;
        cluster.start(follower).await;
        cluster.apply(|sim, machines| machines.iter().for_each(|it| sim.delay_syncs(*it, AT_ONCE / 2))).await;
        let (mut client, started) = (client_for(leader), reactor::now());
        for sequence in (OLD..).take_while(|_| isr_size() < 3) {
            assert_eq!(produce(&mut client, sequence).await, ErrorCode::None);
            assert!(started.elapsed() < RECOVERY, "the follower is still outside the ISR");
            sleep(AT_ONCE / 10).await;
        }
    });
}
