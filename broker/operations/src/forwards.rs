//! The definitions by which the broker moves messages on the authority of a user.
//!
//! A client without `Describe` on the cluster sees only its own forwards and those of the namespaces that it
//! administers.

use serde_derive::{Deserialize, Serialize};

use crate::{Page, Paged, Reference};

crate::operations! {
    "forwards/list": List => Page<Forward>;
    "forwards/status": Status => Counts;
    "forwards/transfer": Transfer => Transferred;
    "forwards/dead-letter-topic": DeadLetterTopic => String;
}

/// Returns the default name of a share group's dead-letter topic, to a client that may change the group's settings.
#[derive(Serialize, Deserialize)]
pub struct DeadLetterTopic {
    /// The ID of the group, which need not exist.
    pub group: String,
}

/// Lists the forwards in the order of their IDs.
#[derive(Serialize, Deserialize)]
pub struct List {
    /// Selects the forwards with this [`Forward::owner`].
    pub owner: Option<String>,
    /// Selects the forwards with this [`Forward::state`].
    pub state: Option<String>,
    /// Selects the forwards in this virtual host.
    pub vhost: Option<String>,
    /// The [`Page::next`] of the previous page.
    pub after: Option<String>,
    /// The maximum number of forwards on a page. The broker also has a limit.
    pub limit: Option<usize>,
}

impl Paged for List {
    type Item = Forward;

    fn continue_after(&mut self, next: String) {
        self.after = Some(next);
    }
}

/// A forward with its owner and its state.
#[derive(Serialize, Deserialize)]
pub struct Forward {
    /// The ID, which [`Transfer`] accepts.
    pub id: String,
    /// The kind of definition, such as a view or a binding.
    pub kind: String,
    /// The virtual host of the definition, if it is in one.
    pub vhost: Option<String>,
    /// The resource from which the messages come.
    pub source: Reference,
    /// The resource to which the messages go.
    pub target: Reference,
    /// The user on whose authority the forward acts, or `(broker)`. An unowned forward has the user who set it up.
    pub owner: Option<String>,
    /// `running`, `paused` or `unowned`.
    pub state: String,
    /// The denial that has paused the forward.
    pub reason: Option<String>,
    /// Whether the forward belongs to a temporary queue, and therefore cannot be transferred.
    pub temporary: bool,
}

/// Counts the forwards that need an operator.
#[derive(Serialize, Deserialize)]
pub struct Status {}

/// The response to [`Status`], as of the responding node's last periodic check.
#[derive(Serialize, Deserialize)]
pub struct Counts {
    /// The number of forwards that are paused, for all targets or for single ones.
    pub paused: usize,
    /// The number of forwards that run without an owner.
    pub unowned: u64,
    /// The IDs of the nodes that did not respond.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_nodes: Vec<i32>,
}

/// Gives forwards to another owner. Exactly one of `ids`, `from` and `unowned` must select them.
#[derive(Serialize, Deserialize)]
pub struct Transfer {
    /// Selects these forwards.
    pub ids: Option<Vec<String>>,
    /// Selects the forwards of this user.
    pub from: Option<String>,
    /// Selects the forwards without an owner.
    #[serde(default)]
    pub unowned: bool,
    /// The new owner. The default is the caller.
    pub to: Option<String>,
}

/// The response to [`Transfer`].
#[derive(Serialize, Deserialize)]
pub struct Transferred {
    /// The new owner.
    pub owner: String,
    /// The IDs of the transferred forwards.
    pub transferred: Vec<String>,
    /// Whether the client must repeat the request to transfer the remaining forwards.
    pub has_more: bool,
}
