//! Views: read-only topics that show the matching records of another topic.

mod admin;
mod lag;
mod memory;
mod reading;

use std::time::Duration;

use bytes::Bytes;
use testkit::Broker;
use testkit::client::Client;
use testkit::share::{build_batch, code, create_topic, new_record};
use wire::kafka::batch_builder::NewRecord;
use wire::kafka::compression::Codec;
use wire::kafka::create_topics::{
    CreatableTopic, CreatableTopicConfig, CreatableTopicResult, CreateTopicsRequest,
};
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopic, PartitionData};
use wire::kafka::produce::{
    PartitionProduceData, PartitionProduceResponse, ProduceRequest, TopicProduceData,
};
use wire::kafka::record::Records;
use wire::kafka::record_batch::Batches;
use wire::kafka::{ErrorCode, Uuid};

const SOURCE: &str = "orders";
const VIEW: &str = "paid";
const FILTER: &str = "tag = 'paid'";
const TOPIC_RESOURCE: i8 = 2;

/// Starts a broker with [`SOURCE`] and its [`VIEW`], and returns the view's ID too.
fn start(partitions: i32, settings: &[&str]) -> (Broker, Uuid) {
    let broker = Broker::spawn(&[settings, &["offsets.topic.num.partitions=2"]].concat());
    create_topic(broker.bootstrap(), SOURCE, partitions, &[]);
    let id = create_view(&broker, VIEW, SOURCE, FILTER);
    (broker, id)
}

fn connect(broker: &Broker) -> Client {
    Client::connect(broker.bootstrap())
}

fn create_view(broker: &Broker, name: &str, source: &str, filter: &str) -> Uuid {
    create_topic(broker.bootstrap(), name, -1, &[("view.source", source), ("view.filter", filter)])
}

fn new_topic(name: &str, configs: &[(&str, &str)]) -> CreatableTopic {
    let config = |(name, value): &(&str, &str)| CreatableTopicConfig {
        name: (*name).into(),
        value: Some((*value).into()),
    };
    let configs = configs.iter().map(config).collect();
    CreatableTopic {
        name: name.into(),
        num_partitions: -1,
        replication_factor: -1,
        configs,
        ..Default::default()
    }
}

fn try_create(broker: &Broker, topic: CreatableTopic) -> CreatableTopicResult {
    let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 20_000, ..Default::default() };
    connect(broker).call(7, &request).topics.remove(0)
}

fn try_produce(broker: &Broker, topic: &str, index: i32, batch: Bytes) -> PartitionProduceResponse {
    let partition_data = vec![PartitionProduceData { index, records: Some(batch) }];
    let topic_data = vec![TopicProduceData { name: topic.into(), partition_data, ..Default::default() }];
    let request = ProduceRequest { acks: -1, timeout_ms: 20_000, topic_data, ..Default::default() };
    connect(broker).call(9, &request).responses.remove(0).partition_responses.remove(0)
}

/// Builds a batch with one record for each tag.
fn tagged(codec: Codec, tags: &[&str], value: &[u8]) -> Bytes {
    let headers: Vec<_> = tags.iter().map(|tag| [("x-tag", Some(tag.as_bytes()))]).collect();
    let records: Vec<_> = headers.iter().map(|headers| NewRecord { headers, ..new_record(value) }).collect();
    build_batch(codec, &records)
}

/// Appends one batch to [`SOURCE`], with one record for each tag.
fn produce(broker: &Broker, partition: i32, tags: &[&str]) {
    let response = try_produce(broker, SOURCE, partition, tagged(Codec::Lz4, tags, b"order"));
    assert_eq!(code(response.error_code), ErrorCode::None);
}

/// Returns a fetch that works at any version. `offsets` has the fetch offset of each partition from 0 on.
fn fetch_request(topic: &str, topic_id: Uuid, offsets: &[i64], wait: Duration) -> FetchRequest {
    let partition = |(partition, &fetch_offset)| FetchPartition {
        partition,
        fetch_offset,
        partition_max_bytes: 50 << 20,
        ..Default::default()
    };
    let partitions = (0..).zip(offsets).map(partition).collect();
    let topics = vec![FetchTopic { topic: topic.into(), topic_id, partitions }];
    FetchRequest { max_wait_ms: wait.as_millis() as i32, min_bytes: 1, topics, ..Default::default() }
}

/// Fetches partition 0 of a topic without waiting.
fn fetch(broker: &Broker, topic: &str, offset: i64) -> PartitionData {
    let request = fetch_request(topic, Uuid::ZERO, &[offset], Duration::ZERO);
    connect(broker).call(12, &request).responses.remove(0).partitions.remove(0)
}

fn batches(partition: &PartitionData) -> impl Iterator<Item = wire::kafka::record_batch::Batch> {
    let wire::kafka::Records::Bytes(parts) = &partition.records else {
        panic!("the records must not be null")
    };
    Batches::new(Bytes::from(parts.concat())).map(Result::unwrap)
}

/// Returns the offsets of the records in the response for one partition, which must have no error.
#[track_caller]
fn offsets(partition: &PartitionData) -> Vec<i64> {
    assert_eq!(code(partition.error_code), ErrorCode::None);
    let batches = batches(partition).filter(|batch| !batch.header.attributes.is_control());
    let records = batches.flat_map(|batch| Records::new(&batch, usize::MAX).unwrap());
    records.map(|record| record.unwrap().offset).collect()
}

/// Returns the partition and offset of each record in a response.
#[track_caller]
fn positions(response: &FetchResponse) -> Vec<(i32, i64)> {
    assert_eq!(code(response.error_code), ErrorCode::None);
    let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
    partitions
        .flat_map(|data| offsets(data).into_iter().map(|offset| (data.partition_index, offset)))
        .collect()
}
