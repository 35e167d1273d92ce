//! Cross-reactor notifications.
//!
//! Other reactors are woken by ring messages, which are collected during a loop iteration and sent once per
//! target. Threads without a ring use an eventfd. The [`wake`](crate::wake) module describes the protocol.

use std::cell::{Cell, RefCell};
use std::io;

use io_uring::{opcode, squeue, types};

use super::{Driver, EVENT, MESSAGE, MESSAGE_FAILED};
use crate::limits::REACTORS_MAX;
use crate::wake::WakeState;

/// The notification state of one reactor.
pub(crate) struct Mesh {
    own: &'static WakeState,
    /// The distinct reactors whose tasks this reactor has woken in the current iteration.
    targets: RefCell<Vec<&'static WakeState>>,
    is_target: RefCell<Box<[bool; REACTORS_MAX]>>,
    sent: Cell<u64>,
    /// The number of ring messages that other reactors have claimed to send to this one.
    ///
    /// `arrived` must catch up before the ring is closed. Otherwise a late message could go to whichever ring
    /// reuses the descriptor number.
    expected: Cell<u64>,
    arrived: Cell<u64>,
    /// The number of undeliverable messages to earlier reactors with this ID.
    undelivered_before: u64,
    /// The destination of the pending eventfd read.
    event_count: Box<Cell<u64>>,
    event_armed: Cell<bool>,
    closing: Cell<bool>,
}

impl Mesh {
    pub(super) fn new(own: &'static WakeState) -> Self {
        Self {
            own,
            targets: RefCell::new(Vec::new()),
            is_target: RefCell::new(Box::new([false; REACTORS_MAX])),
            sent: Cell::new(0),
            expected: Cell::new(0),
            arrived: Cell::new(0),
            undelivered_before: own.undelivered(),
            event_count: Box::new(Cell::new(0)),
            event_armed: Cell::new(false),
            closing: Cell::new(false),
        }
    }

    pub(super) fn sent(&self) -> u64 {
        self.sent.get()
    }

    pub(super) fn notification_arrived(&self) {
        self.arrived.set(self.arrived.get() + 1);
    }

    pub(super) fn event_done(&self) {
        self.event_armed.set(false);
    }

    pub(super) fn event_armed(&self) -> bool {
        self.event_armed.get()
    }

    /// Switches to immediate eventfd notifications, because there may be no further ring submission.
    pub(super) fn begin_shut_down(&self) {
        self.closing.set(true);
        for target in self.targets.take() {
            target.notify_by_event();
        }
    }

    /// Returns `true` if no notification depends on the ring anymore.
    pub(super) fn is_quiet(&self) -> bool {
        let undelivered = self.own.undelivered() - self.undelivered_before;
        !self.event_armed.get() && self.expected.get() == self.arrived.get() + undelivered
    }
}

impl Driver {
    /// Records that `target` has new work and may need a notification.
    pub(crate) fn notify_later(&self, target: &'static WakeState) {
        if self.mesh.closing.get() {
            target.notify_by_event();
            return;
        }
        let mut is_target = self.mesh.is_target.borrow_mut();
        let is_recorded = &mut is_target[target.id() as usize];
        if !*is_recorded {
            *is_recorded = true;
            self.mesh.targets.borrow_mut().push(target);
        }
    }

    /// Sends a ring message to each recorded target that is asleep.
    pub(crate) fn send_notifications(&self) {
        if self.mesh.targets.borrow().is_empty() {
            return;
        }
        let mut targets = self.mesh.targets.take();
        for target in targets.drain(..) {
            self.mesh.is_target.borrow_mut()[target.id() as usize] = false;
            if !target.claim_ring_notification() {
                continue;
            }
            self.mesh.sent.set(self.mesh.sent.get() + 1);
            let ring = types::Fd(target.ring_descriptor());
            let entry = opcode::MsgRingData::new(ring, 0, MESSAGE, None)
                .build()
                .flags(squeue::Flags::SKIP_SUCCESS)
                .user_data(MESSAGE_FAILED | u64::from(target.id()));
            // SAFETY: The entry has no pointers, and the target keeps its ring open until the claimed message
            // arrives.
            if unsafe { self.push(&[entry]) }.is_err() {
                target.message_failed();
            }
        }
        *self.mesh.targets.borrow_mut() = targets; // reuse the allocation
    }

    /// Records that another reactor has claimed to send this one a ring message.
    pub(crate) fn expect_notification(&self) {
        self.mesh.expected.set(self.mesh.expected.get() + 1);
    }

    /// Arms the read on the eventfd.
    pub(super) fn arm_event(&self) -> io::Result<()> {
        if self.mesh.closing.get() {
            return Ok(());
        }
        let event = types::Fd(self.mesh.own.event_descriptor());
        let entry =
            opcode::Read::new(event, self.mesh.event_count.as_ptr().cast(), 8).build().user_data(EVENT);
        // SAFETY: The box lives as long as the driver, which is not dropped while the read is armed. The
        // descriptor is never closed.
        unsafe { self.push(&[entry]) }?;
        self.mesh.event_armed.set(true);
        Ok(())
    }
}

/// Falls back to the eventfd after the kernel failed to deliver a ring message for lack of memory.
pub(super) fn message_failed(target: u16) {
    if let Some(target) = WakeState::get(target) {
        target.message_failed();
    }
}
