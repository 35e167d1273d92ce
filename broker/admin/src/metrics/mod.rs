//! Serves `/metrics`: collects a snapshot from every shard, and renders the metric families.

mod amqp_families;
mod backup_families;
mod client_families;
mod cluster_families;
mod families;
mod move_families;
mod namespace_families;
mod open_metrics;
mod queue_families;
mod timer_families;
mod traffic_families;

use std::sync::Arc;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use broker_metrics::{ConsumerLags, process};

use crate::state::{AdminState, Observation};
pub use open_metrics::core_metrics;

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
pub(crate) const PLAIN_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

pub(crate) async fn scrape(State(node): State<Arc<AdminState>>, headers: HeaderMap) -> Response {
    let _turn = node.scrape_turn.lock().await;
    let Observation { uptime, shards, published, problems } = node.observe().await;
    let (is_ready, process) = (problems.is_empty(), process::read());
    let mut lags = ConsumerLags::default();
    for shard_lags in shards.iter().map(|shard| &shard.last.lags) {
        lags.omitted += shard_lags.omitted;
        for (offsets, seconds, group, topic) in shard_lags.largest.iter().cloned() {
            lags.add(Some((offsets, seconds)), group, topic, node.lag_series_max);
        }
    }
    let topics = cluster_families::TopicSeries::select(&shards, &published.image, node.topic_series_max);
    let timers = timer_families::TimerSeries::select(&shards, &published.image, node.topic_series_max);
    let accepted = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    match open_metrics::render(families::Scrape {
        uptime,
        shards,
        published,
        is_ready,
        process,
        lags,
        topics,
        timers,
    }) {
        Ok(page) if accepted.contains("application/openmetrics-text") => {
            ([(header::CONTENT_TYPE, OPEN_METRICS)], page).into_response()
        }
        Ok(page) => {
            ([(header::CONTENT_TYPE, PLAIN_TEXT)], open_metrics::to_prometheus_text(&page)).into_response()
        }
        Err(_) => (StatusCode::INTERNAL_SERVER_ERROR, "failed to encode metrics\n").into_response(),
    }
}
