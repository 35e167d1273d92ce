//! Changes the [`BackupState`] in the metadata.

use broker_controller::command::{Command, CommandContext, Decision, DecisionResult, Mode};
use broker_metadata::records::Record;
use broker_metadata::records::backup::{BackupState, Operation, OperationKind, Phase};
use broker_server::context::Context;

use crate::error::{Error, Result, failed};
use crate::limits::{ERROR_CHARS_MAX, FINISHED_MAX};

/// A command that is given by its decision.
pub(crate) struct Decide<T>(Box<DecideFn<T>>);

type DecideFn<T> = dyn Fn(&mut CommandContext<'_>) -> Result<Decision<T>> + Send;

impl<T: Send + 'static> Command for Decide<T> {
    type Response = T;

    const HAS_NAMESPACE_QUOTAS: bool = false;

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<T> {
        Ok(self.0(context)?)
    }
}

impl<T: Send + 'static> Decide<T> {
    pub(crate) fn new(
        decide: impl Fn(&mut CommandContext<'_>) -> Result<Decision<T>> + Send + 'static,
    ) -> Self {
        Self(Box::new(decide))
    }

    /// Returns a command that changes the state. It writes a record even if the state stays the same, so afterwards
    /// the proposer has all earlier metadata.
    pub(crate) fn update(change: impl Fn(&mut BackupState) -> Result<T> + Send + 'static) -> Self {
        Self::new(move |context| {
            let mut state = context.image.backups().clone();
            let response = change(&mut state)?;
            assert_transition(context.image.backups(), &state);
            Ok(Decision { records: vec![Record::Backup(Box::new(state))], response })
        })
    }

    /// Makes the command fail unless the driver with this token still runs the operation.
    pub(crate) fn fenced_by(self, token: u64) -> Self {
        Self::new(move |context| {
            if context.image.backups().running.as_ref().is_none_or(|running| running.token != token) {
                return Err(superseded());
            }
            self.0(context)
        })
    }
}

/// Commits commands as the broker itself. Fails if any of them does.
pub(crate) async fn propose<T: Send + 'static>(
    context: &Context,
    commands: Vec<Decide<T>>,
) -> Result<Vec<T>> {
    if commands.is_empty() {
        return Ok(Vec::new());
    }
    Ok(context.control.propose(commands, Mode::Apply).await?.into_iter().collect::<Result<_, _>>()?)
}

/// Makes `operation` the running one, and returns its number.
pub(crate) fn begin(state: &mut BackupState, operation: Operation) -> Result<u64> {
    if let Some(running) = &state.running {
        return Err(failed(format!(
            "Another backup operation ({}) is running. See `corelane backup status`.",
            running.kind.name()
        )));
    }
    let number = state.finished.first().map_or(0, |last| last.number) + 1;
    state.running = Some(Operation { number, ..operation });
    Ok(number)
}

/// Marks the running operation as canceled, fences its driver, and returns its number.
pub(crate) fn cancel(state: &mut BackupState) -> Result<u64> {
    let running = state.running.as_mut().ok_or_else(|| failed("No backup operation is running."))?;
    if running.phase == Phase::Finishing {
        return Err(failed("The operation is finishing, and can no longer be canceled."));
    }
    (running.is_canceled, running.token) = (true, 0);
    Ok(running.number)
}

/// Moves the running operation to the finished ones.
pub(crate) fn finish(state: &mut BackupState, outcome: &Result, now_ms: i64) {
    let Some(operation) = state.running.take() else { return };
    if operation.kind == OperationKind::Create {
        state.last_attempt_ms = now_ms;
        // A backup is complete before the older ones are deleted.
        if operation.phase == Phase::Finishing {
            state.last_success_ms = operation.started_ms;
        }
        state.failures = if outcome.is_ok() { 0 } else { state.failures + u64::from(!operation.is_canceled) };
    }
    let error = outcome.as_ref().err().map(stored_message);
    // Of the arguments, only the notes remain of interest.
    let arguments: serde_json::Value = serde_json::from_str(&operation.arguments).unwrap_or_default();
    let notes = arguments["notes"].as_array().filter(|notes| !notes.is_empty() && !operation.is_canceled);
    let arguments = notes.map(|notes| serde_json::json!({ "notes": notes }).to_string()).unwrap_or_default();
    state.finished.insert(0, Operation { error, arguments, ..operation });
    state.finished.truncate(FINISHED_MAX);
}

pub(crate) fn stored_message(error: &Error) -> String {
    error.to_string().chars().take(ERROR_CHARS_MAX).collect()
}

pub(crate) fn superseded() -> Error {
    failed("The operation was canceled, or another node has taken it over.")
}

/// Asserts what holds for every change, whichever driver makes it and however late.
fn assert_transition(before: &BackupState, after: &BackupState) {
    assert!(after.last_backup_id >= before.last_backup_id, "backup ids do not decrease");
    let Some(old) = &before.running else { return };
    let Some(new) = after.running.as_ref().or(after.finished.first()) else {
        unreachable!("an operation ends with a recorded outcome")
    };
    assert_eq!((new.number, new.kind), (old.number, old.kind), "one operation runs at a time");
    if old.is_canceled {
        assert!(new.is_canceled && new.phase == old.phase, "a canceled operation does not proceed");
    } else if new.is_canceled {
        assert_eq!(new.token, 0, "a cancellation fences the driver");
        assert_ne!(new.phase, Phase::Finishing, "a finishing operation is not canceled");
    }
}
