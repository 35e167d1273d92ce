//! What attackers have found, step by step: each without and with the bug that they found.

use broker::start::simulated::{keeps_transactions, shards};
use reactor::planted::Planted;
use reactor::sleep;
use wire::kafka::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};
use wire::kafka::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire::kafka::unregister_broker::{REPLACE_AND_LOSE, UnregisterBrokerRequest};

use super::super::clients::TOPIC;
use super::subject::{Kind, Subject, VICTIM, ask, within};
use super::{SECOND, Stage};

const UNCLEAN: &str = "unclean.leader.election.enable";
const COPIES_MIN: &str = "min.insync.replicas";

fn holds_but_for(bug: Planted, nodes: usize, case: impl AsyncFnOnce(Stage) -> bool + Copy + 'static) {
    crate::log_if_asked();
    assert_eq!(
        [None, Some(bug)].map(|planted| Stage::play((1, nodes), planted, 400 * SECOND, case)),
        [true, false]
    );
}

/// It leads, beside a sound replica on node 2.
async fn damage_first(stage: &Stage, subject: &Subject) {
    subject.set(COPIES_MIN, "1").await;
    stage.damage(0, VICTIM).await;
    stage.start(0).await;
    let leads = async || subject.described().unwrap().leading().is_some_and(|replica| replica.node.0 == 1);
    assert!(within(20, leads).await);
    sleep(SECOND).await;
}

async fn trim(subject: &Subject, offset: i64) {
    let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset }];
    let trim = DeleteRecordsRequest {
        topics: vec![DeleteRecordsTopic { name: TOPIC.into(), partitions }],
        timeout_ms: 2_000,
    };
    let is_done = async || {
        subject.ask_leader(2, &trim).await.is_some_and(|told| told.topics[0].partitions[0].error_code == 0)
    };
    assert!(within(20, is_done).await);
    subject.names.borrow_mut().retain(|(_, at)| *at >= offset);
}

async fn gets_members(subject: &Subject, count: usize, seconds: u32) -> bool {
    let has_them = async || {
        let replicas = subject.described().unwrap().replicas;
        replicas.len() == count && replicas.iter().all(|replica| replica.in_sync)
    };
    within(seconds, has_them).await
}

async fn lose_disk(stage: &Stage, node: usize) {
    stage.kill(node).await;
    stage.act(move |sim, machines| drop(sim.take_disk(machines[node]))).await;
    let replace = UnregisterBrokerRequest { broker_id: node as i32 + 1, retirement: REPLACE_AND_LOSE };
    assert!(within(20, async || ask(1, 0, &replace).await.is_some_and(|told| told.error_code == 0)).await);
    stage.start(node).await;
}

#[test]
fn a_move_waits_also_while_the_sound_replica_restarts() {
    holds_but_for(Planted::MoveDropsSound, 3, async |stage| {
        let subject = Subject::filled(&stage, Kind::Records, &[1, 2]).await;
        damage_first(&stage, &subject).await;
        assert!(!subject.serves().await);
        subject.move_to(&[1]).await;
        sleep(20 * SECOND).await;
        stage.stop(1).await;
        sleep(5 * SECOND).await;
        stage.start(1).await;
        sleep(5 * SECOND).await;
        subject.move_to(&[1, 2]).await;
        subject.serves_within(10).await
    });
}

#[test]
fn damage_that_is_trimmed_away_hinders_no_move() {
    // A consumer finds it, or the leader who fills a third replica.
    for is_fetched in [true, false] {
        holds_but_for(Planted::TrimmedDamageStays, 3, async move |stage| {
            let subject =
                Subject::filled(&stage, Kind::Records, if is_fetched { &[1, 2] } else { &[1] }).await;
            damage_first(&stage, &subject).await;
            if is_fetched {
                assert!(!subject.serves().await);
            } else {
                subject.move_to(&[1, 2]).await;
                assert!(!gets_members(&subject, 2, 5).await);
            }
            trim(&subject, 2).await;
            assert!(gets_members(&subject, 2, 20).await);
            sleep(10 * SECOND).await;
            let epoch = subject.described().unwrap().leader_epoch;
            // A check may take long, and ends with its leadership.
            sleep(40 * SECOND).await;
            let stays = subject.described().unwrap().leader_epoch == epoch;
            subject.move_to(&[1]).await;
            stays && gets_members(&subject, 1, 20).await && subject.serves_within(5).await
        });
    }
}

#[test]
fn damage_that_a_search_has_met_may_be_anywhere() {
    holds_but_for(Planted::DamageAtStart, 3, async |stage| {
        let subject = Subject::new(&stage, Kind::Records, &[1, 2]).await;
        sleep(SECOND).await;
        let timestamp = reactor::wall_clock_ms();
        subject.write_surely(VICTIM).await;
        damage_first(&stage, &subject).await;
        let partitions =
            vec![ListOffsetsPartition { partition_index: 0, current_leader_epoch: -1, timestamp }];
        let topics = vec![ListOffsetsTopic { name: TOPIC.into(), partitions }];
        let told =
            subject.ask_leader(7, &ListOffsetsRequest { replica_id: -1, topics, ..Default::default() }).await;
        assert_ne!(told.unwrap().topics[0].partitions[0].error_code, 0);
        trim(&subject, 1).await;
        sleep(SECOND).await;
        shards().iter().flat_map(|shard| shard.partitions()).any(|each| each.failed_file().is_some())
    });
}

#[test]
fn what_stays_alone_is_read_first_though_it_was_read_before() {
    for kind in [Kind::Records, Kind::Positions, Kind::Transactions] {
        holds_but_for(Planted::CheckReadsNothing, 2, async move |stage| {
            let subject = Subject::filled(&stage, kind, &[1, 2]).await;
            stage.stop(0).await;
            stage.start(0).await;
            sleep(20 * SECOND).await;
            assert!(subject.serves().await);
            stage.rot(0, VICTIM).await;
            let sound = subject.described().unwrap().replicas[1].log;
            subject.move_to(&[1]).await;
            sleep(20 * SECOND).await;
            subject.described().unwrap().replicas.iter().any(|replica| replica.log == sound)
        });
    }
}

#[test]
fn a_replica_whose_compaction_meets_damage_is_filled_anew() {
    for node in [0, 1] {
        holds_but_for(Planted::CheckReadsNothing, 3, async move |stage| {
            let subject = Subject::filled(&stage, Kind::Records, &[1, 2, 3]).await;
            let log = || subject.described().unwrap().replicas[node].log;
            let damaged = log();
            stage.damage(node, VICTIM).await;
            stage.start(node).await;
            sleep(10 * SECOND).await;
            subject.set("cleanup.policy", "compact").await;
            subject.set("max.compaction.lag.ms", "500").await;
            subject.write_surely("more").await;
            within(20, async || log() != damaged).await
                && gets_members(&subject, 3, 10).await
                && subject.serves_within(5).await
        });
    }
}

/// Node 2 lacks what is damaged on node 1, and the disk of node 3 is lost.
async fn lose_the_sound_copy(stage: &Stage, kind: Kind) -> Subject {
    let subject = Subject::new(stage, kind, &[1, 2, 3]).await;
    subject.set(COPIES_MIN, "2").await;
    sleep(SECOND).await;
    stage.kill(1).await;
    subject.write_surely(VICTIM).await;
    subject.write_surely("last").await;
    stage.kill(2).await;
    stage.damage(0, VICTIM).await;
    stage.start(0).await;
    stage.start(1).await;
    lose_disk(stage, 2).await;
    assert!(!subject.serves_within(5).await);
    subject.names.borrow_mut().retain(|(name, _)| name != VICTIM);
    subject
}

#[test]
fn a_damaged_coordinator_goes_on_alone_where_a_loss_is_allowed() {
    for kind in [Kind::Positions, Kind::Transactions] {
        holds_but_for(Planted::DamagedWaitsForGood, 3, async move |stage| {
            let subject = lose_the_sound_copy(&stage, kind).await;
            subject.set(UNCLEAN, "true").await;
            subject.set(COPIES_MIN, "1").await;
            subject.serves_within(70).await && gets_members(&subject, 3, 20).await
        });
    }
}

#[test]
fn a_snapshot_that_leaves_damage_behind_is_owed_until_it_succeeds() {
    for kind in [Kind::Positions, Kind::Transactions] {
        holds_but_for(Planted::SnapshotOwedOnce, 3, async move |stage| {
            let subject = Subject::filled(&stage, kind, &[1, 2, 3]).await;
            subject.set(COPIES_MIN, "2").await;
            stage.kill(1).await;
            stage.kill(2).await;
            stage.damage(0, VICTIM).await;
            stage.recover_first().await;
            sleep(5 * SECOND).await;
            subject.names.borrow_mut().retain(|(name, _)| name != VICTIM);
            subject.set(UNCLEAN, "true").await;
            // It loads, and has too few replicas for its snapshots.
            sleep(40 * SECOND).await;
            subject.set(COPIES_MIN, "1").await;
            gets_members(&subject, 3, 30).await && subject.serves_within(5).await
        });
    }
}

#[test]
fn a_coordinator_that_gives_way_while_it_loads_gives_its_memory_back() {
    Stage::play((1, 2), None, 100 * SECOND, async |stage| {
        let subject = Subject::filled(&stage, Kind::Transactions, &[1, 2]).await;
        stage.damage(0, VICTIM).await;
        stage.start(0).await;
        sleep(10 * SECOND).await;
        subject.move_to(&[2, 1]).await;
        sleep(10 * SECOND).await;
        assert!(shards().iter().flat_map(|shard| shard.partitions()).any(|each| each.is_damaged()));
        assert!(subject.serves().await && !keeps_transactions());
    });
}

#[test]
fn a_damaged_leader_feeds_one_that_comes_back_before_it_gives_way() {
    for bug in [Planted::DamagedLeavesReturned, Planted::GivesWayToStarting] {
        holds_but_for(bug, 3, async |stage| {
            let subject = Subject::filled(&stage, Kind::Records, &[1, 2]).await;
            damage_first(&stage, &subject).await;
            subject.set(COPIES_MIN, "2").await;
            sleep(SECOND).await;
            stage.stop(1).await;
            sleep(3 * SECOND).await;
            assert!(!subject.serves().await);
            for _ in 0..30 {
                subject.write_with("alone", 1).await.unwrap();
                sleep(SECOND / 10).await;
            }
            stage.act(|sim, machines| sim.delay_disk(machines[1], SECOND / 20)).await;
            stage.start(1).await;
            subject.serves_within(60).await
        });
    }
}
