//! Decides which addresses a node dials to reach the other members.
//!
//! An address says nothing about who is there; only the handshake does. A node that lacks a link to some
//! member therefore dials every address at which a member might be, all in parallel:
//!
//! - Every address of every seed and of every registered node.
//! - The seeds of a member that has connected to this node but cannot be reached. A node that has moved lists
//!   its new address there, and cannot register that address until its peers respond to it.
//! - The IP address from which such a member connected, in case its name resolves to an old address or not at
//!   all.
//!
//! A node's own seeds are addresses of its inter-broker listener. While it has an alternate listener, any
//! other address may belong to either, so the node dials it with the settings of each.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use broker_config::cluster::{NODES_MAX, normalize_address};
use broker_config::listener::ListenerId;
use reactor::Instant;

use crate::limits::ANNOUNCED_ADDRESS_DELAY;

/// One address to dial.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DialTarget {
    /// The `host:port` that the address stands for. With TLS, the peer's certificate must match it.
    pub(super) entry: String,
    pub(super) address: SocketAddr,
    /// The local listener whose TLS settings the connection uses.
    pub(super) listener: ListenerId,
}

/// What a member's newest incoming connection revealed about its address.
#[derive(Debug)]
pub(super) struct Announcement {
    seeds: BTreeSet<String>,
    source: IpAddr,
    received_at: Instant,
}

impl Announcement {
    /// Records the seed list and the source address of an authenticated member.
    pub(super) fn new(seeds: &[String], source: IpAddr) -> Self {
        let seeds = seeds.iter().take(NODES_MAX).filter_map(|entry| normalize_address(entry, 0)).collect();
        Self { seeds, source, received_at: reactor::now() }
    }

    /// Returns whether the configured and registered addresses have had time to connect. They are preferred,
    /// because the operator chose them.
    pub(super) fn is_due(&self) -> bool {
        self.received_at.elapsed() >= ANNOUNCED_ADDRESS_DELAY
    }

    /// Returns the entries of the member's seed list.
    pub(super) fn seeds(&self) -> impl Iterator<Item = &String> {
        self.seeds.iter()
    }

    /// Returns the source address combined with the port of the member's `registered` address, or `None` if
    /// the member has not registered one.
    pub(super) fn source_target(&self, registered: &str, listener: ListenerId) -> Option<DialTarget> {
        let address = SocketAddr::new(self.source, registered.rsplit_once(':')?.1.parse().ok()?);
        let is_name = registered.parse::<SocketAddr>().is_err();
        let entry = if is_name { registered.to_owned() } else { address.to_string() };
        Some(DialTarget { entry, address, listener })
    }
}
