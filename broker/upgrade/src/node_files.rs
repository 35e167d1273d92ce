//! The small files that lock, identify and version the directories of a node.

use std::fs::{self, File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use storage::{FORMAT_VERSION, UPGRADE_MARK, explain_incompatible_format};

use crate::dirs::{NodeDirs, file_name, list};
use crate::error::{Result, UpgradeError};
use crate::staging::{Staging, create_private};

const OLD_VERSION: u32 = 2;
const NEW_VERSION: u32 = 7;
/// The start of an `owner` file of format 2, which the path of the data directory follows.
const OLD_OWNER_START: &str = "commit logs of the data folder ";

/// How far the upgrade of a node has come.
pub(crate) enum Progress {
    NotStarted,
    /// All new files are staged or installed.
    Marked,
    Current,
}

/// The content of a `format` file.
struct Format {
    version_line: String,
    /// The lines that identify one of several disks.
    label: String,
}

/// The lock of one directory.
pub(crate) struct Lock(File);

impl Drop for Lock {
    /// Closing would not release the lock while a child process, before its `exec`, has a copy of the descriptor.
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

/// Takes the locks that a broker holds, without writing to them. A missing lock file is created if `may_create` is set.
pub(crate) fn lock(dirs: &NodeDirs, may_create: bool) -> Result<Vec<Lock>> {
    let mut locks = Vec::new();
    for dir in dirs.data.iter().chain(&dirs.commit_logs) {
        check_owner(dir)?;
        let path = dir.join("lock");
        let file = match File::options().write(true).open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound && may_create => create_private(&path)?,
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            file => file.map_err(UpgradeError::io(&path))?,
        };
        match file.try_lock() {
            Ok(()) => locks.push(Lock(file)),
            Err(TryLockError::WouldBlock) => return Err(UpgradeError::InUse(dir.clone())),
            Err(TryLockError::Error(error)) => return Err(UpgradeError::Io(path, error)),
        }
    }
    Ok(locks)
}

/// Keeps root out of another user's directory. The broker could not open root's files, and root would follow that user's
/// symbolic links.
fn check_owner(dir: &Path) -> Result<()> {
    let owner_of = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.uid());
    // A mount point often belongs to root, although the broker's files in it do not.
    let owners = [owner_of(dir), owner_of(&dir.join("lock"))];
    if let Some(owner) = owners.into_iter().flatten().find(|owner| *owner != 0)
        && owner_of(Path::new("/proc/self")) == Some(0)
    {
        let reason =
            format!("belongs to another user: run the command as that user, with sudo -u '#{owner}'");
        return Err(UpgradeError::refused(dir, &reason));
    }
    Ok(())
}

/// Reads the progress from the first directory. Unless nothing remains to be done, it also checks that `dirs` are all
/// the directories of one node.
pub(crate) fn read_progress(dirs: &NodeDirs) -> Result<Progress> {
    let first = Format::read(&dirs.data[0])?;
    let path = dirs.data[0].join("format");
    let progress = match first.version() {
        Some(OLD_VERSION) => Progress::NotStarted,
        Some(NEW_VERSION..=FORMAT_VERSION) if first.field("members") != Some("") => {
            return Ok(Progress::Current);
        }
        // This is one of the later disks of a node, so the version of the first is unknown.
        Some(NEW_VERSION..=FORMAT_VERSION) => Progress::Current,
        Some(version) => return Err(UpgradeError::Refused(path, explain_incompatible_format(version))),
        None if first.version_line == UPGRADE_MARK => Progress::Marked,
        None => return Err(UpgradeError::corrupt(&path, "it has no format version")),
    };
    check_disks(dirs, &first)?;
    check_commit_log_dir(dirs)?;
    Ok(progress)
}

/// Stages the `format` files of all directories but the first, and the `owner` file.
pub(crate) fn convert(dirs: &NodeDirs, staging: &Staging<'_>) -> Result<()> {
    for (index, dir) in dirs.data.iter().enumerate() {
        let format = Format::read(dir)?;
        if format.version() != Some(OLD_VERSION) {
            return Err(UpgradeError::refused(
                dir,
                "has another format than the first directory of its node",
            ));
        }
        if let Some(marker) = list(dir)?.into_iter().find(|path| file_name(path).starts_with("async-active-"))
        {
            return Err(UpgradeError::UncleanStop(marker));
        }
        if index > 0 {
            staging
                .write(&dir.join("format"), format!("corelane {NEW_VERSION}\n{}", format.label).as_bytes())?;
        }
    }
    let Some(path) = dirs.commit_logs.as_ref().map(|dir| dir.join("owner")) else { return Ok(()) };
    // The file is missing after an operator has moved the commit logs.
    let Some(owner) = read_text(&path)? else { return Ok(()) };
    let Some(rest) = owner.strip_prefix(OLD_OWNER_START) else {
        return Err(UpgradeError::refused(&path, "has another format than the data directory"));
    };
    // The identity of the file changes, so the broker finds the directory moved, and records it again.
    staging.write(&path, format!("corelane {NEW_VERSION}\ndata {rest}").as_bytes())
}

/// Locks both builds out of the node.
pub(crate) fn set_mark(dirs: &NodeDirs, staging: &Staging<'_>) -> Result<()> {
    replace_version_line(&dirs.data[0], UPGRADE_MARK, staging)
}

/// Opens the node to the new build.
pub(crate) fn clear_mark(dirs: &NodeDirs, staging: &Staging<'_>) -> Result<()> {
    replace_version_line(&dirs.data[0], &format!("corelane {NEW_VERSION}"), staging)
}

/// Returns the number of shards in a data directory.
pub(crate) fn shard_count(dir: &Path) -> Result<u32> {
    let path = dir.join("shards");
    // The file is missing before the first start has finished, and has two numbers during resharding.
    read_text(&path)?
        .and_then(|text| text.trim().parse().ok())
        .filter(|count| *count > 0)
        .ok_or(UpgradeError::UncleanStop(path))
}

impl Format {
    fn read(dir: &Path) -> Result<Self> {
        let Some(text) = read_text(&dir.join("format"))? else {
            return Err(UpgradeError::refused(
                dir,
                "is not a data directory. If it is a backup, restore it with the build that created it, start and \
                 stop that build, and upgrade the restored directory",
            ));
        };
        let (version_line, label) = text.split_once('\n').unwrap_or((&text, ""));
        Ok(Self { version_line: version_line.trim().to_owned(), label: label.to_owned() })
    }

    fn version(&self) -> Option<u32> {
        self.version_line.strip_prefix("corelane ")?.parse().ok()
    }

    fn field(&self, name: &str) -> Option<&str> {
        field(&self.label, name)
    }
}

fn replace_version_line(dir: &Path, line: &str, staging: &Staging<'_>) -> Result<()> {
    staging.replace_now(&dir.join("format"), format!("{line}\n{}", Format::read(dir)?.label).as_bytes())
}

/// Checks that the data directories are those that the label of the first one lists.
fn check_disks(dirs: &NodeDirs, first: &Format) -> Result<()> {
    let incomplete = |dir| {
        UpgradeError::refused(
            dir,
            "does not match the other data directories: pass all directories of one node, in the order of log.dirs",
        )
    };
    let Some(members) = first.field("members") else {
        return dirs.data.get(1).map_or(Ok(()), |extra| Err(incomplete(extra)));
    };
    if members.split_whitespace().count() != dirs.data.len() {
        return Err(incomplete(&dirs.data[0]));
    }
    for (dir, member) in dirs.data.iter().zip(members.split_whitespace()) {
        let format = Format::read(dir)?;
        if format.field("disk") != Some(member) {
            return Err(incomplete(dir));
        }
        if first.field("ready").is_none() {
            return Err(UpgradeError::UncleanStop(dir.join("format")));
        }
    }
    Ok(())
}

/// Checks that the commit logs are where `dirs` says, and that they do not belong to the original of a copy.
fn check_commit_log_dir(dirs: &NodeDirs) -> Result<()> {
    let data = &dirs.data[0];
    let dir = dirs.commit_logs.as_ref().unwrap_or(data);
    if data.join("shards").exists()
        && !list(&dir.join("shard-0"))?.iter().any(|path| file_name(path).starts_with("ring-"))
    {
        return Err(UpgradeError::refused(
            dir,
            "has no commit logs: pass the node's configuration with --config, or --set commit.log.dir=DIR",
        ));
    }
    let path = dir.join("owner");
    let Some(owner) = read_text(&path)? else { return Ok(()) };
    let inode = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.ino());
    let recorded = |name| field(&owner, name)?.split(' ').next()?.parse::<u64>().ok();
    let original = field(&owner, OLD_OWNER_START).and_then(|dir| inode(&Path::new(dir).join("id")));
    let is_of_original = inode(&path) == recorded("own ")
        && original == recorded("its ")
        && original != inode(&data.join("id"));
    if is_of_original || read_text(&data.join("id"))?.as_deref().map(str::trim) != field(&owner, "id ") {
        return Err(UpgradeError::refused(dir, "holds the commit logs of another data directory"));
    }
    Ok(())
}

/// Returns the rest of the line that starts with `name`.
fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

fn read_text(path: &Path) -> Result<Option<String>> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        text => text.map(Some).map_err(UpgradeError::io(path)),
    }
}
