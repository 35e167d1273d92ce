//! Arguments of `corelane amqp shovel`.

use std::path::PathBuf;

use broker_client::units::parse_duration_ms;
use clap::Args;

/// Options of `corelane amqp shovel`.
#[derive(Debug, Args)]
#[command(after_help = "\
Each message goes to the queue of the same name, at least once and in order. The queues must exist on the target. To \
resume after an interruption, run the command again.

A URL is amqp[s]://[USER@]HOST[:PORT][,HOST[:PORT]...][/VHOST]. The default user is guest. The options under \"TLS and \
authentication\", or the current context, provide the defaults for the target.

Examples:
  corelane amqp shovel --from amqp://localhost --to amqp://localhost:5673 orders invoices
  corelane amqp shovel --from amqp://admin@rabbit --from-password-file rabbit.password --to amqps://corelane --all")]
pub struct ShovelArgs {
    /// Queues to drain
    #[arg(value_name = "QUEUE", required_unless_present = "all")]
    pub queues: Vec<String>,
    /// Drain all queues of the selected virtual host, or else of the whole broker
    #[arg(long, conflicts_with = "queues")]
    pub all: bool,
    /// Keep moving new messages until interrupted
    #[arg(long, short)]
    pub follow: bool,
    /// Give up on a queue that makes no progress for this long [default: 2m, or never with --follow]
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout_ms)]
    pub timeout: Option<u64>,
    /// Unacknowledged messages per queue; a failure can duplicate them
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u16).range(1..))]
    pub prefetch: u16,
    /// Also drain queues with a delivery limit, although each interruption uses up one delivery of the prefetched
    /// messages
    #[arg(long)]
    pub allow_delivery_limit: bool,

    /// The broker to drain
    #[arg(long, value_name = "URL", help_heading = "Source")]
    pub from: String,
    /// File whose first line is the password of the user in --from
    #[arg(long, value_name = "FILE", help_heading = "Source")]
    pub from_password_file: Option<PathBuf>,
    /// The source's management API [default: HTTP on port 15672 of its first host, or HTTPS on 15671 for amqps]
    #[arg(long, value_name = "URL", help_heading = "Source")]
    pub from_management: Option<String>,
    /// Verify the source against the certificates in this file, instead of the system trust store
    #[arg(long, value_name = "FILE", help_heading = "Source")]
    pub from_tls_ca: Option<PathBuf>,
    /// Client certificate and private key for the source (PEM)
    #[arg(long, value_name = "FILE", help_heading = "Source")]
    pub from_tls_cert: Option<PathBuf>,

    /// The broker that receives the messages
    #[arg(long, value_name = "URL", help_heading = "Target")]
    pub to: String,
    /// File whose first line is the password of the user in --to
    #[arg(long, value_name = "FILE", help_heading = "Target")]
    pub to_password_file: Option<PathBuf>,
    /// Verify the target against the certificates in this file, instead of the system trust store
    #[arg(long, value_name = "FILE", help_heading = "Target")]
    pub to_tls_ca: Option<PathBuf>,
    /// Client certificate and private key for the target (PEM)
    #[arg(long, value_name = "FILE", help_heading = "Target")]
    pub to_tls_cert: Option<PathBuf>,
}

fn parse_timeout_ms(text: &str) -> Result<u64, &'static str> {
    parse_duration_ms(text)
        .filter(|ms| *ms > 0)
        .ok_or("expected a positive duration with a unit, such as 30s or 10m")
}
