//! An asynchronous connection to one broker, which carries one request at a time. The caller sets the timeouts.

use std::io;
use std::sync::Arc;

use broker_client::client_settings;
use broker_client::error::CliError;
use bytes::Bytes;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use wire::kafka::api_versions::ApiVersionsRequest;
use wire::kafka::{ApiKey, Request, frame};
use wire_client::Session;
use wire_client::sasl::{Credentials, Exchange, Mechanism, SaslError, Step};
use wire_tls::trust;

use crate::error::HttpError;
use crate::limits::{FRAME_BYTES_MAX, LOGIN_LIFETIME};
use crate::memory::Reservation;

/// The console identifies the connections of proxies by this client ID.
const CLIENT_ID: &str = "corelane-http";
/// The size up to which one read receives a response together with its length.
const READ_BUFFER_BYTES: usize = 1 << 10;

/// A byte stream, with or without TLS.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

/// An open connection. It must be dropped if a call fails or is canceled.
pub(crate) struct Connection {
    address: String,
    stream: BufReader<Box<dyn Stream>>,
    session: Session,
    /// The time after which the connection must not be reused.
    pub(crate) expires_at: Instant,
}

impl Connection {
    /// Connects and negotiates API versions.
    pub(crate) async fn open(address: &str, tls: Option<&Arc<ClientConfig>>) -> Result<Self, HttpError> {
        let stream = connect(address, tls).await.map_err(|error| io_error(address, error))?;
        let mut connection = Self {
            address: address.to_owned(),
            stream: BufReader::with_capacity(READ_BUFFER_BYTES, stream),
            session: Session::new(CLIENT_ID),
            expires_at: Instant::now() + LOGIN_LIFETIME,
        };
        let response = connection.call(&ApiVersionsRequest::default()).await?;
        CliError::check(|| "cannot negotiate API versions".to_owned(), response.error_code, None)?;
        connection.session.negotiate(&response);
        Ok(connection)
    }

    /// Logs in with SASL. This fails on a listener without SASL, on which the defense against DNS rebinding relies.
    pub(crate) async fn authenticate(&mut self, credentials: &Credentials) -> Result<(), HttpError> {
        let explain = |error| sasl_error(credentials.mechanism, error);
        let handshake = self.call(&credentials.mechanism.handshake()).await?;
        let mut exchange = Exchange::start(credentials, &handshake).map_err(explain)?;
        let lifetime = loop {
            let response = self.call(&exchange.request()).await?;
            let step = tokio::task::spawn_blocking(move || exchange.advance(&response)).await;
            match step.map_err(|error| HttpError::unavailable(error.to_string()))?.map_err(explain)? {
                Step::Continue(next) => exchange = next,
                Step::Done(lifetime) => break lifetime,
            }
        };
        if let Some(lifetime) = lifetime {
            self.expires_at = Instant::now() + LOGIN_LIFETIME.min(lifetime / 2);
        }
        Ok(())
    }

    /// Returns whether the listener requires SASL. A listener without SASL offers no mechanisms.
    pub(crate) async fn requires_sasl(mut self) -> Result<bool, HttpError> {
        Ok(!self.call(&Mechanism::DEFAULT.handshake()).await?.mechanisms.is_empty())
    }

    /// Sends a request and waits for its response.
    pub(crate) async fn call<R: Request>(&mut self, request: &R) -> Result<R::Response, HttpError> {
        let Some(version) = self.session.version::<R>(version_max(R::API_KEY)) else {
            return Err(HttpError::bad_gateway(format!("{} does not support {}", self.address, R::API_KEY)));
        };
        let (_, request) = self.session.encode(version, request);
        let response = self.exchange(&request.into_contiguous()).await?;
        self.session
            .decode_next::<R>(version, response)
            .map_err(|error| CliError::Protocol(error.to_string()).into())
    }

    async fn exchange(&mut self, request: &[u8]) -> Result<Bytes, HttpError> {
        let failed = |error| io_error(&self.address, error);
        self.stream.write_all(request).await.map_err(failed)?;
        self.stream.flush().await.map_err(failed)?;
        let mut prefix = [0; frame::LENGTH_BYTES];
        self.stream.read_exact(&mut prefix).await.map_err(failed)?;
        let length =
            frame::body_len(prefix, FRAME_BYTES_MAX).map_err(|_| match self.session.requests_sent() {
                1 => CliError::NotKafka { address: self.address.clone(), prefix },
                _ => CliError::Protocol(format!("it exceeds {FRAME_BYTES_MAX} bytes")),
            })?;
        let mut reservation = Reservation::default();
        reservation.resize(length)?;
        let mut body = vec![0; length];
        self.stream.read_exact(&mut body).await.map_err(failed)?;
        Ok(reservation.attach(body))
    }
}

async fn connect(address: &str, tls: Option<&Arc<ClientConfig>>) -> io::Result<Box<dyn Stream>> {
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    let Some(config) = tls else { return Ok(Box::new(socket)) };
    Ok(Box::new(TlsConnector::from(Arc::clone(config)).connect(trust::server_name(address)?, socket).await?))
}

/// Returns the last version of an API that takes topic names and a single group. A fetch names its topic by ID.
fn version_max(api: ApiKey) -> i16 {
    match api {
        ApiKey::Produce => 12,
        ApiKey::Fetch => 13,
        ApiKey::OffsetCommit => 8,
        ApiKey::OffsetFetch => 7,
        ApiKey::FindCoordinator => 3,
        _ => i16::MAX,
    }
}

fn sasl_error(mechanism: Mechanism, error: SaslError) -> HttpError {
    let (context, code) = (format!("cannot authenticate with {}", mechanism.name()), error.code());
    let message = match error {
        SaslError::NotEnabled => {
            "the broker's listener does not use SASL; omit the Authorization header".to_owned()
        }
        SaslError::OtherMechanisms(_) if mechanism == Mechanism::OAuthBearer => {
            "enable that mechanism on the brokers, or send a user and password".to_owned()
        }
        SaslError::OtherMechanisms(offered) => {
            format!("the broker offers only {offered}; see the proxy's --sasl-mechanism")
        }
        SaslError::Rejected { message, .. } => message.unwrap_or_default(),
        SaslError::Failed(reason) => reason,
    };
    CliError::Rejected { context, code, message: Some(message) }.into()
}

fn io_error(address: &str, error: io::Error) -> HttpError {
    if error.kind() == io::ErrorKind::InvalidData {
        let reason = client_settings::explain_tls_error(error);
        return HttpError::bad_gateway(format!("TLS error with {address}: {reason}"));
    }
    CliError::Unreachable { address: address.to_owned(), error }.into()
}
