//! An asynchronous connection to one broker, which carries one request at a time. The caller sets the timeouts.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use broker_client::client_settings::{self, Credentials};
use broker_client::error::CliError;
use broker_client::sasl::Exchange;
use hyper::StatusCode;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use wire::kafka::api_versions::ApiVersionsRequest;
use wire::kafka::sasl_authenticate::SaslAuthenticateRequest;
use wire::kafka::sasl_handshake::SaslHandshakeRequest;
use wire::kafka::{ApiKey, ErrorCode, Reader, Request, Str, frame};
use wire::scram::Hash;
use wire_tls::trust;

use crate::access::BEARER_MECHANISM;
use crate::error::HttpError;
use crate::limits::{FRAME_BYTES_MAX, LOGIN_LIFETIME};
use crate::memory::Reservation;

/// The console identifies the connections of proxies by this client ID.
const CLIENT_ID: &str = "corelane-http";

/// A byte stream, with or without TLS.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

/// An open connection. It must be dropped if a call fails or is canceled.
pub(crate) struct Connection {
    address: String,
    stream: Box<dyn Stream>,
    /// The broker's newest version of each API.
    versions: BTreeMap<i16, i16>,
    correlation_id: i32,
    /// The time after which the connection must not be reused.
    pub(crate) expires_at: Instant,
}

impl Connection {
    /// Connects and negotiates API versions.
    pub(crate) async fn open(address: &str, tls: Option<&Arc<ClientConfig>>) -> Result<Self, HttpError> {
        let mut connection = Self {
            address: address.to_owned(),
            stream: connect(address, tls).await.map_err(|error| io_error(address, error))?,
            versions: BTreeMap::new(),
            correlation_id: 0,
            expires_at: Instant::now() + LOGIN_LIFETIME,
        };
        let response = connection.call(&ApiVersionsRequest::default()).await?;
        CliError::check(|| "cannot negotiate API versions".to_owned(), response.error_code, None)?;
        connection.versions = response.api_keys.iter().map(|api| (api.api_key, api.max_version)).collect();
        Ok(connection)
    }

    /// Logs in with SASL. This fails on a listener without SASL, on which the defense against DNS rebinding relies.
    pub(crate) async fn authenticate(&mut self, credentials: &Credentials) -> Result<(), HttpError> {
        let context = || format!("cannot authenticate with {}", credentials.mechanism);
        let offered =
            self.call(&SaslHandshakeRequest { mechanism: credentials.mechanism.as_str().into() }).await?;
        let hint = if offered.error_code == ErrorCode::IllegalSaslState.code() {
            "the broker's listener does not use SASL; omit the Authorization header".to_owned()
        } else if credentials.mechanism == BEARER_MECHANISM {
            "enable that mechanism on the brokers, or send a user and password".to_owned()
        } else {
            let names: Vec<_> = offered.mechanisms.iter().map(Str::as_str).collect();
            format!("the broker offers only {}; see the proxy's --sasl-mechanism", names.join(", "))
        };
        CliError::check(context, offered.error_code, Some(&hint))?;
        let (mut exchange, first) = Exchange::start(credentials).map_err(CliError::Io)?;
        let mut next = Some(first);
        while let Some(message) = next {
            let response = self.call(&SaslAuthenticateRequest { auth_bytes: message.into() }).await?;
            CliError::check(context, response.error_code, response.error_message.as_deref())?;
            if response.session_lifetime_ms > 0 {
                let lifetime = Duration::from_millis(response.session_lifetime_ms as u64 / 2);
                self.expires_at = Instant::now() + lifetime.min(LOGIN_LIFETIME);
            }
            let step = move || exchange.respond(&response.auth_bytes).map(|next| (exchange, next));
            (exchange, next) = tokio::task::spawn_blocking(step)
                .await
                .map_err(|error| HttpError::unavailable(error.to_string()))?
                .map_err(|reason| {
                    HttpError::new(StatusCode::UNAUTHORIZED, format!("{}: {reason}", context()))
                })?;
        }
        Ok(())
    }

    /// Returns whether the listener requires SASL. A listener without SASL offers no mechanisms.
    pub(crate) async fn requires_sasl(mut self) -> Result<bool, HttpError> {
        let request = SaslHandshakeRequest { mechanism: Hash::Sha256.name().into() };
        Ok(!self.call(&request).await?.mechanisms.is_empty())
    }

    /// Sends a request and waits for its response.
    pub(crate) async fn call<R: Request>(&mut self, request: &R) -> Result<R::Response, HttpError> {
        let newest = self.versions.get(&R::API_KEY.key()).copied().unwrap_or(0);
        let version = newest.min(*R::VERSIONS.end()).min(version_max(R::API_KEY));
        if version < *R::VERSIONS.start() {
            return Err(HttpError::bad_gateway(format!("{} does not support {}", self.address, R::API_KEY)));
        }
        self.correlation_id = self.correlation_id.wrapping_add(1);
        let request = frame::request(version, self.correlation_id, Some(&Str::from(CLIENT_ID)), request);
        let mut reader = self.exchange(&request.into_contiguous()).await?;
        wire_client::decode_response::<R>(&mut reader, version, self.correlation_id)
            .map_err(|error| CliError::Protocol(error.to_string()).into())
    }

    async fn exchange(&mut self, request: &[u8]) -> Result<Reader, HttpError> {
        let failed = |error| io_error(&self.address, error);
        self.stream.write_all(request).await.map_err(failed)?;
        self.stream.flush().await.map_err(failed)?;
        let mut prefix = [0; frame::LENGTH_BYTES];
        self.stream.read_exact(&mut prefix).await.map_err(failed)?;
        let length = frame::body_len(prefix, FRAME_BYTES_MAX).map_err(|_| match self.correlation_id {
            1 => CliError::NotKafka { address: self.address.clone(), prefix },
            _ => CliError::Protocol(format!("it exceeds {FRAME_BYTES_MAX} bytes")),
        })?;
        let mut reservation = Reservation::default();
        reservation.resize(length)?;
        let mut body = vec![0; length];
        self.stream.read_exact(&mut body).await.map_err(failed)?;
        Ok(Reader::new(reservation.attach(body)))
    }
}

async fn connect(address: &str, tls: Option<&Arc<ClientConfig>>) -> io::Result<Box<dyn Stream>> {
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    let Some(config) = tls else { return Ok(Box::new(socket)) };
    Ok(Box::new(TlsConnector::from(Arc::clone(config)).connect(trust::server_name(address)?, socket).await?))
}

/// Returns the last version of an API that takes topic names and a single group.
fn version_max(api: ApiKey) -> i16 {
    match api {
        ApiKey::Produce | ApiKey::Fetch => 12,
        ApiKey::OffsetCommit => 8,
        ApiKey::OffsetFetch => 7,
        ApiKey::FindCoordinator => 3,
        _ => i16::MAX,
    }
}

fn io_error(address: &str, error: io::Error) -> HttpError {
    if error.kind() == io::ErrorKind::InvalidData {
        let reason = client_settings::explain_tls_error(error);
        return HttpError::bad_gateway(format!("TLS error with {address}: {reason}"));
    }
    CliError::Unreachable { address: address.to_owned(), error }.into()
}
