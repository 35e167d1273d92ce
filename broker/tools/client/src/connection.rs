//! A blocking connection to one broker. It sends one request at a time, using the highest API version that
//! both sides support.

use std::io;
use std::net::{TcpStream, ToSocketAddrs as _};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use wire::kafka::Request;
use wire::kafka::api_versions::ApiVersionsRequest;
use wire_client::properties::Login;
use wire_client::sasl::{Credentials, Exchange, Mechanism, SaslError, Step};
use wire_client::{Client, Session};

use crate::client_settings::{self, Stream};
use crate::error::{self, CliError};
use crate::interrupt;
use crate::output::note;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The default response timeout. It exceeds every server-side wait that the commands request.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often to check for an interrupt while waiting for a response.
const INTERRUPT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for a response before printing the reason for the delay, if one was given.
const SLOW_NOTICE_DELAY: Duration = Duration::from_millis(500);

type Check = Box<dyn Fn(&mut Connection) -> Result<(), CliError> + Send + Sync>;

static CHECK: OnceLock<Check> = OnceLock::new();

/// Makes every later connection of this process pass `check` after its login. Only the first call has an effect.
pub fn require(check: impl Fn(&mut Connection) -> Result<(), CliError> + Send + Sync + 'static) {
    let _ = CHECK.set(Box::new(check));
}

/// An open connection to a broker.
#[derive(Debug)]
pub struct Connection {
    address: String,
    client: Client<Stream>,
    /// When to re-authenticate, if the SASL session has a limited lifetime.
    reauthenticate_at: Option<Instant>,
    /// Whether a request other than `ApiVersions` has succeeded, which shows that the broker does not require
    /// further authentication.
    is_admitted: bool,
    /// The message to print if the next response is slow.
    slow_notice: Option<String>,
    /// How long to wait for the first byte of a response.
    timeout: Duration,
}

/// Connects to the first IP address of `host:port` that accepts within `timeout`.
pub fn connect(address: &str, timeout: Duration) -> io::Result<TcpStream> {
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "the host name did not resolve to any address");
    for socket_address in address.to_socket_addrs()? {
        match TcpStream::connect_timeout(&socket_address, timeout) {
            Ok(stream) => return Ok(stream),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

impl Connection {
    /// Connects, negotiates API versions, and authenticates if credentials are configured.
    pub fn open(address: &str) -> Result<Self, CliError> {
        Self::open_with_timeout(address, RESPONSE_TIMEOUT)
    }

    /// Like [`Self::open`], with a custom response timeout. A comma-separated list of addresses is tried in
    /// order.
    pub fn open_with_timeout(address: &str, timeout: Duration) -> Result<Self, CliError> {
        if let Some((first, rest)) = address.split_once(',') {
            return Self::open_with_timeout(first, timeout)
                .or_else(|_| Self::open_with_timeout(rest, timeout));
        }
        if !address.contains(':') {
            return Err(CliError::Usage(format!(
                "{address} has no port; use host:port, for example {address}:9092"
            )));
        }
        let unreachable = |error| CliError::Unreachable { address: address.to_owned(), error };
        let stream = connect(client_settings::connect_address(address), CONNECT_TIMEOUT.min(timeout));
        Self::handshake(address, stream.map_err(unreachable)?, timeout)
    }

    fn handshake(address: &str, stream: TcpStream, timeout: Duration) -> Result<Self, CliError> {
        let unreachable = |error| CliError::Unreachable { address: address.to_owned(), error };
        stream.set_nodelay(true).map_err(unreachable)?;
        stream.set_read_timeout(Some(timeout)).map_err(unreachable)?;
        stream.set_write_timeout(Some(RESPONSE_TIMEOUT)).map_err(unreachable)?;
        let (stream, address) = (Stream::new(stream, address).map_err(unreachable)?, address.to_owned());
        let mut connection = Self {
            address,
            client: Client::new(stream, client_settings::client_id()),
            reauthenticate_at: None,
            is_admitted: false,
            slow_notice: None,
            timeout,
        };
        // Every broker supports version 0.
        let response = connection.exchange(&ApiVersionsRequest::default(), 0)?;
        CliError::check(|| "cannot negotiate API versions".to_owned(), response.error_code, None)?;
        connection.client.session.negotiate(&response);
        error::record_broker_response();
        connection.authenticate()?;
        if let Some(check) = CHECK.get() {
            // A failed check must not probe for SASL, because the probe would be checked in turn.
            connection.is_admitted = true;
            check(&mut connection)?;
        }
        Ok(connection)
    }

    /// Authenticates with SASL if credentials are configured.
    fn authenticate(&mut self) -> Result<(), CliError> {
        let Some(login) = client_settings::login() else { return Ok(()) };
        let credentials = match login {
            Login::Fixed(credentials) => credentials.clone(),
            Login::OAuth(source) => source.credentials().map_err(CliError::AccessDenied)?,
        };
        let lifetime = self.run_sasl(&credentials).inspect_err(|_| login.report_failure())?;
        self.reauthenticate_at = lifetime.map(|lifetime| Instant::now() + lifetime / 2);
        Ok(())
    }

    /// Runs one SASL exchange, and returns the lifetime of the session.
    fn run_sasl(&mut self, credentials: &Credentials) -> Result<Option<Duration>, CliError> {
        let context = format!("cannot authenticate as {} at {}", credentials.user, self.address);
        let explain = |error: SaslError| {
            let code = error.code();
            let message = match error {
                SaslError::NotEnabled => Some("this listener does not use SASL; omit --sasl-user".to_owned()),
                SaslError::OtherMechanisms(offered) => {
                    Some(format!("--sasl-mechanism must be one of {offered}"))
                }
                SaslError::Rejected { message, .. } => message,
                SaslError::Failed(reason) => Some(reason),
            };
            CliError::Rejected { context: context.clone(), code, message }
        };
        let handshake = self.exchange(&credentials.mechanism.handshake(), 1)?;
        let mut exchange = Exchange::start(credentials, &handshake).map_err(explain)?;
        loop {
            let response = self.call(&exchange.request())?;
            match exchange.advance(&response).map_err(explain)? {
                Step::Continue(next) => exchange = next,
                Step::Done(lifetime) => return Ok(lifetime),
            }
        }
    }

    /// Probes whether the listener requires SASL, after the broker closed the connection on the first
    /// request. A listener without SASL offers no mechanisms in its handshake response.
    fn requires_sasl(&self) -> bool {
        let request = Mechanism::DEFAULT.handshake();
        let response = Self::open_with_timeout(&self.address, SLOW_NOTICE_DELAY * 4)
            .and_then(|mut probe| probe.exchange(&request, 1));
        response.is_ok_and(|response| !response.mechanisms.is_empty())
    }

    /// Changes how long to wait for the first byte of a response.
    pub(crate) fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// Returns the broker's `host:port`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the highest version of an API that both sides support, at most `max`.
    pub fn version<R: Request>(&self, max: i16) -> Result<i16, CliError> {
        let unsupported =
            || CliError::Protocol(format!("{} does not support {:?}", self.address, R::API_KEY));
        self.client.session.version::<R>(max).ok_or_else(unsupported)
    }

    /// Returns whether the broker supports an API.
    pub fn supports<R: Request>(&self) -> bool {
        self.version::<R>(i16::MAX).is_ok()
    }

    /// Sends a request and waits for its response.
    pub fn call<R: Request>(&mut self, request: &R) -> Result<R::Response, CliError> {
        self.call_with_max_version(request, i16::MAX)
    }

    /// Like [`Self::call`], but uses at most version `max`, for requests that fill in only the fields of
    /// older versions.
    pub fn call_with_max_version<R: Request>(
        &mut self,
        request: &R,
        max: i16,
    ) -> Result<R::Response, CliError> {
        let version = self.version::<R>(max)?;
        self.exchange(request, version).map_err(|error| {
            let is_first = !self.is_admitted && client_settings::login().is_none();
            if is_first && error.is_transient() && self.requires_sasl() {
                return CliError::AccessDenied(format!(
                    "{} requires authentication; pass --sasl-user and --sasl-password-file",
                    self.address
                ));
            }
            error
        })
    }

    /// Like [`Self::supports`], for one of Corelane's own APIs. A broker lists those only for a client that names
    /// itself.
    pub fn supports_extension<R: Request>(&mut self) -> Result<bool, CliError> {
        if !self.supports::<R>() {
            let response = self.call(&Session::extensions_request())?;
            self.client.session.negotiate(&response);
        }
        Ok(self.supports::<R>())
    }

    /// Like [`Self::call`], for one of Corelane's own APIs.
    pub fn call_extension<R: Request>(&mut self, request: &R) -> Result<R::Response, CliError> {
        if !self.supports_extension::<R>()? {
            return Err(CliError::Failed(format!(
                "the broker at {} does not support {}, so it is not Corelane",
                self.address,
                R::API_KEY
            )));
        }
        self.call(request)
    }

    /// Like [`Self::call`], but prints `notice` if the response is slow.
    pub(crate) fn call_with_notice<R: Request>(
        &mut self,
        request: &R,
        notice: &str,
    ) -> Result<R::Response, CliError> {
        self.slow_notice = Some(notice.to_owned());
        let response = self.call(request);
        self.slow_notice = None;
        response
    }

    fn exchange<R: Request>(&mut self, request: &R, version: i16) -> Result<R::Response, CliError> {
        let correlation_id = self.send(request, version)?;
        self.wait_for_response()?;
        let response = self.client.receive::<R>(version, correlation_id).map_err(|error| match error {
            wire_client::Error::Io(error) => self.connection_error(error),
            wire_client::Error::NotKafka(prefix) => {
                CliError::NotKafka { address: self.address.clone(), prefix }
            }
            malformed => CliError::Protocol(malformed.to_string()),
        })?;
        self.is_admitted |= R::API_KEY != ApiVersionsRequest::API_KEY;
        Ok(response)
    }

    /// Sends a request without waiting for a response, and returns its correlation ID. Re-authenticates first
    /// if the session is due for renewal.
    pub fn send<R: Request>(&mut self, request: &R, version: i16) -> Result<i32, CliError> {
        if self.reauthenticate_at.take_if(|deadline| *deadline <= Instant::now()).is_some() {
            self.authenticate()?;
        }
        self.client.send(version, request).map_err(|error| self.connection_error(error))
    }

    /// Blocks until response data or end of stream is available, checking for interrupts meanwhile.
    fn wait_for_response(&mut self) -> Result<(), CliError> {
        let start = Instant::now();
        let mut notice = self.slow_notice.as_deref();
        self.client
            .stream()
            .socket()
            .set_read_timeout(Some(INTERRUPT_POLL_INTERVAL))
            .map_err(|error| self.connection_error(error))?;
        while let Err(error) = self.client.stream_mut().peek() {
            let waited = start.elapsed();
            match error.kind() {
                io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut if waited < self.timeout => {}
                io::ErrorKind::Interrupted => {}
                _ => return Err(self.connection_error(error)),
            }
            if interrupt::is_interrupted() && waited >= interrupt::RESPONSE_GRACE_PERIOD {
                return Err(CliError::Interrupted);
            }
            if waited >= SLOW_NOTICE_DELAY
                && let Some(notice) = notice.take()
            {
                note(notice);
            }
        }
        self.client
            .stream()
            .socket()
            .set_read_timeout(Some(RESPONSE_TIMEOUT))
            .map_err(|error| self.connection_error(error))
    }

    fn connection_error(&self, error: io::Error) -> CliError {
        let error = match error.kind() {
            io::ErrorKind::InvalidData => {
                return CliError::AccessDenied(format!(
                    "TLS error with {}: {}",
                    self.address,
                    client_settings::explain_tls_error(error)
                ));
            }
            io::ErrorKind::UnexpectedEof if self.client.stream().is_handshaking() => io::Error::new(
                error.kind(),
                "connection closed during the TLS handshake; does this listener use TLS?",
            ),
            io::ErrorKind::UnexpectedEof => io::Error::new(error.kind(), "connection closed by the broker"),
            io::ErrorKind::WouldBlock => {
                io::Error::new(error.kind(), "connected, but timed out waiting for a response")
            }
            _ => error,
        };
        CliError::Unreachable { address: self.address.clone(), error }
    }
}
