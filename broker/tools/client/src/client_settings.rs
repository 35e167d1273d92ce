//! The process-wide connection settings of a command: bootstrap server, TLS configuration and SASL
//! credentials.

use std::io::{self, BufRead as _, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use rustls::{ClientConfig, ClientConnection, StreamOwned};
use wire_client::properties::Login;
use wire_client::sasl::Credentials;
use wire_tls::{explain, trust};

use crate::args::{SecurityArgs, ServerArgs};
use crate::client_properties::ClientProperties;
use crate::contexts;
use crate::error::CliError;

/// The client ID of a command that does not run for the web console.
pub const CLI_CLIENT_ID: &str = "corelane-cli";
const DEFAULT_SERVER: &str = "127.0.0.1:9092";

static CLIENT_SETTINGS: OnceLock<ClientSettings> = OnceLock::new();

/// Settings shared by all connections of a command.
pub struct ClientSettings {
    /// The bootstrap servers, as a comma-separated list of `host:port`.
    pub server: String,
    /// The client ID of the connections.
    pub client_id: &'static str,
    /// The TLS configuration, or `None` for plaintext.
    pub tls: Option<Arc<ClientConfig>>,
    /// The SASL credentials, if any.
    pub login: Option<Login>,
    /// Pairs of an advertised address, without brackets around its host, and the address to connect to in its place.
    pub address_overrides: Vec<(String, String)>,
}

/// A broker connection, either plaintext or TLS.
#[derive(Debug)]
pub enum Stream {
    /// A socket without TLS.
    Plain(TcpStream),
    /// A socket with its TLS session.
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
}

/// Resolves the connection options, reads the certificate and password files, and installs the result. Must
/// be called before the first connection.
pub fn init(args: &ServerArgs) -> Result<(), CliError> {
    let (server, security) = contexts::resolve(args)?;
    install(load(server.as_deref().unwrap_or(DEFAULT_SERVER), &security)?);
    Ok(())
}

/// Builds the connection settings, reading the files that `args` names.
pub fn load(server: &str, args: &SecurityArgs) -> Result<ClientSettings, CliError> {
    if server.contains("://") {
        // The message omits the URL, which may contain a password.
        return Err(CliError::Usage(format!(
            "--server expects the host:port of a Kafka listener, such as {DEFAULT_SERVER}, and not a URL"
        )));
    }
    let properties = ClientProperties::load(args)?;
    let tls = properties.uses_tls.then(|| properties.tls_config()).transpose()?;
    let login = match (&args.sasl_user, &args.sasl_password_file) {
        (Some(user), Some(file)) => {
            Some(Login::Fixed(Credentials::new(properties.mechanism(args)?, user, &read_password(file)?)))
        }
        (None, None) => {
            properties.uses_sasl.then(|| properties.login(properties.mechanism(args)?)).transpose()?
        }
        _ => {
            return Err(CliError::Usage(
                "--sasl-user and --sasl-password-file must be used together".to_owned(),
            ));
        }
    };
    Ok(ClientSettings {
        server: server.to_owned(),
        client_id: CLI_CLIENT_ID,
        tls,
        login,
        address_overrides: Vec::new(),
    })
}

/// Sets the connection settings of this process. Only the first call has an effect.
pub fn install(settings: ClientSettings) {
    CLIENT_SETTINGS.get_or_init(|| settings);
}

/// Returns the bootstrap servers of this process.
pub fn server() -> &'static str {
    CLIENT_SETTINGS.get().map_or(DEFAULT_SERVER, |settings| &settings.server)
}

/// Returns the client ID of this process.
pub(crate) fn client_id() -> &'static str {
    CLIENT_SETTINGS.get().map_or(CLI_CLIENT_ID, |settings| settings.client_id)
}

/// Returns the address to connect to for an advertised address.
pub(crate) fn connect_address(address: &str) -> &str {
    let unbracketed = address.replace(['[', ']'], "");
    let entry = CLIENT_SETTINGS.get().and_then(|settings| {
        settings.address_overrides.iter().find(|(advertised, _)| *advertised == unbracketed)
    });
    entry.map_or(address, |(_, bound)| bound)
}

/// Returns the SASL credentials of this process.
pub fn login() -> Option<&'static Login> {
    CLIENT_SETTINGS.get()?.login.as_ref()
}

/// Reads a password from the first line of a file.
pub fn read_password(file: &Path) -> Result<String, CliError> {
    wire_text::read_password(file).map_err(|error| cannot_use(file, &error.to_string()))
}

/// Explains a TLS error, and names the option that helps if the server's certificate is not trusted.
pub fn explain_tls_error(error: io::Error) -> String {
    let hint = if explain::is_untrusted(&error) {
        "; pass --tls-ca with the certificate of the broker or its CA"
    } else {
        ""
    };
    format!("{}{hint}", explain::explain_io_error(error))
}

fn cannot_use(file: &Path, reason: &str) -> CliError {
    CliError::Usage(format!("cannot use {}: {reason}", file.display()))
}

impl Stream {
    /// Wraps the socket in TLS if TLS is configured. The handshake runs on the first write.
    pub(crate) fn new(socket: TcpStream, address: &str) -> io::Result<Self> {
        Self::with_tls(socket, address, CLIENT_SETTINGS.get().and_then(|settings| settings.tls.clone()))
    }

    /// Wraps a socket to `address` (`host:port`) in TLS, unless `config` is `None`.
    pub fn with_tls(socket: TcpStream, address: &str, config: Option<Arc<ClientConfig>>) -> io::Result<Self> {
        let Some(config) = config else { return Ok(Self::Plain(socket)) };
        let connection =
            ClientConnection::new(config, trust::server_name(address)?).map_err(io::Error::other)?;
        Ok(Self::Tls(Box::new(StreamOwned::new(connection, socket))))
    }

    /// Returns the underlying socket.
    pub fn socket(&self) -> &TcpStream {
        match self {
            Self::Plain(socket) => socket,
            Self::Tls(stream) => &stream.sock,
        }
    }

    pub(crate) fn is_handshaking(&self) -> bool {
        matches!(self, Self::Tls(stream) if stream.conn.is_handshaking())
    }

    /// Blocks until data or end of stream is available, without consuming anything.
    pub(crate) fn peek(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(socket) => socket.peek(&mut [0]).map(drop),
            Self::Tls(stream) => stream.fill_buf().map(drop),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => socket.write(bytes),
            Self::Tls(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(socket) => socket.flush(),
            Self::Tls(stream) => stream.flush(),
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
