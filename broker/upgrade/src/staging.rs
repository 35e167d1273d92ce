//! Makes all changes to the file system.
//!
//! The replacement of a file is *staged* as `<name>.upgraded`, and its removal as an empty `<name>.obsolete`. These
//! names are the only record of what remains to be done, so [`Staging::install`] can be repeated.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use crate::dirs::{NodeDirs, file_name, has_extension, list};
use crate::error::{Result, UpgradeError};
use crate::mqtt::LogFormat;

const REPLACEMENT: &str = "upgraded";
const REMOVAL: &str = "obsolete";
/// The extension of a file that [`Staging::replace_now`] writes. The broker removes such a leftover.
const TEMPORARY: &str = "new";

pub(crate) struct Staging<'a> {
    /// Is `None` in a dry run, which stages nothing.
    before_change: Option<&'a dyn Fn()>,
}

/// A file that is being staged.
pub(crate) struct StagedFile<'a> {
    path: PathBuf,
    /// Is `None` in a dry run.
    output: Option<(File, &'a dyn Fn())>,
}

impl<'a> Staging<'a> {
    pub(crate) fn new(before_change: &'a dyn Fn()) -> Self {
        Self { before_change: Some(before_change) }
    }

    pub(crate) fn dry_run() -> Self {
        Self { before_change: None }
    }

    /// Begins to stage the replacement of a file.
    pub(crate) fn create(&self, target: &Path) -> Result<StagedFile<'a>> {
        self.create_beside(target, REPLACEMENT)
    }

    /// Stages the replacement of a file.
    pub(crate) fn write(&self, target: &Path, content: &[u8]) -> Result<()> {
        let mut file = self.create(target)?;
        file.append(content)?;
        file.finish()
    }

    /// Stages the removal of a file, if it exists.
    pub(crate) fn remove(&self, target: &Path) -> Result<()> {
        if target.exists() { self.create_beside(target, REMOVAL)?.finish() } else { Ok(()) }
    }

    /// Replaces a file atomically and durably.
    pub(crate) fn replace_now(&self, target: &Path, content: &[u8]) -> Result<()> {
        let mut file = self.create_beside(target, TEMPORARY)?;
        file.append(content)?;
        file.finish()?;
        self.announce();
        fs::rename(target.with_added_extension(TEMPORARY), target).map_err(UpgradeError::io(target))?;
        sync_dir(parent(target))
    }

    /// Durably applies all staged changes.
    pub(crate) fn install(&self, dirs: &NodeDirs) -> Result<()> {
        // An earlier process may have been killed before its mark was durable.
        sync_dir(&dirs.data[0])?;
        self.for_each_staged(dirs, &|staged| {
            let target = staged.with_extension("");
            if has_extension(staged, REPLACEMENT) {
                return fs::rename(staged, &target).map_err(UpgradeError::io(&target));
            }
            remove_if_present(&target)?;
            sync_dir(parent(staged))?;
            self.announce();
            remove_if_present(staged)
        })
    }

    /// Durably forgets all staged changes.
    pub(crate) fn discard(&self, dirs: &NodeDirs) -> Result<()> {
        self.for_each_staged(dirs, &remove_if_present)
    }

    fn for_each_staged(&self, dirs: &NodeDirs, change: &dyn Fn(&Path) -> Result<()>) -> Result<()> {
        for dir in staging_dirs(dirs)? {
            for path in list(&dir)? {
                if has_extension(&path, REPLACEMENT) || has_extension(&path, REMOVAL) {
                    self.announce();
                    change(&path)?;
                }
            }
            sync_dir(&dir)?;
        }
        Ok(())
    }

    fn create_beside(&self, target: &Path, extension: &str) -> Result<StagedFile<'a>> {
        let path = target.with_added_extension(extension);
        let Some(before_change) = self.before_change else { return Ok(StagedFile { path, output: None }) };
        before_change();
        let file = create_private(&path)?;
        Ok(StagedFile { path, output: Some((file, before_change)) })
    }

    fn announce(&self) {
        self.before_change.inspect(|before_change| before_change());
    }
}

impl StagedFile<'_> {
    pub(crate) fn append(&mut self, bytes: &[u8]) -> Result<()> {
        let Some((file, _)) = &mut self.output else { return Ok(()) };
        file.write_all(bytes).map_err(UpgradeError::io(&self.path))
    }

    /// Makes the file and its name durable.
    pub(crate) fn finish(self) -> Result<()> {
        let Some((file, before_change)) = self.output else { return Ok(()) };
        before_change();
        file.sync_all().map_err(UpgradeError::io(&self.path))?;
        sync_dir(parent(&self.path))
    }
}

/// Creates a file that only its owner can open.
pub(crate) fn create_private(path: &Path) -> Result<File> {
    File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)
        .map_err(UpgradeError::io(path))
}

/// Returns the directories in which files may be staged.
fn staging_dirs(dirs: &NodeDirs) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for root in dirs.data.iter().chain(&dirs.commit_logs) {
        let is_affected = |path: &PathBuf| {
            let name = file_name(path);
            let is_mqtt_log = name.rsplit_once('-').and_then(|(log, _id)| LogFormat::of(log)).is_some();
            (name == "metadata" || name.starts_with("shard-") || is_mqtt_log) && path.is_dir()
        };
        found.extend(list(root)?.into_iter().chain(list(&root.join("topics"))?).filter(is_affected));
        found.push(root.clone());
    }
    Ok(found)
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

fn remove_if_present(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result.map_err(UpgradeError::io(path)),
    }
}

fn sync_dir(dir: &Path) -> Result<()> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(UpgradeError::io(dir))
}
