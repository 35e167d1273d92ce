//! Asks applications about their undecided half messages, and parks the ones that stay undecided.
//!
//! After `half.check.after.ms`, and then every `half.check.interval.ms`, the leader writes a *check-back* to
//! `__half_checks`. The application consumes it and produces a command. One interval after `half.check.max`
//! check-backs, the leader [parks](super::parking) the half message, or keeps asking while it cannot.
//!
//! The half message of a RocketMQ producer has its first check-back in the next [round](round_at_or_after) after that
//! time, or after its own immunity. An abandoned half message keeps its place in the schedule, without check-backs.
//!
//! A check-back counts only once it is committed, and the counts are not stored. A failure can therefore cause more
//! check-backs and delay the parking, but never the reverse.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use broker_config::topic_config::TopicConfig;
use broker_controller::command::Mode;
use broker_controller::commands::ensure_topic::EnsureTopic;
use broker_metadata::topic_name::HALF_CHECKS_TOPIC;
use broker_server::append::transfer;
use broker_server::context::Context;
use broker_shard::PartitionId;
use broker_shard::batch_codec::RECORDS_PER_YIELD;
use broker_shard::partition::{Leadership, Role};
use reactor::sync::Semaphore;
use reactor::{Instant, YieldBudget};
use roaring::RoaringTreemap;
use tracing::warn;
use wire::kafka::hidden::Mark;
use wire::kafka::reserved_headers::{ROCKETMQ_ENVELOPE, ROCKETMQ_IMMUNITY};
use wire::kafka::{ErrorCode, Str};

use super::ReplicaTimers;
use super::check_batch::CheckBatch;
use super::check_schedule::{CheckSchedule, Cohort, round_at_or_after, slack_ms};
use super::parking::Producer;
use super::records::{StoredRecord, read_record, read_records};
use crate::Features;
use crate::limits::{CHECK_BATCHES_PER_SHARD_MAX, CHECKS_PER_BATCH_MAX};

/// The size after which no further half messages are read for a batch of check-backs.
const READ_BYTES_MAX: usize = 512 << 10;
/// The shortest pause, which gathers a steady stream of check-backs into batches.
const PAUSE_MS_MIN: i64 = 100;
/// The longest pause while half messages are undecided, which bounds the time until a new setting takes effect.
const PAUSE_MS_MAX: i64 = 1_000;
/// The longest wait for a first check-back, after which the schedule forgets the half messages that were decided.
const DEFERRAL_MS_MAX: i64 = 600_000;
/// The pause after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long failures must last before they are logged. Shorter ones are normal during a failover.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// Limits the batches of check-backs that the partitions of a shard hold in memory.
pub(super) struct CheckPermits(Semaphore);

impl Default for CheckPermits {
    fn default() -> Self {
        Self(Semaphore::new(CHECK_BATCHES_PER_SHARD_MAX))
    }
}

/// The reason why check-backs cannot proceed at the moment.
#[derive(Debug, thiserror::Error)]
enum CheckError {
    #[error("{HALF_CHECKS_TOPIC} cannot be created: {0}")]
    Create(String),
    #[error("{HALF_CHECKS_TOPIC} cannot be written: {0}")]
    Write(ErrorCode),
}

/// The partition of `__half_checks` that receives the check-backs of a partition.
struct Target {
    id: PartitionId,
    message_bytes_max: usize,
}

/// The progress of [`Checks`] that were interrupted by a move to another shard.
pub(super) struct History {
    leadership: Leadership,
    started: Instant,
    schedule: CheckSchedule,
}

/// The check-backs of one partition, for as long as one leadership lasts and any half message is open.
struct Checks<'a> {
    timers: &'a ReplicaTimers,
    features: &'a Features,
    leadership: Leadership,
    /// The origin of the times in `schedule`.
    started: Instant,
    schedule: CheckSchedule,
    /// The producer of the batch that was parked last.
    last_producer: Option<Producer>,
}

impl ReplicaTimers {
    /// Checks undecided half messages whenever this replica is the leader.
    pub(super) async fn check_back(&self, features: &Rc<Features>) {
        let context = &features.context;
        // A new partition starts before its shard adopts the image that shows whether an exchange owns the topic.
        while !context.shard.image().has_topic_id(&self.partition.id.topic) {
            context.shard.wait_for_image(context.shard.image_version() + 1).await;
        }
        let mut has_target = false;
        loop {
            if self.is_leader() && self.has_open() {
                let leadership = self.partition.leadership();
                let (started, schedule) = match self.check_history.take() {
                    Some(history) if history.leadership == leadership => (history.started, history.schedule),
                    _ => (reactor::now(), CheckSchedule::default()),
                };
                let checks =
                    Checks { timers: self, features, leadership, started, schedule, last_producer: None };
                // Boxed to keep the task small for partitions without half messages.
                Box::pin(checks.run()).await;
            } else if !has_target
                && self.partition.leadership().role == Role::Leader
                && self.expects_half_messages(context)
            {
                // A consumer that subscribes to a missing topic may take minutes to notice its creation.
                has_target = Box::pin(self.ensure_target(features)).await.is_ok();
                if !has_target {
                    reactor::sleep(RETRY_DELAY).await;
                }
            } else {
                self.changed.notified().await;
            }
        }
    }

    /// Returns whether producers may send half messages. The topic of a delayed AMQP exchange only has delays.
    fn expects_half_messages(&self, context: &Context) -> bool {
        self.partition.config().delay_enable
            && context.shard.image().messaging().owner_of_topic(&self.partition.id.topic).is_none()
    }

    fn has_open(&self) -> bool {
        self.state.borrow().next_open(0).is_some()
    }

    /// Returns the target of this partition's check-backs, and creates its topic if that is missing.
    async fn ensure_target(&self, features: &Features) -> Result<Target, CheckError> {
        let find = || {
            let image = features.context.shard.image();
            let topic = image.topic(HALF_CHECKS_TOPIC)?;
            let index = self.partition.id.index % topic.partitions.len() as i32;
            let message_bytes_max = topic.config.max_message_bytes as usize;
            Some(Target { id: PartitionId { topic: topic.id, index }, message_bytes_max })
        };
        if let Some(target) = find() {
            return Ok(target);
        }
        // The permit keeps all the partitions of a new topic from asking the controller.
        let _permit = features.timers.check_permits.0.acquire(1).await;
        if let Some(target) = find() {
            return Ok(target);
        }
        let command = EnsureTopic(Str::from_static(HALF_CHECKS_TOPIC));
        let outcomes = features.context.control.propose(vec![command], Mode::Apply).await;
        let error = outcomes.map_or_else(Some, |outcomes| outcomes.into_iter().find_map(Result::err));
        let cause =
            || error.map_or_else(|| "this node's metadata is stale".to_owned(), |error| error.to_string());
        find().ok_or_else(|| CheckError::Create(cause()))
    }
}

impl Checks<'_> {
    async fn run(mut self) {
        let (mut failing_since, mut is_logged) = (None, false);
        while self.timers.partition.leadership() == self.leadership && self.timers.has_open() {
            match self.step().await {
                Ok(pause_ms) => {
                    (failing_since, is_logged) = (None, false);
                    if pause_ms == 0 {
                        reactor::yield_if_needed().await;
                    } else {
                        let pause_ms = pause_ms.clamp(PAUSE_MS_MIN, PAUSE_MS_MAX);
                        reactor::sleep(Duration::from_millis(pause_ms as u64)).await;
                    }
                }
                Err(cause) => {
                    let is_lasting = failing_since.get_or_insert_with(reactor::now).elapsed() >= WARN_AFTER;
                    if is_lasting && !is_logged && self.features.context.shard.log_limiter.allows() {
                        let partition = self.timers.partition.log.name();
                        warn!(%partition, %cause, "cannot check undecided half messages; retrying");
                        is_logged = true;
                    }
                    reactor::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Writes up to two batches, so that repeated check-backs and first ones cannot starve each other. Returns the
    /// time until there may be more to do.
    async fn step(&mut self) -> Result<i64, CheckError> {
        if !self.is_current() {
            return Ok(PAUSE_MS_MIN);
        }
        let repeat_in_ms = self.repeat_checks().await?;
        Ok(repeat_in_ms.min(self.start_checks().await?))
    }

    /// Checks or parks half messages whose interval has passed. Returns the time until more are due.
    async fn repeat_checks(&mut self) -> Result<i64, CheckError> {
        let (config, now_ms) = (self.timers.partition.config(), self.now_ms());
        let Some((cohort, _)) = self.schedule.first() else { return Ok(PAUSE_MS_MAX) };
        // Both times are rounded down.
        let left_ms = config
            .half_check_interval_ms
            .saturating_sub(now_ms.saturating_sub(cohort.since_ms))
            .saturating_add(1);
        if left_ms > 0 {
            return Ok(left_ms);
        }
        if cohort.checks < config.half_check_max {
            self.write_checks(Some(cohort)).await
        } else {
            self.park(cohort).await
        }
    }

    /// Checks half messages for the first time. Returns the time until more may be due.
    async fn start_checks(&mut self) -> Result<i64, CheckError> {
        let after_ms = self.timers.partition.config().half_check_after_ms;
        let Some(first) = self.unseen().next() else { return Ok(after_ms) };
        // Most half messages are decided in time, so one record is read before a whole batch is.
        let first = read_record(&self.timers.partition, first).await.ok().flatten();
        match first.map_or(0, |first| time_until_age_ms(&first, after_ms)) {
            0 => self.write_checks(None).await,
            left_ms => Ok(left_ms),
        }
    }

    /// Writes one batch of check-backs for the first half messages of the first `cohort`, or else for unseen ones. Stops
    /// at an unseen one that is younger than `half.check.after.ms`, and then returns the time until it is old enough.
    async fn write_checks(&mut self, cohort: Option<Cohort>) -> Result<i64, CheckError> {
        let (context, partition) = (&self.features.context, &self.timers.partition);
        let target = self.timers.ensure_target(self.features).await?;
        let _permit = self.features.timers.check_permits.0.acquire(1).await;
        let topic = context.shard.image().topic_by_id(&partition.id.topic).map(|topic| topic.name.clone());
        let Some(topic) = topic.filter(|_| self.is_current()) else { return Ok(PAUSE_MS_MIN) };
        let wanted = self.next_batch(cohort);
        let read = read_records(partition, &wanted, READ_BYTES_MAX).await;
        if !self.is_current() {
            return Ok(PAUSE_MS_MIN);
        }
        self.timers.drop_missing(context, &read.missing);
        let (config, checks) = (partition.config(), cohort.map_or(0, |cohort| cohort.checks));
        let first_read = read.records.first().map_or(i64::MAX, |record| record.offset);
        let unreadable = read.failed.iter().map(|(offset, _)| *offset).filter(|offset| *offset < first_read);
        if let Some(last) = unreadable.clone().max() {
            // These records are tried again after an interval, and do not hold up the later ones.
            self.schedule.remove(cohort, last + 1);
            self.add(unreadable.map(|offset| offset as u64).collect(), checks, self.now_ms());
            return Ok(0);
        }
        let readable_end = read.failed.first().map_or(i64::MAX, |(offset, _)| *offset);
        let mut batch = CheckBatch::new(&topic, partition.id.index, checks + 1, target.message_bytes_max);
        let (mut count, mut pause_ms, mut budget) = (0, 0, YieldBudget::every(RECORDS_PER_YIELD));
        // The half messages that use up a check-back, and the ones awaiting their first, by the length of that wait.
        let (mut counted, mut deferred) = (RoaringTreemap::new(), BTreeMap::<i64, RoaringTreemap>::new());
        let (age_ms_min, mut end) = (if cohort.is_none() { config.half_check_after_ms } else { 0 }, None);
        let (wall_ms, now_ms) = (reactor::wall_clock_ms(), self.now_ms());
        for record in read.records.iter().take_while(|record| record.offset < readable_end) {
            pause_ms = time_until_age_ms(record, age_ms_min);
            if pause_ms > 0 {
                break;
            }
            if let Some(round_ms) =
                first_round_ms(record, &config).filter(|at_ms| checks == 0 && *at_ms > wall_ms)
            {
                deferred
                    .entry(DEFERRAL_MS_MAX.min(round_ms - wall_ms))
                    .or_default()
                    .insert(record.offset as u64);
            } else {
                if !self.timers.is_abandoned(record.offset) {
                    if !batch.try_push(record, reactor::wall_clock_ms()) {
                        break;
                    }
                    count += 1;
                }
                counted.insert(record.offset as u64);
            }
            end = Some(record.offset + 1);
            budget.step().await;
        }
        let Some(end) = end else { return Ok(pause_ms) };
        drop(read);
        if count > 0 {
            let batch = batch.build().map_err(|_| CheckError::Write(ErrorCode::InvalidRecord))?;
            transfer::append_once(context, target.id, batch).await.map_err(CheckError::Write)?;
            context.shard.metrics.half_checks.add(count);
        }
        self.schedule.remove(cohort, end);
        self.add(counted, checks + 1, self.now_ms());
        for (wait_ms, offsets) in deferred {
            self.add(offsets, 0, now_ms + wait_ms - config.half_check_interval_ms);
        }
        Ok(pause_ms)
    }

    /// Begins to park the first half messages of the first `cohort`, or checks them once more if that is not possible.
    /// Returns the time until there may be more to do.
    async fn park(&mut self, cohort: Cohort) -> Result<i64, CheckError> {
        let wanted = self.next_batch(Some(cohort));
        if wanted.is_empty() {
            return Ok(0);
        }
        match self
            .timers
            .begin_parking(self.features, self.leadership, &wanted, &mut self.last_producer)
            .await
        {
            Ok(Some(last_offset)) => {
                self.schedule.remove(Some(cohort), last_offset + 1);
                Ok(0)
            }
            Ok(None) => Ok(PAUSE_MS_MIN),
            Err(cause) => {
                self.timers.report_parking_failure(&self.features.context, &cause);
                self.write_checks(Some(cohort)).await
            }
        }
    }

    /// Returns whether the replayed state and the staged outcomes describe the log of this leadership.
    fn is_current(&self) -> bool {
        self.timers.partition.leadership() == self.leadership && self.timers.is_up_to_date()
    }

    /// Returns the offsets of the open half messages that have not been in a cohort.
    fn unseen(&self) -> impl Iterator<Item = i64> {
        let (timers, end) = (self.timers, self.timers.replayed_offset());
        let next = move |from| timers.state.borrow().next_open(from).filter(|offset| *offset < end);
        std::iter::successors(next(self.schedule.unseen_from()), move |offset| next(offset + 1))
            .filter(move |offset| stays_open(timers, *offset))
    }

    /// Returns the first open half messages of the first `cohort`, or else the first unseen ones. A cohort without any
    /// leaves the schedule.
    fn next_batch(&mut self, cohort: Option<Cohort>) -> Vec<i64> {
        let (timers, count) = (self.timers, CHECKS_PER_BATCH_MAX.count());
        let Some((_, offsets)) = self.schedule.first().filter(|_| cohort.is_some()) else {
            return self.unseen().take(count).collect();
        };
        timers.state.borrow().retain_open(offsets);
        let open = offsets.iter().map(|offset| offset as i64).filter(|offset| stays_open(timers, *offset));
        let batch: Vec<i64> = open.take(count).collect();
        if batch.is_empty() {
            self.schedule.remove(cohort, i64::MAX);
        }
        batch
    }

    /// Schedules half messages that have had `checks` check-backs for one interval after `since_ms`.
    fn add(&mut self, offsets: RoaringTreemap, checks: i32, since_ms: i64) {
        let config = self.timers.partition.config();
        let (interval_ms, checks_max) = (config.half_check_interval_ms, config.half_check_max);
        // The cohorts that cannot be parked are merged, or the schedule would grow for as long as that lasts.
        let slack_ms = if checks > checks_max { interval_ms } else { slack_ms(interval_ms, checks_max) };
        if !offsets.is_empty() {
            self.schedule.add(offsets, Cohort { since_ms, checks: checks.min(checks_max) }, slack_ms);
        }
    }

    fn now_ms(&self) -> i64 {
        self.started.elapsed().as_millis() as i64
    }
}

impl Drop for Checks<'_> {
    fn drop(&mut self) {
        if self.timers.successor.borrow().is_some() {
            let schedule = std::mem::take(&mut self.schedule);
            let history = History { leadership: self.leadership, started: self.started, schedule };
            self.timers.check_history.set(Some(history));
        }
    }
}

/// Returns whether a half message that is open in the replayed state has no final outcome on its way.
fn stays_open(timers: &ReplicaTimers, offset: i64) -> bool {
    timers.staged_outcome(offset).is_none() || timers.is_abandoned(offset)
}

/// Returns the time of a half message's first check-back, if it is from a RocketMQ producer. Its immunity blocks
/// retention like a delay, and so has the same limit.
fn first_round_ms(record: &StoredRecord, config: &TopicConfig) -> Option<i64> {
    let (half, Some(Mark::Half { appended_ms })) = (record.view(), record.mark()) else { return None };
    half.header(ROCKETMQ_ENVELOPE)?;
    let seconds =
        half.header(ROCKETMQ_IMMUNITY).and_then(|text| str::from_utf8(text).ok()?.parse::<i64>().ok());
    let immunity_ms = match seconds {
        Some(seconds @ 0..) => seconds.saturating_mul(1_000).min(config.delay_ms_max),
        _ => config.half_check_after_ms,
    };
    Some(round_at_or_after(appended_ms.saturating_add(immunity_ms), config.half_check_interval_ms))
}

/// Returns the time until a half message is `age_ms` old, or 0 if it is. One that a wrong clock has put further than
/// that into the future counts as old, because it would hold up all later ones.
fn time_until_age_ms(record: &StoredRecord, age_ms: i64) -> i64 {
    let Some(Mark::Half { appended_ms }) = record.mark() else { return 0 };
    let age_now_ms = reactor::wall_clock_ms().saturating_sub(appended_ms);
    if age_now_ms.saturating_abs() < age_ms { age_ms.saturating_sub(age_now_ms) } else { 0 }
}
