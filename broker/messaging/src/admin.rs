//! Changes virtual hosts, users, permissions and policies. The caller must have checked the user's role.
//!
//! Each function returns once the change is visible on every live node. A `put_` function returns
//! whether it created its object. Deleting a missing object fails with `NOT_FOUND`, and invalid input with
//! `PRECONDITION_FAILED`.

use std::rc::Rc;

use broker_controller::commands::alter_user::SaltedPassword;
use broker_controller::commands::messaging::{ChangeDefinitions, Effect, PasswordChange, VhostChange};
use broker_metadata::messaging::policy::Policy;
use broker_metadata::messaging::topic_permissions::TopicPermissions;
use broker_metadata::messaging::vhost::VhostAttributes;
use wire::amqp::{Exception, ReplyCode};
use wire::scram::{Hash, ITERATIONS_MIN, SALT_BYTES, to_alphanumeric};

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
pub async fn put_vhost(messaging: &Rc<Messaging>, name: &str, attributes: VhostAttributes) -> Result<bool> {
    commit(messaging, ChangeDefinitions::PutVhost(name.into(), attributes)).await
}

/// Deletes a virtual host with everything in it.
pub async fn delete_vhost(messaging: &Rc<Messaging>, name: &str) -> Result {
    commit_in(messaging, name, VhostChange::Delete).await.map(drop)
}

/// Creates or updates a user.
pub async fn put_user(
    messaging: &Rc<Messaging>,
    name: &str,
    password: Password,
    tags: Vec<String>,
) -> Result<bool> {
    let password = match password {
        Password::Unchanged => PasswordChange::Unchanged,
        Password::Plain(password) if !password.is_empty() => {
            salt_password(messaging, password).await.map_err(|error| {
                ReplyCode::InternalError.because(format!("failed to hash the password: {error}"))
            })?
        }
        Password::Hash(algorithm, hash) if !hash.is_empty() => PasswordChange::Imported(algorithm, hash),
        Password::None | Password::Plain(_) | Password::Hash(..) => PasswordChange::Remove,
    };
    commit(messaging, ChangeDefinitions::PutUser(name.into(), password, tags)).await
}

/// Deletes a user with all credentials and permissions.
pub async fn delete_user(messaging: &Rc<Messaging>, name: &str) -> Result {
    commit(messaging, ChangeDefinitions::DeleteUser(name.into())).await.map(drop)
}

/// Sets the `configure`, `write` and `read` patterns of a user in a virtual host.
pub async fn put_permissions(
    messaging: &Rc<Messaging>,
    vhost: &str,
    user: &str,
    patterns: [String; 3],
) -> Result<bool> {
    commit_in(messaging, vhost, VhostChange::PutPermissions(user.into(), patterns)).await
}

/// Removes the access of a user to a virtual host.
pub async fn delete_permissions(messaging: &Rc<Messaging>, vhost: &str, user: &str) -> Result {
    commit_in(messaging, vhost, VhostChange::DeletePermissions(user.into())).await.map(drop)
}

/// Sets the MQTT topic permissions of a user, or removes them. Returns whether the user had none before.
pub async fn set_topic_permissions(
    messaging: &Rc<Messaging>,
    vhost: &str,
    user: &str,
    topics: Option<TopicPermissions>,
) -> Result<bool> {
    commit_in(messaging, vhost, VhostChange::SetTopicPermissions(user.into(), topics)).await
}

/// Creates or replaces a policy.
pub async fn put_policy(messaging: &Rc<Messaging>, vhost: &str, policy: Policy) -> Result<bool> {
    commit_in(messaging, vhost, VhostChange::PutPolicy(policy)).await
}

/// Deletes a policy.
pub async fn delete_policy(messaging: &Rc<Messaging>, vhost: &str, name: &str) -> Result {
    commit_in(messaging, vhost, VhostChange::DeletePolicy(name.into())).await.map(drop)
}

/// Sets the name that the management API reports for the cluster.
pub async fn set_cluster_name(messaging: &Rc<Messaging>, name: &str) -> Result {
    commit(messaging, ChangeDefinitions::SetClusterName(name.into())).await.map(drop)
}

async fn commit(messaging: &Rc<Messaging>, change: ChangeDefinitions) -> Result<bool> {
    Ok(changes::commit(messaging, None, change).await? == Effect::Created)
}

async fn commit_in(messaging: &Rc<Messaging>, vhost: &str, change: VhostChange) -> Result<bool> {
    commit(messaging, ChangeDefinitions::InVhost(vhost.into(), change)).await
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
