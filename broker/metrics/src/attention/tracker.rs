//! Keeps the recent history of backlogs, and finds the symptoms that only a trend shows.

use std::collections::{BTreeMap, VecDeque};

use super::{BACKLOGS_MAX, Backlog, Finding, Subject, Symptom};

/// How far back the history reaches.
const HISTORY_MS: i64 = 3_600_000;
/// The maximum number of samples in a series. See [`push_thinned`].
const SAMPLES_MAX: usize = 240;
/// The shortest time over which a trend is judged. Each third of it needs a new report from every source.
pub(super) const TREND_MS_MIN: i64 = 21_000;
/// The least error that is expected in the age of a backlog.
const AGE_ERROR_MS_MIN: i64 = 5_000;
/// The maximum number of subjects with a history. It includes subjects that have no backlog anymore.
const TRACKED_MAX: usize = 2 * BACKLOGS_MAX;

/// A backlog at one time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Point {
    /// The time in milliseconds since the Unix epoch.
    pub at_ms: i64,
    pub messages: u64,
    /// The age of the oldest message, if it is known.
    pub lag_seconds: Option<u32>,
}

/// The history of the cluster's backlogs. Each round consists of [`Self::begin_round`], one [`Self::observe`] for each
/// backlog, and [`Self::finish_round`].
#[derive(Debug, Default)]
pub struct Tracker {
    tracked: BTreeMap<Subject, Tracked>,
    total: VecDeque<Point>,
    /// The sum of the current round.
    current: Option<Point>,
}

#[derive(Debug, Default)]
struct Tracked {
    /// The samples, oldest first. Of the samples without messages, it has only the first and the last of each run.
    points: VecDeque<Point>,
    /// Since when the backlog has had no consumer, and has not shrunk.
    unattended_since_ms: Option<i64>,
    /// Since when the backlog has been growing in spite of its consumers.
    behind_since_ms: Option<i64>,
    standstill: Option<Standstill>,
}

/// A time in which a backlog has not shrunk, and its oldest message has stayed. It outlasts the consumers, so it shows
/// one that crashes at a message and is restarted, or that has left after hanging.
#[derive(Debug)]
struct Standstill {
    since_ms: i64,
    /// When the oldest message arrived, as estimated at the start.
    oldest_ms: Option<i64>,
    /// The latest [`Backlog::client`], while there is a consumer. It is empty for several.
    client: Option<String>,
    /// How often a consumer has arrived or has been replaced, and when that last happened.
    arrivals: u32,
    arrived_ms: i64,
    /// When the subject was last listed as stuck or without consumers.
    listed_ms: Option<i64>,
}

/// Appends a sample to a series. A full series first loses every second sample of its older half, so that it covers a
/// long time and still has all recent samples.
pub fn push_thinned<T>(series: &mut VecDeque<T>, sample: T) {
    if series.len() >= SAMPLES_MAX {
        let mut index = 0..;
        series.retain(|_| index.next().is_some_and(|index| index % 2 == 0 || index >= SAMPLES_MAX / 2));
    }
    series.push_back(sample);
}

/// Returns the lowest and the highest value in each third of the time from `start_ms` to `end_ms`, or `None` if one has
/// no sample.
pub(super) fn ranges_by_third(
    newest_first: impl Iterator<Item = (i64, u64)>,
    start_ms: i64,
    end_ms: i64,
) -> Option<[(u64, u64); 3]> {
    let mut ranges = [None; 3];
    for (at_ms, value) in newest_first.take_while(|(at_ms, _)| *at_ms >= start_ms) {
        let third = (3 * (at_ms - start_ms) / (end_ms - start_ms).max(1)).min(2) as usize;
        let (low, high) = ranges[third].unwrap_or((value, value));
        ranges[third] = Some((low.min(value), high.max(value)));
    }
    Some([ranges[0]?, ranges[1]?, ranges[2]?])
}

impl Point {
    fn empty(at_ms: i64) -> Self {
        Self { at_ms, messages: 0, lag_seconds: Some(0) }
    }
}

impl Tracker {
    /// Starts a round. `omitted_messages` are in backlogs that will not be observed.
    pub fn begin_round(&mut self, now_ms: i64, omitted_messages: u64) {
        // The wall clock can step backwards.
        let at_ms = self.total.back().map_or(now_ms, |last| now_ms.max(last.at_ms + 1));
        self.current = Some(Point { messages: omitted_messages, ..Point::empty(at_ms) });
    }

    /// Records a backlog, and returns its symptom if its trend is one. `after_ms` is the setting `attention.after.ms`.
    pub fn observe(&mut self, backlog: &Backlog, after_ms: i64) -> Option<Finding> {
        let total = self.current.as_mut().filter(|_| backlog.messages > 0)?;
        let lag_seconds = backlog.age_ms.map(|age_ms| u32::try_from(age_ms / 1000).unwrap_or(u32::MAX));
        total.messages = total.messages.saturating_add(backlog.messages);
        total.lag_seconds = total.lag_seconds.max(lag_seconds.filter(|_| !backlog.may_wait));
        let tracked = self.tracked.entry(backlog.subject.clone()).or_default();
        let previous = tracked.points.back().copied();
        if let Some(last_round) = self.total.back()
            && previous.is_none_or(|previous| previous.at_ms < last_round.at_ms)
        {
            push(&mut tracked.points, Point::empty(last_round.at_ms));
        }
        push(&mut tracked.points, Point { at_ms: total.at_ms, messages: backlog.messages, lag_seconds });
        let has_shrunk = previous.is_some_and(|previous| backlog.messages < previous.messages);
        tracked.watch_standstill(backlog, has_shrunk, total.at_ms, after_ms);
        if backlog.consumers > 0 || has_shrunk {
            tracked.unattended_since_ms = None;
        } else {
            tracked.unattended_since_ms.get_or_insert(total.at_ms);
        }
        let found = tracked.assess(backlog, total.at_ms, after_ms);
        let (symptom, since_ms) = found.or_else(|| tracked.unresolved(backlog, total.at_ms, after_ms))?;
        if let (Symptom::Stuck | Symptom::NoConsumers, Some(it)) = (symptom, &mut tracked.standstill) {
            it.listed_ms = Some(total.at_ms);
        }
        let finding =
            Finding::new(symptom, backlog.subject.clone(), &backlog.protocol, since_ms, backlog.messages);
        let detail = match symptom {
            Symptom::Stuck => "its consumers keep reconnecting, and finish no message",
            Symptom::Unknown => "its consumers have changed, but its oldest message is still unfinished",
            _ => "",
        };
        Some(Finding { client: backlog.client.clone(), detail: detail.to_owned(), ..finding })
    }

    /// Records that the owner of a subject reports a stuck consumer.
    pub fn note_stuck(&mut self, subject: &Subject, now_ms: i64) {
        if let Some(standstill) = self.tracked.get_mut(subject).and_then(|it| it.standstill.as_mut()) {
            standstill.listed_ms = Some(now_ms);
        }
    }

    /// Ends a round. The subjects that were not observed have no backlog.
    pub fn finish_round(&mut self) {
        let Some(total) = self.current.take() else { return };
        let mut excess = self.tracked.len().saturating_sub(TRACKED_MAX);
        self.tracked.retain(|_, tracked| match tracked.points.back().copied() {
            Some(last) if last.at_ms == total.at_ms => true,
            Some(last) if excess == 0 && total.at_ms - last.at_ms < HISTORY_MS => {
                if last.messages > 0 {
                    push(&mut tracked.points, Point::empty(total.at_ms));
                    *tracked = Tracked { points: std::mem::take(&mut tracked.points), ..Tracked::default() };
                }
                true
            }
            _ => {
                excess = excess.saturating_sub(1);
                false
            }
        });
        push(&mut self.total, total);
    }

    /// Returns the history of a subject, or with `None` of the sum of all backlogs, oldest first. The intervals between
    /// the points differ.
    pub fn history(&self, subject: Option<&Subject>) -> Vec<Point> {
        let Some(subject) = subject else { return self.total.iter().copied().collect() };
        let (Some(first), Some(last)) = (self.total.front(), self.total.back()) else { return Vec::new() };
        let mut points: Vec<_> =
            self.tracked.get(subject).into_iter().flat_map(|it| &it.points).copied().collect();
        if points.first().is_none_or(|point| point.messages == 0 && point.at_ms > first.at_ms) {
            points.insert(0, Point::empty(first.at_ms));
        }
        if points.last().is_some_and(|point| point.at_ms < last.at_ms) {
            points.push(Point::empty(last.at_ms));
        }
        points
    }
}

impl Tracked {
    fn watch_standstill(&mut self, backlog: &Backlog, has_shrunk: bool, now_ms: i64, after_ms: i64) {
        let oldest_ms = backlog.age_ms.map(|age_ms| now_ms.saturating_sub_unsigned(age_ms));
        // Ages are a few seconds old when they arrive.
        let error_ms = (after_ms / 4).max(AGE_ERROR_MS_MIN);
        self.standstill
            .take_if(|it| has_shrunk || oldest_ms > it.oldest_ms.map(|ms| ms.saturating_add(error_ms)));
        // Of several consumers, the named one changes without any of them leaving.
        let client =
            (backlog.consumers > 0).then_some(if backlog.consumers == 1 { &*backlog.client } else { "" });
        let standstill = self.standstill.get_or_insert_with(|| Standstill {
            since_ms: now_ms,
            oldest_ms,
            client: client.map(str::to_owned),
            arrivals: 0,
            arrived_ms: now_ms,
            listed_ms: None,
        });
        if standstill.client.as_deref() != client {
            standstill.client = client.map(str::to_owned);
            if client.is_some() {
                (standstill.arrivals, standstill.arrived_ms) = (standstill.arrivals + 1, now_ms);
            }
        }
    }

    /// Keeps a subject listed while a new consumer has yet to show whether it makes progress or fails like the last one.
    fn unresolved(&self, backlog: &Backlog, now_ms: i64, after_ms: i64) -> Option<(Symptom, i64)> {
        let standstill = self.standstill.as_ref().filter(|_| !backlog.may_wait)?;
        (now_ms - standstill.listed_ms? <= 2 * after_ms).then_some((Symptom::Unknown, standstill.since_ms))
    }

    fn assess(&mut self, backlog: &Backlog, now_ms: i64, after_ms: i64) -> Option<(Symptom, i64)> {
        let behind_since_ms = self.behind_since_ms.take();
        // Consumers that are close to the end of a busy topic have many messages, but only young ones.
        if backlog.may_wait || backlog.age_ms.is_some_and(|age_ms| age_ms < after_ms as u64 / 2) {
            return None;
        }
        let standstill = self.standstill.as_ref().filter(|it| now_ms - it.since_ms >= after_ms);
        if let Some(it) = standstill.filter(|it| it.arrivals >= 2 && now_ms - it.arrived_ms <= 2 * after_ms) {
            return Some((Symptom::Stuck, it.since_ms));
        }
        let abandoned_ms = standstill.filter(|it| it.client.is_none()).map(|it| it.since_ms);
        let unattended_ms = self.unattended_since_ms.filter(|since_ms| now_ms - since_ms >= after_ms);
        if let Some(since_ms) = abandoned_ms.into_iter().chain(unattended_ms).min() {
            return Some((Symptom::NoConsumers, since_ms));
        }
        let start_ms = now_ms - (2 * after_ms).max(TREND_MS_MIN);
        let samples = self.points.iter().rev().map(|point| (point.at_ms, point.messages));
        let [first, second, last] = ranges_by_third(samples, start_ms, now_ms)?;
        // Comparing the minimums ignores the intervals between commits. A burst that is being worked off can raise them
        // too, but it has either begun within the window or passed its peak.
        let is_rising = first.0 < second.0 && second.0 < last.0 && first.1 < last.0;
        let is_growing = is_rising && first.0 > 0 && second.1 <= last.1;
        let is_shrinking = last.1 < first.1 && last.0 < first.0;
        let is_behind = is_growing || (behind_since_ms.is_some() && !is_shrinking && last.1 > first.0);
        self.behind_since_ms = is_behind.then(|| behind_since_ms.unwrap_or(start_ms));
        let symptom = if backlog.consumers == 0 { Symptom::NoConsumers } else { Symptom::FallingBehind };
        self.behind_since_ms.map(|since_ms| (symptom, since_ms))
    }
}

fn push(points: &mut VecDeque<Point>, point: Point) {
    while points.front().is_some_and(|first| point.at_ms - first.at_ms > HISTORY_MS) {
        points.pop_front();
    }
    push_thinned(points, point);
}

#[cfg(test)]
mod tests {
    use super::super::tests::backlog;
    use super::*;

    const AFTER_MS: i64 = 60_000;

    /// Samples a backlog every five seconds for ten minutes, and returns the symptom in each round. `shape` maps the
    /// seconds since the start to the messages and their age in seconds.
    fn symptoms(consumers: u32, shape: impl Fn(u64) -> (u64, u64)) -> Vec<Option<Symptom>> {
        symptoms_with(|_| consumers, shape)
    }

    fn symptoms_with(
        consumers: impl Fn(u64) -> u32,
        shape: impl Fn(u64) -> (u64, u64),
    ) -> Vec<Option<Symptom>> {
        let mut tracker = Tracker::default();
        let round = |seconds: u64| {
            let ((messages, age_s), consumers) = (shape(seconds), consumers(seconds));
            tracker.begin_round(seconds as i64 * 1000, 0);
            let sample = Backlog { consumers, age_ms: Some(age_s * 1000), ..backlog("jobs", messages) };
            let finding = tracker.observe(&sample, AFTER_MS);
            tracker.finish_round();
            finding.map(|finding| finding.symptom)
        };
        (0..600).step_by(5).map(round).collect()
    }

    #[test]
    fn slow_consumer_falls_behind_until_it_catches_up() {
        let found =
            symptoms(1, |s| if s < 300 { (50 * s + s % 15 * 20, s / 2) } else { (30_000 - 50 * s, 100) });
        assert!(found[26..60].iter().all(|it| *it == Some(Symptom::FallingBehind)), "{found:?}");
        assert!(found[..12].iter().chain(&found[85..]).all(Option::is_none), "{found:?}");
    }

    #[test]
    fn healthy_shapes_are_no_symptom() {
        let shapes: [fn(u64) -> (u64, u64); 5] = [
            // The load rises, and the consumer keeps up.
            |s| (100 + 100 * s, 3),
            // The consumer works off a burst.
            |s| if s < 200 { (0, 0) } else { (100_000 - 100 * s, s - 200) },
            // The burst takes 50 seconds to arrive.
            |s| {
                let elapsed = s.saturating_sub(200);
                ((1_000 * elapsed).min(55_000 - 100 * elapsed), elapsed)
            },
            // The records have old timestamps, and the consumer commits every 30 seconds.
            |s| (10 + s % 30 * 100 + s / 100, 86_400),
            // The backlog is old, but constant.
            |_| (500, 3_600),
        ];
        for (index, shape) in shapes.into_iter().enumerate() {
            assert!(symptoms(1, shape).iter().all(Option::is_none), "shape {index}");
        }
    }

    #[test]
    fn backlog_without_consumers_is_reported_unless_it_shrinks() {
        let found = symptoms(0, |s| (7, s));
        assert_eq!((found[11], found[12]), (None, Some(Symptom::NoConsumers)));
        // A client that polls, or that assigns partitions itself, is not a member.
        assert!(symptoms(0, |s| (10_000 - s, 3_600)).iter().all(Option::is_none));
    }

    #[test]
    fn consumer_in_a_crash_loop_is_stuck_unless_it_makes_progress() {
        let restarting = |s| u32::from(s % 20 != 0);
        assert!(symptoms_with(restarting, |s| (50, s))[12..].iter().all(|it| *it == Some(Symptom::Stuck)));
        assert!(
            symptoms_with(restarting, |_| (50, 100)).iter().all(Option::is_none),
            "the oldest message changes"
        );
    }

    #[test]
    fn hung_consumer_that_leaves_is_reported_without_a_gap() {
        let found = symptoms_with(|s| u32::from(s < 300), |s| (50, s));
        assert_eq!((found[59], found[60]), (None, Some(Symptom::NoConsumers)));
    }

    #[test]
    fn restarted_consumer_is_unknown_until_it_makes_progress() {
        let found = symptoms_with(|s| u32::from(s >= 100), |s| (if s < 150 { 50 } else { 49 }, s));
        assert_eq!(found[19], Some(Symptom::NoConsumers));
        assert!(found[20..30].iter().all(|it| *it == Some(Symptom::Unknown)), "{found:?}");
        assert!(found[30..].iter().all(Option::is_none), "{found:?}");
    }

    #[test]
    fn stuck_group_stays_listed_while_its_owner_judges_a_new_member() {
        let (mut tracker, jobs) = (Tracker::default(), backlog("jobs", 5));
        let round = |seconds: i64| {
            if seconds == 60 {
                tracker.note_stuck(&jobs.subject, seconds * 1000);
            }
            tracker.begin_round(seconds * 1000, 0);
            let finding = tracker.observe(&jobs, AFTER_MS);
            tracker.finish_round();
            finding.map(|finding| finding.symptom)
        };
        let unknown = Some(Symptom::Unknown);
        assert_eq!([0, 60, 80, 180, 185].map(round), [None, unknown, unknown, unknown, None]);
    }

    #[test]
    fn history_is_bounded_and_covers_the_last_hour() {
        let (mut tracker, busy, brief) = (Tracker::default(), backlog("busy", 5), backlog("brief", 9));
        for round in 0..2_000 {
            tracker.begin_round(round * 5_000, 1);
            tracker.observe(&busy, AFTER_MS);
            if round == 1_990 {
                tracker.observe(&brief, AFTER_MS);
            }
            tracker.finish_round();
        }
        let points = tracker.history(Some(&busy.subject));
        let span_ms = points[points.len() - 1].at_ms - points[0].at_ms;
        assert!(points.len() <= SAMPLES_MAX && (HISTORY_MS / 2..=HISTORY_MS).contains(&span_ms), "{span_ms}");
        let messages = |subject| tracker.history(subject).iter().map(|it| it.messages).collect::<Vec<_>>();
        assert_eq!(messages(Some(&brief.subject)), [0, 0, 9, 0, 0]);
        assert_eq!(messages(None).into_iter().max(), Some(15));
    }
}
