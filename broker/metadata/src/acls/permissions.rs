//! Sets of permitted ACL operations.

use crate::records::acl::{Access, Resource};

/// A bit set of operations, indexed by operation code as in `authorized_operations` (KIP-430).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Permissions(u16);

impl Permissions {
    /// All operations.
    pub const ALL: Self = Self(u16::MAX);
    pub(super) const NONE: Self = Self(0);

    /// Returns whether `access` is permitted.
    pub fn allows(self, access: Access) -> bool {
        self.0 & 1 << access as u8 != 0
    }

    /// Returns the `authorized_operations` bit field, restricted to the operations that apply to `resource`.
    pub fn authorized_operations(self, resource: Resource) -> i32 {
        (self.0 & resource.operations().iter().copied().fold(Self::NONE, Self::with).0).into()
    }

    pub(super) fn with(self, access: Access) -> Self {
        if access == Access::All { Self::ALL } else { Self(self.0 | 1 << access as u8) }
    }

    /// Adds `access` and the describe operation that it implies.
    pub(super) fn with_implied(self, access: Access) -> Self {
        self.with(access).with(match access {
            Access::Read | Access::Write | Access::Delete | Access::Alter => Access::Describe,
            Access::AlterConfigs => Access::DescribeConfigs,
            other => other,
        })
    }

    pub(super) fn intersection(self, others: Self) -> Self {
        Self(self.0 & others.0)
    }

    pub(super) fn without(self, others: Self) -> Self {
        Self(self.0 & !others.0)
    }
}

impl Resource {
    /// Returns the operations that apply to this resource type.
    pub fn operations(self) -> &'static [Access] {
        use Access as A;
        match self {
            Self::Topic => &[
                A::Read,
                A::Write,
                A::Create,
                A::Delete,
                A::Alter,
                A::Describe,
                A::DescribeConfigs,
                A::AlterConfigs,
            ],
            Self::Group => &[A::Read, A::Delete, A::Describe, A::DescribeConfigs, A::AlterConfigs],
            Self::Cluster => &[
                A::Create,
                A::Alter,
                A::Describe,
                A::ClusterAction,
                A::DescribeConfigs,
                A::AlterConfigs,
                A::IdempotentWrite,
            ],
            Self::TransactionalId => &[A::Write, A::Describe, A::TwoPhaseCommit],
            Self::DelegationToken => &[A::Describe],
            Self::User => &[A::CreateTokens, A::DescribeTokens],
        }
    }
}
