//! A client that maintains a table in a compacted topic and repeatedly restores it, as Kafka Streams does.

use std::collections::{BTreeMap, BTreeSet};

use reactor::sim::Random;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest};
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use wire::kafka::record::{Record, Records};
use wire::kafka::record_batch::Batches;
use wire::kafka::{ErrorCode, Str};

use super::consumer::concat_records;
use super::{code, is_retriable, pause};
use crate::checkers::Verdict;
use crate::checkers::tables::{Entry, Table};
use crate::client::Client;
use crate::history::Shared;

const TOPIC: Str = Str::from_static("table");
/// The last version of `Produce` and `Fetch` that identifies topics by name.
const VERSION: i16 = 12;

struct TableClient {
    shared: Shared,
    random: Random,
    client: Client,
    table: Table,
    keys: u64,
    serial: u32,
}

pub(crate) async fn run(shared: Shared) {
    let (random, client) = (shared.random("table"), Client::new(shared.address, "table"));
    let table = Table { tombstones_expire: random.one_in(2), ..Table::default() };
    let mut table_client =
        TableClient { keys: random.range(2..60), shared, random, client, table, serial: 0 };
    let verdict = table_client.run().await;
    table_client.shared.history_mut().record_verdict(verdict.map_err(|reason| format!("table-0: {reason}")));
}

/// Returns a record's value: its serial number, repeated a number of times that depends on the serial number.
fn value(serial: u32) -> Vec<u8> {
    serial.to_be_bytes().repeat(1 + serial as usize * 37 % 200)
}

fn entry(record: &Record) -> Result<Entry, String> {
    let serial =
        record.value.as_ref().and_then(|value| value.first_chunk()).map(|bytes| u32::from_be_bytes(*bytes));
    match record.key.as_deref() {
        Some(&[key]) if record.value.as_deref() == serial.map(value).as_deref() => Ok(Entry { key, serial }),
        _ => Err(format!("found a record that was never sent: {record:?}")),
    }
}

impl TableClient {
    async fn run(&mut self) -> Verdict {
        while !self.create().await {
            pause(&self.random, 10_000).await;
        }
        while self.shared.is_busy() {
            for _ in 0..self.random.range(1..12) {
                self.write().await?;
                pause(&self.random, 4_000).await;
            }
            self.restore().await?;
        }
        self.restore().await
    }

    /// Tries to create the topic, and returns whether it exists.
    async fn create(&mut self) -> bool {
        let settings = [
            ("cleanup.policy", "compact".to_owned()),
            ("min.cleanable.dirty.ratio", (*self.random.pick(&["0", "0.5"])).to_owned()),
            ("max.compaction.lag.ms", self.random.range(1..60).to_string()),
            ("delete.retention.ms", if self.table.tombstones_expire { 0 } else { i64::MAX }.to_string()),
        ];
        let configs = settings.map(|(name, value)| CreatableTopicConfig {
            name: Str::from_static(name),
            value: Some(Str::from(value)),
        });
        let topic = CreatableTopic {
            name: TOPIC,
            num_partitions: 1,
            replication_factor: 1,
            configs: configs.into(),
            ..Default::default()
        };
        let response =
            self.client.call(7, &CreateTopicsRequest { topics: vec![topic], ..Default::default() }).await;
        response.is_ok_and(|response| {
            matches!(code(response.topics[0].error_code), ErrorCode::None | ErrorCode::TopicAlreadyExists)
        })
    }

    /// Writes one batch, without retries.
    async fn write(&mut self) -> Verdict {
        let mut batch = BatchBuilder::new(Codec::from_id(self.random.below(8) as u8).unwrap_or(Codec::None));
        let mut entries = Vec::new();
        for _ in 0..self.random.range(1..8) {
            self.serial += 1;
            let (key, serial) =
                (self.random.below(self.keys) as u8, Some(self.serial).filter(|_| !self.random.one_in(4)));
            let (timestamp, value) = (reactor::wall_clock_ms(), serial.map(value));
            batch.push(&NewRecord { timestamp, key: Some(&[key]), value: value.as_deref(), headers: &[] });
            entries.push(Entry { key, serial });
        }
        let data = PartitionProduceData {
            index: 0,
            records: Some(batch.build().expect("failed to build the batch")),
        };
        let topic = TopicProduceData { name: TOPIC, partition_data: vec![data], ..Default::default() };
        let request =
            ProduceRequest { acks: -1, timeout_ms: 10_000, topic_data: vec![topic], ..Default::default() };
        let response = self.client.call(VERSION, &request).await;
        match response.as_ref().map(|response| &response.responses[0].partition_responses[0]) {
            Ok(response) if response.error_code == 0 => {
                if self.table.acked.range(response.base_offset..).next().is_some() {
                    return Err(format!("offset {} was assigned twice", response.base_offset));
                }
                self.table.acked.extend((response.base_offset..).zip(entries));
            }
            Ok(response) if !is_retriable(response.error_code) => {
                return Err(format!("produce was rejected: {response:?}"));
            }
            _ => self.table.in_doubt.extend(entries),
        }
        Ok(())
    }

    /// Reads and verifies the whole table, and reads it again while it contains values whose tombstones are
    /// missing.
    async fn restore(&mut self) -> Verdict {
        let (mut suspects, mut incarnation) = (BTreeSet::new(), 0);
        loop {
            let read_incarnation = self.shared.incarnations.get();
            let Some(read) = self.read().await? else {
                pause(&self.random, 10_000).await;
                continue;
            };
            let orphaned = self.table.check(&read)?;
            let removed = self.table.acked.keys().filter(|offset| !read.contains_key(offset)).count();
            self.shared.history_mut().counts.add("tables restored after compaction", u64::from(removed > 0));
            // A restart may bring back both a value and its tombstone.
            match orphaned.intersection(&suspects).next() {
                Some(offset) if incarnation == self.shared.incarnations.get() => {
                    return Err(format!("the deleted value at {offset} has reappeared"));
                }
                _ if orphaned.is_empty() => return Ok(()),
                _ => (suspects, incarnation) = (orphaned, read_incarnation),
            }
        }
    }

    /// Reads from the start to the high watermark of the last response. Returns `None` if the broker is
    /// unavailable.
    async fn read(&mut self) -> Result<Option<BTreeMap<i64, Entry>>, String> {
        let (mut read, mut next) = (BTreeMap::new(), 0);
        loop {
            let partition_max_bytes = *self.random.pick(&[1, 3_000, 1 << 20]);
            let partitions =
                vec![FetchPartition { fetch_offset: next, partition_max_bytes, ..Default::default() }];
            let topics = vec![FetchTopic { topic: TOPIC, partitions, ..Default::default() }];
            let request = FetchRequest {
                max_wait_ms: 50,
                min_bytes: 1,
                max_bytes: 1 << 20,
                topics,
                ..Default::default()
            };
            let Ok(response) = self.client.call(VERSION, &request).await else { return Ok(None) };
            let Some(data) = response.responses.first().map(|topic| &topic.partitions[0]) else {
                return Ok(None);
            };
            if data.error_code != 0 {
                return if is_retriable(data.error_code) {
                    Ok(None)
                } else {
                    Err(format!("at {next}: {data:?}"))
                };
            }
            let (before, mut count) = (next, 0);
            for batch in Batches::new(concat_records(&data.records)).map_while(Result::ok) {
                let base = batch.header.base_offset;
                batch.header.verify_crc(&batch.bytes).map_err(|error| format!("at {base}: {error}"))?;
                // The broker skips empty batches at the start of a response.
                if next > before && base != next {
                    return Err(format!("the batch at {base} follows one that ends just before {next}"));
                }
                for record in Records::new(&batch, usize::MAX).expect("failed to decompress the batch") {
                    let record = record.expect("invalid record");
                    read.insert(record.offset, entry(&record)?);
                    count += 1;
                }
                next = batch.header.next_offset();
            }
            if next >= data.high_watermark {
                return Ok(Some(read));
            }
            if next > before && count == 0 {
                return Err(format!(
                    "the fetch at {before} returned only empty batches, which stalls some clients"
                ));
            }
        }
    }
}
