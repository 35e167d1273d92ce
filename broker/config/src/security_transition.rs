//! The settings that let nodes with different secrets or inter-broker listeners work together, so that both
//! can be changed in rolling restarts.
//!
//! Each setting widens what a node accepts. It causes a startup warning and degrades the health verdict until
//! it is removed.

use crate::cluster::{Secret, read_secret};
use crate::listener::{Listener, ListenerId, Protocol, Service};
use crate::security::SettingError;
use crate::server::ServerSettings;

const ALTERNATE_SECRET: &str = "cluster.secret.alternate.file";
const OPTIONAL_SECRET: &str = "cluster.secret.optional";
const ALTERNATE_LISTENER: &str = "inter.broker.alternate.listener.name";

/// The names of the transitional settings.
pub const SETTINGS: [&str; 3] = [ALTERNATE_SECRET, OPTIONAL_SECRET, ALTERNATE_LISTENER];

/// The alternate credentials and listener with which peers may connect. By default there are none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SecurityTransition {
    /// A second secret with which a peer may connect.
    pub alternate_secret: Option<Secret>,
    /// Whether a peer at a known address may connect without a secret, although this node has one.
    pub is_secret_optional: bool,
    /// A second listener for connections between nodes.
    pub alternate_listener: Option<ListenerId>,
}

impl SecurityTransition {
    /// Validates the transitional settings of a cluster node, and reads the alternate secret.
    pub(crate) fn from_settings(
        server: &ServerSettings,
        listeners: &[Listener],
        inter_broker: ListenerId,
    ) -> Result<Self, SettingError> {
        let alternate_listener = server
            .alternate_listener
            .as_deref()
            .map(|name| find_alternate_listener(name, listeners, inter_broker))
            .transpose()
            .map_err(|reason| (ALTERNATE_LISTENER, reason.to_owned()))?;
        if server.is_secret_optional {
            if server.cluster_secret_file.is_none() {
                return Err((OPTIONAL_SECRET, "requires cluster.secret.file".to_owned()));
            }
            let is_plaintext = |id: ListenerId| listeners[id.0].protocol == Protocol::Plaintext;
            if !is_plaintext(inter_broker) && !alternate_listener.is_some_and(is_plaintext) {
                let reason = "the secret is required when every listener for nodes uses TLS or SASL";
                return Err((OPTIONAL_SECRET, reason.to_owned()));
            }
        }
        let alternate_secret = server.alternate_secret_file.as_deref().map(read_secret).transpose();
        Ok(Self {
            alternate_secret: alternate_secret.map_err(|reason| (ALTERNATE_SECRET, reason))?,
            is_secret_optional: server.is_secret_optional,
            alternate_listener,
        })
    }

    /// Returns the names of the [`SETTINGS`] that are in effect.
    pub fn active_settings(&self) -> impl Iterator<Item = &'static str> {
        [
            (ALTERNATE_SECRET, self.alternate_secret.is_some()),
            (OPTIONAL_SECRET, self.is_secret_optional),
            (ALTERNATE_LISTENER, self.alternate_listener.is_some()),
        ]
        .into_iter()
        .filter_map(|(name, is_active)| is_active.then_some(name))
    }
}

/// Returns the message for an operator who has yet to remove `setting` from `nodes`, such as "nodes 1, 2".
pub fn reminder(setting: &str, nodes: &str) -> String {
    format!(
        "a change of the security between nodes is unfinished: {setting} is set on {nodes}; see \
         docs/operate/changing-cluster-security.md"
    )
}

fn find_alternate_listener(
    name: &str,
    listeners: &[Listener],
    inter_broker: ListenerId,
) -> Result<ListenerId, &'static str> {
    let index = listeners
        .iter()
        .position(|listener| {
            listener.name.eq_ignore_ascii_case(name) && listener.protocol.service() == Service::Kafka
        })
        .ok_or("no Kafka listener with this name is defined in listeners")?;
    if index == inter_broker.0 {
        Err("this is already the inter-broker listener")
    } else if listeners[index].address.port() == 0 {
        Err("a listener for nodes needs a fixed port, not 0")
    } else {
        Ok(ListenerId(index))
    }
}
