//! The address that a listener advertises to RocketMQ clients.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, ToSocketAddrs};

use broker_config::listener::Listener;
use tracing::warn;

/// The advertised address of a RocketMQ listener, in the two forms that the protocol uses.
#[derive(Debug, Clone)]
pub struct Endpoint {
    /// The listener's name, which identifies its counterparts on other nodes.
    pub(crate) listener: String,
    /// The broker's address in routes, as `host:port`.
    pub(crate) address: String,
    /// The `storeHost` of messages and of offset message IDs. Clients connect to it to look up such an ID.
    pub(crate) store_host: SocketAddrV4,
}

impl Endpoint {
    /// Resolves the advertised address of a listener that is bound to `bound_port`. This blocks the thread.
    pub fn resolve(listener: &Listener, bound_port: u16) -> Self {
        let host = listener.advertised_host.as_str();
        let port = if listener.advertised_port == 0 { bound_port } else { listener.advertised_port };
        let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let ipv4 = address.to_socket_addrs().into_iter().flatten().find_map(|found| match found {
            SocketAddr::V4(found) => Some(found),
            SocketAddr::V6(_) => None,
        });
        if ipv4.is_none() {
            warn!(%address, "advertised RocketMQ host has no IPv4 address; lookups by offset message ID will fail");
        }
        let store_host = ipv4.unwrap_or(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, port));
        Self { listener: listener.name.clone(), address, store_host }
    }
}
