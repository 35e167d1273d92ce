//! Records which data directory owns a separate commit log directory (`commit.log.dir`).
//!
//! The commit log directory is locked like the data directory, and has an `owner` file that identifies the
//! data directory in two ways: by the content of its `id` file, which a copy shares, and by that file's inode
//! and creation time (`id_file`), which a copy does not. `owner` also records its own inode and creation time
//! (`own`). If they do not match, the commit log directory is itself a copy, which no other broker uses.
//!
//! ```text
//! owner: corelane 7
//!        data /var/lib/corelane
//!        id 0f1e2d3c4b5a69788796a5b4c3d2e1f0
//!        its 1311 1700000000000000000
//!        own 12 1700000000000000001
//! ```
//!
//! The `owner` file is missing if the disk was full, or if an operator has moved the commit logs here. It is then
//! added only after a store has recovered from them, so that a misconfigured broker cannot lock out the real owner.

use std::path::{Path, PathBuf};

use reactor::fs::{self, FileIdentity};

use super::shard_removal::shard_number;
use crate::data_dir::{LOCK_FILE, read_text, replace_file};
use crate::error::StorageError;
use crate::format::{FORMAT_VERSION, parse_version, version_line};

const ID_FILE: &str = "id";
const OWNER_FILE: &str = "owner";
/// The start of an `owner` file of format 2, which has no version line.
const FORMAT_2_START: &str = "commit logs of ";

/// The content of the `owner` file.
#[derive(Clone, Debug, PartialEq, Eq)]
struct OwnerRecord {
    data: PathBuf,
    id: String,
    id_file: FileIdentity,
    owner_file: FileIdentity,
}

/// Checks that `dir` may hold the commit logs of the data directory `data`, and durably records the
/// ownership. Nothing is recorded if `dir` already has commit logs of unknown ownership. Both directories
/// must be locked.
///
/// # Errors
/// [`StorageError::ForeignDirectory`], naming the actual owner.
pub(crate) async fn claim(data: &Path, dir: &Path) -> Result<(), StorageError> {
    let (id, id_file) = match load_or_create_id(data).await {
        Err(error) if error.is_no_space() && read(dir).await?.is_none() => {
            tracing::warn!(%error, "no space to record the owner of the commit log directory; will retry at the next start");
            return Ok(());
        }
        result => result?,
    };
    match ownership(data, dir, &id, Some(id_file)).await? {
        Ownership::Unchanged => return Ok(()),
        Ownership::Moved => {
            tracing::info!(dir = %dir.display(), "commit log directory was moved or copied; updating its owner");
        }
        Ownership::Unclaimed if has_commit_logs(dir)? => return Ok(()),
        Ownership::Unclaimed => {}
    }
    write_if_space(data, dir, &id, id_file).await
}

/// Durably records the ownership of `dir` if it has no owner yet. Call this after a store has recovered from
/// its commit log there.
pub(crate) async fn confirm(data: &Path, dir: &Path) -> Result<(), StorageError> {
    if read(dir).await?.is_some() {
        return Ok(());
    }
    match load_or_create_id(data).await {
        Err(error) if error.is_no_space() => Ok(()),
        result => {
            let (id, id_file) = result?;
            write_if_space(data, dir, &id, id_file).await
        }
    }
}

async fn write_if_space(
    data: &Path,
    dir: &Path,
    id: &str,
    id_file: FileIdentity,
) -> Result<(), StorageError> {
    match write(data, dir, id, id_file).await {
        Err(error) if error.is_no_space() => {
            tracing::warn!(%error, "no space to record the owner of the commit log directory; will retry at the next start");
            Ok(())
        }
        written => written,
    }
}

/// Fails if `dir` holds the commit logs of another data directory. Changes nothing.
pub(crate) async fn check_owner(data: &Path, dir: &Path) -> Result<(), StorageError> {
    let path = data.join(ID_FILE);
    let id = read_text(&path).await?.unwrap_or_default();
    ownership(data, dir, id.trim(), identity_of(&path).await?).await.map(drop)
}

/// How a directory's `owner` file relates to a data directory.
enum Ownership {
    /// The data directory is the owner, and neither directory has moved.
    Unchanged,
    Moved,
    Unclaimed,
}

/// Compares the `owner` file of `dir` with the given identity. Fails if it names another data directory.
async fn ownership(
    data: &Path,
    dir: &Path,
    id: &str,
    id_file: Option<FileIdentity>,
) -> Result<Ownership, StorageError> {
    let Some((owner, actual)) = read(dir).await? else { return Ok(Ownership::Unclaimed) };
    if owner.id != id {
        let reason = format!(
            "it holds the commit logs of data directory {}; choose another directory, or empty this \
             one if that data directory no longer exists",
            owner.data.display()
        );
        return Err(StorageError::foreign_dir(dir, reason));
    }
    let is_same_id_file = Some(owner.id_file) == id_file;
    if is_same_id_file && owner.owner_file == actual {
        return Ok(Ownership::Unchanged);
    }
    if !is_same_id_file
        && owner.owner_file == actual
        && identity_of(&owner.data.join(ID_FILE)).await? == Some(owner.id_file)
    {
        let reason = format!(
            "it holds the commit logs of data directory {}, of which {} is a copy; copy this \
             directory too, and set commit.log.dir of the copy to it",
            owner.data.display(),
            data.display()
        );
        return Err(StorageError::foreign_dir(dir, reason));
    }
    Ok(Ownership::Moved)
}

/// Returns whether `dir` contains commit logs of any broker.
fn has_commit_logs(dir: &Path) -> Result<bool, StorageError> {
    let read = |dir: &Path| fs::read_dir(dir).map_err(StorageError::io("read directory", dir));
    for shard in read(dir)?.iter().filter(|entry| entry.is_dir) {
        if shard.name.to_str().and_then(shard_number).is_some() && !read(&dir.join(&shard.name))?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Fails if the data directory `data` is in use as a commit log directory.
pub(crate) async fn check_not_commit_log_dir(data: &Path) -> Result<(), StorageError> {
    let Some((owner, _)) = read(data).await? else { return Ok(()) };
    let reason = format!(
        "it holds the commit logs of data directory {}; choose another directory",
        owner.data.display()
    );
    Err(StorageError::foreign_dir(data, reason))
}

/// Fails if another running broker has locked an ancestor or a direct child of `dir`. `own` is this broker's
/// other directory, which is exempt.
pub(crate) fn check_not_nested(dir: &Path, own: Option<&Path>) -> Result<(), StorageError> {
    let canonical = |dir: &Path| fs::canonical(dir).map_err(StorageError::io("stat", dir));
    let (resolved, is_new) = match fs::canonical(dir) {
        // Only the ancestors of a directory that is yet to be created matter.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => (fs::nearest_existing_path(dir), true),
        resolved => (resolved, false),
    };
    let (resolved, own) = (resolved.map_err(StorageError::io("stat", dir))?, own.map(canonical).transpose()?);
    let holder = |other: &Path| {
        let foreign = own.as_deref() != Some(other);
        foreign.then(|| fs::lock_holder(other, LOCK_FILE)).flatten()
    };
    for ancestor in resolved.ancestors().skip(usize::from(!is_new)) {
        if let Some(holder) = holder(ancestor) {
            let reason = format!(
                "it is inside {}, which another broker uses ({holder}); choose a directory outside it",
                ancestor.display()
            );
            return Err(StorageError::foreign_dir(dir, reason));
        }
    }
    if is_new {
        return Ok(());
    }
    let entries = fs::read_dir(&resolved).map_err(StorageError::io("read directory", dir))?;
    for entry in entries.iter().filter(|entry| entry.is_dir) {
        let inside = resolved.join(&entry.name);
        if let Some(holder) = holder(&inside) {
            let reason = format!(
                "its subdirectory {} is used by another broker ({holder}); choose a directory that \
                 does not contain it",
                inside.display()
            );
            return Err(StorageError::foreign_dir(dir, reason));
        }
    }
    Ok(())
}

/// Returns the id of a data directory, creating it if necessary, and the identity of the `id` file.
async fn load_or_create_id(data: &Path) -> Result<(String, FileIdentity), StorageError> {
    let path = data.join(ID_FILE);
    if read_text(&path).await?.is_none_or(|id| id.trim().is_empty()) {
        let id = format!("{:016x}{:016x}\n", reactor::random_u64(), reactor::random_u64());
        replace_file(data, ID_FILE, |_| id).await?;
    }
    let id = read_text(&path).await?.unwrap_or_default().trim().to_owned();
    let file = identity_of(&path).await?;
    let missing = || StorageError::corrupt(&path, "the file is missing right after it was written");
    Ok((id, file.ok_or_else(missing)?))
}

async fn identity_of(path: &Path) -> Result<Option<FileIdentity>, StorageError> {
    match fs::metadata(path).await {
        Ok(metadata) => Ok(Some(metadata.identity)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        // The directory is inaccessible, for example because its disk is gone or it belongs to another user.
        Err(error) => {
            tracing::debug!(%error, path = %path.display(), "failed to stat file");
            Ok(None)
        }
    }
}

/// Reads the `owner` file of `dir`, and returns it with the file's actual identity.
async fn read(dir: &Path) -> Result<Option<(OwnerRecord, FileIdentity)>, StorageError> {
    let path = dir.join(OWNER_FILE);
    let Some(text) = read_text(&path).await? else { return Ok(None) };
    let version = if text.starts_with(FORMAT_2_START) { Some(2) } else { parse_version(&text) };
    if let Some(version) = version.filter(|version| *version != FORMAT_VERSION) {
        return Err(StorageError::IncompatibleFormat { path, version });
    }
    let owner = parse(&text).ok_or_else(|| StorageError::corrupt(&path, "invalid owner file"))?;
    let actual = identity_of(&path).await?;
    Ok(actual.map(|actual| (owner, actual)))
}

async fn write(data: &Path, dir: &Path, id: &str, id_file: FileIdentity) -> Result<(), StorageError> {
    let data = fs::canonical(data).map_err(StorageError::io("stat", data))?;
    replace_file(dir, OWNER_FILE, |own| {
        format(&OwnerRecord { data, id: id.to_owned(), id_file, owner_file: own })
    })
    .await
}

fn format(owner: &OwnerRecord) -> String {
    let OwnerRecord { data, id, id_file, owner_file: own } = owner;
    let data = data.display().to_string().replace('\n', " ");
    let files = [("its", id_file), ("own", own)]
        .map(|(name, file)| format!("{name} {} {}\n", file.inode, file.created_ns));
    format!("{}data {data}\nid {id}\n{}", version_line(), files.concat())
}

fn parse(text: &str) -> Option<OwnerRecord> {
    let after = |start: &str| text.lines().find_map(|line| line.strip_prefix(start));
    let file = |name: &str| {
        let (inode, created) = after(name)?.split_once(' ')?;
        Some(FileIdentity { inode: inode.parse().ok()?, created_ns: created.trim().parse().ok()? })
    };
    Some(OwnerRecord {
        data: PathBuf::from(after("data ")?),
        id: after("id ")?.trim().to_owned(),
        id_file: file("its ")?,
        owner_file: file("own ")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_record_round_trips() {
        let id_file = FileIdentity { inode: 7, created_ns: 1 << 60 };
        let own = FileIdentity { inode: 8, created_ns: 0 };
        let owner =
            OwnerRecord { data: PathBuf::from("/a b/c"), id: "00ff".to_owned(), id_file, owner_file: own };
        assert_eq!(parse(&format(&owner)), Some(owner));
        assert_eq!(parse("id 7\n"), None);
    }
}
