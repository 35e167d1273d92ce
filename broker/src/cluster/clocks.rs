//! The wall clocks of the nodes, compared. No promise depends on them, but a leader deletes by its own: so one that is far ahead must not,
//! and one that is far behind must not date by it what the next leader judges.

use std::collections::BTreeMap;

use bytes::{Buf as _, Bytes};

use crate::ids::NodeId;
use crate::limits::{CLOCKS_APART_LOGGED_MS, CLOCKS_APART_MAX_MS};

/// Of each other node.
#[derive(Debug, Default)]
pub(super) struct Clocks(BTreeMap<NodeId, Heard>);

#[derive(Debug, Default)]
struct Heard {
    /// By how many milliseconds this node's was ahead, the last two times. Each has the time that its message took.
    ahead_ms: [i64; 2],
    /// [`set_to_ms`] at the last: a node that is down must not vouch for a clock that has jumped since.
    set_to_ms: i64,
}

/// The wall clock beside the steady one. It changes when that is set.
fn set_to_ms() -> i64 {
    reactor::wall_clock_ms().saturating_sub((reactor::now().as_ns() / 1_000_000) as i64)
}

impl Clocks {
    /// For the others: the body of a message, which older programs do not read.
    pub(super) fn own() -> Bytes {
        reactor::wall_clock_ms().to_le_bytes().to_vec().into()
    }

    /// By how much this one is ahead, if they have been apart twice.
    pub(super) fn hear(&mut self, node: NodeId, mut body: Bytes) -> Option<i64> {
        let ahead_ms = reactor::wall_clock_ms().saturating_sub(body.try_get_i64_le().ok()?);
        let known = self.0.entry(node).or_default();
        *known = Heard { ahead_ms: [ahead_ms, known.ahead_ms[0]], set_to_ms: set_to_ms() };
        known.ahead_ms.iter().all(|ms| ms.saturating_abs() > CLOCKS_APART_LOGGED_MS).then_some(ahead_ms)
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.0.remove(&node);
    }

    /// By how much it is far ahead of half of the nodes at least, or far behind them (negative); else 0.
    pub(super) fn far_ahead_ms(&self) -> i64 {
        self.far_ahead_ms_at(set_to_ms())
    }

    fn far_ahead_ms_at(&self, set_to_ms: i64) -> i64 {
        let now = |heard: &Heard| heard.ahead_ms[0].saturating_add(set_to_ms.saturating_sub(heard.set_to_ms));
        let mut all: Vec<i64> = self.0.values().map(now).collect();
        all.sort_unstable();
        let middle = |place: usize| all.get(place).copied().unwrap_or(0);
        match (middle(all.len().saturating_sub(1) / 2), middle(all.len() / 2)) {
            (ahead_ms, _) if ahead_ms > CLOCKS_APART_MAX_MS => ahead_ms,
            (_, ahead_ms) if ahead_ms < -CLOCKS_APART_MAX_MS => ahead_ms,
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_is_down_does_not_vouch_for_a_clock_that_has_jumped_since() {
        const DAY: i64 = 86_400_000;
        let heard = |ahead_ms, set_to_ms| Heard { ahead_ms: [ahead_ms; 2], set_to_ms };
        let clocks = |up| Clocks([(NodeId(2), up), (NodeId(3), heard(0, 0))].into());
        assert_eq!(clocks(heard(DAY, DAY)).far_ahead_ms_at(DAY), DAY);
        assert_eq!(clocks(heard(-DAY, -DAY)).far_ahead_ms_at(-DAY), -DAY);
        // It is the other's that has.
        assert_eq!(clocks(heard(DAY, 0)).far_ahead_ms_at(0), 0);
    }
}
