//! The client commands: everything except `serve`, which the web console also runs through `console_call`.
//!
//! This crate has the command line and the administration commands. Code that runs for every record belongs in
//! `broker-transfer`, `broker-http` or `broker-function`.
//!
//! The commands use the Kafka protocol over blocking sockets, so they also work against Kafka and show
//! exactly what a client sees. Only the features that Kafka lacks need APIs of Corelane's own.
//!
//! Exit codes: 0 success, 1 error from the broker or the system, 2 usage error, 3 no broker reachable, 4
//! cluster unavailable, 130 after Ctrl-C, and 143 after SIGTERM.
#![forbid(unsafe_code)]

mod api;
pub mod args;
mod commands;
mod console_call;
#[cfg(test)]
mod reference_tests;

use std::process::ExitCode;

use broker_client::error::CliError;
use broker_client::operation;
use broker_client::output::{self, OutputFormat, note};
use broker_client::{client_settings, progress};
use broker_transfer::{consume, produce};
use clap::CommandFactory as _;

use crate::args::amqp::{AmqpArgs, AmqpCommand};
use crate::args::disks::DisksCommand;
use crate::args::queues::QueueCommand;
use crate::args::{Args, Command, CommandGroup};
use crate::commands::{
    acl, amqp, backup, cluster, config, connection, context, debug, discards, disks, function, group, half,
    health, inventory, link, mqtt, namespace, queue, quota, remote, search, status, timers, topic,
    transactions, user,
};

/// Runs a client command, prints any error, and returns the exit code.
pub fn run(command: &Command, format: OutputFormat) -> ExitCode {
    output::set_format(format);
    // These commands must set up signal handling before any thread is started.
    if !matches!(
        command,
        Command::Produce(_)
            | Command::Consume(_)
            | Command::Redrive(_)
            | Command::Queue(CommandGroup { verb: QueueCommand::Get { .. }, .. })
            | Command::Amqp(AmqpArgs { verb: AmqpCommand::Shovel(_), .. })
            | Command::Http(_)
            | Command::Function(_)
    ) {
        progress::start();
    }
    let outcome = command
        .server()
        .map_or(Ok(()), client_settings::init)
        .and_then(|()| match command {
            Command::Consume(args) => broker_schema::printing::init(&args.schemas),
            Command::Search(args) => broker_schema::printing::init(&args.schemas),
            _ => Ok(()),
        })
        .and_then(|()| execute(command));
    progress::stop();
    match outcome {
        // A closed standard output (as with `| head`) is not an error.
        Ok(()) | Err(CliError::OutputClosed) => ExitCode::SUCCESS,
        Err(error) => {
            if !matches!(error, CliError::Interrupted) {
                note(&error.to_string());
            }
            ExitCode::from(error.exit_code())
        }
    }
}

fn execute(command: &Command) -> Result<(), CliError> {
    match command {
        // The binary runs these itself.
        Command::Serve(_) | Command::Disks(DisksCommand::Local(_)) | Command::Upgrade { .. } => Ok(()),
        Command::Disks(DisksCommand::List(_)) => disks::list(),
        Command::Topic(args) => topic::run(&args.verb),
        Command::Group(args) => group::run(&args.verb),
        Command::Queue(args) => queue::run(&args.verb),
        Command::Amqp(args) => amqp::run(args),
        Command::Mqtt(args) => mqtt::run(args),
        Command::Redrive(args) => queue::redrive::run(args),
        Command::Function(args) => function::run(&args.verb),
        Command::Http(args) => broker_http::run(args),
        Command::Half(args) => half::run(&args.verb),
        Command::Transactions(args) => transactions::run(&args.verb),
        Command::Config(args) => config::run(&args.verb),
        Command::Link(args) => link::run(&args.verb),
        Command::Quota(args) => quota::run(&args.verb),
        Command::Forward(args) => commands::forward::run(&args.verb),
        Command::Namespace(args) => namespace::run(&args.verb),
        Command::Remote(args) => remote::run(&args.verb),
        Command::Connection(args) => connection::run(&args.verb),
        Command::Find(args) => inventory::find::run(args),
        Command::Flow(args) => inventory::flow::run(args),
        Command::Route(args) => inventory::route::run(args),
        Command::User(args) => user::run(&args.verb),
        Command::Acl(args) => acl::run(&args.verb),
        Command::Cluster(args) => cluster::run(&args.verb),
        Command::Produce(args) => produce::run(args),
        Command::Consume(args) => consume::run(args),
        Command::Search(args) => search::run(args),
        Command::Timers(args) => timers::run(args),
        Command::Discards(_) => discards::run(),
        Command::Version => output::print_message(Args::command().render_long_version().trim_end()),
        Command::Status(args) if args.attention => commands::attention::run(args.history),
        Command::Status(args) => status::run(args.history),
        Command::Health(args) => health::run(args),
        Command::Context(subcommand) => context::run(subcommand),
        Command::Apply(args) => broker_transfer::definitions::apply::run(args),
        Command::Backup(args) => backup::run(&args.verb),
        Command::Debug(args) => debug::run(args),
        Command::ConsoleCall => console_call::run(),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut Args::command(), "corelane", &mut script);
            output::print_message(String::from_utf8_lossy(&script).trim_end())
        }
        Command::Man { dir } => {
            let written =
                std::fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(Args::command(), dir));
            written.map_err(CliError::for_file(dir))?;
            output::print_message(&format!("wrote man pages to {}", dir.display()))
        }
        Command::ConfigDocs => output::write(broker_config::document::markdown().as_bytes()),
    }
}
