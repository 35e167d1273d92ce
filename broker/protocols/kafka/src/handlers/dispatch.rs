//! Dispatches request frames to their handlers.
//!
//! A request is served in two phases. [`start_request`] runs in arrival order and does the work that
//! determines ordering: it validates and stages a produce request. The resulting [`PendingResponse`] is
//! finished when it reaches the head of the connection's queue. All other APIs do their entire work in this
//! second phase.

use std::rc::Rc;
use std::time::Duration;

use broker_server::client_keys::scheduling_group_for;
use broker_server::throttle;
use broker_shard::budgets::permit::RequestPermit;
use bytes::Bytes;
use wire::kafka::DecodeError;
use wire::kafka::api_key::ApiKey;

use super::brokers::Brokers;
use super::records::produce::{self, PendingProduce};
use super::response::Response;
use super::{Context, IncomingRequest, KafkaProtocol, Peer, RequestError, quotas, table};

/// A request that has passed its ordered phase and has yet to produce a response.
pub enum PendingResponse {
    /// A produce request whose batches are staged.
    Produce(PendingProduce),
    /// A request that has not run yet.
    Serial(SerialRequest),
    /// A finished response to an authentication request.
    Ready(Box<Response>),
}

/// The result of a request's ordered phase.
pub struct StartedRequest {
    /// The remainder of the request. `None` if no response is expected (`acks=0`).
    pub reply: Option<PendingResponse>,
    /// How long the connection is muted for exceeding a quota (KIP-219).
    pub throttle: Duration,
}

/// A request that runs after all earlier requests on its connection have completed.
pub struct SerialRequest {
    request: IncomingRequest,
    /// The bytes that the request holds without a charge, after releasing it because the client is not
    /// reading earlier responses.
    uncharged_bytes: usize,
}

/// Runs the phase of a request that must execute in arrival order.
pub async fn start_request(
    context: &Rc<Context>,
    protocol: &Rc<KafkaProtocol>,
    peer: Rc<Peer>,
    frame: Bytes,
    permit: RequestPermit,
) -> Result<StartedRequest, RequestError> {
    if frame.len() < 4 {
        return Err(RequestError::Header(DecodeError::Truncated));
    }
    let key = i16::from_be_bytes([frame[0], frame[1]]);
    let version = i16::from_be_bytes([frame[2], frame[3]]);
    let key = ApiKey::try_from(key).map_err(|_| RequestError::UnknownApi(key))?;
    if !table::supports_version(key, version) && key != ApiKey::ApiVersions {
        let is_supported_api = table::supports_api(key);
        return Err(if is_supported_api {
            RequestError::UnsupportedVersion(key, version)
        } else {
            RequestError::UnknownApi(key as i16)
        });
    }
    let mut request = IncomingRequest::from_frame(key, protocol.clone(), peer, frame, permit)?;
    if let Some(id) = &request.header.client_id {
        request.peer.set_client_id(id);
    }
    // Schedule by client, so that extra connections do not give a client more CPU time.
    reactor::set_scheduling_group(scheduling_group_for(request.client_key(context)));
    throttle::update_cpu_meter(context, &request.caller(context));
    if key == ApiKey::Produce {
        let arrived = request.arrived;
        let (reply, throttle) = produce::stage_request(context, &mut request).await?;
        if reply.is_none() {
            context.shard.metrics.record_request(key, arrived.elapsed(), None);
        }
        return Ok(StartedRequest { reply: reply.map(PendingResponse::Produce), throttle });
    }
    let reply = PendingResponse::Serial(SerialRequest { request, uncharged_bytes: 0 });
    Ok(StartedRequest { reply: Some(reply), throttle: Duration::ZERO })
}

impl PendingResponse {
    /// Returns whether later requests must wait until this one has completed.
    pub fn is_serial(&self) -> bool {
        !matches!(self, PendingResponse::Produce(_))
    }

    /// Returns whether the response can be built without waiting.
    pub fn is_ready(&mut self) -> bool {
        match self {
            PendingResponse::Produce(reply) => reply.batches.is_ready(),
            PendingResponse::Serial(_) | PendingResponse::Ready(_) => false,
        }
    }

    /// Releases as much of the request's memory charge as possible, because the client is not reading earlier
    /// responses. Returns the bytes that the request still holds without a charge.
    pub fn release_memory(&mut self) -> usize {
        match self {
            PendingResponse::Produce(reply) => reply.batches.release_memory(),
            PendingResponse::Ready(_) => 0,
            PendingResponse::Serial(SerialRequest { request, uncharged_bytes, .. }) => {
                if request.permit.may_block_others() {
                    request.permit.release();
                    *uncharged_bytes = request.frame_bytes;
                }
                *uncharged_bytes
            }
        }
    }

    /// Completes the request and returns its response, or `None` for a produce request with `acks=0`. Must be
    /// called only once, because it consumes the request's state.
    pub async fn finish(
        &mut self,
        context: &Rc<Context>,
        brokers: &Brokers,
    ) -> Result<Option<Response>, RequestError> {
        let (key, arrived, response) = match self {
            PendingResponse::Produce(reply) => {
                (ApiKey::Produce, reply.batches.arrived(), reply.finish(context, brokers).await?)
            }
            PendingResponse::Serial(SerialRequest { request, .. }) => {
                // Check the session again: the client controls when the request runs by delaying its reads of
                // earlier responses.
                if request.peer.is_session_expired() {
                    return Err(RequestError::SessionExpired);
                }
                let mut response = table::run(context, request).await?;
                quotas::throttle_response(context, request, &mut response).await;
                (request.key, request.arrived, Some(response))
            }
            PendingResponse::Ready(response) => return Ok(Some(std::mem::take(response))),
        };
        context.shard.metrics.record_request(
            key,
            arrived.elapsed(),
            response.as_ref().map(|response| &response.errors),
        );
        Ok(response)
    }
}
