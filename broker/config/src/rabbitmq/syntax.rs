//! The syntax of `rabbitmq.conf`, and the little Erlang that RabbitMQ's other sources need.

use std::path::Path;

use wire_text::Text;

use crate::{ConfigError, Entry, Source, properties};

/// Parses `key = value` lines. As in RabbitMQ, `#` starts a comment anywhere outside of single quotes, and double
/// quotes are part of the value.
pub(super) fn parse(path: &Path, file: &Text<'_>) -> Result<Vec<Entry>, ConfigError> {
    let content = properties::with_line_feeds(file);
    let lines = (1..).zip(content.lines().map(str::trim));
    let entry = |(line, text): (usize, &str)| {
        let source = Source::File { path: path.to_owned(), line };
        let check = |part| {
            file.check(line, part).map_err(|error| ConfigError(format!("{}: {error}", path.display())))
        };
        check(before(text, '='))?;
        let (key, value) =
            text.split_once('=').ok_or_else(|| ConfigError(format!("{source}: expected key = value")))?;
        let quoted = value.trim().strip_prefix('\'').and_then(|rest| Some(rest.split_once('\'')?.0));
        let value = quoted.unwrap_or_else(|| before(value, '#').trim());
        check(value)?;
        Ok(Entry { key: key.trim().replace("\\.", "."), value: value.to_owned(), source })
    };
    lines.filter(|(_, text)| !text.is_empty() && !text.starts_with('#')).map(entry).collect()
}

/// Replaces each `$(NAME)` in a value with that environment variable.
pub(super) fn interpolate(entry: Entry, environment: &[(String, String)]) -> Result<Entry, ConfigError> {
    let (mut value, mut rest) = (String::new(), entry.value.as_str());
    while let Some((head, tail)) = rest.split_once("$(")
        && let Some((name, tail)) = tail.split_once(')')
    {
        let found = environment.iter().find(|(variable, _)| variable == name.trim());
        let (_, text) =
            found.ok_or_else(|| entry.error("refers to an environment variable that is not set"))?;
        value.extend([head, text]);
        rest = tail;
    }
    Ok(Entry { value: value + rest, ..entry })
}

/// Rewrites a size such as `2g` or `512Mi` with Corelane's spelling of its unit.
pub(super) fn size(text: &str) -> String {
    let text = text.to_ascii_uppercase().replace('I', "i");
    if text.ends_with('B') { text } else { text + "B" }
}

/// Returns Erlang terms without their comments.
pub(super) fn erlang_terms(file: &Text<'_>) -> Result<String, String> {
    properties::without_comments(file, r#""(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'"#, "%.*")
}

/// Converts Erlang arguments such as `-rabbit heartbeat 30` to keys. Arguments for the runtime itself are skipped.
pub(super) fn erlang_arguments(variable: &Entry) -> Vec<Entry> {
    let mut depth = 0;
    let is_separator = |char: char| {
        depth += i32::from("[{".contains(char)) - i32::from("]}".contains(char));
        char.is_whitespace() && depth == 0
    };
    let mut words = variable.value.split(is_separator).filter(|word| !word.is_empty());
    let (mut entries, mut prefix) = (Vec::new(), None);
    while let Some(word) = words.next() {
        if word == "-rabbit" {
            prefix = Some(String::new());
        } else if word.starts_with(['-', '+']) {
            prefix = word.strip_prefix("-rabbitmq_").map(|plugin| format!("{plugin}."));
        } else if let Some(prefix) = &prefix {
            let value = words.next().unwrap_or_default().trim_matches(['"', '\'', '\\', '<', '>']);
            let value = if value == "[]" { "none" } else { value }.to_owned();
            entries.push(Entry { key: format!("{prefix}{word}"), value, source: variable.source.clone() });
        }
    }
    entries
}

fn before(text: &str, delimiter: char) -> &str {
    text.split_once(delimiter).map_or(text, |(head, _)| head)
}
