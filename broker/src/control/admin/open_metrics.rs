//! The page of metrics, in the text format of `OpenMetrics`, from their declarations; a test holds the tables of docs/operations.md to
//! the same. Type and unit follow from the name.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeCounterValue, EncodeGaugeValue, MetricEncoder, NoLabelSet, text,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::{Registry, Unit};
use reactor::metrics::{Metric, ShardMetric, Shown};
use storage::StoreStats;

use super::families::{FAMILIES, Family, Read, Scrape, Series, by_shard, one, sum};
use crate::metrics::{CountersSnapshot, HISTOGRAM_BUCKETS, HistogramSnapshot, ShardSnapshot};

/// A microsecond in seconds.
const MICRO: f64 = 1e-6;

/// The page for what was seen.
pub(super) fn page(scrape: Scrape) -> Result<String, fmt::Error> {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(scrape));
    let mut out = String::new();
    text::encode(&mut out, &registry)?;
    Ok(out)
}

/// The same page in the older text format of Prometheus (0.0.4), which knows no units and no info, and names a family as its samples.
pub(super) fn as_plain_text(page: &str) -> String {
    let (mut out, mut help) = (String::with_capacity(page.len()), "");
    for line in page.split_terminator('\n') {
        let of = |word| line.strip_prefix(word).and_then(|rest| rest.split_once(' '));
        if let Some((_, text)) = of("# HELP ") {
            help = text;
        } else if let Some((name, kind)) = of("# TYPE ") {
            let (ending, kind) = match kind {
                "counter" => ("_total", kind),
                "info" => ("_info", "gauge"),
                _ => ("", kind),
            };
            out.extend(["# HELP ", name, ending, " ", help, "\n# TYPE ", name, ending, " ", kind, "\n"]);
        } else if !line.starts_with('#') {
            out.extend([line, "\n"]);
        }
    }
    out
}

impl Collector for Scrape {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut page = Page(encoder);
        for Family { metric, read } in FAMILIES {
            match read {
                Read::Whole(read) => page.whole(metric, read(self))?,
                Read::Real(read) => page.numbers(metric, read(self))?,
                Read::Histogram(read) => page.histograms(metric, read(self))?,
                Read::Info(read) => {
                    page.family(metric, MetricType::Info, one(read()), |encoder, labels| {
                        encoder.encode_info(labels)
                    })?;
                }
            }
        }
        page.of_shards(self, CountersSnapshot::METRICS, |shard| &shard.counters)?;
        page.of_shards(self, StoreStats::METRICS, |shard| &shard.store)?;
        page.of_shards(self, reactor::Stats::METRICS, |shard| &shard.reactor)
    }
}

/// A name without what the encoder puts behind it, and its unit.
fn stem(metric: &Metric) -> (&'static str, Option<Unit>) {
    let name = metric.name.trim_end_matches("_total").trim_end_matches("_info");
    let with = |ending, unit| name.strip_suffix(ending).map(|stem| (stem, Some(unit)));
    with("_bytes", Unit::Bytes).or(with("_seconds", Unit::Seconds)).unwrap_or((name, None))
}

fn is_time(metric: &Metric) -> bool {
    matches!(stem(metric).1, Some(Unit::Seconds))
}

/// A page in the making.
struct Page<'e>(DescriptorEncoder<'e>);

impl Page<'_> {
    fn of_shards<C>(
        &mut self,
        scrape: &Scrape,
        all: &[ShardMetric<C>],
        copy: fn(&ShardSnapshot) -> &C,
    ) -> fmt::Result {
        all.iter().try_for_each(|ShardMetric { metric, shown, read }| {
            let series = match shown {
                Shown::ByShard => by_shard(scrape, |shard| read(copy(&shard.last))),
                Shown::Summed => one(sum(scrape, |shard| read(copy(shard)))),
            };
            self.whole(metric, series)
        })
    }

    fn whole(&mut self, metric: &Metric, series: Series<u64>) -> fmt::Result {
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

    /// Values counted by powers of two.
    fn histograms(&mut self, metric: &Metric, series: Series<HistogramSnapshot>) -> fmt::Result {
        let step = if is_time(metric) { MICRO } else { 1.0 };
        self.family(metric, MetricType::Histogram, series, |encoder, value| {
            let bound = |at: usize| {
                if at + 1 == HISTOGRAM_BUCKETS { f64::MAX } else { step * (1_u64 << at) as f64 }
            };
            let buckets: Vec<(f64, u64)> =
                value.buckets.iter().enumerate().map(|(at, count)| (bound(at), *count)).collect();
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
        let mut family = self.0.encode_descriptor(name, metric.meaning, unit.as_ref(), kind)?;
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

    fn all() -> Vec<Metric> {
        let mut all: Vec<Metric> = FAMILIES.iter().map(|family| family.metric).collect();
        all.extend(CountersSnapshot::METRICS.iter().map(|each| each.metric));
        all.extend(StoreStats::METRICS.iter().map(|each| each.metric));
        all.extend(reactor::Stats::METRICS.iter().map(|each| each.metric));
        all
    }

    fn heading(section: Section) -> &'static str {
        match section {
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
    fn each_name_is_declared_once_with_a_text_that_needs_no_escapes() {
        let mut stems = BTreeSet::new();
        for metric in all() {
            assert!(stems.insert(metric.name.trim_end_matches("_total")), "{} twice", metric.name);
            assert!(
                !metric.meaning.is_empty() && !metric.meaning.contains(['"', '\\', '\n', '[', '|']),
                "{metric:?}"
            );
        }
    }

    #[test]
    fn the_tables_of_the_manual_are_the_declarations() {
        let mut tables = BTreeMap::new();
        for Metric { section, name, meaning, worry } in all() {
            let table = tables.entry(section).or_insert_with(|| TABLE_HEAD.to_owned());
            writeln!(table, "| `{name}` | {meaning} | {}|", format!("{worry} ").trim_start()).unwrap();
        }
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operations.md");
        let found = std::fs::read_to_string(path).unwrap();
        let mut page = found.clone();
        for (section, table) in tables {
            let heading = format!("\n### {}\n\n", heading(section));
            let begin = page.find(&heading).unwrap() + heading.len();
            let end = begin + page[begin..].find("\n\n").unwrap() + 1;
            assert!(page[begin..].starts_with(TABLE_HEAD), "{section:?} begins with its table");
            page.replace_range(begin..end, &table);
        }
        if std::env::var_os("UPDATE_DOCS").is_some() {
            return std::fs::write(path, page).unwrap();
        }
        assert!(page == found, "run: UPDATE_DOCS=1 cargo test -p broker --lib open_metrics");
    }
}
