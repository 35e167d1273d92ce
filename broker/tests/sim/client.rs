//! A Kafka client for the simulated network. It has one connection, and reconnects when that is lost.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use reactor::TcpStream;
use wire::kafka::header::ResponseHeader;
use wire::kafka::{Message, Reader, Request, Str, frame};

/// How long to wait for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
const FRAME_BYTES_MAX: usize = 64 << 20;

/// The connection was lost. The request may have taken effect, may still take effect, or may never do so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Disconnected;

pub(crate) struct Client {
    pub(crate) address: SocketAddr,
    pub(crate) response_timeout: Duration,
    name: Str,
    stream: Option<TcpStream>,
    next_correlation_id: i32,
}

impl Client {
    pub(crate) fn new(address: SocketAddr, name: &str) -> Self {
        Self {
            address,
            response_timeout: RESPONSE_TIMEOUT,
            name: Str::from(name.to_owned()),
            stream: None,
            next_correlation_id: 1,
        }
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.stream.is_some()
    }

    /// Closes the connection and abandons any requests in flight.
    pub(crate) fn close(&mut self) {
        self.stream = None;
    }

    async fn stream(&mut self) -> Result<&TcpStream, Disconnected> {
        if self.stream.is_none() {
            let stream = TcpStream::connect(self.address).await.map_err(|_| Disconnected)?;
            self.stream = Some(stream);
        }
        self.stream.as_ref().ok_or(Disconnected)
    }

    /// Sends a request, connecting first if necessary. Returns the correlation ID to pass to
    /// [`Self::receive`].
    pub(crate) async fn send<R: Request>(&mut self, version: i16, body: &R) -> Result<i32, Disconnected> {
        let id = self.next_correlation_id;
        self.next_correlation_id += 1;
        tracing::debug!(client = self.name.as_str(), id, api = ?R::API_KEY, "sending request");
        self.write_frame(frame::request(version, id, Some(&self.name), body).into_contiguous()).await?;
        Ok(id)
    }

    /// Sends a frame that starts with its length, connecting first if necessary.
    pub(crate) async fn write_frame(&mut self, bytes: Bytes) -> Result<(), Disconnected> {
        let sent = self.stream().await?.send(vec![bytes]).await;
        self.disconnect_on_error(sent).map(drop)
    }

    /// Receives the next response, which must have correlation ID `id`.
    pub(crate) async fn receive<R: Request>(
        &mut self,
        version: i16,
        id: i32,
    ) -> Result<R::Response, Disconnected> {
        let mut reader = Reader::new(self.read_frame().await?);
        let header = ResponseHeader::decode(&mut reader, R::API_KEY, version)
            .expect("failed to decode the response header");
        assert_eq!(header.correlation_id, id, "responses must arrive in request order");
        let body = R::Response::decode(&mut reader, version).expect("failed to decode the response body");
        assert_eq!(reader.remaining(), 0, "trailing bytes after the response");
        Ok(body)
    }

    pub(crate) async fn call<R: Request>(
        &mut self,
        version: i16,
        body: &R,
    ) -> Result<R::Response, Disconnected> {
        let id = self.send(version, body).await?;
        self.receive::<R>(version, id).await
    }

    /// Receives a frame without its length.
    pub(crate) async fn read_frame(&mut self) -> Result<Bytes, Disconnected> {
        let prefix = self.read_exact(frame::LENGTH_BYTES).await?;
        let prefix = *prefix.first_chunk().expect("the prefix has four bytes");
        let length = frame::body_len(prefix, FRAME_BYTES_MAX).expect("invalid frame length");
        self.read_exact(length).await
    }

    async fn read_exact(&mut self, count: usize) -> Result<Bytes, Disconnected> {
        let stream = self.stream.as_ref().ok_or(Disconnected)?;
        let receiving = stream.recv_into(BytesMut::with_capacity(count), count);
        let received = match reactor::timeout(self.response_timeout, receiving).await {
            Ok((Ok(len), bytes)) if len == count => Ok(bytes.freeze()),
            Ok(_) | Err(_) => Err(Disconnected),
        };
        self.disconnect_on_error(received)
    }

    /// Closes the connection if `result` is an error.
    fn disconnect_on_error<T, E>(&mut self, result: Result<T, E>) -> Result<T, Disconnected> {
        if result.is_err() {
            self.stream = None;
        }
        result.map_err(|_| Disconnected)
    }
}
