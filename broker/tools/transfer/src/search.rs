//! `corelane search`: finds records in all partitions of a topic and prints them merged by timestamp.
//!
//! The search runs in the client, on ordinary fetches. Records of one partition stay in offset order, even if
//! their timestamps do not. A search that stops early prints a *cursor*, which lists the offsets that remain
//! in each partition, so that the next page neither skips nor repeats a record.

mod filter;
mod scan;

use std::collections::{BTreeMap, BinaryHeap};
use std::io::Write as _;
use std::ops::Range;
use std::time::{Duration, Instant};

use broker_client::cluster::{Cluster, IfMissing};
use broker_client::error::CliError;
use broker_client::fetch::{self, Fetch, PARTITION_BYTES};
use broker_client::output::{self, note, pluralize};
use broker_client::position::{Position, partitions};
use broker_client::retry::RetryState;
use broker_client::{json_record, offsets, progress, schemas};
use serde_json::json;
use wire::kafka::ErrorCode;
use wire::kafka::fetch::PartitionData;
use wire::kafka::metadata::MetadataResponseTopic;
use wire::kafka::record::Record;

use self::filter::Filter;
use self::scan::{Entry, Order, Scan};
use crate::args::SearchArgs;
use crate::format::Format;

/// The memory for buffered records, which is divided among the partitions.
const BUFFER_BYTES: usize = 16 << 20;
/// The smallest fetch size per partition, in bytes. Topics with many partitions use small fetches, because
/// only a few records of each partition fit into its buffer.
const PARTITION_BYTES_MIN: i32 = 16 << 10;
/// A search with a time limit also stops after printing this many bytes, to keep console pages small.
pub const TIMED_PAGE_BYTES_MAX: usize = 4 << 20;
/// How long a partition may be unreadable, for example during a leader election, before the search fails.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);

/// Offset ranges by partition.
pub type Ranges = BTreeMap<i32, Range<i64>>;

/// Converts a matching record into its output. The arguments are the partition, the record, and the state of its
/// transaction unless that is known to be committed.
pub(crate) type Render<'a> = dyn Fn(i32, &Record, Option<&str>) -> Result<Vec<u8>, CliError> + 'a;
/// Receives the output for a record, and returns the number of bytes that it has added to the page.
pub(crate) type Emit<'a> = dyn FnMut(&[u8]) -> Result<usize, CliError> + 'a;

/// The outcome of a search.
pub struct Summary {
    matched: u64,
    /// The number of offsets in the searched ranges.
    total: i64,
    remaining: i64,
    /// The cursor for the next page, unless the search is complete.
    pub cursor: Option<String>,
}

/// Runs `corelane search`.
pub fn run(args: &SearchArgs) -> Result<(), CliError> {
    let format = Format::parse(&args.format, "")?;
    let render = |partition, record: &Record, transaction: Option<&str>| {
        let mut text = Vec::new();
        if output::is_json() {
            let mut line = json_record::to_json(&args.topic, partition, record);
            if let Some(state) = transaction {
                line["transaction"] = state.into();
            }
            writeln!(text, "{line}")?;
        } else {
            format.print(&mut text, &args.topic, partition, record, None)?;
        }
        Ok(text)
    };
    let Summary { matched, total, remaining, cursor } = find(args, &render, &mut |text| {
        let _line = progress::clear();
        std::io::stdout().write_all(text)?;
        Ok(text.len())
    })?;
    let scanned = total - remaining;
    if output::is_json() {
        let summary =
            json!({ "matched": matched, "scanned": scanned, "remaining": remaining, "cursor": cursor });
        return output::print(&json!({ "search": summary }), |_| String::new());
    }
    let hint = cursor.map_or_else(String::new, |cursor| format!("; to continue, add --cursor {cursor}"));
    note(&format!("found {matched} in {scanned} of {}{hint}", pluralize(total as usize, "record")));
    Ok(())
}

/// Searches for one page of records. Each match is rendered when it is fetched, and emitted when it is next in
/// order.
pub fn find(args: &SearchArgs, render: &Render<'_>, emit: &mut Emit<'_>) -> Result<Summary, CliError> {
    let deadline = args.time_limit_ms.map(|limit| Instant::now() + Duration::from_millis(limit.into()));
    let filter = Filter::new(args)?;
    let mut cluster = Cluster::connect_default()?;
    let topic = cluster.topic(&args.topic, IfMissing::Fail)?;
    let stable_offsets = offsets::last_stable_offsets(&mut cluster, &topic)?;
    let ranges = match &args.cursor {
        Some(cursor) => parse_cursor(cursor, &topic)?,
        None => initial_ranges(args, &mut cluster, &topic)?,
    };
    let order = if args.newest_first { Order::NewestFirst } else { Order::OldestFirst };
    let buffer_bytes = BUFFER_BYTES / ranges.len().max(1);
    let scans = ranges.into_iter().map(|(partition, mut range)| {
        if args.committed {
            range.end = range.end.min(stable_offsets.get(&partition).copied().unwrap_or(0));
        }
        (partition, Scan::new(order, range, buffer_bytes))
    });
    let scans = scans.collect();
    let renderer = Renderer { args, render, filter };
    let partition_bytes = (buffer_bytes as i32).clamp(PARTITION_BYTES_MIN, PARTITION_BYTES);
    let mut search = Search { cluster, topic, renderer, stable_offsets, scans, partition_bytes };
    let total = search.remaining_offsets();
    let matched = search.merge(deadline, emit)?;
    Ok(Summary { matched, total, remaining: search.remaining_offsets(), cursor: search.cursor() })
}

fn initial_ranges(
    args: &SearchArgs,
    cluster: &mut Cluster,
    topic: &MetadataResponseTopic,
) -> Result<Ranges, CliError> {
    let (from, until) = (Position::parse(&args.from)?, Position::parse(&args.until)?);
    let partitions = partitions(topic, args.partition)?;
    let starts = from.resolve(cluster, topic, &partitions)?;
    let ends = until.resolve(cluster, topic, &partitions)?;
    Ok(starts.into_iter().map(|(partition, start)| (partition, start..ends[&partition])).collect())
}

/// Parses a cursor such as `0:15-900,2:7-880`.
pub fn parse_cursor(cursor: &str, topic: &MetadataResponseTopic) -> Result<Ranges, CliError> {
    let parse = |entry: &str| {
        let (partition, range) = entry.split_once(':')?;
        let (start, end) = range.split_once('-')?;
        let partition: i32 = partition.parse().ok()?;
        let exists = (0..topic.partitions.len() as i32).contains(&partition);
        exists.then_some((partition, start.parse().ok()?..end.parse().ok()?))
    };
    cursor.split(',').map(parse).collect::<Option<_>>().ok_or_else(|| {
        CliError::Usage("invalid --cursor: pass the cursor that a search of this topic printed".to_owned())
    })
}

/// Returns the cursor for the ranges that remain to be searched, unless there are none.
pub fn format_cursor(ranges: impl Iterator<Item = (i32, Range<i64>)>) -> Option<String> {
    let entries = ranges.map(|(partition, range)| format!("{partition}:{}-{}", range.start, range.end));
    Some(entries.collect::<Vec<_>>().join(",")).filter(|cursor| !cursor.is_empty())
}

/// Filters and formats records.
struct Renderer<'a> {
    args: &'a SearchArgs,
    render: &'a Render<'a>,
    filter: Filter<'a>,
}

impl Renderer<'_> {
    /// Returns the text to print for a record, or `None` if it does not match. `transaction` is the state of
    /// the record's transaction, unless that is known to be committed.
    fn render(
        &self,
        partition: i32,
        record: &Record,
        transaction: Option<&str>,
    ) -> Result<Option<Vec<u8>>, CliError> {
        if self.args.committed && transaction.is_some() {
            return Ok(None);
        }
        let shown = schemas::decoded(&self.args.topic, partition, record)?;
        // The JSON form needs the stored bytes, and decodes them itself.
        let rendered = if output::is_json() { record } else { &shown };
        self.filter.matches(&shown).then(|| (self.render)(partition, rendered, transaction)).transpose()
    }
}

struct Search<'a> {
    cluster: Cluster,
    topic: MetadataResponseTopic,
    renderer: Renderer<'a>,
    /// Each partition's last stable offset when the command started.
    stable_offsets: BTreeMap<i32, i64>,
    scans: BTreeMap<i32, Scan>,
    partition_bytes: i32,
}

impl Search<'_> {
    /// Emits matching records until the page is full, the deadline passes or all scans finish. Returns the
    /// number of records emitted.
    fn merge(&mut self, deadline: Option<Instant>, emit: &mut Emit<'_>) -> Result<u64, CliError> {
        let args = self.renderer.args;
        let (total, mut matched, mut printed_bytes) = (self.remaining_offsets(), 0, 0);
        // The partitions whose next record is not in `heads` yet.
        let mut pending: Vec<i32> = self.scans.keys().copied().collect();
        let mut heads = BinaryHeap::new();
        let mut retry = RetryState::new(Some(RETRY_TIMEOUT));
        while (args.count == 0 || matched < args.count)
            && (deadline.is_none() || printed_bytes < TIMED_PAGE_BYTES_MAX)
        {
            pending.retain(|partition| {
                let Some(scan) = self.scans.get_mut(partition) else { return false };
                if let Some(next) = scan.peek() {
                    // The heap returns the greatest key. Bitwise negation reverses the order without overflow.
                    let key = (next.timestamp, *partition);
                    heads.push((if args.newest_first { key } else { (!key.0, !key.1) }, *partition));
                }
                scan.fetch_offset().is_some()
            });
            if !pending.is_empty() {
                let scanned = total - self.remaining_offsets();
                // Every page must make progress, however short its time limit is.
                if scanned > 0 && deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                    break;
                }
                progress::set_status(format!("searched {scanned} of {total} records, found {matched}"));
                self.fetch_or_back_off(&pending, &mut retry)?;
                continue;
            }
            let Some((_, partition)) = heads.pop() else { break };
            pending.push(partition);
            if let Some(text) =
                self.scans.get_mut(&partition).and_then(Scan::pop).and_then(|next| next.output)
            {
                printed_bytes += emit(&text)?;
                matched += 1;
            }
        }
        Ok(matched)
    }

    fn fetch_or_back_off(&mut self, partitions: &[i32], retry: &mut RetryState) -> Result<(), CliError> {
        match self.fetch(partitions) {
            Ok(()) => retry.reset(),
            Err(error) if error.is_transient() => {
                retry.back_off(error)?;
                self.cluster.reconnect()?;
                self.topic = self.cluster.topic(&self.renderer.args.topic, IfMissing::Fail)?;
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Fetches once for each of the partitions.
    fn fetch(&mut self, partitions: &[i32]) -> Result<(), CliError> {
        let name = &self.renderer.args.topic;
        // Only a `read_committed` fetch reports aborted transactions, but it ends at the last stable offset.
        let mut requests = BTreeMap::<(i32, bool), Vec<_>>::new();
        for &partition in partitions {
            let Some(offset) = self.scans.get_mut(&partition).and_then(Scan::fetch_offset) else { continue };
            let leader = fetch::leader_of(&self.topic, partition);
            let code = if leader < 0 { ErrorCode::LeaderNotAvailable.code() } else { 0 };
            CliError::check(|| format!("cannot search partition {partition} of {name}"), code, None)?;
            let is_stable = self.stable_offsets.get(&partition).is_some_and(|stable| offset < *stable);
            requests.entry((leader, is_stable)).or_default().push((partition, offset));
        }
        let mut has_progressed = false;
        for ((leader, read_committed), positions) in requests {
            let (wait, partition_bytes) = (Duration::ZERO, self.partition_bytes);
            let request = Fetch { topic: name, positions, wait, partition_bytes, read_committed };
            for data in request.send(&mut self.cluster, leader)? {
                has_progressed |= self.handle_partition(data, read_committed)?;
            }
        }
        // A new leader can briefly report a lower high watermark.
        let code = if has_progressed { 0 } else { ErrorCode::OffsetNotAvailable.code() };
        CliError::check(|| format!("cannot search {name}"), code, None)
    }

    /// Passes a fetch result to its scan, and returns whether the scan has advanced.
    fn handle_partition(&mut self, data: PartitionData, read_committed: bool) -> Result<bool, CliError> {
        let (partition, name) = (data.partition_index, &self.renderer.args.topic);
        let Some(scan) = self.scans.get_mut(&partition) else { return Ok(false) };
        if data.error_code == ErrorCode::OffsetOutOfRange.code() {
            let mut bound = |position: Position| {
                position.resolve(&mut self.cluster, &self.topic, &[partition]).map(|found| found[&partition])
            };
            let before = scan.remaining();
            scan.restrict(&(bound(Position::Beginning)?..bound(Position::End)?));
            return Ok(scan.remaining() != before);
        }
        let is_unreadable = data.error_code == ErrorCode::KafkaStorageError.code();
        let hint = scan.fetch_offset().filter(|_| is_unreadable).map(|offset| {
            format!(
                "offset {offset} cannot be read; for details, run `corelane consume {name} --partition \
                 {partition} --from {offset} --exit`"
            )
        });
        let context = || format!("cannot search partition {partition} of {name}");
        CliError::check(context, data.error_code, hint.as_deref())?;
        let mut has_progressed = false;
        for batch in fetch::batches(data) {
            if !scan.is_filling() {
                break;
            }
            let batch = batch?;
            has_progressed |= scan.fetch_offset().is_some_and(|offset| offset < batch.next_offset());
            let is_pending = batch.is_transactional() && !read_committed;
            let transaction = batch.is_aborted.then_some("aborted").or(is_pending.then_some("pending"));
            for record in batch.records()? {
                let record = record?;
                if scan.needs(record.offset) {
                    let output = self.renderer.render(partition, &record, transaction)?;
                    scan.push(Entry { offset: record.offset, timestamp: record.timestamp, output });
                }
            }
            scan.advance_to(batch.next_offset());
        }
        scan.end_of_response();
        Ok(has_progressed)
    }

    fn remaining_ranges(&self) -> impl Iterator<Item = (i32, Range<i64>)> {
        let ranges = self.scans.iter().map(|(partition, scan)| (*partition, scan.remaining()));
        ranges.filter(|(_, range)| !range.is_empty())
    }

    fn remaining_offsets(&self) -> i64 {
        self.remaining_ranges().fold(0, |sum, (_, range)| sum.saturating_add(range.end - range.start))
    }

    fn cursor(&self) -> Option<String> {
        format_cursor(self.remaining_ranges())
    }
}
