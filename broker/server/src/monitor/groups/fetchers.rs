//! Finds the connection on which a member of a group fetches a partition, on any node.
//!
//! A Kafka fetch does not name its group, so the connection is recognized by its client ID and its address. If several
//! match, the one that has come furthest is chosen, so that a healthy consumer is never blamed for another's lag.

use std::collections::BTreeMap;
use std::rc::Rc;

use broker_shard::PartitionId;
use serde_derive::{Deserialize, Serialize};
use wire::kafka::Uuid;

use super::snapshot::{Group, Partition};
use crate::context::Context;
use crate::limits::{LAG_BATCH_PARTITIONS, LAG_CALL_TIMEOUT};
use crate::operations::{self, Caller, Reply};
use crate::peer::Peer;
use crate::read::positions::reader_name;
use crate::rpc;

broker_operations::operations! {
    "groups/fetchers": FindFetchers => Vec<Option<Fetcher>>;
}

/// Searches the connections of one shard. The response has an element for each query.
#[derive(Serialize, Deserialize)]
struct FindFetchers {
    queries: Vec<Query>,
}

/// Identifies a consumer and a partition.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Query {
    reader: String,
    host: String,
    topic: [u8; 16],
    index: i32,
    /// Whether the consumer would have committed any record that it has processed.
    commits: bool,
}

/// A connection that matches a [`Query`]. A better match compares as greater.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Fetcher {
    pub(super) is_same_host: bool,
    is_active: bool,
    /// The offset up to which the consumer has processed the partition, as far as its fetches tell.
    pub(super) offset: i64,
    pub(super) client_id: String,
    pub(super) user: String,
    pub(super) host: String,
    /// The offset from which it has received every record, while it keeps fetching.
    pub(super) received_from: Option<i64>,
}

impl Query {
    /// Returns `None` if the partition has no consumer.
    pub(super) fn new(group: &Group, partition: &Partition) -> Option<Self> {
        let (reader, host) = if group.membership.is_rocketmq && partition.is_subscribed {
            (group.id.as_str(), "")
        } else {
            let client = &group.membership.members[partition.member?].client;
            (client.id.as_str(), client.host.trim_start_matches('/'))
        };
        Some(Self {
            reader: reader_name(reader).to_owned(),
            host: host.to_owned(),
            topic: partition.id.topic.0,
            index: partition.id.index,
            commits: group.commits(),
        })
    }

    fn apply(&self, peer: &Peer) -> Option<Fetcher> {
        let id = PartitionId { topic: Uuid(self.topic), index: self.index };
        let (position, session) = (peer.fetch_positions.get(&self.reader, id)?, peer.session.borrow());
        let address = session.address.ip().to_canonical();
        Some(Fetcher {
            is_same_host: self
                .host
                .parse::<std::net::IpAddr>()
                .is_ok_and(|host| host.to_canonical() == address),
            is_active: position.is_active(),
            offset: if self.commits { position.first } else { position.processed() },
            client_id: peer.client_id.get().map_or("", |id| id).to_owned(),
            user: session.principal.user().unwrap_or_default().to_owned(),
            host: address.to_string(),
            received_from: position.is_active().then_some(position.sought),
        })
    }
}

pub(super) fn register(context: &Context) {
    context.operations.serve_peers(find_on_shard);
}

/// Returns the best match for each query, and whether all shards have responded.
pub(super) async fn find(context: &Rc<Context>, queries: &[Query]) -> (Vec<Option<Fetcher>>, bool) {
    let (mut found, mut is_complete) = (vec![None; queries.len()], true);
    let mut shards = rpc::live_shards(context);
    for (queries, best) in queries.chunks(LAG_BATCH_PARTITIONS).zip(found.chunks_mut(LAG_BATCH_PARTITIONS)) {
        let (targets, request) = (std::mem::take(&mut shards), FindFetchers { queries: queries.to_vec() });
        for (shard, reply) in operations::gather(context, targets, &request, LAG_CALL_TIMEOUT).await {
            reactor::yield_if_needed().await;
            let Ok(fetchers) = reply else {
                is_complete = false;
                continue;
            };
            shards.push(shard);
            for (best, fetcher) in best.iter_mut().zip(fetchers) {
                *best = fetcher.max(best.take());
            }
        }
    }
    (found, is_complete)
}

async fn find_on_shard(Caller { context, .. }: Caller, request: FindFetchers) -> Reply<Vec<Option<Fetcher>>> {
    let mut by_reader = BTreeMap::<&str, Vec<usize>>::new();
    for (slot, query) in request.queries.iter().enumerate() {
        by_reader.entry(query.reader.as_str()).or_default().push(slot);
    }
    let (mut found, mut next) = (vec![None::<Fetcher>; request.queries.len()], 0);
    while let Some(connection) = context.connections.describe_from(next) {
        next = connection.peer.connection + 1;
        for reader in connection.peer.fetch_positions.readers() {
            for &slot in by_reader.get(&*reader).into_iter().flatten() {
                found[slot] = request.queries[slot].apply(&connection.peer).max(found[slot].take());
            }
        }
        reactor::yield_if_needed().await;
    }
    Ok(found)
}
