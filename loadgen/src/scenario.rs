//! Parses scenario files. A scenario is a list of parts, each a command with options, that run concurrently
//! or in sequence.
//!
//! A part's keys are the command-line options with `-` replaced by `_`, and the same parser handles both. A
//! file can therefore express exactly what the command line can, and unknown keys are rejected. A YAML file is
//! a workload of the [`openmessaging`] benchmark, which is translated into such parts.

mod openmessaging;
mod scaling;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use toml::Spanned;
use toml::de::{DeTable, DeValue};
use wire_text::Text;

use crate::args::{Invocation, ScenarioArgs, commands_and_options};
use crate::client::ClientError;
use crate::distributions::parse_number;
use crate::limits::{FILE_BYTES_MAX, PARTS_MAX};
use crate::part::Part;
use crate::report::Value;
use crate::run_file::ScenarioRecord;

/// Keys that configure the part itself rather than its command.
const PART_KEYS: [&str; 6] = ["name", "command", "after", "until", "delay_s", "count"];

/// The `seconds` of a part that runs `until` another one ends.
const UNLIMITED_SECONDS: &str = "1000000000";

/// A parsed scenario.
#[derive(Debug)]
pub(crate) struct Scenario {
    pub(crate) parts: Vec<Part>,
    pub(crate) record: ScenarioRecord,
}

/// One option of a part. `span` is its location in the file, or `None` if it came from the command line.
#[derive(Clone, Debug)]
struct Setting {
    key: String,
    values: Vec<String>,
    span: Option<Range<usize>>,
}

/// A part as written in the file, before `count` is expanded and overrides are applied.
struct PartSpec {
    name: String,
    command: String,
    after: Option<(String, Range<usize>)>,
    until: Option<(String, Range<usize>)>,
    delay: Duration,
    count: usize,
    settings: Vec<Setting>,
    /// Keys that `--set` changes only if it names this part.
    shielded: Vec<&'static str>,
    span: Range<usize>,
}

/// The content of a file of either format.
struct ScenarioSpec {
    name: Option<String>,
    warmup_s: f64,
    parts: Vec<PartSpec>,
}

impl Scenario {
    /// Reads the scenario file and applies the defaults and overrides from the command line, whose
    /// `--warmup` is `warmup_s`.
    pub(crate) fn read(args: &ScenarioArgs, warmup_s: Option<f64>) -> Result<Self, ClientError> {
        let text = Text::read(&args.file, FILE_BYTES_MAX)
            .map_err(|reason| ClientError::Usage(format!("cannot read {}: {reason}", args.file.display())))?;
        let extension = args.file.extension().unwrap_or_default().to_ascii_lowercase();
        let is_workload = extension == "yaml" || extension == "yml";
        let overrides =
            args.set.iter().filter(|(key, _)| !(is_workload && openmessaging::is_field(key))).collect();
        let parser = ScenarioParser {
            path: &args.file,
            text: &text,
            args,
            overrides,
            commands: commands_and_options(),
            run: format!("{:x}", reactor::wall_clock_ms()),
        };
        let mut spec = if is_workload { openmessaging::translate(&parser)? } else { parser.parse()? };
        spec.parts.iter_mut().for_each(|part| parser.complete(part));
        parser.check_overrides(&spec.parts)?;
        let record = ScenarioRecord {
            name: spec.name.unwrap_or_else(|| parser.stem()),
            file: args.file.display().to_string(),
            text: text.unchecked().to_owned(),
            warmup_s: warmup_s.unwrap_or(spec.warmup_s),
        };
        Ok(Self { parts: parser.expand_parts(&spec.parts, record.warmup_s)?, record })
    }
}

struct ScenarioParser<'a> {
    path: &'a Path,
    text: &'a Text<'a>,
    args: &'a ScenarioArgs,
    /// The values of `--set` that are meant for the parts.
    overrides: Vec<&'a (String, String)>,
    /// Each command's options, as the option name and whether it takes a value.
    commands: Vec<(String, Vec<(String, bool)>)>,
    /// The ID that replaces `{run}` in a group name.
    run: String,
}

impl ScenarioParser<'_> {
    fn stem(&self) -> String {
        self.path.file_stem().unwrap_or_default().to_string_lossy().into_owned()
    }

    fn parse(&self) -> Result<ScenarioSpec, ClientError> {
        let table = match DeTable::parse(self.text.unchecked()) {
            Ok(table) => table.into_inner(),
            Err(error) => {
                let span = error.span().unwrap_or_default();
                let line = self.line_of(&span);
                self.check_text(&span, self.text.unchecked().lines().nth(line - 1).unwrap_or_default())?;
                return Err(self.error_at(&span, error.message()));
            }
        };
        self.check_table(&table)?;
        let (mut name, mut defaults, mut parts) = (None, Vec::new(), None);
        let mut warmup_s = 0.0;
        for (key, value) in &table {
            match (key.get_ref().as_ref(), value.get_ref()) {
                ("name", DeValue::String(text)) => name = Some(text.to_string()),
                ("description", DeValue::String(_)) => {}
                ("warmup_s", number) => {
                    warmup_s = parse_number(&scalar(number).unwrap_or_default(), 0.0, 1e6)
                        .map_err(|reason| self.error_at(&value.span(), format!("warmup_s: {reason}")))?;
                }
                ("defaults", DeValue::Table(table)) => defaults = self.settings(table, &[])?,
                ("part", DeValue::Array(array)) => parts = Some(array),
                (known @ ("name" | "description"), _) => {
                    return Err(self.error_at(&value.span(), format!("{known} must be a string")));
                }
                ("defaults", _) => return Err(self.error_at(&value.span(), "expected a [defaults] table")),
                ("part", _) => return Err(self.error_at(&value.span(), "expected a [[part]] table")),
                (unknown, _) => {
                    let known = "expected name, description, warmup_s, [defaults] or [[part]]";
                    return Err(self.error_at(&key.span(), format!("unknown key {unknown:?}: {known}")));
                }
            }
        }
        self.check_defaults(&defaults)?;
        let mut specs = Vec::new();
        for part in parts.into_iter().flatten() {
            let DeValue::Table(table) = part.get_ref() else {
                return Err(self.error_at(&part.span(), "expected a [[part]] table"));
            };
            specs.push(self.parse_part(table, part.span(), &defaults)?);
        }
        Ok(ScenarioSpec { name, warmup_s, parts: specs })
    }

    fn parse_part(
        &self,
        table: &DeTable<'_>,
        span: Range<usize>,
        defaults: &[Setting],
    ) -> Result<PartSpec, ClientError> {
        let text = |key: &str| {
            let Some((_, value)) = table.iter().find(|(known, _)| known.get_ref() == key) else {
                return Ok(None);
            };
            match value.get_ref() {
                DeValue::String(text) => Ok(Some((text.to_string(), value.span()))),
                _ => Err(self.error_at(&value.span(), format!("{key} must be a string"))),
            }
        };
        let (command, command_span) =
            text("command")?.ok_or_else(|| self.error_at(&span, "this part has no command"))?;
        let options = self.options(&command).ok_or_else(|| {
            let known: Vec<&str> = self.part_commands().collect();
            self.error_at(
                &command_span,
                format!("unknown command {command:?}; expected one of {}", known.join(", ")),
            )
        })?;
        let name = text("name")?.map_or_else(|| command.clone(), |(name, _)| name);
        let numeric = |key: &str, min: f64, max: f64, default: f64| {
            let Some((_, value)) = table.iter().find(|(known, _)| known.get_ref() == key) else {
                return Ok(default);
            };
            let invalid = |reason| self.error_at(&value.span(), format!("{key}: {reason}"));
            let text = scalar(value.get_ref()).ok_or_else(|| invalid("expected a number".to_owned()))?;
            parse_number(&text, min, max).map_err(invalid)
        };
        let delay = Duration::from_secs_f64(numeric("delay_s", 0.0, 1e6, 0.0)?);
        let count = numeric("count", 1.0, PARTS_MAX as f64, 1.0)? as usize;
        let mut settings = self.settings(table, &PART_KEYS)?;
        for setting in &settings {
            if !options.iter().any(|(known, _)| is_key_of(&setting.key, known)) {
                let known: Vec<String> = options.iter().map(|(known, _)| known.replace('-', "_")).collect();
                let message = format!(
                    "unknown key {:?} in part {name:?}; {command} accepts {}",
                    setting.key,
                    known.join(", ")
                );
                return Err(self.error_at(&setting.span.clone().unwrap_or_default(), message));
            }
        }
        self.add_defaults(&command, &mut settings, defaults.iter().cloned());
        let (after, until) = (text("after")?, text("until")?);
        Ok(PartSpec { name, command, after, until, delay, count, settings, shielded: Vec::new(), span })
    }

    /// Adds the settings that have the lowest precedence: those of the command line, and the duration that
    /// `until` implies.
    fn complete(&self, part: &mut PartSpec) {
        let mut defaults: Vec<_> = self.args.cluster.scenario_defaults().collect();
        if part.until.is_some() {
            defaults.push(("seconds", vec![UNLIMITED_SECONDS.to_owned()]));
            part.shielded.push("seconds");
        }
        let defaults =
            defaults.into_iter().map(|(key, values)| Setting { key: key.to_owned(), values, span: None });
        self.add_defaults(&part.command, &mut part.settings, defaults);
    }

    /// Adds those of `defaults` that `command` accepts and `settings` lacks.
    fn add_defaults(
        &self,
        command: &str,
        settings: &mut Vec<Setting>,
        defaults: impl Iterator<Item = Setting>,
    ) {
        let options = self.options(command).unwrap_or_default();
        for setting in defaults {
            let is_known = options.iter().any(|(known, _)| is_key_of(&setting.key, known));
            if is_known && !settings.iter().any(|existing| existing.key == setting.key) {
                settings.push(setting);
            }
        }
    }

    /// Converts a table into settings, skipping the keys in `excluded`.
    fn settings(&self, table: &DeTable<'_>, excluded: &[&str]) -> Result<Vec<Setting>, ClientError> {
        let mut settings = Vec::new();
        for (key, value) in table {
            let name = key.get_ref().as_ref();
            if excluded.contains(&name) {
                continue;
            }
            let values: Option<Vec<String>> = match value.get_ref() {
                DeValue::Array(values) => values.iter().map(|value| scalar(value.get_ref())).collect(),
                single => scalar(single).map(|value| vec![value]),
            };
            let type_error =
                || self.error_at(&value.span(), format!("{name} must be a string, a number or a boolean"));
            settings.push(Setting {
                key: name.to_owned(),
                values: values.ok_or_else(type_error)?,
                span: Some(key.span()),
            });
        }
        Ok(settings)
    }

    /// Checks that every default is an option of some command, to catch typos.
    fn check_defaults(&self, defaults: &[Setting]) -> Result<(), ClientError> {
        for setting in defaults {
            let mut options = self.commands.iter().flat_map(|(_, options)| options);
            if !options.any(|(known, _)| is_key_of(&setting.key, known)) {
                let span = setting.span.clone().unwrap_or_default();
                return Err(
                    self.error_at(&span, format!("unknown key {:?}: no command accepts it", setting.key))
                );
            }
        }
        Ok(())
    }

    /// Checks that every `--set` override applies to at least one part.
    fn check_overrides(&self, specs: &[PartSpec]) -> Result<(), ClientError> {
        for (target, _) in &self.overrides {
            if !specs.iter().any(|spec| self.overridden_key(target, spec).is_some()) {
                return Err(ClientError::Usage(format!(
                    "--set {target}: no part of {} accepts this key",
                    self.path.display()
                )));
            }
        }
        Ok(())
    }

    /// Returns the key of `spec` that the `[PART.]KEY` of an override changes, if any.
    fn overridden_key<'t>(&self, target: &'t str, spec: &PartSpec) -> Option<&'t str> {
        let (part, key) = split_target(target);
        let is_meant = part.map_or(!spec.shielded.contains(&key), |part| part == spec.name);
        (is_meant && self.options(&spec.command)?.iter().any(|(known, _)| is_key_of(key, known)))
            .then_some(key)
    }

    fn expand_parts(&self, specs: &[PartSpec], warmup_s: f64) -> Result<Vec<Part>, ClientError> {
        if specs.is_empty() {
            return Err(ClientError::Usage(format!("{} has no [[part]]", self.path.display())));
        }
        let mut parts: Vec<Part> = Vec::new();
        let mut names = BTreeSet::new();
        for (index, spec) in specs.iter().enumerate() {
            if !names.insert(spec.name.as_str()) {
                return Err(self.error_at(&spec.span, format!("duplicate part name {:?}", spec.name)));
            }
            // Returns the indexes of the copies of an earlier part.
            let copies_of = |reference: &Option<(String, Range<usize>)>| {
                let Some((name, span)) = reference else { return Ok(Vec::new()) };
                let earlier = specs[..index].iter().position(|earlier| earlier.name == *name);
                let earlier = earlier.ok_or_else(|| {
                    self.error_at(span, format!("no part {name:?} is defined before this one"))
                })?;
                let first: usize = specs[..earlier].iter().map(|spec| spec.count).sum();
                Ok((first..first + specs[earlier].count).collect())
            };
            for copy in 1..=spec.count {
                let name = if spec.count > 1 { format!("{}-{copy}", spec.name) } else { spec.name.clone() };
                let Invocation { command, mut settings, argv, .. } = self.invocation(spec, copy)?;
                // Runs of one file must have equal settings to be compared.
                if let Some((_, Value::Text(group))) = settings.0.iter_mut().find(|(key, _)| key == "group") {
                    *group = group.replace(&self.run, "{run}");
                }
                let (after, until) = (copies_of(&spec.after)?, copies_of(&spec.until)?);
                let part = Part { name, command, settings, argv, after, delay: spec.delay, until };
                part.check(warmup_s)
                    .map_err(|error| self.error_in(spec, &spec.settings, &error.to_string()))?;
                parts.push(part);
            }
        }
        if parts.len() > PARTS_MAX {
            return Err(ClientError::Usage(format!(
                "{} has more than {PARTS_MAX} parts",
                self.path.display()
            )));
        }
        Ok(parts)
    }

    /// Builds and parses the command line for copy number `copy` of a part.
    fn invocation(&self, spec: &PartSpec, copy: usize) -> Result<Invocation, ClientError> {
        let mut settings = spec.settings.clone();
        for (target, value) in &self.overrides {
            if let Some(key) = self.overridden_key(target, spec) {
                settings.retain(|setting| setting.key != key);
                settings.push(Setting { key: key.to_owned(), values: vec![value.clone()], span: None });
            }
        }
        let has_topic =
            self.options(&spec.command).unwrap_or_default().iter().any(|(name, _)| name == "topic");
        scaling::apply(self.args, has_topic, &mut settings)
            .map_err(|reason| self.error_in(spec, &settings, &reason))?;
        let mut argv = vec!["loadgen".to_owned(), spec.command.clone()];
        for setting in &settings {
            let option = setting.key.replace('_', "-");
            let takes_value = self.options(&spec.command).unwrap_or_default();
            let takes_value = takes_value.iter().any(|(known, takes)| *known == option && *takes);
            for value in &setting.values {
                match (takes_value, value.as_str()) {
                    (true, value) => {
                        let run = if option == "group" { &self.run } else { "{run}" };
                        let value = value.replace("{copy}", &copy.to_string()).replace("{run}", run);
                        argv.push(format!("--{option}={value}"));
                    }
                    (false, "true") => argv.push(format!("--{option}")),
                    (false, "false") => {}
                    (false, _) => {
                        let span = setting.span.clone().unwrap_or_else(|| spec.span.clone());
                        return Err(self.error_at(&span, format!("{} must be true or false", setting.key)));
                    }
                }
            }
        }
        Invocation::parse(&argv).map_err(|error| {
            let error = error.to_string();
            self.error_in(
                spec,
                &settings,
                error.lines().next().unwrap_or_default().trim_start_matches("error: "),
            )
        })
    }

    /// Returns an error at the line of the first setting that `message` names, or else of the part.
    fn error_in(&self, spec: &PartSpec, settings: &[Setting], message: &str) -> ClientError {
        let mut options = message.split([' ', '=', '\'', ',']).filter_map(|word| word.strip_prefix("--"));
        let culprit =
            options.find_map(|option| settings.iter().find(|setting| is_key_of(&setting.key, option)));
        let span = culprit.and_then(|setting| setting.span.as_ref()).unwrap_or(&spec.span);
        self.error_at(span, format!("part {:?}: {message}", spec.name))
    }

    fn part_commands(&self) -> impl Iterator<Item = &str> {
        self.commands.iter().map(|(name, _)| name.as_str()).filter(|name| is_part(name))
    }

    fn options(&self, command: &str) -> Option<&[(String, bool)]> {
        let found = self.commands.iter().find(|(name, _)| name == command && is_part(name));
        found.map(|(_, options)| options.as_slice())
    }

    /// Checks the text of all keys and values, which leaves out the comments.
    fn check_table(&self, table: &DeTable<'_>) -> Result<(), ClientError> {
        table.iter().try_for_each(|(key, value)| {
            self.check_text(&key.span(), key.get_ref())?;
            self.check_value(value)
        })
    }

    fn check_value(&self, value: &Spanned<DeValue<'_>>) -> Result<(), ClientError> {
        match value.get_ref() {
            DeValue::Table(table) => self.check_table(table),
            DeValue::Array(array) => array.iter().try_for_each(|element| self.check_value(element)),
            _ => self.check_text(&value.span(), &self.text.unchecked()[value.span()]),
        }
    }

    fn check_text(&self, span: &Range<usize>, part: &str) -> Result<(), ClientError> {
        self.text
            .check(self.line_of(span), part)
            .map_err(|error| ClientError::Usage(format!("{}: {error}", self.path.display())))
    }

    fn line_of(&self, span: &Range<usize>) -> usize {
        self.text.unchecked().bytes().take(span.start).filter(|byte| *byte == b'\n').count() + 1
    }

    /// Returns an error that names the file and the line of `span`.
    fn error_at(&self, span: &Range<usize>, message: impl Display) -> ClientError {
        ClientError::Usage(format!("{}:{}: {message}", self.path.display(), self.line_of(span)))
    }
}

/// Returns whether `command` can be used in a scenario.
fn is_part(command: &str) -> bool {
    command != "scenario" && command != "limit"
}

/// Returns whether `key` is the scenario spelling of the command-line option `option`.
fn is_key_of(key: &str, option: &str) -> bool {
    key.len() == option.len()
        && key.bytes().zip(option.bytes()).all(|(a, b)| (a == b && b != b'-') || (a, b) == (b'_', b'-'))
}

/// Splits the `[PART.]KEY` of an override into the optional part name and the key.
fn split_target(target: &str) -> (Option<&str>, &str) {
    target.split_once('.').map_or((None, target), |(part, key)| (Some(part), key))
}

/// Converts a TOML scalar to its command-line form. Returns `None` for unsupported types.
fn scalar(value: &DeValue<'_>) -> Option<String> {
    match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(number) if number.radix() == 10 => Some(number.as_str().to_owned()),
        DeValue::Float(number) => Some(number.as_str().to_owned()),
        DeValue::Boolean(flag) => Some(flag.to_string()),
        DeValue::Integer(_) | DeValue::Datetime(_) | DeValue::Array(_) | DeValue::Table(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::args::Command;

    fn read(text: impl AsRef<[u8]>, line: &str) -> Result<Scenario, String> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("some.toml");
        std::fs::write(&file, text).unwrap();
        read_file(&file, line).map_err(|error| error.replace(&format!("{}/", dir.path().display()), ""))
    }

    pub(super) fn read_file(file: &Path, line: &str) -> Result<Scenario, String> {
        let args = ["loadgen", "scenario"].into_iter().map(str::to_owned);
        let args = args.chain([file.display().to_string()]).chain(line.split_whitespace().map(str::to_owned));
        let invocation = Invocation::parse(&args.collect::<Vec<_>>()).unwrap();
        let Command::Scenario(args) = invocation.command else { panic!("expected the scenario command") };
        Scenario::read(&args, invocation.output.warmup).map_err(|error| error.to_string())
    }

    #[test]
    fn file_is_read_as_it_was_saved() {
        let utf16: Vec<u8> = format!("\u{feff}{GOOD}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(read(&utf16, "").unwrap().record.text, GOOD);
        assert_eq!(read([b"# gro\xdf", GOOD.as_bytes()].concat(), "").unwrap().record.name, "good");
        for content in [&b"# \xdf\n[[part]]\ntopic = 'gro\xdf'"[..], b"\n\ngro\xdf = 1", b"\n\nn\0a\0"] {
            let error = read(content, "").err().unwrap();
            assert!(error.starts_with("some.toml: line 3 is not valid UTF-8"), "{error}");
        }
    }

    const GOOD: &str = r#"
name = "good"
[defaults]
topic = "t-{copy}"
partitions = 4
[[part]]
name = "fill"
command = "produce"
records = 1_000
topic_config = ["a=b", "c=d"]
idempotent = true
[[part]]
name = "readers"
command = "consume"
after = "fill"
delay_s = 1.5
count = 3
threads = 2
check_crcs = false
"#;

    pub(super) fn setting<'a>(part: &'a Part, name: &str) -> &'a Value {
        &part.settings.0.iter().find(|(known, _)| known == name).unwrap().1
    }

    #[test]
    fn parts_are_parsed_like_command_lines() {
        let scenario = read(GOOD, "--bootstrap b:1 --set readers.seconds=5 --set topic=x-{copy}").unwrap();
        let names: Vec<&str> = scenario.parts.iter().map(|part| part.name.as_str()).collect();
        assert_eq!(names, ["fill", "readers-1", "readers-2", "readers-3"]);
        let (fill, reader) = (&scenario.parts[0], &scenario.parts[2]);
        assert_eq!((reader.after.as_slice(), reader.delay), (&[0][..], Duration::from_millis(1500)));
        assert_eq!(setting(fill, "records"), &Value::Count(1000));
        assert_eq!(setting(fill, "topic_config"), &Value::Text("a=b,c=d".to_owned()));
        assert_eq!(setting(fill, "idempotent"), &Value::Flag(true));
        assert_eq!(setting(reader, "topic"), &Value::Text("x-2".to_owned()));
        assert_eq!(setting(reader, "seconds"), &Value::Count(5));
        assert_eq!(
            (setting(fill, "threads"), setting(reader, "threads")),
            (&Value::Count(1), &Value::Count(2))
        );
        assert_eq!(setting(reader, "server"), &Value::Text("b:1".to_owned()));
        assert_eq!(scenario.record.name, "good");
    }

    #[test]
    fn errors_name_the_line() {
        let part = "[[part]]\ncommand = \"produce\"\n";
        let cases = [
            ("nmae = \"x\"\n".to_owned(), "some.toml:1: unknown key \"nmae\""),
            ("\n[defaults]\nraet = 5\n".to_owned(), "some.toml:3: unknown key \"raet\""),
            (format!("{part}raet = 5\n"), "some.toml:3: unknown key \"raet\" in part \"produce\""),
            (format!("{part}from = \"latest\"\n"), "some.toml:3: unknown key \"from\""),
            (format!("{part}rate = \"fast\"\n"), "some.toml:3: part \"produce\": invalid value 'fast'"),
            (format!("{part}idempotent = 3\n"), "some.toml:3: idempotent must be true or false"),
            (format!("{part}rate = {{ a = 1 }}\n"), "some.toml:3: rate must be a string"),
            (format!("{part}after = \"x\"\n"), "some.toml:3: no part \"x\" is defined before"),
            (format!("{part}until = \"x\"\n"), "some.toml:3: no part \"x\" is defined before"),
            (format!("{part}end_to_end = true\nsize = 8\n"), "some.toml:4: part \"produce\": --size must be"),
            (format!("warmup_s = 5\n{part}records = 9\n"), "some.toml:4: part \"produce\": a warm-up needs"),
            (format!("{part}count = 0\n"), "some.toml:3: count"),
            (format!("{part}{part}"), "some.toml:3: duplicate part name \"produce\""),
            ("[[part]]\ncommand = \"destroy\"\n".to_owned(), "some.toml:2: unknown command \"destroy\""),
            ("[[part]]\ncommand = \"scenario\"\n".to_owned(), "some.toml:2: unknown command \"scenario\""),
            ("[[part]]\nrate = 1\n".to_owned(), "some.toml:1: this part has no command"),
            ("part = 1\n".to_owned(), "some.toml:1: expected a [[part]] table"),
            ("name = \"x\"\n".to_owned(), "some.toml has no [[part]]"),
            ("name = \n".to_owned(), "some.toml:1: "),
        ];
        for (text, reason) in cases {
            let error = read(&text, "").unwrap_err();
            assert!(error.contains(reason), "{text}\n{error}\n{reason}");
            assert_eq!(error.lines().count(), 1, "{error}");
        }
        assert!(read(GOOD, "--set readers.acks=1").unwrap_err().contains("no part of"));
    }

    #[test]
    fn bundled_scenarios_parse() {
        let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("scenarios");
        let mut found = Vec::new();
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            let scenario = read_file(&path, "").unwrap();
            assert_eq!(scenario.record.name, path.file_stem().unwrap().to_string_lossy());
            found.push(scenario.record.name);
        }
        found.sort_unstable();
        let expected = [
            "backlog-drain",
            "calibration",
            "calibration-check",
            "fan-out",
            "large-records",
            "many-topics",
            "openmessaging",
            "openmessaging-like",
            "slow-consumer",
            "spike",
            "steady",
            "tail-with-backfill",
            "tiny-records",
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn groups_have_the_prefix_of_loadgen_and_the_suffix_of_the_topics() {
        let text =
            "[[part]]\ncommand = 'consume'\ngroup = 'billing'\n[[part]]\ncommand = 'queue'\ngroup = 'jobs'";
        let groups = |line| {
            let parts = read(text, line).unwrap().parts;
            let (Command::Consume(consume), Command::Queue(queue)) = (&parts[0].command, &parts[1].command)
            else {
                panic!("expected consume and queue")
            };
            [consume.group.name.clone().unwrap(), queue.group.clone().unwrap()]
        };
        assert_eq!(groups("--topic-suffix=-1"), ["loadgen-billing-1", "loadgen-jobs-1"]);
        assert_eq!(groups("--set group=loadgen-a"), ["loadgen-a", "loadgen-a"]);
        assert!(!groups("--set group={run}")[0].contains("run"));
    }
}
