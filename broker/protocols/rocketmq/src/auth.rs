//! Authenticates the requests of a connection.
//!
//! The protocol has no login. With `rocketmq.credentials.file`, every request has the fields `AccessKey` and
//! `Signature`, and the first valid one fixes the connection's user. Without the file, those fields are ignored, and the
//! client is anonymous unless it has a TLS certificate.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use broker_metadata::access::audit::{self, Subject};
use broker_metadata::session::{Principal, Session};
use broker_metadata::view::Operation;
use broker_metrics::CloseReason;
use broker_security::auth::access_keys::{AccessKeys, SecretKey};
use broker_server::net::connection::Connection;
use broker_server::net::handshake::report_rejection;
use broker_server::net::revocation;
use broker_server::peer::Login;
use wire_rocketmq::{Command, names, request_code, response_code};

use crate::outcome::{Failure, Outcome};

const ACCESS_KEY: &str = "AccessKey";
const SIGNATURE: &str = "Signature";
/// A field of queries that Java clients up to 4.9.3 do not sign.
const UNIQUE_KEY_QUERY: &str = "_UNIQUE_KEY_QUERY";

/// The authentication state of one connection.
pub(crate) struct Credentials {
    is_logged_in: Cell<bool>,
    /// The secret of the latest valid request. As with a password, changing it does not affect open connections.
    secret: RefCell<Option<Rc<SecretKey>>>,
}

impl Credentials {
    /// Logs the client in at once unless it must sign, because the Java client keeps silent connections open.
    pub(crate) fn new(connection: &Connection) -> Self {
        let credentials = Self { is_logged_in: Cell::new(false), secret: RefCell::new(None) };
        if connection.context.security_for(connection.peer()).access_keys.is_none() {
            // After a failure, each request tries again, and its response has the reason.
            let _ = credentials.log_in(connection, Login::External);
        }
        credentials
    }

    /// Returns whether the client has authenticated, so that its principal is final.
    pub(crate) fn is_logged_in(&self) -> bool {
        self.is_logged_in.get()
    }

    /// Authenticates a request. Calls must not overlap.
    ///
    /// # Errors
    /// Fails with `NO_PERMISSION`. The caller must delay the response by `connection.failed.authentication.delay.ms`.
    pub(crate) async fn verify(&self, connection: &Connection, command: &Command) -> Outcome<()> {
        let (context, peer) = (&connection.context, connection.peer());
        let verified = match &context.security_for(peer).access_keys {
            Some(keys) => self.verify_signed(keys, connection, command).await,
            None if self.is_logged_in() => Ok(()),
            None => self.log_in(connection, Login::External),
        };
        let Err(reason) = verified else { return Ok(()) };
        report_rejection(context, peer, CloseReason::Authentication, reason);
        Err(Failure::new(response_code::NO_PERMISSION, format!("authentication failed: {reason}")))
    }

    async fn verify_signed(
        &self,
        keys: &AccessKeys,
        connection: &Connection,
        command: &Command,
    ) -> Result<(), &'static str> {
        let session = &connection.peer().session;
        let refuse = |user: &str, reason: &'static str| {
            // An unknown access key may be a secret in the wrong field.
            let name = if keys.contains(user) { user } else { "" };
            audit::refused(&session.borrow(), Subject::Connection, name, "a valid RocketMQ signature");
            reason
        };
        let Some(user) = command.fields.text(ACCESS_KEY).filter(|user| !user.is_empty()) else {
            let reason = if command.code != request_code::GET_ROUTEINFO_BY_TOPIC || self.is_logged_in() {
                "the request is not signed; give the client an access key and a secret key"
            } else if is_public_route(connection, command) {
                return Ok(());
            } else {
                "the request is not signed; give the client an access key and a secret key, or publish the route with \
                 `corelane acl allow ANONYMOUS describe --topic TOPIC`"
            };
            return Err(refuse("", reason));
        };
        if self.is_logged_in() && session.borrow().principal.user() != Some(user) {
            return Err(refuse(
                user,
                "the connection belongs to another access key; use one instance name for each",
            ));
        }
        let latest = self.secret.borrow().clone();
        if let Some(secret) = latest
            && is_signed(command, &secret).await
        {
            return Ok(());
        }
        let secret = Rc::new(keys.secret_of(user));
        if !is_signed(command, &secret).await {
            return Err(refuse(user, "unknown access key or wrong signature"));
        }
        if !self.is_logged_in() {
            let before = std::mem::replace(&mut session.borrow_mut().principal, Principal::User(user.into()));
            self.log_in(connection, Login::AccessKey)
                .inspect_err(|_| session.borrow_mut().principal = before)?;
            connection.context.shard.metrics.logins.add(1);
        }
        *self.secret.borrow_mut() = Some(secret);
        Ok(())
    }

    fn log_in(&self, connection: &Connection, login: Login) -> Result<(), &'static str> {
        revocation::admit(&connection.context, connection.peer(), login)?;
        connection.mark_authenticated();
        self.is_logged_in.set(true);
        Ok(())
    }
}

/// Returns whether a rule names the anonymous user for the topic of a route request. The pull consumer of the Go client
/// does not sign these requests.
fn is_public_route(connection: &Connection, command: &Command) -> bool {
    let Some(Ok(topic)) = command.fields.text("topic").map(names::stored_topic) else { return false };
    let image = connection.context.shard.image();
    let allows = |principal| {
        let session = Session { principal, ..connection.peer().session.borrow().clone() };
        image.view_for(&session).unaudited().authorize_topic(&topic, Operation::Describe).is_ok()
    };
    // No user has this name, so only a default for all users allows it anything. That must not waive authentication.
    allows(Principal::Anonymous) && !allows(Principal::User("\0".into()))
}

async fn is_signed(command: &Command, secret: &SecretKey) -> bool {
    let signature = command.fields.text(SIGNATURE).unwrap_or_default();
    secret.verifies(&signed_parts(command, &[SIGNATURE]), signature).await
        || (command.code == request_code::QUERY_MESSAGE
            && secret.verifies(&signed_parts(command, &[SIGNATURE, UNIQUE_KEY_QUERY]), signature).await)
}

/// Returns the values of the fields in the order of their names, and then the body.
fn signed_parts<'a>(command: &'a Command, unsigned: &[&str]) -> Vec<&'a [u8]> {
    let mut fields: Vec<_> = command.fields.iter().filter(|(name, _)| !unsigned.contains(name)).collect();
    fields.sort_unstable();
    // In a signed binary header, the Java client writes the fields of sends and pulls twice, but signs them once.
    fields.dedup();
    fields.into_iter().map(|(_, value)| value.as_bytes()).chain([&command.body[..]]).collect()
}
