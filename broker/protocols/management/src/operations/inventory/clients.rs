//! The connected clients that have read or written a topic.

use std::collections::{BTreeMap, BTreeSet};

use broker_metadata::image::Topic;
use broker_metadata::view::Access;
use broker_operations::Reference;
use broker_operations::inventory::Participant;
use broker_server::context::Context;
use broker_server::operations::{self, Caller, Gathered, Reply};
use broker_server::rpc;
use serde_derive::{Deserialize, Serialize};

use crate::limits::{TOPIC_CLIENTS_MAX, TOPIC_CLIENTS_TIMEOUT};
use crate::operations::Call;

broker_operations::operations! {
    "inventory/clients": ListOnShard => ShardClients;
}

/// Lists the clients of a topic that are connected to one shard.
#[derive(Serialize, Deserialize)]
struct ListOnShard {
    topic: String,
}

/// The [`Clients`] of one shard.
#[derive(Serialize, Deserialize)]
struct ShardClients {
    connections: Vec<(Client, usize)>,
    is_partial: bool,
}

/// A client in its role as a reader or as a writer.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Client {
    is_writer: bool,
    protocol: String,
    id: String,
    user: String,
    host: String,
}

/// The number of connections of each client.
#[derive(Default)]
pub(super) struct Clients {
    connections: BTreeMap<Client, usize>,
    /// The number of readers and of writers in `connections`.
    counts: [usize; 2],
    /// Whether there are more clients than are listed.
    pub(super) is_partial: bool,
    pub(super) missing_nodes: BTreeSet<i32>,
}

impl Clients {
    /// Describes each client, and returns whether it writes.
    pub(super) fn participants(&self) -> impl Iterator<Item = (bool, Participant)> {
        self.connections.iter().map(|(Client { is_writer, protocol, id, user, host }, count)| {
            let detail = format!("{user} at {host}, {}", pluralize(*count, "connection"));
            let client = Reference::new("client", None, if id.is_empty() { host } else { id });
            (
                *is_writer,
                Participant { user: Some(user.clone()), ..Participant::new(client, protocol, &detail) },
            )
        })
    }

    fn add(&mut self, client: Client, connections: usize) {
        let count = &mut self.counts[usize::from(client.is_writer)];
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

pub(super) fn register(context: &Context) {
    context.operations.serve_peers(list_on_shard);
}

/// Asks all shards for the clients of a topic. Like the list of connections, this needs `Describe` on the cluster.
pub(super) async fn of_topic(call: &Call, topic: &Topic) -> Clients {
    let (context, mut clients) = (&call.caller.context, Clients::default());
    if !call.has(Access::Describe) {
        return clients;
    }
    let request = ListOnShard { topic: topic.name.to_string() };
    let replies =
        operations::gather(context, rpc::live_shards(context), &request, TOPIC_CLIENTS_TIMEOUT).await;
    let Gathered { found, missing_nodes } = Gathered::of_replies(context, replies);
    clients.missing_nodes = missing_nodes;
    for ShardClients { connections, is_partial } in found {
        clients.is_partial |= is_partial;
        for (client, connections) in connections {
            clients.add(client, connections);
        }
        reactor::yield_if_needed().await;
    }
    clients
}

async fn list_on_shard(Caller { context, .. }: Caller, request: ListOnShard) -> Reply<ShardClients> {
    let (mut clients, mut next) = (Clients::default(), 0);
    let topic = context.shard.image().topic(&request.topic).map(|topic| topic.id);
    while let Some((topic, connection)) = topic.zip(context.connections.describe_from(next)) {
        let peer = connection.peer;
        next = peer.connection + 1;
        for (is_writer, used) in [(false, &peer.read_topics), (true, &peer.written_topics)] {
            if used.contains(topic) {
                let session = peer.session.borrow();
                let protocol = context.config.listeners[session.listener.0].protocol.service().name();
                let client = Client {
                    is_writer,
                    protocol: protocol.to_owned(),
                    id: peer.client_id.get().map_or("", |id| id).to_owned(),
                    user: session.principal.user().unwrap_or_default().to_owned(),
                    host: session.address.ip().to_canonical().to_string(),
                };
                clients.add(client, 1);
            }
        }
        reactor::yield_if_needed().await;
    }
    Ok(ShardClients { connections: Vec::from_iter(clients.connections), is_partial: clients.is_partial })
}

/// Formats a count with its noun, such as "1 queue" or "2 queues".
pub(super) fn pluralize(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
