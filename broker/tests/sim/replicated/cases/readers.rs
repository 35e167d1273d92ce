//! Tests that readers find every acknowledged record, and that a fault which stops writers does not stop
//! them.

use std::cell::Cell;
use std::time::Duration;

use broker_shard::limits::VISIBILITY_TIMEOUT;
use futures_util::future::join;
use reactor::sleep;
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::kafka::record_batch::Batches;

use super::super::test_cluster::until;
use super::async_durability::{
    ALL, AT_ONCE, OLD, RECOVERY, STALL, latest_offset, produce_unsynced, recover, run, run_with,
};
use super::lost_data::produce_all;
use super::{ErrorCode, SECOND, TOPIC, TestCluster, client_for, inspect, leader, produce, reassign_request};
use crate::client::Client;
use crate::workload::consumer::concat_records;

const ASYNC_ON_ALL: &[(&str, &str)] = &[("durability", "async"), ("min.insync.replicas", "3")];
const FSYNC_ON_ALL: &[(&str, &str)] = &[("min.insync.replicas", "3")];
const HUNG: Duration = Duration::from_secs(60);
const SYNC: Duration = Duration::from_millis(20);
const WHOLE_LOG: i32 = 1 << 20;

/// Fetches with a short wait. Returns the offset after the records, and the high watermark.
async fn fetch(client: &mut Client, offset: i32, partition_max_bytes: i32) -> (i32, i32) {
    let partitions =
        vec![FetchPartition { fetch_offset: offset.into(), partition_max_bytes, ..Default::default() }];
    let topics = vec![FetchTopic { topic: TOPIC.into(), partitions, ..Default::default() }];
    let request =
        FetchRequest { max_wait_ms: 5, min_bytes: 1, max_bytes: WHOLE_LOG, topics, ..Default::default() };
    let response = client.call(12, &request).await.unwrap();
    let data = &response.responses[0].partitions[0];
    assert_eq!((data.error_code, data.last_stable_offset), (0, data.high_watermark));
    let last = Batches::new(concat_records(&data.records)).map_while(Result::ok).last();
    (last.map_or(offset, |batch| batch.header.next_offset() as i32), data.high_watermark as i32)
}

/// Fetches until a response says that there is nothing more, and returns that end.
async fn read_to_end(client: &mut Client, mut offset: i32) -> i32 {
    loop {
        let (next, high_watermark) = fetch(client, offset, WHOLE_LOG).await;
        if next == high_watermark {
            return next;
        }
        offset = next;
    }
}

/// Checks that the leader reports `end` and serves the records before it, without a wait.
async fn assert_readable(end: i32) {
    let started = reactor::now();
    assert_eq!(latest_offset(leader()).await, Ok(end));
    assert_eq!(read_to_end(&mut client_for(leader()), 0).await, end);
    assert!(started.elapsed() < 2 * AT_ONCE, "{:?}", started.elapsed());
}

async fn delay_syncs(cluster: &TestCluster) {
    cluster.apply(|sim, machines| machines.iter().for_each(|it| sim.delay_syncs(*it, SYNC))).await;
}

async fn await_successor_of(old: usize) {
    until(|| inspect::leader_of(TOPIC, 0).is_some_and(|new| new != old)).await;
    sleep(SECOND).await;
}

#[test]
fn only_a_fetch_that_continues_a_backlog_returns_before_acknowledged_records_are_visible() {
    run(None, async |cluster, [leader, ..]| {
        let [mut behind, mut near, mut at_end, mut new] = [leader; 4].map(client_for);
        for client in [&mut behind, &mut near, &mut at_end] {
            assert_eq!(fetch(client, 0, 1).await, (1, OLD));
        }
        produce_unsynced(cluster, -1, STALL).await;
        assert_eq!(fetch(&mut behind, 0, 1).await, (1, OLD));
        let continued = join(read_to_end(&mut near, 1), read_to_end(&mut at_end, OLD));
        assert_eq!(join(continued, fetch(&mut new, 0, 1)).await, ((ALL, ALL), (1, ALL)));
    });
}

/// The connections reach both shards, so some of them reuse a subscription.
#[test]
fn tailing_consumer_finds_every_acknowledged_record() {
    run(None, async |cluster, [leader, ..]| {
        let (mut producer, mut consumers) = (client_for(leader), [leader; 6].map(client_for));
        let mut end = OLD;
        delay_syncs(cluster).await;
        for consumer in &mut consumers {
            for _ in 0..3 {
                // A fetch that has found records keeps its subscription.
                assert_eq!(fetch(consumer, end - 1, WHOLE_LOG).await, (end, end));
                for _ in 0..2 {
                    assert_eq!(produce(&mut producer, end).await, ErrorCode::None);
                    assert_eq!(fetch(consumer, end, WHOLE_LOG).await, (end + 1, end + 1));
                    end += 1;
                }
            }
        }
    });
}

#[test]
fn continuous_writes_do_not_starve_a_fetch() {
    run(None, async |cluster, [leader, ..]| {
        delay_syncs(cluster).await;
        let (acknowledged, is_done) = (Cell::new(OLD), Cell::new(false));
        let write = async {
            let mut client = client_for(leader);
            while !is_done.get() {
                // The simulation lowers the limit on a producer's uncommitted batches.
                if produce(&mut client, acknowledged.get()).await == ErrorCode::None {
                    acknowledged.update(|end| end + 1);
                }
                sleep(SYNC / 10).await;
            }
        };
        let read = async {
            let (mut client, mut next) = (client_for(leader), OLD);
            for _ in 0..20 {
                let (expected, started) = (acknowledged.get(), reactor::now());
                let end;
                (next, end) = fetch(&mut client, next, WHOLE_LOG).await;
                assert!(next < end || end >= expected, "{end} of {expected}");
                assert!(started.elapsed() < 5 * SYNC, "{:?}", started.elapsed());
            }
            assert!(next > 20, "{next}");
            is_done.set(true);
        };
        join(write, read).await;
    });
}

#[test]
fn readers_get_the_high_watermark_while_early_acks_lack_followers() {
    run_with(None, ASYNC_ON_ALL, async |cluster, [_, follower, _]| {
        produce_unsynced(cluster, -1, STALL).await;
        cluster.power_cut(follower).await;
        sleep(RECOVERY).await;
        assert_readable(OLD).await;
        assert_eq!(recover(cluster).await, ALL);
        assert_readable(ALL).await;
    });
}

#[test]
fn hung_disk_of_a_follower_delays_readers_only_once() {
    run_with(None, ASYNC_ON_ALL, async |cluster, [leader, follower, _]| {
        cluster.apply(move |sim, machines| sim.delay_disk(machines[follower], HUNG)).await;
        assert_eq!(produce(&mut client_for(leader), OLD).await, ErrorCode::None);
        let started = reactor::now();
        assert_eq!(fetch(&mut client_for(leader), 0, WHOLE_LOG).await, (OLD, OLD));
        assert!(started.elapsed() < VISIBILITY_TIMEOUT + AT_ONCE);
        assert_readable(OLD).await;
    });
}

#[test]
fn successor_of_an_idle_leader_reports_the_end_below_min_isr() {
    run_with(None, FSYNC_ON_ALL, async |cluster, [old, ..]| {
        cluster.power_cut(old).await;
        await_successor_of(old).await;
        assert_eq!(produce(&mut client_for(leader()), OLD).await, ErrorCode::NotEnoughReplicas);
        assert_readable(OLD).await;
    });
}

/// The followers sync the last record, but never learn whether the leader has committed it.
#[test]
fn successor_of_a_crashed_leader_serves_records_but_does_not_guess_the_end() {
    run_with(None, FSYNC_ON_ALL, async |cluster, [old, ..]| {
        assert_eq!(produce(&mut client_for(old), OLD).await, ErrorCode::None);
        cluster.power_cut(old).await;
        await_successor_of(old).await;
        assert_eq!(latest_offset(leader()).await, Err(ErrorCode::OffsetNotAvailable.code()));
        assert_eq!(fetch(&mut client_for(leader()), 0, WHOLE_LOG).await.0, OLD);
        assert_eq!(recover(cluster).await, OLD + 1);
    });
}

/// The leader resigns before it has synced the last record, which it may or may not commit later.
#[test]
fn stopping_leader_hands_over_the_end_below_min_isr() {
    run_with(None, ASYNC_ON_ALL, async |cluster, _| {
        // The controller keeps no replica, so that it stays fast and running.
        client_for(0).call(0, &reassign_request(vec![2, 3])).await.unwrap();
        sleep(RECOVERY).await;
        let old = leader();
        // The first record waits for the marker file of this leader.
        produce_all(OLD..ALL).await;
        cluster.apply(move |sim, machines| sim.delay_syncs(machines[old], STALL)).await;
        assert_eq!(produce(&mut client_for(old), ALL).await, ErrorCode::None);
        cluster.stop(old).await;
        sleep(RECOVERY).await;
        let end = latest_offset(leader()).await.unwrap();
        assert!((ALL..=ALL + 1).contains(&end), "{end}");
        assert_readable(end).await;
    });
}

#[test]
fn leader_with_a_hung_disk_hands_over_the_end_but_no_uncommitted_record() {
    run_with(None, ASYNC_ON_ALL, async |cluster, [old, ..]| {
        cluster.apply(move |sim, machines| sim.delay_disk(machines[old], HUNG)).await;
        assert_eq!(produce(&mut client_for(old), OLD).await, ErrorCode::None);
        await_successor_of(old).await;
        sleep(VISIBILITY_TIMEOUT).await;
        assert_readable(OLD).await;
    });
}
