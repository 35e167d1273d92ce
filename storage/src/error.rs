//! What can go wrong in storage.
//!
//! Three enums for three callers: [`StorageError`] for start, stop and operations (someone must look), [`StageError`]
//! for produce and [`ReadError`] for fetch (mapped to Kafka's codes by the broker, in one place).

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::types::{LogId, Offset, ProducerEpoch, Sequence};

/// The process, or the machine, has no descriptor left. These have no [`io::ErrorKind`] of their own.
const EMFILE: i32 = 24;
const ENFILE: i32 = 23;

/// An error of start, stop, checkpoint or a partition's operations.
#[derive(Clone, Debug)]
pub enum StorageError {
    /// A file operation failed; `doing` says which, on which path.
    Io {
        /// The operation, in words.
        doing: &'static str,
        /// The file or folder.
        path: PathBuf,
        /// What the system said.
        cause: Arc<io::Error>,
    },
    /// The commit log has failed a write or a sync: nothing is accepted until the next start. Kept cause.
    Poisoned(Arc<str>),
    /// The data folder has a format version that this program does not know.
    UnknownFormat {
        /// The file that says so.
        path: PathBuf,
        /// What it says.
        found: String,
    },
    /// Another process uses the folder.
    Locked {
        /// The folder.
        path: PathBuf,
        /// What the lock's owner left.
        cause: Arc<io::Error>,
    },
    /// A folder is another broker's, or has something in it that is.
    NotOurs {
        /// The folder.
        path: PathBuf,
        /// Whose it is, and what to do.
        what: String,
    },
    /// The folder's file system lies in memory, and that was not allowed.
    Volatile {
        /// The folder.
        path: PathBuf,
        /// The file system's name.
        kind: &'static str,
    },
    /// The folder's file system cannot write past the page cache, and that was not allowed.
    NoDirectIo(PathBuf),
    /// Acknowledged bytes are missing or changed: the start is refused. The text names file and range.
    Corrupt {
        /// The file or folder.
        path: PathBuf,
        /// What is wrong and where.
        what: String,
    },
    /// The disk holds a partition that the metadata log has never issued: the two are not of the same broker.
    UnknownLog {
        /// The partition instance.
        id: LogId,
        /// Its name on disk, when known.
        name: String,
    },
    /// Free space is below the reserve. A state: it ends by itself when there is space again.
    NoSpace,
    /// The partition was deleted, or the store was closed.
    Gone,
    /// The leadership under which it was asked has ended.
    Fenced,
    /// The partition's files have failed; its shard goes on without it.
    Offline(LogId),
    /// An offset outside of the log was asked for.
    OffsetOutOfRange {
        /// Log start.
        start: Offset,
        /// Log end.
        end: Offset,
    },
}

impl StorageError {
    pub(crate) fn io(doing: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |cause| Self::Io { doing, path, cause: Arc::new(cause) }
    }

    pub(crate) fn corrupt(path: impl Into<PathBuf>, what: impl Into<String>) -> Self {
        Self::Corrupt { path: path.into(), what: what.into() }
    }

    pub(crate) fn not_ours(path: impl Into<PathBuf>, what: impl Into<String>) -> Self {
        Self::NotOurs { path: path.into(), what: what.into() }
    }

    /// The file or folder that it is about, if it is about one.
    pub fn path(&self) -> Option<&std::path::Path> {
        match self {
            Self::Io { path, .. } | Self::Corrupt { path, .. } => Some(path),
            _ => None,
        }
    }

    /// The file could be opened, but with one of the last descriptors.
    pub(crate) fn last_descriptors(path: impl Into<PathBuf>) -> Self {
        Self::io("open", path)(io::Error::from_raw_os_error(EMFILE))
    }

    /// Whether there is no descriptor for now with which a file could be opened.
    pub(crate) fn wants_descriptors(&self) -> bool {
        let Self::Io { cause, .. } = self else { return false };
        cause.raw_os_error().is_some_and(|errno| [EMFILE, ENFILE].contains(&errno))
    }

    /// Whether the process has too few descriptors or too little memory for now.
    pub fn is_shortage(&self) -> bool {
        let Self::Io { cause, .. } = self else { return false };
        cause.kind() == io::ErrorKind::OutOfMemory || self.wants_descriptors()
    }

    /// Whether a file has not given what was written to it.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Corrupt { .. }) || matches!(self, Self::Io { cause, .. } if is_lost(cause))
    }

    /// Whether the file system said that it is full.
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

/// Whether a read has failed for a bad sector, or for a file that is short or missing.
pub fn is_lost(error: &io::Error) -> bool {
    const EIO: i32 = 5;
    matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::NotFound)
        || error.raw_os_error() == Some(EIO)
}

impl fmt::Display for StorageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io { doing, path, cause } => write!(f, "cannot {doing} {}: {cause}", path.display()),
            Self::Poisoned(cause) => {
                write!(f, "the commit log has failed and takes nothing until a restart: {cause}")
            }
            Self::UnknownFormat { path, found } if found.is_empty() => write!(
                f,
                "{} is missing or empty: this is a backup, which `corelane backup restore` makes a data folder of; a restore or copy that \
                 has not come to its end; or written by another version of corelane",
                path.display()
            ),
            Self::UnknownFormat { path, found } => write!(
                f,
                "{} says {found:?}: the data was written by another version of corelane, and this one cannot read it: start that version, or restore a backup from before it ran",
                path.display()
            ),
            Self::Locked { path, cause } => write!(f, "{} cannot be locked: {cause}", path.display()),
            Self::NotOurs { path, what } => write!(f, "{} cannot be used: {what}", path.display()),
            Self::Volatile { path, kind } => write!(
                f,
                "{} is on {kind}, which loses records when the machine restarts: use a disk, or storage.volatile=true to try things out",
                path.display()
            ),
            Self::NoDirectIo(path) => write!(
                f,
                "{} is on a file system without O_DIRECT; use another one, or storage.o_direct=false to try things out",
                path.display()
            ),
            Self::Corrupt { path, what } => write!(f, "{} is damaged: {what}", path.display()),
            Self::UnknownLog { id, name } => write!(
                f,
                "partition {name} (log {id}) is on disk, but the metadata log has never issued it: is this the folder of another broker?"
            ),
            Self::NoSpace => f.write_str("free disk space is below the reserve"),
            Self::Fenced => f.write_str("the partition has a newer leader epoch"),
            Self::Gone => f.write_str("the partition is gone"),
            Self::Offline(id) => write!(f, "the files of log {id} have failed"),
            Self::OffsetOutOfRange { start, end } => {
                write!(f, "the offset is not within {start} to {end}")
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

/// Why a batch was not staged. Nothing of it was taken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StageError {
    /// The ring or the budget of bytes not yet written back is full; only of who does not wait (`Log::try_append`).
    Full,
    /// Free space is below the reserve (Kafka: `KAFKA_STORAGE_ERROR`, retriable).
    NoSpace,
    /// The commit log has failed (Kafka: `KAFKA_STORAGE_ERROR`).
    Poisoned,
    /// This partition's files have failed (Kafka: `KAFKA_STORAGE_ERROR`).
    Offline,
    /// The partition was deleted or the store closed (Kafka: `NOT_LEADER_OR_FOLLOWER`).
    Gone,
    /// Longer than the commit log can ever take (Kafka: `MESSAGE_TOO_LARGE`).
    TooLarge {
        /// Largest batch the commit log takes, in bytes.
        max: usize,
    },
    /// The header does not fit the bytes, or offsets would overflow (Kafka: `INVALID_RECORD`).
    Invalid,
    /// The leadership that it is of has ended, or the log is being cut (Kafka: `NOT_LEADER_OR_FOLLOWER`).
    Fenced,
    /// A follower's batch does not begin at the log's end.
    NotAtEnd {
        /// Where it would have to.
        end: Offset,
    },
    /// So much of its kind is above the high watermark that no more is taken (Kafka: `NOT_ENOUGH_REPLICAS`).
    Uncommitted,
    /// It leaves a gap, or is older than its producer's last five (Kafka: `OUT_OF_ORDER_SEQUENCE_NUMBER`).
    OutOfOrderSequence {
        /// The sequence that would continue.
        expected: Sequence,
    },
    /// A newer incarnation of its producer has written here (Kafka: `INVALID_PRODUCER_EPOCH`).
    InvalidProducerEpoch {
        /// The epoch of that one.
        current: ProducerEpoch,
    },
    /// The log has other records of its producer id under these sequences.
    OtherRecords,
    /// Its producer is new to the log, and its client has no memory left by which retries would be known.
    ProducersFull,
    /// Its producer has a transaction open to which it does not belong (Kafka: `INVALID_TXN_STATE`).
    InsideTransaction,
    /// The transaction that it was meant for has ended, or was not seen to begin.
    OtherTransaction,
}

impl fmt::Display for StageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Full => f.write_str("the commit log is full for the moment"),
            Self::NoSpace => f.write_str("free disk space is below the reserve"),
            Self::Poisoned => f.write_str("the commit log has failed"),
            Self::Offline => f.write_str("the partition's files have failed"),
            Self::Gone => f.write_str("the partition is gone"),
            Self::TooLarge { max } => write!(f, "the batch is larger than {max} bytes"),
            Self::Invalid => f.write_str("the batch does not hold together"),
            Self::Fenced => f.write_str("the leadership has ended"),
            Self::NotAtEnd { end } => write!(f, "the log ends at {end}"),
            Self::Uncommitted => f.write_str("too many batches wait for other replicas"),
            Self::OutOfOrderSequence { expected } => write!(f, "the next sequence is {expected}"),
            Self::InvalidProducerEpoch { current } => write!(f, "the producer has epoch {current}"),
            Self::OtherRecords => f.write_str("other records have these sequences"),
            Self::InsideTransaction => f.write_str("the producer has another transaction open"),
            Self::OtherTransaction => f.write_str("the partition is not known to be in the transaction"),
            Self::ProducersFull => f.write_str("the client has too many producers"),
        }
    }
}

impl std::error::Error for StageError {}

/// Why there is nothing to read.
#[derive(Clone, Debug)]
pub enum ReadError {
    /// Below the log's start or above its end (Kafka: `OFFSET_OUT_OF_RANGE`).
    OffsetOutOfRange {
        /// Log start.
        start: Offset,
        /// Log end.
        end: Offset,
    },
    /// The partition was deleted (Kafka: `NOT_LEADER_OR_FOLLOWER`).
    Gone,
    /// The bytes cannot be read (Kafka: `KAFKA_STORAGE_ERROR`).
    Storage(StorageError),
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OffsetOutOfRange { start, end } => {
                write!(f, "the offset is not within {start} to {end}")
            }
            Self::Gone => f.write_str("the partition is gone"),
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
