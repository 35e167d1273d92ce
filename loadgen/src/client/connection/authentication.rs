//! SASL authentication, and re-authentication before the session expires (KIP-43, KIP-152, KIP-368).
//!
//! The broker accepts no other requests during a SASL exchange, so new requests wait until it is complete.
//! Requests that are already in flight get their responses first.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use reactor::sync::Notify;
use reactor::{BlockingThread, Priority, Task};
use wire::kafka::sasl_authenticate::SaslAuthenticateRequest;
use wire::kafka::sasl_handshake::SaslHandshakeRequest;
use wire_client::properties::Login;
use wire_client::sasl::{Credentials, Exchange, SaslError, Step};

use super::super::error::{ClientError, describe_error_code};
use super::Shared;
use crate::limits::{CONNECT_TIMEOUT, REAUTH_TIMEOUT, TOKEN_WAITERS_MAX};

/// Fraction of the session lifetime after which the client re-authenticates, as in the Java client.
const REAUTH_LIFETIME_FRACTION: f64 = 0.85;
/// Maximum random delay, as a fraction of the lifetime, so that connections do not all re-authenticate at
/// once. The Java client uses the same value.
const REAUTH_JITTER_FRACTION: f64 = 0.1;

/// Obtains OAuth tokens, so that no reactor waits for the identity provider.
static TOKENS: BlockingThread = BlockingThread::new("tokens", TOKEN_WAITERS_MAX);

/// A barrier that keeps ordinary requests from interleaving with a SASL exchange.
#[derive(Default)]
pub(super) struct Barrier {
    reauthenticating: Cell<bool>,
    reauthenticated: Notify,
    /// Number of outstanding [`SendPermit`]s.
    permits: Cell<usize>,
    permit_released: Notify,
    reauth_task: RefCell<Option<Task<()>>>,
}

/// Permission to put one request into the outbox. Re-authentication waits until all permits are dropped.
pub(super) struct SendPermit<'s>(&'s Barrier);

impl Barrier {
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
pub(super) async fn start_session(shared: &Rc<Shared>, login: &Login) -> Result<(), ClientError> {
    let credentials = current_credentials(login).await?;
    if let Some(lifetime) = authenticate_with_timeout(CONNECT_TIMEOUT, shared, &credentials).await? {
        let renewal = reauthenticate_periodically(Rc::clone(shared), login.clone(), lifetime);
        *shared.barrier.reauth_task.borrow_mut() =
            Some(reactor::spawn(Priority::Latency, "reauthenticate", renewal));
    }
    Ok(())
}

async fn reauthenticate_periodically(shared: Rc<Shared>, login: Login, lifetime: Duration) {
    let mut lifetime = lifetime;
    loop {
        let jitter = reactor::random_u64() as f64 / u64::MAX as f64;
        reactor::sleep(lifetime.mul_f64(REAUTH_LIFETIME_FRACTION + REAUTH_JITTER_FRACTION * jitter)).await;
        // Requests continue while the token is fetched, so that this does not count toward their latency.
        let credentials = match current_credentials(&login).await {
            Ok(credentials) => credentials,
            Err(error) => return shared.close(&error.to_string()),
        };
        shared.barrier.block_requests().await;
        match authenticate_with_timeout(REAUTH_TIMEOUT, &shared, &credentials).await {
            Ok(Some(next)) => lifetime = next,
            Ok(None) => return shared.barrier.unblock_requests(),
            Err(error) => return shared.close(&error.to_string()),
        }
        shared.barrier.unblock_requests();
    }
}

async fn current_credentials(login: &Login) -> Result<Credentials, ClientError> {
    match login.clone() {
        Login::Fixed(credentials) => Ok(credentials),
        Login::OAuth(source) => {
            let fetched = TOKENS.call(move || source.credentials().map_err(io::Error::other)).await;
            fetched.map_err(|cause| ClientError::Local { context: "authentication failed".to_owned(), cause })
        }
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
    let failed = |error| {
        let reason = match error {
            SaslError::NotEnabled => "SASL is not enabled on this listener".to_owned(),
            SaslError::OtherMechanisms(offered) => format!(
                "mechanism {} is not enabled; the broker supports {offered}",
                credentials.mechanism.name()
            ),
            SaslError::Rejected { code, message } => message.unwrap_or_else(|| describe_error_code(code)),
            SaslError::Failed(reason) => reason,
        };
        ClientError::Authentication {
            address: shared.address.clone(),
            user: credentials.user.clone(),
            reason,
        }
    };
    if shared.version::<SaslHandshakeRequest>().is_err()
        || shared.version::<SaslAuthenticateRequest>().is_err()
    {
        return Err(failed(SaslError::NotEnabled));
    }
    let handshake = shared.call(&credentials.mechanism.handshake()).await?;
    let mut exchange = Exchange::start(credentials, &handshake).map_err(failed)?;
    loop {
        let response = shared.call(&exchange.request()).await?;
        match exchange.advance(&response).map_err(failed)? {
            Step::Continue(next) => exchange = next,
            Step::Done(lifetime) => return Ok(lifetime),
        }
    }
}
