//! Collects the output of one input batch as record batches for the target topics.
//!
//! A record with a key is partitioned like in the Java client. Any other record goes to the partition with the index
//! of its source partition, modulo the partition count, which preserves the order of the source.

use std::collections::BTreeMap;

use broker_client::cluster::IfMissing;
use broker_client::dead_letter::HEADER_PREFIX;
use broker_client::error::CliError;
use broker_client::position::now_ms;
use broker_client::router::Router;
use broker_client::transaction::{DEFAULT_BATCH_BYTES_MAX, FRAMING_BYTES_MAX, TopicPartition};
use broker_client::{configs, json_record};
use wire::kafka::Str;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::partitioner::partition_of;
use wire::kafka::record::Record;
use wire::kafka::record_batch::HEADER_LEN;

use crate::args::RunArgs;
use crate::limits::{OUTPUT_BATCH_BYTES_MAX, OUTPUT_BYTES_MAX};
use crate::program::Failure;

/// A topic to which a function writes.
pub(crate) struct Target {
    name: Str,
    partitions: usize,
    batch_bytes_max: usize,
}

/// The records of one transaction.
pub(crate) struct Sink<'a> {
    /// The permitted topics, of which the first is the default.
    targets: &'a [Target],
    source: &'a str,
    source_partition: i32,
    timestamp: i64,
    /// The batches by index in `targets` and by partition.
    batches: BTreeMap<(usize, usize), Vec<BatchBuilder>>,
    size_bytes: usize,
}

impl Target {
    /// Looks up a topic, which the broker may create automatically. Rejects settings that would fail every record.
    pub(crate) fn resolve(router: &mut Router, args: &RunArgs, name: &str) -> Result<Self, CliError> {
        if router.retry(|router| router.find_topic(name))?.is_none() {
            router.cluster.topic(name, IfMissing::Create)?;
            router.forget_topics();
        }
        let partitions = router.retry(|router| router.topic(name))?.partitions.len().max(1);
        // The `DescribeConfigs` permission is optional. Without it, the settings are not checked.
        let settings = match configs::describe(&mut router.cluster, &configs::config_target(name)) {
            Err(CliError::Rejected { .. }) => Vec::new(),
            settings => settings?,
        };
        let setting = |key: &str| settings.iter().find(|setting| setting.name == key)?.value.as_deref();
        let is_compacted = setting("cleanup.policy").is_some_and(|policy| policy.contains("compact"));
        let obstacle = if setting("durability") == Some("memory") {
            "a memory topic does not support transactions"
        } else if is_compacted && args.dead_letter.as_deref() == Some(name) {
            "it is compacted, which would delete dead letters"
        } else if is_compacted && !args.uses_json() {
            "it is compacted, so its records need keys; use --json"
        } else {
            let limit = setting("max.message.bytes").and_then(|bytes| bytes.parse().ok());
            let batch_bytes_max = limit.unwrap_or(DEFAULT_BATCH_BYTES_MAX).min(OUTPUT_BATCH_BYTES_MAX);
            return Ok(Self { name: name.into(), partitions, batch_bytes_max });
        };
        Err(CliError::Failed(format!("cannot write to topic {name}: {obstacle}")))
    }

    /// Returns whether the topic still has the partition count that is used for partitioning.
    pub(crate) fn is_current(&self, router: &mut Router) -> Result<bool, CliError> {
        Ok(router.retry(|router| router.topic(&self.name))?.partitions.len() == self.partitions)
    }
}

impl<'a> Sink<'a> {
    pub(crate) fn new(targets: &'a [Target], source: &'a str, source_partition: i32) -> Self {
        Self {
            targets,
            source,
            source_partition,
            timestamp: now_ms(),
            batches: BTreeMap::new(),
            size_bytes: 0,
        }
    }

    /// Adds a record that has only a value.
    pub(crate) fn push_value(&mut self, value: &[u8]) -> Result<(), Failure> {
        self.push(0, &NewRecord { timestamp: self.timestamp, value: Some(value), ..NewRecord::default() });
        self.check_size()
    }

    /// Adds a record in the format of [`json_record`].
    pub(crate) fn push_json(&mut self, text: &[u8]) -> Result<(), Failure> {
        let record =
            json_record::parse(text).map_err(|error| Failure::new("an output record is invalid", error))?;
        // A program that echoes its input keeps `topic` set to the source, which selects the default target.
        let target = match record.topic.as_deref().filter(|name| *name != self.source.as_bytes()) {
            Some(name) => (self.targets.iter().position(|target| target.name.as_str().as_bytes() == name))
                .ok_or_else(|| Failure::new("an output record names a topic that is not in --to", name))?,
            None => 0,
        };
        let headers: Vec<_> =
            record.headers.iter().map(|(name, value)| (name.as_str(), value.as_deref())).collect();
        let (key, value) = (record.key.as_deref(), record.value.as_deref());
        let timestamp = record.timestamp.unwrap_or(self.timestamp);
        self.push(target, &NewRecord { timestamp, key, value, headers: &headers });
        self.check_size()
    }

    /// Adds a copy of a source record with the headers of a dead letter (KIP-1191).
    pub(crate) fn push_dead_letter(
        &mut self,
        record: &Record,
        group: &str,
        attempts: u32,
        failure: &Failure,
    ) {
        let description = [
            ("topic", self.source.to_owned()),
            ("partition", self.source_partition.to_string()),
            ("offset", record.offset.to_string()),
            ("group", group.to_owned()),
            ("delivery.count", attempts.to_string()),
            ("message", failure.to_string()),
        ];
        let headers: Vec<_> = (record.headers.iter())
            .filter(|header| !header.key.starts_with(HEADER_PREFIX.as_bytes()))
            .map(|header| (String::from_utf8_lossy(&header.key).into_owned(), header.value))
            .chain(description.map(|(name, value)| (format!("{HEADER_PREFIX}{name}"), Some(value.into()))))
            .collect();
        let headers: Vec<_> = headers.iter().map(|(name, value)| (name.as_str(), value.as_deref())).collect();
        let (key, value) = (record.key.as_deref(), record.value.as_deref());
        self.push(0, &NewRecord { timestamp: self.timestamp, key, value, headers: &headers });
    }

    /// Returns the batches, in order within each partition.
    pub(crate) fn into_batches(self) -> Vec<(TopicPartition, BatchBuilder)> {
        let mut all = Vec::new();
        for ((target, index), batches) in self.batches {
            let name = &self.targets[target].name;
            all.extend(batches.into_iter().map(|batch| ((name.clone(), index as i32), batch)));
        }
        all
    }

    fn push(&mut self, target: usize, record: &NewRecord<'_>) {
        let Target { partitions, batch_bytes_max, .. } = self.targets[target];
        let index = record
            .key
            .map_or(self.source_partition as usize % partitions, |key| partition_of(key, partitions));
        let len = |bytes: Option<&[u8]>| bytes.map_or(0, <[u8]>::len);
        let header_bytes =
            record.headers.iter().map(|(name, value)| FRAMING_BYTES_MAX + name.len() + len(*value));
        let bytes = FRAMING_BYTES_MAX + len(record.key) + len(record.value) + header_bytes.sum::<usize>();
        self.size_bytes += bytes;
        let batches = self.batches.entry((target, index)).or_default();
        if let Some(batch) = batches.last_mut().filter(|batch| batch.size() + bytes <= batch_bytes_max) {
            batch.push(record);
        } else {
            // A record above the limit may fit when it is compressed, as it may have been in the source.
            let codec = if HEADER_LEN + bytes > batch_bytes_max { Codec::Zstd } else { Codec::None };
            let mut batch = BatchBuilder::new(codec);
            batch.push(record);
            batches.push(batch);
        }
    }

    fn check_size(&self) -> Result<(), Failure> {
        if self.size_bytes > OUTPUT_BYTES_MAX { Err(Failure::overflow()) } else { Ok(()) }
    }
}
