//! A consumer group without members, which commits offsets, reads them back, and checks that they never
//! regress.

use reactor::sim::Random;
use wire::kafka::Str;
use wire::kafka::find_coordinator::FindCoordinatorRequest;
use wire::kafka::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use wire::kafka::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopics};

use super::{pause, pick_partition};
use crate::checkers::groups;
use crate::client::{Client, Disconnected};
use crate::history::Shared;

const VERSION: i16 = 10;

pub(crate) async fn run(shared: Shared, index: u64) {
    let group = format!("group-{index}");
    let random = shared.random(&group);
    let mut client = Client::new(shared.address, &group);
    while shared.is_busy() {
        pause(&random, 5_000).await;
        // This creates the offsets topic.
        let request =
            FindCoordinatorRequest { coordinator_keys: vec![Str::from(group.clone())], ..Default::default() };
        if client.call(4, &request).await.is_ok_and(|found| found.coordinators[0].error_code == 0) {
            break;
        }
    }
    while shared.is_busy() {
        pause(&random, 8_000).await;
        let Some(key) = pick_partition(&shared, &random) else { continue };
        let result = if random.one_in(3) {
            read(&shared, &mut client, &group, key).await
        } else {
            commit(&shared, &random, &mut client, &group, key).await.map(|()| true)
        };
        if result.is_err() {
            pause(&random, 20_000).await;
        }
    }
}

async fn commit(
    shared: &Shared,
    random: &Random,
    client: &mut Client,
    group: &str,
    key: (usize, i32),
) -> Result<(), Disconnected> {
    let (topic_id, committed_offset) = {
        let mut history = shared.history_mut();
        let committed = history.offsets.entry((group.to_owned(), key.0, key.1)).or_default();
        committed.sent += random.range(1..50) as i64;
        let sent = committed.sent;
        (history.topics[key.0].id, sent)
    };
    let partition =
        OffsetCommitRequestPartition { partition_index: key.1, committed_offset, ..Default::default() };
    let topic = OffsetCommitRequestTopic { topic_id, partitions: vec![partition], ..Default::default() };
    let request = OffsetCommitRequest {
        group_id: Str::from(group.to_owned()),
        topics: vec![topic],
        ..Default::default()
    };
    let incarnation = shared.incarnations.get();
    let response = client.call(VERSION, &request).await;
    let mut history = shared.history_mut();
    let Some(committed) = history.offsets.get_mut(&(group.to_owned(), key.0, key.1)) else { return Ok(()) };
    let response =
        response.inspect_err(|_| committed.in_doubt.push((committed_offset, shared.incarnations.get())))?;
    if response.topics[0].partitions[0].error_code == 0 {
        committed.acked = committed_offset;
        committed.in_doubt.retain(|(_, last_incarnation)| *last_incarnation >= incarnation);
        history.counts.add("offset commits", 1);
    }
    Ok(())
}

/// Fetches and verifies a group's committed offset. Returns `false` without verifying if the offset is
/// temporarily unavailable or the topic is gone.
pub(super) async fn read(
    shared: &Shared,
    client: &mut Client,
    group: &str,
    key: (usize, i32),
) -> Result<bool, Disconnected> {
    let topic = OffsetFetchRequestTopics {
        topic_id: shared.history().topics[key.0].id,
        partition_indexes: vec![key.1],
        ..Default::default()
    };
    let request_group = OffsetFetchRequestGroup {
        group_id: Str::from(group.to_owned()),
        topics: Some(vec![topic]),
        ..Default::default()
    };
    let request = OffsetFetchRequest { groups: vec![request_group], ..Default::default() };
    let response = client.call(VERSION, &request).await?;
    let found = &response.groups[0];
    if found.error_code != 0 || found.topics.is_empty() || found.topics[0].partitions[0].error_code != 0 {
        return Ok(false);
    }
    let mut history = shared.history_mut();
    if !history.is_live(key.0) {
        return Ok(false);
    }
    let committed = history.offsets.get(&(group.to_owned(), key.0, key.1)).cloned().unwrap_or_default();
    let verdict = groups::check_fetched(&committed, found.topics[0].partitions[0].committed_offset);
    let label = history.partition_label(key.0, key.1);
    history.record_verdict(verdict.map_err(|reason| format!("{group} in {label}: {reason}")));
    Ok(true)
}
