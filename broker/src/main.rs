//! `corelane`: the broker and its command line.
#![forbid(unsafe_code)]

use std::process::ExitCode;

use broker::args::{Args, Command};
use broker::{cli, serve};
use clap::Parser as _;

fn main() -> ExitCode {
    let Args { command, serve, json } = Args::parse();
    match command.unwrap_or(Command::Serve(serve)) {
        Command::Serve(mut serve) => {
            serve.set.extend(json.then(|| "log.format=json".to_owned()));
            serve::run(&serve)
        }
        command => cli::run(&command, if json { cli::Form::Json } else { cli::Form::Text }),
    }
}
