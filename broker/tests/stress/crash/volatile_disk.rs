//! A disk that can lose power: a real file system on a block device with a volatile write cache.
//!
//! A FUSE file system in this process keeps disk images in memory. A loop device exposes one image as a block
//! device, and ext4 or XFS is mounted on it. When the file system flushes the device, the loop device syncs its
//! image, which makes all earlier writes durable. Of the later writes, a power failure keeps a random subset
//! in full and random sectors of others. Dirty pages have not reached the device, and are all lost. This exposes
//! missing and late syncs.
//!
//! Needs root, `/dev/fuse`, loop devices and the `mkfs` program of the file system that `FILE_SYSTEM` selects.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use fastrand::Rng;
use fuser::{
    BackgroundSession, Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation,
    INodeNo, LockOwner, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyWrite,
    Request, WriteFlags,
};
use testkit::mounts::{FileSystem, mount, unmount};

const BLOCK_BYTES: usize = 4096;
/// The unit that the disk writes atomically.
const SECTOR_BYTES: usize = 512;

/// The contents of a disk, by block. `None` is a block of zeros.
type Blocks = Vec<Option<Arc<[u8; BLOCK_BYTES]>>>;

/// An in-memory disk image.
struct Image {
    /// The contents that reads return.
    current: Blocks,
    /// The contents that are guaranteed to survive a power failure.
    durable: Blocks,
    /// Writes since the last flush, in order, as `(position, bytes)`.
    cached: Vec<(u64, Vec<u8>)>,
    /// Writes that contain a sector filled with this byte fail.
    failing_byte: Option<u8>,
}

impl Image {
    fn new(blocks: Blocks) -> Self {
        Self { current: blocks.clone(), durable: blocks, cached: Vec::new(), failing_byte: None }
    }

    fn rejects(&self, bytes: &[u8]) -> bool {
        self.failing_byte
            .is_some_and(|byte| bytes.chunks(SECTOR_BYTES).any(|sector| sector == [byte; SECTOR_BYTES]))
    }

    fn read(&self, position: u64, length: usize) -> Vec<u8> {
        let end = (position as usize + length).min(self.current.len() * BLOCK_BYTES);
        let mut at = position as usize;
        let mut bytes = Vec::with_capacity(length);
        while at < end {
            let (block, from) = (at / BLOCK_BYTES, at % BLOCK_BYTES);
            let to = BLOCK_BYTES.min(from + end - at);
            match &self.current[block] {
                Some(content) => bytes.extend(&content[from..to]),
                None => bytes.resize(bytes.len() + to - from, 0),
            }
            at += to - from;
        }
        bytes
    }

    fn write(&mut self, position: u64, bytes: &[u8]) {
        write_blocks(&mut self.current, position, bytes);
        self.cached.push((position, bytes.to_vec()));
    }

    fn flush(&mut self) {
        for (position, bytes) in self.cached.drain(..) {
            let first = position as usize / BLOCK_BYTES;
            let end = (position as usize + bytes.len()).div_ceil(BLOCK_BYTES);
            self.durable[first..end].clone_from_slice(&self.current[first..end]);
        }
    }

    /// Returns an image that a power failure at this moment could leave behind.
    fn after_power_loss(&self, random: &mut Rng) -> Self {
        let mut blocks = self.durable.clone();
        // The disk had persisted none, half, most or all of its cache.
        let kept_eighths = [0, 4, 7, 8][random.usize(..4)];
        for (position, bytes) in &self.cached {
            if random.u64(..8) < kept_eighths {
                write_blocks(&mut blocks, *position, bytes);
            } else if random.u64(..4) == 0 {
                for (index, sector) in bytes.chunks(SECTOR_BYTES).enumerate() {
                    if random.u64(..2) == 0 {
                        write_blocks(&mut blocks, position + (index * SECTOR_BYTES) as u64, sector);
                    }
                }
            }
        }
        Self::new(blocks)
    }
}

fn write_blocks(blocks: &mut Blocks, position: u64, bytes: &[u8]) {
    let mut at = position as usize;
    let mut remaining = bytes;
    while !remaining.is_empty() {
        let (block, from) = (at / BLOCK_BYTES, at % BLOCK_BYTES);
        let (chunk, rest) = remaining.split_at(remaining.len().min(BLOCK_BYTES - from));
        let content = blocks[block].get_or_insert_with(|| Arc::new([0; BLOCK_BYTES]));
        Arc::make_mut(content)[from..from + chunk.len()].copy_from_slice(chunk);
        at += chunk.len();
        remaining = rest;
    }
}

/// Disk images by number. The number is also the image's file name.
type Images = Arc<Mutex<BTreeMap<u64, Image>>>;

/// The FUSE file system: a single directory of disk images.
struct ImageFs {
    images: Images,
}

/// Inode of image 0. Inode 1 is the root directory.
const FIRST_INODE: u64 = 2;
const ATTR_TTL: Duration = Duration::from_secs(3600);

impl ImageFs {
    fn attributes(&self, inode: INodeNo) -> Option<FileAttr> {
        let is_dir = inode == INodeNo::ROOT;
        let images = self.images.lock().unwrap();
        let blocks = if is_dir { 0 } else { images.get(&image_number(inode)?)?.current.len() };
        Some(FileAttr {
            ino: inode,
            size: (blocks * BLOCK_BYTES) as u64,
            blocks: (blocks * BLOCK_BYTES / 512) as u64,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: if is_dir { FileType::Directory } else { FileType::RegularFile },
            perm: 0o700,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: BLOCK_BYTES as u32,
            flags: 0,
        })
    }

    fn with_image<T>(&self, inode: INodeNo, f: impl FnOnce(&mut Image) -> T) -> Option<T> {
        self.images.lock().unwrap().get_mut(&image_number(inode)?).map(f)
    }
}

fn image_number(inode: INodeNo) -> Option<u64> {
    u64::from(inode).checked_sub(FIRST_INODE)
}

impl Filesystem for ImageFs {
    fn lookup(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let number = name.to_str().and_then(|name| name.parse::<u64>().ok());
        match number.and_then(|number| self.attributes(INodeNo(number + FIRST_INODE))) {
            Some(attributes) => reply.entry(&ATTR_TTL, &attributes, Generation(0)),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.attributes(inode) {
            Some(attributes) => reply.attr(&ATTR_TTL, &attributes),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE);
    }

    fn read(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.with_image(inode, |image| image.read(offset, size as usize)) {
            Some(bytes) => reply.data(&bytes),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn write(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.with_image(inode, |image| (!image.rejects(data)).then(|| image.write(offset, data))) {
            Some(Some(())) => reply.written(data.len() as u32),
            Some(None) => reply.error(Errno::EIO),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&self, _: &Request, inode: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        match self.with_image(inode, Image::flush) {
            Some(()) => reply.ok(),
            None => reply.error(Errno::ENOENT),
        }
    }
}

/// A mounted file system that can lose power. Call [`Self::cut_power`] and then [`Self::remount`] to get
/// the state that survived.
pub struct VolatileDisk {
    dir: tempfile::TempDir,
    images: Images,
    mounted: u64,
    /// Unmounts the FUSE file system when dropped.
    _server: BackgroundSession,
}

impl VolatileDisk {
    /// Creates and mounts an empty file system of the given size.
    ///
    /// # Errors
    /// Returns a description of the missing prerequisite, such as FUSE or loop devices.
    pub fn new(bytes: usize) -> Result<Self, String> {
        let dir = tempfile::Builder::new().prefix("volatile-disk-").tempdir().unwrap();
        for name in ["images", "mounted"] {
            std::fs::create_dir(dir.path().join(name)).unwrap();
        }
        let images = Images::default();
        images.lock().unwrap().insert(0, Image::new(vec![None; bytes / BLOCK_BYTES]));
        let server = ImageFs { images: Arc::clone(&images) };
        let server = fuser::spawn_mount(server, dir.path().join("images"), &Config::default())
            .map_err(|error| format!("FUSE: {error}"))?;
        let disk = Self { dir, images, mounted: 0, _server: server };
        FileSystem::selected().make(&disk.image(0), &[])?;
        disk.mount()?;
        Ok(disk)
    }

    /// Returns the mount point.
    pub fn path(&self) -> PathBuf {
        self.dir.path().join("mounted")
    }

    fn image(&self, number: u64) -> PathBuf {
        self.dir.path().join("images").join(number.to_string())
    }

    fn mount(&self) -> Result<(), String> {
        mount(&self.image(self.mounted), &self.path())
    }

    /// Makes the device fail every write that contains a sector filled with `byte`, or none for `None`.
    ///
    /// Unlike a device that fails all writes, this spares the journal, so the file system stays writable.
    pub fn fail_writes_of(&self, byte: Option<u8>) {
        self.images.lock().unwrap().get_mut(&self.mounted).unwrap().failing_byte = byte;
    }

    /// Simulates a power failure now. Processes may keep using the disk until they are killed, but their
    /// later writes are lost.
    pub fn cut_power(&self, random: &mut Rng) {
        self.cut_power_after(random, || ());
    }

    /// Like [`Self::cut_power`], but the disk first hangs while `meanwhile` runs.
    pub fn cut_power_after(&self, random: &mut Rng, meanwhile: impl FnOnce()) {
        let mut images = self.images.lock().unwrap();
        meanwhile();
        let surviving = images[&self.mounted].after_power_loss(random);
        images.insert(self.mounted + 1, surviving);
    }

    /// Mounts the image that survived the power failure. The disk must no longer be in use.
    pub fn remount(&mut self) {
        unmount(&self.path()).unwrap_or_else(|error| panic!("{error}"));
        self.images.lock().unwrap().remove(&self.mounted);
        self.mounted += 1;
        self.mount().unwrap_or_else(|error| panic!("failed to mount after a power failure: {error}"));
    }
}

impl Drop for VolatileDisk {
    fn drop(&mut self) {
        if let Err(error) = unmount(&self.path()) {
            eprintln!("failed to unmount {}: {error}", self.path().display());
        }
    }
}

#[test]
fn power_cuts_lose_dirty_pages() {
    let Some(mut disk) = crate::new_disk() else { return };
    let path = disk.path().join("file");
    let mut file = File::create(&path).unwrap();
    file.write_all(&[1; BLOCK_BYTES]).and_then(|()| file.sync_all()).unwrap();
    File::open(disk.path()).unwrap().sync_all().unwrap();
    file.write_all(&[2; BLOCK_BYTES]).unwrap();
    drop(file);
    disk.cut_power(&mut Rng::with_seed(1));
    disk.remount();
    assert_eq!(std::fs::read(path).unwrap(), [1; BLOCK_BYTES]);
}

#[test]
fn power_loss_keeps_flushed_writes_and_may_drop_others() {
    let mut image = Image::new(vec![None; 4]);
    image.write(100, &[1; 5000]);
    image.flush();
    image.write(4096, &[2; 4096]);
    let mut random = Rng::with_seed(1);
    let outcomes: Vec<Vec<u8>> =
        (0..100).map(|_| image.after_power_loss(&mut random).read(4096, 4096)).collect();
    let flushed = [vec![1; 1004], vec![0; 3092]].concat();
    assert!(outcomes.contains(&flushed) && outcomes.contains(&vec![2; 4096]));
    assert!(
        outcomes.iter().any(|bytes| bytes[..SECTOR_BYTES] != bytes[7 * SECTOR_BYTES..]),
        "expected at least one torn write"
    );
    assert!((0..100).all(|_| image.after_power_loss(&mut random).read(0, 4096)[100..] == [1; 3996]));
    assert_eq!(image.read(4096, 4096), [2; 4096]);
}
