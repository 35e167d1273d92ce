//! Zero-copy transfer from a file to a socket.
//!
//! For a range in the page cache, an inline `sendfile` is cheapest, because it blocks on neither the disk nor
//! the socket. Other ranges go from file to pipe to socket with two splices. The first runs on a worker, so
//! the disk never stalls the reactor. After a cache miss, nearby ranges are spliced too, because their
//! read-ahead may still be in flight (see [`is_resident`]).
//!
//! On both paths a full socket returns `EAGAIN` and is then polled.

use std::io;
use std::rc::Rc;
use std::sync::Arc;

use super::file::{OpenFile, is_resident, record_cache_miss};
use super::net::{Socket, send_resident};
use super::pipe::Pipe;
use crate::limits::{SENDFILE_BYTES, SPLICE_BYTES};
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
    let mut sent = 0;
    while sent < length {
        let count = send_chunk(socket, file, position + sent, length - sent).await?;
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
    let mut position = position;
    let mut remaining = length;
    while remaining > 0 {
        let sent = send_chunk(socket, file, position, remaining).await?;
        if sent == 0 {
            writable(socket).await?;
        }
        position += sent as u64;
        remaining -= sent as u64;
        if remaining > 0 && should_yield() {
            yield_now().await;
        }
    }
    Ok(())
}

/// Sends the next chunk of a range, or as much of it as the socket accepts.
async fn send_chunk(
    socket: &Rc<Socket>,
    file: &Arc<OpenFile>,
    position: u64,
    remaining: u64,
) -> io::Result<usize> {
    #[cfg(feature = "simulator")]
    if file.simulated.is_some() {
        return crate::sim::send_file(socket, file, position, remaining)
            .await
            .inspect(|sent| socket.record_transfer(*sent));
    }
    let count = remaining.min(SENDFILE_BYTES as u64);
    let sent = if is_resident(file, position, count) {
        send_from_cache(socket, file, position, count as usize)?
    } else {
        let count = remaining.min(SPLICE_BYTES as u64);
        record_cache_miss(file, position + count);
        send_through_pipe(socket, file, position, count as usize).await?
    };
    socket.record_transfer(sent);
    Ok(sent)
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
        executor::with(|reactor| reactor.driver().fill(file, position, &pipe, count.min(pipe.capacity)));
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
