//! Exchanges.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broker_messaging::declare;
use broker_messaging::stats::gather;
use broker_messaging::stats::report::{ExchangeCounts, QueueReport};
use broker_metadata::messaging::exchange::Exchange;
use broker_metadata::messaging::topic_permissions::MQTT_EXCHANGE;
use broker_metadata::messaging::vhost::Vhost;
use broker_server::operations::Gathered;
use broker_server::yielding;
use serde_json::{Value, json};
use wire::amqp::method::{ExchangeDeclare, ExchangeDelete};
use wire::kafka::Uuid;

use super::{Call, add_missing_nodes, counts};
use crate::document::{Object, short_string};
use crate::pauses::{self, Pauses};
use crate::response::{Failure, Response, Result};
use crate::tables;

#[derive(Default)]
struct Stats {
    /// By virtual host and exchange. It is empty if a node did not report its counts.
    counts: BTreeMap<(String, String), ExchangeCounts>,
    /// The report of each delay queue whose host is available.
    delay_queues: BTreeMap<Uuid, QueueReport>,
    pauses: Pauses,
    missing_nodes: BTreeSet<i32>,
}

pub(super) async fn list(call: &Call<'_>, vhost: Option<&str>) -> Result {
    let all = of_vhosts(call, &call.vhosts(vhost)?).await;
    let (exchanges, selection) =
        call.listing.select(&all, |(vhost, it)| (Some(vhost.name.as_str()), Some(it.name.as_str()))).await?;
    let stats = stats(call, exchanges.iter().map(|(_, exchange)| *exchange)).await;
    let items = exchanges.iter().map(|(vhost, exchange)| describe(call, vhost, exchange, &stats));
    call.listing.selected(items, selection).await
}

/// Returns the exchanges of each virtual host in turn, except the ones that are hidden from the user.
pub(super) async fn of_vhosts<'a>(
    call: &Call<'_>,
    vhosts: &[&'a Arc<Vhost>],
) -> Vec<(&'a Vhost, &'a Exchange)> {
    let mut visible = Vec::new();
    for &vhost in vhosts {
        yielding::for_each(vhost.exchanges.values(), |exchange| {
            if call.shows_exchange(&vhost.name, &exchange.name) {
                visible.push((&**vhost, &**exchange));
            }
        })
        .await;
    }
    visible
}

pub(super) async fn get(call: &Call<'_>, vhost: &str, name: &str) -> Result {
    let (vhost, exchange) = find(call, vhost, name)?;
    Ok(call.listing.one(describe(call, vhost, exchange, &stats(call, std::iter::once(exchange)).await)))
}

pub(super) async fn put(call: &Call<'_>, vhost: &str, name: &str) -> Result {
    let (client, request) = (call.client(vhost)?, parse(&call.body()?, name_in_path(name))?);
    let is_new = call.topology.exchange(vhost, &request.exchange).is_none();
    declare::declare_exchange(call.messaging, &client, request).await?;
    Ok(Response::stored(is_new))
}

pub(super) async fn delete(call: &Call<'_>, vhost: &str, name: &str) -> Result {
    let exchange = find(call, vhost, name)?.1.name.clone();
    let request =
        ExchangeDelete { exchange, if_unused: call.request.flag("if-unused"), ..ExchangeDelete::default() };
    declare::delete_exchange(call.messaging, &*call.client(vhost)?, request).await?;
    Ok(Response::no_content())
}

/// Returns the name of an exchange in a path, where `amq.default` stands for the default exchange.
pub(super) fn name_in_path(name: &str) -> &str {
    if name == "amq.default" { "" } else { name }
}

/// Returns the exchange that a path names.
pub(super) fn find<'a>(call: &'a Call<'_>, vhost: &str, name: &str) -> Result<(&'a Vhost, &'a Exchange)> {
    let vhost = call.vhost(vhost)?;
    call.require_exchange(&vhost.name, name_in_path(name))?;
    Ok((vhost, vhost.exchanges.get(name_in_path(name)).ok_or_else(Failure::not_found)?))
}

pub(super) fn parse(object: &Object, name: &str) -> Result<ExchangeDeclare> {
    Ok(ExchangeDeclare {
        exchange: short_string(name)?,
        kind: short_string(object.text("type")?.unwrap_or("direct"))?,
        durable: object.flag("durable")?,
        auto_delete: object.flag("auto_delete")?,
        internal: object.flag("internal")?,
        arguments: object.table("arguments")?,
        ..ExchangeDeclare::default()
    })
}

/// Returns an exchange as definitions contain it.
pub(super) fn definition(vhost: &Vhost, exchange: &Exchange) -> Value {
    json!({
        "name": exchange.name.as_str(), "vhost": vhost.name.as_str(), "type": exchange.type_name(),
        "durable": exchange.is_durable, "auto_delete": exchange.is_auto_delete, "internal": exchange.is_internal,
        "arguments": tables::to_json(&exchange.arguments),
    })
}

async fn stats(call: &Call<'_>, exchanges: impl Iterator<Item = &Exchange>) -> Stats {
    if !call.has_stats() {
        return Stats::default();
    }
    let queues: Vec<_> = exchanges.filter_map(|exchange| exchange.delay_queue.clone()).collect();
    let reports = gather::queues(call.messaging, &queues).await;
    let Gathered { found: pauses, mut missing_nodes } =
        pauses::gather_for(&call.messaging.context, &reports).await;
    let delay_queues =
        queues.iter().zip(reports.found).filter_map(|(queue, report)| Some((queue.id, report?))).collect();
    let counts = gather::exchanges(call.messaging).await;
    missing_nodes.extend(&counts.missing_nodes);
    Stats { counts: counts.complete().unwrap_or_default(), delay_queues, pauses, missing_nodes }
}

fn describe(call: &Call<'_>, vhost: &Vhost, exchange: &Exchange, stats: &Stats) -> Value {
    let mut item = definition(vhost, exchange);
    add_missing_nodes(&mut item, &stats.missing_nodes);
    if let Some(policy) = vhost.exchange_policy(&exchange.name) {
        item["policy"] = policy.name.as_str().into();
    }
    let mut is_paused = call.topology.is_alternate_paused(vhost, exchange);
    if let Some(queue) = &exchange.delay_queue {
        let report = stats.delay_queues.get(&queue.id);
        is_paused |= pauses::is_paused(&call.topology, queue, report, &stats.pauses);
        if let Some(report) = report {
            item["messages_delayed"] = (report.ready.total + report.unacknowledged.total).into();
        }
    }
    // RabbitMQ's exchanges have no state.
    if is_paused {
        item["state"] = "paused".into();
    }
    // The counts of these two include the messages of other users' queues and MQTT topics.
    if call.is_restricted && ["", MQTT_EXCHANGE].contains(&exchange.name.as_str()) {
        return item;
    }
    let key = (vhost.name.to_string(), exchange.name.to_string());
    if let Some(&ExchangeCounts { published, routed, dropped, returned }) = stats.counts.get(&key) {
        item["message_stats"] = counts([
            ("publish_in", published),
            ("publish_out", routed),
            ("drop_unroutable", dropped),
            ("return_unroutable", returned),
        ]);
    }
    item
}
