//! `corelane redrive`: copies dead letters back to their origin, or any records to another topic.
//!
//! Each step is one transaction, which writes up to [`TRANSACTION_RECORDS_MAX`] copies and commits the position
//! in the source. The transactional ID and the consumer group are both named after the source topic. A new run
//! therefore fences the previous one, aborts what that left unfinished, and continues at its position.
//!
//! # JSON output
//!
//! The command prints one object when it ends, also after an error:
//!
//! - `from`, `to` (or null), `dry_run`, and `position_group`, the name of the consumer group.
//! - `redriven` and `failed`: the numbers of records that this run wrote and could not redrive.
//! - `unmatched`: the number of records that do not match `--filter`, and remain for other runs.
//! - `remaining`: the number of offsets that are left. A dry run reads as far as a real one would, so the size
//!   of the job is `redriven + failed + unmatched + remaining`.
//! - `targets`: `topic` and `records` for each target topic.
//! - `failures`: `partition`, `offset` and `reason` for the first 100 failed records.
//! - `cursor`: null if nothing is left, and otherwise the end offsets.
//!
//! The console works in slices: it runs `redrive --from DLQ --time-limit-ms 2000`, and repeats that with
//! `--cursor` until the cursor is null. It redrives one dead letter with `--record PARTITION/OFFSET`, which
//! fails if that has been redriven before.
//!
//! With `--dead`, the object has `group`, `dry_run`, `revived`, and `partitions` with `topic`, `partition` and
//! `revived`.

pub mod checkpoint;
mod copies;
mod plan;
mod revive;

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::ops::Range;
use std::time::{Duration, Instant};

use broker_client::error::CliError;
use broker_client::offsets::{EARLIEST, offsets};
use broker_client::output::{self, note, pluralize};
use broker_client::partition_reader::{PartitionReader, is_out_of_range};
use broker_client::record_filter::NameCheck;
use broker_client::retry::RETRY_TIMEOUT;
use broker_client::router::Router;
use broker_client::transaction::{self, Producer};
use broker_client::{interrupt, progress, record_filter, suggestion};
use broker_command_line::CommandLine;
use broker_filter::Filter;
use serde_json::{Value, json};
use wire::kafka::ErrorCode;
use wire::kafka::record::Record;

use self::copies::Copies;
use self::plan::{Plan, Selection};
use crate::args::RedriveArgs;

/// The maximum number of source records in one transaction.
const TRANSACTION_RECORDS_MAX: u64 = 1_000;
/// How long a killed redrive can hold up `read_committed` consumers, unless it is restarted.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a transaction collects records, which is slow if they must be read from scattered origins.
const COLLECT_TIME_MAX: Duration = Duration::from_secs(1);
/// The number of transactions per second over which `--rate` is spread.
const TRANSACTIONS_PER_SECOND: u64 = 10;
/// The maximum number of failures in the JSON output.
const LISTED_FAILURES_MAX: usize = 100;
/// How often progress is reported if standard error is not a terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Runs `corelane redrive`.
pub fn run(args: &RedriveArgs) -> Result<(), CliError> {
    let Some(source) = args.from.as_deref() else {
        return revive::run(args.group.as_deref().unwrap_or_default(), args.record.as_deref(), args.dry_run);
    };
    let group = checkpoint::group_for(source);
    let on_position = [CommandLine::new("corelane user grant USER read,write")
        .option("--group", &group)
        .option("--transactional-id", &group)];
    let target = args.to.as_deref().unwrap_or("TARGET");
    let on_topics = [
        CommandLine::new("corelane user grant USER read").option("--topic", source),
        CommandLine::new("corelane user grant USER write").option("--topic", target),
    ];
    run_from(args, source).map_err(|error| {
        error
            .with_grant(ErrorCode::TransactionalIdAuthorizationFailed, &on_position)
            .with_grant(ErrorCode::GroupAuthorizationFailed, &on_position)
            .with_grant(ErrorCode::TopicAuthorizationFailed, &on_topics)
    })
}

fn run_from(args: &RedriveArgs, source: &str) -> Result<(), CliError> {
    let started = Instant::now();
    if args.to.as_deref() == Some(source) {
        return Err(CliError::Usage("--from and --to must be different topics".to_owned()));
    }
    let filter = args.filter.as_deref().map(record_filter::parse).transpose()?;
    interrupt::install()?;
    progress::start();
    let mut router = Router::connect(RETRY_TIMEOUT)?;
    if router.retry(|router| router.find_topic(source))?.is_none() {
        let nearest = suggestion::for_topic(router.cluster.bootstrap(), source);
        let advice =
            suggestion::or_advice(nearest, "see `corelane topic list`, or name a queue with --queue");
        return Err(CliError::NotFound(format!("topic {source} does not exist{advice}")));
    }
    if let Some(target) = &args.to {
        let mut partitions = |name: &str| router.retry(|router| Ok(router.topic(name)?.partitions.len()));
        if partitions(target)? < partitions(source)? && (args.keep_partitions || args.trimmed) {
            return Err(CliError::Failed(format!(
                "{target} has fewer partitions than {source}; add them first"
            )));
        }
    }
    let selection = Selection::resolve(&mut router, args, source)?;
    let group = checkpoint::group_for(source);
    let producer =
        (!args.dry_run).then(|| Producer::init(&mut router, &group, TRANSACTION_TIMEOUT)).transpose()?;
    let plan = Plan::new(&mut router, source, &selection, filter.as_ref(), producer.is_some())?;
    // The earlier run may have had another target, in which case the user may expect all records in this one.
    if plan.is_resumed && args.to.is_some() && args.cursor.is_none() && args.record.is_none() {
        note(&format!(
            "continuing an earlier redrive from {source}; to start over, run `{}`",
            CommandLine::new("corelane group delete").name(&group)
        ));
    }
    let mut redrive = Redrive {
        args,
        source,
        names: filter.as_ref().map(NameCheck::new).unwrap_or_default(),
        filter,
        router,
        producer,
        plan,
        copies: Copies::new(args, source),
        deadline: args.time_limit_ms.map(|limit| started + Duration::from_millis(limit.into())),
        has_committed: false,
        targets: BTreeMap::new(),
        unmatched: 0,
        first_unmatched: BTreeMap::new(),
        failed: 0,
        failures: Vec::new(),
    };
    let outcome = redrive.copy_all();
    if outcome.is_ok() && redrive.producer.is_some() {
        // The markers of the last transaction are written after its commit. Waiting for them lets the next command
        // see the new checkpoint. The redrive has succeeded even if this fails.
        let _ = checkpoint::fetch(&mut redrive.router, source, true);
    }
    progress::stop();
    redrive.names.warn();
    redrive.print_report(outcome.is_ok())?;
    outcome
}

struct Redrive<'a> {
    args: &'a RedriveArgs,
    source: &'a str,
    filter: Option<Filter>,
    names: NameCheck,
    router: Router,
    /// `None` in a dry run.
    producer: Option<Producer>,
    plan: Plan,
    copies: Copies<'a>,
    deadline: Option<Instant>,
    has_committed: bool,
    /// The number of committed copies in each target topic.
    targets: BTreeMap<String, u64>,
    unmatched: u64,
    /// The offset of the first record in each partition that this run leaves for others.
    first_unmatched: BTreeMap<i32, i64>,
    failed: u64,
    failures: Vec<Value>,
}

impl Redrive<'_> {
    /// Copies one partition after the other, until none is left or a limit is reached.
    fn copy_all(&mut self) -> Result<(), CliError> {
        let (mut reader, mut last_note) = (PartitionReader::new(self.source, -1, true), Instant::now());
        while let Some((&partition, range)) = self.plan.ranges.first_key_value() {
            let (mut range, started, before) = (range.clone(), Instant::now(), self.redriven());
            if reader.partition != partition {
                reader = PartitionReader::new(self.source, partition, true);
            }
            let first = range.start;
            let obstacle = self.collect(&mut reader, &mut range)?;
            self.commit(Some((partition, first..range.start)))?;
            if let Some(error) = obstacle {
                return Err(error);
            }
            let status = format!("{}; {} left", self.summary(), self.plan.remaining());
            if !std::io::stderr().is_terminal() && last_note.elapsed() >= PROGRESS_INTERVAL {
                note(&status);
                last_note = Instant::now();
            }
            progress::set_status(status);
            if self.plan.ranges.is_empty() || self.args.max == Some(self.redriven()) {
                break;
            }
            if let Some(rate) = self.args.rate.filter(|_| !self.args.dry_run) {
                let due = Duration::from_secs(self.redriven() - before) / rate;
                std::thread::sleep(due.saturating_sub(started.elapsed()));
            }
            interrupt::check()?;
            if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                break;
            }
        }
        if self.has_committed { Ok(()) } else { self.commit(None) }
    }

    /// Collects the copies for one transaction, and moves the start of `range` past their sources. Returns an
    /// error to report after the commit if a record cannot be redriven and may not be skipped.
    fn collect(
        &mut self,
        reader: &mut PartitionReader,
        range: &mut Range<i64>,
    ) -> Result<Option<CliError>, CliError> {
        let (partition, started) = (reader.partition, Instant::now());
        let for_rate = self.args.rate.map(|rate| u64::from(rate).div_ceil(TRANSACTIONS_PER_SECOND));
        let for_max = self.args.max.map(|max| max - self.redriven());
        let mut room = for_rate.into_iter().chain(for_max).fold(TRANSACTION_RECORDS_MAX, u64::min);
        let mut is_first = true;
        while let Some(record) = self.next_record(reader, range)? {
            let offset = record.offset;
            range.start = offset;
            if room == 0 || (!std::mem::take(&mut is_first) && started.elapsed() >= COLLECT_TIME_MAX) {
                return Ok(None);
            }
            if self.selects(partition, &record)? {
                match self.copies.route(&mut self.router, partition, record)? {
                    Ok(routed) => {
                        if !self.copies.push(&mut self.router, routed) {
                            return Ok(None);
                        }
                    }
                    Err(reason) => {
                        if let Some(error) = self.report_failure(partition, offset, &reason.to_string()) {
                            return Ok(Some(error));
                        }
                    }
                }
                room -= 1;
            }
            range.start = offset + 1;
            if range.is_empty() {
                break;
            }
        }
        range.start = range.end;
        Ok(None)
    }

    /// Returns whether a record matches the filter, and no earlier run has redriven it.
    fn selects(&mut self, partition: i32, record: &Record) -> Result<bool, CliError> {
        let (router, origins) = (&mut self.router, &mut self.copies.origins);
        if self.plan.checkpoints[&partition].is_done(router, origins, record)? {
            let error = || plan::already_done(self.source, partition, record.offset);
            return if self.args.record.is_some() { Err(error()) } else { Ok(false) };
        }
        let Some(filter) = &self.filter else { return Ok(true) };
        // Values are not decoded with a schema registry: every later run must find the same matches for the filter.
        let original = origins.contents(router, record)?;
        self.names.observe(record, original.as_ref());
        let is_match = record_filter::matches(filter, record, original.as_ref());
        if !is_match {
            self.unmatched += 1;
            self.first_unmatched.entry(partition).or_insert(record.offset);
        }
        Ok(is_match)
    }

    /// Returns the first record in `range`. If retention has deleted the start of the range, moves it.
    fn next_record(
        &mut self,
        reader: &mut PartitionReader,
        range: &mut Range<i64>,
    ) -> Result<Option<Record>, CliError> {
        loop {
            let error = match reader.first_in(&mut self.router, range.start, range.end) {
                Err(error) if is_out_of_range(&error) => error,
                found => return found,
            };
            let starts = self.router.retry(|router| {
                let topic = router.topic(self.source)?;
                offsets(&mut router.cluster, &topic, EARLIEST)
            })?;
            let start =
                starts.iter().find(|(index, start)| *index == reader.partition && *start > range.start);
            let start = start.ok_or(error)?.1.min(range.end);
            plan::note_deleted(self.source, reader.partition, range.start..start);
            range.start = start;
        }
    }

    /// Records that a record cannot be redriven. Returns an error unless the redrive may continue.
    fn report_failure(&mut self, partition: i32, offset: i64, reason: &str) -> Option<CliError> {
        self.failed += 1;
        if self.failures.len() < LISTED_FAILURES_MAX {
            self.failures.push(json!({ "partition": partition, "offset": offset, "reason": reason }));
        }
        let message = format!("cannot redrive record {partition}/{offset} of {}: {reason}", self.source);
        if self.args.skip_failed || self.args.dry_run {
            note(&message);
            return None;
        }
        Some(CliError::Failed(format!("{message}; to continue without it, add --skip-failed")))
    }

    /// Commits the collected copies, together with the progress over some offsets of one source partition.
    fn commit(&mut self, done: Option<(i32, Range<i64>)>) -> Result<(), CliError> {
        if let Some((partition, offsets)) = &done {
            let checkpoint = self.plan.checkpoints.entry(*partition).or_default();
            match (&self.args.record, &self.filter) {
                (Some(_), _) => offsets.clone().for_each(|offset| checkpoint.insert(offset)),
                (None, Some(filter)) => {
                    checkpoint.advance_matching_to(filter, offsets.end);
                    // The lag of the group must not include a leading run of finished records.
                    if checkpoint.offset >= offsets.start {
                        let left = self.first_unmatched.get(partition);
                        checkpoint.advance_to(left.map_or(offsets.end, |left| offsets.end.min(*left)));
                    }
                }
                (None, None) => checkpoint.advance_to(offsets.end),
            }
        }
        let batches = self.copies.take();
        let counts: Vec<_> = batches
            .iter()
            .map(|((topic, _), batch)| (topic.to_string(), batch.record_count() as u64))
            .collect();
        if let Some(producer) = &mut self.producer {
            // The first transaction commits all partitions, which keeps their offsets from expiring on Kafka.
            let is_due =
                |index: i32| !self.has_committed || done.as_ref().is_some_and(|done| done.0 == index);
            let checkpoints = self.plan.checkpoints.iter().map(|(index, checkpoint)| (*index, checkpoint));
            let checkpoints: Vec<_> = checkpoints.filter(|(index, _)| is_due(*index)).collect();
            let offsets = checkpoint::commit_request(self.source, &checkpoints);
            producer
                .commit(&mut self.router, batches, offsets)
                .map_err(|error| explain(self.source, error))?;
        }
        self.has_committed = true;
        for (topic, count) in counts {
            *self.targets.entry(topic).or_default() += count;
        }
        if let Some((partition, offsets)) = done {
            self.plan.ranges.entry(partition).and_modify(|range| range.start = offsets.end);
            self.plan.ranges.retain(|_, range| !range.is_empty());
        }
        Ok(())
    }

    fn redriven(&self) -> u64 {
        self.targets.values().sum()
    }

    fn summary(&self) -> String {
        let verb = if self.args.dry_run { "would redrive" } else { "redrove" };
        format!("{verb} {}", pluralize(self.redriven() as usize, "record"))
    }

    fn print_report(&self, has_succeeded: bool) -> Result<(), CliError> {
        let targets =
            self.targets.iter().map(|(topic, records)| json!({ "topic": topic, "records": records }));
        let report = json!({
            "from": self.source,
            "to": self.args.to,
            "dry_run": self.args.dry_run,
            "position_group": checkpoint::group_for(self.source),
            "redriven": self.redriven(),
            "failed": self.failed,
            "unmatched": self.unmatched,
            "remaining": self.plan.remaining(),
            "targets": targets.collect::<Value>(),
            "failures": self.failures,
            "cursor": self.plan.cursor(),
        });
        output::print(&report, |_| {
            let mut clauses = vec![format!("{} from {}", self.summary(), self.source)];
            if !self.targets.is_empty() {
                let names: Vec<_> = self.targets.keys().map(String::as_str).collect();
                clauses[0] = format!("{} to {}", clauses[0], names.join(", "));
            }
            if self.failed > 0 {
                clauses.push(format!("{} cannot be redriven", self.failed));
            }
            if self.unmatched > 0 {
                clauses.push(format!("{} did not match the filter", self.unmatched));
            }
            match self.plan.remaining() {
                0 => {}
                left if has_succeeded && !self.args.dry_run => {
                    clauses.push(format!("{left} left; repeat the command to continue"));
                }
                left => clauses.push(format!("{left} left")),
            }
            clauses.join("; ") + "\n"
        })
    }
}

/// Adds the remedy to an error of a transaction.
fn explain(source: &str, error: CliError) -> CliError {
    if transaction::is_fenced(&error) {
        CliError::Failed(format!(
            "this redrive was fenced: another one from {source} has started, or its transaction timed out; \
             if no other is running, repeat the command to continue"
        ))
    } else if error.has_code(&[ErrorCode::OffsetMetadataTooLarge]) {
        CliError::Failed(format!(
            "{error}: the position cannot list more single records and filters; redrive the rest without \
             --record and --filter, or raise offset.metadata.max.bytes"
        ))
    } else {
        error
    }
}
