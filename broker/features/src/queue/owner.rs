//! The owner of the queues of one partition, for one leader epoch. It loads their state, writes their changes
//! and runs their timers.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use broker_queue::limits::TOMBSTONE_LIFETIME_MS;
use broker_queue::{Clock, DecodeError, LogEpoch, Stamp, StateEncoder, StoredState, Tombstone};
use broker_server::context::Context;
use broker_server::yielding;
use broker_shard::PartitionId;
use broker_shard::partition::{Leadership, Partition, Role};
use bytes::Bytes;
use futures_util::future::select;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::sync::Notify;
use reactor::{Priority, SchedulingGroup};
use storage::Watch;
use storage::types::{LeaderEpoch, Offset};
use tracing::{error, warn};
use wire::kafka::{ErrorCode, Str};

use super::consumed::Deletions;
use super::dead_letters;
use super::handle::Queue;
use super::journal::{Journal, now_ms, tick_within_ms};
use super::reclaim::{Reclaim, has_gaps};
use super::state_log::{StateWriter, WriteKind};
use crate::Features;
use crate::limits::QUEUE_SNAPSHOT_AFTER_BYTES_MIN;

/// The longest time between two runs of the maintenance task, unless the owner is idle.
const MAINTENANCE_INTERVAL_MS: i64 = 1_000;
/// The maintenance interval of an [idle](Owner::is_idle) owner, and the delay before all owners see new metadata.
const IDLE_MAINTENANCE_INTERVAL_MS: i64 = 60_000;
/// The interval at which a new leader checks whether it knows the end of its log.
const END_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The name of the tombstone whose stamp is [`Owner::deleted_end`]. No group has this name.
const DELETED_RECORDS: &str = "";

/// The queues of one partition.
pub(super) struct Owner {
    pub(super) partition: Rc<Partition>,
    pub(super) journal: Rc<Journal>,
    leadership: Leadership,
    queues: RefCell<BTreeMap<Str, Rc<Queue>>>,
    /// The recently deleted queues, each with a flag that is set once its tombstone has been written.
    tombstones: RefCell<BTreeMap<Str, (Tombstone, bool)>>,
    /// Whether the share coordinator has opened the state for this owner.
    has_opened: Cell<bool>,
    is_loaded: Cell<bool>,
    /// Notified when the load ends or the owner closes.
    status_changed: Notify,
    pub(super) deletions: Deletions,
    pub(super) reclaim: Reclaim,
}

impl Owner {
    /// Returns the owner of a partition's queues, and starts it if necessary.
    pub(super) fn start(features: &Rc<Features>, id: PartitionId) -> Result<Rc<Self>, ErrorCode> {
        let owners = &features.queues.owners;
        if let Some(owner) = owners.borrow().get(&id).filter(|owner| owner.is_current()) {
            return Ok(Rc::clone(owner));
        }
        let partition = features
            .context
            .shard
            .partition(id)
            .filter(|partition| partition.leadership().role == Role::Leader);
        // Within one leader epoch, an owner that opens the state late would fence the one on the next shard.
        let partition =
            partition.filter(|partition| !features.context.stopping.has_begun() && !partition.is_leaving());
        let partition = partition.ok_or(ErrorCode::NotLeaderOrFollower)?;
        let owner = Rc::new(Self {
            leadership: partition.leadership(),
            partition,
            journal: Rc::default(),
            queues: RefCell::default(),
            tombstones: RefCell::default(),
            has_opened: Cell::new(false),
            is_loaded: Cell::new(false),
            status_changed: Notify::new(),
            deletions: Deletions::default(),
            reclaim: Reclaim::default(),
        });
        owners.borrow_mut().insert(id, Rc::clone(&owner)).inspect(|previous| previous.close());
        spawn("queue-owner", Rc::clone(&owner).run(Rc::clone(features)));
        Ok(owner)
    }

    /// Like [`Self::start`], but waits until the queues are loaded.
    pub(super) async fn load(features: &Rc<Features>, id: PartitionId) -> Result<Rc<Self>, ErrorCode> {
        let owner = Self::start(features, id)?;
        while !owner.is_loaded.get() && owner.journal.check_open().is_ok() {
            owner.status_changed.notified().await;
        }
        owner.journal.check_open().map(|()| owner)
    }

    /// Waits until no request to open the state is in flight. If it arrived late, it would fence the next owner.
    pub(super) async fn wait_until_opened(&self) {
        while !self.has_opened.get() && self.journal.check_open().is_ok() {
            self.status_changed.notified().await;
        }
    }

    pub(super) fn is_loaded(&self) -> bool {
        self.is_loaded.get()
    }

    /// Makes the queues available. Before the owner's task has run, this replaces their load.
    pub(super) fn mark_loaded(&self) {
        self.is_loaded.set(true);
        self.status_changed.notify_all();
    }

    pub(super) fn queue(&self, group: &str) -> Option<Rc<Queue>> {
        self.queues.borrow().get(group).cloned()
    }

    pub(super) fn queues(&self) -> Vec<Rc<Queue>> {
        self.queues.borrow().values().cloned().collect()
    }

    pub(super) fn tombstone(&self, group: &str) -> Option<Tombstone> {
        self.tombstones.borrow().get(group).map(|(tombstone, _)| *tombstone)
    }

    /// Returns the offset below which this owner or an earlier one has decided to delete the consumed records.
    pub(super) fn deleted_end(&self) -> i64 {
        self.tombstone(DELETED_RECORDS).map_or(0, |tombstone| tombstone.stamp.1)
    }

    /// Sets [`Self::deleted_end`], which the next write stores.
    pub(super) fn set_deleted_end(&self, offset: i64) {
        let tombstone = Tombstone { stamp: Stamp(0, offset), deleted_at_ms: reactor::wall_clock_ms() };
        self.remove(&Str::from_static(DELETED_RECORDS), tombstone);
    }

    pub(super) fn tombstones(&self) -> Vec<(Str, Tombstone)> {
        self.tombstones.borrow().iter().map(|(group, (tombstone, _))| (group.clone(), *tombstone)).collect()
    }

    /// Adds a queue, in place of any queue or tombstone of its group. It starts no lower than [`Self::deleted_end`].
    pub(super) fn insert(
        &self,
        features: &Features,
        group: &Str,
        mut machine: broker_queue::Queue,
    ) -> Rc<Queue> {
        machine.skip_unread_below(self.deleted_end());
        let (partition, journal) = (Rc::clone(&self.partition), Rc::clone(&self.journal));
        let queue = Queue::new(features, group.detached(), partition, journal, machine);
        if !queue.driver.rules().follows_definition {
            features.queues.with_groups.borrow_mut().insert(self.partition.id);
            self.journal.schedule_maintenance(tick_within_ms(MAINTENANCE_INTERVAL_MS));
        }
        self.tombstones.borrow_mut().remove(group);
        self.queues.borrow_mut().insert(queue.name.clone(), Rc::clone(&queue)).inspect(|old| old.close());
        queue
    }

    /// Replaces any queue of a group by a tombstone.
    pub(super) fn remove(&self, group: &Str, tombstone: Tombstone) {
        self.queues.borrow_mut().remove(group).inspect(|old| old.close());
        self.tombstones.borrow_mut().insert(group.detached(), (tombstone, false));
    }

    /// Drops all queues, and fails everything that waits for them.
    pub(super) fn close(&self) {
        self.journal.close();
        self.queues.take().values().for_each(|queue| queue.close());
        self.status_changed.notify_all();
    }

    pub(super) fn is_current(&self) -> bool {
        self.journal.check_open().is_ok() && self.partition.leadership() == self.leadership
    }

    async fn run(self: Rc<Self>, features: Rc<Features>) {
        select(select(pin!(self.store(&features)), pin!(self.watch_log())), pin!(self.maintain(&features)))
            .await;
        self.close();
        let mut owners = features.queues.owners.borrow_mut();
        if owners.get(&self.partition.id).is_some_and(|current| Rc::ptr_eq(current, &self)) {
            owners.remove(&self.partition.id);
        }
        if !owners.contains_key(&self.partition.id) {
            features.queues.with_groups.borrow_mut().remove(&self.partition.id);
        }
    }

    /// Loads the queues, and then writes their changes until this owner is fenced.
    async fn store(&self, features: &Rc<Features>) -> Option<()> {
        let (mut writer, writes) =
            StateWriter::open(&features.context, self.partition.id, self.leadership.epoch).await.ok()?;
        self.has_opened.set(true);
        self.status_changed.notify_all();
        // The queues that have come from another shard are newer than the stored ones.
        if !self.is_loaded.get() {
            // At first, the high watermark can be below records that the previous owner has delivered.
            self.partition.settle_early_acks().await.ok()?;
            while self.partition.check_end_known().is_err() {
                reactor::sleep(END_POLL_INTERVAL).await;
            }
            let Some(stored) = self.decode(&writes).await else { return std::future::pending().await };
            self.journal.check_open().ok()?;
            self.restore(features, stored);
            self.mark_loaded();
        }
        drop(writes);
        // The first write is a snapshot, which also supersedes any records that the load could not use.
        let (mut snapshot_bytes, mut update_bytes) = (0, usize::MAX);
        loop {
            self.journal.start_write().await;
            // A closed owner has dropped its queues, and must not write a snapshot without them.
            self.journal.check_open().ok()?;
            // Intents count as updates, so that a snapshot frees the coordinator's memory once they have ended.
            let queues = self.queues();
            let intent_bytes: usize = queues.iter().map(|queue| queue.machine.borrow().intent_bytes()).sum();
            let is_snapshot = update_bytes
                > QUEUE_SNAPSHOT_AFTER_BYTES_MIN.count().max(2 * (snapshot_bytes + intent_bytes));
            let write = self.encode(is_snapshot);
            let kind = if is_snapshot {
                (snapshot_bytes, update_bytes) = (write.len() - intent_bytes, intent_bytes);
                WriteKind::Snapshot { has_queues: !queues.is_empty() }
            } else {
                update_bytes += write.len();
                WriteKind::Update { has_queues: !queues.is_empty() }
            };
            writer.write(kind, write).await.ok()?;
            for queue in queues {
                queue.update(broker_queue::Queue::on_write_committed);
            }
            self.journal.finish_write();
            self.journal.schedule_maintenance(tick_within_ms(MAINTENANCE_INTERVAL_MS));
        }
    }

    /// Decodes the writes up to the first malformed one. Returns `None` if a newer broker wrote them.
    async fn decode(&self, mut writes: &[Bytes]) -> Option<StoredState> {
        'decode: loop {
            let mut stored = StoredState::default();
            for (index, write) in writes.iter().enumerate() {
                if let Err(cause) = apply_yielding(&mut stored, write).await {
                    error!(partition = %self.partition.log.name(), %cause, "cannot load the state of queues");
                    if matches!(cause, DecodeError::UnknownVersion(_)) {
                        return None;
                    }
                    // Older state only causes redeliveries.
                    writes = &writes[..index];
                    continue 'decode;
                }
            }
            return Some(stored);
        }
    }

    fn restore(&self, features: &Features, stored: StoredState) {
        let intact_end = stored.log_epoch.map_or(i64::MAX, |log_epoch| self.intact_end(log_epoch));
        for (group, mut machine) in stored.queues {
            if !is_injected(InjectedBug::QueueNotTruncated) && machine.truncate(intact_end) {
                let partition = self.partition.log.name();
                warn!(%partition, %group, offset = intact_end, "the log has lost records that a queue had read");
            }
            self.insert(features, &group.into(), machine);
        }
        let tombstones =
            stored.tombstones.into_iter().map(|(group, tombstone)| (group.into(), (tombstone, true)));
        self.tombstones.borrow_mut().extend(tombstones);
        let deleted_end = self.deleted_end().min(intact_end).min(self.partition.high_watermark());
        if is_injected(InjectedBug::DeletionNotInherited) {
            self.set_deleted_end(0);
        } else if deleted_end < self.deleted_end() || deleted_end > self.partition.log_start_offset() {
            // This also renews the tombstone, which may have expired while the partition had no leader.
            self.set_deleted_end(deleted_end);
        }
    }

    /// Returns the offset up to which the log is the one that the stored state refers to. After an unclean
    /// election, the offsets from there on have other records.
    fn intact_end(&self, stored: LogEpoch) -> i64 {
        let (log, epoch) = (&self.partition.log, LeaderEpoch(stored.epoch));
        let found = log.epoch_end(epoch);
        let end = if found.end == Offset::NONE { log.end_offset() } else { found.end };
        if found.epoch == epoch || stored.epoch < 0 { end.0 } else { end.0.min(stored.start_offset) }
            .max(log.start_offset().0)
    }

    fn log_epoch(&self) -> LogEpoch {
        let log = &self.partition.log;
        let Some(epoch) = log.epoch_at(Offset(self.partition.high_watermark() - 1)) else {
            return LogEpoch { epoch: -1, start_offset: 0 };
        };
        LogEpoch { epoch: epoch.0, start_offset: log.epoch_end(LeaderEpoch(epoch.0 - 1)).end.0.max(0) }
    }

    fn encode(&self, is_snapshot: bool) -> Bytes {
        let clock = clock();
        let mut encoder = StateEncoder::new(is_snapshot, clock, self.log_epoch());
        for (group, queue) in self.queues.borrow().iter() {
            encoder.add_queue(group, &mut queue.machine.borrow_mut());
        }
        self.tombstones.borrow_mut().retain(|group, (tombstone, is_written)| {
            let is_needed = !*is_written || clock.wall_ms - tombstone.deleted_at_ms < TOMBSTONE_LIFETIME_MS;
            if is_needed && (!std::mem::replace(is_written, true) || is_snapshot) {
                encoder.add_tombstone(group, *tombstone);
            }
            is_needed
        });
        encoder.finish().into()
    }

    /// Wakes the waiting consumers when the log grows or loses records. Returns when the leadership ends.
    async fn watch_log(&self) {
        let watch = Watch::new(1);
        self.partition.watch(&watch, 0);
        while self.is_current() {
            for queue in self.queues.borrow().values() {
                queue.follow_log_start();
                queue.changed.notify_all();
                // The new records may be hidden.
                if queue.driver.rules().checks_head && self.partition.log.flagged_offsets().is_some() {
                    self.journal.schedule_maintenance(tick_within_ms(MAINTENANCE_INTERVAL_MS));
                }
            }
            watch.grown().await;
        }
    }

    /// Runs timers and starts background work. Returns when the owner closes.
    async fn maintain(self: &Rc<Self>, features: &Rc<Features>) {
        let context = &features.context;
        while self.is_current() {
            let version = context.shard.image_version();
            // Without a consumer, nothing else moves a queue past hidden records, which would count as ready.
            let has_hidden = self.partition.log.flagged_offsets().is_some();
            let has_ttl = self.partition.config().message_ttl_ms >= 0;
            let checks_head = |queue: &Queue| {
                queue.driver.rules().checks_head
                    && !queue.is_standby(&queue.machine.borrow())
                    && (has_ttl || (has_hidden && queue.waiting_consumers.get() == 0))
            };
            self.remove_deleted_amqp_queues(context);
            for queue in self.queues() {
                queue.refresh_config(context);
                queue.follow_log_start();
                if queue
                    .machine
                    .borrow()
                    .next_deadline_ms()
                    .is_some_and(|deadline_ms| deadline_ms <= now_ms())
                {
                    queue.update(|machine| machine.tick(now_ms()));
                }
                queue.log_warnings(context);
                let has_dead_letters =
                    queue.driver.rules().sends_dead_letters && queue.machine.borrow().has_dead_letters();
                if has_dead_letters && queue.next_transfer_ms.get() <= now_ms() {
                    queue.next_transfer_ms.set(i64::MAX);
                    spawn("dead-letters", dead_letters::transfer_all(Rc::clone(context), Rc::clone(&queue)));
                }
                if checks_head(&queue) && queue.next_expiry_ms.get() <= now_ms() {
                    queue.next_expiry_ms.set(i64::MAX);
                    spawn("queue-expiry", expire(Rc::clone(&queue)));
                }
                // A queue that waits for memory is not notified when another one frees some.
                queue.changed.notify_all();
                reactor::yield_if_needed().await;
            }
            self.delete_consumed(features);
            self.reclaim_space(features);
            reactor::yield_if_needed().await;
            let due = |queue: &Rc<Queue>| {
                let expiry_ms = if checks_head(queue) { queue.next_expiry_ms.get() } else { i64::MAX };
                queue.maintenance_due_ms(&queue.machine.borrow()).min(expiry_ms)
            };
            let is_idle = self.is_idle() && version == context.shard.image_version();
            let interval_ms = if is_idle { IDLE_MAINTENANCE_INTERVAL_MS } else { MAINTENANCE_INTERVAL_MS };
            let tick_ms =
                if is_idle && self.is_at_rest(context) { i64::MAX } else { tick_within_ms(interval_ms) };
            let next_ms = self.queues.borrow().values().map(due).fold(tick_ms, i64::min);
            self.journal.wait_for_maintenance(next_ms).await;
        }
    }

    /// Returns whether all queues may idle, and there is nothing to do for them before the next write.
    fn is_idle(&self) -> bool {
        let queues = self.queues.borrow();
        let consumed = queues.values().map(|queue| queue.machine.borrow().committed_start_offset()).min();
        let may_delete = self.partition.config().retention_consumed
            && consumed.flatten() > Some(self.partition.log_start_offset());
        let may_skip =
            self.partition.config().message_ttl_ms >= 0 || self.partition.log.flagged_offsets().is_some();
        let may_idle = |queue: &Rc<Queue>| {
            let rules = queue.driver.rules();
            rules.may_idle && !(rules.checks_head && may_skip) && queue.horizon().admits_new
        };
        !queues.is_empty() && !may_delete && !self.reclaim.is_postponed() && queues.values().all(may_idle)
    }

    /// Returns whether an idle owner has no finished record to remove and nothing to warn of, so that it needs no timer.
    fn is_at_rest(&self, context: &Context) -> bool {
        let log_start = self.partition.log_start_offset();
        let keeps_finished = |queue: &Queue| {
            let machine = queue.machine.borrow();
            let (ranges, end) = machine.unfinished_ranges(2);
            machine.committed_start_offset().is_some_and(|start| start > log_start) || has_gaps(&ranges, end)
        };
        let deletes_consumed = self.deletes_consumed();
        let is_busy = |queue: &Rc<Queue>| queue.may_warn() || (deletes_consumed && keeps_finished(queue));
        context.replica_manager.as_ref().is_none_or(|manager| manager.is_metadata_current())
            && self.deleted_end() <= log_start
            && !self.queues.borrow().values().any(is_busy)
    }
}

/// Wakes all owners some time after the metadata has changed, because those at rest have no timer.
pub(super) async fn follow_metadata(features: Rc<Features>) {
    let shard = &features.context.shard;
    loop {
        let version = shard.image_version();
        let owners: Vec<_> = features.queues.owners.borrow().values().cloned().collect();
        yielding::for_each(owners, |owner| owner.journal.schedule_maintenance(now_ms())).await;
        shard.wait_for_image(version + 1).await;
        reactor::sleep(Duration::from_millis(IDLE_MAINTENANCE_INTERVAL_MS as u64)).await;
    }
}

/// Wakes the idle owners of groups after the metadata has changed, which holds the settings of their groups and topics.
pub(super) async fn follow_settings(features: Rc<Features>) {
    let shard = &features.context.shard;
    loop {
        let version = shard.image_version();
        yielding::for_each(features.queues.group_owners(), |owner| {
            owner.journal.schedule_maintenance(now_ms());
        })
        .await;
        shard.wait_for_image(version + 1).await;
        reactor::tick(Duration::from_millis(MAINTENANCE_INTERVAL_MS as u64)).await;
    }
}

/// Applies a write in steps, because a snapshot can have a million ranges.
pub(super) async fn apply_yielding(stored: &mut StoredState, write: &[u8]) -> Result<(), DecodeError> {
    let mut pending = stored.begin_write(write, clock())?;
    loop {
        reactor::yield_if_needed().await;
        if !stored.apply_step(&mut pending)? {
            return Ok(());
        }
    }
}

/// Expires the head of a queue, and schedules the next attempt.
async fn expire(queue: Rc<Queue>) {
    let left_ms = queue.expire_head().await.unwrap_or(i64::MAX);
    // The head changes as consumers make progress, so it is checked again soon in any case.
    queue.next_expiry_ms.set(now_ms() + left_ms.clamp(10, MAINTENANCE_INTERVAL_MS));
    queue.journal.schedule_maintenance(queue.next_expiry_ms.get());
}

/// Starts a task that serves all clients, and so is not charged to the one that happens to cause it.
pub(super) fn spawn(name: &'static str, task: impl Future<Output = ()> + 'static) {
    reactor::spawn_in_group(SchedulingGroup::SYSTEM, Priority::Latency, name, task).detach();
}

pub(super) fn clock() -> Clock {
    Clock { now_ms: now_ms(), wall_ms: reactor::wall_clock_ms() }
}
