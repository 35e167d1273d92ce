//! `ShareAcknowledge`: settles or renews records, and responds once that is committed. It can also close the
//! share session.

use std::rc::Rc;

use broker_features::queue;
use broker_features::queue::sessions::{self, SessionView};
use wire::kafka::ErrorCode;
use wire::kafka::share_acknowledge::{
    PartitionData, ShareAcknowledgeRequest, ShareAcknowledgeResponse, ShareAcknowledgeTopicResponse,
};

use super::acknowledgements::{Acknowledgements, explain};
use super::{
    CLOSING_EPOCH, NO_LEADER, OPENING_EPOCH, Rejection, admit, group_by_topic, park_or_grow, redirect,
};
use crate::handlers::brokers::AsBroker as _;
use crate::handlers::response::{Response, respond, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError};

/// Handles a `ShareAcknowledge` request.
pub async fn handle(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    mut body: ShareAcknowledgeRequest,
) -> Result<Response, RequestError> {
    let session = match find_session(context, request, &mut body).await {
        Ok(session) => session,
        Err(Rejection { code, message }) => {
            let (error_code, error_message) = (code.code(), Some(message.into()));
            return respond(
                request,
                &ShareAcknowledgeResponse { error_code, error_message, ..Default::default() },
            );
        }
    };
    let acknowledgements = Acknowledgements::parse(body.topics, body.is_renew_ack).await;
    // The session has changed, so the request must run even if its client has left.
    let _ = park_or_grow(context, request, acknowledgements.retained_bytes()).await;
    let is_closed = body.share_session_epoch == CLOSING_EPOCH;
    let results = acknowledgements.apply(context, request, &session, is_closed).await;

    let mut node_endpoints = Vec::new();
    let partitions = results.into_iter().map(|(id, code)| {
        let data = PartitionData {
            partition_index: id.index,
            error_code: code.code(),
            error_message: explain(code),
            current_leader: redirect(context, request, id, code, &mut node_endpoints).unwrap_or(NO_LEADER),
        };
        (id, data)
    });
    let topic = |(topic_id, partitions)| ShareAcknowledgeTopicResponse { topic_id, partitions };
    let responses = group_by_topic(partitions).into_iter().map(topic).collect();
    let acquisition_lock_timeout_ms =
        queue::resolve_config(context, &session.consumer.group).lock_duration_ms;
    let body = ShareAcknowledgeResponse {
        acquisition_lock_timeout_ms,
        responses,
        node_endpoints,
        ..Default::default()
    };
    respond_yielding(request, body).await
}

async fn find_session(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: &mut ShareAcknowledgeRequest,
) -> Result<SessionView, Rejection> {
    let consumer = admit(context, request, body.group_id.take(), body.member_id.take(), &body.topics)?;
    let features = &request.protocol.features;
    let reach = context.reach();
    Ok(match body.share_session_epoch {
        OPENING_EPOCH => Err(ErrorCode::InvalidShareSessionEpoch),
        CLOSING_EPOCH => sessions::close(features, reach, consumer).await,
        epoch => sessions::advance(features, reach, consumer, epoch, None).await,
    }?)
}
