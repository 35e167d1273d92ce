//! An incoming request from its frame to its decoded body: the resources that it holds, and the errors
//! that close its connection.

use std::cell::OnceCell;
use std::rc::Rc;
use std::sync::Arc;

use broker_controller::ControlClient;
use broker_controller::mutation_quota::MutationQuota;
use broker_metadata::session::Session;
use broker_metadata::version::FORWARDED_PRODUCE;
use broker_metadata::view::Access;
use broker_server::peer::{Caller, ForwardingState};
use broker_shard::budgets::permit::RequestPermit;
use broker_shard::codec_yield::CodecYield;
use bytes::Bytes;
use reactor::Instant;
use reactor::resource::ClientKey;
use wire::kafka::api_key::ApiKey;
use wire::kafka::header::RequestHeader;
use wire::kafka::{DecodeError, ErrorCode, Message, Reader, Str};

use super::brokers::Brokers;
use super::response::Response;
use super::table::{self, ApiEntry, MemoryEstimate, ResponseSize};
use super::{Context, KafkaProtocol, Peer, quotas};
use crate::limits;

/// A request whose header is decoded and whose body is still in its frame.
pub struct IncomingRequest {
    /// The request header.
    pub header: RequestHeader,
    /// The API key.
    pub key: ApiKey,
    /// The API's row in the table.
    api: &'static ApiEntry,
    /// A reader positioned at the start of the body.
    pub body: Reader,
    /// The size of the header and body in bytes.
    pub frame_bytes: usize,
    /// The Kafka state of the connection's shard.
    pub protocol: Rc<KafkaProtocol>,
    /// The client of the connection on which the request arrived.
    pub peer: Rc<Peer>,
    /// The client's session as of the request's arrival.
    pub session: Session,
    /// When the last byte of the request arrived.
    pub arrived: Instant,
    /// The resources that the request holds.
    pub permit: RequestPermit,
    client_key: OnceCell<ClientKey>,
    /// The `controller_mutation_rate` quota, which is looked up when the request first uses the control plane.
    pub mutation_quota: OnceCell<Option<Arc<MutationQuota>>>,
}

impl IncomingRequest {
    /// Decodes the header of a frame that has just arrived.
    pub fn from_frame(
        key: ApiKey,
        protocol: Rc<KafkaProtocol>,
        peer: Rc<Peer>,
        frame: Bytes,
        permit: RequestPermit,
    ) -> Result<IncomingRequest, RequestError> {
        let api = table::row(key).ok_or(RequestError::UnknownApi(key as i16))?;
        let frame_bytes = frame.len();
        let mut body = Reader::with_heap(frame, heap_bytes_max(key, frame_bytes));
        let header = RequestHeader::decode(&mut body).map_err(RequestError::Header)?;
        let arrived = reactor::now();
        peer.liveness.record_request(arrived);
        let client_key = OnceCell::new();
        let session = peer.session.borrow().clone();
        Ok(IncomingRequest {
            header,
            key,
            api,
            body,
            frame_bytes,
            protocol,
            peer,
            session,
            arrived,
            permit,
            client_key,
            mutation_quota: OnceCell::new(),
        })
    }

    /// Returns the key of the client to which this request's resource usage is charged.
    pub fn client_key(&self, context: &Context) -> ClientKey {
        let client_id = || self.header.client_id.as_deref().unwrap_or("");
        *self.client_key.get_or_init(|| context.client_keys.key_for(self.session.address, client_id()))
    }

    /// Returns the client on whose behalf the request runs.
    pub fn caller(&self, context: &Context) -> Caller<'_> {
        let client_id = self.header.client_id.as_deref().unwrap_or_default();
        Caller { peer: &self.peer, session: &self.session, client_id, key: self.client_key(context) }
    }

    /// Like [`Self::caller`], but also lends out the request's permit.
    pub fn caller_and_permit(&mut self, context: &Context) -> (Caller<'_>, &mut RequestPermit) {
        let (key, client_id) =
            (self.client_key(context), self.header.client_id.as_deref().unwrap_or_default());
        (Caller { peer: &self.peer, session: &self.session, client_id, key }, &mut self.permit)
    }

    /// Returns whether this request of a producer may come from KafkaJS, which does not name itself. If so, its
    /// connection gets [forwarding](broker_server::append::forward) and an orderly close.
    pub fn detect_kafkajs(&self, context: &Context) -> bool {
        let has_its_version = matches!(
            (self.key, self.header.api_version),
            (ApiKey::Produce, 7)
                | (ApiKey::FindCoordinator, 2)
                | (ApiKey::AddPartitionsToTxn | ApiKey::AddOffsetsToTxn | ApiKey::EndTxn, 1)
        );
        let state = &self.peer.forwarding;
        let is_detected = has_its_version
            && state.get() != ForwardingState::Needless
            && context.shard.with_image(|image| FORWARDED_PRODUCE.is_open(image));
        if is_detected && state.get() == ForwardingState::Undecided {
            state.set(ForwardingState::Enabled);
        }
        is_detected
    }

    /// Returns the brokers that are advertised on the client's listener.
    pub fn brokers(&self) -> &Brokers {
        self.protocol.brokers(self.session.listener)
    }

    /// Checks that the current ACLs allow the client `access` to the group `id`.
    pub fn authorize_group(&self, context: &Context, id: &str, access: Access) -> Result<(), ErrorCode> {
        context
            .shard
            .with_view(&self.session, |view| view.authorize_group(id, access))
            .map_err(|denied| denied.code)
    }

    /// Waits until the request has `work_bytes` of working memory, for a handler that needs more than the
    /// estimate in the [`table`].
    pub async fn grow(&mut self, context: &Context, work_bytes: usize) -> Result<(), RequestError> {
        wait_while_connected(&self.peer, self.permit.grow(&context.shard, work_bytes)).await
    }

    /// Waits for the request's turn to build a large response. The handler must not wait for the controller
    /// afterwards, which can take seconds in a cluster.
    pub async fn grow_for_large_response(&mut self, context: &Context) -> Result<(), RequestError> {
        assert!(
            matches!(self.api.response, ResponseSize::Large | ResponseSize::Varies),
            "the table must declare that {} can have a large response",
            self.key
        );
        let client = self.client_key(context);
        wait_while_connected(&self.peer, self.permit.grow_for_large_response(&context.shard, client)).await
    }

    /// Returns whether other requests are waiting for memory that this request holds.
    pub fn blocks_others(&self) -> bool {
        self.permit.blocks_others()
    }

    /// Awaits a contended resource, but gives up shortly after the client closes its side. Otherwise the dead
    /// connection would stay open and queue ahead of the same client's new requests.
    pub async fn wait_while_connected<T>(&self, acquire: impl Future<Output = T>) -> Result<T, RequestError> {
        wait_while_connected(&self.peer, acquire).await
    }

    /// Returns a control plane client whose commands are queued fairly on behalf of this request's client.
    pub fn control(&self, context: &Context) -> ControlClient {
        assert!(
            !self.permit.has_response_permit(),
            "{} must not wait for the control thread during its turn to build a large response",
            self.key
        );
        let quota = self.mutation_quota.get_or_init(|| quotas::mutation_quota(context, self));
        context
            .control
            .on_behalf_of(self.client_key(context), &self.session)
            .with_mutation_quota(quota.clone())
    }

    /// Parks the request: charges `retained_bytes` to the `parked` pool, and releases everything else.
    ///
    /// Returns `false` if the pool has no capacity. The request then keeps its memory and must not wait.
    /// After parking, the caller must not keep any slice of a [large](Self::is_large) frame, unless
    /// `retained_bytes` includes the frame.
    pub fn park(&mut self, context: &Context, retained_bytes: usize) -> bool {
        let client = self.client_key(context);
        let is_parked = self.permit.park(&context.shard.memory.parked, client, retained_bytes);
        if is_parked {
            if self.is_large() {
                self.header.client_id = self.header.client_id.as_ref().map(Str::detached);
            }
            self.body = Reader::new(Bytes::new());
        }
        is_parked
    }

    /// Parks a request with `item_count` items that will wait for the disk. If that fails, the request keeps
    /// its memory and gets a short deadline. Its strings must not be slices of a [large](Self::is_large)
    /// frame.
    pub fn park_for_disk(&mut self, context: &Context, item_count: usize) -> ParkResult {
        if self.park(context, self.frame_bytes + item_count * limits::PARKED_ITEM_BYTES) {
            ParkResult::Parked
        } else {
            ParkResult::NoCapacity { deadline: reactor::now() + limits::PARK_FAILED_READ_TIMEOUT }
        }
    }

    /// Moves the permit to `response` if that needs to stay charged while it is sent.
    ///
    /// A large response is parked in the `responses` pool. If that is full, the response keeps what the request
    /// held, so that no further large response is built until this one is sent or counted as unread.
    pub(super) fn hand_over_permit(&mut self, context: &Context, response: &mut Response) {
        if self.api.response != ResponseSize::Records {
            let bytes = response.frame.retained_bytes();
            if bytes <= limits::SMALL_RESPONSE_BYTES {
                return;
            }
            let client = self.client_key(context);
            self.permit.park(context.shard.memory.responses(), client, bytes);
        }
        response.frame.permit = std::mem::take(&mut self.permit);
    }

    /// Returns whether the frame is too large for slices of it to be kept for long.
    pub fn is_large(&self) -> bool {
        self.frame_bytes > limits::PARKED_UNCHARGED_BYTES
    }
}

async fn wait_while_connected<T>(peer: &Peer, acquire: impl Future<Output = T>) -> Result<T, RequestError> {
    let acquired = peer.liveness.timeout_after_close(limits::HALF_CLOSED_WAIT_TIMEOUT, acquire).await;
    acquired.ok_or(RequestError::Disconnected)
}

/// The result of trying to park a request that waits for the disk.
pub enum ParkResult {
    /// The request is parked.
    Parked,
    /// The `parked` pool had no capacity, so the request still holds its memory.
    NoCapacity {
        /// Work that has not started by this time fails with a retriable error.
        deadline: Instant,
    },
}

impl ParkResult {
    /// Returns whether the deadline for starting more work has passed.
    pub fn is_expired(&self) -> bool {
        matches!(self, ParkResult::NoCapacity { deadline } if reactor::now() >= *deadline)
    }
}

/// An error that closes the connection without a response, as Kafka does.
#[derive(Debug)]
pub enum RequestError {
    /// The header is truncated or malformed.
    Header(DecodeError),
    /// The API key is unknown or not served by this broker.
    UnknownApi(i16),
    /// The version is outside the range that `ApiVersions` advertises.
    UnsupportedVersion(ApiKey, i16),
    /// The body does not match its schema.
    Body(ApiKey, i16, DecodeError),
    /// An `acks=0` append failed. Closing the connection is the only way to report that.
    UnacknowledgedAppendFailed,
    /// The client disconnected while the request was queued.
    Disconnected,
    /// This node is isolated, so the client should get its metadata from another node.
    Isolated,
    /// The group's coordinator has moved, and this client would not retry if it got an error code.
    CoordinatorMoved,
    /// The SASL session expired while the request was queued.
    SessionExpired,
    /// The request's batches are waiting for slow replicas while holding memory that others need.
    Backlog,
    /// The broker is shutting down.
    Stopping,
}

impl std::fmt::Display for RequestError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            RequestError::Header(error) => write!(f, "malformed request header: {error}"),
            RequestError::UnknownApi(key) => write!(f, "unknown API key {key}"),
            RequestError::UnsupportedVersion(key, version) => {
                write!(f, "{key:?} version {version} is not supported")
            }
            RequestError::Body(key, version, error) => write!(f, "malformed {key:?} v{version}: {error}"),
            RequestError::UnacknowledgedAppendFailed => write!(f, "an append with acks=0 failed"),
            RequestError::Disconnected => write!(f, "the client disconnected"),
            RequestError::Isolated => {
                write!(f, "this node is isolated from the cluster and does not know the current leaders")
            }
            RequestError::SessionExpired => write!(f, "the session expired while the request was queued"),
            RequestError::CoordinatorMoved => write!(f, "the group's coordinator has moved"),
            RequestError::Backlog => {
                write!(
                    f,
                    "too many batches are waiting for slow replicas while other requests need their memory"
                )
            }
            RequestError::Stopping => write!(f, "the broker is shutting down"),
        }
    }
}

/// Returns the maximum heap size of a decoded request's arrays. The limit for produce is tighter: its arrays
/// take little more than the frame, unless it lists partitions without records.
pub fn heap_bytes_max(key: ApiKey, frame_bytes: usize) -> usize {
    let api_limit = if key == ApiKey::Produce {
        2 * frame_bytes + limits::PRODUCE_WORK_THRESHOLD_BYTES
    } else {
        usize::MAX
    };
    api_limit.min(limits::REQUEST_HEAP_BYTES_MAX)
}

/// Acquires the resources that the [`table`] declares for a request, and decodes its body. Decoding a large
/// body yields periodically.
pub async fn decode<M: Message>(context: &Context, request: &mut IncomingRequest) -> Result<M, RequestError> {
    reserve_for_decoding(context, request).await?;
    let body = decode_body(request).await?;
    if let MemoryEstimate::FromArrays { threshold_bytes, factor } = request.api.memory
        && request.body.heap_bytes() >= threshold_bytes
    {
        // Keep waiting if the client disconnects, because an `acks=0` producer expects its records to be stored.
        request.permit.grow(&context.shard, request.body.heap_bytes() * factor).await;
    }
    Ok(body)
}

/// Acquires the resources that depend only on the API and the size of the frame.
pub(super) async fn reserve_for_decoding(
    context: &Context,
    request: &mut IncomingRequest,
) -> Result<(), RequestError> {
    if let MemoryEstimate::FromFrame { threshold_bytes, factor } = request.api.memory
        && request.frame_bytes >= threshold_bytes
    {
        request.grow(context, request.frame_bytes * factor).await?;
    }
    if request.api.response == ResponseSize::Large {
        request.grow_for_large_response(context).await?;
    }
    Ok(())
}

/// Decodes the body of a request that has passed [`reserve_for_decoding`].
pub(super) async fn decode_body<M: Message>(request: &mut IncomingRequest) -> Result<M, RequestError> {
    let version = request.header.api_version;
    let decoded = if request.body.remaining() > limits::DECODE_STEP_BYTES {
        let mut codec_yield = CodecYield::default();
        // Boxed because the decoder's deeply nested state would enlarge the future of every connection.
        Box::pin(M::decode_paced(&mut request.body, version, &mut codec_yield)).await
    } else {
        M::decode(&mut request.body, version)
    };
    decoded.map_err(|error| RequestError::Body(request.key, version, error))
}
