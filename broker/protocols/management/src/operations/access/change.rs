//! `access/change`: commits a [`ChangeAccess`], and reports where its effect differs from the likely intent.

use broker_command_line::CommandLine;
use broker_config::did_you_mean;
use broker_controller::command::CommandError;
use broker_controller::commands::access::{AccessChange, ChangeAccess};
use broker_metadata::access::{AccessRecord, Authority, Object, Rights};
use broker_metadata::image::MetadataImage;
use broker_metadata::namespaces::role::Role;
use broker_metadata::records::acl::Permission;
use broker_metadata::view::Access;
use broker_operations::access::{Change, ChangeKind, Outcome};
use broker_server::operations::{Reply, invalid};
use wire::kafka::ErrorCode;
use wire_rocketmq::names;

use super::decisions::{Examined, parse_object};
use super::describe::{forward_rows, open_kafka_note};
use super::known;
use crate::operations::{Call, forwards, not_found};

pub(super) async fn apply(call: &Call, request: Change) -> Reply<Outcome> {
    let (caller, name, context) = (&call.caller, request.user.as_str(), &call.caller.context);
    let change = parse_change(&request)?;
    let authority =
        |owner| Authority::of(&context.shard.image(), &context.config, &caller.session, Some(owner));
    let (force, dry_run) = (request.force, request.dry_run);
    let transfer_to = request.transfer_to.as_deref().map(authority);
    check_names(call, &request, &change).await?;
    if let AccessChange::Revoke(_, grants) = &change {
        check_granted(call, name, grants).await?;
    }
    let connections = match change {
        AccessChange::Disable(_) => Some(known::count_connections(call, name).await),
        _ => None,
    };
    // The change can close the connections of the user, which removes most of its temporary queues.
    let temporary_note = match change {
        AccessChange::Grant(..)
        | AccessChange::AddTags(..)
        | AccessChange::Enable(_)
        | AccessChange::Delete(_) => None,
        _ => forwards::temporary_note(call, name).await,
    };
    let proposed = caller.propose(ChangeAccess { change: change.clone(), transfer_to, force, dry_run }).await;
    let mut user = Examined::new(call, name);
    let leaves_key = user.has_access_key && matches!(change, AccessChange::Delete(_));
    let impact = match proposed {
        Err(error) if leaves_key && error.code == ErrorCode::ResourceNotFound => {
            return Err(invalid(access_key_note(name)));
        }
        other => other?,
    };
    if request.change == ChangeKind::Revoke && !impact.has_changes {
        return Err(not_found(format!(
            "User '{name}' has no such grant. See `{}`.",
            CommandLine::new("corelane user describe").name(name)
        )));
    }
    let (mut notes, mut still_allowed_by) = (Vec::new(), Vec::new());
    match &change {
        AccessChange::Grant(_, grants) if !dry_run => notes = grant_notes(call, &user, grants).await,
        AccessChange::Revoke(_, grants) => {
            if dry_run {
                user.topology = call.messaging.topology_with(without_grants(&user, grants)?).into();
            }
            for (object, rights) in grants {
                still_allowed_by.extend(remaining_rules(&user, object, *rights));
                reactor::yield_if_needed().await;
            }
        }
        AccessChange::Delete(_) => notes = deletion_notes(call, &user, impact.unowned),
        _ => {}
    }
    notes.extend(leaves_key.then(|| access_key_note(name)));
    notes.extend(temporary_note);
    notes.extend(connections.iter().flat_map(|it| &it.missing_nodes).map(|node| {
        format!("node {node} did not respond, so it may have more connections, and may not have closed them")
    }));
    let (paused, transferred) =
        (forward_rows(call, &impact.paused).await, forward_rows(call, &impact.transferred).await);
    Ok(Outcome {
        changed: impact.has_changes,
        is_caller: caller.session.principal.user() == Some(name),
        closed_connections: connections.map(|it| it.found),
        paused,
        paused_count: impact.paused.len(),
        transferred,
        transferred_count: impact.transferred.len(),
        still_allowed_by,
        notes,
    })
}

fn parse_change(request: &Change) -> Result<AccessChange, CommandError> {
    let Change { change, objects, namespace, role, tags, patterns_in, .. } = request;
    let user = request.user.clone();
    let parts = [!objects.is_empty(), namespace.is_some(), !tags.is_empty(), patterns_in.is_some()];
    if parts.into_iter().filter(|is_named| *is_named).count() > 1 {
        return Err(invalid("Change only one of rights, a role, tags and patterns at a time."));
    }
    Ok(match (change, namespace.clone(), patterns_in.clone()) {
        (ChangeKind::Grant, Some(namespace), _) => {
            let role = Role::ALL.into_iter().find(|known| Some(known.name()) == role.as_deref());
            let role = role.ok_or_else(|| invalid("The role must be admin, write or read."))?;
            AccessChange::SetRole(user, namespace, Some(role))
        }
        (ChangeKind::Grant, ..) if !tags.is_empty() => AccessChange::AddTags(user, tags.clone()),
        (ChangeKind::Grant, ..) => AccessChange::Grant(user, parse_grants(request)?),
        (ChangeKind::Revoke, Some(namespace), _) => AccessChange::SetRole(user, namespace, None),
        (ChangeKind::Revoke, _, Some(vhost)) => AccessChange::RemovePatterns(user, vhost),
        (ChangeKind::Revoke, ..) if !tags.is_empty() => AccessChange::RemoveTags(user, tags.clone()),
        (ChangeKind::Revoke, ..) => AccessChange::Revoke(user, parse_grants(request)?),
        (ChangeKind::Disable, ..) => AccessChange::Disable(user),
        (ChangeKind::Enable, ..) => AccessChange::Enable(user),
        (ChangeKind::Delete, ..) => AccessChange::Delete(user),
    })
}

/// Fails if the user or the new owner of its forwards is unknown.
async fn check_names(call: &Call, request: &Change, change: &AccessChange) -> Reply<()> {
    let may_force = matches!(request.change, ChangeKind::Grant | ChangeKind::Disable);
    let is_known =
        if may_force && request.force { Ok(true) } else { known::is_known(call, &request.user).await };
    if !matches!(is_known, Ok(true)) {
        // Only a caller that may make the change learns that the name is unknown.
        let preview = ChangeAccess { change: change.clone(), transfer_to: None, force: true, dry_run: true };
        return Err(match call.caller.propose(preview).await {
            Err(error) if error.code != ErrorCode::ResourceNotFound => error,
            _ => match is_known {
                Ok(_) => known::unknown(call, &request.user, may_force).await,
                Err(error) => error,
            },
        });
    }
    match &request.transfer_to {
        Some(owner) => known::require_known(call, owner, false).await,
        None => Ok(()),
    }
}

/// Fails if one of the `revoked` objects matches no grant. The wildcards that `--all` names need not all match.
async fn check_granted(call: &Call, name: &str, revoked: &[(Object, Rights)]) -> Reply<()> {
    let user = Examined::new(call, name);
    let image = &user.topology.image;
    for (object, rights) in revoked {
        let held = image.granted(name, object);
        if held.without(*rights) != held || (revoked.len() > 1 && ["*", "#"].contains(&object.name())) {
            continue;
        }
        // The controller has the latest grants, and rejects a caller that may not make the change.
        let change = AccessChange::Revoke(name.to_owned(), vec![(object.clone(), *rights)]);
        let preview = ChangeAccess { change, transfer_to: None, force: true, dry_run: true };
        if call.caller.propose(preview).await?.has_changes {
            continue;
        }
        let may_suggest = held.is_empty() && call.has(Access::Describe);
        let granted = image.grants(Some(name)).map(|(_, other, _)| other);
        let similar =
            granted.filter(|it| may_suggest && it.kind() == object.kind() && it.vhost() == object.vhost());
        let mut end = did_you_mean(object.name(), similar.map(Object::name));
        if end.is_empty() {
            let rules = remaining_rules(&user, object, *rights).join("; ");
            end = if rules.is_empty() { ".".to_owned() } else { format!(". Still allowed: {rules}") };
        }
        let rights = rights.names().collect::<Vec<_>>().join(",");
        return Err(not_found(format!("User '{name}' has no grant of {rights} on {object}{end}")));
    }
    Ok(())
}

fn parse_grants(request: &Change) -> Result<Vec<(Object, Rights)>, CommandError> {
    let mut rights = Rights::default();
    for right in &request.rights {
        match right.as_str() {
            "read" => rights.read = true,
            "write" => rights.write = true,
            "manage" => rights.manage = true,
            _ => return Err(invalid("The rights are read, write and manage.")),
        }
    }
    if request.objects.is_empty() {
        return Err(invalid("Expected at least one object."));
    }
    request.objects.iter().map(|object| Ok((parse_object(object)?, rights))).collect()
}

/// Lists everything that the user still lacks to use its new grants.
async fn grant_notes(call: &Call, user: &Examined<'_>, grants: &[(Object, Rights)]) -> Vec<String> {
    let (topology, image, mut notes) = (&user.topology, &user.topology.image, Vec::new());
    for (object, rights) in grants {
        notes.extend(user.ineffective(object, *rights));
        if let Object::Group(name) = object
            && let Ok(stored) = names::stored_group(name)
            && user.has_access_key
            && stored != name.as_str()
        {
            notes.push(format!("the RocketMQ group {name} is stored as {stored}; grant that name instead"));
        }
        let exists = match object {
            _ if object.name().ends_with('*') => true,
            Object::Topic(name) => image.has_topic(name),
            Object::Queue { vhost, name } => topology.queue(vhost, name).is_some(),
            Object::Exchange { vhost, name } => topology.exchange(vhost, name).is_some(),
            _ => true,
        };
        if !exists && !user.verdicts(object, "create").iter().any(|verdict| verdict.explanation.is_allowed) {
            notes.push(format!(
                "{object} does not exist yet; create it, or grant manage so that {} may create it",
                user.name
            ));
        }
        reactor::yield_if_needed().await;
    }
    let readable = grants.iter().find(|(object, rights)| rights.read && matches!(object, Object::Topic(_)));
    // A topic that is granted together with a queue is its `x-source`, whose consumers need no group.
    let has_queue = grants.iter().any(|(object, _)| matches!(object, Object::Queue { .. }));
    notes.extend(readable.filter(|_| !has_queue).and_then(|(topic, _)| user.reading_note(topic)));
    notes.extend(user.password_note(call));
    notes.extend(open_kafka_note(image));
    if image.is_disabled(user.name) {
        notes.push(format!("{} is disabled; see `corelane user enable`", user.name));
    }
    notes
}

/// Returns the image in which the user's `revoked` rights are gone.
fn without_grants(user: &Examined<'_>, revoked: &[(Object, Rights)]) -> Result<MetadataImage, CommandError> {
    let mut image = MetadataImage::clone(&user.topology.image);
    for (object, rights) in revoked {
        let rights = image.granted(user.name, object).without(*rights);
        let record = AccessRecord::Grant { user: user.name.to_owned(), object: object.clone(), rights };
        image.apply_in_place(&[record.into()]).map_err(|fault| invalid(fault.to_string()))?;
    }
    Ok(image)
}

/// Names the rules that allow an operation although `rights` were revoked.
fn remaining_rules(user: &Examined<'_>, object: &Object, rights: Rights) -> Vec<String> {
    let verdicts = rights.names().flat_map(|right| user.verdicts(object, right));
    let mut rules = Vec::new();
    for verdict in verdicts.filter(|verdict| verdict.explanation.is_allowed) {
        let (operation, rule) = (verdict.operation, verdict.explanation.rule);
        rules.push(if verdict.is_indirect {
            format!("{operation}: {rule}")
        } else {
            format!("{operation} {object}: {rule}")
        });
    }
    rules.dedup();
    rules
}

fn access_key_note(name: &str) -> String {
    format!(
        "the RocketMQ access key {name} remains until you remove it from rocketmq.credentials.file on every node; \
         `{}` blocks it",
        CommandLine::new("corelane user disable").name(name)
    )
}

fn deletion_notes(call: &Call, user: &Examined<'_>, unowned_forwards: usize) -> Vec<String> {
    let (image, name, mut notes) = (&user.topology.image, user.name, Vec::new());
    if unowned_forwards > 0 {
        notes.push(format!(
            "forwards of {name} that continue without an owner: {unowned_forwards}; see `{}`",
            CommandLine::new("corelane forward list").option("--owner", name)
        ));
    }
    if image.acls().list(Some(&format!("User:{name}"))).any(|acl| acl.permission == Permission::Deny) {
        notes.push(format!(
            "the DENY ACLs of {name} remain, and apply to the next user with that name; see `corelane acl list`"
        ));
    }
    if call.caller.context.config.administrators.names.contains(name) {
        notes.push(format!(
            "the name {name} stays a superuser until you remove it from the settings of every node"
        ));
    }
    if image.is_disabled(name) {
        notes.push(format!(
            "the name stays disabled, also for certificates and tokens, until `{}`",
            CommandLine::new("corelane user enable").name(name)
        ));
    }
    notes
}
