//! The latest observations of a link, and the status that follows from it. This module does no I/O.

use std::collections::BTreeMap;

use broker_metadata::image::{MetadataImage, Topic};
use broker_metadata::links::Link;
use broker_metadata::records::link::{LinkState, Mirror};
use broker_operations::link::{self as api, Group, GroupState, State, Summary};
use reactor::Instant;
use wire::kafka::Str;

use super::groups::Outcome;
use super::timers::{SourceTimers, parks_for_writable_topic};
use crate::changes::{mirrors, read_only};
use crate::copy::CONNECTING;
use crate::selector::Selector;
use crate::source::PartitionKey;

/// The note for a topic that has state which no consumer can see.
const NOT_COPIED: &str = "delivery counts and the state of AMQP queues are not copied";

/// The latest observations of a link. They are not durable, and are rebuilt by the next synchronization.
#[derive(Default)]
pub(super) struct Report {
    /// When the last finished synchronization began.
    pub(super) attempted_at: Option<Instant>,
    /// Why that synchronization failed.
    pub(super) error: Option<String>,
    /// When `source_ends` was read.
    pub(super) contacted_at: Option<Instant>,
    /// The source's high watermarks, each with the time when it was first seen.
    pub(super) source_ends: BTreeMap<PartitionKey, (i64, Instant)>,
    /// The timers of the source's partitions with `delay.enable`. They are kept current from a promotion on.
    pub(super) timers: BTreeMap<PartitionKey, SourceTimers>,
    /// Why the last attempt to read `timers` failed.
    pub(super) timers_error: Option<String>,
    /// The high watermark of each mirror partition whose leader responded, and its problem if it has one.
    pub(super) progress: BTreeMap<PartitionKey, (i64, Option<String>)>,
    /// The source topics that could not be created or updated here, with the reasons.
    pub(super) topic_problems: BTreeMap<Str, String>,
    /// The source's groups, each with the result of its last commit, or `None` before the first.
    pub(super) groups: BTreeMap<Str, Option<Outcome>>,
    /// When the offsets that were last committed had been read from the source.
    pub(super) offsets_read_at: Option<Instant>,
    /// Whether newer offsets have been waiting for the mirrors for a long time.
    pub(super) has_stale_offsets: bool,
    /// Whether the source has been unreadable for a long time.
    pub(super) has_lost_source: bool,
}

/// The figures that a link contributes to the metrics.
#[derive(Clone, Copy, Default)]
pub(super) struct Totals {
    pub(super) lag: u64,
    pub(super) stopped_partitions: u64,
    pub(super) is_failing: bool,
    /// Whether the link degrades the health of the cluster.
    pub(super) is_stalled: bool,
    pub(super) written_after_promotion: u64,
}

impl Report {
    /// Returns the source's partitions of a topic, with their high watermarks and since when they have had them.
    pub(super) fn ends_of(
        &self,
        topic: &str,
    ) -> impl Iterator<Item = (&PartitionKey, &(i64, Instant))> + use<'_> {
        let topic = Str::from(topic);
        self.source_ends.range((topic.clone(), 0)..=(topic, i32::MAX))
    }

    /// Like [`Self::ends_of`], but without the records that the source's timers have appended at the end.
    pub(super) fn produced_ends_of(
        &self,
        topic: &str,
    ) -> impl Iterator<Item = (&PartitionKey, i64)> + use<'_> {
        self.ends_of(topic)
            .map(|(key, &(end, _))| (key, self.current_timers(key).map_or(end, |timers| timers.produced_end)))
    }

    /// Returns the sum of the [offsets that producers have reached](Self::produced_ends_of) in a topic of the source.
    pub(super) fn total_end(&self, topic: &str) -> i64 {
        self.produced_ends_of(topic).fold(0, |sum, (_, end)| sum.saturating_add(end))
    }

    /// Returns the timers of a partition of the source, unless its log is known to have grown since they were read.
    pub(super) fn current_timers(&self, key: &PartitionKey) -> Option<&SourceTimers> {
        let (end, _) = self.source_ends.get(key)?;
        self.timers.get(key).filter(|timers| timers.high_watermark >= *end)
    }

    /// Stores timers that were just read, with the earliest time since which their producers are known to be idle.
    pub(super) fn update_timers(&mut self, read: BTreeMap<PartitionKey, SourceTimers>) {
        for (key, mut timers) in read {
            let previous = self.timers.get(&key).map(|previous| (previous.produced_end, previous.idle_since));
            for (end, since) in previous.into_iter().chain(self.source_ends.get(&key).copied()) {
                if timers.produced_end <= end {
                    timers.idle_since = timers.idle_since.min(since);
                }
            }
            self.timers.insert(key, timers);
        }
        self.timers.retain(|key, _| self.source_ends.contains_key(key));
    }

    /// Describes a selected mirror partition that is behind the offset at which its source's timers were read.
    pub(super) fn missing_deliveries(&self, selector: &Selector) -> Option<String> {
        self.progress.iter().find_map(|(key @ (topic, index), (reached, _))| {
            let end = self.current_timers(key)?.high_watermark;
            (*reached < end && selector.matches(topic))
                .then(|| format!("topic '{topic}': partition {index} has not reached offset {end}"))
        })
    }

    /// Returns whether a mirror partition has committed everything below `end`.
    pub(super) fn has_reached(&self, key: &PartitionKey, end: i64) -> bool {
        self.progress.get(key).map_or(0, |(reached, _)| *reached) >= end
    }

    /// Returns the number of offsets that a mirror lacks, unless one side is unknown.
    pub(super) fn lag(&self, topic: &str) -> Option<i64> {
        self.ends_of(topic).next()?;
        self.ends_of(topic).try_fold(0_i64, |sum, (key, (end, _))| {
            Some(sum.saturating_add((end - self.progress.get(key)?.0).max(0)))
        })
    }

    /// Returns why a read-only mirror is not following its source, other than by being paused.
    pub(super) fn problem(&self, source: &str, mirror: &Mirror, topic: &Topic) -> Option<String> {
        match mirror.stopped.first() {
            Some((Mirror::ALL_PARTITIONS, reason)) => return Some(reason.clone()),
            Some((index, reason)) => return Some(format!("partition {index}: {reason}")),
            None if mirror.state != LinkState::Active => return None,
            None => {}
        }
        let name = Str::from(source);
        let of_partition = |index| match self.progress.get(&(name.clone(), index)) {
            Some((_, problem)) => problem.clone(),
            None => Some(CONNECTING.to_owned()),
        };
        let mut indexes = 0..topic.partitions.len() as i32;
        self.topic_problems.get(source).cloned().or_else(|| indexes.find_map(of_partition))
    }

    pub(super) fn totals(&self, image: &MetadataImage, link: &Link) -> Totals {
        let has_failed_group =
            self.groups.values().any(|outcome| matches!(outcome, Some(Outcome::Failed(_))));
        let has_error = self.error.is_some()
            || !self.topic_problems.is_empty()
            || has_failed_group
            || self.has_stale_offsets;
        let mut totals = Totals {
            is_failing: has_error && link.definition.state == LinkState::Active,
            ..Totals::default()
        };
        for (source, mirror, topic) in mirrors(image, link) {
            totals.written_after_promotion += u64::from(self.growth(link, source, mirror) > 0);
            if mirror.state.is_read_only() {
                let stopped =
                    topic.partitions.iter().filter(|partition| mirror.is_stopped(partition.index)).count();
                // The cap keeps the sum over all links in range, whatever offsets a source reports.
                totals.lag += self.lag(source).unwrap_or(0).min(1 << 44) as u64;
                totals.stopped_partitions += stopped as u64;
                totals.is_failing |= stopped == 0 && self.problem(source, mirror, topic).is_some();
            }
        }
        totals.is_stalled = link.definition.state == LinkState::Active
            && (totals.stopped_partitions > 0 || self.has_stale_offsets || self.has_lost_source);
        totals
    }

    /// Returns the link's row in `corelane link list`.
    pub(super) fn summary(&self, image: &MetadataImage, link: &Link) -> Summary {
        let age_ms = |time: Option<Instant>| time.map(|time| time.elapsed().as_millis() as u64);
        let lag = read_only(image, link)
            .try_fold(0_i64, |sum, (source, ..)| Some(sum.saturating_add(self.lag(source)?)));
        let (definition, is_copying) = (&link.definition, link.definition.state.is_read_only());
        Summary {
            link: link.name.clone(),
            source: definition.bootstrap.clone(),
            source_cluster_id: definition.cluster_id.clone(),
            state: state_of(definition.state),
            config: definition.config.clone(),
            topic_pattern: definition.topics.clone(),
            group_pattern: definition.groups.clone(),
            prefix: definition.prefix.clone(),
            limit_byte_rate: definition.byte_rate,
            acls: definition.copies_acls,
            mirrors: read_only(image, link).count(),
            skipped: self
                .topic_problems
                .keys()
                .filter(|name| !link.mirrors.contains_key(name.as_str()))
                .count(),
            stopped: read_only(image, link).filter(|(_, mirror, _)| !mirror.stopped.is_empty()).count(),
            lag: lag.filter(|_| self.contacted_at.is_some() && is_copying),
            last_contact_ms: age_ms(self.contacted_at),
            offsets_age_ms: age_ms(self.offsets_read_at.filter(|_| is_copying)),
            error: self.error.clone(),
        }
    }

    /// Returns the summary together with the link's groups and the selected topics.
    pub(super) fn status(
        &self,
        image: &MetadataImage,
        link: &Link,
        is_selected: impl Fn(&str) -> bool,
    ) -> api::Link {
        let mirrored =
            mirrors(image, link).filter(|entry| is_selected(entry.0)).map(|(source, mirror, topic)| {
                let growth = self.growth(link, source, mirror);
                let written = (growth > 0).then(|| {
                    format!("the source's end offsets have advanced by {growth} since the promotion")
                });
                let timers_error = self.timers_error.as_deref().filter(|_| topic.config.delay_enable);
                let note = timers_error.or(topic.config.retention_consumed.then_some(NOT_COPIED));
                api::Topic {
                    topic: topic.name.to_string(),
                    source_topic: source.to_owned(),
                    state: if mirror.stopped.is_empty() { state_of(mirror.state) } else { State::Stopped },
                    reason: written.or_else(|| self.problem(source, mirror, topic)),
                    mirror: Some(api::Mirror {
                        partitions: topic.partitions.len(),
                        lag: self.lag(source).filter(|_| mirror.state.is_read_only()),
                        note: note.map(str::to_owned),
                    }),
                }
            });
        let skipped = self
            .topic_problems
            .iter()
            .filter(|(source, _)| is_selected(source) && !link.mirrors.contains_key(source.as_str()));
        let skipped = skipped.map(|(source, reason)| api::Topic {
            topic: format!("{}{source}", link.definition.prefix),
            source_topic: source.to_string(),
            state: State::Skipped,
            reason: Some(reason.clone()),
            mirror: None,
        });
        let groups = self.groups.iter().map(|(id, outcome)| {
            let (state, reason) = match outcome {
                None => (GroupState::Waiting, Some("no offsets are copied until all mirrors have caught up")),
                Some(Outcome::Synced) if self.has_stale_offsets => {
                    (GroupState::Stale, Some("newer offsets wait for a mirror that lags"))
                }
                Some(Outcome::Synced) => (GroupState::Synced, None),
                Some(Outcome::UsedLocally { .. }) => {
                    (GroupState::Local, Some("the group is used in this cluster, and keeps its own offsets"))
                }
                Some(Outcome::Failed(reason)) => (GroupState::Failed, Some(reason.as_str())),
            };
            Group { group: id.to_string(), state, reason: reason.map(str::to_owned) }
        });
        api::Link {
            summary: self.summary(image, link),
            topics: mirrored.chain(skipped).collect(),
            groups: groups.collect(),
        }
    }

    /// Returns the number of offsets that were written to a source topic after its promotion.
    fn growth(&self, link: &Link, source: &str, mirror: &Mirror) -> i64 {
        if mirror.state == LinkState::Promoted && !parks_for_writable_topic(link, source) {
            self.total_end(source) - mirror.promoted_end
        } else {
            0
        }
    }
}

/// Returns a stored state as clients see it.
pub(crate) fn state_of(state: LinkState) -> State {
    match state {
        LinkState::Active => State::Active,
        LinkState::Paused => State::Paused,
        LinkState::Promoted => State::Promoted,
        LinkState::FailedOver => State::FailedOver,
        LinkState::Detached => State::Detached,
    }
}
