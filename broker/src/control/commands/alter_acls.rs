//! Makes and deletes ACLs (`CreateAcls`, `DeleteAcls`). Whether the client may was asked once for its whole request: else the first
//! ACL of it could shut out the others.

use std::hash::Hash;
use std::sync::Arc;

use wire::kafka::ErrorCode;
use wire::kafka::create_acls::AclCreation;
use wire::kafka::delete_acls::DeleteAclsFilter;

use crate::control::command::{Command, Decided, Decision, Refusal, Rules};
use crate::control::limits::{
    ACL_TEXT_BYTES_MAX, ACLS_ALIKE_MAX, ACLS_BYTES_MAX, ACLS_DELETED_BYTES_MAX, ACLS_FILTERED_A_UNIT,
    ELEMENT_WORK, TEXT_BYTES_A_UNIT,
};
use crate::metadata::acls::filter::Filter;
use crate::metadata::records::Record;
use crate::metadata::records::acl::{Access, Acl, CLUSTER, Pattern, Permission, Resource};
use crate::metadata::version::WITH_ACLS;

/// This one is to be there.
#[derive(Debug)]
pub struct CreateAcl(pub AclCreation);

/// All that match are to go.
#[derive(Debug)]
pub struct DeleteAcls(pub DeleteAclsFilter);

impl Command for CreateAcl {
    type Answer = ();

    fn key(&self) -> impl Hash + Eq {}

    fn repeated(&self) -> Option<Refusal> {
        None
    }

    fn decide(&self, rules: &mut Rules<'_>) -> Decided<()> {
        let acl = checked(&self.0).map_err(|text| Refusal::new(ErrorCode::InvalidRequest, text))?;
        let (acls, mut records) = (rules.image.acls(), Vec::new());
        let alike = acls.alike(&acl).count();
        rules.work += alike as u64 / ACLS_FILTERED_A_UNIT + (acl.text_bytes() / TEXT_BYTES_A_UNIT) as u64;
        if acls.alike(&acl).any(|known| *known == acl) {
            return Ok(Decision { records, answer: () });
        }
        if alike >= ACLS_ALIKE_MAX {
            return Err(too_many(format!("This principal has {ACLS_ALIKE_MAX} ACLs on this name already.")));
        }
        if acls.bytes() + acl.bytes() > ACLS_BYTES_MAX {
            return Err(too_many(format!(
                "ACLs may take {ACLS_BYTES_MAX} bytes: delete some, or use prefixes."
            )));
        }
        if rules.image.cluster_version() < WITH_ACLS {
            if rules.config.cluster.is_some() {
                let text = format!(
                    "ACLs need version {WITH_ACLS} of the cluster: run `corelane cluster upgrade` first."
                );
                return Err(Refusal::new(ErrorCode::UnsupportedVersion, text));
            }
            records.push(Record::Version { version: WITH_ACLS });
        }
        records.push(Record::Acl(Box::new(acl)));
        Ok(Decision { records, answer: () })
    }
}

impl Command for DeleteAcls {
    type Answer = Vec<Arc<Acl>>;

    fn key(&self) -> impl Hash + Eq {}

    fn repeated(&self) -> Option<Refusal> {
        None
    }

    fn decide(&self, rules: &mut Rules<'_>) -> Decided<Self::Answer> {
        let filter = Filter::of(&self.0).map_err(|text| Refusal::new(ErrorCode::InvalidRequest, text))?;
        let mut looked_at = 0;
        let all = rules.image.acls().of(self.0.principal_filter.as_deref()).inspect(|_| looked_at += 1);
        let answer: Vec<_> = all.filter(|acl| filter.matches(acl)).cloned().collect();
        rules.work += looked_at / ACLS_FILTERED_A_UNIT + answer.len() as u64 * ELEMENT_WORK;
        if answer.iter().map(|acl| acl.bytes()).sum::<usize>() > ACLS_DELETED_BYTES_MAX {
            return Err(too_many(format!(
                "{} ACLs are too many for one filter: use narrower ones.",
                answer.len()
            )));
        }
        let records = answer.iter().map(|acl| Record::RemoveAcl(Box::new(Acl::clone(acl)))).collect();
        Ok(Decision { records, answer })
    }
}

fn checked(asked: &AclCreation) -> Result<Acl, String> {
    let AclCreation { resource_name: name, principal, host, .. } = asked;
    if name.len() + principal.len() + host.len() > ACL_TEXT_BYTES_MAX {
        return Err(format!("The texts of an ACL have no more than {ACL_TEXT_BYTES_MAX} bytes together."));
    }
    let resource = Resource::of_code(asked.resource_type).ok_or("An ACL needs a type of resource.")?;
    if resource == Resource::Cluster && *name != CLUSTER {
        return Err(format!("The cluster is called {CLUSTER} in ACLs."));
    }
    if name.is_empty() {
        return Err("An ACL needs the name of a resource; * is all.".to_owned());
    }
    if !principal.contains(':') {
        return Err("A principal is written as User:NAME.".to_owned());
    }
    Ok(Acl {
        principal: principal.to_string(),
        resource,
        name: name.to_string(),
        pattern: Pattern::of_code(asked.resource_pattern_type).ok_or("An ACL is literal or prefixed.")?,
        host: host.to_string(),
        access: Access::of_code(asked.operation).ok_or("An ACL needs an operation.")?,
        permission: Permission::of_code(asked.permission_type).ok_or("An ACL allows or denies.")?,
    })
}

fn too_many(text: String) -> Refusal {
    Refusal::new(ErrorCode::PolicyViolation, text)
}
