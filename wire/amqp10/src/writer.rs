//! The encoder of values (AMQP 1.0, section 1.6).

use crate::value::{DESCRIBED, Descriptor, Items, Value};

// The format codes with a one-byte size. Adding `WIDE` gives the code with a four-byte size.
pub(crate) const BINARY: u8 = 0xa0;
pub(crate) const STRING: u8 = 0xa1;
pub(crate) const SYMBOL: u8 = 0xa3;
const LIST: u8 = 0xc0;
const MAP: u8 = 0xc1;
const ARRAY: u8 = 0xe0;
pub(crate) const WIDE: u8 = 0x10;

/// Appends the items of a list, or the alternating keys and values of a map, and counts them.
#[derive(Debug)]
pub struct Writer<'a> {
    pub(crate) out: &'a mut Vec<u8>,
    pub(crate) count: u32,
}

/// Appends a list to `out`.
pub fn put_list(out: &mut Vec<u8>, items: &mut dyn FnMut(&mut Writer<'_>)) {
    put_compound(out, LIST, items);
}

/// Appends a map to `out`.
pub fn put_map(out: &mut Vec<u8>, items: &mut dyn FnMut(&mut Writer<'_>)) {
    put_compound(out, MAP, items);
}

/// Appends a numeric descriptor to `out`. The described value must follow.
pub fn put_descriptor(out: &mut Vec<u8>, code: u64) {
    out.push(DESCRIBED);
    Value::Ulong(code).encode(out);
}

impl Writer<'_> {
    /// Appends a value.
    pub fn value(&mut self, value: Value<'_>) -> &mut Self {
        value.encode(self.next_item());
        self
    }

    /// Appends a map entry whose key is a symbol.
    pub fn entry(&mut self, key: &str, value: Value<'_>) -> &mut Self {
        self.value(Value::Symbol(key)).value(value)
    }

    /// Appends a numeric descriptor for the next item.
    pub fn descriptor(&mut self, code: u64) -> &mut Self {
        put_descriptor(self.out, code);
        self
    }

    /// Appends a nested list.
    pub fn list(&mut self, items: &mut dyn FnMut(&mut Writer<'_>)) -> &mut Self {
        put_list(self.next_item(), items);
        self
    }

    /// Appends a nested map.
    pub fn map(&mut self, items: &mut dyn FnMut(&mut Writer<'_>)) -> &mut Self {
        put_map(self.next_item(), items);
        self
    }

    /// Appends an array of strings.
    pub fn strings(&mut self, texts: &[&str]) -> &mut Self {
        self.texts(STRING, &mut texts.iter().copied());
        self
    }

    /// Appends an array of [`STRING`] or [`SYMBOL`] elements.
    pub(crate) fn texts(&mut self, code: u8, texts: &mut dyn Iterator<Item = &str>) {
        put_compound(self.next_item(), ARRAY, &mut |array| {
            array.out.push(code + WIDE);
            for text in &mut *texts {
                array.next_item().extend((text.len() as u32).to_be_bytes());
                array.out.extend_from_slice(text.as_bytes());
            }
        });
    }

    /// Appends an array of `count` maps. `entries` receives the index of the map to fill.
    pub(crate) fn maps(&mut self, count: usize, entries: &mut dyn FnMut(usize, &mut Writer<'_>)) {
        put_compound(self.next_item(), ARRAY, &mut |array| {
            array.out.push(MAP + WIDE);
            for index in 0..count {
                put_wide_contents(array.next_item(), &mut |map| entries(index, map));
            }
        });
    }

    fn next_item(&mut self) -> &mut Vec<u8> {
        self.count += 1;
        self.out
    }
}

impl Value<'_> {
    /// Appends the encoded value to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match *self {
            Self::Null => out.push(0x40),
            Self::Bool(value) => out.push(if value { 0x41 } else { 0x42 }),
            Self::Ubyte(value) => out.extend([0x50, value]),
            Self::Ushort(value) => put_fixed(out, 0x60, &value.to_be_bytes()),
            Self::Uint(0) => out.push(0x43),
            Self::Uint(value @ 1..=255) => out.extend([0x52, value as u8]),
            Self::Uint(value) => put_fixed(out, 0x70, &value.to_be_bytes()),
            Self::Ulong(value @ 0..=255) => out.extend([0x53, value as u8]),
            Self::Ulong(value) => put_fixed(out, 0x80, &value.to_be_bytes()),
            Self::Byte(value) => out.extend([0x51, value as u8]),
            Self::Short(value) => put_fixed(out, 0x61, &value.to_be_bytes()),
            Self::Int(value) => put_fixed(out, 0x71, &value.to_be_bytes()),
            Self::Long(value) => put_fixed(out, 0x81, &value.to_be_bytes()),
            Self::Float(value) => put_fixed(out, 0x72, &value.to_be_bytes()),
            Self::Double(value) => put_fixed(out, 0x82, &value.to_be_bytes()),
            Self::Decimal(bytes) if bytes.len() == 4 => put_fixed(out, 0x74, bytes),
            Self::Decimal(bytes) if bytes.len() == 8 => put_fixed(out, 0x84, bytes),
            Self::Decimal(bytes) => put_fixed(out, 0x94, bytes),
            Self::Char(value) => put_fixed(out, 0x73, &value.to_be_bytes()),
            Self::Timestamp(value) => put_fixed(out, 0x83, &value.to_be_bytes()),
            Self::Uuid(bytes) => put_fixed(out, 0x98, &bytes),
            Self::Binary(bytes) => put_variable(out, BINARY, bytes),
            Self::String(text) => put_variable(out, STRING, text.as_bytes()),
            Self::Symbol(text) => put_variable(out, SYMBOL, text.as_bytes()),
            Self::List(items) => put_items(out, LIST, items),
            Self::Map(items) => put_items(out, MAP, items),
            Self::Array(items) => put_items(out, ARRAY, items),
            Self::Described(descriptor, encoded) => {
                out.push(DESCRIBED);
                match descriptor {
                    Descriptor::Code(code) => Value::Ulong(code).encode(out),
                    Descriptor::Symbol(name) => Value::Symbol(name).encode(out),
                }
                out.extend_from_slice(encoded);
            }
        }
    }
}

/// Appends the format code and the size of a binary, string or symbol of `len` bytes.
pub(crate) fn put_size(out: &mut Vec<u8>, code: u8, len: usize) {
    match u8::try_from(len) {
        Ok(len) => out.extend([code, len]),
        Err(_) => put_fixed(out, code + WIDE, &(len as u32).to_be_bytes()),
    }
}

#[inline]
fn put_fixed(out: &mut Vec<u8>, code: u8, bytes: &[u8]) {
    out.push(code);
    out.extend_from_slice(bytes);
}

fn put_variable(out: &mut Vec<u8>, code: u8, bytes: &[u8]) {
    put_size(out, code, bytes.len());
    out.extend_from_slice(bytes);
}

fn put_items(out: &mut Vec<u8>, code: u8, items: Items<'_>) {
    put_compound(out, code, &mut |writer| {
        writer.count = items.count;
        writer.out.extend_from_slice(items.bytes);
    });
}

/// Writes the wide form, since the size is not known in advance, and then narrows it if possible.
fn put_compound(out: &mut Vec<u8>, code: u8, items: &mut dyn FnMut(&mut Writer<'_>)) {
    let start = out.len();
    out.push(code + WIDE);
    let (items_bytes, count) = put_wide_contents(out, items);
    if code == LIST && count == 0 {
        out.truncate(start);
        out.push(0x45);
    } else if let (Ok(size), Ok(count)) = (u8::try_from(items_bytes + 1), u8::try_from(count)) {
        out[start..start + 3].copy_from_slice(&[code, size, count]);
        out.drain(start + 3..start + 9);
    }
}

/// Appends a four-byte size, a four-byte count and the items. Returns the size and the count of the items.
fn put_wide_contents(out: &mut Vec<u8>, items: &mut dyn FnMut(&mut Writer<'_>)) -> (usize, u32) {
    out.extend([0; 8]);
    let start = out.len();
    let mut writer = Writer { out, count: 0 };
    items(&mut writer);
    let (count, items_bytes) = (writer.count, out.len() - start);
    out[start - 8..start - 4].copy_from_slice(&(items_bytes as u32 + 4).to_be_bytes());
    out[start - 4..start].copy_from_slice(&count.to_be_bytes());
    (items_bytes, count)
}
