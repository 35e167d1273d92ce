//! Arguments of `corelane user`.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{ArgAction, Args, Subcommand};

/// Subcommands of `corelane user`.
#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Create a user; generates and prints a password unless one is given
    #[command(after_help = "Example:\n  corelane user create alice > alice.password")]
    Create(PasswordArgs),
    /// Change a user's password; generates and prints one unless it is given
    #[command(after_help = "Example of a rotation without a failed login:\n  \
                            corelane user password alice --keep-old > alice.new\n  \
                            corelane user password alice --discard-old      once all clients have the new one")]
    Password {
        /// The user and the new password.
        #[command(flatten)]
        args: PasswordArgs,
        /// Keep the present password valid too, until --discard-old or a change without this option
        #[arg(long)]
        keep_old: bool,
        /// Only revoke the password that --keep-old has kept
        #[arg(long, conflicts_with_all = ["keep_old", "password_file"])]
        discard_old: bool,
    },
    /// List users
    #[command(visible_alias = "ls")]
    List,
    /// Show a user's rights in all protocols, and the forwards that it owns
    Describe {
        /// User name
        name: String,
        /// Accept a name that the broker does not know, such as that of a certificate or token
        #[arg(long)]
        force: bool,
    },
    /// Give a user rights on topics, queues or other objects, a role in a namespace, or a tag
    #[command(after_help = "Examples:\n  corelane user grant alice read --topic orders --group billing\n  \
                            corelane user grant alice read,write --queue jobs\n  \
                            corelane user grant shop read,write,manage --prefix --topic shop- --queue shop-\n  \
                            corelane user grant app read,write,manage --all --vhost store\n  \
                            corelane user grant sensor write --mqtt-topic 'sensors/{username}/#'\n  \
                            corelane user grant carol --namespace acme --role admin")]
    Grant {
        /// The user, the rights and the objects.
        #[command(flatten)]
        grant: GrantArgs,
        /// Role in the namespace, which replaces the previous one: "read" consumes, "write" also produces, and "admin"
        /// also creates, deletes and grants
        #[arg(long, requires = "namespace", value_parser = ["read", "write", "admin"])]
        role: Option<String>,
        /// Accept an unknown user, such as that of a certificate or token, and names that look misspelled
        #[arg(long)]
        force: bool,
    },
    /// Take back rights, a role or a tag, also from connected clients
    Revoke {
        /// The user, the rights and the objects.
        #[command(flatten)]
        grant: GrantArgs,
        /// Remove the regular expressions and topic permissions that RabbitMQ's tools have set in the virtual host
        #[arg(long)]
        patterns: bool,
        /// Give the forwards that would pause to this user
        #[arg(long, value_name = "USER")]
        transfer_to: Option<String>,
        /// Show the effect without changing anything
        #[arg(long)]
        dry_run: bool,
    },
    /// Show whether a user may perform an operation, and the rule that decides it
    #[command(after_help = "Example:\n  corelane user can alice write --queue jobs")]
    Can(CanArgs),
    /// Refuse a user in all protocols and close its connections; it keeps its password and rights
    Disable(RemovalArgs),
    /// Let a disabled user log in again
    Enable {
        /// User name
        name: String,
    },
    /// Delete a user with its grants, ALLOW ACLs, quotas and MQTT sessions, and close its connections
    #[command(visible_alias = "rm")]
    Delete(RemovalArgs),
}

/// Arguments of `corelane user grant` and `revoke`.
#[derive(Debug, Args)]
pub struct GrantArgs {
    /// User name
    pub name: String,
    /// Rights, separated by commas
    #[arg(num_args = 1, action = ArgAction::Set, value_delimiter = ',')]
    #[arg(value_parser = ["read", "write", "manage"])]
    pub rights: Vec<String>,
    /// The objects to which the rights apply.
    #[command(flatten)]
    pub objects: ObjectArgs,
    /// Treat the names as prefixes, which also cover later objects; the same as a final * in each name
    #[arg(long)]
    pub prefix: bool,
    /// All queues, exchanges and MQTT topics of the virtual host
    #[arg(long)]
    pub all: bool,
    /// Namespace of a role, which covers its topics, groups and virtual host
    #[arg(long, value_name = "NAME")]
    pub namespace: Option<String>,
    /// Tags for RabbitMQ's management API: management, policymaker, monitoring, administrator or impersonator
    #[arg(long, value_name = "TAG,...", value_delimiter = ',')]
    pub tag: Vec<String>,
}

/// The objects on which a user can have rights.
#[derive(Debug, Args)]
pub struct ObjectArgs {
    /// Topic or view; a consumer also needs --group
    #[arg(long, short, value_name = "NAME")]
    pub topic: Vec<String>,
    /// Consumer group or share group; for RocketMQ, this includes its retry and dead-letter topics
    #[arg(long, short, value_name = "NAME")]
    pub group: Vec<String>,
    /// AMQP or STOMP queue, or stream
    #[arg(long, value_name = "NAME")]
    pub queue: Vec<String>,
    /// AMQP exchange
    #[arg(long, value_name = "NAME")]
    pub exchange: Vec<String>,
    /// MQTT topic or filter, which also covers the same keys on amq.topic
    #[arg(long, value_name = "FILTER")]
    pub mqtt_topic: Vec<String>,
    /// Transactional ID of a producer
    #[arg(long, value_name = "ID")]
    pub transactional_id: Vec<String>,
    /// Virtual host of the queues, exchanges and MQTT topics [default: /]
    #[arg(long, value_name = "NAME")]
    pub vhost: Option<String>,
}

/// Arguments of `corelane user can`.
#[derive(Debug, Args)]
pub struct CanArgs {
    /// User name
    pub name: String,
    /// Operation; manage checks all operations that this right gives on the object
    #[arg(value_parser = [
        "login", "read", "write", "manage", "describe", "create", "alter", "delete", "bind", "purge", "describe-configs",
        "alter-configs",
    ])]
    pub operation: String,
    /// The object of the operation.
    #[command(flatten)]
    pub objects: ObjectArgs,
    /// Check an operation on the cluster
    #[arg(long)]
    pub cluster: bool,
    /// Address of the user's client, for ACLs that name a host [default: the address of this command]
    #[arg(long, value_name = "IP")]
    pub host: Option<IpAddr>,
    /// MQTT client ID, for filters that contain it
    #[arg(long, value_name = "ID")]
    pub client_id: Option<String>,
    /// Show only this protocol
    #[arg(long, value_parser = ["kafka", "amqp", "mqtt", "stomp", "rocketmq", "management"])]
    pub protocol: Option<String>,
    /// Accept a name that the broker does not know, such as that of a certificate or token
    #[arg(long)]
    pub force: bool,
}

/// Arguments of `corelane user disable` and `delete`.
#[derive(Debug, Args)]
pub struct RemovalArgs {
    /// User name
    pub name: String,
    /// Give the user's views, dead-letter routes and other forwards to this user, so that they keep running
    #[arg(long, value_name = "USER")]
    pub transfer_to: Option<String>,
    /// Proceed even for the last administrator, if a deletion pauses forwards, or to disable an unknown name
    #[arg(long)]
    pub force: bool,
    /// Show the effect without changing anything
    #[arg(long)]
    pub dry_run: bool,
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
