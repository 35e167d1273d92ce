//! Cross-reactor notifications.
//!
//! The reactors to wake are collected during a loop iteration and notified once each. The [`wake`](crate::wake)
//! module describes the protocol.

use std::cell::{Cell, RefCell};

use crate::limits::REACTORS_MAX;
use crate::wake::WakeState;

/// The notification state of one reactor.
pub(crate) struct Notifications {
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
    closing: Cell<bool>,
}

impl Notifications {
    pub(crate) fn new(own: &'static WakeState) -> Self {
        Self {
            own,
            targets: RefCell::new(Vec::new()),
            is_target: RefCell::new(Box::new([false; REACTORS_MAX])),
            sent: Cell::new(0),
            expected: Cell::new(0),
            arrived: Cell::new(0),
            undelivered_before: own.undelivered(),
            closing: Cell::new(false),
        }
    }

    pub(crate) fn sent(&self) -> u64 {
        self.sent.get()
    }

    pub(crate) fn notification_arrived(&self) {
        self.arrived.set(self.arrived.get() + 1);
    }

    /// Returns the wake state of this reactor.
    pub(crate) fn own(&self) -> &'static WakeState {
        self.own
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.closing.get()
    }

    /// Switches to immediate eventfd notifications, because there may be no further loop iteration.
    pub(crate) fn begin_shut_down(&self) {
        self.closing.set(true);
        for target in self.targets.take() {
            target.notify_by_event();
        }
    }

    /// Returns `true` if no ring message is on its way to this reactor.
    pub(crate) fn is_quiet(&self) -> bool {
        let undelivered = self.own.undelivered() - self.undelivered_before;
        self.expected.get() == self.arrived.get() + undelivered
    }

    /// Records that `target` has new work and may need a notification.
    pub(crate) fn notify_later(&self, target: &'static WakeState) {
        if self.closing.get() {
            target.notify_by_event();
            return;
        }
        let mut is_target = self.is_target.borrow_mut();
        let is_recorded = &mut is_target[target.id() as usize];
        if !*is_recorded {
            *is_recorded = true;
            self.targets.borrow_mut().push(target);
        }
    }

    /// Calls `notify` for each recorded target. It returns `true` if the target was asleep and is now notified.
    pub(crate) fn send(&self, notify: impl Fn(&WakeState) -> bool) {
        if self.targets.borrow().is_empty() {
            return;
        }
        let mut targets = self.targets.take();
        for target in targets.drain(..) {
            self.is_target.borrow_mut()[target.id() as usize] = false;
            self.sent.set(self.sent.get() + u64::from(notify(target)));
        }
        *self.targets.borrow_mut() = targets; // reuse the allocation
    }

    /// Records that another reactor has claimed to send this one a ring message.
    pub(crate) fn expect_notification(&self) {
        self.expected.set(self.expected.get() + 1);
    }
}
