//! `corelane route`: shows the queues, topics and MQTT sessions that a message would reach.
//!
//! The JSON object has `queues`, `topics` and `sessions`, which are references with `detail`, and `notes` and
//! `truncated`.

use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::{client_settings, output};
use broker_metadata::messaging::topic_permissions::MQTT_EXCHANGE;
use broker_operations::mqtt::{FindSessions, FoundSession};
use broker_operations::route::{Route, Test};
use broker_operations::to_json;
use serde_json::{Value, json};

use super::{find_sessions, phrase};
use crate::args::inventory::RouteArgs;
use crate::operation;

pub(crate) fn run(args: &RouteArgs) -> Result<(), CliError> {
    let connection = &mut Connection::open(client_settings::server())?;
    let request = Test {
        vhost: args.vhost.clone(),
        exchange: args.exchange.as_deref().unwrap_or(MQTT_EXCHANGE).to_owned(),
        key: Some(args.key.clone().unwrap_or_default()),
        mqtt_topic: args.mqtt_topic.clone(),
        headers: args.headers.iter().cloned().collect(),
        limit: None,
    };
    let Route { queues, topics, truncated: mut is_truncated, mqtt_topic, may_list_sessions, mut notes } =
        operation::call_on(connection, &request, "test the route")?;
    let [queues, topics] = [queues, topics].map(|mut destinations| {
        destinations.sort_by_cached_key(|it| phrase(&it.reference()));
        destinations.iter().map(to_json).collect::<Vec<_>>()
    });
    let mut sessions = Vec::new();
    if mqtt_topic.is_some() && may_list_sessions {
        let request = FindSessions { text: None, vhost: Some(args.vhost.clone()), topic: mqtt_topic };
        let found = find_sessions(connection, &request)?;
        if !found.complete {
            notes.push("A session coordinator did not respond, so MQTT sessions may be missing.".into());
        }
        is_truncated |= found.truncated;
        sessions.extend(found.sessions.iter().map(session_row));
    } else if mqtt_topic.is_some() {
        notes.push("Listing the MQTT sessions requires the permission to describe the cluster.".into());
    }
    let rows = [&queues[..], &topics, &sessions].concat();
    if is_truncated {
        notes.push("There are more destinations than are shown.".into());
    } else if rows.is_empty() {
        notes.insert(0, "No queue, topic or session matches.".into());
    }
    let report = json!({ "queues": queues, "topics": topics, "sessions": sessions, "notes": notes, "truncated": is_truncated });
    output::print(&report, |_| {
        output::sections([
            output::table(&rows.into(), &["kind", "vhost", "name", "detail"]),
            notes.iter().flat_map(|note| [note.as_str(), "\n"]).collect(),
        ])
    })
}

fn session_row(session: &FoundSession) -> Value {
    let (user, filter) = (&session.user, session.filter.as_deref().unwrap_or_default());
    let state = if session.connected { "connected" } else { "offline" };
    let sharing = if filter.starts_with("$share/") { " (one member gets each message)" } else { "" };
    let mut row = to_json(session);
    row["detail"] = format!("{user}, {state}, subscribed to {filter}{sharing}").into();
    row
}
