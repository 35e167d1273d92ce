//! Whose the folder of commit logs is, where that is not the data folder (`commit.log.dir`).
//!
//! It is locked like the data folder, and has a file `owner` that names the data folder: by the identity in that folder's file
//! `id`, which a copy of the folder has too, and by which file on which disk that is, which no copy has. `owner` also says which
//! file it is itself: one that is not was copied with the folder it is in, and nobody else uses that.
//!
//! ```text
//! owner: commit logs of the data folder /var/lib/corelane
//!        id 0f1e2d3c4b5a69788796a5b4c3d2e1f0
//!        its 1311 1700000000000000000
//!        own 12 1700000000000000001
//! ```
//!
//! Folders of versions before have no such file; they get it. But not before a store has gone on with the commit logs that are in
//! such a folder: somebody else's would be refused to him then.

use std::path::{Path, PathBuf};

use reactor::fs::{self, Identity};

use super::gone::shard_number;
use crate::data_dir::{LOCK, read_text, replace};
use crate::error::StorageError;

const ID: &str = "id";
const OWNER: &str = "owner";
const TITLE: &str = "commit logs of the data folder ";

/// What `owner` says.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Mark {
    data: PathBuf,
    id: String,
    its: Identity,
    own: Identity,
}

/// Looks whether the commit logs of a data folder may be in `dir`, and notes durably that they are, unless there are some that may
/// be somebody else's. Both are locked.
///
/// # Errors
/// [`StorageError::NotOurs`], which says whose it is.
pub(crate) async fn claim(data: &Path, dir: &Path) -> Result<(), StorageError> {
    let (id, its) = match identity(data).await {
        // A folder of a version before, on a disk that is full.
        Err(error) if error.is_no_space() && read(dir).await?.is_none() => {
            tracing::warn!(%error, "no space to note whose the commit logs are, the next start does");
            return Ok(());
        }
        known => known?,
    };
    match marked(data, dir, &id, Some(its)).await? {
        Marked::AsIs => return Ok(()),
        Marked::Moved => {
            tracing::info!(folder = %dir.display(), "the commit logs go on in a folder that was moved or copied");
        }
        Marked::Not if has_commit_logs(dir)? => return Ok(()),
        Marked::Not => {}
    }
    note(data, dir, &id, its).await
}

/// A store has gone on with its commit log in `dir`: notes durably whose it is, if nobody has.
pub(crate) async fn keep(data: &Path, dir: &Path) -> Result<(), StorageError> {
    if read(dir).await?.is_some() {
        return Ok(());
    }
    match identity(data).await {
        Err(error) if error.is_no_space() => Ok(()),
        known => {
            let (id, its) = known?;
            note(data, dir, &id, its).await
        }
    }
}

async fn note(data: &Path, dir: &Path, id: &str, its: Identity) -> Result<(), StorageError> {
    match write(data, dir, id, its).await {
        Err(error) if error.is_no_space() => {
            tracing::warn!(%error, "no space to note whose the commit logs are, the next start does");
            Ok(())
        }
        written => written,
    }
}

/// Refuses a folder that has the commit logs of another data folder. Changes nothing.
pub(crate) async fn refuse_anothers(data: &Path, dir: &Path) -> Result<(), StorageError> {
    let path = data.join(ID);
    let id = read_text(&path).await?.unwrap_or_default();
    marked(data, dir, id.trim(), identity_of(&path).await?).await.map(drop)
}

/// Whether a folder says that it has the commit logs of a data folder.
enum Marked {
    /// And neither was moved since.
    AsIs,
    Moved,
    Not,
}

/// Refuses the mark of another data folder than that with this identity.
async fn marked(data: &Path, dir: &Path, id: &str, its: Option<Identity>) -> Result<Marked, StorageError> {
    let Some((mark, here)) = read(dir).await? else { return Ok(Marked::Not) };
    if mark.id != id {
        let what = format!(
            "it has the commit logs of the data folder {}; take another folder, or empty this one if that data folder is no \
             more",
            mark.data.display()
        );
        return Err(StorageError::not_ours(dir, what));
    }
    let is_its = Some(mark.its) == its;
    if is_its && mark.own == here {
        return Ok(Marked::AsIs);
    }
    if !is_its && mark.own == here && identity_of(&mark.data.join(ID)).await? == Some(mark.its) {
        let what = format!(
            "it has the commit logs of the data folder {}, of which {} is a copy: copy this folder too, and start the copy with \
             that as commit.log.dir",
            mark.data.display(),
            data.display()
        );
        return Err(StorageError::not_ours(dir, what));
    }
    Ok(Marked::Moved)
}

/// Whether there are commit logs in a folder, whoever's.
fn has_commit_logs(dir: &Path) -> Result<bool, StorageError> {
    let read = |dir: &Path| fs::read_dir(dir).map_err(StorageError::io("read folder", dir));
    for shard in read(dir)?.iter().filter(|entry| entry.is_dir) {
        if shard.name.to_str().and_then(shard_number).is_some() && !read(&dir.join(&shard.name))?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Refuses a data folder in which somebody has commit logs.
pub(crate) async fn refuse_commit_logs(data: &Path) -> Result<(), StorageError> {
    let Some((mark, _)) = read(data).await? else { return Ok(()) };
    let what =
        format!("it has the commit logs of the data folder {}; take another folder", mark.data.display());
    Err(StorageError::not_ours(data, what))
}

/// Refuses a folder in a folder that another running broker has, or around such a one. `own` is none of another.
pub(crate) fn refuse_nested(dir: &Path, own: Option<&Path>) -> Result<(), StorageError> {
    let canonical = |dir: &Path| fs::canonical(dir).map_err(StorageError::io("look at", dir));
    let (place, own) = (canonical(dir)?, own.map(canonical).transpose()?);
    let holder = |other: &Path| {
        let foreign = own.as_deref() != Some(other);
        foreign.then(|| fs::lock_holder(other, LOCK)).flatten()
    };
    for above in place.ancestors().skip(1) {
        if let Some(holder) = holder(above) {
            let what = format!(
                "it is in {}, which another broker has ({holder}); take one beside it",
                above.display()
            );
            return Err(StorageError::not_ours(dir, what));
        }
    }
    let entries = fs::read_dir(&place).map_err(StorageError::io("read folder", dir))?;
    for entry in entries.iter().filter(|entry| entry.is_dir) {
        let inside = place.join(&entry.name);
        if let Some(holder) = holder(&inside) {
            let what =
                format!("{} in it is another broker's ({holder}); take one beside it", inside.display());
            return Err(StorageError::not_ours(dir, what));
        }
    }
    Ok(())
}

/// The identity of a data folder, which is made if there is none, and that of the file that has it.
async fn identity(data: &Path) -> Result<(String, Identity), StorageError> {
    let path = data.join(ID);
    if read_text(&path).await?.is_none_or(|id| id.trim().is_empty()) {
        let id = format!("{:016x}{:016x}\n", reactor::random_u64(), reactor::random_u64());
        replace(data, ID, |_| id).await?;
    }
    let id = read_text(&path).await?.unwrap_or_default().trim().to_owned();
    let file = identity_of(&path).await?;
    let missing = || StorageError::corrupt(&path, "the file just written is not there");
    Ok((id, file.ok_or_else(missing)?))
}

async fn identity_of(path: &Path) -> Result<Option<Identity>, StorageError> {
    match fs::metadata(path).await {
        Ok(known) => Ok(Some(known.identity)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        // Of a folder that is no more: a disk that is gone, or one that only another user sees.
        Err(error) => {
            tracing::debug!(%error, path = %path.display(), "not looked at");
            Ok(None)
        }
    }
}

/// The mark in a folder, and which file it is.
async fn read(dir: &Path) -> Result<Option<(Mark, Identity)>, StorageError> {
    let path = dir.join(OWNER);
    let Some(text) = read_text(&path).await? else { return Ok(None) };
    let mark =
        parse(&text).ok_or_else(|| StorageError::corrupt(&path, "it does not say whose the folder is"))?;
    let here = identity_of(&path).await?;
    Ok(here.map(|here| (mark, here)))
}

async fn write(data: &Path, dir: &Path, id: &str, its: Identity) -> Result<(), StorageError> {
    let data = fs::canonical(data).map_err(StorageError::io("look at", data))?;
    replace(dir, OWNER, |own| format(&Mark { data, id: id.to_owned(), its, own })).await
}

fn format(mark: &Mark) -> String {
    let Mark { data, id, its, own } = mark;
    let data = data.display().to_string().replace('\n', " ");
    let files =
        [("its", its), ("own", own)].map(|(name, file)| format!("{name} {} {}\n", file.inode, file.made_ns));
    format!("{TITLE}{data}\nid {id}\n{}", files.concat())
}

fn parse(text: &str) -> Option<Mark> {
    let after = |start: &str| text.lines().find_map(|line| line.strip_prefix(start));
    let file = |name: &str| {
        let (inode, made) = after(name)?.split_once(' ')?;
        Some(Identity { inode: inode.parse().ok()?, made_ns: made.trim().parse().ok()? })
    };
    Some(Mark {
        data: PathBuf::from(after(TITLE)?),
        id: after("id ")?.trim().to_owned(),
        its: file("its ")?,
        own: file("own ")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_is_read_as_it_was_written() {
        let its = Identity { inode: 7, made_ns: 1 << 60 };
        let own = Identity { inode: 8, made_ns: 0 };
        let mark = Mark { data: PathBuf::from("/a b/c"), id: "00ff".to_owned(), its, own };
        assert_eq!(parse(&format(&mark)), Some(mark));
        assert_eq!(parse("id 7\n"), None);
    }
}
