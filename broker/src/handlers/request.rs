//! A request from its frame to its body: what it is charged with, what it waits for, and why it may be refused.

use std::cell::OnceCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use reactor::Instant;
use reactor::planted::{Planted, planted};
use reactor::sync::Permit;
use storage::Origin;
use storage::fair_line::Keeps;
use storage::fair_turns::FairTurn;
use wire::kafka::api_key::ApiKey;
use wire::kafka::header::RequestHeader;
use wire::kafka::{DecodeError, ErrorCode, Message, Reader, Str};

use super::context::{Context, Peer};
use crate::control::ControlClient;
use crate::limits;
use crate::metadata::view::Access;
use crate::session::Session;
use crate::shard::budgets::memory::Held;
use crate::shard::budgets::requests::{Charge, Of};
use crate::shard::turn::Turn;

/// A request as it lies in its frame, header read.
pub struct Incoming {
    /// The request's header.
    pub header: RequestHeader,
    /// Which API.
    pub key: ApiKey,
    /// Positioned at the body.
    pub body: Reader,
    /// Of header and body.
    pub frame_bytes: usize,
    /// Its connection.
    pub peer: Rc<Peer>,
    /// Who sent it.
    pub session: Session,
    /// When its last byte had come.
    pub arrived: Instant,
    /// What its frame is charged with.
    pub charge: Charge,
    /// What it is taken apart into, if that is much.
    pub work: Option<FairTurn>,
    /// Whether it is the one large change of its client that is at work.
    pub change: Option<Permit>,
    /// The turn of long answers, if it was waited for before the request was taken apart.
    pub long: Option<FairTurn>,
    origin: OnceCell<Origin>,
}

impl Incoming {
    /// Reads the header of a frame whose last byte has just come.
    pub fn read(key: ApiKey, peer: Rc<Peer>, frame: Bytes, charge: Charge) -> Result<Incoming, Refusal> {
        let frame_bytes = frame.len();
        let mut body = Reader::with_heap(frame, heap_bytes_max(key, frame_bytes));
        let header = RequestHeader::decode(&mut body).map_err(Refusal::Header)?;
        let arrived = reactor::now();
        peer.presence.note_request(arrived);
        let (work, change, long, origin) = (None, None, None, OnceCell::new());
        let session = peer.session.borrow().clone();
        Ok(Incoming {
            header,
            key,
            body,
            frame_bytes,
            peer,
            session,
            arrived,
            charge,
            work,
            change,
            long,
            origin,
        })
    }

    /// Whose share is used for what the broker remembers by this request.
    pub fn origin(&self, context: &Context) -> Origin {
        let client_id = || self.header.client_id.as_deref().unwrap_or("");
        *self.origin.get_or_init(|| context.origins.of(self.session.address, client_id()))
    }

    /// Whether its client may do this with a group, by the ACLs that hold now.
    pub fn may_group(&self, context: &Context, id: &str, access: Access) -> Result<(), ErrorCode> {
        context
            .shard
            .with_view(&self.session, |view| view.may_group(id, access))
            .map_err(|denied| denied.code)
    }

    /// The turn to make an answer that tells of about so many things; none if the request has it. Nobody waits for the control
    /// thread with it: in a cluster that may take seconds.
    pub async fn long_turn(&self, context: &Context, things: usize) -> Result<Option<FairTurn>, Refusal> {
        if self.long.is_some() {
            return Ok(None);
        }
        let turn = context.shard.long_answers.take(self.origin(context), things, self.keeps());
        self.in_turn(turn).await.map(Some)
    }

    /// Which memories that others wait for it has a part of: none, or one of those for frames, and perhaps work.
    pub fn keeps(&self) -> Keeps {
        let sizes = [0, limits::FRAME_SMALL_BYTES, limits::FRAME_LARGE_BYTES];
        let frame = sizes.iter().filter(|bytes| self.charge.bytes() > **bytes).count();
        Keeps(2 * frame as u8 + u8::from(self.work.is_some()))
    }

    /// Whether others wait for memory of which it has a part.
    pub fn keeps_others_waiting(&self) -> bool {
        is_wanted(&self.charge, self.work.as_ref())
    }

    /// Waits for what others have now. Who has left does not: else he would keep his connection, and his place before himself.
    pub async fn in_turn<T>(&self, awaited: impl Future<Output = T>) -> Result<T, Refusal> {
        let given = self.peer.presence.unless_left(limits::LEFT_SERVED_MAX, awaited).await;
        given.ok_or(Refusal::Left)
    }

    /// The control thread, which does what it is asked in the turns of this client.
    pub fn control(&self, context: &Context) -> ControlClient {
        assert!(self.long.is_none(), "{} would wait with the turn of long answers", self.key);
        context.control.on_behalf_of(self.origin(context), &self.session)
    }

    /// The request only waits from now on, and keeps `keeps` bytes and little else: its frame and its work are given back. `None`
    /// when there is no room for so much; then it keeps what it has, and must not wait.
    ///
    /// Nothing that is a slice of a frame above [`limits::PARKED_LITTLE_BYTES`] may be kept beyond this.
    pub fn park(&mut self, context: &Context, keeps: usize) -> Option<Held> {
        let parked = &context.shard.memory.parked;
        let held = if keeps <= limits::PARKED_LITTLE_BYTES {
            // Within what any connection may cost: very many of them must not leave others without room.
            parked.hold_anyway(0)
        } else {
            parked.hold(self.origin(context), keeps)?
        };
        if self.is_large() {
            self.header.client_id = self.header.client_id.as_ref().map(Str::detached);
        }
        self.body = Reader::new(Bytes::new());
        if !planted(Planted::ParkedKeepsFrame) {
            self.charge = Charge::default();
        }
        self.work = None;
        Some(held)
    }

    /// The same for one that waits for the disk, when there is room; else it keeps what it has, and has little time. It names so many
    /// things, by texts that are no slices of a [large](Self::is_large) frame.
    pub fn park_for_disk(&mut self, context: &Context, things: usize) -> Parked {
        match self.park(context, self.frame_bytes + things * limits::PARKED_NAMED_BYTES) {
            Some(held) => Parked::Yes(held),
            None => Parked::No { until: reactor::now() + limits::NOT_PARKED_READ_MAX },
        }
    }

    /// Whether its frame is so large that nothing may keep a slice of it for long.
    pub fn is_large(&self) -> bool {
        self.frame_bytes > limits::PARKED_LITTLE_BYTES
    }
}

/// Whether others wait for memory of which these are parts.
pub(super) fn is_wanted(frame: &Charge, work: Option<&FairTurn>) -> bool {
    frame.is_wanted() || work.is_some_and(|work| work.is_over(Duration::ZERO))
}

/// Whether a request that waits for the disk has given back the memory that others wait for.
pub enum Parked {
    /// It has, and keeps this.
    Yes(Held),
    /// There was no room for that.
    No {
        /// What has not begun by then is refused, to be asked for again.
        until: Instant,
    },
}

impl Parked {
    /// Whether nothing more of it may begin.
    pub fn is_over(&self) -> bool {
        matches!(self, Parked::No { until } if reactor::now() >= *until)
    }
}

/// Why a connection is closed instead of answered, as Kafka closes it.
#[derive(Debug)]
pub enum Refusal {
    /// The frame ends inside the header, or the header is malformed.
    Header(DecodeError),
    /// A key that no Kafka client may send here.
    UnknownApi(i16),
    /// A version outside of what `ApiVersions` advertises.
    UnsupportedVersion(ApiKey, i16),
    /// The body does not follow its schema.
    Body(ApiKey, i16, DecodeError),
    /// `acks=0` leaves no other way to report that the append failed.
    UnacknowledgedAppendFailed,
    /// The client has gone before it was its turn.
    Left,
    /// Who leads is better asked of another node.
    CutOff,
    /// Told so, this client would not ask again.
    CoordinatorMoved,
    /// Its login has ended while it waited.
    LoginOver,
    /// Its batches are late, and keep memory from others.
    Backlog,
    /// The broker is stopping.
    Stopping,
}

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Refusal::Header(error) => write!(f, "malformed request header: {error}"),
            Refusal::UnknownApi(key) => write!(f, "unknown api key {key}"),
            Refusal::UnsupportedVersion(key, version) => {
                write!(f, "{key:?} version {version} is not supported")
            }
            Refusal::Body(key, version, error) => write!(f, "malformed {key:?} v{version}: {error}"),
            Refusal::UnacknowledgedAppendFailed => write!(f, "an append with acks=0 failed"),
            Refusal::Left => write!(f, "the client has gone"),
            Refusal::CutOff => write!(f, "this node is cut off from others, and does not know who leads"),
            Refusal::LoginOver => write!(f, "its request has outlived its login"),
            Refusal::CoordinatorMoved => write!(f, "the coordinator of its group has moved"),
            Refusal::Backlog => {
                write!(f, "too many batches wait for slow replicas, and others for their memory")
            }
            Refusal::Stopping => write!(f, "the broker is stopping"),
        }
    }
}

/// What the arrays of a request may take. Those of a produce request take little more than its frame, unless it names partitions
/// without records.
pub fn heap_bytes_max(key: ApiKey, frame_bytes: usize) -> usize {
    let own = if key == ApiKey::Produce {
        2 * frame_bytes + limits::PRODUCE_WORK_FROM_HEAP_BYTES
    } else {
        usize::MAX
    };
    own.min(limits::REQUEST_HEAP_BYTES_MAX)
}

/// The body of a request, when there is room for what it is taken apart into ([`crate::shard::budgets::memory::Work`]). A long one is
/// read with rests, in which others of the shard run.
pub async fn decode<M: Message>(context: &Context, request: &mut Incoming) -> Result<M, Refusal> {
    let work = context.shard.memory.work_of(request.key.into());
    if request.key != ApiKey::Produce {
        if request.frame_bytes >= limits::WORK_FROM_BYTES || will_be_work(context, request) {
            if has_long_answer(request.key) {
                // One at a time, so it needs no work: others may hold that while they wait for this turn.
                let things = request.frame_bytes / limits::THING_NAMED_BYTES;
                request.long = request.long_turn(context, things).await?;
            } else {
                begin_work(context, request, request.frame_bytes * limits::WORK_A_BYTE).await?;
            }
        }
        let is_uncounted = Of::from(request.key) == Of::Change && request.work.is_none();
        let unread = is_uncounted.then(|| request.body.clone());
        let body = take_apart(request).await?;
        let may_wait = matches!(Of::from(request.key), Of::Admin | Of::Change);
        if may_wait && request.frame_bytes < limits::FRAME_TINY_BYTES {
            // It was charged with what those need who wait for nobody.
            request.charge = Charge::default();
        }
        let heap_bytes = request.body.heap_bytes();
        let Some(unread) = unread.filter(|_| heap_bytes >= limits::CHANGE_WORK_FROM_HEAP_BYTES) else {
            return Ok(body);
        };
        // It waits as it came.
        drop(body);
        request.body = unread;
        begin_work(context, request, heap_bytes * limits::PRODUCE_WORK_A_HEAP_BYTE).await?;
        return take_apart(request).await;
    }
    let body = take_apart(request).await?;
    let heap_bytes = request.body.heap_bytes();
    if heap_bytes >= limits::PRODUCE_WORK_FROM_HEAP_BYTES {
        let work_bytes = heap_bytes * limits::PRODUCE_WORK_A_HEAP_BYTE;
        request.work = Some(work.begin(request.origin(context), work_bytes).await);
    }
    Ok(body)
}

/// Whether it is a fetch that may find no room to wait in. It then waits for work as it came: its lists are five times as large.
fn will_be_work(context: &Context, request: &Incoming) -> bool {
    let keeps = request.frame_bytes * limits::WORK_A_BYTE;
    request.key == ApiKey::Fetch
        && request.frame_bytes >= limits::FRAME_TINY_BYTES
        && context.shard.memory.parked.hold(request.origin(context), keeps).is_none()
}

/// Waits for room for what a request that does not produce is taken apart into.
pub async fn begin_work(context: &Context, request: &mut Incoming, bytes: usize) -> Result<(), Refusal> {
    let (kind, origin) = (Of::from(request.key), request.origin(context));
    if kind == Of::Change {
        request.change = Some(request.in_turn(context.shard.large_changes.begin(origin)).await?);
    }
    request.work = Some(request.in_turn(context.shard.memory.work_of(kind).begin(origin, bytes)).await?);
    Ok(())
}

/// Whether the answer to a long request is a long one ([`answer_long`](super::response::answer_long)).
fn has_long_answer(key: ApiKey) -> bool {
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

async fn take_apart<M: Message>(request: &mut Incoming) -> Result<M, Refusal> {
    let version = request.header.api_version;
    let decoded = if request.body.left() > limits::DECODE_STEP_BYTES {
        let mut turn = Turn::default();
        // In a box: the state of so deep a walk would else be part of every connection.
        Box::pin(M::decode_paced(&mut request.body, version, &mut turn)).await
    } else {
        M::decode(&mut request.body, version)
    };
    decoded.map_err(|error| Refusal::Body(request.key, version, error))
}
