//! Limits the CPU time, disk bandwidth and memory that a compaction pass takes from clients.

use std::cell::Cell;
use std::time::Duration;

use reactor::Instant;
use reactor::resource::FairPermit;
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::{BatchHeader, CRC_COVERS_FROM, IncrementalCrc};

use crate::error::StorageError;
use crate::limits::{
    BLOCK, CHECKSUM_STEP_BYTES, COMPACTION_BUSY_IO_DIVISOR, COMPACTION_IO_BLOCKS, HOUSEKEEPING_INTERVAL,
    LARGE_DECOMPRESSION_BYTES,
};
use crate::log_state::Health;
use crate::shard_state::handle::Log;
use crate::types::Generation;
use crate::writeback::scheduling::sleep_unless_closed;

/// Paces the reads and writes of one pass, which has at most one of them in flight, and detects when the pass
/// must stop.
pub(super) struct Throttle {
    pub(super) log: Log,
    /// The generation of the active segment when the pass was planned. A truncation changes it.
    planned_generation: Generation,
    /// Whether the pass compacts by key, and not by offset.
    is_by_key: bool,
    /// The time at which the rate limit allows the next I/O.
    next_io_at: Cell<Instant>,
}

impl Throttle {
    pub(super) fn new(log: &Log) -> Self {
        let planned_generation = log.cell.core.borrow().active().id.generation;
        let is_by_key = log.config().compaction.is_some();
        Self { log: log.clone(), planned_generation, is_by_key, next_io_at: Cell::new(reactor::now()) }
    }

    /// Checks that the pass should continue and that its key map is still valid.
    ///
    /// # Errors
    /// [`StorageError::Gone`] if not. For example, a truncation may have removed the record that superseded
    /// an older one.
    pub(super) fn check_valid(&self) -> Result<(), StorageError> {
        let (inner, core) = (&self.log.store, self.log.cell.core.borrow());
        let is_wanted =
            if self.is_by_key { core.config.compaction.is_some() } else { core.needed().is_some() };
        let is_enabled = is_wanted && inner.cleaner.config.get().is_some();
        let is_serving =
            core.health == Health::Serving && !inner.is_closed() && inner.commit.poisoned().is_none();
        if is_enabled
            && inner.cleaner.has_config_lease()
            && is_serving
            && !self.log.cell.moves.is_prepared.get()
            && core.active().id.generation == self.planned_generation
        {
            inner.check_not_closing()
        } else {
            Err(StorageError::Gone)
        }
    }

    /// Returns the size of the next read or write.
    pub(super) fn io_bytes(&self) -> usize {
        let divisor = if self.are_commits_frequent() { COMPACTION_BUSY_IO_DIVISOR } else { 1 };
        COMPACTION_IO_BLOCKS.count().div_ceil(divisor) * BLOCK as usize
    }

    fn are_commits_frequent(&self) -> bool {
        self.log.store.options.commit_activity.is_frequent(reactor::now())
    }

    /// Sleeps after an I/O of `bytes` to enforce the rate limit. While commits are frequent, it sleeps at
    /// least as long as the I/O took.
    pub(super) async fn pause_after_io(&self, bytes: usize, started: Instant) -> Result<(), StorageError> {
        let now = reactor::now();
        let rate = self.log.store.cleaner.config.get().and_then(|config| config.bytes_per_second);
        let cost =
            rate.map_or(Duration::ZERO, |rate| Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64));
        let next_io_at = (self.next_io_at.get() + cost).max(now);
        self.next_io_at.set(next_io_at);
        let until =
            if self.are_commits_frequent() { next_io_at.max(now + now.since(started)) } else { next_io_at };
        let is_rate_unchanged =
            || self.log.store.cleaner.config.get().and_then(|config| config.bytes_per_second) == rate;
        while reactor::now() < until && self.check_valid().is_ok() {
            if !is_rate_unchanged() {
                self.next_io_at.set(reactor::now());
                break;
            }
            sleep_unless_closed(&self.log.store, until.since(reactor::now()).min(HOUSEKEEPING_INTERVAL))
                .await;
        }
        self.check_valid()
    }
}

/// Paces the decompression of one batch. A zstd batch may fill a 128 MiB window, so a shard decompresses only
/// one large batch at a time.
pub(super) struct Decompression<'a> {
    log: &'a Log,
    is_zstd: bool,
    permit: Option<FairPermit>,
}

impl<'a> Decompression<'a> {
    pub(super) fn new(log: &'a Log, header: &BatchHeader) -> Self {
        Self { log, is_zstd: header.codec() == Ok(Codec::Zstd), permit: None }
    }

    /// Yields between two steps, after `bytes` were decompressed in total. Acquires the decompression permit
    /// once the batch turns out to be large.
    pub(super) async fn step(&mut self, bytes: usize) {
        if self.is_zstd && self.permit.is_none() && bytes >= LARGE_DECOMPRESSION_BYTES {
            self.permit = Some(self.log.store.large_decompression.acquire(self.log.reader).await);
        }
        reactor::yield_if_needed().await;
    }
}

/// Computes the CRC of a batch, yielding between steps.
pub(super) async fn batch_crc(batch: &[u8]) -> IncrementalCrc {
    let mut crc = IncrementalCrc::default();
    for step in batch[CRC_COVERS_FROM..].chunks(CHECKSUM_STEP_BYTES) {
        crc.update(step);
        reactor::yield_if_needed().await;
    }
    crc
}
