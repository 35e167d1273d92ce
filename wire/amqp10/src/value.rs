//! The type system and its decoder (AMQP 1.0, part 1).
//!
//! [`Value::take`] validates a value with everything nested in it. Compound values stay encoded, and are decoded again
//! as they are iterated.

use crate::error::{DEPTH_MAX, DecodeError, ELEMENTS_MAX, Result};

/// The format code that precedes a descriptor.
pub(crate) const DESCRIBED: u8 = 0x00;

/// A value that borrows from its encoding.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
#[allow(missing_docs, reason = "the variants are the specification's primitive types")]
pub enum Value<'a> {
    #[default]
    Null,
    Bool(bool),
    Ubyte(u8),
    Ushort(u16),
    Uint(u32),
    Ulong(u64),
    Byte(i8),
    Short(i16),
    Int(i32),
    Long(i64),
    Float(f32),
    Double(f64),
    /// An IEEE 754 decimal of 4, 8 or 16 bytes.
    Decimal(&'a [u8]),
    /// A Unicode code point.
    Char(u32),
    /// Milliseconds since the Unix epoch.
    Timestamp(i64),
    Uuid([u8; 16]),
    Binary(&'a [u8]),
    String(&'a str),
    Symbol(&'a str),
    List(Items<'a>),
    Map(Items<'a>),
    Array(Items<'a>),
    /// A descriptor, and the encoding of the value that it describes. See [`Value::described`].
    Described(Descriptor<'a>, &'a [u8]),
}

/// The identifier of a described type. A peer may send either form.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Descriptor<'a> {
    /// The numeric form.
    Code(u64),
    /// The symbolic form, such as `amqp:open:list`.
    Symbol(&'a str),
}

/// The encoded contents of a list, a map or an array. The default is empty.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Items<'a> {
    pub(crate) count: u32,
    /// Whether `bytes` starts with one constructor for all elements.
    pub(crate) is_array: bool,
    pub(crate) bytes: &'a [u8],
}

/// An iterator over [`Items`].
#[derive(Debug, Clone, Default)]
pub struct Iter<'a> {
    remaining: u32,
    element_code: Option<u8>,
    input: &'a [u8],
}

impl<'a> Value<'a> {
    /// Decodes and validates the value at the front of `input`, and advances past it.
    pub fn take(input: &mut &'a [u8]) -> Result<Self> {
        let (value, mut elements_left) = (Self::read(input)?, ELEMENTS_MAX);
        value.validate(0, &mut elements_left).map(|()| value)
    }

    /// Returns the text of a string or a symbol.
    pub fn as_str(&self) -> Option<&'a str> {
        if let Self::String(text) | Self::Symbol(text) = *self { Some(text) } else { None }
    }

    /// Returns a [`Value::Bool`].
    pub fn as_bool(&self) -> Option<bool> {
        if let Self::Bool(value) = *self { Some(value) } else { None }
    }

    /// Returns an integer of any type, unless it exceeds `i64::MAX`.
    pub fn as_integer(&self) -> Option<i64> {
        match *self {
            Self::Ubyte(value) => Some(value.into()),
            Self::Ushort(value) => Some(value.into()),
            Self::Uint(value) => Some(value.into()),
            Self::Ulong(value) => value.try_into().ok(),
            Self::Byte(value) => Some(value.into()),
            Self::Short(value) => Some(value.into()),
            Self::Int(value) => Some(value.into()),
            Self::Long(value) => Some(value),
            _ => None,
        }
    }

    /// Returns the descriptor and the inner value of a [`Value::Described`].
    pub fn described(&self) -> Option<(Descriptor<'a>, Self)> {
        let Self::Described(descriptor, mut encoded) = *self else { return None };
        Some((descriptor, Self::read(&mut encoded).ok()?))
    }

    /// Like [`Self::take`], but does not look into compound and described values.
    #[inline]
    pub(crate) fn read(input: &mut &'a [u8]) -> Result<Self> {
        match take_array(input)? {
            [DESCRIBED] => Ok(Self::Described(Descriptor::read(input)?, skip(input)?)),
            [code] => Self::read_as(code, input),
        }
    }

    /// Checks the nested values, and subtracts their number from `elements_left`.
    pub(crate) fn validate(&self, depth: usize, elements_left: &mut usize) -> Result<()> {
        let items = match *self {
            Self::Map(items) if items.count % 2 == 1 => return Err(DecodeError::Invalid("map value")),
            Self::List(items) | Self::Map(items) | Self::Array(items) => items,
            Self::Described(_, bytes) => Items { count: 1, is_array: false, bytes },
            _ => return Ok(()),
        };
        if depth == DEPTH_MAX {
            return Err(DecodeError::TooDeep);
        }
        *elements_left =
            elements_left.checked_sub(items.count as usize).ok_or(DecodeError::TooManyElements)?;
        let mut iter = items.try_iter()?;
        for _ in 0..items.count {
            iter.read()?.validate(depth + 1, elements_left)?;
        }
        if iter.input.is_empty() { Ok(()) } else { Err(DecodeError::Invalid("element count")) }
    }

    fn read_as(code: u8, input: &mut &'a [u8]) -> Result<Self> {
        let mut bytes = take_contents(code, input)?;
        let text = |bytes| str::from_utf8(bytes).map_err(|_| DecodeError::Invalid("UTF-8 text"));
        let number = move || bytes.iter().fold(0, |number, byte| (number << 8) | u64::from(*byte));
        Ok(match code {
            0x40 => Self::Null,
            0x41 => Self::Bool(true),
            0x42 | 0x56 => Self::Bool(number() != 0),
            0x50 => Self::Ubyte(number() as u8),
            0x60 => Self::Ushort(number() as u16),
            0x43 | 0x52 | 0x70 => Self::Uint(number() as u32),
            0x44 | 0x53 | 0x80 => Self::Ulong(number()),
            0x51 => Self::Byte(number() as i8),
            0x61 => Self::Short(number() as i16),
            0x54 => Self::Int((number() as i8).into()),
            0x71 => Self::Int(number() as i32),
            0x55 => Self::Long((number() as i8).into()),
            0x81 => Self::Long(number() as i64),
            0x72 => Self::Float(f32::from_bits(number() as u32)),
            0x82 => Self::Double(f64::from_bits(number())),
            0x74 | 0x84 | 0x94 => Self::Decimal(bytes),
            0x73 => Self::Char(number() as u32),
            0x83 => Self::Timestamp(number() as i64),
            0x98 => Self::Uuid(take_array(&mut bytes)?),
            0xa0 | 0xb0 => Self::Binary(bytes),
            0xa1 | 0xb1 => Self::String(text(bytes)?),
            0xa3 | 0xb3 => Self::Symbol(text(bytes)?),
            0x45 => Self::List(Items::default()),
            0xc0 | 0xd0 => Self::List(Items::read(code, bytes)?),
            0xc1 | 0xd1 => Self::Map(Items::read(code, bytes)?),
            0xe0 | 0xf0 => Self::Array(Items::read(code, bytes)?),
            _ => return Err(DecodeError::FormatCode(code)),
        })
    }
}

impl<'a> Descriptor<'a> {
    /// Returns whether this is either form of a type's descriptor.
    pub fn is(&self, code: u64, name: &str) -> bool {
        match *self {
            Self::Code(own) => own == code,
            Self::Symbol(own) => own == name,
        }
    }

    /// Reads the descriptor that follows [`DESCRIBED`].
    pub(crate) fn read(input: &mut &'a [u8]) -> Result<Self> {
        let [code] = take_array(input)?;
        match Value::read_as(code, input)? {
            Value::Ulong(code) => Ok(Self::Code(code)),
            Value::Symbol(name) | Value::String(name) => Ok(Self::Symbol(name)),
            // Clients in languages without unsigned integers send other types.
            other => Ok(Self::Code(other.as_integer().ok_or(DecodeError::Invalid("descriptor"))? as u64)),
        }
    }
}

impl<'a> Items<'a> {
    /// Returns whether there are no values.
    pub fn is_empty(self) -> bool {
        self.count == 0
    }

    /// Returns the values. The elements of an array come without their common descriptor.
    pub fn iter(self) -> Iter<'a> {
        self.try_iter().unwrap_or_default()
    }

    /// Returns the keys and values of a map.
    pub fn pairs(self) -> impl Iterator<Item = (Value<'a>, Value<'a>)> + Clone {
        let mut iter = self.iter();
        std::iter::from_fn(move || Some((iter.next()?, iter.next()?)))
    }

    /// Returns the first value of a map whose key is this string or symbol.
    pub fn get(self, key: &str) -> Option<Value<'a>> {
        self.pairs().find(|(own, _)| own.as_str() == Some(key)).map(|(_, value)| value)
    }

    fn read(code: u8, mut bytes: &'a [u8]) -> Result<Self> {
        let count = take_width(code, &mut bytes)? as u32;
        Ok(Self { count, is_array: code >= 0xe0, bytes })
    }

    fn try_iter(self) -> Result<Iter<'a>> {
        let (mut input, mut element_code) = (self.bytes, None);
        // Some encoders omit the constructor of an empty array.
        while self.is_array && !self.bytes.is_empty() && element_code.is_none() {
            match take_array(&mut input)? {
                [DESCRIBED] => _ = Descriptor::read(&mut input)?,
                [code] => element_code = Some(code),
            }
        }
        Ok(Iter { remaining: self.count, element_code, input })
    }
}

impl<'a> Iter<'a> {
    #[inline]
    fn read(&mut self) -> Result<Value<'a>> {
        match self.element_code {
            Some(code) => Value::read_as(code, &mut self.input),
            None => Value::read(&mut self.input),
        }
    }
}

impl<'a> Iterator for Iter<'a> {
    type Item = Value<'a>;

    fn next(&mut self) -> Option<Value<'a>> {
        self.remaining = self.remaining.checked_sub(1)?;
        self.read().ok()
    }
}

/// Advances past one value, checking only its outer length, and returns its encoding.
pub(crate) fn skip<'a>(input: &mut &'a [u8]) -> Result<&'a [u8]> {
    let (start, mut pending) = (*input, 1_usize);
    while pending > 0 {
        match take_array(input)? {
            // A descriptor and a value follow.
            [DESCRIBED] => pending += 1,
            [code] => {
                take_contents(code, input)?;
                pending -= 1;
            }
        }
    }
    Ok(&start[..start.len() - input.len()])
}

/// Returns the size of a value's contents, which the high bits of its format code either imply or announce (section
/// 1.2). The count of a compound value has the same width as its size.
#[inline]
pub(crate) fn take_width(code: u8, input: &mut &[u8]) -> Result<usize> {
    Ok(match code >> 4 {
        0x4 => 0,
        category @ 0x5..=0x9 => 1 << (category - 0x5),
        0xa | 0xc | 0xe => u8::from_be_bytes(take_array(input)?).into(),
        0xb | 0xd | 0xf => u32::from_be_bytes(take_array(input)?) as usize,
        _ => return Err(DecodeError::FormatCode(code)),
    })
}

#[inline]
pub(crate) fn take_array<const N: usize>(input: &mut &[u8]) -> Result<[u8; N]> {
    let (taken, rest) = input.split_first_chunk().ok_or(DecodeError::Truncated)?;
    *input = rest;
    Ok(*taken)
}

#[inline]
fn take_contents<'a>(code: u8, input: &mut &'a [u8]) -> Result<&'a [u8]> {
    let len = take_width(code, input)?;
    input.split_off(..len).ok_or(DecodeError::Truncated)
}
