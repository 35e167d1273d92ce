//! A node whose metadata stand still while those of others go on finds that out: it deletes nothing, and sends its clients away.

use std::collections::BTreeMap;
use std::time::Duration;

use broker::ids::NodeId;
use broker::start::simulated::beliefs;
use reactor::Instant;

use crate::checkers::Verdict;

const FOUND_WITHIN: Duration = Duration::from_secs(7);

/// By node and shard: its version, since when another has had a newer one, and whether it has found that out.
#[derive(Default)]
pub(super) struct Stale(BTreeMap<(NodeId, String), (u64, Instant, bool)>);

impl Stale {
    pub(super) fn look(&mut self, runs: impl Fn(NodeId) -> bool) -> Verdict {
        let (all, before) = (beliefs(), std::mem::take(&mut self.0));
        let newest = all.iter().map(|(shard, ..)| shard.image().version()).max().unwrap_or(0);
        for (shard, trusts, is_cut_off) in all {
            let (key, version) =
                ((shard.image().local_node(), shard.index.to_string()), shard.image().version());
            if version == newest || !runs(key.0) {
                continue;
            }
            let known = before.get(&key).filter(|known| known.0 == version);
            let (since, has_found) = known.map_or((reactor::now(), false), |known| (known.1, known.2));
            if since.elapsed() > FOUND_WITHIN && (trusts || !has_found) {
                return Err(format!(
                    "{key:?} has long been at version {version} of {newest}; it trusts that: {trusts}"
                ));
            }
            self.0.insert(key, (version, since, has_found || is_cut_off));
        }
        Ok(())
    }
}
