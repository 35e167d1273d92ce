//! The operation `mqtt/find-sessions`, for `corelane route` and `corelane find`.
//!
//! Each shard searches the coordinators that it leads, so only the matches cross the network.

use std::collections::BTreeSet;

use broker_server::operations::{self, Reply, Request};
use serde_json::{Value, json};

use crate::Mqtt;
use crate::state::SessionQuery;

/// The number of sessions in one response.
const FOUND_SESSIONS_MAX: usize = 200;

/// Returns `{sessions, truncated, complete}`. The sessions have `text` in their client identifier or, with `vhost` and
/// `topic`, would receive that topic. `complete` is false if a coordinator did not respond.
pub(super) async fn find(mqtt: &Mqtt, request: &Request) -> Value {
    let (mut sessions, mut coordinators) = (Vec::new(), 0);
    if mqtt.partition_count() > 0 {
        for (_, reply) in
            operations::gather_shards(&request.context, "mqtt/find-sessions", &request.body).await
        {
            let Ok(mut reply) = reply else { continue };
            coordinators += reply["coordinators"].as_i64().unwrap_or(0);
            sessions.extend(reply["sessions"].as_array_mut().map(std::mem::take).unwrap_or_default());
            keep_best(&mut sessions);
            reactor::yield_if_needed().await;
        }
    }
    let is_truncated = sessions.len() > FOUND_SESSIONS_MAX;
    sessions.truncate(FOUND_SESSIONS_MAX);
    let is_complete = coordinators >= i64::from(mqtt.partition_count());
    json!({ "sessions": sessions, "truncated": is_truncated, "complete": is_complete })
}

/// Returns this shard's part of [`find`].
pub(super) async fn on_shard(mqtt: &Mqtt, request: &Request) -> Reply {
    let query = match request.body["topic"].as_str() {
        Some(topic) => SessionQuery::Receives { vhost: request.text("vhost")?, topic },
        None => SessionQuery::Contains(request.text("text")?.to_lowercase()),
    };
    let (mut sessions, mut coordinators) = (Vec::new(), 0);
    for coordinator in mqtt.coordinators.all() {
        let mut after = None;
        while let Some((matches, next)) = coordinator.search(&query, after.as_ref()).await {
            for found in matches {
                let name = &found.name;
                if sessions
                    .get(FOUND_SESSIONS_MAX)
                    .is_none_or(|last| rank(&name.key.client_id) < rank(name_of(last)))
                {
                    sessions.push(json!({
                        "kind": "session", "protocol": "mqtt", "vhost": name.key.vhost, "name": name.key.client_id,
                        "user": name.user, "connected": found.is_connected, "filter": found.filter,
                    }));
                    reactor::yield_if_needed().await;
                }
            }
            keep_best(&mut sessions);
            if next.is_none() {
                coordinators += 1;
                break;
            }
            after = next;
        }
    }
    Ok(json!({ "sessions": sessions, "coordinators": coordinators }))
}

/// Returns the names of the virtual hosts that have sessions on this shard, for `corelane flow`.
pub(super) async fn vhosts_on_shard(mqtt: &Mqtt) -> Value {
    let mut vhosts = BTreeSet::new();
    for coordinator in mqtt.coordinators.all() {
        let mut after = None;
        while let Some((found, Some(next))) =
            coordinator.search(&SessionQuery::FirstOfVhost, after.as_ref()).await
        {
            vhosts.extend(found.iter().map(|it| it.name.key.vhost.clone()));
            after = Some(next);
        }
    }
    json!(vhosts)
}

/// Keeps the shortest client identifiers, and so any exact match. One extra session shows that the result is truncated.
fn keep_best(sessions: &mut Vec<Value>) {
    sessions.sort_by(|a, b| rank(name_of(a)).cmp(&rank(name_of(b))));
    sessions.truncate(FOUND_SESSIONS_MAX + 1);
}

fn name_of(session: &Value) -> &str {
    session["name"].as_str().unwrap_or_default()
}

fn rank(client_id: &str) -> (usize, &str) {
    (client_id.len(), client_id)
}
