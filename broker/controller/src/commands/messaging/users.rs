//! Changes users and their permissions. A user exists while it has SCRAM credentials or attributes.

use broker_config::BrokerConfig;
use broker_metadata::image::MetadataImage;
use broker_metadata::messaging::arguments::precondition_failed;
use broker_metadata::messaging::topic_permissions::{OTHER_USERS, TopicPermissions};
use broker_metadata::messaging::vhost::{Permissions, UserAttributes, Vhost, VhostAttributes};
use broker_metadata::records::Record;
use broker_metadata::records::messaging::MessagingRecord;
use wire::amqp::{Exception, ReplyCode};
use wire::kafka::Str;
use wire::scram::Hash;

use super::vhosts::{self, check_attributes};
use super::{Effect, Planned, Rejection, global_parameters};
use crate::command::{Command as _, CommandContext};
use crate::commands::alter_user::{AlterUser, SaltedPassword, check_new_user_name, check_user_name};
use crate::commands::user_removal::{self, applied, check_administrator_remains, credential_removals};
use crate::limits::USERS_MAX;

/// The global parameter that keeps a deleted default user from returning.
const DEFAULT_USER_CREATED: &str = "internal_default_user_created";

/// The user of a cluster's first start.
#[derive(Clone)]
pub struct DefaultUser {
    /// The user name.
    pub name: Str,
    /// The initial password.
    pub password: PasswordChange,
    /// The tags for the management API.
    pub tags: Vec<String>,
    /// The virtual host in which the user gets permissions. It is created if necessary.
    pub vhost: Str,
    /// The `configure`, `write` and `read` patterns.
    pub patterns: [String; 3],
}

impl DefaultUser {
    /// Returns whether the cluster has no user other than the bootstrap user, and has never had a default user.
    pub fn is_needed(&self, image: &MetadataImage, config: &BrokerConfig) -> bool {
        let bootstrap_user = config.bootstrap_user.as_ref().map(|user| user.name.as_str());
        image.messaging().global_parameter(DEFAULT_USER_CREATED).is_none()
            && image.messaging().users().len() == 0
            && image.users().names().all(|name| Some(name.as_str()) == bootstrap_user && *name != self.name)
    }
}

/// How a user authenticates after a change.
#[derive(Clone)]
pub enum PasswordChange {
    /// As before.
    Unchanged,
    /// Not with a password.
    Remove,
    /// With one password, salted for each SCRAM mechanism.
    Scram(Vec<(Hash, SaltedPassword)>),
    /// With the password of this RabbitMQ hash, given with the name of its algorithm.
    Imported(String, Vec<u8>),
}

pub(super) fn put(
    context: &mut CommandContext<'_>,
    name: &Str,
    password: &PasswordChange,
    tags: &[String],
) -> Planned {
    let image = context.image;
    // A hash belongs to a user that exists in another cluster.
    if matches!(password, PasswordChange::Imported(..)) {
        check_user_name(name)?;
    } else {
        check_new_user_name(image, name)?;
    }
    let current = image.messaging().user(name);
    if current.is_none() && image.messaging().users().len() >= USERS_MAX {
        return Err(precondition_failed(format!("the limit of {USERS_MAX} users is reached")).into());
    }
    let (mut records, mut password_hash) = (Vec::new(), None);
    match password {
        PasswordChange::Unchanged => password_hash = current.and_then(|user| user.password_hash.clone()),
        PasswordChange::Remove => records.extend(credential_removals(image, name)),
        PasswordChange::Scram(passwords) => {
            for (hash, password) in passwords {
                let command = AlterUser {
                    name: name.clone(),
                    mechanism: hash.code(),
                    password: Some(password.clone()),
                };
                records.extend(command.decide(context)?.records);
            }
        }
        PasswordChange::Imported(algorithm, hash) => {
            records.extend(credential_removals(image, name));
            password_hash = Some((algorithm.clone(), hash.clone()));
        }
    }
    let attributes = UserAttributes { tags: tags.to_vec(), password_hash }.to_record(name);
    check_attributes(&attributes)?;
    records.push(attributes.into());
    if matches!(password, PasswordChange::Remove) {
        let after = checked_removal(context, name, &records)?;
        records.extend(user_removal::outliving_forwards(context, &after, name));
    }
    Ok((records, if image.has_account(name) { Effect::Done } else { Effect::Created }))
}

/// Plans one commit, so that neither a crash nor another starting node can leave the user without its permissions.
pub(super) fn create_default(context: &mut CommandContext<'_>, user: &DefaultUser) -> Planned {
    let image = context.image;
    if !user.is_needed(image, context.config) {
        return Ok((Vec::new(), Effect::Done));
    }
    let (mut records, effect) = put(context, &user.name, &user.password, &user.tags)?;
    if image.messaging().vhost(&user.vhost).is_none() {
        records.extend(vhosts::put(image, &user.vhost, &VhostAttributes::default())?.0);
    }
    let permissions = Permissions::new(&user.patterns).map_err(precondition_failed)?;
    records.push(permissions.to_record(&user.vhost, &user.name).into());
    records.extend(global_parameters::set(context, DEFAULT_USER_CREATED, Some("true"))?.0);
    Ok((records, effect))
}

pub(super) fn delete(context: &mut CommandContext<'_>, name: &str) -> Planned {
    if !context.image.has_account(name) {
        return Err(not_found(name).into());
    }
    let mut records =
        user_removal::records(context.image, name).map_err(|error| precondition_failed(error.message))?;
    let after = checked_removal(context, name, &records)?;
    records.extend(user_removal::released_forwards(context, &after, name)?);
    Ok((records, Effect::Done))
}

pub(super) fn put_permissions(
    image: &MetadataImage,
    vhost: &Vhost,
    user: &str,
    patterns: &[String; 3],
) -> Planned {
    if !image.has_account(user) {
        return Err(not_found(user).into());
    }
    let wanted = Permissions::new(patterns).map_err(precondition_failed)?.to_record(&vhost.name, user);
    let current = vhost.permissions.get(user).map(|current| current.to_record(&vhost.name, user));
    Ok(super::put(current.as_ref(), wanted))
}

pub(super) fn delete_permissions(vhost: &Vhost, user: &str) -> Planned {
    if !vhost.permissions.contains_key(user) {
        let reason = format!("user '{user}' has no permissions in vhost '{}'", vhost.name);
        return Err(ReplyCode::NotFound.because(reason).into());
    }
    let removal = MessagingRecord::RemovePermissions { vhost: vhost.name.to_string(), user: user.to_owned() };
    Ok((vec![removal.into()], Effect::Done))
}

pub(super) fn set_topic_permissions(
    image: &MetadataImage,
    vhost: &Vhost,
    user: &str,
    wanted: Option<&TopicPermissions>,
) -> Planned {
    let current = vhost.topic_permissions.get(user).map(|current| current.to_record(&vhost.name, user));
    let Some(wanted) = wanted else {
        if current.is_none() {
            let reason = format!("user '{user}' has no topic permissions in vhost '{}'", vhost.name);
            return Err(ReplyCode::NotFound.because(reason).into());
        }
        let (vhost, user) = (vhost.name.to_string(), user.to_owned());
        return Ok((vec![MessagingRecord::RemoveTopicPermissions { vhost, user }.into()], Effect::Done));
    };
    if user != OTHER_USERS && !image.has_account(user) && !vhost.permissions.contains_key(user) {
        return Err(not_found(user).into());
    }
    wanted.validate().map_err(precondition_failed)?;
    Ok(super::put(current.as_ref(), wanted.to_record(&vhost.name, user)))
}

fn not_found(name: &str) -> Exception {
    ReplyCode::NotFound.because(format!("user '{name}' not found"))
}

/// Checks that `records` may delete a user or its password, and returns the image after them.
fn checked_removal(
    context: &CommandContext<'_>,
    name: &str,
    records: &[Record],
) -> Result<MetadataImage, Rejection> {
    let after = applied(context.image, records)?;
    check_administrator_remains(context, &after, name).map_err(|error| precondition_failed(error.message))?;
    Ok(after)
}
