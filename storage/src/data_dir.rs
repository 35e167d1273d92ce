//! The data directory: its layout, its format version, and the lock that limits it to one process.
//!
//! Once the directory is locked, paths inside it resolve to the locked directory even if its path later leads
//! elsewhere ([`reactor::fs::DirLock`]). A disk mounted over it would hold unrelated data.
//!
//! ```text
//! <data>/format               "corelane 7": the format version of everything below; written first
//!                             (on a node with several disks, followed by the `label`)
//! <data>/probe                rewritten periodically on a node with several disks (`disks`)
//! <data>/reached-<ring id>    the progress of a commit log on another disk (`progress_file`)
//! <data>/shards               the number of shards that the commit logs and checkpoints are laid out for
//! <data>/lock                 held by the running process
//! <data>/clock                the last trusted time (`age_clock`)
//! <data>/id                   the directory's identity, if the commit logs are elsewhere (`owner`)
//! <data>/topics/<topic>-<partition>-<log id>/…   the segments of all shards
//! <data>/topics-apart         exists once `topics` has been on a separate disk
//! <data>/shard-<n>/ring-<n>.log, checkpoint-0, checkpoint-1
//! <data>/shard-<n>/scrub      the scrubber's position (`scrub`)
//! <data>/shard-<n>/reached    commit log progress, if the commit logs are elsewhere (`progress_file`)
//! <data>/metadata/…           the metadata log
//! ```
//!
//! For crash safety, `format` is made durable before anything else is created, so a directory with data
//! always has a version. A directory with another version is refused before it is locked. `shards` is updated
//! only after the layout for the new count is complete. Shard directories at or above that count are leftovers
//! and are never read.

pub(crate) mod age_clock;
pub(crate) mod label;
pub(crate) mod owner;
pub(crate) mod shard_removal;
pub(crate) mod slot_files;
pub(crate) mod temp_files;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use reactor::blocking::BackupLink;
use reactor::fs::{FileIdentity, MountPolicy};
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::{File, OpenOptions, fs};

use crate::error::StorageError;
use crate::format::{FORMAT_VERSION, parse_version, version_line};
use crate::limits::FILE_READ_BYTES;
use label::Label;
use shard_removal::{remove_shards, shard_number};
use temp_files::{remove_temp_files, temp_path};

/// The name of the lock file in each directory that a broker writes to.
pub(crate) const LOCK_FILE: &str = "lock";
/// The name of the marker file that records that `topics` is on a separate disk.
const SEPARATE_TOPICS_MARKER: &str = "topics-apart";
/// Maximum size of the small text files in the data directory.
const TEXT_BYTES_MAX: usize = 4096;

/// The width to which the content of `shards` is padded with spaces.
const SHARDS_TEXT_BYTES: usize = 31;

/// A data directory, and optionally a separate commit log directory, locked for this process until dropped.
/// It may be held by any thread.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    /// The identity of the directory, if its node has several.
    label: Option<Label>,
    commit_logs: Option<PathBuf>,
    /// The directory locks, held until this value is dropped.
    locks: Vec<fs::DirLock>,
    /// Subdirectories that could have a separate disk mounted over them.
    pinned: Vec<fs::PinnedDir>,
}

/// The content of the `shards` file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Layout {
    /// The file does not exist because the directory is new.
    New,
    /// The directory is laid out for this many shards.
    Stable(u32),
    /// Logs are being moved from `before` shards to a different count.
    Resharding { before: u32 },
}

impl DataDir {
    /// Creates the directory if necessary, locks it and checks its format version. Can run on any reactor.
    ///
    /// # Errors
    /// * [`StorageError::Locked`] if another process holds the lock.
    /// * [`StorageError::ForeignDirectory`] if another broker uses a parent or child directory.
    /// * [`StorageError::IncompatibleFormat`] if it has another format version. Nothing is changed then.
    /// * [`StorageError::UnknownFormat`] if it has data but no version.
    pub async fn open(path: impl Into<PathBuf>) -> Result<Self, StorageError> {
        Self::open_or_format(path.into(), None).await
    }

    /// Like [`Self::open`], and gives the directory `label` if it is new.
    pub(crate) async fn open_or_format(path: PathBuf, label: Option<Label>) -> Result<Self, StorageError> {
        let lock = create_and_lock(&path, None).await?;
        owner::check_not_commit_log_dir(&path).await?;
        let mut dir = Self { path, label, commit_logs: None, locks: vec![lock], pinned: Vec::new() };
        dir.read_or_write_format().await?;
        remove_temp_files(&dir.path).await?;
        age_clock::prepare(&dir.path).await;
        make_private(&dir.path, &["topics", "metadata"]);
        Ok(dir)
    }

    /// Locks and claims `dir` for the commit logs if it differs from the data directory, and returns whether
    /// it does. Must be called before any log is accessed.
    ///
    /// # Errors
    /// As for [`Self::open`]. Also returns [`StorageError::ForeignDirectory`] if `dir` holds the commit logs
    /// of another data directory.
    pub async fn claim_commit_log_dir(&mut self, dir: &Path) -> Result<bool, StorageError> {
        fs::create_dir_all(dir).await.map_err(StorageError::io("create directory", dir))?;
        let canonical = |dir: &Path| fs::canonical(dir).map_err(StorageError::io("stat", dir));
        let (data, commit_logs) = (canonical(&self.path)?, canonical(dir)?);
        if data == commit_logs {
            return Ok(false);
        }
        check_not_in_shard_dir(&data, &commit_logs)?;
        if !is_injected(InjectedBug::CommitLogDirUnlocked) {
            self.locks.push(create_and_lock(dir, Some(&self.path)).await?);
            check_not_data_dir(dir).await?;
            owner::claim(&self.path, dir).await?;
            remove_temp_files(dir).await?;
        }
        make_private(dir, &[]);
        self.commit_logs = Some(dir.to_path_buf());
        Ok(true)
    }

    /// Pins the topics, metadata and shard directories, each of which may be on its own disk, so that paths
    /// inside them keep resolving to the same directories. Call this after the layout for `shards` is
    /// complete and before the shards start.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub async fn pin_dirs(&mut self, shards: u32) -> Result<(), StorageError> {
        let mut dirs = vec![(self.path.join("topics"), MountPolicy::SameDevice)];
        let is_first = self.label.as_ref().is_none_or(|label| !label.members.is_empty());
        dirs.extend(is_first.then(|| (self.path.join("metadata"), MountPolicy::AnyDevice)));
        for parent in std::iter::once(&self.path).chain(&self.commit_logs) {
            dirs.extend(
                (0..shards).map(|shard| (parent.join(format!("shard-{shard}")), MountPolicy::AnyDevice)),
            );
        }
        for (dir, disks) in dirs {
            fs::create_dir_all(&dir).await.map_err(StorageError::io("create directory", &dir))?;
            self.pinned.push(fs::pin_dir(&dir, disks).map_err(StorageError::io("pin directory", &dir))?);
        }
        if is_topics_on_separate_disk(&self.path).await?
            && !path_exists(&self.path.join(SEPARATE_TOPICS_MARKER)).await?
        {
            replace_file(&self.path, SEPARATE_TOPICS_MARKER, |_| {
                "topics is on a disk of its own\n".to_owned()
            })
            .await?;
        }
        Ok(())
    }

    /// Returns the path of the data directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns a locked or pinned directory whose path now leads to a different directory or to none, if any.
    /// Writes still go to the original directory. Blocks the thread briefly.
    pub fn displaced_dir(&self) -> Option<&Path> {
        let locked = self.locks.iter().find(|lock| !lock.is_in_place()).and_then(|lock| lock.path().parent());
        locked.or_else(|| self.pinned.iter().find(|dir| !dir.is_in_place()).map(fs::PinnedDir::path))
    }

    /// Returns the shard count that the directory is laid out for: 0 during resharding, and `None` for a new
    /// directory.
    pub async fn shards(&self) -> Result<Option<u32>, StorageError> {
        Ok(match self.layout().await? {
            Layout::New => None,
            Layout::Stable(count) => Some(count),
            Layout::Resharding { .. } => Some(0),
        })
    }

    pub(crate) async fn layout(&self) -> Result<Layout, StorageError> {
        read_layout(&self.path).await
    }

    /// Durably records that resharding has started. Until [`Self::set_shards`] is called,
    /// [`reshard`](crate::reshard) moves every log to its shard, even if the count is unchanged.
    pub(crate) async fn set_resharding(&self, from: u32) -> Result<(), StorageError> {
        self.write_shards_file(&format!("0 {from}")).await
    }

    /// Durably records the shard count. The layout for it must already be complete.
    pub async fn set_shards(&self, count: u32) -> Result<(), StorageError> {
        self.write_shards_file(&count.to_string()).await
    }

    /// Replaces the `shards` file, or overwrites it in place if the disk is full.
    ///
    /// Overwriting is atomic because the text has a fixed length and fits in one sector. It lets resharding
    /// finish on a full disk.
    async fn write_shards_file(&self, numbers: &str) -> Result<(), StorageError> {
        let (path, text) = (self.path.join("shards"), format!("{numbers:<SHARDS_TEXT_BYTES$}\n"));
        match replace_file(&self.path, "shards", |_| text.clone()).await {
            Err(error) if error.is_no_space() => {
                let existing = fs::metadata(&path).await.map_err(StorageError::io("stat", &path))?;
                if existing.len != text.len() as u64 {
                    return Err(error);
                }
                let overwrite = async {
                    let file = File::open(&path, &OpenOptions::new().write(true)).await?;
                    file.write_at(Bytes::from(text), 0).await?;
                    file.sync_data().await
                };
                overwrite.await.map_err(StorageError::io("write", &path))
            }
            written => written,
        }
    }

    /// Removes the directories of shards `count` and above. `count` must match the `shards` file.
    pub(crate) async fn remove_shards_from(&self, count: u32) -> Result<(), StorageError> {
        for parent in std::iter::once(&self.path).chain(&self.commit_logs) {
            remove_shards(parent, count).await?;
        }
        Ok(())
    }

    pub(crate) fn label(&self) -> Option<&Label> {
        self.label.as_ref()
    }

    /// Atomically and durably replaces the label.
    pub(crate) async fn set_label(&mut self, label: Option<Label>) -> Result<(), StorageError> {
        self.label = label;
        replace_file(&self.path, "format", |_| self.format_file()).await
    }

    fn format_file(&self) -> String {
        version_line() + &self.label.as_ref().map(Label::encode).unwrap_or_default()
    }

    async fn read_or_write_format(&mut self) -> Result<(), StorageError> {
        if let Some(FormatFile { label }) = read_format(&self.path).await? {
            self.label = label;
            return Ok(());
        }
        // Sync the directory's own entry first. If it were lost, everything inside would be lost with it.
        let parent = self.path.parent().filter(|parent| !parent.as_os_str().is_empty());
        let parent = parent.unwrap_or(Path::new("."));
        fs::sync_dir(parent).await.map_err(StorageError::io("sync", parent))?;
        replace_file(&self.path, "format", |_| self.format_file()).await
    }
}

/// Parses the `shards` file. It holds a count, or for example "0 3" while resharding from three shards.
pub(crate) async fn read_layout(dir: &Path) -> Result<Layout, StorageError> {
    let path = dir.join("shards");
    let Some(text) = read_text(&path).await? else { return Ok(Layout::New) };
    let numbers: Result<Vec<u32>, _> = text.split_whitespace().map(str::parse).collect();
    match numbers.as_deref() {
        Ok([0, before]) if *before > 0 => Ok(Layout::Resharding { before: *before }),
        Ok([count]) if *count > 0 => Ok(Layout::Stable(*count)),
        _ => Err(StorageError::corrupt(path, format!("{text:?} is not a valid shard count"))),
    }
}

/// Fails if `dir` is a data directory or a commit log directory with another format version. Changes nothing, and
/// leaves any other problem to the operation that opens the directory. Can run on any reactor.
///
/// # Errors
/// [`StorageError::IncompatibleFormat`].
pub async fn check_compatible(dir: &Path) -> Result<(), StorageError> {
    for result in [read_format(dir).await.map(drop), owner::check_not_commit_log_dir(dir).await] {
        if matches!(result, Err(StorageError::IncompatibleFormat { .. })) {
            return result;
        }
    }
    Ok(())
}

/// Checks the version in `text`, which is the content of the `format` file at `path`.
///
/// # Errors
/// [`StorageError::IncompatibleFormat`] for another version, and [`StorageError::UnknownFormat`] if there is none.
pub fn check_format_version(path: &Path, text: &str) -> Result<(), StorageError> {
    let path = path.to_path_buf();
    match parse_version(text) {
        Some(FORMAT_VERSION) => Ok(()),
        Some(version) => Err(StorageError::IncompatibleFormat { path, version }),
        None => Err(StorageError::UnknownFormat { path, found: text.trim().to_owned() }),
    }
}

/// The content of a `format` file with a supported version.
pub(crate) struct FormatFile {
    pub(crate) label: Option<Label>,
}

/// Reads the `format` file. Returns `None` if the directory is new, and fails if its version is not supported.
pub(crate) async fn read_format(dir: &Path) -> Result<Option<FormatFile>, StorageError> {
    let path = dir.join("format");
    if let Some(text) = read_text(&path).await? {
        check_format_version(&path, &text)?;
        let parse =
            |(_, text)| Label::parse(text).ok_or_else(|| StorageError::corrupt(&path, "invalid disk label"));
        let label = text.trim().split_once('\n').map(parse).transpose()?;
        return check_topics_mounted(dir).await.map(|()| Some(FormatFile { label }));
    }
    for name in ["topics", "shard-0", "manifest"] {
        if path_exists(&dir.join(name)).await? {
            return Err(StorageError::UnknownFormat { path, found: String::new() });
        }
    }
    Ok(None)
}

async fn is_topics_on_separate_disk(dir: &Path) -> Result<bool, StorageError> {
    let device = async |path: &Path| match fs::metadata(path).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        found => found.map(|found| Some(found.device)).map_err(StorageError::io("stat", path)),
    };
    let topics = device(&dir.join("topics")).await?;
    Ok(topics.is_some() && topics != device(dir).await?)
}

/// Fails if `topics` was on a separate disk that is not mounted now. Records recovered from the commit log
/// would be written under the mount point, and be hidden once the disk is back.
async fn check_topics_mounted(dir: &Path) -> Result<(), StorageError> {
    let marker = dir.join(SEPARATE_TOPICS_MARKER);
    if path_exists(&marker).await? && !is_topics_on_separate_disk(dir).await? {
        let reason = format!(
            "it was on a separate disk, which is not mounted; if the data was moved here on purpose, \
             remove {}",
            marker.display()
        );
        return Err(StorageError::foreign_dir(dir.join("topics"), reason));
    }
    Ok(())
}

/// Fails if `dir`, which is meant for commit logs, is a data directory.
pub(crate) async fn check_not_data_dir(dir: &Path) -> Result<(), StorageError> {
    if path_exists(&dir.join("format")).await? {
        return Err(StorageError::foreign_dir(
            dir,
            "it is a broker's data directory; choose another directory",
        ));
    }
    Ok(())
}

/// Fails if either directory is inside a shard directory of the other. Both paths must be canonical.
pub(crate) fn check_not_in_shard_dir(data: &Path, commit_logs: &Path) -> Result<(), StorageError> {
    if is_in_shard(commit_logs, data) || is_in_shard(data, commit_logs) {
        let reason = "commit.log.dir and log.dirs must not be inside each other's shard directories";
        return Err(StorageError::foreign_dir(commit_logs, reason));
    }
    Ok(())
}

/// Checks that `path`, which need not exist, is not on a file system that loses its content on reboot. Blocks
/// the thread briefly.
///
/// # Errors
/// [`StorageError::Volatile`] if it is.
pub fn check_not_volatile(path: &Path) -> Result<(), StorageError> {
    check_persistent(path)?;
    // Each subdirectory may be a symlink to another disk, or may have one mounted below it.
    let is_ours = |name: &str| name == "topics" || name == "metadata" || name.starts_with("shard-");
    let inside = fs::read_dir(path).unwrap_or_default().into_iter();
    let ours = inside.filter(|entry| entry.name.to_str().is_some_and(is_ours));
    for dir in ours.map(|entry| path.join(entry.name)) {
        check_persistent(&dir)?;
        fs::mounts_below(&dir).iter().try_for_each(|point| check_persistent(point))?;
    }
    Ok(())
}

fn check_persistent(path: &Path) -> Result<(), StorageError> {
    match fs::volatile_file_system(path).map_err(StorageError::io("query the file system of", path))? {
        Some(kind) => Err(StorageError::Volatile { path: path.to_path_buf(), kind }),
        None => Ok(()),
    }
}

/// Creates and locks a directory. `own` is another directory of this broker, which may be nested with it.
async fn create_and_lock(path: &Path, own: Option<&Path>) -> Result<fs::DirLock, StorageError> {
    // Taking the lock writes to the directory.
    check_compatible(path).await?;
    fs::create_dir_all(path).await.map_err(StorageError::io("create directory", path))?;
    owner::check_not_nested(path, own)?;
    let holder = format!("process {}", std::process::id());
    let lock = fs::lock(path, LOCK_FILE, &holder).map_err(|cause| match cause.kind() {
        io::ErrorKind::WouldBlock => {
            StorageError::Locked { path: path.to_path_buf(), cause: Arc::new(cause) }
        }
        _ => StorageError::io("lock", path)(cause),
    })?;
    // A killed process may have left unsynced directory entries, which a power failure could undo after this
    // process has relied on them.
    fs::sync_dir(path).await.map_err(StorageError::io("sync", path))?;
    Ok(lock)
}

/// Returns whether `dir` is inside a shard directory of `parent`. Shard directories are removed when the
/// shard count shrinks.
fn is_in_shard(dir: &Path, parent: &Path) -> bool {
    let first = dir.strip_prefix(parent).ok().and_then(|rest| rest.iter().next());
    first.and_then(|name| name.to_str()).is_some_and(|name| shard_number(name).is_some())
}

/// Restricts the permissions of the shard directories and of `names`. A mount point or a copy that an operator
/// made may be world-readable.
fn make_private(parent: &Path, names: &[&str]) {
    let entries = fs::read_dir(parent).unwrap_or_default();
    let ours = entries.iter().filter(|entry| {
        let name = entry.name.to_str().unwrap_or_default();
        entry.is_dir && (names.contains(&name) || shard_number(name).is_some())
    });
    for dir in ours.map(|entry| parent.join(&entry.name)) {
        match fs::make_private(&dir) {
            Ok(true) => {
                tracing::info!(dir = %dir.display(), "restricted directory permissions to the owner");
            }
            Ok(false) => {}
            Err(error) => {
                tracing::warn!(%error, dir = %dir.display(), "failed to restrict permissions; other users may be able to read this data directory");
            }
        }
    }
}

async fn path_exists(path: &Path) -> Result<bool, StorageError> {
    fs::exists(path).await.map_err(StorageError::io("check for", path))
}

/// Atomically and durably replaces a small file, using a temporary file and a rename. `content` receives the
/// identity of the new file.
pub(crate) async fn replace_file(
    dir: &Path,
    name: &str,
    content: impl FnOnce(FileIdentity) -> String,
) -> Result<(), StorageError> {
    let path = dir.join(name);
    let temp = temp_path(&path);
    let write = async {
        let options = OpenOptions::new().write(true).create(true).truncate(true);
        let file = File::open(&temp, &options).await?;
        let content = content(fs::metadata(&temp).await?.identity);
        file.write_at(Bytes::from(content), 0).await?;
        file.sync_all().await?;
        // Skip this blocking call for the clock file, which a shard writes while serving. A zeroed clock file
        // is simply recreated.
        let old = (name != age_clock::CLOCK_FILE).then(|| BackupLink::new(&path));
        fs::rename(&temp, &path).await?;
        fs::sync_dir(dir).await.map(|()| old.into_iter().for_each(BackupLink::release))
    };
    write.await.map_err(StorageError::io("write", &path))
}

/// Reads a file of any size. It reads in steps, because each read occupies the core and returns less than 2
/// GiB.
pub(crate) async fn read_large_file(path: &Path) -> Result<Bytes, StorageError> {
    let file =
        File::open(path, &OpenOptions::new().read(true)).await.map_err(StorageError::io("open", path))?;
    let length = file.size().await.map_err(StorageError::io("read", path))? as usize;
    let mut bytes = BytesMut::with_capacity(length);
    while bytes.len() < length {
        let (wanted, position) = ((length - bytes.len()).min(FILE_READ_BYTES), bytes.len() as u64);
        let (read, buffer) = file.read_at(bytes, wanted, position).await;
        bytes = buffer;
        if read.map_err(StorageError::io("read", path))? < wanted {
            break;
        }
    }
    Ok(bytes.freeze())
}

/// Reads a small text file. Returns `None` if it does not exist.
pub(crate) async fn read_text(path: &Path) -> Result<Option<String>, StorageError> {
    let failed = StorageError::io("read", path);
    let file = match File::open(path, &OpenOptions::new().read(true)).await {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed(error)),
    };
    let (read, bytes) = file.read_at(BytesMut::with_capacity(TEXT_BYTES_MAX), TEXT_BYTES_MAX, 0).await;
    read.map_err(failed)?;
    Ok(Some(String::from_utf8_lossy(&bytes).into_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(path: &Path) -> Result<DataDir, StorageError> {
        let path = path.to_path_buf();
        reactor::Builder::new("test").run(|| DataDir::open(path)).unwrap()
    }

    #[test]
    fn locked_dir_error_names_the_holder() {
        let dir = tempfile::tempdir().unwrap();
        let held = open(dir.path()).unwrap();
        let error = open(dir.path()).unwrap_err();
        assert!(matches!(error, StorageError::Locked { .. }), "{error}");
        assert!(error.to_string().contains("process"), "{error}");
        drop(held);
        open(dir.path()).unwrap();
    }

    #[test]
    fn other_format_version_is_rejected_before_locking() {
        let (older, newer) = (FORMAT_VERSION - 1, FORMAT_VERSION + 1);
        for (version, origin) in [(older, "a development build"), (newer, "a newer version")] {
            let dir = tempfile::tempdir().unwrap();
            std::fs::write(dir.path().join("format"), format!("corelane {version}\n")).unwrap();
            let error = open(dir.path()).unwrap_err();
            assert!(error.to_string().contains(&format!("has format {version} from {origin}")), "{error}");
            assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
        }
    }

    #[test]
    fn data_without_format_file_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("topics")).unwrap();
        assert!(matches!(open(dir.path()), Err(StorageError::UnknownFormat { .. })));
    }

    #[test]
    fn shard_count_is_persisted() {
        let dir = tempfile::tempdir().unwrap();
        let data = open(dir.path()).unwrap();
        let shards = async move {
            let before = data.shards().await.unwrap();
            data.set_shards(3).await.unwrap();
            (before, data.shards().await.unwrap())
        };
        assert_eq!(reactor::Builder::new("test").run(|| shards).unwrap(), (None, Some(3)));
    }
}
