//! Reads the run file of a trial cluster (`loadgen/RUN_FORMAT.md`) as cases for the model.
//!
//! The time series is cut into *phases*, in each of which the same parts run at the same rates. The settled middle
//! of a phase is one case, so parts in sequence, concurrent parts and steps of a rate all take the same path.

use std::collections::BTreeMap;

use serde_derive::Deserialize;
use serde_json::{Map, Value};

use super::profile::{Case, Profile, Sample};
use super::traffic::{BATCH_HEADER_BYTES, Cluster, RECORD_HEADER_BYTES};
use super::workload::{Client, Load, Protocol, Workload};
use crate::file::FileKind;
use crate::number::compact;

pub(super) const RUN_FILE: FileKind = FileKind { name: "run file or profile", kind: None, format: 1 };

/// The start of a phase that is left out, while clients connect and queues fill.
const SETTLING_S: f64 = 1.9;
/// The shortest time that is measured.
const MEASURED_S_MIN: f64 = 1.9;
/// The longest measured time of a short step, whose start alone can make loadgen call it unsettled.
const STEP_S_MAX: f64 = 8.0;
/// The factor within which two rates or sizes count as the same.
const RATE_TOLERANCE: f64 = 1.2;
/// The unacknowledged bytes that the producers of one thread of loadgen share.
const THREAD_BUFFER_BYTES: f64 = 134_217_728.0;

#[derive(Deserialize)]
pub(super) struct RunFile {
    tool: Tool,
    started_at: String,
    failed: bool,
    #[serde(default)]
    unsettled: Vec<String>,
    host: Host,
    broker: ClusterRecord,
    #[serde(default)]
    brokers: Vec<Broker>,
    parts: Vec<Part>,
    usage: Usages,
}

#[derive(Deserialize)]
struct Tool {
    build: String,
}

#[derive(Deserialize)]
struct Host {
    cpu_model: String,
    cores: f64,
}

#[derive(Deserialize)]
struct ClusterRecord {
    bootstrap: String,
    brokers: usize,
    build: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
struct Broker {
    pid: Option<u32>,
    cores: Option<f64>,
    shards: Option<f64>,
    usage: Option<Usage>,
    metrics: Option<Metrics>,
}

#[derive(Deserialize)]
struct Metrics {
    last: Option<Map<String, Value>>,
}

#[derive(Deserialize)]
struct Usages {
    client: Option<Usage>,
    broker: Option<Usage>,
}

#[derive(Deserialize)]
struct Usage {
    resident_bytes_max: Option<f64>,
    intervals: Vec<Interval>,
}

#[derive(Deserialize)]
struct Part {
    name: String,
    command: String,
    settings: Map<String, Value>,
    results: Map<String, Value>,
    intervals: Vec<Interval>,
}

/// An interval of a part or of a process.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Interval {
    start_s: f64,
    seconds: f64,
    due: f64,
    records: f64,
    cpu_s: Option<f64>,
    written_bytes: Option<f64>,
}

/// A span of the run, from its start to its end.
type Span = std::ops::Range<f64>;

impl RunFile {
    pub(super) fn profile(self) -> Result<Profile, String> {
        let (nodes, measured) =
            (self.broker.brokers, self.brokers.iter().filter_map(|each| each.usage.as_ref()));
        let (Some(usage), true) = (&self.usage.broker, measured.clone().count() == nodes) else {
            return Err(format!(
                "it measured {} of {nodes} brokers; repeat the run with --metrics for each, and keep all running",
                measured.count()
            ));
        };
        if self.failed {
            return Err("the run failed its own checks".to_owned());
        }
        let cluster = self.cluster()?;
        let resident_bytes = measured.filter_map(|usage| usage.resident_bytes_max).fold(0.0, f64::max);
        let mut profile = Profile {
            description: self.describe(&cluster),
            shard_resident_bytes: resident_bytes / cluster.shards,
            ..Profile::default()
        };
        if self.tool.build == "debug" {
            profile.warnings.push("A debug build of loadgen made the run.".to_owned());
        }
        let phases = self.phases(usage);
        for reason in self.unsettled.iter().filter(|reason| !self.is_skipped(reason, &phases)) {
            profile.warnings.push(format!("The run had not settled, so its costs may be wrong ({reason})."));
        }
        for span in &phases {
            match self.case(span, usage, cluster) {
                Ok(case) => profile.add(case),
                Err(reason) => profile.warnings.push(format!("The model leaves out {reason}.")),
            }
        }
        profile.warnings.dedup();
        if profile.cases.is_empty() {
            // If there are phases, the last warning says why one was left out.
            let left_out = profile.warnings.pop().filter(|_| !phases.is_empty());
            return Err(left_out.unwrap_or("No load was steady for five seconds.".to_owned()));
        }
        Ok(profile)
    }

    /// Returns whether a reason in `unsettled` names a short step whose rate was steady while it was measured.
    fn is_skipped(&self, reason: &str, phases: &[Span]) -> bool {
        let part = self.parts.iter().find(|part| reason.starts_with(&format!("{}: ", part.name)));
        part.is_some_and(|part| {
            phases.iter().filter(|span| part.covers(span)).all(|span| {
                let middle = f64::midpoint(span.start, span.end);
                let rate = |half: Span| per_second(&part.intervals, &half, |interval| interval.records);
                span.end - span.start <= STEP_S_MAX
                    && is_similar(rate(span.start..middle), rate(middle..span.end))
            })
        })
    }

    fn cluster(&self) -> Result<Cluster, String> {
        let sizes: Vec<Option<f64>> = self.brokers.iter().map(|broker| broker.shards).collect();
        let Some(Some(shards)) = sizes.first().filter(|first| sizes.iter().all(|size| size == *first)) else {
            return Err(
                "it needs --metrics of Corelane nodes that all have the same number of shards".to_owned()
            );
        };
        let first = &self.brokers[0];
        let samples = first.metrics.iter().flat_map(|metrics| metrics.last.iter().flat_map(Map::keys));
        let disks = samples.filter(|name| name.starts_with("corelane_disk_size_bytes")).count().max(1);
        let is_loopback =
            ["127.", "localhost:", "[::1]"].iter().any(|host| self.broker.bootstrap.starts_with(host));
        let is_local = self.brokers.iter().all(|broker| broker.pid.is_some()) || is_loopback;
        Ok(Cluster {
            disks: disks as f64,
            shared_cores: is_local.then(|| self.host.cores.max(first.cores.unwrap_or(0.0))),
            ..Cluster::new(sizes.len() as f64, *shards)
        })
    }

    fn describe(&self, cluster: &Cluster) -> String {
        let version = self.broker.build.as_ref().and_then(|labels| labels.get("version"));
        let host = cluster.shared_cores.map_or(String::new(), |cores| {
            format!(", which shared {cores} cores of {} with loadgen", self.host.cpu_model)
        });
        format!(
            "Corelane {} on {} × {} shards{host}, recorded {}",
            version.map_or("of an unknown version", String::as_str),
            cluster.nodes,
            cluster.shards,
            self.started_at
        )
    }

    /// Returns the settled middle of each phase in which records are produced.
    fn phases(&self, usage: &Usage) -> Vec<Span> {
        // The scheduled rate of each part during an interval, or `None` if the part does not run throughout.
        let rates = |interval: &Interval| -> Vec<Option<f64>> {
            let span = interval.span();
            let rate = |part: &Part| per_second(&part.intervals, &span, |interval| interval.due);
            self.parts.iter().map(|part| part.covers(&span).then(|| rate(part))).collect()
        };
        let mut phases: Vec<(Span, Vec<Option<f64>>)> = Vec::new();
        for interval in &usage.intervals {
            let rates = rates(interval);
            let is_same = |pair: (&Option<f64>, &Option<f64>)| match pair {
                // Random arrivals vary by the square root of their count.
                (Some(first), Some(now)) => {
                    is_similar(*first, *now) || (first - now).abs() < 5.0 * (first / interval.seconds).sqrt()
                }
                (first, now) => first.is_none() && now.is_none(),
            };
            match phases.last_mut() {
                Some((span, first)) if first.iter().zip(&rates).all(is_same) => {
                    span.end = interval.span().end;
                }
                _ => phases.push((interval.span(), rates)),
            }
        }
        let is_produced = |span: &Span| self.parts.iter().any(|part| part.is_producer() && part.covers(span));
        let settled = phases.into_iter().filter_map(|(span, _)| {
            let first =
                usage.intervals.iter().find(|interval| interval.start_s >= span.start + SETTLING_S)?;
            Some(first.start_s..span.end)
        });
        settled.filter(|span| span.end - span.start >= MEASURED_S_MIN && is_produced(span)).collect()
    }

    /// Returns the case of a phase, or else what the model cannot describe.
    fn case(&self, span: &Span, usage: &Usage, cluster: Cluster) -> Result<Case, String> {
        let parts: Vec<&Part> = self.parts.iter().filter(|part| part.covers(span)).collect();
        let (producers, readers): (Vec<&Part>, Vec<&Part>) =
            parts.iter().partition(|part| part.is_producer());
        let mut mix = producers.iter().map(|part| part.load(span)).collect::<Result<Vec<Load>, String>>()?;
        let is_saturated = producers.iter().any(|part| part.is_closed_loop());
        if is_saturated && producers.len() > 1 {
            return Err(format!(
                "\"{}\", because several producing parts ran beside a closed loop",
                parts[0].name
            ));
        }
        for reader in readers {
            let consumed = per_second(&reader.intervals, span, |interval| interval.records);
            let topic = reader.results.get("topic");
            let index = producers.iter().position(|part| part.results.get("topic") == topic);
            let (Some(index), "consume") = (index, reader.command.as_str()) else {
                return Err(format!("\"{}\", which does not consume what is being produced", reader.name));
            };
            let (Load { workload, records_per_s }, groups) = (&mut mix[index], reader.count("groups"));
            // Consumers compete with saturating producers, and can fall somewhat behind.
            let expected = *records_per_s * groups;
            if !(is_similar(consumed, expected)
                || is_saturated && is_similar(consumed * RATE_TOLERANCE, expected))
            {
                return Err(format!("\"{}\", which did not read at the end of its topic", reader.name));
            }
            workload.fan_out += groups;
            workload.consumers = (reader.count("consumers") / groups / workload.topics).max(1.0);
        }
        let records_per_s: f64 = mix.iter().map(|load| load.records_per_s).sum();
        for load in &mut mix {
            load.records_per_s /= records_per_s;
        }
        let cores =
            |usage: &Usage| per_second(&usage.intervals, span, |interval| interval.cpu_s.unwrap_or(f64::NAN));
        let (cpu_cores, client_cores) = (cores(usage), self.usage.client.as_ref().map_or(0.0, cores));
        if (cpu_cores + client_cores).is_nan() {
            return Err(format!("\"{}\", during which the CPU time is unknown", producers[0].name));
        }
        let written =
            per_second(&usage.intervals, span, |interval| interval.written_bytes.unwrap_or(f64::NAN));
        let threads: f64 = parts.iter().map(|part| part.count("threads")).sum();
        Ok(Case {
            name: producers.iter().map(|part| part.name.as_str()).collect::<Vec<_>>().join(" + "),
            mix,
            is_saturated,
            is_held_out: false,
            cluster: Cluster { client_cores: cluster.shared_cores.unwrap_or(threads), ..cluster },
            samples: vec![Sample {
                records_per_s,
                cpu_cores,
                client_cores,
                // At saturation, an unknown share of the batches may have bypassed the commit log.
                disk_bytes_per_s: (!is_saturated && written.is_finite()).then_some(written),
            }],
        })
    }
}

impl Part {
    fn is_producer(&self) -> bool {
        ["produce", "latency", "queue"].contains(&self.command.as_str())
    }

    fn is_closed_loop(&self) -> bool {
        self.intervals.iter().all(|interval| interval.due == 0.0)
    }

    /// Returns whether the part runs throughout `span`. It starts with its first records, and a producer ends when
    /// its `seconds` have passed, after which it only drains its buffer.
    fn covers(&self, span: &Span) -> bool {
        let first = self.intervals.iter().find(|interval| interval.records > 0.0);
        let Some((first, last)) = first.zip(self.intervals.last()) else { return false };
        let seconds = number(&self.settings, "seconds").filter(|_| self.is_producer());
        let end = last.span().end.min(first.start_s + seconds.unwrap_or(f64::INFINITY));
        // The samples of the brokers are taken a little after the intervals of the parts end.
        let slack = (span.end - span.start).min(1.0) / 4.0;
        first.start_s <= span.start + slack && span.end - slack <= end
    }

    /// Returns a result that counts clients or topics, which is 1 unless the part reports it.
    fn count(&self, name: &str) -> f64 {
        number(&self.results, name).unwrap_or(1.0).max(1.0)
    }

    /// Returns the load of a producing part during `span`, or else why the model cannot describe it.
    fn load(&self, span: &Span) -> Result<Load, String> {
        let refuse = |reason: &str| Err(format!("\"{}\", {reason}", self.name));
        let records_per_s = per_second(&self.intervals, span, |interval| interval.records);
        let due = per_second(&self.intervals, span, |interval| interval.due);
        let setting = |name| number(&self.settings, name).unwrap_or(0.0);
        if self.results.contains_key("transactions")
            || self.settings.get("acks").is_some_and(|acks| acks == 0)
        {
            return refuse("which uses transactions or --acks 0");
        } else if self.is_closed_loop() && self.command != "produce" {
            return refuse("which has no --rate");
        } else if records_per_s == 0.0 || records_per_s * RATE_TOLERANCE < due {
            return refuse(&format!(
                "which completed {} of {} records/s",
                compact(records_per_s.round()),
                compact(due.round())
            ));
        }
        // The stored size includes keys and headers, and is after compression.
        let stored_bytes = self.count("batch_bytes") - self.count("batches") * BATCH_HEADER_BYTES;
        let record_bytes = (stored_bytes / self.count("records") - RECORD_HEADER_BYTES).max(1.0);
        let (topics, is_queue) = (self.count("topics"), self.command == "queue");
        let workload = Workload {
            protocol: Protocol::Kafka,
            client: Client::Loadgen,
            topics,
            record_bytes,
            producers: (self.count("producers") / topics).max(1.0),
            in_flight: setting("in_flight"),
            batch_bytes: setting("batch_bytes"),
            linger_ms: setting("linger_ms"),
            buffer_bytes: (THREAD_BUFFER_BYTES * self.count("threads") / self.count("producers"))
                .min(Workload::default().buffer_bytes),
            // Without `--producers`, loadgen spreads records over all partitions even if they have no keys.
            keyed: self.settings.get("keys").is_some_and(|keys| keys != "none")
                || number(&self.settings, "producers").is_none(),
            partitions: self.count("partitions"),
            fan_out: f64::from(self.command == "latency"),
            queue_groups: f64::from(is_queue),
            consumers: if is_queue { self.count("consumers") } else { 1.0 },
            replicas: self.count("replicas"),
            tls: self.settings.get("tls") == Some(&Value::Bool(true))
                || self.settings.get("tls_ca").is_some_and(Value::is_string),
            has_lagging_readers: false,
        };
        Ok(Load { workload, records_per_s })
    }
}

impl Interval {
    fn span(&self) -> Span {
        self.start_s..self.start_s + self.seconds
    }
}

pub(super) fn is_similar(first: f64, second: f64) -> bool {
    first.max(second) <= first.min(second) * RATE_TOLERANCE
}

/// Returns the rate of a counter during `span`. An interval counts by the part of it that lies within.
fn per_second(intervals: &[Interval], span: &Span, counter: impl Fn(&Interval) -> f64) -> f64 {
    let first = intervals.partition_point(|interval| interval.span().end <= span.start);
    let within = intervals[first..].iter().take_while(|interval| interval.start_s < span.end);
    let shares = within.filter(|interval| interval.seconds > 0.0).map(|interval| {
        let overlap_s = interval.span().end.min(span.end) - interval.start_s.max(span.start);
        counter(interval) * overlap_s / interval.seconds
    });
    shares.sum::<f64>() / (span.end - span.start)
}

fn number(fields: &Map<String, Value>, name: &str) -> Option<f64> {
    fields.get(name)?.as_f64()
}
