//! Records and changes the owners of [forwards](broker_metadata::access::forwards).

use broker_metadata::access::audit::{self, Subject};
use broker_metadata::records::Record;
use broker_metadata::records::access::{AccessRecord, Authority, ForwardId};
use broker_metadata::session::Principal;
use broker_metadata::view::Access;
use wire::kafka::ErrorCode;

use crate::command::{Command, CommandContext, CommandError, Decision, DecisionResult};

/// The work units for checking and recording one owner.
const OWNER_WORK: u64 = 20;

/// Gives forwards another owner, either all of them or none. The response is the name of that owner.
///
/// The client needs `Alter` on the cluster. The administrator of a namespace may take over the forwards in it.
#[derive(Debug, Clone)]
pub struct TransferForwards {
    /// The stored forwards.
    pub forwards: Vec<ForwardId>,
    /// The new owner, who needs the permissions for each. `None` stands for the client.
    pub to: Option<String>,
}

impl Command for TransferForwards {
    type Response = String;

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<String> {
        let (image, session) = (context.image, context.session);
        let owner = Authority::of(image, context.config, session, self.to.as_deref());
        Principal::from_user_name(&owner.user)
            .map_err(|text| CommandError::new(ErrorCode::InvalidRequest, text))?;
        let is_takeover = session.principal.user() == Some(owner.user.as_str());
        if !(is_takeover && self.forwards.iter().all(|forward| image.administers_forward(session, forward))) {
            context.view().authorize_cluster(Access::Alter)?;
        }
        let records = transfer_records(context, &self.forwards, &owner)?;
        Ok(Decision { records, response: owner.user })
    }
}

/// Checks that `owner` has the permissions for each forward, and returns the records that make it their owner.
pub(super) fn transfer_records(
    context: &mut CommandContext<'_>,
    forwards: &[ForwardId],
    owner: &Authority,
) -> Result<Vec<Record>, CommandError> {
    let (image, mut records) = (context.image, Vec::new());
    for forward in forwards {
        context.work += OWNER_WORK;
        let missing =
            || CommandError::new(ErrorCode::ResourceNotFound, format!("There is no forward {forward}."));
        let record = image.transfer_record(forward, owner).ok_or_else(missing)?;
        image.check_forward(&context.config.administrators, forward, owner).map_err(|denial| {
            let message = format!("User '{}' lacks a permission for {forward}: {denial}.", owner.user);
            CommandError::new(ErrorCode::PolicyViolation, message)
        })?;
        if image.forward_owner(forward) != Some(owner) {
            records.push(record);
        }
    }
    Ok(records)
}

/// Makes the client the owner of a forward that `records` create or change. It does nothing if they are empty.
///
/// # Errors
/// Fails with `TOPIC_AUTHORIZATION_FAILED` if the client lacks a permission. Only the audit log names that permission.
pub(super) fn claim(
    context: &mut CommandContext<'_>,
    forward: ForwardId,
    records: &mut Vec<Record>,
) -> Result<(), CommandError> {
    if records.is_empty() {
        return Ok(());
    }
    context.work += OWNER_WORK;
    let owner = Authority::of(context.image, context.config, context.session, None);
    let after = context
        .image
        .apply(records)
        .map_err(|fault| CommandError::new(ErrorCode::UnknownServerError, fault.to_string()))?;
    if let Err(denial) =
        after.image.check_new_forward(&context.config.administrators, &forward, &owner, context.session)
    {
        audit::refused(
            context.session,
            Subject::Forward,
            &forward.to_string(),
            &format!("{} ({})", denial.missing, denial.rule),
        );
        let message = format!(
            "{forward} would forward messages for user '{}', who needs read access to its sources and write access to its target",
            owner.user
        );
        return Err(CommandError::new(ErrorCode::TopicAuthorizationFailed, message));
    }
    records.push(AccessRecord::Owner { forward, owner }.into());
    Ok(())
}
