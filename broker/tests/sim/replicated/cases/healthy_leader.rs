//! Tests that records written with `acks=1` to a healthy leader survive, whatever happens to a follower that
//! the leader needs.

use std::rc::Rc;
use std::time::Duration;

use broker_node::start::simulated::shards;
use broker_replication::limits::FOLLOWER_STARTUP_GRACE_PERIOD;
use broker_shard::limits::APPEND_PAUSE_MAX;
use broker_shard::partition::{Partition, Role};
use futures_util::future::join;
use reactor::injected_bugs::InjectedBug;
use reactor::sleep;

use super::async_replication::move_leader;
use super::slow_follower::delay_disk;
use super::{
    BatchBuilder, Codec, ErrorCode, Link, NewRecord, ProduceRequest, SECOND, TOPIC, TestCluster, address,
    client_for, inspect, leader, produce, produce_request, reassign_request, record, run_case, send,
};

/// Reassigns the partition to two nodes and commits one record. Returns `[leader, follower]`.
async fn reassign_to_two() -> [usize; 2] {
    let pair = [leader(), (leader() + 1) % 3];
    let id = |node| inspect::node_at(&inspect::newest_image().unwrap(), address(node)).unwrap().0;
    client_for(0).call(0, &reassign_request(pair.map(id).into())).await.unwrap();
    sleep(20 * SECOND).await;
    assert_eq!(produce(&mut client_for(pair[0]), 0).await, ErrorCode::None);
    pair
}

/// Runs a case with two replicas and `min.insync.replicas=2`. Calls `fault` with the leader and follower,
/// produces `records` records, and restarts the follower if it is down. Returns whether all records survive.
fn records_survive_fault(
    injected: Option<InjectedBug>,
    records: i32,
    fault: impl AsyncFnOnce(&TestCluster, [usize; 2]) + 'static,
) -> bool {
    run_case(injected, &[("min.insync.replicas", "2")], async move |cluster| {
        let pair = reassign_to_two().await;
        fault(&cluster, pair).await;
        produce_and_verify(&cluster, records, pair[1], pair[1]).await
    })
}

/// Produces `records` records at two per second, and returns whether all are accepted and eventually
/// committed. Only the first record hits the disk stall on `stalled`. Node `down` is started after the last.
async fn produce_and_verify(cluster: &TestCluster, records: i32, stalled: usize, down: usize) -> bool {
    let mut client = client_for(leader());
    for _ in 0..records {
        if send(&mut client, &record(-1, -1, 1)).await != ErrorCode::None {
            return false;
        }
        sleep(SECOND / 2).await;
        delay_disk(cluster, stalled, Duration::ZERO).await;
    }
    cluster.start(down).await;
    sleep(15 * SECOND).await;
    are_committed(records)
}

/// Returns whether `records` records after the initial one are committed.
fn are_committed(records: i32) -> bool {
    shards()
        .iter()
        .flat_map(|shard| shard.partitions())
        .any(|partition| partition.high_watermark() > i64::from(records))
}

#[test]
fn records_survive_follower_disk_stall() {
    let keeps_records = |injected| {
        records_survive_fault(injected, 9, async |cluster, [_, follower]| {
            delay_disk(cluster, follower, 6 * SECOND).await;
        })
    };
    assert_eq!([None, Some(InjectedBug::ResignsToStalledFollower)].map(keeps_records), [true, false]);
}

#[test]
fn records_survive_follower_restart() {
    let keeps_records = |injected| {
        records_survive_fault(injected, 24, async |cluster, [_, follower]| {
            cluster.trust_restarted_replicas().await;
            cluster.stop(follower).await;
        })
    };
    assert_eq!([None, Some(InjectedBug::ResignsToReturnedFollower)].map(keeps_records), [true, false]);
}

#[test]
fn records_survive_disk_stall_of_former_leader() {
    let keeps_records = |injected| {
        records_survive_fault(injected, 6, async |cluster, [old, _]| {
            delay_disk(cluster, old, SECOND * 23 / 2).await;
            client_for(old).send(12, &record(2, 0, 1)).await.unwrap();
            sleep(SECOND / 2).await;
            delay_disk(cluster, old, Duration::ZERO).await;
            sleep(6 * SECOND).await;
            assert_ne!(leader(), old);
        })
    };
    assert_eq!([None, Some(InjectedBug::ResignsToStalledFollower)].map(keeps_records), [true, false]);
}

#[test]
fn records_survive_follower_disk_stall_while_third_replica_returns() {
    let keeps_records = |injected| {
        run_case(injected, &[("min.insync.replicas", "2")], async |cluster| {
            let [stalled, down] = [1, 2].map(|step| (leader() + step) % 3);
            assert_eq!(produce(&mut client_for(leader()), 0).await, ErrorCode::None);
            cluster.stop(down).await;
            sleep(4 * SECOND).await;
            delay_disk(&cluster, stalled, 15 * SECOND).await;
            produce_and_verify(&cluster, 24, stalled, down).await
        })
    };
    assert_eq!([None, Some(InjectedBug::ResignsToStalledFollower)].map(keeps_records), [true, false]);
}

#[test]
fn records_survive_follower_restart_with_full_leader_disk() {
    let keeps_records = |injected| {
        run_case(injected, &[("min.insync.replicas", "2")], async |cluster| {
            let [leader_node, follower] = reassign_to_two().await;
            cluster.trust_restarted_replicas().await;
            cluster.stop(follower).await;
            cluster
                .apply(move |sim, machines| {
                    sim.set_capacity(machines[leader_node], sim.used(machines[leader_node]) + (4 << 20));
                })
                .await;
            let (mut client, mut accepted) = (client_for(leader_node), 0);
            while send(&mut client, &large_request()).await == ErrorCode::None {
                accepted += 1;
            }
            assert!(shards().iter().any(|shard| shard.store.is_full()));
            cluster.start(follower).await;
            sleep(15 * SECOND).await;
            are_committed(accepted)
        })
    };
    assert_eq!([None, Some(InjectedBug::FullLeaderResignsEarly)].map(keeps_records), [true, false]);
}

#[test]
fn records_survive_leader_stop_before_follower_reaches_epoch_start() {
    let keeps_records = |injected| {
        run_case(injected, &[("min.insync.replicas", "2")], async |cluster| {
            let [leader_node, follower] = reassign_to_two().await;
            cluster.trust_restarted_replicas().await;
            cluster.stop(follower).await;
            for at in 0..24 {
                if at == 20 {
                    cluster.stop(leader_node).await;
                    cluster.start(leader_node).await;
                    sleep(10 * SECOND).await;
                }
                assert_eq!(send(&mut client_for(leader_node), &large_request()).await, ErrorCode::None);
            }
            cluster
                .apply(move |sim, machines| {
                    sim.set_link(machines[leader_node], machines[follower], Link::Throttled(500_000));
                })
                .await;
            cluster.start(follower).await;
            sleep(2 * SECOND).await;
            cluster.stop(leader_node).await;
            sleep(3 * SECOND).await;
            cluster.start(leader_node).await;
            sleep(15 * SECOND).await;
            are_committed(24)
        })
    };
    assert_eq!([None, Some(InjectedBug::StopsBeforeEpochMarker)].map(keeps_records), [true, false]);
}

#[test]
fn records_survive_leader_stop_under_load_with_lagging_follower() {
    let keeps_records = |injected| {
        run_case(injected, &[("min.insync.replicas", "2")], async |cluster| {
            let [leader_node, follower] = reassign_to_two().await;
            cluster
                .apply(move |sim, machines| {
                    sim.set_link(machines[leader_node], machines[follower], Link::Throttled(500_000));
                })
                .await;
            for _ in 0..20 {
                assert_eq!(send(&mut client_for(leader_node), &large_request()).await, ErrorCode::None);
            }
            let write = async {
                let (mut client, mut accepted) = (client_for(leader_node), 20);
                sleep(SECOND / 4).await;
                while let Ok(response) = client.call(12, &large_request()).await {
                    accepted += i32::from(response.responses[0].partition_responses[0].error_code == 0);
                    sleep(SECOND / 1_000).await;
                }
                accepted
            };
            let (accepted, ()) = join(write, cluster.stop(leader_node)).await;
            sleep(3 * SECOND).await;
            cluster.start(leader_node).await;
            sleep(15 * SECOND).await;
            accepted == 20 && are_committed(accepted)
        })
    };
    assert_eq!([None, Some(InjectedBug::StoppingLeaderResumesAppends)].map(keeps_records), [true, false]);
}

#[test]
fn records_survive_leader_stop_while_both_followers_stall() {
    // In the second case, the leader has tried to step down before it is stopped.
    for stop_delay in [Duration::ZERO, 6 * SECOND] {
        run_case(None, &[], async move |cluster| {
            let old = leader();
            let followers = [1, 2].map(|step| (old + step) % 3);
            assert_eq!(produce(&mut client_for(old), 0).await, ErrorCode::None);
            cluster
                .apply(move |sim, machines| followers.iter().for_each(|it| sim.pause(machines[*it])))
                .await;
            let (mut client, mut accepted) = (client_for(old), 0);
            while accepted < 40 && send(&mut client, &large_request()).await == ErrorCode::None {
                accepted += 1;
            }
            assert!(accepted > 0);
            sleep(stop_delay).await;
            let resume = async {
                sleep(15 * SECOND).await;
                cluster
                    .apply(move |sim, machines| followers.iter().for_each(|it| sim.resume(machines[*it])))
                    .await;
            };
            join(cluster.stop(old), resume).await;
            sleep(5 * SECOND).await;
            assert!(are_committed(accepted), "with a stop after {stop_delay:?}");
        });
    }
}

/// Resuming would also resume the forwards and deliveries that the successor then repeats.
#[test]
fn leader_that_has_resigned_holds_appends_until_a_slow_controller_acts() {
    run_case(None, &[], async |cluster| {
        assert_eq!(produce(&mut client_for(leader()), 0).await, ErrorCode::None);
        sleep(SECOND).await;
        // A metadata change takes at least one round trip.
        let (node, slow) = (leader(), Link::Slow(SECOND * 7 / 20));
        for other in [1, 2].map(|step| (node + step) % 3) {
            cluster.apply(move |sim, machines| sim.set_links(machines[node], machines[other], slow)).await;
        }
        let observe = async {
            let is_leader = |replica: &Rc<Partition>| replica.leadership().role == Role::Leader;
            let old = inspect::replicas(TOPIC).into_iter().find(is_leader).unwrap();
            let mut paused_at = None;
            while is_leader(&old) {
                assert!(old.appends_paused() || paused_at.is_none(), "appends have resumed");
                paused_at = paused_at.or(old.appends_paused().then(reactor::now));
                sleep(SECOND / 100).await;
            }
            // The pause has outlasted the time that a follower gets to catch up.
            let (pause, limit) = (paused_at.unwrap().elapsed(), shards()[0].disk_timeout(APPEND_PAUSE_MAX));
            assert!(pause > limit + SECOND / 8, "{pause:?} with a limit of {limit:?}");
        };
        join(observe, move_leader(TOPIC)).await;
    });
}

/// The padded frames of the quorum connections pass, so only replication stalls and no node is fenced.
#[test]
fn leader_eventually_steps_down_if_link_drops_large_packets() {
    let steps_down = |injected| {
        run_case(injected, &[("min.insync.replicas", "2")], async |cluster| {
            let [leader_node, member, down] = [0, 1, 2].map(|step| (leader() + step) % 3);
            cluster.stop(down).await;
            sleep(15 * SECOND).await;
            for other in [member, down] {
                cluster
                    .apply(move |sim, machines| {
                        sim.set_link(machines[leader_node], machines[other], Link::MtuBlackHole(32_000));
                    })
                    .await;
            }
            assert_eq!(send(&mut client_for(leader_node), &large_request()).await, ErrorCode::None);
            cluster.start(down).await;
            sleep(FOLLOWER_STARTUP_GRACE_PERIOD + 20 * SECOND).await;
            produce(&mut client_for(leader()), 0).await == ErrorCode::None
        })
    };
    assert_eq!([None, Some(InjectedBug::BlamesFollowersForever)].map(steps_down), [true, false]);
}

#[test]
fn leader_eventually_steps_down_if_its_reads_hang() {
    let steps_down = |injected| {
        run_case(injected, &[("min.insync.replicas", "2")], async |cluster| {
            let [leader_node, follower] = reassign_to_two().await;
            cluster
                .apply(move |sim, machines| {
                    sim.set_link(machines[leader_node], machines[follower], Link::Throttled(500_000));
                })
                .await;
            for _ in 0..150 {
                assert_eq!(send(&mut client_for(leader_node), &large_request()).await, ErrorCode::None);
            }
            delay_disk(&cluster, leader_node, 100 * SECOND).await;
            sleep(FOLLOWER_STARTUP_GRACE_PERIOD).await;
            assert_eq!(leader(), leader_node);
            sleep(25 * SECOND).await;
            leader() == follower
        })
    };
    assert_eq!([None, Some(InjectedBug::HungReadCountsAsProgress)].map(steps_down), [true, false]);
}

fn large_request() -> ProduceRequest {
    let mut batch = BatchBuilder::new(Codec::None);
    let value = vec![0; 1 << 16];
    batch.push(&NewRecord {
        timestamp: reactor::wall_clock_ms(),
        value: Some(&value),
        ..NewRecord::default()
    });
    produce_request(TOPIC, 0, batch, 1)
}
