//! Frames between peers: a head, which is an archive of rkyv and checked before it is read, and a body of any bytes.
//!
//! ```text
//! bytes of the head 4 | bytes of the body 4 | CRC-32C of these and of the head 4 | head | body        little-endian
//! ```
//! What is in a body has checksums of its own. No byte behind a frame is received with it, so a connection can go to another reactor then.

use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use rkyv::api::high::{HighDeserializer, HighSerializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::Error;
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};

use crate::transport::Transport;

const PREFIX_BYTES: usize = 12;
/// Comes in time over a thin link too.
const PIECE_BYTES: usize = 32 << 10;
/// Longer than a usual frame of a stream takes.
const TOLD_EVERY: Duration = Duration::from_millis(100);

/// Sends one frame.
pub async fn send<T>(stream: &Transport, head: &T, mut body: Vec<Bytes>) -> io::Result<()>
where
    T: for<'a> Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, Error>>,
{
    let head = rkyv::to_bytes::<Error>(head).map_err(malformed)?;
    let mut first = Vec::with_capacity(PREFIX_BYTES + head.len());
    for length in [head.len(), body.iter().map(Bytes::len).sum()] {
        first.extend(u32::try_from(length).map_err(malformed)?.to_le_bytes());
    }
    first.extend(crc32c::crc32c_append(crc32c::crc32c(&first), &head).to_le_bytes());
    first.extend_from_slice(&head);
    body.insert(0, first.into());
    stream.send(body).await
}

/// The next frame, if it has no more than so many bytes.
///
/// # Errors
/// `InvalidData` of what is no such frame; the connection is of no use after any.
pub async fn receive<T>(stream: &Transport, bytes_max: usize) -> io::Result<(T, Bytes)>
where
    T: Archive,
    T::Archived: for<'a> CheckBytes<HighValidator<'a, Error>> + Deserialize<T, HighDeserializer<Error>>,
{
    receive_telling(stream, bytes_max, || {}).await
}

/// The same; says now and then that more of a slow one has come.
pub async fn receive_telling<T>(
    stream: &Transport,
    bytes_max: usize,
    goes_on: impl Fn(),
) -> io::Result<(T, Bytes)>
where
    T: Archive,
    T::Archived: for<'a> CheckBytes<HighValidator<'a, Error>> + Deserialize<T, HighDeserializer<Error>>,
{
    let prefix = exactly(stream, PREFIX_BYTES).await?;
    let [head_bytes, body_bytes, crc] =
        [0, 4, 8].map(|at| bytes::Buf::get_u32_le(&mut &prefix[at..]) as usize);
    if head_bytes == 0 || head_bytes + body_bytes > bytes_max {
        return Err(malformed(format!("a frame of {head_bytes} and {body_bytes} bytes")));
    }
    let (mut body, count) = (BytesMut::with_capacity(head_bytes + body_bytes), head_bytes + body_bytes);
    let mut told = reactor::now();
    loop {
        let wanted = (count - body.len()).min(PIECE_BYTES);
        let received;
        (received, body) = stream.recv_into(body, wanted).await;
        if received? < wanted {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if body.len() == count {
            break;
        }
        if told.elapsed() >= TOLD_EVERY {
            told = reactor::now();
            goes_on();
        }
    }
    let mut body = body.freeze();
    let mut head = AlignedVec::<16>::with_capacity(head_bytes);
    head.extend_from_slice(&body.split_to(head_bytes));
    if crc32c::crc32c_append(crc32c::crc32c(&prefix[..8]), &head) as usize != crc {
        return Err(malformed("a frame whose checksum does not hold"));
    }
    Ok((rkyv::from_bytes::<T, Error>(&head).map_err(malformed)?, body))
}

pub(super) async fn exactly(stream: &Transport, count: usize) -> io::Result<Bytes> {
    let (received, bytes) = stream.recv_into(BytesMut::with_capacity(count), count).await;
    if received? == count { Ok(bytes.freeze()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

/// What no peer sends.
pub fn malformed(what: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_string())
}
