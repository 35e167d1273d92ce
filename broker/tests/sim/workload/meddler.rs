//! A client that does to the topic of positions what no client may do: it writes there, both garbage and positions of others,
//! adds partitions, deletes records and the topic itself. What it is answered does not matter: the positions of the other
//! clients' groups must stay what they are.

use broker::coordinator::{OffsetKey, Record, group::records};
use broker::shard::turn::Turn;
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
use crate::client::{Client, Lost};
use crate::history::Shared;
use crate::plan::Meddling;

const OFFSETS: &str = "__consumer_offsets";
/// Its partitions, as the plan sets them.
const PARTITIONS: u64 = 3;

pub(crate) async fn run(shared: Shared, meddling: Meddling) {
    let random = shared.random("meddler");
    let mut client = Client::new(shared.address, "meddler");
    while shared.is_busy() {
        pause(&random, 15_000).await;
        let deed = if meddling == Meddling::Garbage { 0 } else { random.below(6) };
        let done = match deed {
            0 => write(&random, &mut client, garbage(&random)).await,
            1 | 2 => {
                let Some(record) = position_of_another(&shared, &random) else { continue };
                let batch = records::next_batch(&mut &[record][..], 5, &mut Turn::default()).await;
                write(&random, &mut client, batch.expect("a batch")).await
            }
            3 => grow(&random, &mut client).await,
            4 => trim(&random, &mut client).await,
            _ => delete(&mut client).await,
        };
        match done {
            Ok(()) => shared.history_mut().counts.add("meddled", 1),
            Err(Lost) => pause(&random, 20_000).await,
        }
    }
}

/// Records without a key, with one that means nothing, or with a value that means nothing.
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
    batch.build().expect("a batch")
}

/// A record as the coordinator writes it, for a group that is not ours.
fn position_of_another(shared: &Shared, random: &Random) -> Option<Record> {
    let history = shared.history();
    let positions: Vec<_> = history.positions.keys().collect();
    if positions.is_empty() {
        return None;
    }
    let (group, topic, partition) = *random.pick(&positions);
    let topic = &history.topics[*topic];
    let key = OffsetKey {
        group: Str::from(group.clone()),
        topic: Str::from(topic.name.clone()),
        partition: *partition,
    };
    let value = OffsetCommitValue { offset: 1 << 40, topic_id: topic.id, ..OffsetCommitValue::default() };
    Some(Record::Offset(key, Some(value)))
}

async fn write(random: &Random, client: &mut Client, batch: Bytes) -> Result<(), Lost> {
    let index = random.below(PARTITIONS) as i32;
    let data = PartitionProduceData { index, records: Some(batch) };
    let name = Str::from_static(OFFSETS);
    let topic = TopicProduceData { name, partition_data: vec![data], ..Default::default() };
    let ask = ProduceRequest { acks: -1, timeout_ms: 10_000, topic_data: vec![topic], ..Default::default() };
    client.ask(9, &ask).await.map(drop)
}

async fn grow(random: &Random, client: &mut Client) -> Result<(), Lost> {
    let count = (PARTITIONS + random.range(1..4)) as i32;
    let topic = CreatePartitionsTopic { name: Str::from_static(OFFSETS), count, assignments: None };
    let ask = CreatePartitionsRequest { topics: vec![topic], timeout_ms: 10_000, validate_only: false };
    client.ask(3, &ask).await.map(drop)
}

async fn trim(random: &Random, client: &mut Client) -> Result<(), Lost> {
    let partition = DeleteRecordsPartition { partition_index: random.below(PARTITIONS) as i32, offset: -1 };
    let topic = DeleteRecordsTopic { name: Str::from_static(OFFSETS), partitions: vec![partition] };
    client.ask(2, &DeleteRecordsRequest { topics: vec![topic], timeout_ms: 10_000 }).await.map(drop)
}

async fn delete(client: &mut Client) -> Result<(), Lost> {
    let topic_names = vec![Str::from_static(OFFSETS)];
    let ask = DeleteTopicsRequest { topic_names, timeout_ms: 10_000, ..Default::default() };
    client.ask(5, &ask).await.map(drop)
}
