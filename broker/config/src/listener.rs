//! Parses the `name://host:port` entries of `listeners` and `advertised.listeners`, and derives the addresses
//! that each shard binds.

use std::collections::HashSet;
use std::net::{Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};

use crate::definition::{Setting as _, choice};
use crate::ids::ShardId;
use crate::server::{ListenMode, ServerSettings};

/// The reason that every configuration error gives for a failed lookup of a host name.
pub(crate) const UNRESOLVED_HOST: &str = "cannot resolve this host";

choice! {
    /// The security protocol of a listener. Except for Kafka's four, it also selects the [`Service`].
    pub enum Protocol {
        /// No encryption and no authentication.
        Plaintext = "PLAINTEXT",
        /// TLS without SASL.
        Ssl = "SSL",
        /// SASL authentication without encryption.
        SaslPlaintext = "SASL_PLAINTEXT",
        /// SASL authentication over TLS.
        SaslSsl = "SASL_SSL",
        /// AMQP 0-9-1 and 1.0 without encryption.
        Amqp = "AMQP",
        /// AMQP 0-9-1 and 1.0 over TLS.
        Amqps = "AMQPS",
        /// RabbitMQ's management API over HTTP.
        Management = "MANAGEMENT",
        /// RabbitMQ's management API over HTTPS.
        Managements = "MANAGEMENTS",
        /// MQTT without encryption, directly or over WebSocket.
        Mqtt = "MQTT",
        /// MQTT over TLS, directly or over WebSocket.
        Mqtts = "MQTTS",
        /// STOMP without encryption, directly or over WebSocket.
        Stomp = "STOMP",
        /// STOMP over TLS, directly or over WebSocket.
        Stomps = "STOMPS",
        /// RocketMQ's remoting protocol without encryption.
        RocketMq = "ROCKETMQ",
        /// RocketMQ's remoting protocol over TLS.
        RocketMqs = "ROCKETMQS",
    }
}

/// The kind of client that a listener serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Service {
    /// Kafka clients, and other nodes.
    Kafka,
    /// AMQP 0-9-1 and 1.0 clients.
    Amqp,
    /// Clients of RabbitMQ's management API.
    Management,
    /// MQTT clients.
    Mqtt,
    /// STOMP clients.
    Stomp,
    /// RocketMQ clients, for which the listener is both name server and broker.
    RocketMq,
}

/// The listeners that `enable` adds: the word that selects each, and its protocol and port without and with TLS.
const OPTIONAL_LISTENERS: [(&str, [(Protocol, u16); 2]); 5] = [
    ("amqp", [(Protocol::Amqp, 5672), (Protocol::Amqps, 5671)]),
    ("amqp", [(Protocol::Management, 15672), (Protocol::Managements, 15671)]),
    ("mqtt", [(Protocol::Mqtt, 1883), (Protocol::Mqtts, 8883)]),
    ("stomp", [(Protocol::Stomp, 61613), (Protocol::Stomps, 61614)]),
    ("rocketmq", [(Protocol::RocketMq, 9876), (Protocol::RocketMqs, 9877)]),
];

impl Listener {
    /// Returns the IP address that the listener is bound to, or its advertised host if it accepts all addresses.
    pub fn local_host(&self) -> String {
        let address = self.address.ip();
        if address.is_unspecified() { self.advertised_host.clone() } else { address.to_string() }
    }

    /// Returns the name of a connection from `peer` in the management API, such as `10.0.0.7:40000 -> 10.0.0.1:5672`.
    pub fn connection_name(&self, peer: SocketAddr) -> String {
        let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
        format!("{peer} -> {}:{}", self.local_host(), self.address.port())
    }
}

impl Service {
    /// Returns the name of the protocol in listings.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kafka => "kafka",
            Self::Amqp => "amqp",
            Self::Management => "management",
            Self::Mqtt => "mqtt",
            Self::Stomp => "stomp",
            Self::RocketMq => "rocketmq",
        }
    }

    /// Returns whether clients work in virtual hosts, and always log in. The others use topics and groups directly, and
    /// learn the listener's advertised address from the broker.
    pub fn has_vhosts(self) -> bool {
        !matches!(self, Self::Kafka | Self::RocketMq)
    }
}

impl Protocol {
    /// Returns whether connections use TLS.
    pub fn has_tls(self) -> bool {
        matches!(
            self,
            Self::Ssl
                | Self::SaslSsl
                | Self::Amqps
                | Self::Managements
                | Self::Mqtts
                | Self::Stomps
                | Self::RocketMqs
        )
    }

    /// Returns the kind of client that the listener serves.
    pub fn service(self) -> Service {
        match self {
            Self::Plaintext | Self::Ssl | Self::SaslPlaintext | Self::SaslSsl => Service::Kafka,
            Self::Amqp | Self::Amqps => Service::Amqp,
            Self::Management | Self::Managements => Service::Management,
            Self::Mqtt | Self::Mqtts => Service::Mqtt,
            Self::Stomp | Self::Stomps => Service::Stomp,
            Self::RocketMq | Self::RocketMqs => Service::RocketMq,
        }
    }

    /// Returns whether Kafka clients authenticate with SASL.
    pub fn has_sasl(self) -> bool {
        matches!(self, Self::SaslPlaintext | Self::SaslSsl)
    }
}

/// The index of a listener in the configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListenerId(pub usize);

impl ListenerId {
    /// The first listener, which always exists and serves Kafka clients.
    pub const FIRST: ListenerId = ListenerId(0);
}

/// A configured listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listener {
    /// The listener's name, such as `PLAINTEXT`.
    pub name: String,
    /// The security protocol.
    pub protocol: Protocol,
    /// The bind address. Port 0 lets the kernel choose a port.
    pub address: SocketAddr,
    /// The host advertised to clients of this listener.
    pub advertised_host: String,
    /// The port advertised to clients; 0 means the port that was actually bound.
    pub advertised_port: u16,
    /// Whether this is a controller listener, which accepts other nodes but no clients.
    pub is_peer_only: bool,
}

/// The socket addresses that a node binds for one listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Addresses {
    /// The address that all shards listen on.
    pub shared: SocketAddr,
    /// The dedicated address of each shard. Empty with `listen=shared`.
    pub per_shard: Vec<SocketAddr>,
}

impl Addresses {
    /// Computes the addresses for `shards` shards. With `listen=direct`, the shards use the consecutive ports
    /// after the shared one, or port 0 if the shared port is 0. Returns `None` if a port would exceed 65535.
    pub fn new(shared: SocketAddr, mode: ListenMode, shards: u32) -> Option<Addresses> {
        let shard_address = |shard: u32| {
            let port = match shared.port() {
                0 => 0,
                port => u16::try_from(u32::from(port) + 1 + shard).ok()?,
            };
            Some(SocketAddr::new(shared.ip(), port))
        };
        let per_shard = match mode {
            ListenMode::Shared => Vec::new(),
            ListenMode::Direct => (0..shards).map(shard_address).collect::<Option<_>>()?,
        };
        Some(Addresses { shared, per_shard })
    }

    /// Returns the addresses that one shard binds.
    pub fn for_shard(&self, shard: ShardId) -> impl Iterator<Item = SocketAddr> {
        [self.shared].into_iter().chain(self.per_shard.get(shard.index()).copied())
    }

    /// Returns all addresses that the node binds for this listener.
    pub fn all(&self) -> impl Iterator<Item = SocketAddr> {
        [self.shared].into_iter().chain(self.per_shard.iter().copied())
    }
}

/// Finds the first address conflict between listeners. Returns the two listeners, which may be the same, and
/// the address that both need.
pub fn find_conflict(listeners: &[Addresses]) -> Option<(ListenerId, ListenerId, SocketAddr)> {
    let mut taken: Vec<(ListenerId, SocketAddr)> = Vec::new();
    for (index, addresses) in listeners.iter().enumerate() {
        for address in addresses.all().filter(|address| address.port() != 0) {
            let conflicts = |other: &SocketAddr| {
                let same = other.ip() == address.ip();
                other.port() == address.port()
                    && (same || wildcard_covers(*other, address) || wildcard_covers(address, *other))
            };
            if let Some((owner, _)) = taken.iter().find(|(_, other)| conflicts(other)) {
                return Some((*owner, ListenerId(index), address));
            }
            taken.push((ListenerId(index), address));
        }
    }
    None
}

/// Returns whether a socket bound to `wide` also receives the connections to `narrow`.
fn wildcard_covers(wide: SocketAddr, narrow: SocketAddr) -> bool {
    wide.ip().is_unspecified() && (wide.is_ipv6() || narrow.is_ipv4())
}

/// An invalid entry in a listener setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenerError {
    /// Name of the setting.
    pub setting: &'static str,
    /// The invalid entry.
    pub value: String,
    /// Why the entry is invalid.
    pub reason: String,
}

/// A parsed `name://host:port` entry.
struct Endpoint {
    /// The original entry, for error messages.
    text: String,
    name: String,
    host: String,
    port: u16,
}

/// Builds the node's listeners from its settings. Kafka listeners come first. Controller listeners are
/// skipped, except for the inter-broker listener and its alternate, which are then the last Kafka listeners.
///
/// # Errors
/// Fails if an address cannot be parsed or resolved, a name is duplicated, a security protocol is unknown, or
/// an advertised listener has no matching listener.
pub fn listeners(settings: &ServerSettings) -> Result<Vec<Listener>, ListenerError> {
    let controllers = &settings.controller_listener_names;
    let is_controller =
        |endpoint: &Endpoint| controllers.iter().any(|name| name.eq_ignore_ascii_case(&endpoint.name));
    let mut advertised = parse_endpoints("advertised.listeners", &settings.advertised_listeners)?;
    advertised.retain(|endpoint| !is_controller(endpoint));
    let mut listeners = Vec::new();
    for endpoint in parse_endpoints("listeners", &settings.listeners)? {
        if is_controller(&endpoint) {
            continue;
        }
        let protocol = security_protocol(&endpoint, &settings.protocol_map)?;
        let matching = advertised.iter().find(|candidate| candidate.name == endpoint.name);
        let (advertised_host, advertised_port) = match matching {
            Some(entry) => advertised_address("advertised.listeners", entry, protocol)?,
            None => advertised_address("listeners", &endpoint, protocol)?,
        };
        let address = resolve(&endpoint)?;
        let name = endpoint.name;
        listeners.push(Listener {
            name,
            protocol,
            address,
            advertised_host,
            advertised_port,
            is_peer_only: false,
        });
    }
    let (mut listeners, others): (Vec<_>, Vec<_>) =
        listeners.into_iter().partition(|listener| listener.protocol.service() == Service::Kafka);
    if listeners.is_empty() {
        return Err(listener_error("listeners", "", "at least one listener for Kafka clients is required"));
    }
    if !settings.cluster.is_empty() {
        let for_nodes = settings.inter_broker_listener.iter().chain(&settings.alternate_listener);
        listeners.extend(for_nodes.filter_map(|name| named_controller_listener(settings, name)));
    }
    if let Some(name) = &settings.inter_broker_listener
        && !listeners.iter().any(|known| known.name.eq_ignore_ascii_case(name))
    {
        return Err(listener_error(
            "inter.broker.listener.name",
            name,
            "no Kafka listener with this name is defined in listeners",
        ));
    }
    listeners.extend(others);
    add_enabled_listeners(&mut listeners, &settings.enable, &advertised)?;
    if let Some(unmatched) =
        advertised.iter().find(|endpoint| listeners.iter().all(|known| known.name != endpoint.name))
    {
        let names: Vec<_> = listeners.iter().map(|known| known.name.as_str()).collect();
        let reason = format!("no listener with this name is defined; the listeners are {}", names.join(", "));
        return Err(listener_error("advertised.listeners", &unmatched.text, &reason));
    }
    Ok(listeners)
}

/// Returns the host and port that an entry of `setting` advertises.
fn advertised_address(
    setting: &'static str,
    entry: &Endpoint,
    protocol: Protocol,
) -> Result<(String, u16), ListenerError> {
    let host = default_host(&entry.host);
    if !protocol.service().has_vhosts() && matches!(host.as_str(), "0.0.0.0" | "::") {
        let reason = format!(
            "clients cannot connect to {host}; set advertised.listeners to a host that they can reach"
        );
        return Err(listener_error(setting, &entry.text, &reason));
    }
    Ok((host, entry.port))
}

/// Adds a listener for each enabled service that has none. It has the host of the first Kafka listener, and uses
/// TLS if that listener does.
fn add_enabled_listeners(
    listeners: &mut Vec<Listener>,
    enabled: &[String],
    advertised: &[Endpoint],
) -> Result<(), ListenerError> {
    for (word, variants) in OPTIONAL_LISTENERS {
        let first = &listeners[ListenerId::FIRST.0];
        let (protocol, port) = variants[usize::from(first.protocol.has_tls())];
        let is_configured = listeners.iter().any(|known| known.protocol.service() == protocol.service());
        if is_configured || !enabled.iter().any(|enabled| enabled == word) {
            continue;
        }
        let name = protocol.word().to_owned();
        if listeners.iter().any(|known| known.name == name) {
            let reason = format!("a listener with another protocol is already named {name}; rename it");
            return Err(listener_error("enable", word, &reason));
        }
        let mut added = Listener { name, protocol, advertised_port: port, ..first.clone() };
        added.address.set_port(port);
        if let Some(entry) = advertised.iter().find(|entry| entry.name == added.name) {
            (added.advertised_host, added.advertised_port) =
                advertised_address("advertised.listeners", entry, protocol)?;
        }
        listeners.push(added);
    }
    Ok(())
}

/// Returns the first of the controller listeners, or `None` if there is none or it is invalid.
pub(crate) fn controller_listener(settings: &ServerSettings) -> Option<Listener> {
    named_controller_listener(settings, settings.controller_listener_names.first()?)
}

/// Returns the listener `name`, or `None` unless it is a valid controller listener.
fn named_controller_listener(settings: &ServerSettings, name: &str) -> Option<Listener> {
    let name = settings.controller_listener_names.iter().find(|listed| listed.eq_ignore_ascii_case(name))?;
    let mut endpoints = settings.listeners.iter().filter_map(|text| parse_endpoint(text));
    let endpoint = endpoints.find(|endpoint| endpoint.name.eq_ignore_ascii_case(name))?;
    let protocol = match mapped_protocol(&endpoint, &settings.protocol_map) {
        Some(protocol) => {
            Protocol::read(Some(&protocol)).ok().filter(|found| found.service() == Service::Kafka)?
        }
        // As in Kafka, a controller listener needs no entry in the map.
        None => Protocol::Plaintext,
    };
    Some(Listener {
        protocol,
        address: resolve(&endpoint).ok()?,
        advertised_host: default_host(&endpoint.host),
        advertised_port: endpoint.port,
        is_peer_only: true,
        name: endpoint.name,
    })
}

fn listener_error(setting: &'static str, value: &str, reason: &str) -> ListenerError {
    ListenerError { setting, value: value.to_owned(), reason: reason.to_owned() }
}

fn parse_endpoints(setting: &'static str, texts: &[String]) -> Result<Vec<Endpoint>, ListenerError> {
    let mut names = HashSet::new();
    texts
        .iter()
        .map(|text| {
            let endpoint = parse_endpoint(text).ok_or_else(|| {
                listener_error(setting, text, "expected name://host:port (or host:port with --listen)")
            })?;
            if names.insert(endpoint.name.clone()) {
                Ok(endpoint)
            } else {
                Err(listener_error(setting, text, "listener names must be unique"))
            }
        })
        .collect()
}

fn parse_endpoint(text: &str) -> Option<Endpoint> {
    let (name, address) = text.split_once("://")?;
    let (host, port) = address.rsplit_once(':')?;
    let bare_host = match host.strip_prefix('[') {
        Some(rest) => rest.strip_suffix(']')?,
        None if host.contains(':') => return None,
        None => host,
    };
    let is_valid_name =
        !name.is_empty() && name.bytes().all(|c| c.is_ascii_alphanumeric() || b"_-.".contains(&c));
    is_valid_name.then_some(())?;
    let port = port.parse().ok()?;
    let (text, name) = (text.to_owned(), name.to_ascii_uppercase());
    Some(Endpoint { text, name, host: bare_host.to_owned(), port })
}

/// Returns the name of the security protocol that `map` assigns to a listener, in upper case.
fn mapped_protocol(endpoint: &Endpoint, map: &[String]) -> Option<String> {
    map.iter().find_map(|entry| {
        let (name, protocol) = entry.split_once(':')?;
        name.trim().eq_ignore_ascii_case(&endpoint.name).then(|| protocol.trim().to_ascii_uppercase())
    })
}

fn security_protocol(endpoint: &Endpoint, map: &[String]) -> Result<Protocol, ListenerError> {
    let map_setting = "listener.security.protocol.map";
    let Some(protocol_name) = &mapped_protocol(endpoint, map) else {
        let (name, likely) =
            (&endpoint.name, Protocol::read(Some(&endpoint.name)).unwrap_or(Protocol::Plaintext));
        if likely.service() != Service::Kafka {
            return Ok(likely);
        }
        let advice =
            format!("this listener has no security protocol; add {name}:{} to {map_setting}", likely.word());
        return Err(listener_error("listeners", &endpoint.text, &advice));
    };
    Protocol::read(Some(protocol_name)).map_err(|_| {
        listener_error(map_setting, protocol_name, &format!("must be one of {}", Protocol::WORDS.join(", ")))
    })
}

/// Returns the host to advertise. As in Kafka, an empty host (all interfaces) is advertised as the machine's
/// host name.
fn default_host(host: &str) -> String {
    if host.is_empty() {
        let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let name = name.trim();
        if name.is_empty() { "localhost".to_owned() } else { name.to_owned() }
    } else {
        host.to_owned()
    }
}

/// Resolves the bind address of an endpoint. An empty host means all IPv4 and IPv6 interfaces.
fn resolve(endpoint: &Endpoint) -> Result<SocketAddr, ListenerError> {
    let Endpoint { host, port, .. } = endpoint;
    if host.is_empty() {
        return Ok(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), *port));
    }
    let found = (host.as_str(), *port).to_socket_addrs().ok().and_then(choose_bind_address);
    found.ok_or_else(|| listener_error("listeners", &format!("{host}:{port}"), UNRESOLVED_HOST))
}

/// Returns the first of a host name's addresses that is assigned to this machine, or else its first address.
pub(crate) fn choose_bind_address(addresses: impl IntoIterator<Item = SocketAddr>) -> Option<SocketAddr> {
    let addresses = Vec::from_iter(addresses);
    let is_local = |address: &&SocketAddr| addresses.len() == 1 || UdpSocket::bind((address.ip(), 0)).is_ok();
    addresses.iter().find(is_local).or(addresses.first()).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listener_binds_the_address_that_is_assigned_to_this_machine() {
        let [foreign, other, local] =
            ["192.0.2.1:1", "[2001:db8::1]:1", "127.0.0.1:1"].map(|text| text.parse::<SocketAddr>().unwrap());
        assert_eq!(choose_bind_address([foreign, other, local]), Some(local));
        assert_eq!(choose_bind_address([foreign, other]), Some(foreign));
    }

    #[test]
    fn shard_ports_follow_the_shared_port() {
        let at = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
        let shard_addresses =
            |port, mode| Addresses::new(at(port), mode, 3).map(|addresses| addresses.per_shard);
        assert_eq!(shard_addresses(9092, ListenMode::Direct), Some(vec![at(9093), at(9094), at(9095)]));
        assert_eq!(
            shard_addresses(0, ListenMode::Direct),
            Some(vec![at(0); 3]),
            "the kernel chooses the ports"
        );
        assert_eq!(shard_addresses(65532, ListenMode::Direct), Some(vec![at(65533), at(65534), at(65535)]));
        assert_eq!(shard_addresses(65533, ListenMode::Direct), None);
        assert_eq!(shard_addresses(65533, ListenMode::Shared), Some(Vec::new()));
    }

    #[test]
    fn detects_port_conflicts_between_listeners() {
        let conflict = |mode, all: &[&str]| {
            let all = all.iter().map(|text| Addresses::new(text.parse().unwrap(), mode, 2).unwrap());
            find_conflict(&all.collect::<Vec<_>>()).map(|(one, other, at)| (one.0, other.0, at.to_string()))
        };
        let (shared, direct) = (ListenMode::Shared, ListenMode::Direct);
        assert_eq!(conflict(shared, &["127.0.0.1:1", "127.0.0.1:2", "127.0.0.2:1", "[::1]:1"]), None);
        assert_eq!(conflict(shared, &["127.0.0.1:0", "127.0.0.1:0"]), None);
        assert_eq!(conflict(shared, &["[::]:1", "127.0.0.1:1"]), Some((0, 1, "127.0.0.1:1".to_owned())));
        assert_eq!(conflict(shared, &["127.0.0.1:1", "0.0.0.0:1"]), Some((0, 1, "0.0.0.0:1".to_owned())));
        assert_eq!(conflict(shared, &["[::1]:1", "0.0.0.0:1"]), None);
        assert_eq!(conflict(direct, &["127.0.0.1:1", "127.0.0.1:3"]), Some((0, 1, "127.0.0.1:3".to_owned())));
        assert_eq!(conflict(direct, &["127.0.0.1:1", "127.0.0.1:4"]), None);
    }
}
