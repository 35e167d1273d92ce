//! Grants and revokes rights, disables and deletes users, and transfers forwards.
//!
//! A change and the transfer that accompanies it are one batch of records, so no forward pauses between the two.

mod grants;
mod rabbitmq;

use broker_metadata::access::forwards::ForwardState;
use broker_metadata::image::MetadataImage;
use broker_metadata::namespaces::role::Role;
use broker_metadata::records::Record;
use broker_metadata::records::access::{AccessRecord, Authority, ForwardId, Object, Rights};
use broker_metadata::view::Access;
use wire::kafka::ErrorCode;

use self::grants::{administers, check_principal, violation};
use super::forwards::transfer_records;
use super::namespaces;
use super::user_removal::{self, applied, check_administrator_remains};
use crate::command::{Command, CommandContext, CommandError, Decision, DecisionResult};
use crate::limits::{ACLS_BYTES_MAX, ACLS_FILTERED_PER_UNIT, ELEMENT_WORK, FORWARDS_PER_TRANSFER_MAX};

/// A change to the access of one user.
///
/// It requires `Alter` on the cluster. The administrator of a namespace may grant and revoke rights and roles within the
/// namespace, and transfer its forwards to itself.
#[derive(Debug, Clone)]
pub struct ChangeAccess {
    /// The change to apply.
    pub change: AccessChange,
    /// The new owner of the forwards that a revocation would pause, or that a disabled or deleted user owns.
    pub transfer_to: Option<Authority>,
    /// Whether to remove the last administrator, and to delete a user although its forwards pause.
    pub force: bool,
    /// Whether to report the [`Impact`] without changing anything.
    pub dry_run: bool,
}

/// The kinds of [`ChangeAccess`]. The first string of each is a user name.
#[derive(Debug, Clone)]
pub enum AccessChange {
    /// Adds rights to the user's grants.
    Grant(String, Vec<(Object, Rights)>),
    /// Removes rights from the user's grants.
    Revoke(String, Vec<(Object, Rights)>),
    /// Replaces or removes the user's role in the namespace with this name.
    SetRole(String, String, Option<Role>),
    /// Adds tags for RabbitMQ's management API.
    AddTags(String, Vec<String>),
    /// Removes such tags.
    RemoveTags(String, Vec<String>),
    /// Removes the user's RabbitMQ patterns, and the topic permissions that narrow them, in the virtual host with this
    /// name.
    RemovePatterns(String, String),
    /// Refuses every login and operation of the user. The name need not be stored, as for a certificate.
    Disable(String),
    /// Reverts [`Self::Disable`].
    Enable(String),
    /// Deletes the user's passwords, tags, permissions, grants, ALLOW ACLs and quotas. The name keeps its DENY ACLs, and
    /// stays disabled if it is. Without a transfer, its running forwards within virtual hosts become unowned.
    Delete(String),
}

/// The effect of a [`ChangeAccess`] on the user and its forwards.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Impact {
    /// `false` if the user's access was already as requested.
    pub has_changes: bool,
    /// The forwards that the change pauses.
    pub paused: Vec<ForwardId>,
    /// The forwards that get a new owner.
    pub transferred: Vec<ForwardId>,
    /// The number of forwards that a deletion leaves running without an owner.
    pub unowned: usize,
}

type Planned = Result<Vec<Record>, CommandError>;

impl Command for ChangeAccess {
    type Response = Impact;

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<Impact> {
        if !self.is_delegated(context) {
            context.view().authorize_cluster(Access::Alter)?;
        }
        let mut records = self.plan(context)?;
        context.work += records.len() as u64 * ELEMENT_WORK;
        let mut after = applied(context.image, &records)?;
        match &self.change {
            AccessChange::Grant(user, wanted) => grants::check_limits(context, &after, user, wanted)?,
            AccessChange::Disable(user) | AccessChange::Delete(user) if !self.force => {
                check_administrator_remains(context, &after, user)?;
            }
            _ => {}
        }
        let mut impact = Impact { has_changes: !records.is_empty(), ..Impact::default() };
        if let (AccessChange::Delete(user), None) = (&self.change, &self.transfer_to) {
            let released = user_removal::released_forwards(context, &after, user)?;
            after = applied(&after, &released)?;
            records.extend(released);
            impact.unowned = count_unowned(context, &after, user);
        }
        let affected = self.affected_forwards(context, &after);
        if let Some(owner) = &self.transfer_to {
            records.extend(transfer(context, &after, &affected, owner)?);
            impact.transferred = affected;
        } else {
            impact.paused = affected;
        }
        if self.dry_run {
            records.clear();
        } else if let (AccessChange::Delete(user), Some(first)) = (&self.change, impact.paused.first())
            && !self.force
        {
            return Err(violation(format!(
                "Deleting user '{user}' would pause {} of its forwards, starting with {first}. Give them to another \
                 user with --transfer-to, or use --force.",
                impact.paused.len()
            )));
        }
        Ok(Decision { records, response: impact })
    }
}

impl ChangeAccess {
    /// Returns whether the change stays within namespaces that the client administers.
    fn is_delegated(&self, context: &CommandContext<'_>) -> bool {
        let (image, caller) = (context.image, context.session.principal.user());
        let is_inside = match &self.change {
            AccessChange::Grant(_, named) | AccessChange::Revoke(_, named) => {
                !named.is_empty() && named.iter().all(|(object, _)| administers(context, object))
            }
            AccessChange::SetRole(_, namespace, _) => image
                .namespace(namespace)
                .is_some_and(|it| image.is_namespace_admin(context.session, &it.prefix)),
            _ => false,
        };
        is_inside && self.transfer_to.as_ref().is_none_or(|owner| Some(owner.user.as_str()) == caller)
    }

    fn plan(&self, context: &CommandContext<'_>) -> Planned {
        match &self.change {
            AccessChange::Grant(user, wanted) => grants::grant(context.image, user, wanted),
            AccessChange::Revoke(user, unwanted) => grants::revoke(context.image, user, unwanted),
            AccessChange::SetRole(user, namespace, role) => {
                namespaces::set_role(context.image, namespace, user, *role)
            }
            AccessChange::AddTags(user, tags) => rabbitmq::change_tags(context.image, user, tags, &[]),
            AccessChange::RemoveTags(user, tags) => rabbitmq::change_tags(context.image, user, &[], tags),
            AccessChange::RemovePatterns(user, vhost) => {
                rabbitmq::remove_patterns(context.image, user, vhost)
            }
            AccessChange::Disable(user) => self.set_disabled(context, user, true),
            AccessChange::Enable(user) => self.set_disabled(context, user, false),
            AccessChange::Delete(user) => {
                let records = user_removal::records(context.image, user)?;
                if records.is_empty() {
                    let message = format!("User '{user:.255}' does not exist. See `corelane user list`.");
                    return Err(CommandError::new(ErrorCode::ResourceNotFound, message));
                }
                Ok(records)
            }
        }
    }

    fn set_disabled(&self, context: &CommandContext<'_>, user: &str, is_disabled: bool) -> Planned {
        let (image, super_users) = (context.image, &context.config.administrators.names);
        check_principal(user)?;
        if image.is_disabled(user) == is_disabled {
            return Ok(Vec::new());
        }
        let is_last_super_user = super_users.contains(user)
            && super_users.iter().all(|name| name == user || image.is_disabled(name));
        if is_disabled && is_last_super_user && !self.force {
            return Err(violation(format!(
                "User '{user}' is the last administrator in super.users that is enabled. Use --force to disable it \
                 nevertheless."
            )));
        }
        // The margin keeps a full table of ACLs from preventing an urgent revocation.
        if is_disabled && image.acls().bytes() > 2 * ACLS_BYTES_MAX {
            return Err(violation(
                "Too many users are disabled. Enable the names that are no longer in use.",
            ));
        }
        Ok(vec![AccessRecord::Disabled { user: user.to_owned(), is_disabled }.into()])
    }

    /// Returns the forwards to transfer if there is a new owner, or else the ones that the change pauses.
    fn affected_forwards(&self, context: &mut CommandContext<'_>, after: &MetadataImage) -> Vec<ForwardId> {
        let (before, administrators) = (context.image, &context.config.administrators);
        let user = match &self.change {
            AccessChange::Grant(..) | AccessChange::AddTags(..) | AccessChange::Enable(_) => {
                return Vec::new();
            }
            AccessChange::Revoke(user, _)
            | AccessChange::SetRole(user, ..)
            | AccessChange::RemoveTags(user, _)
            | AccessChange::RemovePatterns(user, _)
            | AccessChange::Disable(user)
            | AccessChange::Delete(user) => user,
        };
        let is_paused = |image: &MetadataImage, forward: &ForwardId| {
            matches!(image.forward_state(administrators, forward), ForwardState::Paused(_))
        };
        let mut scanned = 0;
        let mut owned: Vec<_> = before
            .scan_forwards()
            .inspect(|_| scanned += 1)
            .flatten()
            .filter(|forward| before.forward_owner(forward).is_some_and(|owner| owner.user == *user))
            .collect();
        context.work += scanned / ACLS_FILTERED_PER_UNIT + owned.len() as u64 * ELEMENT_WORK;
        let is_removal = matches!(self.change, AccessChange::Disable(_) | AccessChange::Delete(_));
        if self.transfer_to.is_none() || !is_removal {
            // A deletion makes the pause of a disabled user's forwards permanent.
            let is_deletion = matches!(self.change, AccessChange::Delete(_));
            owned.retain(|forward| is_paused(after, forward) && (is_deletion || !is_paused(before, forward)));
        }
        owned
    }
}

/// Returns the number of a user's forwards that run without an owner `after` its deletion.
fn count_unowned(context: &CommandContext<'_>, after: &MetadataImage, user: &str) -> usize {
    let is_unowned = |forward: &ForwardId| {
        matches!(after.forward_state(&context.config.administrators, forward), ForwardState::Unowned)
    };
    after.forward_owners().filter(|(forward, owner)| owner.user == user && is_unowned(forward)).count()
}

/// Returns the records that give `forwards` to `owner`, who must be able to run each of them `after` the change.
fn transfer(
    context: &mut CommandContext<'_>,
    after: &MetadataImage,
    forwards: &[ForwardId],
    owner: &Authority,
) -> Planned {
    check_principal(&owner.user)?;
    if forwards.len() > FORWARDS_PER_TRANSFER_MAX {
        return Err(violation(format!(
            "One change can transfer at most {FORWARDS_PER_TRANSFER_MAX} forwards. Run `corelane forward transfer` first."
        )));
    }
    if !forwards.iter().all(|forward| context.image.administers_forward(context.session, forward)) {
        context.view().authorize_cluster(Access::Alter)?;
    }
    let mut later = CommandContext::new(after, context.config, context.session, context.mode);
    let records = transfer_records(&mut later, forwards, owner);
    context.work += later.work;
    records
}
