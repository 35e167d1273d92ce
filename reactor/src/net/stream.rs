//! TCP streams.
//!
//! A stream supports one receiver and one sender at a time, which may be different tasks that share it
//! through an `Rc`. Dropping it shuts down both directions, so the peer sees the close even while an
//! operation is still in flight.

use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;

use bytes::Bytes;

use super::RecvBuf;
use crate::driver::net::{DetachedSocket, SendParts, Socket};
use crate::driver::ops::{Completion, Op, OpId, OpResources};
use crate::driver::send_file;
use crate::executor;
use crate::file::SharedFile;
use crate::pool_buffer::{PoolBuffer, ReceiveBuffer};
use crate::process::DescriptorTier;
use crate::sys::completion_result;

/// A TCP connection.
pub struct TcpStream {
    socket: Rc<Socket>,
    /// An in-flight receive whose future was dropped.
    parked_receive: Cell<Option<OpId>>,
    has_receiver: Cell<bool>,
    /// Whether the last receive drained the socket.
    drained: Cell<bool>,
    /// Set while a send is in progress. It stays set if the send is interrupted, because further data would
    /// corrupt the stream.
    send_broken: Cell<bool>,
    /// Whether the connection was detached for use by another reactor.
    is_detached: Cell<bool>,
}

/// A connection in transit to another reactor of this process. Dropping it closes the connection.
#[derive(Debug)]
pub struct DetachedStream(DetachedSocket);

impl TcpStream {
    pub(super) fn new(socket: Rc<Socket>) -> Self {
        Self {
            socket,
            parked_receive: Cell::new(None),
            has_receiver: Cell::new(false),
            drained: Cell::new(false),
            send_broken: Cell::new(false),
            is_detached: Cell::new(false),
        }
    }

    /// Opens a connection to `address`.
    pub async fn connect(address: SocketAddr) -> io::Result<Self> {
        let socket = Rc::new(Socket::open(&address)?);
        let operation = executor::with(|reactor| reactor.driver().connect(&socket, address));
        completion_result(operation.await.result)?;
        Ok(Self::new(socket))
    }

    /// Detaches the connection so that another reactor can take it over, including any unread data. This
    /// stream must not be used afterward.
    ///
    /// # Errors
    /// Returns `ResourceBusy` while a receive or send is in progress, or an OS error if no file descriptor is
    /// available.
    pub fn detach(&self) -> io::Result<DetachedStream> {
        if self.parked_receive.get().is_some()
            || self.has_receiver.get()
            || self.send_broken.get()
            || self.is_detached.get()
        {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        let detached = self.socket.detach()?;
        self.is_detached.set(true);
        Ok(DetachedStream(detached))
    }

    /// Attaches a detached connection to the current reactor.
    pub fn from_detached(detached: DetachedStream) -> Self {
        Self::new(Rc::new(Socket::from_detached(detached.0)))
    }

    /// Receives data into a pooled buffer. An empty result means end of stream.
    ///
    /// The buffer is taken from the reactor's pool when data arrives and returned when the result is dropped,
    /// so drop it promptly. Dropping the future loses no data.
    ///
    /// # Errors
    /// Returns `ResourceBusy` if another task is receiving from this stream, or any socket error.
    pub async fn recv(&self) -> io::Result<RecvBuf> {
        let _waiting = ReceiverGuard::new(&self.has_receiver)?;
        let mut buffer_permit = None;
        loop {
            let operation = match self.parked_receive.take() {
                Some(id) => Op::resume(id),
                None => executor::with(|reactor| reactor.driver().receive(&self.socket, self.drained.get())),
            };
            let mut waiting = ParkOnDrop { stream: self, operation };
            let completion =
                std::future::poll_fn(|context| std::pin::Pin::new(&mut waiting.operation).poll(context))
                    .await;
            match completion.result {
                result if result >= 0 => {
                    self.record_receive(result as usize);
                    self.drained.set(result > 0 && !io_uring::cqueue::sock_nonempty(completion.flags));
                    return Ok(RecvBuf::from_completion(completion));
                }
                error if error == -libc::ENOBUFS => {
                    let buffers = executor::with(|reactor| reactor.driver().recv_buffers().clone());
                    drop(buffer_permit.replace(buffers.wait().await));
                }
                error if error == -libc::EAGAIN || error == -libc::EINTR => self.drained.set(true),
                error => return Err(io::Error::from_raw_os_error(-error)),
            }
        }
    }

    /// Appends received data to `buffer` until at least `at_least` bytes have arrived or the stream ends.
    /// Returns the number of bytes received and the buffer.
    ///
    /// This is not cancel safe: dropping the future loses data and makes the connection unusable.
    ///
    /// # Errors
    /// Returns `InvalidInput` if the spare capacity is zero or less than `at_least`, and `ResourceBusy` like
    /// [`recv`](Self::recv).
    pub async fn recv_into<B: ReceiveBuffer>(&self, buffer: B, at_least: usize) -> (io::Result<usize>, B) {
        let (result, buffer) = self.receive_into(buffer.into_pool_buffer(), at_least).await;
        (result, B::from_pool_buffer(buffer))
    }

    async fn receive_into(&self, buffer: PoolBuffer, at_least: usize) -> (io::Result<usize>, PoolBuffer) {
        let spare = buffer.capacity() - buffer.len();
        if spare == 0 || spare < at_least {
            return (
                Err(io::Error::new(io::ErrorKind::InvalidInput, "insufficient buffer capacity")),
                buffer,
            );
        }
        let mut buffer = buffer;
        let mut count = 0;
        if let Some(id) = self.parked_receive.take() {
            // An earlier `recv` was dropped while in flight. Its data comes first.
            self.parked_receive.set(Some(id));
            match self.recv().await {
                Ok(received) => {
                    // Grow the caller's buffer if the data does not fit, because the rest would be lost
                    // otherwise.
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
        let _waiting = match ReceiverGuard::new(&self.has_receiver) {
            Ok(waiting) => waiting,
            Err(error) => return (Err(error), buffer),
        };
        loop {
            let operation = executor::with(|reactor| reactor.driver().receive_into(&self.socket, buffer));
            let Completion { result, resources, .. } = operation.await;
            let OpResources::ReceiveInto(_, returned) = resources else {
                panic!("receive completion must return its buffer")
            };
            buffer = returned;
            match completion_result(result) {
                Ok(0) => return (Ok(count), buffer),
                Ok(received) => {
                    // SAFETY: The kernel has initialized `received` bytes of the spare capacity.
                    unsafe { buffer.advance_filled(received) };
                    self.record_receive(received);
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

    /// Appends the data that has already arrived to `buffer`, up to its capacity, and returns the number of bytes.
    ///
    /// A result of 0 means only that the caller must use [`recv`](Self::recv), which also reports the end of the
    /// stream. Simulated sockets always return 0.
    ///
    /// # Errors
    /// Fails like [`recv`](Self::recv).
    pub fn recv_now(&self, buffer: &mut PoolBuffer) -> io::Result<usize> {
        let _receiving = ReceiverGuard::new(&self.has_receiver)?;
        #[cfg(feature = "simulator")]
        if self.socket.simulated.is_some() {
            return Ok(0);
        }
        if self.parked_receive.get().is_some() {
            return Ok(0);
        }
        let spare = buffer.spare();
        // SAFETY: The spare capacity is valid for writing its length.
        let result = unsafe {
            libc::recv(self.socket.raw(), spare.as_mut_ptr().cast(), spare.len(), libc::MSG_DONTWAIT)
        };
        let Ok(count) = usize::try_from(result) else {
            let error = io::Error::last_os_error();
            return if error.kind() == io::ErrorKind::WouldBlock { Ok(0) } else { Err(error) };
        };
        // SAFETY: The kernel has initialized `count` bytes of the spare capacity.
        unsafe { buffer.advance_filled(count) };
        self.record_receive(count);
        Ok(count)
    }

    fn record_receive(&self, bytes: usize) {
        self.socket.record_transfer(bytes);
        executor::with(|reactor| reactor.counters.receives.add(1));
    }

    /// Sends all of `parts` in order.
    ///
    /// If the future is dropped early, the data may be partially sent and later sends fail.
    ///
    /// # Errors
    /// Returns `BrokenPipe` if an earlier send did not complete, or any socket error.
    pub async fn send(&self, mut parts: Vec<Bytes>) -> io::Result<()> {
        let mut sending = SendGuard::new(self)?;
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
            let Completion { result, resources, .. } = operation.await;
            let OpResources::Send(_, returned) = resources else {
                panic!("send completion must return its data")
            };
            data = returned;
            bytes::Buf::advance(&mut data, self.finish_send(result).await?);
        }
        Ok(())
    }

    async fn send_many(&self, parts: Vec<Bytes>) -> io::Result<()> {
        let mut parts = Box::new(SendParts::new(parts));
        while !parts.parts.is_empty() {
            let operation = executor::with(|reactor| reactor.driver().send_parts(&self.socket, parts));
            let Completion { result, resources, .. } = operation.await;
            let OpResources::SendParts(_, returned) = resources else {
                panic!("send completion must return its parts")
            };
            parts = returned;
            parts.parts.advance(self.finish_send(result).await?);
        }
        Ok(())
    }

    /// Sends as much of `parts` as the socket accepts without waiting. Returns the number of bytes sent (0 if
    /// the socket is full) and the unsent parts.
    ///
    /// If the future is dropped early, the data may be partially sent and later sends fail.
    ///
    /// # Errors
    /// Fails like [`send`](Self::send).
    pub async fn send_now(&self, mut parts: Vec<Bytes>) -> (io::Result<usize>, Vec<Bytes>) {
        let mut sending = match SendGuard::new(self) {
            Ok(sending) => sending,
            Err(error) => return (Err(error), parts),
        };
        let (sent, unsent) = if parts.len() == 1
            && let Some(data) = parts.pop()
        {
            let operation = executor::with(|reactor| reactor.driver().send_now(&self.socket, data));
            let Completion { result, resources, .. } = operation.await;
            let OpResources::Send(_, mut data) = resources else {
                panic!("send completion must return its data")
            };
            let sent = nonblocking_send_result(result);
            bytes::Buf::advance(&mut data, *sent.as_ref().unwrap_or(&0));
            parts.push(data);
            parts.retain(|part| !part.is_empty());
            (sent, parts)
        } else {
            let parts = Box::new(SendParts::new(parts));
            let operation = executor::with(|reactor| reactor.driver().send_parts_now(&self.socket, parts));
            let Completion { result, resources, .. } = operation.await;
            let OpResources::SendParts(_, mut parts) = resources else {
                panic!("send completion must return its parts")
            };
            let sent = nonblocking_send_result(result);
            parts.parts.advance(*sent.as_ref().unwrap_or(&0));
            (sent, parts.parts.into_list())
        };
        if let Ok(sent) = &sent {
            self.socket.record_transfer(*sent);
            sending.done();
        }
        (sent, unsent)
    }

    /// Waits until the socket is writable. This is cancel safe.
    ///
    /// # Errors
    /// Returns any socket error.
    pub async fn writable(&self) -> io::Result<()> {
        let writable = executor::with(|reactor| reactor.driver().writable(&self.socket));
        completion_result(writable.await.result).map(drop)
    }

    /// Waits until data is available or the stream has ended. This is cancel safe.
    ///
    /// # Errors
    /// Returns any socket error.
    pub async fn readable(&self) -> io::Result<()> {
        if let Some(id) = self.parked_receive.take() {
            // New data goes to the parked receive, so a poll would not see it. The next `recv` resumes that
            // receive.
            self.parked_receive.set(Some(id));
            return Ok(());
        }
        let readable = executor::with(|reactor| reactor.driver().readable(&self.socket));
        completion_result(readable.await.result).map(drop)
    }

    /// Waits until the peer closes its sending side or the connection fails, even if unread data remains.
    /// This is cancel safe.
    pub async fn peer_closed(&self) {
        let operation = executor::with(|reactor| reactor.driver().peer_closed(&self.socket));
        let _ = operation.await;
    }

    /// Returns the total bytes received and sent, which callers use to detect activity.
    pub fn transferred_bytes(&self) -> u64 {
        self.socket.transferred_bytes()
    }

    /// Returns how long ago data last arrived, even if no receive has completed since, or `None` if that is
    /// unknown. Costs one system call.
    pub fn receive_idle_time(&self) -> Option<std::time::Duration> {
        self.socket.receive_idle_time()
    }

    /// Returns the bytes that were sent but not yet acknowledged by the peer. Costs up to two system calls.
    pub fn unacknowledged_bytes(&self) -> u64 {
        self.socket.unacknowledged_bytes()
    }

    /// Returns the number of bytes that a send transferred. If the socket was full, waits until it is
    /// writable and returns 0.
    async fn finish_send(&self, result: i32) -> io::Result<usize> {
        match completion_result(result) {
            Ok(0) => Err(io::ErrorKind::WriteZero.into()),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(0),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.writable().await.map(|()| 0),
            other => other.inspect(|count| self.socket.record_transfer(*count)),
        }
    }

    /// Like [`send_file`](Self::send_file), but sends only what the socket accepts without waiting. Returns
    /// the number of bytes sent, or 0 if the socket is full.
    ///
    /// # Errors
    /// Fails like [`send_file`](Self::send_file).
    pub async fn send_file_now(&self, file: &SharedFile, position: u64, length: u64) -> io::Result<u64> {
        file.tag().check(crate::faults::FileOp::Read)?;
        let mut sending = SendGuard::new(self)?;
        let sent = send_file::send_now(&self.socket, file.open_file(), position, length).await?;
        sending.done();
        Ok(sent)
    }

    /// Sends `length` bytes of `file` from `position` without copying them through user space.
    ///
    /// If the future is dropped early, the data may be partially sent and later sends fail.
    ///
    /// # Errors
    /// Returns `UnexpectedEof` if the file is too short. The caller must then close the connection, because
    /// the peer expects the full length.
    pub async fn send_file(&self, file: &SharedFile, position: u64, length: u64) -> io::Result<()> {
        file.tag().check(crate::faults::FileOp::Read)?;
        let mut sending = SendGuard::new(self)?;
        send_file::send(&self.socket, file.open_file(), position, length).await?;
        sending.done();
        Ok(())
    }

    /// Returns `true` if the socket uses one of the descriptors that are reserved for files.
    pub fn uses_reserved_descriptor(&self) -> bool {
        DescriptorTier::of(self.socket.raw()) >= DescriptorTier::FilesOnly
    }

    /// Sets `TCP_NODELAY`, which disables Nagle's algorithm.
    pub fn set_nodelay(&self, on: bool) -> io::Result<()> {
        self.socket.set_option(libc::IPPROTO_TCP, libc::TCP_NODELAY, on.into())
    }

    /// Sets `SO_SNDBUF`. The kernel doubles the value and caps it.
    pub fn set_send_buffer(&self, bytes: usize) -> io::Result<()> {
        let bytes = i32::try_from(bytes).unwrap_or(i32::MAX);
        self.socket.set_option(libc::SOL_SOCKET, libc::SO_SNDBUF, bytes)
    }

    /// Sets `SO_RCVBUF`. The kernel doubles the value and caps it.
    pub fn set_recv_buffer(&self, bytes: usize) -> io::Result<()> {
        let bytes = i32::try_from(bytes).unwrap_or(i32::MAX);
        self.socket.set_option(libc::SOL_SOCKET, libc::SO_RCVBUF, bytes)
    }

    /// Returns the remote address.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.socket.peer_address()
    }

    /// Returns the local address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_address()
    }

    /// Aborts the connection, so that the peer gets `ECONNRESET` instead of end of stream. Data that it has
    /// not read may be lost.
    pub fn reset(&self) -> io::Result<()> {
        if self.is_detached.get() { Ok(()) } else { self.socket.reset() }
    }

    /// Shuts down one or both directions immediately. Pending receives and sends complete.
    pub fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        if self.is_detached.get() {
            return Ok(());
        }
        self.socket.shut_down(match how {
            Shutdown::Read => libc::SHUT_RD,
            Shutdown::Write => libc::SHUT_WR,
            Shutdown::Both => libc::SHUT_RDWR,
        })
    }
}

/// The directions of a connection to shut down.
pub use std::net::Shutdown;

impl Drop for TcpStream {
    fn drop(&mut self) {
        let _ = self.shutdown(Shutdown::Both);
        if let Some(id) = self.parked_receive.take()
            && executor::try_with(|reactor| reactor.is_some())
        {
            drop(Op::resume(id)); // dropping the operation cancels it
        }
    }
}

/// Converts the result of a non-blocking send to a byte count, which is 0 if the socket was full.
fn nonblocking_send_result(result: i32) -> io::Result<usize> {
    match completion_result(result) {
        Ok(0) => Err(io::ErrorKind::WriteZero.into()),
        Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => Ok(0),
        other => other,
    }
}

/// Marks a stream as having an active receiver for the lifetime of the guard.
struct ReceiverGuard<'a>(&'a Cell<bool>);

impl<'a> ReceiverGuard<'a> {
    fn new(has_receiver: &'a Cell<bool>) -> io::Result<Self> {
        if has_receiver.replace(true) {
            return Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                "another task is receiving from this stream",
            ));
        }
        Ok(Self(has_receiver))
    }
}

impl Drop for ReceiverGuard<'_> {
    fn drop(&mut self) {
        self.0.set(false);
    }
}

/// Parks an in-flight receive on its stream if the future is dropped.
struct ParkOnDrop<'a> {
    stream: &'a TcpStream,
    operation: Op,
}

impl Drop for ParkOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.operation.park() {
            self.stream.parked_receive.set(Some(id));
        }
    }
}

/// Marks a send in progress. The stream stays broken unless `done` is called.
struct SendGuard<'a>(&'a TcpStream);

impl<'a> SendGuard<'a> {
    fn new(stream: &'a TcpStream) -> io::Result<Self> {
        if stream.send_broken.replace(true) {
            return Err(io::Error::new(io::ErrorKind::BrokenPipe, "an earlier send did not complete"));
        }
        Ok(Self(stream))
    }

    fn done(&mut self) {
        self.0.send_broken.set(false);
    }
}
