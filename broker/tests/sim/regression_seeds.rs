//! Seeds that found bugs, each with a description of its bug.
//!
//! What a seed does changes with the plan and the workload, so these may no longer reproduce their bugs.
//! [`scenarios`](crate::scenarios) recreates the same situations deliberately.
//!
//! This is the part of the simulator that `cargo test` runs by default. It is built without the test harness,
//! which leaves out the simulator's other tests.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests should panic on unexpected errors")]

// The simulator itself. Its modules refer to each other through the crate root.
#[allow(dead_code, unused_imports, reason = "its tests are not part of this binary")]
#[path = "main.rs"]
mod sim;

#[allow(clippy::wildcard_imports, reason = "makes the simulator's root items available as `crate::*`")]
use sim::*;

const SEEDS: [(u64, &str); 5] = [
    (
        6,
        "a startup with a new shard count, interrupted before the handover, assigned partitions to \
         shards without their logs",
    ),
    (
        12,
        "an append that spanned several commits and completed during a checkpoint was carried forward \
         whole, failing an assertion",
    ),
    (
        102,
        "commits whose sync had failed were trusted after a restart, and were then lost along with later \
     commits",
    ),
    (
        1_798_171_128_739_370,
        "the checker missed permanently rejected batches whose responses were lost in a power failure",
    ),
    (
        888_998_352_117_477,
        "the checker ignored that the network may deliver an offset commit after its successor",
    ),
];

/// Seeds of the queue workload, for one node and for three.
const QUEUE_SEEDS: [u64; 2] = [1, 4];
/// Seeds of the workload for hidden records, for one node and for three.
const HIDDEN_RECORD_SEEDS: [u64; 2] = [1, 2];
/// Seeds of the AMQP workload, for one node and for three.
const AMQP_SEEDS: [u64; 2] = [1, 2];
/// Seeds of the MQTT workload, for one node and for three.
const MQTT_SEEDS: [u64; 2] = [1, 2];

fn main() {
    // Follow the harness in running nothing if the command line filters for other tests.
    let mut filters = std::env::args().skip(1).filter(|argument| !argument.starts_with('-')).peekable();
    if filters.peek().is_some() && !filters.any(|filter| "regression_seeds".contains(&filter)) {
        return;
    }
    std::thread::scope(|scope| {
        for (seed, description) in SEEDS {
            scope.spawn(move || {
                run::run(seed, None);
                println!("seed {seed} passes: {description}");
            });
        }
        for seed in QUEUE_SEEDS {
            scope.spawn(move || {
                replicated::queues::run(seed, None);
                println!("queue seed {seed} passes");
            });
        }
        for seed in HIDDEN_RECORD_SEEDS {
            scope.spawn(move || {
                replicated::hidden_records::run(seed, None);
                println!("hidden record seed {seed} passes");
            });
        }
        for seed in MQTT_SEEDS {
            scope.spawn(move || {
                replicated::mqtt::run(seed, None);
                println!("MQTT seed {seed} passes");
            });
        }
        for seed in AMQP_SEEDS {
            scope.spawn(move || {
                replicated::amqp::run(seed, None);
                println!("AMQP seed {seed} passes");
            });
        }
    });
}
