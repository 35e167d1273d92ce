//! Arguments of `corelane amqp`.

pub mod access;
pub mod entities;

use std::path::PathBuf;

use broker_client::args::{ConfirmArgs, ServerArgs};
use broker_transfer::shovel::args::ShovelArgs;
use clap::{Args, Subcommand};
use serde_json::Value;

use self::access::VhostCommand;
use self::entities::{BindArgs, BindingCommand, ExchangeCommand, PublishArgs};

/// Options of `corelane amqp`.
#[derive(Debug, Args)]
#[command(after_help = "\
Except for shovel, these commands connect to the Kafka listener, like all others, and need no management listener.
For queues, see `corelane queue`.

Examples:
  corelane queue create orders --type quorum
  corelane amqp bind amq.topic orders --key 'order.*'
  corelane amqp publish --exchange amq.topic --key order.paid hello
  corelane queue list
  corelane queue peek orders")]
pub struct AmqpArgs {
    /// The subcommand to run.
    #[command(subcommand)]
    pub verb: AmqpCommand,
    /// Virtual host [default: /, but all virtual hosts for listings, definitions and shovel --all]
    #[arg(long, global = true, value_name = "NAME")]
    pub vhost: Option<String>,
    /// Connection options.
    #[command(flatten)]
    pub server: ServerArgs,
}

/// Subcommands of `corelane amqp`.
#[derive(Debug, Subcommand)]
pub enum AmqpCommand {
    /// Declare, inspect and delete exchanges
    #[command(subcommand)]
    Exchange(ExchangeCommand),
    /// Bind a queue, or another exchange, to an exchange
    #[command(after_help = "Examples:\n  corelane amqp bind events orders --key 'order.*'\n  \
                            corelane amqp bind amq.headers reports --arg x-match=all --arg format=pdf")]
    Bind(BindArgs),
    /// Remove a binding, given its routing key and arguments or its ID
    Unbind {
        /// The binding.
        #[command(flatten)]
        binding: BindArgs,
        /// The binding's ID, from `corelane amqp binding list --json`
        #[arg(long, conflicts_with_all = ["key", "arguments"])]
        id: Option<String>,
    },
    /// List bindings
    #[command(subcommand)]
    Binding(BindingCommand),
    /// Publish one message and wait until it is stored; exits with 1 if it is unroutable
    #[command(after_help = "Examples:\n  corelane amqp publish --queue orders hello\n  \
                            corelane amqp publish --exchange events --key order.paid --header attempt=1 < order.json")]
    Publish(PublishArgs),
    /// List consumers
    #[command(subcommand)]
    Consumer(ListCommand),
    /// Create, list and delete virtual hosts
    #[command(subcommand)]
    Vhost(VhostCommand),
    /// Manage policies, which apply settings to queues and exchanges by name
    #[command(subcommand)]
    Policy(PolicyCommand),
    /// Export and import definitions in RabbitMQ's format
    #[command(subcommand)]
    Definitions(DefinitionsCommand),
    /// Move the messages of queues from a running RabbitMQ, or back to it
    Shovel(Box<ShovelArgs>),
}

/// The only subcommand of objects that can only be listed.
#[derive(Debug, Subcommand)]
pub enum ListCommand {
    /// List them on all nodes
    #[command(visible_alias = "ls")]
    List(ListArgs),
}

/// Options of every listing. The broker applies them.
#[derive(Debug, Default, Args)]
pub struct ListArgs {
    /// List only rows with a name, user or routing key that contains this text, ignoring case
    pub text: Option<String>,
    /// Sort by this column, named as in the JSON output, such as ready
    #[arg(long, value_name = "COLUMN")]
    pub sort: Option<String>,
    /// Reverse the order
    #[arg(long, short)]
    pub reverse: bool,
    /// List at most N rows, up to 500 [default: all, or 100 with --page]
    #[arg(long, short = 'n', value_name = "N", value_parser = clap::value_parser!(u16).range(1..=500))]
    pub count: Option<u16>,
    /// List only this page, counting from 1; the JSON output is then an object with the rows and their totals
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub page: Option<u32>,
}

/// The object that a command deletes or empties.
#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// Name
    pub name: String,
    /// Confirmation options.
    #[command(flatten)]
    pub consent: ConfirmArgs,
}

/// Subcommands of `corelane amqp policy`.
#[derive(Debug, Subcommand)]
pub enum PolicyCommand {
    /// List policies
    #[command(visible_alias = "ls")]
    List(ListArgs),
    /// Create or replace a policy
    #[command(after_help = "Example:\n  corelane amqp policy set limits '^orders' max-length=10000 \
                            dead-letter-exchange=dlx --apply-to queues")]
    Set {
        /// Policy name
        name: String,
        /// Regular expression for the names of the queues and exchanges to which the policy applies
        pattern: String,
        /// Settings, typed like the values of --arg
        #[arg(required = true, value_name = "KEY=VALUE", value_parser = parse_argument)]
        definition: Vec<Argument>,
        /// The objects to which the policy applies
        #[arg(long, value_name = "KIND", default_value = "all")]
        #[arg(value_parser = ["all", "queues", "classic_queues", "quorum_queues", "streams", "jms_queues", "dead_letter_queues", "exchanges"])]
        apply_to: String,
        /// Among the policies that match an object, only the one with the highest priority applies
        #[arg(long, value_name = "N", default_value_t = 0, allow_negative_numbers = true)]
        priority: i32,
        /// Confirmation options.
        #[command(flatten)]
        consent: ConfirmArgs,
    },
    /// Delete a policy
    #[command(visible_alias = "rm")]
    Delete(RemoveArgs),
}

/// Subcommands of `corelane amqp definitions`.
#[derive(Debug, Subcommand)]
pub enum DefinitionsCommand {
    /// Export virtual hosts, users, permissions, policies, exchanges, queues and bindings, but no messages
    Export {
        /// Output file [default: standard output]
        file: Option<PathBuf>,
    },
    /// Import definitions from Corelane or RabbitMQ; objects that the file does not name remain
    Import {
        /// Input file [default: standard input]
        file: Option<PathBuf>,
    },
}

/// The name and value of an entry in an AMQP field table.
pub type Argument = (String, Value);

/// Parses `KEY=VALUE`. A value that is valid JSON has that type, and any other is a string.
pub(super) fn parse_argument(text: &str) -> Result<Argument, &'static str> {
    let (key, value) = text.split_once('=').filter(|(key, _)| !key.is_empty()).ok_or("expected KEY=VALUE")?;
    Ok((key.to_owned(), serde_json::from_str(value).unwrap_or_else(|_| value.into())))
}
