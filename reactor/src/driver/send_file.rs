//! Zero-copy transfer from a file to a socket.
//!
//! For a range in the page cache, an inline `sendfile` is cheapest, because it blocks on neither the disk nor
//! the socket. Other ranges go from file to pipe to socket with two splices. The first runs on a worker, so
//! the disk never stalls the reactor. After a cache miss, nearby ranges are spliced too, because their
//! read-ahead may still be in flight (see [`is_resident`]). So is a file that a worker may have locked (see
//! [`inode`](super::inode)).
//!
//! On both paths a full socket returns `EAGAIN` and is then polled.

use std::io;
use std::rc::Rc;
use std::sync::Arc;

use super::file::{OpenFile, is_resident};
use super::net::{Socket, send_resident};
use super::pipe::Pipe;
use crate::limits::{RESIDENCY_CHECK_BYTES, SENDFILE_BYTES, SPLICE_BYTES};
use crate::sys::completion_result;
use crate::{executor, should_yield, yield_now};

/// Sends as much of a file range as the socket accepts without waiting. Returns the number of bytes sent (0
/// if the socket is full), or `UnexpectedEof` if the file is too short.
pub(crate) async fn send_now(
    socket: &Rc<Socket>,
    file: &Arc<OpenFile>,
    position: u64,
    length: u64,
) -> io::Result<u64> {
    let (mut sent, mut resident_to) = (0, position);
    while sent < length {
        let count = send_chunk(socket, file, position + sent, length - sent, &mut resident_to).await?;
        if count == 0 {
            break;
        }
        sent += count as u64;
        if sent < length && should_yield() {
            yield_now().await;
        }
    }
    Ok(sent)
}

/// Sends a whole file range. Returns `UnexpectedEof` if the file is too short.
pub(crate) async fn send(
    socket: &Rc<Socket>,
    file: &Arc<OpenFile>,
    position: u64,
    length: u64,
) -> io::Result<()> {
    let mut sent = send_now(socket, file, position, length).await?;
    while sent < length {
        writable(socket).await?;
        sent += send_now(socket, file, position + sent, length - sent).await?;
    }
    Ok(())
}

/// Sends the next chunk of a range, or as much of it as the socket accepts. `resident_to` is the position up to
/// which earlier chunks have found the range in the page cache.
async fn send_chunk(
    socket: &Rc<Socket>,
    file: &Arc<OpenFile>,
    position: u64,
    remaining: u64,
    resident_to: &mut u64,
) -> io::Result<usize> {
    #[cfg(feature = "simulator")]
    if file.simulated.is_some() {
        return crate::sim::send_file(socket, file, position, remaining)
            .await
            .inspect(|sent| socket.record_transfer(*sent));
    }
    let sent = match try_send_inline(socket, file, position, remaining, resident_to) {
        Some(sent) => sent?,
        None => {
            send_through_pipe(socket, file, position, remaining.min(SPLICE_BYTES as u64) as usize).await?
        }
    };
    socket.record_transfer(sent);
    Ok(sent)
}

/// Sends the next chunk on this thread. Returns `None` if that could wait for the disk or for a write to the file.
fn try_send_inline(
    socket: &Socket,
    file: &OpenFile,
    position: u64,
    remaining: u64,
    resident_to: &mut u64,
) -> Option<io::Result<usize>> {
    let _guard = match file.contended_inode() {
        Some(inode) => Some(inode.try_lock_for_send()?),
        None => None,
    };
    if *resident_to <= position {
        let count = remaining.min(RESIDENCY_CHECK_BYTES);
        *resident_to = is_resident(file, position, count).then_some(position + count)?;
    }
    Some(send_from_cache(socket, file, position, SENDFILE_BYTES.min((*resident_to - position) as usize)))
}

async fn writable(socket: &Rc<Socket>) -> io::Result<()> {
    let operation = executor::with(|reactor| reactor.driver().writable(socket));
    completion_result(operation.await.result).map(drop)
}

fn send_from_cache(socket: &Socket, file: &OpenFile, position: u64, count: usize) -> io::Result<usize> {
    loop {
        match send_resident(socket, file, position, count) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(0),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            other => return other,
        }
    }
}

async fn send_through_pipe(
    socket: &Rc<Socket>,
    file: &Arc<OpenFile>,
    position: u64,
    count: usize,
) -> io::Result<usize> {
    let _boost = crate::boost_priority();
    let permits = executor::with(|reactor| reactor.driver().pipes().permits());
    let _permit = permits.acquire(1).await;
    let pipe = executor::with(|reactor| reactor.driver().pipes().take())?;
    let fill =
        executor::with(|reactor| reactor.driver().fill(file, position, &pipe, count.min(pipe.capacity())));
    let filled = completion_result(fill.await.result)?;
    if filled == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let drained = drain(socket, &pipe, filled).await?;
    if drained == filled {
        executor::with(|reactor| reactor.driver().pipes().recycle(pipe));
    }
    Ok(drained)
}

/// Splices from the pipe into the socket until the pipe is empty or the socket is full.
///
/// A slow reader must not hold a pipe, so any remaining data is discarded with it. That data is now in the
/// page cache.
async fn drain(socket: &Rc<Socket>, pipe: &Rc<Pipe>, filled: usize) -> io::Result<usize> {
    let mut remaining = filled;
    while remaining > 0 {
        let operation = executor::with(|reactor| reactor.driver().drain(pipe, socket, remaining));
        match completion_result(operation.await.result) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(count) => remaining -= count,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled - remaining)
}
