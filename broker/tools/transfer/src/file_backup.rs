//! `corelane backup`: creates, verifies and restores crash-consistent, checksummed copies of a standalone
//! broker's files.
//!
//! While the broker is frozen (`broker/node/src/start/backups.rs`), this command copies the files that the broker
//! overwrites in place: commit logs and checkpoints. Segments are only opened during the freeze and are
//! copied afterwards, because their existing bytes never change and an open file survives being unlinked.
//! Metadata is read last, because it may be newer than the logs but must never be older: a topic that was
//! deleted while its segments were being opened is then also deleted in the backup.
//!
//! ```text
//! <backup>/files/…     same layout as a data directory
//! <backup>/files/disk-<n>/…   likewise, for each further directory in log.dirs
//! <backup>/manifest    "CRC-32C bytes name" per file, then "end" and the file count; written once the files are durable
//! ```
//!
//! Root may run this command on directories owned by the broker's user, who could plant symlinks there. The
//! command therefore reads only files owned by that user, and writes from inside a directory that no other
//! user can enter while it runs.
//!
//! A restore refuses a backup of another data format before it writes anything. It writes `format` last.
//! No broker accepts the directory without that file.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{
    DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, lchown,
};
use std::os::unix::net::UnixStream;
use std::panic::resume_unwind;
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use broker_client::error::CliError;
use broker_client::output::{format_size, note};
use broker_client::progress;
use broker_controller::backup_socket::{current_uid, socket_address};
use broker_controller::metadata_log::{LogItem, MetadataLog};
use reactor::fs::{can_sync_file_system, sync_file_system_blocking};
use reactor::process::{O_DIRECT, peer_uid, raise_descriptor_limit};
use serde_json::Value;
use storage::limits::SHARED_SYNC_FILES_MIN;

const FILES: &str = "files";
const MANIFEST: &str = "manifest";
const FORMAT: &str = "format";
const BLOCK: usize = 4096;
const CHUNK_BYTES: usize = 1 << 20;
/// Number of threads that copy the files of up to [`CHUNK_BYTES`], whose reads mostly wait for the device. Larger files
/// are copied one at a time, to leave bandwidth to the broker.
const SMALL_FILE_THREADS: usize = 4;
/// Number of file descriptors that are not used for holding segments open.
const RESERVED_DESCRIPTORS: u64 = 32;
/// Maximum number of attempts to get two identical consecutive reads of the metadata files.
const METADATA_READS_MAX: usize = 1_000;

/// The progress of this command.
static READ_BYTES: AtomicU64 = AtomicU64::new(0);

/// One manifest line, describing one file.
#[derive(PartialEq, Eq)]
pub struct ManifestEntry {
    crc: u32,
    /// The size of the file.
    pub bytes: u64,
    name: PathBuf,
}

/// An open source file and its length at the time it was opened.
struct Source {
    file: File,
    bytes: u64,
}

/// The intended owner of the working directory: its previous owner or, for a new directory, the owner of the
/// nearest existing ancestor.
struct Owner {
    user: u32,
    group: u32,
}

/// Reads and checksums files, and writes them to the destination if there is one.
struct Copier {
    /// Destination directory, or `None` when only verifying.
    destination: Option<PathBuf>,
    /// The destination, if its whole file system can be synced. It is opened before the first write, so that such a
    /// sync reports every failed one.
    file_system: Option<File>,
    /// If set, every source file must be owned by this user ID.
    required_owner: Option<u32>,
    buffer: Vec<u8>,
    entries: Vec<ManifestEntry>,
}

/// Backs up the running broker whose first data directory is `data`, and returns the copied files.
pub fn create(data: &Path, backup: &Path) -> Result<Vec<ManifestEntry>, CliError> {
    let format = data.join(FORMAT);
    let owner = format.metadata().map_err(|error| {
        CliError::Usage(format!(
            "{}: {error}; pass the broker's data directory with --data, and run as the broker's user \
             or root",
            format.display()
        ))
    })?;
    check_format(&format, &fs::read(&format).map_err(CliError::for_file(&format))?)?;
    let (data, absolute_backup) = (&data.canonicalize()?, std::path::absolute(backup)?);
    check_outside(&absolute_backup, std::slice::from_ref(data))?;
    let _entered = enter_private_dir(backup)?;
    // If two commands run concurrently, only one succeeds in creating this directory.
    DirBuilder::new().mode(0o700).create(FILES).map_err(CliError::for_file(backup))?;
    let write_backup = || {
        let broker = socket_address(data).and_then(|address| UnixStream::connect_addr(&address));
        let found = broker.and_then(|broker| Ok((peer_uid(&broker)?, broker)));
        let (user, broker) = found
            .ok()
            .filter(|(user, _)| [0, owner.uid(), current_uid().unwrap_or(0)].contains(user))
            .ok_or_else(|| {
                CliError::Failed(format!(
                    "no running broker found for {}; run this command on the broker's host (in its \
                 container, if it has one) as the broker's user or root. For a stopped broker, see \
                 docs/operate/backup.md",
                    data.display()
                ))
            })?;
        let mut copier = Copier::new(Some(FILES.into()), user);
        copy_all(data, &broker, &mut copier)?;
        let metadata = Path::new(FILES).join("metadata");
        if broker_controller::metadata_log::MetadataLog::has_tiered_records(&metadata).unwrap_or(false) {
            note("this backup lacks the records in tiered storage; `backup create --cluster` includes them");
        }
        let lines = copier
            .entries
            .iter()
            .map(|entry| format!("{:08x} {} {}\n", entry.crc, entry.bytes, entry.name.display()));
        let manifest: String = lines.chain([format!("end {}\n", copier.entries.len())]).collect();
        fs::write(MANIFEST, manifest).map_err(CliError::for_file(backup))?;
        sync(MANIFEST.as_ref()).and_then(|()| sync(".".as_ref())).map(|()| copier.entries)
    };
    // Remove a partial backup, which may have filled the broker's own disk.
    write_backup().inspect_err(|_| _ = (fs::remove_file(MANIFEST), fs::remove_dir_all(FILES)))
}

/// Fails unless `content`, from the `format` file at `path`, names the data format of this build.
fn check_format(path: &Path, content: &[u8]) -> Result<(), CliError> {
    match storage::check_format_version(path, &String::from_utf8_lossy(content)) {
        // The error would quote the file, which the broker's user may have linked to one that only root can read.
        Err(storage::StorageError::UnknownFormat { .. }) => Err(corrupt(path)),
        checked => checked.map_err(|error| CliError::Failed(error.to_string())),
    }
}

fn check_outside(backup: &Path, dirs: &[PathBuf]) -> Result<(), CliError> {
    let existing = backup.ancestors().find_map(|ancestor| ancestor.canonicalize().ok()).unwrap_or_default();
    if dirs.iter().any(|dir| dir.canonicalize().is_ok_and(|dir| existing.starts_with(dir))) {
        return Err(CliError::Usage("the backup directory must be outside the data directory".to_owned()));
    }
    Ok(())
}

/// Returns the prefix of the names in a backup for the directory at position `disk` of `log.dirs`.
fn disk_prefix(disk: usize) -> PathBuf {
    if disk == 0 { PathBuf::new() } else { format!("disk-{disk}").into() }
}

/// Returns the position in `log.dirs` that a name in a backup belongs to, and its path in that directory.
fn split_disk(name: &Path) -> (usize, &Path) {
    let mut parts = name.iter();
    let disk = parts.next().and_then(|first| first.to_str()?.strip_prefix("disk-")?.parse().ok());
    disk.map_or((0, name), |disk| (disk, parts.as_path()))
}

/// Reads the small files of each directory. The `format` of the first directory comes last.
fn read_small_files(dirs: &[PathBuf], copier: &Copier) -> Result<Vec<(PathBuf, Vec<u8>)>, CliError> {
    let mut files = Vec::new();
    for (disk, data) in dirs.iter().enumerate().rev() {
        for name in ["clock", "shards", FORMAT]
            .into_iter()
            .filter(|name| *name != "clock" || data.join(name).exists())
        {
            files.push((
                disk_prefix(disk).join(name),
                copier.read(&data.join(name)).map_err(CliError::for_file(data))?,
            ));
        }
    }
    Ok(files)
}

fn copy_all(data: &Path, mut broker: &UnixStream, copier: &mut Copier) -> Result<(), CliError> {
    let mut lines = BufReader::new(broker).lines();
    let mut read_reply = || {
        let reply = lines.next().and_then(|line| serde_json::from_str::<Value>(&line.ok()?).ok());
        match reply
            .as_ref()
            .map_or(Some("the broker closed the connection"), |reply| reply["refused"].as_str())
        {
            Some(reason) => Err(CliError::Failed(format!("cannot back up this broker: {reason}"))),
            None => Ok(reply.unwrap_or_default()),
        }
    };
    let mut reply = read_reply()?;
    let rings = serde_json::from_value::<Vec<Vec<(PathBuf, u64, u64)>>>(reply["rings"].take());
    let rings = rings.ok().filter(|_| reply["format"] == storage::FORMAT_VERSION);
    let rings = rings.ok_or_else(|| {
        CliError::Failed(
            "the broker runs a different version; use the same corelane binary as the broker".to_owned(),
        )
    })?;
    let mut dirs: Vec<PathBuf> = serde_json::from_value(reply["other_dirs"].take()).unwrap_or_default();
    dirs.insert(0, data.to_path_buf());
    check_outside(&std::env::current_dir()?, &dirs)?;
    let mut to_pad = Vec::new();
    for (shard, ring) in rings.iter().enumerate() {
        let (disk, shard_dir) = (shard % dirs.len(), format!("shard-{}", shard / dirs.len()));
        let dir = disk_prefix(disk).join(&shard_dir);
        for (path, bytes, used_bytes) in ring {
            let source =
                Source { bytes: *used_bytes, ..copier.open(path).map_err(CliError::for_file(path))? };
            to_pad.push((copier.entries.len(), *bytes));
            copier.copy(&source, dir.join(path.file_name().unwrap_or_default()))?;
        }
        let salvage_files = ring.first().map(|(path, ..)| (path.with_file_name(""), "salvage-"));
        for (from, prefix) in salvage_files.into_iter().chain([(dirs[disk].join(&shard_dir), "checkpoint-")])
        {
            for name in list_dir(&from)?.iter().filter(|name| name.to_string_lossy().starts_with(prefix)) {
                copier.copy_from(&from.join(name), dir.join(name))?;
            }
        }
    }
    let mut segments = Vec::new();
    for (disk, dir) in dirs.iter().enumerate() {
        open_segments(dir, &disk_prefix(disk), copier, &mut segments)?;
    }
    let metadata = read_metadata(data, copier)?;
    // Read these files now: during the long copy, the broker may restart with a different core count or
    // version.
    let small_files = read_small_files(&dirs, copier)?;
    // If the broker has exited, the following read reports it.
    let _ = broker.write_all(&[0]);
    read_reply()?;
    check_metadata(&metadata, reply["metadata_version"].as_u64().unwrap_or(0))?;
    let remaining_bytes =
        segments.iter().map(|(_, source)| source.bytes).chain(to_pad.iter().map(|(_, bytes)| *bytes));
    check_free_space(&dirs, remaining_bytes.sum(), reply["reserve_bytes"].as_u64().unwrap_or(0))?;
    let (small, large): (Vec<_>, Vec<_>) =
        segments.into_iter().partition(|(_, source)| source.bytes <= CHUNK_BYTES as u64);
    copier.concurrently(&small, &|copier, (name, source)| copier.copy(source, name.clone()))?;
    drop(small);
    for (name, source) in large {
        copier.copy(&source, name)?;
    }
    for (name, bytes) in metadata.into_iter().chain(small_files) {
        copier.put(name, &bytes)?;
    }
    to_pad.into_iter().try_for_each(|(entry, bytes)| copier.pad(entry, bytes))?;
    copier.make_durable()
}

/// Adds all segment files of a directory to `open`. When file descriptors run out, the smallest segments are copied
/// immediately instead.
fn open_segments(
    data: &Path,
    prefix: &Path,
    copier: &mut Copier,
    open: &mut Vec<(PathBuf, Source)>,
) -> Result<(), CliError> {
    let max_open = raise_descriptor_limit()?.saturating_sub(RESERVED_DESCRIPTORS) as usize;
    for partition in
        list_dir(&data.join("topics"))?.into_iter().filter(|name| name != Path::new("lost+found"))
    {
        let dir = Path::new("topics").join(partition);
        for name in list_dir(&data.join(&dir))?.into_iter().map(|name| dir.join(name)) {
            // Skip entries that the broker did not create.
            if name.to_str().is_none_or(|text| text.contains(char::is_control)) || data.join(&name).is_dir() {
                continue;
            }
            // The broker rebuilds its caches. They are not frozen, and may be ahead of the records in the backup.
            if name.file_name().and_then(|name| name.to_str()).is_some_and(storage::is_cache_file_name) {
                continue;
            }
            match copier.open(&data.join(&name)) {
                // The topic was deleted, or no checkpoint references the file.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                source => open.push((prefix.join(&name), source.map_err(CliError::for_file(&name))?)),
            }
            if open.len() >= max_open {
                open.sort_by_key(|(_, source)| std::cmp::Reverse(source.bytes));
                open.drain(max_open / 8 * 7..).try_for_each(|(name, source)| copier.copy(&source, name))?;
            }
        }
    }
    Ok(())
}

/// Reads a consistent snapshot of the metadata files. The control thread is not frozen, so the files are read
/// until two consecutive reads match, which proves that they were on disk together at one moment.
fn read_metadata(data: &Path, copier: &Copier) -> Result<Vec<(PathBuf, Vec<u8>)>, CliError> {
    let mut previous = None;
    for _ in 0..METADATA_READS_MAX {
        let paths =
            list_dir(&data.join("metadata"))?.into_iter().map(|name| Path::new("metadata").join(name));
        let paths =
            paths.filter(|name| name.extension().is_some_and(|kind| kind == "log" || kind == "snapshot"));
        match paths
            .map(|name| copier.read(&data.join(&name)).map(|bytes| (name, bytes)))
            .collect::<io::Result<Vec<_>>>()
        {
            Ok(files) if previous.as_ref() == Some(&files) && !files.is_empty() => return Ok(files),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(CliError::for_file(data)(error)),
            files => previous = files.ok(),
        }
    }
    Err(CliError::Failed(
        "backup failed: topics or settings are changing too frequently to get a consistent copy of the \
     metadata"
            .to_owned(),
    ))
}

/// Checks that a backup on the broker's own disk leaves enough free space for producers to continue.
fn check_free_space(dirs: &[PathBuf], bytes: u64, reserve_bytes: u64) -> Result<(), CliError> {
    let device = fs::metadata(FILES)?.dev();
    let is_same_disk =
        dirs.iter().any(|dir| dir.join("topics").metadata().is_ok_and(|topics| topics.dev() == device));
    let free =
        reactor::fs::space(Path::new(FILES))?.free_bytes.saturating_sub(reserve_bytes.saturating_mul(2));
    if is_same_disk && bytes > free {
        let (bytes, free) = (format_size(bytes as i64), format_size(free as i64));
        return Err(CliError::Failed(format!(
            "backup failed: it needs {bytes} on the broker's own disk, but only {free} can be spared"
        )));
    }
    Ok(())
}

/// Verifies the copied metadata, because a running broker never rereads it and would not notice corruption.
/// Uses a scratch directory, because opening a metadata log writes to it.
fn check_metadata(files: &[(PathBuf, Vec<u8>)], version: u64) -> Result<(), CliError> {
    let dir = Path::new("metadata");
    DirBuilder::new().mode(0o700).create(dir)?;
    let opened = files.iter().try_for_each(|(name, bytes)| fs::write(name, bytes)).map(|()| {
        let mut found = 0;
        let opened = MetadataLog::open_with(dir, &mut |item| match item {
            LogItem::SnapshotEnd(version) => found = version,
            LogItem::Batch(_) => found += 1,
            LogItem::Snapshot(_) | LogItem::TornTail(_) => {}
        });
        match opened {
            Ok(_) if found >= version => Ok(()),
            Ok(_) => Err("the metadata log is truncated".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    });
    fs::remove_dir_all(dir)?;
    opened?.map_err(|error| {
        CliError::Failed(format!(
            "backup failed: {error}. Keep your older backups; a broker with corrupt metadata cannot restart"
        ))
    })
}

/// Restores a backup into `dirs`, or only verifies it if there are none. Returns its manifest.
pub fn restore(backup: &Path, dirs: &[PathBuf]) -> Result<Vec<ManifestEntry>, CliError> {
    let path = backup.join(MANIFEST);
    let text = fs::read_to_string(&path).map_err(|error| match error.kind() {
        ErrorKind::PermissionDenied => CliError::for_file(&path)(error),
        _ => CliError::Failed(format!("{}: {error}; this is not a complete backup", path.display())),
    })?;
    let entries = read_manifest(&text).ok_or_else(|| corrupt(&path))?;
    let backup = backup.canonicalize()?;
    let format = backup.join(FILES).join(FORMAT);
    let content =
        Copier::new(None, backup.metadata()?.uid()).read(&format).map_err(CliError::for_file(&format))?;
    if entries.last().is_none_or(|entry| entry.crc != wire::checksum::crc32c(&content)) {
        return Err(corrupt(&format));
    }
    check_format(&format, &content)?;
    let count = entries.iter().filter(|entry| split_disk(&entry.name).1 == Path::new(FORMAT)).count();
    if entries.iter().any(|entry| split_disk(&entry.name).0 >= count) {
        return Err(corrupt(&path));
    }
    if !dirs.is_empty() && dirs.len() != count {
        return Err(CliError::Usage(format!(
            "the number of directories in --data must be {count}, as on the broker that was backed up"
        )));
    }
    // Restoring a directory changes the working directory.
    let absolute = dirs.iter().map(std::path::absolute).collect::<io::Result<Vec<_>>>()?;
    dirs.iter().try_for_each(|dir| check_empty(dir, dir))?;
    // The first directory comes last, because no broker starts without it.
    for disk in (0..count).rev() {
        let own: Vec<_> = entries.iter().filter(|entry| split_disk(&entry.name).0 == disk).collect();
        restore_dir(&backup, &own, absolute.get(disk).map(PathBuf::as_path))?;
    }
    Ok(entries)
}

fn corrupt(path: &Path) -> CliError {
    CliError::Failed(format!(
        "{} is corrupt; see docs/operate/restore.md for what can be recovered",
        path.display()
    ))
}

/// Restores the files of one data directory into `data`, or only verifies them if it is `None`.
fn restore_dir(backup: &Path, entries: &[&ManifestEntry], data: Option<&Path>) -> Result<(), CliError> {
    let intended_path = data.map(std::path::absolute).transpose()?;
    let owner = data.map(enter_private_dir).transpose()?;
    let mut copier = Copier::new(data.map(|_| ".".into()), backup.metadata()?.uid());
    if copier.required_owner.is_some()
        && owner.as_ref().is_some_and(|of| of.user == 0)
        && intended_path != std::env::current_dir().ok()
    {
        return Err(CliError::Usage(
            "--data resolves through a symlink or .. to a directory owned by root; pass its real path"
                .to_owned(),
        ));
    }
    let restore_file = |copier: &mut Copier, entry: &&ManifestEntry| {
        let path = backup.join(FILES).join(&entry.name);
        copier.copy_from(&path, split_disk(&entry.name).1.to_path_buf())?;
        if copier.entries.last().map(|copy| (copy.crc, copy.bytes)) != Some((entry.crc, entry.bytes)) {
            return Err(corrupt(&path));
        }
        Ok(())
    };
    let Some((format, others)) = entries.split_last() else { return Ok(()) };
    let (small, large): (Vec<&ManifestEntry>, Vec<_>) =
        others.iter().copied().partition(|entry| entry.bytes <= CHUNK_BYTES as u64);
    copier.concurrently(&small, &restore_file)?;
    large.iter().try_for_each(|entry| restore_file(&mut copier, entry))?;
    copier.make_durable()?;
    restore_file(&mut copier, format)?;
    for name in copier.paths() {
        // This fails for non-root users, who do not need it.
        let _ = lchown(name, owner.as_ref().map(|of| of.user), owner.as_ref().map(|owner| owner.group));
    }
    copier.make_durable()
}

fn read_manifest(text: &str) -> Option<Vec<ManifestEntry>> {
    let (lines, count) = text.strip_suffix('\n')?.rsplit_once("\nend ")?;
    let entry = |line: &str| {
        let [crc, bytes, name] = line.splitn(3, ' ').collect::<Vec<_>>()[..] else { return None };
        let stays_inside = Path::new(name).components().all(|part| matches!(part, Component::Normal(_)));
        stays_inside.then_some(ManifestEntry {
            crc: u32::from_str_radix(crc, 16).ok()?,
            bytes: bytes.parse().ok()?,
            name: name.into(),
        })
    };
    let entries: Vec<ManifestEntry> = lines.lines().map(entry).collect::<Option<_>>()?;
    (count.parse() == Ok(entries.len()) && entries.last()?.name == Path::new(FORMAT)).then_some(entries)
}

/// Changes into a new or empty directory and makes it accessible only to the current user.
fn enter_private_dir(dir: &Path) -> Result<Owner, CliError> {
    let owner_path = "../"
        .repeat(std::path::absolute(dir)?.ancestors().take_while(|ancestor| !ancestor.is_dir()).count())
        + ".";
    // The eventual owner must be able to traverse the parent directories.
    let umask = reactor::process::set_umask(0o022);
    let created = dir.parent().map_or(Ok(()), fs::create_dir_all);
    reactor::process::set_umask(umask);
    let created = created.and_then(|()| DirBuilder::new().recursive(true).mode(0o700).create(dir));
    created.and_then(|()| std::env::set_current_dir(dir)).map_err(CliError::for_file(dir))?;
    let owner = fs::metadata(owner_path)?;
    if check_empty(".".as_ref(), dir).is_ok() {
        // Best effort: this depends on the user's privileges and on the file system.
        let _ = (
            lchown(".", Some(0), None),
            fs::set_permissions(".", fs::Permissions::from_mode(0o700)),
            sync("..".as_ref()),
        );
    }
    let owner = Owner { user: owner.uid(), group: owner.gid() };
    check_empty(".".as_ref(), dir).map(|()| owner)
}

/// Fails if `dir`, which the user knows as `name`, has any content.
fn check_empty(dir: &Path, name: &Path) -> Result<(), CliError> {
    if list_dir(dir)?.iter().all(|entry| entry == Path::new("lost+found")) {
        return Ok(());
    }
    Err(CliError::Usage(format!(
        "{} is not empty; choose a new directory or move the existing one away",
        name.display()
    )))
}

/// Lists a directory in sorted order. Returns an empty set if the path does not exist or is not a directory.
fn list_dir(dir: &Path) -> Result<BTreeSet<PathBuf>, CliError> {
    match fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.file_name().into())).collect()) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(BTreeSet::new())
        }
        names => names.map_err(CliError::for_file(dir)),
    }
}

fn sync(path: &Path) -> Result<(), CliError> {
    File::open(path).and_then(|file| file.sync_all()).map_err(CliError::for_file(path))
}

impl Drop for Owner {
    /// Hands the directory to its intended owner, also after a failure. A completed backup stays owned by the
    /// user who created it.
    fn drop(&mut self) {
        if !Path::new(FILES).exists() {
            let _ = lchown(".", Some(self.user), Some(self.group));
        }
    }
}

impl Copier {
    fn new(destination: Option<PathBuf>, user: u32) -> Self {
        let is_root = current_uid().unwrap_or(0) == 0;
        let syncable = destination.as_deref().filter(|dir| can_sync_file_system(dir).unwrap_or(false));
        Self {
            file_system: syncable.and_then(|dir| File::open(dir).ok()),
            destination,
            required_owner: (is_root && user != 0).then_some(user),
            buffer: vec![0; CHUNK_BYTES + BLOCK],
            entries: Vec::new(),
        }
    }

    /// Opens a file with `O_DIRECT` where supported. The page cache is left to the broker, whose writes
    /// bypass it too.
    fn open(&self, path: &Path) -> io::Result<Source> {
        self.check_owner(
            File::options().read(true).custom_flags(O_DIRECT).open(path).or_else(|_| File::open(path))?,
        )
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.check_owner(File::open(path)?)?.file.read_to_end(&mut bytes).map(|_| bytes)
    }

    fn check_owner(&self, file: File) -> io::Result<Source> {
        let metadata = file.metadata()?;
        match self.required_owner {
            Some(user) if metadata.uid() != user => Err(io::Error::other(format!(
                "the file is not owned by uid {user} like the other files; run this command as that user"
            ))),
            _ => Ok(Source { bytes: metadata.len(), file }),
        }
    }

    /// Calls `copy` for each of `files` on several threads, and adds their entries in order.
    fn concurrently<T: Sync>(
        &mut self,
        files: &[T],
        copy: &(impl Fn(&mut Self, &T) -> Result<(), CliError> + Sync),
    ) -> Result<(), CliError> {
        let copy_share = |share: &[T]| {
            let mut copier = Self::new(self.destination.clone(), self.required_owner.unwrap_or(0));
            share.iter().try_for_each(|file| copy(&mut copier, file)).map(|()| copier.entries)
        };
        let copied = thread::scope(|scope| {
            let shares = files.chunks(files.len().div_ceil(SMALL_FILE_THREADS).max(1));
            let threads: Vec<_> = shares.map(|share| scope.spawn(move || copy_share(share))).collect();
            let joined = threads.into_iter().map(thread::ScopedJoinHandle::join);
            joined.map(|outcome| outcome.unwrap_or_else(|panic| resume_unwind(panic))).collect::<Vec<_>>()
        });
        for entries in copied {
            self.entries.extend(entries?);
        }
        Ok(())
    }

    fn copy_from(&mut self, path: &Path, name: PathBuf) -> Result<(), CliError> {
        self.copy(&self.open(path).map_err(CliError::for_file(path))?, name)
    }

    /// Copies one file. The file may have shrunk since it was opened, because a segment's padding is removed
    /// when it is closed.
    fn copy(&mut self, source: &Source, name: PathBuf) -> Result<(), CliError> {
        let (entry, mut buffer) = (self.entries.len(), std::mem::take(&mut self.buffer));
        let (copy, aligned) = (self.start_file(name.clone())?, buffer.as_ptr().align_offset(BLOCK));
        while let remaining @ 1.. = source.bytes - self.entries[entry].bytes {
            let wanted = remaining.min(CHUNK_BYTES as u64) as usize;
            let (chunk, position) =
                (&mut buffer[aligned..][..wanted.next_multiple_of(BLOCK)], source.bytes - remaining);
            let read = source.file.read_at(chunk, position).map_err(CliError::for_file(&name))?.min(wanted);
            self.append(entry, copy.as_ref(), &chunk[..read])?;
            if read == 0 || (read < wanted && source.file.metadata()?.len() <= position + read as u64) {
                break;
            }
        }
        self.buffer = buffer;
        Ok(())
    }

    fn put(&mut self, name: PathBuf, bytes: &[u8]) -> Result<(), CliError> {
        let copy = self.start_file(name)?;
        self.append(self.entries.len() - 1, copy.as_ref(), bytes)
    }

    /// Pads a copied file with zeros to a length of `bytes`.
    fn pad(&mut self, entry: usize, bytes: u64) -> Result<(), CliError> {
        let open = |destination: &PathBuf| {
            File::options().append(true).open(destination.join(&self.entries[entry].name))
        };
        let (copy, zeros) = (self.destination.as_ref().map(open).transpose()?, vec![0; CHUNK_BYTES]);
        while let remaining @ 1.. = bytes.saturating_sub(self.entries[entry].bytes) {
            self.append(entry, copy.as_ref(), &zeros[..remaining.min(CHUNK_BYTES as u64) as usize])?;
        }
        Ok(())
    }

    fn start_file(&mut self, name: PathBuf) -> Result<Option<File>, CliError> {
        let path = self.destination.as_ref().map(|destination| destination.join(&name));
        self.entries.push(ManifestEntry { crc: 0, bytes: 0, name });
        let Some(path) = path else { return Ok(None) };
        let dir = DirBuilder::new().recursive(true).mode(0o700).create(path.with_file_name(""));
        dir.and_then(|()| File::options().write(true).create_new(true).mode(0o600).open(&path))
            .map(Some)
            .map_err(CliError::for_file(&path))
    }

    fn append(&mut self, entry: usize, copy: Option<&File>, bytes: &[u8]) -> Result<(), CliError> {
        let entry = &mut self.entries[entry];
        copy.map_or(Ok(()), |mut copy| copy.write_all(bytes)).map_err(CliError::for_file(&entry.name))?;
        entry.crc = wire::checksum::crc32c_append(entry.crc, bytes);
        entry.bytes += bytes.len() as u64;
        let total = READ_BYTES.fetch_add(bytes.len() as u64, Ordering::Relaxed) + bytes.len() as u64;
        progress::set_status(format!("{} read", format_size(total as i64)));
        Ok(())
    }

    /// Returns every written path, with each directory after its contents.
    fn paths(&self) -> impl Iterator<Item = PathBuf> {
        let paths: BTreeSet<_> = self.entries.iter().flat_map(|entry| entry.name.ancestors()).collect();
        paths.into_iter().rev().filter_map(|name| Some(self.destination.as_ref()?.join(name)))
    }

    /// Syncs every written path. For many files, one sync of the file system replaces a device flush for each.
    fn make_durable(&self) -> Result<(), CliError> {
        progress::set_status("syncing to disk".to_owned());
        if let (Some(file_system), Some(destination)) = (&self.file_system, &self.destination)
            && self.entries.len() >= SHARED_SYNC_FILES_MIN
        {
            sync_file_system_blocking(file_system).map_err(CliError::for_file(destination))?;
            // XFS may not have flushed the device's cache, which the sync of any file does.
            return sync(&destination.join(&self.entries[0].name));
        }
        self.paths().try_for_each(|path| sync(&path))
    }
}
