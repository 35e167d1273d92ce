//! A read-only preflight of the directory checks done at startup. It lets an operator find problems before
//! stopping the broker that is running in those directories.

use std::path::Path;

use reactor::fs;

use crate::checkpoint::load;
use crate::commit_log::ring;
use crate::data_dir::owner;
use crate::data_dir::{
    LOCK_FILE, Layout, check_not_data_dir, check_not_in_shard_dir, read_format, read_layout,
};
use crate::error::StorageError;
use crate::options::{Catalog, StoreOptions};
use crate::recovery::{self, missing_commit_log};
use crate::resharding::check_no_shards;

/// Checks the data and commit log directories without changing them. They need not exist, and another process
/// may be writing to them. Returns the current holder of the data directory's lock, if any. Can run on any
/// reactor.
///
/// # Errors
/// As for [`DataDir::open`](crate::DataDir::open) and
/// [`DataDir::claim_commit_log_dir`](crate::DataDir::claim_commit_log_dir), except that a locked directory is
/// not an error. Also fails if the data directory's commit logs are not in `commit_logs`.
pub async fn check_dirs(data: &Path, commit_logs: &Path) -> Result<Option<String>, StorageError> {
    let resolve = |dir: &Path| fs::canonical(dir).ok();
    let (resolved_data, resolved_logs) = (resolve(data), resolve(commit_logs));
    owner::check_not_nested(data, resolved_logs.as_deref())?;
    if resolved_logs.is_none() {
        owner::check_not_nested(commit_logs, resolved_data.as_deref())?;
    }
    if resolved_data.is_some() {
        owner::check_not_commit_log_dir(data).await?;
        read_format(data).await?;
    }
    if let Some(resolved_logs) = resolved_logs.filter(|resolved| resolved_data.as_ref() != Some(resolved)) {
        check_not_in_shard_dir(resolved_data.as_deref().unwrap_or(data), &resolved_logs)?;
        owner::check_not_nested(commit_logs, resolved_data.as_deref())?;
        check_not_data_dir(commit_logs).await?;
        owner::check_owner(data, commit_logs).await?;
    }
    // Shard 0 exists for any shard count.
    let (shard, logs) = (data.join("shard-0"), commit_logs.join("shard-0"));
    let files = fs::read_dir(&logs).unwrap_or_default();
    let has_logs = files.iter().any(|file| file.name.to_str().and_then(ring::file_number).is_some());
    if !has_logs && matches!(load(&shard).await, Ok(Some(_))) {
        return Err(missing_commit_log(&logs));
    }
    Ok(fs::lock_holder(data, LOCK_FILE))
}

/// Checks the checkpoints and commit logs of all shards in a data directory, without changing them. No broker may be
/// using the directory. `options` may be those of any of its shards. Can run on any reactor.
///
/// # Errors
/// As for [`Store::open`](crate::Store::open), if a file is missing, corrupt, outdated or from another directory.
pub async fn check_shards(options: &StoreOptions, catalog: &Catalog) -> Result<(), StorageError> {
    let shards = match read_layout(&options.data_dir).await? {
        Layout::New if read_format(&options.data_dir).await?.is_none() => return Ok(()),
        Layout::New => return check_no_shards(options),
        Layout::Stable(shards) | Layout::Resharding { before: shards } => shards,
    };
    for shard in 0..shards {
        recovery::check(&StoreOptions { shard, ..options.clone() }, catalog).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::{DataDir, DirectIo, Store};

    fn check(data: &Path, commit_logs: &Path) -> Result<Option<String>, StorageError> {
        let (data, commit_logs) = (data.to_path_buf(), commit_logs.to_path_buf());
        let future = async move { check_dirs(&data, &commit_logs).await };
        reactor::Builder::new("test").run(|| future).unwrap()
    }

    /// Leaves the directories as a broker with one shard would.
    fn populate_dirs(data: PathBuf, commit_logs: PathBuf) {
        let used = async move {
            let mut dir = DataDir::open(&data).await.unwrap();
            let is_separate = dir.claim_commit_log_dir(&commit_logs).await.unwrap();
            let options = StoreOptions {
                direct: DirectIo::Off,
                commit_log_dir: is_separate.then_some(commit_logs),
                ..StoreOptions::new(&data, 0)
            };
            let (store, _) = Store::open(options, &Catalog::default()).await.unwrap();
            store.close().await.unwrap();
        };
        reactor::Builder::new("test").run(|| used).unwrap();
    }

    #[test]
    fn check_reports_problems_without_changing_dirs() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        assert!(matches!(check(&path("data"), &path("data")), Ok(None)));
        assert!(matches!(check(&path("data"), &path("logs")), Ok(None)));
        assert!(!path("data").exists() && !path("logs").exists());
        populate_dirs(path("data"), path("logs"));
        assert!(matches!(check(&path("data"), &path("logs")), Ok(None)));

        let error = |data: &str, logs: &str| check(&path(data), &path(logs)).unwrap_err().to_string();
        assert!(error("data", "data").contains("check that its disk is mounted"));
        assert!(error("data", "elsewhere").contains("check that its disk is mounted"));
        assert!(error("logs", "logs").contains("it holds the commit logs of data directory"));
        assert!(error("other", "logs").contains("it holds the commit logs of data directory"));
        assert!(error("other", "data").contains("it is a broker's data directory"));
        std::fs::create_dir_all(path("strange/topics")).unwrap();
        assert!(error("strange", "strange").contains("is missing or empty"));

        let data = path("data");
        let held = reactor::Builder::new("test").run(|| DataDir::open(data)).unwrap().unwrap();
        assert!(
            check(&path("data"), &path("logs")).unwrap().is_some_and(|holder| holder.contains("process"))
        );
        drop(held);
    }
}
