//! The metrics of the traffic of each protocol, and of discarded messages.

use std::cmp::Reverse;

use broker_metrics::discards::Reason;
use broker_metrics::protocols::{ClientProtocol, ProtocolTraffic};
use reactor::metrics::{Metric, Section};

use super::families::{Family, Reader, Scrape, Series, escape, sum};

pub(super) const TRAFFIC_FAMILIES: &[Family] = &[
    Family {
        metric: Metric {
            section: Section::Traffic,
            name: "corelane_protocol_messages_total",
            help: "messages that clients published or received, by `protocol` and `direction` (`in` or `out`); \
             fetched Kafka records are not counted",
            alert_hint: "",
        },
        read: Reader::Integer(messages_by_protocol),
    },
    Family {
        metric: Metric {
            section: Section::Traffic,
            name: "corelane_protocol_bytes_total",
            help: "bytes of the messages and record batches that clients published or received, by `protocol` and \
             `direction`",
            alert_hint: "",
        },
        read: Reader::Integer(bytes_by_protocol),
    },
    Family {
        metric: Metric {
            section: Section::Traffic,
            name: "corelane_protocol_discarded_messages_total",
            help: "records and messages that were discarded, by `protocol` and `reason`; a series starts with its \
             first discard",
            alert_hint: "",
        },
        read: Reader::Integer(discarded_messages_by_protocol),
    },
    Family {
        metric: Metric {
            section: Section::Traffic,
            name: "corelane_discarded_messages_total",
            help: "records and messages that were discarded, by `reason`",
            alert_hint: "grows for a reason that [needs attention](discards.md): run `corelane discards`",
        },
        read: Reader::Integer(by_reason),
    },
    Family {
        metric: Metric {
            section: Section::Traffic,
            name: "corelane_resource_discarded_messages_total",
            help: "records and messages that a `shard` discarded, by `reason` and by `topic`, `group`, `vhost`, \
             `queue` or `exchange`; at most `metrics.lag.series.max` series",
            alert_hint: "",
        },
        read: Reader::Integer(by_resource),
    },
];

fn messages_by_protocol(scrape: &Scrape) -> Series<u64> {
    let mut series = Series::new();
    for protocol in ClientProtocol::ALL {
        series.extend(traffic(scrape, protocol, "in", |it| it.messages_in));
        if protocol.counts_deliveries() {
            series.extend(traffic(scrape, protocol, "out", |it| it.messages_out));
        }
    }
    series
}

fn bytes_by_protocol(scrape: &Scrape) -> Series<u64> {
    let mut series = Series::new();
    for protocol in ClientProtocol::ALL {
        series.extend(traffic(scrape, protocol, "in", |it| it.bytes_in));
        series.extend(traffic(scrape, protocol, "out", |it| it.bytes_out));
    }
    series
}

fn traffic(
    scrape: &Scrape,
    protocol: ClientProtocol,
    direction: &str,
    read: fn(&ProtocolTraffic<u64>) -> u64,
) -> Series<u64> {
    let labels = vec![("protocol", protocol.name().to_owned()), ("direction", direction.to_owned())];
    vec![(labels, sum(scrape, |shard| read(&shard.counters.protocols[protocol as usize])))]
}

fn discarded_messages_by_protocol(scrape: &Scrape) -> Series<u64> {
    let mut series = Series::new();
    for protocol in ClientProtocol::ALL {
        for reason in Reason::ALL {
            let total = sum(scrape, |shard| shard.discards.totals[*reason as usize][protocol as usize]);
            if total > 0 {
                series.push((
                    vec![("protocol", protocol.name().to_owned()), ("reason", reason.name().to_owned())],
                    total,
                ));
            }
        }
    }
    series
}

fn by_reason(scrape: &Scrape) -> Series<u64> {
    let total = |reason: Reason| sum(scrape, |shard| shard.discards.totals[reason as usize].iter().sum());
    Reason::ALL.iter().map(|reason| (vec![("reason", reason.name().to_owned())], total(*reason))).collect()
}

/// Returns separate series for each shard, because a sum would fall when one shard forgets a resource.
fn by_resource(scrape: &Scrape) -> Series<u64> {
    let mut entries = Vec::new();
    for shard in &scrape.shards {
        entries.extend(shard.last.discards.entries.iter().map(|entry| (shard.index, entry)));
    }
    entries.sort_by_key(|(_, entry)| Reverse(entry.rank()));
    entries.truncate(scrape.published.config.operation.lag_series_max as usize);
    let series = entries.into_iter().map(|(shard, entry)| {
        let mut labels = vec![("reason", entry.reason.name().to_owned())];
        labels.extend(entry.resource().labels().map(|(label, value)| (label, escape(value))));
        labels.push(("shard", shard.to_string()));
        (labels, entry.messages)
    });
    series.collect()
}
