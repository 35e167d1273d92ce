//! Checks the commands of a produced batch against the log: the first decision about a record wins, an equal one
//! succeeds, and any other is rejected.
//!
//! A rejection is final for the client, so it rests only on committed records.

use std::collections::BTreeMap;

use broker_shard::error_codes::AppendError;
use storage::StageError;
use wire::kafka::ErrorCode;
use wire::kafka::hidden::{Decision, Mark};

use super::ReplicaTimers;
use super::leader::{DecisionLock, Outcome};
use super::records::read_record;
use super::requests::{Command, Target};
use super::state::Status;

/// The checker of the commands of one batch.
pub(super) struct CommandChecker<'a> {
    timers: &'a ReplicaTimers,
    lock: &'a DecisionLock<'a>,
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

impl<'a> CommandChecker<'a> {
    pub(super) fn new(timers: &'a ReplicaTimers, lock: &'a DecisionLock<'a>) -> Self {
        Self { timers, lock, decisions: BTreeMap::new() }
    }

    /// Checks the next command of the batch, and returns the offset of its record. This may wait for the log to be
    /// committed, so the caller should limit the wait.
    pub(super) async fn check(&mut self, command: &Command) -> Result<i64, AppendError> {
        let checked = async {
            let offset = self.resolve(&command.target).await?;
            self.check_at(offset, command.decision).await
        };
        checked.await.map_err(|failure| match failure {
            Failure::Rejected(reason) => AppendError::InvalidHeader(command.error(reason).to_string().into()),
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
            Target::MessageId(_) => Err(Failure::Rejected(
                "a command by message ID requires index.keys=true on the topic".to_owned(),
            )),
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
            let is_repeat = || timers.staged_outcome(offset) == Some(Outcome::Decided(decision));
            let is_settled = || timers.replayed_offset() > offset && timers.staged_outcome(offset).is_none();
            self.lock.wait_until(|| is_repeat() || is_settled()).await?;
            if is_repeat() {
                return Ok(offset);
            }
            let status = timers.state.borrow().status(offset);
            match (status, decision) {
                (Status::Delayed, Decision::Cancel)
                | (Status::Undecided, Decision::Commit | Decision::Rollback) => {
                    self.decisions.insert(offset, decision);
                    return Ok(offset);
                }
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

    async fn check_in_log(&self, offset: i64) -> Result<(), Failure> {
        let (partition, bounds) = (&self.timers.partition, self.timers.partition.bounds());
        if (bounds.log_start.0..bounds.end.0).contains(&offset) {
            return Ok(());
        }
        // A newer leader may have the offset.
        if !partition.confirm_leadership(self.lock.leadership.epoch).await {
            return Err(AppendError::NotLeader.into());
        }
        Err(Failure::Rejected(format!(
            "partition {} has no record at offset {offset} (log start offset {}, log end offset {})",
            partition.id.index, bounds.log_start, bounds.end
        )))
    }

    async fn read_mark(&self, offset: i64) -> Result<Option<Mark>, Failure> {
        match read_record(&self.timers.partition, offset).await {
            Ok(record) => Ok(record.and_then(|record| record.mark())),
            // The retry finds that the record was deleted, or that it has become readable.
            Err(ErrorCode::OffsetOutOfRange | ErrorCode::OffsetNotAvailable) => {
                Err(AppendError::Loading.into())
            }
            Err(_) => Err(AppendError::Stage(StageError::Offline).into()),
        }
    }
}

/// Checks a decision that cannot be the first for the record with this mark and status.
fn check_repeat(mark: Option<Mark>, status: Status, decision: Decision) -> Result<(), String> {
    let is_canceled = status == Status::Canceled;
    Err(match (mark, decision) {
        (Some(Mark::Delayed { .. }), Decision::Cancel) | (Some(Mark::Half { .. }), Decision::Rollback)
            if is_canceled =>
        {
            return Ok(());
        }
        (Some(Mark::Half { .. }), Decision::Commit) if !is_canceled => return Ok(()),
        (Some(Mark::Delayed { .. }), Decision::Cancel) => "the record was already delivered",
        (Some(Mark::Half { .. }), Decision::Commit) => "the half message was already rolled back",
        (Some(Mark::Half { .. }), Decision::Rollback) => "the half message was already committed",
        (Some(Mark::Half { .. }), Decision::Cancel) => "the record is a half message; use x-half-rollback",
        (_, Decision::Cancel) => "the record at that offset of this partition is not a delayed record",
        (_, Decision::Commit | Decision::Rollback) => {
            "the record at that offset of this partition is not a half message"
        }
    }
    .to_owned())
}
