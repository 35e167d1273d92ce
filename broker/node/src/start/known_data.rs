//! Recognizes a missing disk, whose mount point looks like the directory of a new node.
//!
//! Every broker compares `/etc/fstab` with the mounted file systems. That misses the volumes of containers, and disks
//! that are mounted in other ways. A service therefore also keeps a marker file with the cluster ID of each data directory
//! in `STATE_DIRECTORY`, which systemd, the image and the Helm chart set.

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

/// Rejects a first data directory that `/etc/fstab` places on a file system which is not mounted.
pub(super) fn check_mounted(config: &BrokerConfig) -> Result<(), StartError> {
    if config.store.volatile || config.store.allow_new_data_dir == Some(true) {
        return Ok(());
    }
    let read = |path| std::fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    let (Ok(listed), Ok(mounted)) = (read("/etc/fstab"), read("/proc/self/mounts")) else { return Ok(()) };
    let dir = config.absolute_data_dir();
    let resolve = |parent: &Path| Some(parent.canonicalize().ok()?.join(dir.strip_prefix(parent).ok()?));
    let missing = dir.ancestors().find_map(resolve).and_then(|real| missing_mount(&real, &listed, &mounted));
    missing.map_or(Ok(()), |mount_point| Err(StartError::NotMounted { dir, mount_point }))
}

/// Returns the listed mount point of `dir`, unless that or one closer to `dir` is mounted. Both tables have the format
/// of fstab(5).
fn missing_mount(dir: &Path, listed: &str, mounted: &str) -> Option<PathBuf> {
    let closest = |table: &str| {
        let entries = table.lines().filter(|line| !line.trim_start().starts_with('#'));
        let points = entries.filter_map(|line| Some(line.split_whitespace().nth(1)?.replace("\\040", " ")));
        points.map(PathBuf::from).filter(|point| dir.starts_with(point)).max()
    };
    // The root of a chroot is not in the table of mounts.
    let current = closest(mounted).unwrap_or_else(|| "/".into());
    closest(listed).filter(|point| !current.starts_with(point))
}

/// Returns a name that needs no quoting in a shell, such as `used-var-lib-corelane-data`.
fn file_name(data_dir: &Path) -> String {
    let path = data_dir.to_string_lossy().replace(|it: char| !it.is_ascii_alphanumeric(), "-");
    format!("used{}", &path[path.len().saturating_sub(NAME_CHARACTERS_MAX)..])
}

#[cfg(test)]
mod tests {
    use super::*;

    const FSTAB: &str = "# /dev/sdz /srv ext4 defaults\nUUID=1 / ext4 defaults 0 1\n/dev/sda2 none swap sw\n\n\
                         /dev/sdb\t/mnt/disk/ xfs nofail\n/dev/sdc /mnt/disk/new\\040one xfs noauto\n";

    fn missing(dir: &str, mounted: &[&str]) -> Option<PathBuf> {
        let lines: Vec<_> = mounted.iter().map(|point| format!("/dev/any {point} xfs rw 0 0")).collect();
        missing_mount(Path::new(dir), FSTAB, &lines.join("\n"))
    }

    #[test]
    fn directory_on_a_listed_file_system_needs_it_mounted() {
        assert_eq!(missing("/mnt/disk", &["/"]), Some("/mnt/disk".into()));
        assert_eq!(missing("/mnt/disk/data", &["/", "/mnt", "/mnt/disk2"]), Some("/mnt/disk".into()));
        assert_eq!(missing("/mnt/disk/data", &["/", "/mnt/disk"]), None);
        assert_eq!(missing("/mnt/disk/new one/data", &["/", "/mnt/disk"]), Some("/mnt/disk/new one".into()));
        assert_eq!(missing("/mnt/disk/new one/data", &["/", "/mnt/disk/new\\040one"]), None);
    }

    #[test]
    fn other_directories_and_sandboxes_need_no_mount() {
        assert_eq!(missing("/mnt/disk2/data", &["/"]), None);
        assert_eq!(missing("/srv/data", &[]), None);
        assert_eq!(missing("/mnt/disk/data", &["/", "/mnt/disk/data"]), None);
    }
}
