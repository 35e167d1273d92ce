//! The filters of a source. Each one is either applied or makes the attach fail.

use broker_filter::JmsSelector;
use wire::amqp::{Table, Value as Field};
use wire::kafka::Str;
use wire_amqp10::{Descriptor, Map, Value, condition};

use crate::failure::{Failure, Result};

const SELECTOR: &str = "apache.org:selector-filter:string";
const SELECTOR_CODE: u64 = 0x0000_468C_0000_0004;
const NO_LOCAL: &str = "apache.org:no-local-filter:list";
const NO_LOCAL_CODE: u64 = 0x0000_468C_0000_0003;

/// The filters that a client has requested.
#[derive(Debug, Default)]
pub(crate) struct Filters {
    pub(crate) selection: Selection,
    /// RabbitMQ's stream filters, as the arguments of a consumer.
    pub(crate) stream: Table,
}

/// The filters of JMS.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Selection {
    /// The text of a valid selector.
    pub(crate) selector: Option<Str>,
    /// Whether messages from the client's own container are left out.
    pub(crate) is_no_local: bool,
}

impl Filters {
    /// Parses a filter set. A filter is identified by its descriptor, or by its key if it has none, as in RabbitMQ.
    ///
    /// # Errors
    /// Fails with `not-implemented` for an unknown filter, and with `invalid-field` for an invalid or repeated one.
    pub(crate) fn parse(filter_set: &Map) -> Result<Self> {
        let (mut filters, mut seen) = (Self::default(), Vec::new());
        for (key, value) in filter_set.items().pairs().filter(|(_, value)| !matches!(value, Value::Null)) {
            let key = key.as_str().unwrap_or_default();
            let (name, value) = match value.described() {
                Some((Descriptor::Code(SELECTOR_CODE), value)) => (SELECTOR, value),
                Some((Descriptor::Code(NO_LOCAL_CODE), value)) => (NO_LOCAL, value),
                Some((Descriptor::Code(_), _)) => return Err(unsupported(key)),
                Some((Descriptor::Symbol(name), value)) => (name, value),
                None => (key, value),
            };
            if seen.contains(&name) {
                return Err(invalid(name, "it is given twice"));
            }
            seen.push(name);
            filters.add(name, value)?;
        }
        Ok(filters)
    }

    fn add(&mut self, name: &str, value: Value<'_>) -> Result {
        let text = |value: Value<'_>| value.as_str().map(Field::from);
        match name {
            SELECTOR => {
                let selector = value.as_str().ok_or_else(|| invalid(name, "expected a string"))?;
                if !selector.trim().is_empty() {
                    JmsSelector::parse_sql(selector).map_err(|error| {
                        Failure::link(condition::INVALID_FIELD, format!("invalid selector {error}"))
                    })?;
                    self.selection.selector = Some(selector.into());
                }
            }
            NO_LOCAL => self.selection.is_no_local = true,
            "rabbitmq:stream-offset-spec" => {
                let offset = match value {
                    Value::Timestamp(ms) => Some(format!("timestamp-ms={ms}").as_str().into()),
                    Value::Ulong(offset) => Some(Field::Long(offset.try_into().unwrap_or(i64::MAX))),
                    _ => text(value).or(value.as_integer().map(Field::Long)),
                };
                let offset =
                    offset.ok_or_else(|| invalid(name, "expected a string, an offset or a timestamp"))?;
                self.stream.set("x-stream-offset", offset);
            }
            "rabbitmq:stream-filter" => {
                let values = match value {
                    Value::List(items) | Value::Array(items) => {
                        items.iter().map(text).collect::<Option<_>>().map(Field::Array)
                    }
                    _ => text(value),
                };
                self.stream.set("x-stream-filter", values.ok_or_else(|| invalid(name, "expected strings"))?);
            }
            "rabbitmq:stream-match-unfiltered" => {
                let flag = value.as_bool().ok_or_else(|| invalid(name, "expected a Boolean value"))?;
                self.stream.set("x-stream-match-unfiltered", flag);
            }
            _ => return Err(unsupported(name)),
        }
        Ok(())
    }
}

impl Selection {
    /// Returns the filter set with which Qpid JMS would request this selection.
    pub(crate) fn to_filter_set(&self) -> Map {
        Map::build(&mut |writer| {
            if let Some(selector) = &self.selector {
                writer
                    .value(Value::Symbol("jms-selector"))
                    .descriptor(SELECTOR_CODE)
                    .value(Value::String(selector));
            }
            if self.is_no_local {
                writer.value(Value::Symbol("no-local")).descriptor(NO_LOCAL_CODE).list(&mut |_| {});
            }
        })
    }
}

fn invalid(name: &str, reason: &str) -> Failure {
    Failure::link(condition::INVALID_FIELD, format!("invalid filter '{name}': {reason}"))
}

fn unsupported(name: &str) -> Failure {
    let reason = format!("filter '{name:.100}' is not supported; use a JMS selector ({SELECTOR})");
    Failure::link(condition::NOT_IMPLEMENTED, reason)
}
