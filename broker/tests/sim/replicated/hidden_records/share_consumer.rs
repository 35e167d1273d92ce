//! A share group with one consumer for each partition, which accepts every record that it acquires.

use std::cell::Cell;
use std::rc::Rc;

use futures_util::FutureExt;
use futures_util::future::{LocalBoxFuture, join};
use wire::kafka::record_batch::Batches;
use wire::kafka::share_fetch::{
    AcknowledgementBatch, PartitionData, ShareFetchRequest, SharePartition, ShareTopic,
};

use super::super::clients::TOPIC;
use super::super::inspect::partition_id;
use super::super::queues::consumer::{keep_membership, member_id};
use super::super::test_cluster::SECOND;
use super::Workload;
use super::consumer::checked_records;
use crate::client::Client;
use crate::workload::consumer::concat_records;
use crate::workload::pause;

pub(super) const GROUP: &str = "workers";
const ACCEPT: i8 = 1;
/// The number of empty responses after which a consumer of a final log stops. They take longer than a lock lasts.
const IDLE_FETCHES_MAX: u32 = 6;

pub(super) fn configs() -> Vec<(&'static str, String)> {
    let configs = [
        ("share.auto.offset.reset", "earliest"),
        ("share.isolation.level", "read_committed"),
        ("share.record.lock.duration.ms", "1000"),
        ("share.delivery.count.limit", "10000"),
    ];
    configs.map(|(name, value)| (name, value.to_owned())).into()
}

/// Returns the consumers. They stop when the logs are final and they receive nothing more.
pub(super) fn all(workload: &Rc<Workload>) -> Vec<LocalBoxFuture<'static, ()>> {
    let partitions = (0..workload.plan.partitions).filter(|_| workload.plan.has_share_group);
    partitions.map(|partition| run(Rc::clone(workload), partition).boxed_local()).collect()
}

async fn run(workload: Rc<Workload>, partition: i32) {
    let member = Rc::new(Cell::new(Some(partition as u32)));
    let consume = async {
        let mut router = workload.client(partition, "share consumer");
        loop {
            router.route().await;
            let Some((connection, _)) = router.route.take() else { continue };
            if run_session(&workload, connection, partition).await.is_some() {
                return member.set(None);
            }
            pause(&router.random, 200_000).await;
        }
    };
    join(keep_membership(workload.client(partition, "heartbeats"), GROUP, Rc::clone(&member)), consume).await;
}

/// Consumes until the partition is drained. Returns `None` if the session fails first.
async fn run_session(workload: &Workload, mut connection: Client, partition_index: i32) -> Option<()> {
    let topic_id = partition_id(TOPIC, 0)?.topic;
    let (mut share_session_epoch, mut idle_fetches, mut acknowledgement_batches) = (0, 0, Vec::new());
    while idle_fetches < IDLE_FETCHES_MAX {
        let partitions = vec![SharePartition { partition_index, acknowledgement_batches }];
        let request = ShareFetchRequest {
            group_id: Some(GROUP.into()),
            member_id: Some(member_id(partition_index as u32)),
            share_session_epoch,
            max_wait_ms: 400,
            min_bytes: 1,
            max_bytes: [300, 1 << 20][share_session_epoch as usize % 2],
            max_records: [1, 4, 50][share_session_epoch as usize % 3],
            batch_size: 50,
            share_acquire_mode: (share_session_epoch / 6 % 2) as i8,
            topics: vec![ShareTopic { topic_id, partitions }],
            ..Default::default()
        };
        let was_finished = workload.is_finished();
        let response = reactor::timeout(3 * SECOND, connection.call(2, &request)).await.ok()?.ok()?;
        let result = response.responses.iter().flat_map(|topic| &topic.partitions).next();
        if response.error_code != 0 || result.is_some_and(|result| result.error_code != 0) {
            return None;
        }
        acknowledgement_batches = result.map_or_else(Vec::new, |result| accept(workload, result));
        idle_fetches = if was_finished && acknowledgement_batches.is_empty() { idle_fetches + 1 } else { 0 };
        share_session_epoch += 1;
    }
    Some(())
}

/// Records the acquired records of a response, and returns their acknowledgements.
fn accept(workload: &Workload, result: &PartitionData) -> Vec<AcknowledgementBatch> {
    let ranges = result.acquired_records.iter().map(|range| range.first_offset..=range.last_offset);
    let batches = Batches::new(concat_records(&result.records)).map(Result::unwrap);
    let records: Vec<_> = batches.flat_map(|batch| checked_records(workload, &batch)).collect();
    let mut history = workload.history.borrow_mut();
    for offset in ranges.clone().flatten() {
        let Some(record) = records.iter().find(|record| record.offset == offset) else {
            workload
                .fail(&format!("the share group has acquired offset {offset}, which has no visible record"))
        };
        workload.verify(history.logs[result.partition_index as usize].insert(offset, Some(*record)));
        history.acquired.insert(record.number);
        workload.count("records acquired", 1);
    }
    let accept = |(first_offset, last_offset)| AcknowledgementBatch {
        first_offset,
        last_offset,
        acknowledge_types: vec![ACCEPT],
    };
    ranges.map(std::ops::RangeInclusive::into_inner).map(accept).collect()
}
