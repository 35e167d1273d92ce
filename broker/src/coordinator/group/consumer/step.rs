//! A consumer group, one step of it, and what steps are made of: members that enter, say something else, and go.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use storage::Origin;
use tracing::info;
use wire::kafka::consumer_group_records::{GroupValue, TargetEpochValue};
use wire::kafka::{ErrorCode, Str};

use super::catalog::Catalog;
use super::conversion::Ending;
use super::entry::{ENTRY_BYTES, Entry, Fact};
use super::groups::Timer;
use super::heartbeat::Refused;
use super::journal::Journal;
use super::matching::Matching;
use super::member::{Current, JOINS, Member, Progress, Terms};
use super::state::{State, next_epoch};
use super::target::Targeting;
use crate::config::group::Timing;
use crate::coordinator::group::effects::{Effects, Reply, TimerKey};
use crate::coordinator::group::memory::{GroupMemory, Held};
use crate::coordinator::group::records::Record;
use crate::coordinator::limits;
use crate::session::Session;

/// Work that takes too long for a step. Each must be answered, unless the coordinator is unloaded meanwhile.
#[derive(Debug)]
pub struct Job {
    pub(super) group: Str,
    /// Of the group: another of its id has no use for the result.
    pub(super) life: u64,
    /// In whose turns it is done.
    pub origin: Origin,
    /// What it is.
    pub task: Task,
    /// It may outlive its group.
    _held: Held,
}

impl PartialEq for Job {
    fn eq(&self, other: &Self) -> bool {
        self.life == other.life && self.task == other.task
    }
}

/// See [`Job`].
#[derive(Clone, Debug, PartialEq)]
pub enum Task {
    /// Take the coordinator's `planning`, run it, and answer with `planned`.
    Plan,
    /// Hold the expression against the topics that this client may know of, and answer with `matched`.
    Match(Str, Session),
}

/// One group. Only its state and what is durable in its journal outlive a coordinator.
pub(crate) struct ConsumerGroup<T> {
    pub(super) id: Str,
    pub(super) life: u64,
    pub(super) state: State,
    pub(super) journal: Journal<T>,
    /// By whom members have entered.
    pub(super) origins: BTreeMap<Str, Origin>,
    pub(super) targeting: Targeting,
    pub(super) matching: Matching,
    /// It is a classic group as soon as that is durable, and does not change until then.
    pub(super) ending: Option<Ending<T>>,
    /// The epoch at which it was too large for that.
    pub(super) stays_at: Option<i32>,
}

/// One step. What it has said goes to the journal as one change, when it is dropped at the latest.
pub(crate) struct Step<'a, T> {
    pub(super) group: &'a mut ConsumerGroup<T>,
    pub(super) fx: &'a mut Effects<T>,
    pub(super) catalog: Arc<dyn Catalog>,
    /// Who is charged for it.
    pub(super) origin: Origin,
    pub(super) records: Vec<Record>,
}

impl<T> ConsumerGroup<T> {
    pub(super) fn new(id: Str, life: u64, memory: &Rc<GroupMemory>) -> Self {
        Self {
            journal: Journal::new(id.clone(), memory),
            id,
            life,
            state: State::new(),
            origins: BTreeMap::new(),
            targeting: Targeting::default(),
            matching: Matching::default(),
            ending: None,
            stays_at: None,
        }
    }
}

impl<T> Step<'_, T> {
    /// Makes it so, and has it written.
    pub(super) fn say(&mut self, fact: Fact) {
        assert!(self.group.ending.is_none(), "group {} changes behind its end", self.group.id);
        let entry = Entry(fact);
        self.group.state.apply(&entry);
        self.records.push(Record::Consumer(self.group.id.clone(), entry));
    }

    /// What is said from here on is another change.
    pub(super) fn end_change(&mut self) {
        if !self.records.is_empty() {
            self.group.journal.push(self.origin, std::mem::take(&mut self.records), self.fx);
        }
    }

    /// Answers when all is durable that was said so far.
    pub(crate) fn answer(&mut self, token: T, reply: Reply) {
        self.end_change();
        self.group.journal.answer(self.origin, token, reply, self.fx);
    }

    /// Whether the group may change now. Upon this code clients ask again soon.
    pub(super) fn check_open(&self) -> Result<(), ErrorCode> {
        let is_closed = self.group.ending.is_some() || self.group.journal.is_full_for(self.origin);
        if is_closed { Err(ErrorCode::CoordinatorLoadInProgress) } else { Ok(()) }
    }

    pub(super) fn give_out(&mut self, task: Task) {
        let mut held = Held::nothing(self.fx.members.memory());
        let text_bytes = if let Task::Match(text, _) = &task { text.len() } else { 0 };
        held.take(self.origin, 2 * ENTRY_BYTES + self.group.id.len() + text_bytes);
        self.fx.give_out(Job {
            group: self.group.id.clone(),
            life: self.group.life,
            origin: self.origin,
            task,
            _held: held,
        });
    }

    pub(super) fn timer(&self, timer: Timer) -> TimerKey {
        TimerKey::Consumer(self.group.id.clone(), timer)
    }

    /// What holds for this group, in milliseconds.
    pub(super) fn timing(&self, timing: Timing) -> i32 {
        self.catalog
            .setting(&self.group.id, timing.name)
            .map_or(timing.usual, |own| own.clamp(timing.min, timing.max))
    }

    pub(super) fn restart_session(&mut self, id: &Str, terms: &Terms) {
        let own = terms.classic.as_ref().map(|classic| classic.session_timeout_ms);
        let timeout_ms = own.unwrap_or_else(|| self.timing(self.fx.policy.consumer.session));
        self.fx.after(timeout_ms.into(), self.timer(Timer::Session(id.clone())));
    }

    /// The member has to do something, and is removed unless it does. A time that runs already goes on.
    pub(super) fn wait_for(&mut self, id: &Str, terms: &Terms) {
        let timeout_ms = i64::from(terms.rebalance_timeout_ms).max(limits::REBALANCE_TIMEOUT_MS_MIN);
        self.fx.within(timeout_ms, self.timer(Timer::Rebalance(id.clone())));
    }

    pub(super) fn end_wait(&mut self, id: &Str) {
        self.fx.timers.cancel(&self.timer(Timer::Rebalance(id.clone())));
    }

    /// Nothing was heard of it yet, since a load or a conversion.
    pub(super) fn watch(&mut self, id: &Str, member: &Member) {
        self.restart_session(id, &member.terms);
        if member.current.progress == Progress::Unrevoked && !member.is_classic() {
            self.wait_for(id, &member.terms);
        }
    }

    pub(super) fn raise_epoch(&mut self) {
        let before = &self.group.state.group;
        self.say(Fact::Group(Some(GroupValue { epoch: next_epoch(before.epoch), ..*before })));
    }

    /// The member `id` has these terms from now on. It was `former` until now: itself, another of its instance, or nobody. A refusal
    /// has changed nothing.
    pub(super) fn admit(&mut self, id: &Str, former: Option<&Str>, terms: Terms) -> Result<(), Refused> {
        let before = former.map(|id| self.group.state.member(id)).unwrap_or_default();
        if former == Some(id) && *before.terms == terms {
            return Ok(());
        }
        let terms = Arc::new(terms);
        check_room(&self.group.state, (id, &terms), former, self.origin, self.fx)?;
        let replaced = former.filter(|former| *former != id);
        if let Some(former) = replaced {
            self.erase(former);
        }
        self.group.origins.insert(id.clone(), self.origin);
        self.say(Fact::Member(id.clone(), Some(terms.clone())));
        if replaced.is_some() {
            let assigned = before.current.partitions().map(|partition| (partition, JOINS)).collect();
            self.say(Fact::Target(id.clone(), before.target.clone()));
            self.say(Fact::Current(id.clone(), Some(Arc::new(Current { assigned, ..Current::default() }))));
        }
        self.forget_if_unused(before.terms.expression.as_ref());
        // What a new expression matches raises the epoch when it is known.
        let is_first_expression = before.terms.expression.is_none() && self.group.state.is_unmatched(&terms);
        let wants_other = terms.topics != before.terms.topics
            || (terms.assignor != before.terms.assignor && former.is_some())
            || (terms.expression != before.terms.expression && !is_first_expression);
        // A plan that is under way has the former id.
        if wants_other || (replaced.is_some() && self.group.targeting.is_busy()) {
            self.raise_epoch();
        } else if former.is_none() && self.group.state.members.size() == 1 {
            self.say(Fact::Group(Some(self.group.state.group.clone())));
        }
        Ok(())
    }

    /// Takes a member out: what it had is free.
    pub(super) fn remove(&mut self, id: &Str, reason: &'static str) {
        if self.fx.may_log() {
            info!(group = %self.group.id, member = ?id, reason, "member removed");
        }
        let member = self.group.state.member(id);
        self.fx.dropped(member.weight());
        self.erase(id);
        self.forget_if_unused(member.terms.expression.as_ref());
        self.raise_epoch();
        if self.group.state.members.is_empty() {
            // Its positions get old from now on.
            let emptied = TargetEpochValue { timestamp: self.fx.now.wall_ms, ..self.group.state.target };
            self.say(Fact::TargetEpoch(Some(emptied)));
            self.group.targeting.hurry();
            self.group.journal.reserve(self.origin, 0);
        }
    }

    fn erase(&mut self, id: &Str) {
        self.say(Fact::Current(id.clone(), None));
        self.say(Fact::Target(id.clone(), None));
        self.say(Fact::Member(id.clone(), None));
        self.group.origins.remove(id);
        self.fx.timers.cancel(&self.timer(Timer::Session(id.clone())));
        self.end_wait(id);
    }
}

impl<T> Drop for Step<'_, T> {
    fn drop(&mut self) {
        self.end_change();
    }
}

/// Whether a group may have this member, in the place of `former`.
pub(super) fn check_room<T>(
    state: &State,
    (id, terms): (&Str, &Arc<Terms>),
    former: Option<&Str>,
    origin: Origin,
    fx: &Effects<T>,
) -> Result<(), Refused> {
    let full = |why: String| Err(Refused::new(ErrorCode::GroupMaxSizeReached, why));
    let (members_max, expressions) = (fx.policy.consumer.members_max, &state.counts.expressions);
    if former.is_none() && state.members.size() >= members_max {
        return full(format!("A group may have {members_max} members."));
    }
    let is_new = terms.expression.as_ref().is_some_and(|text| !expressions.contains_key(text));
    if is_new && expressions.len() >= limits::EXPRESSIONS_PER_GROUP_MAX {
        return full(format!("The members of a group may have {} different expressions.", expressions.len()));
    }
    // The id is in three entries.
    let bytes_of = |id: &Str, terms| {
        Entry(Fact::Member(id.clone(), Some(terms))).memory_bytes() + 2 * (ENTRY_BYTES + id.len())
    };
    let (memory, bytes) = (fx.members.memory(), bytes_of(id, terms.clone()));
    let fits = match former {
        Some(former) => {
            memory.lets_grow(origin, bytes.saturating_sub(bytes_of(former, state.member(former).terms)))
        }
        None => memory.takes_more(origin, bytes),
    };
    // Until the log has the new terms both are kept. Few, which will not wait, pass without room: members must be able to come back.
    let pass_soon =
        || bytes <= limits::TERMS_SMALL_BYTES && memory.records.rest_ms(origin, 0, fx.now.monotonic_ms) == 0;
    if fits && former.is_some() && !pass_soon() && !memory.lets_grow(origin, bytes) {
        return Err(ErrorCode::CoordinatorLoadInProgress.into());
    }
    if fits { Ok(()) } else { Err(Refused::no_memory()) }
}
