//! The operations that an ACL covers, and the operations of each resource type.

use crate::records::acl::{Access, Acl, Permission, Resource};

impl Acl {
    /// Returns whether the ACL allows `access`, or an operation that implies it.
    pub(crate) fn allows(&self, access: Access) -> bool {
        let implied = match self.access {
            Access::All => access,
            Access::Read | Access::Write | Access::Delete | Access::Alter => Access::Describe,
            Access::AlterConfigs => Access::DescribeConfigs,
            other => other,
        };
        self.permission == Permission::Allow && [self.access, implied].contains(&access)
    }

    /// Returns whether the ACL denies `access`.
    pub(crate) fn denies(&self, access: Access) -> bool {
        self.permission == Permission::Deny && [Access::All, access].contains(&self.access)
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
