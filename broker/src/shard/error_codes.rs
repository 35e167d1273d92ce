//! What goes wrong with an append or in storage, as Kafka's codes and in words for clients: the one place that says so.

use storage::types::{LeaderEpoch, Sequence};
use storage::{StageError, StorageError};
use wire::kafka::error_code::ErrorCode;

/// Why a batch was not appended, or is not known to be committed.
#[derive(Debug, Clone)]
pub enum AppendError {
    /// This shard does not lead the partition (any more).
    NotLeader,
    /// A batch of its producer before this one was refused.
    BehindRefused,
    /// It is out of order, if this shard still leads: [`Partition::settle`](super::partition::Partition::settle) finds that out.
    GapInDoubt {
        /// In which the log was asked.
        epoch: LeaderEpoch,
        /// What it wants next.
        expected: Sequence,
    },
    /// The producer is not known, and one of its batches before this may have been refused; or its id is none for clients.
    UnknownProducer,
    /// The log would need a new file for it, and the file system has few inodes left.
    FewInodes,
    /// Fewer replicas are in sync than `min.insync.replicas`.
    TooFewReplicas {
        /// The log has the batch, and it may be committed yet.
        is_appended: bool,
    },
    /// The log did not take it.
    Stage(StageError),
    /// The log took it and could not make it durable.
    Storage(StorageError),
}

impl AppendError {
    /// The code that Kafka answers in this case.
    pub fn code(&self) -> ErrorCode {
        match self {
            AppendError::NotLeader | AppendError::GapInDoubt { .. } => ErrorCode::NotLeaderOrFollower,
            AppendError::BehindRefused => ErrorCode::OutOfOrderSequenceNumber,
            AppendError::UnknownProducer => ErrorCode::UnknownProducerId,
            AppendError::FewInodes => ErrorCode::KafkaStorageError,
            AppendError::TooFewReplicas { is_appended: false } => ErrorCode::NotEnoughReplicas,
            AppendError::TooFewReplicas { is_appended: true } => ErrorCode::NotEnoughReplicasAfterAppend,
            AppendError::Stage(error) => stage_code(error),
            AppendError::Storage(error) => storage_code(error),
        }
    }

    /// Whether the log judged it by its number: it is not the first of its producer that is missing.
    pub fn is_verdict_on_the_number(&self) -> bool {
        use StageError::{InvalidProducerEpoch, OtherRecords, OutOfOrderSequence};
        matches!(
            self,
            AppendError::GapInDoubt { .. }
                | AppendError::Stage(OutOfOrderSequence { .. } | InvalidProducerEpoch { .. } | OtherRecords)
        )
    }

    /// Whether the log judged the batch, so that Kafka's answer names the log's start.
    pub fn is_verdict_on_the_batch(&self) -> bool {
        self.is_verdict_on_the_number()
            || matches!(
                self,
                AppendError::BehindRefused
                    | AppendError::UnknownProducer
                    | AppendError::Stage(StageError::Invalid)
            )
    }

    /// Whether the code does not say it all.
    pub fn has_message(&self) -> bool {
        !matches!(
            self,
            AppendError::NotLeader
                | AppendError::GapInDoubt { .. }
                | AppendError::BehindRefused
                | AppendError::UnknownProducer
                | AppendError::TooFewReplicas { .. }
                | AppendError::Stage(
                    StageError::OutOfOrderSequence { .. } | StageError::InvalidProducerEpoch { .. }
                )
        )
    }

    /// What the client is told beside the code.
    pub fn message(&self) -> Option<String> {
        match self {
            AppendError::Stage(StageError::OtherRecords) => Some(OTHER_RECORDS.to_owned()),
            AppendError::Stage(StageError::ProducersFull) => Some(PRODUCERS_FULL.to_owned()),
            AppendError::Stage(StageError::NoSpace) => Some(NO_SPACE.to_owned()),
            AppendError::Stage(error) => self.has_message().then(|| error.to_string()),
            AppendError::Storage(error) => Some(error.to_string()),
            AppendError::FewInodes => Some(FEW_INODES.to_owned()),
            AppendError::NotLeader
            | AppendError::GapInDoubt { .. }
            | AppendError::BehindRefused
            | AppendError::UnknownProducer
            | AppendError::TooFewReplicas { .. } => None,
        }
    }
}

/// What the user of a producer reads that is refused.
const PRODUCERS_FULL: &str = "This client has had more idempotent producers lately than its share of producer.state.bytes lets the \
    broker remember. New ones are taken when others have been idle for a quarter of an hour; those that are known go on. Use one \
    producer for many records.";

/// What the user of a producer reads whose disk is full, also where the file system has a bound of its own.
const NO_SPACE: &str =
    "the broker's disk has less free space than its reserve, or its file system refuses writes";

/// What the user of a producer reads whose partition goes on when there are inodes again.
const FEW_INODES: &str = "they need a new file, and the broker's file system has few inodes left";

/// What the user of a producer reads that does not begin anew by itself.
const OTHER_RECORDS: &str = "The partition has other records of this producer id under the same sequence numbers: somebody else writes \
    with the same id. These records are not stored. Take a new producer id.";

fn stage_code(error: &StageError) -> ErrorCode {
    match error {
        StageError::Full | StageError::NoSpace | StageError::Poisoned | StageError::Offline => {
            ErrorCode::KafkaStorageError
        }
        StageError::Gone | StageError::Fenced | StageError::NotAtEnd { .. } => ErrorCode::NotLeaderOrFollower,
        StageError::TooLarge { .. } => ErrorCode::MessageTooLarge,
        StageError::Invalid => ErrorCode::InvalidRecord,
        StageError::InsideTransaction => ErrorCode::InvalidTxnState,
        // Clients send it again, and then its coordinator is asked.
        StageError::Uncommitted | StageError::OtherTransaction => ErrorCode::NotEnoughReplicas,
        StageError::OutOfOrderSequence { .. } => ErrorCode::OutOfOrderSequenceNumber,
        StageError::InvalidProducerEpoch { .. } => ErrorCode::InvalidProducerEpoch,
        // The one upon which Java, librdkafka and franz-go all begin anew by themselves, when they know the log's start.
        StageError::OtherRecords => ErrorCode::UnknownProducerId,
        // Clients give it to their users with its text. They would try again for minutes what passes when this client has been silent
        // for a while.
        StageError::ProducersFull => ErrorCode::PolicyViolation,
    }
}

/// The code that Kafka answers when storage fails.
pub fn storage_code(error: &StorageError) -> ErrorCode {
    match error {
        StorageError::Gone | StorageError::Fenced => ErrorCode::NotLeaderOrFollower,
        StorageError::OffsetOutOfRange { .. } => ErrorCode::OffsetOutOfRange,
        StorageError::Io { .. }
        | StorageError::Poisoned(_)
        | StorageError::UnknownFormat { .. }
        | StorageError::Locked { .. }
        | StorageError::NotOurs { .. }
        | StorageError::Volatile { .. }
        | StorageError::NoDirectIo(_)
        | StorageError::Corrupt { .. }
        | StorageError::UnknownLog { .. }
        | StorageError::NoSpace
        | StorageError::Offline(_) => ErrorCode::KafkaStorageError,
    }
}

#[cfg(test)]
mod tests {
    use storage::types::ProducerEpoch;

    use super::*;

    #[test]
    fn every_error_that_has_words_is_kept_until_they_are_told() {
        for error in [
            AppendError::NotLeader,
            AppendError::BehindRefused,
            AppendError::GapInDoubt { epoch: LeaderEpoch(1), expected: Sequence::ZERO },
            AppendError::UnknownProducer,
            AppendError::FewInodes,
            AppendError::Stage(StageError::OutOfOrderSequence { expected: Sequence::ZERO }),
            AppendError::Stage(StageError::InvalidProducerEpoch { current: ProducerEpoch(1) }),
            AppendError::Stage(StageError::OtherRecords),
            AppendError::Stage(StageError::ProducersFull),
            AppendError::Stage(StageError::Full),
            AppendError::Storage(StorageError::Gone),
        ] {
            assert_eq!(error.has_message(), error.message().is_some(), "{error:?}");
        }
    }
}
