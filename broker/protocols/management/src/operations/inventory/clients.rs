//! The connected clients that have read or written a topic.

use std::collections::BTreeMap;

use broker_metadata::image::Topic;
use broker_metadata::view::Access;
use broker_server::join::join_all;
use broker_server::operations::{self, Reply};
use broker_server::rpc;
use serde_json::{Value, json};

use crate::limits::{TOPIC_CLIENTS_MAX, TOPIC_CLIENTS_TIMEOUT};
use crate::operations::Call;

/// Whether a client writes, and its protocol, client ID, user and host.
type Identity = (bool, [String; 4]);

/// The number of connections of each client.
#[derive(Default)]
pub(super) struct Clients {
    connections: BTreeMap<Identity, usize>,
    /// The number of readers and of writers in `connections`.
    counts: [usize; 2],
    /// Whether there are more clients, or a shard did not respond.
    pub(super) is_partial: bool,
}

impl Clients {
    /// Returns a row for each client, and whether it writes.
    pub(super) fn rows(&self) -> impl Iterator<Item = (bool, Value)> {
        self.connections.iter().map(|((is_writer, [protocol, id, user, host]), count)| {
            let detail = format!("{user} at {host}, {}", pluralize(*count, "connection"));
            let name = if id.is_empty() { host } else { id };
            let row = json!({
                "kind": "client", "vhost": null, "name": name, "protocol": protocol, "user": user, "detail": detail,
            });
            (*is_writer, row)
        })
    }

    fn add(&mut self, client: Identity, connections: usize) {
        let count = &mut self.counts[usize::from(client.0)];
        if let Some(known) = self.connections.get_mut(&client) {
            *known += connections;
        } else if *count < TOPIC_CLIENTS_MAX {
            *count += 1;
            self.connections.insert(client, connections);
        } else {
            self.is_partial = true;
        }
    }
}

/// Asks all shards for the clients of a topic. Like the list of connections, this needs `Describe` on the cluster.
pub(super) async fn of_topic(call: &Call, topic: &Topic) -> Clients {
    let (context, mut clients) = (&call.request.context, Clients::default());
    if !call.has(Access::Describe) {
        return clients;
    }
    let body = json!({ "topic": topic.name.as_str() });
    let ask = |shard| {
        reactor::timeout(TOPIC_CLIENTS_TIMEOUT, operations::call(context, shard, "inventory/clients", &body))
    };
    for reply in join_all(rpc::live_shards(context).into_iter().map(ask)).await {
        let reply = reply.ok().and_then(|reply| serde_json::from_value(reply.ok()?).ok());
        let (found, is_partial): (Vec<(Identity, usize)>, bool) = reply.unwrap_or((Vec::new(), true));
        clients.is_partial |= is_partial;
        for (client, connections) in found {
            clients.add(client, connections);
        }
        reactor::yield_if_needed().await;
    }
    clients
}

/// Returns this shard's part of [`of_topic`].
pub(super) async fn on_shard(Call { request, .. }: &Call) -> Reply {
    let (context, mut clients, mut next) = (&request.context, Clients::default(), 0);
    let topic = context.shard.image().topic(request.text("topic")?).map(|topic| topic.id);
    while let Some((topic, connection)) = topic.zip(context.connections.describe_from(next)) {
        let peer = connection.peer;
        next = peer.connection + 1;
        for (is_writer, used) in [(false, &peer.read_topics), (true, &peer.written_topics)] {
            if used.contains(topic) {
                let session = peer.session.borrow();
                let protocol = context.config.listeners[session.listener.0].protocol.service().name();
                let (id, user) =
                    (peer.client_id.get().map_or("", |id| id), session.principal.user().unwrap_or_default());
                let host = session.address.ip().to_canonical().to_string();
                clients.add((is_writer, [protocol.to_owned(), id.to_owned(), user.to_owned(), host]), 1);
            }
        }
        reactor::yield_if_needed().await;
    }
    Ok(json!([Vec::from_iter(clients.connections), clients.is_partial]))
}

/// Formats a count with its noun, such as "1 queue" or "2 queues".
pub(super) fn pluralize(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
