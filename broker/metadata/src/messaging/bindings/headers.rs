//! The rule of a binding from a headers exchange.

use wire::amqp::table::{self, ValueView};
use wire::amqp::{Table, Value};
use wire::kafka::Str;

const X_MATCH: &str = "x-match";

/// The headers that a binding requires.
#[derive(Debug)]
pub(super) struct HeaderMatch {
    /// Whether every one of `expected` must match, or at least one.
    needs_all: bool,
    expected: Vec<(Str, Value)>,
}

impl HeaderMatch {
    /// Interprets the arguments of a binding. The error is RabbitMQ's text for an invalid `x-match`.
    pub(super) fn parse(arguments: &Table) -> Result<Self, String> {
        let (needs_all, includes_x) = match arguments.get(X_MATCH) {
            None => (true, false),
            Some(Value::String(mode)) => match &*String::from_utf8_lossy(mode) {
                "all" => (true, false),
                "any" => (false, false),
                "all-with-x" => (true, true),
                "any-with-x" => (false, true),
                other => {
                    return Err(format!(
                        "Invalid x-match field value <<\"{other}\">>; expected all, any, all-with-x, or any-with-x"
                    ));
                }
            },
            Some(_) => return Err("Invalid x-match field type; expected longstr".to_owned()),
        };
        let is_compared = |name: &str| name != X_MATCH && (includes_x || !name.starts_with("x-"));
        let expected = arguments.0.iter().filter(|(name, _)| is_compared(name)).cloned().collect();
        Ok(Self { needs_all, expected })
    }

    /// Returns whether an encoded table of headers satisfies the rule.
    pub(super) fn matches(&self, headers: &[u8]) -> bool {
        let is_met = |(name, expected): &(Str, Value)| {
            table::find(headers, name).is_some_and(|actual| is_match(expected, &actual))
        };
        if self.needs_all { self.expected.iter().all(is_met) } else { self.expected.iter().any(is_met) }
    }
}

/// Compares values but not their types, as RabbitMQ does. A void value requires only that the header exists.
fn is_match(expected: &Value, actual: &ValueView<'_>) -> bool {
    match (expected, actual) {
        (Value::Void, _) => true,
        (
            Value::String(expected) | Value::Bytes(expected),
            ValueView::String(actual) | ValueView::Bytes(actual),
        ) => expected == actual,
        (_, ValueView::Scalar(actual)) => match (expected.as_integer(), actual.as_integer()) {
            (Some(expected), Some(actual)) => expected == actual,
            _ => {
                expected == actual
                    || as_float(expected).is_some_and(|number| Some(number) == as_float(actual))
            }
        },
        (Value::Array(_) | Value::Table(_), _) => actual.to_value().is_ok_and(|actual| actual == *expected),
        _ => false,
    }
}

fn as_float(value: &Value) -> Option<f64> {
    match *value {
        Value::Float(number) => Some(number.into()),
        Value::Double(number) => Some(number),
        _ => value.as_integer().map(|number| number as f64),
    }
}
