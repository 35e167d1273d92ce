//! Buffers received bytes until they form a frame, and charges large frames to the shard's content pool.

use broker_ledger::{Charge, Owner, Pool};
use bytes::BytesMut;
use reactor::limits::RECV_BUFFER_BYTES;

use crate::{ByteStream, Gateway, limits};

/// The reason why no more input can be received.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InputError {
    /// The connection has ended or failed.
    #[error("the connection is closed")]
    Closed,
    /// The client has not authenticated, and its frame exceeds [`limits::UNAUTHENTICATED_BYTES_MAX`].
    #[error("the first frame is larger than {} bytes", limits::UNAUTHENTICATED_BYTES_MAX)]
    TooLarge,
    /// No memory for the frame became available in the content pool within [`limits::CONTENT_MEMORY_TIMEOUT`].
    #[error("too much memory is held by incomplete messages and open transactions")]
    NoMemory,
}

/// The receiving side of a [`ByteStream`]. It holds no memory while it waits for the start of a frame.
pub struct Input {
    /// The received bytes. The protocol removes complete frames from the front.
    pub buffer: BytesMut,
    stream: ByteStream,
    /// The pool and the client that large frames are charged to, once the client has authenticated.
    account: Option<(Pool, Owner)>,
    memory: Option<Charge>,
}

impl Input {
    /// Creates the input of `stream`. `buffer` holds the bytes that were already received.
    pub fn new(stream: ByteStream, buffer: BytesMut) -> Self {
        Self { buffer, stream, account: None, memory: None }
    }

    /// Records that the client has authenticated. From then on, the protocol must limit the size of frames.
    ///
    /// The connection counts as one request in progress until the input is dropped, because a subscriber may be
    /// silent for any length of time and must not be closed as idle.
    pub fn authenticated(&mut self, gateway: &Gateway, owner: &Owner) {
        let previous = self.account.replace((gateway.content_pool.clone(), owner.clone()));
        assert!(previous.is_none(), "a connection authenticates once");
        self.stream.connection().mark_authenticated();
        self.stream.connection().activity.frame_read(false);
    }

    /// Appends at least one byte to the buffer, and returns how many. `frame_bytes` is the size of the incomplete
    /// frame at the front of the buffer, or 0 if that is unknown. Dropping the future loses no data.
    pub async fn receive(&mut self, frame_bytes: usize) -> Result<usize, InputError> {
        let needed_bytes = frame_bytes.max(self.buffer.len());
        if needed_bytes > limits::UNCHARGED_INPUT_BYTES_MAX {
            Box::pin(self.reserve(needed_bytes)).await?;
        } else if self.memory.take().is_some() || self.buffer.is_empty() {
            self.release_previous_frames();
        }
        self.receive_some(self.memory.is_some()).await
    }

    /// Like [`Self::receive`], for a frame that the caller has charged to the content pool.
    pub async fn receive_charged(&mut self, frame_bytes: usize) -> Result<usize, InputError> {
        // An empty charge makes the next `receive` release the large buffer.
        self.memory = self.account.as_ref().map(|(pool, owner)| pool.empty_charge(owner));
        self.buffer.reserve((frame_bytes + RECV_BUFFER_BYTES).saturating_sub(self.buffer.len()));
        self.receive_some(true).await
    }

    async fn receive_some(&mut self, holds_memory: bool) -> Result<usize, InputError> {
        let connection = self.stream.connection();
        if holds_memory {
            // Mark the frame as in progress, so that the idle check closes a client that stalls while holding memory.
            connection.activity.frame_started();
        }
        let received = self.stream.receive(&mut self.buffer).await;
        connection.activity.frame_blocked();
        let bytes = received.ok_or(InputError::Closed)?;
        connection.count_received(bytes);
        Ok(bytes)
    }

    /// Discards input until the client closes the connection. Closing a socket with unread input resets it, and the
    /// client might then lose the last frames.
    pub async fn discard_rest(&mut self) {
        (self.buffer, self.memory) = (BytesMut::new(), None);
        while self.stream.receive(&mut self.buffer).await.is_some() {
            self.buffer.clear();
            reactor::yield_if_needed().await;
        }
    }

    /// Moves the buffered bytes out of the allocation that they share with earlier frames.
    fn release_previous_frames(&mut self) {
        self.buffer = BytesMut::from(&self.buffer[..]);
    }

    async fn reserve(&mut self, needed_bytes: usize) -> Result<(), InputError> {
        let Some((pool, owner)) = self.account.clone() else {
            return (needed_bytes <= limits::UNAUTHENTICATED_BYTES_MAX)
                .then_some(())
                .ok_or(InputError::TooLarge);
        };
        let (bytes, started) =
            (needed_bytes.next_multiple_of(limits::UNCHARGED_INPUT_BYTES_MAX), reactor::now());
        if self.memory.take_if(|memory| memory.bytes() > bytes).is_some() {
            self.release_previous_frames();
        }
        loop {
            if !self.memory.as_mut().is_some_and(|memory| memory.try_grow_to(bytes))
                && let Some(memory) = pool.try_charge_message(&owner, bytes)
            {
                self.memory = Some(memory);
            }
            if self.memory.as_ref().is_some_and(|memory| memory.bytes() == bytes) {
                // The last receive may include the start of the next frame.
                self.buffer.reserve(bytes + RECV_BUFFER_BYTES - self.buffer.len());
                return Ok(());
            }
            if started.elapsed() >= limits::CONTENT_MEMORY_TIMEOUT {
                return Err(InputError::NoMemory);
            }
            reactor::sleep(limits::POLL_INTERVAL).await;
        }
    }
}

impl Drop for Input {
    fn drop(&mut self) {
        if self.account.is_some() {
            self.stream.connection().activity.request_completed();
        }
    }
}
