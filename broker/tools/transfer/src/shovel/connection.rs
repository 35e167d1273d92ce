//! A blocking AMQP connection that waits only briefly at a time, so that one thread can serve two of them.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::time::{Duration, Instant};

use broker_client::client_settings::Stream;
use broker_client::error::CliError;
use broker_client::interrupt;
use broker_client::output::sanitize;
use bytes::{Buf as _, Bytes};
use wire::amqp::ReplyCode;
use wire::amqp::method::{
    ChannelClose, ChannelCloseOk, ChannelOpen, ConnectionClose, Method, QueueDeclare, QueueDeclareOk,
};
use wire_client::amqp::{Incoming, Options, Session};
use wire_tls::explain::{explain_io_error, is_untrusted};

use super::endpoint::Endpoint;
use super::limits::{
    CALL_TIMEOUT, CONNECT_TIMEOUT, FRAME_BYTES_MAX, HEARTBEAT, INBOX_BYTES_MAX, INTERRUPT_GRACE_PERIOD,
    POLL_INTERVAL,
};

const REPLY_SUCCESS: u16 = 200;

/// The reason why an operation failed. Only a transient failure is retried.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum Failure {
    #[error("{0}")]
    Transient(String),
    #[error("{0}")]
    Permanent(String),
    /// The queue does not exist.
    #[error("{0}")]
    NoQueue(String),
    /// The queue belongs to another connection.
    #[error("{0}")]
    Exclusive(String),
    #[error("interrupted")]
    Interrupted,
}

/// A connection with one channel. After a failure, every operation returns that failure.
pub(super) struct Connection<'a> {
    pub(super) session: Session,
    /// The broker's reason for blocking publishers, while it does.
    pub(super) blocked_reason: Option<String>,
    endpoint: &'a Endpoint,
    address: &'a str,
    stream: Stream,
    buffer: Vec<u8>,
    unsent: Bytes,
    /// The deliveries, confirms and returns that have arrived.
    inbox: VecDeque<Incoming>,
    inbox_bytes: usize,
    /// The response to the current call, once it has arrived.
    response: Option<Method>,
    last_sent: Instant,
    last_received: Instant,
    phase: Phase,
    failure: Option<Failure>,
}

#[derive(Clone, Copy, PartialEq)]
enum Phase {
    Opening,
    Open,
    /// The channel is closed or closing, and its deliveries are ignored.
    Closing,
}

impl From<Failure> for CliError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Interrupted => Self::Interrupted,
            other => Self::Failed(other.to_string()),
        }
    }
}

impl<'a> Connection<'a> {
    /// Connects to the first node that accepts. The endpoint's own virtual host overrides `vhost`.
    pub(super) fn open(endpoint: &'a Endpoint, vhost: &str) -> Result<Self, Failure> {
        let vhost = endpoint.vhost.as_deref().unwrap_or(vhost);
        let mut result = Self::open_at(endpoint, &endpoint.addresses[0], vhost);
        for address in &endpoint.addresses[1..] {
            if matches!(result, Err(Failure::Transient(_))) {
                result = Self::open_at(endpoint, address, vhost);
            }
        }
        result
    }

    /// Sends a method and returns its response.
    pub(super) fn call(&mut self, method: Method) -> Result<Method, Failure> {
        self.session.send(&method);
        self.wait_for_response()
    }

    /// Returns the numbers of ready messages and of consumers of a queue.
    pub(super) fn inspect(&mut self, queue: &str) -> Result<QueueDeclareOk, Failure> {
        match self.call(QueueDeclare { queue: queue.into(), passive: true, ..Default::default() }.into())? {
            Method::QueueDeclareOk(counts) => Ok(counts),
            other => Err(self.unexpected(&other)),
        }
    }

    /// Closes the channel and opens another.
    pub(super) fn replace_channel(&mut self) -> Result<(), Failure> {
        self.call(ChannelClose { reply_code: REPLY_SUCCESS, ..Default::default() }.into())?;
        while self.pop().is_some() {}
        self.call(ChannelOpen::default().into()).map(drop)
    }

    /// Sends pending output, and waits up to `wait` for input unless the inbox is full. Returns whether any arrived.
    pub(super) fn poll(&mut self, wait: Duration) -> Result<bool, Failure> {
        self.exchange(wait, self.inbox_bytes < INBOX_BYTES_MAX)
    }

    pub(super) fn inbox(&self) -> &VecDeque<Incoming> {
        &self.inbox
    }

    /// Removes the oldest entry of the inbox.
    pub(super) fn pop(&mut self) -> Option<Incoming> {
        self.inbox.pop_front().inspect(|incoming| self.inbox_bytes -= content_bytes(incoming))
    }

    pub(super) fn unexpected(&self, method: &Method) -> Failure {
        Failure::Permanent(self.describe(&format!("sent an unexpected {}", method.name())))
    }

    fn open_at(endpoint: &'a Endpoint, address: &'a str, vhost: &str) -> Result<Self, Failure> {
        let stream = broker_client::connection::connect(address, CONNECT_TIMEOUT).and_then(|socket| {
            socket.set_nodelay(true)?;
            socket.set_write_timeout(Some(POLL_INTERVAL))?;
            Stream::with_tls(socket, address, endpoint.tls.clone())
        });
        let mut connection = Self {
            stream: stream.map_err(|error| unreachable(endpoint, address, error))?,
            session: Session::new(Options {
                user: endpoint.user.clone(),
                password: endpoint.password.clone(),
                vhost: vhost.to_owned(),
                name: "corelane amqp shovel".to_owned(),
                frame_bytes_max: FRAME_BYTES_MAX,
                heartbeat_seconds: HEARTBEAT.as_secs() as u16,
            }),
            blocked_reason: None,
            endpoint,
            address,
            buffer: vec![0; FRAME_BYTES_MAX],
            unsent: Bytes::new(),
            inbox: VecDeque::new(),
            inbox_bytes: 0,
            response: None,
            last_sent: Instant::now(),
            last_received: Instant::now(),
            phase: Phase::Opening,
            failure: None,
        };
        connection.wait_for_response()?;
        connection.phase = Phase::Open;
        connection.call(ChannelOpen::default().into())?;
        Ok(connection)
    }

    fn wait_for_response(&mut self) -> Result<Method, Failure> {
        let started = Instant::now();
        loop {
            // The response may follow deliveries, whose number the prefetch count limits.
            self.exchange(POLL_INTERVAL, true)?;
            if let Some(response) = self.response.take() {
                return Ok(response);
            }
            if interrupt::is_interrupted() && started.elapsed() > INTERRUPT_GRACE_PERIOD {
                self.failure = Some(Failure::Interrupted);
            } else if started.elapsed() > CALL_TIMEOUT {
                self.failure = Some(Failure::Transient(self.describe("does not respond")));
            }
        }
    }

    fn exchange(&mut self, wait: Duration, may_read: bool) -> Result<bool, Failure> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        let result = match self.transfer(wait, may_read) {
            Ok(has_input) => self.dispatch().map(|()| has_input),
            Err(error) => Err(unreachable(self.endpoint, self.address, error)),
        };
        result.inspect_err(|failure| self.failure = Some(failure.clone()))
    }

    /// Performs at most one write and one read. Returns whether it has read anything.
    fn transfer(&mut self, wait: Duration, may_read: bool) -> io::Result<bool> {
        self.stream.socket().set_nonblocking(wait.is_zero())?;
        self.stream.socket().set_read_timeout(Some(wait).filter(|wait| !wait.is_zero()))?;
        if self.unsent.is_empty() {
            if self.phase == Phase::Open && self.last_sent.elapsed() > HEARTBEAT / 3 {
                self.session.send_heartbeat();
            }
            self.unsent = self.session.take_output();
        }
        if !self.unsent.is_empty()
            && let Some(bytes) =
                unless_blocked(self.stream.write(&self.unsent[..self.unsent.len().min(FRAME_BYTES_MAX)]))?
        {
            self.unsent.advance(bytes);
            self.last_sent = Instant::now();
            if !self.unsent.is_empty() {
                return Ok(false);
            }
        }
        if !may_read {
            return Ok(false);
        }
        match unless_blocked(self.stream.read(&mut self.buffer))? {
            Some(0) => Err(io::Error::other("the connection was closed")),
            Some(bytes) => {
                self.session.push(&self.buffer[..bytes]);
                self.last_received = Instant::now();
                Ok(true)
            }
            None if self.last_received.elapsed() > 2 * HEARTBEAT => {
                Err(io::Error::other("missed heartbeats"))
            }
            None => Ok(false),
        }
    }

    fn dispatch(&mut self) -> Result<(), Failure> {
        while let Some(incoming) = self.session.receive().map_err(|error| self.invalid(&error))? {
            match incoming.method {
                Method::ConnectionClose(close) => {
                    return Err(self.closed(close.reply_code, &close.reply_text));
                }
                Method::ChannelClose(close) => {
                    self.session.send(&ChannelCloseOk {}.into());
                    self.phase = Phase::Closing;
                    return Err(self.closed(close.reply_code, &close.reply_text));
                }
                Method::BasicCancel(_) => {
                    return Err(Failure::Transient(self.describe("canceled the consumer")));
                }
                Method::ConnectionBlocked(blocked) => self.blocked_reason = Some(sanitize(&blocked.reason)),
                Method::ConnectionUnblocked(_) => self.blocked_reason = None,
                Method::BasicDeliver(_)
                | Method::BasicAck(_)
                | Method::BasicNack(_)
                | Method::BasicReturn(_) => {
                    if self.phase == Phase::Open {
                        self.inbox_bytes += content_bytes(&incoming);
                        self.inbox.push_back(incoming);
                    }
                }
                response => self.response = Some(response),
            }
        }
        Ok(())
    }

    fn invalid(&self, error: &wire_client::amqp::Error) -> Failure {
        Failure::Permanent(self.describe(&match self.phase {
            Phase::Opening => {
                "does not speak AMQP 0-9-1; check the port, and use amqps:// for TLS".to_owned()
            }
            _ => format!("sent invalid data: {error}"),
        }))
    }

    fn closed(&self, code: u16, text: &str) -> Failure {
        let message = self.describe(&format!("reports {code} {}", sanitize(text)));
        match ReplyCode::from_code(code) {
            // A queue whose node is down has the same code.
            Some(ReplyCode::NotFound) if text.contains("no queue") => Failure::NoQueue(message),
            Some(ReplyCode::ResourceLocked) => Failure::Exclusive(message),
            // RabbitMQ's consumer timeout has elapsed while the target was unavailable.
            Some(ReplyCode::PreconditionFailed) if text.contains("timed out") => Failure::Transient(message),
            Some(
                ReplyCode::NotFound
                | ReplyCode::ConnectionForced
                | ReplyCode::ResourceError
                | ReplyCode::InternalError,
            ) => Failure::Transient(message),
            _ => Failure::Permanent(message),
        }
    }

    fn describe(&self, event: &str) -> String {
        format!("the {} at {} {event}", self.endpoint.role, self.address)
    }
}

/// Closes a working connection in order, so that the broker applies the last acknowledgements. A failure to do so can
/// only cause duplicates.
impl Drop for Connection<'_> {
    fn drop(&mut self) {
        if std::mem::replace(&mut self.phase, Phase::Closing) == Phase::Closing {
            self.failure = None;
        } else {
            let _ = self.call(ChannelClose { reply_code: REPLY_SUCCESS, ..Default::default() }.into());
        }
        let _ = self.call(ConnectionClose { reply_code: REPLY_SUCCESS, ..Default::default() }.into());
    }
}

/// Returns the size of a message's properties and body.
pub(super) fn content_bytes(incoming: &Incoming) -> usize {
    incoming.properties.len() + incoming.body.len()
}

/// Explains a network error, and names the option that helps if the broker's certificate is not trusted.
pub(super) fn explain(endpoint: &Endpoint, error: io::Error) -> String {
    let hint =
        is_untrusted(&error).then(|| format!("; pass its CA's certificate in {}-tls-ca", endpoint.option));
    format!("{}{}", explain_io_error(error), hint.unwrap_or_default())
}

fn unreachable(endpoint: &Endpoint, address: &str, error: io::Error) -> Failure {
    Failure::Transient(format!(
        "cannot reach the {} at {address}: {}",
        endpoint.role,
        explain(endpoint, error)
    ))
}

fn unless_blocked(result: io::Result<usize>) -> io::Result<Option<usize>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Ok(None),
        other => other.map(Some),
    }
}
