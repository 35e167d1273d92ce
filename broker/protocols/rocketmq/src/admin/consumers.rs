//! Creates, describes and deletes consumer groups.
//!
//! A group has no stored configuration. As in `mqadmin`, it counts as existing if its retry topic does.

use std::collections::BTreeSet;

use broker_metadata::image::Topic;
use broker_metadata::view::{Access, Operation, Resource};
use broker_server::rpc;
use serde_json::{Map, Value, json};
use wire_rocketmq::names::{self, RETRY_PREFIX};
use wire_rocketmq::{language_name, response_code};

use super::json::{Listing, parse, respond};
use crate::calls::{self, Calls, DeleteGroup, GroupsOf, Members, Selector};
use crate::limits::{LOOKUP_OUTPUT_BYTES, RETRY_TIMEOUT};
use crate::request::{Failure, Outcome, Request, Response};
use crate::{access, topics};

/// The settings that are rejected unless they have their default values, each with an alternative.
const FIXED_SETTINGS: [(&str, &str); 4] = [
    ("consumeEnable", "revoke the consumers' permissions instead"),
    ("retryMaxTimes", "set maxReconsumeTimes on the consumers instead"),
    ("retryQueueNums", "a retry topic has one queue"),
    ("notifyConsumerIdsChangedEnable", "consumers are always notified"),
];

/// Handles `UPDATE_AND_CREATE_SUBSCRIPTIONGROUP`.
pub(super) async fn update_group(request: &Request) -> Outcome<Response> {
    let requested = parse(&request.command.body)?;
    let name = requested["groupName"].as_str().unwrap_or_default();
    access::group(&request.client, name, Access::Read)?;
    let defaults = config(name);
    for (setting, alternative) in FIXED_SETTINGS {
        if let Some(value) = requested.get(setting).filter(|value| **value != defaults[setting]) {
            let reason = format!("{setting}={value} is not supported; {alternative}");
            return Err(Failure::new(response_code::REQUEST_CODE_NOT_SUPPORTED, reason));
        }
    }
    topics::ensure_topic(&request.client, &format!("{RETRY_PREFIX}{name}"), 1).await?;
    Ok(Response::default())
}

/// Handles `DELETE_SUBSCRIPTIONGROUP`. `mqadmin` deletes the retry and dead-letter topics itself.
pub(super) async fn delete_group(calls: &Calls, request: &Request) -> Outcome<Response> {
    let (client, fields) = (&request.client, &request.command.fields);
    let group = access::group(client, fields.required_text("groupName")?, Access::Delete)?;
    // RocketMQ 5 has renamed the field.
    if fields.is_true("cleanOffset") || fields.is_true("removeOffset") {
        calls.coordinator(&group, client.key(), DeleteGroup(group.clone()), calls::deadline()).await?;
        let (image, session) = (client.context().shard.image(), client.session());
        image.view_for(&session).audit_deletion("deleted", Resource::Group, &group);
    }
    Ok(Response::default())
}

/// Handles `GET_ALL_SUBSCRIPTIONGROUP_CONFIG`.
pub(super) async fn list_groups(request: &mut Request) -> Outcome<Response> {
    let entry = |topic: &str, _: &Topic| {
        names::retry_group(topic).map(|name| format!("{}:{}", json!(name), config(name)))
    };
    Listing::table("subscriptionGroupTable").with_topics(request, &entry).await
}

/// Handles `GET_SUBSCRIPTIONGROUP_CONFIG`. As in RocketMQ, an unknown group has the default configuration.
pub(super) fn describe_group(request: &Request) -> Outcome<Response> {
    let name = request.command.fields.required_text("group")?;
    access::group(&request.client, name, Access::Describe)?;
    Ok(respond(&config(name)))
}

/// Handles `GET_CONSUMER_CONNECTION_LIST`.
pub(super) async fn connections(calls: &Calls, request: &Request) -> Outcome<Response> {
    let (client, name) = (&request.client, request.command.fields.required_text("consumerGroup")?);
    let group = access::group(client, name, Access::Describe)?;
    let _permit = client.reserve_output(LOOKUP_OUTPUT_BYTES).await?;
    let (members, _) =
        calls.coordinator(&group, client.key(), Members(group.clone()), calls::deadline()).await?;
    let Some(first) = members.first() else {
        return Err(Failure::new(
            response_code::CONSUMER_NOT_ONLINE,
            format!("consumer group {name} is not online"),
        ));
    };
    let (mut connections, mut subscriptions) = (Vec::new(), Map::new());
    for member in &members {
        connections.push(json!({
            "clientId": member.client_id,
            "clientAddr": member.address,
            "language": language_name(member.language),
            "version": member.version,
        }));
        for (topic, selector) in &member.subscriptions {
            subscriptions.entry(topic.as_str()).or_insert_with(|| subscription(topic, selector));
        }
        reactor::yield_if_needed().await;
    }
    Ok(respond(&json!({
        "connectionSet": connections,
        "subscriptionTable": subscriptions,
        "consumeType": if first.is_push { "CONSUME_PASSIVELY" } else { "CONSUME_ACTIVELY" },
        "messageModel": if first.is_broadcast { "BROADCASTING" } else { "CLUSTERING" },
    })))
}

/// Handles `QUERY_TOPIC_CONSUME_BY_WHO`.
pub(super) async fn groups_of_topic(request: &Request) -> Outcome<Response> {
    let (client, context) = (&request.client, request.client.context());
    let topic = access::topic(client, request.command.fields.required_text("topic")?, Operation::Describe)?;
    let _permit = client.reserve_output(LOOKUP_OUTPUT_BYTES).await?;
    let requests = rpc::live_shards(context).into_iter().map(|to| (to, GroupsOf(topic.id.0)));
    let mut groups = BTreeSet::new();
    for (from, response) in rpc::gather(context, requests.collect(), RETRY_TIMEOUT).await {
        groups
            .extend(response.ok_or_else(|| Failure::system(format!("node {} did not respond", from.node)))??);
    }
    let (image, session, mut listing) =
        (context.shard.image(), client.session(), Listing::array("groupList"));
    for group in groups {
        if image.view_for(&session).unaudited().authorize_group(&group, Access::Describe).is_ok() {
            listing.push(json!(names::wire_group(&group)))?;
        }
        reactor::yield_if_needed().await;
    }
    Ok(listing.finish())
}

fn config(group: &str) -> Value {
    json!({
        "groupName": group,
        "consumeEnable": true,
        "consumeFromMinEnable": true,
        "consumeBroadcastEnable": true,
        "retryQueueNums": 1,
        "retryMaxTimes": 16,
        "brokerId": 0,
        "notifyConsumerIdsChangedEnable": true,
    })
}

fn subscription(topic: &str, selector: &Selector) -> Value {
    let (kind, expression, tags) = match selector {
        Selector::All => ("TAG", "*", Vec::new()),
        Selector::Tags(tags) => ("TAG", tags.as_str(), tags.split("||").map(str::trim).collect()),
        Selector::Sql(expression) => ("SQL92", expression.as_str(), Vec::new()),
    };
    json!({"topic": topic, "expressionType": kind, "subString": expression, "tagsSet": tags})
}
