//! The rule behind a decision. It borrows from the image, so nothing is formatted unless it is shown.

use std::fmt;

use crate::limits::AUDIT_NAME_BYTES;
use crate::messaging::vhost::Permission;
use crate::records::acl::{Access, Acl};
use crate::users::grants::Grant;

/// A decision with its rule.
pub(super) type Verdict<'a> = Result<Allowed<'a>, Refused<'a>>;

/// The rule that allows an action.
#[derive(Clone, Copy)]
pub(super) enum Allowed<'a> {
    Broker,
    Enabled,
    Superuser,
    NoAuthorizer,
    NoAclFound,
    Acl(&'a Acl),
    Grant(&'a Grant),
    Member,
    Pattern(Permission, &'a str),
    Filter(&'a str),
    Tag(&'a str),
    Routed,
    Scope,
}

/// The rule that refuses an action.
#[derive(Clone, Copy)]
pub(super) enum Refused<'a> {
    Disabled,
    Acl(&'a Acl),
    NoAcl(Access, &'a str),
    /// Holds the owner of the view.
    PausedView(&'a str),
    /// Holds the key of the binding.
    RevokedBinding(&'a str),
    NoVhost,
    NoPermissions,
    Pattern(Permission, &'a str),
    NoFilter,
    NoTag,
    NoScope,
}

impl fmt::Display for Allowed<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Broker => f.write_str("the broker needs no permission"),
            Self::Enabled => f.write_str("the user is enabled"),
            Self::Superuser => f.write_str("the user is a superuser"),
            Self::NoAuthorizer => f.write_str("authorizer.class.name is not set, so ACLs are not enforced"),
            Self::NoAclFound => f.write_str("no ACL matches, and allow.everyone.if.no.acl.found is true"),
            Self::Acl(acl) => write!(f, "ACL: {acl}"),
            Self::Grant(Grant { object, rights }) => write!(f, "grant: {rights} on {object}"),
            Self::Member => f.write_str("the user has AMQP permissions in the vhost"),
            Self::Pattern(permission, pattern) => {
                write!(f, "AMQP permission: {} pattern '{pattern}'", name_of(permission))
            }
            Self::Filter(filter) => write!(f, "MQTT permission: filter '{filter}'"),
            Self::Tag(tag) => write!(f, "tag: {tag}"),
            Self::Scope => f.write_str("a scope of the token"),
            Self::Routed => f.write_str("the permission on the exchange covers its destinations"),
        }
    }
}

impl fmt::Display for Refused<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Disabled => f.write_str("the user is disabled"),
            Self::Acl(acl) => write!(f, "ACL: {acl}"),
            Self::NoAcl(access, name) => {
                write!(f, "no grant or ACL allows {access:?} on '{name:.AUDIT_NAME_BYTES$}'")
            }
            Self::PausedView(owner) => {
                write!(f, "the view is paused, because its owner '{owner}' may not read its source")
            }
            Self::RevokedBinding(key) => write!(
                f,
                "the user's binding '{key}' fills the topic from MQTT topics that the user may no longer read"
            ),
            Self::NoVhost => f.write_str("the vhost does not exist"),
            Self::NoPermissions => {
                f.write_str("no grant allows it, and the user has no AMQP permissions in the vhost")
            }
            Self::Pattern(permission, pattern) => write!(
                f,
                "no grant allows it, and the {} pattern '{pattern:.AUDIT_NAME_BYTES$}' does not match",
                name_of(permission)
            ),
            Self::NoFilter => f.write_str("no grant or MQTT permission covers the topic"),
            Self::NoScope => f.write_str("no scope of the token allows it"),
            Self::NoTag => f.write_str("the user does not have the tag"),
        }
    }
}

pub(super) fn name_of(permission: Permission) -> &'static str {
    match permission {
        Permission::Configure => "configure",
        Permission::Write => "write",
        Permission::Read => "read",
    }
}
