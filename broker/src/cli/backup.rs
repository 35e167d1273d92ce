//! `corelane backup`: the files of a lone broker as a power cut would have left them, with their checksums. Decision 0031.
//!
//! While the broker holds still (`start/backups.rs`) what it writes over is copied: commit logs and checkpoints. Segments are only opened,
//! and copied when it goes on: what they had then does not change, and outlives their names. Metadata come last, for they may be newer than
//! the logs and never older: a topic that was deleted while its segments were opened is deleted there.
//!
//! ```text
//! <backup>/files/…     as in a data folder
//! <backup>/manifest    "CRC-32C bytes name" for each, then "end" and their number; written when they are durable
//! ```
//!
//! Root may run this in folders of the broker's user, who may put links there. So it reads only files of that user, and writes from within
//! a folder that nobody else can enter meanwhile.
//!
//! A restore writes `format` last, without which no broker takes the folder.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::{
    DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, lchown,
};
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::{Component, Path, PathBuf};

use reactor::process::{O_DIRECT, raise_descriptor_limit, user_behind};
use serde_json::Value;

use super::error::CliError;
use super::status::size;
use super::{output, progress};
use crate::args::host::BackupCommand;
use crate::control::metadata_log::MetadataLog;

const FILES: &str = "files";
const MANIFEST: &str = "manifest";
const FORMAT: &str = "format";
const SOCKET: &str = "backup-socket";
const BLOCK: usize = 4096;
const PIECE_BYTES: usize = 1 << 20;
/// Descriptors that are not used for segments.
const DESCRIPTORS_KEPT: u64 = 32;
/// Times that metadata are read until two are alike.
const METADATA_READS_MAX: usize = 1_000;

/// Where the broker of a data folder will listen: an abstract name, which ends with its process. Anybody may take such a one, so it
/// cannot be foreseen. It is written over the last, which a full disk allows.
pub(crate) fn name_socket(folder: &Path) -> io::Result<SocketAddr> {
    let mut file =
        File::options().write(true).create(true).truncate(false).mode(0o600).open(folder.join(SOCKET))?;
    file.write_all(&reactor::blocking::random_bytes::<8>()?)?;
    socket_of(folder)
}

/// As whom this process acts.
pub(crate) fn own_user() -> io::Result<u32> {
    user_behind(&UnixStream::pair()?.0)
}

/// That of a copy is another.
fn socket_of(folder: &Path) -> io::Result<SocketAddr> {
    let (mut chance, which) = ([0; 8], folder.metadata()?);
    File::open(folder.join(SOCKET))?.read_exact_at(&mut chance, 0)?;
    SocketAddr::from_abstract_name(format!(
        "corelane-backup-{}-{}-{:x}",
        which.dev(),
        which.ino(),
        u64::from_le_bytes(chance)
    ))
}

/// One line of a manifest.
#[derive(PartialEq, Eq)]
struct Entry {
    crc: u32,
    bytes: u64,
    name: PathBuf,
}

/// A file that is open, and how long it was then.
struct Source {
    file: File,
    bytes: u64,
}

/// Whose the working folder is to be: as it was, or as the one above a new one.
struct Owner {
    user: u32,
    group: u32,
}

/// Files that were read and, unless they are only checked, written.
struct Copier {
    into: Option<PathBuf>,
    /// Whose all that is read must be.
    of: Option<u32>,
    buffer: Vec<u8>,
    entries: Vec<Entry>,
    bytes: u64,
}

pub(super) fn run(command: &BackupCommand) -> Result<(), CliError> {
    let (copier, done) = match command {
        BackupCommand::Create { backup, data } => {
            (create(data, backup)?, format!("{} is a backup of {}", backup.display(), data.display()))
        }
        BackupCommand::Check { backup } => {
            (restore(backup, None)?, format!("{} is as it was written", backup.display()))
        }
        BackupCommand::Restore { backup, data } => {
            (restore(backup, Some(data))?, format!("{} is restored", data.display()))
        }
    };
    output::done(&format!("{done}: {} files, {}", copier.entries.len(), size(copier.bytes as i64)))
}

fn create(data: &Path, backup: &Path) -> Result<Copier, CliError> {
    let format = data.join(FORMAT);
    let owner = format.metadata().map_err(|error| {
        CliError::Usage(format!(
            "{}: {error}; name the broker's folder with --data, as its user or as root",
            format.display()
        ))
    })?;
    let (data, whole) = (&data.canonicalize()?, std::path::absolute(backup)?);
    if whole
        .ancestors()
        .find_map(|above| above.canonicalize().ok())
        .is_some_and(|above| above.starts_with(data))
    {
        return Err(CliError::Usage("a backup cannot lie in the data folder".to_owned()));
    }
    let _entered = enter(backup)?;
    // Of two commands at once one has it.
    DirBuilder::new().mode(0o700).create(FILES).map_err(CliError::of_file(backup))?;
    let fill = || {
        let broker = socket_of(data).and_then(|address| UnixStream::connect_addr(&address));
        let found = broker.and_then(|broker| Ok((user_behind(&broker)?, broker)));
        let (user, broker) = found.ok().filter(|(user, _)| [0, owner.uid(), own_user().unwrap_or(0)].contains(user)).ok_or_else(|| {
            CliError::Unwell(format!(
                "no broker answers for {}: run this where it runs, in its container if it has one, as its user or as root. For a stopped or older one \
                 see docs/backup.md",
                data.display()
            ))
        })?;
        let mut copier = Copier::new(Some(FILES.into()), user);
        copy_all(data, &broker, &mut copier)?;
        let lines = copier
            .entries
            .iter()
            .map(|each| format!("{:08x} {} {}\n", each.crc, each.bytes, each.name.display()));
        let manifest: String = lines.chain([format!("end {}\n", copier.entries.len())]).collect();
        fs::write(MANIFEST, manifest).map_err(CliError::of_file(backup))?;
        sync(MANIFEST.as_ref()).and_then(|()| sync(".".as_ref())).map(|()| copier)
    };
    // It may have filled the broker's own disk.
    fill().inspect_err(|_| _ = (fs::remove_file(MANIFEST), fs::remove_dir_all(FILES)))
}

fn copy_all(data: &Path, mut broker: &UnixStream, copier: &mut Copier) -> Result<(), CliError> {
    let mut lines = BufReader::new(broker).lines();
    let mut hear = || {
        let told = lines.next().and_then(|line| serde_json::from_str::<Value>(&line.ok()?).ok());
        match told.as_ref().map_or(Some("it has ended"), |told| told["refused"].as_str()) {
            Some(why) => Err(CliError::Unwell(format!("there is no backup of this broker: {why}"))),
            None => Ok(told.unwrap_or_default()),
        }
    };
    let mut told = hear()?;
    let rings = serde_json::from_value::<Vec<Vec<(PathBuf, u64, u64)>>>(told["rings"].take());
    let rings = rings.ok().filter(|_| told["format"] == storage::FORMAT_VERSION);
    let rings = rings.ok_or_else(|| {
        CliError::Unwell("the broker is of another version: use its own program".to_owned())
    })?;
    let mut unfilled = Vec::new();
    for (shard, ring) in rings.iter().enumerate() {
        let folder = PathBuf::from(format!("shard-{shard}"));
        for (path, bytes, used_bytes) in ring {
            let source = Source { bytes: *used_bytes, ..copier.open(path).map_err(CliError::of_file(path))? };
            unfilled.push((copier.entries.len(), *bytes));
            copier.copy(&source, folder.join(path.file_name().unwrap_or_default()))?;
        }
        let beside_ring = ring.first().map(|(path, ..)| (path.with_file_name(""), "salvage-"));
        for (from, beginning) in beside_ring.into_iter().chain([(data.join(&folder), "checkpoint-")]) {
            for name in names(&from)?.iter().filter(|name| name.to_string_lossy().starts_with(beginning)) {
                copier.copy_from(&from.join(name), folder.join(name))?;
            }
        }
    }
    let segments = open_segments(data, copier)?;
    let metadata = read_metadata(data, copier)?;
    // The broker may start again during the long part, with other cores or as another version.
    let notes =
        ["clock", "shards", FORMAT].into_iter().filter(|name| *name != "clock" || data.join(name).exists());
    let notes = notes
        .map(|name| Ok((name.into(), copier.read(&data.join(name))?)))
        .collect::<io::Result<Vec<_>>>()
        .map_err(CliError::of_file(data))?;
    // If it has gone it is not heard either.
    let _ = broker.write_all(&[0]);
    hear()?;
    check_metadata(&metadata, told["metadata_version"].as_u64().unwrap_or(0))?;
    let left =
        segments.iter().map(|(_, source)| source.bytes).chain(unfilled.iter().map(|(_, bytes)| *bytes));
    check_room(data, left.sum(), told["reserve_bytes"].as_u64().unwrap_or(0))?;
    for (name, source) in segments {
        copier.copy(&source, name)?;
    }
    for (name, bytes) in metadata.into_iter().chain(notes) {
        copier.put(name, &bytes)?;
    }
    unfilled.into_iter().try_for_each(|(entry, bytes)| copier.fill(entry, bytes))?;
    copier.make_durable()
}

/// Those for which there are no descriptors, the smallest, are copied at once.
fn open_segments(data: &Path, copier: &mut Copier) -> Result<Vec<(PathBuf, Source)>, CliError> {
    let (most, mut open) = (raise_descriptor_limit()?.saturating_sub(DESCRIPTORS_KEPT) as usize, Vec::new());
    for partition in names(&data.join("topics"))?.into_iter().filter(|name| name != Path::new("lost+found")) {
        let folder = Path::new("topics").join(partition);
        for name in names(&data.join(&folder))?.into_iter().map(|name| folder.join(name)) {
            // Somebody else has put it there.
            if name.to_str().is_none_or(|text| text.contains(char::is_control)) || data.join(&name).is_dir() {
                continue;
            }
            match copier.open(&data.join(&name)) {
                // Its topic was deleted, or no checkpoint names it.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                source => open.push((name.clone(), source.map_err(CliError::of_file(&name))?)),
            }
            if open.len() >= most {
                open.sort_by_key(|(_, source)| std::cmp::Reverse(source.bytes));
                open.drain(most / 8 * 7..).try_for_each(|(name, source)| copier.copy(&source, name))?;
            }
        }
    }
    Ok(open)
}

/// Nothing holds the control thread still. What has not changed between two reads was on the disk at one moment.
fn read_metadata(data: &Path, copier: &Copier) -> Result<Vec<(PathBuf, Vec<u8>)>, CliError> {
    let mut before = None;
    for _ in 0..METADATA_READS_MAX {
        let all = names(&data.join("metadata"))?.into_iter().map(|name| Path::new("metadata").join(name));
        let all = all.filter(|name| name.extension().is_some_and(|kind| kind == "log" || kind == "snapshot"));
        match all
            .map(|name| copier.read(&data.join(&name)).map(|bytes| (name, bytes)))
            .collect::<io::Result<Vec<_>>>()
        {
            Ok(all) if before.as_ref() == Some(&all) && !all.is_empty() => return Ok(all),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(CliError::of_file(data)(error)),
            all => before = all.ok(),
        }
    }
    Err(CliError::Unwell("there is no backup: topics or settings change without a pause".to_owned()))
}

/// On the broker's own disk a backup must not stop its producers.
fn check_room(data: &Path, bytes: u64, reserve_bytes: u64) -> Result<(), CliError> {
    let is_its_disk = data.join("topics").metadata()?.dev() == fs::metadata(FILES)?.dev();
    let free =
        reactor::fs::space(Path::new(FILES))?.free_bytes.saturating_sub(reserve_bytes.saturating_mul(2));
    if is_its_disk && bytes > free {
        let (bytes, free) = (size(bytes as i64), size(free as i64));
        return Err(CliError::Unwell(format!(
            "there is no backup: it needs {bytes} of the broker's own disk, which can spare {free}"
        )));
    }
    Ok(())
}

/// A broker that runs never reads them again. In a folder of their own, for who opens them writes there.
fn check_metadata(files: &[(PathBuf, Vec<u8>)], version: u64) -> Result<(), CliError> {
    let folder = Path::new("metadata");
    DirBuilder::new().mode(0o700).create(folder)?;
    let opened = files.iter().try_for_each(|(name, bytes)| fs::write(name, bytes)).map(|()| {
        match MetadataLog::open(folder) {
            Ok((_, found)) if found.snapshot_version + found.groups.len() as u64 >= version => Ok(()),
            Ok(_) => Err("the log of metadata has lost its end".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    });
    fs::remove_dir_all(folder)?;
    opened?.map_err(|error| CliError::Unwell(format!("there is no backup: {error}. Keep the older ones; a broker with damaged metadata does not start again")))
}

fn restore(backup: &Path, data: Option<&Path>) -> Result<Copier, CliError> {
    let path = backup.join(MANIFEST);
    let text = fs::read_to_string(&path).map_err(|error| match error.kind() {
        ErrorKind::PermissionDenied => CliError::of_file(&path)(error),
        _ => CliError::Unwell(format!("{}: {error}; that is no whole backup", path.display())),
    })?;
    let damaged = |path: &Path| {
        CliError::Unwell(format!(
            "{} is not as it was written; see docs/backup.md for what can be saved",
            path.display()
        ))
    };
    let entries = read_manifest(&text).ok_or_else(|| damaged(&path))?;
    let backup = backup.canonicalize()?;
    let meant = data.map(std::path::absolute).transpose()?;
    let owner = data.map(enter).transpose()?;
    let mut copier = Copier::new(data.map(|_| ".".into()), backup.metadata()?.uid());
    if copier.of.is_some()
        && owner.as_ref().is_some_and(|of| of.user == 0)
        && meant != std::env::current_dir().ok()
    {
        return Err(CliError::Usage(
            "--data leads by a link or by .. to a folder of root: name it by its own path".to_owned(),
        ));
    }
    for entry in &entries {
        if Some(entry) == entries.last() {
            copier.make_durable()?;
        }
        let path = backup.join(FILES).join(&entry.name);
        copier.copy_from(&path, entry.name.clone())?;
        if copier.entries.last() != Some(entry) {
            return Err(damaged(&path));
        }
    }
    for name in copier.paths() {
        // Only root may, and only root needs to.
        let _ = lchown(name, owner.as_ref().map(|of| of.user), owner.as_ref().map(|of| of.group));
    }
    copier.make_durable().map(|()| copier)
}

fn read_manifest(text: &str) -> Option<Vec<Entry>> {
    let (lines, count) = text.strip_suffix('\n')?.rsplit_once("\nend ")?;
    let entry = |line: &str| {
        let [crc, bytes, name] = line.splitn(3, ' ').collect::<Vec<_>>()[..] else { return None };
        let stays_inside = Path::new(name).components().all(|part| matches!(part, Component::Normal(_)));
        stays_inside.then_some(Entry {
            crc: u32::from_str_radix(crc, 16).ok()?,
            bytes: bytes.parse().ok()?,
            name: name.into(),
        })
    };
    let entries: Vec<Entry> = lines.lines().map(entry).collect::<Option<_>>()?;
    (count.parse() == Ok(entries.len()) && entries.last()?.name == Path::new(FORMAT)).then_some(entries)
}

/// Makes a new or empty folder the working one, and this user's alone.
fn enter(folder: &Path) -> Result<Owner, CliError> {
    let is_empty =
        || Ok::<_, CliError>(names(".".as_ref())?.iter().all(|name| name == Path::new("lost+found")));
    let whose = "../"
        .repeat(std::path::absolute(folder)?.ancestors().take_while(|above| !above.is_dir()).count())
        + ".";
    // Its user must get through those above it.
    let umask = reactor::process::set_umask(0o022);
    let made = folder.parent().map_or(Ok(()), fs::create_dir_all);
    reactor::process::set_umask(umask);
    let made = made.and_then(|()| DirBuilder::new().recursive(true).mode(0o700).create(folder));
    made.and_then(|()| std::env::set_current_dir(folder)).map_err(CliError::of_file(folder))?;
    let owner = fs::metadata(whose)?;
    if is_empty()? {
        // Not every user may, and not on every file system.
        let _ = (
            lchown(".", Some(0), None),
            fs::set_permissions(".", fs::Permissions::from_mode(0o700)),
            sync("..".as_ref()),
        );
    }
    let used = || {
        CliError::Usage(format!("{} is not empty: name a new folder, or move that away", folder.display()))
    };
    let owner = Owner { user: owner.uid(), group: owner.gid() };
    is_empty()?.then_some(owner).ok_or_else(used)
}

/// In order; none if it is gone, or a file.
fn names(folder: &Path) -> Result<BTreeSet<PathBuf>, CliError> {
    match fs::read_dir(folder).and_then(|all| all.map(|each| Ok(each?.file_name().into())).collect()) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(BTreeSet::new())
        }
        names => names.map_err(CliError::of_file(folder)),
    }
}

fn sync(path: &Path) -> Result<(), CliError> {
    File::open(path).and_then(|file| file.sync_all()).map_err(CliError::of_file(path))
}

impl Drop for Owner {
    /// Also after a failure. A backup that is made stays his who has made it.
    fn drop(&mut self) {
        if !Path::new(FILES).exists() {
            let _ = lchown(".", Some(self.user), Some(self.group));
        }
    }
}

impl Copier {
    fn new(into: Option<PathBuf>, user: u32) -> Self {
        let is_root = own_user().unwrap_or(0) == 0;
        Self {
            into,
            of: (is_root && user != 0).then_some(user),
            buffer: vec![0; PIECE_BYTES + BLOCK],
            entries: Vec::new(),
            bytes: 0,
        }
    }

    /// Past the page cache, where that can be: it is the broker's, whose writes go past it too.
    fn open(&self, path: &Path) -> io::Result<Source> {
        self.checked(
            File::options().read(true).custom_flags(O_DIRECT).open(path).or_else(|_| File::open(path))?,
        )
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.checked(File::open(path)?)?.file.read_to_end(&mut bytes).map(|_| bytes)
    }

    fn checked(&self, file: File) -> io::Result<Source> {
        let about = file.metadata()?;
        match self.of {
            Some(user) if about.uid() != user => Err(io::Error::other(format!(
                "it is not of user {user}, as the others are: run this as that user"
            ))),
            _ => Ok(Source { bytes: about.len(), file }),
        }
    }

    fn copy_from(&mut self, path: &Path, name: PathBuf) -> Result<(), CliError> {
        self.copy(&self.open(path).map_err(CliError::of_file(path))?, name)
    }

    /// It may have become shorter: a segment loses its padding when it is finished.
    fn copy(&mut self, source: &Source, name: PathBuf) -> Result<(), CliError> {
        let (entry, mut buffer) = (self.entries.len(), std::mem::take(&mut self.buffer));
        let (copy, aligned) = (self.begin(name.clone())?, buffer.as_ptr().align_offset(BLOCK));
        while let left @ 1.. = source.bytes - self.entries[entry].bytes {
            let wanted = left.min(PIECE_BYTES as u64) as usize;
            let (piece, at) = (&mut buffer[aligned..][..wanted.next_multiple_of(BLOCK)], source.bytes - left);
            let read = source.file.read_at(piece, at).map_err(CliError::of_file(&name))?.min(wanted);
            self.append(entry, copy.as_ref(), &piece[..read])?;
            if read == 0 || (read < wanted && source.file.metadata()?.len() <= at + read as u64) {
                break;
            }
        }
        self.buffer = buffer;
        Ok(())
    }

    fn put(&mut self, name: PathBuf, bytes: &[u8]) -> Result<(), CliError> {
        let copy = self.begin(name)?;
        self.append(self.entries.len() - 1, copy.as_ref(), bytes)
    }

    /// With zeros, up to so many bytes.
    fn fill(&mut self, entry: usize, bytes: u64) -> Result<(), CliError> {
        let open = |into: &PathBuf| File::options().append(true).open(into.join(&self.entries[entry].name));
        let (copy, zeros) = (self.into.as_ref().map(open).transpose()?, vec![0; PIECE_BYTES]);
        while let left @ 1.. = bytes.saturating_sub(self.entries[entry].bytes) {
            self.append(entry, copy.as_ref(), &zeros[..left.min(PIECE_BYTES as u64) as usize])?;
        }
        Ok(())
    }

    fn begin(&mut self, name: PathBuf) -> Result<Option<File>, CliError> {
        let path = self.into.as_ref().map(|into| into.join(&name));
        self.entries.push(Entry { crc: 0, bytes: 0, name });
        let Some(path) = path else { return Ok(None) };
        let folder = DirBuilder::new().recursive(true).mode(0o700).create(path.with_file_name(""));
        folder
            .and_then(|()| File::options().write(true).create_new(true).mode(0o600).open(&path))
            .map(Some)
            .map_err(CliError::of_file(&path))
    }

    fn append(&mut self, entry: usize, copy: Option<&File>, bytes: &[u8]) -> Result<(), CliError> {
        let entry = &mut self.entries[entry];
        copy.map_or(Ok(()), |mut copy| copy.write_all(bytes)).map_err(CliError::of_file(&entry.name))?;
        entry.crc = crc32c::crc32c_append(entry.crc, bytes);
        entry.bytes += bytes.len() as u64;
        self.bytes += bytes.len() as u64;
        progress::say(format!("{} read", size(self.bytes as i64)));
        Ok(())
    }

    /// All that was written, each folder behind what is in it.
    fn paths(&self) -> impl Iterator<Item = PathBuf> {
        let all: BTreeSet<_> = self.entries.iter().flat_map(|each| each.name.ancestors()).collect();
        all.into_iter().rev().filter_map(|name| Some(self.into.as_ref()?.join(name)))
    }

    fn make_durable(&self) -> Result<(), CliError> {
        progress::say("waiting for the disk".to_owned());
        self.paths().try_for_each(|path| sync(&path))
    }
}
