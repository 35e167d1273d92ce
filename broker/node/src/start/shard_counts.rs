//! Warns about shard counts that make replication between two nodes expensive.
//!
//! A replica's shard is its slot modulo the shard count of its node, and each pair of shards with a common
//! partition has a connection. Two nodes therefore need up to the least common multiple of their counts.

use broker_metadata::image::MetadataImage;
use tracing::warn;

use crate::limits::REPLICATION_STREAMS_WARNING;

/// Compares this node with the others. A count changes only at startup, so the node that causes a mismatch logs it.
pub(super) fn warn_about_mismatches(image: &MetadataImage) {
    let shards = image.shards();
    for node in image.nodes() {
        if let Some(connections) = excessive_connections(shards, node.shards) {
            let (peer, peer_shards) = (node.id, node.shards);
            warn!(shards, %peer, peer_shards, connections, "unequal shard counts need many replication connections");
        }
    }
}

fn excessive_connections(one: u32, other: u32) -> Option<u32> {
    let multiple = (1..=other).map(|factor| factor * one).find(|multiple| multiple % other == 0)?;
    (multiple > REPLICATION_STREAMS_WARNING.max(one).max(other)).then_some(multiple)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_common_multiple_is_reported() {
        assert_eq!(excessive_connections(64, 63), Some(4_032));
        assert_eq!(excessive_connections(30, 64), Some(960));
        for (one, other) in [(512, 512), (64, 32), (3, 2), (64, 0)] {
            assert_eq!(excessive_connections(one, other), None);
        }
    }
}
