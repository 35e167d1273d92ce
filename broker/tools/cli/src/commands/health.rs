//! `corelane health`: queries the admin port over HTTP or HTTPS, for containers and supervisors that only
//! check an exit code.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use broker_client::args::SecurityArgs;
use broker_client::client_properties::ClientProperties;
use broker_client::client_settings::explain_tls_error;
use broker_client::contexts;
use broker_client::error::CliError;
use broker_client::output::{self, note};
use broker_config::operation::strip_https;
use wire_tls::https;

use crate::args::HealthArgs;

/// Timeout for connecting, and for receiving each of the response headers and the body.
const IO_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of response bytes that are read.
const RESPONSE_BYTES_MAX: u64 = 16 << 20;

/// Runs `corelane health`.
pub(crate) fn run(args: &HealthArgs) -> Result<(), CliError> {
    let address = args.admin.as_str();
    if address.eq_ignore_ascii_case("none") {
        return Err(CliError::Usage(
            "the admin port is disabled (admin.listener=none), so health cannot be checked".to_owned(),
        ));
    }
    let configured_server = contexts::current_server().or_else(|| std::env::var("CORELANE_BOOTSTRAP").ok());
    if let Some(server) = configured_server.filter(|_| io::stderr().is_terminal()) {
        note(&format!("checking the admin port at {address}; other commands connect to {server}"));
    }
    let (path, success_message) = if args.ready {
        ("/health/ready", "ready: serving clients")
    } else if args.started {
        ("/health/started", "started")
    } else {
        ("/health/live", "alive")
    };
    match AdminClient::new(address, &args.security)?.get(path) {
        Ok((200, body)) => {
            let body = join_lines(&body);
            let detail = body.strip_prefix("ok; ").map_or_else(String::new, |detail| format!("; {detail}"));
            output::print_message(&format!("{success_message}{detail}"))
        }
        Ok((503, problems)) => Err(CliError::Failed(join_lines(&problems))),
        Err(ureq::Error::Io(error)) if error.kind() == io::ErrorKind::InvalidData => {
            Err(CliError::Failed(format!("TLS error with {address}: {}", explain_tls_error(error))))
        }
        Err(error) if !is_other_protocol(&error) => Err(CliError::Failed(format!(
            "cannot reach the admin port at {address} ({}); check that the broker is running and that \
             --admin is correct",
            error.into_io()
        ))),
        _ => Err(CliError::Failed(format!(
            "{address} is not a Corelane admin port; set --admin to the address in admin.listener, \
             including https:// if it has that prefix"
        ))),
    }
}

/// An HTTP client for one admin port. Proxy settings in the environment are ignored.
pub(crate) struct AdminClient {
    agent: ureq::Agent,
    base_url: String,
}

impl AdminClient {
    /// Creates a client for `address`, which has the form of `admin.listener`.
    ///
    /// An address that stands for all interfaces, as in a container's environment, reaches this machine. No
    /// certificate names such an address, so any trusted certificate is accepted for it.
    pub(crate) fn new(address: &str, security: &SecurityArgs) -> Result<Self, CliError> {
        let (scheme, address, tls) = match strip_https(address) {
            Some(address) => {
                let mut properties = ClientProperties::load(security)?;
                if [":", "0.0.0.0:", "[::]:"].iter().any(|wildcard| address.starts_with(wildcard)) {
                    properties.disable_hostname_verification();
                }
                ("https", address, Some(properties.tls_config()?))
            }
            None => ("http", address.strip_prefix("http://").unwrap_or(address), None),
        };
        let config = ureq::Agent::config_builder()
            .proxy(None)
            .max_redirects(0)
            .http_status_as_error(false)
            .timeout_connect(Some(IO_TIMEOUT))
            .timeout_recv_response(Some(IO_TIMEOUT))
            .timeout_recv_body(Some(IO_TIMEOUT));
        let default_host = if address.starts_with(':') { "localhost" } else { "" };
        Ok(Self {
            agent: https::agent(config.build(), tls),
            base_url: format!("{scheme}://{default_host}{address}"),
        })
    }

    /// Sends a GET request and returns the status code and body.
    pub(crate) fn get(&self, path: &str) -> Result<(u16, String), ureq::Error> {
        let mut response = self.agent.get(format!("{}{path}", self.base_url)).call()?;
        let body = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec()?;
        Ok((response.status().as_u16(), String::from_utf8_lossy(&body).into_owned()))
    }
}

/// Returns whether the server accepted the connection, but closed it or responded with something other than
/// HTTP.
fn is_other_protocol(error: &ureq::Error) -> bool {
    match error {
        ureq::Error::Io(error) => error.kind() == io::ErrorKind::UnexpectedEof,
        error => matches!(error, ureq::Error::Protocol(_)),
    }
}

fn join_lines(body: &str) -> String {
    body.trim().replace('\n', "; ")
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::TcpListener;

    use super::*;

    fn get_from_server_that_sends(response: &'static str) -> Result<(u16, String), ureq::Error> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = format!(":{}", listener.local_addr().unwrap().port());
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
            stream.write_all(response.as_bytes()).unwrap();
        });
        AdminClient::new(&address, &SecurityArgs::default()).unwrap().get("/health/live")
    }

    #[test]
    fn error_status_is_returned_with_its_body() {
        let response = "HTTP/1.1 503 Service Unavailable\r\ncontent-length: 8\r\n\r\none\ntwo\n";
        let (status, body) = get_from_server_that_sends(response).unwrap();
        assert_eq!((status, join_lines(&body).as_str()), (503, "one; two"));
    }

    #[test]
    fn other_protocols_are_recognized() {
        for response in ["", "SSH-2.0-x\r\n\r\n"] {
            let error = get_from_server_that_sends(response).unwrap_err();
            assert!(is_other_protocol(&error), "{response:?}: {error}");
        }
    }
}
