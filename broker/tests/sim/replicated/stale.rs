//! Checks that a node whose metadata falls behind the others' notices this, so that it stops deleting data
//! and redirects its clients.

use std::collections::BTreeMap;
use std::time::Duration;

use broker_config::ids::NodeId;
use broker_node::start::simulated::connectivity_states;
use reactor::Instant;

use crate::checkers::Verdict;

const DETECTION_TIMEOUT: Duration = Duration::from_secs(7);

/// For each node and shard with stale metadata: its version, since when a newer version has existed, and
/// whether it has noticed.
#[derive(Default)]
pub(super) struct StalenessChecker(BTreeMap<(NodeId, String), (u64, Instant, bool)>);

impl StalenessChecker {
    pub(super) fn check(&mut self, is_running: impl Fn(NodeId) -> bool) -> Verdict {
        let (all, before) = (connectivity_states(), std::mem::take(&mut self.0));
        let newest = all.iter().map(|(shard, ..)| shard.image().version()).max().unwrap_or(0);
        for (shard, is_fresh, is_isolated) in all {
            let (key, version) =
                ((shard.image().local_node(), shard.index.to_string()), shard.image().version());
            if version == newest || !is_running(key.0) {
                continue;
            }
            let known = before.get(&key).filter(|known| known.0 == version);
            let (since, has_noticed) = known.map_or((reactor::now(), false), |known| (known.1, known.2));
            if since.elapsed() > DETECTION_TIMEOUT && (is_fresh || !has_noticed) {
                return Err(format!(
                    "{key:?} has been at version {version} of {newest} for too long; considers itself \
                     fresh: {is_fresh}"
                ));
            }
            self.0.insert(key, (version, since, has_noticed || is_isolated));
        }
        Ok(())
    }
}
