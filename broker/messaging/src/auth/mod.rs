//! Authenticates clients, and asks [`broker_metadata::access`] what they may do.
//!
//! Users are shared with Kafka clients. A password is checked against the user's SCRAM credential or, if there is
//! none, against a hash imported from RabbitMQ.

mod client;
mod password;
mod subscriptions;
mod token;

use std::net::SocketAddr;
use std::rc::Rc;

pub use broker_config::amqp::GUEST;
use broker_config::listener::Service;
pub use broker_metadata::access::Role;
use broker_metadata::access::{Action, Actor, Incarnation};
use broker_metadata::image::MetadataImage;
use broker_metadata::scopes::SharedScopes;
use broker_metadata::session::{Principal, Session};
use broker_metadata::users::Generation;
use broker_metrics::CloseReason;
use broker_security::auth::plain;
use broker_server::net::handshake::report_rejection;
use broker_server::peer::Peer;
use reactor::Instant;
use reactor::resource::ClientKey;
use tracing::info;
use wire::kafka::Str;

pub use self::client::{Client, SERVER_NAMED};
pub(crate) use self::password::{PasswordCache, rabbitmq_hash};
use self::token::Token;
pub use self::token::is_token;
use crate::Messaging;

/// An authenticated user.
#[derive(Debug, Clone)]
pub struct User {
    /// The user name.
    pub name: Str,
    /// The session against which Kafka ACLs and quotas are checked.
    pub session: Session,
    /// The key to which the user's memory and CPU time are charged.
    pub key: ClientKey,
    /// Whether the user has every tag and permission without any record: the development user `guest`, a user in
    /// `super.users`, or the bootstrap user.
    pub is_superuser: bool,
    /// The incarnation of the name at the login. It is not known for Kafka clients and absent ones.
    pub incarnation: Incarnation,
    /// When the token with which the user has logged in expires. A refresh changes only the [`Client`].
    expires_at: Option<Instant>,
    method: Method,
}

/// How a user was authenticated.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Method {
    Password,
    Certificate,
    Token,
    /// By the certificate or token of the device with this name.
    Device(Str),
    /// As `anonymous.login.user`, without any password.
    Anonymous,
    /// By a Kafka listener.
    Kafka,
    /// As the development user, which is not stored.
    Guest,
}

/// Verifies a password, and on success sets the principal of an AMQP connection. A failure is counted and logged, and
/// is reported only after `connection.failed.authentication.delay.ms`.
///
/// If the password [is a token](is_token), that token names the user, and `name` is ignored.
pub async fn authenticate(messaging: &Messaging, peer: &Peer, name: &str, password: &[u8]) -> Option<User> {
    let outcome = if is_token(messaging, peer, password) {
        Box::pin(Token::verify(messaging, peer, password)).await.and_then(|token| {
            let mut user = User::new(messaging, peer, &token.user, Method::Token)?;
            user.session.scopes = token.scopes.map(SharedScopes::new);
            Ok(User { expires_at: Some(token.expires_at), ..user })
        })
    } else {
        verify(messaging, name, password).await.and_then(|method| User::new(messaging, peer, name, method))
    };
    finish_login(messaging, peer, outcome).await
}

/// Returns whether the listener of a connection has an `anonymous.login.user`.
pub fn has_anonymous_user(messaging: &Messaging, peer: &Peer) -> bool {
    messaging.context.security_for(peer).logins.anonymous.is_some()
}

/// Returns whether the `anonymous.login.user` of a connection's listener is `guest` or a loopback user. Such a login is
/// protected by where the client is, so a foreign web page must not use it.
pub fn is_anonymous_user_local(messaging: &Messaging, peer: &Peer) -> bool {
    let context = &messaging.context;
    let anonymous = context.security_for(peer).logins.anonymous.as_ref();
    anonymous.is_some_and(|(name, _)| name == GUEST || context.config.amqp.is_loopback_user(name, false))
}

/// Like [`authenticate`], for a client without credentials, which logs in as `anonymous.login.user`.
pub async fn authenticate_anonymous(messaging: &Messaging, peer: &Peer) -> Option<User> {
    let outcome = match &messaging.context.security_for(peer).logins.anonymous {
        None => {
            Err("the client sent no user name and password, and anonymous.login.user is not set".to_owned())
        }
        Some((name, Some(password))) => verify(messaging, name, password.0.as_bytes())
            .await
            .map_err(|reason| format!("anonymous.login.user or anonymous.login.password is wrong: {reason}"))
            .and_then(|method| User::new(messaging, peer, name, method)),
        Some((name, None)) => User::new(messaging, peer, name, Method::Anonymous),
    };
    finish_login(messaging, peer, outcome).await
}

/// Returns whether a user is stored, with or without a password.
pub fn user_exists(image: &MetadataImage, name: &str) -> bool {
    image.messaging().user(name).is_some() || image.has_password(name)
}

async fn finish_login(messaging: &Messaging, peer: &Peer, outcome: Result<User, String>) -> Option<User> {
    let context = &messaging.context;
    match outcome.and_then(|user| user.admit(messaging)) {
        Ok(user) => {
            // Each HTTP request has its own credentials, so it must not inherit the user of the previous one.
            if context.config.listeners[user.session.listener.0].protocol.service() != Service::Management {
                peer.session.borrow_mut().principal = user.session.principal.clone();
            }
            context.shard.metrics.logins.add(1);
            Some(user)
        }
        Err(reason) => {
            report_rejection(context, peer, CloseReason::Authentication, &reason);
            reactor::sleep(context.security_for(peer).failure_delay).await;
            None
        }
    }
}

/// Returns the user that the connection's TLS client certificate identifies, for the mechanism `EXTERNAL`.
/// A disabled user is returned too, so that its client does not become anonymous. [`Client::open`] refuses it.
pub fn certificate_user(messaging: &Messaging, peer: &Peer) -> Option<User> {
    let Principal::User(name) = peer.session.borrow().principal.clone() else { return None };
    User::new(messaging, peer, &name, Method::Certificate).ok()
}

/// Returns whether the development user `guest` can currently log in on this node.
pub fn is_guest_enabled(messaging: &Messaging) -> bool {
    guest_disabled_reason(messaging).is_none()
}

impl User {
    fn new(messaging: &Messaging, peer: &Peer, name: &str, method: Method) -> Result<Self, String> {
        let context = &messaging.context;
        if context.security_for(peer).logins.requires_token && method != Method::Token {
            return Err("the listener accepts only tokens; see amqp.jwt.required".to_owned());
        }
        let has_imported_hash = imported_hash(&messaging.topology().image, name).is_some();
        if context.config.amqp.is_loopback_user(name, has_imported_hash)
            && !peer.address().ip().to_canonical().is_loopback()
        {
            return Err(format!("the user {name} can connect only from loopback; see amqp.loopback.users"));
        }
        Ok(Self {
            name: name.into(),
            session: Session { principal: Principal::from_user_name(name)?, ..peer.session.borrow().clone() },
            key: context.client_keys.key_for(peer.address(), name),
            is_superuser: method == Method::Guest || context.config.administrators.names.contains(name),
            incarnation: messaging.topology().image.incarnation(name),
            expires_at: None,
            method,
        })
    }

    /// Turns the holder of a certificate or token into a device that acts as `device_user`, and keeps no rights under
    /// its own name. Other users are returned unchanged. A failure is counted and logged.
    pub fn into_device(self, messaging: &Messaging, peer: &Peer, device_user: &str) -> Option<Self> {
        if !matches!(self.method, Method::Certificate | Method::Token) {
            return Some(self);
        }
        let (key, expires_at) = (self.key, self.expires_at);
        let user = self
            .admit(messaging)
            .and_then(|holder| Self::new(messaging, peer, device_user, Method::Device(holder.name)))
            .and_then(|user| user.admit(messaging))
            .inspect_err(|reason| {
                report_rejection(&messaging.context, peer, CloseReason::Authentication, reason);
            })
            .ok()?;
        peer.session.borrow_mut().principal = user.session.principal.clone();
        // Each device keeps its own turn at memory and CPU time, also behind a shared address.
        Some(Self { key, expires_at, ..user })
    }

    /// Returns whether the user's permissions and tags come from the scopes of a token.
    pub fn has_scopes(&self) -> bool {
        self.session.scopes.is_some()
    }

    /// Returns the name in the certificate or token of a [device](Self::into_device).
    pub fn device(&self) -> Option<&str> {
        if let Method::Device(name) = &self.method { Some(name.as_str()) } else { None }
    }

    /// Returns the user of a Kafka connection, for one request.
    pub fn of_kafka_client(session: Session, key: ClientKey, is_superuser: bool) -> Self {
        let name = session.principal.user().unwrap_or_default().into();
        let incarnation = Incarnation::FIRST;
        Self { name, session, key, is_superuser, incarnation, expires_at: None, method: Method::Kafka }
    }

    /// Returns whether the user is the client of a Kafka connection, such as the CLI.
    pub fn is_kafka_client(&self) -> bool {
        self.method == Method::Kafka
    }

    /// Returns the broker itself, which imports the definitions at startup.
    pub fn broker() -> Self {
        Self::of_kafka_client(Session::INTERNAL, ClientKey::current(), true)
    }

    /// Returns a user that has authenticated earlier from `address`, possibly on another node, for publishing its will.
    pub fn of_absent_client(
        messaging: &Messaging,
        name: &str,
        address: SocketAddr,
        is_superuser: bool,
    ) -> Self {
        let session = Session { principal: Principal::User(name.into()), address, ..Session::INTERNAL };
        Self::of_kafka_client(session, messaging.context.client_keys.key_for(address, name), is_superuser)
    }

    /// Turns an [absent client](Self::of_absent_client) of a listener's device user into the device that it was.
    #[must_use]
    pub fn with_client_id(self, messaging: &Messaging, client_id: &str) -> Self {
        let mut listeners = messaging.context.listener_security.iter();
        let is_device = listeners.any(|it| it.mqtt.device_user.as_deref() == Some(self.name.as_str()));
        if is_device { Self { method: Method::Device(client_id.into()), ..self } } else { self }
    }

    /// Returns the user as the subject of an access decision.
    pub fn actor(&self) -> Actor<'_> {
        Actor { session: &self.session, is_superuser: self.is_superuser, client_id: None }
    }

    /// Returns whether the user currently has a role. Nothing is audited.
    pub fn has_role(&self, messaging: &Messaging, role: Role) -> bool {
        messaging.topology().image.allows(self.actor(), Action::Manage(role))
    }

    /// Like [`Self::has_role`], but audits a denial.
    #[must_use]
    pub fn authorize_role(&self, messaging: &Messaging, role: Role) -> bool {
        messaging.topology().image.authorize(self.actor(), Action::Manage(role)).is_ok()
    }

    /// Returns the reason that the user's client receives when it may not open a virtual host.
    pub fn vhost_denial(&self, vhost: &str) -> String {
        format!("access to vhost '{vhost}' refused for user '{}'", self.name)
    }

    /// Checks that an authenticated user may log in. The error is the reason for the log.
    fn admit(self, messaging: &Messaging) -> Result<Self, String> {
        let image = &messaging.topology().image;
        image.authorize(self.actor(), Action::Login).map_err(|_| disabled(&self.name))?;
        self.revocation(image).map_or(Ok(self), Err)
    }

    /// Returns why the login is no longer valid, if so. The development user counts as deleted once a real user has
    /// its name.
    fn revocation(&self, image: &MetadataImage) -> Option<String> {
        if !image.allows(self.actor(), Action::Login) {
            return Some(disabled(&self.name));
        }
        let is_deleted = match &self.method {
            Method::Password => {
                !image.has_password(&self.name) || self.incarnation < image.incarnation(&self.name)
            }
            Method::Anonymous if !user_exists(image, &self.name) => {
                return Some(format!("the anonymous.login.user '{}' does not exist", self.name));
            }
            Method::Guest => image.has_password(GUEST),
            Method::Device(name) if image.is_disabled(name) => return Some(disabled(name)),
            Method::Device(name) if user_exists(image, name) => {
                return Some(format!("device '{name}' is blocked because a user has its name"));
            }
            Method::Certificate | Method::Token | Method::Device(_) | Method::Anonymous | Method::Kafka => {
                false
            }
        };
        is_deleted.then(|| format!("user '{}' is deleted", self.name))
    }
}

/// Logs once for the node whether `guest` can log in, if any listener would accept it.
pub(crate) fn start(messaging: &Messaging) {
    let (config, shard) = (&messaging.context.config, &messaging.context.shard);
    if shard.index.index() != 0 || !config.listeners.iter().any(|it| it.protocol.service().has_vhosts()) {
        return;
    }
    if let Some(reason) = guest_disabled_reason(messaging) {
        info!(reason, "the development user guest is disabled");
    } else {
        info!(
            "guest/guest is an AMQP administrator, for development; set amqp.guest.enable=false to disable it"
        );
    }
}

/// Checks a password. The error is the reason for the log, which never contains the name of an unknown user because
/// that may be a password typed into the wrong field.
async fn verify(messaging: &Messaging, name: &str, password: &[u8]) -> Result<Method, String> {
    let context = &messaging.context;
    if name == GUEST && password == GUEST.as_bytes() && is_guest_enabled(messaging) {
        return Ok(Method::Guest);
    }
    let passwords = {
        let image = &messaging.topology().image;
        if image.users().credentials(name).next().is_none()
            && let Some((algorithm, hash)) = imported_hash(image, name)
            && password::matches_imported_hash(algorithm, hash, password)
        {
            return Ok(Method::Password);
        }
        // Hash the password even for an unknown user, so that all failures take the same time.
        image.users().passwords_or_decoy(name, None)
    };
    let verifying = messaging.passwords.verify(&passwords, password, |passwords, text| {
        let context = Rc::clone(context);
        async move { context.crypto_pool.run(move || plain::identify(&passwords, &text)).await }
    });
    let matched = verifying.await.map_err(|error| error.to_string())?;
    let matched = passwords.valid().find(|(generation, _)| Some(*generation) == matched);
    // The passwords may have changed in the meantime.
    let image = &messaging.topology().image;
    if let Some((generation, credential)) = matched
        && image.users().passwords(name).any(|now| now.valid().any(|(_, valid)| valid == credential))
    {
        context.shard.metrics.old_password_logins.add(u64::from(generation == Generation::Old));
        return Ok(Method::Password);
    }
    Err(match guest_disabled_reason(messaging) {
        Some(reason) if name == GUEST && !image.has_password(name) => {
            format!("the development user guest is disabled because {reason}; create a user")
        }
        _ if name == GUEST || image.has_password(name) => format!("invalid password for user {name}"),
        _ => "unknown user".to_owned(),
    })
}

fn guest_disabled_reason(messaging: &Messaging) -> Option<&'static str> {
    let exists = || messaging.topology().image.has_password(GUEST).then_some("a user named guest exists");
    messaging.context.config.administrators.guest_disabled_reason.or_else(exists)
}

fn disabled(name: &str) -> String {
    format!("user '{name}' is disabled")
}

fn imported_hash<'a>(image: &'a MetadataImage, name: &str) -> Option<&'a (String, Vec<u8>)> {
    image.messaging().user(name)?.password_hash.as_ref()
}
