//! The client side of an AMQP 0-9-1 connection with one channel, without any I/O.
//!
//! The caller writes [`Session::take_output`] to its socket, and passes the received bytes to [`Session::push`]. It
//! also keeps the time for heartbeats.

use bytes::{Bytes, BytesMut};
use wire::amqp::frame::{self, ContentHeader, FrameHeader, FrameKind};
use wire::amqp::method::{
    BasicPublish, CONNECTION_CLASS, ConnectionOpen, ConnectionStartOk, ConnectionTuneOk, Method,
};
use wire::amqp::{DecodeError, Table, Value};

use crate::limits::{AMQP_BODY_BYTES_MAX, RESERVED_BYTES_MAX};

const CHANNEL: u16 = 1;

/// The parameters of a connection, which logs in with the mechanism `PLAIN`.
pub struct Options {
    /// The user name.
    pub user: String,
    /// The user's password.
    pub password: String,
    /// The virtual host to open.
    pub vhost: String,
    /// The name under which the broker lists the connection.
    pub name: String,
    /// The size of the largest frame, at least [`frame::FRAME_MAX_MIN`]. The broker can lower it.
    pub frame_bytes_max: usize,
    /// The heartbeat interval.
    pub heartbeat_seconds: u16,
}

/// A method from the broker. The other fields are empty unless the method carries a message.
#[derive(Debug)]
pub struct Incoming {
    /// The method with its arguments.
    pub method: Method,
    /// The encoded properties, which are not checked.
    pub properties: Bytes,
    /// The complete body.
    pub body: Vec<u8>,
}

/// A violation of the protocol. The session cannot be used afterwards.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A frame is malformed.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// A frame does not continue the preceding ones.
    #[error("unexpected {0:?} frame")]
    Unexpected(FrameKind),
    /// A message announces a body of this many bytes, which is more than RabbitMQ can be configured to accept.
    #[error("a message of {0} bytes is too large")]
    TooLarge(u64),
}

/// The state of one connection. It performs the handshake itself, so the first method that it returns is
/// `connection.open-ok` or `connection.close`.
pub struct Session {
    options: Options,
    server_properties: Table,
    input: BytesMut,
    output: Vec<u8>,
    /// A message whose content is incomplete, and the size of its body once that is known.
    partial: Option<(Incoming, Option<usize>)>,
}

impl Session {
    /// Creates a session whose output is the protocol header.
    pub fn new(options: Options) -> Self {
        let output = frame::PROTOCOL_HEADER.to_vec();
        Self { options, server_properties: Table::default(), input: BytesMut::new(), output, partial: None }
    }

    /// Returns whether the broker has announced a capability, such as `publisher_confirms`.
    pub fn has_capability(&self, name: &str) -> bool {
        let Some(Value::Table(capabilities)) = self.server_properties.get("capabilities") else {
            return false;
        };
        capabilities.get(name) == Some(&Value::Boolean(true))
    }

    /// Adds a method to the output.
    pub fn send(&mut self, method: &Method) {
        let channel = if method.id().0 == CONNECTION_CLASS { 0 } else { CHANNEL };
        frame::put_method(&mut self.output, channel, method);
    }

    /// Adds a message with encoded properties to the output.
    pub fn publish(&mut self, method: BasicPublish, properties: &[u8], body: &[u8]) {
        self.send(&method.into());
        frame::put_content(&mut self.output, CHANNEL, properties, body, self.options.frame_bytes_max);
    }

    /// Adds a heartbeat to the output.
    pub fn send_heartbeat(&mut self) {
        self.output.extend(frame::HEARTBEAT);
    }

    /// Removes and returns the bytes to send. [`Self::receive`] adds to them during the handshake.
    pub fn take_output(&mut self) -> Bytes {
        std::mem::take(&mut self.output).into()
    }

    /// Adds bytes from the broker.
    pub fn push(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
    }

    /// Returns whether a part of a frame or of a message has arrived.
    pub fn has_partial_input(&self) -> bool {
        self.partial.is_some() || !self.input.is_empty()
    }

    /// Returns the next method with its content, or `None` if more input is needed.
    pub fn receive(&mut self) -> Result<Option<Incoming>, Error> {
        while let Some(incoming) = self.assemble()? {
            match incoming.method {
                Method::ConnectionStart(start) => {
                    self.server_properties = start.server_properties;
                    self.log_in();
                }
                Method::ConnectionTune(tune) => self.open(tune.frame_max as usize),
                _ => return Ok(Some(incoming)),
            }
        }
        Ok(None)
    }

    fn log_in(&mut self) {
        let Options { user, password, name, .. } = &self.options;
        let capabilities = Table::default()
            .with("authentication_failure_close", true)
            .with("connection.blocked", true)
            .with("consumer_cancel_notify", true);
        let login = ConnectionStartOk {
            client_properties: Table::default()
                .with("capabilities", capabilities)
                .with("connection_name", name.as_str()),
            mechanism: "PLAIN".into(),
            response: format!("\0{user}\0{password}").into(),
            locale: "en_US".into(),
        };
        self.send(&login.into());
    }

    fn open(&mut self, offered_frame_bytes: usize) {
        let options = &mut self.options;
        if offered_frame_bytes != 0 {
            options.frame_bytes_max =
                offered_frame_bytes.clamp(frame::FRAME_MAX_MIN, options.frame_bytes_max);
        }
        let (frame_max, heartbeat) = (options.frame_bytes_max as u32, options.heartbeat_seconds);
        let open = ConnectionOpen { virtual_host: options.vhost.as_str().into(), ..Default::default() };
        self.send(&ConnectionTuneOk { channel_max: CHANNEL, frame_max, heartbeat }.into());
        self.send(&open.into());
    }

    /// Consumes the buffered frames up to the end of the next method and its content.
    fn assemble(&mut self) -> Result<Option<Incoming>, Error> {
        while let Some(header) = FrameHeader::parse(&self.input, self.options.frame_bytes_max)?
            && header.frame_bytes <= self.input.len()
        {
            let frame = self.input.split_to(header.frame_bytes).freeze();
            let payload = frame.slice_ref(header.payload(&frame)?);
            match (header.kind, &mut self.partial) {
                (FrameKind::Heartbeat, _) => {}
                (FrameKind::Method, partial) if partial.is_none() || header.channel == 0 => {
                    let method = Method::decode(&payload)?;
                    let has_content = matches!(
                        method,
                        Method::BasicDeliver(_) | Method::BasicReturn(_) | Method::BasicGetOk(_)
                    );
                    let incoming = Incoming { method, properties: Bytes::new(), body: Vec::new() };
                    if !has_content {
                        return Ok(Some(incoming));
                    }
                    *partial = Some((incoming, None));
                }
                (FrameKind::Header, Some((incoming, body_bytes @ None))) => {
                    let content = ContentHeader::parse(&payload)?;
                    if content.body_bytes > AMQP_BODY_BYTES_MAX {
                        return Err(Error::TooLarge(content.body_bytes));
                    }
                    incoming.properties = payload.slice_ref(content.properties);
                    incoming.body.reserve(RESERVED_BYTES_MAX.min(content.body_bytes as usize));
                    *body_bytes = Some(content.body_bytes as usize);
                }
                (FrameKind::Body, Some((incoming, Some(bytes))))
                    if incoming.body.len() + payload.len() <= *bytes =>
                {
                    incoming.body.extend_from_slice(&payload);
                }
                (kind, _) => return Err(Error::Unexpected(kind)),
            }
            if let Some((complete, _)) = self.partial.take_if(|(it, bytes)| *bytes == Some(it.body.len())) {
                return Ok(Some(complete));
            }
        }
        Ok(None)
    }
}
