//! A few turns for what takes long, or room for what is large, given to clients in the order of a [`FairLine`]: what each had of late
//! counts by its time, and by how much of the whole it was.
//!
//! Who has a turn keeps others waiting, so he is not kept waiting by all that his own client has to do ([`Awaited`]). That is so for
//! turns, which are few, and not for room: there may be as many who have some as there are requests.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use reactor::sync::Notify;
use reactor::{Awaited, Instant};

use crate::fair_line::{FairLine, Keeps, Place};
use crate::shares::Origin;

/// See the module.
pub struct FairTurns {
    line: RefCell<FairLine<Rc<Waiter>>>,
    total: usize,
    free: Cell<usize>,
    /// Without those who have left, who may still be in the line.
    waiting: Cell<usize>,
}

/// One who waits, or has waited.
struct Waiter {
    count: usize,
    /// Set when it is its turn, until it has seen that.
    called: Cell<Option<Place>>,
    wake: Notify,
    state: Cell<Waits>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Waits {
    InLine,
    /// It was its turn.
    NoMore,
    HasLeft,
}

/// A turn, given back when dropped.
#[must_use = "dropping a turn gives it back"]
pub struct FairTurn {
    turns: Rc<FairTurns>,
    place: Place,
    count: usize,
    since: Instant,
    /// Others wait for the task that has it.
    _awaited: Option<Awaited>,
}

impl FairTurns {
    /// So many at a time, or room for so many bytes.
    pub fn new(count: usize) -> Rc<FairTurns> {
        Rc::new(FairTurns {
            line: RefCell::default(),
            total: count,
            free: Cell::new(count),
            waiting: Cell::new(0),
        })
    }

    /// How many there are.
    pub fn total(&self) -> usize {
        self.total
    }

    /// How many nobody has.
    pub fn free(&self) -> usize {
        self.free.get()
    }

    /// A turn, if one is free: then nobody waits.
    pub fn take_now(self: &Rc<Self>, origin: Origin) -> Option<FairTurn> {
        self.take_free(origin, 1, Some(reactor::awaited()))
    }

    /// Waits for one.
    pub async fn take(self: &Rc<Self>, origin: Origin) -> FairTurn {
        self.take_for(origin, Duration::ZERO).await
    }

    /// Waits for one that will take about so long. Who needs little does not wait for all at his address who need much.
    pub async fn take_for(self: &Rc<Self>, origin: Origin, needs: Duration) -> FairTurn {
        self.take_keeping(origin, needs, Keeps::default()).await
    }

    /// The same for one who keeps from others meanwhile what they may wait for.
    pub async fn take_keeping(self: &Rc<Self>, origin: Origin, needs: Duration, keeps: Keeps) -> FairTurn {
        self.wait(origin, (1, needs, keeps), Some(reactor::awaited())).await
    }

    /// Waits for another one, after having had some for so long together: nobody knows how much he needs yet, but it is no less.
    pub async fn take_again(self: &Rc<Self>, origin: Origin, had: Duration) -> FairTurn {
        self.take_for(origin, had).await
    }

    /// So many at once, or all that there are if that is less; if they are free, and nobody waits.
    pub fn take_many_now(self: &Rc<Self>, origin: Origin, count: usize) -> Option<FairTurn> {
        self.take_free(origin, count.min(self.total), None)
    }

    fn take_free(
        self: &Rc<Self>,
        origin: Origin,
        count: usize,
        awaited: Option<Awaited>,
    ) -> Option<FairTurn> {
        if self.free.get() < count || self.waiting.get() > 0 {
            return None;
        }
        let place = self.line.borrow_mut().pass(origin);
        self.free.set(self.free.get() - count);
        Some(self.turn(place, count, awaited))
    }

    /// Waits for them. Nobody who wants less comes before one whose turn it is.
    pub async fn take_many(self: &Rc<Self>, origin: Origin, count: usize) -> FairTurn {
        self.take_many_keeping(origin, count, Keeps::default()).await
    }

    /// The same for one who keeps from others meanwhile what they may wait for.
    pub async fn take_many_keeping(self: &Rc<Self>, origin: Origin, count: usize, keeps: Keeps) -> FairTurn {
        self.wait(origin, (count.min(self.total), Duration::ZERO, keeps), None).await
    }

    /// The same where each takes so much that they are few: he is [`Awaited`].
    pub async fn take_many_awaited(self: &Rc<Self>, origin: Origin, count: usize) -> FairTurn {
        self.wait(origin, (count.min(self.total), Duration::ZERO, Keeps::default()), Some(reactor::awaited()))
            .await
    }

    async fn wait(
        self: &Rc<Self>,
        origin: Origin,
        (count, needs, keeps): (usize, Duration, Keeps),
        awaited: Option<Awaited>,
    ) -> FairTurn {
        let (called, wake, state) = (Cell::new(None), Notify::new(), Cell::new(Waits::InLine));
        let waiter = Rc::new(Waiter { count, called, wake, state });
        self.line.borrow_mut().add_keeping(origin, needs.as_micros() as u64, keeps, Rc::clone(&waiter));
        self.waiting.set(self.waiting.get() + 1);
        let waiting = Waiting { turns: self, waiter };
        self.call_next();
        loop {
            if let Some(place) = waiting.waiter.called.take() {
                return self.turn(place, count, awaited);
            }
            waiting.waiter.wake.notified().await;
        }
    }

    fn turn(self: &Rc<Self>, place: Place, count: usize, awaited: Option<Awaited>) -> FairTurn {
        FairTurn { turns: Rc::clone(self), place, count, since: reactor::now(), _awaited: awaited }
    }

    fn call_next(&self) {
        while let Some((place, next)) = self.next_that_fits() {
            if next.state.replace(Waits::NoMore) == Waits::InLine {
                self.waiting.set(self.waiting.get() - 1);
                self.free.set(self.free.get() - next.count);
                next.called.set(Some(place));
                next.wake.notify_all();
            }
        }
    }

    /// Also one who has left.
    fn next_that_fits(&self) -> Option<(Place, Rc<Waiter>)> {
        let mut line = self.line.borrow_mut();
        let next = line.first()?;
        let fits = next.state.get() == Waits::HasLeft || next.count <= self.free.get();
        if fits { line.take_next() } else { None }
    }

    fn give_back(&self, count: usize) {
        self.free.set(self.free.get() + count);
        self.call_next();
    }
}

impl FairTurn {
    /// Whether it has lasted for so long, and others wait.
    pub fn is_over(&self, after: Duration) -> bool {
        self.turns.waiting.get() > 0 && self.lasts() >= after
    }

    /// Since when.
    pub fn lasts(&self) -> Duration {
        self.since.elapsed()
    }
}

impl Drop for FairTurn {
    fn drop(&mut self) {
        let took_us = self.lasts().as_micros() * self.count as u128 / self.turns.total.max(1) as u128;
        // Never nothing: else who asks again and again would always be first.
        self.turns.line.borrow_mut().count_work(&mut self.place, took_us.max(1) as u64);
        self.turns.give_back(self.count);
    }
}

/// A place among those who wait, left when dropped.
struct Waiting<'a> {
    turns: &'a FairTurns,
    waiter: Rc<Waiter>,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if self.waiter.state.replace(Waits::HasLeft) == Waits::InLine {
            self.turns.waiting.set(self.turns.waiting.get() - 1);
            // It may have stood before others who want less.
            self.turns.call_next();
        }
        if self.waiter.called.take().is_some() {
            self.turns.give_back(self.waiter.count);
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;
    use reactor::Priority;

    use super::*;

    fn client(number: u64) -> Origin {
        Origin::new([number, number, 1])
    }

    #[test]
    fn clients_take_turns_however_many_wait_for_each() {
        let turns = FairTurns::new(2);
        let held = [turns.take_now(client(1)).unwrap(), turns.take_now(client(1)).unwrap()];
        assert!(turns.take_now(client(2)).is_none());
        let mut many: Vec<_> = (0..5).map(|_| Box::pin(turns.take(client(1)))).collect();
        assert!(many.iter_mut().all(|one| one.as_mut().now_or_never().is_none()));
        let mut other = pin!(turns.take(client(2)));
        assert!(other.as_mut().now_or_never().is_none());
        let [first, second] = held;
        assert!(first.is_over(Duration::ZERO));
        drop(first);
        assert!(many.iter_mut().all(|one| one.as_mut().now_or_never().is_none()));
        assert!(other.now_or_never().is_some(), "before the other five of the first");
        drop(second);
        assert_eq!(many.iter_mut().filter_map(|one| one.as_mut().now_or_never()).count(), 5);
        assert!(!turns.take_now(client(3)).unwrap().is_over(Duration::ZERO), "nobody waits");
    }

    /// A client's task that always has something to do, for as long as it may; counts its polls.
    pub(crate) async fn always_busy(polls: Rc<Cell<usize>>) {
        loop {
            polls.set(polls.get() + 1);
            while !reactor::should_yield() {}
            reactor::yield_now().await;
        }
    }

    #[test]
    fn nobody_waits_for_all_that_the_client_has_to_do_who_has_the_turn() {
        const BUSY: usize = 100;
        const STEPS: usize = 5;
        let run = || async {
            let (turns, polls) = (FairTurns::new(1), Rc::new(Cell::new(0)));
            let [busy, other] = [1, 2].map(|address| reactor::Share::of_client(address, 1));
            let held = turns.take_now(Origin::UNKNOWN);
            for _ in 0..BUSY {
                let task = always_busy(Rc::clone(&polls));
                reactor::spawn_for(busy, Priority::Latency, "busy", task).detach();
            }
            let theirs = Rc::clone(&turns);
            let works = async move {
                let _turn = theirs.take(Origin::UNKNOWN).await;
                for _ in 0..STEPS {
                    reactor::yield_now().await;
                }
            };
            reactor::spawn_for(busy, Priority::Latency, "works", works).detach();
            while turns.waiting.get() == 0 {
                reactor::yield_now().await;
            }
            let before = polls.get();
            let waits = async move { drop(turns.take(Origin::UNKNOWN).await) };
            let waits = reactor::spawn_for(other, Priority::Latency, "waits", waits);
            drop(held);
            waits.await;
            polls.get() - before
        };
        let polls = reactor::Builder::new("test").run(run).unwrap();
        assert!(polls < BUSY, "{polls} for {STEPS} steps");
    }

    #[test]
    fn who_leaves_keeps_nobody_waiting() {
        let turns = FairTurns::new(1);
        let first = turns.take_now(client(1)).unwrap();
        let mut called = Box::pin(turns.take(client(2)));
        let mut gone = Box::pin(turns.take(client(3)));
        let mut last = pin!(turns.take(client(4)));
        assert!(
            called.as_mut().now_or_never().is_none()
                && gone.as_mut().now_or_never().is_none()
                && last.as_mut().now_or_never().is_none()
        );
        drop(gone);
        assert!(first.is_over(Duration::ZERO));
        drop(first);
        drop(called);
        let last = last.now_or_never().unwrap();
        assert!(turns.take(client(5)).now_or_never().is_none());
        assert!(!last.is_over(Duration::ZERO), "the only one who waited has left");
    }

    #[test]
    fn one_who_wants_much_is_not_passed_over() {
        let room = FairTurns::new(100);
        let held = room.take_many_now(client(1), 60);
        let mut much = Box::pin(room.take_many(client(2), 1_000));
        assert!(much.as_mut().now_or_never().is_none());
        assert!(room.take_many_now(client(3), 1).is_none(), "it would come before him");
        let mut little = Box::pin(room.take_many(client(3), 1));
        assert!(little.as_mut().now_or_never().is_none());
        drop(held);
        let all = much.now_or_never().unwrap();
        assert!(room.free() == 0 && little.as_mut().now_or_never().is_none());
        drop(all);
        assert!(little.now_or_never().is_some());
    }

    #[test]
    fn of_one_client_those_go_first_who_had_little() {
        let turns = FairTurns::new(1);
        let held = turns.take_now(client(1));
        let mut long = Box::pin(turns.take_again(client(2), Duration::from_secs(1)));
        let mut short = pin!(turns.take_again(client(2), Duration::from_millis(1)));
        assert!(long.as_mut().now_or_never().is_none() && short.as_mut().now_or_never().is_none());
        drop(held);
        assert!(long.as_mut().now_or_never().is_none() && short.now_or_never().is_some());
    }

    #[test]
    fn who_leaves_the_head_of_the_line_lets_those_pass_who_want_less() {
        let room = FairTurns::new(100);
        let _held = room.take_many_now(client(1), 60);
        let (mut much, mut little) =
            (Box::pin(room.take_many(client(2), 50)), pin!(room.take_many(client(3), 1)));
        assert!(much.as_mut().now_or_never().is_none() && little.as_mut().now_or_never().is_none());
        drop(much);
        assert!(little.now_or_never().is_some());
    }
}
