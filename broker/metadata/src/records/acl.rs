//! The ACL record, using Kafka's terms and protocol codes (KIP-11, KIP-140, KIP-290).

use std::fmt;

use rkyv::{Archive, Deserialize, Serialize};

/// Matches any resource name, user or host.
pub const WILDCARD: &str = "*";
/// The name of the singleton cluster resource.
pub const CLUSTER: &str = "kafka-cluster";
/// The bytes that an ACL is charged in addition to its strings.
const ACL_OVERHEAD_BYTES: usize = 128;

/// Defines an enum whose discriminants are the protocol's codes, which are also used on disk.
macro_rules! numbered {
    ($(#[$doc:meta])* $name:ident { $($variant:ident = $code:literal),+ $(,)? }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
        pub enum $name { $($variant = $code),+ }

        impl $name {
            pub const EACH: &[Self] = &[$(Self::$variant),+];

            pub fn of_code(code: i8) -> Option<Self> {
                Self::EACH.iter().copied().find(|each| *each as i8 == code)
            }
        }
    };
}

numbered! {
    /// Kafka's resource types. The last two concern delegation tokens; their ACLs are stored but never
    /// checked.
    Resource { Topic = 2, Group = 3, Cluster = 4, TransactionalId = 5, DelegationToken = 6, User = 7 }
}

numbered! {
    /// Whether an ACL applies to one name or to all names with a prefix.
    Pattern { Literal = 3, Prefixed = 4 }
}

numbered! {
    /// Kafka's ACL operations.
    Access {
        All = 2, Read = 3, Write = 4, Create = 5, Delete = 6, Alter = 7, Describe = 8, ClusterAction = 9,
        DescribeConfigs = 10, AlterConfigs = 11, IdempotentWrite = 12, CreateTokens = 13, DescribeTokens = 14,
        TwoPhaseCommit = 15,
    }
}

numbered! {
    /// Whether an ACL allows or denies its operation.
    Permission { Deny = 2, Allow = 3 }
}

/// One ACL binding. Strings are stored verbatim, because deletion matches on them.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub struct Acl {
    /// The principal including its type, such as `User:ann`.
    pub principal: String,
    pub resource: Resource,
    pub name: String,
    pub pattern: Pattern,
    pub host: String,
    pub access: Access,
    pub permission: Permission,
}

impl Acl {
    /// Returns the total length of the ACL's strings.
    pub fn text_bytes(&self) -> usize {
        self.principal.len() + self.name.len() + self.host.len()
    }

    /// Returns the size that counts toward the limits on ACLs.
    pub fn bytes(&self) -> usize {
        ACL_OVERHEAD_BYTES + self.text_bytes()
    }
}

/// Formats the ACL on one line, escaping control characters.
impl fmt::Display for Acl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { resource, access, permission, .. } = self;
        let [principal, name, host] =
            [&self.principal, &self.name, &self.host].map(|text| text.escape_debug());
        let prefix = if self.pattern == Pattern::Prefixed { " prefix" } else { "" };
        write!(f, "{permission:?} {principal} to {access:?} {resource:?}{prefix} {name} from {host}")
    }
}
