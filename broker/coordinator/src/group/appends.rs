//! Tracks appends that are not yet durable, and the action to take when each completes.
//!
//! Results may be reported in any order, but they take effect in log order. After each result, the in-memory
//! state therefore equals a replay of the log up to that append.

use std::collections::VecDeque;
use std::rc::Rc;

use reactor::resource::ClientKey;
use wire::kafka::offset_commit::OffsetCommitResponse;
use wire::kafka::{ErrorCode, Str};

use super::classic::GroupWrite;
use super::deletion::Deletion;
use super::memory::GroupMemory;
use super::records::Record;

/// Identifies an append within one coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AppendId(u64);

/// Records that the runtime must append in order, after those of all earlier appends.
#[derive(Clone, Debug, PartialEq)]
pub struct Append {
    /// The ID to pass to `append_finished` with the result.
    pub id: AppendId,
    /// The records to append. Never empty.
    pub records: Rc<[Record]>,
}

/// The purpose of an append, with the state needed to complete it.
#[derive(Debug)]
pub(super) enum Completion<T> {
    /// The metadata record of a classic group.
    Group(Box<GroupWrite>),
    /// Changes to the consumer group with this ID.
    Consumer(Str),
    /// The offsets of an `OffsetCommit` request.
    OffsetCommit { token: T, response: OffsetCommitResponse },
    /// The offsets of a committed transaction.
    TxnOffsets(T),
    /// Tombstones for an `OffsetDelete` request.
    OffsetDelete { token: T, codes: Vec<ErrorCode> },
    /// One step of a `DeleteGroups` request.
    DeleteGroups(Box<Deletion<T>>),
    /// Tombstones for expired offsets, and for the empty `groups` that are deleted with them.
    Sweep { groups: Vec<Str> },
}

/// The outcome of an append. The error is the log's own, before mapping by `client_error`.
pub type AppendResult = Result<(), ErrorCode>;

#[derive(Debug)]
struct PendingAppend<T> {
    id: AppendId,
    records: Rc<[Record]>,
    /// The client that is charged for this append, and the number of bytes.
    charge: (ClientKey, usize),
    completion: Completion<T>,
    result: Option<AppendResult>,
}

/// An append whose result is known, as are the results of all earlier appends.
#[derive(Debug)]
pub(super) struct FinishedAppend<T> {
    pub(super) records: Rc<[Record]>,
    pub(super) completion: Completion<T>,
    pub(super) result: AppendResult,
}

/// The appends of one coordinator that have not yet taken effect, in log order.
#[derive(Debug)]
pub(super) struct AppendQueue<T> {
    queue: VecDeque<PendingAppend<T>>,
    next_id: u64,
    memory: Rc<GroupMemory>,
}

impl<T> AppendQueue<T> {
    pub(super) fn new(memory: &Rc<GroupMemory>) -> Self {
        Self { queue: VecDeque::new(), next_id: 0, memory: Rc::clone(memory) }
    }

    /// Returns whether a client may have `bytes` more in flight to the log.
    ///
    /// An append larger than a quarter of the limit counts as a quarter. Otherwise it could never be
    /// admitted, and the client would retry forever.
    pub(super) fn has_capacity(&self, client_key: ClientKey, bytes: usize) -> bool {
        let pending = &self.memory.pending;
        pending.allows(client_key, bytes.min(pending.limit() / 4), pending.limit())
    }

    pub(super) fn push(
        &mut self,
        client_key: ClientKey,
        records: Vec<Record>,
        completion: Completion<T>,
    ) -> Append {
        assert!(!records.is_empty(), "an append must contain at least one record");
        let id = AppendId(self.next_id);
        self.next_id += 1;
        let bytes = records.iter().map(Record::pending_bytes).sum();
        self.memory.pending.charge(client_key, bytes);
        let records: Rc<[Record]> = records.into();
        self.queue.push_back(PendingAppend {
            id,
            records: Rc::clone(&records),
            charge: (client_key, bytes),
            completion,
            result: None,
        });
        Append { id, records }
    }

    /// Stores the result of an append. Does nothing if the append is no longer pending.
    pub(super) fn set_result(&mut self, id: AppendId, result: AppendResult) {
        // IDs in the queue are consecutive.
        let Some(first) = self.queue.front().map(|pending| pending.id.0) else { return };
        let Some(index) = id.0.checked_sub(first) else { return };
        if let Some(pending) = self.queue.get_mut(index as usize) {
            assert!(pending.id == id, "append IDs must be consecutive");
            pending.result.get_or_insert(result);
        }
    }

    /// Removes and returns the oldest append if its result is known.
    pub(super) fn take_finished(&mut self) -> Option<FinishedAppend<T>> {
        let result = self.queue.front()?.result?;
        let PendingAppend { records, completion, charge, .. } = self.queue.pop_front()?;
        self.memory.pending.release(charge.0, charge.1);
        Some(FinishedAppend { records, completion, result })
    }

    /// Removes all appends and fails them with `error`. Used when the coordinator is unloaded.
    pub(super) fn fail_all(&mut self, error: ErrorCode) -> Vec<FinishedAppend<T>> {
        let pending = &self.memory.pending;
        let finished = |PendingAppend { records, completion, charge, .. }| {
            pending.release(charge.0, charge.1);
            FinishedAppend { records, completion, result: Err(error) }
        };
        self.queue.drain(..).map(finished).collect()
    }

    /// Returns the in-flight records, oldest first. If `unstaged` is set, stops before that append.
    pub(super) fn records(&self, unstaged: Option<AppendId>) -> impl Iterator<Item = &Record> {
        let staged =
            self.queue.iter().take_while(move |pending| unstaged.is_none_or(|first| pending.id < first));
        // Skip appends that have already failed and are only waiting for earlier results.
        staged.filter(|pending| !matches!(pending.result, Some(Err(_)))).flat_map(|pending| &*pending.records)
    }
}

impl<T> Drop for AppendQueue<T> {
    fn drop(&mut self) {
        for PendingAppend { charge, .. } in &self.queue {
            self.memory.pending.release(charge.0, charge.1);
        }
    }
}

/// Maps an error from the log to the error code that a client of the coordinator receives.
pub(crate) fn client_error(log_error: ErrorCode) -> ErrorCode {
    match log_error {
        // On a storage error Kafka returns `NOT_COORDINATOR`, because another broker takes over. Here the
        // same broker resumes once its disk recovers.
        ErrorCode::UnknownTopicOrPartition
        | ErrorCode::NotEnoughReplicas
        | ErrorCode::RequestTimedOut
        | ErrorCode::KafkaStorageError => ErrorCode::CoordinatorNotAvailable,
        ErrorCode::NotLeaderOrFollower => ErrorCode::NotCoordinator,
        ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge | ErrorCode::InvalidFetchSize => {
            ErrorCode::UnknownServerError
        }
        other => other,
    }
}
