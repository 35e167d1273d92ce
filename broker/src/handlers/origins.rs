//! Who asks, as memory that clients fill is shared out between them ([`storage::Shares`]).

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;

use reactor::Share;
use storage::Origin;

use crate::shard::budgets::network::network;

/// Tells clients apart, alike on all shards of a node, and by a secret, so that nobody can choose to be taken for another.
#[derive(Clone, Copy)]
pub struct Origins {
    secret: u64,
}

impl Origins {
    /// `secret` should be random.
    pub fn new(secret: u64) -> Origins {
        Origins { secret }
    }

    /// The client of this name, at the other end of a connection.
    pub fn of(self, peer: SocketAddr, client_id: &str) -> Origin {
        let address = self.hash(network(peer.ip()));
        Origin::new([self.hash((address, peer.port())), self.hash((address, client_id)), address])
    }

    fn hash(self, value: impl Hash) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.secret, value).hash(&mut hasher);
        hasher.finish()
    }
}

/// For whom a core works when it does something for a client.
pub fn share_of(origin: Origin) -> Share {
    let (name, address) = origin.client();
    Share::of_client(address as u16, name as u16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_clients_and_addresses_are_told_apart() {
        let origins = Origins::new(7);
        let of = |peer: &str, client: &str| origins.of(peer.parse().unwrap(), client);
        let one = of("10.0.0.1:5000", "a");
        assert_eq!(one, of("[::ffff:10.0.0.1]:5000", "a"));
        for other in [of("10.0.0.1:5001", "a"), of("10.0.0.1:5000", "b"), of("10.0.0.2:5000", "a")] {
            assert_ne!(one, other);
        }
        assert_eq!(of("[2001:db8::1]:1", "a"), of("[2001:db8::ffff]:1", "a"));
        assert_ne!(of("[2001:db8:0:1::1]:1", "a"), of("[2001:db8:0:2::1]:1", "a"));
        assert_ne!(one, Origins::new(8).of("10.0.0.1:5000".parse().unwrap(), "a"));
    }

    #[test]
    fn connections_of_a_client_have_one_share_of_a_core() {
        let share = |peer: &str, client: &str| share_of(Origins::new(7).of(peer.parse().unwrap(), client));
        let one = share("10.0.0.1:5000", "a");
        assert_eq!(one, share("10.0.0.1:5001", "a"));
        assert_ne!(one, share("10.0.0.1:5000", "b"));
        assert_ne!(one, share("10.0.0.2:5000", "a"));
        assert_ne!(one, Share::OWN);
        assert_eq!(share_of(Origin::UNKNOWN), Share::OWN);
    }
}
