//! Remembers outside of a data directory that it has been used, and by which cluster.
//!
//! The mount point of a missing disk looks like the directory of a new node. A service therefore keeps a marker file
//! for each data directory in its state directory, which systemd names in `STATE_DIRECTORY`. A broker that is started
//! in any other way has no markers.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use broker_config::BrokerConfig;
use tracing::warn;

use super::error::StartError;

/// The number of characters at the end of a data directory's path that name its marker.
const NAME_CHARACTERS_MAX: usize = 200;

/// The marker file of a node's first data directory. It need not exist.
pub(super) struct Marker {
    path: PathBuf,
    data_dir: PathBuf,
    /// The content of the file. `None` if there is no file, or if `storage.new=true` overrides it.
    cluster_id: Option<String>,
}

impl Marker {
    /// Returns `None` if the process has no state directory.
    pub(super) fn find(config: &BrokerConfig) -> Option<Self> {
        // The unit lists last the directory on which no data disk is mounted.
        let state_dir = std::env::split_paths(&std::env::var_os("STATE_DIRECTORY")?).last()?;
        let data_dir: PathBuf = config.absolute_data_dir().components().collect();
        let path = state_dir.is_absolute().then(|| state_dir.join(file_name(&data_dir)))?;
        let content = std::fs::read_to_string(&path).ok();
        let content = content.filter(|_| config.store.allow_new_data_dir != Some(true));
        Some(Self { path, data_dir, cluster_id: content.map(|text| text.trim().to_owned()) })
    }

    /// Rejects a data directory that was used and is now empty. A node that is configured to replace its lost disk may
    /// start, but only as a member of its previous cluster. Returns a warning in that case.
    pub(super) fn check_not_emptied(self, config: &mut BrokerConfig) -> Result<Option<String>, StartError> {
        let Self { path, data_dir, cluster_id } = self;
        let Some(id) = cluster_id.filter(|_| !data_dir.join("format").exists()) else { return Ok(None) };
        let Some(cluster) = config.cluster.as_mut().filter(|cluster| cluster.replace_lost_disk) else {
            return Err(StartError::Emptied { dir: data_dir, marker: path });
        };
        let (dir, id) = (data_dir.display(), cluster.id.get_or_insert(id));
        Ok(Some(format!("{dir} has lost its data, so this node joins only cluster {id}")))
    }

    /// Checks that the data directory belongs to the same cluster as before, or else durably creates the marker.
    pub(super) fn confirm(&self, cluster_id: &str) -> Result<(), StartError> {
        match &self.cluster_id {
            Some(known) if known == cluster_id => Ok(()),
            Some(known) => Err(StartError::OtherData {
                dir: self.data_dir.clone(),
                found: cluster_id.to_owned(),
                known: known.clone(),
                marker: self.path.clone(),
            }),
            None => {
                // A full root file system must not keep a node from serving its data.
                if let Err(error) = self.write(cluster_id) {
                    warn!(file = %self.path.display(), %error, "failed to record the use of the data directory");
                }
                Ok(())
            }
        }
    }

    fn write(&self, cluster_id: &str) -> io::Result<()> {
        let temporary = self.path.with_extension("new");
        let mut file = File::create(&temporary)?;
        writeln!(file, "{cluster_id}")?;
        file.sync_all()?;
        std::fs::rename(&temporary, &self.path)?;
        self.path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
    }
}

/// Returns a name that needs no quoting in a shell, such as `used-var-lib-corelane-data`.
fn file_name(data_dir: &Path) -> String {
    let path = data_dir.to_string_lossy().replace(|it: char| !it.is_ascii_alphanumeric(), "-");
    format!("used{}", &path[path.len().saturating_sub(NAME_CHARACTERS_MAX)..])
}
