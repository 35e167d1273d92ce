//! A client that keeps a table in a compacted topic, and restores it from there again and again, as Kafka Streams does.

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

use super::consumer::joined;
use super::{code, may_pass, pause};
use crate::checkers::Verdict;
use crate::checkers::tables::{Entry, Table};
use crate::client::Client;
use crate::history::Shared;

const TOPIC: Str = Str::from_static("table");
/// The last of Produce and of Fetch that name a topic.
const VERSION: i16 = 12;

struct Keeper {
    shared: Shared,
    random: Random,
    client: Client,
    table: Table,
    keys: u64,
    serial: u32,
}

pub(crate) async fn run(shared: Shared) {
    let (random, client) = (shared.random("table"), Client::new(shared.address, "table"));
    let table = Table { forgets: random.one_in(2), ..Table::default() };
    let mut keeper = Keeper { keys: random.range(2..60), shared, random, client, table, serial: 0 };
    let verdict = keeper.keep().await;
    keeper.shared.history_mut().judge(verdict.map_err(|why| format!("table-0: {why}")));
}

/// Its number, and as many bytes more as follow from that.
fn value(serial: u32) -> Vec<u8> {
    serial.to_be_bytes().repeat(1 + serial as usize * 37 % 200)
}

fn entry(record: &Record) -> Result<Entry, String> {
    let serial =
        record.value.as_ref().and_then(|value| value.first_chunk()).map(|bytes| u32::from_be_bytes(*bytes));
    match record.key.as_deref() {
        Some(&[key]) if record.value.as_deref() == serial.map(value).as_deref() => Ok(Entry { key, serial }),
        _ => Err(format!("this was not sent: {record:?}")),
    }
}

impl Keeper {
    async fn keep(&mut self) -> Verdict {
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

    /// Whether it is there.
    async fn create(&mut self) -> bool {
        let settings = [
            ("cleanup.policy", "compact".to_owned()),
            ("min.cleanable.dirty.ratio", (*self.random.pick(&["0", "0.5"])).to_owned()),
            ("max.compaction.lag.ms", self.random.range(1..60).to_string()),
            ("delete.retention.ms", if self.table.forgets { 0 } else { i64::MAX }.to_string()),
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
        let answer =
            self.client.ask(7, &CreateTopicsRequest { topics: vec![topic], ..Default::default() }).await;
        answer.is_ok_and(|answer| {
            matches!(code(answer.topics[0].error_code), ErrorCode::None | ErrorCode::TopicAlreadyExists)
        })
    }

    /// One batch, once.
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
        let data = PartitionProduceData { index: 0, records: Some(batch.build().expect("a batch")) };
        let topic = TopicProduceData { name: TOPIC, partition_data: vec![data], ..Default::default() };
        let ask =
            ProduceRequest { acks: -1, timeout_ms: 10_000, topic_data: vec![topic], ..Default::default() };
        let answer = self.client.ask(VERSION, &ask).await;
        match answer.as_ref().map(|answer| &answer.responses[0].partition_responses[0]) {
            Ok(answer) if answer.error_code == 0 => {
                if self.table.acked.range(answer.base_offset..).next().is_some() {
                    return Err(format!("offset {} is given again", answer.base_offset));
                }
                self.table.acked.extend((answer.base_offset..).zip(entries));
            }
            Ok(answer) if !may_pass(answer.error_code) => return Err(format!("refused: {answer:?}")),
            _ => self.table.unanswered.extend(entries),
        }
        Ok(())
    }

    /// Reads all of it, and again while there is a doubt.
    async fn restore(&mut self) -> Verdict {
        let (mut doubted, mut life) = (BTreeSet::new(), 0);
        loop {
            let began_in = self.shared.lives.get();
            let Some(read) = self.read().await? else {
                pause(&self.random, 10_000).await;
                continue;
            };
            let outlived = self.table.judge(&read)?;
            let gone = self.table.acked.keys().filter(|offset| !read.contains_key(offset)).count();
            self.shared.history_mut().counts.add("tables restored after compaction", u64::from(gone > 0));
            // A start may bring back both, a value and its tombstone.
            match outlived.intersection(&doubted).next() {
                Some(offset) if life == self.shared.lives.get() => {
                    return Err(format!("the deleted value at {offset} is back"));
                }
                _ if outlived.is_empty() => return Ok(()),
                _ => (doubted, life) = (outlived, began_in),
            }
        }
    }

    /// From the start to the high watermark of the last answer. None: the broker is away.
    async fn read(&mut self) -> Result<Option<BTreeMap<i64, Entry>>, String> {
        let (mut read, mut next) = (BTreeMap::new(), 0);
        loop {
            let partition_max_bytes = *self.random.pick(&[1, 3_000, 1 << 20]);
            let partitions =
                vec![FetchPartition { fetch_offset: next, partition_max_bytes, ..Default::default() }];
            let topics = vec![FetchTopic { topic: TOPIC, partitions, ..Default::default() }];
            let ask = FetchRequest {
                max_wait_ms: 50,
                min_bytes: 1,
                max_bytes: 1 << 20,
                topics,
                ..Default::default()
            };
            let Ok(answer) = self.client.ask(VERSION, &ask).await else { return Ok(None) };
            let Some(data) = answer.responses.first().map(|topic| &topic.partitions[0]) else {
                return Ok(None);
            };
            if data.error_code != 0 {
                return if may_pass(data.error_code) {
                    Ok(None)
                } else {
                    Err(format!("at {next}: {data:?}"))
                };
            }
            let (before, mut count) = (next, 0);
            for batch in Batches::new(joined(&data.records)).map_while(Result::ok) {
                let base = batch.header.base_offset;
                batch.header.verify_crc(&batch.bytes).map_err(|error| format!("at {base}: {error}"))?;
                // Holes that would come first are passed over.
                if next > before && base != next {
                    return Err(format!("the batch at {base} follows one that ends before {next}"));
                }
                for record in Records::new(&batch, usize::MAX).expect("it is unpacked") {
                    let record = record.expect("a record");
                    read.insert(record.offset, entry(&record)?);
                    count += 1;
                }
                next = batch.header.next_offset();
            }
            if next >= data.high_watermark {
                return Ok(Some(read));
            }
            if next > before && count == 0 {
                return Err(format!("an answer for {before} has only holes: some clients stand still there"));
            }
        }
    }
}
