//! The metrics of delayed records and half messages, by topic.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use wire::kafka::Uuid;

/// The timers of one or more partitions. The metric declarations describe each field.
///
/// The derived order ranks the topics for export: those that may need attention come last.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "the fields are named after their metrics")]
pub struct TimerGauges {
    pub lag_ms: u64,
    pub pinned_bytes: u64,
    pub oldest_undecided_age_ms: u64,
    pub undecided: u64,
    pub pending: u64,
}

/// The [`TimerGauges`] of some partitions, combined by topic ID.
#[derive(Debug, Default)]
pub struct TimersByTopic(BTreeMap<Uuid, TimerGauges>);

impl TimersByTopic {
    /// Adds partitions of a topic. Amounts are summed, and of two durations the longer one is kept.
    pub fn add(&mut self, topic: Uuid, gauges: TimerGauges) {
        let total = self.0.entry(topic).or_default();
        total.lag_ms = total.lag_ms.max(gauges.lag_ms);
        total.pinned_bytes += gauges.pinned_bytes;
        total.oldest_undecided_age_ms = total.oldest_undecided_age_ms.max(gauges.oldest_undecided_age_ms);
        total.undecided += gauges.undecided;
        total.pending += gauges.pending;
    }

    /// Combines the results of several shards. Returns every topic, starting with those that may need attention.
    pub fn ranked<'a>(shards: impl Iterator<Item = &'a Self>) -> Vec<(Uuid, TimerGauges)> {
        let mut totals = Self::default();
        shards.flat_map(|shard| &shard.0).for_each(|(topic, gauges)| totals.add(*topic, *gauges));
        let mut ranked = Vec::from_iter(totals.0);
        ranked.sort_by_key(|(_, gauges)| Reverse(*gauges));
        ranked
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_are_combined_and_late_topics_rank_first() {
        let (large, late) = (Uuid([1; 16]), Uuid([2; 16]));
        let gauges = |pending, lag_ms| TimerGauges { lag_ms, pending, ..TimerGauges::default() };
        let mut shards = [TimersByTopic::default(), TimersByTopic::default()];
        shards[0].add(large, gauges(1_000, 0));
        shards[0].add(late, gauges(1, 30));
        shards[1].add(late, gauges(2, 20));
        assert_eq!(TimersByTopic::ranked(shards.iter()), [(late, gauges(3, 30)), (large, gauges(1_000, 0))]);
    }
}
