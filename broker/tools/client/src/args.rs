//! The command-line options that several tools share. The TLS and SASL options match those of `loadgen`.

use std::path::PathBuf;

use clap::Args;

/// Options for connecting to a cluster.
#[derive(Debug, Clone, Default, Args)]
pub struct ServerArgs {
    /// Bootstrap server (Corelane or Kafka); a comma-separated list is tried in order [default: from the
    /// current context, or 127.0.0.1:9092]
    #[arg(long, short = 's', global = true, value_name = "HOST:PORT", env = "CORELANE_BOOTSTRAP")]
    #[arg(visible_aliases = ["bootstrap-server", "brokers"], visible_short_alias = 'b', help_heading = "Server")]
    pub server: Option<String>,
    /// Use the server and credentials saved in this context
    #[arg(long, global = true, value_name = "NAME", env = "CORELANE_CONTEXT", help_heading = "Server")]
    pub context: Option<String>,
    /// TLS and SASL options.
    #[command(flatten)]
    pub security: SecurityArgs,
}

/// Confirmation options for commands that preview their changes.
#[derive(Debug, Clone, Copy, Args)]
pub struct ConfirmArgs {
    /// Show what would change without changing it
    #[arg(long)]
    pub dry_run: bool,
    /// Skip the confirmation prompt
    #[arg(long, short, aliases = ["execute", "no-confirm"], conflicts_with = "dry_run")]
    pub yes: bool,
}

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

/// Selects the resource to configure. With no option, the target is all brokers.
#[derive(Debug, Default, Args)]
#[group(multiple = false)]
pub struct ConfigTarget {
    /// Target one broker
    #[arg(long, value_name = "ID", visible_alias = "node")]
    pub broker: Option<i32>,
    /// Target a topic
    #[arg(long, value_name = "NAME")]
    pub topic: Option<String>,
    /// Target a consumer group or share group
    #[arg(long, value_name = "ID")]
    pub group: Option<String>,
}

/// Options for decoding records through a schema registry.
#[derive(Debug, Clone, Default, Args)]
pub struct SchemaArgs {
    /// Decode Avro, Protobuf and JSON Schema keys and values to JSON through this registry; a comma-separated list
    /// is tried in order
    #[arg(long, value_name = "URL", env = "CORELANE_SCHEMA_REGISTRY", hide_env_values = true)]
    pub schema_registry: Option<String>,
    /// Properties file with the registry's basic.auth.user.info or bearer.auth.token, and its ssl.* settings
    #[arg(long, value_name = "FILE", env = "CORELANE_SCHEMA_REGISTRY_CONFIG", requires = "schema_registry")]
    pub schema_registry_config: Option<PathBuf>,
}
