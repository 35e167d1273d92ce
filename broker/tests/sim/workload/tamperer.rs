//! A client that attempts forbidden operations on the offsets topic: it writes garbage and forged offsets,
//! adds partitions, deletes records and deletes the topic.
//!
//! Its responses are ignored. The offsets that other clients have committed must be unaffected.

use broker_coordinator::{OffsetKey, Record, group::records};
use broker_shard::codec_yield::CodecYield;
use bytes::Bytes;
use reactor::sim::Random;
use wire::kafka::Str;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::consumer_offsets::OffsetCommitValue;
use wire::kafka::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use wire::kafka::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};
use wire::kafka::delete_topics::DeleteTopicsRequest;
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};

use super::pause;
use crate::client::{Client, Disconnected};
use crate::history::Shared;
use crate::plan::Tampering;

const OFFSETS_TOPIC: &str = "__consumer_offsets";
/// Partition count of the offsets topic, as set by the plan.
const PARTITIONS: u64 = 3;

pub(crate) async fn run(shared: Shared, tampering: Tampering) {
    let random = shared.random("meddler");
    let mut client = Client::new(shared.address, "meddler");
    while shared.is_busy() {
        pause(&random, 15_000).await;
        let action = if tampering == Tampering::Garbage { 0 } else { random.below(6) };
        let result = match action {
            0 => write(&random, &mut client, garbage(&random)).await,
            1 | 2 => {
                let Some(record) = forged_offset(&shared, &random) else { continue };
                let batch = records::next_batch(&mut &[record][..], 5, &mut CodecYield::default()).await;
                write(&random, &mut client, batch.expect("failed to build the batch")).await
            }
            3 => grow(&random, &mut client).await,
            4 => trim(&random, &mut client).await,
            _ => delete(&mut client).await,
        };
        match result {
            Ok(()) => shared.history_mut().counts.add("tampering attempts", 1),
            Err(Disconnected) => pause(&random, 20_000).await,
        }
    }
}

/// Builds a batch of records with a missing key, an invalid key or an invalid value.
fn garbage(random: &Random) -> Bytes {
    let mut batch = BatchBuilder::new(Codec::None);
    for _ in 0..random.range(1..4) {
        let bytes = random.next().to_be_bytes();
        let key: Option<&[u8]> = match random.below(4) {
            0 => None,
            1 => Some(&bytes),
            2 => Some(b"\0\x02\0\x07group-0"),
            _ => Some(b"\0\x01\0\x07group"),
        };
        batch.push(&NewRecord { timestamp: 5, key, value: Some(&bytes), headers: &[] });
    }
    batch.build().expect("failed to build the batch")
}

/// Builds a well-formed offset commit record for another client's group.
fn forged_offset(shared: &Shared, random: &Random) -> Option<Record> {
    let history = shared.history();
    let keys: Vec<_> = history.offsets.keys().collect();
    if keys.is_empty() {
        return None;
    }
    let (group, topic, partition) = *random.pick(&keys);
    let topic = &history.topics[*topic];
    let key = OffsetKey {
        group: Str::from(group.clone()),
        topic: Str::from(topic.name.clone()),
        partition: *partition,
    };
    let value = OffsetCommitValue { offset: 1 << 40, topic_id: topic.id, ..OffsetCommitValue::default() };
    Some(Record::Offset(key, Some(value)))
}

async fn write(random: &Random, client: &mut Client, batch: Bytes) -> Result<(), Disconnected> {
    let index = random.below(PARTITIONS) as i32;
    let data = PartitionProduceData { index, records: Some(batch) };
    let name = Str::from_static(OFFSETS_TOPIC);
    let topic = TopicProduceData { name, partition_data: vec![data], ..Default::default() };
    let request =
        ProduceRequest { acks: -1, timeout_ms: 10_000, topic_data: vec![topic], ..Default::default() };
    client.call(9, &request).await.map(drop)
}

async fn grow(random: &Random, client: &mut Client) -> Result<(), Disconnected> {
    let count = (PARTITIONS + random.range(1..4)) as i32;
    let topic = CreatePartitionsTopic { name: Str::from_static(OFFSETS_TOPIC), count, assignments: None };
    let request = CreatePartitionsRequest { topics: vec![topic], timeout_ms: 10_000, validate_only: false };
    client.call(3, &request).await.map(drop)
}

async fn trim(random: &Random, client: &mut Client) -> Result<(), Disconnected> {
    let partition = DeleteRecordsPartition { partition_index: random.below(PARTITIONS) as i32, offset: -1 };
    let topic = DeleteRecordsTopic { name: Str::from_static(OFFSETS_TOPIC), partitions: vec![partition] };
    client.call(2, &DeleteRecordsRequest { topics: vec![topic], timeout_ms: 10_000 }).await.map(drop)
}

async fn delete(client: &mut Client) -> Result<(), Disconnected> {
    let topic_names = vec![Str::from_static(OFFSETS_TOPIC)];
    let request = DeleteTopicsRequest { topic_names, timeout_ms: 10_000, ..Default::default() };
    client.call(5, &request).await.map(drop)
}
