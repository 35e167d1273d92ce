//! `corelane function run`: the loop that fetches records, runs the program and commits its output.
//!
//! # Exactly-once output
//!
//! 1. A session starts from *stable* offsets, so it waits until the transaction of a previous owner has ended.
//! 2. Output is held in memory until the program has succeeded.
//! 3. One transaction commits the output and the offset. The offset carries the generation of the group, so the
//!    coordinator rejects a runner that has lost the partition (KIP-447).
//! 4. If the outcome of a transaction is unknown, the runner discards its positions and returns to step 1.
//!
//! The program may see a record several times, so its side effects happen at least once.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use broker_client::error::CliError;
use broker_client::membership::{Membership, Protocol};
use broker_client::output::{note, pluralize};
use broker_client::retry::{RETRY_TIMEOUT, RetryState};
use broker_client::router::Router;
use broker_client::{interrupt, transaction};
use wire::kafka::ErrorCode;
use wire::kafka::fetch::PartitionData;
use wire::kafka::record::Record;
use wire::scram::to_alphanumeric;

use crate::args::RunArgs;
use crate::batch_size::BatchSize;
use crate::group_for;
use crate::limits::{
    PARTITION_TURN_MAX, REQUEST_RETRY_TIMEOUT, RETRY_DELAY_MAX, TARGETS_MAX, TRANSACTION_TIMEOUT,
};
use crate::metrics::Metrics;
use crate::program::{Failure, Outcome, Program};
use crate::session::{Session, is_invalid_output};
use crate::sink::Sink;
use crate::source::Backlog;

/// How long one round of fetches waits for new records, in total.
const FETCH_WAIT: Duration = Duration::from_millis(150);
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Runs a function until it is interrupted, fails, or reaches the end with `--exit`.
pub fn run(args: &RunArgs) -> Result<(), CliError> {
    check_options(args).map_err(CliError::Usage)?;
    interrupt::install_without_blocking()?;
    let metrics = Metrics::default();
    if let Some(address) = &args.metrics_listen {
        metrics.serve(&args.name, address)?;
    }
    let mut router = Router::connect(REQUEST_RETRY_TIMEOUT)?;
    let protocol = Protocol {
        // The group protocol name includes the source topic, so the coordinator rejects a runner with another `--from`.
        name: format!("function:{}", args.from).into(),
        rebalance_timeout: args.timeout + TRANSACTION_TIMEOUT,
        mismatch_hint: "a function with this name is running with a different --from",
    };
    let group = group_for(&args.name);
    let mut membership = router
        .retry(|router| Membership::connect(&mut router.cluster, &group, &args.from, protocol.clone()))?;
    let mut runner = Runner {
        args,
        program: Program::new(args),
        metrics,
        sizes: BTreeMap::new(),
        retry: RetryState::new(args.exit.then_some(RETRY_TIMEOUT)),
    };
    let outcome = runner.run_sessions(&mut router, &mut membership);
    if membership.reopen() {
        // If this fails, the session timeout has the same effect.
        let _ = membership.leave();
    }
    runner.program.close();
    if matches!(outcome, Ok(()) | Err(CliError::Interrupted)) {
        let Metrics { processed, written, dead_letters, .. } = &runner.metrics;
        note(&format!(
            "processed {}; wrote {} and {}",
            pluralize(processed.get() as usize, "record"),
            pluralize(written.get() as usize, "record"),
            pluralize(dead_letters.get() as usize, "dead letter"),
        ));
    }
    outcome
}

struct Runner<'a> {
    args: &'a RunArgs,
    program: Program<'a>,
    metrics: Metrics,
    /// The batch size of each partition.
    sizes: BTreeMap<i32, BatchSize>,
    retry: RetryState,
}

/// The reason why a session has ended without an error.
enum SessionEnd {
    Rejoin,
    Finished,
}

impl Runner<'_> {
    fn run_sessions(&mut self, router: &mut Router, membership: &mut Membership) -> Result<(), CliError> {
        let instance = to_alphanumeric(&reactor::blocking::random_bytes::<12>()?);
        let transactional_id = format!("{}.{instance}", membership.group);
        loop {
            interrupt::check()?;
            let ended = Session::start(self.args, router, membership, &transactional_id)
                .and_then(|mut session| self.run_session(&mut session));
            self.metrics.partitions.set(0);
            match ended {
                Ok(SessionEnd::Finished) => return Ok(()),
                Ok(SessionEnd::Rejoin) => router.forget_topics(),
                Err(error) if is_recoverable(&error) => {
                    self.retry.back_off(error)?;
                    while let Err(error) = router.reconnect() {
                        if !error.is_transient() {
                            return Err(error);
                        }
                        self.retry.back_off(error)?;
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn run_session(&mut self, session: &mut Session<'_>) -> Result<SessionEnd, CliError> {
        let (RunArgs { name, from, .. }, count) = (self.args, session.progress.len());
        note(&format!("function {name} is running on {} of {from}", pluralize(count, "partition")));
        self.metrics.partitions.set(count as i64);
        let ends = self.args.exit.then(|| session.end_offsets()).transpose()?;
        let (mut wait, mut next_round_at) = (Duration::ZERO, Instant::now());
        loop {
            if let Some(ends) = &ends
                && session.progress.iter().all(|(index, progress)| Some(&progress.offset) >= ends.get(index))
            {
                return session.wait_for_markers().map(|()| SessionEnd::Finished);
            }
            session.pause_until(next_round_at);
            if !session.is_active() || session.have_topics_changed()? {
                return Ok(SessionEnd::Rejoin);
            }
            let started = Instant::now();
            if self.run_round(session, wait)? {
                wait = Duration::ZERO;
            } else {
                wait = FETCH_WAIT;
                next_round_at = started + if count == 0 { FETCH_WAIT } else { self.args.linger };
            }
        }
    }

    /// Fetches from each leader once and processes the records. Returns whether more are waiting.
    fn run_round(&mut self, session: &mut Session<'_>, wait: Duration) -> Result<bool, CliError> {
        let leaders = session.next_round()?;
        let wait = wait / leaders.len().max(1) as u32;
        // An unavailable partition does not hold up the others.
        let (mut has_backlog, mut fetch_error) = (false, None);
        for (leader, partitions) in leaders {
            let fetched = session.fetch(leader, &partitions, wait);
            for data in fetched.map_err(|error| fetch_error = Some(error)).unwrap_or_default() {
                let (partition, end_offset) = (data.partition_index, data.last_stable_offset);
                let context = || format!("cannot read partition {partition} of {}", self.args.from);
                match CliError::check(context, data.error_code, None) {
                    // A fetch of records that a memory topic has lost does not return `OFFSET_OUT_OF_RANGE`.
                    Ok(()) if data.log_start_offset > session.progress[&partition].offset => {
                        session.skip_deleted(partition)?;
                    }
                    Ok(()) => has_backlog |= self.process(session, data)? < end_offset,
                    Err(error) if error.has_code(&[ErrorCode::OffsetOutOfRange]) => {
                        session.skip_deleted(partition)?;
                    }
                    Err(error) => fetch_error = Some(error),
                }
            }
        }
        match fetch_error {
            Some(error) if is_recoverable(&error) => self.retry.back_off(error)?,
            Some(error) => return Err(error),
            None => self.retry.reset(),
        }
        Ok(has_backlog)
    }

    /// Processes the fetched records of one partition, and returns the next offset to process. Starts no new batch
    /// after [`PARTITION_TURN_MAX`], except to retry a failed record.
    fn process(&mut self, session: &mut Session<'_>, data: PartitionData) -> Result<i64, CliError> {
        let (partition, started) = (data.partition_index, Instant::now());
        let mut backlog = Backlog::new(data, session.progress[&partition].offset)?;
        // The number of times that the first record of the backlog has failed in a batch of its own.
        let mut attempts = 0;
        while session.progress[&partition].offset < backlog.end_offset
            && session.is_active()
            && (attempts > 0 || started.elapsed() < PARTITION_TURN_MAX)
        {
            let (records, next_offset) = backlog.peek(self.size(partition).records())?;
            let count = records.len();
            let outcome = self.run_batch(session, partition, records, next_offset)?;
            self.metrics.failures.inc_by((!matches!(outcome, Outcome::Complete)).into());
            let done = match outcome {
                Outcome::Complete => count,
                Outcome::Failed(failure) | Outcome::FailedAt(_, failure) if count == 1 => {
                    attempts += 1;
                    self.handle_failed_record(session, partition, &records[0], attempts, &failure)?.into()
                }
                Outcome::Failed(_) => {
                    self.size(partition).narrow_to(count);
                    0
                }
                Outcome::FailedAt(index, _) => {
                    self.size(partition).narrow_to(1);
                    index
                }
            };
            if done > 0 {
                backlog.advance(done);
                attempts = 0;
            }
        }
        Ok(session.progress[&partition].offset)
    }

    /// Runs the program on `records`, which end at `next_offset`, and commits the part that has succeeded.
    fn run_batch(
        &mut self,
        session: &mut Session<'_>,
        partition: i32,
        records: &[Record],
        next_offset: i64,
    ) -> Result<Outcome, CliError> {
        let (mut sink, started) = (Sink::new(&session.targets, &self.args.from, partition), Instant::now());
        let outcome = if records.is_empty() {
            Outcome::Complete
        } else {
            self.program.apply(partition, records, &mut sink)?
        };
        let (program_time, commit_started) = (started.elapsed(), Instant::now());
        self.metrics.program_seconds.inc_by(program_time.as_secs_f64());
        let count = match outcome {
            Outcome::Failed(_) | Outcome::FailedAt(0, _) => return Ok(outcome),
            Outcome::FailedAt(index, _) => index,
            Outcome::Complete => records.len(),
        };
        let batches = sink.into_batches();
        let written: u64 = batches.iter().map(|(_, batch)| batch.record_count() as u64).sum();
        let mut progress = session.progress[&partition];
        progress.offset = records.get(count).map_or(next_offset, |failed| failed.offset);
        progress.processed += count as u64;
        progress.written += written;
        match session.commit(partition, progress, batches, None) {
            Err(error) if written > 0 && is_invalid_output(&error) => {
                return Ok(Outcome::Failed(Failure::new("the broker refused the output", error.to_string())));
            }
            // The transaction may have been too large for its timeout, for example because of a quota.
            committed => committed.inspect_err(|_| self.size(partition).narrow_to(1))?,
        }
        self.metrics.processed.inc_by(count as u64);
        self.metrics.written.inc_by(written);
        if count > 0 {
            let program_load = program_time.div_duration_f64(self.args.timeout);
            let commit_load = commit_started.elapsed().div_duration_f64(TRANSACTION_TIMEOUT);
            self.size(partition).advance(count, program_load.max(commit_load));
        }
        Ok(outcome)
    }

    /// Backs off before the next attempt on a failed record or, if no retries are left, writes the record to the
    /// dead-letter topic. Returns whether the record was dead-lettered.
    ///
    /// # Errors
    /// Fails if the record has no attempts left and there is no dead-letter topic.
    fn handle_failed_record(
        &mut self,
        session: &mut Session<'_>,
        partition: i32,
        record: &Record,
        attempts: u32,
        failure: &Failure,
    ) -> Result<bool, CliError> {
        // A supervisor may have signaled the program together with the runner.
        interrupt::check()?;
        self.size(partition).narrow_to(1);
        let subject = format!("record {partition}/{} of {}", record.offset, self.args.from);
        if attempts <= self.args.retries {
            let delay =
                FIRST_RETRY_DELAY.saturating_mul(2_u32.saturating_pow(attempts - 1)).min(RETRY_DELAY_MAX);
            note(&format!("retrying {subject} in {delay:?}: {failure}"));
            session.pause_until(Instant::now() + delay);
            return Ok(false);
        }
        let mut progress = session.progress[&partition];
        let Some(topic) = &self.args.dead_letter else {
            progress.offset = record.offset;
            session.commit(partition, progress, Vec::new(), Some(&failure.reason))?;
            session.wait_for_markers()?;
            return Err(CliError::Failed(format!(
                "stopped at {subject}: {failure}; fix the program, or add --dead-letter TOPIC to continue without it"
            )));
        };
        let mut sink = Sink::new(session.dead_letter_target.as_slice(), &self.args.from, partition);
        sink.push_dead_letter(record, &group_for(&self.args.name), attempts, failure);
        let batches = sink.into_batches();
        progress.offset = record.offset + 1;
        progress.dead_letters += 1;
        session.commit(partition, progress, batches, None)?;
        note(&format!("sent {subject} to {topic}: {failure}"));
        self.metrics.dead_letters.inc();
        self.size(partition).advance(1, 0.0);
        Ok(true)
    }

    fn size(&mut self, partition: i32) -> &mut BatchSize {
        self.sizes.entry(partition).or_insert_with(|| BatchSize::new(self.args.batch_records as usize))
    }
}

fn check_options(args: &RunArgs) -> Result<(), String> {
    let is_used = |topic: &String| *topic == args.from || args.to.contains(topic);
    if args.to.contains(&args.from) || args.dead_letter.as_ref().is_some_and(is_used) {
        Err("--from, --to and --dead-letter must be different topics".to_owned())
    } else if args.to.len() > 1 && !args.uses_json() {
        Err("several --to topics need --json, so that each output record can name its topic".to_owned())
    } else if args.to.len() > TARGETS_MAX {
        Err(format!("a function can have at most {TARGETS_MAX} --to topics"))
    } else if args.timeout.is_zero() {
        Err("--timeout must be greater than 0".to_owned())
    } else {
        Ok(())
    }
}

/// Returns whether a new session may succeed: a broker is unavailable, or the runner was paused and has been fenced.
fn is_recoverable(error: &CliError) -> bool {
    use ErrorCode::{IllegalGeneration, RebalanceInProgress, UnknownMemberId, UnknownTopicOrPartition};
    error.is_transient()
        || transaction::is_fenced(error)
        || error.has_code(&[IllegalGeneration, RebalanceInProgress, UnknownMemberId, UnknownTopicOrPartition])
}
