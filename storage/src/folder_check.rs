//! What a start would refuse of its folders, asked without changing them: to be known before the broker that runs in them is
//! ended.

use std::path::Path;

use reactor::fs;

use crate::checkpoint::load;
use crate::commit_log::ring;
use crate::data_dir::owner;
use crate::data_dir::{LOCK, has_format, refuse_data_folder, refuse_shard_folder};
use crate::error::StorageError;
use crate::recovery::no_commit_log;

/// Looks at folders as they are, there or not, while another process may write to them. Answers who has the data folder now. Runs
/// on any reactor.
///
/// # Errors
/// As for [`DataDir::open`](crate::DataDir::open) and [`DataDir::take_commit_log_dir`](crate::DataDir::take_commit_log_dir), but
/// not for folders in use; and when the commit logs are not where the data folder was used with them.
pub async fn check_folders(data: &Path, commit_logs: &Path) -> Result<Option<String>, StorageError> {
    let place = |dir: &Path| fs::canonical(dir).ok();
    let (data_place, logs_place) = (place(data), place(commit_logs));
    if data_place.is_some() {
        owner::refuse_nested(data, logs_place.as_deref())?;
        owner::refuse_commit_logs(data).await?;
        has_format(data).await?;
    }
    if let Some(logs_place) = logs_place.filter(|place| data_place.as_ref() != Some(place)) {
        refuse_shard_folder(data_place.as_deref().unwrap_or(data), &logs_place)?;
        owner::refuse_nested(commit_logs, data_place.as_deref())?;
        refuse_data_folder(commit_logs).await?;
        owner::refuse_anothers(data, commit_logs).await?;
    }
    // Whatever the number of shards, the first is one of them.
    let (shard, logs) = (data.join("shard-0"), commit_logs.join("shard-0"));
    let files = fs::read_dir(&logs).unwrap_or_default();
    let has_logs = files.iter().any(|file| file.name.to_str().and_then(ring::file_number).is_some());
    if !has_logs && matches!(load(&shard).await, Ok(Some(_))) {
        return Err(no_commit_log(&logs));
    }
    Ok(fs::lock_holder(data, LOCK))
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::{Catalog, DataDir, Direct, Store, StoreOptions};

    fn check(data: &Path, commit_logs: &Path) -> Result<Option<String>, StorageError> {
        let (data, commit_logs) = (data.to_path_buf(), commit_logs.to_path_buf());
        let asked = async move { check_folders(&data, &commit_logs).await };
        reactor::Builder::new("test").run(|| asked).unwrap()
    }

    /// What a broker of one shard leaves.
    fn use_folders(data: PathBuf, commit_logs: PathBuf) {
        let used = async move {
            let mut folder = DataDir::open(&data).await.unwrap();
            let apart = folder.take_commit_log_dir(&commit_logs).await.unwrap();
            let options = StoreOptions {
                direct: Direct::Off,
                commit_log_dir: apart.then_some(commit_logs),
                ..StoreOptions::new(&data, 0)
            };
            let (store, _) = Store::open(options, &Catalog::default()).await.unwrap();
            store.close().await.unwrap();
        };
        reactor::Builder::new("test").run(|| used).unwrap();
    }

    #[test]
    fn folders_are_looked_at_and_stay_as_they_are() {
        let dir = tempfile::tempdir().unwrap();
        let of = |name: &str| dir.path().join(name);
        assert!(matches!(check(&of("data"), &of("data")), Ok(None)));
        assert!(matches!(check(&of("data"), &of("logs")), Ok(None)));
        assert!(!of("data").exists() && !of("logs").exists());
        use_folders(of("data"), of("logs"));
        assert!(matches!(check(&of("data"), &of("logs")), Ok(None)));

        let refused = |data: &str, logs: &str| check(&of(data), &of(logs)).unwrap_err().to_string();
        assert!(refused("data", "data").contains("is its disk mounted?"));
        assert!(refused("data", "elsewhere").contains("is its disk mounted?"));
        assert!(refused("logs", "logs").contains("it has the commit logs of the data folder"));
        assert!(refused("other", "logs").contains("it has the commit logs of the data folder"));
        assert!(refused("other", "data").contains("it is the data folder of a broker"));
        std::fs::create_dir_all(of("strange/topics")).unwrap();
        assert!(refused("strange", "strange").contains("another version"));

        let data = of("data");
        let held = reactor::Builder::new("test").run(|| DataDir::open(data)).unwrap().unwrap();
        assert!(check(&of("data"), &of("logs")).unwrap().is_some_and(|holder| holder.contains("process")));
        drop(held);
    }
}
