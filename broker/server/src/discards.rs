//! Serves `corelane discards`, which adds up the [discards](broker_metrics::discards) of all shards of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use broker_metadata::view::Access;
use broker_metrics::discards::Entry;
use broker_operations::discards::{Discard, Discards, List};
use serde_derive::{Deserialize, Serialize};

use crate::context::Context;
use crate::operations::{Caller, Reply, gather_shards};

broker_operations::operations! {
    "discards/shard": ListOnShard => Vec<Discard>;
}

/// Lists the discards of one shard.
#[derive(Serialize, Deserialize)]
struct ListOnShard {}

/// Registers the operation `discards/list`.
pub fn start(context: &Context) {
    context.operations.serve(Some(Access::Describe), list);
    context.operations.serve_peers(list_on_shard);
}

async fn list(Caller { context, .. }: Caller, _: List) -> Reply<Discards> {
    let mut rows = BTreeMap::<String, Discard>::new();
    let mut missing: BTreeSet<_> =
        context.shard.image().nodes().filter(|node| node.is_fenced).map(|node| node.id.0).collect();
    for (from, reply) in gather_shards(&context, &ListOnShard {}).await {
        let Ok(of_shard) = reply else {
            missing.insert(from.node.0);
            continue;
        };
        for mut row in of_shard {
            let key = format!("{} {}", row.reason, row.resource);
            if let Some(other) = rows.get(&key) {
                row.messages = row.messages.saturating_add(other.messages);
                row.age_ms = row.age_ms.min(other.age_ms);
            }
            rows.insert(key, row);
            reactor::yield_if_needed().await;
        }
    }
    Ok(Discards { discards: rows.into_values().collect(), missing_nodes: missing.into_iter().collect() })
}

async fn list_on_shard(caller: Caller, _: ListOnShard) -> Reply<Vec<Discard>> {
    let mut rows = Vec::new();
    for entry in caller.context.shard.discards.snapshot().entries {
        rows.push(describe(&entry));
        reactor::yield_if_needed().await;
    }
    Ok(rows)
}

fn describe(entry: &Entry) -> Discard {
    let resource = entry.resource();
    Discard {
        resource: resource.to_string(),
        reason: entry.reason.name().to_owned(),
        cause: entry.reason.cause().to_owned(),
        needs_attention: entry.needs_attention(),
        messages: entry.messages,
        age_ms: (reactor::wall_clock_ms() - entry.latest_ms).max(0) as u64,
        labels: resource.labels().map(|(name, value)| (name.into(), value.into())).collect(),
    }
}
