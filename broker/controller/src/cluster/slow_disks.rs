//! Tells slow disks from a failed one by comparing the nodes.
//!
//! Each node measures how long its durable writes have recently been pending, and sends the result to its peers.
//! If most nodes are slow, replacing one of them gains nothing, so the deadlines that wait for a disk are extended
//! by the *disk allowance*. A single slow node never causes an allowance.

use std::collections::BTreeMap;
use std::time::Duration;

use broker_config::ids::NodeId;
use reactor::Instant;

use crate::limits::{
    DISK_ALLOWANCE_SYNCS, DISK_LATENCY_MAX, DISK_LATENCY_RESOLUTION_MS, DISK_LATENCY_TTL, SLOW_DISK_LATENCY,
};

/// The recent disk latencies of this node and its peers, in milliseconds.
#[derive(Debug, Default)]
pub(super) struct DiskLatencies {
    /// When each locally measured latency expires. Latencies are rounded and capped, which bounds their number.
    local: BTreeMap<u32, Instant>,
    /// The latency that each peer has reported, and when it expires.
    peers: BTreeMap<NodeId, (u32, Instant)>,
}

impl DiskLatencies {
    /// Records that a local write has taken `latency`, or has been pending for that long.
    pub(super) fn record_local(&mut self, latency: Duration, now: Instant) {
        let latency = latency.min(DISK_LATENCY_MAX);
        let latency_ms = (latency.as_millis() as u32).next_multiple_of(DISK_LATENCY_RESOLUTION_MS);
        self.local.retain(|_, expires_at| now < *expires_at);
        // The disk may be idle while this node waits for the syncs of another.
        self.local.insert(latency_ms, now + DISK_LATENCY_TTL + 2 * latency);
    }

    /// Records the [`Self::local_ms`] that `node` has reported.
    pub(super) fn record_peer(&mut self, node: NodeId, latency_ms: Option<u32>, now: Instant) {
        self.peers.retain(|peer, (_, expires_at)| *peer != node && now < *expires_at);
        if let Some(latency_ms) = latency_ms {
            self.peers.insert(node, (latency_ms, now + DISK_LATENCY_TTL));
        }
    }

    /// Returns the disk allowance for a group of `nodes`, or zero unless its disks are slow.
    ///
    /// It follows from the latency that more than half of the nodes reach, not counting those that are idle or
    /// down. That takes at least two nodes, unless the group has only one.
    pub(super) fn allowance(&self, local: NodeId, nodes: &[NodeId], now: Instant) -> Duration {
        let peer_ms =
            |node| self.peers.get(node).filter(|(_, expires_at)| now < *expires_at).map(|(ms, _)| *ms);
        let mut latencies_ms: Vec<u32> = nodes
            .iter()
            .filter_map(|node| if *node == local { self.local_ms(now) } else { peer_ms(node) })
            .collect();
        latencies_ms.sort_unstable();
        let outliers = (latencies_ms.len() / 2).max(usize::from(nodes.len() > 1));
        let latency = Duration::from_millis(latencies_ms.into_iter().nth_back(outliers).unwrap_or(0).into());
        if latency < SLOW_DISK_LATENCY { Duration::ZERO } else { DISK_ALLOWANCE_SYNCS * latency }
    }

    /// Returns the highest recent latency of this node, or `None` if its disks have been idle.
    pub(super) fn local_ms(&self, now: Instant) -> Option<u32> {
        self.local.iter().rfind(|(_, expires_at)| now < **expires_at).map(|(latency_ms, _)| *latency_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns the latency in seconds that an observer allows for, given each node's. `None` is an idle node.
    fn allowed_secs(latencies_secs: &[Option<u32>]) -> u64 {
        let (mut observer, now) = (DiskLatencies::default(), Instant::default());
        let nodes: Vec<NodeId> = (1..).map(NodeId).take(latencies_secs.len()).collect();
        for (node, secs) in nodes.iter().zip(latencies_secs) {
            let mut peer = DiskLatencies::default();
            if let Some(secs) = secs {
                peer.record_local(*secs * SECOND, now);
            }
            observer.record_peer(*node, peer.local_ms(now), now);
        }
        assert!(observer.allowance(NodeId(0), &nodes, now + DISK_LATENCY_TTL).is_zero(), "reports expire");
        (observer.allowance(NodeId(0), &nodes, now) / DISK_ALLOWANCE_SYNCS).as_secs()
    }

    #[test]
    fn slow_minority_gets_no_allowance() {
        assert_eq!(allowed_secs(&[Some(9), Some(0), Some(0)]), 0);
        assert_eq!(allowed_secs(&[Some(9), None, None]), 0);
        assert_eq!(allowed_secs(&[Some(9), Some(9), Some(0), Some(0), Some(0)]), 0);
    }

    #[test]
    fn allowance_follows_the_majority_of_the_active_nodes() {
        assert_eq!(allowed_secs(&[Some(50), Some(4), Some(0)]), 4);
        assert_eq!(allowed_secs(&[Some(8), Some(9), None, None, None]), 8);
        assert_eq!(allowed_secs(&[Some(999)]), DISK_LATENCY_MAX.as_secs());
    }

    #[test]
    fn slow_write_outweighs_fast_ones_until_it_expires() {
        let (mut latencies, at) = (DiskLatencies::default(), |secs: u32| Instant::default() + secs * SECOND);
        latencies.record_local(4 * SECOND, at(0));
        latencies.record_local(Duration::ZERO, at(10));
        assert_eq!([12, 14, 16].map(|secs| latencies.local_ms(at(secs))), [Some(4_000), Some(0), None]);
    }
}
