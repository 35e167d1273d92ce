//! Tests the key index and commands by message ID, with raw `Produce` and `QueryRecords` requests.

mod commands;
mod lookups;

use std::ops::Range;
use std::path::PathBuf;

use bytes::Bytes;
use testkit::client::Client;
use testkit::metrics::sum;
use testkit::share::{TOPIC_RESOURCE, code, create_topic, new_record, set_configs};
use testkit::{Broker, eventually};
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire::kafka::query_records::{QueryPartition, QueryRecordsRequest, QueryScope};

const TOPIC: &str = "orders";
const INDEXED: (&str, &str) = ("index.keys", "true");
/// The number of records from [`fill`] whose keys fill one run.
const RECORDS_PER_RUN: i64 = 1_024;

/// The result of a search without matches.
const NOTHING: [i64; 0] = [];

/// A record as its key, if that is not empty, and its headers.
type Spec = (String, Vec<(&'static str, String)>);

fn create(broker: &Broker, configs: &[(&str, &str)]) {
    create_topic(broker.bootstrap(), TOPIC, 1, configs);
}

fn configure(broker: &Broker, configs: &[(&str, &str)]) {
    set_configs(broker.bootstrap(), TOPIC_RESOURCE, TOPIC, configs);
}

fn produce_request(codec: Codec, specs: impl IntoIterator<Item = Spec>) -> ProduceRequest {
    let mut builder = BatchBuilder::new(codec);
    for (key, headers) in specs {
        let headers: Vec<_> = headers.iter().map(|(name, value)| (*name, Some(value.as_bytes()))).collect();
        let key = Some(key.as_bytes()).filter(|key| !key.is_empty());
        builder.push(&NewRecord { key, headers: &headers, ..new_record(b"value") });
    }
    let partition_data = vec![PartitionProduceData { index: 0, records: Some(builder.build().unwrap()) }];
    let topic = TopicProduceData { name: TOPIC.into(), partition_data, ..Default::default() };
    ProduceRequest { acks: -1, timeout_ms: 20_000, topic_data: vec![topic], ..Default::default() }
}

/// Sends a batch, and retries it like a client. Returns its base offset, or the message with which it is rejected.
fn send(broker: &Broker, codec: Codec, specs: impl IntoIterator<Item = Spec>) -> Result<i64, String> {
    let (request, mut result) = (produce_request(codec, specs), None);
    eventually("the batch is accepted or rejected", || {
        let mut response = Client::connect(broker.bootstrap()).call(9, &request);
        let partition = response.responses.remove(0).partition_responses.remove(0);
        result = match code(partition.error_code) {
            ErrorCode::None => Some(Ok(partition.base_offset)),
            ErrorCode::InvalidRecord => Some(Err(partition.error_message.unwrap().to_string())),
            _ => None,
        };
        result.is_some()
    });
    result.unwrap()
}

/// Appends a record with 32 keys at each of `offsets`: the key `<prefix><offset>`, the message ID `id-<offset>`, and in
/// `x-keys` the word `tenth-<offset modulo 10>` and filler.
fn fill(broker: &Broker, prefix: &str, offsets: Range<i64>) {
    let spec = |offset: i64| {
        let words = (0..29).map(|word| format!(" {word}.{offset}")).collect::<Vec<_>>().concat();
        let headers =
            vec![("x-keys", format!("tenth-{}{words}", offset % 10)), ("x-msg-id", format!("id-{offset}"))];
        (format!("{prefix}{offset}"), headers)
    };
    for (first, codec) in offsets.clone().step_by(300).zip([Codec::None, Codec::Lz4].into_iter().cycle()) {
        assert_eq!(send(broker, codec, (first..offsets.end.min(first + 300)).map(spec)), Ok(first));
    }
}

/// Returns the offsets of all records in `offsets` that match `request`, in the order of the responses.
fn search(broker: &Broker, mut request: QueryRecordsRequest, mut offsets: Range<i64>) -> Vec<i64> {
    (request.topic, request.scope, request.max_records) = (TOPIC.into(), QueryScope::All.code(), 70);
    let (mut client, mut found) = (Client::connect(broker.bootstrap()), Vec::new());
    while !offsets.is_empty() {
        request.partitions =
            vec![QueryPartition { partition_index: 0, start_offset: offsets.start, end_offset: offsets.end }];
        eventually("the leader answers the query", || {
            let response = client.call(0, &request).partitions.pop();
            let Some(partition) = response.filter(|partition| partition.error_code == 0) else {
                return false;
            };
            found.extend(partition.records.iter().map(|record| record.offset));
            offsets = partition.start_offset..partition.end_offset;
            true
        });
    }
    found
}

fn by_key(key: &str) -> QueryRecordsRequest {
    QueryRecordsRequest { key: Some(Bytes::from(key.to_owned())), ..Default::default() }
}

fn find(broker: &Broker, key: &str) -> Vec<i64> {
    search(broker, by_key(key), 0..i64::MAX)
}

fn metric(broker: &Broker, name: &str) -> i64 {
    sum(broker, &format!("corelane_key_{name}")) as i64
}

/// Waits until a lookup in the whole log scans no record.
fn await_indexed(broker: &Broker) {
    eventually("the index is complete", || {
        let before = metric(broker, "lookup_scanned_records_total");
        assert_eq!(find(broker, "absent"), NOTHING);
        metric(broker, "lookup_scanned_records_total") == before
            && metric(broker, "index_backlog_records") == 0
    });
}

/// Returns the files of the key index whose names end with `suffix`.
fn index_files(broker: &Broker, suffix: &str) -> Vec<PathBuf> {
    let list =
        |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_wanted = |name: &str| name.starts_with("keys") && name.ends_with(suffix);
    let files = list(broker.data_dir().join("topics")).flat_map(list);
    files.filter(|file| is_wanted(&file.file_name().unwrap().to_string_lossy())).collect()
}
