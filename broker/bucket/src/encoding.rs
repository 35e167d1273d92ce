//! The names and the encoding of what is stored in a bucket.
//!
//! Integers are big-endian. A string or a list starts with its length as a `u32`, and a structure is the sequence
//! of its fields. Everything except record batches is stored in an envelope:
//!
//! ```text
//! contents | length of the contents u32 | "CLR" | format version u8 | CRC-32C of all preceding bytes u32
//! ```

use bytes::{Buf, Bytes};

use crate::error::BucketError;

const MAGIC_AND_VERSION: &[u8; 4] = b"CLR\x01";
const TRAILER_BYTES: usize = 12;

/// Returns a key in `dir` that sorts by `sequence`. `random` distinguishes writers with the same sequence.
pub fn new_key(dir: &str, sequence: u64, random: u64, extension: &str) -> String {
    format!("{}/{sequence:020}-{random:016x}.{extension}", dir.trim_end_matches('/'))
}

/// Returns the sequence of a key from [`new_key`], or `None` for any other key.
pub fn sequence_of(key: &str) -> Option<u64> {
    let (sequence, _) = key.rsplit('/').next()?.split_once('-')?;
    sequence.parse().ok().filter(|_| sequence.len() == 20)
}

/// Adds a format version and a checksum to `contents`.
pub fn seal(contents: &[u8]) -> Bytes {
    let mut sealed = Vec::with_capacity(contents.len() + TRAILER_BYTES);
    sealed.extend_from_slice(contents);
    (contents.len() as u32).write(&mut sealed);
    sealed.extend_from_slice(MAGIC_AND_VERSION);
    wire::checksum::crc32c(&sealed).write(&mut sealed);
    sealed.into()
}

/// Verifies the result of [`seal`], which was read from `key`, and returns its contents.
pub fn unseal(key: &str, sealed: Bytes) -> Result<Bytes, BucketError> {
    match sealed.split_last_chunk().filter(|_| sealed.len() >= TRAILER_BYTES) {
        None => Err(BucketError::corrupt(key, "it is truncated")),
        Some((covered, crc)) if wire::checksum::crc32c(covered) != u32::from_be_bytes(*crc) => {
            Err(BucketError::corrupt(key, "its checksum does not match"))
        }
        Some((covered, _)) if !covered.ends_with(MAGIC_AND_VERSION) => {
            Err(BucketError::corrupt(key, "its format is unknown; a newer version may have written it"))
        }
        Some(_) => Ok(sealed.slice(..sealed.len() - TRAILER_BYTES)),
    }
}

/// A value with a stored form.
pub(crate) trait Stored: Sized {
    fn write(&self, out: &mut Vec<u8>);

    /// Consumes a value from the start of `input`. Returns `None` if it is malformed.
    fn read(input: &mut &[u8]) -> Option<Self>;

    fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.write(&mut out);
        out
    }

    fn from_bytes(key: &str, mut input: &[u8]) -> Result<Self, BucketError> {
        let value = Self::read(&mut input).filter(|_| input.is_empty());
        value.ok_or_else(|| BucketError::corrupt(key, "its contents are malformed"))
    }
}

macro_rules! stored_integers {
    ($($type:ty),*) => {$(
        impl Stored for $type {
            fn write(&self, out: &mut Vec<u8>) {
                out.extend_from_slice(&self.to_be_bytes());
            }

            fn read(input: &mut &[u8]) -> Option<Self> {
                Some(Self::from_be_bytes(input.split_off(..size_of::<Self>())?.try_into().ok()?))
            }
        }
    )*};
}
stored_integers!(u32, i32, u64, i64);

/// Implements [`Stored`] for a structure. The order of the fields defines the format.
macro_rules! stored_fields {
    ($type:ty: $($field:ident),*) => {
        impl Stored for $type {
            fn write(&self, out: &mut Vec<u8>) {
                $(self.$field.write(out);)*
            }

            fn read(input: &mut &[u8]) -> Option<Self> {
                Some(Self { $($field: Stored::read(input)?),* })
            }
        }
    };
}
pub(crate) use stored_fields;

impl Stored for bool {
    fn write(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }

    fn read(input: &mut &[u8]) -> Option<Self> {
        Some(input.try_get_u8().ok()? != 0)
    }
}

impl Stored for String {
    fn write(&self, out: &mut Vec<u8>) {
        (self.len() as u32).write(out);
        out.extend_from_slice(self.as_bytes());
    }

    fn read(input: &mut &[u8]) -> Option<Self> {
        let len = u32::read(input)? as usize;
        Self::from_utf8(input.split_off(..len)?.to_vec()).ok()
    }
}

impl<T: Stored> Stored for Vec<T> {
    fn write(&self, out: &mut Vec<u8>) {
        (self.len() as u32).write(out);
        for element in self {
            element.write(out);
        }
    }

    fn read(input: &mut &[u8]) -> Option<Self> {
        (0..u32::read(input)?).map(|_| T::read(input)).collect()
    }
}
