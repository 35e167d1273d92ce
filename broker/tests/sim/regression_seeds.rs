//! Seeds that found bugs, each with a description of its bug.
//!
//! What a seed does changes with the plan and the workload, so these may no longer reproduce their bugs.
//! [`scenarios`](crate::scenarios) recreates the same situations deliberately.

pub(crate) const SEEDS: [(u64, &str); 5] = [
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
