//! `corelane connection`: lists and closes the client connections of all protocols, and ranks their clients.

use std::cmp::Reverse;

use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, note, pluralize};
use broker_client::{client_settings, operation};
use broker_operations::connections::{Close, Closed, List, Selector, Top};
use broker_operations::{Page, to_json};
use serde_json::{Value, json};

use crate::args::ConnectionCommand;
use crate::args::inventory::{ConnectionCloseArgs, ConnectionListArgs, ConnectionTopArgs};

/// The interval at which brokers measure rates. Those of a younger connection may not be known yet.
const SAMPLE_INTERVAL_MS: u64 = 5_000;
const COLUMNS: [&str; 12] = [
    "id",
    "protocol",
    "client_id",
    "user",
    "address",
    "vhost",
    "unacked",
    "age_ms",
    "idle_ms",
    "traffic_bytes",
    "in_byte_rate",
    "out_byte_rate",
];
const LOAD_COLUMNS: [&str; 5] = ["in_byte_rate", "out_byte_rate", "throttled_percent", "connections", "host"];
const CHANNEL_COLUMNS: [&str; 7] =
    ["channel", "consumers", "prefetch", "unacked", "unconfirmed", "confirm", "transactional"];

pub(crate) fn run(command: &ConnectionCommand) -> Result<(), CliError> {
    match command {
        ConnectionCommand::List(args) => list(args),
        ConnectionCommand::Top(args) => top(args),
        ConnectionCommand::Close(args) => close(args),
    }
}

fn list(args: &ConnectionListArgs) -> Result<(), CliError> {
    let request = List {
        text: args.text.clone(),
        protocol: args.protocol.clone(),
        vhost: args.vhost.clone(),
        after: None,
    };
    let mut connection = Connection::open(client_settings::server())?;
    let mut rows = operation::rows(&mut connection, request, args.count, "list connections")?;
    for row in &mut rows {
        let is_new = row["age_ms"].as_u64().is_some_and(|age_ms| age_ms < SAMPLE_INTERVAL_MS);
        if is_new && row["in_byte_rate"] == 0 && row["out_byte_rate"] == 0 {
            for key in ["in_byte_rate", "out_byte_rate", "throttled_percent"] {
                row[key] = Value::Null;
            }
        }
    }
    let channels = rows.first().map(|row| output::table(&row["channel_details"], &CHANNEL_COLUMNS));
    output::list(rows, &COLUMNS)?;
    match channels {
        Some(table) if !table.is_empty() && !output::is_json() => {
            output::write(format!("\n{table}").as_bytes())
        }
        _ => Ok(()),
    }
}

fn top(args: &ConnectionTopArgs) -> Result<(), CliError> {
    let request =
        Top { text: args.text.clone(), protocol: args.protocol.clone(), by_user: args.by == "user" };
    let Page { mut items, missing_nodes, .. } = operation::call(&request, "show the load of clients")?;
    operation::note_missing_nodes(missing_nodes, "the rates are incomplete");
    // The broker has sorted by the total, which also breaks ties.
    match args.sort.as_str() {
        "in" => items.sort_by_key(|it| Reverse(it.in_byte_rate)),
        "out" => items.sort_by_key(|it| Reverse(it.out_byte_rate)),
        "throttled" => items.sort_by_key(|it| Reverse(it.throttled_percent)),
        _ => {}
    }
    let names: &[&str] = if request.by_user { &["user"] } else { &["user", "client_id", "protocol"] };
    let rows = items.iter().take(args.count.unwrap_or(usize::MAX)).map(to_json);
    output::list(rows.collect(), &[names, &LOAD_COLUMNS].concat())
}

fn close(args: &ConnectionCloseArgs) -> Result<(), CliError> {
    let id = args.id.clone().unwrap_or_default();
    let (purpose, selector) = match &args.user {
        Some(user) => (format!("close the connections of {user}"), Selector::User(user.clone())),
        None => (format!("close connection {id}"), Selector::Id(id)),
    };
    let Closed { closed, missing_nodes } =
        operation::call(&Close { selector, reason: args.reason.clone() }, &purpose)?;
    for node in missing_nodes {
        note(&format!("node {node} is down or cut off, and keeps any connections that it has"));
    }
    let message = format!("closed {}", pluralize(closed, "connection"));
    output::print(&json!({ "message": message, "closed": closed }), |_| format!("{message}\n"))
}
