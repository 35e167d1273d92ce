//! Lists the members of consumer groups, and the groups of topics.

use std::collections::BTreeSet;

use broker_metadata::view::{Access, Operation};
use broker_server::rpc;
use serde_json::{Map, Value, json};
use wire_rocketmq::{language_name, names, response_code};

use super::json::{Listing, respond};
use crate::access;
use crate::calls::{self, Calls, GroupsOf, Members, Selector};
use crate::limits::{LOOKUP_OUTPUT_BYTES, RETRY_TIMEOUT};
use crate::request::{Failure, Outcome, Request, Response};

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
    for (from, response) in rpc::gather_until_fenced(context, requests.collect(), RETRY_TIMEOUT).await {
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

fn subscription(topic: &str, selector: &Selector) -> Value {
    let (kind, expression, tags) = match selector {
        Selector::All => ("TAG", "*", Vec::new()),
        Selector::Tags(tags) => ("TAG", tags.as_str(), tags.split("||").map(str::trim).collect()),
        Selector::Sql(expression) => ("SQL92", expression.as_str(), Vec::new()),
    };
    json!({"topic": topic, "expressionType": kind, "subString": expression, "tagsSet": tags})
}
