//! The commands that talk to a cluster: topics, produce, consume, status.
//!
//! They speak the Kafka protocol over blocking sockets, so they work against Kafka too, and show what a client
//! sees. Exit codes: 0 done, 1 refused by the broker or the system, 2 a wrong command line, 3 no broker reached, 130 and 143
//! after Ctrl-C and SIGTERM.

mod access;
mod acl;
mod assignment;
mod balance;
mod cluster;
mod connection;
mod consume;
mod damage;
mod error;
mod format;
mod group;
mod health;
mod input;
mod interrupt;
mod nodes;
mod partitioner;
mod patience;
mod place;
mod produce;
mod retire;
mod rights;
mod seen;
mod status;
mod topic;
mod user;

use std::io::Write as _;
use std::process::ExitCode;

use crate::args::Command;
pub use error::CliError;

/// Runs a command that is not serving.
pub fn run(command: &Command) -> ExitCode {
    let access = command.server().map_or(Ok(()), |server| access::set(&server.security));
    let outcome = access.and_then(|()| match command {
        Command::User(command) => user::run(command),
        Command::Acl(command) => acl::run(command),
        Command::Serve(_) => Ok(()),
        Command::Topic(command) => topic::run(command),
        Command::Produce(args) => produce::run(args),
        Command::Consume(args) => consume::run(args),
        Command::Status(args) => status::run(args),
        Command::Cluster(command) => nodes::run(command),
        Command::Health(args) => health::run(args),
        Command::ConfigDocs => {
            let page = crate::config::document::markdown();
            std::io::stdout().write_all(page.as_bytes()).map_err(CliError::from)
        }
    });
    match outcome {
        // Whoever read our output has had enough of it.
        Ok(()) | Err(CliError::OutputClosed) => ExitCode::SUCCESS,
        Err(error) => {
            if !matches!(error, CliError::Interrupted) {
                note(&error.to_string());
            }
            ExitCode::from(error.exit_code())
        }
    }
}

/// One line on standard error, so that a script that reads standard output sees nothing.
fn note(sentence: &str) {
    // Nothing can be done about a closed standard error.
    let _ = writeln!(std::io::stderr(), "corelane: {sentence}");
}
