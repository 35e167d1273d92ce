//! The arguments of `corelane forward`.

use clap::{ArgGroup, Subcommand};

/// The subcommands of `corelane forward`.
#[derive(Debug, Subcommand)]
pub enum ForwardCommand {
    /// List the forwards with their owners, and show why any is paused
    #[command(visible_alias = "ls")]
    List {
        /// Show only the forwards of this user
        #[arg(long, value_name = "USER")]
        owner: Option<String>,
        /// Show only the forwards in this state
        #[arg(long, value_parser = ["running", "paused", "unowned"])]
        state: Option<String>,
        /// Show only the forwards in this virtual host
        #[arg(long)]
        vhost: Option<String>,
    },
    /// Give forwards to a user who has the permissions for them
    #[command(group(ArgGroup::new("selection").required(true)))]
    Transfer {
        /// IDs from `corelane forward list`
        #[arg(value_name = "ID", group = "selection")]
        ids: Vec<String>,
        /// Transfer all forwards of this user
        #[arg(long, value_name = "USER", group = "selection")]
        from: Option<String>,
        /// Transfer all forwards without an owner
        #[arg(long, group = "selection")]
        unowned: bool,
        /// The new owner [default: you]
        #[arg(long, value_name = "USER")]
        to: Option<String>,
    },
}
