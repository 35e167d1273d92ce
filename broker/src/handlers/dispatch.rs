//! From a frame to its handler.
//!
//! A request is served in two parts. [`begin`] runs in the order of arrival and fixes what order must fix: a
//! produce request is checked and staged there. The [`Reply`] it leaves is finished when it reaches the head of
//! its connection's queue; everything but produce does all of its work in that second part.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use wire::kafka::DecodeError;
use wire::kafka::api_key::ApiKey;

use super::origins::share_of;
use super::records::produce::{self, ProduceReply};
use super::response::Response;
use super::{Context, Incoming, Peer, Refusal, table};
use crate::metrics::Metrics;
use crate::shard::budgets::requests::Charge;

/// What is left of a request when its part that fixes order is done.
pub enum Reply {
    /// Appends that are on their way to the disk.
    Produce(ProduceReply),
    /// A request that is yet to run.
    Serial(Serial),
    /// An answer of a login.
    Made(Box<Response>),
}

/// What becomes of a request when its part that fixes order is done.
pub struct Begun {
    /// What is left of it; none when nothing is to be answered (`acks=0`).
    pub reply: Option<Reply>,
    /// For how long nothing more is read from its client (KIP-219).
    pub throttle: Duration,
}

/// A request that runs when all before it are answered.
pub struct Serial {
    context: Rc<Context>,
    request: Incoming,
    /// Bytes of it that are charged to nobody, since its client does not read the answers before it.
    let_go_bytes: usize,
}

/// The part of a request that runs in order of arrival.
pub async fn begin(
    context: &Rc<Context>,
    peer: Rc<Peer>,
    frame: Bytes,
    charge: Charge,
) -> Result<Begun, Refusal> {
    if frame.len() < 4 {
        return Err(Refusal::Header(DecodeError::Truncated));
    }
    let key = i16::from_be_bytes([frame[0], frame[1]]);
    let version = i16::from_be_bytes([frame[2], frame[3]]);
    let key = ApiKey::try_from(key).map_err(|_| Refusal::UnknownApi(key))?;
    if !table::speaks(key, version) && key != ApiKey::ApiVersions {
        let known = table::knows(key);
        return Err(if known {
            Refusal::UnsupportedVersion(key, version)
        } else {
            Refusal::UnknownApi(key as i16)
        });
    }
    let mut request = Incoming::read(key, peer, frame, charge)?;
    if let Some(id) = &request.header.client_id {
        request.peer.client_id.get_or_init(|| id.chars().take(crate::limits::CLIENT_ID_SHOWN_MAX).collect());
    }
    // However many connections the client has, and whatever it asks, others have their turns in between.
    reactor::join_share(share_of(request.origin(context)));
    if key == ApiKey::Produce {
        let arrived = request.arrived;
        let (reply, throttle) = produce::begin(context, &mut request).await?;
        if reply.is_none() {
            context.shard.metrics.answered(key, arrived.elapsed(), None);
        }
        return Ok(Begun { reply: reply.map(Reply::Produce), throttle });
    }
    let reply = Reply::Serial(Serial { context: context.clone(), request, let_go_bytes: 0 });
    Ok(Begun { reply: Some(reply), throttle: Duration::ZERO })
}

impl Reply {
    /// Whether the requests behind this one wait for it.
    pub fn is_serial(&self) -> bool {
        !matches!(self, Reply::Produce(_))
    }

    /// Whether the answer needs no more waiting.
    pub fn is_ready(&mut self) -> bool {
        match self {
            Reply::Produce(reply) => reply.is_ready(),
            Reply::Serial(_) | Reply::Made(_) => false,
        }
    }

    /// Gives up what it is charged with as a request, as far as that can be: its client does not read the answers before it. How
    /// many bytes it keeps all the same, charged to nobody.
    pub fn let_go(&mut self) -> usize {
        match self {
            Reply::Produce(reply) => reply.let_go(),
            Reply::Made(_) => 0,
            Reply::Serial(Serial { request, let_go_bytes, .. }) => {
                if !std::mem::take(&mut request.charge).is_empty() {
                    *let_go_bytes = request.frame_bytes;
                }
                *let_go_bytes
            }
        }
    }

    /// The answer, when it is due; none to a produce request that wants none. Once only: what it is made from is used up.
    pub async fn finish(&mut self, metrics: &Metrics) -> Result<Option<Response>, Refusal> {
        let (key, arrived, answer) = match self {
            Reply::Produce(reply) => (ApiKey::Produce, reply.arrived(), reply.finish().await?),
            Reply::Serial(Serial { context, request, .. }) => {
                // Its client decides when it runs, by reading the answers before it.
                if request.peer.has_outlived_login() {
                    return Err(Refusal::LoginOver);
                }
                (request.key, request.arrived, Some(table::run(context, request).await?))
            }
            Reply::Made(answer) => return Ok(Some(std::mem::take(answer))),
        };
        metrics.answered(key, arrived.elapsed(), answer.as_ref().map(|answer| &answer.errors));
        Ok(answer)
    }
}
