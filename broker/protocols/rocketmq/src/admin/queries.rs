//! Looks up messages by key, message ID or offset message ID.

use std::cmp::Reverse;

use broker_metadata::client_quotas::Quota;
use broker_metadata::view::{Access, Operation};
use broker_server::join::join_all;
use wire_rocketmq::limits::BODY_BYTES_MAX;
use wire_rocketmq::{Fields, Locator, names, response_code};

use super::offsets::queues;
use crate::access;
use crate::calls::{self, By, Calls, Find, Match, Queue, Search};
use crate::client::Client;
use crate::find::{self, Hints};
use crate::limits::{ADMIN_CALLS_MAX, LOOKUP_OUTPUT_BYTES, QUERY_MESSAGES_MAX, QUERY_TIMEOUT};
use crate::request::{Failure, Outcome, Request, Response};

/// Handles `QUERY_MESSAGE`. Returns the newest matches that fit in a response, oldest first.
pub(super) async fn by_key(calls: &Calls, request: &Request) -> Outcome<Response> {
    let (client, fields) = (&request.client, &request.command.fields);
    let (name, key) = (fields.required_text("topic")?, fields.required_text("key")?);
    let topic = access::topic(client, name, Operation::Fetch)?;
    if fields.text("indexType") == Some("T") || fields.text("lastKey").is_some_and(|key| !key.is_empty()) {
        let reason = "queries by tag and paged queries are not supported; use `corelane search`";
        return Err(Failure::new(response_code::REQUEST_CODE_NOT_SUPPORTED, reason));
    }
    let search = Search {
        queue: Queue { topic: topic.id.0, index: 0 },
        key: key.to_owned(),
        is_message_id: fields.is_true("_UNIQUE_KEY_QUERY") || fields.text("indexType") == Some("U"),
        times_ms: (fields.required("beginTimestamp")?, fields.required("endTimestamp")?),
        count_max: fields.required::<u32>("maxNum")?.min(QUERY_MESSAGES_MAX),
    };
    let matches = newest_matches(calls, client, &queues(client, &topic), &search).await?;
    let bytes = matches.iter().map(|(_, found)| found.bytes as usize).sum::<usize>().min(BODY_BYTES_MAX);
    client.throttle(Quota::ConsumerByteRate, search.queue, bytes).await;
    let _permit = client.reserve_output(bytes).await?;
    let (mut messages, mut bytes, deadline) = (Vec::new(), 0, calls::deadline());
    for (queue, Match { offset, .. }) in matches {
        let find = Find { queue, by: By::Offset(offset), rendering: client.rendering(name) };
        let Some(found) = calls.leader(queue, client.key(), find, deadline).await?.pop() else { continue };
        access::copied_messages(client, queue, &found.encoded)?;
        bytes += found.encoded.len();
        if bytes > BODY_BYTES_MAX && !messages.is_empty() {
            break;
        }
        messages.push(found.encoded);
    }
    if messages.is_empty() {
        let reason = format!("topic {name} has no message with the key {key} in this time range");
        return Err(Failure::new(response_code::QUERY_NOT_FOUND, reason));
    }
    messages.reverse();
    // A search covers every committed record, so the index is never behind.
    let fields = Fields::new()
        .with("indexLastUpdateTimestamp", reactor::wall_clock_ms())
        .with("indexLastUpdatePhyoffset", 0);
    Ok(Response { fields, ..Response::with_body(messages.concat()) })
}

/// Handles `VIEW_MESSAGE_BY_ID`. Only a client that may describe the cluster sees messages that were not delivered.
pub(super) async fn by_locator(calls: &Calls, request: &Request) -> Outcome<Response> {
    let (client, fields) = (&request.client, &request.command.fields);
    let locator = Locator(fields.required("offset")?);
    let hints = Hints { topic: fields.text("topic").filter(|topic| !topic.is_empty()), message_id: None };
    let is_operator = client
        .context()
        .shard
        .with_view(&client.session(), |view| view.unaudited().authorize_cluster(Access::Describe).is_ok());
    let _permit = client.reserve_output(LOOKUP_OUTPUT_BYTES).await?;
    let (queue, found) = find::by_locator(calls, client, locator, hints, is_operator).await?;
    let topic = access::recheck(client, queue, Operation::Fetch)?;
    // Clients leave out their namespace, and know a retried message by its original topic.
    if let Some(named) = hints.topic
        && topic.config.rocketmq_group.is_none()
        && !format!("%{}", names::wire_topic(&topic.name)).ends_with(&format!("%{named}"))
    {
        let reason = format!("topic {named} has no message with commit log offset {}", locator.0);
        return Err(Failure::new(response_code::QUERY_NOT_FOUND, reason));
    }
    client.throttle(Quota::ConsumerByteRate, queue, found.encoded.len()).await;
    Ok(Response::with_body(found.encoded))
}

/// Runs `search` on each of `queues`. Only positions are returned, so the memory does not grow with the queues.
async fn newest_matches(
    calls: &Calls,
    client: &Client,
    queues: &[Queue],
    search: &Search,
) -> Outcome<Vec<(Queue, Match)>> {
    let _permit = client.reserve_output(ADMIN_CALLS_MAX.min(queues.len()) * LOOKUP_OUTPUT_BYTES).await?;
    let (mut matches, deadline) = (Vec::new(), reactor::now() + QUERY_TIMEOUT);
    for chunk in queues.chunks(ADMIN_CALLS_MAX) {
        if reactor::now() > deadline {
            return Err(Failure::system("the query timed out; use `corelane search`"));
        }
        let call = |queue| calls.leader(queue, client.key(), Search { queue, ..search.clone() }, deadline);
        for (queue, found) in chunk.iter().zip(join_all(chunk.iter().copied().map(call)).await) {
            matches.extend(found?.into_iter().map(|found| (*queue, found)));
        }
        matches.sort_by_key(|(_, found): &(Queue, Match)| Reverse(found.timestamp_ms));
        matches.truncate(search.count_max as usize);
        reactor::yield_if_needed().await;
    }
    Ok(matches)
}
