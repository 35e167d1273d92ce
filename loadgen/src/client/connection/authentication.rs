//! SASL authentication, and re-authentication before the session expires (KIP-43, KIP-152, KIP-368).
//!
//! The broker accepts no other requests during a SASL exchange, so new requests wait until it is complete.
//! Requests that are already in flight get their responses first.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use reactor::sync::Notify;
use reactor::{Priority, Task};
use wire::kafka::Str;
use wire::kafka::sasl_authenticate::SaslAuthenticateRequest;
use wire::kafka::sasl_handshake::SaslHandshakeRequest;

use super::super::error::{ClientError, describe_error_code};
use super::super::sasl::Credentials;
use super::Shared;
use crate::limits::{CONNECT_TIMEOUT, REAUTH_TIMEOUT, SASL_ROUND_TRIPS_MAX};

/// Fraction of the session lifetime after which the client re-authenticates, as in the Java client.
const REAUTH_LIFETIME_FRACTION: f64 = 0.85;
/// Maximum random delay, as a fraction of the lifetime, so that connections do not all re-authenticate at
/// once. The Java client uses the same value.
const REAUTH_JITTER_FRACTION: f64 = 0.1;

/// A barrier that keeps ordinary requests from interleaving with a SASL exchange.
#[derive(Default)]
pub(super) struct Session {
    reauthenticating: Cell<bool>,
    reauthenticated: Notify,
    /// Number of outstanding [`SendPermit`]s.
    permits: Cell<usize>,
    permit_released: Notify,
    reauth_task: RefCell<Option<Task<()>>>,
}

/// Permission to put one request into the outbox. Re-authentication waits until all permits are dropped.
pub(super) struct SendPermit<'s>(&'s Session);

impl Session {
    /// Waits until requests may be sent. Hold the returned permit until the request is in the outbox.
    pub(super) async fn acquire(&self) -> SendPermit<'_> {
        while self.reauthenticating.get() {
            self.reauthenticated.notified().await;
        }
        self.permits.set(self.permits.get() + 1);
        SendPermit(self)
    }

    /// Blocks new requests and waits until all permits are released.
    async fn block_requests(&self) {
        self.reauthenticating.set(true);
        while self.permits.get() > 0 {
            self.permit_released.notified().await;
        }
    }

    fn unblock_requests(&self) {
        self.reauthenticating.set(false);
        self.reauthenticated.notify_all();
    }

    /// Cancels re-authentication and wakes blocked requests. Called when the connection closes.
    pub(super) fn shutdown(&self) {
        if let Some(task) = self.reauth_task.take() {
            task.cancel();
        }
        self.unblock_requests();
    }
}

impl Drop for SendPermit<'_> {
    fn drop(&mut self) {
        self.0.permits.set(self.0.permits.get() - 1);
        self.0.permit_released.notify_all();
    }
}

/// Authenticates a new connection, and schedules re-authentication if the session has a limited lifetime.
pub(super) async fn start_session(shared: &Rc<Shared>, credentials: &Credentials) -> Result<(), ClientError> {
    if let Some(lifetime) = authenticate_with_timeout(CONNECT_TIMEOUT, shared, credentials).await? {
        let renewal = reauthenticate_periodically(Rc::clone(shared), credentials.clone(), lifetime);
        *shared.session.reauth_task.borrow_mut() =
            Some(reactor::spawn(Priority::Latency, "reauthenticate", renewal));
    }
    Ok(())
}

async fn reauthenticate_periodically(shared: Rc<Shared>, credentials: Credentials, lifetime: Duration) {
    let mut lifetime = lifetime;
    loop {
        let jitter = reactor::random_u64() as f64 / u64::MAX as f64;
        reactor::sleep(lifetime.mul_f64(REAUTH_LIFETIME_FRACTION + REAUTH_JITTER_FRACTION * jitter)).await;
        shared.session.block_requests().await;
        match authenticate_with_timeout(REAUTH_TIMEOUT, &shared, &credentials).await {
            Ok(Some(next)) => lifetime = next,
            Ok(None) => return shared.session.unblock_requests(),
            Err(error) => return shared.close(&error.to_string()),
        }
        shared.session.unblock_requests();
    }
}

async fn authenticate_with_timeout(
    timeout: Duration,
    shared: &Rc<Shared>,
    credentials: &Credentials,
) -> Result<Option<Duration>, ClientError> {
    reactor::timeout(timeout, authenticate(shared, credentials)).await.unwrap_or_else(|_| {
        Err(ClientError::Timeout { address: shared.address.clone(), context: "SaslAuthenticate".to_owned() })
    })
}

/// Runs one SASL exchange. Returns the session lifetime, or `None` if the session does not expire.
async fn authenticate(
    shared: &Rc<Shared>,
    credentials: &Credentials,
) -> Result<Option<Duration>, ClientError> {
    let failed = |reason| ClientError::Authentication {
        address: shared.address.clone(),
        user: credentials.user.clone(),
        reason,
    };
    if shared.version::<SaslHandshakeRequest>().is_err()
        || shared.version::<SaslAuthenticateRequest>().is_err()
    {
        return Err(failed("SASL is not enabled on this listener".to_owned()));
    }
    let mechanism = Str::from_static(credentials.mechanism.name());
    let handshake = shared.call(&SaslHandshakeRequest { mechanism }).await?;
    if handshake.error_code != 0 {
        if handshake.mechanisms.is_empty() {
            return Err(failed("SASL is not enabled on this listener".to_owned()));
        }
        let enabled: Vec<&str> = handshake.mechanisms.iter().map(Str::as_str).collect();
        let enabled = enabled.join(", ");
        return Err(failed(format!(
            "mechanism {} is not enabled; the broker supports {enabled}",
            credentials.mechanism.name()
        )));
    }
    let mut exchange = credentials.begin();
    let mut message = exchange.initial_response();
    for _ in 0..SASL_ROUND_TRIPS_MAX {
        let response = shared.call(&SaslAuthenticateRequest { auth_bytes: message }).await?;
        if response.error_code != 0 {
            let reason = response.error_message.as_ref().map(|reason| reason.as_str().to_owned());
            return Err(failed(reason.unwrap_or_else(|| describe_error_code(response.error_code))));
        }
        let Some(next) = exchange.respond(&response.auth_bytes).map_err(failed)? else {
            let lifetime = u64::try_from(response.session_lifetime_ms).unwrap_or(0);
            return Ok((lifetime > 0).then(|| Duration::from_millis(lifetime)));
        };
        message = next;
    }
    Err(failed("too many SASL round trips".to_owned()))
}
