//! Requests that wait for the control thread, and which of them is next.
//!
//! A request is decided an element at a time (a topic, a resource), and what that costs is counted as *work*. The thread does
//! [`TURN_WORK_MAX`](super::limits::TURN_WORK_MAX) of it in a turn, makes it durable and rests; what is left of a request goes
//! on in a later turn.
//!
//! Who is next is decided by a [`FairLine`]: clients take turns, by the work that was done for each, and of the requests of one
//! client those that ask for little go first.

use std::collections::HashMap;
use std::hash::Hash;

use storage::Origin;

use crate::control::command::{Outcomes, Refusal};
use crate::control::controller::Working;
use crate::control::limits::{ELEMENT_WORK, ELEMENTS_BEGUN_A_UNIT};
use storage::fair_line::FairLine;

/// One request, with the place for its answer.
pub(super) trait Job: Send {
    /// Decides the next element, if there is one; whether there are more.
    fn step(&mut self, working: &mut Working) -> bool;
    /// What was decided since the last call is durable now, or refused.
    fn settle(&mut self, durable: &Result<(), Refusal>);
    /// Gives the answer.
    fn answer(self: Box<Self>);
}

/// The requests that are not decided to their end.
#[derive(Default)]
pub(super) struct Jobs {
    waiting: FairLine<Box<dyn Job>>,
}

impl Jobs {
    /// Takes a request of a client, whose first turn costs about `work`. When it is its turn, `begin` gives the elements;
    /// `decide` is called for each in order, and `answer` with all outcomes.
    pub(super) fn add<E, T>(
        &mut self,
        (origin, work): (Origin, u64),
        begin: impl FnOnce() -> E + Send + 'static,
        decide: impl FnMut(&mut Working, E::Item) -> Result<T, Refusal> + Send + 'static,
        answer: impl FnOnce(Outcomes<T>) + Send + 'static,
    ) where
        E: ExactSizeIterator + Send + 'static,
        T: Send + 'static,
    {
        let job = Each {
            begin: Some(begin),
            elements: None,
            decide,
            renews_topics: false,
            outcomes: Vec::new(),
            settled: 0,
            answer,
        };
        self.waiting.add(origin, work, Box::new(job));
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Decides one element of the request that is next. Gives it back when that was its last.
    pub(super) fn step(&mut self, working: &mut Working) -> Option<Box<dyn Job>> {
        let (mut place, mut job) = self.waiting.take_next()?;
        let before = working.work;
        let has_more = job.step(working);
        self.waiting.count_work(&mut place, working.work - before);
        if !has_more {
            return Some(job);
        }
        self.waiting.put_back(place, job);
        None
    }

    /// Tells all that still wait what became of what was decided.
    pub(super) fn settle(&mut self, durable: &Result<(), Refusal>) {
        self.waiting.iter_mut().for_each(|job| job.settle(durable));
    }
}

/// A request whose elements are decided one by one.
struct Each<B, E, T, D, A> {
    /// Until its first turn: going over very many elements takes its time.
    begin: Option<B>,
    elements: Option<E>,
    decide: D,
    /// Topics are yet to follow what it has decided last.
    renews_topics: bool,
    outcomes: Outcomes<T>,
    /// Of how many it is known whether they are durable.
    settled: usize,
    answer: A,
}

impl<B, E, T, D, A> Job for Each<B, E, T, D, A>
where
    B: FnOnce() -> E + Send,
    E: ExactSizeIterator + Send,
    T: Send,
    D: FnMut(&mut Working, E::Item) -> Result<T, Refusal> + Send,
    A: FnOnce(Outcomes<T>) + Send,
{
    fn step(&mut self, working: &mut Working) -> bool {
        working.work += ELEMENT_WORK;
        if let Some(begin) = self.begin.take() {
            let elements = begin();
            working.work += (elements.len() / ELEMENTS_BEGUN_A_UNIT) as u64;
            self.elements = Some(elements);
        }
        let Some(elements) = &mut self.elements else { return false };
        if self.renews_topics {
            self.renews_topics = working.renew_some_topics();
        } else if let Some(element) = elements.next() {
            self.outcomes.push((self.decide)(working, element));
            self.renews_topics = std::mem::take(&mut working.owes_topics);
        }
        self.renews_topics || elements.len() > 0
    }

    fn settle(&mut self, durable: &Result<(), Refusal>) {
        if let Err(refusal) = durable {
            let untrue = self.outcomes[self.settled..].iter_mut().filter(|outcome| outcome.is_ok());
            untrue.for_each(|outcome| *outcome = Err(refusal.clone()));
        }
        self.settled = self.outcomes.len();
    }

    fn answer(self: Box<Self>) {
        let Self { answer, outcomes, settled, .. } = *self;
        assert!(settled == outcomes.len(), "an answer before its records are committed");
        answer(outcomes);
    }
}

/// For each key whether it comes more than once. Two passes: a request may hold as many as its frame has room for.
pub(super) fn repeated<K: Hash + Eq>(keys: impl Iterator<Item = K> + Clone) -> Vec<bool> {
    let mut counts: HashMap<K, u32> = HashMap::new();
    keys.clone().for_each(|key| *counts.entry(key).or_default() += 1);
    keys.map(|key| counts.get(&key).is_some_and(|count| *count > 1)).collect()
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn who_asks_for_little_goes_before_those_who_ask_for_much_and_these_go_on() {
        thread_local!(static ORDER: RefCell<Vec<&'static str>> = const { RefCell::new(Vec::new()) });
        let mut jobs = Jobs::default();
        let add = |jobs: &mut Jobs, name: &'static str, work: u64, elements: Vec<u64>| {
            let decide = |working: &mut Working, work: u64| {
                working.work += work;
                Ok(())
            };
            jobs.add(
                (Origin::UNKNOWN, work),
                move || elements.into_iter(),
                decide,
                move |_| {
                    ORDER.with_borrow_mut(|order| order.push(name));
                },
            );
        };
        let mut working = Working::empty();
        for _ in 0..100 {
            add(&mut jobs, "much", 1_000, vec![1_000]);
        }
        add(&mut jobs, "long", 0, vec![100; 100]);
        let mut steps = 0_usize;
        while !jobs.is_empty() {
            if steps.is_multiple_of(10) && steps < 1_000 {
                add(&mut jobs, "little", 0, vec![1]);
            }
            if let Some(mut job) = jobs.step(&mut working) {
                job.settle(&Ok(()));
                job.answer();
            }
            steps += 1;
        }
        let order = ORDER.take();
        let at = |name| order.iter().position(|each| *each == name).unwrap();
        assert_eq!(order.len(), 100 + 1 + steps.min(1_000).div_ceil(10));
        assert!(at("little") < 3, "{order:?}");
        assert!(at("much") < order.iter().rposition(|each| *each == "little").unwrap(), "{order:?}");
    }

    #[test]
    fn what_was_not_durable_is_refused_and_what_was_before_is_not() {
        let (told, outcomes) = std::sync::mpsc::channel();
        let mut jobs = Jobs::default();
        jobs.add(
            (Origin::UNKNOWN, 0),
            || vec![1, 2, 3].into_iter(),
            |_, number| Ok(number),
            move |all| told.send(all).unwrap(),
        );
        let mut working = Working::empty();
        assert!(jobs.step(&mut working).is_none());
        jobs.settle(&Ok(()));
        assert!(jobs.step(&mut working).is_none());
        let refusal = Refusal::new(wire::kafka::ErrorCode::KafkaStorageError, "full");
        jobs.settle(&Err(refusal.clone()));
        let mut job = jobs.step(&mut working).unwrap();
        job.settle(&Ok(()));
        job.answer();
        assert_eq!(outcomes.recv().unwrap(), [Ok(1), Err(refusal), Ok(3)]);
    }
}
