//! The charts of `render` and `compare`.

use std::collections::BTreeMap;

use super::requested_rate;
use crate::chart::{BarChart, LineChart, Scale, Series, downsample};
use crate::document::{Block, Chart, Table};
use crate::metrics;
use crate::number::{median, significant};
use crate::run::{Latency, Part, Run};

/// The percentiles listed in the table below a percentile chart.
const SPECTRUM: [f64; 6] = [50.0, 90.0, 99.0, 99.9, 99.99, 100.0];

/// Runs that a chart draws as one line or bar; at least one.
pub(crate) struct Side<'a> {
    pub(crate) name: String,
    pub(crate) runs: Vec<&'a Run>,
}

impl<'a> Side<'a> {
    /// Returns the run with the median p99.
    fn typical_run(&self) -> &'a Run {
        let mut runs = self.runs.clone();
        runs.sort_by(|one, other| {
            one.main_p99_ms().unwrap_or(0.0).total_cmp(&other.main_p99_ms().unwrap_or(0.0))
        });
        runs[runs.len() / 2]
    }
}

/// Charts latency against throughput for `curves`, and everything else for `sides`.
pub(crate) fn charts(curves: &[Side<'_>], sides: &[Side<'_>], target_ms: Option<f64>) -> Vec<Block> {
    let mut names: Vec<&str> = Vec::new();
    let parts = curves.iter().chain(sides).flat_map(|side| &side.runs).flat_map(|run| &run.parts);
    for name in parts.flat_map(|part| &part.latencies).map(Latency::canonical_name) {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    let mut blocks: Vec<Block> =
        names.iter().filter_map(|name| throughput(name, curves, target_ms)).collect();
    for name in names {
        let parts = labeled_parts(name, sides);
        blocks.extend(spectrum(name, &parts, target_ms));
        blocks.extend(over_time(name, &parts, target_ms));
        blocks.extend(by_pair(name, sides));
    }
    blocks.extend(bars(
        sides,
        metrics::CPU,
        "Broker CPU per GB",
        "CPU s/GB",
        "User and system CPU seconds of all broker threads per GB (10⁹ bytes) produced, or consumed \
         if the run only reads; lower is better.",
    ));
    blocks.extend(bars(
        sides,
        metrics::WRITTEN,
        "Written to disk per GB",
        "GB/GB",
        "Bytes that the broker wrote to disk per byte produced, or consumed if the run only reads.",
    ));
    blocks.extend(bars(
        sides,
        metrics::READ,
        "Read from disk per GB",
        "GB/GB",
        "Bytes that the broker read from disk per byte produced, or consumed if the run only reads.",
    ));
    blocks.extend(memory(sides));
    blocks
}

/// Returns the parts that have the latency `name`, with their series labels.
fn labeled_parts<'a>(name: &str, sides: &[Side<'a>]) -> Vec<(String, &'a Part)> {
    let mut labeled_parts = Vec::new();
    for side in sides {
        let parts: Vec<&Part> =
            side.typical_run().parts.iter().filter(|part| part.latency(name).is_some()).collect();
        for part in &parts {
            let label =
                if parts.len() == 1 { side.name.clone() } else { format!("{} {}", side.name, part.name) };
            labeled_parts.push((label, *part));
        }
    }
    labeled_parts
}

fn lines(chart: LineChart, table: Option<Table>) -> Option<Block> {
    (!chart.is_empty()).then_some(Block::Figure(Box::new(Chart::Lines(chart)), table))
}

fn spectrum(name: &str, labeled_parts: &[(String, &Part)], target_ms: Option<f64>) -> Option<Block> {
    let found: Vec<(&str, &Latency)> = labeled_parts
        .iter()
        .filter_map(|(label, part)| Some((label.as_str(), part.latency(name)?)))
        .collect();
    let series: Vec<Series> = found
        .iter()
        .map(|(label, latency)| Series {
            name: (*label).to_owned(),
            points: latency.spectrum.iter().filter_map(|(percent, ms)| Some((*percent, (*ms)?))).collect(),
        })
        .collect();
    let mut spans: Vec<String> =
        found.iter().map(|(_, latency)| format!("from {} to {}", latency.from, latency.to)).collect();
    spans.dedup();
    let mut table =
        Table::new(std::iter::once("percentile, ms").chain(found.iter().map(|(label, _)| *label)));
    for percent in SPECTRUM {
        let head = if percent < 100.0 { format!("{percent}") } else { "max".to_owned() };
        let cells = found.iter().map(|(_, latency)| latency.at(percent).map_or(String::new(), significant));
        table.row(std::iter::once(head).chain(cells));
    }
    let chart = LineChart::new(
        format!("Percentiles of {} latency", display_name(name)),
        format!("Latency at each percentile, measured {}; lower is better.", spans.join(" or ")),
        ("percentile", Scale::Nines),
        ("ms", Scale::Log),
        series,
    );
    lines(chart.with_target(target_ms), Some(table))
}

/// Charts latency over time: the median, p99 and maximum for a single run, or the p99 of each of several
/// runs.
fn over_time(name: &str, labeled_parts: &[(String, &Part)], target_ms: Option<f64>) -> Option<Block> {
    let points = |part: &Part, percentile: &str| {
        let samples = part.intervals.iter().filter_map(|interval| {
            let latency = interval.latencies.get(&part.latency(name)?.name)?;
            let ms = (*latency.get(percentile)?)?;
            Some((interval.start_s, ms))
        });
        downsample(samples.collect())
    };
    let series: Vec<Series> = match labeled_parts {
        [(_, part)] => [("median", "p50_ms"), ("99th percentile", "p99_ms"), ("maximum", "max_ms")]
            .into_iter()
            .map(|(label, percentile)| Series { name: label.to_owned(), points: points(part, percentile) })
            .collect(),
        _ => labeled_parts
            .iter()
            .map(|(label, part)| Series { name: label.clone(), points: points(part, "p99_ms") })
            .filter(|line| !line.points.is_empty())
            .collect(),
    };
    let prefix = if labeled_parts.len() == 1 { "" } else { "99th percentile of " };
    let chart = LineChart::new(
        format!("{} latency over time", capitalize(&format!("{prefix}{}", display_name(name)))),
        "Each point is one interval of the run. Long runs are downsampled, keeping the worst value.",
        ("seconds from the start", Scale::Linear),
        ("ms", Scale::Log),
        series,
    );
    lines(chart.with_target(target_ms), None)
}

/// Charts the p99 of each run of a comparison, which shows drift and outliers.
fn by_pair(name: &str, sides: &[Side<'_>]) -> Option<Block> {
    let line = |side: &Side<'_>| {
        let p99s =
            side.runs.iter().zip(1..).filter_map(|(run, pair)| Some((f64::from(pair), run.p99_ms(name)?)));
        Series { name: side.name.clone(), points: p99s.collect() }
    };
    let chart = LineChart::new(
        format!("99th percentile of {} latency in each pair", display_name(name)),
        "Each point is one run. A line that keeps falling shows a broker that is warming up.",
        ("pair", Scale::Linear),
        ("ms", Scale::Log),
        sides.iter().filter(|side| side.runs.len() > 1).map(line).collect(),
    );
    lines(chart, None)
}

/// Charts latency against throughput. The runs of a side that differ only in their load form one series.
fn throughput(name: &str, sides: &[Side<'_>], target_ms: Option<f64>) -> Option<Block> {
    let mut table = Table::new(["run", "MB/s", "p99 ms"]);
    let mut series = Vec::new();
    for side in sides {
        let mut curves: BTreeMap<_, Vec<&Run>> = BTreeMap::new();
        for run in &side.runs {
            curves.entry(run.curve()).or_default().push(run);
        }
        curves.retain(|_, runs| {
            runs.iter().any(|run| run.limit.is_some() || run.workload() != runs[0].workload())
        });
        let has_several_curves = curves.len() > 1;
        for (workload, mut runs) in curves {
            runs.sort_by_key(|run| requested_rate(run));
            let mut points = Vec::new();
            for run in runs {
                let Some((rate, p99)) = run.payload_mb_per_s().zip(run.p99_ms(name)) else { continue };
                table.row([run.label.clone(), significant(rate), significant(p99)]);
                points.push((rate, p99));
            }
            let name = if has_several_curves {
                format!("{} {}", side.name, workload.describe())
            } else {
                side.name.clone()
            };
            series.push(Series { name, points });
        }
    }
    let chart = LineChart::new(
        format!("Load and {} latency", display_name(name)),
        "p99 latency at the achieved throughput. Each point is a run, and each line is a broker and \
         workload. Lower and further right is better.",
        ("MB/s", Scale::Linear),
        ("p99, ms", Scale::Log),
        series,
    );
    lines(chart.with_target(target_ms), Some(table))
}

fn bars(sides: &[Side<'_>], metric: &str, title: &str, unit: &str, description: &str) -> Option<Block> {
    let bar = |side: &Side<'_>| {
        let values = side.runs.iter().filter_map(|run| metrics::find(&metrics::extract(run), metric));
        Some((side.name.clone(), median(&values.collect::<Vec<_>>())?))
    };
    let values: Vec<(String, f64)> = sides.iter().filter_map(bar).collect();
    let mut table = Table::new(["run", unit]);
    for (label, value) in &values {
        table.row([label.clone(), significant(*value)]);
    }
    let (title, description, unit) = (title.to_owned(), description.to_owned(), unit.to_owned());
    // Scale disk charts to at least 1, so that disk bytes are seen relative to the payload.
    let end_min = if metric == metrics::CPU { 0.0 } else { 1.0 };
    let chart = BarChart { title, description, unit, end_min, values };
    (!chart.is_empty()).then_some(Block::Figure(Box::new(Chart::Bars(chart)), Some(table)))
}

fn memory(sides: &[Side<'_>]) -> Option<Block> {
    let mut table = Table::new(["run", "peak MB"]);
    let mut series = Vec::new();
    for side in sides {
        let Some(usage) = &side.typical_run().usage.broker else { continue };
        let points = usage
            .intervals
            .iter()
            .filter_map(|interval| Some((interval.start_s, interval.resident_bytes? / 1e6)))
            .collect();
        series.push(Series { name: side.name.clone(), points: downsample(points) });
        if let Some(peak) = usage.resident_bytes_max {
            table.row([side.name.clone(), significant(peak / 1e6)]);
        }
    }
    let chart = LineChart::new(
        "Broker memory",
        "Resident memory during the run, excluding the page cache.",
        ("seconds from the start", Scale::Linear),
        ("MB", Scale::Linear),
        series,
    );
    lines(chart, Some(table))
}

/// Converts a latency name for use in a sentence.
pub(super) fn display_name(name: &str) -> String {
    name.replace('_', " ")
}

fn capitalize(text: &str) -> String {
    let mut characters = text.chars();
    characters.next().map_or(String::new(), |first| first.to_uppercase().chain(characters).collect())
}
