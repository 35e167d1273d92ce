//! The registry of a shard's connections. It closes connections that are idle or stalled inside a frame, and
//! evicts connections when file descriptors or connection slots run out.

pub mod dismissal;
mod load;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use broker_config::listener::{ListenerId, Service};
use broker_metadata::session::Session;
use broker_metrics::CloseReason;
use broker_shard::budgets::network::network;
use futures_util::future::{Either, select};
use reactor::sync::Notify;
use reactor::{Instant, Shutdown, TcpStream, YieldBudget};

use super::address_shares::AddressCounts;
use crate::client_load::{ConnectionRates, LoadMeter};
use crate::limits;
use crate::peer::{ClientLiveness, ForwardingState, Peer, UsedTopics};
use crate::read::positions::FetchPositions;
use crate::read::subscriptions::KeptSubscriptions;
use crate::survey::Survey;

/// The resource that a new connection is short of.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Shortage {
    /// The process is running out of file descriptors.
    Descriptor,
    /// The node has reached `max.connections`.
    ConnectionSlot,
}

/// A snapshot of one connection, for listing it to an operator.
pub struct ConnectionInfo {
    /// The connection's client.
    pub peer: Rc<Peer>,
    /// Whether the connection has completed its handshake and authentication.
    pub is_authenticated: bool,
    /// The time since the connection was last active.
    pub idle_for: Duration,
    /// The total bytes received and sent.
    pub transferred_bytes: u64,
    /// The current traffic and throttling.
    pub rates: ConnectionRates,
}

/// The state of a connection's next frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NextFrame {
    /// No part of the frame has arrived.
    None,
    /// The frame has started, and the broker is waiting for the client to send the rest.
    Receiving,
    /// The frame has started, and is waiting for earlier requests or for memory.
    Blocked,
}

/// The per-connection state that is needed for idle detection, eviction and shutdown.
pub struct Activity {
    stream: Rc<TcpStream>,
    peer: Rc<Peer>,
    protocol: Service,
    load: LoadMeter,
    last_active: Cell<Instant>,
    /// The total bytes received and sent as of the last sweep. A connection is not idle while this changes.
    moved_bytes: Cell<u64>,
    /// Whether a response is being sent. Progress is then measured by the bytes that the peer has
    /// acknowledged.
    sending: Cell<bool>,
    next_frame: Cell<NextFrame>,
    /// The number of requests that have been read but not completed. A connection with such requests is not
    /// idle.
    in_flight: Cell<usize>,
    /// Whether a TLS handshake, authentication or re-authentication is in progress.
    is_authenticating: Cell<bool>,
    /// Whether the client has sent nothing but protocol negotiation so far.
    is_new: Cell<bool>,
    /// Whether the connection has been ordered to close.
    closing: Cell<bool>,
    on_close: Notify,
}

impl Activity {
    /// Records that bytes of a frame are arriving.
    pub fn frame_started(&self) {
        self.last_active.set(reactor::now());
        self.next_frame.set(NextFrame::Receiving);
    }

    /// Records that the current frame is waiting for the broker rather than for the client.
    pub fn frame_blocked(&self) {
        self.next_frame.set(NextFrame::Blocked);
    }

    /// Returns the connection's client.
    pub fn peer(&self) -> &Rc<Peer> {
        &self.peer
    }

    /// Records that a whole frame has arrived, which starts a request. `is_negotiation` is set for frames that
    /// only negotiate the protocol version, such as `ApiVersions`.
    pub fn frame_read(&self, is_negotiation: bool) {
        self.is_new.set(self.is_new.get() && is_negotiation);
        self.next_frame.set(NextFrame::None);
        self.in_flight.set(self.in_flight.get() + 1);
    }

    /// Records that a request has completed, with or without a response.
    pub fn request_completed(&self) {
        self.last_active.set(reactor::now());
        self.in_flight.set(self.in_flight.get().saturating_sub(1));
    }

    /// Records whether a response is being sent.
    pub(super) fn set_sending(&self, sending: bool) {
        self.sending.set(sending);
    }

    /// Returns the number of requests that have been read but not completed.
    pub(super) fn in_flight(&self) -> usize {
        self.in_flight.get()
    }

    /// Records that the client is re-authenticating, until it is marked as authenticated again.
    pub fn reauth_started(&self) {
        self.is_authenticating.set(true);
    }

    fn stop_reading(&self) {
        self.peer.liveness.mark_closed();
        let _ = self.stream.shutdown(Shutdown::Read);
        // franz-go treats a clean close before its first response as a configuration error and does not try
        // another broker, so send a reset.
        if self.is_new.get() {
            let _ = self.stream.reset();
        }
    }

    /// Shuts down the socket, which makes the connection's task exit. Returns `false` if the connection was
    /// already closing.
    fn close(&self) -> bool {
        let _ = self.stream.shutdown(Shutdown::Both);
        self.on_close.notify_all();
        !self.closing.replace(true)
    }

    /// Awaits `work`, or returns `None` if the connection is closed first. Waits that do not involve the
    /// socket need this, because eviction relies on the descriptor being freed promptly.
    pub async fn unless_closed<T>(&self, work: impl Future<Output = T> + Unpin) -> Option<T> {
        let close_requested = async {
            while !self.closing.get() {
                self.on_close.notified().await;
            }
        };
        if let Either::Left((done, _)) = select(work, pin!(close_requested)).await {
            Some(done)
        } else {
            None
        }
    }

    /// Waits until the client has acknowledged all sent data, or the connection is closed. Closing earlier
    /// could lose responses: the kernel discards unsent data when more input arrives on a closed socket.
    pub(super) async fn wait_delivered(&self) {
        self.sending.set(true);
        while !self.closing.get() && self.stream.unacknowledged_bytes() > 0 {
            reactor::sleep(limits::SHUTDOWN_POLL_INTERVAL).await;
        }
        self.sending.set(false);
    }

    /// Returns how long the connection has transferred no data, as observed by calls to this method.
    fn idle_time(&self, now: Instant) -> Duration {
        let unacknowledged = if self.sending.get() { self.stream.unacknowledged_bytes() } else { 0 };
        let moved_bytes = self.stream.transferred_bytes().wrapping_sub(unacknowledged);
        if self.moved_bytes.replace(moved_bytes) != moved_bytes {
            self.last_active.set(now);
        }
        now.since(self.last_active.get())
    }
}

/// Records the last time that free memory was returned to the kernel.
#[derive(Clone, Copy)]
struct MemoryTrim {
    bytes: usize,
    at: Instant,
    /// The delay until the next attempt.
    retry_after: Duration,
}

/// The open connections of a shard.
#[derive(Default)]
pub struct Connections {
    open: RefCell<BTreeMap<u64, Rc<Activity>>>,
    /// The IDs of the connections that have not completed their handshake and authentication.
    unauthenticated: RefCell<BTreeSet<u64>>,
    /// The same connections as `unauthenticated`, as pairs of [`network`] and connection ID.
    unauthenticated_by_network: RefCell<BTreeSet<(u64, u64)>>,
    /// When a connection from each [`network`] last closed without having authenticated.
    auth_failed_at: RefCell<BTreeMap<u64, Instant>>,
    /// The number of connections from each [`network`].
    count_by_network: RefCell<BTreeMap<u64, usize>>,
    /// The counts of the whole node, from the shard's first connection on.
    pub(super) address_counts: OnceCell<Arc<AddressCounts>>,
    /// How many connections may still be accepted while descriptors are scarce, because that many were
    /// evicted.
    freed_fds: Cell<usize>,
    /// When other shards were last asked to evict connections.
    last_remote_eviction: Cell<Option<Instant>>,
    next_id: Cell<u64>,
    /// The peak connection count since memory was last returned to the kernel.
    peak_count: Cell<usize>,
    /// The last memory trim after a mass disconnect, if it is to be repeated.
    last_trim: Cell<Option<MemoryTrim>>,
    /// The number of connections that the node's last round of evictions under `max.connections` has closed.
    pub(super) freed_slots: Survey<usize>,
    stopping: Cell<bool>,
    /// Until when `EndTxn` responses to the producers whose batches are forwarded wait for the dismissal by another node.
    ends_held_until: Cell<Instant>,
    /// Until when the Produce responses to these producers wait.
    batches_held_until: Cell<Instant>,
    load: load::ShardLoad,
}

/// A connection's entry in [`Connections`]. Dropping it unregisters the connection.
pub(super) struct Registration {
    connections: Rc<Connections>,
    id: u64,
    /// The connection's activity state.
    pub(super) activity: Rc<Activity>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.connections.open.borrow_mut().remove(&self.id);
        self.connections.keep_load(&self.activity);
        self.connections.record_closed(&self.activity.peer);
        let network = network(self.activity.peer.address().ip());
        let mut count_by_network = self.connections.count_by_network.borrow_mut();
        if let Some(count) = count_by_network.get_mut(&network) {
            *count -= 1;
            if *count == 0 {
                count_by_network.remove(&network);
            }
        }
    }
}

impl Connections {
    /// Registers a connection until the returned guard is dropped.
    pub(super) fn register(
        self: &Rc<Self>,
        stream: Rc<TcpStream>,
        address: SocketAddr,
        listener: ListenerId,
        protocol: Service,
        fetch_positions: FetchPositions,
    ) -> Registration {
        let id = self.next_id.get();
        self.next_id.set(id + 1);
        let activity = Rc::new(Activity {
            stream,
            peer: Rc::new(Peer {
                served_until: Cell::new(None),
                login: Cell::new(None),
                is_producer: Cell::new(false),
                in_call_until: Cell::default(),
                forwarding: Cell::new(ForwardingState::Undecided),
                opened: reactor::now(),
                connection: id,
                client_id: OnceCell::new(),
                vhost: OnceCell::new(),
                read_topics: UsedTopics::default(),
                fetch_positions,
                written_topics: UsedTopics::default(),
                liveness: ClientLiveness::default(),
                session: RefCell::new(Session::new(listener, address)),
                subscriptions: KeptSubscriptions::default(),
            }),
            protocol,
            load: LoadMeter::default(),
            last_active: Cell::new(reactor::now()),
            moved_bytes: Cell::new(0),
            sending: Cell::new(false),
            next_frame: Cell::new(NextFrame::None),
            in_flight: Cell::new(0),
            is_authenticating: Cell::new(true),
            is_new: Cell::new(true),
            closing: Cell::new(false),
            on_close: Notify::new(),
        });
        let mut open = self.open.borrow_mut();
        open.insert(id, activity.clone());
        self.peak_count.set(self.peak_count.get().max(open.len()));
        drop(open);
        *self.count_by_network.borrow_mut().entry(network(address.ip())).or_default() += 1;
        Registration { connections: self.clone(), id, activity }
    }

    /// Records that a connection has yet to authenticate.
    pub(super) fn mark_unauthenticated(&self, peer: &Peer) {
        self.unauthenticated.borrow_mut().insert(peer.connection);
        self.unauthenticated_by_network.borrow_mut().insert((network(peer.address().ip()), peer.connection));
    }

    /// Records that a connection has authenticated, or does not need to.
    pub(super) fn mark_authenticated(&self, activity: &Activity) {
        self.remove_unauthenticated(&activity.peer);
        activity.is_authenticating.set(false);
        if self.is_stopping() {
            activity.stop_reading();
        }
    }

    fn remove_unauthenticated(&self, peer: &Peer) {
        self.unauthenticated.borrow_mut().remove(&peer.connection);
        self.unauthenticated_by_network.borrow_mut().remove(&(network(peer.address().ip()), peer.connection));
    }

    fn record_closed(&self, peer: &Peer) {
        if self.unauthenticated.borrow().contains(&peer.connection) {
            let mut auth_failed_at = self.auth_failed_at.borrow_mut();
            if auth_failed_at.len() >= limits::FAILED_ADDRESSES_MAX {
                auth_failed_at.clear();
            }
            auth_failed_at.insert(network(peer.address().ip()), reactor::now());
        }
        self.remove_unauthenticated(peer);
    }

    fn failed_auth_recently(&self, address: SocketAddr) -> bool {
        self.auth_failed_at
            .borrow()
            .get(&network(address.ip()))
            .is_some_and(|at| at.elapsed() < limits::AUTH_TIMEOUT)
    }

    /// Returns whether a connection from this address has yet to authenticate, or recently closed without
    /// authenticating.
    pub(super) fn is_suspect(&self, address: SocketAddr) -> bool {
        let network = network(address.ip());
        self.failed_auth_recently(address)
            || self
                .unauthenticated_by_network
                .borrow()
                .range((network, 0)..=(network, u64::MAX))
                .next()
                .is_some()
    }

    /// Returns whether this address has more than [`limits::UNAUTHENTICATED_PER_ADDRESS_MAX`] unauthenticated
    /// connections.
    pub(super) fn has_many_unauthenticated(&self, address: SocketAddr) -> bool {
        let (network, by_network) =
            (network(address.ip().to_canonical()), self.unauthenticated_by_network.borrow());
        by_network
            .range((network, 0)..=(network, u64::MAX))
            .nth(limits::UNAUTHENTICATED_PER_ADDRESS_MAX)
            .is_some()
    }

    /// Closes up to the older half of the unauthenticated connections, as far as they may be evicted for
    /// `shortage`. Returns how many were closed.
    pub(super) async fn evict_unauthenticated(
        &self,
        shortage: Shortage,
        mut on_closed: impl FnMut(&Activity),
    ) -> usize {
        let max_count = self.unauthenticated.borrow().len().div_ceil(2).min(limits::EVICTION_BATCH_MAX);
        for count in 0..max_count {
            let Some(oldest) = self.next_victim(shortage) else {
                return count;
            };
            self.record_closed(&oldest.peer);
            if oldest.close() {
                on_closed(&oldest);
            }
            reactor::yield_if_needed().await;
        }
        max_count
    }

    /// Returns the next unauthenticated connection to evict, normally the oldest. If the address of the
    /// newest one has many, its oldest goes first, so that the client that connects fastest cannot push out
    /// all others.
    fn next_victim(&self, shortage: Shortage) -> Option<Rc<Activity>> {
        let (open, ids, by_network) =
            (self.open.borrow(), self.unauthenticated.borrow(), self.unauthenticated_by_network.borrow());
        let newest = network(open.get(ids.last()?)?.peer.address().ip());
        let mut same_network = by_network.range((newest, 0)..=(newest, u64::MAX)).map(|(_, id)| id);
        let flooder_oldest = same_network
            .next()
            .filter(|_| same_network.nth(limits::UNAUTHENTICATED_PER_ADDRESS_MAX).is_some());
        let mut oldest = flooder_oldest.into_iter().chain(ids.first()).filter_map(|id| open.get(id));
        let is_evictable = |peer: &Peer| match shortage {
            Shortage::Descriptor => true,
            Shortage::ConnectionSlot if self.failed_auth_recently(peer.address()) => true,
            Shortage::ConnectionSlot => peer.opened.elapsed() >= limits::UNAUTHENTICATED_GRACE_PERIOD,
        };
        oldest.find(|activity| is_evictable(&activity.peer)).cloned()
    }

    /// Returns whether a connection from the [`network`] of this address is open.
    pub(super) fn has_any_from(&self, address: SocketAddr) -> bool {
        self.count_by_network.borrow().contains_key(&network(address.ip()))
    }

    /// Returns the number of open connections.
    pub fn count(&self) -> usize {
        self.open.borrow().len()
    }

    /// Stops reading requests from all connections. Requests that were already read still complete, and so
    /// does authentication; see [`Self::finish_authentications`].
    pub fn stop_reading(&self) {
        self.stopping.set(true);
        for activity in self.open.borrow().values().filter(|activity| !activity.is_authenticating.get()) {
            activity.stop_reading();
        }
    }

    /// Waits up to [`limits::SHUTDOWN_AUTH_TIMEOUT`] for authentications in progress, then stops the rest.
    /// Some clients treat an interrupted authentication as a wrong password and do not try another broker.
    pub async fn finish_authentications(&self) {
        let started = reactor::now();
        let authenticating: Vec<_> = self
            .open
            .borrow()
            .values()
            .filter(|activity| activity.is_authenticating.get())
            .map(Rc::downgrade)
            .collect();
        for connection in authenticating {
            let in_progress = || connection.upgrade().filter(|activity| activity.is_authenticating.get());
            while in_progress().is_some() && started.elapsed() < limits::SHUTDOWN_AUTH_TIMEOUT {
                reactor::sleep(limits::SHUTDOWN_POLL_INTERVAL).await;
            }
            let Some(late) = in_progress() else { continue };
            late.stop_reading();
            // A re-authenticating client may still be reading a response, so only new connections are closed.
            if self.unauthenticated.borrow().contains(&late.peer.connection) {
                late.close();
            }
        }
    }

    /// Returns whether the shard has stopped reading requests.
    pub(super) fn is_stopping(&self) -> bool {
        self.stopping.get()
    }

    /// Returns whether any client is still waiting for a response or reading one.
    pub fn any_active(&self) -> bool {
        let (open, now) = (self.open.borrow(), reactor::now());
        let is_reading_response = |activity: &&Rc<Activity>| {
            // The writer may have finished before anything started waiting for delivery.
            activity.set_sending(activity.sending.get() || activity.stream.unacknowledged_bytes() > 0);
            activity.sending.get() && activity.idle_time(now) < limits::SHUTDOWN_UNREAD_TIMEOUT
        };
        // Do not short-circuit the second check: each connection's idle time is measured from its first
        // evaluation.
        open.values().any(|activity| activity.in_flight() > 0)
            || open.values().filter(is_reading_response).count() > 0
    }

    /// Shuts down all sockets, which makes the connection tasks exit.
    pub fn close_all(&self) {
        for activity in self.open.borrow().values() {
            activity.close();
        }
    }

    /// Shuts down the socket of the connection with this ID, if it is open.
    pub fn close(&self, id: u64) {
        if let Some(activity) = self.open.borrow().get(&id) {
            activity.close();
        }
    }

    /// Closes the connections whose clients satisfy `is_selected`, and calls `on_closed` with each.
    pub(super) async fn close_where(
        &self,
        is_selected: impl Fn(&Peer) -> bool,
        mut on_closed: impl FnMut(&Activity),
    ) {
        let (mut next, mut yield_budget) = (0, YieldBudget::every(limits::CONNECTIONS_PER_YIELD));
        while let Some((id, activity)) = self.first_from(next) {
            next = id + 1;
            if is_selected(&activity.peer) && activity.close() {
                on_closed(&activity);
            }
            yield_budget.step().await;
        }
    }

    /// Returns the client of the connection with this ID.
    pub fn peer(&self, id: u64) -> Option<Rc<Peer>> {
        self.open.borrow().get(&id).map(|activity| Rc::clone(&activity.peer))
    }

    /// Returns whether a connection is open at both ends, even if its input is not being read.
    pub async fn is_connected(&self, id: u64) -> bool {
        let Some(activity) = self.open.borrow().get(&id).cloned() else { return false };
        reactor::timeout(crate::limits::HANGUP_PROBE_TIME, activity.stream.peer_closed()).await.is_err()
    }

    /// Returns the first connection whose ID is at least `id`.
    fn first_from(&self, id: u64) -> Option<(u64, Rc<Activity>)> {
        self.open.borrow().range(id..).next().map(|(id, activity)| (*id, activity.clone()))
    }

    /// Describes the first connection whose ID is at least `id`.
    pub fn describe_from(&self, id: u64) -> Option<ConnectionInfo> {
        let (id, activity) = self.first_from(id)?;
        Some(ConnectionInfo {
            peer: activity.peer.clone(),
            is_authenticated: !self.unauthenticated.borrow().contains(&id),
            idle_for: activity.last_active.get().elapsed(),
            transferred_bytes: activity.stream.transferred_bytes(),
            rates: self.rates_of(&activity),
        })
    }

    /// Closes connections that have been idle for `idle_max`, or stalled inside a frame for a minute, unless
    /// they are waiting for the broker. Calls `on_closed` with each connection, the reason and the idle time.
    pub(super) async fn close_idle(
        &self,
        idle_max: Duration,
        mut on_closed: impl FnMut(&Activity, CloseReason, Duration),
    ) {
        let (mut next, mut yield_budget) = (0, YieldBudget::every(limits::CONNECTIONS_PER_YIELD));
        while let Some((id, activity)) = self.first_from(next) {
            next = id + 1;
            yield_budget.step().await;
            let idle_for = activity.idle_time(reactor::now());
            let next_frame = activity.next_frame.get();
            let stuck = next_frame == NextFrame::Receiving
                && idle_for >= Duration::from_secs(limits::FRAME_PROGRESS_SECONDS);
            // If the client is not reading its response, the broker is waiting for the client, even if more
            // requests have arrived.
            let is_blocked = next_frame == NextFrame::Blocked && !activity.sending.get();
            let is_busy = activity.in_flight() > 0 || is_blocked;
            // A closed connection stays registered until its task exits, so report it only once.
            if (stuck || (idle_for >= idle_max && !is_busy)) && activity.close() {
                on_closed(&activity, if stuck { CloseReason::Stuck } else { CloseReason::Idle }, idle_for);
            }
        }
    }

    /// Returns how many bytes of free memory should be returned to the kernel now, if any. That is worthwhile
    /// after a mass disconnect. After fewer disconnects, new connections reuse the memory.
    ///
    /// The trim is repeated a few times at growing intervals, because group members pin otherwise free pages
    /// until their sessions time out.
    pub(super) fn take_due_trim(&self, shards: usize) -> Option<usize> {
        let disconnected = self.peak_count.get().saturating_sub(self.count());
        let (bytes, next_after) = match self.last_trim.get() {
            _ if disconnected >= limits::MEMORY_TRIM_DISCONNECTS => {
                self.peak_count.set(self.count());
                let bytes_per_connection = limits::CONNECTION_BYTES + shards * limits::CONNECTION_SHARD_BYTES;
                (disconnected * bytes_per_connection, limits::MEMORY_TRIM_RETRY_DELAY)
            }
            Some(last_trim) if last_trim.at.elapsed() >= last_trim.retry_after => {
                (last_trim.bytes, 3 * last_trim.retry_after)
            }
            _ => return None,
        };
        let trim = MemoryTrim { bytes, at: reactor::now(), retry_after: next_after };
        self.last_trim.set((next_after <= limits::MEMORY_TRIM_RETRY_DELAY_MAX).then_some(trim));
        Some(bytes)
    }

    /// Returns whether another connection may be accepted although descriptors are scarce.
    ///
    /// To free descriptors, the address with the most connections on this shard loses its longest-idle ones,
    /// provided that it has at least `threshold`. Otherwise the descriptors are in use elsewhere.
    pub(super) async fn try_free_descriptor(
        &self,
        threshold: usize,
        on_closed: impl FnMut(&Activity),
    ) -> bool {
        if self.freed_fds.get() == 0 {
            let freed = self.evict_for_descriptors(threshold, on_closed).await;
            self.freed_fds.set(freed);
        }
        self.freed_fds.get() > 0
    }

    /// Counts a new connection against the freed descriptors. This applies whatever its descriptor number,
    /// because the evicted connections had low numbers.
    pub(super) fn consume_freed_descriptor(&self) {
        self.freed_fds.set(self.freed_fds.get().saturating_sub(1));
    }

    /// Resets the count of freed descriptors after `accept` has failed.
    pub(super) fn reset_freed_descriptors(&self) {
        self.freed_fds.set(0);
    }

    /// Returns whether other shards may be asked to evict connections now. This is rate-limited because each
    /// of them scans all of its addresses.
    pub(super) fn may_request_remote_eviction(&self) -> bool {
        let now = reactor::now();
        let is_due = self.last_remote_eviction.get().is_none_or(|last_remote_eviction| {
            now.since(last_remote_eviction) >= limits::REMOTE_EVICTION_INTERVAL
        });
        if is_due {
            self.last_remote_eviction.set(Some(now));
        }
        is_due
    }

    /// Records that other shards have freed `count` descriptors for this one.
    pub(super) fn add_freed_descriptors(&self, count: usize) {
        self.freed_fds.set(self.freed_fds.get() + count);
    }

    /// Evicts connections of the address that has the most on this shard, and returns how many. The address
    /// must have at least `threshold` connections, unless the shard's total shows that the descriptors are
    /// spread over many addresses here.
    pub(super) async fn evict_for_descriptors(
        &self,
        threshold: usize,
        mut on_closed: impl FnMut(&Activity),
    ) -> usize {
        // If many connections are unauthenticated, evict those first, regardless of their addresses.
        if self.unauthenticated.borrow().len()
            > self.count() / limits::EVICTION_THRESHOLD_DIVISOR as usize + 1
        {
            return self.evict_unauthenticated(Shortage::Descriptor, on_closed).await;
        }
        let largest =
            self.count_by_network.borrow().iter().max_by_key(|(_, count)| **count).map(|(a, b)| (*a, *b));
        let shard_is_crowded = self.count() >= threshold.saturating_mul(limits::EVICTION_SHARD_FACTOR);
        let threshold = if shard_is_crowded { threshold.min(2) } else { threshold };
        let Some((largest, _)) = largest.filter(|(_, count)| *count >= threshold) else { return 0 };
        let (mut candidates, mut next, mut yield_budget) =
            (Vec::new(), 0, YieldBudget::every(limits::CONNECTIONS_PER_YIELD));
        while let Some((id, activity)) = self.first_from(next) {
            next = id + 1;
            if largest == network(activity.peer.address().ip()) && !activity.closing.get() {
                let is_busy = activity.in_flight() > 0 || activity.sending.get();
                candidates.push((is_busy, activity.last_active.get(), id));
            }
            yield_budget.step().await;
        }
        let count = candidates.len().div_ceil(2).min(limits::EVICTION_BATCH_MAX);
        if count < candidates.len() {
            candidates.select_nth_unstable(count);
            candidates.truncate(count);
        }
        for (_, _, id) in candidates {
            let activity = self.open.borrow().get(&id).cloned();
            if let Some(activity) = activity.filter(|activity| activity.close()) {
                on_closed(&activity);
            }
            yield_budget.step().await;
        }
        count
    }
}

#[cfg(test)]
mod tests;
