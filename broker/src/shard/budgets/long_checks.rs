//! Long checks of produced batches: one goes on at a time, and those who wait for their turn hold only so much memory.
//!
//! Few bytes may unpack to very many, and a request may bring hundreds of such batches. While it waits its frame stays charged,
//! and who only sends small batches needs the same memory. So a request waits for long only while those that do hold no more
//! than half of it, of which nobody gets the last ([`Shares`]), and never for longer than its client waits for an answer. Then what is
//! left of it is refused, to be sent again. So is the rest of one that has been checked for long, when others wait for what it holds.
//!
//! What a check has unpacked is in no request's memory. So one that takes more than a step needs [`Room`]: a place among a few, or
//! the turn. Who waits for room has nothing unpacked, and begins anew when there is some. Clients take turns, by what their checks
//! took of late ([`FairTurns`]): few batches do not wait for all of somebody who sends very many.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use reactor::Instant;
use storage::{Origin, Shares};

use crate::limits;
use storage::fair_turns::{FairTurn, FairTurns};

/// The turn of a shard's long checks, and places to wait for it.
pub struct LongChecks {
    turn: Rc<FairTurns>,
    /// Places for checks that take more than a step and are not long.
    unpacking: Rc<FairTurns>,
    /// Bytes by which batches may have grown that are not staged yet: of those that need no turn, and of those that do.
    grown: [Rc<FairTurns>; 2],
    /// Frame bytes that wait for long: of small frames, of middle ones, of large ones.
    waiting: [Shares; 3],
}

/// Frame bytes that may wait for long, until this is dropped.
struct Waiting<'a> {
    all: &'a Shares,
    origin: Origin,
    bytes: usize,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.all.give_back(self.origin, self.bytes);
    }
}

/// The long checks of one request.
pub struct RequestChecks<'a> {
    all: &'a LongChecks,
    frame_bytes: usize,
    arrived: Instant,
    origin: Origin,
    gave_up: Cell<bool>,
    /// On batches with a codec, and of that in waiting for room.
    spent: Cell<Duration>,
    waited: Cell<Duration>,
}

/// How much work on the records of one batch may unpack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// What one step does, in which nobody else runs.
    Step,
    /// Less than what takes long.
    Place,
    /// Whatever there is.
    Turn,
}

/// Room for such work, until it is dropped.
pub struct Room {
    /// For what.
    pub suffices_for: Need,
    turn: Option<FairTurn>,
}

impl Room {
    /// For one step, which needs none.
    pub const STEP: Room = Room { suffices_for: Need::Step, turn: None };

    /// Whether it was had for so long, and others wait: they would else do so for as long as a batch can take.
    pub fn is_over(&self, after: Duration) -> bool {
        self.turn.as_ref().is_some_and(|turn| turn.is_over(after))
    }
}

/// The request has waited for too long: nothing more of it is checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Crowded;

impl LongChecks {
    /// Nobody waits. `request_bytes` is the memory for produce requests: for small ones, middle ones and large ones. The
    /// `turn` is [the store's](storage::Store::long_unpacking).
    pub fn new(turn: Rc<FairTurns>, request_bytes: [u64; 3]) -> LongChecks {
        LongChecks {
            turn,
            unpacking: FairTurns::new(limits::UNPACKED_AT_ONCE_MAX),
            grown: [limits::GROWN_SHORT_BYTES_MAX, limits::GROWN_BYTES_MAX].map(FairTurns::new),
            waiting: request_bytes.map(|bytes| Shares::new(bytes as usize / 2)),
        }
    }

    /// Those of a client's request with a frame of so many bytes.
    pub fn of(&self, origin: Origin, frame_bytes: usize, arrived: Instant) -> RequestChecks<'_> {
        let (gave_up, spent, waited) = Default::default();
        RequestChecks { all: self, frame_bytes, arrived, origin, gave_up, spent, waited }
    }

    /// A place to wait for long, if there is one for this client.
    fn place(&self, origin: Origin, frame_bytes: usize) -> Option<Waiting<'_>> {
        let above = [limits::FRAME_SMALL_BYTES, limits::FRAME_LARGE_BYTES];
        let all = &self.waiting[above.iter().filter(|bytes| frame_bytes > **bytes).count()];
        let bytes = frame_bytes.min(all.limit());
        if all.used() > 0 && !all.allow(origin, bytes, all.limit()) {
            return None;
        }
        all.take(origin, bytes);
        Some(Waiting { all, origin, bytes })
    }
}

impl RequestChecks<'_> {
    /// Whether batches of the request are still checked.
    pub fn go_on(&self) -> Result<(), Crowded> {
        if self.gave_up.get() { Err(Crowded) } else { Ok(()) }
    }

    /// A batch has been worked on since then; one without a codec is not timed.
    pub fn spend(&self, since: Option<Instant>) {
        if let Some(since) = since {
            self.spent.set(self.spent.get() + since.elapsed());
        }
    }

    /// Checks no more if that has taken long, and others wait for memory that the request holds.
    pub fn give_way(&self, others_wait: impl FnOnce() -> bool) {
        if self.spent.get() > self.waited.get() + limits::CHECK_TURN_MAX && others_wait() {
            self.gave_up.set(true);
        }
    }

    /// Whether it may give up its turn and wait for another: without a place for that it would be refused.
    pub fn may_wait(&self) -> bool {
        self.all.place(self.origin, self.frame_bytes).is_some()
    }

    /// Room, if there is some now.
    pub fn room_now(&self, need: Need) -> Option<Room> {
        let Some(turns) = self.turns(need) else { return Some(Room::STEP) };
        turns.take_now(self.origin).map(|turn| Room { suffices_for: need, turn: Some(turn) })
    }

    /// Waits for room. The caller has none, and nothing unpacked.
    pub async fn room(&self, need: Need) -> Result<Room, Crowded> {
        if let Some(room) = self.room_now(need) {
            return Ok(room);
        }
        let Some(turns) = self.turns(need) else { return Ok(Room::STEP) };
        let turn = self.wait(need, turns.take(self.origin)).await?;
        Ok(Room { suffices_for: need, turn: Some(turn) })
    }

    /// For as long as there is patience.
    async fn wait(&self, need: Need, turn: impl Future<Output = FairTurn>) -> Result<FairTurn, Crowded> {
        let place = self.all.place(self.origin, self.frame_bytes);
        let patience = match place {
            Some(_) => limits::CHECK_AWAITED_MAX,
            // Few honest batches become a hundred times as large, and small requests of everybody need this memory.
            None if need == Need::Turn && self.frame_bytes <= limits::FRAME_SMALL_BYTES => Duration::ZERO,
            None => limits::CHECK_AWAITED_CROWDED,
        };
        let begun = reactor::now();
        let patience = patience.saturating_sub(begun.since(self.arrived));
        if !patience.is_zero()
            && let Ok(turn) = reactor::timeout(patience, turn).await
        {
            self.waited.set(self.waited.get() + begun.elapsed());
            return Ok(turn);
        }
        self.gave_up.set(true);
        Err(Crowded)
    }

    fn turns(&self, need: Need) -> Option<&Rc<FairTurns>> {
        match need {
            Need::Step => None,
            Need::Place => Some(&self.all.unpacking),
            Need::Turn => Some(&self.all.turn),
        }
    }

    /// Room for a batch to grow by so many bytes, if there is some now.
    pub fn room_to_grow_now(&self, bytes: usize, need: Need) -> Option<FairTurn> {
        self.all.grown[usize::from(need == Need::Turn)].take_many_now(self.origin, bytes)
    }

    /// Waits for it. Who has it waits for his turn to compress and for the disk, and the caller has none.
    pub async fn room_to_grow(&self, bytes: usize, need: Need) -> Result<FairTurn, Crowded> {
        self.wait(Need::Place, self.all.grown[usize::from(need == Need::Turn)].take_many(self.origin, bytes))
            .await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    /// A connection of a client at an address, each by a number.
    fn origin(connection: u64, client: u64, address: u64) -> Origin {
        Origin::new([connection, client, address])
    }

    #[test]
    fn who_has_waited_for_too_long_is_checked_no_more() {
        let checks = LongChecks::new(FairTurns::new(1), [1 << 20; 3]);
        let of = || checks.of(Origin::UNKNOWN, 100, Instant::from_ns(0));
        let (first, second) = (of(), of());
        let turn = first.room(Need::Turn).now_or_never().unwrap().ok();
        assert!(turn.is_some() && second.room(Need::Turn).now_or_never().unwrap().is_err());
        assert_eq!((first.go_on(), second.go_on()), (Ok(()), Err(Crowded)));
        drop(turn);
        assert!(of().room(Need::Turn).now_or_never().unwrap().is_ok());
    }

    #[test]
    fn who_has_been_checked_for_long_gives_way_to_those_who_wait_for_its_memory() {
        let checks = LongChecks::new(FairTurns::new(1), [1 << 20; 3]);
        let request = checks.of(Origin::UNKNOWN, 100, reactor::now());
        request.give_way(|| true);
        request.spend(Some(Instant::from_ns(0)));
        request.give_way(|| false);
        assert_eq!(request.go_on(), Ok(()));
        request.give_way(|| true);
        assert_eq!(request.go_on(), Err(Crowded));
    }

    #[test]
    fn few_have_much_unpacked_and_one_has_very_much() {
        let checks = LongChecks::new(FairTurns::new(1), [1 << 20; 3]);
        let request = checks.of(Origin::UNKNOWN, 100, Instant::from_ns(0));
        let places: Vec<_> =
            (0..limits::UNPACKED_AT_ONCE_MAX).map(|_| request.room_now(Need::Place).unwrap()).collect();
        assert!(request.room_now(Need::Place).is_none() && request.room_now(Need::Step).is_some());
        let turn = request.room_now(Need::Turn);
        assert!(turn.is_some() && request.room_now(Need::Turn).is_none());
        drop(places);
        assert!(request.room_now(Need::Place).is_some());
    }

    #[test]
    fn few_batches_do_not_wait_for_all_of_a_client_with_very_many() {
        let run = || async {
            let checks = LongChecks::new(FairTurns::new(1), [4 << 20; 3]);
            let of =
                |connection, address| checks.of(origin(connection, address, address), 12_000, reactor::now());
            let heavy: Vec<_> = (0..600).map(|connection| of(connection, 1)).collect();
            let held = heavy[0].room_now(Need::Turn).unwrap();
            let mut waiting: Vec<_> =
                heavy[1..].iter().map(|request| Box::pin(request.room(Need::Turn))).collect();
            let refused = waiting.iter_mut().filter_map(|one| one.as_mut().now_or_never()).count();
            assert!(
                (waiting.len() - refused) * 12_000 <= 2 << 20,
                "half of the memory: {refused} are refused"
            );
            let light = of(1000, 2);
            let mut light = Box::pin(light.room(Need::Turn));
            assert!(light.as_mut().now_or_never().is_none(), "there is a place for it");
            drop(held);
            assert!(light.as_mut().now_or_never().is_some_and(|room| room.is_ok()), "it is next");
        };
        reactor::Builder::new("test").run(run).unwrap();
    }

    #[test]
    fn batches_that_grow_do_not_wait_for_all_of_a_client_whose_batches_do() {
        let run = || async {
            let checks = LongChecks::new(FairTurns::new(1), [4 << 20; 3]);
            let of = |address| checks.of(origin(address, address, address), 100, reactor::now());
            let (bombs, light) = (of(1), of(2));
            let held = bombs.room_to_grow_now(limits::GROWN_BYTES_MAX, Need::Turn).unwrap();
            let mut waiting: Vec<_> =
                (0..50).map(|_| Box::pin(bombs.room_to_grow(limits::GROWN_BYTES_MAX, Need::Turn))).collect();
            assert!(waiting.iter_mut().all(|one| one.as_mut().now_or_never().is_none()));
            assert!(light.room_to_grow_now(100, Need::Place).is_some(), "a short one waits for none of them");
            let mut light = Box::pin(light.room_to_grow(100, Need::Turn));
            assert!(light.as_mut().now_or_never().is_none());
            drop(held);
            assert!(light.now_or_never().is_some_and(|room| room.is_ok()), "it is next");
            let late = checks.of(Origin::UNKNOWN, 100, Instant::from_ns(0));
            let _held = waiting.swap_remove(0).await.ok();
            assert_eq!(
                late.room_to_grow(100, Need::Turn).await.err(),
                Some(Crowded),
                "its client has given up"
            );
        };
        reactor::Builder::new("test").run(run).unwrap();
    }

    #[test]
    fn those_who_wait_for_long_hold_half_of_the_memory() {
        let checks = LongChecks::new(FairTurns::new(1), [1000; 3]);
        let place = |connection, bytes| checks.place(origin(connection, connection, connection), bytes);
        let places = (place(1, 250), place(2, 120));
        assert!(
            places.0.is_some() && places.1.is_some() && place(2, 100).is_none() && place(3, 60).is_some()
        );
        drop(places);
        assert!(place(1, 900).is_some(), "one that is larger has all of it");
    }
}
