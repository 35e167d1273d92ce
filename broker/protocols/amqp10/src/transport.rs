//! Writes the frames of one session, and accounts for the output that waits for its [`Window`] or for credit.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::{Rc, Weak};

use broker_gateway::{Output, OutputBuffer};
use broker_messaging::consume::Inbox;
use broker_messaging::stats::{ChannelInfo, Event};
use broker_server::net::unread::UnreadGuard;
use bytes::Bytes;
use reactor::sync::Notify;
use wire_amqp10::{Begin, DeliveryState, Flow, Performative, Role};

use crate::failure::{Extent, Failure, Result};
use crate::peer::{Closing, Peer};
use crate::window::{FrameOutput, Parts, Window};

/// The part of a session that its links use.
pub(crate) struct Transport {
    pub(crate) peer: Rc<Peer>,
    /// The channel on which the broker sends.
    pub(crate) channel: u16,
    pub(crate) info: Rc<ChannelInfo>,
    /// The inbox to resume when there is capacity again.
    pub(crate) inbox: RefCell<Weak<Inbox>>,
    /// Notified when the session starts to end, and when the task of a link exits.
    pub(crate) changed: Notify,
    closing: OnceCell<Closing>,
    /// Whether frames are discarded, because another session may have the channel.
    is_sealed: Cell<bool>,
    window: Window,
    /// The size of the remainder and of the deliveries that wait in links, and the charge for it.
    waiting_bytes: Cell<usize>,
    unread: RefCell<Option<UnreadGuard>>,
}

impl Transport {
    pub(crate) fn new(peer: &Rc<Peer>, channel: u16, begin: &Begin) -> Rc<Self> {
        Rc::new(Self {
            peer: Rc::clone(peer),
            channel,
            info: Rc::default(),
            inbox: RefCell::default(),
            changed: Notify::new(),
            closing: OnceCell::new(),
            is_sealed: Cell::new(false),
            window: Window::new(channel, peer.frame_bytes_max(), begin),
            waiting_bytes: Cell::new(0),
            unread: RefCell::default(),
        })
    }

    pub(crate) fn record(&self, event: Event, count: u64) {
        self.peer.messaging.stats.record(&self.info, event, count);
    }

    /// Returns whether the client is keeping up. If not, the inbox is resumed once it does.
    pub(crate) fn has_capacity(&self) -> bool {
        if !self.is_window_open() {
            return false;
        }
        let has_capacity = self.peer.output.has_capacity();
        if !has_capacity {
            self.peer.output.pause_inbox(self.channel.into(), self.inbox.borrow().clone());
        }
        has_capacity
    }

    /// Returns whether a delivery can start.
    pub(crate) fn is_window_open(&self) -> bool {
        self.window.is_open()
            && self.closing().is_none()
            && !self.peer.is_closing()
            && !self.peer.output.is_sealed()
    }

    /// Writes a frame without a payload.
    pub(crate) fn put(&self, body: &Performative) {
        if !self.is_sealed.get() {
            self.peer.put(self.channel, body);
        }
    }

    /// Writes `flow`, with the session's fields filled in.
    pub(crate) fn put_flow(&self, flow: Flow) {
        self.put(&Performative::Flow(self.window.complete(flow)));
    }

    /// Settles a delivery in which the broker has `role`.
    pub(crate) fn dispose(&self, role: Role, id: u32, state: DeliveryState) {
        if !self.is_sealed.get() {
            self.peer.dispose(self.channel, role, id, state);
        }
    }

    /// Counts a transfer frame from the client.
    pub(crate) fn count_transfer(&self) {
        self.window.count_transfer();
    }

    /// Applies the session's fields of the client's `flow`, and continues an interrupted delivery.
    pub(crate) fn update_window(&self, flow: &Flow) -> Result {
        let sent_bytes = self.window.update(flow, &*self.peer.output)?;
        if sent_bytes > 0 {
            self.subtract_waiting(sent_bytes);
        }
        Ok(())
    }

    /// Starts a delivery on the link for which the broker uses `handle`, and returns its ID.
    pub(crate) fn start_delivery(&self, handle: u32, is_settled: bool, parts: Parts<'_>) -> u32 {
        let (id, rest_bytes) = self.window.start_delivery(handle, is_settled, parts, &*self.peer.output);
        if rest_bytes > 0 {
            self.add_waiting(rest_bytes);
        }
        id
    }

    /// Returns whether the link with `handle` has an interrupted delivery.
    pub(crate) fn has_remainder(&self, handle: u32) -> bool {
        self.window.has_remainder(handle)
    }

    /// Abandons the interrupted delivery of a link that is being detached.
    pub(crate) fn drop_remainder(&self, handle: u32) {
        if let Some(rest_bytes) = self.window.drop_remainder(handle) {
            self.subtract_waiting(rest_bytes);
        }
    }

    /// Charges output that waits for the window or for credit. The charge shrinks only once nothing waits.
    pub(crate) fn add_waiting(&self, bytes: usize) {
        self.waiting_bytes.update(|total| total + bytes);
        let mut unread = self.unread.borrow_mut();
        unread.get_or_insert_with(|| self.peer.track_unread()).set_queued_bytes(self.waiting_bytes.get());
    }

    pub(crate) fn waiting_bytes(&self) -> usize {
        self.waiting_bytes.get()
    }

    pub(crate) fn subtract_waiting(&self, bytes: usize) {
        assert!(bytes <= self.waiting_bytes.get(), "only output that was counted stops waiting");
        self.waiting_bytes.update(|total| total - bytes);
        if self.waiting_bytes.get() == 0 {
            self.unread.take();
        } else if let Some(unread) = &*self.unread.borrow() {
            unread.record_progress();
        }
    }

    /// Starts to end the session. Only the first reason counts.
    pub(crate) fn close(&self, closing: Closing) {
        if self.closing.set(closing).is_ok() {
            self.changed.notify_all();
        }
    }

    /// Ends the session with an error, or the connection if that is the error's extent.
    pub(crate) fn fail(&self, failure: Failure) {
        if failure.extent == Extent::Connection {
            self.peer.fail(failure);
        } else {
            self.close(Closing::Failed(failure));
        }
    }

    pub(crate) fn closing(&self) -> Option<&Closing> {
        self.closing.get()
    }

    /// Discards all further frames. The links must have finished.
    pub(crate) fn seal(&self) {
        assert_eq!(self.waiting_bytes.get(), 0, "waiting output ends with its link");
        self.is_sealed.set(true);
    }
}

impl FrameOutput for Output {
    fn put_message(&self, body: &[u8], encode: impl FnOnce(&mut OutputBuffer, Option<&Bytes>)) {
        Output::put_message(self, body, encode);
    }
}
