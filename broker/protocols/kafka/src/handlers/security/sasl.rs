//! Kafka's framing of SASL authentication. [`broker_server::auth`] checks the credentials.
//!
//! A client sends `ApiVersions`, then `SaslHandshake` (KIP-43), then the mechanism's messages. These are
//! wrapped in `SaslAuthenticate` (KIP-152), or sent as raw frames after a version 0 handshake. Any other
//! request closes the connection without a response. These frames bypass the other handlers and the request
//! budget.
//!
//! An authenticated client may re-authenticate as the same user with the same mechanism (KIP-368).

use std::rc::Rc;

use broker_metrics::ErrorCounts;
use broker_server::auth::{Authenticator, Failure, SaslSession};
use broker_server::net::connection::Connection;
use broker_shard::budgets::permit::RequestPermit;
use bytes::Bytes;
use tracing::info;
use wire::kafka::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use wire::kafka::sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse};
use wire::kafka::{ApiKey, ErrorCode, Request};

use crate::handlers::response::{Response, respond};
use crate::handlers::{Context, IncomingRequest, KafkaProtocol, RequestError, api_versions};

/// A SASL authentication in progress.
pub struct SaslAuthenticator<'a> {
    protocol: &'a Rc<KafkaProtocol>,
    connection: &'a Connection,
    /// The state of the authentication, independent of Kafka's framing.
    pub sasl: Authenticator<'a>,
    uses_raw_frames: bool,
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

impl<'a> SaslAuthenticator<'a> {
    /// Starts an authentication. `previous` is the current session if the client is re-authenticating.
    pub fn new(
        protocol: &'a Rc<KafkaProtocol>,
        connection: &'a Connection,
        previous: Option<SaslSession<'a>>,
    ) -> Self {
        let sasl = Authenticator::new(&connection.context, connection.peer(), previous);
        Self { protocol, connection, sasl, uses_raw_frames: false }
    }

    /// Processes the next frame.
    pub async fn process_frame(&mut self, frame: Bytes) -> AuthStep<'a> {
        self.connection.count_received(frame.len() + 4);
        if self.uses_raw_frames {
            let (message, authenticated) =
                self.sasl.authenticate(frame).await.map_err(|failure| failure.reason)?;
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
            self.protocol.clone(),
            self.connection.peer().clone(),
            frame,
            RequestPermit::default(),
        )?;
        if let Some(id) = request.header.client_id.as_ref().filter(|id| !id.is_empty()) {
            request.peer.set_client_id(id);
        }
        match (request.key, self.sasl.has_mechanism()) {
            (ApiKey::ApiVersions, false) => match decode_body(&mut request) {
                Ok(body) => Ok((api_versions::handle(&self.connection.context, &request, body).await?, None)),
                Err(RequestError::UnsupportedVersion(..)) => Ok((api_versions::unsupported(&request), None)),
                Err(error) => Err(error.into()),
            },
            (ApiKey::SaslHandshake, false) => self.handle_handshake(&mut request),
            (ApiKey::SaslAuthenticate, true) => self.handle_authenticate(&mut request).await,
            (key, _) => {
                Err(format!("received {key} before authentication, but this listener requires SASL").into())
            }
        }
    }

    fn handle_handshake(&mut self, request: &mut IncomingRequest) -> AuthStep<'a> {
        let SaslHandshakeRequest { mechanism } = decode_body(request)?;
        let mechanisms = self.sasl.mechanisms().iter().map(|enabled| enabled.name.as_str().into()).collect();
        if let Err(Failure { reason, .. }) = self.sasl.select(&mechanism) {
            let body =
                SaslHandshakeResponse { error_code: ErrorCode::UnsupportedSaslMechanism.code(), mechanisms };
            return Err(AuthError { response: Some(respond(request, &body)?.into()), reason });
        }
        self.uses_raw_frames = request.header.api_version == 0;
        Ok((respond(request, &SaslHandshakeResponse { error_code: 0, mechanisms })?, None))
    }

    async fn handle_authenticate(&mut self, request: &mut IncomingRequest) -> AuthStep<'a> {
        let SaslAuthenticateRequest { auth_bytes } = decode_body(request)?;
        match self.sasl.authenticate(auth_bytes).await {
            Ok((auth_bytes, authenticated)) => {
                let lifetime = authenticated
                    .and_then(|authenticated| authenticated.expires_at())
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
