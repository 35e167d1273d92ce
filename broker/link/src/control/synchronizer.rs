//! The periodic synchronization of one link, and its promotion.
//!
//! A round reads the groups' offsets first, and then the high watermarks of all topics. Together they form a *cut*.
//! Whatever an application wrote before it committed those offsets is below those high watermarks. The offsets are
//! committed here only once all mirrors have reached the cut, so after a failover no input counts as processed whose
//! output is missing.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use broker_controller::command::CommandError;
use broker_metadata::links::Link;
use broker_metadata::records::link::{LinkState, Mirror};
use broker_metadata::topic_name::PARKING_SUFFIX;
use broker_operations::link::{self as api, Promotion};
use broker_server::context::Context;
use broker_server::operations::{Gathered, Reply, gather_shards, invalid, require_all};
use reactor::Instant;
use wire::kafka::Str;

use super::groups::{self, Groups, Outcome};
use super::report::Report;
use super::{acls, timers, topics};
use crate::changes::{Change, commit_all, find, has_source, mirrors, read_only};
use crate::copy::{ConfirmApplied, ListProgress};
use crate::error::LinkError;
use crate::limits::{
    DELIVERIES_WAIT, QUIET_PERIOD, RECONCILE_DELAY, STALE_OFFSETS_ROUNDS, sync_interval, tombstone_window_ms,
};
use crate::selector::{Selection, Selector};
use crate::source::{Boundary, PartitionKey, Source, Topics};

/// The state that a link keeps between rounds.
pub(super) struct Synchronizer {
    context: Rc<Context>,
    name: String,
    source: Source,
    selection: Result<Selection, CommandError>,
    report: Rc<RefCell<Report>>,
    /// The oldest cut that the mirrors have not reached. Newer ones do not replace it, or a mirror that is always
    /// slightly behind would never get offsets.
    pending: Option<Cut>,
    /// When a cut was last read, or else when the synchronizer was created.
    surveyed_at: Instant,
    /// For each local topic, the time in milliseconds and the high watermarks that prove it caught up once reached.
    targets: BTreeMap<([u8; 16], u32), Target>,
}

type Target = (i64, Vec<(PartitionKey, i64)>);

struct Cut {
    read_at: Instant,
    groups: Groups,
    ends: BTreeMap<PartitionKey, i64>,
    /// The source's topic IDs.
    topics: Topics,
}

impl Synchronizer {
    pub(super) fn new(context: &Rc<Context>, link: &Link, report: Rc<RefCell<Report>>) -> Self {
        let source = Source::new(context, &link.definition);
        Self {
            context: Rc::clone(context),
            name: link.name.clone(),
            source,
            report,
            selection: Selection::of(&link.definition),
            pending: None,
            surveyed_at: reactor::now(),
            targets: BTreeMap::new(),
        }
    }

    /// Runs one round and updates the report.
    pub(super) async fn run_round(&mut self) {
        let started_at = reactor::now();
        // This comes first because it must also happen if the source has become unresponsive.
        if self.pending.is_some() {
            self.read_progress().await;
            self.commit_if_reached().await;
        }
        let surveyed = Box::pin(self.survey(false)).await;
        self.read_progress().await;
        if surveyed.is_ok() {
            self.surveyed_at = reactor::now();
        }
        let error = match surveyed {
            Ok((cut, error)) => {
                let failure = Box::pin(self.read_timers(&cut.topics, None)).await.err();
                self.report.borrow_mut().timers_error = failure.map(|failure| failure.to_string());
                groups::create_queues(&self.context, &self.name, &cut.groups).await;
                if self.pending.as_ref().is_none_or(|pending| pending.groups.is_empty())
                    || self.has_reached(&cut)
                {
                    self.pending = Some(cut);
                }
                self.commit_if_reached().await;
                error
            }
            Err(error) => Some(error),
        };
        let has_current_ends = self.report.borrow().contacted_at >= Some(started_at);
        let error = if has_current_ends { error.or(self.note_caught_up().await.err()) } else { error };
        let mut report = self.report.borrow_mut();
        let waited =
            self.pending.as_ref().filter(|cut| !cut.groups.is_empty()).map(|cut| cut.read_at.elapsed());
        let grace_period = STALE_OFFSETS_ROUNDS * sync_interval(&self.context);
        report.has_stale_offsets = waited > Some(grace_period);
        report.has_lost_source = error.is_some() && self.surveyed_at.elapsed() > grace_period;
        (report.attempted_at, report.error) = (Some(started_at), error.map(|error| error.to_string()));
    }

    /// Promotes the selected mirrors if that loses nothing.
    pub(super) async fn promote(&mut self, selector: Selector) -> Reply<Promotion> {
        let blockers =
            Box::pin(self.prepare_promotion(&selector)).await.unwrap_or_else(|error| vec![error.to_string()]);
        if !blockers.is_empty() {
            return Ok(Promotion::Blocked { blockers });
        }
        // The source can park a half message at any time, which writes to two topics. Their mirrors are paused for the
        // last check, so that neither gets its part without the other.
        let image = self.context.shard.image();
        let paused: BTreeMap<_, _> = read_only(&image, find(&image, &self.name)?)
            .filter(|(source, mirror, topic)| {
                mirror.state == LinkState::Active
                    && selector.matches(source)
                    && (topic.config.delay_enable || source.ends_with(PARKING_SUFFIX))
            })
            .map(|(source, mirror, _)| (source, mirror))
            .collect();
        let blocker = Box::pin(self.pause_and_check_parking(&paused)).await;
        let reply = match blocker.unwrap_or_else(|error| Some(error.to_string())) {
            Some(blocker) => Ok(Promotion::Blocked { blockers: vec![blocker] }),
            None => self.commit_promotion(selector).await.map(|link| Promotion::Done(Box::new(link))),
        };
        if !matches!(reply, Ok(Promotion::Done(_))) {
            self.set_state(&paused, LinkState::Active).await?;
        }
        reply
    }

    /// Pauses `mirrors`, and returns a blocker if one of their parking topics has changed since the last survey.
    async fn pause_and_check_parking(
        &mut self,
        mirrors: &BTreeMap<&str, &Mirror>,
    ) -> Result<Option<String>, LinkError> {
        if mirrors.is_empty() {
            return Ok(None);
        }
        self.set_state(mirrors, LinkState::Paused).await?;
        for (_, reply) in gather_shards(&self.context, &ConfirmApplied { link: self.name.clone() }).await {
            reply?;
        }
        let image = self.context.shard.image();
        let (link, mut parking) = (find(&image, &self.name)?, self.source.metadata(None).await?);
        parking.retain(|name, _| {
            name.strip_suffix(PARKING_SUFFIX).is_some_and(|topic| mirrors.contains_key(topic))
                && link.mirrors.get(name.as_str()).is_none_or(|mirror| mirror.state.is_read_only())
        });
        let ends = self.source.offsets(&parking, Boundary::HighWatermark).await?;
        let report = self.report.borrow();
        let changed =
            ends.into_iter().find(|(key, end)| report.source_ends.get(key).is_none_or(|seen| seen.0 != *end));
        Ok(changed
            .map(|((topic, _), _)| format!("topic '{topic}': the source has just parked half messages")))
    }

    /// Pauses or resumes `mirrors`, except for any that were promoted or changed by an operator meanwhile.
    async fn set_state(
        &self,
        mirrors: &BTreeMap<&str, &Mirror>,
        state: LinkState,
    ) -> Result<(), CommandError> {
        let mut changes = Vec::new();
        for (source, seen) in mirrors {
            changes.push(Change::of_mirror(&self.name, source, seen, move |mirror| {
                if mirror.state.is_read_only() {
                    mirror.state = state;
                }
            }));
        }
        commit_all(&self.context, changes).await?.into_iter().find_map(Result::err).map_or(Ok(()), Err)
    }

    async fn commit_promotion(&self, selector: Selector) -> Reply<api::Link> {
        let (context, image) = (&self.context, self.context.shard.image());
        let ends: BTreeMap<_, _> = {
            let report = self.report.borrow();
            let checked = read_only(&image, find(&image, &self.name)?).filter(|(source, ..)| {
                report.lag(source).is_some()
                    && report.produced_ends_of(source).all(|(key, end)| report.has_reached(key, end))
            });
            checked.map(|(source, mirror, _)| (mirror.topic, report.total_end(source))).collect()
        };
        let change = Change::transition(&self.name, selector, LinkState::Promoted, move |source, mirror| {
            let changed =
                || invalid(format!("The mirror of '{source}' changed during the promotion. Try again."));
            mirror.promoted_end =
                *ends.get(&mirror.topic).filter(|_| mirror.stopped.is_empty()).ok_or_else(changed)?;
            Ok(())
        });
        let promoted: BTreeSet<_> = change.commit(context).await?.into_iter().collect();
        // Each shard responds once it has applied the change, and therefore accepts writes.
        self.read_progress().await;
        let image = context.shard.image();
        Ok(self.report.borrow().status(&image, find(&image, &self.name)?, |source| promoted.contains(source)))
    }

    /// Checks the conditions for a promotion, and commits the final offsets if they hold. Returns the unmet ones.
    async fn prepare_promotion(&mut self, selector: &Selector) -> Result<Vec<String>, LinkError> {
        if !find(&self.context.shard.image(), &self.name)?.definition.state.is_read_only() {
            return Ok(Vec::new());
        }
        let (mut cut, error) = self.survey(true).await?;
        error.map_or(Ok(()), Err)?;
        let stable = self.source.offsets(&cut.topics, Boundary::LastStable).await?;
        self.read_timers(&cut.topics, Some(selector)).await?;
        require_all(&self.read_progress().await)?;
        groups::retain_topics(&mut cut.groups, |topic| selector.matches(topic));
        let mut blockers = self.topic_blockers(selector, &stable)?;
        if blockers.is_empty() {
            blockers = self.timer_blockers(selector).await?;
        }
        if blockers.is_empty() {
            // The wait for deliveries reads the progress again, which then lacks a partition that has lost its leader.
            blockers = self.topic_blockers(selector, &stable)?;
        }
        let active = cut.groups.iter().filter(|(_, group)| group.has_members);
        blockers.extend(active.map(|(id, _)| format!("group '{id}' has members in the source")));
        if blockers.is_empty() {
            self.pending = None;
            for (id, outcome) in groups::commit(&self.context, &self.name, &cut.groups).await {
                match &outcome {
                    Outcome::Failed(reason) => blockers.push(format!("group '{id}': {reason}")),
                    // With a prefix, the two clusters are expected to have independent groups of the same name.
                    Outcome::UsedLocally { is_behind: true } if self.source.link.prefix.is_empty() => blockers.push(format!(
                        "group '{id}' is used in this cluster and is behind its offsets in the source; let it \
                         catch up, or stop and delete it here"
                    )),
                    _ => {}
                }
                self.report.borrow_mut().groups.insert(id, Some(outcome));
            }
        }
        Ok(blockers)
    }

    /// Returns the reason for each selected topic that cannot be promoted, given the source's last stable offsets.
    fn topic_blockers(
        &self,
        selector: &Selector,
        stable: &BTreeMap<PartitionKey, i64>,
    ) -> Result<Vec<String>, LinkError> {
        let (image, report) = (self.context.shard.image(), self.report.borrow());
        let link = find(&image, &self.name)?;
        if link.definition.state == LinkState::Paused && selector.is_whole_link() {
            return Ok(vec!["the link is paused".to_owned()]);
        }
        if mirrors(&image, link).next().is_none() && report.topic_problems.is_empty() {
            return Ok(vec![
                "the link has no mirrors; check its --topics and its permissions in the source".to_owned(),
            ]);
        }
        let of_partition = |(key, &(end, since)): (&PartitionKey, &(i64, Instant))| {
            let (index, reached) = (key.1, report.progress.get(key).map_or(0, |entry| entry.0));
            let stable = stable.get(key).copied().unwrap_or(0);
            let has_open_transaction = stable < end;
            // Timers are read after the last stable offsets, and `timer_blockers` checks the source's deliveries.
            let (end, is_idle, has_caught_up) =
                match report.current_timers(key).filter(|timers| timers.high_watermark >= stable) {
                    Some(timers) => (
                        timers.produced_end,
                        timers.idle_since.elapsed() >= QUIET_PERIOD,
                        reached >= timers.produced_end,
                    ),
                    None => (end, stable == end && since.elapsed() >= QUIET_PERIOD, reached == end),
                };
            if has_open_transaction {
                Some(format!("partition {index} has an open transaction in the source"))
            } else if !is_idle {
                Some(format!("the source has not been idle for {} s", QUIET_PERIOD.as_secs()))
            } else {
                (!has_caught_up)
                    .then(|| format!("partition {index} is at offset {reached}, and its source at {end}"))
            }
        };
        let mut reasons = report.topic_problems.clone();
        for (source, mirror, topic) in read_only(&image, link) {
            let reason = report
                .problem(source, mirror, topic)
                .or_else(|| (mirror.state == LinkState::Paused).then(|| "the mirror is paused".to_owned()))
                .or_else(|| report.lag(source).is_none().then(|| "the lag is unknown".to_owned()))
                .or_else(|| report.ends_of(source).find_map(of_partition));
            reasons.extend(reason.map(|reason| (Str::from(source), reason)));
        }
        let selected = reasons.iter().filter(|(source, _)| selector.matches(source));
        Ok(selected.map(|(source, reason)| format!("topic '{source}': {reason}")).collect())
    }

    /// Returns a reason for each selected partition that lacks pending records of its source, or the deliveries up to
    /// the time when its timers were read. A group may have consumed those, and the mirror may lack their originals.
    async fn timer_blockers(&self, selector: &Selector) -> Reply<Vec<String>> {
        let (started_at, lagging) = (reactor::now(), || self.report.borrow().missing_deliveries(selector));
        while lagging().is_some() && started_at.elapsed() < DELIVERIES_WAIT {
            reactor::sleep(RECONCILE_DELAY).await;
            require_all(&self.read_progress().await)?;
        }
        let first_hidden = timers::first_hidden(&self.context, &self.name).await?;
        let (report, mut blockers) = (self.report.borrow(), Vec::from_iter(lagging()));
        // Only read-only mirrors report their progress.
        for key @ (topic, index) in report.progress.keys().filter(|(topic, _)| selector.matches(topic)) {
            let Some(timers) = report.current_timers(key) else { continue };
            if timers
                .oldest_unresolved
                .is_some_and(|oldest| first_hidden.get(key).is_none_or(|first| oldest < *first))
            {
                blockers.push(format!(
                    "topic '{topic}': partition {index} was copied without some pending delayed records or half \
                     messages; wait for their delivery, or allow the link to describe the source cluster and delete the mirror to copy it again"
                ));
            }
        }
        Ok(blockers)
    }

    /// Reads the source's timers for the mirrors that are `promoting`. An ordinary round reads them for the promoted
    /// topics that have grown there, and once for all others, to report a missing permission early.
    async fn read_timers(&mut self, topics: &Topics, promoting: Option<&Selector>) -> Result<(), LinkError> {
        let (image, mut keys) = (self.context.shard.image(), Vec::new());
        for (source, mirror, topic) in mirrors(&image, find(&image, &self.name)?) {
            let report = self.report.borrow();
            let is_needed = |key: &&PartitionKey| match (promoting, mirror.state.is_read_only()) {
                (Some(selector), true) => selector.matches(source),
                (None, true) => !report.timers.contains_key(*key),
                (_, false) => report.current_timers(key).is_none(),
            };
            if topic.config.delay_enable && topics.contains_key(source) {
                keys.extend(report.ends_of(source).map(|(key, _)| key).filter(is_needed).cloned());
            }
        }
        let read = timers::read(&mut self.source, topics, keys).await?;
        self.report.borrow_mut().update_timers(read);
        Ok(())
    }

    /// Reads a cut, and synchronizes ACLs and topics on the way. A failure to copy ACLs is returned with the cut,
    /// unless it keeps a mirror from being created.
    async fn survey(&mut self, require_stable: bool) -> Result<(Cut, Option<LinkError>), LinkError> {
        let (context, read_at) = (&self.context, reactor::now());
        let link = find(&context.shard.image(), &self.name)?.clone();
        let (state, selection) = (link.definition.state, self.selection.clone()?);
        if state == LinkState::FailedOver {
            self.source.disconnect();
            return Ok((
                Cut { read_at, groups: Groups::new(), ends: BTreeMap::new(), topics: Topics::new() },
                None,
            ));
        }
        // Topics are synchronized even if the groups cannot be read.
        let groups = if state.is_read_only() {
            Box::pin(groups::read(&mut self.source, &selection, require_stable)).await
        } else {
            Ok(Groups::new())
        };
        let mut topics = Topics::new();
        for (name, topic) in self.source.metadata(None).await? {
            if topics::is_eligible(&name, &topic) && selection.topics.matches(&name) {
                topics.insert(name, topic);
            }
            reactor::yield_if_needed().await;
        }
        let copies_acls = link.definition.copies_acls && state == LinkState::Active;
        // Denials must be in place before a mirror exists, whereas grants are copied only for existing mirrors.
        if copies_acls && topics.keys().any(|name| !link.mirrors.contains_key(name.as_str())) {
            Box::pin(acls::synchronize(context, &mut self.source, &link, &selection)).await?;
        }
        let problems = Box::pin(topics::synchronize(context, &mut self.source, &self.name, &topics)).await?;
        self.report.borrow_mut().topic_problems = problems;
        let acl_error = if copies_acls {
            Box::pin(acls::synchronize(context, &mut self.source, &link, &selection)).await.err()
        } else {
            None
        };
        let image = context.shard.image();
        let current: BTreeMap<_, _> =
            mirrors(&image, find(&image, &self.name)?).map(|entry| (entry.0, entry.1)).collect();
        topics.retain(|name, topic| {
            current.get(name.as_str()).is_some_and(|mirror| {
                mirror.state != LinkState::FailedOver && has_source(mirror, topic.topic_id)
            })
        });
        let ends = self.source.offsets(&topics, Boundary::HighWatermark).await?;
        let (mut report, now) = (self.report.borrow_mut(), reactor::now());
        let seen =
            |key: &PartitionKey, end: i64| report.source_ends.get(key).copied().filter(|seen| seen.0 == end);
        let source_ends =
            ends.iter().map(|(key, &end)| (key.clone(), seen(key, end).unwrap_or((end, now)))).collect();
        (report.source_ends, report.contacted_at) = (source_ends, Some(now));
        let mut groups = groups?;
        groups::retain_topics(&mut groups, |topic| {
            topics.contains_key(topic) && current.get(topic).is_some_and(|mirror| mirror.state.is_read_only())
        });
        report.groups =
            groups.keys().map(|id| (id.clone(), report.groups.get(id).cloned().flatten())).collect();
        Ok((Cut { read_at, groups, ends, topics }, acl_error))
    }

    /// Asks every shard how far its mirror partitions have come, and returns the nodes that did not respond.
    async fn read_progress(&self) -> BTreeSet<i32> {
        let replies = gather_shards(&self.context, &ListProgress { link: self.name.clone() }).await;
        let Gathered { found, missing_nodes } = Gathered::of_replies(&self.context, replies);
        let rows = found.into_iter();
        let progress =
            rows.flatten().map(|(topic, index, end, problem)| ((Str::from(topic), index), (end, problem)));
        self.report.borrow_mut().progress = progress.collect();
        missing_nodes
    }

    /// Returns whether every read-only mirror has committed its part of a cut.
    fn has_reached(&self, cut: &Cut) -> bool {
        let (image, report) = (self.context.shard.image(), self.report.borrow());
        let Some(link) = image.links().get(&self.name) else { return false };
        cut.ends.iter().all(|(key, end)| {
            let is_writable =
                link.mirrors.get(key.0.as_str()).is_some_and(|mirror| !mirror.state.is_read_only());
            is_writable || report.has_reached(key, *end)
        })
    }

    async fn commit_if_reached(&mut self) {
        let Some(mut cut) = self.pending.take() else { return };
        if !self.has_reached(&cut) {
            // A cut can never be reached if the source has since lost some of its records.
            let report = self.report.borrow();
            let is_reachable = cut
                .ends
                .iter()
                .all(|(key, end)| report.source_ends.get(key).is_some_and(|now| now.0 >= *end));
            self.pending = is_reachable.then_some(cut);
            return;
        }
        let image = self.context.shard.image();
        // The offsets of a stopped mirror may refer to other records than it has.
        groups::retain_topics(&mut cut.groups, |name| {
            let mirror = image.links().get(&self.name).and_then(|link| link.mirrors.get(name));
            mirror.zip(cut.topics.get(name)).is_some_and(|(mirror, topic)| {
                mirror.state == LinkState::Active
                    && mirror.stopped.is_empty()
                    && has_source(mirror, topic.topic_id)
            })
        });
        let outcomes = groups::commit(&self.context, &self.name, &cut.groups).await;
        let mut report = self.report.borrow_mut();
        report.groups.extend(outcomes.into_iter().map(|(id, outcome)| (id, Some(outcome))));
        report.offsets_read_at = Some(cut.read_at);
    }

    /// Records that mirrors have caught up. This ends `--skip-gap`, and renews the time from which a compacted mirror
    /// could miss tombstones.
    async fn note_caught_up(&mut self) -> Result<(), LinkError> {
        let (image, now_ms) = (self.context.shard.image(), reactor::wall_clock_ms());
        let (mut previous, mut changes) = (std::mem::take(&mut self.targets), Vec::new());
        for (source, mirror, topic) in read_only(&image, find(&image, &self.name)?) {
            let report = self.report.borrow();
            let is_due = topic.config.is_compacted()
                && now_ms - mirror.caught_up_ms > tombstone_window_ms(&self.context, &topic.config) / 4;
            if !is_due && !mirror.skips_gaps {
                continue;
            }
            let id = (mirror.topic, mirror.generation);
            let current =
                || (now_ms, report.ends_of(source).map(|(key, (end, _))| (key.clone(), *end)).collect());
            let (read_ms, ends): Target = previous.remove(&id).unwrap_or_else(current);
            if !ends.iter().all(|(key, end)| report.has_reached(key, *end)) {
                self.targets.insert(id, (read_ms, ends));
            } else if !ends.is_empty() {
                changes.push(Change::of_mirror(&self.name, source, mirror, move |mirror| {
                    (mirror.caught_up_ms, mirror.skips_gaps) = (read_ms, false);
                }));
            }
        }
        commit_all(&self.context, changes).await?;
        Ok(())
    }
}
