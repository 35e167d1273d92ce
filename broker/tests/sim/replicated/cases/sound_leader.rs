//! What `acks=1` has left on a sound leader stays, whatever becomes of a follower that it needs.

use std::time::Duration;

use broker::start::simulated::shards;
use reactor::planted::Planted;
use reactor::sleep;

use super::slow_follower::delay_disk;
use super::{ErrorCode, SECOND, Stage, address, inside, leader, move_to, play, produce, record, send, to};

/// Two replicas, both needed. The trouble gets leader and follower; then records are written, and the follower is started if it is down.
fn keeps_all(
    planted: Option<Planted>,
    records: i32,
    trouble: impl AsyncFnOnce(&Stage, [usize; 2]) + 'static,
) -> bool {
    play(planted, &[("min.insync.replicas", "2")], async move |stage| {
        let pair = [leader(), (leader() + 1) % 3];
        let id = |node| inside::node_at(&inside::newest().unwrap(), address(node)).unwrap().0;
        to(0).ask(0, &move_to(pair.map(id).into())).await.unwrap();
        sleep(20 * SECOND).await;
        assert_eq!(produce(&mut to(pair[0]), 0).await, ErrorCode::None);
        trouble(&stage, pair).await;
        let mut client = to(leader());
        for _ in 0..records {
            assert_eq!(send(&mut client, &record((-1, -1), 1)).await, ErrorCode::None);
            sleep(SECOND / 2).await;
            delay_disk(&stage, pair[1], Duration::ZERO).await;
        }
        stage.start(pair[1]).await;
        sleep(15 * SECOND).await;
        shards()
            .iter()
            .flat_map(|shard| shard.partitions())
            .any(|each| each.high_watermark() > i64::from(records))
    })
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
