//! Appends on their way to the log, in order, each with what is to be done when it is durable or has failed.
//!
//! Results may be reported in any order; they take effect in the order of the log. So what is in memory after a result
//! is what a replay of the log up to there would give.

use std::collections::VecDeque;
use std::rc::Rc;

use storage::Origin;
use wire::kafka::offset_commit::OffsetCommitResponse;
use wire::kafka::{ErrorCode, Str};

use super::classic::Written;
use super::deletion::Deletion;
use super::memory::GroupMemory;
use super::records::Record;

/// Names an append of one coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AppendId(u64);

/// Records to be appended, in this order, after those of all earlier appends.
#[derive(Clone, Debug, PartialEq)]
pub struct Append {
    /// To be given back with the result.
    pub id: AppendId,
    /// At least one.
    pub records: Rc<[Record]>,
}

/// What an append was for.
#[derive(Debug)]
pub(super) enum After<T> {
    /// A group as it is now.
    Group(Box<Written>),
    /// Changes of this consumer group.
    Consumer(Str),
    /// Positions.
    OffsetCommit { token: T, response: OffsetCommitResponse },
    /// Those of a transaction that has committed.
    Settled(T),
    /// Positions that are deleted on request.
    OffsetDelete { token: T, codes: Vec<ErrorCode> },
    /// Groups that are deleted on request.
    DeleteGroups(Box<Deletion<T>>),
    /// Positions that are forgotten, and groups with nothing left.
    Sweep { groups: Vec<Str> },
}

/// The outcome of an append: the error is what the log said.
pub type AppendResult = Result<(), ErrorCode>;

#[derive(Debug)]
struct Pending<T> {
    id: AppendId,
    records: Rc<[Record]>,
    /// Who is charged for it, and how much.
    charge: (Origin, usize),
    after: After<T>,
    result: Option<AppendResult>,
}

/// An append whose turn has come.
#[derive(Debug)]
pub(super) struct Finished<T> {
    pub(super) records: Rc<[Record]>,
    pub(super) after: After<T>,
    pub(super) result: AppendResult,
}

#[derive(Debug)]
pub(super) struct Appends<T> {
    queue: VecDeque<Pending<T>>,
    next: u64,
    memory: Rc<GroupMemory>,
}

impl<T> Appends<T> {
    pub(super) fn new(memory: &Rc<GroupMemory>) -> Self {
        Self { queue: VecDeque::new(), next: 0, memory: Rc::clone(memory) }
    }

    /// Whether somebody may have so many bytes more on their way. What is more than a quarter of the bound goes through when so
    /// much is left: refused, it would be sent again for ever.
    pub(super) fn allow(&self, origin: Origin, bytes: usize) -> bool {
        let pending = &self.memory.pending;
        pending.allow(origin, bytes.min(pending.limit() / 4), pending.limit())
    }

    pub(super) fn push(&mut self, origin: Origin, records: Vec<Record>, after: After<T>) -> Append {
        assert!(!records.is_empty(), "an append without records");
        let id = AppendId(self.next);
        self.next += 1;
        let bytes = records.iter().map(Record::pending_bytes).sum();
        self.memory.pending.take(origin, bytes);
        let records: Rc<[Record]> = records.into();
        self.queue.push_back(Pending {
            id,
            records: Rc::clone(&records),
            charge: (origin, bytes),
            after,
            result: None,
        });
        Append { id, records }
    }

    /// Notes a result. An append that is not pending any more is passed over.
    pub(super) fn note(&mut self, id: AppendId, result: AppendResult) {
        // Ids are consecutive in the queue.
        let Some(first) = self.queue.front().map(|pending| pending.id.0) else { return };
        let Some(index) = id.0.checked_sub(first) else { return };
        if let Some(pending) = self.queue.get_mut(index as usize) {
            assert!(pending.id == id, "appends are numbered without gaps");
            pending.result.get_or_insert(result);
        }
    }

    /// The oldest append, when its result is known.
    pub(super) fn take_finished(&mut self) -> Option<Finished<T>> {
        let result = self.queue.front()?.result?;
        let Pending { records, after, charge, .. } = self.queue.pop_front()?;
        self.memory.pending.give_back(charge.0, charge.1);
        Some(Finished { records, after, result })
    }

    /// Every append, as if it had failed; for a coordinator that is moved away.
    pub(super) fn take_all(&mut self, error: ErrorCode) -> Vec<Finished<T>> {
        let pending = &self.memory.pending;
        let finished = |Pending { records, after, charge, .. }| {
            pending.give_back(charge.0, charge.1);
            Finished { records, after, result: Err(error) }
        };
        self.queue.drain(..).map(finished).collect()
    }

    /// Records on their way to the log, oldest first, of the appends before `unstaged`.
    pub(super) fn records(&self, unstaged: Option<AppendId>) -> impl Iterator<Item = &Record> {
        let staged =
            self.queue.iter().take_while(move |pending| unstaged.is_none_or(|first| pending.id < first));
        // One that is known to have failed, and waits for its turn to take effect, is not on its way.
        staged.filter(|pending| !matches!(pending.result, Some(Err(_)))).flat_map(|pending| &*pending.records)
    }
}

impl<T> Drop for Appends<T> {
    fn drop(&mut self) {
        for Pending { charge, .. } in &self.queue {
            self.memory.pending.give_back(charge.0, charge.1);
        }
    }
}

/// What a client is told when the log refused.
pub(crate) fn client_error(log_error: ErrorCode) -> ErrorCode {
    match log_error {
        // After an error of storage Kafka sends clients away, for another broker takes over. Here the same one serves again when
        // its disk does.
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
