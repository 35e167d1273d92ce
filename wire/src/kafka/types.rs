//! The primitive field types (strings, UUIDs, numbers, bytes and arrays) and their encodings.

use std::borrow::Borrow;
use std::fmt;
use std::ops::Deref;

use bytes::Bytes;
use bytestring::ByteString;

use super::message::{ELEMENT_WORK_BYTES, Field, Nullable, Pacer, WireFormat};
use super::reader::{DecodeError, Reader};
use super::writer::{Records, Writer};

type Result<T> = std::result::Result<T, DecodeError>;

/// A reference-counted string that shares the memory of its frame.
///
/// It keeps the whole frame alive, so call [`Str::detached`] before storing it for long.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Str(ByteString);

impl Str {
    /// Wraps a static string without copying it.
    pub const fn from_static(text: &'static str) -> Self {
        Self(ByteString::from_static(text))
    }

    /// Returns the string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns a copy with its own allocation, which does not keep the frame alive.
    #[must_use]
    pub fn detached(&self) -> Self {
        Self::from(self.as_str())
    }

    /// Returns the shared UTF-8 bytes.
    pub fn as_bytes(&self) -> &Bytes {
        self.0.as_bytes()
    }
}

impl Deref for Str {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl Borrow<str> for Str {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl AsRef<str> for Str {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Str {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

impl fmt::Display for Str {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self.as_str(), f)
    }
}

impl From<&str> for Str {
    /// Copies `text`. See [`Str::from_static`] to avoid the copy.
    fn from(text: &str) -> Self {
        Self(ByteString::from(text))
    }
}

impl From<String> for Str {
    fn from(text: String) -> Self {
        Self(ByteString::from(text))
    }
}

impl TryFrom<Bytes> for Str {
    type Error = DecodeError;

    fn try_from(bytes: Bytes) -> Result<Self> {
        ByteString::try_from(bytes).map(Self).map_err(|_| DecodeError::Utf8)
    }
}

impl PartialEq<str> for Str {
    fn eq(&self, other: &str) -> bool {
        self.as_str() == other
    }
}

impl PartialEq<&str> for Str {
    fn eq(&self, other: &&str) -> bool {
        self.as_str() == *other
    }
}

/// The ID of a topic or directory. It displays as unpadded URL-safe base64, as in Kafka's tools.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Uuid(pub [u8; 16]);

impl Uuid {
    /// The zero UUID, which means "no ID" and is the default in versions without IDs.
    pub const ZERO: Self = Self([0; 16]);

    /// Returns `true` for the zero UUID.
    pub fn is_zero(&self) -> bool {
        *self == Self::ZERO
    }
}

impl fmt::Display for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
        // 128 bits make 21 six-bit digits and one two-bit digit, which is padded with zeros on the right.
        let bits = u128::from_be_bytes(self.0);
        for at in 0..22 {
            let shifted = if at < 21 { bits >> (122 - at * 6) } else { bits << 4 };
            write!(f, "{}", DIGITS[(shifted & 63) as usize] as char)?;
        }
        Ok(())
    }
}

/// A `float64` field. It compares bitwise, so that even NaN equals itself.
#[derive(Clone, Copy, Debug, Default)]
pub struct Float64(pub f64);

impl PartialEq for Float64 {
    fn eq(&self, other: &Self) -> bool {
        self.0.to_bits() == other.0.to_bits()
    }
}

impl Field for Float64 {
    #[inline]
    fn min_len(_: WireFormat) -> usize {
        8
    }

    #[inline]
    fn read(r: &mut Reader, _: WireFormat) -> Result<Self> {
        Ok(Self(f64::from_bits(r.i64()? as u64)))
    }

    #[inline]
    fn write(&self, w: &mut Writer, _: WireFormat) {
        w.put_i64(self.0.to_bits() as i64);
    }
}

macro_rules! integer_fields {
    ($($ty:ty, $len:literal, $read:ident, $put:ident;)*) => { $(
        impl Field for $ty {
            #[inline]
            fn min_len(_: WireFormat) -> usize {
                $len
            }

            #[inline]
            fn read(r: &mut Reader, _: WireFormat) -> Result<Self> {
                r.$read()
            }

            #[inline]
            fn write(&self, w: &mut Writer, _: WireFormat) {
                w.$put(*self);
            }
        }
    )* };
}

integer_fields! {
    i8, 1, i8, put_i8;
    i16, 2, i16, put_i16;
    u16, 2, u16, put_u16;
    i32, 4, i32, put_i32;
    i64, 8, i64, put_i64;
}

impl Field for bool {
    #[inline]
    fn min_len(_: WireFormat) -> usize {
        1
    }

    #[inline]
    fn read(r: &mut Reader, _: WireFormat) -> Result<Self> {
        Ok(r.u8()? != 0)
    }

    #[inline]
    fn write(&self, w: &mut Writer, _: WireFormat) {
        w.put_u8(u8::from(*self));
    }
}

impl Field for Uuid {
    #[inline]
    fn min_len(_: WireFormat) -> usize {
        16
    }

    #[inline]
    fn read(r: &mut Reader, _: WireFormat) -> Result<Self> {
        Ok(Self(r.uuid()?))
    }

    #[inline]
    fn write(&self, w: &mut Writer, _: WireFormat) {
        w.put_slice(&self.0);
    }
}

impl Field for Str {
    #[inline]
    fn elements(&self) -> usize {
        self.len() / ELEMENT_WORK_BYTES
    }

    #[inline]
    fn min_len(form: WireFormat) -> usize {
        if form.flexible { 1 } else { 2 }
    }

    #[inline]
    fn read(r: &mut Reader, form: WireFormat) -> Result<Self> {
        Self::read_nullable(r, form)?.ok_or(DecodeError::Null)
    }

    #[inline]
    fn write(&self, w: &mut Writer, form: WireFormat) {
        let text = truncate_to_limit(self.as_str());
        w.put_string_len(Some(text.len()), form.flexible);
        w.put_slice(text.as_bytes());
    }
}

/// Truncates `text` to the maximum string length. Received strings always fit, but an error message that
/// quotes one may not.
fn truncate_to_limit(text: &str) -> &str {
    let mut end = text.len().min(crate::limits::STRING_BYTES_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}

impl Nullable for Str {
    #[inline]
    fn read_nullable(r: &mut Reader, form: WireFormat) -> Result<Option<Self>> {
        let Some(len) = r.string_len(form.flexible)? else { return Ok(None) };
        Self::try_from(r.slice(len)?).or_else(|_| r.lossy_string(len)).map(Some)
    }

    #[inline]
    fn write_nullable(this: Option<&Self>, w: &mut Writer, form: WireFormat) {
        match this {
            Some(text) => text.write(w, form),
            None => w.put_string_len(None, form.flexible),
        }
    }
}

impl Field for Bytes {
    #[inline]
    fn min_len(form: WireFormat) -> usize {
        if form.flexible { 1 } else { 4 }
    }

    #[inline]
    fn read(r: &mut Reader, form: WireFormat) -> Result<Self> {
        Self::read_nullable(r, form)?.ok_or(DecodeError::Null)
    }

    #[inline]
    fn write(&self, w: &mut Writer, form: WireFormat) {
        w.put_bytes_len(Some(self.len()), form.flexible);
        w.put_shared(self);
    }
}

impl Nullable for Bytes {
    #[inline]
    fn read_nullable(r: &mut Reader, form: WireFormat) -> Result<Option<Self>> {
        let Some(len) = r.bytes_len(form.flexible)? else { return Ok(None) };
        r.slice(len).map(Some)
    }

    #[inline]
    fn write_nullable(this: Option<&Self>, w: &mut Writer, form: WireFormat) {
        match this {
            Some(bytes) => bytes.write(w, form),
            None => w.put_bytes_len(None, form.flexible),
        }
    }
}

impl Field for Records {
    #[inline]
    fn min_len(form: WireFormat) -> usize {
        Bytes::min_len(form)
    }

    #[inline]
    fn read(r: &mut Reader, form: WireFormat) -> Result<Self> {
        Ok(match Bytes::read_nullable(r, form)? {
            None => Self::Null,
            Some(bytes) if bytes.is_empty() => Self::Bytes(Vec::new()),
            Some(bytes) => Self::Bytes(vec![bytes]),
        })
    }

    #[inline]
    fn write(&self, w: &mut Writer, form: WireFormat) {
        w.put_records(self, form.flexible);
    }
}

/// The maximum number of nested elements that are written without yielding.
const ELEMENTS_PER_STEP: usize = 64;
/// The bytes of a long array that are deallocated per step.
const SHRINK_STEP_BYTES: usize = 1 << 20;

impl<T: Field> Field for Vec<T> {
    fn inner_error_codes(&self, found: &mut impl FnMut(i16)) {
        for element in self {
            element.inner_error_codes(found);
        }
    }

    /// Drops the elements from the back and shrinks the vector along the way, because freeing a large
    /// allocation at once is slow.
    async fn drop_paced_inner(mut self, found: &mut impl FnMut(i16), pacer: &mut impl Pacer) {
        let mut freed_bytes = 0;
        while let Some(element) = self.pop() {
            let inner = element.elements();
            if inner <= ELEMENTS_PER_STEP {
                element.inner_error_codes(found);
                drop(element);
            } else {
                element.drop_paced_inner(found, pacer).await;
            }
            freed_bytes += size_of::<T>();
            if freed_bytes >= SHRINK_STEP_BYTES {
                freed_bytes = 0;
                self.shrink_to_fit();
            }
            if pacer.is_due(ELEMENT_WORK_BYTES * (1 + inner)) {
                pacer.pause().await;
            }
        }
    }

    #[inline]
    fn min_len(form: WireFormat) -> usize {
        if form.flexible { 1 } else { 4 }
    }

    #[inline]
    fn read(r: &mut Reader, form: WireFormat) -> Result<Self> {
        Self::read_nullable(r, form)?.ok_or(DecodeError::Null)
    }

    #[inline]
    fn write(&self, w: &mut Writer, form: WireFormat) {
        w.put_bytes_len(Some(self.len()), form.flexible);
        for element in self {
            element.write(w, form);
        }
    }

    const HOLDS_ARRAYS: bool = true;

    async fn read_paced(r: &mut Reader, form: WireFormat, pacer: &mut impl Pacer) -> Result<Self> {
        Self::read_nullable_paced(r, form, pacer).await?.ok_or(DecodeError::Null)
    }

    async fn write_paced(&self, w: &mut Writer, form: WireFormat, pacer: &mut impl Pacer) {
        w.put_bytes_len(Some(self.len()), form.flexible);
        for element in self {
            let inner = element.elements();
            if inner <= ELEMENTS_PER_STEP {
                element.write(w, form);
            } else {
                element.write_paced(w, form, pacer).await;
            }
            if pacer.is_due(ELEMENT_WORK_BYTES * (1 + inner)) {
                pacer.pause().await;
            }
        }
    }

    #[inline]
    fn elements(&self) -> usize {
        let mut count = self.len();
        for element in self {
            if count > ELEMENTS_PER_STEP {
                break;
            }
            count += element.elements();
        }
        count
    }
}

impl<T: Field> Nullable for Vec<T> {
    #[inline]
    fn read_nullable(r: &mut Reader, form: WireFormat) -> Result<Option<Self>> {
        let Some(count) = r.count(form.flexible, T::min_len(form), size_of::<T>())? else {
            return Ok(None);
        };
        let mut elements = Self::with_capacity(count);
        for _ in 0..count {
            elements.push(T::read(r, form)?);
        }
        Ok(Some(elements))
    }

    async fn read_nullable_paced(
        r: &mut Reader,
        form: WireFormat,
        pacer: &mut impl Pacer,
    ) -> Result<Option<Self>> {
        let Some(count) = r.count(form.flexible, T::min_len(form), size_of::<T>())? else {
            return Ok(None);
        };
        let mut elements = Self::with_capacity(count);
        for _ in 0..count {
            elements.push(if T::HOLDS_ARRAYS {
                T::read_paced(r, form, pacer).await?
            } else {
                T::read(r, form)?
            });
            if pacer.is_due(ELEMENT_WORK_BYTES) {
                pacer.pause().await;
            }
        }
        Ok(Some(elements))
    }

    #[inline]
    fn write_nullable(this: Option<&Self>, w: &mut Writer, form: WireFormat) {
        match this {
            Some(elements) => elements.write(w, form),
            None => w.put_bytes_len(None, form.flexible),
        }
    }
}

impl<T: Nullable> Field for Option<T> {
    #[inline]
    fn elements(&self) -> usize {
        self.as_ref().map_or(0, Field::elements)
    }

    fn inner_error_codes(&self, found: &mut impl FnMut(i16)) {
        if let Some(value) = self {
            value.inner_error_codes(found);
        }
    }

    async fn drop_paced_inner(self, found: &mut impl FnMut(i16), pacer: &mut impl Pacer) {
        if let Some(value) = self {
            value.drop_paced_inner(found, pacer).await;
        }
    }

    #[inline]
    fn min_len(_: WireFormat) -> usize {
        1
    }

    #[inline]
    fn read(r: &mut Reader, form: WireFormat) -> Result<Self> {
        T::read_nullable(r, form)
    }

    const HOLDS_ARRAYS: bool = T::HOLDS_ARRAYS;

    async fn read_paced(r: &mut Reader, form: WireFormat, pacer: &mut impl Pacer) -> Result<Self> {
        T::read_nullable_paced(r, form, pacer).await
    }

    #[inline]
    fn write(&self, w: &mut Writer, form: WireFormat) {
        T::write_nullable(self.as_ref(), w, form);
    }

    async fn write_paced(&self, w: &mut Writer, form: WireFormat, pacer: &mut impl Pacer) {
        match self {
            Some(value) if T::HOLDS_ARRAYS => {
                T::write_present(w);
                value.write_paced(w, form, pacer).await;
            }
            _ => self.write(w, form),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    #[test]
    fn oversized_string_is_truncated_at_char_boundary() {
        assert_eq!(truncate_to_limit("short"), "short");
        assert_eq!(truncate_to_limit(&"ä".repeat(20_000)).len(), crate::limits::STRING_BYTES_MAX - 1);
    }

    #[test]
    fn str_map_key_can_be_looked_up_by_slice() {
        let map = HashMap::from([(Str::from_static("orders"), 1)]);
        assert_eq!(map.get("orders"), Some(&1));
        assert_eq!(map.get("order"), None);
    }

    #[test]
    fn detached_string_is_an_equal_copy() {
        let frame = Bytes::from_static(b"topic-name");
        let text = Str::try_from(frame.slice(..5)).unwrap();
        assert_eq!(text.as_ptr(), frame.as_ptr());
        assert_eq!(text.detached(), text);
        assert_ne!(text.detached().as_ptr(), frame.as_ptr());
        assert_eq!(format!("{text} {text:?}"), "topic \"topic\"");
        assert_eq!(Str::try_from(Bytes::from_static(&[0xff])), Err(DecodeError::Utf8));
    }

    #[test]
    fn uuid_displays_as_in_kafka() {
        assert_eq!(Uuid::ZERO.to_string(), "AAAAAAAAAAAAAAAAAAAAAA");
        let id: [u8; 16] = std::array::from_fn(|at| at as u8 + 1);
        assert_eq!(Uuid(id).to_string(), "AQIDBAUGBwgJCgsMDQ4PEA");
        let mut last = [0xff; 16];
        last[15] = 0xfe;
        assert_eq!(Uuid(last).to_string(), "_____________________g");
    }
}
