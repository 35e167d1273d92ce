//! Interprets the Kafka settings that say which cluster a node belongs to.
//!
//! The voters of a `KRaft` quorum whose nodes are both brokers and controllers become the `cluster` list, and
//! the nodes connect to each other through their controller listeners, because those are the only addresses
//! that the configuration lists. Any other sign of a larger cluster stops the startup, because a node that
//! ran alone would acknowledge writes with one replica.

use std::borrow::Cow;
use std::net::{ToSocketAddrs as _, UdpSocket};

use crate::definition::elements;
use crate::listener::{self, Listener, Protocol};
use crate::server::ServerSettings;
use crate::{ConfigError, Entry, Settings, invalid_setting};

pub(crate) const ROLES: &str = "process.roles";
pub(crate) const VOTERS: &str = "controller.quorum.voters";
pub(crate) const BOOTSTRAP_SERVERS: &str = "controller.quorum.bootstrap.servers";
pub(crate) const ZOOKEEPER: &str = "zookeeper.connect";

/// Settings whose values above 1 can be met only by a cluster.
const REPLICATION_SETTINGS: [&str; 5] = [
    "default.replication.factor",
    "offsets.topic.replication.factor",
    "transaction.state.log.replication.factor",
    "transaction.state.log.min.isr",
    "min.insync.replicas",
];

const SET_CLUSTER: &str = "set cluster to the inter-broker addresses of all brokers";

/// The Kafka settings that describe the cluster, where they are set.
pub(crate) struct Topology<'a> {
    pub(crate) roles: Option<&'a Entry>,
    /// The voters, or else the bootstrap servers of a dynamic quorum (KIP-853).
    pub(crate) quorum: Option<&'a Entry>,
    pub(crate) zookeeper: Option<&'a Entry>,
}

impl Topology<'_> {
    /// Sets `cluster` if the configuration describes one in Kafka's terms, and returns whether it did.
    ///
    /// # Errors
    /// Fails if the node is meant to be part of a cluster that cannot be derived.
    pub(crate) fn apply(
        &self,
        settings: &mut Settings,
        warnings: &mut Vec<String>,
    ) -> Result<bool, ConfigError> {
        if let Some(roles) = self.roles.filter(|_| !self.has_role("broker")) {
            return Err(roles.error(&format!(
                "Corelane has no dedicated controllers, because the brokers form the metadata quorum; do \
                 not start this node, and on each broker {SET_CLUSTER}"
            )));
        }
        if settings.explicit("cluster").is_some() {
            return Ok(false);
        }
        if let Some(quorum) = self.quorum
            && self.apply_quorum(quorum, settings)?
        {
            return Ok(true);
        }
        self.check_standalone(settings, warnings).map(|()| false)
    }

    fn has_role(&self, role: &str) -> bool {
        self.roles.is_none_or(|roles| elements(&roles.value).any(|listed| listed == role))
    }

    /// Makes the nodes of a quorum the cluster. Returns `false` if this node is the only one.
    fn apply_quorum(&self, quorum: &Entry, settings: &mut Settings) -> Result<bool, ConfigError> {
        let server = ServerSettings::read(|name| settings.text(name).map(Cow::Borrowed))
            .map_err(|invalid| invalid_setting(settings, invalid.name, &invalid.value, &invalid.reason))?;
        let listeners = listener::listeners(&server)
            .map_err(|bad| invalid_setting(settings, bad.setting, &bad.value, &bad.reason))?;
        let (ids, addresses): (Vec<_>, Vec<_>) = elements(&quorum.value)
            .map(|voter| {
                voter.split_once('@').map_or((None, voter), |(id, address)| (id.parse().ok(), address))
            })
            .unzip();
        let is_listed = match (quorum.key.as_str(), addresses.as_slice()) {
            (VOTERS, [_]) if settings.explicit("node.id").is_none() => true,
            (VOTERS, _) => ids.contains(&Some(server.node_id)),
            (_, [address]) => is_own_controller(address, &server, &listeners),
            // The addresses are checked when the nodes first contact each other.
            _ => true,
        };
        if !is_listed || !self.has_role("controller") {
            return Err(quorum.error(&format!(
                "this node is not one of these controllers, so the other brokers are unknown; \
                 {SET_CLUSTER}, or remove this setting to run a standalone node"
            )));
        }
        if addresses.len() == 1 {
            return Ok(false);
        }
        let controller = listener::controller_listener(&server).ok_or_else(|| {
            quorum.error(&format!(
                "listeners has no valid listener that is named in controller.listener.names; add one, or \
                 {SET_CLUSTER}"
            ))
        })?;
        check_protection(quorum, &server, &listeners, &controller)?;
        for (name, value) in
            [("cluster", addresses.join(",")), ("inter.broker.listener.name", controller.name)]
        {
            settings
                .set(name, &value, Some(quorum.source.clone()))
                .map_err(|bad| quorum.error(&bad.reason))?;
        }
        Ok(true)
    }

    /// Checks that nothing in the configuration of a standalone node relies on other brokers.
    fn check_standalone(&self, settings: &Settings, warnings: &mut Vec<String>) -> Result<(), ConfigError> {
        let is_above_one = |name: &&str| {
            settings.explicit(name).and_then(|text| text.parse::<i32>().ok()).is_some_and(|count| count > 1)
        };
        let replicated: Vec<&str> = REPLICATION_SETTINGS.into_iter().filter(is_above_one).collect();
        if let Some(zookeeper) = self.zookeeper {
            // The configuration of one of several brokers can be identical to that of a single broker.
            return Err(zookeeper.error(&format!(
                "Corelane does not use ZooKeeper, so it cannot tell whether there are other brokers; to form \
                 a cluster, {SET_CLUSTER}; to run a standalone node, remove this setting or set it to an \
                 empty value"
            )));
        }
        match replicated.first() {
            Some(&name @ "default.replication.factor") => {
                let reason = format!("a standalone node keeps one replica; {SET_CLUSTER}, or set this to 1");
                return Err(invalid_setting(
                    settings,
                    name,
                    settings.text(name).unwrap_or_default(),
                    &reason,
                ));
            }
            Some(_) => warnings.push(format!(
                "this is a standalone node, so every topic has a single replica and these settings are \
                 capped at 1: {}",
                replicated.join(", ")
            )),
            None => {}
        }
        Ok(())
    }
}

/// Checks that the controller listener protects replication as well as Kafka's inter-broker listener did.
fn check_protection(
    quorum: &Entry,
    server: &ServerSettings,
    listeners: &[Listener],
    controller: &Listener,
) -> Result<(), ConfigError> {
    let name = server.inter_broker_listener.as_deref().unwrap_or("PLAINTEXT");
    let inter_broker = listeners.iter().find(|listener| listener.name.eq_ignore_ascii_case(name));
    let (protocol, name) = (inter_broker.unwrap_or(&listeners[0]).protocol, &controller.name);
    if protocol.has_tls() && !controller.protocol.has_tls() {
        return Err(quorum.error(&format!(
            "the nodes would replicate records through listener {name}, which does not use TLS although the \
             inter-broker listener does; map {name} to SSL in listener.security.protocol.map, or \
             {SET_CLUSTER}"
        )));
    }
    if [protocol, controller.protocol] != [Protocol::Plaintext; 2] && server.cluster_secret_file.is_none() {
        return Err(quorum.error(
            "Corelane nodes authenticate each other with a shared secret; set cluster.secret.file on all \
             nodes",
        ));
    }
    Ok(())
}

/// Returns whether `address` leads to this node's controller listener.
fn is_own_controller(address: &str, server: &ServerSettings, listeners: &[Listener]) -> bool {
    let Some((controller, (host, port))) =
        listener::controller_listener(server).zip(address.rsplit_once(':'))
    else {
        return false;
    };
    let is_advertised =
        listeners.iter().chain([&controller]).any(|listener| listener.advertised_host == host);
    // Only an address of this machine can be bound.
    let is_local = || {
        address
            .to_socket_addrs()
            .is_ok_and(|mut all| all.any(|found| UdpSocket::bind((found.ip(), 0)).is_ok()))
    };
    port.parse() == Ok(controller.advertised_port) && (is_advertised || is_local())
}
