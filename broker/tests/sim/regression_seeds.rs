//! Seeds that found bugs, each with a description of its bug.
//!
//! What a seed does changes with the plan and the workload, so these may no longer reproduce their bugs.
//! [`scenarios`](crate::scenarios) recreates the same situations deliberately.

use crate::{mover, replicated, run};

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
/// Seeds of the AMQP workloads, for one node and for three.
const AMQP_SEEDS: [u64; 2] = [1, 2];
/// Seeds of the workload for asynchronous topics, for one node and for three.
const ASYNC_SEEDS: [u64; 2] = [7, 16];
/// Seeds of the MQTT workload, for one node and for three.
const MQTT_SEEDS: [u64; 2] = [1, 2];

#[test]
fn seeds_that_found_bugs_pass() {
    for (seed, description) in SEEDS {
        println!("seed {seed}: {description}");
        mover::without_moves(|| run::run(seed, None));
    }
}

#[test]
fn queue_seeds_pass() {
    for seed in QUEUE_SEEDS {
        replicated::queues::run(seed, None);
    }
}

#[test]
fn hidden_record_seeds_pass() {
    for seed in HIDDEN_RECORD_SEEDS {
        replicated::hidden_records::run(seed, None);
    }
}

#[test]
fn amqp_seeds_pass() {
    for seed in AMQP_SEEDS {
        replicated::amqp::run(seed, None);
    }
}

#[test]
fn transfer_seeds_pass() {
    for seed in AMQP_SEEDS {
        replicated::amqp::transfers::run(seed, None);
    }
}

#[test]
fn async_seeds_pass() {
    for seed in ASYNC_SEEDS {
        replicated::async_topics::run(seed, None);
    }
}

#[test]
fn mqtt_seeds_pass() {
    for seed in MQTT_SEEDS {
        let counts = replicated::mqtt::run(seed, None);
        assert!(counts.0.contains_key("MQTT page promoted"), "seed {seed} no longer has a backlog on disk");
    }
}
