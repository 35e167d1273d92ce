//! TLS and SASL options, which match those of `loadgen`, and the arguments of `corelane user`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

const HEADING: &str = "TLS and authentication";

/// TLS and SASL options for connecting to a broker.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub struct SecurityArgs {
    /// Connect with TLS, verifying the broker against the system trust store
    #[arg(long, global = true, help_heading = HEADING, env = "CORELANE_TLS")]
    pub tls: bool,
    /// Connect with TLS, verifying the broker against the certificates in this PEM or JKS file
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE", env = "CORELANE_TLS_CA")]
    pub tls_ca: Option<PathBuf>,
    /// Client certificate for mTLS (PEM)
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE", env = "CORELANE_TLS_CERT")]
    pub tls_cert: Option<PathBuf>,
    /// Private key for --tls-cert, if it is in a separate file
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE", env = "CORELANE_TLS_KEY")]
    pub tls_key: Option<PathBuf>,
    /// Kafka client properties file with security.protocol, ssl.* and sasl.* settings, such as a keystore and
    /// its password; the other options override it
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE")]
    #[arg(aliases = ["consumer.config", "producer.config"])]
    pub command_config: Option<PathBuf>,
    /// SASL user name
    #[arg(long, global = true, help_heading = HEADING, value_name = "USER", env = "CORELANE_SASL_USER")]
    pub sasl_user: Option<String>,
    /// File whose first line is the SASL password or OAuth token
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE", env = "CORELANE_SASL_PASSWORD_FILE")]
    pub sasl_password_file: Option<PathBuf>,
    /// SASL mechanism [default: SCRAM-SHA-256]
    #[arg(long, global = true, help_heading = HEADING, value_name = "NAME", env = "CORELANE_SASL_MECHANISM")]
    #[arg(value_parser = ["SCRAM-SHA-256", "SCRAM-SHA-512", "PLAIN", "OAUTHBEARER"])]
    pub sasl_mechanism: Option<String>,
}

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
}
