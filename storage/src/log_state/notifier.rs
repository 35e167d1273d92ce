//! Notifies the watchers of logs that have grown: once per log and commit, and in steps if there are very
//! many.
//!
//! Ten thousand fetches may be waiting on one log. The first step runs immediately, and normally covers all
//! watchers. A separate task notifies the rest in further steps, round-robin across logs, so that the next
//! commit and other work on the shard are not delayed.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use super::LogCell;
use super::watch::Watcher;
use crate::limits::{WATCHERS_PER_STEP, WATCHERS_PRUNED_PER_ADD};

/// Delivers the growth notifications of a shard's logs.
#[derive(Default)]
pub(crate) struct Notifier {
    /// The logs that have watchers still to be notified.
    logs: RefCell<VecDeque<Rc<LogCell>>>,
    /// Whether the notifying task is running.
    is_running: Cell<bool>,
}

impl Notifier {
    /// Notifies the watchers of logs that have grown or were deleted.
    pub(crate) fn notify_logs<'a>(self: &Rc<Self>, grown: impl Iterator<Item = &'a Rc<LogCell>>) {
        self.logs
            .borrow_mut()
            .extend(grown.filter(|cell| cell.with_watchers(Watchers::mark_pending)).cloned());
        if self.notify_step() && !self.is_running.replace(true) {
            let notifier = Rc::clone(self);
            let task = async move {
                while notifier.notify_step() {
                    reactor::yield_now().await;
                }
                notifier.is_running.set(false);
            };
            // The task serves all logs, so do not charge it to the client that happened to trigger it.
            let group = reactor::SchedulingGroup::SYSTEM;
            reactor::spawn_in_group(group, reactor::Priority::Latency, "watchers", task).detach();
        }
    }

    /// Performs one step of notifications. Returns whether more are pending.
    fn notify_step(&self) -> bool {
        let mut remaining = WATCHERS_PER_STEP;
        while remaining > 0 {
            let Some(cell) = self.logs.borrow_mut().pop_front() else { return false };
            remaining = cell.with_watchers(|watchers| watchers.notify(remaining));
            if cell.with_watchers(|watchers| watchers.pending > 0) {
                self.logs.borrow_mut().push_back(cell);
            }
        }
        !self.logs.borrow().is_empty()
    }
}

/// Removes the dropped watches of one log, in steps.
pub(crate) async fn prune_watchers(cell: &LogCell) {
    let mut remaining = cell.with_watchers(|watchers| watchers.count());
    loop {
        cell.with_watchers(|watchers| watchers.prune(WATCHERS_PER_STEP));
        reactor::yield_if_needed().await;
        remaining = remaining.saturating_sub(WATCHERS_PER_STEP);
        if remaining == 0 {
            return;
        }
    }
}

/// The watchers of one log.
#[derive(Default)]
pub(crate) struct Watchers {
    queue: VecDeque<Watcher>,
    /// The number of watchers at the front of the queue that are still to be notified.
    pending: usize,
}

impl Watchers {
    /// Adds a watcher. Each call also checks two existing watchers for removal, as notification does, so
    /// stale watchers never greatly outnumber live ones.
    pub(crate) fn add(&mut self, watcher: Watcher) {
        if self.pending == 0 {
            for _ in 0..WATCHERS_PRUNED_PER_ADD {
                let first = self.queue.pop_front();
                self.queue.extend(first.filter(Watcher::is_live));
            }
        }
        self.queue.push_back(watcher);
    }

    pub(crate) fn count(&self) -> usize {
        self.queue.len()
    }

    /// Checks up to `max` watchers and removes the stale ones. Does nothing while notifications are pending,
    /// since those remove them too.
    pub(crate) fn prune(&mut self, max: usize) {
        if self.pending > 0 {
            return;
        }
        for _ in 0..max.min(self.queue.len()) {
            let first = self.queue.pop_front();
            self.queue.extend(first.filter(Watcher::is_live));
        }
        if self.queue.capacity() > 4 * self.queue.len() {
            self.queue.shrink_to(2 * self.queue.len());
        }
    }

    /// Marks all watchers as pending. Returns whether the log has to be added to the notifier's queue.
    fn mark_pending(&mut self) -> bool {
        std::mem::replace(&mut self.pending, self.queue.len()) == 0 && self.pending > 0
    }

    /// Notifies up to `max` pending watchers. Returns the unused part of `max`.
    fn notify(&mut self, max: usize) -> usize {
        let notified = max.min(self.pending);
        for _ in 0..notified {
            let first = self.queue.pop_front();
            self.queue.extend(first.filter(Watcher::notify));
        }
        self.pending -= notified;
        max - notified
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;
    use crate::log_state::LogCore;
    use crate::log_state::tail::LogPosition;
    use crate::log_state::watch::Watch;
    use crate::types::{LogId, Offset, SegmentId};

    /// A task that always uses its whole time slice, and counts how often it is polled.
    async fn always_busy(polls: Rc<Cell<usize>>) {
        loop {
            polls.set(polls.get() + 1);
            while !reactor::should_yield() {}
            reactor::yield_now().await;
        }
    }

    fn log(id: u64) -> Rc<LogCell> {
        let core = LogCore::new("log", Rc::default(), Rc::default(), Rc::default());
        LogCell::new(LogId(id), core)
    }

    fn watch(log: &LogCell) -> Watch {
        let watch = Watch::new(1);
        log.watch(watch.watcher(0));
        watch
    }

    fn was_notified(watch: &Watch) -> bool {
        pin!(watch.grown()).poll(&mut Context::from_waker(Waker::noop())) != Poll::Pending
    }

    #[test]
    fn watchers_are_notified_once_per_commit() {
        let log = log(1);
        let watch = watch(&log);
        for _ in 0..500 {
            log.flush_to(Offset::ZERO, LogPosition { segment: SegmentId::new(0, 0), position: 0 });
        }
        assert!(log.take_grown() && !log.take_grown() && !was_notified(&watch));
        Rc::<Notifier>::default().notify_logs([&log].into_iter());
        assert!(was_notified(&watch) && !was_notified(&watch));
    }

    #[test]
    fn many_watchers_are_notified_in_steps_without_starving_other_logs() {
        let run = || async {
            let (notifier, popular, other) = (Rc::<Notifier>::default(), log(1), log(2));
            let mut watches: Vec<Watch> = (0..10 * WATCHERS_PER_STEP).map(|_| watch(&popular)).collect();
            let one = watch(&other);
            notifier.notify_logs([&popular].into_iter());
            assert_eq!(watches.iter().filter(|watch| was_notified(watch)).count(), WATCHERS_PER_STEP);
            notifier.notify_logs([&other].into_iter());
            assert!(!was_notified(&one), "one step of the popular log comes first");
            reactor::yield_now().await;
            reactor::yield_now().await;
            assert!(was_notified(&one));
            assert!(!was_notified(&watches[watches.len() - 1]));
            // Further growth does not restart from the front, so the last watchers are not starved.
            for _ in 0..10 {
                notifier.notify_logs([&popular].into_iter());
            }
            assert!(was_notified(&watches[watches.len() - 1]));
            watches.truncate(1);
            notifier.notify_logs([&popular].into_iter());
            while notifier.is_running.get() {
                reactor::yield_now().await;
            }
            assert_eq!(
                popular.with_watchers(|watchers| watchers.queue.len()),
                1,
                "dropped watches must be removed"
            );
        };
        reactor::Builder::new("test").run(run).unwrap();
    }

    #[test]
    fn notifications_are_not_delayed_by_the_producers_other_tasks() {
        const BUSY: usize = 100;
        let run = || async {
            let (notifier, popular) = (Rc::<Notifier>::default(), log(1));
            let watches: Vec<Watch> = (0..5 * WATCHERS_PER_STEP).map(|_| watch(&popular)).collect();
            let (client, polls) = (reactor::SchedulingGroup::for_client(1, 1), Rc::new(Cell::new(0)));
            let by_client = Rc::clone(&notifier);
            let grows = async move { by_client.notify_logs([&popular].into_iter()) };
            reactor::spawn_in_group(client, reactor::Priority::Latency, "notify", grows).await;
            for _ in 0..BUSY {
                let busy = always_busy(Rc::clone(&polls));
                reactor::spawn_in_group(client, reactor::Priority::Latency, "busy", busy).detach();
            }
            while notifier.is_running.get() {
                reactor::yield_now().await;
            }
            assert!(was_notified(&watches[watches.len() - 1]));
            polls.get()
        };
        let polls = reactor::Builder::new("test").run(run).unwrap();
        assert!(polls < BUSY, "{polls} polls of the client's other tasks");
    }

    #[test]
    fn stale_watchers_do_not_accumulate_on_idle_log() {
        let log = log(1);
        let live: Vec<Watch> = (0..10).map(|_| watch(&log)).collect();
        for _ in 0..1000 {
            drop(watch(&log));
        }
        assert!(log.with_watchers(|watchers| watchers.queue.len()) <= 3 * live.len());
    }

    #[test]
    fn prune_keeps_only_live_watchers() {
        let log = log(1);
        let mut all: Vec<Watch> = (0..1000).map(|_| watch(&log)).collect();
        all.truncate(10);
        log.with_watchers(|watchers| watchers.prune(1000));
        log.with_watchers(|watchers| {
            assert_eq!(watchers.count(), all.len());
            assert!(watchers.queue.capacity() < 100);
        });
    }
}
