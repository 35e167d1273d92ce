//! Maps append and storage errors to Kafka error codes and client-facing messages.

use storage::types::{LeaderEpoch, Sequence};
use storage::{StageError, StorageError};
use wire::kafka::error_code::ErrorCode;

/// The reason why a batch was not appended, or is not known to be committed.
#[derive(Debug, Clone)]
pub enum AppendError {
    /// This shard is not, or is no longer, the partition's leader.
    NotLeader,
    /// An earlier batch from the same producer was rejected and has not been retried yet.
    PredecessorRejected,
    /// The batch is out of sequence, provided that this shard is still the leader.
    /// [`Partition::resolve_error`](super::partition::Partition::resolve_error) checks that.
    UnconfirmedGap {
        /// The leader epoch in which the append was attempted.
        epoch: LeaderEpoch,
        /// The sequence number that the log expects next.
        expected: Sequence,
    },
    /// The producer is unknown and one of its earlier batches may have been rejected, or its ID is reserved
    /// for the broker.
    UnknownProducer,
    /// The batch needs a new segment file, but the file system is low on inodes.
    LowInodes,
    /// The ISR has fewer than `min.insync.replicas` members.
    NotEnoughReplicas {
        /// Whether the batch is already in the log, where it may still be committed.
        is_appended: bool,
    },
    /// A reserved header of one of the records is invalid. The message names it.
    InvalidHeader(Box<str>),
    /// The batch has too many records with reserved headers.
    TooManyReservedHeaders,
    /// The batch needs the partition's timers or message IDs, which are not up to date yet.
    Loading,
    /// The topic is a read-only mirror.
    Mirror,
    /// The log rejected the batch.
    Stage(StageError),
    /// The log accepted the batch but failed to make it durable.
    Storage(StorageError),
}

impl AppendError {
    /// Returns the error code that Kafka uses for this case.
    pub fn code(&self) -> ErrorCode {
        match self {
            AppendError::NotLeader | AppendError::UnconfirmedGap { .. } => ErrorCode::NotLeaderOrFollower,
            AppendError::PredecessorRejected => ErrorCode::OutOfOrderSequenceNumber,
            AppendError::UnknownProducer => ErrorCode::UnknownProducerId,
            AppendError::LowInodes => ErrorCode::KafkaStorageError,
            // All clients retry this error, and know that the batch was not stored.
            AppendError::NotEnoughReplicas { is_appended: false } | AppendError::Loading => {
                ErrorCode::NotEnoughReplicas
            }
            AppendError::NotEnoughReplicas { is_appended: true } => ErrorCode::NotEnoughReplicasAfterAppend,
            AppendError::Mirror => ErrorCode::PolicyViolation,
            AppendError::InvalidHeader(_) => ErrorCode::InvalidRecord,
            // The Java client splits the batch and resends it.
            AppendError::TooManyReservedHeaders => ErrorCode::MessageTooLarge,
            AppendError::Stage(error) => stage_error_code(error),
            AppendError::Storage(error) => storage_error_code(error),
        }
    }

    /// Returns whether the batch was rejected for its sequence number or producer epoch. Such a batch is not
    /// the first one missing from its producer.
    pub fn is_sequence_error(&self) -> bool {
        use StageError::{ConflictingRecords, InvalidProducerEpoch, OutOfOrderSequence};
        matches!(
            self,
            AppendError::UnconfirmedGap { .. }
                | AppendError::Stage(
                    OutOfOrderSequence { .. } | InvalidProducerEpoch { .. } | ConflictingRecords
                )
        )
    }

    /// Returns whether the log rejected the batch itself, in which case Kafka's response includes the log
    /// start offset.
    pub fn reports_log_start(&self) -> bool {
        self.is_sequence_error()
            || matches!(
                self,
                AppendError::PredecessorRejected
                    | AppendError::UnknownProducer
                    | AppendError::InvalidHeader(_)
                    | AppendError::Stage(StageError::Invalid)
            )
    }

    /// Returns whether the error has a message in addition to its code.
    pub fn has_message(&self) -> bool {
        !matches!(
            self,
            AppendError::NotLeader
                | AppendError::UnconfirmedGap { .. }
                | AppendError::PredecessorRejected
                | AppendError::UnknownProducer
                | AppendError::NotEnoughReplicas { .. }
                | AppendError::Stage(
                    StageError::OutOfOrderSequence { .. } | StageError::InvalidProducerEpoch { .. }
                )
        )
    }

    /// Returns the error message for the client, or `None` if the code is sufficient.
    pub fn message(&self) -> Option<String> {
        match self {
            AppendError::Stage(StageError::ConflictingRecords) => Some(SEQUENCE_CONFLICT.to_owned()),
            AppendError::Stage(StageError::TooManyProducers) => Some(PRODUCERS_FULL.to_owned()),
            AppendError::Stage(StageError::NoSpace) => Some(NO_SPACE.to_owned()),
            AppendError::Stage(error) => self.has_message().then(|| error.to_string()),
            AppendError::Storage(error) => Some(error.to_string()),
            AppendError::LowInodes => Some(LOW_INODES.to_owned()),
            AppendError::InvalidHeader(message) => Some(message.to_string()),
            AppendError::TooManyReservedHeaders => Some(TOO_MANY_RESERVED_HEADERS.to_owned()),
            AppendError::Mirror => Some(MIRROR.to_owned()),
            AppendError::Loading => Some(LOADING.to_owned()),
            AppendError::NotLeader
            | AppendError::UnconfirmedGap { .. }
            | AppendError::PredecessorRejected
            | AppendError::UnknownProducer
            | AppendError::NotEnoughReplicas { .. } => None,
        }
    }
}

/// The error message for a new producer whose client has used up its share of producer state.
const PRODUCERS_FULL: &str = "This client has created more idempotent producers than its share of producer.state.bytes allows. \
 Existing producers are unaffected, and new ones are accepted once others have been idle for 15 \
 minutes. Reuse producers instead of creating new ones.";

/// The error message for a write to a mirror.
const MIRROR: &str = "the topic is a read-only mirror; write to its source, or run `corelane link promote`";

/// The error message for a full disk or an exceeded file system quota.
const NO_SPACE: &str =
    "the broker's free disk space is below its reserve, or its file system is rejecting writes";

/// The error message for an append that can succeed once inodes are freed.
const LOW_INODES: &str = "the records need a new segment file, but the broker's file system is low on inodes";

/// The error message for a batch that is too large to inspect.
const TOO_MANY_RESERVED_HEADERS: &str =
    "the batch has too many records with delays, commands or message IDs; send smaller batches";

/// The error message for a batch that must wait for state that the leader derives from the log.
const LOADING: &str = "the leader is still loading the partition's timers or message IDs; retry later";

/// The error message for a sequence conflict. Users see it only if their client does not reset its producer
/// ID automatically.
const SEQUENCE_CONFLICT: &str = "The partition already has different records with this producer ID and these sequence numbers, so \
 another producer is using the same ID. The records were not stored. Obtain a new producer ID.";

fn stage_error_code(error: &StageError) -> ErrorCode {
    match error {
        StageError::Full | StageError::NoSpace | StageError::Poisoned | StageError::Offline => {
            ErrorCode::KafkaStorageError
        }
        StageError::Gone | StageError::Fenced | StageError::NotAtEnd { .. } => ErrorCode::NotLeaderOrFollower,
        StageError::TooLarge { .. } => ErrorCode::MessageTooLarge,
        StageError::Invalid => ErrorCode::InvalidRecord,
        StageError::ConflictingTransaction => ErrorCode::InvalidTxnState,
        // Clients retry this error, and the retry is verified with the transaction coordinator.
        StageError::TooManyUncommitted | StageError::TransactionMismatch => ErrorCode::NotEnoughReplicas,
        StageError::OutOfOrderSequence { .. } => ErrorCode::OutOfOrderSequenceNumber,
        StageError::InvalidProducerEpoch { .. } => ErrorCode::InvalidProducerEpoch,
        // On this code, the Java client, librdkafka and franz-go all reset their producer state
        // automatically, provided that they know the log start offset.
        StageError::ConflictingRecords => ErrorCode::UnknownProducerId,
        // Clients surface this code and its message to the application. With a retriable code they would
        // retry for minutes, although the condition only clears after the client has been idle for a while.
        StageError::TooManyProducers => ErrorCode::PolicyViolation,
    }
}

/// Returns the Kafka error code for a storage error.
pub fn storage_error_code(error: &StorageError) -> ErrorCode {
    match error {
        StorageError::Gone | StorageError::Fenced => ErrorCode::NotLeaderOrFollower,
        StorageError::OffsetOutOfRange { .. } => ErrorCode::OffsetOutOfRange,
        StorageError::Io { .. }
        | StorageError::Poisoned(_)
        | StorageError::IncompatibleFormat { .. }
        | StorageError::UnknownFormat { .. }
        | StorageError::Locked { .. }
        | StorageError::ForeignDirectory { .. }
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
    fn has_message_agrees_with_message() {
        for error in [
            AppendError::NotLeader,
            AppendError::PredecessorRejected,
            AppendError::UnconfirmedGap { epoch: LeaderEpoch(1), expected: Sequence::ZERO },
            AppendError::UnknownProducer,
            AppendError::LowInodes,
            AppendError::Stage(StageError::OutOfOrderSequence { expected: Sequence::ZERO }),
            AppendError::Stage(StageError::InvalidProducerEpoch { current: ProducerEpoch(1) }),
            AppendError::Stage(StageError::ConflictingRecords),
            AppendError::Stage(StageError::TooManyProducers),
            AppendError::Stage(StageError::Full),
            AppendError::Storage(StorageError::Gone),
        ] {
            assert_eq!(error.has_message(), error.message().is_some(), "{error:?}");
        }
    }
}
