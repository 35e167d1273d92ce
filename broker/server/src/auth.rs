//! The server side of SASL authentication, without any protocol's framing.
//!
//! A protocol creates an [`Authenticator`], selects the mechanism that its client names, and passes each
//! client message to [`Authenticator::authenticate`]. Success sets the principal of the connection's session.
//! Authorization is separate: it is part of every lookup in the metadata image.

mod exchange;

use std::time::Duration;

use broker_metadata::session::Principal;
use broker_security::auth::listener_security::{EnabledMechanism, Mechanism};
use broker_security::auth::oauth::ValidToken;
use broker_security::limits::TOKEN_FRAME_BYTES_MAX;
use bytes::Bytes;
use reactor::Instant;

use crate::context::Context;
use crate::limits::{AUTH_FRAME_BYTES_MAX, AUTH_TIMEOUT, SESSION_EXPIRY_GRACE_PERIOD};
use crate::net::revocation;
use crate::peer::{Login, Peer};
pub use exchange::Failure;
use exchange::{Exchange, Step};

/// Validates a bare JWT with an OAUTHBEARER mechanism, for a protocol without SASL. The lifetime in the result is the
/// time for which the login is valid.
///
/// # Errors
/// Returns the reason for the log.
pub async fn verify_token(
    context: &Context,
    enabled: &EnabledMechanism,
    token: &[u8],
) -> Result<ValidToken, String> {
    let Mechanism::Bearer(validator, keys) = &enabled.mechanism else {
        return Err(format!("the mechanism {} does not accept tokens", enabled.name));
    };
    let message = [b"n,,\x01auth=Bearer ".as_slice(), token, b"\x01\x01".as_slice()].concat();
    let verdict = exchange::check_token(context, validator, keys, message.into()).await;
    let token = verdict.map_err(|error| error.to_string())??;
    Ok(ValidToken { lifetime: token.lifetime.min(enabled.lifetime.unwrap_or(Duration::MAX)), ..token })
}

/// A SASL authentication in progress.
pub struct Authenticator<'a> {
    context: &'a Context,
    peer: &'a Peer,
    previous: Option<SaslSession<'a>>,
    /// The selected mechanism and the state of its exchange. `None` until a mechanism is selected.
    chosen: Option<(&'a EnabledMechanism, Exchange<'a>)>,
}

/// A successful SASL authentication.
#[derive(Clone, Copy)]
pub struct SaslSession<'a> {
    enabled: &'a EnabledMechanism,
    expires_at: Option<Instant>,
}

impl SaslSession<'_> {
    /// Returns when the session expires, if it does.
    pub fn expires_at(&self) -> Option<Instant> {
        self.expires_at
    }

    /// Returns the time until which requests that started before the session expired are still served. `None`
    /// if the session never expires.
    pub fn serves_until(&self) -> Option<Instant> {
        self.expires_at.map(|expires_at| expires_at + SESSION_EXPIRY_GRACE_PERIOD)
    }

    /// Returns whether the session has expired, so that the client must re-authenticate before its next
    /// request.
    pub fn is_expired(&self) -> bool {
        self.expires_at.is_some_and(|expires_at| reactor::now() >= expires_at)
    }
}

impl<'a> Authenticator<'a> {
    /// Starts an authentication. `previous` is the current session if the client is re-authenticating, which
    /// it may do only as the same user and with the same mechanism (KIP-368).
    pub fn new(context: &'a Context, peer: &'a Peer, previous: Option<SaslSession<'a>>) -> Self {
        Self { context, peer, previous, chosen: None }
    }

    /// Returns the time that remains for this authentication. The protocol must close the connection after
    /// that.
    pub fn timeout(&self) -> Duration {
        if self.previous.is_some() {
            AUTH_TIMEOUT
        } else {
            AUTH_TIMEOUT.saturating_sub(self.peer.opened.elapsed())
        }
    }

    /// Waits for `connection.failed.authentication.delay.ms`. The protocol must do so before it reports a
    /// failure, to slow down password guessing.
    pub async fn delay_failure(&self) {
        reactor::sleep(self.context.security_for(self.peer).failure_delay).await;
    }

    /// Returns the mechanisms that the client may select.
    pub fn mechanisms(&self) -> &'a [EnabledMechanism] {
        match self.previous {
            Some(previous) => std::slice::from_ref(previous.enabled),
            None => &self.context.security_for(self.peer).mechanisms,
        }
    }

    /// Selects the mechanism called `name`. Fails if it is not one of [`Self::mechanisms`].
    pub fn select(&mut self, name: &str) -> Result<(), Failure> {
        let enabled = self.mechanisms().iter().find(|enabled| enabled.name == name).ok_or_else(|| {
            format!(
                "mechanism {name:.20} is not in sasl.enabled.mechanisms, or differs from the one used before \
                 on this connection"
            )
        })?;
        self.chosen = Some((enabled, Exchange::Initial(&enabled.mechanism)));
        Ok(())
    }

    /// Returns whether a mechanism is selected and expects a message.
    pub fn has_mechanism(&self) -> bool {
        self.chosen.is_some()
    }

    /// Returns why the client's token was rejected, if it has been notified. Such a client may disconnect
    /// without acknowledging the error.
    pub fn token_error(&self) -> Option<&str> {
        if let Some((_, Exchange::ErrorAck(reason))) = &self.chosen { Some(reason) } else { None }
    }

    /// Returns the size limit for the next frame, in bytes.
    pub fn frame_bytes_max(&self) -> usize {
        let is_token = matches!(self.chosen, Some((_, Exchange::Initial(Mechanism::Bearer(..)))));
        if is_token { TOKEN_FRAME_BYTES_MAX } else { AUTH_FRAME_BYTES_MAX }
    }

    /// Processes one message of the selected mechanism. Returns the bytes to send back, and the new session
    /// once authentication is complete.
    pub async fn authenticate(
        &mut self,
        message: Bytes,
    ) -> Result<(Bytes, Option<SaslSession<'a>>), Failure> {
        let (enabled, exchange) = self.chosen.take().ok_or("no SASL mechanism has been selected")?;
        let (step, response) = exchange.process(self.context, message).await?;
        match step {
            Step::Authenticated(user, lifetime) => {
                Ok((response, Some(self.complete(enabled, &user, lifetime)?)))
            }
            Step::Next(next) => {
                self.chosen = Some((enabled, next));
                Ok((response, None))
            }
        }
    }

    fn complete(
        &self,
        enabled: &'a EnabledMechanism,
        user: &str,
        lifetime: Option<Duration>,
    ) -> Result<SaslSession<'a>, Failure> {
        let (principal, mut session) = (Principal::from_user_name(user)?, self.peer.session.borrow_mut());
        if self.previous.is_some() && session.principal != principal {
            return Err("Cannot change principals during re-authentication".into());
        }
        session.principal = principal;
        drop(session);
        let login = match &enabled.mechanism {
            Mechanism::Plain(static_users) if static_users.check(user, "").is_some() => Login::External,
            Mechanism::Plain(_) | Mechanism::Scram(_) => Login::StoredPassword,
            Mechanism::Bearer(..) => Login::External,
        };
        revocation::admit(self.context, self.peer, login)
            .map_err(|reason| format!("Authentication failed: {reason}"))?;
        self.context.shard.metrics.logins.add(1);
        Ok(SaslSession {
            enabled,
            expires_at: lifetime
                .into_iter()
                .chain(enabled.lifetime)
                .min()
                .map(|lifetime| reactor::now() + lifetime),
        })
    }
}
