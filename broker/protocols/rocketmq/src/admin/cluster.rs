//! Presents the cluster as a single RocketMQ broker.
//!
//! The broker's name is part of a queue's identity, so routes must not follow the leaders of partitions. Every node
//! reports the same name with its own advertised address, unless it is leaving, and forwards the requests that it receives.

use std::net::Ipv4Addr;
use std::rc::Rc;

use broker_metadata::image::Topic;
use broker_metadata::view::{Access, Operation, TopicRef};
use broker_server::context::Context;
use broker_server::monitor::MONITOR_SHARD;
use serde_json::{Value, json};
use wire_rocketmq::{names, request_code, response_code};

use super::json::respond;
use crate::access;
use crate::calls::BrokerAddress;
use crate::client::Client;
use crate::limits::AUTO_CREATED_QUEUES_MAX;
use crate::redirects::Redirects;
use crate::request::{Failure, Outcome, Request, Response};
use crate::topics::{self, AUTO_CREATE_TOPIC};

// The values of `perm`, from RocketMQ's `PermName`.
const READ_ONLY: i64 = 4;
pub(super) const READ_WRITE: i64 = 6;
const READ_WRITE_INHERIT: i64 = 7;

/// Handles `GET_ROUTEINFO_BY_TOPIC`.
pub(super) async fn route(redirects: &Redirects, request: &Request) -> Outcome<Response> {
    let (client, name) = (&request.client, request.command.fields.required_text("topic")?);
    let config = &client.context().config;
    let (queues, permission) = if names::is_reply_topic(name, &config.rocketmq.cluster_name) {
        (1, READ_WRITE)
    } else if let Some(count) = topics::system_queue_count(client, name) {
        // Every client may look up these routes, because they lead to the broker for other requests.
        let image = client.context().shard.image();
        let session = client.session();
        let stored = image.view_for(&session).unaudited().find(TopicRef::Name(name), Operation::Describe);
        (stored.map_or(count, |topic| queue_count(client, topic)), READ_WRITE_INHERIT)
    } else if name != AUTO_CREATE_TOPIC {
        let topic = access::topic(client, name, Operation::Describe)?;
        (queue_count(client, &topic), permission(&topic))
    } else if config.log.auto_create_topics {
        (AUTO_CREATED_QUEUES_MAX, READ_WRITE_INHERIT)
    } else {
        let reason = "topics are not created automatically, because auto.create.topics.enable is false";
        return Err(Failure::new(response_code::TOPIC_NOT_EXIST, reason));
    };
    let queues = json!({
        "brokerName": config.rocketmq.broker_name,
        "perm": permission,
        "readQueueNums": queues,
        "writeQueueNums": queues,
        "topicSysFlag": 0,
    });
    let address = redirects.broker_address(client).await;
    let by_ip = ip_address(client, &address).filter(|_| name == config.rocketmq.cluster_name);
    let broker = broker(client, &by_ip.unwrap_or(address.text));
    Ok(respond(&json!({"brokerDatas": [broker], "filterServerTable": {}, "queueDatas": [queues]})))
}

/// Returns the broker's IP address and port, if the client can reach them. Apache's proxy drops a check-back unless the
/// route of the cluster's name has the IP address from which it came.
fn ip_address(client: &Client, broker: &BrokerAddress) -> Option<String> {
    let (ip, is_local) =
        (Ipv4Addr::from(broker.ip), client.peer().address().ip().to_canonical().is_loopback());
    let is_reachable = !ip.is_unspecified() && (is_local || !ip.is_loopback());
    is_reachable.then(|| format!("{ip}:{}", broker.port))
}

/// Handles `GET_BROKER_CLUSTER_INFO`.
pub(super) async fn describe(redirects: &Redirects, client: &Client) -> Response {
    let config = &client.context().config.rocketmq;
    let (cluster, name) = (config.cluster_name.as_str(), config.broker_name.as_str());
    let broker = broker(client, &redirects.broker_address(client).await.text);
    respond(&json!({"brokerAddrTable": {name: broker}, "clusterAddrTable": {cluster: [name]}}))
}

/// Handles `GET_BROKER_RUNTIME_INFO`. The rates cover the whole cluster, in the latest sampling interval. They
/// are `NaN` while a live node does not respond.
pub(super) async fn runtime_info(client: &Client) -> Outcome<Response> {
    access::cluster(client, Access::Describe)?;
    let latest = |owner: Rc<Context>| async move { owner.monitor.cluster_report()?.history.back().copied() };
    let latest = client.context().on_shard(MONITOR_SHARD, latest).await.ok().flatten();
    let total = |direction: usize| match latest.map(|sample| sample.message_rates) {
        Some(Some(rates)) => rates.iter().map(|rates| rates[direction]).sum::<f32>().to_string(),
        // RocketMQ's tools need a number that Java can parse.
        Some(None) => "NaN".to_owned(),
        None => "0".to_owned(),
    };
    let mut table = json!({
        "brokerActive": "true",
        "brokerVersion": wire_rocketmq::VERSION.to_string(),
        "brokerVersionDesc": concat!("Corelane-", env!("CARGO_PKG_VERSION")),
        "putTps": total(0),
        // RocketMQ 5 has corrected the spelling.
        "getTransferedTps": total(1),
        "getTransferredTps": total(1),
        "pageCacheLockTimeMills": "0",
    });
    for pool in ["send", "pull", "ack"] {
        for figure in ["Size", "HeadWaitTimeMills"] {
            table[format!("{pool}ThreadPoolQueue{figure}")] = "0".into();
        }
    }
    Ok(respond(&json!({"table": table})))
}

/// Handles the requests for the name server's key-value store, with which `updateTopic -o true` pins a topic's queues
/// to their brokers. That holds for every topic here, so nothing needs to be stored.
pub(super) fn order_config(request: &Request) -> Outcome<Response> {
    if request.command.fields.text("namespace") != Some("ORDER_TOPIC_CONFIG") {
        let reason = "the name server's key-value store is not supported";
        return Err(Failure::new(response_code::REQUEST_CODE_NOT_SUPPORTED, reason));
    }
    if request.command.code == request_code::GET_KV_CONFIG {
        return Err(Failure::new(
            response_code::QUERY_NOT_FOUND,
            "every topic is ordered, without configuration",
        ));
    }
    Ok(Response::default())
}

/// Returns the number of queues of a topic, which may be a view.
pub(super) fn queue_count(client: &Client, topic: &Topic) -> i32 {
    client.context().shard.image().source_of(topic).partitions.len() as i32
}

/// Returns the `perm` of a topic.
pub(super) fn permission(topic: &Topic) -> i64 {
    if topic.is_view() || topic.config.is_mirror() { READ_ONLY } else { READ_WRITE }
}

fn broker(client: &Client, address: &str) -> Value {
    let config = &client.context().config.rocketmq;
    json!({
        "brokerAddrs": {"0": address},
        "brokerName": config.broker_name,
        "cluster": config.cluster_name,
        "enableActingMaster": false,
    })
}
