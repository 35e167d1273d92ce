//! Disk space for the copies that the broker must write before it can delete their originals: due delayed
//! records and dead letters. Without it, a disk that is full of such originals would stay full.
//!
//! Space is *promised* to the copies that are certain to be written, so that producers cannot take it. Beyond that, a
//! log may *borrow* from the part of the reserve that the coordinators do not need. It never gets all that is left, so
//! a log without consumers cannot stop a log that returns its space.

use crate::limits::{BORROWED_PER_SPARE_BYTE, FOLLOWER_FLOOR_SIXTEENTHS, LEADER_FLOOR_SIXTEENTHS};
use crate::options::Purpose;
use crate::shard_state::handle::Log;

impl Log {
    /// Sets the disk space that the log needs for copies of its pending records. The caller must reset it to 0 when it
    /// stops using the log.
    pub fn set_promised_bytes(&self, bytes: u64) {
        let space = &self.store.space;
        let mut promises = space.promises.borrow_mut();
        let before = if bytes == 0 { promises.remove(&self.id()) } else { promises.insert(self.id(), bytes) };
        space.promised_bytes.update(|total| total - before.unwrap_or(0) + bytes);
    }

    /// Returns the purpose with which a leader appends a batch of `bytes` bytes that lets other records be deleted.
    pub fn forwarding_purpose(&self, bytes: usize) -> Purpose {
        self.purpose_above(LEADER_FLOOR_SIXTEENTHS, bytes as u64)
    }

    /// Like [`Self::forwarding_purpose`], for a follower. It may borrow more, so that it can store every batch that a
    /// leader with an equally full disk has accepted.
    pub fn following_purpose(&self, bytes: usize) -> Purpose {
        self.purpose_above(FOLLOWER_FLOOR_SIXTEENTHS, bytes as u64)
    }

    fn purpose_above(&self, floor_sixteenths: u64, bytes: u64) -> Purpose {
        let store = &self.store;
        if !store.no_space() || store.refresh_space().is_err() {
            return Purpose::Data;
        }
        let (reserve, unclaimed) = (store.options.free_bytes_min, store.space.unclaimed_bytes());
        let size = self.size_bytes();
        let mut sizes = store.space.sizes_before_borrowing.borrow_mut();
        let smallest = sizes.entry(self.id()).or_insert(size);
        *smallest = size.min(*smallest);
        let spare = unclaimed.checked_sub(reserve / 16 * floor_sixteenths + bytes);
        if spare.is_some_and(|spare| (size - *smallest) / BORROWED_PER_SPARE_BYTE <= spare) {
            Purpose::Coordination
        } else {
            Purpose::Data
        }
    }
}
