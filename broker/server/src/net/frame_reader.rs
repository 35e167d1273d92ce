//! Reads request frames from a connection. The protocol determines where each frame ends.
//!
//! Frames are charged to the shard's [request budget](broker_shard::budgets::requests) chunk by chunk, before
//! each chunk is read. Small frames are copied out of the reactor's provided buffers, so an idle connection
//! owns no buffer. They are charged only when complete, so that a few initial bytes cannot tie up shared
//! memory.
//!
//! The remainder of a larger frame is received directly into a pooled buffer, from which its records are
//! later staged. Data that follows the frame lands in the same buffer, so consecutive large frames are
//! received without a copy. [`FrameReader::read_ahead`] does the same for a run of smaller frames.

use std::marker::PhantomData;
use std::rc::Rc;

use broker_security::limits::TOKEN_FRAME_BYTES_MAX;
use broker_security::transport::Transport;
use broker_shard::budgets::permit::RequestPermit;
use broker_shard::budgets::requests::{ConnectionBudget, RequestClass};
use bytes::Bytes;
use reactor::PoolBuffer;

use crate::context::Context;
use crate::limits;
use crate::net::connection::Connection;
use crate::net::connections::Activity;
use crate::net::pending::PendingBytes;
use crate::net::protocol::Protocol;

const BUFFER_GROWTH_FACTOR: usize = 16;
/// The size up to which a frame is always copied out of a pooled buffer. A small append keeps its frame until it
/// is acknowledged.
const COPIED_FRAME_BYTES_MAX: usize = 8 << 10;

/// A request frame and its memory charge.
pub struct Frame {
    /// The frame's bytes, without its prefix.
    pub bytes: Bytes,
    /// The memory of the frame, which is released on drop.
    pub permit: RequestPermit,
}

/// The start of a frame, as parsed by [`Protocol::frame_head`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameHead<K> {
    /// The number of leading bytes that are dropped from the frame, such as a length prefix.
    pub prefix_len: u8,
    /// The frame's length, excluding the prefix.
    pub len: usize,
    /// The class of the memory to which the frame is charged.
    pub class: RequestClass,
    /// Whether the frame may share its allocation with other frames that arrived in the same receive. This
    /// saves a copy, but suits only requests that release their frame promptly.
    pub may_share_buffer: bool,
    /// The protocol's own description of the frame.
    pub kind: K,
}

impl<K> FrameHead<K> {
    /// Returns the length of the frame including its prefix.
    fn end(&self) -> usize {
        usize::from(self.prefix_len) + self.len
    }
}

/// The reason why no further frame can be read.
#[derive(Debug)]
pub enum FrameError {
    /// The peer closed the connection between two frames.
    Closed,
    /// The connection failed, or the peer closed it in the middle of a frame.
    Io(std::io::Error),
    /// The frame declares this length, which is invalid or too large.
    Length(i32),
}

/// Reads the frames of one connection.
pub struct FrameReader<P> {
    stream: Rc<Transport>,
    /// Bytes that were received after the last frame.
    pending: PendingBytes,
    /// Bytes that were received ahead or after a large frame, in a pooled buffer. If set, it is not empty and
    /// `pending` is.
    block: Option<PoolBuffer>,
    frame_bytes_max: usize,
    budget: ConnectionBudget,
    context: Rc<Context>,
    protocol: PhantomData<P>,
}

impl<P: Protocol> FrameReader<P> {
    /// Creates the reader for a connection, which must have only one.
    pub fn new(connection: &Connection) -> Self {
        let Connection { context, stream, .. } = connection.clone();
        FrameReader {
            budget: context
                .shard
                .request_budget
                .register(stream.socket().clone(), connection.peer().address()),
            frame_bytes_max: context.config.network.socket_request_max_bytes as usize,
            stream,
            pending: PendingBytes::default(),
            block: None,
            context,
            protocol: PhantomData,
        }
    }

    /// Reads the head of the next frame, calling `progress` whenever data has arrived. Nothing is charged,
    /// because the buffered bytes fit in the per-connection allowance. The head of a small frame is returned
    /// only once the whole frame has arrived.
    pub async fn read_head(&mut self, progress: impl Fn()) -> Result<FrameHead<P::FrameKind>, FrameError> {
        loop {
            if let Some(head) = self.buffered_head(&progress)? {
                return Ok(head);
            }
            self.receive_some().await?;
        }
    }

    /// Unless the next head is buffered, waits for data and receives up to [`limits::FRAME_RECEIVE_BYTES`] at once,
    /// calling `progress` like [`Self::read_head`]. This is not cancel safe.
    ///
    /// The data is not charged yet, so it is received only if a pooled buffer is free. None is held while waiting.
    pub async fn read_ahead(&mut self, progress: impl Fn()) -> Result<(), FrameError> {
        if self.buffered_head(progress)?.is_some() {
            return Ok(());
        }
        self.stream.readable().await.map_err(FrameError::Io)?;
        let Some(mut block) = self.context.shard.pooled_frame_buffer(limits::FRAME_SMALL_BYTES) else {
            return Ok(());
        };
        block.extend_from_slice(&std::mem::take(&mut self.pending));
        block.set_spare_capacity(limits::FRAME_RECEIVE_BYTES);
        self.stream.recv_now(&mut block).await.map_err(FrameError::Io)?;
        block.set_spare_capacity(usize::MAX);
        self.keep_leftover(block);
        Ok(())
    }

    /// Returns the next head if it needs no further receive. Otherwise, releases the pooled buffer.
    fn buffered_head(&mut self, progress: impl Fn()) -> Result<Option<FrameHead<P::FrameKind>>, FrameError> {
        let buffered = self.block.as_deref().unwrap_or(&self.pending);
        if !buffered.is_empty() {
            progress();
        }
        let head = P::frame_head(buffered, self.frame_bytes_max)?
            .filter(|head| head.len > limits::FRAME_SMALL_BYTES || buffered.len() >= head.end());
        if let Some(block) = self.block.take_if(|_| head.is_none()) {
            self.pending.extend_from_slice(&block);
        }
        Ok(head)
    }

    /// Reads a frame of up to `bytes_max` bytes without charging it. Used during authentication, which has a timeout, so
    /// that a client without credentials cannot take the request memory of others.
    pub async fn read_uncharged(&mut self, bytes_max: usize) -> Result<Bytes, FrameError> {
        assert!(bytes_max <= TOKEN_FRAME_BYTES_MAX);
        if let Some(block) = self.block.take() {
            self.pending.extend_from_slice(&block);
        }
        let before = self.stream.socket().transferred_bytes();
        let raw_bytes_max = 2 * bytes_max.max(limits::FRAME_SMALL_BYTES) as u64;
        loop {
            if let Some(frame) =
                P::frame_head(&self.pending, bytes_max)?.and_then(|head| self.take_buffered(&head))
            {
                return Ok(frame);
            }
            // Bound the raw bytes too: a TLS peer could interleave endless records that carry no data.
            if self.stream.socket().transferred_bytes() - before > raw_bytes_max {
                return Err(FrameError::Io(std::io::ErrorKind::InvalidData.into()));
            }
            self.receive_some().await?;
        }
    }

    /// Returns the bytes that were received after the last frame, so that another reader can continue.
    pub fn into_buffered(self) -> Vec<u8> {
        self.block.as_ref().map_or_else(|| self.pending.to_vec(), |block| block.to_vec())
    }

    /// Charges and reads the frame that starts with `head`. Updates `activity` to show whether the frame is
    /// waiting for the client or for the broker.
    pub async fn read_frame(
        &mut self,
        head: &FrameHead<P::FrameKind>,
        activity: &Activity,
    ) -> Result<Frame, FrameError> {
        let len = head.len;
        let mut permit = self.budget.begin_frame(len, head.class).await;
        let bytes = match self.take_buffered(head) {
            Some(bytes) => {
                self.budget.reserve_chunk(&mut permit, len, len).await;
                Ok(bytes)
            }
            None => self.receive_rest(head, &mut permit, activity).await,
        };
        self.budget.end_frame();
        Ok(Frame { bytes: bytes?, permit })
    }

    /// Returns the frame if it is fully buffered. A large frame in a pooled buffer is not returned here,
    /// because it can stay in place.
    fn take_buffered(&mut self, head: &FrameHead<P::FrameKind>) -> Option<Bytes> {
        if let Some(mut block) = self.block.take_if(|_| head.len <= limits::FRAME_SMALL_BYTES) {
            block.skip(head.prefix_len.into());
            let frame = if head.may_share_buffer && head.len > COPIED_FRAME_BYTES_MAX {
                block.split_to(head.len)
            } else {
                // The request may wait for a long time and must not pin the pooled buffer.
                let frame = Bytes::copy_from_slice(&block[..head.len]);
                block.skip(head.len);
                frame
            };
            self.keep_leftover(block);
            return Some(frame);
        }
        self.pending.take_frame(head)
    }

    /// Returns a buffer for a partial frame, filled with the bytes received so far. An existing pooled buffer
    /// may hold more than has been charged, which is acceptable because the pool is bounded.
    fn start_body(&mut self, head: &FrameHead<P::FrameKind>, permit: &RequestPermit) -> PoolBuffer {
        let (prefix_len, len) = (usize::from(head.prefix_len), head.len);
        // While many frames are partial, grow the buffer only as data arrives.
        let preallocate = len <= limits::FRAME_BUFFER_BYTES || permit.may_preallocate();
        let len = if preallocate { len } else { limits::FRAME_BUFFER_BYTES };
        let Some(mut block) = self.block.take() else {
            let mut body = self.context.shard.frame_buffer(len);
            body.extend_from_slice(&self.pending[prefix_len..]);
            self.pending = PendingBytes::default();
            return body;
        };
        block.skip(prefix_len);
        if block.capacity() < len {
            let mut larger = self.context.shard.frame_buffer(len);
            larger.extend_from_slice(&block);
            block = larger;
        }
        block
    }

    /// Keeps the bytes that were received after a frame, if there are any.
    fn keep_leftover(&mut self, block: PoolBuffer) {
        self.block = (!block.is_empty()).then_some(block);
    }

    /// Ensures that `body`, part of a frame of `len` bytes, has space for `additional` more. The frame may
    /// never complete, so the buffer grows by a bounded factor. The factor is large because each step copies
    /// the data to new pages, whereas pages that are never written use no memory.
    async fn grow_buffer(body: PoolBuffer, additional: usize, len: usize) -> PoolBuffer {
        if body.capacity() - body.len() >= additional {
            return body;
        }
        let mut larger =
            PoolBuffer::plain(len.min((body.len() + additional).max(BUFFER_GROWTH_FACTOR * body.len())));
        for part in body.chunks(limits::FRAME_RECEIVE_BYTES) {
            larger.extend_from_slice(part);
            reactor::yield_if_needed().await;
        }
        larger
    }

    async fn receive_rest(
        &mut self,
        head: &FrameHead<P::FrameKind>,
        permit: &mut RequestPermit,
        activity: &Activity,
    ) -> Result<Bytes, FrameError> {
        let (mut body, len) = (self.start_body(head, permit), head.len);
        loop {
            let received = body.len().min(len);
            activity.frame_blocked();
            let chunk = self.budget.reserve_chunk(permit, received, len).await;
            if chunk == 0 {
                break;
            }
            activity.frame_started();
            body = Self::grow_buffer(body, chunk, len).await;
            // Also bound how much data beyond the end of the frame this receive may copy.
            let receive_max =
                if chunk < limits::BULK_BYTES { limits::BULK_BYTES } else { limits::FRAME_RECEIVE_BYTES };
            body.set_spare_capacity(receive_max.max(permit.bytes() - received));
            let (result, filled) =
                self.context.bulk_receives.receive(&self.stream, &self.budget, body, chunk).await;
            body = filled;
            body.set_spare_capacity(usize::MAX);
            if result.map_err(FrameError::Io)? < chunk {
                return Err(FrameError::Io(std::io::ErrorKind::UnexpectedEof.into()));
            }
        }
        let frame = body.split_to(len);
        self.keep_leftover(body);
        Ok(frame)
    }

    async fn receive_some(&mut self) -> Result<(), FrameError> {
        if self
            .stream
            .recv(|received| self.pending.extend_from_slice(received))
            .await
            .map_err(FrameError::Io)?
            > 0
        {
            return Ok(());
        }
        if self.pending.is_empty() {
            Err(FrameError::Closed)
        } else {
            Err(FrameError::Io(std::io::ErrorKind::UnexpectedEof.into()))
        }
    }
}
