//! Connects the queues of one partition to the tasks of their owner, which write their state and run their
//! timers.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use reactor::Instant;
use reactor::sync::Notify;
use wire::kafka::ErrorCode;

/// How long a change that nobody waits for, such as an acquisition, may stay unwritten.
const LAZY_WRITE_DELAY: Duration = Duration::from_millis(100);
/// The interval of the ticks for background work. A longer one causes bursts that delay messages.
const TICK_MS: i64 = 25;

/// The progress of an owner's writes, which are numbered from 1. One write is in flight at a time, and it
/// contains all changes up to its start.
#[derive(Default)]
pub(super) struct Journal {
    started: Cell<u64>,
    committed: Cell<u64>,
    has_changes: Cell<bool>,
    is_urgent: Cell<bool>,
    is_closed: Cell<bool>,
    wake_writer: Notify,
    /// Notified when a write commits or the journal closes.
    progress: Notify,
    /// The monotonic time at which the maintenance task runs next.
    maintenance_at_ms: Cell<i64>,
    wake_maintenance: Notify,
}

/// A change that is applied in memory but may not be committed yet.
#[must_use = "a change may be confirmed only after it is committed"]
pub struct Commit {
    journal: Rc<Journal>,
    write: u64,
}

impl Commit {
    /// Waits until the change is committed. This takes as long as the share coordinator is unavailable.
    ///
    /// # Errors
    /// Fails with `NOT_LEADER_OR_FOLLOWER` if the queue has lost its owner. The change may or may not survive.
    pub async fn wait(self) -> Result<(), ErrorCode> {
        while self.journal.committed.get() < self.write {
            self.journal.check_open()?;
            self.journal.progress.notified().await;
        }
        Ok(())
    }
}

impl Journal {
    /// Requests a write of all changes so far, to start as soon as possible.
    pub(super) fn commit(self: &Rc<Self>) -> Commit {
        self.has_changes.set(true);
        if !self.is_urgent.replace(true) {
            self.wake_writer.notify_all();
        }
        Commit { journal: Rc::clone(self), write: self.started.get() + 1 }
    }

    /// Like [`Self::commit`], but causes no further write if nothing has changed since the last one started.
    pub(super) fn commit_changes(self: &Rc<Self>) -> Commit {
        if self.has_changes.get() {
            return self.commit();
        }
        Commit { journal: Rc::clone(self), write: self.started.get() }
    }

    /// Returns the last commit that has been requested. This causes no write.
    pub(super) fn requested_commit(self: &Rc<Self>) -> Commit {
        Commit { journal: Rc::clone(self), write: self.started.get() + u64::from(self.is_urgent.get()) }
    }

    /// Returns a commit that has already happened.
    pub(super) fn last_commit(self: &Rc<Self>) -> Commit {
        Commit { journal: Rc::clone(self), write: self.committed.get() }
    }

    /// Requests a write that may be delayed.
    pub(super) fn mark_changed(&self) {
        if !self.has_changes.replace(true) {
            self.wake_writer.notify_all();
        }
    }

    /// Waits until a write is due. The caller must encode it before it yields.
    pub(super) async fn start_write(&self) {
        while !self.has_changes.get() {
            self.wake_writer.notified().await;
        }
        if !self.is_urgent.get() {
            let _ = reactor::timeout(coalesced(LAZY_WRITE_DELAY), self.wake_writer.notified()).await;
        }
        self.has_changes.set(false);
        self.is_urgent.set(false);
        self.started.set(self.started.get() + 1);
    }

    /// Reports that the write in flight is committed.
    pub(super) fn finish_write(&self) {
        self.committed.set(self.started.get());
        self.progress.notify_all();
    }

    /// Makes the maintenance task run at `at_ms` at the latest.
    pub(super) fn schedule_maintenance(&self, at_ms: i64) {
        if at_ms < self.maintenance_at_ms.get() {
            self.maintenance_at_ms.set(at_ms);
            self.wake_maintenance.notify_all();
        }
    }

    /// Waits until `at_ms`, which is `i64::MAX` for never, an earlier time that is scheduled meanwhile, or the closing of
    /// the journal.
    pub(super) async fn wait_for_maintenance(&self, at_ms: i64) {
        self.maintenance_at_ms.set(at_ms);
        while self.maintenance_at_ms.get() > now_ms() && !self.is_closed.get() {
            if self.maintenance_at_ms.get() == i64::MAX {
                self.wake_maintenance.notified().await;
                continue;
            }
            let due = Instant::from_ns(self.maintenance_at_ms.get() as u64 * 1_000_000);
            let _ = reactor::timeout(due.since(reactor::now()), self.wake_maintenance.notified()).await;
        }
    }

    pub(super) fn close(&self) {
        self.is_closed.set(true);
        self.progress.notify_all();
        self.wake_maintenance.notify_all();
    }

    pub(super) fn check_open(&self) -> Result<(), ErrorCode> {
        if self.is_closed.get() { Err(ErrorCode::NotLeaderOrFollower) } else { Ok(()) }
    }
}

/// Shortens a delay by up to 25 ms, so that it ends on a tick that all shards of the node share. The background
/// work of many queues then shares its wake-ups and commits.
pub fn coalesced(delay: Duration) -> Duration {
    let tick_ns = TICK_MS as u64 * 1_000_000;
    delay.saturating_sub(Duration::from_nanos((reactor::now() + delay).as_ns() % tick_ns))
}

/// Returns the last tick within `delay_ms` from now, as a monotonic time in milliseconds. See [`coalesced`].
pub(super) fn tick_within_ms(delay_ms: i64) -> i64 {
    let at_ms = now_ms() + delay_ms;
    at_ms - at_ms % TICK_MS
}

/// Returns the monotonic time in milliseconds.
pub(super) fn now_ms() -> i64 {
    (reactor::now().as_ns() / 1_000_000) as i64
}
