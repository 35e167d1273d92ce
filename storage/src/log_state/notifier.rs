//! Telling of growth: once a commit for each log, however many of its batches that had, and in steps where very many watch.
//!
//! Whoever waits for records watches the logs, and nothing keeps ten thousand clients from waiting for one of them. So some are told
//! at once, which is everybody but in such a crowd, and a task tells the others, a few in a row: the next commit, and everybody
//! else on the shard, does not wait for that. Logs take turns.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use super::LogCell;
use super::watch::Watcher;
use crate::limits::{ENDED_LOOKED_FOR, WATCHERS_NOTIFIED_A_TURN};

/// See the module.
#[derive(Default)]
pub(crate) struct Notifier {
    /// Logs that have grown and have watchers who were not told of it.
    logs: RefCell<VecDeque<Rc<LogCell>>>,
    /// There is a task that tells them.
    goes_on: Cell<bool>,
}

impl Notifier {
    /// These have grown, or are gone.
    pub(crate) fn grew<'a>(self: &Rc<Self>, grown: impl Iterator<Item = &'a Rc<LogCell>>) {
        self.logs.borrow_mut().extend(grown.filter(|cell| cell.with_watchers(Watchers::grew)).cloned());
        if self.notify_some() && !self.goes_on.replace(true) {
            let notifier = Rc::clone(self);
            let others = async move {
                while notifier.notify_some() {
                    reactor::yield_now().await;
                }
                notifier.goes_on.set(false);
            };
            // For all logs, whoever it is that makes one grow now.
            let share = reactor::Share::OWN;
            reactor::spawn_for(share, reactor::Priority::Latency, "watchers", others).detach();
        }
    }

    /// Says whether there are more.
    fn notify_some(&self) -> bool {
        let mut left = WATCHERS_NOTIFIED_A_TURN;
        while left > 0 {
            let Some(cell) = self.logs.borrow_mut().pop_front() else { return false };
            left = cell.with_watchers(|watchers| watchers.notify(left));
            if cell.with_watchers(|watchers| watchers.untold > 0) {
                self.logs.borrow_mut().push_back(cell);
            }
        }
        !self.logs.borrow().is_empty()
    }
}

/// Forgets the ended watches of one log, in steps.
pub(crate) async fn forget_ended(cell: &LogCell) {
    let mut left = cell.with_watchers(|watchers| watchers.count());
    loop {
        cell.with_watchers(|watchers| watchers.forget_ended(WATCHERS_NOTIFIED_A_TURN));
        reactor::give_way().await;
        left = left.saturating_sub(WATCHERS_NOTIFIED_A_TURN);
        if left == 0 {
            return;
        }
    }
}

/// Who watches a log.
#[derive(Default)]
pub(crate) struct Watchers {
    all: VecDeque<Watcher>,
    /// So many of them, the first ones, were not told that it has grown.
    untold: usize,
}

impl Watchers {
    /// Those that have ended are forgotten when they are told, or here, two for each that comes: so they are never many more than the others.
    pub(crate) fn add(&mut self, watcher: Watcher) {
        if self.untold == 0 {
            for _ in 0..ENDED_LOOKED_FOR {
                let first = self.all.pop_front();
                self.all.extend(first.filter(Watcher::is_wanted));
            }
        }
        self.all.push_back(watcher);
    }

    pub(crate) fn count(&self) -> usize {
        self.all.len()
    }

    /// Looks at so many, and forgets those of them that have ended. While some are yet to be told, that is done there.
    pub(crate) fn forget_ended(&mut self, most: usize) {
        if self.untold > 0 {
            return;
        }
        for _ in 0..most.min(self.all.len()) {
            let first = self.all.pop_front();
            self.all.extend(first.filter(Watcher::is_wanted));
        }
        if self.all.capacity() > 4 * self.all.len() {
            self.all.shrink_to(2 * self.all.len());
        }
    }

    /// All are to be told; answers whether none was to be told before.
    fn grew(&mut self) -> bool {
        std::mem::replace(&mut self.untold, self.all.len()) == 0 && self.untold > 0
    }

    /// Tells so many at most; answers how many more it might have told.
    fn notify(&mut self, most: usize) -> usize {
        let notified = most.min(self.untold);
        for _ in 0..notified {
            let first = self.all.pop_front();
            self.all.extend(first.filter(Watcher::notify));
        }
        self.untold -= notified;
        most - notified
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;
    use crate::fair_turns::tests::always_busy;
    use crate::log_state::LogCore;
    use crate::log_state::tail::Place;
    use crate::log_state::watch::Watch;
    use crate::types::{LogId, Offset, SegmentId};

    fn log(id: u64) -> Rc<LogCell> {
        let core = LogCore::new("log", Rc::default(), Rc::default(), Rc::default());
        LogCell::new(LogId(id), core)
    }

    fn watch(log: &LogCell) -> Watch {
        let watch = Watch::new(1);
        log.watch(watch.watcher(0));
        watch
    }

    fn was_told(watch: &Watch) -> bool {
        pin!(watch.grown()).poll(&mut Context::from_waker(Waker::noop())) != Poll::Pending
    }

    #[test]
    fn the_batches_of_a_commit_tell_nobody_before_all_are_flushed() {
        let log = log(1);
        let watch = watch(&log);
        for _ in 0..500 {
            log.flush_to(Offset::ZERO, Place { segment: SegmentId::new(0, 0), position: 0 });
        }
        assert!(log.has_grown() && !log.has_grown() && !was_told(&watch));
        Rc::<Notifier>::default().grew([&log].into_iter());
        assert!(was_told(&watch) && !was_told(&watch));
    }

    #[test]
    fn a_crowd_of_watchers_is_told_in_steps_and_keeps_no_other_log_waiting() {
        let run = || async {
            let (notifier, crowded, other) = (Rc::<Notifier>::default(), log(1), log(2));
            let mut crowd: Vec<Watch> = (0..10 * WATCHERS_NOTIFIED_A_TURN).map(|_| watch(&crowded)).collect();
            let one = watch(&other);
            notifier.grew([&crowded].into_iter());
            assert_eq!(crowd.iter().filter(|watch| was_told(watch)).count(), WATCHERS_NOTIFIED_A_TURN);
            notifier.grew([&other].into_iter());
            assert!(!was_told(&one), "a step of the crowd is before it");
            reactor::yield_now().await;
            reactor::yield_now().await;
            assert!(was_told(&one));
            assert!(!was_told(&crowd[crowd.len() - 1]));
            // Growing meanwhile begins nothing anew: the last ones are never passed over.
            for _ in 0..10 {
                notifier.grew([&crowded].into_iter());
            }
            assert!(was_told(&crowd[crowd.len() - 1]));
            crowd.truncate(1);
            notifier.grew([&crowded].into_iter());
            while notifier.goes_on.get() {
                reactor::yield_now().await;
            }
            assert_eq!(
                crowded.with_watchers(|watchers| watchers.all.len()),
                1,
                "those who left are forgotten"
            );
        };
        reactor::Builder::new("test").run(run).unwrap();
    }

    #[test]
    fn nobody_waits_for_the_client_who_made_a_crowded_log_grow() {
        const BUSY: usize = 100;
        let run = || async {
            let (notifier, crowded) = (Rc::<Notifier>::default(), log(1));
            let crowd: Vec<Watch> = (0..5 * WATCHERS_NOTIFIED_A_TURN).map(|_| watch(&crowded)).collect();
            let (client, polls) = (reactor::Share::of_client(1, 1), Rc::new(Cell::new(0)));
            let by_client = Rc::clone(&notifier);
            let grows = async move { by_client.grew([&crowded].into_iter()) };
            reactor::spawn_for(client, reactor::Priority::Latency, "grows", grows).await;
            for _ in 0..BUSY {
                let busy = always_busy(Rc::clone(&polls));
                reactor::spawn_for(client, reactor::Priority::Latency, "busy", busy).detach();
            }
            while notifier.goes_on.get() {
                reactor::yield_now().await;
            }
            assert!(was_told(&crowd[crowd.len() - 1]));
            polls.get()
        };
        let polls = reactor::Builder::new("test").run(run).unwrap();
        assert!(polls < BUSY, "{polls} polls of the client's other tasks");
    }

    #[test]
    fn watches_that_have_ended_do_not_gather_at_a_log_that_does_not_grow() {
        let log = log(1);
        let lasting: Vec<Watch> = (0..10).map(|_| watch(&log)).collect();
        for _ in 0..1000 {
            drop(watch(&log));
        }
        assert!(log.with_watchers(|watchers| watchers.all.len()) <= 3 * lasting.len());
    }

    #[test]
    fn when_a_crowd_has_gone_only_the_others_are_kept() {
        let log = log(1);
        let mut all: Vec<Watch> = (0..1000).map(|_| watch(&log)).collect();
        all.truncate(10);
        log.with_watchers(|watchers| watchers.forget_ended(1000));
        log.with_watchers(|watchers| {
            assert_eq!(watchers.count(), all.len());
            assert!(watchers.all.capacity() < 100);
        });
    }
}
