//! Renders the metric declarations in the `OpenMetrics` text format. A metric's type and unit are derived
//! from its name. A test keeps the tables in `docs/reference/metrics.md` in sync with the declarations.

use std::fmt;

use broker_metrics::{CountersSnapshot, HISTOGRAM_BUCKETS, HistogramSnapshot, ShardSnapshot};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeCounterValue, EncodeGaugeValue, MetricEncoder, NoLabelSet, text,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::{Registry, Unit};
use reactor::metrics::{Aggregation, Metric, ShardMetric};
use storage::StoreStats;

use super::amqp_families::AMQP_FAMILIES;
use super::backup_families::BACKUP_FAMILIES;
use super::cluster_families::CLUSTER_FAMILIES;
use super::families::{FAMILIES, Family, Reader, Scrape, Series, by_shard, sum, unlabeled};
use super::mqtt_families::MQTT_FAMILIES;
use super::namespace_families::NAMESPACE_FAMILIES;
use super::queue_families::QUEUE_FAMILIES;
use super::timer_families::TIMER_FAMILIES;

/// One microsecond in seconds.
const MICRO: f64 = 1e-6;

/// Renders a scrape in the `OpenMetrics` text format.
pub(super) fn render(scrape: Scrape) -> Result<String, fmt::Error> {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(scrape));
    let mut out = String::new();
    text::encode(&mut out, &registry)?;
    Ok(out)
}

/// Converts an `OpenMetrics` page to the Prometheus 0.0.4 text format, which has no units or info type and
/// names a family like its samples.
pub(super) fn to_prometheus_text(page: &str) -> String {
    let (mut out, mut help) = (String::with_capacity(page.len()), "");
    for line in page.split_terminator('\n') {
        let directive = |prefix| line.strip_prefix(prefix).and_then(|rest| rest.split_once(' '));
        if let Some((_, text)) = directive("# HELP ") {
            help = text;
        } else if let Some((name, kind)) = directive("# TYPE ") {
            let (suffix, kind) = match kind {
                "counter" => ("_total", kind),
                "info" => ("_info", "gauge"),
                _ => ("", kind),
            };
            out.extend(["# HELP ", name, suffix, " ", help, "\n# TYPE ", name, suffix, " ", kind, "\n"]);
        } else if !line.starts_with('#') {
            out.extend([line, "\n"]);
        }
    }
    out
}

impl Collector for Scrape {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut page = PageEncoder(encoder);
        for Family { metric, read } in families() {
            match read {
                Reader::Integer(read) => page.integers(metric, read(self))?,
                Reader::Float(read) => page.numbers(metric, read(self))?,
                Reader::Histogram(read) => page.histograms(metric, read(self))?,
                Reader::Info(read) => {
                    page.family(metric, MetricType::Info, unlabeled(read()), |encoder, labels| {
                        encoder.encode_info(labels)
                    })?;
                }
            }
        }
        page.shard_metrics(self, CountersSnapshot::METRICS, |shard| &shard.counters)?;
        page.shard_metrics(self, StoreStats::METRICS, |shard| &shard.store)?;
        page.shard_metrics(self, reactor::Stats::METRICS, |shard| &shard.reactor)
    }
}

fn families() -> impl Iterator<Item = &'static Family> {
    [
        FAMILIES,
        CLUSTER_FAMILIES,
        BACKUP_FAMILIES,
        NAMESPACE_FAMILIES,
        QUEUE_FAMILIES,
        AMQP_FAMILIES,
        MQTT_FAMILIES,
        TIMER_FAMILIES,
    ]
    .into_iter()
    .flatten()
}

/// Returns a metric's name without the suffixes that the encoder appends, and its unit.
fn stem(metric: &Metric) -> (&'static str, Option<Unit>) {
    let name = metric.name.trim_end_matches("_total").trim_end_matches("_info");
    let strip_unit = |suffix, unit| name.strip_suffix(suffix).map(|stem| (stem, Some(unit)));
    strip_unit("_bytes", Unit::Bytes).or(strip_unit("_seconds", Unit::Seconds)).unwrap_or((name, None))
}

fn is_time(metric: &Metric) -> bool {
    matches!(stem(metric).1, Some(Unit::Seconds))
}

/// Encodes metric families into a page.
struct PageEncoder<'e>(DescriptorEncoder<'e>);

impl PageEncoder<'_> {
    fn shard_metrics<C>(
        &mut self,
        scrape: &Scrape,
        metrics: &[ShardMetric<C>],
        select: fn(&ShardSnapshot) -> &C,
    ) -> fmt::Result {
        metrics.iter().try_for_each(|ShardMetric { metric, aggregation: shown, read }| {
            let series = match shown {
                Aggregation::ByShard => by_shard(scrape, |shard| read(select(&shard.last))),
                Aggregation::Summed => unlabeled(sum(scrape, |shard| read(select(shard)))),
            };
            self.integers(metric, series)
        })
    }

    fn integers(&mut self, metric: &Metric, series: Series<u64>) -> fmt::Result {
        if !is_time(metric) {
            return self.numbers(metric, series);
        }
        self.numbers(metric, series.into_iter().map(|(labels, us)| (labels, us as f64 / 1e6)).collect())
    }

    fn numbers<V>(&mut self, metric: &Metric, series: Series<V>) -> fmt::Result
    where
        V: EncodeCounterValue + EncodeGaugeValue,
    {
        if metric.name.ends_with("_total") {
            return self.family(metric, MetricType::Counter, series, |encoder, value| {
                encoder.encode_counter::<NoLabelSet, V, u64>(value, None)
            });
        }
        #[allow(clippy::redundant_closure_for_method_calls, reason = "the method fits one lifetime only")]
        self.family(metric, MetricType::Gauge, series, |encoder, value| encoder.encode_gauge(value))
    }

    /// Encodes histograms with power-of-two buckets.
    fn histograms(&mut self, metric: &Metric, series: Series<HistogramSnapshot>) -> fmt::Result {
        let step = if is_time(metric) { MICRO } else { 1.0 };
        self.family(metric, MetricType::Histogram, series, |encoder, value| {
            let bound = |index: usize| {
                if index + 1 == HISTOGRAM_BUCKETS { f64::MAX } else { step * (1_u64 << index) as f64 }
            };
            let buckets: Vec<(f64, u64)> =
                value.buckets.iter().enumerate().map(|(index, count)| (bound(index), *count)).collect();
            let count = value.buckets.iter().sum();
            encoder.encode_histogram::<NoLabelSet>(value.sum as f64 * step, count, &buckets, None)
        })
    }

    fn family<V>(
        &mut self,
        metric: &Metric,
        kind: MetricType,
        series: Series<V>,
        mut write: impl FnMut(&mut MetricEncoder<'_>, &V) -> fmt::Result,
    ) -> fmt::Result {
        let (name, unit) = stem(metric);
        let mut family = self.0.encode_descriptor(name, metric.help, unit.as_ref(), kind)?;
        for (labels, value) in series {
            if labels.is_empty() {
                write(&mut family, &value)?;
            } else {
                write(&mut family.encode_family(&labels)?, &value)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::fmt::Write as _;

    use reactor::metrics::Section;

    use super::*;

    const TABLE_HEAD: &str = "| metric | meaning | when to worry |\n|---|---|---|\n";

    fn all_metrics() -> Vec<Metric> {
        let mut metrics: Vec<Metric> = families().map(|family| family.metric).collect();
        metrics.extend(CountersSnapshot::METRICS.iter().map(|shard_metric| shard_metric.metric));
        metrics.extend(StoreStats::METRICS.iter().map(|shard_metric| shard_metric.metric));
        metrics.extend(reactor::Stats::METRICS.iter().map(|shard_metric| shard_metric.metric));
        metrics
    }

    fn heading(section: Section) -> &'static str {
        match section {
            Section::Cluster => "The cluster",
            Section::Topics => "Topics",
            Section::Queues => "Queues",
            Section::Amqp => "AMQP",
            Section::Mqtt => "MQTT",
            Section::Timers => "Delays, half messages, filters and deduplication",
            Section::Links => "Links",
            Section::Node => "The node",
            Section::Requests => "Requests",
            Section::Connections => "Connections and memory for clients",
            Section::Traffic => "Traffic",
            Section::CommitLog => "Commit log",
            Section::Storage => "Storage",
            Section::Cores => "Cores",
            Section::Process => "The process",
        }
    }

    #[test]
    fn metric_names_are_unique_and_help_needs_no_escaping() {
        let mut stems = BTreeSet::new();
        for metric in all_metrics() {
            assert!(
                stems.insert(metric.name.trim_end_matches("_total")),
                "{} is declared twice",
                metric.name
            );
            assert!(
                !metric.help.is_empty() && !metric.help.contains(['"', '\\', '\n', '[', '|']),
                "{metric:?}"
            );
        }
    }

    #[test]
    fn operations_manual_matches_metric_declarations() {
        let mut tables = BTreeMap::new();
        for Metric { section, name, help: meaning, alert_hint: worry } in all_metrics() {
            let table = tables.entry(section).or_insert_with(|| TABLE_HEAD.to_owned());
            writeln!(table, "| `{name}` | {meaning} | {}|", format!("{worry} ").trim_start()).unwrap();
        }
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/metrics.md");
        let found = std::fs::read_to_string(path).unwrap();
        let mut page = found.clone();
        for (section, table) in tables {
            let heading = format!("\n### {}\n\n", heading(section));
            let begin = page.find(&heading).unwrap() + heading.len();
            let end = begin + page[begin..].find("\n\n").unwrap() + 1;
            assert!(page[begin..].starts_with(TABLE_HEAD), "section {section:?} must start with its table");
            page.replace_range(begin..end, &table);
        }
        if std::env::var_os("UPDATE_DOCS").is_some() {
            return std::fs::write(path, page).unwrap();
        }
        assert!(page == found, "run: UPDATE_DOCS=1 cargo test --workspace --lib open_metrics");
    }
}
