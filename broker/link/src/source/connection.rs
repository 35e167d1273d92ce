//! A connection to one broker of the source. After an error or a canceled call, it must be dropped.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use broker_metadata::records::link::LinkDefinition;
use broker_operations::{Operation, access, from_json, link, to_json};
use broker_security::transport::Transport;
use broker_security::transport::handshake::tls_handshake;
use broker_server::context::Context;
use bytes::Bytes;
use reactor::{BlockingThread, Instant, PoolBuffer, TcpStream};
use wire::kafka::api_versions::ApiVersionsRequest;
use wire::kafka::management::{ManagementRequest, OPERATION_METHOD};
use wire::kafka::sasl_authenticate::SaslAuthenticateRequest;
use wire::kafka::{Request, frame};
use wire_client::Session;
use wire_client::properties::Login;
use wire_client::sasl::{Credentials, Exchange, SaslError, Step};

use super::properties::Security;
use crate::error::{LinkError, check, rejected};
use crate::limits::{
    BLOCKING_CALLS_MAX, CONNECT_TIMEOUT, RECEIVE_STEP_BYTES, RESPONSE_BYTES_MAX, RESPONSE_TIMEOUT,
};

/// Reads files, resolves names and hashes passwords. It starts on first use.
static BLOCKING: BlockingThread = BlockingThread::new("link", BLOCKING_CALLS_MAX);
/// Obtains OAuth tokens, so that a slow identity provider does not delay the links that need none.
static TOKENS: BlockingThread = BlockingThread::new("link-tokens", BLOCKING_CALLS_MAX);

const CLIENT_ID: &str = "corelane-link";
const SECURITY_HINT: &str = "if it requires TLS or SASL, check the link's --config";

/// An authenticated connection. Responses must be received in the order of their requests.
pub(crate) struct Connection {
    address: String,
    transport: Transport,
    session: Session,
    /// When to authenticate again, if the SASL session has a limited lifetime (KIP-368).
    renewal: Option<(Instant, Login)>,
}

impl Connection {
    /// Connects, negotiates API versions and authenticates.
    pub(crate) async fn open(
        context: &Context,
        link: &LinkDefinition,
        address: &str,
    ) -> Result<Self, LinkError> {
        let security = load_security(context, link).await?;
        let transport = timed(RESPONSE_TIMEOUT, connect(context, &security, address)).await;
        let mut connection = Self {
            transport: transport.map_err(|error| failed(address, error))?,
            address: address.to_owned(),
            session: Session::new(CLIENT_ID),
            renewal: None,
        };
        let versions = connection.exchange(&ApiVersionsRequest::default(), 0).await?;
        connection.session.negotiate(&versions);
        if let Some(login) = security.login {
            connection.authenticate(login).await?;
        }
        Ok(connection)
    }

    /// Returns the highest version of an API within `min..=max` that the broker supports.
    pub(crate) fn version<R: Request>(&self, min: i16, max: i16) -> Result<i16, LinkError> {
        self.session.version::<R>(max).filter(|version| *version >= min).ok_or_else(|| {
            self.failed(format!("the broker supports no version of {} from {min} to {max}", R::API_KEY))
        })
    }

    /// Sends a request in a version within `min..=max`, and waits for its response.
    pub(crate) async fn call<R: Request>(
        &mut self,
        request: &R,
        min: i16,
        max: i16,
    ) -> Result<R::Response, LinkError> {
        self.renew_session().await?;
        self.exchange(request, self.version::<R>(min, max)?).await
    }

    /// Returns whether the broker has one of Corelane's own APIs, and makes that available to [`Self::call`].
    pub(crate) async fn has_extension<R: Request>(&mut self) -> Result<bool, LinkError> {
        if self.session.version::<R>(i16::MAX).is_none() {
            let versions = self.call(&Session::extensions_request(), 0, 3).await?;
            self.session.negotiate(&versions);
        }
        Ok(self.session.version::<R>(i16::MAX).is_some())
    }

    /// Returns the summaries of the source's own links. Kafka has none.
    pub(crate) async fn links(&mut self) -> Result<Vec<link::Summary>, LinkError> {
        Ok(self.invoke(&link::List {}, "list the source's links").await?.unwrap_or_default())
    }

    /// Returns the names that are disabled in the source. Kafka has none.
    pub(crate) async fn disabled_users(&mut self) -> Result<BTreeSet<String>, LinkError> {
        let (mut names, mut request) =
            (BTreeSet::new(), access::List { disabled: true, ..Default::default() });
        while let Some(page) = self.invoke(&request, "list the disabled users").await? {
            names.extend(page.items.into_iter().filter(|user| user.disabled).map(|user| user.user));
            request.after = page.next;
            if request.after.is_none() {
                break;
            }
        }
        Ok(names)
    }

    /// Invokes an administrative operation, or returns `None` if the source is Kafka. `action` completes the phrase
    /// "cannot ..." in an error.
    async fn invoke<O: Operation>(
        &mut self,
        request: &O,
        action: &str,
    ) -> Result<Option<O::Response>, LinkError> {
        if !self.has_extension::<ManagementRequest>().await? {
            return Ok(None);
        }
        let request = ManagementRequest {
            method: OPERATION_METHOD.into(),
            path: O::NAME.into(),
            body: to_json(request).to_string().into(),
        };
        let response = self.exchange(&request, *ManagementRequest::VERSIONS.start()).await?;
        check(response.error_code, || action.to_owned())?;
        let decoded = serde_json::from_slice(&response.body).and_then(from_json);
        decoded.map(Some).map_err(|_| self.failed(format!("the response to {} is malformed", O::NAME)))
    }

    /// Authenticates again if that is due. No request may be in flight.
    pub(crate) async fn renew_session(&mut self) -> Result<(), LinkError> {
        match self.renewal.take_if(|(due, _)| *due <= reactor::now()) {
            Some((_, login)) => Box::pin(self.authenticate(login)).await,
            None => Ok(()),
        }
    }

    /// Sends a request without waiting for its response.
    pub(crate) async fn send<R: Request>(&mut self, request: &R, version: i16) -> Result<(), LinkError> {
        let frame = self.session.encode(version, request).1.into_contiguous();
        timed(RESPONSE_TIMEOUT, self.transport.send(vec![frame])).await.map_err(|error| self.failed(error))
    }

    /// Receives the next response.
    pub(crate) async fn receive<R: Request>(&mut self, version: i16) -> Result<R::Response, LinkError> {
        let length = self.receive_length().await?;
        self.receive_body::<R>(version, length).await
    }

    /// Waits for the next response and returns its size, so that the caller can reserve memory for it.
    pub(crate) async fn receive_length(&mut self) -> Result<usize, LinkError> {
        let mut prefix = [0; frame::LENGTH_BYTES];
        prefix.copy_from_slice(&self.read(frame::LENGTH_BYTES).await?);
        frame::body_len(prefix, RESPONSE_BYTES_MAX)
            .map_err(|_| self.failed(format!("the server did not send a Kafka response; {SECURITY_HINT}")))
    }

    /// Receives the response whose size [`Self::receive_length`] has returned.
    pub(crate) async fn receive_body<R: Request>(
        &mut self,
        version: i16,
        length: usize,
    ) -> Result<R::Response, LinkError> {
        let frame = self.read(length).await?;
        self.session.decode_next::<R>(version, frame).map_err(|error| self.failed(error))
    }

    async fn exchange<R: Request>(&mut self, request: &R, version: i16) -> Result<R::Response, LinkError> {
        self.send(request, version).await?;
        self.receive::<R>(version).await
    }

    /// Reads exactly `length` bytes.
    async fn read(&self, length: usize) -> Result<Bytes, LinkError> {
        let mut buffer = PoolBuffer::plain(length);
        while buffer.len() < length {
            let step = (length - buffer.len()).min(RECEIVE_STEP_BYTES);
            buffer.set_spare_capacity(step);
            let receive = async move {
                match self.transport.recv_into(buffer, step).await {
                    (Ok(0), _) => Err(io::ErrorKind::UnexpectedEof.into()),
                    (result, buffer) => result.map(|_| buffer),
                }
            };
            buffer = timed(RESPONSE_TIMEOUT, receive).await.map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof if self.session.requests_sent() <= 2 => {
                    self.failed(format!("the broker closed it; {SECURITY_HINT}"))
                }
                io::ErrorKind::UnexpectedEof => self.failed("the broker closed it"),
                _ => self.failed(error),
            })?;
        }
        Ok(buffer.split_to(length))
    }

    async fn authenticate(&mut self, login: Login) -> Result<(), LinkError> {
        let credentials = match login.clone() {
            Login::Fixed(credentials) => credentials,
            Login::OAuth(source) => {
                let fetch = TOKENS.call(move || source.credentials().map_err(io::Error::other));
                timed(RESPONSE_TIMEOUT, fetch).await.map_err(|error| self.failed(error))?
            }
        };
        let lifetime = self.run_sasl(&credentials).await.inspect_err(|_| login.report_failure())?;
        self.renewal = lifetime.map(|lifetime| (reactor::now() + lifetime / 2, login));
        Ok(())
    }

    /// Runs one SASL exchange, and returns the lifetime of the session. The broker's error messages are dropped,
    /// because they can quote the credentials.
    async fn run_sasl(&mut self, credentials: &Credentials) -> Result<Option<Duration>, LinkError> {
        let (mechanism, address) = (credentials.mechanism, self.address.clone());
        let explain = |error: SaslError| match error {
            SaslError::Failed(reason) => failed(&address, reason),
            _ => rejected(error.code(), format!("authenticate with {}", mechanism.name())),
        };
        let handshake = self.exchange(&mechanism.handshake(), 1).await?;
        let mut exchange = Exchange::start(credentials, &handshake).map_err(explain)?;
        let version = self.version::<SaslAuthenticateRequest>(0, 2)?;
        loop {
            let response = self.exchange(&exchange.request(), version).await?;
            let step = BLOCKING.call(move || Ok(exchange.advance(&response))).await;
            match step.map_err(|error| self.failed(error))?.map_err(explain)? {
                Step::Continue(next) => exchange = next,
                Step::Done(lifetime) => return Ok(lifetime),
            }
        }
    }

    fn failed(&self, reason: impl Display) -> LinkError {
        failed(&self.address, reason)
    }
}

async fn load_security(context: &Context, link: &LinkDefinition) -> Result<Security, LinkError> {
    let Some(name) = &link.config else { return Ok(Security::default()) };
    let invalid = |reason| LinkError::Properties { name: name.clone(), reason };
    let Some(directory) = &context.config.operation.link_config_dir else {
        return Err(invalid("that broker setting is not set".to_owned()));
    };
    let (file, bootstrap) = (Path::new(directory).join(name), link.bootstrap.clone());
    let load = BLOCKING.call(move || Security::load(&file, &bootstrap).map_err(io::Error::other));
    timed(RESPONSE_TIMEOUT, load).await.map_err(|error| invalid(error.to_string()))
}

async fn connect(context: &Context, security: &Security, address: &str) -> io::Result<Transport> {
    let resolved = if let Ok(literal) = address.parse::<SocketAddr>() {
        vec![literal]
    } else {
        let name = address.to_owned();
        BLOCKING.call(move || name.to_socket_addrs().map(Vec::from_iter)).await?
    };
    let mut socket = Err(io::Error::other("the host name has no address"));
    for candidate in resolved {
        socket = timed(CONNECT_TIMEOUT, TcpStream::connect(candidate)).await;
        if socket.is_ok() {
            break;
        }
    }
    let socket = Rc::new(socket?);
    socket.set_nodelay(true)?;
    let Some(config) = security.tls.clone() else { return Ok(Transport::plain(socket)) };
    let name = wire_tls::trust::server_name(address)?;
    let session = rustls::ClientConnection::new(config, name).map_err(io::Error::other)?;
    Ok(Box::pin(tls_handshake(socket, session.into(), &context.crypto_pool)).await?.0)
}

async fn timed<T>(limit: Duration, operation: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    reactor::timeout(limit, operation).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

fn failed(address: &str, reason: impl Display) -> LinkError {
    LinkError::Connection { address: address.to_owned(), reason: reason.to_string() }
}
