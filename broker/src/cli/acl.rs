//! `corelane acl`: what users may do. Each command prints the ACLs that it has made, found or deleted, one a line.

use std::collections::BTreeSet;

use wire::kafka::create_acls::{AclCreation, CreateAclsRequest};
use wire::kafka::delete_acls::{DeleteAclsFilter, DeleteAclsRequest};
use wire::kafka::describe_acls::DescribeAclsRequest;
use wire::kafka::{ErrorCode, Str};

use super::connection::Connection;
use super::error::CliError;
use super::{access, output};
use crate::args::acl::{AclCommand, ResourceArgs, RuleArgs, host};
use crate::config::authorizer::USER;
use crate::metadata::acls::filter::{ANY, MATCH};
use crate::metadata::records::acl::{Access, Acl, CLUSTER, Pattern, Permission, Resource, WILDCARD};

pub(super) fn run(command: &AclCommand) -> Result<(), CliError> {
    let open = || Connection::open(access::server());
    match command {
        AclCommand::Allow(rule) => create(&wanted(rule, Permission::Allow)?, &mut open()?),
        AclCommand::Deny(rule) => create(&wanted(rule, Permission::Deny)?, &mut open()?),
        AclCommand::List { user, on, .. } => {
            let counts = |acl: &&Acl| {
                user.as_deref().is_none_or(|user| [user, WILDCARD].map(principal).contains(&acl.principal))
            };
            let all = find(&mut open()?, on)?;
            let all = || all.iter().filter(counts);
            output::print(&all().map(row).collect(), |_| {
                all().map(|acl| output::harmless(&acl.to_string()) + "\n").collect()
            })
        }
        AclCommand::Delete { deny, rule } => {
            delete(&mut open()?, rule, if *deny { Permission::Deny } else { Permission::Allow })
        }
    }
}

fn row(acl: &Acl) -> serde_json::Value {
    serde_json::json!({
        "user": acl.principal.strip_prefix(USER).filter(|name| !name.starts_with(USER)).unwrap_or(&acl.principal),
        "permission": format!("{:?}", acl.permission),
        "operation": format!("{:?}", acl.access),
        "resource": format!("{:?}", acl.resource),
        "name": acl.name,
        "prefix": acl.pattern == Pattern::Prefixed,
        "host": acl.host,
    })
}

/// Words that would have no effect are refused: somebody would believe in them.
fn wanted(rule: &RuleArgs, permission: Permission) -> Result<Vec<Acl>, CliError> {
    let mut all = Vec::new();
    for (resource, name) in resources(&rule.on) {
        if name.ends_with(WILDCARD) && (rule.prefix || name != WILDCARD) {
            return Err(CliError::Usage(format!(
                "{name}: * alone is all names; for those that begin alike say --prefix, without *"
            )));
        }
        let (before, has) = (all.len(), resource.operations());
        all.extend(rule.operations.iter().filter(|each| **each == Access::All || has.contains(each)).map(
            |access| Acl {
                principal: principal(&rule.user),
                resource,
                name: name.to_owned(),
                pattern: pattern(rule, resource),
                host: rule.host.as_deref().unwrap_or(WILDCARD).to_owned(),
                access: *access,
                permission,
            },
        ));
        if all.len() == before {
            return Err(CliError::Usage(format!("a {resource:?} has none of these operations, but {has:?}")));
        }
    }
    match rule.operations.iter().find(|access| all.iter().all(|acl| acl.access != **access)) {
        Some(access) => Err(CliError::Usage(format!(
            "{access:?} needs a --topic, --group, --transactional-id or --cluster that has this operation"
        ))),
        None => Ok(all),
    }
}

fn create(all: &[Acl], connection: &mut Connection) -> Result<(), CliError> {
    let creations = all.iter().map(|acl| AclCreation {
        resource_type: acl.resource as i8,
        resource_name: acl.name.as_str().into(),
        resource_pattern_type: acl.pattern as i8,
        principal: acl.principal.as_str().into(),
        host: acl.host.as_str().into(),
        operation: acl.access as i8,
        permission_type: acl.permission as i8,
    });
    let results = connection.call(&CreateAclsRequest { creations: creations.collect() })?.results;
    tell("created", all, results.into_iter().map(|each| (each.error_code, each.error_message)))
}

/// All that count for these resources; without any, all.
fn find(connection: &mut Connection, on: &ResourceArgs) -> Result<BTreeSet<Acl>, CliError> {
    let mut asked: Vec<_> =
        resources(on).map(|(resource, name)| (resource as i8, Some(name.into()))).collect();
    asked.extend(asked.is_empty().then_some((ANY, None)));
    let mut found = BTreeSet::new();
    for (resource_type_filter, resource_name_filter) in asked {
        let answer = connection.call(&DescribeAclsRequest {
            resource_type_filter,
            resource_name_filter,
            pattern_type_filter: MATCH,
            principal_filter: None,
            host_filter: None,
            operation: ANY,
            permission_type: ANY,
        })?;
        check(|| "asking for ACLs".to_owned(), answer.error_code, answer.error_message.as_deref())?;
        let unknown = || CliError::Protocol("an ACL of a kind that is not known".to_owned());
        for (of, each) in answer.resources.iter().flat_map(|of| of.acls.iter().map(move |each| (of, each))) {
            found.insert(Acl {
                principal: each.principal.to_string(),
                resource: Resource::of_code(of.resource_type).ok_or_else(unknown)?,
                name: of.resource_name.to_string(),
                pattern: Pattern::of_code(of.pattern_type).ok_or_else(unknown)?,
                host: each.host.to_string(),
                access: Access::of_code(each.operation).ok_or_else(unknown)?,
                permission: Permission::of_code(each.permission_type).ok_or_else(unknown)?,
            });
        }
    }
    Ok(found)
}

fn delete(connection: &mut Connection, rule: &RuleArgs, permission: Permission) -> Result<(), CliError> {
    let named: Vec<_> =
        resources(&rule.on).map(|(resource, name)| (resource, name, pattern(rule, resource))).collect();
    let is_meant = |acl: &Acl| {
        acl.principal == principal(&rule.user)
            && acl.permission == permission
            && (!rule.prefix && named.is_empty() || named.contains(&(acl.resource, &acl.name, acl.pattern)))
            && (rule.operations.is_empty() || rule.operations.contains(&acl.access))
            && (rule.host.is_none() || rule.host == host(&acl.host).ok())
    };
    let all: Vec<_> = find(connection, &rule.on)?.into_iter().filter(is_meant).collect();
    if all.is_empty() {
        return Err(CliError::Unwell("there is no such ACL; see `corelane acl list`".to_owned()));
    }
    let filters = all.iter().map(|acl| DeleteAclsFilter {
        resource_type_filter: acl.resource as i8,
        resource_name_filter: Some(acl.name.as_str().into()),
        pattern_type_filter: acl.pattern as i8,
        principal_filter: Some(acl.principal.as_str().into()),
        host_filter: Some(acl.host.as_str().into()),
        operation: acl.access as i8,
        permission_type: acl.permission as i8,
    });
    let results = connection.call(&DeleteAclsRequest { filters: filters.collect() })?.filter_results;
    tell("deleted", &all, results.into_iter().map(|each| (each.error_code, each.error_message)))
}

/// All that was done, and then the first that was not.
fn tell(
    done: &str,
    all: &[Acl],
    results: impl ExactSizeIterator<Item = (i16, Option<Str>)>,
) -> Result<(), CliError> {
    if results.len() != all.len() {
        return Err(CliError::Protocol("not a word of each ACL".to_owned()));
    }
    let mut outcome = Ok(());
    for (acl, (code, message)) in all.iter().zip(results) {
        if code == 0 {
            output::done(&format!("{done}: {acl}"))?;
        }
        outcome = outcome.and(check(|| format!("not {done}: {acl}"), code, message.as_deref()));
    }
    outcome
}

fn check(what: impl FnOnce() -> String, code: i16, message: Option<&str>) -> Result<(), CliError> {
    let is_off = code == ErrorCode::SecurityDisabled.code();
    let off =
        "the broker runs without authorizer.class.name, so everybody may do everything; see docs/security.md";
    CliError::check(what, code, if is_off { Some(off) } else { message })
}

fn resources(on: &ResourceArgs) -> impl Iterator<Item = (Resource, &str)> {
    let named = [
        (Resource::Topic, &on.topic),
        (Resource::Group, &on.group),
        (Resource::TransactionalId, &on.transactional_id),
    ];
    let named =
        named.into_iter().flat_map(|(resource, all)| all.iter().map(move |name| (resource, name.as_str())));
    named.chain(on.cluster.then_some((Resource::Cluster, CLUSTER)))
}

fn pattern(rule: &RuleArgs, resource: Resource) -> Pattern {
    if rule.prefix && resource != Resource::Cluster { Pattern::Prefixed } else { Pattern::Literal }
}

fn principal(user: &str) -> String {
    format!("{USER}{}", user.strip_prefix(USER).unwrap_or(user))
}
