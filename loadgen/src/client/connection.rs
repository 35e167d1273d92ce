//! A connection to one broker, with pipelined requests.
//!
//! Two tasks share the socket. The writer sends the frames in the outbox, coalescing several into one send.
//! The reader passes each response frame to the oldest pending request. When either task ends, the channels
//! of all pending requests are dropped, and their callers get an error with the recorded close reason.

mod authentication;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::marker::PhantomData;
use std::net::{SocketAddr, ToSocketAddrs};
use std::rc::Rc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use reactor::sync::{Notify, Queue, Receiver, Sender, oneshot};
use reactor::{Priority, TcpStream};
use wire::kafka::api_versions::ApiVersionsRequest;
use wire::kafka::frame::{self, LENGTH_BYTES};
use wire::kafka::{ErrorCode, Reader, Request, Str};
use wire_client::Session;

use super::error::ClientError;
use super::security::{Security, Tls};
use super::transport::Transport;
use crate::limits::{CONNECT_TIMEOUT, OUTBOX_REQUESTS_MAX, RECV_BYTES, RESPONSE_BYTES_MAX};

/// The `ApiVersions` version that is tried first.
const PREFERRED_API_VERSIONS_VERSION: i16 = 3;

/// A connection to a broker. Dropping it closes the socket and fails all in-flight requests.
pub(crate) struct Connection {
    shared: Rc<Shared>,
}

struct Shared {
    address: String,
    transport: Transport,
    session: RefCell<Session>,
    pending: RefCell<VecDeque<PendingRequest>>,
    outbox: Queue<Vec<Bytes>>,
    /// Whether frames taken from the outbox are still being written to the socket.
    writing: Cell<bool>,
    /// Notified after each completed write, and when the connection closes.
    written: Notify,
    barrier: authentication::Barrier,
    close_reason: RefCell<Option<String>>,
}

struct PendingRequest {
    correlation_id: i32,
    response_tx: Sender<Bytes>,
}

/// A handle to the response of an in-flight request.
pub(crate) struct PendingResponse<R: Request> {
    shared: Rc<Shared>,
    version: i16,
    correlation_id: i32,
    response_rx: Receiver<Bytes>,
    request: PhantomData<R>,
}

impl Connection {
    /// Connects to `address` (`host:port`), negotiates API versions and authenticates if SASL is configured.
    ///
    /// Name resolution blocks the calling thread. It happens once per connection.
    pub(crate) async fn open(address: &str, security: &Security) -> Result<Self, ClientError> {
        let connect_error = |cause| ClientError::Connect { address: address.to_owned(), cause };
        let resolved = resolve(address).map_err(connect_error)?;
        let stream = match reactor::timeout(CONNECT_TIMEOUT, TcpStream::connect(resolved)).await {
            Ok(connected) => connected.map_err(connect_error)?,
            Err(_) => return Err(connect_error(io::ErrorKind::TimedOut.into())),
        };
        stream.set_nodelay(true).map_err(connect_error)?;
        let transport = match &security.tls {
            None => Transport::plain(stream),
            Some(tls) => Self::tls_handshake(stream, tls, address).await?,
        };
        let shared = Rc::new(Shared {
            address: address.to_owned(),
            transport,
            session: RefCell::new(Session::new("loadgen")),
            pending: RefCell::new(VecDeque::new()),
            outbox: Queue::new(OUTBOX_REQUESTS_MAX),
            writing: Cell::new(false),
            written: Notify::new(),
            barrier: authentication::Barrier::default(),
            close_reason: RefCell::new(None),
        });
        reactor::spawn(Priority::Latency, "client-write", write_frames(shared.clone())).detach();
        reactor::spawn(Priority::Latency, "client-read", read_frames(shared.clone())).detach();
        let connection = Self { shared };
        reactor::timeout(CONNECT_TIMEOUT, connection.negotiate_versions()).await.unwrap_or_else(|_| {
            Err(ClientError::Timeout { address: address.to_owned(), context: "ApiVersions".to_owned() })
        })?;
        if let Some(login) = &security.sasl {
            authentication::start_session(&connection.shared, login).await?;
        }
        Ok(connection)
    }

    async fn tls_handshake(stream: TcpStream, tls: &Tls, address: &str) -> Result<Transport, ClientError> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let secured = reactor::timeout(CONNECT_TIMEOUT, Transport::tls_handshake(stream, tls, host)).await;
        let secured =
            secured.unwrap_or_else(|_| Err("handshake timed out; check that this port uses TLS".to_owned()));
        secured.map_err(|reason| ClientError::Tls { address: address.to_owned(), reason })
    }

    async fn negotiate_versions(&self) -> Result<(), ClientError> {
        let body = ApiVersionsRequest {
            client_software_name: Str::from_static("corelane-loadgen"),
            client_software_version: Str::from_static(env!("CARGO_PKG_VERSION")),
        };
        let mut version = PREFERRED_API_VERSIONS_VERSION;
        let (mut correlation_id, mut frame) = self.send_version(version, &body).await?.frame().await?;
        // A broker that does not support the version responds in version 0, where the error code directly
        // follows the correlation ID.
        if frame.get(4..6) == Some(&ErrorCode::UnsupportedVersion.code().to_be_bytes()) {
            version = 0;
            (correlation_id, frame) = self.send_version(version, &body).await?.frame().await?;
        }
        let response = decode::<ApiVersionsRequest>(frame, version, correlation_id)?;
        if response.error_code != 0 {
            return Err(ClientError::broker("ApiVersions", response.error_code, None));
        }
        self.shared.session.borrow_mut().negotiate(&response);
        Ok(())
    }

    /// Returns the highest version of `R` that both the client and the broker support.
    pub(crate) fn version<R: Request>(&self) -> Result<i16, ClientError> {
        self.shared.version::<R>()
    }

    /// Sends a request in the highest common version and waits for the response.
    pub(crate) async fn call<R: Request>(&self, body: &R) -> Result<R::Response, ClientError> {
        self.send(body).await?.wait().await
    }

    /// Like [`Connection::call`], but fails after `timeout`.
    pub(crate) async fn call_with_timeout<R: Request>(
        &self,
        timeout: Duration,
        body: &R,
    ) -> Result<R::Response, ClientError> {
        reactor::timeout(timeout, self.call(body)).await.unwrap_or_else(|_| {
            Err(ClientError::Timeout {
                address: self.shared.address.clone(),
                context: R::API_KEY.name().to_owned(),
            })
        })
    }

    /// Like [`Connection::call_with_timeout`], but uses at most `max_version`.
    pub(crate) async fn call_with_max_version<R: Request>(
        &self,
        max_version: i16,
        timeout: Duration,
        body: &R,
    ) -> Result<R::Response, ClientError> {
        let call = async { self.send_with_max_version(max_version, body).await?.wait().await };
        reactor::timeout(timeout, call).await.unwrap_or_else(|_| {
            Err(ClientError::Timeout {
                address: self.shared.address.clone(),
                context: R::API_KEY.name().to_owned(),
            })
        })
    }

    /// Sends a request in the highest common version without waiting for the response. Requests reach the
    /// broker in call order.
    pub(crate) async fn send<R: Request>(&self, body: &R) -> Result<PendingResponse<R>, ClientError> {
        let version = self.version::<R>()?;
        self.send_version(version, body).await
    }

    /// Like [`Connection::send`], but uses at most `max_version`.
    pub(crate) async fn send_with_max_version<R: Request>(
        &self,
        max_version: i16,
        body: &R,
    ) -> Result<PendingResponse<R>, ClientError> {
        let version = self.version::<R>()?.min(max_version);
        self.send_version(version, body).await
    }

    async fn send_version<R: Request>(
        &self,
        version: i16,
        body: &R,
    ) -> Result<PendingResponse<R>, ClientError> {
        let _permit = self.shared.barrier.acquire().await;
        self.shared.send_version(version, body).await
    }

    /// Sends a request that has no response, that is, a Produce request with `acks=0`.
    pub(crate) async fn send_one_way<R: Request>(&self, body: &R) -> Result<(), ClientError> {
        let version = self.version::<R>()?;
        let _permit = self.shared.barrier.acquire().await;
        self.shared.push(version, body).await.map(drop)
    }

    /// Waits until all queued frames are written to the socket. Call this before dropping a connection that
    /// sent one-way requests.
    pub(crate) async fn flush(&self) -> Result<(), ClientError> {
        while self.shared.writing.get() || !self.shared.outbox.is_empty() {
            self.shared.written.notified().await;
        }
        if self.shared.close_reason.borrow().is_some() { Err(self.shared.closed_error()) } else { Ok(()) }
    }

    /// Returns whether the connection has been closed by either side.
    pub(crate) fn is_closed(&self) -> bool {
        self.shared.close_reason.borrow().is_some()
    }

    /// Returns the address that was passed to [`Connection::open`].
    pub(crate) fn address(&self) -> &str {
        &self.shared.address
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.shared.close("closed by the client");
    }
}

impl<R: Request> PendingResponse<R> {
    /// Waits for the response and decodes it.
    pub(crate) async fn wait(self) -> Result<R::Response, ClientError> {
        let version = self.version;
        let (correlation_id, frame) = self.frame().await?;
        decode::<R>(frame, version, correlation_id)
    }

    /// Waits for the response, and returns the request's correlation ID and the undecoded frame.
    async fn frame(self) -> Result<(i32, Bytes), ClientError> {
        Ok((self.correlation_id, self.response_rx.await.map_err(|_| self.shared.closed_error())?))
    }
}

fn decode<R: Request>(frame: Bytes, version: i16, correlation_id: i32) -> Result<R::Response, ClientError> {
    wire_client::decode_response::<R>(&mut Reader::new(frame), version, correlation_id)
        .map_err(|cause| ClientError::Decode { api: R::API_KEY, cause })
}

impl Shared {
    /// Returns the highest version of `R` that both the client and the broker support.
    fn version<R: Request>(&self) -> Result<i16, ClientError> {
        let unsupported = || ClientError::Unsupported { address: self.address.clone(), api: R::API_KEY };
        self.session.borrow().version::<R>(i16::MAX).ok_or_else(unsupported)
    }

    /// Sends a request and waits for the response, bypassing the barrier that blocks requests during
    /// re-authentication.
    async fn call<R: Request>(self: &Rc<Self>, body: &R) -> Result<R::Response, ClientError> {
        let version = self.version::<R>()?;
        self.send_version(version, body).await?.wait().await
    }

    async fn send_version<R: Request>(
        self: &Rc<Self>,
        version: i16,
        body: &R,
    ) -> Result<PendingResponse<R>, ClientError> {
        let (response_tx, response_rx) = oneshot();
        let correlation_id = self.push(version, body).await?;
        // No other task runs between the two pushes, so both queues have the same order.
        self.pending.borrow_mut().push_back(PendingRequest { correlation_id, response_tx });
        Ok(PendingResponse {
            shared: self.clone(),
            version,
            correlation_id,
            response_rx,
            request: PhantomData,
        })
    }

    /// Puts a request into the outbox, and returns its correlation ID.
    async fn push<R: Request>(&self, version: i16, body: &R) -> Result<i32, ClientError> {
        let (correlation_id, frame) = self.session.borrow_mut().encode(version, body);
        // Requests never contain file ranges, so every part is in memory.
        let parts = frame.parts().flatten().collect();
        self.outbox.push(parts).await.map_err(|_| self.closed_error())?;
        Ok(correlation_id)
    }

    fn closed_error(&self) -> ClientError {
        let reason = self.close_reason.borrow().clone().unwrap_or_else(|| "closed".to_owned());
        ClientError::Disconnected { address: self.address.clone(), reason }
    }

    /// Closes the connection. Only the first reason is kept.
    fn close(&self, reason: &str) {
        self.close_reason.borrow_mut().get_or_insert_with(|| reason.to_owned());
        self.outbox.close();
        while self.outbox.try_pop().is_some() {}
        self.written.notify_all();
        self.barrier.shutdown();
        self.transport.shutdown();
        self.pending.borrow_mut().clear();
    }
}

async fn write_frames(shared: Rc<Shared>) {
    while let Some(frame) = shared.outbox.pop().await {
        shared.writing.set(true);
        let mut parts = frame;
        while let Some(frame) = shared.outbox.try_pop() {
            parts.extend(frame);
        }
        let sent = shared.transport.send(parts).await;
        shared.writing.set(false);
        if let Err(error) = sent {
            return shared.close(&error.to_string());
        }
        shared.written.notify_all();
    }
}

/// Makes room for `bytes` more in `buffer`. If responses still refer to its memory, it changes places with
/// `spare`. Fresh memory for every large response would cost more in page faults than receiving it does.
fn make_room(buffer: &mut BytesMut, spare: &mut BytesMut, bytes: usize) {
    if buffer.try_reclaim(bytes) {
        return;
    }
    let needed = buffer.len() + bytes;
    if !spare.try_reclaim(needed) {
        *spare = BytesMut::with_capacity(needed + needed / 8);
    }
    spare.extend_from_slice(buffer);
    buffer.clear();
    std::mem::swap(buffer, spare);
}

async fn read_frames(shared: Rc<Shared>) {
    let mut buffer = BytesMut::with_capacity(RECV_BYTES);
    let mut spare = BytesMut::new();
    loop {
        let missing = match dispatch_frames(&shared, &mut buffer) {
            Ok(missing) => missing,
            Err(reason) => return shared.close(&reason),
        };
        make_room(&mut buffer, &mut spare, missing.max(RECV_BYTES));
        let (received, returned) = shared.transport.recv_into(buffer, missing).await;
        buffer = returned;
        if shared.transport.wants_to_send() {
            // Push an empty frame to make the writer flush pending TLS data. If the outbox is full, the
            // writer is about to run anyway.
            let _ = shared.outbox.try_push(Vec::new());
        }
        match received {
            Ok(0) if shared.session.borrow().requests_sent() == 2 => {
                return shared.close(
                    "closed by the broker on the first request; it may require authentication \
                     (--sasl-user)",
                );
            }
            Ok(0) => return shared.close("closed by the broker"),
            Ok(_) => {}
            Err(error) => return shared.close(&error.to_string()),
        }
    }
}

/// Delivers all complete frames in `buffer` to their pending requests. Returns the minimum number of bytes
/// still needed for the next frame.
fn dispatch_frames(shared: &Shared, buffer: &mut BytesMut) -> Result<usize, String> {
    loop {
        let Some(prefix) = buffer.first_chunk::<LENGTH_BYTES>() else {
            return Ok(LENGTH_BYTES - buffer.len());
        };
        let len = frame::body_len(*prefix, RESPONSE_BYTES_MAX)
            .map_err(|cause| ClientError::Frame { address: shared.address.clone(), cause }.to_string())?;
        if buffer.len() < LENGTH_BYTES + len {
            return Ok(LENGTH_BYTES + len - buffer.len());
        }
        buffer.advance(LENGTH_BYTES);
        let frame = buffer.split_to(len).freeze();
        let Some(request) = shared.pending.borrow_mut().pop_front() else {
            return Err("received a response with no request in flight".to_owned());
        };
        let correlation_id = frame.first_chunk::<4>().map(|id| i32::from_be_bytes(*id));
        if correlation_id != Some(request.correlation_id) {
            return Err("received a response with an unexpected correlation ID".to_owned());
        }
        // The caller may have stopped waiting, which is not an error.
        let _ = request.response_tx.send(frame);
    }
}

fn resolve(address: &str) -> io::Result<SocketAddr> {
    let mut addresses: Vec<SocketAddr> = address.to_socket_addrs()?.collect();
    // Prefer IPv4, because local brokers often listen on IPv4 only.
    addresses.sort_by_key(SocketAddr::is_ipv6);
    addresses.first().copied().ok_or_else(|| io::ErrorKind::NotFound.into())
}
