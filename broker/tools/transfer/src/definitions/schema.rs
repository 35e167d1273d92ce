//! Checks a file against the JSON Schema of the format, which also supplies the types and defaults of the fields.
//!
//! Only the keywords that `schema.json` uses are implemented. Unlike a general validator, this converts a scalar to the
//! type of its field, so that a topic can be named `2024` without quotes.

use std::sync::LazyLock;

use serde_json::{Map, Value};

use super::yaml::{self, Content, Node, Problem};

/// The JSON Schema of a file of definitions.
pub(super) const SCHEMA: &str = include_str!("schema.json");

static ROOT: LazyLock<Value> = LazyLock::new(|| {
    serde_json::from_str(SCHEMA).unwrap_or_else(|error| unreachable!("the schema is not JSON: {error}"))
});

/// Returns the content of a valid file, with the defaults filled in.
pub(super) fn read(file: &Node) -> Result<Value, Problem> {
    convert(file, "the file", &ROOT)
}

/// Removes the fields of a definition that have their default value.
pub(super) fn remove_defaults(kind: &str, fields: &mut Map<String, Value>) {
    remove_defaults_of(&ROOT["$defs"]["definition"]["properties"][kind], fields);
}

fn remove_defaults_of(schema: &Value, fields: &mut Map<String, Value>) {
    fields.retain(|name, value| {
        let Some(field) = schema["properties"].get(name).map(resolve) else { return true };
        if let Value::Object(members) = value {
            remove_defaults_of(field, members);
        }
        field["default"] != *value
    });
}

fn resolve(schema: &Value) -> &Value {
    let name = schema["$ref"].as_str().and_then(|path| path.strip_prefix("#/$defs/"));
    name.map_or(schema, |name| &ROOT["$defs"][name])
}

/// Returns the strings of a keyword that has one or a list.
fn words(keyword: &Value) -> impl Iterator<Item = &str> {
    keyword.as_array().map_or(std::slice::from_ref(keyword), Vec::as_slice).iter().filter_map(Value::as_str)
}

/// Converts the value of the field `name`. No error repeats the value, which might be a password.
fn convert(node: &Node, name: &str, schema: &Value) -> Result<Value, Problem> {
    let schema = resolve(schema);
    let allows = |kind: &str| words(&schema["type"]).any(|each| each == kind);
    let converted = match &node.content {
        Content::Null => allows("null").then_some(Value::Null),
        Content::Map(_) if allows("object") => return convert_object(node, name, schema),
        Content::List(items) if allows("array") => {
            let name = format!("an element of {name}");
            return items.iter().map(|item| convert(item, &name, &schema["items"])).collect();
        }
        Content::Map(_) | Content::List(_) => None,
        Content::Plain(text) | Content::Quoted(text) if schema.get("enum").is_some() => {
            words(&schema["enum"]).find(|word| word.eq_ignore_ascii_case(text)).map(Value::from)
        }
        Content::Plain(text) | Content::Quoted(text) if allows("string") => Some(text.as_str().into()),
        Content::Plain(text) | Content::Quoted(text) if allows("integer") => {
            let (min, max) = (schema["minimum"].as_i64(), schema["maximum"].as_i64());
            let range = min.unwrap_or(i64::MIN)..=max.unwrap_or(i64::MAX);
            text.parse::<i64>().ok().filter(|number| range.contains(number)).map(Value::from)
        }
        Content::Plain(text) | Content::Quoted(text) => {
            text.to_lowercase().parse::<bool>().ok().filter(|_| allows("boolean")).map(Value::from)
        }
    };
    converted.ok_or_else(|| node.problem(format!("{name:.100} must be {}", expectation(schema))))
}

fn convert_object(node: &Node, name: &str, schema: &Value) -> Result<Value, Problem> {
    let (Content::Map(members), Some(others)) = (&node.content, schema.get("additionalProperties")) else {
        return Ok(node.to_json());
    };
    let known = || schema["properties"].as_object().into_iter().flatten();
    let mut object = Map::new();
    for (key, member) in members {
        // In `password: {secret}`, the value is a key.
        let shown = if name == "password" { "" } else { yaml::field_name(key) };
        let Some(field) = schema["properties"].get(key).or(others.is_object().then_some(others)) else {
            let nearest = broker_config::nearest(shown, known().map(|(key, _)| key.as_str()));
            // A word without a value, or beside a password, may be a password or the part of one that follows a comma.
            let is_word = (matches!(member.content, Content::Null) || members.contains_key("password"))
                && nearest.is_none()
                && schema["properties"].get(shown).is_none();
            let shown = if is_word { "" } else { shown };
            let advice = match nearest.filter(|_| !shown.is_empty()) {
                _ if !shown.is_empty() && shown != key => {
                    "a colon and a space must follow the name".to_owned()
                }
                Some(nearest) => format!("did you mean '{nearest}'?"),
                None => format!("expected {}", field_names(schema)),
            };
            let rest = if shown == key { "" } else { "..." };
            return Err(
                member.problem(format!("{name} cannot have the field '{shown:.100}{rest}'; {advice}"))
            );
        };
        if key == "user" && matches!(member.content, Content::Map(_)) {
            check_user(member)?;
        }
        if (name, key.as_str()) == ("broker_config", "name")
            && let Content::Plain(text) | Content::Quoted(text) = &member.content
            && !text.chars().all(|it| it.is_ascii_alphanumeric() || "._-".contains(it))
        {
            return Err(member.problem("the name of a setting has only letters, digits and . _ -"));
        }
        object
            .insert(key.clone(), convert(member, if shown.is_empty() { "the value" } else { shown }, field)?);
    }
    if let Some(missing) = words(&schema["required"]).find(|key| !object.contains_key(*key)) {
        return Err(node.problem(format!("{name} needs the field '{missing}'")));
    }
    let (count, max) = (object.len() as u64, schema["maxProperties"].as_u64());
    if count < schema["minProperties"].as_u64().unwrap_or(0) || max.is_some_and(|max| count > max) {
        let amount = if max.is_some() { "exactly" } else { "at least" };
        return Err(node.problem(format!("{name} needs {amount} one of {}", field_names(schema))));
    }
    for (key, field) in known().filter(|(key, _)| !members.contains_key(*key)) {
        object.extend(resolve(field).get("default").map(|default| (key.clone(), default.clone())));
    }
    Ok(object.into())
}

/// Rejects the values of a user that may have absorbed a password, because later errors repeat names.
fn check_user(node: &Node) -> Result<(), Problem> {
    match &node.content {
        Content::Plain(text) if text.contains(char::is_whitespace) => {
            Err(node.problem(yaml::MISSING_SEPARATOR))
        }
        Content::Plain(text) | Content::Quoted(text)
            if text.contains("password:") || text.contains("password=") =>
        {
            Err(node.problem("a value has the field password in it; check the commas and quotes"))
        }
        Content::List(items) => items.iter().try_for_each(check_user),
        Content::Map(members) => members.values().try_for_each(check_user),
        _ => Ok(()),
    }
}

fn field_names(schema: &Value) -> String {
    let names = schema["properties"].as_object().into_iter().flatten().map(|(name, _)| name.as_str());
    names.collect::<Vec<_>>().join(", ")
}

fn expectation(schema: &Value) -> String {
    match words(&schema["type"]).next() {
        _ if schema.get("enum").is_some() => {
            format!("one of {}", words(&schema["enum"]).collect::<Vec<_>>().join(", "))
        }
        Some("object") if schema.get("properties").is_some() => {
            format!("an object with fields from: {}", field_names(schema))
        }
        Some("object") => "an object".to_owned(),
        Some("array") => "a list".to_owned(),
        Some("integer") if schema.get("minimum").is_some() => {
            format!("an integer from {} to {}", schema["minimum"], schema["maximum"])
        }
        Some("integer") => "an integer".to_owned(),
        Some("boolean") => "true or false".to_owned(),
        _ => "a single value".to_owned(),
    }
}
