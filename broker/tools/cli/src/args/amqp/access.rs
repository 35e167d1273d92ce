//! Arguments of `corelane amqp vhost`, `user` and `permission`.

use clap::{ArgGroup, Subcommand};

use super::{ListArgs, RemoveArgs};
use crate::args::user::PasswordArgs;

/// Subcommands of `corelane amqp vhost`.
#[derive(Debug, Subcommand)]
pub enum VhostCommand {
    /// List virtual hosts with their message counts and rates
    #[command(visible_alias = "ls")]
    List(ListArgs),
    /// Create a virtual host, or change the given attributes of an existing one
    Create {
        /// Virtual host name
        name: String,
        /// Description
        #[arg(long, value_name = "TEXT")]
        description: Option<String>,
        /// The type of queues that are declared without one [default: classic]
        #[arg(long, value_name = "TYPE", value_parser = ["classic", "quorum", "stream"])]
        default_queue_type: Option<String>,
    },
    /// Delete a virtual host with all its queues, messages, exchanges, policies and permissions
    #[command(visible_alias = "rm")]
    Delete(RemoveArgs),
}

/// Subcommands of `corelane amqp user`.
#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// List users and their tags
    #[command(visible_alias = "ls")]
    List(ListArgs),
    /// Create a user without permissions; generates and prints a password unless one is given
    #[command(
        after_help = "Example:\n  corelane amqp user create alice --tags management > alice.password\n  \
                            corelane amqp permission set alice --all"
    )]
    Create {
        /// The user and the password.
        #[command(flatten)]
        user: PasswordArgs,
        /// Tags, of which management, policymaker, monitoring and administrator grant access to these commands
        /// and to the management API
        #[arg(long, value_name = "TAG,...", value_delimiter = ',')]
        tags: Vec<String>,
    },
    /// Replace the tags of a user
    Tags {
        /// User name
        name: String,
        /// Tags, such as management, policymaker, monitoring or administrator; give none to remove all
        #[arg(value_name = "TAG", value_delimiter = ',')]
        tags: Vec<String>,
    },
    /// Delete a user with all permissions and passwords, including those for Kafka clients
    #[command(visible_alias = "rm")]
    Delete(RemoveArgs),
}

/// Subcommands of `corelane amqp permission`.
#[derive(Debug, Subcommand)]
pub enum PermissionCommand {
    /// List permissions
    #[command(visible_alias = "ls")]
    List(ListArgs),
    /// Replace the permissions of a user in a virtual host; an omitted pattern allows nothing
    #[command(group = ArgGroup::new("patterns").required(true).multiple(true))]
    #[command(after_help = "Examples:\n  corelane amqp permission set alice --all\n  \
                            corelane amqp permission set bob --vhost shop --read '^orders' --write '^events$'")]
    Set {
        /// User name
        user: String,
        /// Regular expression for the queues and exchanges that the user may declare and delete
        #[arg(long, value_name = "PATTERN", group = "patterns")]
        configure: Option<String>,
        /// Regular expression for the exchanges that the user may publish to, and the destinations of bindings
        #[arg(long, value_name = "PATTERN", group = "patterns")]
        write: Option<String>,
        /// Regular expression for the queues that the user may consume and purge, and the sources of bindings
        #[arg(long, value_name = "PATTERN", group = "patterns")]
        read: Option<String>,
        /// Use .* for every pattern that is omitted
        #[arg(long, group = "patterns")]
        all: bool,
    },
    /// Remove a user's access to a virtual host
    #[command(visible_alias = "rm", mut_arg("name", |name| name.value_name("USER").help("User name")))]
    Delete(RemoveArgs),
}
