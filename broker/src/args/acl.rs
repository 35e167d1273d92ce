//! The command line of ACLs.

use std::net::{AddrParseError, IpAddr};

use clap::{Args, Subcommand};

use crate::metadata::records::acl::{Access, WILDCARD};

const OPERATIONS: &str = "read, write, create, delete, alter, describe, describe-configs, alter-configs, \
                          cluster-action, idempotent-write, two-phase-commit, all";
const EXAMPLES: &str = "Examples:
  corelane acl allow till write --topic orders
  corelane acl allow billing read --topic orders --group billing
  corelane acl allow shop all --prefix --topic shop- --group shop- --transactional-id shop-";

/// What to do with ACLs.
#[derive(Debug, Subcommand)]
pub enum AclCommand {
    /// Let a user do something
    #[command(after_help = EXAMPLES)]
    Allow(RuleArgs),
    /// Forbid it, whatever else allows it
    Deny(RuleArgs),
    /// List all ACLs, or those that count for a user or for resources
    #[command(visible_alias = "ls")]
    List {
        /// The user's name
        user: Option<String>,
        /// For which.
        #[command(flatten)]
        on: ResourceArgs,
    },
    /// Take back what `allow` has given, by the same words; with a name alone, all that it has given that user
    #[command(visible_alias = "rm", mut_arg("operations", |operations| operations.required(false)))]
    Delete {
        /// Take back what `deny` has said instead
        #[arg(long)]
        deny: bool,
        /// Which.
        #[command(flatten)]
        rule: RuleArgs,
    },
}

/// Who, what, with what, and from where.
#[derive(Debug, Args)]
pub struct RuleArgs {
    /// The user's name; '*' is everybody, also who has not logged in
    pub user: String,
    /// Each is for those of the resources that have it.
    #[arg(required = true, value_delimiter = ',', value_parser = access, help = format!("Some of: {OPERATIONS}"))]
    pub operations: Vec<Access>,
    /// With what.
    #[command(flatten)]
    pub on: ResourceArgs,
    /// The names stand for all that begin so
    #[arg(long)]
    pub prefix: bool,
    /// Only from this address; '*' is any
    #[arg(long, value_name = "IP", value_parser = host)]
    pub host: Option<String>,
}

/// Any number of each.
#[derive(Debug, Args)]
pub struct ResourceArgs {
    /// A topic; '*' is all
    #[arg(long, value_name = "NAME")]
    pub topic: Vec<String>,
    /// A consumer group; '*' is all
    #[arg(long, value_name = "ID")]
    pub group: Vec<String>,
    /// A transactional id; '*' is all
    #[arg(long, value_name = "ID")]
    pub transactional_id: Vec<String>,
    /// The cluster itself: its nodes, settings, users and ACLs
    #[arg(long)]
    pub cluster: bool,
}

/// Also as Kafka's tool spells it.
fn access(word: &str) -> Result<Access, String> {
    let word = word.replace(['-', '_'], "");
    let found = Access::EACH.iter().find(|each| format!("{each:?}").eq_ignore_ascii_case(&word));
    found.copied().ok_or_else(|| format!("it is none of {OPERATIONS}"))
}

/// As Java writes it: Kafka compares texts.
pub fn host(text: &str) -> Result<String, AddrParseError> {
    match text.parse() {
        Ok(IpAddr::V6(address)) => Ok(address.segments().map(|part| format!("{part:x}")).join(":")),
        Err(error) if text != WILDCARD => Err(error),
        _ => Ok(text.to_owned()),
    }
}
