//! Framing for peer connections. A frame has a head, which is an rkyv archive that is validated before use,
//! and an opaque body.
//!
//! ```text
//! head length 4 | body length 4 | CRC-32C of both lengths and the head 4 | head | body
//! ```
//!
//! Integers are little-endian. Bodies carry their own checksums. Receiving never reads past the end of a
//! frame, so a connection can move to another reactor between frames.

use std::io;
use std::time::Duration;

use broker_security::transport::Transport;
use bytes::{Bytes, BytesMut};
use rkyv::api::high::{HighDeserializer, HighSerializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::Error;
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};

const PREFIX_BYTES: usize = 12;
/// The size of one read, small enough to complete promptly on a slow link.
const READ_CHUNK_BYTES: usize = 32 << 10;
/// The interval between progress callbacks, longer than a typical replication frame takes.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// What frames travel over.
#[allow(async_fn_in_trait, reason = "the futures never leave their reactor")]
pub trait ByteStream {
    /// Sends all parts, in order.
    async fn send_all(&self, parts: Vec<Bytes>) -> io::Result<()>;

    /// Appends at least `count` bytes to `buffer`, and no more than its spare capacity.
    async fn receive_at_least(&self, buffer: BytesMut, count: usize) -> io::Result<BytesMut>;
}

impl ByteStream for Transport {
    async fn send_all(&self, parts: Vec<Bytes>) -> io::Result<()> {
        self.send(parts).await
    }

    async fn receive_at_least(&self, buffer: BytesMut, count: usize) -> io::Result<BytesMut> {
        let (received, buffer) = self.recv_into(buffer, count).await;
        if received? < count { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(buffer) }
    }
}

/// Sends one frame.
pub async fn send<T>(stream: &impl ByteStream, head: &T, mut body: Vec<Bytes>) -> io::Result<()>
where
    T: for<'a> Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, Error>>,
{
    let head = rkyv::to_bytes::<Error>(head).map_err(malformed)?;
    let mut prefix = Vec::with_capacity(PREFIX_BYTES + head.len());
    for length in [head.len(), body.iter().map(Bytes::len).sum()] {
        prefix.extend(u32::try_from(length).map_err(malformed)?.to_le_bytes());
    }
    prefix.extend(wire::checksum::crc32c_append(wire::checksum::crc32c(&prefix), &head).to_le_bytes());
    prefix.extend_from_slice(&head);
    body.insert(0, prefix.into());
    stream.send_all(body).await
}

/// Receives the next frame, which may be at most `bytes_max` bytes long.
///
/// # Errors
/// Returns `InvalidData` for a malformed or oversized frame. The connection is unusable after any error.
pub async fn receive<T>(stream: &impl ByteStream, bytes_max: usize) -> io::Result<(T, Bytes)>
where
    T: Archive,
    T::Archived: for<'a> CheckBytes<HighValidator<'a, Error>> + Deserialize<T, HighDeserializer<Error>>,
{
    receive_with_progress(stream, bytes_max, || {}).await
}

/// Like [`receive`], but calls `on_progress` periodically while a slow frame is arriving.
pub async fn receive_with_progress<T>(
    stream: &impl ByteStream,
    bytes_max: usize,
    on_progress: impl Fn(),
) -> io::Result<(T, Bytes)>
where
    T: Archive,
    T::Archived: for<'a> CheckBytes<HighValidator<'a, Error>> + Deserialize<T, HighDeserializer<Error>>,
{
    let prefix = read_exact(stream, PREFIX_BYTES).await?;
    let [head_bytes, body_bytes, crc] =
        [0, 4, 8].map(|at| bytes::Buf::get_u32_le(&mut &prefix[at..]) as usize);
    if head_bytes == 0 || head_bytes + body_bytes > bytes_max {
        return Err(malformed(format!(
            "invalid frame size: head {head_bytes} bytes, body {body_bytes} bytes"
        )));
    }
    let (mut body, total) = (BytesMut::with_capacity(head_bytes + body_bytes), head_bytes + body_bytes);
    let mut last_progress = reactor::now();
    loop {
        let wanted = (total - body.len()).min(READ_CHUNK_BYTES);
        body = stream.receive_at_least(body, wanted).await?;
        if body.len() == total {
            break;
        }
        if last_progress.elapsed() >= PROGRESS_INTERVAL {
            last_progress = reactor::now();
            on_progress();
        }
    }
    let mut body = body.freeze();
    let mut head = AlignedVec::<16>::with_capacity(head_bytes);
    head.extend_from_slice(&body.split_to(head_bytes));
    if wire::checksum::crc32c_append(wire::checksum::crc32c(&prefix[..8]), &head) as usize != crc {
        return Err(malformed("frame checksum mismatch"));
    }
    Ok((rkyv::from_bytes::<T, Error>(&head).map_err(malformed)?, body))
}

pub(super) async fn read_exact(stream: &impl ByteStream, count: usize) -> io::Result<Bytes> {
    Ok(stream.receive_at_least(BytesMut::with_capacity(count), count).await?.freeze())
}

/// Returns an `InvalidData` error for something that a correct peer never sends.
pub fn malformed(reason: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_string())
}
