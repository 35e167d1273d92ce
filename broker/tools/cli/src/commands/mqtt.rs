//! `corelane mqtt`: manages MQTT clients, sessions, retained messages and topic permissions.
//!
//! Clients and permissions are resources of the management API. The other commands invoke the operations `mqtt/*`.

mod rule;

use std::ops::ControlFlow;

use broker_client::client_settings;
use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::output::{self, PagedList, note};
use serde_json::{Value, json};

use super::amqp::api::{Api, Target};
use crate::args::mqtt::{
    ClientCommand, MqttArgs, MqttCommand, PermissionCommand, RetainedCommand, SessionArgs, SessionCommand,
};
use crate::operation;

type Result<T = ()> = std::result::Result<T, CliError>;

const DEFAULT_VHOST: &str = "/";
const CLIENT_COLUMNS: [&str; 7] =
    ["vhost", "client_id", "user", "address", "protocol", "in_bytes", "out_bytes"];
const SESSION_COLUMNS: [&str; 10] = [
    "vhost",
    "client_id",
    "user",
    "state",
    "persistent",
    "subscriptions",
    "queued",
    "size_bytes",
    "percent_full",
    "expires_in_ms",
];
const SUBSCRIPTION_COLUMNS: [&str; 5] = ["filter", "qos", "no_local", "retain_as_published", "identifier"];
const RETAINED_COLUMNS: [&str; 5] = ["topic", "qos", "size_bytes", "expires_in_ms", "preview"];

pub(crate) fn run(args: &MqttArgs) -> Result {
    let (connection, vhost) = (&mut Connection::open(client_settings::server())?, args.vhost.as_deref());
    match &args.verb {
        MqttCommand::Client(ClientCommand::List(limit)) => list_clients(connection, vhost, limit.count),
        MqttCommand::Session(command) => session(connection, vhost, command),
        MqttCommand::Retained(command) => retained(connection, vhost.unwrap_or(DEFAULT_VHOST), command),
        MqttCommand::Rule(command) => rule::run(connection, vhost, command),
        MqttCommand::Permission(command) => permission(connection, vhost, command),
    }
}

fn list_clients(connection: &mut Connection, vhost: Option<&str>, count: Option<usize>) -> Result {
    let path = vhost.map_or(vec!["connections"], |vhost| vec!["vhosts", vhost, "connections"]);
    let target = Target::new(&path, "the MQTT clients")
        .with("columns", "vhost,client_properties.client_id,user,name,protocol,node,ssl,recv_oct,send_oct")
        .with("sort", "vhost,client_properties.client_id");
    let connections = into_rows(Api::new(connection, vhost)?.get(&target)?);
    let is_mqtt = |it: &&Value| it["protocol"].as_str().is_some_and(|protocol| protocol.contains("MQTT"));
    let rows = connections.iter().filter(is_mqtt).take(count.unwrap_or(usize::MAX)).map(|it| {
        json!({
            "vhost": it["vhost"],
            "client_id": it["client_properties"]["client_id"],
            "user": it["user"],
            "address": it["name"].as_str().and_then(|name| name.split(" -> ").next()),
            "protocol": it["protocol"],
            "node": it["node"],
            "tls": it["ssl"],
            "in_bytes": it["recv_oct"],
            "out_bytes": it["send_oct"],
        })
    });
    output::list(rows.collect(), &CLIENT_COLUMNS)
}

fn session(connection: &mut Connection, vhost: Option<&str>, command: &SessionCommand) -> Result {
    let mut call = |verb: &str, SessionArgs { client_id, user }: &SessionArgs| {
        let body = json!({ "vhost": vhost.unwrap_or(DEFAULT_VHOST), "client_id": client_id, "user": user });
        let purpose = format!("{verb} session '{client_id}'");
        operation::call_on(connection, &format!("mqtt/{verb}-session"), &body, &purpose)
    };
    match command {
        SessionCommand::List(limit) => {
            let body = json!({ "vhost": vhost, "count": limit.count });
            let mut reply = operation::call_on(connection, "mqtt/list-sessions", &body, "list sessions")?;
            let rows = into_rows(reply["rows"].take());
            if reply["has_more"] == true && limit.count != Some(rows.len()) {
                note(&format!("only the first {} sessions are listed", rows.len()));
            }
            output::list(rows, &SESSION_COLUMNS)
        }
        SessionCommand::Describe(session) => output::print(&call("describe", session)?, |session| {
            let keys =
                [&SESSION_COLUMNS[..], &["queued_limit", "size_limit_bytes", "in_flight", "node", "will"]]
                    .concat();
            output::sections([
                output::fields(session, &keys),
                output::table(&session["filters"], &SUBSCRIPTION_COLUMNS),
            ])
        }),
        SessionCommand::Delete { session, yes } => {
            let client_id = &session.client_id;
            output::confirm(*yes, &format!("Delete session '{client_id}' with its queued messages?"))?;
            call("delete", session)?;
            output::print_message(&format!("deleted session '{client_id}'"))
        }
    }
}

fn retained(connection: &mut Connection, vhost: &str, command: &RetainedCommand) -> Result {
    match command {
        RetainedCommand::List { filter, limit } => {
            let (mut list, mut remaining) = (PagedList::default(), limit.count.unwrap_or(usize::MAX));
            for_each_page(connection, "list", vhost, filter, |mut page| {
                let mut rows = into_rows(page["rows"].take());
                rows.truncate(remaining);
                remaining -= rows.len();
                list.add(rows, &RETAINED_COLUMNS)?;
                Ok(if remaining == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
            })?;
            list.finish()
        }
        RetainedCommand::Clear { filter, yes } => {
            output::confirm(
                *yes,
                &format!("Delete the retained messages that match '{filter}' in vhost '{vhost}'?"),
            )?;
            let mut cleared = 0;
            for_each_page(connection, "clear", vhost, filter, |page| {
                cleared += page["cleared"].as_u64().unwrap_or(0);
                Ok(ControlFlow::Continue(()))
            })?;
            let noun = if cleared == 1 { "message" } else { "messages" };
            output::print_message(&format!("cleared {cleared} retained {noun}"))
        }
    }
}

/// Invokes `mqtt/VERB-retained` for each page of the matching messages, and passes its replies to `visit`.
fn for_each_page(
    connection: &mut Connection,
    verb: &str,
    vhost: &str,
    filter: &str,
    mut visit: impl FnMut(Value) -> Result<ControlFlow<()>>,
) -> Result {
    let (name, purpose) = (format!("mqtt/{verb}-retained"), format!("{verb} retained messages"));
    let mut body = json!({ "vhost": vhost, "filter": filter });
    loop {
        let mut page = operation::call_on(connection, &name, &body, &purpose)?;
        body["after"] = page["next"].take();
        if visit(page)?.is_break() || body["after"].is_null() {
            return Ok(());
        }
    }
}

fn permission(connection: &mut Connection, vhost: Option<&str>, command: &PermissionCommand) -> Result {
    let mut api = Api::new(connection, vhost)?;
    let target_of = |user: &str| {
        let vhost = vhost.unwrap_or(DEFAULT_VHOST);
        let description = format!("the topic permissions of user '{user}' in vhost '{vhost}'");
        Target::new(&["mqtt-permissions", vhost, user], &description)
    };
    match command {
        PermissionCommand::List => {
            let target = Target::new(&["mqtt-permissions"], "the topic permissions").join(vhost.as_slice());
            output::list(into_rows(api.get(&target)?), &["vhost", "user", "write", "read"])
        }
        PermissionCommand::Set { user, write, read, .. } => {
            let target = target_of(user);
            api.put("set", &target, &json!({ "write": write, "read": read }))?;
            output::print_message(&format!(
                "set {target}; they only restrict a user who has permissions on amq.topic, so use `corelane user \
                 grant --mqtt-topic` to give access"
            ))
        }
        PermissionCommand::Delete { user, yes } => {
            let target = target_of(user);
            output::confirm(*yes, &format!("Delete {target}? This can allow more topics."))?;
            api.delete("delete", &target)?;
            output::print_message(&format!(
                "deleted {target}; this can widen access to all topics, so check `corelane user describe`"
            ))
        }
    }
}

fn into_rows(array: Value) -> Vec<Value> {
    if let Value::Array(rows) = array { rows } else { Vec::new() }
}
