//! Fair shares of a memory that clients fill: nobody takes the last of it from the others.
//!
//! What is remembered for somebody is charged to its [`Origin`]: the connection that it came by, the client of this name at this
//! address, and the address. Each of them may go on as long as it holds no more than a multiple of what is free
//! ([`SHARE_TIMES_FREE`]). So one connection ends at half of the memory, the next at half of the rest, and whoever holds little finds
//! room, whatever others do. Nobody is bounded as long as there is much room (Choudhury and Hahne, "Dynamic queue length
//! thresholds for shared-memory packet switches", 1998).
//!
//! Each of the three is known by one of 1,023 places, which a secret hash picks. Two that meet in one share what it may hold, as
//! far as their addresses hold so much; nobody can aim at that, and another connection is at another place (McKenney, "Stochastic fairness queueing", 1990). So it takes
//! 24 KiB to count, however many there are.

use std::cell::Cell;
use std::ops::RangeInclusive;

use crate::limits::{SHARE_TIMES_FREE, UNKNOWN_TIMES_FREE};

/// Connection, client, address.
const KINDS: usize = SHARE_TIMES_FREE.len();
const PLACE_BITS: usize = 10;
const PLACES: usize = 1 << PLACE_BITS;

/// Who makes the broker remember something.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin(u32);

impl Origin {
    /// None that can be told any more, as after a start, or the broker itself.
    pub const UNKNOWN: Self = Self(0);

    /// From hashes that nobody can foresee: of the connection, of the client's name at its address, of the address.
    pub fn new(hashes: [u64; KINDS]) -> Self {
        let place = |hash: u64| (hash % (PLACES as u64 - 1)) as u32 + 1;
        Self(hashes.into_iter().rev().fold(0, |places, hash| places << PLACE_BITS | place(hash)))
    }

    /// The client for which the current task works. Which of its connections that is for nobody knows.
    pub fn of_task() -> Self {
        let (address, name) = reactor::share().client();
        Self((u32::from(address) << PLACE_BITS | u32::from(name)) << PLACE_BITS)
    }

    /// For another node. There the same client is somebody else as well, so he has a share for each node.
    pub fn to_bits(self) -> u32 {
        self.0
    }

    /// See [`Self::to_bits`].
    pub fn from_bits(bits: u32) -> Self {
        Self(bits % (1 << (KINDS * PLACE_BITS)))
    }

    /// Numbers for the client's name at its address, and for the address. Two in a thousand have the same.
    pub fn client(self) -> (usize, usize) {
        (self.place(1), self.place(2))
    }

    /// Whether both are known, and are not the same client. Its connections may be others.
    pub fn is_another_client(self, other: Self) -> bool {
        self != Self::UNKNOWN && other != Self::UNKNOWN && self.client() != other.client()
    }

    /// All that have its address, in their order.
    pub fn of_same_address(self) -> RangeInclusive<Self> {
        let below = (1 << (2 * PLACE_BITS)) - 1;
        Self(self.0 & !below)..=Self(self.0 | below)
    }

    fn place(self, kind: usize) -> usize {
        (self.0 as usize >> (kind * PLACE_BITS)) % PLACES
    }

    /// Its place of each kind, counted through.
    fn places(self) -> [usize; KINDS] {
        std::array::from_fn(|kind| kind * PLACES + self.place(kind))
    }
}

/// Whose append it is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Weight {
    /// Of somebody who sends little.
    #[default]
    Light,
    /// Of somebody who sends much.
    Heavy,
    /// Of such a one who has a [`Promise`] for it.
    Promised,
}

/// Who holds how much of a memory.
#[derive(Clone, Debug)]
pub struct Shares {
    limit: usize,
    used: Cell<usize>,
    /// By kind and place.
    held: Vec<Cell<usize>>,
}

impl Shares {
    /// Nothing is held of `limit` bytes.
    pub fn new(limit: usize) -> Self {
        Self { limit, used: Cell::new(0), held: vec![Cell::new(0); KINDS * PLACES] }
    }

    /// Bytes that may be held.
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Bytes that are.
    pub fn used(&self) -> usize {
        self.used.get()
    }

    /// Bytes that the client holds, over all of its connections; of one that is unknown, what all such do.
    pub fn held_by_client(&self, origin: Origin) -> usize {
        self.held_by(origin)[1]
    }

    /// What its connection, its client and its address hold. Others may have the same places; but neither of the first two holds
    /// more than its address, as in a count-min sketch (Cormode and Muthukrishnan, 2005).
    fn held_by(&self, origin: Origin) -> [usize; KINDS] {
        let [connection, client, address] = origin.places().map(|place| self.held[place].get());
        [connection.min(address), client.min(address), address]
    }

    /// The same of its address.
    pub fn held_by_address(&self, origin: Origin) -> usize {
        self.held[origin.places()[2]].get()
    }

    /// Whether `origin` may hold so much more, when `limit` bytes are all there is. To one that is unknown only that matters.
    pub fn allow(&self, origin: Origin, bytes: usize, limit: usize) -> bool {
        let Some(free) = limit.checked_sub(self.used.get().saturating_add(bytes)) else { return false };
        let fits = |(held, times): (usize, usize)| held.saturating_add(bytes) <= free.saturating_mul(times);
        origin == Origin::UNKNOWN || self.held_by(origin).into_iter().zip(SHARE_TIMES_FREE).all(fits)
    }

    /// How much of what it may hold `origin` does, in thousandths, at most 1,000: then it gets no more.
    pub fn crowding(&self, origin: Origin) -> u64 {
        let free = self.limit.saturating_sub(self.used.get()).max(1);
        let is_unknown = origin == Origin::UNKNOWN;
        let times = if is_unknown { [UNKNOWN_TIMES_FREE; KINDS] } else { SHARE_TIMES_FREE };
        let crowding = |(held, times): (usize, usize)| held.saturating_mul(1000) / free.saturating_mul(times);
        self.held_by(origin).into_iter().zip(times).map(crowding).max().unwrap_or(0).min(1000) as u64
    }

    /// `origin` holds so much more, whatever it may.
    pub fn take(&self, origin: Origin, bytes: usize) {
        self.used.set(self.used.get() + bytes);
        for place in origin.places() {
            self.held[place].set(self.held[place].get() + bytes);
        }
    }

    /// It holds so much less.
    pub fn give_back(&self, origin: Origin, bytes: usize) {
        self.used.set(less(self.used.get(), bytes));
        for place in origin.places() {
            self.held[place].set(less(self.held[place].get(), bytes));
        }
    }
}

fn less(held: usize, bytes: usize) -> usize {
    assert!(bytes <= held, "{bytes} bytes are given back, and {held} are held");
    held - bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: usize = 1_000_000;

    /// The connection, the client and the address, each by a number.
    fn origin(connection: u64, client: u64, address: u64) -> Origin {
        Origin::new([connection, client, address])
    }

    /// Takes as much as it gets.
    fn fill(shares: &Shares, origin: Origin) -> usize {
        let mut taken = 0;
        while shares.allow(origin, 100, LIMIT) {
            shares.take(origin, 100);
            taken += 100;
        }
        taken
    }

    #[test]
    fn who_holds_nothing_finds_room_whichever_places_another_address_has_filled() {
        let shares = Shares::new(LIMIT);
        for connection in (0..60).cycle().take(LIMIT / 100) {
            let greedy = origin(connection, connection % 2, 1);
            if shares.allow(greedy, 100, LIMIT) {
                shares.take(greedy, 100);
            }
        }
        assert!(!shares.allow(origin(0, 0, 1), 1_000, LIMIT));
        assert!((0..60).all(|connection| shares.allow(origin(connection, connection, 2), 1_000, LIMIT)));
    }

    #[test]
    fn whoever_holds_little_finds_room_whatever_one_client_does() {
        let shares = Shares::new(LIMIT);
        assert_eq!(fill(&shares, origin(1, 1, 1)), LIMIT / 2);
        assert_eq!(shares.crowding(origin(1, 1, 1)), 1000);
        assert_eq!(shares.crowding(origin(2, 2, 2)), 0);
        assert_eq!(fill(&shares, origin(2, 1, 1)), LIMIT / 4, "another connection of the same client");
        // With a connection for each thing the client ends, and then the address, when it changes its name too.
        for connection in 3..1000 {
            fill(&shares, origin(connection, 1, 1));
        }
        assert!(!shares.allow(origin(1001, 1, 1), 100, LIMIT));
        assert!(shares.allow(origin(1001, 2, 1), 100, LIMIT), "another client there");
        for client in 2..1000 {
            fill(&shares, origin(client, client, 1));
        }
        assert!(!shares.allow(origin(1001, 1001, 1), 100, LIMIT));
        assert!(fill(&shares, origin(1001, 1001, 2)) > LIMIT / 200, "another address");
        assert!(shares.used() <= LIMIT);
    }

    #[test]
    fn what_is_given_back_can_be_had_again() {
        let shares = Shares::new(LIMIT);
        let one = origin(1, 1, 1);
        let taken = fill(&shares, one);
        shares.give_back(one, taken);
        assert_eq!((shares.used(), fill(&shares, one)), (0, taken));
    }

    #[test]
    fn one_that_is_unknown_may_have_all_that_is_left() {
        let shares = Shares::new(LIMIT);
        assert_eq!(fill(&shares, Origin::UNKNOWN), LIMIT);
        assert_eq!(shares.crowding(Origin::UNKNOWN), 1000);
        assert!(!shares.allow(origin(1, 1, 1), 100, LIMIT));
    }

    #[test]
    fn places_of_different_kinds_do_not_meet() {
        let all = origin(5, 6, 7).places();
        assert_eq!(all, [6, PLACES + 7, 2 * PLACES + 8]);
        assert_eq!(Origin::UNKNOWN.places(), [0, PLACES, 2 * PLACES]);
        assert_eq!(origin(5, 6, 7).client(), (7, 8));
    }

    #[test]
    fn a_client_is_the_same_over_another_connection() {
        assert!(!origin(5, 6, 7).is_another_client(origin(8, 6, 7)));
        assert!(origin(5, 6, 7).is_another_client(origin(5, 8, 7)));
        assert!(!origin(5, 6, 7).is_another_client(Origin::UNKNOWN));
        assert!(!Origin::UNKNOWN.is_another_client(origin(5, 6, 7)));
    }
}
