//! A connection to one broker of the source. After an error or a canceled call, it must be dropped.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use broker_metadata::records::link::LinkDefinition;
use broker_security::transport::Transport;
use broker_security::transport::handshake::tls_handshake;
use broker_server::context::Context;
use bytes::Bytes;
use reactor::{BlockingThread, Instant, PoolBuffer, TcpStream};
use wire::kafka::api_versions::{ApiVersionsRequest, CORELANE_CLIENT_NAME};
use wire::kafka::management::{ManagementRequest, OPERATION_METHOD};
use wire::kafka::sasl_authenticate::SaslAuthenticateRequest;
use wire::kafka::sasl_handshake::SaslHandshakeRequest;
use wire::kafka::{Reader, Request, frame};
use wire::scram::client::ScramClient;
use wire::scram::{Hash, to_alphanumeric};

use super::properties::{Login, Security};
use crate::error::{LinkError, check};
use crate::limits::{
    BLOCKING_CALLS_MAX, CONNECT_TIMEOUT, RECEIVE_STEP_BYTES, RESPONSE_BYTES_MAX, RESPONSE_TIMEOUT,
};

/// Reads files, resolves names and hashes passwords. It starts on first use.
static BLOCKING: BlockingThread = BlockingThread::new("link", BLOCKING_CALLS_MAX);

const CLIENT_ID: &str = "corelane-link";
const SECURITY_HINT: &str = "if it requires TLS or SASL, check the link's --config";

/// An authenticated connection. Responses must be received in the order of their requests.
pub(crate) struct Connection {
    address: String,
    transport: Transport,
    /// The broker's minimum and maximum version for each API key.
    versions: BTreeMap<i16, (i16, i16)>,
    /// The correlation IDs of the last request and of the last response.
    sent: i32,
    received: i32,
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
            versions: BTreeMap::new(),
            sent: 0,
            received: 0,
            renewal: None,
        };
        let apis = connection.exchange(&ApiVersionsRequest::default(), 0).await?.api_keys;
        connection.versions =
            apis.iter().map(|api| (api.api_key, (api.min_version, api.max_version))).collect();
        if let Some(login) = security.login {
            connection.authenticate(login).await?;
        }
        Ok(connection)
    }

    /// Returns the highest version of an API within `min..=max` that the broker supports.
    pub(crate) fn version<R: Request>(&self, min: i16, max: i16) -> Result<i16, LinkError> {
        let (oldest, newest) = self.versions.get(&R::API_KEY.key()).copied().unwrap_or((0, -1));
        Some(newest.min(max)).filter(|version| *version >= oldest.max(min)).ok_or_else(|| {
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

    /// Returns the summaries of the source's own links. Kafka has none.
    pub(crate) async fn links(&mut self) -> Result<Vec<serde_json::Value>, LinkError> {
        // Corelane lists its own APIs only for a client that names itself.
        let named = ApiVersionsRequest {
            client_software_name: CORELANE_CLIENT_NAME.into(),
            client_software_version: env!("CARGO_PKG_VERSION").into(),
        };
        let apis = self.call(&named, 0, 3).await?.api_keys;
        if apis.iter().all(|api| api.api_key != ManagementRequest::API_KEY.key()) {
            return Ok(Vec::new());
        }
        let request = ManagementRequest {
            method: OPERATION_METHOD.into(),
            path: "link/list".into(),
            body: "{}".into(),
        };
        let response = self.exchange(&request, *ManagementRequest::VERSIONS.start()).await?;
        check(response.error_code, || "list the source's links".to_owned())?;
        Ok(serde_json::from_slice(&response.body).unwrap_or_default())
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
        self.sent = self.sent.wrapping_add(1);
        let frame = frame::request(version, self.sent, Some(&CLIENT_ID.into()), request).into_contiguous();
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
        let mut reader = Reader::new(self.read(length).await?);
        self.received = self.received.wrapping_add(1);
        wire_client::decode_response::<R>(&mut reader, version, self.received)
            .map_err(|error| self.failed(error))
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
                io::ErrorKind::UnexpectedEof if self.received <= 1 => {
                    self.failed(format!("the broker closed it; {SECURITY_HINT}"))
                }
                io::ErrorKind::UnexpectedEof => self.failed("the broker closed it"),
                _ => self.failed(error),
            })?;
        }
        Ok(buffer.split_to(length))
    }

    /// Runs a SASL exchange. The broker's error messages are dropped, because they can quote the credentials.
    async fn authenticate(&mut self, login: Login) -> Result<(), LinkError> {
        let mechanism = login.scram.map_or("PLAIN", Hash::name);
        let action = || format!("authenticate with {mechanism}");
        check(
            self.exchange(&SaslHandshakeRequest { mechanism: mechanism.into() }, 1).await?.error_code,
            action,
        )?;
        let random = BLOCKING.call(reactor::blocking::random_bytes::<32>).await;
        let nonce = to_alphanumeric(&random.map_err(|error| self.failed(error))?);
        let mut scram = login.scram.map(|hash| ScramClient::new(hash, &login.user, nonce));
        let plain = || format!("\0{}\0{}", login.user, login.password);
        let mut next = Some(scram.as_ref().map_or_else(plain, ScramClient::first_message));
        let (version, mut lifetime_ms) = (self.version::<SaslAuthenticateRequest>(0, 2)?, 0);
        while let Some(message) = next.take() {
            let response =
                self.exchange(&SaslAuthenticateRequest { auth_bytes: message.into() }, version).await?;
            check(response.error_code, action)?;
            lifetime_ms = response.session_lifetime_ms.min(i32::MAX.into());
            if let Some(mut client) = scram.take() {
                let password = login.password.clone();
                let step = move || {
                    let next = client.respond(&response.auth_bytes, &password).map_err(io::Error::other)?;
                    Ok((next, Some(client)))
                };
                (next, scram) = BLOCKING.call(step).await.map_err(|error| self.failed(error))?;
            }
        }
        self.renewal = (lifetime_ms > 0)
            .then(|| (reactor::now() + Duration::from_millis(lifetime_ms as u64 / 2), login));
        Ok(())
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
