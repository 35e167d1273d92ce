//! The frames that a connection has yet to send, and the backpressure that they cause.
//!
//! Unsent deliveries pause further deliveries, but not the reader: a client that blocks while it publishes may read
//! nothing until the broker has read its message. Only unsent responses pause the reader.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use broker_messaging::Message;
use broker_messaging::consume::Inbox;
use bytes::Bytes;
use reactor::sync::Notify;
use wire::amqp::frame;
use wire::amqp::method::Method;

use crate::limits;

/// The output buffer of one connection. It holds no memory while it is empty.
#[derive(Default)]
pub(crate) struct Output {
    frame_max: usize,
    buffer: RefCell<Vec<u8>>,
    /// The capacity for the next buffer, which is the size of the previous one.
    capacity_hint: Cell<usize>,
    /// The bytes in `buffer` that are not deliveries to consumers.
    response_bytes: Cell<usize>,
    /// The size of the send in progress, and the part of it that is not deliveries.
    sending: Cell<(usize, usize)>,
    /// Whether the last frame has been written. Later frames are discarded.
    is_sealed: Cell<bool>,
    /// Whether the writer exits once the buffer is empty.
    is_closed: Cell<bool>,
    wake_writer: Notify,
    /// The inboxes that wait for capacity, by channel.
    paused: RefCell<BTreeMap<u16, Weak<Inbox>>>,
}

impl Output {
    pub(crate) fn new(frame_max: usize) -> Self {
        Self { frame_max, ..Self::default() }
    }

    /// Writes a method without content.
    pub(crate) fn put_method(&self, channel: u16, method: impl Into<Method>) {
        let bytes = self.write(|out| frame::put_method(out, channel, &method.into()));
        self.response_bytes.update(|total| total + bytes);
    }

    /// Writes a method with the properties and body of `message`.
    pub(crate) fn put_message(&self, channel: u16, method: impl Into<Method>, message: &Message) {
        let method = method.into();
        let bytes = self.write(|out| {
            frame::put_method(out, channel, &method);
            frame::put_content(out, channel, &message.properties, &message.body, self.frame_max);
        });
        if !matches!(method, Method::BasicDeliver(_)) {
            self.response_bytes.update(|total| total + bytes);
        }
    }

    pub(crate) fn put_heartbeat(&self) {
        self.write(|out| out.extend(frame::HEARTBEAT));
    }

    /// Writes a method of the closing handshake, after which only such methods are sent.
    pub(crate) fn put_last(&self, method: impl Into<Method>) {
        self.is_sealed.set(self.is_closed.get());
        self.put_method(0, method);
        self.is_sealed.set(true);
    }

    pub(crate) fn is_sealed(&self) -> bool {
        self.is_sealed.get()
    }

    /// Makes the writer exit after the frames written so far.
    pub(crate) fn close(&self) {
        self.is_sealed.set(true);
        self.is_closed.set(true);
        self.wake_writer.notify_one_waiting();
    }

    /// Returns the bytes that wait behind the send in progress.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.buffer.borrow().len()
    }

    pub(crate) fn unsent_bytes(&self) -> usize {
        self.buffered_bytes() + self.sending.get().0
    }

    /// Returns whether the client must read responses before it may send more requests.
    pub(crate) fn has_too_many_responses(&self) -> bool {
        self.response_bytes.get() + self.sending.get().1 > limits::UNSENT_RESPONSE_BYTES_MAX
    }

    /// Remembers an inbox for [`Self::resume_inboxes`].
    pub(crate) fn pause_inbox(&self, channel: u16, inbox: Weak<Inbox>) {
        self.paused.borrow_mut().insert(channel, inbox);
    }

    /// Resumes the paused inboxes, starting at a random one so that no channel always gets the capacity first.
    pub(crate) fn resume_inboxes(&self) {
        let mut inboxes: Vec<Rc<Inbox>> = self.paused.take().values().filter_map(Weak::upgrade).collect();
        if inboxes.len() > 1 {
            let first = reactor::random_u64() as usize % inboxes.len();
            inboxes.rotate_left(first);
        }
        for inbox in inboxes {
            inbox.resume();
        }
    }

    /// Waits for frames and takes all of them. Returns `None` once the output is closed and empty.
    pub(crate) async fn begin_send(&self) -> Option<Bytes> {
        while self.buffered_bytes() == 0 {
            if self.is_closed.get() {
                return None;
            }
            self.wake_writer.notified().await;
        }
        let buffer = self.buffer.take();
        self.capacity_hint.set(buffer.len().min(limits::OUTPUT_CAPACITY_BYTES_MAX));
        self.sending.set((buffer.len(), self.response_bytes.take()));
        Some(buffer.into())
    }

    pub(crate) fn end_send(&self) {
        self.sending.take();
    }

    /// Appends to the buffer, and returns the number of bytes added.
    fn write(&self, encode: impl FnOnce(&mut Vec<u8>)) -> usize {
        if self.is_sealed.get() {
            return 0;
        }
        let mut buffer = self.buffer.borrow_mut();
        let before = buffer.len();
        if before == 0 {
            buffer.reserve(self.capacity_hint.get());
            self.wake_writer.notify_one_waiting();
        }
        encode(&mut buffer);
        buffer.len() - before
    }
}
