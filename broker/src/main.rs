//! The `corelane` binary: the broker and its command-line client.
#![forbid(unsafe_code)]

mod console_files;
mod disks;
mod upgrade;

use std::io::Write as _;
use std::process::ExitCode;

use broker_cli::args::disks::DisksCommand;
use broker_cli::args::{Args, Command, compat};
use broker_client::output::OutputFormat;
use broker_node::serve;
use clap::Parser as _;
use serde_json::json;

fn main() -> ExitCode {
    let Args { command, serve, json } = Args::parse_from(compat::normalize(std::env::args_os()));
    match command.unwrap_or(Command::Serve(serve)) {
        Command::Serve(mut serve) => {
            serve.set.extend(json.then(|| "log.format=json".to_owned()));
            serve::install_console_files(console_files::FILES);
            if serve.ephemeral {
                return serve::ephemeral::run(
                    serve.sources(),
                    broker_bucket_stores::open,
                    broker_http::spawn,
                );
            }
            let run = if serve.check { serve::check } else { serve::run };
            run(&serve.sources(), broker_bucket_stores::open)
        }
        Command::Disks(DisksCommand::Local(command)) => report(disks::run(command), json),
        Command::Upgrade { dry_run, node } => report(upgrade::run(&node, dry_run), json),
        command => broker_cli::run(&command, if json { OutputFormat::Json } else { OutputFormat::Text }),
    }
}

/// Prints the outcome of a command that works on the files of a stopped node.
fn report(outcome: Result<String, String>, is_json: bool) -> ExitCode {
    match outcome {
        Ok(message) => {
            let text = if is_json { json!({ "message": message }).to_string() } else { message };
            let _ = writeln!(std::io::stdout(), "{text}");
            ExitCode::SUCCESS
        }
        Err(reason) => {
            serve::print_stderr(&reason);
            ExitCode::FAILURE
        }
    }
}
