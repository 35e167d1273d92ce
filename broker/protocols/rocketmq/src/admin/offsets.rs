//! Reports the offsets of topics and the progress of groups, and resets committed offsets.

use std::collections::{BTreeMap, BTreeSet};

use broker_metadata::access::audit;
use broker_metadata::image::Topic;
use broker_metadata::view::{Access, AccessError, Operation, Resource, TopicRef};
use broker_server::join::join_all;
use serde_json::{Value, json};
use wire::kafka::Uuid;
use wire_rocketmq::body::MessageQueue;

use super::cluster::queue_count;
use super::json::{Listing, wire_name};
use crate::access;
use crate::calls::{self, Calls, Commit, Inspect, Offsets, Position, Queue, Seek};
use crate::client::Client;
use crate::limits::{ADMIN_CALLS_MAX, LOOKUP_OUTPUT_BYTES};
use crate::request::{Failure, Outcome, Request, Response};

/// Handles `GET_TOPIC_STATS_INFO`.
pub(super) async fn topic_status(calls: &Calls, request: &Request) -> Outcome<Response> {
    let (client, name) = (&request.client, request.command.fields.required_text("topic")?);
    let topic = access::topic(client, name, Operation::Describe)?;
    let _permit = client.reserve_output(LOOKUP_OUTPUT_BYTES).await?;
    let mut table = Listing::table("offsetTable");
    for (queue, at) in inspect(calls, client, &queues(client, &topic), &|_| Seek::Last).await? {
        let status =
            json!({"minOffset": at.min, "maxOffset": at.max, "lastUpdateTimestamp": at.timestamp_ms});
        table.push(entry(client, name, queue, &status))?;
        reactor::yield_if_needed().await;
    }
    Ok(table.finish())
}

/// Handles `GET_CONSUME_STATS`. The offsets are adjusted so that pending timers are not shown as lag.
pub(super) async fn progress(data: &Calls, groups: &Calls, request: &Request) -> Outcome<Response> {
    let (client, fields) = (&request.client, &request.command.fields);
    let group = access::group(client, fields.required_text("consumerGroup")?, Access::Describe)?;
    let _permit = client.reserve_output(LOOKUP_OUTPUT_BYTES).await?;
    let committed = committed_offsets(groups, client, &group).await?;
    let mut topics = BTreeMap::new();
    let named = ["topic", "topicList"].into_iter().filter_map(|field| fields.text(field));
    for name in named.flat_map(|names| names.split_terminator(';')) {
        topics.insert(name.to_owned(), access::topic(client, name, Operation::Describe)?);
    }
    if topics.is_empty() {
        let (image, session) = (client.context().shard.image(), client.session());
        for id in committed.keys().map(|queue| queue.topic).collect::<BTreeSet<_>>() {
            let topic =
                image.view_for(&session).unaudited().find(TopicRef::Id(Uuid(id)), Operation::Describe);
            topics.extend(topic.ok().and_then(|topic| Some((wire_name(topic)?, topic.clone()))));
        }
    }
    let seek = |queue| Seek::VisibleFrom(committed.get(&queue).copied().unwrap_or(0));
    let mut table = Listing::table("offsetTable");
    for (name, topic) in &topics {
        for (queue, at) in inspect(data, client, &queues(client, topic), &seek).await? {
            let progress = json!({
                "brokerOffset": at.max,
                "consumerOffset": at.offset,
                "pullOffset": at.offset,
                "lastTimestamp": at.timestamp_ms,
            });
            table.push(entry(client, name, queue, &progress))?;
            reactor::yield_if_needed().await;
        }
    }
    Ok(table.finish())
}

/// Handles `INVOKE_BROKER_TO_RESET_OFFSET`. Running consumers are moved to the new offsets by their next pulls.
pub(super) async fn reset(data: &Calls, groups: &Calls, request: &Request) -> Outcome<Response> {
    let (client, fields) = (&request.client, &request.command.fields);
    let name = fields.required_text("topic")?;
    let group = access::group(client, fields.required_text("group")?, Access::Read)?;
    let topic = access::topic(client, name, Operation::Fetch)?;
    // Only a forced reset skips messages. Clients have no such option for a single queue.
    let (queues, exact, may_skip) = match fields.optional::<i32>("queueId")? {
        Some(index @ 0..) => {
            let exact = fields.optional::<i64>("offset")?.filter(|offset| *offset != -1);
            (vec![access::queue(client, name, index, Operation::Fetch)?], exact, true)
        }
        _ => (queues(client, &topic), None, fields.is_true("isForce")),
    };
    let time_ms: i64 = fields.required("timestamp")?;
    let seek = |_| if time_ms < 0 { Seek::Last } else { Seek::Time(time_ms) };
    let _permit = client.reserve_output(LOOKUP_OUTPUT_BYTES).await?;
    let committed = committed_offsets(groups, client, &group).await?;
    let is_protected = client.context().shard.image().is_backlog_protected(&group, &topic.id);
    let (mut table, mut offsets) = (Listing::table("offsetTable"), Vec::new());
    for (queue, at) in inspect(data, client, &queues, &seek).await? {
        let offset = match (exact, committed.get(&queue)) {
            (Some(offset), _) if !(at.min..=at.max).contains(&offset) => {
                return Err(Failure::system(format!(
                    "offset {offset} is not between {} and {}",
                    at.min, at.max
                )));
            }
            (Some(offset), _) => offset,
            (None, Some(current)) if !may_skip => at.offset.min(*current),
            (None, _) => at.offset,
        };
        if is_protected && committed.get(&queue).is_some_and(|current| offset > *current) {
            audit::protected(&client.session(), Resource::Group, &group);
            return Err(Failure::system(AccessError::PROTECTED_GROUP.message));
        }
        table.push(entry(client, name, queue, &offset.into()))?;
        offsets.push((queue, offset));
        reactor::yield_if_needed().await;
    }
    let (reset, key) = (Some(reactor::random_u64()), client.key().to_bits());
    let commit = Commit { group: group.clone(), offsets, reset, followed: Vec::new(), key };
    groups.coordinator(&group, client.key(), commit, calls::deadline()).await?;
    Ok(table.finish())
}

/// Returns the queues of a topic.
pub(super) fn queues(client: &Client, topic: &Topic) -> Vec<Queue> {
    (0..queue_count(client, topic)).map(|index| Queue { topic: topic.id.0, index }).collect()
}

async fn committed_offsets(calls: &Calls, client: &Client, group: &str) -> Outcome<BTreeMap<Queue, i64>> {
    let request = Offsets { group: group.to_owned(), queue: None };
    let offsets = calls.coordinator(group, client.key(), request, calls::deadline()).await?;
    Ok(offsets.into_iter().collect())
}

async fn inspect(
    calls: &Calls,
    client: &Client,
    queues: &[Queue],
    seek: &dyn Fn(Queue) -> Seek,
) -> Outcome<Vec<(Queue, Position)>> {
    let mut positions = Vec::with_capacity(queues.len());
    for chunk in queues.chunks(ADMIN_CALLS_MAX) {
        let call = |queue| {
            calls.leader(queue, client.key(), Inspect { queue, seek: seek(queue) }, calls::deadline())
        };
        for (queue, position) in chunk.iter().zip(join_all(chunk.iter().copied().map(call)).await) {
            positions.push((*queue, position?));
        }
        reactor::yield_if_needed().await;
    }
    Ok(positions)
}

fn entry(client: &Client, topic: &str, queue: Queue, value: &Value) -> String {
    let broker_name = client.context().config.rocketmq.broker_name.clone();
    format!("{}:{value}", MessageQueue { topic: topic.to_owned(), broker_name, queue_id: queue.index })
}
