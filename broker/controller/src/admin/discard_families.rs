//! The metrics of discarded messages.

use std::cmp::Reverse;

use broker_metrics::discards::Reason;
use reactor::metrics::{Metric, Section};

use super::families::{Family, Reader, Scrape, Series, escape, sum};

pub(super) const DISCARD_FAMILIES: &[Family] = &[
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

fn by_reason(scrape: &Scrape) -> Series<u64> {
    let total = |reason: Reason| sum(scrape, |shard| shard.discards.totals[reason as usize]);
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
