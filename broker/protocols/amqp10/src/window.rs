//! The transfer counters of a session, the client's window, and fragmentation (section 2.5.6).
//!
//! The frames of different deliveries are never interleaved. If the window closes within a delivery, its *remainder* is
//! sent first when the window opens again.

use std::cell::{Cell, RefCell};

use broker_gateway::OutputBuffer;
use bytes::{Buf as _, Bytes};
use wire_amqp10::{Begin, Flow, Performative, Transfer, condition, put_frame};

use crate::failure::{Failure, Result};
use crate::limits::{FRAME_BYTES_MIN, SESSION_WINDOW, TRANSFER_OVERHEAD_BYTES};

/// An encoded message: the bytes before its body, the body, and the bytes after it.
pub(crate) type Parts<'a> = [&'a [u8]; 3];

/// The destination of transfer frames.
pub(crate) trait FrameOutput {
    /// Calls `encode` with the output buffer and, for a large `body`, a copy to which the buffer can refer. A
    /// connection that has lost its client does not call it.
    fn put_message(&self, body: &[u8], encode: impl FnOnce(&mut OutputBuffer, Option<&Bytes>));
}

/// The flow control state of a session. All IDs are serial numbers (RFC 1982).
pub(crate) struct Window {
    channel: u16,
    /// The size of the largest payload of a frame.
    payload_bytes_max: usize,
    next_incoming_id: Cell<u32>,
    next_outgoing_id: Cell<u32>,
    next_delivery_id: Cell<u32>,
    /// The number of transfer frames that the client can still accept.
    frames: Cell<u32>,
    /// The delivery that the window has interrupted, and its unsent bytes.
    remainder: RefCell<Option<(Head, Bytes)>>,
}

/// The fields that every frame of a delivery repeats.
#[derive(Clone, Copy)]
struct Head {
    handle: u32,
    id: u32,
    is_settled: bool,
}

impl Window {
    /// Creates the state for the client's `begin`. The broker sends on `channel`.
    pub(crate) fn new(channel: u16, frame_bytes_max: usize, begin: &Begin) -> Self {
        assert!(frame_bytes_max >= FRAME_BYTES_MIN, "the handshake has checked max-frame-size");
        Self {
            channel,
            payload_bytes_max: frame_bytes_max - TRANSFER_OVERHEAD_BYTES,
            next_incoming_id: Cell::new(begin.next_outgoing_id),
            next_outgoing_id: Cell::new(0),
            next_delivery_id: Cell::new(0),
            frames: Cell::new(begin.incoming_window),
            remainder: RefCell::default(),
        }
    }

    /// Returns whether the client can accept another frame.
    pub(crate) fn is_open(&self) -> bool {
        self.frames.get() > 0
    }

    /// Returns `flow` with the session's fields filled in.
    pub(crate) fn complete(&self, flow: Flow) -> Flow {
        Flow {
            next_incoming_id: Some(self.next_incoming_id.get()),
            incoming_window: SESSION_WINDOW,
            next_outgoing_id: self.next_outgoing_id.get(),
            outgoing_window: SESSION_WINDOW,
            ..flow
        }
    }

    /// Counts a transfer frame from the client.
    pub(crate) fn count_transfer(&self) {
        self.next_incoming_id.update(|id| id.wrapping_add(1));
    }

    /// Applies the session's fields of the client's `flow`, and continues the remainder. Returns the number of its
    /// bytes that were sent.
    ///
    /// # Errors
    /// Fails, and changes nothing, if the client claims to have received frames that were not sent.
    pub(crate) fn update(&self, flow: &Flow, output: &impl FrameOutput) -> Result<usize> {
        let (sent, received) = (self.next_outgoing_id.get(), flow.next_incoming_id.unwrap_or(0));
        let in_flight = sent.wrapping_sub(received);
        if in_flight.cast_signed() < 0 {
            let reason =
                format!("next-incoming-id {received} is ahead of the broker's next-outgoing-id {sent}");
            return Err(Failure::session(condition::WINDOW_VIOLATION, reason));
        }
        self.frames.set(flow.incoming_window.saturating_sub(in_flight));
        let Some((head, mut rest)) = self.remainder.borrow_mut().take_if(|_| self.is_open()) else {
            return Ok(0);
        };
        let sent_bytes = rest.len() - total_bytes(self.put_frames(head, [&rest[..], &[], &[]], output));
        rest.advance(sent_bytes);
        self.remainder.replace((!rest.is_empty()).then_some((head, rest)));
        Ok(sent_bytes)
    }

    /// Starts a delivery on the link for which the broker uses `handle`. Returns its ID and the size of its remainder.
    pub(crate) fn start_delivery(
        &self,
        handle: u32,
        is_settled: bool,
        parts: Parts<'_>,
        output: &impl FrameOutput,
    ) -> (u32, usize) {
        assert!(self.is_open(), "a delivery starts only within the window");
        assert!(self.remainder.borrow().is_none(), "a delivery starts only after the previous one");
        let head = Head { handle, id: self.next_delivery_id.get(), is_settled };
        self.next_delivery_id.set(head.id.wrapping_add(1));
        let rest = self.put_frames(head, parts, output);
        let rest_bytes = total_bytes(rest);
        if rest_bytes > 0 {
            self.remainder.replace(Some((head, rest.concat().into())));
        }
        (head.id, rest_bytes)
    }

    /// Returns whether the link with `handle` has an interrupted delivery.
    pub(crate) fn has_remainder(&self, handle: u32) -> bool {
        self.remainder.borrow().as_ref().is_some_and(|(head, _)| head.handle == handle)
    }

    /// Abandons the interrupted delivery of a link, if it has one, and returns the size of its remainder.
    pub(crate) fn drop_remainder(&self, handle: u32) -> Option<usize> {
        self.remainder.borrow_mut().take_if(|(head, _)| head.handle == handle).map(|(_, rest)| rest.len())
    }

    /// Writes as many frames as the window allows, and returns the bytes that remain.
    fn put_frames<'a>(&self, head: Head, mut parts: Parts<'a>, output: &impl FrameOutput) -> Parts<'a> {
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
        while unsent_bytes > 0 && self.is_open() {
            let mut room = unsent_bytes.min(self.payload_bytes_max);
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
            self.frames.update(|frames| frames - 1);
            self.next_outgoing_id.update(|id| id.wrapping_add(1));
        }
    }
}

pub(crate) fn total_bytes([prefix, body, suffix]: Parts<'_>) -> usize {
    prefix.len() + body.len() + suffix.len()
}

#[cfg(test)]
mod tests;
