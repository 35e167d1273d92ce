//! Roles in a namespace. A role is not stored: it is a name for a set of prefixed ACLs and a vhost permission.

use broker_config::authorizer::USER_PREFIX;

use crate::image::MetadataImage;
use crate::records::acl::{Access, Acl, Pattern, Permission, Resource, WILDCARD};
use crate::session::Session;
use crate::view::Operation;

/// The permission pattern for the queues that the broker names, which subscribers declare for themselves.
const SERVER_NAMED: &str = r"^amq\.gen-";

/// The permissions of a user in a namespace. Each role includes the lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Consume.
    Read,
    /// Also produce, with or without transactions.
    Write,
    /// Also create, configure and delete, and grant roles.
    Admin,
}

impl Role {
    /// All roles, starting with the highest.
    pub const ALL: [Self; 3] = [Self::Admin, Self::Write, Self::Read];

    /// Returns the name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
        }
    }

    /// Returns the ACLs that give `user` this role in the namespace with `prefix`.
    pub fn acls(self, prefix: &str, user: &str) -> Vec<Acl> {
        use Resource::{Group, Topic, TransactionalId};
        let read = [
            (Topic, Access::Read),
            (Topic, Access::DescribeConfigs),
            (Group, Access::Read),
            (Group, Access::DescribeConfigs),
        ];
        let grants = match self {
            Self::Read => read.to_vec(),
            Self::Write => [&read[..], &[(Topic, Access::Write), (TransactionalId, Access::Write)]].concat(),
            Self::Admin => vec![(Topic, Access::All), (Group, Access::All), (TransactionalId, Access::All)],
        };
        let acl = |(resource, access)| Acl {
            principal: [USER_PREFIX, user].concat(),
            resource,
            name: prefix.to_owned(),
            pattern: Pattern::Prefixed,
            host: WILDCARD.to_owned(),
            access,
            permission: Permission::Allow,
        };
        grants.into_iter().map(acl).collect()
    }

    /// Returns the `configure`, `write` and `read` patterns in the namespace's virtual host.
    pub fn vhost_patterns(self) -> [String; 3] {
        let patterns = match self {
            Self::Read => [SERVER_NAMED, SERVER_NAMED, ".*"],
            Self::Write => [SERVER_NAMED, ".*", ".*"],
            Self::Admin => [".*"; 3],
        };
        patterns.map(str::to_owned)
    }
}

/// Returns whether an ACL allows an operation on the whole namespace with `prefix`.
pub fn is_grant(acl: &Acl, prefix: &str) -> bool {
    acl.permission == Permission::Allow && acl.pattern == Pattern::Prefixed && acl.name == prefix
}

impl MetadataImage {
    /// Returns the highest role whose ACLs `user` has on exactly this prefix.
    pub fn role_of(&self, prefix: &str, user: &str) -> Option<Role> {
        let exists = |acl: &Acl| self.acls().siblings(acl).any(|other| other == acl);
        Role::ALL.into_iter().find(|role| role.acls(prefix, user).iter().all(exists))
    }

    /// Returns whether a client has the role `admin` in the namespace with `prefix` or in its parent, and no ACL
    /// denies it the namespace.
    pub fn is_namespace_admin(&self, session: &Session, prefix: &str) -> bool {
        let Some(user) = session.principal.user() else { return false };
        let view = self.view_for(session).unaudited();
        self.namespaces()
            .containing(prefix)
            .any(|outer| self.role_of(&outer.prefix, user) == Some(Role::Admin))
            && [Operation::Read, Operation::Write, Operation::Delete]
                .into_iter()
                .all(|operation| view.authorize_topic(prefix, operation).is_ok())
    }
}
