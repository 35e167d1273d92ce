//! `corelane consume`: the records of a topic, printed.
//!
//! It knows how far each partition is printed, and goes on from there when a broker that went away is back.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::time::Duration;

use bytes::Bytes;
use wire::kafka::fetch::{AbortedTransaction, FetchPartition, FetchRequest, FetchTopic, PartitionData};
use wire::kafka::metadata::MetadataResponseTopic;
use wire::kafka::record::Records;
use wire::kafka::record_batch::Batches;
use wire::kafka::{self, ErrorCode, Str};

use super::cluster::{Cluster, Missing};
use super::error::CliError;
use super::format::Format;
use super::offsets::{LATEST, offsets};
use super::patience::{Patience, RETRY_TIME};
use super::place::{Place, partitions};
use super::{damage, interrupt, json_record, member, note, output};
use crate::args::ConsumeArgs;

const FETCH_WAIT: Duration = Duration::from_millis(500);
const FETCH_BYTES: i32 = 8 << 20;
const PARTITION_BYTES: i32 = 1 << 20;
/// Records of one batch, decompressed.
const BATCH_BYTES_MAX: usize = 256 << 20;
/// The last version that names topics; later ones have ids.
const VERSION_WITH_NAMES: i16 = 12;

/// Runs the command.
pub(super) fn run(args: &ConsumeArgs) -> Result<(), CliError> {
    let format = Format::parse(&args.format, &args.null)?;
    let from = Place::parse(&args.from)?;
    interrupt::notice()?;
    let mut cluster = Cluster::named()?;
    let topic = cluster.topic(&args.topic, Missing::Refuse)?;
    let printer = Printer { format, topic: args.topic.clone(), left: args.count, key: args.key.clone() };
    // Who wants to leave at the end does not wait for ever for a broker that is gone.
    let patience_most = args.exit.then_some(RETRY_TIME);
    let mut fetcher = Fetcher {
        cluster,
        topic,
        positions: BTreeMap::new(),
        printer,
        patience_most,
        only_committed: args.committed,
        failing: BTreeMap::new(),
    };
    if let Some(group) = &args.group {
        return member::run(fetcher, group, from, args.exit);
    }
    let partitions = partitions(&fetcher.topic, args.partition)?;
    fetcher.positions = from.positions(&mut fetcher.cluster, &fetcher.topic, &partitions)?;
    for remark in from.remarks(&fetcher.positions) {
        note(&remark);
    }
    let ends = if args.exit { Some(offsets(&mut fetcher.cluster, &fetcher.topic, LATEST)?) } else { None };
    let mut patience = Patience::new(patience_most);
    while !fetcher.printer.is_done() && !ends.as_ref().is_some_and(|ends| fetcher.reached(ends)) {
        interrupt::check()?;
        if let Some(ends) = &ends {
            // Their leaders would let the others wait.
            fetcher.positions.retain(|index, at| {
                ends.binary_search_by_key(index, |end| end.0).is_ok_and(|found| *at < ends[found].1)
            });
        }
        match fetcher.round() {
            Ok(()) => patience.over(),
            Err(error) if error.passes() => {
                patience.wait(error)?;
                fetcher.reconnect()?;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Partitions by the broker that leads them.
fn by_leader(
    topic: &MetadataResponseTopic,
    partitions: impl Iterator<Item = i32>,
) -> BTreeMap<i32, Vec<i32>> {
    let mut leaders: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
    for partition in partitions {
        let known = topic.partitions.iter().find(|each| each.partition_index == partition);
        leaders.entry(known.map_or(-1, |each| each.leader_id)).or_default().push(partition);
    }
    leaders
}

/// Prints records until there were enough.
#[derive(Debug)]
pub(super) struct Printer {
    format: Format,
    topic: String,
    /// How many more; `None` for all there are.
    left: Option<u64>,
    /// Of those that are printed.
    key: Option<String>,
}

impl Printer {
    /// The topic whose records are printed.
    pub(super) fn topic(&self) -> &str {
        &self.topic
    }

    /// Whether enough records were printed.
    pub(super) fn is_done(&self) -> bool {
        self.left == Some(0)
    }

    /// Prints the records of a partition from an offset on; the offset after the last one that was taken.
    fn print(
        &mut self,
        partition: i32,
        from: i64,
        bytes: Bytes,
        mut aborted: Vec<AbortedTransaction>,
    ) -> Result<i64, CliError> {
        let mut out = std::io::stdout().lock();
        let broken = |error: wire::kafka::record_batch::BatchError| {
            CliError::Protocol(format!("a batch of partition {partition}: {error}"))
        };
        let (mut next, mut aborting) = (from, BTreeSet::new());
        aborted.sort_by_key(|each| std::cmp::Reverse(each.first_offset));
        for batch in Batches::new(bytes) {
            let batch = batch.map_err(broken)?;
            batch.header.verify_crc(&batch.bytes).map_err(broken)?;
            let control = batch.header.attributes.is_control();
            while let Some(begun) = aborted.pop_if(|each| each.first_offset < batch.header.next_offset()) {
                aborting.insert(begun.producer_id);
            }
            if control {
                aborting.remove(&batch.header.producer_id);
            }
            let is_aborted =
                batch.header.attributes.is_transactional() && aborting.contains(&batch.header.producer_id);
            for record in Records::new(&batch, BATCH_BYTES_MAX).map_err(broken)? {
                let record = record.map_err(broken)?;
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
                    writeln!(out, "{}", json_record::of(&self.topic, partition, &record))?;
                } else {
                    self.format.print(&mut out, &self.topic, partition, &record)?;
                }
                self.left = self.left.map(|left| left - 1);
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

/// Fetches and prints; keeps the position of each partition.
#[derive(Debug)]
pub(super) struct Fetcher {
    /// The cluster.
    pub(super) cluster: Cluster,
    /// The topic.
    pub(super) topic: MetadataResponseTopic,
    /// The next offset of each partition that is read.
    pub(super) positions: BTreeMap<i32, i64>,
    /// Where records go.
    pub(super) printer: Printer,
    /// How long a broker may be gone; `None` for as long as it likes.
    pub(super) patience_most: Option<Duration>,
    only_committed: bool,
    /// Partitions that a broker refuses to read at the moment.
    failing: BTreeMap<i32, Failing>,
}

/// A partition that cannot be read.
#[derive(Debug)]
struct Failing {
    patience: Patience,
    /// What could be found out about it.
    cause: Option<String>,
}

impl Fetcher {
    /// Whether every partition that is read has come to these ends.
    pub(super) fn reached(&self, ends: &[(i32, i64)]) -> bool {
        let end =
            |partition: &i32| ends.iter().find(|(each, _)| each == partition).map_or(0, |(_, end)| *end);
        self.positions.iter().all(|(partition, position)| *position >= end(partition))
    }

    /// Connects anew and learns where the partitions are. A broker that is still gone is no error: the next round meets it.
    pub(super) fn reconnect(&mut self) -> Result<(), CliError> {
        let found =
            self.cluster.reconnect().and_then(|()| self.cluster.topic(&self.printer.topic, Missing::Refuse));
        match found {
            Ok(topic) => self.topic = topic,
            Err(CliError::Unreachable { .. }) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Asks every leader once for what there is, waiting a little, and prints it.
    pub(super) fn round(&mut self) -> Result<(), CliError> {
        let leaders = by_leader(&self.topic, self.positions.keys().copied());
        let wait = FETCH_WAIT / leaders.len().max(1) as u32;
        for (leader, partitions) in leaders {
            let request = self.request(&partitions, wait, PARTITION_BYTES);
            let response = self.cluster.node(leader)?.call_at_most(&request, VERSION_WITH_NAMES)?;
            CliError::check(|| "fetching".to_owned(), response.error_code, None)?;
            for partition in response.responses.into_iter().flat_map(|topic| topic.partitions) {
                self.take(partition)?;
            }
        }
        Ok(())
    }

    /// Whether there is a record of a partition that can be read at an offset below its end.
    pub(super) fn is_readable(&mut self, index: i32, offset: i64) -> Result<bool, CliError> {
        let Some((leader, _)) = by_leader(&self.topic, std::iter::once(index)).pop_first() else {
            return Ok(false);
        };
        let before = self.positions.insert(index, offset);
        let request = self.request(&[index], Duration::ZERO, 1);
        self.positions.extend(before.map(|before| (index, before)));
        let response = self.cluster.node(leader)?.call_at_most(&request, VERSION_WITH_NAMES)?;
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

    fn take(&mut self, data: PartitionData) -> Result<(), CliError> {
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
                    failing.patience.over();
                }
            }
            Some(ErrorCode::OffsetOutOfRange) => {
                // Retention removed what comes next, or the topic was truncated.
                let fresh = Place::Offset(position).positions(&mut self.cluster, &self.topic, &[index])?;
                self.positions.extend(fresh);
            }
            Some(code) if code.is_retriable() => {
                if !self.failing.contains_key(&index) {
                    let is_damage = code == ErrorCode::KafkaStorageError;
                    let cause = if is_damage { damage::look(self, index, position)? } else { None };
                    let patience = Patience::new(self.patience_most);
                    self.failing.insert(index, Failing { patience, cause });
                }
                if let Some(Failing { patience, cause }) = self.failing.get_mut(&index) {
                    let what = format!("topic {}, partition {index}", self.printer.topic);
                    let error = CliError::Refused { what, code: data.error_code, message: cause.clone() };
                    patience.wait_out(error)?;
                }
                self.topic = self.cluster.topic(&self.printer.topic, Missing::Refuse)?;
            }
            _ => CliError::check(|| format!("partition {index}"), data.error_code, None)?,
        }
        Ok(())
    }
}
