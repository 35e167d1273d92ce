//! When the expressions of a group are held against the topics: at the heartbeat of a member that has one, with its rights, if that
//! has not been done for these metadata. One at a time, and each no more often than [`limits::MATCH_AGAIN_MS`].

use std::collections::BTreeMap;
use std::sync::Arc;

use tracing::info;
use wire::kafka::{ErrorCode, Str};

use super::entry::{ENTRY_BYTES, Fact};
use super::heartbeat::Refused;
use super::member::Terms;
use super::step::{Job, Step, Task};
use crate::coordinator::group::classic::Topics;
use crate::coordinator::group::effects::{Now, Outputs};
use crate::coordinator::group::group_coordinator::GroupCoordinator;
use crate::coordinator::limits;
use crate::session::Session;

/// The topics that an expression matches.
#[derive(Debug, PartialEq)]
pub struct Matched {
    pub(super) topics: Topics,
    /// Of the catalog.
    pub(super) version: i64,
    pub(super) timestamp: i64,
}

/// Why that is not known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unmatched {
    /// It takes too long, or they are too many.
    TooCostly,
    /// Nothing was tried.
    NotNow,
}

/// How far a group is with its expressions.
#[derive(Default)]
pub(super) struct Matching {
    is_given_out: bool,
    /// Only of those that members have.
    tried: BTreeMap<Str, Tried>,
}

struct Tried {
    monotonic_ms: i64,
    /// The version of the catalog.
    outcome: Result<i64, Unmatched>,
}

impl<T> GroupCoordinator<T> {
    /// The result of a [`Task::Match`].
    pub fn matched(&mut self, job: &Job, outcome: Result<Matched, Unmatched>, now: Now) -> Outputs<T> {
        self.fx.now = now;
        if let (Some(mut step), Task::Match(text, _)) = (self.step_of(job), &job.task) {
            step.group.matching.is_given_out = false;
            if step.group.state.counts.expressions.contains_key(text) {
                let outcome = outcome.and_then(|matched| step.take_match(text, matched));
                if outcome.is_err() && step.fx.may_log() {
                    info!(group = %job.group, ?outcome, "an expression was not held against the topics");
                }
                step.group
                    .matching
                    .tried
                    .insert(text.clone(), Tried { monotonic_ms: now.monotonic_ms, outcome });
            }
        }
        self.fx.take_outputs()
    }
}

impl<T> Step<'_, T> {
    /// An expression that has become too costly keeps the topics that it had; one that never had any is refused.
    pub(super) fn renew_match(&mut self, terms: &Terms, session: &Session) -> Result<(), Refused> {
        let Some(text) = &terms.expression else { return Ok(()) };
        let tried = self.group.matching.tried.get(text);
        let is_refused = tried.is_some_and(|tried| tried.outcome == Err(Unmatched::TooCostly))
            && self.group.state.is_unmatched(terms);
        let is_old = |tried: &Tried| {
            tried.outcome != Ok(self.catalog.version() as i64)
                && self.fx.now.monotonic_ms - tried.monotonic_ms >= limits::MATCH_AGAIN_MS
        };
        if tried.is_none_or(is_old) && !self.group.matching.is_given_out {
            self.group.matching.is_given_out = true;
            self.give_out(Task::Match(text.clone(), session.clone()));
        }
        // It is tried again all the same: there may be room by then.
        if is_refused {
            let why = "The expression takes too long, or matches more topics than there is room for.";
            return Err(Refused::new(ErrorCode::InvalidRegularExpression, why));
        }
        Ok(())
    }

    pub(super) fn forget_if_unused(&mut self, expression: Option<&Str>) {
        // It may have been matched with the rights of who gives it up.
        if let Some(tried) = expression.and_then(|text| self.group.matching.tried.get_mut(text)) {
            tried.outcome = tried.outcome.and(Err(Unmatched::NotNow));
        }
        let Some(text) = expression.filter(|text| !self.group.state.counts.expressions.contains_key(*text))
        else {
            return;
        };
        self.group.matching.tried.remove(text);
        if self.group.state.matched.contains_key(text) {
            self.say(Fact::Expression(text.clone(), None));
        }
    }

    fn take_match(&mut self, text: &Str, matched: Matched) -> Result<i64, Unmatched> {
        let (version, before) =
            (matched.version, self.group.state.matched.get(text).map(|before| &before.topics));
        if before == Some(&matched.topics) {
            return Ok(version);
        }
        let bytes = matched.topics.bytes();
        let more =
            before.map_or(ENTRY_BYTES + text.len() + bytes, |before| bytes.saturating_sub(before.bytes()));
        if !self.fx.members.memory().lets_grow(self.origin, more) {
            return Err(Unmatched::TooCostly);
        }
        // First, for a long list is a batch of its own, and the log may end between the two.
        self.raise_epoch();
        self.say(Fact::Expression(
            text.clone(),
            Some(Arc::new(Matched { timestamp: self.fx.now.wall_ms, ..matched })),
        ));
        Ok(version)
    }
}
