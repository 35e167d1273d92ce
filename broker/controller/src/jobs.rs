//! The queue of requests that wait for the control thread.
//!
//! A request is decided one element (a topic or resource) at a time, and the cost is counted in *work units*.
//! In one round the thread does up to [`ROUND_WORK_MAX`](super::limits::ROUND_WORK_MAX) units, commits them
//! and yields. The rest of a request continues in a later round.
//!
//! A [`FairQueue`] picks the next request. It balances the work done for each client, and runs a client's
//! cheaper requests first.

use std::collections::HashMap;
use std::hash::Hash;

use broker_metadata::quota_buckets::QuotaBuckets;
use reactor::resource::ClientKey;
use reactor::resource::FairQueue;

use crate::command::{CommandError, Outcomes};
use crate::controller::Round;
use crate::limits::{ELEMENT_WORK, ELEMENTS_SCANNED_PER_UNIT};

/// One request and the means to respond to it.
pub(super) trait Job: Send {
    /// Decides the next element, if any. Returns whether there is more to do.
    fn step(&mut self, round: &mut Round) -> bool;
    /// Reports whether the elements decided since the last call were committed.
    fn settle(&mut self, durable: &Result<(), CommandError>);
    /// Sends the response.
    fn respond(self: Box<Self>);
}

/// The requests that are not fully decided yet.
#[derive(Default)]
pub(super) struct Jobs {
    waiting: FairQueue<Box<dyn Job>>,
    /// The clients' usage of `controller_mutation_rate`.
    pub(super) mutation_buckets: QuotaBuckets,
}

impl Jobs {
    /// Queues a client's request with an estimated initial cost of `work`.
    ///
    /// When the request first runs, `begin` produces its elements. `decide` is called for each in order, and
    /// finally `respond` with all outcomes.
    pub(super) fn add<E, T>(
        &mut self,
        client_key: ClientKey,
        work: u64,
        begin: impl FnOnce() -> E + Send + 'static,
        decide: impl FnMut(&mut Round, E::Item) -> Result<T, CommandError> + Send + 'static,
        respond: impl FnOnce(Outcomes<T>) + Send + 'static,
    ) where
        E: ExactSizeIterator + Send + 'static,
        T: Send + 'static,
    {
        let job = ElementJob {
            begin: Some(begin),
            elements: None,
            decide,
            refreshes_topics: false,
            outcomes: Vec::new(),
            settled: 0,
            respond,
        };
        self.waiting.push(client_key, work, Box::new(job));
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Decides one element of the next request. Returns the job if that was its last element.
    pub(super) fn step(&mut self, round: &mut Round) -> Option<Box<dyn Job>> {
        let (mut ticket, mut job) = self.waiting.pop()?;
        let before = round.work;
        let has_more = job.step(round);
        self.waiting.charge(&mut ticket, round.work - before);
        if !has_more {
            return Some(job);
        }
        self.waiting.requeue(ticket, job);
        None
    }

    /// Reports the outcome of the round's commit to all queued jobs.
    pub(super) fn settle(&mut self, durable: &Result<(), CommandError>) {
        self.waiting.iter_mut().for_each(|job| job.settle(durable));
    }
}

/// A request whose elements are decided one at a time.
struct ElementJob<B, E, T, D, A> {
    /// Deferred until the job first runs, because scanning very many elements takes time.
    begin: Option<B>,
    elements: Option<E>,
    decide: D,
    /// Whether topics still have to be refreshed after the job's last decision.
    refreshes_topics: bool,
    outcomes: Outcomes<T>,
    /// The number of outcomes whose commit result is known.
    settled: usize,
    respond: A,
}

impl<B, E, T, D, A> Job for ElementJob<B, E, T, D, A>
where
    B: FnOnce() -> E + Send,
    E: ExactSizeIterator + Send,
    T: Send,
    D: FnMut(&mut Round, E::Item) -> Result<T, CommandError> + Send,
    A: FnOnce(Outcomes<T>) + Send,
{
    fn step(&mut self, round: &mut Round) -> bool {
        round.work += ELEMENT_WORK;
        if let Some(begin) = self.begin.take() {
            let elements = begin();
            round.work += (elements.len() / ELEMENTS_SCANNED_PER_UNIT) as u64;
            self.elements = Some(elements);
        }
        let Some(elements) = &mut self.elements else { return false };
        if self.refreshes_topics {
            self.refreshes_topics = round.refresh_topics_step();
        } else if let Some(element) = elements.next() {
            self.outcomes.push((self.decide)(round, element));
            self.refreshes_topics = std::mem::take(&mut round.needs_topic_refresh);
        }
        self.refreshes_topics || elements.len() > 0
    }

    fn settle(&mut self, durable: &Result<(), CommandError>) {
        if let Err(error) = durable {
            let uncommitted = self.outcomes[self.settled..].iter_mut().filter(|outcome| outcome.is_ok());
            uncommitted.for_each(|outcome| *outcome = Err(error.clone()));
        }
        self.settled = self.outcomes.len();
    }

    fn respond(self: Box<Self>) {
        let Self { respond, outcomes, settled, .. } = *self;
        assert!(settled == outcomes.len(), "responding before the records are committed");
        respond(outcomes);
    }
}

/// Returns, for each key, whether it occurs more than once. Takes linear time, because a request can hold as
/// many keys as fit in a frame.
pub(super) fn find_duplicates<K: Hash + Eq>(keys: impl Iterator<Item = K> + Clone) -> Vec<bool> {
    let mut counts: HashMap<K, u32> = HashMap::new();
    keys.clone().for_each(|key| *counts.entry(key).or_default() += 1);
    keys.map(|key| counts.get(&key).is_some_and(|count| *count > 1)).collect()
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn cheap_jobs_run_first_without_starving_expensive_ones() {
        thread_local!(static ORDER: RefCell<Vec<&'static str>> = const { RefCell::new(Vec::new()) });
        let mut jobs = Jobs::default();
        let add = |jobs: &mut Jobs, name: &'static str, work: u64, elements: Vec<u64>| {
            let decide = |round: &mut Round, work: u64| {
                round.work += work;
                Ok(())
            };
            jobs.add(
                ClientKey::UNKNOWN,
                work,
                move || elements.into_iter(),
                decide,
                move |_| {
                    ORDER.with_borrow_mut(|order| order.push(name));
                },
            );
        };
        let mut round = Round::empty();
        for _ in 0..100 {
            add(&mut jobs, "much", 1_000, vec![1_000]);
        }
        add(&mut jobs, "long", 0, vec![100; 100]);
        let mut steps = 0_usize;
        while !jobs.is_empty() {
            if steps.is_multiple_of(10) && steps < 1_000 {
                add(&mut jobs, "little", 0, vec![1]);
            }
            if let Some(mut job) = jobs.step(&mut round) {
                job.settle(&Ok(()));
                job.respond();
            }
            steps += 1;
        }
        let order = ORDER.take();
        let position = |name| order.iter().position(|entry| *entry == name).unwrap();
        assert_eq!(order.len(), 100 + 1 + steps.min(1_000).div_ceil(10));
        assert!(position("little") < 3, "{order:?}");
        assert!(position("much") < order.iter().rposition(|entry| *entry == "little").unwrap(), "{order:?}");
    }

    #[test]
    fn failed_commit_fails_only_the_elements_of_its_round() {
        let (sender, outcomes) = std::sync::mpsc::channel();
        let mut jobs = Jobs::default();
        jobs.add(
            ClientKey::UNKNOWN,
            0,
            || vec![1, 2, 3].into_iter(),
            |_, number| Ok(number),
            move |all| sender.send(all).unwrap(),
        );
        let mut round = Round::empty();
        assert!(jobs.step(&mut round).is_none());
        jobs.settle(&Ok(()));
        assert!(jobs.step(&mut round).is_none());
        let error = CommandError::new(wire::kafka::ErrorCode::KafkaStorageError, "full");
        jobs.settle(&Err(error.clone()));
        let mut job = jobs.step(&mut round).unwrap();
        job.settle(&Ok(()));
        job.respond();
        assert_eq!(outcomes.recv().unwrap(), [Ok(1), Err(error), Ok(3)]);
    }
}
