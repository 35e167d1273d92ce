//! The flow control state of a link: its delivery count, its credit, drains and echoes (section 2.6.7).

use std::cell::Cell;

use wire_amqp10::Flow;

/// The broker's view of a link's credit, in either role. Delivery counts are serial numbers (RFC 1982).
pub(super) struct Credit {
    delivery_count: Cell<u32>,
    /// The number of deliveries that may still start.
    remaining: Cell<u32>,
    drain: Cell<Drain>,
    owes_echo: Cell<bool>,
}

/// The state of the client's request to use up its credit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Drain {
    Off,
    /// The handler is looking for messages.
    Requested,
    /// The response follows the waiting deliveries.
    Finishing,
}

impl Credit {
    pub(super) fn new(initial_delivery_count: u32) -> Self {
        Self {
            delivery_count: Cell::new(initial_delivery_count),
            remaining: Cell::new(0),
            drain: Cell::new(Drain::Off),
            owes_echo: Cell::new(false),
        }
    }

    /// Returns the number of deliveries that may still start.
    pub(super) fn remaining(&self) -> u32 {
        self.remaining.get()
    }

    /// Returns the number of further messages that the sender may add to the `waiting` messages.
    pub(super) fn available(&self, waiting: usize) -> u32 {
        if self.drain.get() == Drain::Finishing { 0 } else { self.remaining().saturating_sub(waiting as u32) }
    }

    /// Counts the start of a delivery in either direction.
    pub(super) fn start_delivery(&self) {
        assert!(self.remaining() > 0, "a delivery starts only with credit");
        self.advance(1);
    }

    /// Sets the credit of a sending client, and returns the `flow` that announces it.
    pub(super) fn grant(&self, credit: u32) -> Flow {
        assert_eq!(self.drain.get(), Drain::Off, "only the receiver of a link grants credit");
        self.remaining.set(credit);
        self.report(false)
    }

    /// Applies the `flow` of a receiving client. The deliveries that it had not seen count against its credit.
    pub(super) fn on_receiver_flow(&self, flow: &Flow) {
        if let Some(granted) = flow.link_credit {
            let lead = flow.delivery_count.unwrap_or(0).wrapping_sub(self.delivery_count.get());
            self.remaining.set(granted.saturating_add_signed(lead.cast_signed()));
        }
        self.drain.set(if flow.drain { Drain::Requested } else { Drain::Off });
    }

    /// Records that the client has asked for a `flow`.
    pub(super) fn request_echo(&self) {
        self.owes_echo.set(true);
    }

    /// Returns the `flow` that the client has asked for, if any. The response to a drain also serves as the echo.
    pub(super) fn take_echo(&self) -> Option<Flow> {
        (self.owes_echo.get() && self.drain.get() == Drain::Off).then(|| self.report(false))
    }

    /// Returns whether the client waits for [`Self::finish_drain`].
    pub(super) fn is_draining(&self) -> bool {
        self.drain.get() == Drain::Requested
    }

    /// Records that the handler has no further message for the current drain.
    pub(super) fn finish_drain(&self) {
        assert!(self.is_draining(), "only a requested drain finishes");
        self.drain.set(Drain::Finishing);
    }

    /// Gives up the unused credit of a finished drain and returns the response, unless a `waiting` message has credit.
    pub(super) fn take_drain_response(&self, waiting: usize) -> Option<Flow> {
        if self.drain.get() != Drain::Finishing || (self.remaining() > 0 && waiting > 0) {
            return None;
        }
        self.drain.set(Drain::Off);
        self.advance(self.remaining());
        Some(self.report(true))
    }

    fn advance(&self, count: u32) {
        self.remaining.update(|credit| credit - count);
        self.delivery_count.update(|total| total.wrapping_add(count));
    }

    /// Returns the link's fields of a `flow`, apart from its handle.
    fn report(&self, drain: bool) -> Flow {
        self.owes_echo.set(false);
        Flow {
            delivery_count: Some(self.delivery_count.get()),
            link_credit: Some(self.remaining()),
            drain,
            ..Flow::default()
        }
    }
}

#[cfg(test)]
mod tests;
