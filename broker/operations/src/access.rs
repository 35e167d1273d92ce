//! The rights of users in all protocols.
//!
//! A user may inspect itself. Inspecting others requires `Describe` on the cluster. The controller authorizes changes.

use std::num::NonZeroU32;

use serde_derive::{Deserialize, Serialize};

use crate::forwards::Forward;
use crate::{Page, Paged, Reference};

crate::operations! {
    "access/list": List => Page<User>;
    "access/describe": Describe => Description;
    "access/can": Can => Decisions;
    "access/change": Change => Outcome;
    "access/check-user": CheckUser => ();
    "access/check-caller": CheckCaller => CallerCheck;
    "access/salts": Salts => Vec<Salt>;
    "access/keep-old-password": KeepOldPassword => bool;
    "access/discard-old-password": DiscardOldPassword => bool;
}

/// Lists the names that are stored, are disabled, or have a grant or an access key.
#[derive(Default, Serialize, Deserialize)]
pub struct List {
    /// Selects this name.
    pub user: Option<String>,
    /// Selects the disabled names.
    #[serde(default)]
    pub disabled: bool,
    /// The [`Page::next`] of the previous page.
    pub after: Option<String>,
    /// The maximum number of users on a page. The broker also has a limit.
    pub limit: Option<usize>,
}

impl Paged for List {
    type Item = User;

    fn continue_after(&mut self, next: String) {
        self.after = Some(next);
    }
}

/// The summary of a user.
#[derive(Default, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub struct User {
    /// The name.
    pub user: String,
    /// The SCRAM mechanisms for which the user has a password.
    pub mechanisms: Vec<String>,
    /// Whether a password is stored in any form.
    pub has_password: bool,
    /// Whether the previous password is still valid.
    #[serde(default)]
    pub has_old_password: bool,
    /// Whether the responding node's `rocketmq.credentials.file` has the name.
    pub has_access_key: bool,
    /// The tags that give roles in the management API.
    pub tags: Vec<String>,
    /// Whether the user can administer the cluster.
    pub administrator: bool,
    /// Whether all protocols refuse the user.
    pub disabled: bool,
}

/// Describes a user with the rules of every kind that apply to it.
#[derive(Serialize, Deserialize)]
pub struct Describe {
    /// The name.
    pub user: String,
    /// Accepts a name that the broker does not know, such as that of a certificate.
    #[serde(default)]
    pub force: bool,
}

/// The response to [`Describe`].
#[derive(Serialize, Deserialize)]
pub struct Description {
    /// The user as [`List`] reports it.
    #[serde(flatten)]
    pub summary: User,
    /// The rules that apply to the user.
    pub rights: Vec<Right>,
    /// The stored forwards that the user owns, as far as they fit on one page.
    pub forwards: Vec<Forward>,
    /// The number of stored forwards that the user owns.
    pub forwards_count: usize,
    /// Sentences about rights that do not have the likely intended effect.
    pub notes: Vec<String>,
}

/// A rule that allows or denies operations on some resources.
#[derive(Serialize, Deserialize)]
pub struct Right {
    /// The resources.
    pub object: Reference,
    /// The operations or tags, or `all`.
    pub operations: Vec<String>,
    /// `allow` or `deny`.
    pub effect: String,
    /// The origin of the rule, such as `grant` or `ACL`.
    pub source: String,
    /// The protocols in which the rule applies, or `all`.
    pub protocols: Vec<String>,
}

/// Explains whether a user may perform an operation.
#[derive(Serialize, Deserialize)]
pub struct Can {
    /// The name.
    pub user: String,
    /// The operation, such as `read` or `alter-configs`.
    pub operation: String,
    /// The resource. The kind `vhost` checks a login, and the kind `cluster` an operation on the cluster.
    pub object: Reference,
    /// The IP address of the user's client. The default is the caller's.
    pub host: Option<String>,
    /// The MQTT client ID, for filters that contain it.
    pub client_id: Option<String>,
    /// Selects this protocol.
    pub protocol: Option<String>,
    /// Accepts a name that the broker does not know.
    #[serde(default)]
    pub force: bool,
}

/// The response to [`Can`].
#[derive(Serialize, Deserialize)]
pub struct Decisions {
    /// At least one decision.
    pub items: Vec<Decision>,
    /// Sentences about what else the user needs.
    pub notes: Vec<String>,
}

/// The decision about one operation in one protocol.
#[derive(Serialize, Deserialize)]
pub struct Decision {
    /// The name of the protocol.
    pub protocol: String,
    /// The operation. It includes the resource if that is another one with the same messages.
    pub operation: String,
    /// Whether the user may perform the operation.
    pub allowed: bool,
    /// The rule that decides.
    pub rule: String,
}

/// Changes the access of one user. A grant or a revocation has exactly one of `objects`, `namespace`, `tags` and
/// `patterns_in`.
#[derive(Serialize, Deserialize)]
pub struct Change {
    /// The kind of change.
    pub change: ChangeKind,
    /// The name.
    pub user: String,
    /// The rights to grant or revoke: `read`, `write` or `manage`.
    #[serde(default)]
    pub rights: Vec<String>,
    /// The resources to which the rights apply. A name that ends with `*` is a prefix.
    #[serde(default)]
    pub objects: Vec<Reference>,
    /// The namespace in which to grant `role`, or to revoke any role.
    pub namespace: Option<String>,
    /// `read`, `write` or `admin`. It replaces the previous role.
    pub role: Option<String>,
    /// The tags for RabbitMQ's management API.
    #[serde(default)]
    pub tags: Vec<String>,
    /// The virtual host in which to revoke RabbitMQ's patterns and topic permissions.
    pub patterns_in: Option<String>,
    /// The new owner of the forwards that would pause.
    pub transfer_to: Option<String>,
    /// Proceeds even for an unknown name or the last administrator, or if a deletion pauses forwards.
    #[serde(default)]
    pub force: bool,
    /// Reports the outcome without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

impl Change {
    /// Returns a change without rights and options.
    pub fn new(change: ChangeKind, user: &str) -> Self {
        Self {
            change,
            user: user.to_owned(),
            rights: Vec::new(),
            objects: Vec::new(),
            namespace: None,
            role: None,
            tags: Vec::new(),
            patterns_in: None,
            transfer_to: None,
            force: false,
            dry_run: false,
        }
    }
}

/// The kinds of [`Change`].
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ChangeKind {
    /// Adds rights, a role or tags.
    Grant,
    /// Removes rights, a role, tags or patterns.
    Revoke,
    /// Refuses every login and operation of the user.
    Disable,
    /// Reverts [`Self::Disable`].
    Enable,
    /// Deletes the user's passwords, tags, permissions and grants.
    Delete,
}

/// The effect of a [`Change`].
#[derive(Serialize, Deserialize)]
pub struct Outcome {
    /// `false` if the user's access was already as requested.
    pub changed: bool,
    /// Whether the user is the caller.
    pub is_caller: bool,
    /// The number of connections that disabling the user closes. It is `None` for other changes.
    pub closed_connections: Option<usize>,
    /// The forwards that the change pauses, as far as they fit on one page.
    pub paused: Vec<Forward>,
    /// The number of forwards that the change pauses.
    pub paused_count: usize,
    /// The forwards that get a new owner, as far as they fit on one page.
    pub transferred: Vec<Forward>,
    /// The number of forwards that get a new owner.
    pub transferred_count: usize,
    /// The rules that allow an operation although its right was revoked.
    pub still_allowed_by: Vec<String>,
    /// Sentences about where the effect differs from the likely intent.
    pub notes: Vec<String>,
}

/// Fails with `RESOURCE_NOT_FOUND` if the broker does not know a user name, and suggests a similar one.
///
/// It always succeeds for a caller without `Describe` on the cluster, which may not learn the names of users.
#[derive(Serialize, Deserialize)]
pub struct CheckUser {
    /// The name.
    pub user: String,
    /// Whether the error mentions the option `--force`.
    pub may_force: bool,
}

/// Returns the salts of a user's password, with which a client prepares [`KeepOldPassword`].
#[derive(Serialize, Deserialize)]
pub struct Salts {
    /// The name.
    pub user: String,
}

/// The public part of a SCRAM credential.
#[derive(Serialize, Deserialize)]
pub struct Salt {
    /// Kafka's code for the mechanism.
    pub mechanism: i8,
    /// The salt.
    pub bytes: Vec<u8>,
    /// The PBKDF2 iteration count.
    pub iterations: NonZeroU32,
}

/// Sets a user's password, and keeps the present one valid. The response is whether that is a change.
#[derive(Serialize, Deserialize)]
pub struct KeepOldPassword {
    /// The name.
    pub user: String,
    /// Each of the user's [`Salts`], with the new password as salted with it.
    pub passwords: Vec<(Salt, Vec<u8>)>,
}

/// Revokes the password that [`KeepOldPassword`] has kept. The response is whether there was one.
#[derive(Serialize, Deserialize)]
pub struct DiscardOldPassword {
    /// The name.
    pub user: String,
}

/// Keeps the console and the admin API from bypassing ACLs that name a host.
///
/// It fails with `CLUSTER_AUTHORIZATION_FAILED` if an ACL favors the address of the connection over `host`.
#[derive(Serialize, Deserialize)]
pub struct CheckCaller {
    /// The IP address for which the connection acts.
    pub host: String,
}

/// The response to [`CheckCaller`].
#[derive(Serialize, Deserialize)]
pub struct CallerCheck {
    /// Whether a connection from another address needs its own check.
    pub depends_on_host: bool,
}
