//! The metrics of the clients with the most traffic or throttling.
//!
//! Each shard has its own series, because a sum would fall when one shard forgets a client.

use std::cmp::Reverse;

use broker_metrics::clients::ClientTotals;
use reactor::metrics::{Metric, Section};

use super::families::{Family, Labels, Reader, Scrape, Series, escape, sum, unlabeled};

/// The value of `metrics.client.series.max` on a node without authorization, unless it is set.
const DEFAULT_SERIES_MAX: u32 = 100;

pub(super) const CLIENT_FAMILIES: &[Family] = &[
    Family {
        metric: Metric {
            section: Section::Connections,
            name: "corelane_top_client_bytes_total",
            help: "bytes that a `shard` received from (`in`) or sent to (`out`) its heaviest clients, by `user`, \
             `client_id`, `protocol` and `direction`",
            alert_hint: "",
        },
        read: Reader::Integer(bytes_by_client),
    },
    Family {
        metric: Metric {
            section: Section::Connections,
            name: "corelane_top_client_throttle_seconds_total",
            help: "time that quotas paused the connections of a client on a `shard`, by `user`, `client_id` and \
             `protocol`; a series starts with its first pause",
            alert_hint: "grows: run `corelane connection top --sort throttled`",
        },
        read: Reader::Integer(throttle_by_client),
    },
    Family {
        metric: Metric {
            section: Section::Connections,
            name: "corelane_top_client_series_omitted",
            help: "clients of this node's shards that have no series because of `metrics.client.series.max`",
            alert_hint: "",
        },
        read: Reader::Integer(|scrape| {
            unlabeled(
                sum(scrape, |shard| shard.clients.len() as u64).saturating_sub(series_max(scrape).into()),
            )
        }),
    },
];

fn bytes_by_client(scrape: &Scrape) -> Series<u64> {
    let mut series = Series::new();
    for (labels, client) in heaviest(scrape, |_| true) {
        for (direction, bytes) in [("in", client.bytes_in), ("out", client.bytes_out)] {
            series.push(([&labels[..], &[("direction", direction.to_owned())]].concat(), bytes));
        }
    }
    series
}

fn throttle_by_client(scrape: &Scrape) -> Series<u64> {
    let throttled = heaviest(scrape, |client| client.throttle_us > 0);
    throttled.into_iter().map(|(labels, client)| (labels, client.throttle_us)).collect()
}

/// Returns the selected clients that have recently had the most traffic, with their labels.
fn heaviest(scrape: &Scrape, is_selected: fn(&ClientTotals) -> bool) -> Vec<(Labels, &ClientTotals)> {
    let mut clients = Vec::new();
    for shard in &scrape.shards {
        clients.extend(shard.last.clients.iter().filter(|it| is_selected(it)).map(|it| (shard.index, it)));
    }
    clients.sort_by_key(|(_, client)| Reverse(client.weight));
    clients.truncate(series_max(scrape) as usize);
    let labeled = clients.into_iter().map(|(shard, client)| {
        let labels = vec![
            ("user", escape(&client.user)),
            ("client_id", escape(&client.client_id)),
            ("protocol", client.protocol.clone()),
            ("shard", shard.to_string()),
        ];
        (labels, client)
    });
    labeled.collect()
}

/// `/metrics` needs no login, so a node with authorization names its clients only if its operator asks for that.
fn series_max(scrape: &Scrape) -> u32 {
    let config = &scrape.published.config;
    config.operation.client_series_max.unwrap_or(if config.authorizer.is_some() {
        0
    } else {
        DEFAULT_SERIES_MAX
    })
}
