//! The final verification, which reads and checks all data once writes have stopped.

use std::collections::BTreeMap;
use std::time::Duration;

use wire::kafka::Uuid;
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::kafka::metadata::MetadataRequest;

use super::consumer::{EARLIEST, FETCH_VERSION, LATEST, list_offset, verify_records};
use super::{group, settings, timestamps};
use crate::checkers::bytes::Stamp;
use crate::checkers::{
    LogContents, acknowledged, duplicates, log_start, timestamps as by_time, topics, visible,
};
use crate::client::{Client, Disconnected};
use crate::history::Shared;

/// Number of attempts after which a failing request to a fault-free broker counts as a violation.
const MAX_ATTEMPTS: u32 = 200;

/// The contents of every partition of every live topic, by topic index and partition.
pub(crate) type Contents = BTreeMap<(usize, i32), LogContents>;

/// Reads and verifies all topics, configs, records and committed offsets.
pub(crate) async fn read_all(shared: &Shared) -> Contents {
    let mut client = Client::new(shared.address, "reader");
    let mut contents = Contents::new();
    let all: Vec<(usize, i32)> = {
        let history = shared.history();
        let partitions = |(index, topic): (usize, &crate::history::Topic)| {
            (0..topic.partitions.len() as i32).map(move |partition| (index, partition)).collect::<Vec<_>>()
        };
        history.live().flat_map(partitions).collect()
    };
    check_topics(shared, &mut client).await;
    check_settings(shared, &mut client).await;
    for key in all {
        let Some(content) = read(shared, &mut client, key).await else { return contents };
        check_contents(shared, key, &content);
        if !shared.history().topics[key.0].idle
            && !check_timestamp_lookups(shared, &mut client, key, &content).await
        {
            return contents;
        }
        contents.insert(key, content);
    }
    let offset_keys: Vec<_> = shared.history().offsets.keys().cloned().collect();
    for (name, topic, partition) in offset_keys {
        let mut attempts = 0;
        while shared.history().is_live(topic)
            && !matches!(group::read(shared, &mut client, &name, (topic, partition)).await, Ok(true))
        {
            if should_stop_retrying(shared, &mut attempts, "a committed offset").await {
                return contents;
            }
        }
    }
    contents
}

fn check_contents(shared: &Shared, key: (usize, i32), content: &LogContents) {
    let mut history = shared.history_mut();
    let label = history.partition_label(key.0, key.1);
    let topic = &history.topics[key.0];
    let partition = &topic.partitions[key.1 as usize];
    let verdict = log_start::check_contents(topic, partition, content)
        .and_then(|()| acknowledged::check_present(partition, content))
        .and_then(|()| visible::check_present(partition, content))
        .and_then(|()| duplicates::check(partition, content));
    history.record_verdict(verdict.map_err(|reason| format!("{label}: {reason}")));
}

/// Verifies lookups by timestamp. Returns `false` if an invariant was violated.
async fn check_timestamp_lookups(
    shared: &Shared,
    client: &mut Client,
    key: (usize, i32),
    content: &LogContents,
) -> bool {
    let random = shared.random("times of the reader");
    let (mut attempts, mut remaining) = (0, 4);
    while remaining > 0 {
        let target = timestamps::random_timestamp(shared, &random);
        let start = list_offset(shared, client, key, EARLIEST).await;
        let response = timestamps::lookup(shared, client, key, target).await;
        let after = list_offset(shared, client, key, EARLIEST).await;
        match (start, response, after) {
            // Retention may advance the log start offset between these requests.
            (Ok(Some(start)), Ok(Some(response)), Ok(Some(after))) if start == after => {
                remaining -= 1;
                let verdict = by_time::check_exact(content, start, target, response);
                let mut history = shared.history_mut();
                let label = history.partition_label(key.0, key.1);
                history.record_verdict(verdict.map_err(|reason| format!("{label}: {reason}")));
            }
            _ => {
                if should_stop_retrying(shared, &mut attempts, "an offset by timestamp").await {
                    return false;
                }
            }
        }
    }
    shared.history().violation.is_none()
}

/// Waits before the next attempt to read `what`. Returns `true` if the caller should stop, because the
/// attempts are exhausted or an invariant was violated.
async fn should_stop_retrying(shared: &Shared, attempts: &mut u32, what: &str) -> bool {
    reactor::sleep(Duration::from_millis(20)).await;
    *attempts += 1;
    if *attempts > MAX_ATTEMPTS {
        shared.history_mut().record_verdict(Err(format!("failed to read {what} from a fault-free broker")));
    }
    shared.history().violation.is_some()
}

async fn check_topics(shared: &Shared, client: &mut Client) {
    let mut attempts = 0;
    loop {
        let request =
            MetadataRequest { topics: None, allow_auto_topic_creation: false, ..Default::default() };
        if let Ok(response) = client.call(12, &request).await {
            let listed = response.topics.iter().filter(|topic| !topic.is_internal);
            let listed = listed.map(|topic| (topic.topic_id, topic.partitions.len())).collect();
            let mut history = shared.history_mut();
            let verdict = topics::listed(&history.topics, &listed);
            history.record_verdict(verdict);
            return;
        }
        if should_stop_retrying(shared, &mut attempts, "the list of topics").await {
            return;
        }
    }
}

async fn check_settings(shared: &Shared, client: &mut Client) {
    let topics: Vec<usize> = shared.history().live().map(|(index, _)| index).collect();
    for topic in topics {
        let mut attempts = 0;
        while settings::check(shared, client, topic).await.is_err() {
            if should_stop_retrying(shared, &mut attempts, "the configs of a topic").await {
                return;
            }
        }
    }
}

/// Reads one partition from start to end. Returns `None` if an invariant was violated meanwhile.
async fn read(shared: &Shared, client: &mut Client, key: (usize, i32)) -> Option<LogContents> {
    let mut attempts = 0;
    let (start, end) = loop {
        let start = list_offset(shared, client, key, EARLIEST).await;
        let end = list_offset(shared, client, key, LATEST).await;
        if let (Ok(Some(start)), Ok(Some(end))) = (start, end) {
            break (start, end);
        }
        if should_stop_retrying(
            shared,
            &mut attempts,
            &format!("the start and end offsets of {}", shared.history().partition_label(key.0, key.1)),
        )
        .await
        {
            return None;
        }
    };
    let mut content = LogContents { start, end, ..LogContents::default() };
    let mut next = start;
    while next < end {
        let records = fetch(shared, client, key, next).await.unwrap_or_default();
        if let Some((last, _)) = records.last() {
            next = last + 1;
            content.records.extend(records);
        } else {
            let what = format!("{} from {next} to {end}", shared.history().partition_label(key.0, key.1));
            if should_stop_retrying(shared, &mut attempts, &what).await {
                return None;
            }
            // Retention may have advanced the log start offset.
            let start = list_offset(shared, client, key, EARLIEST).await;
            if let Ok(Some(start)) = start.map(|start| start.filter(|start| *start > next)) {
                content = LogContents { start, end, ..LogContents::default() };
                next = start;
            }
        }
    }
    Some(content)
}

async fn fetch(
    shared: &Shared,
    client: &mut Client,
    key: (usize, i32),
    fetch_offset: i64,
) -> Result<Vec<(i64, Stamp)>, Disconnected> {
    let partition =
        FetchPartition { partition: key.1, fetch_offset, partition_max_bytes: 1 << 20, ..Default::default() };
    let topic_id: Uuid = shared.history().topics[key.0].id;
    let topic = FetchTopic { topic_id, partitions: vec![partition], ..Default::default() };
    let request = FetchRequest {
        max_wait_ms: 100,
        min_bytes: 1,
        max_bytes: 4 << 20,
        topics: vec![topic],
        ..Default::default()
    };
    let response = client.call(FETCH_VERSION, &request).await?;
    let data = response.responses.first().and_then(|topic| topic.partitions.first());
    if let Some(failed) = data.filter(|data| data.error_code != 0) {
        tracing::debug!(?key, fetch_offset, code = failed.error_code, "fetch failed");
    }
    let data = data.filter(|data| response.error_code == 0 && data.error_code == 0);
    Ok(data.map(|data| verify_records(shared, key, fetch_offset, data)).unwrap_or_default())
}
