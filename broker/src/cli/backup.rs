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
//! A restore writes `format` last, without which no broker takes the folder.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufRead as _, BufReader, ErrorKind, Write as _};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _, lchown};
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::{Component, Path, PathBuf};

use reactor::process::{O_DIRECT, raise_descriptor_limit, user_behind};
use serde_json::Value;

use super::error::CliError;
use super::status::size;
use super::{output, progress};
use crate::args::host::BackupCommand;

const FILES: &str = "files";
const MANIFEST: &str = "manifest";
const FORMAT: &str = "format";
const BLOCK: usize = 4096;
const PIECE_BYTES: usize = 1 << 20;
/// Descriptors that are not used for segments.
const DESCRIPTORS_KEPT: u64 = 32;
/// Times that metadata are read until two are alike.
const METADATA_READS_MAX: usize = 1_000;

/// Where the broker of a data folder listens: a name without a file, which ends with its process.
pub(crate) fn socket_of(folder: &Path) -> io::Result<SocketAddr> {
    let folder = folder.metadata()?;
    SocketAddr::from_abstract_name(format!("corelane-backup-{}-{}", folder.dev(), folder.ino()))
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

/// Files that were read and, unless they are only checked, written.
struct Copier {
    into: Option<PathBuf>,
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
        CliError::Usage(format!("{}: {error}; name the broker's folder with --data", format.display()))
    })?;
    begin_folder(backup)?;
    if backup.canonicalize()?.starts_with(data.canonicalize()?) {
        let _ = fs::remove_dir(backup);
        return Err(CliError::Usage("a backup cannot lie in the data folder".to_owned()));
    }
    let broker = socket_of(data).and_then(|address| UnixStream::connect_addr(&address)).ok();
    let broker = broker.filter(|broker| user_behind(broker).is_ok_and(|user| user == 0 || user == owner.uid())).ok_or_else(|| {
        CliError::Unwell(format!(
            "no broker answers for {}: run this where it runs, in its container if it has one. A stopped one is copied by cp -a",
            data.display()
        ))
    })?;
    let mut copier = Copier::new(Some(backup.join(FILES)));
    let outcome = copy_all(data, &broker, &mut copier).and_then(|()| {
        let lines = copier
            .entries
            .iter()
            .map(|each| format!("{:08x} {} {}\n", each.crc, each.bytes, each.name.display()));
        let manifest: String = lines.chain([format!("end {}\n", copier.entries.len())]).collect();
        let mut file = File::create_new(backup.join(MANIFEST))?;
        file.write_all(manifest.as_bytes())
            .and_then(|()| file.sync_all())
            .map_err(CliError::of_file(backup))?;
        sync(backup)
    });
    drop(broker);
    // It may have filled the broker's own disk.
    outcome.map(|()| copier).inspect_err(|_| _ = fs::remove_dir_all(backup.join(FILES)))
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
            let source =
                Source { bytes: *used_bytes, ..Source::open(path).map_err(CliError::of_file(path))? };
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
    let metadata = read_metadata(data)?;
    // If it has gone it is not heard either.
    let _ = broker.write_all(&[0]);
    hear()?;
    for (name, source) in segments {
        copier.copy(&source, name)?;
    }
    for (name, bytes) in metadata {
        copier.put(name, &bytes)?;
    }
    unfilled.into_iter().try_for_each(|(entry, bytes)| copier.fill(entry, bytes))?;
    for name in
        ["clock", "shards", FORMAT].into_iter().filter(|name| *name != "clock" || data.join(name).exists())
    {
        copier.put(name.into(), &fs::read(data.join(name)).map_err(CliError::of_file(data))?)?;
    }
    copier.make_durable(0)
}

/// Those for which there are no descriptors, the smallest, are copied at once.
fn open_segments(data: &Path, copier: &mut Copier) -> Result<Vec<(PathBuf, Source)>, CliError> {
    let (most, mut open) = (raise_descriptor_limit()?.saturating_sub(DESCRIPTORS_KEPT) as usize, Vec::new());
    for partition in names(&data.join("topics"))?.into_iter().filter(|name| name != Path::new("lost+found")) {
        let folder = Path::new("topics").join(partition);
        for name in names(&data.join(&folder))?.into_iter().map(|name| folder.join(name)) {
            match Source::open(&data.join(&name)) {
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
fn read_metadata(data: &Path) -> Result<Vec<(PathBuf, Vec<u8>)>, CliError> {
    let mut before = None;
    for _ in 0..METADATA_READS_MAX {
        let all = names(&data.join("metadata"))?.into_iter().map(|name| Path::new("metadata").join(name));
        let all = all.filter(|name| name.extension().is_some_and(|kind| kind == "log" || kind == "snapshot"));
        match all
            .map(|name| fs::read(data.join(&name)).map(|bytes| (name, bytes)))
            .collect::<io::Result<Vec<_>>>()
        {
            Ok(all) if before.as_ref() == Some(&all) && !all.is_empty() => return Ok(all),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(CliError::of_file(data)(error)),
            all => before = all.ok(),
        }
    }
    Err(CliError::Unwell("there is no backup: topics or settings change without a pause".to_owned()))
}

fn restore(backup: &Path, data: Option<&Path>) -> Result<Copier, CliError> {
    let path = backup.join(MANIFEST);
    let text = fs::read_to_string(&path)
        .map_err(|error| CliError::Unwell(format!("{}: {error}; that is no whole backup", path.display())))?;
    let damaged = |path: &Path| CliError::Unwell(format!("{} is not as it was written", path.display()));
    let entries = read_manifest(&text).ok_or_else(|| damaged(&path))?;
    data.map_or(Ok(()), begin_folder)?;
    let mut copier = Copier::new(data.map(Path::to_path_buf));
    for entry in &entries {
        if Some(entry) == entries.last() {
            copier.make_durable(0)?;
        }
        let path = backup.join(FILES).join(&entry.name);
        copier.copy_from(&path, entry.name.clone())?;
        if copier.entries.last() != Some(entry) {
            return Err(damaged(&path));
        }
    }
    copier.make_durable(entries.len() - 1).map(|()| copier)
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

/// A new one belongs to the owner of the one above it, as far as this user may say so.
fn begin_folder(folder: &Path) -> Result<(), CliError> {
    if !names(folder)?.iter().all(|name| name == Path::new("lost+found")) {
        return Err(CliError::Usage(format!(
            "{} is not empty: name a new folder, or move that away",
            folder.display()
        )));
    }
    if folder.is_dir() {
        return Ok(());
    }
    DirBuilder::new().recursive(true).mode(0o700).create(folder).map_err(CliError::of_file(folder))?;
    let above = folder.join("..");
    let _ = above.metadata().and_then(|above| lchown(folder, Some(above.uid()), Some(above.gid())));
    sync(&above)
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

impl Source {
    /// Past the page cache, where that can be: it is the broker's, whose writes go past it too.
    fn open(path: &Path) -> io::Result<Self> {
        let file =
            File::options().read(true).custom_flags(O_DIRECT).open(path).or_else(|_| File::open(path))?;
        Ok(Self { bytes: file.metadata()?.len(), file })
    }
}

impl Copier {
    fn new(into: Option<PathBuf>) -> Self {
        Self { into, buffer: vec![0; PIECE_BYTES + BLOCK], entries: Vec::new(), bytes: 0 }
    }

    fn copy_from(&mut self, path: &Path, name: PathBuf) -> Result<(), CliError> {
        self.copy(&Source::open(path).map_err(CliError::of_file(path))?, name)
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

    /// The files from this entry on, with their names; and gives them to whose the folder is.
    fn make_durable(&self, from: usize) -> Result<(), CliError> {
        let Some(into) = &self.into else { return Ok(()) };
        let (owner, all) =
            (into.metadata()?, self.entries[from..].iter().flat_map(|each| each.name.ancestors()));
        progress::say("waiting for the disk".to_owned());
        all.collect::<BTreeSet<_>>().into_iter().rev().map(|name| into.join(name)).try_for_each(|path| {
            // Only root may, and only root needs to.
            let _ = lchown(&path, Some(owner.uid()), Some(owner.gid()));
            sync(&path)
        })
    }
}
