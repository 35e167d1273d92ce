//! The proxy's Prometheus metrics. They need no credentials, so they name no topic, group or user.

use std::time::Duration;

use hyper::StatusCode;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use crate::memory;
use crate::response::{self, Response};

pub(crate) struct Metrics {
    requests: Family<[(&'static str, String); 2], Counter>,
    durations: Family<[(&'static str, &'static str); 1], Histogram>,
    pub(crate) produced: Counter,
    pub(crate) consumed: Counter,
    pub(crate) connections: Gauge,
}

impl Default for Metrics {
    fn default() -> Self {
        Self {
            requests: Family::default(),
            durations: Family::new_with_constructor(|| Histogram::new(exponential_buckets(0.001, 2.0, 17))),
            produced: Counter::default(),
            consumed: Counter::default(),
            connections: Gauge::default(),
        }
    }
}

impl Metrics {
    pub(crate) fn record_request(&self, operation: &'static str, status: StatusCode, duration: Duration) {
        let labels = [("operation", operation.to_owned()), ("status", status.as_str().to_owned())];
        self.requests.get_or_create(&labels).inc();
        self.durations.get_or_create(&[("operation", operation)]).observe(duration.as_secs_f64());
    }

    pub(crate) fn response(&self) -> Response {
        let mut registry = Registry::with_prefix("corelane_http");
        registry.register("requests", "Completed requests", self.requests.clone());
        registry.register(
            "request_duration_seconds",
            "Time until the response was ready",
            self.durations.clone(),
        );
        registry.register("produced_records", "Records that the brokers acknowledged", self.produced.clone());
        registry.register("consumed_records", "Records returned to clients", self.consumed.clone());
        registry.register("connections", "Open HTTP connections", self.connections.clone());
        let buffered = ConstGauge::new(memory::buffered_bytes() as i64);
        registry.register("buffered_bytes", "Memory reserved for requests and responses", buffered);
        let mut text = String::new();
        // Writing to a string cannot fail.
        let _ = encode(&mut text, &registry);
        response::new(StatusCode::OK, "application/openmetrics-text; version=1.0.0; charset=utf-8", text)
    }
}
