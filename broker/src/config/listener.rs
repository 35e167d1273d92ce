//! Listener addresses: `name://host:port`, as `listeners` and `advertised.listeners` hold them, and what follows from
//! them for each shard.

use std::collections::HashSet;
use std::net::{Ipv6Addr, SocketAddr, ToSocketAddrs};

use crate::config::definition::{Setting as _, choice};
use crate::config::server::{ListenMode, ServerSettings};
use crate::ids::ShardId;

choice! {
    /// What a listener speaks.
    pub enum Protocol {
        /// Neither TLS nor a login.
        Plaintext = "PLAINTEXT",
        /// TLS.
        Ssl = "SSL",
        /// A login.
        SaslPlaintext = "SASL_PLAINTEXT",
        /// Both.
        SaslSsl = "SASL_SSL",
    }
}

impl Protocol {
    /// Whether it is encrypted.
    pub fn has_tls(self) -> bool {
        matches!(self, Self::Ssl | Self::SaslSsl)
    }

    /// Whether clients log in.
    pub fn has_sasl(self) -> bool {
        matches!(self, Self::SaslPlaintext | Self::SaslSsl)
    }
}

/// Names a listener by its place among those of the configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListenerId(pub usize);

impl ListenerId {
    /// The first one, which every node has.
    pub const FIRST: ListenerId = ListenerId(0);
}

/// One address that the node listens on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listener {
    /// The listener's name, such as `PLAINTEXT`.
    pub name: String,
    /// What it speaks.
    pub protocol: Protocol,
    /// Where to bind. Port 0 lets the kernel choose.
    pub address: SocketAddr,
    /// The host that clients of this listener are told.
    pub advertised_host: String,
    /// The port that clients are told; 0 means the one that was bound.
    pub advertised_port: u16,
}

/// What a node binds for one listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Addresses {
    /// Where every shard listens.
    pub shared: SocketAddr,
    /// Where each shard listens alone; nothing with `listen=shared`.
    pub of_shards: Vec<SocketAddr>,
}

impl Addresses {
    /// The addresses of so many shards: with `listen=direct` they have the ports that follow the shared one, or any if
    /// that is any. `None`: there are not so many ports.
    pub fn new(shared: SocketAddr, mode: ListenMode, shards: u32) -> Option<Addresses> {
        let of_shard = |shard: u32| {
            let port = match shared.port() {
                0 => 0,
                port => u16::try_from(u32::from(port) + 1 + shard).ok()?,
            };
            Some(SocketAddr::new(shared.ip(), port))
        };
        let of_shards = match mode {
            ListenMode::Shared => Vec::new(),
            ListenMode::Direct => (0..shards).map(of_shard).collect::<Option<_>>()?,
        };
        Some(Addresses { shared, of_shards })
    }

    /// Those that one shard binds.
    pub fn of(&self, shard: ShardId) -> impl Iterator<Item = SocketAddr> {
        [self.shared].into_iter().chain(self.of_shards.get(shard.index()).copied())
    }

    /// All that the node binds for it.
    pub fn all(&self) -> impl Iterator<Item = SocketAddr> {
        [self.shared].into_iter().chain(self.of_shards.iter().copied())
    }
}

/// Two listeners, or a listener and itself, that cannot both have what they need, by their places, and the address that
/// both need.
pub fn overlap(all: &[Addresses]) -> Option<(ListenerId, ListenerId, SocketAddr)> {
    let mut taken: Vec<(ListenerId, SocketAddr)> = Vec::new();
    for (place, addresses) in all.iter().enumerate() {
        for address in addresses.all().filter(|address| address.port() != 0) {
            let includes = |other: &SocketAddr| {
                let same = other.ip() == address.ip();
                other.port() == address.port()
                    && (same || includes_all_of(*other, address) || includes_all_of(address, *other))
            };
            if let Some((owner, _)) = taken.iter().find(|(_, other)| includes(other)) {
                return Some((*owner, ListenerId(place), address));
            }
            taken.push((ListenerId(place), address));
        }
    }
    None
}

/// Whether who listens at `wide` has the connections to `narrow` too.
fn includes_all_of(wide: SocketAddr, narrow: SocketAddr) -> bool {
    wide.ip().is_unspecified() && (wide.is_ipv6() || narrow.is_ipv4())
}

/// A value of a listener setting that cannot be used: the setting, and one clause about the value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BadListener {
    /// The setting at fault.
    pub setting: &'static str,
    /// The element at fault.
    pub value: String,
    /// What is wrong with it.
    pub reason: String,
}

struct Endpoint {
    /// As it was written.
    text: String,
    name: String,
    host: String,
    port: u16,
}

/// The listeners of a node, from the texts of its settings.
///
/// # Errors
/// An address that does not parse or resolve, a name twice, a protocol that is not known, or an advertised
/// listener that does not exist.
pub fn listeners(settings: &ServerSettings) -> Result<Vec<Listener>, BadListener> {
    let controllers = &settings.controller_listener_names;
    let of_controller =
        |each: &Endpoint| controllers.iter().any(|name| name.eq_ignore_ascii_case(&each.name));
    let mut advertised = endpoints("advertised.listeners", &settings.advertised_listeners)?;
    advertised.retain(|each| !of_controller(each));
    let mut listeners = Vec::new();
    for endpoint in endpoints("listeners", &settings.listeners)? {
        if of_controller(&endpoint) {
            continue;
        }
        let protocol = protocol(&endpoint, &settings.protocol_map)?;
        let matching = advertised.iter().find(|each| each.name == endpoint.name);
        let source = matching.unwrap_or(&endpoint);
        let (advertised_host, advertised_port) = (default_host(&source.host), source.port);
        if matches!(advertised_host.as_str(), "0.0.0.0" | "::") {
            let setting = if matching.is_some() { "advertised.listeners" } else { "listeners" };
            let reason = format!(
                "clients cannot connect to {advertised_host}; name a host that they can reach in advertised.listeners"
            );
            return Err(bad(setting, &source.text, &reason));
        }
        let address = resolve(&endpoint)?;
        listeners.push(Listener { name: endpoint.name, protocol, address, advertised_host, advertised_port });
    }
    if let Some(stray) = advertised.iter().find(|each| listeners.iter().all(|known| known.name != each.name))
    {
        return Err(bad(
            "advertised.listeners",
            &stray.text,
            "there is no listener of this name in listeners",
        ));
    }
    if listeners.is_empty() {
        return Err(bad("listeners", "", "at least one listener for clients is needed"));
    }
    if let Some(name) = &settings.inter_broker_listener
        && !listeners.iter().any(|known| known.name.eq_ignore_ascii_case(name))
    {
        return Err(bad(
            "inter.broker.listener.name",
            name,
            "there is no listener of this name in listeners",
        ));
    }
    Ok(listeners)
}

fn bad(setting: &'static str, value: &str, reason: &str) -> BadListener {
    BadListener { setting, value: value.to_owned(), reason: reason.to_owned() }
}

fn endpoints(setting: &'static str, texts: &[String]) -> Result<Vec<Endpoint>, BadListener> {
    let mut names = HashSet::new();
    texts
        .iter()
        .map(|text| {
            let endpoint = endpoint(text).ok_or_else(|| {
                bad(setting, text, "not an address of the form name://host:port (--listen takes host:port)")
            })?;
            if names.insert(endpoint.name.clone()) {
                Ok(endpoint)
            } else {
                Err(bad(setting, text, "each listener must have a name of its own"))
            }
        })
        .collect()
}

fn endpoint(text: &str) -> Option<Endpoint> {
    let (name, address) = text.split_once("://")?;
    let (host, port) = address.rsplit_once(':')?;
    let plain = match host.strip_prefix('[') {
        Some(rest) => rest.strip_suffix(']')?,
        None if host.contains(':') => return None,
        None => host,
    };
    let named = !name.is_empty() && name.bytes().all(|c| c.is_ascii_alphanumeric() || b"_-.".contains(&c));
    named.then_some(())?;
    let port = port.parse().ok()?;
    let (text, name) = (text.to_owned(), name.to_ascii_uppercase());
    Some(Endpoint { text, name, host: plain.to_owned(), port })
}

fn protocol(endpoint: &Endpoint, map: &[String]) -> Result<Protocol, BadListener> {
    let protocol = map.iter().find_map(|entry| {
        let (name, protocol) = entry.split_once(':')?;
        name.trim().eq_ignore_ascii_case(&endpoint.name).then(|| protocol.trim())
    });
    let map_setting = "listener.security.protocol.map";
    let Some(word) = protocol else {
        let (name, likely) =
            (&endpoint.name, Protocol::read(Some(&endpoint.name)).unwrap_or(Protocol::Plaintext));
        let advice =
            format!("no protocol is given for this listener: add {name}:{} to {map_setting}", likely.word());
        return Err(bad("listeners", &endpoint.text, &advice));
    };
    Protocol::read(Some(word))
        .map_err(|_| bad(map_setting, word, &format!("not one of {}", Protocol::WORDS.join(", "))))
}

/// For an empty host, which listens everywhere, clients are told the machine's name, as Kafka does.
fn default_host(host: &str) -> String {
    if host.is_empty() {
        let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let name = name.trim();
        if name.is_empty() { "localhost".to_owned() } else { name.to_owned() }
    } else {
        host.to_owned()
    }
}

/// An empty host is every address of the machine, of IPv6 and IPv4.
fn resolve(endpoint: &Endpoint) -> Result<SocketAddr, BadListener> {
    let Endpoint { host, port, .. } = endpoint;
    if host.is_empty() {
        return Ok(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), *port));
    }
    let found = (host.as_str(), *port).to_socket_addrs().ok().and_then(|mut all| all.next());
    found.ok_or_else(|| {
        bad("listeners", &format!("{host}:{port}"), "this host has no address on this machine")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ports_of_shards_follow_the_shared_one() {
        let at = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
        let of = |port, mode| Addresses::new(at(port), mode, 3).map(|addresses| addresses.of_shards);
        assert_eq!(of(9092, ListenMode::Direct), Some(vec![at(9093), at(9094), at(9095)]));
        assert_eq!(of(0, ListenMode::Direct), Some(vec![at(0); 3]), "the kernel chooses");
        assert_eq!(of(65532, ListenMode::Direct), Some(vec![at(65533), at(65534), at(65535)]));
        assert_eq!(of(65533, ListenMode::Direct), None);
        assert_eq!(of(65533, ListenMode::Shared), Some(Vec::new()));
    }

    #[test]
    fn listeners_that_need_the_same_port_are_found() {
        let found = |mode, all: &[&str]| {
            let all = all.iter().map(|text| Addresses::new(text.parse().unwrap(), mode, 2).unwrap());
            overlap(&all.collect::<Vec<_>>()).map(|(one, other, at)| (one.0, other.0, at.to_string()))
        };
        let (shared, direct) = (ListenMode::Shared, ListenMode::Direct);
        assert_eq!(found(shared, &["127.0.0.1:1", "127.0.0.1:2", "127.0.0.2:1", "[::1]:1"]), None);
        assert_eq!(found(shared, &["127.0.0.1:0", "127.0.0.1:0"]), None);
        assert_eq!(found(shared, &["[::]:1", "127.0.0.1:1"]), Some((0, 1, "127.0.0.1:1".to_owned())));
        assert_eq!(found(shared, &["127.0.0.1:1", "0.0.0.0:1"]), Some((0, 1, "0.0.0.0:1".to_owned())));
        assert_eq!(found(shared, &["[::1]:1", "0.0.0.0:1"]), None);
        assert_eq!(found(direct, &["127.0.0.1:1", "127.0.0.1:3"]), Some((0, 1, "127.0.0.1:3".to_owned())));
        assert_eq!(found(direct, &["127.0.0.1:1", "127.0.0.1:4"]), None);
    }
}
