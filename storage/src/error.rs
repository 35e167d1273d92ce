//! The error types of the storage crate.
//!
//! [`StorageError`] covers startup, shutdown and maintenance, and usually needs an operator's attention.
//! [`StageError`] is for produce requests and [`ReadError`] is for fetch requests; the broker maps both to
//! Kafka error codes in one place.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::types::{LogId, Offset, ProducerEpoch, Sequence};

/// The process (`EMFILE`) or the system (`ENFILE`) is out of file descriptors. Neither has an
/// [`io::ErrorKind`].
const EMFILE: i32 = 24;
const ENFILE: i32 = 23;

/// An error during startup, shutdown, a checkpoint, or an operation on a partition.
#[derive(Clone, Debug)]
pub enum StorageError {
    /// A file operation failed.
    Io {
        /// The operation, as a verb such as `open` or `sync`.
        operation: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        cause: Arc<io::Error>,
    },
    /// A write or sync of the commit log failed, and nothing is accepted until restart. Holds the original
    /// cause.
    Poisoned(Arc<str>),
    /// The data directory has a missing or unsupported format version.
    UnknownFormat {
        /// The path of the `format` file.
        path: PathBuf,
        /// The content of the file. Empty if the file is missing.
        found: String,
    },
    /// Another process has locked the directory.
    Locked {
        /// The directory.
        path: PathBuf,
        /// The lock error, which describes the holder.
        cause: Arc<io::Error>,
    },
    /// A directory belongs to another broker, or contains files that this broker did not create.
    ForeignDirectory {
        /// The directory.
        path: PathBuf,
        /// Why the directory cannot be used, and how to fix that.
        reason: String,
    },
    /// The directory is on an in-memory file system, and the configuration does not allow that.
    Volatile {
        /// The directory.
        path: PathBuf,
        /// The type of the file system.
        kind: &'static str,
    },
    /// The directory's file system does not support direct I/O, and the configuration requires it.
    NoDirectIo(PathBuf),
    /// Acknowledged data is missing or corrupt. At startup, this prevents the store from opening.
    Corrupt {
        /// The file or directory.
        path: PathBuf,
        /// What is wrong, and where.
        reason: String,
    },
    /// The disk holds a log whose id the metadata log never issued, so the two belong to different brokers.
    UnknownLog {
        /// The id of the log.
        id: LogId,
        /// The partition name, if known.
        name: String,
    },
    /// Free disk space is below the reserve. This condition clears once space is available again.
    NoSpace,
    /// The partition was deleted, or the store was closed.
    Gone,
    /// The operation was requested under a leader epoch that has been fenced.
    Fenced,
    /// The partition is offline because its files have failed. Other partitions of the shard are unaffected.
    Offline(LogId),
    /// The requested offset is outside the log.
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

impl fmt::Display for StorageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io { operation, path, cause } => {
                write!(f, "cannot {operation} {}: {cause}", path.display())
            }
            Self::Poisoned(cause) => {
                write!(f, "the commit log has failed and rejects writes until restart: {cause}")
            }
            Self::UnknownFormat { path, found } if found.is_empty() => write!(
                f,
                "{} is missing or empty: the directory is a backup (restore it with `corelane backup \
                 restore`), an incomplete restore or copy, or was written by another version of \
                 corelane",
                path.display()
            ),
            Self::UnknownFormat { path, found } => write!(
                f,
                "{} contains {found:?}: the data was written by another version of corelane and \
                 cannot be read; run that version, or restore a backup taken before it ran",
                path.display()
            ),
            Self::Locked { path, cause } => write!(f, "{} cannot be locked: {cause}", path.display()),
            Self::ForeignDirectory { path, reason } => {
                write!(f, "{} cannot be used: {reason}", path.display())
            }
            Self::Volatile { path, kind } => write!(
                f,
                "{} is on {kind}, which loses its data on reboot; use a disk, or set \
                 storage.volatile=true for testing",
                path.display()
            ),
            Self::NoDirectIo(path) => write!(
                f,
                "{} is on a file system without O_DIRECT; use another file system, or set \
                 storage.o_direct=false for testing",
                path.display()
            ),
            Self::Corrupt { path, reason } => write!(f, "{} is corrupt: {reason}", path.display()),
            Self::UnknownLog { id, name } => write!(
                f,
                "partition {name} (log {id}) exists on disk but is unknown to the metadata log; check \
                 whether the directory belongs to another broker"
            ),
            Self::NoSpace => f.write_str("free disk space is below the reserve"),
            Self::Fenced => f.write_str("the partition has a newer leader epoch"),
            Self::Gone => f.write_str("the partition was deleted or the store was closed"),
            Self::Offline(id) => write!(f, "log {id} is offline because its files have failed"),
            Self::OffsetOutOfRange { start, end } => {
                write!(f, "offset is out of range ({start} to {end})")
            }
        }
    }
}

impl std::error::Error for StorageError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Io { cause, .. } | Self::Locked { cause, .. } => Some(&**cause),
            _ => None,
        }
    }
}

/// The reason why a batch was rejected. The log is unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StageError {
    /// The commit log or the dirty budget is full. Only returned by calls that do not wait, such as
    /// `Log::try_append`.
    Full,
    /// Free disk space is below the reserve (`KAFKA_STORAGE_ERROR`, retriable).
    NoSpace,
    /// The commit log has failed (`KAFKA_STORAGE_ERROR`).
    Poisoned,
    /// The partition's files have failed (`KAFKA_STORAGE_ERROR`).
    Offline,
    /// The partition was deleted or the store was closed (`NOT_LEADER_OR_FOLLOWER`).
    Gone,
    /// The batch is larger than the commit log can ever accept (`MESSAGE_TOO_LARGE`).
    TooLarge {
        /// The maximum batch size, in bytes.
        max: usize,
    },
    /// The header is invalid or does not match the batch, or offsets would overflow (`INVALID_RECORD`).
    Invalid,
    /// The leader epoch has been fenced, or the log is being truncated (`NOT_LEADER_OR_FOLLOWER`).
    Fenced,
    /// A follower's batch does not start at the log end offset.
    NotAtEnd {
        /// The log end offset.
        end: Offset,
    },
    /// Too many idempotent batches are above the high watermark (`NOT_ENOUGH_REPLICAS`).
    TooManyUncommitted,
    /// The batch leaves a sequence gap, or is older than its producer's last five batches
    /// (`OUT_OF_ORDER_SEQUENCE_NUMBER`).
    OutOfOrderSequence {
        /// The next expected sequence.
        expected: Sequence,
    },
    /// The producer has been fenced by a newer epoch (`INVALID_PRODUCER_EPOCH`).
    InvalidProducerEpoch {
        /// The producer's current epoch.
        current: ProducerEpoch,
    },
    /// The log already has different records with the same producer id and sequences.
    ConflictingRecords,
    /// The producer is new to the log, and its client has exhausted its share of the producer state memory.
    TooManyProducers,
    /// The producer has an open transaction that the batch does not belong to (`INVALID_TXN_STATE`).
    ConflictingTransaction,
    /// The transaction that the batch was verified for has ended, or was never seen to start.
    TransactionMismatch,
}

impl fmt::Display for StageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Full => f.write_str("the commit log is temporarily full"),
            Self::NoSpace => f.write_str("free disk space is below the reserve"),
            Self::Poisoned => f.write_str("the commit log has failed"),
            Self::Offline => f.write_str("the partition is offline because its files have failed"),
            Self::Gone => f.write_str("the partition was deleted or the store was closed"),
            Self::TooLarge { max } => write!(f, "the batch is larger than {max} bytes"),
            Self::Invalid => f.write_str("the batch is malformed"),
            Self::Fenced => f.write_str("the leader epoch has been fenced"),
            Self::NotAtEnd { end } => write!(f, "the batch does not start at the log end offset {end}"),
            Self::TooManyUncommitted => f.write_str("too many batches are waiting for replication"),
            Self::OutOfOrderSequence { expected } => write!(f, "out-of-order sequence; expected {expected}"),
            Self::InvalidProducerEpoch { current } => {
                write!(f, "the producer was fenced; its current epoch is {current}")
            }
            Self::ConflictingRecords => {
                f.write_str("different records were already written with these sequence numbers")
            }
            Self::ConflictingTransaction => f.write_str("the producer has another transaction open"),
            Self::TransactionMismatch => f.write_str("the partition is not known to be in the transaction"),
            Self::TooManyProducers => f.write_str("the client has too many producers"),
        }
    }
}

impl std::error::Error for StageError {}

/// The reason why a read failed.
#[derive(Clone, Debug)]
pub enum ReadError {
    /// The offset is below the log start offset or above the log end offset (`OFFSET_OUT_OF_RANGE`).
    OffsetOutOfRange {
        /// The log start offset.
        start: Offset,
        /// The log end offset.
        end: Offset,
    },
    /// The partition was deleted (`NOT_LEADER_OR_FOLLOWER`).
    Gone,
    /// The data could not be read (`KAFKA_STORAGE_ERROR`).
    Storage(StorageError),
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OffsetOutOfRange { start, end } => {
                write!(f, "offset is out of range ({start} to {end})")
            }
            Self::Gone => f.write_str("the partition was deleted or the store was closed"),
            Self::Storage(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for ReadError {}

impl From<StorageError> for ReadError {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Gone => Self::Gone,
            other => Self::Storage(other),
        }
    }
}
