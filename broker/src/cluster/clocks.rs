//! The wall clocks of the nodes, compared. No promise depends on them, but a leader deletes by its own: so one that is far ahead must not,
//! and one that is far behind must not date by it what the next leader judges.

use std::collections::BTreeMap;

use bytes::{Buf as _, Bytes};

use crate::ids::NodeId;
use crate::limits::{CLOCKS_APART_LOGGED_MS, CLOCKS_APART_MAX_MS};

/// By how many milliseconds this node's was ahead of each other one's, the last two times. Each has the time that its message took.
#[derive(Debug, Default)]
pub(super) struct Clocks(BTreeMap<NodeId, [i64; 2]>);

impl Clocks {
    /// For the others: the body of a message, which older programs do not read.
    pub(super) fn own() -> Bytes {
        reactor::wall_clock_ms().to_le_bytes().to_vec().into()
    }

    /// By how much this one is ahead, if they have been apart twice.
    pub(super) fn hear(&mut self, node: NodeId, mut body: Bytes) -> Option<i64> {
        let ahead_ms = reactor::wall_clock_ms().saturating_sub(body.try_get_i64_le().ok()?);
        let known = self.0.entry(node).or_default();
        *known = [ahead_ms, known[0]];
        known.iter().all(|ms| ms.saturating_abs() > CLOCKS_APART_LOGGED_MS).then_some(ahead_ms)
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.0.remove(&node);
    }

    /// By how much it is far ahead of half of the nodes at least, or far behind them (negative); else 0.
    pub(super) fn far_ahead_ms(&self) -> i64 {
        let mut all: Vec<i64> = self.0.values().map(|[ms, _]| *ms).collect();
        all.sort_unstable();
        let middle = |place: usize| all.get(place).copied().unwrap_or(0);
        match (middle(all.len().saturating_sub(1) / 2), middle(all.len() / 2)) {
            (ahead_ms, _) if ahead_ms > CLOCKS_APART_MAX_MS => ahead_ms,
            (_, ahead_ms) if ahead_ms < -CLOCKS_APART_MAX_MS => ahead_ms,
            _ => 0,
        }
    }
}
