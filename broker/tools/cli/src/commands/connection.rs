//! `corelane connection list`. The Kafka protocol has no request for listing connections, so Corelane returns
//! them in tagged fields of `DescribeCluster`.

use broker_client::cluster::Cluster;
use broker_client::error::CliError;
use broker_client::output;
use serde_json::json;
use wire::kafka::describe_cluster::{DescribeClusterRequest, DescribedConnection};

use crate::args::ConnectionCommand;

/// Prints the connections of the brokers that respond, and names the others.
pub(crate) fn run(ConnectionCommand::List(args): &ConnectionCommand) -> Result<(), CliError> {
    let text = args.text.as_deref().unwrap_or_default().to_lowercase();
    let is_selected = |it: &&DescribedConnection| {
        args.protocol.as_deref().is_none_or(|protocol| it.protocol == protocol)
            && args.vhost.as_deref().is_none_or(|vhost| it.vhost == vhost)
            && [&it.address, &it.user, &it.client_id].iter().any(|field| field.to_lowercase().contains(&text))
    };
    let (count, mut is_supported) = (args.count.unwrap_or(usize::MAX), false);
    let (mut cluster, mut rows) = (Cluster::connect_for_listing()?, Vec::new());
    let mut failures = Vec::new();
    for broker in cluster.brokers()? {
        let mut from = Some(0);
        while let Some(connections_from) = from.filter(|_| rows.len() <= count) {
            let request = DescribeClusterRequest { connections_from, ..Default::default() };
            let response = match cluster.connection_to(broker).and_then(|it| it.call(&request)) {
                Ok(response) => response,
                Err(error) => {
                    failures.push((broker, error));
                    break;
                }
            };
            CliError::check(
                || format!("cannot list the connections of broker {broker}"),
                response.error_code,
                None,
            )?;
            from = Some(response.connections_next).filter(|next| *next > connections_from);
            is_supported |= !response.connections.is_empty();
            rows.extend(response.connections.iter().filter(is_selected).map(|connection| {
                let [protocol, vhost, name] = [&connection.protocol, &connection.vhost, &connection.name]
                    .map(|field| (!field.is_empty()).then_some(field.as_str()));
                json!({
                    "broker": broker,
                    "protocol": protocol,
                    "vhost": vhost,
                    "connection": name,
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
    if !is_supported {
        let unsupported = || CliError::Failed("this broker does not support listing connections".to_owned());
        return Err(failures.pop().map_or_else(unsupported, |(_, error)| error));
    }
    for (broker, error) in failures {
        output::note(&format!("the connections of broker {broker} are missing: {}", error.cause()));
    }
    rows.truncate(count);
    output::list(
        rows,
        &[
            "broker",
            "protocol",
            "address",
            "user",
            "vhost",
            "client_id",
            "age_ms",
            "idle_ms",
            "traffic_bytes",
        ],
    )
}
