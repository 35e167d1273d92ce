//! Checks that a store's directories are exclusive to one broker and that obsolete ones are removed.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use reactor::sim::{MachineId, Random, Simulation};
use storage::{Catalog, DataDir, Store, StoreOptions};

use crate::model::Model;

/// The data directory of a second broker on the same machine.
const OTHER_DATA_DIR: &str = "/other";
/// The data directory of a third store, which is opened without a `DataDir`.
const THIRD_DATA_DIR: &str = "/third";
/// The third store's commit log directory, which the store under test has never used.
const FOREIGN_COMMIT_LOG_DIR: &str = "/elsewhere";

/// Detects that the directories of removed shards are in the middle of being deleted.
pub(crate) struct RemovalWatcher {
    /// The index of the first shard that is being removed.
    first_removed: u32,
    /// The number of files that must have disappeared.
    files_to_remove: usize,
    max_files_seen: Cell<usize>,
    polls: Cell<u32>,
}

impl RemovalWatcher {
    pub(crate) fn new(first_removed: u32, random: &Random) -> Self {
        Self {
            first_removed,
            files_to_remove: random.range(1..6) as usize,
            max_files_seen: Cell::new(0),
            polls: Cell::new(0),
        }
    }

    /// Returns whether enough files have disappeared. Only every fifth call lists the files.
    pub(crate) fn is_in_progress(&self, simulation: &Simulation, machine: MachineId) -> bool {
        self.polls.set(self.polls.get() + 1);
        if !self.polls.get().is_multiple_of(5) {
            return false;
        }
        let is_to_be_removed = |path: &str| {
            let shard =
                path.split("/shard-").nth(1).and_then(|rest| rest.split('/').next()?.parse::<u32>().ok());
            let is_ignored = crate::has_extension(path, "new") || path.contains("/.");
            shard.is_some_and(|shard| shard >= self.first_removed) && !is_ignored
        };
        let count = simulation.files(machine).iter().filter(|(path, _)| is_to_be_removed(path)).count();
        self.max_files_seen.set(self.max_files_seen.get().max(count));
        count + self.files_to_remove <= self.max_files_seen.get()
    }
}

/// Opens and locks the directories in `options`, as a broker does.
pub(crate) async fn lock(options: &StoreOptions) -> Result<DataDir, storage::StorageError> {
    let mut dir = DataDir::open(&options.data_dir).await?;
    if let Some(commit_logs) = &options.commit_log_dir {
        assert!(
            dir.claim_commit_log_dir(commit_logs).await?,
            "the commit log directory should differ from the data directory"
        );
    }
    Ok(dir)
}

/// Checks that a second broker cannot use either directory of the first, as its data directory or as its
/// commit log directory. Nested directories must be rejected only while the first broker is running.
pub(crate) async fn check_exclusive(options: &StoreOptions, is_running: bool) {
    let mut data: Vec<PathBuf> = Vec::new();
    let mut commit_logs = vec![options.data_dir.clone()];
    if is_running {
        data.extend([options.data_dir.clone(), options.data_dir.join("inner")]);
    }
    if let Some(commit_log_dir) = &options.commit_log_dir {
        data.push(commit_log_dir.clone());
        commit_logs.push(commit_log_dir.clone());
        if is_running {
            commit_logs.push(commit_log_dir.join("inner"));
        }
    }
    for dir in data {
        let result = DataDir::open(&dir).await;
        assert!(
            result.is_err(),
            "a second broker opened {} (first broker running: {is_running})",
            dir.display()
        );
    }
    for dir in commit_logs {
        let mut other =
            DataDir::open(OTHER_DATA_DIR).await.expect("open the second broker's own data directory");
        let result = other.claim_commit_log_dir(&dir).await;
        assert!(
            result.is_err(),
            "a second broker took commit log directory {} (first broker running: {is_running})",
            dir.display()
        );
    }
}

/// Checks that the store refuses to open, and changes nothing, if the commit log directory holds another
/// store's commit log. This bypasses the directory's owner check, which would normally reject it first.
pub(crate) async fn check_foreign_commit_log_rejected(options: &StoreOptions, catalog: &Catalog) {
    let foreign = StoreOptions { commit_log_dir: Some(FOREIGN_COMMIT_LOG_DIR.into()), ..options.clone() };
    let third = StoreOptions { data_dir: THIRD_DATA_DIR.into(), ..foreign.clone() };
    let (other, _) = Store::open(third, &Catalog::default()).await.expect("open the third store");
    other.close().await.expect("close the third store");
    let opened = Store::open(foreign, catalog).await;
    assert!(opened.is_err(), "the store opened with another store's commit log");
}

/// Checks that only the directories of existing shards and live logs remain at the end of a run.
pub(crate) fn check(simulation: &Simulation, machine: MachineId, options: &StoreOptions, model: &Model) {
    let dirs = simulation.dirs(machine);
    let children = |parent: &Path| -> BTreeSet<String> {
        let names = dirs.iter().filter_map(|dir| Path::new(dir).strip_prefix(parent).ok());
        names.filter(|name| name.iter().count() == 1).map(|name| name.display().to_string()).collect()
    };
    let shards: BTreeSet<String> = ["shard-0".to_owned()].into();
    for parent in [Some(&options.data_dir), options.commit_log_dir.as_ref()].into_iter().flatten() {
        let found: BTreeSet<String> =
            children(parent).into_iter().filter(|name| name.contains("shard-")).collect();
        assert_eq!(found, shards, "unexpected shard directories in {}", parent.display());
    }
    let live: BTreeSet<String> =
        model.live.values().map(|log| format!("{}-{:016x}", log.spec.name, log.spec.id.0)).collect();
    let obsolete: Vec<String> = children(&options.topics_dir()).difference(&live).cloned().collect();
    assert!(obsolete.is_empty(), "directories of deleted logs remain: {obsolete:?}");
}
