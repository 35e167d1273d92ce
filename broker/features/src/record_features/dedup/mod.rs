//! Deduplicates records by their `x-msg-id` header within `dedup.window.ms`.
//!
//! The leader of a partition keeps the IDs of the window in memory. A record with a known ID is stored as a
//! [hidden](wire::kafka::hidden) duplicate without its value. It follows its original in the same log, so its
//! acknowledgement implies that of the original. A new leader loads the IDs from the end of its log before it
//! appends another record that has one. A leader that moves to another shard takes its IDs along.

mod message_ids;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use broker_ledger::{Budget, Charge};
use broker_server::context::Context;
use broker_shard::PartitionId;
use broker_shard::batch_codec::RECORDS_PER_YIELD;
use broker_shard::error_codes::AppendError;
use broker_shard::partition::{AppendHandle, Leadership, Partition, Role};
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::sync::{Notify, Permit, Semaphore};
use reactor::{Priority, SchedulingGroup, YieldBudget};
use storage::types::Timestamp;
use tracing::warn;
use wire::kafka::hidden::{Mark, first_offset};
use wire::kafka::record_batch::Batch;
use wire::kafka::reserved_headers::{DUPLICATE_ID, MESSAGE_ID};

use crate::Features;
use crate::limits;
pub(crate) use message_ids::MessageId;
use message_ids::{MessageIds, TABLES};

/// The size of one read while the IDs are loaded.
const READ_BYTES: usize = 512 << 10;
/// The interval at which expired IDs are removed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which a load checks whether the rest of the log has been committed or has become readable.
const LOAD_RETRY_DELAY: Duration = Duration::from_millis(10);

/// The deduplication windows of the partitions that one shard leads.
#[derive(Default)]
pub struct Deduplication {
    windows: RefCell<BTreeMap<PartitionId, Rc<Window>>>,
}

/// The recent message IDs of one partition, for one leadership.
struct Window {
    partition: Rc<Partition>,
    leadership: Leadership,
    /// Whether the topic was a mirror. A link does not record IDs, so they are loaded again after a promotion.
    is_mirror: bool,
    ids: RefCell<MessageIds>,
    /// The memory of `ids`, which is updated at least once a second.
    memory: RefCell<Charge>,
    /// The offset from which the log may have IDs that are not in `ids`.
    load_from: Cell<Option<i64>>,
    /// Held from the lookup of a batch's IDs until they are in `ids`.
    lock: Semaphore,
    /// Whether `ids` have been taken to another shard.
    is_released: Cell<bool>,
    /// Notified when `load_from` changes or the window closes.
    changed: Notify,
}

/// The recent message IDs of a partition that is between two shards.
pub(crate) struct ReleasedWindow {
    ids: MessageIds,
    load_from: Option<i64>,
}

/// The exclusive right to append records with message IDs to a partition.
pub(crate) struct WindowLock {
    window: Rc<Window>,
    /// The log end offset before an append that may have been staged without its IDs being remembered.
    uncertain_from: Option<i64>,
    _permit: Permit,
}

impl Deduplication {
    /// Returns the memory of one partition's message IDs, in bytes.
    pub(crate) fn bytes_of(&self, id: PartitionId) -> usize {
        self.windows
            .borrow()
            .get(&id)
            .map_or(0, |window| window.ids.borrow().len() * limits::MESSAGE_ID_BYTES)
    }

    /// Returns the number of message IDs in memory.
    pub fn id_count(&self) -> usize {
        self.windows.borrow().values().map(|window| window.ids.borrow().len()).sum()
    }

    fn current(&self, id: PartitionId) -> Option<Rc<Window>> {
        self.windows.borrow().get(&id).filter(|window| window.is_current()).cloned()
    }
}

/// Takes the message IDs of a partition that is leaving this shard, and already rejects appends.
pub(crate) async fn release(features: &Features, id: PartitionId) -> Option<ReleasedWindow> {
    let window = features.deduplication.current(id)?;
    // The last append may still be adding its IDs.
    let _permit = window.lock.acquire(1).await;
    let is_current = window.is_current();
    window.is_released.set(true);
    window.changed.notify_all();
    let (ids, load_from) = (window.ids.take(), window.load_from.replace(Some(0)));
    window.charge_ids();
    // A load that has found no ID yet may not know where to start either.
    let is_usable = is_current && (load_from.is_none() || ids.len() > 0);
    is_usable.then_some(ReleasedWindow { ids, load_from })
}

/// Continues the window of a partition that has arrived on this shard, with the leadership in which it was released.
pub(crate) fn adopt(features: &Rc<Features>, partition: &Rc<Partition>, mut released: ReleasedWindow) {
    if is_injected(InjectedBug::MoveForgetsMessageIds) {
        released.ids = MessageIds::default();
    }
    Window::spawn(features, partition, Some(released));
}

/// Waits until the message IDs of a partition are loaded, and locks them. The call is cancel-safe.
///
/// # Errors
/// Fails if this shard does not lead the partition, or if its topic no longer deduplicates.
pub(crate) async fn lock(
    features: &Rc<Features>,
    partition: &Rc<Partition>,
) -> Result<WindowLock, AppendError> {
    let window = Window::start(features, partition);
    while window.is_current() {
        let permit = window.lock.acquire(1).await;
        if window.load_from.get().is_none() {
            return Ok(WindowLock { window, uncertain_from: None, _permit: permit });
        }
        drop(permit);
        window.changed.notified().await;
    }
    Err(AppendError::NotLeader)
}

/// Returns the name of the header by which a partition deduplicates. Any publisher of an AMQP queue can turn its
/// deduplication on, which must not change the meaning of the other publishers' `x-msg-id`.
pub(crate) fn id_header(context: &Context, partition: &Partition) -> &'static str {
    let is_queue = context.shard.image().messaging().owner_of_topic(&partition.id.topic).is_some();
    if is_queue { DUPLICATE_ID } else { MESSAGE_ID }
}

/// Returns the first offset that a new leader needs in order to load the window of a partition that this shard leads.
pub(crate) fn first_needed_offset(features: &Rc<Features>, partition: &Rc<Partition>) -> i64 {
    if partition.config().dedup_window_ms == 0 {
        return i64::MAX;
    }
    let window = Window::start(features, partition);
    let first = window.ids.borrow().first_offset().map(|first| first.max(first_loadable_offset(partition)));
    window.load_from.get().into_iter().chain(first).min().unwrap_or(i64::MAX)
}

/// Returns whether this shard must forget IDs: the node's budget is full, and the shard holds at least its slice.
fn has_too_many_ids(context: &Context) -> bool {
    let pool = context.shard.ledger.pool(Budget::MessageIds);
    !pool.has_room() && pool.fill().is_full()
}

/// Returns an estimate of the offset from which the log has [`limits::DEDUP_LOAD_BYTES_MAX`].
fn first_loadable_offset(partition: &Partition) -> i64 {
    let bounds = partition.bounds();
    let offsets = (bounds.end.0 - bounds.log_start.0) as u128;
    let loadable =
        offsets * u128::from(limits::DEDUP_LOAD_BYTES_MAX) / u128::from(partition.log.size_bytes().max(1));
    bounds.end.0 - loadable.min(offsets) as i64
}

impl WindowLock {
    /// Adds a mark for each of a batch's `ids` that is a repetition, and returns the others. Both are keyed by offset
    /// delta.
    pub(crate) async fn mark_duplicates(
        &self,
        ids: &[(i32, MessageId)],
        marks: &mut Vec<(i32, Mark)>,
    ) -> Vec<(MessageId, i32)> {
        self.window.expire();
        let (mut new_ids, mut budget) = (BTreeMap::new(), YieldBudget::every(RECORDS_PER_YIELD));
        for &(delta, id) in ids {
            let known = self.window.ids.borrow().get(id);
            match known {
                Some(original) => marks.push((delta, Mark::Duplicate { original })),
                None => match *new_ids.entry(id).or_insert(delta) {
                    first if first == delta => {}
                    first => marks.push((delta, Mark::Duplicate { original: i64::from(first - delta) })),
                },
            }
            budget.step().await;
        }
        new_ids.into_iter().collect()
    }

    /// Awaits the append of a batch, and remembers its new IDs if it succeeds. The call is cancel-safe.
    pub(crate) async fn remember(
        mut self,
        new_ids: Vec<(MessageId, i32)>,
        append: impl Future<Output = Result<AppendHandle, AppendError>>,
    ) -> Result<AppendHandle, AppendError> {
        self.uncertain_from = Some(self.window.partition.bounds().end.0);
        let appended = append.await?;
        let (now_ms, window_ms) = (reactor::wall_clock_ms(), self.window.partition.config().dedup_window_ms);
        let mut budget = YieldBudget::every(RECORDS_PER_YIELD);
        for (id, delta) in new_ids.into_iter().filter(|_| !appended.is_duplicate) {
            self.window.ids.borrow_mut().insert(
                id,
                appended.base_offset.0 + i64::from(delta),
                now_ms,
                window_ms,
            );
            budget.step().await;
        }
        self.uncertain_from = None;
        Ok(appended)
    }
}

impl Drop for WindowLock {
    fn drop(&mut self) {
        if self.uncertain_from.is_some_and(|end| end != self.window.partition.bounds().end.0) {
            self.window.load_from.set(self.uncertain_from);
            self.window.changed.notify_all();
        }
    }
}

impl Window {
    fn start(features: &Rc<Features>, partition: &Rc<Partition>) -> Rc<Self> {
        features.deduplication.current(partition.id).unwrap_or_else(|| Self::spawn(features, partition, None))
    }

    fn spawn(
        features: &Rc<Features>,
        partition: &Rc<Partition>,
        released: Option<ReleasedWindow>,
    ) -> Rc<Self> {
        let is_new = released.is_none();
        let ReleasedWindow { ids, load_from } =
            released.unwrap_or(ReleasedWindow { ids: MessageIds::default(), load_from: Some(0) });
        let window = Rc::new(Self {
            partition: Rc::clone(partition),
            leadership: partition.leadership(),
            is_mirror: partition.is_mirror(),
            ids: RefCell::new(ids),
            memory: RefCell::new(
                features
                    .context
                    .shard
                    .ledger
                    .pool(Budget::MessageIds)
                    .empty_charge(&features.context.shard.memory_owner(partition.id)),
            ),
            load_from: Cell::new(load_from),
            lock: Semaphore::new(1),
            is_released: Cell::new(false),
            changed: Notify::new(),
        });
        window.charge_ids();
        features.deduplication.windows.borrow_mut().insert(partition.id, Rc::clone(&window));
        let task = Rc::clone(&window).run(Rc::clone(features), is_new);
        reactor::spawn_in_group(SchedulingGroup::SYSTEM, Priority::Latency, "dedup", task).detach();
        window
    }

    fn is_current(&self) -> bool {
        self.leadership.role == Role::Leader
            && self.partition.leadership() == self.leadership
            && self.partition.is_mirror() == self.is_mirror
            && self.partition.config().dedup_window_ms > 0
            && !self.is_released.get()
    }

    /// Loads and expires the IDs for as long as the window is needed.
    async fn run(self: Rc<Self>, features: Rc<Features>, is_new: bool) {
        if is_new {
            self.load_from.set(Some(self.first_offset_to_load(&features.context).await));
        }
        while self.is_current() && !features.context.stopping.has_begun() {
            if let Some(offset) = self.load_from.get() {
                self.load(&features, offset).await;
            } else {
                let _ = reactor::timeout(SWEEP_INTERVAL, self.changed.notified()).await;
                self.sweep(&features).await;
            }
        }
        self.ids.take();
        self.charge_ids();
        self.load_from.set(Some(0));
        self.changed.notify_all();
        let mut windows = features.deduplication.windows.borrow_mut();
        if windows.get(&self.partition.id).is_some_and(|current| Rc::ptr_eq(current, &self)) {
            windows.remove(&self.partition.id);
        }
    }

    /// Returns where the window starts according to the timestamps of the records, within the limit of a load.
    async fn first_offset_to_load(&self, context: &Context) -> i64 {
        let (log, bounds) = (&self.partition.log, self.partition.bounds());
        if is_injected(InjectedBug::MessageIdsNotLoaded) {
            return bounds.end.0;
        }
        let start_ms =
            reactor::wall_clock_ms().saturating_sub(self.partition.config().dedup_window_ms).max(0);
        let by_time = match log.offset_for_timestamp(Timestamp(start_ms), bounds.high_watermark).await {
            Ok(found) => found.map_or(bounds.high_watermark, |record| record.offset).0,
            Err(_) => bounds.log_start.0,
        };
        let by_size = first_loadable_offset(&self.partition);
        context.shard.metrics.dedup_windows_shortened.add((by_size > by_time).into());
        if by_size > by_time && context.shard.log_limiter.allows() {
            warn!(partition = %log.name(), "the deduplication window is too large to load; its oldest message IDs are forgotten");
        }
        by_time.max(by_size)
    }

    /// Loads the IDs from `offset` to the current log end, once that is committed. No record with an ID is appended
    /// meanwhile.
    async fn load(&self, features: &Features, mut offset: i64) {
        let context = &features.context;
        let (end, id_header) = (self.partition.bounds().end.0, id_header(context, &self.partition));
        let mut budget = YieldBudget::every(RECORDS_PER_YIELD);
        loop {
            offset = offset.max(self.partition.log.start_offset().0);
            if !self.is_current() || context.stopping.has_begun() {
                return;
            }
            if offset >= end {
                self.load_from.set(None);
                return self.changed.notify_all();
            }
            let batches = self.partition.read_raw(offset, READ_BYTES).await.unwrap_or_default();
            if batches.is_empty() {
                reactor::sleep(LOAD_RETRY_DELAY).await;
            }
            for batch in &batches {
                self.load_batch(batch, id_header, &mut budget).await;
                offset = batch.header.next_offset();
                budget.step().await;
            }
            self.charge_ids();
            if has_too_many_ids(context) {
                self.sweep(features).await;
            }
        }
    }

    async fn load_batch(&self, batch: &Batch, id_header: &str, budget: &mut YieldBudget) {
        let header = &batch.header;
        if header.attributes.is_transactional() || header.attributes.has_delivered_copies() {
            return;
        }
        // A malformed batch was accepted without record validation, before the topic deduplicated.
        let Ok(decoded) = self.partition.decode(batch).await else { return };
        let (now_ms, window_ms) = (reactor::wall_clock_ms(), self.partition.config().dedup_window_ms);
        let time_ms = if header.max_timestamp < 0 { now_ms } else { header.max_timestamp.min(now_ms) };
        // The load starts at the first recent timestamp, which may be that of a producer whose clock is ahead.
        if time_ms < now_ms.saturating_sub(window_ms) {
            return;
        }
        for record in decoded.records().flatten() {
            if !matches!(Mark::of(header, &record), Some(Mark::Command { .. } | Mark::Duplicate { .. }))
                && first_offset(header, &record) == record.offset
                && let Some(id) = record.header(id_header).and_then(MessageId::new)
            {
                self.ids.borrow_mut().insert(id, record.offset, time_ms, window_ms);
            }
            budget.step().await;
        }
    }

    fn expire(&self) {
        let window_ms = self.partition.config().dedup_window_ms;
        self.ids.borrow_mut().expire_before(reactor::wall_clock_ms().saturating_sub(window_ms));
    }

    /// Frees the memory of expired IDs. If the node has too many, the largest windows are shortened.
    async fn sweep(&self, features: &Features) {
        let context = &features.context;
        self.expire();
        self.charge_ids();
        let is_among_largest = || {
            let (windows, bytes) = (features.deduplication.windows.borrow(), self.memory.borrow().bytes());
            windows.values().all(|other| other.memory.borrow().bytes() <= 2 * bytes)
        };
        let is_over_limit = has_too_many_ids(context) && is_among_largest();
        if is_over_limit {
            self.ids.borrow_mut().expire_oldest();
            context.shard.metrics.dedup_windows_shortened.add(1);
            if context.shard.log_limiter.allows() {
                let partition = self.partition.log.name();
                warn!(%partition, "too many message IDs are in memory; the deduplication window is shortened");
            }
        }
        for _ in 0..if is_over_limit { TABLES } else { TABLES / 8 } {
            if !self.ids.borrow_mut().sweep_next_table() {
                break;
            }
            reactor::yield_if_needed().await;
        }
        self.charge_ids();
    }

    fn charge_ids(&self) {
        self.memory.borrow_mut().resize(self.ids.borrow().len() * limits::MESSAGE_ID_BYTES);
    }
}
