//! The `corelane` binary: the broker and its command-line client.
#![forbid(unsafe_code)]

use std::process::ExitCode;

use broker::serve;
use broker_cli::args::{Args, Command};
use clap::Parser as _;

fn main() -> ExitCode {
    let Args { command, serve, json } = Args::parse();
    match command.unwrap_or(Command::Serve(serve)) {
        Command::Serve(mut serve) => {
            serve.set.extend(json.then(|| "log.format=json".to_owned()));
            serve::run(&serve)
        }
        command => broker_cli::run(
            &command,
            if json { broker_cli::OutputFormat::Json } else { broker_cli::OutputFormat::Text },
        ),
    }
}
