//! Scrapes a broker's metrics endpoint over HTTP or HTTPS and parses the Prometheus or `OpenMetrics` text
//! format.

use std::collections::BTreeMap;
use std::str::FromStr;

use crate::client::{ClientError, Tls};
use crate::limits::{METRICS_BYTES_MAX, METRICS_SAMPLES_MAX, METRICS_TIMEOUT};
use crate::process::Usage;

/// The URL of a metrics endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MetricsUrl {
    is_https: bool,
    host: String,
    path: String,
}

impl FromStr for MetricsUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let expected = "expected http://HOST:PORT[/PATH] or https://HOST:PORT[/PATH]";
        let (is_https, rest) = match text.split_once("://") {
            Some((scheme @ ("http" | "https"), rest)) => (scheme == "https", rest),
            _ => return Err(expected.to_owned()),
        };
        let (host, path) = match rest.split_once('/') {
            Some((host, path)) if !path.is_empty() => (host, format!("/{path}")),
            Some((host, _)) => (host, "/metrics".to_owned()),
            None => (rest, "/metrics".to_owned()),
        };
        if host.is_empty() {
            return Err(expected.to_owned());
        }
        let has_port = host.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        let host =
            if has_port { host.to_owned() } else { format!("{host}:{}", if is_https { 443 } else { 80 }) };
        Ok(Self { is_https, host, path })
    }
}

impl std::fmt::Display for MetricsUrl {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}://{}{}", if self.is_https { "https" } else { "http" }, self.host, self.path)
    }
}

/// The samples of one scrape, keyed by metric name and labels. Histogram buckets are omitted.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Scrape(pub(crate) BTreeMap<String, f64>);

impl MetricsUrl {
    /// Fetches and parses the metrics. An HTTPS endpoint is verified against the system trust store.
    pub(crate) fn scrape(&self) -> Result<Scrape, ClientError> {
        let tls = self.is_https.then(|| Tls::new(None, None, None)).transpose()?;
        let body = self.get(tls).map_err(|error| ClientError::Local {
            context: format!("cannot read metrics at {self}"),
            cause: wire_tls::explain::explain_io_error(error.into_io()),
        })?;
        Ok(Scrape::parse(&body))
    }

    fn get(&self, tls: Option<Tls>) -> Result<String, ureq::Error> {
        let config = ureq::Agent::config_builder()
            .proxy(None)
            .timeout_connect(Some(METRICS_TIMEOUT))
            .timeout_recv_response(Some(METRICS_TIMEOUT))
            .timeout_recv_body(Some(METRICS_TIMEOUT));
        let agent = wire_tls::https::agent(config.build(), tls.map(|tls| tls.config));
        let mut response = agent.get(self.to_string()).header("Accept", "text/plain").call()?;
        response.body_mut().with_config().limit(METRICS_BYTES_MAX).read_to_string()
    }
}

impl Scrape {
    fn parse(text: &str) -> Self {
        let samples = text.lines().filter_map(parse_sample).filter(|(name, _)| !is_bucket(name));
        Self(samples.take(METRICS_SAMPLES_MAX).collect())
    }

    /// Returns the resource usage that the broker reports, or `None` if it exports no CPU time.
    pub(crate) fn usage(&self) -> Option<Usage> {
        let get = |name: &str| self.0.get(name).copied();
        let resident = get("process_resident_memory_bytes").unwrap_or(0.0) as u64;
        Some(Usage {
            cpu_seconds: get("process_cpu_seconds_total")?,
            resident_bytes: resident,
            resident_bytes_max: resident,
            written_bytes: None,
            read_bytes: None,
        })
    }

    /// Returns the number of shards of a Corelane node, or `None` for another broker.
    pub(crate) fn shards(&self) -> Option<usize> {
        Some(self.0.keys().filter(|name| name.starts_with("corelane_shard_up{")).count())
            .filter(|count| *count > 0)
    }

    /// Returns the labels of the first sample whose name ends in `_build_info`.
    pub(crate) fn build_info(&self) -> Option<BTreeMap<String, String>> {
        let is_build = |name: &str| name.split('{').next().is_some_and(|name| name.ends_with("_build_info"));
        let name = self.0.keys().find(|name| is_build(name))?;
        let labels = name.split_once('{')?.1.strip_suffix('}')?;
        let pair = |label: &str| {
            let (name, value) = label.split_once('=')?;
            Some((name.to_owned(), value.trim_matches('"').to_owned()))
        };
        Some(labels.split(',').filter_map(pair).collect())
    }
}

/// Parses a line into the metric name, including labels, and the value. Returns `None` for comments and
/// malformed lines.
fn parse_sample(line: &str) -> Option<(String, f64)> {
    if line.starts_with('#') {
        return None;
    }
    let name_end = match line.find('{') {
        Some(open) => open + labels_end(&line[open..])?,
        None => line.find(' ')?,
    };
    let (name, rest) = line.split_at(name_end);
    let value = rest.split_ascii_whitespace().next()?.parse().ok()?;
    Some((name.to_owned(), value))
}

/// Returns the position after the brace that closes `labels`. Braces in quoted values are ignored.
fn labels_end(labels: &str) -> Option<usize> {
    let (mut quoted, mut escaped) = (false, false);
    for (index, byte) in labels.bytes().enumerate() {
        match byte {
            _ if escaped => escaped = false,
            b'\\' if quoted => escaped = true,
            b'"' => quoted = !quoted,
            b'}' if !quoted => return Some(index + 1),
            _ => {}
        }
    }
    None
}

fn is_bucket(name: &str) -> bool {
    name.split('{').next().is_some_and(|name| name.ends_with("_bucket"))
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::TcpListener;

    use super::*;

    const PAGE: &str = "# HELP x y\n# TYPE process_cpu_seconds counter\nprocess_cpu_seconds_total 12.5\n\
        process_resident_memory_bytes 1048576\nlatency_bucket{le=\"1\"} 4\n\
        odd{label=\"a } \\\" b\",other=\"c\"} 7 1234567\nbroker_build_info{version=\"1.2\"} 1\nbroken\n# EOF\n";

    #[test]
    fn parsing_skips_histogram_buckets() {
        let scrape = Scrape::parse(PAGE);
        assert_eq!(scrape.0.len(), 4, "{scrape:?}");
        assert_eq!(scrape.0.get("odd{label=\"a } \\\" b\",other=\"c\"}"), Some(&7.0));
        let usage = scrape.usage().unwrap();
        assert_eq!((usage.cpu_seconds, usage.resident_bytes), (12.5, 1 << 20));
        assert_eq!(scrape.build_info().unwrap().get("version").map(String::as_str), Some("1.2"));
        assert!(Scrape::default().usage().is_none());
    }

    #[test]
    fn parses_urls() {
        for (text, expected) in [
            ("http://a:1", "http://a:1/metrics"),
            ("http://a:1/", "http://a:1/metrics"),
            ("http://a/x/y", "http://a:80/x/y"),
            ("http://[::1]:9/m", "http://[::1]:9/m"),
            ("https://a", "https://a:443/metrics"),
        ] {
            assert_eq!(text.parse::<MetricsUrl>().unwrap().to_string(), expected);
        }
        assert!("ftp://a".parse::<MetricsUrl>().is_err() && "http://".parse::<MetricsUrl>().is_err());
    }

    #[test]
    fn scrape_succeeds_only_on_http_200() {
        for (status, expect_ok) in [("200 OK", true), ("503 Not Ready", false)] {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let url: MetricsUrl = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
            let server = std::thread::spawn(move || {
                let (mut stream, _) = listener.accept().unwrap();
                let mut request = [0; 256];
                let count = stream.read(&mut request).unwrap();
                assert!(request[..count].starts_with(b"GET /metrics HTTP/1.1\r\n"));
                write!(stream, "HTTP/1.0 {status}\r\nContent-Type: text/plain\r\n\r\n{PAGE}").unwrap();
            });
            let scraped = url.scrape();
            assert_eq!(scraped.is_ok(), expect_ok, "{scraped:?}");
            server.join().unwrap();
        }
    }
}
