//! Connection, request and fetch settings.

use std::collections::BTreeMap;
use std::net::{IpAddr, ToSocketAddrs as _};

use crate::definition::{Check, Scope, settings};

settings! {
    /// Connection, request and fetch settings.
    pub struct NetworkSettings in NETWORK {
        /// How long a connection may be idle before the broker closes it. As in Kafka, a negative value
        /// means no limit.
        "connections.max.idle.ms" => connections_max_idle_ms: i64 = Some("600000");
        /// The maximum number of open connections on the node. Further connections wait until others close;
        /// on the inter-broker listener they are closed instead.
        "max.connections" => max_connections: i32 = Some("2147483647"), check: Check::AtLeast(0);
        /// The maximum number of open connections from one IP address. Further connections are closed. If not
        /// set, an address may have 64 times as many as remain free of max.connections, or else of one connection
        /// per 10 KiB of the node's memory. It leaves at least 4, or an eighth of a limit below 32.
        "max.connections.per.ip" => max_connections_per_ip: i32 = Some("2147483647"), check: Check::AtLeast(0);
        /// Per-host overrides of max.connections.per.ip, as a comma-separated list of host:count.
        "max.connections.per.ip.overrides" => max_connections_per_ip_overrides: Vec<String> = None;
        /// The maximum number of new connections accepted per second. Further connections wait; on the
        /// inter-broker listener they wait at most 500 ms.
        "max.connection.creation.rate" => max_connection_creation_rate: i32 = Some("2147483647"),
            check: Check::AtLeast(0);
        /// The maximum size of a request. A larger request closes the connection. Requests other than Produce
        /// are also limited to 16 MiB.
        "socket.request.max.bytes" => socket_request_max_bytes: i32 = Some("104857600"), check: Check::AtLeast(1);
        /// The maximum size of a fetch response. Only whole batches are counted, and the first batch is
        /// always returned.
        "fetch.max.bytes" => fetch_max_bytes: i32 = Some("57671680"), check: Check::AtLeast(1024);
        /// The maximum number of incremental fetch sessions on the node, divided among the shards. If not set,
        /// it is raised to 500 per shard.
        "max.incremental.fetch.session.cache.slots" => fetch_session_slots: i32 = Some("1000"),
            check: Check::AtLeast(0);
        /// The rate limit, in bytes per second, for a leader's traffic to replicas that are being reassigned.
        /// Set by kafka-reassign-partitions.
        "leader.replication.throttled.rate" => leader_throttled_rate: Option<i64> = None, check: Check::AtLeast(0),
            scope: Scope::ClusterWide;
        /// The rate limit, in bytes per second, for followers that are being reassigned. No effect: only
        /// leader.replication.throttled.rate applies.
        "follower.replication.throttled.rate" => follower_throttled_rate: Option<i64> = None,
            check: Check::AtLeast(0), scope: Scope::ClusterWide;
        /// The rate limit for moving replicas between log directories. No effect: they move only while the
        /// node is stopped.
        "replica.alter.log.dirs.io.max.bytes.per.second" => log_dirs_throttled_rate: Option<i64> = None,
            check: Check::AtLeast(0), scope: Scope::ClusterWide;
    }
}

/// Resolves `max.connections.per.ip.overrides` to a limit per IP address. A host may resolve to several
/// addresses.
///
/// # Errors
/// Returns the invalid entry and the reason.
pub(crate) fn resolve_connection_overrides(
    entries: &[String],
) -> Result<BTreeMap<IpAddr, i32>, (String, String)> {
    let mut limits = BTreeMap::new();
    for entry in entries {
        let invalid = |reason: &str| (entry.clone(), reason.to_owned());
        let (host, number) = entry.rsplit_once(':').ok_or_else(|| invalid("expected host:count"))?;
        let max = number.trim().parse::<i32>().ok().filter(|max| *max >= 0);
        let max = max.ok_or_else(|| invalid("the count must be a non-negative integer"))?;
        let host = host.trim().trim_start_matches('[').trim_end_matches(']');
        let found = (host, 0).to_socket_addrs().map_err(|_| invalid(super::listener::UNRESOLVED_HOST))?;
        limits.extend(found.map(|address| (address.ip().to_canonical(), max)));
    }
    Ok(limits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_per_host_connection_limits() {
        let entries = ["127.0.0.1:5".to_owned(), "[::1]:0".to_owned(), "127.0.0.9:7".to_owned()];
        let limits = resolve_connection_overrides(&entries).unwrap();
        assert_eq!(limits.get(&IpAddr::from([127, 0, 0, 1])), Some(&5));
        assert_eq!(limits.get(&"::1".parse().unwrap()), Some(&0));
        assert_eq!(limits.len(), 3);
        for bad in ["127.0.0.1", "127.0.0.1:-1", "127.0.0.1:x"] {
            assert_eq!(resolve_connection_overrides(&[bad.to_owned()]).unwrap_err().0, bad);
        }
    }
}
