//! One connection to one broker: a request, then its response, in the newest version that both know.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::time::{Duration, Instant};

use bytes::Bytes;
use wire::kafka::api_versions::ApiVersionsRequest;
use wire::kafka::frame;
use wire::kafka::header::ResponseHeader;
use wire::kafka::sasl_authenticate::SaslAuthenticateRequest;
use wire::kafka::sasl_handshake::SaslHandshakeRequest;
use wire::kafka::{ErrorCode, Message as _, Reader, Request, Str};
use wire::scram::client::Scram;
use wire::scram::{Hash, printable};

use super::access::{self, Login, Stream};
use super::error::CliError;
use super::{interrupt, note};
use crate::auth::pem;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than any wait that the commands ask a broker for.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// How often who waits for an answer looks whether the command was asked to end.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// How long an answer takes before the reason is told, where there is one.
const REPORTED_AFTER: Duration = Duration::from_millis(500);
/// The largest answer that is read: a fetch of the most bytes the commands ask for, and one batch more.
const ANSWER_BYTES_MAX: usize = 256 << 20;
/// An answer's memory grows as its bytes arrive, not as they are announced.
const READ_STEP: u64 = 1 << 20;

/// An open connection.
#[derive(Debug)]
pub(super) struct Connection {
    address: String,
    stream: Stream,
    /// When the login is to be renewed.
    renews_at: Option<Instant>,
    correlation_id: i32,
    /// It has had an answer that nobody gets before a login.
    is_let_in: bool,
    /// The versions that the broker knows, by key.
    versions: BTreeMap<i16, (i16, i16)>,
    /// Why the next answer may take long.
    reason: Option<String>,
    /// For an answer to begin.
    patience: Duration,
}

impl Connection {
    /// Connects and learns the broker's versions.
    pub(super) fn open(address: &str) -> Result<Self, CliError> {
        Self::open_within(address, ANSWER_TIMEOUT)
    }

    /// The same, for who waits no longer than this for each answer.
    pub(super) fn open_within(address: &str, patience: Duration) -> Result<Self, CliError> {
        if let Some((first, rest)) = address.split_once(',') {
            return Self::open_within(first, patience).or_else(|_| Self::open_within(rest, patience));
        }
        if !address.contains(':') {
            return Err(CliError::Usage(format!("{address} has no port: write it as {address}:9092")));
        }
        let unreachable = |error| CliError::Unreachable { address: address.to_owned(), error };
        let found: Vec<_> = access::way_to(address).to_socket_addrs().map_err(unreachable)?.collect();
        let mut failure = io::Error::new(io::ErrorKind::NotFound, "the host has no address");
        for each in found {
            match TcpStream::connect_timeout(&each, CONNECT_TIMEOUT.min(patience)) {
                Ok(stream) => return Self::greet(address, stream, patience),
                Err(error) => failure = error,
            }
        }
        Err(unreachable(failure))
    }

    fn greet(address: &str, stream: TcpStream, patience: Duration) -> Result<Self, CliError> {
        let unreachable = |error| CliError::Unreachable { address: address.to_owned(), error };
        stream.set_nodelay(true).map_err(unreachable)?;
        stream.set_read_timeout(Some(patience)).map_err(unreachable)?;
        stream.set_write_timeout(Some(ANSWER_TIMEOUT)).map_err(unreachable)?;
        let (stream, address) = (Stream::new(stream, address).map_err(unreachable)?, address.to_owned());
        let mut connection = Self {
            address,
            stream,
            renews_at: None,
            correlation_id: 0,
            is_let_in: false,
            versions: BTreeMap::new(),
            reason: None,
            patience,
        };
        // Version 0 is understood by every broker there ever was.
        let response = connection.exchange(&ApiVersionsRequest::default(), 0)?;
        CliError::check(|| "asking for versions".to_owned(), response.error_code, None)?;
        let versions =
            response.api_keys.iter().map(|each| (each.api_key, (each.min_version, each.max_version)));
        connection.versions = versions.collect();
        connection.log_in()?;
        Ok(connection)
    }

    /// If the command has a user.
    fn log_in(&mut self) -> Result<(), CliError> {
        let Some(Login { mechanism, user, password }) = access::login() else { return Ok(()) };
        let what = format!("logging in as {user} at {}", self.address);
        let offered = self.exchange(&SaslHandshakeRequest { mechanism: mechanism.as_str().into() }, 1)?;
        let why = if offered.error_code == ErrorCode::IllegalSaslState.code() {
            "this listener has no logins: leave --sasl-user out".to_owned()
        } else {
            format!(
                "--sasl-mechanism must be one of {}",
                offered.mechanisms.iter().map(Str::as_str).collect::<Vec<_>>().join(", ")
            )
        };
        CliError::check(|| what.clone(), offered.error_code, Some(&why))?;
        let nonce = printable(&reactor::blocking::random_bytes::<32>()?);
        let mut scram = Hash::named(mechanism).map(|hash| Scram::new(hash, user, nonce));
        let mut next = Some(match &scram {
            Some(scram) => scram.begin(),
            None if mechanism == "PLAIN" => format!("\0{user}\0{password}"),
            None => format!("n,,\x01auth=Bearer {password}\x01\x01"),
        });
        while let Some(message) = next {
            let answer = self.call(&SaslAuthenticateRequest { auth_bytes: message.into() })?;
            CliError::check(|| what.clone(), answer.error_code, answer.error_message.as_deref())?;
            let heard = match &mut scram {
                Some(scram) => scram.answer(&answer.auth_bytes, password),
                None if answer.auth_bytes.is_empty() => Ok(None),
                None => Err("it refuses the token; its log says why".to_owned()),
            };
            next = heard.map_err(|why| CliError::ShutOut(format!("{what}: {why}")))?;
            let lifetime =
                u64::try_from(answer.session_lifetime_ms).ok().filter(|ms| *ms > 0 && next.is_none());
            self.renews_at =
                lifetime.and_then(|ms| Instant::now().checked_add(Duration::from_millis(ms / 2)));
        }
        Ok(())
    }

    /// Asked of a broker that has closed the connection upon its first request: one without logins says that they are out of place.
    fn wants_login(&self) -> bool {
        let ask = SaslHandshakeRequest { mechanism: Hash::Sha256.name().into() };
        let answer = Self::open_within(&self.address, REPORTED_AFTER * 4)
            .and_then(|mut other| other.exchange(&ask, 1));
        answer.is_ok_and(|answer| !answer.mechanisms.is_empty())
    }

    /// `host:port` of the other side.
    pub(super) fn address(&self) -> &str {
        &self.address
    }

    /// The newest version of an API that both sides know, not above `max`.
    pub(super) fn version<R: Request>(&self, max: i16) -> Result<i16, CliError> {
        let known = self.versions.get(&R::API_KEY.key()).copied();
        let (oldest, newest) = known.unwrap_or((0, -1));
        let version = newest.min(*R::VERSIONS.end()).min(max);
        if version < oldest.max(*R::VERSIONS.start()) {
            return Err(CliError::Protocol(format!("{} does not know {:?}", self.address, R::API_KEY)));
        }
        Ok(version)
    }

    /// Whether the broker knows an API.
    pub(super) fn knows<R: Request>(&self) -> bool {
        self.version::<R>(i16::MAX).is_ok()
    }

    /// Sends a request and waits for its response.
    pub(super) fn call<R: Request>(&mut self, request: &R) -> Result<R::Response, CliError> {
        self.call_at_most(request, i16::MAX)
    }

    /// The same with a version not above `max`, for requests that are filled for older versions.
    pub(super) fn call_at_most<R: Request>(
        &mut self,
        request: &R,
        max: i16,
    ) -> Result<R::Response, CliError> {
        let version = self.version::<R>(max)?;
        self.exchange(request, version).map_err(|error| {
            let is_first = !self.is_let_in && access::login().is_none();
            if is_first && error.passes() && self.wants_login() {
                return CliError::ShutOut(format!(
                    "{} wants a login: give --sasl-user and --sasl-password-file",
                    self.address
                ));
            }
            error
        })
    }

    /// The same, and says why it takes long if it does.
    pub(super) fn call_at_length<R: Request>(
        &mut self,
        request: &R,
        reason: &str,
    ) -> Result<R::Response, CliError> {
        self.reason = Some(reason.to_owned());
        let response = self.call(request);
        self.reason = None;
        response
    }

    fn exchange<R: Request>(&mut self, request: &R, version: i16) -> Result<R::Response, CliError> {
        self.send(request, version)?;
        let mut reader = Reader::new(self.receive()?);
        let header = ResponseHeader::decode(&mut reader, R::API_KEY, version)?;
        if header.correlation_id != self.correlation_id {
            return Err(CliError::Protocol("a response to another request".to_owned()));
        }
        self.is_let_in |= R::API_KEY != ApiVersionsRequest::API_KEY;
        Ok(R::Response::decode(&mut reader, version)?)
    }

    /// Sends a request that gets no response.
    pub(super) fn send<R: Request>(&mut self, request: &R, version: i16) -> Result<(), CliError> {
        if self.renews_at.take_if(|at| *at <= Instant::now()).is_some() {
            self.log_in()?;
        }
        self.correlation_id = self.correlation_id.wrapping_add(1);
        let client_id = Str::from_static("corelane-cli");
        let frame = frame::request(version, self.correlation_id, Some(&client_id), request).into_contiguous();
        self.stream.write_all(&frame).map_err(|error| self.broken(error))
    }

    fn receive(&mut self) -> Result<Bytes, CliError> {
        self.wait_for_answer()?;
        let mut prefix = [0; frame::LENGTH_BYTES];
        self.stream.read_exact(&mut prefix).map_err(|error| self.broken(error))?;
        let length = frame::body_len(prefix, ANSWER_BYTES_MAX)
            .map_err(|_| CliError::NotKafka { address: self.address.clone(), http: &prefix == b"HTTP" })?;
        let mut body = Vec::new();
        while body.len() < length {
            let step = READ_STEP.min((length - body.len()) as u64);
            let read = (&mut self.stream).take(step).read_to_end(&mut body);
            if read.map_err(|error| self.broken(error))? == 0 {
                return Err(self.broken(io::ErrorKind::UnexpectedEof.into()));
            }
        }
        Ok(Bytes::from(body))
    }

    /// Returns when there is something to read, if only the end.
    fn wait_for_answer(&mut self) -> Result<(), CliError> {
        let began = Instant::now();
        let mut reason = self.reason.as_deref();
        self.stream.socket().set_read_timeout(Some(LOOK_EVERY)).map_err(|error| self.broken(error))?;
        while let Err(error) = self.stream.peek() {
            let waited = began.elapsed();
            match error.kind() {
                io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut if waited < self.patience => {}
                io::ErrorKind::Interrupted => {}
                _ => return Err(self.broken(error)),
            }
            if interrupt::is_asked() && waited >= interrupt::ANSWER_WITHIN {
                return Err(CliError::Interrupted);
            }
            if waited >= REPORTED_AFTER
                && let Some(reason) = reason.take()
            {
                note(reason);
            }
        }
        self.stream.socket().set_read_timeout(Some(ANSWER_TIMEOUT)).map_err(|error| self.broken(error))
    }

    fn broken(&self, error: io::Error) -> CliError {
        let error = match error.kind() {
            io::ErrorKind::InvalidData => {
                return CliError::ShutOut(format!("no TLS with {}: {}", self.address, pem::in_words(error)));
            }
            io::ErrorKind::UnexpectedEof if self.stream.is_handshaking() => {
                io::Error::new(error.kind(), "it closed the connection: does it speak TLS?")
            }
            io::ErrorKind::UnexpectedEof => io::Error::new(error.kind(), "it closed the connection"),
            io::ErrorKind::WouldBlock => {
                io::Error::new(error.kind(), "it accepted the connection and said nothing")
            }
            _ => error,
        };
        CliError::Unreachable { address: self.address.clone(), error }
    }
}
