//! `/groups/GROUP/offsets`: reads and commits the offsets of a group, without joining it.

use std::collections::BTreeMap;
use std::time::Duration;

use broker_client::error::CliError;
use hyper::StatusCode;
use hyper::body::Incoming;
use serde_json::{Value, json};
use wire::kafka::find_coordinator::FindCoordinatorRequest;
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::kafka::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestTopic};
use wire::kafka::{ErrorCode, Request};
use wire_client::brokers;

use crate::body;
use crate::client::{Client, Topic, with_retries};
use crate::cursor::{self, Cursor};
use crate::error::HttpError;
use crate::limits::COMMIT_BYTES_MAX;
use crate::query::{Query, check_name};
use crate::response::{self, Response};

/// The positions of a group, by topic.
type Offsets = BTreeMap<String, Cursor>;

/// Responds with all committed offsets of a group.
pub(crate) async fn list(client: &Client, group: &str) -> Result<Response, HttpError> {
    let offsets = fetch(client, group, None).await?;
    let entries = offsets.iter().flat_map(|(topic, cursor)| {
        cursor.iter().map(
            move |(partition, offset)| json!({ "topic": topic, "partition": partition, "offset": offset }),
        )
    });
    Ok(response::json(&json!({ "offsets": entries.collect::<Value>() })))
}

/// Returns the group's committed offsets in the given partitions. It omits the partitions without one.
pub(crate) async fn position(
    client: &Client,
    group: &str,
    topic: &Topic,
    partitions: &[i32],
) -> Result<Cursor, HttpError> {
    let topic = OffsetFetchRequestTopic { name: topic.name.clone(), partition_indexes: partitions.to_vec() };
    Ok(fetch(client, group, Some(vec![topic])).await?.into_values().next().unwrap_or_default())
}

/// Commits the cursor in the query, or the offsets in the body.
pub(crate) async fn commit(
    client: &Client,
    group: &str,
    query: &str,
    body: &mut Incoming,
) -> Result<Response, HttpError> {
    let query = Query::parse(query, &["topic", "cursor"])?;
    let cursor = cursor::from_query(&query)?;
    // Check the credentials before buffering the body.
    with_retries(async || coordinator(client, group).await).await?;
    let body = body::read(body, COMMIT_BYTES_MAX).await?;
    let offsets = match query.get("topic") {
        Some(topic) if body.is_empty() && !cursor.is_empty() => {
            Some([(check_name(topic)?.to_owned(), cursor)].into())
        }
        None if cursor.is_empty() => parse_offsets(&body),
        _ => None,
    };
    let offsets = offsets.ok_or_else(|| {
        HttpError::bad_request(
            "expected either the parameters topic and cursor, or a JSON body whose offsets each have a topic, a \
             partition and an offset",
        )
    })?;
    let partition = |(partition_index, committed_offset)| OffsetCommitRequestPartition {
        partition_index,
        committed_offset,
        ..Default::default()
    };
    let topics = offsets.into_iter().map(|(name, cursor)| OffsetCommitRequestTopic {
        name: name.as_str().into(),
        partitions: cursor.into_iter().map(partition).collect(),
        ..Default::default()
    });
    let request =
        OffsetCommitRequest { group_id: group.into(), topics: topics.collect(), ..Default::default() };
    with_retries(async || {
        call(client, group, &request).await?.topics.iter().try_for_each(|topic| {
            topic
                .partitions
                .iter()
                .try_for_each(|each| check(group, &topic.name, each.partition_index, each.error_code))
        })
    })
    .await?;
    Ok(response::new(StatusCode::NO_CONTENT, response::JSON, ""))
}

fn parse_offsets(body: &[u8]) -> Option<Offsets> {
    let mut offsets = Offsets::new();
    for entry in serde_json::from_slice::<Value>(body).ok()?["offsets"].as_array()? {
        let topic = check_name(entry["topic"].as_str()?).ok()?.to_owned();
        let offset = entry["offset"].as_i64().filter(|offset| *offset >= 0)?;
        offsets.entry(topic).or_default().insert(entry["partition"].as_i64()?.try_into().ok()?, offset);
    }
    Some(offsets)
}

async fn fetch(
    client: &Client,
    group: &str,
    topics: Option<Vec<OffsetFetchRequestTopic>>,
) -> Result<Offsets, HttpError> {
    let response =
        call(client, group, &OffsetFetchRequest { group_id: group.into(), topics, ..Default::default() })
            .await?;
    CliError::check(|| format!("group {group}"), response.error_code, None)?;
    let mut offsets = Offsets::new();
    for topic in response.topics {
        let cursor = offsets.entry(topic.name.as_str().to_owned()).or_default();
        for partition in topic.partitions {
            check(group, &topic.name, partition.partition_index, partition.error_code)?;
            if partition.committed_offset >= 0 {
                cursor.insert(partition.partition_index, partition.committed_offset);
            }
        }
    }
    Ok(offsets)
}

async fn call<R: Request>(client: &Client, group: &str, request: &R) -> Result<R::Response, HttpError> {
    client.call(Some(&coordinator(client, group).await?), request, Duration::ZERO, |_| 0).await
}

async fn coordinator(client: &Client, group: &str) -> Result<String, HttpError> {
    let found = client.call_any(&FindCoordinatorRequest { key: group.into(), ..Default::default() }).await?;
    CliError::check(|| format!("group {group}"), found.error_code, None)?;
    Ok(brokers::address(&found.host, found.port))
}

fn check(group: &str, topic: &str, partition: i32, code: i16) -> Result<(), HttpError> {
    match ErrorCode::from_code(code) {
        Some(ErrorCode::UnknownTopicOrPartition) => Err(HttpError::new(
            StatusCode::NOT_FOUND,
            format!("partition {partition} of topic {topic} does not exist"),
        )),
        Some(ErrorCode::UnknownMemberId | ErrorCode::IllegalGeneration | ErrorCode::RebalanceInProgress) => {
            Err(HttpError::new(
                StatusCode::CONFLICT,
                format!("group {group} has active members, which own its offsets"),
            ))
        }
        _ => Ok(CliError::check(|| format!("group {group}, topic {topic}"), code, None)?),
    }
}
