//! `corelane function`: pipes the records of a topic through a local program.
//!
//! A *runner* is an ordinary Kafka client. The broker stores nothing about a function except a consumer group,
//! whose members are the runners and whose offsets are the function's position. The broker never runs a program.
//!
//! `runner` has the main loop and the argument for exactly-once output. It takes records from `source`, in
//! batches whose size `batch_size` chooses, and passes them to `program`, which fills a `sink`.
//!
//! See `design/tools.md` for the design and its reasons.
#![forbid(unsafe_code)]

pub mod args;
mod batch_size;
mod limits;
mod metrics;
mod process;
mod program;
mod progress;
mod runner;
mod session;
mod sink;
mod source;

use broker_config::group::FUNCTION_GROUP_SUFFIX;

pub use runner::run;

/// Returns the ID of a function's consumer group, which is also the prefix of its transactional IDs.
pub fn group_for(name: &str) -> String {
    format!("{name}{FUNCTION_GROUP_SUFFIX}")
}
