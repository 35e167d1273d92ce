//! `corelane produce`: sends lines from standard input or files as records.
//!
//! Typed input is sent immediately: a batch is flushed when no complete line is buffered or when it reaches a
//! size limit. Each batch is acknowledged before the next one is sent.
//!
//! With `acks=all`, the default, the producer is idempotent like the Java client, so both retriable errors
//! and broken connections are retried without creating duplicates. Otherwise only retriable errors are
//! retried, because after a broken connection the records may already be stored.
//!
//! The command reports how many records it sent, also after an error or Ctrl-C. It also prints the ID of each
//! delayed record and half message, which is needed to cancel or decide it.

mod copies;
mod input;
mod reserved_headers;
mod tombstones;

use std::collections::BTreeMap;
use std::io::{IsTerminal as _, Write as _};
use std::ops::Range;
use std::path::Path;

use broker_client::cluster::{Cluster, IfMissing};
use broker_client::error::{CliError, is_retriable};
use broker_client::json_record::Line;
use broker_client::output::{self, note, pluralize};
use broker_client::position::{now_ms, partitions};
use broker_client::producing::{self, Idempotence, VERSION_WITH_NAMES};
use broker_client::retry::{RETRY_TIMEOUT, RetryState};
use broker_client::{interrupt, json_record, progress};
use bytes::Bytes;
use serde_json::json;
use wire::kafka::Str;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::metadata::MetadataResponseTopic;
use wire::kafka::partitioner::partition_of;
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};

use self::copies::CopyWarnings;
use self::input::{Lines, ReadAhead};
use self::tombstones::PendingTombstones;
use crate::args::{Acks, ProduceArgs};

/// Size at which a batch is flushed. It is below the brokers' default `message.max.bytes`.
const BATCH_BYTES: usize = 512 << 10;
/// Maximum number of characters of an input line that a warning quotes.
const SHOWN_CHARACTERS_MAX: usize = 40;
const TIMEOUT_MS: i32 = 30_000;
const ONE_RECORD_PER_MESSAGE_ID: &str = "--msg-id identifies one record, but the input has several; use --whole to \
     send it as one record, or --json-lines with an x-msg-id header in each";

/// Runs `corelane produce`.
pub fn run(args: &ProduceArgs) -> Result<(), CliError> {
    let codec = Codec::from_name(&args.compression).ok_or_else(|| {
        CliError::Usage(format!(
            "--compression {}: expected one of none, gzip, snappy, lz4, zstd",
            args.compression
        ))
    })?;
    if args.key_separator.as_deref() == Some("") {
        return Err(CliError::Usage("--key-separator must not be empty".to_owned()));
    }
    if args.msg_id.is_some() && args.files.len() > 1 {
        return Err(CliError::Usage(ONE_RECORD_PER_MESSAGE_ID.to_owned()));
    }
    let reserved = reserved_headers::from_options(args)?;
    let mut headers = args.headers.iter().map(|text| parse_header(text)).collect::<Result<Vec<_>, _>>()?;
    headers.extend(reserved.iter().map(|(name, value)| (*name, Some(value.as_bytes()))));
    for file in &args.files {
        file.metadata().map_err(CliError::for_file(file))?;
    }
    interrupt::install()?;
    let mut cluster = Cluster::connect_default()?;
    if args.hides_records() {
        reserved_headers::check_delay_enabled(&mut cluster, args)?;
    }
    let topic = cluster.topic(&args.topic, if_missing(args))?;
    let idempotence = match args.acks {
        Acks::All => Idempotence::init(&mut cluster)?,
        Acks::Leader | Acks::None => None,
    };
    let mut producer = Producer {
        args,
        headers: &headers,
        codec,
        cluster,
        topic,
        idempotence,
        batches: BTreeMap::new(),
        rotation: 0,
        tombstones: PendingTombstones::default(),
        warnings: CopyWarnings::default(),
        stats: ProduceStats::default(),
    };
    partitions(&producer.topic, args.partition)?;
    let outcome = producer.send_input().and_then(|()| producer.tombstones.check_complete(&args.topic));
    let count = &producer.stats;
    progress::stop();
    if output::is_json() {
        let summary = json!({ "topic": args.topic, "sent": count.sent, "unanswered": count.unacknowledged });
        output::print(&summary, |_| String::new())?;
    } else if outcome.is_ok() || count.sent + count.unacknowledged > 0 {
        // Print to standard error, keeping standard output clean for scripts.
        let _ = writeln!(std::io::stderr(), "{}", count.summary(&args.topic));
    }
    outcome
}

fn if_missing(args: &ProduceArgs) -> IfMissing {
    // An automatically created topic would not have the partitions of the input.
    if args.no_create || args.keep_partitions { IfMissing::Fail } else { IfMissing::Create }
}

/// Parses a `--header` argument of the form `name=value`, or rpk's `name:value`.
fn parse_header(text: &str) -> Result<(&str, Option<&[u8]>), CliError> {
    match text.split_once('=').or_else(|| text.split_once(':')) {
        Some((name, value)) if !name.is_empty() => Ok((name, Some(value.as_bytes()))),
        _ => Err(CliError::Usage(format!("--header {text}: expected name=value"))),
    }
}

/// Counts of the records produced so far.
#[derive(Debug, Default)]
struct ProduceStats {
    sent: usize,
    /// Number of lines that had no key because they lacked the key separator.
    without_key: usize,
    /// Number of records that are in flight and may or may not have been stored.
    unacknowledged: usize,
}

impl ProduceStats {
    fn summary(&self, topic: &str) -> String {
        let without_key = match self.without_key {
            0 => String::new(),
            count => format!(", {count} without a key"),
        };
        let unacknowledged = match self.unacknowledged {
            0 => String::new(),
            count => format!("; {count} unacknowledged, which may or may not have been stored"),
        };
        format!("sent {} to {topic}{without_key}{unacknowledged}", pluralize(self.sent, "record"))
    }
}

struct Producer<'a> {
    args: &'a ProduceArgs,
    /// Headers added to every record.
    headers: &'a [(&'a str, Option<&'a [u8]>)],
    codec: Codec,
    cluster: Cluster,
    topic: MetadataResponseTopic,
    /// `None` if idempotence is disabled.
    idempotence: Option<Idempotence>,
    /// The batches being filled, by partition.
    batches: BTreeMap<i32, BatchBuilder>,
    /// Selects the partition for records without a key. It advances with each batch that is sent.
    rotation: usize,
    tombstones: PendingTombstones,
    warnings: CopyWarnings,
    stats: ProduceStats,
}

impl Producer<'_> {
    fn send_input(&mut self) -> Result<(), CliError> {
        let files = &self.args.files;
        if !files.is_empty() || !std::io::stdin().is_terminal() {
            progress::start();
            progress::set_status("waiting for input".to_owned());
        } else if !self.args.whole {
            note("enter one record per line; press Ctrl-D to finish");
        }
        if files.is_empty() {
            return self.send_lines(Lines::spawn(
                std::io::stdin(),
                "standard input".to_owned(),
                !self.args.whole,
            ));
        }
        if self.args.keep_partitions {
            // A pipe can be read only once.
            files.iter().filter(|file| file.is_file()).try_for_each(|file| self.validate(file))?;
        }
        files.iter().try_for_each(|file| self.send_lines(self.open(file)?))
    }

    fn open(&self, file: &Path) -> Result<Lines<ReadAhead>, CliError> {
        let source = std::fs::File::open(file).map_err(CliError::for_file(file))?;
        Ok(Lines::spawn(source, file.display().to_string(), !self.args.whole))
    }

    /// Checks every line of a file, so that an invalid one does not leave half a copy.
    fn validate(&self, file: &Path) -> Result<(), CliError> {
        let (mut lines, mut line, mut number) = (self.open(file)?, Vec::new(), 0_u64);
        while lines.next(&mut line)? {
            number += 1;
            self.parse_json(&line).map_err(|reason| {
                CliError::Usage(format!("{}, line {number}: {reason}; no records were sent", file.display()))
            })?;
        }
        interrupt::check()
    }

    fn send_lines(&mut self, mut lines: Lines<ReadAhead>) -> Result<(), CliError> {
        if self.args.whole {
            self.add_line(&lines.read_remaining()?)?;
        } else {
            let (mut line, mut number) = (Vec::new(), 0_u64);
            while lines.next(&mut line)? {
                number += 1;
                if self.args.json_lines {
                    self.add_json(&line, number)?;
                } else {
                    self.add_line(&line)?;
                }
                // With `--msg-id`, nothing is sent until the record is known to be the only one.
                if !lines.has_line() && self.args.msg_id.is_none() {
                    self.send_batches()?;
                    if !self.tombstones.is_empty() && lines.is_idle()? {
                        self.flush()?;
                    }
                }
            }
        }
        self.flush()?;
        interrupt::check()
    }

    fn add_line(&mut self, line: &[u8]) -> Result<(), CliError> {
        let Some(separator) = self.args.key_separator.as_deref() else {
            let is_tombstone = self.args.tombstones && line.is_empty();
            return self.add(self.args.key.as_deref().map(str::as_bytes), (!is_tombstone).then_some(line));
        };
        let Some((key, value)) = split(line, separator.as_bytes()) else {
            if self.stats.without_key == 0 {
                let line = String::from_utf8_lossy(line);
                let shown: String = line.chars().take(SHOWN_CHARACTERS_MAX).collect();
                note(&format!(
                    "key separator {separator:?} not found in {shown:?}; such lines are sent without \
                     a key"
                ));
            }
            self.stats.without_key += 1;
            return self.add(None, Some(line));
        };
        let is_tombstone = self.args.tombstones && value.is_empty();
        self.add(Some(key), (!is_tombstone).then_some(value))
    }

    /// Parses a line of JSON, or returns `None` for a blank one. The error says what is wrong with it.
    fn parse_json(&self, line: &[u8]) -> Result<Option<Line>, String> {
        if line.trim_ascii().is_empty() {
            return Ok(None);
        }
        let (line, count) = (json_record::parse_line(line)?, self.topic.partitions.len() as i32);
        match &line {
            Line::Record(_, source) if self.args.keep_partitions => match source.partition {
                Some(partition) if partition >= count => Err(format!(
                    "{} has no partition {partition}; give it as many partitions as the source has",
                    self.args.topic
                )),
                Some(0..) => Ok(Some(line)),
                _ => Err("--keep-partitions needs a partition field with a number from 0".to_owned()),
            },
            _ => Ok(Some(line)),
        }
    }

    /// Adds a record from a line of JSON. On an invalid line, it flushes the preceding records and fails.
    fn add_json(&mut self, line: &[u8], number: u64) -> Result<(), CliError> {
        let (line, source) = match self.parse_json(line) {
            Ok(Some(Line::Record(line, source))) => (line, source),
            Ok(Some(Line::SearchSummary(summary))) => {
                copies::check_search(&summary);
                return Ok(());
            }
            Ok(None) => return Ok(()),
            Err(reason) => return self.flush().and(Err(CliError::Usage(format!("line {number}: {reason}")))),
        };
        let (key, count) = (line.key.as_deref(), self.topic.partitions.len());
        let chosen = self.args.partition.or(source.partition.filter(|_| self.args.keep_partitions));
        let hashed = key.filter(|_| chosen.is_none()).map(|key| partition_of(key, count) as i32);
        self.warnings.check(number, &source, hashed);
        let record_headers = line.headers.iter().map(|(name, value)| (name.as_str(), value.as_deref()));
        let headers: Vec<_> = record_headers.chain(self.headers.iter().copied()).collect();
        let timestamp = line.timestamp.unwrap_or_else(now_ms);
        // A copied tombstone follows the copied values of its key.
        let partition = chosen.or(hashed.filter(|_| source.partition.is_some()));
        self.push(&NewRecord { timestamp, key, value: line.value.as_deref(), headers: &headers }, partition)
    }

    fn add(&mut self, key: Option<&[u8]>, value: Option<&[u8]>) -> Result<(), CliError> {
        self.push(&NewRecord { timestamp: now_ms(), key, value, headers: self.headers }, self.args.partition)
    }

    /// Adds a record to the `chosen` partition, or else selects its partitions.
    fn push(&mut self, record: &NewRecord<'_>, chosen: Option<i32>) -> Result<(), CliError> {
        let is_first = self.stats.sent == 0 && self.batches.is_empty() && self.tombstones.is_empty();
        if self.args.msg_id.is_some() && !is_first {
            return Err(CliError::Usage(ONE_RECORD_PER_MESSAGE_ID.to_owned()));
        }
        let count = self.topic.partitions.len();
        if count > 1
            && self.args.partition.is_none()
            && let Err(error) = producing::reject_commands_by_offset(record.headers)
        {
            return self.flush().and(Err(error));
        }
        let partition = chosen.unwrap_or_else(|| {
            record.key.map_or(self.rotation % count, |key| partition_of(key, count)) as i32
        });
        if let Some(key) = record.key {
            let needs_search = record.value.is_none() && chosen.is_none() && count > 1;
            if needs_search && self.tombstones.applies_to(&mut self.cluster, &self.args.topic) {
                // The search may miss this command's own values unless they are committed.
                self.tombstones.add(key, record, (self.args.acks != Acks::All).then_some(partition));
                return if self.tombstones.is_full() { self.flush() } else { Ok(()) };
            }
            self.tombstones.overwrite(key, partition);
        }
        self.push_to(partition, record)
    }

    fn push_to(&mut self, partition: i32, record: &NewRecord<'_>) -> Result<(), CliError> {
        let batch = self.batches.entry(partition).or_insert_with(|| {
            let batch = BatchBuilder::new(self.codec);
            match &self.idempotence {
                Some(idempotence) => batch.producer(idempotence.for_partition(partition)),
                None => batch,
            }
        });
        batch.push(record);
        if batch.size() >= BATCH_BYTES { self.send_batches() } else { Ok(()) }
    }

    /// Sends all records, including the tombstones that wait for a search.
    fn flush(&mut self) -> Result<(), CliError> {
        self.send_batches()?;
        if self.tombstones.is_empty() {
            return Ok(());
        }
        for (key, tombstone) in self.tombstones.locate(&self.args.topic, self.topic.partitions.len())? {
            let headers: Vec<_> =
                tombstone.headers.iter().map(|(name, value)| (name.as_str(), value.as_deref())).collect();
            let record =
                NewRecord { timestamp: tombstone.timestamp, key: Some(&key), value: None, headers: &headers };
            tombstone.partitions.iter().try_for_each(|partition| self.push_to(*partition, &record))?;
        }
        self.send_batches()
    }

    fn send_batches(&mut self) -> Result<(), CliError> {
        for (partition, batch) in std::mem::take(&mut self.batches) {
            let count = batch.record_count() as usize;
            let records = batch.build().map_err(|error| CliError::Protocol(error.to_string()))?;
            let base_offset = self.send(partition, &records, count)?;
            if let Some(idempotence) = &mut self.idempotence {
                idempotence.advance(partition, count);
            }
            self.stats.sent += count;
            progress::set_status(self.stats.summary(&self.args.topic));
            self.rotation = self.rotation.wrapping_add(1);
            if let Some(first) = base_offset.filter(|_| self.args.hides_records()) {
                print_ids(&self.args.topic, partition, first..first + count as i64)?;
            }
        }
        Ok(())
    }

    /// Sends a batch, and returns the offset of its first record if the broker reports that.
    fn send(&mut self, partition: i32, records: &Bytes, count: usize) -> Result<Option<i64>, CliError> {
        let mut retry = RetryState::new(Some(RETRY_TIMEOUT));
        loop {
            let leader = self.topic.partitions.iter().find(|metadata| metadata.partition_index == partition);
            let leader = leader.map_or(-1, |partition| partition.leader_id);
            self.stats.unacknowledged = count;
            let outcome = self.send_once(leader, partition, records);
            let is_outcome_unknown =
                matches!(outcome, Err(CliError::Unreachable { .. } | CliError::Interrupted));
            if !is_outcome_unknown {
                self.stats.unacknowledged = 0;
            }
            match outcome {
                Ok(base_offset) => {
                    retry.reset();
                    return Ok(base_offset);
                }
                Err(error) if self.can_retry(&error) => retry.back_off(error)?,
                Err(error) => return Err(error),
            }
            if is_outcome_unknown {
                // If reconnecting fails, the next request reports the error.
                let _ = self.cluster.reconnect();
            }
            self.refresh_metadata(&mut retry)?;
        }
    }

    /// Returns whether a batch can safely be resent: after a retriable broker error or, with idempotence,
    /// after a broken connection.
    fn can_retry(&self, error: &CliError) -> bool {
        match error {
            CliError::Rejected { code, .. } => is_retriable(*code),
            CliError::Unreachable { .. } => self.idempotence.is_some(),
            _ => false,
        }
    }

    /// Refreshes the topic's metadata. With idempotence, it keeps retrying while the broker is unreachable.
    fn refresh_metadata(&mut self, retry: &mut RetryState) -> Result<(), CliError> {
        loop {
            match self.cluster.topic(&self.args.topic, if_missing(self.args)) {
                Ok(topic) => {
                    self.topic = topic;
                    return Ok(());
                }
                Err(error) if self.can_retry(&error) => {
                    retry.back_off(error)?;
                    let _ = self.cluster.reconnect();
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn send_once(&mut self, leader: i32, partition: i32, records: &Bytes) -> Result<Option<i64>, CliError> {
        let acks = match self.args.acks {
            Acks::All => -1,
            Acks::Leader => 1,
            Acks::None => 0,
        };
        let data = PartitionProduceData { index: partition, records: Some(records.clone()) };
        let topic = TopicProduceData {
            name: Str::from(self.args.topic.as_str()),
            partition_data: vec![data],
            ..Default::default()
        };
        let request =
            ProduceRequest { acks, timeout_ms: TIMEOUT_MS, topic_data: vec![topic], ..Default::default() };
        let connection = self.cluster.connection_to(leader)?;
        if acks == 0 {
            let version = connection.version::<ProduceRequest>(VERSION_WITH_NAMES)?;
            connection.send(&request, version)?;
            return Ok(None);
        }
        let response = connection.call_with_max_version(&request, VERSION_WITH_NAMES)?;
        let outcome = response.responses.first().and_then(|topic| topic.partition_responses.first());
        let outcome = outcome
            .ok_or_else(|| CliError::Protocol("the response contains no result for the batch".to_owned()))?;
        let context = || format!("cannot produce to partition {partition} of {}", self.args.topic);
        CliError::check(context, outcome.error_code, outcome.error_message.as_deref())?;
        Ok((outcome.base_offset >= 0).then_some(outcome.base_offset))
    }
}

/// Prints one line with the ID of each record, in the form `TOPIC-PARTITION-OFFSET`.
fn print_ids(topic: &str, partition: i32, offsets: Range<i64>) -> Result<(), CliError> {
    let line = |offset| {
        let id = format!("{topic}-{partition}-{offset}");
        if output::is_json() {
            json!({ "id": id, "topic": topic, "partition": partition, "offset": offset }).to_string() + "\n"
        } else {
            id + "\n"
        }
    };
    output::write(offsets.map(line).collect::<String>().as_bytes())
}

/// Splits a line at the first occurrence of the separator.
fn split<'a>(line: &'a [u8], separator: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let index = line.windows(separator.len()).position(|window| window == separator)?;
    Some((&line[..index], &line[index + separator.len()..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_splits_at_first_separator() {
        assert_eq!(split(b"a::b::c", b"::"), Some((&b"a"[..], &b"b::c"[..])));
        assert_eq!(split(b"abc", b":"), None);
        assert_eq!(split(b"", b":"), None);
    }
}
