//! The list of a cluster's nodes, and their secret.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::traits::{NEWEST, Traits};
use crate::config::listener::{Listener, ListenerId, Protocol};
use crate::config::server::{ListenMode, Replicas, ServerSettings};
use crate::limits::UPGRADES_AFTER;

/// Each has a connection to each other.
pub const NODES_MAX: usize = 64;
const SECRET_BYTES: std::ops::RangeInclusive<usize> = 16..=4096;

/// What a node of a cluster is told.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterConfig {
    /// Every node as `host:port`, sorted; two at least.
    pub list: Vec<String>,
    /// Where the others come.
    pub listener: ListenerId,
    /// By which they know each other.
    pub secret: Option<Secret>,
    /// The only cluster that it may be of.
    pub id: Option<String>,
    /// With an empty folder it takes the place of the disk that its node had.
    pub replaces: bool,
    /// How many nodes vote, where there are so many.
    pub voters: usize,
    /// A node that is silent for so long is done without.
    pub repairs_after: Duration,
    /// The newest version that it knows.
    pub version: u8,
    /// The cluster takes a version that all nodes have known for so long.
    pub upgrades_after: Duration,
    /// As far as a node says them itself.
    pub traits: Traits,
}

/// Bytes that are never shown.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub Vec<u8>);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a secret")
    }
}

impl ClusterConfig {
    /// None of a node that is alone. The error is the setting at fault, and why.
    pub(super) fn of(
        server: &ServerSettings,
        listeners: &[Listener],
    ) -> Result<Option<Self>, (&'static str, String)> {
        if server.cluster.is_empty() {
            return match server.replicas {
                Replicas::Any => Ok(None),
                Replicas::None => Err(("replicas", "a node that is alone has all of them".to_owned())),
            };
        }
        let is_for_peers = |each: &Listener| {
            server.inter_broker_listener.as_ref().is_some_and(|name| name.eq_ignore_ascii_case(&each.name))
        };
        let listener = ListenerId(listeners.iter().position(is_for_peers).unwrap_or(0));
        let port = listeners[listener.0].address.port();
        if port == 0 {
            return Err(("listeners", "the other nodes must know the port: it cannot be 0".to_owned()));
        }
        let list = server
            .cluster
            .iter()
            .map(|entry| with_port(entry, port).ok_or_else(|| format!("{entry} is no host or host:port")));
        let mut list = list.collect::<Result<Vec<_>, _>>().map_err(|reason| ("cluster", reason))?;
        list.sort();
        if let Some([twice, _]) = list.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(("cluster", format!("{twice} is there twice")));
        }
        if !(2..=NODES_MAX).contains(&list.len()) {
            return Err(("cluster", format!("it names all nodes, this one too: 2 to {NODES_MAX}")));
        }
        if listeners[listener.0].protocol != Protocol::Plaintext && server.cluster_secret_file.is_none() {
            let why = "nodes that meet at a listener with TLS or logins need a secret: else whoever comes from their machines is one of them";
            return Err(("cluster.secret.file", why.to_owned()));
        }
        let secret = server.cluster_secret_file.as_deref().map(read_secret).transpose();
        if server.cluster_voters.is_multiple_of(2) {
            return Err((
                "cluster.voters",
                "an even number bears no more failures than the one below it".to_owned(),
            ));
        }
        Ok(Some(Self {
            list,
            listener,
            secret: secret.map_err(|reason| ("cluster.secret.file", reason))?,
            id: server.cluster_id.clone(),
            replaces: server.replaces_lost_disk,
            voters: server.cluster_voters as usize,
            repairs_after: Duration::from_secs(server.repair_after_seconds),
            version: server.cluster_version_max.map_or(NEWEST, |version| version as u8),
            upgrades_after: UPGRADES_AFTER,
            traits: Traits {
                only_votes: server.replicas == Replicas::None,
                is_direct: server.listen == ListenMode::Direct,
                votes: None,
            },
        }))
    }
}

/// An entry of the list as it is spelled among nodes; none of what is no address.
pub fn with_port(entry: &str, port: u16) -> Option<String> {
    let address = entry.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, port));
    if let Ok(address) = address.or_else(|_| entry.parse()) {
        return (address.port() > 0 && !address.ip().is_unspecified()).then(|| address.to_string());
    }
    let (host, port) =
        entry.split_once(':').map_or(Some((entry, port)), |(host, port)| Some((host, port.parse().ok()?)))?;
    let is_name = (1..=253).contains(&host.len())
        && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
    (is_name && port > 0).then(|| format!("{}:{port}", host.to_ascii_lowercase()))
}

fn read_secret(path: &str) -> Result<Secret, String> {
    use std::io::Read as _;

    let (mut bytes, (least, most)) = (Vec::new(), SECRET_BYTES.into_inner());
    let read = std::fs::File::open(path).and_then(|file| file.take(2 * most as u64).read_to_end(&mut bytes));
    read.map_err(|error| error.to_string())?;
    // Editors and `echo` add an end of line, or do not.
    let secret = bytes.trim_ascii_end();
    if SECRET_BYTES.contains(&secret.len()) {
        Ok(Secret(secret.to_vec()))
    } else {
        Err(format!("a secret has {least} to {most} bytes"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_that_mean_the_same_are_spelled_the_same() {
        for (entry, meant) in [
            ("Node-1", Some("node-1:9092")),
            ("node-1:9093", Some("node-1:9093")),
            ("10.0.0.1", Some("10.0.0.1:9092")),
            ("::1", Some("[::1]:9092")),
            ("[0::1]:1", Some("[::1]:1")),
            ("0.0.0.0", None),
            ("a:0", None),
            (":1", None),
            ("PLAINTEXT://a:1", None),
        ] {
            assert_eq!(with_port(entry, 9092).as_deref(), meant, "{entry}");
        }
    }
}
