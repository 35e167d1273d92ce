//! Generates seeded random messages that are valid in a given version. For tests and fuzzers only (feature
//! `sample`).

use bytes::Bytes;

use super::message::{Nullable, WireFormat};
use super::types::{Float64, Str, Uuid};
use super::writer::Records;

/// A `SplitMix64` generator with the state needed to sample messages.
#[derive(Clone, Debug)]
pub struct SampleRng {
    state: u64,
    /// Whether the field being sampled may be null.
    pub allow_null: bool,
    long_array: Option<LongArray>,
}

/// Describes a worst-case message, in which one array is as long as possible and all others have one element.
#[derive(Clone, Copy, Debug)]
pub struct LongArray {
    /// The index of the long array, in the order in which arrays start. Its elements get distinct numbers and
    /// names.
    pub array: usize,
    /// The memory budget for elements and strings, in bytes.
    pub bytes: usize,
    /// The minimum length of each string.
    pub text_bytes: usize,
    /// The value of all numbers outside the long array.
    pub outside: i8,
    empty_inner_arrays: bool,
    arrays_started: usize,
    /// The one-based index of the current element of the long array, or 0 outside it.
    element: u64,
}

impl LongArray {
    /// Creates a description from the values of the public fields.
    pub fn new(array: usize, bytes: usize, text_bytes: usize, outside: i8) -> Self {
        Self { array, bytes, text_bytes, outside, empty_inner_arrays: false, arrays_started: 0, element: 0 }
    }

    /// Sets whether arrays nested in the long array are empty.
    #[must_use]
    pub fn with_empty_inner_arrays(self, empty_inner_arrays: bool) -> Self {
        Self { empty_inner_arrays, ..self }
    }

    fn number(&self) -> i64 {
        if self.element > 0 { self.element as i64 } else { self.outside.into() }
    }

    /// Counts the start of an array. Returns `true` if it is the long one.
    fn start_array(&mut self) -> bool {
        self.arrays_started += 1;
        self.arrays_started == self.array + 1
    }

    fn text(&mut self) -> String {
        let name = format!("t{}", self.element);
        let text = "x".repeat(self.text_bytes.saturating_sub(name.len())) + &name;
        self.bytes = self.bytes.saturating_sub(text.len());
        text
    }
}

impl SampleRng {
    /// Creates a deterministic generator from `seed`.
    pub fn new(seed: u64) -> Self {
        Self { state: seed, allow_null: false, long_array: None }
    }

    /// Creates a generator for worst-case messages with one long array.
    pub fn with_long_array(long_array: LongArray) -> Self {
        Self { long_array: Some(long_array), ..Self::new(0) }
    }

    /// Returns the number of arrays generated so far for a [`LongArray`] message.
    pub fn arrays(&self) -> usize {
        self.long_array.map_or(0, |long_array| long_array.arrays_started)
    }

    /// Returns the next 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number in `0..limit`. `limit` must be at least 1.
    pub fn below(&mut self, limit: usize) -> usize {
        (self.next_u64() % limit as u64) as usize
    }

    /// Returns a length that is usually short, and occasionally needs a two-byte varint.
    fn len(&mut self) -> usize {
        let limit = if self.below(8) == 0 { 300 } else { 12 };
        self.below(limit)
    }
}

/// A type that can generate random values.
pub trait Sample: Sized {
    /// Returns a random value that is valid in `form`.
    fn sample(rng: &mut SampleRng, form: WireFormat) -> Self;
}

macro_rules! integer_samples {
    ($($ty:ty)*) => { $(
        impl Sample for $ty {
            fn sample(rng: &mut SampleRng, _: WireFormat) -> Self {
                if let Some(long_array) = &rng.long_array {
                    return long_array.number() as $ty;
                }
                match rng.below(6) {
                    0 => 0,
                    1 => -1,
                    2 => <$ty>::MAX,
                    3 => <$ty>::MIN,
                    _ => rng.next_u64() as $ty,
                }
            }
        }
    )* };
}

integer_samples! { i8 i16 i32 i64 }

impl Sample for u16 {
    fn sample(rng: &mut SampleRng, form: WireFormat) -> Self {
        i16::sample(rng, form) as u16
    }
}

impl Sample for Float64 {
    fn sample(rng: &mut SampleRng, form: WireFormat) -> Self {
        // Avoid NaN, which other codecs cannot compare.
        Self(i32::sample(rng, form).into())
    }
}

impl Sample for bool {
    fn sample(rng: &mut SampleRng, _: WireFormat) -> Self {
        match &rng.long_array {
            Some(long_array) => long_array.number() & 1 == 1,
            None => rng.below(2) == 1,
        }
    }
}

impl Sample for Uuid {
    fn sample(rng: &mut SampleRng, _: WireFormat) -> Self {
        if rng.long_array.is_some() {
            // A zero ID makes the broker look the entity up by name.
            return Self::ZERO;
        }
        let mut id = [0; 16];
        id[..8].copy_from_slice(&rng.next_u64().to_be_bytes());
        id[8..].copy_from_slice(&rng.next_u64().to_be_bytes());
        Self(id)
    }
}

impl Sample for Str {
    fn sample(rng: &mut SampleRng, _: WireFormat) -> Self {
        const LETTERS: [char; 6] = ['a', 'Z', '0', '-', 'é', '語'];
        if let Some(long_array) = &mut rng.long_array {
            return long_array.text().into();
        }
        (0..rng.len()).map(|_| LETTERS[rng.below(LETTERS.len())]).collect::<String>().into()
    }
}

impl Sample for Bytes {
    fn sample(rng: &mut SampleRng, _: WireFormat) -> Self {
        if rng.long_array.is_some() {
            return Self::from_static(&[0; 24]);
        }
        (0..rng.len()).map(|_| rng.next_u64() as u8).collect()
    }
}

impl Sample for Records {
    fn sample(rng: &mut SampleRng, form: WireFormat) -> Self {
        if rng.below(4) == 0 {
            return Self::Null;
        }
        let bytes = Bytes::sample(rng, form);
        // Use at most one slice, as decoding would.
        Self::Bytes(if bytes.is_empty() { Vec::new() } else { vec![bytes] })
    }
}

impl<T: Sample> Sample for Vec<T> {
    fn sample(rng: &mut SampleRng, form: WireFormat) -> Self {
        let Some(long_array) = &mut rng.long_array else {
            return (0..rng.below(4)).map(|_| T::sample(rng, form)).collect();
        };
        let is_long = long_array.start_array();
        let mut elements = Vec::new();
        if long_array.empty_inner_arrays && long_array.element > 0 {
            return elements;
        }
        loop {
            if let Some(long_array) = rng.long_array.as_mut().filter(|_| is_long) {
                long_array.element += 1;
            }
            elements.push(T::sample(rng, form));
            let Some(long_array) = &mut rng.long_array else { return elements };
            long_array.bytes = long_array.bytes.saturating_sub(size_of::<T>());
            // Stop unless another element of the same size fits, including its strings.
            if !is_long || long_array.bytes < size_of::<T>() + long_array.text_bytes {
                if is_long {
                    long_array.element = 0;
                }
                return elements;
            }
        }
    }
}

impl<T: Sample + Nullable> Sample for Option<T> {
    fn sample(rng: &mut SampleRng, form: WireFormat) -> Self {
        if rng.allow_null && rng.long_array.is_none() && rng.below(3) == 0 {
            None
        } else {
            Some(T::sample(rng, form))
        }
    }
}
