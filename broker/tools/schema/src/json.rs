//! Writes JSON text of bounded size. Unlike a `serde_json::Value`, the text keeps the order of fields.

use std::io::{self, Write};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::Serialize;

use crate::error::{Error, undecodable};
use crate::limits::{
    DECIMAL_BYTES_MAX, DECIMAL_SCALE_MAX, JSON_BYTES_BASE, JSON_BYTES_MAX, JSON_BYTES_PER_PAYLOAD_BYTE,
};

/// The room for field names in a new text, so that a small record needs only one allocation.
const TEXT_BYTES_MIN: usize = 256;

/// The JSON text of one payload. Every method fails once the text exceeds its limit.
pub(crate) struct JsonWriter {
    text: Vec<u8>,
    bytes_max: usize,
}

impl JsonWriter {
    pub(crate) fn for_payload(payload: &[u8]) -> Self {
        let bytes_max = JSON_BYTES_MAX.min(JSON_BYTES_BASE + payload.len() * JSON_BYTES_PER_PAYLOAD_BYTE);
        Self { text: Vec::with_capacity(bytes_max.min(2 * payload.len() + TEXT_BYTES_MIN)), bytes_max }
    }

    /// Starts an object or an array.
    pub(crate) fn open(&mut self, bracket: u8) -> Result<(), Error> {
        self.separate()?;
        self.push(bracket)
    }

    /// Ends an object or an array.
    pub(crate) fn close(&mut self, bracket: u8) -> Result<(), Error> {
        self.push(bracket)
    }

    pub(crate) fn key(&mut self, name: &str) -> Result<(), Error> {
        self.value(name)?;
        self.push(b':')
    }

    pub(crate) fn value(&mut self, value: impl Serialize) -> Result<(), Error> {
        self.separate()?;
        serde_json::to_writer(self, &value).map_err(undecodable)
    }

    /// Writes a number, or a string for the values that JSON cannot express.
    pub(crate) fn float(&mut self, value: impl Into<f64> + Serialize + Copy) -> Result<(), Error> {
        match value.into() {
            f64::INFINITY => self.value("Infinity"),
            f64::NEG_INFINITY => self.value("-Infinity"),
            wide if wide.is_nan() => self.value("NaN"),
            _ => self.value(value),
        }
    }

    /// Writes a Base64 string.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.value(BASE64_STANDARD.encode(bytes))
    }

    pub(crate) fn finish(self) -> Result<String, Error> {
        String::from_utf8(self.text).map_err(undecodable)
    }

    fn separate(&mut self) -> Result<(), Error> {
        if matches!(self.text.last(), None | Some(b'[' | b'{' | b':')) { Ok(()) } else { self.push(b',') }
    }

    fn push(&mut self, byte: u8) -> Result<(), Error> {
        self.write_all(&[byte]).map_err(undecodable)
    }
}

impl Write for JsonWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.text.len() + bytes.len() > self.bytes_max {
            return Err(io::Error::other(format!("the decoded text exceeds {} bytes", self.bytes_max)));
        }
        self.text.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Formats a big-endian two's complement integer divided by 10 to the power of `scale`. Returns `None` if either
/// exceeds its limit.
pub(crate) fn decimal(unscaled: &[u8], scale: i64) -> Option<String> {
    if unscaled.len() > DECIMAL_BYTES_MAX || scale.unsigned_abs() > DECIMAL_SCALE_MAX {
        return None;
    }
    let is_negative = unscaled.first().is_some_and(|byte| *byte >= 0x80);
    // The digits of the magnitude, least significant first.
    let mut digits = Vec::<u8>::new();
    let mut multiply_add = |factor: u32, mut carry: u32| {
        for digit in &mut digits {
            carry += u32::from(*digit) * factor;
            (*digit, carry) = ((carry % 10) as u8, carry / 10);
        }
        while carry > 0 {
            digits.push((carry % 10) as u8);
            carry /= 10;
        }
    };
    for &byte in unscaled {
        multiply_add(256, u32::from(if is_negative { !byte } else { byte }));
    }
    multiply_add(1, is_negative.into());
    for _ in scale..0 {
        multiply_add(10, 0);
    }
    let fraction_digits = scale.max(0) as usize;
    digits.resize(digits.len().max(fraction_digits + 1), 0);
    let mut text = String::from(if is_negative { "-" } else { "" });
    text.extend(digits.iter().rev().map(|digit| char::from(b'0' + digit)));
    if fraction_digits > 0 {
        text.insert(text.len() - fraction_digits, '.');
    }
    Some(text)
}

/// Formats a UUID in its usual form, with hyphens.
pub(crate) fn uuid(bytes: [u8; 16]) -> String {
    let hex = format!("{:032x}", u128::from_be_bytes(bytes));
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}
