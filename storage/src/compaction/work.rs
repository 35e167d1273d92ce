//! How a pass keeps out of the way of clients: on the core, on the device, in memory.

use std::cell::Cell;
use std::time::Duration;

use reactor::Instant;
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::{BatchHeader, CRC_COVERS_FROM, CrcSteps};

use crate::error::StorageError;
use crate::fair_turns::FairTurn;
use crate::limits::{
    BLOCK, CHECKSUM_BYTES, COMPACTION_IO_BESIDE_COMMITS_ONE_IN, COMPACTION_IO_BLOCKS, HOUSEKEEPING_INTERVAL,
    TIME_SEARCH_WIDE_FROM_BYTES,
};
use crate::log_state::Health;
use crate::shard_state::handle::Log;
use crate::types::Generation;
use crate::writeback::turns::pause;

/// What all reads and writes of a pass share. One of them is on its way at a time.
pub(super) struct Work {
    pub(super) log: Log,
    /// Of the active segment when the pass was planned.
    cuts: Generation,
    /// Until when what was read and written so far may take.
    paid_until: Cell<Instant>,
}

impl Work {
    pub(super) fn new(log: &Log) -> Self {
        let cuts = log.cell.core.borrow().active().id.generation;
        Self { log: log.clone(), cuts, paid_until: Cell::new(reactor::now()) }
    }

    /// Whether the pass is still wanted, and what it knows still true.
    ///
    /// # Errors
    /// [`StorageError::Gone`] if not. A cut may have taken a record for which an older one was to go.
    pub(super) fn go_on(&self) -> Result<(), StorageError> {
        let (inner, core) = (&self.log.store, self.log.cell.core.borrow());
        let is_wanted = core.config.compaction.is_some() && inner.cleaner.config.get().is_some();
        let serves =
            core.health == Health::Serving && !inner.is_closed() && inner.commit.poisoned().is_none();
        if is_wanted && inner.cleaner.trusts_settings() && serves && core.active().id.generation == self.cuts
        {
            inner.go_on()
        } else {
            Err(StorageError::Gone)
        }
    }

    /// Bytes of the next read or write.
    pub(super) fn io_bytes(&self) -> usize {
        let one_in = if self.is_beside_commits() { COMPACTION_IO_BESIDE_COMMITS_ONE_IN } else { 1 };
        COMPACTION_IO_BLOCKS.count().div_ceil(one_in) * BLOCK as usize
    }

    fn is_beside_commits(&self) -> bool {
        self.log.store.options.commit_marks.are_frequent(reactor::now())
    }

    /// After so many bytes were read or written. Commits have the device for as long as that took, at least.
    pub(super) async fn rest(&self, bytes: usize, began: Instant) -> Result<(), StorageError> {
        let now = reactor::now();
        let rate = self.log.store.cleaner.config.get().and_then(|config| config.bytes_per_second);
        let at_rate =
            rate.map_or(Duration::ZERO, |rate| Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64));
        let paid_until = (self.paid_until.get() + at_rate).max(now);
        self.paid_until.set(paid_until);
        let until =
            if self.is_beside_commits() { paid_until.max(now + now.since(began)) } else { paid_until };
        let has_rate =
            || self.log.store.cleaner.config.get().and_then(|config| config.bytes_per_second) == rate;
        while reactor::now() < until && self.go_on().is_ok() {
            if !has_rate() {
                self.paid_until.set(reactor::now());
                break;
            }
            pause(&self.log.store, until.since(reactor::now()).min(HOUSEKEEPING_INTERVAL)).await;
        }
        self.go_on()
    }
}

/// Going through one batch. Of zstd that may fill a window of 128 MiB, and a shard has one such at a time.
pub(super) struct Unpacking<'a> {
    log: &'a Log,
    may_be_wide: bool,
    turn: Option<FairTurn>,
}

impl<'a> Unpacking<'a> {
    pub(super) fn new(log: &'a Log, header: &BatchHeader) -> Self {
        Self { log, may_be_wide: header.codec() == Ok(Codec::Zstd), turn: None }
    }

    /// Between two steps, when so many bytes were unpacked.
    pub(super) async fn step(&mut self, bytes: usize) {
        if self.may_be_wide && self.turn.is_none() && bytes >= TIME_SEARCH_WIDE_FROM_BYTES {
            self.turn = Some(self.log.store.long_unpacking.take(self.log.reader).await);
        }
        reactor::give_way().await;
    }
}

/// The checksum of a batch, in steps.
pub(super) async fn crc_of(batch: &[u8]) -> CrcSteps {
    let mut crc = CrcSteps::default();
    for step in batch[CRC_COVERS_FROM..].chunks(CHECKSUM_BYTES) {
        crc.take(step);
        reactor::give_way().await;
    }
    crc
}
