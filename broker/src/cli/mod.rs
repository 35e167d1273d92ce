//! All commands but serving, one file for each noun. The console runs them too (`console_call`).
//!
//! They speak the Kafka protocol over blocking sockets, so they work against Kafka too, and show what a client
//! sees. Exit codes: 0 done, 1 refused by the broker or the system, 2 a wrong command line, 3 no broker reached, 130 and 143
//! after Ctrl-C and SIGTERM.

mod access;
mod acl;
mod assignment;
pub(crate) mod backup;
mod balance;
mod clients;
mod cluster;
mod config;
mod connection;
mod console_call;
mod consume;
mod context;
mod damage;
mod debug;
mod error;
mod format;
mod group;
mod health;
mod input;
mod interrupt;
mod json_record;
mod member;
mod nodes;
mod offsets;
mod output;
mod partitioner;
mod patience;
mod place;
mod produce;
mod progress;
mod quota;
mod retire;
mod rights;
mod seen;
mod status;
mod topic;
mod transactions;
mod user;

use std::io::Write as _;
use std::process::ExitCode;

use clap::CommandFactory as _;

use crate::args::{Args, Command};
pub use error::CliError;
pub use output::Form;

/// Runs a command that is not serving.
pub fn run(command: &Command, form: Form) -> ExitCode {
    output::set_form(form);
    // These two must first say what signals do.
    if !matches!(command, Command::Produce(_) | Command::Consume(_)) {
        progress::begin();
    }
    let outcome = command.server().map_or(Ok(()), access::set).and_then(|()| carry_out(command));
    progress::end();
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

fn carry_out(command: &Command) -> Result<(), CliError> {
    match command {
        Command::Serve(_) => Ok(()),
        Command::Topic(noun) => topic::run(&noun.verb),
        Command::Group(noun) => group::run(&noun.verb),
        Command::Transactions(noun) => transactions::run(&noun.verb),
        Command::Config(noun) => config::run(&noun.verb),
        Command::Quota(noun) => quota::run(&noun.verb),
        Command::Connection(_) => clients::list(),
        Command::User(noun) => user::run(&noun.verb),
        Command::Acl(noun) => acl::run(&noun.verb),
        Command::Cluster(noun) => nodes::run(&noun.verb),
        Command::Produce(args) => produce::run(args),
        Command::Consume(args) => consume::run(args),
        Command::Status(_) => status::run(),
        Command::Health(args) => health::run(args),
        Command::Context(verb) => context::run(verb),
        Command::Backup(verb) => backup::run(verb),
        Command::Debug(args) => debug::run(args),
        Command::ConsoleCall => console_call::run(),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut Args::command(), "corelane", &mut script);
            output::done(String::from_utf8_lossy(&script).trim_end())
        }
        Command::Man { folder } => {
            let written = std::fs::create_dir_all(folder)
                .and_then(|()| clap_mangen::generate_to(Args::command(), folder));
            written.map_err(CliError::of_file(folder))?;
            output::done(&format!("the man pages are in {}", folder.display()))
        }
        Command::ConfigDocs => output::write(crate::config::document::markdown().as_bytes()),
    }
}

/// One line on standard error, so that a script that reads standard output sees nothing.
fn note(sentence: &str) {
    let _line = progress::clear();
    // Nothing can be done about a closed standard error.
    let _ = writeln!(std::io::stderr(), "corelane: {sentence}");
}
