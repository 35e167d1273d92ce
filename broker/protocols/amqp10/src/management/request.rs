//! The bodies and statuses of management requests and responses.

use broker_metadata::messaging::arguments::check_name;
use broker_metadata::messaging::exchange::is_reserved_name;
use wire::amqp::table;
use wire::amqp::{Exception, ReplyCode, Table};
use wire::kafka::Str;
use wire_amqp10::{Items, Sections, Value, Writer};

use crate::address::percent_decode;

pub(super) type Result<T = Response> = std::result::Result<T, Rejection>;

/// An HTTP status with one encoded value.
pub(super) struct Response {
    pub(super) status: u16,
    pub(super) body: Vec<u8>,
}

/// The reason why a request has no effect.
pub(super) enum Rejection {
    /// The client gets this status and text.
    Status(u16, String),
    /// The client lacks a permission. RabbitMQ's clients report a security error only if this ends the session.
    Denied(String),
}

/// The map in the body of a request. A null value counts as absent.
pub(super) struct Fields<'a>(Items<'a>);

impl Response {
    pub(super) fn new(status: u16, value: Value<'_>) -> Self {
        let mut body = Vec::new();
        value.encode(&mut body);
        Self { status, body }
    }

    pub(super) fn no_content() -> Self {
        Self::new(204, Value::Null)
    }
}

impl Rejection {
    pub(super) fn bad_request(reason: impl Into<String>) -> Self {
        Self::Status(400, reason.into())
    }

    /// Converts the failure to declare or delete the queue or exchange `name`.
    pub(super) fn of_change(name: &str, error: Exception) -> Self {
        match error.code {
            ReplyCode::AccessRefused if is_reserved_name(name) => Self::Status(403, error.reason),
            ReplyCode::PreconditionFailed => Self::Status(409, error.reason),
            _ => error.into(),
        }
    }
}

impl From<Exception> for Rejection {
    fn from(error: Exception) -> Self {
        let status = match error.code {
            ReplyCode::AccessRefused => return Self::Denied(error.reason),
            ReplyCode::NotFound => 404,
            ReplyCode::ConnectionForced | ReplyCode::InternalError | ReplyCode::ResourceError => 503,
            _ => 400,
        };
        Self::Status(status, error.reason)
    }
}

impl<'a> Fields<'a> {
    /// Reads the body of a request, which may have only the `known` keys and `arguments`.
    pub(super) fn of(request: &Sections<'a>, known: &[&str]) -> Result<Self> {
        let Ok(Value::Map(items)) = request.body_value() else {
            return Err(Rejection::bad_request("the body must be a map"));
        };
        let mut keys = items.pairs().map(|(key, _)| key.as_str().unwrap_or_default());
        match keys.find(|key| *key != "arguments" && !known.contains(key)) {
            Some(key) => Err(Rejection::bad_request(format!("unknown field '{key}'"))),
            None => Ok(Self(items)),
        }
    }

    pub(super) fn flag(&self, key: &str, default: bool) -> Result<bool> {
        self.get(key).map_or(Ok(default), |value| value.as_bool().ok_or_else(|| mistyped(key, "a boolean")))
    }

    pub(super) fn name(&self, key: &str) -> Result<Option<Str>> {
        self.get(key)
            .map(|value| to_name(value.as_str().ok_or_else(|| mistyped(key, "a string"))?))
            .transpose()
    }

    pub(super) fn arguments(&self) -> Result<Table> {
        let items = match self.get("arguments") {
            None => Items::default(),
            Some(Value::Map(items)) => items,
            Some(_) => return Err(mistyped("arguments", "a map")),
        };
        let mut table = Table::default();
        for (key, value) in items.pairs() {
            let key = to_name(key.as_str().ok_or_else(|| mistyped("arguments", "a map with string keys"))?)?;
            let value =
                value.to_field().ok_or_else(|| mistyped(&key, "of a type that AMQP 0-9-1 also has"))?;
            table.0.push((key, value));
        }
        Ok(table)
    }

    fn get(&self, key: &str) -> Option<Value<'a>> {
        self.0.get(key).filter(|value| !matches!(value, Value::Null))
    }
}

/// Decodes a percent-encoded name or binding key.
pub(super) fn decode_name(text: &str) -> Result<Str> {
    to_name(&percent_decode(text).ok_or_else(|| mistyped(text, "UTF-8"))?)
}

/// Writes entries of a map, followed by `arguments`. The keys are strings, because clients do not find symbols.
pub(super) fn put_fields(map: &mut Writer<'_>, fields: &[(&str, Value<'_>)], arguments: &Table) {
    for (key, value) in fields {
        map.value(Value::String(key)).value(*value);
    }
    map.value(Value::String("arguments")).map(&mut |map| {
        for (key, value) in table::entries(&arguments.to_bytes()) {
            map.value(Value::String(&String::from_utf8_lossy(key))).field(&value);
        }
    });
}

fn to_name(text: &str) -> Result<Str> {
    check_name("a name or key", text)?;
    if text.contains(['\r', '\n']) {
        return Err(Rejection::bad_request(format!("{text:?} contains a line break")));
    }
    Ok(text.into())
}

fn mistyped(key: &str, expected: &str) -> Rejection {
    Rejection::bad_request(format!("'{key}' must be {expected}"))
}
