//! One rule of access, in Kafka's words and with its numbers (KIP-11, KIP-140, KIP-290).

use std::fmt;

use rkyv::{Archive, Deserialize, Serialize};

/// As a name, a user or a host: all.
pub const WILDCARD: &str = "*";
/// The name of the one resource that is the cluster.
pub const CLUSTER: &str = "kafka-cluster";
/// What an ACL counts as beside its texts.
const ACL_BYTES: usize = 128;

/// An enum with the numbers of the protocol, which are those on disk too.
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
    /// Kafka's resource types. The last two are of delegation tokens: their ACLs are kept, and nothing asks for them.
    Resource { Topic = 2, Group = 3, Cluster = 4, TransactionalId = 5, DelegationToken = 6, User = 7 }
}

numbered! {
    /// Whether an ACL is of a name, or of all that begin with it.
    Pattern { Literal = 3, Prefixed = 4 }
}

numbered! {
    /// Kafka's operations.
    Access {
        All = 2, Read = 3, Write = 4, Create = 5, Delete = 6, Alter = 7, Describe = 8, ClusterAction = 9,
        DescribeConfigs = 10, AlterConfigs = 11, IdempotentWrite = 12, CreateTokens = 13, DescribeTokens = 14,
        TwoPhaseCommit = 15,
    }
}

numbered! {
    /// What an ACL says.
    Permission { Deny = 2, Allow = 3 }
}

/// See the module. Texts are kept as they were given: by these it is deleted.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub struct Acl {
    /// With its type, as `User:ann`.
    pub principal: String,
    pub resource: Resource,
    pub name: String,
    pub pattern: Pattern,
    pub host: String,
    pub access: Access,
    pub permission: Permission,
}

impl Acl {
    /// Of what has no fixed size.
    pub fn text_bytes(&self) -> usize {
        self.principal.len() + self.name.len() + self.host.len()
    }

    /// What it counts as where ACLs are bounded.
    pub fn bytes(&self) -> usize {
        ACL_BYTES + self.text_bytes()
    }
}

/// One line, whatever its texts have.
impl fmt::Display for Acl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { resource, access, permission, .. } = self;
        let [principal, name, host] =
            [&self.principal, &self.name, &self.host].map(|text| text.escape_debug());
        let prefix = if self.pattern == Pattern::Prefixed { " prefix" } else { "" };
        write!(f, "{permission:?} {principal} to {access:?} {resource:?}{prefix} {name} from {host}")
    }
}
