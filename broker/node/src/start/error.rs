//! Errors that prevent the broker from starting.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::PathBuf;

use broker_config::listener::ListenerId;
use broker_config::{BrokerConfig, Source};
use broker_controller::ControlError;
use broker_controller::metadata_log::MetadataLogError;
use storage::StorageError;

/// A startup error. Its message is written for the operator.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A listener address is in use or is not an address of this machine.
    #[error("cannot listen on {address}: {reason}")]
    Listen {
        /// The configured address.
        address: SocketAddr,
        /// The cause, and the option that changes the address.
        reason: String,
        /// The error from the operating system.
        #[source]
        error: io::Error,
    },
    /// With `listen=direct`, there are not enough ports or broker IDs for all shards.
    #[error(
        "listen=direct needs {shards} consecutive ports after port {} and after the advertised port, none \
         above 65535, and supports at most 1000 shards; use a lower port, fewer cores, or listen=shared",
        .shared.port()
    )]
    NoPorts {
        /// The listener's shared address.
        shared: SocketAddr,
        /// The number of shards.
        shards: u32,
    },
    /// Files cannot be created or synced in a configured directory.
    #[error("{setting}={path}: {error}")]
    Directory {
        /// The setting that names the directory.
        setting: &'static str,
        /// The configured path.
        path: PathBuf,
        /// Why the directory is unusable.
        #[source]
        error: io::Error,
    },
    /// A disk is too full for the files of a new node.
    #[error(
        "the disk of {dir} has {free} bytes free, but a new node needs {needed}; free disk space or lower cores"
    )]
    NoSpace {
        /// The directory of the commit logs.
        dir: PathBuf,
        /// The free space in bytes.
        free: u64,
        /// The required space in bytes.
        needed: u64,
    },
    /// Two listeners, or a listener and the admin port, need the same address.
    #[error(
        "listeners {} and {} both need {address}; give them different ports. With listen=direct, each \
         listener also uses one port per shard after its own",
        .listeners[0],
        .listeners[1]
    )]
    AddressConflict {
        /// The names of the conflicting listeners.
        listeners: [String; 2],
        /// The address that both need.
        address: SocketAddr,
    },
    /// The admin port's address is in use or is not an address of this machine.
    #[error(
        "cannot open the admin port on {address}: {error}; choose another address with \
         admin.listener=host:port, or disable it with admin.listener=none"
    )]
    Admin {
        /// The configured address.
        address: SocketAddr,
        /// The error from the operating system.
        #[source]
        error: io::Error,
    },
    /// `remote.log.storage.url` or an `rsm.config.*` setting is unusable.
    #[error("remote.log.storage.url: {0}")]
    ObjectStorage(#[from] broker_bucket::BucketError),
    /// A certificate, key or SASL setting is unusable.
    #[error("{0}")]
    Security(broker_config::ConfigError),
    /// The definitions to import at startup are unreadable or invalid.
    #[error("{0}")]
    Definitions(broker_config::ConfigError),
    /// `io_uring` is required but unavailable.
    #[error("io.backend=io_uring, but {0}; with io.backend=auto, the broker falls back to epoll")]
    IoUring(#[source] io::Error),
    /// A thread or its reactor could not be created.
    #[error("cannot start a shard: {0}")]
    Reactor(#[source] io::Error),
    /// The data directory, a commit log or a segment could not be opened or recovered.
    #[error("{0}")]
    Storage(#[from] StorageError),
    /// The data directory is empty although `storage.new=false`.
    #[error(
        "{0} contains no data, but storage.new=false requires existing data; check that the disk is \
         mounted. For a new broker, start once with storage.new=true"
    )]
    NoData(PathBuf),
    /// The data directory lies under the mount point of a missing file system.
    #[error(
        "{dir} is on {mount_point}, which /etc/fstab lists but which is not mounted; mount it, or remove its entry. To \
         use the directory without that disk, set storage.new=true"
    )]
    NotMounted {
        /// The first data directory.
        dir: PathBuf,
        /// The mount point in `/etc/fstab`.
        mount_point: PathBuf,
    },
    /// The data directory is empty although this service has used it.
    #[error(
        "{dir} contains no data, but this service has stored data there; check that the disk is mounted. To start \
         empty, for example on a new disk, remove {marker}, or replace the container or pod"
    )]
    Emptied {
        /// The first data directory.
        dir: PathBuf,
        /// The file that records its use.
        marker: PathBuf,
    },
    /// The data directory belongs to another cluster than when this service last used it.
    #[error(
        "{dir} holds the data of cluster {found}, but this service has stored that of cluster {known} there; check \
         that the right disk is mounted. To use this data instead, remove {marker}"
    )]
    OtherData {
        /// The first data directory.
        dir: PathBuf,
        /// The cluster ID in the directory.
        found: String,
        /// The cluster ID in the marker.
        known: String,
        /// The file that records its use.
        marker: PathBuf,
    },
    /// The directory contains Kafka's data.
    #[error(
        "{0} is a Kafka data directory, which Corelane cannot use; choose another directory with --data or \
         log.dirs, and migrate topics with `corelane link create`"
    )]
    KafkaDataDir(PathBuf),
    /// The partitions could not be redistributed for a different number of shards.
    #[error(
        "cannot redistribute partitions for a different number of cores: {error}; start with --cores \
         {shards} as before"
    )]
    Resharding {
        /// The underlying storage error.
        #[source]
        error: StorageError,
        /// The number of shards that the data is currently laid out for.
        shards: u32,
    },
    /// The control plane or its metadata log failed to start.
    #[error("{0}")]
    Control(#[from] ControlError),
    /// A shard exited during startup.
    #[error("a shard exited during startup; see the preceding log messages")]
    ShardExited,
}

impl StartError {
    /// Builds the error for an address of the listener `id` that cannot be bound.
    pub(super) fn listen(
        config: &BrokerConfig,
        id: ListenerId,
        address: SocketAddr,
        error: io::Error,
    ) -> Self {
        let reason = match error.kind() {
            ErrorKind::AddrInUse => format!(
                "the address is already in use; stop the other process (possibly another broker), or {}",
                how_to_move(config, id, address)
            ),
            ErrorKind::AddrNotAvailable => format!(
                "this machine does not have that address; use {}://:{} to listen on all interfaces",
                config.listeners[id.0].name,
                address.port()
            ),
            _ => error.to_string(),
        };
        Self::Listen { address, reason, error }
    }

    /// Returns whether startup cannot succeed until a broker or system setting is changed.
    pub fn is_configuration(&self) -> bool {
        match self {
            StartError::NoPorts { .. }
            | StartError::KafkaDataDir(_)
            | StartError::Security(_)
            | StartError::Definitions(_)
            | StartError::ObjectStorage(_)
            | StartError::AddressConflict { .. }
            | StartError::Control(ControlError::OtherNode { .. } | ControlError::Cluster(_)) => true,
            StartError::Listen { error, .. }
            | StartError::Admin { error, .. }
            | StartError::Control(ControlError::Log(MetadataLogError::Io(_, error))) => is_permanent(error),
            // The kernel, a seccomp profile or the file system does not allow what is needed.
            StartError::IoUring(error) | StartError::Reactor(error) | StartError::Directory { error, .. } => {
                is_permanent(error)
                    || matches!(error.kind(), ErrorKind::Unsupported | ErrorKind::InvalidInput)
            }
            StartError::Storage(error) => match error {
                StorageError::IncompatibleFormat { .. }
                | StorageError::UnknownFormat { .. }
                | StorageError::ForeignDirectory { .. }
                | StorageError::Volatile { .. }
                | StorageError::NoDirectIo(_) => true,
                StorageError::Io { cause, .. } => is_permanent(cause),
                // These may be temporary: a missing commit log may be on a disk that is not mounted yet, and
                // the process that holds the lock may be exiting.
                _ => false,
            },
            StartError::NoData(_)
            | StartError::NotMounted { .. }
            | StartError::Emptied { .. }
            | StartError::OtherData { .. }
            | StartError::NoSpace { .. }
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

/// Returns advice on how to move the listener `id` away from `address`, with the option that has selected it.
fn how_to_move(config: &BrokerConfig, id: ListenerId, address: SocketAddr) -> String {
    let listener = &config.listeners[id.0];
    let name = &listener.name;
    let option = match config.settings.source("listeners") {
        None | Some(Source::Flag(_)) => "--listen",
        Some(_) => "the setting listeners",
    };
    let prefix = format!("{name}://");
    if !config.server.listeners.iter().any(|entry| entry.to_ascii_uppercase().starts_with(&prefix)) {
        format!(
            "give each broker its own host in {option}, such as 127.0.0.2, because --enable opens fixed ports on that \
             host; for another port, add {name}://host:port to {option}"
        )
    } else if address.port() == listener.address.port() {
        format!("choose another address for {name} in {option}")
    } else {
        format!(
            "choose another address for {name} in {option}; listen=direct also uses the ports that follow it"
        )
    }
}
