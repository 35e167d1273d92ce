//! One kind of memory for requests, from their first bytes until they are answered.
//!
//! A frame says with its first bytes how long it is, but it holds only what has come of it, and the next step. So whoever announces
//! much and sends nothing keeps little from others. Then frames that have begun could fill the memory together, and none could go
//! on. Therefore a step is given as a banker lends (Dijkstra, EWD 108): only if afterwards all frames that have begun could still
//! be received to their ends, one after the other, each with what those before it gave back. The one that lacks least can always
//! go on, so there is always one that can.
//!
//! Those who go on come before those who begin. These take turns by address; and frames of more than half of all, which exclude
//! one another, stand in a queue of their own.
//!
//! So whoever fills the memory and sends slowly would keep all others waiting. Therefore some of it is [apart](apart). Where none is, one
//! short frame of each address may pass those who go on, with all that it needs; what comes free meanwhile is kept for it.

mod apart;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, select};
use reactor::sync::{Notify, Semaphore};

use self::apart::{Apart, Whole};
use super::network::network;
use crate::limits;

/// A frame, or what of it is to come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Frame {
    number: u64,
    lacks: u64,
    holds: u64,
}

/// Who holds what.
#[derive(Debug, PartialEq)]
struct Ledger {
    total: u64,
    free: u64,
    /// Frames that lack something, by that and their number: what they hold.
    begun: BTreeMap<(u64, u64), u64>,
    /// The sum of that, and of what they lack.
    begun_hold: u64,
    begun_lack: u64,
}

impl Ledger {
    /// Gives a frame so many bytes more, if it may have them now.
    fn lend(&mut self, frame: &mut Frame, bytes: u64) -> bool {
        let after = Frame { lacks: frame.lacks - bytes, holds: frame.holds + bytes, ..*frame };
        if bytes > self.free || !self.is_safe(after) {
            return false;
        }
        self.forget(*frame);
        self.free -= bytes;
        *frame = after;
        if after.lacks > 0 {
            self.begun.insert((after.lacks, after.number), after.holds);
            self.begun_hold += after.holds;
            self.begun_lack += after.lacks;
        }
        true
    }

    fn take_back(&mut self, frame: Frame) {
        self.forget(frame);
        self.free += frame.holds;
    }

    fn forget(&mut self, frame: Frame) {
        if frame.lacks > 0
            && let Some(holds) = self.begun.remove(&(frame.lacks, frame.number))
        {
            self.begun_hold -= holds;
            self.begun_lack -= frame.lacks;
        }
    }

    /// Whether all could be received to their ends if this one were so. Frames that are whole are served, and give back what they
    /// hold without needing more.
    fn is_safe(&self, after: Frame) -> bool {
        let most = self.begun.last_key_value().map_or(0, |((lacks, _), _)| *lacks).max(after.lacks);
        if after.lacks == 0 || self.begun_hold + after.holds + most <= self.total {
            return true;
        }
        // From the last to be received to the first: beside each there is what those behind it hold.
        let mut behind = 0;
        let mut fits = |lacks: u64, holds: u64| {
            behind += holds;
            lacks + behind <= self.total
        };
        let mut placed = false;
        for (&(lacks, number), &holds) in
            self.begun.iter().rev().filter(|((_, number), _)| *number != after.number)
        {
            if !placed && (after.lacks, after.number) > (lacks, number) {
                placed = true;
                if !fits(after.lacks, after.holds) {
                    return false;
                }
            }
            if !fits(lacks, holds) {
                return false;
            }
        }
        placed || fits(after.lacks, after.holds)
    }
}

/// A line for each address, by [`network`], as long as somebody stands in it.
#[derive(Default)]
struct Lines(RefCell<BTreeMap<u64, Rc<Semaphore>>>);

impl Lines {
    fn place(self: &Rc<Self>, peer: SocketAddr) -> Place {
        let network = network(peer.ip());
        let turn = self.0.borrow_mut().entry(network).or_insert_with(|| Rc::new(Semaphore::new(1))).clone();
        Place { lines: self.clone(), network, turn }
    }
}

/// A place in the line of an address; who leaves as the last one takes the line along.
struct Place {
    lines: Rc<Lines>,
    network: u64,
    turn: Rc<Semaphore>,
}

impl Drop for Place {
    fn drop(&mut self) {
        // The lines have one, too.
        if Rc::strong_count(&self.turn) == 2 {
            self.lines.0.borrow_mut().remove(&self.network);
        }
    }
}

/// Those who wait to begin: one of each address stands in the queue of all.
struct Queue {
    first: Semaphore,
    changed: Notify,
    waiting: Cell<u32>,
    lines: Rc<Lines>,
}

impl Queue {
    fn new() -> Queue {
        Queue {
            first: Semaphore::new(1),
            changed: Notify::new(),
            waiting: Cell::new(0),
            lines: Rc::default(),
        }
    }

    fn enter(&self) -> Waiting<'_> {
        self.waiting.set(self.waiting.get() + 1);
        Waiting(self)
    }
}

/// One who is counted in a queue.
struct Waiting<'a>(&'a Queue);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.waiting.set(self.0.waiting.get() - 1);
    }
}

/// The memory of one kind.
pub struct Claims {
    ledger: RefCell<Ledger>,
    next: Cell<u64>,
    /// Frames that have begun and wait for their next step, by what they lack.
    going_on: RefCell<BTreeMap<(u64, u64), Rc<Notify>>>,
    /// Those who wait to begin, by whether they need more than half of all.
    beginning: [Queue; 2],
    /// What all who wait lack.
    wanted: Cell<u64>,
    apart: Rc<Apart>,
    /// Bytes of frames that have passed the others, by [`network`].
    passed: RefCell<BTreeMap<u64, u64>>,
    /// Bytes of those that would, if so much were free.
    passing: Cell<u64>,
}

impl Claims {
    /// So many bytes, and so many more apart, of which nobody holds any.
    pub fn new(total: u64, apart: u64) -> Rc<Claims> {
        let ledger = Ledger { total, free: total, begun: BTreeMap::new(), begun_hold: 0, begun_lack: 0 };
        Rc::new(Claims {
            ledger: RefCell::new(ledger),
            next: Cell::new(0),
            going_on: RefCell::default(),
            beginning: [Queue::new(), Queue::new()],
            wanted: Cell::new(0),
            apart: Apart::new(apart),
            passed: RefCell::default(),
            passing: Cell::new(0),
        })
    }

    /// All there is, without what is apart.
    pub fn total(&self) -> u64 {
        self.ledger.borrow().total
    }

    /// What of it nobody holds.
    pub fn free(&self) -> u64 {
        self.ledger.borrow().free
    }

    /// What is held, also of what is apart, and all there is.
    pub fn used_of(&self) -> (u64, u64) {
        let (total, free) = (self.total() + self.apart.total(), self.free() + self.apart.free());
        (total - free, total)
    }

    /// What those who wait lack beyond what is free.
    pub fn missing(&self) -> u64 {
        self.wanted.get().saturating_sub(self.free())
    }

    /// Whether there is room for all that was announced and has not come yet.
    pub fn has_room_for_all(&self) -> bool {
        let ledger = self.ledger.borrow();
        ledger.begun_lack <= ledger.free
    }

    /// How long a frame may stand still while others wait. Each of those that need more than half would wait as long.
    pub fn stall(&self) -> Duration {
        let exclusive = self.beginning[1].waiting.get().max(1);
        (limits::FRAME_STALL / exclusive).max(limits::FRAME_STALL_MIN)
    }

    fn queue(&self, len: u64) -> &Queue {
        &self.beginning[usize::from(len > self.total() / 2)]
    }

    /// The first bytes of a frame of `len`, if nobody has to be waited for.
    pub fn try_begin(self: &Rc<Self>, len: u64, first: u64) -> Option<Claim> {
        if self.queue(len).waiting.get() > 0 { None } else { self.lend_first(self.frame(len), first) }
    }

    /// The same when there is room. `look` is called again and again until then.
    pub async fn begin(self: &Rc<Self>, len: u64, first: u64, peer: SocketAddr, look: impl Fn()) -> Claim {
        assert!(len <= self.total(), "it would wait for ever");
        let _wanted = Wanted::new(&self.wanted, len);
        let frame = self.frame(len);
        let in_turn = pin!(self.begin_in_turn(frame, first, peer, look));
        match select(in_turn, pin!(self.apart.lend(frame.number, len, peer))).await {
            Either::Left((claim, _)) => claim,
            Either::Right((whole, _)) => self.claim(Frame { lacks: 0, ..frame }, Some(whole)),
        }
    }

    async fn begin_in_turn(
        self: &Rc<Self>,
        frame: Frame,
        first: u64,
        peer: SocketAddr,
        look: impl Fn(),
    ) -> Claim {
        let queue = self.queue(frame.lacks);
        let _waiting = queue.enter();
        let place = queue.lines.place(peer);
        let _turn = place.turn.acquire(1).await;
        // Other addresses wait for it from here on.
        let _awaited = reactor::awaited();
        let in_order = pin!(self.begin_first(queue, frame, first, look));
        select(in_order, pin!(self.pass(frame, place.network))).await.factor_first().0
    }

    /// All that a frame lacks, before those who go on. Not at once: these have their chance in between.
    async fn pass(self: &Rc<Self>, mut frame: Frame, network: u64) -> Claim {
        let (len, most) = (frame.lacks, self.total() / limits::FRAMES_PASSING_ONE_IN);
        if self.apart.total() > 0 || len > most / 2 {
            return std::future::pending().await;
        }
        let mut kept = None;
        loop {
            reactor::sleep(limits::FRAME_STALL_LOOK).await;
            drop(kept);
            let (mut passed, mut ledger) = (self.passed.borrow_mut(), self.ledger.borrow_mut());
            // It would never have all that it needs.
            let needs_all =
                |key: &(u64, u64)| key.0 + ledger.begun.get(key).unwrap_or(&0) + most > ledger.total;
            let is_open = !self.going_on.borrow().keys().next().is_some_and(needs_all);
            let has_place = !passed.contains_key(&network) && passed.values().sum::<u64>() + len <= most;
            if is_open && has_place && ledger.lend(&mut frame, len) {
                passed.insert(network, len);
                return Claim { of: self.clone(), frame, whole: None, passed_for: Some(network) };
            }
            kept = (is_open && has_place).then(|| Wanted::new(&self.passing, len));
        }
    }

    /// Not of what is kept for those who pass, as long as whole frames will give back enough for both.
    fn lend(&self, frame: &mut Frame, bytes: u64) -> bool {
        let mut ledger = self.ledger.borrow_mut();
        let both = bytes + self.passing.get().min(ledger.total / limits::FRAMES_PASSING_ONE_IN);
        (both <= ledger.free || both > ledger.total - ledger.begun_hold) && ledger.lend(frame, bytes)
    }

    async fn begin_first(self: &Rc<Self>, queue: &Queue, frame: Frame, first: u64, look: impl Fn()) -> Claim {
        let _first = queue.first.acquire(1).await;
        loop {
            if let Some(claim) = self.lend_first(frame, first) {
                return claim;
            }
            look();
            // Whether something has changed or not it looks again.
            let _ = reactor::timeout(limits::FRAME_STALL_LOOK, queue.changed.notified()).await;
        }
    }

    fn lend_first(self: &Rc<Self>, mut frame: Frame, first: u64) -> Option<Claim> {
        let lent = self.going_on.borrow().is_empty() && self.lend(&mut frame, first);
        lent.then(|| self.claim(frame, None))
    }

    fn frame(&self, len: u64) -> Frame {
        Frame { number: self.next.replace(self.next.get() + 1), lacks: len, holds: 0 }
    }

    fn claim(self: &Rc<Self>, frame: Frame, whole: Option<Whole>) -> Claim {
        Claim { of: self.clone(), frame, whole, passed_for: None }
    }

    /// Who waits looks again: of those who go on the one that lacks least, for if it cannot none can.
    fn changed(&self) {
        if let Some((_, first)) = self.going_on.borrow().first_key_value() {
            return first.notify_one();
        }
        for queue in self.beginning.iter().filter(|queue| queue.waiting.get() > 0) {
            queue.changed.notify_one();
        }
    }
}

/// What one frame holds, until it is dropped.
pub struct Claim {
    of: Rc<Claims>,
    frame: Frame,
    /// What it holds beside that.
    whole: Option<Whole>,
    /// The address for which it has passed others.
    passed_for: Option<u64>,
}

impl Claim {
    /// Whether others wait for this memory.
    pub fn is_wanted(&self) -> bool {
        self.of.wanted.get() > 0
    }

    /// Bytes that may have come of it.
    pub fn holds(&self) -> u64 {
        self.frame.holds + self.whole.as_ref().map_or(0, Whole::bytes)
    }

    /// Bytes of it that are not charged yet.
    pub fn lacks(&self) -> u64 {
        self.frame.lacks
    }

    /// So many bytes more, if nobody has to be waited for.
    pub fn try_go_on(&mut self, bytes: u64) -> bool {
        let lent = self.is_first() && self.of.lend(&mut self.frame, bytes);
        if lent {
            self.of.changed();
        }
        lent
    }

    fn key(&self) -> (u64, u64) {
        (self.frame.lacks, self.frame.number)
    }

    /// Whether nobody who waits to go on lacks less.
    fn is_first(&self) -> bool {
        self.of.going_on.borrow().first_key_value().is_none_or(|(first, _)| self.key() <= *first)
    }

    /// The same when there is room. `look` is called again and again until then.
    pub async fn go_on(&mut self, bytes: u64, peer: SocketAddr, look: impl Fn()) {
        let of = self.of.clone();
        let _wanted = Wanted::new(&of.wanted, self.frame.lacks);
        let whole = pin!(of.apart.lend(self.frame.number, self.frame.lacks, peer));
        let Either::Right((whole, _)) = select(pin!(self.go_on_in_turn(bytes, look)), whole).await else {
            return;
        };
        self.whole = Some(whole);
        of.ledger.borrow_mut().forget(self.frame);
        self.frame.lacks = 0;
        of.changed();
    }

    async fn go_on_in_turn(&mut self, bytes: u64, look: impl Fn()) {
        let of = self.of.clone();
        let (changed, key) = (Rc::new(Notify::new()), self.key());
        of.going_on.borrow_mut().insert(key, changed.clone());
        let _going = Going { of: &of, key };
        while !self.try_go_on(bytes) {
            if self.is_first() {
                look();
                let _ = reactor::timeout(limits::FRAME_STALL_LOOK, changed.notified()).await;
            } else {
                changed.notified().await;
            }
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.of.ledger.borrow_mut().take_back(self.frame);
        if let Some(network) = self.passed_for {
            self.of.passed.borrow_mut().remove(&network);
        }
        self.of.changed();
    }
}

/// One who waits to go on.
struct Going<'a> {
    of: &'a Claims,
    key: (u64, u64),
}

impl Drop for Going<'_> {
    fn drop(&mut self) {
        self.of.going_on.borrow_mut().remove(&self.key);
        self.of.changed();
    }
}

/// What one who waits lacks.
struct Wanted<'a>(&'a Cell<u64>, u64);

impl<'a> Wanted<'a> {
    fn new(of: &'a Cell<u64>, bytes: u64) -> Self {
        of.set(of.get() + bytes);
        Wanted(of, bytes)
    }
}

impl Drop for Wanted<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - self.1);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use reactor::Priority;

    use super::*;

    const TOTAL: u64 = 1_000;

    fn from(host: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], 9))
    }

    /// What is left is received in order, and each gives back what it held.
    fn assert_all_can_end(ledger: &Ledger) {
        let mut free = ledger.total - ledger.begun_hold;
        for ((lacks, _), holds) in &ledger.begun {
            assert!(*lacks <= free, "{ledger:?}");
            free += holds;
        }
    }

    #[test]
    fn a_short_frame_of_each_address_passes_long_ones_that_wait_to_go_on() {
        let test = || async {
            let claims = Claims::new(TOTAL, 0);
            let _slow = claims.try_begin(450, 400).unwrap();
            let _next = claims.try_begin(450, 400).unwrap();
            let mut last = claims.try_begin(450, 100).unwrap();
            let mut waits = pin!(last.go_on(100, from(1), || {}));
            assert!(waits.as_mut().now_or_never().is_none() && claims.try_begin(20, 5).is_none());
            let begin =
                |host| reactor::timeout(4 * limits::FRAME_STALL_LOOK, claims.begin(20, 5, from(host), || {}));
            let first = begin(2).await.unwrap();
            assert_eq!(first.lacks(), 0);
            assert!(begin(2).await.is_err() && begin(3).await.is_ok());
            drop(first);
            assert!(begin(2).await.is_ok());
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn what_comes_free_is_kept_for_a_frame_that_would_pass() {
        let test = || async {
            let claims = Claims::new(TOTAL, 0);
            let mut long = claims.try_begin(450, 10).unwrap();
            let mut served: Vec<_> = std::iter::from_fn(|| claims.try_begin(10, 10)).collect();
            let mut short = pin!(claims.begin(20, 20, from(2), || {}));
            assert!(reactor::timeout(2 * limits::FRAME_STALL_LOOK, &mut short).await.is_err());
            assert_eq!(
                [(); 3].map(|()| served.pop().map(drop).is_some() && long.try_go_on(10)),
                [false, false, true]
            );
            drop(short.await);
            assert!(long.try_go_on(20));
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn frames_that_have_begun_can_always_end_one_after_the_other() {
        let mut dice = 1_u64;
        let mut roll = |sides: u64| {
            dice = dice.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (dice >> 33) % sides
        };
        let claims = Claims::new(TOTAL, 0);
        let mut frames: Vec<Claim> = Vec::new();
        let (mut whole, mut refused) = (0, 0);
        for _ in 0..100_000 {
            if roll(4) == 0 {
                let most = [10, 100, TOTAL][roll(3) as usize];
                let len = 1 + roll(most);
                frames.extend(claims.try_begin(len, len.min(1 + roll(20))));
            }
            if frames.is_empty() {
                continue;
            }
            let at = roll(frames.len() as u64) as usize;
            let lacks = frames[at].frame.lacks;
            if lacks == 0 {
                whole += 1;
                drop(frames.swap_remove(at));
            } else if !frames[at].try_go_on(lacks.min(1 + roll(50))) {
                refused += 1;
            }
            assert_all_can_end(&claims.ledger.borrow());
        }
        assert!(whole > 1_000 && refused > 1_000, "{whole} whole, {refused} refused");
        drop(frames);
        assert_eq!(*claims.ledger.borrow(), *Claims::new(TOTAL, 0).ledger.borrow());
    }

    #[test]
    fn one_address_does_not_wait_for_all_that_another_has_asked_for() {
        let test = move || async move {
            let claims = Claims::new(TOTAL, 0);
            let first = claims.try_begin(TOTAL, 10);
            let served = Rc::new(RefCell::new(Vec::new()));
            let mut tasks = Vec::new();
            for (number, host) in (0..).zip([1, 1, 1, 2]) {
                // The second half of such an address is the client's to choose.
                let peer = SocketAddr::from(([0x2001, 0xdb8, 0, host, 0, 0, 0, number], 9));
                let (claims, served) = (claims.clone(), served.clone());
                tasks.push(reactor::spawn(Priority::Latency, "client", async move {
                    let _claim = claims.begin(TOTAL, 10, peer, || {}).await;
                    served.borrow_mut().push(host);
                }));
            }
            reactor::yield_now().await;
            drop(first);
            for task in tasks {
                task.await;
            }
            assert_eq!(*served.borrow(), [1, 2, 1, 1]);
            assert!(claims.beginning.iter().all(|queue| queue.lines.0.borrow().is_empty()));
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn of_those_who_wait_the_one_that_lacks_least_goes_on_and_nobody_begins_before() {
        let test = move || async move {
            let claims = Claims::new(TOTAL, 0);
            let order = Rc::new(RefCell::new(Vec::new()));
            let served = claims.try_begin(500, 500);
            let mut tasks = Vec::new();
            for (name, lacks) in [("more", 150), ("less", 100)] {
                let mut claim = claims.try_begin(240 + lacks, 240).unwrap();
                let order = order.clone();
                tasks.push(reactor::spawn(Priority::Latency, name, async move {
                    claim.go_on(lacks, from(1), || {}).await;
                    order.borrow_mut().push(name);
                }));
            }
            reactor::yield_now().await;
            assert!(claims.try_begin(1, 1).is_none());
            drop(served);
            for task in tasks {
                task.await;
            }
            assert_eq!(*order.borrow(), ["less", "more"]);
            assert!(claims.try_begin(1, 1).is_some());
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn whoever_fills_the_memory_and_sends_slowly_keeps_no_other_address_waiting() {
        let test = || async {
            let claims = Claims::new(TOTAL, 200);
            let fill = |lacks: u64| claims.try_begin(240 + lacks, 240).unwrap();
            let mut slow = [fill(100), fill(100), fill(100)];
            let other = claims.try_begin(230, 200);
            let [first, others @ ..] = &mut slow;
            // What is left is what the next one needs to end, and its client takes his time.
            assert!(first.try_go_on(50) && claims.free() == 30);
            let mut others = others.each_mut().map(|claim| Box::pin(claim.go_on(100, from(1), || {})));
            assert!(others[0].as_mut().now_or_never().is_some(), "lent all that it lacks");
            assert!(others[1].as_mut().now_or_never().is_none(), "one of each address at a time");
            let begin = |host| claims.begin(60, 10, from(host), || {}).now_or_never();
            assert!(begin(1).is_none());
            let begun = begin(2).unwrap();
            assert_eq!((begun.holds(), begun.lacks()), (60, 0), "it needs nothing more");
            assert!(begin(2).is_none());
            assert_eq!(claims.used_of(), (970 + 160, TOTAL + 200));
            drop(others);
            drop((slow, other, begun));
            assert_eq!(*claims.ledger.borrow(), *Claims::new(TOTAL, 0).ledger.borrow());
            assert_eq!(claims.used_of(), (0, TOTAL + 200));
        };
        reactor::Builder::new("test").run(test).unwrap();
    }

    #[test]
    fn who_announces_all_there_is_keeps_only_others_who_do_from_beginning() {
        let claims = Claims::new(TOTAL, 0);
        let silent = claims.try_begin(TOTAL, 10).unwrap();
        assert!(claims.try_begin(TOTAL, 10).is_none(), "both could not end");
        let mut others: Vec<Claim> = std::iter::from_fn(|| claims.try_begin(400, 10)).take(20).collect();
        assert_eq!(others.len(), 20);
        assert!(others[0].try_go_on(390), "it can be received to its end");
        drop((silent, others));
        assert!(claims.try_begin(TOTAL, 10).is_some());
    }
}
