//! Arguments of `corelane function`.

use broker_client::args::ConfirmArgs;
use broker_function::args::RunArgs;
use clap::Subcommand;

const RUN_HELP: &str = "\
The program runs on this machine, once per batch. It reads one value per line, and each line that it prints becomes a \
record. If it succeeds, its output and the position in the source are committed in one transaction, so consumers with \
read_committed receive each result exactly once. To scale, start the same command again, up to once per partition.

Examples:
  corelane function run loud --from words --to loud -- tr a-z A-Z
  corelane function run errors --from logs --to errors --ok-exit 1 -- grep -a ERROR
  corelane function run paid --from orders --to paid --dead-letter bad -- jq -c 'select(.paid)'";

/// Subcommands of `corelane function`.
#[derive(Debug, Subcommand)]
pub enum FunctionCommand {
    /// Pipe the records of a topic through a program, and write its output exactly once
    #[command(after_help = RUN_HELP)]
    Run(RunArgs),
    /// List the functions with their lag and record counts
    #[command(visible_alias = "ls")]
    List,
    /// Show the progress of a function in each partition, and its runners
    Describe {
        /// The name of the function
        name: String,
    },
    /// Delete the position of a stopped function, so that its next run starts over; the topics are kept
    #[command(visible_alias = "rm")]
    Delete {
        /// The name of the function
        name: String,
        /// Confirmation options.
        #[command(flatten)]
        consent: ConfirmArgs,
    },
}
