//! Tests that a majority of the replicas recovers by itself, and that a resulting loss is reported.

use std::time::Duration;

use broker_metrics::health::ProblemKind;
use broker_node::start::simulated::{contexts, controller};
use reactor::sim::{Link, Simulation};
use reactor::sleep;
use serde_json::{Value, json};
use storage::types::LeaderEpoch;
use wire::kafka::management::{ManagementRequest, OPERATION_METHOD};

use super::super::faults::NodeOptions;
use super::lost_data::{
    ALL, CONFIGS, INTACT, OLD, RESTORED, high_watermarks, kill_all, partition, produce_all,
    restore_during_outage, saved_offsets, start_intact_node,
};
use super::{SECOND, SEED, TestCluster, client_for, create_topic, leader, reassign_request, run_case};

type Settings = &'static [(&'static str, &'static str)];

const SHORT_WAIT: Settings = &[("leader.election.wait.ms", "5000")];
/// The time after which elections with [`SHORT_WAIT`] have ended, including the startup of the nodes.
const AFTER_SHORT_WAIT: Duration = Duration::from_secs(10);

/// Runs `case` on a partition that has [`ALL`] records.
fn run_with(settings: Settings, case: impl AsyncFnOnce(TestCluster) + 'static) {
    let prepare = |_: &Simulation, options: &mut NodeOptions| options.settings = settings;
    TestCluster::run_prepared(SEED, 3, prepare, 180 * SECOND, async move |cluster| {
        create_topic(CONFIGS).await;
        produce_all(0..ALL).await;
        case(cluster).await;
    });
}

async fn call(node: usize, action: &str, body: Value) -> Result<Value, i16> {
    let path = format!("replication/{action}").into();
    let request = ManagementRequest { method: OPERATION_METHOD.into(), path, body: body.to_string().into() };
    let response = client_for(node).call(0, &request).await.unwrap();
    (response.error_code == 0)
        .then(|| serde_json::from_slice(&response.body).unwrap())
        .ok_or(response.error_code)
}

async fn restart_without_third(cluster: &TestCluster) {
    kill_all(cluster).await;
    cluster.start(0).await;
    cluster.start(1).await;
}

async fn assert_waits_for_third(limit: &str) {
    assert_eq!(partition().leader, None);
    let expected = json!([{ "node": 3, "partitions": 1, "limit": limit }]);
    assert_eq!(call(0, "elections", Value::Null).await, Ok(expected));
}

/// Returns the number of nodes whose health verdict reports lost records.
fn nodes_reporting_loss() -> usize {
    let reports = contexts().into_iter().filter_map(|context| context.monitor.cluster_report());
    reports
        .filter(|report| {
            report.health.problems.iter().any(|problem| problem.kind == ProblemKind::RecordsLost)
        })
        .count()
}

/// Asserts that a timed election has made the partition writable, and that the absent node finds nothing lost.
async fn assert_recovered_without(cluster: &TestCluster, absent: usize) {
    assert_ne!(partition().unproven_epoch, LeaderEpoch::NONE);
    produce_all(ALL..ALL + 1).await;
    cluster.start(absent).await;
    sleep(5 * SECOND).await;
    assert_eq!((high_watermarks(), nodes_reporting_loss()), (vec![ALL + 1; 3], 0));
}

#[test]
fn two_of_three_recover_thirty_seconds_after_the_second_has_started() {
    run_with(&[], async |cluster| {
        kill_all(&cluster).await;
        cluster.start(0).await;
        sleep(20 * SECOND).await;
        cluster.start(1).await;
        sleep(29 * SECOND).await;
        assert_waits_for_third("for up to 30 s (leader.election.wait.ms)").await;
        sleep(6 * SECOND).await;
        assert_recovered_without(&cluster, 2).await;
    });
}

#[test]
fn nodes_that_stopped_first_recover_without_the_last() {
    run_with(SHORT_WAIT, async |cluster| {
        for node in 0..3 {
            cluster.stop(node).await;
            sleep(4 * SECOND).await;
        }
        cluster.start(0).await;
        cluster.start(1).await;
        sleep(AFTER_SHORT_WAIT).await;
        assert_recovered_without(&cluster, 2).await;
    });
}

#[test]
fn partition_recovers_when_its_leader_dies_while_a_follower_is_down() {
    for downtime in [Duration::ZERO, 5 * SECOND] {
        run_with(SHORT_WAIT, async move |cluster| {
            let (old, follower) = (leader(), (leader() + 1) % 3);
            cluster.kill(follower).await;
            cluster.kill(old).await;
            sleep(downtime).await;
            cluster.start(follower).await;
            sleep(AFTER_SHORT_WAIT).await;
            assert_recovered_without(&cluster, old).await;
        });
    }
}

#[test]
fn new_controller_continues_the_wait() {
    run_with(&[], async |cluster| {
        restart_without_third(&cluster).await;
        let started = reactor::now();
        sleep(10 * SECOND).await;
        let first = controller();
        while controller().is_none() || controller() == first {
            for link in [Link::Partitioned, Link::Healthy] {
                cluster.apply(move |sim, machines| sim.set_links(machines[0], machines[1], link)).await;
                sleep(2 * SECOND).await;
            }
        }
        assert_eq!(partition().leader, None);
        reactor::sleep_until(started + 35 * SECOND).await;
        assert_recovered_without(&cluster, 2).await;
    });
}

#[test]
fn wait_has_no_limit_if_that_is_configured() {
    run_with(&[("leader.election.wait.ms", "-1")], async |cluster| {
        restart_without_third(&cluster).await;
        sleep(40 * SECOND).await;
        assert_waits_for_third("without a time limit, because leader.election.wait.ms is -1").await;
        cluster.start(2).await;
        sleep(5 * SECOND).await;
        assert_eq!((high_watermarks(), partition().unproven_epoch), (vec![ALL; 3], LeaderEpoch::NONE));
    });
}

#[test]
fn partition_with_two_replicas_waits_for_both() {
    run_with(SHORT_WAIT, async |cluster| {
        client_for(0).call(0, &reassign_request(vec![2, 3])).await.unwrap();
        sleep(5 * SECOND).await;
        restart_without_third(&cluster).await;
        sleep(AFTER_SHORT_WAIT).await;
        assert_waits_for_third("without a time limit, because no majority of the replicas is up").await;
    });
}

#[test]
fn restarted_replica_is_reported_as_catching_up_until_its_leader_reaches_it() {
    run_with(&[], async |cluster| {
        let hub = controller().unwrap().0 as usize - 1;
        let (leading, follower) = ((hub + 1) % 3, (hub + 2) % 3);
        let replicas = [leading, follower, hub].map(|node| node as i32 + 1);
        client_for(0).call(0, &reassign_request(replicas.into())).await.unwrap();
        sleep(10 * SECOND).await;
        cluster.kill(follower).await;
        cluster.start(follower).await;
        for (link, seconds, catching_up) in [(Link::Partitioned, 2, 1), (Link::Healthy, 10, 0)] {
            cluster
                .apply(move |sim, machines| sim.set_links(machines[leading], machines[follower], link))
                .await;
            sleep(seconds * SECOND).await;
            assert_eq!(call(follower, "status", Value::Null).await.unwrap()["catching_up"], catching_up);
        }
    });
}

/// The intact node crashed, so only the mark of the election tells it that its records may have been committed.
#[test]
fn loss_in_timed_election_is_saved_and_degrades_health_until_it_is_cleared() {
    run_case(None, CONFIGS, async |cluster| {
        restore_during_outage(&cluster, false).await;
        sleep(20 * SECOND).await;
        assert_eq!((high_watermarks(), nodes_reporting_loss()), (vec![OLD; 2], 0));
        start_intact_node(&cluster).await;
        assert_eq!((high_watermarks(), nodes_reporting_loss()), (vec![OLD; 3], 3));
        restart_without_third(&cluster).await;
        cluster.start(2).await;
        sleep(6 * SECOND).await;
        let losses = call(RESTORED, "losses", Value::Null).await.unwrap();
        let fields = ["node", "first_offset", "last_offset"].map(|name| losses["reports"][0][name].clone());
        assert_eq!(fields, [INTACT as i32 + 1, OLD, ALL - 1]);
        for (count, reporting) in [(0, 3), (1, 0)] {
            assert_eq!(call(RESTORED, "clear-losses", json!({ "count": count })).await.is_ok(), count == 1);
            sleep(2 * SECOND).await;
            assert_eq!(nodes_reporting_loss(), reporting);
        }
        assert_eq!(saved_offsets(&cluster).await, (OLD..ALL).collect::<Vec<_>>());
    });
}
