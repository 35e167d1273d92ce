//! Downloads tiered records into a shard's cache.
//!
//! A read never calls the bucket itself. If its offset is not cached, it starts a *load* and returns nothing. The
//! load wakes the partition's parked fetches when it ends, so the other partitions of a fetch do not wait for it.
//!
//! Running downloads count towards the size of the cache. A block is protected from eviction until it is first
//! read, for a limited time. With more readers than memory, loads therefore wait instead of evicting each other.

mod index;
mod lru;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::{Rc, Weak};

use broker_bucket::limits::{BLOCK_BYTES_MAX, BLOCKS_PER_GET};
use broker_bucket::{Aborted, Block, Bucket, BucketError, Footer};
use broker_metrics::Metrics;
use bytes::Bytes;
use reactor::Priority;
use reactor::injected_bugs::{InjectedBug, is_injected};
use reactor::sync::{Notify, Semaphore};
use storage::Log;
use wire::kafka::ErrorCode;

use self::index::RemoteIndex;
use self::lru::Lru;
use crate::shard::Shard;
use crate::{PartitionId, limits};

/// A partition and the base sequence of its pointer, which together determine the record at each offset.
type History = (PartitionId, u64);

/// The tiered records of a partition, as of one pointer.
#[derive(Clone)]
pub(crate) struct RemoteLog {
    pub(crate) reader: Rc<RemoteReader>,
    pub(crate) history: History,
    /// The key of the manifest.
    pub(crate) manifest: String,
    /// The offset after the last uploaded record.
    pub(crate) end: i64,
    pub(crate) local: Log,
}

/// A verified block of an object.
pub(crate) struct CachedBlock {
    pub(crate) offsets: Range<i64>,
    /// The batches, which are missing only if the offsets have no records.
    pub(crate) batches: Bytes,
    /// See [`Block::is_flagged`].
    pub(crate) is_flagged: bool,
    /// The aborted transactions that overlap the offsets, ordered by their first offsets.
    pub(crate) aborted: Box<[Aborted]>,
}

#[derive(Clone, Copy)]
enum Load {
    /// The load is looking for its blocks, or is waiting for memory.
    Starting,
    /// The load is downloading the records up to this offset.
    Downloading(i64),
    /// The load has just failed, and reads of its offset fail without calling the bucket.
    Failed,
}

/// A shard's cache of tiered records, and the loads that fill it.
pub(crate) struct RemoteReader {
    pub(crate) bucket: Bucket,
    pub(crate) index: RemoteIndex,
    shard: Weak<Shard>,
    bytes_max: usize,
    /// The blocks by their end offsets.
    blocks: RefCell<Lru<(History, i64), Rc<CachedBlock>>>,
    /// The loads by the offsets that they were started for.
    loads: RefCell<BTreeMap<(History, i64), Load>>,
    downloading_bytes: Cell<usize>,
    running: Semaphore,
    /// Makes loads wait for memory in order.
    admission: Semaphore,
    load_ended: Notify,
    block_used: Notify,
}

impl RemoteReader {
    pub(crate) fn new(shard: Weak<Shard>, bucket: Bucket, cache_bytes: usize) -> Self {
        let index_bytes = cache_bytes / limits::REMOTE_INDEX_DIVISOR;
        Self {
            index: RemoteIndex::new(bucket.clone(), index_bytes),
            bucket,
            shard,
            bytes_max: cache_bytes - index_bytes,
            blocks: RefCell::default(),
            loads: RefCell::default(),
            downloading_bytes: Cell::new(0),
            running: Semaphore::new(limits::REMOTE_LOADS_RUNNING_MAX),
            admission: Semaphore::new(1),
            load_ended: Notify::new(),
            block_used: Notify::new(),
        }
    }

    pub(crate) fn measure(&self, update: impl FnOnce(&Metrics)) {
        if let Some(shard) = self.shard.upgrade() {
            update(&shard.metrics);
        }
    }

    /// Returns how many blocks may be read ahead now. Half of the cache remains for loads that readers wait for.
    fn spare_blocks(&self) -> usize {
        let unread = self.blocks.borrow().protected_bytes(reactor::now()) + self.downloading_bytes.get();
        ((self.bytes_max / 2).saturating_sub(unread) / BLOCK_BYTES_MAX).min(BLOCKS_PER_GET)
    }

    /// Waits until the cache has room for a download. One that exceeds the cache runs alone.
    async fn reserve(&self, bytes: usize) {
        let _turn = self.admission.acquire(1).await;
        loop {
            let room = self.bytes_max.saturating_sub(bytes).checked_sub(self.downloading_bytes.get());
            if room.is_some_and(|room| self.blocks.borrow_mut().shrink_to(room, reactor::now())) {
                return self.downloading_bytes.update(|downloading| downloading + bytes);
            }
            let _ = reactor::timeout(limits::REMOTE_MEMORY_POLL_INTERVAL, self.block_used.notified()).await;
        }
    }
}

impl RemoteLog {
    /// Returns the block that covers `offset` if it is cached. This does not count as a use.
    pub(crate) fn cached(&self, offset: i64) -> Option<Rc<CachedBlock>> {
        let blocks = self.reader.blocks.borrow();
        let ((history, _), block) = blocks.after(&(self.history, offset))?;
        (*history == self.history && block.offsets.contains(&offset)).then(|| Rc::clone(block))
    }

    /// Returns the block that covers `offset`, or starts to load it and returns `None`.
    pub(crate) fn try_block(&self, offset: i64) -> Result<Option<Rc<CachedBlock>>, ErrorCode> {
        if let Some(block) = self.cached(offset) {
            self.reader.blocks.borrow_mut().touch(&(self.history, block.offsets.end), reactor::now());
            self.reader.block_used.notify_all();
            return Ok(Some(block));
        }
        match self.load_of(offset) {
            Some(Load::Failed) if is_injected(InjectedBug::RemoteErrorIsOutOfRange) => {
                return Err(ErrorCode::OffsetOutOfRange);
            }
            Some(Load::Failed) => return Err(ErrorCode::KafkaStorageError),
            Some(_) => {}
            None => self.start_load(offset, false),
        }
        Ok(None)
    }

    /// Waits for the block that covers `offset`. After a timeout the load continues, so a retry makes progress.
    pub(crate) async fn block(&self, offset: i64) -> Result<Rc<CachedBlock>, ErrorCode> {
        let loaded = async {
            loop {
                if let Some(block) = self.try_block(offset)? {
                    return Ok(block);
                }
                self.reader.load_ended.notified().await;
            }
        };
        reactor::timeout(limits::REMOTE_WAIT_MAX, loaded).await.unwrap_or(Err(ErrorCode::KafkaStorageError))
    }

    /// Starts one more load for a sequential reader that will continue at `offset`, unless enough lies ahead of it.
    pub(crate) fn read_ahead(&self, mut offset: i64) {
        let mut blocks = 0;
        while blocks < limits::REMOTE_READ_AHEAD_BLOCKS && offset < self.end.min(self.local.start_offset().0)
        {
            (offset, blocks) = match (self.cached(offset), self.load_of(offset)) {
                (Some(block), _) => (block.offsets.end, blocks + 1),
                (None, Some(Load::Downloading(end))) => (end, blocks + BLOCKS_PER_GET),
                // While the reader has blocks left, waiting for room for a whole request saves requests.
                (None, None) if self.reader.spare_blocks() >= blocks.clamp(1, BLOCKS_PER_GET) => {
                    return self.start_load(offset, true);
                }
                (None, _) => return,
            };
        }
    }

    /// Counts and logs a failed call, and returns the error code for clients, which is always retriable.
    pub(crate) fn report(&self, offset: i64, cause: &BucketError) -> ErrorCode {
        if let Some(shard) = self.reader.shard.upgrade() {
            let is_damaged = matches!(cause, BucketError::NotFound(_) | BucketError::Corrupt { .. });
            shard.metrics.remote_read_errors.add(1);
            shard.metrics.remote_corrupt_reads.add(is_damaged.into());
            if shard.log_limiter.allows() {
                tracing::error!(partition = %self.local.name(), offset, %cause, "failed to read tiered records");
            }
        }
        ErrorCode::KafkaStorageError
    }

    fn load_of(&self, offset: i64) -> Option<Load> {
        let loads = self.reader.loads.borrow();
        let ((_, start), load) =
            loads.range((self.history, i64::MIN)..=(self.history, offset)).next_back()?;
        (*start == offset || matches!(load, Load::Downloading(end) if offset < *end)).then_some(*load)
    }

    fn set_load(&self, offset: i64, load: Load) {
        self.reader.loads.borrow_mut().insert((self.history, offset), load);
    }

    fn start_load(&self, offset: i64, is_read_ahead: bool) {
        if self.reader.loads.borrow().len() < limits::REMOTE_LOADS_MAX {
            self.set_load(offset, Load::Starting);
            reactor::spawn(Priority::Latency, "remote-read", self.clone().load(offset, is_read_ahead))
                .detach();
        }
    }

    async fn load(self, offset: i64, is_read_ahead: bool) {
        let result = self.download(offset, is_read_ahead).await;
        let cached_bytes = self.reader.blocks.borrow().bytes() as u64;
        self.reader.measure(|all| all.remote_cache_bytes.change(all.remote_cache_bytes.get(), cached_bytes));
        self.reader.load_ended.notify_all();
        self.local.wake_watchers();
        if let Err(cause) = result {
            self.report(offset, &cause);
            self.set_load(offset, Load::Failed);
            reactor::sleep(limits::REMOTE_RETRY_DELAY).await;
        }
        self.reader.loads.borrow_mut().remove(&(self.history, offset));
    }

    /// Downloads the block that covers `offset`. Only a read-ahead includes further blocks, so a corrupt block does
    /// not make its predecessors unreadable.
    async fn download(&self, offset: i64, is_read_ahead: bool) -> Result<(), BucketError> {
        let reader = &self.reader;
        let _running = reader.running.acquire(1).await;
        let entry = reader.index.locate(&self.manifest, offset).await?;
        let footer = reader.index.footer(&entry).await?;
        if self.cached(offset).is_some() {
            return Ok(());
        }
        let (before, rest) =
            footer.blocks.split_at(footer.blocks.partition_point(|block| block.end <= offset));
        let mut start = before.last().map_or(entry.start, |block| block.end);
        let Some(first) = rest.first() else {
            let gap = Block { end: entry.end, is_flagged: true, ..Block::default() };
            self.insert(start, &gap, Bytes::new(), &footer);
            return Ok(());
        };
        let bytes_max = if is_read_ahead { reader.spare_blocks() * BLOCK_BYTES_MAX } else { 0 };
        let bytes_through = |last: &Block| (last.position - first.position) as usize + last.bytes as usize;
        let is_wanted =
            |block: &&Block| bytes_through(block) <= bytes_max && self.cached(block.end - 1).is_none();
        let last = rest[1..].iter().take_while(is_wanted).count();
        let bytes = bytes_through(&rest[last]);
        reader.reserve(bytes).await;
        self.set_load(offset, Load::Downloading(rest[last].end));
        let data = reader.bucket.read_blocks(&entry.key, &rest[..=last]).await;
        reader.downloading_bytes.update(|downloading| downloading - bytes);
        for (block, batches) in rest.iter().zip(data?) {
            self.insert(std::mem::replace(&mut start, block.end), block, batches, &footer);
        }
        reader.measure(|metrics| {
            metrics.remote_downloads.add(1);
            metrics.remote_downloaded_bytes.add(bytes as u64);
        });
        Ok(())
    }

    fn insert(&self, start: i64, block: &Block, batches: Bytes, footer: &Footer) {
        let overlaps = |aborted: &Aborted| aborted.first_offset < block.end && aborted.marker_offset >= start;
        let aborted: Box<[_]> = footer.aborted.iter().copied().filter(overlaps).collect();
        let bytes = batches.len() + size_of_val(&*aborted) + 2 * limits::REMOTE_ENTRY_BYTES;
        let cached =
            CachedBlock { offsets: start..block.end, batches, is_flagged: block.is_flagged, aborted };
        let (mut blocks, now) = (self.reader.blocks.borrow_mut(), reactor::now());
        blocks.insert(
            (self.history, block.end),
            Rc::new(cached),
            bytes,
            now + limits::REMOTE_UNREAD_PROTECTION,
        );
        blocks.shrink_to(self.reader.bytes_max, now);
    }
}
