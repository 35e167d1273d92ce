//! Reads metrics from a broker's admin endpoint.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use super::Broker;

/// Time allowed for a metric to reach a value, even on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the samples of a metric, each with its label set as it appears in the output.
pub fn samples(broker: &Broker, name: &str) -> Vec<(String, f64)> {
    let mut stream = TcpStream::connect(broker.admin_address()).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    write!(stream, "GET /metrics HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n").unwrap();
    let mut page = String::new();
    stream.read_to_string(&mut page).unwrap();
    let sample = |line: &str| {
        let (labels, value) = line.strip_prefix(name)?.rsplit_once(' ')?;
        (labels.is_empty() || labels.starts_with('{')).then(|| (labels.to_owned(), value.parse().unwrap()))
    };
    let found: Vec<_> = page.lines().filter_map(sample).collect();
    assert!(!found.is_empty(), "metric {name} not found");
    found
}

/// Returns the sum of a metric's samples.
pub fn sum(broker: &Broker, name: &str) -> f64 {
    samples(broker, name).iter().map(|(_, value)| value).sum()
}

/// Waits until a metric's sum reaches `at_least`. The broker may not have processed what clients have just
/// sent.
pub fn wait_for(broker: &Broker, name: &str, at_least: f64) {
    let started = Instant::now();
    while sum(broker, name) < at_least {
        assert!(started.elapsed() < TIMEOUT, "{name} is {}, expected at least {at_least}", sum(broker, name));
        std::thread::sleep(Duration::from_millis(20));
    }
}
