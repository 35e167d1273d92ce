//! Keeps one address from taking all connections of a node.
//!
//! An address has the [share](Share::ADDRESS) of `max.connections` that it has of any memory budget. Without that
//! setting, the share refers to the number of idle connections that fit in the node's memory. The shards count in
//! common atomics, so a connection needs no call to another shard.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use reactor::resource::Share;

use super::admission::UNLIMITED;
use crate::context::Context;

/// The memory that the default capacity assumes for a connection. It admits all devices for which a node has MQTT
/// sessions, even if they come through one load balancer.
const IDLE_CONNECTION_BYTES: u64 = 10 << 10;
/// The number of connections that an address leaves free at least, because its share of a small limit is all of it. This
/// is enough for a Kafka client, which needs more than one.
const RESERVED_CONNECTIONS: usize = 4;
/// That reserve is at most this fraction of what the address could have, so that a tiny limit stays usable.
const RESERVE_DIVISOR: usize = 8;
/// The number of address buckets of a [`ClientKey`](reactor::resource::ClientKey).
const BUCKETS: usize = 1_024;

/// The open connections of a node.
pub(super) struct AddressCounts {
    total: AtomicUsize,
    by_bucket: [AtomicUsize; BUCKETS],
}

/// Counts a connection against the share of its address until dropped.
pub(super) struct AddressPermit {
    counts: Arc<AddressCounts>,
    bucket: usize,
}

impl Default for AddressCounts {
    fn default() -> Self {
        Self { total: AtomicUsize::new(0), by_bucket: std::array::from_fn(|_| AtomicUsize::new(0)) }
    }
}

impl AddressPermit {
    /// Counts a new connection, or returns `None` if its address has used up its share.
    ///
    /// The share does not apply to an address with a configured limit. Until only the reserve is left, neither does it
    /// apply to the first connection of an address on this shard, which may only have the bucket of a large one.
    pub(super) fn acquire(context: &Context, peer: SocketAddr) -> Option<Self> {
        let counts = context.connections.address_counts.get_or_init(|| context.node_wide.get());
        let (_, bucket) = context.client_keys.key_for(peer, "").client_buckets();
        let free = capacity(context).saturating_sub(counts.total.load(Ordering::Relaxed));
        let held = counts.by_bucket[bucket].load(Ordering::Relaxed);
        let reserve = RESERVED_CONNECTIONS.min(held.saturating_add(free) / RESERVE_DIVISOR);
        let is_reserved = reserve > 0 && free <= reserve;
        if (is_reserved || (Share::ADDRESS.room(held, free) == 0 && context.connections.has_any_from(peer)))
            && context.config.max_connections_for(peer.ip()) == UNLIMITED
        {
            return None;
        }
        counts.total.fetch_add(1, Ordering::Relaxed);
        counts.by_bucket[bucket].fetch_add(1, Ordering::Relaxed);
        Some(Self { counts: Arc::clone(counts), bucket })
    }
}

impl Drop for AddressPermit {
    fn drop(&mut self) {
        self.counts.total.fetch_sub(1, Ordering::Relaxed);
        self.counts.by_bucket[self.bucket].fetch_sub(1, Ordering::Relaxed);
    }
}

/// Returns the number of connections that the addresses share.
fn capacity(context: &Context) -> usize {
    match (context.config.network.max_connections, context.config.server.memory_bytes) {
        (UNLIMITED, Some(memory_bytes)) => (memory_bytes / IDLE_CONNECTION_BYTES) as usize,
        (max, _) => max.max(0) as usize,
    }
}
