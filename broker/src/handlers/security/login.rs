//! A login by SASL, frame by frame: `ApiVersions`, `SaslHandshake` (KIP-43), then the mechanism's messages in `SaslAuthenticate` (KIP-152), or bare
//! behind a handshake of version 0. Anything else ends the connection without an answer. These frames pass no other handler and no budget.
//!
//! A client that is in may log in again, as the same user and by the same mechanism (KIP-368).

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use reactor::Instant;
use tracing::info;
use wire::kafka::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use wire::kafka::sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse};
use wire::kafka::{ApiKey, ErrorCode, Request};

use super::exchange::{Exchange, Failure, Step};
use crate::auth::gate::{Gate, Mechanism, Offer};
use crate::handlers::response::{Response, answer};
use crate::handlers::{Context, Incoming, Peer, Refusal, api_versions};
use crate::limits::{LOGIN_FRAME_BYTES_MAX, TOKEN_FRAME_BYTES_MAX};
use crate::metrics::ErrorCounts;
use crate::session::Principal;
use crate::shard::budgets::requests::Charge;

/// One that is under way.
pub struct Login<'a> {
    context: &'a Rc<Context>,
    peer: &'a Rc<Peer>,
    gate: &'a Gate,
    before: Option<LoggedIn<'a>>,
    /// None before the handshake.
    chosen: Option<(&'a Offer, Exchange<'a>)>,
    is_bare: bool,
}

/// One that has succeeded.
#[derive(Clone, Copy)]
pub struct LoggedIn<'a> {
    offer: &'a Offer,
    ends: Option<Instant>,
}

/// One that has not.
pub struct Refused {
    /// What the client is told before its connection ends.
    pub answer: Option<Box<Response>>,
    /// For the log.
    pub reason: String,
}

/// The answer to a frame, and whether the client is in by that.
pub type Heard<'a> = Result<(Response, Option<LoggedIn<'a>>), Refused>;

impl<T: std::fmt::Display> From<T> for Refused {
    fn from(reason: T) -> Self {
        Self { answer: None, reason: reason.to_string() }
    }
}

impl LoggedIn<'_> {
    /// What was begun to be asked in time may take until then.
    pub fn serves_until(&self) -> Option<Instant> {
        self.ends.map(|ends| ends + crate::limits::LOGIN_OUTLIVED_BY)
    }

    /// Whether nothing more may be asked without another login.
    pub fn is_over(&self) -> bool {
        self.ends.is_some_and(|ends| reactor::now() >= ends)
    }
}

impl<'a> Login<'a> {
    /// `before` is the one that it renews.
    pub fn new(context: &'a Rc<Context>, peer: &'a Rc<Peer>, before: Option<LoggedIn<'a>>) -> Self {
        Self { context, peer, gate: context.gate(peer), before, chosen: None, is_bare: false }
    }

    /// Why its token was refused, of a client that has been told so and may just leave.
    pub fn refusal(&self) -> Option<&'static str> {
        if let Some((_, Exchange::Receipt(reason))) = self.chosen { Some(reason) } else { None }
    }

    /// Of the next frame.
    pub fn frame_bytes_max(&self) -> usize {
        let is_token = matches!(self.chosen, Some((_, Exchange::First(Mechanism::Bearer(..)))));
        if is_token { TOKEN_FRAME_BYTES_MAX } else { LOGIN_FRAME_BYTES_MAX }
    }

    /// The next frame.
    pub async fn hear(&mut self, frame: Bytes) -> Heard<'a> {
        if self.is_bare {
            let (message, done) = self.step(frame).await.map_err(|failure| failure.reason)?;
            let frame = [&(message.len() as i32).to_be_bytes()[..], &message].concat();
            let bytes = frame.len();
            return Ok((Response::begun(vec![frame.into()], bytes, ErrorCounts::default(), None), done));
        }
        let key = frame.first_chunk().and_then(|key| ApiKey::try_from(i16::from_be_bytes(*key)).ok());
        let mut request = Incoming::read(
            key.ok_or("it has sent what is no request")?,
            self.peer.clone(),
            frame,
            Charge::default(),
        )?;
        match (request.key, &self.chosen) {
            (ApiKey::ApiVersions, None) => match body(&mut request) {
                Ok(body) => Ok((api_versions::handle(self.context, &request, body).await?, None)),
                Err(Refusal::UnsupportedVersion(..)) => Ok((api_versions::unsupported(&request), None)),
                Err(refusal) => Err(refusal.into()),
            },
            (ApiKey::SaslHandshake, None) => self.choose(&mut request),
            (ApiKey::SaslAuthenticate, Some(_)) => self.authenticate(&mut request).await,
            (key, _) => {
                Err(format!("it has asked for {key} without a login: this listener wants SASL").into())
            }
        }
    }

    fn choose(&mut self, request: &mut Incoming) -> Heard<'a> {
        let SaslHandshakeRequest { mechanism } = body(request)?;
        let offers = self.before.map_or(&self.gate.offers[..], |before| std::slice::from_ref(before.offer));
        let mechanisms = offers.iter().map(|offer| offer.name.as_str().into()).collect();
        let Some(offer) = offers.iter().find(|offer| offer.name == *mechanism) else {
            let body =
                SaslHandshakeResponse { error_code: ErrorCode::UnsupportedSaslMechanism.code(), mechanisms };
            let reason = format!(
                "{:.20} is not among sasl.enabled.mechanisms, or not that of its last login",
                &*mechanism
            );
            return Err(Refused { answer: Some(answer(request, &body)?.into()), reason });
        };
        (self.chosen, self.is_bare) =
            (Some((offer, Exchange::First(&offer.mechanism))), request.header.api_version == 0);
        Ok((answer(request, &SaslHandshakeResponse { error_code: 0, mechanisms })?, None))
    }

    async fn authenticate(&mut self, request: &mut Incoming) -> Heard<'a> {
        let SaslAuthenticateRequest { auth_bytes } = body(request)?;
        match self.step(auth_bytes).await {
            Ok((auth_bytes, done)) => {
                let left = done.and_then(|done| done.ends).map(|ends| ends.since(reactor::now()));
                let session_lifetime_ms =
                    left.map_or(0, |left| left.as_micros().div_ceil(1000).max(1) as i64);
                let body = SaslAuthenticateResponse {
                    error_code: 0,
                    error_message: Some("".into()),
                    auth_bytes,
                    session_lifetime_ms,
                };
                Ok((answer(request, &body)?, done))
            }
            Err(Failure { told, reason }) => {
                let error_code = ErrorCode::SaslAuthenticationFailed.code();
                let body = SaslAuthenticateResponse {
                    error_code,
                    error_message: Some(told.into()),
                    ..Default::default()
                };
                Err(Refused { answer: Some(answer(request, &body)?.into()), reason })
            }
        }
    }

    async fn step(&mut self, message: Bytes) -> Result<(Bytes, Option<LoggedIn<'a>>), Failure> {
        let (offer, exchange) = self.chosen.take().ok_or("no mechanism is chosen")?;
        let (step, answer) = exchange.hear(self.context, message).await?;
        match step {
            Step::Proven(user, left) => Ok((answer, Some(self.admit(offer, &user, left)?))),
            Step::Next(next) => {
                self.chosen = Some((offer, next));
                Ok((answer, None))
            }
        }
    }

    fn admit(&self, offer: &'a Offer, user: &str, left: Option<Duration>) -> Result<LoggedIn<'a>, Failure> {
        let (principal, mut session) = (Principal::named(user)?, self.peer.session.borrow_mut());
        if self.before.is_some() && session.principal != principal {
            return Err("Cannot change principals during re-authentication".into());
        }
        session.principal = principal;
        self.context.shard.metrics.logins.add(1);
        Ok(LoggedIn {
            offer,
            ends: left.into_iter().chain(offer.lifetime).min().map(|left| reactor::now() + left),
        })
    }
}

/// None of these requests has an array.
fn body<R: Request>(request: &mut Incoming) -> Result<R, Refusal> {
    let (key, version) = (request.key, request.header.api_version);
    if !R::VERSIONS.contains(&version) {
        return Err(Refusal::UnsupportedVersion(key, version));
    }
    R::decode(&mut request.body, version).map_err(|error| Refusal::Body(key, version, error))
}

/// Answers a `SaslHandshake` at a listener without SASL.
pub async fn stray_handshake(
    context: &Rc<Context>,
    request: &Incoming,
    _: SaslHandshakeRequest,
) -> Result<Response, Refusal> {
    if context.shard.log_pace.allows() {
        info!(peer = %request.session.address, "client wants to log in at a listener without SASL");
    }
    answer(
        request,
        &SaslHandshakeResponse { error_code: ErrorCode::IllegalSaslState.code(), ..Default::default() },
    )
}

/// Answers a `SaslAuthenticate` outside of a login.
pub async fn stray_message(
    _: &Rc<Context>,
    request: &Incoming,
    _: SaslAuthenticateRequest,
) -> Result<Response, Refusal> {
    let error_message = Some("SaslAuthenticate request received after successful authentication".into());
    answer(
        request,
        &SaslAuthenticateResponse {
            error_code: ErrorCode::IllegalSaslState.code(),
            error_message,
            ..Default::default()
        },
    )
}
