//! Decides which queues and exchanges Corelane's own tools show to a user.
//!
//! A user with a management tag sees a whole virtual host, as in RabbitMQ. Any other user sees the objects that it may
//! use. The decisions are not audited.

use super::action::{Action, Actor, QueueOperation, Role, VhostAction};
use super::evaluator::Evaluator;
use super::reason::Allowed;
use crate::image::MetadataImage;
use crate::messaging::jms;
use crate::messaging::vhost::Permission;
use crate::records::acl::Access;

impl MetadataImage {
    /// Returns whether the actor's tags let it list all objects of a virtual host.
    pub fn shows_whole_vhost(&self, actor: Actor<'_>, vhost: &str) -> bool {
        self.allows(actor, Action::Manage(Role::Management))
            && (self.allows(actor, Action::Manage(Role::Administrator))
                || self.allows(actor, Action::InVhost(vhost, VhostAction::Open)))
    }

    /// Returns whether the actor may see the name and the figures of a queue.
    pub fn shows_queue(&self, actor: Actor<'_>, vhost: &str, name: &str) -> bool {
        let allows = |action| self.allows(actor, Action::InVhost(vhost, action));
        if !allows(VhostAction::Administer(Access::Describe, name)) {
            return false;
        }
        let declaring = Action::InVhost(vhost, VhostAction::Queue(QueueOperation::Redeclare, name));
        let verdict = Evaluator::new(self, actor).decide(declaring);
        if matches!(verdict, Ok(Allowed::Grant(_))) || self.shows_whole_vhost(actor, vhost) {
            return true;
        }
        let is_stored = self.messaging().vhost(vhost).is_some_and(|vhost| vhost.queues.contains_key(name));
        if is_stored && (!name.starts_with("amq.") || jms::source_of(name).is_some()) {
            return verdict.is_ok() || allows(VhostAction::Queue(QueueOperation::Consume, name));
        }
        // Users often share a pattern for temporary and server-named queues, and rely on their names being secret.
        self.namespace(vhost).is_some_and(|it| self.is_namespace_admin(actor.session, &it.prefix))
    }

    /// Returns whether the actor may see an exchange.
    pub fn shows_exchange(&self, actor: Actor<'_>, vhost: &str, name: &str) -> bool {
        let uses = [
            VhostAction::Exchange(Permission::Read, name),
            VhostAction::Exchange(Permission::Write, name),
            VhostAction::RedeclareExchange(name),
        ];
        self.shows_whole_vhost(actor, vhost)
            || uses.into_iter().any(|action| self.allows(actor, Action::InVhost(vhost, action)))
    }
}
