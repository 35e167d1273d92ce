//! Checks the commands of a produced batch against the log: the first decision about a record wins, an equal one
//! succeeds, and any other is rejected. Only [`Decision::Abandon`] can be followed by a commit or a rollback.
//!
//! A rejection is final for the client, so it rests only on committed records.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use broker_shard::error_codes::AppendError;
use reactor::injected_bugs::{InjectedBug, is_injected};
use storage::StageError;
use wire::kafka::ErrorCode;
use wire::kafka::hidden::{Decision, Mark};
use wire::kafka::reserved_headers::MESSAGE_ID_PREFIX;

use super::ReplicaTimers;
use super::leader::{DecisionLock, Outcome};
use super::records::{read_record, read_records};
use super::requests::{Command, Stamp, Target};
use super::state::Status;
use crate::Features;
use crate::record_features::key_index::message_ids::OffsetsById;

const ALREADY_DELIVERED: &str = "the record was already delivered";
/// The size of the records that are read at once to compare their stamps.
const READ_BYTES_MAX: usize = 512 << 10;

/// The records that the commands of one batch name by more than an offset.
#[derive(Default)]
pub(super) struct Targets<'a> {
    originals: OffsetsById<'a>,
    /// The stamps of the records that are named with a stamp, by their first offsets.
    stamps: BTreeSet<(i64, Stamp)>,
}

/// The checker of the commands of one batch.
pub(super) struct CommandChecker<'a> {
    timers: &'a ReplicaTimers,
    lock: &'a DecisionLock<'a>,
    targets: &'a Targets<'a>,
    /// The decisions of the batch that are the first for their record, by its offset.
    decisions: BTreeMap<i64, Decision>,
}

/// The reason why a command is not accepted.
enum Failure {
    Rejected(String),
    Unavailable(AppendError),
}

impl From<AppendError> for Failure {
    fn from(error: AppendError) -> Self {
        Self::Unavailable(error)
    }
}

/// Finds the newest delayed record or half message for each message ID that `commands` name, and the stamps for
/// each stamped offset, among all records that were appended before this call. Each wait, for their commit, for the
/// disk and for the key index, is limited to `timeout`.
///
/// The caller should not hold the [`DecisionLock`] yet, because no record is delivered meanwhile.
pub(super) async fn resolve_targets<'a>(
    features: &Features,
    timers: &ReplicaTimers,
    commands: impl Iterator<Item = &'a Command>,
    timeout: Duration,
) -> Result<Targets<'a>, AppendError> {
    let (partition, mut ids, mut stamped) = (&timers.partition, BTreeSet::new(), BTreeSet::new());
    for command in commands {
        reactor::yield_if_needed().await;
        if let Target::Stamped(offset, _) = command.target {
            stamped.insert(offset);
        }
        let Target::MessageId(id) = &command.target else { continue };
        if !partition.config().index_keys {
            return Err(command.rejection(
                "expected an offset such as 5, or a message ID if the topic has index.keys=true",
            ));
        }
        ids.insert(&**id);
    }
    if ids.is_empty() && stamped.is_empty() {
        return Ok(Targets::default());
    }
    let (leadership, end) = (partition.leadership(), partition.bounds().end.0);
    let is_leader = || timers.is_leader() && partition.leadership() == leadership;
    let last_stamped = stamped.range(..end).next_back();
    let needed_end = if ids.is_empty() { last_stamped.map_or(0, |last| last + 1) } else { end };
    // Only the replayed state knows whether a deleted record was relocated.
    let has_deleted = || stamped.first().is_some_and(|first| *first < partition.bounds().log_start.0);
    let committed = async {
        while is_leader()
            && (partition.high_watermark() < needed_end || (has_deleted() && !timers.is_up_to_date()))
        {
            timers.changed.notified().await;
        }
    };
    reactor::timeout(timeout, committed).await.map_err(|_| AppendError::Loading)?;
    if !is_leader() {
        return Err(AppendError::NotLeader);
    }
    let in_log = partition.bounds().log_start.0..partition.bounds().end.0;
    let located = stamped.range(..end).map(|offset| timers.state.borrow().locate(*offset));
    let mut stamped: Vec<i64> = located.filter(|location| in_log.contains(location)).collect();
    stamped.sort_unstable();
    stamped.dedup();
    let stamps =
        reactor::timeout(timeout, read_stamps(timers, &stamped)).await.map_err(|_| AppendError::Loading)?;
    let originals = if ids.is_empty() {
        Ok(OffsetsById::new())
    } else {
        let index = features.key_indexes.of(partition).ok_or(AppendError::Loading)?;
        index.find_originals(&ids, end, timeout).await
    };
    if !is_leader() {
        return Err(AppendError::NotLeader);
    }
    Ok(Targets { originals: originals.map_err(read_error)?, stamps: stamps.map_err(read_error)? })
}

/// Reads the stamps of the committed records at `offsets`, which must be strictly ascending.
async fn read_stamps(
    timers: &ReplicaTimers,
    mut offsets: &[i64],
) -> Result<BTreeSet<(i64, Stamp)>, ErrorCode> {
    let mut stamps = BTreeSet::new();
    while !offsets.is_empty() {
        let read = read_records(&timers.partition, offsets, READ_BYTES_MAX).await;
        if let Some((_, code)) = read.failed.first() {
            return Err(*code);
        }
        for record in &read.records {
            stamps.insert((record.first_offset, Stamp::Timestamp(record.view().timestamp)));
            if let Some(Mark::Half { appended_ms }) = record.mark() {
                stamps.insert((record.offset, Stamp::Appended(appended_ms)));
            }
            reactor::yield_if_needed().await;
        }
        offsets = &offsets[read.records.len() + read.missing.len()..];
    }
    Ok(stamps)
}

/// Converts the error of a read into one that the producer retries.
fn read_error(code: ErrorCode) -> AppendError {
    match code {
        // The retry finds that the record was deleted, or that it has become readable.
        ErrorCode::OffsetOutOfRange | ErrorCode::OffsetNotAvailable => AppendError::Loading,
        _ => AppendError::Stage(StageError::Offline),
    }
}

impl Command {
    /// Returns the error with which the batch of this command is rejected.
    pub(super) fn rejection(&self, reason: &str) -> AppendError {
        AppendError::InvalidHeader(self.error(reason).to_string().into())
    }
}

impl<'a> CommandChecker<'a> {
    pub(super) fn new(
        timers: &'a ReplicaTimers,
        lock: &'a DecisionLock<'a>,
        targets: &'a Targets<'a>,
    ) -> Self {
        Self { timers, lock, targets, decisions: BTreeMap::new() }
    }

    /// Checks the next command of the batch, and returns the first offset of its record. This may wait for the log to be
    /// committed, so the caller should limit the wait.
    pub(super) async fn check(&mut self, command: &Command) -> Result<i64, AppendError> {
        let checked =
            async { self.check_at(self.resolve(&command.target).await?, command.decision).await }.await;
        // A newer leader may have a record with that message ID or stamp, or a newer one.
        if matches!(
            (&checked, &command.target),
            (Err(Failure::Rejected(_)), Target::MessageId(_) | Target::Stamped(..))
        ) && !self.timers.partition.confirm_leadership(self.lock.leadership.epoch).await
        {
            return Err(AppendError::NotLeader);
        }
        checked.map_err(|failure| match failure {
            Failure::Rejected(reason) => match command.target {
                Target::Offset(number @ 0..) if !self.is_in_log(number) => command
                    .rejection(&format!("{reason}; for a message ID, write {MESSAGE_ID_PREFIX}{number}")),
                _ => command.rejection(&reason),
            },
            Failure::Unavailable(error) => error,
        })
    }

    /// Returns the outcomes that the batch adds to the log.
    pub(super) fn into_outcomes(self) -> Vec<(i64, Outcome)> {
        self.decisions.into_iter().map(|(offset, decision)| (offset, Outcome::Decided(decision))).collect()
    }

    async fn resolve(&self, target: &Target) -> Result<i64, Failure> {
        match target {
            Target::Offset(offset) => Ok(*offset),
            Target::Stamped(offset, stamp) if self.targets.stamps.contains(&(*offset, *stamp)) => Ok(*offset),
            Target::Stamped(offset, _) => {
                self.check_in_log(*offset).await?;
                Err(Failure::Rejected(format!(
                    "the record at offset {offset} has another time, so the offset was reused"
                )))
            }
            Target::MessageId(id) => self.targets.originals.get(&**id).copied().ok_or_else(|| {
                let index = self.timers.partition.id.index;
                Failure::Rejected(format!(
                    "partition {index} has no delayed record or half message with that x-msg-id"
                ))
            }),
        }
    }

    async fn check_at(&mut self, mut offset: i64, decision: Decision) -> Result<i64, Failure> {
        let timers = self.timers;
        loop {
            self.check_in_log(offset).await?;
            if let Some(earlier) = self.decisions.get(&offset) {
                let conflict =
                    || Failure::Rejected("the same batch has another decision about that record".to_owned());
                return (*earlier == decision).then_some(offset).ok_or_else(conflict);
            }
            if is_injected(InjectedBug::RejectsBeforeCommit)
                && timers.staged_outcome(offset) == Some(Outcome::Delivered)
            {
                return Err(Failure::Rejected(ALREADY_DELIVERED.to_owned()));
            }
            let is_repeat = || timers.staged_outcome(offset) == Some(Outcome::Decided(decision));
            let is_settled = || timers.replayed_offset() > offset && timers.staged_outcome(offset).is_none();
            self.lock.wait_until(|| is_repeat() || is_settled()).await?;
            if is_repeat() {
                return Ok(offset);
            }
            let status = timers.state.borrow().status(offset);
            match (status, decision) {
                (Status::Delayed, Decision::Cancel)
                | (Status::Undecided, Decision::Abandon)
                | (Status::Undecided | Status::Abandoned, Decision::Commit | Decision::Rollback) => {
                    self.decisions.insert(offset, decision);
                    return Ok(offset);
                }
                (Status::Abandoned, Decision::Abandon) => return Ok(offset),
                _ => match self.read_mark(offset).await? {
                    // The producer has resent the record, and knows only the offset of the repetition.
                    Some(Mark::Duplicate { original }) if original < offset => offset = original,
                    mark => {
                        return check_repeat(mark, status, decision)
                            .map(|()| offset)
                            .map_err(Failure::Rejected);
                    }
                },
            }
        }
    }

    fn locate(&self, first_offset: i64) -> i64 {
        self.timers.state.borrow().locate(first_offset)
    }

    fn is_in_log(&self, first_offset: i64) -> bool {
        let bounds = self.timers.partition.bounds();
        (bounds.log_start.0..bounds.end.0).contains(&self.locate(first_offset))
    }

    async fn check_in_log(&self, offset: i64) -> Result<(), Failure> {
        let (partition, bounds) = (&self.timers.partition, self.timers.partition.bounds());
        if offset < bounds.log_start.0 {
            // Only the replayed state knows whether the record was relocated.
            self.lock.wait_until(|| true).await?;
        }
        if self.is_in_log(offset) {
            return Ok(());
        }
        // A newer leader may have the offset.
        if !is_injected(InjectedBug::UnknownOffsetWithoutLeadershipCheck)
            && !partition.confirm_leadership(self.lock.leadership.epoch).await
        {
            return Err(AppendError::NotLeader.into());
        }
        Err(Failure::Rejected(format!(
            "partition {} has no record at offset {offset} (log start offset {}, log end offset {})",
            partition.id.index, bounds.log_start, bounds.end
        )))
    }

    async fn read_mark(&self, offset: i64) -> Result<Option<Mark>, Failure> {
        let record = read_record(&self.timers.partition, self.locate(offset)).await.map_err(read_error)?;
        // The location of a relocated record names nothing, because it changes.
        Ok(record.filter(|record| record.first_offset == offset).and_then(|record| record.mark()))
    }
}

/// Checks a decision that cannot be the first for the record with this mark and status.
fn check_repeat(mark: Option<Mark>, status: Status, decision: Decision) -> Result<(), String> {
    let is_canceled = status == Status::Canceled;
    Err(match (mark, decision) {
        _ if status == Status::Parked => "the half message was already parked; redrive it to decide it",
        (Some(Mark::Delayed { .. }), Decision::Cancel)
        | (Some(Mark::Half { .. }), Decision::Rollback | Decision::Abandon)
            if is_canceled =>
        {
            return Ok(());
        }
        (Some(Mark::Half { .. }), Decision::Commit) if !is_canceled => return Ok(()),
        (Some(Mark::Delayed { .. }), Decision::Cancel) => ALREADY_DELIVERED,
        (Some(Mark::Half { .. }), Decision::Commit) => "the half message was already rolled back",
        (Some(Mark::Half { .. }), Decision::Rollback | Decision::Abandon) => {
            "the half message was already committed"
        }
        (Some(Mark::Half { .. }), Decision::Cancel) => "the record is a half message; use x-half-rollback",
        (_, Decision::Cancel) => "the record at that offset of this partition is not a delayed record",
        (_, Decision::Commit | Decision::Rollback | Decision::Abandon) => {
            "the record at that offset of this partition is not a half message"
        }
    }
    .to_owned())
}
