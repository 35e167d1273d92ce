//! `access/upgrade-report`: the access that users have below cluster version 17 and lose with it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use broker_messaging::auth::refused_binding;
use broker_messaging::stats::gather;
use broker_metadata::messaging::queue::QueueStorage;
use broker_metadata::view::Access;
use broker_server::operations::Reply;
use broker_server::yielding;
use serde_json::{Value, json};

use super::decisions::Examined;
use crate::operations::{Call, page, reference};

/// Returns a page of `{user, object, operation, rule}`, ordered by user.
pub(super) async fn serve(call: &Call) -> Reply {
    call.require(Access::Describe)?;
    let (topology, limit, mut rows) = (call.messaging.topology(), call.limit(), BTreeMap::new());
    let mut add = |user: &str, object: &Value, operation: &str, rule: &str| {
        let key = json!([user, object, operation, rule]).to_string();
        if Some(key.as_str()) > call.after() {
            rows.insert(key, json!({ "user": user, "object": object, "operation": operation, "rule": rule }));
            if rows.len() > limit {
                rows.pop_last();
            }
        }
    };
    yielding::for_each(Box::new(topology.image.upgrade_losses()), |loss| {
        if let Some(loss) = loss {
            add(
                &loss.user,
                &reference(loss.kind, loss.vhost.as_deref(), &loss.name),
                &loss.operation,
                &loss.rule,
            );
        }
    })
    .await;

    let mut queues = Vec::new();
    let all = topology.image.messaging().vhosts().flat_map(|vhost| topology.queues(vhost));
    yielding::for_each(all, |queue| queues.extend(queue.topic().is_none().then(|| queue.clone()))).await;
    let reports = gather::queues(&call.messaging, &queues).await;
    let connections = gather::consumer_connections(&call.messaging, reports.iter().flatten()).await;
    let mut missing = BTreeSet::new();
    for (queue, report) in queues.iter().zip(&reports) {
        if let (None, QueueStorage::Temporary { node, .. }) = (report, &queue.storage) {
            missing.insert(node.0);
        }
        for consumer in report.iter().flat_map(|report| &report.consumers) {
            reactor::yield_if_needed().await;
            let Some(connection) = connections.get(&(consumer.gateway, consumer.connection)) else {
                missing.insert(consumer.gateway.node.0);
                continue;
            };
            let mut user = Examined::new(call, &connection.user);
            if let Ok(host) = connection.peer.0.parse() {
                user.session.address = SocketAddr::new(host, 0);
            }
            if let Some(binding) = refused_binding(&topology, user.actor(), queue) {
                let rule =
                    format!("its topic permissions do not cover the binding key '{}'", binding.routing_key);
                add(user.name, &reference("queue", Some(&queue.vhost), &queue.name), "read", &rule);
            }
        }
    }
    let next = rows.keys().next_back().filter(|_| rows.len() == limit).cloned();
    Ok(page(rows.into_values().collect(), next.as_deref(), &Vec::from_iter(missing)))
}
