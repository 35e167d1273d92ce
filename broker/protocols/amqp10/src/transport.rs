//! The frames of one session: its transfer counters, the client's window, and fragmentation (section 2.5.6).
//!
//! The frames of different deliveries are never interleaved. If the window closes within a delivery, its remainder is
//! sent first when the window opens again.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::{Rc, Weak};

use broker_gateway::OutputBuffer;
use broker_messaging::consume::Inbox;
use broker_messaging::stats::{ChannelInfo, Event};
use broker_server::net::unread::UnreadGuard;
use bytes::{Buf as _, Bytes};
use reactor::sync::Notify;
use wire_amqp10::{Begin, DeliveryState, Flow, Performative, Role, Transfer, condition, put_frame};

use crate::failure::{Extent, Failure, Result};
use crate::limits;
use crate::peer::{Closing, Peer};

/// An encoded message: the bytes before its body, the body, and the bytes after it.
pub(crate) type Parts<'a> = [&'a [u8]; 3];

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
    next_incoming_id: Cell<u32>,
    next_outgoing_id: Cell<u32>,
    next_delivery_id: Cell<u32>,
    /// The number of transfer frames that the client can still accept.
    window: Cell<u32>,
    /// The delivery that the window has interrupted, and its unsent bytes.
    remainder: RefCell<Option<(Head, Bytes)>>,
    /// The size of the remainder and of the deliveries that wait in links, and the charge for it.
    waiting_bytes: Cell<usize>,
    unread: RefCell<Option<UnreadGuard>>,
}

/// The fields that every frame of a delivery repeats.
#[derive(Clone, Copy)]
struct Head {
    handle: u32,
    id: u32,
    is_settled: bool,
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
            next_incoming_id: Cell::new(begin.next_outgoing_id),
            next_outgoing_id: Cell::new(0),
            next_delivery_id: Cell::new(0),
            window: Cell::new(begin.incoming_window),
            remainder: RefCell::default(),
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
        self.window.get() > 0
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
        self.put(&Performative::Flow(Flow {
            next_incoming_id: Some(self.next_incoming_id.get()),
            incoming_window: limits::SESSION_WINDOW,
            next_outgoing_id: self.next_outgoing_id.get(),
            outgoing_window: limits::SESSION_WINDOW,
            ..flow
        }));
    }

    /// Settles a delivery in which the broker has `role`.
    pub(crate) fn dispose(&self, role: Role, id: u32, state: DeliveryState) {
        if !self.is_sealed.get() {
            self.peer.dispose(self.channel, role, id, state);
        }
    }

    /// Counts a transfer frame from the client.
    pub(crate) fn count_transfer(&self) {
        self.next_incoming_id.update(|id| id.wrapping_add(1));
    }

    /// Applies the session's fields of the client's `flow`, and continues an interrupted delivery.
    pub(crate) fn update_window(&self, flow: &Flow) -> Result {
        let (sent, received) = (self.next_outgoing_id.get(), flow.next_incoming_id.unwrap_or(0));
        let in_flight = sent.wrapping_sub(received);
        if in_flight.cast_signed() < 0 {
            let reason =
                format!("next-incoming-id {received} is ahead of the broker's next-outgoing-id {sent}");
            return Err(Failure::session(condition::WINDOW_VIOLATION, reason));
        }
        self.window.set(flow.incoming_window.saturating_sub(in_flight));
        if self.window.get() > 0
            && let Some((head, mut rest)) = self.remainder.take()
        {
            let sent_bytes = rest.len() - self.put_frames(head, [&rest[..], &[], &[]])[0].len();
            rest.advance(sent_bytes);
            self.remainder.replace((!rest.is_empty()).then_some((head, rest)));
            self.subtract_waiting(sent_bytes);
        }
        Ok(())
    }

    /// Starts a delivery on the link for which the broker uses `handle`, and returns its ID.
    pub(crate) fn start_delivery(&self, handle: u32, is_settled: bool, parts: Parts<'_>) -> u32 {
        assert!(self.window.get() > 0 && self.remainder.borrow().is_none(), "the window is open");
        let head = Head { handle, id: self.next_delivery_id.get(), is_settled };
        self.next_delivery_id.set(head.id.wrapping_add(1));
        let rest = self.put_frames(head, parts);
        if total_bytes(rest) > 0 {
            self.remainder.replace(Some((head, rest.concat().into())));
            self.add_waiting(total_bytes(rest));
        }
        head.id
    }

    /// Returns whether the link with `handle` has an interrupted delivery.
    pub(crate) fn has_remainder(&self, handle: u32) -> bool {
        self.remainder.borrow().as_ref().is_some_and(|(head, _)| head.handle == handle)
    }

    /// Abandons the interrupted delivery of a link that is being detached.
    pub(crate) fn drop_remainder(&self, handle: u32) {
        if let Some((_, rest)) = self.remainder.borrow_mut().take_if(|(head, _)| head.handle == handle) {
            self.subtract_waiting(rest.len());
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

    /// Discards all further frames.
    pub(crate) fn seal(&self) {
        self.is_sealed.set(true);
    }

    /// Writes as many frames as the window allows, and returns the bytes that remain.
    fn put_frames<'a>(&self, head: Head, mut parts: Parts<'a>) -> Parts<'a> {
        let output = &self.peer.output;
        output.put_message(parts[1], |buffer, shared| self.encode(buffer, head, &mut parts, shared.cloned()));
        parts
    }

    /// Moves bytes from `parts` into frames. `shared` is a copy of the body to which the buffer can refer.
    fn encode(
        &self,
        buffer: &mut OutputBuffer,
        head: Head,
        parts: &mut Parts<'_>,
        mut shared: Option<Bytes>,
    ) {
        let mut unsent_bytes = total_bytes(*parts);
        while unsent_bytes > 0 && self.window.get() > 0 {
            let mut room = unsent_bytes.min(self.peer.frame_bytes_max() - limits::TRANSFER_OVERHEAD_BYTES);
            unsent_bytes -= room;
            let transfer = Transfer {
                handle: head.handle,
                delivery_id: Some(head.id),
                delivery_tag: Some(Bytes::copy_from_slice(&head.id.to_be_bytes())),
                message_format: Some(0),
                settled: head.is_settled,
                more: unsent_bytes > 0,
                ..Transfer::default()
            };
            put_frame(&mut buffer.encoded, self.channel, &Performative::Transfer(transfer), room);
            for (index, part) in parts.iter_mut().enumerate() {
                let (taken, rest) = part.split_at(room.min(part.len()));
                match &mut shared {
                    Some(body) if index == 1 && !taken.is_empty() => {
                        buffer.put_slice(body.split_to(taken.len()));
                    }
                    _ => buffer.encoded.extend_from_slice(taken),
                }
                (*part, room) = (rest, room - taken.len());
            }
            self.window.update(|frames| frames - 1);
            self.next_outgoing_id.update(|id| id.wrapping_add(1));
        }
    }
}

pub(crate) fn total_bytes([prefix, body, suffix]: Parts<'_>) -> usize {
    prefix.len() + body.len() + suffix.len()
}
