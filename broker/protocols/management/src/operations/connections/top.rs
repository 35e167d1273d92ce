//! The operation `connections/top`, which adds up the latest samples of all shards' clients.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use broker_config::ids::ShardId;
use broker_controller::command::CommandError;
use broker_operations::Page;
use broker_operations::connections::{ClientLoad, Top};
use broker_server::client_load::{ClientName, Load, LoadTable};
use broker_server::join::join_all;
use broker_server::operations::{self, Reply};
use broker_server::rpc;
use serde_derive::{Deserialize, Serialize};
use wire::kafka::ErrorCode;

use crate::limits::CONNECTIONS_TIMEOUT;
use crate::operations::Call;

broker_operations::operations! {
    "connections/top-on-node": TopOnNode => Vec<(ClientName, Load)>;
}

/// Returns the load per second of one node's matching clients.
#[derive(Serialize, Deserialize)]
pub(super) struct TopOnNode(Top);

/// Returns the clients of all nodes, with the heaviest first.
pub(super) async fn of_cluster(call: &Call, request: Top) -> Reply<Page<ClientLoad>> {
    let (context, is_of_client) = (&call.caller.context, !request.by_user);
    let (nodes, mut table) = (rpc::live_nodes(context), LoadTable::default());
    // A node that is fenced before or during the call has no reply, but may still have clients.
    let mut missing: BTreeSet<i32> = context.shard.image().nodes().map(|node| node.id.0).collect();
    for (from, reply) in operations::gather(context, nodes, &TopOnNode(request), CONNECTIONS_TIMEOUT).await {
        let Ok(rows) = reply else { continue };
        missing.remove(&from.node.0);
        for (name, load) in rows {
            table.add(name, load);
            reactor::yield_if_needed().await;
        }
    }
    let mut rows = table.into_rows();
    rows.sort_by_key(|(_, load)| Reverse(load.bytes()));
    let items = rows.into_iter().map(|(name, load)| ClientLoad {
        user: name.user.into_owned(),
        client_id: is_of_client.then_some(name.client_id.into_owned()),
        protocol: is_of_client.then_some(name.protocol.into_owned()),
        host: load.heaviest.map(|(_, host)| host.to_string()),
        connections: load.connections,
        in_byte_rate: load.bytes_in,
        out_byte_rate: load.bytes_out,
        throttled_percent: load.throttled_percent(),
    });
    Ok(Page { items: items.collect(), next: None, missing_nodes: missing.into_iter().collect() })
}

pub(super) async fn of_node(call: &Call, TopOnNode(request): TopOnNode) -> Reply<Vec<(ClientName, Load)>> {
    let (context, mut table) = (&call.caller.context, LoadTable::default());
    let text = request.text.as_deref().unwrap_or_default().to_lowercase();
    let calls = (0..context.mesh.shards()).map(|shard| {
        context.on_shard(ShardId(shard), |owner| async move { owner.connections.client_rates() })
    });
    for rates in join_all(calls).await {
        let rates =
            rates.map_err(|_| CommandError::new(ErrorCode::BrokerNotAvailable, "A shard has stopped."))?;
        for (name, load) in rates.iter() {
            if request.protocol.as_deref().is_none_or(|protocol| name.protocol == protocol)
                && [&name.user, &name.client_id].iter().any(|it| it.to_lowercase().contains(&text))
            {
                table.add(if request.by_user { name.all_of_user() } else { name.clone() }, *load);
            }
            reactor::yield_if_needed().await;
        }
    }
    Ok(table.into_rows())
}
