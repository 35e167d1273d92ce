//! Opens a connection: the protocol header, authentication, tuning and the choice of a virtual host.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use broker_gateway::{plain_credentials, server_properties};
use broker_messaging::auth::{self, Client, User};
use broker_messaging::stats::ConnectionInfo;
use broker_messaging::{Messaging, temporary};
use broker_metrics::CloseReason;
use broker_server::limits::AUTH_TIMEOUT;
use broker_server::net::connection::Connection;
use broker_server::net::frame_reader::{FrameError, FrameReader};
use broker_server::net::handshake::{TIMED_OUT, report_rejection};
use broker_server::net::protocol::Protocol;
use bytes::Bytes;
use reactor::sync::Notify;
use wire::amqp::frame::{self, FRAME_MAX_MIN, FrameKind, PROTOCOL_HEADER};
use wire::amqp::method::{
    ConnectionCloseOk, ConnectionStart, ConnectionStartOk, ConnectionTune, ConnectionTuneOk, Method,
};
use wire::amqp::{ReplyCode, Table, Value};

use crate::failure::Failure;
use crate::input::Frame;
use crate::limits;
use crate::session::has_capability;

const CAPABILITIES: [&str; 10] = [
    "publisher_confirms",
    "exchange_exchange_bindings",
    "basic.nack",
    "consumer_cancel_notify",
    "connection.blocked",
    "consumer_priorities",
    "authentication_failure_close",
    "per_consumer_qos",
    "direct_reply_to",
    "corelane.shovel",
];

/// The handshake of one connection.
pub(crate) struct Handshake<'a, P> {
    pub(crate) messaging: &'a Messaging,
    pub(crate) connection: &'a Connection,
    pub(crate) reader: &'a mut FrameReader<P>,
    /// The frames that were read but not handled. A client may send requests right after `connection.open`.
    pub(crate) run: &'a mut Bytes,
}

/// The result of a successful handshake.
pub(crate) enum Accepted {
    Open(Rc<Client>, Box<ConnectionInfo>),
    /// The client has sent this protocol header of AMQP 1.0, which has its own handshake.
    Amqp10(Bytes),
}

/// The reason why a handshake ends without an open connection.
enum Rejection {
    /// The client has disconnected.
    Disconnected,
    /// The client speaks no supported version of AMQP. This is the start of its first bytes.
    Header(Bytes),
    /// The client is sent `connection.close`.
    Failed(Failure),
    /// Authentication failed, which is already logged. Holds the error if the client expects to be notified.
    Login(Option<Failure>),
}

impl<T: Into<Failure>> From<T> for Rejection {
    fn from(failure: T) -> Self {
        Self::Failed(failure.into())
    }
}

impl<P: Protocol> Handshake<'_, P> {
    /// Runs the handshake up to, but excluding, `connection.open-ok`. Returns `None` if the connection must be
    /// closed.
    pub(crate) async fn run(mut self) -> Option<Accepted> {
        let (context, peer) = (&self.connection.context, self.connection.peer());
        let timeout = AUTH_TIMEOUT.saturating_sub(peer.opened.elapsed());
        match reactor::timeout(timeout, self.negotiate()).await {
            Ok(Ok(opened)) => return Some(opened),
            Ok(Err(rejection)) => _ = reactor::timeout(limits::CLOSE_TIMEOUT, self.reject(rejection)).await,
            Err(_) => report_rejection(context, peer, CloseReason::Authentication, TIMED_OUT),
        }
        None
    }

    async fn negotiate(&mut self) -> Result<Accepted, Rejection> {
        let (messaging, peer) = (self.messaging, self.connection.peer());
        match self.reader.read_uncharged(PROTOCOL_HEADER.len()).await {
            Ok(header) if header == PROTOCOL_HEADER[..] => {}
            Ok(header) if matches!(header[..], [b'A', b'M', b'Q', b'P', _, 1, 0, 0]) => {
                return Ok(Accepted::Amqp10(header));
            }
            Ok(header) => return Err(Rejection::Header(header)),
            Err(FrameError::Length(_)) => return Err(Rejection::Header(Bytes::new())),
            Err(_) => return Err(Rejection::Disconnected),
        }
        let certificate_user = auth::certificate_user(messaging, peer);
        self.send(start(messaging, certificate_user.is_some(), auth::has_anonymous_user(messaging, peer)))
            .await?;
        let start_ok = match self.receive().await? {
            Method::ConnectionStartOk(start_ok) => start_ok,
            other => return Err(unexpected(&other, "starting")),
        };
        let user = self.authenticate(&start_ok, certificate_user).await?;

        let settings = &messaging.context.config.amqp;
        let (channel_max, frame_max) = (settings.channel_max as u16, limits::FRAME_BYTES_MAX as u32);
        self.send(ConnectionTune { channel_max, frame_max, heartbeat: settings.heartbeat_seconds as u16 })
            .await?;
        let method = self.receive().await?;
        let Method::ConnectionTuneOk(tune_ok) = &method else { return Err(unexpected(&method, "tuning")) };
        let tuning = tuning(tune_ok, channel_max)
            .map_err(|reason| Failure::new(method.id(), ReplyCode::NotAllowed, reason))?;

        let method = self.receive().await?;
        let Method::ConnectionOpen(open) = &method else { return Err(unexpected(&method, "opening")) };
        temporary::synchronized(messaging).await;
        let client = Client::open(messaging, user, &open.virtual_host, Some(peer.connection))
            .map_err(|exception| Failure { exception, method: method.id() })?;
        let info = ConnectionInfo {
            peer: Rc::clone(peer),
            user: client.user.name.clone(),
            vhost: client.vhost.clone(),
            // A slice would keep the password in memory.
            mechanism: start_ok.mechanism.detached(),
            client_properties: start_ok.client_properties.to_bytes(),
            tuning,
            is_blocked: Cell::new(false),
            bytes: Default::default(),
            channels: RefCell::default(),
            close_reason: RefCell::default(),
            close_requested: Notify::new(),
        };
        Ok(Accepted::Open(client, Box::new(info)))
    }

    async fn authenticate(
        &self,
        start_ok: &ConnectionStartOk,
        certificate_user: Option<User>,
    ) -> Result<User, Rejection> {
        let ConnectionStartOk { mechanism, response, client_properties, .. } = start_ok;
        let (context, peer) = (&self.connection.context, self.connection.peer());
        let user = if let Some((name, password)) = credentials(mechanism, response) {
            auth::authenticate(self.messaging, peer, &name, &password).await
        } else if let Some(user) = certificate_user.filter(|_| mechanism == "EXTERNAL") {
            context.shard.metrics.logins.add(1);
            Some(user)
        } else if mechanism == "ANONYMOUS" {
            auth::authenticate_anonymous(self.messaging, peer).await
        } else {
            let reason = format!("mechanism {mechanism:.20} was not offered, or its response is malformed");
            report_rejection(context, peer, CloseReason::Authentication, &reason);
            None
        };
        user.ok_or_else(|| {
            let reason = format!(
                "Login was refused using authentication mechanism {mechanism}. For details see the broker logfile."
            );
            let expects_error = has_capability(&client_properties.to_bytes(), "authentication_failure_close");
            Rejection::Login(expects_error.then(|| ReplyCode::AccessRefused.because(reason).into()))
        })
    }

    /// Logs a rejection and reports it to the client.
    async fn reject(&mut self, rejection: Rejection) {
        let (context, peer) = (&self.connection.context, self.connection.peer());
        match rejection {
            Rejection::Disconnected | Rejection::Login(None) => {}
            Rejection::Login(Some(failure)) => self.close(&failure).await,
            Rejection::Header(header) => {
                report_rejection(context, peer, CloseReason::Malformed, describe_header(&header));
                let _ = self.connection.stream.send(vec![Bytes::from_static(PROTOCOL_HEADER)]).await;
            }
            Rejection::Failed(failure) => {
                let is_denied = failure.exception.code == ReplyCode::NotAllowed;
                let stage = if is_denied { CloseReason::Authentication } else { CloseReason::Malformed };
                report_rejection(context, peer, stage, &failure.exception.to_string());
                self.close(&failure).await;
            }
        }
    }

    /// Sends `connection.close` and waits for the response. Closing the socket at once could reset the connection
    /// before the client has read the reason.
    async fn close(&mut self, failure: &Failure) {
        let _ = self.send(failure.to_connection_close()).await;
        while self.receive().await.is_ok_and(|method| !matches!(method, Method::ConnectionCloseOk(_))) {
            reactor::yield_if_needed().await;
        }
    }

    async fn send(&self, method: impl Into<Method>) -> Result<(), Rejection> {
        let mut encoded = Vec::new();
        frame::put_method(&mut encoded, 0, &method.into());
        self.connection.stream.send(vec![encoded.into()]).await.map_err(|_| Rejection::Disconnected)
    }

    /// Returns the next method. Heartbeats are skipped, and `connection.close` ends the handshake.
    async fn receive(&mut self) -> Result<Method, Rejection> {
        let logins = &self.connection.context.security_for(self.connection.peer()).logins;
        let bytes_max = logins.frame_bytes_max(limits::HANDSHAKE_FRAME_BYTES_MAX);
        let malformed = |error| Failure::malformed((0, 0), error);
        loop {
            let Some(frame) = Frame::take(self.run, bytes_max).map_err(malformed)? else {
                reactor::yield_if_needed().await;
                *self.run = self.reader.read_uncharged(bytes_max).await.map_err(|error| match error {
                    FrameError::Length(bytes) => {
                        let reason = format!("a frame of {bytes} bytes is too large for the handshake");
                        ReplyCode::FrameError.because(reason).into()
                    }
                    _ => Rejection::Disconnected,
                })?;
                continue;
            };
            match (frame.kind, frame.channel) {
                (FrameKind::Heartbeat, 0) => {}
                (FrameKind::Method, 0) => match frame.method()? {
                    Method::ConnectionClose(_) => {
                        self.send(ConnectionCloseOk {}).await?;
                        return Err(Rejection::Disconnected);
                    }
                    method => return Ok(method),
                },
                _ => return Err(ReplyCode::UnexpectedFrame.because("the connection is not open").into()),
            }
        }
    }
}

fn start(messaging: &Messaging, has_certificate: bool, has_anonymous_user: bool) -> ConnectionStart {
    let image = messaging.context.shard.image();
    let capabilities = CAPABILITIES.iter().fold(Table::default(), |table, name| table.with(name, true));
    let server_properties = server_properties(&image)
        .into_iter()
        .fold(Table::default().with("capabilities", capabilities), |table, (name, value)| {
            table.with(name, value)
        });
    let mut mechanisms = vec!["PLAIN", "AMQPLAIN"];
    mechanisms.extend(has_certificate.then_some("EXTERNAL"));
    mechanisms.extend(has_anonymous_user.then_some("ANONYMOUS"));
    ConnectionStart {
        version_major: 0,
        version_minor: 9,
        server_properties,
        mechanisms: mechanisms.join(" ").into(),
        locales: "en_US".into(),
    }
}

/// Returns the user name and password of a `PLAIN` (RFC 4616) or `AMQPLAIN` response.
fn credentials(mechanism: &str, response: &[u8]) -> Option<(String, Vec<u8>)> {
    match mechanism {
        "PLAIN" => plain_credentials(response).map(|(name, password)| (name.to_owned(), password.to_vec())),
        "AMQPLAIN" => {
            let table = Table::decode(response).ok()?;
            let Value::String(password) = table.get("PASSWORD")? else { return None };
            Some((table.get("LOGIN")?.as_str()?.to_owned(), password.to_vec()))
        }
        _ => None,
    }
}

/// Returns the negotiated `channel_max`, `frame_max` and heartbeat interval, or why they are invalid. A client that
/// sets no limit gets the broker's.
fn tuning(tune_ok: &ConnectionTuneOk, channel_max: u16) -> Result<(u16, u32, u16), String> {
    let limit = |name: &str, value: usize, min: usize, max: usize| match value {
        0 => Ok(max),
        _ if value < min => {
            Err(format!("negotiated {name} = {value} is lower than the minimum allowed value ({min})"))
        }
        _ if value > max => {
            Err(format!("negotiated {name} = {value} is higher than the maximum allowed value ({max})"))
        }
        _ => Ok(value),
    };
    let channel_max = limit("channel_max", tune_ok.channel_max.into(), 1, channel_max.into())?;
    let frame_max = limit("frame_max", tune_ok.frame_max as usize, FRAME_MAX_MIN, limits::FRAME_BYTES_MAX)?;
    Ok((channel_max as u16, frame_max as u32, tune_ok.heartbeat))
}

fn unexpected(method: &Method, state: &str) -> Rejection {
    let reason = format!("unexpected method in connection state {state}");
    Failure::new(method.id(), ReplyCode::ChannelError, reason).into()
}

fn describe_header(header: &[u8]) -> &'static str {
    match header {
        [b'A', b'M', b'Q', b'P', ..] => "the client uses an AMQP version other than 0-9-1 and 1.0",
        [22, 3, ..] => "the client uses TLS, but this AMQP listener does not",
        // OpenWire starts with a length, the type of `WireFormatInfo`, and the text `ActiveMQ`.
        [0, 0, _, _, 1, b'A', b'c', b't'] => {
            "the client uses OpenWire, which is not supported; use an AMQP 1.0 client such as Qpid JMS"
        }
        _ if header.starts_with(b"ARTEMIS") || header.starts_with(b"HORNETQ") => {
            "the client uses the Artemis Core protocol, which is not supported; use an AMQP 1.0 client such as Qpid JMS"
        }
        _ => "the client did not send an AMQP protocol header",
    }
}
