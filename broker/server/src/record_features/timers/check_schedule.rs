//! Remembers how often and when the undecided half messages of a partition were checked. This module does no I/O.
//!
//! Half messages are checked in offset order and at a fixed interval, so neighbors have the same history. The
//! schedule therefore stores ranges of offsets, and its size does not depend on the number of half messages.

use std::ops::Range;

/// The approximate number of spans for a steady stream of half messages that stay undecided.
const SPANS_TARGET: i64 = 512;

/// A range of offsets whose undecided half messages have the same history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Span {
    pub(super) offsets: Range<i64>,
    /// The number of check-backs that were written for each half message.
    pub(super) checks: i32,
    /// The time of the latest check-back, or of the failed attempt to read the half messages.
    pub(super) checked_ms: i64,
    /// The value of `checked_ms` before the span absorbed its successors.
    opened_ms: i64,
}

/// The check-backs of one partition under one leadership. Times are in milliseconds on any monotonic clock.
#[derive(Debug, Default)]
pub(super) struct CheckSchedule {
    /// Disjoint spans in offset order. No half message between two spans needs further check-backs.
    spans: Vec<Span>,
    unchecked_from: i64,
}

impl CheckSchedule {
    /// Returns the offset from which no half message has been checked.
    pub(super) fn unchecked_from(&self) -> i64 {
        self.unchecked_from
    }

    /// Returns the span that has waited longest.
    pub(super) fn next_span(&self) -> Option<Span> {
        self.spans.iter().min_by_key(|span| span.checked_ms).cloned()
    }

    /// Ends the check-backs for `offsets`, which must start a span or the unchecked offsets.
    pub(super) fn remove(&mut self, offsets: &Range<i64>) {
        if let Ok(index) = self.spans.binary_search_by_key(&offsets.start, |span| span.offsets.start) {
            let rest = &mut self.spans[index].offsets;
            assert!(offsets.end <= rest.end, "{offsets:?} exceeds the span {rest:?}");
            rest.start = offsets.end;
            if rest.is_empty() {
                self.spans.remove(index);
            }
        } else {
            assert_eq!(offsets.start, self.unchecked_from, "half messages are checked in offset order");
            self.unchecked_from = offsets.end;
        }
    }

    /// Records that `offsets`, which must start a span or the unchecked offsets, have now had `checks` check-backs.
    ///
    /// They join the preceding span if that reached the same count within the last `slack_ms`. This postpones
    /// that span's next check-back, but never brings one forward.
    pub(super) fn record(&mut self, offsets: Range<i64>, checks: i32, now_ms: i64, slack_ms: i64) {
        self.remove(&offsets);
        let index = self.spans.partition_point(|span| span.offsets.start < offsets.start);
        match self.spans[..index].last_mut() {
            Some(previous) if previous.checks == checks && now_ms - previous.opened_ms < slack_ms => {
                (previous.offsets.end, previous.checked_ms) = (offsets.end, now_ms);
            }
            _ => self.spans.insert(index, Span { offsets, checks, checked_ms: now_ms, opened_ms: now_ms }),
        }
    }
}

/// Returns the time by which a check-back may be postponed to keep the schedule small: 0.9 s by default, and at
/// most one interval.
pub(super) fn slack_ms(interval_ms: i64, checks_max: i32) -> i64 {
    interval_ms.saturating_mul(i64::from(checks_max).min(SPANS_TARGET)) / SPANS_TARGET
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partly_checked_span_is_split_and_its_rest_comes_first() {
        let mut schedule = CheckSchedule::default();
        let next = |schedule: &CheckSchedule| schedule.next_span().map(|span| (span.offsets, span.checks));
        schedule.record(0..10, 1, 0, 5);
        schedule.record(10..20, 1, 5, 5);
        schedule.record(0..4, 2, 100, 5);
        assert_eq!(next(&schedule), Some((4..10, 1)));
        schedule.remove(&(4..10));
        schedule.record(10..20, 2, 104, 5);
        assert_eq!((next(&schedule), schedule.unchecked_from()), (Some((0..20, 2)), 20));
        schedule.remove(&(0..20));
        assert_eq!(next(&schedule), None);
    }

    #[test]
    fn million_half_messages_get_every_check_on_time_from_a_small_schedule() {
        const INTERVAL_MS: i64 = 30_000;
        const CHECKS_MAX: i32 = 15;
        const STEP_MS: i64 = 100;
        const PER_STEP: i64 = 200;
        const STEPS: usize = 5_000;
        let (mut schedule, slack_ms) = (CheckSchedule::default(), slack_ms(INTERVAL_MS, CHECKS_MAX));
        // For the half messages that arrive in each step: the number of check-backs, and the time of the last.
        let (mut history, mut parked) = (Vec::new(), 0);
        for now_ms in (0..1_000_000).step_by(STEP_MS as usize) {
            while let Some(span) = schedule.next_span().filter(|span| now_ms - span.checked_ms >= INTERVAL_MS)
            {
                let offsets = span.offsets.start..span.offsets.start + PER_STEP;
                let (checks, checked_ms) = history[(offsets.start / PER_STEP) as usize];
                assert_eq!(checks, span.checks);
                assert!((INTERVAL_MS..=INTERVAL_MS + slack_ms).contains(&(now_ms - checked_ms)));
                history[(offsets.start / PER_STEP) as usize] = (checks + 1, now_ms);
                if checks == CHECKS_MAX {
                    schedule.remove(&offsets);
                    parked += PER_STEP;
                } else {
                    schedule.record(offsets, checks + 1, now_ms, slack_ms);
                }
            }
            if history.len() < STEPS {
                let from = schedule.unchecked_from();
                schedule.record(from..from + PER_STEP, 1, now_ms, slack_ms);
                history.push((1, now_ms));
            }
            assert!(schedule.spans.len() < 600, "{} spans", schedule.spans.len());
        }
        assert_eq!((parked, schedule.next_span()), (1_000_000, None));
    }
}
