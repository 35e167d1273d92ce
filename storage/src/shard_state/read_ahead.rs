//! Readahead for direct I/O, so that the disk keeps working while a consumer processes its last response.
//!
//! Segment files are divided into *extents* of one read buffer. A sequential
//! [first read](crate::segments::first_read) schedules the extents that it and the next read will need. An
//! extent is loaded by a background task or by its reader, whichever reaches it first, so a reader never waits
//! in line behind the readahead of others. It is released when the reader has passed it, or after
//! [`READ_AHEAD_TTL`].
//!
//! Extents are not validated here, and errors are not reported: the reader then reads the file itself.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{LocalBoxFuture, Shared, WeakShared, join_all};
use reactor::sync::Semaphore;
use reactor::{File, Instant, Priority};

use crate::limits::{BLOCK, READ_AHEAD_EXTENT_BLOCKS, READ_AHEAD_EXTENTS_MAX, READ_AHEAD_TTL};
use crate::types::{LogId, SegmentId};

type Key = (LogId, SegmentId);
type Load = LocalBoxFuture<'static, Option<Bytes>>;

/// The extents that a shard has scheduled or loaded.
pub(crate) struct ReadAhead {
    /// The extents, by segment and file position.
    extents: RefCell<BTreeMap<(Key, u64), Extent>>,
    /// Held by the one task that is loading extents with [`Pace::Serial`].
    serial: Rc<Semaphore>,
}

struct Extent {
    load: Shared<Load>,
    scheduled_at: Instant,
}

/// How scheduled extents are loaded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pace {
    /// One at a time on the shard, so that commits do not queue behind them at the device.
    Serial,
    /// All at once, which lets the kernel merge them into one device request.
    Concurrent,
}

impl ReadAhead {
    pub(crate) fn new() -> Self {
        Self { extents: RefCell::default(), serial: Rc::new(Semaphore::new(1)) }
    }

    /// Starts loading the extents that overlap `range`, as far as the shard's limit allows. Extents that reach
    /// beyond `file_end` are left out, because their bytes may still change.
    pub(crate) fn schedule(&self, key: Key, file: &File, range: Range<u64>, file_end: u64, pace: Pace) {
        let (mut extents, mut loads) = (self.extents.borrow_mut(), Vec::new());
        let starts = extent_start(range.start)..range.end.min(extent_start(file_end));
        for start in starts.step_by(extent_bytes() as usize) {
            if extents.len() >= READ_AHEAD_EXTENTS_MAX {
                break;
            }
            if let Entry::Vacant(entry) = extents.entry((key, start)) {
                let load = load(file.clone(), start).boxed_local().shared();
                loads.extend(load.downgrade());
                entry.insert(Extent { load, scheduled_at: reactor::now() });
            }
        }
        if loads.is_empty() {
            return;
        }
        let serial = Rc::clone(&self.serial);
        let load_all = async move {
            let pending = loads.iter().filter_map(WeakShared::upgrade).map(|load| load.map(drop));
            if pace == Pace::Concurrent {
                join_all(pending).await;
            } else {
                let _permit = serial.acquire(1).await;
                for load in pending {
                    load.await;
                }
            }
        };
        reactor::spawn(Priority::Latency, "read-ahead", load_all).detach();
    }

    /// Returns the bytes from `position` to the end of its extent, or `None` if that extent is not scheduled or
    /// could not be loaded.
    pub(crate) async fn get(&self, key: Key, position: u64) -> Option<Bytes> {
        let start = extent_start(position);
        let load = self.extents.borrow().get(&(key, start))?.load.clone();
        Some(load.await?.slice((position - start) as usize..))
    }

    /// Releases the extents that end within `range`, which has been read.
    pub(crate) fn release(&self, key: Key, range: Range<u64>) {
        let passed = (key, extent_start(range.start))..(key, extent_start(range.end));
        self.extents.borrow_mut().retain(|at, _| !passed.contains(at));
    }

    /// Releases all extents of a log.
    pub(crate) fn evict(&self, log: LogId) {
        self.extents.borrow_mut().retain(|((id, _), _), _| *id != log);
    }

    /// Releases the extents whose reader has not come back in time.
    pub(crate) fn expire(&self) {
        self.extents.borrow_mut().retain(|_, extent| extent.scheduled_at.elapsed() < READ_AHEAD_TTL);
    }
}

fn extent_bytes() -> u64 {
    READ_AHEAD_EXTENT_BLOCKS.get() * BLOCK
}

fn extent_start(position: u64) -> u64 {
    position - position % extent_bytes()
}

async fn load(file: File, start: u64) -> Option<Bytes> {
    let length = extent_bytes() as usize;
    let (read, buffer) = file.read_fixed(reactor::read_buffer().await?, length, start).await;
    (read.ok()? == length).then(|| buffer.freeze())
}
