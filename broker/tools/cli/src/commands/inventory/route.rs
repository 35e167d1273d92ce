//! `corelane route`: shows the queues, topics and MQTT sessions that a message would reach.
//!
//! The JSON object has `queues`, `topics` and `sessions`, which are references with `detail`, and `notes` and
//! `truncated`.

use broker_client::connection::Connection;
use broker_client::error::CliError;
use broker_client::{client_settings, output};
use broker_metadata::messaging::topic_permissions::MQTT_EXCHANGE;
use serde_json::{Value, json};

use super::{find_sessions, phrase, text};
use crate::args::inventory::RouteArgs;
use crate::operation::{self, take_items};

pub(crate) fn run(args: &RouteArgs) -> Result<(), CliError> {
    let connection = &mut Connection::open(client_settings::server())?;
    let message = json!({
        "vhost": args.vhost, "exchange": args.exchange.as_deref().unwrap_or(MQTT_EXCHANGE),
        "key": args.key.as_deref().unwrap_or_default(), "mqtt_topic": args.mqtt_topic,
        "headers": args.headers.iter().cloned().collect::<Value>(),
    });
    let mut route = operation::call_on(connection, "route/test", &message, "test the route")?;
    let [mut queues, mut topics, mut notes] =
        ["queues", "topics", "notes"].map(|key| take_items(&mut route[key]));
    queues.sort_by_cached_key(phrase);
    topics.sort_by_cached_key(phrase);
    let (mut sessions, mut is_truncated) = (Vec::new(), route["truncated"] == true);
    if let Some(topic) = route["mqtt_topic"].as_str() {
        let mut found = find_sessions(connection, &route, &json!({ "vhost": args.vhost, "topic": topic }))?;
        if found.is_null() {
            notes.push("Listing the MQTT sessions requires the permission to describe the cluster.".into());
        } else if found["complete"] == false {
            notes.push("A session coordinator did not respond, so MQTT sessions may be missing.".into());
        }
        is_truncated |= found["truncated"] == true;
        sessions = take_items(&mut found["sessions"]);
        for session in &mut sessions {
            session["detail"] = detail(session).into();
        }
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
            notes.iter().filter_map(Value::as_str).flat_map(|note| [note, "\n"]).collect(),
        ])
    })
}

fn detail(session: &Value) -> String {
    let (user, filter) = (text(session, "user"), text(session, "filter"));
    let state = if session["connected"] == true { "connected" } else { "offline" };
    let sharing = if filter.starts_with("$share/") { " (one member gets each message)" } else { "" };
    format!("{user}, {state}, subscribed to {filter}{sharing}")
}
