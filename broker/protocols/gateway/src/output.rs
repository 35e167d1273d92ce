//! The frames that a connection has yet to send, and the backpressure that they and the client's quotas cause.
//!
//! Unsent deliveries pause further deliveries, but not the reader: a client that blocks while it publishes may read
//! nothing until the broker has read its message. Only unsent responses pause the reader.
//!
//! A connection is closed when the shard's memory for unread output is full, so backlogs must stay in their queues. The
//! consuming connections share half of that memory equally. After a send that is large for its share, a connection
//! takes no delivery until its socket has room again.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::rc::{Rc, Weak};

use broker_messaging::Messaging;
use broker_messaging::auth::Client;
use broker_messaging::consume::Inbox;
use broker_messaging::shared_body::BodyReference;
use broker_messaging::stats::ConnectionInfo;
use broker_metadata::client_quotas::Quota;
use broker_server::namespaces::{self, Charges, Subject};
use broker_server::net::outgoing::OutgoingFrame;
use broker_server::peer::Caller;
use broker_server::throttle;
use bytes::Bytes;
use futures_util::future::{Either, select};
use reactor::Priority;
use reactor::sync::Notify;

use crate::output_buffer::{OutputBuffer, share_of};
use crate::{ByteStream, limits};

/// The output buffer of one connection. It holds no memory while it is empty.
pub struct Output {
    messaging: Rc<Messaging>,
    client: Rc<Client>,
    info: Rc<ConnectionInfo>,
    buffer: RefCell<OutputBuffer>,
    /// The capacity for the next buffer, which is the size of the previous one.
    capacity_hint: Cell<usize>,
    /// The bytes in `buffer` that are not deliveries to consumers.
    response_bytes: Cell<usize>,
    /// The total bytes of the send in progress, and how many of them are responses rather than deliveries.
    sending: Cell<(usize, usize)>,
    /// Whether each frame in `buffer` is already a WebSocket message.
    wraps_frames: Cell<bool>,
    accepts_deliveries: Cell<bool>,
    /// Whether the connection is one of [`Messaging::consuming_connections`].
    is_consuming: Cell<bool>,
    /// Whether deliveries wait until the socket is writable.
    awaits_socket: Cell<bool>,
    is_sealed: Cell<bool>,
    /// Whether the writer exits once the buffer is empty.
    is_closed: Cell<bool>,
    wake_writer: Notify,
    progress: Notify,
    /// The inboxes that wait for capacity.
    paused: RefCell<BTreeMap<u64, Weak<Inbox>>>,
    /// The delivered bytes that have not been charged to `consumer_byte_rate`.
    uncharged_bytes: Cell<usize>,
    /// Whether the quota is being charged, or its throttle time is running.
    is_throttled: Cell<bool>,
}

impl Output {
    /// Creates an empty buffer. Nothing is sent until [`Self::write_to`] runs.
    pub fn new(messaging: Rc<Messaging>, client: Rc<Client>, info: Rc<ConnectionInfo>) -> Rc<Self> {
        Rc::new(Self {
            messaging,
            client,
            info,
            buffer: RefCell::default(),
            capacity_hint: Cell::new(0),
            response_bytes: Cell::new(0),
            sending: Cell::default(),
            wraps_frames: Cell::new(false),
            accepts_deliveries: Cell::new(true),
            is_consuming: Cell::new(false),
            awaits_socket: Cell::new(false),
            is_sealed: Cell::new(false),
            is_closed: Cell::new(false),
            wake_writer: Notify::new(),
            progress: Notify::new(),
            paused: RefCell::default(),
            uncharged_bytes: Cell::new(0),
            is_throttled: Cell::new(false),
        })
    }

    /// If `stream` is a WebSocket, sends each frame as a message of its own, which is text if it is valid UTF-8. By
    /// default, all frames of a send share one binary message.
    pub fn use_text_messages(&self, stream: &ByteStream) {
        assert_eq!(self.unsent_bytes(), 0, "the framing is chosen before the first frame");
        self.wraps_frames.set(stream.is_websocket());
    }

    /// Appends a frame that counts towards [`Self::has_too_many_responses`].
    pub fn put_response(&self, encode: impl FnOnce(&mut Vec<u8>)) {
        let bytes = self.write(|buffer| encode(&mut buffer.encoded));
        self.response_bytes.update(|total| total + bytes);
    }

    /// Appends a frame that the client has not requested. The caller checks [`Self::has_capacity`] first.
    pub fn put_delivery(&self, encode: impl FnOnce(&mut Vec<u8>)) {
        self.write(|buffer| encode(&mut buffer.encoded));
    }

    /// Like [`Self::put_delivery`], for a body of at least [`limits::SHARED_OUTPUT_BYTES_MIN`]. `encode` receives the
    /// copy of it that the connections of this shard share, for [`OutputBuffer::put_slice`].
    pub fn put_shared(&self, body: &[u8], encode: impl FnOnce(&mut OutputBuffer, &Bytes)) {
        self.write(|buffer| {
            let shared = self.messaging.unsent_bodies.share(body, || None);
            encode(buffer, shared.bytes());
            buffer.bodies.push(BodyReference::new(shared));
        });
    }

    /// Like [`Self::put_shared`], for a body of any size. `encode` receives no copy of a small one.
    pub fn put_message(&self, body: &[u8], encode: impl FnOnce(&mut OutputBuffer, Option<&Bytes>)) {
        if body.len() < limits::SHARED_OUTPUT_BYTES_MIN {
            self.write(|buffer| encode(buffer, None));
        } else {
            self.put_shared(body, |buffer, shared| encode(buffer, Some(shared)));
        }
    }

    /// Counts the bytes of a message, which the next send charges to `consumer_byte_rate`.
    #[inline]
    pub fn count_delivery(&self, bytes: usize) {
        self.uncharged_bytes.update(|total| total + bytes);
    }

    /// Returns the size of the buffer and of the send in progress.
    #[inline]
    pub fn unsent_bytes(&self) -> usize {
        self.buffered_bytes() + self.sending.get().0
    }

    /// Returns whether consumers may receive more messages. The first call gives the connection its share of memory.
    #[inline]
    pub fn has_capacity(&self) -> bool {
        if !self.is_consuming.replace(true) {
            self.messaging.consuming_connections.update(|count| count + 1);
        }
        let unread = self.messaging.unread.pool();
        let is_congested = unread.used() > unread.limit() / 4;
        let bytes_max =
            if is_congested { limits::CONGESTED_UNSENT_BYTES_MAX } else { limits::UNSENT_BYTES_MAX };
        self.unsent_bytes() < bytes_max
            && !self.exceeds_share(self.unsent_bytes())
            && !self.awaits_socket.get()
            && !self.is_throttled()
            && self.accepts_deliveries.get()
    }

    /// Returns whether `consumer_byte_rate` is holding back deliveries.
    pub fn is_throttled(&self) -> bool {
        self.is_throttled.get()
    }

    /// Returns whether the client must read responses before it may send more requests.
    #[inline]
    pub fn has_too_many_responses(&self) -> bool {
        self.response_bytes.get() + self.sending.get().1 > limits::UNSENT_RESPONSE_BYTES_MAX
    }

    /// Registers a paused `inbox` to be resumed once [`Self::has_capacity`] holds again. `key` distinguishes the
    /// inboxes of the connection.
    pub fn pause_inbox(&self, key: u64, inbox: Weak<Inbox>) {
        self.paused.borrow_mut().insert(key, inbox);
    }

    /// Waits until `condition` holds. The condition is checked after each send, when quota throttling ends, and on
    /// [`Self::notify_progress`].
    pub async fn wait_until(&self, condition: impl Fn() -> bool) {
        while !condition() {
            self.progress.notified().await;
        }
    }

    /// Makes [`Self::wait_until`] check its condition again.
    pub fn notify_progress(&self) {
        self.progress.notify_all();
    }

    /// Makes [`Self::has_capacity`] return `false` from now on, because the connection is closing.
    pub fn stop_deliveries(&self) {
        self.accepts_deliveries.set(false);
        self.notify_progress();
    }

    /// Sets whether new frames are discarded. A closed output stays sealed.
    pub fn set_sealed(&self, is_sealed: bool) {
        self.is_sealed.set(is_sealed || self.is_closed.get());
    }

    /// Returns whether new frames are discarded.
    pub fn is_sealed(&self) -> bool {
        self.is_sealed.get()
    }

    /// Makes [`Self::write_to`] return after the frames written so far.
    pub fn close(&self) {
        self.is_sealed.set(true);
        self.is_closed.set(true);
        self.stop_deliveries();
        self.wake_writer.notify_one_waiting();
    }

    /// Sends the output until it is closed. Each send carries everything that was written since the previous one.
    ///
    /// # Errors
    /// Fails if the connection does, and then closes the output.
    pub async fn write_to(self: &Rc<Self>, stream: &ByteStream) -> io::Result<()> {
        while let Some(bytes) = self.begin_send().await {
            self.charge_deliveries();
            // A broadcast makes every connection send at once, so the common case must need little memory.
            let sent = if stream.is_websocket() || !self.buffer.borrow().bodies.is_empty() {
                Box::pin(self.send_buffer(stream)).await
            } else {
                let encoded = self.buffer.take().encoded.into();
                match stream.connection().try_send(encoded).await {
                    Ok(rest) if rest.is_empty() => Ok(()),
                    Ok(rest) => Box::pin(self.send_rest(stream, rest)).await,
                    Err(error) => Err(error),
                }
            };
            self.sending.take();
            sent.inspect_err(|_| self.close())?;
            self.info.bytes.1.update(|total| total + bytes as u64);
            if self.is_consuming.get() && self.exceeds_share(2 * bytes) {
                self.awaits_socket.set(true);
            }
            if self.awaits_socket.get() {
                self.notify_progress();
                Box::pin(self.wait_for_socket(stream)).await;
            }
            self.resume();
        }
        Ok(())
    }

    /// Empties the buffer, and sends it.
    async fn send_buffer(&self, stream: &ByteStream) -> io::Result<()> {
        let mut buffer = self.buffer.take();
        let bodies = std::mem::take(&mut buffer.bodies);
        let header = if self.wraps_frames.get() { None } else { stream.binary_header(buffer.len()) };
        self.send_frame(stream, buffer.into_frame(header), &bodies).await
    }

    /// Sends the bytes that the socket has not accepted at once.
    async fn send_rest(&self, stream: &ByteStream, parts: Vec<Bytes>) -> io::Result<()> {
        let bytes = parts.iter().map(Bytes::len).sum();
        self.send_frame(stream, OutgoingFrame::from_parts(parts, bytes, None), &[]).await
    }

    async fn send_frame(
        &self,
        stream: &ByteStream,
        frame: OutgoingFrame,
        bodies: &[BodyReference],
    ) -> io::Result<()> {
        let queued_bytes = || share_of(bodies) + self.buffer.borrow().memory_bytes();
        stream.charged_to(&self.client.owner).send_framed(frame, queued_bytes).await
    }

    /// Waits until the socket is writable, unless there is more to send before that.
    async fn wait_for_socket(&self, stream: &ByteStream) {
        let writable = pin!(stream.connection().stream.socket().writable());
        let must_send = pin!(async {
            while self.buffered_bytes() == 0 && !self.is_closed.get() {
                self.wake_writer.notified().await;
            }
            // A steady stream of confirms must not cancel every check.
            reactor::sleep(limits::POLL_INTERVAL).await;
        });
        // The next send or receive reports an error of the socket.
        if matches!(select(writable, must_send).await, Either::Left(_)) {
            self.awaits_socket.set(false);
        }
    }

    #[inline]
    fn exceeds_share(&self, bytes: usize) -> bool {
        bytes * self.messaging.consuming_connections.get() > self.messaging.unread.pool().limit() / 2
    }

    #[inline]
    fn buffered_bytes(&self) -> usize {
        self.buffer.borrow().len()
    }

    /// Appends to the buffer, and returns the number of bytes added.
    fn write(&self, encode: impl FnOnce(&mut OutputBuffer)) -> usize {
        if self.is_sealed.get() {
            return 0;
        }
        let mut buffer = self.buffer.borrow_mut();
        let before = buffer.len();
        if before == 0 {
            buffer.encoded.reserve(self.capacity_hint.get());
            self.wake_writer.notify_one_waiting();
        }
        if self.wraps_frames.get() {
            buffer.put_websocket_message(encode);
        } else {
            encode(&mut buffer);
        }
        buffer.len() - before
    }

    /// Waits for frames, and returns their size. The caller must take the buffer before it yields.
    /// Returns `None` once the output is closed and empty.
    async fn begin_send(&self) -> Option<usize> {
        while self.buffered_bytes() == 0 {
            if self.is_closed.get() {
                return None;
            }
            self.wake_writer.notified().await;
        }
        let buffer = self.buffer.borrow();
        self.capacity_hint.set(buffer.encoded.len().min(limits::OUTPUT_CAPACITY_BYTES_MAX));
        self.sending.set((buffer.len(), self.response_bytes.take()));
        Some(buffer.len())
    }

    /// Continues the deliveries and requests that were waiting for the client.
    fn resume(&self) {
        if self.is_consuming.get() && self.has_capacity() {
            let mut inboxes: Vec<Rc<Inbox>> = self.paused.take().values().filter_map(Weak::upgrade).collect();
            // Start at a random inbox, so that none always gets the capacity first.
            if inboxes.len() > 1 {
                let first = reactor::random_u64() as usize % inboxes.len();
                inboxes.rotate_left(first);
            }
            for inbox in inboxes {
                inbox.resume();
            }
        }
        self.notify_progress();
    }

    /// Charges the recent deliveries to the quotas of the client and its namespaces, and pauses deliveries for the
    /// throttle time.
    fn charge_deliveries(self: &Rc<Self>) {
        if self.uncharged_bytes.get() == 0 || self.is_throttled.get() {
            return;
        }
        let (context, quota) = (&self.messaging.context, Quota::ConsumerByteRate);
        if throttle::client_quota(context, quota, &self.caller()).is_none()
            && namespaces::turn_bytes(context, quota, Subject::Vhost(&self.client.vhost)).is_none()
        {
            return self.uncharged_bytes.set(0);
        }
        self.is_throttled.set(true);
        reactor::spawn(Priority::Latency, "delivery-quota", Rc::clone(self).throttle()).detach();
    }

    async fn throttle(self: Rc<Self>) {
        while let bytes @ 1.. = self.uncharged_bytes.take() {
            let (context, caller) = (&self.messaging.context, self.caller());
            let pause = throttle::charge(context, Quota::ConsumerByteRate, &caller, bytes).await;
            let charges =
                Charges::of(context, Quota::ConsumerByteRate, Subject::Vhost(&self.client.vhost), bytes);
            let pause = pause.max(charges.apply(context).await);
            if !pause.is_zero() {
                context.connections.count_throttle(self.info.peer.connection, pause);
                let _ = reactor::timeout(pause, self.wait_until(|| !self.accepts_deliveries.get())).await;
            }
        }
        self.is_throttled.set(false);
        self.resume();
    }

    fn caller(&self) -> Caller<'_> {
        let user = &self.client.user;
        Caller { peer: &self.info.peer, session: &user.session, client_id: "", key: user.key }
    }
}

impl Drop for Output {
    fn drop(&mut self) {
        self.messaging.consuming_connections.update(|count| count - usize::from(self.is_consuming.get()));
    }
}
