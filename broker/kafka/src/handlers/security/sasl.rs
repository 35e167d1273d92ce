//! The server side of SASL authentication.
//!
//! A client sends `ApiVersions`, then `SaslHandshake` (KIP-43), then the mechanism's messages. These are
//! wrapped in `SaslAuthenticate` (KIP-152), or sent as raw frames after a version 0 handshake. Any other
//! request closes the connection without a response. These frames bypass the other handlers and the request
//! budget.
//!
//! An authenticated client may re-authenticate as the same user with the same mechanism (KIP-368).

use std::rc::Rc;
use std::time::Duration;

use broker_model::metrics::ErrorCounts;
use broker_model::session::Principal;
use broker_security::auth::listener_security::{EnabledMechanism, ListenerSecurity, Mechanism};
use broker_shard::budgets::requests::FrameCharge;
use bytes::Bytes;
use reactor::Instant;
use tracing::info;
use wire::kafka::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use wire::kafka::sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse};
use wire::kafka::{ApiKey, ErrorCode, Request};

use super::exchange::{Exchange, Failure, Step};
use crate::handlers::response::{Response, respond};
use crate::handlers::{Context, IncomingRequest, Peer, RequestError, api_versions};
use crate::limits::{AUTH_FRAME_BYTES_MAX, TOKEN_FRAME_BYTES_MAX};

/// A SASL authentication in progress.
pub struct SaslAuthenticator<'a> {
    context: &'a Rc<Context>,
    peer: &'a Rc<Peer>,
    security: &'a ListenerSecurity,
    previous: Option<SaslSession<'a>>,
    /// The selected mechanism and the state of its exchange. `None` before the handshake.
    chosen: Option<(&'a EnabledMechanism, Exchange<'a>)>,
    uses_raw_frames: bool,
}

/// A successful SASL authentication.
#[derive(Clone, Copy)]
pub struct SaslSession<'a> {
    enabled: &'a EnabledMechanism,
    expires_at: Option<Instant>,
}

/// A failed SASL authentication.
pub struct AuthError {
    /// The response to send before the connection is closed, if any.
    pub response: Option<Box<Response>>,
    /// The reason for the broker's log.
    pub reason: String,
}

/// The response to one authentication frame, with the new session if authentication is now complete.
pub type AuthStep<'a> = Result<(Response, Option<SaslSession<'a>>), AuthError>;

impl<T: std::fmt::Display> From<T> for AuthError {
    fn from(reason: T) -> Self {
        Self { response: None, reason: reason.to_string() }
    }
}

impl SaslSession<'_> {
    /// Returns the time until which requests that started before the session expired are still served. `None`
    /// if the session never expires.
    pub fn serves_until(&self) -> Option<Instant> {
        self.expires_at.map(|expires_at| expires_at + crate::limits::SESSION_EXPIRY_GRACE_PERIOD)
    }

    /// Returns whether the session has expired, so that the client must re-authenticate before its next
    /// request.
    pub fn is_expired(&self) -> bool {
        self.expires_at.is_some_and(|expires_at| reactor::now() >= expires_at)
    }
}

impl<'a> SaslAuthenticator<'a> {
    /// Starts an authentication. `previous` is the current session if the client is re-authenticating.
    pub fn new(context: &'a Rc<Context>, peer: &'a Rc<Peer>, previous: Option<SaslSession<'a>>) -> Self {
        Self {
            context,
            peer,
            security: context.security_for(peer),
            previous,
            chosen: None,
            uses_raw_frames: false,
        }
    }

    /// Returns why the client's token was rejected, if it has been notified. Such a client may disconnect
    /// without acknowledging the error.
    pub fn token_error(&self) -> Option<&'static str> {
        if let Some((_, Exchange::ErrorAck(reason))) = self.chosen { Some(reason) } else { None }
    }

    /// Returns the size limit for the next frame, in bytes.
    pub fn frame_bytes_max(&self) -> usize {
        let is_token = matches!(self.chosen, Some((_, Exchange::Initial(Mechanism::Bearer(..)))));
        if is_token { TOKEN_FRAME_BYTES_MAX } else { AUTH_FRAME_BYTES_MAX }
    }

    /// Processes the next frame.
    pub async fn process_frame(&mut self, frame: Bytes) -> AuthStep<'a> {
        if self.uses_raw_frames {
            let (message, authenticated) = self.step(frame).await.map_err(|failure| failure.reason)?;
            let frame = [&(message.len() as i32).to_be_bytes()[..], &message].concat();
            let bytes = frame.len();
            return Ok((
                Response::from_parts(vec![frame.into()], bytes, ErrorCounts::default(), None),
                authenticated,
            ));
        }
        let key = frame.first_chunk().and_then(|key| ApiKey::try_from(i16::from_be_bytes(*key)).ok());
        let mut request = IncomingRequest::from_frame(
            key.ok_or("received an invalid request before authentication")?,
            self.peer.clone(),
            frame,
            FrameCharge::default(),
        )?;
        match (request.key, &self.chosen) {
            (ApiKey::ApiVersions, None) => match decode_body(&mut request) {
                Ok(body) => Ok((api_versions::handle(self.context, &request, body).await?, None)),
                Err(RequestError::UnsupportedVersion(..)) => Ok((api_versions::unsupported(&request), None)),
                Err(error) => Err(error.into()),
            },
            (ApiKey::SaslHandshake, None) => self.handle_handshake(&mut request),
            (ApiKey::SaslAuthenticate, Some(_)) => self.handle_authenticate(&mut request).await,
            (key, _) => {
                Err(format!("received {key} before authentication, but this listener requires SASL").into())
            }
        }
    }

    fn handle_handshake(&mut self, request: &mut IncomingRequest) -> AuthStep<'a> {
        let SaslHandshakeRequest { mechanism } = decode_body(request)?;
        let enabled_mechanisms = self
            .previous
            .map_or(&self.security.mechanisms[..], |previous| std::slice::from_ref(previous.enabled));
        let mechanisms = enabled_mechanisms.iter().map(|enabled| enabled.name.as_str().into()).collect();
        let Some(enabled) = enabled_mechanisms.iter().find(|enabled| enabled.name == *mechanism) else {
            let body =
                SaslHandshakeResponse { error_code: ErrorCode::UnsupportedSaslMechanism.code(), mechanisms };
            let reason = format!(
                "mechanism {:.20} is not in sasl.enabled.mechanisms, or differs from the one used \
                 before on this connection",
                &*mechanism
            );
            return Err(AuthError { response: Some(respond(request, &body)?.into()), reason });
        };
        (self.chosen, self.uses_raw_frames) =
            (Some((enabled, Exchange::Initial(&enabled.mechanism))), request.header.api_version == 0);
        Ok((respond(request, &SaslHandshakeResponse { error_code: 0, mechanisms })?, None))
    }

    async fn handle_authenticate(&mut self, request: &mut IncomingRequest) -> AuthStep<'a> {
        let SaslAuthenticateRequest { auth_bytes } = decode_body(request)?;
        match self.step(auth_bytes).await {
            Ok((auth_bytes, authenticated)) => {
                let lifetime = authenticated
                    .and_then(|authenticated| authenticated.expires_at)
                    .map(|expires_at| expires_at.since(reactor::now()));
                let session_lifetime_ms =
                    lifetime.map_or(0, |lifetime| lifetime.as_micros().div_ceil(1000).max(1) as i64);
                let body = SaslAuthenticateResponse {
                    error_code: 0,
                    error_message: Some("".into()),
                    auth_bytes,
                    session_lifetime_ms,
                };
                Ok((respond(request, &body)?, authenticated))
            }
            Err(Failure { client_message, reason }) => {
                let error_code = ErrorCode::SaslAuthenticationFailed.code();
                let body = SaslAuthenticateResponse {
                    error_code,
                    error_message: Some(client_message.into()),
                    ..Default::default()
                };
                Err(AuthError { response: Some(respond(request, &body)?.into()), reason })
            }
        }
    }

    async fn step(&mut self, message: Bytes) -> Result<(Bytes, Option<SaslSession<'a>>), Failure> {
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

/// Decodes a request body without a working memory charge, which is safe because authentication requests
/// contain no arrays.
fn decode_body<R: Request>(request: &mut IncomingRequest) -> Result<R, RequestError> {
    let (key, version) = (request.key, request.header.api_version);
    if !R::VERSIONS.contains(&version) {
        return Err(RequestError::UnsupportedVersion(key, version));
    }
    R::decode(&mut request.body, version).map_err(|error| RequestError::Body(key, version, error))
}

/// Handles a `SaslHandshake` request on a listener without SASL.
pub async fn unexpected_handshake(
    context: &Rc<Context>,
    request: &IncomingRequest,
    _: SaslHandshakeRequest,
) -> Result<Response, RequestError> {
    if context.shard.log_limiter.allows() {
        info!(peer = %request.session.address, "client attempted SASL authentication on a listener without SASL");
    }
    respond(
        request,
        &SaslHandshakeResponse { error_code: ErrorCode::IllegalSaslState.code(), ..Default::default() },
    )
}

/// Handles a `SaslAuthenticate` request that arrives outside of an authentication.
pub async fn unexpected_authenticate(
    _: &Rc<Context>,
    request: &IncomingRequest,
    _: SaslAuthenticateRequest,
) -> Result<Response, RequestError> {
    let error_message = Some("SaslAuthenticate request received after successful authentication".into());
    respond(
        request,
        &SaslAuthenticateResponse {
            error_code: ErrorCode::IllegalSaslState.code(),
            error_message,
            ..Default::default()
        },
    )
}
