//! One queue on its owner: the state machine, its settings, and the consumers that wait for it.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::rc::Rc;

use broker_config::share_config::{COUNTED_OFFSETS_MAX, ShareConfig, SharePriority};
use broker_filter::Filter;
use broker_metadata::messaging::queue::GROUP_PREFIX;
use broker_metadata::view::POP_QUEUE_PREFIX;
use broker_queue::{
    Acknowledgement, AcquiredRange, DeliveryOrder, Departure, Depth, DiscardCause, Horizon, Outcome, Policy,
};
use broker_server::context::Context;
use broker_server::forwards::ReportedPause;
use broker_shard::partition::{Isolation, Partition};
use broker_shard::queues::QueueStats;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::resource::{ClientKey, Fill, PooledUsage, Share};
use reactor::sync::{Notify, Semaphore};
use wire::kafka::{ErrorCode, Str, Uuid};

use super::attention::Watch;
use super::discards::{DiscardCounter, reason_for};
use super::driver::Driver;
use super::group_sizes::GroupSize;
use super::inspection::CleanInspection;
use super::journal::{Commit, Journal, now_ms};
use super::metrics::Meter;
use super::pop;
use super::reader::Reader;
use super::stall::Activity;
use super::warnings::Warnings;
use crate::Features;

/// The memory below which a queue may grow even if all queues together are at their limit.
const SMALL_QUEUE_BYTES: usize = 16 << 10;
/// The number of revivable records whose offsets [`QueueStats`] lists.
const REVIVABLE_OFFSETS_MAX: usize = 20;
/// The limits on the reads of one count. The next count continues where it has stopped.
const COUNT_BYTES_MAX: usize = 256 << 10;
const COUNT_READS_MAX: usize = 8;

/// The number of offsets in `start..end` that hold no record for a consumer.
#[derive(Clone, Copy, Default)]
struct Gaps {
    start: i64,
    end: i64,
    offsets: u64,
}

/// The queue of one group on one partition. A consumer is identified by a name that is unique in its group.
///
/// Once the queue is deleted or reset, or its owner is gone, every call fails with `NOT_LEADER_OR_FOLLOWER`.
pub struct Queue {
    /// The queue's name among those of its partition.
    pub(super) name: Str,
    /// The group by which users know the queue.
    pub(super) group: Str,
    pub(super) driver: Driver,
    pub(super) partition: Rc<Partition>,
    pub(super) machine: RefCell<broker_queue::Queue>,
    /// The state that a driver has left for its successor. It is not stored, and so lasts as long as `machine`.
    pub(super) live_driver_state: Cell<Option<Box<dyn Any + Send>>>,
    pub(super) journal: Rc<Journal>,
    config: RefCell<Rc<ShareConfig>>,
    /// The parsed form of the filter in `config`.
    pub(super) filter: RefCell<Option<Filter>>,
    /// The version of the metadata image that `config` was resolved from.
    config_version: Cell<u64>,
    is_closed: Cell<bool>,
    /// The result of [`Self::count_gaps`].
    gaps: Cell<Gaps>,
    /// Notified when the state machine changes, the log grows or the queue closes.
    pub(super) changed: Notify,
    /// Held while the log is read on behalf of the state machine, so that two tasks do not read the same batch.
    pub(super) reading: Semaphore,
    /// Held by the waiting consumer that is served next.
    pub(super) turn: Semaphore,
    pub(super) waiting_consumers: Cell<u32>,
    /// The number of handovers during which the queue appears empty to its consumers.
    pub(super) pauses: Cell<u32>,
    /// The average size of a record in the batch that was read last, or 0 before the first read.
    pub(super) record_bytes: Cell<usize>,
    pub(super) last_inspection: Cell<Option<CleanInspection>>,
    /// The start offset and the timestamp of its record, when they were last read.
    oldest: Cell<(i64, i64)>,
    pub(super) dead_letter_error: RefCell<Option<String>>,
    /// Set while dead letters wait because their owner may not read the queue's topic.
    pub(super) dead_letter_pause: Cell<Option<Rc<ReportedPause>>>,
    /// The monotonic times before which no further dead-letter task and expiry task start.
    pub(super) next_transfer_ms: Cell<i64>,
    pub(super) next_expiry_ms: Cell<i64>,
    /// The producer ID and epoch of the last transfer that this owner began.
    pub(super) last_producer: Cell<Option<(i64, i16)>>,
    pub(super) meter: Meter,
    pub(super) watch: Watch,
    pub(super) discards: DiscardCounter,
    pub(super) warnings: Warnings,
    pub(super) charged_bytes: Cell<usize>,
    group_size: Rc<GroupSize>,
    shard_bytes: Rc<PooledUsage>,
    _lag: storage::ExpectedLag,
}

impl Queue {
    pub(super) fn new(
        features: &Features,
        name: Str,
        partition: Rc<Partition>,
        journal: Rc<Journal>,
        mut machine: broker_queue::Queue,
    ) -> Rc<Self> {
        let context = &features.context;
        let config = config_on_topic(context, &name, partition.id.topic);
        let (driver, group) = if let Some(group) = name.strip_prefix(POP_QUEUE_PREFIX) {
            machine.set_policy(pop::policy_for(&machine));
            features.queues.pop_queue_added.notify_all();
            let group: Str = group.to_owned().into();
            (Driver::Pop(pop::State::default()), group)
        } else if name.starts_with(GROUP_PREFIX) {
            (Driver::Amqp, name.clone())
        } else {
            machine.set_policy(policy_for(&config));
            (Driver::Share, name.clone())
        };
        let queue = Self {
            discards: DiscardCounter::new(&context.shard, &group, partition.id.topic),
            group_size: features.queues.group_sizes.of(&name),
            watch: Watch::new(machine.depth(0).dead),
            _lag: partition.log.expect_lag(),
            name,
            group,
            driver,
            partition,
            machine: RefCell::new(machine),
            live_driver_state: Cell::new(None),
            journal,
            filter: RefCell::new(parse_filter(&config)),
            config: RefCell::new(Rc::new(config)),
            config_version: Cell::new(context.shard.image_version()),
            is_closed: Cell::new(false),
            gaps: Cell::default(),
            changed: Notify::new(),
            reading: Semaphore::new(1),
            turn: Semaphore::new(1),
            waiting_consumers: Cell::new(0),
            pauses: Cell::new(0),
            record_bytes: Cell::new(0),
            last_inspection: Cell::new(None),
            oldest: Cell::new((-1, 0)),
            dead_letter_error: RefCell::default(),
            dead_letter_pause: Cell::default(),
            next_transfer_ms: Cell::new(0),
            next_expiry_ms: Cell::new(0),
            last_producer: Cell::new(None),
            meter: Meter::new(&features.queues),
            warnings: Warnings::default(),
            charged_bytes: Cell::new(0),
            shard_bytes: Rc::clone(&features.queues.used_bytes),
        };
        queue.update(|_| ());
        Rc::new(queue)
    }

    /// Returns the settings of the queue's group.
    pub fn config(&self) -> Rc<ShareConfig> {
        Rc::clone(&self.config.borrow())
    }

    /// Applies all of a consumer's acknowledgements, or none. They take effect at once, but must be confirmed
    /// to the consumer only after the returned commit.
    ///
    /// # Errors
    /// Fails with `INVALID_RECORD_STATE` if the consumer does not hold one of the records.
    pub fn acknowledge(
        &self,
        consumer: &str,
        acknowledgements: &[Acknowledgement],
    ) -> Result<Commit, ErrorCode> {
        self.check_open()?;
        self.update(|machine| machine.acknowledge(consumer, acknowledgements, now_ms()))
            .map_err(|_| ErrorCode::InvalidRecordState)?;
        let has = |outcome| acknowledgements.iter().any(|ack| ack.outcome == outcome);
        let (has_finished, has_returned) =
            (has(Outcome::Accept) || has(Outcome::Reject), has(Outcome::Release));
        self.watch.note_settled(consumer, Activity { has_finished, has_returned, ..Activity::default() });
        if is_injected(InjectedBug::ConfirmedBeforeCommit) {
            return Ok(self.journal.last_commit());
        }
        Ok(self.journal.commit())
    }

    /// Takes back acquired records that will never reach their consumer. Their delivery does not count.
    pub fn cancel(&self, consumer: &str, ranges: &[AcquiredRange]) {
        self.update(|machine| machine.cancel(consumer, ranges));
    }

    /// Releases all records that a consumer holds.
    pub fn remove_consumer(&self, consumer: &str, departure: Departure) {
        self.update(|machine| machine.remove_consumer(consumer, departure, now_ms()));
    }

    /// Returns the current state. This may read the log, for the ready records and the age of the oldest one.
    pub(super) async fn stats(&self) -> QueueStats {
        self.follow_log_start();
        self.count_gaps().await;
        self.stats_with_age(self.oldest_age_ms().await)
    }

    /// Finds the unscanned offsets that are not ready records: transaction markers, compacted offsets, and aborted,
    /// hidden or filtered records.
    pub(super) async fn count_gaps(&self) {
        let (start, end) = (self.machine.borrow().scanned_end(), self.horizon().visible_end);
        if end - start > COUNTED_OFFSETS_MAX || self.partition.is_remote(start) {
            return;
        }
        let mut gaps = self.known_gaps(start, end);
        let (mut reader, config_version) = (self.reader(ClientKey::UNKNOWN), self.config_version.get());
        while gaps.end < end {
            let may_read = reader.reads < COUNT_READS_MAX && reader.bytes_read < COUNT_BYTES_MAX;
            if !may_read && reader.cached(gaps.end).is_none() {
                break;
            }
            let Ok(Some(read)) = reader.batch_at(gaps.end, COUNT_BYTES_MAX).await else { break };
            let records = if read.is_deliverable { i64::from(read.batch.header.record_count) } else { 0 };
            gaps.offsets += (read.offsets().end - gaps.end - records).max(0) as u64;
            gaps.end = read.offsets().end;
            reactor::yield_if_needed().await;
        }
        if self.config_version.get() == config_version {
            self.gaps.set(gaps);
        }
    }

    /// Returns what has been counted of the unscanned range `start..end`.
    fn known_gaps(&self, start: i64, end: i64) -> Gaps {
        let gaps = self.gaps.get();
        if gaps.start == start && gaps.end <= end { gaps } else { Gaps { start, end: start, offsets: 0 } }
    }

    /// Returns the number of records in each state, without the gaps that have been counted.
    pub(super) fn depth(&self) -> Depth {
        let (machine, end) = (self.machine.borrow(), self.horizon().visible_end);
        let depth = machine.depth(end);
        Depth { ready: depth.ready - self.known_gaps(machine.scanned_end(), end).offsets, ..depth }
    }

    /// Returns the current state with the given age of the oldest record. This does not read the log.
    pub(super) fn stats_with_age(&self, oldest_age_ms: u64) -> QueueStats {
        let machine = self.machine.borrow();
        let depth = self.depth();
        QueueStats {
            start_offset: machine.start_offset(),
            leader_epoch: self.partition.leadership().epoch.0,
            ready: depth.ready,
            in_flight: depth.in_flight,
            in_backoff: depth.in_backoff,
            blocked: depth.blocked,
            dead_letters_waiting: depth.archiving,
            dead: depth.dead,
            revivable: depth.revivable,
            oldest_age_ms,
            holding_consumers: machine.holder_count() as u32,
            waiting_consumers: self.waiting_consumers.get(),
            blocking_offset: machine.blocking_offset(),
            dead_letter_error: self.dead_letter_error.borrow().clone(),
            revivable_offsets: machine.revivable_offsets().take(REVIVABLE_OFFSETS_MAX).collect(),
            expired_locks: self.warnings.lock_expiries.get().recent(now_ms()),
        }
    }

    /// Changes the state machine, and then wakes whoever must react.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut broker_queue::Queue) -> T) -> T {
        let machine = &mut *self.machine.borrow_mut();
        let result = change(machine);
        while let Some((cause, records)) = machine.take_discarded() {
            if !(cause == DiscardCause::Deleted && self.is_standby(machine)) {
                self.discards.count(reason_for(cause), records);
            }
        }
        if machine.awaits_write() {
            drop(self.journal.commit());
        } else if machine.has_changes() {
            self.journal.mark_changed();
        }
        self.journal.schedule_maintenance(self.maintenance_due_ms(machine));
        self.charge(if self.is_closed.get() { 0 } else { machine.memory_bytes() + size_of::<Self>() });
        self.changed.notify_all();
        result
    }

    /// Returns whether the queue only waits on a mirror for a failover, while the source's consumers do the work.
    pub(super) fn is_standby(&self, machine: &broker_queue::Queue) -> bool {
        self.partition.is_mirror() && machine.counters().delivered == 0
    }

    /// Returns when the owner must next run the queue's timers or transfer its dead letters.
    pub(super) fn maintenance_due_ms(&self, machine: &broker_queue::Queue) -> i64 {
        let transfer_ms = (machine.has_dead_letters() && self.driver.rules().sends_dead_letters)
            .then(|| self.next_transfer_ms.get());
        machine.next_deadline_ms().into_iter().chain(transfer_ms).min().unwrap_or(i64::MAX)
    }

    /// Applies the group's current settings.
    pub(super) fn refresh_config(&self, context: &Context) {
        let version = context.shard.image_version();
        if self.config_version.replace(version) != version && self.driver.rules().follows_group_config {
            let config = config_on_topic(context, &self.group, self.partition.id.topic);
            self.update(|machine| machine.set_policy(policy_for(&config)));
            if config.reads_committed != self.config.borrow().reads_committed {
                self.gaps.take();
            }
            if config.filter != self.config.borrow().filter {
                self.gaps.take();
                self.filter.replace(parse_filter(&config));
                self.oldest.set((-1, 0));
            }
            self.config.replace(Rc::new(config));
        }
    }

    /// Finishes the records that were deleted from the log.
    pub(super) fn follow_log_start(&self) {
        let log_start = self.partition.log_start_offset();
        if self.machine.borrow().has_offsets_below(log_start) {
            self.update(|machine| {
                machine.skip_unread_below(self.partition.recreated_at());
                machine.advance_log_start(log_start);
            });
        }
    }

    pub(super) fn horizon(&self) -> Horizon {
        let visible_end = match self.isolation() {
            Isolation::Committed => self.partition.log.last_stable_offset().0,
            Isolation::Uncommitted => self.partition.high_watermark(),
        };
        let admits_new = self.has_memory() || self.charged_bytes.get() < SMALL_QUEUE_BYTES;
        Horizon { visible_end, admits_new, scans_ahead: true }
    }

    /// Returns whether the queue may grow. Its group may take only as much memory as it leaves to others.
    pub(super) fn has_memory(&self) -> bool {
        let Fill { used, limit } = self.shard_bytes.fill();
        // The last eighth is reserved for new and small queues.
        let free = (limit - limit / 8).saturating_sub(used);
        Share::HALF.allows(self.group_size.bytes.get(), free)
    }

    /// Returns a reader of the records that the group may receive.
    pub(super) fn reader(&self, client: ClientKey) -> Reader<'_> {
        let mut reader = Reader::new(&self.partition, self.isolation(), client);
        reader.filter.clone_from(&self.filter.borrow());
        reader
    }

    fn isolation(&self) -> Isolation {
        let reads_committed =
            !self.driver.rules().follows_group_config || self.config.borrow().reads_committed;
        if reads_committed { Isolation::Committed } else { Isolation::Uncommitted }
    }

    pub(super) fn check_open(&self) -> Result<(), ErrorCode> {
        if self.is_closed.get() { Err(ErrorCode::NotLeaderOrFollower) } else { Ok(()) }
    }

    pub(super) fn close(&self) {
        self.is_closed.set(true);
        if !is_injected(InjectedBug::QueueMemoryLeaked) {
            self.charge(0);
        }
        self.save_last_events();
        self.changed.notify_all();
    }

    fn charge(&self, bytes: usize) {
        let previous = self.charged_bytes.replace(bytes);
        self.group_size.bytes.update(|total| total + bytes - previous);
        self.shard_bytes.set(self.shard_bytes.get() + bytes - previous);
    }

    /// Returns the age of the oldest unfinished record, using the newest timestamp of its batch.
    pub(super) async fn oldest_age_ms(&self) -> u64 {
        let start = self.machine.borrow().start_offset();
        if start >= self.horizon().visible_end {
            return 0;
        }
        if self.oldest.get().0 != start {
            let mut reader = self.reader(ClientKey::UNKNOWN);
            let mut offset = start;
            // Markers, hidden records and records that do not match the filter are not waiting for a consumer.
            let timestamp_ms = loop {
                match reader.batch_at(offset, 0).await {
                    Ok(Some(read)) if read.is_deliverable => break read.batch.header.max_timestamp,
                    Ok(Some(read)) if reader.reads < 8 => offset = read.offsets().end,
                    _ => return 0,
                }
            };
            self.oldest.set((start, timestamp_ms));
        }
        let timestamp_ms = self.oldest.get().1;
        if timestamp_ms < 0 { 0 } else { (reactor::wall_clock_ms() - timestamp_ms).max(0) as u64 }
    }
}

/// Returns the current settings of a group.
pub fn resolve_config(context: &Context, group: &str) -> ShareConfig {
    ShareConfig::resolve(context.shard.image().group_overrides(group), &context.config.queue)
}

/// Like [`resolve_config`], with the defaults that apply on one topic.
fn config_on_topic(context: &Context, group: &str, topic: Uuid) -> ShareConfig {
    let (image, mut config) = (context.shard.image(), resolve_config(context, group));
    if image.topic_by_id(&topic).is_some_and(|topic| topic.config.retention_consumed) {
        config.protect_dead_records(image.group_overrides(group));
    }
    config
}

/// Parses a group's filter, which was validated when it was set.
fn parse_filter(config: &ShareConfig) -> Option<Filter> {
    Filter::parse(config.filter.as_deref()?).ok()
}

fn policy_for(config: &ShareConfig) -> Policy {
    Policy {
        lock_duration_ms: config.lock_duration_ms.into(),
        delivery_limit: config.delivery_limit,
        locks_max: config.locks_max.into(),
        backoff_ms: config.backoff_ms.clone(),
        order: match config.priority {
            _ if config.orders_by_key => DeliveryOrder::Key,
            SharePriority::Header => DeliveryOrder::Priority,
            SharePriority::None | SharePriority::Partition => DeliveryOrder::Offset,
        },
        releases_to_back: false,
        has_dead_letter_target: config.dead_letter_topic.is_some(),
        dead_letters_per_minute_max: config.dead_letters_per_minute_max,
        remembers_dead: true,
        ..Policy::default()
    }
}
