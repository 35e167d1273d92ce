//! The health checks under `/health/`.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};

use crate::limits::SHARD_LIVENESS_TIMEOUT;
use crate::observer::ShardView;
use crate::state::{AdminState, Phase, shard_problem};

pub(crate) async fn live(State(node): State<Arc<AdminState>>) -> Response {
    let silent = node
        .observe()
        .await
        .shards
        .into_iter()
        .filter(|shard| shard.unresponsive_for > SHARD_LIVENESS_TIMEOUT);
    respond(silent.map(|shard| {
        format!("shard {} has not responded for {} s", shard.index, shard.unresponsive_for.as_secs())
    }))
}

pub(crate) async fn started(State(node): State<Arc<AdminState>>) -> Response {
    if node.phase.get() != Phase::Serving {
        return respond(std::iter::once("the node is starting or stopping".to_owned()));
    }
    let config = Arc::clone(&node.published.borrow().config);
    let liveness = live(State(node)).await;
    if liveness.status() != StatusCode::OK {
        return liveness;
    }
    let listeners =
        config.listeners.iter().map(|it| format!("{} on port {}", it.protocol.word(), it.address.port()));
    format!("ok\n{}\n", listeners.collect::<Vec<_>>().join("\n")).into_response()
}

pub(crate) async fn ready(State(node): State<Arc<AdminState>>) -> Response {
    let observation = node.observe().await;
    if observation.problems.is_empty() {
        return format!("ok\n{}", warnings(&observation.shards)).into_response();
    }
    respond(observation.problems.into_iter())
}

/// Returns one line for each problem that affects only some partitions. These do not fail readiness, because
/// the other partitions are served.
fn warnings(shards: &[ShardView]) -> String {
    let few_inodes = shards.iter().any(|shard| shard.last.store.low_inodes);
    let rejected =
        if few_inodes { "few inodes are left: records that need a new file are rejected\n" } else { "" };
    let offline = match shards.iter().map(|shard| shard.last.store.offline_logs).sum::<u64>() {
        0 => String::new(),
        count => {
            format!("partitions offline after file errors: {count} (listed by corelane status)\n")
        }
    };
    let disks: String = shards.iter().filter_map(shard_problem).map(|problem| problem + "\n").collect();
    disks + rejected + &offline
}

/// Returns 200 if there are no problems, and otherwise 503 with one line for each.
pub(crate) fn respond(problems: impl Iterator<Item = String>) -> Response {
    let lines: Vec<String> = problems.map(|problem| problem + "\n").collect();
    if lines.is_empty() {
        return "ok\n".into_response();
    }
    (StatusCode::SERVICE_UNAVAILABLE, lines.concat()).into_response()
}
