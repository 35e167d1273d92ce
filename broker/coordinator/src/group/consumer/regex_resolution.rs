//! Decides when a group's subscription regexes are resolved to topic names.
//!
//! A regex is resolved on the heartbeat of a member that uses it, with that member's permissions, unless it
//! was already resolved for the current metadata. A group resolves one regex at a time, and each at most once
//! per [`limits::REGEX_REFRESH_INTERVAL_MS`].

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_metadata::session::Session;
use tracing::info;
use wire::kafka::{ErrorCode, Str};

use super::entry::{ENTRY_BYTES, EntryKind};
use super::heartbeat::GroupError;
use super::member::MemberInfo;
use super::step::{Job, JobKind, Step};
use crate::group::classic::TopicSet;
use crate::group::effects::{Now, Outputs};
use crate::group::group_coordinator::GroupCoordinator;
use crate::limits;

/// The topics that a subscription regex matches.
#[derive(Debug, PartialEq)]
pub struct ResolvedRegex {
    pub(super) topics: TopicSet,
    /// The catalog version that the regex was resolved against.
    pub(super) version: i64,
    pub(super) timestamp: i64,
}

/// The reason why a regex was not resolved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResolveError {
    /// Matching took too long or produced too many topics.
    TooExpensive,
    /// Resolution was not attempted and can be retried.
    Skipped,
}

/// The progress of regex resolution for one group.
#[derive(Default)]
pub(super) struct RegexResolution {
    is_running: bool,
    /// The latest attempt for each regex that is in use.
    attempts: BTreeMap<Str, Attempt>,
}

struct Attempt {
    monotonic_ms: i64,
    /// On success, the catalog version that was used.
    outcome: Result<i64, ResolveError>,
}

impl<T> GroupCoordinator<T> {
    /// Applies the result of a [`JobKind::ResolveRegex`] job.
    pub fn on_regex_resolved(
        &mut self,
        job: &Job,
        outcome: Result<ResolvedRegex, ResolveError>,
        now: Now,
    ) -> Outputs<T> {
        self.fx.now = now;
        if let (Some(mut step), JobKind::ResolveRegex(regex, _)) = (self.step_for_job(job), &job.kind) {
            step.group.regex_resolution.is_running = false;
            if step.group.state.counts.regexes.contains_key(regex) {
                let outcome = outcome.and_then(|resolved| step.apply_resolved_regex(regex, resolved));
                if outcome.is_err() && step.fx.may_log() {
                    info!(group = %job.group, ?outcome, "failed to evaluate subscription regex");
                }
                step.group
                    .regex_resolution
                    .attempts
                    .insert(regex.clone(), Attempt { monotonic_ms: now.monotonic_ms, outcome });
            }
        }
        self.fx.take_outputs()
    }
}

impl<T> Step<'_, T> {
    /// Submits a job to resolve the member's regex if its result is missing or stale.
    ///
    /// A regex that has become too expensive keeps its previous topics. One that was never resolved is
    /// rejected.
    pub(super) fn refresh_regex(&mut self, info: &MemberInfo, session: &Session) -> Result<(), GroupError> {
        let Some(regex) = &info.regex else { return Ok(()) };
        let attempt = self.group.regex_resolution.attempts.get(regex);
        let is_rejected = attempt.is_some_and(|attempt| attempt.outcome == Err(ResolveError::TooExpensive))
            && self.group.state.has_unresolved_regex(info);
        let is_stale = |attempt: &Attempt| {
            attempt.outcome != Ok(self.catalog.version() as i64)
                && self.fx.now.monotonic_ms - attempt.monotonic_ms >= limits::REGEX_REFRESH_INTERVAL_MS
        };
        if attempt.is_none_or(is_stale) && !self.group.regex_resolution.is_running {
            self.group.regex_resolution.is_running = true;
            self.submit_job(JobKind::ResolveRegex(regex.clone(), session.clone()));
        }
        // A rejected regex is still retried, because memory may have been freed since.
        if is_rejected {
            let reason = "The subscription regex takes too long to evaluate or matches more topics than the broker \
             can hold.";
            return Err(GroupError::new(ErrorCode::InvalidRegularExpression, reason));
        }
        Ok(())
    }

    /// Marks a regex for re-resolution after a member stopped using it, and deletes it if no member does.
    pub(super) fn release_regex(&mut self, previous: Option<&Str>) {
        // The result may reflect the permissions of the member that no longer uses it.
        if let Some(attempt) = previous.and_then(|regex| self.group.regex_resolution.attempts.get_mut(regex))
        {
            attempt.outcome = attempt.outcome.and(Err(ResolveError::Skipped));
        }
        let Some(regex) = previous.filter(|regex| !self.group.state.counts.regexes.contains_key(*regex))
        else {
            return;
        };
        self.group.regex_resolution.attempts.remove(regex);
        if self.group.state.resolved_regexes.contains_key(regex) {
            self.emit(EntryKind::Regex(regex.clone(), None));
        }
    }

    fn apply_resolved_regex(&mut self, regex: &Str, resolved: ResolvedRegex) -> Result<i64, ResolveError> {
        let (version, before) =
            (resolved.version, self.group.state.resolved_regexes.get(regex).map(|before| &before.topics));
        if before == Some(&resolved.topics) {
            return Ok(version);
        }
        let bytes = resolved.topics.bytes();
        let extra_bytes =
            before.map_or(ENTRY_BYTES + regex.len() + bytes, |before| bytes.saturating_sub(before.bytes()));
        if !self.fx.member_memory.memory().allows_growth(self.client_key, extra_bytes) {
            return Err(ResolveError::TooExpensive);
        }
        // Bump the epoch first: a long topic list is a separate batch, and the log may end between the two.
        self.bump_epoch();
        self.emit(EntryKind::Regex(
            regex.clone(),
            Some(Arc::new(ResolvedRegex { timestamp: self.fx.now.wall_ms, ..resolved })),
        ));
        Ok(version)
    }
}
