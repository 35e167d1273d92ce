//! The consumer groups of one coordinator: how they are loaded, written once more and forgotten, and their timers.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::rc::Rc;
use std::sync::Arc;

use storage::Origin;
use wire::kafka::{ErrorCode, Str};

use super::catalog::Catalog;
use super::entry::Entry;
use super::step::{ConsumerGroup, Job, Step};
use crate::coordinator::group::appends::AppendResult;
use crate::coordinator::group::effects::{Effects, TimerKey};
use crate::coordinator::group::group_coordinator::GroupCoordinator;
use crate::coordinator::group::memory::GroupMemory;
use crate::coordinator::group::records::Record;
use crate::coordinator::group::walk::Walked;
use crate::coordinator::limits;

/// By id.
pub(crate) struct ConsumerGroups<T> {
    by_id: BTreeMap<Str, Box<ConsumerGroup<T>>>,
    /// Of their durable records.
    weight: u64,
    /// Groups that were made; it goes on when all are forgotten.
    lives: u64,
}

/// What a timer of a consumer group is for.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Timer {
    /// The member has been silent.
    Session(Str),
    /// It has not done what it was told.
    Rebalance(Str),
    /// After a load, the sessions of the members from this one on begin.
    Watch(Str),
    /// The journal has rested.
    Write,
    /// More targets wait than are written in one go.
    Targets,
    /// A classic heartbeat has found something due.
    Tend,
}

impl<T> ConsumerGroups<T> {
    pub(crate) fn new() -> Self {
        Self { by_id: BTreeMap::new(), weight: 0, lives: 0 }
    }

    pub(crate) fn has(&self, id: &str) -> bool {
        self.by_id.contains_key(id)
    }

    pub(crate) fn get(&self, id: &str) -> Option<&ConsumerGroup<T>> {
        self.by_id.get(id).map(|group| &**group)
    }

    pub(crate) fn weight(&self) -> u64 {
        self.weight
    }

    pub(super) fn get_or_make(&mut self, id: &Str, memory: &Rc<GroupMemory>) -> &mut ConsumerGroup<T> {
        self.by_id.entry(id.clone()).or_insert_with(|| {
            self.lives += 1;
            Box::new(ConsumerGroup::new(id.clone(), self.lives, memory))
        })
    }

    /// Whether there is one of this id with members, or of which the log does not say yet that it has none.
    pub(crate) fn is_in_use(&self, id: &str) -> bool {
        self.get(id).is_some_and(|group| !group.state.members.is_empty() || !group.journal.is_idle())
    }

    /// What deletes the group, if there is one. It is not in use.
    pub(crate) fn tombstones(&self, id: &str) -> impl Iterator<Item = Record> {
        self.get(id).into_iter().flat_map(ConsumerGroup::tombstones)
    }

    /// The durable records of a group that a walk has not passed, which has `begun` with it.
    pub(crate) fn records_behind(&self, id: &Str, begun: Option<&Walked>) -> impl Iterator<Item = Record> {
        let group = self.get(id).filter(|_| begun.is_none_or(|walked| walked.position.is_none()));
        let from = begun.and_then(|walked| walked.entry.as_ref()).map_or(Bound::Unbounded, Bound::Excluded);
        let entries =
            group.into_iter().flat_map(move |group| group.journal.durable.range((from, Bound::Unbounded)));
        entries.map(|(_, entry)| Record::Consumer(id.clone(), entry.clone()))
    }

    /// The log has it no more.
    pub(in crate::coordinator::group) fn remove(&mut self, id: &str, fx: &mut Effects<T>) {
        let Some(group) = self.by_id.remove(id) else { return };
        assert!(group.journal.is_idle(), "group {id} is forgotten before it is written");
        self.weight -= group.journal.weight;
        for timer in group
            .state
            .members
            .keys()
            .flat_map(|id| [Timer::Session(id.clone()), Timer::Rebalance(id.clone())])
        {
            fx.timers.cancel(&TimerKey::Consumer(group.id.clone(), timer));
        }
    }

    /// Tells all who wait, and forgets all.
    pub(in crate::coordinator::group) fn unload(&mut self, error: ErrorCode, fx: &mut Effects<T>) {
        self.weight = 0;
        for mut group in std::mem::take(&mut self.by_id).into_values() {
            group.journal.refuse_all(error, fx);
            group.refuse_joiners(error, fx);
        }
    }

    /// Whether the log has all that was decided, and `loaded` is the same; `None` if it has not.
    #[cfg(test)]
    pub(crate) fn equals(&self, loaded: &Self) -> Option<bool> {
        let [own, other] = [self, loaded]
            .map(|all| all.by_id.values().map(|group| (&group.id, &group.state, &group.journal.durable)));
        self.by_id
            .values()
            .all(|group| group.journal.is_idle())
            .then(|| own.eq(other) && self.weight == loaded.weight)
    }
}

impl<T> ConsumerGroup<T> {
    /// Of all that is durable; that of the group last.
    pub(super) fn tombstones(&self) -> impl Iterator<Item = Record> {
        self.journal.durable.values().rev().map(|entry| Record::Consumer(self.id.clone(), entry.tombstone()))
    }

    fn refuse_joiners(&mut self, error: ErrorCode, fx: &mut Effects<T>) {
        for (joiner, id, _) in self.ending.iter_mut().flat_map(|ending| ending.joiners.drain(..)) {
            joiner.refuse(id, error, fx);
        }
    }
}

impl<T> GroupCoordinator<T> {
    pub(super) fn catalog(&self) -> Arc<dyn Catalog> {
        self.topics.as_ref().map_or_else(|| Arc::new(()) as _, |topics| topics.catalog())
    }

    /// Begins a step of a consumer group that is there.
    pub(in crate::coordinator::group) fn step(&mut self, id: &str, origin: Origin) -> Step<'_, T> {
        let catalog = self.catalog();
        let Some(group) = self.consumers.by_id.get_mut(id) else { unreachable!("{id} is no consumer group") };
        Step { group, fx: &mut self.fx, catalog, origin, records: Vec::new() }
    }

    /// Whether the group that has given out the job goes on, and has members.
    pub fn is_wanted(&self, job: &Job) -> bool {
        self.consumers
            .get(&job.group)
            .is_some_and(|group| group.life == job.life && !group.state.members.is_empty())
    }

    /// Of the group that has given out the job, if it goes on.
    pub(super) fn step_of(&mut self, job: &Job) -> Option<Step<'_, T>> {
        self.consumers.get(&job.group).filter(|group| group.life == job.life && group.ending.is_none())?;
        Some(self.step(&job.group, job.origin))
    }

    pub(crate) fn replay_entry(&mut self, id: &Str, entry: Entry) {
        let group = self.consumers.get_or_make(id, self.fx.members.memory());
        let before = group.journal.weight;
        group.state.apply(&entry);
        group.journal.replay(entry);
        let after = group.journal.weight;
        self.consumers.weight = self.consumers.weight + after - before;
        if after == 0 {
            self.consumers.remove(id, &mut self.fx);
        }
    }

    pub(crate) fn consumers_loaded(&mut self) {
        for id in self.consumers.by_id.keys() {
            self.groups.get_or_make(id, Origin::UNKNOWN, self.fx.now.wall_ms);
            self.fx.after(0, TimerKey::Consumer(id.clone(), Timer::Watch(Str::default())));
        }
    }

    /// What a journal has appended is durable, or could not be written.
    pub(crate) fn entries_written(&mut self, id: &Str, result: AppendResult) {
        let Some(group) = self.consumers.by_id.get_mut(id) else { return };
        self.consumers.weight -= group.journal.weight;
        group.journal.written(result, &mut self.fx);
        self.consumers.weight += group.journal.weight;
        if result.is_err() {
            group.refuse_joiners(ErrorCode::CoordinatorNotAvailable, &mut self.fx);
        } else if let Some(ending) = group.ending.take() {
            self.become_classic(id, ending);
        }
    }

    pub(crate) fn consumer_timer_ended(&mut self, id: &Str, timer: Timer) {
        let Some(group) = self.consumers.get(id) else { return };
        let origin = match &timer {
            Timer::Session(member) | Timer::Rebalance(member) => group.origins.get(member),
            _ => group.origins.values().next(),
        };
        let mut step = self.step(id, origin.copied().unwrap_or(Origin::UNKNOWN));
        // Some of these are all that one tick has time for.
        let is_long = matches!(timer, Timer::Targets | Timer::Tend);
        step.fx.dropped(if is_long { usize::MAX } else { limits::TIMER_AS_MEMBERS });
        match timer {
            Timer::Write => step.group.journal.rested(step.fx),
            _ if step.group.ending.is_some() => {}
            Timer::Session(member) => step.remove(&member, "its session has ended"),
            Timer::Rebalance(member) => step.remove(&member, "it did not follow in time"),
            Timer::Watch(from) => step.watch_from(from),
            Timer::Targets => step.write_targets(),
            Timer::Tend if step.check_open().is_err() => {}
            Timer::Tend => {
                step.renew_target();
                if step.may_downgrade() {
                    step.downgrade();
                }
            }
        }
    }
}

impl<T> Step<'_, T> {
    fn watch_from(&mut self, from: Str) {
        let members = self.group.state.members.clone();
        let mut left = members.range(from..);
        for (id, member) in left.by_ref().take(limits::MEMBERS_A_STEP.count()) {
            self.watch(id, member);
            self.fx.dropped(1);
        }
        if let Some((next, _)) = left.next() {
            self.fx.after(0, self.timer(Timer::Watch(next.clone())));
        }
    }
}
