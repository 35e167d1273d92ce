//! The files to which temporary queues overflow: `overflow/<shard>-<random ID>` on the disk of their shard.
//!
//! Each queue appends its blocks to small files of its own, and a file is removed with its last block. Nothing is synced
//! or recovered, because the queues end with the process. The positions and checksums of blocks are therefore kept only
//! in memory. A file is open only during a read or a write, so any number of queues can overflow.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::rc::{Rc, Weak};

use broker_config::ids::ShardId;
use broker_server::context::Context;
use bytes::{Bytes, BytesMut};
use reactor::{File, OpenOptions, fs};
use tracing::warn;
use wire::kafka::Str;

use crate::limits::OVERFLOW_FILE_BYTES;

const DIRECTORY: &str = "overflow";

/// The overflow files of one shard.
pub(super) struct ShardFiles {
    /// The data directory that the shard uses.
    pub(super) data_dir: PathBuf,
    shard: ShardId,
    /// The size of the files in use, for each virtual host that has any.
    pub(super) bytes_by_vhost: RefCell<BTreeMap<Str, u64>>,
    /// The files that wait for their removal.
    unused: RefCell<Vec<PathBuf>>,
}

/// The overflow files of one queue.
pub(super) struct QueueFiles {
    shard: Rc<ShardFiles>,
    vhost: Str,
    bytes: Cell<u64>,
    /// The file that was written last.
    active: Cell<Weak<OverflowFile>>,
}

/// The location and the checksum of a block. It keeps its file in use.
#[derive(Clone)]
pub(super) struct Extent {
    file: Rc<OverflowFile>,
    position: u64,
    pub(super) len: u32,
    crc: u32,
}

struct OverflowFile {
    queue: Rc<QueueFiles>,
    path: PathBuf,
    len: Cell<u64>,
}

impl ShardFiles {
    /// Marks the files that earlier processes have left behind as unused. This blocks briefly, and is for startup.
    pub(super) fn new(context: &Context) -> Self {
        let (config, shard) = (&context.config, context.shard.index);
        let data_dir = config.data_dirs().swap_remove(config.disk_of(shard));
        let dir = data_dir.join(DIRECTORY);
        // Other shards may be writing already. The first one on a disk takes over from shards that no longer use it.
        let is_mine = |writer: ShardId| {
            let is_current =
                writer.0 < context.mesh.shards() && config.disk_of(writer) == config.disk_of(shard);
            if is_current { writer == shard } else { shard.0 < config.disk_count() }
        };
        let entries =
            if context.is_disk_offline() { Vec::new() } else { fs::read_dir(&dir).unwrap_or_default() };
        let leftovers = entries.iter().filter_map(|entry| {
            let writer = ShardId(entry.name.to_str()?.split_once('-')?.0.parse().ok()?);
            is_mine(writer).then(|| dir.join(&entry.name))
        });
        Self {
            data_dir,
            shard,
            bytes_by_vhost: RefCell::default(),
            unused: RefCell::new(leftovers.collect()),
        }
    }

    /// Returns the size of the files in use.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes_by_vhost.borrow().values().sum()
    }

    /// Returns whether no file is in use or waits for its removal.
    pub(super) fn is_empty(&self) -> bool {
        self.bytes_by_vhost.borrow().is_empty() && self.unused.borrow().is_empty()
    }

    /// Removes the unused files. A file that cannot be removed stays until the next start.
    pub(super) async fn remove_unused(&self, context: &Context) {
        for path in self.unused.take() {
            if let Err(error) = fs::remove_file(&path).await
                && error.kind() != io::ErrorKind::NotFound
                && context.shard.log_limiter.allows()
            {
                warn!(path = %path.display(), %error, "failed to remove an overflow file");
            }
        }
    }
}

impl QueueFiles {
    pub(super) fn new(shard: &Rc<ShardFiles>, vhost: &Str) -> Rc<Self> {
        Rc::new(Self {
            shard: Rc::clone(shard),
            vhost: vhost.clone(),
            bytes: Cell::new(0),
            active: Cell::default(),
        })
    }

    /// Returns the size of the files in use.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.get()
    }

    /// Appends a block. After an error or a cancellation, the next block starts a new file.
    pub(super) async fn write(self: &Rc<Self>, block: Bytes) -> io::Result<Extent> {
        let file = match self.active.take().upgrade() {
            Some(file) if file.len.get() < OVERFLOW_FILE_BYTES => file,
            _ => {
                let dir = self.shard.data_dir.join(DIRECTORY);
                fs::create_dir_all(&dir).await?;
                let path = dir.join(format!("{}-{:016x}", self.shard.shard.0, reactor::random_u64()));
                Rc::new(OverflowFile { queue: Rc::clone(self), path, len: Cell::new(0) })
            }
        };
        let (position, len, crc) = (file.len.get(), block.len() as u32, wire::checksum::crc32c(&block));
        file.resize(position + u64::from(len));
        let options = OpenOptions::new().write(true).create_new(position == 0);
        File::open(&file.path, &options).await?.write_at(block, position).await?;
        self.active.set(Rc::downgrade(&file));
        Ok(Extent { file, position, len, crc })
    }
}

impl Extent {
    /// Reads the block. Fails with [`io::ErrorKind::InvalidData`] if it differs from what was written.
    pub(super) async fn read(&self) -> io::Result<Bytes> {
        let (file, len) =
            (File::open(&self.file.path, &OpenOptions::new().read(true)).await?, self.len as usize);
        let (read, block) = file.read_at(BytesMut::with_capacity(len), len, self.position).await;
        if read? != len || wire::checksum::crc32c(&block) != self.crc {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "checksum mismatch"));
        }
        Ok(block.freeze())
    }
}

impl OverflowFile {
    /// Records a new length, also in the totals of the queue and its virtual host.
    fn resize(&self, len: u64) {
        let (queue, old_len) = (&self.queue, self.len.replace(len));
        queue.bytes.update(|bytes| bytes - old_len + len);
        let mut by_vhost = queue.shard.bytes_by_vhost.borrow_mut();
        if let bytes @ 1.. = by_vhost.remove(&queue.vhost).unwrap_or(0) - old_len + len {
            by_vhost.insert(queue.vhost.clone(), bytes);
        }
    }
}

impl Drop for OverflowFile {
    fn drop(&mut self) {
        self.resize(0);
        self.queue.shard.unused.borrow_mut().push(std::mem::take(&mut self.path));
    }
}
