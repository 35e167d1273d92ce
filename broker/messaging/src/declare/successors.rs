//! Passes the forward of a deleted owner to another user that has declared the same queue or exchange (decision 0107).
//!
//! Credentials are often rotated by connecting as a new user and then deleting the old one. The new user would be the
//! owner if it had declared first. Successors are kept only in memory, because clients declare again after a restart.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use broker_controller::commands::messaging::{ChangeDefinitions, VhostChange};
use broker_metadata::access::{Authority, ForwardId, QueueOperation, VhostAction};
use broker_metadata::messaging::exchange::Exchange;
use broker_metadata::messaging::queue::QueueDefinition;
use broker_metadata::messaging::vhost::Permission;
use reactor::{Priority, SchedulingGroup};
use wire::kafka::{Str, Uuid};

use crate::auth::{Client, User};
use crate::limits::{FORWARD_CHECK_PAUSE, FORWARD_SUCCESSORS_MAX};
use crate::{Messaging, Topology, changes};

/// The users that have declared the forward of another user through this shard.
#[derive(Default)]
pub(crate) struct Successors {
    by_forward_and_user: RefCell<BTreeMap<(ForwardId, String), Rc<Successor>>>,
    is_watching: Cell<bool>,
    /// The image version under which no successor had anything to inherit.
    checked_version: Cell<Option<u64>>,
}

struct Successor {
    forward: ForwardId,
    declared: Declared,
    user: User,
    authority: Authority,
}

/// Distinguishes a definition from a later one with the same name, to which the successor has not agreed.
#[derive(PartialEq, Eq)]
enum Declared {
    Queue(Uuid),
    Exchange { alternate: Option<Str>, delay_queue: Option<Uuid> },
}

/// Records that a client has declared an existing queue.
pub(super) async fn add_for_queue(messaging: &Rc<Messaging>, client: &Client, queue: &QueueDefinition) {
    if let Some(forward) = ForwardId::of_arguments(&queue.vhost, &queue.name, &queue.arguments)
        && client.allows(messaging, VhostAction::Queue(QueueOperation::Create, &queue.name))
    {
        Box::pin(add(messaging, client, forward)).await;
    }
}

/// Records that a client has declared an existing exchange.
pub(super) async fn add_for_exchange(messaging: &Rc<Messaging>, client: &Client, exchange: &Exchange) {
    if (exchange.alternate.is_some() || exchange.delay_queue.is_some())
        && client.allows(messaging, VhostAction::Exchange(Permission::Configure, &exchange.name))
    {
        let forward =
            ForwardId::Exchange { vhost: client.vhost.to_string(), name: exchange.name.to_string() };
        Box::pin(add(messaging, client, forward)).await;
    }
}

async fn add(messaging: &Rc<Messaging>, client: &Client, forward: ForwardId) {
    let Some(successor) = Successor::new(messaging, client, forward) else { return };
    successor.inherit(messaging).await;
    let state = &messaging.successors;
    let mut entries = state.by_forward_and_user.borrow_mut();
    if entries.len() < FORWARD_SUCCESSORS_MAX {
        entries.insert((successor.forward.clone(), successor.authority.user.clone()), Rc::new(successor));
    }
    if !state.is_watching.replace(true) {
        let task = watch(Rc::clone(messaging));
        reactor::spawn_in_group(SchedulingGroup::SYSTEM, Priority::Background, "forwards", task).detach();
    }
}

/// Checks the successors after changes to the metadata, for as long as there are any.
async fn watch(messaging: Rc<Messaging>) {
    let state = &messaging.successors;
    let entries = &state.by_forward_and_user;
    while !entries.borrow().is_empty() {
        let version = Some(messaging.context.shard.image_version());
        if state.checked_version.replace(version) == version {
            let _ = reactor::timeout(FORWARD_CHECK_PAUSE, messaging.topology_changed()).await;
            continue;
        }
        let keys: Vec<_> = entries.borrow().keys().cloned().collect();
        for key in keys {
            let current =
                entries.borrow().get(&key).filter(|it| it.is_current(&messaging.topology())).cloned();
            if let Some(successor) = current {
                successor.inherit(&messaging).await;
            } else {
                entries.borrow_mut().remove(&key);
            }
            reactor::yield_if_needed().await;
        }
        reactor::sleep(FORWARD_CHECK_PAUSE).await;
    }
    state.is_watching.set(false);
}

impl Successor {
    fn new(messaging: &Messaging, client: &Client, forward: ForwardId) -> Option<Self> {
        // An administrator who imports exported definitions does not vouch for each of them.
        // Scopes are checked only when a forward is set up, so they cannot take one over.
        client.connection.filter(|_| !client.user.has_scopes())?;
        let (topology, user) = (messaging.topology(), client.user.clone());
        let authority = Authority::of(&topology.image, &messaging.context.config, &user.session, None);
        let successor = Self { declared: Declared::of(&topology, &forward)?, forward, user, authority };
        successor.is_current(&topology).then_some(successor)
    }

    /// Returns whether the user and the definition still exist, and another user is the owner.
    fn is_current(&self, topology: &Topology) -> bool {
        topology
            .image
            .forward_owner(&self.forward)
            .is_some_and(|owner| owner.has_password && owner.user != self.authority.user)
            && !topology.image.is_deleted(&self.authority)
            && Declared::of(topology, &self.forward).as_ref() == Some(&self.declared)
    }

    /// Takes over the forward if its owner is deleted, and this user has the permissions.
    async fn inherit(&self, messaging: &Rc<Messaging>) {
        let (image, admins) = (messaging.context.shard.image(), &messaging.context.config.administrators);
        if image.forward_owner(&self.forward).is_some_and(|owner| image.is_deleted(owner))
            && image.check_forward(admins, &self.forward, &self.authority).is_ok()
            && let Some(vhost) = self.forward.vhost()
        {
            let change =
                ChangeDefinitions::InVhost(vhost.into(), VhostChange::InheritForward(self.forward.clone()));
            if changes::commit(messaging, Some(&self.user), change).await.is_err() {
                messaging.successors.checked_version.set(None);
            }
        }
    }
}

impl Declared {
    fn of(topology: &Topology, forward: &ForwardId) -> Option<Self> {
        match forward {
            ForwardId::Queue { vhost, name } => Some(Self::Queue(topology.queue(vhost, name)?.id)),
            ForwardId::Exchange { vhost, name } => {
                let exchange = topology.exchange(vhost, name)?;
                let delay_queue = exchange.delay_queue.as_ref().map(|queue| queue.id);
                Some(Self::Exchange { alternate: exchange.alternate.clone(), delay_queue })
            }
            _ => None,
        }
    }
}
