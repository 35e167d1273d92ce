//! Converts values to and from the field tables of AMQP 0-9-1.

use std::collections::BTreeSet;

use bytes::Bytes;
use wire::amqp::table::{self, ValueView};
use wire::amqp::{Table, Value as Field};

use crate::value::{Items, Value};
use crate::writer::Writer;

impl Value<'_> {
    /// Returns the closest AMQP 0-9-1 value, or `None` for a decimal, a described value or a time before 1970.
    ///
    /// Timestamps lose their milliseconds. Characters, UUIDs and integers above `i64::MAX` become strings. Compound
    /// values lose the items that have no counterpart.
    pub fn to_field(&self) -> Option<Field> {
        let text = |text: String| Field::String(text.into());
        Some(match *self {
            Self::Null => Field::Void,
            Self::Bool(value) => Field::Boolean(value),
            Self::Ubyte(value) => Field::UnsignedByte(value),
            Self::Ushort(value) => Field::Int(value.into()),
            Self::Uint(value) => Field::Long(value.into()),
            Self::Ulong(value) => i64::try_from(value).map_or_else(|_| text(value.to_string()), Field::Long),
            Self::Byte(value) => Field::Byte(value),
            Self::Short(value) => Field::Short(value),
            Self::Int(value) => Field::Int(value),
            Self::Long(value) => Field::Long(value),
            Self::Float(value) => Field::Float(value),
            Self::Double(value) => Field::Double(value),
            Self::Char(value) => text(char::from_u32(value)?.to_string()),
            Self::Timestamp(time_ms) => Field::Timestamp(u64::try_from(time_ms).ok()? / 1_000),
            Self::Uuid(uuid) => text(uuid_to_urn(uuid)),
            Self::Binary(bytes) => Field::Bytes(Bytes::copy_from_slice(bytes)),
            Self::String(text) | Self::Symbol(text) => text.into(),
            Self::List(items) | Self::Array(items) => {
                Field::Array(items.iter().filter_map(|item| item.to_field()).collect())
            }
            Self::Map(items) => Field::Table(items.to_table()),
            Self::Decimal(_) | Self::Described(..) => return None,
        })
    }
}

impl Items<'_> {
    /// Converts a map with [`Value::to_field`]. It omits entries whose key is not a text of at most 255 bytes.
    pub fn to_table(self) -> Table {
        let entries =
            self.pairs().filter_map(|(key, value)| Some((short(key.as_str())?.into(), value.to_field()?)));
        Table(entries.collect())
    }
}

impl Writer<'_> {
    /// Appends a value of a validated AMQP 0-9-1 table. Arrays become lists, tables become maps with symbols as keys,
    /// and decimals become doubles.
    pub fn field(&mut self, field: &ValueView<'_>) -> &mut Self {
        match *field {
            ValueView::String(bytes) => self.value(text_or_binary(bytes)),
            ValueView::Bytes(bytes) => self.value(Value::Binary(bytes)),
            ValueView::Array(encoded) => self.list(&mut |list| {
                for element in table::elements(encoded) {
                    list.field(&element);
                }
            }),
            ValueView::Table(encoded) => self.map(&mut |map| {
                for (name, value) in unique_entries(encoded, |_| true) {
                    let key = if name.is_ascii() { Value::Symbol(name) } else { Value::String(name) };
                    map.value(key).field(&value);
                }
            }),
            ValueView::Scalar(ref scalar) => self.value(match *scalar {
                Field::Boolean(value) => Value::Bool(value),
                Field::Byte(value) => Value::Byte(value),
                Field::UnsignedByte(value) => Value::Ubyte(value),
                Field::Short(value) => Value::Short(value),
                Field::Int(value) => Value::Int(value),
                Field::Long(value) => Value::Long(value),
                Field::Float(value) => Value::Float(value),
                Field::Double(value) => Value::Double(value),
                Field::Decimal(scale, digits) => {
                    Value::Double(f64::from(digits as i32) / 10_f64.powi(scale.into()))
                }
                Field::Timestamp(seconds) => timestamp(seconds),
                _ => Value::Null,
            }),
        }
    }
}

/// Returns the first entry for each wanted UTF-8 name, because a table may repeat a name and a map may not.
pub(crate) fn unique_entries(
    encoded: &[u8],
    is_wanted: fn(&str) -> bool,
) -> impl Iterator<Item = (&str, ValueView<'_>)> {
    let mut seen = BTreeSet::new();
    table::entries(encoded).filter_map(move |(name, value)| {
        let name = str::from_utf8(name).ok()?;
        (is_wanted(name) && seen.insert(name)).then_some((name, value))
    })
}

/// Returns the text if it fits into a short string of AMQP 0-9-1.
pub(crate) fn short(text: Option<&str>) -> Option<&str> {
    text.filter(|text| u8::try_from(text.len()).is_ok())
}

pub(crate) fn text_or_binary(bytes: &[u8]) -> Value<'_> {
    str::from_utf8(bytes).map_or(Value::Binary(bytes), Value::String)
}

pub(crate) fn timestamp(seconds: u64) -> Value<'static> {
    Value::Timestamp((seconds as i64).saturating_mul(1_000))
}

/// Returns the URN of a UUID (RFC 4122, section 3).
pub(crate) fn uuid_to_urn(uuid: [u8; 16]) -> String {
    let hex = format!("{:032x}", u128::from_be_bytes(uuid));
    format!("urn:uuid:{}-{}-{}-{}-{}", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..])
}

/// The inverse of [`uuid_to_urn`]. It rejects other spellings, which would not survive a round trip.
pub(crate) fn uuid_from_urn(urn: &[u8]) -> Option<[u8; 16]> {
    let hex = str::from_utf8(urn.strip_prefix(b"urn:uuid:")?).ok()?.replace('-', "");
    let uuid = u128::from_str_radix(&hex, 16).ok()?.to_be_bytes();
    (uuid_to_urn(uuid).as_bytes() == urn).then_some(uuid)
}
