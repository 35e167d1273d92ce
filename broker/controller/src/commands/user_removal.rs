//! The parts that all ways to delete or disable a user share: the records of a deletion, the forwards that
//! outlive it, and the check that an administrator remains.

use broker_config::authorizer::USER_PREFIX;
use broker_config::listener::Listener;
use broker_metadata::access::forwards::ForwardState;
use broker_metadata::access::{Action, Actor};
use broker_metadata::client_quotas::EntityPart;
use broker_metadata::image::MetadataImage;
use broker_metadata::records::Record;
use broker_metadata::records::access::{AccessRecord, Authority, DELETED_HOST, ForwardId, Object, Rights};
use broker_metadata::records::acl::{Acl, Pattern, Permission, WILDCARD};
use broker_metadata::records::messaging::MessagingRecord;
use broker_metadata::session::{Principal, Session};
use broker_metadata::view::Access;
use wire::kafka::ErrorCode;

use crate::command::{CommandContext, CommandError};
use crate::limits::{ACLS_DELETED_BYTES_MAX, ACLS_FILTERED_PER_UNIT, ELEMENT_WORK};

/// Returns the records that delete a user, so that a later user with its name inherits only its DENY ACLs and whether it
/// is disabled. They are empty if nothing else is stored about the user.
///
/// # Errors
/// Fails if the user has too many ACLs for one batch, or if deleting one would open its resource to other users.
pub(super) fn records(image: &MetadataImage, name: &str) -> Result<Vec<Record>, CommandError> {
    let entities = image.client_quotas().entities().filter(|(it, _)| it.user == EntityPart::Named(name));
    let quotas =
        entities.flat_map(|(entity, quotas)| quotas.keys().map(move |it| entity.to_record(*it, None)));
    let mut records = account_removals(image, name);
    records.extend(acl_removals(image, name)?);
    records.extend(quotas);
    if !records.is_empty() {
        records.extend(image.deletion_record(name));
    }
    Ok(records)
}

/// Returns the part of [`records`] that leaves out ACLs and quotas, for which Kafka has its own requests.
pub(super) fn account_records(image: &MetadataImage, name: &str) -> Vec<Record> {
    account_removals(image, name).into_iter().chain(image.deletion_record(name)).collect()
}

fn account_removals(image: &MetadataImage, name: &str) -> Vec<Record> {
    let grants = image.grants(Some(name)).map(|(user, object, _)| grant_removal(user, object));
    let is_mentioned = image.messaging().mentions_user(name);
    let attributes = is_mentioned.then(|| MessagingRecord::RemoveUser { name: name.to_owned() }.into());
    grants.chain(attributes).chain(credential_removals(image, name)).collect()
}

/// Returns the records that let the running forwards of a user continue `after` it was deleted or has lost its password.
/// They belong in the batch of that change, so that no forward pauses in between.
pub(super) fn outliving_forwards(
    context: &mut CommandContext<'_>,
    after: &MetadataImage,
    name: &str,
) -> Vec<Record> {
    let (before, admins, mut scanned) = (context.image, &context.config.administrators, 0);
    let mut records = Vec::new();
    for (forward, _) in before.forward_owners().inspect(|_| scanned += 1).filter(|(_, it)| it.user == name) {
        context.work += ELEMENT_WORK;
        if let Some(owner) = before.outliving_authority(admins, forward, after) {
            records.push(AccessRecord::Owner { forward: forward.clone(), owner }.into());
        }
    }
    context.work += scanned / ACLS_FILTERED_PER_UNIT;
    records
}

/// Like [`outliving_forwards`], and marks the owner of the user's other forwards as deleted. They would otherwise resume
/// on the authority of the next user with that name.
pub(super) fn released_forwards(
    context: &mut CommandContext<'_>,
    after: &MetadataImage,
    name: &str,
) -> Result<Vec<Record>, CommandError> {
    let mut records = outliving_forwards(context, after, name);
    let (after, admins) = (applied(after, &records)?, &context.config.administrators);
    let rules = after.messaging().vhosts().flat_map(|vhost| vhost.rules.values());
    let rules =
        rules.filter(|rule| rule.owner.user == name).map(|rule| (ForwardId::of_rule(rule), &rule.owner));
    let others = after.forward_owners().filter(|(_, owner)| owner.user == name && !owner.is_unowned);
    for (forward, owner) in others.map(|(forward, owner)| (forward.clone(), owner)).chain(rules) {
        context.work += ELEMENT_WORK;
        // A name in `super.users` keeps its permissions.
        if after.is_deleted(owner) || !matches!(after.forward_state(admins, &forward), ForwardState::Running)
        {
            let owner = Authority { host: DELETED_HOST.to_owned(), has_password: true, ..owner.clone() };
            records.push(AccessRecord::Owner { forward, owner }.into());
        }
    }
    Ok(records)
}

pub(super) fn grant_removal(user: &str, object: &Object) -> Record {
    AccessRecord::Grant { user: user.to_owned(), object: object.clone(), rights: Rights::default() }.into()
}

pub(super) fn credential_removals<'a>(
    image: &'a MetadataImage,
    name: &'a str,
) -> impl Iterator<Item = Record> {
    // A credential exists, so the shared secret does too, and the one given here is not used.
    image
        .users()
        .credentials(name)
        .map(move |credential| image.users().record(name, credential.hash, None, [0; 32]))
}

/// Returns a copy of `image` with `records` applied.
pub(super) fn applied(image: &MetadataImage, records: &[Record]) -> Result<MetadataImage, CommandError> {
    let mut after = image.clone();
    if !records.is_empty() {
        let failed = |message| CommandError::new(ErrorCode::UnknownServerError, message);
        after.apply_in_place(records).map_err(|fault| failed(fault.to_string()))?;
    }
    Ok(after)
}

/// Checks that a change which disables `user` or removes its password could be undone `after` it.
///
/// An administrator is an enabled user with `Alter` on the cluster who is known to be able to log in: one with a SCRAM
/// credential if a Kafka listener has SASL, `ANONYMOUS` if one is open, or the client itself.
pub(super) fn check_administrator_remains(
    context: &CommandContext<'_>,
    after: &MetadataImage,
    user: &str,
) -> Result<(), CommandError> {
    let (before, Some(caller)) = (context.image, context.session.principal.user()) else { return Ok(()) };
    let may_administer = |image: &MetadataImage, name: &str| {
        let session = Session { principal: Principal::User(name.into()), ..context.session.clone() };
        !image.is_disabled(name)
            && image.view_for(&session).unaudited().authorize_cluster(Access::Alter).is_ok()
    };
    let is_open = |listener: &Listener| {
        !(listener.protocol.has_sasl() || listener.protocol.has_tls() || listener.is_peer_only)
    };
    let has_sasl = context.config.kafka_listeners().iter().any(|listener| listener.protocol.has_sasl());
    let anonymous = Principal::Anonymous;
    let mut candidates = (!before.has_password(caller))
        .then_some(caller)
        .into_iter()
        .chain(anonymous.user().filter(|_| context.config.kafka_listeners().iter().any(is_open)))
        .chain(after.users().names().map(|name| &**name).take_while(|_| has_sasl));
    let could_log_in = user == caller || (has_sasl && before.users().credentials(user).next().is_some());
    if !(could_log_in && may_administer(before, user)) || candidates.any(|name| may_administer(after, name)) {
        return Ok(());
    }
    let message = format!(
        "User '{user}' is the last administrator, so the change could not be undone. Create another administrator \
         first, or use --force with `corelane user disable` or `corelane user delete`."
    );
    Err(CommandError::new(ErrorCode::PolicyViolation, message))
}

/// Returns the records that delete the ALLOW ACLs of a user, which include its roles in namespaces.
fn acl_removals(image: &MetadataImage, name: &str) -> Result<Vec<Record>, CommandError> {
    let refuse = |message| Err(CommandError::new(ErrorCode::PolicyViolation, message));
    let principal = [USER_PREFIX, name].concat();
    // The ACLs of `User:*` belong to all users, even if one has that name.
    let all = image.acls().list(Some(&principal)).filter(|_| name != WILDCARD);
    let acls: Vec<_> = all.filter(|acl| acl.permission == Permission::Allow).collect();
    if acls.iter().map(|acl| acl.bytes()).sum::<usize>() > ACLS_DELETED_BYTES_MAX {
        return refuse(format!(
            "User '{name}' has {} ACLs, which is too many to delete at once. Run `corelane acl delete` first.",
            acls.len()
        ));
    }
    let records: Vec<_> = acls.iter().map(|acl| Record::RemoveAcl(Box::new(Acl::clone(acl)))).collect();
    let after = applied(image, &records)?;
    // No rule names NUL, so it stands for any other user, and for any name with a prefix.
    let stranger = Session { principal: Principal::User("\0".into()), ..Session::INTERNAL };
    for acl in acls {
        let sample = [acl.name.as_str(), if acl.pattern == Pattern::Prefixed { "\0" } else { "" }].concat();
        let is_open = |image: &MetadataImage| {
            image.allows(Actor::of(&stranger), Action::Kafka(Access::Describe, acl.resource, &sample))
        };
        if is_open(&after) && !is_open(image) {
            return refuse(format!(
                "Deleting user '{name}' would open a resource to all users, because \
                 allow.everyone.if.no.acl.found is set and no other user has an ACL on it: {acl}. Add an ACL for \
                 another user first, or delete this one with `corelane acl delete`."
            ));
        }
    }
    Ok(records)
}
