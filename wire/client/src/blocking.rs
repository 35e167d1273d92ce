//! A blocking connection over any byte stream. The caller chooses API versions and sets up TLS and SASL.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use bytes::Bytes;
use wire::kafka::{Reader, Request, frame};

use crate::limits::{RESERVED_BYTES_MAX, RESPONSE_BYTES_MAX};
use crate::session::{Error, Session, decode_response};

/// A connection to one broker.
#[derive(Debug)]
pub struct Client<S = TcpStream> {
    stream: S,
    /// The protocol state of the connection.
    pub session: Session,
}

impl Client {
    /// Opens a plaintext connection on which each read times out after `read_timeout`.
    pub fn connect(address: &str, client_id: &str, read_timeout: Duration) -> io::Result<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(read_timeout))?;
        Ok(Self::new(stream, client_id))
    }
}

impl<S: Read + Write> Client<S> {
    /// Creates a client on a connected stream.
    pub fn new(stream: S, client_id: &str) -> Self {
        Self { stream, session: Session::new(client_id) }
    }

    /// Returns the underlying stream.
    pub fn stream(&self) -> &S {
        &self.stream
    }

    /// Returns the underlying stream. The client buffers nothing, so it may be used between frames.
    pub fn stream_mut(&mut self) -> &mut S {
        &mut self.stream
    }

    /// Sends a request and waits for its response.
    pub fn call<R: Request>(&mut self, version: i16, request: &R) -> Result<R::Response, Error> {
        let correlation_id = self.send(version, request)?;
        self.receive::<R>(version, correlation_id)
    }

    /// Sends a request without waiting for a response, and returns its correlation ID.
    pub fn send<R: Request>(&mut self, version: i16, request: &R) -> io::Result<i32> {
        let (correlation_id, frame) = self.session.encode(version, request);
        self.stream.write_all(&frame.into_contiguous())?;
        self.stream.flush()?;
        Ok(correlation_id)
    }

    /// Reads the next response, which must belong to the request with `correlation_id`.
    pub fn receive<R: Request>(&mut self, version: i16, correlation_id: i32) -> Result<R::Response, Error> {
        decode_response::<R>(&mut Reader::new(read_frame(&mut self.stream)?), version, correlation_id)
    }
}

/// Reads one frame and returns it without its length prefix.
pub fn read_frame(stream: &mut impl Read) -> Result<Bytes, Error> {
    let mut prefix = [0; frame::LENGTH_BYTES];
    stream.read_exact(&mut prefix)?;
    let length = frame::body_len(prefix, RESPONSE_BYTES_MAX).map_err(|_| Error::NotKafka(prefix))?;
    let mut body = Vec::with_capacity(length.min(RESERVED_BYTES_MAX));
    if stream.take(length as u64).read_to_end(&mut body)? < length {
        return Err(Error::Io(io::ErrorKind::UnexpectedEof.into()));
    }
    Ok(body.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_and_truncated_frames_are_errors() {
        let read = |mut bytes: &[u8]| read_frame(&mut bytes);
        assert_eq!(read(b"\0\0\0\x02abc").unwrap(), b"ab"[..]);
        assert!(matches!(read(b"HTTP/1.1 400"), Err(Error::NotKafka(prefix)) if &prefix == b"HTTP"));
        let truncated = read(b"\0\0\0\x02a");
        assert!(matches!(truncated, Err(Error::Io(error)) if error.kind() == io::ErrorKind::UnexpectedEof));
    }
}
