//! Arguments of `corelane remote`.

use clap::Subcommand;

/// Subcommands of `corelane remote`.
#[derive(Debug, Subcommand)]
pub enum RemoteCommand {
    /// Show each node's access to the bucket, and where the records of each tiered partition are
    Status {
        /// Show only this topic
        topic: Option<String>,
    },
    /// Verify that the bucket has every object of the tiered partitions
    Check {
        /// Check only this topic
        topic: Option<String>,
        /// Download all records and verify their checksums, instead of only the index of each object
        #[arg(long)]
        full: bool,
    },
    /// Make this cluster the owner of its bucket, after it was restored, moved or recovered
    #[command(
        after_help = "Any other copy of the cluster is fenced, and this one may then delete objects that the other needs.\n\
                            Never run this on a trial copy."
    )]
    Adopt {
        /// Which records to keep where a log and the bucket have different ones at the same offsets
        #[arg(long, value_parser = ["local", "bucket"])]
        keep: Option<String>,
        /// Do not ask for confirmation
        #[arg(long, short = 'y')]
        yes: bool,
    },
}
