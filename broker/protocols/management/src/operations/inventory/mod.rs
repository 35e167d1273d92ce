//! The operations `inventory/*`: one view of the resources of all protocols (decision 0108).
//!
//! They need no permission on the cluster, and omit the resources that the caller may not see. Consumer groups are
//! not in the metadata, so the CLI adds them through Kafka's APIs.

mod clients;
mod flow;
pub(super) mod graph;
mod queues;
mod record;
mod search;
mod topic;

use broker_metadata::view::Operation;
use broker_server::operations::Reply;
use serde_json::json;

use self::graph::Graph;
use super::Call;

pub(super) async fn serve(call: Call) -> Reply {
    let topology = call.messaging.topology();
    let graph = &Graph::new(&call, &topology)?;
    match call.request.action.as_str() {
        "topic" => topic::usage(graph).await,
        "dependents" => topic::dependents(graph).await,
        "queues" => queues::list(graph).await,
        "record" => record::describe(graph).await,
        "find" => search::find(graph).await,
        "features" => Ok(search::features(graph).await),
        "overview" => flow::overview(graph).await,
        "edges" => Ok(flow::edges(graph).await),
        "sessions" => Ok(flow::sessions(graph).await),
        "nodes" => Ok(flow::nodes(graph).await),
        "same-namespace" => same_namespace(&call),
        _ => Err(call.request.unknown_action()),
    }
}

pub(super) async fn serve_peer(call: Call) -> Reply {
    match call.request.action.as_str() {
        "clients" => clients::on_shard(&call).await,
        "record" => record::on_leader(&call).await,
        _ => Err(call.request.unknown_action()),
    }
}

/// Returns whether the topics `topic` and `other` have the same owner. The caller must be able to read the first.
fn same_namespace(Call { request, .. }: &Call) -> Reply {
    let (topic, other) = (request.text("topic")?, request.text("other")?);
    let image = request.context.shard.image();
    image.view_for(&request.session).authorize_topic(topic, Operation::Read)?;
    Ok(json!({ "same": image.namespaces().have_same_owner(topic, other) }))
}
