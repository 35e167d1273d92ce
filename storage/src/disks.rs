//! The data directories of a node, one per disk.
//!
//! Each is a complete [`DataDir`] with its own shards, so a [`Store`](crate::Store) never sees two disks. Their
//! [labels](crate::data_dir::label) tie them together, and the first directory lists the others. A node with a
//! single directory has no label.
//!
//! A new node writes the list in the state `creating`, formats the other directories, and then marks the list as
//! ready. After that, only [`prepare_replacement`] and [`rebalance`] format a directory.

mod copy;
mod inspection;
mod rebalancing;

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use reactor::{File, OpenOptions};

use crate::commit_rate::CommitActivity;
use crate::data_dir::label::{Label, LabelState};
use crate::data_dir::{DataDir, read_format};
use crate::disk_claims::DiskClaims;
use crate::error::StorageError;
use crate::options::{Catalog, ShardPresence, StoreOptions};
use crate::resharding::drain_shard;
pub use inspection::{DiskStatus, inspect_disks};
pub use rebalancing::{RebalanceReport, rebalance};

/// The locked directories of a node, in the order of `log.dirs`.
#[derive(Debug)]
pub struct Disks {
    first: DataDir,
    /// The other directories. One that could not be opened is `None`.
    others: Vec<Option<DataDir>>,
    shared: Vec<Arc<Disk>>,
    statuses: Vec<DiskStatus>,
}

/// The state that the shards on one disk share.
#[derive(Debug, Default)]
pub struct Disk {
    /// The position in `log.dirs`.
    pub index: u32,
    /// The data directory.
    pub path: PathBuf,
    /// See [`StoreOptions::claims`].
    pub claims: Arc<DiskClaims>,
    /// See [`StoreOptions::commit_activity`].
    pub commit_activity: Arc<CommitActivity>,
    failure: OnceLock<String>,
}

impl Disk {
    /// Marks the disk as offline until the process exits. The first cause is kept.
    pub fn fail(&self, cause: &str) {
        if self.failure.set(cause.to_owned()).is_ok() {
            tracing::error!(dir = %self.path.display(), cause, "disk is offline; see docs/operate/disks.md");
        }
    }

    /// Returns why the disk is offline, if it is.
    pub fn failure(&self) -> Option<&str> {
        self.failure.get().map(String::as_str)
    }

    /// Takes the disk offline because of an error during startup.
    ///
    /// # Errors
    /// Returns `error` if it must stop the node instead: this is the first disk, or the disk is not at fault.
    pub fn fail_at_startup(&self, error: StorageError) -> Result<(), StorageError> {
        let is_setup = matches!(error, StorageError::Locked { .. } | StorageError::NoDirectIo(_));
        if self.index == 0 || is_setup || error.is_resource_exhausted() {
            return Err(error);
        }
        self.fail(&error.to_string());
        Ok(())
    }

    /// Writes and syncs a small file, which exposes the failure of an idle disk.
    ///
    /// # Errors
    /// Fails on I/O errors, except for a lack of space, memory or file descriptors.
    pub async fn probe(&self) -> Result<(), StorageError> {
        let path = self.path.join("probe");
        let write = async {
            let file = File::open(&path, &OpenOptions::new().write(true).create(true)).await?;
            file.write_at(Bytes::from_static(b"probe\n"), 0).await?;
            file.sync_data().await
        };
        match write.await.map_err(StorageError::io("write", &path)) {
            Err(error) if error.is_no_space() || error.is_resource_exhausted() => Ok(()),
            result => result,
        }
    }
}

impl Disks {
    /// Locks the directories, and formats them if the node is new. A directory other than the first is offline if
    /// it is missing, fails, or does not respond within `timeout`. Can run on any reactor.
    ///
    /// # Errors
    /// As for [`inspect_disks`] and [`DataDir::open`].
    pub async fn open(paths: &[PathBuf], timeout: Duration) -> Result<Self, StorageError> {
        let (statuses, label) = if paths.len() == 1 {
            (vec![DiskStatus::Ready], None)
        } else {
            (inspect_disks(paths, timeout).await?, Some(Label::new_node(paths.len(), LabelState::Creating)))
        };
        let mut first = DataDir::open_or_format(paths[0].clone(), label).await?;
        inspection::check_list(paths, first.label())?;
        let new_disk = |(index, path): (u32, &PathBuf)| Disk { index, path: path.clone(), ..Disk::default() };
        let shared: Vec<Arc<Disk>> = (0..).zip(paths).map(new_disk).map(Arc::new).collect();
        let mut others = Vec::new();
        if let Some(list) = first.label().cloned() {
            for ((disk, status), id) in shared.iter().zip(&statuses).zip(&list.members).skip(1) {
                others.push(open_other(disk, status, list.sibling(*id), timeout).await?);
            }
            if list.state == LabelState::Creating {
                first.set_label(Some(Label { state: LabelState::Ready, ..list })).await?;
            }
        }
        Ok(Self { first, others, shared, statuses })
    }

    /// Returns the first directory, which holds the metadata.
    pub fn first(&mut self) -> &mut DataDir {
        &mut self.first
    }

    /// Returns all disks, including those that are offline.
    pub fn all(&self) -> &[Arc<Disk>] {
        &self.shared
    }

    /// Returns the disks that have not failed, with their directories.
    pub fn online(&mut self) -> impl Iterator<Item = (&Disk, &mut DataDir)> {
        let dirs = std::iter::once(Some(&mut self.first)).chain(self.others.iter_mut().map(Option::as_mut));
        let online = self.shared.iter().zip(dirs).filter(|(disk, _)| disk.failure().is_none());
        online.filter_map(|(disk, dir)| Some((&**disk, dir?)))
    }

    /// Returns the index of each working disk that was a prepared replacement when it was opened, and whether the
    /// operator allows data loss for it. No shard may use it before [`Self::adopt_replacement`].
    pub fn replacements(&self) -> Vec<(u32, bool)> {
        let replacement = |(disk, status): (&Arc<Disk>, &DiskStatus)| match status {
            DiskStatus::Replacement { allows_data_loss } if disk.failure().is_none() => {
                Some((disk.index, *allows_data_loss))
            }
            _ => None,
        };
        self.shared.iter().zip(&self.statuses).filter_map(replacement).collect()
    }

    /// Durably makes a replacement a member, after which the old disk is rejected. The metadata log must already
    /// record the replicas of the old disk as lost.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub async fn adopt_replacement(&mut self, index: u32) -> Result<(), StorageError> {
        let new = self.others[index as usize - 1].as_ref().and_then(DataDir::label);
        let (Some(mut list), Some(new)) = (self.first.label().cloned(), new) else {
            unreachable!("a replacement and its first directory have labels")
        };
        list.members[index as usize] = new.disk;
        self.first.set_label(Some(list)).await
    }

    /// Checks that the directories are still at their paths. Returns a displaced directory of the first disk, and
    /// takes any other disk with one offline. Blocks the thread briefly.
    pub fn check_in_place(&self) -> Option<&Path> {
        for (disk, dir) in
            self.shared[1..].iter().zip(&self.others).filter(|(disk, _)| disk.failure().is_none())
        {
            if let Some(path) = dir.as_ref().and_then(DataDir::displaced_dir) {
                disk.fail(&format!("{} was unmounted, moved or mounted over", path.display()));
            }
        }
        self.first.displaced_dir()
    }
}

/// Opens a directory other than the first, or takes its disk offline. `label` is used only if it is new.
async fn open_other(
    disk: &Disk,
    status: &DiskStatus,
    label: Label,
    timeout: Duration,
) -> Result<Option<DataDir>, StorageError> {
    match status {
        DiskStatus::New => return DataDir::open_or_format(disk.path.clone(), Some(label)).await.map(Some),
        DiskStatus::Offline(cause) => disk.fail(cause),
        DiskStatus::Ready | DiskStatus::Replacement { .. } => {
            // Probe first, because locking would block this thread on a hung disk.
            let probed = inspection::within(timeout, &disk.path, disk.probe()).await;
            let opened = async {
                probed?;
                DataDir::open(&disk.path).await
            };
            match opened.await {
                Ok(dir) => return Ok(Some(dir)),
                Err(error) => disk.fail_at_startup(error)?,
            }
        }
    }
    Ok(None)
}

/// Prepares the empty directory `paths[index]` to take the place of a lost disk at the node's next start. The
/// other directories are not changed, so the node may be running. `options` may be those of any shard.
///
/// # Errors
/// Fails if the directory is the first one or is not empty, and on I/O errors. It can be repeated after a crash.
pub async fn prepare_replacement(
    paths: &[PathBuf],
    index: usize,
    allows_data_loss: bool,
    options: &StoreOptions,
) -> Result<(), StorageError> {
    let path = &paths[index];
    inspection::check_distinct(paths)?;
    let list = read_format(&paths[0]).await?.and_then(|format| format.label);
    inspection::check_list(paths, list.as_ref())?;
    let Some(list) = list.filter(|_| index > 0) else {
        return Err(StorageError::foreign_dir(
            path,
            "the first directory can only be replaced with its node",
        ));
    };
    let of = list.members[index];
    match read_format(path).await?.and_then(|format| format.label) {
        Some(Label { state: LabelState::Replacement { of: prepared, .. }, .. }) if prepared == of => {}
        _ => inspection::check_empty(path)?,
    }
    let label = Label {
        state: LabelState::Replacement { of, allows_data_loss },
        ..list.sibling(reactor::random_u64())
    };
    let mut dir = DataDir::open_or_format(path.clone(), Some(label.clone())).await?;
    if dir.shards().await?.is_none() {
        let options = StoreOptions { first_dir: None, ..first_shard(options, path, ShardPresence::MayBeNew) };
        drain_shard(options, &Catalog::default()).await?;
        // This file comes last, and marks the preparation as complete.
        dir.set_shards(1).await?;
    }
    dir.set_label(Some(label)).await
}

/// Returns the options of the first shard in `dir`.
fn first_shard(options: &StoreOptions, dir: &Path, presence: ShardPresence) -> StoreOptions {
    StoreOptions {
        data_dir: dir.to_path_buf(),
        shard: 0,
        presence,
        claims: Arc::default(),
        ..options.clone()
    }
}
