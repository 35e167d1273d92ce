//! What `acks=1` has left on a sound leader stays, whatever becomes of a follower that it needs.

use std::time::Duration;

use broker::limits::EXCUSED_MAX;
use broker::start::simulated::shards;
use futures_util::future::join;
use reactor::planted::Planted;
use reactor::sleep;

use super::slow_follower::delay_disk;
use super::{
    BatchBuilder, Codec, ErrorCode, Link, NewRecord, ProduceRequest, SECOND, Stage, TOPIC, address, inside,
    leader, move_to, play, produce, produce_request, record, send, to,
};

/// Moves the partition to two nodes and commits a record. Leader and follower.
async fn on_two() -> [usize; 2] {
    let pair = [leader(), (leader() + 1) % 3];
    let id = |node| inside::node_at(&inside::newest().unwrap(), address(node)).unwrap().0;
    to(0).ask(0, &move_to(pair.map(id).into())).await.unwrap();
    sleep(20 * SECOND).await;
    assert_eq!(produce(&mut to(pair[0]), 0).await, ErrorCode::None);
    pair
}

/// Two replicas, both needed. The trouble gets leader and follower; then records are written, and the follower is started if it is down.
fn keeps_all(
    planted: Option<Planted>,
    records: i32,
    trouble: impl AsyncFnOnce(&Stage, [usize; 2]) + 'static,
) -> bool {
    play(planted, &[("min.insync.replicas", "2")], async move |stage| {
        let pair = on_two().await;
        trouble(&stage, pair).await;
        survive(&stage, records, pair[1], pair[1]).await
    })
}

/// Whether so many records, two a second, are taken and kept. The first meets the stall of one node; after the last another is started.
async fn survive(stage: &Stage, records: i32, stalled: usize, down: usize) -> bool {
    let mut client = to(leader());
    for _ in 0..records {
        if send(&mut client, &record((-1, -1), 1)).await != ErrorCode::None {
            return false;
        }
        sleep(SECOND / 2).await;
        delay_disk(stage, stalled, Duration::ZERO).await;
    }
    stage.start(down).await;
    sleep(15 * SECOND).await;
    are_committed(records)
}

/// So many behind the first.
fn are_committed(records: i32) -> bool {
    shards()
        .iter()
        .flat_map(|shard| shard.partitions())
        .any(|each| each.high_watermark() > i64::from(records))
}

#[test]
fn when_its_disk_stalls() {
    let keeps = |planted| {
        keeps_all(planted, 9, async |stage, [_, follower]| delay_disk(stage, follower, 6 * SECOND).await)
    };
    assert_eq!([None, Some(Planted::GivesWayToStalled)].map(keeps), [true, false]);
}

#[test]
fn when_it_is_restarted() {
    let keeps = |planted| keeps_all(planted, 24, async |stage, [_, follower]| stage.stop(follower).await);
    assert_eq!([None, Some(Planted::GivesWayToReturned)].map(keeps), [true, false]);
}

#[test]
fn when_it_has_led_until_its_disk_stalled() {
    let keeps = |planted| {
        keeps_all(planted, 6, async |stage, [old, _]| {
            delay_disk(stage, old, SECOND * 23 / 2).await;
            to(old).send(12, &record((2, 0), 1)).await.unwrap();
            sleep(SECOND / 2).await;
            delay_disk(stage, old, Duration::ZERO).await;
            sleep(6 * SECOND).await;
            assert_ne!(leader(), old);
        })
    };
    assert_eq!([None, Some(Planted::GivesWayToStalled)].map(keeps), [true, false]);
}

#[test]
fn when_its_disk_stalls_and_a_third_replica_comes_back() {
    let keeps = |planted| {
        play(planted, &[("min.insync.replicas", "2")], async |stage| {
            let [stalled, down] = [1, 2].map(|step| (leader() + step) % 3);
            assert_eq!(produce(&mut to(leader()), 0).await, ErrorCode::None);
            stage.stop(down).await;
            sleep(4 * SECOND).await;
            delay_disk(&stage, stalled, 15 * SECOND).await;
            survive(&stage, 24, stalled, down).await
        })
    };
    assert_eq!([None, Some(Planted::GivesWayToStalled)].map(keeps), [true, false]);
}

#[test]
fn when_it_is_restarted_and_the_leaders_disk_is_full() {
    let keeps = |planted| {
        play(planted, &[("min.insync.replicas", "2")], async |stage| {
            let [own, follower] = on_two().await;
            stage.stop(follower).await;
            stage
                .act(move |sim, machines| {
                    sim.set_capacity(machines[own], sim.used(machines[own]) + (4 << 20));
                })
                .await;
            let (mut client, mut taken) = (to(own), 0);
            while send(&mut client, &large()).await == ErrorCode::None {
                taken += 1;
            }
            assert!(shards().iter().any(|shard| shard.store.is_full()));
            stage.start(follower).await;
            sleep(15 * SECOND).await;
            are_committed(taken)
        })
    };
    assert_eq!([None, Some(Planted::FullLeavesUnfed)].map(keeps), [true, false]);
}

#[test]
fn when_the_leader_stops_before_it_is_at_the_mark() {
    let keeps = |planted| {
        play(planted, &[("min.insync.replicas", "2")], async |stage| {
            let [own, follower] = on_two().await;
            stage.stop(follower).await;
            for at in 0..24 {
                if at == 20 {
                    stage.stop(own).await;
                    stage.start(own).await;
                    sleep(10 * SECOND).await;
                }
                assert_eq!(send(&mut to(own), &large()).await, ErrorCode::None);
            }
            stage
                .act(move |sim, machines| {
                    sim.set_link(machines[own], machines[follower], Link::Thin(500_000));
                })
                .await;
            stage.start(follower).await;
            sleep(2 * SECOND).await;
            stage.stop(own).await;
            sleep(3 * SECOND).await;
            stage.start(own).await;
            sleep(15 * SECOND).await;
            are_committed(24)
        })
    };
    assert_eq!([None, Some(Planted::StopsBeforeMark)].map(keeps), [true, false]);
}

#[test]
fn when_the_leader_stops_under_load_while_it_is_seconds_behind() {
    let keeps = |planted| {
        play(planted, &[("min.insync.replicas", "2")], async |stage| {
            let [own, follower] = on_two().await;
            stage
                .act(move |sim, machines| {
                    sim.set_link(machines[own], machines[follower], Link::Thin(500_000));
                })
                .await;
            for _ in 0..20 {
                assert_eq!(send(&mut to(own), &large()).await, ErrorCode::None);
            }
            let write = async {
                let (mut client, mut taken) = (to(own), 20);
                sleep(SECOND / 4).await;
                while let Ok(told) = client.ask(12, &large()).await {
                    taken += i32::from(told.responses[0].partition_responses[0].error_code == 0);
                    sleep(SECOND / 1_000).await;
                }
                taken
            };
            let (taken, ()) = join(write, stage.stop(own)).await;
            sleep(3 * SECOND).await;
            stage.start(own).await;
            sleep(15 * SECOND).await;
            taken == 20 && are_committed(taken)
        })
    };
    assert_eq!([None, Some(Planted::StoppingTakesAgain)].map(keeps), [true, false]);
}

#[test]
fn but_not_for_ever_when_the_leaders_link_passes_only_small_packets() {
    let gives_way = |planted| {
        play(planted, &[("min.insync.replicas", "2")], async |stage| {
            let [own, member, down] = [0, 1, 2].map(|step| (leader() + step) % 3);
            stage.stop(down).await;
            sleep(15 * SECOND).await;
            for other in [member, down] {
                stage
                    .act(move |sim, machines| {
                        sim.set_link(machines[own], machines[other], Link::Narrow(4_000));
                    })
                    .await;
            }
            assert_eq!(send(&mut to(own), &large()).await, ErrorCode::None);
            stage.start(down).await;
            sleep(EXCUSED_MAX + 20 * SECOND).await;
            produce(&mut to(leader()), 0).await == ErrorCode::None
        })
    };
    assert_eq!([None, Some(Planted::ExcusedForGood)].map(gives_way), [true, false]);
}

#[test]
fn nor_when_the_leader_cannot_read_it() {
    let gives_way = |planted| {
        play(planted, &[("min.insync.replicas", "2")], async |stage| {
            let [own, follower] = on_two().await;
            stage
                .act(move |sim, machines| {
                    sim.set_link(machines[own], machines[follower], Link::Thin(500_000));
                })
                .await;
            for _ in 0..150 {
                assert_eq!(send(&mut to(own), &large()).await, ErrorCode::None);
            }
            delay_disk(&stage, own, 100 * SECOND).await;
            sleep(EXCUSED_MAX).await;
            assert_eq!(leader(), own);
            sleep(25 * SECOND).await;
            leader() == follower
        })
    };
    assert_eq!([None, Some(Planted::HungReadGetsOn)].map(gives_way), [true, false]);
}

fn large() -> ProduceRequest {
    let mut batch = BatchBuilder::new(Codec::None);
    let value = vec![0; 1 << 16];
    batch.push(&NewRecord {
        timestamp: reactor::wall_clock_ms(),
        value: Some(&value),
        ..NewRecord::default()
    });
    produce_request((TOPIC, 0), batch, 1)
}
