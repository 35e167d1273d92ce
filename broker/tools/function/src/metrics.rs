//! The Prometheus metrics of one runner, and the endpoint of `--metrics-listen`.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use broker_client::error::CliError;
use broker_config::web::WebHeaders;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

const REQUEST_BYTES_MAX: u64 = 16 << 10;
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
    let lines = BufReader::new(stream.take(REQUEST_BYTES_MAX)).lines();
    let mut headers = Vec::new();
    let mut is_complete = false;
    for line in lines {
        let line = line?.to_ascii_lowercase();
        is_complete = line.is_empty();
        if is_complete {
            break;
        }
        headers.push(line);
    }
    let web = WebHeaders::new(|name| {
        headers.iter().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::trim)
    });
    // A long URL must not push the headers beyond the limit.
    let rejection = if is_complete { web.rejection(is_loopback) } else { Some("The request is incomplete.") };
    let (status, content_type, body) = if let Some(reason) = rejection {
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
