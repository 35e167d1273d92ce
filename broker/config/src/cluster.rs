//! Cluster membership configuration: the node list and the shared secret.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crate::cluster_timeouts::ClusterTimeouts;
use crate::limits::AUTO_UPGRADE_DELAY;
use crate::listener::{Listener, ListenerId, Protocol};
use crate::node_roles::NodeRoles;
use crate::security_transition::SecurityTransition;
use crate::server::{ListenMode, ReplicaHosting, ServerSettings};

/// Maximum number of nodes in a cluster. Every node keeps a connection to every other node.
pub const NODES_MAX: usize = 64;
const SECRET_BYTES: std::ops::RangeInclusive<usize> = 16..=4096;

/// The cluster settings of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterConfig {
    /// The `host:port` of every node, sorted. Has at least two entries.
    pub nodes: Vec<String>,
    /// The inter-broker listener.
    pub listener: ListenerId,
    /// The shared secret with which nodes authenticate each other.
    pub secret: Option<Secret>,
    /// The additional secret and listener that the node accepts during a rolling change of either.
    pub transition: SecurityTransition,
    /// How the node treats anonymous clients, which decides with which peers it can work.
    pub protection: Protection,
    /// If set, the node joins only the cluster with this ID.
    pub id: Option<String>,
    /// Whether a node that starts with an empty data directory declares its previous disk lost and replaces
    /// it.
    pub replace_lost_disk: bool,
    /// Target number of metadata voters, if the cluster has that many nodes.
    pub voters: usize,
    /// How long a node may be unreachable before its replicas and its voter role move to other nodes.
    pub repair_delay: Duration,
    /// The timeouts for failure detection and for connections between nodes.
    pub timeouts: ClusterTimeouts,
    /// The highest cluster version that this node supports.
    pub version: u8,
    /// How long all nodes must have supported a newer cluster version before the cluster upgrades to it.
    pub upgrade_delay: Duration,
    /// The node roles that come from this node's own configuration.
    pub traits: NodeRoles,
}

/// What a node tells its peers about its clients, so that no node is a way around the logins of the others.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum Protection {
    /// The node works with any peer: it has opted out, confines anonymous clients without having logins, or runs 0.1.0.
    #[default]
    Unspecified = 0,
    /// The node has logins, and no client on the network can avoid them.
    Logins = 1,
    /// Anonymous clients have full access, although the node has not opted out.
    Open = 2,
}

impl Protection {
    /// Returns the value with this discriminant. One of a later release is [`Self::Unspecified`].
    pub fn from_code(code: u8) -> Self {
        [Self::Logins, Self::Open].into_iter().find(|known| *known as u8 == code).unwrap_or_default()
    }

    /// Checks that two nodes may be in one cluster. The error is the same for both of them.
    pub fn check_peer(self, peer: Self) -> Result<(), String> {
        if !matches!((self, peer), (Self::Logins, Self::Open) | (Self::Open, Self::Logins)) {
            return Ok(());
        }
        Err(String::from(
            "one of the two nodes requires logins, but the other gives full access to anonymous clients; give both \
             the same listeners and authorizer, or set unrestricted.access=all until all nodes are secured; see docs/operate/secure-running.md",
        ))
    }
}

/// Secret bytes that are redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub Vec<u8>);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[hidden]")
    }
}

impl ClusterConfig {
    /// Returns the inter-broker listener, followed by its alternate if there is one.
    pub fn listeners(&self) -> impl Iterator<Item = ListenerId> {
        std::iter::once(self.listener).chain(self.transition.alternate_listener)
    }

    /// Builds the cluster configuration, or returns `None` for a standalone node. The error holds the name of
    /// the invalid setting and the reason.
    pub(crate) fn from_settings(
        server: &ServerSettings,
        listeners: &[Listener],
    ) -> Result<Option<Self>, (&'static str, String)> {
        if server.cluster.is_empty() {
            return match server.replicas {
                ReplicaHosting::Any => Ok(None),
                ReplicaHosting::None => Err((
                    "replicas",
                    "a standalone node must host replicas; replicas=none requires a cluster".to_owned(),
                )),
            };
        }
        let is_inter_broker = |listener: &Listener| {
            server
                .inter_broker_listener
                .as_ref()
                .is_some_and(|name| name.eq_ignore_ascii_case(&listener.name))
        };
        let listener = ListenerId(listeners.iter().position(is_inter_broker).unwrap_or(0));
        let port = listeners[listener.0].address.port();
        if port == 0 {
            return Err(("listeners", "the inter-broker listener needs a fixed port, not 0".to_owned()));
        }
        let list = server.cluster.iter().map(|entry| {
            normalize_address(entry, port).ok_or_else(|| format!("{entry} is not a valid host or host:port"))
        });
        let mut list = list.collect::<Result<Vec<_>, _>>().map_err(|reason| ("cluster", reason))?;
        list.sort();
        if let Some([duplicate, _]) = list.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(("cluster", format!("{duplicate} is listed more than once")));
        }
        if !(2..=NODES_MAX).contains(&list.len()) {
            return Err(("cluster", format!("must list 2 to {NODES_MAX} nodes, including this one")));
        }
        if listeners[listener.0].protocol != Protocol::Plaintext && server.cluster_secret_file.is_none() {
            let reason = "required when the inter-broker listener uses TLS or SASL; without a secret, any process \
             on a node's host could connect as that node";
            return Err(("cluster.secret.file", reason.to_owned()));
        }
        let secret = server.cluster_secret_file.as_deref().map(read_secret).transpose();
        if server.cluster_voters.is_multiple_of(2) {
            return Err((
                "cluster.voters",
                "must be odd; an even number of voters tolerates no more failures than one voter fewer"
                    .to_owned(),
            ));
        }
        Ok(Some(Self {
            nodes: list,
            listener,
            secret: secret.map_err(|reason| ("cluster.secret.file", reason))?,
            transition: SecurityTransition::from_settings(server, listeners, listener)?,
            protection: Protection::Unspecified,
            id: server.cluster_id.clone(),
            replace_lost_disk: server.replaces_lost_disk,
            voters: server.cluster_voters as usize,
            repair_delay: Duration::from_secs(server.repair_after_seconds),
            timeouts: ClusterTimeouts::new(server),
            version: server.supported_version(),
            upgrade_delay: AUTO_UPGRADE_DELAY,
            traits: NodeRoles {
                is_voter_only: server.replicas == ReplicaHosting::None,
                is_direct: server.listen == ListenMode::Direct,
                voter_override: None,
            },
        }))
    }
}

/// Normalizes a node list entry to the canonical `host:port` form that nodes exchange, using `port` as the
/// default port. Returns `None` if the entry is not a valid address.
pub fn normalize_address(entry: &str, port: u16) -> Option<String> {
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

/// Reads a cluster secret. It is a binary key and is not decoded: random bytes can start like a byte order mark, and
/// nodes of all releases must derive the same key from the same file.
pub(crate) fn read_secret(path: &str) -> Result<Secret, String> {
    use std::io::Read as _;

    let (mut bytes, (min_len, max_len)) = (Vec::new(), SECRET_BYTES.into_inner());
    let read =
        std::fs::File::open(path).and_then(|file| file.take(2 * max_len as u64).read_to_end(&mut bytes));
    read.map_err(|error| error.to_string())?;
    // Editors and `echo` may or may not append a newline.
    let secret = bytes.trim_ascii_end();
    if SECRET_BYTES.contains(&secret.len()) {
        Ok(Secret(secret.to_vec()))
    } else {
        Err(format!("the secret must be {min_len} to {max_len} bytes long"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_keeps_every_byte_but_trailing_blanks() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for start in [&b"\xef\xbb\xbf"[..], b"\xff\xfe", b"\0\xfc\n"] {
            let secret = [start, b"0123456789abcdef"].concat();
            std::fs::write(&file, [&secret[..], b" \r\n"].concat()).unwrap();
            assert_eq!(read_secret(file.path().to_str().unwrap()).unwrap().0, secret);
        }
    }

    #[test]
    fn equivalent_addresses_normalize_identically() {
        for (entry, expected) in [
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
            assert_eq!(normalize_address(entry, 9092).as_deref(), expected, "{entry}");
        }
    }
}
