//! Field tables, with the type codes of RabbitMQ's errata.
//!
//! A [`Table`] owns its contents. The headers of a message stay encoded, and [`entries`] reads them without
//! allocating. In both cases, an encoded table excludes its length prefix.
//!
//! Some clients cannot decode the types `u`, `i`, `U` and `L`, so those are read as signed types that hold their
//! values, and are never written.

use bytes::Bytes;

use super::field::{Cursor, DecodeError, put_long_string, put_short_string, put_sized};
use crate::kafka::Str;

/// The depth to which tables and arrays may be nested.
pub const DEPTH_MAX: usize = 32;

/// A field table. The entries keep their order.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Table(pub Vec<(Str, Value)>);

/// A value in a table or an array. Each variant is documented with its type code.
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    /// `t`.
    Boolean(bool),
    /// `b`.
    Byte(i8),
    /// `B`.
    UnsignedByte(u8),
    /// `s`.
    Short(i16),
    /// `I`.
    Int(i32),
    /// `l`.
    Long(i64),
    /// `f`.
    Float(f32),
    /// `d`.
    Double(f64),
    /// `D`: the number of decimal places, and the digits.
    Decimal(u8, u32),
    /// `S`. It is usually UTF-8.
    String(Bytes),
    /// `x`.
    Bytes(Bytes),
    /// `T`, in seconds since the Unix epoch.
    Timestamp(u64),
    /// `A`.
    Array(Vec<Value>),
    /// `F`.
    Table(Table),
    /// `V`.
    Void,
}

/// A value that borrows from its encoded table.
#[derive(Debug, Clone, PartialEq)]
pub enum ValueView<'a> {
    /// A value of fixed size: a Boolean, a number, a timestamp or [`Value::Void`].
    Scalar(Value),
    /// See [`Value::String`].
    String(&'a [u8]),
    /// See [`Value::Bytes`].
    Bytes(&'a [u8]),
    /// An encoded array, for [`elements`].
    Array(&'a [u8]),
    /// An encoded table, for [`entries`].
    Table(&'a [u8]),
}

/// Returns the names and values of an encoded table, up to the first malformed entry.
pub fn entries(encoded: &[u8]) -> impl Iterator<Item = (&[u8], ValueView<'_>)> + Clone {
    let mut cursor = Cursor(encoded);
    std::iter::from_fn(move || Some((cursor.short_string().ok()?, read_value(&mut cursor).ok()?)))
}

/// Returns the values of an encoded array, up to the first malformed one.
pub fn elements(encoded: &[u8]) -> impl Iterator<Item = ValueView<'_>> + Clone {
    let mut cursor = Cursor(encoded);
    std::iter::from_fn(move || read_value(&mut cursor).ok())
}

/// Returns the first value with this name in an encoded table.
pub fn find<'a>(encoded: &'a [u8], name: &str) -> Option<ValueView<'a>> {
    entries(encoded).find(|(key, _)| *key == name.as_bytes()).map(|(_, value)| value)
}

/// Checks an encoded table, including the nested ones, without allocating.
pub fn validate(encoded: &[u8]) -> Result<(), DecodeError> {
    validate_nested(encoded, true, 1)
}

impl Table {
    /// Decodes a table into a copy that shares nothing with `encoded`. Invalid UTF-8 in a name is replaced.
    pub fn decode(encoded: &[u8]) -> Result<Self, DecodeError> {
        validate(encoded).map(|()| Self::from_valid(encoded))
    }

    /// Appends the encoded table to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        for (name, value) in &self.0 {
            put_short_string(out, name.as_bytes());
            value.encode(out);
        }
    }

    /// Returns the encoded table.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.encode(&mut out);
        out
    }

    /// Returns the first value with this name.
    pub fn get(&self, name: &str) -> Option<&Value> {
        self.0.iter().find(|(key, _)| key == name).map(|(_, value)| value)
    }

    /// Replaces the first value with this name, or appends an entry.
    pub fn set(&mut self, name: &str, value: impl Into<Value>) {
        match self.0.iter_mut().find(|(key, _)| key == name) {
            Some((_, old)) => *old = value.into(),
            None => self.0.push((name.into(), value.into())),
        }
    }

    /// Like [`Self::set`], for building a table in one expression.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.set(name, value);
        self
    }

    /// Removes and returns the first value with this name.
    pub fn remove(&mut self, name: &str) -> Option<Value> {
        let index = self.0.iter().position(|(key, _)| key == name)?;
        Some(self.0.remove(index).1)
    }

    fn from_valid(encoded: &[u8]) -> Self {
        let entry = |(name, value): (&[u8], ValueView<'_>)| {
            (Str::from(&*String::from_utf8_lossy(name)), value.to_valid_value())
        };
        Self(entries(encoded).map(entry).collect())
    }
}

impl Value {
    /// Returns an integer of any width.
    pub fn as_integer(&self) -> Option<i64> {
        match *self {
            Self::Byte(value) => Some(value.into()),
            Self::UnsignedByte(value) => Some(value.into()),
            Self::Short(value) => Some(value.into()),
            Self::Int(value) => Some(value.into()),
            Self::Long(value) => Some(value),
            _ => None,
        }
    }

    /// Returns a [`Value::String`] that is valid UTF-8.
    pub fn as_str(&self) -> Option<&str> {
        if let Self::String(bytes) = self { std::str::from_utf8(bytes).ok() } else { None }
    }

    /// Returns a [`Value::Boolean`].
    pub fn as_bool(&self) -> Option<bool> {
        if let Self::Boolean(value) = self { Some(*value) } else { None }
    }

    /// Appends the type code and the encoded value to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut put = |code: u8, bytes: &[u8]| {
            out.push(code);
            out.extend_from_slice(bytes);
        };
        match self {
            Self::Boolean(value) => put(b't', &[u8::from(*value)]),
            Self::Byte(value) => put(b'b', &value.to_be_bytes()),
            Self::UnsignedByte(value) => put(b'B', &[*value]),
            Self::Short(value) => put(b's', &value.to_be_bytes()),
            Self::Int(value) => put(b'I', &value.to_be_bytes()),
            Self::Long(value) => put(b'l', &value.to_be_bytes()),
            Self::Float(value) => put(b'f', &value.to_be_bytes()),
            Self::Double(value) => put(b'd', &value.to_be_bytes()),
            Self::Timestamp(value) => put(b'T', &value.to_be_bytes()),
            Self::Void => put(b'V', &[]),
            Self::Decimal(scale, digits) => {
                put(b'D', &[*scale]);
                out.extend(digits.to_be_bytes());
            }
            Self::String(bytes) | Self::Bytes(bytes) => {
                out.push(if matches!(self, Self::String(_)) { b'S' } else { b'x' });
                put_long_string(out, bytes);
            }
            Self::Array(values) => {
                out.push(b'A');
                put_sized(out, |out| values.iter().for_each(|value| value.encode(out)));
            }
            Self::Table(table) => {
                out.push(b'F');
                put_sized(out, |out| table.encode(out));
            }
        }
    }
}

impl ValueView<'_> {
    /// Returns an integer of any width.
    pub fn as_integer(&self) -> Option<i64> {
        if let Self::Scalar(value) = self { value.as_integer() } else { None }
    }

    /// Returns a copy of the value.
    ///
    /// # Errors
    /// Fails if the value is a malformed table or array.
    pub fn to_value(&self) -> Result<Value, DecodeError> {
        self.validate(1).map(|()| self.to_valid_value())
    }

    fn validate(&self, depth: usize) -> Result<(), DecodeError> {
        match self {
            Self::Array(encoded) => validate_nested(encoded, false, depth),
            Self::Table(encoded) => validate_nested(encoded, true, depth),
            _ => Ok(()),
        }
    }

    fn to_valid_value(&self) -> Value {
        match self {
            Self::Scalar(value) => value.clone(),
            Self::String(bytes) => Value::String(Bytes::copy_from_slice(bytes)),
            Self::Bytes(bytes) => Value::Bytes(Bytes::copy_from_slice(bytes)),
            Self::Array(encoded) => {
                Value::Array(elements(encoded).map(|value| value.to_valid_value()).collect())
            }
            Self::Table(encoded) => Value::Table(Table::from_valid(encoded)),
        }
    }
}

macro_rules! value_from {
    ($($source:ty => $convert:expr;)+) => {$(
        impl From<$source> for Value {
            fn from(value: $source) -> Self {
                $convert(value)
            }
        }
    )+};
}

value_from! {
    bool => Self::Boolean;
    i64 => Self::Long;
    Table => Self::Table;
    Vec<Value> => Self::Array;
    &str => |text: &str| Self::String(Bytes::copy_from_slice(text.as_bytes()));
}

fn validate_nested(encoded: &[u8], has_names: bool, depth: usize) -> Result<(), DecodeError> {
    if depth > DEPTH_MAX {
        return Err(DecodeError::TooDeep);
    }
    let mut cursor = Cursor(encoded);
    while !cursor.0.is_empty() {
        if has_names {
            cursor.short_string()?;
        }
        read_value(&mut cursor)?.validate(depth + 1)?;
    }
    Ok(())
}

fn read_value<'a>(cursor: &mut Cursor<'a>) -> Result<ValueView<'a>, DecodeError> {
    Ok(ValueView::Scalar(match cursor.octet()? {
        b'S' => return cursor.long_string().map(ValueView::String),
        b'x' => return cursor.long_string().map(ValueView::Bytes),
        b'A' => return cursor.long_string().map(ValueView::Array),
        b'F' => return cursor.long_string().map(ValueView::Table),
        b't' => Value::Boolean(cursor.octet()? != 0),
        b'b' => Value::Byte(i8::from_be_bytes(cursor.array()?)),
        b'B' => Value::UnsignedByte(cursor.octet()?),
        b's' | b'U' => Value::Short(i16::from_be_bytes(cursor.array()?)),
        b'u' => Value::Int(u16::from_be_bytes(cursor.array()?).into()),
        b'I' => Value::Int(i32::from_be_bytes(cursor.array()?)),
        b'i' => Value::Long(u32::from_be_bytes(cursor.array()?).into()),
        b'l' | b'L' => Value::Long(i64::from_be_bytes(cursor.array()?)),
        b'f' => Value::Float(f32::from_be_bytes(cursor.array()?)),
        b'd' => Value::Double(f64::from_be_bytes(cursor.array()?)),
        b'D' => Value::Decimal(cursor.octet()?, u32::from_be_bytes(cursor.array()?)),
        b'T' => Value::Timestamp(u64::from_be_bytes(cursor.array()?)),
        b'V' => Value::Void,
        code => return Err(DecodeError::FieldType(code)),
    }))
}
