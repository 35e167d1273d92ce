//! Reads request frames from a connection. Each frame is a four-byte length followed by that many bytes.
//!
//! Frames are charged to the shard's [request budget](broker_shard::budgets::requests) chunk by chunk, before
//! each chunk is read. Small frames are copied out of the reactor's provided buffers, so an idle connection
//! owns no buffer. They are charged only when complete, so that a few initial bytes cannot tie up shared
//! memory.
//!
//! The remainder of a larger frame is received directly into a pooled buffer, from which its records are
//! later staged. Data that follows the frame lands in the same buffer, so consecutive large frames are
//! received without a copy.

use std::rc::Rc;

use broker_security::transport::Transport;
use broker_shard::budgets::requests::{ConnectionBudget, FrameCharge, RequestClass};
use broker_shard::shard::Shard;
use bytes::Bytes;
use reactor::PoolBuffer;
use wire::kafka::ApiKey;

use crate::limits;
use crate::net::connections::Activity;
use crate::net::pending::PendingBytes;

/// A request frame and its memory charge.
pub struct Frame {
    /// The frame's bytes, without the length prefix.
    pub bytes: Bytes,
    /// The charge against the shard's request budget, which is released on drop.
    pub charge: FrameCharge,
}

/// The length and API key of the next frame. For a small frame, it is available only once the whole frame has
/// arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameHead {
    /// The frame's length, excluding the length prefix.
    len: usize,
    /// The API key, or `None` if it is missing or unknown.
    key: Option<ApiKey>,
}

impl FrameHead {
    /// Parses the start of a frame. Returns `None` if more data is needed.
    fn parse(buffered: &[u8], frame_bytes_max: usize) -> Result<Option<FrameHead>, FrameError> {
        let Some((prefix, rest)) = buffered.split_first_chunk::<4>() else { return Ok(None) };
        let claimed = i32::from_be_bytes(*prefix);
        let len = usize::try_from(claimed).ok().filter(|len| *len > 0 && *len <= frame_bytes_max);
        let len = len.ok_or(FrameError::Length(claimed))?;
        let needed = if len <= limits::FRAME_SMALL_BYTES { len } else { size_of::<i16>() };
        if rest.len() < needed {
            return Ok(None);
        }
        // The frame may be too short to contain an API key.
        let key = rest.first_chunk::<2>().and_then(|key| ApiKey::try_from(i16::from_be_bytes(*key)).ok());
        if len > limits::FRAME_WITHOUT_RECORDS_BYTES_MAX && key != Some(ApiKey::Produce) {
            return Err(FrameError::Length(claimed));
        }
        Ok(Some(FrameHead { len, key }))
    }

    /// Returns whether running the request late could overwrite a newer one that the client has since sent on
    /// another connection.
    pub fn may_be_outdated(&self) -> bool {
        self.key == Some(ApiKey::OffsetCommit)
    }

    /// Returns whether the frame is an `ApiVersions` request.
    pub fn is_api_versions(&self) -> bool {
        self.key == Some(ApiKey::ApiVersions)
    }

    /// Returns whether the frame is a `SaslHandshake` request.
    pub fn is_sasl_handshake(&self) -> bool {
        self.key == Some(ApiKey::SaslHandshake)
    }

    /// Returns whether the request may start before earlier requests have completed.
    pub fn is_pipelined(&self) -> bool {
        self.key == Some(ApiKey::Produce)
    }
}

/// The reason why no further frame can be read.
#[derive(Debug)]
pub enum FrameError {
    /// The peer closed the connection between two frames.
    Closed,
    /// The connection failed, or the peer closed it in the middle of a frame.
    Io(std::io::Error),
    /// The length prefix is zero, negative or too large.
    Length(i32),
}

/// Reads the frames of one connection.
pub struct FrameReader {
    stream: Rc<Transport>,
    /// Bytes that were received after the last frame.
    pending: PendingBytes,
    /// Bytes that were received after a large frame, in that frame's buffer. If set, it is not empty and
    /// `pending` is.
    block: Option<PoolBuffer>,
    frame_bytes_max: usize,
    budget: ConnectionBudget,
    shard: Rc<Shard>,
}

impl FrameReader {
    /// Creates a reader. `frame_bytes_max` is `socket.request.max.bytes`.
    pub fn new(
        stream: Rc<Transport>,
        budget: ConnectionBudget,
        frame_bytes_max: usize,
        shard: Rc<Shard>,
    ) -> FrameReader {
        FrameReader { stream, pending: PendingBytes::default(), block: None, frame_bytes_max, budget, shard }
    }

    /// Reads the head of the next frame, calling `progress` whenever data has arrived. Nothing is charged,
    /// because the buffered bytes fit in the per-connection allowance.
    pub async fn read_head(&mut self, progress: impl Fn()) -> Result<FrameHead, FrameError> {
        loop {
            let buffered = self.block.as_deref().unwrap_or(&self.pending);
            if !buffered.is_empty() {
                progress();
            }
            if let Some(head) = FrameHead::parse(buffered, self.frame_bytes_max)? {
                return Ok(head);
            }
            if let Some(block) = self.block.take() {
                self.pending.extend_from_slice(&block);
            }
            self.receive_some().await?;
        }
    }

    /// Reads a small frame of up to `bytes_max` bytes without charging it. Used during authentication.
    pub async fn read_uncharged(&mut self, bytes_max: usize) -> Result<Bytes, FrameError> {
        assert!(bytes_max <= limits::FRAME_SMALL_BYTES);
        if let Some(block) = self.block.take() {
            self.pending.extend_from_slice(&block);
        }
        let before = self.stream.socket().transferred_bytes();
        loop {
            if let Some(frame) =
                FrameHead::parse(&self.pending, bytes_max)?.and_then(|head| self.take_buffered(head.len))
            {
                return Ok(frame);
            }
            // Bound the raw bytes too: a TLS peer could interleave endless records that carry no data.
            if self.stream.socket().transferred_bytes() - before > 2 * limits::FRAME_SMALL_BYTES as u64 {
                return Err(FrameError::Io(std::io::ErrorKind::InvalidData.into()));
            }
            self.receive_some().await?;
        }
    }

    /// Charges and reads the frame that starts with `head`. Updates `activity` to show whether the frame is
    /// waiting for the client or for the broker.
    pub async fn read_frame(&mut self, head: FrameHead, activity: &Activity) -> Result<Frame, FrameError> {
        let FrameHead { len, key } = head;
        let mut charge =
            self.budget.begin_frame(len, key.map_or(RequestClass::Other, RequestClass::from)).await;
        let bytes = match self.take_buffered(len) {
            Some(bytes) => {
                self.budget.reserve_chunk(&mut charge, len, len).await;
                Ok(bytes)
            }
            None => self.receive_rest(len, &mut charge, activity).await,
        };
        self.budget.end_frame();
        Ok(Frame { bytes: bytes?, charge })
    }

    /// Returns the frame if it is fully buffered. A large frame in a pooled buffer is not returned here,
    /// because it can stay in place.
    fn take_buffered(&mut self, len: usize) -> Option<Bytes> {
        if let Some(mut block) = self.block.take_if(|_| len <= limits::FRAME_SMALL_BYTES) {
            // Copy the frame. The request may wait for a long time and must not pin the pooled buffer.
            let frame = Bytes::copy_from_slice(&block[4..4 + len]);
            block.skip(4 + len);
            self.keep_leftover(block);
            return Some(frame);
        }
        self.pending.take_frame(len)
    }

    /// Returns a buffer for a partial frame, filled with the bytes received so far. An existing pooled buffer
    /// may hold more than has been charged, which is acceptable because the pool is bounded.
    fn start_body(&mut self, len: usize, charge: &FrameCharge) -> PoolBuffer {
        // If the declared frames exceed the free memory, grow the buffer only as data arrives.
        let preallocate = len <= limits::FRAME_BUFFER_BYTES || self.budget.covers_partial_frames(charge);
        let len = if preallocate { len } else { limits::FRAME_BUFFER_BYTES };
        let Some(mut block) = self.block.take() else {
            let mut body = self.allocate(len);
            body.extend_from_slice(&self.pending[4..]);
            self.pending = PendingBytes::default();
            return body;
        };
        block.skip(4);
        if block.capacity() < len {
            let mut larger = self.allocate(len);
            larger.extend_from_slice(&block);
            block = larger;
        }
        block
    }

    /// Allocates a buffer for a frame. A pooled buffer also has space for the data that follows the frame.
    fn allocate(&self, len: usize) -> PoolBuffer {
        let pooled = if len <= limits::FRAME_BUFFER_BYTES {
            self.shard.frame_buffers.take(limits::FRAME_BUFFER_BYTES)
        } else {
            None
        };
        pooled.unwrap_or_else(|| PoolBuffer::plain(len))
    }

    /// Keeps the bytes that were received after a frame, if there are any.
    fn keep_leftover(&mut self, block: PoolBuffer) {
        self.block = (!block.is_empty()).then_some(block);
    }

    /// Ensures that `body`, part of a frame of `len` bytes, has space for `additional` more. The buffer at
    /// most doubles beyond what is needed, because the frame may never complete.
    async fn grow_buffer(body: PoolBuffer, additional: usize, len: usize) -> PoolBuffer {
        if body.capacity() - body.len() >= additional {
            return body;
        }
        let mut larger = PoolBuffer::plain(len.min((body.len() + additional).max(2 * body.len())));
        for part in body.chunks(limits::FRAME_RECEIVE_BYTES) {
            larger.extend_from_slice(part);
            reactor::yield_if_needed().await;
        }
        larger
    }

    async fn receive_rest(
        &mut self,
        len: usize,
        charge: &mut FrameCharge,
        activity: &Activity,
    ) -> Result<Bytes, FrameError> {
        let mut body = self.start_body(len, charge);
        loop {
            let received = body.len().min(len);
            activity.frame_blocked();
            let chunk = self.budget.reserve_chunk(charge, received, len).await;
            if chunk == 0 {
                break;
            }
            activity.frame_started();
            body = Self::grow_buffer(body, chunk, len).await;
            // Also bound how much data beyond the end of the frame this receive may copy.
            let receive_max =
                if chunk < limits::BULK_BYTES { limits::BULK_BYTES } else { limits::FRAME_RECEIVE_BYTES };
            body.set_spare_capacity(receive_max.max(charge.bytes() - received));
            let source = (&*self.stream, &self.budget);
            let (result, filled) = self.shard.bulk_receives.receive(source, body, chunk).await;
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
