//! The arguments of a stream's consumer.

use broker_metadata::messaging::arguments::parse_age_ms;
use broker_metadata::messaging::queue::QueueDefinition;
use bytes::Bytes;
use wire::amqp::table::ValueView;
use wire::amqp::{Exception, ReplyCode, Table, Value};

use crate::Message;

/// The name of the argument that selects the first message, and of the header with the offset of a delivery.
pub(super) const OFFSET_NAME: &str = "x-stream-offset";

/// Where a consumer starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Start {
    /// At this offset, or at the nearest end of the stream.
    Offset(i64),
    /// At the last batch, which corresponds to RabbitMQ's last chunk.
    LastBatch,
    /// At the first message that was appended at or after this time, in milliseconds since the Unix epoch.
    Time(i64),
}

/// Selects messages by their header `x-stream-filter-value`. Unlike RabbitMQ's Bloom filter, it is exact.
pub(super) struct ValueFilter {
    values: Vec<Bytes>,
    /// Whether a message without that header matches.
    matches_unfiltered: bool,
}

impl Start {
    pub(super) fn parse(arguments: &Table, queue: &QueueDefinition, now_ms: i64) -> Result<Self, Exception> {
        let Some(value) = arguments.get(OFFSET_NAME) else { return Ok(Self::Offset(i64::MAX)) };
        Self::from_value(value, now_ms).ok_or_else(|| {
            let shown = value.as_str().map_or_else(|| format!("{value:?}"), |it| format!("{{longstr,<<\"{it}\">>}}"));
            ReplyCode::PreconditionFailed.because(format!(
                "invalid arg '{OFFSET_NAME}' for queue '{}' in vhost '{}': {{invalid_stream_offset_arg,{shown}}}",
                queue.name, queue.vhost
            ))
        })
    }

    fn from_value(value: &Value, now_ms: i64) -> Option<Self> {
        // An AMQP 1.0 timestamp has milliseconds, which `Value::Timestamp` would lose.
        if let Some(ms) = value.as_str().and_then(|text| text.strip_prefix("timestamp-ms=")) {
            return Some(Self::Time(ms.parse::<i64>().ok()?.max(0)));
        }
        Some(match (value, value.as_str()) {
            (_, Some("first")) => Self::Offset(0),
            (_, Some("last")) => Self::LastBatch,
            (_, Some("next")) => Self::Offset(i64::MAX),
            (_, Some(interval)) => Self::Time(now_ms.saturating_sub(parse_age_ms(interval)?)),
            (Value::Timestamp(seconds), _) => {
                Self::Time(i64::try_from(*seconds).unwrap_or(i64::MAX).saturating_mul(1_000))
            }
            _ => Self::Offset(value.as_integer()?),
        })
    }
}

impl ValueFilter {
    /// Returns `None` unless `x-stream-filter` is a string or an array. As in RabbitMQ, other types are ignored.
    pub(super) fn parse(arguments: &Table) -> Option<Self> {
        let string = |value: &Value| if let Value::String(text) = value { Some(text.clone()) } else { None };
        let values = match arguments.get("x-stream-filter")? {
            Value::Array(values) => values.iter().filter_map(string).collect(),
            value => vec![string(value)?],
        };
        let matches_unfiltered = arguments.get("x-stream-match-unfiltered").and_then(Value::as_bool);
        Some(Self { values, matches_unfiltered: matches_unfiltered.unwrap_or(false) })
    }

    pub(super) fn matches(&self, message: &Message) -> bool {
        match message.properties().header("x-stream-filter-value") {
            Some(ValueView::String(value)) => self.values.iter().any(|wanted| wanted == value),
            _ => self.matches_unfiltered,
        }
    }
}
