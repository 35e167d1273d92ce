//! Turns to make answers that tell of very much: of all there is, or of everything that a long request names.
//!
//! What such an answer is made of is many times as large as the answer, so one is made at a time. Clients take turns as everywhere
//! ([`FairTurns`]), by the time that their answers took. Those that tell of less have a turn of their own: a client that asks for a
//! hundred things never waits for one that asks for a million.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use storage::Origin;
use storage::fair_line::Keeps;

use crate::limits;
use storage::fair_turns::{FairTurn, FairTurns};

/// See the module.
pub struct AnswerTurns {
    middle: Rc<FairTurns>,
    long: Rc<FairTurns>,
    /// Addresses that have a [`Beyond`].
    beyond: RefCell<BTreeSet<usize>>,
}

/// Lets an answer wait for its turn that is charged to nothing, for it is too large or its client has too many.
pub struct Beyond<'a> {
    turns: &'a AnswerTurns,
    address: usize,
}

impl Drop for Beyond<'_> {
    fn drop(&mut self) {
        self.turns.beyond.borrow_mut().remove(&self.address);
    }
}

impl Default for AnswerTurns {
    fn default() -> AnswerTurns {
        AnswerTurns { middle: FairTurns::new(1), long: FairTurns::new(1), beyond: RefCell::default() }
    }
}

impl AnswerTurns {
    /// Each address has one.
    pub fn beyond(&self, origin: Origin) -> Option<Beyond<'_>> {
        let address = origin.client().1;
        self.beyond.borrow_mut().insert(address).then(|| Beyond { turns: self, address })
    }

    /// Waits for the turn to tell a client of about so many things.
    pub async fn take(&self, origin: Origin, things: usize, keeps: Keeps) -> FairTurn {
        let turns = if things > limits::ANSWER_THINGS_MIDDLE { &self.long } else { &self.middle };
        // About a microsecond each.
        turns.take_keeping(origin, Duration::from_micros(things as u64), keeps).await
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    fn client(number: u64) -> Origin {
        Origin::new([number, number, 1])
    }

    #[test]
    fn one_answer_of_each_address_may_wait_beyond_all_budgets() {
        let turns = AnswerTurns::default();
        let first = turns.beyond(client(1));
        assert!(first.is_some() && turns.beyond(client(2)).is_none());
        assert!(turns.beyond(Origin::new([1, 1, 2])).is_some());
        drop(first);
        assert!(turns.beyond(client(2)).is_some());
    }

    #[test]
    fn clients_take_turns_and_who_asks_for_less_waits_for_no_long_answer() {
        let (turns, many) = (AnswerTurns::default(), limits::ANSWER_THINGS_MIDDLE + 1);
        let first = turns.take(client(1), many, Keeps(0)).now_or_never().unwrap();
        let mut heavy: Vec<_> = (0..5).map(|_| Box::pin(turns.take(client(1), many, Keeps(0)))).collect();
        assert!(heavy.iter_mut().all(|one| one.as_mut().now_or_never().is_none()));
        let mut other = pin!(turns.take(client(2), many, Keeps(0)));
        assert!(other.as_mut().now_or_never().is_none());
        assert!(turns.take(client(1), 100, Keeps(0)).now_or_never().is_some(), "a hundred things");
        drop(first);
        assert!(heavy.iter_mut().all(|one| one.as_mut().now_or_never().is_none()));
        assert!(other.now_or_never().is_some(), "before the other five of the first");
        assert_eq!(heavy.iter_mut().filter_map(|one| one.as_mut().now_or_never()).count(), 5);
    }
}
