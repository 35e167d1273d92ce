//! A byte stream to a client or another node, either plaintext or TLS.
//!
//! The methods mirror those of [`TcpStream`]. Without TLS, each costs one extra branch.

mod client_hello;
pub mod handshake;
mod tls;

use std::io;
use std::rc::Rc;

use bytes::Bytes;
use reactor::{DetachedStream, PoolBuffer, ReceiveBuffer, SharedFile, TcpStream};

use tls::Tls;

/// A plaintext or TLS connection. One task may receive while another sends.
///
/// The TLS state and futures are boxed to keep every connection small.
pub struct Transport {
    socket: Rc<TcpStream>,
    tls: Option<Box<Tls>>,
}

/// A connection that is being moved to another reactor. Dropping it closes the connection.
#[derive(Debug)]
pub struct DetachedTransport {
    socket: DetachedStream,
    tls: Option<Box<Tls>>,
}

impl Transport {
    /// Creates a plaintext transport.
    pub fn plain(socket: Rc<TcpStream>) -> Self {
        Self { socket, tls: None }
    }

    /// Returns the underlying socket, for polling, statistics and shutdown. It must not be used to transfer
    /// data.
    pub fn socket(&self) -> &Rc<TcpStream> {
        &self.socket
    }

    /// Detaches the connection so that it can move to another reactor. See [`TcpStream::detach`].
    pub fn detach(&self) -> io::Result<DetachedTransport> {
        let socket = self.socket.detach()?;
        Ok(DetachedTransport { socket, tls: self.tls.as_ref().map(|tls| Box::new(tls.take())) })
    }

    /// Attaches a detached connection to the current reactor.
    pub fn attach(DetachedTransport { socket, tls }: DetachedTransport) -> Self {
        Self { socket: Rc::new(TcpStream::from_detached(socket)), tls }
    }

    /// Returns the `tls-exporter` channel binding (RFC 9266), which is unique to this TLS session. Empty
    /// without TLS.
    pub fn channel_binding(&self) -> io::Result<Vec<u8>> {
        self.tls.as_ref().map_or(Ok(Vec::new()), |tls| tls.channel_binding())
    }

    /// Returns whether the connection uses TLS.
    pub fn is_encrypted(&self) -> bool {
        self.tls.is_some()
    }

    /// Returns the maximum bytes that the transport buffers while the peer is not reading.
    pub fn unsent_bytes_max(&self) -> usize {
        self.tls.as_ref().map_or(0, |_| crate::limits::TLS_CHUNK_BYTES)
    }

    /// Receives some bytes and passes them to `consume`. Returns their count, or 0 at end of stream. No
    /// buffer is held while waiting.
    pub async fn recv(&self, consume: impl FnOnce(&[u8])) -> io::Result<usize> {
        let deliver = |received: &[u8]| {
            consume(received);
            received.len()
        };
        Ok(match &self.tls {
            None => deliver(&self.socket.recv().await?),
            Some(tls) => deliver(&Box::pin(tls.recv(&self.socket)).await?),
        })
    }

    /// Receives at least `at_least` bytes into `buffer`. See [`TcpStream::recv_into`].
    pub async fn recv_into<B: ReceiveBuffer>(&self, buffer: B, at_least: usize) -> (io::Result<usize>, B) {
        let Some(tls) = &self.tls else { return self.socket.recv_into(buffer, at_least).await };
        let mut buffer = buffer.into_pool_buffer();
        let received = Box::pin(tls.recv_into(&self.socket, &mut buffer, at_least)).await;
        (received, B::from_pool_buffer(buffer))
    }

    /// Appends the data that has already arrived to `buffer`, without waiting for the peer. See
    /// [`TcpStream::recv_now`]. This is not cancel safe.
    pub async fn recv_now(&self, buffer: &mut PoolBuffer) -> io::Result<()> {
        match &self.tls {
            None => self.socket.recv_now(buffer).map(drop),
            Some(tls) => Box::pin(tls.recv_now(&self.socket, buffer)).await,
        }
    }

    /// Waits until data can be received. See [`TcpStream::readable`].
    pub async fn readable(&self) -> io::Result<()> {
        if self.tls.as_ref().is_some_and(|tls| tls.is_readable()) {
            return Ok(());
        }
        self.socket.readable().await
    }

    /// Sends all of `parts`. See [`TcpStream::send`].
    pub async fn send(&self, parts: Vec<Bytes>) -> io::Result<()> {
        match &self.tls {
            None => self.socket.send(parts).await,
            Some(tls) => Box::pin(tls.send(&self.socket, parts)).await,
        }
    }

    /// Sends as much of `parts` as the socket accepts, and returns the rest. See [`TcpStream::send_now`].
    ///
    /// The next send must start with exactly those remaining bytes, whether from memory or from a file.
    pub async fn send_now(&self, parts: Vec<Bytes>) -> (io::Result<usize>, Vec<Bytes>) {
        let Some(tls) = &self.tls else { return self.socket.send_now(parts).await };
        let mut parts = parts.into();
        (Box::pin(tls.send_now(&self.socket, &mut parts)).await, parts.into())
    }

    /// Sends as much of a file range as the socket accepts. See [`TcpStream::send_file_now`]. With TLS, the
    /// data is copied through user space.
    pub async fn send_file_now(&self, file: &SharedFile, position: u64, length: u64) -> io::Result<u64> {
        match &self.tls {
            None => self.socket.send_file_now(file, position, length).await,
            Some(tls) => Box::pin(tls.send_file_now(&self.socket, file, position..position + length)).await,
        }
    }

    /// Sends a TLS `close_notify` alert if the socket accepts it immediately. Does nothing without TLS.
    pub async fn send_close_notify(&self) {
        if let Some(tls) = &self.tls {
            // The peer may already have disconnected.
            let _ = Box::pin(tls.send_close_notify(&self.socket)).await;
        }
    }
}
