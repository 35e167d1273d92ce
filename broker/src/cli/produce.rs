//! `corelane produce`: the lines of standard input as records.
//!
//! What is typed is sent at once: a batch ends when no whole line is waiting, or at a size. Each batch is answered
//! before the next is sent. With acks=all, the default, records are numbered (idempotence, as in Java's client), so that a
//! refusal that passes and a broken connection are both tried again and store nothing twice. Without it only a refusal
//! is: after a broken connection the records may have been stored.
//!
//! However it ends, by Ctrl-C too, it says how many records were sent.

use std::collections::BTreeMap;
use std::io::{IsTerminal as _, Write as _};

use bytes::Bytes;
use wire::kafka::Str;
use wire::kafka::batch_builder::{self, BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::init_producer_id::InitProducerIdRequest;
use wire::kafka::metadata::MetadataResponseTopic;
use wire::kafka::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};

use super::cluster::{Cluster, Missing};
use super::error::{CliError, is_retriable};
use super::input::{Lines, ReadAhead};
use super::partitioner::partition_of;
use super::patience::{Patience, RETRY_TIME};
use super::place::{now_ms, partitions};
use super::topic::counted;
use super::{interrupt, json_record, note, output, progress};
use crate::args::{Acks, ProduceArgs};

/// Bytes of a batch at which it is sent. Below what brokers allow by default.
const BATCH_BYTES: usize = 512 << 10;
/// Characters of a line that are shown when something is said about it.
const SHOWN_CHARACTERS_MAX: usize = 40;
const TIMEOUT_MS: i32 = 30_000;
/// The last version that names topics; later ones have ids.
const VERSION_WITH_NAMES: i16 = 12;

/// Runs the command.
pub(super) fn run(args: &ProduceArgs) -> Result<(), CliError> {
    let codec = Codec::from_name(&args.compression).ok_or_else(|| {
        CliError::Usage(format!("--compression {}: one of none, gzip, snappy, lz4, zstd", args.compression))
    })?;
    if args.key_separator.as_deref() == Some("") {
        return Err(CliError::Usage("--key-separator: it cannot be empty".to_owned()));
    }
    let headers = args.headers.iter().map(|text| header(text)).collect::<Result<Vec<_>, _>>()?;
    for file in &args.files {
        file.metadata().map_err(CliError::of_file(file))?;
    }
    interrupt::notice()?;
    let mut cluster = Cluster::named()?;
    let topic = cluster.topic(&args.topic, Missing::Create)?;
    let numbering = match args.acks {
        Acks::All => Numbering::begin(&mut cluster)?,
        Acks::Leader | Acks::None => None,
    };
    let mut producer = Producer {
        args,
        headers: &headers,
        codec,
        cluster,
        topic,
        numbering,
        open: BTreeMap::new(),
        rotation: 0,
        count: Count::default(),
    };
    partitions(&producer.topic, args.partition)?;
    let outcome = producer.send_input();
    let count = &producer.count;
    progress::end();
    if output::is_json() {
        let told =
            serde_json::json!({ "topic": args.topic, "sent": count.sent, "unanswered": count.unanswered });
        output::print(&told, |_| String::new())?;
    } else if outcome.is_ok() || count.sent + count.unanswered > 0 {
        // On standard error, so that a script that reads standard output sees nothing.
        let _ = writeln!(std::io::stderr(), "{}", count.text(&args.topic));
    }
    outcome
}

/// A header of the command line: a name, and a value if there is `=`.
fn header(text: &str) -> Result<(&str, Option<&[u8]>), CliError> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name, Some(value.as_bytes()))),
        _ => Err(CliError::Usage(format!("--header {text}: write it as name=value"))),
    }
}

/// What became of the records.
#[derive(Debug, Default)]
struct Count {
    sent: usize,
    /// Of these, how many have no key although there is a separator.
    without_key: usize,
    /// They are on their way, and may be stored or not.
    unanswered: usize,
}

impl Count {
    fn text(&self, topic: &str) -> String {
        let without_key = match self.without_key {
            0 => String::new(),
            count => format!(", {count} without a key"),
        };
        let unanswered = match self.unanswered {
            0 => String::new(),
            count => format!("; {count} without an answer, which may be there or not"),
        };
        format!("sent {} to {topic}{without_key}{unanswered}", counted(self.sent, "record"))
    }
}

/// How the broker tells a batch that is sent again.
struct Numbering {
    id: i64,
    epoch: i16,
    /// Number of the next record, by partition.
    next: BTreeMap<i32, i32>,
}

impl Numbering {
    /// Asks for a producer id; `None` when the broker knows none.
    fn begin(cluster: &mut Cluster) -> Result<Option<Self>, CliError> {
        if !cluster.bootstrap().knows::<InitProducerIdRequest>() {
            return Ok(None);
        }
        let mut patience = Patience::new(Some(RETRY_TIME));
        loop {
            let answer = cluster.bootstrap().call(&InitProducerIdRequest::default())?;
            let code = answer.error_code;
            match CliError::check(|| "asking for a producer id".to_owned(), code, None) {
                Ok(()) => {
                    patience.over();
                    let (id, epoch) = (answer.producer_id, answer.producer_epoch);
                    return Ok(Some(Self { id, epoch, next: BTreeMap::new() }));
                }
                Err(error) if is_retriable(code) => patience.wait(error)?,
                Err(error) => return Err(error),
            }
        }
    }

    /// What the next batch of a partition says of its producer.
    fn of(&self, partition: i32) -> batch_builder::Producer {
        let base_sequence = self.next.get(&partition).copied().unwrap_or(0);
        batch_builder::Producer { id: self.id, epoch: self.epoch, base_sequence }
    }

    /// So many records of a partition are sent. After the largest number comes 0.
    fn advance(&mut self, partition: i32, count: usize) {
        let next = self.next.entry(partition).or_insert(0);
        *next = ((i64::from(*next) + count as i64) & i64::from(i32::MAX)) as i32;
    }
}

struct Producer<'a> {
    args: &'a ProduceArgs,
    /// Of every record.
    headers: &'a [(&'a str, Option<&'a [u8]>)],
    codec: Codec,
    cluster: Cluster,
    topic: MetadataResponseTopic,
    /// `None`: records are not numbered.
    numbering: Option<Numbering>,
    /// Batches that are being filled, by partition.
    open: BTreeMap<i32, BatchBuilder>,
    /// Which partition records without a key go to; moves on with each round of batches.
    rotation: usize,
    count: Count,
}

impl Producer<'_> {
    fn send_input(&mut self) -> Result<(), CliError> {
        let files = &self.args.files;
        if !files.is_empty() || !std::io::stdin().is_terminal() {
            progress::begin();
            progress::say("waiting for input".to_owned());
        } else if !self.args.whole {
            note("type records, one a line; Ctrl-D ends");
        }
        if files.is_empty() {
            return self.send_lines(Lines::of(std::io::stdin()));
        }
        files.iter().try_for_each(|file| {
            self.send_lines(Lines::of(std::fs::File::open(file).map_err(CliError::of_file(file))?))
        })
    }

    fn send_lines(&mut self, mut lines: Lines<ReadAhead>) -> Result<(), CliError> {
        if self.args.whole {
            self.add_line(&lines.rest()?)?;
        } else {
            let (mut line, mut number) = (Vec::new(), 0_u64);
            while lines.next(&mut line)? {
                number += 1;
                if self.args.json_lines {
                    self.add_json(&line, number)?;
                } else {
                    self.add_line(&line)?;
                }
                if !lines.has_line() {
                    self.send_all()?;
                }
            }
        }
        self.send_all()?;
        interrupt::check()
    }

    fn add_line(&mut self, line: &[u8]) -> Result<(), CliError> {
        let Some(separator) = self.args.key_separator.as_deref() else {
            let is_tombstone = self.args.tombstones && line.is_empty();
            return self.add(self.args.key.as_deref().map(str::as_bytes), (!is_tombstone).then_some(line));
        };
        let Some((key, value)) = split(line, separator.as_bytes()) else {
            if self.count.without_key == 0 {
                let line = String::from_utf8_lossy(line);
                let shown: String = line.chars().take(SHOWN_CHARACTERS_MAX).collect();
                note(&format!(
                    "there is no {separator:?} in {shown:?}: such lines are sent whole, without a key"
                ));
            }
            self.count.without_key += 1;
            return self.add(None, Some(line));
        };
        let is_tombstone = self.args.tombstones && value.is_empty();
        self.add(Some(key), (!is_tombstone).then_some(value))
    }

    /// A wrong line ends the command, with all before it sent.
    fn add_json(&mut self, line: &[u8], number: u64) -> Result<(), CliError> {
        let line = match json_record::read(line) {
            Ok(line) => line,
            Err(_) if line.trim_ascii().is_empty() => return Ok(()),
            Err(why) => return self.send_all().and(Err(CliError::Usage(format!("line {number}: {why}")))),
        };
        let own = line.headers.iter().map(|(name, value)| (name.as_str(), value.as_deref()));
        let headers: Vec<_> = own.chain(self.headers.iter().copied()).collect();
        let timestamp = line.timestamp.unwrap_or_else(now_ms);
        self.push(&NewRecord {
            timestamp,
            key: line.key.as_deref(),
            value: line.value.as_deref(),
            headers: &headers,
        })
    }

    fn add(&mut self, key: Option<&[u8]>, value: Option<&[u8]>) -> Result<(), CliError> {
        self.push(&NewRecord { timestamp: now_ms(), key, value, headers: self.headers })
    }

    fn push(&mut self, record: &NewRecord<'_>) -> Result<(), CliError> {
        let count = self.topic.partitions.len();
        let partition = self.args.partition.unwrap_or_else(|| {
            record.key.map_or(self.rotation % count, |key| partition_of(key, count)) as i32
        });
        let batch = self.open.entry(partition).or_insert_with(|| {
            let batch = BatchBuilder::new(self.codec);
            match &self.numbering {
                Some(numbering) => batch.producer(numbering.of(partition)),
                None => batch,
            }
        });
        batch.push(record);
        if batch.size() >= BATCH_BYTES { self.send_all() } else { Ok(()) }
    }

    fn send_all(&mut self) -> Result<(), CliError> {
        for (partition, batch) in std::mem::take(&mut self.open) {
            let count = batch.record_count() as usize;
            let records = batch.build().map_err(|error| CliError::Protocol(error.to_string()))?;
            self.send(partition, &records, count)?;
            if let Some(numbering) = &mut self.numbering {
                numbering.advance(partition, count);
            }
            self.count.sent += count;
            progress::say(self.count.text(&self.args.topic));
            self.rotation = self.rotation.wrapping_add(1);
        }
        Ok(())
    }

    fn send(&mut self, partition: i32, records: &Bytes, count: usize) -> Result<(), CliError> {
        let mut patience = Patience::new(Some(RETRY_TIME));
        loop {
            let leader = self.topic.partitions.iter().find(|each| each.partition_index == partition);
            let leader = leader.map_or(-1, |partition| partition.leader_id);
            self.count.unanswered = count;
            let outcome = self.send_once(leader, partition, records).and_then(|(code, message)| {
                let what = || format!("partition {partition} of {} refuses records", self.args.topic);
                CliError::check(what, code, message.as_deref())
            });
            let is_lost = matches!(outcome, Err(CliError::Unreachable { .. } | CliError::Interrupted));
            if !is_lost {
                self.count.unanswered = 0;
            }
            match outcome {
                Ok(()) => {
                    patience.over();
                    return Ok(());
                }
                Err(error) if self.may_repeat(&error) => patience.wait(error)?,
                Err(error) => return Err(error),
            }
            if is_lost {
                // When this fails the next question does, too.
                let _ = self.cluster.reconnect();
            }
            self.refresh(&mut patience)?;
        }
    }

    /// Whether the same can be sent again: what a broker refused, and with numbers what may have arrived.
    fn may_repeat(&self, error: &CliError) -> bool {
        match error {
            CliError::Refused { code, .. } => is_retriable(*code),
            CliError::Unreachable { .. } => self.numbering.is_some(),
            _ => false,
        }
    }

    /// Learns anew where the partitions are, waiting for a broker that answers if records are numbered.
    fn refresh(&mut self, patience: &mut Patience) -> Result<(), CliError> {
        loop {
            match self.cluster.topic(&self.args.topic, Missing::Create) {
                Ok(topic) => {
                    self.topic = topic;
                    return Ok(());
                }
                Err(error) if self.may_repeat(&error) => {
                    patience.wait(error)?;
                    let _ = self.cluster.reconnect();
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn send_once(
        &mut self,
        leader: i32,
        partition: i32,
        records: &Bytes,
    ) -> Result<(i16, Option<String>), CliError> {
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
        let connection = self.cluster.node(leader)?;
        if acks == 0 {
            let version = connection.version::<ProduceRequest>(VERSION_WITH_NAMES)?;
            connection.send(&request, version)?;
            return Ok((0, None));
        }
        let response = connection.call_at_most(&request, VERSION_WITH_NAMES)?;
        let outcome = response.responses.first().and_then(|topic| topic.partition_responses.first());
        let outcome = outcome.ok_or_else(|| CliError::Protocol("no outcome of a batch".to_owned()))?;
        Ok((outcome.error_code, outcome.error_message.as_deref().map(str::to_owned)))
    }
}

/// What is before and after the first separator.
fn split<'a>(line: &'a [u8], separator: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let at = line.windows(separator.len()).position(|window| window == separator)?;
    Some((&line[..at], &line[at + separator.len()..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_splits_at_its_first_separator() {
        assert_eq!(split(b"a::b::c", b"::"), Some((&b"a"[..], &b"b::c"[..])));
        assert_eq!(split(b"abc", b":"), None);
        assert_eq!(split(b"", b":"), None);
    }

    #[test]
    fn after_the_largest_number_comes_zero() {
        let mut numbering = Numbering { id: 1, epoch: 0, next: BTreeMap::from([(0, i32::MAX - 1)]) };
        numbering.advance(0, 2);
        numbering.advance(1, 5);
        assert_eq!((numbering.of(0).base_sequence, numbering.of(1).base_sequence), (0, 5));
    }
}
