//! Serves `corelane discards`, which adds up the [discards](broker_metrics::discards) of all shards of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use broker_metrics::discards::Entry;
use futures_util::future::LocalBoxFuture;
use serde_json::{Value, json};

use crate::context::Context;
use crate::operations::{Feature, Reply, Request, gather_shards};

struct Admin;

/// Registers the operation `discards/list`.
pub fn start(context: &Context) {
    context.operations.register("discards", Rc::new(Admin));
}

impl Feature for Admin {
    fn serve(self: Rc<Self>, request: Request) -> LocalBoxFuture<'static, Reply> {
        Box::pin(async move {
            if request.action == "list" {
                Ok(list(&request.context).await)
            } else {
                Err(request.unknown_action())
            }
        })
    }

    fn serve_peer(self: Rc<Self>, request: Request) -> LocalBoxFuture<'static, Reply> {
        Box::pin(async move {
            let mut rows = Vec::new();
            for entry in request.context.shard.discards.snapshot().entries {
                rows.push(describe(&entry));
                reactor::yield_if_needed().await;
            }
            Ok(rows.into())
        })
    }
}

/// Returns one row for each reason and resource, and the nodes whose counts are missing.
async fn list(context: &Rc<Context>) -> Value {
    let mut rows = BTreeMap::<String, Value>::new();
    let mut missing: BTreeSet<_> =
        context.shard.image().nodes().filter(|node| node.is_fenced).map(|node| node.id.0).collect();
    for (from, reply) in gather_shards(context, "discards/list", &Value::Null).await {
        let Ok(Value::Array(of_shard)) = reply else {
            missing.insert(from.node.0);
            continue;
        };
        for mut row in of_shard {
            let key = format!("{}{}", row["reason"], row["resource"]);
            if let Some(other) = rows.get(&key) {
                let numbers = |name: &str| [&row, other].map(|it| it[name].as_u64().unwrap_or(0));
                let (messages, ages_ms) = (numbers("messages"), numbers("age_ms"));
                row["messages"] = messages[0].saturating_add(messages[1]).into();
                row["age_ms"] = ages_ms[0].min(ages_ms[1]).into();
            }
            rows.insert(key, row);
            reactor::yield_if_needed().await;
        }
    }
    let mut reply = json!({ "missing_nodes": missing });
    reply["discards"] = rows.into_values().collect();
    reply
}

fn describe(entry: &Entry) -> Value {
    let mut row = json!({
        "resource": entry.resource().to_string(),
        "reason": entry.reason.name(),
        "cause": entry.reason.cause(),
        "needs_attention": entry.needs_attention(),
        "messages": entry.messages,
        "age_ms": (reactor::wall_clock_ms() - entry.latest_ms).max(0),
    });
    for (label, value) in entry.resource().labels() {
        row[label] = value.into();
    }
    row
}
