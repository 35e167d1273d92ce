//! The four request pools of a shard, and the charging of frames while they arrive.
//!
//! A request's frame and working memory are reserved in the [`MemoryPool`] of its [`RequestClass`]. A small
//! frame is charged once it is complete, and larger ones in chunks as they arrive. If a frame cannot be
//! charged, its connection is not read until memory is available.
//!
//! # Stalled frames
//!
//! While others wait for memory, the connections whose partial frames have stalled longest are closed until
//! the waiters fit.
//!
//! A write request is stalled only if no data at all has arrived for [`limits::FRAME_STALL_TIMEOUT`]. An
//! evicted producer sends its request again, so evicting slow but steady producers would make them evict each
//! other forever. Requests of the other classes are small in ordinary use. They must deliver one chunk per
//! timeout, where a chunk is 64 KiB, or 1/32 of a frame above 2 MiB.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use broker_ledger::{Ledger, Report};
use broker_metrics::BudgetSnapshot;
use reactor::metrics::{Counter, Gauge, GaugeGuard};
use reactor::resource::{ClientKey, Holding, MemoryPool, Reservation, SizeClass};
use reactor::{Instant, Priority, SchedulingGroup, Shutdown, TcpStream};
use storage::Weight;
use tracing::info;

use super::log_rate_limiter::LogRateLimiter;
use super::network::network;
use super::permit::RequestPermit;
use super::producer_rate::{ProducerRate, ProducerRates};
use crate::limits::{self, RequestPoolLimits};

/// Classifies a request by what it may wait for while it holds memory. Each class has its own pool, so a
/// request never waits indirectly for a resource that it does not need.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestClass {
    /// Appends to a log and waits for the disk.
    Write,
    /// Parks before it waits for anything, like fetches and heartbeats.
    Read,
    /// Describes or lists resources, and may wait for its turn to build a large response.
    Describe,
    /// Changes cluster metadata and waits for the controller.
    Controller,
}

impl RequestClass {
    /// All classes, in the order of their discriminants.
    pub const ALL: [RequestClass; 4] = [Self::Write, Self::Read, Self::Describe, Self::Controller];
}

/// The request pools of one shard.
pub struct RequestBudget {
    /// The pools and their limits, indexed by [`RequestClass`].
    pools: [(Rc<MemoryPool>, RequestPoolLimits); 4],
    open: Gauge,
    /// The connections with a partial frame that holds memory. Their number is bounded by the pools, not by
    /// the connection count.
    readers: RefCell<BTreeMap<u64, Rc<Reader>>>,
    next_reader: Cell<u64>,
    /// Whether the task that evicts stalled frames is running.
    is_watching: Cell<bool>,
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
    /// The number of checks for stalled frames since the broker started waiting for that chunk.
    checks: Cell<u32>,
    /// The memory that the current frame holds.
    held: Cell<Option<(RequestClass, Holding)>>,
    closing: Cell<bool>,
    /// Whether the connection is in [`RequestBudget::readers`].
    listed: Cell<bool>,
}

/// A connection's handle to the [`RequestBudget`]. Dropping it unregisters the connection.
pub struct ConnectionBudget {
    budget: Rc<RequestBudget>,
    id: u64,
    reader: Rc<Reader>,
    /// The connection's recent volume of write requests.
    producer_rate: Rc<ProducerRate>,
}

impl RequestBudget {
    /// Takes the pools from `ledger`. `frame_bytes_max` is `socket.request.max.bytes`.
    pub fn new(ledger: &Ledger, frame_bytes_max: u64) -> RequestBudget {
        let with_pool = |limits: RequestPoolLimits| (ledger.pool(limits.budget).memory(), limits);
        RequestBudget {
            pools: limits::request_pools(frame_bytes_max).map(with_pool),
            open: Gauge::default(),
            readers: RefCell::default(),
            next_reader: Cell::new(0),
            is_watching: Cell::new(false),
            producer_rates: ProducerRates::default(),
            evicted: Counter::default(),
            log_limiter: LogRateLimiter::default(),
        }
    }

    /// Registers a connection and returns its handle.
    pub fn register(self: &Rc<Self>, stream: Rc<TcpStream>, peer: SocketAddr) -> ConnectionBudget {
        let id = self.next_reader.replace(self.next_reader.get() + 1);
        let reader = Rc::new(Reader {
            stream,
            peer,
            waiting_since: Cell::new(None),
            checks: Cell::new(0),
            held: Cell::new(None),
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

    /// Returns the usage of each pool. The limits include the overdrafts.
    pub fn usage(&self) -> [Report; 4] {
        self.pools.each_ref().map(|(pool, limits)| Report {
            budget: limits.budget,
            used_bytes: pool.used(),
            limit_bytes: pool.limit() + limits.overdraft_bytes(),
        })
    }

    /// Returns the current usage, summed over all pools.
    pub fn snapshot(&self) -> BudgetSnapshot {
        let usage = self.usage();
        BudgetSnapshot {
            limit_bytes: usage.iter().map(|pool| pool.limit_bytes as u64).sum(),
            used_bytes: usage.iter().map(|pool| pool.used_bytes as u64).sum(),
            waiters: self.waiters() as u64,
            evicted: self.evicted.get(),
        }
    }

    pub(super) fn pool(&self, class: RequestClass) -> &Rc<MemoryPool> {
        &self.pools[class as usize].0
    }

    pub(super) fn request_bytes_max(&self, class: RequestClass) -> usize {
        self.pools[class as usize].1.request_bytes_max as usize
    }

    /// Evicts stalled frames periodically for as long as any request waits for memory. Must be called before
    /// each wait.
    pub(super) fn watch_stalled_frames(self: &Rc<Self>) {
        if self.is_watching.replace(true) {
            return;
        }
        let budget = Rc::clone(self);
        let watch = async move {
            while budget.is_watching.get() {
                reactor::sleep(limits::FRAME_STALL_CHECK_INTERVAL).await;
                budget.evict_stalled();
                budget.is_watching.set(budget.waiters() > 0);
            }
        };
        reactor::spawn_in_group(SchedulingGroup::SYSTEM, Priority::Latency, "stalled-frames", watch).detach();
    }

    fn waiters(&self) -> usize {
        self.pools.iter().map(|(pool, _)| pool.waiters()).sum()
    }

    /// Closes connections with stalled frames, longest stall first, until the waiters would fit.
    fn evict_stalled(&self) {
        let (now, readers) = (reactor::now(), self.readers.borrow());
        let stalled = readers.values().filter_map(|reader| {
            let since = reader.waiting_since.get()?;
            reader.checks.update(|checks| checks.saturating_add(1));
            let is_stalled = now.since(since) >= limits::FRAME_STALL_TIMEOUT
                && reader.checks.get() >= limits::FRAME_STALL_CHECKS_MIN;
            let (class, holding) = reader.held.get().filter(|_| is_stalled)?;
            let is_sending = class == RequestClass::Write
                && reader.stream.receive_idle_time().is_some_and(|idle| idle < limits::FRAME_STALL_TIMEOUT);
            (!is_sending).then_some((since, (class, holding), reader))
        });
        let mut stalled: Vec<_> = stalled.collect();
        stalled.sort_by_key(|(since, ..)| *since);
        let mut freed_by_tier = BTreeMap::new();
        for (_, (class, holding), reader) in stalled {
            let freed = freed_by_tier.entry((class as usize, holding.size)).or_insert(0);
            if *freed >= self.pool(class).demand_for(holding) {
                continue;
            }
            *freed += holding.bytes;
            if !reader.closing.replace(true) {
                self.evicted.add(1);
                if self.log_limiter.allows() {
                    info!(peer = %reader.peer, held_bytes = holding.bytes, "closed connection to free memory: client stalled in the middle of a request");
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
    ///
    /// The frame's client ID is not known yet, so it is queued under the client of the current task, which is
    /// that of the connection's previous request.
    pub async fn begin_frame(&self, len: usize, class: RequestClass) -> RequestPermit {
        self.pause_stall_timer();
        let producer_rate = (class == RequestClass::Write).then(|| self.producer_rate.clone());
        let weight = producer_rate.as_ref().map_or(Weight::Light, |rate| rate.record(len));
        // Heavy producers wait for the disk backlog, so they must leave the small tier to light ones.
        let size_min = if weight == Weight::Heavy { SizeClass::Medium } else { SizeClass::Small };
        let size = SizeClass::of(len).max(size_min);
        let mut memory = self.budget.pool(class).empty_reservation(ClientKey::current(), size);
        if len > limits::FRAME_SMALL_BYTES {
            self.extend(&mut memory, 0, len).await;
            self.reader.held.set(Some((class, memory.holding())));
        } else if !memory.try_grow_to(len) {
            self.budget.watch_stalled_frames();
            // Boxed to keep the future of every connection small.
            Box::pin(memory.grow_to(len)).await;
        }
        let mut permit = RequestPermit::new(class, memory, len);
        (permit.weight, permit.producer_rate) = (weight, producer_rate);
        permit
    }

    /// Waits until the next chunk of a frame of `len` bytes is charged, given that `received` bytes have
    /// arrived. Returns how many bytes must be received next, or 0 if the frame is complete. The stall timer
    /// stays paused until [`Self::start_stall_timer`].
    pub async fn reserve_chunk(&self, permit: &mut RequestPermit, received: usize, len: usize) -> usize {
        self.pause_stall_timer();
        let Some(memory) = &mut permit.memory else { unreachable!("`begin_frame` has reserved memory") };
        while memory.bytes() < len && memory.bytes() <= received {
            self.extend(memory, received, len).await;
        }
        if received == len {
            memory.complete();
            return 0;
        }
        self.reader.held.set(self.reader.held.get().map(|(class, _)| (class, memory.holding())));
        // Under contention, wait for smaller chunks so that progress is noticed sooner.
        let chunk_max = if self.budget.is_watching.get() {
            limits::FRAME_CHUNK_BYTES.max(len / limits::LARGE_FRAME_CHUNKS)
        } else {
            limits::FRAME_RECEIVE_BYTES
        };
        (memory.bytes() - received).min(chunk_max)
    }

    /// Reserves the next chunk of a frame, or waits for the rest of the frame if the pool is busy.
    async fn extend(&self, memory: &mut Reservation, received: usize, len: usize) {
        // Reserve about as much as has arrived, so that a client that sends nothing holds little.
        let chunk_min = if memory.may_reserve_ahead() {
            limits::FRAME_RECEIVE_BYTES
        } else {
            limits::FRAME_AHEAD_BYTES_MIN
        };
        let chunk = received.clamp(chunk_min, limits::FRAME_AHEAD_BYTES_MAX).min(len - memory.bytes());
        if !memory.try_extend(chunk) && !memory.try_extend_to(len) {
            self.budget.watch_stalled_frames();
            Box::pin(memory.extend_to(len)).await;
        }
    }

    /// Starts the stall timer: the broker is now waiting for the client to send the next chunk.
    pub fn start_stall_timer(&self) {
        self.reader.checks.set(0);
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
        self.reader.held.set(None);
        if self.reader.listed.replace(false) {
            self.budget.readers.borrow_mut().remove(&self.id);
        }
    }

    /// Pauses the stall timer and returns how long it had been running.
    pub fn pause_stall_timer(&self) -> Duration {
        self.reader.waiting_since.take().map_or(Duration::ZERO, Instant::elapsed)
    }
}

impl Drop for ConnectionBudget {
    fn drop(&mut self) {
        self.end_frame();
        self.budget.producer_rates.disconnect(network(self.reader.peer.ip()));
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use broker_config::memory::MemoryScale;
    use futures_util::FutureExt as _;

    use super::*;

    const FRAME_BYTES_MAX: usize = 100 << 20;

    /// Runs `test` with an empty budget and a function that registers a connection.
    fn with_budget(test: fn(&RequestBudget, &dyn Fn() -> ConnectionBudget)) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let run = move || async move {
            let stream = Rc::new(TcpStream::connect(address).await.unwrap());
            let budget =
                Rc::new(RequestBudget::new(&Ledger::new(MemoryScale::STANDARD), FRAME_BYTES_MAX as u64));
            test(&budget, &|| budget.register(stream.clone(), address));
        };
        reactor::Builder::new("test").run(run).unwrap();
    }

    /// Charges a whole frame. Returns `None` if that would require waiting.
    fn receive(connection: &ConnectionBudget, class: RequestClass, len: usize) -> Option<RequestPermit> {
        let mut permit = connection.begin_frame(len, class).now_or_never()?;
        connection.reserve_chunk(&mut permit, len, len).now_or_never()?;
        Some(permit)
    }

    #[test]
    fn full_pools_do_not_block_requests_of_another_class() {
        with_budget(|budget, connect| {
            let mut held = Vec::new();
            for class in RequestClass::ALL.into_iter().rev() {
                for len in [2 << 20, limits::FRAME_LARGE_BYTES, limits::FRAME_SMALL_BYTES] {
                    let (connection, before) = (connect(), held.len());
                    held.extend(std::iter::from_fn(|| receive(&connection, class, len)));
                    assert!(held.len() > before, "{class:?}, {len} bytes");
                }
            }
            assert!(budget.usage().iter().all(|pool| pool.used_bytes <= pool.limit_bytes));
            drop(held);
            assert_eq!(budget.snapshot().used_bytes, 0);
        });
    }

    #[test]
    fn heavy_producer_leaves_small_tier_to_light_ones() {
        with_budget(|_, connect| {
            let heavy = connect();
            let held: Vec<_> = std::iter::from_fn(|| receive(&heavy, RequestClass::Write, 16_000)).collect();
            assert_eq!(held.last().unwrap().weight, Weight::Heavy);
            assert!(receive(&connect(), RequestClass::Write, 16_000).is_some());
        });
    }

    #[test]
    fn eviction_scans_only_connections_with_partial_frames() {
        with_budget(|budget, connect| {
            let connections: Vec<_> = (0..100).map(|_| connect()).collect();
            let scanned = || budget.readers.borrow().len();
            assert_eq!(scanned(), 0);
            for connection in &connections[..2] {
                let permit = connection.begin_frame(limits::FRAME_LARGE_BYTES, RequestClass::Write);
                assert!(permit.now_or_never().is_some());
                connection.start_stall_timer();
            }
            assert_eq!(scanned(), 2);
            connections[0].end_frame();
            assert_eq!(scanned(), 1);
            drop(connections);
            assert_eq!(scanned(), 0);
        });
    }

    #[test]
    fn largest_request_does_not_block_smaller_ones() {
        with_budget(|_, connect| {
            let largest = receive(&connect(), RequestClass::Write, FRAME_BYTES_MAX).unwrap();
            assert_eq!(largest.bytes(), FRAME_BYTES_MAX);
            for len in [100, limits::FRAME_LARGE_BYTES, 4 << 20] {
                assert!(receive(&connect(), RequestClass::Write, len).is_some(), "{len} bytes");
            }
        });
    }
}
