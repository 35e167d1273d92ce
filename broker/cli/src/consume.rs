//! `corelane consume`: prints the records of a topic.
//!
//! The command tracks the next offset to print for each partition, and resumes from there after a broker
//! outage.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::time::Duration;

use bytes::Bytes;
use wire::kafka::fetch::{AbortedTransaction, FetchPartition, FetchRequest, FetchTopic, PartitionData};
use wire::kafka::metadata::MetadataResponseTopic;
use wire::kafka::record::Records;
use wire::kafka::record_batch::Batches;
use wire::kafka::{self, ErrorCode, Str};

use super::cluster::{Cluster, IfMissing};
use super::error::CliError;
use super::format::Format;
use super::offsets::{LATEST, offsets};
use super::position::{Position, partitions};
use super::retry::{RETRY_TIMEOUT, RetryState};
use super::{corruption, group_member, interrupt, json_record, note, output};
use crate::args::ConsumeArgs;

const FETCH_WAIT: Duration = Duration::from_millis(500);
/// How long `--exit` retries unreadable records that no other replica can supply.
const ONLY_REPLICA_TIMEOUT: Duration = Duration::from_secs(3);
const FETCH_BYTES: i32 = 8 << 20;
const PARTITION_BYTES: i32 = 1 << 20;
/// Maximum decompressed size of one batch.
const BATCH_BYTES_MAX: usize = 256 << 20;
/// The last `Fetch` version that identifies topics by name rather than by ID.
const VERSION_WITH_NAMES: i16 = 12;

/// Runs `corelane consume`.
pub(super) fn run(args: &ConsumeArgs) -> Result<(), CliError> {
    let format = Format::parse(&args.format, &args.null)?;
    let from = Position::parse(&args.from)?;
    interrupt::install()?;
    let mut cluster = Cluster::connect_default()?;
    let topic = cluster.topic(&args.topic, IfMissing::Fail)?;
    let printer = Printer { format, topic: args.topic.clone(), remaining: args.count, key: args.key.clone() };
    // With `--exit`, the command must terminate, so it does not wait forever for a broker that is down.
    let retry_limit = args.exit.then_some(RETRY_TIMEOUT);
    let mut fetcher = Fetcher {
        cluster,
        topic,
        positions: BTreeMap::new(),
        printer,
        retry_limit,
        only_committed: args.committed,
        failing: BTreeMap::new(),
    };
    if let Some(group) = &args.group {
        return group_member::run(fetcher, group, from, args.exit);
    }
    let partitions = partitions(&fetcher.topic, args.partition)?;
    fetcher.positions = from.resolve(&mut fetcher.cluster, &fetcher.topic, &partitions)?;
    for warning in from.warnings(&fetcher.positions) {
        note(&warning);
    }
    let ends = if args.exit { Some(offsets(&mut fetcher.cluster, &fetcher.topic, LATEST)?) } else { None };
    let mut retry = RetryState::new(retry_limit);
    while !fetcher.printer.is_done() && !ends.as_ref().is_some_and(|ends| fetcher.reached(ends)) {
        interrupt::check()?;
        if let Some(ends) = &ends {
            // Drop finished partitions, whose leaders would hold the fetch for the full wait time and delay
            // the others.
            fetcher.positions.retain(|index, position| {
                ends.binary_search_by_key(index, |end| end.0).is_ok_and(|found| *position < ends[found].1)
            });
        }
        match fetcher.poll() {
            Ok(()) => retry.reset(),
            Err(error) if error.is_transient() => {
                retry.back_off(error)?;
                fetcher.reconnect()?;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Groups partitions by their leader's broker ID.
fn by_leader(
    topic: &MetadataResponseTopic,
    partitions: impl Iterator<Item = i32>,
) -> BTreeMap<i32, Vec<i32>> {
    let mut leaders: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
    for partition in partitions {
        let metadata = topic.partitions.iter().find(|entry| entry.partition_index == partition);
        leaders.entry(metadata.map_or(-1, |entry| entry.leader_id)).or_default().push(partition);
    }
    leaders
}

/// Prints records until the requested count is reached.
#[derive(Debug)]
pub(super) struct Printer {
    format: Format,
    topic: String,
    /// Number of records still to print, or `None` for no limit.
    remaining: Option<u64>,
    /// If set, only records with this key are printed.
    key: Option<String>,
}

impl Printer {
    /// Returns the name of the topic.
    pub(super) fn topic(&self) -> &str {
        &self.topic
    }

    /// Returns whether the requested number of records has been printed.
    pub(super) fn is_done(&self) -> bool {
        self.remaining == Some(0)
    }

    /// Prints a partition's records starting at offset `from`, and returns the next offset to fetch.
    fn print(
        &mut self,
        partition: i32,
        from: i64,
        bytes: Bytes,
        mut aborted: Vec<AbortedTransaction>,
    ) -> Result<i64, CliError> {
        let mut out = std::io::stdout().lock();
        let invalid_batch = |error: wire::kafka::record_batch::BatchError| {
            CliError::Protocol(format!("invalid batch in partition {partition}: {error}"))
        };
        let (mut next, mut aborted_producers) = (from, BTreeSet::new());
        aborted.sort_by_key(|transaction| std::cmp::Reverse(transaction.first_offset));
        for batch in Batches::new(bytes) {
            let batch = batch.map_err(invalid_batch)?;
            batch.header.verify_crc(&batch.bytes).map_err(invalid_batch)?;
            let control = batch.header.attributes.is_control();
            while let Some(transaction) =
                aborted.pop_if(|each| each.first_offset < batch.header.next_offset())
            {
                aborted_producers.insert(transaction.producer_id);
            }
            if control {
                aborted_producers.remove(&batch.header.producer_id);
            }
            let is_aborted = batch.header.attributes.is_transactional()
                && aborted_producers.contains(&batch.header.producer_id);
            for record in Records::new(&batch, BATCH_BYTES_MAX).map_err(invalid_batch)? {
                let record = record.map_err(invalid_batch)?;
                let is_wanted =
                    self.key.as_ref().is_none_or(|key| record.key.as_deref() == Some(key.as_bytes()));
                if control || is_aborted || !is_wanted || record.offset < next {
                    continue;
                }
                if self.is_done() {
                    out.flush()?;
                    return Ok(next);
                }
                if output::is_json() {
                    writeln!(out, "{}", json_record::to_json(&self.topic, partition, &record))?;
                } else {
                    self.format.print(&mut out, &self.topic, partition, &record)?;
                }
                self.remaining = self.remaining.map(|remaining| remaining - 1);
                next = record.offset.saturating_add(1);
            }
            if !self.is_done() {
                next = next.max(batch.header.next_offset());
            }
        }
        out.flush()?;
        Ok(next)
    }
}

/// Fetches and prints records, tracking the position in each partition.
#[derive(Debug)]
pub(super) struct Fetcher {
    /// The cluster client.
    pub(super) cluster: Cluster,
    /// The topic's latest metadata.
    pub(super) topic: MetadataResponseTopic,
    /// The next offset to fetch, for each partition being consumed.
    pub(super) positions: BTreeMap<i32, i64>,
    /// The output for fetched records.
    pub(super) printer: Printer,
    /// How long to retry during a broker outage, or `None` to retry forever.
    pub(super) retry_limit: Option<Duration>,
    only_committed: bool,
    /// Partitions whose fetches currently fail with a retriable error.
    failing: BTreeMap<i32, FailingPartition>,
}

/// The retry state of a partition that cannot be fetched.
#[derive(Debug)]
struct FailingPartition {
    retry: RetryState,
    /// A diagnosis of the failure, if one is available.
    cause: Option<String>,
}

impl Fetcher {
    /// Returns whether every consumed partition has reached its offset in `ends`.
    pub(super) fn reached(&self, ends: &[(i32, i64)]) -> bool {
        let end =
            |partition: &i32| ends.iter().find(|(index, _)| index == partition).map_or(0, |(_, end)| *end);
        self.positions.iter().all(|(partition, position)| *position >= end(partition))
    }

    /// Reconnects and refreshes the topic's metadata. An unreachable broker is not an error here, because the
    /// next fetch reports it.
    pub(super) fn reconnect(&mut self) -> Result<(), CliError> {
        let found =
            self.cluster.reconnect().and_then(|()| self.cluster.topic(&self.printer.topic, IfMissing::Fail));
        match found {
            Ok(topic) => self.topic = topic,
            Err(CliError::Unreachable { .. }) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Sends one fetch with a short wait to each leader, and prints the returned records.
    pub(super) fn poll(&mut self) -> Result<(), CliError> {
        let leaders = by_leader(&self.topic, self.positions.keys().copied());
        let wait = FETCH_WAIT / leaders.len().max(1) as u32;
        for (leader, partitions) in leaders {
            let request = self.request(&partitions, wait, PARTITION_BYTES);
            let response =
                self.cluster.connection_to(leader)?.call_with_max_version(&request, VERSION_WITH_NAMES)?;
            CliError::check(|| "fetch failed".to_owned(), response.error_code, None)?;
            for partition in response.responses.into_iter().flat_map(|topic| topic.partitions) {
                self.handle_partition(partition)?;
            }
        }
        Ok(())
    }

    /// Returns whether a fetch succeeds at `offset`, which must be below the partition's end offset.
    pub(super) fn is_readable(&mut self, index: i32, offset: i64) -> Result<bool, CliError> {
        let Some((leader, _)) = by_leader(&self.topic, std::iter::once(index)).pop_first() else {
            return Ok(false);
        };
        let previous = self.positions.insert(index, offset);
        let request = self.request(&[index], Duration::ZERO, 1);
        self.positions.extend(previous.map(|previous| (index, previous)));
        let response =
            self.cluster.connection_to(leader)?.call_with_max_version(&request, VERSION_WITH_NAMES)?;
        let mut partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
        Ok(partitions.all(|partition| partition.error_code == 0))
    }

    fn request(&self, partitions: &[i32], wait: Duration, bytes_max: i32) -> FetchRequest {
        let partition = |index: &i32| FetchPartition {
            partition: *index,
            fetch_offset: self.positions.get(index).copied().unwrap_or(0),
            partition_max_bytes: bytes_max,
            ..Default::default()
        };
        let topic = FetchTopic {
            topic: Str::from(self.printer.topic.as_str()),
            partitions: partitions.iter().map(partition).collect(),
            ..Default::default()
        };
        FetchRequest {
            max_wait_ms: wait.as_millis() as i32,
            min_bytes: 1,
            isolation_level: self.only_committed.into(),
            max_bytes: FETCH_BYTES,
            topics: vec![topic],
            ..Default::default()
        }
    }

    fn handle_partition(&mut self, data: PartitionData) -> Result<(), CliError> {
        let index = data.partition_index;
        let Some(position) = self.positions.get(&index).copied() else { return Ok(()) };
        match ErrorCode::from_code(data.error_code) {
            Some(ErrorCode::None) => {
                let kafka::Records::Bytes(parts) = data.records else { return Ok(()) };
                let bytes = match <[Bytes; 1]>::try_from(parts) {
                    Ok([bytes]) => bytes,
                    Err(parts) => Bytes::from(parts.concat()),
                };
                let next = self.printer.print(
                    index,
                    position,
                    bytes,
                    data.aborted_transactions.unwrap_or_default(),
                )?;
                self.positions.insert(index, next);
                if let Some(mut failing) = self.failing.remove(&index) {
                    failing.retry.reset();
                }
            }
            Some(ErrorCode::OffsetOutOfRange) => {
                // Retention deleted the next record, or the log was truncated.
                let clamped = Position::Offset(position).resolve(&mut self.cluster, &self.topic, &[index])?;
                self.positions.extend(clamped);
            }
            Some(code) if code.is_retriable() => {
                if !self.failing.contains_key(&index) {
                    let is_storage_error = code == ErrorCode::KafkaStorageError;
                    let cause =
                        if is_storage_error { corruption::diagnose(self, index, position)? } else { None };
                    let is_replicated = self.topic.partitions.iter().any(|partition| {
                        partition.partition_index == index && partition.replica_nodes.len() > 1
                    });
                    let is_unrepairable = cause.is_some() && !is_replicated;
                    let limit = self
                        .retry_limit
                        .map(|limit| if is_unrepairable { ONLY_REPLICA_TIMEOUT } else { limit });
                    let retry = RetryState::new(limit);
                    self.failing.insert(index, FailingPartition { retry, cause });
                }
                if let Some(FailingPartition { retry, cause }) = self.failing.get_mut(&index) {
                    let context = format!("topic {}, partition {index}", self.printer.topic);
                    let error = CliError::Rejected { context, code: data.error_code, message: cause.clone() };
                    retry.back_off_or_fail(error)?;
                }
                self.topic = self.cluster.topic(&self.printer.topic, IfMissing::Fail)?;
            }
            _ => CliError::check(|| format!("partition {index}"), data.error_code, None)?,
        }
        Ok(())
    }
}
