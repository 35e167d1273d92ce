//! The runtime of a [`GroupCoordinator`]: connects the state machine to its log, the clock and waiting
//! requests.
//!
//! A single task stages appends, so records reach the log in the order in which the coordinator produced
//! them. A separate task per append waits for durability and reports the result. Another task runs the
//! timers. When the log grows much larger than its live records, [`trimming`] writes a snapshot and advances
//! the log start offset.
//!
//! An append of several batches can fail partway. The log then holds neither the old state nor the new one,
//! so the coordinator is reloaded from it.

mod consumer_jobs;
mod leadership;
mod queues;
mod transactions;
mod trimming;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use broker_metadata::image::MetadataImage;
use broker_shard::Acks;
use broker_shard::codec_yield::CodecYield;
use broker_shard::partition::{AppendHandle, AppendOptions, Partition, Role};
use broker_shard::shard::Shard;
use broker_shard::validate::PreparedBatch;
use futures_channel::oneshot;
use futures_util::future::{Either, select};
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;
use reactor::resource::FairPermit;
use reactor::resource::HoldClass;
use reactor::sync::Notify;
use reactor::{Instant, Priority};
use storage::types::{LeaderEpoch, Offset};
use storage::{AppendReservation, Purpose, Weight};
use tracing::{error, info, warn};
use wire::kafka::offset_commit::OffsetCommitRequest;
use wire::kafka::record_batch::{BatchError, single_batch};
use wire::kafka::{ErrorCode, Message as _};

pub use self::queues::QueueJob;
use self::trimming::{PartOutcome, Snapshot};
use super::group::records;
use super::limits;
use super::load::{self, LoadStats, OnIoError};
use super::runtimes::Shared;
use super::{
    Append, AppendId, Caller, GroupCoordinator, Now, Outputs, Record, Reply, ReservationRequest, ScanCursor,
    commit_record_bytes,
};

/// The channel on which a request receives its reply.
pub type Token = oneshot::Sender<Reply>;

/// The pause between ticks when one tick could not run all timers that were due.
const TICK_BACKOFF: Duration = Duration::from_millis(1);

/// An offset commit and the information needed to schedule it.
pub struct OffsetCommitTask {
    /// The request, with both the name and the ID of each topic filled in.
    pub request: OffsetCommitRequest,
    /// The version of the metadata image in which the topics were resolved.
    pub image_version: u64,
    /// When the request arrived.
    pub arrived: Instant,
    /// Whether the sender is a light or a heavy writer.
    pub weight: Weight,
    /// The resources that the request holds while it is queued.
    pub keeps: HoldClass,
}

/// A failure to stage records in the log.
struct StageError {
    code: ErrorCode,
    /// The number of batches that were staged before the failure.
    batches_before: usize,
}

/// An item in the queue of the append task.
enum Work {
    Append(Append, Option<AppendReservation>),
    /// Stages the snapshot part that follows the cursor.
    Snapshot(Option<ScanCursor>, SpaceReservation, oneshot::Sender<Result<PartOutcome, ErrorCode>>),
}

/// Log space that has been reserved for a large write.
#[derive(Default)]
struct SpaceReservation {
    kib: u64,
    promise: Option<AppendReservation>,
}

/// Runs the group coordinator of one `__consumer_offsets` partition.
pub struct GroupRuntime {
    partition: Rc<Partition>,
    /// The leader epoch that this runtime serves. Each new epoch gets a new runtime, which reloads the log.
    epoch: LeaderEpoch,
    shared: Rc<Shared>,
    coordinator: RefCell<GroupCoordinator<Token>>,
    /// The error for requests while the runtime is loading, has failed to load, or has stopped. `None` while
    /// serving.
    unavailable: Cell<Option<ErrorCode>>,
    work: RefCell<VecDeque<Work>>,
    work_added: Notify,
    deadline_changed: Notify,
    /// The latest snapshot written since the last load.
    last_snapshot: Cell<Option<Snapshot>>,
    /// The number of reloads so far. Tasks compare it to detect that the state was replaced.
    load_generation: Cell<u64>,
    /// Whether the log may hold data that is not in memory but that a restart could recover. If so, it is
    /// never trimmed.
    trim_disabled: Cell<bool>,
    /// When the last successful leadership check was started.
    leadership_confirmed_at: Cell<Option<Instant>>,
    /// When the latest load finished.
    loaded_at: Cell<Instant>,
    txn_writers: transactions::TxnWriters,
}

impl GroupRuntime {
    /// Starts the runtime for a partition that this shard leads.
    ///
    /// Requests are rejected until the log is fully read and committed, and [`Shared::on_listening`] has been called.
    /// If the log may already contain records, `topics` must be the current metadata.
    pub fn start(
        partition: Rc<Partition>,
        shared: Rc<Shared>,
        topics: Option<Arc<MetadataImage>>,
    ) -> Rc<GroupRuntime> {
        assert!(partition.leadership().role == Role::Leader);
        // The reactor's RNG is predictable from fetch session IDs, so prefer the system's.
        let seed = [(); 2].map(|()| {
            reactor::blocking::random_bytes().map_or_else(|_| reactor::random_u64(), u64::from_le_bytes)
        });
        shared
            .memory
            .inherits_groups
            .set(shared.memory.inherits_groups.get() || partition.log.is_replicated());
        let mut coordinator = GroupCoordinator::new(shared.policy.clone(), seed, &shared.memory);
        if let Some(shard) = &shared.shard {
            coordinator = coordinator.with_topics(shard.clone());
        }
        let runtime = Rc::new(GroupRuntime {
            epoch: partition.leadership().epoch,
            partition,
            shared,
            coordinator: RefCell::new(coordinator),
            unavailable: Cell::new(Some(ErrorCode::CoordinatorLoadInProgress)),
            work: RefCell::default(),
            work_added: Notify::new(),
            deadline_changed: Notify::new(),
            last_snapshot: Cell::new(None),
            load_generation: Cell::new(0),
            trim_disabled: Cell::new(false),
            leadership_confirmed_at: Cell::new(None),
            loaded_at: Cell::new(reactor::now()),
            txn_writers: transactions::TxnWriters::default(),
        });
        reactor::spawn(Priority::Latency, "group-load", runtime.clone().run(topics)).detach();
        runtime
    }

    /// Reads all clocks.
    fn now(&self) -> Now {
        let monotonic_ms = (reactor::now().as_ns() / 1_000_000) as i64;
        let ages = self.partition.log.age_clock();
        // Expiration by one coordinator is replicated to all nodes, so use the log's conservative expiry
        // clock.
        let expiry_clock_ms = self.partition.log.expiry_time().map_or(0, |now| now.0);
        Now { monotonic_ms, wall_ms: ages.stamp().0, expiry_clock_ms }
    }

    /// Acquires a permit for an offset commit of `bytes` log bytes. The caller holds it until the commit is
    /// durable.
    ///
    /// Records are written in the order in which the coordinator accepts them, so heavy writers must queue,
    /// fairly by client, before that point. Light writers get `None` without waiting, unless half of the
    /// in-flight budget is in use.
    pub async fn acquire_commit_permit(
        &self,
        weight: Weight,
        bytes: usize,
        keeps: HoldClass,
    ) -> Option<FairPermit> {
        let pending = &self.shared.memory.pending;
        if weight == Weight::Light && pending.used() <= pending.limit() / 2 {
            return None;
        }
        Some(self.shared.heavy_commits.acquire_many_holding(ClientKey::current(), bytes, keeps).await)
    }

    /// Handles `OffsetCommit`.
    ///
    /// Topics that are deleted before the coordinator processes the request are left out of the response,
    /// because their offsets could overwrite those of a recreated topic.
    ///
    /// Returns `None` if the commit is abandoned because the client disconnected, which the caller signals by
    /// dropping the sender of `canceled`. That happens if the commit is still waiting for its permit, or if
    /// the group has since accepted a commit that arrived later. In both cases it could overwrite newer
    /// offsets.
    pub async fn commit(
        self: &Rc<Self>,
        shard: &Shard,
        caller: &Caller,
        OffsetCommitTask { mut request, image_version, arrived, weight, keeps }: OffsetCommitTask,
        mut canceled: oneshot::Receiver<()>,
    ) -> Result<Option<Reply>, ErrorCode> {
        // Otherwise a topic that is newer than this shard's image would look deleted.
        shard.wait_for_image(image_version).await;
        let permit = pin!(self.acquire_commit_permit(weight, commit_record_bytes(&request), keeps));
        let Either::Left((_permit, _)) = select(permit, &mut canceled).await else { return Ok(None) };
        let arrived_ns = arrived.as_ns();
        let is_superseded = self.coordinator.borrow().has_newer_commit(&request.group_id, arrived_ns);
        if is_superseded && canceled.try_recv().is_err() {
            return Ok(None);
        }
        let step = |coordinator: &mut GroupCoordinator<Token>, token, now| {
            let image = shard.image();
            request.topics.retain(|topic| image.topic_by_id(&topic.topic_id).is_some());
            let outputs = coordinator.commit(caller, &request, token, now);
            coordinator.record_commit_arrival(&request.group_id, arrived_ns);
            outputs
        };
        let response = self.submit(step)?;
        // Bound the wait: the request holds memory, and replicas may never return.
        let response = if self.partition.log.is_replicated() {
            let timed = Box::pin(reactor::timeout(
                shard.disk_timeout(crate::limits::OFFSET_COMMIT_TIMEOUT),
                response,
            ));
            timed.await.map_err(|_| ErrorCode::CoordinatorNotAvailable)?
        } else {
            response.await
        };
        response.map(Some).map_err(|_| ErrorCode::NotCoordinator)
    }

    /// Runs a coordinator operation and waits for its reply.
    pub async fn call<F>(self: &Rc<Self>, step: F) -> Result<Reply, ErrorCode>
    where
        F: FnOnce(&mut GroupCoordinator<Token>, Token, Now) -> Outputs<Token>,
    {
        self.submit(step)?.await.map_err(|_| ErrorCode::NotCoordinator)
    }

    /// Returns whether the runtime is serving state that is not committed, which would violate an invariant.
    #[cfg(feature = "simulator")]
    pub fn serves_uncommitted(&self) -> bool {
        let log = &self.partition.log;
        let epoch_start =
            log.epochs().iter().find(|entry| entry.0 == self.epoch).map_or(log.end_offset(), |entry| entry.1);
        let leads = self.partition.leadership().epoch == self.epoch;
        leads && self.check_serving().is_ok() && log.high_watermark() < epoch_start
    }

    /// Runs a coordinator operation now and returns the receiver for its reply, which may be dropped unread.
    pub fn submit<F>(self: &Rc<Self>, step: F) -> Result<oneshot::Receiver<Reply>, ErrorCode>
    where
        F: FnOnce(&mut GroupCoordinator<Token>, Token, Now) -> Outputs<Token>,
    {
        self.check_serving()?;
        let (token, response) = oneshot::channel();
        let outputs = step(&mut self.coordinator.borrow_mut(), token, self.now());
        self.process_outputs(outputs);
        Ok(response)
    }

    /// Runs a coordinator operation that returns its result immediately.
    pub fn with_coordinator<T>(
        self: &Rc<Self>,
        step: impl FnOnce(&mut GroupCoordinator<Token>, Now) -> T,
    ) -> Result<T, ErrorCode> {
        self.check_serving()?;
        let result = step(&mut self.coordinator.borrow_mut(), self.now());
        self.deadline_changed.notify_all();
        Ok(result)
    }

    /// Returns the number of groups in this partition.
    pub fn group_count(&self) -> usize {
        self.coordinator.borrow().group_count()
    }

    /// Schedules the removal of offsets after topics were deleted.
    pub(super) fn on_topics_deleted(&self) {
        self.coordinator.borrow_mut().on_topics_deleted(self.now());
        self.deadline_changed.notify_all();
    }

    /// Stops the runtime after leadership loss. Waiting requests fail with `NOT_COORDINATOR`.
    pub fn stop(self: &Rc<Self>) {
        self.unavailable.set(Some(ErrorCode::NotCoordinator));
        let outputs = self.coordinator.borrow_mut().unload(ErrorCode::NotCoordinator);
        self.process_outputs(outputs);
        self.work.borrow_mut().clear();
        self.work_added.notify_all();
        self.deadline_changed.notify_all();
    }

    fn check_serving(&self) -> Result<(), ErrorCode> {
        self.unavailable.get().map_or(Ok(()), Err)
    }

    fn is_stopped(&self) -> bool {
        self.unavailable.get() == Some(ErrorCode::NotCoordinator)
    }

    fn process_outputs(self: &Rc<Self>, outputs: Outputs<Token>) {
        self.process_outputs_with(outputs, None);
    }

    /// Performs the actions in `outputs`. The reserved log space, if any, is used for the first append.
    fn process_outputs_with(
        self: &Rc<Self>,
        outputs: Outputs<Token>,
        mut promise: Option<AppendReservation>,
    ) {
        for (token, reply) in outputs.replies {
            // Sending fails only if the client has disconnected.
            let _ = token.send(reply);
        }
        if !outputs.appends.is_empty() {
            let appends = outputs.appends.into_iter().map(|append| Work::Append(append, promise.take()));
            self.work.borrow_mut().extend(appends);
            self.work_added.notify_all();
        }
        for job in outputs.jobs {
            reactor::spawn(Priority::Background, "group-job", self.clone().run_job(job)).detach();
        }
        for request in outputs.reservations {
            reactor::spawn(Priority::Latency, "group-reserve", self.clone().fulfill_reservation(request))
                .detach();
        }
        for value in outputs.garbage.into_iter().filter_map(Arc::into_inner) {
            let freed = async move { value.drop_paced(&mut |_| {}, &mut CodecYield::default()).await };
            reactor::spawn(Priority::Latency, "group-free", freed).detach();
        }
        self.deadline_changed.notify_all();
    }

    async fn reserve_space(&self, kib: u64, client_key: ClientKey) -> SpaceReservation {
        SpaceReservation {
            kib,
            promise: self.partition.reserve_append((kib << 10) as usize, client_key).await,
        }
    }

    async fn fulfill_reservation(self: Rc<Self>, request: ReservationRequest) {
        let reservation = self.reserve_space(request.kib, request.client_key).await;
        // If the runtime is not serving, the group that asked has been unloaded.
        if self.check_serving().is_ok() {
            let outputs = self.coordinator.borrow_mut().on_space_reserved(&request, self.now());
            self.process_outputs_with(outputs, reservation.promise);
        }
    }

    /// Waits until everything staged by earlier users of the log is durable.
    async fn wait_for_flush(&self) {
        let log = &self.partition.log;
        if let Err(cause) = log.wait_flushed_above(Offset(log.end_offset().0 - 1)).await {
            // No more appends can be acknowledged, so the flushed part is all that anyone will see.
            warn!(partition = %log.name(), %cause, "failed to flush offsets log; loading groups from its durable part");
        }
    }

    async fn run(self: Rc<Self>, topics: Option<Arc<MetadataImage>>) {
        self.wait_for_flush().await;
        if self.open(topics).await {
            reactor::spawn(Priority::Latency, "group-timers", self.clone().run_timers()).detach();
            self.run_appends().await;
        }
    }

    /// Loads the log, retrying as needed, and starts serving. Returns `false` if the runtime was stopped
    /// first.
    async fn open(self: &Rc<Self>, topics: Option<Arc<MetadataImage>>) -> bool {
        let replay = async move |on_io_error| self.replay_log(topics.as_deref(), on_io_error).await;
        let on_failure = async |cause: String| {
            error!(partition = %self.partition.log.name(), %cause, "failed to load groups; their consumers are blocked until a retry succeeds");
            self.unavailable.set(Some(ErrorCode::CoordinatorNotAvailable));
            self.unload();
        };
        let loaded = load::with_retries(&self.partition, || self.is_stopped(), replay, on_failure).await;
        let Some(contents) = loaded else { return false };
        self.partition.mark_loaded(self.epoch);
        self.shared.wait_until_listening().await;
        // Uncommitted records may still be truncated, so no client may see them yet.
        let bounds = self.partition.bounds();
        let end =
            if is_injected(InjectedBug::ServesBeforeCommit) { bounds.high_watermark } else { bounds.flushed };
        let committed = self.partition.wait_for_commit(end, self.epoch).await;
        if committed.is_err() || self.is_stopped() {
            return false;
        }
        self.trim_disabled.set(contents.had_io_errors);
        let outputs = self.coordinator.borrow_mut().finish_load(self.now());
        self.loaded_at.set(reactor::now());
        let before = self.unavailable.replace(None);
        assert!(before.is_some(), "requests were served during the load");
        self.process_outputs(outputs);
        if contents.is_corrupt && self.partition.log.is_replicated() {
            self.trim_past_corruption();
        } else if self.coordinator.borrow().is_log_oversized() {
            self.trim_if_due();
        }
        let LoadStats { records, skipped, .. } = contents;
        if records > 0 {
            info!(partition = %self.partition.log.name(), records, skipped, "finished loading groups and offsets");
        }
        true
    }

    fn unload(self: &Rc<Self>) {
        let outputs = self.coordinator.borrow_mut().unload(ErrorCode::NotCoordinator);
        self.process_outputs(outputs);
        self.work.borrow_mut().clear();
        self.last_snapshot.set(None);
        self.load_generation.set(self.load_generation.get() + 1);
    }

    /// Unloads the coordinator and loads it from the log again. Waiting requests get a retriable error.
    async fn reopen(self: &Rc<Self>) -> bool {
        if self.is_stopped() {
            return false;
        }
        self.unavailable.set(Some(ErrorCode::CoordinatorLoadInProgress));
        self.unload();
        self.wait_for_flush().await;
        // The current image has every topic for which an offset was accepted, unless that topic was deleted.
        self.open(self.shared.topics()).await
    }

    /// Replays the whole log, except for the offsets of topics that `topics` lacks. Those remain in the log if
    /// a broker was killed between the deletion of a topic and the tombstones of its offsets.
    async fn replay_log(
        &self,
        topics: Option<&MetadataImage>,
        on_io_error: OnIoError,
    ) -> Result<LoadStats, String> {
        let topics = topics.filter(|_| !is_injected(InjectedBug::OffsetsKeyedByName));
        let apply = |record: Record| {
            let mut coordinator = self.coordinator.borrow_mut();
            coordinator.count_loaded_record(&record);
            match (&record, topics) {
                (Record::Offset(_, Some(value)), Some(topics)) if !topics.has_topic_id(&value.topic_id) => {}
                _ => coordinator.replay(record),
            }
        };
        let log = self.partition.log.with_uncommitted();
        load::read(&log, on_io_error, |batch| self.decode(batch), apply).await
    }

    async fn run_timers(self: Rc<Self>) {
        while !self.is_stopped() {
            // Timers do not run during a reload.
            let is_serving = self.unavailable.get().is_none();
            let deadline = self.coordinator.borrow().next_deadline().filter(|_| is_serving);
            let changed = self.deadline_changed.notified();
            let Some(deadline) = deadline else {
                changed.await;
                continue;
            };
            let remaining_ms = deadline.saturating_sub(self.now().monotonic_ms);
            if remaining_ms <= 0 {
                let outputs = self.coordinator.borrow_mut().tick(self.now());
                self.process_outputs(outputs);
                let next_deadline = self.coordinator.borrow().next_deadline();
                if next_deadline.is_some_and(|next| next <= self.now().monotonic_ms) {
                    reactor::sleep(TICK_BACKOFF).await;
                }
                continue;
            }
            let sleep = pin!(reactor::sleep(Duration::from_millis(remaining_ms as u64)));
            match select(sleep, pin!(changed)).await {
                Either::Left(_) | Either::Right(_) => {}
            }
        }
    }

    async fn run_appends(self: &Rc<Self>) {
        while !self.is_stopped() {
            let work = self.work.borrow_mut().pop_front();
            match work {
                None => self.work_added.notified().await,
                Some(Work::Append(append, promise)) => {
                    if !self.append(append, promise).await {
                        return;
                    }
                }
                Some(Work::Snapshot(after, reservation, done)) => {
                    self.append_snapshot(after, reservation, done).await;
                }
            }
        }
    }

    /// Stages one append. Returns `false` if the runtime must stop.
    async fn append(
        self: &Rc<Self>,
        Append { id, records }: Append,
        promise: Option<AppendReservation>,
    ) -> bool {
        let staged = self.stage(&records, Weight::Reserved).await;
        drop(promise);
        match staged {
            // Report the failure before staging anything else, so that no snapshot includes the rejected
            // records.
            Err(StageError { code, batches_before: 0 }) => self.on_append_finished(id, Err(code)),
            Err(StageError { code, batches_before }) => {
                let partition = self.partition.log.name();
                warn!(%partition, ?code, batches_before, "group records were only partly appended; reloading groups");
                return self.reopen().await;
            }
            Ok(staged) => {
                let runtime = self.clone();
                let report = async move {
                    let result = runtime.wait_for_commit(staged).await;
                    runtime.on_append_finished(id, result);
                };
                reactor::spawn(Priority::Latency, "group-append", report).detach();
            }
        }
        true
    }

    /// Encodes and stages records. Returns the last batch, which becomes durable after the others.
    ///
    /// Large batches are appended with the weight `large`.
    async fn stage(&self, to_stage: &[Record], large: Weight) -> Result<Option<AppendHandle>, StageError> {
        let wall_ms = reactor::wall_clock_ms();
        let encode_error = |cause: BatchError| {
            error!(%cause, "failed to encode group records");
            StageError { code: ErrorCode::UnknownServerError, batches_before: 0 }
        };
        let (mut batches, mut remaining, mut budget) = (Vec::new(), to_stage, CodecYield::default());
        while !remaining.is_empty() {
            let next = records::next_batch(&mut remaining, wall_ms, &mut budget);
            // Boxed to keep the enclosing futures small.
            let bytes = Box::pin(next).await.map_err(encode_error)?;
            let header = single_batch(&bytes).map_err(encode_error)?.header;
            batches.push(PreparedBatch::internal(bytes, header));
            reactor::yield_if_needed().await;
        }
        let mut last = None;
        for (batches_before, batch) in batches.iter().enumerate() {
            // All appends share one queue, so none may wait for fairness here. Heavy writers have already
            // waited in `acquire_commit_permit` or `reserve_space`. A heavy append would also wait for space
            // that is reserved for those behind it.
            let is_large = batch.bytes.len() > 2 * (limits::LARGE_RECORD_KIB.count() << 10);
            let weight = if is_large { large } else { Weight::Light };
            if self.partition.leadership().epoch != self.epoch {
                return Err(StageError { code: ErrorCode::NotLeaderOrFollower, batches_before });
            }
            let appender = AppendOptions::new(ClientKey::UNKNOWN, weight, Acks::All, Purpose::Coordination);
            let appended = self.partition.append(batch, appender).await;
            last = Some(appended.map_err(|error| StageError { code: error.code(), batches_before })?);
        }
        Ok(last)
    }

    async fn wait_for_commit(&self, staged: Option<AppendHandle>) -> Result<(), ErrorCode> {
        match staged {
            Some(appended) => self.partition.wait_for_acks(appended).await.map_err(|error| error.code()),
            None => Ok(()),
        }
    }

    fn on_append_finished(self: &Rc<Self>, id: AppendId, result: Result<(), ErrorCode>) {
        if self.is_stopped() {
            return;
        }
        let outputs = self.coordinator.borrow_mut().append_finished(id, result, self.now());
        self.process_outputs(outputs);
        self.trim_if_due();
    }
}
