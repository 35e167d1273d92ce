//! Checks that no two shards of a node hold the same replica, even in the middle of a move.

use std::collections::BTreeMap;

use broker_node::start::simulated;

use super::Verdict;

/// Checks the shards of all running nodes.
pub(crate) fn check_single_owners() -> Verdict {
    let mut owners = BTreeMap::new();
    for context in simulated::contexts() {
        let (node, shard) = (context.config.listeners[0].address, &context.shard);
        for partition in shard.partitions().iter().filter(|partition| !partition.log.is_gone()) {
            if let Some(other) = owners.insert((node, partition.log.id()), shard.index) {
                return Err(format!(
                    "shards {other} and {} of {node} both own {}",
                    shard.index,
                    partition.log.name()
                ));
            }
        }
    }
    Ok(())
}
