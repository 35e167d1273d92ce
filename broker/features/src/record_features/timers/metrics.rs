//! Counts the hidden records that a leader appends, and measures its timers in the background, so that a scrape only
//! reads the latest result.
//!
//! Followers have the same timers but report nothing, so the sum over all nodes counts each partition once.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use broker_metrics::discards::Reason;
use broker_metrics::timers::{TimerGauges, TimersByTopic};
use broker_server::context::Context;
use broker_shard::shard::Shard;
use reactor::Priority;
use wire::kafka::Uuid;
use wire::kafka::hidden::{Decision, Mark};

use super::leader::Outcome;
use super::records::read_record;
use super::{ReplicaTimers, TimerStats, Timers};
use crate::Features;

/// The shortest and the longest pause between two measurements.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Between those limits, a pause is this many times as long as the measurement before it.
const PAUSE_FACTOR: u32 = 20;

/// What one produced batch adds to the counters if it is appended.
#[derive(Default)]
pub(super) struct BatchCounts {
    scheduled: u64,
    canceled: u64,
    duplicates: u64,
}

impl BatchCounts {
    /// Counts a hidden record. A command counts through its outcome instead, which a repeated one does not have.
    pub(super) fn add_mark(&mut self, mark: Mark) {
        self.scheduled += u64::from(matches!(mark, Mark::Delayed { .. }));
        self.duplicates += u64::from(matches!(mark, Mark::Duplicate { .. }));
    }

    pub(super) fn add_outcome(&mut self, outcome: Outcome) {
        self.scheduled += u64::from(outcome == Outcome::Decided(Decision::Commit));
        self.canceled +=
            u64::from(matches!(outcome, Outcome::Decided(Decision::Cancel | Decision::Rollback)));
    }

    pub(super) fn record(&self, shard: &Shard, topic: Uuid) {
        shard.metrics.timers_scheduled.add(self.scheduled);
        shard.count_discards(Reason::Canceled, topic, self.canceled);
        shard.count_discards(Reason::Duplicate, topic, self.duplicates);
    }
}

impl Timers {
    /// Returns the latest measurement of the partitions that this shard leads.
    pub fn gauges(&self) -> Arc<TimersByTopic> {
        self.gauges.borrow().clone()
    }
}

/// Starts the task that measures the timers of this shard.
pub(crate) fn spawn(features: &Rc<Features>) {
    reactor::spawn(Priority::Background, "timer-metrics", measure(Rc::clone(features))).detach();
}

async fn measure(features: Rc<Features>) {
    loop {
        let (started_at, mut topics) = (reactor::now(), TimersByTopic::default());
        for timers in features.timers.all() {
            if timers.is_leader() {
                topics.add(timers.partition.id.topic, timers.measure().await);
            }
            reactor::yield_if_needed().await;
        }
        features.timers.gauges.replace(Arc::new(topics));
        reactor::tick((started_at.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX)).await;
    }
}

impl ReplicaTimers {
    /// Counts and logs records that the log has lost before their delivery.
    pub(super) fn report_deleted(&self, context: &Context, records: u64) {
        context.shard.count_discards(Reason::Overtaken, self.partition.id.topic, records);
    }

    async fn measure(&self) -> TimerGauges {
        let oldest_undecided_age_ms = self.oldest_undecided_age_ms().await.unwrap_or(0);
        let TimerStats { pending, undecided, lag_ms, .. } = self.stats();
        // Without a pending record, retention waits only for a moment, until the log is replayed.
        let is_pinned = self.with_state(|state| state.oldest_unresolved().is_some());
        let pinned_bytes = if is_pinned { self.partition.log.pinned_bytes() } else { 0 };
        TimerGauges { lag_ms, pinned_bytes, oldest_undecided_age_ms, undecided, pending }
    }

    /// Returns `None` if no half message is undecided, or if the oldest one cannot be read.
    async fn oldest_undecided_age_ms(&self) -> Option<u64> {
        let offset = self.with_state(|state| state.next_undecided(0))?;
        let Mark::Half { appended_ms } = read_record(&self.partition, offset).await.ok()??.mark()? else {
            return None;
        };
        u64::try_from(reactor::wall_clock_ms() - appended_ms).ok()
    }
}
