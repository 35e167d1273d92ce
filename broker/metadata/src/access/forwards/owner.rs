//! Records who sets up a forward, and later checks permissions as that user.

use broker_config::BrokerConfig;
use broker_config::amqp::{Administrators, GUEST};
use broker_config::listener::Service;

use super::unowned;
use crate::access::{Action, Actor, Denial, Role, VhostAction};
use crate::image::MetadataImage;
use crate::records::access::{Authority, ForwardId};
use crate::records::acl::{Access, CLUSTER, Resource};
use crate::session::Session;

/// The owner of a forward, with the privileges that it has in one image. Each check fails with the first permission
/// that the owner lacks.
#[derive(Debug, Clone)]
pub struct Owner<'a> {
    pub(super) image: &'a MetadataImage,
    pub(super) admins: &'a Administrators,
    pub(super) forward: &'a ForwardId,
    session: Session,
    is_superuser: bool,
    /// See [`Authority::is_unowned`].
    pub(super) is_unowned: bool,
}

impl Authority {
    /// Returns the identity to record for a forward that the client of `session` sets up for `user`, or for itself.
    pub fn of(image: &MetadataImage, config: &BrokerConfig, session: &Session, user: Option<&str>) -> Self {
        let caller = session.principal.user();
        let Some(user) = user.or(caller) else { return Self::default() };
        // Scopes are not stored, so they can be checked only while the forward is set up.
        let is_unowned = session.scopes.is_some() && caller == Some(user);
        let has_password = !is_unowned && image.has_password(user);
        // Without an authorizer every user has `Alter`, but only Kafka clients can use it.
        let is_kafka = config
            .listeners
            .get(session.listener.0)
            .is_some_and(|it| it.protocol.service() == Service::Kafka);
        let is_guest =
            user == GUEST && !has_password && config.administrators.guest_disabled_reason.is_none();
        Self {
            user: user.to_owned(),
            host: session.address.ip().to_canonical().to_string(),
            acts_as_operator: is_guest || (is_kafka && caller == Some(user)),
            has_password,
            is_unowned,
        }
    }
}

impl<'a> Owner<'a> {
    /// Looks up the privileges of a user for one forward.
    ///
    /// # Errors
    /// Fails if the user is disabled. Unless the forward is unowned, it also fails if the user is deleted, or has no
    /// access to the virtual host of the forward.
    pub fn new(
        image: &'a MetadataImage,
        admins: &'a Administrators,
        forward: &'a ForwardId,
        authority: &Authority,
    ) -> Result<Self, Denial> {
        let (name, is_unowned) = (authority.user.as_str(), authority.is_unowned);
        if !is_unowned && image.is_deleted(authority) {
            return Err(Denial {
                missing: Action::Login.to_string(),
                rule: format!("user '{name}' is deleted"),
            });
        }
        let session = authority.session();
        let allows = |action| image.allows(Actor::of(&session), action);
        // The tag lets its holder import any definitions, which do not include rules.
        let is_superuser = is_unowned
            || admins.names.contains(name)
            || (authority.acts_as_operator
                && allows(Action::Kafka(Access::Alter, Resource::Cluster, CLUSTER)))
            || (!matches!(forward, ForwardId::Rule { .. }) && allows(Action::Manage(Role::Administrator)));
        let owner = Self { image, admins, forward, session, is_superuser, is_unowned };
        owner.check(Action::Login)?;
        owner.check_in_vhost(VhostAction::Open)?;
        Ok(owner)
    }

    /// Restricts the owner to the scopes of the client that is setting up the forward, if that client has any.
    pub(super) fn with_scopes_of(self, client: &Session) -> Self {
        if client.scopes.is_none() {
            return self;
        }
        let is_superuser = self.image.allows(Actor::of(client), Action::Manage(Role::Administrator));
        Self { session: client.clone(), is_superuser, ..self }
    }

    /// Checks that the scopes of a client cover whatever its policy may come to match, because they are not stored.
    pub(super) fn check_later_matches(&self) -> Result<(), Denial> {
        match (self.forward, &self.session.scopes) {
            (ForwardId::Policy { vhost, .. }, Some(scopes))
                if !self.is_superuser
                    && !["read", "write"].iter().all(|it| scopes.current().allows_all(it, vhost)) =>
            {
                Err(Denial {
                    missing: "read and write on the whole virtual host".to_owned(),
                    rule: "the policy of a token also forwards the messages of later queues".to_owned(),
                })
            }
            _ => Ok(()),
        }
    }

    /// Checks an action in the virtual host of the forward, if it has one.
    pub fn check_in_vhost(&self, action: VhostAction<'_>) -> Result<(), Denial> {
        self.forward.vhost().map_or(Ok(()), |vhost| self.check(Action::InVhost(vhost, action)))
    }

    pub(super) fn check(&self, action: Action<'_>) -> Result<(), Denial> {
        // Only a token sets up an unowned binding. Its scopes have covered the key, which cannot change.
        let is_own_key = matches!(
            (self.forward, action),
            (ForwardId::Binding(_), Action::InVhost(_, VhostAction::MqttReadAll(_)))
        );
        if self.is_unowned && !is_own_key {
            unowned::check_confined(self.image, action)?;
        }
        self.image
            .check(Actor { session: &self.session, is_superuser: self.is_superuser, client_id: None }, action)
    }
}
