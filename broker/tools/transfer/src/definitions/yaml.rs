//! Reads YAML, and therefore JSON, into a tree that knows its lines. Also writes YAML.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use saphyr_parser::{Event, Parser, ScalarStyle, StrInput};
use serde_json::Value;
use wire_text::Text;

/// The deepest nesting that a file may have.
const DEPTH_MAX: usize = 64;

/// The error for a value that may have absorbed the next field. It must not repeat the value, which may have a secret.
pub(super) const MISSING_SEPARATOR: &str =
    "a value seems to run into the next field; check the commas, quotes and indentation, or quote the value";

/// A mistake in a file.
pub(super) struct Problem {
    pub(super) line: usize,
    pub(super) reason: String,
}

/// A value, with the line of its key or else of its start.
pub(super) struct Node {
    pub(super) line: usize,
    pub(super) content: Content,
}

pub(super) enum Content {
    Null,
    /// A scalar without quotes, whose type depends on its place.
    Plain(String),
    Quoted(String),
    List(Vec<Node>),
    Map(BTreeMap<String, Node>),
}

impl Node {
    pub(super) fn problem(&self, reason: impl Into<String>) -> Problem {
        Problem { line: self.line, reason: reason.into() }
    }

    /// Returns the value with the types that YAML gives it.
    pub(super) fn to_json(&self) -> Value {
        match &self.content {
            Content::Null => Value::Null,
            Content::Plain(text) => match text.as_str() {
                "true" | "True" | "TRUE" => true.into(),
                "false" | "False" | "FALSE" => false.into(),
                text => text.parse().map_or_else(|_| text.into(), Value::Number),
            },
            Content::Quoted(text) => text.as_str().into(),
            Content::List(items) => items.iter().map(Self::to_json).collect(),
            Content::Map(members) => members.iter().map(|(key, it)| (key.as_str(), it.to_json())).collect(),
        }
    }
}

/// Returns the part of a key that an error may show. A typo such as `password:secret` makes a value part of a key.
pub(super) fn field_name(key: &str) -> &str {
    key.split([':', '=', ' ', '\t']).next().unwrap_or_default()
}

/// Returns whether a later word of a scalar looks like a field, as in `alice password:secret`.
fn has_field(text: &str) -> bool {
    text.split_ascii_whitespace()
        .skip(1)
        .filter_map(|word| word.split_once(':'))
        .any(|(name, value)| name.starts_with(char::is_alphabetic) && !value.starts_with("//"))
}

/// Parses a text that has one document.
pub(super) fn parse(text: &Text<'_>) -> Result<Node, Problem> {
    parse_as_yaml(text, text.unchecked()).or_else(|problem| {
        // The strings of JSON can have surrogate pairs and unprintable characters, which YAML forbids.
        let respelled = respell_json(text.unchecked()).ok_or(problem)?;
        parse_as_yaml(text, &escape_unprintable(&respelled))
    })
}

/// Writes the strings of a JSON text without needless escapes, and keeps its lines. Returns `None` if it is not JSON.
fn respell_json(mut json: &str) -> Option<String> {
    serde_json::from_str::<Value>(json).ok()?;
    let mut respelled = String::new();
    while let Some(start) = json.find('"') {
        let mut values = serde_json::Deserializer::from_str(&json[start..]).into_iter::<Value>();
        respelled.push_str(&json[..start]);
        respelled.push_str(&values.next()?.ok()?.to_string());
        json = &json[start + values.byte_offset()..];
    }
    Some(respelled + json)
}

/// Escapes the characters that JSON allows in its strings, but that a reader of YAML may reject or take for a line break.
pub(super) fn escape_unprintable(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for each in text.chars() {
        if matches!(
            each,
            '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}'
        ) {
            // Writing to a `String` cannot fail.
            let _ = write!(escaped, "\\u{:04x}", u32::from(each));
        } else {
            escaped.push(each);
        }
    }
    escaped
}

fn parse_as_yaml(text: &Text<'_>, source: &str) -> Result<Node, Problem> {
    let mut reader = Reader { text, parser: Parser::new_from_str(source), line: 1 };
    let root = reader.node(0)?.ok_or_else(|| reader.problem("the file is empty"))?;
    match reader.node(0)? {
        Some(Node { content: Content::Null, .. }) if reader.node(0)?.is_none() => Ok(root),
        Some(next) => Err(next.problem("expected only one document")),
        None => Ok(root),
    }
}

/// Appends `key: value` in block style.
pub(super) fn write_member(out: &mut String, indent: usize, key: &str, value: &Value) {
    // Writing to a `String` cannot fail.
    let _ = write!(out, "{:indent$}{}:", "", scalar(key));
    let _ = match value {
        Value::Object(members) if !members.is_empty() => {
            out.push('\n');
            for (key, value) in members {
                write_member(out, indent + 2, key, value);
            }
            Ok(())
        }
        Value::String(text) => writeln!(out, " {}", scalar(text)),
        other => writeln!(out, " {other}"),
    };
}

/// Quotes a string, unless it is a word that every version of YAML reads as one.
pub(super) fn scalar(text: &str) -> String {
    let reserved = ["true", "false", "null", "yes", "no", "on", "off", "y", "n"];
    let is_word = text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.chars().all(|each| each.is_ascii_alphanumeric() || "._-".contains(each))
        && !reserved.iter().any(|word| word.eq_ignore_ascii_case(text));
    if is_word { text.to_owned() } else { Value::from(text).to_string() }
}

struct Reader<'a> {
    text: &'a Text<'a>,
    parser: Parser<'a, StrInput<'a>>,
    line: usize,
}

impl Reader<'_> {
    /// Returns the next value, or `None` at the end of its parent.
    fn node(&mut self, depth: usize) -> Result<Option<Node>, Problem> {
        let Some(next) = self.parser.next() else { return Ok(None) };
        let (event, span) = next.map_err(|error| Problem {
            line: error.marker().line(),
            reason: format!("this is not JSON or YAML: {}", error.info()),
        })?;
        let line = span.start.line();
        self.line = line;
        let content = match event {
            _ if depth > DEPTH_MAX => return Err(self.problem("the values are nested too deeply")),
            Event::Nothing | Event::StreamStart | Event::DocumentStart(_) | Event::DocumentEnd => {
                return self.node(depth);
            }
            Event::StreamEnd | Event::SequenceEnd | Event::MappingEnd => return Ok(None),
            Event::Alias(_)
            | Event::Scalar(.., Some(_))
            | Event::SequenceStart(_, Some(_))
            | Event::MappingStart(_, Some(_)) => {
                return Err(
                    self.problem("YAML's aliases and tags are not supported; quote a value with * or !")
                );
            }
            Event::Scalar(text, ..)
                if !text.is_ascii() && text.contains('\u{fffd}') && self.text.check(line, &text).is_err() =>
            {
                return Err(self.problem("the text is not valid UTF-8 or UTF-16"));
            }
            Event::Scalar(text, ScalarStyle::Plain, ..) => match &*text {
                "" | "~" | "null" | "Null" | "NULL" => Content::Null,
                _ if has_field(&text) => return Err(self.problem(MISSING_SEPARATOR)),
                _ if !text.is_ascii()
                    && text.contains(['\u{a0}', '\u{201c}', '\u{201d}', '\u{2018}', '\u{2019}']) =>
                {
                    return Err(
                        self.problem("replace the no-break spaces or curly quotes, or quote the value")
                    );
                }
                _ => Content::Plain(text.into_owned()),
            },
            Event::Scalar(text, ..) => Content::Quoted(text.into_owned()),
            Event::SequenceStart(..) => Content::List(
                std::iter::from_fn(|| self.node(depth + 1).transpose()).collect::<Result<_, _>>()?,
            ),
            Event::MappingStart(..) => Content::Map(self.members(depth + 1)?),
        };
        Ok(Some(Node { line, content }))
    }

    fn members(&mut self, depth: usize) -> Result<BTreeMap<String, Node>, Problem> {
        let mut members = BTreeMap::new();
        while let Some(Node { line, content }) = self.node(depth)? {
            let (Content::Plain(key) | Content::Quoted(key)) = content else {
                return Err(Problem { line, reason: "expected the name of a field".to_owned() });
            };
            if members.contains_key(&key) {
                return Err(Problem { line, reason: format!("'{:.100}' is given twice", field_name(&key)) });
            }
            let content = self.node(depth)?.map_or(Content::Null, |value| value.content);
            members.insert(key, Node { line, content });
        }
        Ok(members)
    }

    fn problem(&self, reason: &str) -> Problem {
        Problem { line: self.line, reason: reason.to_owned() }
    }
}
