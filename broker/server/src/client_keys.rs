//! Derives the keys by which memory ([`reactor::resource::ClientUsage`]) and CPU time are divided among clients.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;

use broker_shard::budgets::network::network;
use reactor::SchedulingGroup;
use reactor::resource::ClientKey;

/// Hashes connections to client keys, identically on all shards of a node. The hash is keyed with a secret,
/// so that a client cannot deliberately collide with another.
#[derive(Clone, Copy)]
pub struct ClientKeyHasher {
    secret: u64,
}

impl ClientKeyHasher {
    /// Creates a hasher. `secret` should be random.
    pub fn new(secret: u64) -> ClientKeyHasher {
        ClientKeyHasher { secret }
    }

    /// Returns the key for the client with `client_id` at address `peer`.
    pub fn key_for(self, peer: SocketAddr, client_id: &str) -> ClientKey {
        let address = self.hash(network(peer.ip()));
        ClientKey::new([self.hash((address, peer.port())), self.hash((address, client_id)), address])
    }

    fn hash(self, value: impl Hash) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.secret, value).hash(&mut hasher);
        hasher.finish()
    }
}

/// Returns the scheduling group in which work for this client runs.
pub fn scheduling_group_for(client_key: ClientKey) -> SchedulingGroup {
    let (name, address) = client_key.client_buckets();
    SchedulingGroup::for_client(address as u16, name as u16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_depends_on_connection_client_id_and_address() {
        let hasher = ClientKeyHasher::new(7);
        let key = |peer: &str, client: &str| hasher.key_for(peer.parse().unwrap(), client);
        let first = key("10.0.0.1:5000", "a");
        assert_eq!(first, key("[::ffff:10.0.0.1]:5000", "a"));
        for other in [key("10.0.0.1:5001", "a"), key("10.0.0.1:5000", "b"), key("10.0.0.2:5000", "a")] {
            assert_ne!(first, other);
        }
        assert_eq!(key("[2001:db8::1]:1", "a"), key("[2001:db8::ffff]:1", "a"));
        assert_ne!(key("[2001:db8:0:1::1]:1", "a"), key("[2001:db8:0:2::1]:1", "a"));
        assert_ne!(first, ClientKeyHasher::new(8).key_for("10.0.0.1:5000".parse().unwrap(), "a"));
    }

    #[test]
    fn connections_of_a_client_share_one_scheduling_group() {
        let group = |peer: &str, client: &str| {
            scheduling_group_for(ClientKeyHasher::new(7).key_for(peer.parse().unwrap(), client))
        };
        let first = group("10.0.0.1:5000", "a");
        assert_eq!(first, group("10.0.0.1:5001", "a"));
        assert_ne!(first, group("10.0.0.1:5000", "b"));
        assert_ne!(first, group("10.0.0.2:5000", "a"));
        assert_ne!(first, SchedulingGroup::SYSTEM);
        assert_eq!(scheduling_group_for(ClientKey::UNKNOWN), SchedulingGroup::SYSTEM);
    }
}
