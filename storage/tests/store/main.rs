//! Integration tests of the store. Most use a real disk and reactor, and some use the simulator to inject
//! faults.

#![allow(clippy::unwrap_used, clippy::expect_used)] // Clippy exempts only `#[test]` functions, not their helpers.

mod back_pressure;
mod bypass;
mod compaction;
mod corruption;
mod data_path;
mod empty_batches;
mod first_reads;
mod flagged;
mod handover;
mod indexes;
mod leftovers;
mod logs;
mod page_cache;
mod read_sources;
mod recovery;
mod replicas;
mod resharding;
mod scrubbing;
mod sent_bytes;
mod shared_sync;
mod slow_devices;
mod small_commits;
mod support;
mod timestamps;
mod transactions;
mod trickle;
