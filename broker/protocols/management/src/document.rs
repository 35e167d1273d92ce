//! Reads and writes JSON documents. Large ones are processed one element at a time, with yields in between.

use std::collections::BTreeMap;

use serde_json::{Map, Value};
use wire::amqp::Table;
use wire::kafka::Str;

use crate::response::{Failure, Result};
use crate::{limits, tables};

/// A JSON object in a request. As in RabbitMQ, a `null` member counts as missing, and numbers and Booleans may be
/// given as strings.
#[derive(Debug, Default)]
pub(crate) struct Object(pub(crate) Map<String, Value>);

impl Object {
    /// Parses a small object. Empty text is an empty object.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        if text.trim().is_empty() { Ok(Self::default()) } else { Self::from_value(parse_value(text)?) }
    }

    /// Accepts an object, or an empty array, which is how Erlang and PHP write an empty object.
    pub(crate) fn from_value(value: Value) -> Result<Self> {
        match value {
            Value::Object(members) => Ok(Self(members)),
            Value::Null => Ok(Self::default()),
            Value::Array(elements) if elements.is_empty() => Ok(Self::default()),
            _ => Err(Failure::bad_request("expected a JSON object")),
        }
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Value> {
        self.0.get(key).filter(|value| !value.is_null())
    }

    pub(crate) fn text(&self, key: &str) -> Result<Option<&str>> {
        self.typed(key, "a string", Value::as_str)
    }

    pub(crate) fn required_text(&self, key: &str) -> Result<&str> {
        self.text(key)?.ok_or_else(|| missing(key))
    }

    /// Returns a required string that fits into an AMQP short string.
    pub(crate) fn name(&self, key: &str) -> Result<Str> {
        short_string(self.required_text(key)?)
    }

    pub(crate) fn flag(&self, key: &str) -> Result<bool> {
        let flag =
            self.typed(key, "a Boolean", |value| value.as_bool().or_else(|| value.as_str()?.parse().ok()));
        Ok(flag?.unwrap_or(false))
    }

    pub(crate) fn integer<T: TryFrom<i64>>(&self, key: &str) -> Result<Option<T>> {
        self.typed(key, "an integer in its range", |value| {
            value.as_i64().or_else(|| value.as_str()?.parse().ok())?.try_into().ok()
        })
    }

    /// Returns a nested object, which is empty if it is missing.
    pub(crate) fn object(&self, key: &str) -> Result<Self> {
        Self::from_value(self.get(key).cloned().unwrap_or_default()).map_err(|failure| failure.about(key))
    }

    pub(crate) fn table(&self, key: &str) -> Result<Table> {
        tables::from_json(&self.object(key)?.0).map_err(|failure| failure.about(key))
    }

    /// Returns an array of strings, which may also be given as one string with commas.
    pub(crate) fn list(&self, key: &str) -> Result<Option<Vec<String>>> {
        self.typed(key, "a list of strings", |value| {
            let words: Vec<&str> = match value {
                Value::String(text) => text.split(',').collect(),
                _ => value.as_array()?.iter().map(Value::as_str).collect::<Option<_>>()?,
            };
            Some(
                words.into_iter().map(str::trim).filter(|word| !word.is_empty()).map(str::to_owned).collect(),
            )
        })
    }

    fn typed<'a, T>(
        &'a self,
        key: &str,
        expected: &str,
        read: impl FnOnce(&'a Value) -> Option<T>,
    ) -> Result<Option<T>> {
        let invalid = || Failure::bad_request(format!("'{key}' must be {expected}"));
        self.get(key).map(|value| read(value).ok_or_else(invalid)).transpose()
    }
}

/// Returns RabbitMQ's failure for a missing member.
pub(crate) fn missing(key: &str) -> Failure {
    Failure::bad_request(format!("[{{key_missing,{key}}}]"))
}

/// Checks that a name or a routing key fits into an AMQP short string.
pub(crate) fn short_string(text: &str) -> Result<Str> {
    if text.len() > u8::MAX.into() {
        return Err(Failure::bad_request(format!(
            "a name or key of {} bytes is longer than 255 bytes",
            text.len()
        )));
    }
    Ok(text.into())
}

/// Parses a string, or another value of limited size.
pub(crate) fn parse_value(text: &str) -> Result<Value> {
    if text.len() > limits::OBJECT_BYTES_MAX && !text.starts_with('"') {
        return Err(Failure::too_large(limits::OBJECT_BYTES_MAX));
    }
    serde_json::from_str(text).map_err(|error| Failure::bad_request(format!("invalid JSON: {error}")))
}

/// Splits an object of any size into its members, whose values are neither parsed nor validated.
pub(crate) async fn members(text: &str) -> Result<BTreeMap<String, &str>> {
    let malformed = || Failure::bad_request("invalid JSON: expected an object");
    let parts = split(text, ['{', '}'])
        .await
        .filter(|parts| parts.len() <= limits::MEMBERS_MAX)
        .ok_or_else(malformed)?;
    let member = |part| {
        let mut keys = serde_json::Deserializer::from_str(part).into_iter::<String>();
        let key = keys.next()?.ok()?;
        Some((key, part.get(keys.byte_offset()..)?.trim_start().strip_prefix(':')?.trim_start()))
    };
    parts.into_iter().map(member).collect::<Option<_>>().ok_or_else(malformed)
}

/// Splits an array of any size into its elements, which are neither parsed nor validated.
pub(crate) async fn elements(text: &str) -> Result<Vec<&str>> {
    split(text, ['[', ']']).await.ok_or_else(|| Failure::bad_request("invalid JSON: expected an array"))
}

/// Splits the text between two brackets at its outermost commas.
async fn split(text: &str, [open, close]: [char; 2]) -> Option<Vec<&str>> {
    let inner = text.trim().strip_prefix(open)?.strip_suffix(close)?.trim();
    let (mut parts, mut start, mut depth) = (Vec::new(), 0, 0_usize);
    let (mut is_in_string, mut is_escaped) = (false, false);
    for (chunk_index, chunk) in inner.as_bytes().chunks(limits::CHUNK_BYTES).enumerate() {
        for (position, byte) in (chunk_index * limits::CHUNK_BYTES..).zip(chunk) {
            match byte {
                _ if is_escaped => is_escaped = false,
                b'"' => is_in_string = !is_in_string,
                _ if is_in_string => is_escaped = *byte == b'\\',
                b'{' | b'[' => depth += 1,
                b'}' | b']' => depth = depth.checked_sub(1)?,
                b',' if depth == 0 => {
                    parts.push(Some(inner[start..position].trim()).filter(|part| !part.is_empty())?);
                    start = position + 1;
                }
                _ => {}
            }
        }
        reactor::yield_if_needed().await;
    }
    if !inner.is_empty() {
        parts.push(Some(inner[start..].trim()).filter(|part| !part.is_empty())?);
    }
    (depth == 0 && !is_in_string).then_some(parts)
}

/// Appends an array of values, or of JSON texts, to `out`.
pub(crate) async fn write_array(out: &mut String, elements: impl IntoIterator<Item = impl ToString>) {
    out.push('[');
    for (index, element) in elements.into_iter().enumerate() {
        out.push_str(if index == 0 { "" } else { "," });
        out.push_str(&element.to_string());
        reactor::yield_if_needed().await;
    }
    out.push(']');
}

/// Returns the text of an object that has members, without its closing brace, so that more can be appended.
pub(crate) fn open_object(object: &Value) -> String {
    let mut text = object.to_string();
    text.pop();
    text
}

/// Appends a member that is an array to an [open object](open_object). The key must need no escapes.
pub(crate) async fn write_member(
    out: &mut String,
    key: &str,
    elements: impl IntoIterator<Item = impl ToString>,
) {
    out.extend([",\"", key, "\":"]);
    write_array(out, elements).await;
}

/// Adds the members of one object to another.
pub(crate) fn extend(object: &mut Value, more: Value) {
    if let (Value::Object(object), Value::Object(more)) = (object, more) {
        object.extend(more);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    async fn parse_in_parts(text: &str) -> Result<Value> {
        let mut object = Map::new();
        for (key, text) in members(text).await? {
            let value = if text.starts_with('[') {
                elements(text).await?.into_iter().map(parse_value).collect::<Result<_>>()?
            } else {
                parse_value(text)?
            };
            object.insert(key, value);
        }
        Ok(object.into())
    }

    #[test]
    fn splitting_agrees_with_parser_on_mutated_documents() {
        let seed = fastrand::u64(..);
        println!("seed {seed}");
        let run = move || async move {
            let mut random = fastrand::Rng::with_seed(seed);
            let original =
                json!({ "a\",:": [{ "b": "],\\" }, [1, 2], "é"], "list": [], "other": { "d": null } });
            assert_eq!(parse_in_parts(&format!("{original:#}")).await.unwrap(), original);
            for _ in 0..5_000 {
                let mut text: Vec<char> = original.to_string().chars().collect();
                let position = random.usize(..text.len());
                text[position] = random.choice("{}[],:\"\\ 1é".chars().collect::<Vec<_>>()).unwrap();
                let text: String = text.into_iter().collect();
                assert_eq!(parse_in_parts(&text).await.ok(), serde_json::from_str(&text).ok(), "{text}");
            }
        };
        reactor::Builder::new("test").run(run).unwrap();
    }

    #[test]
    fn members_accept_the_spellings_of_older_clients() {
        let object =
            Object::parse(r#"{"durable":"true","count":"3","tags":"a, b,","arguments":[],"x":null}"#)
                .unwrap();
        assert_eq!(object.flag("durable"), Ok(true));
        assert_eq!(object.integer::<u8>("count"), Ok(Some(3)));
        assert_eq!(object.list("tags").unwrap().unwrap(), ["a", "b"]);
        assert_eq!(object.table("arguments"), Ok(Table::default()));
        assert_eq!(object.required_text("x"), Err(missing("x")));
        assert!(object.flag("count").is_err());
    }
}
