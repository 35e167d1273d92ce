//! Runs the session coordinator of one `__mqtt_sessions` partition for one leader epoch.
//!
//! Requests change the [`State`] in short steps. One writer task appends the state's journal to the log, so all
//! requests that arrive during a commit share the next one. Memory is therefore ahead of the log, and replies,
//! notices, relays and wills are sent only after [`SessionCoordinator::commit`] has returned. A write is retried
//! until it succeeds or the leadership ends.
//!
//! The asynchronous functions of this module return `None` once the coordinator has stopped.

mod advertising;
mod background;
mod fragments;
mod pager;
mod requests;
mod wills;

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;

use broker_coordinator::log_runtime::{Coordinator, CoordinatorLog};
use bytes::Bytes;
use futures_util::future::{join, join5, select};
use reactor::sync::Notify;
use rkyv::rancor::{Error, Panic, ResultExt};
use tracing::error;
use wire::kafka::ErrorCode;

use self::fragments::{Assembler, Fragment};
use crate::limits::{FRAGMENT_BYTES_MAX, FULL_DISK_SNAPSHOT_BYTES_MAX, RETRY_DELAY, SNAPSHOT_SLACK_BYTES};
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
    /// The size of the state that [`Self::account`] last reported to `log`.
    accounted_bytes: Cell<usize>,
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
            accounted_bytes: Cell::new(0),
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

    /// Runs one step of the state machine, once the journal has room.
    async fn step<T>(&self, step: impl FnOnce(&mut State) -> T) -> Option<T> {
        reactor::yield_if_needed().await;
        self.wait_until(|state| !state.journal.is_full()).await?;
        let mut state = self.state.borrow_mut();
        state.is_upgraded = self.mqtt.is_upgraded();
        state.begin_step(reactor::wall_clock_ms(), self.disk_room());
        state.expiry_max_s = self.log.shard.dynamic_settings().mqtt.session_expiry_max_s;
        state.access = self.log.shard.image();
        state.budgets = self.mqtt.budgets.get();
        state.set_topic(self.log.partition.id.topic.0);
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

    /// Writes the journal. As the only writer, it needs no write lock.
    async fn run_writer(&self) -> Option<()> {
        loop {
            self.wait_until(|state| state.journal.is_urgent).await?;
            let journal = std::mem::take(&mut self.state.borrow_mut().journal);
            self.started_writes.update(|writes| writes + 1);
            if journal.is_full() {
                self.changed.notify_all();
            }
            self.stage(journal.records).await;
            self.log.wait_for_commit(self.log.end_offset()).await.ok()?;
            self.committed_writes.set(self.started_writes.get());
            self.changed.notify_all();
        }
    }

    async fn stage(&self, records: Vec<Record>) {
        let write = Bytes::from_owner(rkyv::to_bytes::<Panic>(&records).always_ok());
        let bytes_max = (self.log.shard.store.append_bytes_max() / 2).clamp(1, FRAGMENT_BYTES_MAX);
        for fragment in Fragment::split(&write, bytes_max) {
            while self.log.stage(fragment.encode_batch(self.log.now_ms())).await.is_err() {
                reactor::sleep(RETRY_DELAY).await;
            }
            reactor::yield_if_needed().await;
        }
        self.account(write.len());
    }

    /// Reports appended bytes and the size of the state, which decide when the next snapshot is due.
    fn account(&self, appended_bytes: usize) {
        let slack_bytes = if self.log.shard.store.is_full() { 0 } else { SNAPSHOT_SLACK_BYTES };
        let bytes = self.usage().bytes + slack_bytes;
        self.log.account(appended_bytes, self.accounted_bytes.replace(bytes), bytes);
    }
}

impl Coordinator for SessionCoordinator {
    const TASK_NAME: &'static str = "mqtt-coordinator";

    type Record = Fragment;
    type Cursor = Cursor;

    fn log(&self) -> &CoordinatorLog {
        &self.log
    }

    fn decode(key: Bytes, value: Option<Bytes>) -> Option<Fragment> {
        Fragment::decode(key, value?)
    }

    fn replay(&self, fragment: Fragment) {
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
        state.is_upgraded = self.mqtt.is_upgraded();
        state.begin_step(reactor::wall_clock_ms(), self.disk_room());
        state.begin_epoch(self.log.epoch.0);
        state.backlog.limits = self.backlog_limits();
        state.finish_load();
    }

    async fn run_timers(self: &Rc<Self>) {
        let stopped = async {
            while !self.log.is_stopped() {
                self.log.changed.notified().await;
            }
        };
        let tasks = join5(
            self.run_writer(),
            self.run_ticks(),
            self.run_relays(),
            self.run_wills(),
            join(self.follow_vhosts(), self.run_advertising()),
        );
        select(pin!(stopped), Box::pin(tasks)).await;
        self.changed.notify_all();
    }

    async fn stage_snapshot_chunk(&self, cursor: &mut Cursor) -> Result<bool, ErrorCode> {
        // A large snapshot would use up the reserve that clients need to connect and to drain their backlogs.
        if self.log.shard.store.is_full() && self.usage().bytes > FULL_DISK_SNAPSHOT_BYTES_MAX {
            return Err(ErrorCode::KafkaStorageError);
        }
        let is_complete = self.step(|state| state.snapshot(cursor)).await.ok_or(ErrorCode::NotCoordinator)?;
        self.commit().await.ok_or(ErrorCode::NotCoordinator)?;
        Ok(!is_complete)
    }
}

fn empty_state(mqtt: &Mqtt, log: &CoordinatorLog) -> State {
    let ledger = Rc::clone(&log.shard.ledger);
    let mut state = State::new(
        log.partition.id.index,
        mqtt.budgets.get(),
        ledger,
        Rc::clone(&mqtt.counters),
        log.shard.image(),
    );
    state.partition_count = mqtt.partition_count();
    state
}
