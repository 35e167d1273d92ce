//! Tests that replication continues in the same leader epoch when a leader or a follower moves to another shard.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::panic::catch_unwind;
use std::time::Duration;

use broker_config::ids::ShardId;
use broker_coordinator::limits::ISR_CHECK_INTERVAL;
use broker_node::start::simulated::{self, shards};
use broker_replication::limits::FENCED_FOLLOWER_TIMEOUT;
use futures_util::future::{join, join_all};
use reactor::injected_bugs::InjectedBug;
use reactor::sim::{Link, Simulation};
use reactor::{coverage, sleep};
use storage::limits::UNCOMMITTED_BATCHES_MAX;
use storage::types::LeaderEpoch;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::create_topics::{CreatableTopic, CreateTopicsRequest};
use wire::kafka::produce::ProduceRequest;

use super::super::faults::NodeOptions;
use super::super::test_cluster::until;
use super::lost_data::{ALL, OLD, high_watermarks, partition, produce_all};
use super::{
    ErrorCode, SECOND, SEED, TOPIC, TestCluster, address, client_for, create_named_topic, inspect, leader,
    produce, produce_request, reassign_request, record,
};
use crate::mover::{move_to_next_shard, shard_of};

const MILLISECOND: Duration = Duration::from_millis(1);
/// The steps of a move at which a fault can strike, by their coverage marks.
const STEPS: [&str; 3] = ["move committed", "partition released", "partition adopted"];

/// Runs `case` on three nodes, with a topic of one partition that has `replicas` replicas.
fn run<T: 'static>(
    injected: Option<InjectedBug>,
    replicas: i16,
    configs: &'static [(&str, &str)],
    case: impl AsyncFnOnce(&TestCluster) -> T + 'static,
) -> T {
    let prepare = |sim: &Simulation, options: &mut NodeOptions| {
        injected.inspect(|bug| sim.inject_bug(*bug));
        // With the simulator's small limit, one slow sync rejects a producer that is acknowledged early.
        sim.set_knob(&UNCOMMITTED_BATCHES_MAX, 4_096);
        options.settings = &[("min.insync.replicas", "1"), ("replica.lag.time.max.ms", "5000")];
    };
    TestCluster::run_prepared(SEED, 3, prepare, 600 * SECOND, async move |cluster| {
        create_named_topic(TOPIC, replicas, configs).await;
        case(&cluster).await
    })
}

fn followers() -> Vec<usize> {
    let (image, partition) = (inspect::newest_image().unwrap(), partition());
    let has_replica = |node| partition.replica_on(inspect::node_at(&image, address(node)).unwrap()).is_some();
    (0..3).filter(|node| *node != leader() && has_replica(*node)).collect()
}

/// Returns the leader epoch and the ISR version.
fn versions() -> (LeaderEpoch, u32) {
    (partition().leader_epoch, partition().isr_version)
}

/// Moves the replicas on `nodes` at the same time.
async fn move_replicas(nodes: &[usize]) {
    join_all(nodes.iter().map(|node| move_to_next_shard(address(*node), TOPIC, 0))).await;
}

async fn wait_for_step(step: &'static str) {
    let count = || coverage::counts().get(step).copied();
    let before = count();
    while count() == before {
        sleep(MILLISECOND / 50).await;
    }
}

async fn wait_until_healthy() {
    let is_preferred = || partition().leader == Some(partition().replicas[0].log);
    until(|| inspect::newest_image().is_some_and(|image| inspect::is_healthy(&image, 3)) && is_preferred())
        .await;
    sleep(SECOND).await;
}

/// Produces with `acks=all` for as long as `work` runs, without retries. Returns the next sequence number and the
/// longest latency.
async fn produce_during(mut sequence: i32, work: impl Future<Output = ()>) -> (i32, Duration) {
    let (mut client, is_done, mut longest) = (client_for(leader()), Cell::new(false), Duration::ZERO);
    let load = async {
        while !is_done.get() {
            let started = reactor::now();
            assert_eq!(produce(&mut client, sequence).await, ErrorCode::None, "record {sequence}");
            (sequence, longest) = (sequence + 1, longest.max(started.elapsed()));
        }
    };
    let operator = async {
        work.await;
        is_done.set(true);
    };
    Box::pin(join(load, operator)).await;
    (sequence, longest)
}

/// Like [`produce_during`], but repeats each record until some leader has acknowledged it.
async fn produce_despite(mut sequence: i32, acks: i16, faults: impl Future<Output = ()>) -> i32 {
    let is_done = Cell::new(false);
    let load = async {
        while !is_done.get() {
            let mut client = client_for(inspect::leader_of(TOPIC, 0).unwrap_or(0));
            while !is_done.get()
                && let Ok(Ok(response)) =
                    reactor::timeout(SECOND, Box::pin(client.call(12, &record(1, sequence, acks)))).await
                && response.responses[0].partition_responses[0].error_code == 0
            {
                sequence += 1;
                sleep(MILLISECOND).await;
            }
            sleep(20 * MILLISECOND).await;
        }
    };
    let injector = async {
        faults.await;
        is_done.set(true);
    };
    Box::pin(join(load, injector)).await;
    // This fills in a record whose result is unknown, and fails if an acknowledged one is missing.
    assert_eq!(produce(&mut client_for(leader()), sequence).await, ErrorCode::None, "record {sequence}");
    sequence + 1
}

/// Moves the replicas that `nodes` selects under load, and checks that only a short pause is visible.
fn assert_moves_are_invisible(nodes: fn() -> Vec<usize>) {
    for (replicas, configs) in [(2, &[][..]), (3, &[]), (2, &[("durability", "async")])] {
        run(None, replicas, configs, async move |_| {
            let before = versions();
            let work = async {
                for _ in 0..6 {
                    sleep(20 * MILLISECOND).await;
                    move_replicas(&nodes()).await;
                }
            };
            let (end, longest) = produce_during(0, work).await;
            // A session that backs off waits at least this long.
            assert!(longest < ISR_CHECK_INTERVAL, "{longest:?} with {replicas} replicas");
            sleep(10 * SECOND).await;
            assert_eq!((versions(), high_watermarks()), (before, vec![end; replicas as usize]));
        });
    }
}

#[test]
fn leader_moves_without_errors_or_backoff() {
    assert_moves_are_invisible(|| vec![leader()]);
}

#[test]
fn followers_move_without_errors_or_backoff() {
    assert_moves_are_invisible(followers);
}

#[test]
fn leader_and_followers_move_together_without_errors_or_backoff() {
    assert_moves_are_invisible(|| [vec![leader()], followers()].concat());
}

/// The partition's batches queue on its shard, behind those of another topic that wait for a slow disk.
#[test]
fn batches_in_flight_are_staged_before_the_handover() {
    let errors = |injected, shard| {
        run(injected, 1, &[], async move |cluster| {
            let (node, mut client, mut errors) = (leader(), client_for(leader()), BTreeSet::new());
            let topic = CreatableTopic {
                name: "other".into(),
                num_partitions: 6,
                replication_factor: 1,
                ..Default::default()
            };
            let create = CreateTopicsRequest { topics: vec![topic], timeout_ms: 5_000, ..Default::default() };
            assert_eq!(client.call(7, &create).await.unwrap().topics[0].error_code, 0);
            sleep(SECOND).await;
            let request = |topic, index, bytes| {
                let (mut batch, timestamp) = (BatchBuilder::new(Codec::None), reactor::wall_clock_ms());
                batch.push(&NewRecord { timestamp, value: Some(&vec![0; bytes]), ..NewRecord::default() });
                produce_request(topic, index, batch, -1)
            };
            let is_neighbor = |index: &i32| shard_of(address(node), "other", *index) == Some(ShardId(shard));
            let requests =
                [request("other", (0..6).find(is_neighbor).unwrap(), 80_000), request(TOPIC, 0, 1)];
            cluster.apply(move |sim, machines| sim.delay_syncs(machines[node], 50 * MILLISECOND)).await;
            let is_done = Cell::new(false);
            let load = async {
                while !is_done.get() {
                    let mut in_flight = Vec::new();
                    for request in requests.iter().cycle().take(90) {
                        in_flight.push(client.send(12, request).await.unwrap());
                    }
                    for id in in_flight {
                        let response = client.receive::<ProduceRequest>(12, id).await.unwrap();
                        errors.insert(response.responses[0].partition_responses[0].error_code);
                    }
                }
            };
            let operator = async {
                for _ in 0..6 {
                    move_replicas(&[node]).await;
                }
                is_done.set(true);
            };
            Box::pin(join(load, operator)).await;
            errors.into_iter().filter(|code| *code != 0).collect::<Vec<_>>()
        })
    };
    // One of the shards is not that of the connection.
    assert_eq!([0, 1].map(|shard| errors(None, shard)), [[0; 0]; 2]);
    assert!([0, 1].into_iter().any(|shard| !errors(Some(InjectedBug::MoveSkipsBarrier), shard).is_empty()));
}

#[test]
fn share_of_the_background_rates_follows_a_moved_partition() {
    run(None, 3, &[], async |_| {
        produce_all(0..ALL).await;
        let log = partition().leader.unwrap();
        for _ in 0..2 {
            move_replicas(&[leader()]).await;
            sleep(40 * SECOND).await;
            let holder = simulated::contexts().into_iter().find(|it| it.shard.store.log(log).is_some());
            assert!(holder.unwrap().moves.stored_share.get().unwrap() > 0.9);
        }
    });
}

#[test]
fn follower_stays_in_the_isr_after_its_move() {
    let isr_changes = |injected| {
        run(injected, 3, &[], async |_| {
            let before = versions().1;
            move_replicas(&followers()[..1]).await;
            produce_all(0..ALL).await;
            sleep(10 * SECOND).await;
            versions().1 - before
        })
    };
    assert_eq!([None, Some(InjectedBug::MovedFollowerKeepsStream)].map(isr_changes), [0, 1]);
}

#[test]
fn session_waits_for_a_slow_adoption_instead_of_failing() {
    run(None, 2, &[], async |cluster| {
        produce_all(0..OLD).await;
        let follower = followers()[0];
        let reopenings =
            || shards().iter().map(|shard| shard.metrics.replication_reopenings.get()).sum::<u64>();
        let before = reopenings();
        cluster.apply(move |sim, machines| sim.delay_syncs(machines[follower], 60 * MILLISECOND)).await;
        move_replicas(&[follower]).await;
        produce_all(OLD..ALL).await;
        assert_eq!((reopenings(), high_watermarks()), (before, vec![ALL; 2]));
    });
}

/// Each move would otherwise restart the time after which the leader gives up on the follower.
#[test]
fn frequent_moves_do_not_hide_a_dead_follower() {
    run(None, 3, &[], async |cluster| {
        cluster.kill(followers()[0]).await;
        let killed_at = reactor::now();
        while partition().replicas.iter().all(|replica| replica.in_sync) {
            assert!(killed_at.elapsed() < 10 * SECOND);
            move_replicas(&[leader()]).await;
            sleep(SECOND / 4).await;
        }
    });
}

/// No shard holds the leader at that time.
#[test]
fn leader_resigns_if_its_disk_hangs_during_the_release() {
    run(None, 3, &[], async |cluster| {
        produce_all(0..OLD).await;
        let (old, moved) = (leader(), [leader()]);
        let hang = async {
            wait_for_step("move committed").await;
            cluster.apply(move |sim, machines| sim.delay_syncs(machines[old], 20 * SECOND)).await;
        };
        let _ = Box::pin(join(hang, reactor::timeout(SECOND, move_replicas(&moved)))).await;
        sleep(8 * SECOND).await;
        assert_eq!(inspect::replicas(TOPIC).len(), 2);
        assert_ne!(leader(), old);
        produce_all(OLD..ALL).await;
        cluster.apply(move |sim, machines| sim.delay_syncs(machines[old], Duration::ZERO)).await;
        sleep(60 * SECOND).await;
        assert_eq!(high_watermarks(), [ALL; 3]);
    });
}

/// The leader asks for the removal of a fenced follower while slow links delay the commit of its own move.
#[test]
fn pending_isr_change_moves_with_the_leader() {
    let case = |injected, lead: Duration| {
        run(injected, 3, &[], async move |cluster| {
            let (leading, stopped) = (leader(), followers()[0]);
            // This connects both shards to the followers.
            move_replicas(&[leading]).await;
            cluster.kill(stopped).await;
            until(|| inspect::newest_image().unwrap().nodes().any(|node| node.is_fenced)).await;
            let (epoch, isr_version) = versions();
            sleep(FENCED_FOLLOWER_TIMEOUT.saturating_sub(lead)).await;
            let (slow, other) = (Link::Slow(150 * MILLISECOND), 3 - leading - stopped);
            cluster.apply(move |sim, machines| sim.set_links(machines[leading], machines[other], slow)).await;
            move_replicas(&[leading]).await;
            sleep(5 * SECOND).await;
            assert_eq!(versions(), (epoch, isr_version + 1));
            produce_all(0..OLD).await;
        });
    };
    let leads = [100, 200].map(Duration::from_millis);
    for lead in leads {
        case(None, lead);
    }
    let is_detected = |lead| catch_unwind(|| case(Some(InjectedBug::MoveForgetsIsrChange), lead)).is_err();
    assert!(leads.into_iter().any(is_detected));
}

/// The follower has lost records, and moves before its leader can reach it. The third node is the controller.
#[test]
fn restarted_follower_stays_unconfirmed_after_its_move() {
    let committed = |injected| {
        run(injected, 2, &[("min.insync.replicas", "2")], async |cluster| {
            let controller = simulated::controller().unwrap().0;
            let others = (1..=3).filter(|node| *node != controller).collect();
            client_for(0).call(0, &reassign_request(others)).await.unwrap();
            sleep(10 * SECOND).await;
            let (intact, restored) = (leader(), followers()[0]);
            produce_all(0..OLD).await;
            let snapshot = cluster.snapshot(restored).await;
            produce_all(OLD..ALL).await;
            cluster.kill(restored).await;
            cluster.restore(restored, snapshot).await;
            let set_link = |link| {
                cluster.apply(move |sim, machines| sim.set_links(machines[intact], machines[restored], link))
            };
            set_link(Link::Partitioned).await;
            cluster.start(restored).await;
            sleep(5 * SECOND).await;
            move_replicas(&[restored]).await;
            cluster.power_cut(intact).await;
            sleep(10 * SECOND).await;
            set_link(Link::Healthy).await;
            cluster.start(intact).await;
            sleep(10 * SECOND).await;
            high_watermarks()
        })
    };
    assert_eq!([None, Some(InjectedBug::MoveConfirmsReplica)].map(committed), [[ALL; 2], [OLD; 2]]);
}

/// Ends the leader's process at each step of a move of the leader or of a follower, and checks that no acknowledged
/// record is lost. `end_process` gets the leader's node.
fn assert_moves_survive(acks: i16, end_process: impl AsyncFn(&TestCluster, usize) + Copy + 'static) {
    for (replicas, moves_leader) in [(2, true), (2, false), (3, true), (3, false)] {
        run(None, replicas, &[], async move |cluster| {
            let mut end = 0;
            for step in STEPS {
                let (old, epoch) = (leader(), versions().0);
                let moved = [if moves_leader { old } else { followers()[0] }];
                let faults = async {
                    sleep(20 * MILLISECOND).await;
                    let fault = async {
                        wait_for_step(step).await;
                        end_process(cluster, old).await;
                    };
                    let _ = Box::pin(join(fault, reactor::timeout(2 * SECOND, move_replicas(&moved)))).await;
                    until(|| inspect::leader_of(TOPIC, 0).is_some_and(|new| new != old)).await;
                    cluster.start(old).await;
                    sleep(SECOND).await;
                    wait_until_healthy().await;
                };
                end = produce_despite(end, acks, faults).await;
                sleep(SECOND).await;
                assert!(versions().0 > epoch);
                assert_eq!(high_watermarks(), vec![end; replicas as usize], "{step}, {moved:?}");
            }
        });
    }
}

#[test]
fn election_after_a_crash_during_a_move_loses_no_record() {
    assert_moves_survive(-1, async |cluster, node| cluster.power_cut(node).await);
}

/// With `acks=1`, only the handover of the leadership keeps the newest records.
#[test]
fn shutdown_during_a_move_loses_no_record() {
    assert_moves_survive(1, async |cluster, node| cluster.stop(node).await);
}
