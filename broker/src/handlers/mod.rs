//! One handler per API, and the one table that names them.
//!
//! A request is served in two parts. [`begin`] runs in the order of arrival and fixes what order must fix: a
//! produce request is checked and staged there. The [`Reply`] it leaves is finished when it reaches the head of
//! its connection's queue; everything but produce does all of its work in that second part.

pub mod alter_configs;
pub mod api_versions;
pub mod auto_create;
pub mod brokers;
pub mod client_quotas;
pub mod context;
pub mod create_partitions;
pub mod create_topics;
pub mod delete_records;
pub mod delete_topics;
pub mod describe_cluster;
pub mod describe_configs;
pub mod describe_log_dirs;
pub mod describe_topic_partitions;
pub mod fan_out;
pub mod fetch;
pub mod fetch_sessions;
pub mod find_coordinator;
pub mod groups;
pub mod init_producer_id;
pub mod list_offsets;
pub mod metadata;
pub mod missing;
pub mod offset_commit;
pub mod offset_fetch;
pub mod offset_for_leader_epoch;
pub mod origins;
pub mod paced;
pub mod partitions;
pub mod produce;
pub mod reply;
pub mod settings_left;
pub mod table;

use std::cell::OnceCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use reactor::Instant;
use reactor::planted::{Planted, planted};
use reactor::sync::Permit;
use storage::Origin;
use storage::fair_line::Keeps;
use wire::kafka::api_key::ApiKey;
use wire::kafka::header::RequestHeader;
use wire::kafka::{DecodeError, Reader, Str};

use crate::control::ControlClient;
use crate::limits;
use crate::metrics::Metrics;
use crate::shard::budget::Charge;
use crate::shard::memory::Held;
pub use context::{Context, Peer};
use origins::share_of;
use produce::ProduceReply;
use reply::Response;
use storage::fair_turns::FairTurn;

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
    /// Who sent it.
    pub peer: Peer,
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
    /// Whose share is used for what the broker remembers by this request.
    pub fn origin(&self, context: &Context) -> Origin {
        let client_id = || self.header.client_id.as_deref().unwrap_or("");
        *self.origin.get_or_init(|| context.origins.of(self.peer.address, client_id()))
    }

    /// The turn to make an answer that tells of about so many things; none if the request has it.
    pub async fn long_turn(&self, context: &Context, things: usize) -> Result<Option<FairTurn>, Refusal> {
        if self.long.is_some() {
            return Ok(None);
        }
        let turn = context.shard.long_answers.take(self.origin(context), things, self.keeps());
        self.in_turn(turn).await.map(Some)
    }

    /// Which memories that others wait for it has a part of: none, or one of those for frames, and perhaps work.
    fn keeps(&self) -> Keeps {
        let sizes = [0, limits::FRAME_SMALL_BYTES, limits::FRAME_LARGE_BYTES];
        let frame = sizes.iter().filter(|bytes| self.charge.bytes() > **bytes).count();
        Keeps(2 * frame as u8 + u8::from(self.work.is_some()))
    }

    /// Whether others wait for memory of which it has a part.
    pub fn keeps_others_waiting(&self) -> bool {
        self.charge.is_wanted() || self.work.as_ref().is_some_and(|work| work.is_over(Duration::ZERO))
    }

    /// Waits for what others have now. Who has left does not: else he would keep his connection, and his place before himself.
    pub async fn in_turn<T>(&self, awaited: impl Future<Output = T>) -> Result<T, Refusal> {
        let given = self.peer.presence.unless_left(limits::LEFT_SERVED_MAX, awaited).await;
        given.ok_or(Refusal::Left)
    }

    /// The control thread, which does what it is asked in the turns of this client.
    pub fn control(&self, context: &Context) -> ControlClient {
        context.control.on_behalf_of(self.origin(context))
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

/// What is left of a request when its part that fixes order is done.
pub enum Reply {
    /// Appends that are on their way to the disk.
    Produce(ProduceReply),
    /// A request that is yet to run.
    Serial(Serial),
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
            Refusal::Stopping => write!(f, "the broker is stopping"),
        }
    }
}

/// The part of a request that runs in order of arrival.
pub async fn begin(
    context: &Rc<Context>,
    peer: Peer,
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
    let frame_bytes = frame.len();
    let mut body = Reader::with_heap(frame, table::heap_bytes_max(key, frame_bytes));
    let header = RequestHeader::decode(&mut body).map_err(Refusal::Header)?;
    let arrived = reactor::now();
    peer.presence.note_request(arrived);
    let mut request = Incoming {
        header,
        key,
        body,
        frame_bytes,
        peer,
        arrived,
        charge,
        work: None,
        change: None,
        long: None,
        origin: OnceCell::new(),
    };
    // However many connections the client has, and whatever it asks, others have their turns in between.
    reactor::join_share(share_of(request.origin(context)));
    if key == ApiKey::Produce {
        let arrived = request.arrived;
        let (reply, throttle) = produce::begin(context, &mut request).await?;
        if reply.is_none() {
            context.shard.metrics.answered(key, arrived.elapsed(), &[]);
        }
        return Ok(Begun { reply: reply.map(Reply::Produce), throttle });
    }
    let reply = Reply::Serial(Serial { context: context.clone(), request, let_go_bytes: 0 });
    Ok(Begun { reply: Some(reply), throttle: Duration::ZERO })
}

impl Reply {
    /// Whether the requests behind this one wait for it.
    pub fn is_serial(&self) -> bool {
        matches!(self, Reply::Serial(_))
    }

    /// Whether the answer needs no more waiting.
    pub fn is_ready(&mut self) -> bool {
        match self {
            Reply::Produce(reply) => reply.is_ready(),
            Reply::Serial(_) => false,
        }
    }

    /// Gives up what it is charged with as a request, as far as that can be: its client does not read the answers before it. How
    /// many bytes it keeps all the same, charged to nobody.
    pub fn let_go(&mut self) -> usize {
        match self {
            Reply::Produce(reply) => reply.let_go(),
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
        let (key, arrived) = match self {
            Reply::Produce(reply) => (ApiKey::Produce, reply.arrived()),
            Reply::Serial(serial) => (serial.request.key, serial.request.arrived),
        };
        let answer = match self {
            Reply::Produce(reply) => reply.finish().await?,
            Reply::Serial(serial) => Some(table::run(&serial.context, &mut serial.request).await?),
        };
        let errors = answer.as_ref().map_or(&[][..], |answer| answer.errors.as_slice());
        metrics.answered(key, arrived.elapsed(), errors);
        Ok(answer)
    }
}
