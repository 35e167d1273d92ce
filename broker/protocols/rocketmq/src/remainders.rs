//! Keeps the unread part of a batch for the next pull.
//!
//! A pull typically takes 32 messages, while a batch can hold thousands. Reading and decompressing the batch for each
//! pull would make its cost quadratic.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use broker_filter::Filter;
use broker_shard::partition::Leadership;
use bytes::Bytes;
use reactor::Priority;
use reactor::resource::Reservation;
use wire::kafka::record_batch::BatchHeader;

use crate::calls::Queue;
use crate::limits::REMAINDER_SWEEP_INTERVAL;

/// The uncompressed records at the end of a batch.
pub(crate) struct Remainder {
    pub(crate) header: BatchHeader,
    pub(crate) records: Bytes,
    /// The leadership and the view's filter with which the batch was read.
    pub(crate) origin: (Leadership, Option<Filter>),
    /// The charge for the whole buffer of which `records` is a slice.
    pub(crate) _memory: Reservation,
}

/// The remainders of one shard.
#[derive(Default)]
pub(crate) struct Remainders {
    /// The key has the offset of the next pull, and a serial number, because consumers can be at the same offset.
    kept: RefCell<BTreeMap<(Queue, i64, u64), Remainder>>,
    serial: Cell<u64>,
    is_sweeping: Cell<bool>,
}

impl Remainders {
    /// Removes and returns a remainder that starts at `offset`.
    pub(crate) fn take(&self, queue: Queue, offset: i64) -> Option<Remainder> {
        let mut kept = self.kept.borrow_mut();
        let key = *kept.range((queue, offset, 0)..(queue, offset, u64::MAX)).next()?.0;
        kept.remove(&key)
    }

    /// Keeps a remainder that starts at `offset`, for up to two sweep intervals.
    pub(crate) fn keep(self: &Rc<Self>, queue: Queue, offset: i64, remainder: Remainder) {
        self.serial.update(|serial| serial + 1);
        self.kept.borrow_mut().insert((queue, offset, self.serial.get()), remainder);
        if !self.is_sweeping.replace(true) {
            reactor::spawn(Priority::Background, "rocketmq-remainders", Rc::clone(self).sweep()).detach();
        }
    }

    async fn sweep(self: Rc<Self>) {
        while !self.kept.borrow().is_empty() {
            let expiring = self.serial.get();
            reactor::sleep(REMAINDER_SWEEP_INTERVAL).await;
            self.kept.borrow_mut().retain(|(.., serial), _| *serial > expiring);
        }
        self.is_sweeping.set(false);
    }
}
