//! Renders the metric declarations in the `OpenMetrics` text format. A metric's type and unit are derived
//! from its name.

use std::fmt;

use broker_metrics::{CountersSnapshot, HISTOGRAM_BUCKETS, HistogramSnapshot, Sample, ShardSnapshot};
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
use super::client_families::CLIENT_FAMILIES;
use super::cluster_families::CLUSTER_FAMILIES;
use super::families::{FAMILIES, Family, Reader, Scrape, Series, by_shard, sum, unlabeled};
use super::move_families::MOVE_FAMILIES;
use super::namespace_families::NAMESPACE_FAMILIES;
use super::queue_families::QUEUE_FAMILIES;
use super::timer_families::TIMER_FAMILIES;
use super::traffic_families::TRAFFIC_FAMILIES;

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
        page.feature_metrics(self)?;
        page.shard_metrics(self, CountersSnapshot::METRICS, |shard| &shard.counters)?;
        page.shard_metrics(self, StoreStats::METRICS, |shard| &shard.store)?;
        page.shard_metrics(self, reactor::Stats::METRICS, |shard| &shard.reactor)
    }
}

/// Returns the declarations of all metrics except those in [`ShardSnapshot::features`].
pub fn core_metrics() -> Vec<Metric> {
    let mut metrics: Vec<Metric> = families().map(|family| family.metric).collect();
    metrics.extend(CountersSnapshot::METRICS.iter().map(|shard_metric| shard_metric.metric));
    metrics.extend(StoreStats::METRICS.iter().map(|shard_metric| shard_metric.metric));
    metrics.extend(reactor::Stats::METRICS.iter().map(|shard_metric| shard_metric.metric));
    metrics
}

fn aggregate(scrape: &Scrape, aggregation: Aggregation, read: &dyn Fn(&ShardSnapshot) -> u64) -> Series<u64> {
    match aggregation {
        Aggregation::ByShard => by_shard(scrape, |shard| read(&shard.last)),
        Aggregation::Summed => unlabeled(sum(scrape, read)),
    }
}

fn families() -> impl Iterator<Item = &'static Family> {
    [
        FAMILIES,
        CLUSTER_FAMILIES,
        BACKUP_FAMILIES,
        MOVE_FAMILIES,
        NAMESPACE_FAMILIES,
        QUEUE_FAMILIES,
        AMQP_FAMILIES,
        TIMER_FAMILIES,
        TRAFFIC_FAMILIES,
        CLIENT_FAMILIES,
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
        metrics.iter().try_for_each(|ShardMetric { metric, aggregation, read }| {
            self.integers(metric, aggregate(scrape, *aggregation, &|shard| read(select(shard))))
        })
    }

    fn feature_metrics(&mut self, scrape: &Scrape) -> fmt::Result {
        let declared =
            scrape.shards.iter().map(|shard| &shard.last.features).find(|samples| !samples.is_empty());
        for (index, Sample { metric, aggregation, .. }) in declared.into_iter().flatten().enumerate() {
            let read = |shard: &ShardSnapshot| shard.features.get(index).map_or(0, |sample| sample.value);
            self.integers(metric, aggregate(scrape, *aggregation, &read))?;
        }
        Ok(())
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
