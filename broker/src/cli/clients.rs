//! `corelane connection list`. Kafka's protocol has no request for it: Corelane tells them in tagged fields of `DescribeCluster`.

use serde_json::json;
use wire::kafka::describe_cluster::DescribeClusterRequest;

use super::cluster::Cluster;
use super::error::CliError;
use super::output;

pub(super) fn list() -> Result<(), CliError> {
    let (mut cluster, mut rows) = (Cluster::named()?, Vec::new());
    for broker in cluster.brokers()? {
        let mut from = Some(0);
        while let Some(connections_from) = from {
            let answer = cluster
                .node(broker)?
                .call(&DescribeClusterRequest { connections_from, ..Default::default() })?;
            CliError::check(|| format!("the connections of broker {broker}"), answer.error_code, None)?;
            from = Some(answer.connections_next).filter(|next| *next > connections_from);
            rows.extend(answer.connections.iter().map(|each| {
                json!({
                    "broker": broker,
                    "address": &*each.address,
                    "listener": &*each.listener,
                    "user": &*each.user,
                    "client_id": &*each.client_id,
                    "age_ms": each.age_ms,
                    "idle_ms": each.idle_ms,
                    "traffic_bytes": each.moved_bytes,
                })
            }));
        }
    }
    // Not even this command's own.
    if rows.is_empty() {
        return Err(CliError::Unwell("this broker does not tell its connections".to_owned()));
    }
    output::list(rows, &["broker", "address", "user", "client_id", "age_ms", "idle_ms", "traffic_bytes"])
}
