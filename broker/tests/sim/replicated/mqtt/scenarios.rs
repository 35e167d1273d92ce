//! Scripted MQTT runs for the situations that random faults rarely create.
//!
//! `MQTT_SCENARIO_SEEDS=50 cargo test --profile sim -p broker --test sim mqtt_scenarios` runs each with that many
//! seeds. `SCENARIO` selects one by its index.

use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;

use broker_metadata::topic_name::{MQTT_RETAINED_TOPIC, MQTT_SESSIONS_TOPIC};
use futures_util::FutureExt as _;
use reactor::injected_bugs::InjectedBug;
use reactor::sim::Link;
use reactor::sleep;
use testkit::mqtt_packet::{PUBACK, PUBCOMP, PUBREC, PUBREL, Packet, QOS_1, QOS_2, RETAIN};

use super::super::fault_injector::Faults;
use super::super::harness::{self, Scenario};
use super::super::inspect::{self, leader_of};
use super::super::test_cluster::{SECOND, spawn_all, until};
use super::clients::Device;
use super::history::Message;
use super::probes::Prober;
use super::{
    PAGING_EVENTS, Plan, UNLIMITED_BACKLOGS, Workload, cleaned_logs, coordinator_of, crash_after, run_plan,
    subscribed, times_reached,
};
use crate::history::Counts;

/// Each scenario, with the injected bugs that it must detect.
pub(crate) const SCENARIOS: [(Scenario, &[InjectedBug]); 8] = [
    (backlog_survives_cleaning, &[InjectedBug::MqttReclaimsPagedBodies]),
    (power_fails_after_releases, &[]),
    (isolated_leader_ends_a_session, &[InjectedBug::MqttReclaimsBeforeCommit]),
    (route_travels_slowly, &[InjectedBug::MqttSubackBeforeRoutes]),
    (gateway_misses_a_subscription, &[InjectedBug::MqttRoutesWithoutLease]),
    (replaced_connection_returns, &[InjectedBug::MqttAdmitsReplacedConnection]),
    (coordinator_has_no_leader, &[InjectedBug::MqttPublishesToAll]),
    (unlimited_backlog_grows_on_a_small_disk, &[]),
];

/// The setting with which the MQTT topics have one replica.
const UNREPLICATED: &[(&str, &str)] = &[("share.coordinator.state.topic.replication.factor", "1")];

/// A backlog of several times the memory is cleaned around, and loses its coordinator before and during its delivery.
fn backlog_survives_cleaning(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let plan = Plan::scripted(seed, harness::node_count(seed));
    run_plan(plan, injected, async |workload, faults| {
        let mut sleeper = subscribed(workload, "sleeper", "0").await;
        workload
            .within("a backlog", publish(&mut Device::new(workload, "publisher".to_owned()), 0..500))
            .await;
        workload.within("the cleaner", until(|| cleaned_logs() > 0)).await;
        for end in [250, 500] {
            faults.cluster.power_cut(coordinator_of("sleeper").unwrap_or(0)).await;
            sleep(3 * SECOND).await;
            faults.heal().await;
            workload.within("the backlog to arrive", receive(workload, &mut sleeper, end)).await;
        }
        for event in PAGING_EVENTS.into_iter().chain(["MQTT load with items"]) {
            assert!(times_reached(event) > 0, "seed {} never covered {event:?}", workload.plan.seed);
        }
    })
}

/// The power fails whenever space has been released behind a subscriber that stays a constant distance behind.
fn power_fails_after_releases(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let plan = Plan::scripted(seed, harness::node_count(seed));
    run_plan(plan, injected, async |workload, faults| {
        let (mut reader, shared) = (subscribed(workload, "reader", "0").await, Rc::clone(workload));
        let mut publisher = Device::new(workload, "publisher".to_owned());
        workload.within("a backlog", publish(&mut publisher, 0..200)).await;
        let traffic = async move {
            let mut end = 200;
            while !shared.is_draining() {
                publish(&mut publisher, end..end + 20).await;
                for _ in 0..20 {
                    end += 1;
                    receive(&shared, &mut reader, end - 200).await;
                    sleep(SECOND / 100).await;
                }
            }
            receive(&shared, &mut reader, end).await;
        };
        let traffic = spawn_all([traffic.boxed_local()]);
        for _ in 0..6 {
            sleep(SECOND).await;
            crash_after(workload, faults, "MQTT items released", "reader").await;
        }
        workload.start_draining(faults).await;
        workload.within("the backlog to arrive", traffic).await;
    })
}

/// A leader that is cut off ends a session, which it cannot commit. It later leads again, and needs that backlog.
fn isolated_leader_ends_a_session(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let plan = Plan::scripted(seed, 3);
    run_plan(plan, injected, async |workload, faults| {
        let mut sleeper = subscribed(workload, "sleeper", "0").await;
        workload
            .within("a backlog", publish(&mut Device::new(workload, "publisher".to_owned()), 0..250))
            .await;
        settle(workload).await;
        let leader = coordinator_of("sleeper").unwrap();
        faults.set_peer_links(leader, Link::Partitioned).await;
        let ending = Device::new(workload, "sleeper".to_owned()).on(leader).end_session();
        assert!(reactor::timeout(3 * SECOND, ending).await.is_err());
        faults.cluster.power_cut(leader).await;
        let successor = until(|| coordinator_of("sleeper").is_some_and(|node| node != leader));
        workload.within("another leader", successor).await;
        sleep(SECOND).await;
        faults.heal().await;
        workload.within("the first leader", until(|| coordinator_of("sleeper") == Some(leader))).await;
        workload.within("the backlog to arrive", receive(workload, &mut sleeper, 250)).await;
    })
}

/// A client publishes at the moment of a SUBACK, on a node to which the subscriber's coordinator has a slow link.
fn route_travels_slowly(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_on_cluster(seed, injected, &[], async |workload, faults| {
        let (home, gateway) = pick_two_nodes(faults);
        let mut prober = prober_between(workload, home, gateway).await;
        let link = Link::Slow(SECOND / 5);
        faults
            .cluster
            .apply(move |sim, machines| sim.set_link(machines[home], machines[gateway], link))
            .await;
        workload.within("a subscription", prober.listener.subscribe("probe/new")).await;
        assert_eq!(prober.publish("probe/new").await, 1);
        workload.within("the probe", prober.receive()).await;
    })
}

/// A subscription is acknowledged while a node is cut off. A client of that node publishes while it returns.
fn gateway_misses_a_subscription(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_on_cluster(seed, injected, UNREPLICATED, async |workload, faults| {
        // No other node can take over the sender's session, and close its connection.
        let (home, gateway) = pick_two_nodes(faults);
        let mut prober = prober_between(workload, home, gateway).await;
        faults.set_peer_links(gateway, Link::Partitioned).await;
        workload.within("a subscription", prober.listener.subscribe("probe/new")).await;
        faults.set_peer_links(gateway, Link::Slow(SECOND / faults.random.range(5..20) as u32)).await;
        let publish = async {
            while prober.publish("probe/new").await == 0 {
                prober.connect().await;
            }
        };
        workload.within("a PUBACK", publish).await;
        workload.within("the probe", prober.receive()).await;
    })
}

/// A publish is stuck on a node that is cut off, while its client resumes elsewhere and publishes a newer state.
fn replaced_connection_returns(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_on_cluster(seed, injected, &[], async |workload, faults| {
        for (topic, flags) in [("door", QOS_1 | RETAIN), ("window", QOS_1)] {
            let (home, gateway) = pick_two_nodes(faults);
            let mut panel = device_of(workload, &format!("{topic}-panel"), home).on(home);
            let mut sensor = device_of(workload, topic, home).on(gateway);
            let state = |text| Packet::publish(flags, 1, topic, text);
            panel.subscribe(topic).await;
            sensor.call(&state("unknown"), PUBACK).await;
            faults.set_peer_links(gateway, Link::Partitioned).await;
            assert!(sensor.send(&state("open")).await.is_ok());
            sleep(SECOND).await;
            sensor.node = Some(home);
            sensor.disconnect();
            workload.within("the successor", sensor.call(&state("closed"), PUBACK)).await;
            while panel.next_message().await.payload() != "closed" {}
            faults.heal().await;
            settle(workload).await;

            sensor.call(&Packet::publish(QOS_1, 1, topic, "end"), PUBACK).await;
            assert_eq!(panel.next_message().await.payload(), "end", "a replaced connection came last");
            if flags & RETAIN != 0 {
                panel.subscribe(topic).await;
                assert_eq!(panel.next_message().await.payload(), "closed", "an old state is retained");
            }
        }
    })
}

/// The only replica of a coordinator is down. Other clients connect, subscribe and publish, also after one or all other
/// nodes have restarted. A publish for a session of that coordinator arrives once it is back.
fn coordinator_has_no_leader(seed: u64, injected: Option<InjectedBug>) -> Counts {
    run_on_cluster(seed, injected, UNREPLICATED, async |workload, faults| {
        let (other, gateway) = pick_two_nodes(faults);
        let down = 3 - other - gateway;
        let mut stranded = device_of(workload, "stranded", down).on(other);
        stranded.subscribe("stranded/+").await;
        stranded.disconnect();
        faults.cluster.kill(down).await;
        sleep(8 * SECOND).await;

        let mut sender = device_of(workload, "sender", other).on(gateway);
        let waiting =
            async move { _ = sender.call(&Packet::publish(QOS_2, 1, "stranded/a", "kept"), PUBREC).await };
        let waiting = spawn_all([waiting.boxed_local()]);
        for (topic, restarts) in [("none", &[][..]), ("one", &[gateway]), ("all", &[gateway, other])] {
            let mut reader = device_of(workload, &format!("reader-{topic}"), other).on(other);
            let mut writer = device_of(workload, &format!("writer-{topic}"), other).on(gateway);
            for node in restarts {
                faults.cluster.kill(*node).await;
            }
            for node in restarts {
                faults.cluster.start(*node).await;
            }
            if !restarts.is_empty() {
                sleep(15 * SECOND).await;
            }
            let exchange = async {
                reader.subscribe(topic).await;
                writer.call(&Packet::publish(QOS_1, 1, topic, "first"), PUBACK).await;
                writer.call(&Packet::publish(QOS_2, 1, topic, "second"), PUBREC).await;
                writer.call(&Packet::acknowledgement(PUBREL, 1), PUBCOMP).await;
                assert_eq!(reader.next_message().await.payload(), "first");
                assert_eq!(reader.next_message().await.payload(), "second");
            };
            if reactor::timeout(3 * SECOND, exchange).await.is_err() {
                workload.fail(&format!(
                    "unrelated clients wait after {topic} restarted\n{}",
                    inspect::describe()
                ));
            }
        }
        assert!(!stranded.try_connect().await, "the coordinator should have no leader");
        faults.heal().await;
        workload.within("the waiting publish", waiting).await;
        assert_eq!(workload.within("its delivery", stranded.next_message()).await.payload(), "kept");
    })
}

/// With the setting of the random runs, a backlog that passes the default limit of a nearly full disk loses no message.
fn unlimited_backlog_grows_on_a_small_disk(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let plan = Plan { has_low_memory: false, settings: UNLIMITED_BACKLOGS, ..Plan::scripted(seed, 1) };
    run_plan(plan, injected, async |workload, faults| {
        let mut sleeper = subscribed(workload, "sleeper", "large").await;
        let mut publisher = Device::new(workload, "publisher".to_owned());
        let (numbers, padding) = (0..200, "x".repeat(16 << 10));
        for number in numbers.clone() {
            faults.fill_disk(0, 2 << 20).await;
            let packet = Packet::publish(QOS_1, 1, "large", &format!("{number} {padding}"));
            let mut call = pin!(publisher.call(&packet, PUBACK));
            // The publisher waits if the space that is promised to snapshots leaves none for it.
            if reactor::timeout(SECOND, &mut call).await.is_err() {
                faults.heal().await;
                workload.within("a PUBACK", call).await;
            }
        }
        faults.heal().await;
        let mut missing: BTreeSet<_> = numbers.map(|number| format!("{number} {padding}")).collect();
        let delivery = async {
            while !missing.is_empty() {
                missing.remove(sleeper.next_message().await.payload());
            }
        };
        workload.within("the backlog to arrive", delivery).await;
    })
}

/// Runs `script` on three nodes, once both MQTT topics exist and the route tables are complete.
fn run_on_cluster(
    seed: u64,
    injected: Option<InjectedBug>,
    settings: &'static [(&'static str, &'static str)],
    script: impl AsyncFnOnce(&Rc<Workload>, &mut Faults) + 'static,
) -> Counts {
    run_plan(
        Plan { has_low_memory: false, settings, ..Plan::scripted(seed, 3) },
        injected,
        async |workload, faults| {
            let (mut first, packet) =
                (Device::new(workload, "first".to_owned()), Packet::publish(QOS_1 | RETAIN, 1, "first", "x"));
            workload.within("the first publish", first.call(&packet, PUBACK)).await;
            settle(workload).await;
            script(workload, faults).await;
        },
    )
}

/// Waits until all replicas are in sync and every node coordinates sessions, and then for calls in transit.
async fn settle(workload: &Workload) {
    let leads = |node| (0..64).any(|partition| leader_of(MQTT_SESSIONS_TOPIC, partition) == Some(node));
    let is_settled = || inspect::is_healthy(&inspect::newest_image().unwrap(), 3) && (0..3).all(leads);
    workload.within("a healthy cluster", until(is_settled)).await;
    sleep(3 * SECOND).await;
}

/// Returns the leader of the retained messages, which every SUBACK needs, and another node.
fn pick_two_nodes(faults: &Faults) -> (usize, usize) {
    let first = leader_of(MQTT_RETAINED_TOPIC, 0).unwrap();
    (first, (first + 1 + faults.random.below(2) as usize) % 3)
}

/// Returns a client whose session `node` coordinates.
fn device_of(workload: &Rc<Workload>, prefix: &str, node: usize) -> Device {
    let client_id =
        (0..1_000).map(|index| format!("{prefix}-{index}")).find(|id| coordinator_of(id) == Some(node));
    Device::new(workload, client_id.expect("the node should lead a partition"))
}

async fn prober_between(workload: &Rc<Workload>, home: usize, gateway: usize) -> Prober {
    let sender = device_of(workload, "sender", gateway).on(gateway);
    let mut prober = Prober::new(workload, device_of(workload, "listener", home).on(home), vec![sender]);
    prober.connect().await;
    prober
}

/// Publishes as the first publisher, one message at a time.
async fn publish(device: &mut Device, numbers: std::ops::Range<u64>) {
    for number in numbers {
        device.call(&Message { publisher: 0, number, connection: 0 }.encode(1), PUBACK).await;
    }
}

/// Receives as the first subscriber, until it has all numbers below `end`.
async fn receive(workload: &Workload, device: &mut Device, end: u64) {
    while workload.history.borrow().received[0][0] < end {
        let packet = device.next_message().await;
        let verdict = workload.history.borrow_mut().receive(0, &packet);
        workload.verify(verdict);
    }
}

#[test]
fn mqtt_scenarios_keep_their_guarantees() {
    harness::run_scenarios("MQTT_SCENARIO_SEEDS", &SCENARIOS);
}
