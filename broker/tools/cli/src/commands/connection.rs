//! `corelane connection list`. The Kafka protocol has no request for listing connections, so Corelane returns
//! them in tagged fields of `DescribeCluster`.

use broker_client::cluster::Cluster;
use broker_client::error::CliError;
use broker_client::output;
use serde_json::json;
use wire::kafka::describe_cluster::DescribeClusterRequest;

pub(crate) fn list() -> Result<(), CliError> {
    let (mut cluster, mut rows) = (Cluster::connect_default()?, Vec::new());
    for broker in cluster.brokers()? {
        let mut from = Some(0);
        while let Some(connections_from) = from {
            let response = cluster
                .connection_to(broker)?
                .call(&DescribeClusterRequest { connections_from, ..Default::default() })?;
            CliError::check(
                || format!("cannot list the connections of broker {broker}"),
                response.error_code,
                None,
            )?;
            from = Some(response.connections_next).filter(|next| *next > connections_from);
            rows.extend(response.connections.iter().map(|connection| {
                json!({
                    "broker": broker,
                    "address": &*connection.address,
                    "listener": &*connection.listener,
                    "user": &*connection.user,
                    "client_id": &*connection.client_id,
                    "age_ms": connection.age_ms,
                    "idle_ms": connection.idle_ms,
                    "traffic_bytes": connection.transferred_bytes,
                })
            }));
        }
    }
    // A broker that supports this request reports at least this command's own connection.
    if rows.is_empty() {
        return Err(CliError::Failed("this broker does not support listing connections".to_owned()));
    }
    output::list(rows, &["broker", "address", "user", "client_id", "age_ms", "idle_ms", "traffic_bytes"])
}
