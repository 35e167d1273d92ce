//! The JMS headers and properties of a message, with the values that Qpid JMS shows to an application.
//!
//! A message from an AMQP 1.0 client is read from its original sections, and any other from its 0-9-1 properties. A
//! property whose type does not exist in JMS is null.

use std::cell::OnceCell;
use std::fmt::Write as _;

use wire::amqp::Value as Field;
use wire::amqp::properties::{PERSISTENT, Properties};
use wire::amqp::table::ValueView;
use wire_amqp10::{Sections, Value as Amqp10};

use crate::value::{Number, Value};

const DEFAULT_PRIORITY: u8 = 4;
/// The prefixes that mark the AMQP type of an ID (AMQP JMS Mapping 1.0, section 3.2.1.1).
const ID_TYPES: [&str; 5] =
    ["ID:AMQP_BINARY:", "ID:AMQP_NO_PREFIX:", "ID:AMQP_STRING:", "ID:AMQP_ULONG:", "ID:AMQP_UUID:"];

/// A message for which a selector is evaluated.
pub(crate) struct JmsMessage<'a> {
    properties: &'a Properties<'a>,
    sections: Option<Sections<'a>>,
    /// The text of an ID that differs from its AMQP value.
    message_id: OnceCell<String>,
    correlation_id: OnceCell<String>,
}

impl<'a> JmsMessage<'a> {
    pub(crate) fn new(properties: &'a Properties<'a>) -> Self {
        let sections = properties.envelope.and_then(|envelope| Some(Sections::of_envelope(envelope).ok()?.0));
        Self { properties, sections, message_id: OnceCell::new(), correlation_id: OnceCell::new() }
    }

    /// Returns the value of an identifier.
    pub(crate) fn get(&self, name: &str) -> Option<Value<'_>> {
        // The broker verifies the property `user_id`, but no header.
        let header = || field_value(self.properties.header(name).filter(|_| name != "JMSXUserID")?);
        match &self.sections {
            // The headers include annotations, such as the reason for dead-lettering.
            Some(sections) => self.original(sections, name).or_else(header),
            // `rabbitmq-jms` writes the JMS headers under their own names.
            None => header().or_else(|| self.converted(name)),
        }
    }

    fn original(&self, sections: &Sections<'a>, name: &str) -> Option<Value<'_>> {
        Some(match name {
            "JMSMessageID" => id_text(sections.message_id()?, true, &self.message_id),
            "JMSCorrelationID" => id_text(sections.correlation_id()?, false, &self.correlation_id),
            "JMSDeliveryMode" => delivery_mode(sections.header.durable),
            "JMSPriority" => priority(sections.header.priority),
            "JMSTimestamp" => integer(sections.creation_time().unwrap_or(0)),
            "JMSExpiration" => integer(sections.absolute_expiry_time().unwrap_or(0)),
            "JMSType" => Value::Text(sections.subject()?.as_bytes()),
            "JMSXUserID" => Value::Text(sections.user_id()?),
            "JMSXGroupID" => Value::Text(sections.group_id()?.as_bytes()),
            "JMSXGroupSeq" => integer(sections.group_sequence()?.into()),
            _ => match sections.application_property(name)? {
                Amqp10::String(text) | Amqp10::Symbol(text) => Value::Text(text.as_bytes()),
                Amqp10::Bool(value) => Value::Boolean(value),
                Amqp10::Float(value) => Value::Number(Number::finite(value.into())?),
                Amqp10::Double(value) => Value::Number(Number::finite(value)?),
                other => integer(other.as_integer()?),
            },
        })
    }

    fn converted(&self, name: &str) -> Option<Value<'_>> {
        let properties = self.properties;
        let id = |bytes: &'a [u8]| str::from_utf8(bytes).map_or(Amqp10::Binary(bytes), Amqp10::String);
        Some(match name {
            "JMSMessageID" => id_text(id(properties.message_id?), true, &self.message_id),
            "JMSCorrelationID" => id_text(id(properties.correlation_id?), false, &self.correlation_id),
            "JMSDeliveryMode" => delivery_mode(properties.delivery_mode == Some(PERSISTENT)),
            "JMSPriority" => priority(properties.priority),
            "JMSTimestamp" => {
                integer(i64::try_from(properties.timestamp.unwrap_or(0)).ok()?.checked_mul(1_000)?)
            }
            "JMSExpiration" => integer(0),
            "JMSType" => Value::Text(properties.kind?),
            "JMSXUserID" => Value::Text(properties.user_id?),
            _ => return None,
        })
    }
}

/// Converts the value of an AMQP 0-9-1 header.
pub(crate) fn field_value(field: ValueView<'_>) -> Option<Value<'_>> {
    match field {
        ValueView::String(text) => Some(Value::Text(text)),
        ValueView::Scalar(Field::Boolean(value)) => Some(Value::Boolean(value)),
        ValueView::Scalar(Field::Float(value)) => Number::finite(value.into()).map(Value::Number),
        ValueView::Scalar(Field::Double(value)) => Number::finite(value).map(Value::Number),
        other => other.as_integer().map(integer),
    }
}

/// Returns the JMS form of an ID. Only a message ID needs the prefix `ID:` if it is a string.
fn id_text<'a>(id: Amqp10<'a>, needs_prefix: bool, buffer: &'a OnceCell<String>) -> Value<'a> {
    let text = match id {
        Amqp10::Ulong(number) => format!("ID:AMQP_ULONG:{number}"),
        Amqp10::Uuid(bytes) => {
            let groups = [0..4, 4..6, 6..8, 8..10, 10..16].map(|group| hex(&bytes[group]));
            format!("ID:AMQP_UUID:{}", groups.join("-").to_ascii_lowercase())
        }
        Amqp10::Binary(bytes) => format!("ID:AMQP_BINARY:{}", hex(bytes)),
        other => match other.as_str().unwrap_or_default() {
            text if ID_TYPES.iter().any(|prefix| text.starts_with(prefix)) => {
                format!("ID:AMQP_STRING:{text}")
            }
            text if needs_prefix && !text.starts_with("ID:") => format!("ID:AMQP_NO_PREFIX:{text}"),
            text => return Value::Text(text.as_bytes()),
        },
    };
    Value::Text(buffer.get_or_init(|| text).as_bytes())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02X}");
        text
    })
}

fn delivery_mode(is_persistent: bool) -> Value<'static> {
    Value::Text(if is_persistent { "PERSISTENT" } else { "NON_PERSISTENT" }.as_bytes())
}

fn priority(priority: Option<u8>) -> Value<'static> {
    integer(priority.unwrap_or(DEFAULT_PRIORITY).min(9).into())
}

fn integer(value: i64) -> Value<'static> {
    Value::Number(Number::Integer(value))
}
