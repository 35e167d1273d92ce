//! Response frames as handlers return them. Records are referenced rather than copied into the frame.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use reactor::resource::ClientKey;
use reactor::resource::FairPermit;
use reactor::sync::Permit;
pub use storage::ReadPart as Part;
use storage::ReadPosition;
use wire::kafka::header::RequestHeader;
use wire::kafka::{ApiKey, Encoded, Message, frame};

use super::cluster::streamed_configs::StreamedConfigs;
use super::{Context, IncomingRequest, RequestError};
use crate::limits;
use broker_model::ids::ShardId;
use broker_model::metrics::ErrorCounts;
use broker_shard::PartitionId;
use broker_shard::budgets::memory::MemoryCharge;
use broker_shard::codec_yield::CodecYield;

/// The records of one partition in a response.
#[derive(Debug, Clone, Default)]
pub struct Records {
    /// The record data, in order.
    pub parts: Vec<Part>,
    /// Where the records can be read again, if that is possible.
    pub source: Option<RecordSource>,
}

/// The location of records in a log. It stays valid until they are deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordSource {
    /// The shard that owns the partition.
    pub shard: ShardId,
    /// The partition that holds the records.
    pub partition: PartitionId,
    /// The position in the partition's log.
    pub position: ReadPosition,
    /// The client to which reads are charged.
    pub reader: ClientKey,
}

/// A range of a response frame that holds records.
#[derive(Debug, Clone)]
pub struct RecordSpan {
    /// The byte range within the frame.
    pub range: Range<u64>,
    /// The location of the first record.
    pub source: RecordSource,
}

/// The charge for a fetch's per-partition state, held until its response is sent or counted as unread.
pub enum FetchCharge {
    /// The state is charged to the parked account.
    Parked(MemoryCharge),
    /// The state is charged to working memory, because the parked account was full.
    Work(FairPermit),
}

/// A complete response frame, including the length prefix.
#[derive(Default)]
pub struct Response {
    /// The parts of the frame, in send order.
    pub parts: Vec<Part>,
    /// The ranges that hold records and can be read again, in order.
    pub records: Vec<RecordSpan>,
    bytes: usize,
    /// The error codes in the response, for metrics.
    pub errors: ErrorCounts,
    /// How long the connection is muted after the response (KIP-219).
    pub throttle: Duration,
    /// The response budget of a large response, held until it is sent or counted as unread.
    pub budget_permit: Option<Permit>,
    /// The memory charge of a fetch.
    pub fetch_charge: Option<FetchCharge>,
    /// The rest of the body, which is generated while the client reads `parts`.
    pub streamed: Option<Box<StreamedConfigs>>,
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
        let mut response = Response::with_capacity_for(external);
        for part in encoded.parts() {
            response.add(part, external);
        }
        response
    }

    /// Like [`Self::from_encoded`], but yields. With thousands of partitions, the lists take megabytes of
    /// memory that must be faulted in.
    async fn from_encoded_yielding(encoded: Encoded, external: &mut [Records]) -> Response {
        let mut response = Response::with_capacity_for(external);
        response.records.reserve_exact(external.iter().filter(|records| records.source.is_some()).count());
        let mut pace = reactor::YieldBudget::every(limits::PARTITIONS_PER_YIELD);
        for part in encoded.parts() {
            response.add(part, external);
            pace.step().await;
        }
        response
    }

    fn with_capacity_for(external: &[Records]) -> Response {
        let count = 1 + external.iter().map(|records| records.parts.len() + 1).sum::<usize>();
        Response { parts: Vec::with_capacity(count), ..Response::default() }
    }

    /// Appends a part: either encoded bytes, or the length and ID of external records.
    fn add(&mut self, part: Result<Bytes, (usize, usize)>, external: &mut [Records]) {
        match part {
            Ok(encoded) => {
                self.bytes += encoded.len();
                self.parts.push(Part::Memory(encoded));
            }
            Err((len, id)) => {
                let records = std::mem::take(&mut external[id]);
                let actual_len = records.parts.iter().map(Part::len).sum::<usize>();
                assert_eq!(len, actual_len, "the encoded length must match the record data");
                if let Some(source) = records.source {
                    self.records
                        .push(RecordSpan { range: self.bytes as u64..(self.bytes + len) as u64, source });
                }
                self.bytes += len;
                self.parts.extend(records.parts);
            }
        }
    }

    /// Creates a frame of `bytes` bytes that starts with `parts`. `streamed`, if given, generates the rest.
    pub fn from_parts(
        parts: Vec<Bytes>,
        bytes: usize,
        errors: ErrorCounts,
        streamed: Option<Box<StreamedConfigs>>,
    ) -> Response {
        let parts = parts.into_iter().map(Part::Memory).collect();
        Response { parts, bytes, errors, streamed, ..Response::default() }
    }

    /// Returns the size of the frame in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

/// Encodes `body`, which contains no records, as the response to `request`.
pub fn respond<M: Message>(request: &IncomingRequest, body: &M) -> Result<Response, RequestError> {
    Ok(Response::encode(request.key, &request.header, body, &mut []))
}

/// Like [`respond_yielding`], for a response that can be much larger than its request.
///
/// The caller must hold the [large-response permit](broker_shard::shard::Shard::large_responses). No other
/// large response is then built until this one fits in the [response
/// budget](broker_shard::budgets::response_budget).
pub async fn respond_large<M: Message>(
    context: &Context,
    request: &IncomingRequest,
    body: M,
) -> Result<Response, RequestError> {
    let mut response = respond_yielding(request, body).await?;
    if response.bytes() > limits::SMALL_RESPONSE_BYTES {
        response.budget_permit = Some(context.shard.response_budget.reserve(response.bytes()).await);
    }
    Ok(response)
}

/// Like [`respond`], for bodies with very many elements. Yields periodically.
pub async fn respond_yielding<M: Message>(
    request: &IncomingRequest,
    body: M,
) -> Result<Response, RequestError> {
    Ok(Response::encode_yielding(request.key, &request.header, body, &mut []).await)
}
