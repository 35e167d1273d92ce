//! Changes virtual hosts, users, permissions and policies on behalf of `caller`, whom the audit log names. The role
//! of that user must have been checked.
//!
//! Each function returns once the change is visible on every live node. A `put_` function returns
//! whether it created its object. Deleting a missing object fails with `NOT_FOUND`, and invalid input with
//! `PRECONDITION_FAILED`.

use std::rc::Rc;

use broker_controller::commands::alter_user::SaltedPassword;
use broker_controller::commands::messaging::{
    ChangeDefinitions, DefaultUser, Effect, PasswordChange, VhostChange,
};
use broker_metadata::messaging::policy::Policy;
use broker_metadata::messaging::topic_permissions::TopicPermissions;
use broker_metadata::messaging::vhost::VhostAttributes;
use wire::amqp::{Exception, ReplyCode};
use wire::scram::{Hash, ITERATIONS_MIN, SALT_BYTES, to_alphanumeric};

use crate::auth::{self, User};
use crate::{Messaging, changes};

type Result<T = ()> = std::result::Result<T, Exception>;

/// How a user authenticates after [`put_user`].
pub enum Password {
    /// As before.
    Unchanged,
    /// Not with a password.
    None,
    /// With this password, over every protocol. An empty one is like [`Self::None`].
    Plain(String),
    /// With the password of this RabbitMQ hash, given with the name of its algorithm.
    Hash(String, Vec<u8>),
}

/// Creates or updates a virtual host.
pub async fn put_vhost(
    messaging: &Rc<Messaging>,
    caller: &User,
    name: &str,
    attributes: VhostAttributes,
) -> Result<bool> {
    commit(messaging, caller, ChangeDefinitions::PutVhost(name.into(), attributes)).await
}

/// Deletes a virtual host with everything in it.
pub async fn delete_vhost(messaging: &Rc<Messaging>, caller: &User, name: &str) -> Result {
    commit_in(messaging, caller, name, VhostChange::Delete).await.map(drop)
}

/// Creates or updates a user.
pub async fn put_user(
    messaging: &Rc<Messaging>,
    caller: &User,
    name: &str,
    password: Password,
    tags: Vec<String>,
) -> Result<bool> {
    let password = match password {
        Password::Unchanged => PasswordChange::Unchanged,
        Password::Plain(password) if !password.is_empty() => {
            salt_password(messaging, password).await.map_err(|error| hashing_failed(&error))?
        }
        Password::Hash(algorithm, hash) if !hash.is_empty() => PasswordChange::Imported(algorithm, hash),
        Password::None | Password::Plain(_) | Password::Hash(..) => PasswordChange::Remove,
    };
    commit(messaging, caller, ChangeDefinitions::PutUser(name.into(), password, tags)).await
}

/// Deletes a user with all credentials and permissions.
pub async fn delete_user(messaging: &Rc<Messaging>, caller: &User, name: &str) -> Result {
    commit(messaging, caller, ChangeDefinitions::DeleteUser(name.into())).await.map(drop)
}

/// Sets the `configure`, `write` and `read` patterns of a user in a virtual host.
pub async fn put_permissions(
    messaging: &Rc<Messaging>,
    caller: &User,
    vhost: &str,
    user: &str,
    patterns: [String; 3],
) -> Result<bool> {
    commit_in(messaging, caller, vhost, VhostChange::PutPermissions(user.into(), patterns)).await
}

/// Removes the access of a user to a virtual host.
pub async fn delete_permissions(messaging: &Rc<Messaging>, caller: &User, vhost: &str, user: &str) -> Result {
    commit_in(messaging, caller, vhost, VhostChange::DeletePermissions(user.into())).await.map(drop)
}

/// Sets the MQTT topic permissions of a user, or removes them. Returns whether the user had none before.
pub async fn set_topic_permissions(
    messaging: &Rc<Messaging>,
    caller: &User,
    vhost: &str,
    user: &str,
    topics: Option<TopicPermissions>,
) -> Result<bool> {
    commit_in(messaging, caller, vhost, VhostChange::SetTopicPermissions(user.into(), topics)).await
}

/// Creates or replaces a policy.
pub async fn put_policy(
    messaging: &Rc<Messaging>,
    caller: &User,
    vhost: &str,
    policy: Policy,
) -> Result<bool> {
    commit_in(messaging, caller, vhost, VhostChange::PutPolicy(policy)).await
}

/// Deletes a policy.
pub async fn delete_policy(messaging: &Rc<Messaging>, caller: &User, vhost: &str, name: &str) -> Result {
    commit_in(messaging, caller, vhost, VhostChange::DeletePolicy(name.into())).await.map(drop)
}

/// Sets the name that the management API reports for the cluster.
pub async fn set_cluster_name(messaging: &Rc<Messaging>, caller: &User, name: &str) -> Result {
    commit(messaging, caller, ChangeDefinitions::SetClusterName(name.into())).await.map(drop)
}

/// Sets a global parameter to a JSON text, or deletes it. Returns whether it was created.
pub async fn set_global_parameter(
    messaging: &Rc<Messaging>,
    caller: &User,
    name: &str,
    value: Option<String>,
) -> Result<bool> {
    commit(messaging, caller, ChangeDefinitions::SetGlobalParameter(name.into(), value)).await
}

/// Creates the user that `amqp.default.user.name` names, if this is the cluster's first start. Returns whether it did.
///
/// The user gets no SCRAM credentials, because a Kafka listener would accept them regardless of `amqp.loopback.users`.
pub async fn create_default_user(messaging: &Rc<Messaging>) -> Result<bool> {
    let config = &messaging.context.config;
    let amqp = &config.amqp;
    let (Some(name), Some(password)) = (&amqp.default_user, &amqp.default_password) else { return Ok(false) };
    let (algorithm, hash) = auth::rabbitmq_hash(&password.0).map_err(|error| hashing_failed(&error))?;
    let user = DefaultUser {
        name: name.as_str().into(),
        password: PasswordChange::Imported(algorithm, hash),
        tags: amqp.default_tags.clone(),
        vhost: amqp.default_vhost.as_str().into(),
        patterns: [&amqp.default_configure, &amqp.default_write, &amqp.default_read].map(String::clone),
    };
    if !user.is_needed(&messaging.topology().image, config) {
        return Ok(false);
    }
    commit(messaging, &User::broker(), ChangeDefinitions::CreateDefaultUser(Box::new(user))).await
}

fn hashing_failed(error: &std::io::Error) -> Exception {
    ReplyCode::InternalError.because(format!("failed to hash the password: {error}"))
}

async fn commit(messaging: &Rc<Messaging>, caller: &User, change: ChangeDefinitions) -> Result<bool> {
    Ok(changes::commit(messaging, Some(caller), change).await? == Effect::Created)
}

async fn commit_in(
    messaging: &Rc<Messaging>,
    caller: &User,
    vhost: &str,
    change: VhostChange,
) -> Result<bool> {
    commit(messaging, caller, ChangeDefinitions::InVhost(vhost.into(), change)).await
}

/// Salts a password for every SCRAM mechanism, off the reactor thread.
async fn salt_password(messaging: &Messaging, password: String) -> std::io::Result<PasswordChange> {
    let salt = to_alphanumeric(&reactor::blocking::random_bytes::<SALT_BYTES>()?);
    let salt_for = move |hash: Hash| {
        let salted = hash.salt_password(&password, salt.as_bytes(), ITERATIONS_MIN).into();
        (hash, SaltedPassword { salt: salt.clone().into(), iterations: ITERATIONS_MIN.get() as i32, salted })
    };
    messaging.context.crypto_pool.run(move || PasswordChange::Scram(Hash::ALL.map(salt_for).into())).await
}
