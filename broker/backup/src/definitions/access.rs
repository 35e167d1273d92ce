//! The definitions of grants, and the owners of the definitions that forward messages.
//!
//! An owner is a field of its forward's definition. Both are imported in one batch, so a paused forward never runs.

use base64::prelude::{BASE64_STANDARD as BASE64, Engine as _};
use broker_metadata::access::{Authority, ForwardId, Object, Rights};
use broker_metadata::records::messaging::BindingRecord;
use serde_derive::{Deserialize, Serialize};

use super::{Definition, ExchangeDefinition, QueueDefinition};

/// The rights of a user on one object.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct GrantDefinition {
    pub(super) user: String,
    /// See [`Object::kind`].
    kind: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) vhost: Option<String>,
    name: String,
    #[serde(with = "RightsDefinition")]
    pub(super) rights: Rights,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Rights", deny_unknown_fields)]
struct RightsDefinition {
    read: bool,
    write: bool,
    manage: bool,
}

/// The owner of a forward.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Owner(#[serde(with = "AuthorityDefinition")] pub(super) Authority);

#[derive(Serialize, Deserialize)]
#[serde(remote = "Authority", deny_unknown_fields)]
struct AuthorityDefinition {
    user: String,
    host: String,
    acts_as_operator: bool,
    has_password: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_unowned: bool,
}

impl GrantDefinition {
    pub(super) fn new(user: &str, object: &Object, rights: Rights) -> Self {
        let (kind, vhost, name) =
            (object.kind().to_owned(), object.vhost().map(str::to_owned), object.name().to_owned());
        Self { user: user.to_owned(), kind, vhost, name, rights }
    }

    /// Returns `None` if the kind is unknown.
    pub(super) fn object(&self) -> Option<Object> {
        Object::new(&self.kind, self.vhost.as_deref().unwrap_or_default(), &self.name)
    }
}

impl Definition {
    /// Returns the ID that the definition has if it forwards messages, and its field for the owner.
    pub(super) fn forward_mut(&mut self) -> Option<(ForwardId, &mut Option<Owner>)> {
        Some(match self {
            Self::View { name, owner, .. } => (ForwardId::View(name.clone()), owner),
            Self::GroupConfig { name, owner, .. } => (ForwardId::Group(name.clone()), owner),
            Self::Policy { vhost, name, owner, .. } => {
                (ForwardId::Policy { vhost: vhost.clone(), name: name.clone() }, owner)
            }
            Self::Exchange(ExchangeDefinition { vhost, name, owner, .. }) => {
                (ForwardId::Exchange { vhost: vhost.clone(), name: name.clone() }, owner)
            }
            Self::Queue(QueueDefinition { vhost, name, owner, .. }) => {
                (ForwardId::Queue { vhost: vhost.clone(), name: name.clone() }, owner)
            }
            Self::Binding { vhost, source, destination, to_queue, routing_key, arguments, owner } => {
                let record = BindingRecord {
                    vhost: vhost.clone(),
                    source: source.clone(),
                    destination: destination.clone(),
                    is_to_queue: *to_queue,
                    routing_key: routing_key.clone(),
                    arguments: BASE64.decode(arguments).ok()?,
                };
                (ForwardId::Binding(Box::new(record)), owner)
            }
            _ => return None,
        })
    }
}
