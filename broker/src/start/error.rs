//! Why the broker does not start.

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::PathBuf;

use storage::StorageError;

use crate::control::ControlError;
use crate::control::metadata_log::LogError;

/// One sentence for the person who started it.
#[derive(Debug)]
pub enum StartError {
    /// The address is taken or not ours.
    Listen {
        /// As configured.
        address: SocketAddr,
        /// What the kernel said.
        error: io::Error,
    },
    /// Not every shard can have a port and a number of its own.
    NoPorts {
        /// Of the listener.
        shared: SocketAddr,
        /// How many shards there are.
        shards: u32,
    },
    /// No files can be made in a folder.
    Folder {
        /// That names it.
        setting: &'static str,
        /// As configured.
        path: PathBuf,
        /// Why.
        what: String,
    },
    /// Two listeners, or one and the admin port, need the same port.
    Overlap {
        /// Their names.
        listeners: [String; 2],
        /// What both need.
        address: SocketAddr,
    },
    /// The address of the admin port is taken or not ours.
    Admin {
        /// As configured.
        address: SocketAddr,
        /// What the kernel said.
        error: io::Error,
    },
    /// A certificate, a key or a way to log in cannot be used.
    Security(crate::config::ConfigError),
    /// A thread or its ring could not be made.
    Reactor(io::Error),
    /// The data folder, a commit log or a segment.
    Storage(StorageError),
    /// There is no data where there must be.
    NoData(PathBuf),
    /// The data folder is one of Kafka's.
    OfKafka(PathBuf),
    /// The partitions cannot be brought to another number of shards.
    NotHandedOver {
        /// Why.
        error: StorageError,
        /// The number that they are on.
        shards: u32,
    },
    /// The metadata log.
    Control(ControlError),
    /// A shard ended before it served.
    ShardEnded,
}

impl StartError {
    /// Whether somebody has to change a setting, of the broker or of the machine, before a start can succeed.
    pub fn is_configuration(&self) -> bool {
        match self {
            StartError::NoPorts { .. }
            | StartError::Folder { .. }
            | StartError::OfKafka(_)
            | StartError::Security(_)
            | StartError::Overlap { .. }
            | StartError::Control(ControlError::OtherNode { .. } | ControlError::Cluster(_)) => true,
            StartError::Listen { error, .. }
            | StartError::Admin { error, .. }
            | StartError::Control(ControlError::Log(LogError::Io(_, error))) => never_passes(error),
            // What is refused of io_uring: by the kernel's age, by a profile, by a sysctl.
            StartError::Reactor(error) => {
                never_passes(error)
                    || matches!(error.kind(), ErrorKind::Unsupported | ErrorKind::InvalidInput)
            }
            StartError::Storage(error) => match error {
                StorageError::UnknownFormat { .. }
                | StorageError::NotOurs { .. }
                | StorageError::Volatile { .. }
                | StorageError::NoDirectIo(_) => true,
                StorageError::Io { cause, .. } => never_passes(cause),
                // A commit log that is missing may be on a disk that is yet to be mounted; who has a folder may be ending.
                _ => false,
            },
            StartError::NoData(_)
            | StartError::NotHandedOver { .. }
            | StartError::Control(_)
            | StartError::ShardEnded => false,
        }
    }
}

/// Whether the system will refuse the same again until somebody changes something.
pub(crate) fn never_passes(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::PermissionDenied
            | ErrorKind::ReadOnlyFilesystem
            | ErrorKind::NotADirectory
            | ErrorKind::AddrNotAvailable
    )
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StartError::Listen { address, error } if error.kind() == ErrorKind::AddrInUse => write!(
                f,
                "cannot listen on {address}: another process has this address; end it, if it is a broker that is still \
                 running, or choose another address with --listen host:port"
            ),
            StartError::Listen { address, error } if error.kind() == ErrorKind::AddrNotAvailable => write!(
                f,
                "cannot listen on {address}: this machine does not have that address; PLAINTEXT://:{} listens on all that it has",
                address.port()
            ),
            StartError::Listen { address, error } => write!(f, "cannot listen on {address}: {error}"),
            StartError::Folder { setting, path, what } => write!(f, "{setting}={}: {what}", path.display()),
            StartError::NoPorts { shared, shards } => write!(
                f,
                "listen=direct gives each of {shards} shards the ports that follow {} and what is advertised for it, up to \
                 65535, and the numbers of 1000 shards at most: use a lower port, fewer cores, or listen=shared",
                shared.port()
            ),
            StartError::Overlap { listeners: [one, other], address } => write!(
                f,
                "the listeners {one} and {other} both need {address}: give them ports of their own; with listen=direct each \
                 listener also takes the ports that follow its own, one for each shard"
            ),
            StartError::Admin { address, error } => write!(
                f,
                "cannot serve metrics and health on {address}: {error}; give this node another address with \
                 admin.listener=host:port, or admin.listener=none"
            ),
            StartError::Reactor(error) => write!(f, "cannot start a shard: {error}"),
            StartError::Security(error) => error.fmt(f),
            StartError::Storage(error) => write!(f, "{error}"),
            StartError::NoData(path) => write!(
                f,
                "{} has no data, and storage.new=false says that it must: is its disk mounted? For a new broker, start once \
                 with storage.new=true",
                path.display()
            ),
            StartError::OfKafka(path) => write!(
                f,
                "{} is a data folder of Kafka, which nothing but Kafka can use: give this broker another one with --data or \
                 log.dirs, and copy topics from the one to the other with MirrorMaker",
                path.display()
            ),
            StartError::NotHandedOver { error, shards } => write!(
                f,
                "partitions cannot be handed over to another number of cores: {error}; start with --cores {shards} as before"
            ),
            StartError::Control(error) => write!(f, "{error}"),
            StartError::ShardEnded => write!(f, "a shard ended before it served; see the log above"),
        }
    }
}

impl std::error::Error for StartError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            StartError::Listen { error, .. }
            | StartError::Admin { error, .. }
            | StartError::Reactor(error) => Some(error),
            StartError::Storage(error) | StartError::NotHandedOver { error, .. } => Some(error),
            StartError::Control(error) => Some(error),
            StartError::NoPorts { .. }
            | StartError::Folder { .. }
            | StartError::Overlap { .. }
            | StartError::NoData(_)
            | StartError::OfKafka(_)
            | StartError::Security(_)
            | StartError::ShardEnded => None,
        }
    }
}

impl From<StorageError> for StartError {
    fn from(error: StorageError) -> Self {
        StartError::Storage(error)
    }
}

impl From<ControlError> for StartError {
    fn from(error: ControlError) -> Self {
        StartError::Control(error)
    }
}
