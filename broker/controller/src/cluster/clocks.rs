//! Detects wall clock skew between nodes.
//!
//! Safety does not depend on wall clocks, but a leader applies retention by its own. A node whose clock is
//! far ahead must therefore not delete records, and one that is far behind must not assign timestamps that
//! the next leader would consider expired.

use std::collections::BTreeMap;

use broker_config::ids::NodeId;

use crate::limits::{CLOCK_SKEW_MAX_MS, CLOCK_SKEW_WARNING_MS};

/// The latest clock samples of each peer.
#[derive(Debug, Default)]
pub(super) struct ClockSkew(BTreeMap<NodeId, SkewSample>);

#[derive(Debug, Default)]
struct SkewSample {
    /// How far the local clock was ahead in the last two samples, in milliseconds. Each includes the
    /// message's transit time.
    ahead_ms: [i64; 2],
    /// The value of [`wall_offset_ms`] at the last sample. It keeps a node that is down from vouching for a
    /// local clock that has jumped since.
    wall_offset_ms: i64,
}

/// Returns the wall clock minus the monotonic clock. The value changes when the wall clock is stepped.
fn wall_offset_ms() -> i64 {
    reactor::wall_clock_ms().saturating_sub((reactor::now().as_ns() / 1_000_000) as i64)
}

impl ClockSkew {
    /// Records a peer's clock. Returns how far the local clock is ahead if the last two samples both exceed
    /// the warning threshold.
    pub(super) fn record(&mut self, node: NodeId, peer_clock_ms: i64) -> Option<i64> {
        let ahead_ms = reactor::wall_clock_ms().saturating_sub(peer_clock_ms);
        let sample = self.0.entry(node).or_default();
        *sample = SkewSample { ahead_ms: [ahead_ms, sample.ahead_ms[0]], wall_offset_ms: wall_offset_ms() };
        sample.ahead_ms.iter().all(|ms| ms.saturating_abs() > CLOCK_SKEW_WARNING_MS).then_some(ahead_ms)
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.0.remove(&node);
    }

    /// Returns the skew in milliseconds if the local clock is far ahead of (positive) or far behind
    /// (negative) at least half of the nodes, and 0 otherwise.
    pub(super) fn excessive_skew_ms(&self) -> i64 {
        self.excessive_skew_ms_at(wall_offset_ms())
    }

    fn excessive_skew_ms_at(&self, wall_offset_ms: i64) -> i64 {
        let current_skew = |sample: &SkewSample| {
            sample.ahead_ms[0].saturating_add(wall_offset_ms.saturating_sub(sample.wall_offset_ms))
        };
        let mut skews: Vec<i64> = self.0.values().map(current_skew).collect();
        skews.sort_unstable();
        let skew_at = |index: usize| skews.get(index).copied().unwrap_or(0);
        match (skew_at(skews.len().saturating_sub(1) / 2), skew_at(skews.len() / 2)) {
            (ahead_ms, _) if ahead_ms > CLOCK_SKEW_MAX_MS => ahead_ms,
            (_, ahead_ms) if ahead_ms < -CLOCK_SKEW_MAX_MS => ahead_ms,
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_sample_does_not_mask_local_clock_jump() {
        const DAY: i64 = 86_400_000;
        let sample = |ahead_ms, wall_offset_ms| SkewSample { ahead_ms: [ahead_ms; 2], wall_offset_ms };
        let clocks = |up| ClockSkew([(NodeId(2), up), (NodeId(3), sample(0, 0))].into());
        assert_eq!(clocks(sample(DAY, DAY)).excessive_skew_ms_at(DAY), DAY);
        assert_eq!(clocks(sample(-DAY, -DAY)).excessive_skew_ms_at(-DAY), -DAY);
        // Here it is the peer's clock that has jumped.
        assert_eq!(clocks(sample(DAY, 0)).excessive_skew_ms_at(0), 0);
    }
}
