//! Arguments of the commands that show the resources of all protocols together.

use broker_client::args::ServerArgs;
use broker_transfer::args::QUEUE_PROTOCOLS;
use clap::{ArgGroup, Args};

use super::amqp::{Argument, parse_argument};

/// Options of `corelane queue list`.
#[derive(Debug, Args)]
pub struct QueueListArgs {
    /// List only the queues whose names contain this text
    pub text: Option<String>,
    /// List only share groups (kafka), the queues of AMQP, JMS and STOMP clients (amqp), or POP groups (rocketmq)
    #[arg(long, value_parser = QUEUE_PROTOCOLS)]
    pub protocol: Option<String>,
    /// List only the AMQP queues of this virtual host
    #[arg(long, value_name = "NAME")]
    pub vhost: Option<String>,
    /// Start after the AMQP queue of this name, in the virtual host of --vhost or else in /
    #[arg(long, value_name = "NAME")]
    pub after: Option<String>,
    /// Sort by this column, named as in the JSON output, such as ready
    #[arg(long, value_name = "COLUMN")]
    pub sort: Option<String>,
    /// Reverse the order of --sort
    #[arg(long, short, requires = "sort")]
    pub reverse: bool,
    /// List at most N queues
    #[arg(long, short = 'n', value_name = "N")]
    pub count: Option<usize>,
}

const CONNECTION_PROTOCOLS: [&str; 6] = ["kafka", "amqp", "mqtt", "stomp", "rocketmq", "management"];

/// Options of `corelane connection list`.
#[derive(Debug, Args)]
pub struct ConnectionListArgs {
    /// List only the connections whose address, user or client ID contains this text; a connection's ID also shows
    /// its channels
    pub text: Option<String>,
    /// List only the connections of this protocol
    #[arg(long, value_parser = CONNECTION_PROTOCOLS)]
    pub protocol: Option<String>,
    /// List only the connections to this virtual host
    #[arg(long, value_name = "NAME")]
    pub vhost: Option<String>,
    /// List at most N connections
    #[arg(long, short = 'n', value_name = "N")]
    pub count: Option<usize>,
}

/// Options of `corelane connection top`.
#[derive(Debug, Args)]
pub struct ConnectionTopArgs {
    /// Count only the clients whose user or client ID contains this text
    pub text: Option<String>,
    /// Count only the clients of this protocol
    #[arg(long, value_parser = CONNECTION_PROTOCOLS)]
    pub protocol: Option<String>,
    /// Show one row for each client ID of a user, or for each user
    #[arg(long, value_parser = ["client", "user"], default_value = "client")]
    pub by: String,
    /// Sort by the traffic in both directions, to the broker or from it, or by the throttled time
    #[arg(long, value_parser = ["total", "in", "out", "throttled"], default_value = "total")]
    pub sort: String,
    /// Show at most N rows
    #[arg(long, short = 'n', value_name = "N")]
    pub count: Option<usize>,
}

/// Options of `corelane connection close`.
#[derive(Debug, Args)]
pub struct ConnectionCloseArgs {
    /// Connection ID, from `corelane connection list`
    #[arg(required_unless_present = "user")]
    pub id: Option<String>,
    /// Close all connections of this user, in every protocol
    #[arg(long, value_name = "NAME", conflicts_with = "id")]
    pub user: Option<String>,
    /// The reason that AMQP, MQTT 5 and STOMP clients receive
    #[arg(long, value_name = "TEXT", default_value = "Closed by an operator")]
    pub reason: String,
}

/// Options of `corelane find`.
#[derive(Debug, Args)]
#[command(after_help = "To look for records or messages, use `corelane search`.")]
pub struct FindArgs {
    /// A part of the name, in any case
    pub text: String,
    /// Show at most N resources, with the shortest names first
    #[arg(long, short = 'n', value_name = "N", default_value_t = 50)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=200))]
    pub count: u16,
    /// Connection options.
    #[command(flatten)]
    pub server: ServerArgs,
}

/// Options of `corelane flow`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("focus"))]
pub struct FlowArgs {
    /// Show only the paths into and out of this topic
    #[arg(long, value_name = "NAME", group = "focus")]
    pub topic: Option<String>,
    /// Show only the paths into and out of this AMQP queue
    #[arg(long, value_name = "NAME", group = "focus")]
    pub queue: Option<String>,
    /// Show only the paths into and out of this exchange
    #[arg(long, value_name = "NAME", group = "focus")]
    pub exchange: Option<String>,
    /// Virtual host [default: / for --queue and --exchange, otherwise all]
    #[arg(long, value_name = "NAME")]
    pub vhost: Option<String>,
    /// Measure the rates of groups since this `sample` of an earlier JSON output, instead of waiting
    #[arg(long, value_name = "SAMPLE", hide = true)]
    pub since: Option<String>,
    /// Connection options.
    #[command(flatten)]
    pub server: ServerArgs,
}

/// Options of `corelane route`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("start").required(true), after_help = "\
No message is sent. To check a publisher's permissions, use `corelane user can`.

Examples:
  corelane route --exchange events --key order.paid
  corelane route --mqtt-topic sensors/7/temperature")]
pub struct RouteArgs {
    /// Exchange to which the message is published; amq.default is the default exchange
    #[arg(long, value_name = "NAME", group = "start")]
    pub exchange: Option<String>,
    /// Routing key
    #[arg(long, short, conflicts_with = "mqtt_topic")]
    pub key: Option<String>,
    /// MQTT topic to which the message is published
    #[arg(long, value_name = "TOPIC", group = "start")]
    pub mqtt_topic: Option<String>,
    /// Message header, whose value has its JSON type or is a string (repeatable)
    #[arg(long = "header", short = 'H', value_name = "KEY=VALUE", value_parser = parse_argument)]
    pub headers: Vec<Argument>,
    /// Virtual host
    #[arg(long, value_name = "NAME", default_value = "/")]
    pub vhost: String,
    /// Connection options.
    #[command(flatten)]
    pub server: ServerArgs,
}
