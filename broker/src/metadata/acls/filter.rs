//! Which ACLs a client means, to see or to delete them (KIP-140, KIP-290).

use wire::kafka::Str;
use wire::kafka::delete_acls::DeleteAclsFilter;

use crate::metadata::records::acl::{Access, Acl, Pattern, Permission, Resource, WILDCARD};

/// In the place of each number: whichever.
pub const ANY: i8 = 1;
/// In that of the pattern: all that count for a resource of this name.
pub const MATCH: i8 = 2;

/// One whose numbers all mean something.
#[derive(Debug, Clone, Copy)]
pub struct Filter<'a>(&'a DeleteAclsFilter);

impl<'a> Filter<'a> {
    /// Or a sentence for the client.
    pub fn of(asked: &'a DeleteAclsFilter) -> Result<Self, &'static str> {
        fn is_known<T>(code: i8, of_code: fn(i8) -> Option<T>) -> bool {
            code == ANY || of_code(code).is_some()
        }
        let is_sound = is_known(asked.resource_type_filter, Resource::of_code)
            && (asked.pattern_type_filter == MATCH || is_known(asked.pattern_type_filter, Pattern::of_code))
            && is_known(asked.operation, Access::of_code)
            && is_known(asked.permission_type, Permission::of_code);
        is_sound.then_some(Self(asked)).ok_or("The filter has a type or an operation that is not known.")
    }

    /// Whether this one is meant.
    pub fn matches(self, acl: &Acl) -> bool {
        let Self(asked) = self;
        let number = |asked: i8, own: i8| asked == ANY || asked == own;
        let text = |asked: &Option<Str>, own: &str| asked.as_deref().is_none_or(|asked| asked == own);
        let is_of_name = match (asked.pattern_type_filter, asked.resource_name_filter.as_deref(), acl.pattern)
        {
            (MATCH, None, _) => true,
            (MATCH, Some(name), Pattern::Literal) => acl.name == name || acl.name == WILDCARD,
            (MATCH, Some(name), Pattern::Prefixed) => name.starts_with(&acl.name),
            (pattern, ..) => {
                number(pattern, acl.pattern as i8) && text(&asked.resource_name_filter, &acl.name)
            }
        };
        is_of_name
            && number(asked.resource_type_filter, acl.resource as i8)
            && number(asked.operation, acl.access as i8)
            && number(asked.permission_type, acl.permission as i8)
            && text(&asked.principal_filter, &acl.principal)
            && text(&asked.host_filter, &acl.host)
    }
}
