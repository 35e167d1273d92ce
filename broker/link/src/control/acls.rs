//! Copies ACLs on topics, groups and transactional IDs. ACLs on the cluster are never copied.
//!
//! The link remembers which ACLs it has created, and deletes those, and no others, when the source does.

use std::collections::BTreeSet;

use broker_config::authorizer::USER_PREFIX;
use broker_controller::command::Command as _;
use broker_controller::commands::alter_acls::CreateAcl;
use broker_controller::limits::ACLS_BYTES_MAX;
use broker_metadata::acls::Acls;
use broker_metadata::links::Link;
use broker_metadata::records::Record;
use broker_metadata::records::acl::{Access, Acl, Pattern, Permission, Resource, WILDCARD};
use broker_metadata::records::link::{LinkChange, LinkState};
use broker_server::context::Context;
use wire::kafka::create_acls::AclCreation;
use wire::kafka::describe_acls::DescribeAclsRequest;

use crate::changes::{Change, commit_all, find};
use crate::error::{LinkError, check};
use crate::selector::Selection;
use crate::source::Source;

/// The filter value that matches every resource type, pattern type, operation or permission.
const ANY: i8 = 1;

/// Returns all ACLs of the source. The ACLs of a disabled user become denials, so a failover does not restore its access.
pub(crate) async fn read(source: &mut Source) -> Result<Vec<Acl>, LinkError> {
    let request = DescribeAclsRequest {
        resource_type_filter: ANY,
        resource_name_filter: None,
        pattern_type_filter: ANY,
        principal_filter: None,
        host_filter: None,
        operation: ANY,
        permission_type: ANY,
    };
    let response = source.call(&request, 1, 3).await?;
    check(response.error_code, || "read the ACLs".to_owned())?;
    let disabled = &Box::pin(source.disabled_users()).await?;
    let acls = response.resources.iter().flat_map(|resource| {
        resource.acls.iter().filter_map(move |entry| {
            let is_disabled =
                entry.principal.strip_prefix(USER_PREFIX).is_some_and(|user| disabled.contains(user));
            Some(Acl {
                principal: entry.principal.to_string(),
                resource: Resource::of_code(resource.resource_type)?,
                name: resource.resource_name.to_string(),
                pattern: Pattern::of_code(resource.pattern_type)?,
                host: entry.host.to_string(),
                access: Access::of_code(entry.operation)?,
                permission: if is_disabled {
                    Permission::Deny
                } else {
                    Permission::of_code(entry.permission_type)?
                },
            })
        })
    });
    // Only users exist here, and no roles as in Redpanda. A denial for a role stays, so that copying it fails.
    let is_kept = |acl: &Acl| acl.permission == Permission::Deny || acl.principal.starts_with(USER_PREFIX);
    let mut acls: Vec<_> = acls.filter(is_kept).collect();
    acls.extend(wildcard_exceptions(&acls, disabled)?);
    Ok(acls)
}

/// Returns the denials that exclude `users` from each grant to `User:*`. Fails if no cluster could store them.
fn wildcard_exceptions(acls: &[Acl], users: &BTreeSet<String>) -> Result<Vec<Acl>, LinkError> {
    // `All`, because a grant also implies `Describe`, whereas a denial implies nothing.
    let templates: BTreeSet<_> = acls
        .iter()
        .filter(|acl| {
            acl.permission == Permission::Allow && acl.principal.strip_prefix(USER_PREFIX) == Some(WILDCARD)
        })
        .map(|grant| Acl { access: Access::All, permission: Permission::Deny, ..grant.clone() })
        .collect();
    let (mut denials, mut bytes) = (Vec::new(), 0);
    for template in &templates {
        for user in users {
            let denial = Acl { principal: format!("{USER_PREFIX}{user}"), ..template.clone() };
            bytes += denial.bytes();
            if bytes > ACLS_BYTES_MAX {
                return Err(LinkError::TooManyDenials);
            }
            denials.push(denial);
        }
    }
    Ok(denials)
}

/// Copies the ACLs that apply to the link's topics and groups, and deletes the copies whose original is gone.
pub(super) async fn synchronize(
    context: &Context,
    source: &mut Source,
    link: &Link,
    selection: &Selection,
) -> Result<(), LinkError> {
    let (originals, image) = (read(source).await?, context.shard.image());
    let link = find(&image, &link.name)?;
    let (mut present, mut restrictions, mut grants) = (BTreeSet::new(), Vec::new(), Vec::new());
    let applies = |original: &Acl| {
        let (name, is_prefix) = (original.name.as_str(), original.pattern == Pattern::Prefixed);
        match original.resource {
            Resource::Topic => covered(link, name, original.pattern).any(LinkState::is_read_only),
            Resource::Group => is_prefix || name == WILDCARD || selection.groups.matches(name),
            Resource::TransactionalId => true,
            Resource::Cluster | Resource::DelegationToken | Resource::User => false,
        }
    };
    let is_broad = |acl: &Acl| acl.pattern == Pattern::Prefixed || acl.name == WILDCARD;
    let broad_grants: Vec<_> = originals
        .iter()
        .filter(|acl| acl.permission == Permission::Allow && is_broad(acl) && applies(acl))
        .collect();
    // A grant must not arrive without its exceptions, nor a future mirror without its denials.
    let restricts = |denial: &Acl| {
        (denial.resource == Resource::Topic && selection.topics.matches(&denial.name))
            || broad_grants.iter().any(|grant| {
                grant.resource == denial.resource
                    && (grant.name == WILDCARD || denial.name.starts_with(&grant.name))
            })
    };
    for original in &originals {
        let is_selected =
            applies(original) || (original.permission == Permission::Deny && restricts(original));
        let acl = with_prefix(original.clone(), &link.definition.prefix);
        if is_selected && !contains(image.acls(), &acl) {
            let changes = if acl.permission == Permission::Deny { &mut restrictions } else { &mut grants };
            changes.push(copy(link, &acl));
        }
        present.insert(acl);
        reactor::yield_if_needed().await;
    }
    for acl in link.acls.iter().filter(|acl| !present.contains(*acl) && !is_handed_over(link, acl)) {
        let changes = if acl.permission == Permission::Allow { &mut restrictions } else { &mut grants };
        changes.push(revoke(link, acl.clone()));
    }
    // Nothing is granted unless all restrictions are in place.
    for changes in [restrictions, grants] {
        commit_all(context, changes).await?.into_iter().try_for_each(|outcome| outcome.map(drop))?;
    }
    Ok(())
}

/// Returns the states of the mirrors whose source topics an ACL with this name and pattern applies to.
fn covered<'a>(link: &'a Link, name: &'a str, pattern: Pattern) -> impl Iterator<Item = LinkState> {
    let (name, is_prefix) = if name == WILDCARD { ("", true) } else { (name, pattern == Pattern::Prefixed) };
    let applies = move |topic: &str| if is_prefix { topic.starts_with(name) } else { topic == name };
    link.mirrors
        .range(name.to_owned()..)
        .take_while(move |(topic, _)| applies(topic))
        .map(|(_, mirror)| mirror.state)
}

/// Returns whether all topics of a copied ACL have become writable, so that the source no longer governs it.
fn is_handed_over(link: &Link, acl: &Acl) -> bool {
    let name = acl.name.strip_prefix(link.definition.prefix.as_str()).unwrap_or(&acl.name);
    let mut states = covered(link, name, acl.pattern).peekable();
    acl.resource == Resource::Topic && states.peek().is_some() && !states.any(LinkState::is_read_only)
}

/// Makes an ACL on source topics apply to their mirrors.
fn with_prefix(acl: Acl, prefix: &str) -> Acl {
    if acl.resource != Resource::Topic || prefix.is_empty() {
        acl
    } else if acl.name == WILDCARD && acl.pattern == Pattern::Literal {
        Acl { name: prefix.to_owned(), pattern: Pattern::Prefixed, ..acl }
    } else {
        Acl { name: format!("{prefix}{}", acl.name), ..acl }
    }
}

fn contains(acls: &Acls, acl: &Acl) -> bool {
    acls.siblings(acl).any(|existing| existing == acl)
}

fn copy(link: &Link, acl: &Acl) -> Change {
    let command = CreateAcl(AclCreation {
        resource_type: acl.resource as i8,
        resource_name: acl.name.as_str().into(),
        resource_pattern_type: acl.pattern as i8,
        principal: acl.principal.as_str().into(),
        host: acl.host.as_str().into(),
        operation: acl.access as i8,
        permission_type: acl.permission as i8,
    });
    let acl = acl.clone();
    Change::of_link(&link.name, move |context, link| {
        let mut records = command.decide(context)?.records;
        if !records.is_empty() {
            records.push(LinkChange::CopiedAcl(acl.clone()).into_record(&link.name));
        }
        Ok(records)
    })
}

fn revoke(link: &Link, acl: Acl) -> Change {
    Change::of_link(&link.name, move |context, link| {
        let removal = contains(context.image.acls(), &acl).then(|| Record::RemoveAcl(Box::new(acl.clone())));
        Ok(removal.into_iter().chain([LinkChange::RevokedAcl(acl.clone()).into_record(&link.name)]).collect())
    })
}
