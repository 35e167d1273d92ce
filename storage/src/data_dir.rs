//! The data folder: one process at a time, of one format.
//!
//! From its lock on, whoever names something in it means the folder that was locked, also when its path leads to another one by now
//! ([`reactor::fs::DirLock`]): a disk that is mounted over it has somebody else's data.
//!
//! ```text
//! <data>/format               "corelane 2": version of everything below, written first
//! <data>/shards               number of shards that the rings and checkpoints below are for
//! <data>/lock                 held by the running process
//! <data>/clock                the time that was believed last (`age_clock`)
//! <data>/id                   identity, once the commit logs are elsewhere (`owner`)
//! <data>/topics/<topic>-<partition>-<log id>/…   segments, whichever shard they belong to
//! <data>/topics-apart         is there once `topics` was on a disk of its own
//! <data>/shard-<n>/ring-<n>.log, checkpoint-0, checkpoint-1
//! <data>/shard-<n>/reached    how far the ring is, once the commit logs are elsewhere (`reached`)
//! <data>/metadata/…           the control plane's
//! ```
//!
//! Crash order: `format` is durable before anything else is made, so a folder with data always says its version, and says a newer
//! one before the first byte of that is written, so that older programs refuse the folder. `shards` names
//! a number once everything is laid out for it: folders of shards from that number on are left over, and never read.

pub(crate) mod age_clock;
pub(crate) mod beside;
pub(crate) mod gone;
pub(crate) mod owner;
pub(crate) mod slot_files;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use reactor::blocking::Kept;
use reactor::fs::{Disks, Identity};
use reactor::planted::{Planted, planted};
use reactor::{File, OpenOptions, fs};

use crate::error::StorageError;
use crate::limits::FILE_READ_BYTES;
use beside::{beside, remove_unfinished};
use gone::{remove_shards, shard_number};

/// Version of the on-disk formats that this program writes. It reads those before too (decision 0020).
pub const FORMAT_VERSION: u32 = 2;
/// Name of the lock in each folder that a broker writes to.
pub(crate) const LOCK: &str = "lock";
/// Name of the note that `topics` is on a disk of its own.
const TOPICS_APART: &str = "topics-apart";
/// Bytes of the small text files in the folder at most.
const TEXT_BYTES_MAX: usize = 4096;

/// Characters of what `shards` says, with spaces behind it.
const SHARDS_TEXT_BYTES: usize = 31;

/// A data folder, locked for this process until dropped, with that of the commit logs. May be held by any thread.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    commit_logs: Option<PathBuf>,
    /// Held until all is dropped.
    locks: Vec<fs::DirLock>,
    /// Folders in these that a disk may be mounted over by itself.
    held: Vec<fs::HeldDir>,
}

/// What `shards` says.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Layout {
    /// Nothing: the folder is new.
    New,
    /// Everything is laid out for so many shards.
    For(u32),
    /// Logs are on their way from that many shards (0: not known) to another number.
    Moving { before: u32 },
}

impl DataDir {
    /// Makes the folder if there is none, locks it and checks its version. Runs on any reactor.
    ///
    /// # Errors
    /// [`StorageError::Locked`] when another process has it, [`StorageError::NotOurs`] when another broker uses one around or in
    /// it, [`StorageError::UnknownFormat`] when another version wrote it, or it has content but no version.
    pub async fn open(path: impl Into<PathBuf>) -> Result<Self, StorageError> {
        let path = path.into();
        let lock = take(&path, None).await?;
        owner::refuse_commit_logs(&path).await?;
        let dir = Self { path, commit_logs: None, locks: vec![lock], held: Vec::new() };
        dir.check_format().await?;
        remove_unfinished(&dir.path).await?;
        age_clock::prepare(&dir.path).await;
        make_private(&dir.path, &["topics", "metadata"]);
        Ok(dir)
    }

    /// Takes the folder in which the commit logs are to be, if it is another one; says whether it is. To be called before
    /// anything of the logs is looked at.
    ///
    /// # Errors
    /// As for the data folder; [`StorageError::NotOurs`] also when the commit logs there are another data folder's.
    pub async fn take_commit_log_dir(&mut self, dir: &Path) -> Result<bool, StorageError> {
        fs::create_dir_all(dir).await.map_err(StorageError::io("make folder", dir))?;
        let canonical = |dir: &Path| fs::canonical(dir).map_err(StorageError::io("look at", dir));
        let (data, commit_logs) = (canonical(&self.path)?, canonical(dir)?);
        if data == commit_logs {
            return Ok(false);
        }
        refuse_shard_folder(&data, &commit_logs)?;
        if !planted(Planted::CommitLogsOfAll) {
            self.locks.push(take(dir, Some(&self.path)).await?);
            refuse_data_folder(dir).await?;
            owner::claim(&self.path, dir).await?;
            remove_unfinished(dir).await?;
        }
        make_private(dir, &[]);
        self.commit_logs = Some(dir.to_path_buf());
        Ok(true)
    }

    /// Holds the folders of records, metadata and shards as they are now, each of which may be on a disk of its own: from now on
    /// whoever names something in them means these. To be called when everything is laid out for so many shards, before they start.
    ///
    /// # Errors
    /// The system's.
    pub async fn hold_folders(&mut self, shards: u32) -> Result<(), StorageError> {
        let mut dirs = vec![(self.path.join("topics"), Disks::One), (self.path.join("metadata"), Disks::Any)];
        for above in std::iter::once(&self.path).chain(&self.commit_logs) {
            dirs.extend((0..shards).map(|shard| (above.join(format!("shard-{shard}")), Disks::Any)));
        }
        for (dir, disks) in dirs {
            fs::create_dir_all(&dir).await.map_err(StorageError::io("make folder", &dir))?;
            self.held.push(fs::hold(&dir, disks).map_err(StorageError::io("hold", &dir))?);
        }
        if has_topics_apart(&self.path).await? && !is_there(&self.path.join(TOPICS_APART)).await? {
            replace(&self.path, TOPICS_APART, |_| "topics is on a disk of its own\n".to_owned()).await?;
        }
        Ok(())
    }

    /// Lets a folder of an earlier version say this one, durably; says whether it was. To be called before anything of logs or metadata
    /// is written, and as late as that allows: from then on only this version opens it.
    ///
    /// # Errors
    /// The system's.
    pub async fn upgrade(&self) -> Result<bool, StorageError> {
        let path = self.path.join("format");
        if !has_older_format(&self.path).await? {
            // The start before may have been killed between writing and syncing it.
            let synced = async { File::open(&path, &OpenOptions::new().read(true)).await?.sync_data().await };
            return synced.await.map(|()| false).map_err(StorageError::io("sync", &path));
        }
        let text = format!("{}\n", format_text(FORMAT_VERSION));
        match self.note("format", text.clone()).await {
            // A file system that copies on write has no room even for that. This reserve is for starts, and is made again.
            Err(error) if error.is_no_space() => {
                fs::remove_file(&self.path.join("shard-0/reserve-start")).await.map_err(|_| error)?;
                self.note("format", text).await?;
            }
            noted => noted?,
        }
        Ok(true)
    }

    /// The folder.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// A folder of this broker whose path leads to another one by now, or nowhere. What is written still goes to the one that was
    /// locked. Blocks the thread for a moment.
    pub fn displaced(&self) -> Option<&Path> {
        let locked = self.locks.iter().find(|lock| !lock.is_in_place()).and_then(|lock| lock.path().parent());
        locked.or_else(|| self.held.iter().find(|dir| !dir.is_in_place()).map(fs::HeldDir::path))
    }

    /// For how many shards the folder was last used, 0 while logs move; `None` for a new one.
    pub async fn shards(&self) -> Result<Option<u32>, StorageError> {
        Ok(match self.layout().await? {
            Layout::New => None,
            Layout::For(count) => Some(count),
            Layout::Moving { .. } => Some(0),
        })
    }

    /// What `shards` says: a number, or "0 3" for logs that move away from three shards.
    pub(crate) async fn layout(&self) -> Result<Layout, StorageError> {
        let path = self.path.join("shards");
        let Some(text) = read_text(&path).await? else { return Ok(Layout::New) };
        let numbers: Result<Vec<u32>, _> = text.split_whitespace().map(str::parse).collect();
        match numbers.as_deref() {
            Ok([0]) => Ok(Layout::Moving { before: 0 }),
            Ok([0, before]) => Ok(Layout::Moving { before: *before }),
            Ok([count]) => Ok(Layout::For(*count)),
            _ => Err(StorageError::corrupt(path, format!("{text:?} is no number of shards"))),
        }
    }

    /// Notes durably that the layout is about to change, whatever the numbers of shards before and after: until
    /// [`Self::set_shards`] the next [`place_anew`](crate::place_anew) moves every log to its place.
    pub(crate) async fn set_moving(&self, from: u32) -> Result<(), StorageError> {
        self.note_shards(&format!("0 {from}")).await
    }

    /// Notes durably for how many shards the folder is laid out, after that is so.
    pub async fn set_shards(&self, count: u32) -> Result<(), StorageError> {
        self.note_shards(&count.to_string()).await
    }

    async fn note_shards(&self, numbers: &str) -> Result<(), StorageError> {
        self.note("shards", format!("{numbers:<SHARDS_TEXT_BYTES$}\n")).await
    }

    /// Replaces a small file. On a full disk over what it says: the text always has the same length, and is in one sector, which a disk
    /// writes as a whole. So a move that has begun can end there, and a newer version starts.
    async fn note(&self, name: &str, text: String) -> Result<(), StorageError> {
        let path = self.path.join(name);
        match replace(&self.path, name, |_| text.clone()).await {
            Err(error) if error.is_no_space() => {
                let there = fs::metadata(&path).await.map_err(StorageError::io("look at", &path))?;
                if there.len != text.len() as u64 {
                    return Err(error);
                }
                let over = async {
                    let file = File::open(&path, &OpenOptions::new().write(true)).await?;
                    file.write_at(Bytes::from(text), 0).await?;
                    file.sync_data().await
                };
                over.await.map_err(StorageError::io("write", &path))
            }
            written => written,
        }
    }

    /// Removes the folders of shards from `count` on, which `shards` says is their number.
    pub(crate) async fn remove_shards_from(&self, count: u32) -> Result<(), StorageError> {
        for above in std::iter::once(&self.path).chain(&self.commit_logs) {
            remove_shards(above, count).await?;
        }
        Ok(())
    }

    async fn check_format(&self) -> Result<(), StorageError> {
        if has_format(&self.path).await? {
            return Ok(());
        }
        // The folder's own name comes first: what is durable in it would be lost with it.
        let above = self.path.parent().filter(|above| !above.as_os_str().is_empty());
        let above = above.unwrap_or(Path::new("."));
        fs::sync_dir(above).await.map_err(StorageError::io("sync", above))?;
        replace(&self.path, "format", |_| format!("{}\n", format_text(FORMAT_VERSION))).await
    }
}

fn format_text(version: u32) -> String {
    format!("corelane {version}")
}

/// Whether a start would give this folder a newer format than it has.
///
/// # Errors
/// The system's.
pub async fn has_older_format(dir: &Path) -> Result<bool, StorageError> {
    let found = read_text(&dir.join("format")).await?.unwrap_or_default();
    Ok((1..FORMAT_VERSION).any(|version| found.trim() == format_text(version)))
}

/// Whether a folder says its version, which is one of ours; a new one does not.
pub(crate) async fn has_format(dir: &Path) -> Result<bool, StorageError> {
    let path = dir.join("format");
    if let Some(text) = read_text(&path).await? {
        let found = text.trim().to_owned();
        return if (1..=FORMAT_VERSION).any(|version| found == format_text(version)) {
            refuse_unmounted_topics(dir).await.map(|()| true)
        } else {
            Err(StorageError::UnknownFormat { path, found })
        };
    }
    for sign in ["topics", "shard-0", "manifest"] {
        if is_there(&dir.join(sign)).await? {
            return Err(StorageError::UnknownFormat { path, found: String::new() });
        }
    }
    Ok(false)
}

async fn has_topics_apart(dir: &Path) -> Result<bool, StorageError> {
    let device = async |path: &Path| match fs::metadata(path).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        found => found.map(|found| Some(found.device)).map_err(StorageError::io("look at", path)),
    };
    let topics = device(&dir.join("topics")).await?;
    Ok(topics.is_some() && topics != device(dir).await?)
}

/// Records that are only in the commit log would be written below the mount point, and be hidden when their disk is back.
async fn refuse_unmounted_topics(dir: &Path) -> Result<(), StorageError> {
    let note = dir.join(TOPICS_APART);
    if is_there(&note).await? && !has_topics_apart(dir).await? {
        let what = format!(
            "it was on a disk of its own, which is not mounted; if the records were moved here, remove {}",
            note.display()
        );
        return Err(StorageError::not_ours(dir.join("topics"), what));
    }
    Ok(())
}

/// Refuses a data folder as that of commit logs.
pub(crate) async fn refuse_data_folder(dir: &Path) -> Result<(), StorageError> {
    if is_there(&dir.join("format")).await? {
        return Err(StorageError::not_ours(dir, "it is the data folder of a broker; take another folder"));
    }
    Ok(())
}

/// Refuses folders of which one is in a shard's of the other. Both without links.
pub(crate) fn refuse_shard_folder(data: &Path, commit_logs: &Path) -> Result<(), StorageError> {
    if is_in_shard(commit_logs, data) || is_in_shard(data, commit_logs) {
        let what = "commit.log.dir and log.dirs must not be in a shard's folder of each other";
        return Err(StorageError::not_ours(commit_logs, what));
    }
    Ok(())
}

/// Refuses a folder, there or not, on a file system that forgets everything when the machine restarts. Blocks the thread for a
/// moment.
///
/// # Errors
/// [`StorageError::Volatile`].
pub fn refuse_volatile(path: &Path) -> Result<(), StorageError> {
    refuse_forgetting(path)?;
    // Each folder in it may be a link to another disk, and anything below it may have one mounted.
    let is_ours = |name: &str| name == "topics" || name == "metadata" || name.starts_with("shard-");
    let inside = fs::read_dir(path).unwrap_or_default().into_iter();
    let ours = inside.filter(|entry| entry.name.to_str().is_some_and(is_ours));
    for folder in ours.map(|entry| path.join(entry.name)) {
        refuse_forgetting(&folder)?;
        fs::mounts_below(&folder).iter().try_for_each(|point| refuse_forgetting(point))?;
    }
    Ok(())
}

fn refuse_forgetting(path: &Path) -> Result<(), StorageError> {
    match fs::forgets(path).map_err(StorageError::io("look at the file system of", path))? {
        Some(kind) => Err(StorageError::Volatile { path: path.to_path_buf(), kind }),
        None => Ok(()),
    }
}

/// Makes a folder if it is missing, and locks it. `own`: another folder of the same broker.
async fn take(path: &Path, own: Option<&Path>) -> Result<fs::DirLock, StorageError> {
    fs::create_dir_all(path).await.map_err(StorageError::io("make folder", path))?;
    owner::refuse_nested(path, own)?;
    let note = format!("process {}", std::process::id());
    let lock = fs::lock(path, LOCK, &note).map_err(|cause| match cause.kind() {
        io::ErrorKind::WouldBlock => {
            StorageError::Locked { path: path.to_path_buf(), cause: Arc::new(cause) }
        }
        _ => StorageError::io("lock", path)(cause),
    })?;
    // A process that was killed may have given names that a power cut would take back, after others rely on them.
    fs::sync_dir(path).await.map_err(StorageError::io("sync", path))?;
    Ok(lock)
}

/// Whether a folder is in that of a shard, which is removed when there are fewer.
fn is_in_shard(dir: &Path, above: &Path) -> bool {
    let first = dir.strip_prefix(above).ok().and_then(|rest| rest.iter().next());
    first.and_then(|name| name.to_str()).is_some_and(|name| shard_number(name).is_some())
}

/// Versions before made folders that everybody could read.
fn make_private(above: &Path, names: &[&str]) {
    let entries = fs::read_dir(above).unwrap_or_default();
    let ours = entries.iter().filter(|entry| {
        let name = entry.name.to_str().unwrap_or_default();
        entry.is_dir && (names.contains(&name) || shard_number(name).is_some())
    });
    for dir in ours.map(|entry| above.join(&entry.name)) {
        match fs::make_private(&dir) {
            Ok(true) => {
                tracing::info!(folder = %dir.display(), "other users may not look into it any more");
            }
            Ok(false) => {}
            Err(error) => {
                tracing::warn!(%error, folder = %dir.display(), "other users may look into a folder of records");
            }
        }
    }
}

async fn is_there(path: &Path) -> Result<bool, StorageError> {
    fs::exists(path).await.map_err(StorageError::io("look for", path))
}

/// Replaces a small file durably: written beside, synced, renamed, folder synced. Its content may tell which file it is.
pub(crate) async fn replace(
    dir: &Path,
    name: &str,
    content: impl FnOnce(Identity) -> String,
) -> Result<(), StorageError> {
    let path = dir.join(name);
    let beside = beside(&path);
    let write = async {
        let options = OpenOptions::new().write(true).create(true).truncate(true);
        let file = File::open(&beside, &options).await?;
        let content = content(fs::metadata(&beside).await?.identity);
        file.write_at(Bytes::from(content), 0).await?;
        file.sync_all().await?;
        // A shard writes the clock while it serves, and must not block; one of zeros is made anew.
        let old = (name != age_clock::FILE).then(|| Kept::new(&path));
        fs::rename(&beside, &path).await?;
        fs::sync_dir(dir).await.map(|()| old.into_iter().for_each(Kept::release))
    };
    write.await.map_err(StorageError::io("write", &path))
}

/// A file that may be long: read in steps, for the kernel holds the core for each, and reads less than 2 GiB in one go.
pub(crate) async fn read_long(path: &Path) -> Result<Bytes, StorageError> {
    let file =
        File::open(path, &OpenOptions::new().read(true)).await.map_err(StorageError::io("open", path))?;
    let length = file.size().await.map_err(StorageError::io("read", path))? as usize;
    let mut bytes = BytesMut::with_capacity(length);
    while bytes.len() < length {
        let (wanted, position) = ((length - bytes.len()).min(FILE_READ_BYTES), bytes.len() as u64);
        let (read, back) = file.read_at(bytes, wanted, position).await;
        bytes = back;
        if read.map_err(StorageError::io("read", path))? < wanted {
            break;
        }
    }
    Ok(bytes.freeze())
}

/// A small file's text; `None` if there is no such file.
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
    fn a_folder_in_use_is_refused_and_says_by_whom() {
        let dir = tempfile::tempdir().unwrap();
        let held = open(dir.path()).unwrap();
        let error = open(dir.path()).unwrap_err();
        assert!(matches!(error, StorageError::Locked { .. }), "{error}");
        assert!(error.to_string().contains("process"), "{error}");
        drop(held);
        open(dir.path()).unwrap();
    }

    #[test]
    fn an_unknown_version_is_refused_and_named() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("format"), "corelane 3\n").unwrap();
        let error = open(dir.path()).unwrap_err();
        assert!(error.to_string().contains("corelane 3"), "{error}");
    }

    #[test]
    fn data_without_a_version_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("topics")).unwrap();
        assert!(matches!(open(dir.path()), Err(StorageError::UnknownFormat { .. })));
    }

    #[test]
    fn the_number_of_shards_is_remembered() {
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
