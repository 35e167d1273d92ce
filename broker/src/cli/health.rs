//! `corelane health`: asks the admin port over HTTP, for containers and supervisors that only look at an exit code.

use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::time::Duration;

use super::error::CliError;
use crate::args::HealthArgs;

/// How long one step may take: connecting, sending, and each wait for bytes.
const STEP_WITHIN: Duration = Duration::from_secs(5);
/// The most of an answer that is read.
const ANSWER_BYTES_MAX: u64 = 16 << 20;

/// Runs the command.
pub(super) fn run(args: &HealthArgs) -> Result<(), CliError> {
    let address = args.admin.as_str();
    if address.eq_ignore_ascii_case("none") {
        return Err(CliError::Usage("admin.listener=none: this broker has no admin port to ask".to_owned()));
    }
    let named = super::context::in_use().or_else(|| std::env::var("CORELANE_BOOTSTRAP").ok());
    if let Some(server) = named.filter(|_| io::stderr().is_terminal()) {
        super::note(&format!("asking the admin port {address}; other commands go to {server}"));
    }
    let (path, fine) =
        if args.ready { ("/health/ready", "ready: clients are served") } else { ("/health/live", "alive") };
    let answer = ask(address, path).map_err(|error| {
        CliError::Unwell(format!(
            "no admin port answers at {address} ({error}); is the broker running, and is --admin right?"
        ))
    });
    match answer.map(|answer| read(&answer))? {
        Some((200, said)) => {
            let remark = said.strip_prefix("ok; ").map_or_else(String::new, |remark| format!("; {remark}"));
            super::output::done(&format!("{fine}{remark}"))
        }
        Some((503, complaints)) => Err(CliError::Unwell(complaints)),
        _ => Err(CliError::Unwell(format!(
            "what answers at {address} is no admin port of Corelane; --admin is the address in admin.listener"
        ))),
    }
}

/// All of an answer, with its headers. Whoever serves at every address, which is that of an empty host, serves here.
pub(super) fn ask(address: &str, path: &str) -> io::Result<String> {
    let address = if address.starts_with(':') { format!("localhost{address}") } else { address.to_owned() };
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "the host has no address");
    for each in address.to_socket_addrs()? {
        let mut stream = match TcpStream::connect_timeout(&each, STEP_WITHIN) {
            Ok(stream) => stream,
            Err(error) => {
                failure = error;
                continue;
            }
        };
        stream.set_read_timeout(Some(STEP_WITHIN))?;
        stream.set_write_timeout(Some(STEP_WITHIN))?;
        // In one piece: a port that speaks something else answers after the first bytes, and closes.
        let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes())?;
        let mut answer = Vec::new();
        stream.take(ANSWER_BYTES_MAX).read_to_end(&mut answer)?;
        return Ok(String::from_utf8_lossy(&answer).into_owned());
    }
    Err(failure)
}

/// Status and body of an answer, its lines joined to a sentence; `None` if it is none of HTTP.
fn read(answer: &str) -> Option<(u16, String)> {
    let (head, body) = answer.split_once("\r\n\r\n")?;
    let status = head.strip_prefix("HTTP/1.")?.split(' ').nth(1)?.parse().ok()?;
    Some((status, body.trim().replace('\n', "; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_a_status_and_a_sentence() {
        let answer = "HTTP/1.1 503 Service Unavailable\r\ncontent-length: 8\r\n\r\none\ntwo\n";
        assert_eq!(read(answer), Some((503, "one; two".to_owned())));
        assert_eq!(read("HTTP/1.1 200 OK\r\n\r\nok\n"), Some((200, "ok".to_owned())));
        assert_eq!(read(""), None);
        assert_eq!(read("SSH-2.0-x\r\n\r\n"), None);
    }
}
