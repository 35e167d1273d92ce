//! The store on a real disk and the real reactor.

#![allow(clippy::unwrap_used, clippy::expect_used)] // these are tests; clippy knows only of `#[test]` functions

mod back_pressure;
mod compaction;
mod damage;
mod first_reads;
mod flow;
mod full_disk;
mod hand_over;
mod indexes;
mod leftovers;
mod logs;
mod model;
mod reopen;
mod replicas;
mod shared_sync;
mod support;
mod times;
mod transactions;
