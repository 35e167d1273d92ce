//! The shell around a [`GroupCoordinator`]: its log, its clock, and those who wait for its answers.
//!
//! One task appends, so that records reach the log in the order in which the coordinator gave them out; each append's
//! durability is awaited by a task of its own and reported back. One task keeps the timers. When the log has become
//! much longer than what it says, its live records are written once more, and the log start moves up ([`shortening`]).
//!
//! An append of several batches may be refused in the middle. Then the log says neither what was before nor what was
//! asked, and the coordinator is loaded again from what the log has.
//!
//! What the log has of groups whose home is another partition is set apart until it is brought there ([`crate::coordinator::group::strays`]).

mod consumer_jobs;
mod shortening;
mod transactions;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::{Either, select};
use reactor::planted::{Planted, planted};
use reactor::sync::{Notify, Semaphore};
use reactor::{Instant, Priority};
use storage::fair_line::Keeps;
use storage::fair_turns::FairTurn;
use storage::types::{LeaderEpoch, Offset};
use storage::{Origin, Promise, Purpose, Weight};
use tracing::{error, info, warn};
use wire::kafka::offset_commit::OffsetCommitRequest;
use wire::kafka::record_batch::{BatchError, single_batch};
use wire::kafka::{ErrorCode, Message as _};

use self::shortening::{Part, Snapshot};
use super::group::records;
use super::group::strays::{Place, Strays};
use super::group::topics_of_positions::TopicsOfPositions;
use super::hosts::Shared;
use super::limits;
use super::load::{self, Contents, LOAD_AGAIN, Unread};
use super::{
    Append, AppendId, Caller, GroupCoordinator, Now, Outputs, Record, Reply, RoomWanted, Walked, log_bytes,
    partition_of,
};
use crate::metadata::image::MetadataImage;
use crate::shard::Acks;
use crate::shard::partition::{Appended, Appender, Partition, Role};
use crate::shard::shard::Shard;
use crate::shard::turn::Turn;
use crate::shard::validate::Checked;

/// Names a request that is answered later.
pub type Token = oneshot::Sender<Reply>;

/// Timers that are due are looked at again after this long when a tick could not run them all.
const TICK_AGAIN: Duration = Duration::from_millis(1);

/// Positions that a client commits.
pub struct Positions {
    /// Of topics that are named both ways.
    pub request: OffsetCommitRequest,
    /// The version of the image that has these topics.
    pub known_at: u64,
    /// When the request had come.
    pub arrived: Instant,
    /// Whether its sender sends much.
    pub weight: Weight,
    /// What its request keeps from others while they wait for their turn.
    pub keeps: Keeps,
}

/// Why records did not get into the log.
struct NotStaged {
    code: ErrorCode,
    /// Batches that got in before.
    batches_before: usize,
}

/// Work for the task that appends.
enum Work {
    Append(Append, Option<Promise>),
    /// The part of a snapshot behind this place.
    Snapshot(Option<Walked>, Room, oneshot::Sender<Result<Part, ErrorCode>>),
}

/// Room in the log that was waited for.
#[derive(Default)]
struct Room {
    kib: u64,
    promise: Option<Promise>,
}

/// The groups of one partition of `__consumer_offsets`.
pub struct GroupHost {
    partition: Rc<Partition>,
    /// A host lives as long as one leadership: the next has another, which reads the log anew.
    epoch: LeaderEpoch,
    place: Place,
    shared: Rc<Shared>,
    /// While the log is read: every position in it is of one of these, or of a topic that is gone.
    topics: RefCell<Option<Arc<MetadataImage>>>,
    /// Of groups whose home is elsewhere.
    strays: RefCell<Strays>,
    /// One at a time says what is known: what is newest stands last.
    writes_known: Semaphore,
    /// Whether the log was read, or is not waited for.
    looked: Cell<bool>,
    looked_changed: Notify,
    coordinator: RefCell<GroupCoordinator<Token>>,
    /// What keeps requests from being served: loading, a failed load, or that the partition went away.
    closed: Cell<Option<ErrorCode>>,
    work: RefCell<VecDeque<Work>>,
    work_added: Notify,
    deadline_changed: Notify,
    /// Of what was read or written since the log was read last.
    last_snapshot: Cell<Option<Snapshot>>,
    /// How often the groups were forgotten, to be read again.
    loads: Cell<u64>,
    /// The log has what is not in memory and may be had by the next start: it is never shortened.
    keeps_log: Cell<bool>,
    /// When its followers were last asked who leads, and confirmed it.
    newest_at: Cell<Option<Instant>>,
    writers: transactions::Writers,
}

impl GroupHost {
    /// Hosts the groups of a partition that this shard leads. Requests are refused until its log is read to its end, that is
    /// committed, and strays are home.
    /// Where the log may have something from before the broker started, `topics` are those that there were then.
    pub fn start(
        partition: Rc<Partition>,
        place: Place,
        shared: Rc<Shared>,
        topics: Option<Arc<MetadataImage>>,
    ) -> Rc<GroupHost> {
        assert!(partition.leadership().role == Role::Leader);
        // The reactor's own numbers can be told from those of fetch sessions.
        let seed = [(); 2].map(|()| {
            reactor::blocking::random_bytes().map_or_else(|_| reactor::random_u64(), u64::from_le_bytes)
        });
        shared.memory.inherits.set(shared.memory.inherits.get() || partition.log.is_replicated());
        let mut coordinator = GroupCoordinator::new(shared.policy.clone(), seed, &shared.memory);
        if let Some(shard) = &shared.shard {
            coordinator = coordinator.for_topics(shard.clone());
        }
        let host = Rc::new(GroupHost {
            epoch: partition.leadership().epoch,
            partition,
            place,
            shared,
            topics: RefCell::new(topics),
            strays: RefCell::default(),
            writes_known: Semaphore::new(1),
            looked: Cell::new(false),
            looked_changed: Notify::new(),
            coordinator: RefCell::new(coordinator),
            closed: Cell::new(Some(ErrorCode::CoordinatorLoadInProgress)),
            work: RefCell::default(),
            work_added: Notify::new(),
            deadline_changed: Notify::new(),
            last_snapshot: Cell::new(None),
            loads: Cell::new(0),
            keeps_log: Cell::new(false),
            newest_at: Cell::new(None),
            writers: transactions::Writers::default(),
        });
        reactor::spawn(Priority::Latency, "group-load", host.clone().run()).detach();
        host
    }

    /// All clocks, now.
    fn now(&self) -> Now {
        let monotonic_ms = (reactor::now().as_ns() / 1_000_000) as i64;
        let ages = self.partition.log.ages();
        // What one coordinator forgets is gone on all nodes.
        let believed_ms = self.partition.log.time_of_expiry().map_or(0, |now| now.0);
        Now { monotonic_ms, wall_ms: ages.to_date().0, believed_ms }
    }

    /// To be waited for before positions are brought that take so many bytes in the log, and held until they are durable. The
    /// coordinator's records are written in the order in which it decides on them, so who sends much waits before that, until little
    /// is on its way of others who do; clients take turns. Who sends little does not wait, unless very many do the same.
    pub async fn turn(&self, weight: Weight, bytes: usize, keeps: Keeps) -> Option<FairTurn> {
        let pending = &self.shared.memory.pending;
        if weight == Weight::Light && pending.used() <= pending.limit() / 2 {
            return None;
        }
        Some(self.shared.heavy.take_many_keeping(Origin::of_task(), bytes, keeps).await)
    }

    /// `OffsetCommit`. Topics that are gone when the coordinator decides are not in the
    /// answer: their positions would take the place of those in a new topic of the same name.
    ///
    /// `None` when the other end of `unwanted` is dropped while these positions wait for their turn: the client has gone, and may have
    /// committed later ones meanwhile, which did not have to wait. So also when it has gone before, and some of its group have been taken that `arrived`
    /// later.
    pub async fn commit(
        self: &Rc<Self>,
        shard: &Shard,
        caller: &Caller,
        Positions { mut request, known_at, arrived, weight, keeps }: Positions,
        mut unwanted: oneshot::Receiver<()>,
    ) -> Result<Option<Reply>, ErrorCode> {
        // Else a topic that is newer than this shard's image would look like one that is gone.
        shard.image_since(known_at).await;
        let turn = pin!(self.turn(weight, log_bytes(&request), keeps));
        let Either::Left((_turn, _)) = select(turn, &mut unwanted).await else { return Ok(None) };
        let arrived_ns = arrived.as_ns();
        let is_passed = self.coordinator.borrow().has_newer_commit(&request.group_id, arrived_ns);
        if is_passed && unwanted.try_recv().is_err() {
            return Ok(None);
        }
        let step = |groups: &mut GroupCoordinator<Token>, token, now| {
            let image = shard.image();
            request.topics.retain(|topic| image.topic_by_id(&topic.topic_id).is_some());
            let outputs = groups.commit(caller, &request, token, now);
            groups.note_commit_arrived(&request.group_id, arrived_ns);
            outputs
        };
        let answer = self.begin(step)?;
        // Its request stays charged meanwhile, and replicas may be away for good.
        let answer = if self.partition.log.is_replicated() {
            let within = Box::pin(reactor::timeout(crate::limits::COMMIT_WAITS_MAX, answer));
            within.await.map_err(|_| ErrorCode::CoordinatorNotAvailable)?
        } else {
            answer.await
        };
        answer.map(Some).map_err(|_| ErrorCode::NotCoordinator)
    }

    /// Runs a step whose answer may come later.
    pub async fn ask<F>(self: &Rc<Self>, step: F) -> Result<Reply, ErrorCode>
    where
        F: FnOnce(&mut GroupCoordinator<Token>, Token, Now) -> Outputs<Token>,
    {
        self.begin(step)?.await.map_err(|_| ErrorCode::NotCoordinator)
    }

    /// The same for a step that may find nothing to write: by a log that another has gone on with, it would be wrong.
    pub async fn ask_surely<F>(self: &Rc<Self>, step: F) -> Result<Reply, ErrorCode>
    where
        F: FnOnce(&mut GroupCoordinator<Token>, Token, Now) -> Outputs<Token>,
    {
        self.check_newest(reactor::now()).await?;
        self.ask(step).await
    }

    /// Whether no other has been the coordinator up to some moment behind `arrived`. A request that names many groups asks the followers once.
    pub async fn check_newest(&self, arrived: Instant) -> Result<(), ErrorCode> {
        self.check_open()?;
        if self.newest_at.get().is_none_or(|known| known <= arrived) {
            let asked = reactor::now();
            let patience = crate::limits::COMMIT_WAITS_MAX.saturating_sub(arrived.elapsed());
            if !self.partition.still_leads_within(self.epoch, patience).await {
                // Its followers may only be slow, and librdkafka does not ask again when it is sent away.
                return self.check_open().and(Err(ErrorCode::CoordinatorLoadInProgress));
            }
            self.newest_at.set(self.newest_at.get().max(Some(asked)));
        }
        Ok(())
    }

    /// Whether it answers by a log that may be cut yet, as it never may.
    #[cfg(feature = "simulator")]
    pub fn serves_uncommitted(&self) -> bool {
        let log = &self.partition.log;
        let begin = log.epochs().iter().find(|own| own.0 == self.epoch).map_or(log.end_offset(), |own| own.1);
        let leads = self.partition.leadership().epoch == self.epoch;
        leads && self.check_open().is_ok() && log.high_watermark() < begin
    }

    /// Runs a step now, and gives the place where its answer will be. It may be dropped when nobody wants the answer any more.
    pub fn begin<F>(self: &Rc<Self>, step: F) -> Result<oneshot::Receiver<Reply>, ErrorCode>
    where
        F: FnOnce(&mut GroupCoordinator<Token>, Token, Now) -> Outputs<Token>,
    {
        self.check_open()?;
        let (token, answer) = oneshot::channel();
        let outputs = step(&mut self.coordinator.borrow_mut(), token, self.now());
        self.carry_out(outputs);
        Ok(answer)
    }

    /// Runs a step that is answered at once.
    pub fn look<T>(
        self: &Rc<Self>,
        step: impl FnOnce(&mut GroupCoordinator<Token>, Now) -> T,
    ) -> Result<T, ErrorCode> {
        self.check_open()?;
        let answer = step(&mut self.coordinator.borrow_mut(), self.now());
        self.deadline_changed.notify_all();
        Ok(answer)
    }

    /// Groups that are kept here.
    pub fn group_count(&self) -> usize {
        self.coordinator.borrow().group_count()
    }

    /// Topics are deleted: their positions are forgotten.
    pub(super) fn topics_deleted(&self) {
        self.coordinator.borrow_mut().topics_deleted(self.now());
        self.deadline_changed.notify_all();
    }

    /// The leadership has ended: everyone who waits is told to look for another coordinator.
    pub fn stop(self: &Rc<Self>) {
        self.closed.set(Some(ErrorCode::NotCoordinator));
        let outputs = self.coordinator.borrow_mut().unload(ErrorCode::NotCoordinator);
        self.carry_out(outputs);
        self.work.borrow_mut().clear();
        self.work_added.notify_all();
        self.deadline_changed.notify_all();
    }

    fn check_open(&self) -> Result<(), ErrorCode> {
        self.closed.get().map_or(Ok(()), Err)
    }

    fn is_gone(&self) -> bool {
        self.closed.get() == Some(ErrorCode::NotCoordinator)
    }

    fn carry_out(self: &Rc<Self>, outputs: Outputs<Token>) {
        self.carry_out_with(outputs, None);
    }

    /// The promise is for the first append.
    fn carry_out_with(self: &Rc<Self>, outputs: Outputs<Token>, mut promise: Option<Promise>) {
        for (token, reply) in outputs.replies {
            // A client that has gone away needs no answer.
            let _ = token.send(reply);
        }
        if !outputs.appends.is_empty() {
            let appends = outputs.appends.into_iter().map(|append| Work::Append(append, promise.take()));
            self.work.borrow_mut().extend(appends);
            self.work_added.notify_all();
        }
        for job in outputs.jobs {
            reactor::spawn(Priority::Background, "group-job", self.clone().do_job(job)).detach();
        }
        for wanted in outputs.rooms {
            reactor::spawn(Priority::Latency, "group-room", self.clone().give_room(wanted)).detach();
        }
        for value in outputs.outdated.into_iter().filter_map(Arc::into_inner) {
            let freed = async move { value.dissolve(&mut |_| {}, &mut Turn::default()).await };
            reactor::spawn(Priority::Latency, "group-free", freed).detach();
        }
        self.deadline_changed.notify_all();
    }

    async fn room(&self, kib: u64, origin: Origin) -> Room {
        Room { kib, promise: self.partition.promise((kib << 10) as usize, origin).await }
    }

    async fn give_room(self: Rc<Self>, wanted: RoomWanted) {
        let room = self.room(wanted.kib, wanted.origin).await;
        // Else the group that wanted it is forgotten.
        if self.check_open().is_ok() {
            let outputs = self.coordinator.borrow_mut().room_given(&wanted, self.now());
            self.carry_out_with(outputs, room.promise);
        }
    }

    /// Waits until all that is staged is on disk, of whoever had the log before.
    async fn await_end(&self) {
        let log = &self.partition.log;
        if let Err(cause) = log.flushed_above(Offset(log.end_offset().0 - 1)).await {
            // Nothing will be acknowledged any more; what is flushed is what everybody sees.
            warn!(partition = %log.name(), %cause, "groups are loaded again from a log that lost its end");
        }
    }

    async fn run(self: Rc<Self>) {
        self.await_end().await;
        if self.open().await {
            reactor::spawn(Priority::Latency, "group-timers", self.clone().keep_time()).detach();
            self.append_all().await;
        }
    }

    /// Reads the log, again and again if need be, and begins to serve; false when the partition is gone.
    async fn open(self: &Rc<Self>) -> bool {
        let mut tries = 0;
        let (contents, unsaid) = loop {
            let unread = if tries < limits::LOADS_AWAITED { Unread::Awaited } else { Unread::GivenUp };
            let loaded = self.load(unread).await;
            tries += 1;
            if loaded.is_err() {
                // Half of a log says nothing of strays.
                self.strays.take();
            } else if !self.looked.get() && !self.is_gone() {
                // Whatever it had to say before, strays are still brought from here and to here.
                self.closed.set(Some(ErrorCode::CoordinatorLoadInProgress));
            }
            if loaded.is_ok() || self.is_gone() || !self.place.is_awaited(tries) {
                self.note_looked();
            }
            match loaded {
                _ if self.is_gone() => return false,
                Ok(loaded) => break loaded,
                Err(cause) => {
                    error!(partition = %self.partition.log.name(), %cause, "groups not loaded: their consumers cannot work");
                    self.closed.set(Some(ErrorCode::CoordinatorNotAvailable));
                    if tries > 1 && self.partition.log.is_replicated() {
                        self.partition.note_damage();
                    }
                    reactor::sleep(LOAD_AGAIN).await;
                    self.forget_all();
                }
            }
        };
        if contents.is_damaged {
            load::give_way(&self.partition, || self.is_gone()).await;
        }
        if !self.is_gone() {
            self.partition.note_loaded(self.epoch);
        }
        self.shared.settling.done().await;
        // What was read may be cut until it is committed, and then nobody must have heard of it.
        let bounds = self.partition.bounds();
        let end = if planted(Planted::ServesBeforeCommit) { bounds.high_watermark } else { bounds.flushed };
        let committed = self.partition.committed(end, self.epoch).await;
        if committed.is_err() || self.is_gone() {
            return false;
        }
        self.topics.take();
        if let Err(code) = self.write_known(unsaid).await {
            // The next start asks again which topics have these names.
            warn!(partition = %self.partition.log.name(), ?code, "old positions do not say yet of which topic they are");
        }
        if self.is_gone() {
            return false;
        }
        let strays = self.strays.take().records().len();
        if strays > 0 {
            let partition = self.partition.log.name();
            warn!(%partition, strays, "groups that belong to another partition could not be brought there");
        }
        self.keeps_log.set(strays > 0 || contents.is_unsure);
        let outputs = self.coordinator.borrow_mut().loaded(self.now());
        let before = self.closed.replace(None);
        assert!(before.is_some(), "the log was read beside requests");
        self.carry_out(outputs);
        if contents.is_damaged && self.partition.log.is_replicated() {
            self.leave_damage_behind();
        } else if self.coordinator.borrow().has_outgrown_log() {
            self.shorten_when_due();
        }
        let Contents { records, passed_over, .. } = contents;
        if records > 0 {
            info!(partition = %self.partition.log.name(), records, passed_over, "groups loaded");
        }
        true
    }

    fn note_looked(&self) {
        self.looked.set(true);
        self.looked_changed.notify_all();
    }

    async fn has_looked(&self) {
        while !self.looked.get() {
            self.looked_changed.notified().await;
        }
    }

    fn forget_all(self: &Rc<Self>) {
        let outputs = self.coordinator.borrow_mut().unload(ErrorCode::NotCoordinator);
        self.carry_out(outputs);
        self.work.borrow_mut().clear();
        self.last_snapshot.set(None);
        self.loads.set(self.loads.get() + 1);
    }

    /// Records of groups whose home is another partition, when the log is read.
    pub(super) async fn strays(&self) -> Vec<Record> {
        self.has_looked().await;
        self.strays.borrow().records()
    }

    /// Takes in what other partitions had of groups whose home is here. Before anything is served.
    pub(super) async fn adopt(&self, strays: Vec<Record>) -> Result<(), ErrorCode> {
        self.has_looked().await;
        self.check_unopened()?;
        let taken: Vec<Record> = {
            let mut coordinator = self.coordinator.borrow_mut();
            strays.into_iter().filter(|record| coordinator.adopt(record)).collect()
        };
        info!(partition = %self.partition.log.name(), records = taken.len(), "groups brought home");
        self.write_known(taken).await
    }

    /// Writes down what is known by now of what these records are about. Before anything is served.
    async fn write_known(&self, mut about: Vec<Record>) -> Result<(), ErrorCode> {
        let _turn = self.writes_known.acquire(1).await;
        if self.is_gone() {
            // Nothing is known any more, which must not be written down.
            return Err(ErrorCode::NotCoordinator);
        }
        for record in &mut about {
            *record = self.coordinator.borrow().known(record);
        }
        self.write(&about).await
    }

    /// Strays are only brought to a host that has read its log and does not serve yet.
    fn check_unopened(&self) -> Result<(), ErrorCode> {
        match self.closed.get() {
            Some(ErrorCode::CoordinatorLoadInProgress) => Ok(()),
            other => Err(other.unwrap_or(ErrorCode::UnknownServerError)),
        }
    }

    /// What was a stray here is durable at its home, unless that is one of these.
    pub(super) async fn forget_strays(&self, homes_not_reached: &BTreeSet<i32>) {
        if self.check_unopened().is_err() {
            // Its log could not be read when strays were asked for: what it has by now was brought nowhere.
            return;
        }
        let count = self.place.count;
        let is_home = |group: &str| !homes_not_reached.contains(&(partition_of(group, count) as i32));
        let tombstones = self.strays.borrow_mut().take_of(is_home).tombstones();
        if let Err(code) = self.write(&tombstones).await {
            // The next start brings them home once more.
            warn!(partition = %self.partition.log.name(), ?code, "groups that belong to another partition stay here too");
        }
    }

    async fn write(&self, all: &[Record]) -> Result<(), ErrorCode> {
        let staged = self.stage(all, Weight::Heavy).await.map_err(|refused| refused.code)?;
        self.wait(staged).await
    }

    /// Forgets everything and takes it from the log again; everyone who waits is told to come back.
    async fn reopen(self: &Rc<Self>) -> bool {
        if self.is_gone() {
            return false;
        }
        self.closed.set(Some(ErrorCode::CoordinatorLoadInProgress));
        self.forget_all();
        self.await_end().await;
        // A topic that a position was taken for is in the image of then, and so in this one if it is not gone.
        self.topics.replace(self.shared.topics());
        self.open().await
    }

    /// Reads the log from its start to its end; also gives what is to be added to it.
    async fn load(&self, unread: Unread) -> Result<(Contents, Vec<Record>), String> {
        self.strays.take();
        let topics = || self.topics.borrow().clone().map(TopicsOfPositions::new);
        // What is said of strays is said in their home.
        let (mut here, mut elsewhere) = (topics(), topics());
        let take = |record: Record| {
            self.coordinator.borrow_mut().note_read(&record);
            let is_home = self.place.is_home_of(record.group());
            let topics = if is_home { &mut here } else { &mut elsewhere };
            let settled = match topics {
                Some(topics) => topics.settle(record),
                None => Some(record),
            };
            let Some(record) = settled else { return };
            if is_home {
                self.coordinator.borrow_mut().replay(record);
            } else {
                self.strays.borrow_mut().replay(record);
            }
        };
        let log = self.partition.log.with_uncommitted();
        let contents = load::read(&log, unread, |batch| self.decode(batch), take).await?;
        Ok((contents, here.map(TopicsOfPositions::unsaid).unwrap_or_default()))
    }

    async fn keep_time(self: Rc<Self>) {
        while !self.is_gone() {
            // Nothing is due while groups are loaded again.
            let open = self.closed.get().is_none();
            let deadline = self.coordinator.borrow().next_deadline().filter(|_| open);
            let changed = self.deadline_changed.notified();
            let Some(deadline) = deadline else {
                changed.await;
                continue;
            };
            let left = deadline.saturating_sub(self.now().monotonic_ms);
            if left <= 0 {
                let outputs = self.coordinator.borrow_mut().tick(self.now());
                self.carry_out(outputs);
                let more = self.coordinator.borrow().next_deadline();
                if more.is_some_and(|next| next <= self.now().monotonic_ms) {
                    reactor::sleep(TICK_AGAIN).await;
                }
                continue;
            }
            let sleep = pin!(reactor::sleep(Duration::from_millis(left as u64)));
            match select(sleep, pin!(changed)).await {
                Either::Left(_) | Either::Right(_) => {}
            }
        }
    }

    async fn append_all(self: &Rc<Self>) {
        while !self.is_gone() {
            let work = self.work.borrow_mut().pop_front();
            match work {
                None => self.work_added.notified().await,
                Some(Work::Append(append, promise)) => {
                    if !self.append(append, promise).await {
                        return;
                    }
                }
                Some(Work::Snapshot(after, room, done)) => self.append_snapshot(after, room, done).await,
            }
        }
    }

    /// False when the host has had to give up.
    async fn append(self: &Rc<Self>, Append { id, records }: Append, promise: Option<Promise>) -> bool {
        let staged = self.stage(&records, Weight::Promised).await;
        drop(promise);
        match staged {
            // Reported before anything else is staged: a snapshot must not hold what the log refused.
            Err(NotStaged { code, batches_before: 0 }) => self.finished(id, Err(code)),
            Err(NotStaged { code, batches_before }) => {
                let partition = self.partition.log.name();
                warn!(%partition, ?code, batches_before, "group records refused midway, groups are loaded again");
                return self.reopen().await;
            }
            Ok(staged) => {
                let host = self.clone();
                let report = async move {
                    let result = host.wait(staged).await;
                    host.finished(id, result);
                };
                reactor::spawn(Priority::Latency, "group-append", report).detach();
            }
        }
        true
    }

    /// Puts records on their way to the disk; the last append is durable after the others. Large ones have the weight `large`.
    async fn stage(&self, all: &[Record], large: Weight) -> Result<Option<Appended>, NotStaged> {
        let wall_ms = reactor::wall_clock_ms();
        let not_encoded = |cause: BatchError| {
            error!(%cause, "group records not encoded");
            NotStaged { code: ErrorCode::UnknownServerError, batches_before: 0 }
        };
        let (mut batches, mut left, mut turn) = (Vec::new(), all, Turn::default());
        while !left.is_empty() {
            let next = records::next_batch(&mut left, wall_ms, &mut turn);
            // In a box: it would else be part of all that waits for the log.
            let bytes = Box::pin(next).await.map_err(not_encoded)?;
            let header = single_batch(&bytes).map_err(not_encoded)?.header;
            batches.push(Checked { bytes, header, sent: header, append_time_ms: -1 });
            reactor::give_way().await;
        }
        let mut last = None;
        for (batches_before, batch) in batches.iter().enumerate() {
            // All stand in one line, so nobody in it may have to wait for his turn: those who bring much have ([`Self::turn`],
            // [`Self::room`]). A heavy one would wait for room that is promised to those behind it.
            let is_large = batch.bytes.len() > 2 * (limits::LARGE_RECORD_KIB.count() << 10);
            let weight = if is_large { large } else { Weight::Light };
            if self.partition.leadership().epoch != self.epoch {
                return Err(NotStaged { code: ErrorCode::NotLeaderOrFollower, batches_before });
            }
            let by =
                Appender { origin: Origin::UNKNOWN, weight, acks: Acks::All, purpose: Purpose::Coordination };
            let appended = self.partition.append(batch, by).await;
            last = Some(appended.map_err(|error| NotStaged { code: error.code(), batches_before })?);
        }
        Ok(last)
    }

    async fn wait(&self, staged: Option<Appended>) -> Result<(), ErrorCode> {
        match staged {
            Some(appended) => self.partition.acknowledged(appended).await.map_err(|error| error.code()),
            None => Ok(()),
        }
    }

    fn finished(self: &Rc<Self>, id: AppendId, result: Result<(), ErrorCode>) {
        if self.is_gone() {
            return;
        }
        let outputs = self.coordinator.borrow_mut().append_finished(id, result, self.now());
        self.carry_out(outputs);
        self.shorten_when_due();
    }
}
