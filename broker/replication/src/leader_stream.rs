//! The leader's end of a replication stream. There is one per follower shard, connected while that shard's
//! node is live.
//!
//! The stream buffers no records. It reads what a follower lacks from the log when the window has capacity,
//! so a slow follower costs no memory and does not delay the others. Segment reads run concurrently, use only
//! a small part of the window, and are sent after the live records.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use broker_config::ids::ShardAddress;
use broker_controller::cluster::messages::ConnectionKind;
use broker_controller::cluster::{PeerStream, frame};
use broker_metadata::version::NODE_WIDE_CALLS;
use futures_util::future::select;
use indexmap::IndexSet;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::sync::Notify;
use reactor::{Instant, Priority, YieldBudget};
use storage::types::{LogId, Offset};

use crate::ReplicaManager;
use crate::leader_state::{FollowerProgress, LeaderState, SessionState};
use crate::limits::{
    DIAL_BACKOFF, FOLLOWER_STARTUP_GRACE_PERIOD, PARTITIONS_PER_YIELD, PEER_FRAME_BYTES_MAX,
    STREAM_COLD_WINDOW_DIVISOR, STREAM_IDLE_TIMEOUT, STREAM_WINDOW_BYTES, WRITE_FAULT_REPORT_TTL,
};
use crate::protocol::{FollowerFrame, ReplicaResponse};
use crate::session::{self, Backlog, ColdRead, FrameBuilder};
use crate::unique_queue::UniqueQueue;

type FollowerEntry = (Rc<LeaderState>, Rc<FollowerProgress>);

/// The replication stream to one follower shard.
#[derive(Default)]
pub(crate) struct LeaderStream {
    /// The followers on this stream, by their log id.
    followers: RefCell<BTreeMap<LogId, FollowerEntry>>,
    /// The followers that may have something pending, served round-robin.
    ready: RefCell<UniqueQueue>,
    /// The followers that wait for a segment read.
    cold: RefCell<UniqueQueue>,
    /// The completed segment read. The next one starts once this has been sent.
    cold_read: RefCell<Option<(FollowerEntry, ColdRead)>>,
    read_wakeup: Notify,
    send_wakeup: Notify,
    /// The size and send time of each unacknowledged frame.
    in_flight: RefCell<VecDeque<(usize, Instant)>>,
    in_flight_bytes: Cell<usize>,
    /// Since when the stream has been waiting to hear from the follower.
    pub(crate) waiting_since: Cell<Option<Instant>>,
    /// When the local segment read in progress started.
    reading_since: Cell<Option<Instant>>,
    pub(crate) open_since: Cell<Option<Instant>>,
    /// Whether the last connection attempt succeeded.
    pub(crate) is_reachable: Cell<bool>,
    pub(crate) fenced_since: Cell<Option<Instant>>,
    /// The follower's incarnation at connect time. An idle stream has no other way to notice that the
    /// follower's machine has restarted.
    pub(crate) incarnation: Cell<Option<u64>>,
    /// When the follower was last seen fenced or restarted, unless it has responded since. A node accepts
    /// connections long before it has recovered its logs.
    last_down: Cell<Option<Instant>>,
    /// When the follower's shard last reported that it cannot store records.
    write_fault_at: Cell<Option<Instant>>,
    /// Closes the connection when notified.
    pub(crate) disconnect: Notify,
    /// Notified when the connection has opened.
    opened: Notify,
    /// Notified when the stream gains its first follower or loses its last one, and when a move is about to add one.
    use_changed: Notify,
}

/// Returns the stream to `peer`, creating it if necessary.
pub(crate) fn stream_to(manager: &Rc<ReplicaManager>, peer: ShardAddress) -> Rc<LeaderStream> {
    let create = || {
        let stream = Rc::new(LeaderStream::default());
        reactor::spawn(
            Priority::Latency,
            "stream",
            maintain_stream(Rc::clone(manager), Rc::clone(&stream), peer),
        )
        .detach();
        stream
    };
    Rc::clone(manager.outgoing.borrow_mut().entry(peer).or_insert_with(create))
}

/// Puts a follower that has moved on the stream to its new shard, and opens a session there at once. Responses that are
/// still under way on the old stream are ignored.
pub(crate) fn switch_stream(
    manager: &Rc<ReplicaManager>,
    leader: &Rc<LeaderState>,
    follower: &Rc<FollowerProgress>,
    peer: ShardAddress,
) {
    manager.stream(follower.peer.replace(peer)).inspect(|old| old.remove(follower.log));
    follower.end_session(reactor::now());
    // The old shard may have rejected sessions before this node learned of the move.
    follower.backoff.set(Duration::ZERO);
    stream_to(manager, peer).add(leader, follower);
}

impl LeaderStream {
    pub(crate) fn read_stalled_for(&self, duration: Duration) -> bool {
        self.reading_since.get().is_some_and(|since| since.elapsed() >= duration)
            && !is_injected(InjectedBug::HungReadCountsAsProgress)
    }

    /// Returns for how long the follower's shard has been able to store records, or `None` if it is not.
    pub(crate) fn writable_for(&self) -> Option<Duration> {
        self.write_fault_at.get().map_or(Duration::MAX, Instant::elapsed).checked_sub(WRITE_FAULT_REPORT_TTL)
    }

    pub(crate) fn is_starting(&self) -> bool {
        self.last_down.get().is_some_and(|at| at.elapsed() < FOLLOWER_STARTUP_GRACE_PERIOD)
            && self.is_reachable.get()
            && !is_injected(InjectedBug::ResignsToStartingFollower)
    }

    pub(crate) fn add(&self, leader: &Rc<LeaderState>, follower: &Rc<FollowerProgress>) {
        self.followers.borrow_mut().insert(follower.log, (Rc::clone(leader), Rc::clone(follower)));
        if self.follower_count() == 1 {
            self.use_changed.notify_all();
        }
        self.schedule(follower.log);
    }

    pub(crate) fn remove(&self, log: LogId) {
        self.followers.borrow_mut().remove(&log);
        if self.follower_count() == 0 {
            self.use_changed.notify_all();
        }
    }

    /// Waits until the stream is connected, and restarts its idle timeout.
    pub(crate) async fn wait_until_open(&self) {
        self.use_changed.notify_all();
        while self.open_since.get().is_none() {
            self.opened.notified().await;
        }
    }

    /// Waits until the stream has had no followers for [`STREAM_IDLE_TIMEOUT`].
    async fn wait_until_idle(&self) {
        loop {
            if self.follower_count() > 0 {
                self.use_changed.notified().await;
            } else if reactor::timeout(STREAM_IDLE_TIMEOUT, self.use_changed.notified()).await.is_err() {
                return;
            }
        }
    }

    pub(crate) fn follower_count(&self) -> usize {
        self.followers.borrow().len()
    }

    /// Schedules a follower that may have something pending.
    pub(crate) fn schedule(&self, log: LogId) {
        self.ready.borrow_mut().push(log);
        self.send_wakeup.notify_one();
    }

    /// Calls `visit` for every follower on this stream, yielding periodically.
    pub(crate) async fn for_each(&self, visit: impl Fn(&LeaderState, &FollowerProgress)) {
        let (mut from, mut budget) = (LogId(0), YieldBudget::every(PARTITIONS_PER_YIELD));
        loop {
            let next = self.followers.borrow().range(from..).next().map(|(_, entry)| entry.clone());
            let Some((leader, follower)) = next else { return };
            visit(&leader, &follower);
            from = LogId(follower.log.0 + 1);
            budget.step().await;
        }
    }

    fn follower(&self, log: LogId) -> Option<FollowerEntry> {
        self.followers.borrow().get(&log).cloned()
    }

    async fn send_loop(&self, manager: &ReplicaManager, connection: &PeerStream) -> io::Result<()> {
        loop {
            let has_capacity = self.in_flight_bytes.get() < STREAM_WINDOW_BYTES.count();
            if !has_capacity || (self.ready.borrow().is_empty() && !self.may_send_cold()) {
                self.send_wakeup.notified().await;
                continue;
            }
            let FrameBuilder { mut head, body, bytes } = self.next_frame(manager).await;
            if !head.items.is_empty() {
                head.image_version = manager.shard.image().version();
                let bytes = bytes + size_of_val(&head.items[..]);
                self.in_flight.borrow_mut().push_back((bytes, reactor::now()));
                self.in_flight_bytes.set(self.in_flight_bytes.get() + bytes);
                manager
                    .shard
                    .metrics
                    .replication_waits
                    .add((self.in_flight_bytes.get() >= STREAM_WINDOW_BYTES.count()).into());
                if self.waiting_since.get().is_none() {
                    self.waiting_since.set(Some(reactor::now()));
                }
                frame::send(connection, &head, body).await?;
            }
            reactor::yield_if_needed().await;
        }
    }

    async fn next_frame(&self, manager: &ReplicaManager) -> FrameBuilder {
        let (mut frame, mut budget) = (FrameBuilder::default(), YieldBudget::every(PARTITIONS_PER_YIELD));
        while !frame.is_full() {
            let Some(log) = self.ready.borrow_mut().pop() else { break };
            match self
                .follower(log)
                .map(|(leader, follower)| session::fill_frame(manager, &leader, &follower, &mut frame))
            {
                Some(Backlog::More) => self.ready.borrow_mut().push(log),
                Some(Backlog::Cold) => {
                    self.cold.borrow_mut().push(log);
                    self.read_wakeup.notify_one();
                }
                Some(Backlog::Empty) | None => {}
            }
            budget.step().await;
        }
        if let Some(((leader, follower), read)) =
            self.may_send_cold().then(|| self.cold_read.take()).flatten()
        {
            session::push_cold_read(manager, &leader, &follower, read, &mut frame);
            self.ready.borrow_mut().push(follower.log);
            self.read_wakeup.notify_one();
        }
        frame
    }

    fn may_send_cold(&self) -> bool {
        self.cold_read.borrow().is_some()
            && self.in_flight_bytes.get() <= STREAM_WINDOW_BYTES.count() / STREAM_COLD_WINDOW_DIVISOR
    }

    async fn cold_read_loop(&self, manager: &ReplicaManager) {
        loop {
            let next = self.cold_read.borrow().is_none().then(|| self.cold.borrow_mut().pop()).flatten();
            let Some(log) = next else {
                self.read_wakeup.notified().await;
                continue;
            };
            if let Some((leader, follower)) = self.follower(log) {
                self.reading_since.set(Some(reactor::now()));
                let read = session::read_cold(manager, &leader, &follower).await;
                self.reading_since.set(None);
                match read {
                    Some(read) => drop(self.cold_read.replace(Some(((leader, follower), read)))),
                    None => self.ready.borrow_mut().push(log),
                }
                self.send_wakeup.notify_one();
            }
            reactor::yield_if_needed().await;
        }
    }

    async fn receive_loop(&self, manager: &ReplicaManager, connection: &PeerStream) -> io::Result<()> {
        loop {
            let (FollowerFrame { completed_frames, items }, _) =
                frame::receive(connection, PEER_FRAME_BYTES_MAX).await?;
            // Confirmations, receipts and fault reports are no sign of progress: a follower with a hung disk
            // sends them too.
            let only_confirms = completed_frames == 0
                && !items.is_empty()
                && items.iter().all(|item| {
                    matches!(
                        item.body,
                        ReplicaResponse::Confirmed(_)
                            | ReplicaResponse::Received(_)
                            | ReplicaResponse::FinalEnd(..)
                            | ReplicaResponse::Corrupt
                            | ReplicaResponse::WriteFault
                    )
                });
            let mut budget = YieldBudget::every(PARTITIONS_PER_YIELD);
            for item in items {
                if matches!(item.body, ReplicaResponse::WriteFault) {
                    self.write_fault_at.set(Some(reactor::now()));
                } else if let Some((leader, follower)) = self.follower(LogId(item.log)) {
                    if follower.session_id.get() == item.session_id {
                        if session::handle_response(manager, &leader, &follower, item.body)? {
                            self.schedule(follower.log);
                        }
                    } else if let (ReplicaResponse::Synced(end), true) =
                        (item.body, is_injected(InjectedBug::StaleSessionCounts))
                    {
                        leader.record_synced(&follower, Offset(end));
                    }
                }
                budget.step().await;
            }
            let was_full = self.in_flight_bytes.get() >= STREAM_WINDOW_BYTES.count();
            for _ in 0..completed_frames {
                let (bytes, sent) = self.in_flight.borrow_mut().pop_front().ok_or_else(|| {
                    frame::malformed("the follower acknowledged more frames than were sent")
                })?;
                self.in_flight_bytes.set(self.in_flight_bytes.get() - bytes);
                manager.shard.metrics.frames_acknowledged.add(1);
                manager.shard.metrics.frames_waited_us.add(sent.elapsed().as_micros() as u64);
            }
            if !only_confirms {
                self.last_down.set(None);
                self.waiting_since.set((!self.in_flight.borrow().is_empty()).then(reactor::now));
            }
            if was_full || self.may_send_cold() {
                self.send_wakeup.notify_one();
            }
        }
    }
}

/// Connects the stream, and reconnects it for as long as it has followers.
async fn maintain_stream(manager: Rc<ReplicaManager>, stream: Rc<LeaderStream>, peer: ShardAddress) {
    loop {
        let is_live = manager.shard.image().is_shard_live(peer);
        let incarnation = manager.shard.image().incarnation_of(peer.node);
        if stream.incarnation.replace(incarnation).is_some_and(|before| Some(before) != incarnation)
            || !is_live
        {
            stream.last_down.set(Some(reactor::now()));
        }
        if is_live && let Some(connection) = manager.dial(peer, ConnectionKind::Replication).await {
            stream.open_since.set(Some(reactor::now()));
            stream.is_reachable.set(true);
            stream.opened.notify_all();
            stream.for_each(|_, follower| stream.schedule(follower.log)).await;
            let (sending, receiving) = (
                pin!(stream.send_loop(&manager, &connection)),
                pin!(stream.receive_loop(&manager, &connection)),
            );
            let (reading, disconnected, idle) = (
                pin!(stream.cold_read_loop(&manager)),
                pin!(stream.disconnect.notified()),
                pin!(stream.wait_until_idle()),
            );
            let excess = pin!(wait_until_excess(&manager, &connection, peer));
            select(select(receiving, sending), select(select(reading, excess), select(disconnected, idle)))
                .await;
        }
        stream.is_reachable.set(stream.open_since.get().is_some());
        if stream.open_since.take().is_some() {
            stream.in_flight.take();
            stream.cold_read.take();
            stream.in_flight_bytes.set(0);
            stream.waiting_since.set(None);
            stream.reading_since.set(None);
            let close = |leader: &LeaderState, follower: &FollowerProgress| {
                follower.state.set(SessionState::Closed(reactor::now()));
                manager.check_after_stream_change(&stream, leader.partition.log.id());
            };
            stream.for_each(close).await;
        }
        if stream.follower_count() == 0 {
            break;
        }
        reactor::sleep(DIAL_BACKOFF).await;
    }
    manager.outgoing.borrow_mut().remove(&peer);
}

/// Completes if the cluster version rises to one with trunks, and `connection` should then become a tunnel.
async fn wait_until_excess(manager: &ReplicaManager, connection: &PeerStream, peer: ShardAddress) {
    let shard = &manager.shard;
    while !shard.with_image(|image| NODE_WIDE_CALLS.is_open(image)) {
        shard.wait_for_image(shard.image_version() + 1).await;
    }
    if !connection.exceeds_limit(shard.image().lanes_to(peer.node)) {
        std::future::pending::<()>().await;
    }
}

/// Schedules newly appended records for the followers once they are sealed or wait for receipts, and counts them
/// for the leader itself once they are durable.
pub(crate) async fn watch_appends(manager: Rc<ReplicaManager>) {
    let mut pending: IndexSet<LogId> = IndexSet::new();
    loop {
        if pending.is_empty() {
            manager.grown.notify.notified().await;
        } else {
            select(pin!(manager.shard.store.wait_commit_progress()), pin!(manager.grown.notify.notified()))
                .await;
        }
        pending.extend(manager.grown.logs.take());
        let (mut index, mut budget) = (0, YieldBudget::every(PARTITIONS_PER_YIELD));
        while let Some(&log) = pending.get_index(index) {
            let is_unflushed = manager.leader(log).is_some_and(|leader| {
                leader.advance();
                manager.watch(log);
                manager.schedule_followers(&leader);
                leader.partition.log.flushed_offset() < leader.partition.log.end_offset()
            });
            if is_unflushed {
                index += 1;
            } else {
                pending.swap_remove_index(index);
            }
            budget.step().await;
        }
    }
}
