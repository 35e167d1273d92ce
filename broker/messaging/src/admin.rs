//! Changes virtual hosts, users, permissions and policies. The caller must have checked the user's role.
//!
//! Each function returns once the change is visible on every live node. Those that create or update an object return
//! whether they created it. Deleting a missing object fails with `NOT_FOUND`, and invalid input with
//! `PRECONDITION_FAILED`.

use std::rc::Rc;

use broker_model::metadata::messaging::policy::Policy;
use broker_model::metadata::messaging::vhost::VhostAttributes;
use wire::amqp::Exception;

use crate::Messaging;

type Result<T = ()> = std::result::Result<T, Exception>;

/// How a user authenticates after [`put_user`].
pub enum Password {
    /// As before.
    Unchanged,
    /// Not with a password.
    None,
    /// With this password, over every protocol.
    Plain(String),
    /// With the password of this RabbitMQ hash, given with the name of its algorithm.
    Hash(String, Vec<u8>),
}

/// Creates or updates a virtual host.
pub async fn put_vhost(
    _messaging: &Rc<Messaging>,
    _name: &str,
    _attributes: VhostAttributes,
) -> Result<bool> {
    todo!()
}

/// Deletes a virtual host with everything in it.
pub async fn delete_vhost(_messaging: &Rc<Messaging>, _name: &str) -> Result {
    todo!()
}

/// Creates or updates a user.
pub async fn put_user(
    _messaging: &Rc<Messaging>,
    _name: &str,
    _password: Password,
    _tags: Vec<String>,
) -> Result<bool> {
    todo!()
}

/// Deletes a user with all credentials and permissions.
pub async fn delete_user(_messaging: &Rc<Messaging>, _name: &str) -> Result {
    todo!()
}

/// Sets the `configure`, `write` and `read` patterns of a user in a virtual host.
pub async fn put_permissions(
    _messaging: &Rc<Messaging>,
    _vhost: &str,
    _user: &str,
    _patterns: [String; 3],
) -> Result<bool> {
    todo!()
}

/// Removes the access of a user to a virtual host.
pub async fn delete_permissions(_messaging: &Rc<Messaging>, _vhost: &str, _user: &str) -> Result {
    todo!()
}

/// Creates or replaces a policy.
pub async fn put_policy(_messaging: &Rc<Messaging>, _vhost: &str, _policy: Policy) -> Result<bool> {
    todo!()
}

/// Deletes a policy.
pub async fn delete_policy(_messaging: &Rc<Messaging>, _vhost: &str, _name: &str) -> Result {
    todo!()
}
