//! The subcommands. Each one prepares the cluster, distributes the work across threads and merges their
//! results into one report.

mod connections;
mod consume;
mod groups;
mod latency;
mod produce;
mod queue;
mod soak;
mod topics;
mod verify;

use crate::args::Command;
use crate::client::ClientError;
use crate::part::Context;
use crate::report::Report;
use crate::topic_set::TopicSet;

/// Runs a command and returns its report.
pub(crate) fn run(command: &Command, context: &Context) -> Result<Report, ClientError> {
    let topics = || -> Result<TopicSet, ClientError> {
        let Context { team, link, .. } = context;
        if let Some(topics) = &context.topics {
            return Ok(topics.clone());
        }
        let topics = team.first_then_others("topics", link, || TopicSet::prepare(command, &link.stop))?;
        team.meet(link);
        topics.ok_or_else(|| ClientError::Usage(format!("{} has no topics", command.name())))
    };
    match command {
        Command::Produce(args) => produce::run(args, &topics()?, context),
        Command::Consume(args) => consume::run(args, &topics()?, context),
        Command::Latency(args) => latency::run(args, &topics()?, context),
        Command::Verify(args) => verify::run(args, context),
        Command::Soak(args) => soak::run(args, context),
        Command::Queue(args) => queue::run(args, context),
        Command::Connections(args) => connections::run(args, context),
        Command::Topics(args) => topics::run(args, context),
        Command::Groups(args) => groups::run(args, context),
        Command::Scenario(_) | Command::Limit(_) => {
            Err(ClientError::Usage("scenarios cannot be nested".to_owned()))
        }
    }
}

/// Returns the throughput in megabytes (10⁶ bytes) per second, or 0 if no time has elapsed.
fn mb_per_second(bytes: u64, seconds: f64) -> f64 {
    if seconds > 0.0 { bytes as f64 / 1e6 / seconds } else { 0.0 }
}

/// Returns the rate per second, or 0 if no time has elapsed.
fn per_second(count: u64, seconds: f64) -> f64 {
    if seconds > 0.0 { count as f64 / seconds } else { 0.0 }
}
