//! The operation `mqtt/find-sessions`, for `corelane route` and `corelane find`.
//!
//! Each shard searches the coordinators that it leads, so only the matches cross the network.

use std::collections::BTreeSet;
use std::rc::Rc;

use broker_operations::mqtt::{FindSessions, FoundSession, FoundSessions, ListVhostsOnShard};
use broker_server::operations::{Caller, Gathered, Reply, gather_shards, invalid};
use serde_derive::{Deserialize, Serialize};

use crate::Mqtt;
use crate::state::SessionQuery;

/// The number of sessions in one response.
const FOUND_SESSIONS_MAX: usize = 200;

broker_operations::operations! {
    "mqtt/find-on-shard": FindOnShard => FoundOnShard;
}

/// Searches the coordinators that one shard leads.
#[derive(Serialize, Deserialize)]
pub(super) struct FindOnShard(FindSessions);

#[derive(Serialize, Deserialize)]
pub(super) struct FoundOnShard {
    sessions: Vec<FoundSession>,
    /// The number of coordinators that were searched completely.
    coordinators: i64,
}

pub(super) async fn find(mqtt: &Rc<Mqtt>, caller: Caller, request: FindSessions) -> Reply<FoundSessions> {
    super::check_vhost(mqtt, request.vhost.as_deref())?;
    let (mut sessions, mut coordinators) = (Vec::new(), 0);
    let mut missing_nodes = Vec::new();
    if mqtt.partition_count() > 0 {
        let replies = gather_shards(&caller.context, &FindOnShard(request)).await;
        let gathered = Gathered::of_replies(&caller.context, replies);
        missing_nodes.extend(gathered.missing_nodes);
        for found in gathered.found {
            coordinators += found.coordinators;
            sessions.extend(found.sessions);
            keep_best(&mut sessions);
            reactor::yield_if_needed().await;
        }
    }
    let is_truncated = sessions.len() > FOUND_SESSIONS_MAX;
    sessions.truncate(FOUND_SESSIONS_MAX);
    let is_complete = coordinators >= i64::from(mqtt.partition_count());
    // A silent node does not matter if it coordinates no sessions.
    missing_nodes.retain(|_| !is_complete);
    Ok(FoundSessions { sessions, truncated: is_truncated, complete: is_complete, missing_nodes })
}

pub(super) async fn find_on_shard(mqtt: &Rc<Mqtt>, _: Caller, request: FindOnShard) -> Reply<FoundOnShard> {
    let query = match &request.0 {
        FindSessions { vhost: Some(vhost), topic: Some(topic), .. } => {
            SessionQuery::Receives { vhost, topic }
        }
        FindSessions { text: Some(text), topic: None, .. } => SessionQuery::Contains(text.to_lowercase()),
        _ => return Err(invalid("A search needs a text, or a virtual host and a topic.")),
    };
    let (mut sessions, mut coordinators) = (Vec::<FoundSession>::new(), 0);
    for coordinator in mqtt.coordinators.all() {
        let mut after = None;
        while let Some((matches, next)) = coordinator.search(&query, after.as_ref()).await {
            for found in matches {
                let name = &found.name;
                if sessions
                    .get(FOUND_SESSIONS_MAX)
                    .is_none_or(|last| rank(&name.key.client_id) < rank(&last.name))
                {
                    sessions.push(FoundSession {
                        kind: "session".to_owned(),
                        protocol: "mqtt".to_owned(),
                        vhost: name.key.vhost.clone(),
                        name: name.key.client_id.clone(),
                        user: name.user.clone(),
                        connected: found.is_connected,
                        filter: found.filter,
                    });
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
    Ok(FoundOnShard { sessions, coordinators })
}

pub(super) async fn list_vhosts_on_shard(
    mqtt: &Rc<Mqtt>,
    _: Caller,
    _: ListVhostsOnShard,
) -> Reply<Vec<String>> {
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
    Ok(vhosts.into_iter().collect())
}

/// Keeps the shortest client identifiers, and so any exact match. One extra session shows that the result is truncated.
fn keep_best(sessions: &mut Vec<FoundSession>) {
    sessions.sort_by(|a, b| rank(&a.name).cmp(&rank(&b.name)));
    sessions.truncate(FOUND_SESSIONS_MAX + 1);
}

fn rank(client_id: &str) -> (usize, &str) {
    (client_id.len(), client_id)
}
