//! Creates and deletes ACLs (`CreateAcls`, `DeleteAcls`).
//!
//! The client is authorized once for the whole request. Otherwise the request's first ACL could lock the
//! client out of the remaining ones.

use std::sync::Arc;

use broker_config::authorizer::USER_PREFIX;
use broker_metadata::acls::filter::AclFilter;
use broker_metadata::acls::host::Host;
use broker_metadata::records::Record;
use broker_metadata::records::acl::{Access, Acl, CLUSTER, Pattern, Permission, Resource, WILDCARD};
use broker_metadata::topic_name;
use wire::kafka::ErrorCode;
use wire::kafka::create_acls::AclCreation;
use wire::kafka::delete_acls::DeleteAclsFilter;

use crate::command::{Command, CommandContext, CommandError, Decision, DecisionResult};
use crate::limits::{
    ACL_TEXT_BYTES_MAX, ACLS_BYTES_MAX, ACLS_DELETED_BYTES_MAX, ACLS_FILTERED_PER_UNIT, ACLS_PER_PATTERN_MAX,
    ELEMENT_WORK, TEXT_BYTES_PER_UNIT,
};

/// Creates an ACL unless it already exists.
#[derive(Debug)]
pub struct CreateAcl(pub AclCreation);

/// Deletes all ACLs that match a filter.
#[derive(Debug)]
pub struct DeleteAcls(pub DeleteAclsFilter);

impl Command for CreateAcl {
    type Response = ();

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<()> {
        let acl =
            validate_acl(&self.0).map_err(|message| CommandError::new(ErrorCode::InvalidRequest, message))?;
        let acls = context.image.acls();
        let siblings = acls.siblings(&acl).count();
        context.work +=
            siblings as u64 / ACLS_FILTERED_PER_UNIT + (acl.text_bytes() / TEXT_BYTES_PER_UNIT) as u64;
        if acls.siblings(&acl).any(|existing| *existing == acl) {
            return Ok(Decision { records: Vec::new(), response: () });
        }
        if siblings >= ACLS_PER_PATTERN_MAX {
            return Err(policy_violation(format!(
                "This principal already has {ACLS_PER_PATTERN_MAX} ACLs on this resource, which is the limit."
            )));
        }
        if acls.bytes() + acl.bytes() > ACLS_BYTES_MAX {
            return Err(policy_violation(format!(
                "ACLs are limited to {ACLS_BYTES_MAX} bytes in total. Delete some, or use prefixed ACLs."
            )));
        }
        Ok(Decision { records: vec![Record::Acl(Box::new(acl))], response: () })
    }
}

impl Command for DeleteAcls {
    type Response = Vec<Arc<Acl>>;

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<Self::Response> {
        let filter = AclFilter::new(&self.0)
            .map_err(|message| CommandError::new(ErrorCode::InvalidRequest, message))?;
        let mut scanned = 0;
        let candidates =
            context.image.acls().list(self.0.principal_filter.as_deref()).inspect(|_| scanned += 1);
        let deleted: Vec<_> = candidates.filter(|acl| filter.matches(acl)).cloned().collect();
        context.work += scanned / ACLS_FILTERED_PER_UNIT + deleted.len() as u64 * ELEMENT_WORK;
        if deleted.iter().map(|acl| acl.bytes()).sum::<usize>() > ACLS_DELETED_BYTES_MAX {
            return Err(policy_violation(format!(
                "The filter matches {} ACLs, which is too many to delete at once. Use narrower filters.",
                deleted.len()
            )));
        }
        let records = deleted.iter().map(|acl| Record::RemoveAcl(Box::new(Acl::clone(acl)))).collect();
        Ok(Decision { records, response: deleted })
    }
}

fn validate_acl(creation: &AclCreation) -> Result<Acl, String> {
    let AclCreation { resource_name: name, principal, host, .. } = creation;
    if name.len() + principal.len() + host.len() > ACL_TEXT_BYTES_MAX {
        return Err(format!(
            "The resource name, principal and host of an ACL may total at most {ACL_TEXT_BYTES_MAX} bytes."
        ));
    }
    let resource =
        Resource::of_code(creation.resource_type).ok_or("An ACL requires a specific resource type.")?;
    if resource == Resource::Cluster && *name != CLUSTER {
        return Err(format!("The only valid name for the cluster resource is {CLUSTER}."));
    }
    if name.is_empty() {
        return Err("An ACL requires a resource name. Use * to match all resources.".to_owned());
    }
    let acl = Acl {
        principal: principal.to_string(),
        resource,
        name: name.to_string(),
        pattern: Pattern::of_code(creation.resource_pattern_type)
            .ok_or("The pattern type of an ACL must be LITERAL or PREFIXED.")?,
        host: host.to_string(),
        access: Access::of_code(creation.operation).ok_or("An ACL requires a specific operation.")?,
        permission: Permission::of_code(creation.permission_type)
            .ok_or("The permission type of an ACL must be ALLOW or DENY.")?,
    };
    check_effective(&acl).map(|()| acl)
}

/// Rejects an ACL that can never apply to a request. Kafka stores such ACLs, and their authors then rely on
/// them.
fn check_effective(acl: &Acl) -> Result<(), String> {
    if acl.principal.strip_prefix(USER_PREFIX).is_none_or(str::is_empty) {
        return Err("The principal must have the form User:NAME, because every client is a user.".to_owned());
    }
    acl.host.parse::<Host>().map_err(|invalid| format!("The host of an ACL is invalid: {invalid}."))?;
    let can_name_topic = match acl.pattern {
        Pattern::Literal => acl.name == WILDCARD || topic_name::check(&acl.name).is_ok(),
        Pattern::Prefixed => acl.name.chars().all(|dot| dot == '.') || topic_name::check(&acl.name).is_ok(),
    };
    if acl.resource == Resource::Topic && !can_name_topic {
        return Err(
            "No topic can have this name. To match a prefix, use a PREFIXED pattern without *.".to_owned()
        );
    }
    // An ALLOW for an operation that does not apply is harmless, and many published ACL recipes contain one.
    let applies = acl.access == Access::All
        || acl.resource.operations().contains(&acl.access)
        || (acl.resource, acl.access) == (Resource::Cluster, Access::Delete);
    if acl.permission == Permission::Deny && !applies {
        let (resource, supported) = (acl.resource, acl.resource.operations());
        return Err(format!(
            "This DENY would have no effect: a {resource:?} resource supports {supported:?}."
        ));
    }
    Ok(())
}

fn policy_violation(message: String) -> CommandError {
    CommandError::new(ErrorCode::PolicyViolation, message)
}
