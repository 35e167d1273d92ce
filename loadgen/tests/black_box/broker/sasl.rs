//! SASL/PLAIN sessions with a limited lifetime (KIP-368), with request ordering enforced as strictly as in
//! Kafka.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use wire::kafka::ApiKey;
use wire::kafka::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use wire::kafka::sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse};

/// The SASL session lifetime, and authentication counters across all connections.
#[derive(Debug)]
pub(crate) struct SaslState {
    /// The advertised session lifetime. The enforced lifetime is much longer, so that tests pass on slow
    /// machines.
    lifetime: Duration,
    pub(crate) authentications: AtomicU32,
    pub(crate) reauthentications: AtomicU32,
    /// Requests rejected because they arrived before authentication, after session expiry or during a SASL
    /// exchange.
    pub(crate) rejected: AtomicU32,
}

impl SaslState {
    pub(crate) fn with_lifetime(lifetime: Duration) -> Self {
        let zero = || AtomicU32::new(0);
        Self { lifetime, authentications: zero(), reauthentications: zero(), rejected: zero() }
    }
}

/// The authentication state of one connection.
#[derive(Default)]
pub(super) struct Session {
    expires_at: Option<Instant>,
    /// Whether the handshake is complete and `SaslAuthenticate` is expected next.
    handshake_done: bool,
}

impl Session {
    /// Returns whether a request for `api` is allowed now, and counts it if not.
    pub(super) fn allows(&self, sasl: &SaslState, api: ApiKey) -> bool {
        let allowed = match api {
            ApiKey::SaslHandshake => !self.handshake_done,
            ApiKey::SaslAuthenticate => self.handshake_done,
            ApiKey::ApiVersions if self.expires_at.is_none() => !self.handshake_done,
            _ => !self.handshake_done && self.expires_at.is_some_and(|until| Instant::now() < until),
        };
        sasl.rejected.fetch_add(u32::from(!allowed), Ordering::Relaxed);
        allowed
    }

    pub(super) fn handshake(&mut self, request: &SaslHandshakeRequest) -> SaslHandshakeResponse {
        assert_eq!(request.mechanism.as_str(), "PLAIN");
        self.handshake_done = true;
        // Widen the window in which a faulty client would interleave other requests.
        std::thread::sleep(Duration::from_millis(20));
        SaslHandshakeResponse { error_code: 0, mechanisms: vec!["PLAIN".into()] }
    }

    pub(super) fn authenticate(
        &mut self,
        sasl: &SaslState,
        request: &SaslAuthenticateRequest,
    ) -> SaslAuthenticateResponse {
        assert_eq!(request.auth_bytes, Bytes::from_static(b"\0alice\0secret"));
        let counter = if self.expires_at.is_none() { &sasl.authentications } else { &sasl.reauthentications };
        counter.fetch_add(1, Ordering::Relaxed);
        self.handshake_done = false;
        self.expires_at = Some(Instant::now() + 60 * sasl.lifetime);
        let session_lifetime_ms = sasl.lifetime.as_millis() as i64;
        SaslAuthenticateResponse { session_lifetime_ms, ..SaslAuthenticateResponse::default() }
    }
}
