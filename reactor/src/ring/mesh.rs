//! Wakes other reactors with ring messages, and reads the eventfd that threads without a ring write to.

use std::io;

use io_uring::{opcode, squeue, types};

use super::{Driver, EVENT, MESSAGE, MESSAGE_FAILED};
use crate::wake::WakeState;

impl Driver {
    pub(crate) fn notify_later(&self, target: &'static WakeState) {
        self.notifications.notify_later(target);
    }

    /// Sends a ring message to each recorded target that is asleep.
    pub(crate) fn send_notifications(&self) {
        self.notifications.send(|target| {
            if !target.claim_ring_notification() {
                return false;
            }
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
            true
        });
    }

    /// Records that another reactor has claimed to send this one a ring message.
    pub(crate) fn expect_notification(&self) {
        self.notifications.expect_notification();
    }

    /// Arms the read on the eventfd.
    pub(super) fn arm_event(&self) -> io::Result<()> {
        if self.notifications.is_closing() {
            return Ok(());
        }
        let event = types::Fd(self.notifications.own().event_descriptor());
        let entry = opcode::Read::new(event, self.event_count.as_ptr().cast(), 8).build().user_data(EVENT);
        // SAFETY: The box lives as long as the driver, which is not dropped while the read is armed. The
        // descriptor is never closed.
        unsafe { self.push(&[entry]) }?;
        self.event_armed.set(true);
        Ok(())
    }
}

/// Falls back to the eventfd after the kernel failed to deliver a ring message, for lack of memory or because
/// the target has no ring.
pub(super) fn message_failed(target: u16) {
    if let Some(target) = WakeState::get(target) {
        target.message_failed();
    }
}
