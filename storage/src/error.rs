//! The error types of the storage crate.
//!
//! [`StorageError`] covers startup, shutdown and maintenance, and usually needs an operator's attention.
//! [`StageError`] is for produce requests and [`ReadError`] is for fetch requests; the broker maps both to
//! Kafka error codes in one place.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::format::{UPGRADE_MARK, explain_incompatible_format};
use crate::types::{LogId, Offset, ProducerEpoch, Sequence};

/// The process (`EMFILE`) or the system (`ENFILE`) is out of file descriptors. Neither has an
/// [`io::ErrorKind`].
const EMFILE: i32 = 24;
const ENFILE: i32 = 23;

/// An error during startup, shutdown, a checkpoint, or an operation on a partition.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StorageError {
    /// A file operation failed.
    #[error("cannot {operation} {path}: {cause}")]
    Io {
        /// The operation, as a verb such as `open` or `sync`.
        operation: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        cause: Arc<io::Error>,
    },
    /// A write or sync of the commit log failed, and nothing is accepted until restart. Holds the original
    /// cause.
    #[error("the commit log has failed and rejects writes until restart: {0}")]
    Poisoned(Arc<str>),
    /// A directory or a backup has an older or a newer format version.
    #[error("{path} {}", explain_incompatible_format(*.version))]
    IncompatibleFormat {
        /// The file that records the version.
        path: PathBuf,
        /// The version that it records.
        version: u32,
    },
    /// The data directory has a missing or invalid format version.
    #[error("{path} {}", explain_unknown_format(.found))]
    UnknownFormat {
        /// The path of the `format` file.
        path: PathBuf,
        /// The content of the file. Empty if the file is missing.
        found: String,
    },
    /// Another process has locked the directory.
    #[error("{path} cannot be locked: {cause}")]
    Locked {
        /// The directory.
        path: PathBuf,
        /// The lock error, which describes the holder.
        #[source]
        cause: Arc<io::Error>,
    },
    /// A directory belongs to another broker, or contains files that this broker did not create.
    #[error("{path} cannot be used: {reason}")]
    ForeignDirectory {
        /// The directory.
        path: PathBuf,
        /// Why the directory cannot be used, and how to fix that.
        reason: String,
    },
    /// The directory is on an in-memory file system, and the configuration does not allow that.
    #[error(
        "{path} is on {kind}, which loses its data on reboot; use a disk, or set storage.volatile=true for \
         testing"
    )]
    Volatile {
        /// The directory.
        path: PathBuf,
        /// The type of the file system.
        kind: &'static str,
    },
    /// The directory's file system does not support direct I/O, and the configuration requires it.
    #[error(
        "{0} is on a file system without O_DIRECT; use another file system, or set storage.o_direct=false and \
         storage.segment.writes=buffered"
    )]
    NoDirectIo(PathBuf),
    /// Acknowledged data is missing or corrupt. At startup, this prevents the store from opening.
    #[error("{path} is corrupt: {reason}")]
    Corrupt {
        /// The file or directory.
        path: PathBuf,
        /// What is wrong, and where.
        reason: String,
    },
    /// The disk holds a log whose id the metadata log never issued, so the two belong to different brokers.
    #[error(
        "partition {name} (log {id}) exists on disk but is unknown to the metadata log; check whether the \
         directory belongs to another broker"
    )]
    UnknownLog {
        /// The id of the log.
        id: LogId,
        /// The partition name, if known.
        name: String,
    },
    /// Free disk space is below the reserve. This condition clears once space is available again.
    #[error("free disk space is below the reserve")]
    NoSpace,
    /// The partition was deleted, or the store was closed.
    #[error("the partition was deleted or the store was closed")]
    Gone,
    /// The operation was requested under a leader epoch that has been fenced.
    #[error("the partition has a newer leader epoch")]
    Fenced,
    /// The partition is offline because its files have failed. Other partitions of the shard are unaffected.
    #[error("log {0} is offline because its files have failed")]
    Offline(LogId),
    /// The requested offset is outside the log.
    #[error("offset is out of range ({start} to {end})")]
    OffsetOutOfRange {
        /// The log start offset.
        start: Offset,
        /// The log end offset.
        end: Offset,
    },
}

impl StorageError {
    pub(crate) fn io(operation: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |cause| Self::Io { operation, path, cause: Arc::new(cause) }
    }

    pub(crate) fn corrupt(path: impl Into<PathBuf>, reason: impl Into<String>) -> Self {
        Self::Corrupt { path: path.into(), reason: reason.into() }
    }

    pub(crate) fn foreign_dir(path: impl Into<PathBuf>, reason: impl Into<String>) -> Self {
        Self::ForeignDirectory { path: path.into(), reason: reason.into() }
    }

    /// Returns the affected file or directory of an I/O or corruption error.
    pub fn path(&self) -> Option<&std::path::Path> {
        match self {
            Self::Io { path, .. } | Self::Corrupt { path, .. } => Some(path),
            _ => None,
        }
    }

    /// Returns the error for a file that was opened, but only by using one of the last reserved file
    /// descriptors.
    pub(crate) fn out_of_descriptors(path: impl Into<PathBuf>) -> Self {
        Self::io("open", path)(io::Error::from_raw_os_error(EMFILE))
    }

    /// Returns whether the error is due to a lack of file descriptors.
    pub(crate) fn is_out_of_descriptors(&self) -> bool {
        let Self::Io { cause, .. } = self else { return false };
        cause.raw_os_error().is_some_and(|errno| [EMFILE, ENFILE].contains(&errno))
    }

    /// Returns whether the error is due to a temporary lack of file descriptors or memory.
    pub fn is_resource_exhausted(&self) -> bool {
        let Self::Io { cause, .. } = self else { return false };
        cause.kind() == io::ErrorKind::OutOfMemory || self.is_out_of_descriptors()
    }

    /// Returns whether a file failed to return the data that was written to it.
    pub fn is_corruption(&self) -> bool {
        matches!(self, Self::Corrupt { .. }) || matches!(self, Self::Io { cause, .. } if is_data_loss(cause))
    }

    /// Returns whether the error is due to a lack of disk space or an exceeded quota.
    pub fn is_no_space(&self) -> bool {
        match self {
            Self::Io { cause, .. } => {
                matches!(cause.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
            }
            Self::NoSpace => true,
            _ => false,
        }
    }
}

/// Returns whether a read failed because of a bad sector, or a truncated or missing file.
pub fn is_data_loss(error: &io::Error) -> bool {
    const EIO: i32 = 5;
    matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::NotFound)
        || error.raw_os_error() == Some(EIO)
}

/// The reason why a batch was rejected. The log is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StageError {
    /// The commit log or the dirty budget is full. Only returned by calls that do not wait, such as
    /// `Log::try_append`.
    #[error("the commit log is temporarily full")]
    Full,
    /// Free disk space is below the reserve (`KAFKA_STORAGE_ERROR`, retriable).
    #[error("free disk space is below the reserve")]
    NoSpace,
    /// The commit log has failed (`KAFKA_STORAGE_ERROR`).
    #[error("the commit log has failed")]
    Poisoned,
    /// The partition's files have failed (`KAFKA_STORAGE_ERROR`).
    #[error("the partition is offline because its files have failed")]
    Offline,
    /// The partition was deleted or the store was closed (`NOT_LEADER_OR_FOLLOWER`).
    #[error("the partition was deleted or the store was closed")]
    Gone,
    /// The batch is larger than the commit log, or a memory log, can ever accept (`MESSAGE_TOO_LARGE`).
    #[error("the batch is larger than {max} bytes")]
    TooLarge {
        /// The maximum batch size, in bytes.
        max: usize,
    },
    /// The header is invalid or does not match the batch, or offsets would overflow (`INVALID_RECORD`).
    #[error("the batch is malformed")]
    Invalid,
    /// The leader epoch has been fenced, or the log is being truncated (`NOT_LEADER_OR_FOLLOWER`).
    #[error("the leader epoch has been fenced")]
    Fenced,
    /// A follower's batch does not start at the log end offset.
    #[error("the batch does not start at the log end offset {end}")]
    NotAtEnd {
        /// The log end offset.
        end: Offset,
    },
    /// Too many idempotent batches are above the high watermark (`NOT_ENOUGH_REPLICAS`).
    #[error("too many batches are waiting for replication")]
    TooManyUncommitted,
    /// The batch leaves a sequence gap, or is older than its producer's last five batches
    /// (`OUT_OF_ORDER_SEQUENCE_NUMBER`).
    #[error("out-of-order sequence; expected {expected}")]
    OutOfOrderSequence {
        /// The next expected sequence.
        expected: Sequence,
    },
    /// The producer has been fenced by a newer epoch (`INVALID_PRODUCER_EPOCH`).
    #[error("the producer was fenced; its current epoch is {current}")]
    InvalidProducerEpoch {
        /// The producer's current epoch.
        current: ProducerEpoch,
    },
    /// The log already has different records with the same producer id and sequences.
    #[error("different records were already written with these sequence numbers")]
    ConflictingRecords,
    /// The producer is new to the log, and its client has exhausted its share of the producer state memory.
    #[error("the client has too many producers")]
    TooManyProducers,
    /// The producer has an open transaction that the batch does not belong to (`INVALID_TXN_STATE`).
    #[error("the producer has another transaction open")]
    ConflictingTransaction,
    /// The transaction that the batch was verified for has ended, or was never seen to start.
    #[error("the partition is not known to be in the transaction")]
    TransactionMismatch,
}

/// The reason why a read failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReadError {
    /// The offset is below the log start offset or above the log end offset (`OFFSET_OUT_OF_RANGE`).
    #[error("offset is out of range ({start} to {end})")]
    OffsetOutOfRange {
        /// The log start offset.
        start: Offset,
        /// The log end offset.
        end: Offset,
    },
    /// The partition was deleted (`NOT_LEADER_OR_FOLLOWER`).
    #[error("the partition was deleted or the store was closed")]
    Gone,
    /// The data could not be read (`KAFKA_STORAGE_ERROR`).
    #[error("{0}")]
    Storage(StorageError),
}

impl From<StorageError> for ReadError {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Gone => Self::Gone,
            other => Self::Storage(other),
        }
    }
}

/// Explains a `format` file that has no version.
fn explain_unknown_format(found: &str) -> String {
    if found.is_empty() {
        return "is missing or empty: the directory is a backup (restore it with `corelane backup restore`), \
                an incomplete restore or copy, or was written by another program"
            .to_owned();
    }
    if found.starts_with(UPGRADE_MARK) {
        return "shows that `corelane upgrade` was interrupted; run it again".to_owned();
    }
    format!("contains {found:?}: the file is corrupt, or was written by another program")
}
