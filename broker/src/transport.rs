//! The bytes of a connection, of a client or of another node: as they are, or within TLS. Its calls are those of a [`TcpStream`], and without
//! TLS they cost one branch more. Decision 0026.

pub mod handshake;
mod tls;

use std::io;
use std::rc::Rc;

use bytes::Bytes;
use reactor::{LooseStream, ReceiveBuffer, SharedFile, TcpStream};

use tls::Tls;

/// One task may receive while another sends. What TLS does is in boxes: it would else be part of every connection.
pub struct Transport {
    socket: Rc<TcpStream>,
    tls: Option<Box<Tls>>,
}

/// One on its way to another reactor. Dropping it closes it.
#[derive(Debug)]
pub struct LooseTransport {
    socket: LooseStream,
    tls: Option<Box<Tls>>,
}

impl Transport {
    /// Without TLS.
    pub fn plain(socket: Rc<TcpStream>) -> Self {
        Self { socket, tls: None }
    }

    /// To wait for it, to ask about it and to end it; not for bytes.
    pub fn socket(&self) -> &Rc<TcpStream> {
        &self.socket
    }

    /// As [`TcpStream::give_away`].
    pub fn give_away(&self) -> io::Result<LooseTransport> {
        let socket = self.socket.give_away()?;
        Ok(LooseTransport { socket, tls: self.tls.as_ref().map(|tls| Box::new(tls.take())) })
    }

    /// Goes on with it on this reactor.
    pub fn take_over(LooseTransport { socket, tls }: LooseTransport) -> Self {
        Self { socket: Rc::new(TcpStream::take_over(socket)), tls }
    }

    /// Bytes that the two ends of this TLS session know, and those of no other (RFC 9266); none without TLS.
    pub fn binding(&self) -> io::Result<Vec<u8>> {
        self.tls.as_ref().map_or(Ok(Vec::new()), |tls| tls.binding())
    }

    /// What it may keep while the other end takes nothing.
    pub fn unsent_bytes_max(&self) -> usize {
        self.tls.as_ref().map_or(0, |_| crate::limits::TLS_PIECE_BYTES)
    }

    /// Gives some bytes to `take`, and says how many; none when no more come. It has no buffer while it waits.
    pub async fn recv(&self, take: impl FnOnce(&[u8])) -> io::Result<usize> {
        let taken = |received: &[u8]| {
            take(received);
            received.len()
        };
        Ok(match &self.tls {
            None => taken(&self.socket.recv().await?),
            Some(tls) => taken(&Box::pin(tls.recv(&self.socket)).await?),
        })
    }

    /// As [`TcpStream::recv_into`].
    pub async fn recv_into<B: ReceiveBuffer>(&self, buffer: B, at_least: usize) -> (io::Result<usize>, B) {
        let Some(tls) = &self.tls else { return self.socket.recv_into(buffer, at_least).await };
        let mut buffer = buffer.into_pool_buffer();
        let received = Box::pin(tls.recv_into(&self.socket, &mut buffer, at_least)).await;
        (received, B::from_pool_buffer(buffer))
    }

    /// As [`TcpStream::readable`].
    pub async fn readable(&self) -> io::Result<()> {
        if self.tls.as_ref().is_some_and(|tls| tls.is_readable()) {
            return Ok(());
        }
        self.socket.readable().await
    }

    /// As [`TcpStream::send`].
    pub async fn send(&self, parts: Vec<Bytes>) -> io::Result<()> {
        match &self.tls {
            None => self.socket.send(parts).await,
            Some(tls) => Box::pin(tls.send(&self.socket, parts)).await,
        }
    }

    /// As [`TcpStream::send_now`]. What is left must be what is sent next, from memory or from a file.
    pub async fn send_now(&self, parts: Vec<Bytes>) -> (io::Result<usize>, Vec<Bytes>) {
        let Some(tls) = &self.tls else { return self.socket.send_now(parts).await };
        let mut parts = parts.into();
        (Box::pin(tls.send_now(&self.socket, &mut parts)).await, parts.into())
    }

    /// As [`TcpStream::send_file_now`]. Under TLS the bytes pass through this process.
    pub async fn send_file_now(&self, file: &SharedFile, position: u64, length: u64) -> io::Result<u64> {
        match &self.tls {
            None => self.socket.send_file_now(file, position, length).await,
            Some(tls) => Box::pin(tls.send_file_now(&self.socket, file, position..position + length)).await,
        }
    }

    /// Says that nothing more comes, if TLS wants that said and the other end takes it now.
    pub async fn say_goodbye(&self) {
        if let Some(tls) = &self.tls {
            // Whoever has gone needs none.
            let _ = Box::pin(tls.say_goodbye(&self.socket)).await;
        }
    }
}
