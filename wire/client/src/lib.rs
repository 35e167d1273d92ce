//! A blocking Kafka connection, shared by the command-line client and the tests.
//!
//! [`Client`] frames requests, assigns correlation IDs and decodes responses over any byte stream. The caller
//! chooses API versions and sets up TLS and SASL. This is a separate crate because `wire` does no I/O.
#![forbid(unsafe_code)]

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use bytes::Bytes;
use wire::kafka::header::ResponseHeader;
use wire::kafka::{DecodeError, Message as _, Reader, Request, Str, frame};

/// The maximum size of a response.
const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// The most memory that is reserved for a response before its bytes arrive.
const RESERVED_BYTES_MAX: usize = 1 << 20;

/// The reason why no response was received. The connection cannot be used afterwards.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The stream failed or timed out. If the peer closed it, the kind is `UnexpectedEof`.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The first bytes of the response are not a valid frame length, so the peer speaks another protocol.
    #[error("the response starts with {0:02x?}, which is not a valid frame length")]
    NotKafka([u8; frame::LENGTH_BYTES]),
    /// The response belongs to another request.
    #[error("correlation ID mismatch: expected {expected}, found {found}")]
    CorrelationId {
        /// The correlation ID of the request.
        expected: i32,
        /// The correlation ID of the response.
        found: i32,
    },
    /// The response is malformed.
    #[error(transparent)]
    Decode(#[from] DecodeError),
}

/// A connection to one broker.
#[derive(Debug)]
pub struct Client<S = TcpStream> {
    stream: S,
    id: Str,
    last_correlation_id: i32,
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
        Self { stream, id: Str::from(client_id), last_correlation_id: 0 }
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
        self.last_correlation_id = self.last_correlation_id.wrapping_add(1);
        let frame = frame::request(version, self.last_correlation_id, Some(&self.id), request);
        self.stream.write_all(&frame.into_contiguous())?;
        self.stream.flush()?;
        Ok(self.last_correlation_id)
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

/// Decodes the header and body of a response frame. Any trailing bytes remain in `reader`.
pub fn decode_response<R: Request>(
    reader: &mut Reader,
    version: i16,
    correlation_id: i32,
) -> Result<R::Response, Error> {
    let found = ResponseHeader::decode(reader, R::API_KEY, version)?.correlation_id;
    if found != correlation_id {
        return Err(Error::CorrelationId { expected: correlation_id, found });
    }
    Ok(R::Response::decode(reader, version)?)
}

#[cfg(test)]
mod tests {
    use wire::kafka::ApiKey;
    use wire::kafka::api_versions::{ApiVersionsRequest, ApiVersionsResponse};

    use super::*;

    #[test]
    fn foreign_and_truncated_frames_are_errors() {
        let read = |mut bytes: &[u8]| read_frame(&mut bytes);
        assert_eq!(read(b"\0\0\0\x02abc").unwrap(), b"ab"[..]);
        assert!(matches!(read(b"HTTP/1.1 400"), Err(Error::NotKafka(prefix)) if &prefix == b"HTTP"));
        let truncated = read(b"\0\0\0\x02a");
        assert!(matches!(truncated, Err(Error::Io(error)) if error.kind() == io::ErrorKind::UnexpectedEof));
    }

    #[test]
    fn response_to_another_request_is_rejected() {
        let frame = frame::response(ApiKey::ApiVersions, 0, 7, &ApiVersionsResponse::default());
        let body = frame.into_contiguous().slice(frame::LENGTH_BYTES..);
        let decode = |id| decode_response::<ApiVersionsRequest>(&mut Reader::new(body.clone()), 0, id);
        assert!(decode(7).is_ok());
        assert!(matches!(decode(8), Err(Error::CorrelationId { expected: 8, found: 7 })));
    }
}
