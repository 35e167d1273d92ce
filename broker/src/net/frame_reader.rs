//! Frames from a connection: a four-byte length, then so many bytes.
//!
//! What is read is charged to the shard's request budget before ([`crate::shard::budgets::requests`]), step by step. Small frames are copied out of the reactor's provided buffers, so an idle connection
//! owns no buffer; one is charged when it is whole, for a few bytes that begin it must not hold what others need. The rest of
//! a larger frame is received straight into a block of the shard's pool, from which its records are later staged, and so is
//! what has arrived behind it: a client that sends large frames one behind the other has them received and laid down one behind
//! the other, without a copy.

use std::rc::Rc;

use bytes::Bytes;
use reactor::PoolBuffer;
use wire::kafka::ApiKey;

use crate::limits;
use crate::net::connections::Activity;
use crate::net::pending::Pending;
use crate::shard::budgets::requests::{Charge, Of, Share};
use crate::shard::shard::Shard;
use crate::transport::Transport;

/// A frame without its length prefix, and the memory it is charged with until it is dropped.
pub struct Frame {
    /// The bytes after the length prefix.
    pub bytes: Bytes,
    /// Given back to the shard's request budget on drop.
    pub charge: Charge,
}

/// What is known of a frame when it begins, and all of it has arrived if it is small.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head {
    /// Bytes after the length prefix.
    len: usize,
    /// None: no request that is known.
    key: Option<ApiKey>,
}

impl Head {
    /// `None` while too little has arrived.
    fn of(arrived: &[u8], frame_bytes_max: usize) -> Result<Option<Head>, FrameError> {
        let Some((prefix, rest)) = arrived.split_first_chunk::<4>() else { return Ok(None) };
        let claimed = i32::from_be_bytes(*prefix);
        let len = usize::try_from(claimed).ok().filter(|len| *len > 0 && *len <= frame_bytes_max);
        let len = len.ok_or(FrameError::Length(claimed))?;
        let awaited = if len <= limits::FRAME_SMALL_BYTES { len } else { size_of::<i16>() };
        if rest.len() < awaited {
            return Ok(None);
        }
        // It may be too short to say what it is.
        let key = rest.first_chunk::<2>().and_then(|key| ApiKey::try_from(i16::from_be_bytes(*key)).ok());
        if len > limits::FRAME_WITHOUT_RECORDS_BYTES_MAX && key != Some(ApiKey::Produce) {
            return Err(FrameError::Length(claimed));
        }
        Ok(Some(Head { len, key }))
    }

    /// Whether it would undo what its client has asked for since over another connection.
    pub fn may_be_outdated(&self) -> bool {
        self.key == Some(ApiKey::OffsetCommit)
    }

    /// Whether it only asks what the broker speaks.
    pub fn asks_versions(&self) -> bool {
        self.key == Some(ApiKey::ApiVersions)
    }

    /// Whether it begins a login.
    pub fn logs_in(&self) -> bool {
        self.key == Some(ApiKey::SaslHandshake)
    }

    /// Whether it begins before the requests before it are answered.
    pub fn runs_ahead(&self) -> bool {
        self.key == Some(ApiKey::Produce)
    }
}

/// Why no further frame comes.
#[derive(Debug)]
pub enum FrameError {
    /// The peer closed between two frames.
    Closed,
    /// The peer closed, or the connection broke, inside a frame.
    Io(std::io::Error),
    /// A zero, negative or too large length.
    Length(i32),
}

/// Reads frames of one connection.
pub struct FrameReader {
    stream: Rc<Transport>,
    /// Bytes that arrived behind the last frame.
    pending: Pending,
    /// The same, behind a large frame: never empty, and then nothing is pending.
    block: Option<PoolBuffer>,
    frame_bytes_max: usize,
    share: Share,
    shard: Rc<Shard>,
}

impl FrameReader {
    /// `frame_bytes_max` is `socket.request.max.bytes`.
    pub fn new(stream: Rc<Transport>, share: Share, frame_bytes_max: usize, shard: Rc<Shard>) -> FrameReader {
        FrameReader { stream, pending: Pending::default(), block: None, frame_bytes_max, share, shard }
    }

    /// The beginning of the next frame, or why there is none. Nothing is charged: it is within what any connection may cost.
    /// `progress` is called when bytes have arrived.
    pub async fn head(&mut self, progress: impl Fn()) -> Result<Head, FrameError> {
        loop {
            let arrived = self.block.as_deref().unwrap_or(&self.pending);
            if !arrived.is_empty() {
                progress();
            }
            if let Some(head) = Head::of(arrived, self.frame_bytes_max)? {
                return Ok(head);
            }
            if let Some(block) = self.block.take() {
                self.pending.extend_from_slice(&block);
            }
            self.receive_some().await?;
        }
    }

    /// The next frame, of a login: it is small, and charged to nobody.
    pub async fn uncharged(&mut self, bytes_max: usize) -> Result<Bytes, FrameError> {
        assert!(bytes_max <= limits::FRAME_SMALL_BYTES);
        if let Some(block) = self.block.take() {
            self.pending.extend_from_slice(&block);
        }
        let before = self.stream.socket().moved_bytes();
        loop {
            if let Some(frame) = Head::of(&self.pending, bytes_max)?.and_then(|head| self.arrived(head.len)) {
                return Ok(frame);
            }
            // Between its bytes TLS may be given other work without end.
            if self.stream.socket().moved_bytes() - before > 2 * limits::FRAME_SMALL_BYTES as u64 {
                return Err(FrameError::Io(std::io::ErrorKind::InvalidData.into()));
            }
            self.receive_some().await?;
        }
    }

    /// The frame that begins so. `activity`, which waits, is told when the client is waited for.
    pub async fn rest(&mut self, head: Head, activity: &Activity) -> Result<Frame, FrameError> {
        let Head { len, key } = head;
        let mut charge = self.share.begin(len, key.map_or(Of::Other, Of::from)).await;
        let bytes = match self.arrived(len) {
            Some(bytes) => {
                self.share.go_on(&mut charge, len, len).await;
                Ok(bytes)
            }
            None => self.receive_rest(len, &mut charge, activity).await,
        };
        self.share.end();
        Ok(Frame { bytes: bytes?, charge })
    }

    /// A frame that is there as a whole, unless it is a large one that lies in a block: that may stay.
    fn arrived(&mut self, len: usize) -> Option<Bytes> {
        if let Some(mut block) = self.block.take_if(|_| len <= limits::FRAME_SMALL_BYTES) {
            // It may wait for long, and must not keep the block.
            let frame = Bytes::copy_from_slice(&block[4..4 + len]);
            block.skip(4 + len);
            self.keep(block);
            return Some(frame);
        }
        self.pending.take_frame(len)
    }

    /// Memory for a frame of which a part is there, and that part. What lies in a block already may be more than is charged for:
    /// it is the pool's, which is bounded.
    fn begun(&mut self, len: usize, charge: &Charge) -> PoolBuffer {
        // While more is announced than there is room for it gets its memory as it comes.
        let has_room = len <= limits::FRAME_BUFFER_BYTES || self.share.has_room_for_all(charge);
        let len = if has_room { len } else { limits::FRAME_BUFFER_BYTES };
        let Some(mut block) = self.block.take() else {
            let mut body = self.block(len);
            body.extend_from_slice(&self.pending[4..]);
            self.pending = Pending::default();
            return body;
        };
        block.skip(4);
        if block.capacity() < len {
            let mut larger = self.block(len);
            larger.extend_from_slice(&block);
            block = larger;
        }
        block
    }

    /// Memory for a frame, with room for what comes behind it if it is the pool's.
    fn block(&self, len: usize) -> PoolBuffer {
        let pooled = if len <= limits::FRAME_BUFFER_BYTES {
            self.shard.frames.take(limits::FRAME_BUFFER_BYTES)
        } else {
            None
        };
        pooled.unwrap_or_else(|| PoolBuffer::plain(len))
    }

    /// Keeps what has arrived behind a frame.
    fn keep(&mut self, block: PoolBuffer) {
        self.block = (!block.is_empty()).then_some(block);
    }

    /// What has come of a frame of `len` bytes, with room for `more`. Memory for a frame that may never come whole is no more than
    /// twice what has come.
    async fn enlarged(body: PoolBuffer, more: usize, len: usize) -> PoolBuffer {
        if body.capacity() - body.len() >= more {
            return body;
        }
        let mut larger = PoolBuffer::plain(len.min((body.len() + more).max(2 * body.len())));
        for part in body.chunks(limits::FRAME_RECEIVE_BYTES) {
            larger.extend_from_slice(part);
            reactor::give_way().await;
        }
        larger
    }

    async fn receive_rest(
        &mut self,
        len: usize,
        charge: &mut Charge,
        activity: &Activity,
    ) -> Result<Bytes, FrameError> {
        let mut body = self.begun(len, charge);
        loop {
            let have = body.len().min(len);
            activity.frame_waits();
            let step = self.share.go_on(charge, have, len).await;
            if step == 0 {
                break;
            }
            activity.frame_started();
            body = Self::enlarged(body, step, len).await;
            // Also of what comes behind the frame no more is copied than this step may.
            let most =
                if step < limits::BULK_BYTES { limits::BULK_BYTES } else { limits::FRAME_RECEIVE_BYTES };
            body.leave_room(most.max(charge.bytes() - have));
            let from = (&*self.stream, &self.share);
            let (result, filled) = self.shard.bulk_receives.receive(from, body, step).await;
            body = filled;
            body.leave_room(usize::MAX);
            if result.map_err(FrameError::Io)? < step {
                return Err(FrameError::Io(std::io::ErrorKind::UnexpectedEof.into()));
            }
        }
        let frame = body.give(len);
        self.keep(body);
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
