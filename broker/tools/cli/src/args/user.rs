//! Arguments of `corelane user`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

/// Subcommands of `corelane user`.
#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Create a user; generates and prints a password unless one is given
    #[command(after_help = "Example:\n  corelane user create alice > alice.password")]
    Create(PasswordArgs),
    /// Change a user's password; generates and prints one unless it is given
    Password(PasswordArgs),
    /// List users and their SCRAM mechanisms
    #[command(visible_alias = "ls")]
    List,
    /// Delete a user
    #[command(visible_alias = "rm")]
    Delete {
        /// User name
        name: String,
    },
}

/// A user name and the source of the user's password.
#[derive(Debug, Args)]
pub struct PasswordArgs {
    /// User name
    pub name: String,
    /// File whose first line is the password; use /dev/stdin to read from a pipe [default: a random password]
    #[arg(long, value_name = "FILE")]
    pub password_file: Option<PathBuf>,
    /// The password itself, which only the admin API passes. Other users can read a command line.
    #[arg(skip)]
    pub password: Option<String>,
}
