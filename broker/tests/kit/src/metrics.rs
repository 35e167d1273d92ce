//! Reads metrics from a broker's admin endpoint.

use std::time::Duration;

use crate::{Broker, retry};

/// Time allowed for a request, and for a metric to reach a value, even on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Sends a GET request to the admin endpoint and returns the status code and body. Metrics are
/// requested in the `OpenMetrics` format.
pub fn get(broker: &Broker, path: &str) -> (u16, String) {
    let mut response = ureq::get(format!("http://{}{path}", broker.admin_address()))
        .header("accept", "application/openmetrics-text")
        .header("connection", "close")
        .config()
        .proxy(None)
        // An unoptimized build takes milliseconds to initialize the default buffers.
        .input_buffer_size(8 << 10)
        .output_buffer_size(1 << 10)
        .http_status_as_error(false)
        .timeout_recv_response(Some(TIMEOUT))
        .timeout_recv_body(Some(TIMEOUT))
        .build()
        .call()
        .unwrap();
    (response.status().as_u16(), response.body_mut().with_config().read_to_string().unwrap())
}

/// Returns the samples of a metric, each with its label set as it appears in the output.
pub fn samples(broker: &Broker, name: &str) -> Vec<(String, f64)> {
    let (_, page) = get(broker, "/metrics");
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

/// Returns the number of messages that a node has discarded for a reason, such as `expired`.
pub fn discarded(broker: &Broker, reason: &str) -> u64 {
    sum(broker, &format!("corelane_discarded_messages_total{{reason=\"{reason}\"}}")) as u64
}

/// Waits until a metric's sum reaches `at_least`. The broker may not have processed what clients have just
/// sent.
pub fn wait_for(broker: &Broker, name: &str, at_least: f64) {
    let reached = retry(TIMEOUT, || {
        let value = sum(broker, name);
        if value >= at_least { Ok(()) } else { Err(value) }
    });
    reached.unwrap_or_else(|value| panic!("{name} is {value}, expected at least {at_least}"));
}
