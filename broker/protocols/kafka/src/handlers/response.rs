//! Response frames as handlers return them. Records are referenced rather than copied into the frame.

use std::time::Duration;

use broker_metrics::ErrorCounts;
use broker_server::net::outgoing::{OutgoingFrame, Records, StreamedBody};
use broker_shard::codec_yield::CodecYield;
use bytes::Bytes;
use wire::kafka::header::RequestHeader;
use wire::kafka::{ApiKey, Encoded, Message, frame};

use super::{IncomingRequest, RequestError};
use crate::limits;

/// A complete response frame, including the length prefix.
#[derive(Default)]
pub struct Response {
    /// The bytes to send, and the memory charges that last until they are sent.
    pub frame: OutgoingFrame,
    /// The error codes in the response, for metrics.
    pub errors: ErrorCounts,
    /// How long the connection is muted after the response (KIP-219).
    pub throttle: Duration,
    /// The position of the `throttle_time_ms` field in the first part. `None` if there is no such field, or
    /// if records precede it.
    pub throttle_time_at: Option<usize>,
}

impl Response {
    /// Encodes `body` as the response to the request with `header`. `external` holds the data for each
    /// [`Records::External`](wire::kafka::Records::External) in the body, indexed by its ID.
    pub fn encode<M: Message>(
        key: ApiKey,
        header: &RequestHeader,
        body: &M,
        external: &mut [Records],
    ) -> Response {
        let encoded = frame::response(key, header.api_version, header.correlation_id, body);
        let mut errors = ErrorCounts::default();
        body.error_codes(&mut |code| errors.record(code));
        Response { errors, ..Response::from_encoded(encoded, external) }
    }

    /// Like [`Self::encode`], for bodies with very many elements. Yields periodically while it encodes and
    /// frees the body.
    pub async fn encode_yielding<M: Message>(
        key: ApiKey,
        header: &RequestHeader,
        body: M,
        external: &mut [Records],
    ) -> Response {
        let RequestHeader { api_version, correlation_id, .. } = header;
        let mut codec_yield = CodecYield::default();
        let encoded =
            frame::response_paced(key, *api_version, *correlation_id, &body, &mut codec_yield).await;
        let mut errors = ErrorCounts::default();
        let mut count_error = |code| errors.record(code);
        let response = if encoded.head.len() > limits::ENCODE_STEP_BYTES {
            // Boxed to keep the future of every connection small.
            Box::pin(body.drop_paced(&mut count_error, &mut codec_yield)).await;
            Box::pin(Response::from_encoded_yielding(encoded, external)).await
        } else {
            body.error_codes(&mut count_error);
            Response::from_encoded(encoded, external)
        };
        Response { errors, ..response }
    }

    fn from_encoded(encoded: Encoded, external: &mut [Records]) -> Response {
        let mut response = Response::for_parts_of(&encoded, external);
        for part in encoded.parts() {
            response.add(part, external);
        }
        response
    }

    /// Like [`Self::from_encoded`], but yields. With thousands of partitions, the lists take megabytes of
    /// memory that must be faulted in.
    async fn from_encoded_yielding(encoded: Encoded, external: &mut [Records]) -> Response {
        let mut response = Response::for_parts_of(&encoded, external);
        response.frame.reserve_records(external.iter().filter(|records| records.source.is_some()).count());
        let mut yield_budget = reactor::YieldBudget::every(limits::PARTITIONS_PER_YIELD);
        for part in encoded.parts() {
            response.add(part, external);
            yield_budget.step().await;
        }
        response
    }

    fn for_parts_of(encoded: &Encoded, external: &[Records]) -> Response {
        let count = 1 + external.iter().map(|records| records.parts.len() + 1).sum::<usize>();
        let is_in_first_part = |at: &usize| encoded.inserts.first().is_none_or(|(first, _)| at < first);
        let throttle_time_at = encoded.throttle_time_at.filter(is_in_first_part);
        Response { frame: OutgoingFrame::with_capacity(count), throttle_time_at, ..Response::default() }
    }

    /// Appends a part: either encoded bytes, or the length and ID of external records.
    fn add(&mut self, part: Result<Bytes, (usize, usize)>, external: &mut [Records]) {
        match part {
            Ok(encoded) => self.frame.push_bytes(encoded),
            Err((len, id)) => {
                let actual_len = self.frame.push_records(std::mem::take(&mut external[id]));
                assert_eq!(len, actual_len, "the encoded length must match the record data");
            }
        }
    }

    /// Creates a frame of `bytes` bytes that starts with `parts`. `streamed`, if given, generates the rest.
    pub fn from_parts(
        parts: Vec<Bytes>,
        bytes: usize,
        errors: ErrorCounts,
        streamed: Option<Box<dyn StreamedBody>>,
    ) -> Response {
        Response { frame: OutgoingFrame::from_parts(parts, bytes, streamed), errors, ..Response::default() }
    }

    /// Raises the throttle time to `throttle`, also in the encoded frame.
    pub fn raise_throttle(&mut self, throttle: Duration) {
        if throttle <= self.throttle {
            return;
        }
        self.throttle = throttle;
        if let Some(at) = self.throttle_time_at {
            self.frame.overwrite(at, &throttle_ms(throttle).to_be_bytes());
        }
    }

    /// Returns the size of the frame in bytes.
    pub fn bytes(&self) -> usize {
        self.frame.bytes()
    }
}

/// Encodes `body`, which contains no records, as the response to `request`.
pub fn respond<M: Message>(request: &IncomingRequest, body: &M) -> Result<Response, RequestError> {
    Ok(Response::encode(request.key, &request.header, body, &mut []))
}

/// Like [`respond`], for bodies with very many elements. Yields periodically.
pub async fn respond_yielding<M: Message>(
    request: &IncomingRequest,
    body: M,
) -> Result<Response, RequestError> {
    Ok(Response::encode_yielding(request.key, &request.header, body, &mut []).await)
}

/// Converts a throttle time to the `throttle_time_ms` field of a response.
pub fn throttle_ms(throttle: Duration) -> i32 {
    // Round up, so that a client that waits this long is not throttled again.
    throttle.as_micros().div_ceil(1000) as i32
}
