//! The frames that a connection has yet to send. They leave in the order in which they become ready.
//!
//! A read reserves memory before it starts. Once its response is queued, the connection layer takes over: it charges
//! the output of a client that is not reading, and closes such connections when that pool is full.

use std::cell::{Cell, RefCell};
use std::mem;

use broker_ledger::{Charge, Owner, Pool};
use broker_server::net::connection::Connection;
use broker_server::net::outgoing::OutgoingFrame;
use bytes::Bytes;
use reactor::Instant;
use reactor::sync::{Notify, Permit, Semaphore};
use wire_rocketmq::Command;

use crate::limits::{COPIED_BODY_BYTES_MAX, OUTPUT_BYTES_MAX, OUTPUT_HOLD_TIMEOUT};

/// The output of one connection.
pub(crate) struct Output {
    /// The queued bytes that precede `tail`.
    parts: RefCell<Vec<Bytes>>,
    tail: RefCell<Vec<u8>>,
    /// The bytes that are queued or being sent.
    unsent_bytes: Cell<usize>,
    reads: Semaphore,
    held_until: Cell<Option<Instant>>,
    is_finished: Cell<bool>,
    filled: Notify,
    drained: Notify,
}

/// The memory for a response that is being built. It is released on drop.
pub(crate) struct OutputPermit {
    _turn: Permit,
    _charge: Charge,
}

impl Output {
    pub(crate) fn new() -> Self {
        Self {
            parts: RefCell::default(),
            tail: RefCell::default(),
            unsent_bytes: Cell::new(0),
            reads: Semaphore::new(OUTPUT_BYTES_MAX as u64),
            held_until: Cell::new(None),
            is_finished: Cell::new(false),
            filled: Notify::new(),
            drained: Notify::new(),
        }
    }

    /// Queues a frame. Returns `false` if the connection can no longer send.
    pub(crate) fn write(&self, command: Command) -> bool {
        if self.is_finished.get() {
            return false;
        }
        let mut tail = self.tail.borrow_mut();
        let start = tail.len();
        command.encode_head(&mut tail);
        self.unsent_bytes.update(|bytes| bytes + tail.len() - start + command.body.len());
        if command.body.len() <= COPIED_BODY_BYTES_MAX {
            tail.extend_from_slice(&command.body);
        } else {
            self.parts.borrow_mut().extend([Bytes::from(mem::take(&mut *tail)), command.body]);
        }
        self.filled.notify_all();
        true
    }

    /// Waits until the client has read enough for another request to start.
    pub(crate) async fn wait_for_room(&self) {
        while self.unsent_bytes.get() >= OUTPUT_BYTES_MAX && !self.is_finished.get() {
            self.drained.notified().await;
        }
    }

    /// Waits until a response of about `bytes` may be built. This method is cancel safe.
    pub(crate) async fn reserve(&self, pool: &Pool, owner: &Owner, bytes: usize) -> OutputPermit {
        let turn = self.reads.acquire(bytes.min(OUTPUT_BYTES_MAX) as u64).await;
        self.wait_for_room().await;
        OutputPermit { _turn: turn, _charge: pool.charge(owner, bytes).await }
    }

    /// Delays all frames until [`Self::finish`], or for at most [`OUTPUT_HOLD_TIMEOUT`].
    pub(crate) fn hold(&self) {
        self.held_until.set(Some(reactor::now() + OUTPUT_HOLD_TIMEOUT));
    }

    /// Returns whether [`Self::hold`] was called.
    pub(crate) fn was_held(&self) -> bool {
        self.held_until.get().is_some()
    }

    /// Accepts no further frames.
    pub(crate) fn finish(&self) {
        self.is_finished.set(true);
        self.filled.notify_all();
        self.drained.notify_all();
    }

    /// Sends frames until the output is finished and empty, or the connection fails.
    pub(crate) async fn send_to(&self, connection: &Connection) -> std::io::Result<()> {
        let mut frames = Vec::new();
        loop {
            let bytes = self.unsent_bytes.get();
            if bytes == 0 {
                if self.is_finished.get() {
                    return Ok(());
                }
                self.filled.notified().await;
                continue;
            }
            if let Some(until) = self.held_until.get()
                && reactor::now() < until
                && !self.is_finished.get()
            {
                let _ = reactor::timeout(until.since(reactor::now()), self.filled.notified()).await;
                continue;
            }
            let mut parts = self.parts.take();
            parts.push(Bytes::from(self.tail.take()));
            frames.push(OutgoingFrame::from_parts(parts, bytes, None));
            connection.send(&mut frames, || self.unsent_bytes.get() - bytes).await?;
            self.unsent_bytes.update(|unsent| unsent - bytes);
            self.drained.notify_all();
        }
    }
}
