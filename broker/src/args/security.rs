//! The command line of TLS, logins and users. Its options are those of `loadgen`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

const HEADING: &str = "TLS and login";

/// How a command gets in.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub struct SecurityArgs {
    /// Speak TLS, and trust the certificates of the system
    #[arg(long, global = true, help_heading = HEADING, env = "CORELANE_TLS")]
    pub tls: bool,
    /// Speak TLS, and trust those in this PEM file
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE", env = "CORELANE_TLS_CA")]
    pub tls_ca: Option<PathBuf>,
    /// Show this certificate (PEM)
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE", env = "CORELANE_TLS_CERT")]
    pub tls_cert: Option<PathBuf>,
    /// Its key, if that is in another file
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE", env = "CORELANE_TLS_KEY")]
    pub tls_key: Option<PathBuf>,
    /// Log in as this user
    #[arg(long, global = true, help_heading = HEADING, value_name = "USER", env = "CORELANE_SASL_USER")]
    pub sasl_user: Option<String>,
    /// A file whose first line is the password, or the token
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE", env = "CORELANE_SASL_PASSWORD_FILE")]
    pub sasl_password_file: Option<PathBuf>,
    /// How [default: SCRAM-SHA-256]
    #[arg(long, global = true, help_heading = HEADING, value_name = "NAME", env = "CORELANE_SASL_MECHANISM")]
    #[arg(value_parser = ["SCRAM-SHA-256", "SCRAM-SHA-512", "PLAIN", "OAUTHBEARER"])]
    pub sasl_mechanism: Option<String>,
}

/// What to do with users.
#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Create a user, and print its password unless one is given
    #[command(after_help = "Example:\n  corelane user create alice > alice.password")]
    Create(PasswordArgs),
    /// Give a user another password, and print it unless one is given
    Password(PasswordArgs),
    /// List the users and their mechanisms
    #[command(visible_alias = "ls")]
    List,
    /// Delete a user
    #[command(visible_alias = "rm")]
    Delete {
        /// The user's name
        name: String,
    },
}

/// Whose password, and which.
#[derive(Debug, Args)]
pub struct PasswordArgs {
    /// The user's name
    pub name: String,
    /// A file whose first line is the password; /dev/stdin reads it from a pipe [default: a random one]
    #[arg(long, value_name = "FILE")]
    pub password_file: Option<PathBuf>,
}
