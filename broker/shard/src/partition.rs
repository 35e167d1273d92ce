//! A partition replica on its owning shard: its role and leader epoch, its offsets, and the tasks that wait
//! on them.
//!
//! Tasks that wait for an acknowledgement, for new records or for a commit wait here rather than in storage.
//! They wait on the high watermark, which equals the flushed offset if there is only one replica. A wait
//! never outlasts the leader epoch in which it began.

mod async_replication;
mod corruption;
mod deletion;
mod early_acks;
mod filtering;
mod handover;
mod invisible_ranges;
mod memory;
mod mirror;
mod moves;
mod offsets;
mod reads;
mod remote_reads;
mod remote_time_search;
mod tiering;
mod verification;
mod visibility;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use broker_config::topic_config::TopicConfig;
use futures_util::future::{Either, select};
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::ClientKey;
use reactor::sync::Notify;
use storage::types::{LeaderEpoch, Offset, Timestamp};
use storage::{
    Append, AppendSource, DurabilityTicket, Log, LogConfig, Purpose, StageError, StagedAppend, Store, Watch,
    Weight,
};
use wire::kafka::error_code::ErrorCode;

use super::error_codes::AppendError;
use super::leader_status::{AppendMode, IsrHealth, LeaderStatus};
use super::traffic::TrafficMeter;
use super::transactions::TxnProducer;
use super::validate::PreparedBatch;
use super::{Acks, PartitionId};
use crate::limits;
pub use mirror::{AbortedBatches, MirrorError, MirrorWriter};
pub use moves::{AppendInProgress, Drained, ReleasedPartition};
pub use offsets::{LogBoundary, OffsetQuery, TimestampAndOffset};
pub use reads::{Isolation, RackReplica, ReadOutcome, ReadSpec};
pub use verification::{IdDigest, PendingVerification};
pub use visibility::InvisibleAcks;

/// A partition replica that this shard owns.
pub struct Partition {
    /// The topic ID and partition index.
    pub id: PartitionId,
    /// The partition's log.
    pub log: Log,
    /// The produce and fetch traffic of this replica.
    pub traffic: TrafficMeter,
    store: Store,
    /// Whether the topic has the name of a parking topic, whose half messages consumers must not see.
    is_parking: bool,
    config: RefCell<Arc<TopicConfig>>,
    leadership: Cell<Leadership>,
    /// When the role or leader epoch last changed.
    leadership_changed_at: Cell<Option<reactor::Instant>>,
    /// The replication status. `Some` only while this shard leads the partition and there are other replicas.
    leader_status: RefCell<Option<Rc<LeaderStatus>>>,
    /// Notified when the high watermark, the leader status or the leadership changes.
    state_changed: Notify,
    /// The transaction verification state, keyed by producer ID.
    verifications: RefCell<BTreeMap<i64, verification::VerificationState>>,
    /// When a disk error was last logged for this partition.
    error_logged_at: Cell<Option<reactor::Instant>>,
    corruption: corruption::CorruptionState,
    final_commit: handover::FinalCommit,
    early_acks: Cell<early_acks::EarlyAcks>,
    visibility: visibility::Visibility,
    invisible: invisible_ranges::InvisibleRanges,
    tier: tiering::TierState,
    memory: memory::MemoryState,
    moves: moves::MoveState,
    remote_reader: OnceCell<Rc<crate::remote::RemoteReader>>,
}

/// A shard's role for a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The shard assigns offsets and serves clients.
    Leader,
    /// The shard has a replica, but another replica is the leader or there is no leader.
    Follower,
    /// The shard no longer has a replica.
    Removed,
}

/// A role in a leader epoch. A leader keeps its role until the epoch increases or its replica is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leadership {
    /// This shard's role.
    pub role: Role,
    /// The partition's leader epoch.
    pub epoch: LeaderEpoch,
}

/// The offsets of a partition. Each field is greater than or equal to the one before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    /// The log start offset.
    pub log_start: Offset,
    /// The last stable offset. No transaction is open below it.
    pub last_stable: Offset,
    /// The high watermark. Records below it are committed and visible to consumers.
    pub high_watermark: Offset,
    /// The flushed offset. Records below it are durable on this node.
    pub flushed: Offset,
    /// The log end offset, which is assigned to the next record.
    pub end: Offset,
}

/// The client on whose behalf a leader appends a batch, and the guarantees that it needs.
#[derive(Debug, Clone, Copy)]
pub struct AppendOptions {
    /// The client to which scheduling and memory are charged.
    pub client_key: ClientKey,
    /// Whether the client is a light or a heavy producer.
    pub weight: Weight,
    /// The acknowledgement level requested by the producer.
    pub acks: Acks,
    /// The purpose of the append, which determines whether it is accepted on a full disk.
    pub purpose: Purpose,
    /// Whether the batch may be acknowledged before it is synced (`durability=async`).
    pub may_ack_early: bool,
    /// Whether the batch may skip sequence numbers. See [`Partition::may_follow_lost_batches`].
    pub allows_sequence_gap: bool,
}

impl AppendOptions {
    /// Returns the options for a batch that must be in sequence, and synced before it is acknowledged.
    pub const fn new(client_key: ClientKey, weight: Weight, acks: Acks, purpose: Purpose) -> Self {
        Self { client_key, weight, acks, purpose, may_ack_early: false, allows_sequence_gap: false }
    }
}

/// A batch that has been assigned offsets and staged, but may not be durable yet.
#[derive(Debug, Clone, Copy)]
pub struct AppendHandle {
    /// The offset of the batch's first record.
    pub base_offset: Offset,
    /// The log append time if the topic uses `LogAppendTime`, otherwise -1. For a duplicate, this is the
    /// maximum timestamp of the original batch.
    pub append_time_ms: i64,
    /// Whether the batch is a retry of one that is already in the log.
    pub is_duplicate: bool,
    /// Whether the acknowledgement does not wait for syncs.
    pub is_early: bool,
    last_offset: Offset,
    ticket: DurabilityTicket,
    acks: Acks,
    /// The purpose of the append. Coordinator appends keep waiting for as long as this shard is the leader.
    purpose: Purpose,
    /// The leader epoch of the append. In another epoch, the same offsets may hold different records.
    epoch: LeaderEpoch,
}

impl AppendHandle {
    /// Returns a copy with `acks=1`, to wait for the local replica only.
    #[must_use]
    pub fn with_leader_acks(self) -> Self {
        Self { acks: Acks::Leader, ..self }
    }
}

impl Partition {
    /// Creates a partition on top of `log`, and fences the log at the given leader epoch.
    pub fn new(
        id: PartitionId,
        store: Store,
        log: Log,
        config: Arc<TopicConfig>,
        leadership: Leadership,
    ) -> Partition {
        log.fence(leadership.epoch);
        let visibility = visibility::Visibility::default();
        visibility.reset(leadership.role, log.end_offset());
        Partition {
            id,
            visibility,
            is_parking: filtering::is_parking_log(&log.name()),
            memory: memory::MemoryState::new(&log),
            early_acks: early_acks::EarlyAcks::starting_at(log.end_offset()),
            log,
            traffic: TrafficMeter::default(),
            store,
            config: RefCell::new(config),
            leadership: Cell::new(leadership),
            leadership_changed_at: Cell::new(None),
            leader_status: RefCell::new(None),
            state_changed: Notify::new(),
            verifications: RefCell::default(),
            error_logged_at: Cell::new(None),
            corruption: corruption::CorruptionState::default(),
            final_commit: handover::FinalCommit::default(),
            invisible: invisible_ranges::InvisibleRanges::default(),
            tier: tiering::TierState::default(),
            moves: moves::MoveState::default(),
            remote_reader: OnceCell::new(),
        }
    }

    /// Returns the current topic configuration.
    pub fn config(&self) -> Arc<TopicConfig> {
        self.config.borrow().clone()
    }

    /// Applies a new topic configuration and the log configuration derived from it. The latter also says
    /// whether the partition is replicated.
    pub fn set_config(&self, config: Arc<TopicConfig>, log_config: LogConfig) {
        *self.config.borrow_mut() = config;
        self.log.set_config(log_config);
        self.state_changed.notify_all();
    }

    /// Returns the current role and leader epoch.
    pub fn leadership(&self) -> Leadership {
        self.leadership.get()
    }

    /// Returns when the role or leader epoch last changed, or `None` if it never has.
    pub fn leadership_changed(&self) -> Option<reactor::Instant> {
        self.leadership_changed_at.get()
    }

    /// Applies a new role or leader epoch, and returns whether anything changed.
    ///
    /// Waiters from the previous leadership fail, except for the appends to a memory log that keeps its leader. None
    /// of its batches can be staged afterwards, so the log may now be truncated.
    pub fn set_leadership(&self, new: Leadership) -> bool {
        let old = self.leadership.replace(new);
        if old == new {
            return false;
        }
        assert!(
            old.role != Role::Removed && old.epoch <= new.epoch,
            "invalid leadership transition to {new:?} from {old:?}"
        );
        assert!(
            old.role != Role::Leader || old.epoch < new.epoch || new.role == Role::Removed,
            "invalid leadership transition to {new:?} from {old:?}"
        );
        self.record_final_commit(old, new);
        self.log.fence(LeaderEpoch(new.epoch.0.saturating_add(i32::from(new.role == Role::Removed))));
        self.leader_status.take();
        self.early_acks.swap(&early_acks::EarlyAcks::starting_at(self.log.end_offset()));
        self.visibility.reset(new.role, self.log.end_offset());
        self.verifications.take();
        self.invisible.clear();
        self.leadership_changed_at.set(Some(reactor::now()));
        self.state_changed.notify_all();
        true
    }

    /// Attaches the replication status for the leader epoch that has just begun.
    pub fn set_leader_status(&self, status: Rc<LeaderStatus>) {
        assert!(self.leadership().role == Role::Leader && self.log.is_replicated());
        self.leader_status.replace(Some(status));
    }

    /// Wakes waiters so that they recheck the leader status.
    pub fn notify_status_changed(&self) {
        self.state_changed.notify_all();
    }

    /// Waits for the next change of the high watermark, the leader status or the leadership.
    pub async fn status_changed(&self) {
        self.state_changed.notified().await;
    }

    /// Schedules replication of the log's start and end offsets to the followers, if there are any.
    pub fn notify_followers(&self) {
        if let Some(status) = &*self.leader_status.borrow()
            && status.changed_logs.logs.borrow_mut().insert(self.log.id())
        {
            status.changed_logs.notify.notify_one();
        }
    }

    /// Returns whether there is a leader status and it satisfies `predicate`.
    fn status_is(&self, predicate: impl FnOnce(&LeaderStatus) -> bool) -> bool {
        self.leader_status.borrow().as_deref().is_some_and(predicate)
    }

    /// Returns an error if a client should not wait for the followers in their current state.
    pub fn check_followers(&self, is_appended: bool) -> Result<(), AppendError> {
        match self.leader_status.borrow().as_ref().map(|status| status.isr_health.get()) {
            _ if self.status_is(|status| status.is_isolated.get()) => Err(AppendError::NotLeader),
            None | Some(IsrHealth::Healthy) => Ok(()),
            Some(IsrHealth::BelowMinIsr) => Err(AppendError::NotEnoughReplicas { is_appended }),
            // This error makes the client refresh its metadata.
            Some(IsrHealth::Unresponsive) => Err(AppendError::NotLeader),
        }
    }

    /// Returns `OFFSET_NOT_AVAILABLE` until the epoch start marker is committed. A reader needs only
    /// [`Self::check_end_known`].
    pub fn check_established(&self) -> Result<(), ErrorCode> {
        if self.status_is(|status| !status.is_established.get()) {
            Err(ErrorCode::OffsetNotAvailable)
        } else {
            Ok(())
        }
    }

    /// Returns a snapshot of the partition's offsets.
    pub fn bounds(&self) -> Bounds {
        let (log, high_watermark) = (&self.log, self.log.high_watermark());
        let (log_start, flushed, end) = (log.start_offset(), log.flushed_offset(), log.end_offset());
        assert!(log_start <= high_watermark && high_watermark <= flushed && flushed <= end);
        Bounds { log_start, last_stable: log.last_stable_offset(), high_watermark, flushed, end }
    }

    /// Returns the log start offset that clients see, which includes tiered records.
    pub fn log_start_offset(&self) -> i64 {
        self.log_start().0
    }

    /// Returns the high watermark, the first offset that consumers cannot see. With a single replica, it
    /// equals the flushed offset.
    pub fn high_watermark(&self) -> i64 {
        self.log.high_watermark().0
    }

    /// Returns an offset, at most the high watermark, that the log of every ISR member has reached.
    pub fn lowest_in_sync_end(&self) -> i64 {
        let in_sync = self.leader_status.borrow().as_ref().map(|status| status.lowest_in_sync_end.get().0);
        self.high_watermark().min(in_sync.unwrap_or(i64::MAX))
    }

    /// Advances the high watermark after enough replicas have stored everything below `to`. This call is not
    /// needed with a single replica.
    pub fn advance_high_watermark(&self, to: Offset) {
        self.log.advance_high_watermark(to);
        self.state_changed.notify_all();
    }

    /// Registers `watch` to be marked with `token` when the readable range changes or the leadership ends.
    /// The caller must check for earlier changes after registering.
    pub fn watch(&self, watch: &Watch, token: u32) {
        self.log.watch(watch, token);
    }

    /// Appends a batch as the leader. Waits for buffer space, then assigns offsets and stages the batch for
    /// the next commit.
    pub fn append(
        &self,
        batch: &PreparedBatch,
        options: AppendOptions,
    ) -> impl Future<Output = Result<AppendHandle, AppendError>> {
        self.append_if(batch, options, move || {
            TxnProducer::from_header(&batch.header).is_none_or(|writer| self.is_verified(writer))
        })
    }

    /// Like [`Self::append`], for a batch that is valid only under the leadership that it was built in.
    pub async fn append_in(
        &self,
        leadership: Leadership,
        batch: &PreparedBatch,
        options: AppendOptions,
    ) -> Result<AppendHandle, AppendError> {
        let is_verified =
            || TxnProducer::from_header(&batch.header).is_none_or(|writer| self.is_verified(writer));
        self.append_if(batch, options, || self.leadership() == leadership && is_verified()).await
    }

    /// Like [`Self::append`], for a batch that the log already has. This never stores the batch.
    pub async fn append_duplicate(
        &self,
        batch: &PreparedBatch,
        options: AppendOptions,
    ) -> Result<AppendHandle, AppendError> {
        self.append_if(batch, options, || self.log.is_duplicate(&batch.header)).await
    }

    /// Appends the only batch of a producer epoch, unless the log has a batch of that producer with the same or a
    /// later epoch. Returns once either is committed, with the handle if this call appended the batch.
    pub async fn append_once(
        &self,
        batch: &PreparedBatch,
        options: AppendOptions,
    ) -> Result<Option<AppendHandle>, AppendError> {
        match self.append(batch, options).await {
            Ok(appended) if !appended.is_duplicate => {
                self.wait_for_acks(appended).await.map(|()| Some(appended))
            }
            Err(error) if !error.is_sequence_error() => Err(error),
            _ if is_injected(InjectedBug::RepeatedCopyConfirmedEarly) => Ok(None),
            Ok(original) => self.wait_for_acks(original).await.map(|()| None),
            // The log has a later epoch, or this one with another number of records, at an unknown offset.
            Err(_) => self.wait_until_stable().await.map(|()| None),
        }
    }

    /// Appends a batch as the leader, provided that `precondition` holds at the moment when it is staged.
    fn append_if(
        &self,
        batch: &PreparedBatch,
        options: AppendOptions,
        precondition: impl Fn() -> bool,
    ) -> impl Future<Output = Result<AppendHandle, AppendError>> {
        self.append_as(false, batch, options, precondition)
    }

    /// Implements [`Self::append_if`]. A mirror accepts the batch only from its [`MirrorWriter`].
    async fn append_as(
        &self,
        is_mirror_writer: bool,
        batch: &PreparedBatch,
        options: AppendOptions,
        precondition: impl Fn() -> bool,
    ) -> Result<AppendHandle, AppendError> {
        if self.is_leaving() {
            return Err(AppendError::NotLeader);
        }
        let _in_progress = self.begin_append();
        while self.appends_paused() {
            self.state_changed.notified().await;
        }
        let (Leadership { role: Role::Leader, epoch }, false) =
            (self.leadership(), self.status_is(|status| status.append_mode.get() == AppendMode::Rejecting))
        else {
            return Err(AppendError::NotLeader);
        };
        if self.is_behind_bucket() || self.memory.may_be_replaced.get() {
            return Err(AppendError::NotLeader);
        }
        if self.is_mirror() && !is_mirror_writer {
            return Err(AppendError::Mirror);
        }
        let AppendOptions { client_key, weight, acks, purpose, may_ack_early, allows_sequence_gap } = options;
        if acks == Acks::All || self.status_is(|status| status.is_isolated.get()) {
            self.check_followers(false)?;
        }
        let append = Append {
            bytes: &batch.bytes,
            header: &batch.header,
            client_header: &batch.original_header,
            purpose,
            client: client_key,
            weight,
            allows_sequence_gap,
            is_deferrable: may_ack_early,
        };
        let staged = self
            .while_leading(
                epoch,
                purpose,
                pin!(self.log.append_if(append, AppendSource::Leader { epoch }, precondition)),
            )
            .await;
        // Notify after a rejection too, because another replica may be better able to lead.
        self.notify_followers();
        let staged = staged?;
        // The coordinator has verified this transaction, so the previous one has ended. Its marker must have
        // gone to a newer leader.
        if matches!(staged, Err(StageError::ConflictingTransaction))
            && batch.header.attributes.is_transactional()
            && self.log.is_replicated()
        {
            return Err(AppendError::NotLeader);
        }
        if let Err(StageError::OutOfOrderSequence { expected }) = staged {
            // The missing batch may just have been rejected during the leader change, and may be about to be
            // retried. On an out-of-order error, librdkafka assigns new sequence numbers to all failed
            // batches, including any that were in fact stored.
            if self.is_in_gap_grace_period() {
                return Err(AppendError::NotLeader);
            }
            if self.log.is_replicated() {
                return Err(AppendError::UnconfirmedGap { epoch, expected });
            }
        }
        let StagedAppend { base_offset, last_offset, duplicate_timestamp: repeated, ticket } =
            staged.map_err(|error| self.classify_stage_error(error))?;
        // Kafka 4.3 returns the original's maximum timestamp for a duplicate, regardless of the topic's
        // timestamp type.
        let append_time_ms = repeated.map_or(batch.append_time_ms, Timestamp::get);
        let appended = AppendHandle {
            base_offset,
            append_time_ms,
            is_duplicate: repeated.is_some(),
            is_early: false,
            last_offset,
            ticket,
            acks,
            purpose,
            epoch,
        };
        if acks != Acks::All {
            self.record_leader_ack(Offset(last_offset.0 + 1));
        }
        Ok(if may_ack_early { self.allow_early_ack(appended) } else { appended })
    }

    /// Returns whether appends are paused, so that [`Self::append`] would wait for more than buffer space.
    pub fn appends_paused(&self) -> bool {
        self.status_is(|status| status.append_mode.get() == AppendMode::Paused)
    }

    /// Converts an append error into the error to report to the client, confirming leadership first if it is
    /// a sequence gap.
    ///
    /// This may wait for the followers, so other clients' appends must not be queued behind the call.
    /// `checks_left` is the number of leadership checks that the request may still trigger.
    pub async fn resolve_error(&self, error: AppendError, checks_left: &mut usize) -> AppendError {
        let (&AppendError::UnconfirmedGap { epoch, expected }, 1..) = (&error, *checks_left) else {
            return error;
        };
        *checks_left -= 1;
        // Boxed to keep the future of every connection small.
        if Box::pin(self.confirm_leadership(epoch)).await {
            AppendError::Stage(StageError::OutOfOrderSequence { expected })
        } else {
            AppendError::NotLeader
        }
    }

    /// Checks with the followers that no other leader has been elected, and returns whether they confirmed
    /// it.
    ///
    /// A stale leader lacks the records that its successor has accepted. It must not report a sequence gap to
    /// a producer or a missing offset to a consumer, because clients fail or reset on those errors.
    pub async fn confirm_leadership(&self, epoch: LeaderEpoch) -> bool {
        self.confirm_leadership_within(epoch, Duration::ZERO).await
    }

    /// Like [`Self::confirm_leadership`], for callers that cannot proceed without a confirmation. Waits up to
    /// `slow_timeout` if the followers were slow on the previous check but have responded since.
    pub async fn confirm_leadership_within(&self, epoch: LeaderEpoch, slow_timeout: Duration) -> bool {
        let is_leader = || self.leadership() == (Leadership { role: Role::Leader, epoch });
        let Some(status) = self.leader_status.borrow().clone().filter(|_| is_leader()) else {
            return is_leader();
        };
        let check_id = status.checks_requested.get() + 1;
        status.checks_requested.set(check_id);
        self.notify_followers();
        // Fail fast while an earlier check is overdue. Otherwise every caller would wait for the full
        // timeout, and one request can trigger many checks.
        if status.checks_confirmed.get() < status.checks_awaited.get() {
            return false;
        }
        let confirmed = async {
            while is_leader() && status.checks_confirmed.get() < check_id {
                self.state_changed.notified().await;
            }
        };
        let (started, allow_slow) = (
            reactor::now(),
            status.last_check_was_slow.get() && !is_injected(InjectedBug::NoGraceForSlowFollowers),
        );
        let timeout =
            if allow_slow { slow_timeout.max(limits::APPEND_PAUSE_MAX) } else { limits::APPEND_PAUSE_MAX };
        let _ = reactor::timeout(timeout, confirmed).await;
        status.last_check_was_slow.set(started.elapsed() >= limits::APPEND_PAUSE_MAX);
        status.checks_awaited.set(status.checks_awaited.get().max(check_id));
        status.checks_confirmed.get() >= check_id
    }

    /// Waits until buffer space is reserved for a coordinator batch of `bytes` bytes that has not been built
    /// yet. Returns `None` if the append would be rejected.
    pub async fn reserve_append(
        &self,
        bytes: usize,
        client_key: ClientKey,
    ) -> Option<storage::AppendReservation> {
        self.log.reserve(bytes, Purpose::Coordination, client_key).await.ok()
    }

    /// Converts a staging error. The log reports both a full disk and a lack of inodes as `NoSpace`, so this
    /// tells the two apart.
    fn classify_stage_error(&self, error: StageError) -> AppendError {
        if error == StageError::NoSpace {
            let stats = self.store.stats();
            if stats.low_inodes && !stats.no_space {
                return AppendError::LowInodes;
            }
        }
        AppendError::Stage(error)
    }

    /// Waits until an append satisfies its `acks` setting: until it is durable locally and, for `acks=all`,
    /// below the high watermark. A duplicate waits for its original. An early acknowledgement only waits until
    /// those replicas hold the batch in memory.
    pub async fn wait_for_acks(&self, appended: AppendHandle) -> Result<(), AppendError> {
        if !appended.is_early {
            let synced = self.wait_for_syncs(appended).await;
            if synced.is_err() && self.was_acknowledged_at_release(appended) { Ok(()) } else { synced }
        } else if self.is_acknowledged_early(appended) {
            Ok(())
        } else {
            // Boxed to keep the future of every connection small.
            Box::pin(self.wait_for_receipts(appended)).await
        }
    }

    async fn wait_for_syncs(&self, appended: AppendHandle) -> Result<(), AppendError> {
        let durable = self
            .while_leading(appended.epoch, appended.purpose, pin!(self.log.wait_durable(appended.ticket)))
            .await?;
        let Leadership { role, epoch } = self.leadership();
        // A memory log is never truncated or replicated, so an epoch that gives it further offsets keeps the batch.
        if role != Role::Leader || (epoch != appended.epoch && !self.log.is_in_memory()) {
            return Err(AppendError::NotLeader);
        }
        durable.map_err(AppendError::Storage)?;
        if appended.acks == Acks::All && self.log.is_replicated() {
            // Boxed to keep the future of every connection small.
            return Box::pin(self.wait_for_commit_as(
                appended.purpose,
                Offset(appended.last_offset.0 + 1),
                appended.epoch,
            ))
            .await;
        }
        Ok(())
    }

    /// Awaits a disk operation, which may hang. Fails if the leadership ends first or, for a producer's
    /// append, if this node becomes isolated.
    async fn while_leading<T>(
        &self,
        epoch: LeaderEpoch,
        purpose: Purpose,
        operation: Pin<&mut impl Future<Output = T>>,
    ) -> Result<T, AppendError> {
        if !self.log.is_replicated() {
            return Ok(operation.await);
        }
        let ended = async {
            let is_isolated =
                || purpose == Purpose::Data && self.status_is(|status| status.is_isolated.get());
            while self.leadership() == (Leadership { role: Role::Leader, epoch }) && !is_isolated() {
                self.state_changed.notified().await;
            }
        };
        match select(operation, pin!(ended)).await {
            Either::Left((output, _)) => Ok(output),
            Either::Right(_) => Err(AppendError::NotLeader),
        }
    }

    /// Returns whether the append has already reached its acknowledgement level, so that
    /// [`Self::wait_for_acks`] would not block.
    pub fn is_acknowledged(&self, appended: AppendHandle) -> bool {
        if appended.is_early {
            return self.is_acknowledged_early(appended);
        }
        let reached =
            if appended.acks == Acks::All { self.log.high_watermark() } else { self.log.flushed_offset() };
        reached > appended.last_offset
    }

    /// Waits until the high watermark reaches `end`, which must already be flushed. Fails if this shard stops
    /// being the leader in `epoch`.
    pub async fn wait_for_commit(&self, end: Offset, epoch: LeaderEpoch) -> Result<(), AppendError> {
        self.wait_for_commit_as(Purpose::Coordination, end, epoch).await
    }

    async fn wait_for_commit_as(
        &self,
        purpose: Purpose,
        end: Offset,
        epoch: LeaderEpoch,
    ) -> Result<(), AppendError> {
        while self.leadership() == (Leadership { role: Role::Leader, epoch })
            || is_injected(InjectedBug::AckAfterTruncation)
        {
            if self.log.high_watermark() >= end {
                return Ok(());
            }
            if purpose == Purpose::Data {
                self.check_followers(true)?;
            }
            self.state_changed.notified().await;
        }
        Err(AppendError::NotLeader)
    }

    /// Validates the leader epoch that a client sent (-1 if unknown), and checks that this shard is the
    /// leader and is serving clients.
    pub fn check_epoch(&self, epoch: i32) -> Result<(), ErrorCode> {
        let current = self.leadership();
        match epoch {
            older if older != -1 && older < current.epoch.0 => Err(ErrorCode::FencedLeaderEpoch),
            newer if newer > current.epoch.0 => Err(ErrorCode::UnknownLeaderEpoch),
            _ if self.is_behind_bucket() || self.memory.may_be_replaced.get() => {
                Err(ErrorCode::NotLeaderOrFollower)
            }
            _ if current.role != Role::Leader || self.status_is(|status| status.is_hidden.get()) => {
                Err(ErrorCode::NotLeaderOrFollower)
            }
            _ => Ok(()),
        }
    }

    /// Returns whether a disk error should be logged now. Clients retry continuously, so these messages are
    /// rate-limited.
    fn should_log_error(&self) -> bool {
        let due = self
            .error_logged_at
            .get()
            .is_none_or(|logged| logged.elapsed() >= limits::READ_ERROR_LOG_INTERVAL);
        if due {
            self.error_logged_at.set(Some(reactor::now()));
        }
        due
    }

    /// Returns the largest leader epoch that is not above `epoch`, and its end offset. Returns `(-1, -1)` if
    /// there is none.
    pub fn epoch_end(&self, epoch: i32) -> (i32, i64) {
        // Do not use the high watermark. On a new leader it can be behind offsets that consumers read from
        // the previous leader.
        let flushed = self.log.flushed_offset().0;
        // The log only learns of an epoch with the epoch's first record.
        let current_epoch = self.leadership().epoch.0;
        if epoch == current_epoch {
            return (epoch, flushed);
        }
        let end = self.log.epoch_end(LeaderEpoch(epoch));
        if end.epoch == LeaderEpoch::NONE && (0..current_epoch).contains(&epoch) {
            // The log has no records from this epoch or a later one.
            return (self.log.epochs().last().map_or(epoch, |newest| newest.0.0), flushed);
        }
        (end.epoch.0, end.end.0.min(flushed))
    }
}

#[cfg(test)]
mod tests;
