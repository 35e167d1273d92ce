//! Keeps the container IDs of AMQP 1.0 connections unique in a virtual host, as JMS requires of client IDs.
//!
//! A shard records a claim before it asks all others, so at most one of two simultaneous claims succeeds. A shard that
//! does not respond counts as having no claims: a client must be able to reconnect when its node fails.

use std::rc::Rc;

use wire::kafka::Str;

use super::gather;
use crate::Messaging;

/// The exclusive use of a container ID, which ends when this is dropped.
pub struct ContainerClaim {
    messaging: Rc<Messaging>,
    vhost_and_id: (String, String),
}

/// Claims a container ID in a virtual host. Returns `None` if a connection to any node has claimed it.
pub async fn claim(messaging: &Rc<Messaging>, vhost: &Str, id: &str) -> Option<ContainerClaim> {
    let vhost_and_id = (vhost.to_string(), id.to_owned());
    if !messaging.stats.containers.borrow_mut().insert(vhost_and_id.clone()) {
        return None;
    }
    let claim = ContainerClaim { messaging: Rc::clone(messaging), vhost_and_id };
    let is_duplicate = gather::is_claimed_elsewhere(messaging, &claim.vhost_and_id).await;
    (!is_duplicate).then_some(claim)
}

impl Drop for ContainerClaim {
    fn drop(&mut self) {
        self.messaging.stats.containers.borrow_mut().remove(&self.vhost_and_id);
    }
}
