//! Connections.
//!
//! A stream may be used by one receiver and one sender at a time, which may be different tasks (share it in an `Rc`).
//! Dropping it shuts the connection down in both directions, so the peer sees its end even while the kernel still works
//! on an operation.

use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;

use bytes::Bytes;

use super::RecvBuf;
use crate::executor;
use crate::file::SharedFile;
use crate::pool_buffer::{PoolBuffer, ReceiveBuffer};
use crate::process::LeftFor;
use crate::ring::net::{LooseSocket, SendParts, Socket};
use crate::ring::ops::{Completion, Keep, Op, OpId};
use crate::ring::send_file;
use crate::sys::outcome;

/// A TCP connection.
pub struct TcpStream {
    socket: Rc<Socket>,
    /// A receive that the kernel has and for which nobody waits at the moment.
    receiving: Cell<Option<OpId>>,
    receiver_waits: Cell<bool>,
    /// The last receive emptied the socket.
    emptied: Cell<bool>,
    /// A send ended in the middle: what follows would not be understood.
    send_broken: Cell<bool>,
    /// The connection goes on elsewhere.
    is_given: Cell<bool>,
}

/// A connection on its way to another reactor of this process. Dropping it closes it.
#[derive(Debug)]
pub struct LooseStream(LooseSocket);

impl TcpStream {
    pub(super) fn new(socket: Rc<Socket>) -> Self {
        Self {
            socket,
            receiving: Cell::new(None),
            receiver_waits: Cell::new(false),
            emptied: Cell::new(false),
            send_broken: Cell::new(false),
            is_given: Cell::new(false),
        }
    }

    /// Connects to an address.
    pub async fn connect(address: SocketAddr) -> io::Result<Self> {
        let socket = Rc::new(Socket::open(&address)?);
        let operation = executor::with(|reactor| reactor.driver().connect(&socket, address));
        outcome(operation.await.result)?;
        Ok(Self::new(socket))
    }

    /// Gives the connection up, for another reactor to go on with it. What is not received yet is received there; this stream must not be used
    /// any more.
    ///
    /// # Errors
    /// `ResourceBusy` while a receive or a send is under way; the system's when there is no descriptor.
    pub fn give_away(&self) -> io::Result<LooseStream> {
        if self.receiving.get().is_some()
            || self.receiver_waits.get()
            || self.send_broken.get()
            || self.is_given.get()
        {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        let loose = self.socket.give_away()?;
        self.is_given.set(true);
        Ok(LooseStream(loose))
    }

    /// Goes on with it on this reactor.
    pub fn take_over(loose: LooseStream) -> Self {
        Self::new(Rc::new(Socket::take_over(loose.0)))
    }

    /// Receives some bytes into a buffer that is taken from the reactor's pool when they have come, and returned to it
    /// when the result is dropped; keep it no longer than it takes to look at it. Empty: the peer sends no more.
    ///
    /// Dropping the future loses no bytes.
    ///
    /// # Errors
    /// `ResourceBusy` if another task receives from this stream now; else the socket's.
    pub async fn recv(&self) -> io::Result<RecvBuf> {
        let _waiting = ReceiverWaits::new(&self.receiver_waits)?;
        let mut turn = None;
        loop {
            let operation = match self.receiving.take() {
                Some(id) => Op::resume(id),
                None => executor::with(|reactor| reactor.driver().receive(&self.socket, self.emptied.get())),
            };
            let mut waiting = Parking { stream: self, operation };
            let completion =
                std::future::poll_fn(|context| std::pin::Pin::new(&mut waiting.operation).poll(context))
                    .await;
            match completion.result {
                result if result >= 0 => {
                    self.socket.has_moved(result as usize);
                    self.emptied.set(result > 0 && !io_uring::cqueue::sock_nonempty(completion.flags));
                    return Ok(RecvBuf::from_completion(completion));
                }
                error if error == -libc::ENOBUFS => {
                    let buffers = executor::with(|reactor| reactor.driver().recv_buffers().clone());
                    drop(turn.replace(buffers.wait().await));
                }
                error if error == -libc::EAGAIN || error == -libc::EINTR => self.emptied.set(true),
                error => return Err(io::Error::from_raw_os_error(-error)),
            }
        }
    }

    /// Receives behind the bytes that `buffer` holds, into its spare capacity, until at least `at_least` bytes have come or
    /// the peer sends no more. Returns how many came and the buffer.
    ///
    /// Dropping the future loses bytes: the connection is of no use then.
    ///
    /// # Errors
    /// `InvalidInput` if the spare capacity is smaller than `at_least` or none; `ResourceBusy` as for [`recv`](Self::recv).
    pub async fn recv_into<B: ReceiveBuffer>(&self, buffer: B, at_least: usize) -> (io::Result<usize>, B) {
        let (result, buffer) = self.receive_into(buffer.into_pool_buffer(), at_least).await;
        (result, B::from_pool_buffer(buffer))
    }

    async fn receive_into(&self, buffer: PoolBuffer, at_least: usize) -> (io::Result<usize>, PoolBuffer) {
        let spare = buffer.capacity() - buffer.len();
        if spare == 0 || spare < at_least {
            return (
                Err(io::Error::new(io::ErrorKind::InvalidInput, "the buffer has too little room")),
                buffer,
            );
        }
        let mut buffer = buffer;
        let mut count = 0;
        if let Some(id) = self.receiving.take() {
            // An earlier `recv` was dropped while the kernel had it. What it receives comes first.
            self.receiving.set(Some(id));
            match self.recv().await {
                Ok(received) => {
                    // If it does not fit the rest would be lost: the caller's buffer grows instead.
                    let fits = received.len() <= buffer.capacity() - buffer.len();
                    buffer.reserve(received.len());
                    count = received.len();
                    buffer.extend_from_slice(&received);
                    if !fits || count == 0 || count >= at_least {
                        return (Ok(count), buffer);
                    }
                }
                Err(error) => return (Err(error), buffer),
            }
        }
        let _waiting = match ReceiverWaits::new(&self.receiver_waits) {
            Ok(waiting) => waiting,
            Err(error) => return (Err(error), buffer),
        };
        loop {
            let operation = executor::with(|reactor| reactor.driver().receive_into(&self.socket, buffer));
            let Completion { result, keep, .. } = operation.await;
            let Keep::ReceiveInto(_, back) = keep else { panic!("a receive gives its buffer back") };
            buffer = back;
            match outcome(result) {
                Ok(0) => return (Ok(count), buffer),
                Ok(received) => {
                    // SAFETY: the kernel has written this many bytes behind the buffer's length.
                    unsafe { buffer.filled(received) };
                    self.socket.has_moved(received);
                    count += received;
                    if count >= at_least {
                        return (Ok(count), buffer);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return (Err(error), buffer),
            }
        }
    }

    /// Sends all parts, in order.
    ///
    /// If the future is dropped before its end, some of it may be sent; later sends are refused.
    ///
    /// # Errors
    /// `BrokenPipe` after a send that did not end; else the socket's.
    pub async fn send(&self, mut parts: Vec<Bytes>) -> io::Result<()> {
        let mut sending = Sending::new(self)?;
        if parts.len() == 1
            && let Some(data) = parts.pop()
        {
            self.send_one(data).await?;
        } else {
            self.send_many(parts).await?;
        }
        sending.done();
        Ok(())
    }

    async fn send_one(&self, mut data: Bytes) -> io::Result<()> {
        while !data.is_empty() {
            let operation = executor::with(|reactor| reactor.driver().send(&self.socket, data));
            let Completion { result, keep, .. } = operation.await;
            let Keep::Send(_, back) = keep else { panic!("a send gives its data back") };
            data = back;
            bytes::Buf::advance(&mut data, self.sent(result).await?);
        }
        Ok(())
    }

    async fn send_many(&self, parts: Vec<Bytes>) -> io::Result<()> {
        let mut parts = Box::new(SendParts::new(parts));
        while !parts.parts.is_empty() {
            let operation = executor::with(|reactor| reactor.driver().send_parts(&self.socket, parts));
            let Completion { result, keep, .. } = operation.await;
            let Keep::SendParts(_, back) = keep else { panic!("a send gives its parts back") };
            parts = back;
            parts.parts.advance(self.sent(result).await?);
        }
        Ok(())
    }

    /// Sends of `parts`, in order, what the socket takes now. How many bytes that were, none when it is full, and what is left.
    ///
    /// If the future is dropped before its end, some of it may be sent; later sends are refused.
    ///
    /// # Errors
    /// As for [`send`](Self::send).
    pub async fn send_now(&self, mut parts: Vec<Bytes>) -> (io::Result<usize>, Vec<Bytes>) {
        let mut sending = match Sending::new(self) {
            Ok(sending) => sending,
            Err(error) => return (Err(error), parts),
        };
        let (taken, left) = if parts.len() == 1
            && let Some(data) = parts.pop()
        {
            let operation = executor::with(|reactor| reactor.driver().send_now(&self.socket, data));
            let Completion { result, keep, .. } = operation.await;
            let Keep::Send(_, mut data) = keep else { panic!("a send gives its data back") };
            let taken = taken(result);
            bytes::Buf::advance(&mut data, *taken.as_ref().unwrap_or(&0));
            parts.push(data);
            parts.retain(|part| !part.is_empty());
            (taken, parts)
        } else {
            let parts = Box::new(SendParts::new(parts));
            let operation = executor::with(|reactor| reactor.driver().send_parts_now(&self.socket, parts));
            let Completion { result, keep, .. } = operation.await;
            let Keep::SendParts(_, mut parts) = keep else { panic!("a send gives its parts back") };
            let taken = taken(result);
            parts.parts.advance(*taken.as_ref().unwrap_or(&0));
            (taken, parts.parts.into_list())
        };
        if let Ok(taken) = &taken {
            self.socket.has_moved(*taken);
            sending.done();
        }
        (taken, left)
    }

    /// Waits until the socket takes bytes. Dropping the future loses nothing.
    ///
    /// # Errors
    /// The socket's.
    pub async fn writable(&self) -> io::Result<()> {
        let writable = executor::with(|reactor| reactor.driver().writable(&self.socket));
        outcome(writable.await.result).map(drop)
    }

    /// Waits until there is something to receive, or nothing will come any more. Dropping the future loses nothing.
    ///
    /// # Errors
    /// The socket's.
    pub async fn readable(&self) -> io::Result<()> {
        if let Some(id) = self.receiving.take() {
            // The kernel gives what comes to a receive that was dropped, and the next one goes on with that.
            self.receiving.set(Some(id));
            return Ok(());
        }
        let readable = executor::with(|reactor| reactor.driver().readable(&self.socket));
        outcome(readable.await.result).map(drop)
    }

    /// Waits until the peer sends no more, also while what it sent before is not received yet, or until the connection is
    /// broken. Dropping the future loses nothing.
    pub async fn peer_left(&self) {
        let left = executor::with(|reactor| reactor.driver().peer_left(&self.socket));
        let _ = left.await;
    }

    /// Bytes that were received and sent so far: it changes while the connection is in use.
    pub fn moved_bytes(&self) -> u64 {
        self.socket.moved_bytes()
    }

    /// Bytes that were sent and may yet reach the peer. It costs up to two calls of the kernel.
    pub fn unacknowledged_bytes(&self) -> u64 {
        self.socket.unacknowledged_bytes()
    }

    /// The bytes a send took. If it took none because the socket was full, waits until it is not.
    async fn sent(&self, result: i32) -> io::Result<usize> {
        match outcome(result) {
            Ok(0) => Err(io::ErrorKind::WriteZero.into()),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(0),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.writable().await.map(|()| 0),
            other => other.inspect(|taken| self.socket.has_moved(*taken)),
        }
    }

    /// As [`send_file`](Self::send_file), of what the socket takes now; 0 when it is full.
    ///
    /// # Errors
    /// As there.
    pub async fn send_file_now(&self, file: &SharedFile, position: u64, length: u64) -> io::Result<u64> {
        file.tag().check(crate::faults::FileOp::Read)?;
        let mut sending = Sending::new(self)?;
        let sent = send_file::send_now(&self.socket, file.open_file(), position, length).await?;
        sending.done();
        Ok(sent)
    }

    /// Sends `length` bytes of a file from `position`, without copying them through this process.
    ///
    /// If the future is dropped before its end, some of it may be sent; later sends are refused.
    ///
    /// # Errors
    /// `UnexpectedEof` if the file ends earlier: what was announced to the peer cannot be kept, close the connection.
    pub async fn send_file(&self, file: &SharedFile, position: u64, length: u64) -> io::Result<()> {
        file.tag().check(crate::faults::FileOp::Read)?;
        let mut sending = Sending::new(self)?;
        send_file::send(&self.socket, file.open_file(), position, length).await?;
        sending.done();
        Ok(())
    }

    /// Whether it has one of the last descriptors of the process, which files need.
    pub fn takes_of_the_last(&self) -> bool {
        LeftFor::of(self.socket.raw()) >= LeftFor::Files
    }

    /// Sends small packets at once (`TCP_NODELAY`).
    pub fn set_nodelay(&self, on: bool) -> io::Result<()> {
        self.socket.set_option(libc::IPPROTO_TCP, libc::TCP_NODELAY, on.into())
    }

    /// Size of the kernel's send buffer in bytes; the kernel doubles it and bounds it.
    pub fn set_send_buffer(&self, bytes: usize) -> io::Result<()> {
        let bytes = i32::try_from(bytes).unwrap_or(i32::MAX);
        self.socket.set_option(libc::SOL_SOCKET, libc::SO_SNDBUF, bytes)
    }

    /// Size of the kernel's receive buffer in bytes; the kernel doubles it and bounds it.
    pub fn set_recv_buffer(&self, bytes: usize) -> io::Result<()> {
        let bytes = i32::try_from(bytes).unwrap_or(i32::MAX);
        self.socket.set_option(libc::SOL_SOCKET, libc::SO_RCVBUF, bytes)
    }

    /// The other end's address.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.socket.peer_address()
    }

    /// This end's address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_address()
    }

    /// Ends the connection so that the peer gets `ECONNRESET`, and not the end of the stream. What it has not read may be lost.
    pub fn reset(&self) -> io::Result<()> {
        if self.is_given.get() { Ok(()) } else { self.socket.reset() }
    }

    /// Ends one or both directions now. Waiting receives and sends end.
    pub fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        if self.is_given.get() {
            return Ok(());
        }
        self.socket.shut_down(match how {
            Shutdown::Read => libc::SHUT_RD,
            Shutdown::Write => libc::SHUT_WR,
            Shutdown::Both => libc::SHUT_RDWR,
        })
    }
}

/// Which directions of a connection to end.
pub use std::net::Shutdown;

impl Drop for TcpStream {
    fn drop(&mut self) {
        let _ = self.shutdown(Shutdown::Both);
        if let Some(id) = self.receiving.take()
            && executor::try_with(|reactor| reactor.is_some())
        {
            drop(Op::resume(id)); // which cancels it
        }
    }
}

/// The bytes that a send took which does not wait.
fn taken(result: i32) -> io::Result<usize> {
    match outcome(result) {
        Ok(0) => Err(io::ErrorKind::WriteZero.into()),
        Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => Ok(0),
        other => other,
    }
}

/// Marks that a task receives.
struct ReceiverWaits<'a>(&'a Cell<bool>);

impl<'a> ReceiverWaits<'a> {
    fn new(waits: &'a Cell<bool>) -> io::Result<Self> {
        if waits.replace(true) {
            return Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                "another task receives from this stream",
            ));
        }
        Ok(Self(waits))
    }
}

impl Drop for ReceiverWaits<'_> {
    fn drop(&mut self) {
        self.0.set(false);
    }
}

/// A receive that goes back to its stream when its future is dropped.
struct Parking<'a> {
    stream: &'a TcpStream,
    operation: Op,
}

impl Drop for Parking<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.operation.park() {
            self.stream.receiving.set(Some(id));
        }
    }
}

/// A send under way: the stream is broken unless it comes to its end.
struct Sending<'a>(&'a TcpStream);

impl<'a> Sending<'a> {
    fn new(stream: &'a TcpStream) -> io::Result<Self> {
        if stream.send_broken.replace(true) {
            return Err(io::Error::new(io::ErrorKind::BrokenPipe, "an earlier send did not end"));
        }
        Ok(Self(stream))
    }

    fn done(&mut self) {
        self.0.send_broken.set(false);
    }
}
