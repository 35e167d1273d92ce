//! `corelane health`: queries the admin port over HTTP, for containers and supervisors that only check an
//! exit code.

use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::time::Duration;

use super::error::CliError;
use crate::args::HealthArgs;

/// Timeout for connecting, for sending, and for each read.
const IO_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of response bytes that are read.
const RESPONSE_BYTES_MAX: u64 = 16 << 20;

/// Runs `corelane health`.
pub(super) fn run(args: &HealthArgs) -> Result<(), CliError> {
    let address = args.admin.as_str();
    if address.eq_ignore_ascii_case("none") {
        return Err(CliError::Usage(
            "the admin port is disabled (admin.listener=none), so health cannot be checked".to_owned(),
        ));
    }
    let configured_server =
        super::context::current_server().or_else(|| std::env::var("CORELANE_BOOTSTRAP").ok());
    if let Some(server) = configured_server.filter(|_| io::stderr().is_terminal()) {
        super::note(&format!("checking the admin port at {address}; other commands connect to {server}"));
    }
    let (path, success_message) =
        if args.ready { ("/health/ready", "ready: serving clients") } else { ("/health/live", "alive") };
    let response = http_get(address, path).map_err(|error| {
        CliError::Failed(format!(
            "cannot reach the admin port at {address} ({error}); check that the broker is running and \
             that --admin is correct"
        ))
    });
    match response.map(|response| parse_response(&response))? {
        Some((200, body)) => {
            let detail = body.strip_prefix("ok; ").map_or_else(String::new, |detail| format!("; {detail}"));
            super::output::print_message(&format!("{success_message}{detail}"))
        }
        Some((503, problems)) => Err(CliError::Failed(problems)),
        _ => Err(CliError::Failed(format!(
            "{address} is not a Corelane admin port; set --admin to the address in admin.listener"
        ))),
    }
}

/// Sends a GET request and returns the raw response, including headers. An empty host (all interfaces) is
/// reached through `localhost`.
pub(super) fn http_get(address: &str, path: &str) -> io::Result<String> {
    let address = if address.starts_with(':') { format!("localhost{address}") } else { address.to_owned() };
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "the host name did not resolve to any address");
    for socket_address in address.to_socket_addrs()? {
        let mut stream = match TcpStream::connect_timeout(&socket_address, IO_TIMEOUT) {
            Ok(stream) => stream,
            Err(error) => {
                failure = error;
                continue;
            }
        };
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        stream.set_write_timeout(Some(IO_TIMEOUT))?;
        // Send the request in one write: a server that speaks another protocol may respond and close after
        // the first bytes.
        let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes())?;
        let mut response = Vec::new();
        stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response)?;
        return Ok(String::from_utf8_lossy(&response).into_owned());
    }
    Err(failure)
}

/// Parses the status and body of an HTTP response, joining the body's lines with semicolons. Returns `None`
/// if the response is not HTTP.
fn parse_response(response: &str) -> Option<(u16, String)> {
    let (head, body) = response.split_once("\r\n\r\n")?;
    let status = head.strip_prefix("HTTP/1.")?.split(' ').nth(1)?.parse().ok()?;
    Some((status, body.trim().replace('\n', "; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_status_and_joins_body_lines() {
        let response = "HTTP/1.1 503 Service Unavailable\r\ncontent-length: 8\r\n\r\none\ntwo\n";
        assert_eq!(parse_response(response), Some((503, "one; two".to_owned())));
        assert_eq!(parse_response("HTTP/1.1 200 OK\r\n\r\nok\n"), Some((200, "ok".to_owned())));
        assert_eq!(parse_response(""), None);
        assert_eq!(parse_response("SSH-2.0-x\r\n\r\n"), None);
    }
}
