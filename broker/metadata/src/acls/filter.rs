//! The filters of `DescribeAcls` and `DeleteAcls` requests (KIP-140, KIP-290).

use wire::kafka::Str;
use wire::kafka::delete_acls::DeleteAclsFilter;

use crate::records::acl::{Access, Acl, Pattern, Permission, Resource, WILDCARD};

/// The wildcard code, valid in every numeric filter field.
pub const ANY: i8 = 1;
/// The pattern type that selects all ACLs that apply to a resource of the given name.
pub const MATCH: i8 = 2;

/// An ACL filter whose numeric codes have been validated.
#[derive(Debug, Clone, Copy)]
pub struct AclFilter<'a>(&'a DeleteAclsFilter);

impl<'a> AclFilter<'a> {
    /// Validates a filter from a request. The error is a message for the client.
    pub fn new(filter: &'a DeleteAclsFilter) -> Result<Self, &'static str> {
        fn is_known<T>(code: i8, from_code: fn(i8) -> Option<T>) -> bool {
            code == ANY || from_code(code).is_some()
        }
        let is_valid = is_known(filter.resource_type_filter, Resource::of_code)
            && (filter.pattern_type_filter == MATCH
                || is_known(filter.pattern_type_filter, Pattern::of_code))
            && is_known(filter.operation, Access::of_code)
            && is_known(filter.permission_type, Permission::of_code);
        is_valid.then_some(Self(filter)).ok_or(
            "The ACL filter contains an unknown resource type, pattern type, operation or permission type.",
        )
    }

    /// Returns whether the filter selects `acl`.
    pub fn matches(self, acl: &Acl) -> bool {
        let Self(filter) = self;
        let code_matches = |filter: i8, actual: i8| filter == ANY || filter == actual;
        let text_matches =
            |filter: &Option<Str>, actual: &str| filter.as_deref().is_none_or(|filter| filter == actual);
        let name_matches =
            match (filter.pattern_type_filter, filter.resource_name_filter.as_deref(), acl.pattern) {
                (MATCH, None, _) => true,
                (MATCH, Some(name), Pattern::Literal) => acl.name == name || acl.name == WILDCARD,
                (MATCH, Some(name), Pattern::Prefixed) => name.starts_with(&acl.name),
                (pattern, ..) => {
                    code_matches(pattern, acl.pattern as i8)
                        && text_matches(&filter.resource_name_filter, &acl.name)
                }
            };
        name_matches
            && code_matches(filter.resource_type_filter, acl.resource as i8)
            && code_matches(filter.operation, acl.access as i8)
            && code_matches(filter.permission_type, acl.permission as i8)
            && text_matches(&filter.principal_filter, &acl.principal)
            && text_matches(&filter.host_filter, &acl.host)
    }
}
