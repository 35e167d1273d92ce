//! `corelane search`: finds records in all partitions of a topic and prints them merged by timestamp.
//!
//! The leaders search by key, message ID or record ID, and for hidden records (`lookup`). Every other search is a
//! *scan*, which runs in the client on ordinary fetches, and so works with Kafka too. Records of one partition stay in
//! offset order, even if their timestamps do not. A search that stops early prints a *cursor*, which lists the offsets
//! that remain in each partition, so that the next page neither skips nor repeats a record.

mod bounds;
mod filter;
pub mod found;
mod lookup;
pub mod pager;
mod printing;
mod scan;

use std::cell::RefCell;
use std::collections::{BTreeMap, BinaryHeap};
use std::time::{Duration, Instant};

use broker_client::cluster::{Cluster, IfMissing};
use broker_client::error::CliError;
use broker_client::fetch::{self, Fetch, PARTITION_BYTES};
use broker_client::position::Position;
use broker_client::record_filter::NameCheck;
use broker_client::record_id::RecordId;
use broker_client::retry::RetryState;
use broker_client::{offsets, output, progress, schemas};
use broker_command_line::CommandLine;
use wire::kafka::ErrorCode;
use wire::kafka::fetch::PartitionData;
use wire::kafka::metadata::MetadataResponseTopic;
use wire::kafka::record::Record;

pub(crate) use self::bounds::Bounds;
use self::bounds::count_offsets;
pub use self::bounds::{Ranges, format_cursor, parse_cursor};
use self::filter::Filter;
use self::found::FoundRecord;
use self::lookup::Lookup;
pub(crate) use self::printing::note_unsearched;
pub use self::printing::run;
use self::scan::{Entry, Order, Scan};
use crate::args::SearchArgs;

/// The memory for buffered records, which is divided among the partitions.
const BUFFER_BYTES: usize = 16 << 20;
/// The smallest fetch size per partition, in bytes. Topics with many partitions use small fetches, because
/// only a few records of each partition fit into its buffer.
const PARTITION_BYTES_MIN: i32 = 16 << 10;
/// A search with a time limit also stops after printing this many bytes, to keep console pages small.
const TIMED_PAGE_BYTES_MAX: usize = 4 << 20;
/// How long a partition may be unreadable, for example during a leader election, before the search fails.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of recent records in which [`check_broker_filter`] looks for headers.
const SAMPLE_RECORDS: u64 = 100;
const SAMPLE_TIME_MS: u32 = 1_000;

/// Converts a matching record into its output. The arguments are the partition, the record, and the state of its
/// transaction unless that is known to be committed.
pub(crate) type Render<'a> = dyn Fn(i32, &Record, Option<&str>) -> Result<Vec<u8>, CliError> + 'a;
/// Like [`Render`]. The second argument is the same record, decoded with the schema registry unless the output is JSON.
pub(crate) type RenderFound<'a> = dyn Fn(&FoundRecord, &Record) -> Result<Vec<u8>, CliError> + 'a;
/// Receives the output for a record, and returns the number of bytes that it has added to the page.
pub(crate) type Emit<'a> = dyn FnMut(&[u8]) -> Result<usize, CliError> + 'a;

/// The outcome of a search.
pub struct Summary {
    method: Method,
    matched: u64,
    /// The number of offsets in the searched ranges.
    total: i64,
    remaining: i64,
    /// The number of later offsets that a search by time has left out. Only the first page has it.
    unsearched: i64,
    /// The cursor for the next page, unless the search is complete.
    pub cursor: Option<String>,
    /// A message for each name in `--filter` that no record has.
    warnings: Vec<String>,
}

/// How a search has found its records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Method {
    Id,
    KeyIndex,
    BrokerScan,
    /// A scan of the offsets that the time index has selected.
    TimeIndex,
    Scan,
}

impl Summary {
    /// Returns the summary for a record that was read by its ID.
    pub fn of_named_record() -> Self {
        Self {
            method: Method::Id,
            matched: 1,
            total: 1,
            remaining: 0,
            unsearched: 0,
            cursor: None,
            warnings: Vec::new(),
        }
    }
}

/// Searches for one page of records, by the best method for the options. `args.topic` must be set.
pub fn select(args: &SearchArgs, render: &RenderFound<'_>, emit: &mut Emit<'_>) -> Result<Summary, CliError> {
    if let Some(lookup) = Lookup::connect(args)? {
        return lookup.find(render, emit);
    }
    let render = |partition, record: &Record, transaction: Option<&str>| {
        render(&FoundRecord::fetched(&args.topic, partition, record, transaction), record)
    };
    find(args, &render, emit)
}

/// Scans for one page of records. Each match is rendered when it is fetched, and emitted when it is next in order.
pub fn find(args: &SearchArgs, render: &Render<'_>, emit: &mut Emit<'_>) -> Result<Summary, CliError> {
    let (deadline, filter) = (args.deadline(), Filter::new(args)?);
    let mut cluster = Cluster::connect_default()?;
    let topic = open_topic(&mut cluster, &args.topic)?;
    let stable_offsets = offsets::last_stable_offsets(&mut cluster, &topic)?;
    let bounds = Bounds::resolve(args, &mut cluster, &topic)?;
    let order = if args.is_newest_first() { Order::NewestFirst } else { Order::OldestFirst };
    let buffer_bytes = BUFFER_BYTES / bounds.ranges.len().max(1);
    let scans = bounds.ranges.clone().into_iter().map(|(partition, mut range)| {
        if args.committed {
            range.end = range.end.min(stable_offsets.get(&partition).copied().unwrap_or(0));
        }
        (partition, Scan::new(order, range, buffer_bytes))
    });
    let scans = scans.collect();
    let renderer = Renderer { args, render, bounds: &bounds, filter };
    let partition_bytes = (buffer_bytes as i32).clamp(PARTITION_BYTES_MIN, PARTITION_BYTES);
    let mut search = Search { cluster, topic, renderer, stable_offsets, scans, partition_bytes };
    let total = search.remaining_offsets();
    let matched = search.merge(deadline, emit)?;
    Ok(Summary {
        method: if bounds.has_times() { Method::TimeIndex } else { Method::Scan },
        matched,
        total,
        remaining: search.remaining_offsets(),
        unsearched: bounds.unsearched,
        cursor: bounds.cursor(&search.remaining_ranges()),
        warnings: search.renderer.filter.warnings(),
    })
}

/// Warns if a filter that the broker evaluates names a header that the latest records of `topic` do not have. The check
/// is skipped if the filter is invalid, or if the user cannot read the topic.
pub fn check_broker_filter(topic: &str, filter: &str) {
    let parsed = broker_filter::Filter::parse(filter).ok();
    let Some(filter) = parsed.filter(|filter| !filter.names().is_empty()) else { return };
    let args = SearchArgs {
        topic: topic.to_owned(),
        from: format!("-{SAMPLE_RECORDS}"),
        until: "end".to_owned(),
        count: SAMPLE_RECORDS,
        time_limit_ms: Some(SAMPLE_TIME_MS),
        ..SearchArgs::default()
    };
    let names = RefCell::new(NameCheck::for_broker(&filter));
    let render = |_: i32, record: &Record, _: Option<&str>| {
        names.borrow_mut().observe(record, None);
        Ok(Vec::new())
    };
    if find(&args, &render, &mut |_| Ok(0)).is_ok() {
        names.borrow_mut().warn();
    }
}

/// Returns the metadata of a topic. If no topic has a similar name, the error names the command that was probably meant.
fn open_topic(cluster: &mut Cluster, name: &str) -> Result<MetadataResponseTopic, CliError> {
    cluster.topic(name, IfMissing::Fail).map_err(|mut error| {
        if error.has_code(&[ErrorCode::UnknownTopicOrPartition])
            && let CliError::Rejected { message: Some(message), .. } = &mut error
            && !message.ends_with('?')
        {
            message.push_str(if name.parse::<RecordId>().is_ok() {
                "; to name a record, use --id"
            } else {
                "; to look for a resource by its name, use `corelane find`"
            });
        }
        error
    })
}

/// Filters and formats records.
struct Renderer<'a> {
    args: &'a SearchArgs,
    render: &'a Render<'a>,
    bounds: &'a Bounds,
    filter: Filter<'a>,
}

impl Renderer<'_> {
    /// Returns the text to print for a record, or `None` if it does not match. `transaction` is the state of
    /// the record's transaction, unless that is known to be committed.
    fn render(
        &mut self,
        partition: i32,
        record: &Record,
        transaction: Option<&str>,
    ) -> Result<Option<Vec<u8>>, CliError> {
        if (self.args.committed && transaction.is_some()) || !self.bounds.includes_time(record.timestamp) {
            return Ok(None);
        }
        let shown = schemas::decoded(&self.args.topic, partition, record)?;
        // The JSON form needs the stored bytes, and decodes them itself.
        let rendered = if output::is_json() { record } else { &shown };
        self.filter
            .matches(record, &shown)
            .then(|| (self.render)(partition, rendered, transaction))
            .transpose()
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
                    heads.push((if args.is_newest_first() { key } else { (!key.0, !key.1) }, *partition));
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
            for data in request.inspect(&mut self.cluster, leader)? {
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
                "offset {offset} cannot be read; for details, run `{}`",
                CommandLine::new("corelane consume")
                    .name(name)
                    .option("--partition", partition)
                    .option("--from", offset)
                    .flags("--exit")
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

    fn remaining_ranges(&self) -> Ranges {
        self.scans.iter().map(|(partition, scan)| (*partition, scan.remaining())).collect()
    }

    fn remaining_offsets(&self) -> i64 {
        count_offsets(&self.remaining_ranges())
    }
}
