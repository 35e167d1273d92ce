//! The parts that all ways to delete or disable a user share: the records of a deletion, the forwards that
//! outlive it, and the check that an administrator remains.

use broker_config::listener::Listener;
use broker_metadata::image::MetadataImage;
use broker_metadata::records::Record;
use broker_metadata::records::access::{AccessRecord, Object, Rights};
use broker_metadata::records::messaging::MessagingRecord;
use broker_metadata::session::{Principal, Session};
use broker_metadata::view::Access;
use wire::kafka::ErrorCode;

use crate::command::{CommandContext, CommandError};
use crate::limits::{ACLS_FILTERED_PER_UNIT, ELEMENT_WORK};

/// Returns the records that delete a user, so that a later user with its name inherits no grants or permissions. They
/// are empty if nothing is stored about the user.
pub(super) fn records(image: &MetadataImage, name: &str) -> Vec<Record> {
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
