//! A set of operations.

use crate::metadata::records::acl::{Access, Resource};

/// Each is the bit of its number, as answers tell them (KIP-430).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rights(u16);

impl Rights {
    /// Every one.
    pub const ALL: Self = Self(u16::MAX);
    pub(super) const NONE: Self = Self(0);

    /// Whether this is among them.
    pub fn has(self, access: Access) -> bool {
        self.0 & 1 << access as u8 != 0
    }

    /// Those that mean something for a resource, as an answer tells them.
    pub fn told(self, resource: Resource) -> i32 {
        (self.0 & resource.operations().iter().copied().fold(Self::NONE, Self::with).0).into()
    }

    pub(super) fn with(self, access: Access) -> Self {
        if access == Access::All { Self::ALL } else { Self(self.0 | 1 << access as u8) }
    }

    /// Who may use or change something may look at it.
    pub(super) fn with_implied(self, access: Access) -> Self {
        self.with(access).with(match access {
            Access::Read | Access::Write | Access::Delete | Access::Alter => Access::Describe,
            Access::AlterConfigs => Access::DescribeConfigs,
            other => other,
        })
    }

    pub(super) fn without(self, others: Self) -> Self {
        Self(self.0 & !others.0)
    }
}

impl Resource {
    /// What can be done with one.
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
