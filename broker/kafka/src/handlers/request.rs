//! An incoming request from its frame to its decoded body: its memory charges, the permits that it waits for,
//! and the errors that close its connection.

use std::cell::OnceCell;
use std::rc::Rc;

use broker_controller::ControlClient;
use broker_model::metadata::view::Access;
use broker_model::session::Session;
use broker_server::peer::Caller;
use broker_shard::budgets::memory::MemoryCharge;
use broker_shard::budgets::permit::RequestPermit;
use broker_shard::budgets::requests::{FrameCharge, RequestClass};
use broker_shard::codec_yield::CodecYield;
use bytes::Bytes;
use reactor::Instant;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;
use reactor::resource::FairPermit;
use reactor::resource::HoldClass;
use reactor::sync::Permit;
use wire::kafka::api_key::ApiKey;
use wire::kafka::header::RequestHeader;
use wire::kafka::{DecodeError, ErrorCode, Message, Reader, Str};

use super::brokers::Brokers;
use super::{Context, KafkaProtocol, Peer};
use crate::limits;

/// A request whose header is decoded and whose body is still in its frame.
pub struct IncomingRequest {
    /// The request header.
    pub header: RequestHeader,
    /// The API key.
    pub key: ApiKey,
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
    /// The memory that the request holds.
    pub permit: RequestPermit,
    /// The client's permit for a large metadata mutation, if this request holds it.
    pub mutation_permit: Option<Permit>,
    /// The large-response permit, if it was acquired before the request was decoded.
    pub response_permit: Option<FairPermit>,
    client_key: OnceCell<ClientKey>,
}

impl IncomingRequest {
    /// Decodes the header of a frame that has just arrived.
    pub fn from_frame(
        key: ApiKey,
        protocol: Rc<KafkaProtocol>,
        peer: Rc<Peer>,
        frame: Bytes,
        charge: FrameCharge,
    ) -> Result<IncomingRequest, RequestError> {
        let frame_bytes = frame.len();
        let mut body = Reader::with_heap(frame, heap_bytes_max(key, frame_bytes));
        let header = RequestHeader::decode(&mut body).map_err(RequestError::Header)?;
        let arrived = reactor::now();
        peer.liveness.record_request(arrived);
        let (mutation_permit, response_permit, client_key) = (None, None, OnceCell::new());
        let session = peer.session.borrow().clone();
        Ok(IncomingRequest {
            header,
            key,
            body,
            frame_bytes,
            protocol,
            peer,
            session,
            arrived,
            permit: RequestPermit::new(charge),
            mutation_permit,
            response_permit,
            client_key,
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

    /// Waits for a permit to build a response with about `item_count` items. Returns `None` if the request
    /// already holds one.
    ///
    /// The permit must not be held while waiting for the control thread, which can take seconds in a cluster.
    pub async fn acquire_response_permit(
        &self,
        context: &Context,
        item_count: usize,
    ) -> Result<Option<FairPermit>, RequestError> {
        if self.response_permit.is_some() {
            return Ok(None);
        }
        let acquire = context.shard.large_responses.acquire(
            self.client_key(context),
            item_count,
            self.held_resources(),
        );
        self.wait_while_connected(acquire).await.map(Some)
    }

    /// Returns which contended memory the request holds, as a class for fair queuing: its frame pool, if any,
    /// and whether it has working memory.
    pub fn held_resources(&self) -> HoldClass {
        let sizes = [0, limits::FRAME_SMALL_BYTES, limits::FRAME_LARGE_BYTES];
        let frame = sizes.iter().filter(|bytes| self.permit.charge.bytes() > **bytes).count();
        HoldClass(2 * frame as u8 + u8::from(self.permit.work.is_some()))
    }

    /// Returns whether other requests are waiting for memory that this request holds.
    pub fn blocks_others(&self) -> bool {
        self.permit.blocks_others()
    }

    /// Awaits a contended resource, but gives up shortly after the client closes its side. Otherwise the dead
    /// connection would stay open and queue ahead of the same client's new requests.
    pub async fn wait_while_connected<T>(&self, acquire: impl Future<Output = T>) -> Result<T, RequestError> {
        let acquired =
            self.peer.liveness.timeout_after_close(limits::HALF_CLOSED_WAIT_TIMEOUT, acquire).await;
        acquired.ok_or(RequestError::Disconnected)
    }

    /// Returns a control plane client whose commands are queued fairly on behalf of this request's client.
    pub fn control(&self, context: &Context) -> ControlClient {
        assert!(
            self.response_permit.is_none(),
            "{} must not wait for the control thread while holding the large-response permit",
            self.key
        );
        context.control.on_behalf_of(self.client_key(context), &self.session)
    }

    /// Parks the request: charges `retained_bytes` to the parked account, and releases the frame and working
    /// memory.
    ///
    /// Returns `None` if the account has no capacity. The request then keeps its memory and must not wait.
    /// After parking, the caller must not keep any slice of a frame larger than
    /// [`limits::PARKED_UNCHARGED_BYTES`].
    pub fn park(&mut self, context: &Context, retained_bytes: usize) -> Option<MemoryCharge> {
        let parked = &context.shard.memory.parked;
        let charge = if retained_bytes <= limits::PARKED_UNCHARGED_BYTES {
            // This fits in the per-connection allowance. Charging it would let many idle connections fill the
            // account.
            parked.force_charge(0)
        } else {
            parked.try_charge(self.client_key(context), retained_bytes)?
        };
        if self.is_large() {
            self.header.client_id = self.header.client_id.as_ref().map(Str::detached);
        }
        self.body = Reader::new(Bytes::new());
        if !is_injected(InjectedBug::ParkedKeepsFrame) {
            self.permit.charge = FrameCharge::default();
        }
        self.permit.work = None;
        Some(charge)
    }

    /// Parks a request with `item_count` items that will wait for the disk. If that fails, the request keeps
    /// its memory and gets a short deadline. Its strings must not be slices of a [large](Self::is_large)
    /// frame.
    pub fn park_for_disk(&mut self, context: &Context, item_count: usize) -> ParkResult {
        match self.park(context, self.frame_bytes + item_count * limits::PARKED_ITEM_BYTES) {
            Some(charge) => ParkResult::Parked(charge),
            None => ParkResult::NoCapacity { deadline: reactor::now() + limits::PARK_FAILED_READ_TIMEOUT },
        }
    }

    /// Returns whether the frame is too large for slices of it to be kept for long.
    pub fn is_large(&self) -> bool {
        self.frame_bytes > limits::PARKED_UNCHARGED_BYTES
    }
}

/// The result of trying to park a request that waits for the disk.
pub enum ParkResult {
    /// The request is parked and holds this charge.
    Parked(MemoryCharge),
    /// The parked account had no capacity, so the request still holds its memory.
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

/// Decodes a request's body and reserves [working memory](broker_shard::budgets::memory::WorkingMemory) for
/// it if it is large. Decoding a large body yields periodically.
pub async fn decode<M: Message>(context: &Context, request: &mut IncomingRequest) -> Result<M, RequestError> {
    let work = context.shard.memory.work_for(request.key.into());
    if request.key != ApiKey::Produce {
        if request.frame_bytes >= limits::WORK_THRESHOLD_BYTES || fetch_needs_working_memory(context, request)
        {
            if has_large_response(request.key) {
                // Only one such request runs at a time, so it needs no working memory. It must not wait for
                // any either, because the holders may be waiting for this permit.
                let item_count = request.frame_bytes / limits::REQUEST_ITEM_BYTES_MIN;
                request.response_permit = request.acquire_response_permit(context, item_count).await?;
            } else {
                reserve_working_memory(context, request, request.frame_bytes * limits::WORK_PER_FRAME_BYTE)
                    .await?;
            }
        }
        let is_uncharged =
            RequestClass::from(request.key) == RequestClass::Mutation && request.permit.work.is_none();
        let undecoded = is_uncharged.then(|| request.body.clone());
        let body = decode_body(request).await?;
        let may_wait =
            matches!(RequestClass::from(request.key), RequestClass::Admin | RequestClass::Mutation);
        if may_wait && request.frame_bytes < limits::FRAME_TINY_BYTES {
            // Tiny frames are charged to the pool of requests that never block, so release the charge before
            // this one does.
            request.permit.charge = FrameCharge::default();
        }
        let heap_bytes = request.body.heap_bytes();
        let Some(undecoded) = undecoded.filter(|_| heap_bytes >= limits::MUTATION_WORK_THRESHOLD_BYTES)
        else {
            return Ok(body);
        };
        // Wait in encoded form, which is much smaller, and decode again afterwards.
        drop(body);
        request.body = undecoded;
        reserve_working_memory(context, request, heap_bytes * limits::WORK_PER_HEAP_BYTE).await?;
        return decode_body(request).await;
    }
    let body = decode_body(request).await?;
    let heap_bytes = request.body.heap_bytes();
    if heap_bytes >= limits::PRODUCE_WORK_THRESHOLD_BYTES {
        let work_bytes = heap_bytes * limits::WORK_PER_HEAP_BYTE;
        request.permit.work = Some(work.reserve(request.client_key(context), work_bytes).await);
    }
    Ok(body)
}

/// Returns whether this is a fetch that may fail to park. It then waits for working memory in encoded form,
/// because its decoded lists are five times as large.
fn fetch_needs_working_memory(context: &Context, request: &IncomingRequest) -> bool {
    let retained_bytes = request.frame_bytes * limits::WORK_PER_FRAME_BYTE;
    request.key == ApiKey::Fetch
        && request.frame_bytes >= limits::FRAME_TINY_BYTES
        && context.shard.memory.parked.try_charge(request.client_key(context), retained_bytes).is_none()
}

/// Waits for `bytes` of working memory for a non-produce request. A metadata mutation first acquires its
/// client's mutation permit.
pub async fn reserve_working_memory(
    context: &Context,
    request: &mut IncomingRequest,
    bytes: usize,
) -> Result<(), RequestError> {
    let (class, origin) = (RequestClass::from(request.key), request.client_key(context));
    if class == RequestClass::Mutation {
        request.mutation_permit =
            Some(request.wait_while_connected(context.shard.large_mutations.acquire(origin)).await?);
    }
    request.permit.work = Some(
        request.wait_while_connected(context.shard.memory.work_for(class).reserve(origin, bytes)).await?,
    );
    Ok(())
}

/// Returns whether a large request for this API gets a large response
/// ([`respond_large`](super::response::respond_large)).
fn has_large_response(key: ApiKey) -> bool {
    matches!(
        key,
        ApiKey::DescribeConfigs
            | ApiKey::DescribeLogDirs
            | ApiKey::DescribeTopicPartitions
            | ApiKey::DescribeGroups
            | ApiKey::ConsumerGroupDescribe
            | ApiKey::ListGroups
            | ApiKey::OffsetFetch
            | ApiKey::AlterReplicaLogDirs
            | ApiKey::DescribeUserScramCredentials
            | ApiKey::DescribeProducers
            | ApiKey::DescribeTransactions
            | ApiKey::ListTransactions
            | ApiKey::ListConfigResources
    )
}

async fn decode_body<M: Message>(request: &mut IncomingRequest) -> Result<M, RequestError> {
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
