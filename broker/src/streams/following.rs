//! The follower's end of a stream. Batches are staged in the order in which they come; what waits for the disk does so beside that, so the cuts
//! and marks of many logs share commits. A reply tells only of what is durable.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::pin::pin;
use std::rc::Rc;

use async_channel::Receiver;
use bytes::Bytes;
use futures_util::future::{Either, select};
use reactor::planted::{Planted, planted};
use reactor::sync::Notify;
use reactor::{Pace, Priority, Shutdown, Task};
use storage::types::{LeaderEpoch, LogId, Offset, ProducerId};
use storage::{Append, Purpose, Source, StageError, StorageError};
use tracing::warn;
use wire::kafka::record_batch::Batches;

use super::items::{Down, Item, Order, Reply, Up};
use super::{Replica, Streams};
use crate::cluster::messages::Line;
use crate::cluster::{Followed, frame};
use crate::limits::{CLEANED_TOLD_EVERY, IMAGE_WAITED_FOR, PARTITIONS_STEP, PEER_FRAME_BYTES_MAX};
use crate::shard::partition::Role;
use crate::transport::Transport;

/// One connection.
struct Following {
    streams: Rc<Streams>,
    connection: Rc<Transport>,
    number: u64,
    /// Frames that are read and not done with: as many as the leader's window has.
    frames: RefCell<VecDeque<Vec<Awaited>>>,
    /// What is said without being asked.
    news: RefCell<Vec<Item<Reply>>>,
    /// Replies to [`Order::Confirm`], which need nothing of the disk.
    confirmed: RefCell<Vec<Item<Reply>>>,
    has_confirmed: Notify,
    /// More of a long frame has come. Its leader is told, or he would give up on one that takes seconds, and begin with it again.
    has_read_on: Cell<bool>,
    has_frame: Notify,
    /// Those that wait for a checkpoint.
    recorded: RefCell<BTreeMap<LogId, Opened>>,
    has_recorded: Notify,
    /// Compacted ones, and how far they have said that they are cleaned.
    cleaned: RefCell<BTreeMap<LogId, (Opened, Option<Offset>)>>,
}

/// What a reply waits for.
enum Awaited {
    Nothing(Item<Reply>),
    Batches(Opened, Offset),
    Task(Task<Item<Reply>>),
}

/// A replica, as one opening has it.
#[derive(Clone)]
struct Opened {
    replica: Rc<Replica>,
    by: (u64, u64, LeaderEpoch),
}

impl Opened {
    /// To be asked after every wait: the log may be another leader's by now, or another opening's.
    fn holds(&self) -> bool {
        self.replica.opened.get() == Some(self.by) && self.replica.is(Role::Follower, self.by.2)
    }

    fn reply(&self, said: Option<Reply>) -> Item<Reply> {
        let said = said.filter(|_| self.holds()).unwrap_or(Reply::Refused);
        Item { log: self.replica.partition.log.id().0, opening: self.by.1, said }
    }

    /// One of those that wait for the disk.
    async fn obey(&self, order: Order) -> Result<Reply, StorageError> {
        let (_turn, log, epoch) =
            (self.replica.turn.acquire(1).await, &self.replica.partition.log, self.by.2);
        self.replica.flush().await?;
        // A start holds for the whole epoch, and makes room for the batch that has ended the opening.
        let is_start = matches!(order, Order::Start(_)) && self.replica.is(Role::Follower, epoch);
        if !(self.holds() || is_start) || log.is_offline() {
            return Ok(Reply::Refused);
        }
        match order {
            Order::Open(_) => {
                let epochs = log.epochs().into_iter().map(|(epoch, begin)| (epoch.0, begin.0)).collect();
                return Ok(Reply::Have { start: log.start_offset().0, end: log.end_offset().0, epochs });
            }
            Order::Mark => {
                return Ok(log.mark(epoch).await?.map_or(Reply::Refused, |end| Reply::Marked(end.0)));
            }
            Order::Start(start) => {
                // As its leader at each snapshot: only whole segments leave the disk.
                if self.replica.is_internal {
                    log.end_segment().await;
                }
                return Ok(Reply::Started(log.delete_records(Offset(start)).await?.0));
            }
            // Only an unclean election cuts there. It may have removed older records for those that go now, and has forgotten what markers there have ended.
            Order::Cut(at)
                if Offset(at) < log.high_watermark()
                    && (log.config().compaction.is_some()
                        || log.cleaned_up_to().0 > 0
                        || log.has_had_transactions()) =>
            {
                log.begin_at(log.start_offset().min(Offset(at)), epoch).await?;
            }
            Order::Cut(at) => drop(log.truncate(Offset(at), epoch).await?),
            Order::Begin(at) => log.begin_at(Offset(at), epoch).await?,
            Order::Batches(_)
            | Order::Committed(_)
            | Order::Confirm(_)
            | Order::Producers(..)
            | Order::Cleaned(_)
            | Order::Record => {
                unreachable!("these wait for nothing")
            }
        }
        Ok(Reply::Ends { start: log.start_offset().0, end: log.end_offset().0 })
    }

    /// Stages them; the offset behind them.
    async fn append(&self, bytes: Bytes) -> Result<Offset, StageError> {
        let (mut batches, mut end, mut pace) = (Batches::new(bytes), None, Pace::every(1));
        for batch in batches.by_ref() {
            let batch = batch
                .ok()
                .filter(|batch| batch.header.verify_crc(&batch.bytes).is_ok())
                .ok_or(StageError::Invalid)?;
            if !self.holds() {
                return Err(StageError::Fenced);
            }
            // A transaction ends on a full disk too.
            let is_open = || {
                self.replica.partition.log.open_transaction(ProducerId(batch.header.producer_id)).is_some()
            };
            let is_own = self.replica.is_internal || (batch.header.attributes.is_control() && is_open());
            let purpose = if is_own { Purpose::Coordination } else { Purpose::Data };
            let source = Source::Follower { base: Offset(batch.header.base_offset), epoch: self.by.2 };
            self.replica
                .partition
                .log
                .append(Append { purpose, ..Append::new(&batch.bytes, &batch.header) }, source)
                .await?;
            end = Some(Offset(batch.header.next_offset()));
            pace.step().await;
        }
        end.filter(|_| batches.rest().is_empty()).ok_or(StageError::Invalid)
    }
}

/// Serves the streams that come to this shard; of each leading shard the newest.
pub(super) async fn accept(streams: Rc<Streams>, followed: Receiver<Followed>) {
    let mut newest: BTreeMap<_, std::rc::Weak<Transport>> = BTreeMap::new();
    while let Ok(Followed { from, stream, line }) = followed.recv().await {
        let connection = Rc::new(Transport::take_over(stream));
        if let Some(before) =
            newest.insert((from, line), Rc::downgrade(&connection)).and_then(|before| before.upgrade())
        {
            let _ = before.socket().shutdown(Shutdown::Both);
        }
        if line == Line::Calls {
            reactor::spawn(Priority::Latency, "calls-serve", Rc::clone(&streams).serve_calls(connection))
                .detach();
            continue;
        }
        let (streams, number) = (Rc::clone(&streams), streams.next_number());
        let following = Following {
            streams,
            connection,
            number,
            frames: RefCell::default(),
            news: RefCell::default(),
            confirmed: RefCell::default(),
            has_confirmed: Notify::new(),
            cleaned: RefCell::default(),
            recorded: RefCell::default(),
            has_recorded: Notify::new(),
            has_read_on: Cell::new(false),
            has_frame: Notify::new(),
        };
        let serve = async move {
            let (taking, replying) = (pin!(following.take_all()), pin!(following.reply_to_all()));
            select(
                select(taking, replying),
                select(pin!(following.tell_at_times()), pin!(following.tell_recorded())),
            )
            .await;
        };
        reactor::spawn(Priority::Latency, "following", serve).detach();
    }
}

impl Following {
    async fn take_all(&self) -> io::Result<()> {
        let goes_on = || {
            self.has_read_on.set(true);
            self.has_frame.notify_one();
        };
        loop {
            let (Down { version, items }, mut body) =
                frame::receive_telling(&self.connection, PEER_FRAME_BYTES_MAX, goes_on).await?;
            if items.iter().any(|item| matches!(item.said, Order::Open(_))) {
                let _ = reactor::timeout(IMAGE_WAITED_FOR, self.streams.shard.image_since(version)).await;
            }
            let (mut awaited, mut pace) = (Vec::new(), Pace::every(PARTITIONS_STEP));
            for item in items {
                let bytes = match item.said {
                    Order::Batches(bytes) | Order::Producers(bytes, _) if bytes as usize > body.len() => {
                        return Err(frame::malformed("a frame without its batches"));
                    }
                    Order::Batches(bytes) | Order::Producers(bytes, _) => body.split_to(bytes as usize),
                    _ => Bytes::new(),
                };
                awaited.extend(self.take(&item, bytes).await);
                pace.step().await;
            }
            self.frames.borrow_mut().push_back(awaited);
            self.has_frame.notify_one();
        }
    }

    async fn take(&self, item: &Item<Order>, bytes: Bytes) -> Option<Awaited> {
        let Some(opened) = self.opened(item) else {
            return Some(Awaited::Nothing(Item {
                log: item.log,
                opening: item.opening,
                said: Reply::Refused,
            }));
        };
        match item.said {
            Order::Committed(offset) => {
                opened.replica.partition.advance_high_watermark(Offset(offset));
                None
            }
            Order::Cleaned(below) => {
                opened.replica.partition.log.set_cleaned_everywhere(Offset(below));
                let mut all = self.cleaned.borrow_mut();
                let told = all
                    .get(&LogId(item.log))
                    .filter(|(known, _)| known.by == opened.by)
                    .and_then(|(_, told)| *told);
                all.insert(LogId(item.log), (opened, told));
                None
            }
            // No reply to another order waits for its checkpoint.
            Order::Record => {
                opened.replica.partition.log.note_changed();
                self.recorded.borrow_mut().insert(LogId(item.log), opened);
                self.has_recorded.notify_one();
                None
            }
            Order::Producers(_, at) => {
                let error = opened.replica.partition.log.adopt_producers(&bytes, Offset(at)).err()?;
                log_refusal(&self.streams, &opened, &error);
                opened.replica.opened.set(None);
                Some(Awaited::Nothing(opened.reply(None)))
            }
            Order::Confirm(doubt) => {
                self.confirmed.borrow_mut().push(opened.reply(Some(Reply::Confirmed(doubt))));
                self.has_confirmed.notify_one();
                None
            }
            Order::Batches(_) => match opened.append(bytes).await {
                Ok(end) => Some(Awaited::Batches(opened, end)),
                Err(error) => {
                    if !matches!(error, StageError::Fenced | StageError::NotAtEnd { .. } | StageError::Gone) {
                        log_refusal(&self.streams, &opened, &error);
                    }
                    if opened.holds() {
                        opened.replica.opened.set(None);
                    }
                    let mut reply = opened.reply(None);
                    if planted(Planted::SyncedBeforeRefusal) && !matches!(error, StageError::Fenced) {
                        reply.said = Reply::Synced(opened.replica.partition.log.end_offset().0 + 1);
                    }
                    Some(Awaited::Nothing(reply))
                }
            },
            Order::Open(_) if self.streams.is_unfit(&opened.replica) => {
                Some(Awaited::Nothing(opened.reply(Some(Reply::Offline))))
            }
            order => Some(self.begin(opened, order)),
        }
    }

    /// One that waits for the disk does so beside the others.
    fn begin(&self, opened: Opened, order: Order) -> Awaited {
        let streams = Rc::clone(&self.streams);
        let obey = async move {
            let obeyed = opened.obey(order).await;
            if let Some(error) = obeyed
                .as_ref()
                .err()
                .filter(|error| !matches!(error, StorageError::Fenced | StorageError::Gone))
            {
                log_refusal(&streams, &opened, error);
            }
            // It would never follow again.
            let is_damaged = matches!((order, &obeyed), (Order::Cut(_), Err(error)) if error.is_damage());
            let is_given_up = is_damaged && streams.may_renew(opened.replica.partition.log.id());
            opened.reply(if is_given_up { Some(Reply::Offline) } else { obeyed.ok() })
        };
        Awaited::Task(reactor::spawn(Priority::Latency, "following-order", obey))
    }

    fn opened(&self, item: &Item<Order>) -> Option<Opened> {
        let replica = self.streams.replica(LogId(item.log))?;
        if let Order::Open(epoch) = item.said
            && replica.is(Role::Follower, LeaderEpoch(epoch))
        {
            replica.opened.set(Some((self.number, item.opening, LeaderEpoch(epoch))));
        }
        let by = replica.opened.get().filter(|by| (by.0, by.1) == (self.number, item.opening))?;
        Some(Opened { replica, by }).filter(Opened::holds)
    }

    async fn tell_recorded(&self) {
        loop {
            self.has_recorded.notified().await;
            // The first waits, and the others are in the same checkpoint, or in the next.
            for opened in self.recorded.take().into_values() {
                let recorded = opened.replica.partition.log.changes_recorded().await;
                self.news.borrow_mut().push(opened.reply(recorded.ok().map(|()| Reply::Recorded)));
                self.has_frame.notify_one();
                reactor::give_way().await;
            }
        }
    }

    /// Of those that consumers have read here, or that have led. Each says so once in an opening.
    async fn tell_damaged(&self) {
        let (mut from, mut pace) = (LogId(0), Pace::every(PARTITIONS_STEP));
        loop {
            let Some(log) = self.streams.damaged.borrow().range(from..).next().copied() else { return };
            if let Some(replica) = self.streams.replica(log).filter(|replica| self.streams.is_unfit(replica))
                && let Some(by) = replica.opened.get().filter(|by| by.0 == self.number)
            {
                let opened = Opened { replica, by };
                self.news.borrow_mut().push(opened.reply(Some(Reply::Offline)));
                opened.replica.opened.set(None);
                self.has_frame.notify_one();
            }
            from = LogId(log.0.saturating_add(1));
            pace.step().await;
        }
    }

    /// What nobody asks for: damage, and how far compaction has come.
    async fn tell_at_times(&self) {
        loop {
            reactor::sleep(CLEANED_TOLD_EVERY).await;
            self.tell_damaged().await;
            let (mut from, mut pace) = (LogId(0), Pace::every(PARTITIONS_STEP));
            loop {
                let next =
                    self.cleaned.borrow().range(from..).next().map(|(log, known)| (*log, known.clone()));
                let Some((log, (opened, told))) = next else { break };
                let now = opened.replica.cleaned();
                if !opened.holds() {
                    self.cleaned.borrow_mut().remove(&log);
                } else if told != Some(now) && self.news.borrow().len() < self.cleaned.borrow().len() {
                    self.news.borrow_mut().push(opened.reply(Some(Reply::Cleaned(now.0))));
                    self.cleaned.borrow_mut().insert(log, (opened, Some(now)));
                    self.has_frame.notify_one();
                }
                from = LogId(log.0.saturating_add(1));
                pace.step().await;
            }
        }
    }

    /// Its reply. Groups and transactions wait for what is confirmed meanwhile.
    async fn confirm_until(&self, awaited: Awaited) -> io::Result<Item<Reply>> {
        let mut reply = pin!(awaited.reply());
        loop {
            if let Either::Left((reply, _)) =
                select(reply.as_mut(), pin!(self.has_confirmed.notified())).await
            {
                return Ok(reply);
            }
            if !self.confirmed.borrow().is_empty() && !planted(Planted::ConfirmsBehindDisk) {
                frame::send(&self.connection, &Up { done: 0, items: self.confirmed.take() }, Vec::new())
                    .await?;
            }
        }
    }

    /// All frames that are done with by the time at which one is share a reply.
    async fn reply_to_all(&self) -> io::Result<()> {
        let (mut up, mut pace) = (Up::default(), Pace::every(PARTITIONS_STEP));
        loop {
            let is_next_done =
                self.frames.borrow().front().is_some_and(|next| next.iter().all(Awaited::is_done));
            up.items.append(&mut self.news.borrow_mut());
            if (self.has_read_on.take() || up.done > 0 || !up.items.is_empty()) && !is_next_done {
                up.items.append(&mut self.confirmed.borrow_mut());
                frame::send(&self.connection, &std::mem::take(&mut up), Vec::new()).await?;
            }
            let Some(next) = self.frames.borrow_mut().pop_front() else {
                self.has_frame.notified().await;
                continue;
            };
            for awaited in next {
                up.items.push(self.confirm_until(awaited).await?);
                pace.step().await;
            }
            up.done += 1;
        }
    }
}

impl Awaited {
    fn is_done(&self) -> bool {
        match self {
            Self::Nothing(_) => true,
            Self::Batches(opened, end) => opened.replica.partition.log.flushed_offset() >= *end,
            Self::Task(_) => false,
        }
    }

    async fn reply(self) -> Item<Reply> {
        match self {
            Self::Nothing(reply) => reply,
            Self::Batches(opened, end) if planted(Planted::SyncedBeforeSync) => {
                opened.reply(Some(Reply::Synced(end.0)))
            }
            Self::Batches(opened, end) => {
                opened.reply(opened.replica.flush_below(end).await.ok().map(|()| Reply::Synced(end.0)))
            }
            Self::Task(task) => task.await,
        }
    }
}

fn log_refusal(streams: &Streams, opened: &Opened, error: &dyn std::fmt::Display) {
    if streams.shard.log_pace.allows() {
        warn!(partition = %opened.replica.partition.log.name(), %error, "a replica cannot follow its leader");
    }
}
