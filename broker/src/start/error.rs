//! Errors that prevent the broker from starting.

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::PathBuf;

use broker_controller::ControlError;
use broker_controller::metadata_log::MetadataLogError;
use storage::StorageError;

/// A startup error. Its message is written for the operator.
#[derive(Debug)]
pub enum StartError {
    /// A listener address is in use or is not an address of this machine.
    Listen {
        /// The configured address.
        address: SocketAddr,
        /// The error from the operating system.
        error: io::Error,
    },
    /// With `listen=direct`, there are not enough ports or broker IDs for all shards.
    NoPorts {
        /// The listener's shared address.
        shared: SocketAddr,
        /// The number of shards.
        shards: u32,
    },
    /// Files cannot be created in a configured directory.
    Directory {
        /// The setting that names the directory.
        setting: &'static str,
        /// The configured path.
        path: PathBuf,
        /// Why the directory is unusable.
        reason: String,
    },
    /// Two listeners, or a listener and the admin port, need the same address.
    AddressConflict {
        /// The names of the conflicting listeners.
        listeners: [String; 2],
        /// The address that both need.
        address: SocketAddr,
    },
    /// The admin port's address is in use or is not an address of this machine.
    Admin {
        /// The configured address.
        address: SocketAddr,
        /// The error from the operating system.
        error: io::Error,
    },
    /// A certificate, key or SASL setting is unusable.
    Security(broker_model::config::ConfigError),
    /// A thread or its `io_uring` instance could not be created.
    Reactor(io::Error),
    /// The data directory, a commit log or a segment could not be opened or recovered.
    Storage(StorageError),
    /// The data directory is empty although `storage.new=false`.
    NoData(PathBuf),
    /// The directory contains Kafka's data.
    KafkaDataDir(PathBuf),
    /// The partitions could not be redistributed for a different number of shards.
    Resharding {
        /// The underlying storage error.
        error: StorageError,
        /// The number of shards that the data is currently laid out for.
        shards: u32,
    },
    /// The control plane or its metadata log failed to start.
    Control(ControlError),
    /// A shard exited during startup.
    ShardExited,
}

impl StartError {
    /// Returns whether startup cannot succeed until a broker or system setting is changed.
    pub fn is_configuration(&self) -> bool {
        match self {
            StartError::NoPorts { .. }
            | StartError::Directory { .. }
            | StartError::KafkaDataDir(_)
            | StartError::Security(_)
            | StartError::AddressConflict { .. }
            | StartError::Control(ControlError::OtherNode { .. } | ControlError::Cluster(_)) => true,
            StartError::Listen { error, .. }
            | StartError::Admin { error, .. }
            | StartError::Control(ControlError::Log(MetadataLogError::Io(_, error))) => is_permanent(error),
            // io_uring is unavailable because of an old kernel, a seccomp profile or a sysctl.
            StartError::Reactor(error) => {
                is_permanent(error)
                    || matches!(error.kind(), ErrorKind::Unsupported | ErrorKind::InvalidInput)
            }
            StartError::Storage(error) => match error {
                StorageError::UnknownFormat { .. }
                | StorageError::ForeignDirectory { .. }
                | StorageError::Volatile { .. }
                | StorageError::NoDirectIo(_) => true,
                StorageError::Io { cause, .. } => is_permanent(cause),
                // These may be temporary: a missing commit log may be on a disk that is not mounted yet, and
                // the process that holds the lock may be exiting.
                _ => false,
            },
            StartError::NoData(_)
            | StartError::Resharding { .. }
            | StartError::Control(_)
            | StartError::ShardExited => false,
        }
    }
}

/// Returns whether the error will recur until the system's configuration is changed.
pub(crate) fn is_permanent(error: &io::Error) -> bool {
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
                "cannot listen on {address}: the address is already in use; stop the other process \
                 (possibly a broker that is still running), or choose another address with --listen \
                 host:port"
            ),
            StartError::Listen { address, error } if error.kind() == ErrorKind::AddrNotAvailable => write!(
                f,
                "cannot listen on {address}: this machine does not have that address; use \
                 PLAINTEXT://:{} to listen on all interfaces",
                address.port()
            ),
            StartError::Listen { address, error } => write!(f, "cannot listen on {address}: {error}"),
            StartError::Directory { setting, path, reason } => {
                write!(f, "{setting}={}: {reason}", path.display())
            }
            StartError::NoPorts { shared, shards } => write!(
                f,
                "listen=direct needs {shards} consecutive ports after port {} and after the \
                 advertised port, none above 65535, and supports at most 1000 shards; use a lower \
                 port, fewer cores, or listen=shared",
                shared.port()
            ),
            StartError::AddressConflict { listeners: [one, other], address } => write!(
                f,
                "listeners {one} and {other} both need {address}; give them different ports. With \
                 listen=direct, each listener also uses one port per shard after its own"
            ),
            StartError::Admin { address, error } => write!(
                f,
                "cannot open the admin port on {address}: {error}; choose another address with \
                 admin.listener=host:port, or disable it with admin.listener=none"
            ),
            StartError::Reactor(error) => write!(f, "cannot start a shard: {error}"),
            StartError::Security(error) => error.fmt(f),
            StartError::Storage(error) => write!(f, "{error}"),
            StartError::NoData(path) => write!(
                f,
                "{} contains no data, but storage.new=false requires existing data; check that the \
                 disk is mounted. For a new broker, start once with storage.new=true",
                path.display()
            ),
            StartError::KafkaDataDir(path) => write!(
                f,
                "{} is a Kafka data directory, which Corelane cannot use; choose another directory \
                 with --data or log.dirs, and migrate topics with MirrorMaker",
                path.display()
            ),
            StartError::Resharding { error, shards } => write!(
                f,
                "cannot redistribute partitions for a different number of cores: {error}; start with \
                 --cores {shards} as before"
            ),
            StartError::Control(error) => write!(f, "{error}"),
            StartError::ShardExited => {
                write!(f, "a shard exited during startup; see the preceding log messages")
            }
        }
    }
}

impl std::error::Error for StartError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            StartError::Listen { error, .. }
            | StartError::Admin { error, .. }
            | StartError::Reactor(error) => Some(error),
            StartError::Storage(error) | StartError::Resharding { error, .. } => Some(error),
            StartError::Control(error) => Some(error),
            StartError::NoPorts { .. }
            | StartError::Directory { .. }
            | StartError::AddressConflict { .. }
            | StartError::NoData(_)
            | StartError::KafkaDataDir(_)
            | StartError::Security(_)
            | StartError::ShardExited => None,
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
