//! `corelane consume`: prints the records of topics.
//!
//! The command tracks the next offset to print for each partition, and resumes from there after a broker
//! outage.

mod corruption;
mod group_member;
mod share_member;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{BufWriter, Write};
use std::rc::Rc;
use std::time::{Duration, Instant};

use broker_client::cluster::{Cluster, IfMissing};
use broker_client::error::CliError;
use broker_client::fetch::{self, Fetch, PARTITION_BYTES};
use broker_client::output::{self, note};
use broker_client::position::{Position, now_ms, partitions};
use broker_client::record_filter::NameCheck;
use broker_client::retry::{RETRY_TIMEOUT, RetryState};
use broker_client::{interrupt, json_record, record_filter, schemas};
use broker_command_line::CommandLine;
use broker_filter::Filter;
use wire::kafka::ErrorCode;
use wire::kafka::fetch::PartitionData;
use wire::kafka::metadata::MetadataResponseTopic;

use crate::args::{ConsumeArgs, SearchArgs};
use crate::format::Format;
use crate::search::Bounds;

/// How long one round of fetches waits for new records, in total.
pub(crate) const FETCH_WAIT: Duration = Duration::from_millis(500);
/// How long `--exit` retries unreadable records that no other replica can supply.
const ONLY_REPLICA_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the initial lookup of offsets is retried, which is enough for a leader election.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the command reads before it reports the names in `--filter` that no record has had.
const NAME_CHECK_TIME: Duration = Duration::from_secs(2);
/// The size of the writes to standard output, which is that of a pipe.
const OUTPUT_BUFFER_BYTES: usize = 64 << 10;

/// Runs `corelane consume`.
pub fn run(args: &ConsumeArgs) -> Result<(), CliError> {
    let format = Format::parse(&args.format, &args.null)?;
    let (from, exit) = match args.from.strip_suffix(":end") {
        Some("" | "@") => (Position::Beginning, true),
        Some(from) => (Position::parse(from)?, true),
        None => (Position::parse(&args.from)?, args.exit),
    };
    let until = args.until.as_deref().map(Position::parse).transpose()?;
    if matches!(until, Some(Position::Time(ms)) if ms > now_ms()) {
        note("--until is in the future, so the range may get more records after this command has ended");
    }
    let exit = exit || until.is_some();
    if args.group.is_some() && args.topics.len() > 1 {
        return Err(CliError::Usage("--group takes only one topic; run one command per topic".to_owned()));
    }
    let filter = parse_filter(args)?;
    for name in args.topics.iter().filter(|name| broker_client::fetch::is_parking_topic(name)) {
        note(&format!("consumers do not get the parked half messages in {name}; see `corelane half parked`"));
    }
    interrupt::install()?;
    if let Some(group) = &args.share_group {
        return share_member::run(args, group, format);
    }
    // With `--exit`, the command must terminate, so it does not wait forever for a broker that is down.
    let retry_limit = exit.then_some(RETRY_TIMEOUT);
    let remaining = Rc::new(Cell::new(args.count.filter(|count| *count > 0)));
    let mut fetchers = Vec::new();
    for name in &args.topics {
        let mut cluster = Cluster::connect_default()?;
        let topic = cluster.topic(name, IfMissing::Fail)?;
        let (format, remaining, key) = (format.clone(), Rc::clone(&remaining), args.key.clone());
        let (filter, names) = (filter.clone(), filter.as_ref().map(NameCheck::new).unwrap_or_default());
        let mut fetcher = Fetcher {
            cluster,
            topic,
            positions: BTreeMap::new(),
            printer: Printer { format, topic: name.clone(), remaining, key, filter, names, bounds: None },
            retry_limit,
            only_committed: args.committed || args.isolation_level.as_deref() == Some("read_committed"),
            failing: BTreeMap::new(),
        };
        if let Some(group) = &args.group {
            return group_member::run(fetcher, group, from, exit);
        }
        let partitions = partitions(&fetcher.topic, args.partition)?;
        let ends = match &args.until {
            Some(until) => Some(fetcher.seek_range(args, until)?),
            None => fetcher.seek(from, exit, &partitions)?,
        };
        fetchers.push((fetcher, ends, RetryState::new(retry_limit)));
    }
    let started = Instant::now();
    loop {
        fetchers.retain_mut(|(fetcher, ends, _)| {
            let is_done =
                fetcher.printer.is_done() || ends.as_ref().is_some_and(|ends| fetcher.reached(ends));
            if is_done || started.elapsed() >= NAME_CHECK_TIME {
                fetcher.printer.names.warn();
            }
            !is_done
        });
        let Some(wait) = FETCH_WAIT.checked_div(fetchers.len() as u32) else { return Ok(()) };
        for (fetcher, ends, retry) in &mut fetchers {
            interrupt::check()?;
            if let Some(ends) = ends {
                // Drop finished partitions, whose leaders would hold the fetch for the full wait time and
                // delay the others.
                fetcher.positions.retain(|index, position| {
                    ends.binary_search_by_key(index, |end| end.0).is_ok_and(|found| *position < ends[found].1)
                });
            }
            match fetcher.poll(wait) {
                Ok(()) => retry.reset(),
                Err(error) if error.is_transient() => {
                    retry.back_off(error)?;
                    fetcher.reconnect()?;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// Parses `--filter`. A member of a group cannot have one, because the group would lose the other records.
fn parse_filter(args: &ConsumeArgs) -> Result<Option<Filter>, CliError> {
    let Some(text) = &args.filter else { return Ok(None) };
    let conflict = match (&args.group, &args.share_group) {
        (None, None) => return record_filter::parse(text).map(Some),
        (Some(_), _) => "--group, which would skip the other records; let the group read a view".to_owned(),
        (_, Some(group)) => {
            format!(
                "--share-group; filter the whole group with `{}`",
                CommandLine::new("corelane queue create").name(group).flags("--filter EXPRESSION")
            )
        }
    };
    Err(CliError::Usage(format!("--filter cannot be used with {conflict}")))
}

/// Prints records until the requested count is reached.
#[derive(Debug)]
pub(crate) struct Printer {
    format: Format,
    topic: String,
    /// Number of records still to print from all topics, or `None` for no limit.
    remaining: Rc<Cell<Option<u64>>>,
    /// If set, only records with this key are printed.
    key: Option<String>,
    /// If set, only records that match are printed.
    filter: Option<Filter>,
    names: NameCheck,
    /// If set, only records within this range are printed.
    bounds: Option<Bounds>,
}

impl Printer {
    /// Returns the name of the topic.
    pub(crate) fn topic(&self) -> &str {
        &self.topic
    }

    /// Returns whether the requested number of records has been printed.
    pub(crate) fn is_done(&self) -> bool {
        self.remaining.get() == Some(0)
    }

    /// Prints a partition's records starting at offset `from`, and returns the next offset to fetch. The output is
    /// flushed by then, so a group may commit that offset.
    fn print(&mut self, from: i64, data: PartitionData) -> Result<i64, CliError> {
        let mut out = BufWriter::with_capacity(OUTPUT_BUFFER_BYTES, std::io::stdout().lock());
        let mut line = Vec::new();
        let (partition, mut next) = (data.partition_index, from);
        for batch in fetch::batches(data) {
            let batch = batch?;
            for record in batch.records()? {
                let record = record?;
                if batch.is_aborted || record.offset < next {
                    continue;
                }
                if self.is_done() {
                    out.flush()?;
                    return Ok(next);
                }
                if self.bounds.as_ref().is_some_and(|bounds| !bounds.includes(partition, &record)) {
                    continue;
                }
                let shown = schemas::decoded(&self.topic, partition, &record)?;
                self.names.observe(&shown, None);
                let is_wanted = self
                    .key
                    .as_ref()
                    .is_none_or(|key| shown.key.as_deref() == Some(key.as_bytes()))
                    && self.filter.as_ref().is_none_or(|filter| record_filter::matches(filter, &shown, None));
                if !is_wanted {
                    continue;
                }
                if output::is_json() {
                    let amqp = json_record::amqp_member(&record);
                    line.clear();
                    json_record::write_line(&mut line, &self.topic, partition, &record, amqp.as_slice());
                    out.write_all(&line)?;
                } else {
                    self.format.print(&mut out, &self.topic, partition, &shown, None)?;
                }
                self.remaining.set(self.remaining.get().map(|remaining| remaining - 1));
                next = record.offset.saturating_add(1);
            }
            if !self.is_done() {
                next = next.max(batch.next_offset());
            }
        }
        out.flush()?;
        Ok(next)
    }
}

/// Fetches and prints records, tracking the position in each partition.
#[derive(Debug)]
pub(crate) struct Fetcher {
    /// The cluster client.
    pub(crate) cluster: Cluster,
    /// The topic's latest metadata.
    pub(crate) topic: MetadataResponseTopic,
    /// The next offset to fetch, for each partition being consumed.
    pub(crate) positions: BTreeMap<i32, i64>,
    /// The output for fetched records.
    pub(crate) printer: Printer,
    /// How long to retry during a broker outage, or `None` to retry forever.
    pub(crate) retry_limit: Option<Duration>,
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
    /// Moves to `from`. With `exit`, returns the current end offset of each partition.
    fn seek(
        &mut self,
        from: Position,
        exit: bool,
        partitions: &[i32],
    ) -> Result<Option<Vec<(i32, i64)>>, CliError> {
        self.positions = self.retry_lookup(|cluster, topic| from.resolve(cluster, topic, partitions))?;
        for warning in from.warnings(&self.positions) {
            note(&warning);
        }
        let ends = exit
            .then(|| self.retry_lookup(|cluster, topic| Position::End.resolve(cluster, topic, partitions)));
        Ok(ends.transpose()?.map(Vec::from_iter))
    }

    /// Restricts the output to the range that a search up to `until` would cover. Returns the offsets at which to stop.
    fn seek_range(&mut self, args: &ConsumeArgs, until: &str) -> Result<Vec<(i32, i64)>, CliError> {
        let range = SearchArgs {
            from: args.from.clone(),
            until: until.to_owned(),
            include_late: true,
            partition: args.partition,
            ..SearchArgs::default()
        };
        let bounds = self.retry_lookup(|cluster, topic| Bounds::resolve(&range, cluster, topic))?;
        self.positions = bounds.ranges.iter().map(|(partition, range)| (*partition, range.start)).collect();
        let ends = bounds.ranges.iter().map(|(partition, range)| (*partition, range.end)).collect();
        self.printer.bounds = Some(bounds);
        Ok(ends)
    }

    /// Returns whether every consumed partition has reached its offset in `ends`.
    pub(crate) fn reached(&self, ends: &[(i32, i64)]) -> bool {
        let end =
            |partition: &i32| ends.iter().find(|(index, _)| index == partition).map_or(0, |(_, end)| *end);
        self.positions.iter().all(|(partition, position)| *position >= end(partition))
    }

    /// Reconnects and refreshes the topic's metadata. An unreachable broker is not an error here, because the
    /// next fetch reports it.
    pub(crate) fn reconnect(&mut self) -> Result<(), CliError> {
        let found =
            self.cluster.reconnect().and_then(|()| self.cluster.topic(&self.printer.topic, IfMissing::Fail));
        match found {
            Ok(topic) => self.topic = topic,
            Err(CliError::Unreachable { .. }) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Looks up offsets, and retries transient errors with new metadata for up to [`LOOKUP_TIMEOUT`].
    fn retry_lookup<T>(
        &mut self,
        lookup: impl Fn(&mut Cluster, &MetadataResponseTopic) -> Result<T, CliError>,
    ) -> Result<T, CliError> {
        let mut retry = RetryState::new(Some(LOOKUP_TIMEOUT));
        loop {
            match lookup(&mut self.cluster, &self.topic) {
                Err(error) if error.is_transient() => retry.back_off(error)?,
                outcome => return outcome.inspect(|_| retry.reset()),
            }
            self.reconnect()?;
        }
    }

    /// Sends one fetch to each leader, waiting up to `wait` in total, and prints the returned records.
    pub(crate) fn poll(&mut self, wait: Duration) -> Result<(), CliError> {
        let mut leaders = BTreeMap::<i32, Vec<_>>::new();
        for (&partition, &offset) in &self.positions {
            leaders.entry(fetch::leader_of(&self.topic, partition)).or_default().push((partition, offset));
        }
        let wait = wait / leaders.len().max(1) as u32;
        for (leader, positions) in leaders {
            let (topic, read_committed) = (&self.printer.topic, self.only_committed);
            let request = Fetch { topic, positions, wait, partition_bytes: PARTITION_BYTES, read_committed };
            for partition in request.send(&mut self.cluster, leader)? {
                self.handle_partition(partition)?;
            }
        }
        Ok(())
    }

    /// Returns whether a fetch succeeds at `offset`, which must be below the partition's end offset.
    pub(crate) fn is_readable(&mut self, index: i32, offset: i64) -> Result<bool, CliError> {
        let request = Fetch {
            topic: &self.printer.topic,
            positions: vec![(index, offset)],
            wait: Duration::ZERO,
            partition_bytes: 1,
            read_committed: self.only_committed,
        };
        let partitions = request.send(&mut self.cluster, fetch::leader_of(&self.topic, index))?;
        Ok(partitions.iter().all(|partition| partition.error_code == 0))
    }

    fn handle_partition(&mut self, data: PartitionData) -> Result<(), CliError> {
        let index = data.partition_index;
        let Some(position) = self.positions.get(&index).copied() else { return Ok(()) };
        match ErrorCode::from_code(data.error_code) {
            Some(ErrorCode::None) => {
                let next = self.printer.print(position, data)?;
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
