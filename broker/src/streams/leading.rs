//! The leader's end of a stream: one for each shard that follows this one, open while its node is live.
//!
//! It keeps no bytes: what a follower lacks is read from the log when there is room in the window, so a slow one costs no memory and delays no
//! other. What comes from segments is read beside that, and takes a small part of the window, behind all that is live.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::select;
use indexmap::IndexSet;
use reactor::planted::{Planted, planted};
use reactor::sync::Notify;
use reactor::{Instant, Pace, Priority};
use storage::types::{LogId, Offset};

use super::feeding::{self, ColdRead, Frame, Left};
use super::items::{Reply, Up};
use super::led::{Copy, Led, State};
use super::{Peer, Streams};
use crate::cluster::frame;
use crate::cluster::messages;
use crate::limits::{
    DIAL_PAUSE, EXCUSED_MAX, PARTITIONS_STEP, PEER_FRAME_BYTES_MAX, STREAM_COLD_ONE_IN, STREAM_WINDOW_BYTES,
};
use crate::transport::Transport;

type Fed = (Rc<Led>, Rc<Copy>);

/// See the module.
#[derive(Default)]
pub(super) struct Stream {
    /// By the follower's log.
    copies: RefCell<BTreeMap<LogId, Fed>>,
    /// Those that may have something to be sent, in turn.
    due: RefCell<Line>,
    /// Those that wait for records from segments.
    cold: RefCell<Line>,
    /// Those for the first of them. The next are read when these are sent.
    read: RefCell<Option<(Fed, ColdRead)>>,
    read_on: Notify,
    wake: Notify,
    /// Bytes of each frame that is not done with, and when it left.
    unanswered: RefCell<VecDeque<(usize, Instant)>>,
    unanswered_bytes: Cell<usize>,
    /// Since when it waits for a word of the follower.
    pub(super) waits_since: Cell<Option<Instant>>,
    /// Since when it waits for a read of this node's disk.
    reads_since: Cell<Option<Instant>>,
    pub(super) open_since: Cell<Option<Instant>>,
    /// The last call was taken.
    pub(super) is_reached: Cell<bool>,
    pub(super) fenced_since: Cell<Option<Instant>>,
    /// Of the follower's process when it was called. Nothing else tells an idle stream that its machine was started anew.
    pub(super) life: Cell<Option<u64>>,
    /// When the follower was last fenced or started anew, unless it has answered since. A node takes calls long before it has read its logs.
    away_until: Cell<Option<Instant>>,
    /// Ends the connection.
    pub(super) give_up: Notify,
}

/// Each once, in the order in which they came.
#[derive(Default)]
struct Line {
    order: VecDeque<LogId>,
    all: BTreeSet<LogId>,
}

impl Line {
    fn push(&mut self, log: LogId) {
        if self.all.insert(log) {
            self.order.push_back(log);
        }
    }

    fn pop(&mut self) -> Option<LogId> {
        let log = self.order.pop_front()?;
        self.all.remove(&log);
        Some(log)
    }
}

/// The one that there is, or a new one.
pub(super) fn stream_to(streams: &Rc<Streams>, peer: Peer) -> Rc<Stream> {
    let begin = || {
        let stream = Rc::new(Stream::default());
        reactor::spawn(Priority::Latency, "stream", keep(Rc::clone(streams), Rc::clone(&stream), peer))
            .detach();
        stream
    };
    Rc::clone(streams.outgoing.borrow_mut().entry(peer).or_insert_with(begin))
}

impl Stream {
    pub(super) fn read_hangs_for(&self, time: Duration) -> bool {
        self.reads_since.get().is_some_and(|since| since.elapsed() >= time)
            && !planted(Planted::HungReadGetsOn)
    }

    pub(super) fn is_starting(&self) -> bool {
        self.away_until.get().is_some_and(|at| at.elapsed() < EXCUSED_MAX)
            && self.is_reached.get()
            && !planted(Planted::GivesWayToStarting)
    }

    pub(super) fn add(&self, led: &Rc<Led>, copy: &Rc<Copy>) {
        self.copies.borrow_mut().insert(copy.log, (Rc::clone(led), Rc::clone(copy)));
        self.offer(copy.log);
    }

    pub(super) fn remove(&self, log: LogId) {
        self.copies.borrow_mut().remove(&log);
    }

    /// A follower may have something to get.
    pub(super) fn offer(&self, log: LogId) {
        self.due.borrow_mut().push(log);
        self.wake.notify_one();
    }

    /// Calls `each` with all that it feeds, in steps.
    pub(super) async fn for_each(&self, each: impl Fn(&Led, &Copy)) {
        let (mut from, mut pace) = (LogId(0), Pace::every(PARTITIONS_STEP));
        loop {
            let next = self.copies.borrow().range(from..).next().map(|(_, known)| known.clone());
            let Some((led, copy)) = next else { return };
            each(&led, &copy);
            from = LogId(copy.log.0 + 1);
            pace.step().await;
        }
    }

    fn copy(&self, log: LogId) -> Option<Fed> {
        self.copies.borrow().get(&log).cloned()
    }

    async fn send_all(&self, streams: &Streams, connection: &Transport) -> io::Result<()> {
        loop {
            let has_room = self.unanswered_bytes.get() < STREAM_WINDOW_BYTES.count();
            if !has_room || (self.due.borrow().order.is_empty() && !self.may_send_cold()) {
                self.wake.notified().await;
                continue;
            }
            let Frame { mut head, body, bytes } = self.next_frame(streams).await;
            if !head.items.is_empty() {
                head.version = streams.shard.image().version();
                let bytes = bytes + size_of_val(&head.items[..]);
                self.unanswered.borrow_mut().push_back((bytes, reactor::now()));
                self.unanswered_bytes.set(self.unanswered_bytes.get() + bytes);
                streams
                    .shard
                    .metrics
                    .replication_waits
                    .add((self.unanswered_bytes.get() >= STREAM_WINDOW_BYTES.count()).into());
                if self.waits_since.get().is_none() {
                    self.waits_since.set(Some(reactor::now()));
                }
                frame::send(connection, &head, body).await?;
            }
            reactor::give_way().await;
        }
    }

    async fn next_frame(&self, streams: &Streams) -> Frame {
        let (mut frame, mut pace) = (Frame::default(), Pace::every(PARTITIONS_STEP));
        while !frame.is_full() {
            let Some(log) = self.due.borrow_mut().pop() else { break };
            match self.copy(log).map(|(led, copy)| feeding::add(streams, &led, &copy, &mut frame)) {
                Some(Left::More) => self.due.borrow_mut().push(log),
                Some(Left::Cold) => {
                    self.cold.borrow_mut().push(log);
                    self.read_on.notify_one();
                }
                Some(Left::Nothing) | None => {}
            }
            pace.step().await;
        }
        if let Some(((led, copy), read)) = self.may_send_cold().then(|| self.read.take()).flatten() {
            feeding::add_cold(streams, (&led, &copy), read, &mut frame);
            self.due.borrow_mut().push(copy.log);
            self.read_on.notify_one();
        }
        frame
    }

    fn may_send_cold(&self) -> bool {
        self.read.borrow().is_some()
            && self.unanswered_bytes.get() <= STREAM_WINDOW_BYTES.count() / STREAM_COLD_ONE_IN
    }

    async fn read_all(&self, streams: &Streams) {
        loop {
            let next = self.read.borrow().is_none().then(|| self.cold.borrow_mut().pop()).flatten();
            let Some(log) = next else {
                self.read_on.notified().await;
                continue;
            };
            if let Some((led, copy)) = self.copy(log) {
                self.reads_since.set(Some(reactor::now()));
                let read = feeding::read_cold(streams, &led, &copy).await;
                self.reads_since.set(None);
                match read {
                    Some(read) => drop(self.read.replace(Some(((led, copy), read)))),
                    None => self.due.borrow_mut().push(log),
                }
                self.wake.notify_one();
            }
            reactor::give_way().await;
        }
    }

    async fn hear_all(&self, streams: &Streams, connection: &Transport) -> io::Result<()> {
        loop {
            let (Up { done, items }, _) = frame::receive(connection, PEER_FRAME_BYTES_MAX).await?;
            // That comes also from one whose disk hangs.
            let only_confirms = done == 0
                && !items.is_empty()
                && items.iter().all(|item| matches!(item.said, Reply::Confirmed(_)));
            let mut pace = Pace::every(PARTITIONS_STEP);
            for item in items {
                if let Some((led, copy)) = self.copy(LogId(item.log)) {
                    if copy.opening.get() == item.opening {
                        if feeding::hear(streams, &led, &copy, item.said)? {
                            self.offer(copy.log);
                        }
                    } else if let (Reply::Synced(end), true) =
                        (item.said, planted(Planted::OlderOpeningCounts))
                    {
                        led.synced(&copy, Offset(end));
                    }
                }
                pace.step().await;
            }
            let was_full = self.unanswered_bytes.get() >= STREAM_WINDOW_BYTES.count();
            for _ in 0..done {
                let (bytes, sent) = self
                    .unanswered
                    .borrow_mut()
                    .pop_front()
                    .ok_or_else(|| frame::malformed("more frames than were sent"))?;
                self.unanswered_bytes.set(self.unanswered_bytes.get() - bytes);
                streams.shard.metrics.frames_answered.add(1);
                streams.shard.metrics.frames_waited_us.add(sent.elapsed().as_micros() as u64);
            }
            if !only_confirms {
                self.away_until.set(None);
                self.waits_since.set((!self.unanswered.borrow().is_empty()).then(reactor::now));
            }
            if was_full || self.may_send_cold() {
                self.wake.notify_one();
            }
        }
    }
}

/// Connects again and again, until nobody follows there.
async fn keep(streams: Rc<Streams>, stream: Rc<Stream>, peer: Peer) {
    while !stream.copies.borrow().is_empty() {
        let is_live = streams.shard.image().is_live(peer.0);
        let life = streams.shard.image().life_of(peer.0);
        if stream.life.replace(life).is_some_and(|before| Some(before) != life) || !is_live {
            stream.away_until.set(Some(reactor::now()));
        }
        if let Some(connection) = if is_live {
            streams.cluster.dial(streams.shard.index, peer, messages::Line::Stream).await
        } else {
            None
        } {
            let connection = Transport::take_over(connection);
            stream.open_since.set(Some(reactor::now()));
            stream.is_reached.set(true);
            stream.for_each(|_, copy| stream.offer(copy.log)).await;
            let (sending, hearing) =
                (pin!(stream.send_all(&streams, &connection)), pin!(stream.hear_all(&streams, &connection)));
            let (reading, given_up) = (pin!(stream.read_all(&streams)), pin!(stream.give_up.notified()));
            select(select(hearing, sending), select(reading, given_up)).await;
        }
        stream.is_reached.set(stream.open_since.get().is_some());
        if stream.open_since.take().is_some() {
            stream.unanswered.take();
            stream.read.take();
            stream.unanswered_bytes.set(0);
            stream.waits_since.set(None);
            stream.reads_since.set(None);
            let close = |led: &Led, copy: &Copy| {
                copy.state.set(State::Closed(reactor::now()));
                streams.hurry(led.partition.log.id());
            };
            stream.for_each(close).await;
        }
        reactor::sleep(DIAL_PAUSE).await;
    }
    streams.outgoing.borrow_mut().remove(&peer);
}

/// Offers what leaders have appended to their followers when it is sealed, and counts it for themselves when it is durable.
pub(super) async fn offer(streams: Rc<Streams>) {
    let mut pending: IndexSet<LogId> = IndexSet::new();
    loop {
        if pending.is_empty() {
            streams.grown.news.notified().await;
        } else {
            select(pin!(streams.shard.store.commits_moved()), pin!(streams.grown.news.notified())).await;
        }
        pending.extend(streams.grown.logs.take());
        let (mut place, mut pace) = (0, Pace::every(PARTITIONS_STEP));
        while let Some(&log) = pending.get_index(place) {
            let is_on_its_way = streams.led(log).is_some_and(|led| {
                led.advance();
                streams.watch(log);
                streams.offer_all(&led);
                led.partition.log.flushed_offset() < led.partition.log.end_offset()
            });
            if is_on_its_way {
                place += 1;
            } else {
                pending.swap_remove_index(place);
            }
            pace.step().await;
        }
    }
}
