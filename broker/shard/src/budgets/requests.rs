//! Bounds the memory that in-flight request frames hold on a shard.
//!
//! Each frame is charged by its size to one of several pools. Small frames (up to
//! [`limits::FRAME_SMALL_BYTES`]), medium frames and large frames (above [`limits::FRAME_LARGE_BYTES`]) use
//! separate pools, so that light clients never wait for heavy ones. Small and medium frames are split further
//! by [`RequestClass`], because appends may wait for the disk and mutations for the control plane. Small
//! appends from light producers have a pool of their own.
//!
//! A small frame is charged once it is complete. Larger frames are charged in chunks as they arrive
//! ([`super::frame_pool`]). While more than half of a pool is in use, chunks are small and no larger than
//! what has already arrived. A frame that exceeds the large pool overflows into the medium produce pool,
//! whose headroom remains available to other waiters. Tiny admin and mutation requests are charged only until
//! they are decoded, so they never block others.
//!
//! If a frame cannot be charged, its connection is not read until memory is available. Addresses are served
//! in rotation, and the frames of one address in arrival order.
//!
//! # Stalled frames
//!
//! While others wait for memory, a partial frame must deliver one chunk per [`limits::FRAME_STALL_TIMEOUT`].
//! The timeout is shorter when mutually exclusive frames are queued, because each of them could stall in
//! turn. The connections that have stalled longest are closed until the waiters fit.
//!
//! A chunk is 64 KiB, or 1/32 of a frame above 2 MiB. A slow link may not sustain that rate for a 100 MB
//! frame, but otherwise the waiters would be blocked for the whole transfer. The broker cannot tell a slow
//! client from a hostile one, and tolerates both as long as memory is not contended.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use broker_model::metrics::BudgetSnapshot;
use reactor::metrics::{Counter, Gauge, GaugeGuard};
use reactor::{Instant, Shutdown, TcpStream};
use storage::Weight;
use tracing::info;
use wire::kafka::ApiKey;

use super::frame_pool::{FramePool, FrameReservation};
use super::log_rate_limiter::LogRateLimiter;
use super::network::network;
use super::producer_rate::{ProducerRate, ProducerRates};
use crate::limits::{self, Budgets};

/// Identifies a frame pool by request class and frame size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PoolKind {
    /// Appends up to [`limits::FRAME_SMALL_BYTES`] from light producers.
    LightProduce,
    /// Small appends from heavy producers.
    SmallProduce,
    /// Other small requests.
    Small,
    /// Small admin requests, which may have to wait for each other.
    SmallAdmin,
    /// Small metadata mutations.
    SmallMutation,
    /// Admin requests up to [`limits::FRAME_LARGE_BYTES`].
    MediumAdmin,
    /// Medium-sized metadata mutations.
    MediumMutation,
    /// Medium-sized requests that never block while they hold their frame.
    Medium,
    /// Medium-sized appends, and the overflow of frames that exceed the large pool.
    MediumProduce,
    /// Frames above [`limits::FRAME_LARGE_BYTES`].
    Large,
}

impl PoolKind {
    const ALL: [PoolKind; 10] = [
        PoolKind::LightProduce,
        PoolKind::SmallProduce,
        PoolKind::Small,
        PoolKind::SmallAdmin,
        PoolKind::SmallMutation,
        PoolKind::MediumAdmin,
        PoolKind::MediumMutation,
        PoolKind::Medium,
        PoolKind::MediumProduce,
        PoolKind::Large,
    ];
}

/// Classifies a request by what it may wait for while it holds memory. Each class has its own pools, so a
/// request never waits indirectly for a resource that it does not need.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestClass {
    /// Appends to a log and waits for the disk.
    Append,
    /// Typically describes or lists resources, and may have to wait for other admin requests. This is the
    /// default class.
    Admin,
    /// Changes cluster metadata and waits for the control plane.
    Mutation,
    /// Fetches, heartbeats and other requests that do not block while they hold memory.
    Other,
}

impl From<ApiKey> for RequestClass {
    fn from(key: ApiKey) -> RequestClass {
        match key {
            ApiKey::Produce | ApiKey::OffsetCommit | ApiKey::LeaveGroup => RequestClass::Append,
            // The last three wait for the log or for other group members, but release their memory first.
            ApiKey::Fetch
            | ApiKey::ListOffsets
            | ApiKey::Heartbeat
            | ApiKey::ApiVersions
            | ApiKey::OffsetForLeaderEpoch
            | ApiKey::ConsumerGroupHeartbeat
            | ApiKey::JoinGroup
            | ApiKey::SyncGroup => RequestClass::Other,
            ApiKey::CreateTopics
            | ApiKey::DeleteTopics
            | ApiKey::CreatePartitions
            | ApiKey::AlterConfigs
            | ApiKey::IncrementalAlterConfigs
            | ApiKey::AlterUserScramCredentials
            | ApiKey::CreateAcls
            | ApiKey::DeleteAcls
            | ApiKey::ElectLeaders
            | ApiKey::AlterPartitionReassignments
            | ApiKey::AlterClientQuotas => RequestClass::Mutation,
            _ => RequestClass::Admin,
        }
    }
}

/// The request frame memory of one shard.
pub struct RequestBudget {
    /// The frame pools, indexed by [`PoolKind`].
    pools: [Rc<FramePool>; PoolKind::ALL.len()],
    /// When each pool was last scanned for stalled frames. One scan serves all waiters.
    last_scan: [Cell<Option<Instant>>; PoolKind::ALL.len()],
    waiters: Gauge,
    open: Gauge,
    /// The connections with a partial frame that holds memory. Their number is bounded by the pools, not by
    /// the connection count.
    readers: RefCell<BTreeMap<u64, Rc<Reader>>>,
    next_reader: Cell<u64>,
    producer_rates: ProducerRates,
    evicted: Counter,
    log_limiter: LogRateLimiter,
}

/// The per-connection state that is needed to evict stalled frames.
struct Reader {
    stream: Rc<TcpStream>,
    peer: SocketAddr,
    /// When the broker started waiting for the client's next chunk. `None` if it is not waiting for the
    /// client.
    waiting_since: Cell<Option<Instant>>,
    /// The bytes that the current frame holds, indexed by [`PoolKind`].
    held: [Cell<u64>; PoolKind::ALL.len()],
    closing: Cell<bool>,
    /// Whether the connection is in [`RequestBudget::readers`].
    listed: Cell<bool>,
}

/// A connection's handle to the [`RequestBudget`]. Dropping it unregisters the connection.
pub struct ConnectionBudget {
    budget: Rc<RequestBudget>,
    id: u64,
    reader: Rc<Reader>,
    /// The connection's recent volume of append requests.
    producer_rate: Rc<ProducerRate>,
}

impl Drop for ConnectionBudget {
    fn drop(&mut self) {
        self.end_frame();
        self.budget.producer_rates.disconnect(network(self.reader.peer.ip()));
    }
}

/// The memory charged for one request frame. It is released on drop.
#[derive(Default)]
pub struct FrameCharge {
    reservation: Option<(PoolKind, FrameReservation)>,
    /// The reservation in the medium produce pool for the part of a frame that exceeds its own pool.
    overflow: Option<FrameReservation>,
    /// Whether the frame came from a light or a heavy producer.
    pub weight: Weight,
    /// The rate tracker of the frame's connection. `None` unless the request is an append.
    pub producer_rate: Option<Rc<ProducerRate>>,
}

impl FrameCharge {
    /// Returns whether no memory is charged.
    pub fn is_empty(&self) -> bool {
        self.bytes() == 0
    }

    /// Returns whether other frames are waiting for a pool that this charge uses.
    pub fn is_contended(&self) -> bool {
        self.reservation
            .iter()
            .map(|(_, reservation)| reservation)
            .chain(&self.overflow)
            .any(FrameReservation::is_contended)
    }

    /// Returns the bytes charged so far, which is how much of the frame may be received.
    pub fn bytes(&self) -> usize {
        let reservations = self.reservation.iter().map(|(_, reservation)| reservation).chain(&self.overflow);
        reservations.map(|reservation| reservation.held() as usize).sum()
    }
}

impl RequestBudget {
    /// Creates an empty budget that can hold one frame of `frame_bytes_max` (`socket.request.max.bytes`).
    pub fn new(budgets: &Budgets, frame_bytes_max: u64) -> RequestBudget {
        let total = |kind: PoolKind| match kind {
            PoolKind::LightProduce => budgets.light_produce_bytes,
            PoolKind::SmallProduce => budgets.small_produce_bytes,
            PoolKind::Small => budgets.small_bytes,
            PoolKind::SmallAdmin => budgets.admin_bytes,
            PoolKind::SmallMutation => budgets.mutation_bytes,
            PoolKind::MediumAdmin => budgets.medium_admin_bytes,
            PoolKind::MediumMutation => budgets.medium_mutation_bytes,
            PoolKind::Medium => budgets.medium_bytes,
            PoolKind::MediumProduce => budgets.medium_produce_bytes,
            PoolKind::Large => budgets.large_pool_bytes(frame_bytes_max),
        };
        let new_pool = |kind: PoolKind| match kind {
            PoolKind::LightProduce
            | PoolKind::SmallProduce
            | PoolKind::Small
            | PoolKind::SmallAdmin
            | PoolKind::SmallMutation => {
                let headroom = total(kind) / limits::SMALL_HEADROOM_DIVISOR;
                FramePool::new(total(kind) - headroom, headroom)
            }
            PoolKind::MediumAdmin | PoolKind::MediumMutation | PoolKind::Medium => {
                FramePool::new(total(kind), limits::MEDIUM_HEADROOM_BYTES)
            }
            PoolKind::MediumProduce => FramePool::new(total(kind), limits::MEDIUM_PRODUCE_HEADROOM_BYTES),
            PoolKind::Large => FramePool::new(total(kind), 0),
        };
        RequestBudget {
            pools: PoolKind::ALL.map(new_pool),
            last_scan: Default::default(),
            waiters: Gauge::default(),
            open: Gauge::default(),
            readers: RefCell::default(),
            next_reader: Cell::new(0),
            producer_rates: ProducerRates::default(),
            evicted: Counter::default(),
            log_limiter: LogRateLimiter::default(),
        }
    }

    /// Registers a connection and returns its handle.
    pub fn register(self: &Rc<Self>, stream: Rc<TcpStream>, peer: SocketAddr) -> ConnectionBudget {
        let id = self.next_reader.get();
        self.next_reader.set(id + 1);
        let reader = Rc::new(Reader {
            stream,
            peer,
            waiting_since: Cell::new(None),
            held: Default::default(),
            closing: Cell::new(false),
            listed: Cell::new(false),
        });
        let producer_rate = Rc::new(self.producer_rates.connect(network(peer.ip())));
        ConnectionBudget { budget: self.clone(), id, reader, producer_rate }
    }

    /// Counts a connection as open until the guard is dropped, which should happen after all of its memory is
    /// released.
    pub fn track_connection(&self) -> GaugeGuard<'_> {
        self.open.enter()
    }

    /// Returns the number of open connections.
    pub fn connections(&self) -> usize {
        self.open.get() as usize
    }

    /// Returns the current usage, summed over all pools.
    pub fn snapshot(&self) -> BudgetSnapshot {
        let usages = self.pools.iter().map(|pool| pool.usage());
        let (used_bytes, limit_bytes) = usages.fold((0, 0), |sum, usage| (sum.0 + usage.0, sum.1 + usage.1));
        BudgetSnapshot { limit_bytes, used_bytes, waiters: self.waiters.get(), evicted: self.evicted.get() }
    }

    fn pool(&self, kind: PoolKind) -> &Rc<FramePool> {
        &self.pools[kind as usize]
    }

    /// Closes connections with stalled frames, longest stall first, until the waiters for pool `kind` would
    /// fit.
    fn evict_stalled(&self, kind: PoolKind) {
        let now = reactor::now();
        let last_scan = &self.last_scan[kind as usize];
        if last_scan
            .get()
            .is_some_and(|last_scan| now.since(last_scan) < limits::FRAME_STALL_CHECK_INTERVAL / 2)
        {
            return;
        }
        last_scan.set(Some(now));
        let stall_timeout = self.pool(kind).stall_timeout();
        let readers = self.readers.borrow();
        let stalled = |reader: &Rc<Reader>| {
            let since = reader.waiting_since.get().filter(|since| now.since(*since) >= stall_timeout)?;
            let held_bytes = reader.held[kind as usize].get();
            (held_bytes > 0).then(|| (since, held_bytes, reader.clone()))
        };
        let mut stalled: Vec<_> = readers.values().filter_map(stalled).collect();
        stalled.sort_unstable_by_key(|(since, ..)| *since);
        let mut shortfall = self.pool(kind).shortfall();
        for (_, held_bytes, reader) in stalled {
            if shortfall == 0 {
                return;
            }
            shortfall = shortfall.saturating_sub(held_bytes);
            if !reader.closing.replace(true) {
                self.evicted.add(1);
                if self.log_limiter.allows() {
                    info!(peer = %reader.peer, held_bytes, "closed connection to free memory: client stalled in the middle of a request");
                }
                // The connection's task sees the shutdown, exits and releases the memory.
                let _ = reader.stream.shutdown(Shutdown::Both);
            }
        }
    }
}

impl ConnectionBudget {
    /// Waits until a frame of `len` bytes, or its first chunk, is charged. The stall timer is paused in the
    /// meantime.
    pub async fn begin_frame(&self, len: usize, class: RequestClass) -> FrameCharge {
        self.pause_stall_timer();
        let weight = match class {
            RequestClass::Append => self.producer_rate.record(len),
            RequestClass::Admin | RequestClass::Mutation | RequestClass::Other => Weight::Light,
        };
        let producer_rate = (class == RequestClass::Append).then(|| self.producer_rate.clone());
        let kind = match (len, class) {
            (0..=limits::FRAME_SMALL_BYTES, RequestClass::Append) if weight == Weight::Light => {
                PoolKind::LightProduce
            }
            (0..=limits::FRAME_SMALL_BYTES, RequestClass::Append) => PoolKind::SmallProduce,
            (limits::FRAME_TINY_BYTES..=limits::FRAME_SMALL_BYTES, RequestClass::Admin) => {
                PoolKind::SmallAdmin
            }
            (limits::FRAME_TINY_BYTES..=limits::FRAME_SMALL_BYTES, RequestClass::Mutation) => {
                PoolKind::SmallMutation
            }
            (0..=limits::FRAME_SMALL_BYTES, _) => PoolKind::Small,
            (0..=limits::FRAME_LARGE_BYTES, RequestClass::Admin) => PoolKind::MediumAdmin,
            (0..=limits::FRAME_LARGE_BYTES, RequestClass::Mutation) => PoolKind::MediumMutation,
            (0..=limits::FRAME_LARGE_BYTES, RequestClass::Other) => PoolKind::Medium,
            (0..=limits::FRAME_LARGE_BYTES, RequestClass::Append) => PoolKind::MediumProduce,
            _ => PoolKind::Large,
        };
        let len = len.min(self.budget.pool(kind).total() as usize);
        let first = if len <= limits::FRAME_SMALL_BYTES { len } else { self.chunk_bytes(kind, 0, len) };
        FrameCharge {
            reservation: Some((kind, self.reserve(kind, len, first).await)),
            overflow: None,
            weight,
            producer_rate,
        }
    }

    /// Waits until the next chunk of a frame of `len` bytes is charged, given that `received` bytes have
    /// arrived. Returns how many bytes may be received next, or 0 if the frame is complete. The stall timer
    /// stays paused until [`Self::start_stall_timer`].
    pub async fn reserve_chunk(&self, charge: &mut FrameCharge, received: usize, len: usize) -> usize {
        self.pause_stall_timer();
        while charge.bytes() < len && charge.bytes() <= received {
            let (kind, reservation) = match (&mut charge.reservation, &mut charge.overflow) {
                (_, Some(overflow)) => (PoolKind::MediumProduce, overflow),
                (Some((kind, reservation)), None) if reservation.remaining() > 0 => (*kind, reservation),
                _ => {
                    let remaining = len - charge.bytes();
                    let first = self.chunk_bytes(PoolKind::MediumProduce, received, remaining);
                    charge.overflow = Some(self.reserve(PoolKind::MediumProduce, remaining, first).await);
                    continue;
                }
            };
            let chunk = self.chunk_bytes(kind, received, len).min(reservation.remaining() as usize) as u64;
            if !reservation.try_grow(chunk) {
                let _waiting = self.budget.waiters.enter();
                reservation.grow(chunk, self.reader.peer, || self.budget.evict_stalled(kind)).await;
            }
            self.record_held(kind, reservation);
        }
        // Under contention, receive smaller chunks so that progress is noticed sooner.
        let chunk_max =
            if self.is_contended() { min_progress_bytes(len) } else { limits::FRAME_RECEIVE_BYTES };
        (charge.bytes() - received).min(chunk_max)
    }

    /// Reserves the first `first` of `len` bytes from pool `kind`, waiting if necessary.
    async fn reserve(&self, kind: PoolKind, len: usize, first: usize) -> FrameReservation {
        let (pool, len, first) = (self.budget.pool(kind), len as u64, first as u64);
        let reservation = if let Some(reservation) = pool.try_reserve(len, first) {
            reservation
        } else {
            let _waiting = self.budget.waiters.enter();
            pool.reserve(len, first, self.reader.peer, || self.budget.evict_stalled(kind)).await
        };
        self.record_held(kind, &reservation);
        reservation
    }

    fn record_held(&self, kind: PoolKind, reservation: &FrameReservation) {
        self.reader.held[kind as usize].set(reservation.held());
    }

    /// Returns how many bytes of a frame to charge at a time.
    fn chunk_bytes(&self, kind: PoolKind, received: usize, len: usize) -> usize {
        let pool = self.budget.pool(kind);
        if pool.free() >= pool.total() / 2 {
            let ahead = if kind == PoolKind::Large { received.min(limits::FRAME_AHEAD_BYTES) } else { 0 };
            limits::FRAME_RECEIVE_BYTES.max(ahead).min(len)
        } else {
            received.clamp(limits::FRAME_SMALL_BYTES, min_progress_bytes(len)).min(len)
        }
    }

    fn is_contended(&self) -> bool {
        self.budget.waiters.get() > 0
    }

    /// Returns whether the frame's pool has enough free memory to complete all partial frames, including this
    /// one.
    pub fn covers_partial_frames(&self, charge: &FrameCharge) -> bool {
        charge.reservation.as_ref().is_none_or(|(kind, _)| self.budget.pool(*kind).covers_partial_frames())
    }

    /// Starts the stall timer: the broker is now waiting for the client to send the next chunk.
    pub fn start_stall_timer(&self) {
        self.resume_stall_timer(Duration::ZERO);
    }

    /// Resumes the stall timer in the middle of a chunk for which the broker has already waited `waited`.
    pub fn resume_stall_timer(&self, waited: Duration) {
        let since = reactor::now().as_ns().saturating_sub(waited.as_nanos() as u64);
        self.reader.waiting_since.set(Some(Instant::from_ns(since)));
        if !self.reader.listed.replace(true) {
            self.budget.readers.borrow_mut().insert(self.id, self.reader.clone());
        }
    }

    /// Marks the frame as complete or abandoned. Evicting the connection no longer counts as freeing the
    /// frame's memory.
    pub fn end_frame(&self) {
        self.pause_stall_timer();
        for held in &self.reader.held {
            held.set(0);
        }
        if self.reader.listed.replace(false) {
            self.budget.readers.borrow_mut().remove(&self.id);
        }
    }

    /// Pauses the stall timer and returns how long it had been running.
    pub fn pause_stall_timer(&self) -> Duration {
        self.reader.waiting_since.take().map_or(Duration::ZERO, Instant::elapsed)
    }
}

/// Returns the bytes that a frame of `len` bytes must deliver per [`limits::FRAME_STALL_TIMEOUT`] while
/// others wait.
fn min_progress_bytes(len: usize) -> usize {
    limits::FRAME_CHUNK_BYTES.max(len / limits::LARGE_FRAME_CHUNKS)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn fetches_and_heartbeats_are_admitted_when_other_pools_are_full() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let test = move || async move {
            let stream = Rc::new(TcpStream::connect(address).await.unwrap());
            let budget = Rc::new(RequestBudget::new(&Budgets::default(), 1 << 20));
            let connection = budget.register(stream, address);
            let read =
                |key: ApiKey| connection.begin_frame(limits::FRAME_SMALL_BYTES, key.into()).now_or_never();
            let mut held = Vec::new();
            for key in [ApiKey::OffsetCommit, ApiKey::LeaveGroup, ApiKey::CreateTopics] {
                held.extend(std::iter::from_fn(|| read(key)));
            }
            assert!(!held.is_empty());
            assert!(read(ApiKey::Fetch).is_some() && read(ApiKey::Heartbeat).is_some());
            assert!(read(ApiKey::Metadata).is_some(), "Metadata must not wait behind mutations");
            let read =
                |key: ApiKey| connection.begin_frame(limits::FRAME_LARGE_BYTES, key.into()).now_or_never();
            for key in [ApiKey::DeleteTopics, ApiKey::DescribeConfigs] {
                assert!(read(key).is_some(), "each class has its own pool");
                held.extend(std::iter::from_fn(|| read(key)));
            }
            assert!(read(ApiKey::Produce).is_some());
            held.extend(std::iter::from_fn(|| read(ApiKey::Produce)));
            assert!(read(ApiKey::Fetch).is_some() && read(ApiKey::SyncGroup).is_some());
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn eviction_scans_only_connections_with_partial_frames() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let test = move || async move {
            let stream = Rc::new(TcpStream::connect(address).await.unwrap());
            let budget = Rc::new(RequestBudget::new(&Budgets::default(), 1 << 20));
            let connections: Vec<_> = (0..100).map(|_| budget.register(stream.clone(), address)).collect();
            let scanned = || budget.readers.borrow().len();
            assert_eq!(scanned(), 0);
            for connection in &connections[..2] {
                let charge =
                    connection.begin_frame(limits::FRAME_LARGE_BYTES, RequestClass::Append).now_or_never();
                assert!(charge.is_some());
                connection.start_stall_timer();
            }
            assert_eq!(scanned(), 2);
            connections[0].end_frame();
            assert_eq!(scanned(), 1);
            drop(connections);
            assert_eq!(scanned(), 0);
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn greedy_address_leaves_capacity_for_another_address() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let test = move || async move {
            let stream = Rc::new(TcpStream::connect(address).await.unwrap());
            let budget = Rc::new(RequestBudget::new(&Budgets::default(), 1 << 20));
            let connect = |host| budget.register(stream.clone(), SocketAddr::from(([10, 0, 0, host], 9)));
            let (greedy, other) = (connect(1), connect(2));
            let sizes = |kind| [(kind, limits::FRAME_LARGE_BYTES), (kind, limits::FRAME_SMALL_BYTES)];
            for (kind, len) in
                [RequestClass::Append, RequestClass::Admin, RequestClass::Mutation, RequestClass::Other]
                    .into_iter()
                    .flat_map(sizes)
            {
                let read = |connection: &ConnectionBudget| connection.begin_frame(len, kind).now_or_never();
                let held: Vec<FrameCharge> = std::iter::from_fn(|| read(&greedy)).collect();
                assert!(held.len() > 1, "{kind:?}");
                assert!(
                    read(&other).is_some(),
                    "{kind:?}: {} frames from one address exhausted the pool",
                    held.len()
                );
            }
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn largest_request_does_not_block_other_addresses() {
        const LARGEST: usize = 100 << 20;
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let test = move || async move {
            let stream = Rc::new(TcpStream::connect(address).await.unwrap());
            let budget = Rc::new(RequestBudget::new(&Budgets::default(), LARGEST as u64));
            let connect = |host| budget.register(stream.clone(), SocketAddr::from(([10, 0, 0, host], 9)));
            let largest = connect(1);
            let mut charge = largest.begin_frame(LARGEST, RequestClass::Append).now_or_never().unwrap();
            while charge.bytes() < LARGEST {
                let received = charge.bytes();
                largest
                    .reserve_chunk(&mut charge, received, LARGEST)
                    .now_or_never()
                    .expect("the largest frame must fit");
            }
            for host in [2, 3, 4] {
                let other = connect(host);
                let frame = other.begin_frame(limits::FRAME_LARGE_BYTES, RequestClass::Append).now_or_never();
                assert_eq!(
                    frame.expect("the frame must not have to wait").bytes(),
                    limits::FRAME_LARGE_BYTES
                );
            }
        };
        reactor::Builder::new("test").run(test).unwrap();
    }
}
