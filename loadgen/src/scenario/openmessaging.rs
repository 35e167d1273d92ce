//! Translates a workload file of the `OpenMessaging` Benchmark into the parts `consumers` and `producers`.
//!
//! The benchmark ignores a field that it does not know. Here that is an error, because a misspelled field would
//! silently change the load.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use saphyr_parser::{Event, Parser, ScalarStyle};

use super::{PartSpec, ScenarioParser, ScenarioSpec, Setting};
use crate::client::ClientError;
use crate::distributions::parse_number;
use crate::limits::{RESOURCE_COUNT_MAX, VALUE_BYTES_MAX};
use crate::payload::STAMP_BYTES;
use crate::rate_curve::RATE_MAX;

const FIELDS: [&str; 17] = [
    "name",
    "topics",
    "partitionsPerTopic",
    "keyDistributor",
    "messageSize",
    "payloadFile",
    "useRandomizedPayloads",
    "randomBytesRatio",
    "randomizedPayloadPoolSize",
    "subscriptionsPerTopic",
    "consumerPerSubscription",
    "producersPerTopic",
    "producerRate",
    "consumerBacklogSizeGB",
    "backlogDrainRatio",
    "warmupDurationMinutes",
    "testDurationMinutes",
];

/// The keys of the benchmark's distributors, which draw from 10,000 random ones.
const KEYS: &str = "uniform:10000";

const COUNT_MAX: f64 = RESOURCE_COUNT_MAX as f64;
const MINUTES_MAX: f64 = 1e6;

/// Returns whether `key` is a field of a workload file.
pub(super) fn is_field(key: &str) -> bool {
    FIELDS.contains(&key)
}

/// Reads the workload, with the fields that `--set` overrides, and returns its parts.
pub(super) fn translate(parser: &ScenarioParser<'_>) -> Result<ScenarioSpec, ClientError> {
    let mut workload = Workload { parser, fields: BTreeMap::new() };
    workload.read()?;
    for (key, text) in parser.args.set.iter().filter(|(key, _)| is_field(key)) {
        workload.fields.insert(key.clone(), Field { text: Some(text.clone()), span: None });
    }
    workload.translate()
}

struct Workload<'a> {
    parser: &'a ScenarioParser<'a>,
    fields: BTreeMap<String, Field>,
}

struct Field {
    /// `None` for YAML's null.
    text: Option<String>,
    /// The field's line in the file, or `None` if it came from `--set`.
    span: Option<Range<usize>>,
}

impl Workload<'_> {
    /// Reads the fields of the file, which must be one mapping of scalars.
    fn read(&mut self) -> Result<(), ClientError> {
        let parser = self.parser;
        let text = parser.text.unchecked();
        let span_of = |line: usize| {
            let start = text.split_inclusive('\n').take(line.saturating_sub(1)).map(str::len).sum();
            start..start
        };
        let mut has_mapping = false;
        let mut key: Option<(String, Range<usize>)> = None;
        for event in Parser::new_from_str(text) {
            let (event, position) = event.map_err(|error| {
                let span = span_of(error.marker().line());
                let checked = parser.check_text(&span, text[span.start..].lines().next().unwrap_or_default());
                checked
                    .err()
                    .unwrap_or_else(|| parser.error_at(&span, format!("invalid YAML: {}", error.info())))
            })?;
            let span = span_of(position.start.line());
            if let Event::Scalar(scalar, ..) = &event {
                parser.check_text(&span, scalar)?;
                if key.is_none() && scalar.contains('\u{a0}') {
                    return Err(
                        parser.error_at(&span, "replace the no-break spaces (U+00A0) by ordinary ones")
                    );
                }
            }
            match (event, key.take()) {
                (Event::MappingStart(..), None) if !has_mapping => has_mapping = true,
                (Event::Scalar(name, ..), None) if has_mapping => {
                    self.check_name(&name).map_err(|reason| parser.error_at(&span, reason))?;
                    key = Some((name.into_owned(), span));
                }
                (Event::Scalar(value, style, ..), Some((name, span))) => {
                    let is_null =
                        style == ScalarStyle::Plain && ["", "~", "null", "Null", "NULL"].contains(&&*value);
                    self.fields.insert(
                        name,
                        Field { text: (!is_null).then(|| value.into_owned()), span: Some(span) },
                    );
                }
                (_, Some((name, span))) => {
                    return Err(parser.error_at(&span, format!("{name} must be a single value")));
                }
                (
                    Event::Scalar(..) | Event::MappingStart(..) | Event::SequenceStart(..) | Event::Alias(_),
                    None,
                ) => {
                    return Err(
                        parser.error_at(&span, "expected one workload, with lines such as `topics: 1`")
                    );
                }
                (_, None) => {}
            }
        }
        if has_mapping { Ok(()) } else { Err(parser.error_at(&(0..0), "the file has no fields")) }
    }

    fn check_name(&self, name: &str) -> Result<(), String> {
        Err(match name {
            _ if self.fields.contains_key(name) => format!("{name} appears twice"),
            _ if is_field(name) => return Ok(()),
            "messageSizeDistribution" => {
                format!(
                    "{name} is not supported, because loadgen has no weighted sizes; use messageSize, or a TOML scenario"
                )
            }
            "driverClass" => {
                "this is a driver file; pass a workload file, and the driver's settings with --set".to_owned()
            }
            _ => format!("unknown field {name:?}; a workload has {}", FIELDS.join(", ")),
        })
    }

    fn translate(&self) -> Result<ScenarioSpec, ClientError> {
        let size = self.whole("messageSize", STAMP_BYTES as f64, VALUE_BYTES_MAX as f64)?;
        let groups = self.whole("subscriptionsPerTopic", 0.0, COUNT_MAX)?;
        let rate = self.number("producerRate", Some(0.0), 0.0, RATE_MAX)?;
        let backlog_gib = self.number("consumerBacklogSizeGB", Some(0.0), 0.0, 1e6)?;
        let minutes = self.number("testDurationMinutes", None, 0.0, MINUTES_MAX)?;
        if minutes == 0.0 && backlog_gib == 0.0 {
            return Err(self.error("testDurationMinutes", "must be above 0"));
        }
        if backlog_gib > 0.0 && (rate == 0.0 || groups == 0.0) {
            return Err(self.error("consumerBacklogSizeGB", "needs a producerRate and a subscription"));
        }
        let legal = |letter: char| if letter.is_ascii_alphanumeric() { letter } else { '-' };
        let topic =
            format!("loadgen-{}", self.parser.stem().chars().map(legal).take(200).collect::<String>());
        let common = [
            self.setting("topic", "name", &topic),
            self.count("topics", "topics")?,
            self.count("partitions", "partitionsPerTopic")?,
            self.setting("end_to_end", "name", true),
        ];
        let seconds = self.setting("seconds", "testDurationMinutes", minutes * 60.0);

        let mut producers = self.part("producers", "produce", &common);
        producers.settings.extend([
            self.count("producers", "producersPerTopic")?,
            self.setting("rate", "producerRate", rate),
            self.setting("size", "messageSize", size),
            self.setting("keys", "keyDistributor", self.keys()?),
            // The benchmark's Kafka drivers linger for 1 ms, and the Java client is idempotent by default.
            self.setting("linger_ms", "name", 1),
            self.setting("idempotent", "name", true),
        ]);
        producers.settings.extend(self.payload()?);

        let mut consumers = self.part("consumers", "consume", &common);
        consumers.shielded.push("rate");
        consumers.settings.extend([
            self.setting("group", "name", format!("{topic}-{{run}}")),
            self.setting("groups", "subscriptionsPerTopic", groups),
            self.setting("from", "name", "end"),
            self.setting(
                "drain_ratio",
                "backlogDrainRatio",
                self.number("backlogDrainRatio", Some(1.0), 0.0, 1.0)?,
            ),
            seconds.clone(),
        ]);
        if backlog_gib > 0.0 {
            // The benchmark adds up the backlogs of all subscriptions.
            let records = (backlog_gib * f64::from(1 << 30) / size / groups).ceil();
            consumers.settings.push(self.setting("backlog_records", "consumerBacklogSizeGB", records));
            producers.until = Some((consumers.name.clone(), consumers.span.clone()));
        } else {
            producers.settings.push(seconds);
        }
        let parts = if groups > 0.0 {
            consumers.settings.push(self.count("consumers", "consumerPerSubscription")?);
            vec![consumers, producers]
        } else {
            vec![producers]
        };
        let warmup_s = self.number("warmupDurationMinutes", Some(1.0), 0.0, MINUTES_MAX)? * 60.0;
        Ok(ScenarioSpec { name: self.text("name").map(str::to_owned), warmup_s, parts })
    }

    fn keys(&self) -> Result<&'static str, ClientError> {
        match self.text("keyDistributor") {
            None | Some("NO_KEY") => Ok("none"),
            Some("KEY_ROUND_ROBIN" | "RANDOM_NANO") => Ok(KEYS),
            Some(other) => Err(self
                .error("keyDistributor", format!("{other:?} is not NO_KEY, KEY_ROUND_ROBIN or RANDOM_NANO"))),
        }
    }

    fn payload(&self) -> Result<Vec<Setting>, ClientError> {
        match self.text("useRandomizedPayloads").unwrap_or("false").to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" => {
                let random = self.number("randomBytesRatio", Some(0.0), 0.0, 1.0)?;
                let compressibility = self.setting("compressibility", "randomBytesRatio", 1.0 - random);
                return Ok(vec![compressibility, self.count("payloads", "randomizedPayloadPoolSize")?]);
            }
            "false" | "no" | "off" => {}
            other => {
                return Err(self.error("useRandomizedPayloads", format!("{other:?} is not true or false")));
            }
        }
        let missing = || self.error("payloadFile", "is required unless useRandomizedPayloads is true");
        let file = Path::new(self.text("payloadFile").ok_or_else(missing)?);
        // The benchmark runs in the directory above its workloads, and resolves the path from there.
        let directory = self.parser.path.parent().unwrap_or(Path::new(""));
        let found = [file.to_owned(), directory.join(file), directory.join("..").join(file)]
            .into_iter()
            .find(|path| path.exists());
        let not_found = || {
            let places = "the current directory, the workload's directory or the one above";
            self.error("payloadFile", format!("cannot find {} in {places}", file.display()))
        };
        Ok(vec![self.setting("payload_file", "payloadFile", found.ok_or_else(not_found)?.display())])
    }

    fn part(&self, name: &str, command: &str, settings: &[Setting]) -> PartSpec {
        PartSpec {
            name: name.to_owned(),
            command: command.to_owned(),
            after: None,
            until: None,
            delay: Duration::ZERO,
            count: 1,
            settings: settings.to_vec(),
            shielded: Vec::new(),
            span: self.span("name").unwrap_or_default(),
        }
    }

    /// Returns a setting whose errors are reported at the line of `field`.
    fn setting(&self, key: &str, field: &str, value: impl Display) -> Setting {
        Setting { key: key.to_owned(), values: vec![value.to_string()], span: self.span(field) }
    }

    /// Returns a setting from a required field that counts something.
    fn count(&self, key: &str, field: &str) -> Result<Setting, ClientError> {
        Ok(self.setting(key, field, self.whole(field, 1.0, COUNT_MAX)?))
    }

    fn whole(&self, field: &str, min: f64, max: f64) -> Result<f64, ClientError> {
        let number = self.number(field, None, min, max)?;
        let text = self.text(field).unwrap_or_default();
        if text.contains('.') || number.fract() != 0.0 {
            return Err(self.error(field, format!("{text:?} is not a whole number without separators")));
        }
        Ok(number)
    }

    /// Returns the value of `field`, which is required if it has no default.
    fn number(&self, field: &str, default: Option<f64>, min: f64, max: f64) -> Result<f64, ClientError> {
        match self.text(field) {
            Some(text) => {
                parse_number(&text.replace('_', ""), min, max).map_err(|reason| self.error(field, reason))
            }
            None if self.fields.contains_key(field) => Err(self.error(field, "has no value")),
            None => default.ok_or_else(|| self.error(field, "is required")),
        }
    }

    fn text(&self, field: &str) -> Option<&str> {
        self.fields.get(field)?.text.as_deref()
    }

    fn span(&self, field: &str) -> Option<Range<usize>> {
        self.fields.get(field)?.span.clone()
    }

    fn error(&self, field: &str, reason: impl Display) -> ClientError {
        match self.fields.get(field) {
            Some(Field { span: Some(span), .. }) => self.parser.error_at(span, format!("{field}: {reason}")),
            Some(_) => ClientError::Usage(format!("--set {field}: {reason}")),
            None => ClientError::Usage(format!("{}: {field} {reason}", self.parser.path.display())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Scenario;
    use super::super::tests::{read_file, setting};

    const WORKLOAD: &str = "name: Two topics
topics: 2
partitionsPerTopic: 8
messageSize: 32
payloadFile: 'payload/32.data'
subscriptionsPerTopic: 4
consumerPerSubscription: 3
producersPerTopic: 5
producerRate: 1000
testDurationMinutes: 2 # comment
";

    fn read(text: &str, line: &str) -> Result<Scenario, String> {
        let root = tempfile::tempdir().unwrap();
        for (file, content) in [("workloads/my load.yaml", text), ("payload/32.data", &"x".repeat(32))] {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
        }
        read_file(&root.path().join("workloads/my load.yaml"), line)
    }

    fn settings(scenario: &Scenario, part: usize, keys: &str) -> String {
        keys.split(' ')
            .map(|key| setting(&scenario.parts[part], key).to_string())
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn workload_becomes_consumers_and_producers() {
        let scenario = read(WORKLOAD, "").unwrap();
        assert_eq!((scenario.record.name.as_str(), scenario.record.warmup_s), ("Two topics", 60.0));
        assert_eq!(
            settings(&scenario, 0, "topic topics partitions groups consumers seconds"),
            "loadgen-my-load 2 8 4 3 120"
        );
        assert_eq!(settings(&scenario, 1, "topics producers rate size keys seconds"), "2 5 1000 32 none 120");
    }

    #[test]
    fn set_changes_fields_and_options_but_does_not_throttle_the_consumers() {
        let line = "--set topics=7 --set seconds=3 --warmup 1 --set rate=50 --set acks=1 --set keyDistributor=RANDOM_NANO";
        let scenario = read(WORKLOAD, line).unwrap();
        assert_eq!(settings(&scenario, 0, "topics seconds rate"), "7 3 0");
        assert_eq!(settings(&scenario, 1, "topics seconds rate acks keys"), "7 3 50 1 uniform:10000");
        assert!((scenario.record.warmup_s - 1.0).abs() < 1e-9);
    }

    #[test]
    fn backlog_is_shared_by_the_subscriptions_and_producers_outlast_it() {
        let scenario = read(&format!("{WORKLOAD}consumerBacklogSizeGB: 1"), "--set seconds=3").unwrap();
        assert_eq!(settings(&scenario, 0, "backlog_records seconds"), "8388608 3");
        assert_eq!(
            (settings(&scenario, 1, "seconds").as_str(), &scenario.parts[1].until[..]),
            ("1000000000", &[0][..])
        );
    }

    #[test]
    fn errors_name_the_line_and_the_cause() {
        for (good, bad, reason) in [
            ("topics: 2", "topic: 2", ":2: unknown field \"topic\""),
            ("topics: 2", "topics: [2]", ":2: topics must be a single value"),
            ("topics: 2", "topics: 1.000", ":2: topics: \"1.000\" is not a whole number"),
            ("topics: 2", "topics: 50000", ":2: part \"consumers\": 600000 clients are too many"),
            (": ", ":\u{a0}", ":1: replace the no-break spaces"),
            (WORKLOAD, "# nothing", ":1: the file has no fields"),
            ("topics: 2", "", ".yaml: topics is required"),
            ("topics: 2", "topics: 2\ntopics: 3", ":3: topics appears twice"),
            ("topics: 2", "topics: 2: 3", ":2: invalid YAML"),
            (
                "topics: 2",
                "messageSizeDistribution:\n  0-256: 1",
                ":2: messageSizeDistribution is not supported",
            ),
            ("messageSize: 32", "messageSize: 8", ":4: messageSize: \"8\" is not a number from 16"),
            ("messageSize: 32", "messageSize: 33", ":5: part \"producers\": --payload-file"),
            ("32.data", "none.data", ":5: payloadFile: cannot find payload/none.data"),
            ("Rate: 1000", "Rate:", ":9: producerRate: has no value"),
            (
                "Rate: 1000",
                "Rate: 0\nconsumerBacklogSizeGB: 1",
                ":10: consumerBacklogSizeGB: needs a producerRate",
            ),
            ("# comment", "\n---\ntopics: 1", ":12: expected one workload"),
        ] {
            let error = read(&WORKLOAD.replace(good, bad), "").unwrap_err();
            assert!(error.contains(reason), "{bad}: {error}");
        }
    }
}
