//! `Produce`: passes batches to [`broker_server::append`], and responds once they are durable.
//!
//! An `acks=0` request gets no response. If it has batches for other shards, it still leaves a
//! [`PendingProduce`] until they are staged, because a failure must close the connection.

mod response;

use std::rc::Rc;
use std::time::Duration;

use broker_metadata::view::{Operation, PartitionAccess, TopicRef};
use broker_server::append::forward::Forwarding;
use broker_server::append::{AppendRequest, Pending, TopicKey, append};
use broker_server::transactions::verification::TxnVerification;
use broker_shard::Acks;
use wire::kafka::ApiKey;
use wire::kafka::header::RequestHeader;
use wire::kafka::produce::ProduceRequest;

use crate::handlers::brokers::{AsBroker as _, Brokers};
use crate::handlers::request::decode;
use crate::handlers::response::Response;
use crate::handlers::{Context, IncomingRequest, RequestError};
use crate::limits;

/// The first version that identifies topics by ID.
const TOPIC_ID_MIN_VERSION: i16 = 13;

/// A produce request whose batches are staged but may not be acknowledged yet.
pub struct PendingProduce {
    /// The staged batches.
    pub batches: Pending,
    header: RequestHeader,
}

/// Validates the batches of a produce request and stages them on the shards that own their partitions.
///
/// Returns once their order is fixed, before they are durable, so that the connection can read its next
/// request. The result is the pending response, or `None` if there is nothing to wait for with `acks=0`, and
/// the client's throttle time. Partition-level failures are reported in the response.
///
/// # Errors
/// Fails if the request is malformed, or if an `acks=0` append is rejected. Both close the connection.
pub async fn stage_request(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
) -> Result<(Option<PendingProduce>, Duration), RequestError> {
    let quota_bytes = request.body.remaining();
    // Only a few frames of this size fit in memory, so other clients may be waiting for this task.
    let _awaited = (request.frame_bytes > limits::FRAME_LARGE_BYTES).then(reactor::boost_priority);
    let body: ProduceRequest = decode(context, request).await?;
    let mut verified = TxnVerification::default();
    if let Some(id) = &body.transactional_id {
        request.peer.is_producer.set(true);
        // Boxed to keep the future of every connection small.
        verified = Box::pin(verify_transaction(context, request, id, &body)).await;
    }
    let parameters = AppendRequest {
        acks: Acks::from_wire(body.acks),
        reach: context.reach(),
        version: request.header.api_version,
        verified,
        forwarding: request.detect_kafkajs(context).then(|| Forwarding {
            transactional_id: body.transactional_id.clone(),
            timeout: Duration::from_millis(u64::try_from(body.timeout_ms).unwrap_or(0)),
        }),
        arrived: request.arrived,
        frame_bytes: request.frame_bytes,
        quota_bytes,
    };
    let by_id = parameters.version >= TOPIC_ID_MIN_VERSION;
    let topics = body.topic_data.into_iter().map(move |topic| {
        let key = if by_id { TopicKey::Id(topic.topic_id) } else { TopicKey::Name(topic.name) };
        (key, topic.partition_data.into_iter().map(|data| (data.index, data.records)))
    });
    let (caller, permit) = request.caller_and_permit(context);
    let batches = append(context, &caller, permit, topics, &parameters).await;
    let throttle = batches.throttle();
    if batches.acks() == Some(Acks::None) && !batches.has_remote_batches() {
        return finish_without_response(&batches).map(|()| (None, throttle));
    }
    let header = RequestHeader { client_id: None, ..std::mem::take(&mut request.header) };
    Ok((Some(PendingProduce { batches, header }), throttle))
}

impl PendingProduce {
    /// Waits until every append is acknowledged or has failed, and encodes the response. With `acks=0` there
    /// is no response, and a failed append closes the connection.
    pub async fn finish(
        &mut self,
        context: &Context,
        brokers: &Brokers,
    ) -> Result<Option<Response>, RequestError> {
        if self.batches.acks() == Some(Acks::None) {
            self.batches.wait().await;
            return finish_without_response(&self.batches).map(|()| None);
        }
        let body = response::build(context, brokers, &mut self.batches, self.header.api_version).await;
        if self.batches.retained_bytes() > limits::ENCODE_STEP_BYTES {
            return Ok(Some(Response::encode_yielding(ApiKey::Produce, &self.header, body, &mut []).await));
        }
        Ok(Some(Response::encode(ApiKey::Produce, &self.header, &body, &mut [])))
    }
}

/// Completes an `acks=0` request. Fails if any append was rejected.
fn finish_without_response(batches: &Pending) -> Result<(), RequestError> {
    // Closing the connection is how Kafka makes an `acks=0` producer refresh its metadata.
    if batches.has_failed() { Err(RequestError::UnacknowledgedAppendFailed) } else { Ok(()) }
}

async fn verify_transaction(
    context: &Rc<Context>,
    request: &IncomingRequest,
    id: &str,
    body: &ProduceRequest,
) -> TxnVerification {
    let version = request.header.api_version;
    let batches = body.topic_data.iter().flat_map(|data| {
        let topic = if version >= TOPIC_ID_MIN_VERSION {
            TopicRef::Id(data.topic_id)
        } else {
            TopicRef::Name(&data.name)
        };
        data.partition_data.iter().map(move |data| {
            let requested = PartitionAccess { topic, index: data.index, operation: Operation::Write };
            (requested, data.records.as_deref().unwrap_or_default())
        })
    });
    TxnVerification::run(context, &request.caller(context), id, batches, version, context.reach()).await
}
