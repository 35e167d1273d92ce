//! The typed parameters of endpoints: their JSON Schema, their validation, and their place on the command line.

use serde_json::{Value, json};

/// The maximum length of a name. With percent-encoding, ten of them fit the admin port's limit of 64 KiB on a URL.
const TEXT_CHARACTERS_MAX: usize = 512;
/// The maximum length of a value in a body. In UTF-8, it always fits a string of the Kafka protocol.
const LONG_TEXT_CHARACTERS_MAX: usize = 8000;

/// The type of a parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A string that is not empty.
    Name,
    /// A string that may be empty.
    Text,
    /// Like `Text`, but possibly too long for a URL.
    LongText,
    /// Like `Name`, but never part of a command line.
    Password,
    /// An integer in the inclusive range.
    Integer(i64, i64),
    Boolean,
    OneOf(&'static [&'static str]),
    /// A list of at least one of the words. A query separates them with commas.
    SomeOf(&'static [&'static str]),
    /// An object of settings.
    Settings,
    /// An object of at least one setting, in which null resets a setting.
    Changes,
    /// An object of AMQP arguments, which keep their JSON types.
    Arguments,
}

/// A segment of the path, a member of the body, or a query parameter.
#[derive(Debug, Clone, Copy)]
pub(super) struct Parameter {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) description: &'static str,
    pub(super) is_required: bool,
    /// The command's long option, with underscores for hyphens, or `None` for a positional argument.
    option: Option<&'static str>,
}

/// The arguments of a command. Options have the form `--name=value`, and positional arguments follow `--`, so no
/// value can be taken for an option.
#[derive(Default)]
pub(super) struct CommandLine {
    pub(super) options: Vec<String>,
    pub(super) positionals: Vec<String>,
    pub(super) password: Option<String>,
}

/// Returns an optional parameter for the option of the same name.
pub(super) const fn option(name: &'static str, kind: Kind, description: &'static str) -> Parameter {
    Parameter { name, kind, description, is_required: false, option: Some(name) }
}

/// Returns a required parameter for the next positional argument.
pub(super) const fn argument(name: &'static str, kind: Kind, description: &'static str) -> Parameter {
    Parameter { name, kind, description, is_required: true, option: None }
}

impl Parameter {
    pub(super) const fn optional(self) -> Self {
        Self { is_required: false, ..self }
    }

    pub(super) const fn required(self) -> Self {
        Self { is_required: true, ..self }
    }

    pub(super) const fn passed_as(self, option: &'static str) -> Self {
        Self { option: Some(option), ..self }
    }

    /// Appends a value that the parameter's kind [accepts](Kind::accepts).
    pub(super) fn append(&self, value: &Value, line: &mut CommandLine) {
        let option = self.option.map(|name| format!("--{}", name.replace('_', "-")));
        let mut words = Vec::new();
        match value {
            _ if self.kind == Kind::Password => line.password = Some(plain_text(value)),
            Value::Bool(is_set) => line.options.extend(option.clone().filter(|_| *is_set)),
            Value::Array(items) => words.push(items.iter().map(plain_text).collect::<Vec<_>>().join(",")),
            Value::Object(members) => {
                for (key, value) in members {
                    match value {
                        Value::Null => line.options.push(format!("--unset={key}")),
                        _ if self.kind == Kind::Arguments => words.push(format!("{key}={value}")),
                        _ => words.push(format!("{key}={}", plain_text(value))),
                    }
                }
            }
            _ => words.push(plain_text(value)),
        }
        match option {
            Some(option) => line.options.extend(words.iter().map(|word| format!("{option}={word}"))),
            None => line.positionals.extend(words),
        }
    }
}

impl Kind {
    /// Converts the text of a query parameter. Text that does not convert stays a string.
    pub(super) fn parse(self, text: &str) -> Value {
        match self {
            Self::Integer(..) => text.parse::<i64>().map_or_else(|_| text.into(), Value::from),
            Self::Boolean => text.parse::<bool>().map_or_else(|_| text.into(), Value::from),
            Self::SomeOf(_) => text.split(',').collect(),
            _ => text.into(),
        }
    }

    /// Returns whether a value satisfies the [schema](Self::schema).
    pub(super) fn accepts(self, value: &Value) -> bool {
        let fits = |text: &str| text.chars().count() <= TEXT_CHARACTERS_MAX;
        let is_member = |(key, value): (&String, &Value)| {
            let is_scalar = value.is_number() || value.is_boolean() || Self::LongText.accepts(value);
            let is_key = !key.is_empty() && !key.contains('=') && fits(key);
            is_key && (is_scalar || (value.is_null() && self == Self::Changes))
        };
        match (self, value) {
            (Self::Name | Self::Password, Value::String(text)) => !text.is_empty() && fits(text),
            (Self::Text, Value::String(text)) => fits(text),
            (Self::LongText, Value::String(text)) => text.chars().count() <= LONG_TEXT_CHARACTERS_MAX,
            (Self::Integer(min, max), _) => {
                value.as_i64().is_some_and(|number| (min..=max).contains(&number))
            }
            (Self::Boolean, _) => value.is_boolean(),
            (Self::OneOf(words), Value::String(word)) => words.contains(&word.as_str()),
            (Self::SomeOf(words), Value::Array(items)) => {
                !items.is_empty() && items.iter().all(|item| Self::OneOf(words).accepts(item))
            }
            (Self::Changes, Value::Object(members)) => !members.is_empty() && members.iter().all(is_member),
            (Self::Settings | Self::Arguments, Value::Object(members)) => members.iter().all(is_member),
            _ => false,
        }
    }

    /// Describes the valid values, for an error message.
    pub(super) fn expected(self) -> String {
        match self {
            Self::Name | Self::Password => format!("a string of 1 to {TEXT_CHARACTERS_MAX} characters"),
            Self::LongText => format!("a string of at most {LONG_TEXT_CHARACTERS_MAX} characters"),
            Self::Text => format!("a string of at most {TEXT_CHARACTERS_MAX} characters"),
            Self::Integer(min, max) => format!("an integer from {min} to {max}"),
            Self::Boolean => "true or false".to_owned(),
            Self::OneOf(words) => format!("one of {}", words.join(", ")),
            Self::SomeOf(words) => format!("a list of {}", words.join(", ")),
            Self::Settings | Self::Arguments => "an object of strings, numbers and booleans".to_owned(),
            Self::Changes => "a non-empty object of strings, numbers, booleans and nulls".to_owned(),
        }
    }

    /// Returns the JSON Schema of the valid values.
    pub(super) fn schema(self) -> Value {
        let object = |types: &[&str], members_min: usize| {
            json!({
                "type": "object",
                "minProperties": members_min,
                "propertyNames": { "pattern": "^[^=]+$", "maxLength": TEXT_CHARACTERS_MAX },
                "additionalProperties": { "type": types, "maxLength": LONG_TEXT_CHARACTERS_MAX },
            })
        };
        match self {
            Self::Name | Self::Password => {
                json!({ "type": "string", "minLength": 1, "maxLength": TEXT_CHARACTERS_MAX })
            }
            Self::LongText => json!({ "type": "string", "maxLength": LONG_TEXT_CHARACTERS_MAX }),
            Self::Text => json!({ "type": "string", "maxLength": TEXT_CHARACTERS_MAX }),
            Self::Integer(min, max) => json!({ "type": "integer", "minimum": min, "maximum": max }),
            Self::Boolean => json!({ "type": "boolean" }),
            Self::OneOf(words) => json!({ "type": "string", "enum": words }),
            Self::SomeOf(words) => {
                json!({ "type": "array", "minItems": 1, "items": Self::OneOf(words).schema() })
            }
            Self::Settings | Self::Arguments => object(&["string", "number", "boolean"], 0),
            Self::Changes => object(&["string", "number", "boolean", "null"], 1),
        }
    }
}

fn plain_text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}
