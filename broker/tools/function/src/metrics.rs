//! The Prometheus metrics of one runner, and the endpoint of `--metrics-listen`.

use std::io::{self, Read, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use broker_client::error::CliError;
use broker_config::web::WebHeaders;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

const REQUEST_BYTES_MAX: usize = 16 << 10;
const HEADERS_MAX: usize = 100;
const SOCKET_TIMEOUT: Duration = Duration::from_secs(2);
const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The counts since the runner started.
#[derive(Default)]
pub(crate) struct Metrics {
    pub(crate) processed: Counter,
    pub(crate) written: Counter,
    pub(crate) dead_letters: Counter,
    pub(crate) failures: Counter,
    pub(crate) program_seconds: Counter<f64, AtomicU64>,
    pub(crate) partitions: Gauge,
}

impl Metrics {
    /// Starts a thread that responds to every HTTP request to `address` with the metrics.
    pub(crate) fn serve(&self, function: &str, address: &str) -> Result<(), CliError> {
        let listener = TcpListener::bind(address)
            .map_err(|error| CliError::Failed(format!("cannot serve metrics on {address}: {error}")))?;
        let is_loopback = listener.local_addr()?.ip().is_loopback();
        let labels = [("function".into(), function.to_owned().into())];
        let mut registry = Registry::with_prefix_and_labels("corelane_function", labels.into_iter());
        for (name, help, counter) in [
            ("processed_records", "Source records that the program has processed", &self.processed),
            ("written_records", "Committed output records", &self.written),
            ("dead_letters", "Source records that became dead letters", &self.dead_letters),
            ("failures", "Failed batches, including retries", &self.failures),
        ] {
            registry.register(name, help, counter.clone());
        }
        registry.register("program_seconds", "Time spent in the program", self.program_seconds.clone());
        registry.register("partitions", "Partitions assigned to this runner", self.partitions.clone());
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // The scraper reports a failed scrape.
                let _ = respond(&stream, &registry, is_loopback);
            }
        });
        Ok(())
    }
}

fn respond(mut stream: &TcpStream, registry: &Registry, is_loopback: bool) -> io::Result<()> {
    stream.set_read_timeout(Some(SOCKET_TIMEOUT))?;
    stream.set_write_timeout(Some(SOCKET_TIMEOUT))?;
    let (status, content_type, body) = if let Some(reason) = read_request(stream, is_loopback)? {
        ("403 Forbidden", "text/plain", format!("{reason}\n"))
    } else {
        let mut body = String::new();
        encode(&mut body, registry).map_err(io::Error::other)?;
        ("200 OK", CONTENT_TYPE, body)
    };
    let length = body.len();
    let response = format!(
        "HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    );
    stream.write_all(response.as_bytes())
}

/// Reads a request up to the end of its headers, and returns why it must be rejected, if so.
fn read_request(mut stream: impl Read, is_loopback: bool) -> io::Result<Option<&'static str>> {
    let mut buffer = vec![0; REQUEST_BYTES_MAX];
    let mut received_bytes = 0;
    loop {
        let read_bytes = stream.read(&mut buffer[received_bytes..])?;
        received_bytes += read_bytes;
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut request = httparse::Request::new(&mut headers);
        match request.parse(&buffer[..received_bytes]) {
            Ok(httparse::Status::Complete(_)) => {
                let web = WebHeaders::new(|name| {
                    let header = request.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name));
                    header.map(|header| header.value)
                });
                return Ok(web.rejection(is_loopback));
            }
            Ok(httparse::Status::Partial) if read_bytes > 0 && received_bytes < REQUEST_BYTES_MAX => {}
            // A long URL must not push the headers beyond the limit.
            Ok(httparse::Status::Partial) => return Ok(Some("The request is incomplete.")),
            Err(_) => return Ok(Some("The request is malformed.")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_rejected(request: &str) -> bool {
        let (first, second) = request.as_bytes().split_at(request.len() / 2);
        read_request(first.chain(second), true).unwrap().is_some()
    }

    #[test]
    fn only_complete_local_requests_are_served() {
        assert!(!is_rejected("GET /metrics HTTP/1.1\r\nHost: LocalHost:9000\r\n\r\n"));
        assert!(is_rejected("GET /metrics HTTP/1.1\r\nHOST: a.example\r\n\r\n"));
        assert!(is_rejected("GET /metrics HTTP/1.1\r\nHost: localhost\r\nOrigin: http://a.example\r\n\r\n"));
        assert!(is_rejected("GET /metrics HTTP/1.1\r\nHost: localhost\r\n"));
        assert!(is_rejected("metrics\r\n\r\n"));
        let long_path = "a".repeat(REQUEST_BYTES_MAX);
        assert!(is_rejected(&format!("GET /{long_path} HTTP/1.1\r\nHost: localhost\r\n\r\n")));
    }
}
