//! Arguments of `corelane acl`.

use std::net::Ipv6Addr;

use broker_metadata::acls::host::{Host, InvalidHost};
use broker_metadata::records::acl::Access;
use clap::{Args, Subcommand};

const OPERATIONS: &str = "read, write, create, delete, alter, describe, describe-configs, alter-configs, \
                          cluster-action, idempotent-write, two-phase-commit, all";
const EXAMPLES: &str = "Examples:
  corelane acl allow till write --topic orders
  corelane acl allow billing read --topic orders --group billing
  corelane acl allow shop all --prefix --topic shop- --group shop- --transactional-id shop-";

/// Subcommands of `corelane acl`.
#[derive(Debug, Subcommand)]
pub enum AclCommand {
    /// Allow a user to perform operations on resources
    #[command(after_help = EXAMPLES)]
    Allow(CreateArgs),
    /// Deny operations to a user; deny rules take precedence over allow rules
    Deny(CreateArgs),
    /// List all ACLs, or only the ACLs of a user or of resources
    #[command(visible_alias = "ls")]
    List {
        /// User name
        user: Option<String>,
        /// Resources to filter by.
        #[command(flatten)]
        on: ResourceArgs,
    },
    /// Delete ACLs, given the same arguments as `allow`; with only a user name, delete all of that user's
    /// allow rules
    #[command(visible_alias = "rm", mut_arg("operations", |operations| operations.required(false)))]
    Delete {
        /// Delete deny rules instead of allow rules
        #[arg(long)]
        deny: bool,
        /// The rules to delete.
        #[command(flatten)]
        rule: RuleArgs,
    },
}

/// Arguments of `corelane acl allow` and `deny`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// The new rule.
    #[command(flatten)]
    pub rule: RuleArgs,
    /// Accept an unknown user, such as that of a certificate or token, and names that look misspelled
    #[arg(long)]
    pub force: bool,
}

/// An ACL rule: user, operations, resources and client host.
#[derive(Debug, Args)]
pub struct RuleArgs {
    /// User name; '*' matches all users, including unauthenticated ones
    pub user: String,
    /// Each operation applies to those resources that support it.
    #[arg(required = true, value_delimiter = ',', value_parser = parse_operation, help = format!("Comma-separated list of: {OPERATIONS}"))]
    pub operations: Vec<Access>,
    /// The resources that the rule applies to.
    #[command(flatten)]
    pub on: ResourceArgs,
    /// Treat the resource names as prefixes
    #[arg(long)]
    pub prefix: bool,
    /// Apply only to clients from this IP address or subnet, such as 10.0.0.0/8; '*' matches any
    #[arg(long, value_name = "IP[/BITS]", value_parser = parse_host)]
    pub host: Option<String>,
}

/// The resources of an ACL rule. Each named resource option can be repeated.
#[derive(Debug, Default, Args)]
pub struct ResourceArgs {
    /// Topic name; '*' matches all topics
    #[arg(long, value_name = "NAME")]
    pub topic: Vec<String>,
    /// Consumer group ID; '*' matches all groups
    #[arg(long, value_name = "ID")]
    pub group: Vec<String>,
    /// Transactional ID; '*' matches all IDs
    #[arg(long, value_name = "ID")]
    pub transactional_id: Vec<String>,
    /// The cluster resource, which covers nodes, broker settings, users and ACLs
    #[arg(long)]
    pub cluster: bool,
}

/// Parses an operation name. Also accepts the spelling used by `kafka-acls.sh`.
fn parse_operation(name: &str) -> Result<Access, String> {
    let name = name.replace(['-', '_'], "");
    let found = Access::EACH.iter().find(|operation| format!("{operation:?}").eq_ignore_ascii_case(&name));
    found.copied().ok_or_else(|| format!("expected one of {OPERATIONS}"))
}

/// Parses an ACL host. A single IPv6 address is formatted as Java formats it, because Kafka compares it as a
/// string.
fn parse_host(text: &str) -> Result<String, InvalidHost> {
    text.parse::<Host>()?;
    Ok(match text.parse::<Ipv6Addr>() {
        Ok(address) => address.segments().map(|part| format!("{part:x}")).join(":"),
        Err(_) => text.to_owned(),
    })
}
