//! The server, TLS and the login of a command: the same for all of its connections.

use std::io::{self, BufRead as _, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use rustls::client::WantsClientCert;
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, ClientConnection, ConfigBuilder, StreamOwned};
use wire::trust::{self, Names, Trust};

use super::error::CliError;
use crate::args::ServerArgs;
use crate::args::security::SecurityArgs;
use crate::auth::pem;

const SERVER: &str = "127.0.0.1:9092";

static ACCESS: OnceLock<Access> = OnceLock::new();

pub(super) struct Access {
    pub(super) server: String,
    pub(super) tls: Option<Arc<ClientConfig>>,
    pub(super) login: Option<Login>,
    /// Where brokers are that say that they are elsewhere.
    pub(super) detours: Vec<(String, String)>,
}

pub(super) struct Login {
    pub(super) mechanism: String,
    pub(super) user: String,
    pub(super) password: String,
}

/// A socket, with TLS if the command speaks that.
#[derive(Debug)]
pub(super) enum Stream {
    Plain(TcpStream),
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
}

/// Reads the files, before the first connection.
pub(super) fn set(args: &ServerArgs) -> Result<(), CliError> {
    let (server, security) = super::context::resolve(args)?;
    begin(of(server.as_deref().unwrap_or(SERVER), &security)?);
    Ok(())
}

pub(super) fn of(server: &str, args: &SecurityArgs) -> Result<Access, CliError> {
    if args.tls_key.is_some() && args.tls_cert.is_none() {
        return Err(CliError::Usage("--tls-key needs --tls-cert".to_owned()));
    }
    let tls =
        (args.tls || args.tls_ca.is_some() || args.tls_cert.is_some()).then(|| tls(args)).transpose()?;
    let login = match (&args.sasl_user, &args.sasl_password_file) {
        (Some(user), Some(file)) => Some(Login {
            mechanism: args.sasl_mechanism.as_deref().unwrap_or(wire::scram::Hash::Sha256.name()).to_owned(),
            user: user.clone(),
            password: password(file)?,
        }),
        (None, None) => None,
        _ => return Err(CliError::Usage("--sasl-user and --sasl-password-file need each other".to_owned())),
    };
    Ok(Access { server: server.to_owned(), tls, login, detours: Vec::new() })
}

pub(super) fn begin(access: Access) {
    ACCESS.get_or_init(|| access);
}

pub(super) fn server() -> &'static str {
    ACCESS.get().map_or(SERVER, |access| &access.server)
}

/// Where to connect for an address.
pub(super) fn way_to(address: &str) -> &str {
    let detour = ACCESS.get().and_then(|access| access.detours.iter().find(|(told, _)| told == address));
    detour.map_or(address, |(_, bound)| bound)
}

/// In these; else in those of the system.
pub(super) fn trusting(
    trusted: Option<Vec<CertificateDer<'static>>>,
) -> io::Result<ConfigBuilder<ClientConfig, WantsClientCert>> {
    let builder = ClientConfig::builder_with_provider(trust::provider().into());
    let builder = builder.with_safe_default_protocol_versions().map_err(io::Error::other)?;
    Ok(builder
        .dangerous()
        .with_custom_certificate_verifier(Trust::new(trusted.unwrap_or_else(pem::of_system), Names::Checked)))
}

pub(super) fn login() -> Option<&'static Login> {
    ACCESS.get()?.login.as_ref()
}

/// The first line of a file.
pub(super) fn password(file: &Path) -> Result<String, CliError> {
    let first = std::fs::File::open(file)
        .and_then(|file| io::BufReader::new(file.take(1 << 16)).lines().next().transpose());
    let first = first.map_err(|error| cannot_use(file, &error.to_string()))?;
    first
        .filter(|line| !line.is_empty())
        .ok_or_else(|| cannot_use(file, "it has no password in its first line"))
}

fn tls(args: &SecurityArgs) -> Result<Arc<ClientConfig>, CliError> {
    let trusted = args.tls_ca.as_deref().map(|file| parsed(file, pem::certificates)).transpose()?;
    let builder = trusting(trusted)?;
    let Some(own) = &args.tls_cert else { return Ok(builder.with_no_client_auth().into()) };
    let (chain, key) =
        (parsed(own, pem::certificates)?, parsed(args.tls_key.as_ref().unwrap_or(own), pem::key)?);
    builder
        .with_client_auth_cert(chain, key)
        .map(Arc::new)
        .map_err(|error| cannot_use(own, &pem::explain(&error)))
}

fn parsed<T>(file: &Path, parse: fn(&[u8]) -> Result<T, String>) -> Result<T, CliError> {
    pem::read(file).and_then(|text| parse(&text)).map_err(|why| cannot_use(file, &why))
}

fn cannot_use(file: &Path, why: &str) -> CliError {
    CliError::Usage(format!("cannot use {}: {why}", file.display()))
}

impl Stream {
    /// The handshake comes with the first write.
    pub(super) fn new(socket: TcpStream, address: &str) -> io::Result<Self> {
        let Some(config) = ACCESS.get().and_then(|access| access.tls.clone()) else {
            return Ok(Self::Plain(socket));
        };
        let connection = ClientConnection::new(config, trust::name_of(address)?).map_err(io::Error::other)?;
        Ok(Self::Tls(Box::new(StreamOwned::new(connection, socket))))
    }

    pub(super) fn socket(&self) -> &TcpStream {
        match self {
            Self::Plain(socket) => socket,
            Self::Tls(stream) => &stream.sock,
        }
    }

    pub(super) fn is_handshaking(&self) -> bool {
        matches!(self, Self::Tls(stream) if stream.conn.is_handshaking())
    }

    /// Waits for something to read, if only the end.
    pub(super) fn peek(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(socket) => socket.peek(&mut [0]).map(drop),
            Self::Tls(stream) => stream.fill_buf().map(drop),
        }
    }

    pub(super) fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::Plain(socket) => socket.write_all(bytes),
            Self::Tls(stream) => stream.write_all(bytes).and_then(|()| stream.flush()),
        }
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => socket.read(buffer),
            Self::Tls(stream) => stream.read(buffer),
        }
    }
}
