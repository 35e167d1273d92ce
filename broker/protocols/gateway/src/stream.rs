//! A client's connection as a stream of bytes, whether or not it uses WebSocket.

use std::io;
use std::rc::Rc;

use broker_ledger::Owner;
use broker_messaging::Messaging;
use broker_messaging::auth::{self, GUEST, User};
use broker_metrics::CloseReason;
use broker_server::net::connection::Connection;
use broker_server::net::handshake::report_rejection;
use broker_server::net::outgoing::OutgoingFrame;
use bytes::{Bytes, BytesMut};

use crate::Input;
use crate::output_buffer::OutputBuffer;
use crate::websocket::frame::{self, Opcode};
use crate::websocket::{Trust, WebSocket};

/// A connection over TCP or TLS, with or without WebSocket. One task may send while another uses the [`Input`].
#[derive(Clone)]
pub struct ByteStream {
    connection: Connection,
    websocket: Option<Rc<WebSocket>>,
}

impl ByteStream {
    /// Returns the stream of a protocol that does not support WebSocket.
    pub fn plain(connection: &Connection) -> Self {
        let mut connection = connection.clone();
        if let Some(messaging) = connection.context.services.get::<Messaging>() {
            connection.unread = Rc::clone(&messaging.unread);
        }
        Self { connection, websocket: None }
    }

    /// Returns a handle to the stream that charges `owner` for what the client does not read.
    pub(crate) fn charged_to(&self, owner: &Owner) -> Self {
        let mut stream = self.clone();
        stream.connection.owner = Some(owner.clone());
        stream
    }

    /// Waits for the client's first bytes, and performs the WebSocket handshake if they start an HTTP request.
    /// `subprotocols` are in order of preference. The caller must limit the time.
    ///
    /// Returns `None` if the client has disconnected, or was rejected, which is logged. Otherwise the input may
    /// already hold a complete frame.
    pub async fn accept(connection: &Connection, subprotocols: &[&str]) -> Option<(Self, Input)> {
        let (mut stream, mut buffer) = (Self::plain(connection), BytesMut::new());
        stream.receive(&mut buffer).await?;
        match buffer[..] {
            // Neither an MQTT nor a STOMP connection starts with the first letter of `GET`.
            [b'G', ..] => {
                stream.websocket = Some(WebSocket::accept(connection, &mut buffer, subprotocols).await?);
            }
            [22, 3, ..] => {
                let reason = "the client uses TLS, but this listener does not";
                report_rejection(&connection.context, connection.peer(), CloseReason::Malformed, reason);
                return None;
            }
            _ => {}
        }
        connection.count_received(buffer.len());
        Some((stream.clone(), Input::new(stream, buffer)))
    }

    /// Returns the underlying connection, which must not be used to transfer data.
    pub fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Returns whether the client uses WebSocket.
    pub fn is_websocket(&self) -> bool {
        self.websocket.is_some()
    }

    /// Authenticates the client by user name and password. A client without credentials is authenticated by its TLS
    /// certificate, or else as `anonymous.login.user`, or else as the development user `guest` if that user is enabled.
    /// A WebSocket client that sends an `Origin` header may use a certificate or `guest` only if the origin is trusted.
    ///
    /// Returns the user and the name of the equivalent SASL mechanism. A failure is counted and logged.
    pub async fn login(
        &self,
        messaging: &Messaging,
        credentials: Option<(&str, &[u8])>,
    ) -> Option<(User, &'static str)> {
        const UNTRUSTED: &str = "a web page can use guest or a client certificate only if its origin is in \
                                 websocket.allowed.origins";
        let (context, peer) = (&self.connection.context, self.connection.peer());
        let trust = self.websocket.as_ref().map_or(Trust::FULL, |websocket| websocket.trust);
        let reject = |reason| {
            report_rejection(context, peer, CloseReason::Authentication, reason);
            None
        };
        let guest = (GUEST, GUEST.as_bytes());
        let (name, password) = match (credentials, auth::certificate_user(messaging, peer)) {
            (Some(credentials), _) => credentials,
            (None, Some(user)) if trust.may_use_certificate => {
                context.shard.metrics.logins.add(1);
                return Some((user, "EXTERNAL"));
            }
            (None, Some(_)) => return reject(UNTRUSTED),
            (None, None) if auth::has_anonymous_user(messaging, peer) => {
                if !trust.may_use_guest && auth::is_anonymous_user_local(messaging, peer) {
                    return reject(UNTRUSTED);
                }
                return Some((auth::authenticate_anonymous(messaging, peer).await?, "ANONYMOUS"));
            }
            (None, None) if auth::is_guest_enabled(messaging) => guest,
            (None, None) => {
                return reject("the client sent no user name and password; see anonymous.login.user");
            }
        };
        if (name, password) == guest && !trust.may_use_guest {
            return reject(UNTRUSTED);
        }
        let user = auth::authenticate(messaging, peer, name, password).await?;
        Some((user, if credentials.is_some() { "PLAIN" } else { "ANONYMOUS" }))
    }

    /// Sends bytes, as one binary message over WebSocket. Only one send may be in progress at a time.
    pub async fn send(&self, bytes: Bytes) -> io::Result<()> {
        let mut output = OutgoingFrame::default();
        self.binary_header(bytes.len()).into_iter().chain([bytes]).for_each(|part| output.push_bytes(part));
        self.send_framed(output, || 0).await
    }

    /// Like [`Self::send`], but with a text message.
    pub async fn send_text(&self, text: Vec<u8>) -> io::Result<()> {
        if !self.is_websocket() {
            return self.send(text.into()).await;
        }
        let mut buffer = OutputBuffer::default();
        buffer.put_websocket_message(|buffer| buffer.encoded = text);
        self.send_framed(buffer.into_frame(None), || 0).await
    }

    /// Tells the client that nothing more will be sent. Its remaining input can still be read.
    pub async fn finish_sending(&self) {
        if let Some(websocket) = &self.websocket {
            Box::pin(websocket.send_close()).await;
        } else {
            self.connection.stream.send_close_notify().await;
            let _ = self.connection.stream.socket().shutdown(reactor::Shutdown::Write);
        }
    }

    /// Closes the connection after the last send.
    pub async fn close(&self) {
        if let Some(websocket) = &self.websocket {
            Box::pin(websocket.send_close()).await;
        }
        self.connection.close(false).await;
    }

    /// Returns the header of a binary message of `len` bytes, if the client uses WebSocket.
    pub(crate) fn binary_header(&self, len: usize) -> Option<Bytes> {
        self.is_websocket().then(|| frame::header(Opcode::Binary, len).collect())
    }

    /// Sends `output` unchanged. `queued_bytes` returns the further memory that is held until the client reads it.
    pub(crate) async fn send_framed(
        &self,
        output: OutgoingFrame,
        queued_bytes: impl Fn() -> usize,
    ) -> io::Result<()> {
        let _permit = match &self.websocket {
            Some(websocket) => Some(websocket.send_permit.acquire(1).await),
            None => None,
        };
        self.connection.send(&mut vec![output], queued_bytes).await
    }

    /// Appends at least one byte to `buffer` and returns how many, or `None` at the end of the input.
    pub(crate) async fn receive(&self, buffer: &mut BytesMut) -> Option<usize> {
        let before = buffer.len();
        loop {
            if self.websocket.as_ref().is_some_and(|websocket| websocket.has_input_ended()) {
                return None;
            }
            let receiving = self.connection.stream.recv(|received| match &self.websocket {
                Some(websocket) => websocket.decode(received, buffer),
                None => buffer.extend_from_slice(received),
            });
            receiving.await.ok().filter(|bytes| *bytes > 0)?;
            if buffer.len() > before {
                return Some(buffer.len() - before);
            }
            reactor::yield_if_needed().await;
        }
    }
}
