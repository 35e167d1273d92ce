//! Runs MQTT clients with persistent sessions on one node and on three, under faults.
//!
//! Each publisher sends the numbers from 0 to a topic of its own, and each subscriber reads all topics. A client
//! reconnects to a random node after any failure, and sometimes without one. No session may be lost. Every number must
//! reach every subscriber, for the first time in order, and at QoS 2 only once. At the end, the retained message of a
//! topic must be its last number.
//!
//! * `MQTT_SEEDS=500 cargo test --profile sim -p broker --test sim mqtt_runs_of_many` runs that many seeds, starting at
//!   `SIM_FROM` or at a seed derived from the clock. Odd seeds have one node, and even seeds three.
//! * `SEED=7 cargo test --profile sim -p broker --test sim one_mqtt_seed` runs one seed. Add `RUST_LOG=info` to see the
//!   faults and the brokers' logs, or `RUST_LOG=info,sim::replicated::mqtt=debug` to see every packet too.

mod clients;

use futures_util::FutureExt as _;
use reactor::injected_bugs::InjectedBug;
use reactor::sim::Simulation;
use testkit::mqtt_packet::{QOS_1, QOS_2, RETAIN};

use self::clients::Device;
use super::fault_injector::FaultProfile;
use super::faults::NodeOptions;
use super::harness::{self, RunPlan};
use super::test_cluster::{SECOND, spawn_all, until};
use crate::checkers::Verdict;
use crate::history::Counts;

/// The flags with which each publisher sends. Its index is its topic.
const PUBLISHERS: [u8; 4] = [QOS_1, QOS_2, QOS_1 | RETAIN, QOS_2 | RETAIN];
const SUBSCRIBERS: usize = 3;
/// Events that must occur at least once in a batch of runs.
const REQUIRED_EVENTS: [&str; 4] =
    ["messages completed", "publishes repeated", "releases repeated", "deliveries repeated"];

type Workload = harness::Workload<Plan>;

#[derive(Debug)]
struct Plan {
    seed: u64,
}

#[derive(Debug, Default)]
struct History {
    /// The number of messages that each publisher has sent.
    published: [u64; PUBLISHERS.len()],
    /// The number of distinct messages that each subscriber has received from each publisher.
    received: [[u64; PUBLISHERS.len()]; SUBSCRIBERS],
    is_finished: bool,
}

impl History {
    /// Records that a subscriber has passed a number to its application.
    fn receive(&mut self, subscriber: usize, publisher: usize, number: u64) -> Verdict {
        let expected = &mut self.received[subscriber][publisher];
        if number > *expected || (number < *expected && PUBLISHERS[publisher] & QOS_2 != 0) {
            return Err(format!(
                "subscriber {subscriber} got {number} from publisher {publisher} instead of {expected}"
            ));
        }
        *expected += u64::from(number == *expected);
        Ok(())
    }

    fn has_delivered_all(&self) -> bool {
        self.received.iter().all(|counts| *counts == self.published)
    }
}

impl RunPlan for Plan {
    type History = History;

    fn seed(&self) -> u64 {
        self.seed
    }

    fn nodes(&self) -> usize {
        harness::node_count(self.seed)
    }

    fn new_history(&self) -> History {
        History::default()
    }

    fn fault_profile(&self) -> FaultProfile {
        FaultProfile {
            name: "MQTT faults",
            topics: &["__mqtt_sessions", "__mqtt_sessions", "__mqtt_retained"],
            allows_unclean: false,
            // The disk stalls until clients give up their connections and gateways repeat their calls.
            special_fault: |faults, node| {
                Box::pin(faults.delay_disk(node, 7 * SECOND).then(|()| reactor::sleep(7 * SECOND)))
            },
        }
    }

    fn describe_progress(history: &History) -> String {
        format!("{history:?}")
    }
}

/// Runs one seed with random faults, and returns its event counters.
pub(crate) fn run(seed: u64, injected: Option<InjectedBug>) -> Counts {
    let prepare = |_: &Simulation, options: &mut NodeOptions| options.has_mqtt = true;
    harness::run(Plan { seed }, injected, prepare, async move |workload, faults| {
        let mut subscribers = Vec::new();
        for index in 0..SUBSCRIBERS {
            let mut device = Device::new(workload, format!("subscriber-{index}"));
            workload.within("a subscription", device.subscribe("+")).await;
            subscribers.push(device.run_subscriber(index).boxed_local());
        }
        let subscribers = spawn_all(subscribers);
        let publisher =
            |index| Device::new(workload, format!("publisher-{index}")).run_publisher(index).boxed_local();
        let publishers = spawn_all((0..PUBLISHERS.len()).map(publisher));

        faults.inject_random().await;

        workload.start_draining(faults).await;
        workload.within("the publishers to finish", publishers).await;
        workload
            .within("all messages to arrive", until(|| workload.history.borrow().has_delivered_all()))
            .await;
        for index in (0..PUBLISHERS.len()).filter(|index| PUBLISHERS[*index] & RETAIN != 0) {
            let Some(last) = workload.history.borrow().published[index].checked_sub(1) else { continue };
            let reading = Device::new(workload, format!("latecomer-{index}")).read_retained(index);
            let retained = workload.within("a retained message", reading).await;
            assert_eq!(retained, last, "seed {seed}: the retained message of publisher {index} is outdated");
        }
        workload.history.borrow_mut().is_finished = true;
        workload.within("the subscribers to leave", subscribers).await;
    })
}

#[test]
fn mqtt_runs_of_many_seeds_keep_their_guarantees() {
    harness::sweep("MQTT_SEEDS", run, &REQUIRED_EVENTS);
}

#[test]
fn one_mqtt_seed() {
    harness::replay(run);
}

#[test]
fn mqtt_run_is_determined_by_seed() {
    assert_eq!(run(2, None).0, run(2, None).0);
}
