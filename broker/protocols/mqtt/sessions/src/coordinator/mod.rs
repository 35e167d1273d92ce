//! Runs the session coordinator of one `__mqtt_sessions` partition for one leader epoch.
//!
//! Requests change the [`State`] in short steps. One writer task appends the state's journal to the log, so all
//! requests that arrive during a commit share the next one. Memory is therefore ahead of the log, and replies,
//! notices, relays and wills are sent only after [`SessionCoordinator::commit`] has returned. A write is retried
//! until it succeeds or the leadership ends.
//!
//! The asynchronous functions of this module return `None` once the coordinator has stopped.

mod advertising;
pub(crate) mod attention;
mod background;
mod fragments;
mod handover;
mod items;
mod pager;
mod payloads;
mod reclaim;
mod requests;
mod space;
mod summarizing;
mod wills;

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;

use broker_coordinator::log_runtime::{Coordinator, CoordinatorLog, ReadFailure};
use bytes::Bytes;
use futures_util::future::{join, join5, select};
use reactor::Instant;
use reactor::sync::{Notify, Semaphore};
use rkyv::rancor::{Error, Panic, ResultExt};
use storage::types::Offset;
use tracing::error;
use wire::kafka::ErrorCode;
use wire::kafka::record_batch::BatchError;

use self::fragments::{Assembler, Fragment, LogRecord, Starts};
pub use self::handover::Paused;
use crate::limits::{FRAGMENT_BYTES_MAX, RETRY_DELAY};
use crate::state::records::Record;
use crate::state::{Cursor, State};
use crate::{Mqtt, Usage};

/// The session coordinator of one partition.
pub(crate) struct SessionCoordinator {
    mqtt: Rc<Mqtt>,
    log: CoordinatorLog,
    state: RefCell<State>,
    advertising: advertising::Advertising,
    assembler: RefCell<Assembler>,
    /// The number of writes that were started.
    started_writes: Cell<u64>,
    committed_writes: Cell<u64>,
    /// The offsets that new batches name. Those of the last committed batch apply.
    starts: Cell<Starts>,
    /// Held while a write or an item is staged, so that its batches are consecutive and `starts` only grows in the log.
    /// The log's write lock cannot do this, because a snapshot holds it while it waits for the writer.
    staging: Semaphore,
    guards: Rc<items::Guards>,
    reclaimer: reclaim::Reclaimer,
    space: space::Space,
    size_rule_applied_at: Cell<Option<Instant>>,
    handover: handover::Handover,
    /// Notified whenever the state or the progress of the writer changes.
    changed: Notify,
}

impl SessionCoordinator {
    pub(crate) fn new(mqtt: &Rc<Mqtt>, log: CoordinatorLog) -> Rc<Self> {
        Rc::new(Self {
            mqtt: Rc::clone(mqtt),
            state: RefCell::new(empty_state(mqtt, &log)),
            log,
            advertising: advertising::Advertising::default(),
            assembler: RefCell::default(),
            started_writes: Cell::new(0),
            committed_writes: Cell::new(0),
            starts: Cell::default(),
            staging: Semaphore::new(1),
            guards: Rc::default(),
            reclaimer: reclaim::Reclaimer::default(),
            space: space::Space::default(),
            size_rule_applied_at: Cell::new(None),
            handover: handover::Handover::default(),
            changed: Notify::new(),
        })
    }

    /// See [`State::memory_bytes`].
    pub(crate) fn memory_bytes(&self) -> [usize; 3] {
        self.state.borrow().memory_bytes()
    }

    pub(crate) fn usage(&self) -> Usage {
        self.state.borrow().usage()
    }

    /// Returns the size of the backlogs in each virtual host.
    pub(crate) fn backlog_bytes(&self) -> Vec<(String, u64)> {
        self.state.borrow().backlog_bytes().map(|(vhost, bytes)| (vhost.to_owned(), bytes)).collect()
    }

    /// Runs one step of the state machine, once the journal has room.
    async fn step<T>(&self, step: impl FnOnce(&mut State) -> T) -> Option<T> {
        reactor::yield_if_needed().await;
        self.wait_until(|state| !state.journal.is_full()).await?;
        let mut state = self.state.borrow_mut();
        state.backlog.limits = self.backlog_limits();
        state.begin_step(reactor::wall_clock_ms(), self.disk_room());
        self.apply_size_rule(&mut state);
        state.expiry_max_s = self.log.shard.dynamic_settings().mqtt.session_expiry_max_s;
        state.access = self.log.shard.image();
        state.budgets = self.mqtt.budgets.get();
        state.set_topic(self.log.partition.id.topic.0);
        state.announce_members();
        let result = step(&mut state);
        self.report_discards(&mut state);
        if state.has_output() {
            self.changed.notify_all();
        }
        Some(result)
    }

    /// Waits until all changes so far are committed, except for deferred records that still wait for the next write.
    async fn commit(&self) -> Option<()> {
        let writes = self.started_writes.get() + u64::from(self.state.borrow().journal.is_urgent);
        self.wait_until(|_| self.committed_writes.get() >= writes).await
    }

    async fn wait_until(&self, condition: impl Fn(&State) -> bool) -> Option<()> {
        loop {
            self.log.check_serving().ok()?;
            if condition(&self.state.borrow()) {
                return Some(());
            }
            self.changed.notified().await;
        }
    }

    /// Writes the journal.
    async fn run_writer(&self) -> Option<()> {
        loop {
            self.wait_until(|state| state.journal.is_urgent).await?;
            let journal = std::mem::take(&mut self.state.borrow_mut().journal);
            self.started_writes.update(|writes| writes + 1);
            if journal.is_full() {
                self.changed.notify_all();
            }
            self.stage(journal.records).await?;
            self.log.wait_for_commit(self.log.end_offset()).await.ok()?;
            self.committed_writes.set(self.started_writes.get());
            self.changed.notify_all();
        }
    }

    async fn stage(&self, records: Vec<Record>) -> Option<()> {
        let write = Bytes::from_owner(rkyv::to_bytes::<Panic>(&records).always_ok());
        let _staging = self.staging.acquire(1).await;
        let starts = self.starts.get();
        for fragment in Fragment::split(&write, self.fragment_bytes_max()) {
            self.stage_batch(|| fragment.encode_batch(starts, self.log.now_ms())).await?;
        }
        self.account(write.len());
        Some(())
    }

    /// Stages a batch, and returns its offset. The caller must hold `staging`.
    async fn stage_batch(&self, encode: impl Fn() -> Result<Bytes, BatchError>) -> Option<Offset> {
        loop {
            if let Ok(offset) = self.log.stage_at(encode()).await {
                self.log.shard.store.refresh_scarce_space();
                reactor::yield_if_needed().await;
                return Some(offset);
            }
            self.log.check_serving().ok()?;
            reactor::sleep(RETRY_DELAY).await;
        }
    }

    fn fragment_bytes_max(&self) -> usize {
        (self.log.shard.store.append_bytes_max() / 2).clamp(1, FRAGMENT_BYTES_MAX)
    }
}

impl Coordinator for SessionCoordinator {
    const TASK_NAME: &'static str = "mqtt-coordinator";
    const KEEPS_OLD_RECORDS: bool = true;

    type Record = LogRecord;
    type Cursor = Cursor;

    fn log(&self) -> &CoordinatorLog {
        &self.log
    }

    fn decode(key: Bytes, value: Option<Bytes>) -> Option<LogRecord> {
        LogRecord::decode(key, value?)
    }

    async fn load_starts(&self) -> Result<[Offset; 2], String> {
        let (start, end) = (self.log.partition.log.start_offset(), self.log.end_offset());
        // If the last batch is unreadable, an earlier one names the same snapshot or an older one. The load reports it.
        for offset in
            (0..62).map(|exponent| Offset(end.0 - (1 << exponent))).take_while(|offset| *offset >= start)
        {
            let batches = match self.log.read_batches(offset, 1).await {
                Err(ReadFailure::Unavailable(cause)) => return Err(cause),
                read => read.unwrap_or_default(),
            };
            if let Some(starts) = batches.first().and_then(Starts::of) {
                self.starts.set(starts);
                break;
            }
        }
        let Starts { replay_from, kept_from } = self.starts.get();
        Ok([replay_from.max(start), kept_from.max(start)])
    }

    fn on_snapshot_due(&self) {
        self.space.is_snapshotting.set(self.log.can_trim() && self.has_space_for_snapshot());
    }

    async fn trim(&self, _previous: Option<Offset>, latest: Offset) -> Result<(), ErrorCode> {
        let result = self.release_journal(latest).await.ok_or(ErrorCode::NotCoordinator);
        self.space.is_snapshotting.set(false);
        self.changed.notify_all();
        result
    }

    fn replay(&self, record: LogRecord) {
        let fragment = match record {
            LogRecord::Fragment(fragment) => fragment,
            LogRecord::Item(bytes) => return self.account(bytes),
        };
        let Some(write) = self.assembler.borrow_mut().push(&fragment) else { return };
        let Ok(records) = rkyv::from_bytes::<Vec<Record>, Error>(&write) else {
            return self.report_corrupt_load();
        };
        for record in &records {
            self.state.borrow_mut().apply(record);
        }
        self.account(write.len());
    }

    async fn unload(&self) {
        let mut state = self.state.replace(empty_state(&self.mqtt, &self.log));
        state.track_routes(false);
        while state.unload_session() {
            reactor::yield_if_needed().await;
        }
    }

    fn report_corrupt_load(&self) {
        let partition = self.log.partition.log.name();
        error!(%partition, "loaded MQTT sessions from a corrupt log; subscriptions and messages may be missing");
    }

    fn report_failed_load(&self, cause: &str) {
        let partition = self.log.partition.log.name();
        error!(%partition, %cause, "failed to load MQTT sessions; they are unavailable until a retry succeeds");
    }

    async fn resume(self: &Rc<Self>) {
        self.assembler.take();
        let mut state = self.state.borrow_mut();
        state.backlog.limits = self.backlog_limits();
        state.begin_step(reactor::wall_clock_ms(), self.disk_room());
        state.begin_epoch(self.log.epoch.0);
        if state.has_items() {
            reactor::coverage::reached("MQTT load with items");
        }
        state.finish_load();
    }

    async fn run_timers(self: &Rc<Self>) {
        let stopped = async {
            while !self.log.is_stopped() {
                self.log.changed.notified().await;
            }
        };
        let tasks = join5(
            join(self.run_writer(), self.run_pager()),
            join(self.run_ticks(), self.run_reclaimer()),
            self.run_relays(),
            join(self.run_wills(), self.run_will_lanes()),
            join(self.follow_deletions(), self.run_advertising()),
        );
        select(pin!(stopped), Box::pin(tasks)).await;
        self.changed.notify_all();
    }

    async fn stage_snapshot_chunk(&self, cursor: &mut Cursor) -> Result<bool, ErrorCode> {
        if !self.space.is_snapshotting.get() {
            return Err(ErrorCode::KafkaStorageError);
        }
        let is_complete = self.step(|state| state.snapshot(cursor)).await.ok_or(ErrorCode::NotCoordinator)?;
        self.commit().await.ok_or(ErrorCode::NotCoordinator)?;
        Ok(!is_complete)
    }
}

fn empty_state(mqtt: &Rc<Mqtt>, log: &CoordinatorLog) -> State {
    let ledger = Rc::clone(&log.shard.ledger);
    let mut state = State::new(
        log.partition.id.index,
        mqtt.budgets.get(),
        ledger,
        Rc::clone(&mqtt.counters),
        log.shard.image(),
    );
    state.partition_count = mqtt.partition_count();
    let (mqtt, partition) = (Rc::clone(mqtt), log.partition.id.index);
    state.find_unannounced = Box::new(move |publication| {
        mqtt.unannounced_to(partition, &publication.origin.vhost, &publication.topic)
    });
    state
}
